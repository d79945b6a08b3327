//! An assignment's directory for managed checkpoints. The job saves to its *save directory*, and
//! resumes from its *restore directory*. The job owns these directories, so the agent accesses them
//! only through `yard checkpoint-archive`, which runs as the job's user.

use super::late_files::CapturedPart;
use serde::de::DeserializeOwned;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::SystemTime;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use yard_agent_base::account::{self, AccountPolicyRef, encode_account_argument};
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::{
    CAPTURE_STATE_DIR, CAPTURED_PART_FILE, LAST_CAPTURE_FILE, LAST_SAVE_FILE,
    MANAGED_CHECKPOINT_DIR, SHIM_INPUT_FILE, SNAPSHOT_PLAN_FILE,
};
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::task_files::{open_for_appending, record_event};
use yard_agent_shim::checkpoints::managed::{self, Directories, Request, Scope, Survey};
use yard_agent_shim::checkpoints::snapshot::{SnapshotRequest, name_of};
use yard_agent_shim::launch::ShimInput;
use yard_agent_shim::shim::{checkpoint_accepted_at, read_checkpoint};
use yard_common::id::NodeId;
use yard_common::node_event::{EventKind, NodeEvent};
use yard_core::agent::AssignmentId;
use yard_core::checkpoints::ReportedCheckpoint;

/// The checkpoint directory of one assignment. With `checkpoint.mode: published`, the save and
/// restore directories are subdirectories of it. Otherwise all three are the same directory.
pub(crate) struct CheckpointDirectory {
    shim_input: ShimInput,
    shim_dir: PathBuf,
    /// The first entry of `checkpoint.path`, as a path in a snapshot; `None` without snapshots.
    pub(crate) first_snapshot_name: Option<String>,
    log_dir: PathBuf,
    agent_executable: PathBuf,
    format: Option<Box<str>>,
    keep_count: Option<u32>,
    /// The save and restore directories, at their paths on the node.
    pub(crate) on_node: Directories,
    /// The same directories as the job sees them, if it has a mount namespace.
    in_job: Directories,
}

/// A running `yard checkpoint-archive`. It is killed when this is dropped.
pub(crate) struct ArchiveProcess(Child);

impl CheckpointDirectory {
    /// Finds the directory of an assignment. Fails if the assignment is gone.
    pub(crate) fn of(paths: &Paths, id: AssignmentId, agent_executable: &Path) -> io::Result<Self> {
        let shim_dir = paths.shim_dir(id);
        let bytes = fs::read(shim_dir.join(SHIM_INPUT_FILE))?;
        let shim_input = ShimInput::from_bytes(&bytes).map_err(io::Error::other)?;
        let launch = shim_input.assignment.launch.as_ref();
        let settings = launch.and_then(|launch| launch.checkpoint.as_ref());
        let (settings, (task, attempt)) = settings
            .zip(shim_input.chain.tasks().next())
            .ok_or_else(|| io::Error::other("the assignment has no checkpoints"))?;
        Ok(CheckpointDirectory {
            log_dir: paths.attempt_logs(shim_input.assignment.job, task, attempt),
            agent_executable: agent_executable.into(),
            format: settings.format.clone(),
            keep_count: settings.managed.and_then(|managed| managed.keep_count),
            first_snapshot_name: settings
                .snapshots
                .as_ref()
                .and_then(|snapshots| snapshots.paths.first())
                .map(|path| name_of(path)),
            on_node: Directories::below(&Directories::root_on_node(&shim_dir), settings, attempt),
            in_job: Directories::below(Path::new(&*settings.dir), settings, attempt),
            shim_dir,
            shim_input,
        })
    }

    /// Creates the directory unless an earlier agent did, and makes the job's user its owner.
    pub(crate) fn create(&self) -> io::Result<()> {
        let settings = &self.shim_input.settings;
        // Check here that jobs may run as this account. The shim does so too, but only later, and
        // `yard checkpoint-archive` may switch to the account before that.
        let policy = AccountPolicyRef {
            node: &settings.node_name,
            allows_agent_account: settings.runs_jobs_as_agent,
            root_logins: &settings.root_logins,
            dropped_groups: &settings.dropped_groups,
        };
        let login = self.shim_input.assignment.login.as_deref();
        let account = account::resolve_with_policy_ref(login, &policy).map_err(io::Error::other)?;
        let state_directory = self.first_snapshot_name.is_none().then_some(CAPTURE_STATE_DIR);
        for name in [MANAGED_CHECKPOINT_DIR].into_iter().chain(state_directory) {
            let path = self.shim_dir.join(name);
            DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
            account.chown(&path).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Whether the shim has prepared the job's `checkpoint.path`.
    pub(crate) fn has_started(&self) -> bool {
        self.shim_dir.join(SNAPSHOT_PLAN_FILE).exists()
    }

    /// The number of nodes of the attempt.
    pub(crate) fn node_count(&self) -> usize {
        self.shim_input.assignment.nodes.len()
    }

    /// The scope of a request on the directory to which the job saves. `checkpoint` is the relative
    /// path and the step of the checkpoint that the request concerns, if any.
    pub(crate) fn scope_of_save_directory(&self, checkpoint: Option<(&str, u64)>) -> Scope {
        self.scope(&self.on_node.save, &self.in_job.save, checkpoint)
    }

    /// The scope of a request on the restore directory. `checkpoint` is the relative path and the
    /// step of the restored checkpoint.
    pub(crate) fn scope_of_restore_directory(&self, checkpoint: (&str, u64)) -> Scope {
        self.scope(&self.on_node.restore, &self.in_job.restore, Some(checkpoint))
    }

    /// Records that all files from before `time` are in an archive. `checkpoint` is the one that
    /// was captured or restored with them.
    pub(crate) fn record_capture(&self, time: SystemTime, checkpoint: Option<(&str, u64)>) {
        let record = serde_json::to_vec(&(time, checkpoint)).unwrap_or_default();
        // Without the record, the files are captured once more when the ranks exit.
        let _ = fs::write(self.shim_dir.join(LAST_CAPTURE_FILE), record);
    }

    /// Records a save in `checkpoint.path`, which hang detection counts as progress.
    pub(crate) fn record_save(&self) {
        let file = File::create(self.shim_dir.join(LAST_SAVE_FILE));
        let _ = file.and_then(|file| file.set_modified(SystemTime::now()));
    }

    /// Whether the job may cause the events of [`super::late_files`].
    pub(crate) fn may_have_late_files(&self) -> bool {
        let launch = self.shim_input.assignment.launch.as_ref();
        let has_outputs = launch.is_some_and(|launch| !launch.outputs.is_empty());
        self.first_snapshot_name.is_none() && (self.has_format() || has_outputs)
    }

    /// Whether the job has a `checkpoint.format`.
    pub(crate) fn has_format(&self) -> bool {
        self.format.is_some()
    }

    /// Whether large files are hashed in chunks, because all who may read them can verify those.
    pub(crate) fn uses_chunks(&self) -> bool {
        let assignment = &self.shim_input.assignment;
        let settings = assignment.launch.as_ref().and_then(|launch| launch.managed_checkpoints());
        settings.is_some_and(|settings| settings.may_use_chunks)
    }

    /// Whether this is the first of several nodes.
    pub(crate) fn leads_gang(&self) -> bool {
        self.shim_input.assignment.node_rank == 0 && self.node_count() > 1
    }

    /// Records the last part that this node has captured. Without the record, late files of that
    /// checkpoint go unnoticed.
    pub(crate) fn record_captured_part(&self, part: &CapturedPart) {
        let record = serde_json::to_vec(part).unwrap_or_default();
        let _ = fs::write(self.shim_dir.join(CAPTURED_PART_FILE), record);
    }

    pub(crate) fn captured_part(&self) -> Option<CapturedPart> {
        serde_json::from_slice(&fs::read(self.shim_dir.join(CAPTURED_PART_FILE)).ok()?).ok()
    }

    /// When this node's shim accepted the checkpoint report of `step`. That time is earlier and
    /// more exact than the time of the report's commit. If the shim has accepted a later report
    /// since, returns the Unix epoch, so that all files count as newer than the report.
    pub(crate) fn report_accepted_at(&self, step: u64) -> Option<SystemTime> {
        let accepted_at = checkpoint_accepted_at(&self.shim_dir)?;
        let is_latest = read_checkpoint(&self.shim_dir)?.step == step;
        Some(if is_latest { accepted_at } else { SystemTime::UNIX_EPOCH })
    }

    /// The last new checkpoint that the shim has accepted, as a report from `node`.
    pub(crate) fn last_report(&self, node: NodeId) -> Option<ReportedCheckpoint> {
        // An empty `uri` stands for the checkpoint that the attempt resumed from.
        let report = read_checkpoint(&self.shim_dir).filter(|report| !report.uri.is_empty())?;
        let accepted_at = checkpoint_accepted_at(&self.shim_dir)?;
        Some(ReportedCheckpoint {
            path: report.uri,
            step: report.step,
            reporter: node,
            wall_ms: accepted_at.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_millis() as u64,
            absent_positions: Default::default(),
            snapshot: None,
        })
    }

    /// Finds the files that have changed since the last capture. Treats the attempt as successful,
    /// so that files which are named like a later checkpoint are included.
    pub(crate) async fn survey(&self) -> io::Result<Survey> {
        let bytes = fs::read(self.shim_dir.join(LAST_CAPTURE_FILE)).unwrap_or_default();
        let record: Option<(SystemTime, Option<(String, u64)>)> =
            serde_json::from_slice(&bytes).ok();
        let (since, checkpoint) = record.unwrap_or((SystemTime::UNIX_EPOCH, None));
        let scope =
            self.scope_of_save_directory(checkpoint.as_ref().map(|(path, step)| (&**path, *step)));
        let archive = None;
        self.run(&Request::Survey(Scope { has_succeeded: true, ..scope }, since), archive).await
    }

    /// Runs `yard checkpoint-archive` for a request, and returns its response. A capture writes to
    /// `archive`.
    pub(crate) async fn run<T: DeserializeOwned>(
        &self,
        request: &Request,
        archive: Option<&File>,
    ) -> io::Result<T> {
        let (executable, input) = (&self.agent_executable, &self.shim_input);
        ArchiveProcess::start(executable, input, request, archive).await?.response().await
    }

    /// Like [`CheckpointDirectory::run`], for a request about snapshots.
    pub(crate) async fn run_snapshot<T: DeserializeOwned>(
        &self,
        request: SnapshotRequest,
        archive: Option<&File>,
    ) -> io::Result<T> {
        self.run(&Request::Snapshot(self.shim_dir.clone(), request), archive).await
    }

    /// Reports a warning about checkpoints.
    pub(crate) fn warn(&self, message: &str) {
        self.report(&EventKind::Checkpoint.warning(message));
    }

    /// Reports a note about checkpoints.
    pub(crate) fn note(&self, message: &str) {
        self.report(&EventKind::Checkpoint.note(message));
    }

    /// Calls [`report_event`] for this attempt.
    pub(crate) fn report(&self, event: &NodeEvent) {
        report_event(&self.shim_input, &self.log_dir, event);
    }

    /// Prints a note that is soon outdated, and so is not recorded for `yard why`.
    pub(crate) fn print_progress(&self, message: &str) {
        print_event(&self.shim_input, &self.log_dir, &EventKind::Checkpoint.note(message));
    }

    fn scope(&self, on_node: &Path, in_job: &Path, checkpoint: Option<(&str, u64)>) -> Scope {
        Scope {
            directory: on_node.into(),
            job_directory: in_job.into(),
            format: self.format.clone(),
            checkpoint: checkpoint.map(|(path, step)| (path.into(), step)),
            restored_at: managed::restored_at(&self.shim_dir),
            has_succeeded: false,
            keep_count: self.keep_count,
            shim_dir: Some(self.shim_dir.clone()),
            position: self.shim_input.assignment.node_rank,
        }
    }
}

impl ArchiveProcess {
    /// Starts the program as the user of an assignment. The program receives `archive` as its
    /// stderr, because its stdout carries the response.
    pub(crate) async fn start(
        agent_executable: &Path,
        shim_input: &ShimInput,
        request: &Request,
        archive: Option<&File>,
    ) -> io::Result<ArchiveProcess> {
        let settings = &shim_input.settings;
        let login = shim_input.assignment.login.as_deref().unwrap_or_default();
        let account = encode_account_argument(login, &settings.dropped_groups);
        let mut command =
            Command::from(Subprogram::CheckpointArchive { account }.command(agent_executable));
        command.kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command
            .stderr(archive.map(File::try_clone).transpose()?.map_or(Stdio::null(), Stdio::from));
        let mut child = command.spawn()?;
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        child.stdin.as_mut().expect("its stdin is piped").write_all(&line).await?;
        Ok(ArchiveProcess(child))
    }

    /// Closes the program's input, and waits for its response.
    pub(crate) async fn response<T: DeserializeOwned>(self) -> io::Result<T> {
        let output = self.0.wait_with_output().await?;
        let response: Result<T, String> = serde_json::from_slice(&output.stdout).map_err(|_| {
            io::Error::other(format!("yard checkpoint-archive failed ({})", output.status))
        })?;
        response.map_err(io::Error::other)
    }
}

/// Records an event of an attempt for `yard why`, and prints it in the attempt's logs.
pub(crate) fn report_event(shim_input: &ShimInput, log_dir: &Path, event: &NodeEvent) {
    record_event(log_dir, event);
    print_event(shim_input, log_dir, event);
}

/// Writes an event to the stderr log of the gang's rank 0, where users look for it. Uses
/// `prepare.err` instead if this node has no such log, or the log cannot take a second writer.
fn print_event(shim_input: &ShimInput, log_dir: &Path, event: &NodeEvent) {
    // Without hole punching, a rank's log has segments, which allow only one writer.
    let rank_log = log_dir.join("0.err");
    // A rank's stderr log exists only once the rank has written to it.
    let has_rank = rank_log.exists() || log_dir.join("0.out").exists();
    let can_append = !shim_input.settings.lacks_hole_punching && has_rank;
    let path = if can_append { rank_log } else { log_dir.join("prepare.err") };
    let line = event.log_line();
    let _ = open_for_appending(&path).and_then(|mut file| file.write_all(line.as_bytes()));
}
