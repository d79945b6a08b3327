//! Remarks (extra lines in the output of `yard why`) about an attempt's data: which nodes are still
//! saving it, and which writes to volumes are failing or lost.

use crate::api::Api;
use futures_util::future::join_all;
use yard_common::id::{AllocationId, JobId, NodeId, TaskIndex};
use yard_common::log_labels::is_write_loss;
use yard_common::state::AssignmentState;
use yard_convert::node_name;
use yard_core::state::{Assignment, Job, State, TaskPhase, TaskStatus};
use yard_present::view::remark;
use yard_proto::v1;

/// An explanation reads the logs of at most this many nodes, and a remark names at most this many.
const NODES_MAX: usize = 8;

impl Api {
    /// Remarks on unsaved data of a task's current attempt, or of the attempt that succeeded.
    pub(super) async fn unsaved_data_remarks(
        &self,
        state: &State,
        (id, job): (JobId, &Job),
        (task, status): (TaskIndex, &TaskStatus),
    ) -> Vec<v1::Remark> {
        let mut remarks = Vec::new();
        // Choose the assignments whose logs are scanned for lost writes. Each is identified by its
        // node, and the index of its group in the job's resource request.
        let (allocation_id, mut assignments) = if let Some(current_allocation_id) =
            status.phase.allocation()
        {
            let Some(current_allocation) = state.allocations.get(current_allocation_id) else {
                return remarks;
            };
            // An attempt that saves no outputs and uploads no writes has nothing to lose.
            if !current_allocation.saves_results.unwrap_or_else(|| job.compiled.saves_results()) {
                return remarks;
            }
            let is_saving = |assignment: &&Assignment| assignment.state == AssignmentState::Exited;
            let (saving_assignments, other_assignments): (Vec<&Assignment>, Vec<&Assignment>) =
                current_allocation.assignments.iter().partition(is_saving);
            let saving_node_names: Vec<_> = saving_assignments
                .iter()
                .map(|assignment| node_name(state, assignment.node))
                .collect();
            remarks.extend(still_saving_remark(&saving_node_names).map(remark::note));
            let writing_assignments = other_assignments.into_iter().filter(|assignment| {
                self.has_volume_mounted_for(assignment.node, current_allocation_id)
            });
            let assignments: Vec<(NodeId, u8)> = saving_assignments
                .into_iter()
                .chain(writing_assignments)
                .map(|assignment| (assignment.node, assignment.group_index))
                .collect();
            (current_allocation_id, assignments)
        } else {
            // The attempt has finished. Scan its logs only if it succeeded: if it failed, its
            // failure report already quotes them. Skip the first node: the explanation already
            // has its lost writes, from `Api::final_stderr_messages` in `stderr_tail.rs`.
            let journal_entry = self.attempts.find_attempt(id, task, status.attempt);
            let journal_entry = journal_entry.filter(|_| status.phase == TaskPhase::Succeeded);
            let Some((ended_allocation_id, record)) = journal_entry else { return remarks };
            let pool_has_writable_volumes = |node| {
                let pool = state.nodes.get(node).and_then(|node| state.pools.get(node.pool));
                pool.is_some_and(|pool| pool.has_writable_volumes())
            };
            let mut assignments: Vec<(NodeId, u8)> =
                record.assignments.iter().skip(1).copied().collect();
            assignments.retain(|(node, _)| {
                job.compiled.saves_results() || pool_has_writable_volumes(*node)
            });
            (ended_allocation_id, assignments)
        };
        assignments.truncate(NODES_MAX);
        let attempt_key = (id, task, status.attempt);
        let local_rank = 0;
        let is_prepare_log = false;
        let logs = assignments.iter().map(|assignment| {
            self.read_log_tail(attempt_key, allocation_id, *assignment, local_rank, is_prepare_log)
        });
        let logs = join_all(logs).await;
        for ((node, _), log) in assignments.iter().zip(logs) {
            let log = self.mask_secrets(state, job, &log).await;
            remarks.extend(write_loss_remarks(
                &String::from_utf8_lossy(&log),
                &node_name(state, *node),
            ));
        }
        remarks
    }

    /// Whether a node reports a mounted volume that `allocation` uses.
    fn has_volume_mounted_for(&self, node: NodeId, allocation: AllocationId) -> bool {
        let mounts = self.sessions.node_facts(node).into_iter().flat_map(|report| report.mounts);
        let mut mount_consumers = mounts.flat_map(|mount| mount.uses);
        mount_consumers.any(|consumer| consumer.allocation_id == allocation.0)
    }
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

/// A remark for each message about failing or lost writes in `log`, the tail of a node's log.
fn write_loss_remarks(log: &str, node: &str) -> Vec<v1::Remark> {
    let messages = log.lines().filter_map(find_write_loss_message);
    messages.map(|message| remark::from_labeled_text(&format!("{message} (on {node})"))).collect()
}

/// Finds the node's message about failing or lost writes in a line of a log. The result includes
/// the message's prefix `mounts: `.
pub(super) fn find_write_loss_message(line: &str) -> Option<&str> {
    remark::find_volume_message(line).filter(|message| is_write_loss(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_volume_messages_about_lost_writes_become_remarks() {
        let log = "step 7 may be lost\n\
                   yard: mounts: /data: the volume's secret has changed; done\n\
                   50%yard: mounts: /data: writes may be lost: an upload keeps failing\n\
                   step 8\n";
        let expected = "mounts: /data: writes may be lost: an upload keeps failing (on n2)";
        assert_eq!(write_loss_remarks(log, "n2"), [remark::from_labeled_text(expected)]);
    }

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
