//! The feature level: which coordinators prevent raising it, which coordinators may join once it is
//! raised, and which errors users get.

use crate::service::agent::{FakeAgent, default_inventory};
use crate::service::cluster::{TEST_TIMEOUT, TestCluster, request_id};
use crate::service::members::{create_coordinator_token, send_join_request};
use tokio::time::timeout;
use tonic::Code;
use yard_common::id::{FeatureLevel, NodeId};
use yard_coordinator::BuildInfo;
use yard_core::command::{Capability, Command, NodeCommand, required_level};
use yard_proto::convert::error::ErrorStatus;
use yard_proto::v1;
use yard_proto::v1::volume_service_client::VolumeServiceClient;
use yard_runtime::identity::KeyWithCsr;

/// The feature level at which clusters of this version start.
const CURRENT_LEVEL: u32 = BuildInfo::CURRENT.feature_level_max.0;
const NEXT_LEVEL: u32 = CURRENT_LEVEL + 1;
/// The error code for a coordinator that does not support a feature level.
const VERSION_TOO_OLD: &str = "Y3007";

/// A simulated next version, which supports one more feature level.
fn next_version_build() -> BuildInfo {
    BuildInfo {
        version: "9.0.0",
        feature_level_max: FeatureLevel(NEXT_LEVEL),
        ..BuildInfo::CURRENT
    }
}

/// The stable error code in a status, such as `Y3007`.
fn error_code(status: &tonic::Status) -> String {
    ErrorStatus::from_status(status).reason
}

fn raise_request(level: u32) -> v1::RaiseFeatureLevelRequest {
    v1::RaiseFeatureLevelRequest { request_id: request_id(), level }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raise_to_an_unsupported_level_names_the_blocking_coordinator() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let error = admin.cluster.raise_feature_level(raise_request(NEXT_LEVEL)).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert_eq!(error_code(&error), VERSION_TOO_OLD);
    let version = BuildInfo::CURRENT.version;
    let expected_text =
        format!("coordinator 1 (version {version}) supports levels up to {CURRENT_LEVEL}");
    assert!(error.message().contains(&expected_text), "{error}");
    assert!(error.message().contains("is already at feature level"), "{error}");
    // A raise to the current level succeeds and changes nothing.
    admin.cluster.raise_feature_level(raise_request(CURRENT_LEVEL)).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raised_level_rejects_older_coordinators_at_join_and_at_restart() {
    let cluster = TestCluster::start().await.restart_with_build(next_version_build()).await;
    let mut admin = cluster.admin();
    let too_high_error =
        admin.cluster.raise_feature_level(raise_request(NEXT_LEVEL + 1)).await.unwrap_err();
    let expected_text = format!("supports levels up to {NEXT_LEVEL}");
    assert!(too_high_error.message().contains(&expected_text), "{too_high_error}");
    let first_response =
        admin.cluster.raise_feature_level(raise_request(NEXT_LEVEL)).await.unwrap().into_inner();
    let repeat_response =
        admin.cluster.raise_feature_level(raise_request(NEXT_LEVEL)).await.unwrap().into_inner();
    assert!(
        first_response.applied_index > 0
            && repeat_response.applied_index >= first_response.applied_index
    );
    let status = admin.cluster.status(v1::StatusRequest::default()).await.unwrap().into_inner();
    assert_eq!((status.feature_level, status.feature_level_max), (NEXT_LEVEL, NEXT_LEVEL));
    assert_eq!(status.members[0].feature_level_max, Some(NEXT_LEVEL));
    assert_eq!(status.members[0].version, "9.0.0");

    // A coordinator of an earlier version cannot join, and the failed join does not use up its
    // token.
    let token = create_coordinator_token(&mut admin).await;
    let key = KeyWithCsr::new().unwrap();
    let join_error =
        send_join_request(&cluster, &token, &key, "127.0.0.1:1", CURRENT_LEVEL).await.unwrap_err();
    assert_eq!(error_code(&join_error), VERSION_TOO_OLD);
    assert!(join_error.message().contains("install version 9.0.0 or a later one"), "{join_error}");
    let join_response =
        send_join_request(&cluster, &token, &key, "127.0.0.1:1", NEXT_LEVEL).await.unwrap();
    assert_eq!(join_response.member_id, 2);
    // Coordinator 2 is not running, so the levels that it supports are unknown.
    let blocked_error =
        admin.cluster.raise_feature_level(raise_request(NEXT_LEVEL + 1)).await.unwrap_err();
    assert!(blocked_error.message().contains("coordinator 2 "), "{blocked_error}");

    // After a downgrade, the coordinator exits at startup, and its data directory remains.
    let (temp_dir, service_task) = cluster.restart_without_waiting(BuildInfo::CURRENT).await;
    let error = timeout(TEST_TIMEOUT, service_task).await.unwrap().unwrap().unwrap_err();
    assert!(error.is_version_too_old() && !error.is_bad_data_dir(), "{error:?}");
    assert!(temp_dir.path().exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_capabilities_are_stored_only_once_the_feature_level_allows_it() {
    let capability =
        Capability { name: "launch".into(), details: "".into(), unavailable_reason: None };
    let capabilities = Some(Box::from([capability]));
    let mut inventory = default_inventory("n1");
    inventory.capabilities = capabilities.clone();
    let update = NodeCommand::UpdateInventory { node: NodeId(0), inventory };
    let required_feature_level = required_level(&Command::Node(update)).0;
    let earlier_build = BuildInfo {
        feature_level_max: FeatureLevel(required_feature_level - 1),
        ..BuildInfo::CURRENT
    };
    // The restart upgrades to the current version, but the cluster keeps its earlier level.
    let cluster = TestCluster::start_with_build(earlier_build).await.restart().await;
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    agent.inventory.capabilities = capabilities.clone();
    let mut stream = agent.connect(&cluster).await;
    stream.ping(&agent).await;
    let node = agent.node;
    let stored_capabilities = || {
        let (_, state) = cluster.handle.raft().state();
        state.nodes[node].inventory.capabilities.clone()
    };
    assert_eq!(stored_capabilities(), None);
    cluster
        .admin()
        .cluster
        .raise_feature_level(raise_request(required_feature_level))
        .await
        .unwrap();
    let wait_until_stored = async {
        while stored_capabilities() != capabilities {
            stream.ping(&agent).await;
        }
    };
    timeout(TEST_TIMEOUT, wait_until_stored).await.unwrap();
    drop(stream);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_name_the_feature_level_that_a_request_needs() {
    let level_zero_build = BuildInfo { feature_level_max: FeatureLevel(0), ..BuildInfo::CURRENT };
    // The restart upgrades to the current version, but the cluster stays at level 0.
    let cluster = TestCluster::start_with_build(level_zero_build).await.restart().await;
    let mut admin = cluster.admin();
    // An underscore in a job's name needs feature level 1.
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
