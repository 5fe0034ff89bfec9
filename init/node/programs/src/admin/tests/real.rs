//! Two control planes with a real etcd and a real API server, and what their certificates allow.

mod roles;

use std::process::Command;

use base::certificates::{CertificateSpec, DAY};
use base::token::{JoinToken, NodeRole};
use common::pki;
use model::kubernetes::kubeconfig;
use node::api_client::{ApiClient, RenewableApiClient};
use protocol::admin::objects::{AdminListEntry, UserListEntry};
use protocol::admin::request::Base64Bytes;
use protocol::admin::user::{self, IssuedCertificate, UserRevocation, UserRole, UserSpec};

use crate::admin::tests::*;
use crate::server::control_plane::EnrolmentServer;
use crate::server::tests::join_machine;

/// The addresses of the cluster's control planes, and what their clients need.
struct RealCluster {
    folder: TempDir,
    control_planes: [SocketAddr; 2],
    fingerprint: [u8; SECRET_LENGTH],
    admin_api: Arc<ApiClient>,
}

impl RealCluster {
    fn admin_client(&self, plane: usize, number: u8) -> AdminClient {
        let file = self.folder.path().join(format!("id-{number}"));
        std::fs::write(&file, private_key(number).as_bytes()).unwrap();
        AdminClient {
            host: self.control_planes[plane].to_string().parse().unwrap(),
            cluster_id: None,
            fingerprint: Some(self.fingerprint),
            ssh_keys: SshKeySources { identity_file: Some(file), ..SshKeySources::default() },
            known_clusters_file: self.folder.path().join("known_clusters"),
        }
    }

    fn request(&self, plane: usize, number: u8, request: &AdminRequest) -> Result<String, CommandError> {
        send_request(&self.admin_client(plane, number), request).map(|(answer, _)| answer)
    }

    fn request_json<T: serde::de::DeserializeOwned>(&self, plane: usize, number: u8, request: &AdminRequest) -> T {
        let text = self.request(plane, number, request).unwrap_or_else(|error| panic!("{request}: {error:?}"));
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    /// Has a certificate issued for a new key, and returns a client that uses it with this test's API server.
    fn issue_client(
        &self,
        plane: usize,
        spec: &CertificateSpec,
        request: impl FnOnce(Base64Bytes) -> AdminRequest,
    ) -> (IssuedCertificate, ApiClient) {
        self.issue_client_as((plane, ADA), spec, request)
    }

    fn issue_client_as(
        &self,
        (plane, number): (usize, u8),
        spec: &CertificateSpec,
        request: impl FnOnce(Base64Bytes) -> AdminRequest,
    ) -> (IssuedCertificate, ApiClient) {
        let (der, key) = pki::create_signing_request(spec).unwrap();
        let issued: IssuedCertificate = self.request_json(plane, number, &request(Base64Bytes(der)));
        let server = format!("https://127.0.0.1:{}", fixture::API_PORT);
        let (ca, certificate) = (issued.authority.as_bytes(), issued.certificate.as_bytes());
        let text = kubeconfig::render_for_user(&issued.user, Some(&server), &[], ca, certificate, key.as_bytes());
        let path = self.folder.path().join("kubeconfig");
        std::fs::write(&path, text.as_bytes()).unwrap();
        (issued, ApiClient::from_kubeconfig(&path).unwrap())
    }
}

/// Waits until the API server answers with this status; 200 means success. A new binding takes effect a moment
/// later.
fn await_status(what: &str, status: u16, request: impl Fn() -> Result<(), Option<u16>>) {
    let result = wait::wait_until(what, TEST_TIMEOUT, Duration::from_millis(50), || {
        let seen = request().err().unwrap_or(Some(200));
        if seen == Some(status) { Ok(()) } else { Err(format!("{seen:?}")) }
    });
    result.unwrap_or_else(|error| panic!("{error}"));
}

const PODS_PATH: &str = "/api/v1/namespaces/default/pods";

fn check_get(api: &ApiClient, path: &str) -> Result<(), Option<u16>> {
    api.get(path).map(drop).map_err(|error| error.status())
}

/// `ETCD=PATH KUBE_APISERVER=PATH cargo test --workspace --lib admin::tests::real -- --ignored --nocapture`
#[test]
#[ignore = "needs etcd and kube-apiserver, and half a minute"]
fn admins_manage_two_control_planes_with_a_real_api_server() {
    let program = |name: &str| PathBuf::from(std::env::var_os(name).unwrap_or_else(|| panic!("expected {name}")));
    let folder = tempfile::tempdir().unwrap();
    let root = SystemRoot::at(folder.path().join("root"));
    let mut this_node = fixture::create_founder(&root);
    this_node.settings.admin = vec![public_line(ADA, "ada")];
    let _processes =
        fixture::start_etcd_and_api_server(&root, &[program("ETCD"), program("KUBE_APISERVER")], folder.path());
    let admin_api = fixture::create_admin_client(&root);
    fixture::wait_for_api(&admin_api, folder.path());
    // The second control plane has the first one's keys, as if it had joined. Its other files are its own.
    let second = SystemRoot::at(folder.path().join("second"));
    let copied = Command::new("cp").arg("-a").arg(root.path("/")).arg(second.path("/")).status().unwrap();
    assert!(copied.success());
    let mut second_node = this_node.clone();
    second_node.settings.role = Some(configuration::settings::Role::ControlPlane);
    // Only the founder's settings name Ada. The second control plane knows her from the cluster's records.
    second_node.settings.admin.clear();
    let planes = [(&root, &this_node), (&second, &second_node)].map(|(root, this_node)| {
        Arc::new(crate::server::tests::real::open_enrolment(
            EnrolmentServer::new(
                root,
                this_node,
                Arc::new(RenewableApiClient::new(fixture::create_admin_client(root))),
                None,
            )
            .unwrap(),
        ))
    });
    planes.iter().for_each(|plane| assert_eq!((plane.prepare_objects(), plane.record_admins()), (Ok(None), Ok(()))));
    let cluster = RealCluster {
        control_planes: planes.each_ref().map(crate::server::tests::real::serve_on_loopback),
        fingerprint: compute_fingerprint(&this_node.cluster.identity_public_key()),
        folder,
        admin_api,
    };
    check_adding_and_removing_admins(&cluster);
    check_shared_tokens(&cluster);
    check_control_plane_token(&cluster, &this_node.cluster.identity_public_key());
    check_admin_kubeconfig(&cluster);
    check_user_permissions(&cluster);
    roles::check_kubeconfigs_of_roles(&cluster);

    roles::check_revocations(&cluster, &root);
}

fn check_adding_and_removing_admins(cluster: &RealCluster) {
    let add = AdminRequest::AdminAdd { key: public_line(BOB, "bob"), role: None };
    let remove = |number, allow_last| AdminRequest::AdminRemove { key: public_line(number, ""), allow_last };
    assert_eq!(cluster.request(1, BOB, &AdminRequest::AdminList {}).unwrap_err().exit, Exit::Rejected);
    assert_eq!(cluster.request_json::<Value>(0, ADA, &add)["added"], json!(true));
    assert_eq!(cluster.request_json::<Value>(1, ADA, &add)["added"], json!(false), "the other knows it already");
    let lists: [Vec<AdminListEntry>; 2] =
        [0, 1].map(|plane| cluster.request_json(plane, BOB, &AdminRequest::AdminList {}));
    let by_settings = |entry: &AdminListEntry| entry.by == "the settings of one";
    let mut known: Vec<_> = lists[0].iter().map(|entry| (entry.comment.as_str(), by_settings(entry))).collect();
    known.sort_unstable();
    assert_eq!(known, [("ada", true), ("bob", false)]);
    assert_eq!(format!("{:?}", lists[0]), format!("{:?}", lists[1]));
    assert_eq!(cluster.request_json::<Value>(1, ADA, &remove(BOB, false))["left"], json!(1));
    for plane in [0, 1] {
        assert_eq!(cluster.request(plane, BOB, &AdminRequest::AdminList {}).unwrap_err().exit, Exit::Rejected);
    }
    let error = cluster.request(0, ADA, &remove(ADA, false)).unwrap_err();
    assert!(error.exit == Exit::BadInput && error.report.reasons[0].contains("it is the last"), "{error:?}");
    assert!([0, 1].iter().all(|plane| cluster.request(*plane, ADA, &AdminRequest::AdminList {}).is_ok()));
    // At two control planes at once, each admin removes the other. One of them must remain.
    for _ in 0..10 {
        let _: Value = cluster.request_json(0, ADA, &add);
        let results: Vec<bool> = std::thread::scope(|scope| {
            let threads = [(0, ADA, BOB), (1, BOB, ADA)].map(|(plane, number, other)| {
                scope.spawn(move || cluster.request(plane, number, &remove(other, false)).is_ok())
            });
            threads.map(|thread| thread.join().unwrap()).into()
        });
        let are_admins = [ADA, BOB].map(|number| cluster.request(0, number, &AdminRequest::AdminList {}).is_ok());
        assert!(are_admins.contains(&true), "nobody is left: {results:?}");
        // The remaining admin adds the other one again.
        let (remaining, other) = if are_admins[0] { (ADA, BOB) } else { (BOB, ADA) };
        let back =
            AdminRequest::AdminAdd { key: public_line(other, if other == ADA { "ada" } else { "bob" }), role: None };
        let _: Value = cluster.request_json(0, remaining, &back);
    }
    let _: Value = cluster.request_json(0, ADA, &remove(BOB, false));
}

fn check_shared_tokens(cluster: &RealCluster) {
    let create = AdminRequest::TokenCreate {
        role: NodeRole::Worker,
        key: Base64Bytes(vec![9; 32]),
        ttl: DAY,
        uses: Some(2),
        ephemeral: false,
    };
    assert!(cluster.request_json::<Value>(0, ADA, &create)["expires"].is_string());
    assert!(
        cluster.request(1, ADA, &create).unwrap_err().report.reasons[0].contains("a token with this id exists already")
    );
    let listed = |plane| -> Vec<Value> {
        let list: Value = cluster.request_json(plane, ADA, &AdminRequest::TokenList {});
        list["tokens"].as_array().unwrap().clone()
    };
    assert_eq!(listed(0), listed(1));
    let id = listed(1).iter().find(|row| row["uses-left"] == json!(2)).unwrap()["id"].as_str().unwrap().to_owned();
    let revoke = AdminRequest::TokenRevoke { id };
    let _: Value = cluster.request_json(1, ADA, &revoke);
    assert!(listed(0).iter().all(|row| row["uses-left"] != json!(2)));
    assert!(cluster.request(0, ADA, &revoke).unwrap_err().report.reasons[0].contains("there is no token"));
}

fn check_control_plane_token(cluster: &RealCluster, identity: &[u8; 32]) {
    let token = JoinToken::new(NodeRole::ControlPlane, [11; SECRET_LENGTH], identity);
    let key = Base64Bytes(token.join_key().public_key().to_vec());
    let create =
        AdminRequest::TokenCreate { role: NodeRole::ControlPlane, key, ttl: 3600, uses: Some(1), ephemeral: false };
    let _: Value = cluster.request_json(0, ADA, &create);
    let enrolled =
        join_machine(&cluster.control_planes[1], "cp-3", 93, token).unwrap_or_else(|reason| panic!("{reason:?}"));
    assert_eq!(enrolled.grant.secrets.len(), 7);
}

fn check_admin_kubeconfig(cluster: &RealCluster) {
    // kubeadm's binding, which the add-ons create.
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
        "metadata": {"name": "kubeadm:cluster-admins"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": "kubeadm:cluster-admins"}],
    });
    cluster.admin_api.apply(&binding).unwrap();
    let (issued, api) = cluster.issue_client(0, &user::describe_admin_csr(), |certificate_request| {
        AdminRequest::Kubeconfig { certificate_request, ttl: DAY }
    });
    assert!(!issued.servers.is_empty(), "{issued:?}");
    await_status("an admin to see every secret", 200, || check_get(&api, "/api/v1/secrets"));
}

/// Adds the aggregated rules to the roles `view` and `edit`. In a cluster, the controller manager does that.
fn aggregate_role_rules(admin: &ApiClient) {
    let path = |name: &str| format!("/apis/rbac.authorization.k8s.io/v1/clusterroles/{name}");
    let mut rules = Vec::new();
    for role in ["view", "edit"] {
        let aggregated = admin.get(&path(&format!("system:aggregate-to-{role}"))).unwrap();
        rules.extend(aggregated["rules"].as_array().unwrap().clone());
        admin.merge_patch(&path(role), &json!({"rules": rules})).unwrap();
    }
}

fn check_user_permissions(cluster: &RealCluster) {
    aggregate_role_rules(&cluster.admin_api);
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "one", "namespace": "default"},
        "spec": {"automountServiceAccountToken": false, "containers": [{"name": "main", "image": "busybox"}]},
    });
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {"name": "default", "namespace": "default"}});
    cluster.admin_api.apply(&account).unwrap();
    cluster.admin_api.apply(&pod).unwrap();
    let build_spec = |name: &str, role, namespace: Option<&str>| UserSpec {
        name: name.to_owned(),
        groups: vec!["dev".to_owned()],
        ttl: DAY,
        role,
        namespace: namespace.map(str::to_owned),
        allow_reserved: false,
    };
    let create_user = |plane, user: UserSpec| {
        let spec = user.certificate_spec();
        cluster
            .issue_client(plane, &spec, |certificate_request| AdminRequest::UserCreate { user, certificate_request })
            .1
    };
    let delete = |api: &ApiClient, path: &str| api.delete(path).map(drop).map_err(|error| error.status());
    let bob = create_user(0, build_spec("bob", UserRole::View, None));
    await_status("bob to see pods", 200, || check_get(&bob, PODS_PATH));
    for forbidden in ["/api/v1/secrets", "/api/v1/nodes"] {
        assert_eq!(check_get(&bob, forbidden), Err(Some(403)), "{forbidden}");
    }
    assert_eq!(delete(&bob, &format!("{PODS_PATH}/one")), Err(Some(403)));
    // By a request to the other control plane, Bob gets more rights in one namespace and loses those outside it.
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}});
    cluster.admin_api.apply(&namespace).unwrap();
    let bob = create_user(1, build_spec("bob", UserRole::Edit, Some("shop")));
    await_status("bob to see pods in the shop", 200, || check_get(&bob, "/api/v1/namespaces/shop/pods"));
    await_status("bob to see no pods elsewhere", 403, || check_get(&bob, PODS_PATH));
    assert_eq!(delete(&bob, "/api/v1/namespaces/shop/pods/none"), Ok(()));
    let eve = create_user(1, build_spec("eve", UserRole::ClusterAdmin, None));
    await_status("eve to see everything", 200, || check_get(&eve, "/api/v1/secrets"));

    let lists: [Vec<UserListEntry>; 2] =
        [0, 1].map(|plane| cluster.request_json(plane, ADA, &AdminRequest::UserList {}));
    assert_eq!(format!("{:?}", lists[0]), format!("{:?}", lists[1]));
    assert_eq!(
        lists[0].iter().map(|user| (user.role, user.revoked)).collect::<Vec<_>>(),
        [(UserRole::Edit, false), (UserRole::ClusterAdmin, false)]
    );
    let revoke = |name: &str| AdminRequest::UserRevoke { name: name.to_owned() };
    let revoked: UserRevocation = cluster.request_json(0, ADA, &revoke("bob"));
    assert!(revoked.deleted_bindings.len() == 1 && revoked.remaining_bindings.is_empty(), "{revoked:?}");
    await_status("bob to be rejected", 403, || check_get(&bob, "/api/v1/namespaces/shop/pods"));
    let _: UserRevocation = cluster.request_json(1, ADA, &revoke("eve"));
    await_status("eve to be rejected", 403, || check_get(&eve, "/api/v1/secrets"));
    let users: Vec<UserListEntry> = cluster.request_json(1, ADA, &AdminRequest::UserList {});
    assert!(users.iter().all(|user| user.revoked), "{users:?}");
    // The pod that Bob could not delete still exists.
    assert!(cluster.admin_api.get(&format!("{PODS_PATH}/one")).is_ok());
}
