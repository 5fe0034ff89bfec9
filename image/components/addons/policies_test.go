package main

import (
	"net/netip"
	"slices"
	"testing"

	nri "github.com/containerd/nri/pkg/api"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	corelisters "k8s.io/client-go/listers/core/v1"
	"k8s.io/client-go/tools/cache"
)

func TestPodStaysSelectedUntilItsSandboxStops(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	pods := cache.NewIndexer(cache.MetaNamespaceKeyFunc, cache.Indexers{cache.NamespaceIndex: cache.MetaNamespaceIndexFunc})
	sandboxes := newSandboxes("n", func(string, []netip.Addr) error { return nil })
	lister, confined := podLister{corelisters.NewPodLister(pods), sandboxes}, labels.Set{"confined": "yes"}
	expect := func(moment, namespace string, expected ...string) {
		t.Helper()
		selected, err := lister.Pods(namespace).List(confined.AsSelector())
		must(err)
		var addresses []string
		for _, pod := range selected {
			for _, address := range pod.Status.PodIPs {
				addresses = append(addresses, pod.Spec.NodeName+" "+address.IP)
			}
		}
		slices.Sort(addresses)
		if addresses = slices.Compact(addresses); !slices.Equal(addresses, expected) {
			t.Errorf("%s, the policy selects %v, expected %v", moment, addresses, expected)
		}
	}
	sandbox := &nri.PodSandbox{Id: "1", Namespace: "a", Name: "p", Uid: "old", Pid: 7, Ips: []string{"10.244.0.5", "fd00::5"}}
	both := []string{"n 10.244.0.5", "n fd00::5"}
	must(sandboxes.RunPodSandbox(t.Context(), sandbox))
	expect("without the label", "a")

	failed := &corev1.Pod{ObjectMeta: metav1.ObjectMeta{Namespace: "a", Name: "p", UID: "old", Labels: confined}}
	must(pods.Add(failed))
	expect("with a later label, and no address in the API", "a", both...)
	expect("in another namespace", "b")
	must(pods.Delete(failed))
	expect("after the deletion", "a", both...)
	_, err := sandboxes.Synchronize(t.Context(), []*nri.PodSandbox{sandbox}, nil)
	must(err)
	expect("after a restart of containerd", "a", both...)

	must(pods.Add(&corev1.Pod{ObjectMeta: metav1.ObjectMeta{Namespace: "a", Name: "p", UID: "new"}}))
	expect("beside a new pod of that name", "a", both...)
	found, err := podIndexer{pods, sandboxes}.ByIndex("address", "fd00::5")
	must(err)
	if pod := found[0].(*corev1.Pod); !labels.Equals(pod.Labels, confined) {
		t.Errorf("its packets are judged as those of %v", pod)
	}
	must(sandboxes.StopPodSandbox(t.Context(), sandbox))
	expect("after its end", "a")
}

func TestNodeThatHasRegisteredAgainKeepsItsRules(t *testing.T) {
	report, label := map[string]string{reportAnnotation: "{}"}, map[string]string{nodeLabel: ""}
	if runsOlderRelease(metav1.ObjectMeta{}) || runsOlderRelease(metav1.ObjectMeta{Labels: label, Annotations: report}) {
		t.Error("the rules go, although the program will be back")
	}
	if !runsOlderRelease(metav1.ObjectMeta{Annotations: report}) {
		t.Error("the rules stay on a release that can't remove them")
	}
}
