package main

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"sync"

	"golang.org/x/sys/unix"
	"k8s.io/apimachinery/pkg/api/resource"
)

// A volume is the directory ROOT/NAME/data, or ROOT/disk/NAME/data if the node has a disk for volumes. NAME has a
// project quota of the volume's size, and no pod sees it. The quotas are the node's only record of the sizes.
const (
	diskFolder = "disk"
	dataFolder = "data"
	// The kubelet takes its projects from 2^20 on, and 0.1.0 has counted up to 2^16 from 2^30 on.
	firstProject       = 1<<30 + 1<<16
	projectCount       = 1<<31 - firstProject
	maxProjectAttempts = 100
	// minSize leaves room for the two directories, which count too.
	minSize   = 1 << 20
	minInodes = 1024
	// keptBytes of /var are never promised: etcd's default quota of 2 GiB, two releases, and logs.
	keptBytes = 3 << 30
	// The kubelet evicts pods when less than 15% of /var is free.
	usablePercent = 85
	// diskPercent of a disk for volumes may be promised. ext4 needs some for itself.
	diskPercent = 98
)

// limitOnVar returns how many bytes all volumes on a /var of this size may have together.
func limitOnVar(size int64, percent int64) int64 {
	return max(0, min(size*percent/100, size*usablePercent/100-keptBytes))
}

type noRoomError struct {
	wanted, left int64
}

func (e noRoomError) Error() string {
	format := func(bytes int64) string { return resource.NewQuantity(bytes>>20<<20, resource.BinarySI).String() }
	return fmt.Sprintf("the volume needs %s more, and this node has %s left for volumes. Ask for less, delete a claim, "+
		"or change the setting storage.disk or storage.max-percent", format(e.wanted), format(e.left))
}

type volumeStore struct {
	root string
	// percent of /var may be promised.
	percent int64
	mutex   sync.Mutex
}

// area is the place of volumes on one file system.
type area struct {
	path string
	// left is how many bytes are not promised yet.
	left          int64
	bytesPerInode uint64
}

// selectFolder returns where new volumes go. The node makes the disk's folder only if its settings name a disk.
func (s *volumeStore) selectFolder() string {
	disk := filepath.Join(s.root, diskFolder)
	if _, err := os.Stat(disk); errors.Is(err, fs.ErrNotExist) {
		return s.root
	}
	return disk
}

func (s *volumeStore) openArea(folder string) (area, error) {
	var here, root unix.Statfs_t
	if err := errors.Join(unix.Statfs(folder, &here), unix.Statfs(s.root, &root)); err != nil {
		return area{}, fmt.Errorf("cannot read the size of %s: %w", folder, err)
	}
	size := int64(here.Blocks) * here.Bsize
	found := area{path: folder, left: limitOnVar(size, s.percent), bytesPerInode: max(1, uint64(size)/max(1, here.Files))}
	if folder != s.root {
		if here.Fsid == root.Fsid {
			return area{}, errors.New("the disk of the setting storage.disk is not mounted. `kubeboot --node NAME status` says why")
		}
		found.left = size / 100 * diskPercent
	}
	volumes, err := filepath.Glob(filepath.Join(folder, "pvc-*"))
	for _, volume := range volumes {
		size, err := readSize(volume)
		if err != nil {
			return area{}, err
		}
		found.left = max(0, found.left-size)
	}
	return found, err
}

// readSize returns 0 for a volume that has no quota yet.
func readSize(volume string) (int64, error) {
	project, err := readProject(volume)
	if err != nil || project == 0 {
		return 0, err
	}
	found, err := readQuota(volume, project)
	return int64(found.blockLimit) * quotaBlock, err
}

func (s *volumeStore) measureRoom() (int64, error) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	found, err := s.openArea(s.selectFolder())
	return found.left, err
}

// locate returns the path of a volume's data: where it is, or else where a new one goes.
func (s *volumeStore) locate(name string) string {
	if _, err := os.Stat(filepath.Join(s.root, name)); err == nil {
		return filepath.Join(s.root, name, dataFolder)
	}
	return filepath.Join(s.selectFolder(), name, dataFolder)
}

// create makes a volume, or finishes one that was interrupted.
func (s *volumeStore) create(data string, size int64) error {
	return s.ensure(data, size, func() error { return createDataFolder(data) })
}

// createDataFolder lets a pod of any user write, as in an emptyDir. After a restore of etcd, a claim may get the folder
// that it had before. If that has files, it keeps the mode that its pods gave it.
func createDataFolder(data string) error {
	if err := os.MkdirAll(data, 0o700); err != nil {
		return err
	}
	folder, err := os.Open(data)
	if err != nil {
		return err
	}
	defer folder.Close()
	if _, err := folder.Readdirnames(1); !errors.Is(err, io.EOF) {
		return err
	}
	return folder.Chmod(0o777)
}

// resize lets a volume grow, or gives it its quota again. Its mode is its pods' by now.
func (s *volumeStore) resize(data string, size int64) error {
	return s.ensure(data, size, func() error { return nil })
}

// ensure calls makeData once the volume's directory has its project, which the data then inherits.
func (s *volumeStore) ensure(data string, size int64, makeData func() error) error {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	volume, size := filepath.Dir(data), max(size, minSize)
	place, err := s.openArea(filepath.Dir(volume))
	if err != nil {
		return err
	}
	current, err := readSize(volume)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if size-current > place.left {
		return noRoomError{size - current, place.left}
	}
	if err := os.MkdirAll(volume, 0o700); err != nil {
		return err
	}
	project, err := ensureProject(volume)
	if err != nil {
		return err
	}
	if err := makeData(); err != nil {
		return err
	}
	// Inodes are shared like bytes, because etcd needs both.
	return writeQuota(volume, project, max(size, current), max(minInodes, uint64(size)/place.bytesPerInode))
}

func ensureProject(volume string) (uint32, error) {
	if project, err := readProject(volume); err != nil || project != 0 {
		return project, err
	}
	project, err := chooseProject(func(project uint32) (quota, error) { return readQuota(volume, project) })
	if err != nil {
		return 0, err
	}
	return project, setProject(volume, project)
}

// chooseProject returns an unused project at random. A file's owner may give it any project, so whoever knows a
// volume's project can fill its quota. The generator of math/rand/v2 is ChaCha8, with a seed from the kernel.
func chooseProject(read func(project uint32) (quota, error)) (uint32, error) {
	for range maxProjectAttempts {
		project := firstProject + rand.Uint32N(projectCount)
		if found, err := read(project); err != nil || found.usedInodes == 0 {
			return project, err
		}
	}
	return 0, fmt.Errorf("found no unused project in %d attempts", maxProjectAttempts)
}

// removeIfEmpty deletes a volume only if it has no data.
func (s *volumeStore) removeIfEmpty(data string) error {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, directory := range []string{data, filepath.Dir(data)} {
		if err := unix.Rmdir(directory); errors.Is(err, unix.ENOTEMPTY) {
			return nil
		} else if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("cannot remove %s: %w", directory, err)
		}
	}
	return flushParent(filepath.Dir(data))
}

// remove deletes a volume with its data. Its project is free once no file counts for it.
func (s *volumeStore) remove(data string) error {
	volume := filepath.Dir(data)
	s.mutex.Lock()
	_, err := s.openArea(filepath.Dir(volume))
	s.mutex.Unlock()
	if err != nil {
		return err
	}
	// This may take minutes, in which other volumes can be made.
	if err := os.RemoveAll(data); err != nil {
		return err
	}
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if err := os.RemoveAll(volume); err != nil {
		return err
	}
	return flushParent(volume)
}

// isOwnPath is true only for a path that locate can return for this name. Anybody who may edit PersistentVolumes could
// otherwise have any directory deleted.
func (s *volumeStore) isOwnPath(name, data string) bool {
	return data == filepath.Join(s.root, name, dataFolder) || data == filepath.Join(s.root, diskFolder, name, dataFolder)
}
