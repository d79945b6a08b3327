//! Converts the scheduler's explanation of why a task waits to its message.

use super::pool_waits::pool_waits;
use yard_common::gpu::{GPU_PARTS, GpuCount};
use yard_common::id::{JobId, NodeId};
use yard_convert::{
    TaskIndices, ToProto, limit_scope, mig_profile, node_name, queue_name, task_checkpoint,
};
use yard_core::command::{Incapacity, capability};
use yard_core::state::State;
use yard_present::view::constraint::{self as wording, CapabilityCause, MissingCapability};
use yard_proto::v1::{self, change, constraint::What};
use yard_scheduler::{
    Avoided, Change, Constraint, Explanation, GroupNumbers, Holder, Incapable, Outlook,
};

/// What the scheduler says about a task. Whoever answers adds how its last attempt failed, and
/// how far the present one is. `now_ms`: the cluster's time, from which times are told. `sees`:
/// whether the one who asks may know of a job; others are counted.
#[must_use]
pub(crate) fn explanation(
    state: &State,
    explanation: &Explanation,
    now_ms: u64,
    sees: &dyn Fn(JobId) -> bool,
) -> v1::Explanation {
    let job = state.jobs.get(explanation.task.job);
    let indices = job.map(|job| TaskIndices::of(&job.plan)).unwrap_or_default();
    let convert = |one: &Constraint| constraint(state, one, now_ms, sees);
    let mut message = v1::Explanation {
        job_id: explanation.task.job.0,
        task_index: indices.shown_one(explanation.task.index),
        constraints: explanation.constraints.iter().map(convert).collect(),
        changes: explanation.changes.iter().map(change_message).collect(),
        start: explanation
            .start
            .as_ref()
            .map(|it| super::policies::estimate(state, it, now_ms, sees)),
        checkpoint: job.and_then(|job| task_checkpoint(job, explanation.task.index)),
        ..v1::Explanation::default()
    };
    message.set_state(explanation.state.into());
    message.set_outlook(match explanation.outlook {
        Outlook::NotPending => v1::Outlook::NotPending,
        Outlook::Starts => v1::Outlook::Starts,
        Outlook::Waits(_) => v1::Outlook::Waits,
    });
    if let Some(reason) = explanation.reason() {
        message.set_reason(reason.into());
    }
    message
}

fn constraint<'a>(
    state: &State,
    constraint: &'a Constraint,
    now_ms: u64,
    sees: &dyn Fn(JobId) -> bool,
) -> v1::Constraint {
    let what = match constraint {
        Constraint::Reserved(all) => return super::policies::reserved(state, all),
        Constraint::Held(reason) => What::Held(reason.to_string()),
        Constraint::Suspended(reason) => What::Suspended(reason.to_string()),
        Constraint::Dependency(jobs) => {
            let (seen, hidden): (Vec<JobId>, Vec<_>) = jobs.iter().partition(|job| sees(**job));
            let job_ids = seen.into_iter().map(|job| job.0).collect();
            What::Dependency(v1::JobIds { job_ids, hidden: count(hidden.len()) })
        }
        Constraint::NotBefore(at_ms) => What::NotBeforeClusterMs(*at_ms),
        Constraint::Backoff(until_ms) => What::BackoffClusterMs(*until_ms),
        Constraint::QueueClosed(queue) => What::QueueClosed(queue_name(state, *queue)),
        Constraint::Throttle { running, max } => {
            What::Throttle(v1::Throttle { running: *running, max: *max })
        }
        Constraint::Limit(excess) => What::Limit(v1::LimitPassed {
            scope: Some(limit_scope(state, excess.scope)),
            what: excess.what.to_string(),
            limit: excess.limit,
            held: excess.held,
            asked: excess.asked,
        }),
        Constraint::Nodes(groups) => {
            What::Nodes(v1::GroupNumbersList { groups: groups.iter().map(group_numbers).collect() })
        }
        Constraint::Claimed(jobs) => {
            let (seen, hidden): (Vec<(JobId, u32)>, Vec<_>) =
                jobs.iter().copied().partition(|(job, _)| sees(*job));
            let claim = |(job, nodes): (JobId, u32)| v1::Claim { job_id: job.0, nodes };
            let claims = seen.into_iter().map(claim).collect();
            let hidden = hidden_jobs(hidden.into_iter().map(|(_, nodes)| (nodes, 0)));
            What::Claimed(v1::Claims { claims, hidden })
        }
        Constraint::HeldBy(holders) => {
            let (seen, hidden): (Vec<&Holder>, Vec<_>) =
                holders.iter().partition(|holder| sees(holder.job));
            let holders = seen.into_iter().map(holder_message).collect();
            let hidden = hidden.into_iter().map(|holder| (holder.nodes, holder.gpu_parts));
            What::HeldBy(v1::Holders { holders, hidden: hidden_jobs(hidden) })
        }
        Constraint::InDoubt { silent, unreaped } => {
            What::InDoubt(v1::InDoubt { silent: *silent, unreaped: *unreaped })
        }
        Constraint::Cordoned(nodes) => cordoned(state, nodes),
        Constraint::Incapable(all) => {
            let of = |one: &'a Incapable| one.nodes.iter().map(|id| (*id, &*one.name));
            lacking(state, all.iter().flat_map(of))
        }
        Constraint::Lacking(nodes) => {
            lacking(state, nodes.iter().map(|(id, lack)| (*id, &*lack.from)))
        }
        Constraint::Avoids(nodes) => avoided(state, nodes),
        Constraint::Repair(repair) => What::Repair(v1::Repair {
            cause: Some(repair.cause.into()),
            needed: repair.needed,
            nodes: repair.left.iter().map(|id| node_name(state, *id)).collect(),
            reaping: repair.reaping,
            smaller_cluster_ms: repair.smaller.map(|(at_ms, _)| at_ms),
            until_cluster_ms: repair.until_ms,
        }),
        Constraint::Machines(waits) => {
            What::Machines(v1::PoolWaits { waits: pool_waits(state, waits) })
        }
        Constraint::Position { queue, ahead } => {
            What::Position(v1::QueuePosition { queue: queue_name(state, *queue), ahead: *ahead })
        }
    };
    v1::Constraint { text: text(state, constraint, &what, now_ms), what: Some(what) }
}

/// The text of a constraint, including the details for which its message has no field.
fn text(state: &State, constraint: &Constraint, what: &What, now_ms: u64) -> String {
    match (constraint, what) {
        (Constraint::Incapable(all), _) => incapable_text(state, all),
        (Constraint::Lacking(nodes), _) => wording::missing(
            nodes.iter().map(|(id, lack)| (node_name(state, *id), lack.to_string())),
        ),
        (Constraint::Avoids(nodes), What::Avoided(list)) => {
            let excluded = nodes.iter().find(|one| one.is_bad);
            let excluded = excluded.map(|one| node_name(state, one.node));
            wording::avoided(&list.nodes, excluded.as_deref())
        }
        (Constraint::Repair(numbers), What::Repair(repair)) => {
            wording::repair(repair, numbers.smaller.map(|(_, nodes_min)| nodes_min), now_ms)
        }
        _ => wording::describe(what, now_ms),
    }
}

/// One line for each set of nodes that lack a capability.
pub(crate) fn incapable_text(state: &State, all: &[Incapable]) -> String {
    let line = |one: &Incapable| wording::missing_capability(&missing_capability(state, one));
    all.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Resolves the names of nodes that lack a capability.
pub(crate) fn missing_capability<'a>(state: &State, one: &'a Incapable) -> MissingCapability<'a> {
    MissingCapability {
        name: &one.name,
        nodes: one.nodes.iter().map(|id| node_name(state, *id)).collect(),
        cause: match &one.why {
            Incapacity::Unknown(version) => CapabilityCause::UnknownToAgent(version),
            Incapacity::Lacks(why) if capability::is_volume(&one.name) => {
                CapabilityCause::Volume(why)
            }
            Incapacity::Lacks(why) => CapabilityCause::Prerequisite(why),
        },
        is_everywhere: one.is_everywhere,
    }
}

fn cordoned(state: &State, nodes: &[NodeId]) -> What {
    let name = |id: &NodeId| state.nodes.get(*id).map(|node| node.name.to_string());
    What::Cordoned(v1::CordonedNodes { nodes: nodes.iter().filter_map(name).collect() })
}

fn avoided(state: &State, nodes: &[Avoided]) -> What {
    let avoided = |avoided: &Avoided| {
        let node = state.nodes.get(avoided.node)?.name.to_string();
        let attempt = avoided.attempt.map(|attempt| attempt.0);
        Some(v1::AvoidedNode { node, attempt })
    };
    What::Avoided(v1::AvoidedNodes { nodes: nodes.iter().filter_map(avoided).collect() })
}

/// Nodes, each with what it lacks.
fn lacking<'a>(state: &State, nodes: impl Iterator<Item = (NodeId, &'a str)>) -> What {
    let lacking = |(id, lack): (NodeId, &str)| v1::LackingNode {
        node: node_name(state, id),
        path: lack.into(),
    };
    What::Lacking(v1::LackingNodes { nodes: nodes.map(lacking).collect() })
}

fn count(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}

/// Nodes and parts of GPUs of jobs that are not told of one by one; none: there are none.
fn hidden_jobs(hidden: impl Iterator<Item = (u32, u64)>) -> Option<v1::HiddenJobs> {
    hidden.fold(None, |all, (nodes, gpu_parts)| {
        let all: v1::HiddenJobs = all.unwrap_or_default();
        Some(v1::HiddenJobs {
            jobs: all.jobs.saturating_add(1),
            nodes: all.nodes.saturating_add(nodes),
            gpu_parts: all.gpu_parts.saturating_add(gpu_parts),
        })
    })
}

/// The message for the node counts of a group.
pub(crate) fn group_numbers(group: &GroupNumbers) -> v1::GroupNumbers {
    let unfit = group.unfit.iter().map(|(why, nodes)| {
        let mut count = v1::UnfitCount { why: 0, nodes: *nodes };
        count.set_why(why.to_proto());
        count
    });
    v1::GroupNumbers {
        name: group.name.to_string(),
        wanted: group.wanted,
        amounts: Some((&group.amounts).into()),
        gpu_parts: match group.gpus {
            GpuCount::None => 0,
            GpuCount::Part(parts) => parts.into(),
            GpuCount::Whole(count) | GpuCount::Mig(_, count) => {
                u64::from(count) * u64::from(GPU_PARTS)
            }
        },
        mig_profile: mig_profile(group.gpus),
        nodes: group.nodes,
        ever: group.ever,
        free: group.free,
        unfit: unfit.collect(),
        most_free: group.most_free.as_ref().map(Into::into),
        most_free_gpus: group.most_free_gpus,
        together: group.together,
        // Who has heard it from the nodes adds it.
        memory_reserved_bytes: 0,
        lacks_gpus: group.lacks_gpus(),
    }
}

fn holder_message(holder: &Holder) -> v1::Holder {
    v1::Holder { job_id: holder.job.0, nodes: holder.nodes, gpu_parts: holder.gpu_parts }
}

fn change_message(suggestion: &Change) -> v1::Change {
    let what = match suggestion {
        Change::Nodes(nodes) => change::What::Nodes(*nodes),
        Change::Gpus(gpus) => change::What::Gpus((*gpus).into()),
        Change::Limit { what, bound } => {
            change::What::Limit(v1::HigherLimit { what: (*what).to_string(), bound: *bound })
        }
        Change::Release => change::What::Release(true),
        Change::TimeLimit(ms) => {
            return v1::Change { text: yard_present::view::start::shorter_limit(*ms), what: None };
        }
        Change::OpenQueue => change::What::OpenQueue(true),
    };
    v1::Change { text: wording::change(&what), what: Some(what) }
}

#[cfg(test)]
mod tests;
