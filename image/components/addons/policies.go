package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net/netip"
	"sync/atomic"
	"time"

	appsv1 "k8s.io/api/apps/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/cache"
	"k8s.io/klog/v2"
	"sigs.k8s.io/kube-network-policies/pkg/networkpolicy"
)

const (
	policiesDaemonSet = "kube-network-policies"
	// nodeLabel marks the nodes whose release has this program.
	nodeLabel = "kubeboot.local/addons"
	// reportAnnotation is a node's report of its release. A release with this program writes it together with nodeLabel.
	reportAnnotation = "kubeboot.local/upgrade"
	policyQueue      = 98
	upkeepInterval   = 2 * time.Second
)

// runPolicies runs the controller of kube-network-policies. Its rules send the first packet of each connection of a
// selected pod to a netfilter queue, where it waits for the verdict. Without this program, such packets are dropped.
//
// Beside upstream's own main, it
//   - leaves the rules in place when it stops, unless it will not come back,
//   - isolates a pod before its first container starts, also after a boot (policy_rules.go),
//   - keeps it isolated until it has stopped, also if the API server forgets it earlier (pod_informer.go),
//   - has the node's firewall drop the packets that it can't judge,
//   - and watches the cluster's pods only once there is a policy.
func runPolicies(ctx context.Context) error {
	node := flag.String("node", "", "this node's name")
	var rules policyRules
	flag.StringVar(&rules.bootLink, "boot-link", "", "a link that the node's firewall includes")
	flag.StringVar(&rules.bootRules, "boot-rules", "", "the target of that link")
	flag.Parse()
	client, err := connect()
	if err != nil {
		return err
	}
	isDisabled := watchDaemonSet(client)
	// Upstream's controller removes its rules when its context ends, so it gets one that never does.
	err = enforcePolicies(ctx, context.Background(), client, *node, rules)
	if ctx.Err() == nil {
		return err
	}
	if isDisabled.Load() || hasLostLabel(client, *node) {
		return rules.removeAll()
	}
	return nil
}

func enforcePolicies(ctx, forever context.Context, client kubernetes.Interface, node string, rules policyRules) error {
	factory := informers.NewSharedInformerFactory(client, 0)
	policies := factory.Networking().V1().NetworkPolicies()
	known := policies.Informer()
	hasPolicies := func() bool { return len(known.GetStore().ListKeys()) > 0 }
	factory.Start(forever.Done())
	if !cache.WaitForCacheSync(ctx.Done(), known.HasSynced) {
		return ctx.Err()
	}
	if !hasPolicies() {
		klog.Info("The cluster has no NetworkPolicy")
		if err := rules.removeAll(); err != nil {
			return err
		}
		if err := awaitFirstObject(ctx, known); err != nil {
			return err
		}
	}
	if err := rules.switchGuard(true); err != nil {
		return err
	}

	sandboxes := newSandboxes(node, func(namespace string, addresses []netip.Addr) error {
		if found, _ := known.GetIndexer().IndexKeys(cache.NamespaceIndex, namespace); len(found) == 0 {
			return nil
		}
		return rules.queueNewPod(addresses)
	})
	pods, namespaces := podInformer{factory.Core().V1().Pods(), sandboxes}, factory.Core().V1().Namespaces()
	// Linux 6.12 has mended the race of DNS packets for which upstream has further rules.
	config := networkpolicy.Config{NodeName: node, QueueID: policyQueue, NFTableName: policyTable, NRIdisabled: true}
	enforcer, err := networkpolicy.NewController(client, policies, namespaces, pods, nil, nil, nil, nil, config)
	if err != nil {
		return err
	}
	factory.Start(forever.Done())
	go sandboxes.follow(ctx)
	stopped := make(chan error, 1)
	go func() { stopped <- enforcer.Run(forever) }()
	if !cache.WaitForCacheSync(ctx.Done(), pods.Informer().HasSynced, namespaces.Informer().HasSynced) {
		return ctx.Err()
	}
	for {
		select {
		case <-ctx.Done():
			return nil
		case err := <-stopped:
			return fmt.Errorf("cannot enforce policies: %w", errors.Join(err, errors.New("the controller has stopped")))
		case <-time.After(upkeepInterval):
			isNeeded := hasPolicies()
			if err := errors.Join(rules.prepareNextBoot(isNeeded), rules.switchGuard(isNeeded)); err != nil {
				klog.Error(err)
			}
		}
	}
}

// awaitFirstObject takes no processor time, on every node of a cluster that may never have a policy.
func awaitFirstObject(ctx context.Context, informer cache.SharedIndexInformer) error {
	waiting, stop := context.WithCancel(ctx)
	defer stop()
	handler, err := informer.AddEventHandler(cache.ResourceEventHandlerFuncs{AddFunc: func(any) { stop() }})
	if err != nil {
		return err
	}
	<-waiting.Done()
	return errors.Join(informer.RemoveEventHandler(handler), ctx.Err())
}

// watchDaemonSet returns whether the add-on's DaemonSet was deleted. A request at the program's end would come too
// late, because its rights are deleted too.
func watchDaemonSet(client kubernetes.Interface) *atomic.Bool {
	var isDeleted atomic.Bool
	byName := fields.OneTermEqualSelector("metadata.name", policiesDaemonSet)
	_, watcher := cache.NewInformerWithOptions(cache.InformerOptions{
		ListerWatcher: cache.NewListWatchFromClient(client.AppsV1().RESTClient(), "daemonsets", systemNamespace, byName),
		ObjectType:    &appsv1.DaemonSet{},
		Handler: cache.ResourceEventHandlerFuncs{
			AddFunc:    func(any) { isDeleted.Store(false) },
			DeleteFunc: func(any) { isDeleted.Store(true) },
		},
	})
	go watcher.Run(wait.NeverStop)
	return &isDeleted
}

// hasLostLabel is false if the API server does not tell.
func hasLostLabel(client kubernetes.Interface, name string) bool {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	node, err := client.CoreV1().Nodes().Get(ctx, name, metav1.GetOptions{})
	return err == nil && runsOlderRelease(node.ObjectMeta)
}

// runsOlderRelease is true if the node has gone back to a release that could not remove the rules. A Node that was
// deleted and has just registered again lacks the label too, but also the report.
func runsOlderRelease(node metav1.ObjectMeta) bool {
	return !metav1.HasLabel(node, nodeLabel) && metav1.HasAnnotation(node, reportAnnotation)
}
