//! Random histories of a small cluster. After every command, `State::check` recomputes all indexes
//! and counters. A state restored from a snapshot must behave exactly like the original, and
//! rejected commands must change nothing.

use crate::provisioning::arbitrary;
use crate::support::*;
use proptest::collection::vec;
use proptest::prelude::*;
use yard_common::ExitCause;
use yard_common::cause::{LostReason, PrepareStep};
use yard_common::condition::ConditionKind;
use yard_common::id::*;
use yard_core::agent::ReportKind;
use yard_core::command::*;
use yard_core::job::{IsolationClass, JobPlan, RequiredPaths};
use yard_core::notice::{NoticeKind, NoticePlan};
use yard_core::state::State;

/// An operation. Its numbers select among existing objects and variants.
#[derive(Clone, Debug)]
enum Op {
    Submit { kind: u8, after: u8 },
    Place { job: u8, node: u8, chain: u8 },
    Progress { allocation: u8, kind: u8 },
    Job { job: u8, variant: u8, task: u8 },
    Node { node: u8, variant: u8 },
    Provision([u8; 4]),
    Wait { seconds: u16 },
    Restore { seconds: u16 },
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        3 => any::<(u8, u8)>().prop_map(|(kind, after)| Op::Submit { kind, after }),
        6 => any::<(u8, u8, u8)>().prop_map(|(job, node, chain)| Op::Place { job, node, chain }),
        12 => any::<(u8, u8)>().prop_map(|(allocation, kind)| Op::Progress { allocation, kind }),
        4 => any::<(u8, u8, u8)>().prop_map(|(job, variant, task)| Op::Job { job, variant, task }),
        3 => any::<(u8, u8)>().prop_map(|(node, variant)| Op::Node { node, variant }),
        5 => any::<[u8; 4]>().prop_map(Op::Provision),
        3 => (0..2_000u16).prop_map(|seconds| Op::Wait { seconds }),
        1 => (0..2_000u16).prop_map(|seconds| Op::Restore { seconds }),
    ]
}

fn pick<T: Copy>(from: &[T], number: u8) -> Option<T> {
    from.get(usize::from(number) % from.len().max(1)).copied()
}

fn plan_of(kind: u8) -> JobPlan {
    let mut plan = match kind % 6 {
        0 => single(),
        1 => gang(2, 2),
        2 => array(u32::from(kind % 40) + 2),
        3 => with_gpus(1),
        4 => gang(3, 1),
        _ => {
            let mut plan = array(12);
            plan.array.as_mut().unwrap().failures_max = Some(2);
            plan.array.as_mut().unwrap().running_max = Some(2);
            plan
        }
    };
    if kind % 6 == 4 && kind > 100 {
        plan.sizing = Some(yard_core::job::Sizing {
            group: 0,
            spares: u32::from(kind / 6 % 3),
            regrow_after_ms: 0,
        });
    }
    plan.retry.user = u16::from(kind % 3);
    plan.priority = i32::from(kind % 5) - 2;
    plan.time_limit_ms = kind.is_multiple_of(4).then_some(600_000);
    plan.stall_kill_ms = kind.is_multiple_of(3).then_some(20_000);
    let policy = yard_core::job::CheckpointPolicy { notice_ms: 60_000, max_grace_ms: 600_000 };
    plan.checkpoint = (kind % 5 < 2).then_some(policy);
    plan.needs = kind.is_multiple_of(2).then(|| RequiredPaths {
        workdir: Some(format!("/share/{}", kind % 3).into()),
        program: None,
        inputs: None,
    });
    plan.isolation.class = match kind % 7 {
        0 => IsolationClass::Tolerant,
        1 | 2 => IsolationClass::Strict,
        _ => IsolationClass::Fenced,
    };
    plan
}

struct World {
    lab: Lab,
    nodes: Vec<NodeId>,
    jobs: Vec<JobId>,
    boots: u128,
}

impl World {
    fn new() -> World {
        let mut lab = Lab::new();
        let nodes: Vec<_> =
            (0..4).map(|index| lab.join(&format!("n{index}"), 4, &["h100", "h100"])).collect();
        nodes.iter().for_each(|node| lab.enable(*node, capability::CHECKPOINT));
        arbitrary::add_pools(&mut lab);
        World { lab, nodes, jobs: Vec::new(), boots: 10 }
    }

    fn allocations(&self) -> Vec<AllocationId> {
        self.lab.state.allocations.iter().map(|(id, _)| id).collect()
    }

    fn step(&mut self, op: &Op) {
        self.nodes = self.lab.state.nodes.iter().map(|(id, _)| id).collect();
        match *op {
            Op::Submit { kind, after } => self.submit(kind, after),
            Op::Place { job, node, chain } => self.place(job, node, chain),
            Op::Progress { allocation, kind } => {
                if let Some(id) = pick(&self.allocations(), allocation) {
                    self.progress(id, kind);
                }
            }
            Op::Job { job, variant, task } => self.change_job(job, variant, task),
            Op::Node { node, variant } => self.change_node(node, variant),
            Op::Provision(numbers) => {
                let (actor, command) = arbitrary::command(&self.lab, numbers);
                self.try_command(actor, command);
            }
            Op::Wait { seconds } => self.lab.wait(u64::from(seconds) * 1_000),
            Op::Restore { seconds } => {
                let incarnation = Incarnation(self.lab.state.incarnation.0 + 1);
                let restored =
                    Cluster::Restored { incarnation, after_ms: u64::from(seconds) * 1_000 };
                self.lab.ok(Actor::Leader, Command::Cluster(restored));
                assert!(self.lab.state.nodes.iter().all(|(_, node)| node.resync));
            }
        }
    }

    fn submit(&mut self, kind: u8, after: u8) {
        let mut plan = plan_of(kind);
        let same_range = |job: &JobId| {
            self.lab.state.jobs.get(*job).is_some_and(|job| job.tasks.range() == plan.tasks())
        };
        match (after % 8, pick(&self.jobs, after)) {
            (0, Some(job)) => plan.after.ok = vec![job],
            (1, Some(job)) => plan.after.any = vec![job],
            (2, Some(job)) => plan.after.failed = vec![job],
            (3, Some(job)) if same_range(&job) => plan.after.each = vec![job],
            _ => (),
        }
        let request = self.lab.request();
        let submit = Command::Job(JobCommand::Submit(Box::new(self.lab.submission(plan))));
        let user = self.lab.user();
        if let Ok(Reply::Job(job)) = self.lab.apply(user, Some(request), submit.clone()).reply {
            self.jobs.push(job);
            let retried = self.lab.apply(user, Some(request), submit).reply;
            assert_eq!(retried, Ok(Reply::Job(job)), "a retry finds the same job");
        }
    }

    /// Proposes a placement, which the state may reject.
    fn place(&mut self, job: u8, node: u8, chain: u8) {
        let Some(job) = pick(&self.jobs, job) else { return };
        let Some(record) = self.lab.state.jobs.get(job) else { return };
        let shape = record.plan.shape.clone();
        let Some((run, _)) = record.tasks.queued().next() else { return };
        let len = if shape.is_single_node() { run.len.min(u32::from(chain % 5) + 1) } else { 1 };
        let gpus = shape.groups[0].gpus.parts() > 0;
        let count = shape.groups[0].nodes_min as usize;
        let start = usize::from(node) % self.nodes.len();
        let chosen = self.nodes.iter().cycle().skip(start).take(count);
        let shares = chosen.map(|node| ShareChoice {
            node: *node,
            group: 0,
            gpus: if gpus { devices([usize::from(chain) % 2]) } else { devices([]) },
        });
        let tasks = vec![TaskRange { first: run.first, len }];
        let placement = Placement { job, tasks, shares: shares.collect() };
        let more = |allocation| MoreNodes { allocation, shares: placement.shares[..1].to_vec() };
        let more_nodes = Some(self.allocations().into_iter().map(more).collect());
        self.lab.ok(Actor::Leader, Command::Plan(Plan { more_nodes, ..Plan::default() }));
        let _ = self.lab.try_place(placement);
    }

    /// Sends the next report from one node of an allocation, as an agent would.
    fn progress(&mut self, id: AllocationId, kind: u8) {
        let record = self.lab.state.allocations[id].clone();
        let Some(share) = record.shares.get(usize::from(kind) % record.shares.len()) else {
            return;
        };
        let node = share.node;
        let is_single_node = record.shares.len() == 1;
        if self.lab.state.nodes[node].state == yard_common::state::NodeState::Lost {
            return;
        }
        let cause = match kind % 11 {
            0..=4 => ExitCause::Exited(0),
            5 => ExitCause::Exited(1),
            6 => ExitCause::OutOfMemory,
            7 => ExitCause::Lost(LostReason::Shim),
            8 => ExitCause::PrepareFailed(PrepareStep::Mount),
            9 => ExitCause::PrepareFailed(PrepareStep::Workdir),
            _ => ExitCause::Signaled(11),
        };
        match kind / 11 % 8 {
            0 => drop(self.lab.report(node, id, ReportKind::Ready)),
            1 if record.started < record.keep || !is_single_node => self.lab.start(node, id, 1),
            4 if is_single_node && record.keep < record.len => {
                let tail = record.chain.slice(record.keep.max(record.started), record.len);
                self.lab.report(node, id, ReportKind::Recalled(tail));
            }
            5 => self.lab.reap(node, id),
            6 => {
                let for_ms = u64::from(kind) * 100;
                self.lab.report(node, id, ReportKind::Silent { for_ms });
            }
            7 if kind % 3 == 1 => {
                drop(self.lab.report(node, id, checkpoint(kind.into(), kind > 170)))
            }
            7 if kind % 3 == 2 => drop(self.lab.report(node, id, ReportKind::CheckpointProgress)),
            7 => drop(self.lab.report(node, id, ReportKind::Active)),
            _ if !record.left().is_empty() => self.lab.exit(node, id, cause),
            _ => (),
        }
    }

    fn change_job(&mut self, job: u8, variant: u8, task: u8) {
        let Some(job) = pick(&self.jobs, job) else { return };
        let tasks =
            variant.is_multiple_of(2).then(|| TaskRange { first: u32::from(task % 6), len: 3 });
        let reason = String::new();
        let change = Adjust {
            priority: Some(i32::from(task % 9) - 4),
            time_limit_ms: Some(u64::from(task) * 1_000 + 1),
            running_max: None,
        };
        let command = match variant / 2 % 8 {
            0 if variant >= 128 => JobCommand::Remove(job),
            0 | 1 => JobCommand::Cancel { job, tasks, reason },
            2 => JobCommand::Requeue { job, tasks },
            3 => JobCommand::Hold { job, reason },
            4 => JobCommand::Release(job),
            5 => JobCommand::Suspend { job, reason },
            6 => JobCommand::Resume(job),
            _ => JobCommand::Adjust { job, change },
        };
        let user = self.lab.user();
        self.try_command(user, Command::Job(command));
    }

    fn change_node(&mut self, node: u8, variant: u8) {
        let Some(node) = pick(&self.nodes, node) else { return };
        let record = &self.lab.state.nodes[node];
        let lease = record.lease;
        let membership = self.lab.state.membership.id;
        let plan = DrainPlan {
            in_ms: u64::from(variant) * 100,
            deadline_ms: variant.is_multiple_of(3).then_some(60_000),
            reason: String::new(),
        };
        let gpu = || format!("GPU-n{}-{}", node.0, variant % 3);
        let kinds = [NoticeKind::Gone, NoticeKind::Down, NoticeKind::AtRisk, NoticeKind::Freeze];
        let kind = kinds[usize::from(variant % 4)];
        let in_ms = plan.in_ms;
        let notice = NoticePlan { kind, name: String::new(), in_ms, lead_ms: 10_000 };
        let command = match variant % 17 {
            15 => NodeCommand::Notice { node, plan: Some(notice) },
            16 => NodeCommand::Notice { node, plan: None },
            0 => NodeCommand::Suspect { node, lease },
            1 | 2 => NodeCommand::Lost(yard_core::lease::Lost { node, lease, membership }),
            3 | 4 => NodeCommand::Returned { node, lease },
            5 => NodeCommand::Lift(yard_core::lease::Lift { node, lease }),
            6 => NodeCommand::Drain { node, plan },
            7 => NodeCommand::Undrain(node),
            8 => NodeCommand::DrainGpu { node, gpu: gpu(), reason: String::new() },
            9 => NodeCommand::UndrainGpu { node, gpu: gpu() },
            10 => NodeCommand::Check(node),
            11 => return self.change_health(node, variant),
            12 => return self.change_setup(variant),
            13 => NodeCommand::GoesDown { node, for_ms: 1_000 },
            _ => {
                self.boots += 1;
                let inventory = inventory(&format!("n{}", node.0), 4, &["h100"; 2], self.boots);
                NodeCommand::Update { node, inventory }
            }
        };
        let actor = match &command {
            NodeCommand::Update { .. } => Actor::Node(node),
            NodeCommand::Drain { .. }
            | NodeCommand::Undrain(_)
            | NodeCommand::DrainGpu { .. }
            | NodeCommand::UndrainGpu { .. }
            | NodeCommand::GoesDown { .. }
            | NodeCommand::Notice { .. }
            | NodeCommand::Check(_) => self.lab.user(),
            _ => Actor::Leader,
        };
        self.try_command(actor, Command::Node(command));
    }

    /// Changes or removes the pool's setup.
    fn change_setup(&mut self, variant: u8) {
        let setup = Setup {
            command: format!("echo {}", variant % 3),
            variables: Vec::new(),
            timeout_ms: 1_000,
        };
        let setup = Some(setup).filter(|_| !variant.is_multiple_of(5));
        let command = Command::Holder(Holder::SetSetup(self.lab.pool, setup));
        self.try_command(self.lab.user(), command);
    }

    /// Reports the requested health check as done, with a different set of conditions.
    fn change_health(&mut self, node: NodeId, variant: u8) {
        let Some(record) = self.lab.state.nodes.get(node) else { return };
        let mut inventory = (*record.facts).clone();
        inventory.checked = record.check;
        let id = self.lab.state.pools[record.pool].setup_id;
        let stages = [SetupStage::Running, SetupStage::Failed, SetupStage::Done];
        let stage = stages[usize::from(variant) % stages.len()];
        inventory.setup = Some(SetupReport { id, stage, since_wall_ms: 1 });
        let kinds = [ConditionKind::GpuFault, ConditionKind::CheckFailed, ConditionKind::ClockOff];
        let selected = kinds.into_iter().filter(|kind| variant.is_multiple_of(2 + *kind as u8));
        let condition = |kind| Condition {
            kind,
            device: (kind == ConditionKind::GpuFault).then_some(0),
            since_wall_ms: 1,
            why: String::new(),
            until_boot: false,
        };
        inventory.conditions = selected.map(condition).collect();
        inventory.conditions.sort_by_key(|condition| (condition.kind, condition.device));
        for device in inventory.devices.iter_mut().take(1) {
            device.healthy =
                !inventory.conditions.iter().any(|condition| condition.device == Some(0));
        }
        let lack = variant.is_multiple_of(2).then(|| Lack::of("/share"));
        let checks = self.lab.state.looks(node).into_iter();
        let checks =
            checks.map(|check| PathResult { look: check, lack: lack.clone(), since_wall_ms: 1 });
        inventory.looked = Some(checks.collect());
        let command = Command::Node(NodeCommand::Update { node, inventory });
        self.try_command(Actor::Node(node), command);
    }

    /// Applies a command, and asserts that a rejection leaves the tables unchanged.
    fn try_command(&mut self, actor: Actor, command: Command) {
        let before = tables(&self.lab.state);
        if self.lab.apply(actor, None, command).reply.is_err() {
            assert_eq!(tables(&self.lab.state), before, "a refused command left a trace");
        }
    }
}

/// The encoded state, without its log position, clock and hashes.
fn tables(state: &State) -> Vec<u8> {
    let blank = State::default();
    let mut state = state.clone();
    state.applied = blank.applied;
    state.clock = blank.clock;
    state.history_hash = 0;
    state.digest = blank.digest;
    state.to_bytes()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn every_history_passes_the_audit(ops in vec(op(), 1..120)) {
        let mut world = World::new();
        for op in &ops {
            world.step(op);
        }
    }

    #[test]
    fn a_restored_snapshot_behaves_like_the_original(
        ops in vec(op(), 1..80),
        snapshot_at in 0..80usize,
    ) {
        let mut world = World::new();
        world.lab.audit = false;
        let mut copy = None;
        for (index, op) in ops.iter().enumerate() {
            if index == snapshot_at.min(ops.len() - 1) {
                copy = Some(State::from_bytes(&world.lab.state.to_bytes()).unwrap());
            }
            world.lab.log = Some(Vec::new());
            world.step(op);
            for (log_index, envelope, command) in world.lab.log.iter().flatten() {
                if let Some(copy) = &mut copy {
                    let _ = copy.apply(*log_index, envelope, command);
                }
            }
        }
        let copy = copy.unwrap();
        prop_assert_eq!(copy.history_hash, world.lab.state.history_hash);
        prop_assert_eq!(copy.digest, world.lab.state.digest);
        prop_assert!(copy.to_bytes() == world.lab.state.to_bytes());
    }
}
