//! An assignment's directory for managed checkpoints. The job saves to its *save directory*, and
//! resumes from its *restore directory*. The job owns these directories, so the agent accesses them
//! only through `yard checkpoint-archive`, which runs as the job's user.

use super::adoption;
use serde::de::DeserializeOwned;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use yard_agent_base::account::encode_account_argument;
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::{
    CAPTURE_STATE_DIR, CAPTURED_PART_FILE, LAST_SAVE_FILE, MANAGED_CHECKPOINT_DIR, SHIM_INPUT_FILE,
    SNAPSHOT_PLAN_FILE,
};
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::task_files::{open_for_appending, record_event};
use yard_agent_shim::checkpoints::program::Request;
use yard_agent_shim::checkpoints::{
    CaptureInput, CaptureOutcome, Directories, Plan, Report, name_of,
};
use yard_agent_shim::launch::ShimInput;
use yard_agent_shim::shim::{checkpoint_accepted_at, read_checkpoint};
use yard_common::id::NodeId;
use yard_common::node_event::{EventKind, NodeEvent};
use yard_core::agent::AssignmentId;
use yard_core::checkpoints::{CaptureRequest, ReportedCheckpoint, SharedArchive};
use yard_core::launch::CheckpointSettings;
use yard_runtime::digest::Hash;
use yard_runtime::files::write_durably;

/// The checkpoint directory of one assignment. With `checkpoint.mode: published`, the save and
/// restore directories are subdirectories of it. Otherwise all three are the same directory.
pub(crate) struct CheckpointDirectory {
    shim_input: ShimInput,
    shim_dir: PathBuf,
    /// The first entry of `checkpoint.path`, as a path in a snapshot; `None` without snapshots.
    pub(crate) first_snapshot_name: Option<String>,
    log_dir: PathBuf,
    agent_executable: PathBuf,
    /// The job's `checkpoint.format`.
    pub(crate) format: Option<Box<str>>,
    /// The save and restore directories, at their paths on the node.
    pub(crate) on_node: Directories,
}

impl CheckpointDirectory {
    /// Finds the directory of an assignment. Fails if the assignment is gone, and with
    /// `InvalidData` while the agent is still writing its details.
    pub(crate) fn of(paths: &Paths, id: AssignmentId, agent_executable: &Path) -> io::Result<Self> {
        let bytes = fs::read(paths.shim_dir(id).join(SHIM_INPUT_FILE))?;
        let shim_input = ShimInput::from_bytes(&bytes)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        CheckpointDirectory::with_input(paths, shim_input, agent_executable)
    }

    fn with_input(
        paths: &Paths,
        shim_input: ShimInput,
        agent_executable: &Path,
    ) -> io::Result<Self> {
        let shim_dir = paths.shim_dir(shim_input.id);
        let launch = shim_input.assignment.launch.as_ref();
        let settings = launch.and_then(|launch| launch.checkpoint.as_ref());
        let (settings, (task, attempt)) = settings
            .zip(shim_input.chain.tasks().next())
            .ok_or_else(|| io::Error::other("the assignment has no checkpoints"))?;
        let on_node = Directories::below(&Directories::root_on_node(&shim_dir), settings, attempt);
        if settings.snapshots.is_none() {
            let in_job = Directories::below(Path::new(&*settings.dir), settings, attempt);
            let (roots, format) = (on_node.roots(&in_job), settings.format.clone());
            let plan = Plan { roots, format, ..plan_of_gang(&shim_input) };
            adoption::adopt_reporting_assignment(&shim_dir, plan)?;
        }
        Ok(CheckpointDirectory {
            log_dir: paths.attempt_logs(shim_input.assignment.job, task, attempt),
            agent_executable: agent_executable.into(),
            format: settings.format.clone(),

            first_snapshot_name: settings
                .snapshots
                .as_ref()
                .and_then(|snapshots| snapshots.paths.first())
                .map(|path| name_of(path)),
            on_node,
            shim_dir,
            shim_input,
        })
    }

    /// Gives snapshots of its working directory to an assignment that has started without
    /// checkpoints. Does nothing until its ranks run.
    pub(crate) fn protect(
        paths: &Paths,
        id: AssignmentId,
        agent_executable: &Path,
    ) -> io::Result<()> {
        let path = paths.shim_dir(id).join(SHIM_INPUT_FILE);
        let mut shim_input = ShimInput::from_bytes(&fs::read(&path)?).map_err(io::Error::other)?;
        let Plan { position, node_count, .. } = plan_of_gang(&shim_input);
        let launch = shim_input.assignment.launch.as_mut().filter(|it| it.checkpoint.is_none());
        let Some(launch) = launch else { return Ok(()) };
        let Some(plan) = adoption::plan_of_workdir(&paths.shim_dir(id), launch) else {
            return Ok(());
        };
        launch.checkpoint = Some(CheckpointSettings::of_working_directory());
        let bytes = shim_input.to_bytes();
        let directory = CheckpointDirectory::with_input(paths, shim_input, agent_executable)?;
        directory.create()?;
        directory.note("the job is protected from now on, whatever an earlier warning says");
        Plan { position, node_count, ..plan }.write(&paths.shim_dir(id))?;
        // The shim has read the file already. The stages that follow the exit read it again.
        write_durably(&path, &bytes, 0o600).map_err(io::Error::other)
    }

    /// Creates the directory unless an earlier agent did, and makes the job's user its owner.
    pub(crate) fn create(&self) -> io::Result<()> {
        // Check here that jobs may run as this account. The shim does so too, but only later, and
        // `yard checkpoint-archive` may switch to the account before that.
        let account = self.shim_input.resolve_account().map_err(io::Error::other)?;
        let state_directory = self.first_snapshot_name.is_none().then_some(CAPTURE_STATE_DIR);
        for name in [MANAGED_CHECKPOINT_DIR].into_iter().chain(state_directory) {
            let path = self.shim_dir.join(name);
            DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
            account.chown(&path).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Whether scans may find anything. Before its first capture, a job that reports has no late
    /// files, and only a gang may need a warning.
    pub(crate) fn needs_scans(&self) -> bool {
        let is_early = self.first_snapshot_name.is_some() || self.node_count() > 1;
        self.shim_dir.join(if is_early { SNAPSHOT_PLAN_FILE } else { CAPTURED_PART_FILE }).exists()
    }

    pub(crate) fn assignment(&self) -> AssignmentId {
        self.shim_input.id
    }

    /// Records the step of a reported checkpoint that this node has captured, and its archive
    /// unless that is empty. Without the record, late files go unnoticed.
    pub(crate) fn record_captured_part(&self, step: u64, hash: Option<Hash>) {
        // Only a format leaves it open when the other ranks finish, and so repeats captures.
        let part = hash.filter(|_| self.format.is_some()).map(|hash| (step, hash));
        let record = serde_json::to_vec(&part).unwrap_or_default();
        let _ = fs::write(self.shim_dir.join(CAPTURED_PART_FILE), record);
    }

    pub(crate) fn captured_part(&self) -> Option<(u64, Hash)> {
        serde_json::from_slice(&fs::read(self.shim_dir.join(CAPTURED_PART_FILE)).ok()?).ok()
    }

    /// The number of nodes of the attempt.
    pub(crate) fn node_count(&self) -> usize {
        self.shim_input.assignment.nodes.len()
    }

    /// Records a save in `checkpoint.path`, which hang detection counts as progress.
    pub(crate) fn record_save(&self) {
        let file = File::create(self.shim_dir.join(LAST_SAVE_FILE));
        let _ = file.and_then(|file| file.set_modified(SystemTime::now()));
    }

    /// When this node's shim accepted the checkpoint report of `step`. That time is earlier and
    /// more exact than the time of the report's commit. If the shim has accepted a later report
    /// since, returns the Unix epoch, so that all files count as newer than the report.
    fn report_accepted_at(&self, step: u64) -> Option<SystemTime> {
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

    /// The input for a requested capture, with no archives to reuse and no files to borrow.
    pub(crate) fn capture_input(&self, request: &CaptureRequest) -> CaptureInput {
        let report = request.report.as_ref().filter(|report| report.snapshot.is_none());
        let report = report.map(|report| {
            // The reporting node knows when its shim accepted the report. The others know only the
            // later time of its commit, which is rounded up, since the times of files are finer.
            let committed_at = SystemTime::UNIX_EPOCH + Duration::from_millis(report.wall_ms + 1);
            let accepted_at = self.report_accepted_at(report.step).filter(|_| request.is_reporter);
            Report {
                path: report.path.to_string(),
                step: report.step,
                is_reporter: request.is_reporter,
                reported_at: accepted_at.unwrap_or(committed_at),
            }
        });
        CaptureInput {
            report,
            has_succeeded: request.has_succeeded,
            obsolete_directories: request.obsolete_directories.clone().unwrap_or_default(),
            kept_steps: request.kept_steps.clone().unwrap_or_default(),
            shared_count_max: SharedArchive::count_max(self.node_count()),
            ..CaptureInput::default()
        }
    }

    /// Tries once to write a part to the directory `archives`. The helper checks the free space,
    /// since only that process can see the size of the files.
    pub(crate) async fn capture(
        &self,
        input: CaptureInput,
        archives: &File,
    ) -> io::Result<CaptureOutcome> {
        let response: Vec<u8> = self.run(&Request::Capture(input), Some(archives)).await?;
        minicbor::decode(&response).map_err(io::Error::other)
    }

    /// Runs `yard checkpoint-archive` for a request, and returns its response. A capture writes to
    /// `archive`.
    pub(crate) async fn run<T: DeserializeOwned>(
        &self,
        request: &Request,
        archive: Option<&File>,
    ) -> io::Result<T> {
        run_archive_program(
            (&self.agent_executable, &self.shim_dir),
            &self.shim_input,
            request,
            archive,
        )
        .await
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
}

/// Runs `yard checkpoint-archive` as the user of an assignment. The program receives `archive` as
/// its stderr, because its stdout carries the response. It is killed if the future is dropped.
pub(crate) async fn run_archive_program<T: DeserializeOwned>(
    (agent_executable, shim_dir): (&Path, &Path),
    shim_input: &ShimInput,
    request: &Request,
    archive: Option<&File>,
) -> io::Result<T> {
    let login = shim_input.assignment.login.as_deref().unwrap_or_default();
    let account = encode_account_argument(login, &shim_input.settings.dropped_groups);
    let mut command =
        Command::from(Subprogram::CheckpointArchive { account }.command(agent_executable));
    command.kill_on_drop(true).stdin(Stdio::piped()).stdout(Stdio::piped());
    command.stderr(archive.map(File::try_clone).transpose()?.map_or(Stdio::null(), Stdio::from));
    let mut child = command.spawn()?;
    let mut line = serde_json::to_vec(&(shim_dir, request))?;
    line.push(b'\n');
    child.stdin.as_mut().expect("its stdin is piped").write_all(&line).await?;
    let output = child.wait_with_output().await?;
    let response: Result<T, String> = serde_json::from_slice(&output.stdout).map_err(|_| {
        io::Error::other(format!("yard checkpoint-archive failed ({})", output.status))
    })?;
    response.map_err(io::Error::other)
}

fn plan_of_gang(ShimInput { assignment, .. }: &ShimInput) -> Plan {
    let node_count = assignment.nodes.len() as u32;
    Plan { position: assignment.node_rank, node_count, ..Plan::default() }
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
