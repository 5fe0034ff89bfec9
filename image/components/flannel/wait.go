package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
	"github.com/flannel-io/flannel/pkg/backend"
	"github.com/flannel-io/flannel/pkg/subnet"
	corev1 "k8s.io/api/core/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/klog/v2"
)

// At a first boot, flanneld starts a minute before the API server answers; without a control plane it may wait for
// days. So it retries without a limit, with a backoff of up to two seconds.
const (
	firstPause   = 250 * time.Millisecond
	longestPause = 2 * time.Second
	callTimeout  = 5 * time.Second
)

func newClient(kubeconfig string) (kubernetes.Interface, error) {
	config, err := clientcmd.BuildConfigFromFlags("", kubeconfig)
	if err != nil {
		return nil, fmt.Errorf("kubeconfig %s: %w", kubeconfig, err)
	}
	client, err := kubernetes.NewForConfig(config)
	if err != nil {
		return nil, fmt.Errorf("kubeconfig %s: %w", kubeconfig, err)
	}
	return client, nil
}

// waitForPodNetwork returns the node's blocks of pod addresses once it has them. Flannel's own code would give up where the
// node has none yet.
func waitForPodNetwork(ctx context.Context, client kubernetes.Interface, node string) (blocks, error) {
	pause, said := firstPause, ""
	for {
		found, waiting := fetchNode(ctx, client, node)
		if waiting == "" {
			return readBlocks(found)
		}
		if waiting != said {
			said = waiting
			notifyStatus("Waiting: " + waiting)
			klog.Info(waiting)
		}
		select {
		case <-ctx.Done():
			return blocks{}, ctx.Err()
		case <-time.After(pause):
		}
		pause = min(pause*3/2, longestPause)
	}
}

// fetchNode returns the Node if flannel can use it, or the reason to wait.
func fetchNode(ctx context.Context, client kubernetes.Interface, node string) (found *corev1.Node, waiting string) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	found, err := client.CoreV1().Nodes().Get(ctx, node, metav1.GetOptions{})
	if waiting := explainWait(found, err, node); waiting != "" {
		return nil, waiting
	}
	// Every node may read its own Node. flannel lists all Nodes, which the agent of a new cluster has to permit first.
	_, err = client.CoreV1().Nodes().List(ctx, metav1.ListOptions{Limit: 1})
	if err != nil {
		return nil, fmt.Sprintf("the API server does not list the nodes: %v", err)
	}
	return found, ""
}

// explainWait returns why flannel can't use the Node yet.
func explainWait(found *corev1.Node, err error, node string) string {
	switch {
	case apierrors.IsNotFound(err):
		return fmt.Sprintf("node %q is not registered yet", node)
	case apierrors.IsForbidden(err), apierrors.IsUnauthorized(err):
		return fmt.Sprintf("the API server does not let flanneld read node %q: %v", node, err)
	case errors.Is(err, context.DeadlineExceeded):
		return "the API server does not answer in time"
	case err != nil:
		return "no API server answers yet"
	case len(found.Annotations) == 0:
		// flannel panics on a Node without annotations. The kubelet always sets some.
		return fmt.Sprintf("node %q was not annotated by its kubelet yet", node)
	case found.Spec.PodCIDR == "":
		return fmt.Sprintf("node %q has no pod network assigned yet (spec.podCIDR)", node)
	}
	return ""
}

// notifyStatus sets the line that `systemctl status` shows.
func notifyStatus(text string) {
	if _, err := daemon.SdNotify(false, "STATUS="+text); err != nil {
		klog.V(2).Infof("systemd status: %v", err)
	}
}

// describeNetwork describes the running network on one line.
func describeNetwork(config *subnet.Config, network backend.Network) string {
	return fmt.Sprintf("Pod network %s by %s, MTU %d", network.Lease().Subnet, config.BackendType, network.MTU())
}
