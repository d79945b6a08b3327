//! A machine joins the cluster as a node, exactly once.

use crate::session::cluster::Cluster;
use crate::session::fake_coordinator::Event;
use crate::session::node::{
    Root, desired_message, desired_set, detail, join_cluster, join_options, options,
};
use std::os::unix::fs::MetadataExt;
use std::time::Duration;
use yard_agent::join::{JoinError, join};
use yard_agent::service::{Service, ServiceError};
use yard_common::id::{NodeId, Sequence};
use yard_convert::wire::Payload;
use yard_core::agent::ReportKind;
use yard_core::command::Inventory;
use yard_proto::internal::Hello;
use yard_runtime::identity::{Identity, Principal, Token, TokenKind};

/// Drains the events so far, which are all join requests.
fn join_requests(cluster: &mut Cluster) -> Vec<Event> {
    let mut events = Vec::new();
    while let Ok(event) = cluster.events.try_recv() {
        events.push(event);
    }
    events
}

#[tokio::test]
async fn a_valid_token_creates_a_node() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    let token = cluster.token();
    let options = join_options(&root, token.clone(), vec![cluster.address(1)]);
    let node = join(options.clone()).await.unwrap();
    assert_eq!((node.node, &*node.name), (NodeId(7), "n1"));
    let directory = root.path().join("identity");
    let identity = Identity::load(&directory).unwrap();
    assert_eq!(identity.peer().principal, Principal::Node(NodeId(7)));
    assert_eq!(identity.trust().fingerprint(), token.fingerprint);
    let mode = |name: &str| std::fs::metadata(directory.join(name)).unwrap().mode() & 0o777;
    assert_eq!((mode("identity.pem"), mode("node")), (0o600, 0o600));
    assert!(!directory.join("join").exists());
    // Joining again with the same token sends no request.
    assert_eq!(join_requests(&mut cluster).len(), 1);
    assert_eq!(join(options).await.unwrap(), node);
    assert!(join_requests(&mut cluster).is_empty());
}

#[tokio::test]
async fn a_retry_repeats_the_same_join_request() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    let mut options = join_options(&root, cluster.token(), vec![cluster.address(1)]);
    // The first process gives up because the reply to its successful request is lost.
    cluster.shared.lock().unwrap().join_replies_to_drop = 1;
    options.retry_timeout = Duration::ZERO;
    let error = join(options.clone()).await.unwrap_err();
    assert!(matches!(error, JoinError::TimedOut { .. }), "{error}");
    // The second process, with another node name, gets the reply at its second try.
    cluster.shared.lock().unwrap().join_replies_to_drop = 1;
    options.retry_timeout = Duration::from_secs(30);
    options.name = "other".into();
    let node = join(options).await.unwrap();
    assert_eq!((node.node, &*node.name), (NodeId(7), "n1"));
    let ids: Vec<_> = join_requests(&mut cluster)
        .into_iter()
        .map(|event| match event {
            Event::Join(request, key_sha256) => (request, key_sha256),
            other => panic!("{other:?}"),
        })
        .collect();
    assert!(ids.len() == 3 && ids.iter().all(|id| *id == ids[0]), "{ids:?}");
}

#[tokio::test]
async fn a_used_token_is_refused_and_leaves_no_node() {
    let first = Root::new();
    let second = Root::new();
    let cluster = Cluster::start(1).await;
    let token = cluster.token();
    let addresses = vec![cluster.address(1)];
    join(join_options(&first, token.clone(), addresses.clone())).await.unwrap();
    let error = join(join_options(&second, token.clone(), addresses.clone())).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "the cluster refused the join request: the token is not valid (Y2012)"
    );
    // The first directory already belongs to a node, so even a new token is refused.
    let error = join(join_options(&first, cluster.token(), addresses)).await.unwrap_err();
    assert!(matches!(error, JoinError::AlreadyJoined { .. }), "{error}");
    let error = Service::start(options(&second)).await.unwrap_err();
    assert!(matches!(error, ServiceError::NotJoined(_)), "{error}");
    let shown = format!("{error:?}{error}");
    assert!(!shown.contains(&token.secret.reveal()[..8]));
}

#[tokio::test]
async fn a_foreign_cluster_never_receives_the_secret() {
    let root = Root::new();
    let cluster = Cluster::start(1).await;
    let mut foreign = Cluster::start(1).await;
    let token = cluster.token();
    // The foreign cluster would accept the token: only the CAs differ.
    foreign.shared.lock().unwrap().tokens.insert(token.id, token.secret.sha256());
    let options = join_options(&root, token, vec![foreign.address(1)]);
    let error = join(options).await.unwrap_err();
    assert!(matches!(error, JoinError::Foreign { .. }), "{error}");
    assert!(error.to_string().contains("the secret was not sent"), "{error}");
    assert!(join_requests(&mut foreign).is_empty());
    assert!(!root.path().join("identity/node").exists());
}

#[tokio::test]
async fn invalid_options_are_rejected_before_any_request() {
    let root = Root::new();
    let cluster = Cluster::start(1).await;
    let good = join_options(&root, cluster.token(), vec![cluster.address(1)]);
    let login = Token::mint(TokenKind::Login, good.token.fingerprint);
    let error = join(yard_agent::join::Options { token: login, ..good.clone() }).await.unwrap_err();
    assert!(matches!(error, JoinError::WrongTokenKind), "{error}");
    let error =
        join(yard_agent::join::Options { addresses: Vec::new(), ..good }).await.unwrap_err();
    assert!(matches!(error, JoinError::Addresses(0)), "{error}");
}

#[tokio::test]
async fn a_directory_has_one_agent() {
    let root = Root::new();
    let cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = Service::start(options(&root)).await.unwrap();
    let error = Service::start(options(&root)).await.unwrap_err();
    assert!(matches!(error, ServiceError::InUse(_)), "{error}");
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_is_behind_the_cluster_starts_with_a_new_boot_id() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    cluster.behaviors[&1].lock().unwrap().reported_sequence = 7;
    let running = tokio::spawn(yard_agent::service::run(options(&root)));
    let boot = |hello: Hello| Inventory::from_payload(&hello.inventory).unwrap().boot;
    let first = boot(cluster.hello().await.1);
    let (member, hello) = cluster.hello().await;
    assert_ne!(first, boot(hello), "a new boot id makes the cluster end its old attempts");
    // Its reports continue after the last one that the cluster received.
    cluster.send(member, desired_message(&desired_set(2, &[57]), vec![detail(57, "true")])).await;
    let reports = cluster.reports(true, |report| report.what == ReportKind::Reaped).await;
    assert_eq!(reports[0].1.sequence, Sequence(8));
    running.abort();
}
