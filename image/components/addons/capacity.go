package main

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"

	corev1 "k8s.io/api/core/v1"
	storagev1 "k8s.io/api/storage/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	applymeta "k8s.io/client-go/applyconfigurations/meta/v1"
	applystorage "k8s.io/client-go/applyconfigurations/storage/v1"
)

// publishRoom keeps a CSIStorageCapacity for each of the provisioner's classes. Without them the scheduler would
// choose a full node again and again. They belong to this pod, and go with it.
func (p *provisioner) publishRoom(ctx context.Context, classes []any) error {
	room, unmeasured := p.store.measureRoom()
	pod := os.Getenv("POD_NAME")
	owner := applymeta.OwnerReference().WithAPIVersion("v1").WithKind("Pod").WithName(pod).WithUID(types.UID(os.Getenv("POD_UID")))
	for _, object := range classes {
		class := object.(*storagev1.StorageClass)
		if known, isPublished := p.published[class.Name]; class.Provisioner != provisionerName || (isPublished && known == room) {
			continue
		}
		name := fmt.Sprintf("%s-%.4x", pod, sha256.Sum256([]byte(class.Name)))
		capacity := applystorage.CSIStorageCapacity(name, systemNamespace).
			WithAnnotations(map[string]string{nodeAnnotation: p.node}).
			WithOwnerReferences(owner).
			WithStorageClassName(class.Name).
			WithNodeTopology(applymeta.LabelSelector().WithMatchLabels(map[string]string{corev1.LabelHostname: p.node})).
			WithCapacity(*resource.NewQuantity(room>>20<<20, resource.BinarySI))
		options := metav1.ApplyOptions{FieldManager: provisionerName, Force: true}
		if _, err := p.client.StorageV1().CSIStorageCapacities(systemNamespace).Apply(ctx, capacity, options); err != nil {
			return errors.Join(unmeasured, err)
		}
		p.published[class.Name] = room
	}
	return unmeasured
}
