//! Tests of the messages that users and agents receive about a cluster's state, from a job's
//! submission to its exit.
//!
//! - A *detail* is the message that describes an assignment to its agent.
//! - A task's *user index* is its array index, as written in the job file. Its *position* counts
//!   from 0 without gaps, so the two differ only if the array's indices have gaps.

use yard_common::gpu::{GpuDevice, WHOLE_GPU_PARTS};
use yard_common::id::*;
use yard_common::spec::JobSpec;
use yard_common::{Amounts, Bytes, ExitCause};
use yard_convert::detail::{GangLayout, ParsedSpec, build_detail};
use yard_convert::wire::Payload;
use yard_core::agent::{AssignmentId, ChainLink, Exit, Report, ReportKind};
use yard_core::command::Interface;
use yard_core::command::*;
use yard_core::compile::{CompileContext, compile};
use yard_core::event::Event;
use yard_core::launch::{LaunchSpec, StartMode};
use yard_core::sharing::{Charge, GpusAndCpus, QueueRules, SharingCommand};
use yard_core::state::{QuotaUsage, QuotaUsageKey, State};
use yard_proto::convert::{ConvertError, page};
use yard_proto::{internal, v1};
use yard_scheduler::{Cache, SchedulerInputs, WorkBudget, plan};

const GIB: u64 = 1 << 30;

/// A cluster's state machine, without processes or I/O.
struct TestCluster {
    state: State,
    now_ms: u64,
    /// The events of the last command.
    last_events: Vec<Event>,
}

impl TestCluster {
    fn new() -> TestCluster {
        let mut cluster =
            TestCluster { state: State::default(), now_ms: 1_000, last_events: Vec::new() };
        cluster.apply_ok(Actor::Leader, Command::Cluster(ClusterCommand::LeaderStarted));
        let cluster_id = ClusterId::from_u128(7);
        let initialize = ClusterCommand::Initialize {
            cluster: cluster_id,
            admin_name: "ada".into(),
            unix_login: Some("ada1".into()),
        };
        cluster.apply_ok(Actor::Leader, Command::Cluster(initialize));
        for level in 1..=FEATURE_LEVEL_MAX.0 {
            let level = FeatureLevel(level);
            let supported_by = Default::default();
            let raise = FeatureLevelRaise { level, version: "0.1.0".into(), supported_by };
            cluster.apply_ok(
                Actor::Leader,
                Command::Cluster(ClusterCommand::RaiseFeatureLevel(raise)),
            );
        }
        cluster
    }

    fn detail(&self, node: NodeId, id: AssignmentId) -> Option<internal::AssignmentDetailsMessage> {
        let job = self.state.allocations[id.allocation].job;
        let parsed_spec = ParsedSpec::parse(&self.state.jobs[job]);
        let layout =
            GangLayout::new(&self.state, &self.state.allocations[id.allocation], &parsed_spec);
        build_detail(&self.state, node, id, &parsed_spec, &layout)
    }

    /// Applies a command, and panics if it is rejected.
    #[track_caller]
    fn apply_ok(&mut self, actor: Actor, command: Command) -> Reply {
        let leader = LeaderId { term: 1, member: MemberId(1) };
        let stamp = Stamp { cluster_ms: self.now_ms, wall_ms: 1_800_000_000_000 + self.now_ms };
        let index = LogIndex(self.state.applied_index.0 + 1);
        let request_id = Some(RequestId::from_u128(index.0.into()));
        let envelope = Envelope { actor, leader, stamp, request_id };
        let applied = self.state.apply(index, &envelope, &command);
        self.last_events = applied.events;
        applied.reply.unwrap_or_else(|rejection| panic!("{command:?} was refused: {rejection}"))
    }

    fn join_node(&mut self, name: &str, gpu_count: usize) -> NodeId {
        let token = TokenId::from_u128(self.state.applied_index.0.into());
        let secret_sha256 = [7; 32];
        let scope = TokenScope::JoinPool(PoolId(0));
        let add_token =
            AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms: 60_000 };
        self.apply_ok(Actor::User(PrincipalId(0)), Command::Access(add_token));
        let new_device = |index| GpuDevice {
            uuid: format!("GPU-{name}-{index}"),
            model: "h100".into(),
            memory: Bytes(80 * GIB),
            mig: None,
            healthy: true,
        };
        let inventory = Inventory {
            boot_id: BootId::from_u128(1),
            amounts: Amounts { cpu_milli: 8_000, memory_bytes: 32 * GIB, disk_bytes: 100 * GIB },
            devices: (0..gpu_count).map(new_device).collect(),
            labels: vec![("rack".into(), "r1".into())],
            address: format!("{name}.lan"),
            version: "0.1.0".into(),
            conditions: Vec::new(),
            completed_health_check_number: 0,
            setup: None,
            path_results: None,
            evacuation: None,
            capabilities: None,
        };
        let name = name.to_string();
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        match self.apply_ok(Actor::TokenBearer, Command::Node(join)) {
            Reply::Node { node, .. } => node,
            other => panic!("{other:?}"),
        }
    }

    fn submit(&mut self, yaml: &str) -> JobId {
        let spec = JobSpec::from_yaml(yaml).unwrap();
        let context = CompileContext::EMPTY;
        let submission = JobSubmission {
            workspace: WorkspaceId(0),
            queue: QueueId(0),
            experiment: Some("digits".into()),
            compiled: compile(&spec, &context),
            spec: spec.to_json().into(),
        };
        let command = Command::Job(JobCommand::Submit(Box::new(submission)));
        match self.apply_ok(Actor::User(PrincipalId(0)), command) {
            Reply::Job(job) => job,
            other => panic!("{other:?}"),
        }
    }

    /// Runs and commits one round of the scheduler, and returns the new allocations.
    fn schedule(&mut self) -> Vec<AllocationId> {
        self.commit_changed_plan(|_| ())
    }

    /// Places the first two tasks of an array as one chain. The scheduler itself builds chains only
    /// after a task has finished.
    fn schedule_chain_of_two(&mut self) -> AllocationId {
        self.commit_changed_plan(|plan| plan.placements[0].tasks[0].len = 2)[0]
    }

    fn commit_changed_plan(&mut self, change: impl FnOnce(&mut Plan)) -> Vec<AllocationId> {
        let inputs = SchedulerInputs::default();
        let state_snapshot = self.state.clone();
        let cache = &mut Cache::default();
        let mut round = plan(cache, &state_snapshot, self.now_ms, &inputs, WorkBudget::UNLIMITED);
        change(&mut round.plan);
        match self.apply_ok(Actor::Leader, Command::Plan(round.plan)) {
            Reply::PlanApplied { placements } => {
                placements.into_iter().map(Result::unwrap).collect()
            }
            other => panic!("{other:?}"),
        }
    }

    fn report(&mut self, node: NodeId, allocation: AllocationId, kind: ReportKind) {
        let sequence = Sequence(self.state.nodes[node].last_report_sequence.0 + 1);
        let assignment = AssignmentId { allocation, group_index: 0 };
        let reports = vec![Report { sequence, assignment, kind }];
        self.apply_ok(Actor::Node(node), Command::Report(NodeReportBatch { node, reports }));
    }

    fn job_message(&self, id: JobId) -> v1::Job {
        yard_convert::job_to_proto(&self.state, id, &self.state.jobs[id])
    }

    /// The job's *runs*: ranges of consecutive tasks with the same status.
    fn task_runs(&self, id: JobId) -> Vec<v1::TaskRun> {
        let job = &self.state.jobs[id];
        let runs_max = 100;
        let (runs, next_position) =
            yard_convert::task_runs(&self.state, job, job.tasks.range(), |_| true, runs_max);
        assert_eq!(next_position, None);
        runs
    }
}

const GANG_YAML: &str = "
name: llama-ft
nodes: 2
ranks_per_node: 2
resources: { gpus: 2, cpus: 2, memory: 4GiB }
time_limit: 2h
command: python3 train.py
";

#[test]
fn job_attempt_and_node_messages_follow_a_gang_from_queue_to_placement() {
    let mut cluster = TestCluster::new();
    let nodes = [cluster.join_node("n1", 4), cluster.join_node("n2", 4)];
    let id = cluster.submit(GANG_YAML);
    let job = cluster.job_message(id);
    assert_eq!((&*job.name, &*job.owner, &*job.workspace), ("llama-ft", "ada", "default"));
    assert_eq!((&*job.queue, &*job.experiment, &*job.pool), ("default", "digits", ""));
    let four_gpus = 4 * u64::from(WHOLE_GPU_PARTS);
    assert_eq!((job.state(), job.nodes, job.gpu_parts), (v1::JobState::Queued, 2, four_gpus));
    assert_eq!(job.counts.unwrap().queued, 1);
    assert_eq!(job.time_limit_ms, Some(7_200_000));
    assert_eq!(job.submitted.unwrap().wall_ms, 1_800_000_001_000);

    let allocation = cluster.schedule()[0];
    let job = cluster.job_message(id);
    assert_eq!((job.state(), job.attempt), (v1::JobState::Preparing, 1));
    assert_eq!((job.nodes_held, job.nodes_held_count), (vec!["n1".into(), "n2".into()], 2));
    let attempts = yard_convert::current_attempts(
        &cluster.state,
        allocation,
        &cluster.state.allocations[allocation],
    );
    let [attempt] = &attempts[..] else { panic!("{attempts:?}") };
    assert_eq!((attempt.attempt, attempt.state()), (1, v1::AttemptState::Preparing));
    // The API calls assignments `shares`.
    let assignments: Vec<_> = attempt
        .shares
        .iter()
        .map(|assignment| {
            (&*assignment.node, assignment.first_rank, assignment.ranks, assignment.gpu_uuids.len())
        })
        .collect();
    assert_eq!(assignments, [("n1", 0, 2, 2), ("n2", 2, 2, 2)]);

    let heartbeat_age_ms = Some(40);
    let node = yard_convert::node_to_proto(
        &cluster.state,
        nodes[0],
        &cluster.state.nodes[nodes[0]],
        heartbeat_age_ms,
    );
    assert_eq!((&*node.name, node.gpus.len(), node.gpus_free, node.gpus_bad), ("n1", 4, 2, 0));
    assert_eq!((node.silent_ms, node.conditions.len()), (heartbeat_age_ms, 0));
    assert_eq!((node.shares.len(), node.shares[0].job_id), (1, id.0));
    assert_eq!(node.used.unwrap().cpu_milli, 2_000);
}

fn gang_of(detail: &internal::AssignmentDetailsMessage) -> Vec<internal::GangNode> {
    <internal::PackedGang as prost::Message>::decode(&*detail.packed_gang).unwrap().nodes
}

#[test]
fn an_assignment_detail_has_its_job_launch_spec_gpus_and_gang() {
    let mut cluster = TestCluster::new();
    let nodes = [cluster.join_node("n1", 4), cluster.join_node("n2", 4)];
    let id = cluster.submit(GANG_YAML);
    let allocation = cluster.schedule()[0];
    let assignment = AssignmentId { allocation, group_index: 0 };
    let detail = cluster.detail(nodes[1], assignment).unwrap();
    assert_eq!((detail.job_id, &*detail.job_name, &*detail.owner), (id.0, "llama-ft", "ada"));
    assert_eq!((&*detail.unix_login, &*detail.experiment), ("ada1", "digits"));
    assert_eq!((detail.node_rank, &*detail.group_name), (1, "main"));
    let launch = LaunchSpec::from_payload(&detail.launch_spec).unwrap();
    assert_eq!((launch.start_mode, launch.program.arguments.len()), (StartMode::Ranks, 3));
    let command_of =
        |text: &str| yard_common::spec::JobSpec::from_json(text).unwrap().command.clone();
    assert_eq!(
        command_of(&detail.job_file_json),
        command_of(&cluster.state.jobs[id].spec),
        "agents read the spec"
    );
    assert!(detail.gpu_uuids.iter().all(|uuid| uuid.starts_with("GPU-n2-")));
    assert_eq!((detail.gpu_uuids.len(), detail.gpu_parts_each), (2, WHOLE_GPU_PARTS.into()));
    let gang = gang_of(&detail);
    let gang: Vec<_> = gang
        .iter()
        .map(|node| (&*node.address, node.rank_count, node.first_rank, node.gpu_count))
        .collect();
    assert_eq!(gang, [("n1.lan", 2, 0, 2), ("n2.lan", 2, 2, 2)]);
    assert_eq!((detail.task_count, detail.tasks.len()), (1, 1));
    assert_eq!(detail.tasks[0].last_cause, None);
    let unknown_assignment = AssignmentId { allocation, group_index: 3 };
    assert_eq!(cluster.detail(nodes[1], unknown_assignment), None);
}

#[test]
fn ranks_use_the_network_that_all_their_nodes_are_on() {
    let mut cluster = TestCluster::new();
    let nodes = [cluster.join_node("n1", 4), cluster.join_node("n2", 4)];
    for (node, address) in nodes.into_iter().zip(["10.1.0.1", "10.1.0.2"]) {
        let address = address.parse().unwrap();
        let name = "ib0".into();
        let prefix_len = 24;
        let speed_mbit = 200_000;
        let interface = Interface { name, address, prefix_len, speed_mbit, rdma_device: None };
        let capabilities = Some([interface.to_capability()].into());
        let inventory =
            Inventory { capabilities, ..(*cluster.state.nodes[node].inventory).clone() };
        cluster.apply_ok(
            Actor::Node(node),
            Command::Node(NodeCommand::UpdateInventory { node, inventory }),
        );
    }
    cluster.submit("nodes: 2\nlaunch: torch\ncommand: a");
    let allocation = cluster.schedule()[0];
    let detail = cluster.detail(nodes[1], AssignmentId { allocation, group_index: 0 }).unwrap();
    let addresses: Vec<_> = gang_of(&detail).into_iter().map(|node| node.address).collect();
    assert_eq!(addresses, ["10.1.0.1", "10.1.0.2"]);
    let launch = LaunchSpec::from_payload(&detail.launch_spec).unwrap();
    let nccl_variable = launch
        .launcher_variables
        .iter()
        .find(|variable| variable.name.starts_with("NCCL"))
        .unwrap();
    assert_eq!((&*nccl_variable.name, &*nccl_variable.value), ("NCCL_SOCKET_IFNAME", "=ib0"));
    let attempts = yard_convert::current_attempts(
        &cluster.state,
        allocation,
        &cluster.state.allocations[allocation],
    );
    assert_eq!(attempts[0].network, "10.1.0.0/24 (ib0)");
}

#[test]
fn details_that_do_not_fit_with_the_desired_set_are_sent_first() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("n1", 0);
    let desired_set = cluster.state.desired_set(node).unwrap();
    let detail = internal::AssignmentDetailsMessage {
        job_file_json: "x".repeat(3 << 20),
        ..internal::AssignmentDetailsMessage::default()
    };
    let messages =
        yard_convert::detail::desired_set_messages(&desired_set, vec![detail; 5]).unwrap();
    // For each message: whether it lacks the desired set, and the number of its details.
    let message_summaries: Vec<_> = messages
        .iter()
        .map(|message| (message.payload.is_empty(), message.details.len()))
        .collect();
    assert_eq!(message_summaries, [(true, 2), (true, 2), (false, 1)]);
    let messages_without_details =
        yard_convert::detail::desired_set_messages(&desired_set, Vec::new()).unwrap();
    assert_eq!(messages_without_details.len(), 1);
}

#[test]
fn tasks_are_reported_by_user_index() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("n1", 0);
    let id = cluster.submit("command: 'true'\nresources: { cpus: 8 }\narray: '0,8-10'\n");
    let job = cluster.job_message(id);
    assert!(job.is_array && job.task_count == 4);
    let ranges_of = |runs: &[v1::TaskRun]| -> Vec<(u32, u32)> {
        runs.iter().map(|run| run.tasks.unwrap()).map(|tasks| (tasks.first, tasks.len)).collect()
    };
    assert_eq!(ranges_of(&cluster.task_runs(id)), [(0, 1), (8, 3)]);
    let event_bodies = yard_convert::event_to_proto(
        &cluster.state,
        &Event::TaskStateChanged {
            job: id,
            tasks: TaskRange { first: 0, len: 2 },
            state: yard_common::state::TaskState::Queued,
            cause: None,
        },
    );
    assert_eq!(event_bodies.len(), 2, "{event_bodies:?}");

    let allocation = cluster.schedule_chain_of_two();
    let assignment = AssignmentId { allocation, group_index: 0 };
    let detail = cluster.detail(node, assignment).unwrap();
    // Each pair is a task's position and its user index.
    let tasks: Vec<_> = detail
        .tasks
        .iter()
        .map(|task| (task.tasks.unwrap().first, task.first_user_index))
        .collect();
    assert_eq!(tasks, [(0, 0), (1, 8)]);

    // The first task of the chain runs while the second waits. The first then fails, and is
    // reported with its exit cause.
    let chain = cluster.state.allocations[allocation].chain.clone();
    cluster.report(node, allocation, ReportKind::Started(chain.slice(0, 1)));
    let attempts = yard_convert::current_attempts(
        &cluster.state,
        allocation,
        &cluster.state.allocations[allocation],
    );
    let attempt_states: Vec<_> = attempts
        .iter()
        .map(|attempt| (attempt.tasks.unwrap().first, attempt.tasks.unwrap().len, attempt.state()))
        .collect();
    assert_eq!(
        attempt_states,
        [(0, 1, v1::AttemptState::Running), (8, 1, v1::AttemptState::Preparing)]
    );
    let link = ChainLink { tasks: TaskRange::one(0), attempt: AttemptNumber(1) };
    let cause = ExitCause::Exited(3);
    let exit = Exit { link, cause, actual_status: None, rank: Some(0) };
    cluster.report(node, allocation, ReportKind::Exited(vec![exit]));
    let event_bodies = cluster
        .last_events
        .iter()
        .flat_map(|event| yard_convert::event_to_proto(&cluster.state, event));
    let is_first_task_end = |body: &v1::event::What| {
        matches!(body, v1::event::What::AttemptEnded(end)
            if end.tasks.unwrap().first == 0 && end.cause == Some(cause.into()))
    };
    assert!(
        event_bodies.into_iter().any(|body| is_first_task_end(&body)),
        "{:?}",
        cluster.last_events
    );
    assert_eq!(cluster.job_message(id).cause, Some(cause.into()));
    let first_run = &cluster.task_runs(id)[0];
    assert_eq!((first_run.state(), first_run.cause), (v1::TaskState::Failed, Some(cause.into())));
}

#[test]
fn the_detail_of_a_parameter_sweep_has_the_parameters_of_each_task() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("n1", 0);
    let yaml = "command: train\nresources: { cpus: 8 }\nsweep: { LR: [0.1, 0.2], SEED: 0..1 }\n";
    let id = cluster.submit(yaml);
    let allocation = cluster.schedule_chain_of_two();
    let assignment = AssignmentId { allocation, group_index: 0 };
    let detail = cluster.detail(node, assignment).unwrap();
    let task_parameters: Vec<_> = detail
        .tasks
        .iter()
        .map(|task| {
            let pairs = task
                .parameters
                .iter()
                .map(|parameter| format!("{}={}", parameter.key, parameter.value));
            (task.first_user_index, pairs.collect::<Vec<_>>().join(" "))
        })
        .collect();
    let expected = [(0, "LR=0.1 SEED=0"), (1, "LR=0.1 SEED=1")];
    let expected: Vec<_> =
        expected.iter().map(|(index, text)| (*index, (*text).to_string())).collect();
    assert_eq!(task_parameters, expected);
    assert_eq!(cluster.job_message(id).task_count, 4);
}

#[test]
fn an_array_task_gets_the_row_of_its_user_index() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("n1", 0);
    let yaml = "command: train\nresources: { cpus: 8 }\n\
        array: { indices: \"1,3\", each: [{LR: a}, {LR: b}, {LR: c}, {LR: d}] }\n";
    let id = cluster.submit(yaml);
    let mut sent_tasks = Vec::new();
    for allocation in cluster.schedule() {
        let assignment = AssignmentId { allocation, group_index: 0 };
        let detail = cluster.detail(node, assignment).unwrap();
        sent_tasks.extend(detail.tasks.iter().map(|task| {
            let position = task.tasks.unwrap().first;
            (position, task.first_user_index, task.parameters[0].value.clone())
        }));
        // In a detail's spec, the text `"rows"` replaces the array's table of parameters, so that
        // not every assignment receives the whole table.
        assert!(detail.job_file_json.contains(r#""each":"rows""#), "{}", detail.job_file_json);
        let spec = yard_common::spec::JobSpec::from_json(&detail.job_file_json).unwrap();
        assert_eq!(spec.task_count(), Some(2));
    }
    // Only one task is sent, since the chain has half of the tasks.
    assert_eq!(sent_tasks, [(0, 1, "b".to_string())], "user index 1 gets row `b`");
    assert_eq!(cluster.job_message(id).task_count, 2);
    let spec = yard_common::spec::JobSpec::from_yaml(yaml).unwrap();
    assert_eq!(yard_convert::task_parameters(&cluster.state.jobs[id], &spec, 3)[0].value, "d");
    assert!(yard_convert::task_parameters(&cluster.state.jobs[id], &spec, 4).is_empty());
}

#[test]
fn a_held_job_has_its_pending_reason_without_a_scheduler_round() {
    let mut cluster = TestCluster::new();
    let id = cluster.submit("command: train\nhold: true\n");
    let job = cluster.job_message(id);
    assert_eq!(job.reason(), v1::PendingReason::Held);
    assert!(job.held.is_some() && job.suspended.is_none());
    cluster.apply_ok(Actor::User(PrincipalId(0)), Command::Job(JobCommand::Release(id)));
    assert_eq!(cluster.job_message(id).reason(), v1::PendingReason::Unspecified);
}

#[test]
fn queue_settings_quota_scopes_and_grants_convert_by_name() {
    let mut cluster = TestCluster::new();
    let admin = Actor::User(PrincipalId(0));
    let queue = QueueId(0);
    let queue_message =
        yard_convert::queue_to_proto(&cluster.state, queue, &cluster.state.queues[queue]);
    let mut settings = queue_message.settings.unwrap();
    settings.pools = vec!["default".into()];
    settings.priority = -3;
    let config = yard_convert::queue_config_from_proto(&cluster.state, &settings).unwrap();
    cluster.apply_ok(admin, Command::Config(ConfigCommand::SetQueue(queue, config)));
    let queue_message =
        yard_convert::queue_to_proto(&cluster.state, queue, &cluster.state.queues[queue]);
    assert_eq!(queue_message.settings.unwrap(), settings);
    settings.pools.push("nowhere".into());
    let error = yard_convert::queue_config_from_proto(&cluster.state, &settings).unwrap_err();
    assert_eq!(error, ConvertError::NoSuch { what: "pool", name: "nowhere".into() });

    let scope = QuotaScope::EachOwnerInQueue(queue);
    let scope_message = yard_convert::quota_scope_to_proto(&cluster.state, scope);
    assert_eq!(
        yard_convert::quota_scope_from_proto(&cluster.state, Some(&scope_message)),
        Ok(scope)
    );
    let missing_scope_result = yard_convert::quota_scope_from_proto(&cluster.state, None);
    assert_eq!(missing_scope_result, Err(ConvertError::Missing { field: "scope" }));

    let user = yard_convert::user_to_proto(
        &cluster.state,
        PrincipalId(0),
        &cluster.state.principals[PrincipalId(0)],
    );
    assert_eq!((&*user.name, &*user.unix_login), ("ada", "ada1"));
    let grants = yard_convert::grants_from_proto(&cluster.state, &user.grants).unwrap();
    assert_eq!(grants, cluster.state.principals[PrincipalId(0)].role_grants);
    let unknown_role = v1::Grant { workspace: String::new(), role: 77 };
    assert!(yard_convert::grants_from_proto(&cluster.state, &[unknown_role]).is_err());
}

#[test]
fn unknown_names_and_job_ids_are_rejected() {
    let cluster = TestCluster::new();
    assert_eq!(yard_convert::queue_id(&cluster.state, "default"), Ok(QueueId(0)));
    let long_name = "x".repeat(1_000_000);
    let error = yard_convert::node_id(&cluster.state, &long_name).unwrap_err();
    assert!(error.to_string().len() < 100);
    assert!(yard_convert::job_id(&cluster.state, u64::MAX).is_err());
    assert!(yard_convert::job_id(&cluster.state, 0).is_err());
}

#[test]
fn pages_have_a_size_limit_and_a_continuation_key() {
    let new_page =
        |size, after_key: &str| v1::Page { size, after_key: after_key.into(), applied_index: 9 };
    assert_eq!(page::rows_max(None), yard_common::limits::PAGE_ROWS_MAX);
    assert_eq!(page::rows_max(Some(&new_page(10, ""))), 10);
    let capped_rows = page::rows_max(Some(&new_page(u32::MAX, "")));
    assert_eq!(capped_rows, yard_common::limits::PAGE_ROWS_MAX);
    assert_eq!(page::after_number::<u64>(Some(&new_page(0, "41"))), Ok(Some(41)));
    assert_eq!(page::after_number::<u64>(None), Ok(None));
    assert_eq!(page::after_number::<u64>(Some(&new_page(0, "x"))), Err(ConvertError::BadKey));
    let applied_index_min = page::index_min(Some(&new_page(0, "")));
    assert_eq!(applied_index_min, 9);
    let cluster = TestCluster::new();
    let info = yard_convert::page_info(&cluster.state, Some("812".into()));
    assert_eq!((info.applied_index, &*info.next_key), (cluster.state.applied_index.0, "812"));
}

#[test]
fn queue_rules_survive_other_changes_and_the_removal_of_a_listed_workspace() {
    let mut cluster = TestCluster::new();
    let admin = Actor::User(PrincipalId(0));
    let queue = QueueId(0);
    let message_of =
        |state: &State| yard_convert::queue_to_proto(state, queue, &state.queues[queue]);
    let access_list = |name: &str| Some(v1::AccessList { names: vec![name.into()], hidden: 0 });
    cluster.apply_ok(admin, Command::Config(ConfigCommand::AddWorkspace("vision".into())));
    let recommended = QueueRules::NONE.with_recommended_values();
    let update = v1::QueueRules {
        stop_max: Some(v1::DurationLimit { limit_ms: None }),
        allowed_workspaces: access_list("vision"),
        ..Default::default()
    };
    let rules = yard_convert::updated_queue_rules(&cluster.state, &recommended, &update).unwrap();
    let allowed_workspaces = vec![WorkspaceId(1)];
    assert_eq!(rules, QueueRules { stop_ms_max: None, allowed_workspaces, ..recommended });

    let config = QueueConfig { rules: Some(rules.clone().into()), ..QueueConfig::default() };
    cluster.apply_ok(admin, Command::Config(ConfigCommand::SetQueue(queue, config)));
    cluster.apply_ok(admin, Command::Config(ConfigCommand::RemoveWorkspace(WorkspaceId(1))));
    // A client may send only the settings.
    let settings = message_of(&cluster.state).settings.unwrap();
    let config = yard_convert::queue_config_from_proto(&cluster.state, &settings).unwrap();
    cluster.apply_ok(admin, Command::Config(ConfigCommand::SetQueue(queue, config)));
    let message = message_of(&cluster.state).rules.unwrap();
    assert_eq!(message.allowed_workspaces, access_list("removed#1"));
    let updated =
        |update: v1::QueueRules| yard_convert::updated_queue_rules(&cluster.state, &rules, &update);
    assert_eq!(updated(message), Ok(rules.clone()));
    assert_eq!(updated(v1::QueueRules::default()), Ok(rules.clone()));
    let unknown_user = v1::QueueRules { allowed_users: access_list("eve"), ..Default::default() };
    assert_eq!(
        updated(unknown_user),
        Err(ConvertError::NoSuch { what: "user", name: "eve".into() })
    );
}

#[test]
fn guarantees_show_charged_usage_and_quotas_show_allocated_gpus() {
    let mut cluster = TestCluster::new();
    let workspace = WorkspaceId(0);
    let one_gpu = u64::from(WHOLE_GPU_PARTS);
    let scope = QuotaScope::Workspace(workspace);
    for command in [
        SharingCommand::SetModelGuarantee {
            workspace,
            gpu_model: "h100".into(),
            gpu_parts: one_gpu,
        },
        SharingCommand::SetModelQuota { scope, gpu_model: "h100".into(), gpu_parts: Some(one_gpu) },
    ] {
        cluster.apply_ok(Actor::User(PrincipalId(0)), Command::Sharing(command));
    }
    // A task that holds one GPU, but four GPUs' share of the memory, is charged for four GPUs.
    let charge = Charge {
        gpu_model: cluster.state.sharing.gpu_model_slot("h100"),
        is_outside_guarantee: false,
        extra: GpusAndCpus { gpu_parts: 3 * one_gpu, cpu_milli: 0 },
    };
    let usage = QuotaUsage { gpu_parts: one_gpu, task_count: 1, ..QuotaUsage::default() };
    let state = &mut cluster.state;
    state.quota_table.add_to(QuotaUsageKey::Workspace(workspace), &charge.applied_to(usage));

    let message = yard_convert::workspace_to_proto(state, workspace, &state.workspaces[workspace]);
    let guarantee = message.guarantee.unwrap();
    assert_eq!(guarantee.charged_gpu_parts, 0, "the model's guarantee is charged instead");
    assert_eq!(guarantee.models[0].charged_gpu_parts, 4 * one_gpu);
    let quota =
        v1::ModelLimit { gpu_model: "h100".into(), gpu_parts: one_gpu, held_gpu_parts: one_gpu };
    assert_eq!(message.model_limits, [quota]);
}

#[test]
fn agents_and_users_get_the_timeouts_that_the_queue_has_shortened() {
    let mut cluster = TestCluster::new();
    let enable_rules = Command::Sharing(SharingCommand::EnableRecommendedRules);
    cluster.apply_ok(Actor::Leader, enable_rules);
    let node = cluster.join_node("n1", 0);
    let id =
        cluster.submit("{command: x, prepare: make, prepare_timeout: 30d, stop: {grace: 30d}}");
    let assignment = AssignmentId { allocation: cluster.schedule()[0], group_index: 0 };
    let detail = cluster.detail(node, assignment).unwrap();
    let launch = LaunchSpec::from_payload(&detail.launch_spec).unwrap();
    let grace_ms = 15 * 60_000;
    let prepare_timeout_ms = 120 * 60_000;
    assert_eq!(launch.stop.grace_ms, grace_ms);
    assert_eq!(launch.prepare_timeout_ms, Some(prepare_timeout_ms));
    assert_eq!(launch.prepare.unwrap().timeout_ms, prepare_timeout_ms);
    let job = cluster.job_message(id);
    assert_eq!(job.grace_ms, Some(grace_ms));
    assert_eq!(job.prepare_timeout_ms, Some(prepare_timeout_ms));
    assert_eq!(job.deadline_cluster_ms, None, "the time limit has not begun");
}
