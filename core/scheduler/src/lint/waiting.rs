//! Checks that a job which is not placed has to wait, and what it withholds from later jobs.
//!
//! A gang of several groups is checked only where enough nodes suit every one of its groups, since
//! the general case needs a search.

use super::{Claimant, Linter, Rule};
use crate::HoldKind;
use crate::free_nodes::is_schedulable_soon;
use crate::zones::{Zone, needs_one_zone, zone_of};
use std::collections::BTreeSet;
use yard_common::gpu::{GPU_PARTS, GpuCount, GpuGrant};
use yard_common::id::{JobId, NodeId, PoolId};
use yard_common::state::TaskState;
use yard_core::command::Placement;
use yard_core::fit::{self, Demand};
use yard_core::job::Shape;
use yard_core::state::{Holding, HoldingKey, Job, Node, State};

/// A pool, zone, GPU model, and value of the topology level.
pub(super) struct Domain<'a> {
    pub(super) pool: PoolId,
    /// None: all zones together.
    pub(super) zone: Option<Zone>,
    pub(super) model: Option<&'a str>,
    pub(super) value: Option<&'a str>,
}

impl<'a> Linter<'a> {
    /// Checks that a job does not fit the remaining resources, and holds the nodes that it needs.
    pub(super) fn check_waiting(&mut self, id: JobId, job: &Job) {
        let shape = self.shape(job);
        let wanted: usize = shape.groups.iter().map(|group| group.nodes_min as usize).sum();
        let keys = State::payers(job).keys();
        let keeper = |(key, _, _): &(HoldingKey, _, _)| self.claims.limits.get(key).copied();
        let is_ahead =
            |keeper| self.is_before(keeper, id) || self.view.repairs_of(keeper).next().is_some();
        if keys.iter().filter_map(keeper).any(is_ahead) {
            // The plan does not say how much of the quota remains for later jobs.
            return;
        }
        self.check_quota_claim(id, job);
        let holds = self.claims.holds.iter();
        let own = holds.filter(|hold| hold.job == id && hold.kind == HoldKind::Waiting);
        let kept: usize = own.map(|hold| hold.shares.len()).sum();
        let depth = self.view.queues[job.queue].set.policy().backfill_depth as usize;
        let mut quota_needed = Vec::new();
        for domain in self.domains(shape) {
            let demand_of = |group| self.demand(shape, group, domain.pool);
            let demands: Vec<_> = (0..shape.groups.len()).map(demand_of).collect();
            let excess = |holding: &Holding| self.holdings.excess(&State::payers(job), holding);
            let least = self.least(shape, &demands);
            if excess(&least).is_some() {
                continue;
            }
            quota_needed.push(least);
            let suits = |id: &NodeId| {
                let node = &self.view.nodes[*id];
                demands.iter().all(|demand| self.could_fit(job, demand, &domain, node))
            };
            let usable = self.view.nodes.iter().map(|(node, _)| node);
            // The job does not use the node on which its tasks keep failing.
            let bad_node = job.bad_node(self.now_ms);
            let usable = usable.filter(|node| Some(*node) != bad_node);
            let lacking = self.view.lacking(job);
            let usable = usable.filter(|node| !lacking.iter().any(|(id, _)| id == node));
            let usable: Vec<NodeId> = usable.filter(suits).collect();
            // With exclusive nodes, the choice of nodes decides whether a quota is exceeded.
            if usable.len() < wanted
                || shape.exclusive && excess(&self.largest(shape, &demands, &usable)).is_some()
            {
                continue;
            }
            let has_room = |node: &&NodeId| {
                demands.iter().all(|demand| self.fits_now(job, demand, &domain, **node))
            };
            let free: Vec<NodeId> = usable.iter().filter(has_room).copied().collect();
            if free.len() >= wanted && excess(&self.largest(shape, &demands, &free)).is_none() {
                self.report(id, Rule::PassedOver);
            }
            // Later jobs cannot take nodes that accept no tasks, so those need no hold.
            let open = |node: &NodeId| self.open(*node, &self.view.nodes[*node], job).is_ok();
            let unheld: Vec<_> =
                usable.into_iter().filter(|node| self.held_by(*node).is_none()).collect();
            if kept == 0
                && self.holds.len() < depth
                && unheld.len() >= wanted
                && unheld.iter().any(open)
            {
                self.report(id, Rule::Keeps(kept));
            }
        }
        if kept > 0 {
            self.claimants.push(Claimant { job: id, quota_needed });
        }
        let tasks = job.tasks.counts().of(TaskState::Queued) + super::gang_tasks_in_backoff(job);
        if kept > wanted * tasks as usize {
            self.report(id, Rule::Keeps(kept));
        }
    }

    /// Checks, after all placements, that each job which holds nodes still has the quota to start.
    pub(super) fn check_claimants(&mut self) {
        for Claimant { job: id, quota_needed } in std::mem::take(&mut self.claimants) {
            let payers = State::payers(&self.view.jobs[id]);
            let excess = |least| self.holdings.excess(&payers, least);
            let stops: Option<Vec<_>> = quota_needed.iter().map(excess).collect();
            if let Some(stop) = stops.and_then(|stops| stops.first().copied()) {
                self.report(id, Rule::LosesLimit(stop));
            }
        }
    }

    /// Checks that no later job uses the task or GPU quota that is this job's only obstacle.
    fn check_quota_claim(&mut self, id: JobId, job: &Job) {
        let shape = self.shape(job);
        let payers = State::payers(job);
        let [group] = &shape.groups[..] else { return };
        let mut stops = Vec::new();
        for domain in self.domains(shape) {
            let demands = [self.demand(shape, 0, domain.pool)];
            let least = self.least(shape, &demands);
            let is_capable =
                |(_, node): &(NodeId, &Node)| self.could_fit(job, &demands[0], &domain, node);
            let enough =
                self.view.nodes.iter().filter(is_capable).count() >= group.nodes_min as usize;
            if enough && self.holdings.emptied().excess(&payers, &least).is_none() {
                let key = self.holdings.to_keep(&payers, &least).last().copied();
                stops.push(key.zip(self.holdings.excess(&payers, &least)));
            }
        }
        let Some(Some((key, excess))) = stops.first().copied() else { return };
        let is_key_exceeded = payers
            .keys()
            .iter()
            .any(|(other_key, scope, _)| (*other_key, *scope) == (key, excess.scope));
        let is_only_obstacle =
            stops.iter().all(|stop| stop.is_some_and(|(_, other)| other == excess));
        if shape.exclusive || !is_only_obstacle || !is_key_exceeded {
            return;
        }
        let takes = |placement: &&Placement| {
            let payer_keys = State::payers(&self.view.jobs[placement.job]).keys();
            let takes = match excess.what {
                "tasks" => true,
                "gpus" => placement.shares.iter().any(|share| share.gpus.total_parts() > 0),
                _ => false,
            };
            takes
                && self.is_before(id, placement.job)
                && payer_keys.iter().any(|(other_key, ..)| *other_key == key)
        };
        let takers: Vec<_> = self.placements.iter().filter(takes).map(|taker| taker.job).collect();
        for taker in takers {
            self.report(taker, Rule::TakesLimit(key, id));
        }
    }

    pub(super) fn domains(&self, shape: &Shape) -> Vec<Domain<'a>> {
        let nodes = || self.view.nodes.iter().map(|(_, node)| node);
        let pools: BTreeSet<PoolId> = nodes().map(|node| node.pool).collect();
        let models =
            nodes().flat_map(|node| node.healthy().map(|(_, device)| device.model.as_str()));
        let mut models: BTreeSet<Option<&str>> = models.map(Some).collect();
        if shape.groups.iter().all(|group| group.gpus.count == GpuCount::None) {
            if !shape.exclusive {
                models.clear();
            }
            models.insert(None);
        }
        let level = |node: &'a Node| {
            shape.place.within.as_ref().and_then(|level| fit::label_of(node, level))
        };
        let mut values: BTreeSet<Option<&str>> = nodes().map(level).collect();
        if shape.place.within.is_some() {
            values.remove(&None);
        }
        let mut domains = Vec::new();
        for pool in pools {
            let one_zone = needs_one_zone(self.view, pool, shape);
            let zone = |node| one_zone.then(|| zone_of(self.view, node));
            let zones: BTreeSet<_> = nodes().filter(|node| node.pool == pool).map(zone).collect();
            for zone in &zones {
                for model in &models {
                    domains.extend(values.iter().map(|value| Domain {
                        pool,
                        zone: zone.clone(),
                        model: *model,
                        value: *value,
                    }));
                }
            }
        }
        domains
    }

    /// Whether a node could take a share if other jobs finished.
    pub(super) fn could_fit(
        &self,
        job: &Job,
        demand: &Demand<'_>,
        domain: &Domain<'_>,
        node: &Node,
    ) -> bool {
        let shape = self.shape(job);
        let pools = &self.view.queues[job.queue].set.pools;
        let is_in_domain = shape
            .place
            .within
            .as_ref()
            .is_none_or(|level| fit::label_of(node, level) == domain.value);
        let all_gpus = GpuGrant::whole(node.healthy().map(|(position, _)| position).collect());
        let has_model = !demand.exclusive || fit::model_of(node, &all_gpus) == domain.model;
        let ends_before_drain = node.drain_ms().is_none_or(|drain_ms| {
            let ends_ms =
                job.plan.time_limit_ms.map(|limit_ms| self.now_ms.saturating_add(limit_ms));
            ends_ms.is_some_and(|ends_ms| ends_ms <= drain_ms)
        });
        node.pool == domain.pool
            && domain.zone.as_ref().is_none_or(|zone| *zone == zone_of(self.view, node))
            && is_in_domain
            && has_model
            && ends_before_drain
            && is_schedulable_soon(node, self.now_ms)
            && self.view.allows(shape, pools, node).is_ok()
            && fit::ever(demand, domain.model, node).is_ok()
    }

    /// Whether a node has room for a share now.
    pub(super) fn fits_now(
        &self,
        job: &Job,
        demand: &Demand<'_>,
        domain: &Domain<'_>,
        id: NodeId,
    ) -> bool {
        let node = &self.view.nodes[id];
        let room = self.unheld(job, id);
        let fitting = node.healthy().filter(|(_, device)| {
            demand.gpus.accepts(device) && domain.model.is_none_or(|model| model == device.model)
        });
        let parts = fitting.map(|(position, _)| room.parts[position]);
        let gpus = match demand.gpus.count {
            GpuCount::None => true,
            GpuCount::Whole(count) | GpuCount::Mig(_, count) => {
                parts.filter(|parts| *parts == GPU_PARTS).count() >= usize::from(count)
            }
            GpuCount::Part(wanted) => parts.max().is_some_and(|most| most >= wanted),
        };
        self.open(id, node, job).is_ok()
            && self.view.reserved_against(job, id, self.now_ms).is_none()
            && room.left(&demand.amounts_on(node), demand.exclusive).is_ok()
            && gpus
    }

    /// The minimum quota usage of the smallest gang.
    fn least(&self, shape: &Shape, demands: &[Demand<'_>]) -> Holding {
        let mut holding = Holding { tasks: 1, ..Holding::default() };
        for (group, demand) in shape.groups.iter().zip(demands) {
            for _ in 0..group.nodes_min {
                let sum = holding.amounts.checked_add(&demand.amounts);
                holding.amounts = sum.expect("amounts of a test or a cluster can be added up");
                holding.gpu_parts += demand.gpus.parts();
            }
        }
        holding
    }

    /// The maximum quota usage of the smallest gang: all of `nodes`, if it is exclusive.
    fn largest(&self, shape: &Shape, demands: &[Demand<'_>], nodes: &[NodeId]) -> Holding {
        if !shape.exclusive {
            return self.least(shape, demands);
        }
        let mut holding = Holding { tasks: 1, ..Holding::default() };
        for id in nodes {
            let node = &self.view.nodes[*id];
            let sum = holding.amounts.checked_add(&node.facts.amounts);
            holding.amounts = sum.expect("amounts of a cluster can be added up");
            holding.gpu_parts += node.healthy().count() as u64 * u64::from(GPU_PARTS);
        }
        holding
    }
}
