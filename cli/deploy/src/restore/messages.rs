//! Reads the JSON lines that `yard` writes to `YARD_MESSAGE_FILE`.

use crate::Error;
use serde::Deserialize;

/// The messages of one command.
#[derive(Debug, Default)]
pub(super) struct Messages {
    /// Its notes and warnings, as it would have printed them.
    pub(super) notices: Vec<String>,
    /// Why it has failed.
    pub(super) error: Option<Error>,
}

#[derive(Deserialize)]
struct Line {
    yard_message: Option<Message>,
    yard_error: Option<Failure>,
}

#[derive(Deserialize)]
struct Message {
    level: String,
    text: String,
}

#[derive(Deserialize)]
struct Failure {
    message: String,
    fix: String,
}

impl Messages {
    /// Skips lines that are not JSON, such as the errors of other programs.
    pub(super) fn parse(text: &str) -> Messages {
        let mut messages = Messages::default();
        for line in text.lines().filter_map(|line| serde_json::from_str::<Line>(line).ok()) {
            let notice = line.yard_message.filter(|message| message.level != "info");
            messages.notices.extend(notice.map(|message| message.text));
            if let Some(Failure { message, fix }) = line.yard_error {
                messages.error = Some(Error::failed(message, fix));
            }
        }
        messages
    }
}

/// The error for the backup `name`. `output` is that of the command that has failed to read it.
pub(super) fn unusable_backup(name: &str, output: &str) -> Error {
    let Error { message, fix } = Messages::parse(output).error.unwrap_or_else(|| {
        Error::failed(output, "no coordinator was stopped; fix the cause, or name another backup")
    });
    Error::failed(format!("cannot use the backup {name}: {message}"), fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = r#"{"yard_message":{"level":"info","text":"warning: by its text"}}
{"yard_message":{"level":"note","text":"kept"}}
sh: another program has printed this
{"yard_error":{"code":"Y3006","message":"damaged","fix":"use another backup","problems":[]}}"#;

    #[test]
    fn messages_are_selected_by_their_level() {
        assert_eq!(Messages::parse(OUTPUT).notices, ["kept"]);
    }

    #[test]
    fn an_unusable_backup_gives_one_error_with_the_fix_of_its_cause() {
        let Error { message, fix } = unusable_backup("b", OUTPUT);
        assert_eq!((&*message, &*fix), ("cannot use the backup b: damaged", "use another backup"));
        let error = unusable_backup("b", "no such file");
        assert_eq!(error.message, "cannot use the backup b: no such file");
    }
}
