//! `kubeboot check`: shows what a boot would make of settings. Works on any machine, without root, and changes nothing.

use model::console_text::{ColorMode, ErrorReport, format_warning};
use model::exit::Exit;
use model::settings::Role;
use model::settings::description::{DescribedSetting, describe_given_settings};
use model::sources::REJECTED_STATE;
use serde_json::json;

use crate::boot::{AddressWait, BootReporter, CommandError, EffectiveConfig, check_role, download_remote_files};
use crate::cli::OutputFormat;
use crate::cli::output::{self, print_json, print_text};
use crate::host::machine::sources;
use crate::host::root::SystemRoot;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    kubeboot check user-data                               one file\n  \
    kubeboot check user-data network-config kubeboot.token  all files of a machine\n  \
    kubeboot check seed/                                   a folder with the files of a NoCloud or ConfigDrive volume\n  \
    kubeboot check worker.yaml kubeboot.role=worker        with kernel parameters\n  \
    terraform output -raw user_data | kubeboot check -     standard input\n\n\
    The name says what a file holds: network-config, meta-data, vendor-data, cmdline (a kernel command line), the\n\
    credentials kubeboot.role, kubeboot.token and kubeboot.config, and the image's kubeboot.toml. Any other file is\n\
    user-data.\n\n\
    Exits as the boot would: with 2 if something is wrong, and with 6 if nothing gives a role.")]
pub struct Args {
    /// Everything that one machine gets: files, folders with the files of a volume, kernel parameters
    #[arg(value_name = "FILE|VOLUME|KEY=VALUE", required = true)]
    sources: Vec<String>,
    /// Don't download the remote files of an Ignition config
    #[arg(long)]
    offline: bool,
    /// Output format
    #[arg(long, short, value_enum, default_value_t)]
    output: OutputFormat,
}

pub fn run(args: &Args) -> Exit {
    output::finish_command("check", args.output, check_sources(args))
}

fn check_sources(args: &Args) -> Result<Exit, CommandError> {
    let mut sources = sources::read_named_sources(&args.sources).into_sources();
    if !args.offline {
        download_remote_files(
            &SystemRoot::host(),
            &mut BootReporter::silent("check"),
            &mut sources,
            AddressWait::None,
        )?;
    }
    let validated =
        model::sources::check_sources(&sources).map_err(|report| CommandError { exit: Exit::BadInput, report })?;
    let (settings, warnings) = (describe_given_settings(&validated), validated.warnings.clone());
    let role = check_role(&EffectiveConfig::for_new_machine(validated)).map_err(|error| CommandError {
        report: ErrorReport { state: REJECTED_STATE.to_owned(), ..error.report },
        ..error
    })?;
    match args.output {
        OutputFormat::Json => {
            let notes: Vec<String> = warnings.iter().map(ToString::to_string).collect();
            print_json(&json!({"role": role, "settings": settings, "notes": notes}))?;
        }
        OutputFormat::Text => {
            let settings: String = settings.iter().map(DescribedSetting::to_line).collect();
            let notes: String =
                warnings.iter().map(|warning| format_warning(warning, ColorMode::Plain) + "\n").collect();
            print_text(&format!("{settings}{notes}{}\n", describe_role(role)))?;
        }
    }
    Ok(if role.is_some() { Exit::Success } else { Exit::NoRole })
}

fn describe_role(role: Option<Role>) -> &'static str {
    match role {
        Some(Role::Init) => "No errors. The machine would bootstrap a cluster.",
        Some(Role::ControlPlane) => "No errors. The machine would join a cluster as a control plane.",
        Some(Role::Worker) => "No errors. The machine would join a cluster as a worker.",
        None => "No errors, but no role either: the machine would ask for one on its console.",
    }
}

#[cfg(test)]
mod tests {
    use crate::cli::check::*;
    use crate::host::files::write_volatile;

    #[test]
    fn check_ends_as_the_boot_would() {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = folder.path().join(name);
            write_volatile(&path, text.as_bytes(), 0o600).unwrap();
            path.to_str().unwrap().to_owned()
        };
        let token = model::token::Seed::new(*b"kubeboot is fine").join_token(model::token::NodeRole::Worker).to_text();
        let (token, user_data) = (file("kubeboot.token", &token), file("user-data", "#cloud-config\nhostname: w-1\n"));
        let (token, user_data, volume) = (token.as_str(), user_data.as_str(), folder.path().to_str().unwrap());
        let check = |sources: &[&str]| {
            let sources = sources.iter().map(|source| (*source).to_owned()).collect();
            check_sources(&Args { sources, offline: false, output: OutputFormat::Json }).map_err(|error| {
                assert_eq!(error.report.state, REJECTED_STATE);
                error.exit
            })
        };
        assert_eq!(check(&[user_data]), Ok(Exit::NoRole));
        assert_eq!(check(&[volume, "kubeboot.role=init"]), Ok(Exit::Success));
        assert_eq!(check(&[user_data, "kubeboot.role=worker", token]), Ok(Exit::Success));
        for wrong in [
            &[user_data, "kubeboot.role=worker"][..],
            &[user_data, "kubeboot.role=control-plane", token],
            &[user_data, "kubeboot.rloe=init"],
            &["no-such-file"],
        ] {
            assert_eq!(check(wrong), Err(Exit::BadInput), "{wrong:?}");
        }
    }
}
