//! Recognizes the files of programs whose ranks read what other nodes wrote. Such a program needs
//! a shared directory, but with managed checkpoints each node has its own directory.

use crate::checkpoints::files::integrity;
use crate::checkpoints::files::listing::{Entry, Kind};
use crate::checkpoints::files::names::last_component;
use crate::checkpoints::files::pickle_prefix::PicklePrefix;
use std::io::Read;
use std::path::Path;
use yard_common::node_event::{EventKind, NodeEvent};

/// Parts of the names that Orbax and its storage library, TensorStore, create.
const ORBAX_NAME_PARTS: [&str; 4] =
    [".orbax-checkpoint-tmp", "_CHECKPOINT_METADATA", "ocdbt.process_", "manifest.ocdbt"];
/// How many bytes are read from the state of a Hugging Face Trainer.
const TRAINER_STATE_BYTES_MAX: u64 = 64 << 10;
/// How many `.ckpt` files one scan reads.
const LIGHTNING_FILES_MAX: usize = 4;
/// The start of the key under which Lightning stores a `ModelCheckpoint` that monitors a metric.
const LIGHTNING_MONITOR_KEY: &str = "ModelCheckpoint{'monitor': '";

/// A message for the user if one of `entries` is of a program that reads other nodes' files.
pub(crate) fn find_message(entries: &[(&String, &Entry)]) -> Option<NodeEvent> {
    let checkpoints = entries.iter().filter(|(name, entry)| {
        entry.kind == Kind::File && name.trim_end_matches("/meta.pt").ends_with(".ckpt")
    });
    let mut paths = checkpoints.take(LIGHTNING_FILES_MAX).map(|(_, entry)| entry.path());
    let warning = entries.iter().find_map(|(name, entry)| warning_for(name, entry));
    warning
        .map(|text| EventKind::Checkpoint.warning(text))
        .or_else(|| paths.find_map(|path| lightning_message(&path)))
}

/// No file shows whether a Lightning script will load its best checkpoint. One that monitors a
/// metric probably does, so it gets a warning, and any other a note.
fn lightning_message(file: &Path) -> Option<NodeEvent> {
    let pickle =
        PicklePrefix::read(file).ok().filter(|pickle| pickle.contains("best_model_path"))?;
    let text = "if the script loads a checkpoint on every rank after training, as \
                trainer.test(ckpt_path=\"best\") does, it will fail, because each node has only \
                the files that it saved. In that case, save to a checkpoint.dir that all nodes \
                share, or test in a separate job";
    let kind = EventKind::Checkpoint;
    Some(if pickle.contains(LIGHTNING_MONITOR_KEY) { kind.warning(text) } else { kind.note(text) })
}

fn warning_for(name: &str, entry: &Entry) -> Option<String> {
    if ORBAX_NAME_PARTS.iter().any(|part| name.contains(part)) {
        return Some(format!(
            "{name} was written by Orbax or TensorStore, whose ranks read each other's files while \
             they save, but without checkpoint.dir each node sees only its own. Set \
             checkpoint.dir to storage that all nodes share"
        ));
    }
    let is_trainer_file = last_component(name) == "training_args.bin";
    (is_trainer_file && will_load_unshared_best_checkpoint(&entry.path())).then(|| {
        "with load_best_model_at_end, every node reads the best checkpoint after training, but \
         without checkpoint.dir only the first node has it. Also set save_on_each_node, or set \
         checkpoint.dir to storage that all nodes share"
            .into()
    })
}

/// Whether a Hugging Face Trainer has recorded a best checkpoint that all its nodes will load, but
/// that only the first node has saved. `arguments_path` is the Trainer's `training_args.bin`.
fn will_load_unshared_best_checkpoint(arguments_path: &Path) -> bool {
    let mut state = Vec::new();
    let _ = integrity::open_nonblocking(&arguments_path.with_file_name("trainer_state.json"))
        .and_then(|file| file.take(TRAINER_STATE_BYTES_MAX).read_to_end(&mut state));
    String::from_utf8_lossy(&state).contains(r#""best_model_checkpoint": ""#)
        && PicklePrefix::read(arguments_path).is_ok_and(|arguments| {
            arguments.is_true("load_best_model_at_end") && !arguments.is_true("save_on_each_node")
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoints::files::listing::Listing;
    use crate::checkpoints::{Plan, Root};
    use std::fs;

    /// The warning, if any, for a directory with these files, each a path and its contents.
    fn detect(files: &[(&str, &[u8])]) -> Option<String> {
        let directory = tempfile::tempdir().unwrap();
        for (name, bytes) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
        let roots = vec![Root { on_node: directory.path().into(), ..Root::default() }];
        let listing = Listing::read(&Plan { roots, ..Plan::default() }).unwrap();
        find_message(&Vec::from_iter(&listing.entries)).map(|event| event.to_string())
    }

    #[test]
    fn orbax_files_get_a_warning() {
        let files: [(&str, &[u8]); 1] = [("7/state/ocdbt.process_0/d", b"")];
        assert!(detect(&files).unwrap().contains("7/state/ocdbt.process_0 was written by"));
        assert_eq!(detect(&[("step-7/rank-0.pt", b"")]), None);
    }

    #[test]
    fn a_best_checkpoint_gets_a_warning_only_if_other_nodes_would_load_it() {
        let has_warning = |arguments: &[u8], best: &str| {
            let state = format!("{{\n  \"best_model_checkpoint\": {best}\n}}");
            let files = [
                ("checkpoint-7/training_args.bin", arguments),
                ("checkpoint-7/trainer_state.json", state.as_bytes()),
            ];
            detect(&files).is_some()
        };
        // The opcodes NEWTRUE and NEWFALSE are 0x88 and 0x89.
        let arguments = |saves_on_each: u8, loads_best: u8| {
            let keys = [
                &b"X\x11\0\0\0save_on_each_nodeq\x07"[..],
                b"X\x16\0\0\0load_best_model_at_endq\x88",
            ];
            [keys[0], &[saves_on_each], keys[1], &[loads_best]].concat()
        };
        assert!(has_warning(&arguments(0x89, 0x88), "\"checkpoint-7\""));
        assert!(!has_warning(&arguments(0x89, 0x88), "null"));
        assert!(!has_warning(&arguments(0x89, 0x89), "\"checkpoint-7\""));
        assert!(!has_warning(&arguments(0x88, 0x88), "\"checkpoint-7\""));
    }

    #[test]
    fn a_lightning_checkpoint_gets_a_warning_if_it_monitors_a_metric_and_otherwise_a_note() {
        let message_for = |pickle: &str| detect(&[("logs/last.ckpt", pickle.as_bytes())]);
        let monitoring = message_for("ModelCheckpoint{'monitor': 'val/acc'} best_model_path");
        assert!(monitoring.unwrap().starts_with("checkpoint: warning: if the script loads"));
        let plain = message_for("ModelCheckpoint{'monitor': None} best_model_path");
        assert!(plain.unwrap().starts_with("checkpoint: if the script loads"));
        assert_eq!(message_for("state_dict"), None);
    }
}
