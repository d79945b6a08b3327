//! The remark in `yard why` about the nodes that are still saving an attempt's data.

use yard_common::state::AssignmentState;
use yard_convert::node_name;
use yard_core::state::{Job, State, TaskStatus};

/// The remark names at most this many nodes.
const NODES_MAX: usize = 8;

/// The note about the nodes that are saving the data of a task's current attempt, if any.
pub(super) fn still_saving_note(state: &State, job: &Job, status: &TaskStatus) -> Option<String> {
    let allocation = state.allocations.get(status.phase.allocation()?)?;
    if !allocation.saves_results.unwrap_or_else(|| job.compiled.saves_results()) {
        return None;
    }
    let assignments = allocation.assignments.iter();
    let saving = assignments.filter(|assignment| assignment.state == AssignmentState::Exited);
    let names: Vec<_> = saving.map(|assignment| node_name(state, assignment.node)).collect();
    still_saving_remark(&names)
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
