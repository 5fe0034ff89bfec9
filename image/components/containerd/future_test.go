package main

import (
	"testing"
	"time"

	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

func TestOnlyContainersFarAheadAreSelected(t *testing.T) {
	now := time.Unix(1_800_000_000, 0)
	var containers []*cri.Container
	for _, lead := range []time.Duration{-time.Hour, 0, time.Minute, 2 * time.Hour} {
		containers = append(containers, &cri.Container{Id: lead.String(), CreatedAt: now.Add(lead).UnixNano()})
	}
	if selected := selectFuture(containers, now); len(selected) != 1 || selected[0].Id != "2h0m0s" {
		t.Fatalf("selected %v", selected)
	}
}
