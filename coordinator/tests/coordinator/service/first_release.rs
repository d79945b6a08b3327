//! Compatibility with agents of the first release, 0.1.0.

use crate::service::agent::join_with_inventory;
use crate::service::cluster::{TestCluster, request_id};
use bytes::Bytes;
use minicbor::Encode;
use yard_common::gpu::GpuDevice;
use yard_common::id::{BootId, PrincipalId, QueueId, RequestId, WorkspaceId};
use yard_common::spec::Draft;
use yard_common::state::JobState;
use yard_common::{Amounts, ExitCause};
use yard_core::command::capability::LAUNCH;
use yard_core::command::{
    Actor, Command, Condition, JobCommand, JobSubmission, Reply, SetupId, SetupReport,
};
use yard_core::compile::{CompileContext, compile};
use yard_proto::internal::Hello;
use yard_proto::internal::agent_message::Payload as ToCoordinator;
use yard_proto::v1;
use yard_runtime::identity::KeyWithCsr;

/// The node inventory with only the fields that version 0.1.0 sends.
#[derive(Encode)]
struct FirstReleaseInventory {
    #[n(0)]
    boot_id: BootId,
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
    /// The number of the last health check request that the agent completed.
    #[n(7)]
    completed_health_check: u32,
    #[n(8)]
    setup: Option<SetupReport>,
}

/// Submits a job that needs the `launch` capability, which agents of 0.1.0 lack. Returns its id.
async fn submit_job_needing_launch_capability(cluster: &TestCluster) -> u64 {
    let draft = Draft::read(b"name: needs-launch\ncommand: a\nworkdir: /srv\n", None);
    let spec = draft.validate().unwrap();
    let context = CompileContext::EMPTY;
    let mut compiled = compile(&spec, &context);
    compiled.shape.selector.required_capabilities = Some(vec![LAUNCH.into()]);
    let submission = JobSubmission {
        workspace: WorkspaceId(0),
        queue: QueueId(0),
        experiment: None,
        compiled,
        spec: spec.to_json().into(),
    };
    let command = Command::Job(JobCommand::Submit(Box::new(submission)));
    let admin_actor = Actor::User(PrincipalId(0));
    let submit_request_id = RequestId::from_u128(7);
    let reply = cluster.handle.raft().propose(admin_actor, Some(submit_request_id), &command).await;
    let Reply::Job(job_id) = reply.unwrap().unwrap() else { panic!("a submit returns a job id") };
    job_id.0
}

#[tokio::test]
async fn first_release_agent_receives_only_jobs_that_it_can_run() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let inventory = FirstReleaseInventory {
        boot_id: BootId::from_u128(1),
        amounts: Amounts { cpu_milli: 4_000, memory_bytes: 8 << 30, disk_bytes: 100 << 30 },
        devices: Vec::new(),
        labels: vec![("rack".into(), "r1".into())],
        address: "old.lan".into(),
        version: "0.1.0".into(),
        conditions: Vec::new(),
        completed_health_check: 0,
        setup: None,
    };
    let inventory_payload: Bytes = minicbor::to_vec(&inventory).unwrap().into();
    let token = admin.create_join_token().await;
    let key_and_csr = KeyWithCsr::new().unwrap();
    let join_call = join_with_inventory(
        &cluster,
        &token,
        "old",
        (key_and_csr, request_id()),
        inventory_payload.clone(),
    );
    let mut agent = join_call.await.unwrap();
    agent.start_renewing_lease(&cluster);
    let ToCoordinator::Hello(hello) = agent.hello(SetupId::default()) else {
        panic!("not a hello")
    };
    let hello = ToCoordinator::Hello(Hello { inventory: inventory_payload, ..hello });
    let mut stream = agent.connect_with_first_message(&cluster, hello).await;

    let unsupported_job_id = submit_job_needing_launch_capability(&cluster).await;
    // The first release accepts neither `_` in a job's name nor the field `retry.healthy`. So the
    // job file that the coordinator sends to this agent must contain neither `train_v2` nor
    // `healthy`.
    let spec = "name: train_v2\nretry: {healthy: 5m}\ncommand: echo hi\n";
    let supported_job = admin.submit(spec).await.unwrap();
    let (desired_set, assignment_details) = stream.wait_for_assignments().await;
    let [assignment] = &desired_set.assignments[..] else { panic!("{desired_set:?}") };
    assert_eq!(assignment.job.0, supported_job.job_id);
    assert!(
        assignment_details[0].job_file_json.contains("echo hi"),
        "the agent needs the job file: {assignment_details:?}"
    );
    assert!(
        !assignment_details[0].job_file_json.contains("train_v2")
            && !assignment_details[0].job_file_json.contains("healthy")
    );
    let reports = agent.reports_of_complete_run(assignment, ExitCause::Exited(0));
    stream.send_reports(&reports).await;
    stream.wait_for_ack(agent.last_report_sequence).await;
    admin.wait_for_job_state(&supported_job, JobState::Succeeded).await;

    let request = v1::ExplainRequest { job_id: unsupported_job_id, task_index: None };
    let explanation = admin.jobs.explain(request).await.unwrap().into_inner().explanation.unwrap();
    assert_eq!(explanation.reason(), v1::PendingReason::Unsatisfiable);
    let texts: Vec<&str> =
        explanation.constraints.iter().map(|constraint| constraint.text.as_str()).collect();
    assert!(texts.contains(&"old: its agent (0.1.0) does not support launch"), "{texts:?}");
    cluster.stop().await;
}
