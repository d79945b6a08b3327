//! The user's terminal, which the caller provides.

use crate::Error;
use crate::problem::{self, Problem, Severity};
use zeroize::Zeroizing;

/// A password, which is erased from memory after use.
pub type Password = Zeroizing<Vec<u8>>;

/// The input and output of a deployment.
#[derive(Clone, Copy, Debug)]
pub struct Console {
    /// Prints a line.
    pub print: fn(&str),
    /// Replaces the progress line. An empty text erases it.
    pub show_progress: fn(&str),
    /// Whether the user can answer questions.
    pub is_interactive: bool,
    /// Prompts for a password. The argument describes it in the prompt.
    pub read_password: fn(&str) -> Option<Password>,
    /// Asks the question in the first argument. Returns whether the user confirms it by typing the
    /// second argument.
    pub confirm: fn(&str, &str) -> bool,
}

impl Console {
    /// Announces the next step.
    pub(crate) fn step(&self, text: &str) {
        self.line(&format!("==> {text}"));
    }

    pub(crate) fn note(&self, text: &str) {
        self.line(&format!("note: {text}"));
    }

    pub(crate) fn warn(&self, text: &str) {
        self.line(&format!("warning: {text}"));
    }

    /// Prints problems, each with its fix.
    pub fn report(&self, problems: &[Problem]) {
        problem::describe(problems).iter().for_each(|text| self.line(text));
    }

    /// Prints problems, and fails if any is an error.
    pub(crate) fn stop_on_errors(&self, problems: &[Problem]) -> Result<(), Error> {
        self.report(problems);
        if problems.iter().any(|problem| problem.severity == Severity::Error) {
            let fix = "fix the errors above, and run the command again";
            return Err(Error::failed("the checks have failed", fix));
        }
        Ok(())
    }

    /// Erases the progress line, and prints `text`.
    pub(crate) fn line(&self, text: &str) {
        (self.show_progress)("");
        (self.print)(text);
    }
}
