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

// claim is a Node's pod CIDRs with its flannel annotations. Each node writes its own annotations, so a claim is
// validated before this node sends any traffic there.
type claim struct {
	blocks    blocks
	created   time.Time
	publicKey string // WireGuard's, decoded
	lease     lease.Lease
}

// leases are the claims of the other nodes that were accepted, by the nodes' names.
type leases struct {
	network  blocks // all pods' addresses
	own      blocks // this node's
	node     string // this node's name
	accepted map[string]claim
	refused  map[string]string // why a node's claim is ignored; logged when it changes
}

func newLeases(network, own blocks, node string) *leases {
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
	if known && before.lease.Attrs.String() == wanted.lease.Attrs.String() && before.blocks == wanted.blocks {
		return events
	}
	if known && before.blocks != wanted.blocks {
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
	for family := range wanted.blocks {
		if err := l.checkFamily(family, wanted); err != nil {
			return "", err
		}
	}
	for other, theirs := range l.accepted {
		sameKey := wanted.publicKey != "" && wanted.publicKey == theirs.publicKey
		if other == name || (!theirs.blocks.sharesBlock(wanted.blocks) && !sameKey) {
			continue
		}
		if !wanted.created.Before(theirs.created) {
			return "", fmt.Errorf("node %q is older and has the same block %s or WireGuard key", other, theirs.blocks)
		}
		younger = other
	}
	return younger, nil
}

// checkFamily returns why a claim's block of one family is invalid.
func (l *leases) checkFamily(family int, wanted claim) error {
	block, network, own := wanted.blocks[family], l.network[family], l.own[family]
	if block.IsValid() != network.IsValid() {
		return fmt.Errorf("%s has other IP families than the pods' network %s", wanted.blocks, l.network)
	}
	if !block.IsValid() {
		return nil
	}
	if !network.Contains(block.Addr()) {
		return fmt.Errorf("%s is outside of the pods' network %s", block, network)
	}
	// All blocks of a family have one size, so two that overlap are equal.
	if block.Bits() != own.Bits() {
		return fmt.Errorf("%s is no block of %d bits, as every node has", block, own.Bits())
	}
	if block == own {
		return fmt.Errorf("%s is this node's own block", block)
	}
	if wanted.lease.Attrs.BackendType == "vxlan" {
		if mac := readVTEPMAC(wanted.lease, family); mac != deriveVTEPMAC(block).String() {
			return fmt.Errorf("the VTEP MAC of %s is %s, not %q", block, deriveVTEPMAC(block), mac)
		}
	}
	return nil
}

// readClaim reads a Node's blocks and annotations.
func readClaim(node *corev1.Node) (claim, error) {
	pods, err := readBlocks(node)
	if err != nil {
		return claim{}, err
	}
	annotation := func(name string) string { return node.Annotations[annotationPrefix+"/"+name] }
	found := claim{blocks: pods, created: node.CreationTimestamp.Time}
	found.lease.Attrs.BackendType = annotation("backend-type")
	toIPNet := func(block netip.Prefix) *net.IPNet {
		return &net.IPNet{IP: block.Addr().AsSlice(), Mask: net.CIDRMask(block.Bits(), block.Addr().BitLen())}
	}
	// With both families, data ends as that of IPv4, from which readPeer takes the WireGuard key.
	data := ""
	if pods[ipv6].IsValid() {
		data = annotation("backend-v6-data")
		found.lease.EnableIPv6, found.lease.IPv6Subnet = true, ip.FromIP6Net(toIPNet(pods[ipv6]))
		found.lease.Attrs.BackendV6Data = json.RawMessage(data)
		if found.lease.Attrs.PublicIPv6, err = ip.ParseIP6(annotation("public-ipv6")); err != nil {
			return claim{}, fmt.Errorf("its public IPv6 address: %w", err)
		}
	}
	if pods[ipv4].IsValid() {
		data = annotation("backend-data")
		found.lease.EnableIPv4, found.lease.Subnet = true, ip.FromIPNet(toIPNet(pods[ipv4]))
		found.lease.Attrs.BackendData = json.RawMessage(data)
		if found.lease.Attrs.PublicIP, err = ip.ParseIP4(annotation("public-ip")); err != nil {
			return claim{}, fmt.Errorf("its public IPv4 address: %w", err)
		}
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
func readVTEPMAC(of lease.Lease, family int) string {
	data := of.Attrs.BackendData
	if family == ipv6 {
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
