//! Upgrades and downgrades between this version and a simulated next version, which has one more
//! command.

use crate::replication::support::{ADMIN, Member, TestNetwork, add_user_command, has_user};
use minicbor::decode::Error;
use minicbor::{Decoder, Encoder};
use std::sync::Arc;
use yard_common::ErrorCode;
use yard_common::id::{FeatureLevel, MemberId};
use yard_coordinator::env::{MemoryDisk, TestEnv};
use yard_coordinator::proposer::StartError;
use yard_coordinator::raft::FatalError;
use yard_coordinator::{BuildInfo, CommandCodec, Commands};
use yard_core::command::{
    Actor, ClusterCommand, Command, FeatureLevelRaise, Rejection, required_level,
};
use yard_core::feature::FEATURE_LEVEL_MIN;

/// The feature level at which clusters of this version start.
const CURRENT_LEVEL: FeatureLevel = BuildInfo::CURRENT.feature_level_max;
const NEXT_LEVEL: FeatureLevel = FeatureLevel(CURRENT_LEVEL.0 + 1);
/// The tests treat `AddUser` with this user name as the new command of the next version. That
/// version encodes it with a variant number that the current version does not know.
const NEW_COMMAND_USER: &str = "later";

fn is_new_command(command: &Command) -> bool {
    *command == add_user_command(NEW_COMMAND_USER)
}

/// Encodes a command as the next version does.
fn encode_as_next_version(command: &Command) -> Vec<u8> {
    if !is_new_command(command) {
        return minicbor::to_vec(command).unwrap();
    }
    let mut bytes = Vec::new();
    let unknown_variant = 1_000;
    Encoder::new(&mut bytes).array(2).unwrap().u32(unknown_variant).unwrap().array(0).unwrap();
    bytes
}

/// Decodes a log entry's commands as the next version does.
fn decode_as_next_version(bytes: &[u8]) -> Result<Commands, Error> {
    let new_command_bytes = encode_as_next_version(&add_user_command(NEW_COMMAND_USER));
    let mut decoder = Decoder::new(bytes);
    let count = decoder.array()?.unwrap();
    let pairs = (0..count).map(|_| {
        decoder.array()?;
        let envelope = decoder.decode()?;
        if bytes[decoder.position()..].starts_with(&new_command_bytes) {
            decoder.skip()?;
            return Ok((envelope, add_user_command(NEW_COMMAND_USER)));
        }
        Ok((envelope, decoder.decode()?))
    });
    pairs.collect()
}

/// The simulated next version.
fn next_version_build() -> BuildInfo {
    let required_level = |command: &Command| {
        if is_new_command(command) { NEXT_LEVEL } else { required_level(command) }
    };
    let codec = CommandCodec {
        required_level,
        encode_command: encode_as_next_version,
        decode_entry: decode_as_next_version,
    };
    BuildInfo { version: "9.0.0", feature_level_max: NEXT_LEVEL, codec }
}

async fn start_member(
    net: &TestNetwork,
    disk: &MemoryDisk,
    build: BuildInfo,
) -> Result<Member, StartError> {
    let member_id = 1;
    let seed = 1;
    let start_wall_ms = 1_000_000;
    let env = Arc::new(TestEnv::new(disk.clone(), seed, start_wall_ms));
    Member::start_with_build(net, member_id, disk, env, build).await
}

/// Initializes a cluster with the given version, and stops its member.
async fn init_cluster_and_stop(net: &TestNetwork, disk: &MemoryDisk, build: BuildInfo) {
    let member = start_member(net, disk, build).await.unwrap();
    member.init_cluster().await.unwrap();
    member.stop().await.unwrap();
}

async fn raise_to_next_level(member: &Member) {
    let level = NEXT_LEVEL;
    let version = "9.0.0".to_string();
    let level_raise = FeatureLevelRaise { level, version, supported_by: [MemberId(1)].into() };
    let command = Command::Cluster(ClusterCommand::RaiseFeatureLevel(level_raise));
    member.handle.propose(Actor::Leader, None, &command).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn upgrade_raises_the_feature_level_only_to_the_lowest_supported_one() {
    for initial_level in 0..=CURRENT_LEVEL.0 {
        let net = TestNetwork::default();
        let disk = MemoryDisk::default();
        let build =
            BuildInfo { feature_level_max: FeatureLevel(initial_level), ..BuildInfo::CURRENT };
        init_cluster_and_stop(&net, &disk, build).await;
        let member = start_member(&net, &disk, next_version_build()).await.unwrap();
        member.wait_until_leader().await;
        let state = member.current_state();
        assert_eq!(state.feature_level, FeatureLevel(initial_level).max(FEATURE_LEVEL_MIN));
        // A coordinator that is too old names this version, which can still be rolled back to.
        if state.feature_level == FEATURE_LEVEL_MIN {
            assert_eq!(&*state.feature_level_version, yard_common::version::PEER_VERSION_MIN);
        }
        member.stop().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn command_above_the_feature_level_is_kept_out_of_the_log() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    init_cluster_and_stop(&net, &disk, BuildInfo::CURRENT).await;
    let member = start_member(&net, &disk, next_version_build()).await.unwrap();
    member.wait_until_leader().await;
    let result = member.handle.propose(ADMIN, None, &add_user_command(NEW_COMMAND_USER)).await;
    assert_eq!(
        result,
        Ok(Err(Rejection::FeatureLevelTooLow { required: NEXT_LEVEL, current: CURRENT_LEVEL }))
    );
    let index_before_downgrade = member.applied_index();
    member.stop().await.unwrap();
    // The log does not contain the new command, so a downgrade still works.
    let member = start_member(&net, &disk, BuildInfo::CURRENT).await.unwrap();
    member.wait_until_leader().await;
    assert!(member.applied_index() > index_before_downgrade);
    member.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn downgrade_after_a_level_raise_stops_the_member_without_data_loss() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    init_cluster_and_stop(&net, &disk, BuildInfo::CURRENT).await;
    let member = start_member(&net, &disk, next_version_build()).await.unwrap();
    member.wait_until_leader().await;
    raise_to_next_level(&member).await;
    member.handle.propose(ADMIN, None, &add_user_command(NEW_COMMAND_USER)).await.unwrap().unwrap();
    member.stop().await.unwrap();
    for _ in 0..2 {
        let downgraded_member = start_member(&net, &disk, BuildInfo::CURRENT).await.unwrap();
        let error = downgraded_member.wait_for_exit().await.unwrap_err();
        assert!(error.needs_newer_version() && !error.is_data_directory_unusable(), "{error:?}");
        assert_eq!(error.code(), Some(ErrorCode::VersionTooOld));
        let current_version = BuildInfo::CURRENT.version;
        let expected_message = format!(
            "the cluster is at feature level {NEXT_LEVEL}, and this program supports levels up to \
             {CURRENT_LEVEL}; this is version {current_version}: install version 9.0.0 or a \
             later one"
        );
        assert_eq!(error.to_string(), expected_message);
    }
    let member = start_member(&net, &disk, next_version_build()).await.unwrap();
    member.wait_until_leader().await;
    assert!(has_user(&member.current_state(), NEW_COMMAND_USER));
    // With a snapshot, the old version detects the mismatch at startup, before it applies anything.
    let index = member.applied_index();
    member.handle.trigger_snapshot().await.unwrap();
    while member.handle.latest_snapshot().is_none_or(|(snapshot_index, _)| snapshot_index < index) {
        tokio::task::yield_now().await;
    }
    member.stop().await.unwrap();
    let Err(StartError::Consensus(error)) = start_member(&net, &disk, BuildInfo::CURRENT).await
    else {
        panic!("an earlier version loaded the snapshot of a later one")
    };
    assert!(matches!(*error, FatalError::ProgramTooOld { .. }), "{error:?}");
    start_member(&net, &disk, next_version_build()).await.unwrap().stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn entries_of_a_newer_version_stop_the_member() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    // A buggy version that forgets to require the new level for its new command.
    let required_level = BuildInfo::CURRENT.codec.required_level;
    let codec = CommandCodec { required_level, ..next_version_build().codec };
    let buggy_build = BuildInfo { codec, ..next_version_build() };
    init_cluster_and_stop(&net, &disk, BuildInfo::CURRENT).await;
    let member = start_member(&net, &disk, buggy_build).await.unwrap();
    member.wait_until_leader().await;
    member.handle.propose(ADMIN, None, &add_user_command(NEW_COMMAND_USER)).await.unwrap().unwrap();
    let new_command_index = member.applied_index();
    member.stop().await.unwrap();
    let downgraded_member = start_member(&net, &disk, BuildInfo::CURRENT).await.unwrap();
    let error = downgraded_member.wait_for_exit().await.unwrap_err();
    assert!(
        matches!(*error, FatalError::UnknownEntry { index, .. } if index == new_command_index),
        "{error:?}"
    );
    assert!(error.to_string().contains("install the version that the others have"), "{error}");
    assert!(error.needs_newer_version());
}
