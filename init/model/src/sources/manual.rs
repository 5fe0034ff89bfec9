//! Settings that a person entered on the machine, as the TOML text of
//! [`MANUAL_SETTINGS`](crate::paths::MANUAL_SETTINGS). This source takes precedence over all others.

use toml::Value;
use zeroize::Zeroizing;

use crate::settings::keys::{self, ValueType};
use crate::settings::redaction::contains_token;
use crate::settings::{Origin, SettingError, Source, quote_input};
use crate::sources::command_line::{Parameter, split_parameters};

/// Renders `key=value` pairs, as on the kernel command line but without the prefix `kubeboot.`, as TOML. A key that is
/// a list may be repeated; for any other key the last value wins. The reader of the TOML validates keys and values.
///
/// # Errors
/// One for each argument that is not a pair.
pub fn render_toml<'a>(arguments: impl IntoIterator<Item = &'a str>) -> Result<Zeroizing<String>, Vec<SettingError>> {
    let mut settings: Vec<(String, Vec<String>)> = Vec::new();
    let mut problems = Vec::new();
    for argument in arguments {
        let Some((name, value)) = argument.split_once('=') else {
            let origin = Origin::from_source(Source::Manual);
            problems.push(SettingError::unexpected(origin, quote_input(argument), "KEY=VALUE, such as name=cp-1"));
            continue;
        };
        let name = keys::resolve_former_name(name.strip_prefix("kubeboot.").unwrap_or(name)).replace('_', "-");
        match settings.iter_mut().find(|(previous, _)| *previous == name) {
            Some((_, values)) => values.push(value.to_owned()),
            None => settings.push((name, vec![value.to_owned()])),
        }
    }
    if !problems.is_empty() {
        return Err(problems);
    }
    let mut text = Zeroizing::new(String::from(
        "# Written by kubeboot from the settings that were entered by hand. Deleted at power-off.\n",
    ));
    for (name, mut values) in settings {
        let value = match keys::find_key(&name).map(|key| key.value_type) {
            Some(ValueType::Lines | ValueType::Pairs) => Value::Array(values.into_iter().map(Value::String).collect()),
            Some(ValueType::List | ValueType::Map | ValueType::MapOfLists) => Value::String(values.join(",")),
            _ => Value::String(values.pop().unwrap_or_default()),
        };
        text.push_str(&format!("{} = {value}\n", Value::String(name)));
    }
    Ok(text)
}

/// The arguments of `init` and `join` as a person types them, in any order. It has no `Debug`, because it holds a token.
#[derive(Default, Clone, PartialEq, Eq)]
pub struct TypedArguments {
    /// A control plane to join through.
    pub address: Option<String>,
    /// The token.
    pub token: Option<Zeroizing<String>>,
    /// Settings `KEY=VALUE`.
    pub settings: Vec<String>,
}

impl TypedArguments {
    /// Parses a line of the console's prompt. Quotes keep blanks in a value, as on the kernel command line.
    pub fn parse_line(line: &str) -> Option<Self> {
        Self::parse(split_parameters(line).map(|Parameter { name, value }| {
            Zeroizing::new(value.map_or_else(|| name.to_owned(), |value| format!("{name}={value}")))
        }))
    }

    /// Sorts arguments by what they are. Returns none if there are two addresses or two tokens.
    ///
    /// A token is recognized wherever it stands. As an address, the machine would send it to name servers.
    pub fn parse(words: impl Iterator<Item = Zeroizing<String>>) -> Option<Self> {
        let is_token = |word: &str| {
            contains_token(word) || ["kb1s-", "kb1c-", "kb1w-"].iter().any(|start| word.starts_with(start))
        };
        let mut arguments = TypedArguments::default();
        for word in words {
            let token = match word.split_once('=') {
                Some(("token" | "kubeboot.token", token)) => token,
                None if is_token(&word) => word.as_str(),
                Some(_) => {
                    arguments.settings.push(word.as_str().to_owned());
                    continue;
                }
                None if arguments.address.is_none() => {
                    arguments.address = Some(word.as_str().to_owned());
                    continue;
                }
                None => return None,
            };
            if arguments.token.replace(Zeroizing::new(token.to_owned())).is_some() {
                return None;
            }
        }
        Some(arguments)
    }
}

#[cfg(test)]
mod tests {
    use crate::settings::validate_inputs;
    use crate::sources::manual::*;
    use crate::sources::{RawSources, SecretBytes, parse_sources};

    #[test]
    fn typed_settings_equal_kernel_command_line_settings() {
        let arguments = [
            "role=init",
            "kubeboot.name=a",
            "name=cp-1",
            "api.extra_sans=a.example",
            "api.extra-sans=b.example",
            "node.labels=a=b,c=d",
            "cluster.pod-cidr=10.10.0.0/16",
            "admin=ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIDtqGXr0WDGZqFbDkGWqIRWHGSfDQHpRq4gsqY9gNyL9 ann's, \\here",
        ];
        let line: Vec<String> = arguments
            .iter()
            .map(|argument| format!("\"kubeboot.{}\"", argument.trim_start_matches("kubeboot.")))
            .collect();
        let toml = render_toml(arguments).expect("pairs");
        let settings = |sources: &RawSources| {
            validate_inputs(parse_sources(sources))
                .map(|validated| validated.settings)
                .map_err(|problems| format!("{problems:?}"))
        };
        let bytes = |text: &str| SecretBytes::new(text.as_bytes().to_vec());
        let from_manual = settings(&RawSources { manual: Some(bytes(&toml)), ..RawSources::default() });
        let from_command_line = settings(&RawSources { command_line: bytes(&line.join(" ")), ..RawSources::default() });
        assert_eq!(from_manual, from_command_line);
        assert_eq!(from_manual.expect("valid").api.extra_sans, ["a.example", "b.example"]);
    }

    #[test]
    fn typed_arguments_are_sorted_by_what_they_are() {
        let parse = |line: &str| {
            TypedArguments::parse_line(line).map(|arguments| {
                let token = arguments.token.map(|token| token.as_str().to_owned());
                (arguments.address.unwrap_or_default(), token.unwrap_or_default(), arguments.settings.join("|"))
            })
        };
        let sorted = |address: &str, token: &str, settings: &str| {
            Some((address.to_owned(), token.to_owned(), settings.to_owned()))
        };
        assert_eq!(parse(" "), sorted("", "", ""));
        assert_eq!(parse("cp-1 kb1w-0"), sorted("cp-1", "kb1w-0", ""));
        assert_eq!(parse("kb1w-0 name=w-1 cp-1"), sorted("cp-1", "kb1w-0", "name=w-1"));
        assert_eq!(parse("token=kb1s-0"), sorted("", "kb1s-0", ""));
        assert_eq!(
            parse("name=cp-1 admin=\"ssh-ed25519 AAAA ann\""),
            sorted("", "", "name=cp-1|admin=ssh-ed25519 AAAA ann")
        );
        for ambiguous in ["cp-1 cp-2", "kb1w-0 kb1w-1", "admin=ssh-ed25519 AAAA ann"] {
            assert_eq!(parse(ambiguous), None, "{ambiguous}");
        }
    }

    #[test]
    fn typed_values_cannot_add_keys() {
        let text = render_toml(["name=x\"\nrole = \"init", "a\"=1\nrole=\"init\""]).expect("pairs");
        let sources = RawSources { manual: Some(SecretBytes::new(text.as_bytes().to_vec())), ..RawSources::default() };
        let inputs = parse_sources(&sources);
        assert!(!inputs.values.contains_key("role"), "{}", text.as_str());
        assert_eq!(inputs.problems.len(), 1);
        assert!(render_toml(["init"]).is_err());
    }
}
