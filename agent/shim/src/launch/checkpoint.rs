//! Checkpoints in a sandbox: their directory, the programs that examine that directory, and
//! checkpoint requests. A request is a file that the job polls, plus a signal if the job configures
//! one.

use super::Sandbox;
use super::task::{Process, c_string};
use crate::checkpoints::discovery::{CheckpointFilesInput, ResumeChoice};
use crate::checkpoints::{Directories, restored_at};
use nix::fcntl::{AtFlags, OFlag, open, openat};
use nix::sys::stat::{Mode, UtimensatFlags, utimensat};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchown, geteuid, linkat, symlinkat, unlinkat};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use yard_agent_base::cache::write_request_file;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::RESUME_CHOICE_FILE;
use yard_agent_base::subprogram::Subprogram;
use yard_common::id::{AttemptNumber, TaskIndex};
use yard_common::node_event::{EventKind, NodeEvent};
use yard_common::spec::policy::{expand_resume_argument, step_of_save};
use yard_core::launch::CheckpointSettings;

/// The checkpoint request file, in the assignment's scratch directory.
const REQUEST_FILE: &str = "checkpoint-request";
/// The file that holds the reason for a request.
const REASON_FILE: &str = "checkpoint-reason";
/// A symlink to `REASON_FILE`; `REQUEST_FILE` is a hard link to this symlink. Even `stat` updates
/// the access time of a symlink that it follows, which tells whether the job has seen a request.
const REASON_LINK: &str = "checkpoint-link";
/// All files that requests create in the scratch directory.
pub(crate) const CHECKPOINT_REQUEST_FILES: [&str; 3] = [REQUEST_FILE, REASON_FILE, REASON_LINK];
/// How many bytes of the result in `RESUME_CHOICE_FILE` are read.
const RESUME_RESULT_BYTES_MAX: u64 = 64 * 1024;

/// The path of the request file, which the job polls.
pub(super) fn request_file_path(scratch_dir: &Path) -> PathBuf {
    scratch_dir.join(REQUEST_FILE)
}

impl Sandbox {
    /// The directory in which an attempt saves checkpoints, `$YARD_CHECKPOINT_DIR`. It is the
    /// attempt's own directory if it has one, and otherwise one that all attempts of the task
    /// share.
    pub(crate) fn checkpoint_directory(
        &self,
        settings: &CheckpointSettings,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> PathBuf {
        let root = Path::new(&*settings.dir);
        if settings.managed.is_some() {
            return Directories::below(root, settings, attempt).save;
        }
        self.attempt_checkpoint_directory(task, attempt).unwrap_or_else(|| {
            if !settings.has_task_directories {
                root.into()
            } else if self.launch.trial.is_some() {
                // A hyperparameter search: include the job's id, since the same trial index has
                // different parameters in another search job.
                root.join(format!("search-{}/task-{task}", self.shim_input.assignment.job))
            } else {
                root.join(format!("task-{}", self.shim_input.assignment.array_index(task)))
            }
        })
    }

    /// Returns the location under which the cluster records a reported checkpoint. If the
    /// checkpoint is neither managed nor on a volume, also records its path as a result of the
    /// attempt in `task`, since this node may have the only copy.
    pub(crate) fn register_checkpoint(
        &self,
        settings: &CheckpointSettings,
        task: Option<(TaskIndex, AttemptNumber)>,
        (uri, step): (Box<str>, u64),
    ) -> Result<Box<str>, String> {
        // The save gets a snapshot like any other.
        if settings.snapshots.is_some() {
            return Ok("".into());
        }
        if settings.managed.is_some() {
            return self.managed_checkpoint_location(settings, (&uri, step));
        }
        if let Some((task, attempt)) = task {
            self.record_result_path(task, attempt, Path::new(&*uri));
        }
        Ok(uri)
    }

    /// The location under which the cluster records a managed checkpoint: its path relative to
    /// `$YARD_CHECKPOINT_DIR`. The location is empty for the checkpoint that the attempt resumed
    /// from.
    fn managed_checkpoint_location(
        &self,
        settings: &CheckpointSettings,
        (uri, step): (&str, u64),
    ) -> Result<Box<str>, String> {
        let (task, attempt) = self.first_task().map_err(|error| error.to_string())?;
        // Also compare the steps, since the job may have overwritten the file that it resumed from.
        // That is unnecessary if `checkpoint.mode` is `published`, because each attempt then saves
        // to its own directory.
        let is_resumed_checkpoint =
            settings.last_checkpoint.as_ref().is_some_and(|(last_uri, last_step)| {
                **last_uri == *uri && (settings.is_published_mode || *last_step == step)
            });
        if is_resumed_checkpoint {
            return Ok("".into());
        }
        let directory = self.checkpoint_directory(settings, task, attempt);
        let relative_path = Path::new(uri).strip_prefix(&directory).ok();
        let is_inside = |path: &&Path| path.components().all(|part| part != Component::ParentDir);
        match relative_path.filter(is_inside).and_then(Path::to_str) {
            Some("") => Ok(".".into()),
            Some(path) => Ok(path.into()),
            None => Err(format!(
                "--checkpoint {uri} is not in $YARD_CHECKPOINT_DIR ({}), so the cluster would not \
                 copy it; save it there, or set checkpoint.dir to shared storage",
                directory.display()
            )),
        }
    }

    /// The program that chooses the checkpoint to resume from, and checks the checkpoint directory;
    /// `None` if the attempt needs neither.
    pub(crate) fn resume_chooser_process(&self) -> Result<Option<Process>, PrepareError> {
        let (_, AttemptNumber(attempt)) = self.first_task()?;
        let is_needed = |settings: &&CheckpointSettings| {
            settings.format.is_some()
                || settings.has_task_directories
                || settings.should_check_dir_is_shared
                || settings.are_reports_accepted
                    && (attempt > 1 || settings.is_after_cluster_restore)
        };
        let checkpoint = self.launch.checkpoint.as_ref().filter(is_needed);
        // Managed checkpoints need no such program: the agent has already restored the checkpoint,
        // and written the choice to `RESUME_CHOICE_FILE`.
        checkpoint
            .filter(|settings| settings.managed.is_none())
            .map(|settings| {
                self.checkpoint_files_process(
                    settings,
                    &Subprogram::ChooseCheckpoint,
                    RESUME_CHOICE_FILE,
                )
            })
            .transpose()
    }

    /// Applies the choice of the checkpoint to resume from, if one was made: by the process from
    /// `resume_chooser_process` or, for managed checkpoints, by the agent.
    pub(crate) fn apply_resume_choice(&mut self) -> Result<(), PrepareError> {
        let (_, attempt) = self.first_task()?;
        let Some(checkpoint) = &mut self.launch.checkpoint else { return Ok(()) };
        let path = self.shim_dir.join(RESUME_CHOICE_FILE);
        let result = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file.and_then(|file| io::read_to_string(file.take(RESUME_RESULT_BYTES_MAX))),
        };
        let result = result.and_then(|text| Ok(serde_json::from_str::<ResumeChoice>(&text)?));
        let choice = result.map_err(|source| PrepareError::FileAccess { path, source })?;
        checkpoint.last_checkpoint = choice.resume_from;
        self.resumes_from_other_job = choice.is_from_other_job;
        self.has_other_job_succeeded = choice.has_other_job_succeeded;
        self.checkpoint_storage = choice.storage;
        self.resume_failure = choice.deferred_failure;
        // The step `RestoreSnapshot` completes the path of a snapshot.
        if checkpoint.managed.is_some() && checkpoint.snapshots.is_none() {
            let directory =
                Directories::below(Path::new(&*checkpoint.dir), checkpoint, attempt).restore;
            for (path, _) in checkpoint.last_checkpoint.iter_mut() {
                *path = directory.join(&**path).components().as_path().to_string_lossy().into();
            }
        }
        checkpoint.previous_checkpoint = choice.previous_checkpoint;
        if let Some(text) = choice.fallback_warning {
            self.add_checkpoint_event(EventKind::CheckpointFallback.warning(text));
        }
        choice.notes.iter().for_each(|note| self.add_checkpoint_note(note));
        Ok(())
    }

    /// Adds a note about checkpoints as an event.
    pub(crate) fn add_checkpoint_note(&mut self, note: &str) {
        self.add_checkpoint_event(EventKind::Checkpoint.note(note));
    }

    /// Adds an event, which is also printed in the prepare log and in the first rank's stderr.
    pub(crate) fn add_checkpoint_event(&mut self, event: NodeEvent) {
        self.notes.push(event.to_string());
        self.events.push(event);
    }

    /// The program that watches for new checkpoints; `None` if this node needs none.
    pub(crate) fn checkpoint_watcher_process(&self) -> Result<Option<Process>, PrepareError> {
        let is_first_node = self.shim_input.assignment.node_rank == 0;
        let is_needed = |settings: &&CheckpointSettings| {
            // With managed checkpoints, every node scans: each sees only its own files, and a rank
            // on any node may write the file that completes a checkpoint.
            // The agent itself watches a `checkpoint.path`.
            let scans_for_checkpoints = settings.format.is_some()
                && settings.snapshots.is_none()
                && (is_first_node || settings.managed.is_some());
            scans_for_checkpoints || is_first_node && settings.should_check_dir_is_shared
        };
        let checkpoint = self.launch.checkpoint.as_ref().filter(is_needed);
        checkpoint
            .map(|settings| {
                self.checkpoint_files_process(settings, &Subprogram::WatchCheckpoints, "watch")
            })
            .transpose()
    }

    /// Writes the input file for a subcommand of `yard checkpoint-files`, and describes the process
    /// that will run it. A subcommand with a result overwrites that file.
    fn checkpoint_files_process(
        &self,
        checkpoint_settings: &CheckpointSettings,
        request: &Subprogram,
        input_file_name: &str,
    ) -> Result<Process, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let assignment = &self.shim_input.assignment;
        let directory = self.checkpoint_directory(checkpoint_settings, task, attempt);
        let program_input = CheckpointFilesInput {
            settings: checkpoint_settings.clone(),
            directory: directory.to_string_lossy().into(),
            task_id: format!("{}.{task}", assignment.job),
            attempt: attempt.0,
            node_names: assignment.nodes.iter().map(|node| node.name.clone()).collect(),
            node_index: assignment.node_rank as usize,
            display_task_id: format!("{}.{}", assignment.job, assignment.array_index(task)),
            allocation_id: self.shim_input.id.allocation.0,
            restored_at: checkpoint_settings.managed.map(|_| restored_at(&self.shim_dir)),
            resumes_from_other_job: self.resumes_from_other_job,
        };
        let stdin = Some(write_request_file(self.shim_dir.join(input_file_name), &program_input)?);
        // The watcher needs these variables to report checkpoints, which it does in the same way as
        // `yard report`.
        let variables = vec![
            c_string(&format!(
                "YARD_SOCKET={}",
                self.job_socket_path().unwrap_or_default().display()
            ))?,
            c_string(&format!("YARD_CHECKPOINT_DIR={}", program_input.directory))?,
            c_string(&super::assignment_marker(
                &self.shim_input.settings,
                &yard_agent_base::paths::assignment_tag(self.shim_input.id),
            ))?,
        ];
        let base_process = self.yard_program_process(request)?;
        Ok(Process { stdin, variables, workdir: Some(c"/".into()), ..base_process })
    }

    /// `$YARD_RESUME_STEP`: 0 without a checkpoint. A snapshot has no step, so the number in the
    /// name of its save is used, by `checkpoint.format` if possible; `None` if that has none.
    pub(crate) fn resume_step(&self) -> Option<u64> {
        let checkpoint = self.launch.checkpoint.as_ref()?;
        match &checkpoint.last_checkpoint {
            Some((path, _)) if checkpoint.snapshots.is_some() => {
                let format = checkpoint.format.as_ref().and_then(|format| format.parse().ok());
                step_of_save(format.as_ref(), path)
            }
            Some((_, step)) => Some(*step),
            None => Some(0),
        }
    }

    /// The job's `checkpoint.resume_args`, or its `resume_flag` with the checkpoint's path; `None`
    /// if the job has neither, or no checkpoint to resume from.
    pub(crate) fn resume_arguments(&self) -> Option<Vec<String>> {
        let checkpoint = self.launch.checkpoint.as_ref()?;
        let (path, _) = checkpoint.last_checkpoint.as_ref()?;
        if let Some(arguments) = &checkpoint.resume_args {
            let step = self.resume_step().unwrap_or(0);
            let expanded = arguments.iter().map(|text| expand_resume_argument(text, path, step));
            return Some(expanded.collect());
        }
        let flag = checkpoint.resume_flag.as_ref()?;
        Some(if flag.ends_with('=') {
            vec![format!("{flag}{path}")]
        } else {
            vec![flag.to_string(), path.to_string()]
        })
    }
}

/// Requests checkpoints from the ranks of one assignment.
#[derive(Debug)]
pub(crate) struct CheckpointRequester<'a> {
    pub(super) scratch_dir: &'a Path,
    /// The uid and gid of the job's user.
    pub(super) owner_ids: (u32, u32),
    /// The signal that accompanies a request, if the job configures one.
    pub(crate) signal: Option<i32>,
}

impl CheckpointRequester<'_> {
    /// Opens the scratch directory. The user owns it but not its parent, so the job cannot replace
    /// it with a symlink.
    fn open_scratch_dir(&self) -> io::Result<OwnedFd> {
        let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        Ok(open(self.scratch_dir, flags, Mode::empty())?)
    }

    /// Creates the request file, which contains the reason. An existing file is left untouched: it
    /// is either a pending request or a file that the job has created.
    pub(crate) fn write_request(&self, reason: &str) -> io::Result<()> {
        if request_file_path(self.scratch_dir).symlink_metadata().is_ok() {
            return Ok(());
        }
        let directory = self.open_scratch_dir()?;
        let _ = unlinkat(&directory, REASON_FILE, UnlinkatFlags::NoRemoveDir);
        let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
        let file = openat(&directory, REASON_FILE, flags, Mode::from_bits_truncate(0o600))?;
        if geteuid().is_root() {
            let (uid, gid) = self.owner_ids;
            fchown(&file, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
        }
        writeln!(File::from(file), "{reason}")?;
        let _ = symlinkat(REASON_FILE, &directory, REASON_LINK);
        Ok(linkat(&directory, REASON_LINK, &directory, REQUEST_FILE, AtFlags::empty())?)
    }

    /// Starts the period that [`Self::was_request_seen`] covers.
    pub(crate) fn watch_for_reads(&self) -> io::Result<()> {
        let directory = self.open_scratch_dir()?;
        let _ = symlinkat(REASON_FILE, &directory, REASON_LINK);
        let (never, unchanged) = (&TimeSpec::new(0, 0), &TimeSpec::UTIME_OMIT);
        Ok(utimensat(&directory, REASON_LINK, never, unchanged, UtimensatFlags::NoFollowSymlink)?)
    }

    /// Whether the job has found the request file since [`Self::watch_for_reads`]. `None` if the
    /// file system does not record that.
    pub(crate) fn was_request_seen(&self) -> Option<bool> {
        let link = self.scratch_dir.join(REASON_LINK).symlink_metadata().ok()?;
        let flags = statvfs(self.scratch_dir).ok()?.flags();
        (!flags.contains(FsFlags::ST_NOATIME)).then(|| link.atime() != 0)
    }

    /// Removes the request, and the files behind it.
    pub(crate) fn remove_all_files(&self) {
        let Ok(directory) = self.open_scratch_dir() else { return };
        for name in CHECKPOINT_REQUEST_FILES {
            let _ = unlinkat(&directory, name, UnlinkatFlags::NoRemoveDir);
        }
    }

    /// Removes a request that was answered, or that was meant for an earlier task.
    pub(crate) fn remove_request(&self) {
        if let Ok(directory) = self.open_scratch_dir() {
            let _ = unlinkat(directory, REQUEST_FILE, UnlinkatFlags::NoRemoveDir);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_request_does_not_follow_symlinks_that_the_job_plants() {
        let directory = tempfile::tempdir().unwrap();
        let scratch_dir = directory.path().join("scratch");
        let victim_file = directory.path().join("other");
        fs::create_dir(&scratch_dir).unwrap();
        fs::write(&victim_file, "kept").unwrap();
        let owner_ids = (geteuid().as_raw(), nix::unistd::getegid().as_raw());
        let requester = CheckpointRequester { scratch_dir: &scratch_dir, owner_ids, signal: None };
        symlink(&victim_file, request_file_path(&scratch_dir)).unwrap();
        requester.write_request("user").unwrap();
        assert_eq!(fs::read_to_string(&victim_file).unwrap(), "kept");
        requester.remove_request();
        assert!(victim_file.exists() && !request_file_path(&scratch_dir).exists());
        requester.write_request("user").unwrap();
        requester.write_request("time limit").unwrap();
        assert_eq!(fs::read_to_string(request_file_path(&scratch_dir)).unwrap(), "user\n");
        // The directory itself must not be a symlink either.
        let link = directory.path().join("link");
        symlink(&scratch_dir, &link).unwrap();
        requester.remove_request();
        let requester = CheckpointRequester { scratch_dir: &link, ..requester };
        assert!(requester.write_request("user").is_err());
        assert!(!request_file_path(&scratch_dir).exists());
    }
}
