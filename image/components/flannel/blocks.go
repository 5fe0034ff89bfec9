package main

import (
	"fmt"
	"net/netip"
	"strings"

	corev1 "k8s.io/api/core/v1"
)

// The IP families, as indexes of blocks.
const (
	ipv4 = iota
	ipv6
)

// blocks has the pod addresses of a node or of the cluster, by family. A family that is not used has the zero Prefix.
type blocks [2]netip.Prefix

// parseBlocks parses one block, or one of each family in any order.
func parseBlocks(texts ...string) (blocks, error) {
	var found blocks
	for _, text := range texts {
		block, err := netip.ParsePrefix(text)
		family := ipv4
		if block.Addr().Is6() {
			family = ipv6
		}
		if err != nil || block != block.Masked() || found[family].IsValid() {
			return blocks{}, fmt.Errorf("the pod CIDRs are %q, expected one block, or one of each family", texts)
		}
		found[family] = block
	}
	return found, nil
}

// readBlocks returns the pod CIDRs of a Node.
func readBlocks(node *corev1.Node) (blocks, error) {
	if len(node.Spec.PodCIDRs) == 0 {
		return parseBlocks(node.Spec.PodCIDR)
	}
	return parseBlocks(node.Spec.PodCIDRs...)
}

// sharesBlock returns whether both have the same block of some family.
func (b blocks) sharesBlock(other blocks) bool {
	return (b[ipv4].IsValid() && b[ipv4] == other[ipv4]) || (b[ipv6].IsValid() && b[ipv6] == other[ipv6])
}

func (b blocks) String() string {
	var texts []string
	for _, block := range b {
		if block.IsValid() {
			texts = append(texts, block.String())
		}
	}
	return strings.Join(texts, ",")
}
