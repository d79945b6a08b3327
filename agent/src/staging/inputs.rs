//! The stage that downloads inputs that are outputs of other jobs. They are stored in the shim's
//! directory before the shim starts, and removed with it.
//!
//! **Invariants.** Only the agent can enter the directory while it is written; the job's user gets
//! it in `yard_agent_shim::prepare`. The ranks start with a complete input, or not at all.

use super::input_source::{CallError, Coordinators, TaskOutput};
use super::{Context, Stage, StageFuture, StagedAssignment};
use crate::driver::PreflightFailure;
use nix::unistd::geteuid;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;
use yard_agent_base::disk;
use yard_agent_base::shim_dir::{JOB_INPUT_NOTES, JOB_INPUTS};
use yard_agent_data::inputs::job_input_path;
use yard_common::cause::PrepareStep;
use yard_common::id::JobId;
use yard_common::limits::DISK_RESERVE_PERCENT;
use yard_common::spec::producer::output_and_path;
use yard_core::launch::{InputSpec, LaunchSpec};
use yard_proto::internal::InputPlace;
use yard_runtime::download::{
    DownloadError, Kind, Options, RemoteError, Report, download, download_file, locate,
};
use yard_runtime::shutdown::CancellationToken;

/// Missing files that a failure names, and notes that are logged for one input.
const LINES_MAX: usize = 10;

pub(super) struct Inputs;

impl Stage for Inputs {
    fn name(&self) -> &'static str {
        "outputs of other jobs"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        launch.inputs.iter().any(|input| input.job.is_some())
    }

    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), PreflightFailure>> {
        let context = staged.context.clone();
        let shim_path = staged.shim_path.clone();
        let job = staged.orders.assignment.job;
        let inputs = staged.launch.inputs.clone();
        Box::pin(async move {
            let runtime = tokio::runtime::Handle::current();
            let cancel = CancellationToken::new();
            let _guard = cancel.clone().drop_guard();
            // Use a blocking thread, because the files are written with blocking calls.
            let work = move || {
                runtime.block_on(
                    cancel.run_until_cancelled(download_inputs(&context, job, &inputs, &shim_path)),
                )
            };
            let result = tokio::task::spawn_blocking(work).await.ok().flatten();
            result.unwrap_or_else(|| Err(transient("the download was interrupted".into())))
        })
    }
}

async fn download_inputs(
    context: &Context,
    job: JobId,
    inputs: &[InputSpec],
    shim_path: &Path,
) -> Result<(), PreflightFailure> {
    let storage_error =
        |error: io::Error| transient(format!("cannot store the job's inputs: {error}"));
    make_private(&shim_path.join(JOB_INPUTS)).map_err(storage_error)?;
    let coordinators = Coordinators::new(context);
    let mut notes = Vec::new();
    for input in inputs {
        let Some(producer) = input.job else { continue };
        let label = format!("inputs.{}: {} of job {producer}", input.id, input.path);
        let place = InputPlace { job_id: job.0, input: input.id.to_string(), ..Default::default() };
        let destination = job_input_path(shim_path, input);
        destination.parent().map_or(Ok(()), make_readable).map_err(storage_error)?;
        let source = Source { coordinators: &coordinators, path: output_and_path(&input.path).1 };
        match source.all_tasks(place, &destination).await {
            Ok(report) => {
                notes.push(format!("{label}: downloaded {} files", report.files));
                notes.extend(
                    report.notes.iter().take(LINES_MAX).map(|note| format!("{label}: {note}")),
                );
            }
            Err(Problem::Absent(why)) if input.optional => {
                // For an array job, some tasks may already have been downloaded.
                let _ = fs::remove_dir_all(&destination);
                notes.push(format!("{label} is optional, and skipped: {why}"));
            }
            Err(Problem::Absent(why) | Problem::Incomplete(why)) => {
                let why = format!("{label} cannot be used: {why}");
                return Err(PreflightFailure { step: PrepareStep::Setup, why });
            }
            Err(Problem::Transient(why)) => {
                return Err(transient(format!("{label} cannot be downloaded: {why}")));
            }
        }
    }
    fs::write(shim_path.join(JOB_INPUT_NOTES), notes.join("\n")).map_err(storage_error)
}

/// A failure that another attempt, perhaps on another node, may not have.
fn transient(why: String) -> PreflightFailure {
    PreflightFailure { step: PrepareStep::Mount, why }
}

/// Why an input was not delivered.
enum Problem {
    /// It does not exist, or is empty.
    Absent(String),
    /// All or part of it is lost, or access is denied.
    Incomplete(String),
    /// The cluster or this node failed.
    Transient(String),
}

impl From<DownloadError<CallError>> for Problem {
    fn from(error: DownloadError<CallError>) -> Problem {
        match error {
            DownloadError::Remote(error) => error.into(),
            DownloadError::NotFound(why)
            | DownloadError::NotAllowed(why)
            | DownloadError::TooMany(why) => Problem::Incomplete(why),
            DownloadError::NoSpace(why) => Problem::Transient(why),
            DownloadError::Local(path, error) => {
                Problem::Transient(format!("cannot write {}: {error}", path.display()))
            }
        }
    }
}

impl From<CallError> for Problem {
    fn from(error: CallError) -> Problem {
        match error.cause().to_string() {
            why if error.is_unreachable() => Problem::Transient(why),
            why => Problem::Incomplete(why),
        }
    }
}

/// A path below an output of the producer.
struct Source<'a> {
    coordinators: &'a Coordinators<'a>,
    path: &'a str,
}

impl Source<'_> {
    /// Downloads the output of a single task to `destination`, or those of an array to
    /// `destination/INDEX`.
    async fn all_tasks(&self, place: InputPlace, destination: &Path) -> Result<Report, Problem> {
        let sources = self.coordinators.sources(&place).await?;
        let mut total = Report::default();
        if sources.tasks.is_empty() {
            total = self.task(place.clone(), sources.nodes, destination, false).await?;
        } else {
            make_readable(destination).map_err(|error| Problem::Transient(error.to_string()))?;
        }
        for task in sources.tasks {
            let place = InputPlace { task: Some(task), ..place.clone() };
            let task_download = async {
                let nodes = self.coordinators.sources(&place).await?.nodes;
                self.task(place.clone(), nodes, &destination.join(task.to_string()), true).await
            };
            let with_task = |why: String| format!("task {task}: {why}");
            let report = task_download.await.map_err(|problem| match problem {
                Problem::Absent(why) => Problem::Absent(with_task(why)),
                Problem::Incomplete(why) => Problem::Incomplete(with_task(why)),
                Problem::Transient(why) => Problem::Transient(with_task(why)),
            })?;
            total.files += report.files;
            total.notes.extend(report.notes.into_iter().take(LINES_MAX).map(with_task));
        }
        Ok(total)
    }

    /// Downloads one task's output. With `is_directory`, a single file is stored inside
    /// `destination`.
    async fn task(
        &self,
        place: InputPlace,
        nodes: Vec<String>,
        destination: &Path,
        is_directory: bool,
    ) -> Result<Report, Problem> {
        if nodes.is_empty() {
            return Err(Problem::Absent("it never ran on a node".into()));
        }
        let output = TaskOutput { coordinators: self.coordinators, place, nodes };
        // Every node has a directory for the output, so one that is not found has been lost.
        let root = locate(&output, "").await?;
        let entry = match locate(&output, self.path).await {
            Err(DownloadError::NotFound(why)) if root.missing.is_empty() => {
                return Err(Problem::Absent(why));
            }
            entry => entry?,
        };
        let free = destination
            .parent()
            .map(|parent| disk::free_above_reserve(parent, DISK_RESERVE_PERCENT));
        let options = Options { for_job: true, bytes_max: free };
        if entry.kind != Kind::Directory {
            let mut destination = destination.to_path_buf();
            if is_directory {
                make_readable(&destination)
                    .map_err(|error| Problem::Transient(error.to_string()))?;
                destination.push(Path::new(self.path).file_name().unwrap_or_default());
            }
            download_file(&output, &entry, &destination, options).await?;
            return Ok(Report { files: 1, ..Report::default() });
        }
        let report = download(&output, &entry, destination, options).await?;
        match report.missing.len() {
            0 if report.files == 0 => Err(Problem::Absent("it is empty".into())),
            0 => Ok(report),
            count => {
                let missing = report.missing[..count.min(LINES_MAX)].join("; ");
                let suffix = if count > LINES_MAX { "; and more" } else { "" };
                Err(Problem::Incomplete(format!("it is incomplete; missing: {missing}{suffix}")))
            }
        }
    }
}

/// Creates the parent directory of all inputs. After an agent restart, it may already exist.
fn make_private(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    if path.symlink_metadata()?.uid() == geteuid().as_raw() {
        Ok(())
    } else {
        Err(io::Error::other("the directory already belongs to the job"))
    }
}

fn make_readable(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => fs::set_permissions(path, Permissions::from_mode(0o755)),
    }
}
