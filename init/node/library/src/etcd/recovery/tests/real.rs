//! Lets three real members lose their quorum, recover it and shrink. Each has a control plane's ports, certificates and
//! folders, at an address of its own in a network namespace.

use std::path::{Path, PathBuf};

use base::certificates::CertificateAuthority;
use common::sys::isolated_test::run_in_namespaces;
use common::sys::process;
use model::etcd::peers::EtcdPeers;
use model::etcd::quorum::{EtcdReport, MemberHealth, advise_on_lost_quorum};
use model::etcd::recovery::{RejoinRefusal, plan_rejoin};
use model::plan::plan_control_plane;
use serde_json::json;

use crate::etcd::recovery::*;
use crate::etcd::{PromotionOutcome, promote_learner};
use crate::renewal::build_control_plane_spec;
use crate::sample_cluster::{self as fixture, TestProcess};
use crate::state::{node_files, read_membership};

const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

fn locate_etcd() -> PathBuf {
    std::env::var_os("ETCD").expect("expected ETCD").into()
}

fn address(number: u8) -> IpAddr {
    [127, 0, 0, number].into()
}

fn await_value<T>(condition: &str, probe: impl FnMut() -> Result<T, String>) -> T {
    wait::wait_until(condition, TIMEOUT, POLL_INTERVAL, probe).unwrap_or_else(|error| panic!("{error}"))
}

struct ControlPlane {
    root: SystemRoot,
    node: NodeIdentity,
    etcd: Option<TestProcess>,
}

impl ControlPlane {
    /// Creates the files of `cp-NUMBER`. All but the first get the first one's authority for etcd.
    fn create(folder: &Path, number: u8) -> Self {
        let locate = |number: u8| SystemRoot::at(folder.join(format!("cp-{number}")));
        let root = locate(number);
        let this_node = fixture::create_founder_at(&root, address(number));
        for path in [CertificateAuthority::Etcd.certificate_path(), CertificateAuthority::Etcd.key_path()] {
            let contents = std::fs::read(locate(1).path(path)).unwrap();
            std::fs::write(root.path(path), contents).unwrap();
        }
        let spec = build_control_plane_spec(&this_node);
        let observed = node_files::observe_node_files(&root, &spec);
        let steps = plan_control_plane(&spec, &observed, clock::unix_seconds()).unwrap();
        node_files::execute_steps(&root, &spec, &steps, None, |_, _| {}).unwrap();
        let programs = root.path(paths::RELEASE_MOUNT).join("bin");
        std::fs::create_dir_all(&programs).unwrap();
        std::os::unix::fs::symlink(locate_etcd(), programs.join("etcdutl")).unwrap();
        save_endpoints(&root, &build_endpoints(&[1, 2, 3].map(address))).unwrap();
        ControlPlane { root, node: NodeIdentity { name: format!("cp-{number}"), ..this_node.node }, etcd: None }
    }

    /// Cuts the power, and takes the steps of a boot that concern etcd.
    fn boot(&mut self) {
        drop(self.etcd.take());
        let root = &self.root;
        snapshots::install_restored_data(root).unwrap();
        if files::exists(&root.path(paths::ETCD_REJOIN_REQUEST)) {
            let confirm = || MembershipReply::Confirmed(build_endpoints(&[]));
            finish_rejoin(root, &self.node, &confirm, &mut |reason| println!("{reason}")).unwrap();
        }
        assert!(!is_left_out(root));
        let (state, members): (_, Vec<String>) = match read_membership(root).unwrap() {
            Some(own) => ("existing", own.initial_cluster.iter().map(|(name, url)| format!("{name}={url}")).collect()),
            None => ("new", (1..=3).map(|it| format!("cp-{it}={}", format_peer_url(address(it)))).collect()),
        };
        let (client_url, peer_url) = (format_client_url(self.node.address), format_peer_url(self.node.address));
        let mut flags = vec![
            format!("--name={}", self.node.name),
            format!("--data-dir={}", root.path(paths::ETCD_DATA).display()),
            format!("--listen-client-urls={client_url}"),
            format!("--advertise-client-urls={client_url}"),
            format!("--listen-peer-urls={peer_url}"),
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--initial-cluster={}", members.join(",")),
            format!("--initial-cluster-state={state}"),
            "--peer-client-cert-auth".to_owned(),
            // On loopback, every connection comes from 127.0.0.1.
            "--peer-skip-client-san-verification".to_owned(),
        ];
        for (prefix, name) in [("", "server"), ("peer-", "peer")] {
            let keys = root.path(paths::PKI).join("etcd").display().to_string();
            flags.push(format!("--{prefix}cert-file={keys}/{name}.crt"));
            flags.push(format!("--{prefix}key-file={keys}/{name}.key"));
            flags.push(format!("--{prefix}trusted-ca-file={keys}/ca.crt"));
        }
        self.etcd = Some(fixture::spawn_program(&locate_etcd(), &flags, &root.path("/etcd.log")));
    }

    fn await_health(&self, expected: &[MemberHealth]) -> EtcdReport {
        await_value(&format!("{} to see {expected:?}", self.node.name), || {
            let log = || fixture::read_log_end(&self.root.path("/etcd.log"));
            let report = read_members(&self.root, &self.node, RETRY_PAUSE).map_err(|it| format!("{it}\n{}", log()))?;
            let is_expected = report.members.iter().map(|member| &member.health).eq(expected);
            if is_expected { Ok(report) } else { Err(format!("{}\n{}", report.render(), log())) }
        })
    }

    fn send(&self, path: &'static str, body: &serde_json::Value) -> serde_json::Value {
        let client = EtcdClient::new(&self.root, &format_client_url(self.node.address)).unwrap();
        await_value(path, || client.send_request((path, body.clone())).map_err(|error| error.to_string()))
    }

    fn recover(&mut self) {
        record_former_members(&self.root, &list_other_control_planes(&self.root, &self.node)).unwrap();
        snapshots::prepare_recovery(&self.root, &self.node).unwrap();
        self.boot();
        self.await_health(&[MemberHealth::Healthy]);
    }

    /// Asks again after an error, as the agent does. A report of health may have come from another member.
    fn find_successors(&self) -> Vec<IpAddr> {
        await_value("the own etcd", || {
            find_successors(&self.root, &self.node, |_| Vec::new()).map_err(|error| error.to_string())
        })
    }

    /// Lets this member go on at the address of `other`, which has its name.
    fn move_to(&mut self, other: &mut ControlPlane) {
        self.etcd = None;
        let target = other.root.path(paths::ETCD_DATA);
        std::fs::create_dir_all(&target).unwrap();
        std::fs::rename(self.root.path(paths::ETCD_DATA), target).unwrap();
        other.boot();
        await_value("the moved member", || {
            find_quorums(&other.root, &[other.node.address]).pop().ok_or_else(String::new)
        });
    }

    fn rejoin(&mut self) {
        let quorums = find_quorums(&self.root, &[1, 2, 3].map(address));
        request_rejoin(&self.root, &self.node, &plan_rejoin(&quorums, self.node.address).unwrap()).unwrap();
        self.etcd = None;
        // The power fails after etcd has added the learner.
        let confirm = || MembershipReply::Confirmed(build_endpoints(&[]));
        let added = become_learner(&self.root, &self.node, &confirm, &mut |_| {}).unwrap();
        self.boot();
        assert_eq!(read_membership(&self.root), Ok(Some(added)));
        self.await_vote();
    }

    fn await_vote(&self) {
        let added = read_membership(&self.root).unwrap().unwrap();
        await_value("a vote", || match promote_learner(&self.root, &added, &self.node, &mut EtcdPeers::default()) {
            Ok(PromotionOutcome::Promoted) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
}

/// `ETCD=PATH cargo test --workspace --lib recovery::tests::real -- --ignored --nocapture`
#[test]
#[ignore = "needs etcd, and two minutes"]
fn three_members_recover_their_quorum_as_one_cluster() {
    use MemberHealth::{Healthy, NoLeader, Recovered, Unreachable};
    run_in_namespaces("etcd::recovery::tests::real::three_members_recover_their_quorum_as_one_cluster", |folder| {
        process::run_program("ip", &["link", "set", "lo", "up"], TIMEOUT).unwrap();
        let [mut one, mut two, mut three] = [1, 2, 3].map(|number| ControlPlane::create(&folder, number));
        [&mut one, &mut two, &mut three].into_iter().for_each(ControlPlane::boot);
        one.await_health(&[Healthy; 3]);
        two.send("/v3/kv/put", &json!({"key": "a2V5", "value": "a2VwdA=="}));
        assert!(two.find_successors().is_empty());

        (one.etcd, three.etcd) = (None, None);
        two.await_health(&[Unreachable, NoLeader, Unreachable]);
        two.boot();
        let read = || read_members(&two.root, &two.node, RETRY_PAUSE).map_err(|error| error.to_string());
        let outage = await_value("the member that has started without a quorum", read).describe_outage();
        assert!(
            outage.is_some_and(|text| text.contains("cp-3") && text.ends_with(&advise_on_lost_quorum().to_string()))
        );
        let quorums = find_quorums(&two.root, &[1, 3].map(address));
        assert_eq!(plan_rejoin(&quorums, address(2)), Err(RejoinRefusal::NoQuorum));
        two.recover();

        // The old members return, and have a quorum of their own.
        [&mut one, &mut three].into_iter().for_each(ControlPlane::boot);
        assert!(one.await_health(&[Healthy, Recovered, Healthy]).left_out);
        assert!(one.find_successors().is_empty(), "without its mark, it is like a copy from a backup");
        assert_eq!(
            [&two, &one, &three].map(ControlPlane::find_successors),
            [vec![], vec![address(2)], vec![address(2)]]
        );

        let mut moved = ControlPlane::create(&folder, 4);
        moved.node.name.clone_from(&two.node.name);
        two.move_to(&mut moved);
        assert!(one.find_successors().is_empty(), "the old etcd does not learn of the move");
        let locate = |names: &[&str]| Vec::from_iter(names.contains(&"cp-2").then(|| address(4)));
        assert_eq!(find_successors(&one.root, &one.node, locate), Ok(vec![address(4)]));
        moved.move_to(&mut two);

        one.etcd = None;
        three.recover();
        assert_eq!([&three, &two].map(ControlPlane::find_successors), [vec![], vec![address(3)]]);
        // The admin keeps the first recovery all the same.
        three.etcd = None;

        one.rejoin();
        three.rejoin();
        assert!(!three.await_health(&[Healthy; 3]).left_out);
        for machine in [&one, &two, &three] {
            assert_eq!(machine.send("/v3/kv/range", &json!({"key": "a2V5"}))["kvs"][0]["value"], "a2VwdA==");
            assert_eq!(snapshots::list_snapshots(&machine.root)[0].name, "replaced-1");
            assert!(machine.find_successors().is_empty());
        }

        // No reset follows.
        assert_eq!(leave_etcd(&three.root, &three.node), Ok(Departure::Leaves));
        three.boot();
        three.await_vote();
        three.await_health(&[Healthy; 3]);

        for machine in [&mut three, &mut two] {
            assert_eq!(leave_etcd(&machine.root, &machine.node), Ok(Departure::Leaves));
            assert!(is_left_out(&machine.root));
            machine.etcd = None;
        }
        one.send("/v3/kv/put", &json!({"key": "a2V5"}));
        assert_eq!(leave_etcd(&one.root, &one.node), Ok(Departure::OnlyVoter));
    });
}
