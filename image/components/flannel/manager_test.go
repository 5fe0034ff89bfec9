package main

import (
	"context"
	"testing"

	"github.com/flannel-io/flannel/pkg/lease"
	"github.com/flannel-io/flannel/pkg/subnet"
	corev1 "k8s.io/api/core/v1"
)

type countingManager struct {
	subnet.Manager
	writes int
}

func (c *countingManager) AcquireLease(context.Context, *lease.LeaseAttrs) (*lease.Lease, error) {
	c.writes++
	return nil, nil
}

func TestOwnLeaseIsWrittenAgainAfterARestore(t *testing.T) {
	const block, key, oldKey = "10.244.0.0/24", `{"PublicKey":"AAAA"}`, `{"PublicKey":"BBBB"}`
	current := node("self", block, "wireguard", key, "192.0.2.1", 0)
	own, _ := readClaim(current)
	for name, it := range map[string]struct {
		node   *corev1.Node
		writes int
	}{
		"unchanged":     {current, 0},
		"old key":       {node("self", block, "wireguard", oldKey, "192.0.2.1", 0), 1},
		"old address":   {node("self", block, "wireguard", key, "192.0.2.2", 0), 1},
		"another block": {node("self", "10.244.1.0/24", "wireguard", oldKey, "192.0.2.1", 0), 0},
		"another node":  {node("other", block, "wireguard", oldKey, "192.0.2.1", 0), 0},
	} {
		counter := &countingManager{}
		m := manager{Manager: counter, node: "self", blocks: own.blocks, published: &own.lease.Attrs}
		if m.keepPublished(t.Context(), it.node); counter.writes != it.writes {
			t.Errorf("%s: %d writes, expected %d", name, counter.writes, it.writes)
		}
	}
}
