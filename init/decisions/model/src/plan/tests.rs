//! Plans for machines whose files are in memory: complete ones, and ones on which a file is missing or wrong.

use std::collections::BTreeMap;

use base::certificates::sample::TestAuthority;
use base::certificates::shared_keys::{SERVICE_ACCOUNT_KEY, SERVICE_ACCOUNT_PUBLIC_KEY};
use base::certificates::{CertificateFiles, DAY, UnixSeconds, Validity, ValidityState};
use base::paths;
use base::records::{ApiEndpoints, ClusterRecord};
use base::token::{NodeRole, Seed};
use configuration::settings::pinned::PinnedSettings;
use rcgen::{KeyPair, PKCS_ED25519, PublicKeyData};

use crate::cluster_records::NodeRecord;
use crate::cluster_records::statement::NodeStatement;
use crate::etcd::Membership;
use crate::facts::Fact;
use crate::kubernetes::{self, encryption, kubeconfig, sample};
use crate::plan::joined_node_spec::RenewalScope::{Unusable, UnusableOrDue};
use crate::plan::joined_node_spec::{RenewalScope, WORKER_AUTHORITIES, plan_joined_node};
use crate::plan::observed_files::EtcdDataSize;
use crate::plan::*;

const NOW: UnixSeconds = 1_800_000_000;
const ADMIN_KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIFtyLNW11EJMUPiwRcHaaW9KjV8Vl09jxBNwH+DyAUnb";
/// The seed with which [`Machine::bootstrapped`] was bootstrapped.
const OWN_SEED: [u8; 16] = [7; 16];
/// The seed from which the tests of workers derive the cluster's identity key.
const IDENTITY_SEED: [u8; 16] = [9; 16];
const CLUSTER_ID: [u8; 16] = [1; 16];

/// A worker uses only the node identity of the `spec`.
#[derive(Clone)]
struct Machine {
    spec: ControlPlaneSpec,
    files: ObservedFiles,
}

impl Machine {
    fn empty() -> Self {
        let mut settings = sample::settings();
        settings.admin = vec![ADMIN_KEY.into()];
        let pinned = PinnedSettings { format: 1, settings: settings.clone(), origins: BTreeMap::new() };
        let pinned_settings = pinned.to_json();
        let spec = ControlPlaneSpec { settings, node: sample::node(), given_bootstrap_key: None, pinned_settings };
        Machine { spec, files: ObservedFiles::default() }
    }

    /// Returns a founder whose files are complete, and on which etcd has never run.
    fn bootstrapped() -> Self {
        let mut machine = Machine::empty();
        let steps = plan_control_plane(&machine.spec, &machine.files, NOW).unwrap();
        let signers = BTreeMap::from(CertificateAuthority::ALL.map(|it| (it, TestAuthority::new(it, NOW))));
        let (seed, identity) = (Seed::new(OWN_SEED), KeyPair::generate_for(&PKCS_ED25519).unwrap());
        for step in steps {
            machine = match step {
                PlanStep::Directory { path, mode } => machine.with_entry(&path, ObservedEntry::Directory { mode }),
                PlanStep::Write { path, contents, .. } => machine.with(&path, contents),
                PlanStep::Seed => machine.with(paths::SEED, seed.to_text()),
                PlanStep::Identity => machine.with(paths::IDENTITY_KEY, identity.serialize_pem()),
                PlanStep::Cluster => {
                    machine.with(paths::BOOTSTRAP_TOKENS, "").with_record(identity.public_key_raw().try_into().unwrap())
                }
                PlanStep::Authority { authority, .. } => machine
                    .with(authority.certificate_path(), &signers[&authority].certificate)
                    .with(authority.key_path(), signers[&authority].private_key()),
                PlanStep::ServiceAccountKey { .. } => {
                    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
                    let machine = machine.with(SERVICE_ACCOUNT_KEY, key.serialize_pem());
                    machine.with(SERVICE_ACCOUNT_PUBLIC_KEY, key.public_key_pem())
                }
                PlanStep::EncryptionKey { .. } => {
                    machine.with(paths::ENCRYPTION_CONFIG, encryption::render_config(&[3; 32]))
                }
                PlanStep::Issue { leaf, spec, .. } => machine.with_leaf(leaf, &spec, &signers[&spec.authority]),
                PlanStep::AdminCertificate { public_key: key, .. } => {
                    let spec = key.certificate_spec();
                    machine.with(&key.certificate_path(), signers[&spec.authority].issue(&spec, &key.spki))
                }
                _ => machine,
            };
        }
        machine
    }

    /// Returns a worker that joined at [`NOW`].
    fn joined() -> Self {
        let (mut machine, spec) = (Machine::empty(), JoinedNodeSpec { node: sample::node() });
        for step in plan_joined_node(&spec, &machine.files, NOW, Unusable).unwrap() {
            machine = match step {
                PlanStep::Directory { path, mode } => machine.with_entry(&path, ObservedEntry::Directory { mode }),
                PlanStep::Write { path, contents, .. } => machine.with(&path, contents),
                PlanStep::PinSettings { .. } => machine.with(paths::PINNED_SETTINGS, &machine.spec.pinned_settings),
                _ => machine,
            };
        }
        let node_key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        let signers = BTreeMap::from(WORKER_AUTHORITIES.map(|it| (it, TestAuthority::new(it, NOW))));
        for (leaf, spec) in spec.leaves(node_key.public_key_raw().try_into().unwrap()) {
            let signer = &signers[&spec.authority];
            machine =
                machine.with(spec.authority.certificate_path(), &signer.certificate).with_leaf(leaf, &spec, signer);
        }
        machine
            .with(paths::NODE_KEY, node_key.serialize_pem())
            .with(paths::API_ENDPOINTS, ApiEndpoints::new([([192, 0, 2, 1], 6443).into()]).to_json())
            .with_record(&Seed::new(IDENTITY_SEED).bootstrap_key().public_key())
            .with_statement("one", NOW, IDENTITY_SEED)
    }

    fn with_record(&self, identity_key: &[u8; 32]) -> Self {
        let key = Seed::new(OWN_SEED).bootstrap_key();
        let mut record = ClusterRecord::new_unsigned(CLUSTER_ID, NOW, &key.public_key(), identity_key);
        record.set_signature(&key.sign(&record.signed_bytes()));
        self.with(paths::CLUSTER_RECORD, record.to_json())
    }

    fn with_statement(&self, name: &str, issued_at: UnixSeconds, signer: [u8; 16]) -> Self {
        let public_key =
            file_checks::read_ed25519_public_key(&self.files, paths::NODE_KEY).unwrap().try_into().unwrap();
        let node =
            NodeRecord { name: name.into(), role: NodeRole::Worker, public_key, address: self.spec.node.address };
        let statement = NodeStatement::issue(&CLUSTER_ID, &node, issued_at, &Seed::new(signer).bootstrap_key());
        self.with(paths::WORKER_STATEMENT, statement.encode_file().unwrap())
    }

    fn with_mode(&self, path: &str, mode: u32) -> Self {
        self.with_entry(
            path,
            ObservedEntry::File { mode, contents: self.files.contents(path).unwrap().to_vec().into() },
        )
    }

    fn with_leaf(&self, leaf: LeafCertificate, spec: &CertificateSpec, signer: &TestAuthority) -> Self {
        let pair = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let (public, private) = (signer.issue(spec, &pair.subject_public_key_info()), pair.serialize_pem());
        match leaf.files() {
            CertificateFiles::Pair { certificate, key } => self.with(certificate, public).with(key, private),
            CertificateFiles::Combined { path } => self.with(path, public + &private),
            CertificateFiles::Kubeconfig { path } => {
                let server = kubernetes::format_api_server_url(self.spec.node.address);
                let [ca, certificate, key] = [&signer.certificate, &public, &private].map(String::as_bytes);
                self.with(path, kubeconfig::render_with_embedded_credentials(leaf, &server, ca, certificate, key))
            }
        }
    }

    fn with_entry(&self, path: &str, entry: ObservedEntry) -> Self {
        let mut machine = self.clone();
        machine.files.insert(path, entry);
        machine
    }

    fn with(&self, path: &str, contents: impl AsRef<[u8]>) -> Self {
        self.with_entry(path, ObservedEntry::File { mode: 0o600, contents: contents.as_ref().to_vec().into() })
    }

    fn without(&self, path: &str) -> Self {
        self.with_entry(path, ObservedEntry::Missing)
    }

    fn with_given_seed(&self, seed: [u8; 16]) -> Self {
        let mut machine = self.clone();
        machine.spec.given_bootstrap_key = Some(Seed::new(seed).bootstrap_key().public_key());
        machine
    }

    fn with_etcd_data(&self, database: u64, wal: u64) -> Self {
        let mut machine = self.with_entry(paths::ETCD_MEMBER, ObservedEntry::Directory { mode: 0o700 });
        machine.files.set_etcd(EtcdDataSize { database: Fact::Known(database), wal: Fact::Known(wal) });
        machine
    }

    fn plan(&self) -> Result<Vec<String>, StateError> {
        plan_control_plane(&self.spec, &self.files, NOW).map(describe_steps)
    }

    fn plan_worker(&self, now: UnixSeconds, scope: RenewalScope) -> Result<Vec<String>, StateError> {
        plan_joined_node(&JoinedNodeSpec { node: self.spec.node.clone() }, &self.files, now, scope).map(describe_steps)
    }
}

/// Returns the steps with their reasons, except for flushes.
fn describe_steps(steps: Vec<PlanStep>) -> Vec<String> {
    let describe = |step: &PlanStep| match step.reason() {
        "" => step.to_string(),
        reason => format!("{step}: {reason}"),
    };
    steps.iter().filter(|step| **step != PlanStep::Flush).map(describe).collect()
}

#[test]
fn complete_control_plane_is_observed_and_has_an_empty_plan() {
    let machine = Machine::bootstrapped();
    assert_eq!(plan_control_plane(&machine.spec, &machine.files, NOW), Ok(vec![]));
    let observed_paths = machine.spec.observed_paths();
    for path in machine.files.existing_paths().chain([paths::ETCD_MEMBER]) {
        assert!(observed_paths.contains(&path.to_owned()), "{path}");
    }
}

#[test]
fn every_role_looks_for_leftover_temp_files() {
    let temp_file = "/var/lib/kubeboot/.node.json.kubeboot-new".to_owned();
    assert!(Machine::empty().spec.observed_paths().contains(&temp_file));
    assert!(JoinedNodeSpec { node: sample::node() }.observed_paths().contains(&temp_file));
}

#[test]
fn replaceable_file_is_repaired_in_one_step_with_the_reason() {
    let (machine, other_key) =
        (Machine::bootstrapped(), KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let cases = [
        (machine.with("/etc/.a.kubeboot-new", ""), "remove /etc/.a.kubeboot-new: left half written by a power cut"),
        (machine.without(kubeconfig::KUBELET_PATH), "write /etc/kubernetes/kubelet.conf: missing"),
        (
            machine.with(kubeconfig::KUBELET_PATH, ""),
            "write /etc/kubernetes/kubelet.conf: it differs from what it should be",
        ),
        (machine.without("/etc/kubernetes/admin.conf"), "issue certificate admin.conf: missing"),
        (
            machine.with("/etc/kubernetes/pki/apiserver.key", other_key.serialize_pem()),
            "issue certificate apiserver: its key is another certificate's",
        ),
        (machine.without(SERVICE_ACCOUNT_PUBLIC_KEY), "write the ServiceAccount public key: missing"),
        (
            machine.with(SERVICE_ACCOUNT_PUBLIC_KEY, other_key.public_key_pem()),
            "write the ServiceAccount public key: its key is another certificate's",
        ),
        (
            machine.with("/var/lib/kubeboot/admin/former.crt", ""),
            "remove /var/lib/kubeboot/admin/former.crt: the settings no longer name this admin",
        ),
    ];
    for (machine, step) in cases {
        assert_eq!(machine.plan().unwrap(), [step]);
    }
}

#[test]
fn admin_certificate_for_another_key_is_issued_again() {
    let (machine, key) = (Machine::bootstrapped(), AdminKey::parse(ADMIN_KEY).unwrap());
    let other = machine.files.contents("/etc/kubernetes/pki/apiserver.crt").unwrap();
    assert_eq!(
        machine.with(&key.certificate_path(), other).plan().unwrap(),
        [format!("issue a certificate for admin {key}: its key is another certificate's")]
    );
}

#[test]
fn key_that_others_can_read_gets_mode_0600() {
    let machine = Machine::bootstrapped();
    for path in [CertificateAuthority::Etcd.key_path(), SERVICE_ACCOUNT_KEY, paths::ENCRYPTION_CONFIG] {
        assert_eq!(machine.with_mode(path, 0o644).plan().unwrap(), [format!("mode 0600 for {path}")]);
    }
}

#[test]
fn only_directories_of_kubeboot_get_their_mode_back() {
    let open = || ObservedEntry::Directory { mode: 0o777 };
    let machine = Machine::bootstrapped().with_entry(paths::KUBELET, open()).with_entry(paths::STATE, open());
    assert_eq!(machine.plan().unwrap(), ["directory /var/lib/kubeboot, mode 0700"]);
}

#[test]
fn api_server_is_certified_for_the_first_service_address() {
    assert_eq!(Machine::empty().spec.subject().service_address.to_string(), "10.96.0.1");
}

#[test]
fn lost_irreplaceable_file_stops_a_bootstrapped_machine() {
    let machine = Machine::bootstrapped().with_etcd_data(1 << 20, 1 << 20);
    let irreplaceable_paths = [
        paths::NODE_IDENTITY,
        paths::CLUSTER_RECORD,
        paths::IDENTITY_KEY,
        paths::PINNED_SETTINGS,
        CertificateAuthority::Etcd.key_path(),
        CertificateAuthority::Etcd.certificate_path(),
        SERVICE_ACCOUNT_KEY,
        paths::ENCRYPTION_CONFIG,
    ];
    for lost_path in irreplaceable_paths {
        for damaged in [machine.without(lost_path), machine.with(lost_path, "damaged")] {
            let plan = damaged.plan();
            assert!(matches!(&plan, Err(StateError::Irreplaceable { path, .. }) if path == lost_path), "{plan:?}");
        }
    }
    let other_key = KeyPair::generate_for(&PKCS_ED25519).unwrap().serialize_pem();
    let error = machine.with(paths::IDENTITY_KEY, other_key).plan().unwrap_err();
    assert!(error.to_string().contains("(the cluster's identity key) is its key is another"), "{error}");
}

#[test]
fn ready_node_or_voter_needs_both_parts_of_the_etcd_data() {
    let machine = Machine::bootstrapped();
    let learner = Membership::new_learner(7, "one", "https://192.0.2.10:2380", &[]);
    assert_eq!(machine.with(paths::ETCD_MEMBERSHIP, learner.to_json()).plan(), Ok(vec![]));
    let voter = machine.with(paths::ETCD_MEMBERSHIP, learner.promoted().to_json());
    for in_use in [machine.with(paths::WAS_READY, ""), voter] {
        assert_eq!(in_use.with_etcd_data(1, 1).plan(), Ok(vec![]));
        for (damaged, lost_path) in [(in_use.with_etcd_data(1, 0), paths::ETCD_WAL), (in_use, paths::ETCD_DATABASE)] {
            let plan = damaged.plan();
            assert!(matches!(&plan, Err(StateError::EtcdDataMissing { path, .. }) if path == lost_path), "{plan:?}");
        }
    }
}

#[test]
fn machine_without_files_has_no_etcd_data() {
    assert_eq!(ObservedFiles::default().etcd(), &EtcdDataSize { database: Fact::Known(0), wal: Fact::Known(0) });
}

#[test]
fn only_empty_etcd_data_of_the_founder_is_removed() {
    let machine = Machine::bootstrapped();
    let removal = "remove /var/lib/etcd/member: a power cut interrupted etcd's first start, and it holds no data yet";
    for (database, wal) in [(0, 0), (65536, 4096)] {
        assert_eq!(machine.with_etcd_data(database, wal).plan().unwrap(), [removal]);
    }
    let learner = Membership::new_learner(7, "one", "https://192.0.2.10:2380", &[]);
    let joined = machine.with(paths::ETCD_MEMBERSHIP, learner.to_json());
    for kept in [machine.with_etcd_data(65537, 0), machine.with_etcd_data(0, 4097), joined.with_etcd_data(0, 0)] {
        assert_eq!(kept.plan(), Ok(vec![]));
    }
}

#[test]
fn interrupted_bootstrap_continues_with_the_latest_seed() {
    const SEED: &str = "generate the cluster's seed";
    const REMOVE_SEED: &str = "remove /var/lib/kubeboot/seed: the admin has given another seed since";
    const IDENTITY: &str = "generate the cluster's identity key";
    const RECORD: &str = "create the cluster's record: its id and signed identity key";
    const PIN: &str = "write /var/lib/kubeboot/settings.json: first success";
    let complete = Machine::bootstrapped();
    let with_record = complete.without(paths::PINNED_SETTINGS);
    let with_seed = with_record.without(paths::CLUSTER_RECORD);
    let cases: [(Machine, &[&str]); 10] = [
        (with_seed.without(paths::SEED), &[SEED, RECORD, PIN]),
        (with_seed.with(paths::SEED, "damaged"), &[SEED, RECORD, PIN]),
        (with_seed.without(paths::SEED).with_given_seed([8; 16]), &[RECORD, PIN]),
        (with_seed.with_given_seed([8; 16]), &[REMOVE_SEED, RECORD, PIN]),
        (with_seed.without(paths::IDENTITY_KEY), &[IDENTITY, RECORD, PIN]),
        (with_seed, &[RECORD, PIN]),
        (with_record.without(paths::SEED), &[PIN]),
        (with_record.with_given_seed(OWN_SEED), &[PIN]),
        (with_record.with_given_seed([8; 16]), &[REMOVE_SEED, RECORD, PIN]),
        (complete.with_given_seed([8; 16]), &[]),
    ];
    for (row, (machine, steps)) in cases.into_iter().enumerate() {
        assert_eq!(machine.plan().unwrap(), steps, "row {row}");
    }
}

#[test]
fn record_without_tokens_is_an_interrupted_join_until_pinned() {
    let joined = Machine::bootstrapped().without(paths::BOOTSTRAP_TOKENS);
    assert_eq!(joined.plan(), Ok(vec![]));
    let path = paths::CLUSTER_RECORD.to_owned();
    assert_eq!(joined.without(paths::PINNED_SETTINGS).plan(), Err(StateError::JoinInterrupted { path }));
}

#[test]
fn certificate_lists_give_renewal_dates_only_for_leaves() {
    let Machine { spec, files } = Machine::bootstrapped();
    let lists =
        [(list_control_plane_certificates(&spec, &files, NOW), 4, 20), (list_worker_certificates(&files, NOW), 2, 6)];
    for (list, authorities, length) in lists {
        assert_eq!(list.len(), length);
        for (index, status) in list.iter().enumerate() {
            let is_authority = index < authorities;
            assert_eq!((status.authority, status.renew_at.is_none()), (is_authority, is_authority), "{status:?}");
            assert_eq!(status.standing, Some(ValidityState::Good), "{status:?}");
        }
        assert_eq!(list[authorities].validity, Some(Validity::starting(NOW, 7 * DAY)));
    }
}

#[test]
fn complete_worker_is_observed_and_has_an_empty_plan() {
    let machine = Machine::joined();
    assert_eq!(machine.plan_worker(NOW, UnusableOrDue), Ok(vec![]));
    let observed_paths = JoinedNodeSpec { node: sample::node() }.observed_paths();
    for path in machine.files.existing_paths() {
        assert!(observed_paths.contains(&path.to_owned()), "{path}");
    }
}

#[test]
fn node_key_that_others_can_read_gets_mode_0600() {
    let plan = Machine::joined().with_mode(paths::NODE_KEY, 0o644).plan_worker(NOW, Unusable);
    assert_eq!(plan.unwrap(), ["mode 0600 for /var/lib/kubeboot/node.key"]);
}

#[test]
fn worker_stops_without_its_name_its_key_or_its_cluster() {
    let machine = Machine::joined();
    for lost_path in [paths::NODE_IDENTITY, paths::NODE_KEY, paths::CLUSTER_RECORD] {
        for damaged in [machine.without(lost_path), machine.with(lost_path, "damaged")] {
            let plan = damaged.plan_worker(NOW, Unusable);
            assert!(matches!(&plan, Err(StateError::LostNodeIdentity { path, .. }) if path == lost_path), "{plan:?}");
        }
    }
}

#[test]
fn worker_may_change_its_address_but_not_its_name() {
    let mut machine = Machine::joined();
    machine.spec.node.address = [192, 0, 2, 77].into();
    let steps = [
        "write /var/lib/kubeboot/node.json: the node's address changes from 192.0.2.10 to 192.0.2.77",
        "ask a control plane for certificates again: kubelet-serving: its list of names differs from what it should be",
    ];
    assert_eq!(machine.plan_worker(NOW, Unusable).unwrap(), steps);
    machine.spec.node.name = "two".into();
    assert!(matches!(machine.plan_worker(NOW, Unusable), Err(StateError::LostNodeIdentity { .. })));
}

#[test]
fn clock_before_the_authorities_stops_every_role() {
    let (Machine { spec, files }, now) = (Machine::bootstrapped(), NOW - 2 * DAY);
    assert!(matches!(plan_control_plane(&spec, &files, now), Err(StateError::ClockBehind { .. })));
    assert!(matches!(Machine::joined().plan_worker(now, Unusable), Err(StateError::ClockBehind { .. })));
}

#[test]
fn only_the_agent_replaces_a_bad_statement() {
    let machine = Machine::joined();
    let cases = [
        (machine.without(paths::WORKER_STATEMENT), "missing"),
        (machine.with(paths::WORKER_STATEMENT, ""), "unreadable: "),
        (machine.with_statement("two", NOW, IDENTITY_SEED), "its key is another certificate's"),
        (machine.with_statement("one", NOW, [8; 16]), "its signature differs from what it should be"),
        (machine.with_statement("one", NOW + 2 * DAY, IDENTITY_SEED), "not valid yet by this clock"),
        (machine.with_statement("one", NOW - 6 * DAY, IDENTITY_SEED), "due for renewal"),
        (machine.with_statement("one", NOW - 8 * DAY, IDENTITY_SEED), "expired"),
    ];
    for (machine, problem) in cases {
        assert_eq!(machine.plan_worker(NOW, Unusable), Ok(vec![]), "{problem}");
        let steps = machine.plan_worker(NOW, UnusableOrDue).unwrap();
        let reason = format!("a new statement about this node: {}: {problem}", paths::WORKER_STATEMENT);
        assert!(matches!(&steps[..], [step] if step.contains(&reason)), "{problem}: {steps:?}");
    }
}

#[test]
fn certificate_names_the_floating_address_and_without_kube_proxy_the_balancer() {
    let mut spec = Machine::empty().spec;
    assert!(spec.subject().extra_sans.is_empty());
    spec.settings.api.address = "192.0.2.9".parse().ok();
    spec.settings.proxy_mode = configuration::settings::KubeProxyMode::None;
    assert_eq!(spec.subject().extra_sans, ["192.0.2.9", "127.0.0.1"]);
}
