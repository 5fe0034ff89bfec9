package main

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/mdlayher/arp"
	"github.com/mdlayher/ethernet"
	"github.com/mdlayher/ndp"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

const (
	discardPort = 9
	// answerTime is how long a neighbour may take to say that it has an address.
	answerTime = 300 * time.Millisecond
)

// floatingAddress is an address that moves between the machines of one network.
type floatingAddress struct {
	address netip.Addr
}

// findInterface returns the interface on whose network the address is.
func (f floatingAddress) findInterface() (*net.Interface, error) {
	routes, err := netlink.RouteListFiltered(netlink.FAMILY_ALL, &netlink.Route{}, 0)
	if err != nil {
		return nil, fmt.Errorf("cannot list the routes: %w", err)
	}
	index := findDirectRoute(routes, f.address)
	if index == 0 {
		return nil, fmt.Errorf("%s is on no network of this machine. Choose an address beside the control planes' own", f.address)
	}
	return net.InterfaceByIndex(index)
}

// findDirectRoute returns the interface of the narrowest network without a gateway that has the address, or 0.
func findDirectRoute(routes []netlink.Route, address netip.Addr) int {
	index, narrowest := 0, 0
	for _, route := range routes {
		if route.Gw != nil || route.Dst == nil || !route.Dst.Contains(address.AsSlice()) {
			continue
		}
		if length, bits := route.Dst.Mask.Size(); length > narrowest && length < bits {
			index, narrowest = route.LinkIndex, length
		}
	}
	return index
}

// checkUnused fails if this machine has the address as its own, or if another one answers for it.
func (f floatingAddress) checkUnused(link *net.Interface) error {
	inUse := func(owner any) error {
		return fmt.Errorf("%s is in use by %s, so no control plane takes it. Choose another api.address", f.address, owner)
	}
	own, err := link.Addrs()
	for _, address := range own {
		if block, _ := netip.ParsePrefix(address.String()); block.Addr() == f.address && !block.IsSingleIP() {
			return inUse("this machine")
		}
	}
	if err != nil {
		return err
	}
	if owner := f.resolve(link); owner != nil {
		return inUse(owner)
	}
	return nil
}

// resolve returns the hardware address of the neighbour that has the address. The kernel asks anew when it has to send
// a packet there.
func (f floatingAddress) resolve(link *net.Interface) net.HardwareAddr {
	entry := &netlink.Neigh{LinkIndex: link.Index, IP: f.address.AsSlice()}
	_ = netlink.NeighDel(entry)
	if connection, err := net.Dial("udp", netip.AddrPortFrom(f.address, discardPort).String()); err == nil {
		_, _ = connection.Write(nil)
		connection.Close()
	}
	time.Sleep(answerTime)
	neighbours, _ := netlink.NeighList(link.Index, netlink.FAMILY_ALL)
	for _, neighbour := range neighbours {
		if neighbour.IP.Equal(entry.IP) && neighbour.State == netlink.NUD_REACHABLE {
			return neighbour.HardwareAddr
		}
	}
	return nil
}

// describe gives the address no network and no preferred lifetime, so that the node never sends from it by choice.
func (f floatingAddress) describe(lifetime time.Duration) *netlink.Addr {
	bits := f.address.BitLen()
	return &netlink.Addr{
		IPNet:    &net.IPNet{IP: f.address.AsSlice(), Mask: net.CIDRMask(bits, bits)},
		Flags:    unix.IFA_F_NODAD | unix.IFA_F_NOPREFIXROUTE,
		ValidLft: int(lifetime.Seconds()),
	}
}

func (f floatingAddress) add(link *net.Interface, lifetime time.Duration) error {
	device := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: link.Index, Name: link.Name}}
	if err := netlink.AddrReplace(device, f.describe(lifetime)); err != nil {
		return fmt.Errorf("cannot add %s to %s: %w", f.address, link.Name, err)
	}
	return nil
}

func (f floatingAddress) remove(link *net.Interface) error {
	device := &netlink.Device{LinkAttrs: netlink.LinkAttrs{Index: link.Index, Name: link.Name}}
	if err := netlink.AddrDel(device, f.describe(0)); err != nil && !errors.Is(err, unix.EADDRNOTAVAIL) {
		return fmt.Errorf("cannot remove %s from %s: %w", f.address, link.Name, err)
	}
	return nil
}

// announce tells the neighbours where the address is now: RFC 5227, section 2.3, and RFC 4861, section 7.2.6.
func (f floatingAddress) announce(link *net.Interface) error {
	address := net.IP(f.address.AsSlice())
	if f.address.Is6() {
		connection, _, err := ndp.Dial(link, ndp.LinkLocal)
		if err != nil {
			return fmt.Errorf("cannot announce %s on %s: %w", f.address, link.Name, err)
		}
		defer connection.Close()
		target := &ndp.LinkLayerAddress{Direction: ndp.Target, Addr: link.HardwareAddr}
		message := &ndp.NeighborAdvertisement{Override: true, TargetAddress: address, Options: []ndp.Option{target}}
		return connection.WriteTo(message, nil, net.IPv6linklocalallnodes)
	}
	client, err := arp.Dial(link)
	if err != nil {
		return fmt.Errorf("cannot announce %s on %s: %w", f.address, link.Name, err)
	}
	defer client.Close()
	packet, err := arp.NewPacket(arp.OperationRequest, link.HardwareAddr, address, ethernet.Broadcast, address)
	if err != nil {
		return err
	}
	return client.WriteTo(packet, ethernet.Broadcast)
}
