package main

import (
	"encoding/json"
	"fmt"
	"slices"
	"testing"

	"github.com/flannel-io/flannel/pkg/ip"
	"github.com/flannel-io/flannel/pkg/lease"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"
)

func peerEvent(kind lease.EventType, key byte) lease.Event {
	data, _ := json.Marshal(wireguardPeerData{PublicKey: wgtypes.Key{key}.String(), Port: 51820})
	attributes := lease.LeaseAttrs{PublicIP: ip.MustParseIP4("192.0.2.2"), BackendData: data}
	block := ip.IP4Net{IP: ip.MustParseIP4("10.244.2.0"), PrefixLen: 24}
	return lease.Event{Type: kind, Lease: lease.Lease{EnableIPv4: true, Subnet: block, Attrs: attributes}}
}

func describeChanges(changes []wgtypes.PeerConfig) []string {
	var lines []string
	for _, change := range changes {
		if change.Remove {
			lines = append(lines, fmt.Sprintf("remove %d", change.PublicKey[0]))
		} else {
			lines = append(lines, fmt.Sprintf("%d at %s for %s", change.PublicKey[0], change.Endpoint, &change.AllowedIPs[0]))
		}
	}
	return lines
}

func TestPeersFollowTheLeases(t *testing.T) {
	peers := map[string]wgtypes.Key{}
	for _, step := range []struct {
		event    lease.Event
		expected []string
	}{
		{peerEvent(lease.EventAdded, 1), []string{"1 at 192.0.2.2:51820 for 10.244.2.0/24"}},
		{peerEvent(lease.EventAdded, 1), []string{"1 at 192.0.2.2:51820 for 10.244.2.0/24"}},
		{peerEvent(lease.EventAdded, 2), []string{"remove 1", "2 at 192.0.2.2:51820 for 10.244.2.0/24"}},
		{peerEvent(lease.EventRemoved, 2), []string{"remove 2"}},
	} {
		if found := describeChanges(planPeerChanges(peers, step.event)); !slices.Equal(found, step.expected) {
			t.Fatalf("expected %q, found %q", step.expected, found)
		}
	}
}

func TestNodeThatLeftMeanwhileIsRemoved(t *testing.T) {
	existing := []wgtypes.Peer{{PublicKey: wgtypes.Key{1}}, {PublicKey: wgtypes.Key{2}}}
	found := describeChanges(planStalePeerRemoval(map[string]wgtypes.Key{"10.244.1.0/24": {1}}, existing))
	if !slices.Equal(found, []string{"remove 2"}) {
		t.Fatalf("found %q", found)
	}
}

func TestDualStackPeerHasBothBlocks(t *testing.T) {
	data := fmt.Sprintf(`{"PublicKey":%q,"Port":51820}`, wgtypes.Key{1}.String())
	found, err := readClaim(combineFamilies(
		node("n", "fd00::/64", "wireguard", data, "2001:db8::2", 1), node("n", "10.244.2.0/24", "wireguard", data, "192.0.2.2", 1)))
	if err != nil {
		t.Fatal(err)
	}
	_, peer, err := readPeer(found.lease)
	if err != nil || peer.Endpoint.String() != "192.0.2.2:51820" || len(peer.AllowedIPs) != 2 || peer.AllowedIPs[1].String() != "fd00::/64" {
		t.Fatalf("found %+v, %v", peer, err)
	}
}
