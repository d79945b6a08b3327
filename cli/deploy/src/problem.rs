//! Problems that are found before anything is changed, and reported together.

/// Whether a problem stops the deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Nothing is changed until the problem is fixed.
    Error,
    /// The cluster works, but perhaps not as expected.
    Warning,
}

/// A problem of the cluster file or of a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Whether the problem stops the deployment.
    pub severity: Severity,
    /// The host's display name, or a position such as `cluster.yaml:7`. Problems that differ only
    /// in this field are printed once.
    pub subject: String,
    /// What is wrong.
    pub message: String,
    /// What to do about it.
    pub fix: String,
}

impl Problem {
    /// A problem that stops the deployment.
    pub fn error(subject: &str, message: impl Into<String>, fix: impl Into<String>) -> Problem {
        let subject = subject.to_string();
        Problem { severity: Severity::Error, subject, message: message.into(), fix: fix.into() }
    }

    /// A problem that is only reported.
    pub fn warning(subject: &str, message: impl Into<String>, fix: impl Into<String>) -> Problem {
        Problem { severity: Severity::Warning, ..Problem::error(subject, message, fix) }
    }
}

/// Describes each problem once, with all of its subjects. Errors come last, so that warnings do not
/// scroll them out of view.
pub(crate) fn describe(problems: &[Problem]) -> Vec<String> {
    let mut groups: Vec<(&Problem, Vec<&str>)> = Vec::new();
    for problem in problems {
        let is_same =
            |first: &Problem| first.message == problem.message && first.fix == problem.fix;
        match groups.iter_mut().find(|(first, _)| is_same(first)) {
            Some((_, subjects)) => subjects.push(&problem.subject),
            None => groups.push((problem, vec![&problem.subject])),
        }
    }
    groups.sort_by_key(|(problem, _)| problem.severity == Severity::Error);
    let describe_group = |(problem, subjects): (&Problem, Vec<&str>)| {
        let severity = match problem.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
        };
        let message = problem.message.replace('\n', "\n    ");
        let mut text = format!("{severity}: {}: {message}", subjects.join(", "));
        if !problem.fix.is_empty() {
            text += &format!("\n  fix: {}", problem.fix);
        }
        text
    };
    groups.into_iter().map(describe_group).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_problems_are_printed_once_and_errors_last() {
        let problems = [
            Problem::error("n1", "the disk is full", "free space"),
            Problem::warning("n2", "no NTP", ""),
            Problem::error("n3", "the disk is full", "free space"),
        ];
        let expected =
            ["warning: n2: no NTP", "error: n1, n3: the disk is full\n  fix: free space"];
        assert_eq!(describe(&problems), expected);
    }
}
