//! The feature level: who holds it up, who may join then, and what people see of it.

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

/// The level that clusters of this version begin with, and the one after it.
const CURRENT: u32 = Build::CURRENT.feature_level_max.0;
const NEXT: u32 = CURRENT + 1;

/// A later version.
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
    let refused = admin.cluster.raise_feature_level(raise(NEXT)).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert_eq!(Refused::read(&refused).reason, "Y3007");
    let version = Build::CURRENT.version;
    let text = format!("coordinator 1 (version {version}) supports levels up to {CURRENT}");
    assert!(refused.message().contains(&text), "{refused}");
    assert!(refused.message().contains("is already at feature level"), "{refused}");
    // The one that there is is as good as done.
    admin.cluster.raise_feature_level(raise(CURRENT)).await.unwrap();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_level_is_raised_once_and_holds_for_who_joins_and_who_comes_back() {
    let cluster = Cluster::start().await.restart_as(next()).await;
    let mut admin = cluster.admin();
    let skipped = admin.cluster.raise_feature_level(raise(NEXT + 1)).await.unwrap_err();
    let text = format!("supports levels up to {NEXT}");
    assert!(skipped.message().contains(&text), "{skipped}");
    let first = admin.cluster.raise_feature_level(raise(NEXT)).await.unwrap().into_inner();
    let again = admin.cluster.raise_feature_level(raise(NEXT)).await.unwrap().into_inner();
    assert!(first.applied_index > 0 && again.applied_index >= first.applied_index);
    let status = admin.cluster.status(v1::StatusRequest::default()).await.unwrap().into_inner();
    assert_eq!((status.feature_level, status.feature_level_max), (NEXT, NEXT));
    assert_eq!(status.members[0].feature_level_max, Some(NEXT));
    assert_eq!(status.members[0].version, "9.0.0");

    // A machine of an earlier version is told before its token is spent.
    let token = member_token(&mut admin).await;
    let key = KeyRequest::new().unwrap();
    let refused = ask_to_join(&cluster, &token, &key, "127.0.0.1:1", CURRENT).await.unwrap_err();
    assert_eq!(Refused::read(&refused).reason, "Y3007");
    assert!(refused.message().contains("install version 9.0.0 or a later one"), "{refused}");
    let joined = ask_to_join(&cluster, &token, &key, "127.0.0.1:1", NEXT).await.unwrap();
    assert_eq!(joined.member_id, 2);
    // It does not run, so nobody knows what it will understand.
    let early = admin.cluster.raise_feature_level(raise(NEXT + 1)).await.unwrap_err();
    assert!(early.message().contains("coordinator 2 "), "{early}");

    let (folder, running) = cluster.come_back_as(Build::CURRENT).await;
    let error = timeout(PATIENCE, running).await.unwrap().unwrap().unwrap_err();
    assert!(error.is_of_version() && !error.is_of_folder(), "{error:?}");
    assert!(folder.path().exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_an_agent_can_do_is_written_down_when_all_members_know_of_it() {
    let capability = Capability { name: "launch".into(), found: "".into(), lacks: None };
    let capabilities = Some(Box::from([capability]));
    let mut told = inventory("n1");
    told.capabilities = capabilities.clone();
    let update = NodeCommand::Update { node: NodeId(0), inventory: told };
    let level = requires(&Command::Node(update)).0;
    let earlier = Build { feature_level_max: FeatureLevel(level - 1), ..Build::CURRENT };
    let cluster = Cluster::start_as(earlier).await.restart().await;
    let mut agent = Agent::new(&cluster, "n1").await;
    agent.inventory.capabilities = capabilities.clone();
    let mut stream = agent.connect(&cluster).await;
    stream.ping(&agent).await;
    let node = agent.node;
    let written = || cluster.handle.raft().state().1.nodes[node].facts.capabilities.clone();
    assert_eq!(written(), None);
    cluster.admin().cluster.raise_feature_level(raise(level)).await.unwrap();
    let heard = async {
        while written() != capabilities {
            stream.ping(&agent).await;
        }
    };
    timeout(PATIENCE, heard).await.unwrap();
    drop(stream);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_need_a_higher_level_name_it() {
    let first = Build { feature_level_max: FeatureLevel(0), ..Build::CURRENT };
    let cluster = Cluster::start_as(first).await.restart().await;
    let mut admin = cluster.admin();
    let refused = admin.submit("name: train_v2\ncommand: a").await.unwrap_err();
    assert!(refused.message().contains("needs feature level 1"), "{refused}");
    let request = v1::CreateVolumeRequest {
        request_id: request_id(),
        workspace: "default".into(),
        name: "sets".into(),
        definition: "{kind: nfs, source: 'nas:/sets'}".into(),
    };
    let refused = VolumeServiceClient::new(admin.channel).create(request).await.unwrap_err();
    assert!(refused.message().contains("needs feature level 5"), "{refused}");
    cluster.stop().await;
}
