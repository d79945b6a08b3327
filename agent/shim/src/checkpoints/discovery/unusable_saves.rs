//! Detects a program that saves, although nothing that it saves is a checkpoint in the job's
//! `checkpoint.format`. Its user would otherwise find out at the first node failure.

use super::CheckpointFilesInput;
use crate::checkpoints::files::integrity;
use crate::checkpoints::files::layout::{self, file_name, is_temporary};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};
use yard_common::spec::policy::CheckpointFormat;

/// The shortest time between two scans.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The ratio of the pause after a slow scan to the duration of that scan.
const PAUSE_TO_SCAN_RATIO: u32 = 20;
/// How long a problem must last before the warning. A save may write its other files before the
/// one that the format names, as TensorFlow does.
const WARNING_DELAY: Duration = Duration::from_secs(30);
/// How much earlier than the detector's start a file may be modified, and count as the attempt's.
/// The ranks start first, and a file server has its own clock.
const START_TOLERANCE: Duration = Duration::from_secs(10);

/// Scans the checkpoint directory until the task has a checkpoint.
pub(super) struct UnusableSaveDetector<'a> {
    input: &'a CheckpointFilesInput,
    format: &'a CheckpointFormat,
    /// Older files were not saved by this attempt. A shared directory may have any number of them.
    modified_after: SystemTime,
    next_scan_at: Instant,
    /// Since when every scan has found a problem.
    problem_since: Option<Instant>,
    has_warned: bool,
}

impl<'a> UnusableSaveDetector<'a> {
    /// Returns `None` if the attempt resumes from a checkpoint, and on all nodes but the first,
    /// which may have only shards.
    pub(super) fn new(
        input: &'a CheckpointFilesInput,
        format: &'a CheckpointFormat,
    ) -> Option<Self> {
        (input.node_index == 0 && input.last_checkpoint.is_none()).then(|| Self {
            input,
            format,
            modified_after: SystemTime::now() - START_TOLERANCE,
            next_scan_at: Instant::now(),
            problem_since: None,
            has_warned: false,
        })
    }

    pub(super) fn has_warned(&self) -> bool {
        self.has_warned
    }

    /// Scans the directory if a scan is due. Returns a warning at most once.
    pub(super) fn poll(&mut self, now: Instant) -> Option<String> {
        if self.has_warned || now < self.next_scan_at {
            return None;
        }
        let scan_started_at = Instant::now();
        // The newest candidate may still be written.
        let skipped_candidates = 1;
        let problem = self.find_problem(skipped_candidates);
        let pause = scan_started_at.elapsed() * PAUSE_TO_SCAN_RATIO;
        self.next_scan_at = now + pause.max(SCAN_INTERVAL);
        self.problem_since = problem.as_ref().map(|_| self.problem_since.unwrap_or(now));
        self.has_warned = self.problem_since.is_some_and(|since| now >= since + WARNING_DELAY);
        let problem = problem.filter(|_| self.has_warned)?;
        Some(format!(
            "the job has no checkpoint yet, so a failure would restart it from the beginning: \
             {problem}"
        ))
    }

    /// Why the job has no checkpoint, after its ranks have exited.
    pub(super) fn final_problem(&self) -> Option<String> {
        let skipped_candidates = 0;
        self.find_problem(skipped_candidates)
    }

    /// The problem and its fix. Ignores the newest `skipped_candidates`.
    fn find_problem(&self, skipped_candidates: usize) -> Option<String> {
        let format = self.format;
        let candidates = layout::list_candidates(format, self.input.directory()).ok()?;
        if candidates.is_empty() {
            let path = self.find_saved_file()?;
            return Some(format!(
                "{} does not match checkpoint.format ({format}). If it is a checkpoint, set the \
                 format to its name, with * for the step. A pattern matches only numbered files \
                 and directories that are directly in $YARD_CHECKPOINT_DIR",
                path.display()
            ));
        }
        let candidate = candidates.get(skipped_candidates)?;
        let defect = match layout::examine_candidate(format, candidate, self.input.visibility()) {
            Ok(Some(_)) => return None,
            Ok(None) => "it has no optimizer state".into(),
            Err(defect) => defect,
        };
        Some(format!(
            "{} is incomplete ({defect}). Check that checkpoint.format ({format}) describes what \
             the program saves",
            candidate.path.display()
        ))
    }

    /// A file of this attempt that is a model, or whose name starts like the format's pattern.
    fn find_saved_file(&self) -> Option<PathBuf> {
        let pattern = self.input.format.as_deref().and_then(|format| format.split_once('*'));
        let prefix = pattern.map(|(prefix, _)| prefix).filter(|prefix| !prefix.is_empty());
        let is_saved_file = |path: &Path| {
            let Ok(metadata) = path.metadata() else { return false };
            metadata.is_file()
                && metadata.modified().is_ok_and(|modified_at| modified_at > self.modified_after)
                && (prefix.is_some_and(|prefix| file_name(path).starts_with(prefix))
                    || integrity::is_model_file(path))
        };
        let mut saved_file = None;
        // A directory that cannot be listed has no file to warn about.
        let _ = layout::walk(self.input.directory(), |path| {
            let name = file_name(path);
            let is_searched = saved_file.is_none() && !name.starts_with('.') && !is_temporary(name);
            if is_searched && is_saved_file(path) {
                saved_file = Some(path.to_path_buf());
            }
            is_searched
        });
        saved_file
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    const ZIP_START: &[u8] = b"PK\x03\x04";

    /// The warning, if any, for a directory with these files, each a path and its contents.
    fn warning_for(format: &str, files: &[(&str, &[u8])], age: Duration) -> Option<String> {
        let directory = tempfile::tempdir().unwrap();
        for (name, bytes) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, bytes).unwrap();
            fs::File::open(path).unwrap().set_modified(SystemTime::now() - age).unwrap();
        }
        let input = CheckpointFilesInput {
            directory: directory.path().display().to_string(),
            format: Some(format.into()),
            ..CheckpointFilesInput::default()
        };
        let format = input.parse_format().unwrap();
        let mut detector = UnusableSaveDetector::new(&input, &format).unwrap();
        assert_eq!(detector.poll(Instant::now()), None, "the save may be in progress");
        let warning = detector.poll(detector.next_scan_at + WARNING_DELAY);
        assert_eq!(detector.poll(detector.next_scan_at), None, "a warning is given once");
        warning
    }

    #[test]
    fn a_saved_file_that_matches_nothing_is_named_with_the_format() {
        for (format, name, bytes) in [
            ("*.pt", "ckpt.pt", &b"weights"[..]),
            ("model-*", "run/snapshot_iter_20.0", ZIP_START),
            ("ckpt-*", "ckpt-2.index", b"table"),
            ("huggingface", "step_5/model.safetensors", b""),
        ] {
            let warning = warning_for(format, &[(name, bytes)], Duration::ZERO).unwrap();
            let expected = format!("/{name} does not match checkpoint.format ({format})");
            assert!(warning.contains(&expected), "{warning}");
        }
    }

    #[test]
    fn logs_temporary_files_and_old_files_cause_no_warning() {
        let files: [(&str, &[u8]); 5] = [
            ("args.json", b"{}"),
            ("train.log", b"loss 1"),
            ("runs/events.out.tfevents.1", b"\x18\0\0\0"),
            ("step-1.pt.tmp", ZIP_START),
            (".set-aside/step-0.pt.1", ZIP_START),
        ];
        assert_eq!(warning_for("step-*.pt", &files, Duration::ZERO), None);
        let hour = Duration::from_secs(3_600);
        assert_eq!(warning_for("step-*.pt", &[("pretrained.pt", ZIP_START)], hour), None);
    }

    #[test]
    fn an_incomplete_checkpoint_causes_a_warning_once_the_next_save_has_started() {
        let files: [(&str, &[u8]); 2] = [("step-1/a.pt", b"weights"), ("step-2/a.pt", b"")];
        assert_eq!(warning_for("step-*/DONE", &files[..1], Duration::ZERO), None);
        let warning = warning_for("step-*/DONE", &files, Duration::ZERO).unwrap();
        assert!(warning.contains("/step-1 is incomplete (DONE is missing)"), "{warning}");
    }
}
