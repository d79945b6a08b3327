//! The placement request of a task, and its **options**: the combinations of pool, zone and GPU
//! model that could serve it.
//!
//! All assignments of a gang are in one pool and have GPUs of one model. A **demand** is the
//! resources that one assignment needs. Each option has its own demands, since the pool decides the
//! amounts that a job leaves as `auto`.
//!
//! A *shape* here is a task shape: the groups of a gang, with their node counts and per-node
//! resources. A node *kind* is a set of nodes with the same pool, zone, GPUs, drain time and
//! reservations.

use crate::locality::LocalitySavings;
use crate::node_index::NodeKind;
use crate::quota::has_quota;
use crate::zones::{self, Zone};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use yard_common::Amounts;
use yard_common::gpu::GpuQuantity;
use yard_common::id::{NodeId, PoolId};
use yard_core::fit::{self, Demand};
use yard_core::job::TaskShape;
use yard_core::provision::{CapacityOrder, CapacityType};
use yard_core::sharing::{Charge, ReservationWindow};
use yard_core::state::{
    FailuresByNode, Job, Node, QuotaExcess, QuotaSubjects, QuotaTable, QuotaUsage, State,
};

/// The index of the first group of a task shape, which is the only group of most jobs.
pub(crate) const FIRST_GROUP: usize = 0;

/// Everything that decides where one task may be placed.
pub(crate) struct PlacementRequest<'a> {
    /// The cluster's state, which the scheduler only reads.
    pub(crate) view: &'a State,
    /// The task shape to place. For a repair it may have fewer nodes than `full_shape`.
    pub(crate) shape: &'a TaskShape,
    /// The task shape of the whole gang.
    pub(crate) full_shape: &'a TaskShape,
    /// The queue's preference among reserved, dedicated and spot pools.
    pub(crate) capacity_order: CapacityOrder,
    /// The pools that the job's queue allows; empty if it allows all.
    pub(crate) queue_pools: &'a [PoolId],
    /// When an attempt that starts now would reach its time limit; `None`: no limit.
    pub(crate) time_limit_at_ms: Option<u64>,
    /// When that attempt would have released its resources; `u64::MAX`: unknown.
    pub(crate) release_at_ms: u64,
    pub(crate) now_ms: u64,
    /// How long after the attempt's start a node must stay free of other workspaces' reservations;
    /// see [`State::required_free_time_ms`]. This period may end before `release_at_ms`, for
    /// example if the job can be preempted.
    pub(crate) required_unreserved_ms: u64,
    /// How many tasks the request counts as in quotas: 1, or 0 for additional nodes of a running
    /// attempt.
    pub(crate) quota_task_count: u64,
    /// Nodes that a group already runs on or that are set aside for it, each with the index of that
    /// group. The group cannot get such a node a second time.
    pub(crate) nodes_taken_by_group: BTreeSet<(NodeId, u8)>,
    /// The queue, workspace and owner whose quotas apply.
    pub(crate) quota_subjects: QuotaSubjects,
    /// Whether the job restricts its nodes: by labels, names, capabilities, topology or spot
    /// capacity.
    pub(crate) has_node_selector: bool,
    /// The indexes of the groups, the hardest to place first: most GPUs, then most CPUs.
    pub(crate) groups_hardest_first: Vec<usize>,
    /// Nodes that are avoided as long as others are free, since attempts of the job failed there.
    pub(crate) avoided_nodes: Vec<NodeId>,
    /// Whether the task prefers nodes with few recent incidents.
    pub(crate) prefers_reliable_nodes: bool,
    /// Nodes with a higher [`Node::incident_score`] are avoided; `None`: no limit.
    pub(crate) incident_score_max: Option<u32>,
    /// The name of the one node on which the job's tasks keep failing, if there is such a node. It
    /// is not used while other nodes could run the job.
    pub(crate) failing_node_name: Option<&'a str>,
    /// The names of nodes that lack a required path which other nodes have.
    pub(crate) nodes_lacking_paths: Vec<&'a str>,
    /// Whether a recent attempt of the job did not find a required directory or program on its
    /// node. Always false in a cluster without managed pools.
    pub(crate) recent_attempt_lacked_path: bool,
    /// The nodes that have cached the job's data.
    pub(crate) locality_savings: LocalitySavings,
    /// Nodes that are tried first, such as a repair's surviving nodes, each with a group index.
    pub(crate) preferred_nodes: Vec<(NodeId, u8)>,
    /// The surviving nodes of all repairs. The task avoids those that are not among its
    /// `preferred_nodes`.
    pub(crate) repair_survivors: Option<&'a BTreeSet<NodeId>>,
    /// Whether the task is a gang that lost nodes.
    pub(crate) is_repair: bool,
    /// Whether the task is offered only some of its options: those within its guarantee.
    pub(crate) has_restricted_options: bool,
}

/// A pool, a zone and a GPU model for a gang.
#[derive(Clone)]
pub(crate) struct PoolOption<'a> {
    pub(crate) pool: PoolId,
    /// `None`: all zones together.
    pub(crate) zone: Option<Zone>,
    /// `None` for a gang without GPUs.
    pub(crate) gpu_model: Option<String>,
    /// The demand of one assignment in this pool, by group index.
    pub(crate) demands: Vec<Demand<'a>>,
    /// The minimum quota usage of the gang at its smallest size.
    pub(crate) min_usage: QuotaUsage,
    /// How the gang counts toward guarantees and fair share. This is already applied to
    /// `min_usage`.
    pub(crate) charge: Charge,
}

/// The options that a task's quotas allow.
pub(crate) struct PoolOptions<'a> {
    /// In order of preference.
    pub(crate) allowed: Vec<PoolOption<'a>>,
    /// Why a quota excluded an option, if one did. Of several excluded options, this describes
    /// the first one; for an exclusive gang, the one that needs the fewest GPUs.
    pub(crate) over_quota: Option<OverQuota>,
}

/// A request that would exceed a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OverQuota {
    pub(crate) excess: QuotaExcess,
    pub(crate) requested: QuotaUsage,
}

impl<'a> PlacementRequest<'a> {
    pub(crate) fn new(view: &'a State, job: &Job, now_ms: u64) -> PlacementRequest<'a> {
        PlacementRequest::for_shape(view, job, view.task_shapes.get(job.task_shape_id), now_ms)
    }

    /// The request of a job in one of its task shapes.
    pub(crate) fn for_shape(
        view: &'a State,
        job: &Job,
        shape: &'a TaskShape,
        now_ms: u64,
    ) -> PlacementRequest<'a> {
        let mut groups_hardest_first: Vec<usize> = (0..shape.groups.len()).collect();
        let cpu_milli_of =
            |group: &yard_core::job::Group| group.auto_amounts(/* sizes */ &[]).cpu_milli;
        groups_hardest_first.sort_by_key(|index| {
            let group = &shape.groups[*index];
            (Reverse(group.gpus.parts()), Reverse(cpu_milli_of(group)), *index)
        });
        let selector = &shape.selector;
        PlacementRequest {
            view,
            shape,
            full_shape: shape,
            capacity_order: view.queues[job.queue].settings.capacity_order.unwrap_or_default(),
            queue_pools: &view.queues[job.queue].settings.pools,
            time_limit_at_ms: job
                .compiled
                .time_limit_ms
                .and_then(|limit_ms| now_ms.checked_add(limit_ms)),
            release_at_ms: now_ms
                .saturating_add(job.compiled.occupancy_ms_max().unwrap_or(u64::MAX).max(1)),
            now_ms,
            required_unreserved_ms: view.required_free_time_ms(job),
            quota_task_count: 1,
            nodes_taken_by_group: BTreeSet::new(),
            quota_subjects: State::quota_subjects(job),
            has_node_selector: !(selector.labels.is_empty()
                && selector.exclude_nodes.is_empty()
                && selector.only_nodes.is_empty()
                && selector.required_topology_level.is_none()
                && selector.required_capabilities.is_none()
                && selector.spot.is_none()),
            groups_hardest_first,
            avoided_nodes: Vec::new(),
            prefers_reliable_nodes: crate::select::prefers_reliable_nodes(job),
            incident_score_max: None,
            failing_node_name: None,
            nodes_lacking_paths: Vec::new(),
            recent_attempt_lacked_path: false,
            locality_savings: LocalitySavings::default(),
            preferred_nodes: Vec::new(),
            repair_survivors: None,
            is_repair: false,
            has_restricted_options: false,
        }
    }

    /// Like [`PlacementRequest::with_required_paths`], and also avoids the nodes on which the job
    /// has failed.
    pub(crate) fn with_required_paths_and_avoided_nodes(
        self,
        view: &'a State,
        now_ms: u64,
        job: &Job,
    ) -> PlacementRequest<'a> {
        let request = self.with_required_paths(view, job);
        let Some(failures) = &job.failures_by_node else { return request };
        let failing_node = job.failing_node(now_ms).and_then(|id| view.nodes.get(id));
        let avoided_nodes = failures.records().iter().map(|failure| failure.node).collect();
        PlacementRequest {
            avoided_nodes,
            failing_node_name: failing_node.map(|node| &*node.name),
            ..request
        }
    }

    /// Makes `allows_node` reject the nodes that lack a job's required directories or programs.
    pub(crate) fn with_required_paths(self, view: &'a State, job: &Job) -> PlacementRequest<'a> {
        let lacking_nodes = view.nodes_lacking_paths(job);
        let node_names =
            lacking_nodes.iter().filter_map(|(id, _)| Some(&*view.nodes.get(*id)?.name));
        let recent_attempt_lacked_path =
            !view.managed_pools.is_empty() && recently_lacked_a_path(job);
        PlacementRequest {
            nodes_lacking_paths: node_names.collect(),
            recent_attempt_lacked_path,
            ..self
        }
    }

    /// Whether the task may use a node of a permitted pool. The node must match the node selector,
    /// must not lack a required path, and must not be the one in `failing_node_name`.
    pub(crate) fn allows_node(&self, node: &Node) -> bool {
        self.failing_node_name.is_none_or(|name| *name != *node.name)
            && !self.nodes_lacking_paths.contains(&&*node.name)
            && (!self.has_node_selector
                || self.view.check_node_allowed(self.shape, self.queue_pools, node).is_ok())
    }

    /// Whether the task avoids a node as long as others are free.
    pub(crate) fn avoids_node(&self, node_id: NodeId) -> bool {
        let is_survivor =
            self.repair_survivors.is_some_and(|survivors| survivors.contains(&node_id));
        self.avoided_nodes.contains(&node_id)
            || is_survivor && !self.is_preferred(node_id)
            || self.incident_score_max.is_some_and(|limit| self.incident_score(node_id) > limit)
    }

    /// A node's [`Node::incident_score`]. It is 0 for a preferred node, which the task keeps.
    pub(crate) fn incident_score(&self, node_id: NodeId) -> u32 {
        let score = self.view.nodes[node_id].incident_score(self.now_ms);
        if score > 0 && self.is_preferred(node_id) { 0 } else { score }
    }

    /// Whether a node is tried before others.
    pub(crate) fn is_preferred(&self, node_id: NodeId) -> bool {
        self.preferred_nodes.iter().any(|(preferred_id, _)| *preferred_id == node_id)
    }

    /// The node's topology domain: its value for the label of the job's required topology level
    /// (`within` in a job file), which all nodes of the gang must share. `None` if the job requires
    /// no level, or the node lacks the label.
    pub(crate) fn domain_of<'n>(&self, node: &'n Node) -> Option<&'n str> {
        self.shape
            .selector
            .required_topology_level
            .as_ref()
            .and_then(|level| fit::label_value(node, level))
    }

    /// Whether nodes of a kind belong to an option, have no drain before the attempt's time limit,
    /// and are not reserved for others within `required_unreserved_ms`.
    pub(crate) fn may_use_kind(&self, kind: &NodeKind, option: &PoolOption<'_>) -> bool {
        let excludes_job = |window: &ReservationWindow| {
            window.excludes(self.quota_subjects.workspace, self.now_ms, self.required_unreserved_ms)
        };
        option.includes(kind)
            && kind.has_no_drain_before(self.time_limit_at_ms)
            && !kind.reservation_windows.iter().any(excludes_job)
    }

    /// Whether another workspace's reservation of a kind's nodes may begin before `release_at_ms`.
    /// This can be true of a usable kind, because `may_use_kind` may check a shorter period.
    pub(crate) fn may_overlap_foreign_reservation(&self, kind: &NodeKind) -> bool {
        kind.reservation_windows.iter().any(|window| {
            window.workspace != self.quota_subjects.workspace
                && window.overlaps(self.now_ms, self.release_at_ms)
        })
    }

    /// Whether nodes of a kind are reserved for the job's workspace now.
    pub(crate) fn is_reserved_for_job(&self, kind: &NodeKind) -> bool {
        kind.reservation_windows.iter().any(|window| {
            window.workspace == self.quota_subjects.workspace && window.starts_at_ms <= self.now_ms
        })
    }

    pub(crate) fn is_excluded(&self, node_id: NodeId, group_index: usize) -> bool {
        self.nodes_taken_by_group.contains(&(node_id, group_index as u8))
    }

    /// The index of the group that is hardest to place.
    pub(crate) fn hardest_group_index(&self) -> usize {
        self.groups_hardest_first[0]
    }

    /// Whether the job names no GPU models, and so prefers none to another.
    pub(crate) fn accepts_any_gpu_model(&self) -> bool {
        self.shape.groups.iter().all(|group| group.gpus.models.is_empty())
    }

    /// The pools that the job and its queue allow, in order of preference.
    pub(crate) fn allowed_pools(&self, view: &State) -> Vec<PoolId> {
        let is_known = |pool: &PoolId| view.pools.get(*pool).is_some();
        let pools: Vec<PoolId> = if self.queue_pools.is_empty() {
            view.pools.iter().map(|(id, _)| id).collect()
        } else {
            self.queue_pools.iter().copied().filter(is_known).collect()
        };
        let required_pool = self.shape.pool;
        let mut pools: Vec<PoolId> = pools
            .into_iter()
            .filter(|pool| required_pool.is_none_or(|required_pool| required_pool == *pool))
            .collect();
        if !view.managed_pools.is_empty() {
            pools.sort_by_key(|pool| capacity_preference_index(view, self.capacity_order, *pool));
        }
        pools
    }

    /// The acceptable GPU models, in order of preference. The first group that names models sets
    /// that order. `None` stands for nodes without GPUs.
    fn allowed_gpu_models(&self, kinds: &[NodeKind]) -> Vec<Option<String>> {
        let gpu_groups =
            self.shape.groups.iter().filter(|group| group.gpus.count != GpuQuantity::None);
        let model_lists: Vec<&[String]> =
            gpu_groups.map(|group| group.gpus.models.as_slice()).collect();
        if model_lists.is_empty() && !self.shape.is_exclusive {
            return vec![None];
        }
        let suits_all = |model: &&String| {
            model_lists.iter().all(|list| list.is_empty() || list.contains(model))
        };
        if let Some(named_models) = model_lists.iter().find(|list| !list.is_empty()) {
            return named_models.iter().filter(suits_all).cloned().map(Some).collect();
        }
        let present_kinds = kinds.iter().filter(|kind| !kind.schedulable_nodes.is_empty());
        let present_models = present_kinds
            .flat_map(|kind| kind.gpu_runs_with_lengths().map(|(device, _)| device.model.as_str()));
        let machine_resources =
            self.view.managed_pools.iter().flat_map(|(_, pool)| pool.known_resources());
        let orderable_models = machine_resources
            .filter(|resources| resources.gpu_count > 0)
            .map(|resources| &*resources.gpu_model);
        let mut models: Vec<&str> = present_models.chain(orderable_models).collect();
        models.sort_unstable();
        models.dedup();
        // The list begins with `None` in two cases:
        // - The job takes whole nodes and requests no GPUs, so it prefers nodes without them.
        // - No GPU model is available, but some option is needed. A repair needs one to hold the
        //   nodes of its groups without GPUs, and a forecast needs one to explain what a managed
        //   pool lacks.
        let needs_option = self.is_repair || !self.view.managed_pools.is_empty();
        let entry_without_model =
            (model_lists.is_empty() || needs_option && models.is_empty()).then_some(None);
        entry_without_model
            .into_iter()
            .chain(models.into_iter().map(|model| Some(model.into())))
            .collect()
    }

    /// Whether the choice of nodes decides if the task fits `quotas`. An exclusive task gets whole
    /// nodes, and they count in full, however little it requests.
    pub(crate) fn quota_depends_on_nodes(&self, quotas: &QuotaTable) -> bool {
        self.shape.is_exclusive && has_quota(quotas, &self.quota_subjects)
    }

    /// The options that quotas and spending budgets allow for the smallest size of the gang.
    pub(crate) fn pool_options(
        &self,
        view: &State,
        kinds: &[NodeKind],
        quotas: &QuotaTable,
    ) -> PoolOptions<'a> {
        let mut options = self.options_for_requested_amounts(view, kinds, quotas);
        if self.quota_depends_on_nodes(quotas) {
            self.retain_whole_nodes_within_quota(&mut options, view, kinds, quotas);
        }
        options
    }

    /// Like [`PlacementRequest::pool_options`], but checks quotas only against the requested
    /// amounts, even for an exclusive gang, which gets whole nodes.
    pub(crate) fn options_for_requested_amounts(
        &self,
        view: &State,
        kinds: &[NodeKind],
        quotas: &QuotaTable,
    ) -> PoolOptions<'a> {
        let mut options = PoolOptions { allowed: Vec::new(), over_quota: None };
        let mut options_without_model = Vec::new();
        for pool in self.allowed_pools(view) {
            if view.exhausted_budget(pool, Some(self.quota_subjects.workspace)).is_some() {
                continue;
            }
            let groups = self.shape.groups.iter();
            let demands: Vec<_> = groups
                .map(|group| Demand::for_group(self.shape, group, &view.pools[pool]))
                .collect();
            let min_usage = min_quota_usage(self.shape, &demands);
            let charge = Charge::default();
            let option =
                PoolOption { pool, zone: None, gpu_model: None, demands, min_usage, charge };
            match quotas.first_excess(&self.quota_subjects, &min_usage) {
                None if view.managed_pools.is_empty() => options_without_model.push(option),
                None => {
                    for zone in zones::zone_choices(view, kinds, pool, self.full_shape) {
                        options_without_model.push(PoolOption { zone, ..option.clone() });
                    }
                }
                Some(excess) => {
                    options.over_quota.get_or_insert(OverQuota { excess, requested: min_usage });
                }
            }
        }
        if options_without_model.is_empty() {
            return options;
        }
        for model in self.allowed_gpu_models(kinds) {
            let with_model = |option| self.with_gpu_model(view, option, model.clone());
            options.allowed.extend(options_without_model.iter().map(with_model));
        }
        // A quota may limit one GPU model, so check again now that each option has its model.
        if !view.sharing.gpu_models.is_empty() {
            options.retain_within_quota(quotas, &self.quota_subjects);
        }
        if !view.managed_pools.is_empty() {
            options.allowed.sort_by_key(|option| {
                capacity_preference_index(view, self.capacity_order, option.pool)
            });
        }
        options
    }

    /// A copy of `option` for `gpu_model`, with the charge that applies to that model.
    fn with_gpu_model(
        &self,
        view: &State,
        option: &PoolOption<'a>,
        gpu_model: Option<String>,
    ) -> PoolOption<'a> {
        let charge = view.charge_for(
            &view.queues[self.quota_subjects.queue].settings,
            &view.pools[option.pool],
            gpu_model.as_deref(),
            self.shape,
            |group_index| self.shape.groups[group_index].nodes_min.into(),
        );
        let min_usage = charge.applied_to(option.min_usage);
        PoolOption { gpu_model, min_usage, charge, ..option.clone() }
    }
}

impl PoolOption<'_> {
    /// Whether nodes of a kind are in this option's pool and zone.
    pub(crate) fn includes(&self, kind: &NodeKind) -> bool {
        kind.pool == self.pool && self.zone.as_ref().is_none_or(|zone| *zone == kind.zone)
    }
}

impl PoolOptions<'_> {
    /// Removes the options in which one more task would now exceed a quota.
    pub(crate) fn retain_within_quota(&mut self, quotas: &QuotaTable, subjects: &QuotaSubjects) {
        let over_quota = &mut self.over_quota;
        self.allowed.retain(|option| match quotas.first_excess(subjects, &option.min_usage) {
            None => true,
            Some(excess) => {
                over_quota.get_or_insert(OverQuota { excess, requested: option.min_usage });
                false
            }
        });
    }
}

/// The position of a pool in a queue's capacity order; lower is used first.
pub(crate) fn capacity_preference_index(view: &State, order: CapacityOrder, pool: PoolId) -> u8 {
    match (view.capacity_type_of_pool(pool), order) {
        (CapacityType::Spot, CapacityOrder::SpotFirst) => 0,
        (CapacityType::Reserved, _) => 1,
        (CapacityType::Dedicated, _) => 2,
        (CapacityType::Spot, CapacityOrder::DedicatedFirst) => 3,
    }
}

/// Whether a missing required path caused one of the job's recorded failures, or the last failure
/// of its next queued task.
fn recently_lacked_a_path(job: &Job) -> bool {
    let Some(required_paths) = &job.compiled.required_paths else { return false };
    let next_task_cause = job.tasks.queued().next().and_then(|(_, status)| status.cause);
    let failure_causes =
        job.failures_by_node.iter().flat_map(FailuresByNode::records).map(|failure| failure.cause);
    next_task_cause
        .into_iter()
        .chain(failure_causes)
        .any(|cause| required_paths.missing_path(cause).is_some())
}

/// The minimum quota usage of a gang at its smallest size. Exclusive nodes may count for more.
pub(crate) fn min_quota_usage(shape: &TaskShape, demands: &[Demand<'_>]) -> QuotaUsage {
    let mut usage = QuotaUsage { task_count: 1, ..QuotaUsage::default() };
    for (group, demand) in shape.groups.iter().zip(demands) {
        let node_count = u64::from(group.nodes_min);
        let on_all_nodes = |amount: u64| amount.saturating_mul(node_count);
        let Amounts { cpu_milli, memory_bytes, disk_bytes } = demand.amounts;
        let sum = &mut usage.amounts;
        sum.cpu_milli = sum.cpu_milli.saturating_add(on_all_nodes(cpu_milli));
        sum.memory_bytes = sum.memory_bytes.saturating_add(on_all_nodes(memory_bytes));
        sum.disk_bytes = sum.disk_bytes.saturating_add(on_all_nodes(disk_bytes));
        usage.gpu_parts = usage.gpu_parts.saturating_add(on_all_nodes(demand.gpus.parts()));
    }
    usage
}
