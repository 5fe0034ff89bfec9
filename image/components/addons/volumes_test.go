package main

import (
	"encoding/json"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
)

// createDirectories returns the provisioner of w-1 with these directories below its root.
func createDirectories(t *testing.T, names ...string) *provisioner {
	p := &provisioner{node: "w-1", store: volumeStore{root: t.TempDir()}}
	for _, name := range names {
		if err := os.MkdirAll(filepath.Join(p.store.root, name), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	return p
}

func hasDirectory(p *provisioner, name string) bool {
	_, err := os.Stat(filepath.Join(p.store.root, name))
	return err == nil
}

func buildVolume(p *provisioner, name, node string) *corev1.PersistentVolume {
	volume := &corev1.PersistentVolume{ObjectMeta: metav1.ObjectMeta{Name: name, Annotations: map[string]string{nodeAnnotation: node}}}
	volume.Spec.Local = &corev1.LocalVolumeSource{Path: filepath.Join(p.store.root, name, dataFolder)}
	volume.Spec.ClaimRef = &corev1.ObjectReference{Namespace: "shop", Name: "db"}
	return volume
}

func buildWaitingClaim(uid types.UID, node string) *corev1.PersistentVolumeClaim {
	annotations := map[string]string{selectedNode: node, "volume.kubernetes.io/storage-provisioner": provisionerName}
	return &corev1.PersistentVolumeClaim{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: "new", UID: uid, Annotations: annotations}}
}

func TestOnlyAVolumeOfThisNodeGrows(t *testing.T) {
	p := createDirectories(t, "pvc-1/data")
	if _, err := p.findDataToGrow(buildVolume(p, "pvc-1", "w-1")); err != nil {
		t.Error(err)
	}
	if _, err := p.findDataToGrow(buildVolume(p, "pvc-1", "w-2")); err == nil {
		t.Error("another node's volume grows")
	}
	if _, err := p.findDataToGrow(buildVolume(p, "pvc-2", "w-1")); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("a volume without a directory gives %v", err)
	}
}

func TestVolumeThatTheAPIServerRefusedKeepsItsDirectory(t *testing.T) {
	p := createDirectories(t, "pvc-1/data/table", "pvc-2/data")
	for _, name := range []string{"pvc-1", "pvc-2"} {
		if err := p.Delete(t.Context(), buildVolume(p, name, "w-1")); err != nil {
			t.Error(err)
		}
	}
	if !hasDirectory(p, "pvc-1/data/table") || !hasDirectory(p, "pvc-2/data") {
		t.Error("a directory is gone")
	}
}

func TestProjectsAreUnusedAndDoNotCountUp(t *testing.T) {
	chosen := map[uint32]bool{}
	for range 20 {
		project, err := chooseProject(func(project uint32) (quota, error) { return quota{usedInodes: uint64(project % 2)}, nil })
		if err != nil || project%2 != 0 || project < firstProject || project >= 1<<31 {
			t.Fatalf("chose %d: %v", project, err)
		}
		chosen[project>>16] = true
	}
	if len(chosen) < 10 {
		t.Errorf("the projects lie close together: %v", chosen)
	}
	if _, err := chooseProject(func(uint32) (quota, error) { return quota{usedInodes: 1}, nil }); err == nil {
		t.Error("chose a project that is in use")
	}
}

func TestOnlyADirectoryThatStaysWithoutAnOwnerIsOrphaned(t *testing.T) {
	p, start := createDirectories(t, "pvc-1/data", "pvc-2/data", "pvc-3/data"), time.Now()
	expect := func(elapsed time.Duration, volumes []any, expected map[string]claimRecord) {
		t.Helper()
		err := p.keeper.update(&p.store, p.listOwners([]any{buildWaitingClaim("2", "w-1")}, volumes), start.Add(elapsed))
		if found := readRecords(p.store.root); err != nil || !maps.Equal(found, expected) {
			t.Errorf("after %v, found %v: %v", elapsed, found, err)
		}
	}
	volumes := []any{buildVolume(p, "pvc-1", "w-1"), buildVolume(p, "pvc-3", "w-2")}
	records := map[string]claimRecord{"pvc-1": {Claim: "shop/db"}, "pvc-2": {Claim: "shop/new"}, "pvc-3": {}}
	expect(0, volumes, records)
	expect(time.Second, nil, records)
	records["pvc-1"], records["pvc-3"] = claimRecord{Claim: "shop/db", Orphaned: true}, claimRecord{Orphaned: true}
	expect(time.Hour, nil, records)
	records["pvc-1"] = claimRecord{Claim: "shop/db"}
	expect(2*time.Hour, volumes, records)
}

func TestClaimThatMovesOnLeavesNoEmptyDirectory(t *testing.T) {
	p, start := createDirectories(t, "pvc-1/data", "pvc-2/data/table", "pvc-3/data"), time.Now()
	p.keeper.unconfirmed.Store("pvc-1", true)
	p.keeper.unconfirmed.Store("pvc-2", true)
	owners := p.listOwners([]any{buildWaitingClaim("1", "w-2")}, nil)
	for round := range 3 {
		if err := p.keeper.update(&p.store, owners, start.Add(time.Duration(round)*orphanDelay)); err != nil {
			t.Fatal(err)
		}
	}
	expected := map[string]claimRecord{"pvc-2": {Orphaned: true}, "pvc-3": {Orphaned: true}}
	if found := readRecords(p.store.root); hasDirectory(p, "pvc-1") || !maps.Equal(found, expected) {
		t.Errorf("found %v", found)
	}
}

func TestRecordsAreReadAsInTheirFrozenSample(t *testing.T) {
	text, err := os.ReadFile("../../../init/kubeboot/tests/stored_formats.json")
	var samples map[string]json.RawMessage
	if err := errors.Join(err, json.Unmarshal(text, &samples)); err != nil {
		t.Fatal(err)
	}
	folder := t.TempDir()
	if err := os.WriteFile(filepath.Join(folder, recordsFile), samples[recordsFile], 0o600); err != nil {
		t.Fatal(err)
	}
	expected := map[string]claimRecord{"pvc-1": {Claim: "shop/db"}, "pvc-2": {Claim: "shop/old", Orphaned: true}, "pvc-3": {}}
	if found := readRecords(folder); !maps.Equal(found, expected) {
		t.Errorf("read %v", found)
	}
}

func TestOnlyAnEmptyVolumeBecomesWritableForEverybody(t *testing.T) {
	p := createDirectories(t, "pvc-used/data/table", "pvc-interrupted/data")
	for name, want := range map[string]fs.FileMode{"pvc-used": 0o700, "pvc-interrupted": 0o777, "pvc-new": 0o777} {
		data := p.store.locate(name)
		if err := createDataFolder(data); err != nil {
			t.Fatal(err)
		}
		info, err := os.Stat(data)
		if err != nil {
			t.Fatal(err)
		}
		if got := info.Mode().Perm(); got != want {
			t.Errorf("%s has the mode %v, expected %v", name, got, want)
		}
	}
}
