//! The JSON of the constraints that keep a task pending, and of changes that would let it start.

use super::Amounts;
use crate::text;
use crate::view;
use crate::view::constraint_jobs::JobList;
use schemars::JsonSchema;
use serde::Serialize;
use yard_proto::v1;
use yard_proto::v1::change::What as ChangePayload;
use yard_proto::v1::constraint::What as ConstraintPayload;
use yard_proto::v1::limit_scope::What as QuotaScope;

/// Something that prevents a task's start. Keys that do not apply to its kind are empty or null.
#[derive(Clone, Debug, Default, Serialize, JsonSchema)]
pub struct Constraint {
    /// One of these; later versions may add kinds:
    ///
    /// - `Held`, `Suspended`: the job needs `yard release` or `yard resume`.
    /// - `Dependency`: other jobs must finish first.
    /// - `NotBefore`, `Backoff`: its start time or its retry delay has not passed.
    /// - `QueueClosed`: its queue starts no jobs.
    /// - `ArrayThrottle`: the array runs as many tasks as it may.
    /// - `Quota`: the first quota that it exceeds. Further quotas are not checked.
    /// - `Resources`: too few nodes are free.
    /// - `JobsAhead`: nodes or quota are reserved for other jobs, in any queue.
    /// - `NodesInUse`: other jobs run on suitable nodes. Not all of them need to finish.
    /// - `NodesInDoubt`: processes of earlier attempts may still run on suitable nodes.
    /// - `CordonedNodes`: suitable nodes were cordoned after failures.
    /// - `LackingNodes`: suitable nodes lack a path or a capability.
    /// - `Repair`: the gang waits for nodes that replace lost ones.
    /// - `Machines`: it waits for VMs of managed pools.
    /// - `QueuePosition`, `AvoidedNodes`: for information; these alone block nothing.
    /// - `Other`: see `text`.
    pub kind: &'static str,
    /// A description for people.
    pub text: String,
    /// With `Dependency`, `JobsAhead` and `NodesInUse`: those jobs.
    pub job_ids: Vec<u64>,
    /// The number of further such jobs, in workspaces that you cannot read.
    pub hidden_jobs: u32,
    /// With `CordonedNodes`, `AvoidedNodes` and `LackingNodes`: those nodes. With `Repair`: the
    /// nodes that are reserved for the gang.
    pub nodes: Vec<String>,
    /// With `NotBefore`, `Backoff` and `Repair`: when the constraint expires.
    pub until_cluster_ms: Option<u64>,
    /// The time until then; null in a plan.
    pub remaining_ms: Option<u64>,
    /// With `QueuePosition`: the number of jobs ahead in the queue.
    pub jobs_ahead: Option<u32>,
    /// With `Quota`: the quota.
    pub quota: Option<ExceededQuota>,
    /// With `Resources`: the request of each role, and the nodes that match it.
    pub roles: Vec<RoleAvailability>,
    /// With `Machines`: what the task waits for in each managed pool.
    pub pools: Vec<PoolWait>,
}

impl Constraint {
    pub(super) fn new(constraint: &v1::Constraint, now: Option<v1::Stamp>) -> Self {
        let text = view::constraint::display_text(constraint, now.unwrap_or_default().cluster_ms);
        let partial =
            constraint.what.as_ref().map_or_else(|| Self::of_kind("Other"), Self::from_payload);
        let remaining_ms = Option::zip(partial.until_cluster_ms, now)
            .map(|(until_ms, now)| until_ms.saturating_sub(now.cluster_ms));
        Self { text, remaining_ms, ..partial }
    }

    fn of_kind(kind: &'static str) -> Self {
        Self { kind, ..Self::default() }
    }

    fn with_jobs(kind: &'static str, jobs: &JobList) -> Self {
        Self { job_ids: jobs.job_ids(), hidden_jobs: jobs.hidden_count(), ..Self::of_kind(kind) }
    }

    fn with_nodes<'a>(kind: &'static str, names: impl IntoIterator<Item = &'a String>) -> Self {
        Self { nodes: names.into_iter().cloned().collect(), ..Self::of_kind(kind) }
    }

    fn until(self, at_cluster_ms: u64) -> Self {
        Self { until_cluster_ms: Some(at_cluster_ms), ..self }
    }

    /// All keys except `text` and `remaining_ms`.
    fn from_payload(payload: &ConstraintPayload) -> Self {
        match payload {
            ConstraintPayload::Held(_) => Self::of_kind("Held"),
            ConstraintPayload::Suspended(_) => Self::of_kind("Suspended"),
            ConstraintPayload::Dependency(jobs) => Self::with_jobs("Dependency", &jobs.into()),
            ConstraintPayload::NotBeforeClusterMs(at_ms) => {
                Self::of_kind("NotBefore").until(*at_ms)
            }
            ConstraintPayload::BackoffClusterMs(at_ms) => Self::of_kind("Backoff").until(*at_ms),
            ConstraintPayload::QueueClosed(_) => Self::of_kind("QueueClosed"),
            ConstraintPayload::Throttle(_) => Self::of_kind("ArrayThrottle"),
            ConstraintPayload::Limit(quota) => {
                Self { quota: Some(quota.into()), ..Self::of_kind("Quota") }
            }
            ConstraintPayload::Nodes(list) => {
                Self { roles: super::convert_all(&list.groups), ..Self::of_kind("Resources") }
            }
            ConstraintPayload::Claimed(jobs) => Self::with_jobs("JobsAhead", &jobs.into()),
            ConstraintPayload::HeldBy(jobs) => Self::with_jobs("NodesInUse", &jobs.into()),
            ConstraintPayload::InDoubt(_) => Self::of_kind("NodesInDoubt"),
            ConstraintPayload::Position(position) => {
                Self { jobs_ahead: Some(position.ahead), ..Self::of_kind("QueuePosition") }
            }
            ConstraintPayload::Cordoned(list) => Self::with_nodes("CordonedNodes", &list.nodes),
            ConstraintPayload::Avoided(list) => {
                Self::with_nodes("AvoidedNodes", list.nodes.iter().map(|entry| &entry.node))
            }
            ConstraintPayload::Lacking(list) => {
                Self::with_nodes("LackingNodes", list.nodes.iter().map(|entry| &entry.node))
            }
            ConstraintPayload::Repair(repair) => {
                Self::with_nodes("Repair", &repair.nodes).until(repair.until_cluster_ms)
            }
            ConstraintPayload::Machines(list) => {
                Self { pools: super::convert_all(&list.waits), ..Self::of_kind("Machines") }
            }
        }
    }
}

/// A quota that would be exceeded if the task started.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ExceededQuota {
    /// `Queue`, `Workspace`, `Owner`, `EachOwnerInQueue` or `Other`.
    pub scope: &'static str,
    /// The name of that queue, workspace or user.
    pub name: String,
    /// `cpus` (in thousandths), `memory` or `disk` (in bytes), `gpus` (in ten-thousandths), `tasks`
    /// or `jobs`.
    pub resource: String,
    /// The GPU model, if the quota applies to only one.
    pub gpu_model: Option<String>,
    /// The amount that the quota allows.
    pub limit: u64,
    /// The amount in use.
    pub used: u64,
    /// The amount that the task requests.
    pub requested: u64,
}

impl From<&v1::LimitPassed> for ExceededQuota {
    fn from(quota: &v1::LimitPassed) -> Self {
        let (scope, name) = match quota.scope.as_ref().and_then(|scope| scope.what.as_ref()) {
            Some(QuotaScope::Queue(name)) => ("Queue", name.as_str()),
            Some(QuotaScope::Workspace(name)) => ("Workspace", name.as_str()),
            Some(QuotaScope::Owner(name)) => ("Owner", name.as_str()),
            Some(QuotaScope::EachOwnerInQueue(name)) => ("EachOwnerInQueue", name.as_str()),
            None => ("Other", ""),
        };
        Self {
            scope,
            name: name.into(),
            resource: quota.what.clone(),
            gpu_model: super::none_if_empty(&quota.gpu_model),
            limit: quota.limit,
            used: quota.held,
            requested: quota.asked,
        }
    }
}

/// The nodes that one role of a gang needs, and how many the cluster has.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct RoleAvailability {
    /// The role's name; `main` in a job without roles.
    pub name: String,
    /// The minimum number of nodes that the role needs.
    pub nodes_needed: u32,
    /// The CPUs, memory and disk space that it requests per node.
    pub amounts: Amounts,
    /// The GPUs that it requests per node, in ten-thousandths.
    pub gpu_parts: u64,
    /// The number of nodes that could run it if they were empty.
    pub nodes_suitable: u32,
    /// The number of nodes that can run it now.
    pub nodes_free: u32,
    /// The other nodes, counted by the first reason why they cannot run it.
    pub unavailable: Vec<UnavailableNodes>,
}

impl From<&v1::GroupNumbers> for RoleAvailability {
    fn from(role: &v1::GroupNumbers) -> Self {
        Self {
            name: role.name.clone(),
            nodes_needed: role.wanted,
            amounts: Amounts::from(&role.amounts.unwrap_or_default()),
            gpu_parts: role.gpu_parts,
            nodes_suitable: role.ever,
            nodes_free: role.free,
            unavailable: super::convert_all(&role.unfit),
        }
    }
}

/// The nodes that cannot run a role for the same reason.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct UnavailableNodes {
    /// Such as `Draining`, `Gpus` (too few are free), `GpusEver` (the node has too few) or
    /// `NotIdle` (for an exclusive job). The enum `Unfit` of the gRPC API describes all reasons.
    pub reason: String,
    /// The number of nodes.
    pub count: u32,
}

impl From<&v1::UnfitCount> for UnavailableNodes {
    fn from(nodes: &v1::UnfitCount) -> Self {
        Self { reason: text::unfit(nodes.why), count: nodes.nodes }
    }
}

/// What a task waits for in one managed pool.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct PoolWait {
    /// The pool's name.
    pub pool: String,
    /// `Machines` while VMs are created for the task. Otherwise the reason why none are, such as
    /// `AtMax`, `Backoff` or `OverBudget`.
    pub kind: String,
    /// When the pool orders VMs again, if it has paused.
    pub retry_cluster_ms: Option<u64>,
}

impl From<&v1::PoolWait> for PoolWait {
    fn from(wait: &v1::PoolWait) -> Self {
        Self {
            pool: wait.pool.clone(),
            kind: text::pool_wait_kind(wait.kind),
            retry_cluster_ms: wait.retry_cluster_ms,
        }
    }
}

/// A change to the job or the cluster that would let a task start immediately.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct SuggestedChange {
    /// `FewerNodes`, `FewerGpus`, `HigherQuota`, `ReleaseOrResume`, `OpenQueue` or `Other`. The
    /// constraints show which quota is meant, and whether the job is held or suspended. Later
    /// versions may add kinds.
    pub kind: &'static str,
    /// A description for people.
    pub text: String,
    /// The new number of nodes, the new number of whole GPUs per node, or the new quota in the unit
    /// of its resource.
    pub value: Option<u64>,
}

impl From<&v1::Change> for SuggestedChange {
    fn from(change: &v1::Change) -> Self {
        let text = view::explain::change_text(change);
        let of_kind = |kind| Self { kind, text, value: None };
        match &change.what {
            Some(ChangePayload::Nodes(count)) => {
                Self { value: Some((*count).into()), ..of_kind("FewerNodes") }
            }
            Some(ChangePayload::Gpus(count)) => {
                Self { value: Some((*count).into()), ..of_kind("FewerGpus") }
            }
            Some(ChangePayload::Limit(quota)) => {
                Self { value: Some(quota.bound), ..of_kind("HigherQuota") }
            }
            Some(ChangePayload::Release(_)) => of_kind("ReleaseOrResume"),
            Some(ChangePayload::OpenQueue(_)) => of_kind("OpenQueue"),
            None => of_kind("Other"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::to_value;
    use serde_json::{Value, json};

    fn json_of(payload: Option<ConstraintPayload>) -> Value {
        let constraint = v1::Constraint { what: payload, text: "from the coordinator".into() };
        to_value(Constraint::new(&constraint, Some(v1::Stamp { cluster_ms: 1_000, wall_ms: 0 })))
    }

    #[test]
    fn a_deadline_has_its_remaining_time() {
        let remaining_until = |at_ms| {
            json_of(Some(ConstraintPayload::BackoffClusterMs(at_ms)))["remaining_ms"].clone()
        };
        assert_eq!(remaining_until(3_500), 2_500);
        assert_eq!(remaining_until(500), 0);
    }

    #[test]
    fn a_quota_has_its_scope_and_amounts() {
        let scope = v1::LimitScope { what: Some(QuotaScope::Workspace("vision".into())) };
        let quota = v1::LimitPassed {
            scope: Some(scope),
            what: "tasks".into(),
            limit: 4,
            held: 3,
            asked: 2,
            gpu_model: String::new(),
        };
        let expected = json!({
            "scope": "Workspace", "name": "vision", "resource": "tasks", "gpu_model": null,
            "limit": 4, "used": 3, "requested": 2,
        });
        assert_eq!(json_of(Some(ConstraintPayload::Limit(quota)))["quota"], expected);
    }

    #[test]
    fn hidden_jobs_are_counted() {
        let holders = v1::Holders {
            holders: vec![v1::Holder { job_id: 7, nodes: 1, gpu_parts: 0 }],
            hidden: Some(v1::HiddenJobs { jobs: 2, nodes: 5, gpu_parts: 0 }),
        };
        let constraint = json_of(Some(ConstraintPayload::HeldBy(holders)));
        assert_eq!(constraint["kind"], "NodesInUse");
        assert_eq!(constraint["job_ids"], json!([7]));
        assert_eq!(constraint["hidden_jobs"], 2);
    }

    #[test]
    fn a_kind_from_a_newer_coordinator_keeps_its_text() {
        let constraint = json_of(None);
        assert_eq!(constraint["kind"], "Other");
        assert_eq!(constraint["text"], "from the coordinator");
    }
}
