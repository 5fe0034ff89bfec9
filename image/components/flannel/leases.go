package main

import (
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/flannel-io/flannel/pkg/ip"
	"github.com/flannel-io/flannel/pkg/lease"
	corev1 "k8s.io/api/core/v1"
	"k8s.io/klog/v2"
)

// claim is a Node's pod CIDR with its flannel annotations. Each node writes its own annotations, so a claim is
// validated before this node sends any traffic there.
type claim struct {
	block     netip.Prefix
	created   time.Time
	publicKey string // WireGuard's, decoded
	lease     lease.Lease
}

// leases are the claims of the other nodes that were accepted, by the nodes' names.
type leases struct {
	network  netip.Prefix // all pods' addresses
	own      netip.Prefix // this node's block
	node     string       // this node's name
	accepted map[string]claim
	refused  map[string]string // why a node's claim is ignored; logged when it changes
}

func newLeases(network, own netip.Prefix, node string) *leases {
	return &leases{network: network, own: own, node: node, accepted: map[string]claim{}, refused: map[string]string{}}
}

// update processes the current state of a Node, and returns the events for the backend.
func (l *leases) update(node *corev1.Node) []lease.Event {
	if node.Name == l.node || node.Annotations[annotationPrefix+"/kube-subnet-manager"] != "true" {
		return nil
	}
	wanted, err := readClaim(node)
	var younger string
	if err == nil {
		younger, err = l.check(node.Name, wanted)
	}
	if err != nil {
		if why := err.Error(); l.refused[node.Name] != why {
			l.refused[node.Name] = why
			klog.Warningf("Ignoring the lease of node %q: %v", node.Name, err)
		}
		return l.drop(node.Name)
	}
	delete(l.refused, node.Name)
	var events []lease.Event
	if younger != "" {
		klog.Warningf("Ignoring the lease of node %q: node %q is older and has the same", younger, node.Name)
		events = l.drop(younger)
	}
	before, known := l.accepted[node.Name]
	if known && before.lease.Attrs.String() == wanted.lease.Attrs.String() && before.block == wanted.block {
		return events
	}
	if known && before.block != wanted.block {
		events = append(events, l.drop(node.Name)...)
	}
	l.accepted[node.Name] = wanted
	return append(events, lease.Event{Type: lease.EventAdded, Lease: wanted.lease})
}

// remove forgets a node that was deleted.
func (l *leases) remove(name string) []lease.Event {
	delete(l.refused, name)
	return l.drop(name)
}

func (l *leases) drop(name string) []lease.Event {
	gone, known := l.accepted[name]
	if !known {
		return nil
	}
	delete(l.accepted, name)
	return []lease.Event{{Type: lease.EventRemoved, Lease: gone.lease}}
}

// check returns why a claim is invalid. If it conflicts with the accepted claim of a younger node, it returns that
// node's name.
func (l *leases) check(name string, wanted claim) (younger string, err error) {
	if !l.network.Contains(wanted.block.Addr()) {
		return "", fmt.Errorf("%s is outside of the pods' network %s", wanted.block, l.network)
	}
	// All blocks of a cluster have one size, so two that overlap are equal.
	if wanted.block.Bits() != l.own.Bits() {
		return "", fmt.Errorf("%s is no block of %d bits, as every node has", wanted.block, l.own.Bits())
	}
	if wanted.block == l.own {
		return "", fmt.Errorf("%s is this node's own block", wanted.block)
	}
	if wanted.lease.Attrs.BackendType == "vxlan" {
		if mac := readVTEPMAC(wanted.lease); mac != deriveVTEPMAC(wanted.block).String() {
			return "", fmt.Errorf("the VTEP MAC of %s is %s, not %q", wanted.block, deriveVTEPMAC(wanted.block), mac)
		}
	}
	for other, theirs := range l.accepted {
		sameKey := wanted.publicKey != "" && wanted.publicKey == theirs.publicKey
		if other == name || (theirs.block != wanted.block && !sameKey) {
			continue
		}
		if !wanted.created.Before(theirs.created) {
			return "", fmt.Errorf("node %q is older and has the same block %s or WireGuard key", other, theirs.block)
		}
		younger = other
	}
	return younger, nil
}

// readClaim reads a Node's block and annotations.
func readClaim(node *corev1.Node) (claim, error) {
	block, err := netip.ParsePrefix(node.Spec.PodCIDR)
	if err != nil || block != block.Masked() {
		return claim{}, fmt.Errorf("spec.podCIDR is %q", node.Spec.PodCIDR)
	}
	annotation := func(name string) string { return node.Annotations[annotationPrefix+"/"+name] }
	found := claim{block: block, created: node.CreationTimestamp.Time}
	found.lease.Attrs.BackendType = annotation("backend-type")
	prefix := net.IPNet{IP: block.Addr().AsSlice(), Mask: net.CIDRMask(block.Bits(), block.Addr().BitLen())}
	data := ""
	if block.Addr().Is4() {
		data = annotation("backend-data")
		found.lease.EnableIPv4, found.lease.Subnet = true, ip.FromIPNet(&prefix)
		found.lease.Attrs.BackendData = json.RawMessage(data)
		found.lease.Attrs.PublicIP, err = ip.ParseIP4(annotation("public-ip"))
	} else {
		data = annotation("backend-v6-data")
		found.lease.EnableIPv6, found.lease.IPv6Subnet = true, ip.FromIP6Net(&prefix)
		found.lease.Attrs.BackendV6Data = json.RawMessage(data)
		found.lease.Attrs.PublicIPv6, err = ip.ParseIP6(annotation("public-ipv6"))
	}
	if err != nil {
		return claim{}, fmt.Errorf("its public address: %w", err)
	}
	if found.lease.Attrs.BackendType == "wireguard" {
		// As bytes, the key is decoded from base64, in which one key has several spellings.
		var key struct{ PublicKey []byte }
		if err := json.Unmarshal([]byte(data), &key); err != nil || len(key.PublicKey) == 0 {
			return claim{}, fmt.Errorf("it has no WireGuard key (%v)", err)
		}
		found.publicKey = string(key.PublicKey)
	}
	return found, nil
}

// readVTEPMAC returns the MAC address that the lease names for the node's end of the VXLAN; empty if it names none.
func readVTEPMAC(of lease.Lease) string {
	data := of.Attrs.BackendData
	if of.EnableIPv6 {
		data = of.Attrs.BackendV6Data
	}
	var named struct{ VtepMAC string }
	if err := json.Unmarshal(data, &named); err != nil {
		return ""
	}
	return named.VtepMAC
}

// deriveVTEPMAC returns the MAC address of a node's end of the VXLAN. It follows from the node's block, so that no node can take
// another's. It is locally administered; four bytes tell the blocks of a cluster apart. The API server's policy
// `kubeboot-node-networks` computes the same.
func deriveVTEPMAC(block netip.Prefix) net.HardwareAddr {
	address := block.Addr().AsSlice()
	if block.Addr().Is6() {
		address = address[4:8]
	}
	return append(net.HardwareAddr{0x02, 0x6b}, address...)
}
