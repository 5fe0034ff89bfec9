package main

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	coordinationv1 "k8s.io/api/coordination/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	leases "k8s.io/client-go/kubernetes/typed/coordination/v1"
)

var testAddress = netip.MustParseAddr("192.0.2.9")

// statedOverlap is how long docs/addons.md lets two machines have the address, without the kernel's second of delay.
const statedOverlap = 7 * time.Second

func TestAddressDecisions(t *testing.T) {
	const s, ownOffer, offer = time.Second, "me offers 192.0.2.9", "other offers 192.0.2.9"
	type view = addressView
	type decision = addressDecision
	for _, it := range []struct {
		view     view
		expected decision
	}{
		{view{holder: "", isReady: true}, decision{write: "me", checksUnused: true}},
		{view{holder: "other", unchanged: 2 * s, isReady: true}, decision{}},
		{view{holder: "other", unchanged: 3 * s, isReady: true}, decision{write: "me"}},
		{view{holder: "other", unchanged: 5 * s}, decision{}},
		{view{holder: "other", unchanged: 6 * s}, decision{write: "me"}},
		{view{holder: offer, isReady: true}, decision{write: "me"}},
		{view{holder: offer}, decision{}},
		{view{holder: offer, unchanged: time.Hour, isEnding: true, isReady: true}, decision{}},
		{view{holder: "me offers 192.0.2.8", isReady: true}, decision{write: "me", checksUnused: true}},
		{view{holder: "me", isReady: true}, decision{holds: true}},
		{view{holder: "me", unchanged: time.Hour, isConfirmed: true, isReady: true}, decision{holds: true, lifetime: 6 * s, write: "me"}},
		{view{holder: "me", isConfirmed: true, readTime: 2 * s, isReady: true}, decision{holds: true, lifetime: 4 * s}},
		{view{holder: "me", isConfirmed: true, readTime: time.Hour, isReady: true}, decision{holds: true}},
		{view{holder: "me"}, decision{holds: true}},
		{view{holder: "me", isEnding: true, isReady: true}, decision{holds: true, write: ownOffer}},
		{view{holder: ownOffer, unchanged: time.Hour, isEnding: true, isReady: true}, decision{holds: true}},
		{view{holder: ownOffer, isConfirmed: true, isReady: true}, decision{holds: true, lifetime: 6 * s, write: "me"}},
	} {
		it.view.node, it.view.address = "me", testAddress
		if found := decideAddress(it.view); found != it.expected {
			t.Errorf("%+v gives %+v, expected %+v", it.view, found, it.expected)
		}
	}
}

func TestNodePortsOpenToNoFurtherNetwork(t *testing.T) {
	ofInterface := []net.Addr{&net.IPNet{IP: net.IP{192, 0, 2, 10}, Mask: net.CIDRMask(24, 32)}}
	beside, elsewhere := netip.MustParseAddr("192.0.2.10"), netip.MustParseAddr("10.0.0.10")
	if !shouldOpenNodePorts(testAddress, []netip.Addr{elsewhere, beside}, ofInterface) {
		t.Error("they stay closed beside an address that has them")
	}
	for _, open := range [][]netip.Addr{nil, {elsewhere}, {beside, testAddress}} {
		if shouldOpenNodePorts(testAddress, open, ofInterface) {
			t.Errorf("they are opened beside %v", open)
		}
	}
}

// fakeCluster has the Lease. Its tests run on a simulated clock.
type fakeCluster struct {
	sync.Mutex
	lease      coordinationv1.Lease
	writeDelay time.Duration
	writeError error
	// otherOwner is a machine outside the cluster that answers for the address.
	otherOwner error
	nodes      []*fakeNode
}

// fakeNode is the API server and the network interface of a control plane.
type fakeNode struct {
	leases.LeaseInterface
	cluster *fakeCluster
	// stale is what the cache has while the node is cut off.
	stale        *coordinationv1.Lease
	expiry       time.Time
	hasNodePorts bool
	stop         func()
}

func (c *fakeCluster) change(change func()) error {
	c.Lock()
	defer c.Unlock()
	change()
	return nil
}

func (n *fakeNode) Get(_ context.Context, _ string, options metav1.GetOptions) (*coordinationv1.Lease, error) {
	n.cluster.Lock()
	defer n.cluster.Unlock()
	if n.stale == nil {
		return n.cluster.lease.DeepCopy(), nil
	} else if options.ResourceVersion != "" {
		return n.stale, nil
	}
	return nil, errors.New("no quorum")
}

func (n *fakeNode) Update(ctx context.Context, lease *coordinationv1.Lease, _ metav1.UpdateOptions) (*coordinationv1.Lease, error) {
	c, delay := n.cluster, time.Duration(0)
	c.change(func() { delay = c.writeDelay })
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-time.After(delay):
	}
	c.Lock()
	defer c.Unlock()
	if c.writeError != nil || n.stale != nil {
		return nil, errors.Join(c.writeError, errors.New("not written"))
	} else if lease.ResourceVersion != c.lease.ResourceVersion {
		return nil, apierrors.NewConflict(coordinationv1.Resource("leases"), addressLease, errors.New("changed"))
	}
	version, _ := strconv.Atoi(lease.ResourceVersion)
	c.lease.Spec, c.lease.ResourceVersion = lease.Spec, strconv.Itoa(version+1)
	return lease, nil
}

func (n *fakeNode) findInterface() (*net.Interface, error) { return &net.Interface{}, nil }
func (n *fakeNode) announce(*net.Interface) error          { return nil }
func (n *fakeNode) remove(link *net.Interface) error       { return n.add(link, 0) }

func (n *fakeNode) checkUnused(*net.Interface) error {
	n.cluster.Lock()
	defer n.cluster.Unlock()
	return n.cluster.otherOwner
}

func (n *fakeNode) add(_ *net.Interface, lifetime time.Duration) error {
	return n.cluster.change(func() { n.expiry = time.Now().Add(lifetime) })
}

func (n *fakeNode) openNodePorts(*net.Interface) error {
	return n.cluster.change(func() { n.hasNodePorts = true })
}

func (n *fakeNode) closeNodePorts() error {
	return n.cluster.change(func() { n.hasNodePorts = false })
}

func (c *fakeCluster) startNode(t *testing.T, name string) {
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan struct{})
	node := &fakeNode{cluster: c, stop: func() { cancel(); <-ended }}
	holder := addressHolder{leases: node, device: node, node: name, address: testAddress}
	holder.isReady = func(context.Context) bool { return true }
	go func() {
		defer close(ended)
		_ = holder.run(ctx)
	}()
	c.nodes = append(c.nodes, node)
	t.Cleanup(node.stop)
	time.Sleep(1250 * time.Millisecond)
}

// runCluster gives a test three control planes, of which the first has the address.
func runCluster(t *testing.T, name string, test func(*testing.T, *fakeCluster)) {
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			cluster := &fakeCluster{}
			cluster.lease.ResourceVersion = "1"
			for _, name := range []string{"a", "b", "c"} {
				cluster.startNode(t, name)
			}
			test(t, cluster)
		})
	})
}

// watch returns for how much of this time no node, several nodes and the first node have the address.
func (c *fakeCluster) watch(duration time.Duration) (none, several, first time.Duration) {
	const step = 50 * time.Millisecond
	for range duration / step {
		time.Sleep(step)
		c.change(func() {
			holders := slices.DeleteFunc(slices.Clone(c.nodes), func(n *fakeNode) bool { return !n.expiry.After(time.Now()) })
			if len(holders) == 0 {
				none += step
			} else if len(holders) > 1 {
				several += step
			}
			if slices.Contains(holders, c.nodes[0]) {
				first += step
			}
		})
	}
	return none, several, first
}

func TestHolderKeepsTheAddressWhileWritesAreSlowOrFail(t *testing.T) {
	for name, fault := range map[string]func(*fakeCluster){
		"slow webhook":    func(c *fakeCluster) { c.writeDelay = 5 * time.Second },
		"slowest webhook": func(c *fakeCluster) { c.writeDelay = 30 * time.Second },
		"full etcd":       func(c *fakeCluster) { c.writeError = errors.New("database space exceeded") },
	} {
		runCluster(t, name, func(t *testing.T, c *fakeCluster) {
			c.change(func() { fault(c) })
			if _, several, first := c.watch(5 * time.Minute); first != 5*time.Minute || several != 0 {
				t.Errorf("the holder had the address for %v, and several for %v", first, several)
			}
		})
	}
}

func TestAddressIsHandedOverBeforeTheProgramEnds(t *testing.T) {
	runCluster(t, "handover", func(t *testing.T, c *fakeCluster) {
		c.nodes[0].stop()
		// The API server may stop now, and needs the address to end its connections.
		if _, several, first := c.watch(3 * time.Second); first != 3*time.Second || several != first {
			t.Errorf("the holder had the address for %v, and beside its successor for %v", first, several)
		}
		if none, _, first := c.watch(time.Minute); none != 0 || 3*time.Second+first > statedOverlap {
			t.Errorf("nobody had the address for %v, and the former holder for %v more", none, first)
		}
		c.change(func() {
			if c.nodes[0].hasNodePorts || c.nodes[1].hasNodePorts == c.nodes[2].hasNodePorts {
				t.Error("the NodePorts have not moved with the address")
			}
		})
	})
}

func TestHolderThatIsCutOffLosesTheAddressDespiteItsCache(t *testing.T) {
	runCluster(t, "partition", func(t *testing.T, c *fakeCluster) {
		c.change(func() { c.nodes[0].stale = c.lease.DeepCopy() })
		if none, _, first := c.watch(time.Minute); none != 0 || first > statedOverlap {
			t.Errorf("nobody had the address for %v, and the former holder for %v", none, first)
		}
		c.change(func() { c.nodes[0].stale = nil })
		if none, _, first := c.watch(time.Minute); none != 0 || first != 0 {
			t.Errorf("after the partition, nobody had the address for %v, and the former holder for %v", none, first)
		}
	})
}

func TestCopyOfAClusterLeavesTheAddressToTheOriginal(t *testing.T) {
	for _, holder := range []string{"a", "gone"} {
		synctest.Test(t, func(t *testing.T) {
			c := &fakeCluster{otherOwner: errors.New("in use")}
			c.lease.ResourceVersion, c.lease.Spec.HolderIdentity = "1", &holder
			c.startNode(t, "a")
			c.startNode(t, "b")
			if none, _, _ := c.watch(time.Minute); none != time.Minute {
				t.Errorf("with the holder %s, the copy had the address for %v", holder, time.Minute-none)
			}
			c.change(func() { c.otherOwner = nil })
			if none, _, _ := c.watch(time.Minute); none > 2*time.Second {
				t.Errorf("with the holder %s, nobody had the free address for %v", holder, none)
			}
		})
	}
}
