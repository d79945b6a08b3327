//! Models of the agents inside the VMs, and of the failure detector. Both read the replicated state
//! directly instead of exchanging messages.

use super::leader::join_token_of;
use super::persistent_faults::PersistentFault;
use super::scenario::{MINUTE_MS, SECOND_MS, VM_AMOUNTS};
use super::world::{Event, World};
use crate::rng::hash_words;
use std::collections::BTreeMap;
use yard_common::condition::ConditionKind;
use yard_common::gpu::GpuDevice;
use yard_common::id::{BootId, NodeId, Sequence};
use yard_common::state::{AssignmentState, NodeState};
use yard_common::{Bytes, ExitCause};
use yard_core::agent::{AssignmentId, DesiredAssignment, DesiredPhase, Exit, Report, ReportKind};
use yard_core::command::{
    Actor, Command, Condition, Inventory, NodeCommand, NodeReportBatch, Reply, SetupReport,
    SetupStage,
};
use yard_core::lease::MarkLost;
use yard_core::notice::{NoticeKind, NoticeReport};
use yard_core::provision::{EvacuationResult, MachinePhase, UnsavedData};

/// The GPU model in the runs whose VMs have a GPU.
pub(super) const GPU_MODEL: &str = "h100";

/// A defect that keeps a VM from running jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    Hangs,
    FailsSetup,
    Unhealthy,
}

/// The guest system of a VM: its agent, its ranks and its disk.
#[derive(Default)]
pub(super) struct Guest {
    /// The node named in the agent's certificate. A restore may have removed it from the state.
    pub(super) node: Option<NodeId>,
    pub(super) defect: Option<Defect>,
    /// Whether the VM holds the only copy of a job's outputs.
    pub(super) has_unsaved_outputs: bool,
    /// When the cloud will reclaim the VM, if it has sent a notice.
    pub(super) reclaim_at_ms: Option<u64>,
    pub(super) has_gpus: bool,
    defect_survives_reboot: bool,
    reboot_count: u32,
    /// When the agent starts in the current boot; `u64::MAX` if it never does.
    agent_starts_at_ms: u64,
    /// When the failure detector marks the node `Lost`.
    mark_lost_at_ms: Option<u64>,
    /// When the ranks of each running assignment exit.
    exits_at_ms: BTreeMap<AssignmentId, u64>,
    /// The evacuation in progress: its sequence number, which identifies the drain that requested
    /// it, and its finish time.
    pending_evacuation: Option<(u32, u64)>,
    finished_evacuation: Option<EvacuationResult>,
}

impl Guest {
    pub(super) fn booting(agent_starts_at_ms: u64) -> Guest {
        Guest { agent_starts_at_ms, ..Guest::default() }
    }

    /// Whether ranks run on the VM. Ranks on a hung VM do no work, so they do not count.
    pub(super) fn is_running_job(&self) -> bool {
        !self.exits_at_ms.is_empty() && self.defect != Some(Defect::Hangs)
    }

    pub(super) fn set_defect(&mut self, defect: Defect, survives_reboot: bool) {
        self.defect = Some(defect);
        self.defect_survives_reboot = survives_reboot;
    }
}

impl World {
    /// Schedules a step of all agents after `delay_ms`, unless an earlier one is scheduled. The
    /// earlier step suffices, since each step schedules the next one that it needs.
    pub(super) fn wake_agents(&mut self, delay_ms: u64) {
        let at_ms = self.now_ms.saturating_add(delay_ms);
        if self.agents_wake_at_ms.is_none_or(|scheduled_at_ms| at_ms < scheduled_at_ms) {
            self.agents_wake_at_ms = Some(at_ms);
            self.schedule_after(delay_ms, Event::StepAgents);
        }
    }

    pub(super) fn step_agents(&mut self) {
        let is_due = self.agents_wake_at_ms.take_if(|at_ms| *at_ms == self.now_ms).is_some();
        if !is_due || !self.leader.is_up {
            return;
        }
        for vm_index in 0..self.cloud.vms.len() {
            let is_reachable = self.is_reachable_or_wake_later(vm_index);
            match self.cloud.vms[vm_index].guest.node {
                None if is_reachable => self.try_join(vm_index),
                Some(node) if self.state.nodes.get(node).is_some() => {
                    if is_reachable {
                        self.step_agent(vm_index, node)
                    } else {
                        self.detect_failure(vm_index, node)
                    }
                }
                None | Some(_) => (),
            }
        }
    }

    pub(super) fn reboot_guest(&mut self, vm_index: usize) {
        self.record_vm_fault(vm_index);
        let boot_duration_ms = self.rng.between(20 * SECOND_MS, 2 * MINUTE_MS);
        let guest = &mut self.cloud.vms[vm_index].guest;
        guest.defect = guest.defect.filter(|_| guest.defect_survives_reboot);
        if guest.agent_starts_at_ms != u64::MAX {
            guest.reboot_count += 1;
            guest.agent_starts_at_ms = self.now_ms + boot_duration_ms;
        }
        guest.pending_evacuation = None;
        guest.finished_evacuation = None;
        guest.exits_at_ms.clear();
        self.wake_agents(SECOND_MS);
    }

    /// Returns whether `at_ms` has been reached. If not, schedules a step of the agents for then.
    fn has_reached_or_wake_at(&mut self, at_ms: u64) -> bool {
        if self.now_ms < at_ms && at_ms != u64::MAX {
            self.wake_agents(at_ms - self.now_ms);
        }
        self.now_ms >= at_ms
    }

    /// Returns whether the VM's agent can reach the leader now. If the agent is still booting or
    /// partitioned, schedules a step of the agents for when it becomes reachable.
    fn is_reachable_or_wake_later(&mut self, vm_index: usize) -> bool {
        let vm = &self.cloud.vms[vm_index];
        let reachable_at_ms = vm.guest.agent_starts_at_ms.max(self.partition_ends_at_ms);
        vm.is_running()
            && vm.guest.defect != Some(Defect::Hangs)
            && self.has_reached_or_wake_at(reachable_at_ms)
    }

    fn try_join(&mut self, vm_index: usize) {
        let name = self.cloud.vms[vm_index].vm_ref.name.to_string();
        let (token, secret_sha256) = join_token_of(&name);
        // A real agent retries a refused join. This one sends its join only once it would succeed.
        if self.state.machine_to_join(&name, token, &secret_sha256).is_none() {
            return;
        }
        let inventory = Inventory { capabilities: None, ..self.inventory(vm_index) };
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        // The agent has no certificate yet, so it acts as the bearer of its join token.
        match self.apply(Actor::TokenBearer, &Command::Node(join)) {
            Ok(Reply::Node { node, .. }) => {
                // A second join replaces the certificate of the first.
                let previous_vms =
                    self.cloud.vms.iter_mut().filter(|vm| vm.guest.node == Some(node));
                previous_vms.for_each(|vm| vm.guest.node = None);
                self.cloud.vms[vm_index].guest.node = Some(node);
            }
            reply => self.record_violation("commands_accepted", format!("join failed: {reply:?}")),
        }
    }

    /// Marks an unreachable node `Suspect`, and `Lost` after a random delay.
    fn detect_failure(&mut self, vm_index: usize, node_id: NodeId) {
        let node = &self.state.nodes[node_id];
        let lease = node.lease;
        let node_state = node.state;
        if node_state == NodeState::Up {
            self.apply_expecting_success(
                Actor::Leader,
                &Command::Node(NodeCommand::MarkSuspect { node: node_id, lease }),
            );
            // The arbiters and the eviction limit can delay marking the node `Lost` for a long
            // time.
            let delay_ms =
                self.rng.pick(&[2 * SECOND_MS, 2 * SECOND_MS, MINUTE_MS, 120 * MINUTE_MS]);
            self.cloud.vms[vm_index].guest.mark_lost_at_ms = Some(self.now_ms + delay_ms);
        } else if node_state == NodeState::Suspect
            && self
                .has_reached_or_wake_at(self.cloud.vms[vm_index].guest.mark_lost_at_ms.unwrap_or(0))
        {
            let mark_lost = MarkLost { node: node_id, lease, membership: self.state.membership.id };
            self.apply_expecting_success(
                Actor::Leader,
                &Command::Node(NodeCommand::MarkLost(mark_lost)),
            );
        }
    }

    /// Applies at most one command for a reachable agent. In order of priority, the command marks
    /// the node reachable again, updates its inventory, records a cloud's notice, or reports the
    /// status of its assignments.
    fn step_agent(&mut self, vm_index: usize, node_id: NodeId) {
        let node = &self.state.nodes[node_id];
        let machine = self.state.machine_of(node);
        if node.state != NodeState::Up {
            let reachable_again = NodeCommand::MarkReachable { node: node_id, lease: node.lease };
            // The state may refuse the node of a machine that is being deleted.
            if machine.is_some_and(|machine| machine.phase < MachinePhase::Deleting) {
                self.apply_expecting_success(Actor::Leader, &Command::Node(reachable_again));
            }
            return;
        }
        let idle_draining_machine =
            machine.filter(|machine| machine.phase == MachinePhase::Draining && node.is_idle());
        let evacuation_number = idle_draining_machine.map(|machine| machine.evacuation_number);
        let has_reclaim_notice = node.cloud_reclaim_at_ms().is_some();
        let needs_at_risk_notice =
            self.has_persistent_fault(PersistentFault::AtRisk) && node.notice.is_none();
        self.evacuate(vm_index, evacuation_number);
        let inventory = self.inventory(vm_index);
        if *self.state.nodes[node_id].inventory != inventory {
            let update = NodeCommand::UpdateInventory { node: node_id, inventory };
            return self.apply_expecting_success(Actor::Node(node_id), &Command::Node(update));
        }
        if let Some(reclaim_at_ms) =
            self.cloud.vms[vm_index].guest.reclaim_at_ms.filter(|_| !has_reclaim_notice)
        {
            let reclaim_in_ms = reclaim_at_ms.saturating_sub(self.now_ms);
            let notice_report = NoticeReport {
                // Announces that the VM will be deleted.
                kind: NoticeKind::Gone,
                name: "spot".into(),
                starts_in_ms: reclaim_in_ms,
                drain_lead_ms: reclaim_in_ms,
            };
            let notice = NodeCommand::SetNotice { node: node_id, notice: Some(notice_report) };
            return self.apply_expecting_success(Actor::Node(node_id), &Command::Node(notice));
        }
        if needs_at_risk_notice {
            let name = "rebalance recommendation".into();
            let notice_report = Some(NoticeReport {
                kind: NoticeKind::AtRisk,
                name,
                starts_in_ms: 0,
                drain_lead_ms: 0,
            });
            return self.apply_expecting_success(
                Actor::Node(node_id),
                &Command::Node(NodeCommand::SetNotice { node: node_id, notice: notice_report }),
            );
        }
        let assignments = self.state.desired_set(node_id).map(|desired| desired.assignments);
        let mut reports = Vec::new();
        for assignment in assignments.unwrap_or_default() {
            if let Some(kind) = self.advance_assignment(vm_index, node_id, &assignment) {
                let sequence = Sequence(
                    self.state.nodes[node_id].last_report_sequence.0 + 1 + reports.len() as u64,
                );
                reports.push(Report { sequence, assignment: assignment.id, kind });
            }
        }
        if !reports.is_empty() {
            self.apply_expecting_success(
                Actor::Node(node_id),
                &Command::Report(NodeReportBatch { node: node_id, reports }),
            );
        }
    }

    /// Advances the evacuation of a node's outputs. When it has finished, stores the result for the
    /// node's next inventory. `evacuation_number` is `None` unless the node is draining and idle.
    fn evacuate(&mut self, vm_index: usize, evacuation_number: Option<u32>) {
        let guest = &mut self.cloud.vms[vm_index].guest;
        let is_evacuated = |evacuation_number: &u32| {
            guest
                .finished_evacuation
                .as_ref()
                .is_some_and(|evacuation| evacuation.number == *evacuation_number)
        };
        let Some(evacuation_number) =
            evacuation_number.filter(|evacuation_number| !is_evacuated(evacuation_number))
        else {
            return;
        };
        let done_at_ms = match guest.pending_evacuation {
            Some((pending_number, done_at_ms)) if pending_number == evacuation_number => done_at_ms,
            Some(_) | None => self.now_ms + self.rng.log_uniform(100, 3 * MINUTE_MS),
        };
        guest.pending_evacuation = Some((evacuation_number, done_at_ms));
        if self.has_reached_or_wake_at(done_at_ms) {
            let guest = &mut self.cloud.vms[vm_index].guest;
            // The evacuation saves the outputs, unless the coordinators' disks are full.
            let are_disks_full = self.now_ms < self.disk_full_ends_at_ms;
            guest.has_unsaved_outputs &= are_disks_full;
            let unsaved = || UnsavedData { bytes: 1, jobs: Vec::new(), reason: "no space".into() };
            guest.finished_evacuation = Some(EvacuationResult {
                number: evacuation_number,
                unsaved_data: guest.has_unsaved_outputs.then(unsaved),
            });
            guest.pending_evacuation = None;
            if guest.has_unsaved_outputs {
                self.count_coverage("results_unsaved");
            }
        }
    }

    /// Advances an assignment by one step, and returns the report about that step, if there is one.
    fn advance_assignment(
        &mut self,
        vm_index: usize,
        node: NodeId,
        desired: &DesiredAssignment,
    ) -> Option<ReportKind> {
        let allocation = self.state.allocations.get(desired.id.allocation);
        let assignment = allocation.and_then(|allocation| {
            allocation.assignments.iter().find(|assignment| assignment.node == node)
        });
        // A link is a range of consecutive tasks in the assignment's chain. This model treats the
        // first link as a single run: one exit report covers all of its tasks.
        let link = *desired.chain.0.first()?;
        let exit_report =
            |cause| ReportKind::Exited(vec![Exit { link, cause, actual_status: None, rank: None }]);
        let guest = &mut self.cloud.vms[vm_index].guest;
        match (
            assignment.map_or(AssignmentState::Gone, |assignment| assignment.state),
            desired.phase,
        ) {
            (AssignmentState::Exited | AssignmentState::Gone | AssignmentState::Reaped, _) => {
                guest.exits_at_ms.remove(&desired.id);
                Some(ReportKind::Reaped)
            }
            (AssignmentState::Running, DesiredPhase::Stop { cause, .. }) => {
                Some(exit_report(cause))
            }
            (AssignmentState::Running, _) => {
                let exit_at_ms = *guest.exits_at_ms.get(&desired.id)?;
                self.has_reached_or_wake_at(exit_at_ms).then(|| {
                    self.record_task_finished(vm_index);
                    exit_report(ExitCause::Exited(0))
                })
            }
            (_, DesiredPhase::Stop { .. }) => Some(ReportKind::Recalled(desired.chain.clone())),
            (_, _) if desired.startable_task_count == 0 => {
                Some(ReportKind::Recalled(desired.chain.clone()))
            }
            (AssignmentState::Preparing, DesiredPhase::Prepare) => Some(ReportKind::Ready),
            (AssignmentState::Ready, DesiredPhase::Prepare) => None,
            (_, DesiredPhase::Start | DesiredPhase::Run) => {
                let run_duration_ms =
                    5 * SECOND_MS + hash_words(&[self.seed, desired.job.0]) % (10 * MINUTE_MS);
                guest.exits_at_ms.insert(desired.id, self.now_ms + run_duration_ms);
                guest.has_unsaved_outputs = true;
                guest.pending_evacuation = None;
                guest.finished_evacuation = None;
                Some(ReportKind::Started(desired.chain.clone()))
            }
        }
    }

    fn inventory(&self, vm_index: usize) -> Inventory {
        let name = &self.cloud.vms[vm_index].vm_ref.name;
        let guest = &self.cloud.vms[vm_index].guest;
        let pool = guest.node.and_then(|node| self.state.nodes.get(node)).map(|node| node.pool);
        let setup_id = pool.map(|pool| self.state.pools[pool].setup_id).filter(|id| id.has_setup());
        let has_setup_failed = guest.defect == Some(Defect::FailsSetup);
        let stage = if has_setup_failed { SetupStage::Failed } else { SetupStage::Done };
        let failed_check = || Condition {
            kind: ConditionKind::CheckFailed,
            device_index: None,
            since_wall_ms: 0,
            reason: "simulated".into(),
            persists_until_reboot: false,
        };
        let gpu = || GpuDevice {
            uuid: name.to_string(),
            model: GPU_MODEL.into(),
            memory: Bytes(80 << 30),
            mig: None,
            healthy: true,
        };
        let is_unhealthy = guest.defect == Some(Defect::Unhealthy);
        Inventory {
            boot_id: BootId::from_u128(
                ((vm_index as u128) << 32) + u128::from(guest.reboot_count) + 1,
            ),
            amounts: VM_AMOUNTS,
            devices: guest.has_gpus.then(gpu).into_iter().collect(),
            labels: Vec::new(),
            address: name.to_string(),
            version: "1".into(),
            conditions: is_unhealthy.then(failed_check).into_iter().collect(),
            completed_health_check_number: guest
                .node
                .and_then(|id| self.state.nodes.get(id))
                .map_or(0, |node| node.requested_health_check_number),
            setup: setup_id.map(|id| SetupReport { id, stage, since_wall_ms: 0 }),
            path_results: None,
            capabilities: Some(Box::default()),
            evacuation: guest.finished_evacuation.clone(),
        }
    }
}
