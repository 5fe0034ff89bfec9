package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"reflect"
	"time"

	"github.com/flannel-io/flannel/pkg/lease"
	"github.com/flannel-io/flannel/pkg/subnet"
	"github.com/flannel-io/flannel/pkg/subnet/kube"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/cache"
	"k8s.io/klog/v2"
)

// resyncPeriod is how often every Node is checked again, so that a conflicting lease is accepted once the other one
// is gone.
const resyncPeriod = 5 * time.Minute

// publishTimeout limits how long the other nodes' changes wait for a write of this node's lease.
const publishTimeout = 10 * time.Second

// manager writes this node's lease through flannel's manager. It reads the other leases itself, because flannel does
// not validate them.
type manager struct {
	subnet.Manager
	config *subnet.Config
	client kubernetes.Interface
	node   string
	blocks blocks // this node's
	// published is what the backend has asked to write into this node's annotations.
	published *lease.LeaseAttrs
	// listed is closed when WatchLeases has reported the leases that existed at its start.
	listed chan struct{}
}

func newManager(ctx context.Context, o options, client kubernetes.Interface, own blocks) (*manager, error) {
	text, err := os.ReadFile(o.netConf)
	if err != nil {
		return nil, err
	}
	config, err := subnet.ParseConfig(string(text))
	if err != nil {
		return nil, fmt.Errorf("%s: %w", o.netConf, err)
	}
	// With the backend `alloc` flannel's manager does not watch the Nodes. It reads its configuration from a file only.
	quiet := *config
	quiet.Backend = json.RawMessage(`{"Type": "alloc"}`)
	text, err = json.Marshal(quiet)
	if err != nil {
		return nil, err
	}
	file, err := os.CreateTemp("", "net-conf-*.json")
	if err != nil {
		return nil, err
	}
	defer os.Remove(file.Name())
	_, err = file.Write(text)
	if closed := file.Close(); err == nil {
		err = closed
	}
	if err != nil {
		return nil, err
	}
	of, err := kube.NewSubnetManager(ctx, "", o.kubeconfig, annotationPrefix, file.Name(), true)
	if err != nil {
		return nil, err
	}
	return &manager{Manager: of, config: config, client: client, node: o.nodeName, blocks: own, listed: make(chan struct{})}, nil
}

// GetNetworkConfig returns the configuration with its real backend.
func (m *manager) GetNetworkConfig(context.Context) (*subnet.Config, error) {
	return m.config, nil
}

// GetStoredMacAddresses returns the MAC addresses that the backend gives its devices, for IPv4 and IPv6.
func (m *manager) GetStoredMacAddresses(context.Context) (string, string) {
	var macs [2]string
	for family, block := range m.blocks {
		if block.IsValid() {
			macs[family] = deriveVTEPMAC(block).String()
		}
	}
	return macs[ipv4], macs[ipv6]
}

// AcquireLease writes this node's annotations, unless it has them.
func (m *manager) AcquireLease(ctx context.Context, attributes *lease.LeaseAttrs) (*lease.Lease, error) {
	m.published = attributes
	return m.Manager.AcquireLease(ctx, attributes)
}

// keepPublished writes this node's annotations again after a restore of etcd has brought back an earlier key or address.
// A Node with another block needs a reboot instead.
func (m *manager) keepPublished(ctx context.Context, node *corev1.Node) {
	if own, err := readBlocks(node); node.Name != m.node || err != nil || own != m.blocks || m.published == nil {
		return
	}
	if found, err := readClaim(node); err == nil && isSameLease(&found.lease.Attrs, m.published) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, publishTimeout)
	defer cancel()
	if _, err := m.Manager.AcquireLease(ctx, m.published); err != nil {
		klog.Warningf("This node's lease was not written again: %v", err)
	}
}

// isSameLease may be wrong about a difference, which costs one read of the Node.
func isSameLease(found, published *lease.LeaseAttrs) bool {
	isSameData := func(found, published json.RawMessage) bool { return published == nil || bytes.Equal(found, published) }
	return found.PublicIP == published.PublicIP && reflect.DeepEqual(found.PublicIPv6, published.PublicIPv6) &&
		isSameData(found.BackendData, published.BackendData) && isSameData(found.BackendV6Data, published.BackendV6Data)
}

// WatchLeases reports the valid leases of the other nodes until ctx ends.
func (m *manager) WatchLeases(ctx context.Context, receiver chan []lease.LeaseWatchResult) error {
	defer close(receiver)
	network, err := readClusterCIDRs(m.config)
	if err != nil {
		return err
	}
	known := newLeases(network, m.blocks, m.node)
	report := func(events []lease.Event) {
		if len(events) == 0 {
			return
		}
		select {
		case receiver <- []lease.LeaseWatchResult{{Events: events}}:
		case <-ctx.Done():
		}
	}
	update := func(node any) {
		m.keepPublished(ctx, node.(*corev1.Node))
		report(known.update(node.(*corev1.Node)))
	}
	_, controller := cache.NewInformerWithOptions(cache.InformerOptions{
		ListerWatcher: cache.NewListWatchFromClient(m.client.CoreV1().RESTClient(), "nodes", "", fields.Everything()),
		ObjectType:    &corev1.Node{},
		ResyncPeriod:  resyncPeriod,
		Transform:     trimNode,
		Handler: cache.ResourceEventHandlerFuncs{
			AddFunc:    update,
			UpdateFunc: func(_, node any) { update(node) },
			DeleteFunc: func(node any) {
				// This also works for the tombstone of a node whose deletion was missed.
				if name, err := cache.DeletionHandlingMetaNamespaceKeyFunc(node); err == nil {
					report(known.remove(name))
				}
			},
		},
	})
	go func() {
		if cache.WaitForCacheSync(ctx.Done(), controller.HasSynced) {
			close(m.listed)
		}
	}()
	controller.Run(ctx.Done())
	return ctx.Err()
}

// readClusterCIDRs returns the ranges of all pod addresses.
func readClusterCIDRs(config *subnet.Config) (blocks, error) {
	var texts []string
	if config.EnableIPv4 {
		texts = append(texts, config.Network.String())
	}
	if config.EnableIPv6 {
		texts = append(texts, config.IPv6Network.String())
	}
	return parseBlocks(texts...)
}

// trimNode keeps only the fields that a lease needs, because images and conditions of thousands of nodes take memory.
func trimNode(object any) (any, error) {
	node, ok := object.(*corev1.Node)
	if !ok {
		return object, nil
	}
	return &corev1.Node{
		ObjectMeta: metav1.ObjectMeta{
			Name:              node.Name,
			UID:               node.UID,
			ResourceVersion:   node.ResourceVersion,
			CreationTimestamp: node.CreationTimestamp,
			Annotations:       node.Annotations,
		},
		Spec: corev1.NodeSpec{PodCIDR: node.Spec.PodCIDR, PodCIDRs: node.Spec.PodCIDRs},
	}, nil
}
