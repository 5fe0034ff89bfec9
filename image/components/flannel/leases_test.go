package main

import (
	"fmt"
	"maps"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/flannel-io/flannel/pkg/lease"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// A node as flanneld annotates it, that was created so many minutes after the cluster.
func node(name, block, backend, data, address string, created int) *corev1.Node {
	family := map[bool][2]string{true: {"backend-v6-data", "public-ipv6"}, false: {"backend-data", "public-ip"}}
	keys := family[strings.Contains(block, "::")]
	return &corev1.Node{
		ObjectMeta: metav1.ObjectMeta{
			Name:              name,
			CreationTimestamp: metav1.NewTime(time.Unix(int64(1_800_000_000+60*created), 0)),
			Annotations: map[string]string{
				annotationPrefix + "/kube-subnet-manager": "true",
				annotationPrefix + "/backend-type":        backend,
				annotationPrefix + "/" + keys[0]:          data,
				annotationPrefix + "/" + keys[1]:          address,
			},
		},
		Spec: corev1.NodeSpec{PodCIDR: block},
	}
}

func vxlan(name, block, address string, created int) *corev1.Node {
	mac := deriveVTEPMAC(netip.MustParsePrefix(block))
	return node(name, block, "vxlan", fmt.Sprintf(`{"VNI":1,"VtepMAC":%q}`, mac), address, created)
}

// combineFamilies returns a node that has the blocks and annotations of both.
func combineFamilies(first, second *corev1.Node) *corev1.Node {
	maps.Copy(first.Annotations, second.Annotations)
	first.Spec.PodCIDRs = []string{first.Spec.PodCIDR, second.Spec.PodCIDR}
	return first
}

func mustParseBlocks(texts ...string) blocks {
	found, err := parseBlocks(texts...)
	if err != nil {
		panic(err)
	}
	return found
}

// newTestLeases returns the leases of a node with the pod CIDR 10.244.0.0/24.
func newTestLeases() *leases {
	return newLeases(mustParseBlocks("10.244.0.0/16"), mustParseBlocks("10.244.0.0/24"), "self")
}

// summarizeEvents formats events for comparison.
func summarizeEvents(events []lease.Event) string {
	var all []string
	for _, event := range events {
		sign := map[lease.EventType]string{lease.EventAdded: "+", lease.EventRemoved: "-"}[event.Type]
		all = append(all, fmt.Sprintf("%s%s via %s", sign, event.Lease.Subnet, event.Lease.Attrs.PublicIP))
	}
	return strings.Join(all, ", ")
}

func expect(t *testing.T, what string, events []lease.Event, want string) {
	t.Helper()
	if got := summarizeEvents(events); got != want {
		t.Errorf("%s: got %q, want %q", what, got, want)
	}
}

func TestInvalidLeasesAreIgnored(t *testing.T) {
	for what, evil := range map[string]*corev1.Node{
		"a control plane's address": vxlan("evil", "192.0.2.10/32", "192.0.2.66", 9),
		"half of all addresses":     vxlan("evil", "0.0.0.0/1", "192.0.2.66", 9),
		"the whole pods' network":   vxlan("evil", "10.244.0.0/16", "192.0.2.66", 9),
		"a part of another's block": vxlan("evil", "10.244.1.128/25", "192.0.2.66", 9),
		"this node's block":         vxlan("evil", "10.244.0.0/24", "192.0.2.66", 0),
		"another's block":           vxlan("evil", "10.244.1.0/24", "192.0.2.66", 9),
		"another's VTEP":            node("evil", "10.244.9.0/24", "vxlan", `{"VNI":1,"VtepMAC":"02:6b:0a:f4:01:00"}`, "192.0.2.66", 9),
		"no VTEP":                   node("evil", "10.244.9.0/24", "vxlan", `null`, "192.0.2.66", 9),
		"no block":                  node("evil", "", "vxlan", `{}`, "192.0.2.66", 9),
		"an address of IPv6":        vxlan("evil", "fd00::/64", "2001:db8::66", 9),
	} {
		leases := newTestLeases()
		expect(t, "a good one", leases.update(vxlan("good", "10.244.1.0/24", "192.0.2.11", 1)), "+10.244.1.0/24 via 192.0.2.11")
		expect(t, what, leases.update(evil), "")
		if leases.refused["evil"] == "" {
			t.Errorf("%s: nothing is said", what)
		}
		// Deleting a node whose claim was rejected removes no route.
		expect(t, what+", removed", leases.remove("evil"), "")
	}
}

func TestOlderNodeKeepsItsCIDRInAnyOrder(t *testing.T) {
	leases := newTestLeases()
	expect(t, "the younger", leases.update(vxlan("evil", "10.244.1.0/24", "192.0.2.66", 9)), "+10.244.1.0/24 via 192.0.2.66")
	expect(t, "the older", leases.update(vxlan("good", "10.244.1.0/24", "192.0.2.11", 1)),
		"-10.244.1.0/24 via 192.0.2.66, +10.244.1.0/24 via 192.0.2.11")
	expect(t, "the younger again", leases.update(vxlan("evil", "10.244.1.0/24", "192.0.2.66", 9)), "")
	expect(t, "the older leaves", leases.remove("good"), "-10.244.1.0/24 via 192.0.2.11")
	expect(t, "the other's turn", leases.update(vxlan("evil", "10.244.1.0/24", "192.0.2.66", 9)), "+10.244.1.0/24 via 192.0.2.66")
}

func TestANodeMovesAndLeaves(t *testing.T) {
	leases := newTestLeases()
	expect(t, "itself", leases.update(vxlan("self", "10.244.0.0/24", "192.0.2.10", 0)), "")
	expect(t, "new", leases.update(vxlan("good", "10.244.1.0/24", "192.0.2.11", 1)), "+10.244.1.0/24 via 192.0.2.11")
	expect(t, "unchanged", leases.update(vxlan("good", "10.244.1.0/24", "192.0.2.11", 1)), "")
	expect(t, "another address", leases.update(vxlan("good", "10.244.1.0/24", "192.0.2.12", 1)), "+10.244.1.0/24 via 192.0.2.12")
	expect(t, "another block", leases.update(vxlan("good", "10.244.2.0/24", "192.0.2.12", 2)),
		"-10.244.1.0/24 via 192.0.2.12, +10.244.2.0/24 via 192.0.2.12")
	expect(t, "gone", leases.remove("good"), "-10.244.2.0/24 via 192.0.2.12")
	expect(t, "gone already", leases.remove("good"), "")
}

func TestAnotherNodesWireGuardKeyIsNotTaken(t *testing.T) {
	leases := newTestLeases()
	peer := func(name, block, key string, created int) *corev1.Node {
		return node(name, block, "wireguard", fmt.Sprintf(`{"PublicKey":%q,"Port":51820}`, key), "192.0.2.11", created)
	}
	expect(t, "good", leases.update(peer("good", "10.244.1.0/24", "b25l", 1)), "+10.244.1.0/24 via 192.0.2.11")
	expect(t, "evil", leases.update(peer("evil", "10.244.2.0/24", "b25l", 9)), "")
	expect(t, "spelt otherwise", leases.update(peer("evil", "10.244.2.0/24", "b25l\n", 9)), "")
	expect(t, "with its own", leases.update(peer("evil", "10.244.2.0/24", "dHdv", 9)), "+10.244.2.0/24 via 192.0.2.11")
	expect(t, "without one", leases.update(peer("evil", "10.244.2.0/24", "", 9)), "-10.244.2.0/24 via 192.0.2.11")
}

func TestLeasesOfIPv6(t *testing.T) {
	leases := newLeases(mustParseBlocks("fd00:1:2:300::/56"), mustParseBlocks("fd00:1:2:300::/64"), "self")
	events := leases.update(vxlan("good", "fd00:1:2:301::/64", "2001:db8::11", 1))
	if len(events) != 1 || events[0].Lease.IPv6Subnet.String() != "fd00:1:2:301::/64" || !events[0].Lease.EnableIPv6 {
		t.Errorf("got %+v", events)
	}
	expect(t, "outside", leases.update(vxlan("evil", "2001:db8::/64", "2001:db8::66", 1)), "")
	if a, b := deriveVTEPMAC(netip.MustParsePrefix("fd00:1:2:301::/64")), deriveVTEPMAC(netip.MustParsePrefix("fd00:1:2:302::/64")); a.String() == b.String() {
		t.Errorf("two nodes have the MAC address %s", a)
	}
}

func TestDualStackLeaseNeedsValidBlocksOfBothFamilies(t *testing.T) {
	leases := newLeases(mustParseBlocks("10.244.0.0/16", "fd00::/56"), mustParseBlocks("fd00::/64", "10.244.0.0/24"), "self")
	good := combineFamilies(vxlan("good", "fd00:0:0:1::/64", "2001:db8::11", 1), vxlan("good", "10.244.1.0/24", "192.0.2.11", 1))
	trimmed, _ := trimNode(good)
	events := leases.update(trimmed.(*corev1.Node))
	expect(t, "good", events, "+10.244.1.0/24 via 192.0.2.11")
	if of := events[0].Lease; !of.EnableIPv4 || !of.EnableIPv6 || of.IPv6Subnet.String() != "fd00:0:0:1::/64" || of.Attrs.PublicIPv6.String() != "2001:db8::11" {
		t.Errorf("got %+v", of)
	}
	other := func() *corev1.Node { return vxlan("other", "10.244.2.0/24", "192.0.2.12", 9) }
	expect(t, "one family", leases.update(other()), "")
	for what, second := range map[string]*corev1.Node{
		"another's block":   vxlan("other", "fd00:0:0:1::/64", "2001:db8::12", 9),
		"this node's block": vxlan("other", "fd00::/64", "2001:db8::12", 9),
		"outside":           vxlan("other", "2001:db8::/64", "2001:db8::12", 9),
		"no address":        vxlan("other", "fd00:0:0:2::/64", "", 9),
		"no VTEP":           node("other", "fd00:0:0:2::/64", "vxlan", `null`, "2001:db8::12", 9),
	} {
		expect(t, what, leases.update(combineFamilies(other(), second)), "")
	}
}
