//! The quotas that apply to a workspace's jobs, and the number of GPUs that they still allow.
//! GPU amounts are in *parts*: ten-thousandths of a GPU.
//!
//! - `allowance`: the quotas that apply to a workspace, and the queues and GPUs that it may use
//! - `supply`: the GPUs that the pools have or can create, and the GPUs that a user holds
//! - `headroom`: combines all quotas into one number

mod allowance;
mod headroom;
mod supply;

pub(crate) use allowance::{Allowance, Resources};
pub(crate) use headroom::{Route, gpus_left, gpus_left_on, tightest_quota};
pub(crate) use supply::{GpuSupply, OwnUsage};

use crate::input::with_query;
use yard_proto::v1;

/// The jobs that count against a quota.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    Workspace,
    Queue(String),
    /// The signed-in user's jobs in all workspaces.
    User,
    /// The signed-in user's jobs in one queue.
    UserInQueue(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    Gpus,
    GpusOfModel(String),
    RunningTasks,
    UnfinishedJobs,
    /// The memory that unfinished jobs take up in each coordinator's state.
    JobBytes,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Quota {
    pub(crate) scope: Scope,
    pub(crate) resource: Resource,
    pub(crate) limit: u64,
    /// `None` only for a queue's per-user quotas, whose usage the API does not report; see
    /// [`quotas_of_user_in_queue`].
    pub(crate) used: Option<u64>,
}

/// The relative URL of the page with a workspace's quotas.
pub(crate) fn url(workspace: &str) -> String {
    with_query("quotas", &[("workspace", workspace)])
}

impl Quota {
    /// The unused amount of the quota; 0 if the limit was lowered below the current usage.
    pub(crate) fn remaining(&self) -> u64 {
        self.limit.saturating_sub(self.used.unwrap_or(0))
    }
}

pub(crate) fn quotas_of_workspace(workspace: &v1::Workspace) -> Vec<Quota> {
    from_limits(Scope::Workspace, workspace.limit, workspace.held, &workspace.model_limits)
}

pub(crate) fn quotas_of_queue(queue: &v1::Queue) -> Vec<Quota> {
    from_limits(Scope::Queue(queue.name.clone()), queue.limit, queue.held, &queue.model_limits)
}

pub(crate) fn quotas_of_user(user: &v1::User) -> Vec<Quota> {
    from_limits(Scope::User, user.limit, user.held, &user.model_limits)
}

/// A queue's per-user quotas. Their `used` field is computed from `usage`, which covers only GPUs
/// and running tasks. For other resources, or without `usage`, the field is `None`.
pub(crate) fn quotas_of_user_in_queue(queue: &v1::Queue, usage: Option<&OwnUsage>) -> Vec<Quota> {
    let scope = Scope::UserInQueue(queue.name.clone());
    let mut quotas =
        from_limits(scope, queue.limit_each_owner, None, &queue.model_limits_each_owner);
    for quota in &mut quotas {
        quota.used = usage.and_then(|usage| usage.amount(&queue.name, &quota.resource));
    }
    quotas
}

pub(crate) fn queue_uses_pool(queue: &v1::Queue, pool: &str) -> bool {
    let pools = queue.settings.as_ref().map_or(&[][..], |settings| &settings.pools);
    pools.is_empty() || pools.iter().any(|name| name == pool)
}

/// Whether a queue accepts and starts the jobs that `user` submits to `workspace`.
pub(crate) fn is_queue_usable(queue: &v1::Queue, workspace: &str, user: &str) -> bool {
    let rules = queue.rules.clone().unwrap_or_default();
    let workspaces = rules.allowed_workspaces.unwrap_or_default();
    let users = rules.allowed_users.unwrap_or_default();
    let is_empty = |list: &v1::AccessList| list.names.is_empty() && list.hidden == 0;
    let is_allowed = is_empty(&workspaces) && is_empty(&users)
        || workspaces.names.iter().any(|name| name == workspace)
        || users.names.iter().any(|name| name == user);
    is_allowed
        && queue.settings.as_ref().is_some_and(|settings| settings.accepts && settings.starts)
}

/// Converts the limits and usage of a workspace, queue or user, which the API calls a *holder*.
fn from_limits(
    scope: Scope,
    limit: Option<v1::HolderLimit>,
    usage: Option<v1::Holding>,
    model_limits: &[v1::ModelLimit],
) -> Vec<Quota> {
    let limit = limit.unwrap_or_default();
    let usage = usage.unwrap_or_default();
    let quota = |resource, limit: Option<u64>, used| {
        Some(Quota { scope: scope.clone(), resource, limit: limit?, used: Some(used) })
    };
    let model_quotas = model_limits.iter().map(|model| {
        let resource = Resource::GpusOfModel(model.gpu_model.clone());
        quota(resource, Some(model.gpu_parts), model.held_gpu_parts)
    });
    let count_quotas = [
        quota(Resource::RunningTasks, limit.tasks, usage.tasks),
        quota(Resource::UnfinishedJobs, limit.jobs, usage.jobs),
        quota(Resource::JobBytes, limit.job_bytes, usage.job_bytes),
    ];
    let gpu_quota = quota(Resource::Gpus, limit.gpu_parts, usage.gpu_parts);
    [gpu_quota].into_iter().chain(model_quotas).chain(count_quotas).flatten().collect()
}
