//! Checks that a job which is not placed really has to wait, and checks the nodes and quota that it
//! withholds from later jobs.
//!
//! A gang of several groups is checked only where enough nodes suit every one of its groups, since
//! the general case is a combinatorial problem.
//!
//! A *shape* here is a task shape: the groups of a gang, with their node counts and per-node
//! resources. A job that waits for a quota *claims* it: the requested amount counts as used, so
//! that later jobs cannot take it.

use super::{JobWithHold, Linter, ViolationKind};
use crate::HoldKind;
use crate::node_index::is_schedulable;
use crate::placement_request::FIRST_GROUP;
use crate::zones::{Zone, needs_one_zone, zone_of};
use std::collections::BTreeSet;
use yard_common::gpu::{GpuGrant, GpuQuantity, WHOLE_GPU_PARTS};
use yard_common::id::{JobId, NodeId, PoolId};
use yard_common::state::TaskState;
use yard_core::command::Placement;
use yard_core::fit::{self, Demand};
use yard_core::job::TaskShape;
use yard_core::state::{Job, Node, QuotaResource, QuotaUsage, QuotaUsageKey, State};

/// A set of nodes that one gang could use together: a pool, zone, GPU model and topology domain.
pub(super) struct PlacementDomain<'a> {
    pub(super) pool: PoolId,
    /// `None`: all zones together.
    pub(super) zone: Option<Zone>,
    pub(super) gpu_model: Option<&'a str>,
    /// The value of the label of the job's required topology level; `None` if it requires none.
    pub(super) topology_domain: Option<&'a str>,
}

impl<'a> Linter<'a> {
    /// Checks that a waiting job does not fit the remaining resources, and that it has a hold on
    /// the nodes that it needs.
    pub(super) fn check_waiting(&mut self, job_id: JobId, job: &Job) {
        let shape = self.task_shape(job);
        let needed_node_count: usize =
            shape.groups.iter().map(|group| group.nodes_min as usize).sum();
        let quota_keys = State::quota_subjects(job).applicable_quotas();
        let claiming_job_of =
            |(key, _, _): &(QuotaUsageKey, _, _)| self.withheld.quota_claims.get(key).copied();
        let is_ahead = |claimant| {
            self.has_precedence_over(claimant, job_id)
                || self.view.repairs_of(claimant).next().is_some()
        };
        if quota_keys.iter().filter_map(claiming_job_of).any(is_ahead) {
            // A job ahead has claimed one of the quotas, and the plan does not show how much of it
            // remains. So this job cannot be checked.
            return;
        }
        self.check_quota_claim(job_id, job);
        let holds = self.withheld.holds.iter();
        let job_holds = holds.filter(|hold| hold.job == job_id && hold.kind == HoldKind::Waiting);
        let held_assignment_count: usize = job_holds.map(|hold| hold.assignments.len()).sum();
        let backfill_depth = self.view.queues[job.queue].settings.policy().backfill_depth as usize;
        let mut min_usage_by_domain = Vec::new();
        for domain in self.placement_domains(shape) {
            let demand_of = |group_index| self.demand(shape, group_index, domain.pool);
            let demands: Vec<_> = (0..shape.groups.len()).map(demand_of).collect();
            let exceeds_quota = |usage: &QuotaUsage| {
                self.quotas.first_excess(&State::quota_subjects(job), usage).is_some()
            };
            let min_usage = self.min_usage(shape, &demands);
            if exceeds_quota(&min_usage) {
                continue;
            }
            min_usage_by_domain.push(min_usage);
            let usable_nodes = self.usable_nodes(job, &demands, &domain);
            // Skip a domain with too few nodes. Also skip it if the job takes exclusive nodes and
            // might exceed a quota, since that depends on which nodes it gets.
            if usable_nodes.len() < needed_node_count
                || shape.is_exclusive
                    && exceeds_quota(&self.max_usage(shape, &demands, &usable_nodes))
            {
                continue;
            }
            let fits_now = |id: &&NodeId| {
                demands.iter().all(|demand| self.fits_now(job, demand, &domain, **id))
            };
            let free_nodes: Vec<NodeId> = usable_nodes.iter().filter(fits_now).copied().collect();
            if free_nodes.len() >= needed_node_count
                && !exceeds_quota(&self.max_usage(shape, &demands, &free_nodes))
            {
                self.report(job_id, ViolationKind::WaitsAlthoughItFits);
            }
            // Later jobs cannot take nodes that accept no tasks, so those need no hold.
            let accepts_tasks = |id: &NodeId| {
                self.check_accepts_allocation(*id, &self.view.nodes[*id], job).is_ok()
            };
            let unheld_nodes: Vec<_> =
                usable_nodes.into_iter().filter(|id| self.holding_job(*id).is_none()).collect();
            if held_assignment_count == 0
                && self.active_holds.len() < backfill_depth
                && unheld_nodes.len() >= needed_node_count
                && unheld_nodes.iter().any(accepts_tasks)
            {
                // The job should have a hold, but has none.
                self.report(job_id, ViolationKind::WrongHoldSize(held_assignment_count));
            }
        }
        if held_assignment_count > 0 {
            self.jobs_with_holds.push(JobWithHold { job: job_id, min_usage_by_domain });
        }
        let task_count =
            job.tasks.counts().in_state(TaskState::Queued) + super::gang_tasks_in_backoff(job);
        if held_assignment_count > needed_node_count * task_count as usize {
            // The job holds more than its waiting tasks need.
            self.report(job_id, ViolationKind::WrongHoldSize(held_assignment_count));
        }
    }

    /// The nodes of a domain that could run every group of a job if other jobs finished.
    fn usable_nodes(
        &self,
        job: &Job,
        demands: &[Demand<'_>],
        domain: &PlacementDomain<'_>,
    ) -> Vec<NodeId> {
        // The scheduler excludes the node on which the job's tasks keep failing.
        let failing_node = job.failing_node(self.now_ms);
        let nodes_lacking_paths = self.view.nodes_lacking_paths(job);
        let usable_nodes = self.view.nodes.iter().filter(|(node_id, node)| {
            Some(*node_id) != failing_node
                && !nodes_lacking_paths.iter().any(|(lacking_id, _)| lacking_id == node_id)
                && demands.iter().all(|demand| self.could_fit_eventually(job, demand, domain, node))
        });
        usable_nodes.map(|(node_id, _)| node_id).collect()
    }

    /// Checks, after all placements, that each job which holds nodes still has the quota to start.
    pub(super) fn check_jobs_with_holds(&mut self) {
        for JobWithHold { job: job_id, min_usage_by_domain } in
            std::mem::take(&mut self.jobs_with_holds)
        {
            let subjects = State::quota_subjects(&self.view.jobs[job_id]);
            let excess_of = |min_usage| self.quotas.first_excess(&subjects, min_usage);
            // `None` if the quota still suffices in some domain.
            let excesses: Option<Vec<_>> = min_usage_by_domain.iter().map(excess_of).collect();
            if let Some(excess) = excesses.and_then(|excesses| excesses.first().copied()) {
                self.report(job_id, ViolationKind::QuotaTakenByLaterJobs(excess));
            }
        }
    }

    /// If one quota on tasks or GPUs blocks this job in every domain that it could use, checks that
    /// no later job uses that quota. Jobs with several groups or with exclusive nodes are not
    /// checked.
    fn check_quota_claim(&mut self, job_id: JobId, job: &Job) {
        let shape = self.task_shape(job);
        let subjects = State::quota_subjects(job);
        let [group] = &shape.groups[..] else { return };
        // For each usable domain: the key of the narrowest quota that blocks the job there, and the
        // result of `first_excess`; `None` if no quota blocks the job. `first_excess` checks the
        // quotas in a different order, starting with the queue's. So if several quotas block the
        // job, the key and the excess may belong to different ones.
        let mut blocking_quotas = Vec::new();
        for domain in self.placement_domains(shape) {
            let demands = [self.demand(shape, FIRST_GROUP, domain.pool)];
            let min_usage = self.min_usage(shape, &demands);
            let is_capable = |(_, node): &(NodeId, &Node)| {
                self.could_fit_eventually(job, &demands[FIRST_GROUP], &domain, node)
            };
            // A claim applies only if the job could start once other jobs finish: it has enough
            // nodes, and would fit its quotas if they were unused.
            let has_enough_nodes =
                self.view.nodes.iter().filter(is_capable).count() >= group.nodes_min as usize;
            if has_enough_nodes
                && self.quotas.without_usage().first_excess(&subjects, &min_usage).is_none()
            {
                let key = self.quotas.keys_to_claim(&subjects, &min_usage).last().copied();
                blocking_quotas.push(key.zip(self.quotas.first_excess(&subjects, &min_usage)));
            }
        }
        let Some(Some((key, excess))) = blocking_quotas.first().copied() else { return };
        let is_excess_of_same_quota = subjects
            .applicable_quotas()
            .iter()
            .any(|(other_key, scope, _)| (*other_key, *scope) == (key, excess.scope));
        let is_same_excess_in_all_domains = blocking_quotas.iter().all(|blocking_quota| {
            blocking_quota.is_some_and(|(_, other_excess)| other_excess == excess)
        });
        if shape.is_exclusive || !is_same_excess_in_all_domains || !is_excess_of_same_quota {
            return;
        }
        let takes_quota = |placement: &&Placement| {
            let quota_keys =
                State::quota_subjects(&self.view.jobs[placement.job]).applicable_quotas();
            let uses_resource = match excess.resource {
                QuotaResource::Tasks => true,
                QuotaResource::Gpus => {
                    placement.assignments.iter().any(|assignment| assignment.gpus.total_parts() > 0)
                }
                QuotaResource::Cpus
                | QuotaResource::Memory
                | QuotaResource::Disk
                | QuotaResource::Jobs
                | QuotaResource::JobBytes => false,
            };
            uses_resource
                && self.has_precedence_over(job_id, placement.job)
                && quota_keys.iter().any(|(other_key, ..)| *other_key == key)
        };
        let overtaking_jobs: Vec<_> =
            self.placements.iter().filter(takes_quota).map(|placement| placement.job).collect();
        for overtaker in overtaking_jobs {
            self.report(overtaker, ViolationKind::TakesClaimedQuota(key, job_id));
        }
    }

    /// Every combination of pool, zone, GPU model and topology domain that a gang might use.
    pub(super) fn placement_domains(&self, shape: &TaskShape) -> Vec<PlacementDomain<'a>> {
        let nodes = || self.view.nodes.iter().map(|(_, node)| node);
        let pools: BTreeSet<PoolId> = nodes().map(|node| node.pool).collect();
        let models = nodes()
            .flat_map(|node| node.grantable_devices().map(|(_, device)| device.model.as_str()));
        let mut models: BTreeSet<Option<&str>> = models.map(Some).collect();
        // A gang without GPUs has no model. If it is exclusive, the models still matter, since it
        // gets all GPUs of its nodes.
        if shape.groups.iter().all(|group| group.gpus.count == GpuQuantity::None) {
            if !shape.is_exclusive {
                models.clear();
            }
            models.insert(None);
        }
        let topology_domain_of = |node: &'a Node| {
            shape
                .selector
                .required_topology_level
                .as_ref()
                .and_then(|level| fit::label_value(node, level))
        };
        let mut topology_domains: BTreeSet<Option<&str>> =
            nodes().map(topology_domain_of).collect();
        if shape.selector.required_topology_level.is_some() {
            topology_domains.remove(&None);
        }
        let mut domains = Vec::new();
        for pool in pools {
            let is_single_zone = needs_one_zone(self.view, pool, shape);
            let required_zone = |node| is_single_zone.then(|| zone_of(self.view, node));
            let zones: BTreeSet<_> =
                nodes().filter(|node| node.pool == pool).map(required_zone).collect();
            for zone in &zones {
                for model in &models {
                    domains.extend(topology_domains.iter().map(|topology_domain| {
                        PlacementDomain {
                            pool,
                            zone: zone.clone(),
                            gpu_model: *model,
                            topology_domain: *topology_domain,
                        }
                    }));
                }
            }
        }
        domains
    }

    /// Whether a node could take an assignment if other jobs finished.
    pub(super) fn could_fit_eventually(
        &self,
        job: &Job,
        demand: &Demand<'_>,
        domain: &PlacementDomain<'_>,
        node: &Node,
    ) -> bool {
        let shape = self.task_shape(job);
        let pools = &self.view.queues[job.queue].settings.pools;
        let is_in_topology_domain = shape
            .selector
            .required_topology_level
            .as_ref()
            .is_none_or(|level| fit::label_value(node, level) == domain.topology_domain);
        let all_gpus = GpuGrant::whole(
            node.grantable_devices().map(|(device_index, _)| device_index).collect(),
        );
        let has_model =
            !demand.is_exclusive || fit::granted_gpu_model(node, &all_gpus) == domain.gpu_model;
        let ends_before_drain = node.drain_at_ms().is_none_or(|drain_at_ms| {
            let ends_at_ms =
                job.compiled.time_limit_ms.map(|limit_ms| self.now_ms.saturating_add(limit_ms));
            ends_at_ms.is_some_and(|ends_at_ms| ends_at_ms <= drain_at_ms)
        });
        node.pool == domain.pool
            && domain.zone.as_ref().is_none_or(|zone| *zone == zone_of(self.view, node))
            && is_in_topology_domain
            && has_model
            && ends_before_drain
            && is_schedulable(node, self.now_ms)
            && self.view.check_node_allowed(shape, pools, node).is_ok()
            && fit::check_fits_when_empty(demand, domain.gpu_model, node).is_ok()
    }

    /// Whether an assignment fits on a node now.
    pub(super) fn fits_now(
        &self,
        job: &Job,
        demand: &Demand<'_>,
        domain: &PlacementDomain<'_>,
        node_id: NodeId,
    ) -> bool {
        let node = &self.view.nodes[node_id];
        let available = self.unheld_resources(job, node_id);
        let accepted_gpus = node.grantable_devices().filter(|(_, device)| {
            demand.gpus.accepts(device)
                && domain.gpu_model.is_none_or(|model| model == device.model)
        });
        let free_parts = accepted_gpus.map(|(device_index, _)| available.gpu_parts[device_index]);
        let has_gpus = match demand.gpus.count {
            GpuQuantity::None => true,
            GpuQuantity::Whole(count) | GpuQuantity::Mig(_, count) => {
                free_parts.filter(|free_parts| *free_parts == WHOLE_GPU_PARTS).count()
                    >= usize::from(count)
            }
            GpuQuantity::Part(requested_parts) => free_parts
                .max()
                .is_some_and(|largest_free_parts| largest_free_parts >= requested_parts),
        };
        self.check_accepts_allocation(node_id, node, job).is_ok()
            && self.view.blocking_reservation(job, node_id, self.now_ms).is_none()
            && available.remaining_after(&demand.amounts_on(node), demand.is_exclusive).is_ok()
            && has_gpus
    }

    /// The minimum quota usage of the gang at its smallest size, at which each group has
    /// `nodes_min` nodes.
    fn min_usage(&self, shape: &TaskShape, demands: &[Demand<'_>]) -> QuotaUsage {
        let mut usage = QuotaUsage { task_count: 1, ..QuotaUsage::default() };
        for (group, demand) in shape.groups.iter().zip(demands) {
            for _ in 0..group.nodes_min {
                let sum = usage.amounts.checked_add(&demand.amounts);
                usage.amounts = sum.expect("amounts of a test or a cluster can be added up");
                usage.gpu_parts += demand.gpus.parts();
            }
        }
        usage
    }

    /// An upper limit for the quota usage of the gang at its smallest size. An exclusive gang might
    /// get any of `nodes`, so all of them count.
    fn max_usage(&self, shape: &TaskShape, demands: &[Demand<'_>], nodes: &[NodeId]) -> QuotaUsage {
        if !shape.is_exclusive {
            return self.min_usage(shape, demands);
        }
        let mut usage = QuotaUsage { task_count: 1, ..QuotaUsage::default() };
        for node_id in nodes {
            let node = &self.view.nodes[*node_id];
            let sum = usage.amounts.checked_add(&node.inventory.amounts);
            usage.amounts = sum.expect("amounts of a cluster can be added up");
            usage.gpu_parts += node.grantable_devices().count() as u64 * u64::from(WHOLE_GPU_PARTS);
        }
        usage
    }
}
