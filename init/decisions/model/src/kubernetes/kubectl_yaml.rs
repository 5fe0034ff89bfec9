//! Reads YAML as kubectl does, and writes it so that kubectl reads the same.
//!
//! kubectl's library (go-yaml 2) has its own rules for values without quotes: `yEs` and `61e9540` are texts, and `Y`,
//! `0o17` and `1_0` are not. It writes by the same rules, so a reader with other ones would change such values.

use serde_json::{Map, Number, Value};
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, Tag};
use zeroize::Zeroizing;

const MAX_DEPTH: usize = 64;
/// Limits what aliases repeat. Each value counts as 64 bytes and its text.
const MAX_REPEATED_BYTES: usize = 64 << 20;
const MERGE_KEY: &str = "<<";

/// The first document of a text, which is all that kubectl reads.
#[derive(Debug, Clone, PartialEq)]
pub struct Document {
    pub value: Value,
    /// What would be lost if the value replaced the text.
    pub loss: Option<Loss>,
}

/// A part of a text that its value lacks. Each has the number of its line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    #[error("a second YAML document begins at line {0}, and kubectl reads only the first")]
    SecondDocument(usize),
    #[error("line {0} repeats a key, as if two files were joined, and kubectl reads only the last")]
    RepeatedKey(usize),
    #[error("line {0} has a value with the tag !!binary")]
    Binary(usize),
    #[error("line {0} has one of Unicode's further line breaks, which only kubectl's version of YAML takes for one")]
    UnicodeBreak(usize),
}

/// Why a text has no value. No variant quotes the text, which may hold keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum YamlError {
    #[error("it is not valid YAML, at line {0}")]
    Syntax(usize),
    #[error("at line {0}, it has more than {MAX_DEPTH} levels, or its aliases repeat more than 64 MiB")]
    TooLarge(usize),
}

/// A value that has an anchor.
#[derive(Clone)]
struct Anchored {
    value: Value,
    bytes: usize,
    levels: usize,
}

struct Reader<'a> {
    events: Box<dyn Iterator<Item = Result<(Event<'a>, usize), YamlError>> + 'a>,
    line: usize,
    anchors: std::collections::BTreeMap<usize, Anchored>,
    /// The size of all values so far, and that of the copies among them.
    bytes: usize,
    repeated_bytes: usize,
    loss: Option<Loss>,
}

/// Returns the first document. An empty text has the value null.
///
/// # Errors
/// [`YamlError`].
pub fn parse_document(text: &str) -> Result<Document, YamlError> {
    let events = Parser::new_from_str(text.trim_start_matches('\u{feff}')).map(|event| match event {
        Ok((event, span)) => Ok((event, span.start.line())),
        Err(error) => Err(YamlError::Syntax(error.marker().line())),
    });
    let loss = text.lines().position(|line| line.contains(['\u{85}', '\u{2028}', '\u{2029}']));
    let loss = loss.map(|index| Loss::UnicodeBreak(index + 1));
    let (events, anchors) = (Box::new(events), Default::default());
    let mut reader = Reader { events, line: 1, anchors, bytes: 0, repeated_bytes: 0, loss };
    let mut first = None;
    while let Some(event) = reader.next_node_or_end()? {
        let line = reader.line;
        let value = reader.read_value(event, 0)?;
        match first {
            None => first = Some(value),
            Some(_) if value.is_null() => {}
            Some(_) => reader.loss = Some(Loss::SecondDocument(line)),
        }
    }
    Ok(Document { value: first.unwrap_or_default(), loss: reader.loss })
}

/// Returns a text that kubectl reads as this value, if there is one. Texts get quotes only where they need them.
pub fn render_document(value: &Value) -> Option<Zeroizing<String>> {
    [false, true].into_iter().find_map(|quote_all| {
        let options = serde_saphyr::ser_options! { prefer_block_scalars: false, quote_all: quote_all };
        let text = serde_saphyr::to_string_with_options(value, options).ok().map(Zeroizing::new)?;
        parse_document(&text).is_ok_and(|read| read.value == *value && read.loss.is_none()).then_some(text)
    })
}

impl<'a> Reader<'a> {
    /// Returns the beginning of the next value, or `None` at the end of a list, of a map or of the text.
    fn next_node_or_end(&mut self) -> Result<Option<Event<'a>>, YamlError> {
        for event in self.events.by_ref() {
            let (event, line) = event?;
            self.line = line;
            match event {
                Event::Alias { .. }
                | Event::Scalar { .. }
                | Event::SequenceStart { .. }
                | Event::MappingStart { .. } => {
                    return Ok(Some(event));
                }
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } | Event::StreamEnd { .. } => break,
                _ => {}
            }
        }
        Ok(None)
    }

    fn read_value(&mut self, event: Event<'a>, depth: usize) -> Result<Value, YamlError> {
        if depth > MAX_DEPTH {
            return Err(YamlError::TooLarge(self.line));
        }
        let bytes_before = self.bytes;
        self.bytes += 64;
        let (value, anchor) = match event {
            Event::Alias { anchor_id, .. } => return self.repeat_value(anchor_id, depth),
            Event::Scalar { value, style, anchor_id, tag, .. } => {
                (self.read_scalar(&value, style, tag.as_deref()), anchor_id)
            }
            Event::SequenceStart { anchor_id, .. } => {
                let mut items = Vec::new();
                while let Some(event) = self.next_node_or_end()? {
                    items.push(self.read_value(event, depth + 1)?);
                }
                (items.into(), anchor_id)
            }
            Event::MappingStart { anchor_id, .. } => (self.read_map(depth + 1)?.into(), anchor_id),
            _ => return Err(YamlError::Syntax(self.line)),
        };
        if anchor > 0 {
            let bytes = self.bytes - bytes_before;
            self.count_copy(bytes)?;
            self.anchors.insert(anchor, Anchored { levels: count_levels(&value), value: value.clone(), bytes });
        }
        Ok(value)
    }

    fn repeat_value(&mut self, anchor: usize, depth: usize) -> Result<Value, YamlError> {
        let Anchored { value, bytes, levels } =
            self.anchors.get(&anchor).cloned().ok_or(YamlError::Syntax(self.line))?;
        self.bytes += bytes;
        self.count_copy(bytes)?;
        if depth + levels > MAX_DEPTH { Err(YamlError::TooLarge(self.line)) } else { Ok(value) }
    }

    fn count_copy(&mut self, bytes: usize) -> Result<(), YamlError> {
        self.repeated_bytes += bytes;
        if self.repeated_bytes > MAX_REPEATED_BYTES { Err(YamlError::TooLarge(self.line)) } else { Ok(()) }
    }

    fn read_scalar(&mut self, text: &str, style: ScalarStyle, tag: Option<&Tag>) -> Value {
        self.bytes += text.len();
        let is_tagged = |kind| tag.is_some_and(|tag| tag.is_yaml_core_schema_tag(kind));
        if tag.is_some_and(|tag| tag.suffix().ends_with("binary")) {
            self.loss.get_or_insert(Loss::Binary(self.line));
        }
        let has_type = ["bool", "int", "float", "null"].into_iter().any(is_tagged);
        if has_type || (matches!(style, ScalarStyle::Plain { .. }) && tag.is_none()) {
            resolve_plain(text)
        } else {
            text.into()
        }
    }

    /// A later key replaces an earlier one, also if one of them comes from `<<`.
    fn read_map(&mut self, depth: usize) -> Result<Map<String, Value>, YamlError> {
        let (mut map, mut own_keys) = (Map::new(), std::collections::BTreeSet::new());
        while let Some(event) = self.next_node_or_end()? {
            let line = self.line;
            let is_merge =
                matches!(&event, Event::Scalar { value, style: ScalarStyle::Plain { .. }, .. } if value == MERGE_KEY);
            let key = match self.read_value(event, depth)? {
                Value::String(text) => text,
                key @ (Value::Bool(_) | Value::Number(_)) => key.to_string(),
                _ => return Err(YamlError::Syntax(line)),
            };
            let event = self.next_node_or_end()?.ok_or(YamlError::Syntax(line))?;
            match self.read_value(event, depth)? {
                Value::Object(merged) if is_merge => map.extend(merged),
                Value::Array(maps) if is_merge => {
                    for merged in maps.into_iter().rev() {
                        let Value::Object(merged) = merged else { return Err(YamlError::Syntax(line)) };
                        map.extend(merged);
                    }
                }
                _ if is_merge => return Err(YamlError::Syntax(line)),
                value => {
                    let earlier = map.insert(key.clone(), value);
                    // A second `current-context` only overrules the first.
                    let had_entries = earlier.as_ref().is_some_and(|it| it.is_array() || it.is_object());
                    if !own_keys.insert(key.clone()) && had_entries && earlier.as_ref() != map.get(&key) {
                        self.loss.get_or_insert(Loss::RepeatedKey(line));
                    }
                }
            }
        }
        Ok(map)
    }
}

fn count_levels(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(count_levels).max().unwrap_or_default(),
        Value::Object(map) => 1 + map.values().map(count_levels).max().unwrap_or_default(),
        _ => 0,
    }
}

/// Returns the meaning of a value without quotes.
fn resolve_plain(text: &str) -> Value {
    let is_one_of = |words: &[&str]| {
        let is_spelling = |word: &&str| {
            let capital = word.to_ascii_uppercase();
            text == *word || text == capital || text == format!("{}{}", &capital[..1], &word[1..])
        };
        text.len() <= 5 && words.iter().any(is_spelling)
    };
    let number = match text.bytes().next() {
        Some(b'.') => parse_float(text),
        Some(b'0'..=b'9' | b'+' | b'-') => {
            let digits = text.replace('_', "");
            parse_integer(&digits).or_else(|| parse_float(&digits))
        }
        _ => None,
    };
    match number {
        Some(number) => number.into(),
        None if text.is_empty() || is_one_of(&["~", "null"]) => Value::Null,
        None if is_one_of(&["y", "yes", "true", "on"]) => true.into(),
        None if is_one_of(&["n", "no", "false", "off"]) => false.into(),
        None => text.into(),
    }
}

/// Parses an integer of 64 bits in Go's syntax.
fn parse_integer(text: &str) -> Option<Number> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text).to_ascii_lowercase();
    let prefixes = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)];
    let (digits, radix) = prefixes
        .into_iter()
        .find_map(|(prefix, radix)| Some((unsigned.strip_prefix(prefix).filter(|rest| !rest.is_empty())?, radix)))?;
    let size = u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'))?;
    match text.as_bytes()[0] {
        b'-' => i64::try_from(-i128::from(size)).ok().map(Number::from),
        b'+' => i64::try_from(size).ok().map(Number::from),
        _ => Some(size.into()),
    }
}

/// A number that is too large for 64 bits stays a text.
fn parse_float(text: &str) -> Option<Number> {
    text.parse().ok().and_then(Number::from_f64)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::kubernetes::kubectl_yaml::*;

    fn parse(text: &str) -> Value {
        parse_document(text).unwrap().value
    }

    #[test]
    fn values_without_quotes_mean_what_they_mean_to_kubectl() {
        for text in ["yEs", "61e9540", "oN", "nULL", "2026-12-24", "1:20", "0x", "0x+1", "-", "+inf", "1e", "1.2.3"] {
            assert_eq!(resolve_plain(text), text);
        }
        let typed = "[Y, Off, Null, ~, 0o17, 017, 089, 1_0, -0x1F, 0b11, 1e3, .5, 0, '1', !!str 1, !!int '1']";
        let meant = json!([true, false, null, null, 15, 15, 89.0, 10, -31, 3, 1000.0, 0.5, 0, "1", "1", 1]);
        assert_eq!(parse(typed), meant);
    }

    #[test]
    fn every_text_is_written_so_that_it_stays_one() {
        for text in [
            "yEs", "Y", "61e9540", "1e3", "1__0", "0O17", "0B1", "+1_", "<<", "a\nb\n", "", " a", "a: b", "#",
            "\u{2028}",
        ] {
            let value = json!({"name": text, "map": {text: 1}});
            assert_eq!(parse(&render_document(&value).unwrap_or_else(|| panic!("{text}"))), value);
        }
    }

    #[test]
    fn aliases_are_expanded_within_a_limit() {
        let merged = parse("a: &a {x: 1, z: 1}\nb: {<<: [*a, {x: 2, w: 2}], z: 3}");
        assert_eq!(merged["b"], json!({"x": 1, "w": 2, "z": 3}));
        let wide: String = (1..40).map(|it| format!("a{it}: &a{it} [*a{0}, *a{0}]\n", it - 1)).collect();
        let deep: String = (1..99).map(|it| format!("a{it}: &a{it} [*a{}]\n", it - 1)).collect();
        for text in [wide, deep] {
            assert!(matches!(parse_document(&format!("a0: &a0 x\n{text}")), Err(YamlError::TooLarge(_))));
        }
    }

    #[test]
    fn only_what_kubectl_does_not_read_is_a_loss() {
        for (text, loss) in [
            ("---\na: 1\n---\n", None),
            ("a: 1\n...\n# end\n", None),
            ("a: 2\na: 1\n", None),
            ("a: 1\n---\na: 2\n", Some(Loss::SecondDocument(3))),
            ("a: 1\n# \u{2028}\n", Some(Loss::UnicodeBreak(2))),
            ("a: [2]\na: 1\n", Some(Loss::RepeatedKey(2))),
        ] {
            assert_eq!(parse_document(text), Ok(Document { value: json!({"a": 1}), loss }), "{text}");
        }
    }
}
