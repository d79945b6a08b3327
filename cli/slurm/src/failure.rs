//! Why a command has failed. Where Slurm has a message for a failure, that message comes first,
//! since tools match it. A line that begins with `hint:` then gives the cause or the fix.

use yard_client::ClientError;
use yard_steps::client::StepError;

/// The exit code of `sbatch`, `srun` and `salloc` for an invalid option.
const INVALID_OPTION_EXIT_CODE: u8 = 255;

/// A failed command's exit code and messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) exit_code: u8,
    lines: Vec<Line>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Line {
    /// A line that is printed with the command's name as its prefix.
    Prefixed(String),
    Plain(String),
}

impl Failure {
    pub(crate) fn error(message: impl AsRef<str>) -> Failure {
        Failure::prefixed(format!("error: {}", message.as_ref()))
    }

    pub(crate) fn fatal(message: impl AsRef<str>) -> Failure {
        Failure::prefixed(format!("fatal: {}", message.as_ref()))
    }

    pub(crate) fn invalid_option(message: impl AsRef<str>) -> Failure {
        Failure::error(message).with_invalid_option_code()
    }

    /// A failure of a system call. The message is `cannot ACTION: ERROR`.
    pub(crate) fn io(action: &str, error: &dyn std::error::Error) -> Failure {
        Failure::error(format!("cannot {action}: {}", yard_sdk::error::format_error_chain(error)))
    }

    /// A message after the command's name, without a severity.
    pub(crate) fn prefixed(message: String) -> Failure {
        Failure { exit_code: 1, lines: vec![Line::Prefixed(message)] }
    }

    /// A message without the command's name.
    pub(crate) fn plain(message: impl Into<String>) -> Failure {
        Failure { exit_code: 1, lines: vec![Line::Plain(message.into())] }
    }

    pub(crate) fn with_invalid_option_code(self) -> Failure {
        Failure { exit_code: INVALID_OPTION_EXIT_CODE, ..self }
    }

    /// Replaces the default exit code with the one in an environment variable, if that is set.
    pub(crate) fn with_exit_code_from(self, variable: &str) -> Failure {
        let code = std::env::var(variable).ok().and_then(|text| text.parse().ok());
        let code = code.filter(|code| *code > 0 && self.exit_code == 1);
        Failure { exit_code: code.unwrap_or(self.exit_code), ..self }
    }

    pub(crate) fn hint(mut self, text: impl AsRef<str>) -> Failure {
        let lines = text.as_ref().lines().filter(|line| !line.trim().is_empty());
        self.lines.extend(lines.map(|line| Line::Prefixed(format!("hint: {line}"))));
        self
    }

    /// Appends the messages of another failure.
    pub(crate) fn followed_by(mut self, other: Failure) -> Failure {
        self.lines.extend(other.lines);
        self
    }

    pub(crate) fn render(&self, command_name: &str) -> String {
        let render_line = |line: &Line| match line {
            Line::Prefixed(text) => format!("{command_name}: {text}\n"),
            Line::Plain(text) => format!("{text}\n"),
        };
        self.lines.iter().map(render_line).collect()
    }
}

impl From<yard_sdk::Error> for Failure {
    fn from(error: yard_sdk::Error) -> Failure {
        Failure::error(error.message.trim_end()).hint(error.cli_fix())
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        yard_sdk::Error::from(error).into()
    }
}

impl From<StepError> for Failure {
    fn from(error: StepError) -> Failure {
        Failure::error(error.to_string())
    }
}
