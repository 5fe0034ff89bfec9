//! Runs a few upstream conformance tests. The seed draws them from tests that are quick and start
//! no pod, so they need no images and work on any cluster.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use image_builder::cache::Cache;
use image_builder::components::build_conformance_tests;

use super::{ConformanceSuite, TestSelection};
use crate::kubectl::Kubectl;
use crate::scenario::TestEnvironment;

/// How many tests a sample contains.
const SAMPLE_SIZE: usize = 10;
/// Time limit of a sample, even if some tests have not run yet.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Runs a sample on a cluster that is Ready.
///
/// # Errors
/// A test failed, did not run in time, or has another name in this version of Kubernetes.
pub fn run_sample(env: &mut TestEnvironment, kubectl: &Kubectl) -> Result<()> {
    let programs = build_conformance_tests(&Cache::open()?)?;
    let mut names = SAMPLED_TESTS.to_vec();
    env.random.shuffle(&mut names);
    names.truncate(SAMPLE_SIZE);
    let start = Instant::now();
    let suite = ConformanceSuite { programs: &programs, kubectl, folder: &env.folder };
    let selection = TestSelection {
        name: "sample",
        label_filter: "Conformance".into(),
        names: &names,
        processes: 2,
        timeout: SAMPLE_TIMEOUT,
    };
    let outcome = suite.run(&selection)?;
    outcome.print(&format!("a sample of the conformance tests ({} s)", start.elapsed().as_secs()));
    ensure!(outcome.failed.is_empty(), "{} conformance tests failed: {:?}", outcome.failed.len(), outcome.failed);
    ensure!(
        outcome.passed == SAMPLE_SIZE,
        "{} conformance tests passed, expected {SAMPLE_SIZE}: {names:?}",
        outcome.passed
    );
    Ok(())
}

/// Parts of test names. Each matches exactly one test.
const SAMPLED_TESTS: &[&str] = &[
    "API priority and fairness should support FlowSchema API operations",
    "API priority and fairness should support PriorityLevelConfiguration API operations",
    "AggregatedDiscovery should support aggregated discovery interface for CRDs",
    "AggregatedDiscovery should support raw aggregated discovery request for CRDs",
    "CRUD Tests certificates.k8s.io/v1 ClusterTrustBundles",
    "CRUD Tests resource.k8s.io/v1 DeviceClass",
    "CRUD Tests resource.k8s.io/v1 ResourceSlice",
    "CRUD Tests storagemigration.k8s.io/v1 StorageVersionMigration",
    "CSIInlineVolumes should run through the lifecycle of a CSIDriver",
    "CSINodes CSI Conformance should run through the lifecycle of a csinode",
    "CSIStorageCapacity should support CSIStorageCapacities API operations",
    "Certificates API [Privileged:ClusterAdmin] should support CSR API operations",
    "ConfigMap should run through a ConfigMap lifecycle",
    "CronJob should support CronJob API operations",
    "CustomResourceDefinition Watch watch on custom resource definition objects",
    "Discovery should validate PreferredVersion for each APIGroup",
    "EndpointSlice should support creating EndpointSlice API operations",
    "EndpointSliceMirroring should mirror a custom Endpoints resource through create update and delete",
    "Endpoints should test the lifecycle of an Endpoint",
    "Events API should ensure that an event can be fetched, patched, deleted, and listed",
    "Events should manage the lifecycle of an event",
    "FieldValidation should create/apply a valid CR for CRD with validation schema",
    "FieldValidation should detect unknown and duplicate fields of a typed object",
    "Ingress API should support creating Ingress API operations",
    "IngressClass API should support creating IngressClass API operations",
    "LimitRange should list, patch and delete a LimitRange by collection",
    "MutatingAdmissionPolicy [Privileged:ClusterAdmin] should support MutatingAdmissionPolicy API operations",
    "PersistentVolumes CSI Conformance should run through the lifecycle of a PV and a PVC",
    "PodCertificateRequest API [Privileged:ClusterAdmin] should support PodCertificateRequest API operations",
    "PodTemplates should run the lifecycle of PodTemplates",
    "ResourceQuota should manage the lifecycle of a ResourceQuota",
    "RuntimeClass should support RuntimeClasses API operations",
    "Secrets should patch a secret",
    "ServiceAccounts should run through the lifecycle of a ServiceAccount",
    "ServiceCIDR and IPAddress API should support IPAddress API operations",
    "ServiceCIDR and IPAddress API should support ServiceCIDR API operations",
    "Services should complete a service status lifecycle",
    "Services should delete a collection of services",
    "StorageClasses CSI Conformance should run through the lifecycle of a StorageClass",
    "SubjectReview should support SubjectReview API operations",
    "Table transformation should return a 406 for a backend which does not implement metadata",
    "ValidatingAdmissionPolicy [Privileged:ClusterAdmin] should support ValidatingAdmissionPolicy API operations",
    "VolumeAttachment Conformance should run through the lifecycle of a VolumeAttachment",
    "VolumeAttributesClass [FeatureGate:VolumeAttributesClass] should run through the lifecycle of a VolumeAttributesClass",
    "Watchers should observe add, update, and delete watch notifications on configmaps",
    "server version should find the server version",
];
