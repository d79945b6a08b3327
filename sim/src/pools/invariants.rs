//! The invariants of managed pools. They use the fake cloud, not the replicated state, to tell
//! which VMs exist and run. In this file, a *reclaim* means that the cloud takes a VM back.
//!
//! The checks also count *coverage points*: named events that show which situations the runs reach.

use super::cloud::Vm;
use super::scenario::MINUTE_MS;
use super::world::World;
use std::collections::{BTreeMap, BTreeSet};
use yard_autoscaler::reconcile::{Action, Call, CreateVm, VmRef};
use yard_autoscaler::{Decisions, decide};
use yard_common::id::{ClusterId, JobId, MachineId, PoolId};
use yard_common::state::{JobState, NodeState};
use yard_core::provision::{
    Machine, MachinePhase, Observation, ProvisionCommand, RebootOrRemovalReason,
};
use yard_core::state::State;

/// How far ahead `wakes_on_time` checks for decisions if the leader has no wake-up time at all.
const IDLE_HORIZON_MS: u64 = 600 * MINUTE_MS;

/// The names of the invariants that are specific to managed pools.
pub const INVARIANTS: &[&str] = &[
    // At the end, each VM belongs to a machine. If restoring a backup has removed that machine from
    // the state, the VM must be reported as unknown instead.
    "no_vm_leaked",
    // No two VMs have the same name, and a repeated create call has the same arguments.
    "vm_unique",
    // Only a VM whose deletion was committed is deleted, and only one that this cluster has tried
    // to create is rebooted. No VM of another cluster is deleted.
    "only_own_vms_deleted",
    // Ordering machines never takes a pool above its maximum, and a pool above it is shrunk.
    "max_respected",
    // A machine is recorded as stopped or deleted only when its VM no longer runs.
    "dead_machine_powered_off",
    // A running VM with the only copy of outputs is deleted only if it has a reclaim notice, or is
    // unreachable even after a reboot.
    "results_kept",
    // No machine is deleted because of a network partition of less than an hour.
    "partition_survived",
    // A job whose VMs had no fault other than reclaims has used no retry.
    "reclaim_is_free",
    // At the end, each job has succeeded, unless it was cancelled.
    "every_job_finishes",
    // At the end, each pool has its minimum size, and all its machines are healthy.
    "pool_settles",
    // However the cloud behaves, the machine time that a pool spends without running a job is
    // limited. A higher limit applies to a pool that has raised an alarm about the cause.
    "waste_bounded",
    // No machine is ordered for a pool or a workspace whose budget is exhausted.
    "budget_respected",
    // The rows of the cost report add up to the time and cost of all machines.
    "costs_add_up",
    // The autoscaler has no decision to make before the wake-up time that it returned.
    "wakes_on_time",
    // `State::apply` accepts each decision that was made on the current state.
    "commands_accepted",
];

/// The facts about a run that the invariants need, and that a restore does not undo.
#[derive(Default)]
pub(super) struct RunFacts {
    /// Whether a user or an operator did something that can cancel jobs.
    pub(super) allows_cancelled_jobs: bool,
    /// The first create call of each VM, by name.
    first_create_calls: BTreeMap<Box<str>, CreateVm>,
    /// The machines whose deletion was committed, even if a restore undid that.
    committed_deletions: BTreeSet<Box<str>>,
    /// The machines that a restore removed from the state.
    lost_in_restore: BTreeSet<Box<str>>,
    /// The indexes of the VMs that had a fault other than a reclaim.
    faulted_vms: BTreeSet<usize>,
    /// The jobs that are allowed to use retries: they ran on one of `faulted_vms`, during a
    /// partition, or across a restore.
    jobs_allowed_to_retry: BTreeSet<JobId>,
}

impl World {
    /// Records that a VM had a fault for which its jobs may use a retry.
    pub(super) fn record_vm_fault(&mut self, vm_index: usize) {
        self.run_facts.faulted_vms.insert(vm_index);
        self.record_jobs_on_faulted_vms();
    }

    /// Records that `backup` is about to replace the state. The jobs in the backup may then use
    /// retries, and the outputs that VMs hold no longer need to be preserved.
    pub(super) fn record_restore(&mut self, backup: &State) {
        let names = self.state.machines.iter().map(|(_, machine)| &machine.name);
        let lost_names = names.filter(|name| backup.machine_named(name).is_none());
        self.run_facts.lost_in_restore.extend(lost_names.cloned());
        self.run_facts.jobs_allowed_to_retry.extend(backup.jobs.iter().map(|(id, _)| id));
        self.cloud.vms.iter_mut().for_each(|vm| vm.guest.has_unsaved_outputs = false);
    }

    /// Checks an API call that a provider instance is about to send, and records the first create
    /// call of each VM.
    pub(super) fn check_call(&mut self, call: &Call) {
        if let Action::Create(create) = &call.action {
            let entry = self.run_facts.first_create_calls.entry(create.vm.name.clone());
            let first_call = entry.or_insert_with(|| (**create).clone());
            if *first_call != **create {
                self.record_violation("vm_unique", format!("{} has changed", call.action));
            }
        } else if let Action::Delete(vm) | Action::Reboot(vm) = &call.action {
            let is_allowed = match call.action {
                Action::Delete(_) => self.run_facts.committed_deletions.contains(&vm.name),
                _ => self.run_facts.first_create_calls.contains_key(&vm.name),
            };
            if !is_allowed || call.cluster != self.cluster_id {
                self.record_violation(
                    "only_own_vms_deleted",
                    format!("{} without an intent", call.action),
                );
            }
        }
    }

    /// Checks a VM that the cloud is about to create.
    pub(super) fn check_new_vm(&mut self, cluster: ClusterId, vm_ref: &VmRef) {
        if self.vms_named(&vm_ref.name).any(|vm| vm.cluster == cluster && vm.exists()) {
            self.record_violation("vm_unique", format!("a second VM is called {}", vm_ref.name));
        }
        if self.state.machine_named(&vm_ref.name).is_some_and(|(_, machine)| !machine.may_exist()) {
            self.count_coverage("create_after_delete");
        }
    }

    /// Checks the autoscaler's decisions against the state from which they were computed. Also
    /// updates the record of faulted jobs.
    pub(super) fn check_decisions(&mut self, decisions: &Decisions) {
        self.record_jobs_on_faulted_vms();
        for command in &decisions.commands {
            if let ProvisionCommand::Delete { machine, .. } = command {
                self.check_deletion(*machine);
            }
        }
        if !decisions.commands.is_empty() || !decisions.order_requests.is_empty() {
            return;
        }
        // The autoscaler has nothing to do, so no pool may be above its maximum. Machines that are
        // kept for their unsaved data do not count.
        for pool in self.pool_ids.clone() {
            let remaining_machines = self.state.machines_of(pool).filter(|(_, machine)| {
                machine.phase <= MachinePhase::Joined && machine.unsaved_data.is_none()
            });
            self.check_pool_max(pool, remaining_machines.count());
        }
        let now_ms = self.cluster_ms();
        let wake_times = decisions.wake_at_ms.into_iter().chain(self.state.timers.next_due_at_ms());
        let wake_at_ms = wake_times.min().unwrap_or(now_ms + IDLE_HORIZON_MS);
        if wake_at_ms <= now_ms {
            self.record_violation(
                "wakes_on_time",
                format!("at {now_ms}, the wake-up time is {wake_at_ms}"),
            );
        } else if self.rng.chance_permille(200) {
            let early_decisions = decide(&self.state, wake_at_ms - 1);
            if !early_decisions.commands.is_empty() || !early_decisions.order_requests.is_empty() {
                self.record_violation(
                    "wakes_on_time",
                    format!("before {wake_at_ms}: {early_decisions:?}"),
                );
            }
        }
    }

    /// Checks a command that was just accepted, and records its deletions and coverage points.
    pub(super) fn record_and_check_command(
        &mut self,
        previous_state: &State,
        command: &ProvisionCommand,
    ) {
        match command {
            ProvisionCommand::Order(order) => {
                if order.gang_job.is_some() {
                    self.count_coverage("gang_order");
                }
                self.check_budgets(order);
                let pool_machines = self.state.machines_of(order.pool);
                let counted_machines =
                    pool_machines.filter(|(_, machine)| self.counts_toward_max(machine));
                self.check_pool_max(order.pool, counted_machines.count());
            }
            ProvisionCommand::Reboot(..) => self.count_coverage("reboot"),
            ProvisionCommand::CancelDrain(_) => self.count_coverage("drain_cancelled"),
            ProvisionCommand::RecordObservations(observations) => {
                observations.iter().for_each(|observation| {
                    self.record_and_check_observation(previous_state, observation)
                });
            }
            _ => (),
        }
        let mut coverage_points = Vec::new();
        for (id, machine) in self.state.machines.iter() {
            let was_not_deleting = previous_state
                .machines
                .get(id)
                .is_some_and(|previous| previous.phase < MachinePhase::Deleting);
            if was_not_deleting && machine.phase >= MachinePhase::Deleting {
                self.run_facts.committed_deletions.insert(machine.name.clone());
                coverage_points.extend(machine.reason.as_ref().map(removal_coverage_point));
            }
        }
        coverage_points.into_iter().for_each(|point| self.count_coverage(point));
        let pause_ends_at_ms =
            |state: &State, id| state.managed_pools.get(id).map(|pool| pool.paused_until_ms);
        if self
            .pool_ids
            .iter()
            .any(|id| pause_ends_at_ms(&self.state, id) > pause_ends_at_ms(previous_state, id))
        {
            self.count_coverage("breaker_open");
        }
        if self.rng.chance_permille(100) {
            self.check_state();
        }
    }

    /// Checks the invariants that must hold at the end of the run. Returns the name of the first
    /// one that does not hold yet, and a message.
    pub(super) fn first_unsettled_invariant(&self) -> Option<(&'static str, String)> {
        if let Some((id, job)) = self.state.jobs.iter().find(|(_, job)| job.finished_at.is_none()) {
            return Some(("every_job_finishes", format!("job {id} is {:?}", job.state)));
        }
        for (id, pool) in self.state.managed_pools.iter() {
            let is_healthy = |machine: &Machine| {
                let node = machine.node.map(|node| &self.state.nodes[node]);
                node.is_some_and(|node| node.accepts_work(self.cluster_ms()))
                    && self.vms_named(&machine.name).any(Vm::is_running)
            };
            let machines: Vec<_> =
                self.state.machines_of(*id).map(|(_, machine)| machine).collect();
            let machines_min = pool.settings.machines_min;
            if machines.len() != machines_min as usize
                || !machines.iter().all(|machine| is_healthy(machine))
            {
                let summary: Vec<_> = machines
                    .iter()
                    .map(|machine| (&machine.name, machine.phase, is_healthy(machine)))
                    .collect();
                return Some((
                    "pool_settles",
                    format!("the minimum is {machines_min}: {summary:?}"),
                ));
            }
        }
        let cluster_vms =
            self.cloud.vms.iter().filter(|vm| vm.cluster == self.cluster_id && vm.exists());
        let has_live_machine =
            |name| self.state.machine_named(name).is_some_and(|(_, machine)| machine.may_exist());
        let stray_names: BTreeSet<_> =
            cluster_vms.map(|vm| &vm.vm_ref.name).filter(|name| !has_live_machine(name)).collect();
        let reported_names = &self.state.services.get(&self.provider_service)?.unknown_vms;
        let is_settled = stray_names.iter().copied().eq(reported_names)
            && stray_names.iter().all(|name| self.run_facts.lost_in_restore.contains(*name));
        let message =
            || format!("VMs without a machine: {stray_names:?}; reported: {reported_names:?}");
        (!is_settled).then(|| ("no_vm_leaked", message()))
    }

    /// Checks the settled cluster.
    pub(super) fn check_final_state(&mut self) {
        self.check_state();
        self.check_costs();
        if self.cloud.vms.iter().any(|vm| vm.cluster != self.cluster_id && !vm.is_running()) {
            self.record_violation(
                "only_own_vms_deleted",
                "a VM of the other cluster was deleted".into(),
            );
        }
        let state = self.state.clone();
        for (id, job) in state.jobs.iter() {
            let is_cancelled =
                job.state == JobState::Cancelled && self.run_facts.allows_cancelled_jobs;
            if job.state != JobState::Succeeded && !is_cancelled {
                self.record_violation("every_job_finishes", format!("job {id} is {:?}", job.state));
            }
            let retry_counts = job.tasks.iter().map(|(_, status)| status.retry_counts);
            let retries_used: u16 = retry_counts.map(|counts| counts.infra + counts.user).sum();
            if retries_used > 0 && !self.run_facts.jobs_allowed_to_retry.contains(&id) {
                self.record_violation(
                    "reclaim_is_free",
                    format!("job {id} has used {retries_used} retries"),
                );
            }
        }
        for (_, service) in state.services.iter() {
            service.unknown_vms.iter().for_each(|_| self.count_coverage("unknown_vm_reported"));
        }
        *self.counts.entry("simulated_minutes").or_default() += self.now_ms / MINUTE_MS;
    }

    fn vms_named(&self, name: &str) -> impl Iterator<Item = &Vm> {
        self.cloud.vms.iter().filter(move |vm| *vm.vm_ref.name == *name)
    }

    /// Records the jobs that currently have an allocation on a faulted or partitioned VM.
    pub(super) fn record_jobs_on_faulted_vms(&mut self) {
        let is_partitioned = self.now_ms < self.partition_ends_at_ms;
        for (vm_index, vm) in self.cloud.vms.iter().enumerate() {
            let node = vm.guest.node.and_then(|node| self.state.nodes.get(node));
            let is_faulted = is_partitioned || self.run_facts.faulted_vms.contains(&vm_index);
            if let Some(node) = node.filter(|_| is_faulted) {
                let jobs = node.allocations.iter().map(|(id, ())| self.state.allocations[*id].job);
                self.run_facts.jobs_allowed_to_retry.extend(jobs);
            }
        }
    }

    /// Whether a machine counts toward its pool's maximum when an order is checked. It does if its
    /// phase is `Booting` or earlier, or if its node's VM runs and has no reclaim notice.
    fn counts_toward_max(&self, machine: &Machine) -> bool {
        let runs_without_notice = |vm: &Vm| {
            vm.is_running() && vm.guest.node.is_some() && vm.guest.reclaim_at_ms.is_none()
        };
        let hosts_its_node = |vm: &&Vm| vm.guest.node == machine.node;
        machine.phase <= MachinePhase::Booting
            || self.vms_named(&machine.name).filter(hosts_its_node).any(runs_without_notice)
    }

    fn check_pool_max(&mut self, pool: PoolId, machine_count: usize) {
        let machines_max =
            self.state.managed_pools.get(&pool).map_or(0, |pool| pool.settings.machines_max);
        if machine_count > machines_max as usize {
            self.record_violation(
                "max_respected",
                format!("{machine_count} machines, at most {machines_max}"),
            );
        }
    }

    /// Checks the leader's decision to delete a machine.
    fn check_deletion(&mut self, id: MachineId) {
        let Some(machine) = self.state.machines.get(&id).cloned() else { return };
        let Some(node) = machine.node else { return };
        let vm =
            self.vms_named(&machine.name).find(|vm| vm.guest.node == Some(node) && vm.is_running());
        let Some(guest) = vm.map(|vm| &vm.guest).filter(|guest| guest.reclaim_at_ms.is_none())
        else {
            return;
        };
        let is_unreachable = self.state.nodes[node].state != NodeState::Up;
        let is_unreachable_after_reboot = is_unreachable && machine.reboots_requested > 0;
        let loses_outputs = guest.has_unsaved_outputs && !is_unreachable_after_reboot;
        let unreachable_machines = self.state.machines_of(machine.pool).filter(|(_, other)| {
            other.phase < MachinePhase::Deleting
                && other.node.is_some_and(|node| self.state.nodes[node].state != NodeState::Up)
        });
        let unreachable_count = unreachable_machines.count();
        let is_fleet_partitioned = self.now_ms < self.partition_ends_at_ms
            && machine.phase == MachinePhase::Joined
            && machine.ready_at_ms.is_some()
            && is_unreachable
            && unreachable_count == self.state.nodes.len()
            && self.state.nodes.len() >= 2;
        if loses_outputs {
            self.record_violation("results_kept", format!("{} has unsaved outputs", machine.name));
        } else if is_fleet_partitioned {
            self.record_violation("partition_survived", format!("{} is deleted", machine.name));
        }
    }

    /// Handles a provider's observation. If it reports the creation of a `Requested` machine, marks
    /// the VM as acknowledged. If it reports a stop or a deletion, checks that the VM no longer
    /// runs.
    fn record_and_check_observation(&mut self, previous_state: &State, observation: &Observation) {
        if let Observation::Created(name) = observation {
            let was_requested = previous_state
                .machine_named(name)
                .is_some_and(|(_, machine)| machine.phase == MachinePhase::Requested);
            let vms = self.cloud.vms.iter_mut().filter(|vm| vm.vm_ref.name == *name);
            // A VM is acknowledged once the cluster has recorded its creation.
            vms.for_each(|vm| vm.is_acknowledged |= was_requested);
        }
        let (Observation::Stopped { machine: name, .. } | Observation::Deleted(name)) = observation
        else {
            return;
        };
        let (Some((_, previous_machine)), Some((_, current_machine))) =
            (previous_state.machine_named(name), self.state.machine_named(name))
        else {
            return;
        };
        let belongs_to_machine = |vm: &&Vm| match previous_machine.node {
            Some(node) => vm.guest.node == Some(node),
            None => vm.is_acknowledged,
        };
        if previous_machine.phase != current_machine.phase
            && self.vms_named(name).filter(belongs_to_machine).any(Vm::is_running)
        {
            self.record_violation(
                "dead_machine_powered_off",
                format!("{observation:?}, but the VM runs"),
            );
        }
    }

    fn check_state(&mut self) {
        if let Some(violation) = self.state.check().first() {
            self.record_violation("state_check", format!("{violation:?}"));
        }
    }
}

/// The coverage point for a machine's removal.
fn removal_coverage_point(reason: &RebootOrRemovalReason) -> &'static str {
    match reason {
        RebootOrRemovalReason::Idle => "removed_idle",
        RebootOrRemovalReason::Resized => "removed_resized",
        RebootOrRemovalReason::Operator => "removed_by_operator",
        RebootOrRemovalReason::OrderIncomplete => "removed_order_incomplete",
        RebootOrRemovalReason::CreateFailed(_) => "removed_create_failed",
        RebootOrRemovalReason::NotJoined => "removed_not_joined",
        RebootOrRemovalReason::SetupFailed => "removed_setup_failed",
        RebootOrRemovalReason::Unhealthy => "removed_unhealthy",
        RebootOrRemovalReason::Unreachable => "removed_unreachable",
        RebootOrRemovalReason::Reclaimed => "removed_reclaimed",
        RebootOrRemovalReason::Stopped => "removed_stopped",
        RebootOrRemovalReason::KeptTooLong => "removed_kept_too_long",
    }
}
