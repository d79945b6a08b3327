//! Preemption: when a task may stop running attempts, its **victims**, and the hold on the
//! resources that this frees.
//!
//! - A workspace's **guarantee** is the amount of resources that it may reclaim from other
//!   workspaces.
//! - A job's **profile** consists of the properties on which the preemption rules depend: its
//!   queue, workspace and priority, and whether it uses GPUs.
//! - An **option** is a pool, zone and GPU model that a gang could use.
//! - The **loss** of a preemption is the work that it discards, plus the time that it takes.

use crate::gpus::NodeAvailability;
use crate::hold::{HeldAssignment, Hold, HoldKind};
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::promise::NewHold;
use crate::round::Round;
use crate::select::VictimSet;
use crate::timeline::overdue_at_ms;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use yard_common::id::{AllocationId, JobId, PoolId, WorkspaceId};
use yard_core::fit::FreeResources;
use yard_core::limits::PREEMPTIONS_MAX;
use yard_core::mutant;
use yard_core::sharing::{Preemption, PreemptionProfile, ResourceKind, VictimProfile};
use yard_core::state::{QuotaTable, QuotaUsage, QuotaUsageKey, State};

/// The unit for fractions of a machine: a whole machine has this many parts. The number is
/// divisible by every number up to 16, so that common fractions are exact.
const PARTS_PER_MACHINE: usize = 720_720;

/// The properties of a task that decide which attempts it may preempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PreemptionRights {
    pub(crate) profile: PreemptionProfile,
    /// Whether the task fits within its workspace's guarantee.
    is_guaranteed: bool,
    /// Whether attempts of the task's own workspace must not be preempted.
    exempts_own_workspace: bool,
    /// The time by which victims must have reached their minimum run time; normally now.
    pub(crate) horizon_ms: u64,
}

/// The preemptions of one round.
#[derive(Default)]
pub(crate) struct RoundPreemptions {
    pub(crate) new_preemptions: Vec<Preemption>,
    pub(crate) victims: BTreeSet<AllocationId>,
    /// How many nodes were examined for victims.
    pub(crate) examined_node_count: Cell<usize>,
    /// The earliest time at which a potential victim reaches its minimum run time, or a victim is
    /// overdue.
    pub(crate) wake_at_ms: Cell<Option<u64>>,
    /// The resources that each workspace's stopping attempts hold.
    stopping_usage: BTreeMap<WorkspaceId, QuotaUsage>,
    /// For each set of rights, whether it allows preempting any running attempt.
    has_victims_by_rights: BTreeMap<PreemptionRights, bool>,
    /// For each pool, the future machines that tasks wait for instead of preempting, in fractions
    /// of a machine.
    awaited_machine_parts: BTreeMap<PoolId, usize>,
}

impl RoundPreemptions {
    /// Asks for a round at a future time.
    pub(crate) fn wake_at(&self, at_ms: u64) {
        self.wake_at_ms.set(Some(self.wake_at_ms.get().map_or(at_ms, |other| other.min(at_ms))));
    }

    fn stopping_usage_of(&self, workspace: WorkspaceId) -> QuotaUsage {
        self.stopping_usage.get(&workspace).copied().unwrap_or_default()
    }

    pub(crate) fn add_stopping_usage(&mut self, state: &State, allocation_id: AllocationId) {
        let allocation = &state.allocations[allocation_id];
        let sum = self.stopping_usage.entry(state.jobs[allocation.job].workspace).or_default();
        *sum = sum.plus_resources(&allocation.quota_usage());
    }
}

impl Round<'_> {
    /// Chooses victims for one task of a job. Returns whether the task now has a hold.
    pub(crate) fn try_preempt(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> bool {
        let found = self.find_victims(job_id, request, options, self.now_ms);
        let Some((option, victim_set)) = found else { return false };
        if !self.is_no_worse_than_promise(job_id, &victim_set) {
            return false;
        }
        if !victim_set.victims.is_empty() {
            // The preemption's hold replaces the task's promised hold, if it has one.
            self.promises.serve(job_id);
            let replaces = None;
            self.start_preemption(job_id, request, option, victim_set, replaces);
            return true;
        }
        // No new victim is needed, so the task only waits for attempts that are already stopping.
        // The loss is above 0 only if one of them takes longer than `PROMPT_STOP_MS_MAX` to stop.
        // In that case, leave the task to get an ordinary hold, as if those attempts were still
        // running.
        if victim_set.loss > 0 {
            return false;
        }
        if let Some(at_ms) = overdue_at_ms(victim_set.freed_at_ms.max(self.now_ms)) {
            self.preemptions.wake_at(at_ms);
        }
        let usage = quota_usage_of(option, &victim_set.assignments);
        let hold = Hold::new(job_id, HoldKind::Preemption, victim_set.assignments);
        let new_hold = NewHold::new(hold, Some(victim_set.freed_at_ms));
        self.try_add_waiting_hold(option, NewHold { is_required: true, ..new_hold });
        self.count_preemption_hold(job_id, request, &usage);
        true
    }

    /// Whether preempting `victim_set` would start a task no later than its promised hold would. If
    /// the promised start time is *firm* (only an operator or a failure can delay it), the new time
    /// must be firm too. Returns true if the task has no promised start time, or if that time is
    /// overdue.
    fn is_no_worse_than_promise(&self, job_id: JobId, victim_set: &VictimSet) -> bool {
        let Some(promise) = self.promises.of_next_task(job_id) else { return true };
        let is_known_and_not_overdue = |at_ms: &u64| overdue_at_ms(*at_ms) > Some(self.now_ms);
        let Some(starts_at_ms) = promise.starts_at_ms.filter(is_known_and_not_overdue) else {
            return true;
        };
        let nodes = victim_set.assignments.iter().map(|assignment| assignment.node);
        victim_set.freed_at_ms <= starts_at_ms
            && (!promise.is_firm || self.are_releases_firm(nodes))
    }

    /// Adds a preemption to the plan, and holds the resources that it frees. `replaces` is as in
    /// [`Preemption::replaces`].
    pub(crate) fn start_preemption(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        victim_set: VictimSet,
        replaces: Option<AllocationId>,
    ) {
        // `awaited` lists the attempts that are already stopping, and that the task also waits for.
        let VictimSet { victims, awaited, assignments, .. } = victim_set;
        for allocation_id in &victims {
            self.preemptions.add_stopping_usage(self.view, *allocation_id);
        }
        self.preemptions.victims.extend(&victims);
        let decisions = self.job_decisions.get(&job_id);
        let switches_shape = decisions.is_some_and(|decisions| decisions.new_shape_index.is_some());
        self.preemptions.new_preemptions.push(Preemption {
            job: job_id,
            // A switch to another task shape increments the job's revision before the preemption is
            // stored.
            revision: self.view.jobs[job_id].revision + u32::from(switches_shape),
            assignments: assignments.iter().map(HeldAssignment::assignment_choice).collect(),
            victims,
            hold_expires_at_ms: None,
            awaited: Some(awaited).filter(|awaited| !awaited.is_empty()),
            replaces,
        });
        self.count_preemption_hold(job_id, request, &quota_usage_of(option, &assignments));
        self.ledger.add_hold(Hold::new(job_id, HoldKind::Preemption, assignments));
    }

    /// Records that a task has a hold on the resources of stopping attempts, and sets `usage` aside
    /// in the task's quotas.
    pub(crate) fn count_preemption_hold(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        usage: &QuotaUsage,
    ) {
        self.claim_task_quota_unconditionally(job_id, &request.quota_subjects, usage);
        self.job_decisions.entry(job_id).or_default().held_task_count += 1;
    }

    /// For a task that reclaims a guarantee: finds victims that have not reached their minimum run
    /// time yet. If preempting them later would start the task sooner than `new_hold` does, adds a
    /// hold on their resources to `new_hold`. Without that hold, a workspace that borrows the
    /// guaranteed resources could always block the task with one recently started attempt.
    pub(crate) fn plan_later_preemption(
        &mut self,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
        new_hold: &mut NewHold,
    ) {
        let job_id = new_hold.hold.job;
        if self.cache.victim_index.has_no_preemptible_attempts() || mutant!("young_victims_ignored")
        {
            return;
        }
        // First try the preemption time that an earlier round has planned. Otherwise each round
        // could choose newer attempts as victims, and so postpone the preemption. If that finds no
        // victims, try `u64::MAX`, by which all attempts have reached their minimum run time.
        let planned_at_ms =
            self.promises.of_next_task(job_id).and_then(|stored| stored.preempts_at_ms);
        let mut horizons_ms =
            planned_at_ms.filter(|at_ms| *at_ms > self.now_ms).into_iter().chain([u64::MAX]);
        let found =
            horizons_ms.find_map(|at_ms| self.find_victims(job_id, request, options, at_ms));
        let Some((_, victim_set)) = found else { return };
        let preempts_at_ms = victim_set.preemptible_at_ms;
        let is_sooner = victim_set.freed_at_ms < new_hold.free_at_ms.unwrap_or(u64::MAX);
        if preempts_at_ms > self.now_ms && is_sooner {
            self.preemptions.wake_at(preempts_at_ms);
            // This hold extends the task's ordinary hold to the victims' nodes.
            let hold = Hold::new(job_id, HoldKind::Extension, victim_set.assignments);
            new_hold.additional_holds.push(Hold { starts_at_ms: Some(preempts_at_ms), ..hold });
            new_hold.preempts_at_ms = Some(preempts_at_ms);
        }
    }

    /// The set of victims with the lowest loss among all `options`. Only attempts that reach their
    /// minimum run time by `horizon_ms` can be victims. A set is skipped if the task would then
    /// exceed a quota.
    pub(crate) fn find_victims<'o, 'r>(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &'o [PoolOption<'r>],
        horizon_ms: u64,
    ) -> Option<(&'o PoolOption<'r>, VictimSet)> {
        let profile = self.profile_for(job_id, request);
        let victim_sets = options.iter().filter_map(|option| {
            let rights_for = |round: &Self, usage: &QuotaUsage| PreemptionRights {
                profile,
                is_guaranteed: round.is_guaranteed(profile, option, usage),
                exempts_own_workspace: false,
                horizon_ms,
            };
            let rights = rights_for(self, &option.min_usage);
            let is_possible = self.has_victims(rights)
                && self.fits_projected_quota(request, &option.min_usage)
                && self.could_start_on_idle_cluster(request, option);
            if !is_possible {
                return None;
            }
            let mut victim_set = self.cheapest_victim_set(request, option, rights)?;
            // Exclusive nodes may be larger than the job's request, and then exceed the guarantee.
            let rights_for_chosen_nodes =
                rights_for(self, &quota_usage_of(option, &victim_set.assignments));
            if rights_for_chosen_nodes != rights {
                victim_set = self.cheapest_victim_set(request, option, rights_for_chosen_nodes)?;
            }
            if self.could_start_preemption_cycle(job_id, profile, option, &victim_set) {
                let restricted_rights =
                    PreemptionRights { exempts_own_workspace: true, ..rights_for_chosen_nodes };
                victim_set = self.cheapest_victim_set(request, option, restricted_rights)?;
            }
            let usage = quota_usage_of(option, &victim_set.assignments);
            self.fits_projected_quota(request, &usage).then_some((option, victim_set))
        });
        victim_sets.min_by_key(|(_, victim_set)| victim_set.loss)
    }

    /// The profile of a job in the task shape of `request`.
    fn profile_for(&self, job_id: JobId, request: &PlacementRequest<'_>) -> PreemptionProfile {
        let uses_gpus = request.shape.uses_gpus();
        PreemptionProfile { uses_gpus, ..self.view.jobs[job_id].preemption_profile() }
    }

    /// Whether a preemption could start an endless cycle of three jobs:
    ///
    /// 1. This job preempts guaranteed work of its own workspace, and takes the workspace's usage
    ///    above the guarantee.
    /// 2. A waiting job of another workspace may therefore preempt this job.
    /// 3. The first victim reclaims the guarantee by preempting that other job.
    fn could_start_preemption_cycle(
        &self,
        job_id: JobId,
        profile: PreemptionProfile,
        option: &PoolOption<'_>,
        victim_set: &VictimSet,
    ) -> bool {
        let view = self.view;
        let job = &view.jobs[job_id];
        let victims =
            victim_set.victims.iter().map(|allocation_id| &view.allocations[*allocation_id]);
        let mut own_workspace_victims =
            victims.filter(|victim| view.jobs[victim.job].workspace == profile.workspace);
        let running_usage = self
            .quota_used
            .usage(QuotaUsageKey::Workspace(profile.workspace))
            .minus_resources(&self.preemptions.stopping_usage_of(profile.workspace));
        let usage_without_victims = own_workspace_victims
            .clone()
            .fold(running_usage, |sum, victim| sum.minus_resources(&victim.quota_usage()));
        let usage_after =
            usage_without_victims.plus_resources(&quota_usage_of(option, &victim_set.assignments));
        let as_victim = VictimProfile {
            job: profile,
            resource_kind: ResourceKind::new(profile.uses_gpus, option.charge.gpu_model),
            is_preemptible: view.is_preemptible(job),
        };
        // A lane is a set of waiting jobs with the same queue, workspace and owner, which all use
        // GPUs or all use none. Guarantees treat them alike, so one job represents its lane.
        let lanes = self.cache.job_classes.family_entries_by_lane.values();
        let first_jobs = lanes.filter_map(|lane| lane.values().next());
        let waiting_profiles = first_jobs.map(|first_job| first_job.class.preemption_profile());
        view.is_reclaimable(job)
            && own_workspace_victims.any(|victim| {
                let VictimProfile { job, resource_kind, .. } = view.victim_profile(victim);
                let usage = usage_without_victims.plus_resources(&victim.quota_usage());
                view.is_within_guarantee(job, resource_kind, &usage)
            })
            && waiting_profiles.filter(|other| other.workspace != profile.workspace).any(|other| {
                let may_reclaim = self.has_unused_guarantee(other, &view.quota_table);
                view.may_preempt(other, may_reclaim, as_victim, &usage_after)
            })
    }

    /// Lets tasks wait for machines that the managed pools can still add, instead of preempting.
    /// Returns how many of `task_count` tasks will get such machines, and sets those machines aside
    /// so that later tasks do not count on them.
    pub(crate) fn claim_future_machines(
        &mut self,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
        task_count: u32,
    ) -> u32 {
        let mut remaining_task_count = task_count as usize;
        // The estimate is based on the group that needs the most GPUs, or else the most CPUs.
        let group_index = request.hardest_group_index();
        for option in options {
            if remaining_task_count == 0 || !self.could_start_after_growth(request, option) {
                continue;
            }
            let candidates = self.candidate_nodes(request, option, group_index);
            let free_node_count = candidates
                .filter(|node_id| self.fits_now(request, option, group_index, *node_id))
                .count();
            let tasks_per_machine = self
                .capable_nodes(request, option, group_index)
                .min_by_key(|(node_id, _)| *node_id)
                .map_or(1, |(_, node)| {
                    let available = FreeResources::when_empty(node);
                    NodeAvailability { node, free_override: Some(&available) }
                        .count_fitting_assignments(option, group_index)
                        .max(1) as usize
                });
            let missing_node_count =
                (request.shape.nodes_min() as usize).saturating_sub(free_node_count).max(1);
            let future_parts = self.addable_machine_count(option.pool) * PARTS_PER_MACHINE;
            let awaited_parts =
                self.preemptions.awaited_machine_parts.entry(option.pool).or_default();
            let unclaimed_parts = future_parts.saturating_sub(*awaited_parts);
            if unclaimed_parts.div_ceil(PARTS_PER_MACHINE) < missing_node_count {
                continue;
            }
            let parts_per_task =
                missing_node_count * (PARTS_PER_MACHINE / tasks_per_machine).max(1);
            let covered_task_count = remaining_task_count.min(unclaimed_parts / parts_per_task);
            *awaited_parts += covered_task_count * parts_per_task;
            remaining_task_count -= covered_task_count;
        }
        task_count - remaining_task_count as u32
    }

    /// Whether the smallest gang of a job fits its workspace's guarantee in `option`.
    pub(crate) fn fits_guarantee(
        &self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> bool {
        self.is_guaranteed(self.profile_for(job_id, request), option, &option.min_usage)
    }

    /// Whether a task that would add `requested` to its workspace's usage is within the guarantee.
    fn is_guaranteed(
        &self,
        profile: PreemptionProfile,
        option: &PoolOption<'_>,
        requested: &QuotaUsage,
    ) -> bool {
        let usage = self.quota_projected.usage(QuotaUsageKey::Workspace(profile.workspace));
        let kind = ResourceKind::new(profile.uses_gpus, option.charge.gpu_model);
        self.view.is_within_guarantee(profile, kind, &usage.plus_resources(requested))
            && !mutant!("guarantee_not_reclaimed")
    }

    /// Whether the smallest possible job with this profile would be within its guarantee.
    fn has_unused_guarantee(&self, profile: PreemptionProfile, quotas: &QuotaTable) -> bool {
        let usage = quotas.usage(QuotaUsageKey::Workspace(profile.workspace));
        let guarantee = self.view.sharing.guarantee(profile.workspace);
        let gpu_parts_min = u64::from(profile.uses_gpus);
        self.view.queues[profile.queue].settings.counts_toward_guarantees()
            && guarantee.has_unused(&usage, gpu_parts_min)
    }

    /// A quick check whether the smallest possible job with this profile could preempt any attempt
    /// now.
    pub(crate) fn might_preempt(&mut self, profile: PreemptionProfile) -> bool {
        self.view.queues[profile.queue].settings.policy().may_preempt
            && self.has_victims(PreemptionRights {
                profile,
                is_guaranteed: self.has_unused_guarantee(profile, &self.quota_projected),
                exempts_own_workspace: false,
                horizon_ms: self.now_ms,
            })
    }

    /// Whether `rights` allow preempting any attempt in the cluster. Takes `&mut self` only to
    /// cache the answer for the round.
    fn has_victims(&mut self, rights: PreemptionRights) -> bool {
        let active_preemption_count =
            self.view.sharing.preemptions.len() + self.preemptions.new_preemptions.len();
        if !self.view.queues[rights.profile.queue].settings.policy().may_preempt
            || active_preemption_count >= PREEMPTIONS_MAX
        {
            return false;
        }
        if let Some(cached_answer) = self.preemptions.has_victims_by_rights.get(&rights) {
            return *cached_answer;
        }
        let has_victims = self
            .preemptible_attempts_by_profile(rights)
            .any(|(_, mut attempts)| attempts.next().is_some());
        *self.preemptions.has_victims_by_rights.entry(rights).or_insert(has_victims)
    }

    /// Whether `rights` allow preempting an attempt with the profile `victim`. `already_preempted`
    /// is the usage that the victim's workspace already loses to this task.
    pub(crate) fn may_preempt(
        &self,
        rights: PreemptionRights,
        victim: VictimProfile,
        already_preempted: &QuotaUsage,
    ) -> bool {
        let workspace = victim.job.workspace;
        let workspace_usage = self
            .view
            .quota_table
            .usage(QuotaUsageKey::Workspace(workspace))
            .minus_resources(&self.preemptions.stopping_usage_of(workspace))
            .minus_resources(already_preempted);
        !(rights.exempts_own_workspace && workspace == rights.profile.workspace)
            && self.view.may_preempt(rights.profile, rights.is_guaranteed, victim, &workspace_usage)
    }

    /// The attempts that a task may preempt at `rights.horizon_ms`, those with the least unsaved
    /// work first. For a task with GPUs, attempts without GPUs come last, since they free none.
    pub(crate) fn preemptible_attempts(
        &self,
        rights: PreemptionRights,
    ) -> impl Iterator<Item = AllocationId> {
        // Merge the sorted lists of all profiles with a heap that holds the next attempt of each.
        let (is_list_preferred, mut lists): (Vec<_>, Vec<_>) = self
            .preemptible_attempts_by_profile(rights)
            .map(|(victim_profile, list)| {
                (victim_profile.job.uses_gpus || !rights.profile.uses_gpus, list)
            })
            .unzip();
        let list_count = lists.len();
        let mut next_of_list = move |list_index: usize| {
            Some((is_list_preferred[list_index], lists[list_index].next()?, list_index))
        };
        let mut heads: BinaryHeap<_> = (0..list_count).filter_map(&mut next_of_list).collect();
        std::iter::from_fn(move || {
            let (_, (_, allocation_id), list_index) = heads.pop()?;
            heads.extend(next_of_list(list_index));
            Some(allocation_id)
        })
    }

    /// The attempts that a task may preempt at `rights.horizon_ms`, by profile, each with the time
    /// since which its work is unsaved. As a side effect, iterating updates `wake_at_ms` from the
    /// attempts that have not reached their minimum run time by then.
    fn preemptible_attempts_by_profile(
        &self,
        rights: PreemptionRights,
    ) -> impl Iterator<Item = (VictimProfile, impl Iterator<Item = (u64, AllocationId)>)> {
        let by_profile = self.cache.victim_index.preemptible_by_profile.iter();
        let by_profile = by_profile.filter(move |(victim_profile, _)| {
            self.may_preempt(rights, **victim_profile, &QuotaUsage::default())
        });
        by_profile.map(move |(victim_profile, attempts)| {
            let policy = self.view.queues[victim_profile.job.queue].settings.policy();
            let preemptible = attempts.iter().rev().filter(move |(_, id, started_at_ms)| {
                let protected_until_ms = started_at_ms.saturating_add(policy.min_run_ms);
                if protected_until_ms > rights.horizon_ms {
                    self.preemptions.wake_at(protected_until_ms);
                }
                protected_until_ms <= rights.horizon_ms
                    || rights.horizon_ms > self.now_ms
                        && self.yields_at_ms(*id, rights.horizon_ms).is_some()
                    || mutant!("min_run_ignored")
            });
            (
                *victim_profile,
                preemptible
                    .map(|&(unsaved_since_ms, allocation_id, _)| (unsaved_since_ms, allocation_id)),
            )
        })
    }
}

/// The quota usage of one task with these assignments in `option`.
pub(crate) fn quota_usage_of(
    option: &PoolOption<'_>,
    assignments: &[HeldAssignment],
) -> QuotaUsage {
    option.charge.applied_to(uncharged_usage_of(assignments))
}

/// Like [`quota_usage_of`], but without applying the option's charge.
pub(crate) fn uncharged_usage_of(assignments: &[HeldAssignment]) -> QuotaUsage {
    let mut usage = QuotaUsage { task_count: 1, ..QuotaUsage::default() };
    for assignment in assignments {
        usage.amounts = usage.amounts.saturating_add(&assignment.amounts);
        usage.gpu_parts += assignment.gpus.total_parts();
    }
    usage
}
