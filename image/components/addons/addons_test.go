package main

import (
	"errors"
	"net"
	"net/netip"
	"testing"

	nri "github.com/containerd/nri/pkg/api"
	"github.com/vishvananda/netlink"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/tools/cache"
)

func TestAddressNeedsANetworkWithoutAGateway(t *testing.T) {
	route := func(index int, block string, gateway net.IP) netlink.Route {
		_, network, _ := net.ParseCIDR(block)
		return netlink.Route{LinkIndex: index, Dst: network, Gw: gateway}
	}
	router := net.ParseIP("10.0.0.1")
	routes := []netlink.Route{route(1, "0.0.0.0/0", router), route(2, "10.0.0.0/16", nil), route(3, "10.0.5.0/24", nil), route(4, "10.9.0.0/24", router)}
	for address, index := range map[string]int{"10.0.0.9": 2, "10.0.5.9": 3, "10.9.0.9": 0, "fd00::9": 0} {
		if found := findDirectRoute(routes, netip.MustParseAddr(address)); found != index {
			t.Errorf("%s is on interface %d, expected %d", address, found, index)
		}
	}
}

func TestVolumesLeaveRoomOnVar(t *testing.T) {
	const gib = 1 << 30
	for _, it := range [][3]int64{{3 * gib, 50, 0}, {100 * gib, 50, 50 * gib}, {100 * gib, 85, 82 * gib}, {20 * gib, 85, 14 * gib}} {
		if found := limitOnVar(it[0], it[1]); found != it[2] {
			t.Errorf("%d bytes at %d percent give %d, expected %d", it[0], it[1], found, it[2])
		}
	}
}

func TestOnlyOwnDirectoriesAreDeleted(t *testing.T) {
	p := provisioner{store: volumeStore{root: "/v"}}
	for path, isOwn := range map[string]bool{"/v/pvc-1/data": true, "/v/disk/pvc-1/data": true, "/v/pvc-2/data": false, "/v/pvc-1/../data": false, "/v": false} {
		volume := corev1.PersistentVolume{ObjectMeta: metav1.ObjectMeta{Name: "pvc-1"}}
		volume.Spec.Local = &corev1.LocalVolumeSource{Path: path}
		if _, err := p.findData(&volume); (err == nil) != isOwn {
			t.Errorf("%s: %v", path, err)
		}
	}
}

func TestContainerdKnowsAnAddressBetterThanTheAPIServer(t *testing.T) {
	byAddress := func(object any) ([]string, error) { return []string{object.(*corev1.Pod).Status.PodIP}, nil }
	pods := cache.NewIndexer(cache.MetaNamespaceKeyFunc, cache.Indexers{"address": byAddress})
	stale := &corev1.Pod{ObjectMeta: metav1.ObjectMeta{Namespace: "a", Name: "stale"}, Status: corev1.PodStatus{PodIP: "10.244.0.5"}}
	sandboxes := newSandboxes("n", func(string, []netip.Addr) error { return nil })
	sandbox := &nri.PodSandbox{Id: "1", Namespace: "a", Name: "new", Ips: []string{"10.244.0.5"}, Pid: 7}
	ended := &nri.PodSandbox{Id: "2", Namespace: "a", Name: "stale", Ips: sandbox.Ips}
	_, err := sandboxes.Synchronize(t.Context(), []*nri.PodSandbox{sandbox, ended}, nil)
	if err := errors.Join(err, pods.Add(stale)); err != nil {
		t.Fatal(err)
	}
	indexer := podIndexer{pods, sandboxes}
	if found, _ := indexer.ByIndex("address", "10.244.0.5"); found[0].(*corev1.Pod).Name != "new" {
		t.Errorf("found %v", found)
	}
	if _, err := indexer.ByIndex("address", "192.0.2.1"); err == nil {
		t.Error("an address without a pod is no error")
	}
}
