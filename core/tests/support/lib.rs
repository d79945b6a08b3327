//! A test cluster without I/O: applies commands to a `State` as a coordinator would, and audits the
//! state (`State::check`) after each command. Also has builders of inventories and compiled jobs.

#![forbid(unsafe_code)]
#![allow(missing_docs, clippy::new_without_default, clippy::unwrap_used)]

pub mod checkpoints;
pub mod machines;
pub mod watchdog;

use std::collections::BTreeMap;
use yard_common::Bytes;
use yard_common::ExitCause;
use yard_common::amount::Amounts;
use yard_common::gpu::{DeviceSet, GpuDevice, GpuGrant, GpuQuantity, GpuRequest};
use yard_common::id::*;
use yard_core::agent::{AssignmentId, ChainLink, CheckpointReport, Exit, Report, ReportKind};
use yard_core::command::*;
use yard_core::event::{ApplyResult, Event};
use yard_core::job::*;
use yard_core::state::State;

pub const GIB: u64 = 1 << 30;
/// The number of CPUs of a node whose size does not matter to the test.
pub const NODE_CPU_COUNT: u64 = 4;
/// The GPU models of a node without GPUs.
pub const NO_GPUS: &[&str] = &[];
/// The task count for [`TestCluster::report_started`], when a single task starts.
pub const ONE_TASK: u32 = 1;
/// The initial difference between the wall clock and the cluster time.
const WALL_OFFSET_MS: u64 = 1_800_000_000_000;

/// A request to raise the feature level to `level`. It lists no supporting coordinators, so it is
/// accepted only as long as the test has added no coordinator to the state.
pub fn feature_level_raise(level: u32) -> FeatureLevelRaise {
    let level = FeatureLevel(level);
    FeatureLevelRaise { level, version: "0.1.0".into(), supported_by: Default::default() }
}

/// A cluster's state and clock. The test acts as the leader, the users and the agents.
pub struct TestCluster {
    pub state: State,
    /// The cluster time that the next command is stamped with.
    pub now_ms: u64,
    /// How far the wall clock is ahead of the cluster time.
    pub wall_offset_ms: u64,
    pub admin: PrincipalId,
    /// The pool that new nodes join.
    pub pool: PoolId,
    /// The queue of new jobs.
    pub queue: QueueId,
    /// The workspace of new jobs.
    pub workspace: WorkspaceId,
    /// The leader that the next command is stamped with.
    pub leader: LeaderId,
    /// The result of the last command.
    pub last_result: Option<ApplyResult>,
    /// Whether the whole state is audited after each command.
    pub should_check_invariants: bool,
    /// If `Some`, each applied command is appended to it.
    pub command_log: Option<Vec<(LogIndex, Envelope, Command)>>,
    last_request_number: u128,
    /// The sequence number of each node's last report.
    last_report_sequences: BTreeMap<NodeId, u64>,
}

impl TestCluster {
    /// A fresh cluster with its administrator, and the workspace, pool and queue `default`.
    pub fn new() -> TestCluster {
        TestCluster::at_level(FEATURE_LEVEL_MAX)
    }

    /// A fresh cluster at the given feature level.
    pub fn at_level(level: FeatureLevel) -> TestCluster {
        let mut test_cluster = TestCluster {
            state: State::default(),
            now_ms: 1_000,
            wall_offset_ms: WALL_OFFSET_MS,
            admin: PrincipalId(0),
            pool: PoolId(0),
            queue: QueueId(0),
            workspace: WorkspaceId(0),
            leader: LeaderId { term: 1, member: MemberId(1) },
            last_result: None,
            should_check_invariants: true,
            command_log: None,
            last_request_number: 1,
            last_report_sequences: BTreeMap::new(),
        };
        test_cluster.apply_ok(Actor::Leader, Command::Cluster(ClusterCommand::LeaderStarted));
        let cluster = ClusterId::from_u128(7);
        let admin_name = "root-admin".to_string();
        let initialize =
            ClusterCommand::Initialize { cluster, admin_name, unix_login: Some("ada".into()) };
        test_cluster.apply_ok(Actor::Leader, Command::Cluster(initialize));
        for level_number in 1..=level.0 {
            test_cluster.apply_ok(
                Actor::Leader,
                Command::Cluster(ClusterCommand::RaiseFeatureLevel(feature_level_raise(
                    level_number,
                ))),
            );
        }
        test_cluster
    }

    /// A cluster that continues from an existing state, at the cluster time `now_ms`.
    pub fn from_state(state: State, now_ms: u64) -> TestCluster {
        let leader = state.leader.expect("the state has a leader");
        let pool = PoolId(0);
        let queue = QueueId(0);
        let workspace = WorkspaceId(0);
        TestCluster {
            state,
            now_ms,
            wall_offset_ms: WALL_OFFSET_MS,
            admin: PrincipalId(0),
            pool,
            queue,
            workspace,
            leader,
            last_result: None,
            should_check_invariants: true,
            command_log: None,
            // Start far above the request ids that the state may already have recorded.
            last_request_number: 1 << 64,
            last_report_sequences: BTreeMap::new(),
        }
    }

    /// Applies a command, and returns its result, which may be a rejection.
    pub fn apply(
        &mut self,
        actor: Actor,
        request_id: Option<RequestId>,
        command: Command,
    ) -> ApplyResult {
        let _ = self.apply_to_state(actor, request_id, &command);
        self.last_result.clone().expect("a command was applied")
    }

    /// Stamps and applies a command, appends it to `command_log`, audits the state, and stores the
    /// result.
    fn apply_to_state(
        &mut self,
        actor: Actor,
        request_id: Option<RequestId>,
        command: &Command,
    ) -> Result<Reply, Rejection> {
        let stamp = Stamp { cluster_ms: self.now_ms, wall_ms: self.wall_offset_ms + self.now_ms };
        let envelope = Envelope { actor, leader: self.leader, stamp, request_id };
        let log_index = LogIndex(self.state.applied_index.0 + 1);
        // Remember each node's generation and checkpoint work, for the check below.
        let old_checkpoint_work =
            self.should_check_invariants.then(|| checkpoints::checkpoint_work_by_node(&self.state));
        let applied = self.state.apply(log_index, &envelope, command);
        if let Some(log) = &mut self.command_log {
            log.push((log_index, envelope, command.clone()));
        }
        if self.should_check_invariants {
            let violations = self.state.check();
            assert!(violations.is_empty(), "after {command:?}:\n{violations:#?}");
        }
        for (id, (generation, work)) in old_checkpoint_work.into_iter().flatten() {
            // The leader sends a node its checkpoint work only when the node's generation changes.
            // So a command that keeps the generation must not change the work.
            if self.state.nodes.get(id).is_some_and(|node| node.generation == generation) {
                assert_eq!(self.state.checkpoint_work(id), work, "node {id} after {command:?}");
            }
        }
        let reply = applied.reply.clone();
        self.last_result = Some(applied);
        reply
    }

    /// Applies a command that must be accepted.
    #[track_caller]
    pub fn apply_ok(&mut self, actor: Actor, command: Command) -> Reply {
        match self.apply_to_state(actor, None, &command) {
            Ok(reply) => reply,
            Err(rejection) => panic!("{command:?} was refused: {rejection}"),
        }
    }

    /// Applies a command that must be refused.
    #[track_caller]
    pub fn apply_refused(&mut self, actor: Actor, command: Command) -> Rejection {
        match self.apply_to_state(actor, None, &command) {
            Ok(reply) => panic!("{command:?} was accepted: {reply:?}"),
            Err(rejection) => rejection,
        }
    }

    /// The cluster's administrator.
    pub fn admin_actor(&self) -> Actor {
        Actor::User(self.admin)
    }

    /// Advances the clock, and applies a tick so that due timers fire.
    pub fn advance_time(&mut self, duration_ms: u64) {
        self.now_ms += duration_ms;
        self.apply_ok(Actor::Leader, Command::Cluster(ClusterCommand::Tick));
    }

    /// Adds a node to the pool `self.pool`. `gpu_models` has one entry per GPU.
    pub fn join_node(&mut self, name: &str, cpu_count: u64, gpu_models: &[&str]) -> NodeId {
        let secret_sha256 = [7; 32];
        let token = TokenId::from_u128(self.state.nodes.records().next_id().0 as u128 + 1);
        let scope = TokenScope::JoinPool(self.pool);
        let add_token =
            AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms: 60_000 };
        self.apply_ok(self.admin_actor(), Command::Access(add_token));
        let boot_number = 1;
        let inventory = node_inventory(name, cpu_count, gpu_models, boot_number);
        let name = name.to_string();
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        match self.apply_ok(Actor::TokenBearer, Command::Node(join)) {
            Reply::Node { node, .. } => node,
            other => panic!("{other:?}"),
        }
    }

    /// Makes a node report `name` as its only capability.
    pub fn set_only_capability(&mut self, node: NodeId, name: &str) {
        let capability =
            Capability { name: name.into(), details: "".into(), unavailable_reason: None };
        let old_inventory = (*self.state.nodes[node].inventory).clone();
        let inventory = Inventory { capabilities: Some([capability].into()), ..old_inventory };
        self.apply_ok(
            Actor::Node(node),
            Command::Node(NodeCommand::UpdateInventory { node, inventory }),
        );
    }

    /// A new request id.
    pub fn next_request_id(&mut self) -> RequestId {
        self.last_request_number += 1;
        RequestId::from_u128(self.last_request_number)
    }

    /// Submits a job that must be accepted.
    #[track_caller]
    pub fn submit(&mut self, compiled: CompiledJob) -> JobId {
        let request_id = self.next_request_id();
        let submission = self.submission(compiled);
        let command = Command::Job(JobCommand::Submit(Box::new(submission)));
        match self.apply(self.admin_actor(), Some(request_id), command).reply {
            Ok(Reply::Job(job)) => job,
            other => panic!("{other:?}"),
        }
    }

    /// Submits a job as `actor`. The job must be accepted.
    #[track_caller]
    pub fn submit_as(&mut self, actor: Actor, compiled: CompiledJob) -> JobId {
        let request_id = self.next_request_id();
        let command = Command::Job(JobCommand::Submit(Box::new(self.submission(compiled))));
        match self.apply(actor, Some(request_id), command).reply {
            Ok(Reply::Job(job)) => job,
            other => panic!("{other:?}"),
        }
    }

    /// Adds a user with these roles, and returns the actor for the user's commands.
    #[track_caller]
    pub fn add_user(&mut self, name: &str, grants: Vec<RoleGrant>) -> Actor {
        let add_user = AccessCommand::AddUser { name: name.into(), unix_login: None, grants };
        match self.apply_ok(self.admin_actor(), Command::Access(add_user)) {
            Reply::Created(Object::User(user)) => Actor::User(user),
            other => panic!("{other:?}"),
        }
    }

    /// A submission of the job to `self.workspace` and `self.queue`.
    pub fn submission(&self, compiled: CompiledJob) -> JobSubmission {
        let workspace = self.workspace;
        let queue = self.queue;
        JobSubmission { workspace, queue, experiment: None, compiled, spec: "{}".into() }
    }

    /// Applies a job command as the administrator. The command must be accepted.
    #[track_caller]
    pub fn apply_job_command(&mut self, command: JobCommand) -> Reply {
        self.apply_ok(self.admin_actor(), Command::Job(command))
    }

    /// Cancels these tasks of a job, or the whole job if `tasks` is `None`, as the administrator.
    #[track_caller]
    pub fn cancel(&mut self, job: JobId, tasks: Option<TaskRange>) {
        self.apply_job_command(JobCommand::Cancel { job, tasks, reason: String::new() });
    }

    /// Places tasks of a job, with one assignment on each node and no GPUs. All assignments are in
    /// group 0, the only node group of a job without roles. The placement must be accepted.
    #[track_caller]
    pub fn place(&mut self, job: JobId, tasks: TaskRange, nodes: &[NodeId]) -> AllocationId {
        let assignment_on =
            |node: &NodeId| AssignmentChoice { node: *node, group_index: 0, gpus: GpuGrant::NONE };
        let assignments = nodes.iter().map(assignment_on).collect();
        self.try_place(Placement { job, tasks: vec![tasks], assignments }).unwrap()
    }

    /// Commits a plan with this one placement, and returns the result of the placement.
    pub fn try_place(&mut self, placement: Placement) -> Result<AllocationId, Rejection> {
        let plan = Plan { placements: vec![placement], ..Plan::default() };
        match self.apply_ok(Actor::Leader, Command::Plan(plan)) {
            Reply::PlanApplied { placements } => placements[0].clone(),
            other => panic!("{other:?}"),
        }
    }

    /// Applies a node's report about its assignment in group 0.
    #[track_caller]
    pub fn report(&mut self, node: NodeId, allocation: AllocationId, kind: ReportKind) -> Reply {
        let command = self.report_command(node, allocation, kind);
        self.apply_ok(Actor::Node(node), command)
    }

    /// Builds the command for [`TestCluster::report`], with the node's next sequence number.
    pub fn report_command(
        &mut self,
        node: NodeId,
        allocation: AllocationId,
        kind: ReportKind,
    ) -> Command {
        let sequence = self.next_report_sequence(node);
        let assignment = AssignmentId { allocation, group_index: 0 };
        let reports = vec![Report { sequence, assignment, kind }];
        Command::Report(NodeReportBatch { node, reports })
    }

    /// Allocates the sequence number for the node's next report.
    pub fn next_report_sequence(&mut self, node: NodeId) -> Sequence {
        let sequence = self.last_report_sequences.entry(node).or_insert(0);
        *sequence += 1;
        Sequence(*sequence)
    }

    /// Reports that the next `task_count` tasks of a chain have started. For a gang of several
    /// nodes, pass [`ONE_TASK`]: the report then says that this node's assignment has started.
    #[track_caller]
    pub fn report_started(&mut self, node: NodeId, allocation: AllocationId, task_count: u32) {
        let record = &self.state.allocations[allocation];
        let is_single_node = record.assignments.len() == 1;
        let first_position = if is_single_node { record.started_task_count } else { 0 };
        let started_tasks = record.chain.slice(first_position, first_position + task_count);
        self.report(node, allocation, ReportKind::Started(started_tasks));
    }

    /// Reports that the next task of a chain, or a node's assignment of a gang, has exited.
    #[track_caller]
    pub fn report_exited(&mut self, node: NodeId, allocation: AllocationId, cause: ExitCause) {
        let (task_index, attempt) =
            self.state.allocations[allocation].remaining_chain().tasks().next().unwrap();
        let link = ChainLink { tasks: TaskRange::one(task_index), attempt };
        let exit = Exit { link, cause, actual_status: None, rank: None };
        self.report(node, allocation, ReportKind::Exited(vec![exit]));
    }

    /// Reports that no process of the node's assignment remains.
    #[track_caller]
    pub fn report_reaped(&mut self, node: NodeId, allocation: AllocationId) {
        self.report(node, allocation, ReportKind::Reaped);
    }

    /// Reports that a single-node attempt has started, has exited with `cause`, and has been
    /// reaped.
    #[track_caller]
    pub fn run_to_end(&mut self, node: NodeId, allocation: AllocationId, cause: ExitCause) {
        self.report_started(node, allocation, ONE_TASK);
        self.report_exited(node, allocation, cause);
        self.report_reaped(node, allocation);
    }

    /// Marks a node `Lost`.
    pub fn mark_lost(&mut self, node: NodeId) {
        let lease = self.state.nodes[node].lease;
        let membership = self.state.membership.id;
        let mark_lost = yard_core::lease::MarkLost { node, lease, membership };
        self.apply_ok(Actor::Leader, Command::Node(NodeCommand::MarkLost(mark_lost)));
    }

    /// Commits that an unreachable node is reachable again.
    pub fn mark_reachable(&mut self, node: NodeId) {
        let lease = self.state.nodes[node].lease;
        self.apply_ok(Actor::Leader, Command::Node(NodeCommand::MarkReachable { node, lease }));
    }

    /// The events that the last command produced.
    pub fn last_events(&self) -> &[Event] {
        self.last_result.as_ref().map_or(&[], |applied| &applied.events)
    }

    /// The states of a job's tasks by index range, such as `0:Running 1-3:Queued`.
    pub fn task_states(&self, job: JobId) -> String {
        let states = self.state.jobs[job]
            .tasks
            .iter()
            .map(|(range, status)| format!("{range}:{}", status.phase.state()));
        states.collect::<Vec<_>>().join(" ")
    }
}

/// The inventory of a node with 4 GiB of memory per CPU and 80 GiB per GPU. `gpu_models` has one
/// entry per GPU, and `boot_number` becomes the boot id.
pub fn node_inventory(
    name: &str,
    cpu_count: u64,
    gpu_models: &[&str],
    boot_number: u128,
) -> Inventory {
    let to_device = |(position, model): (usize, &&str)| GpuDevice {
        uuid: format!("GPU-{name}-{position}"),
        model: (*model).to_string(),
        memory: Bytes(80 * GIB),
        mig: None,
        healthy: true,
    };
    Inventory {
        boot_id: BootId::from_u128(boot_number),
        amounts: Amounts {
            cpu_milli: cpu_count * 1000,
            memory_bytes: cpu_count * 4 * GIB,
            disk_bytes: 100 * GIB,
        },
        devices: gpu_models.iter().enumerate().map(to_device).collect(),
        labels: vec![("rack".into(), "r1".into())],
        address: name.into(),
        version: "0.1.0".into(),
        conditions: Vec::new(),
        completed_health_check_number: 0,
        setup: None,
        path_results: None,
        evacuation: None,
        capabilities: None,
    }
}

/// A job's report of a checkpoint at `step`. `is_for_planned_stop` is true if the job saved the
/// checkpoint in response to a planned stop.
pub fn checkpoint_report(step: u64, is_for_planned_stop: bool) -> ReportKind {
    let uri = format!("/c/{step}").into();
    ReportKind::Checkpoint(CheckpointReport { number: step, uri, step, is_for_planned_stop })
}

/// A job of one task on one node with one CPU.
pub fn single_task_job() -> CompiledJob {
    CompiledJob {
        name: "job".into(),
        shape: TaskShape { groups: vec![group_of_nodes(1, 1)], ..TaskShape::default() },
        grace_ms: 30_000,
        prepare_timeout_ms: 900_000,
        ..CompiledJob::default()
    }
}

/// A gang of `node_count` nodes with `cpu_count` CPUs each.
pub fn gang_of(node_count: u32, cpu_count: u64) -> CompiledJob {
    let mut compiled = single_task_job();
    compiled.shape.groups = vec![group_of_nodes(node_count, cpu_count)];
    compiled
}

/// An array of `task_count` tasks, each on one node with one CPU.
pub fn array_of(task_count: u32) -> CompiledJob {
    let tasks = TaskRange { first: 0, len: task_count };
    let array =
        Some(TaskArray { tasks, running_max: None, failures_max: None, user_indices: Vec::new() });
    CompiledJob { array, ..single_task_job() }
}

/// A single-node job with `gpu_count` whole GPUs.
pub fn job_with_gpus(gpu_count: u16) -> CompiledJob {
    let mut compiled = single_task_job();
    compiled.shape.groups[0].gpus =
        GpuRequest { count: GpuQuantity::Whole(gpu_count), ..GpuRequest::NONE };
    compiled
}

/// A group of `node_count` nodes, each with one rank, `cpu_count` CPUs and 1 GiB of memory.
pub fn group_of_nodes(node_count: u32, cpu_count: u64) -> Group {
    Group {
        name: "main".into(),
        nodes_min: node_count,
        nodes_max: node_count,
        ranks_per_node: 1,
        cpus: RequestedAmount::Exactly(cpu_count * 1000),
        memory: RequestedAmount::Exactly(GIB),
        disk: Bytes(0),
        gpus: GpuRequest::NONE,
    }
}

/// A grant of the whole GPUs at these positions in a node's inventory.
pub fn whole_gpus(positions: impl IntoIterator<Item = usize>) -> GpuGrant {
    GpuGrant::whole(positions.into_iter().collect::<DeviceSet>())
}
