//! Generates `docs/commands.md` from the definition of the command line.

use std::fs;

use clap::error::ErrorKind;
use clap::{Arg, Command};

use crate::{list_files, locate_document, make_anchor, read_document};

const INTRODUCTION: &str = r#"# Commands

<!-- Generated: UPDATE_DOCUMENTS=1 cargo test --profile tools --workspace --test documents -->
Run `kubeboot` on your own machine. Commands about a node or its cluster take [`--node`](#on-another-machine); their
examples without it assume `KUBEBOOT_NODE`, or root on a node with the [debug image](install.md#the-debug-image). Type
`init` and `join` at the [prompt on a machine's console](install.md#further-machines).

With `--output json` the answer is one JSON document (for `logs`, one on each line), also after an error:
`{"error": {"exit": …, "what": …, "why": …, "fix": …}}`. Only a mistake in the arguments themselves is always reported
as text. [operations.md](operations.md#exit-codes) lists the exit codes.

| command | what it does |
| --- | --- |
"#;

fn list_subcommands(command: &Command) -> Vec<&Command> {
    let is_listed = |command: &&Command| !command.is_hide_set() && command.get_name() != "help";
    let mut commands: Vec<_> = command.get_subcommands().filter(is_listed).collect();
    commands.sort_by_key(|command| command.get_name());
    commands
}

fn format_cell(text: Option<impl ToString>) -> String {
    text.map(|text| text.to_string()).unwrap_or_default().replace('\n', " ").replace('|', "\\|")
}

fn render_argument(argument: &Arg) -> String {
    let short = argument.get_short().map(|letter| format!("`-{letter}`, ")).unwrap_or_default();
    let mut meaning = vec![format_cell(argument.get_help())];
    if argument.get_action().takes_values() {
        let values = argument.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
        let values: Vec<_> = values.map(|value| value.get_name().to_owned()).collect();
        meaning.extend((!values.is_empty()).then(|| format!("Values: `{}`", values.join("`, `"))));
        meaning.extend(argument.get_default_values().iter().map(|value| format!("Default: `{}`", value.display())));
    }
    meaning.retain(|sentence| !sentence.is_empty());
    format!("| {short}`{}` | {} |\n", format_cell(Some(argument)), meaning.join(". "))
}

/// Renders either the flags for another machine, or all others.
fn render_arguments(command: &Command, for_node: bool) -> String {
    let is_listed = |argument: &&Arg| {
        !argument.is_hide_set()
            && !matches!(argument.get_long(), Some("help" | "version"))
            && (argument.get_help_heading() == Some("On another machine")) == for_node
    };
    let rows: String = command.get_arguments().filter(is_listed).map(render_argument).collect();
    if rows.is_empty() { rows } else { format!("\n| argument | meaning |\n| --- | --- |\n{rows}") }
}

fn render_command(command: &Command, heading: &str) -> String {
    let heading = format!("#{heading} {}", command.get_name());
    let node = if render_arguments(command, true).is_empty() { "" } else { " Takes `--node`." };
    let examples = command.get_after_help().map(|text| format!("\n\n{text}")).unwrap_or_default();
    let (about, usage) = (format_cell(command.get_about()), command.clone().render_usage());
    let own =
        format!("\n{heading}\n{about}.{node}\n\n```\n{usage}{examples}\n```\n{}", render_arguments(command, false));
    list_subcommands(command).into_iter().fold(own, |text, command| text + &render_command(command, &heading))
}

fn render_document() -> String {
    let mut root = kubeboot::cli::build_command();
    root.build();
    let mut text = INTRODUCTION.to_owned();
    for command in list_subcommands(&root) {
        let (name, about) = (command.get_name(), format_cell(command.get_about()));
        text += &format!("| [`{name}`](#kubeboot-{}) | {about} |\n", make_anchor(name));
    }
    text += "\n## On another machine\n[admin.md](admin.md) explains keys and fingerprints.\n";
    text += &render_arguments(&root, true);
    list_subcommands(&root).into_iter().fold(text, |text, command| text + &render_command(command, "# kubeboot"))
}

#[test]
fn commands_document_matches_the_command_line() {
    let expected = render_document();
    if std::env::var_os("UPDATE_DOCUMENTS").is_some() {
        fs::write(locate_document("commands.md"), &expected).expect("a writable document");
    }
    assert!(read_document("commands.md") == expected, "docs/commands.md is outdated: run with UPDATE_DOCUMENTS=1");
}

#[test]
fn no_page_asks_for_a_program_that_needs_a_login() {
    for page in list_files(&locate_document("")).iter().filter(|path| path.extension().is_some_and(|end| end == "md")) {
        let text = fs::read_to_string(page).expect("a document");
        for program in ["journalctl ", "systemctl status", "networkctl ", "crictl "] {
            assert!(!text.contains(program), "{} names {program}", page.display());
        }
    }
}

/// Returns the commands, such as `node remove`, that the command line rejects without an argument.
fn list_commands_with_required_arguments() -> Vec<String> {
    let (root, mut paths) = (kubeboot::cli::build_command(), Vec::new());
    for command in list_subcommands(&root) {
        let name = command.get_name();
        paths.push(name.to_owned());
        paths.extend(list_subcommands(command).iter().map(|it| format!("{name} {}", it.get_name())));
    }
    paths.retain(|path| {
        let result = root.clone().try_get_matches_from(["kubeboot"].into_iter().chain(path.split(' ')));
        result.is_err_and(|error| error.kind() == ErrorKind::MissingRequiredArgument)
    });
    paths
}

#[test]
fn no_printed_command_ends_before_its_required_argument() {
    let commands = list_commands_with_required_arguments();
    assert!(commands.iter().any(|it| it == "upgrade override"), "{commands:?}");
    let folders = ["kubeboot", "model", "protocol"].map(|it| locate_document(&format!("../init/{it}/src")));
    for file in folders.iter().flat_map(|folder| list_files(folder)) {
        // The admission policy only names the command that has removed a machine.
        if file.extension().is_none_or(|it| it != "rs") || file.ends_with("addons/removed_nodes.rs") {
            continue;
        }
        let text = fs::read_to_string(&file).expect("a source file");
        let text = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let lines: Vec<&str> = text.lines().map(str::trim_start).filter(|line| !line.starts_with("//")).collect();
        let code = lines.join("\n").replace("\\\n", "");
        for rest in ["kubeboot ", "kubeboot --node ADDRESS "].iter().flat_map(|start| code.split(*start).skip(1)) {
            for command in &commands {
                let after = rest.strip_prefix(command.as_str()).unwrap_or_default();
                assert!(!after.starts_with(['"', '\\', ')', ',', '.', ';']), "{}: {command}", file.display());
            }
        }
    }
}
