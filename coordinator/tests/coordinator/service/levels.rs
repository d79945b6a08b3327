//! The feature level: which coordinators block a raise, which may join afterwards, and what users
//! see.

use crate::service::agent::{Agent, inventory};
use crate::service::cluster::{Cluster, PATIENCE, request_id};
use crate::service::members::{ask_to_join, member_token};
use tokio::time::timeout;
use tonic::Code;
use yard_common::id::{FeatureLevel, NodeId};
use yard_coordinator::Build;
use yard_core::command::{Capability, Command, NodeCommand, requires};
use yard_proto::convert::error::Refused;
use yard_proto::v1;
use yard_proto::v1::volume_service_client::VolumeServiceClient;
use yard_runtime::identity::KeyRequest;

/// The feature level at which clusters of this version start.
const CURRENT: u32 = Build::CURRENT.feature_level_max.0;
const NEXT: u32 = CURRENT + 1;
/// The error code for a coordinator that does not support a feature level.
const VERSION_TOO_OLD: &str = "Y3007";

/// A simulated next version, which supports one more feature level.
fn next() -> Build {
    Build { version: "9.0.0", feature_level_max: FeatureLevel(NEXT), ..Build::CURRENT }
}

fn raise(level: u32) -> v1::RaiseFeatureLevelRequest {
    v1::RaiseFeatureLevelRequest { request_id: request_id(), level }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_level_that_a_member_does_not_understand_is_refused_by_name() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let error = admin.cluster.raise_feature_level(raise(NEXT)).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert_eq!(Refused::read(&error).reason, VERSION_TOO_OLD);
    let version = Build::CURRENT.version;
    let expected_text =
        format!("coordinator 1 (version {version}) supports levels up to {CURRENT}");
    assert!(error.message().contains(&expected_text), "{error}");
    assert!(error.message().contains("is already at feature level"), "{error}");
    // A raise to the current level succeeds and changes nothing.
    admin.cluster.raise_feature_level(raise(CURRENT)).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_level_is_raised_once_and_holds_for_who_joins_and_who_comes_back() {
    let cluster = Cluster::start().await.restart_as(next()).await;
    let mut admin = cluster.admin();
    let too_high_error = admin.cluster.raise_feature_level(raise(NEXT + 1)).await.unwrap_err();
    let expected_text = format!("supports levels up to {NEXT}");
    assert!(too_high_error.message().contains(&expected_text), "{too_high_error}");
    let first_response = admin.cluster.raise_feature_level(raise(NEXT)).await.unwrap().into_inner();
    let repeat_response =
        admin.cluster.raise_feature_level(raise(NEXT)).await.unwrap().into_inner();
    assert!(
        first_response.applied_index > 0
            && repeat_response.applied_index >= first_response.applied_index
    );
    let status = admin.cluster.status(v1::StatusRequest::default()).await.unwrap().into_inner();
    assert_eq!((status.feature_level, status.feature_level_max), (NEXT, NEXT));
    assert_eq!(status.members[0].feature_level_max, Some(NEXT));
    assert_eq!(status.members[0].version, "9.0.0");

    // A coordinator of an earlier version is rejected without using up its token.
    let token = member_token(&mut admin).await;
    let key = KeyRequest::new().unwrap();
    let join_error = ask_to_join(&cluster, &token, &key, "127.0.0.1:1", CURRENT).await.unwrap_err();
    assert_eq!(Refused::read(&join_error).reason, VERSION_TOO_OLD);
    assert!(join_error.message().contains("install version 9.0.0 or a later one"), "{join_error}");
    let join_response = ask_to_join(&cluster, &token, &key, "127.0.0.1:1", NEXT).await.unwrap();
    assert_eq!(join_response.member_id, 2);
    // Coordinator 2 is not running, so the levels that it supports are unknown.
    let blocked_error = admin.cluster.raise_feature_level(raise(NEXT + 1)).await.unwrap_err();
    assert!(blocked_error.message().contains("coordinator 2 "), "{blocked_error}");

    let (temp_dir, service_task) = cluster.come_back_as(Build::CURRENT).await;
    let error = timeout(PATIENCE, service_task).await.unwrap().unwrap().unwrap_err();
    assert!(error.is_of_version() && !error.is_of_folder(), "{error:?}");
    assert!(temp_dir.path().exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_an_agent_can_do_is_written_down_when_all_members_know_of_it() {
    let capability = Capability { name: "launch".into(), found: "".into(), lacks: None };
    let capabilities = Some(Box::from([capability]));
    let mut node_inventory = inventory("n1");
    node_inventory.capabilities = capabilities.clone();
    let update = NodeCommand::Update { node: NodeId(0), inventory: node_inventory };
    let level = requires(&Command::Node(update)).0;
    let earlier_build = Build { feature_level_max: FeatureLevel(level - 1), ..Build::CURRENT };
    let cluster = Cluster::start_as(earlier_build).await.restart().await;
    let mut agent = Agent::new(&cluster, "n1").await;
    agent.inventory.capabilities = capabilities.clone();
    let mut stream = agent.connect(&cluster).await;
    stream.ping(&agent).await;
    let node = agent.node;
    let stored_capabilities = || {
        let (_, state) = cluster.handle.raft().state();
        state.nodes[node].facts.capabilities.clone()
    };
    assert_eq!(stored_capabilities(), None);
    cluster.admin().cluster.raise_feature_level(raise(level)).await.unwrap();
    let wait_until_stored = async {
        while stored_capabilities() != capabilities {
            stream.ping(&agent).await;
        }
    };
    timeout(PATIENCE, wait_until_stored).await.unwrap();
    drop(stream);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_need_a_higher_level_name_it() {
    let first_build = Build { feature_level_max: FeatureLevel(0), ..Build::CURRENT };
    let cluster = Cluster::start_as(first_build).await.restart().await;
    let mut admin = cluster.admin();
    let error = admin.submit("name: train_v2\ncommand: a").await.unwrap_err();
    assert!(error.message().contains("needs feature level 1"), "{error}");
    let request = v1::CreateVolumeRequest {
        request_id: request_id(),
        workspace: "default".into(),
        name: "sets".into(),
        definition: "{kind: nfs, source: 'nas:/sets'}".into(),
    };
    let error = VolumeServiceClient::new(admin.channel).create(request).await.unwrap_err();
    assert!(error.message().contains("needs feature level 5"), "{error}");
    cluster.stop().await;
}
