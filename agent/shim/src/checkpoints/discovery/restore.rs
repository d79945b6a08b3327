//! Finds a task's newest checkpoints after the cluster was restored from a backup
//! (docs/adr/backups.md). The restored state lacks the checkpoints that were reported after the
//! backup. So that they can be found, each report also writes a *checkpoint record*, a small file
//! next to the checkpoints.

use super::{CheckpointFilesInput, ResumeChoice, checkpoint_may_exist};
use crate::checkpoints::files::layout::file_name;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use yard_agent_base::helper::record::{self, CheckpointRecord};

/// The checkpoint to resume from, if the checkpoint records reveal one. While the
/// last checkpoint in the cluster's state still exists, no older one is chosen.
pub(super) fn choose_after_restore(input: &CheckpointFilesInput) -> Option<ResumeChoice> {
    let records_directory =
        record::records_directory(input.directory(), &input.attempt.to_string());
    let known_checkpoint = input.settings.last_checkpoint.clone().filter(checkpoint_may_exist);
    let is_not_older_than_known = |record: &CheckpointRecord| {
        let (_, recorded_step) = &record.last;
        known_checkpoint.as_ref().is_none_or(|(_, known_step)| recorded_step >= known_step)
    };
    let local_choice =
        newest_recorded_checkpoints(input, records_directory).filter(is_not_older_than_known);
    let CheckpointRecord { last, previous } =
        agree_with_gang(input, records_directory, local_choice?);
    let (path, step) = &last;
    let note = format!(
        "the cluster was restored from a backup; attempt {} resumes from {} (step {})",
        input.attempt, path, step
    );
    Some(ResumeChoice {
        resume_from: Some(last),
        previous_checkpoint: previous,
        notes: vec![note],
        ..ResumeChoice::default()
    })
}

/// The newest recorded checkpoints that still exist, from the last attempt that has any.
fn newest_recorded_checkpoints(
    input: &CheckpointFilesInput,
    records_directory: &Path,
) -> Option<CheckpointRecord> {
    let prefix = record::file_name_prefix(&input.display_task_id);
    let paths = fs::read_dir(records_directory).ok()?.flatten().map(|entry| entry.path());
    let number_of = |path: &Path| file_name(path).strip_prefix(&prefix)?.parse::<u64>().ok();
    let records: BTreeSet<_> = paths.filter_map(|path| Some((number_of(&path)?, path))).collect();
    records.iter().rev().find_map(|(_, path)| {
        let CheckpointRecord { last, previous } = CheckpointRecord::read(path)?;
        let mut existing_checkpoints =
            std::iter::once(last).chain(previous).filter(checkpoint_may_exist);
        Some(CheckpointRecord {
            last: existing_checkpoints.next()?,
            previous: existing_checkpoints.next(),
        })
    })
}

/// Makes all nodes of a gang resume from the same checkpoint: each tries to write its choice to a
/// shared file, and all use the choice that was written first. Their own choices may differ,
/// because ranks from before the restore may still be reporting new checkpoints.
fn agree_with_gang(
    input: &CheckpointFilesInput,
    records_directory: &Path,
    local_choice: CheckpointRecord,
) -> CheckpointRecord {
    if input.node_names.len() < 2 {
        return local_choice;
    }
    let path = records_directory
        .join(format!(".yard-resume-{}-{}", input.display_task_id, input.allocation_id));
    let writer_id = format!("{}-{}", input.allocation_id, input.node_index);
    // Linking fails if the file exists, so the first writer wins. Buckets have no hard links, so on
    // a bucket each node keeps its own choice.
    let _ = local_choice.write(&path, &writer_id, |source, target| fs::hard_link(source, target));
    CheckpointRecord::read(&path).unwrap_or(local_choice)
}

#[cfg(test)]
mod tests {
    use super::super::CheckpointLocation;
    use super::super::resume::choose_and_prepare;
    use super::*;
    use std::path::PathBuf;
    use tempfile::TempDir;
    use yard_core::launch::CheckpointSettings;

    /// Task 3 of job 7 in published mode, after a restore from a backup whose last checkpoint is
    /// `attempt-1/step-010`.
    struct RestoredTask {
        root: TempDir,
        input: CheckpointFilesInput,
    }

    impl RestoredTask {
        fn new() -> RestoredTask {
            let mut task = RestoredTask {
                root: tempfile::tempdir().unwrap(),
                input: CheckpointFilesInput::default(),
            };
            task.input = CheckpointFilesInput {
                directory: task.attempt_directory(1_002).display().to_string(),
                display_task_id: "7.3".into(),
                attempt: 1_002,
                allocation_id: 9_000,
                node_names: vec!["n1".into()],
                settings: CheckpointSettings {
                    is_published_mode: true,
                    is_after_cluster_restore: true,
                    last_checkpoint: Some(task.save_and_report(1, 10)),
                    ..CheckpointSettings::default()
                },
                ..CheckpointFilesInput::default()
            };
            task
        }

        fn attempt_directory(&self, attempt: u32) -> PathBuf {
            self.root.path().join(format!("attempt-{attempt}"))
        }

        /// Writes a checkpoint without reporting it.
        fn save(&self, attempt: u32, step: u64) -> CheckpointLocation {
            fs::create_dir_all(self.attempt_directory(attempt)).unwrap();
            let path = self.attempt_directory(attempt).join(format!("step-{step:03}"));
            fs::write(&path, "").unwrap();
            (path.to_string_lossy().into(), step)
        }

        /// Writes a checkpoint, and records it as a report does.
        fn save_and_report(&self, attempt: u32, step: u64) -> CheckpointLocation {
            let get_variable = |name: &str| match name {
                // The value ends in `ALLOCATION-GROUP`. Here, each attempt has its own allocation
                // id.
                "YARD_ASSIGNMENT" => Some(format!("/var/lib/a-b/{}-0", attempt * 5)),
                "YARD_ATTEMPT" => Some(attempt.to_string()),
                "YARD_JOB_ID" => Some("7".into()),
                // The remaining variables are `YARD_TASK_INDEX`, which is 3, and `YARD_NODE_RANK`,
                // whose value does not matter.
                _ => Some("3".into()),
            };
            let location = self.save(attempt, step);
            record::record_checkpoint(
                &self.attempt_directory(attempt),
                location.clone(),
                get_variable,
            )
            .unwrap();
            location
        }

        /// The steps of the checkpoint to resume from, and of the one before it.
        fn chosen_steps(&self) -> [Option<u64>; 2] {
            let ResumeChoice { resume_from, previous_checkpoint, .. } =
                choose_and_prepare(&self.input).unwrap();
            [resume_from, previous_checkpoint].map(|location| location.map(|(_, step)| step))
        }

        fn resume_step(&self) -> Option<u64> {
            let [resume_step, _] = self.chosen_steps();
            resume_step
        }
    }

    #[test]
    fn the_highest_reported_step_of_the_last_attempt_is_chosen() {
        let mut task = RestoredTask::new();
        task.save_and_report(1, 50);
        task.save_and_report(2, 30);
        let (newest_path, _) = task.save_and_report(2, 40);
        task.save_and_report(2, 35);
        task.save(2, 45);
        assert_eq!(task.chosen_steps(), [Some(40), Some(30)]);
        fs::remove_file(&*newest_path).unwrap();
        assert_eq!(task.chosen_steps(), [Some(30), None]);
        task.input.display_task_id = "7.4".into();
        assert_eq!(task.chosen_steps(), [Some(10), None], "the records of another task");
        task.input.display_task_id = "7.3".into();
        task.input.settings.is_after_cluster_restore = false;
        assert_eq!(task.chosen_steps(), [Some(10), None], "without a restore, the cluster decides");
    }

    #[test]
    fn a_task_that_started_after_the_backup_resumes() {
        let mut task = RestoredTask::new();
        task.input.settings.last_checkpoint = None;
        assert_eq!(task.chosen_steps(), [Some(10), None]);
    }

    #[test]
    fn starting_over_after_a_restore_does_not_blame_the_job() {
        let mut task = RestoredTask::new();
        fs::remove_dir_all(task.attempt_directory(1)).unwrap();
        task.save(1, 20);
        task.input.settings.last_checkpoint = None;
        let ResumeChoice { resume_from, notes, .. } = choose_and_prepare(&task.input).unwrap();
        assert_eq!(resume_from, None);
        assert!(
            notes[0].contains("restored from a backup")
                && notes[0].contains(task.root.path().to_str().unwrap())
        );
        task.input.settings.is_after_cluster_restore = false;
        assert!(
            choose_and_prepare(&task.input).unwrap().notes[0].contains("reported no checkpoint")
        );
    }

    #[test]
    fn the_nodes_of_a_gang_agree_while_old_ranks_still_report() {
        let mut task = RestoredTask::new();
        task.input.node_names.push("n2".into());
        task.save_and_report(1, 20);
        assert_eq!(task.resume_step(), Some(20));
        task.save_and_report(1, 30);
        task.input.node_index = 1;
        assert_eq!(task.resume_step(), Some(20));
        task.input.allocation_id += 1;
        assert_eq!(task.resume_step(), Some(30));
    }
}
