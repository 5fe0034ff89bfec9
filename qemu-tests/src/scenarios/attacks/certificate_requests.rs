//! Certificate requests with which an attacker could take over another identity.

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SanType};
use serde_json::{Value, json};

use crate::kubectl::Kubectl;
use crate::machine::network::TestNetwork;
use crate::scenarios::join::{FOUNDER, WORKER};
use crate::scenarios::workload::run_on_node;
use crate::wait::{PollOutcome, await_condition};

const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
const KUBELET_CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
const KUBELET_SERVING_SIGNER: &str = "kubernetes.io/kubelet-serving";

/// Parts of the messages with which the cluster's admission policies reject requests.
const KUBELET_SIGNERS_MESSAGE: &str = "only kubeboot issues kubelet certificates";
const NODE_REQUESTS_MESSAGE: &str = "nodes must not request certificates here";
/// Requests with another node's name are rejected by the NodeRestriction admission plugin first.
const NODE_RESTRICTION_MESSAGE: &str = "can only create a node CSR with CN=system:node:worker";

/// Checks that an attacker who controls a worker can't request certificates in other names with its kubelet's
/// credentials.
///
/// # Errors
/// A request is not rejected, or not for the expected reason.
pub fn check_requests_are_rejected(kubectl: &Kubectl) -> Result<()> {
    for (number, request) in ForgedRequest::list_all().iter().enumerate() {
        let manifest = request.build_manifest(number)?.to_string();
        let create = format!(
            "echo {} | base64 -d | KUBECONFIG=/etc/kubernetes/kubelet.conf /run/kubeboot/slot/bin/kubectl create -f -",
            BASE64.encode(&manifest)
        );
        let result = run_on_node(kubectl, Some(WORKER), &["sh", "-c", &create]);
        check_rejection(request, &[NODE_REQUESTS_MESSAGE, NODE_RESTRICTION_MESSAGE], &result)?;
        // The cluster's administrator, who may approve requests, can't create these either.
        if request.signer != CLIENT_SIGNER {
            let result = kubectl.apply(&manifest).map(|()| "created".to_owned());
            check_rejection(request, &[KUBELET_SIGNERS_MESSAGE], &result)?;
        }
    }
    let pending = kubectl.run(&["get", "certificatesigningrequests", "-o", "name"])?;
    ensure!(pending.is_empty(), "these certificate requests wait for approval: {pending}");
    let pattern = format!("system:node:{WORKER}.*{NODE_REQUESTS_MESSAGE}");
    await_condition("the audit log to name the node that sent the requests", || {
        let count_entries = ["grep", "-c", &pattern, "/var/log/kubernetes/audit.log"];
        PollOutcome::from_result(run_on_node(kubectl, Some(FOUNDER), &count_entries))
    })
    .map(drop)
}

fn check_rejection(request: &ForgedRequest, reasons: &[&str], result: &Result<String>) -> Result<()> {
    let error = result.as_ref().err().map(|error| format!("{error:#}")).unwrap_or_default();
    let is_rejected = reasons.iter().any(|reason| error.contains(reason));
    ensure!(is_rejected, "{request:?} was not rejected with one of {reasons:?}: {result:?}");
    Ok(())
}

/// A certificate request that the cluster must reject.
#[derive(Debug)]
struct ForgedRequest {
    signer: &'static str,
    common_name: String,
    organization: &'static str,
    addresses: Vec<String>,
    uri: Option<&'static str>,
}

impl ForgedRequest {
    /// Returns requests with another node's name, with extra addresses (a control plane's, loopback, the API server's
    /// Service), with a URI, and with an administrator's name.
    fn list_all() -> Vec<Self> {
        let build_node_request = |signer, node: &str, addresses: &[&str], uri| ForgedRequest {
            signer,
            common_name: format!("system:node:{node}"),
            organization: "system:nodes",
            addresses: addresses.iter().map(|&address| address.to_owned()).collect(),
            uri,
        };
        let build_serving_request =
            |node: &str, addresses: &[&str], uri| build_node_request(KUBELET_SERVING_SIGNER, node, addresses, uri);
        let (worker, founder) = (TestNetwork::machine_address(1), TestNetwork::machine_address(0));
        let administrator = ForgedRequest {
            signer: CLIENT_SIGNER,
            common_name: "kubernetes-admin".to_owned(),
            organization: "kubeadm:cluster-admins",
            addresses: Vec::new(),
            uri: None,
        };
        vec![
            build_node_request(KUBELET_CLIENT_SIGNER, WORKER, &[], None),
            build_node_request(KUBELET_CLIENT_SIGNER, FOUNDER, &[], None),
            build_serving_request(WORKER, &[&worker, &founder], None),
            build_serving_request(WORKER, &[&worker, "127.0.0.1"], None),
            build_serving_request(WORKER, &[&worker, "10.96.0.1"], None),
            build_serving_request(WORKER, &[&worker], Some("spiffe://cluster.local/ns/kube-system/sa/default")),
            build_serving_request(FOUNDER, &[&founder], None),
            administrator,
        ]
    }

    fn build_manifest(&self, number: usize) -> Result<Value> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, self.common_name.as_str());
        params.distinguished_name.push(DnType::OrganizationName, self.organization);
        for address in &self.addresses {
            params.subject_alt_names.push(SanType::IpAddress(address.parse()?));
        }
        if let Some(uri) = self.uri {
            params.subject_alt_names.push(SanType::URI(uri.try_into()?));
        }
        let request = params
            .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
            .context("can't create a certificate request")?;
        let usage = if self.signer == KUBELET_SERVING_SIGNER { "server auth" } else { "client auth" };
        Ok(json!({
            "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
            "metadata": { "name": format!("request-{number}") },
            "spec": {
                "request": BASE64.encode(request.pem()?), "signerName": self.signer,
                "usages": ["digital signature", usage],
            },
        }))
    }
}
