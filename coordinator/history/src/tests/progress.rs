//! The index of the last Raft log entry that the recorder has processed, and the gaps before it.

use super::*;
use crate::progress::Gap;
use yard_common::id::{Incarnation, LogIndex};
use yard_proto::internal::LogRange;

const FIRST_INCARNATION: Incarnation = Incarnation(1);
const LOCAL_DATABASE_ID: u64 = 1;
const PEER_DATABASE_ID: u64 = 2;

/// Adds a gap of the log entries from `after + 1` to `through`, inclusive.
fn add_gap(database: &Database, after: u64, through: u64) {
    let gap = Gap { log_range: LogRange { after, through }, last_entry_at: Default::default() };
    database.write(|db| db.add_gap(FIRST_INCARNATION, gap)).unwrap();
}

fn gaps(database: &Database) -> Vec<(u64, u64)> {
    let gaps = database.read(|db| db.gaps(FIRST_INCARNATION)).unwrap();
    gaps.iter().map(|gap| (gap.log_range.after, gap.log_range.through)).collect()
}

#[test]
fn last_processed_index_applies_only_to_the_log_of_its_incarnation() {
    let database = database_with(LOCAL_DATABASE_ID, &[]);
    let last_processed_in = |incarnation| {
        database.read(|db| db.last_processed_index(Incarnation(incarnation))).unwrap().0
    };
    assert_eq!(last_processed_in(1), 0);
    database.write(|db| db.set_last_processed_index(FIRST_INCARNATION, LogIndex(900))).unwrap();
    assert_eq!((last_processed_in(1), last_processed_in(2)), (900, 0));
}

#[test]
fn gap_survives_a_restart_and_shrinks_only_by_ranges_that_a_peer_recorded() {
    let directory = tempfile::tempdir().unwrap();
    let open =
        || Database::open(Some(directory.path()), LOCAL_DATABASE_ID, Quotas::default()).unwrap();
    add_gap(&open(), 10, 100);
    let local_db = open();
    let peer_db = database_with(PEER_DATABASE_ID, &[]);
    let fill_from_peer = || {
        let recorded = peer_db.read(|db| db.recorded_ranges(FIRST_INCARNATION)).unwrap();
        local_db.write(|db| db.fill_gaps(FIRST_INCARNATION, &recorded)).unwrap();
        gaps(&local_db)
    };
    assert_eq!(fill_from_peer(), [(10, 100)]);
    add_gap(&peer_db, 30, 40);
    peer_db.write(|db| db.set_last_processed_index(FIRST_INCARNATION, LogIndex(99))).unwrap();
    assert_eq!(fill_from_peer(), [(30, 40), (99, 100)]);
    peer_db.write(|db| db.set_last_processed_index(FIRST_INCARNATION, LogIndex(500))).unwrap();
    assert_eq!(fill_from_peer(), [(30, 40)]);
}

#[test]
fn lagging_index_of_an_earlier_version_is_not_a_gap() {
    let upgraded_db = database_with(LOCAL_DATABASE_ID, &[]);
    // This row marks the last processed index as written by an earlier version, which let it lag by
    // up to 256 entries. So gaps of at most that length are ignored until the index is set again.
    execute_sql(&upgraded_db, "INSERT INTO cursors VALUES (-2, 0, 0)");
    add_gap(&upgraded_db, 1_000, 1_256);
    add_gap(&upgraded_db, 2_000, 2_257);
    upgraded_db
        .write(|db| db.set_last_processed_index(FIRST_INCARNATION, LogIndex(3_000)))
        .unwrap();
    add_gap(&upgraded_db, 3_000, 3_001);
    assert_eq!(gaps(&upgraded_db), [(2_000, 2_257), (3_000, 3_001)]);
}
