//! Mistakes in each source of settings. The error on the console and the report channel names the key, the source and
//! the closest valid key.

use anyhow::Result;

use crate::machine::{MachineSpec, Volume, report_channel};
use crate::scenario::{ONE_MACHINE, OUTPUT_TIMEOUT, Scenario, Schedule, TestEnvironment, check_contains};
use crate::volumes::{self, VolumeFormat};

/// The scenarios of this file.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "A mistake on the kernel command line is reported",
        requirements: ONE_MACHINE,
        schedule: Schedule::Extra(1),
        run: check_command_line_mistake,
    },
    Scenario {
        name: "A mistake in a credential is reported",
        requirements: ONE_MACHINE,
        schedule: Schedule::Extra(1),
        run: check_credential_mistake,
    },
    Scenario {
        name: "A mistake in a cloud-config is reported",
        requirements: ONE_MACHINE,
        schedule: Schedule::Extra(1),
        run: check_cloud_config_mistake,
    },
    Scenario {
        name: "A mistake in user-data as TOML is reported",
        requirements: ONE_MACHINE,
        schedule: Schedule::Extra(1),
        run: check_toml_mistake,
    },
    Scenario {
        name: "An invalid node name is reported",
        requirements: ONE_MACHINE,
        schedule: Schedule::Extra(1),
        run: check_invalid_node_name,
    },
    Scenario {
        name: "User-data in an unknown format is reported",
        requirements: ONE_MACHINE,
        schedule: Schedule::Extra(1),
        run: check_unknown_user_data,
    },
];

fn check_command_line_mistake(env: &mut TestEnvironment) -> Result<()> {
    check_mistake_is_reported(env, &["kubeboot.rolle", "kernel command line", "role"], |_, spec| {
        spec.kernel_parameters.push("kubeboot.rolle=init".into());
        Ok(())
    })
}

fn check_invalid_node_name(env: &mut TestEnvironment) -> Result<()> {
    check_mistake_is_reported(env, &["Not_Valid", "kernel command line"], |_, spec| {
        spec.kernel_parameters.extend(["kubeboot.role=init", "kubeboot.name=Not_Valid"].map(str::to_owned));
        Ok(())
    })
}

fn check_credential_mistake(env: &mut TestEnvironment) -> Result<()> {
    check_mistake_is_reported(env, &["cluster.pod-cdir", "credential", "cluster.pod-cidr"], |_, spec| {
        spec.credentials.push(("kubeboot.role".into(), b"init".to_vec()));
        spec.credentials.push(("kubeboot.config".into(), b"[cluster]\npod-cdir = \"10.0.0.0/16\"\n".to_vec()));
        Ok(())
    })
}

fn check_cloud_config_mistake(env: &mut TestEnvironment) -> Result<()> {
    check_user_data_mistake(
        env,
        "#cloud-config\nkubeboot:\n  role: init\n  nmae: a\n",
        &["nmae", "CIDATA", "line 4", "name"],
    )
}

fn check_toml_mistake(env: &mut TestEnvironment) -> Result<()> {
    check_user_data_mistake(env, "#kubeboot\nrole = \"inti\"\n", &["inti", "role", "init"])
}

fn check_unknown_user_data(env: &mut TestEnvironment) -> Result<()> {
    check_user_data_mistake(env, "#!/bin/sh\necho hello\n", &["user-data", "#cloud-config"])
}

fn check_user_data_mistake(env: &mut TestEnvironment, text: &str, parts: &[&str]) -> Result<()> {
    check_mistake_is_reported(env, parts, |env, spec| {
        let files = [("user-data", text), ("meta-data", "instance-id: a-test\n")];
        let volume = volumes::create_user_data_volume(&env.folder, VolumeFormat::Vfat, "cidata", &files)?;
        spec.volumes.push(Volume::read_only(volume));
        Ok(())
    })
}

/// Boots a machine with a mistake in its settings, and checks that the message contains these parts, on the
/// console and on the report channel.
fn check_mistake_is_reported(
    env: &mut TestEnvironment,
    parts: &[&str],
    add_mistake: impl FnOnce(&TestEnvironment, &mut MachineSpec) -> Result<()>,
) -> Result<()> {
    let disk = env.create_disk()?;
    let mut spec = env.build_spec(&disk);
    add_mistake(env, &mut spec)?;
    let machine = env.start_machine(spec)?;
    // The console also shows the kernel command line, so only a message with a fix counts.
    let text = machine.console().wait_for("a message with a fix", OUTPUT_TIMEOUT, |text| {
        let fix = text.find("Fix:")?;
        let end = text[fix..].find('\n')?;
        let start = text[..fix].rfind("[    ").unwrap_or(0);
        Some(text[start..fix + end].to_owned())
    })?;
    check_contains(&text, parts)?;
    // Programs that wait for the machine receive the error too, although its settings can't be used.
    check_contains(&report_channel::await_boot_error(machine.report(), OUTPUT_TIMEOUT)?, parts)
}
