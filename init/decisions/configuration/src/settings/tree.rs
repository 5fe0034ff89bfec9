//! Parses TOML and YAML into one kind of tree that keeps line numbers. Size and depth are limited. This module does not
//! know the settings.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::budget::BudgetBreach;
use toml::de::{DeTable, DeValue};
use zeroize::Zeroizing;

use crate::settings::redaction::redact_name;
use crate::settings::syntax::parse_bool;

/// Deepest nesting that is accepted.
const MAX_DEPTH: usize = 32;
/// Most values that a document may have.
const MAX_NODES: usize = 20_000;
/// Most anchors, most aliases and most merge keys of a YAML document.
const MAX_ALIASES: usize = 100;

/// YAML reads such a text as a key. `ssh-keygen -K` writes keys whose comment ends in a colon.
const UNQUOTED_COLON: &str = "a text that needs quotes, because it has a colon";

/// A value in a document, and its line.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct DocumentNode {
    /// Line, counted from 1, if known.
    pub line: Option<u32>,
    /// The value that was read.
    pub value: DocumentValue,
}

/// A value in a document, without its line.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum DocumentValue {
    /// The key has no value.
    #[default]
    Null,
    /// A text, a number or a boolean, as it is written in the document.
    Text(Zeroizing<String>),
    /// Bytes that are no text, from YAML's `!!binary`.
    Binary(Zeroizing<Vec<u8>>),
    /// Any other TOML value, such as a date. Contains its description for messages.
    Unsupported(&'static str),
    /// Values in order.
    List(Vec<DocumentNode>),
    /// Pairs of name and value in order.
    Map(Vec<(String, DocumentNode)>),
}

impl DocumentNode {
    /// Creates a text without a line number.
    pub fn from_text(text: &str) -> Self {
        DocumentNode { line: None, value: DocumentValue::Text(Zeroizing::new(text.to_owned())) }
    }

    /// Describes the type of value, never its contents. Completes "found …".
    pub fn kind(&self) -> &'static str {
        match self.value {
            DocumentValue::Null => "no value",
            DocumentValue::Text(_) => "a text",
            DocumentValue::Binary(_) => "binary data",
            DocumentValue::Unsupported(description) => description,
            DocumentValue::List(_) => "a list",
            DocumentValue::Map(ref entries) if matches!(&entries[..], [(name, _)] if name.contains(' ')) => {
                UNQUOTED_COLON
            }
            DocumentValue::Map(_) => "a group of keys",
        }
    }

    /// Returns the text if the value is one.
    pub fn as_text(&self) -> Option<&str> {
        match &self.value {
            DocumentValue::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns whether the value is missing or empty. Tools write an unset variable like that.
    pub fn is_empty(&self) -> bool {
        match &self.value {
            DocumentValue::Null => true,
            DocumentValue::Text(text) => text.trim().is_empty(),
            DocumentValue::List(items) => items.is_empty(),
            DocumentValue::Map(entries) => entries.is_empty(),
            DocumentValue::Binary(_) | DocumentValue::Unsupported(_) => false,
        }
    }

    /// Returns the boolean, in any spelling that YAML 1.1 allows.
    pub fn as_bool(&self) -> Option<bool> {
        parse_bool(self.as_text()?)
    }

    /// Returns every text in the value, including names.
    pub fn list_texts(&self) -> Vec<&str> {
        match &self.value {
            DocumentValue::List(items) => items.iter().flat_map(Self::list_texts).collect(),
            DocumentValue::Map(entries) => {
                entries.iter().flat_map(|(name, node)| [vec![name.as_str()], node.list_texts()].concat()).collect()
            }
            _ => self.as_text().into_iter().collect(),
        }
    }

    /// Returns a name that occurs twice in the same map, and its line.
    fn find_duplicate_key(&self) -> Option<(&str, Option<u32>)> {
        match &self.value {
            DocumentValue::List(items) => items.iter().find_map(DocumentNode::find_duplicate_key),
            DocumentValue::Map(entries) => {
                let mut names = BTreeSet::new();
                let duplicate = entries.iter().find(|(name, _)| !names.insert(name));
                duplicate
                    .map(|(name, node)| (name.as_str(), node.line))
                    .or_else(|| entries.iter().find_map(|(_, node)| node.find_duplicate_key()))
            }
            _ => None,
        }
    }

    /// Returns the value with this name if the node is a map that has it.
    pub fn get(&self, name: &str) -> Option<&DocumentNode> {
        match &self.value {
            DocumentValue::Map(entries) => entries.iter().find(|(key, _)| key == name).map(|(_, node)| node),
            _ => None,
        }
    }

    /// Like [`Self::get`], but an empty value counts as not given.
    pub fn get_given(&self, name: &str) -> Option<&DocumentNode> {
        self.get(name).filter(|node| !node.is_empty())
    }

    /// Returns the entries of a map that are not empty, except those with a `known` name.
    pub fn list_other_entries(&self, known: &[&str]) -> Vec<&(String, DocumentNode)> {
        let DocumentValue::Map(entries) = &self.value else { return Vec::new() };
        entries.iter().filter(|(name, node)| !known.contains(&name.as_str()) && !node.is_empty()).collect()
    }
}

/// The reason why a document can't be parsed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SyntaxError {
    /// Line, counted from 1, if known.
    pub line: Option<u32>,
    /// What is wrong. The message never contains a value of the document.
    pub message: String,
}

/// Parses TOML 1.0. Fails at the first syntax error.
pub fn parse_toml(text: &str) -> Result<DocumentNode, SyntaxError> {
    let lines = LineStarts::new(text);
    let table = DeTable::parse(text).map_err(|error| SyntaxError {
        line: error.span().map(|span| lines.line_at(span.start)),
        message: format_toml_error(text, &error),
    })?;
    let line = Some(lines.line_at(table.span().start));
    let value = DocumentValue::Map(convert_toml_table(table.into_inner(), &lines, MAX_DEPTH)?);
    Ok(DocumentNode { line, value })
}

/// Returns the parser's message. For the most common mistake, a text without quotes, that message is unclear, so this
/// function returns its own.
fn format_toml_error(text: &str, error: &toml::de::Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
    let line = text[before.rfind('\n').map_or(0, |index| index + 1)..].lines().next().unwrap_or_default();
    let value = line.split_once('=').map_or("", |(_, value)| value.trim_start());
    match value.starts_with(|c: char| c.is_ascii_alphabetic()) {
        true => "a text without quotes".to_owned(),
        false => shorten_message(error.message()),
    }
}

fn convert_toml_table(
    table: DeTable<'_>,
    lines: &LineStarts,
    depth: usize,
) -> Result<Vec<(String, DocumentNode)>, SyntaxError> {
    table
        .into_iter()
        .map(|(key, value)| {
            let line = lines.line_at(key.span().start);
            Ok((key.into_inner().into_owned(), convert_toml_value(value.into_inner(), line, lines, depth)?))
        })
        .collect()
}

fn convert_toml_value(
    value: DeValue<'_>,
    line: u32,
    lines: &LineStarts,
    depth: usize,
) -> Result<DocumentNode, SyntaxError> {
    let Some(depth) = depth.checked_sub(1) else {
        return Err(SyntaxError { line: Some(line), message: format!("values nested more than {MAX_DEPTH} deep") });
    };
    let text = |text: String| DocumentValue::Text(Zeroizing::new(text));
    let value = match value {
        DeValue::String(value) => text(value.into_owned()),
        DeValue::Integer(value) if value.radix() == 10 => text(value.as_str().replace('_', "")),
        DeValue::Integer(_) => DocumentValue::Unsupported("a number that is not decimal"),
        DeValue::Boolean(value) => text(value.to_string()),
        DeValue::Float(value) if value.as_str().contains(|c: char| c.is_ascii_digit()) => {
            text(value.as_str().trim_start_matches('+').replace('_', ""))
        }
        DeValue::Float(_) => DocumentValue::Unsupported("inf or nan without quotes"),
        DeValue::Datetime(_) => DocumentValue::Unsupported("a date without quotes"),
        DeValue::Array(items) => {
            let items = items.into_iter();
            let node = |item: toml::Spanned<DeValue<'_>>| {
                let line = lines.line_at(item.span().start);
                convert_toml_value(item.into_inner(), line, lines, depth)
            };
            DocumentValue::List(items.map(node).collect::<Result<_, _>>()?)
        }
        DeValue::Table(table) => DocumentValue::Map(convert_toml_table(table, lines, depth)?),
    };
    Ok(DocumentNode { line: Some(line), value })
}

/// Parses one YAML 1.2 document, which may also be JSON. Fails at the first syntax error, at a duplicate key, and if
/// the document has more or deeper values, or more aliases, than any configuration needs.
pub fn parse_yaml(text: &str) -> Result<DocumentNode, SyntaxError> {
    let node = parse_yaml_with_duplicate_keys(text)?;
    match node.find_duplicate_key() {
        None => Ok(node),
        Some((name, line)) => {
            Err(SyntaxError { line, message: format!("the key {} occurs twice", redact_name(&shorten_message(name))) })
        }
    }
}

/// Like [`parse_yaml`], but allows duplicate keys. A cloud-config may have them in the keys that kubeboot does not use.
pub fn parse_yaml_with_duplicate_keys(text: &str) -> Result<DocumentNode, SyntaxError> {
    // A last line `---` begins a second document that says nothing.
    let text = text.trim_end().strip_suffix("---").filter(|rest| rest.ends_with('\n')).unwrap_or(text);
    let parsed: YamlNode = serde_saphyr::from_str_with_options(text, build_yaml_options()).map_err(|error| {
        let line = error.location().and_then(|location| u32::try_from(location.line()).ok());
        let line = line.filter(|line| *line > 0);
        let content = line.and_then(|line| text.lines().nth(line as usize - 1)).unwrap_or_default();
        let is_ssh_key_with_colon = content.contains(" AAAA") && content.trim_end().ends_with(':');
        SyntaxError {
            line,
            message: if is_ssh_key_with_colon { UNQUOTED_COLON.to_owned() } else { format_yaml_error(&error) },
        }
    })?;
    Ok(parsed.into_document_node(text))
}

/// Returns the parser's message without the position, which is reported separately, and without hints for programmers.
fn format_yaml_error(error: &serde_saphyr::Error) -> String {
    use serde_saphyr::Error;
    let second_document = || "a second document: remove the line --- before it".to_owned();
    let large_aliases = || "anchors and aliases that repeat more values than a configuration has".to_owned();
    match error.without_snippet() {
        Error::AliasError { error, .. } => format_yaml_error(error),
        Error::MultipleDocuments { .. } => second_document(),
        Error::AliasReplayLimitExceeded { .. }
        | Error::AliasExpansionLimitExceeded { .. }
        | Error::AliasReplayStackDepthExceeded { .. } => large_aliases(),
        Error::Budget { breach, .. } => match breach {
            BudgetBreach::Documents { .. } => second_document(),
            BudgetBreach::Depth { .. } => format!("values nested more than {MAX_DEPTH} deep"),
            BudgetBreach::Events { .. } | BudgetBreach::Nodes { .. } => format!("more than {MAX_NODES} values"),
            BudgetBreach::Anchors { .. } => format!("more than {MAX_ALIASES} anchors (&NAME)"),
            BudgetBreach::Aliases { .. } | BudgetBreach::AliasAnchorRatio { .. } => {
                format!("{MAX_ALIASES} or more aliases (*NAME)")
            }
            BudgetBreach::MergeKeys { .. } => format!("more than {MAX_ALIASES} merge keys (<<)"),
            BudgetBreach::RecordedAnchorEvents { .. } | BudgetBreach::RecordedAnchorBytes { .. } => large_aliases(),
            _ => "more text than a configuration has".to_owned(),
        },
        other => {
            let message = shorten_message(&other.to_string());
            let end = [" at line ", ", set "].iter().filter_map(|mark| message.find(mark)).min();
            message[..end.unwrap_or(message.len())].to_owned()
        }
    }
}

fn build_yaml_options() -> serde_saphyr::Options {
    serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_events: 4 * MAX_NODES,
            max_aliases: MAX_ALIASES,
            max_anchors: MAX_ALIASES,
            max_recorded_anchor_events: MAX_NODES,
            max_recorded_anchor_bytes: 2 << 20,
            max_depth: MAX_DEPTH,
            max_documents: 1,
            max_nodes: MAX_NODES,
            max_total_scalar_bytes: 2 << 20,
            max_merge_keys: MAX_ALIASES,
        },
        alias_limits: serde_saphyr::alias_limits! {
            max_total_replayed_events: MAX_NODES,
            max_replay_stack_depth: 8,
            max_alias_expansions_per_anchor: MAX_ALIASES,
        },
        duplicate_keys: serde_saphyr::DuplicateKeyPolicy::PassThrough,
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::PassThrough,
        ignore_binary_tag_for_string: true,
        leading_zero_numbers_as_strings: true,
        allow_numeric_underscores: false,
        reject_tagged_field_names: false,
        with_snippet: false,
    }
}

/// A value as the YAML parser returns it. The parser converts numbers and booleans (`0x1F` to 31, `True` to true), but
/// settings need the original text. `span` says where in the document to find it.
struct YamlNode {
    line: Option<u32>,
    span: Option<Range<usize>>,
    value: YamlValue,
}

enum YamlValue {
    Null,
    Text(Zeroizing<String>),
    /// A number or a boolean, formatted after its conversion.
    Typed(Zeroizing<String>),
    List(Vec<YamlNode>),
    Map(Vec<(String, YamlNode)>),
}

impl YamlNode {
    fn into_document_node(self, document: &str) -> DocumentNode {
        let original = self.span.as_ref().and_then(|span| document.get(span.clone())).map(str::trim);
        let is_plain_scalar =
            |text: &&str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"+-._".contains(&b));
        let value = match self.value {
            YamlValue::Null => DocumentValue::Null,
            YamlValue::Text(text) => {
                let before = self.span.as_ref().and_then(|span| document.get(..span.start)).unwrap_or_default();
                decode_binary(before, &text).unwrap_or(DocumentValue::Text(text))
            }
            YamlValue::Typed(text) => DocumentValue::Text(
                original.filter(is_plain_scalar).map_or(text, |scalar| Zeroizing::new(scalar.to_owned())),
            ),
            YamlValue::List(items) => {
                DocumentValue::List(items.into_iter().map(|item| item.into_document_node(document)).collect())
            }
            YamlValue::Map(entries) => DocumentValue::Map(
                entries.into_iter().map(|(name, value)| (name, value.into_document_node(document))).collect(),
            ),
        };
        DocumentNode { line: self.line, value }
    }
}

/// Decodes base64 with the tag `!!binary`. The text `before` the value ends with the tag, or with the tag and the
/// indicator of a block. Returns none if there is no such tag.
fn decode_binary(before: &str, text: &str) -> Option<DocumentValue> {
    if !before.trim_end().trim_end_matches(['|', '>', '-', '+']).trim_end().ends_with("!!binary") {
        return None;
    }
    let packed: Vec<u8> = text.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect();
    Some(match String::from_utf8(STANDARD.decode(packed).ok()?) {
        Ok(text) => DocumentValue::Text(Zeroizing::new(text)),
        Err(error) => DocumentValue::Binary(Zeroizing::new(error.into_bytes())),
    })
}

impl<'de> Deserialize<'de> for YamlNode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let spanned = serde_saphyr::Spanned::<YamlValue>::deserialize(deserializer)?;
        let line = u32::try_from(spanned.referenced.line()).ok().filter(|line| *line > 0);
        let span = spanned.defined.span();
        let to_usize = |number: Option<u64>| usize::try_from(number?).ok();
        let range = to_usize(span.byte_offset()).zip(to_usize(span.byte_len()));
        Ok(YamlNode { line, span: range.map(|(start, length)| start..start + length), value: spanned.value })
    }
}

impl<'de> Deserialize<'de> for YamlValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

struct ValueVisitor;

impl ValueVisitor {
    fn typed_value<E>(value: impl fmt::Display) -> Result<YamlValue, E> {
        Ok(YamlValue::Typed(Zeroizing::new(value.to_string())))
    }
}

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = YamlValue;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_str<E>(self, value: &str) -> Result<YamlValue, E> {
        Ok(YamlValue::Text(Zeroizing::new(value.to_owned())))
    }

    fn visit_bool<E>(self, value: bool) -> Result<YamlValue, E> {
        Self::typed_value(value)
    }

    fn visit_i64<E>(self, value: i64) -> Result<YamlValue, E> {
        Self::typed_value(value)
    }

    fn visit_u64<E>(self, value: u64) -> Result<YamlValue, E> {
        Self::typed_value(value)
    }

    fn visit_i128<E>(self, value: i128) -> Result<YamlValue, E> {
        Self::typed_value(value)
    }

    fn visit_u128<E>(self, value: u128) -> Result<YamlValue, E> {
        Self::typed_value(value)
    }

    fn visit_f64<E>(self, value: f64) -> Result<YamlValue, E> {
        Self::typed_value(value)
    }

    fn visit_unit<E>(self) -> Result<YamlValue, E> {
        Ok(YamlValue::Null)
    }

    fn visit_none<E>(self) -> Result<YamlValue, E> {
        Ok(YamlValue::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<YamlValue, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<YamlValue, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(YamlValue::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<YamlValue, A::Error> {
        let mut map = Vec::new();
        while let Some(entry) = entries.next_entry()? {
            map.push(entry);
        }
        Ok(YamlValue::Map(map))
    }
}

/// The byte offset at which each line begins.
struct LineStarts(Vec<usize>);

impl LineStarts {
    fn new(text: &str) -> Self {
        LineStarts(std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect())
    }

    /// Returns the line of a byte offset, counted from 1.
    fn line_at(&self, offset: usize) -> u32 {
        u32::try_from(self.0.partition_point(|start| *start <= offset)).unwrap_or(u32::MAX)
    }
}

/// Puts a parser's message on one line, without control characters, and limits its length.
fn shorten_message(message: &str) -> String {
    let flat: String = message.chars().map(|c| if c.is_control() { ' ' } else { c }).take(200).collect();
    flat.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use crate::settings::tree::*;

    /// Formats the tree as text: `name:value@line`.
    fn format_tree(node: &DocumentNode) -> String {
        let line = node.line.map_or(String::new(), |line| format!("@{line}"));
        match &node.value {
            DocumentValue::Null => format!("-{line}"),
            DocumentValue::Text(text) => format!("{}{line}", text.as_str()),
            DocumentValue::Binary(_) | DocumentValue::Unsupported(_) => format!("<{}>{line}", node.kind()),
            DocumentValue::List(items) => format!("[{}]", items.iter().map(format_tree).collect::<Vec<_>>().join(" ")),
            DocumentValue::Map(entries) => {
                format!(
                    "{{{}}}",
                    entries.iter().map(|(k, v)| format!("{k}:{}", format_tree(v))).collect::<Vec<_>>().join(" ")
                )
            }
        }
    }

    #[test]
    fn yaml_keeps_lines_and_original_text() {
        let node = parse_yaml("a: text\nb:\n  c: 12\n  d: [x, true]\ne: 0644\nf: 1.10\ng:\nh: 'q'\n").ok();
        insta::assert_snapshot!(node.as_ref().map(format_tree).unwrap_or_default());
    }

    #[test]
    fn toml_keeps_lines_and_original_text() {
        let node = parse_toml("a = \"text\"\n[b]\nc = 1_2\nd = [\n \"x\",\n true]\ne.f = 1.10\n").ok();
        insta::assert_snapshot!(node.as_ref().map(format_tree).unwrap_or_default());
    }

    #[test]
    fn syntax_errors_name_the_line_and_repeat_no_value() {
        let secret = "kb1s-AAAAA";
        let broken = [
            parse_yaml(&format!("a: 1\ntoken: {secret}\ntoken: {secret}\n")).err(),
            parse_yaml(&format!("a: 1\n- {secret}\n")).err(),
            parse_yaml(&format!("token: \"{secret}\n")).err(),
            parse_yaml(&format!("{}{secret}", "[".repeat(200))).err(),
            parse_yaml(&format!("a: &a [{secret}]\nb: [*a, *c]\n")).err(),
            parse_yaml("a: 1\n---\nb: 2\n").err(),
            parse_toml(&format!("a = 1\ntoken = \"{secret}\ntoken = 1")).err(),
            parse_toml(&format!("a = 1\na = \"{secret}\"")).err(),
            parse_toml(&format!("a = {secret}")).err(),
            parse_toml(&format!("a = {}", "[".repeat(200))).err(),
        ];
        let texts: Vec<String> = broken
            .iter()
            .map(|error| {
                let SyntaxError { line, message } = error.as_ref().expect("each is broken");
                assert!(!message.contains(secret), "{message}");
                format!("{line:?} {message}")
            })
            .collect();
        insta::assert_snapshot!(texts.join("\n"));
    }

    #[test]
    fn yaml_alias_bomb_is_rejected() {
        let mut bomb = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x]\n");
        for level in 1..9 {
            let before = level - 1;
            bomb += &format!("a{level}: &a{level} [{}]\n", vec![format!("*a{before}"); 9].join(", "));
        }
        assert!(parse_yaml(&bomb).is_err());
    }
}
