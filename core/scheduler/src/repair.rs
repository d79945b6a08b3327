//! Repairs: a gang that lost nodes is served before the queues, gets the nodes that it has left,
//! and holds its shares of them until it has found the rest (docs/adr/0048).
//!
//! Repairs have their turns in the order of their jobs. One that can start only with what a later
//! one has left takes that, so two never wait for each other. It gets no more nodes than it had.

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
    /// The nodes that it has left and could use, each with its group.
    pub(crate) surviving: Vec<(NodeId, u8)>,
    /// Those that it could use, were they not full: an earlier repair took them, say.
    full: Vec<(NodeId, u8)>,
    /// How many of them have no room until processes of the last attempt are gone.
    pub(crate) reaping: u32,
    /// Pool and GPU model of those; none: it keeps nothing.
    pub(crate) home: Option<HomePool>,
}

impl Shortage {
    /// The nodes on which it holds shares, each with its group.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = (NodeId, u8)> {
        self.surviving.iter().chain(&self.full).copied()
    }

    /// The number of nodes that each group lacks.
    pub(crate) fn missing(&self) -> impl Iterator<Item = u32> {
        (0u8..).zip(&self.needed).map(|(at, needed)| {
            let left = self.surviving.iter().filter(|(_, group)| *group == at).count();
            needed.saturating_sub(u32::try_from(left).unwrap_or(u32::MAX))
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
    pub(crate) fn is(&self, option: &PoolOption<'_>) -> bool {
        (self.pool, &self.zone, &self.model) == (option.pool, &option.zone, &option.model)
    }
}

/// The repairs of one job, of which its turn in the queue leaves the tasks out.
#[derive(Default)]
pub(crate) struct JobRepairs {
    /// Tasks that are queued, in order.
    pub(crate) queued: Vec<TaskIndex>,
    /// Tasks that wait for their next try.
    pub(crate) in_backoff: u32,
    /// Tasks that the round has placed.
    pub(crate) placed: u32,
}

/// The place of a repair among the others.
pub(crate) fn turn_of(view: &State, task: TaskId) -> (Precedence, TaskIndex) {
    (Precedence::fixed(view, task.job), task.index)
}

impl Round<'_> {
    /// Gives every repair its turn.
    pub(crate) fn repair_all(&mut self) {
        // Only after all turns, or one would keep what another one has left, while other nodes are
        // free.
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

    /// What the repairs of a job have come to.
    pub(crate) fn job_repairs(&self, id: JobId, job: &Job) -> JobRepairs {
        let mut found = JobRepairs::default();
        if self.view.repairs.is_empty() {
            return found;
        }
        for (index, _) in self.view.repairs_of(id) {
            match is_queued(job, index) {
                true => found.queued.push(index),
                false => found.in_backoff += 1,
            }
            found.placed += u32::from(self.placed_repairs.contains(&TaskId { job: id, index }));
        }
        found
    }

    /// Places a task, or keeps what it has left and says why it waits.
    fn repair(
        &mut self,
        task: TaskId,
        repair: &Repair,
        reserved: &BTreeSet<NodeId>,
    ) -> Option<Shortage> {
        self.spend(repair.shares.len() as u64);
        let (view, job) = (self.view, &self.view.jobs[task.job]);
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
        request.avoided.retain(|node| shortage.surviving.iter().all(|(left, _)| left != node));
        let mut options = request.options(view, &self.ledger.kinds, &self.quota_used_or_claimed);
        let at_home = |option: &PoolOption<'_>| {
            let left = shortage.surviving.iter();
            left.filter(|(node, group)| self.is_usable(*node, *group, &request, option)).count()
        };
        options.options.sort_by_cached_key(|option| Reverse(at_home(option)));
        // Where two gangs had shares on one node, the later one waits with the first.
        let is_held_up = shortage.reaping > 0
            || repair.nodes(0).any(|(node, _)| {
                self.ledger.is_held(node) && shortage.full.iter().any(|(full, _)| *full == node)
            });
        let waits = !is_queued(job, task.index) || is_held_up && self.now_ms < repair.reaped_ms();
        if !waits {
            request.savings = self.find_savings(task.job, job, &request, &options);
            if let Some((gang, demands)) = self.choose_repaired_gang(&mut request, &mut options) {
                self.allocate(&request, &demands, &gang);
                let (tasks, shares) =
                    (vec![TaskRange::one(task.index)], shares_in_rank_order(repair, &gang));
                self.placements.push(Placement { job: task.job, tasks, shares });
                return None;
            }
        }
        match (options.options.first(), options.over_quota) {
            (Some(option), _) => {
                self.hold_survivors(task, &shortage, &request, &options.options);
                self.claim_quota_share(task.job, &request.payers, &option.least);
                let (zone, model) = (option.zone.clone(), option.model.clone());
                shortage.home = Some(HomePool { pool: option.pool, zone, model });
            }
            (None, Some(over)) => {
                shortage.stop = self.stop_at_quota(task.job, &request, &over);
            }
            (None, None) => {}
        }
        Some(shortage)
    }

    /// What a repair has left, and the shape that it looks for now.
    fn assess_repair(
        &self,
        job: &Job,
        repair: &Repair,
        request: &PlacementRequest<'_>,
    ) -> (Shortage, Shape) {
        let (view, kinds, sized) = (self.view, &self.ledger.kinds, job.plan.sizing().group);
        let options = request.options(view, kinds, &Holdings::default()).options;
        let (mut left, mut full, mut reaping) = (Vec::new(), Vec::new(), 0);
        for (node, group) in repair.nodes(sized) {
            let usable = |option: &&PoolOption<'_>| self.is_usable(node, group, request, option);
            let Some(option) = options.iter().find(usable) else { continue };
            let has_room = self.has_room(request, option, group.into(), node);
            let mut leftovers = view.nodes[node].leftovers.iter();
            let reaps = !has_room && leftovers.any(|(id, _)| id.allocation == repair.allocation);
            reaping += u32::from(reaps);
            match has_room || reaps {
                true => left.push((node, group)),
                false => full.push((node, group)),
            }
        }
        let own = left.iter().filter(|(_, group)| *group == sized).count();
        let own = u32::try_from(own).unwrap_or(u32::MAX);
        let (at, mut shape) = (usize::from(sized), request.shape.clone());
        let least = *job.plan.running_nodes(at).start();
        let group = &mut shape.groups[at];
        group.nodes_max = repair.size.max(own).min(group.nodes_max);
        // Nodes that are only slow to get rid of the last attempt do not make it smaller.
        let has_replacement = |option: &PoolOption<'_>| {
            let more = if self.could_grow(request, option) {
                self.machines_to_come(option.pool)
            } else {
                0
            };
            let size = repair.size as usize;
            self.capable_nodes(request, option, at).take(size).count() + more >= size
        };
        let is_late = self.now_ms >= repair.smaller_ms || !options.iter().any(has_replacement);
        group.nodes_min = if is_late { own.clamp(least, repair.size) } else { repair.size };
        let sized = PlacementRequest::new(view, job, self.now_ms);
        let sized = PlacementRequest { shape: &shape, ..sized };
        if sized.options(view, kinds, &self.quota_used_or_claimed).options.is_empty() {
            // No replacement would get it past a limit.
            shape.groups[at].nodes_min = least;
        }
        let needed = shape.groups.iter().map(|group| group.nodes_min).collect();
        (
            Shortage {
                stop: StopReason::NoRoom,
                needed,
                surviving: left,
                full,
                reaping,
                home: None,
            },
            shape,
        )
    }

    /// Whether a node is open to a share of a group, whatever is free there.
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

    /// The next gang: with nodes on which the job failed only if it lacks some otherwise, and with
    /// those of other repairs only if it cannot start without.
    fn choose_repaired_gang<'r>(
        &mut self,
        request: &mut PlacementRequest<'_>,
        options: &mut PoolOptions<'r>,
    ) -> Option<(Gang, Vec<Demand<'r>>)> {
        let most: usize = request.shape.groups.iter().map(|group| group.nodes_max as usize).sum();
        let mut choose = |round: &mut Self, request: &PlacementRequest<'_>| {
            let gang = round.choose(request, options);
            gang.map(|gang| {
                let demands = options.options[gang.option].demands.clone();
                (gang, demands)
            })
        };
        let size =
            |found: &Option<(Gang, _)>| found.as_ref().map_or(0, |(gang, _)| gang.shares.len());
        let mut best = choose(self, request);
        if size(&best) < most && !std::mem::take(&mut request.avoided).is_empty() {
            let other = choose(self, request);
            best = if size(&other) > size(&best) { other } else { best };
        }
        if best.is_some() || self.view.repairs.len() == 1 {
            return best;
        }
        // As few of theirs as will do: all others go first.
        let all =
            request.options(self.view, &self.ledger.kinds, &self.quota_used_or_claimed).options;
        let mut others = Vec::new();
        for (at, group) in (0u8..).zip(&request.shape.groups) {
            for option in &all {
                let free = self.candidates(request, option, at.into()).filter(|id| {
                    !request.avoids(*id) && self.has_room(request, option, at.into(), *id)
                });
                others.extend(free.take(group.nodes_max as usize).map(|id| (id, at)));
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
            let nodes = shortage.nodes().filter(|(_, of)| usize::from(*of) == group);
            let shares = nodes.filter_map(|(id, of)| {
                let option = options.iter().find(|one| self.is_usable(id, of, request, one))?;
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
        let (view, job) = (self.view, &self.view.jobs[task.job]);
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
        let at_home = options.iter().find(|one| home.is(one));
        if let Some(slot) = at_home.and_then(|option| self.earliest(task.job, &request, option)) {
            self.ledger.hold(Hold::new(task.job, HoldKind::Replacements(task.index), slot.shares));
        }
    }
}

fn is_queued(job: &Job, index: TaskIndex) -> bool {
    job.tasks.get(index).is_some_and(|status| status.phase == Phase::Queued)
}

/// The shares of a gang such that each node that is left has its place again, and so its ranks and
/// their part of the data. Spares fill the gaps before other nodes do.
fn shares_in_rank_order(repair: &Repair, gang: &Gang) -> Vec<ShareChoice> {
    let ran: BTreeSet<(u8, Option<NodeId>)> = repair.shares.iter().copied().collect();
    let mut shares = Vec::with_capacity(gang.shares.len());
    for group in gang.shares.chunk_by(|a, b| a.group == b.group) {
        let is_new = |share: &&ShareChoice| !ran.contains(&(share.group, Some(share.node)));
        let mut new: Vec<ShareChoice> = group.iter().filter(is_new).copied().collect();
        new.sort_by_key(|share| !repair.spares.contains(&share.node));
        let mut new = new.into_iter();
        let by_node: BTreeMap<_, _> = group.iter().map(|it| (Some(it.node), *it)).collect();
        for (_, node) in repair.shares.iter().filter(|(of, _)| *of == group[0].group) {
            shares.extend(by_node.get(node).copied().or_else(|| new.next()));
        }
        shares.extend(new);
    }
    shares
}
