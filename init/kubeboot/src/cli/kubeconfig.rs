//! `kubeboot kubeconfig`: creates a kubeconfig for the admin who runs the command.

use std::path::PathBuf;

use model::exit::{CommandError, Exit};
use protocol::admin::{AdminRequest, user};
use serde_json::json;

use crate::cli::output::{self, print_text_or_json};
use crate::cli::target::{RequestScope, Target};
use crate::cli::{OutputFormat, issued_kubeconfig, token};

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
    kubeboot --node 10.0.0.10 kubeconfig -o kubeconfig\n  \
    kubeboot --node 10.0.0.10 --fingerprint 0f3a…9c kubeconfig -o kubeconfig    the first time\n  \
    kubeboot --node 10.0.0.10 kubeconfig > admin.conf\n\n\
    The private key is created on this machine. The certificate gives full control of the cluster, and can't be revoked\n\
    before it expires.")]
pub struct Args {
    /// The file to write, with mode 0600; an existing file is replaced. By default, standard output
    #[arg(long, short, value_name = "FILE", value_parser = output::parse_file_argument)]
    out: Option<PathBuf>,
    #[command(flatten)]
    server: issued_kubeconfig::ServerArgs,
    /// How long the certificate is valid: a number with s, m, h or d; at most 30d
    #[arg(long, default_value = "7d", value_parser = token::parse_lifetime)]
    ttl: u64,
    /// Output format
    #[arg(long, value_enum, default_value_t, requires_if("json", "out"))]
    output: OutputFormat,
}

pub fn run(args: &Args, target: &Target) -> Exit {
    output::finish_command("kubeconfig", args.output, create_kubeconfig(args, target).map(|()| Exit::Success))
}

fn create_kubeconfig(args: &Args, target: &Target) -> Result<(), CommandError> {
    let connection = target.connect(RequestScope::Cluster)?;
    let request = |certificate_request| AdminRequest::Kubeconfig { certificate_request, ttl: args.ttl };
    let kubeconfig =
        issued_kubeconfig::request_kubeconfig(connection, &args.server, &user::describe_admin_csr(), request)?;
    kubeconfig.save(args.out.as_deref())?;
    let Some(path) = args.out.as_ref().map(|path| path.display().to_string()) else { return Ok(()) };
    let issued = &kubeconfig.issued;
    let text = format!(
        "{path}: {} until {}, with a context for each address of the API ({})\n",
        issued.user,
        issued.expires,
        issued.servers.len()
    );
    let answer = json!({
        "kubeconfig": path, "user": issued.user, "expires": issued.expires, "servers": issued.servers,
        "notes": issued.notes,
    });
    print_text_or_json(args.output, &answer, &text)
}
