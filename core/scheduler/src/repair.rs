//! Repairs: a gang that lost nodes is served before the queues, gets its surviving nodes, and holds
//! its shares of them until it has found replacements (docs/adr/0048).
//!
//! Repairs have their turns in the order of their jobs. A repair that can start only with the
//! surviving nodes of a later one takes them, so two repairs never deadlock. A repair gets no more
//! nodes than the gang had.

use crate::hold::{Hold, HoldKind};
use crate::order::Precedence;
use crate::placement_request::{PlacementRequest, PoolOption, PoolOptions};
use crate::round::{Round, StopReason};
use crate::select::Gang;
use crate::timeline::Moment;
use crate::zones::Zone;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{JobId, NodeId, PoolId, TaskId, TaskIndex, TaskRange};
use yard_core::command::{Placement, ShareChoice};
use yard_core::fit::Demand;
use yard_core::job::Shape;
use yard_core::state::{Holdings, Job, Phase, Repair, State};

/// Why a repair has to wait.
#[derive(Clone, Debug)]
pub(crate) struct Shortage {
    pub(crate) stop: StopReason,
    /// Nodes that each group needs to start now.
    pub(crate) needed: Vec<u32>,
    /// The usable surviving nodes, each with its group.
    pub(crate) surviving: Vec<(NodeId, u8)>,
    /// The surviving nodes that are full, for example because an earlier repair took them.
    full: Vec<(NodeId, u8)>,
    /// How many of `surviving` have no room until the last attempt's processes have exited.
    pub(crate) reaping: u32,
    /// The pool, zone and GPU model of the surviving nodes; none if the repair holds nothing.
    pub(crate) home: Option<HomePool>,
}

impl Shortage {
    /// The nodes on which the repair holds shares, each with its group.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (NodeId, u8)> {
        self.surviving.iter().chain(&self.full).copied()
    }

    /// The number of nodes that each group lacks.
    pub(crate) fn missing(&self) -> impl Iterator<Item = u32> {
        (0u8..).zip(&self.needed).map(|(index, needed)| {
            let surviving = self.surviving.iter().filter(|(_, group)| *group == index).count();
            needed.saturating_sub(u32::try_from(surviving).unwrap_or(u32::MAX))
        })
    }
}

/// The pool, zone and GPU model of the surviving nodes of a repair.
#[derive(Clone, Debug)]
pub(crate) struct HomePool {
    pool: PoolId,
    zone: Option<Zone>,
    model: Option<String>,
}

impl HomePool {
    pub(crate) fn matches(&self, option: &PoolOption<'_>) -> bool {
        (self.pool, &self.zone, &self.model) == (option.pool, &option.zone, &option.model)
    }
}

/// The tasks of one job that are being repaired. The job's regular turn skips them.
#[derive(Default)]
pub(crate) struct JobRepairs {
    /// Tasks that are queued, in order.
    pub(crate) queued: Vec<TaskIndex>,
    /// The number of tasks in backoff.
    pub(crate) in_backoff: u32,
    /// The number of tasks that the round has placed.
    pub(crate) placed: u32,
}

/// The sort key of a repair.
pub(crate) fn turn_of(view: &State, task: TaskId) -> (Precedence, TaskIndex) {
    (Precedence::fixed(view, task.job), task.index)
}

impl Round<'_> {
    /// Gives every repair its turn.
    pub(crate) fn repair_all(&mut self) {
        // Replacements are held only after all turns. Otherwise a repair would hold another one's
        // surviving nodes while other nodes are free.
        for task in self.repair_turns() {
            self.hold_replacements(task);
        }
    }

    /// Places each repair, or reserves its surviving nodes. Returns the repairs in their order.
    pub(crate) fn repair_turns(&mut self) -> Vec<TaskId> {
        let view = self.view;
        if view.repairs.is_empty() {
            return Vec::new();
        }
        let starts = |task: &TaskId| view.queues[view.jobs[task.job].queue].set.starts;
        let mut order: Vec<_> = view.repairs.iter().filter(|(task, _)| starts(task)).collect();
        order.sort_by_key(|(task, _)| turn_of(view, **task));
        let nodes = order.iter().flat_map(|(_, repair)| repair.nodes(0));
        let reserved: BTreeSet<NodeId> = nodes.map(|(node, _)| node).collect();
        for (task, repair) in &order {
            match self.repair(**task, repair, &reserved) {
                Some(shortage) => drop(self.shortages.insert(**task, shortage)),
                None => self.placed_repairs.push(**task),
            }
        }
        order.into_iter().map(|(task, _)| *task).collect()
    }

    /// Summarizes a job's repairs in this round.
    pub(crate) fn job_repairs(&self, id: JobId, job: &Job) -> JobRepairs {
        let mut repairs = JobRepairs::default();
        if self.view.repairs.is_empty() {
            return repairs;
        }
        for (index, _) in self.view.repairs_of(id) {
            if is_queued(job, index) {
                repairs.queued.push(index);
            } else {
                repairs.in_backoff += 1;
            }
            repairs.placed += u32::from(self.placed_repairs.contains(&TaskId { job: id, index }));
        }
        repairs
    }

    /// Places a task, or holds its surviving nodes and returns why it waits.
    fn repair(
        &mut self,
        task: TaskId,
        repair: &Repair,
        reserved: &BTreeSet<NodeId>,
    ) -> Option<Shortage> {
        self.spend(repair.shares.len() as u64);
        let view = self.view;
        let job = &self.view.jobs[task.job];
        let usual = PlacementRequest::new(view, job, self.now_ms);
        let usual = usual.avoiding(view, self.now_ms, job);
        let usual = PlacementRequest { bad_node: None, is_repair: true, ..usual };
        let (mut shortage, shape) = self.assess_repair(job, repair, &usual);
        let running = job.allocations.saturating_add(self.job_repairs(task.job, job).placed);
        let running_max = job.plan.array.as_ref().and_then(|array| array.running_max);
        if running_max.is_some_and(|max| running >= max) {
            return Some(Shortage { stop: StopReason::Throttle, ..shortage });
        }
        let preferred = shortage.surviving.clone();
        let mut request =
            PlacementRequest { shape: &shape, preferred, reserved: Some(reserved), ..usual };
        request.avoided.extend(&self.cache.at_risk);
        request
            .avoided
            .retain(|node| shortage.surviving.iter().all(|(survivor, _)| survivor != node));
        let mut options = request.options(view, &self.ledger.kinds, &self.quota_used_or_claimed);
        let usable_survivors = |option: &PoolOption<'_>| {
            let survivors = shortage.surviving.iter();
            survivors
                .filter(|(node, group)| self.is_usable(*node, *group, &request, option))
                .count()
        };
        options.options.sort_by_cached_key(|option| Reverse(usable_survivors(option)));
        // If two gangs had shares on one node, the later repair waits with the earlier one.
        let is_held_up = shortage.reaping > 0
            || repair.nodes(0).any(|(node, _)| {
                self.ledger.is_held(node) && shortage.full.iter().any(|(full, _)| *full == node)
            });
        let waits = !is_queued(job, task.index) || is_held_up && self.now_ms < repair.reaped_ms();
        if !waits {
            request.savings = self.find_savings(task.job, job, &request, &options);
            if let Some((gang, demands)) = self.choose_repaired_gang(&mut request, &mut options) {
                self.allocate(&request, &demands, &gang);
                let tasks = vec![TaskRange::one(task.index)];
                let shares = shares_in_rank_order(repair, &gang);
                self.placements.push(Placement { job: task.job, tasks, shares });
                return None;
            }
        }
        match (options.options.first(), options.over_quota) {
            (Some(option), _) => {
                self.hold_survivors(task, &shortage, &request, &options.options);
                self.claim_quota_share(task.job, &request.payers, &option.least);
                let zone = option.zone.clone();
                let model = option.model.clone();
                shortage.home = Some(HomePool { pool: option.pool, zone, model });
            }
            (None, Some(over)) => {
                shortage.stop = self.stop_at_quota(task.job, &request, &over);
            }
            (None, None) => {}
        }
        Some(shortage)
    }

    /// Returns a repair's shortage, and the shape that it needs now.
    fn assess_repair(
        &self,
        job: &Job,
        repair: &Repair,
        request: &PlacementRequest<'_>,
    ) -> (Shortage, Shape) {
        let view = self.view;
        let kinds = &self.ledger.kinds;
        let sized = job.plan.sizing().group;
        let options = request.options(view, kinds, &Holdings::default()).options;
        let mut survivors = Vec::new();
        let mut full = Vec::new();
        let mut reaping = 0;
        for (node, group) in repair.nodes(sized) {
            let usable = |option: &&PoolOption<'_>| self.is_usable(node, group, request, option);
            let Some(option) = options.iter().find(usable) else { continue };
            let has_room = self.has_room(request, option, group.into(), node);
            let mut leftovers = view.nodes[node].leftovers.iter();
            let reaps = !has_room && leftovers.any(|(id, _)| id.allocation == repair.allocation);
            reaping += u32::from(reaps);
            if has_room || reaps {
                survivors.push((node, group));
            } else {
                full.push((node, group));
            }
        }
        let survivor_count = survivors.iter().filter(|(_, group)| *group == sized).count();
        let survivor_count = u32::try_from(survivor_count).unwrap_or(u32::MAX);
        let sized_index = usize::from(sized);
        let mut shape = request.shape.clone();
        let nodes_min = *job.plan.running_nodes(sized_index).start();
        let group = &mut shape.groups[sized_index];
        group.nodes_max = repair.size.max(survivor_count).min(group.nodes_max);
        // Nodes that are still reaping the last attempt do not shrink the gang.
        let has_replacement = |option: &PoolOption<'_>| {
            let to_come = if self.could_grow(request, option) {
                self.machines_to_come(option.pool)
            } else {
                0
            };
            let size = repair.size as usize;
            self.capable_nodes(request, option, sized_index).take(size).count() + to_come >= size
        };
        let is_late = self.now_ms >= repair.smaller_ms || !options.iter().any(has_replacement);
        group.nodes_min =
            if is_late { survivor_count.clamp(nodes_min, repair.size) } else { repair.size };
        let usual = PlacementRequest::new(view, job, self.now_ms);
        let resized = PlacementRequest { shape: &shape, ..usual };
        if resized.options(view, kinds, &self.quota_used_or_claimed).options.is_empty() {
            // A quota would block the gang even with replacements.
            shape.groups[sized_index].nodes_min = nodes_min;
        }
        let needed = shape.groups.iter().map(|group| group.nodes_min).collect();
        (
            Shortage {
                stop: StopReason::NoRoom,
                needed,
                surviving: survivors,
                full,
                reaping,
                home: None,
            },
            shape,
        )
    }

    /// Whether a node is eligible for a share of a group, regardless of its free resources.
    fn is_usable(
        &self,
        id: NodeId,
        group: u8,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> bool {
        self.is_candidate(id, request, option, group.into())
            && request.allows(&self.view.nodes[id])
            && self.is_big_enough(option, group.into(), &self.view.nodes[id])
    }

    /// Chooses the next gang. It uses nodes on which the job failed only if it would be smaller
    /// otherwise, and the nodes of other repairs only if it cannot start without them.
    fn choose_repaired_gang<'r>(
        &mut self,
        request: &mut PlacementRequest<'_>,
        options: &mut PoolOptions<'r>,
    ) -> Option<(Gang, Vec<Demand<'r>>)> {
        let nodes_max: usize =
            request.shape.groups.iter().map(|group| group.nodes_max as usize).sum();
        let mut choose = |round: &mut Self, request: &PlacementRequest<'_>| {
            let gang = round.choose(request, options);
            gang.map(|gang| {
                let demands = options.options[gang.option].demands.clone();
                (gang, demands)
            })
        };
        let size =
            |choice: &Option<(Gang, _)>| choice.as_ref().map_or(0, |(gang, _)| gang.shares.len());
        let mut best = choose(self, request);
        if size(&best) < nodes_max && !std::mem::take(&mut request.avoided).is_empty() {
            let other = choose(self, request);
            best = if size(&other) > size(&best) { other } else { best };
        }
        if best.is_some() || self.view.repairs.len() == 1 {
            return best;
        }
        // Prefer all other nodes, so as to take as few as possible from other repairs.
        let all_options =
            request.options(self.view, &self.ledger.kinds, &self.quota_used_or_claimed).options;
        let mut others = Vec::new();
        for (group_index, group) in (0u8..).zip(&request.shape.groups) {
            for option in &all_options {
                let free = self.candidates(request, option, group_index.into()).filter(|id| {
                    !request.avoids(*id) && self.has_room(request, option, group_index.into(), *id)
                });
                others.extend(free.take(group.nodes_max as usize).map(|id| (id, group_index)));
            }
        }
        request.preferred.extend(others);
        request.reserved = None;
        choose(self, request)
    }

    /// Holds a repair's shares of its surviving nodes. The rest of those nodes stays open.
    fn hold_survivors(
        &mut self,
        task: TaskId,
        shortage: &Shortage,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) {
        // Group by group, since groups may share a node.
        for &group in &request.group_order {
            let nodes =
                shortage.nodes().filter(|(_, node_group)| usize::from(*node_group) == group);
            let shares = nodes.filter_map(|(id, node_group)| {
                let option = options
                    .iter()
                    .find(|option| self.is_usable(id, node_group, request, option))?;
                let moment = self.fits_from(request, option, group, id, Moment::NOW)?;
                self.share_from(option, group, (moment, id))
            });
            let hold = Hold::new(task.job, HoldKind::Survivors(task.index), shares.collect());
            self.ledger.hold(hold);
        }
    }

    /// A repair that waits holds shares of the nodes that it lacks, like the first task in line.
    pub(crate) fn hold_replacements(&mut self, task: TaskId) {
        let Some(shortage @ Shortage { home: Some(home), .. }) = self.shortages.get(&task) else {
            return;
        };
        let view = self.view;
        let job = &self.view.jobs[task.job];
        let mut shape = job.plan.shape.clone();
        for (group, missing) in shape.groups.iter_mut().zip(shortage.missing()) {
            group.nodes_min = missing;
        }
        if shape.nodes_min() == 0 {
            return;
        }
        let usual = PlacementRequest::new(view, job, self.now_ms);
        let request = PlacementRequest {
            shape: &shape,
            excluded: shortage.nodes().collect(),
            ..usual.with_needs(view, job)
        };
        let options = request.options(view, &self.ledger.kinds, &Holdings::default()).options;
        let at_home = options.iter().find(|option| home.matches(option));
        if let Some(slot) = at_home.and_then(|option| self.earliest(task.job, &request, option)) {
            self.ledger.hold(Hold::new(task.job, HoldKind::Replacements(task.index), slot.shares));
        }
    }
}

fn is_queued(job: &Job, index: TaskIndex) -> bool {
    job.tasks.get(index).is_some_and(|status| status.phase == Phase::Queued)
}

/// Orders a gang's shares so that each surviving node keeps its position, and thus its ranks and
/// their part of the data. Spares fill the gaps before other nodes do.
fn shares_in_rank_order(repair: &Repair, gang: &Gang) -> Vec<ShareChoice> {
    let ran: BTreeSet<(u8, Option<NodeId>)> = repair.shares.iter().copied().collect();
    let mut shares = Vec::with_capacity(gang.shares.len());
    for group in gang.shares.chunk_by(|a, b| a.group == b.group) {
        let is_new = |share: &&ShareChoice| !ran.contains(&(share.group, Some(share.node)));
        let mut new: Vec<ShareChoice> = group.iter().filter(is_new).copied().collect();
        new.sort_by_key(|share| !repair.spares.contains(&share.node));
        let mut new = new.into_iter();
        let by_node: BTreeMap<_, _> =
            group.iter().map(|share| (Some(share.node), *share)).collect();
        for (_, node) in
            repair.shares.iter().filter(|(share_group, _)| *share_group == group[0].group)
        {
            shares.extend(by_node.get(node).copied().or_else(|| new.next()));
        }
        shares.extend(new);
    }
    shares
}
