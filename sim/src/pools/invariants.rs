//! What must hold in every schedule. The cloud, not the state, says what exists and runs.

use super::cloud::Vm;
use super::scenario::MINUTE;
use super::world::World;
use std::collections::{BTreeMap, BTreeSet};
use yard_autoscaler::reconcile::{Action, Call, CreateVm, VmRef};
use yard_autoscaler::{Decisions, decide};
use yard_common::id::{ClusterId, JobId, MachineId, PoolId};
use yard_common::state::{JobState, NodeState};
use yard_core::provision::{Machine, MachinePhase, Observation, ProvisionCommand, Reason};
use yard_core::state::State;

/// The rules.
pub const RULES: &[&str] = &[
    // In the end, each VM belongs to a machine. One that a restore forgot is reported instead.
    "no_vm_leaked",
    // No two VMs have one name, and a repeated create call has the same arguments.
    "vm_unique",
    // Only a VM whose deletion was committed is deleted, and no VM of another cluster.
    "only_own_deleted",
    // No order takes a pool above its maximum, and a pool above it is shrunk.
    "max_respected",
    // A machine is recorded as stopped or deleted only when its VM is off.
    "dead_is_off",
    // A running VM with an only copy is deleted only if a reboot did not make it reachable.
    "results_kept",
    // A partition of less than an hour costs no machine.
    "partition_survived",
    // A job that only met reclaims has used no retry.
    "reclaim_is_free",
    // In the end, each job has succeeded, unless it was cancelled.
    "every_job_finishes",
    // In the end, each pool has its minimum of healthy machines.
    "pool_settles",
    // Whatever the cloud does, the machine-hours that a pool spends without running a job are
    // bounded, and after that bound an alarm names the cause.
    "waste_bounded",
    // No machine is ordered for a pool or a workspace whose budget is exhausted.
    "budget_respected",
    // The cost rows add up to the time and cost of all machines.
    "costs_add_up",
    // No decision becomes due before `next_ms`.
    "wakes_on_time",
    // Apply accepts each decision that was made on the current state.
    "commands_accepted",
];

/// What the rules remember.
#[derive(Default)]
pub(super) struct Ledger {
    /// Whether a user or an operator has cancelled jobs.
    pub(super) may_cancel: bool,
    /// The first create call of each VM.
    creates: BTreeMap<Box<str>, CreateVm>,
    /// The machines whose deletion was committed, even if a restore undid that.
    condemned: BTreeSet<Box<str>>,
    /// The machines that a restore forgot.
    forgotten: BTreeSet<Box<str>>,
    /// The VMs that met a fault other than a reclaim, by position.
    harmed_vms: BTreeSet<usize>,
    /// The jobs that ran on such a VM.
    harmed_jobs: BTreeSet<JobId>,
}

impl World {
    /// A VM meets a fault that may cost its jobs a retry.
    pub(super) fn note_harm(&mut self, vm: usize) {
        self.ledger.harmed_vms.insert(vm);
        self.note_harmed_jobs();
    }

    /// The state is about to be replaced. The results of the lost history no longer count.
    pub(super) fn note_restore(&mut self, backup: &State) {
        let names = self.state.machines.iter().map(|(_, machine)| &machine.name);
        let forgotten = names.filter(|name| backup.machine_named(name).is_none());
        self.ledger.forgotten.extend(forgotten.cloned());
        self.ledger.harmed_jobs.extend(backup.jobs.iter().map(|(id, _)| id));
        self.cloud.vms.iter_mut().for_each(|vm| vm.guest.has_only_copy = false);
    }

    /// Checks a call that a provider starts.
    pub(super) fn check_call(&mut self, call: &Call) {
        if let Action::Create(create) = &call.action {
            let first = self.ledger.creates.entry(create.vm.name.clone());
            if *first.or_insert_with(|| (**create).clone()) != **create {
                self.break_rule("vm_unique", format!("{} has changed", call.action));
            }
        } else if let Action::Delete(vm) | Action::Reboot(vm) = &call.action {
            let is_allowed = match call.action {
                Action::Delete(_) => self.ledger.condemned.contains(&vm.name),
                _ => self.ledger.creates.contains_key(&vm.name),
            };
            if !is_allowed || call.cluster != self.cluster {
                self.break_rule("only_own_deleted", format!("{} without an intent", call.action));
            }
        }
    }

    /// Checks a VM that the cloud is about to create.
    pub(super) fn check_new_vm(&mut self, cluster: ClusterId, key: &VmRef) {
        if self.vms_named(&key.name).any(|vm| vm.cluster == cluster && vm.exists()) {
            self.break_rule("vm_unique", format!("a second VM is called {}", key.name));
        }
        if self.state.machine_named(&key.name).is_some_and(|(_, machine)| !machine.is_live()) {
            self.count("create_after_delete");
        }
    }

    /// Checks decisions against the state that they were made on.
    pub(super) fn check_decisions(&mut self, decisions: &Decisions) {
        self.note_harmed_jobs();
        for command in &decisions.commands {
            if let ProvisionCommand::Delete { machine, .. } = command {
                self.check_deletion(*machine);
            }
        }
        if !decisions.commands.is_empty() || !decisions.requests.is_empty() {
            return;
        }
        for pool in self.pools.clone() {
            let staying = self.state.machines_of(pool).filter(|(_, machine)| {
                machine.phase <= MachinePhase::Joined && machine.unsaved.is_none()
            });
            self.check_max(pool, staying.count());
        }
        let now_ms = self.cluster_ms();
        let wakes = decisions.next_ms.into_iter().chain(self.state.timers.next_ms());
        let wake_ms = wakes.min().unwrap_or(now_ms + 600 * MINUTE);
        if wake_ms <= now_ms {
            self.break_rule("wakes_on_time", format!("at {now_ms}, next_ms is {wake_ms}"));
        } else if self.rng.chance(200) {
            let early = decide(&self.state, wake_ms - 1);
            if !early.commands.is_empty() || !early.requests.is_empty() {
                self.break_rule("wakes_on_time", format!("before {wake_ms}: {early:?}"));
            }
        }
    }

    /// Checks a command that was just accepted.
    pub(super) fn check_command(&mut self, before: &State, command: &ProvisionCommand) {
        match command {
            ProvisionCommand::Order(order) => {
                if order.gang.is_some() {
                    self.count("gang_order");
                }
                self.check_budgets(order);
                let live = self.state.machines_of(order.pool);
                let billed = live.filter(|(_, machine)| self.is_billed(machine));
                self.check_max(order.pool, billed.count());
            }
            ProvisionCommand::Reboot(..) => self.count("reboot"),
            ProvisionCommand::Keep(_) => self.count("drain_cancelled"),
            ProvisionCommand::Observe(observations) => {
                observations.iter().for_each(|it| self.check_observation(before, it));
            }
            _ => (),
        }
        let mut removed = Vec::new();
        for (id, machine) in self.state.machines.iter() {
            let was_live =
                before.machines.get(id).is_some_and(|it| it.phase < MachinePhase::Deleting);
            if was_live && machine.phase >= MachinePhase::Deleting {
                self.ledger.condemned.insert(machine.name.clone());
                removed.extend(machine.reason.as_ref().map(removal_name));
            }
        }
        removed.into_iter().for_each(|point| self.count(point));
        let paused_ms =
            |state: &State, id| state.managed_pools.get(id).map(|it| it.paused_until_ms);
        if self.pools.iter().any(|id| paused_ms(&self.state, id) > paused_ms(before, id)) {
            self.count("breaker_open");
        }
        if self.rng.chance(100) {
            self.check_state();
        }
    }

    /// The first rule about the end that does not hold yet.
    pub(super) fn unsettled(&self) -> Option<(&'static str, String)> {
        if let Some((id, job)) = self.state.jobs.iter().find(|(_, job)| job.ended.is_none()) {
            return Some(("every_job_finishes", format!("job {id} is {:?}", job.state)));
        }
        for (id, pool) in self.state.managed_pools.iter() {
            let works = |machine: &Machine| {
                let node = machine.node.map(|node| &self.state.nodes[node]);
                node.is_some_and(|node| node.takes_work(self.cluster_ms()))
                    && self.vms_named(&machine.name).any(Vm::is_on)
            };
            let all: Vec<_> = self.state.machines_of(*id).map(|(_, machine)| machine).collect();
            let min = pool.settings.min;
            if all.len() != min as usize || !all.iter().all(|machine| works(machine)) {
                let all: Vec<_> = all.iter().map(|it| (&it.name, it.phase, works(it))).collect();
                return Some(("pool_settles", format!("the minimum is {min}: {all:?}")));
            }
        }
        let own = self.cloud.vms.iter().filter(|vm| vm.cluster == self.cluster && vm.exists());
        let is_live = |name| self.state.machine_named(name).is_some_and(|(_, it)| it.is_live());
        let stray: BTreeSet<_> = own.map(|vm| &vm.key.name).filter(|name| !is_live(name)).collect();
        let reported = &self.state.services.get(&self.service)?.unknown_machines;
        let is_settled = stray.iter().copied().eq(reported)
            && stray.iter().all(|name| self.ledger.forgotten.contains(*name));
        let what = || format!("VMs without a machine: {stray:?}; reported: {reported:?}");
        (!is_settled).then(|| ("no_vm_leaked", what()))
    }

    /// Checks the settled cluster.
    pub(super) fn check_end(&mut self) {
        self.check_state();
        self.check_costs();
        if self.cloud.vms.iter().any(|vm| vm.cluster != self.cluster && !vm.is_on()) {
            self.break_rule("only_own_deleted", "a VM of the other cluster is gone".into());
        }
        let state = self.state.clone();
        for (id, job) in state.jobs.iter() {
            let is_cancelled = job.state == JobState::Cancelled && self.ledger.may_cancel;
            if job.state != JobState::Succeeded && !is_cancelled {
                self.break_rule("every_job_finishes", format!("job {id} is {:?}", job.state));
            }
            let tries = job.tasks.iter().map(|(_, status)| status.tries);
            let used: u16 = tries.map(|tries| tries.infra + tries.user).sum();
            if used > 0 && !self.ledger.harmed_jobs.contains(&id) {
                self.break_rule("reclaim_is_free", format!("job {id} has used {used} retries"));
            }
        }
        for (_, service) in state.services.iter() {
            service.unknown_machines.iter().for_each(|_| self.count("unknown_vm_reported"));
        }
        *self.counts.entry("simulated_minutes").or_default() += self.now_ms / MINUTE;
    }

    fn vms_named(&self, name: &str) -> impl Iterator<Item = &Vm> {
        self.cloud.vms.iter().filter(move |vm| *vm.key.name == *name)
    }

    /// Records the jobs that hold a harmed or partitioned VM now.
    pub(super) fn note_harmed_jobs(&mut self) {
        let is_partitioned = self.now_ms < self.partition_until_ms;
        for (at, vm) in self.cloud.vms.iter().enumerate() {
            let node = vm.guest.node.and_then(|node| self.state.nodes.get(node));
            if let Some(node) =
                node.filter(|_| is_partitioned || self.ledger.harmed_vms.contains(&at))
            {
                let jobs = node.allocations.iter().map(|(id, ())| self.state.allocations[*id].job);
                self.ledger.harmed_jobs.extend(jobs);
            }
        }
    }

    /// Whether a machine's VM runs or is about to, and the cloud has not announced its end.
    fn is_billed(&self, machine: &Machine) -> bool {
        let runs = |vm: &Vm| vm.is_on() && vm.guest.node.is_some() && vm.guest.reclaim_ms.is_none();
        let is_node = |vm: &&Vm| vm.guest.node == machine.node;
        machine.phase <= MachinePhase::Booting
            || self.vms_named(&machine.name).filter(is_node).any(runs)
    }

    fn check_max(&mut self, pool: PoolId, machines: usize) {
        let max = self.state.managed_pools.get(&pool).map_or(0, |pool| pool.settings.max);
        if machines > max as usize {
            self.break_rule("max_respected", format!("{machines} machines, at most {max}"));
        }
    }

    /// Checks the leader's decision to delete a machine.
    fn check_deletion(&mut self, id: MachineId) {
        let Some(machine) = self.state.machines.get(&id).cloned() else { return };
        let Some(node) = machine.node else { return };
        let vm = self.vms_named(&machine.name).find(|vm| vm.guest.node == Some(node) && vm.is_on());
        let Some(guest) = vm.map(|vm| &vm.guest).filter(|it| it.reclaim_ms.is_none()) else {
            return;
        };
        let is_unreachable = self.state.nodes[node].state != NodeState::Up;
        let is_lost = guest.has_only_copy && !(is_unreachable && machine.reboots > 0);
        let staying = self.state.machines_of(machine.pool).filter(|(_, it)| {
            it.phase < MachinePhase::Deleting
                && it.node.is_some_and(|node| self.state.nodes[node].state != NodeState::Up)
        });
        let unreachable = staying.count();
        let is_cut_off = self.now_ms < self.partition_until_ms
            && machine.phase == MachinePhase::Joined
            && machine.ready_ms.is_some()
            && is_unreachable
            && unreachable == self.state.nodes.len()
            && self.state.nodes.len() >= 2;
        if is_lost {
            self.break_rule("results_kept", format!("{} holds an only copy", machine.name));
        } else if is_cut_off {
            self.break_rule("partition_survived", format!("{} is deleted", machine.name));
        }
    }

    fn check_observation(&mut self, before: &State, observation: &Observation) {
        if let Observation::Created(name) = observation {
            let was_requested = before
                .machine_named(name)
                .is_some_and(|(_, it)| it.phase == MachinePhase::Requested);
            let vms = self.cloud.vms.iter_mut().filter(|vm| vm.key.name == *name);
            vms.for_each(|vm| vm.is_acknowledged |= was_requested);
        }
        let (Observation::Stopped { machine: name, .. } | Observation::Deleted(name)) = observation
        else {
            return;
        };
        let (Some((_, old)), Some((_, new))) =
            (before.machine_named(name), self.state.machine_named(name))
        else {
            return;
        };
        let is_its_vm = |vm: &&Vm| match old.node {
            Some(node) => vm.guest.node == Some(node),
            None => vm.is_acknowledged,
        };
        if old.phase != new.phase && self.vms_named(name).filter(is_its_vm).any(Vm::is_on) {
            self.break_rule("dead_is_off", format!("{observation:?}, but the VM runs"));
        }
    }

    fn check_state(&mut self) {
        if let Some(violation) = self.state.check().first() {
            self.break_rule("state_check", format!("{violation:?}"));
        }
    }
}

fn removal_name(reason: &Reason) -> &'static str {
    match reason {
        Reason::Idle => "removed_idle",
        Reason::Resized => "removed_resized",
        Reason::Operator => "removed_by_operator",
        Reason::OrderIncomplete => "removed_order_incomplete",
        Reason::CreateFailed(_) => "removed_create_failed",
        Reason::NotJoined => "removed_not_joined",
        Reason::SetupFailed => "removed_setup_failed",
        Reason::Unhealthy => "removed_unhealthy",
        Reason::Unreachable => "removed_unreachable",
        Reason::Reclaimed => "removed_reclaimed",
        Reason::Stopped => "removed_stopped",
        Reason::KeptTooLong => "removed_kept_too_long",
    }
}
