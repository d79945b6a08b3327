//! Models of the agents inside the VMs, and of the failure detector. Both read the replicated state
//! directly instead of exchanging messages.

use super::leader::token_of;
use super::scenario::{AMOUNTS, MINUTE, SECOND};
use super::trouble::Trouble;
use super::world::{Event, World};
use crate::rng::mix;
use std::collections::BTreeMap;
use yard_common::condition::ConditionKind;
use yard_common::gpu::GpuDevice;
use yard_common::id::{BootId, NodeId, Sequence};
use yard_common::state::{AssignmentState, NodeState};
use yard_common::{Bytes, ExitCause};
use yard_core::agent::{AssignmentId, DesiredAssignment, DesiredPhase, Exit, Report, ReportKind};
use yard_core::command::{
    Actor, Command, Condition, Inventory, NodeCommand, NodeReport, Reply, SetupReport, SetupStage,
};
use yard_core::lease::Lost;
use yard_core::notice::{NoticeKind, NoticePlan};
use yard_core::provision::{Evacuation, MachinePhase, Unsaved};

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
    pub(super) has_only_copy: bool,
    /// When the cloud will reclaim the VM, if it has sent a notice.
    pub(super) reclaim_ms: Option<u64>,
    pub(super) has_gpus: bool,
    survives_reboot: bool,
    boots: u32,
    /// When the agent starts in the current boot; `u64::MAX` if it never does.
    up_ms: u64,
    /// When the failure detector marks the node `Lost`.
    lost_ms: Option<u64>,
    /// When the ranks of each running assignment exit.
    exits_ms: BTreeMap<AssignmentId, u64>,
    /// The evacuation in progress: the number of the drain that requested it, and its finish time.
    copying: Option<(u32, u64)>,
    evacuation: Option<Evacuation>,
}

impl Guest {
    pub(super) fn booting(agent_starts_at_ms: u64) -> Guest {
        Guest { up_ms: agent_starts_at_ms, ..Guest::default() }
    }

    /// Whether ranks run on the VM. Ranks on a hung VM do no work, so they do not count.
    pub(super) fn runs_job(&self) -> bool {
        !self.exits_ms.is_empty() && self.defect != Some(Defect::Hangs)
    }

    pub(super) fn set_defect(&mut self, defect: Defect, survives_reboot: bool) {
        self.defect = Some(defect);
        self.survives_reboot = survives_reboot;
    }
}

impl World {
    /// Schedules a step of all agents after `delay_ms`, unless an earlier one is scheduled. That is
    /// enough, since each step schedules the next one that it needs.
    pub(super) fn wake_agents(&mut self, delay_ms: u64) {
        let at_ms = self.now_ms.saturating_add(delay_ms);
        if self.agents_ms.is_none_or(|scheduled_at_ms| at_ms < scheduled_at_ms) {
            self.agents_ms = Some(at_ms);
            self.after(delay_ms, Event::Agents);
        }
    }

    pub(super) fn run_agents(&mut self) {
        let is_due = self.agents_ms.take_if(|at_ms| *at_ms == self.now_ms).is_some();
        if !is_due || !self.leader.is_up {
            return;
        }
        for vm_index in 0..self.cloud.vms.len() {
            let is_reachable = self.is_reachable(vm_index);
            match self.cloud.vms[vm_index].guest.node {
                None if is_reachable => self.join(vm_index),
                Some(node) if self.state.nodes.get(node).is_some() => {
                    if is_reachable {
                        self.run_agent(vm_index, node)
                    } else {
                        self.detect_failure(vm_index, node)
                    }
                }
                None | Some(_) => (),
            }
        }
    }

    pub(super) fn reboot_guest(&mut self, vm_index: usize) {
        self.note_harm(vm_index);
        let boot_duration_ms = self.rng.between(20 * SECOND, 2 * MINUTE);
        let guest = &mut self.cloud.vms[vm_index].guest;
        guest.defect = guest.defect.filter(|_| guest.survives_reboot);
        if guest.up_ms != u64::MAX {
            guest.boots += 1;
            guest.up_ms = self.now_ms + boot_duration_ms;
        }
        guest.copying = None;
        guest.evacuation = None;
        guest.exits_ms.clear();
        self.wake_agents(SECOND);
    }

    /// Returns whether `at_ms` has been reached. If not, schedules a step of the agents for then.
    fn has_come(&mut self, at_ms: u64) -> bool {
        if self.now_ms < at_ms && at_ms != u64::MAX {
            self.wake_agents(at_ms - self.now_ms);
        }
        self.now_ms >= at_ms
    }

    /// Returns whether the VM's agent can reach the leader now. If the agent is still booting or
    /// partitioned, schedules a step of the agents for the end of that.
    fn is_reachable(&mut self, vm_index: usize) -> bool {
        let vm = &self.cloud.vms[vm_index];
        let reachable_at_ms = vm.guest.up_ms.max(self.partition_until_ms);
        vm.is_on() && vm.guest.defect != Some(Defect::Hangs) && self.has_come(reachable_at_ms)
    }

    fn join(&mut self, vm_index: usize) {
        let name = self.cloud.vms[vm_index].key.name.to_string();
        let (token, secret_sha256) = token_of(&name);
        // A real agent retries a refused join. This one waits until it can succeed.
        if self.state.machine_to_join(&name, token, &secret_sha256).is_none() {
            return;
        }
        let inventory = Inventory { capabilities: None, ..self.inventory(vm_index) };
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        match self.apply(Actor::Bearer, &Command::Node(join)) {
            Ok(Reply::Node { node, .. }) => {
                // A second join replaces the certificate of the first.
                let previous_vms =
                    self.cloud.vms.iter_mut().filter(|vm| vm.guest.node == Some(node));
                previous_vms.for_each(|vm| vm.guest.node = None);
                self.cloud.vms[vm_index].guest.node = Some(node);
            }
            reply => self.break_rule("commands_accepted", format!("a join: {reply:?}")),
        }
    }

    /// Marks an unreachable node `Suspect`, and `Lost` after a random delay.
    fn detect_failure(&mut self, vm_index: usize, node_id: NodeId) {
        let node = &self.state.nodes[node_id];
        let lease = node.lease;
        let node_state = node.state;
        if node_state == NodeState::Up {
            self.must(Actor::Leader, &Command::Node(NodeCommand::Suspect { node: node_id, lease }));
            // The arbiters and the eviction limit can delay marking the node `Lost` for a long
            // time.
            let delay_ms = self.rng.pick(&[2 * SECOND, 2 * SECOND, MINUTE, 120 * MINUTE]);
            self.cloud.vms[vm_index].guest.lost_ms = Some(self.now_ms + delay_ms);
        } else if node_state == NodeState::Suspect
            && self.has_come(self.cloud.vms[vm_index].guest.lost_ms.unwrap_or(0))
        {
            let lost = Lost { node: node_id, lease, membership: self.state.membership.id };
            self.must(Actor::Leader, &Command::Node(NodeCommand::Lost(lost)));
        }
    }

    /// Lets a reachable agent send its next command: its return, a changed inventory, a notice, or
    /// reports about its assignments.
    fn run_agent(&mut self, vm_index: usize, node_id: NodeId) {
        let node = &self.state.nodes[node_id];
        let machine = self.state.machine_of(node);
        if node.state != NodeState::Up {
            let returned = NodeCommand::Returned { node: node_id, lease: node.lease };
            // The state may refuse the node of a machine that is being deleted.
            if machine.is_some_and(|machine| machine.phase < MachinePhase::Deleting) {
                self.must(Actor::Leader, &Command::Node(returned));
            }
            return;
        }
        let drained_machine =
            machine.filter(|machine| machine.phase == MachinePhase::Draining && node.is_idle());
        let drain_number = drained_machine.map(|machine| machine.drains);
        let has_reclaim_notice = node.taken_ms().is_some();
        let needs_at_risk_notice = self.has_trouble(Trouble::AtRisk) && node.notice.is_none();
        self.evacuate(vm_index, drain_number);
        let inventory = self.inventory(vm_index);
        if *self.state.nodes[node_id].facts != inventory {
            let update = NodeCommand::Update { node: node_id, inventory };
            return self.must(Actor::Node(node_id), &Command::Node(update));
        }
        if let Some(reclaim_at_ms) =
            self.cloud.vms[vm_index].guest.reclaim_ms.filter(|_| !has_reclaim_notice)
        {
            let in_ms = reclaim_at_ms.saturating_sub(self.now_ms);
            let notice_report =
                NoticePlan { kind: NoticeKind::Gone, name: "spot".into(), in_ms, lead_ms: in_ms };
            let notice = NodeCommand::Notice { node: node_id, plan: Some(notice_report) };
            return self.must(Actor::Node(node_id), &Command::Node(notice));
        }
        if needs_at_risk_notice {
            let name = "rebalance recommendation".into();
            let notice_report =
                Some(NoticePlan { kind: NoticeKind::AtRisk, name, in_ms: 0, lead_ms: 0 });
            return self.must(
                Actor::Node(node_id),
                &Command::Node(NodeCommand::Notice { node: node_id, plan: notice_report }),
            );
        }
        let assignments = self.state.desired(node_id).map(|desired| desired.assignments);
        let mut reports = Vec::new();
        for assignment in assignments.unwrap_or_default() {
            if let Some(kind) = self.advance(vm_index, node_id, &assignment) {
                let sequence =
                    Sequence(self.state.nodes[node_id].reported.0 + 1 + reports.len() as u64);
                reports.push(Report { sequence, assignment: assignment.id, what: kind });
            }
        }
        if !reports.is_empty() {
            self.must(
                Actor::Node(node_id),
                &Command::Report(NodeReport { node: node_id, reports }),
            );
        }
    }

    /// Evacuates the outputs of a drained node. When that has finished, stores the result for the
    /// node's next inventory.
    fn evacuate(&mut self, vm_index: usize, drain_number: Option<u32>) {
        let guest = &mut self.cloud.vms[vm_index].guest;
        let is_evacuated = |drain_number: &u32| {
            guest.evacuation.as_ref().is_some_and(|evacuation| evacuation.drain == *drain_number)
        };
        let Some(drain_number) = drain_number.filter(|drain_number| !is_evacuated(drain_number))
        else {
            return;
        };
        let done_at_ms = match guest.copying {
            Some((pending_drain, done_at_ms)) if pending_drain == drain_number => done_at_ms,
            Some(_) | None => self.now_ms + self.rng.magnitude(100, 3 * MINUTE),
        };
        guest.copying = Some((drain_number, done_at_ms));
        if self.has_come(done_at_ms) {
            let guest = &mut self.cloud.vms[vm_index].guest;
            // The evacuation fails only while the coordinators' disks are full.
            guest.has_only_copy &= self.now_ms < self.full_until_ms;
            let unsaved = || Unsaved { bytes: 1, jobs: Vec::new(), why: "no space".into() };
            guest.evacuation = Some(Evacuation {
                drain: drain_number,
                unsaved: guest.has_only_copy.then(unsaved),
            });
            guest.copying = None;
            if guest.has_only_copy {
                self.count("results_unsaved");
            }
        }
    }

    /// Advances an assignment by one step, and returns the report about that step, if there is one.
    fn advance(
        &mut self,
        vm_index: usize,
        node: NodeId,
        desired: &DesiredAssignment,
    ) -> Option<ReportKind> {
        let allocation = self.state.allocations.get(desired.id.allocation);
        let assignment = allocation.and_then(|allocation| {
            allocation.shares.iter().find(|assignment| assignment.node == node)
        });
        let link = *desired.chain.0.first()?;
        let exited =
            |cause| ReportKind::Exited(vec![Exit { link, cause, status: None, rank: None }]);
        let guest = &mut self.cloud.vms[vm_index].guest;
        match (
            assignment.map_or(AssignmentState::Gone, |assignment| assignment.state),
            desired.phase,
        ) {
            (AssignmentState::Exited | AssignmentState::Gone | AssignmentState::Reaped, _) => {
                guest.exits_ms.remove(&desired.id);
                Some(ReportKind::Reaped)
            }
            (AssignmentState::Running, DesiredPhase::Stop { cause, .. }) => Some(exited(cause)),
            (AssignmentState::Running, _) => {
                let exit_at_ms = *guest.exits_ms.get(&desired.id)?;
                self.has_come(exit_at_ms).then(|| {
                    self.note_progress(vm_index);
                    exited(ExitCause::Exited(0))
                })
            }
            (_, DesiredPhase::Stop { .. }) => Some(ReportKind::Recalled(desired.chain.clone())),
            (_, _) if desired.keep == 0 => Some(ReportKind::Recalled(desired.chain.clone())),
            (AssignmentState::Preparing, DesiredPhase::Prepare) => Some(ReportKind::Ready),
            (AssignmentState::Ready, DesiredPhase::Prepare) => None,
            (_, DesiredPhase::Start | DesiredPhase::Run) => {
                let run_duration_ms = 5 * SECOND + mix(&[self.seed, desired.job.0]) % (10 * MINUTE);
                guest.exits_ms.insert(desired.id, self.now_ms + run_duration_ms);
                guest.has_only_copy = true;
                guest.copying = None;
                guest.evacuation = None;
                Some(ReportKind::Started(desired.chain.clone()))
            }
        }
    }

    fn inventory(&self, vm_index: usize) -> Inventory {
        let name = &self.cloud.vms[vm_index].key.name;
        let guest = &self.cloud.vms[vm_index].guest;
        let pool = guest.node.and_then(|node| self.state.nodes.get(node)).map(|node| node.pool);
        let setup_id = pool.map(|pool| self.state.pools[pool].setup_id).filter(|id| id.is_some());
        let has_setup_failed = guest.defect == Some(Defect::FailsSetup);
        let stage = if has_setup_failed { SetupStage::Failed } else { SetupStage::Done };
        let failed_check = || Condition {
            kind: ConditionKind::CheckFailed,
            device: None,
            since_wall_ms: 0,
            why: "simulated".into(),
            until_boot: false,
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
            boot: BootId::from_u128(((vm_index as u128) << 32) + u128::from(guest.boots) + 1),
            amounts: AMOUNTS,
            devices: guest.has_gpus.then(gpu).into_iter().collect(),
            labels: Vec::new(),
            address: name.to_string(),
            version: "1".into(),
            conditions: is_unhealthy.then(failed_check).into_iter().collect(),
            checked: guest
                .node
                .and_then(|id| self.state.nodes.get(id))
                .map_or(0, |node| node.check),
            setup: setup_id.map(|id| SetupReport { id, stage, since_wall_ms: 0 }),
            looked: None,
            capabilities: Some(Box::default()),
            evacuation: guest.evacuation.clone(),
        }
    }
}
