//! Tests of choosing a checkpoint, of detecting damaged ones, and of the check that nodes share the
//! checkpoint directory.
//!
//! A damaged checkpoint is *set aside*: moved into the directory `.set-aside`.

use super::sharing::{self, SharingProblem, Storage};
use super::{CheckpointFilesInput, ResumeChoice, resume};
use crate::checkpoints::files::integrity;
use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;
use yard_core::launch::CheckpointSettings;

/// The archive that `torch.save` writes for a dictionary of small integers, reduced to the parts
/// that are read.
fn torch_archive(entries: &[(&str, u8)]) -> Vec<u8> {
    let mut bytes = b"PK\x03\x04archive/data.pkl\x80\x02}(".to_vec();
    for (key, value) in entries {
        let len = (key.len() as u32).to_le_bytes();
        bytes.extend([b"X", &len[..], key.as_bytes(), &[b'q', 1, b'K', *value]].concat());
    }
    [&bytes[..], b"u.PK\x03\x04archive/data/0PK\x05\x06", &[0; 18]].concat()
}

fn safetensors_file() -> Vec<u8> {
    let header = br#"{"__metadata__":{},"w":{"dtype":"U8","shape":[4],"data_offsets":[0,4]}}"#;
    [&(header.len() as u64).to_le_bytes()[..], header, b"data"].concat()
}

/// The superblock that h5py writes in this version, followed by data up to 100 bytes.
fn hdf5_file(version: u8, is_open: bool, flushed_len: u8) -> Vec<u8> {
    let mut bytes = [&b"\x89HDF\r\n\x1a\n"[..], &[version], &[0; 91]].concat();
    let offsets = if version == 0 { [13, 20, 40] } else { [9, 11, 28] };
    for (offset, value) in offsets.into_iter().zip([8, is_open.into(), flushed_len]) {
        bytes[offset] = value;
    }
    bytes
}

/// What `numpy.save` writes for an array of 2 by 3, without the header's padding.
fn npy_file() -> Vec<u8> {
    let header = b"{'descr': '<f4', 'fortran_order': False, 'shape': (2, 3), }\n";
    [&b"\x93NUMPY\x01\0"[..], &[header.len() as u8, 0], header, &[0; 24]].concat()
}

/// `pickle.dumps({"step": 7}, protocol=4)`.
const PICKLE: &[u8] = b"\x80\x04\x95\x0d\0\0\0\0\0\0\0}\x94\x8c\x04step\x94K\x07s.";

/// A `trainer_state.json` that is hard to parse: it has a `NaN`, and closing brackets in a string.
const TRAINER_STATE_JSON: &[u8] = br#"{"log": [{"loss": NaN, "note": "\"}]}"}]}"#;

struct Fixture {
    directory: TempDir,
    input: CheckpointFilesInput,
}

impl Fixture {
    /// `format` is the job's `checkpoint.format`; `None` if the job reports its checkpoints itself.
    fn new(format: Option<&str>) -> Fixture {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().display().to_string();
        let input = CheckpointFilesInput {
            directory: root.clone(),
            settings: CheckpointSettings {
                dir: root.into(),
                format: format.map(Into::into),
                ..CheckpointSettings::default()
            },
            attempt: 2,
            node_names: vec!["n1".into(), "n2".into()],
            ..CheckpointFilesInput::default()
        };
        Fixture { directory, input }
    }

    fn path_of(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        fs::create_dir_all(self.path_of(name).parent().unwrap()).unwrap();
        fs::write(self.path_of(name), bytes).unwrap();
    }

    fn remove_last_byte(&self, name: &str) {
        let bytes = fs::read(self.path_of(name)).unwrap();
        self.write(name, &bytes[..bytes.len() - 1]);
    }

    /// The path and step of a checkpoint, in the form that `ResumeChoice` and the input use.
    fn path_and_step(&self, name: &str, step: u64) -> Option<(Box<str>, u64)> {
        Some((self.path_of(name).to_string_lossy().into(), step))
    }

    fn choose_checkpoint(&self) -> ResumeChoice {
        resume::choose_and_prepare(&self.input).unwrap()
    }

    /// Saves a checkpoint as Hugging Face's Trainer does with three ranks. Returns the names of the
    /// required files.
    fn save_trainer_checkpoint(&self, step: u64) -> Vec<&'static str> {
        let write = |name, bytes: &[u8]| self.write(&format!("checkpoint-{step}/{name}"), bytes);
        write("training_args.bin", &torch_archive(&[("num_processes", 3)]));
        write("model.safetensors", &safetensors_file());
        write("trainer_state.json", TRAINER_STATE_JSON);
        let archives = vec![
            "optimizer.pt",
            "scheduler.pt",
            "rng_state_0.pth",
            "rng_state_1.pth",
            "rng_state_2.pth",
        ];
        archives.iter().for_each(|name| write(name, &torch_archive(&[])));
        [archives, vec!["model.safetensors", "trainer_state.json"]].concat()
    }

    fn save_lightning_checkpoint(&self, name: &str, step: u8) {
        self.write(name, &torch_archive(&[("global_step", step), ("optimizer_states", 0)]));
    }
}

#[test]
fn a_file_that_is_truncated_at_any_byte_is_incomplete() {
    let fixture = Fixture::new(None);
    for (name, bytes) in [
        ("a.pt", torch_archive(&[])),
        ("a.safetensors", safetensors_file()),
        ("a.json", TRAINER_STATE_JSON.into()),
        ("a.pth.tar", torch_archive(&[])),
        ("a.h5", hdf5_file(0, false, 100)),
        ("a.hdf5", hdf5_file(3, false, 100)),
        ("a.npy", npy_file()),
        ("a.pkl", PICKLE.into()),
    ] {
        for len in 0..=bytes.len() {
            fixture.write(name, &bytes[..len]);
            let is_complete = integrity::is_complete(&fixture.path_of(name)).unwrap();
            assert_eq!(is_complete, len == bytes.len(), "{name}, {len} bytes");
        }
    }
}

#[test]
fn a_truncated_file_is_recognized_whatever_its_name() {
    let fixture = Fixture::new(Some("snapshot_iter_*"));
    let formats = [torch_archive(&[]), safetensors_file(), hdf5_file(0, false, 100), npy_file()];
    for bytes in formats.iter().map(Vec::as_slice).chain([PICKLE]) {
        fixture.write("snapshot_iter_10", bytes);
        fixture.write("snapshot_iter_20", &bytes[..bytes.len() - 1]);
        let resume_from = fixture.choose_checkpoint().resume_from;
        assert_eq!(resume_from, fixture.path_and_step("snapshot_iter_10", 10), "{bytes:?}");
    }
}

#[test]
fn a_file_with_more_data_is_complete_unless_its_writer_has_not_flushed_it() {
    let fixture = Fixture::new(None);
    for (bytes, expected) in [
        (hdf5_file(0, true, 60), false),
        (hdf5_file(3, true, 60), false),
        (hdf5_file(0, true, 100), true),
        (hdf5_file(0, false, 60), true),
        ([PICKLE, b"raw data"].concat(), true),
        ([npy_file(), npy_file()].concat(), true),
        // Token ids that start like a safetensors file, and an unfinished line of a log.
        (b"\x07\0\0\0\0\0\0\0{\"\0\0\0\0\0\0".to_vec(), true),
        (b"{\"loss\": 1}\n{\"lo".to_vec(), true),
    ] {
        fixture.write("state", &bytes);
        let is_complete = integrity::is_complete(&fixture.path_of("state")).unwrap();
        assert_eq!(is_complete, expected, "{bytes:?}");
    }
}

#[test]
fn a_trainer_checkpoint_with_any_file_missing_or_truncated_is_set_aside() {
    let fixture = Fixture::new(Some("huggingface"));
    fixture.save_trainer_checkpoint(9);
    let files = fixture.save_trainer_checkpoint(10);
    // Each file is removed once, and truncated once.
    let cases = files.iter().flat_map(|file| [(file, true), (file, false)]);
    for (set_aside_number, (file, is_missing)) in (1..).zip(cases) {
        fixture.save_trainer_checkpoint(100);
        assert_eq!(
            fixture.choose_checkpoint().resume_from,
            fixture.path_and_step("checkpoint-100", 100)
        );
        let name = format!("checkpoint-100/{file}");
        if is_missing {
            fs::remove_file(fixture.path_of(&name)).unwrap();
        } else {
            fixture.remove_last_byte(&name);
        }
        let second_node_choice = resume::choose_and_prepare(&CheckpointFilesInput {
            node_index: 1,
            ..fixture.input.clone()
        })
        .unwrap();
        assert!(fixture.path_of("checkpoint-100").exists(), "only the first node sets it aside");
        let ResumeChoice { resume_from, previous_checkpoint, notes, .. } =
            fixture.choose_checkpoint();
        assert_eq!(resume_from, fixture.path_and_step("checkpoint-10", 10), "{name}");
        assert_eq!(
            (second_node_choice.resume_from, previous_checkpoint),
            (resume_from, fixture.path_and_step("checkpoint-9", 9))
        );
        assert!(notes[1].contains("checkpoint-100 is incomplete"), "{notes:?}");
        assert!(!fixture.path_of("checkpoint-100").exists());
        assert!(
            fixture
                .path_of(&format!(".set-aside/checkpoint-100.{set_aside_number}/training_args.bin"))
                .exists()
        );
    }
}

#[test]
fn every_shard_of_a_model_is_required_and_optimizer_state_is_optional() {
    let fixture = Fixture::new(Some("huggingface"));
    fixture.write("checkpoint-5/trainer_state.json", TRAINER_STATE_JSON);
    let index = br#"{"weight_map": {"a": "1.safetensors", "b": "2.safetensors"}}"#;
    fixture.write("checkpoint-5/model.safetensors.index.json", index);
    fixture.write("checkpoint-5/1.safetensors", &safetensors_file());
    fixture.write("checkpoint-5/2.safetensors", &safetensors_file());
    assert_eq!(fixture.choose_checkpoint().resume_from, fixture.path_and_step("checkpoint-5", 5));
    fs::remove_file(fixture.path_of("checkpoint-5/2.safetensors")).unwrap();
    let ResumeChoice { resume_from, notes, .. } = fixture.choose_checkpoint();
    assert!(resume_from.is_none() && notes[0].contains("starts from the beginning"), "{notes:?}");
}

#[test]
fn a_truncated_or_outdated_last_ckpt_becomes_a_copy_of_the_newest_checkpoint() {
    let fixture = Fixture::new(Some("lightning"));
    let last_ckpt = "logs/version_0/last.ckpt";
    let epoch_ckpt = "logs/version_0/epoch=1.ckpt";
    fixture.write("logs/version_0/weights-only.ckpt", &torch_archive(&[("global_step", 99)]));
    fixture.save_lightning_checkpoint(epoch_ckpt, 20);
    // `last.ckpt` is first truncated, and then intact but older.
    for (set_aside_number, step, is_truncated) in [(1, 20, true), (2, 10, false)] {
        fixture.save_lightning_checkpoint(last_ckpt, step);
        if is_truncated {
            fixture.remove_last_byte(last_ckpt);
        }
        let old_content = fs::read(fixture.path_of(last_ckpt)).unwrap();
        assert_eq!(fixture.choose_checkpoint().resume_from, fixture.path_and_step(last_ckpt, 20));
        assert_eq!(
            fs::read(fixture.path_of(last_ckpt)).unwrap(),
            fs::read(fixture.path_of(epoch_ckpt)).unwrap()
        );
        assert_eq!(
            fs::read(fixture.path_of(&format!(".set-aside/last.ckpt.{set_aside_number}"))).unwrap(),
            old_content
        );
    }
    fixture.save_lightning_checkpoint("logs/version_1/epoch=2.ckpt", 30);
    fixture.remove_last_byte("logs/version_1/epoch=2.ckpt");
    assert_eq!(fixture.choose_checkpoint().resume_from, fixture.path_and_step(last_ckpt, 20));
    assert!(fixture.path_of(".set-aside/epoch=2.ckpt.1").exists());
}

#[test]
fn a_missing_checkpoint_falls_back_to_the_previous_one_or_the_error_names_its_node() {
    for format in [None, Some("s*")] {
        let mut fixture = Fixture::new(format);
        fixture.input.settings.last_checkpoint = fixture.path_and_step("s2", 2);
        fixture.input.settings.previous_checkpoint = fixture.path_and_step("s1", 1);
        fixture.input.settings.reporting_node = Some("n7".into());
        let failure = resume::choose_and_prepare(&fixture.input).unwrap_err();
        let expected_phrases = ["saved on node n7", "does not exist on node n1", "all nodes share"];
        assert!(
            failure.is_job_fault
                && expected_phrases.iter().all(|phrase| failure.reason.contains(phrase))
        );
        fixture.write("s1", b"weights");
        let ResumeChoice { resume_from, notes, .. } = fixture.choose_checkpoint();
        assert!(
            resume_from == fixture.input.settings.previous_checkpoint
                && notes[0].contains("s2 (step 2"),
            "{notes:?}"
        );
    }
}

/// Each node writes a marker file with its step into the directory, and the first node checks them.
#[test]
fn markers_reveal_an_unshared_directory_or_a_different_step_and_are_removed() {
    let mut fixture = Fixture::new(None);
    let unshared_fixture = Fixture::new(None);
    fixture.input.settings.should_check_dir_is_shared = true;
    let check_with_second_node = |root: &str, step| {
        sharing::write_node_marker(&fixture.input, &fixture.path_and_step("s", 1));
        let second_node_input = CheckpointFilesInput {
            node_index: 1,
            settings: CheckpointSettings { dir: root.into(), ..fixture.input.settings.clone() },
            ..fixture.input.clone()
        };
        sharing::write_node_marker(&second_node_input, &fixture.path_and_step("s", step));
        sharing::check_markers(&fixture.input)
    };
    assert_eq!(check_with_second_node(&fixture.input.settings.dir, 1), None);
    assert_eq!(
        check_with_second_node(&fixture.input.settings.dir, 2),
        Some(SharingProblem::DifferentStep("n2".into()))
    );
    assert_eq!(
        check_with_second_node(&unshared_fixture.input.settings.dir, 1),
        Some(SharingProblem::NotShared("n2".into()))
    );
    assert_eq!(fs::read_dir(fixture.path_of("")).unwrap().count(), 0);
}

#[test]
fn an_empty_file_of_any_type_is_not_a_checkpoint() {
    let fixture = Fixture::new(Some("step-*.pkl"));
    fixture.write("step-1.pkl", b"weights");
    fixture.write("step-2.pkl", b"");
    let _ = fixture.choose_checkpoint();
    assert!(fixture.path_of("step-1.pkl").exists() && !fixture.path_of("step-2.pkl").exists());
}

#[test]
fn tensorflow_resumes_from_its_prefix_in_a_shared_directory() {
    let fixture = Fixture::new(Some("ckpt-*.index"));
    ["ckpt-2.index", "ckpt-2.data-00000-of-00001"]
        .iter()
        .for_each(|name| fixture.write(name, b"w"));
    assert_eq!(fixture.choose_checkpoint().resume_from, fixture.path_and_step("ckpt-2", 2));
}

#[test]
fn only_a_local_disk_next_to_a_fuse_mount_is_a_missing_mount() {
    let gang = [Storage::LocalDisk, Storage::Other, Storage::Fuse];
    let missing_mounts = gang.map(|storage| storage.find_missing_mount(gang.into_iter()));
    assert_eq!(missing_mounts, [Some(2), None, None]);
    assert_eq!(Storage::LocalDisk.find_missing_mount(gang.into_iter().take(2)), None);
}

#[test]
fn a_checkpoint_that_is_missing_on_a_local_disk_is_not_yet_blamed_on_the_job() {
    let mut fixture = Fixture::new(None);
    fixture.input.settings.dir = "/dev/shm/yard-no-such-directory".into();
    fixture.input.directory = fixture.input.settings.dir.to_string();
    fixture.input.settings.last_checkpoint = fixture.path_and_step("s2", 2);
    fixture.input.settings.should_check_dir_is_shared = true;
    let ResumeChoice { storage, deferred_failure, .. } = fixture.choose_checkpoint();
    assert_eq!(storage, Storage::LocalDisk);
    assert!(deferred_failure.unwrap().contains("does not exist on node n1"));
}
