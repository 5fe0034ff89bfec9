package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"sync"

	"github.com/flannel-io/flannel/pkg/backend"
	"github.com/flannel-io/flannel/pkg/ip"
	"github.com/flannel-io/flannel/pkg/lease"
	"github.com/flannel-io/flannel/pkg/subnet"
	"github.com/vishvananda/netlink"
	"golang.zx2c4.com/wireguard/wgctrl"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"
	"k8s.io/klog/v2"
)

// The key's file, the devices' names, the ports and the annotations are those of flannel's own backend, so that nodes
// with either one work together.
const (
	wireguardKeyFile = "/run/flannel/wgkey"
	// wireguardOverhead is the length of the headers of IPv6, UDP and WireGuard.
	wireguardOverhead = 80
)

// wireguardPeerData is what a node publishes for its peers.
type wireguardPeerData struct {
	PublicKey string
	Port      uint16
}

// wireguardBackend stands in for flannel's, which deletes its device when it stops and when it starts. This one leaves
// the device and its sessions to the kernel, so packets flow while flanneld is replaced. With dual stack, one
// device carries both families between the nodes' IPv4 addresses.
type wireguardBackend struct {
	manager  *manager
	external *backend.ExternalInterface
}

type wireguardNetwork struct {
	manager *manager
	client  *wgctrl.Client
	device  string
	lease   *lease.Lease
	mtu     int
	// peers has the key of each block's node.
	peers map[string]wgtypes.Key
}

func init() {
	backend.Register("wireguard", func(of subnet.Manager, external *backend.ExternalInterface) (backend.Backend, error) {
		own, ok := of.(*manager)
		if !ok {
			return nil, errors.New("expected this program's subnet manager")
		}
		return &wireguardBackend{manager: own, external: external}, nil
	})
}

// RegisterNetwork publishes this node's key, and sets the device up unless it is.
func (b *wireguardBackend) RegisterNetwork(ctx context.Context, _ *sync.WaitGroup, config *subnet.Config) (backend.Network, error) {
	options := struct{ MTU int }{MTU: b.external.Iface.MTU}
	if err := json.Unmarshal(config.Backend, &options); err != nil {
		return nil, err
	}
	key, err := ensureWireguardKey(wireguardKeyFile)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", wireguardKeyFile, err)
	}
	n := &wireguardNetwork{manager: b.manager, device: "flannel-wg", mtu: options.MTU - wireguardOverhead, peers: map[string]wgtypes.Key{}}
	port := 51820
	if !config.EnableIPv4 {
		n.device, port = "flannel-wg-v6", 51821
	}
	data, err := json.Marshal(wireguardPeerData{PublicKey: key.PublicKey().String(), Port: uint16(port)})
	if err != nil {
		return nil, err
	}
	attributes := &lease.LeaseAttrs{BackendType: "wireguard"}
	if config.EnableIPv4 {
		attributes.PublicIP, attributes.BackendData = ip.FromIP(b.external.ExtAddr), data
	}
	if config.EnableIPv6 {
		attributes.PublicIPv6, attributes.BackendV6Data = ip.FromIP6(b.external.ExtV6Addr), data
	}
	if n.lease, err = b.manager.AcquireLease(ctx, attributes); err != nil {
		return nil, err
	}
	if n.client, err = wgctrl.New(); err != nil {
		return nil, err
	}
	if err := n.ensureDevice(config, wgtypes.Config{PrivateKey: &key, ListenPort: &port}); err != nil {
		return nil, fmt.Errorf("%s: %w", n.device, err)
	}
	return n, nil
}

// ensureWireguardKey returns the key of this boot.
func ensureWireguardKey(path string) (wgtypes.Key, error) {
	if text, err := os.ReadFile(path); err == nil && len(text) > 0 {
		return wgtypes.ParseKey(string(text))
	}
	key, err := wgtypes.GeneratePrivateKey()
	if err != nil {
		return key, err
	}
	return key, os.WriteFile(path, []byte(key.String()), 0o600)
}

// ensureDevice changes nothing that is right already. The kernel keeps the sessions if it gets the same key again.
func (n *wireguardNetwork) ensureDevice(config *subnet.Config, identity wgtypes.Config) error {
	err := netlink.LinkAdd(&netlink.Wireguard{LinkAttrs: netlink.LinkAttrs{Name: n.device}})
	if err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	link, err := netlink.LinkByName(n.device)
	if err != nil {
		return err
	}
	if err := errors.Join(netlink.LinkSetMTU(link, n.mtu), n.client.ConfigureDevice(n.device, identity)); err != nil {
		return err
	}
	var pods []*net.IPNet
	if config.EnableIPv4 {
		pods = append(pods, config.Network.ToIPNet())
		err = ip.EnsureV4AddressOnLink(ip.IP4Net{IP: n.lease.Subnet.IP, PrefixLen: 32}, config.Network, link)
	}
	if config.EnableIPv6 {
		pods = append(pods, config.IPv6Network.ToIPNet())
		err = errors.Join(err, ip.EnsureV6AddressOnLink(ip.IP6Net{IP: n.lease.IPv6Subnet.IP, PrefixLen: 128}, config.IPv6Network, link))
	}
	if err := errors.Join(err, netlink.LinkSetUp(link)); err != nil {
		return err
	}
	for _, network := range pods {
		if err := netlink.RouteReplace(&netlink.Route{LinkIndex: link.Attrs().Index, Scope: netlink.SCOPE_LINK, Dst: network}); err != nil {
			return err
		}
	}
	return nil
}

// Lease returns this node's lease.
func (n *wireguardNetwork) Lease() *lease.Lease { return n.lease }

// MTU returns the MTU of pods.
func (n *wireguardNetwork) MTU() int { return n.mtu }

// Run keeps the device's peers in step with the other nodes' leases until ctx ends.
func (n *wireguardNetwork) Run(ctx context.Context) {
	batches, listed := make(chan []lease.LeaseWatchResult), n.manager.listed
	go func() {
		if err := n.manager.WatchLeases(ctx, batches); ctx.Err() == nil {
			klog.Exitf("The leases can't be watched: %v", err)
		}
	}()
	for {
		select {
		case results, open := <-batches:
			if !open {
				return
			}
			for _, result := range results {
				for _, event := range result.Events {
					n.configurePeers(planPeerChanges(n.peers, event))
				}
			}
		case <-listed:
			listed = nil
			device, err := n.client.Device(n.device)
			if err != nil {
				klog.Exitf("The peers of %s can't be listed: %v", n.device, err)
			}
			n.configurePeers(planStalePeerRemoval(n.peers, device.Peers))
		}
	}
}

func (n *wireguardNetwork) configurePeers(changes []wgtypes.PeerConfig) {
	if err := n.client.ConfigureDevice(n.device, wgtypes.Config{Peers: changes}); err != nil {
		klog.Errorf("The peers of %s were not changed: %v", n.device, err)
	}
}

// planPeerChanges records an event in peers, and returns what must change in the device. A node has a new key after
// each boot.
func planPeerChanges(peers map[string]wgtypes.Key, event lease.Event) []wgtypes.PeerConfig {
	block, peer, err := readPeer(event.Lease)
	if err != nil {
		klog.Warningf("Ignoring the lease of %s: %v", block, err)
	}
	isWanted := err == nil && event.Type == lease.EventAdded
	var changes []wgtypes.PeerConfig
	if old, known := peers[block]; known && (!isWanted || old != peer.PublicKey) {
		delete(peers, block)
		changes = append(changes, wgtypes.PeerConfig{PublicKey: old, Remove: true})
	}
	if isWanted {
		peers[block] = peer.PublicKey
		changes = append(changes, peer)
	}
	return changes
}

// readPeer returns a lease's first block, and its node as a peer. The peer's blocks are not replaced, which would drop
// packets for a moment: the kernel gives each block to one peer anyway.
func readPeer(of lease.Lease) (string, wgtypes.PeerConfig, error) {
	block, address, text := of.Subnet.ToIPNet(), of.Attrs.PublicIP.ToIP(), of.Attrs.BackendData
	if !of.EnableIPv4 {
		block, address, text = of.IPv6Subnet.ToIPNet(), of.Attrs.PublicIPv6.ToIP(), of.Attrs.BackendV6Data
	}
	allowed := []net.IPNet{*block}
	if of.EnableIPv4 && of.EnableIPv6 {
		allowed = append(allowed, *of.IPv6Subnet.ToIPNet())
	}
	var data wireguardPeerData
	if err := json.Unmarshal(text, &data); err != nil {
		return block.String(), wgtypes.PeerConfig{}, err
	}
	key, err := wgtypes.ParseKey(data.PublicKey)
	endpoint := &net.UDPAddr{IP: address, Port: int(data.Port)}
	return block.String(), wgtypes.PeerConfig{PublicKey: key, Endpoint: endpoint, AllowedIPs: allowed}, err
}

// planStalePeerRemoval removes the nodes that left while no flanneld ran.
func planStalePeerRemoval(peers map[string]wgtypes.Key, existing []wgtypes.Peer) []wgtypes.PeerConfig {
	wanted := map[wgtypes.Key]bool{}
	for _, key := range peers {
		wanted[key] = true
	}
	var changes []wgtypes.PeerConfig
	for _, peer := range existing {
		if !wanted[peer.PublicKey] {
			changes = append(changes, wgtypes.PeerConfig{PublicKey: peer.PublicKey, Remove: true})
		}
	}
	return changes
}
