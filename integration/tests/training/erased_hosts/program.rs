//! The training scripts of these tests, and how their results are compared.

use crate::training::assert_same_weights;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

/// A training script. Its saves are numbered from 1.
pub(super) struct Program {
    pub(super) name: &'static str,
    /// The job file, relative to this crate.
    pub(super) job_file: &'static str,
    /// Changes to the job file, as arguments of `--set`.
    pub(super) settings: &'static [&'static str],
    pub(super) needs_pytorch: bool,
    /// Maps a number of saves to the command that trains until it has saved that many times.
    pub(super) command: fn(u64) -> String,
    pub(super) steps_per_save: u64,
    /// Maps the number of a save to its checkpoint's file or directory. A save creates this before
    /// any other file, such as Lightning's `last.ckpt`.
    pub(super) checkpoint_name: fn(u64) -> String,
    /// Files of a checkpoint. A test may interrupt a save while one of them is being written. `{}`
    /// stands for the checkpoint's name.
    pub(super) files_to_interrupt: &'static [&'static str],
    /// The name under which `yard files get` finds the final weights.
    pub(super) result_name: &'static str,
    /// Compares two downloads of the final weights.
    pub(super) assert_same_weights: fn(&Path, &Path),
}

pub(super) const HUGGINGFACE: Program = Program {
    name: "huggingface",
    job_file: "../examples/huggingface/job.yaml",
    settings: &[],
    needs_pytorch: true,
    command: |save_count| {
        format!(
            "python3 train.py --output_dir \"$YARD_CHECKPOINT_DIR\" --use_cpu --ddp_backend gloo \
             --max_steps {} --save_steps 4 --save_total_limit 3 --learning_rate 3e-3 \
             --report_to none --disable_tqdm true",
            4 * save_count
        )
    },
    steps_per_save: 4,
    checkpoint_name: |save| format!("checkpoint-{}/", 4 * save),
    files_to_interrupt: &[
        "{}rng_state_1.pth",
        "{}trainer_state.json",
        "{}optimizer.pt",
        "{}config.json",
        "{}rng_state_0.pth",
    ],
    result_name: "model",
    assert_same_weights: |expected, actual| assert_same_weights("huggingface", &[expected, actual]),
};

pub(super) const LIGHTNING: Program = Program {
    name: "lightning",
    job_file: "../examples/lightning/job.yaml",
    settings: &[],
    needs_pytorch: true,
    command: |save_count| {
        format!(
            "python3 train.py --output_dir \"$YARD_CHECKPOINT_DIR\" --num_nodes 2 \
             --max_epochs {save_count}"
        )
    },
    steps_per_save: 50,
    checkpoint_name: |save| format!("epoch={}-step={}.ckpt", save - 1, 50 * save),
    files_to_interrupt: &["last.ckpt", "{}"],
    result_name: "model",
    assert_same_weights: |expected, actual| assert_same_weights("lightning", &[expected, actual]),
};

/// Saves a shard per rank, and calls `yard report`.
pub(super) const REPORTED_SHARDS: Program = Program {
    name: "reported shards",
    job_file: "tests/training/sharded/job.yaml",
    settings: &["checkpoint={mode: published}"],
    needs_pytorch: false,
    command: |save_count| format!("/usr/bin/python3 train.py {} report", 10 * save_count),
    steps_per_save: 10,
    checkpoint_name: |save| format!("step-{}/", 10 * save),
    files_to_interrupt: &["{}rank-0.bin", "{}rank-1.bin"],
    result_name: "checkpoint",
    assert_same_weights: |expected, actual| {
        let expected_shards = read_shards(expected);
        assert_eq!(expected_shards.len(), 2, "{} lacks a shard", expected.display());
        assert!(read_shards(actual) == expected_shards, "{} differs", actual.display());
    },
};

/// Saves a shard per rank, and then a marker file.
pub(super) const MARKED_SHARDS: Program = Program {
    name: "marked shards",
    settings: &["checkpoint={format: step-*/DONE}"],
    command: |save_count| format!("/usr/bin/python3 train.py {} marker", 10 * save_count),
    ..REPORTED_SHARDS
};

/// The shards anywhere below a directory, by their names.
fn read_shards(directory: &Path) -> BTreeMap<OsString, Vec<u8>> {
    let mut shards = BTreeMap::new();
    for entry in fs::read_dir(directory).expect("the download is a directory").flatten() {
        let path: PathBuf = entry.path();
        if path.is_dir() {
            shards.extend(read_shards(&path));
        } else if path.extension().is_some_and(|extension| extension == "bin") {
            shards.insert(entry.file_name(), fs::read(path).expect("a shard can be read"));
        }
    }
    shards
}
