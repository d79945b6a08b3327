//! Converts the watchdog's conclusions to messages.

use crate::node::node_name;
use yard_core::state::{Job, State};
use yard_core::watchdog::{Culprit, Hang};
use yard_proto::v1;

/// The rank that caused a hang or a failure, with the name of its node.
pub fn culprit_to_proto(state: &State, culprit: &Culprit) -> v1::Culprit {
    v1::Culprit {
        rank: culprit.rank,
        node: node_name(state, culprit.node),
        function: culprit.function.to_string(),
        file: culprit.file.to_string(),
        line: culprit.line,
    }
}

/// The hang of one of the job's attempts. Leaves `groups` (the ranks, grouped by stack) empty.
pub fn hang_to_proto(state: &State, job: &Job, hang: &Hang) -> v1::Hang {
    v1::Hang {
        since_cluster_ms: hang.since_ms,
        step: hang.step,
        culprit: hang.culprit.as_ref().map(|culprit| culprit_to_proto(state, culprit)),
        restart_cluster_ms: hang.restart_at_ms,
        auto_resume: job.compiled.auto_resumes(),
        groups: Vec::new(),
    }
}
