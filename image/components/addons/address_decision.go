package main

import (
	"net/netip"
	"strings"
	"time"
)

const (
	renewInterval = time.Second
	// leaseDuration is how long the Lease must be unchanged before another control plane takes it.
	leaseDuration = 3 * time.Second
	// addressLifetime is how long after the last confirmation the kernel removes the address, even if this program hangs.
	addressLifetime = 6 * time.Second
	// offerWord joins a node and the address to the holder of a Lease that others may take at once. An empty holder would
	// make them look whether the address is unused, and the node still has it. Version 0.1.0 sees a silent holder in it.
	offerWord = " offers "
)

// addressView is what a control plane knows after it has read the Lease.
type addressView struct {
	node    string
	address netip.Addr
	// isReady is about this node's API server. It counts only for a takeover.
	isReady bool
	// isEnding says that this program was told to end, as it is before its API server stops.
	isEnding bool
	holder   string
	// unchanged is how long this node has seen the same version of the Lease.
	unchanged time.Duration
	// isConfirmed says that a majority of etcd's members has answered. A cache may be old by any time.
	isConfirmed bool
	// isUnproven says that nothing has shown yet that the address is this cluster's. The Lease may come from a backup,
	// beside the cluster that still has the address.
	isUnproven bool
	// readTime has passed since the read began.
	readTime time.Duration
}

// addressDecision is what the control plane does then.
type addressDecision struct {
	// holds says that the Lease names this node.
	holds bool
	// lifetime is how long the address may stay from now on. With zero, it keeps the lifetime that it has.
	lifetime time.Duration
	// write is the holder to write into the Lease, if any.
	write string
	// checksUnused says that all of this is only for an address that no machine answers for.
	checksUnused bool
}

// decideAddress lets the address depend on reads alone. Webhooks and a full etcd hinder only writes, and then no other
// control plane can take the Lease either.
func decideAddress(view addressView) addressDecision {
	offer := view.node + offerWord + view.address.String()
	if view.holder != view.node && view.holder != offer {
		return decideTakeover(view)
	}
	decision := addressDecision{holds: true, checksUnused: view.isUnproven}
	if view.isConfirmed {
		decision.lifetime = max(0, (addressLifetime - view.readTime).Round(time.Second))
	}
	wanted := view.node
	if view.isEnding {
		wanted = offer
	}
	if view.holder != wanted || (wanted == view.node && view.unchanged >= renewInterval) {
		decision.write = wanted
	}
	return decision
}

func decideTakeover(view addressView) addressDecision {
	_, offered, isOffer := strings.Cut(view.holder, offerWord)
	isFree := isOffer || view.holder == ""
	var wait time.Duration
	if !isFree {
		wait = leaseDuration
	}
	// An API server that is not ready is better than none.
	if !view.isReady {
		wait += leaseDuration
	}
	if view.isEnding || view.unchanged < wait {
		return addressDecision{}
	}
	// A mistyped setting must not take the address of the router or of another machine.
	return addressDecision{write: view.node, checksUnused: (isFree || view.isUnproven) && offered != view.address.String()}
}
