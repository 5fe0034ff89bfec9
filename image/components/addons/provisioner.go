package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/wait"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/kubernetes/scheme"
	typedcorev1 "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/record"
	"k8s.io/klog/v2"
	library "sigs.k8s.io/sig-storage-lib-external-provisioner/v13/controller"
)

// init/decisions/model/src/kubernetes/addons/storage.rs has the same names.
const (
	provisionerName = "volumes.kubeboot.local"
	// nodeAnnotation names the node of a PersistentVolume.
	nodeAnnotation = provisionerName + "/node"
	// selectedNode is the scheduler's annotation of a claim.
	selectedNode = "volume.kubernetes.io/selected-node"
)

// provisioner makes the local volumes of one node.
type provisioner struct {
	client kubernetes.Interface
	events record.EventRecorder
	node   string
	store  volumeStore
	keeper recordKeeper
	// published is the room that the API server knows, by StorageClass.
	published map[string]int64
}

func runProvisioner(ctx context.Context) error {
	p := &provisioner{published: map[string]int64{}}
	flag.StringVar(&p.node, "node", "", "this node's name")
	flag.StringVar(&p.store.root, "root", "", "the directory of the volumes, at the same path as on the node")
	flag.Int64Var(&p.store.percent, "max-percent", 0, "how much of /var all volumes may have together")
	flag.Parse()
	var err error
	if p.client, err = connect(); err != nil {
		return err
	}
	broadcaster := record.NewBroadcaster(record.WithContext(ctx))
	broadcaster.StartRecordingToSink(&typedcorev1.EventSinkImpl{Interface: p.client.CoreV1().Events("")})
	p.events = broadcaster.NewRecorder(scheme.Scheme, corev1.EventSource{Component: provisionerName, Host: p.node})

	factory := informers.NewSharedInformerFactory(p.client, 5*time.Minute)
	claims, classes := factory.Core().V1().PersistentVolumeClaims().Informer(), factory.Storage().V1().StorageClasses().Informer()
	volumes := factory.Core().V1().PersistentVolumes().Informer()
	// The API server takes a PersistentVolume only after a control plane has allowed it, which takes a moment.
	untilAllowed := wait.Backoff{Duration: 250 * time.Millisecond, Factor: 1.5, Steps: 10}
	// Without a threshold of 0, the library would give up on a claim or a volume for good.
	controller := library.NewProvisionController(ctx, p.client, provisionerName, p, library.LeaderElection(false),
		library.ClaimsInformer(claims), library.ClassesInformer(classes), library.VolumesInformer(volumes),
		library.AddFinalizer(true), library.CreateProvisionedPVBackoff(untilAllowed),
		library.FailedProvisionThreshold(0), library.FailedDeleteThreshold(0))
	factory.Start(ctx.Done())
	go controller.Run(ctx)
	if !cache.WaitForCacheSync(ctx.Done(), claims.HasSynced, classes.HasSynced, volumes.HasSynced) {
		return nil
	}
	p.restoreQuotas(volumes.GetStore().List())
	wait.UntilWithContext(ctx, func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, time.Minute)
		defer cancel()
		owners := p.listOwners(claims.GetStore().List(), volumes.GetStore().List())
		if err := p.keeper.update(&p.store, owners, time.Now()); err != nil {
			klog.ErrorS(err, "Cannot record the claims of this node's volumes")
		}
		for _, object := range claims.GetStore().List() {
			if claim := object.(*corev1.PersistentVolumeClaim); p.isSelected(claim) && wantsToGrow(claim) {
				if err := p.grow(ctx, claim); err != nil {
					p.events.Event(claim, corev1.EventTypeWarning, "VolumeResizeFailed", err.Error())
				}
			}
		}
		if err := p.publishRoom(ctx, classes.GetStore().List()); err != nil {
			klog.ErrorS(err, "Cannot tell the scheduler how much room this node has")
		}
	}, 3*time.Second)
	return nil
}

// restoreQuotas gives volumes their sizes again. A repair of the file system before this boot may have lost them.
func (p *provisioner) restoreQuotas(volumes []any) {
	for _, object := range volumes {
		volume := object.(*corev1.PersistentVolume)
		data, err := p.findDataToGrow(volume)
		if err != nil || volume.Status.Phase != corev1.VolumeBound {
			continue
		}
		if size, err := readSize(filepath.Dir(data)); err != nil || size != 0 {
			continue
		}
		if err := p.store.resize(data, volume.Spec.Capacity.Storage().Value()); err != nil {
			klog.ErrorS(err, "Cannot give a volume its quota again", "volume", volume.Name)
		}
	}
}

// ShouldProvision is true for the claims that the scheduler has given to this node.
func (p *provisioner) ShouldProvision(_ context.Context, claim *corev1.PersistentVolumeClaim) bool {
	return p.isSelected(claim)
}

// isSelected goes by annotations, which the claim's owner can change.
func (p *provisioner) isSelected(claim *corev1.PersistentVolumeClaim) bool {
	return claim.Annotations[selectedNode] == p.node && claim.Annotations["volume.kubernetes.io/storage-provisioner"] == provisionerName
}

// ShouldDelete is true for this node's volumes.
func (p *provisioner) ShouldDelete(_ context.Context, volume *corev1.PersistentVolume) bool {
	return p.isOwn(volume)
}

func (p *provisioner) isOwn(volume *corev1.PersistentVolume) bool {
	return volume.Annotations[nodeAnnotation] == p.node
}

// checkClaim refuses what a directory on one node cannot be.
func checkClaim(claim corev1.PersistentVolumeClaimSpec) error {
	switch {
	case slices.Contains(claim.AccessModes, corev1.ReadWriteMany), slices.Contains(claim.AccessModes, corev1.ReadOnlyMany):
		return errors.New("a local volume is on one node. Ask for ReadWriteOnce, or use a StorageClass with NFS")
	case claim.DataSource != nil, claim.DataSourceRef != nil:
		return errors.New("a local volume starts empty. Remove dataSource from the claim")
	case claim.Selector != nil:
		return errors.New("a new volume has no labels. Remove selector from the claim")
	}
	return nil
}

// Provision makes the claim's volume.
func (p *provisioner) Provision(_ context.Context, options library.ProvisionOptions) (*corev1.PersistentVolume, library.ProvisioningState, error) {
	if err := checkClaim(options.PVC.Spec); err != nil {
		return nil, library.ProvisioningFinished, err
	}
	size, path := options.PVC.Spec.Resources.Requests.Storage(), p.store.locate(options.PVName)
	// Another node may have room, or a disk that works.
	if err := p.store.create(path, size.Value()); err != nil {
		return nil, library.ProvisioningReschedule, err
	}
	p.keeper.unconfirmed.Store(options.PVName, true)
	thisNode := corev1.NodeSelectorRequirement{Key: corev1.LabelHostname, Operator: corev1.NodeSelectorOpIn, Values: []string{p.node}}
	return &corev1.PersistentVolume{
		ObjectMeta: metav1.ObjectMeta{Name: options.PVName, Annotations: map[string]string{nodeAnnotation: p.node}},
		Spec: corev1.PersistentVolumeSpec{
			AccessModes:                   options.PVC.Spec.AccessModes,
			Capacity:                      corev1.ResourceList{corev1.ResourceStorage: *size},
			PersistentVolumeReclaimPolicy: *options.StorageClass.ReclaimPolicy,
			PersistentVolumeSource:        corev1.PersistentVolumeSource{Local: &corev1.LocalVolumeSource{Path: path}},
			NodeAffinity: &corev1.VolumeNodeAffinity{Required: &corev1.NodeSelector{
				NodeSelectorTerms: []corev1.NodeSelectorTerm{{MatchExpressions: []corev1.NodeSelectorRequirement{thisNode}}},
			}},
		},
	}, library.ProvisioningFinished, nil
}

func (p *provisioner) findData(volume *corev1.PersistentVolume) (string, error) {
	if local := volume.Spec.Local; local != nil && strings.HasPrefix(volume.Name, "pvc-") && p.store.isOwnPath(volume.Name, local.Path) {
		return local.Path, nil
	}
	return "", fmt.Errorf("%s did not make the volume %s, and leaves it alone", provisionerName, volume.Name)
}

// Delete removes a volume whose claim was deleted.
func (p *provisioner) Delete(_ context.Context, volume *corev1.PersistentVolume) error {
	data, err := p.findData(volume)
	if err != nil {
		return err
	}
	// The library also passes a volume that it could not save. Its directory may have data from before a restore, or be in
	// use because only the answer was lost. The recordKeeper removes one that stays empty and without an owner.
	if volume.UID == "" {
		return nil
	}
	return p.store.remove(data)
}

// findDataToGrow refuses a volume that this node does not have, for which ensure would make a directory with a quota.
func (p *provisioner) findDataToGrow(volume *corev1.PersistentVolume) (string, error) {
	if !p.isOwn(volume) {
		return "", fmt.Errorf("the volume %s is not on %s, which the claim's annotation %s names", volume.Name, p.node, selectedNode)
	}
	data, err := p.findData(volume)
	if err != nil {
		return "", err
	}
	_, err = os.Stat(data)
	return data, err
}

func wantsToGrow(claim *corev1.PersistentVolumeClaim) bool {
	return claim.Status.Phase == corev1.ClaimBound && claim.Spec.Resources.Requests.Storage().Cmp(*claim.Status.Capacity.Storage()) > 0
}

// grow raises the quota first, and the claim's status last, so that it can be repeated.
func (p *provisioner) grow(ctx context.Context, claim *corev1.PersistentVolumeClaim) error {
	volumes := p.client.CoreV1().PersistentVolumes()
	volume, err := volumes.Get(ctx, claim.Spec.VolumeName, metav1.GetOptions{})
	if err != nil {
		return err
	}
	data, err := p.findDataToGrow(volume)
	if err != nil {
		return err
	}
	size := claim.Spec.Resources.Requests.Storage()
	if err := p.store.resize(data, size.Value()); err != nil {
		return err
	}
	patch := func(part string) []byte { return formatCapacityPatch(part, size) }
	if _, err := volumes.Patch(ctx, volume.Name, types.MergePatchType, patch("spec"), metav1.PatchOptions{}); err != nil {
		return err
	}
	claims := p.client.CoreV1().PersistentVolumeClaims(claim.Namespace)
	_, err = claims.Patch(ctx, claim.Name, types.MergePatchType, patch("status"), metav1.PatchOptions{}, "status")
	return err
}

func formatCapacityPatch(part string, size *resource.Quantity) []byte {
	return fmt.Appendf(nil, `{%q:{"capacity":{"storage":%q}}}`, part, size.String())
}
