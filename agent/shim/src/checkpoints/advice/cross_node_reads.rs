//! Recognizes the files of programs whose ranks read what other nodes wrote. Such a program needs
//! a shared directory, but with managed checkpoints each node has its own directory.

use crate::checkpoints::files::integrity;
use crate::checkpoints::files::layout::{self, file_name};
use crate::checkpoints::files::pickle_prefix::PicklePrefix;
use std::io::Read;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};
use yard_common::node_event::{EventKind, NodeEvent};

/// The time between two scans of the directory.
pub(crate) const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// Parts of the names that Orbax and its storage library, TensorStore, create.
const ORBAX_NAME_PARTS: [&str; 4] =
    [".orbax-checkpoint-tmp", "_CHECKPOINT_METADATA", "ocdbt.process_", "manifest.ocdbt"];
/// How many bytes are read from each file of a Hugging Face Trainer: its arguments and its state.
const TRAINER_FILE_BYTES_MAX: u64 = 64 << 10;
/// How many `.ckpt` files one scan reads.
const LIGHTNING_FILES_MAX: usize = 4;
/// The start of the key under which Lightning stores a `ModelCheckpoint` that monitors a metric.
const LIGHTNING_MONITOR_KEY: &str = "ModelCheckpoint{'monitor': '";

/// Scans a checkpoint directory periodically, until it finds the files of a program that needs a
/// shared directory.
pub(crate) struct CrossNodeReadDetector<'a> {
    directory: &'a Path,
    /// `None` if no further scan is needed.
    next_scan_at: Option<Instant>,
    /// When the last scan started.
    last_scan_at: SystemTime,
}

impl<'a> CrossNodeReadDetector<'a> {
    /// Creates a detector. Only that of the first node of a gang should be active.
    pub(crate) fn new(directory: &'a Path, is_active: bool) -> Self {
        Self {
            directory,
            next_scan_at: is_active.then(Instant::now),
            last_scan_at: SystemTime::UNIX_EPOCH,
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        self.next_scan_at.is_some()
    }

    /// Scans the directory if a scan is due. Returns a message at most once.
    pub(crate) fn poll(&mut self, is_final_scan: bool) -> Option<NodeEvent> {
        if self.next_scan_at? > Instant::now() && !is_final_scan {
            return None;
        }
        let last_scan_at = std::mem::replace(&mut self.last_scan_at, SystemTime::now());
        // The scans overlap, since files are timed by a coarser clock.
        let warning = find_message(self.directory, last_scan_at - SCAN_INTERVAL);
        self.next_scan_at = warning.is_none().then(|| Instant::now() + SCAN_INTERVAL);
        warning
    }
}

/// A message for the user if a file at or below `root` is of a program that reads other nodes'
/// files. Skips the `.ckpt` files that are older than `modified_after`.
pub(crate) fn find_message(root: &Path, modified_after: SystemTime) -> Option<NodeEvent> {
    let mut message = None;
    let mut lightning_file_count = 0;
    let mut visit = |path: &Path| {
        let is_new = || {
            let modified_at = path.metadata().and_then(|metadata| metadata.modified());
            modified_at.is_ok_and(|modified_at| modified_at >= modified_after)
        };
        if message.is_none() {
            message = warning_for(path).map(|warning| EventKind::Checkpoint.warning(warning));
        }
        if message.is_none()
            && file_name(path).ends_with(".ckpt")
            && lightning_file_count < LIGHTNING_FILES_MAX
            && is_new()
        {
            lightning_file_count += 1;
            message = lightning_message(path);
        }
        message.is_none()
    };
    if root.is_file() {
        visit(root);
    }
    // A directory that cannot be listed has no checkpoint to warn about.
    let _ = layout::walk(root, visit);
    message
}

/// No file shows whether a Lightning script will load its best checkpoint. One that monitors a
/// metric probably does, so it gets a warning, and any other a note.
fn lightning_message(checkpoint: &Path) -> Option<NodeEvent> {
    let file = if checkpoint.is_dir() { checkpoint.join("meta.pt") } else { checkpoint.into() };
    let pickle =
        PicklePrefix::read(&file).ok().filter(|pickle| pickle.contains("best_model_path"))?;
    let text = "if the script loads a checkpoint on every rank after training, as \
                trainer.test(ckpt_path=\"best\") does, it will fail, because each node has only \
                the files that it saved. In that case, save to a checkpoint.dir that all nodes \
                share, or test in a separate job";
    let kind = EventKind::Checkpoint;
    Some(if pickle.contains(LIGHTNING_MONITOR_KEY) { kind.warning(text) } else { kind.note(text) })
}

fn warning_for(path: &Path) -> Option<String> {
    let name = file_name(path);
    if ORBAX_NAME_PARTS.iter().any(|part| name.contains(part)) {
        return Some(format!(
            "{} was written by Orbax or TensorStore, whose ranks read each other's files while \
             they save, but without checkpoint.dir each node sees only its own. Set \
             checkpoint.dir to storage that all nodes share",
            path.display()
        ));
    }
    (name == "training_args.bin" && will_load_unshared_best_checkpoint(path)).then(|| {
        "with load_best_model_at_end, every node reads the best checkpoint after training, but \
         without checkpoint.dir only the first node has it. Also set save_on_each_node, or set \
         checkpoint.dir to storage that all nodes share"
            .into()
    })
}

/// Whether a Hugging Face Trainer has recorded a best checkpoint that all its nodes will load, but
/// that only the first node has saved. `arguments_path` is the Trainer's `training_args.bin`.
fn will_load_unshared_best_checkpoint(arguments_path: &Path) -> bool {
    let arguments = read_start(arguments_path);
    is_true_in_pickle(&arguments, b"load_best_model_at_end")
        && !is_true_in_pickle(&arguments, b"save_on_each_node")
        && String::from_utf8_lossy(&read_start(
            &arguments_path.with_file_name("trainer_state.json"),
        ))
        .contains(r#""best_model_checkpoint": ""#)
}

/// The first bytes of a file; empty if it cannot be read.
fn read_start(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    let _ = integrity::open_nonblocking(path)
        .and_then(|file| file.take(TRAINER_FILE_BYTES_MAX).read_to_end(&mut bytes));
    bytes
}

/// Whether a pickled dictionary has the value `True` for a key.
fn is_true_in_pickle(pickle: &[u8], key: &[u8]) -> bool {
    const BINPUT: u8 = b'q';
    const LONG_BINPUT: u8 = b'r';
    const MEMOIZE: u8 = 0x94;
    const NEWTRUE: u8 = 0x88;
    let key_offset = pickle.windows(key.len()).position(|window| window == key);
    // An opcode that memoizes the key precedes the value.
    key_offset.is_some_and(|offset| {
        matches!(
            pickle[offset + key.len()..],
            [BINPUT, _, NEWTRUE, ..]
                | [LONG_BINPUT, _, _, _, _, NEWTRUE, ..]
                | [MEMOIZE, NEWTRUE, ..]
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    /// The warning, if any, for a directory with these files, each a path and its contents.
    fn detect(node_count: usize, files: &[(&str, &[u8])]) -> Option<String> {
        let directory = tempfile::tempdir().unwrap();
        for (name, bytes) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
        let mut detector = CrossNodeReadDetector::new(directory.path(), node_count > 1);
        let is_final_scan = true;
        let warning = detector.poll(is_final_scan);
        assert_eq!(detector.poll(is_final_scan), None, "a warning is given once");
        warning.map(|event| event.to_string())
    }

    #[test]
    fn orbax_files_get_a_warning_only_with_several_nodes() {
        let files: [(&str, &[u8]); 1] = [("7/state/ocdbt.process_0/d", b"")];
        assert!(detect(2, &files).unwrap().contains("7/state/ocdbt.process_0 was written by"));
        assert_eq!(detect(1, &files), None);
        assert_eq!(detect(2, &[("step-7/rank-0.pt", b"")]), None);
    }

    #[test]
    fn a_best_checkpoint_gets_a_warning_only_if_other_nodes_would_load_it() {
        let has_warning = |arguments: &[u8], best: &str| {
            let state = format!("{{\n  \"best_model_checkpoint\": {best}\n}}");
            let files = [
                ("checkpoint-7/training_args.bin", arguments),
                ("checkpoint-7/trainer_state.json", state.as_bytes()),
            ];
            detect(2, &files).is_some()
        };
        let loads_best = b"save_on_each_nodeq\x07\x89load_best_model_at_endq\x08\x88";
        assert!(has_warning(loads_best, "\"checkpoint-7\""));
        assert!(!has_warning(loads_best, "null"));
        assert!(!has_warning(b"load_best_model_at_endq\x88\x89", "\"checkpoint-7\""));
        let saves_on_each = b"save_on_each_node\x94\x88load_best_model_at_end\x94\x88";
        assert!(!has_warning(saves_on_each, "\"checkpoint-7\""));
    }

    #[test]
    fn a_lightning_checkpoint_gets_a_warning_if_it_monitors_a_metric_and_otherwise_a_note() {
        let message_for = |pickle: &str| detect(2, &[("logs/last.ckpt", pickle.as_bytes())]);
        let monitoring = message_for("ModelCheckpoint{'monitor': 'val/acc'} best_model_path");
        assert!(monitoring.unwrap().starts_with("checkpoint: warning: if the script loads"));
        let plain = message_for("ModelCheckpoint{'monitor': None} best_model_path");
        assert!(plain.unwrap().starts_with("checkpoint: if the script loads"));
        assert_eq!(message_for("state_dict"), None);
    }
}
