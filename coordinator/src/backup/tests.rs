use super::{Backup, BackupError, BackupHead, Plan, SealedKeys, open, verify};
use crate::storage::Position;
use futures_util::FutureExt;
use std::path::{Path, PathBuf};
use yard_common::id::{ClusterId, FeatureLevel, Incarnation, LeaderId, LogIndex, MemberId};
use yard_coordinator_files::backup::{FORMAT, FORMAT_PLAIN, FORMAT_WITH_KEYS, MAGIC};
use yard_core::state::State;
use yard_runtime::identity::Authority;
use yard_runtime::passphrase::Recipe;
use yard_runtime::seal::SealingKey;

fn cluster() -> ClusterId {
    ClusterId::from_u128(11)
}

fn head() -> BackupHead {
    let leader = LeaderId { term: 3, member: MemberId(1) };
    BackupHead {
        cluster: cluster(),
        incarnation: Incarnation(1),
        last: Position { leader, index: LogIndex(77) },
        wall_ms: 1_795_000_000_000,
        version: "0.1.0".into(),
        feature_level: FeatureLevel(1),
        members: vec![(MemberId(1), "a:7100".into())],
        jobs: 0,
        jobs_live: 0,
        nodes: 0,
        has_secret_keys: false,
    }
}

/// A state with the given number of settings, each of 1,000 bytes.
fn state(setting_count: usize) -> State {
    let mut state = State { cluster: Some(cluster()), ..State::default() };
    state.feature_level = head().feature_level;
    for index in 0..setting_count {
        state.settings.insert(format!("key-{index:06}").into(), "x".repeat(1_000).into());
    }
    state
}

fn bytes_of(head: &BackupHead, state: &State) -> Vec<u8> {
    bytes_with(FORMAT, head, state, None)
}

fn bytes_with(
    format: u8,
    head: &BackupHead,
    state: &State,
    sealed_keys: Option<&SealedKeys>,
) -> Vec<u8> {
    let authority = &Authority::create(cluster(), 1_795_000_000_000).unwrap();
    let backup = Backup {
        head,
        authority,
        sealed: sealed_keys,
        state,
        plan: Plan { format, ..Plan::default() },
    };
    let mut bytes = Vec::new();
    let mut sink = |chunk: Vec<u8>| {
        bytes.extend(chunk);
        Ok(())
    };
    backup.write(&mut |_, _, _| panic!("there is no item"), &mut sink, &|| {}).unwrap().unwrap();
    bytes
}

/// Verifies only the checksums, like a version that is too old to decode the state.
fn read(bytes: &[u8]) -> Result<BackupHead, BackupError> {
    let mut progress = |_| {};
    let mut verification =
        Box::pin(verify((bytes, Path::new("backup")), FeatureLevel(0), &mut progress));
    // The future never waits for I/O, so it can be polled in a loop.
    let (head, report) = std::iter::repeat_with(|| verification.as_mut().now_or_never())
        .find_map(|outcome| outcome)
        .unwrap()?;
    match report.damage {
        Some(offset) => Err(BackupError::Damaged { part: format!("byte {offset}") }),
        None => Ok(head),
    }
}

fn opened(bytes: &[u8]) -> Result<super::Contents, BackupError> {
    let directory = tempfile::tempdir().unwrap();
    let path: PathBuf = directory.path().join("backup");
    std::fs::write(&path, bytes).unwrap();
    open(&path, crate::Build::CURRENT.feature_level_max)
}

#[test]
fn a_state_of_several_parts_reads_back() {
    let state = state(2_500);
    let bytes = bytes_of(&head(), &state);
    assert!(bytes.len() > 2 << 20, "the state has several parts of 1 MiB");
    assert_eq!(read(&bytes).unwrap(), head());
    let contents = opened(&bytes).unwrap();
    assert_eq!(contents.state.to_bytes(), state.to_bytes());
    assert_eq!(contents.state_bytes, state.to_bytes());
    assert_eq!(contents.authority.trust().cluster(), cluster());
    let mut damaged = bytes;
    let offset_in_second_part = 3 << 19;
    damaged[offset_in_second_part] ^= 1;
    let error = opened(&damaged).err().unwrap();
    assert_eq!(error.to_string(), "the backup is damaged: part 2 of the state");
    assert!(!error.spares_the_state());
}

#[test]
fn the_keys_of_secrets_come_back_with_the_passphrase_alone() {
    let salt = "07".repeat(16);
    let recipe = format!("argon2id 64 1 1 {salt}");
    let passphrase_key = recipe.parse::<Recipe>().unwrap().key(b"correct horse").unwrap();
    let keys = [SealingKey::generate(), SealingKey::generate()];
    let text: String = keys.iter().map(|key| format!("{}\n", *key.to_text())).collect();
    let sealed_keys = SealedKeys::seal(&passphrase_key, &recipe, cluster(), &text);
    let bytes = bytes_with(FORMAT_WITH_KEYS, &head(), &state(1), Some(&sealed_keys));
    assert_eq!(bytes[MAGIC.len()], FORMAT_WITH_KEYS);
    let plaintext_key = keys[0].to_text();
    assert!(!bytes.windows(16).any(|window| window == &plaintext_key.as_bytes()[..16]));
    let contents = opened(&bytes).unwrap();
    let ids = |keys: &[SealingKey]| keys.iter().map(SealingKey::id).collect::<Vec<_>>();
    assert_eq!(ids(&contents.secret_keys(b"correct horse").unwrap()), ids(&keys));
    let wrong_passphrase_result = contents.secret_keys(b"correct house");
    assert!(matches!(wrong_passphrase_result, Err(BackupError::Passphrase)));
    let backup_without_keys = opened(&bytes_of(&head(), &state(1))).unwrap();
    assert!(backup_without_keys.secret_keys(b"any").unwrap().is_empty());
}

#[test]
fn a_backup_that_is_cut_short_is_never_whole() {
    let bytes = bytes_of(&head(), &state(3));
    for len in 0..bytes.len() {
        match read(&bytes[..len]) {
            Err(BackupError::CutOff { .. }) => {}
            other => panic!("truncated at {len}: {other:?}"),
        }
    }
    let message = read(&bytes[..bytes.len() - 1]).unwrap_err().to_string();
    assert_eq!(message, "the backup is truncated: it ends within the data that follows the state");
}

#[test]
fn a_byte_that_differs_is_found_whichever_it_is() {
    let mut damaged_parts = std::collections::BTreeSet::new();
    for format in [FORMAT_PLAIN, FORMAT] {
        let bytes = bytes_with(format, &head(), &state(0), None);
        for (offset, bit_mask) in (0..bytes.len()).flat_map(|offset| [(offset, 1), (offset, 0x80)])
        {
            let mut damaged = bytes.clone();
            damaged[offset] ^= bit_mask;
            match read(&damaged) {
                Err(BackupError::Damaged { part } | BackupError::CutOff { part }) => {
                    damaged_parts.insert(part);
                }
                Err(BackupError::Foreign) => assert!(offset < MAGIC.len()),
                Err(BackupError::Format { .. }) => assert_eq!(offset, MAGIC.len()),
                other => panic!("format {format}, byte {offset}: {other:?}"),
            }
        }
    }
    assert!(
        damaged_parts.contains("the head") && damaged_parts.contains("the keys"),
        "{damaged_parts:?}"
    );
}

#[test]
fn parts_of_two_backups_do_not_fit_together() {
    let first = bytes_of(&head(), &state(3));
    let second = bytes_of(&head(), &state(4));
    for offset in (0..first.len().min(second.len())).step_by(7) {
        let spliced = [&first[..offset], &second[offset..]].concat();
        assert!(spliced == first || spliced == second || read(&spliced).is_err(), "{offset}");
    }
    let with_trailing_byte = [&first[..], b"x"].concat();
    let error = read(&with_trailing_byte).unwrap_err().to_string();
    assert_eq!(error, "the backup is damaged: the data after the end marker");
}

#[test]
fn what_is_not_understood_is_refused() {
    assert!(matches!(opened(b"#!/bin/sh\n"), Err(BackupError::Foreign)));
    assert!(matches!(opened(b""), Err(BackupError::CutOff { .. })));
    let mut newer_format = bytes_of(&head(), &state(0));
    newer_format[MAGIC.len()] = FORMAT + 1;
    assert!(matches!(opened(&newer_format), Err(BackupError::Format { found: 5 })));
    let level = FeatureLevel(1_000);
    let newer_state = State { feature_level: level, ..state(0) };
    let bytes = bytes_of(&BackupHead { feature_level: level, ..head() }, &newer_state);
    assert!(matches!(opened(&bytes), Err(BackupError::Level { found, .. }) if found == level));
    let other_cluster_state = State { cluster: Some(ClusterId::from_u128(12)), ..state(0) };
    let result = opened(&bytes_of(&head(), &other_cluster_state));
    assert!(matches!(result, Err(BackupError::Mixed)));
}
