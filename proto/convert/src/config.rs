//! Converts queues, pools, workspaces, experiments, quotas and usage to and from API messages.

use crate::names::{pool_id, queue_id, user_id, workspace_id};
use crate::sharing::{guarantee_to_proto, model_quotas_to_proto, queue_rules_to_proto};
use crate::{FromProto, FromProtoEnum, ToProto};
use yard_common::Amounts;
use yard_common::egress::Policy as EgressPolicy;
use yard_common::id::{ExperimentId, PoolId, PrincipalId, QueueId, WorkspaceId};
use yard_core::command::{PoolConfig, PoolMount, QueueConfig, QuotaLimits, QuotaScope};
use yard_core::job::IsolationClass;
use yard_core::sharing::{Backfill, QueuePolicy};
use yard_core::state::{
    Experiment, Pool, Queue, QuotaUsage, QuotaUsageKey, State, Usage, UsageKey, Workspace,
    pending_jobs_of,
};
use yard_proto::convert::ConvertError;
use yard_proto::v1::{self, limit_scope::What as NamedScope};

const BYTES_PER_MIB: u128 = 1 << 20;

/// Converts a queue, with its current usage (`held`) and its quotas (`limit`, `limit_each_owner`).
#[must_use]
pub fn queue_to_proto(state: &State, id: QueueId, queue: &Queue) -> v1::Queue {
    v1::Queue {
        id: id.0,
        name: queue.name.to_string(),
        settings: Some(queue_settings_to_proto(state, &queue.settings)),
        jobs: queue.job_count,
        jobs_pending: pending_jobs_of(&state.pending_jobs, id).count() as u64,
        held: Some(state.quota_table.usage(QuotaUsageKey::Queue(id)).to_proto()),
        limit: state.quota_table.quota(QuotaScope::Queue(id)).map(ToProto::to_proto),
        limit_each_owner: state
            .quota_table
            .quota(QuotaScope::EachOwnerInQueue(id))
            .map(ToProto::to_proto),
        model_limits: model_quotas_to_proto(state, QuotaScope::Queue(id)),
        model_limits_each_owner: model_quotas_to_proto(state, QuotaScope::EachOwnerInQueue(id)),
        policy: Some(queue_policy_to_proto(queue.settings.policy())),
        rules: Some(queue_rules_to_proto(state, queue.settings.rules())),
        capacity_order: queue.settings.capacity_order.unwrap_or_default().to_proto().into(),
    }
}

fn queue_policy_to_proto(policy: &QueuePolicy) -> v1::QueuePolicy {
    let backfill = match policy.backfill {
        Backfill::Easy => v1::Backfill::Easy,
        Backfill::ShortestFirst => v1::Backfill::ShortestFirst,
        Backfill::Off => v1::Backfill::Off,
    };
    v1::QueuePolicy {
        backfill: backfill.into(),
        backfill_depth: Some(policy.backfill_depth),
        fair_share: Some(policy.uses_fair_share),
        aging_ms: Some(policy.effective_aging_ms().unwrap_or(0)),
        preemption: Some(policy.may_preempt),
        min_run_ms: Some(policy.min_run_ms),
        idle_gpu_below_percent: Some(policy.idle_gpus.threshold_percent),
        idle_gpu_warn_ms: Some(policy.idle_gpus.effective_warn_timeout_ms().unwrap_or(0)),
        idle_gpu_stop_ms: Some(policy.idle_gpus.stop_timeout_ms),
        auto_resume: Some(policy.auto_resumes()),
    }
}

/// Converts a queue's settings, without its scheduling policy, its rules, and its preference among
/// spot and dedicated capacity (`capacity_order`).
#[must_use]
pub fn queue_settings_to_proto(state: &State, config: &QueueConfig) -> v1::QueueSettings {
    v1::QueueSettings {
        priority: config.priority,
        pools: config.pools.iter().map(|id| pool_name(state, *id)).collect(),
        accepts: config.accepts_jobs,
        starts: config.starts_tasks,
        job_priority_max: config.job_priority_max,
        time_limit_default_ms: config.time_limit_default_ms,
        time_limit_max_ms: config.time_limit_max_ms,
        preemptible: config.preemptible,
    }
}

/// Converts a queue's settings from a request, and resolves its pool names. `State::apply`
/// validates the values.
///
/// # Errors
/// If a pool does not exist.
pub fn queue_config_from_proto(
    state: &State,
    settings: &v1::QueueSettings,
) -> Result<QueueConfig, ConvertError> {
    let pools = settings.pools.iter().map(|name| pool_id(state, name));
    Ok(QueueConfig {
        priority: settings.priority,
        pools: pools.collect::<Result<_, _>>()?,
        accepts_jobs: settings.accepts,
        starts_tasks: settings.starts,
        job_priority_max: settings.job_priority_max,
        time_limit_default_ms: settings.time_limit_default_ms,
        time_limit_max_ms: settings.time_limit_max_ms,
        preemptible: settings.preemptible,
        capacity_order: None,
        policy: None,
        rules: None,
    })
}

/// Converts a pool. The API's `floor` is the smallest amount of each resource among the pool's
/// nodes and shapes. The caller fills in `setup`, `managed` and `image_status`.
#[must_use]
pub fn pool_to_proto(state: &State, id: PoolId, pool: &Pool) -> v1::Pool {
    let mount_to_proto = |mount: &PoolMount| v1::PoolMount {
        workspace: workspace_name(state, mount.workspace),
        name: mount.name.clone(),
        path: mount.path.clone(),
    };
    let mounts = pool
        .settings
        .volumes
        .as_ref()
        .map(|mounts| v1::PoolMounts { mounts: mounts.iter().map(mount_to_proto).collect() });
    v1::Pool {
        id: id.0,
        name: pool.name.to_string(),
        settings: Some(v1::PoolSettings { mounts, ..pool.settings.to_proto() }),
        nodes: pool.node_count,
        floor: pool.smallest_node.as_ref().map(|smallest_node| (&smallest_node.amounts).into()),
        floor_gpus: pool.smallest_node.as_ref().map_or(0, |smallest_node| smallest_node.gpu_count),
        setup: None,
        managed: None,
        image_status: Vec::new(),
        effective_lease_ms: Some(state.lease_ms(id)),
        effective_fence_ms: Some(state.fence_ms(id, state.membership.has_single_voter())),
    }
}

/// Converts a pool's settings from a request, and resolves the workspace names of its mounts.
/// `State::apply` validates the values.
///
/// # Errors
/// If a workspace does not exist.
pub fn pool_config_from_proto(
    state: &State,
    settings: &v1::PoolSettings,
) -> Result<PoolConfig, ConvertError> {
    let resolve_mount = |mount: &v1::PoolMount| {
        let workspace = workspace_id(state, &mount.workspace)?;
        Ok(PoolMount { workspace, name: mount.name.clone(), path: mount.path.clone() })
    };
    let mounts = settings.mounts.as_ref().map(|list| list.mounts.iter().map(resolve_mount));
    let mut mounts: Option<Vec<PoolMount>> =
        mounts.map(Iterator::collect::<Result<_, ConvertError>>).transpose()?;
    if let Some(mounts) = &mut mounts {
        mounts.sort_by(|a, b| a.path.cmp(&b.path));
    }
    Ok(PoolConfig { volumes: mounts, ..PoolConfig::from_proto(settings) })
}

/// Converts a workspace, with its current usage (`held`), its quota (`limit`), and the number of
/// its experiments, volumes and secrets (`holds`).
#[must_use]
pub fn workspace_to_proto(state: &State, id: WorkspaceId, workspace: &Workspace) -> v1::Workspace {
    v1::Workspace {
        id: id.0,
        name: workspace.name.to_string(),
        jobs: workspace.job_count,
        holds: workspace.non_job_object_count,
        held: Some(state.quota_table.usage(QuotaUsageKey::Workspace(id)).to_proto()),
        limit: state.quota_table.quota(QuotaScope::Workspace(id)).map(ToProto::to_proto),
        model_limits: model_quotas_to_proto(state, QuotaScope::Workspace(id)),
        guarantee: Some(guarantee_to_proto(state, id)),
    }
}

/// Converts an experiment.
#[must_use]
pub fn experiment_to_proto(
    state: &State,
    id: ExperimentId,
    experiment: &Experiment,
) -> v1::Experiment {
    v1::Experiment {
        id: id.0,
        workspace: workspace_name(state, experiment.workspace),
        name: experiment.name.to_string(),
        jobs: experiment.job_count,
    }
}

/// In the API, `needs` lists the paths that must be mounted on the pool's nodes, and `mounts` lists
/// the pool's volumes.
impl ToProto for PoolConfig {
    type Proto = v1::PoolSettings;

    fn to_proto(&self) -> v1::PoolSettings {
        v1::PoolSettings {
            description: self.description.clone(),
            lease_ms: self.lease_ms,
            needs: self.required_mounts.clone().map(|paths| v1::PoolNeeds { paths }),
            // `pool_to_proto` fills in the pool's volumes, since their workspace names come from
            // the state.
            mounts: None,
            fence_ms: self.fence_ms,
            // 0 is the protobuf value for "unspecified".
            isolation: self.isolation.map_or(0, |class| class.to_proto().into()),
            image: self.image.clone(),
            networks: self
                .networks
                .clone()
                .map(|policy| v1::PoolNetworks { allow: policy.allow, deny: policy.deny }),
            preload: self.preload_images.clone().map(|references| v1::PoolImages { references }),
        }
    }
}

impl FromProto<&v1::PoolSettings> for PoolConfig {
    fn from_proto(settings: &v1::PoolSettings) -> Self {
        let required_mounts = settings.needs.as_ref().map(|needs| {
            let mut paths = needs.paths.clone();
            paths.sort();
            paths.dedup();
            paths
        });
        let description = settings.description.clone();
        let lease_ms = settings.lease_ms;
        let fence_ms = settings.fence_ms;
        let isolation = IsolationClass::from_number("isolation", settings.isolation).ok();
        let image = settings.image.clone();
        let preload_images = settings.preload.clone().map(|images| images.references);
        PoolConfig {
            description,
            lease_ms,
            required_mounts,
            // `pool_config_from_proto` fills in the volumes, since their workspace ids come from
            // the state.
            volumes: None,
            fence_ms,
            isolation,
            image,
            preload_images,
            networks: settings.networks.clone().map(|networks| {
                Box::new(EgressPolicy { allow: networks.allow, deny: networks.deny })
            }),
        }
    }
}

/// The API calls the current usage of a quota scope its `Holding`.
impl ToProto for QuotaUsage {
    type Proto = v1::Holding;

    fn to_proto(&self) -> v1::Holding {
        v1::Holding {
            amounts: Some((&self.amounts).into()),
            gpu_parts: self.gpu_parts,
            tasks: self.task_count,
            jobs: self.job_count,
            job_bytes: self.job_bytes,
        }
    }
}

/// The API calls a quota a `HolderLimit`.
impl ToProto for QuotaLimits {
    type Proto = v1::HolderLimit;

    fn to_proto(&self) -> v1::HolderLimit {
        v1::HolderLimit {
            amounts: Some((&self.amounts).into()),
            gpu_parts: self.gpu_parts,
            tasks: self.tasks,
            jobs: self.jobs,
            job_bytes: self.job_bytes,
        }
    }
}

impl FromProto<&v1::HolderLimit> for QuotaLimits {
    fn from_proto(limit: &v1::HolderLimit) -> Self {
        QuotaLimits {
            amounts: limit.amounts.as_ref().map_or(Amounts::ZERO, Into::into),
            gpu_parts: limit.gpu_parts,
            tasks: limit.tasks,
            jobs: limit.jobs,
            job_bytes: limit.job_bytes,
        }
    }
}

/// Converts a quota scope, and replaces its id with a name.
#[must_use]
pub fn quota_scope_to_proto(state: &State, scope: QuotaScope) -> v1::LimitScope {
    let named_scope = match scope {
        QuotaScope::Queue(id) => NamedScope::Queue(queue_name(state, id)),
        QuotaScope::Workspace(id) => NamedScope::Workspace(workspace_name(state, id)),
        QuotaScope::Owner(id) => NamedScope::Owner(principal_name(state, id)),
        QuotaScope::EachOwnerInQueue(id) => NamedScope::EachOwnerInQueue(queue_name(state, id)),
    };
    v1::LimitScope { what: Some(named_scope) }
}

/// Converts the quota scope of a request, and resolves its name.
///
/// # Errors
/// If the scope is missing, or names a queue, workspace or user that does not exist.
pub fn quota_scope_from_proto(
    state: &State,
    scope: Option<&v1::LimitScope>,
) -> Result<QuotaScope, ConvertError> {
    let named_scope = scope.and_then(|scope| scope.what.as_ref());
    Ok(match named_scope.ok_or(ConvertError::Missing { field: "scope" })? {
        NamedScope::Queue(name) => QuotaScope::Queue(queue_id(state, name)?),
        NamedScope::Workspace(name) => QuotaScope::Workspace(workspace_id(state, name)?),
        NamedScope::Owner(name) => QuotaScope::Owner(user_id(state, name)?),
        NamedScope::EachOwnerInQueue(name) => QuotaScope::EachOwnerInQueue(queue_id(state, name)?),
    })
}

/// Converts one row of daily usage, rounded down to whole units.
#[must_use]
pub fn usage_row_to_proto(state: &State, key: &UsageKey, usage: &Usage) -> v1::UsageRow {
    let to_whole_units = |sum: u128, unit: u128| u64::try_from(sum / unit).unwrap_or(u64::MAX);
    let parts_per_gpu = u128::from(yard_common::gpu::WHOLE_GPU_PARTS);
    v1::UsageRow {
        day: key.day,
        owner: principal_name(state, key.owner),
        queue: queue_name(state, key.queue),
        gpu_model: key.gpu_model.to_string(),
        // There are 1,000 milli-CPUs in a CPU.
        cpu_core_ms: to_whole_units(usage.cpu_milli_ms.to_u128(), 1_000),
        memory_mib_ms: to_whole_units(usage.memory_byte_ms.to_u128(), BYTES_PER_MIB),
        gpu_ms: to_whole_units(usage.gpu_part_ms.to_u128(), parts_per_gpu),
        gpu_lost_ms: to_whole_units(usage.lost_gpu_part_ms.to_u128(), parts_per_gpu),
    }
}

/// The name of a queue, or its id if it was deleted.
#[must_use]
pub fn queue_name(state: &State, id: QueueId) -> String {
    state.queues.get(id).map_or_else(|| id.to_string(), |queue| queue.name.to_string())
}

pub(crate) fn pool_name(state: &State, id: PoolId) -> String {
    state.pools.get(id).map_or_else(|| id.to_string(), |pool| pool.name.to_string())
}

fn workspace_name(state: &State, id: WorkspaceId) -> String {
    state.workspaces.get(id).map_or_else(|| id.to_string(), |workspace| workspace.name.to_string())
}

pub(crate) fn principal_name(state: &State, id: PrincipalId) -> String {
    state.principals.get(id).map_or_else(|| id.to_string(), |user| user.name.to_string())
}
