//! The numbers of an explanation: requested and free resources, and the jobs that use or hold them.

use super::what_if;
use super::{Change, Constraint, DryRun, DryRunResult, GroupNumbers, Holder, NODES_MAX};
use crate::gpus::NodeOffer;
use crate::round::StopReason;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::Amounts;
use yard_common::gpu::{GPU_PARTS, GpuCount};
use yard_common::id::{JobId, NodeId, PoolId};
use yard_common::state::NodeState;
use yard_core::fit::{self, Demand, FreeResources, Unfit};
use yard_core::job::{Group, JobPlan, Shape};
use yard_core::state::Node;

/// The maximum length of a list of jobs or reservations. Users would not read more.
pub(super) const JOBS_MAX: usize = 8;

impl DryRun<'_> {
    fn shape(&self) -> &Shape {
        self.view.shapes.get(self.job().shape)
    }

    fn queue_pools(&self) -> &[PoolId] {
        &self.view.queues[self.job().queue].set.pools
    }

    fn demand<'g>(&self, group: &'g Group, pool: PoolId) -> Demand<'g> {
        Demand::of(self.shape(), group, &self.view.pools[pool])
    }

    /// Whether a node could run a share of a group if it were empty.
    fn fits_ever(&self, group: &Group, node: &Node) -> Result<(), Unfit> {
        self.view.allows(self.shape(), self.queue_pools(), node)?;
        fit::ever(&self.demand(group, node.pool), None, node)
    }

    /// Whether a node could take a share of a group now, ignoring holds. `room` is the node's free
    /// resources after the round.
    fn fits_now(&self, group: &Group, node: &Node, room: &FreeResources) -> Result<(), Unfit> {
        self.fits_ever(group, node)?;
        let lacking = self.view.lacking(self.job());
        if lacking.iter().any(|(id, _)| self.view.nodes[*id].name == node.name) {
            return Err(Unfit::Lacks);
        }
        fit::open(node, self.now_ms, self.job().plan.time_limit_ms)?;
        let demand = self.demand(group, node.pool);
        // Automatic CPUs and memory are exhausted with the GPUs, so report the requested GPUs.
        let gpu_parts: u64 = room.parts.iter().copied().map(u64::from).sum();
        if !demand.exclusive && gpu_parts < demand.gpus.parts() {
            return Err(Unfit::Gpus);
        }
        room.left(&demand.amounts_on(node), demand.exclusive)?;
        let offer = NodeOffer { node, room: Some(room) };
        let models = node.healthy().map(|(_, device)| device.model.as_str());
        let models: BTreeSet<&str> = models.collect();
        let fits = offer.take(&demand, None).is_some_and(|_| group.gpus.count == GpuCount::None)
            || models.iter().any(|model| offer.take(&demand, Some(model)).is_some());
        if fits { Ok(()) } else { Err(Unfit::Gpus) }
    }

    /// Nodes that some group could use.
    fn usable(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        let groups = &self.shape().groups;
        let usable = |node: &Node| groups.iter().any(|group| self.fits_ever(group, node).is_ok());
        self.view.nodes.iter().filter(move |(_, node)| usable(node))
    }

    pub(super) fn group_numbers(&self, result: &DryRunResult) -> Vec<GroupNumbers> {
        let numbers = |(index, group): (usize, &Group)| {
            let pools = self.view.pools.iter().map(|(id, _)| id);
            let mut allowed_pools = pools.filter(|pool| {
                self.shape().pool.is_none_or(|only| only == *pool)
                    && (self.queue_pools().is_empty() || self.queue_pools().contains(pool))
            });
            let amounts =
                allowed_pools.next().map_or(Amounts::ZERO, |pool| self.demand(group, pool).amounts);
            let mut counts = GroupNumbers {
                name: group.name.clone(),
                wanted: result
                    .shortage
                    .as_ref()
                    .map_or(group.nodes_min, |shortage| shortage.needed[index]),
                amounts,
                gpus: group.gpus.count,
                nodes: 0,
                ever: 0,
                free: 0,
                unfit: BTreeMap::new(),
                most_free: None,
                most_free_gpus: 0,
                together: None,
                with_gpus: 0,
            };
            let mut by_value: BTreeMap<&str, u32> = BTreeMap::new();
            for (id, node) in self.view.nodes.iter() {
                if node.state == NodeState::Removed {
                    continue;
                }
                let room =
                    result.rooms.get(&id).cloned().unwrap_or_else(|| FreeResources::of(node));
                let free_before = counts.free;
                let is_kept = result.claimed.contains_key(&id)
                    || self.view.reserved_against(self.job(), id, self.now_ms).is_some();
                self.count_node(&mut counts, group, node, &room, is_kept);
                let within = self.shape().place.within.as_ref();
                if let Some(value) = within.and_then(|level| fit::label_of(node, level)) {
                    *by_value.entry(value).or_default() += counts.free - free_before;
                    counts.together = by_value.values().copied().max();
                }
            }
            counts
        };
        self.shape().groups.iter().enumerate().map(numbers).collect()
    }

    fn count_node(
        &self,
        counts: &mut GroupNumbers,
        group: &Group,
        node: &Node,
        room: &FreeResources,
        claimed: bool,
    ) {
        counts.nodes += 1;
        counts.with_gpus += u32::from(!node.facts.devices.is_empty());
        let fit_now = self.fits_now(group, node, room);
        match fit_now {
            Ok(()) => counts.free += u32::from(!claimed),
            Err(why) => *counts.unfit.entry(why).or_default() += 1,
        }
        let could_ever_fit = !fit_now.is_err_and(Unfit::is_for_ever);
        // Nodes that are too small count only until a large enough one is found.
        if !could_ever_fit && (counts.ever > 0 || !fit_now.is_err_and(Unfit::is_too_small)) {
            return;
        }
        if could_ever_fit && counts.ever == 0 {
            (counts.most_free, counts.most_free_gpus) = (None, 0);
        }
        counts.ever += u32::from(could_ever_fit);
        let most_free = counts.most_free.unwrap_or(Amounts::ZERO);
        counts.most_free = Some(Amounts {
            cpu_milli: most_free.cpu_milli.max(room.amounts.cpu_milli),
            memory_bytes: most_free.memory_bytes.max(room.amounts.memory_bytes),
            disk_bytes: most_free.disk_bytes.max(room.amounts.disk_bytes),
        });
        let whole = node.healthy().filter(|(position, device)| {
            group.gpus.accepts(device) && room.parts[*position] == GPU_PARTS
        });
        counts.most_free_gpus = counts.most_free_gpus.max(whole.count() as u32);
    }

    /// The jobs that use resources of the nodes that the task could use.
    pub(super) fn holders(&self, result: &DryRunResult) -> Vec<Holder> {
        let usable: BTreeSet<NodeId> = self.usable().map(|(id, _)| id).collect();
        let mut held: BTreeMap<(JobId, NodeId), u64> = BTreeMap::new();
        for id in &usable {
            for (allocation, ()) in self.view.nodes[*id].allocations.iter() {
                let allocation = &self.view.allocations[*allocation];
                let shares = allocation.shares.iter().filter(|share| share.node == *id);
                let parts: u64 = shares.map(|share| share.gpus.total_parts()).sum();
                *held.entry((allocation.job, *id)).or_default() += parts;
            }
            for (allocation, spare) in self.view.spares_on(*id) {
                let job = self.view.allocations[allocation].job;
                *held.entry((job, *id)).or_default() += spare.gpus.total_parts();
            }
        }
        for share in result.granted.iter().filter(|share| usable.contains(&share.node)) {
            *held.entry((share.job, share.node)).or_default() += share.gpu_parts;
        }
        let mut by_job: BTreeMap<JobId, Holder> = BTreeMap::new();
        for ((job, _), parts) in held {
            let holder = by_job.entry(job).or_insert(Holder { job, nodes: 0, gpu_parts: 0 });
            holder.nodes += 1;
            holder.gpu_parts += parts;
        }
        let mut holders: Vec<_> = by_job.into_values().collect();
        holders.sort_by_key(|holder| (Reverse((holder.gpu_parts, holder.nodes)), holder.job));
        holders.truncate(JOBS_MAX);
        holders
    }

    /// Counts the eligible nodes that are unreachable or have unreaped processes.
    pub(super) fn in_doubt(&self) -> Option<Constraint> {
        let mut silent = 0;
        let mut unreaped = 0;
        for (_, node) in self.usable() {
            silent += u32::from(matches!(node.state, NodeState::Suspect | NodeState::Lost));
            unreaped += u32::from(!node.leftovers.is_empty());
        }
        (silent + unreaped > 0).then_some(Constraint::InDoubt { silent, unreaped })
    }

    /// The eligible nodes that are cordoned.
    pub(super) fn cordoned(&self) -> Option<Constraint> {
        let cordoned = self.usable().filter(|(_, node)| node.cordoned);
        let nodes: Vec<_> = cordoned.map(|(id, _)| id).take(NODES_MAX).collect();
        (!nodes.is_empty()).then_some(Constraint::Cordoned(nodes))
    }

    /// The changes that would let the task start immediately. Each is verified by a dry run.
    pub(super) fn changes(&self, result: &DryRunResult) -> Vec<Change> {
        match &result.stop {
            Some(StopReason::Limit(excess)) => {
                let bound = excess.held.saturating_add(excess.asked);
                let world = what_if::with_limit(self.view, excess.scope, excess.what, bound);
                self.starts_in(&world)
                    .then_some(Change::Limit { what: excess.what, bound })
                    .into_iter()
                    .collect()
            }
            // A job that has run keeps its shape, and a smaller gang must not give up its spares.
            Some(StopReason::NoRoom | StopReason::Behind | StopReason::NoNodes)
                if result.shortage.is_some() || self.job().plan.sizing().spares > 0 =>
            {
                Vec::new()
            }
            Some(StopReason::NoRoom | StopReason::Behind | StopReason::NoNodes) => {
                self.shorter_limit(result).into_iter().chain(self.smaller_shapes(result)).collect()
            }
            Some(StopReason::Throttle | StopReason::Kept(_)) | None => Vec::new(),
        }
    }

    /// The reservations that keep the task off nodes that it could use.
    pub(super) fn reserved(&self) -> Option<Constraint> {
        let mut nodes: BTreeMap<Box<str>, u32> = BTreeMap::new();
        for (id, _) in self.usable() {
            if let Some(reservation) = self.view.reserved_against(self.job(), id, self.now_ms) {
                *nodes.entry(reservation.request.name.clone()).or_default() += 1;
            }
        }
        (!nodes.is_empty())
            .then(|| Constraint::Reserved(nodes.into_iter().take(JOBS_MAX).collect()))
    }

    /// The longest time limit with which the task fits before a hold or a reservation.
    fn shorter_limit(&self, result: &DryRunResult) -> Option<Change> {
        let overhead_ms =
            JobPlan { time_limit_ms: Some(0), ..(*self.job().plan).clone() }.span_ms()?;
        let reservations = self
            .view
            .sharing
            .reservations
            .iter()
            .map(|(_, reservation)| reservation.window.from_ms);
        let limits =
            result.hold_starts_ms.iter().copied().chain(reservations).filter_map(|at_ms| {
                // Whole minutes, and some time for the user to act.
                let minutes = at_ms.checked_sub(self.now_ms + overhead_ms + 30_000)? / 60_000;
                (minutes > 0).then_some(minutes * 60_000)
            });
        let limits: Vec<u64> = limits.collect::<BTreeSet<_>>().into_iter().collect();
        let fitting =
            limits.partition_point(|ms| self.starts_in(&what_if::with_time_limit(self, *ms)));
        limits[..fitting].last().copied().map(Change::TimeLimit)
    }

    /// The changes to a smaller gang, or to fewer GPUs per node.
    fn smaller_shapes(&self, result: &DryRunResult) -> Vec<Change> {
        let ([group], [numbers]) = (&self.shape().groups[..], &self.group_numbers(result)[..])
        else {
            return Vec::new();
        };
        let starts = |shape: &Shape| self.starts_in(&what_if::with_shape(self, shape));
        let mut changes = Vec::new();
        if numbers.free > 0 && numbers.free < group.nodes_min {
            let mut smaller = self.shape().clone();
            smaller.groups[0].nodes_min = numbers.free;
            smaller.groups[0].nodes_max = numbers.free;
            changes.extend(starts(&smaller).then_some(Change::Nodes(numbers.free)));
        }
        if let GpuCount::Whole(asked) = group.gpus.count
            && let Ok(free) = u16::try_from(numbers.most_free_gpus)
            && (1..asked).contains(&free)
        {
            let mut smaller = self.shape().clone();
            smaller.groups[0].gpus.count = GpuCount::Whole(free);
            changes.extend(starts(&smaller).then_some(Change::Gpus(free)));
        }
        changes
    }
}
