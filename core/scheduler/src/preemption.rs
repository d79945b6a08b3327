//! Preemption: when a task may search for victims, and the holds that outlive the round.

use crate::gpus::NodeOffer;
use crate::hold::{HeldShare, Hold, HoldKind};
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::round::Round;
use crate::select::Clearing;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use yard_common::id::{AllocationId, JobId, PoolId, WorkspaceId};
use yard_core::command::ShareChoice;
use yard_core::fit::{Demand, FreeResources};
use yard_core::limits::PREEMPTIONS_MAX;
use yard_core::mutant;
use yard_core::sharing::{Preemption, Standing};
use yard_core::state::{Holding, HoldingKey, State};

/// The parts of a machine that several tasks share. Every number up to 16 divides it.
const MACHINE_PARTS: usize = 720_720;

/// The running attempts of preemptible jobs. Part of the cache.
#[derive(Clone, Debug, Default)]
pub(crate) struct VictimIndex {
    /// Sorted by the time since which their work is unsaved. The last value is their start.
    running: BTreeMap<Standing, BTreeSet<(u64, AllocationId, u64)>>,
    stopping: BTreeSet<AllocationId>,
}

impl VictimIndex {
    pub(crate) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    pub(crate) fn insert(&mut self, view: &State, id: AllocationId) {
        let Some(allocation) = view.allocations.get(id) else { return };
        let job = &view.jobs[allocation.job];
        if allocation.cause.is_some() {
            self.stopping.insert(id);
        } else if view.is_preemptible(job) {
            let alike = self.running.entry(job.standing()).or_default();
            alike.insert((allocation.unsaved_since_ms(), id, allocation.started_ms()));
        }
    }

    pub(crate) fn remove(&mut self, view: &State, id: AllocationId) {
        let Some(allocation) = view.allocations.get(id) else { return };
        let standing = view.jobs[allocation.job].standing();
        self.stopping.remove(&id);
        let Some(alike) = self.running.get_mut(&standing) else { return };
        alike.remove(&(allocation.unsaved_since_ms(), id, allocation.started_ms()));
        if alike.is_empty() {
            self.running.remove(&standing);
        }
    }
}

/// The properties that entitle a task to preempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rights {
    standing: Standing,
    is_guaranteed: bool,
    /// Whether attempts of the task's own workspace are exempt.
    exempts_own_workspace: bool,
}

/// The preemptions of one round.
#[derive(Default)]
pub(crate) struct Evictions {
    pub(crate) decided: Vec<Preemption>,
    pub(crate) victims: BTreeSet<AllocationId>,
    /// How many nodes the searches have priced.
    pub(crate) nodes_priced: Cell<usize>,
    /// When the next attempt that a task could preempt reaches its minimum run time.
    pub(crate) next_ms: Cell<Option<u64>>,
    /// The resources that each workspace's stopping attempts hold.
    leaving: BTreeMap<WorkspaceId, Holding>,
    /// For each set of rights, whether it allows preempting any running attempt.
    has_victims: BTreeMap<Rights, bool>,
    /// The new machines that tasks wait for instead of preempting, in [`MACHINE_PARTS`].
    awaited: BTreeMap<PoolId, usize>,
}

impl Evictions {
    fn count_leaving(&mut self, view: &State, id: AllocationId) {
        let allocation = &view.allocations[id];
        let sum = self.leaving.entry(view.jobs[allocation.job].workspace).or_default();
        *sum = sum.plus(&allocation.holding());
    }
}

impl Round<'_> {
    /// Starts the tasks whose victims have stopped, and holds the resources of the others.
    pub(crate) fn resume_preemptions(&mut self) {
        let view = self.view;
        self.cache.victims.stopping.iter().for_each(|id| self.evictions.count_leaving(view, *id));
        let stored = || view.sharing.preemptions.iter().map(|(_, preemption)| preemption);
        // All holds first, so that no task takes what was freed for a later one.
        let holds: Vec<_> =
            stored().map(|preemption| self.ledger.hold(self.stored_hold(preemption))).collect();
        for (preemption, hold) in stored().zip(holds) {
            let id = preemption.job;
            let job = &view.jobs[preemption.job];
            let shares = self.ledger.roll_back(hold);
            if self.backlog(id).startable() == 0 {
                continue;
            }
            let shape = self.next_shape(id);
            let mut request =
                PlacementRequest::of(view, job, &shape, self.now_ms).with_needs(view, job);
            request.preferred = shares.iter().map(|share| (share.node, share.group)).collect();
            let mut options = self.options(&request);
            if let Some(gang) = self.choose(&request, &mut options) {
                self.start(id, &request, &options.options[gang.option], gang);
            } else {
                self.hold_freed(id, &request, shares);
            }
        }
    }

    fn stored_hold(&self, preemption: &Preemption) -> Hold {
        let shape = &self.view.jobs[preemption.job].plan.shape;
        let usable = preemption.shares.iter().filter(|share| self.ledger.is_open(share.node));
        let shares = usable.map(|&ShareChoice { node, group, gpus }| {
            let record = &self.view.nodes[node];
            let demand =
                Demand::of(shape, &shape.groups[usize::from(group)], &self.view.pools[record.pool]);
            HeldShare { node, group, amounts: demand.amounts_on(record), gpus }
        });
        Hold::new(preemption.job, HoldKind::Preemption, shares.collect())
    }

    fn hold_freed(&mut self, job: JobId, request: &PlacementRequest<'_>, shares: Vec<HeldShare>) {
        self.claim_quota_share(job, &request.payers, &holding_of(&shares));
        self.ledger.hold(Hold::new(job, HoldKind::Preemption, shares));
        self.progress.entry(job).or_default().held += 1;
    }

    /// Chooses victims for one task of a job. Returns whether the task now has a hold.
    pub(crate) fn preempt(
        &mut self,
        job: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> bool {
        let Some(Clearing { victims, shares, .. }) = self.find_victims(job, request, options)
        else {
            return false;
        };
        if !victims.is_empty() {
            victims.iter().for_each(|id| self.evictions.count_leaving(self.view, *id));
            self.evictions.victims.extend(&victims);
            let choice = |&HeldShare { node, group, gpus, .. }| ShareChoice { node, group, gpus };
            let switches =
                self.progress.get(&job).is_some_and(|progress| progress.alternative.is_some());
            let revision = self.view.jobs[job].revision + u32::from(switches);
            let shares = shares.iter().map(choice).collect();
            self.evictions.decided.push(Preemption {
                job,
                revision,
                shares,
                victims,
                until_ms: None,
            });
        }
        self.hold_freed(job, request, shares);
        true
    }

    /// The cheapest clearing in any pool that quotas allow.
    pub(crate) fn find_victims(
        &mut self,
        job: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> Option<Clearing> {
        let standing =
            Standing { uses_gpus: request.shape.uses_gpus(), ..self.view.jobs[job].standing() };
        let clearings = options.iter().filter_map(|option| {
            let is_possible = self.has_victims(standing, &option.least)
                && self.quota_projected.excess(&request.payers, &option.least).is_none()
                && self.could_start(request, option);
            let rights = is_possible.then(|| self.rights(standing, &option.least))?;
            let clearing = self.clearing(request, option, rights)?;
            // Exclusive nodes may be larger than the job's request.
            let actual = self.rights(standing, &holding_of(&clearing.shares));
            let clearing =
                if actual == rights { clearing } else { self.clearing(request, option, actual)? };
            let clearing = if self.could_cycle(job, standing, &clearing) {
                self.clearing(request, option, Rights { exempts_own_workspace: true, ..actual })?
            } else {
                clearing
            };
            let excess =
                self.quota_projected.excess(&request.payers, &holding_of(&clearing.shares));
            excess.is_none().then_some(clearing)
        });
        clearings.min_by_key(|clearing| clearing.loss)
    }

    /// Whether a job would replace guaranteed work of its workspace by borrowed work, while a job
    /// waits that may preempt it for that. The first victim would then reclaim the guarantee, and
    /// the three would preempt each other forever.
    fn could_cycle(&self, job: JobId, own: Standing, clearing: &Clearing) -> bool {
        let view = self.view;
        let empty = Holding::default();
        let victims = clearing.victims.iter().map(|id| &view.allocations[*id]);
        let mut victims = victims.filter(|victim| view.jobs[victim.job].workspace == own.workspace);
        let leaving = self.evictions.leaving.get(&own.workspace).unwrap_or(&empty);
        let running = self.quota_used.get(HoldingKey::Workspace(own.workspace)).minus(leaving);
        let remaining = victims.clone().fold(running, |sum, victim| sum.minus(&victim.holding()));
        let after = remaining.plus(&holding_of(&clearing.shares));
        let entitlement = view.sharing.entitlement(own.workspace);
        let lanes = self.cache.job_classes.lanes.values();
        let waiting = lanes.filter_map(|heads| Some(heads.values().next()?.class.standing()));
        view.is_preemptible(&view.jobs[job])
            && victims.any(|victim| {
                entitlement.covers(
                    &remaining.plus(&victim.holding()),
                    view.jobs[victim.job].standing().uses_gpus,
                )
            })
            && waiting.filter(|other| other.workspace != own.workspace).any(|other| {
                let used = view.holdings.get(HoldingKey::Workspace(other.workspace));
                let may_reclaim =
                    view.sharing.entitlement(other.workspace).covers(&used, other.uses_gpus);
                view.may_preempt(other, may_reclaim, own, &after)
            })
    }

    /// For how many of `tasks` tasks the managed pools are about to provide machines.
    pub(crate) fn tasks_awaiting_machines(
        &mut self,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
        tasks: u32,
    ) -> u32 {
        let mut unserved = tasks as usize;
        let hardest = request.group_order[0];
        for option in options {
            if unserved == 0 || !self.could_grow(request, option) {
                continue;
            }
            let free = self.candidates(request, option, hardest);
            let free = free.filter(|id| self.has_room(request, option, hardest, *id)).count();
            let per_machine = self
                .capable_nodes(request, option, hardest)
                .min_by_key(|(id, _)| *id)
                .map_or(1, |(_, node)| {
                    let room = FreeResources::when_empty(node);
                    NodeOffer { node, room: Some(&room) }.places_at(option, hardest).max(1) as usize
                });
            let missing = (request.shape.nodes_min() as usize).saturating_sub(free).max(1);
            let to_come = self.machines_to_come(option.pool) * MACHINE_PARTS;
            let awaited = self.evictions.awaited.entry(option.pool).or_default();
            let unclaimed = to_come.saturating_sub(*awaited);
            if unclaimed.div_ceil(MACHINE_PARTS) < missing {
                continue;
            }
            let parts = missing * (MACHINE_PARTS / per_machine).max(1);
            let served = unserved.min(unclaimed / parts);
            *awaited += served * parts;
            unserved -= served;
        }
        tasks - unserved as u32
    }

    fn rights(&self, standing: Standing, requested: &Holding) -> Rights {
        let total =
            self.quota_projected.get(HoldingKey::Workspace(standing.workspace)).plus(requested);
        let entitlement = self.view.sharing.entitlement(standing.workspace);
        let is_guaranteed =
            entitlement.covers(&total, standing.uses_gpus) && !mutant!("guarantee_not_reclaimed");
        Rights { standing, is_guaranteed, exempts_own_workspace: false }
    }

    /// Whether a task with the quota usage `least` could preempt any attempt in the cluster.
    pub(crate) fn has_victims(&mut self, standing: Standing, least: &Holding) -> bool {
        let underway = self.view.sharing.preemptions.len() + self.evictions.decided.len();
        if !self.view.queues[standing.queue].set.policy().preempts || underway >= PREEMPTIONS_MAX {
            return false;
        }
        let rights = self.rights(standing, least);
        if let Some(known) = self.evictions.has_victims.get(&rights) {
            return *known;
        }
        let has_any = self.exposed_lists(rights).any(|(_, mut list)| list.next().is_some());
        *self.evictions.has_victims.entry(rights).or_insert(has_any)
    }

    /// Whether `rights` allow preempting an attempt with the standing `victim`. `taken` is the
    /// usage that the victim's workspace already loses to this task.
    pub(crate) fn may_preempt(&self, rights: Rights, victim: Standing, taken: &Holding) -> bool {
        let leaving = self.evictions.leaving.get(&victim.workspace).copied().unwrap_or_default();
        let total = self.view.holdings.get(HoldingKey::Workspace(victim.workspace));
        let total = total.minus(&leaving).minus(taken);
        !(rights.exempts_own_workspace && victim.workspace == rights.standing.workspace)
            && self.view.may_preempt(rights.standing, rights.is_guaranteed, victim, &total)
    }

    /// The attempts that a task may preempt now, the most recently saved first. For a task with
    /// GPUs, those without come last.
    pub(crate) fn exposed(&self, rights: Rights) -> impl Iterator<Item = AllocationId> {
        let (is_useful, mut lists): (Vec<_>, Vec<_>) = self
            .exposed_lists(rights)
            .map(|(victim, list)| (victim.uses_gpus || !rights.standing.uses_gpus, list))
            .unzip();
        let count = lists.len();
        let mut head = move |list_index: usize| {
            Some((is_useful[list_index], lists[list_index].next()?, list_index))
        };
        let mut heads: BinaryHeap<_> = (0..count).filter_map(&mut head).collect();
        std::iter::from_fn(move || {
            let (_, (_, id), list_index) = heads.pop()?;
            heads.extend(head(list_index));
            Some(id)
        })
    }

    /// The preemptible attempts by standing, each with the time since which its work is unsaved.
    fn exposed_lists(
        &self,
        rights: Rights,
    ) -> impl Iterator<Item = (Standing, impl Iterator<Item = (u64, AllocationId)>)> {
        let by_standing = self.cache.victims.running.iter();
        let by_standing = by_standing
            .filter(move |(victim, _)| self.may_preempt(rights, **victim, &Holding::default()));
        by_standing.map(move |(victim, attempts)| {
            let min_run_ms = self.view.queues[victim.queue].set.policy().min_run_ms;
            let next_ms = &self.evictions.next_ms;
            let ready = attempts.iter().rev().filter(move |(.., started_ms)| {
                let later_ms =
                    Some(started_ms.saturating_add(min_run_ms)).filter(|ms| *ms > self.now_ms);
                next_ms.set(later_ms.into_iter().chain(next_ms.get()).min());
                later_ms.is_none() || mutant!("min_run_ignored")
            });
            (*victim, ready.map(|&(unsaved_ms, id, _)| (unsaved_ms, id)))
        })
    }
}

fn holding_of(shares: &[HeldShare]) -> Holding {
    shares.iter().fold(Holding { tasks: 1, ..Holding::default() }, |sum, share| {
        sum.plus(&Holding { amounts: share.amounts, gpu_parts: share.gpus.total_parts(), ..sum })
    })
}
