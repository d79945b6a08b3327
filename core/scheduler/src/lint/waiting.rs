//! Whether a job that stays behind has to, and what it keeps from those behind it.
//!
//! A gang of several groups is judged only where enough nodes suit every one of its groups, since
//! to decide the general case means to search.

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
    /// Checks that nothing that is left would do for a job, and that it keeps what its tasks
    /// need.
    pub(super) fn check_waiting(&mut self, id: JobId, job: &Job) {
        let shape = self.shape(job);
        let wanted: usize = shape.groups.iter().map(|group| group.nodes_min as usize).sum();
        let keys = State::payers(job).keys();
        let keeper = |(key, _, _): &(HoldingKey, _, _)| self.claims.limits.get(key).copied();
        let is_ahead =
            |keeper| self.is_before(keeper, id) || self.view.repairs_of(keeper).next().is_some();
        if keys.iter().filter_map(keeper).any(is_ahead) {
            // How much that leaves to those behind, the plan does not say.
            return;
        }
        self.check_quota_claim(id, job);
        let own =
            self.claims.holds.iter().filter(|it| it.job == id && it.kind == HoldKind::Waiting);
        let kept: usize = own.map(|hold| hold.shares.len()).sum();
        let depth = self.view.queues[job.queue].set.policy().backfill_depth as usize;
        let mut quota_needed = Vec::new();
        for domain in self.domains(shape) {
            let groups = 0..shape.groups.len();
            let demands: Vec<_> =
                groups.map(|group| self.demand(shape, group, domain.pool)).collect();
            let excess = |holding: &Holding| self.holdings.excess(&State::payers(job), holding);
            let least = self.least(shape, &demands);
            if excess(&least).is_some() {
                continue;
            }
            quota_needed.push(least);
            let suits = |id: &NodeId| {
                demands
                    .iter()
                    .all(|demand| self.could_fit(job, demand, &domain, &self.view.nodes[*id]))
            };
            let left = self.view.nodes.iter().map(|(node, _)| node);
            // It waits for another machine than the one where its tasks fail.
            let bad_node = job.bad_node(self.now_ms);
            let left = left.filter(|node| Some(*node) != bad_node);
            let lacking = self.view.lacking(job);
            let left = left.filter(|node| !lacking.iter().any(|(id, _)| id == node));
            let left: Vec<NodeId> = left.filter(suits).collect();
            // Which whole machines it gets decides whether a limit is passed.
            if left.len() < wanted
                || shape.exclusive && excess(&self.largest(shape, &demands, &left)).is_some()
            {
                continue;
            }
            let can = |node: &&NodeId| {
                demands.iter().all(|demand| self.fits_now(job, demand, &domain, **node))
            };
            let free: Vec<NodeId> = left.iter().filter(can).copied().collect();
            if free.len() >= wanted && excess(&self.largest(shape, &demands, &free)).is_none() {
                self.report(id, Rule::PassedOver);
            }
            // Nodes that take nothing are not lost to those behind it.
            let open = |node: &NodeId| self.open(*node, &self.view.nodes[*node], job).is_ok();
            let unheld: Vec<_> =
                left.into_iter().filter(|it| self.held_by(*it).is_none()).collect();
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

    /// Checks, once everything is placed, that who keeps nodes may still start there.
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

    /// Checks that nothing behind a job takes tasks or GPUs of a limit that alone stops it.
    fn check_quota_claim(&mut self, id: JobId, job: &Job) {
        let (shape, payers) = (self.shape(job), State::payers(job));
        let [group] = &shape.groups[..] else { return };
        let mut stops = Vec::new();
        for domain in self.domains(shape) {
            let demands = [self.demand(shape, 0, domain.pool)];
            let least = self.least(shape, &demands);
            let could =
                |(_, node): &(NodeId, &Node)| self.could_fit(job, &demands[0], &domain, node);
            let enough = self.view.nodes.iter().filter(could).count() >= group.nodes_min as usize;
            if enough && self.holdings.emptied().excess(&payers, &least).is_none() {
                let key = self.holdings.to_keep(&payers, &least).last().copied();
                stops.push(key.zip(self.holdings.excess(&payers, &least)));
            }
        }
        let Some(Some((key, excess))) = stops.first().copied() else { return };
        let of_key =
            payers.keys().iter().any(|(of, scope, _)| (*of, *scope) == (key, excess.scope));
        let alone = stops.iter().all(|stop| stop.is_some_and(|(_, other)| other == excess));
        if shape.exclusive || !alone || !of_key {
            return;
        }
        let takes = |placement: &&Placement| {
            let pays = State::payers(&self.view.jobs[placement.job]).keys();
            let takes = match excess.what {
                "tasks" => true,
                "gpus" => placement.shares.iter().any(|share| share.gpus.total_parts() > 0),
                _ => false,
            };
            takes && self.is_before(id, placement.job) && pays.iter().any(|(of, ..)| *of == key)
        };
        let takers: Vec<_> = self.placements.iter().filter(takes).map(|taker| taker.job).collect();
        for taker in takers {
            self.report(taker, Rule::TakesLimit(key, id));
        }
    }

    pub(super) fn domains(&self, shape: &Shape) -> Vec<Domain<'a>> {
        let nodes = || self.view.nodes.iter().map(|(_, node)| node);
        let pools: BTreeSet<PoolId> = nodes().map(|node| node.pool).collect();
        let models = nodes().flat_map(|node| node.healthy().map(|(_, d)| d.model.as_str()));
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

    /// Whether a node could take a share, if others ended.
    pub(super) fn could_fit(
        &self,
        job: &Job,
        demand: &Demand<'_>,
        domain: &Domain<'_>,
        node: &Node,
    ) -> bool {
        let shape = self.shape(job);
        let pools = &self.view.queues[job.queue].set.pools;
        let here = shape
            .place
            .within
            .as_ref()
            .is_none_or(|level| fit::label_of(node, level) == domain.value);
        let all = GpuGrant::whole(node.healthy().map(|(position, _)| position).collect());
        let whole = !demand.exclusive || fit::model_of(node, &all) == domain.model;
        let lasting = node.drain_ms().is_none_or(|drain_ms| {
            let ends_ms =
                job.plan.time_limit_ms.map(|limit_ms| self.now_ms.saturating_add(limit_ms));
            ends_ms.is_some_and(|ends_ms| ends_ms <= drain_ms)
        });
        node.pool == domain.pool
            && domain.zone.as_ref().is_none_or(|zone| *zone == zone_of(self.view, node))
            && here
            && whole
            && lasting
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

    /// What the smallest gang holds at least.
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

    /// What the smallest gang holds at most: whole machines, if it asks for those.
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
