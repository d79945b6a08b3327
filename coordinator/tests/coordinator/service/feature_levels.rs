//! The feature level: which coordinators prevent raising it, which coordinators may join once it is
//! raised, and which errors users get.

use crate::service::agent::FakeAgent;
use crate::service::cluster::{TEST_TIMEOUT, TestCluster, request_id};
use crate::service::members::{create_coordinator_token, send_join_request};
use tokio::time::timeout;
use tonic::Code;
use yard_common::id::FeatureLevel;
use yard_coordinator::BuildInfo;
use yard_core::feature;
use yard_proto::convert::error::ErrorStatus;
use yard_proto::internal::Hello;
use yard_proto::internal::agent_message::Payload as ToCoordinator;
use yard_proto::internal::coordinator_message::Payload as ToAgent;
use yard_proto::v1;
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

/// A cluster of this version that has not been raised since the last release.
async fn start_at_lowest_level() -> TestCluster {
    let build = BuildInfo { feature_level_max: feature::FEATURE_LEVEL_MIN, ..BuildInfo::CURRENT };
    TestCluster::start_with_build(build).await.restart().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connected_agent_receives_the_raised_level() {
    let cluster = start_at_lowest_level().await;
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    assert_eq!(stream.expect_welcome().await.feature_level, feature::FEATURE_LEVEL_MIN.0);
    stream.ping(&agent).await;
    let level = feature::FEATURE_LEVEL_MIN.0 + 1;
    cluster.admin().cluster.raise_feature_level(raise_request(level)).await.unwrap();
    loop {
        if let ToAgent::Setup(setup) = stream.receive().await.unwrap() {
            assert_eq!(setup.feature_level, level);
            break;
        }
    }
    drop(stream);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_name_the_feature_level_that_a_request_needs() {
    let cluster = start_at_lowest_level().await;
    let error = cluster.admin().submit("command: a\nskip_checks: [arguments]").await.unwrap_err();
    let expected_text = format!("needs feature level {}", feature::VERIFIED_RESULTS);
    assert!(error.message().contains(&expected_text), "{error}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_from_before_the_last_release_is_refused_with_the_upgrade_step() {
    let cluster = TestCluster::start().await;
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let ToCoordinator::Hello(hello) = agent.hello(Default::default()) else { unreachable!() };
    let old_hello = ToCoordinator::Hello(Hello { agent_version: "0.25.0".into(), ..hello });
    let mut stream = agent.connect_with_first_message(&cluster, old_hello).await;
    let Some(ToAgent::Goodbye(goodbye)) = stream.receive().await else { panic!("it is welcomed") };
    assert!(goodbye.reason.contains("the agent has version 0.25.0"), "{goodbye:?}");
    assert!(goodbye.reason.contains("`yard deploy`"), "{goodbye:?}");
    let inventory = agent.stored_inventory(&cluster);
    assert_eq!(inventory.version, "0.25.0");
    let conditions = inventory.conditions.iter().map(|condition| &condition.reason);
    assert_eq!(Vec::from_iter(conditions), [&goodbye.reason], "the node must get no jobs");
    drop(stream);
    cluster.stop().await;
}
