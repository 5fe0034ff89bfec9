//! Runs conformance tests that start pods on the shipped kernel, where AppArmor confines the containers. The kernel of
//! user-mode Linux has neither AppArmor nor modules.

use std::time::Duration;

use anyhow::{Result, ensure};
use image_builder::cache::Cache;
use image_builder::components::build_conformance_tests;
use image_builder::hardware::Hardware;

use super::images;
use crate::conformance_suite::{ConformanceSuite, TestSelection};
use crate::machine::MachineSpec;
use crate::machine::network::GATEWAY_ADDRESS;
use crate::oci::registry::Registry;
use crate::scenario::{ONE_MACHINE, READY_TIMEOUT, Requirements, Scenario, TestEnvironment, check_contains};
use crate::scenarios::workload::run_on_only_node;

/// The scenarios of this file.
pub const SCENARIOS: &[Scenario] = &[Scenario {
    name: "Conformance tests of nodes, storage and network pass on the shipped kernel",
    requirements: Requirements {
        firmware: true,
        memory_mib: 4096,
        conformance_tests: true,
        timeout: Duration::from_secs(120 * 60),
        ..ONE_MACHINE
    },
    run: check_sample,
}];

fn check_sample(env: &mut TestEnvironment) -> Result<()> {
    let cache = Cache::open()?;
    let (programs, listener) = (build_conformance_tests(&cache)?, env.network.listen()?);
    let mirror = format!("{}=http://{GATEWAY_ADDRESS}:{}", images::UPSTREAM_REGISTRY, listener.local_addr()?.port());
    let _registry = Registry::serve(listener, &images::build_images(&cache, &programs)?)?;
    let mut spec = MachineSpec { hardware: Some(Hardware::VIRTIO), ..env.build_init_spec(&env.create_disk()?) };
    spec.kernel_parameters.push(format!("kubeboot.registry.mirrors={mirror}"));
    // The emulated clock is slower than that of the tests, which allow four minutes for the kubelet's period of one.
    spec.kernel_parameters.push("kubeboot.kubelet.config.syncFrequency=15s".to_owned());
    spec.volumes.push(env.create_image_volume()?);
    let machine = env.start_machine(spec)?;
    let founder = env.await_ready(machine)?;
    founder.kubectl.wait_for_pods("kube-system", READY_TIMEOUT)?;
    let profiles = run_on_only_node(&founder.kubectl, &["sh", "-c", "cat /proc/[0-9]*/attr/apparmor/current; true"])?;
    check_contains(&profiles, &["cri-containerd.apparmor.d (enforce)"])?;
    let suite = ConformanceSuite { programs: &programs, kubectl: &founder.kubectl, folder: &env.folder };
    let (label_filter, timeout) = ("Conformance".to_owned(), Duration::from_secs(90 * 60));
    let outcome = suite.run(&TestSelection { name: "kernel", label_filter, names: TESTS, processes: 2, timeout })?;
    outcome.print("on the shipped kernel");
    ensure!(outcome.all_passed() && outcome.passed >= TESTS.len(), "expected {} passes: {outcome}", TESTS.len());
    Ok(())
}

/// Parts of the names of tests that start pods.
const TESTS: &[&str] = &[
    "Container Lifecycle Hook when create a pod with lifecycle hook should execute poststart exec hook properly",
    "Container Lifecycle Hook when create a pod with lifecycle hook should execute prestop http hook properly",
    "on terminated container should report termination message if TerminationMessagePath is set as non-root user",
    "Containers should be able to override the image's default command and arguments",
    "Downward API should provide pod name, namespace and IP address as env vars",
    "Downward API should provide container's limits.cpu/memory and requests.cpu/memory as env vars",
    "Kubelet when scheduling a busybox command in a pod should print the output to logs",
    "Kubelet when scheduling a read only busybox container should not write to root filesystem",
    "KubeletManagedEtcHosts should test kubelet managed /etc/hosts file",
    "Pods should support remote command execution over websockets",
    "Pods should support retrieving logs from the container over websockets",
    "PreStop should call prestop when killing a pod",
    "Probing container should be restarted with a /healthz http liveness probe",
    "Security Context should support container.SecurityContext.RunAsUser And container.SecurityContext.RunAsGroup",
    "should not allow privilege escalation when false",
    "should run the container as unprivileged when false",
    "should run the container with writable rootfs when readOnlyRootFilesystem=false",
    "should support sysctls [",
    "Variable Expansion should allow substituting values in a volume subpath",
    "[sig-storage] ConfigMap binary data should be reflected in volume",
    "[sig-storage] ConfigMap should be consumable from pods in volume as non-root",
    "[sig-storage] ConfigMap updates should be reflected in volume",
    "Downward API volume should provide podname only",
    "Downward API volume should set mode on item file",
    "EmptyDir volumes pod should support shared volumes between containers",
    "EmptyDir volumes should support (non-root,0644,default)",
    "EmptyDir volumes should support (non-root,0777,tmpfs)",
    "EmptyDir volumes should support (root,0666,default)",
    "EmptyDir volumes volume on tmpfs should have the correct mode",
    "EmptyDir wrapper volumes should not conflict",
    "Projected combined should project all components that make up the projection API",
    "Projected secret should be consumable from pods in volume as non-root with defaultMode and fsGroup set",
    "[sig-storage] Secrets should be consumable in multiple volumes in a pod",
    "Subpath Atomic writer volumes should support subpaths with secret pod",
    "DNS should provide DNS for the cluster",
    "DNS should provide DNS for services",
    "DNS should support configurable pod DNS nameservers",
    "HostPort validates that there is no conflict between pods with same hostPort but different hostIP and protocol",
    "Networking Granular Checks: Pods should function for intra-pod communication: udp",
    "Networking Granular Checks: Pods should function for node-pod communication: http",
    "Services should be able to create a functioning NodePort service",
    "Services should serve a basic endpoint from pods",
    "Services should serve multiport endpoints from pods",
];
