//! Tests of the Raft log store, the state machine, and the conversions to openraft's types.

use super::log_store::LogStore;
use super::state_machine::StateMachine;
use super::types::{self, Config};
use super::*;
use crate::env::{MemoryDisk, TestEnv};
use crate::storage::{Entry, MembershipConfig, Payload, Position, StorageIdentity, Store, Vote};
use openraft::StorageError;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use std::path::Path;
use yard_common::id::{ClusterId, Incarnation, PrincipalId, WorkspaceId};
use yard_core::command::{
    Actor, ClusterCommand, Command, ConfigCommand, Envelope, Rejection, Stamp,
};

/// Builds a store on a new in-memory disk, for each test of openraft's suite and for the tests
/// here.
struct TestStoreBuilder;

/// The lock on the data directory, which must live as long as the store.
struct DirectoryLock(#[allow(dead_code)] Box<dyn crate::env::FileLockGuard>);

impl StoreBuilder<Config, LogStore, StateMachine, DirectoryLock> for TestStoreBuilder {
    async fn build(&self) -> Result<(DirectoryLock, LogStore, StateMachine), StorageError<Config>> {
        let seed = 1;
        let start_wall_ms = 1;
        let env: Arc<dyn Env> = Arc::new(TestEnv::new(MemoryDisk::default(), seed, start_wall_ms));
        let cluster = ClusterId::from_u128(7);
        let incarnation = Incarnation(1);
        let identity = StorageIdentity { cluster, incarnation, member: MemberId(0) };
        let store = Store::open(&env, Path::new("data"), identity).await.unwrap();
        let shared_state = SharedState::new();
        let fatal_error = FatalErrorSlot::new();
        let current_snapshot = Arc::new(Mutex::new(None));
        let snapshots = store.snapshots;
        let log = store.log;
        let build = crate::version::BuildInfo::CURRENT;
        let state_machine = StateMachine {
            shared_state,
            snapshots,
            current_snapshot,
            build,
            fatal_error: fatal_error.clone(),
        };
        Ok((
            DirectoryLock(store.lock_guard),
            LogStore {
                log,
                fatal_error,
                fsync_latency: FsyncLatency::new(),
                membership_entries: MembershipEntries::default(),
            },
            state_machine,
        ))
    }
}

#[tokio::test]
async fn store_passes_the_openraft_test_suite() {
    Suite::test_all(TestStoreBuilder).await.unwrap();
}

#[tokio::test]
async fn a_membership_entry_is_tracked_from_its_append_until_its_truncation() {
    let (_lock, mut store, _) = TestStoreBuilder.build().await.unwrap();
    let leader = LeaderId { term: 1, member: MemberId(1) };
    let position = |index| Position { leader, index: LogIndex(index) };
    let membership = || Payload::Membership(MembershipConfig::default());
    let entries = (1..)
        .zip([membership(), Payload::Blank, membership(), Payload::Blank])
        .map(|(index, payload)| types::entry_to_raft(Entry { position: position(index), payload }));
    store.blocking_append(entries.collect::<Vec<_>>()).await.unwrap();
    assert_eq!(store.membership_entries.latest(), Some(LogIndex(3)));
    store.truncate_after(Some(types::position_to_raft(position(3)))).await.unwrap();
    assert_eq!(store.membership_entries.latest(), Some(LogIndex(3)));
    store.truncate_after(Some(types::position_to_raft(position(2)))).await.unwrap();
    assert_eq!(store.membership_entries.latest(), Some(LogIndex(1)));
}

#[test]
fn raft_config_is_valid_for_all_round_trip_times() {
    for round_trip_ms in [0, 1, 40, 41, 150, 400] {
        let config = raft_config(round_trip_ms).validate().unwrap();
        assert_eq!(config.enable_pre_vote, Some(true));
        assert_eq!(config.enable_leader_restore, Some(false));
        assert!(config.heartbeat_interval > round_trip_ms, "heartbeat replies arrive in time");
        assert!(config.election_timeout_min > 2 * round_trip_ms, "votes arrive in time");
    }
    let timings_ms = |round_trip_ms| {
        let config = raft_config(round_trip_ms);
        [config.heartbeat_interval, config.election_timeout_min, config.election_timeout_max]
    };
    assert_eq!(timings_ms(40), [50, 150, 400], "the default round trip gives the minimum timings");
    assert_eq!(timings_ms(200), [250, 750, 2_000]);
}

#[test]
fn conversions_to_openraft_types_round_trip_and_memberships_are_validated() {
    let leader = LeaderId { term: 3, member: MemberId(2) };
    let position = Position { leader, index: LogIndex(1) };
    // `LogIndex` counts entries from 1, and openraft from 0.
    assert_eq!(types::position_to_raft(position).index, 0);
    let vote = Vote { leader, is_committed: true };
    assert_eq!(types::vote_from_raft(&types::vote_to_raft(vote)), vote);
    let peer = Peer { address: "a:1".into() };
    let member_ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
    let joint_members = MembershipConfig {
        voters: member_ids(&[1, 2]),
        new_voters: Some(member_ids(&[2, 3])),
        peers: [1, 2, 3, 4].map(|id| (MemberId(id), peer.clone())).into(),
    };
    let payloads = [
        Payload::Blank,
        Payload::Commands(Bytes::from_static(b"abc")),
        Payload::Membership(joint_members.clone()),
        Payload::Membership(MembershipConfig::default()),
    ];
    for payload in payloads {
        let entry = Entry { position, payload };
        assert_eq!(types::entry_from_raft(types::entry_to_raft(entry.clone())), entry);
    }
    assert!(
        types::is_valid_membership(&joint_members)
            && types::is_valid_membership(&MembershipConfig::default())
    );
    let without_addresses = MembershipConfig { peers: BTreeMap::new(), ..joint_members.clone() };
    assert!(!types::is_valid_membership(&without_addresses));
    let without_old_voters = MembershipConfig { voters: member_ids(&[]), ..joint_members };
    assert!(!types::is_valid_membership(&without_old_voters));
}

/// An entry with these commands, stamped with `index` as its time.
fn entry_with_commands(index: u64, commands: Vec<(Actor, Command)>) -> types::RaftEntry {
    let leader = LeaderId { term: 1, member: MemberId(0) };
    let envelope = |actor| {
        let stamp = Stamp { cluster_ms: index, wall_ms: index };
        Envelope { actor, leader, stamp, request_id: None }
    };
    let commands = commands.into_iter().map(|(actor, command)| (envelope(actor), command));
    let bytes = minicbor::to_vec(commands.collect::<Vec<_>>()).unwrap();
    let position = Position { leader, index: LogIndex(index) };
    types::entry_to_raft(Entry { position, payload: Payload::Commands(bytes.into()) })
}

fn add_workspace(name: &str) -> (Actor, Command) {
    (Actor::User(PrincipalId(0)), Command::Config(ConfigCommand::AddWorkspace(name.into())))
}

fn remove_workspace(id: WorkspaceId) -> (Actor, Command) {
    (Actor::User(PrincipalId(0)), Command::Config(ConfigCommand::RemoveWorkspace(id)))
}

/// Appends and applies entry 1, which adds two workspaces. Then corrupts the state, so that the
/// removal of workspace 1 violates an invariant.
async fn initialize_corrupt_state(store: &mut LogStore, state_machine: &StateMachine) {
    let first_entry = || {
        let cluster = ClusterId::from_u128(7);
        let admin_name = "ann".to_string();
        let leader_command = |command| (Actor::Leader, Command::Cluster(command));
        let commands = vec![
            leader_command(ClusterCommand::LeaderStarted),
            leader_command(ClusterCommand::Initialize { cluster, admin_name, unix_login: None }),
            add_workspace("a"),
            add_workspace("b"),
        ];
        entry_with_commands(1, commands)
    };
    store.blocking_append([first_entry()]).await.unwrap();
    assert!(state_machine.apply_entry(first_entry()).unwrap().iter().all(Result::is_ok));
    // Rename a workspace without updating the name index.
    let mut locked_state = state_machine.shared_state.lock();
    locked_state.state.workspaces[WorkspaceId(1)].name = "c".into();
    let state = locked_state.state.clone();
    locked_state.rollback.reset_to(&state);
}

#[tokio::test]
async fn repeated_invariant_violations_are_rejected_as_in_a_replay() {
    let (_lock, mut store, state_machine) = TestStoreBuilder.build().await.unwrap();
    initialize_corrupt_state(&mut store, &state_machine).await;
    let corrupt_state = Arc::new(state_machine.shared_state.lock().state.clone());
    let mut replay = Replay::new(store.log.view(), Arc::default(), state_machine.build);
    replay.seek(LogIndex(1), corrupt_state);
    let offending_command = || remove_workspace(WorkspaceId(1));
    // A violation follows another one directly (entry 3), and after a valid entry (entry 5).
    let commands_by_entry = [
        vec![offending_command(), add_workspace("d")],
        vec![offending_command()],
        vec![add_workspace("e")],
        vec![add_workspace("f"), offending_command()],
        vec![add_workspace("g")],
    ];
    for (index, commands) in (2..).zip(commands_by_entry) {
        let entry = || entry_with_commands(index, commands.clone());
        store.blocking_append([entry()]).await.unwrap();
        let replies = state_machine.apply_entry(entry()).unwrap();
        assert_eq!(replies.len(), commands.len());
        for (command, reply) in commands.iter().zip(replies) {
            let rejection = (*command == offending_command()).then_some(Rejection::BreaksInvariant);
            assert_eq!(reply.err(), rejection, "entry {index}");
        }
        replay.advance(LogIndex(index)).unwrap();
        let (_, state) = state_machine.shared_state.state();
        assert_eq!(state.to_bytes(), replay.state().to_bytes(), "entry {index}");
    }
    // The consistency check has the hashes of every entry, rolled back or not.
    for index in (1..=6).map(LogIndex) {
        assert_eq!(state_machine.shared_state.hashes_at(index).unwrap().index, index);
    }
}

#[tokio::test]
async fn invariant_violation_rejects_only_the_offending_command() {
    let (_lock, mut store, state_machine) = TestStoreBuilder.build().await.unwrap();
    initialize_corrupt_state(&mut store, &state_machine).await;
    state_machine.apply_entry(entry_with_commands(2, vec![add_workspace("d")])).unwrap();
    let replies = state_machine
        .apply_entry(entry_with_commands(
            3,
            vec![
                remove_workspace(WorkspaceId(1)),
                remove_workspace(WorkspaceId(2)),
                add_workspace("e"),
            ],
        ))
        .unwrap();
    assert_eq!(replies[0], Err(Rejection::BreaksInvariant));
    assert!(replies[1..].iter().all(Result::is_ok), "{replies:?}");
    let (index, state) = state_machine.shared_state.state();
    let names: Vec<_> = state.workspaces.iter().map(|(_, workspace)| &*workspace.name).collect();
    assert_eq!((index, names.join(" ")), (LogIndex(3), "default c d e".into()));
    let (index, invariant) = state_machine.shared_state.last_invariant_violation().unwrap();
    assert_eq!((index, &*invariant), (LogIndex(3), "name c did not belong to 1"));
}

#[tokio::test]
async fn updates_of_batched_entries_are_delivered_without_states() {
    let (_lock, _, state_machine) = TestStoreBuilder.build().await.unwrap();
    let apply = |index| {
        let tick = (Actor::Leader, Command::Cluster(ClusterCommand::Tick));
        state_machine.apply_entry(entry_with_commands(index, vec![tick])).unwrap();
    };
    let (_, _, early_subscriber_rx) = state_machine.shared_state.subscribe();
    // As during a replay of the log, publish entries 1 to 4 to subscribers in batches, without the
    // states before and after each entry.
    state_machine.shared_state.replay_in_bulk_through(LogIndex(4));
    (1..=2).for_each(apply);
    let (published_index, _) = state_machine.shared_state.state();
    assert_eq!(published_index, LogIndex(0));
    let (index, state, late_subscriber_rx) = state_machine.shared_state.subscribe();
    assert_eq!((index, state.applied_index), (LogIndex(2), LogIndex(2)));
    (3..=6).for_each(apply);

    // Each pair has an entry's index, and the applied indexes of the states before and after the
    // entry. `None` stands for an update without states.
    let all_updates =
        [(1, None), (2, None), (3, None), (4, None), (5, Some((4, 5))), (6, Some((5, 6)))];
    for (mut update_rx, expected_updates) in
        [(early_subscriber_rx, &all_updates[..]), (late_subscriber_rx, &all_updates[2..])]
    {
        let mut received_updates = Vec::new();
        while let Ok(Update::Entry(entry)) = update_rx.try_recv() {
            let states = entry.states.as_ref().map(|transition| {
                (transition.before.applied_index.0, transition.after.applied_index.0)
            });
            received_updates.push((entry.index.0, states));
        }
        assert_eq!(received_updates, expected_updates);
    }
}
