//! Findings: problems that a node observes while a task runs, and that do not fail the task.
//!
//! The shim appends a line to a file next to the logs of the attempt when it raises or clears a
//! finding. A coordinator reads the end of that file for `yard run`, `show` and `why`. So the
//! beginnings of these lines are an interface between versions, and must not be reworded.

/// How the lines of one finding begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The problem exists.
    pub raised: &'static str,
    /// The problem no longer exists.
    pub cleared: &'static str,
}

impl Finding {
    /// The local rank number that selects the findings in a request for a node's prepare log. An
    /// older agent answers with the prepare log, which has no findings.
    pub const LOG_SOURCE: u32 = 1;

    /// A checkpoint signal is pending, because it would have terminated every process.
    pub const UNHANDLED_SIGNAL: Finding = Finding {
        raised: "no process of the job handles checkpoint.signal",
        cleared: "the pending checkpoint.signal was delivered",
    };

    /// The node has seen no connection between the nodes of the job.
    pub const UNCONNECTED: Finding = Finding {
        raised: "this node has seen no connection between the job's nodes",
        cleared: "the job's nodes have connected",
    };

    /// The line of a node's findings that raised this finding, unless a later line cleared it.
    #[must_use]
    pub fn open_in(self, log: &str) -> Option<&str> {
        let mut lines = log.lines().rev();
        let last =
            lines.find(|line| line.starts_with(self.raised) || line.starts_with(self.cleared));
        last.filter(|line| line.starts_with(self.raised))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_of_a_finding_counts() {
        let finding @ Finding { raised, cleared } = Finding::UNCONNECTED;
        assert_eq!(finding.open_in(&format!("a\n{raised}\nb\n")), Some(raised));
        assert_eq!(finding.open_in(&format!("{raised}\n{cleared} now\n")), None);
        assert_eq!(Finding::UNHANDLED_SIGNAL.open_in(raised), None);
    }
}
