//! Tests of the explanation messages.

use super::*;
use yard_common::gpu::GpuDevice;
use yard_common::id::*;
use yard_common::spec::JobSpec;
use yard_common::{Amounts, Bytes, PendingReason};
use yard_core::command::{
    Access, Actor, Cluster, Command, Envelope, Inventory, JobCommand, NodeCommand, Reply, Scope,
    Stamp, Submit,
};
use yard_core::compile::{Context, compile};
use yard_core::job::JobPlan;
use yard_scheduler::{Budget, Cache, Policy, explain, plan};

const NOW_MS: u64 = 1_000;
const GIB: u64 = 1 << 30;
const ADMIN: Actor = Actor::User(PrincipalId(0));

#[track_caller]
fn apply(state: &mut State, actor: Actor, command: &Command) -> Reply {
    let leader = LeaderId { term: 1, member: MemberId(1) };
    let stamp = Stamp { cluster_ms: NOW_MS, wall_ms: 1_800_000_000_000 };
    let index = LogIndex(state.applied.0 + 1);
    let request = Some(RequestId::from_u128(index.0.into()));
    state.apply(index, &Envelope { actor, leader, stamp, request }, command).reply.unwrap()
}

fn cluster() -> State {
    let mut state = State::default();
    apply(&mut state, Actor::Leader, &Command::Cluster(Cluster::LeaderStarted));
    let cluster = ClusterId::from_u128(7);
    let command = Cluster::Initialise { cluster, admin: "ada".into(), unix: Some("ada".into()) };
    apply(&mut state, Actor::Leader, &Command::Cluster(command));
    state
}

fn join_node_with_one_gpu(state: &mut State) {
    let token = TokenId::from_u128(1);
    let secret_sha256 = [7; 32];
    let scope = Scope::Join(PoolId(0));
    let add_token = Access::AddToken { token, secret_sha256, scope, life_ms: 60_000 };
    apply(state, ADMIN, &Command::Access(add_token));
    let inventory = Inventory {
        boot: BootId::from_u128(1),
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
        checked: 0,
        setup: None,
        looked: None,
        evacuation: None,
        capabilities: None,
    };
    let join = NodeCommand::Join { token, secret_sha256, name: "n1".into(), inventory };
    apply(state, Actor::Bearer, &Command::Node(join));
}

fn submit(state: &mut State, yaml: &str) -> JobId {
    let spec = JobSpec::from_yaml(yaml).unwrap();
    let submit = Submit {
        workspace: WorkspaceId(0),
        queue: QueueId(0),
        experiment: None,
        // The cluster is at the first feature level, which has no `needs`.
        plan: JobPlan { needs: None, ..compile(&spec, &Context::NONE) },
        spec: spec.to_json().into(),
    };
    match apply(state, ADMIN, &Command::Job(JobCommand::Submit(Box::new(submit)))) {
        Reply::Job(job) => job,
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_explanation_has_names_and_numbers() {
    let mut state = cluster();
    join_node_with_one_gpu(&mut state);
    let id = submit(&mut state, "name: big\nresources: { gpus: 8 }\ncommand: train\n");
    let policy = Policy::default();
    let round = plan(&mut Cache::default(), &state, NOW_MS, &policy, Budget::UNLIMITED);
    assert!(round.plan.placements.is_empty());
    let task_index = 0;
    let explained = explain(&state, NOW_MS, &policy, id, task_index).unwrap();
    let message = explanation(&state, &explained, NOW_MS, &|_| true);
    assert_eq!(message.outlook(), v1::Outlook::Waits);
    assert_eq!(message.reason(), PendingReason::Unsatisfiable.into());
    let groups = message.constraints.iter().find_map(|constraint| match &constraint.what {
        Some(v1::constraint::What::Nodes(list)) => Some(&list.groups),
        _ => None,
    });
    let [group] = &groups.unwrap()[..] else { panic!("{message:?}") };
    assert_eq!((group.wanted, group.nodes, group.ever), (1, 1, 0));
    assert_eq!(group.gpu_parts, 8 * u64::from(GPU_PARTS));
    assert_eq!(group.unfit[0].why(), v1::Unfit::GpusEver);
    assert!(message.constraints.iter().all(|constraint| !constraint.text.is_empty()));
    let position = message.constraints.iter().find_map(|constraint| match &constraint.what {
        Some(v1::constraint::What::Position(position)) => Some(position),
        _ => None,
    });
    assert_eq!(position.unwrap().queue, "default");
}

#[test]
fn jobs_that_the_caller_may_not_see_are_counted() {
    let mut state = cluster();
    let id = submit(&mut state, "command: train\n");
    let holder = |job, nodes, gpu_parts| Holder { job: JobId(job), nodes, gpu_parts };
    let constraints = vec![
        Constraint::HeldBy(vec![holder(7, 2, 10), holder(id.0, 1, 0), holder(8, 1, 5)]),
        Constraint::Claimed(vec![(JobId(7), 2), (id, 1)]),
        Constraint::Dependency(vec![JobId(7)]),
    ];
    let task = TaskId { job: id, index: 0 };
    let explained = explain(&state, NOW_MS, &Policy::default(), id, task.index).unwrap();
    let explained = Explanation { task, constraints, ..explained };
    let message = explanation(&state, &explained, NOW_MS, &|job| job == id);
    let [held_by, claimed, dependency] = &message.constraints[..] else { panic!("{message:?}") };
    let Some(What::HeldBy(holders)) = &held_by.what else { panic!("{held_by:?}") };
    let visible_ids: Vec<u64> = holders.holders.iter().map(|holder| holder.job_id).collect();
    let hidden = holders.hidden.unwrap();
    assert_eq!(visible_ids, vec![id.0]);
    assert_eq!((hidden.jobs, hidden.nodes, hidden.gpu_parts), (2, 3, 15));
    let Some(What::Claimed(claims)) = &claimed.what else { panic!("{claimed:?}") };
    assert_eq!((claims.claims.len(), claims.hidden.unwrap().nodes), (1, 2));
    let Some(What::Dependency(jobs)) = &dependency.what else { panic!("{dependency:?}") };
    assert_eq!((jobs.job_ids.len(), jobs.hidden), (0, 1));
    assert!(
        message.constraints.iter().all(|constraint| !constraint.text.contains('7')),
        "{message:?}"
    );
}
