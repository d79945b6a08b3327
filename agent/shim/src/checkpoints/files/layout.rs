//! Finds the checkpoints of a given `checkpoint.format` in a directory, and decides which of them
//! are complete.

use super::integrity;
use super::pickle_prefix::PicklePrefix;
use crate::limits::{CHECKPOINT_DEPTH_MAX, CHECKPOINT_ENTRIES_MAX};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use yard_common::spec::policy::CheckpointFormat;

/// The file that PyTorch Lightning overwrites at each save.
pub(crate) const LAST_CKPT: &str = "last.ckpt";
/// How many bytes of a sharded model's index file are read.
const INDEX_BYTES_MAX: u64 = 64 << 20;

/// A file or directory that is named like a checkpoint. Candidates sort from oldest to newest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Candidate {
    /// The step in its name; `None` if the step is stored inside the checkpoint.
    pub(crate) step: Option<u64>,
    /// The modification time, if `step` is `None`. With it, an overwritten file does not compare
    /// equal to its earlier version.
    modified_at: Option<SystemTime>,
    pub(crate) path: PathBuf,
}

/// Which nodes' files are visible in this node's checkpoint directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visibility {
    /// The directory has the files of all ranks of the attempt.
    FilesOfAllNodes,
    /// The attempt has several nodes, and the directory has only the files of this node's ranks.
    FilesOfThisNode,
}

/// A checkpoint that training can resume from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CompleteCheckpoint {
    pub(crate) path: PathBuf,
    pub(crate) step: u64,
}

/// The newest checkpoints of a directory.
#[derive(Debug, Default)]
pub(crate) struct ScanResult {
    /// The complete checkpoints, best first, as [`CompleteCheckpoint::preference_key`] ranks them.
    pub(crate) complete_checkpoints: Vec<CompleteCheckpoint>,
    /// Incomplete checkpoints that a program might load instead of the best one, each with a
    /// description of its defect.
    pub(crate) incomplete_checkpoints: Vec<(PathBuf, String)>,
}

impl CompleteCheckpoint {
    /// The key by which checkpoints are ranked: the best checkpoint has the greatest key. The
    /// highest step wins. Within one step, `last.ckpt` wins, and then other `last*.ckpt` files. A
    /// run that resumes from such a file keeps writing to it, while a run that resumes from any
    /// other file may create an additional `last*.ckpt`.
    pub(crate) fn preference_key(&self) -> (u64, bool, bool) {
        (self.step, file_name(&self.path) == LAST_CKPT, file_name(&self.path).starts_with("last"))
    }
}

/// The last component of a path; empty if there is none, or if it is not UTF-8.
pub(crate) fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|component| component.to_str()).unwrap_or_default()
}

/// The path that a program is given to load a checkpoint. TensorFlow restores the prefix `ckpt-2`
/// from `ckpt-2.index` and `ckpt-2.data-*`, and silently restores nothing from the index file.
pub(crate) fn path_to_load(checkpoint: &Path) -> PathBuf {
    let prefix = file_name(checkpoint).strip_suffix(".index").filter(|prefix| {
        let data_prefix = format!("{prefix}.data-");
        let siblings = checkpoint.parent().and_then(|parent| fs::read_dir(parent).ok());
        let mut paths = siblings.into_iter().flatten().flatten().map(|entry| entry.path());
        paths.any(|path| file_name(&path).starts_with(&data_prefix))
    });
    prefix.map_or(checkpoint.into(), |prefix| checkpoint.with_file_name(prefix))
}

/// Whether a name is that of a file which a program renames once it is written.
pub(crate) fn is_temporary(name: &str) -> bool {
    name.starts_with("tmp-checkpoint-")
        || name.contains(".orbax-checkpoint-tmp")
        || [".tmp", ".part"].iter().any(|end| name.ends_with(end))
}

/// Examines checkpoints, newest first, until two complete ones are found: the best one and its
/// predecessor. Candidates without a step in their name are all examined, since their order is
/// unknown.
pub(crate) fn scan(format: &CheckpointFormat, directory: &Path) -> io::Result<ScanResult> {
    let mut scan = ScanResult::default();
    for candidate in list_candidates(format, directory)? {
        let is_older_than_best = candidate.step.is_some() && !scan.complete_checkpoints.is_empty();
        if is_older_than_best && scan.complete_checkpoints.len() > 1 {
            break;
        }
        match examine_candidate(format, &candidate, Visibility::FilesOfAllNodes) {
            Ok(checkpoint) => scan.complete_checkpoints.extend(checkpoint),
            Err(_) if is_older_than_best => {}
            Err(defect) => scan.incomplete_checkpoints.push((candidate.path, defect)),
        }
    }
    scan.complete_checkpoints.sort_by_key(|checkpoint| Reverse(checkpoint.preference_key()));
    Ok(scan)
}

/// Lists the entries that are named like a checkpoint, newest first.
pub(crate) fn list_candidates(
    format: &CheckpointFormat,
    directory: &Path,
) -> io::Result<Vec<Candidate>> {
    let mut candidates = Vec::new();
    let mut add_candidate = |path: PathBuf, step: Option<u64>| {
        let modified_at = step.is_none().then(|| path.metadata().ok()?.modified().ok()).flatten();
        candidates.push(Candidate { step, modified_at, path });
    };
    // The closure returns whether to enter a subdirectory.
    walk(directory, |path| {
        let step = match format {
            CheckpointFormat::HuggingFace => {
                let digits = file_name(path).strip_prefix("checkpoint-");
                digits.and_then(|digits| digits.parse().ok()).filter(|_| path.is_dir())
            }
            CheckpointFormat::Pattern(pattern) => pattern.step_of(file_name(path)),
            CheckpointFormat::Lightning if file_name(path).ends_with(".ckpt") => {
                add_candidate(path.into(), None);
                return false;
            }
            // Search subdirectories: Lightning's default location is
            // `lightning_logs/version_N/checkpoints`.
            CheckpointFormat::Lightning => return !file_name(path).starts_with('.'),
        };
        if let Some(step) = step {
            add_candidate(path.into(), Some(step));
        }
        false
    })?;
    candidates.sort_by(|left, right| right.cmp(left));
    Ok(candidates)
}

/// Visits the entries of a directory breadth first, and enters the subdirectories for which `visit`
/// returns true. The walk stops after `CHECKPOINT_ENTRIES_MAX` entries, but always lists the top
/// level in full.
pub(crate) fn walk(directory: &Path, mut visit: impl FnMut(&Path) -> bool) -> io::Result<()> {
    let mut queue = VecDeque::from([(directory.to_path_buf(), 0)]);
    let mut entry_count = 0;
    while let Some((directory, depth)) = queue.pop_front() {
        let entries = match fs::read_dir(directory) {
            Err(error) if depth > 0 && is_inaccessible(&error) => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            entry_count += 1;
            if depth > 0 && entry_count > CHECKPOINT_ENTRIES_MAX {
                return Ok(());
            }
            let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
            if visit(&entry.path()) && is_directory && depth < CHECKPOINT_DEPTH_MAX {
                queue.push_back((entry.path(), depth + 1));
            }
        }
    }
    Ok(())
}

/// The first entry below `directory` that matches. The search skips the entries, and all below
/// them, for which `is_searched` is false. A directory that cannot be listed has none.
pub(crate) fn find(
    directory: &Path,
    is_searched: impl Fn(&Path) -> bool,
    matches: impl Fn(&Path) -> bool,
) -> Option<PathBuf> {
    let mut found = None;
    let _ = walk(directory, |path| {
        let is_searched = found.is_none() && is_searched(path);
        found = found.take().or_else(|| (is_searched && matches(path)).then(|| path.into()));
        is_searched
    });
    found
}

/// Whether the error means that a subdirectory was removed in the meantime, or is private like
/// `lost+found`.
fn is_inaccessible(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied)
}

/// The files of a checkpoint, which is a directory or a single file.
pub(crate) fn list_files(checkpoint: &Path) -> io::Result<Vec<PathBuf>> {
    if !checkpoint.is_dir() {
        return Ok(vec![checkpoint.into()]);
    }
    let mut files = Vec::new();
    walk(checkpoint, |path| {
        files.extend((!path.is_dir()).then(|| path.to_path_buf()));
        true
    })?;
    Ok(files)
}

/// Checks that a candidate is complete. Returns `None` for a Lightning checkpoint that is intact
/// but holds only weights, since training cannot resume from it.
///
/// # Errors
/// A description of the defect that makes the candidate incomplete.
pub(crate) fn examine_candidate(
    format: &CheckpointFormat,
    candidate: &Candidate,
    visibility: Visibility,
) -> Result<Option<CompleteCheckpoint>, String> {
    let path = &candidate.path;
    if path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0) {
        return Err(format!("{} is truncated", file_name(path)));
    }
    match format {
        CheckpointFormat::HuggingFace => check_trainer_files(path, visibility)?,
        CheckpointFormat::Pattern(pattern) => {
            if let Some(marker) = pattern.marker() {
                require_file(path, marker)?;
            }
        }
        // The file that is written last is `latest` with DeepSpeed, and `meta.pt` with sharded
        // FSDP.
        CheckpointFormat::Lightning if path.is_dir() => {
            require_file(path, "latest").or_else(|_| require_file(path, "meta.pt"))?;
        }
        CheckpointFormat::Lightning => {}
    }
    for file in list_files(path).map_err(|error| format!("cannot list the directory: {error}"))? {
        match integrity::is_complete(&file) {
            Ok(true) => {}
            Ok(false) => return Err(format!("{} is truncated", file_name(&file))),
            Err(error) => return Err(format!("cannot read {}: {error}", file_name(&file))),
        }
    }
    let step = match candidate.step {
        Some(step) => Some(step),
        None => lightning_step(path)?,
    };
    Ok(step.map(|step| CompleteCheckpoint { path: path.clone(), step }))
}

fn require_file(checkpoint: &Path, file: &str) -> Result<(), String> {
    if checkpoint.join(file).exists() { Ok(()) } else { Err(format!("{file} is missing")) }
}

/// The step in the name of a Lightning checkpoint, as in `epoch=1-step=20.ckpt`.
pub(crate) fn step_in_name(path: &Path) -> Option<u64> {
    let (_, rest) = file_name(path).split_once("step=")?;
    rest.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

/// Whether a name is that of a *rank file*: the file that each rank of Hugging Face's Trainer
/// writes last, with its RNG state.
pub(crate) fn is_rank_file(name: &str) -> bool {
    name.starts_with("rng_state_")
}

/// How many rank files (see [`is_rank_file`]) a checkpoint of the Trainer needs: one per rank of
/// the run that saved it. This attempt's world size may differ from that run's: the job may have
/// been resized, and a launcher may start any number of workers. The count is 0 if that run had a
/// single rank, or saved no training state.
///
/// If the checkpoint does not record its world size, each of `node_count` nodes is assumed to have
/// as many rank files as this directory. Pass 1 if the directory has the files of all nodes.
pub(crate) fn required_rank_file_count(checkpoint: &Path, node_count: usize) -> u64 {
    let names = entry_names(checkpoint).unwrap_or_default();
    // With `save_only_model`, there is no training state. A single rank writes `rng_state.pth`.
    if !has_training_state(&names) || names.iter().any(|name| name == "rng_state.pth") {
        return 0;
    }
    let training_arguments = PicklePrefix::read(&checkpoint.join("training_args.bin")).ok();
    let world_size = training_arguments.and_then(|pickle| pickle.find_integer("num_processes"));
    let local_count = names.iter().filter(|name| is_rank_file(name)).count();
    // There is no `rng_state.pth`, so the run had at least two ranks.
    world_size.unwrap_or((local_count * node_count) as u64).max(2)
}

/// The `global_step` of a Lightning checkpoint; `None` if the checkpoint has no optimizer state.
fn lightning_step(path: &Path) -> Result<Option<u64>, String> {
    if path.is_dir() {
        let pickle = PicklePrefix::read(&path.join("meta.pt")).ok();
        let stored_step = pickle.and_then(|pickle| pickle.find_integer("global_step"));
        return Ok(Some(stored_step.or_else(|| step_in_name(path)).unwrap_or(0)));
    }
    let pickle =
        PicklePrefix::read(path).map_err(|error| format!("cannot read the checkpoint: {error}"))?;
    let step = pickle.find_integer("global_step").or_else(|| step_in_name(path));
    let step = step.ok_or("global_step is missing")?;
    Ok((!pickle.lacks_key("optimizer_states")).then_some(step))
}

/// Checks that a checkpoint of Hugging Face's Trainer has all its files.
///
/// Rank 0 writes the model, `optimizer.pt`, `scheduler.pt` and finally `trainer_state.json`. Yet
/// `trainer_state.json` does not prove that the checkpoint is complete. Every rank writes its own
/// shards and then its RNG state, with no barrier afterwards. And a volume that uploads files in
/// the background may store them in any order.
fn check_trainer_files(checkpoint: &Path, visibility: Visibility) -> Result<(), String> {
    require_file(checkpoint, "trainer_state.json")?;
    let names =
        entry_names(checkpoint).map_err(|error| format!("cannot list the directory: {error}"))?;
    let has_name_containing = |text: &str| names.iter().any(|name| name.contains(text));
    if has_name_containing("checkpoint-is-incomplete.txt") {
        return Err("the Trainer marked it as incomplete".into());
    }
    let is_deepspeed = has_name_containing("global_step");
    let has_weights = is_deepspeed
        || has_name_containing(".safetensors")
        || has_name_containing("_model")
        || has_name_containing("adapter");
    if !has_weights {
        // Some trainers keep each adapter or module in a subdirectory.
        names
            .iter()
            .find(|name| checkpoint.join(name).is_dir())
            .ok_or("the model weights are missing")?;
    }
    for index_name in names.iter().filter(|name| name.ends_with(".index.json")) {
        shard_file_names(&checkpoint.join(index_name))
            .iter()
            .try_for_each(|shard| require_file(checkpoint, shard))?;
    }
    // With the Trainer's `save_only_model`, there is no training state, so the weights suffice.
    if !has_training_state(&names) {
        return Ok(());
    }
    if !is_deepspeed {
        require_file(checkpoint, "scheduler.pt")?;
        has_name_containing("optimizer").then_some(()).ok_or("optimizer.pt is missing")?;
    }
    // The rank files of other nodes are not visible here, so the coordinators check their number.
    if visibility == Visibility::FilesOfThisNode {
        return Ok(());
    }
    let node_count = 1;
    let rank_count = required_rank_file_count(checkpoint, node_count);
    (0..rank_count).try_for_each(|rank| require_file(checkpoint, &format!("rng_state_{rank}.pth")))
}

/// Whether a checkpoint of the Trainer with these entries has more than the weights.
fn has_training_state(names: &[String]) -> bool {
    let parts = ["rng_state", "optimizer", "scheduler", "global_step"];
    names.iter().any(|name| parts.iter().any(|part| name.contains(part)))
}

fn entry_names(directory: &Path) -> io::Result<Vec<String>> {
    Ok(fs::read_dir(directory)?
        .flatten()
        .map(|it| it.file_name().to_string_lossy().into())
        .collect())
}

/// The files that the index of a sharded model names.
fn shard_file_names(index_path: &Path) -> BTreeSet<String> {
    #[derive(serde::Deserialize)]
    struct Index {
        weight_map: BTreeMap<String, String>,
    }
    let file = integrity::open_nonblocking(index_path)
        .map(|file| io::BufReader::new(file.take(INDEX_BYTES_MAX)));
    let index = file.ok().and_then(|file| serde_json::from_reader::<_, Index>(file).ok());
    index.into_iter().flat_map(|index| index.weight_map.into_values()).collect()
}
