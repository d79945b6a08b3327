//! Problems in a job file: each has a message, a location and a fix.
//!
//! All problems of a file are reported together, in line order. Beyond a limit, they are only
//! counted.

use super::tree::Origin;
use crate::limits::JOB_FILE_PROBLEMS_MAX;
use crate::{Diagnostic, ErrorCode};
use std::fmt;

/// The length to which [`escaped_excerpt`] truncates a text, in characters.
const EXCERPT_CHARS_MAX: usize = 60;

/// A [`Diagnostic`] without its location, field and value. The parser of a single value returns
/// this type, because it does not know that context.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Issue {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
    pub(crate) suggestion: Option<String>,
    pub(crate) fix: String,
    pub(crate) cli_hint: &'static str,
}

impl Issue {
    pub(crate) fn new(
        code: ErrorCode,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> Issue {
        Issue { code, message: message.into(), suggestion: None, fix: fix.into(), cli_hint: "" }
    }

    pub(crate) fn with_suggestion(mut self, nearest: Option<String>) -> Issue {
        self.suggestion = nearest;
        self
    }
}

/// The problems of one job file, in line order. Problems in flags follow those in the file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problems {
    /// The file name, escaped for display.
    file: Option<String>,
    list: Vec<Diagnostic>,
    /// The number of problems that did not fit in `list`.
    omitted_count: usize,
}

impl Problems {
    /// The problems that are reported in full: at most [`JOB_FILE_PROBLEMS_MAX`].
    #[must_use]
    pub fn list(&self) -> &[Diagnostic] {
        &self.list
    }

    /// The number of further problems, which were only counted.
    #[must_use]
    pub fn omitted_count(&self) -> usize {
        self.omitted_count
    }

    /// Whether there are no problems.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(crate) fn push(&mut self, problem: Diagnostic) {
        if self.is_full() {
            self.increment_omitted_count();
        } else {
            self.list.push(problem);
        }
    }

    /// Whether a further problem would only be counted.
    pub(crate) fn is_full(&self) -> bool {
        self.list.len() >= JOB_FILE_PROBLEMS_MAX
    }

    /// Counts one problem without listing it.
    pub(crate) fn increment_omitted_count(&mut self) {
        self.omitted_count += 1;
    }

    /// Sorts the problems by location, and records the file name for display.
    pub(crate) fn into_sorted(mut self, file: Option<&str>) -> Problems {
        self.list.sort_by_key(|problem| problem.at.sort_key());
        self.file = file.map(escaped_excerpt);
        self
    }
}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.list.len() + self.omitted_count;
        let noun = if count == 1 { "problem" } else { "problems" };
        write!(f, "{count} {noun}")?;
        if let Some(file) = &self.file {
            write!(f, " in {file}")?;
        }
        writeln!(f)?;
        for problem in &self.list {
            writeln!(f)?;
            if let (Some(file), Origin::File | Origin::Directive, 1..) =
                (&self.file, &problem.at.origin, problem.at.line)
            {
                write!(f, "{file}:")?;
            }
            write!(f, "{}", problem.at)?;
            if !problem.field.is_empty() {
                write!(f, "  {}", problem.field)?;
            }
            if !problem.value.is_empty() {
                write!(f, " = {}", problem.value)?;
            }
            writeln!(f, "  [{}]", problem.code.as_deref().unwrap_or_default())?;
            writeln!(f, "    {}", problem.message)?;
            if let Some(nearest) = &problem.nearest {
                writeln!(f, "    did you mean {nearest}?")?;
            }
            writeln!(f, "    fix: {}", problem.cli_fix())?;
        }
        if self.omitted_count > 0 {
            writeln!(f, "\nand {} more, not shown", self.omitted_count)?;
        }
        Ok(())
    }
}

impl std::error::Error for Problems {}

/// Prepares user input for a message: truncates it, and escapes the characters that could move the
/// terminal's cursor, be invisible or disguise the text.
#[must_use]
pub fn escaped_excerpt(text: &str) -> String {
    let mut excerpt = String::new();
    for (index, c) in text.chars().enumerate() {
        if index == EXCERPT_CHARS_MAX {
            excerpt.push_str("...");
            break;
        }
        match c {
            '\'' | '"' | '\\' => excerpt.push(c),
            _ => excerpt.extend(c.escape_debug()),
        }
    }
    excerpt
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::tree::Location;

    fn unknown_field_problem(line: u32, field: &str) -> Diagnostic {
        Diagnostic {
            at: Location { line, column: 1, origin: Origin::File },
            field: field.into(),
            nearest: Some("nodes".into()),
            ..Diagnostic::invalid("there is no such field", "write nodes")
                .with_code(ErrorCode::UnknownField)
        }
    }

    #[test]
    fn problems_are_sorted_by_line() {
        let mut problems = Problems::default();
        problems.push(unknown_field_problem(7, "b"));
        problems.push(unknown_field_problem(2, "a"));
        let problems = problems.into_sorted(Some("job.yaml"));
        assert_eq!(
            problems.to_string(),
            "2 problems in job.yaml\n\n\
             job.yaml:2:1  a  [Y1002]\n    there is no such field\n    \
             did you mean nodes?\n    fix: write nodes\n\n\
             job.yaml:7:1  b  [Y1002]\n    there is no such field\n    \
             did you mean nodes?\n    fix: write nodes\n"
        );
    }

    #[test]
    fn problems_beyond_the_limit_are_only_counted() {
        let mut problems = Problems::default();
        for line in 0..JOB_FILE_PROBLEMS_MAX as u32 + 5 {
            problems.push(unknown_field_problem(line + 1, "a"));
        }
        assert_eq!((problems.list().len(), problems.omitted_count()), (JOB_FILE_PROBLEMS_MAX, 5));
        assert!(problems.into_sorted(None).to_string().ends_with("and 5 more, not shown\n"));
    }

    #[test]
    fn an_excerpt_is_escaped_and_truncated() {
        assert_eq!(escaped_excerpt("a\x1b[2J\u{202e}b\n\"q\""), "a\\u{1b}[2J\\u{202e}b\\n\"q\"");
        assert_eq!(escaped_excerpt(&"x".repeat(100)).len(), EXCERPT_CHARS_MAX + "...".len());
    }
}
