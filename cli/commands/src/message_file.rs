//! `YARD_MESSAGE_FILE`: writes the messages of `yard` to a file as JSON lines.
//!
//! A program that runs `yard` needs this, because on standard error it could not distinguish the
//! messages from a job's logs.

use schemars::JsonSchema;
use serde::Serialize;
use std::fs::File;
use std::io::Write;
use yard_present::json::to_value;
use yard_present::text::sanitize;

const PATH_VARIABLE: &str = "YARD_MESSAGE_FILE";

/// Whether the environment names a message file.
pub(crate) fn is_enabled() -> bool {
    std::env::var_os(PATH_VARIABLE).is_some_and(|path| !path.is_empty())
}

/// Appends the messages in `text` to the file. Returns false if the caller must print them instead.
pub(crate) fn append_messages(text: &str) -> bool {
    if !is_enabled() {
        return false;
    }
    let to_json_line = |yard_message| format!("{}\n", to_value(MessageLine { yard_message }));
    let lines: String = split_messages(&sanitize(text)).into_iter().map(to_json_line).collect();
    append_json_lines(&lines)
}

/// Appends JSON lines. Returns false if there is no file, or it cannot be written.
pub(crate) fn append_json_lines(lines: &str) -> bool {
    let Some(path) = std::env::var_os(PATH_VARIABLE) else { return false };
    let file = File::options().append(true).create(true).open(path);
    file.and_then(|mut file| file.write_all(lines.as_bytes())).is_ok()
}

/// The line that reports a message to a program.
#[derive(Serialize, JsonSchema)]
struct MessageLine {
    /// The message.
    yard_message: Message,
}

/// A message of `yard` itself.
#[derive(Serialize, JsonSchema)]
struct Message {
    /// How important it is.
    level: Level,
    /// The message as `yard` would print it on stderr; may have several lines.
    text: String,
}

/// The importance of a message.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum Level {
    /// Progress, or a confirmation.
    Info,
    /// Something that the user may not expect.
    Note,
    /// A problem that does not stop the command.
    Warning,
}

/// Splits `text` into messages. Each unindented line starts one, and its label, such as `note:`,
/// gives the level. Indented lines continue the previous message.
fn split_messages(text: &str) -> Vec<Message> {
    let mut messages: Vec<Message> = Vec::new();
    for line in text.lines() {
        if let Some(last_message) = messages.last_mut().filter(|_| line.starts_with(' ')) {
            last_message.text += &format!("\n{line}");
            continue;
        }
        let level = match line.split_once([':', '[']) {
            Some(("warning" | "missing" | "error", _)) => Level::Warning,
            Some(("note", _)) => Level::Note,
            _ => Level::Info,
        };
        messages.push(Message { level, text: line.into() });
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indented_lines_belong_to_the_preceding_message() {
        let actual = split_messages("job 8:\nwarning: lost\n  fix: retry\nnote: a warning: none");
        let actual: Vec<_> = actual.iter().map(|message| (message.level, &*message.text)).collect();
        let expected = [
            (Level::Info, "job 8:"),
            (Level::Warning, "warning: lost\n  fix: retry"),
            (Level::Note, "note: a warning: none"),
        ];
        assert_eq!(actual, expected);
    }
}
