//! Reads a coordinator's Raft log from its disk, and converts it to the records that the model in
//! `yard_integration::model` replays.
//!
//! The coordinator may still be running: its files are copied first, and the copy is opened as if
//! after a crash.

use crate::log_converter::LogConverter;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use yard_common::id::{Incarnation, LogIndex};
use yard_coordinator::env::{Env, SystemEnv};
use yard_coordinator::inspect_data_dir;
use yard_coordinator::storage::{Entry, Payload, StorageIdentity, Store};
use yard_core::command::{Actor, ClusterCommand, Command, Envelope, Stamp};
use yard_core::state::State;
use yard_integration::model::LogRecord;

/// The most bytes of entries that one read returns.
const READ_BYTES_MAX: usize = 1 << 20;

/// A complete Raft log, by index.
pub type RaftLog = BTreeMap<u64, Entry>;

/// Reads the log in a coordinator's data directory. The files are copied to `copy_dir`, which must
/// not exist yet.
///
/// # Panics
/// If the files are damaged, or the log was compacted.
pub async fn read(data_dir: &Path, copy_dir: &Path) -> RaftLog {
    let store_dir = copy_dir.join("data");
    fs::create_dir_all(&store_dir).expect("a directory can be created");
    for entry in fs::read_dir(data_dir.join("data")).expect("the store exists") {
        let source = entry.expect("the store can be listed").path();
        // A temporary file of the coordinator may have been deleted by now.
        let _ = fs::copy(&source, store_dir.join(source.file_name().expect("a file has a name")));
    }
    let stored_ids = inspect_data_dir(data_dir).expect("the directory is a coordinator's");
    let identity = StorageIdentity {
        cluster: stored_ids.cluster.expect("the certificate has the id"),
        incarnation: Incarnation(1),
        member: stored_ids.member.expect("the certificate has the id"),
    };
    let env: Arc<dyn Env> = Arc::new(SystemEnv);
    let store = Store::open(&env, &store_dir, identity).await;
    let Store {
        log,
        snapshots,
        promises: lease_promises,
        reserve: reserve_file,
        writer_exit,
        lock_guard,
    } = store.unwrap_or_else(|error| panic!("{}: {error:?}", data_dir.display()));
    let (purged_position, last_position) = log.purged_and_last_positions();
    assert_eq!(purged_position, None, "the log must not have been compacted");
    let end_index = LogIndex(last_position.map_or(0, |position| position.index.0) + 1);
    let mut entries_by_index = RaftLog::new();
    let mut next_index = LogIndex(1);
    while next_index < end_index {
        let entries =
            log.read(next_index, end_index, READ_BYTES_MAX).await.expect("the log can be read");
        assert!(!entries.is_empty(), "entry {next_index} is missing");
        for entry in entries {
            next_index = LogIndex(entry.position.index.0 + 1);
            entries_by_index.insert(entry.position.index.0, entry);
        }
    }
    // Close the store: its writer exits once the log is dropped, and the lock is released last.
    drop((log, snapshots, lease_promises, reserve_file));
    writer_exit.await;
    drop(lock_guard);
    entries_by_index
}

/// The first index up to `last_index` at which two logs differ, or at which an entry is missing.
pub fn first_difference(log: &RaftLog, other_log: &RaftLog, last_index: u64) -> Option<u64> {
    (1..=last_index).find(|index| {
        let entry = log.get(index);
        entry.is_none() || entry != other_log.get(index)
    })
}

/// Applies the entries up to `last_index` to a new state, and returns the model's records for them.
pub fn to_model_records(log: &RaftLog, last_index: u64) -> Vec<LogRecord> {
    let mut state = State::default();
    let mut converter = LogConverter::default();
    for (index, entry) in log.range(..=last_index) {
        let mut commands: Vec<(Envelope, Command)> = match &entry.payload {
            Payload::Blank | Payload::Membership(_) => Vec::new(),
            Payload::Commands(bytes) => {
                minicbor::decode(bytes).expect("the payload is a list of commands")
            }
        };
        // A membership entry has no commands of its own. As in a coordinator, it is applied as
        // `SetVoters`.
        if let Payload::Membership(members) = &entry.payload {
            let stamp = Stamp { cluster_ms: state.now_ms(), wall_ms: state.clock.wall_ms };
            let leader = entry.position.leader;
            let envelope = Envelope { actor: Actor::Leader, leader, stamp, request_id: None };
            let voters = members.voters.clone();
            let new_voters = members.new_voters.clone();
            commands.push((
                envelope,
                Command::Cluster(ClusterCommand::SetVoters { voters, new_voters }),
            ));
        }
        for (envelope, command) in &commands {
            let result = state.apply(LogIndex(*index), envelope, command);
            converter.add_command(*index, envelope, command, &result);
        }
    }
    assert_eq!(state.check(), []);
    converter.into_records()
}
