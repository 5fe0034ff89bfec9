package main

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"sync"
	"time"

	nri "github.com/containerd/nri/pkg/api"
	"github.com/containerd/nri/pkg/stub"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/wait"
	coreinformers "k8s.io/client-go/informers/core/v1"
	"k8s.io/client-go/tools/cache"
	"k8s.io/klog/v2"
)

// sandboxes knows the addresses of this node's pods from containerd, by NRI, before the API server does. Upstream's
// own NRI plugin does not connect again after a restart of containerd, and adds no rule.
type sandboxes struct {
	// onStart runs before the pod's first container does.
	onStart func(namespace string, addresses []netip.Addr) error
	mutex   sync.Mutex
	// byAddress has each pod as far as containerd knows it.
	byAddress map[string]*nri.PodSandbox
}

func newSandboxes(onStart func(string, []netip.Addr) error) *sandboxes {
	return &sandboxes{onStart: onStart, byAddress: map[string]*nri.PodSandbox{}}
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

// Synchronize is called by NRI with the pods that it has already.
func (s *sandboxes) Synchronize(ctx context.Context, pods []*nri.PodSandbox, _ []*nri.Container) ([]*nri.ContainerUpdate, error) {
	s.mutex.Lock()
	clear(s.byAddress)
	s.mutex.Unlock()
	for _, pod := range pods {
		// A sandbox that has ended, also before this boot, still names its addresses. Other pods have them by now.
		if pod.Pid == 0 {
			continue
		}
		if err := s.RunPodSandbox(ctx, pod); err != nil {
			klog.ErrorS(err, "Cannot isolate a pod", "pod", klog.KRef(pod.Namespace, pod.Name))
		}
	}
	return nil, nil
}

// RunPodSandbox is called by NRI once the pod has its addresses. An error keeps the pod from starting.
func (s *sandboxes) RunPodSandbox(_ context.Context, pod *nri.PodSandbox) error {
	var addresses []netip.Addr
	s.mutex.Lock()
	for _, text := range pod.GetIps() {
		if address, err := netip.ParseAddr(text); err == nil {
			addresses = append(addresses, address)
			s.byAddress[address.String()] = pod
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
	s.mutex.Lock()
	defer s.mutex.Unlock()
	maps.DeleteFunc(s.byAddress, func(_ string, known *nri.PodSandbox) bool { return known.Id == pod.Id })
	return nil
}

func (s *sandboxes) find(address string) *nri.PodSandbox {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return s.byAddress[address]
}

// podInformer gives upstream's controller pods that take less memory, and that are found by containerd's addresses.
type podInformer struct {
	coreinformers.PodInformer
	sandboxes *sandboxes
}

func (p podInformer) Informer() cache.SharedIndexInformer {
	return sharedPodInformer{p.PodInformer.Informer(), p.sandboxes}
}

type sharedPodInformer struct {
	cache.SharedIndexInformer
	sandboxes *sandboxes
}

func (p sharedPodInformer) SetTransform(cache.TransformFunc) error {
	return p.SharedIndexInformer.SetTransform(trimPod)
}

func (p sharedPodInformer) GetIndexer() cache.Indexer {
	return podIndexer{p.SharedIndexInformer.GetIndexer(), p.sandboxes}
}

type podIndexer struct {
	cache.Indexer
	sandboxes *sandboxes
}

// ByIndex finds pods by address, which is the only index that upstream asks. No pod is an error, because upstream would
// go on to ask its NRI plugin, which it does not have.
func (p podIndexer) ByIndex(index, address string) ([]any, error) {
	if sandbox := p.sandboxes.find(address); sandbox != nil {
		if pod, isKnown, _ := p.GetByKey(sandbox.Namespace + "/" + sandbox.Name); isKnown {
			return []any{pod}, nil
		}
		identity := metav1.ObjectMeta{Namespace: sandbox.Namespace, Name: sandbox.Name, Labels: sandbox.Labels}
		return []any{&corev1.Pod{ObjectMeta: identity}}, nil
	}
	pods, err := p.Indexer.ByIndex(index, address)
	if len(pods) == 0 {
		return nil, errors.Join(err, errors.New("no pod has this address"))
	}
	return pods, nil
}

// trimPod keeps what a policy can refer to.
func trimPod(object any) (any, error) {
	pod, isPod := object.(*corev1.Pod)
	if !isPod {
		return object, nil
	}
	trimmed := &corev1.Pod{
		ObjectMeta: metav1.ObjectMeta{
			Namespace: pod.Namespace, Name: pod.Name, UID: pod.UID, ResourceVersion: pod.ResourceVersion, Labels: pod.Labels,
		},
		Spec:   corev1.PodSpec{NodeName: pod.Spec.NodeName, HostNetwork: pod.Spec.HostNetwork},
		Status: corev1.PodStatus{Phase: pod.Status.Phase},
	}
	// A pod that has ended still shows its address, which another pod may have by now.
	if pod.Status.Phase != corev1.PodSucceeded && pod.Status.Phase != corev1.PodFailed {
		trimmed.Status.PodIP, trimmed.Status.PodIPs = pod.Status.PodIP, pod.Status.PodIPs
	}
	for _, containers := range [][]corev1.Container{pod.Spec.Containers, pod.Spec.InitContainers} {
		for _, container := range containers {
			if len(container.Ports) > 0 {
				trimmed.Spec.Containers = append(trimmed.Spec.Containers, corev1.Container{Ports: container.Ports})
			}
		}
	}
	return trimmed, nil
}
