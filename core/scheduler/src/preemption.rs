//! Preemption: when a task may stop running attempts, its **victims**, and how it holds the freed
//! resources across scheduling rounds.
//!
//! - A workspace's **guarantee** is the amount of resources that it may reclaim from other
//!   workspaces. It is part of the workspace's `Entitlement`, which *covers* any usage up to that
//!   amount.
//! - A job's **profile** is the properties on which the preemption rules depend: its queue,
//!   workspace and priority, and whether it uses GPUs.
//! - An **option** is a pool, zone and GPU model that a gang could use.

use crate::gpus::NodeAvailability;
use crate::hold::{HeldAssignment, Hold, HoldKind};
use crate::placement_request::{PlacementRequest, PoolOption};
use crate::round::Round;
use crate::select::VictimSet;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use yard_common::id::{AllocationId, JobId, PoolId, WorkspaceId};
use yard_core::command::AssignmentChoice;
use yard_core::fit::{Demand, FreeResources};
use yard_core::limits::PREEMPTIONS_MAX;
use yard_core::mutant;
use yard_core::sharing::{Preemption, PreemptionProfile};
use yard_core::state::{QuotaUsage, QuotaUsageKey, State};

/// The unit for fractions of a machine: a whole machine has this many parts. The number is
/// divisible by every number up to 16, so that common fractions are exact.
const PARTS_PER_MACHINE: usize = 720_720;

/// The running attempts of preemptible jobs, and all attempts that are being stopped. Part of the
/// scheduler's cache, which outlives a round.
#[derive(Clone, Debug, Default)]
pub(crate) struct VictimIndex {
    /// The attempts with each preemption profile, as `(unsaved_since_ms, allocation,
    /// started_at_ms)`. The first value is the time since which the attempt has saved no
    /// checkpoint.
    preemptible_by_profile: BTreeMap<PreemptionProfile, BTreeSet<(u64, AllocationId, u64)>>,
    /// The attempts that are being stopped, whether preemptible or not.
    stopping_attempts: BTreeSet<AllocationId>,
}

impl VictimIndex {
    pub(crate) fn has_no_preemptible_attempts(&self) -> bool {
        self.preemptible_by_profile.is_empty()
    }

    pub(crate) fn insert(&mut self, state: &State, allocation_id: AllocationId) {
        let Some(allocation) = state.allocations.get(allocation_id) else { return };
        let job = &state.jobs[allocation.job];
        if allocation.stop_cause.is_some() {
            self.stopping_attempts.insert(allocation_id);
        } else if state.is_preemptible(job) {
            let attempts = self.preemptible_by_profile.entry(job.preemption_profile()).or_default();
            attempts.insert((
                allocation.unsaved_since_ms(),
                allocation_id,
                allocation.started_at_ms(),
            ));
        }
    }

    pub(crate) fn remove(&mut self, state: &State, allocation_id: AllocationId) {
        let Some(allocation) = state.allocations.get(allocation_id) else { return };
        let profile = state.jobs[allocation.job].preemption_profile();
        self.stopping_attempts.remove(&allocation_id);
        let Some(attempts) = self.preemptible_by_profile.get_mut(&profile) else { return };
        attempts.remove(&(
            allocation.unsaved_since_ms(),
            allocation_id,
            allocation.started_at_ms(),
        ));
        if attempts.is_empty() {
            self.preemptible_by_profile.remove(&profile);
        }
    }
}

/// The properties of a task that decide which attempts it may preempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PreemptionRights {
    profile: PreemptionProfile,
    /// Whether the task fits within its workspace's guarantee.
    is_guaranteed: bool,
    /// Whether attempts of the task's own workspace must not be preempted.
    exempts_own_workspace: bool,
}

/// The preemptions of one round.
#[derive(Default)]
pub(crate) struct RoundPreemptions {
    pub(crate) new_preemptions: Vec<Preemption>,
    pub(crate) victims: BTreeSet<AllocationId>,
    /// How many nodes were examined for victims.
    pub(crate) examined_node_count: Cell<usize>,
    /// The earliest time at which a potential victim reaches its minimum run time, and so becomes
    /// preemptible.
    pub(crate) next_preemptible_at_ms: Cell<Option<u64>>,
    /// The resources that each workspace's stopping attempts hold.
    stopping_usage: BTreeMap<WorkspaceId, QuotaUsage>,
    /// For each set of rights, whether it allows preempting any running attempt.
    has_victims_by_rights: BTreeMap<PreemptionRights, bool>,
    /// For each pool, the future machines that tasks wait for instead of preempting, in fractions
    /// of a machine.
    awaited_machine_parts: BTreeMap<PoolId, usize>,
}

impl RoundPreemptions {
    fn add_stopping_usage(&mut self, state: &State, allocation_id: AllocationId) {
        let allocation = &state.allocations[allocation_id];
        let sum = self.stopping_usage.entry(state.jobs[allocation.job].workspace).or_default();
        *sum = sum.plus_resources(&allocation.quota_usage());
    }
}

impl Round<'_> {
    /// Starts the preempting tasks whose victims have stopped, and holds the resources of those
    /// that still wait.
    pub(crate) fn resume_preemptions(&mut self) {
        let view = self.view;
        self.cache
            .victim_index
            .stopping_attempts
            .iter()
            .for_each(|allocation_id| self.preemptions.add_stopping_usage(view, *allocation_id));
        let stored_preemptions =
            || view.sharing.preemptions.iter().map(|(_, preemption)| preemption);
        // Add the holds of all preemptions first, so that no task takes resources that were freed
        // for a later one. Each hold is then removed just before its own task is placed.
        let hold_ids: Vec<_> = stored_preemptions()
            .map(|preemption| self.ledger.add_hold(self.build_stored_hold(preemption)))
            .collect();
        for (preemption, hold_id) in stored_preemptions().zip(hold_ids) {
            let job_id = preemption.job;
            let job = &view.jobs[preemption.job];
            let assignments = self.ledger.remove_hold(hold_id);
            if self.backlog(job_id).startable_count() == 0 {
                continue;
            }
            let shape = self.next_task_shape(job_id);
            let mut request = PlacementRequest::for_shape(view, job, &shape, self.now_ms)
                .with_required_paths(view, job);
            request.preferred_nodes = assignments
                .iter()
                .map(|assignment| (assignment.node, assignment.group_index))
                .collect();
            let mut options = self.pool_options(&request);
            if let Some(gang) = self.choose_gang(&request, &mut options) {
                self.add_placement(job_id, &request, &options.allowed[gang.option_index], gang);
            } else {
                self.hold_freed_resources(job_id, &request, assignments);
            }
        }
    }

    /// Rebuilds the hold of a preemption that an earlier round decided.
    fn build_stored_hold(&self, preemption: &Preemption) -> Hold {
        let shape = &self.view.jobs[preemption.job].compiled.shape;
        // Skip the nodes that no longer accept tasks.
        let usable_assignments = preemption
            .assignments
            .iter()
            .filter(|assignment| self.ledger.accepts_allocation(assignment.node));
        let assignments =
            usable_assignments.map(|&AssignmentChoice { node: node_id, group_index, gpus }| {
                let node = &self.view.nodes[node_id];
                let demand = Demand::for_group(
                    shape,
                    &shape.groups[usize::from(group_index)],
                    &self.view.pools[node.pool],
                );
                HeldAssignment {
                    node: node_id,
                    group_index,
                    amounts: demand.amounts_on(node),
                    gpus,
                }
            });
        Hold::new(preemption.job, HoldKind::Preemption, assignments.collect())
    }

    /// Holds the resources that a preemption frees for a job, and claims the job's quota.
    fn hold_freed_resources(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        assignments: Vec<HeldAssignment>,
    ) {
        self.claim_task_quota(job_id, &request.quota_subjects, &quota_usage_of(&assignments));
        self.ledger.add_hold(Hold::new(job_id, HoldKind::Preemption, assignments));
        self.job_decisions.entry(job_id).or_default().held_task_count += 1;
    }

    /// Chooses victims for one task of a job. Returns whether the task now has a hold.
    pub(crate) fn try_preempt(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> bool {
        let Some(VictimSet { victims, assignments, .. }) =
            self.find_victims(job_id, request, options)
        else {
            return false;
        };
        if !victims.is_empty() {
            victims.iter().for_each(|allocation_id| {
                self.preemptions.add_stopping_usage(self.view, *allocation_id)
            });
            self.preemptions.victims.extend(&victims);
            let to_choice = |&HeldAssignment { node, group_index, gpus, .. }| AssignmentChoice {
                node,
                group_index,
                gpus,
            };
            let switches_shape = self
                .job_decisions
                .get(&job_id)
                .is_some_and(|decision| decision.new_shape_index.is_some());
            // A switch to another task shape increments the job's revision before the preemption is
            // stored.
            let revision = self.view.jobs[job_id].revision + u32::from(switches_shape);
            let choices = assignments.iter().map(to_choice).collect();
            self.preemptions.new_preemptions.push(Preemption {
                job: job_id,
                revision,
                assignments: choices,
                victims,
                hold_expires_at_ms: None,
            });
        }
        self.hold_freed_resources(job_id, request, assignments);
        true
    }

    /// The cheapest set of victims among all `options`. A set is skipped if the task would then
    /// exceed a quota.
    pub(crate) fn find_victims(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &[PoolOption<'_>],
    ) -> Option<VictimSet> {
        let profile = PreemptionProfile {
            uses_gpus: request.shape.uses_gpus(),
            ..self.view.jobs[job_id].preemption_profile()
        };
        let victim_sets = options.iter().filter_map(|option| {
            let is_possible = self.has_preemption_victims(profile, &option.min_usage)
                && self
                    .quota_projected
                    .first_excess(&request.quota_subjects, &option.min_usage)
                    .is_none()
                && self.could_start_on_idle_cluster(request, option);
            let rights = is_possible.then(|| self.preemption_rights(profile, &option.min_usage))?;
            let mut victim_set = self.cheapest_victim_set(request, option, rights)?;
            // Exclusive nodes may be larger than the job's request, and then exceed the guarantee.
            let rights_for_chosen_nodes =
                self.preemption_rights(profile, &quota_usage_of(&victim_set.assignments));
            if rights_for_chosen_nodes != rights {
                victim_set = self.cheapest_victim_set(request, option, rights_for_chosen_nodes)?;
            }
            if self.could_start_preemption_cycle(job_id, profile, &victim_set) {
                let restricted_rights =
                    PreemptionRights { exempts_own_workspace: true, ..rights_for_chosen_nodes };
                victim_set = self.cheapest_victim_set(request, option, restricted_rights)?;
            }
            let excess = self
                .quota_projected
                .first_excess(&request.quota_subjects, &quota_usage_of(&victim_set.assignments));
            excess.is_none().then_some(victim_set)
        });
        victim_sets.min_by_key(|victim_set| victim_set.loss)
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
        victim_set: &VictimSet,
    ) -> bool {
        let view = self.view;
        let no_usage = QuotaUsage::default();
        let victims =
            victim_set.victims.iter().map(|allocation_id| &view.allocations[*allocation_id]);
        let mut own_workspace_victims =
            victims.filter(|victim| view.jobs[victim.job].workspace == profile.workspace);
        let stopping_usage =
            self.preemptions.stopping_usage.get(&profile.workspace).unwrap_or(&no_usage);
        let running_usage = self
            .quota_used
            .usage(QuotaUsageKey::Workspace(profile.workspace))
            .minus_resources(stopping_usage);
        let usage_without_victims = own_workspace_victims
            .clone()
            .fold(running_usage, |sum, victim| sum.minus_resources(&victim.quota_usage()));
        let usage_after =
            usage_without_victims.plus_resources(&quota_usage_of(&victim_set.assignments));
        let entitlement = view.sharing.entitlement(profile.workspace);
        // A lane is a set of waiting jobs with the same queue, workspace and owner, which all use
        // GPUs or all use none. Guarantees treat them alike, so one job represents its lane.
        let lanes = self.cache.job_classes.family_heads_by_lane.values();
        let waiting_profiles =
            lanes.filter_map(|heads| Some(heads.values().next()?.class.preemption_profile()));
        view.is_preemptible(&view.jobs[job_id])
            && own_workspace_victims.any(|victim| {
                entitlement.covers(
                    &usage_without_victims.plus_resources(&victim.quota_usage()),
                    view.jobs[victim.job].preemption_profile().uses_gpus,
                )
            })
            && waiting_profiles.filter(|other| other.workspace != profile.workspace).any(|other| {
                let other_usage = view.quota_table.usage(QuotaUsageKey::Workspace(other.workspace));
                let may_reclaim =
                    view.sharing.entitlement(other.workspace).covers(&other_usage, other.uses_gpus);
                view.may_preempt(other, may_reclaim, profile, &usage_after)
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
        let mut unserved_task_count = task_count as usize;
        let hardest_group = request.hardest_group_index();
        for option in options {
            if unserved_task_count == 0 || !self.could_start_after_growth(request, option) {
                continue;
            }
            let candidates = self.candidate_nodes(request, option, hardest_group);
            let free_node_count = candidates
                .filter(|node_id| self.fits_now(request, option, hardest_group, *node_id))
                .count();
            let tasks_per_machine = self
                .capable_nodes(request, option, hardest_group)
                .min_by_key(|(node_id, _)| *node_id)
                .map_or(1, |(_, node)| {
                    let available = FreeResources::when_empty(node);
                    NodeAvailability { node, free_override: Some(&available) }
                        .count_fitting_assignments(option, hardest_group)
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
            let served_task_count = unserved_task_count.min(unclaimed_parts / parts_per_task);
            *awaited_parts += served_task_count * parts_per_task;
            unserved_task_count -= served_task_count;
        }
        task_count - unserved_task_count as u32
    }

    /// The rights of a task that would add `requested` to its workspace's usage.
    fn preemption_rights(
        &self,
        profile: PreemptionProfile,
        requested: &QuotaUsage,
    ) -> PreemptionRights {
        let total_usage = self
            .quota_projected
            .usage(QuotaUsageKey::Workspace(profile.workspace))
            .plus_resources(requested);
        let entitlement = self.view.sharing.entitlement(profile.workspace);
        let is_guaranteed = entitlement.covers(&total_usage, profile.uses_gpus)
            && !mutant!("guarantee_not_reclaimed");
        PreemptionRights { profile, is_guaranteed, exempts_own_workspace: false }
    }

    /// Whether a task with the quota usage `min_usage` could preempt any attempt in the cluster.
    /// Takes `&mut self` only to cache the answer for the round.
    pub(crate) fn has_preemption_victims(
        &mut self,
        profile: PreemptionProfile,
        min_usage: &QuotaUsage,
    ) -> bool {
        let active_preemption_count =
            self.view.sharing.preemptions.len() + self.preemptions.new_preemptions.len();
        if !self.view.queues[profile.queue].settings.policy().may_preempt
            || active_preemption_count >= PREEMPTIONS_MAX
        {
            return false;
        }
        let rights = self.preemption_rights(profile, min_usage);
        if let Some(cached_answer) = self.preemptions.has_victims_by_rights.get(&rights) {
            return *cached_answer;
        }
        let has_victims = self
            .preemptible_attempts_by_profile(rights)
            .any(|(_, mut attempts)| attempts.next().is_some());
        *self.preemptions.has_victims_by_rights.entry(rights).or_insert(has_victims)
    }

    /// Whether `rights` allow preempting an attempt with the profile `victim_profile`.
    /// `already_preempted` is the usage that the victim's workspace already loses to this task.
    pub(crate) fn may_preempt(
        &self,
        rights: PreemptionRights,
        victim_profile: PreemptionProfile,
        already_preempted: &QuotaUsage,
    ) -> bool {
        let stopping_usage = self
            .preemptions
            .stopping_usage
            .get(&victim_profile.workspace)
            .copied()
            .unwrap_or_default();
        let workspace_usage =
            self.view.quota_table.usage(QuotaUsageKey::Workspace(victim_profile.workspace));
        let workspace_usage =
            workspace_usage.minus_resources(&stopping_usage).minus_resources(already_preempted);
        !(rights.exempts_own_workspace && victim_profile.workspace == rights.profile.workspace)
            && self.view.may_preempt(
                rights.profile,
                rights.is_guaranteed,
                victim_profile,
                &workspace_usage,
            )
    }

    /// The attempts that a task may preempt now, those with the least unsaved work first. For a
    /// task with GPUs, attempts without GPUs come last, since they free none.
    pub(crate) fn preemptible_attempts(
        &self,
        rights: PreemptionRights,
    ) -> impl Iterator<Item = AllocationId> {
        // Merge the sorted lists of all profiles with a heap that holds the next attempt of each.
        let (is_list_preferred, mut lists): (Vec<_>, Vec<_>) = self
            .preemptible_attempts_by_profile(rights)
            .map(|(victim_profile, list)| {
                (victim_profile.uses_gpus || !rights.profile.uses_gpus, list)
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

    /// The attempts that a task may preempt now, by profile, each with the time since which its
    /// work is unsaved. As a side effect, iterating updates `next_preemptible_at_ms` from the
    /// attempts that have not reached their minimum run time.
    fn preemptible_attempts_by_profile(
        &self,
        rights: PreemptionRights,
    ) -> impl Iterator<Item = (PreemptionProfile, impl Iterator<Item = (u64, AllocationId)>)> {
        let by_profile = self.cache.victim_index.preemptible_by_profile.iter();
        let by_profile = by_profile.filter(move |(victim_profile, _)| {
            self.may_preempt(rights, **victim_profile, &QuotaUsage::default())
        });
        by_profile.map(move |(victim_profile, attempts)| {
            let min_run_ms = self.view.queues[victim_profile.queue].settings.policy().min_run_ms;
            let next_preemptible_at_ms = &self.preemptions.next_preemptible_at_ms;
            let preemptible = attempts.iter().rev().filter(move |(.., started_at_ms)| {
                let protected_until_ms = Some(started_at_ms.saturating_add(min_run_ms))
                    .filter(|until_ms| *until_ms > self.now_ms);
                next_preemptible_at_ms
                    .set(protected_until_ms.into_iter().chain(next_preemptible_at_ms.get()).min());
                protected_until_ms.is_none() || mutant!("min_run_ignored")
            });
            (
                *victim_profile,
                preemptible
                    .map(|&(unsaved_since_ms, allocation_id, _)| (unsaved_since_ms, allocation_id)),
            )
        })
    }
}

/// The quota usage of one task with these assignments.
fn quota_usage_of(assignments: &[HeldAssignment]) -> QuotaUsage {
    assignments.iter().fold(
        QuotaUsage { task_count: 1, ..QuotaUsage::default() },
        |sum, assignment| {
            sum.plus_resources(&QuotaUsage {
                amounts: assignment.amounts,
                gpu_parts: assignment.gpus.total_parts(),
                ..sum
            })
        },
    )
}
