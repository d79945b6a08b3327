use super::{Backup, BackupError, BackupHeader, BackupPlan, EncryptedSealingKeys, open, verify};
use crate::storage::Position;
use futures_util::FutureExt;
use std::path::{Path, PathBuf};
use yard_common::id::{ClusterId, FeatureLevel, Incarnation, LeaderId, LogIndex, MemberId};
use yard_coordinator_files::backup::{FORMAT_CURRENT, MAGIC};
use yard_core::state::State;
use yard_runtime::identity::Authority;
use yard_runtime::passphrase::KdfParams;
use yard_runtime::seal::SealingKey;

fn cluster_id() -> ClusterId {
    ClusterId::from_u128(11)
}

fn sample_header() -> BackupHeader {
    let leader = LeaderId { term: 3, member: MemberId(1) };
    BackupHeader {
        cluster: cluster_id(),
        incarnation: Incarnation(1),
        last_applied: Position { leader, index: LogIndex(77) },
        created_wall_ms: 1_795_000_000_000,
        program_version: "0.1.0".into(),
        feature_level: FeatureLevel(1),
        coordinators: vec![(MemberId(1), "a:7100".into())],
        job_count: 0,
        unfinished_job_count: 0,
        node_count: 0,
        has_sealing_keys: false,
    }
}

/// A state with the given number of cluster settings, each of 1,000 bytes.
fn state_with_settings(setting_count: usize) -> State {
    let mut state = State { cluster: Some(cluster_id()), ..State::default() };
    state.feature_level = sample_header().feature_level;
    for index in 0..setting_count {
        state.settings.insert(format!("key-{index:06}").into(), "x".repeat(1_000).into());
    }
    state
}

fn encode_backup(header: &BackupHeader, state: &State) -> Vec<u8> {
    encode_backup_with_keys(header, state, None)
}

fn encode_backup_with_keys(
    header: &BackupHeader,
    state: &State,
    encrypted_keys: Option<&EncryptedSealingKeys>,
) -> Vec<u8> {
    let authority = &Authority::create(cluster_id(), 1_795_000_000_000).unwrap();
    let backup = Backup {
        header,
        authority,
        encrypted_sealing_keys: encrypted_keys,
        state,
        plan: BackupPlan::default(),
    };
    let mut bytes = Vec::new();
    let mut sink = |chunk: Vec<u8>| {
        bytes.extend(chunk);
        Ok(())
    };
    let on_item_done = || {};
    backup
        .write(
            &mut |_item, _coordinator, _offset| panic!("there is no item to fetch"),
            &mut sink,
            &on_item_done,
        )
        .unwrap()
        .unwrap();
    bytes
}

/// Verifies only the checksums, like a version that is too old to decode the state.
fn verify_checksums(bytes: &[u8]) -> Result<BackupHeader, BackupError> {
    let mut on_progress = |_| {};
    let feature_level_max = FeatureLevel(0);
    let mut verification =
        Box::pin(verify((bytes, Path::new("backup")), feature_level_max, &mut on_progress));
    // The future never waits for I/O, so it can be polled in a loop.
    let (header, report) = std::iter::repeat_with(|| verification.as_mut().now_or_never())
        .find_map(|outcome| outcome)
        .unwrap()?;
    match report.first_damage_offset {
        Some(offset) => Err(BackupError::Damaged { part: format!("byte {offset}") }),
        None => Ok(header),
    }
}

fn open_from_file(bytes: &[u8]) -> Result<super::RestoreContents, BackupError> {
    let directory = tempfile::tempdir().unwrap();
    let path: PathBuf = directory.path().join("backup");
    std::fs::write(&path, bytes).unwrap();
    open(
        (Box::new(std::fs::File::open(&path).unwrap()), &path),
        crate::BuildInfo::CURRENT.feature_level_max,
    )
}

#[test]
fn a_state_that_spans_several_file_parts_round_trips() {
    let state = state_with_settings(2_500);
    let bytes = encode_backup(&sample_header(), &state);
    assert!(bytes.len() > 2 << 20, "the state has several parts of 1 MiB");
    assert_eq!(verify_checksums(&bytes).unwrap(), sample_header());
    let contents = open_from_file(&bytes).unwrap();
    assert_eq!(contents.state.to_bytes(), state.to_bytes());
    assert_eq!(contents.state_bytes, state.to_bytes());
    assert_eq!(contents.authority.trust().cluster(), cluster_id());
    let mut damaged = bytes;
    let offset_in_second_part = 3 << 19;
    damaged[offset_in_second_part] ^= 1;
    let error = open_from_file(&damaged).err().unwrap();
    assert_eq!(error.to_string(), "the backup is damaged: part 2 of the state");
    assert!(!error.is_state_intact());
}

#[test]
fn sealing_keys_are_readable_only_with_the_passphrase() {
    let salt = "07".repeat(16);
    let kdf_params = format!("argon2id 64 1 1 {salt}");
    let passphrase_key =
        kdf_params.parse::<KdfParams>().unwrap().derive_key(b"correct horse").unwrap();
    let keys = [SealingKey::generate(), SealingKey::generate()];
    let keys_text: String = keys.iter().map(|key| format!("{}\n", *key.to_text())).collect();
    let encrypted_keys =
        EncryptedSealingKeys::encrypt(&passphrase_key, &kdf_params, cluster_id(), &keys_text);
    let bytes =
        encode_backup_with_keys(&sample_header(), &state_with_settings(1), Some(&encrypted_keys));
    let plaintext_key = keys[0].to_text();
    assert!(!bytes.windows(16).any(|window| window == &plaintext_key.as_bytes()[..16]));
    let contents = open_from_file(&bytes).unwrap();
    let ids = |keys: &[SealingKey]| keys.iter().map(SealingKey::id).collect::<Vec<_>>();
    assert_eq!(ids(&contents.decrypt_sealing_keys(b"correct horse").unwrap()), ids(&keys));
    let wrong_passphrase_result = contents.decrypt_sealing_keys(b"correct house");
    assert!(matches!(wrong_passphrase_result, Err(BackupError::WrongPassphrase)));
    let backup_without_keys =
        open_from_file(&encode_backup(&sample_header(), &state_with_settings(1))).unwrap();
    assert!(backup_without_keys.decrypt_sealing_keys(b"any").unwrap().is_empty());
}

#[test]
fn truncation_at_any_offset_is_detected() {
    let bytes = encode_backup(&sample_header(), &state_with_settings(3));
    for len in 0..bytes.len() {
        match verify_checksums(&bytes[..len]) {
            Err(BackupError::Truncated { .. }) => {}
            other => panic!("truncated at {len}: {other:?}"),
        }
    }
    let message = verify_checksums(&bytes[..bytes.len() - 1]).unwrap_err().to_string();
    assert_eq!(message, "the backup is truncated: it ends within the data that follows the state");
}

#[test]
fn corruption_of_any_byte_is_detected() {
    let mut damaged_parts = std::collections::BTreeSet::new();
    let bytes = encode_backup(&sample_header(), &state_with_settings(0));
    for (offset, bit_mask) in (0..bytes.len()).flat_map(|offset| [(offset, 1), (offset, 0x80)]) {
        let mut damaged = bytes.clone();
        damaged[offset] ^= bit_mask;
        match verify_checksums(&damaged) {
            Err(BackupError::Damaged { part } | BackupError::Truncated { part }) => {
                damaged_parts.insert(part);
            }
            Err(BackupError::NotABackup) => assert!(offset < MAGIC.len()),
            Err(BackupError::UnsupportedFormat { .. }) => assert_eq!(offset, MAGIC.len()),
            other => panic!("byte {offset}: {other:?}"),
        }
    }
    // "the head" is the backup's header, and "the keys" are the CA keys.
    assert!(
        damaged_parts.contains("the head") && damaged_parts.contains("the keys"),
        "{damaged_parts:?}"
    );
}

#[test]
fn spliced_backups_and_trailing_data_are_detected() {
    let first = encode_backup(&sample_header(), &state_with_settings(3));
    let second = encode_backup(&sample_header(), &state_with_settings(4));
    for offset in (0..first.len().min(second.len())).step_by(7) {
        let spliced = [&first[..offset], &second[offset..]].concat();
        assert!(
            spliced == first || spliced == second || verify_checksums(&spliced).is_err(),
            "{offset}"
        );
    }
    let with_trailing_byte = [&first[..], b"x"].concat();
    let error = verify_checksums(&with_trailing_byte).unwrap_err().to_string();
    assert_eq!(error, "the backup is damaged: the data after the end marker");
}

#[test]
fn foreign_newer_and_inconsistent_backups_are_refused() {
    assert!(matches!(open_from_file(b"#!/bin/sh\n"), Err(BackupError::NotABackup)));
    assert!(matches!(open_from_file(b""), Err(BackupError::Truncated { .. })));
    let mut newer_format = encode_backup(&sample_header(), &state_with_settings(0));
    newer_format[MAGIC.len()] = FORMAT_CURRENT + 1;
    // `FORMAT_CURRENT` is 4.
    assert!(matches!(
        open_from_file(&newer_format),
        Err(BackupError::UnsupportedFormat { format: 5 })
    ));
    let level = FeatureLevel(1_000);
    let newer_state = State { feature_level: level, ..state_with_settings(0) };
    let bytes =
        encode_backup(&BackupHeader { feature_level: level, ..sample_header() }, &newer_state);
    let result = open_from_file(&bytes);
    assert!(matches!(
        result,
        Err(BackupError::UnsupportedLevel { level: reported_level, .. }) if reported_level == level
    ));
    let other_cluster_state =
        State { cluster: Some(ClusterId::from_u128(12)), ..state_with_settings(0) };
    let result = open_from_file(&encode_backup(&sample_header(), &other_cluster_state));
    assert!(matches!(result, Err(BackupError::ClusterMismatch)));
}
