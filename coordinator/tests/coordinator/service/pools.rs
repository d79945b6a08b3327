//! A pool's setup command, which each of its nodes runs before it gets work, and the *node details*
//! (`NodeFacts`): the current status that a node reports outside Raft.

use crate::service::agent::FakeAgent;
use crate::service::cluster::{TestCluster, request_id};
use tonic::Code;
use yard_convert::setup_from_proto;
use yard_core::command::{SetupId, SetupReport, SetupStage};
use yard_proto::internal::agent_message::Payload as ToCoordinator;
use yard_proto::internal::coordinator_message::Payload as ToAgent;
use yard_proto::internal::{NodeDetailsReport, PoolSetup};
use yard_proto::v1;
use yard_proto::v1::holder_service_client::HolderServiceClient;

fn set_setup_request(command: &str) -> v1::SetPoolSetupRequest {
    v1::SetPoolSetupRequest {
        request_id: request_id(),
        pool: "default".into(),
        setup: Some(v1::Setup { command: command.into(), ..v1::Setup::default() }),
    }
}

/// Waits for the next message with the pool's setup.
async fn wait_for_setup(stream: &mut crate::service::agent::ControlStream) -> PoolSetup {
    loop {
        match stream.receive().await {
            Some(ToAgent::Setup(setup)) => return setup,
            Some(ToAgent::Goodbye(goodbye)) => panic!("{goodbye:?}"),
            Some(_) => {}
            None => panic!("the stream ended"),
        }
    }
}

#[tokio::test]
async fn node_receives_the_setup_once_and_gets_work_after_running_it() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    // `HolderService` configures workspaces, pools and queues.
    let mut config_client = HolderServiceClient::new(admin.channel.clone());
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    stream.expect_welcome().await;
    config_client.set_pool_setup(set_setup_request("true")).await.unwrap();
    let first_message = wait_for_setup(&mut stream).await;
    assert_eq!(first_message.pool, "default");
    let (setup_id, received_setup) = setup_from_proto(first_message).unwrap();
    assert_eq!((setup_id.revision, received_setup.unwrap().script.as_str()), (1, "true"));

    let job = admin.submit("name: a\ncommand: 'true'\n").await.unwrap();
    let request = v1::ExplainRequest { job_id: job.job_id, task_index: None };
    let explanation = admin.jobs.explain(request).await.unwrap().into_inner().explanation.unwrap();
    // The job waits, because its node has not run the setup yet.
    assert_eq!(explanation.outlook(), v1::Outlook::Waits);
    let report = SetupReport { id: setup_id, stage: SetupStage::Done, since_wall_ms: 1 };
    agent.inventory.setup = Some(report);
    // A repeated `Hello` reports the changed inventory.
    stream.send(agent.hello(setup_id)).await;
    let (desired, _) = stream.wait_for_assignments().await;
    assert_eq!(desired.assignments.len(), 1);
    stream.close().await;

    // An agent that already has the current setup receives only its id.
    let mut stream = agent.connect_with_first_message(&cluster, agent.hello(setup_id)).await;
    stream.expect_welcome().await;
    assert_eq!(setup_from_proto(wait_for_setup(&mut stream).await).unwrap(), (setup_id, None));
    config_client.set_pool_setup(set_setup_request("false")).await.unwrap();
    let (second_id, received_setup) = setup_from_proto(wait_for_setup(&mut stream).await).unwrap();
    assert_eq!((second_id.revision, received_setup.unwrap().script.as_str()), (2, "false"));
    let clear_request = v1::SetPoolSetupRequest { setup: None, ..set_setup_request("") };
    config_client.set_pool_setup(clear_request).await.unwrap();
    let (cleared_id, received_setup) = setup_from_proto(wait_for_setup(&mut stream).await).unwrap();
    assert_eq!((cleared_id.revision, cleared_id.has_setup(), received_setup), (3, false, None));
    cluster.stop().await;
}

#[tokio::test]
async fn only_admins_set_a_setup_and_viewers_cannot_read_it() {
    let cluster = TestCluster::start().await;
    let grants = |role: v1::Role| vec![v1::Grant { workspace: String::new(), role: role.into() }];
    let (operator, _) = cluster.add_user("olga", grants(v1::Role::Operator)).await;
    let (viewer, _) = cluster.add_user("vera", grants(v1::Role::Viewer)).await;
    let mut admin_client = HolderServiceClient::new(cluster.admin().channel);
    admin_client.set_pool_setup(set_setup_request("true")).await.unwrap();
    let blank_command_error =
        admin_client.set_pool_setup(set_setup_request(" ")).await.unwrap_err();
    assert_eq!(blank_command_error.code(), Code::InvalidArgument, "{blank_command_error}");
    let mut operator_client = HolderServiceClient::new(operator.channel);
    let error = operator_client.set_pool_setup(set_setup_request("false")).await.unwrap_err();
    assert_eq!(error.code(), Code::PermissionDenied, "{error}");
    let get_request = || v1::GetPoolRequest { pool: "default".into() };
    let pool = operator_client.get_pool(get_request()).await.unwrap().into_inner().pool.unwrap();
    let setup_with_revision = pool.setup.unwrap();
    assert_eq!(setup_with_revision.setup.unwrap().command, "true");
    let mut viewer_client = HolderServiceClient::new(viewer.channel);
    let pool = viewer_client.get_pool(get_request()).await.unwrap().into_inner().pool.unwrap();
    let viewer_setup = pool.setup.unwrap();
    assert_eq!((viewer_setup.revision, viewer_setup.setup), (1, None));
    let log_request = v1::SetupLogRequest { node: "n1".into(), previous: false };
    let mut nodes = viewer.nodes;
    assert_eq!(nodes.setup_log(log_request).await.unwrap_err().code(), Code::PermissionDenied);
    cluster.stop().await;
}

#[tokio::test]
async fn stuck_processes_and_delayed_logs_are_shown_for_the_node_and_the_job() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    stream.expect_welcome().await;
    let job = admin.submit("name: a\ncommand: 'true'\n").await.unwrap();
    let (desired, _) = stream.wait_for_assignments().await;
    // The agent acknowledges the desired set by repeating its fence in later messages.
    agent.fence = desired.fence;
    let stuck_processes = v1::StuckProcesses {
        job_id: job.job_id,
        allocation_id: desired.assignments[0].id.allocation.0,
        group: 0,
        text: "cat (7) in state D".into(),
        node: "n1".into(),
    };
    // `LateOutput` and the field `late` describe logs whose export is delayed.
    let delayed_logs = |attempt| v1::LateOutput {
        job_id: job.job_id,
        task_index: 0,
        attempt,
        text: "/share: it does not answer".into(),
        node: "n1".into(),
    };
    let leftover_files_condition = v1::HealthCondition {
        // `Litter` is the condition for job files that could not be deleted.
        kind: v1::ConditionKind::Litter.into(),
        why: "trash/1: something is mounted in it".into(),
        ..v1::HealthCondition::default()
    };
    let node_details = v1::NodeFacts {
        conditions: vec![leftover_files_condition.clone()],
        stuck: vec![stuck_processes.clone()],
        late: vec![delayed_logs(1), delayed_logs(2)],
        ..v1::NodeFacts::default()
    };
    stream
        .send(ToCoordinator::NodeDetails(NodeDetailsReport { details: Some(node_details) }))
        .await;
    // A repeated `Hello` does not clear the node details.
    stream.send(agent.hello(SetupId::default())).await;
    // Messages are processed in order, so the pong shows that the node details have been stored.
    stream.ping(&agent).await;
    let get_request = v1::GetNodeRequest { node: "n1".into() };
    let response = admin.nodes.get(get_request).await.unwrap().into_inner();
    assert_eq!(response.node.unwrap().health, [leftover_files_condition]);
    let shown_details = response.facts.unwrap();
    assert_eq!(shown_details.stuck, std::slice::from_ref(&stuck_processes));
    assert_eq!(shown_details.late, [delayed_logs(1), delayed_logs(2)]);
    let request = v1::ExplainRequest { job_id: job.job_id, task_index: None };
    let explanation = admin.jobs.explain(request).await.unwrap().into_inner().explanation.unwrap();
    let progress = explanation.progress.unwrap();
    assert_eq!((progress.stuck, progress.late), (vec![stuck_processes], vec![delayed_logs(1)]));
    cluster.stop().await;
}
