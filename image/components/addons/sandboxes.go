package main

import (
	"context"
	"maps"
	"net/netip"
	"sync"
	"time"

	nri "github.com/containerd/nri/pkg/api"
	"github.com/containerd/nri/pkg/stub"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/wait"
	corelisters "k8s.io/client-go/listers/core/v1"
	"k8s.io/klog/v2"
)

// sandboxes knows this node's pods from containerd, by NRI: before the API server has their addresses, and after it has
// forgotten a pod that still runs. Upstream's own NRI plugin does not connect again after a restart of containerd, and
// adds no rule.
type sandboxes struct {
	node string
	// onStart runs before the pod's first container does.
	onStart func(namespace string, addresses []netip.Addr) error
	mutex   sync.Mutex
	// byAddress has each pod that runs.
	byAddress map[string]*sandbox
}

type sandbox struct {
	id string
	// pod has what containerd knows, and the labels that were last read from the API server.
	pod corev1.Pod
}

func newSandboxes(node string, onStart func(string, []netip.Addr) error) *sandboxes {
	return &sandboxes{node: node, onStart: onStart, byAddress: map[string]*sandbox{}}
}

func (s *sandboxes) follow(ctx context.Context) {
	wait.UntilWithContext(ctx, func(ctx context.Context) {
		// Without a function of its own for a closed connection, the library ends the process.
		plugin, err := stub.New(s, stub.WithPluginName("kubeboot-policies"), stub.WithPluginIdx("10"), stub.WithOnClose(func() {}))
		if err == nil {
			err = plugin.Run(ctx)
		}
		klog.ErrorS(err, "No connection to containerd. Until there is one, a new pod is isolated a moment after its start")
	}, time.Second)
}

// Synchronize is called by NRI with the pods that it has already. Packets are judged meanwhile, so a pod that still
// runs stays known.
func (s *sandboxes) Synchronize(ctx context.Context, pods []*nri.PodSandbox, _ []*nri.Container) ([]*nri.ContainerUpdate, error) {
	isRunning := map[string]bool{}
	for _, pod := range pods {
		// A sandbox that has ended, also before this boot, still names its addresses. Other pods have them by now.
		if pod.Pid == 0 {
			continue
		}
		isRunning[pod.Id] = true
		if err := s.RunPodSandbox(ctx, pod); err != nil {
			klog.ErrorS(err, "Cannot isolate a pod", "pod", klog.KRef(pod.Namespace, pod.Name))
		}
	}
	s.forget(func(id string) bool { return !isRunning[id] })
	return nil, nil
}

// RunPodSandbox is called by NRI once the pod has its addresses. An error keeps the pod from starting.
func (s *sandboxes) RunPodSandbox(_ context.Context, pod *nri.PodSandbox) error {
	var addresses []netip.Addr
	started := &sandbox{id: pod.Id, pod: corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{Namespace: pod.Namespace, Name: pod.Name, UID: types.UID(pod.Uid), Labels: pod.Labels},
		Spec:       corev1.PodSpec{NodeName: s.node},
	}}
	s.mutex.Lock()
	for _, text := range pod.GetIps() {
		if address, err := netip.ParseAddr(text); err == nil {
			addresses = append(addresses, address)
			started.pod.Status.PodIPs = append(started.pod.Status.PodIPs, corev1.PodIP{IP: address.String()})
			if known := s.byAddress[address.String()]; known == nil || known.id != pod.Id {
				s.byAddress[address.String()] = started
			}
		}
	}
	s.mutex.Unlock()
	if len(addresses) == 0 {
		return nil
	}
	return s.onStart(pod.Namespace, addresses)
}

// StopPodSandbox is called by NRI before the pod's addresses are free again.
func (s *sandboxes) StopPodSandbox(_ context.Context, pod *nri.PodSandbox) error {
	s.forget(func(id string) bool { return id == pod.Id })
	return nil
}

// RemovePodSandbox is NRI's only call for a sandbox whose start has failed after RunPodSandbox.
func (s *sandboxes) RemovePodSandbox(ctx context.Context, pod *nri.PodSandbox) error {
	return s.StopPodSandbox(ctx, pod)
}

func (s *sandboxes) forget(hasEnded func(id string) bool) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	maps.DeleteFunc(s.byAddress, func(_ string, known *sandbox) bool { return hasEnded(known.id) })
}

// find returns the pod that has this address now, if it is on this node.
func (s *sandboxes) find(address string) *corev1.Pod {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	found, isKnown := s.byAddress[address]
	if !isKnown {
		return nil
	}
	pod := found.pod
	return &pod
}

// list returns a namespace's pods, once for each address. It takes their labels from known, for as long as that has them.
func (s *sandboxes) list(namespace string, known corelisters.PodNamespaceLister) []*corev1.Pod {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	var pods []*corev1.Pod
	for _, running := range s.byAddress {
		if running.pod.Namespace != namespace {
			continue
		}
		if latest, err := known.Get(running.pod.Name); err == nil && latest.UID == running.pod.UID {
			running.pod.Labels = latest.Labels
		}
		pod := running.pod
		pods = append(pods, &pod)
	}
	return pods
}
