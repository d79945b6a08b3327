//! What runs inside the VMs, and the failure detector. Both read the state directly.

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

/// The model of the one GPU that VMs have in schedules with GPUs.
pub(super) const GPU_MODEL: &str = "h100";

/// What is wrong with a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    Hangs,
    FailsSetup,
    Unhealthy,
}

/// The inside of a VM.
#[derive(Default)]
pub(super) struct Guest {
    /// The node that its certificate names. A restore may have removed that from the state.
    pub(super) node: Option<NodeId>,
    pub(super) defect: Option<Defect>,
    /// Whether it holds the only copy of a job's results.
    pub(super) has_only_copy: bool,
    /// When the cloud will reclaim it, if that was announced.
    pub(super) reclaim_ms: Option<u64>,
    pub(super) has_gpus: bool,
    survives_reboot: bool,
    boots: u32,
    /// When its agent starts in this boot.
    up_ms: u64,
    /// When the failure detector marks its node as lost.
    lost_ms: Option<u64>,
    /// When its ranks exit.
    exits_ms: BTreeMap<AssignmentId, u64>,
    /// The drain for which it copies its results, and when that is done.
    copying: Option<(u32, u64)>,
    evacuation: Option<Evacuation>,
}

impl Guest {
    pub(super) fn booting(up_ms: u64) -> Guest {
        Guest { up_ms, ..Guest::default() }
    }

    /// Whether ranks run on it. Those of a VM that hangs do no work.
    pub(super) fn runs_job(&self) -> bool {
        !self.exits_ms.is_empty() && self.defect != Some(Defect::Hangs)
    }

    pub(super) fn set_defect(&mut self, defect: Defect, survives_reboot: bool) {
        (self.defect, self.survives_reboot) = (Some(defect), survives_reboot);
    }
}

impl World {
    /// Lets the agents act within a time. Each time they do, they ask for the next one.
    pub(super) fn wake_agents(&mut self, delay_ms: u64) {
        let at_ms = self.now_ms.saturating_add(delay_ms);
        if self.agents_ms.is_none_or(|agents_ms| at_ms < agents_ms) {
            self.agents_ms = Some(at_ms);
            self.after(delay_ms, Event::Agents);
        }
    }

    pub(super) fn run_agents(&mut self) {
        if self.agents_ms.take_if(|at_ms| *at_ms == self.now_ms).is_none() || !self.leader.is_up {
            return;
        }
        for vm in 0..self.cloud.vms.len() {
            let is_reachable = self.is_reachable(vm);
            match self.cloud.vms[vm].guest.node {
                None if is_reachable => self.join(vm),
                Some(node) if self.state.nodes.get(node).is_some() => {
                    if is_reachable {
                        self.run_agent(vm, node)
                    } else {
                        self.detect_failure(vm, node)
                    }
                }
                None | Some(_) => (),
            }
        }
    }

    pub(super) fn reboot_guest(&mut self, vm: usize) {
        self.note_harm(vm);
        let boot_ms = self.rng.between(20 * SECOND, 2 * MINUTE);
        let guest = &mut self.cloud.vms[vm].guest;
        guest.defect = guest.defect.filter(|_| guest.survives_reboot);
        if guest.up_ms != u64::MAX {
            (guest.boots, guest.up_ms) = (guest.boots + 1, self.now_ms + boot_ms);
        }
        (guest.copying, guest.evacuation) = (None, None);
        guest.exits_ms.clear();
        self.wake_agents(SECOND);
    }

    /// Whether a time has come. If not, the agents act then.
    fn has_come(&mut self, at_ms: u64) -> bool {
        if self.now_ms < at_ms && at_ms != u64::MAX {
            self.wake_agents(at_ms - self.now_ms);
        }
        self.now_ms >= at_ms
    }

    fn is_reachable(&mut self, vm: usize) -> bool {
        let vm = &self.cloud.vms[vm];
        let from_ms = vm.guest.up_ms.max(self.partition_until_ms);
        vm.is_on() && vm.guest.defect != Some(Defect::Hangs) && self.has_come(from_ms)
    }

    fn join(&mut self, vm: usize) {
        let name = self.cloud.vms[vm].key.name.to_string();
        let (token, secret_sha256) = token_of(&name);
        // A real agent retries a refused join. This one waits until it can succeed.
        if self.state.machine_to_join(&name, token, &secret_sha256).is_none() {
            return;
        }
        let inventory = Inventory { capabilities: None, ..self.inventory(vm) };
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        match self.apply(Actor::Bearer, &Command::Node(join)) {
            Ok(Reply::Node { node, .. }) => {
                // A second join replaces the certificate of the first.
                let holders = self.cloud.vms.iter_mut().filter(|vm| vm.guest.node == Some(node));
                holders.for_each(|vm| vm.guest.node = None);
                self.cloud.vms[vm].guest.node = Some(node);
            }
            other => self.break_rule("commands_accepted", format!("a join: {other:?}")),
        }
    }

    fn detect_failure(&mut self, vm: usize, id: NodeId) {
        let node = &self.state.nodes[id];
        let lease = node.lease;
        let state = node.state;
        if state == NodeState::Up {
            self.must(Actor::Leader, &Command::Node(NodeCommand::Suspect { node: id, lease }));
            // Arbiters and the eviction limit can delay a loss for long.
            let delay_ms = self.rng.pick(&[2 * SECOND, 2 * SECOND, MINUTE, 120 * MINUTE]);
            self.cloud.vms[vm].guest.lost_ms = Some(self.now_ms + delay_ms);
        } else if state == NodeState::Suspect
            && self.has_come(self.cloud.vms[vm].guest.lost_ms.unwrap_or(0))
        {
            let lost = Lost { node: id, lease, membership: self.state.membership.id };
            self.must(Actor::Leader, &Command::Node(NodeCommand::Lost(lost)));
        }
    }

    fn run_agent(&mut self, vm: usize, id: NodeId) {
        let node = &self.state.nodes[id];
        let machine = self.state.machine_of(node);
        if node.state != NodeState::Up {
            let returned = NodeCommand::Returned { node: id, lease: node.lease };
            // The state may refuse the node of a machine that is being deleted.
            if machine.is_some_and(|machine| machine.phase < MachinePhase::Deleting) {
                self.must(Actor::Leader, &Command::Node(returned));
            }
            return;
        }
        let drained = machine.filter(|it| it.phase == MachinePhase::Draining && node.is_idle());
        let drain = drained.map(|machine| machine.drains);
        let has_notice = node.taken_ms().is_some();
        let lacks_flag = self.has_trouble(Trouble::AtRisk) && node.notice.is_none();
        self.evacuate(vm, drain);
        let inventory = self.inventory(vm);
        if *self.state.nodes[id].facts != inventory {
            let update = NodeCommand::Update { node: id, inventory };
            return self.must(Actor::Node(id), &Command::Node(update));
        }
        if let Some(at_ms) = self.cloud.vms[vm].guest.reclaim_ms.filter(|_| !has_notice) {
            let in_ms = at_ms.saturating_sub(self.now_ms);
            let plan =
                NoticePlan { kind: NoticeKind::Gone, name: "spot".into(), in_ms, lead_ms: in_ms };
            let notice = NodeCommand::Notice { node: id, plan: Some(plan) };
            return self.must(Actor::Node(id), &Command::Node(notice));
        }
        if lacks_flag {
            let name = "rebalance recommendation".into();
            let plan = Some(NoticePlan { kind: NoticeKind::AtRisk, name, in_ms: 0, lead_ms: 0 });
            return self
                .must(Actor::Node(id), &Command::Node(NodeCommand::Notice { node: id, plan }));
        }
        let assignments = self.state.desired(id).map(|desired| desired.assignments);
        let mut reports = Vec::new();
        for assignment in assignments.unwrap_or_default() {
            if let Some(what) = self.advance(vm, id, &assignment) {
                let sequence = Sequence(self.state.nodes[id].reported.0 + 1 + reports.len() as u64);
                reports.push(Report { sequence, assignment: assignment.id, what });
            }
        }
        if !reports.is_empty() {
            self.must(Actor::Node(id), &Command::Report(NodeReport { node: id, reports }));
        }
    }

    /// Copies the results of a drained node, and answers when that is done.
    fn evacuate(&mut self, vm: usize, drain: Option<u32>) {
        let guest = &mut self.cloud.vms[vm].guest;
        let is_answered =
            |drain: &u32| guest.evacuation.as_ref().is_some_and(|it| it.drain == *drain);
        let Some(drain) = drain.filter(|drain| !is_answered(drain)) else { return };
        let done_ms = match guest.copying {
            Some((copying, done_ms)) if copying == drain => done_ms,
            Some(_) | None => self.now_ms + self.rng.magnitude(100, 3 * MINUTE),
        };
        guest.copying = Some((drain, done_ms));
        if self.has_come(done_ms) {
            let guest = &mut self.cloud.vms[vm].guest;
            guest.has_only_copy &= self.now_ms < self.full_until_ms;
            let unsaved = || Unsaved { bytes: 1, jobs: Vec::new(), why: "no space".into() };
            guest.evacuation =
                Some(Evacuation { drain, unsaved: guest.has_only_copy.then(unsaved) });
            guest.copying = None;
            if guest.has_only_copy {
                self.count("results_unsaved");
            }
        }
    }

    /// The next report about an assignment.
    fn advance(&mut self, vm: usize, node: NodeId, it: &DesiredAssignment) -> Option<ReportKind> {
        let allocation = self.state.allocations.get(it.id.allocation);
        let share = allocation.and_then(|all| all.shares.iter().find(|share| share.node == node));
        let link = *it.chain.0.first()?;
        let exited =
            |cause| ReportKind::Exited(vec![Exit { link, cause, status: None, rank: None }]);
        let guest = &mut self.cloud.vms[vm].guest;
        match (share.map_or(AssignmentState::Gone, |share| share.state), it.phase) {
            (AssignmentState::Exited | AssignmentState::Gone | AssignmentState::Reaped, _) => {
                guest.exits_ms.remove(&it.id);
                Some(ReportKind::Reaped)
            }
            (AssignmentState::Running, DesiredPhase::Stop { cause, .. }) => Some(exited(cause)),
            (AssignmentState::Running, _) => {
                let exit_ms = *guest.exits_ms.get(&it.id)?;
                self.has_come(exit_ms).then(|| {
                    self.note_progress(vm);
                    exited(ExitCause::Exited(0))
                })
            }
            (_, DesiredPhase::Stop { .. }) => Some(ReportKind::Recalled(it.chain.clone())),
            (_, _) if it.keep == 0 => Some(ReportKind::Recalled(it.chain.clone())),
            (AssignmentState::Preparing, DesiredPhase::Prepare) => Some(ReportKind::Ready),
            (AssignmentState::Ready, DesiredPhase::Prepare) => None,
            (_, DesiredPhase::Start | DesiredPhase::Run) => {
                let run_ms = 5 * SECOND + mix(&[self.seed, it.job.0]) % (10 * MINUTE);
                guest.exits_ms.insert(it.id, self.now_ms + run_ms);
                (guest.has_only_copy, guest.copying, guest.evacuation) = (true, None, None);
                Some(ReportKind::Started(it.chain.clone()))
            }
        }
    }

    fn inventory(&self, vm: usize) -> Inventory {
        let name = &self.cloud.vms[vm].key.name;
        let guest = &self.cloud.vms[vm].guest;
        let pool = guest.node.and_then(|node| self.state.nodes.get(node)).map(|node| node.pool);
        let setup_id = pool.map(|pool| self.state.pools[pool].setup_id).filter(|id| id.is_some());
        let has_failed = guest.defect == Some(Defect::FailsSetup);
        let stage = if has_failed { SetupStage::Failed } else { SetupStage::Done };
        let condition = || Condition {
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
            boot: BootId::from_u128(((vm as u128) << 32) + u128::from(guest.boots) + 1),
            amounts: AMOUNTS,
            devices: guest.has_gpus.then(gpu).into_iter().collect(),
            labels: Vec::new(),
            address: name.to_string(),
            version: "1".into(),
            conditions: is_unhealthy.then(condition).into_iter().collect(),
            checked: guest.node.and_then(|id| self.state.nodes.get(id)).map_or(0, |it| it.check),
            setup: setup_id.map(|id| SetupReport { id, stage, since_wall_ms: 0 }),
            looked: None,
            capabilities: Some(Box::default()),
            evacuation: guest.evacuation.clone(),
        }
    }
}
