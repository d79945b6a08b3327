//! Queues, workspaces, users, their quotas, and scheduler settings.
//!
//! In the API and in the released JSON keys, `limit` (`HolderLimit`) is a quota, and `held`
//! (`Holding`) is the usage that counts toward it. In this file, "share" means a fraction of the
//! cluster or of a node, never an assignment. Fair-share usage is measured in GPUs, where 16 CPUs
//! count as one GPU.

use super::{Amounts, convert_all, none_if_empty};
use crate::text;
use crate::view;
use schemars::JsonSchema;
use serde::Serialize;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_proto::v1;

/// The divisor for amounts that the API gives in thousandths.
const MILLI_PER_UNIT: f64 = 1e3;

/// A queue.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Queue {
    /// The queue's id.
    pub id: u32,
    /// The queue's name.
    pub name: String,
    /// Order among queues; higher runs first.
    pub priority: i32,
    /// The pools that its jobs may use; empty for all.
    pub pools: Vec<String>,
    /// Whether it accepts new jobs.
    pub accepts: bool,
    /// Whether it starts jobs.
    pub starts: bool,
    /// The highest priority that a job may have.
    pub job_priority_max: i32,
    /// The time limit of jobs that set none.
    pub time_limit_default_ms: Option<u64>,
    /// The longest time limit that a job may have.
    pub time_limit_max_ms: Option<u64>,
    /// Whether its jobs may be preempted by default.
    pub preemptible: bool,
    /// Its scheduling policy.
    pub policy: Option<QueuePolicy>,
    /// Whether its jobs use dedicated or spot pools first.
    pub capacity_order: Option<String>,
    /// The number of jobs, including finished ones that are not archived.
    pub jobs: u64,
    /// The number of jobs with waiting tasks.
    pub jobs_pending: u64,
    /// The jobs and resources that count toward its quota.
    pub held: QuotaUsage,
    /// The quota of all its jobs together.
    pub limit: Option<Quota>,
    /// The quota of each user's jobs in it.
    pub limit_each_user: Option<Quota>,
    /// The quotas of all its jobs together on GPU models.
    pub model_limits: Vec<ModelQuota>,
    /// The quotas of each user's jobs in it on GPU models.
    pub model_limits_each_user: Vec<ModelQuota>,
    /// What its users may request and do.
    pub rules: Option<QueueRules>,
}

impl From<&v1::Queue> for Queue {
    fn from(queue: &v1::Queue) -> Self {
        let settings = queue.settings.clone().unwrap_or_default();
        Self {
            id: queue.id,
            name: queue.name.clone(),
            priority: settings.priority,
            pools: settings.pools.clone(),
            accepts: settings.accepts,
            starts: settings.starts,
            job_priority_max: settings.job_priority_max,
            time_limit_default_ms: settings.time_limit_default_ms,
            time_limit_max_ms: settings.time_limit_max_ms,
            preemptible: settings.preemptible,
            policy: queue.policy.as_ref().map(QueuePolicy::from),
            capacity_order: (queue.capacity_order != 0)
                .then(|| text::capacity_order(queue.capacity_order)),
            jobs: queue.jobs,
            jobs_pending: queue.jobs_pending,
            held: QuotaUsage::from(&queue.held.unwrap_or_default()),
            limit: queue.limit.as_ref().map(Quota::from),
            limit_each_user: queue.limit_each_owner.as_ref().map(Quota::from),
            model_limits: convert_all(&queue.model_limits),
            model_limits_each_user: queue
                .model_limits_each_owner
                .iter()
                .map(|limit| ModelQuota { held_gpus: None, ..ModelQuota::from(limit) })
                .collect(),
            rules: queue.rules.as_ref().map(QueueRules::from),
        }
    }
}

/// The scheduling policy of a queue.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct QueuePolicy {
    /// `easy`, `shortest-first` or `off`.
    pub backfill: &'static str,
    /// The number of waiting tasks for which nodes are held, per pool and GPU model.
    pub backfill_depth: Option<u32>,
    /// Whether jobs are ordered by the recent usage of workspaces and users.
    pub fair_share: Option<bool>,
    /// The waiting time after which a user's oldest job moves ahead in the queue; 0 for never.
    pub aging_ms: Option<u64>,
    /// Whether its jobs may preempt others.
    pub preemption: Option<bool>,
    /// How long an attempt runs before it can be preempted.
    pub min_run_ms: Option<u64>,
    /// The utilization below which a GPU counts as idle.
    pub idle_gpu_below_percent: Option<u32>,
    /// The idle time after which a job gets a warning.
    pub idle_gpu_warn_ms: Option<u64>,
    /// The idle time after which a job is stopped.
    pub idle_gpu_stop_ms: Option<u64>,
    /// Whether new jobs get `auto_resume` by default.
    pub auto_resume: Option<bool>,
}

impl From<&v1::QueuePolicy> for QueuePolicy {
    fn from(policy: &v1::QueuePolicy) -> Self {
        Self {
            backfill: view::scheduling::backfill_name(policy),
            backfill_depth: policy.backfill_depth,
            fair_share: policy.fair_share,
            aging_ms: policy.aging_ms,
            preemption: policy.preemption,
            min_run_ms: policy.min_run_ms,
            idle_gpu_below_percent: policy.idle_gpu_below_percent,
            idle_gpu_warn_ms: policy.idle_gpu_warn_ms,
            idle_gpu_stop_ms: policy.idle_gpu_stop_ms,
            auto_resume: policy.auto_resume,
        }
    }
}

/// What the users of a queue may request and do.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct QueueRules {
    /// The limit on a job's checkpoint wait plus its grace period; null for none. If there is one,
    /// the queue's maximum time limit caps it.
    pub stop_max_ms: Option<u64>,
    /// The limit on a job's `prepare_timeout`, which is capped in the same way; null for none.
    pub prepare_max_ms: Option<u64>,
    /// How long outputs and managed checkpoints are stored by default; null for no limit.
    pub keep_default_ms: Option<u64>,
    /// When jobs cannot opt out of preemption: `never`, `beyond-guarantee` or `always`.
    pub force_preemptible: &'static str,
    /// Whether owners are kept from undoing an operator's changes, and from delaying other jobs.
    pub restrict_owners: bool,
    /// Whether guarantees and fair share count a job's largest share of a node.
    pub charge_largest_share: bool,
    /// Whether jobs may request a fraction of a GPU.
    pub fractional_gpus: bool,
    /// The workspaces in the access list. If the list has no entries, all jobs are accepted.
    pub allow_workspaces: Vec<String>,
    /// The users in the access list.
    pub allow_users: Vec<String>,
    /// The number of further entries in the access list, which you may not see.
    pub allow_hidden: u32,
}

impl From<&v1::QueueRules> for QueueRules {
    fn from(rules: &v1::QueueRules) -> Self {
        let workspaces = rules.allowed_workspaces.clone().unwrap_or_default();
        let users = rules.allowed_users.clone().unwrap_or_default();
        Self {
            stop_max_ms: rules.stop_max.and_then(|limit| limit.limit_ms),
            prepare_max_ms: rules.prepare_max.and_then(|limit| limit.limit_ms),
            keep_default_ms: rules.keep_default.and_then(|limit| limit.limit_ms),
            force_preemptible: view::queue::forced_preemption_name(rules),
            restrict_owners: rules.restrict_owners(),
            charge_largest_share: rules.charge_largest_share(),
            fractional_gpus: rules.fractional_gpus(),
            allow_workspaces: workspaces.names,
            allow_users: users.names,
            allow_hidden: workspaces.hidden.saturating_add(users.hidden),
        }
    }
}

/// A quota on one GPU model.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ModelQuota {
    /// The model, as nodes report it.
    pub gpu_model: String,
    /// The limit on the allocated GPUs.
    pub gpus: f64,
    /// The allocated GPUs; null for a quota that applies to each user.
    pub held_gpus: Option<f64>,
}

impl From<&v1::ModelLimit> for ModelQuota {
    fn from(limit: &v1::ModelLimit) -> Self {
        Self {
            gpu_model: limit.gpu_model.clone(),
            gpus: gpu_count(limit.gpu_parts),
            held_gpus: Some(gpu_count(limit.held_gpu_parts)),
        }
    }
}

/// The guaranteed resources of a workspace, and the usage that is charged to them.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Guarantee {
    /// The guaranteed GPUs of any model that is not in `models`; 0 for none.
    pub gpus: f64,
    /// The usage that is charged to `gpus`.
    pub charged_gpus: f64,
    /// The guaranteed CPUs; 0 for none.
    pub cpus: f64,
    /// The usage that is charged to `cpus`.
    pub charged_cpus: f64,
    /// The guarantees on GPU models, in addition to `gpus`.
    pub models: Vec<ModelGuarantee>,
}

impl From<&v1::Guarantee> for Guarantee {
    fn from(guarantee: &v1::Guarantee) -> Self {
        Self {
            gpus: gpu_count(guarantee.gpu_parts),
            charged_gpus: gpu_count(guarantee.charged_gpu_parts),
            cpus: guarantee.cpu_milli as f64 / MILLI_PER_UNIT,
            charged_cpus: guarantee.charged_cpu_milli as f64 / MILLI_PER_UNIT,
            models: convert_all(&guarantee.models),
        }
    }
}

/// A guarantee on one GPU model.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ModelGuarantee {
    /// The model, as nodes report it.
    pub gpu_model: String,
    /// The guaranteed GPUs.
    pub gpus: f64,
    /// The usage that is charged to them.
    pub charged_gpus: f64,
}

impl From<&v1::ModelGuarantee> for ModelGuarantee {
    fn from(guarantee: &v1::ModelGuarantee) -> Self {
        Self {
            gpu_model: guarantee.gpu_model.clone(),
            gpus: gpu_count(guarantee.gpu_parts),
            charged_gpus: gpu_count(guarantee.charged_gpu_parts),
        }
    }
}

fn gpu_count(gpu_parts: u64) -> f64 {
    gpu_parts as f64 / f64::from(WHOLE_GPU_PARTS)
}

/// The limits on the jobs of a queue, a workspace or a user. Null means no limit.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Quota {
    /// The number of unfinished jobs.
    pub jobs: Option<u64>,
    /// The total size of their specs.
    pub job_bytes: Option<u64>,
    /// The number of running tasks.
    pub tasks: Option<u64>,
    /// The allocated GPUs, as a decimal number.
    pub gpus: Option<String>,
    /// The allocated CPUs, memory and disk; an amount of 0 means no limit.
    pub amounts: Option<Amounts>,
}

impl From<&v1::HolderLimit> for Quota {
    fn from(limit: &v1::HolderLimit) -> Self {
        Self {
            jobs: limit.jobs,
            job_bytes: limit.job_bytes,
            tasks: limit.tasks,
            gpus: limit.gpu_parts.map(text::gpus),
            amounts: limit.amounts.as_ref().map(Amounts::from),
        }
    }
}

/// The jobs and resources that count toward a quota.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct QuotaUsage {
    /// The number of unfinished jobs.
    pub jobs: u64,
    /// The total size of their specs.
    pub job_bytes: u64,
    /// The number of running tasks.
    pub tasks: u64,
    /// The allocated GPUs, as a decimal number.
    pub gpus: String,
    /// The allocated CPUs, memory and disk.
    pub amounts: Option<Amounts>,
}

impl From<&v1::Holding> for QuotaUsage {
    fn from(usage: &v1::Holding) -> Self {
        Self {
            jobs: usage.jobs,
            job_bytes: usage.job_bytes,
            tasks: usage.tasks,
            gpus: text::gpus(usage.gpu_parts),
            amounts: usage.amounts.as_ref().map(Amounts::from),
        }
    }
}

/// A workspace.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Workspace {
    /// The workspace's id.
    pub id: u32,
    /// The workspace's name.
    pub name: String,
    /// What counts toward its quota.
    #[serde(flatten)]
    pub usage: QuotaUsage,
    /// The quota of all its jobs together.
    pub limit: Option<Quota>,
    /// Its quotas on GPU models.
    pub model_limits: Vec<ModelQuota>,
    /// Its guaranteed resources.
    pub guarantee: Option<Guarantee>,
}

impl From<&v1::Workspace> for Workspace {
    fn from(workspace: &v1::Workspace) -> Self {
        Self {
            id: workspace.id,
            name: workspace.name.clone(),
            usage: QuotaUsage::from(&workspace.held.unwrap_or_default()),
            limit: workspace.limit.as_ref().map(Quota::from),
            model_limits: convert_all(&workspace.model_limits),
            guarantee: workspace.guarantee.as_ref().map(Guarantee::from),
        }
    }
}

/// A user.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct User {
    /// The user's id.
    pub id: u32,
    /// The user's name.
    pub name: String,
    /// The Unix account of the user's jobs; may be empty.
    pub unix: String,
    /// The user's roles.
    pub grants: Vec<Grant>,
    /// Whether the user is disabled.
    pub disabled: bool,
    /// With single sign-on, where the roles come from: `groups` or `local`.
    pub sso: Option<&'static str>,
    /// The linked account at the identity provider.
    pub sso_subject: String,
    /// Whether the user needs a single-use link to sign in.
    pub sso_needs_link: bool,
    /// What counts toward the user's quota.
    #[serde(flatten)]
    pub usage: QuotaUsage,
    /// The quota of all the user's jobs together.
    pub limit: Option<Quota>,
    /// The user's quotas on GPU models.
    pub model_limits: Vec<ModelQuota>,
}

impl From<&v1::User> for User {
    fn from(user: &v1::User) -> Self {
        let sso = match user.sso() {
            v1::Sso::Unspecified => None,
            v1::Sso::Groups => Some("groups"),
            v1::Sso::Local => Some("local"),
        };
        Self {
            id: user.id,
            name: user.name.clone(),
            unix: user.unix_login.clone(),
            grants: convert_all(&user.grants),
            disabled: user.disabled,
            sso,
            sso_subject: user.sso_subject.clone(),
            sso_needs_link: user.sso_needs_link,
            usage: QuotaUsage::from(&user.held.unwrap_or_default()),
            limit: user.limit.as_ref().map(Quota::from),
            model_limits: convert_all(&user.model_limits),
        }
    }
}

/// A role of a user.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Grant {
    /// The workspace in which it applies; empty for the whole cluster.
    pub workspace: String,
    /// The role's name.
    pub role: String,
}

impl From<&v1::Grant> for Grant {
    fn from(grant: &v1::Grant) -> Self {
        Self { workspace: grant.workspace.clone(), role: text::role(grant.role) }
    }
}

/// The cluster-wide scheduler settings.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Scheduler {
    /// The half-life of past usage, for fair share.
    pub half_life_ms: u64,
    /// The levels of the network topology.
    pub topology: Vec<TopologyLevel>,
    /// Whether new queues get the recommended rules.
    pub recommended_rules: Option<bool>,
}

impl From<&v1::GetSchedulingResponse> for Scheduler {
    fn from(response: &v1::GetSchedulingResponse) -> Self {
        Self {
            half_life_ms: response.half_life_ms,
            topology: convert_all(&response.topology),
            recommended_rules: response.recommended_rules,
        }
    }
}

/// A level of the network topology, such as racks.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct TopologyLevel {
    /// The node label that defines it.
    pub label: String,
    /// The number of distinct values of that label.
    pub domains: u32,
    /// The number of nodes that have it.
    pub nodes: u32,
}

impl From<&v1::TopologyLevel> for TopologyLevel {
    fn from(level: &v1::TopologyLevel) -> Self {
        Self { label: level.label.clone(), domains: level.domains, nodes: level.nodes }
    }
}

/// The share and the usage of a workspace, or of a user in it.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct FairShare {
    /// The workspace's name.
    pub workspace: String,
    /// The user's name; null for the whole workspace.
    pub user: Option<String>,
    /// The workspace's weight.
    pub weight: Option<u32>,
    /// The guaranteed number of GPUs, without those in `guaranteed_model_gpus`.
    pub guaranteed_gpus: f64,
    /// The sum of the guarantees on specific GPU models.
    pub guaranteed_model_gpus: f64,
    /// The guaranteed number of CPUs.
    pub guaranteed_cpus: f64,
    /// The current usage, in GPUs; 16 CPUs count as one GPU.
    pub running: f64,
    /// The average of past usage, in GPUs, weighted by the fair-share half-life.
    pub average: f64,
    /// `running` plus `average`, divided by the weight.
    pub usage_per_weight: Option<f64>,
    /// The workspace's whole guarantee and its usage; null for a user.
    pub guarantee: Option<Guarantee>,
}

impl From<&v1::FairShare> for FairShare {
    fn from(share: &v1::FairShare) -> Self {
        let models = share.guarantee.iter().flat_map(|guarantee| &guarantee.models);
        let model_gpu_parts = models.map(|model| model.gpu_parts).fold(0, u64::saturating_add);
        Self {
            workspace: share.workspace.clone(),
            user: none_if_empty(&share.user),
            weight: share.user.is_empty().then_some(share.weight),
            guaranteed_gpus: gpu_count(share.guaranteed_gpu_parts),
            guaranteed_model_gpus: gpu_count(model_gpu_parts),
            guaranteed_cpus: share.guaranteed_cpu_milli as f64 / MILLI_PER_UNIT,
            running: share.running_milli as f64 / MILLI_PER_UNIT,
            average: share.average_milli as f64 / MILLI_PER_UNIT,
            usage_per_weight: (share.running_milli + share.average_milli)
                .checked_div(share.weight.into())
                .map(|milli| milli as f64 / MILLI_PER_UNIT),
            guarantee: share.guarantee.as_ref().map(Guarantee::from),
        }
    }
}

/// Nodes that are reserved for a workspace during a period.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Reservation {
    /// The reservation's name.
    pub name: String,
    /// The workspace's name.
    pub workspace: String,
    /// The pool's name.
    pub pool: String,
    /// Whether the period has begun.
    pub active: bool,
    /// The start, as in RFC 3339.
    pub from: String,
    /// The end, as in RFC 3339.
    pub until: String,
    /// The requested number of nodes.
    pub nodes_requested: u32,
    /// The names of the reserved nodes.
    pub nodes: Vec<String>,
    /// The jobs that may still run on them at the start.
    pub conflicting_job_ids: Vec<u64>,
    /// The starts of the later occurrences, as in RFC 3339.
    pub later_starts: Vec<String>,
}

impl From<&v1::Reservation> for Reservation {
    fn from(reservation: &v1::Reservation) -> Self {
        Self {
            name: reservation.name.clone(),
            workspace: reservation.workspace.clone(),
            pool: reservation.pool.clone(),
            active: reservation.active,
            from: text::timestamp(reservation.from_wall_ms),
            until: text::timestamp(reservation.until_wall_ms),
            nodes_requested: reservation.nodes_requested,
            nodes: reservation.nodes.clone(),
            conflicting_job_ids: reservation.conflicting_job_ids.clone(),
            later_starts: reservation
                .later_from_wall_ms
                .iter()
                .copied()
                .map(text::timestamp)
                .collect(),
        }
    }
}
