//! A machine joins the cluster as a node, exactly once.

use crate::session::cluster::FakeCluster;
use crate::session::fake_coordinator::{Event, FIRST_NODE_ID};
use crate::session::node::{DataDirectory, agent_options, join_cluster, join_options, start_job};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;
use yard_agent::join::{JoinError, join};
use yard_agent::service::{AgentDaemon, ServiceError};
use yard_common::id::{NodeId, Sequence};
use yard_convert::wire::Payload;
use yard_core::agent::ReportKind;
use yard_core::command::Inventory;
use yard_proto::internal::Hello;
use yard_runtime::identity::{Identity, Principal, Token, TokenKind};

/// Removes and returns the events that have arrived so far. Until an agent starts, the only events
/// are join requests.
fn take_join_requests(cluster: &mut FakeCluster) -> Vec<Event> {
    let mut events = Vec::new();
    while let Ok(event) = cluster.event_rx.try_recv() {
        events.push(event);
    }
    events
}

#[tokio::test]
async fn a_valid_token_creates_a_node() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    let token = cluster.create_join_token();
    let options = join_options(&data_dir, token.clone(), vec![cluster.address(1)]);
    let joined_node = join(options.clone()).await.unwrap();
    assert_eq!((joined_node.node, &*joined_node.name), (NodeId(FIRST_NODE_ID), "n1"));
    let identity_dir = data_dir.path().join("identity");
    let identity = Identity::load(&identity_dir).unwrap();
    assert_eq!(identity.certificate_info().principal, Principal::Node(NodeId(FIRST_NODE_ID)));
    assert_eq!(identity.trust().fingerprint(), token.fingerprint);
    let file_mode = |name: &str| std::fs::metadata(identity_dir.join(name)).unwrap().mode() & 0o777;
    assert_eq!((file_mode("identity.pem"), file_mode("node")), (0o600, 0o600));
    assert!(!identity_dir.join("join").exists());
    // Joining again with the same token sends no request.
    assert_eq!(take_join_requests(&mut cluster).len(), 1);
    assert_eq!(join(options).await.unwrap(), joined_node);
    assert!(take_join_requests(&mut cluster).is_empty());
}

#[tokio::test]
async fn a_retried_join_repeats_the_same_request_id_and_key() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    let mut options =
        join_options(&data_dir, cluster.create_join_token(), vec![cluster.address(1)]);
    // The first `join` times out, because the reply to its successful request is lost.
    cluster.shared_state.lock().unwrap().join_replies_to_drop = 1;
    options.retry_timeout = Duration::ZERO;
    let error = join(options.clone()).await.unwrap_err();
    assert!(matches!(error, JoinError::TimedOut { .. }), "{error}");
    // The second `join` loses one more reply, and succeeds on its retry. It asks for another node
    // name, but repeats the original request, so the name stays `n1`.
    cluster.shared_state.lock().unwrap().join_replies_to_drop = 1;
    options.retry_timeout = Duration::from_secs(30);
    options.node_name = "other".into();
    let joined_node = join(options).await.unwrap();
    assert_eq!((joined_node.node, &*joined_node.name), (NodeId(FIRST_NODE_ID), "n1"));
    let request_ids_and_keys: Vec<_> = take_join_requests(&mut cluster)
        .into_iter()
        .map(|event| match event {
            Event::Join { request_id, key_sha256 } => (request_id, key_sha256),
            other => panic!("{other:?}"),
        })
        .collect();
    assert!(
        request_ids_and_keys.len() == 3
            && request_ids_and_keys.iter().all(|id_and_key| *id_and_key == request_ids_and_keys[0]),
        "{request_ids_and_keys:?}"
    );
}

#[tokio::test]
async fn a_used_token_is_refused_and_leaves_no_node() {
    let first_data_dir = DataDirectory::new();
    let second_data_dir = DataDirectory::new();
    let cluster = FakeCluster::start(1).await;
    let token = cluster.create_join_token();
    let addresses = vec![cluster.address(1)];
    join(join_options(&first_data_dir, token.clone(), addresses.clone())).await.unwrap();
    let error =
        join(join_options(&second_data_dir, token.clone(), addresses.clone())).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "the cluster refused the join request: the token is not valid (Y2012)"
    );
    // The first directory already belongs to a node, so even a new token is refused.
    let error = join(join_options(&first_data_dir, cluster.create_join_token(), addresses))
        .await
        .unwrap_err();
    assert!(matches!(error, JoinError::AlreadyJoined { .. }), "{error}");
    let error = AgentDaemon::start(agent_options(&second_data_dir)).await.unwrap_err();
    assert!(matches!(error, ServiceError::NotJoined(_)), "{error}");
    let error_text = format!("{error:?}{error}");
    assert!(!error_text.contains(&token.secret.reveal()[..8]));
}

#[tokio::test]
async fn a_foreign_cluster_never_receives_the_token_secret() {
    let data_dir = DataDirectory::new();
    let cluster = FakeCluster::start(1).await;
    let mut foreign_cluster = FakeCluster::start(1).await;
    let token = cluster.create_join_token();
    // The foreign cluster would accept the token: only the CAs differ.
    foreign_cluster
        .shared_state
        .lock()
        .unwrap()
        .unused_tokens
        .insert(token.id, token.secret.sha256());
    let options = join_options(&data_dir, token, vec![foreign_cluster.address(1)]);
    let error = join(options).await.unwrap_err();
    assert!(matches!(error, JoinError::WrongCluster { .. }), "{error}");
    assert!(error.to_string().contains("the secret was not sent"), "{error}");
    assert!(take_join_requests(&mut foreign_cluster).is_empty());
    assert!(!data_dir.path().join("identity/node").exists());
}

#[tokio::test]
async fn invalid_options_are_rejected_before_any_request() {
    let data_dir = DataDirectory::new();
    let cluster = FakeCluster::start(1).await;
    let valid_options =
        join_options(&data_dir, cluster.create_join_token(), vec![cluster.address(1)]);
    let login_token = Token::mint(TokenKind::Login, valid_options.token.fingerprint);
    let error = join(yard_agent::join::Options { token: login_token, ..valid_options.clone() })
        .await
        .unwrap_err();
    assert!(matches!(error, JoinError::WrongTokenKind), "{error}");
    let error =
        join(yard_agent::join::Options { coordinator_addresses: Vec::new(), ..valid_options })
            .await
            .unwrap_err();
    assert!(matches!(error, JoinError::InvalidAddresses(0)), "{error}");
}

#[tokio::test]
async fn a_second_agent_on_the_same_data_directory_is_refused() {
    let data_dir = DataDirectory::new();
    let cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = AgentDaemon::start(agent_options(&data_dir)).await.unwrap();
    let error = AgentDaemon::start(agent_options(&data_dir)).await.unwrap_err();
    assert!(matches!(error, ServiceError::DirectoryInUse(_)), "{error}");
    agent.stop().await.unwrap();
}

/// The node does not reboot. The agent reports a new, random id for the same boot of the kernel.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_lost_its_report_history_restarts_with_a_new_boot_id() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    // The cluster has received more reports from this node than the agent has on record.
    let coordinator_id = 1;
    cluster.behaviors[&coordinator_id].lock().unwrap().last_report_sequence = 7;
    let agent_task = tokio::spawn(yard_agent::service::run(agent_options(&data_dir)));
    let boot_id_of = |hello: Hello| Inventory::from_payload(&hello.inventory).unwrap().boot_id;
    let (_, first_hello) = cluster.wait_for_hello().await;
    let (leader_id, second_hello) = cluster.wait_for_hello().await;
    assert_ne!(
        boot_id_of(first_hello),
        boot_id_of(second_hello),
        "a new boot id makes the cluster end the node's old attempts"
    );
    // The agent numbers its reports after the last one that the cluster received.
    start_job(&cluster, leader_id, "true").await;
    let reports =
        cluster.acknowledge_reports_until(|report| report.kind == ReportKind::Reaped).await;
    assert_eq!(reports[0].sequence, Sequence(8));
    agent_task.abort();
}
