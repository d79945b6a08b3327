//! The stage that downloads those inputs of a job that are named data or outputs of other jobs. The
//! job's copy is stored in the shim's directory before the shim starts, and is removed with it.
//!
//! **Invariants.** Only the agent can enter the directory during the download;
//! `yard_agent_shim::prepare` later gives it to the job's user. The ranks start with a complete
//! input, or not at all.

use super::input_source::TaskOutput;
use super::input_tree::InputTree;
use super::progress::renewing_timeout;
use super::{Stage, StageContext, StageFuture, StagedAssignment};
use crate::checkpoints::download::Progress;
use crate::driver::StartFailure;
use crate::trees::{CallError, Coordinators, NodeTrees, Tree};
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use nix::unistd::geteuid;
use std::cell::Cell;
use std::collections::HashMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use yard_agent_base::disk;
use yard_agent_base::shim_dir::{JOB_INPUT_NOTES_FILE, JOB_INPUTS_DIR};
use yard_agent_data::inputs::job_input_path;
use yard_agent_shim::launch::ShimInput;
use yard_common::cause::PrepareStep;
use yard_common::limits::DISK_RESERVE_PERCENT;
use yard_common::spec::producer::split_output_and_path;
use yard_core::launch::{InputSpec, LaunchSpec};
use yard_proto::internal::{InputLocation, InputSources};
use yard_runtime::download::{
    DownloadError, DownloadOptions, DownloadReport, RemoteEntryKind, RemoteError, download,
    download_file, locate,
};
use yard_runtime::shutdown::CancellationToken;

/// The limit on the missing files that a failure message lists, and on the notes that are logged
/// for one input.
const LISTED_ITEMS_MAX: usize = 10;
/// How many trees of a task's nodes are opened concurrently.
const CONCURRENT_TREES_MAX: usize = 16;

pub(super) struct InputsStage;

impl Stage for InputsStage {
    fn name(&self) -> &'static str {
        "inputs"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        launch.inputs.iter().any(InputSpec::is_fetched)
    }

    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), StartFailure>> {
        let context = staged.context.clone();
        let shim_dir = staged.shim_dir.clone();
        let shim_input = staged.shim_input.clone();
        let inputs = staged.launch.inputs.clone();
        Box::pin(async move {
            let runtime = tokio::runtime::Handle::current();
            let cancel = CancellationToken::new();
            let _cancel_on_drop = cancel.clone().drop_guard();
            let progress = context.checkpoints.track_download(shim_input.id, self.name());
            let own_progress = Arc::clone(&progress);
            // Use a blocking thread, because the files are written with blocking calls.
            let download_all = move || {
                let download =
                    download_inputs(&context, &shim_input, &inputs, &shim_dir, &own_progress);
                runtime.block_on(cancel.run_until_cancelled(download))
            };
            let download = tokio::task::spawn_blocking(download_all);
            let result = renewing_timeout(staged, &progress, download).await.ok().flatten();
            result.unwrap_or_else(|| Err(transient_failure("the download was interrupted".into())))
        })
    }
}

async fn download_inputs(
    context: &StageContext,
    shim_input: &ShimInput,
    inputs: &[InputSpec],
    shim_dir: &Path,
    progress: &Progress,
) -> Result<(), StartFailure> {
    let job = shim_input.assignment.job;
    let storage_error =
        |error: io::Error| transient_failure(format!("cannot store the job's inputs: {error}"));
    create_private_directory(&shim_dir.join(JOB_INPUTS_DIR)).map_err(storage_error)?;
    let (node_trees, coordinators) = (&context.session.trees, &Coordinators::new(&context.cluster));
    let mut notes = Vec::new();
    for input in inputs {
        let label = match (input.producer_job, input.data_version) {
            (Some(producer), _) => format!("inputs.{}: {} of job {producer}", input.id, input.path),
            (None, Some(version)) => {
                format!("inputs.{}: {}, version {version}", input.id, input.path)
            }
            (None, None) => continue,
        };
        let location =
            InputLocation { job_id: job.0, input: input.id.to_string(), ..Default::default() };
        let destination = job_input_path(shim_dir, input);
        destination.parent().map_or(Ok(()), create_readable_directory).map_err(storage_error)?;
        let (_output_name, path_in_output) = split_output_and_path(&input.path);
        let source = OutputPath { node_trees, coordinators, progress, path: path_in_output };
        match source.download_all_tasks(location, &destination).await {
            Ok(report) => {
                notes.push(format!("{label}: downloaded {} files", report.files));
                notes.extend(
                    report
                        .notes
                        .iter()
                        .take(LISTED_ITEMS_MAX)
                        .map(|note| format!("{label}: {note}")),
                );
            }
            Err(InputProblem::Absent(reason)) if input.is_optional => {
                // For an array job, some tasks may already have been downloaded.
                let _ = fs::remove_dir_all(&destination);
                notes.push(format!("{label} is optional, and skipped: {reason}"));
            }
            Err(InputProblem::Absent(reason) | InputProblem::Unusable(reason)) => {
                let reason = format!("{label} cannot be used: {reason}");
                // Reported as `Setup`, because a failure of that step counts as the job's fault.
                return Err(StartFailure { step: PrepareStep::Setup, reason });
            }
            Err(InputProblem::Transient(reason)) => {
                return Err(transient_failure(format!("{label} cannot be downloaded: {reason}")));
            }
        }
    }
    fs::write(shim_dir.join(JOB_INPUT_NOTES_FILE), notes.join("\n")).map_err(storage_error)
}

/// A failure that a retry, perhaps on another node, may avoid.
fn transient_failure(reason: String) -> StartFailure {
    // Reported as `Mount`, because a failure of that step is retried and is not the job's fault.
    StartFailure { step: PrepareStep::Mount, reason }
}

/// Why an input was not downloaded.
enum InputProblem {
    /// The producing task did not write the input, or left it empty.
    Absent(String),
    /// All or part of the input is lost, access is denied, or it has too many files.
    Unusable(String),
    /// The cluster or this node failed.
    Transient(String),
}

impl From<DownloadError<CallError>> for InputProblem {
    fn from(error: DownloadError<CallError>) -> InputProblem {
        match error {
            DownloadError::Remote(error) => error.into(),
            // `download_task` detects `Absent` itself. Other missing files are lost or unreadable.
            DownloadError::NotFound(reason)
            | DownloadError::NotAllowed(reason)
            | DownloadError::TooMany(reason) => InputProblem::Unusable(reason),
            DownloadError::NoSpace(reason) => InputProblem::Transient(reason),
            DownloadError::Local(path, error) => {
                InputProblem::Transient(format!("cannot write {}: {error}", path.display()))
            }
        }
    }
}

impl From<CallError> for InputProblem {
    fn from(error: CallError) -> InputProblem {
        match error.cause().to_string() {
            reason if error.is_unreachable() => InputProblem::Transient(reason),
            reason => InputProblem::Unusable(reason),
        }
    }
}

/// A path below an output of the producing job, or in named data.
struct OutputPath<'a> {
    node_trees: &'a Arc<NodeTrees>,
    coordinators: &'a Arc<Coordinators>,
    progress: &'a Progress,
    path: &'a str,
}

impl OutputPath<'_> {
    /// Downloads the output of a single task to `destination`, or those of an array to
    /// `destination/INDEX`.
    async fn download_all_tasks(
        &self,
        location: InputLocation,
        destination: &Path,
    ) -> Result<DownloadReport, InputProblem> {
        let sources = self.coordinators.client.describe_input(&location).await?;
        let mut total_report = DownloadReport::default();
        let is_array = !sources.tasks.is_empty();
        if is_array {
            create_readable_directory(destination)
                .map_err(|error| InputProblem::Transient(error.to_string()))?;
        } else {
            let is_destination_always_directory = false;
            total_report = self
                .download_task(
                    location.clone(),
                    sources.nodes,
                    destination,
                    is_destination_always_directory,
                )
                .await?;
            total_report.notes.extend(sources.notes);
        }
        for task in sources.tasks {
            let location = InputLocation { task: Some(task), ..location.clone() };
            let task_download = async {
                let InputSources { nodes, notes, .. } =
                    self.coordinators.client.describe_input(&location).await?;
                total_report.notes.extend(notes.iter().map(|note| format!("task {task}: {note}")));
                let task_dir = destination.join(task.to_string());
                let is_destination_always_directory = true;
                self.download_task(
                    location.clone(),
                    nodes,
                    &task_dir,
                    is_destination_always_directory,
                )
                .await
            };
            let prefix_with_task = |reason: String| format!("task {task}: {reason}");
            let report = task_download.await.map_err(|problem| match problem {
                InputProblem::Absent(reason) => InputProblem::Absent(prefix_with_task(reason)),
                InputProblem::Unusable(reason) => InputProblem::Unusable(prefix_with_task(reason)),
                InputProblem::Transient(reason) => {
                    InputProblem::Transient(prefix_with_task(reason))
                }
            })?;
            total_report.files += report.files;
            total_report
                .notes
                .extend(report.notes.into_iter().take(LISTED_ITEMS_MAX).map(prefix_with_task));
        }
        Ok(total_report)
    }

    /// Downloads one task's output. If that is a single file, it is stored as `destination`, or
    /// inside it if `is_destination_always_directory` is set.
    async fn download_task(
        &self,
        location: InputLocation,
        nodes: Vec<String>,
        destination: &Path,
        is_destination_always_directory: bool,
    ) -> Result<DownloadReport, InputProblem> {
        if nodes.is_empty() {
            return Err(InputProblem::Absent("it never ran on a node".into()));
        }
        let trees = self.locate_trees(&location, &nodes).await?;
        let trees = self.open_trees(&trees).await?;
        let trees = trees.iter().map(|tree| Cell::new(tree.as_ref())).collect();
        let OutputPath { coordinators, progress, .. } = *self;
        let earlier_bytes = progress.done_bytes.load(Ordering::Relaxed);
        let output = TaskOutput { coordinators, location, nodes, trees, progress, earlier_bytes };
        // Look up the output's root directory first. Every node creates that directory, so if it is
        // not found, the output is lost (`Unusable`) rather than `Absent`.
        let root_path = "";
        let root = locate(&output, root_path).await?;
        let are_all_nodes_readable = root.missing.is_empty();
        let entry = match locate(&output, self.path).await {
            Err(DownloadError::NotFound(reason)) if are_all_nodes_readable => {
                return Err(InputProblem::Absent(reason));
            }
            entry => entry?,
        };
        let free_bytes = destination
            .parent()
            .map(|parent| disk::free_bytes_above_reserve(parent, DISK_RESERVE_PERCENT));
        let options = DownloadOptions { is_job_input: true, free_bytes, skips_flush: true };
        if entry.kind != RemoteEntryKind::Directory {
            let mut destination = destination.to_path_buf();
            if is_destination_always_directory {
                create_readable_directory(&destination)
                    .map_err(|error| InputProblem::Transient(error.to_string()))?;
                destination.push(Path::new(self.path).file_name().unwrap_or_default());
            }
            download_file(&output, &entry, &destination, options).await?;
            return Ok(DownloadReport { files: 1, ..DownloadReport::default() });
        }
        let report = download(&output, &entry, destination, options).await?;
        match report.missing.len() {
            0 if report.files == 0 => Err(InputProblem::Absent("it is empty".into())),
            0 => Ok(report),
            missing_count => {
                let missing_files =
                    report.missing[..missing_count.min(LISTED_ITEMS_MAX)].join("; ");
                let suffix = if missing_count > LISTED_ITEMS_MAX { "; and more" } else { "" };
                Err(InputProblem::Unusable(format!(
                    "it is incomplete; missing: {missing_files}{suffix}"
                )))
            }
        }
    }

    /// The stored tree of each node, if it has one.
    async fn locate_trees(
        &self,
        location: &InputLocation,
        nodes: &[String],
    ) -> Result<Vec<Option<Arc<Tree>>>, CallError> {
        let locate_tree = |node: &String| {
            let location = InputLocation { node: node.clone(), ..location.clone() };
            Tree::locate(self.node_trees, self.coordinators, location, self.path).map(none_if_lost)
        };
        stream::iter(nodes).map(locate_tree).buffered(CONCURRENT_TREES_MAX).try_collect().await
    }

    /// Downloads the manifests of `trees`, and prepares the disk for their files.
    async fn open_trees<'a>(
        &'a self,
        trees: &'a [Option<Arc<Tree>>],
    ) -> Result<Vec<Option<InputTree<'a>>>, CallError> {
        let open = |tree: &'a Option<Arc<Tree>>| async move {
            let Some(tree) = tree else { return Ok(None) };
            none_if_lost(InputTree::open(tree).await)
        };
        let opened: Vec<_> =
            stream::iter(trees).map(open).buffered(CONCURRENT_TREES_MAX).try_collect().await?;
        // A file that several nodes have is mostly the same, and is stored once.
        let files = opened.iter().flatten().flat_map(|tree| tree.files_below(self.path));
        let lens: HashMap<&[u8], u64> = files.collect();
        let needed_bytes = lens.into_values().fold(0, u64::saturating_add);
        Tree::make_space(&Vec::from_iter(trees.iter().flatten()), needed_bytes);
        Ok(opened)
    }
}

/// Without a tree, the files are read by their paths. That also reports a permanent error.
fn none_if_lost<T>(result: Result<Option<T>, CallError>) -> Result<Option<T>, CallError> {
    result.or_else(|error| if error.is_unreachable() { Err(error) } else { Ok(None) })
}

/// Creates a directory that only the agent can enter. After an agent restart it may already exist,
/// which is an error if it has been given to the job's user.
fn create_private_directory(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    if path.symlink_metadata()?.uid() == geteuid().as_raw() {
        Ok(())
    } else {
        Err(io::Error::other("the directory already belongs to the job"))
    }
}

/// Creates a directory unless it exists, and makes it readable by all users.
fn create_readable_directory(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => fs::set_permissions(path, Permissions::from_mode(0o755)),
    }
}
