//! Converts and displays the validation problems of job files.

use crate::v1::{self, ProblemOrigin};
use std::fmt;
use yard_common::spec::tree::Origin;
use yard_common::spec::{Problem, Problems};

impl From<&Problems> for v1::ProblemList {
    fn from(problems: &Problems) -> Self {
        v1::ProblemList {
            problems: problems.list().iter().map(v1::Problem::from).collect(),
            left_out: u32::try_from(problems.omitted_count()).unwrap_or(u32::MAX),
        }
    }
}

impl From<&Problem> for v1::Problem {
    fn from(problem: &Problem) -> Self {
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
            code: problem.code.to_string(),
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

impl fmt::Display for v1::Problem {
    /// Uses the format of [`Problem`], so that a problem looks the same whether the client or a
    /// coordinator found it. Error codes of later versions are shown unchanged.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.origin(), self.line) {
            (ProblemOrigin::Flag, _) => f.write_str(&self.flag)?,
            // Line 0 means that the problem concerns the whole file.
            (_, 0) => f.write_str("file")?,
            (_, line) => write!(f, "{line}:{}", self.column)?,
        }
        if !self.field.is_empty() {
            write!(f, "  {}", self.field)?;
        }
        if !self.value.is_empty() {
            write!(f, " = {}", self.value)?;
        }
        writeln!(f, "  [{}]", self.code)?;
        writeln!(f, "    {}", self.message)?;
        if !self.nearest.is_empty() {
            writeln!(f, "    did you mean {}?", self.nearest)?;
        }
        write!(f, "    fix: {}", self.fix)
    }
}
