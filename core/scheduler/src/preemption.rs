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

/// The denominator for the fraction of a machine that one task needs. Every number up to 16 divides
/// it.
const MACHINE_PARTS: usize = 720_720;

/// The running attempts of preemptible jobs. Part of the cache.
#[derive(Clone, Debug, Default)]
pub(crate) struct VictimIndex {
    /// The attempts of each profile, as (time since which the work is unsaved, allocation, start
    /// time).
    running: BTreeMap<Standing, BTreeSet<(u64, AllocationId, u64)>>,
    /// The attempts that are being stopped, whether preemptible or not.
    stopping: BTreeSet<AllocationId>,
}

impl VictimIndex {
    pub(crate) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    pub(crate) fn insert(&mut self, view: &State, allocation_id: AllocationId) {
        let Some(allocation) = view.allocations.get(allocation_id) else { return };
        let job = &view.jobs[allocation.job];
        if allocation.cause.is_some() {
            self.stopping.insert(allocation_id);
        } else if view.is_preemptible(job) {
            let attempts = self.running.entry(job.standing()).or_default();
            attempts.insert((
                allocation.unsaved_since_ms(),
                allocation_id,
                allocation.started_ms(),
            ));
        }
    }

    pub(crate) fn remove(&mut self, view: &State, allocation_id: AllocationId) {
        let Some(allocation) = view.allocations.get(allocation_id) else { return };
        let profile = view.jobs[allocation.job].standing();
        self.stopping.remove(&allocation_id);
        let Some(attempts) = self.running.get_mut(&profile) else { return };
        attempts.remove(&(allocation.unsaved_since_ms(), allocation_id, allocation.started_ms()));
        if attempts.is_empty() {
            self.running.remove(&profile);
        }
    }
}

/// The properties that entitle a task to preempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rights {
    standing: Standing,
    /// Whether the task fits within its workspace's guaranteed quota.
    is_guaranteed: bool,
    /// Whether attempts of the task's own workspace are exempt.
    exempts_own_workspace: bool,
}

/// The preemptions of one round.
#[derive(Default)]
pub(crate) struct Evictions {
    pub(crate) decided: Vec<Preemption>,
    pub(crate) victims: BTreeSet<AllocationId>,
    /// How many nodes the searches for victims have examined.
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
    fn count_leaving(&mut self, view: &State, allocation_id: AllocationId) {
        let allocation = &view.allocations[allocation_id];
        let sum = self.leaving.entry(view.jobs[allocation.job].workspace).or_default();
        *sum = sum.plus(&allocation.holding());
    }
}

impl Round<'_> {
    /// Starts the preempting tasks whose victims have stopped, and holds the resources of those
    /// that still wait.
    pub(crate) fn resume_preemptions(&mut self) {
        let view = self.view;
        self.cache
            .victims
            .stopping
            .iter()
            .for_each(|allocation_id| self.evictions.count_leaving(view, *allocation_id));
        let stored_preemptions =
            || view.sharing.preemptions.iter().map(|(_, preemption)| preemption);
        // Add all holds first, so that no task takes resources that were freed for a later one.
        let hold_ids: Vec<_> = stored_preemptions()
            .map(|preemption| self.ledger.hold(self.stored_hold(preemption)))
            .collect();
        for (preemption, hold_id) in stored_preemptions().zip(hold_ids) {
            let job_id = preemption.job;
            let job = &view.jobs[preemption.job];
            let assignments = self.ledger.roll_back(hold_id);
            if self.backlog(job_id).startable() == 0 {
                continue;
            }
            let shape = self.next_shape(job_id);
            let mut request =
                PlacementRequest::of(view, job, &shape, self.now_ms).with_needs(view, job);
            request.preferred =
                assignments.iter().map(|assignment| (assignment.node, assignment.group)).collect();
            let mut options = self.options(&request);
            if let Some(gang) = self.choose(&request, &mut options) {
                self.start(job_id, &request, &options.options[gang.option], gang);
            } else {
                self.hold_freed(job_id, &request, assignments);
            }
        }
    }

    /// Rebuilds the hold of a preemption that an earlier round decided.
    fn stored_hold(&self, preemption: &Preemption) -> Hold {
        let shape = &self.view.jobs[preemption.job].plan.shape;
        let open_assignments =
            preemption.shares.iter().filter(|assignment| self.ledger.is_open(assignment.node));
        let assignments =
            open_assignments.map(|&ShareChoice { node: node_id, group: group_index, gpus }| {
                let node = &self.view.nodes[node_id];
                let demand = Demand::of(
                    shape,
                    &shape.groups[usize::from(group_index)],
                    &self.view.pools[node.pool],
                );
                HeldShare {
                    node: node_id,
                    group: group_index,
                    amounts: demand.amounts_on(node),
                    gpus,
                }
            });
        Hold::new(preemption.job, HoldKind::Preemption, assignments.collect())
    }

    /// Holds the resources that a preemption frees for a job, and claims the job's quota.
    fn hold_freed(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        assignments: Vec<HeldShare>,
    ) {
        self.claim_quota_share(job_id, &request.payers, &holding_of(&assignments));
        self.ledger.hold(Hold::new(job_id, HoldKind::Preemption, assignments));
        self.progress.entry(job_id).or_default().held += 1;
    }

    /// Chooses victims for one task of a job. Returns whether the task now has a hold.
    pub(crate) fn preempt(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> bool {
        let Some(Clearing { victims, shares: assignments, .. }) =
            self.find_victims(job_id, request, options)
        else {
            return false;
        };
        if !victims.is_empty() {
            victims
                .iter()
                .for_each(|allocation_id| self.evictions.count_leaving(self.view, *allocation_id));
            self.evictions.victims.extend(&victims);
            let to_choice = |&HeldShare { node, group: group_index, gpus, .. }| ShareChoice {
                node,
                group: group_index,
                gpus,
            };
            let switches_shape =
                self.progress.get(&job_id).is_some_and(|progress| progress.alternative.is_some());
            let revision = self.view.jobs[job_id].revision + u32::from(switches_shape);
            let choices = assignments.iter().map(to_choice).collect();
            self.evictions.decided.push(Preemption {
                job: job_id,
                revision,
                shares: choices,
                victims,
                until_ms: None,
            });
        }
        self.hold_freed(job_id, request, assignments);
        true
    }

    /// The cheapest set of victims in any pool that quotas allow.
    pub(crate) fn find_victims(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> Option<Clearing> {
        let profile =
            Standing { uses_gpus: request.shape.uses_gpus(), ..self.view.jobs[job_id].standing() };
        let victim_sets = options.iter().filter_map(|option| {
            let is_possible = self.has_victims(profile, &option.least)
                && self.quota_projected.excess(&request.payers, &option.least).is_none()
                && self.could_start(request, option);
            let rights = is_possible.then(|| self.rights(profile, &option.least))?;
            let mut victim_set = self.clearing(request, option, rights)?;
            // Exclusive nodes may be larger than the job's request.
            let actual_rights = self.rights(profile, &holding_of(&victim_set.shares));
            if actual_rights != rights {
                victim_set = self.clearing(request, option, actual_rights)?;
            }
            if self.could_cycle(job_id, profile, &victim_set) {
                let restricted_rights = Rights { exempts_own_workspace: true, ..actual_rights };
                victim_set = self.clearing(request, option, restricted_rights)?;
            }
            let excess =
                self.quota_projected.excess(&request.payers, &holding_of(&victim_set.shares));
            excess.is_none().then_some(victim_set)
        });
        victim_sets.min_by_key(|victim_set| victim_set.loss)
    }

    /// Whether a preemption could start an endless cycle. That needs three jobs: this job replaces
    /// guaranteed work of its own workspace and then exceeds the guarantee; a waiting job of
    /// another workspace may therefore preempt it; and the first victim then reclaims the guarantee
    /// from that job.
    fn could_cycle(&self, job_id: JobId, profile: Standing, victim_set: &Clearing) -> bool {
        let view = self.view;
        let no_usage = Holding::default();
        let victims =
            victim_set.victims.iter().map(|allocation_id| &view.allocations[*allocation_id]);
        let mut own_workspace_victims =
            victims.filter(|victim| view.jobs[victim.job].workspace == profile.workspace);
        let stopping_usage = self.evictions.leaving.get(&profile.workspace).unwrap_or(&no_usage);
        let running_usage =
            self.quota_used.get(HoldingKey::Workspace(profile.workspace)).minus(stopping_usage);
        let usage_without_victims = own_workspace_victims
            .clone()
            .fold(running_usage, |sum, victim| sum.minus(&victim.holding()));
        let usage_after = usage_without_victims.plus(&holding_of(&victim_set.shares));
        let entitlement = view.sharing.entitlement(profile.workspace);
        let lanes = self.cache.job_classes.lanes.values();
        let waiting_profiles =
            lanes.filter_map(|heads| Some(heads.values().next()?.class.standing()));
        view.is_preemptible(&view.jobs[job_id])
            && own_workspace_victims.any(|victim| {
                entitlement.covers(
                    &usage_without_victims.plus(&victim.holding()),
                    view.jobs[victim.job].standing().uses_gpus,
                )
            })
            && waiting_profiles.filter(|other| other.workspace != profile.workspace).any(|other| {
                let other_usage = view.holdings.get(HoldingKey::Workspace(other.workspace));
                let may_reclaim =
                    view.sharing.entitlement(other.workspace).covers(&other_usage, other.uses_gpus);
                view.may_preempt(other, may_reclaim, profile, &usage_after)
            })
    }

    /// Returns for how many of `task_count` tasks the managed pools are about to provide machines,
    /// and sets those machines aside so that later tasks do not count on them.
    pub(crate) fn tasks_awaiting_machines(
        &mut self,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
        task_count: u32,
    ) -> u32 {
        let mut unserved_tasks = task_count as usize;
        let hardest_group = request.hardest_group();
        for option in options {
            if unserved_tasks == 0 || !self.could_grow(request, option) {
                continue;
            }
            let candidates = self.candidates(request, option, hardest_group);
            let free_nodes = candidates
                .filter(|node_id| self.has_room(request, option, hardest_group, *node_id))
                .count();
            let tasks_per_machine = self
                .capable_nodes(request, option, hardest_group)
                .min_by_key(|(node_id, _)| *node_id)
                .map_or(1, |(_, node)| {
                    let available = FreeResources::when_empty(node);
                    NodeOffer { node, room: Some(&available) }
                        .places_at(option, hardest_group)
                        .max(1) as usize
                });
            let missing_nodes =
                (request.shape.nodes_min() as usize).saturating_sub(free_nodes).max(1);
            let future_parts = self.machines_to_come(option.pool) * MACHINE_PARTS;
            let awaited_parts = self.evictions.awaited.entry(option.pool).or_default();
            let unclaimed_parts = future_parts.saturating_sub(*awaited_parts);
            if unclaimed_parts.div_ceil(MACHINE_PARTS) < missing_nodes {
                continue;
            }
            let parts_per_task = missing_nodes * (MACHINE_PARTS / tasks_per_machine).max(1);
            let served_tasks = unserved_tasks.min(unclaimed_parts / parts_per_task);
            *awaited_parts += served_tasks * parts_per_task;
            unserved_tasks -= served_tasks;
        }
        task_count - unserved_tasks as u32
    }

    /// The rights of a task that would add `requested` to its workspace's usage.
    fn rights(&self, profile: Standing, requested: &Holding) -> Rights {
        let total =
            self.quota_projected.get(HoldingKey::Workspace(profile.workspace)).plus(requested);
        let entitlement = self.view.sharing.entitlement(profile.workspace);
        let is_guaranteed =
            entitlement.covers(&total, profile.uses_gpus) && !mutant!("guarantee_not_reclaimed");
        Rights { standing: profile, is_guaranteed, exempts_own_workspace: false }
    }

    /// Whether a task with the quota usage `min_usage` could preempt any attempt in the cluster.
    /// Caches the answer for the round.
    pub(crate) fn has_victims(&mut self, profile: Standing, min_usage: &Holding) -> bool {
        let underway_count = self.view.sharing.preemptions.len() + self.evictions.decided.len();
        if !self.view.queues[profile.queue].set.policy().preempts
            || underway_count >= PREEMPTIONS_MAX
        {
            return false;
        }
        let rights = self.rights(profile, min_usage);
        if let Some(cached) = self.evictions.has_victims.get(&rights) {
            return *cached;
        }
        let has_any = self.exposed_lists(rights).any(|(_, mut attempts)| attempts.next().is_some());
        *self.evictions.has_victims.entry(rights).or_insert(has_any)
    }

    /// Whether `rights` allow preempting an attempt with the profile `victim`. `already_preempted`
    /// is the usage that the victim's workspace already loses to this task.
    pub(crate) fn may_preempt(
        &self,
        rights: Rights,
        victim: Standing,
        already_preempted: &Holding,
    ) -> bool {
        let stopping_usage =
            self.evictions.leaving.get(&victim.workspace).copied().unwrap_or_default();
        let workspace_usage = self.view.holdings.get(HoldingKey::Workspace(victim.workspace));
        let workspace_usage = workspace_usage.minus(&stopping_usage).minus(already_preempted);
        !(rights.exempts_own_workspace && victim.workspace == rights.standing.workspace)
            && self.view.may_preempt(
                rights.standing,
                rights.is_guaranteed,
                victim,
                &workspace_usage,
            )
    }

    /// The attempts that a task may preempt now, the most recent checkpoint first. For a task with
    /// GPUs, attempts without GPUs come last.
    pub(crate) fn exposed(&self, rights: Rights) -> impl Iterator<Item = AllocationId> {
        let (is_useful_by_list, mut lists): (Vec<_>, Vec<_>) = self
            .exposed_lists(rights)
            .map(|(victim, list)| (victim.uses_gpus || !rights.standing.uses_gpus, list))
            .unzip();
        let list_count = lists.len();
        let mut next_of_list = move |list_index: usize| {
            Some((is_useful_by_list[list_index], lists[list_index].next()?, list_index))
        };
        let mut heads: BinaryHeap<_> = (0..list_count).filter_map(&mut next_of_list).collect();
        std::iter::from_fn(move || {
            let (_, (_, allocation_id), list_index) = heads.pop()?;
            heads.extend(next_of_list(list_index));
            Some(allocation_id)
        })
    }

    /// The attempts that a task may preempt now, by profile, each with the time since which its
    /// work is unsaved. Iterating also records when the next attempt reaches its minimum run time.
    fn exposed_lists(
        &self,
        rights: Rights,
    ) -> impl Iterator<Item = (Standing, impl Iterator<Item = (u64, AllocationId)>)> {
        let by_profile = self.cache.victims.running.iter();
        let by_profile = by_profile
            .filter(move |(victim, _)| self.may_preempt(rights, **victim, &Holding::default()));
        by_profile.map(move |(victim, attempts)| {
            let min_run_ms = self.view.queues[victim.queue].set.policy().min_run_ms;
            let next_preemptible_at_ms = &self.evictions.next_ms;
            let preemptible = attempts.iter().rev().filter(move |(.., started_at_ms)| {
                let protected_until_ms = Some(started_at_ms.saturating_add(min_run_ms))
                    .filter(|until_ms| *until_ms > self.now_ms);
                next_preemptible_at_ms
                    .set(protected_until_ms.into_iter().chain(next_preemptible_at_ms.get()).min());
                protected_until_ms.is_none() || mutant!("min_run_ignored")
            });
            (
                *victim,
                preemptible
                    .map(|&(unsaved_since_ms, allocation_id, _)| (unsaved_since_ms, allocation_id)),
            )
        })
    }
}

/// The quota usage of one task with these assignments.
fn holding_of(assignments: &[HeldShare]) -> Holding {
    assignments.iter().fold(Holding { tasks: 1, ..Holding::default() }, |sum, assignment| {
        sum.plus(&Holding {
            amounts: assignment.amounts,
            gpu_parts: assignment.gpus.total_parts(),
            ..sum
        })
    })
}
