//! Damaged records are skipped, counted and repaired.

use super::*;
use crate::jobs::Absence;
use yard_common::id::{Incarnation, LogIndex};

fn scrub(database: &Database) -> usize {
    assert_eq!(database.read(|db| db.scrub(0)).unwrap(), None);
    database.read(|db| db.damaged_records()).unwrap();
    database.damaged_records()
}

fn repair(database: &Database, peer: &Database) {
    let wanted = database.read(|db| db.damaged_records()).unwrap();
    let copies = peer.read(|db| db.fetch(&wanted)).unwrap();
    database.write(|db| db.repair(&copies)).unwrap();
}

fn steps(database: &Database) -> Vec<u64> {
    read(database, 1, "").series[0].points.iter().map(|point| point.step).collect()
}

#[test]
fn each_kind_of_record_is_skipped_and_then_fetched_from_a_peer() {
    let keyed = [audit(3), job(1), usage("usage/1", 0, 2.0)];
    let all = [&keyed[..], &batches(1, 0, 3), &[audit(1), audit(2), job(2)]].concat();
    let damaged = database(1, &all);
    damaged.write(|db| db.set_checkpoint(Incarnation(1), LogIndex(9))).unwrap();
    execute(&damaged, "UPDATE records SET body = substr(body, 3) WHERE seq <= 4");
    let recorded = || damaged.read(|db| db.recorded(Incarnation(1))).unwrap().len();
    let job = || damaged.read(|db| db.job(JobId(1), &Scopes(None))).unwrap();

    assert_eq!(audited(&damaged, 2), [2, 1], "a damaged row must not shorten the page");
    assert_eq!(job(), None);
    let absence = damaged.read(|db| db.absence(JobId(1), &Scopes(None))).unwrap();
    assert_eq!(absence, Some(Absence::Damaged));
    assert!(read(&damaged, 1, "").warnings[0].contains("damaged"));
    assert_eq!(damaged.damaged_records(), 3);
    let page = damaged.read(|db| db.changes(Default::default())).unwrap();
    assert_eq!((page.records.len(), page.damaged), (5, 4));
    assert_eq!(recorded(), 0);

    // This peer lacks the damaged batch.
    repair(&damaged, &database(2, &all[4..]));
    assert_eq!(scrub(&damaged), 4);
    repair(&damaged, &database(3, &all));
    assert_eq!(scrub(&damaged), 0);
    assert_eq!(audited(&damaged, 9), [3, 2, 1]);
    assert!(job().is_some());
    assert_eq!(gpu_hours(&damaged, &[]), [2.0]);
    assert_eq!(steps(&damaged), Vec::from_iter(0..30));
    assert_eq!(read(&damaged, 1, "").warnings, [""; 0]);
    assert_eq!(recorded(), 1);
}

#[test]
fn compaction_keeps_a_damaged_batch_for_repair() {
    let all = batches(1, 0, 100);
    let damaged = database(1, &all[..2]);
    execute(&damaged, "UPDATE records SET body = x'00' WHERE seq = 1");
    damaged.write(|db| db.put(&all)).unwrap();
    assert_eq!(scrub(&damaged), 1);
    repair(&damaged, &database(2, &all));
    assert_eq!(steps(&damaged), Vec::from_iter(0..1_000));
}

#[test]
fn damaged_latest_values_are_derived_again() {
    let damaged = database(1, &batches(1, 0, 2));
    execute(&damaged, "UPDATE recordings SET latest = x'00'");
    assert_eq!(steps(&damaged), Vec::from_iter(0..20));
}

#[test]
fn damage_with_a_valid_checksum_is_found_by_the_scrub() {
    let all = [audit(1), audit(2), audit(3), audit(4), usage("usage/1", 0, 2.0)];
    let damaged = database(1, &all);
    execute(
        &damaged,
        "UPDATE audit SET user = 'anm' WHERE seq = 1;
         UPDATE records SET body = (SELECT body FROM records WHERE seq = 3) WHERE seq = 2;
         UPDATE records SET key = 'audit/5' WHERE seq = 4;
         UPDATE records SET version = 8 WHERE seq = 5",
    );
    assert_eq!(audited(&damaged, 9), [3]);
    assert_eq!(scrub(&damaged), 4);
    damaged.write(|db| db.reindex()).unwrap();
    assert_eq!(scrub(&damaged), 1);
    repair(&damaged, &database(2, &all));
    assert_eq!(audited(&damaged, 9), [4, 3, 2, 1]);
    assert_eq!(gpu_hours(&damaged, &[]), [2.0]);
}
