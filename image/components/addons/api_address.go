package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net/netip"
	"time"

	coordinationv1 "k8s.io/api/coordination/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/wait"
	leases "k8s.io/client-go/kubernetes/typed/coordination/v1"
	"k8s.io/klog/v2"
	"k8s.io/utils/ptr"
)

// The control plane that holds a Lease has the API's floating address. Each reads and writes the Lease through its own
// API server, so the holder's is one that works.
//
// client-go's leader election is too slow here: its reads wait for etcd, which may just have lost its leader with the
// same machine, and only then does it start to count. It also avoids two holders at any price. Here two are harmless
// for a moment, because both serve the API, and none is an outage.
const (
	addressLease  = "kubeboot-api-address"
	readInterval  = 200 * time.Millisecond
	renewInterval = time.Second
	// leaseDuration is how long the Lease must be unchanged before another control plane takes it.
	leaseDuration = 3 * time.Second
	// addressLifetime is how long after the last renewal the kernel removes the address, even if this program hangs.
	addressLifetime = 6 * time.Second
	// announcements is how many renewals after a takeover announce the address, because a packet may be lost.
	announcements = 5
	// refreshEvery renewals, it is announced again, for neighbours that heard a former holder last.
	refreshEvery = 30
)

// shouldWriteLease decides whether this node renews or takes the Lease, which it has seen unchanged for that long.
func shouldWriteLease(node, holder string, unchanged time.Duration) bool {
	switch holder {
	case "":
		return true
	case node:
		return unchanged >= renewInterval
	default:
		return unchanged >= leaseDuration
	}
}

type addressHolder struct {
	leases  leases.LeaseInterface
	node    string
	address floatingAddress
	// lease is the newest that this node has seen, and seen is when it first saw that.
	lease *coordinationv1.Lease
	seen  time.Time
	// renewals counts the writes in a row that succeeded.
	renewals int
}

func runAPIAddress(ctx context.Context) error {
	var holder addressHolder
	flag.StringVar(&holder.node, "node", "", "this node's name")
	flag.TextVar(&holder.address.address, "address", netip.Addr{}, "the floating address")
	flag.Parse()
	client, err := connect()
	if err != nil {
		return err
	}
	holder.leases = client.CoordinationV1().Leases(systemNamespace)
	var reported string
	wait.UntilWithContext(ctx, func(ctx context.Context) {
		if err := holder.follow(ctx); err == nil {
			reported = ""
		} else if err.Error() != reported {
			reported = err.Error()
			klog.Error(err)
		}
	}, readInterval)
	return holder.resign()
}

func (h *addressHolder) follow(ctx context.Context) error {
	// A node that could not answer for the address must not take the Lease.
	link, err := h.address.findInterface()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, leaseDuration)
	defer cancel()
	// With a version, the API server answers from its cache, and with nothing older.
	options := metav1.GetOptions{ResourceVersion: "0"}
	if h.lease != nil {
		options.ResourceVersion = h.lease.ResourceVersion
	}
	lease, err := h.leases.Get(ctx, addressLease, options)
	if err != nil {
		h.lease = nil
		return fmt.Errorf("cannot read the Lease %s: %w", addressLease, err)
	}
	if h.lease == nil || h.lease.ResourceVersion != lease.ResourceVersion {
		h.lease, h.seen = lease, time.Now()
	}
	holder := ptr.Deref(lease.Spec.HolderIdentity, "")
	if holder != h.node && h.renewals > 0 {
		klog.InfoS("Another control plane has the address", "holder", holder)
		h.renewals = 0
		return h.address.remove(link)
	}
	if !shouldWriteLease(h.node, holder, time.Since(h.seen)) {
		return nil
	}
	// A mistyped setting must not take the address of the router or of another machine.
	if holder == "" {
		if err := h.address.checkUnused(link); err != nil {
			return err
		}
	}
	if err := h.write(ctx, h.node); err != nil {
		return err
	}
	if h.renewals++; h.renewals == 1 {
		klog.InfoS("This control plane has the address", "address", h.address.address, "interface", link.Name)
	}
	if err := h.address.add(link, addressLifetime); err != nil {
		return err
	}
	if h.renewals <= announcements || h.renewals%refreshEvery == 0 {
		return h.address.announce(link)
	}
	return nil
}

// write fails if the Lease has changed since this node read it.
func (h *addressHolder) write(ctx context.Context, holder string) error {
	lease := h.lease.DeepCopy()
	lease.Spec.HolderIdentity = &holder
	lease.Spec.RenewTime = ptr.To(metav1.NowMicro())
	lease.Spec.LeaseDurationSeconds = ptr.To(int32(leaseDuration.Seconds()))
	lease, err := h.leases.Update(ctx, lease, metav1.UpdateOptions{})
	if err != nil {
		return fmt.Errorf("cannot write the Lease %s: %w", addressLease, err)
	}
	h.lease, h.seen = lease, time.Now()
	return nil
}

// resign lets another control plane take the address at once.
func (h *addressHolder) resign() error {
	link, err := h.address.findInterface()
	if h.renewals == 0 || h.lease == nil || err != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), renewInterval)
	defer cancel()
	return errors.Join(h.address.remove(link), h.write(ctx, ""))
}
