//! Tests of the explanation messages.

use super::*;
use yard_common::gpu::GpuDevice;
use yard_common::id::*;
use yard_common::spec::JobSpec;
use yard_common::{Amounts, Bytes, PendingReason};
use yard_core::command::{
    AccessCommand, Actor, ClusterCommand, Command, Envelope, Inventory, JobCommand, JobSubmission,
    NodeCommand, Reply, Stamp, TokenScope,
};
use yard_core::compile::{CompileContext, compile};
use yard_core::job::CompiledJob;
use yard_scheduler::{Cache, SchedulerInputs, WorkBudget, explain, plan};

const NOW_MS: u64 = 1_000;
const GIB: u64 = 1 << 30;
const ADMIN: Actor = Actor::User(PrincipalId(0));

#[track_caller]
fn apply(state: &mut State, actor: Actor, command: &Command) -> Reply {
    let leader = LeaderId { term: 1, member: MemberId(1) };
    let stamp = Stamp { cluster_ms: NOW_MS, wall_ms: 1_800_000_000_000 };
    let index = LogIndex(state.applied_index.0 + 1);
    let request_id = Some(RequestId::from_u128(index.0.into()));
    state.apply(index, &Envelope { actor, leader, stamp, request_id }, command).reply.unwrap()
}

fn new_cluster() -> State {
    let mut state = State::default();
    apply(&mut state, Actor::Leader, &Command::Cluster(ClusterCommand::LeaderStarted));
    let cluster = ClusterId::from_u128(7);
    let command = ClusterCommand::Initialize {
        cluster,
        admin_name: "ada".into(),
        unix_login: Some("ada".into()),
    };
    apply(&mut state, Actor::Leader, &Command::Cluster(command));
    state
}

fn join_node_with_one_gpu(state: &mut State) {
    let token = TokenId::from_u128(1);
    let secret_sha256 = [7; 32];
    let scope = TokenScope::JoinPool(PoolId(0));
    let add_token = AccessCommand::AddToken { token, secret_sha256, scope, lifetime_ms: 60_000 };
    apply(state, ADMIN, &Command::Access(add_token));
    let inventory = Inventory {
        boot_id: BootId::from_u128(1),
        amounts: Amounts { cpu_milli: 8_000, memory_bytes: 32 * GIB, disk_bytes: 100 * GIB },
        devices: vec![GpuDevice {
            uuid: "GPU-0".into(),
            model: "h100".into(),
            memory: Bytes(80 * GIB),
            mig: None,
            healthy: true,
        }],
        labels: Vec::new(),
        address: "n1.lan".into(),
        version: "0.1.0".into(),
        conditions: Vec::new(),
        completed_health_check_number: 0,
        setup: None,
        path_results: None,
        evacuation: None,
        capabilities: None,
    };
    let join = NodeCommand::Join { token, secret_sha256, name: "n1".into(), inventory };
    apply(state, Actor::TokenBearer, &Command::Node(join));
}

fn submit(state: &mut State, yaml: &str) -> JobId {
    let spec = JobSpec::from_yaml(yaml).unwrap();
    let submission = JobSubmission {
        workspace: WorkspaceId(0),
        queue: QueueId(0),
        experiment: None,
        // The cluster is at the first feature level, which does not support required paths.
        compiled: CompiledJob {
            required_paths: None,
            stop_at_failure_marker: None,
            shared_storage_marker: None,
            ..compile(&spec, &CompileContext::EMPTY)
        },
        spec: spec.to_json().into(),
    };
    match apply(state, ADMIN, &Command::Job(JobCommand::Submit(Box::new(submission)))) {
        Reply::Job(job) => job,
        other => panic!("{other:?}"),
    }
}

#[test]
fn unsatisfiable_job_is_explained_with_node_counts_and_queue_name() {
    let mut state = new_cluster();
    join_node_with_one_gpu(&mut state);
    let id = submit(&mut state, "name: big\nresources: { gpus: 8 }\ncommand: train\n");
    let inputs = SchedulerInputs::default();
    let round = plan(&mut Cache::default(), &state, NOW_MS, &inputs, WorkBudget::UNLIMITED);
    assert!(round.plan.placements.is_empty());
    let task_index = 0;
    let explanation = explain(&state, NOW_MS, &inputs, id, task_index).unwrap();
    let is_job_visible = |_: JobId| true;
    let message = explanation_to_proto(&state, &explanation, NOW_MS, &is_job_visible);
    assert_eq!(message.outlook(), v1::Outlook::Waits);
    assert_eq!(message.reason(), PendingReason::Unsatisfiable.into());
    let groups = message.constraints.iter().find_map(|constraint| match &constraint.what {
        Some(ConstraintKind::Nodes(list)) => Some(&list.groups),
        _ => None,
    });
    let [group] = &groups.unwrap()[..] else { panic!("{message:?}") };
    // The group needs one node, the cluster has one, and none could ever run the group.
    assert_eq!((group.wanted, group.nodes, group.ever), (1, 1, 0));
    assert_eq!(group.gpu_parts, 8 * u64::from(WHOLE_GPU_PARTS));
    // `GpusEver`: the node has too few GPUs even when it is empty.
    assert_eq!(group.unfit[0].why(), v1::Unfit::GpusEver);
    assert!(message.constraints.iter().all(|constraint| !constraint.text.is_empty()));
    let position = message.constraints.iter().find_map(|constraint| match &constraint.what {
        Some(ConstraintKind::Position(position)) => Some(position),
        _ => None,
    });
    assert_eq!(position.unwrap().queue, "default");
}

#[test]
fn hidden_jobs_are_counted_but_not_named() {
    let mut state = new_cluster();
    let id = submit(&mut state, "command: train\n");
    let occupant = |job, nodes: &[_], gpu_parts| OccupyingJob {
        job: JobId(job),
        nodes: nodes.iter().copied().map(NodeId).collect(),
        gpu_parts,
    };
    let constraints = vec![
        // The hidden jobs share node 1, which must be counted once.
        Constraint::OccupyingJobs(vec![
            occupant(7, &[0, 1], 10),
            occupant(id.0, &[2], 0),
            occupant(8, &[1], 5),
        ]),
        Constraint::JobsAhead(vec![(JobId(7), 2), (id, 1)]),
        Constraint::Dependency(vec![JobId(7)]),
    ];
    let task = TaskId { job: id, index: 0 };
    let explanation = explain(&state, NOW_MS, &SchedulerInputs::default(), id, task.index).unwrap();
    let explanation = Explanation { task, constraints, ..explanation };
    let is_job_visible = |job: JobId| job == id;
    let message = explanation_to_proto(&state, &explanation, NOW_MS, &is_job_visible);
    // In the API, the first two constraints are called `HeldBy` and `Claimed`.
    let [occupying_jobs, jobs_ahead, dependency] = &message.constraints[..] else {
        panic!("{message:?}")
    };
    let Some(ConstraintKind::HeldBy(occupants)) = &occupying_jobs.what else {
        panic!("{occupying_jobs:?}")
    };
    let visible_ids: Vec<u64> = occupants.holders.iter().map(|occupant| occupant.job_id).collect();
    let hidden_jobs = occupants.hidden.unwrap();
    assert_eq!(visible_ids, vec![id.0]);
    assert_eq!((hidden_jobs.jobs, hidden_jobs.nodes, hidden_jobs.gpu_parts), (2, 2, 15));
    let Some(ConstraintKind::Claimed(claims)) = &jobs_ahead.what else { panic!("{jobs_ahead:?}") };
    assert_eq!((claims.claims.len(), claims.hidden.unwrap().nodes), (1, 2));
    let Some(ConstraintKind::Dependency(jobs)) = &dependency.what else { panic!("{dependency:?}") };
    assert_eq!((jobs.job_ids.len(), jobs.hidden), (0, 1));
    // No text mentions the hidden job 7.
    assert!(
        message.constraints.iter().all(|constraint| !constraint.text.contains('7')),
        "{message:?}"
    );
}
