//! Checkpoints in a sandbox: their directory, the programs that examine it, and how a job is asked
//! for one (by a file that it polls, and by a signal if it names one).

use super::Sandbox;
use super::task::{Process, text};
use crate::checkpoints::{Order, Resume};
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::Mode;
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchown, geteuid, unlinkat};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use yard_agent_base::prepare_error::PrepareError;
use yard_common::id::{AttemptNumber, TaskIndex};
use yard_common::limits::CHECKPOINT_NOTE_PREFIX;
use yard_core::launch::Checkpoint;

/// The file, in the scratch directory of the assignment.
const FILE: &str = "checkpoint-request";
/// The order of `checkpoint-files resume` in the shim's directory, which it replaces by its result.
const RESUME: &str = "resume";
/// Bytes that are read of that result.
const RESUME_BYTES_MAX: u64 = 64 * 1024;

/// Where the job looks for the file.
pub(super) fn path(scratch: &Path) -> PathBuf {
    scratch.join(FILE)
}

impl Sandbox {
    /// `$YARD_CHECKPOINT_DIR`.
    pub(crate) fn checkpoint_directory(
        &self,
        checkpoint: &Checkpoint,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> PathBuf {
        let root = Path::new(&*checkpoint.dir);
        self.attempt_checkpoints(task, attempt).unwrap_or_else(|| match checkpoint.per_task {
            // The same index of another search has other parameters.
            true if self.launch.trial.is_some() => {
                root.join(format!("search-{}/task-{task}", self.orders.assignment.job))
            }
            true => root.join(format!("task-{}", self.orders.assignment.shown(task))),
            false => root.into(),
        })
    }

    /// The program that chooses the checkpoint to resume from; none: there is nothing to check.
    pub(crate) fn resume_chooser(&self) -> Result<Option<Process>, PrepareError> {
        let (_, attempt) = self.first_task()?;
        let is_needed = |own: &&Checkpoint| {
            own.format.is_some()
                || own.per_task
                || own.checks_sharing
                || own.reports && (attempt.0 > 1 || own.restored)
        };
        let checkpoint = self.launch.checkpoint.as_ref().filter(is_needed);
        checkpoint.map(|own| self.checkpoint_program(own, RESUME)).transpose()
    }

    /// Takes over the result of that program, if it ran.
    pub(crate) fn adopt_resume(&mut self) -> Result<(), PrepareError> {
        let Some(checkpoint) = &mut self.launch.checkpoint else { return Ok(()) };
        let path = self.home.join(RESUME);
        let result = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => file.and_then(|file| io::read_to_string(file.take(RESUME_BYTES_MAX))),
        };
        let result = result.and_then(|text| Ok(serde_json::from_str::<Resume>(&text)?));
        let resume = result.map_err(|source| PrepareError::Scratch { path, source })?;
        (checkpoint.resume, checkpoint.previous) = (resume.from, resume.previous);
        let notes = resume.notes.iter().map(|note| format!("{CHECKPOINT_NOTE_PREFIX}{note}"));
        self.notes.extend(notes);
        Ok(())
    }

    /// The program that runs next to the ranks; none: this node needs none.
    pub(crate) fn checkpoint_watcher(&self) -> Result<Option<Process>, PrepareError> {
        let is_first = self.orders.assignment.node_rank == 0;
        let is_needed =
            |own: &&Checkpoint| is_first && (own.format.is_some() || own.checks_sharing);
        let checkpoint = self.launch.checkpoint.as_ref().filter(is_needed);
        checkpoint.map(|own| self.checkpoint_program(own, "watch")).transpose()
    }

    fn checkpoint_program(&self, own: &Checkpoint, verb: &str) -> Result<Process, PrepareError> {
        let ((task, attempt), assignment) = (self.first_task()?, &self.orders.assignment);
        let order = Order {
            root: own.dir.to_string(),
            directory: self.checkpoint_directory(own, task, attempt).to_string_lossy().into(),
            format: own.format.clone(),
            published: own.published,
            task: format!("{}.{task}", assignment.job),
            attempt: attempt.0,
            nodes: assignment.nodes.iter().map(|node| node.name.clone()).collect(),
            node_rank: assignment.node_rank as usize,
            checks_sharing: own.checks_sharing,
            last: own.resume.clone(),
            previous: own.previous.clone(),
            reported_by: own.reported_by.clone(),
            restored: own.restored,
            shown_task: format!("{}.{}", assignment.job, assignment.shown(task)),
            allocation: self.orders.id.allocation.0,
        };
        let bytes = minicbor::to_vec(&order).expect("writing to memory does not fail");
        let (path, mut options) = (self.home.join(verb), File::options());
        let file =
            options.read(true).write(true).create(true).truncate(true).mode(0o600).open(&path);
        let file = file.and_then(|mut file| file.write_all(&bytes).map(|()| file));
        let input = Some(file.map_err(|source| PrepareError::Scratch { path, source })?);
        // It reports as `yard report` does.
        let variables = vec![
            text(&format!("YARD_SOCKET={}", self.socket().unwrap_or_default().display()))?,
            text(&format!("YARD_CHECKPOINT_DIR={}", order.directory))?,
            text(&super::mark(
                &self.orders.settings,
                &yard_agent_base::paths::tag(self.orders.id),
            ))?,
        ];
        let tool = self.own_tool(&["yard", "checkpoint-files", verb])?;
        Ok(Process { input, variables, directory: Some(c"/".into()), ..tool })
    }

    /// `checkpoint.resume_flag` and its value; none: the job has no such flag, or no checkpoint.
    pub(super) fn resume_arguments(&self) -> Option<Vec<String>> {
        let checkpoint = self.launch.checkpoint.as_ref()?;
        let (flag, (path, _)) = checkpoint.resume_flag.as_ref().zip(checkpoint.resume.as_ref())?;
        Some(match flag.ends_with('=') {
            true => vec![format!("{flag}{path}")],
            false => vec![flag.to_string(), path.to_string()],
        })
    }

    /// Adds the notes about checkpoints to the first lines of a rank's standard error.
    pub(super) fn add_checkpoint_notes(&self, remark: &mut Option<String>) {
        for note in self.notes.iter().filter(|note| note.starts_with(CHECKPOINT_NOTE_PREFIX)) {
            remark.get_or_insert_default().push_str(&format!("yard: {note}\n"));
        }
    }
}

/// How the ranks of one assignment are asked.
#[derive(Debug)]
pub(crate) struct CheckpointRequest<'a> {
    pub(super) scratch: &'a Path,
    pub(super) owner: (u32, u32),
    /// For their main processes.
    pub(crate) signal: Option<i32>,
}

impl CheckpointRequest<'_> {
    /// The directory is the user's own, and the one above it is not: nobody can put a link there.
    fn directory(&self) -> io::Result<OwnedFd> {
        let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        Ok(open(self.scratch, flags, Mode::empty())?)
    }

    /// Makes the file, with what asks in it. One that is still there was not heeded yet; whatever
    /// else the job has put in its place is left as it is.
    pub(crate) fn write(&self, why: &str) -> io::Result<()> {
        let (uid, gid) = self.owner;
        let flags = OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_WRONLY | OFlag::O_CLOEXEC;
        let file = match openat(self.directory()?, FILE, flags, Mode::from_bits_truncate(0o600)) {
            Err(nix::errno::Errno::EEXIST) => return Ok(()),
            file => file?,
        };
        if geteuid().is_root() {
            fchown(&file, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
        }
        writeln!(File::from(file), "{why}")
    }

    /// Takes away a request that was answered, or was one to an earlier task.
    pub(crate) fn clear(&self) {
        if let Ok(directory) = self.directory() {
            let _ = unlinkat(directory, FILE, UnlinkatFlags::NoRemoveDir);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn nothing_that_a_job_plants_is_written_to() {
        let folder = tempfile::tempdir().unwrap();
        let (scratch, other) = (folder.path().join("scratch"), folder.path().join("other"));
        fs::create_dir(&scratch).unwrap();
        fs::write(&other, "kept").unwrap();
        let owner = (geteuid().as_raw(), nix::unistd::getegid().as_raw());
        let request = CheckpointRequest { scratch: &scratch, owner, signal: None };
        symlink(&other, path(&scratch)).unwrap();
        request.write("user").unwrap();
        assert_eq!(fs::read_to_string(&other).unwrap(), "kept");
        request.clear();
        assert!(other.exists() && !path(&scratch).exists());
        request.write("user").unwrap();
        request.write("time limit").unwrap();
        assert_eq!(fs::read_to_string(path(&scratch)).unwrap(), "user\n");
        // The directory itself is no link either.
        let link = folder.path().join("link");
        symlink(&scratch, &link).unwrap();
        request.clear();
        let request = CheckpointRequest { scratch: &link, ..request };
        assert!(request.write("user").is_err());
        assert!(!path(&scratch).exists());
    }
}
