//! Random histories of a small cluster. After every command, the audit (`State::check`) recomputes
//! all indexes and counters. A state restored from a snapshot must behave exactly like the
//! original, and rejected commands must change nothing.

use crate::guarantees::arbitrary as arbitrary_sharing;
use crate::provisioning::arbitrary as arbitrary_provisioning;
use crate::support::*;
use proptest::collection::vec;
use proptest::prelude::*;
use yard_common::ExitCause;
use yard_common::cause::{LostReason, PrepareStep};
use yard_common::condition::ConditionKind;
use yard_common::id::*;
use yard_core::agent::ReportKind;
use yard_core::command::*;
use yard_core::job::{CompiledJob, IsolationClass, RequiredPaths};
use yard_core::notice::{NoticeKind, NoticeReport};
use yard_core::state::State;
use yard_core::watchdog::{Conclusion, ErrorKind};

const CPUS_PER_NODE: u64 = 4;

/// One operation of a random history. Its `u8` values are *seeds*: random numbers that select among
/// existing objects and variants. The divisors and thresholds that are applied to seeds have no
/// meaning; they only set how often each variant occurs.
#[derive(Clone, Debug)]
enum Operation {
    Submit { kind_seed: u8, dependency_seed: u8 },
    Place { job_seed: u8, node_seed: u8, chain_and_gpu_seed: u8 },
    Report { allocation_seed: u8, kind_seed: u8 },
    ChangeJob { job_seed: u8, variant_seed: u8, task_seed: u8 },
    ChangeNode { node_seed: u8, variant_seed: u8 },
    Provision([u8; 4]),
    ChangeSharing([u8; 4]),
    ReportCheckpointEvent([u8; 4]),
    Conclude { job_seed: u8, node_seed: u8, kind_seed: u8 },
    Wait { seconds: u16 },
    RestoreBackup { backup_age_s: u16 },
}

fn any_operation() -> impl Strategy<Value = Operation> {
    prop_oneof![
        3 => any::<(u8, u8)>().prop_map(|(kind_seed, dependency_seed)| {
            Operation::Submit { kind_seed, dependency_seed }
        }),
        6 => any::<(u8, u8, u8)>().prop_map(|(job_seed, node_seed, chain_and_gpu_seed)| {
            Operation::Place { job_seed, node_seed, chain_and_gpu_seed }
        }),
        12 => any::<(u8, u8)>().prop_map(|(allocation_seed, kind_seed)| {
            Operation::Report { allocation_seed, kind_seed }
        }),
        4 => any::<(u8, u8, u8)>().prop_map(|(job_seed, variant_seed, task_seed)| {
            Operation::ChangeJob { job_seed, variant_seed, task_seed }
        }),
        3 => any::<(u8, u8)>().prop_map(|(node_seed, variant_seed)| {
            Operation::ChangeNode { node_seed, variant_seed }
        }),
        5 => any::<[u8; 4]>().prop_map(Operation::Provision),
        4 => any::<[u8; 4]>().prop_map(Operation::ChangeSharing),
        4 => any::<[u8; 4]>().prop_map(Operation::ReportCheckpointEvent),
        5 => any::<(u8, u8, u8)>().prop_map(|(job_seed, node_seed, kind_seed)| {
            Operation::Conclude { job_seed, node_seed, kind_seed }
        }),
        3 => (0..2_000u16).prop_map(|seconds| Operation::Wait { seconds }),
        1 => (0..2_000u16).prop_map(|backup_age_s| Operation::RestoreBackup { backup_age_s }),
    ]
}

fn pick<T: Copy>(choices: &[T], seed: u8) -> Option<T> {
    choices.get(usize::from(seed) % choices.len().max(1)).copied()
}

fn job_from_seed(seed: u8) -> CompiledJob {
    let mut compiled = match seed % 6 {
        0 => single_task_job(),
        1 => gang_of(/* node_count */ 2, /* cpu_count */ 2),
        2 => array_of(u32::from(seed % 40) + 2),
        3 => job_with_gpus(1),
        4 => gang_of(/* node_count */ 3, /* cpu_count */ 1),
        _ => {
            let mut compiled = array_of(12);
            compiled.array.as_mut().unwrap().failures_max = Some(2);
            compiled.array.as_mut().unwrap().running_max = Some(2);
            compiled
        }
    };
    if seed % 6 == 4 && seed > 100 {
        compiled.sizing = Some(yard_core::job::GangSizing {
            spare_count: u32::from(seed / 6 % 3),
            ..Default::default()
        });
    }
    compiled.retry.user = u16::from(seed % 3);
    compiled.priority = i32::from(seed % 5) - 2;
    compiled.time_limit_ms = seed.is_multiple_of(4).then_some(600_000);
    compiled.stall_timeout_ms = seed.is_multiple_of(3).then_some(20_000);
    let policy = yard_core::job::CheckpointPolicy { wait_ms: 60_000, total_wait_ms_max: 600_000 };
    compiled.checkpoint = (seed % 5 < 2).then_some(policy);
    compiled.required_paths = seed.is_multiple_of(2).then(|| RequiredPaths {
        workdir: Some(format!("/share/{}", seed % 3).into()),
        program: None,
        inputs: None,
    });
    compiled.isolation.class = match seed % 7 {
        0 => IsolationClass::Tolerant,
        1 | 2 => IsolationClass::Strict,
        _ => IsolationClass::Fenced,
    };
    compiled.auto_resume_marker = (seed % 7 < 3).then_some(true);
    if seed % 5 == 1 { checkpoints::with_managed_checkpoints(compiled) } else { compiled }
}

/// A cluster to which random operations are applied.
struct Scenario {
    cluster: TestCluster,
    /// An operator who owns no job.
    operator: Actor,
    nodes: Vec<NodeId>,
    jobs: Vec<JobId>,
    last_boot_number: u128,
}

impl Scenario {
    fn new() -> Scenario {
        let mut cluster = TestCluster::new();
        let nodes: Vec<_> = (0..4)
            .map(|index| cluster.join_node(&format!("n{index}"), CPUS_PER_NODE, &["h100", "h100"]))
            .collect();
        nodes.iter().for_each(|node| cluster.support_managed_checkpoints(*node));
        arbitrary_provisioning::add_pools(&mut cluster);
        arbitrary_sharing::add_reserving_workspace(&mut cluster);
        let grants = vec![RoleGrant { workspace: None, role: Role::Operator }];
        let operator = cluster.add_user("operator", grants);
        Scenario { cluster, operator, nodes, jobs: Vec::new(), last_boot_number: 10 }
    }

    fn allocations(&self) -> Vec<AllocationId> {
        self.cluster.state.allocations.iter().map(|(id, _)| id).collect()
    }

    fn apply_operation(&mut self, operation: &Operation) {
        self.nodes = self.cluster.state.nodes.iter().map(|(id, _)| id).collect();
        match *operation {
            Operation::Submit { kind_seed, dependency_seed } => {
                self.submit_job(kind_seed, dependency_seed)
            }
            Operation::Place { job_seed, node_seed, chain_and_gpu_seed } => {
                self.propose_placement(job_seed, node_seed, chain_and_gpu_seed)
            }
            Operation::Report { allocation_seed, kind_seed } => {
                if let Some(id) = pick(&self.allocations(), allocation_seed) {
                    self.send_report(id, kind_seed);
                }
            }
            Operation::ChangeJob { job_seed, variant_seed, task_seed } => {
                self.change_job(job_seed, variant_seed, task_seed)
            }
            Operation::ChangeNode { node_seed, variant_seed } => {
                self.change_node(node_seed, variant_seed)
            }
            Operation::Provision(seeds) => {
                let (actor, command) =
                    arbitrary_provisioning::provisioning_command(&self.cluster, seeds);
                self.apply_and_check_rejection(actor, command);
            }
            Operation::ChangeSharing(seeds) => {
                let (actor, command) = arbitrary_sharing::sharing_command(&self.cluster, seeds);
                self.apply_and_check_rejection(actor, command);
            }
            Operation::ReportCheckpointEvent(seeds) => {
                self.cluster.report_arbitrary_checkpoint_event(seeds)
            }
            Operation::Conclude { job_seed, node_seed, kind_seed } => {
                self.conclude(job_seed, node_seed, kind_seed)
            }
            Operation::Wait { seconds } => self.cluster.advance_time(u64::from(seconds) * 1_000),
            Operation::RestoreBackup { backup_age_s } => {
                let incarnation = Incarnation(self.cluster.state.incarnation.0 + 1);
                let restore_command = ClusterCommand::Restored {
                    incarnation,
                    backup_age_ms: u64::from(backup_age_s) * 1_000,
                };
                self.cluster.apply_ok(Actor::Leader, Command::Cluster(restore_command));
                // After a restore, every node's next report may skip sequence numbers.
                assert!(
                    self.cluster
                        .state
                        .nodes
                        .iter()
                        .all(|(_, node)| node.accepts_report_sequence_gap)
                );
            }
        }
    }

    /// Commits a conclusion of the watchdog, whether or not it fits the task's phase.
    fn conclude(&mut self, job_seed: u8, node_seed: u8, kind_seed: u8) {
        let Some(job) = pick(&self.jobs, job_seed) else { return };
        let Some(node) = pick(&self.nodes, node_seed) else { return };
        let status = self.cluster.state.jobs.get(job).and_then(|job| job.tasks.get(0));
        let Some(status) = status else { return };
        let allocation = status.phase.allocation().unwrap_or(AllocationId(0));
        let step = u64::from(node_seed % 3);
        let conclusions = match kind_seed % 5 {
            0 => vec![watchdog::hang_at(step, node)],
            1 => vec![watchdog::hang_at(step, node), Conclusion::Restart],
            2 => vec![Conclusion::Recovered],
            3 => vec![watchdog::error_at(ErrorKind::Gpu, step, node)],
            _ => vec![watchdog::error_at(ErrorKind::Program, step, node)],
        };
        for conclusion in conclusions {
            self.cluster.conclude(job, allocation, conclusion);
        }
    }

    fn submit_job(&mut self, kind_seed: u8, dependency_seed: u8) {
        let mut compiled = job_from_seed(kind_seed);
        let has_same_task_range = |job: &JobId| {
            self.cluster
                .state
                .jobs
                .get(*job)
                .is_some_and(|job| job.tasks.range() == compiled.tasks())
        };
        match (dependency_seed % 8, pick(&self.jobs, dependency_seed)) {
            (0, Some(job)) => compiled.dependencies.on_success = vec![job],
            (1, Some(job)) => compiled.dependencies.on_any_outcome = vec![job],
            (2, Some(job)) => compiled.dependencies.on_failure = vec![job],
            (3, Some(job)) if has_same_task_range(&job) => {
                compiled.dependencies.per_index = vec![job]
            }
            _ => (),
        }
        let request_id = self.cluster.next_request_id();
        let submit_command =
            Command::Job(JobCommand::Submit(Box::new(self.cluster.submission(compiled))));
        let admin = self.cluster.admin_actor();
        if let Ok(Reply::Job(job)) =
            self.cluster.apply(admin, Some(request_id), submit_command.clone()).reply
        {
            self.jobs.push(job);
            let retry_reply = self.cluster.apply(admin, Some(request_id), submit_command).reply;
            assert_eq!(retry_reply, Ok(Reply::Job(job)), "a retry finds the same job");
        }
    }

    /// Proposes to add a node to every existing allocation, and then proposes a placement of a job.
    /// The state may reject any of these proposals.
    fn propose_placement(&mut self, job_seed: u8, node_seed: u8, chain_and_gpu_seed: u8) {
        let Some(job) = pick(&self.jobs, job_seed) else { return };
        let Some(job_record) = self.cluster.state.jobs.get(job) else { return };
        let shape = job_record.compiled.shape.clone();
        let Some((queued_range, _)) = job_record.tasks.queued().next() else { return };
        let chain_len = if shape.is_single_node() {
            queued_range.len.min(u32::from(chain_and_gpu_seed % 5) + 1)
        } else {
            1
        };
        let needs_gpus = shape.groups[0].gpus.parts() > 0;
        let node_count = shape.groups[0].nodes_min as usize;
        let first_node_index = usize::from(node_seed) % self.nodes.len();
        let chosen_nodes = self.nodes.iter().cycle().skip(first_node_index).take(node_count);
        let assignments = chosen_nodes.map(|node| AssignmentChoice {
            node: *node,
            group_index: 0,
            gpus: if needs_gpus {
                whole_gpus([usize::from(chain_and_gpu_seed) % 2])
            } else {
                whole_gpus([])
            },
        });
        let tasks = vec![TaskRange { first: queued_range.first, len: chain_len }];
        let placement = Placement { job, tasks, assignments: assignments.collect() };
        let node_addition_for = |allocation| NodeAddition {
            allocation,
            assignments: placement.assignments[..1].to_vec(),
        };
        let node_additions = Some(self.allocations().into_iter().map(node_addition_for).collect());
        self.cluster
            .apply_ok(Actor::Leader, Command::Plan(Plan { node_additions, ..Plan::default() }));
        let _ = self.cluster.try_place(placement);
    }

    /// Sends a report that a correct agent could send next, from one node of an allocation.
    fn send_report(&mut self, allocation: AllocationId, seed: u8) {
        let allocation_record = self.cluster.state.allocations[allocation].clone();
        let Some(assignment) = allocation_record
            .assignments
            .get(usize::from(seed) % allocation_record.assignments.len())
        else {
            return;
        };
        let node = assignment.node;
        let is_single_node = allocation_record.assignments.len() == 1;
        if self.cluster.state.nodes[node].state == yard_common::state::NodeState::Lost {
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
            0 => drop(self.cluster.report(node, allocation, ReportKind::Ready)),
            1 if allocation_record.started_task_count < allocation_record.startable_task_count
                || !is_single_node =>
            {
                self.cluster.report_started(node, allocation, ONE_TASK)
            }
            // Return the *recalled* tasks: those at the end of the chain that the node may no
            // longer start, and that it has not returned to the queue yet.
            4 if is_single_node
                && allocation_record.startable_task_count
                    < allocation_record.unrecalled_chain_len =>
            {
                let recalled_tasks = allocation_record.chain.slice(
                    allocation_record
                        .startable_task_count
                        .max(allocation_record.started_task_count),
                    allocation_record.unrecalled_chain_len,
                );
                self.cluster.report(node, allocation, ReportKind::Recalled(recalled_tasks));
            }
            5 => self.cluster.report_reaped(node, allocation),
            6 => {
                let inactive_for_ms = u64::from(seed) * 100;
                self.cluster.report(node, allocation, ReportKind::Stalled { inactive_for_ms });
            }
            7 if seed % 3 == 1 => {
                let is_for_planned_stop = seed > 170;
                let report = checkpoint_report(seed.into(), is_for_planned_stop);
                self.cluster.report(node, allocation, report);
            }
            7 if seed % 3 == 2 => {
                drop(self.cluster.report(node, allocation, ReportKind::CheckpointProgress))
            }
            7 => drop(self.cluster.report(node, allocation, ReportKind::Active)),
            _ if !allocation_record.remaining_chain().is_empty() => {
                self.cluster.report_exited(node, allocation, cause)
            }
            _ => (),
        }
    }

    fn change_job(&mut self, job_seed: u8, variant_seed: u8, task_seed: u8) {
        let Some(job) = pick(&self.jobs, job_seed) else { return };
        let tasks = variant_seed
            .is_multiple_of(2)
            .then(|| TaskRange { first: u32::from(task_seed % 6), len: 3 });
        let reason = String::new();
        let adjustment = JobAdjustment {
            priority: Some(i32::from(task_seed % 9) - 4),
            time_limit_ms: Some(u64::from(task_seed) * 1_000 + 1),
            running_max: None,
            force_marker: task_seed.is_multiple_of(5).then_some(true),
        };
        let command = match variant_seed / 2 % 8 {
            0 if variant_seed >= 128 => JobCommand::Remove(job),
            1 if variant_seed >= 128 => JobCommand::Kill { job, tasks },
            0 | 1 => JobCommand::Cancel { job, tasks, reason },
            2 => JobCommand::Requeue { job, tasks },
            3 => JobCommand::Hold { job, reason },
            4 => JobCommand::Release(job),
            5 => JobCommand::Suspend { job, reason },
            6 => JobCommand::Resume(job),
            _ => JobCommand::Adjust { job, adjustment },
        };
        let actor = if job_seed < 128 { self.cluster.admin_actor() } else { self.operator };
        self.apply_and_check_rejection(actor, Command::Job(command));
    }

    fn change_node(&mut self, node_seed: u8, variant_seed: u8) {
        let Some(node) = pick(&self.nodes, node_seed) else { return };
        let node_record = &self.cluster.state.nodes[node];
        let lease = node_record.lease;
        let membership = self.cluster.state.membership.id;
        let schedule = DrainSchedule {
            delay_ms: u64::from(variant_seed) * 100,
            grace_ms: variant_seed.is_multiple_of(3).then_some(60_000),
            reason: String::new(),
        };
        let gpu_uuid = || format!("GPU-n{}-{}", node.0, variant_seed % 3);
        let notice_kinds =
            [NoticeKind::Gone, NoticeKind::Down, NoticeKind::AtRisk, NoticeKind::Freeze];
        let kind = notice_kinds[usize::from(variant_seed % 4)];
        let starts_in_ms = schedule.delay_ms;
        let notice =
            NoticeReport { kind, name: String::new(), starts_in_ms, drain_lead_ms: 10_000 };
        let command = match variant_seed % 17 {
            15 => NodeCommand::SetNotice { node, notice: Some(notice) },
            16 => NodeCommand::SetNotice { node, notice: None },
            0 => NodeCommand::MarkSuspect { node, lease },
            1 | 2 => NodeCommand::MarkLost(yard_core::lease::MarkLost { node, lease, membership }),
            4 if variant_seed.is_multiple_of(3) => {
                let reason = variant_seed.is_multiple_of(2).then(|| "it keeps breaking".into());
                NodeCommand::SetStreamFault { node, reason }
            }
            3 | 4 => NodeCommand::MarkReachable { node, lease },
            5 => NodeCommand::LiftLeasePromises(yard_core::lease::LiftPromises { node, lease }),
            6 => NodeCommand::Drain { node, schedule },
            7 => NodeCommand::Undrain(node),
            8 => NodeCommand::DrainGpu { node, gpu_uuid: gpu_uuid(), reason: String::new() },
            9 => NodeCommand::UndrainGpu { node, gpu_uuid: gpu_uuid() },
            10 if variant_seed.is_multiple_of(4) => {
                NodeCommand::ForgetHistory { node, forgets_incidents: true, forgets_links: true }
            }
            10 => NodeCommand::RequestHealthCheck(node),
            11 => return self.report_health_check(node, variant_seed),
            12 => return self.change_setup(variant_seed),
            13 => NodeCommand::ShuttingDown { node, duration_ms: 1_000 },
            _ => {
                self.last_boot_number += 1;
                let inventory = node_inventory(
                    &format!("n{}", node.0),
                    CPUS_PER_NODE,
                    &["h100"; 2],
                    self.last_boot_number,
                );
                NodeCommand::UpdateInventory { node, inventory }
            }
        };
        let actor = match &command {
            NodeCommand::UpdateInventory { .. } => Actor::Node(node),
            NodeCommand::Drain { .. }
            | NodeCommand::Undrain(_)
            | NodeCommand::DrainGpu { .. }
            | NodeCommand::UndrainGpu { .. }
            | NodeCommand::ShuttingDown { .. }
            | NodeCommand::SetNotice { .. }
            | NodeCommand::ForgetHistory { .. }
            | NodeCommand::RequestHealthCheck(_) => self.cluster.admin_actor(),
            _ => Actor::Leader,
        };
        self.apply_and_check_rejection(actor, Command::Node(command));
    }

    /// Changes or removes the pool's setup script.
    fn change_setup(&mut self, variant_seed: u8) {
        let setup = PoolSetupScript {
            script: format!("echo {}", variant_seed % 3),
            variables: Vec::new(),
            timeout_ms: 1_000,
        };
        let setup = Some(setup).filter(|_| !variant_seed.is_multiple_of(5));
        let command = Command::Config(ConfigCommand::SetPoolSetup(self.cluster.pool, setup));
        self.apply_and_check_rejection(self.cluster.admin_actor(), command);
    }

    /// Reports, as the node's agent, that the requested health check is done. The seed selects the
    /// health conditions, the stage of the pool's setup script, and the results of path checks.
    fn report_health_check(&mut self, node: NodeId, variant_seed: u8) {
        let Some(node_record) = self.cluster.state.nodes.get(node) else { return };
        let mut inventory = (*node_record.inventory).clone();
        inventory.completed_health_check_number = node_record.requested_health_check_number;
        let setup_id = self.cluster.state.pools[node_record.pool].setup_id;
        let stages = [SetupStage::Running, SetupStage::Failed, SetupStage::Done];
        let stage = stages[usize::from(variant_seed) % stages.len()];
        inventory.setup = Some(SetupReport { id: setup_id, stage, since_wall_ms: 1 });
        let kinds = [ConditionKind::GpuFault, ConditionKind::CheckFailed, ConditionKind::ClockSkew];
        let selected_kinds =
            kinds.into_iter().filter(|kind| variant_seed.is_multiple_of(2 + *kind as u8));
        let to_condition = |kind| Condition {
            kind,
            device_index: (kind == ConditionKind::GpuFault).then_some(0),
            since_wall_ms: 1,
            reason: String::new(),
            persists_until_reboot: false,
        };
        inventory.conditions = selected_kinds.map(to_condition).collect();
        inventory.conditions.sort_by_key(|condition| (condition.kind, condition.device_index));
        for device in inventory.devices.iter_mut().take(1) {
            device.healthy =
                !inventory.conditions.iter().any(|condition| condition.device_index == Some(0));
        }
        let absent_path = variant_seed.is_multiple_of(2).then(|| AbsentPath::not_found("/share"));
        let path_checks = self.cluster.state.path_checks(node).into_iter();
        let to_result =
            |check| PathResult { check, absent_path: absent_path.clone(), since_wall_ms: 1 };
        inventory.path_results = Some(path_checks.map(to_result).collect());
        let command = Command::Node(NodeCommand::UpdateInventory { node, inventory });
        self.apply_and_check_rejection(Actor::Node(node), command);
    }

    /// Applies a command, and asserts that a rejection leaves the state's contents unchanged.
    fn apply_and_check_rejection(&mut self, actor: Actor, command: Command) {
        let contents_before = encoded_contents(&self.cluster.state);
        if self.cluster.apply(actor, None, command).reply.is_err() {
            assert_eq!(
                encoded_contents(&self.cluster.state),
                contents_before,
                "a refused command changed the state"
            );
        }
    }
}

/// The encoded state, without its log position, clock and hashes.
fn encoded_contents(state: &State) -> Vec<u8> {
    let empty_state = State::default();
    let mut state = state.clone();
    state.applied_index = empty_state.applied_index;
    state.clock = empty_state.clock;
    state.history_hash = 0;
    state.digest = empty_state.digest;
    state.to_bytes()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn every_history_passes_the_audit(operations in vec(any_operation(), 1..120)) {
        let mut scenario = Scenario::new();
        for operation in &operations {
            // The test cluster audits the state after every command.
            scenario.apply_operation(operation);
        }
    }

    #[test]
    fn a_restored_snapshot_behaves_like_the_original(
        operations in vec(any_operation(), 1..80),
        snapshot_index in 0..80usize,
    ) {
        let mut scenario = Scenario::new();
        scenario.cluster.should_check_invariants = false;
        let mut restored_state = None;
        for (index, operation) in operations.iter().enumerate() {
            if index == snapshot_index.min(operations.len() - 1) {
                let snapshot = scenario.cluster.state.to_bytes();
                restored_state = Some(State::from_bytes(&snapshot).unwrap());
            }
            scenario.cluster.command_log = Some(Vec::new());
            scenario.apply_operation(operation);
            for (log_index, envelope, command) in scenario.cluster.command_log.iter().flatten() {
                if let Some(restored_state) = &mut restored_state {
                    let _ = restored_state.apply(*log_index, envelope, command);
                }
            }
        }
        let restored_state = restored_state.unwrap();
        prop_assert_eq!(restored_state.history_hash, scenario.cluster.state.history_hash);
        prop_assert_eq!(restored_state.digest, scenario.cluster.state.digest);
        prop_assert!(restored_state.to_bytes() == scenario.cluster.state.to_bytes());
    }
}
