//! `kubeboot addon apply`.

use anyhow::{Result, ensure};

use super::await_text;
use crate::scenarios::upgrade::cluster::UpgradeCluster;

/// An object comes before its definition and its namespace.
const KEPT: &str = "
{apiVersion: shop.example/v1, kind: Shelf, metadata: {name: top, namespace: shop}}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: shelves.shop.example}
spec:
  group: shop.example
  scope: Namespaced
  names: {kind: Shelf, plural: shelves}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
{apiVersion: v1, kind: Namespace, metadata: {name: shop}}
";
const DROPPED: &str = "
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: prices}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: hours}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: orders, namespace: shop}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
";
/// The same object as above, with its namespace spelled out.
const RESPELLED: &str = "---\n{apiVersion: v1, kind: ConfigMap, metadata: {name: hours, namespace: default}}\n";

pub(super) fn check_purge(cluster: &mut UpgradeCluster) -> Result<()> {
    let file = cluster.env.folder.join("shop.yaml").display().to_string();
    let mut apply = |text: &str, flags: &[&str], code: i32, expected: &[&str]| {
        std::fs::write(&file, text)?;
        cluster.run_on_founder(&[&["addon", "apply", "-f", &file], flags].concat(), code, expected)
    };
    apply(&format!("{KEPT}{DROPPED}"), &[], 0, &["shop: 6 objects applied"])?;
    let later = format!("{KEPT}{RESPELLED}");
    apply(&later, &[], 0, &["until --purge: ConfigMap prices"])?;
    apply("", &["--purge"], 2, &["no object"])?;
    apply("{apiVersion: v1, kind: Pot, metadata: {name: a}}", &["--purge"], 1, &["Pot a", "Nothing was removed"])?;
    let output =
        apply(&later, &["--purge"], 0, &["removed ConfigMap prices", "data: PersistentVolumeClaim shop/orders"])?;
    ensure!(!output.contains("hours"), "{output}");
    await_text(&cluster.kubectl, &["get", "configmap", "hours"], "hours")?;
    cluster.run_on_founder(&["addon", "list"], 0, &["Your own manifests: shop"])?;
    cluster.run_on_founder(&["addon", "apply", "--empty", "--name=shpo", "--purge"], 2, &["no manifests"])?;
    cluster.run_on_founder(&["addon", "apply", "--empty", "--name=shop", "--purge"], 0, &["removed Shelf shop/top"])?;
    await_text(&cluster.kubectl, &["get", "pvc", "-n", "shop"], "orders").map(drop)
}
