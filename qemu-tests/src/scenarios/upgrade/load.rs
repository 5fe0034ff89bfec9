//! The load during the upgrade of three control planes: a pod writes objects through a worker's balancer, and the test
//! counts the API servers that are away.

use std::net::TcpStream;
use std::sync::mpsc::{RecvTimeoutError, Sender};
use std::thread::JoinHandle;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::machine::network::TestNetwork;
use crate::oci::BUSYBOX_IMAGE;
use crate::scenario::READY_TIMEOUT;
use crate::scenarios::upgrade::cluster::UpgradeCluster;
use crate::wait::POLL_INTERVAL;

/// Logs the time, the object's number, and how many attempts failed. Status 409 means that the first one had arrived.
const WRITER_SCRIPT: &str = r#"
post() {
  read -r token </var/run/secrets/kubernetes.io/serviceaccount/token
  wget -q -T 20 --no-check-certificate -O /dev/null --header "Authorization: Bearer $token" \
    --header 'Content-Type: application/json' --post-data '{"metadata":{"name":"w-'$n'"},"data":{"n":"'$n'"}}' \
    $0/api/v1/namespaces/default/configmaps 2>/dev/shm/error || grep -q ' 409 ' /dev/shm/error
}
n=0
until post; do sleep 1; done
while n=$((n + 1)); do
  if post; then failed=0; elif post; then failed=1; else failed="2 $(head -n 1 /dev/shm/error)"; fi
  read now rest </proc/uptime; echo $now $n $failed; sleep 0.5
done"#;

pub(super) struct ApiLoad {
    stop: Sender<()>,
    /// Returns the most API servers that were away at once.
    monitor: JoinHandle<usize>,
}

impl ApiLoad {
    /// The writer belongs to a DaemonSet, so that no drain ends it.
    pub(super) fn start(cluster: &UpgradeCluster) -> Result<Self> {
        let kubectl = &cluster.kubectl;
        kubectl.run(&[
            "create",
            "rolebinding",
            "writer",
            "--clusterrole=edit",
            "--serviceaccount=kube-system:default",
        ])?;
        let command = ["sh", "-c", WRITER_SCRIPT, model::kubernetes::kubeconfig::BALANCER_URL];
        let pod = json!({
            "hostNetwork": true,
            "nodeSelector": {"kubernetes.io/hostname": cluster.spec.name},
            "containers": [{"name": "main", "image": BUSYBOX_IMAGE, "imagePullPolicy": "Never", "command": command}],
        });
        let labels = json!({"app": "writer"});
        let writer = json!({
            "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "writer", "namespace": "kube-system"},
            "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}},
        });
        kubectl.apply(&writer.to_string())?;
        read_log(cluster)?;
        let (stop, stopped) = std::sync::mpsc::channel();
        let count_away =
            || (0..3).filter(|index| TcpStream::connect((TestNetwork::machine_address(*index), 6443)).is_err()).count();
        let is_running = move || stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout);
        let monitor = move || std::iter::from_fn(|| is_running().then(count_away)).max().unwrap_or_default();
        Ok(ApiLoad { stop, monitor: cluster.env.network.run_inside(|| std::thread::spawn(monitor))? })
    }

    /// Checks that every object is as it was written, and that no write failed twice.
    pub(super) fn check(self, cluster: &UpgradeCluster) -> Result<()> {
        drop(self.stop);
        let (away, log) = (self.monitor.join().unwrap_or(usize::MAX), read_log(cluster)?);
        std::fs::write(cluster.env.folder.join("writer.log"), &log)?;
        let writes: Vec<Vec<_>> = log.lines().map(|line| line.split(' ').collect()).collect();
        let times = writes.iter().map(|write| write[0].parse()).collect::<Result<Vec<f64>, _>>()?;
        let mut gaps: Vec<_> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        gaps.sort_by(f64::total_cmp);
        let [median, high, longest] = [50, 99, 100].map(|percent| gaps[(gaps.len() - 1) * percent / 100]);
        let (failed, written): (Vec<_>, Vec<_>) = writes.iter().partition(|write| write[2] == "2");
        let retried = written.iter().filter(|write| write[2] == "1").count();
        println!(
            "       {} writes, {retried} retried, {} failed; gaps: median {median:.1} s, 99 % {high:.1} s, \
             longest {longest:.1} s",
            writes.len(),
            failed.len()
        );
        let stored = cluster.query(&[
            "get",
            "configmaps",
            "-o",
            "jsonpath={range .items[*]}<{.metadata.name}={.data.n}>{end}",
        ])?;
        let lost = written.iter().find(|write| !stored.contains(&format!("<w-{0}={0}>", write[1])));
        ensure!(lost.is_none(), "an object is lost or changed: {lost:?}");
        ensure!(away == 1, "expected one API server away at a time, found {away}");
        ensure!(failed.is_empty(), "writes failed twice: {failed:?}");
        Ok(())
    }
}

fn read_log(cluster: &UpgradeCluster) -> Result<String> {
    let logs = ["logs", "--namespace=kube-system", "daemonset/writer"];
    cluster.kubectl.wait_for_output("the first writes", READY_TIMEOUT, &logs, |log| log.lines().count() > 2)
}
