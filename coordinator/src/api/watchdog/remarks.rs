//! The remarks about `auto_resume` in the explanation of a running attempt: where the setting comes
//! from, and why a hang is not restarted.

use crate::api::Api;
use crate::limits::RHYTHM_EXPECTED_AFTER_MS;
use crate::probes::for_each_answer_within;
use std::collections::BTreeSet;
use std::time::Duration;
use yard_common::id::{AllocationId, TaskId};
use yard_common::spec::JobSpec;
use yard_common::state::NodeState;
use yard_core::state::{Allocation, Job, State, TaskPhase, TaskStatus};
use yard_present::view::{diagnosis, remark};
use yard_proto::v1;
use yard_watchdog::probe::ProbeRequest;

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

const NO_PROGRESS_SIGNAL: &str = "auto_resume has no progress signal from this attempt yet. Most \
    hangs are then restarted only after 10 minutes, and only if ranks wait for each other. Print a \
    step counter, report metrics, or use TQDMProgressBar in Lightning; or set `stall.kill`";
const IDLE_WITHOUT_RHYTHM: &str = "auto_resume does not restart this attempt: no rank waits for \
    another and there is no progress signal, so the pause may be intended. Print a step counter, \
    or set `stall.kill`";
const LONG_COMPUTATION: &str = "auto_resume does not restart this attempt: no rank waits for \
    another, and one is in a single long computation, which may be intended. If it is, print a \
    step counter during it. `stall.kill` stops the attempt only once it is inactive";
const RESTARTS_USED_UP: &str = "auto_resume does not restart this attempt: earlier restarts did \
    not get past this pause, so it may be silent work, such as an evaluation. If it is not, cancel \
    the job. With `stall.kill`, a job that keeps hanging fails instead";
const BLOCKED_SHUTDOWN: &str = "the odd rank is shutting down its process group, probably after \
    an exception, which Python prints only after that call has returned";
const AWAITING_NEXT_PROBE: &str = "auto_resume has scheduled no restart, because the last probe of \
    the nodes was incomplete. The next probe follows within 10 minutes";

/// A problem of a node that keeps `auto_resume` from restarting a hung attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeObstacle {
    Unreachable,
    Maintenance,
}

impl Api {
    /// The remarks about `auto_resume` for a running task. If the job has `auto_resume`, this may
    /// probe the attempt's nodes. That probe pauses no process.
    pub(crate) async fn auto_resume_remarks(
        &self,
        state: &State,
        job: &Job,
        status: &TaskStatus,
        explanation: &v1::Explanation,
    ) -> Vec<v1::Remark> {
        let TaskPhase::Running(id) = status.phase else { return Vec::new() };
        let Some(allocation) = state.allocations.get(id) else { return Vec::new() };
        let hang = explanation.progress.as_ref().and_then(|progress| progress.hang.as_ref());
        let mut remarks = Vec::new();
        if allocation.culprit().is_some_and(|it| &*it.function == "destroy_process_group") {
            remarks.push(remark::note(BLOCKED_SHUTDOWN));
        }
        if !job.compiled.auto_resumes() {
            if hang.is_some() && job.compiled.retry.infra == 0 {
                remarks.push(remark::note(diagnosis::RETRY_REQUIREMENT));
            }
            return remarks;
        }
        if JobSpec::from_json(&job.spec).is_ok_and(|spec| spec.auto_resume.is_none()) {
            remarks.push(remark::note("auto_resume is on, by the default of the job's queue"));
        }
        let now_ms = self.raft.local_cluster_ms().max(state.now_ms());
        let mut warnings = node_warnings(state, allocation, now_ms);
        let task = allocation.remaining_chain().tasks().next();
        if let Some(((index, _), hang)) = task.zip(hang)
            && hang.restart_cluster_ms.is_none()
            && state
                .uncertain_restart_count(TaskId { job: allocation.job, index }, hang.step)
                .is_none()
        {
            warnings.push(RESTARTS_USED_UP.into());
        }
        let needs_probe = match hang {
            Some(hang) => {
                hang.restart_cluster_ms.is_none() && allocation.stall_stop_at_ms.is_none()
            }
            None => {
                let started_at_ms = allocation.task_started_at_ms.unwrap_or(now_ms);
                job.compiled.stall_timeout_ms.is_none()
                    && now_ms.saturating_sub(started_at_ms) >= RHYTHM_EXPECTED_AFTER_MS
            }
        };
        if warnings.is_empty() && needs_probe {
            warnings.extend(self.probe_for_warning(state, id, hang).await);
        }
        remarks.extend(warnings.into_iter().map(remark::warning));
        remarks
    }

    /// Probes the attempt's nodes, and returns a warning that explains why `hang` has no restart
    /// time. Without a hang, warns if the attempt has no rhythm of progress.
    async fn probe_for_warning(
        &self,
        state: &State,
        id: AllocationId,
        hang: Option<&v1::Hang>,
    ) -> Option<String> {
        let mut has_rhythm = false;
        let mut unreachable_nodes = BTreeSet::new();
        for_each_answer_within(self, state, id, ProbeRequest::default(), PROBE_TIMEOUT, |answer| {
            match answer.probe {
                Ok(probe) => {
                    has_rhythm |=
                        probe.progress.is_some_and(|progress| progress.interval_ms.is_some());
                }
                Err(_) => {
                    unreachable_nodes.insert(answer.node);
                }
            }
        })
        .await;
        // A node that has not answered may be the one that sees the progress, so the rhythm is
        // unknown. Report such nodes instead, but only during a hang.
        if !unreachable_nodes.is_empty() {
            return hang.and(describe_obstacle(NodeObstacle::Unreachable, &unreachable_nodes));
        }
        rhythm_warning(hang, has_rhythm).map(String::from)
    }
}

/// The warning for an attempt whose nodes have all answered the probe. `hang`, if there is one,
/// must have no restart time.
fn rhythm_warning(hang: Option<&v1::Hang>, has_rhythm: bool) -> Option<&'static str> {
    let Some(hang) = hang else { return (!has_rhythm).then_some(NO_PROGRESS_SIGNAL) };
    let ranges = hang.groups.iter().flat_map(|group| &group.ranks);
    let rank_count: u64 = ranges.map(|range| u64::from(range.len)).sum();
    let is_any_rank_awaited =
        rank_count > 1 && hang.groups.iter().any(|group| group.is_communicating);
    Some(match (is_any_rank_awaited, has_rhythm) {
        (true, _) => AWAITING_NEXT_PROBE,
        (false, true) => LONG_COMPUTATION,
        (false, false) => IDLE_WITHOUT_RHYTHM,
    })
}

/// A warning for each obstacle on the attempt's nodes. Obstacles are temporary, so they are
/// reported only during a hang.
fn node_warnings(state: &State, allocation: &Allocation, now_ms: u64) -> Vec<String> {
    if allocation.hang.is_none() {
        return Vec::new();
    }
    let warning_about = |obstacle: NodeObstacle| {
        let assignments = allocation.assignments.iter().filter(|assignment| !assignment.is_over());
        let nodes = assignments.filter_map(|assignment| state.nodes.get(assignment.node));
        let affected_nodes = nodes.filter(|node| match obstacle {
            NodeObstacle::Unreachable => {
                node.state != NodeState::Up && !node.is_away_for_maintenance(now_ms)
            }
            NodeObstacle::Maintenance => node.is_away_for_maintenance(now_ms),
        });
        let names: BTreeSet<String> = affected_nodes.map(|node| node.name.to_string()).collect();
        describe_obstacle(obstacle, &names)
    };
    let obstacles = [NodeObstacle::Unreachable, NodeObstacle::Maintenance];
    obstacles.into_iter().filter_map(warning_about).collect()
}

/// The warning about an obstacle. It names the first affected node, and counts the others. Returns
/// `None` if `node_names` is empty.
fn describe_obstacle(obstacle: NodeObstacle, node_names: &BTreeSet<String>) -> Option<String> {
    let first = node_names.first()?;
    let nodes = match node_names.len() - 1 {
        0 => format!("node {first}"),
        other_count => format!("node {first} (and {other_count} more)"),
    };
    let reason = match obstacle {
        NodeObstacle::Unreachable => format!("is unreachable; see `yard node show {first}`"),
        NodeObstacle::Maintenance => format!("is in maintenance; see `yard node show {first}`"),
    };
    Some(format!("auto_resume cannot restart a hung attempt while {nodes} {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hang_in_collective(rank_count: u32) -> v1::Hang {
        let ranks = vec![v1::RankRange { first: 0, len: rank_count }];
        let group = v1::StackGroup { ranks, is_communicating: true, ..Default::default() };
        v1::Hang { groups: vec![group], ..Default::default() }
    }

    #[test]
    fn warning_depends_on_the_rhythm_and_on_waiting_ranks() {
        let single_rank = hang_in_collective(1);
        let gang = hang_in_collective(2);
        for (hang, has_rhythm, expected) in [
            (None, true, None),
            (None, false, Some(NO_PROGRESS_SIGNAL)),
            (Some(&single_rank), false, Some(IDLE_WITHOUT_RHYTHM)),
            (Some(&single_rank), true, Some(LONG_COMPUTATION)),
            (Some(&gang), true, Some(AWAITING_NEXT_PROBE)),
        ] {
            assert_eq!(rhythm_warning(hang, has_rhythm), expected);
        }
    }

    #[test]
    fn obstacle_names_its_node() {
        assert_eq!(describe_obstacle(NodeObstacle::Unreachable, &BTreeSet::new()), None);
        let names = BTreeSet::from(["n2".to_string(), "n3".to_string()]);
        let warning = describe_obstacle(NodeObstacle::Unreachable, &names).unwrap();
        assert!(warning.contains("node n2 (and 1 more) is unreachable"), "{warning}");
    }
}
