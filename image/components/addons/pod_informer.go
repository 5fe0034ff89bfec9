package main

import (
	"errors"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	coreinformers "k8s.io/client-go/informers/core/v1"
	corelisters "k8s.io/client-go/listers/core/v1"
	"k8s.io/client-go/tools/cache"
)

// podInformer gives upstream's controller pods that take less memory, and that are found by containerd's addresses.
type podInformer struct {
	coreinformers.PodInformer
	sandboxes *sandboxes
}

func (p podInformer) Informer() cache.SharedIndexInformer {
	return sharedPodInformer{p.PodInformer.Informer(), p.sandboxes}
}

func (p podInformer) Lister() corelisters.PodLister {
	return podLister{p.PodInformer.Lister(), p.sandboxes}
}

type podLister struct {
	corelisters.PodLister
	sandboxes *sandboxes
}

func (p podLister) Pods(namespace string) corelisters.PodNamespaceLister {
	return namespacePodLister{p.PodLister.Pods(namespace), namespace, p.sandboxes}
}

type namespacePodLister struct {
	corelisters.PodNamespaceLister
	namespace string
	sandboxes *sandboxes
}

// List gives upstream the addresses whose packets it must judge, so a pod may be in it twice. A pod still runs for a
// while after a deletion by force, or after Kubernetes has marked it as failed because its Node is gone.
func (p namespacePodLister) List(selector labels.Selector) ([]*corev1.Pod, error) {
	pods, err := p.PodNamespaceLister.List(selector)
	for _, pod := range p.sandboxes.list(p.namespace, p.PodNamespaceLister) {
		if selector.Matches(labels.Set(pod.Labels)) {
			pods = append(pods, pod)
		}
	}
	return pods, err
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
	if running := p.sandboxes.find(address); running != nil {
		// A new pod may have the name of a deleted one that still runs.
		if pod, isKnown, _ := p.Get(running); isKnown && pod.(*corev1.Pod).UID == running.UID {
			return []any{pod}, nil
		}
		return []any{running}, nil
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
