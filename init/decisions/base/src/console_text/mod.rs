//! Texts for the console. The functions here only format values; `machine::console` prints the texts.

mod error_report;
pub mod table;

use std::time::Duration;

pub use error_report::ErrorReport;

use crate::timeline::StepOutcome;

/// Whether a text contains colours (ECMA-48 sequences).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColorMode {
    /// No colours: for the journal, files and programs.
    Plain,
    /// Colours: for a terminal.
    Color,
}

/// The meaning of a text, which decides its colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TextStyle {
    /// An action succeeded.
    Success,
    /// An action failed.
    Error,
    /// A note that needs attention.
    Note,
    /// A heading or a command.
    Strong,
}

impl ColorMode {
    /// Chooses the mode for an output, from the variables `NO_COLOR` (no-color.org) and `TERM`.
    pub fn choose(is_terminal: bool, no_color: Option<&str>, term: Option<&str>) -> Self {
        let is_plain = !is_terminal || no_color.is_some_and(|value| !value.is_empty()) || term == Some("dumb");
        if is_plain { ColorMode::Plain } else { ColorMode::Color }
    }

    /// Returns `text` in the style's colour, or unchanged without colours.
    pub fn apply(self, style: TextStyle, text: &str) -> String {
        let code = match style {
            TextStyle::Success => "32",
            TextStyle::Error => "31",
            TextStyle::Note => "33",
            TextStyle::Strong => "1",
        };
        match self {
            ColorMode::Plain => text.to_owned(),
            ColorMode::Color => format!("\x1b[{code}m{text}\x1b[0m"),
        }
    }
}

/// Formats a step that has ended: `[done] etcd's certificate authority (4 ms)`. A skipped step has no duration.
pub fn format_step(outcome: StepOutcome, step: &str, duration: Duration, colors: ColorMode) -> String {
    let step = replace_control_characters(step);
    match outcome {
        StepOutcome::Done => {
            format!("{} {step} ({})", colors.apply(TextStyle::Success, "[done]"), format_duration(duration))
        }
        StepOutcome::Skipped => format!("[skip] {step}"),
        StepOutcome::Failed => {
            format!("{} {step} ({})", colors.apply(TextStyle::Error, "[fail]"), format_duration(duration))
        }
    }
}

/// Formats a duration for people: `0.4 ms`, `12 ms`, `1.25 s`, `3 min 20 s`.
pub fn format_duration(duration: Duration) -> String {
    match duration.as_secs_f64() {
        seconds if seconds < 0.001 => format!("{:.1} ms", seconds * 1000.0),
        seconds if seconds < 0.9995 => format!("{:.0} ms", seconds * 1000.0),
        seconds if seconds < 9.995 => format!("{seconds:.2} s"),
        seconds if seconds < 119.5 => format!("{seconds:.0} s"),
        _ => {
            let seconds = (duration + Duration::from_millis(500)).as_secs();
            format!("{} min {} s", seconds / 60, seconds % 60)
        }
    }
}

/// Formats a duration for people, where the exact number of seconds does not matter.
pub fn format_rough_duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Formats a line that needs attention.
pub fn format_note(text: &str, colors: ColorMode) -> String {
    format!("{} {}", colors.apply(TextStyle::Note, "[note]"), replace_control_characters(text))
}

/// Whether two texts differ at most in their numbers. A new time, size or count is not worth another message.
pub fn equal_except_numbers(left: &str, right: &str) -> bool {
    fn split_at_numbers(text: &str) -> impl Iterator<Item = &str> {
        text.split(|c: char| c.is_ascii_digit()).filter(|part| !part.is_empty())
    }
    split_at_numbers(left).eq(split_at_numbers(right))
}

/// The last message about a state. A loop uses it to print a state that lasts only once.
#[derive(Debug, Default)]
pub struct LastMessage(String);

impl LastMessage {
    /// Replaces the message. Returns whether the new one differs.
    pub fn update(&mut self, message: &str) -> bool {
        let differs = self.0 != message;
        message.clone_into(&mut self.0);
        differs
    }
}

/// Replaces control characters by spaces, so that a text can't control the terminal.
pub fn replace_control_characters(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// The longest text that is taken from a node or an admin, in characters.
const MAX_TEXT_LENGTH: usize = 600;
/// How many characters of a problem stay before a fix of any length.
const MIN_PROBLEM_LENGTH: usize = 100;
/// Stands for what was cut, so that a part of a list is not taken for all of it.
const CUT_MARK: &str = " [...]";

/// Makes a text from outside fit for a stored record, and for a terminal.
pub fn limit_text(text: &str) -> String {
    replace_control_characters(&shorten_text(text, MAX_TEXT_LENGTH))
}

/// Cuts a text to `max_length` characters, and marks where. If it ends with a fix, the problem before that is cut first.
pub fn shorten_text(text: &str, max_length: usize) -> String {
    let (problem, fix) = crate::fix::sentences::split_before_last_fix(text);
    let room = max_length.saturating_sub(fix.chars().count()).max(MIN_PROBLEM_LENGTH);
    cut_end(&(cut_end(problem, room) + fix), max_length)
}

fn cut_end(text: &str, max_length: usize) -> String {
    if text.chars().nth(max_length).is_none() {
        return text.to_owned();
    }
    text.chars().take(max_length.saturating_sub(CUT_MARK.len())).chain(CUT_MARK.chars()).collect()
}

#[cfg(test)]
mod tests;
