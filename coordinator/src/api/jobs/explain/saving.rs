//! The remarks in `yard why` about the nodes that are still saving or copying an attempt's data.

use yard_common::state::AssignmentState;
use yard_convert::node_name;
use yard_core::state::{Job, State, TaskStatus};
use yard_proto::v1;

/// The remark names at most this many nodes.
const NODES_MAX: usize = 8;

/// The note about the nodes that are saving the data of a task's current attempt, if any.
pub(super) fn still_saving_note(state: &State, job: &Job, status: &TaskStatus) -> Option<String> {
    let allocation = state.allocations.get(status.phase.allocation()?)?;
    if !allocation.saves_results.unwrap_or_else(|| job.compiled.saves_results()) {
        return None;
    }
    let assignments = allocation.assignments.iter().filter(|assignment| !assignment.awaits_copy());
    let saving = assignments.filter(|assignment| assignment.state == AssignmentState::Exited);
    let names: Vec<_> = saving.map(|assignment| node_name(state, assignment.node)).collect();
    still_saving_remark(&names)
}

/// One remark for each node on which the outputs of a task's current attempt wait for their second
/// copy. `reasons` are the nodes' reports about that attempt.
pub(super) fn copy_waits(
    state: &State,
    status: &TaskStatus,
    reasons: &[v1::PreparingStep],
) -> Vec<String> {
    let Some(allocation) = status.phase.allocation().and_then(|id| state.allocations.get(id))
    else {
        return Vec::new();
    };
    let resources = if allocation.holds_resources() { "" } else { ", and holds no resources" };
    let waiting = allocation.assignments.iter().filter(|assignment| assignment.awaits_copy());
    let describe = |node: String| {
        let reason = reasons.iter().find(|reason| reason.node == node);
        let reason = reason.map_or(String::new(), |reason| format!(": {}", reason.step));
        format!(
            "the ranks on {node} have exited; the attempt waits until their outputs have a second \
             copy{resources}{reason}"
        )
    };
    waiting.take(NODES_MAX).map(|assignment| describe(node_name(state, assignment.node))).collect()
}

/// The remark about `nodes`, whose ranks have exited but whose data is not saved yet. `None` if
/// `nodes` is empty.
fn still_saving_remark(nodes: &[String]) -> Option<String> {
    let names = nodes[..nodes.len().min(NODES_MAX)].join(", ");
    let ellipsis = if nodes.len() > NODES_MAX { ", ..." } else { "" };
    (!nodes.is_empty()).then(|| {
        format!(
            "the ranks on {names}{ellipsis} have exited; the attempt waits up to 10 minutes until \
             their outputs are saved and their writes to volumes are uploaded"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remark_names_saving_nodes_up_to_the_limit() {
        assert_eq!(still_saving_remark(&[]), None);
        let nodes: Vec<String> = (1..=9).map(|number| format!("n{number}")).collect();
        assert!(
            still_saving_remark(&nodes[..2])
                .unwrap()
                .starts_with("the ranks on n1, n2 have exited")
        );
        assert!(still_saving_remark(&nodes).unwrap().contains("n8, ... have exited"));
    }
}
