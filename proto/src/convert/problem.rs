//! Converts the problems and warnings of job files.

use crate::v1::{self, ProblemOrigin};
use yard_common::Diagnostic;
use yard_common::spec::Problems;
use yard_common::spec::tree::{Location, Origin};

impl From<&Problems> for v1::ProblemList {
    fn from(problems: &Problems) -> Self {
        v1::ProblemList {
            problems: problems.list().iter().map(v1::Problem::from).collect(),
            left_out: u32::try_from(problems.omitted_count()).unwrap_or(u32::MAX),
        }
    }
}

impl From<&Diagnostic> for v1::Problem {
    fn from(problem: &Diagnostic) -> Self {
        let location = &problem.at;
        let (origin, flag) = match &location.origin {
            Origin::File => (ProblemOrigin::File, String::new()),
            Origin::Directive => (ProblemOrigin::Directive, String::new()),
            Origin::Flag(flag) => (ProblemOrigin::Flag, flag.to_string()),
            // The protocol has no origin for a file that supplies the rows of an array job. So such
            // a file is reported as a flag whose text is `FILE:LINE`.
            Origin::Rows(file) => (ProblemOrigin::Flag, format!("{file}:{}", location.line)),
        };
        v1::Problem {
            code: problem.code.clone().unwrap_or_default(),
            line: location.line,
            column: location.column,
            origin: origin.into(),
            flag,
            field: problem.field.clone(),
            value: problem.value.clone(),
            message: problem.message.clone(),
            // `nearest` is the most similar valid name, for "did you mean".
            nearest: problem.nearest.clone().unwrap_or_default(),
            fix: problem.fix.clone(),
        }
    }
}

impl From<&v1::Problem> for Diagnostic {
    /// Drops the line number, because it refers to the canonical spec that was sent, not to the
    /// user's file. The field's path locates the problem instead.
    fn from(problem: &v1::Problem) -> Self {
        let none_if_empty = |text: &str| (!text.is_empty()).then(|| text.to_string());
        let flag = none_if_empty(&problem.flag).map(|flag| Origin::Flag(flag.into()));
        Diagnostic {
            code: none_if_empty(&problem.code),
            at: Location { origin: flag.unwrap_or_default(), ..Location::default() },
            field: problem.field.clone(),
            value: problem.value.clone(),
            nearest: none_if_empty(&problem.nearest),
            ..Diagnostic::invalid(&problem.message, &problem.fix)
        }
    }
}

impl From<&v1::Warning> for Diagnostic {
    fn from(v1::Warning { field, message, fix }: &v1::Warning) -> Self {
        Diagnostic { field: field.clone(), ..Diagnostic::advice(message, fix) }
    }
}
