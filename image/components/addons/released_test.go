package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"

	corev1 "k8s.io/api/core/v1"
)

// A volume that the provisioner does not take for its own would neither grow nor be deleted.
func TestVolumesOfReleasedVersionsAreStillOwn(t *testing.T) {
	samples, err := filepath.Glob("../../../init/kubeboot/tests/released/*/persistent-volumes.json")
	if err != nil || len(samples) == 0 {
		t.Fatalf("found no samples: %v", err)
	}
	p := provisioner{node: "w-1", store: volumeStore{root: "/var/lib/kubeboot/volumes"}}
	for _, sample := range samples {
		text, err := os.ReadFile(sample)
		if err != nil {
			t.Fatal(err)
		}
		var volumes []corev1.PersistentVolume
		if err := json.Unmarshal(text, &volumes); err != nil || len(volumes) == 0 {
			t.Fatalf("%s has no volumes: %v", sample, err)
		}
		for _, volume := range volumes {
			if _, err := p.findData(&volume); err != nil || !p.ShouldDelete(t.Context(), &volume) {
				t.Errorf("%s: %s is not the provisioner's: %v", sample, volume.Name, err)
			}
		}
	}
}
