//! Findings: problems that a node observes while a task runs, and that do not fail the task.
//!
//! When the shim raises or clears a finding, it appends a line to the *findings file*, next to the
//! logs of the attempt. A coordinator reads the end of that file for `yard run`, `yard show` and
//! `yard why`. So the prefixes of these lines are an interface between versions, and must not be
//! reworded.

/// A kind of finding, identified by the prefixes of its lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The prefix of the line that reports the problem.
    pub raised_prefix: &'static str,
    /// The prefix of the line that reports that the problem no longer exists.
    pub cleared_prefix: &'static str,
}

impl Finding {
    /// A prepare log belongs to no rank, so a request for it uses the local rank field to select a
    /// file. This value selects the findings file instead of the log.
    pub const FINDINGS_FILE_LOCAL_RANK: u32 = 1;

    /// The checkpoint signal was not sent: no process of the job has a handler for it, so it would
    /// terminate the job's processes.
    pub const UNHANDLED_SIGNAL: Finding = Finding {
        raised_prefix: "no process of the job handles checkpoint.signal",
        cleared_prefix: "the pending checkpoint.signal was delivered",
    };

    /// The node has seen no connection between the nodes of the job.
    pub const NODES_NOT_CONNECTED: Finding = Finding {
        raised_prefix: "this node has seen no connection between the job's nodes",
        cleared_prefix: "the job's nodes have connected",
    };

    /// The line of a findings file that raised this finding; `None` if there is none, or a later
    /// line cleared it.
    #[must_use]
    pub fn active_line_in(self, findings_text: &str) -> Option<&str> {
        let mut lines = findings_text.lines().rev();
        let last_line = lines.find(|line| {
            line.starts_with(self.raised_prefix) || line.starts_with(self.cleared_prefix)
        });
        last_line.filter(|line| line.starts_with(self.raised_prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_of_a_finding_decides_whether_it_is_active() {
        let finding @ Finding { raised_prefix, cleared_prefix } = Finding::NODES_NOT_CONNECTED;
        assert_eq!(
            finding.active_line_in(&format!("a\n{raised_prefix}\nb\n")),
            Some(raised_prefix)
        );
        assert_eq!(
            finding.active_line_in(&format!("{raised_prefix}\n{cleared_prefix} now\n")),
            None
        );
        assert_eq!(Finding::UNHANDLED_SIGNAL.active_line_in(raised_prefix), None);
    }
}
