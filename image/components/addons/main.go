// Command addons is every program of kubeboot's add-ons except CoreDNS, in one binary: they share Kubernetes' client
// libraries, which are most of their size. The name it is called by (a hard link) chooses the program.
package main

import (
	"context"
	"fmt"
	"maps"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/rest"
	"k8s.io/klog/v2"

	"go.universe.tf/metallb/kubeboot-addons/controller"
	"go.universe.tf/metallb/kubeboot-addons/speaker"
)

// version is that of Kubernetes' client libraries. The linker sets it.
var version string

// systemNamespace has the objects of the add-ons, except MetalLB's.
const systemNamespace = "kube-system"

var programs = map[string]func(){
	"api-address":           func() { runUntilSignal(runAPIAddress) },
	"kube-network-policies": func() { runUntilSignal(runPolicies) },
	"metallb-controller":    controller.Main,
	"metallb-speaker":       speaker.Main,
	"metrics-server":        func() { runUntilSignal(runMetricsServer) },
	"volume-provisioner":    func() { runUntilSignal(runProvisioner) },
}

func runUntilSignal(run func(context.Context) error) {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx)
	stop()
	if err != nil {
		klog.Exit(err)
	}
	klog.Flush()
}

// connect returns a client with the pod's service account.
func connect() (kubernetes.Interface, error) {
	config, err := rest.InClusterConfig()
	if err != nil {
		return nil, err
	}
	config.ContentType = "application/vnd.kubernetes.protobuf"
	config.QPS, config.Burst = 20, 40
	return kubernetes.NewForConfig(config)
}

func main() {
	name := filepath.Base(os.Args[0])
	if run, isKnown := programs[name]; isKnown {
		run()
		return
	}
	if slices.Equal(os.Args[1:], []string{"--version"}) {
		fmt.Println(version)
		return
	}
	names := strings.Join(slices.Sorted(maps.Keys(programs)), ", ")
	fmt.Fprintf(os.Stderr, "addons: no program is called %q. Call it as one of: %s\n", name, names)
	os.Exit(2)
}
