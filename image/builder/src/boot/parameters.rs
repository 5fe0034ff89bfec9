//! Decides which parameters each machine of `image/boot` gets.

use anyhow::{Result, anyhow, bail, ensure};
use model::console_text::ColorMode;
use model::hex::encode_hex;
use model::settings::{Role, ValidatedSettings, format_warning};
use model::sources::{SourceFiles, quote_parameter};
use model::token::{NodeRole, SECRET_LENGTH, Seed, Token};
use zeroize::Zeroizing;

use super::network::compute_node_address;

/// Secret parameters. They are passed as systemd credentials, because everyone can read `/proc/cmdline`.
const SECRET_PARAMETERS: &[&str] = &["kubeboot.token"];
/// Beginnings of the settings that a worker needs too, and does not take from its cluster.
const WORKER_SETTINGS: &[&str] = &["registry.", "http-proxy", "https-proxy", "no-proxy", "log-level"];

/// The parameters of one machine.
#[derive(Default)]
pub(super) struct MachineParameters {
    pub(super) credentials: Vec<(String, Vec<u8>)>,
    pub(super) kernel: Vec<String>,
}

/// The valid parameters of all machines.
pub struct ClusterParameters {
    /// The first machine, and then the workers.
    pub(super) machines: Vec<MachineParameters>,
    /// The cluster's fingerprint. A machine that gets its role on the console, or restores a backup, has none yet.
    pub(super) fingerprint: Option<String>,
}

impl ClusterParameters {
    /// Validates the parameters as `kubeboot check` does, so that a mistake is reported before anything is built.
    /// Prints what the first machine would not apply.
    ///
    /// # Errors
    /// Every invalid parameter, with its fix.
    pub fn prepare(given: &[String], workers: u8) -> Result<Self> {
        let ValidatedSettings { settings, mut token, warnings, .. } = split_parameters(given)?.validate()?;
        warnings.iter().for_each(|warning| eprintln!("{}", format_warning(warning, ColorMode::Plain)));
        let is_founder = settings.role.map_or(workers > 0, |role| role == Role::Init) && settings.restore.is_none();
        let mut first = given.to_vec();
        // With a seed, the fingerprint and the workers' token are known before any machine runs.
        if is_founder && token.is_none() {
            let seed = generate_seed()?;
            first.push(format!("kubeboot.token={}", *seed.to_text()));
            token = Some(Token::Seed(seed));
        }
        let join_token = token.map(|token| match token {
            Token::Seed(seed) => seed.join_token(NodeRole::Worker),
            Token::Join(token) => token,
        });
        let mut lists = Vec::new();
        if workers > 0 {
            let Some(token) = join_token.as_ref().filter(|_| is_founder) else {
                bail!("--workers starts a new cluster. Fix: leave out kubeboot.role and kubeboot.restore");
            };
            ensure!(
                !given.iter().any(|parameter| parameter.starts_with("kubeboot.node.ip=")),
                "--workers chooses the addresses of the nodes. Fix: leave out kubeboot.node.ip"
            );
            first.extend(settings.role.is_none().then(|| "kubeboot.role=init".to_owned()));
            first.extend(settings.name.is_none().then(|| format!("kubeboot.name={}", name_machine(0))));
            first.push(format!("kubeboot.node.ip={}", compute_node_address(0)));
            lists.extend((1..=workers).map(|index| list_worker_parameters(given, index, &token.to_text())));
        }
        lists.insert(0, first);
        let machines = lists.iter().map(|list| split_parameters(list)).collect::<Result<Vec<_>>>()?;
        machines.iter().try_for_each(|machine| machine.validate().map(drop))?;
        Ok(Self { machines, fingerprint: join_token.map(|token| encode_hex(token.fingerprint())) })
    }
}

/// Returns the name of a machine in a cluster with workers. The founder has the index 0.
pub(super) fn name_machine(index: u8) -> String {
    if index == 0 { "cp-1".to_owned() } else { format!("worker-{index}") }
}

fn generate_seed() -> Result<Seed> {
    let mut random = [0; SECRET_LENGTH];
    aws_lc_rs::rand::fill(&mut random).map_err(|_| anyhow!("Cannot generate a seed: the system has no randomness"))?;
    Ok(Seed::new(random))
}

fn list_worker_parameters(given: &[String], index: u8, token: &str) -> Vec<String> {
    let is_for_workers = |parameter: &&String| {
        let setting = parameter.strip_prefix("kubeboot.");
        setting.is_none_or(|setting| WORKER_SETTINGS.iter().any(|start| setting.starts_with(start)))
    };
    let own = [
        "kubeboot.role=worker".to_owned(),
        format!("kubeboot.token={token}"),
        format!("kubeboot.name={}", name_machine(index)),
        format!("kubeboot.node.ip={}", compute_node_address(index)),
        format!("kubeboot.join={}", compute_node_address(0)),
    ];
    given.iter().filter(is_for_workers).cloned().chain(own).collect()
}

impl MachineParameters {
    fn validate(&self) -> Result<ValidatedSettings> {
        let mut sources = SourceFiles::default();
        self.credentials.iter().for_each(|(name, value)| sources.add_file(name, Zeroizing::new(value.clone())));
        sources.add_parameters(self.kernel.join(" ").as_bytes());
        sources.validate().map_err(|report| anyhow!("{}", report.render(ColorMode::Plain).trim_end()))
    }
}

/// Separates secret parameters, which become credentials, from the others.
fn split_parameters(parameters: &[String]) -> Result<MachineParameters> {
    let mut machine = MachineParameters::default();
    for parameter in parameters {
        let (key, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        if key.is_empty() || key.contains(char::is_whitespace) {
            bail!("{parameter:?} is not a parameter. Expected KEY=VALUE, such as kubeboot.role=init");
        }
        if SECRET_PARAMETERS.contains(&key) {
            machine.credentials.push((key.to_owned(), value.as_bytes().to_vec()));
        } else {
            machine.kernel.push(quote_parameter(parameter));
        }
    }
    Ok(machine)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prepare(line: &str, workers: u8) -> Result<ClusterParameters> {
        ClusterParameters::prepare(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>(), workers)
    }

    #[test]
    fn token_is_passed_as_a_credential() {
        let parameters =
            ["kubeboot.role=init", "kubeboot.token=kb1s-x", "kubeboot.name=a b", "debug"].map(str::to_owned);
        let machine = split_parameters(&parameters).unwrap();
        assert_eq!(machine.credentials, [("kubeboot.token".to_owned(), b"kb1s-x".to_vec())]);
        assert_eq!(machine.kernel, ["kubeboot.role=init", "kubeboot.name=\"a b\"", "debug"]);
    }

    #[test]
    fn invalid_setting_is_rejected_before_the_boot() {
        for good in
            ["kubeboot.role=init", "kubeboot.role=worker", "kubeboot.reset=00112233", "debug", "kubeboot.name=a-b"]
        {
            assert_eq!(prepare(good, 0).unwrap().machines[0].kernel, [good]);
        }
        for (bad, workers, fix) in [
            ("kubeboot.rol=init", 0, "write kubeboot.role"),
            ("kubeboot.role=inti", 0, "correct or remove kubeboot.role"),
            ("=x", 0, "Expected KEY=VALUE"),
            ("kubeboot.role=worker", 1, "leave out kubeboot.role"),
            ("kubeboot.node.ip=10.0.2.15", 1, "leave out kubeboot.node.ip"),
        ] {
            assert!(prepare(bad, workers).err().unwrap().to_string().contains(fix), "{bad}");
        }
    }

    #[test]
    fn workers_get_the_token_of_the_founders_seed() {
        let own_seed = format!("kubeboot.role=init kubeboot.token={}", *Seed::new([7; SECRET_LENGTH]).to_text());
        for line in ["", &own_seed] {
            let cluster = prepare(line, 2).unwrap();
            let founder = cluster.machines[0].validate().unwrap();
            assert_eq!((founder.settings.role, cluster.machines[0].credentials.len()), (Some(Role::Init), 1));
            let Some(Token::Seed(seed)) = founder.token else { panic!("the founder has no seed") };
            let token = seed.join_token(NodeRole::Worker);
            assert_eq!(cluster.machines[2].credentials[0].1, token.to_text().as_bytes());
            assert_eq!(cluster.fingerprint, Some(encode_hex(token.fingerprint())));
        }
    }

    #[test]
    fn workers_share_the_proxy_and_not_the_name() {
        let cluster = prepare("kubeboot.name=first kubeboot.http-proxy=http://proxy.example:3128 debug", 1).unwrap();
        assert_eq!(cluster.machines[0].validate().unwrap().settings.name.as_deref(), Some("first"));
        assert_eq!(
            cluster.machines[1].kernel.join(" "),
            "kubeboot.http-proxy=http://proxy.example:3128 debug kubeboot.role=worker kubeboot.name=worker-1 \
             kubeboot.node.ip=192.0.2.11 kubeboot.join=192.0.2.10"
        );
    }

    #[test]
    fn machine_without_a_role_gets_no_seed() {
        let cluster = prepare("", 0).unwrap();
        assert!(cluster.machines[0].credentials.is_empty() && cluster.fingerprint.is_none());
    }
}
