//! An agent of the first release in a cluster of this version.

use crate::service::agent::join_telling;
use crate::service::cluster::{Cluster, request_id};
use bytes::Bytes;
use minicbor::Encode;
use yard_common::gpu::GpuDevice;
use yard_common::id::{BootId, PrincipalId, QueueId, RequestId, WorkspaceId};
use yard_common::spec::Draft;
use yard_common::state::JobState;
use yard_common::{Amounts, ExitCause};
use yard_coordinator::features;
use yard_core::command::capability::LAUNCH;
use yard_core::command::{
    Actor, Command, Condition, JobCommand, Reply, SetupId, SetupReport, Submit,
};
use yard_core::job::{Context, compile};
use yard_proto::internal::Hello;
use yard_proto::internal::agent_message::What as Say;
use yard_proto::v1;
use yard_runtime::identity::KeyRequest;

/// What it tells of its machine: the fields that there were.
#[derive(Encode)]
struct Inventory {
    #[n(0)]
    boot: BootId,
    #[n(1)]
    amounts: Amounts,
    #[n(2)]
    devices: Vec<GpuDevice>,
    #[n(3)]
    labels: Vec<(String, String)>,
    #[n(4)]
    address: String,
    #[n(5)]
    version: String,
    #[n(6)]
    conditions: Vec<Condition>,
    #[n(7)]
    checked: u32,
    #[n(8)]
    setup: Option<SetupReport>,
}

/// Submits a job that only agents which carry out launch specs can run.
async fn submit_for_later_agents(cluster: &Cluster) -> u64 {
    let spec = Draft::read(b"name: later\ncommand: a\nworkdir: /srv\n", None);
    let spec = spec.validate(&features()).unwrap();
    let context = Context::NONE;
    let mut plan = compile(&spec, &context);
    plan.shape.place.needs = Some(vec![LAUNCH.into()]);
    let workspace = WorkspaceId(0);
    let queue = QueueId(0);
    let new = Submit { workspace, queue, experiment: None, plan, spec: spec.to_json().into() };
    let command = Command::Job(JobCommand::Submit(Box::new(new)));
    let actor = Actor::User(PrincipalId(0));
    let request = RequestId::from_u128(7);
    let reply = cluster.handle.raft().propose(actor, Some(request), &command).await;
    let Reply::Job(job) = reply.unwrap().unwrap() else { panic!("it makes a job") };
    job.0
}

#[tokio::test]
async fn it_gets_the_jobs_that_it_can_run_and_no_others() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let inventory = Inventory {
        boot: BootId::from_u128(1),
        amounts: Amounts { cpu_milli: 4_000, memory_bytes: 8 << 30, disk_bytes: 100 << 30 },
        devices: Vec::new(),
        labels: vec![("rack".into(), "r1".into())],
        address: "old.lan".into(),
        version: "0.1.0".into(),
        conditions: Vec::new(),
        checked: 0,
        setup: None,
    };
    let inventory: Bytes = minicbor::to_vec(&inventory).unwrap().into();
    let token = admin.join_token().await;
    let key = KeyRequest::new().unwrap();
    let joined = join_telling(&cluster, &token, "old", (key, request_id()), inventory.clone());
    let mut agent = joined.await.unwrap();
    agent.keep_alive(&cluster);
    let Say::Hello(hello) = agent.hello(SetupId::default()) else { panic!("it says hello") };
    let hello = Say::Hello(Hello { inventory, ..hello });
    let mut stream = agent.connect_with(&cluster, hello).await;

    let later = submit_for_later_agents(&cluster).await;
    // The first release knows neither a name with `_` nor `retry.healthy`.
    let plain = "name: train_v2\nretry: {healthy: 5m}\ncommand: echo hi\n";
    let plain = admin.submit(plain).await.unwrap();
    let (desired, details) = stream.desired().await;
    let [assignment] = &desired.assignments[..] else { panic!("{desired:?}") };
    assert_eq!(assignment.job.0, plain.job_id);
    assert!(details[0].spec.contains("echo hi"), "it reads the job's text: {details:?}");
    assert!(!details[0].spec.contains("train_v2") && !details[0].spec.contains("healthy"));
    let reports = agent.run(assignment, ExitCause::Exited(0));
    stream.report(&reports).await;
    stream.acknowledged(agent.sequence).await;
    admin.wait_for(&plain, JobState::Succeeded).await;

    let request = v1::ExplainRequest { job_id: later, task_index: None };
    let explained = admin.jobs.explain(request).await.unwrap().into_inner().explanation.unwrap();
    assert_eq!(explained.reason(), v1::PendingReason::Unsatisfiable);
    let told: Vec<&str> = explained.constraints.iter().map(|one| one.text.as_str()).collect();
    assert!(told.contains(&"old: its agent (0.1.0) does not support launch"), "{told:?}");
    cluster.stop().await;
}
