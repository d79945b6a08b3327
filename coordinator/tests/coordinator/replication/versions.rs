//! Upgrades and downgrades between this version and a simulated next version, which has one more
//! command.

use crate::replication::support::{ADMIN, Member, Net, add_user, has_user};
use minicbor::decode::Error;
use minicbor::{Decoder, Encoder};
use std::sync::Arc;
use yard_common::ErrorCode;
use yard_common::id::{FeatureLevel, MemberId};
use yard_coordinator::env::{MemoryDisk, TestEnv};
use yard_coordinator::proposer::StartError;
use yard_coordinator::raft::FatalError;
use yard_coordinator::{Build, Commands, Vocabulary};
use yard_core::command::{Actor, Cluster, Command, Raise, Rejection, requires};

/// The feature level at which clusters of this version start.
const CURRENT: FeatureLevel = Build::CURRENT.feature_level_max;
const NEXT: FeatureLevel = FeatureLevel(CURRENT.0 + 1);
/// Adding this user stands for the next version's new command. That version encodes it with a
/// variant number that the current version does not know.
const LATER: &str = "later";

fn is_later(command: &Command) -> bool {
    *command == add_user(LATER)
}

/// Encodes a command as the next version does.
fn encode_as_next_version(command: &Command) -> Vec<u8> {
    if !is_later(command) {
        return minicbor::to_vec(command).unwrap();
    }
    let mut bytes = Vec::new();
    let unknown_variant = 1_000;
    Encoder::new(&mut bytes).array(2).unwrap().u32(unknown_variant).unwrap().array(0).unwrap();
    bytes
}

/// Decodes a log entry's commands as the next version does.
fn decode_as_next_version(bytes: &[u8]) -> Result<Commands, Error> {
    let new_command_bytes = encode_as_next_version(&add_user(LATER));
    let mut decoder = Decoder::new(bytes);
    let count = decoder.array()?.unwrap();
    let pairs = (0..count).map(|_| {
        decoder.array()?;
        let envelope = decoder.decode()?;
        if bytes[decoder.position()..].starts_with(&new_command_bytes) {
            decoder.skip()?;
            return Ok((envelope, add_user(LATER)));
        }
        Ok((envelope, decoder.decode()?))
    });
    pairs.collect()
}

/// The simulated next version.
fn next() -> Build {
    let required_level =
        |command: &Command| if is_later(command) { NEXT } else { requires(command) };
    let commands = Vocabulary {
        requires: required_level,
        write: encode_as_next_version,
        read: decode_as_next_version,
    };
    Build { version: "9.0.0", feature_level_max: NEXT, commands }
}

async fn start(net: &Net, disk: &MemoryDisk, build: Build) -> Result<Member, StartError> {
    let member_id = 1;
    let seed = 1;
    let start_wall_ms = 1_000_000;
    let env = Arc::new(TestEnv::new(disk.clone(), seed, start_wall_ms));
    Member::start_built(net, member_id, disk, env, build).await
}

/// Initializes a cluster with the given version, and stops its member.
async fn begin_as(net: &Net, disk: &MemoryDisk, build: Build) {
    let member = start(net, disk, build).await.unwrap();
    member.init().await.unwrap();
    member.stop().await.unwrap();
}

async fn raise(member: &Member) {
    let level = NEXT;
    let version = "9.0.0".to_string();
    let level_raise = Raise { level, version, understood_by: [MemberId(1)].into() };
    let command = Command::Cluster(Cluster::RaiseFeatureLevel(level_raise));
    member.handle.propose(Actor::Leader, None, &command).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_cluster_begins_at_the_level_of_its_program_and_stays_there_until_it_is_raised() {
    for initial_level in 0..=CURRENT.0 {
        let net = Net::default();
        let disk = MemoryDisk::default();
        let build = Build { feature_level_max: FeatureLevel(initial_level), ..Build::CURRENT };
        begin_as(&net, &disk, build).await;
        let member = start(&net, &disk, next()).await.unwrap();
        member.leads().await;
        assert_eq!(member.current_state().feature_level, FeatureLevel(initial_level));
        member.stop().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn what_needs_a_level_gets_into_no_log_below_it() {
    let net = Net::default();
    let disk = MemoryDisk::default();
    begin_as(&net, &disk, Build::CURRENT).await;
    let member = start(&net, &disk, next()).await.unwrap();
    member.leads().await;
    let result = member.handle.propose(ADMIN, None, &add_user(LATER)).await;
    assert_eq!(result, Ok(Err(Rejection::FeatureLevelTooLow { needed: NEXT, have: CURRENT })));
    let index_before_downgrade = member.applied_index();
    member.stop().await.unwrap();
    // The log does not contain the new command, so a downgrade still works.
    let member = start(&net, &disk, Build::CURRENT).await.unwrap();
    member.leads().await;
    assert!(member.applied_index() > index_before_downgrade);
    member.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn after_the_raise_an_earlier_version_stops_and_loses_nothing() {
    let net = Net::default();
    let disk = MemoryDisk::default();
    begin_as(&net, &disk, Build::CURRENT).await;
    let member = start(&net, &disk, next()).await.unwrap();
    member.leads().await;
    raise(&member).await;
    member.handle.propose(ADMIN, None, &add_user(LATER)).await.unwrap().unwrap();
    member.stop().await.unwrap();
    for _ in 0..2 {
        let downgraded_member = start(&net, &disk, Build::CURRENT).await.unwrap();
        let error = downgraded_member.wait().await.unwrap_err();
        assert!(error.is_of_version() && !error.is_of_content(), "{error:?}");
        assert_eq!(error.code(), Some(ErrorCode::VersionTooOld));
        let current_version = Build::CURRENT.version;
        let expected_message = format!(
            "the cluster is at feature level {NEXT}, and this program supports levels up to \
             {CURRENT}; this is version {current_version}: install version 9.0.0 or a later one"
        );
        assert_eq!(error.to_string(), expected_message);
    }
    let member = start(&net, &disk, next()).await.unwrap();
    member.leads().await;
    assert!(has_user(&member.current_state(), LATER));
    // With a snapshot, the old version detects the mismatch at startup, before it applies anything.
    let index = member.applied_index();
    member.handle.take_snapshot().await.unwrap();
    while member.handle.snapshot().is_none_or(|(snapshot_index, _)| snapshot_index < index) {
        tokio::task::yield_now().await;
    }
    member.stop().await.unwrap();
    let Err(StartError::Consensus(error)) = start(&net, &disk, Build::CURRENT).await else {
        panic!("an earlier version loaded the snapshot of a later one")
    };
    assert!(matches!(*error, FatalError::TooOld { .. }), "{error:?}");
    start(&net, &disk, next()).await.unwrap().stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn entries_of_a_newer_version_stop_the_member() {
    let net = Net::default();
    let disk = MemoryDisk::default();
    // A buggy version that forgets to require the new level for its new command.
    let current_required_level = requires;
    let commands = Vocabulary { requires: current_required_level, ..next().commands };
    let buggy_build = Build { commands, ..next() };
    begin_as(&net, &disk, Build::CURRENT).await;
    let member = start(&net, &disk, buggy_build).await.unwrap();
    member.leads().await;
    member.handle.propose(ADMIN, None, &add_user(LATER)).await.unwrap().unwrap();
    let new_command_index = member.applied_index();
    member.stop().await.unwrap();
    let downgraded_member = start(&net, &disk, Build::CURRENT).await.unwrap();
    let error = downgraded_member.wait().await.unwrap_err();
    assert!(
        matches!(*error, FatalError::UnknownEntry { index, .. } if index == new_command_index),
        "{error:?}"
    );
    assert!(error.to_string().contains("install the version that the others have"), "{error}");
    assert!(error.is_of_version());
}
