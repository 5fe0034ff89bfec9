package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/containerd/containerd/v2/defaults"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	cri "k8s.io/cri-api/pkg/apis/runtime/v1"
)

const (
	// The clock soon catches up with a container that is less far ahead.
	tolerance    = time.Minute
	graceSeconds = 30
)

// removeFutureContainers removes the containers that were created before the clock was set back, at a time that is
// still to come, and prints their names. Until that time the kubelet would not probe them (prober/worker.go), and would
// take a dead one for the latest of its name (kuberuntime/helpers.go). It starts new ones in their place.
func removeFutureContainers(ctx context.Context, _ []string) error {
	connection, err := grpc.NewClient("unix://"+defaults.DefaultAddress,
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer connection.Close()
	runtime := cri.NewRuntimeServiceClient(connection)
	list, err := runtime.ListContainers(ctx, &cri.ListContainersRequest{})
	if err != nil {
		return err
	}
	containers := selectFuture(list.Containers, time.Now())
	failures := make([]error, len(containers))
	var removals sync.WaitGroup
	for index, container := range containers {
		removals.Go(func() { failures[index] = removeContainer(ctx, runtime, container) })
	}
	removals.Wait()
	return errors.Join(failures...)
}

func selectFuture(containers []*cri.Container, now time.Time) (selected []*cri.Container) {
	for _, container := range containers {
		if time.Unix(0, container.CreatedAt).After(now.Add(tolerance)) {
			selected = append(selected, container)
		}
	}
	return selected
}

func removeContainer(ctx context.Context, runtime cri.RuntimeServiceClient, container *cri.Container) error {
	labels := container.Labels
	name := fmt.Sprintf("%s/%s/%s",
		labels["io.kubernetes.pod.namespace"], labels["io.kubernetes.pod.name"], container.GetMetadata().GetName())
	_, err := runtime.StopContainer(ctx, &cri.StopContainerRequest{ContainerId: container.Id, Timeout: graceSeconds})
	if err == nil {
		_, err = runtime.RemoveContainer(ctx, &cri.RemoveContainerRequest{ContainerId: container.Id})
	}
	if err != nil {
		return fmt.Errorf("%s: %w", name, err)
	}
	fmt.Println(name)
	return nil
}
