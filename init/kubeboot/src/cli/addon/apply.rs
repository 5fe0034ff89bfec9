//! `kubeboot addon apply`: sends a user's manifests to a control plane.

use std::path::Path;

use model::exit::CommandError;
use model::kubernetes::addons::inventory::AppliedObjects;
use model::settings::manifests::{MAX_TEXT_LENGTH, ManifestError, parse_objects};
use protocol::admin::AdminRequest;
use protocol::admin::maintenance::MaintenanceRequest;
use serde_json::Value;

use crate::cli::OutputFormat;
use crate::cli::output::{print_result, reject_input};
use crate::cli::rollout::ControlPlanes;
use crate::cli::settings::{STATUS, send_text};
use crate::cli::target::Target;
use crate::sources;

const SUMMARY: &str = "The manifests were not applied";

#[derive(Debug, clap::Args)]
pub struct Args {
    /// A file with objects in YAML or JSON; - is the standard input. Repeat it for more
    #[arg(long, short, value_name = "FILE", required_unless_present = "empty")]
    filename: Vec<String>,
    /// What the cluster remembers these objects by [default: the only file's name, without its ending]
    #[arg(long)]
    name: Option<String>,
    /// Delete the objects that this name had earlier and has no more, except claims, volumes, namespaces and
    /// CustomResourceDefinitions
    #[arg(long, alias = "prune")]
    purge: bool,
    /// Apply no object, so that --purge deletes all of this name
    #[arg(long, conflicts_with = "filename", requires_all = ["name", "purge"])]
    empty: bool,
}

fn read_objects(file: &str) -> Result<Vec<Value>, CommandError> {
    let text = sources::read_text_up_to(file, MAX_TEXT_LENGTH)
        .map_err(|error| reject_input(SUMMARY, error, "name a readable file."))?;
    // A program that fails in a pipe leaves an empty text, which must not purge everything.
    let objects = parse_objects(&text).and_then(|it| if it.is_empty() { Err(ManifestError::Empty) } else { Ok(it) });
    objects.map_err(|found| {
        let reason = format!("{file}: found {found}, expected objects with apiVersion, kind and metadata.name");
        reject_input(SUMMARY, reason, "correct the file.")
    })
}

pub(super) fn apply_files(args: &Args, target: &Target, output: OutputFormat) -> Result<(), CommandError> {
    let name = match (&args.name, &args.filename[..]) {
        (Some(name), _) => name.clone(),
        (None, [file]) if file != "-" => {
            Path::new(file).file_stem().unwrap_or_default().to_string_lossy().to_lowercase().replace(['_', ' '], "-")
        }
        _ => return Err(reject_input(SUMMARY, "no single file gives them a name", "add --name NAME.")),
    };
    let objects = args.filename.iter().map(|file| read_objects(file)).collect::<Result<Vec<_>, _>>()?.concat();
    let text = Value::from(objects).to_string();
    let request = MaintenanceRequest::AddonApply { name: name.clone(), length: text.len() as u64, purge: args.purge };
    AdminRequest::Maintenance(request.clone()).validate()?;
    let (mut control_planes, _) = ControlPlanes::find(target, STATUS)?;
    if args.empty && !super::fetch_list(&mut control_planes)?.manifests.contains(&name) {
        let reason = format!("the cluster has no manifests with the name {name}");
        return Err(reject_input("Nothing was removed", reason, "see the names: kubeboot addon list"));
    }
    let changes: AppliedObjects = send_text(control_planes.choose_reachable()?, request, &text)?;
    let lists = [
        (&changes.removed, "removed"),
        (&changes.outdated, "left, until --purge:"),
        (&changes.kept, "kept, because it may hold data:"),
    ];
    let lines =
        lists.into_iter().flat_map(|(objects, verb)| objects.iter().map(move |object| format!("\n  {verb} {object}")));
    let (count, noun) = (changes.applied, if changes.applied == 1 { "object" } else { "objects" });
    print_result(output, &changes, &format!("{name}: {count} {noun} applied{}", lines.collect::<String>()))
}
