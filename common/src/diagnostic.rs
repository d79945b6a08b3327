//! The one type of errors, job-file problems and advice, which each interface renders in its own
//! way.
//!
//! **Invariant.** The portal shows `message` and `fix` unchanged, so they name job fields. Flags
//! that apply the fix belong in `cli_hint`, which only terminals show.

use crate::ErrorCode;
use crate::spec::tree::{Location, Origin};
use std::fmt::{self, Write};

/// A source line is truncated to this many characters.
const LINE_CHARS_MAX: usize = 120;

/// The class of an error, for programs to match on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ErrorKind {
    /// An argument, job file or configuration file is invalid. Advice has this kind too.
    #[default]
    Invalid,
    /// The job, context or file does not exist.
    NotFound,
    /// No coordinator answered in time, or none is configured.
    Unreachable,
    /// The user lacks the permission, or a certificate was not accepted.
    Denied,
    /// The cluster refused the request for another reason, or sent an unusable response.
    Refused,
    /// An operation on this machine failed, such as writing a file.
    Local,
    /// A download is missing some files.
    Incomplete,
    /// A job failed or was cancelled.
    JobFailed,
}

/// An error or a warning, with a suggested fix. A text that does not apply is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnostic {
    /// The class of the error.
    pub kind: ErrorKind,
    /// The stable code, such as `Y2003`, whose page in `docs/errors` has the cause and the fix. It
    /// is text, because a newer coordinator can send a code that this version does not know.
    pub code: Option<String>,
    /// Where the value was given: in the job file, in a script's `#YARD` directive, in a flag, or
    /// in a parameter file.
    pub at: Location,
    /// The field, such as `resources.gpus` or `roles[1].command`.
    pub field: String,
    /// The rejected value, shortened, with control characters escaped.
    pub value: String,
    /// What is wrong, in lower case and without a final period; may have several lines.
    pub message: String,
    /// The valid value or field name that is most similar to the invalid one, for "did you mean".
    pub nearest: Option<String>,
    /// An instruction that fixes the problem.
    pub fix: String,
    /// The flag or command of `yard` that helps with the fix.
    pub cli_hint: String,
    /// For an invalid job, each problem with its field. `message` lists them too.
    pub problems: Vec<Diagnostic>,
}

impl Diagnostic {
    /// An error without a code.
    pub fn new(kind: ErrorKind, message: impl Into<String>, fix: impl Into<String>) -> Diagnostic {
        Diagnostic { kind, message: message.into(), fix: fix.into(), ..Diagnostic::default() }
    }

    /// An error of kind [`ErrorKind::Invalid`].
    pub fn invalid(message: impl Into<String>, fix: impl Into<String>) -> Diagnostic {
        Diagnostic::new(ErrorKind::Invalid, message, fix)
    }

    /// An error of kind [`ErrorKind::Local`], whose message includes every cause.
    pub fn local(error: &dyn std::error::Error, fix: impl Into<String>) -> Diagnostic {
        Diagnostic::new(ErrorKind::Local, format_error_chain(error), fix)
    }

    /// Advice about something that is valid, but probably unintended.
    pub fn advice(message: impl Into<String>, fix: impl Into<String>) -> Diagnostic {
        Diagnostic::new(ErrorKind::default(), message, fix)
    }

    /// Sets the stable code.
    #[must_use]
    pub fn with_code(self, code: ErrorCode) -> Diagnostic {
        Diagnostic { code: Some(code.to_string()), ..self }
    }

    /// Sets the part of the fix that only terminals show.
    #[must_use]
    pub fn with_cli_hint(self, cli_hint: impl Into<String>) -> Diagnostic {
        Diagnostic { cli_hint: cli_hint.into(), ..self }
    }

    /// The stable code, if there is one that this version knows.
    #[must_use]
    pub fn error_code(&self) -> Option<ErrorCode> {
        let text = self.code.as_ref()?;
        ErrorCode::ALL.iter().copied().find(|code| code.to_string() == *text)
    }

    /// The fix for a terminal: `fix` and `cli_hint`.
    #[must_use]
    pub fn cli_fix(&self) -> String {
        join_clauses(&self.fix, &self.cli_hint)
    }

    /// The field, the message and the fix, separated by punctuation and without `cli_hint`.
    #[must_use]
    pub fn summary(&self) -> String {
        join_clauses(&self.field_and_message(), &self.fix)
    }

    fn field_and_message(&self) -> String {
        let message = self.message.trim_end();
        // Advice has no code. The message of a refusal, which has one, already names its field.
        if self.field.is_empty() || self.code.is_some() {
            message.into()
        } else {
            format!("{}: {message}", self.field)
        }
    }
}

/// The form for a terminal. [`render_problems`] has the longer form for the problems of a job file.
impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(code) = &self.code {
            write!(f, "[{code}] ")?;
        }
        match &self.at.origin {
            Origin::File | Origin::Directive if self.at.line == 0 => {}
            Origin::File | Origin::Directive => write!(f, "line {}: ", self.at.line)?,
            Origin::Flag(_) | Origin::Rows(_) => write!(f, "{}: ", self.at)?,
        }
        f.write_str(&self.field_and_message())?;
        match self.cli_fix() {
            fix if fix.is_empty() => Ok(()),
            fix => write!(f, "\n  fix: {fix}"),
        }
    }
}

impl std::error::Error for Diagnostic {}

/// Formats an error and all of its causes, separated by colons.
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let _ = write!(text, ": {error}");
        cause = error.source();
    }
    text
}

/// Renders the problems of a job for a terminal, and counts `omitted_count` further ones. `file` is
/// the job file's name. If its text is given as `source`, each problem quotes its line.
#[must_use]
pub fn render_problems(
    problems: &[Diagnostic],
    omitted_count: usize,
    file: Option<&str>,
    source: Option<&str>,
) -> String {
    let mut blocks = Vec::from_iter(problems.iter().map(|it| render_problem(it, file, source)));
    if omitted_count > 0 {
        blocks.push(format!("and {omitted_count} more, not shown\n"));
    }
    blocks.join("\n")
}

fn render_problem(problem: &Diagnostic, file: Option<&str>, source: Option<&str>) -> String {
    let Diagnostic { at, field, value, .. } = problem;
    let line_number = at.job_file_line();
    let location = match &at.origin {
        Origin::Flag(flag) => Some(flag.to_string()),
        Origin::Rows(_) => Some(at.to_string()),
        Origin::File | Origin::Directive if at.line > 0 => file.map(|file| format!("{file}:{at}")),
        Origin::File | Origin::Directive => file.map(String::from),
    };
    let subject = if value.is_empty() { field.clone() } else { format!("{field} = {value}") };
    let code = problem.code.as_ref().map(|code| format!("[{code}]"));
    let heading = [location, (!field.is_empty()).then_some(subject), code];
    let mut out = Vec::from_iter(heading.into_iter().flatten()).join("  ") + "\n";
    // Line 0 means "no line": it wraps to an index that no source has.
    if let Some(line) = source.and_then(|text| text.lines().nth(line_number.wrapping_sub(1))) {
        // Control characters could move the cursor. Each becomes one space, so the caret stays
        // aligned.
        let control_to_space = |c: char| if c.is_control() { ' ' } else { c };
        let text: String = line.chars().take(LINE_CHARS_MAX).map(control_to_space).collect();
        out += &format!("  {line_number} | {}\n", text.trim_end());
        let (width, column) = (line_number.to_string().len(), at.column as usize);
        if (1..=LINE_CHARS_MAX).contains(&column) {
            out += &format!("  {:width$} | {:>column$}\n", "", "^");
        }
    }
    out += &format!("  {}\n", problem.message);
    if let Some(nearest) = &problem.nearest {
        out += &format!("  did you mean {nearest}?\n");
    }
    out + &format!("  fix: {}\n", problem.cli_fix())
}

fn join_clauses(first: &str, second: &str) -> String {
    let separator = if first.is_empty() || second.is_empty() { "" } else { "; " };
    format!("{first}{separator}{second}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Draft;

    #[test]
    fn only_the_form_for_a_terminal_has_the_cli_hint() {
        let advice = Diagnostic { field: "code".into(), ..Diagnostic::advice("old\n", "set it") };
        let advice = advice.with_cli_hint("pass --code");
        assert_eq!(advice.to_string(), "code: old\n  fix: set it; pass --code");
        assert_eq!(advice.summary(), "code: old; set it");
        let error = Diagnostic::invalid("bad", "edit it").with_code(ErrorCode::UnknownField);
        assert_eq!(error.to_string(), "[Y1002] bad\n  fix: edit it");
    }

    #[test]
    fn every_problem_has_line_caret_and_fix() {
        let source = "name: a\nndoes: 4\nresources:\n  memory: 64\ncommand: x\n";
        let mut draft = Draft::read(source.as_bytes(), Some("job.yaml"));
        draft.set("priority", "urgent", "--priority");
        let problems = draft.validate().unwrap_err();
        let text = render_problems(problems.list(), 0, Some("job.yaml"), Some(source));
        assert!(text.contains("job.yaml:2:1  ndoes"), "{text}");
        assert!(text.contains("  2 | ndoes: 4\n    | ^\n"), "{text}");
        assert!(text.contains("  did you mean nodes?\n"), "{text}");
        assert!(text.contains("  4 |   memory: 64\n    |           ^\n"), "{text}");
        assert!(text.contains("\n--priority  priority = urgent  [Y10"), "{text}");
        assert_eq!(text.matches("  fix: ").count(), 3, "{text}");
    }

    #[test]
    fn control_characters_in_a_source_line_become_spaces() {
        let at = Location { line: 1, column: 2, origin: Origin::File };
        let problem = Diagnostic { at, ..Diagnostic::default() };
        let text = render_problems(&[problem], 0, None, Some("a\x1b[2Jb"));
        assert!(text.contains("  1 | a [2Jb\n    |  ^\n"), "{text:?}");
    }
}
