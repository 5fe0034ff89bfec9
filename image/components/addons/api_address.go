package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/netip"
	"time"

	coordinationv1 "k8s.io/api/coordination/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	leases "k8s.io/client-go/kubernetes/typed/coordination/v1"
	"k8s.io/klog/v2"
	"k8s.io/utils/ptr"
)

// The control plane that a Lease names has the API's floating address. Each reads and writes the Lease through its own
// API server, so the holder's is one that works. address_decision.go has the rules.
//
// client-go's leader election is too slow here: its reads wait for etcd, which may just have lost its leader with the
// same machine, and only then does it start to count. It also avoids two holders at any price. Here two are harmless
// for a moment, because both serve the API, and none is an outage.
const (
	addressLease = "kubeboot-api-address"
	readInterval = 200 * time.Millisecond
	// writeTimeout outlasts the slowest webhook that Kubernetes allows.
	writeTimeout = 35 * time.Second
	// handoverTime is how long this program waits for a successor before it ends. Its pod has 5 s.
	handoverTime = 3 * time.Second
	// announcements is how many refreshes after a takeover announce the address. A packet may be lost, and a former
	// holder answers for the address until its lifetime ends.
	announcements = 9
	// announceEvery refreshes, it is announced again, for neighbours that heard a former holder last.
	announceEvery = 30
)

// addressDevice is this machine's side of the address.
type addressDevice interface {
	findInterface() (*net.Interface, error)
	checkUnused(link *net.Interface) error
	add(link *net.Interface, lifetime time.Duration) error
	remove(link *net.Interface) error
	announce(link *net.Interface) error
	openNodePorts(link *net.Interface) error
	closeNodePorts() error
}

type addressHolder struct {
	leases  leases.LeaseInterface
	isReady func(context.Context) bool
	device  addressDevice
	node    string
	address netip.Addr
	// lease is the newest that this node has seen, and seen is when it first saw that.
	lease *coordinationv1.Lease
	seen  time.Time
	// trustsCache is false until a read has succeeded, and after one has failed.
	trustsCache bool
	write       leaseWrite
	// refreshes counts how often in a row the address has got a new lifetime, last at the time refreshed.
	refreshes int
	refreshed time.Time
	// isProven says that this cluster has written the Lease since the start, or that no machine has answered for the address.
	isProven bool
	// isHandingOver says that this program was ending when the Lease last named this node.
	isHandingOver bool
}

// leaseWrite is the last attempt to change the Lease. It runs beside the reads, because a webhook may delay it.
type leaseWrite struct {
	holder, version string
	started         time.Time
	cancel          context.CancelFunc
	// result is nil once it has been received.
	result chan error
}

func runAPIAddress(ctx context.Context) error {
	var holder addressHolder
	flag.StringVar(&holder.node, "node", "", "this node's name")
	flag.TextVar(&holder.address, "address", netip.Addr{}, "the floating address")
	flag.Parse()
	client, err := connect()
	if err != nil {
		return err
	}
	holder.leases, holder.device = client.CoordinationV1().Leases(systemNamespace), floatingAddress{holder.address}
	holder.isReady = func(ctx context.Context) bool {
		// The checks of etcd would wait during an election.
		request := client.CoreV1().RESTClient().Get().AbsPath("/readyz").SetHeader("Accept", "*/*")
		_, err := request.Param("exclude", "etcd").Param("exclude", "etcd-readiness").DoRaw(ctx)
		return err == nil
	}
	return holder.run(ctx)
}

// run follows the Lease until ctx ends, and then hands the address over.
func (h *addressHolder) run(ctx context.Context) error {
	running, stop := context.WithCancel(context.Background())
	defer stop()
	context.AfterFunc(ctx, func() { time.AfterFunc(handoverTime, stop) })
	reportStep, reportWrite := reportOnce(), reportOnce()
	for running.Err() == nil {
		isEnding := ctx.Err() != nil
		holds, err := h.follow(running, isEnding)
		reportStep(err)
		if isEnding && !holds {
			break
		}
		select {
		case err := <-h.write.result:
			h.write.result = nil
			reportWrite(err)
		case <-time.After(readInterval):
		}
	}
	if h.refreshes == 0 {
		return nil
	}
	return h.device.closeNodePorts()
}

// reportOnce returns a function that logs an error, unless its previous call had the same.
func reportOnce() func(error) {
	var reported string
	return func(err error) {
		if err == nil {
			reported = ""
		} else if err.Error() != reported {
			reported = err.Error()
			klog.Error(err)
		}
	}
}

// follow reads the Lease and acts on it. It returns whether the Lease names this node.
func (h *addressHolder) follow(ctx context.Context, isEnding bool) (bool, error) {
	// A node that could not answer for the address must not take the Lease.
	link, err := h.device.findInterface()
	if err != nil {
		return false, err
	}
	view, start := addressView{node: h.node, address: h.address, isReady: true, isEnding: isEnding}, time.Now()
	if view.isConfirmed, err = h.read(ctx); err != nil {
		return false, err
	}
	view.holder, view.unchanged = ptr.Deref(h.lease.Spec.HolderIdentity, ""), time.Since(h.seen)
	view.readTime = time.Since(start)
	view.isUnproven = !h.isProven
	decision := decideAddress(view)
	if !decision.holds && decision.write != "" {
		limited, cancel := context.WithTimeout(ctx, renewInterval)
		view.isReady = h.isReady(limited)
		cancel()
		decision = decideAddress(view)
	}
	if decision.holds && decision.checksUnused {
		if err := h.device.checkUnused(link); err != nil {
			return false, err
		}
		h.isProven, decision.checksUnused = true, false
	}
	if decision.holds {
		h.isHandingOver = isEnding
		err = h.refresh(link, decision.lifetime)
	} else {
		err = h.release(link, view.holder)
	}
	return decision.holds, errors.Join(err, h.startWrite(ctx, link, decision))
}

// read returns whether etcd has answered. It asks the API server's cache, unless the address depends on the answer.
func (h *addressHolder) read(ctx context.Context) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, leaseDuration)
	defer cancel()
	var options metav1.GetOptions
	if h.trustsCache && h.write.version != h.lease.ResourceVersion && !h.isRefreshDue() {
		// With a version, the API server answers from its cache, and with nothing older.
		options.ResourceVersion = h.lease.ResourceVersion
	}
	lease, err := h.leases.Get(ctx, addressLease, options)
	if h.trustsCache = err == nil; err != nil {
		return false, fmt.Errorf("cannot read the Lease %s: %w", addressLease, err)
	}
	if h.lease == nil || h.lease.ResourceVersion != lease.ResourceVersion {
		holder := ptr.Deref(lease.Spec.HolderIdentity, "")
		h.isProven = h.isProven || (h.lease != nil && holder != "")
		h.lease, h.seen = lease, time.Now()
		h.cancelWrite()
	}
	return options.ResourceVersion == "", nil
}

func (h *addressHolder) isRefreshDue() bool {
	view := addressView{node: h.node, address: h.address, holder: ptr.Deref(h.lease.Spec.HolderIdentity, "")}
	return decideAddress(view).holds && (h.refreshes == 0 || time.Since(h.refreshed) >= renewInterval)
}

func (h *addressHolder) refresh(link *net.Interface, lifetime time.Duration) error {
	if lifetime == 0 || !h.isRefreshDue() {
		return nil
	}
	if err := h.device.add(link, lifetime); err != nil {
		return err
	}
	if h.refreshes == 0 || time.Since(h.refreshed) > addressLifetime {
		klog.InfoS("This control plane has the address", "address", h.address, "interface", link.Name)
		h.refreshes = 0
	}
	h.refreshes, h.refreshed = h.refreshes+1, time.Now()
	err := h.device.openNodePorts(link)
	if h.refreshes <= announcements || h.refreshes%announceEvery == 0 {
		err = errors.Join(err, h.device.announce(link))
	}
	return err
}

func (h *addressHolder) release(link *net.Interface, holder string) error {
	if h.refreshes == 0 {
		return nil
	}
	klog.InfoS("Another control plane has the address", "holder", holder)
	h.refreshes = 0
	// The address stays until its lifetime ends. Without it, the API server could neither answer the requests that it
	// has, nor close its connections, and their clients would wait for a timeout.
	if h.isHandingOver {
		return h.device.closeNodePorts()
	}
	return errors.Join(h.device.remove(link), h.device.closeNodePorts())
}

// startWrite begins a write that fails if the Lease has changed since this node read it.
func (h *addressHolder) startWrite(ctx context.Context, link *net.Interface, decision addressDecision) error {
	isSame := h.write.holder == decision.write && h.write.version == h.lease.ResourceVersion
	if decision.write == "" || (isSame && (h.write.result != nil || time.Since(h.write.started) < renewInterval)) {
		return nil
	}
	if decision.checksUnused {
		if err := h.device.checkUnused(link); err != nil {
			return err
		}
	}
	h.cancelWrite()
	lease := h.lease.DeepCopy()
	lease.Spec.HolderIdentity = &decision.write
	lease.Spec.RenewTime = ptr.To(metav1.NowMicro())
	lease.Spec.LeaseDurationSeconds = ptr.To(int32(leaseDuration.Seconds()))
	ctx, cancel := context.WithTimeout(ctx, writeTimeout)
	result := make(chan error, 1)
	h.write = leaseWrite{decision.write, lease.ResourceVersion, time.Now(), cancel, result}
	go func() {
		defer cancel()
		_, err := h.leases.Update(ctx, lease, metav1.UpdateOptions{})
		if err == nil || apierrors.IsConflict(err) {
			result <- nil
		} else {
			result <- fmt.Errorf("cannot write the Lease %s, so the address cannot move: %w", addressLease, err)
		}
	}()
	return nil
}

func (h *addressHolder) cancelWrite() {
	if h.write.result != nil {
		h.write.cancel()
		h.write.result = nil
	}
}
