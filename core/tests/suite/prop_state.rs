//! Random histories of a small cluster. After every command, the audit (`State::check`) recomputes
//! all indexes and counters. A state restored from a snapshot must behave exactly like the
//! original, and rejected commands must change nothing.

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

/// An operation. Its bytes are *seeds*: random numbers that select among existing objects and
/// variants.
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
        3 => any::<(u8, u8)>().prop_map(|(kind_seed, dependency_seed)| {
            Op::Submit { kind: kind_seed, after: dependency_seed }
        }),
        6 => any::<(u8, u8, u8)>().prop_map(|(job_seed, node_seed, chain_seed)| {
            Op::Place { job: job_seed, node: node_seed, chain: chain_seed }
        }),
        12 => any::<(u8, u8)>().prop_map(|(allocation_seed, kind_seed)| {
            Op::Progress { allocation: allocation_seed, kind: kind_seed }
        }),
        4 => any::<(u8, u8, u8)>().prop_map(|(job_seed, variant_seed, task_seed)| {
            Op::Job { job: job_seed, variant: variant_seed, task: task_seed }
        }),
        3 => any::<(u8, u8)>().prop_map(|(node_seed, variant_seed)| {
            Op::Node { node: node_seed, variant: variant_seed }
        }),
        5 => any::<[u8; 4]>().prop_map(Op::Provision),
        3 => (0..2_000u16).prop_map(|seconds| Op::Wait { seconds }),
        1 => (0..2_000u16).prop_map(|seconds| Op::Restore { seconds }),
    ]
}

fn pick<T: Copy>(choices: &[T], seed: u8) -> Option<T> {
    choices.get(usize::from(seed) % choices.len().max(1)).copied()
}

fn plan_of(seed: u8) -> JobPlan {
    let mut compiled = match seed % 6 {
        0 => single(),
        1 => gang(2, 2),
        2 => array(u32::from(seed % 40) + 2),
        3 => with_gpus(1),
        4 => gang(3, 1),
        _ => {
            let mut compiled = array(12);
            compiled.array.as_mut().unwrap().failures_max = Some(2);
            compiled.array.as_mut().unwrap().running_max = Some(2);
            compiled
        }
    };
    if seed % 6 == 4 && seed > 100 {
        compiled.sizing = Some(yard_core::job::Sizing {
            group: 0,
            spares: u32::from(seed / 6 % 3),
            regrow_after_ms: 0,
        });
    }
    compiled.retry.user = u16::from(seed % 3);
    compiled.priority = i32::from(seed % 5) - 2;
    compiled.time_limit_ms = seed.is_multiple_of(4).then_some(600_000);
    compiled.stall_kill_ms = seed.is_multiple_of(3).then_some(20_000);
    let policy = yard_core::job::CheckpointPolicy { notice_ms: 60_000, max_grace_ms: 600_000 };
    compiled.checkpoint = (seed % 5 < 2).then_some(policy);
    compiled.needs = seed.is_multiple_of(2).then(|| RequiredPaths {
        workdir: Some(format!("/share/{}", seed % 3).into()),
        program: None,
        inputs: None,
    });
    compiled.isolation.class = match seed % 7 {
        0 => IsolationClass::Tolerant,
        1 | 2 => IsolationClass::Strict,
        _ => IsolationClass::Fenced,
    };
    compiled
}

/// A cluster to which random operations are applied.
struct World {
    lab: Lab,
    nodes: Vec<NodeId>,
    jobs: Vec<JobId>,
    boots: u128,
}

impl World {
    fn new() -> World {
        let mut cluster = Lab::new();
        let nodes: Vec<_> =
            (0..4).map(|index| cluster.join(&format!("n{index}"), 4, &["h100", "h100"])).collect();
        nodes.iter().for_each(|node| cluster.enable(*node, capability::CHECKPOINT));
        arbitrary::add_pools(&mut cluster);
        World { lab: cluster, nodes, jobs: Vec::new(), boots: 10 }
    }

    fn allocations(&self) -> Vec<AllocationId> {
        self.lab.state.allocations.iter().map(|(id, _)| id).collect()
    }

    fn step(&mut self, operation: &Op) {
        self.nodes = self.lab.state.nodes.iter().map(|(id, _)| id).collect();
        match *operation {
            Op::Submit { kind: kind_seed, after: dependency_seed } => {
                self.submit(kind_seed, dependency_seed)
            }
            Op::Place { job: job_seed, node: node_seed, chain: chain_seed } => {
                self.place(job_seed, node_seed, chain_seed)
            }
            Op::Progress { allocation: allocation_seed, kind: kind_seed } => {
                if let Some(id) = pick(&self.allocations(), allocation_seed) {
                    self.progress(id, kind_seed);
                }
            }
            Op::Job { job: job_seed, variant: variant_seed, task: task_seed } => {
                self.change_job(job_seed, variant_seed, task_seed)
            }
            Op::Node { node: node_seed, variant: variant_seed } => {
                self.change_node(node_seed, variant_seed)
            }
            Op::Provision(seeds) => {
                let (actor, command) = arbitrary::command(&self.lab, seeds);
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

    fn submit(&mut self, kind_seed: u8, dependency_seed: u8) {
        let mut compiled = plan_of(kind_seed);
        let has_same_task_range = |job: &JobId| {
            self.lab.state.jobs.get(*job).is_some_and(|job| job.tasks.range() == compiled.tasks())
        };
        match (dependency_seed % 8, pick(&self.jobs, dependency_seed)) {
            (0, Some(job)) => compiled.after.ok = vec![job],
            (1, Some(job)) => compiled.after.any = vec![job],
            (2, Some(job)) => compiled.after.failed = vec![job],
            (3, Some(job)) if has_same_task_range(&job) => compiled.after.each = vec![job],
            _ => (),
        }
        let request_id = self.lab.request();
        let submit = Command::Job(JobCommand::Submit(Box::new(self.lab.submission(compiled))));
        let admin = self.lab.user();
        if let Ok(Reply::Job(job)) = self.lab.apply(admin, Some(request_id), submit.clone()).reply {
            self.jobs.push(job);
            let retry_reply = self.lab.apply(admin, Some(request_id), submit).reply;
            assert_eq!(retry_reply, Ok(Reply::Job(job)), "a retry finds the same job");
        }
    }

    /// Proposes to add a node to every allocation, and then proposes a placement. The state may
    /// reject any of these.
    fn place(&mut self, job_seed: u8, node_seed: u8, chain_seed: u8) {
        let Some(job) = pick(&self.jobs, job_seed) else { return };
        let Some(record) = self.lab.state.jobs.get(job) else { return };
        let shape = record.plan.shape.clone();
        let Some((queued_range, _)) = record.tasks.queued().next() else { return };
        let chain_len = if shape.is_single_node() {
            queued_range.len.min(u32::from(chain_seed % 5) + 1)
        } else {
            1
        };
        let needs_gpus = shape.groups[0].gpus.parts() > 0;
        let node_count = shape.groups[0].nodes_min as usize;
        let first_node_index = usize::from(node_seed) % self.nodes.len();
        let chosen_nodes = self.nodes.iter().cycle().skip(first_node_index).take(node_count);
        let assignments = chosen_nodes.map(|node| ShareChoice {
            node: *node,
            group: 0,
            gpus: if needs_gpus { devices([usize::from(chain_seed) % 2]) } else { devices([]) },
        });
        let tasks = vec![TaskRange { first: queued_range.first, len: chain_len }];
        let placement = Placement { job, tasks, shares: assignments.collect() };
        let node_addition_for =
            |allocation| MoreNodes { allocation, shares: placement.shares[..1].to_vec() };
        let node_additions = Some(self.allocations().into_iter().map(node_addition_for).collect());
        self.lab.ok(
            Actor::Leader,
            Command::Plan(Plan { more_nodes: node_additions, ..Plan::default() }),
        );
        let _ = self.lab.try_place(placement);
    }

    /// Sends the next report from one node of an allocation, as an agent would.
    fn progress(&mut self, allocation: AllocationId, seed: u8) {
        let record = self.lab.state.allocations[allocation].clone();
        let Some(assignment) = record.shares.get(usize::from(seed) % record.shares.len()) else {
            return;
        };
        let node = assignment.node;
        let is_single_node = record.shares.len() == 1;
        if self.lab.state.nodes[node].state == yard_common::state::NodeState::Lost {
            return;
        }
        let cause = match seed % 11 {
            0..=4 => ExitCause::Exited(0),
            5 => ExitCause::Exited(1),
            6 => ExitCause::OutOfMemory,
            7 => ExitCause::Lost(LostReason::Shim),
            8 => ExitCause::PrepareFailed(PrepareStep::Mount),
            9 => ExitCause::PrepareFailed(PrepareStep::Workdir),
            _ => ExitCause::Signaled(11),
        };
        match seed / 11 % 8 {
            0 => drop(self.lab.report(node, allocation, ReportKind::Ready)),
            1 if record.started < record.keep || !is_single_node => {
                self.lab.start(node, allocation, 1)
            }
            4 if is_single_node && record.keep < record.len => {
                let recalled_tasks =
                    record.chain.slice(record.keep.max(record.started), record.len);
                self.lab.report(node, allocation, ReportKind::Recalled(recalled_tasks));
            }
            5 => self.lab.reap(node, allocation),
            6 => {
                let inactive_for_ms = u64::from(seed) * 100;
                self.lab.report(node, allocation, ReportKind::Silent { for_ms: inactive_for_ms });
            }
            7 if seed % 3 == 1 => {
                drop(self.lab.report(node, allocation, checkpoint(seed.into(), seed > 170)))
            }
            7 if seed % 3 == 2 => {
                drop(self.lab.report(node, allocation, ReportKind::CheckpointProgress))
            }
            7 => drop(self.lab.report(node, allocation, ReportKind::Active)),
            _ if !record.left().is_empty() => self.lab.exit(node, allocation, cause),
            _ => (),
        }
    }

    fn change_job(&mut self, job_seed: u8, variant_seed: u8, task_seed: u8) {
        let Some(job) = pick(&self.jobs, job_seed) else { return };
        let tasks = variant_seed
            .is_multiple_of(2)
            .then(|| TaskRange { first: u32::from(task_seed % 6), len: 3 });
        let reason = String::new();
        let adjustment = Adjust {
            priority: Some(i32::from(task_seed % 9) - 4),
            time_limit_ms: Some(u64::from(task_seed) * 1_000 + 1),
            running_max: None,
        };
        let command = match variant_seed / 2 % 8 {
            0 if variant_seed >= 128 => JobCommand::Remove(job),
            0 | 1 => JobCommand::Cancel { job, tasks, reason },
            2 => JobCommand::Requeue { job, tasks },
            3 => JobCommand::Hold { job, reason },
            4 => JobCommand::Release(job),
            5 => JobCommand::Suspend { job, reason },
            6 => JobCommand::Resume(job),
            _ => JobCommand::Adjust { job, change: adjustment },
        };
        let admin = self.lab.user();
        self.try_command(admin, Command::Job(command));
    }

    fn change_node(&mut self, node_seed: u8, variant_seed: u8) {
        let Some(node) = pick(&self.nodes, node_seed) else { return };
        let record = &self.lab.state.nodes[node];
        let lease = record.lease;
        let membership = self.lab.state.membership.id;
        let schedule = DrainPlan {
            in_ms: u64::from(variant_seed) * 100,
            deadline_ms: variant_seed.is_multiple_of(3).then_some(60_000),
            reason: String::new(),
        };
        let gpu_uuid = || format!("GPU-n{}-{}", node.0, variant_seed % 3);
        let kinds = [NoticeKind::Gone, NoticeKind::Down, NoticeKind::AtRisk, NoticeKind::Freeze];
        let kind = kinds[usize::from(variant_seed % 4)];
        let starts_in_ms = schedule.in_ms;
        let notice = NoticePlan { kind, name: String::new(), in_ms: starts_in_ms, lead_ms: 10_000 };
        let command = match variant_seed % 17 {
            15 => NodeCommand::Notice { node, plan: Some(notice) },
            16 => NodeCommand::Notice { node, plan: None },
            0 => NodeCommand::Suspect { node, lease },
            1 | 2 => NodeCommand::Lost(yard_core::lease::Lost { node, lease, membership }),
            3 | 4 => NodeCommand::Returned { node, lease },
            5 => NodeCommand::Lift(yard_core::lease::Lift { node, lease }),
            6 => NodeCommand::Drain { node, plan: schedule },
            7 => NodeCommand::Undrain(node),
            8 => NodeCommand::DrainGpu { node, gpu: gpu_uuid(), reason: String::new() },
            9 => NodeCommand::UndrainGpu { node, gpu: gpu_uuid() },
            10 => NodeCommand::Check(node),
            11 => return self.change_health(node, variant_seed),
            12 => return self.change_setup(variant_seed),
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
    fn change_setup(&mut self, variant_seed: u8) {
        let setup = Setup {
            command: format!("echo {}", variant_seed % 3),
            variables: Vec::new(),
            timeout_ms: 1_000,
        };
        let setup = Some(setup).filter(|_| !variant_seed.is_multiple_of(5));
        let command = Command::Holder(Holder::SetSetup(self.lab.pool, setup));
        self.try_command(self.lab.user(), command);
    }

    /// Reports, as the node's agent, that the requested health check is done. The seed selects the
    /// conditions, the stage of the setup, and the results of path checks.
    fn change_health(&mut self, node: NodeId, variant_seed: u8) {
        let Some(record) = self.lab.state.nodes.get(node) else { return };
        let mut inventory = (*record.facts).clone();
        inventory.checked = record.check;
        let setup_id = self.lab.state.pools[record.pool].setup_id;
        let stages = [SetupStage::Running, SetupStage::Failed, SetupStage::Done];
        let stage = stages[usize::from(variant_seed) % stages.len()];
        inventory.setup = Some(SetupReport { id: setup_id, stage, since_wall_ms: 1 });
        let kinds = [ConditionKind::GpuFault, ConditionKind::CheckFailed, ConditionKind::ClockOff];
        let selected_kinds =
            kinds.into_iter().filter(|kind| variant_seed.is_multiple_of(2 + *kind as u8));
        let to_condition = |kind| Condition {
            kind,
            device: (kind == ConditionKind::GpuFault).then_some(0),
            since_wall_ms: 1,
            why: String::new(),
            until_boot: false,
        };
        inventory.conditions = selected_kinds.map(to_condition).collect();
        inventory.conditions.sort_by_key(|condition| (condition.kind, condition.device));
        for device in inventory.devices.iter_mut().take(1) {
            device.healthy =
                !inventory.conditions.iter().any(|condition| condition.device == Some(0));
        }
        let absent_path = variant_seed.is_multiple_of(2).then(|| Lack::of("/share"));
        let path_checks = self.lab.state.looks(node).into_iter();
        let to_result =
            |check| PathResult { look: check, lack: absent_path.clone(), since_wall_ms: 1 };
        inventory.looked = Some(path_checks.map(to_result).collect());
        let command = Command::Node(NodeCommand::Update { node, inventory });
        self.try_command(Actor::Node(node), command);
    }

    /// Applies a command, and asserts that a rejection leaves the tables unchanged.
    fn try_command(&mut self, actor: Actor, command: Command) {
        let tables_before = tables(&self.lab.state);
        if self.lab.apply(actor, None, command).reply.is_err() {
            assert_eq!(
                tables(&self.lab.state),
                tables_before,
                "a refused command changed the state"
            );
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
    fn every_history_passes_the_audit(operations in vec(op(), 1..120)) {
        let mut scenario = World::new();
        for operation in &operations {
            scenario.step(operation);
        }
    }

    #[test]
    fn a_restored_snapshot_behaves_like_the_original(
        operations in vec(op(), 1..80),
        snapshot_index in 0..80usize,
    ) {
        let mut scenario = World::new();
        scenario.lab.audit = false;
        let mut restored_state = None;
        for (index, operation) in operations.iter().enumerate() {
            if index == snapshot_index.min(operations.len() - 1) {
                restored_state = Some(State::from_bytes(&scenario.lab.state.to_bytes()).unwrap());
            }
            scenario.lab.log = Some(Vec::new());
            scenario.step(operation);
            for (log_index, envelope, command) in scenario.lab.log.iter().flatten() {
                if let Some(restored_state) = &mut restored_state {
                    let _ = restored_state.apply(*log_index, envelope, command);
                }
            }
        }
        let restored_state = restored_state.unwrap();
        prop_assert_eq!(restored_state.history_hash, scenario.lab.state.history_hash);
        prop_assert_eq!(restored_state.digest, scenario.lab.state.digest);
        prop_assert!(restored_state.to_bytes() == scenario.lab.state.to_bytes());
    }
}
