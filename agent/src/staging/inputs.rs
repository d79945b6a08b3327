//! Inputs that are outputs of other jobs: downloaded into the directory of the shim before there
//! is a shim, and removed with it.
//!
//! **Invariants.** Only the agent can enter the directory while it is written; the job's user gets
//! it in `yard_agent_shim::prepare`. The ranks start with a complete input, or not at all.

use super::input_source::{CallError, Coordinators, TaskOutput};
use super::{Context, Stage, Staged, Waiting};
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

    fn concerns(&self, launch: &LaunchSpec) -> bool {
        launch.inputs.iter().any(|input| input.job.is_some())
    }

    fn bring<'a>(&'a self, staged: &'a Staged) -> Waiting<'a, Result<(), PreflightFailure>> {
        let (context, home) = (staged.context.clone(), staged.home.clone());
        let (job, inputs) = (staged.orders.assignment.job, staged.launch.inputs.clone());
        Box::pin(async move {
            let (runtime, unwanted) = (tokio::runtime::Handle::current(), CancellationToken::new());
            let _guard = unwanted.clone().drop_guard();
            // On a thread of its own: the files are written with blocking calls.
            let work = move || {
                runtime.block_on(unwanted.run_until_cancelled(bring(&context, job, &inputs, &home)))
            };
            let done = tokio::task::spawn_blocking(work).await.ok().flatten();
            done.unwrap_or_else(|| Err(transient("the download was interrupted".into())))
        })
    }
}

async fn bring(
    context: &Context,
    job: JobId,
    inputs: &[InputSpec],
    home: &Path,
) -> Result<(), PreflightFailure> {
    let local = |error: io::Error| transient(format!("cannot store the job's inputs: {error}"));
    make_private(&home.join(JOB_INPUTS)).map_err(local)?;
    let (coordinators, mut notes) = (Coordinators::new(context), Vec::new());
    for input in inputs {
        let Some(producer) = input.job else { continue };
        let what = format!("inputs.{}: {} of job {producer}", input.id, input.path);
        let place = InputPlace { job_id: job.0, input: input.id.to_string(), ..Default::default() };
        let to = job_input_path(home, input);
        to.parent().map_or(Ok(()), make_readable).map_err(local)?;
        let source = Source { coordinators: &coordinators, path: output_and_path(&input.path).1 };
        match source.all_tasks(place, &to).await {
            Ok(report) => {
                notes.push(format!("{what}: downloaded {} files", report.files));
                notes.extend(report.notes.iter().take(LINES_MAX).map(|n| format!("{what}: {n}")));
            }
            Err(Problem::Absent(why)) if input.optional => {
                // Of the tasks of an array, some may have been downloaded.
                let _ = fs::remove_dir_all(&to);
                notes.push(format!("{what} is optional, and skipped: {why}"));
            }
            Err(Problem::Absent(why) | Problem::Incomplete(why)) => {
                let why = format!("{what} cannot be used: {why}");
                return Err(PreflightFailure { step: PrepareStep::Setup, why });
            }
            Err(Problem::Transient(why)) => {
                return Err(transient(format!("{what} cannot be downloaded: {why}")));
            }
        }
    }
    fs::write(home.join(JOB_INPUT_NOTES), notes.join("\n")).map_err(local)
}

/// A failure that another attempt, perhaps on another node, may not have.
fn transient(why: String) -> PreflightFailure {
    PreflightFailure { step: PrepareStep::Mount, why }
}

/// Why an input was not delivered.
enum Problem {
    /// It does not exist, or is empty.
    Absent(String),
    /// All or a part of it is lost, or may not be read.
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
    /// Downloads a single task to `to`, and each of several to `to/INDEX`.
    async fn all_tasks(&self, place: InputPlace, to: &Path) -> Result<Report, Problem> {
        let sources = self.coordinators.sources(&place).await?;
        let mut all = Report::default();
        if sources.tasks.is_empty() {
            all = self.task(place.clone(), sources.nodes, to, false).await?;
        } else {
            make_readable(to).map_err(|error| Problem::Transient(error.to_string()))?;
        }
        for task in sources.tasks {
            let place = InputPlace { task: Some(task), ..place.clone() };
            let one = async {
                let nodes = self.coordinators.sources(&place).await?.nodes;
                self.task(place.clone(), nodes, &to.join(task.to_string()), true).await
            };
            let named = |why: String| format!("task {task}: {why}");
            let report = one.await.map_err(|problem| match problem {
                Problem::Absent(why) => Problem::Absent(named(why)),
                Problem::Incomplete(why) => Problem::Incomplete(named(why)),
                Problem::Transient(why) => Problem::Transient(named(why)),
            })?;
            all.files += report.files;
            all.notes.extend(report.notes.into_iter().take(LINES_MAX).map(named));
        }
        Ok(all)
    }

    /// Downloads one task. With `is_directory`, a single file is stored within `to`.
    async fn task(
        &self,
        place: InputPlace,
        nodes: Vec<String>,
        to: &Path,
        is_directory: bool,
    ) -> Result<Report, Problem> {
        if nodes.is_empty() {
            return Err(Problem::Absent("it never ran on a node".into()));
        }
        let output = TaskOutput { coordinators: self.coordinators, place, nodes };
        // Every node has a directory for the output, so one that is not found has been lost.
        let root = locate(&output, "").await?;
        let found = match locate(&output, self.path).await {
            Err(DownloadError::NotFound(why)) if root.missing.is_empty() => {
                return Err(Problem::Absent(why));
            }
            found => found?,
        };
        let free = to.parent().map(|above| disk::free_beyond(above, DISK_RESERVE_PERCENT));
        let options = Options { for_job: true, bytes_max: free };
        if found.kind != Kind::Directory {
            let mut to = to.to_path_buf();
            if is_directory {
                make_readable(&to).map_err(|error| Problem::Transient(error.to_string()))?;
                to.push(Path::new(self.path).file_name().unwrap_or_default());
            }
            download_file(&output, &found, &to, options).await?;
            return Ok(Report { files: 1, ..Report::default() });
        }
        let report = download(&output, &found, to, options).await?;
        match report.missing.len() {
            0 if report.files == 0 => Err(Problem::Absent("it is empty".into())),
            0 => Ok(report),
            count => {
                let named = report.missing[..count.min(LINES_MAX)].join("; ");
                let more = if count > LINES_MAX { "; and more" } else { "" };
                Err(Problem::Incomplete(format!("it is incomplete; missing: {named}{more}")))
            }
        }
    }
}

/// Makes the directory of all inputs. After a restart of the agent it may exist already.
fn make_private(path: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    match path.symlink_metadata()?.uid() == geteuid().as_raw() {
        true => Ok(()),
        false => Err(io::Error::other("the directory already belongs to the job")),
    }
}

fn make_readable(path: &Path) -> io::Result<()> {
    match fs::create_dir(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => fs::set_permissions(path, Permissions::from_mode(0o755)),
    }
}
