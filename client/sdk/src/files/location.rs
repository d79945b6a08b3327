//! The locations of remote files, such as `812:model/a` and `mount:sets/imagenet`. The API's form
//! of a location is [`v1::FilePlace`].
//!
//! The text before the colon is a job selector, or `mount` for a volume. So in the form with a
//! colon, a job that is named `mount` must be selected by its id.

use super::batch_results::select_results_task;
use super::checkpoint::is_checkpoint;
use super::output_path::{self, OutputPath};
use super::remote::{RemoteFiles, TaskFiles};
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use crate::notice::Notice;
use crate::select::{SelectedJob, resolve_one};
use crate::tasks;
use yard_common::checkpoint_name::CheckpointName;
use yard_common::name::is_name;
use yard_common::spec::JobSpec;
use yard_common::spec::producer::split_job_and_path;
use yard_common::spec::text::Ident;
use yard_proto::v1;

/// The text before the colon in the path of a volume.
const VOLUME_PREFIX: &str = "mount";
/// The directory name that refers to a job's uploaded code, unless the job has an output of this
/// name.
pub const CODE_DIRECTORY_NAME: &str = "code";

/// Narrows a [`FileLocation`] to an attempt, a node or a workspace.
#[derive(Clone, Debug, Default)]
pub struct FileScope {
    /// The attempt; by default the last.
    pub attempt: Option<u32>,
    /// The only node to use; by default all nodes of the attempt.
    pub node: Option<String>,
    /// The workspace of a volume; if empty, the user's [default](Cluster::workspace).
    pub workspace: String,
}

/// The location of a file or directory in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileLocation {
    /// Files of a job.
    Job {
        /// The job's selector, such as `812` or `last`.
        job: String,
        /// A path that begins with the name of an output, `checkpoint`, `code`, `logs` or
        /// `scratch`.
        path: String,
    },
    /// Files on a volume.
    Volume {
        /// The name of the volume.
        name: String,
        /// A path below its root.
        path: String,
    },
}

impl FileLocation {
    /// Parses a location from the first command-line arguments: `JOB:PATH`, `JOB [PATH]` or
    /// `mount:VOLUME/PATH`. Returns it with the remaining arguments.
    ///
    /// # Errors
    /// If there is no argument, or the name of a volume is invalid.
    pub fn parse_prefix(arguments: &[String]) -> Result<(FileLocation, &[String]), Error> {
        let fix = "write JOB:PATH, such as last:model, or mount:VOLUME/PATH";
        let (first, rest) = arguments
            .split_first()
            .ok_or_else(|| Error::invalid("missing job or volume path", fix))?;
        let Some((prefix, path)) = split_job_and_path(first) else {
            let (path, rest) = rest.split_first().map_or(("", rest), |(path, rest)| (path, rest));
            return Ok((FileLocation::Job { job: first.clone(), path: path.into() }, rest));
        };
        if prefix != VOLUME_PREFIX {
            return Ok((FileLocation::Job { job: prefix.into(), path: path.into() }, rest));
        }
        let (name, path) = path.split_once('/').unwrap_or((path, ""));
        if is_name(name) {
            Ok((FileLocation::Volume { name: name.into(), path: path.into() }, rest))
        } else {
            let message = format!("invalid volume name {name:?}");
            Err(Error::invalid(message, "list the volumes: yard mount ls"))
        }
    }

    /// Like [`FileLocation::parse_prefix`], but no argument may remain.
    ///
    /// # Errors
    /// If the location is invalid, or more arguments follow.
    pub fn parse(arguments: &[String]) -> Result<FileLocation, Error> {
        match FileLocation::parse_prefix(arguments)? {
            (location, []) => Ok(location),
            (_, [extra_argument, ..]) => Err(Error::invalid(
                format!("unexpected argument {extra_argument:?}"),
                "write JOB:PATH",
            )),
        }
    }

    /// Whether this is the top level of a job's files, rather than one of its directories.
    pub fn is_whole_job(&self) -> bool {
        matches!(self, FileLocation::Job { path, .. } if matches!(path.as_str(), "" | "." | "/"))
    }

    /// The default name of a local copy: the last component of the path or, if the path is empty,
    /// the job's selector or the volume's name.
    pub fn local_name(&self) -> &str {
        let (job_or_volume, path) = match self {
            FileLocation::Job { job, path } => (job, path),
            FileLocation::Volume { name, path } => (name, path),
        };
        let path = path.trim_end_matches('/');
        if path.is_empty() { job_or_volume } else { path.rsplit('/').next().unwrap_or(path) }
    }

    /// Resolves the job's selector or the volume's workspace, and returns the location in the API's
    /// form.
    ///
    /// # Errors
    /// If the path is invalid, or the selector does not name one job or task.
    pub async fn resolve(
        &self,
        cluster: &Cluster,
        scope: &FileScope,
    ) -> Result<v1::FilePlace, Error> {
        let node = scope.node.clone().unwrap_or_default();
        let (job, path) = match self {
            FileLocation::Volume { name: volume, path } => {
                let named_workspace =
                    Some(scope.workspace.as_str()).filter(|name| !name.is_empty());
                return Ok(v1::FilePlace {
                    node,
                    path: path.trim_start_matches('/').into(),
                    volume: volume.clone(),
                    workspace: cluster.workspace(named_workspace).await?,
                    ..v1::FilePlace::default()
                });
            }
            FileLocation::Job { job, path } => (job, path),
        };
        let (root, path) = split_root(path)?;
        let selected_job = resolve_one(cluster, job).await?;
        let task = selected_job.only_task()?;
        Ok(v1::FilePlace {
            job_id: selected_job.job,
            task_index: task.unwrap_or(0),
            task,
            attempt: scope.attempt.unwrap_or(0),
            node,
            root: root.into(),
            path: path.into(),
            ..v1::FilePlace::default()
        })
    }

    /// The files of each selected task, on all of its nodes. A selector that names an array without
    /// indices means every task if `select_all_by_default` is set, and otherwise the first.
    /// Downloads set that flag, so it also enables a note if a running task may still change the
    /// outputs.
    ///
    /// # Errors
    /// If the path is invalid, the tasks do not exist, or a call fails.
    pub async fn files_by_task<'a>(
        &self,
        cluster: &'a Cluster,
        scope: &FileScope,
        select_all_by_default: bool,
    ) -> Result<Vec<TaskFiles<'a>>, Error> {
        // `is_alone` marks the only selected task, whose files need no directory of their own.
        let single_task_files = |place| {
            let files = Ok(RemoteFiles::new(cluster, place, Vec::new()));
            Ok(vec![TaskFiles { index: 0, is_alone: true, files }])
        };
        let FileLocation::Job { job, path } = self else {
            return single_task_files(self.resolve(cluster, scope).await?);
        };
        let selected_job = resolve_one(cluster, job).await?;
        let job_id = selected_job.job;
        let spec = match split_root(path) {
            Ok((v1::FileRoot::Output, _)) | Err(_) => fetch_spec(cluster, job_id).await?,
            Ok(_) => None,
        };
        let OutputPath { path, file_name } = match &spec {
            Some(spec) => output_path::resolve(spec, job_id, path)?,
            None => OutputPath { path: path.clone(), file_name: None },
        };
        let (root, path) = split_root(&path)?;
        let node = scope.node.clone().unwrap_or_default();
        let root = root.into();
        let path = path.into();
        let place = v1::FilePlace { job_id, node, root, path, ..v1::FilePlace::default() };
        // Files are *undeclared* if the job wrote them outside its declared outputs. That applies
        // only below the output root, never to logs and scratch files.
        let mut is_declared = true;
        let mut refers_to_checkpoint = false;
        if place.root() == v1::FileRoot::Output {
            let (name, relative_path) = place.path.split_once('/').unwrap_or((&place.path, ""));
            refers_to_checkpoint = is_checkpoint(cluster, job_id, name).await?;
            is_declared = refers_to_checkpoint
                || declares_output(cluster, spec.as_ref(), job_id, name).await?;
            if name == CODE_DIRECTORY_NAME && !is_declared {
                let root = v1::FileRoot::Code.into();
                let path = relative_path.into();
                return single_task_files(v1::FilePlace { root, path, ..place.clone() });
            }
        }
        let selected_job = select_results_task(cluster, selected_job, &place).await?;
        let mut task_files = selected_task_files(
            cluster,
            &selected_job,
            place,
            scope.attempt,
            select_all_by_default,
        )
        .await?;
        if let Some(file_name) = &file_name {
            for files in task_files.iter_mut().flat_map(|task| &mut task.files) {
                files.select_only_file(file_name).await;
            }
        }
        Ok(if refers_to_checkpoint {
            let as_checkpoint = |task: TaskFiles<'a>| TaskFiles {
                files: task.files.map(|files| files.into_checkpoint(scope.attempt)),
                ..task
            };
            task_files.into_iter().map(as_checkpoint).collect()
        } else if is_declared {
            task_files
        } else {
            keep_tasks_with_undeclared_files(task_files).await
        })
    }
}

/// Keeps the tasks that have written undeclared files. If there are none, keeps the first task, so
/// that the user gets the error from reading its files.
async fn keep_tasks_with_undeclared_files(tasks: Vec<TaskFiles<'_>>) -> Vec<TaskFiles<'_>> {
    let mut tasks_with_files = Vec::new();
    let mut first_task_without_files = None;
    for mut task in tasks {
        let has_files = match &mut task.files {
            Ok(files) => files.retain_nodes_with_files().await,
            Err(_) => false,
        };
        if has_files {
            tasks_with_files.push(task);
        } else {
            first_task_without_files.get_or_insert(TaskFiles { is_alone: true, ..task });
        }
    }
    if tasks_with_files.is_empty() {
        Vec::from_iter(first_task_without_files)
    } else {
        tasks_with_files
    }
}

async fn selected_task_files<'a>(
    cluster: &'a Cluster,
    selected_job: &SelectedJob,
    place: v1::FilePlace,
    attempt: Option<u32>,
    select_all_by_default: bool,
) -> Result<Vec<TaskFiles<'a>>, Error> {
    let job_id = selected_job.job;
    let mut tasks = tasks::selected_tasks(cluster, selected_job).await?;
    if selected_job.tasks.is_empty() && !select_all_by_default && tasks.len() > 1 {
        let first_index = tasks[0].index;
        let last_index = tasks[tasks.len() - 1].index;
        let count = tasks.len();
        cluster.emit_note(format!(
            "this is the first of {count} tasks; '{job_id}[{first_index}-{last_index}]' selects all"
        ));
        tasks.truncate(1);
    }
    let is_writing =
        |task: &tasks::Task| matches!(task.state, v1::TaskState::Running | v1::TaskState::Stopping);
    // Only downloads get this note, and only they set `select_all_by_default`.
    if select_all_by_default && place.root() == v1::FileRoot::Output && tasks.iter().any(is_writing)
    {
        cluster
            .emit_note(format!("job {job_id} is still running, so its outputs may not be final"));
    }
    let mut nodes_by_attempt = tasks::attempt_nodes(cluster, job_id, &tasks).await?;
    let files_of_task = |task: &tasks::Task| {
        let index = task.index;
        let attempt = attempt.filter(|number| *number > 0).unwrap_or(task.attempt);
        let nodes = nodes_by_attempt.remove(&(index, attempt)).filter(|_| place.node.is_empty());
        let place =
            v1::FilePlace { task_index: index, task: Some(index), attempt, ..place.clone() };
        // An attempt number of 0 means that the task has not run.
        let files = match attempt {
            0 => Err(Error::new(
                ErrorKind::Refused,
                format!("{job_id}[{index}] has had no attempt yet"),
                "",
            )),
            _ => Ok(RemoteFiles::new(cluster, place, nodes.unwrap_or_default())),
        };
        TaskFiles { index, is_alone: tasks.len() == 1, files }
    };
    Ok(tasks.iter().map(files_of_task).collect())
}

/// Fetches the spec of a job. Returns `None` if the spec has fields that this client version does
/// not know.
pub(super) async fn fetch_spec(cluster: &Cluster, job_id: u64) -> Result<Option<JobSpec>, Error> {
    let response = cluster.client.job(v1::GetJobRequest { job_id }).await?;
    Ok(JobSpec::from_json(&response.spec).ok())
}

/// Whether a job declares the output `name`; false if its `spec` is unknown. Warns if the job's
/// tasks share the output's path.
///
/// # Errors
/// If the job writes the output to a path of the user's choice, so that the cluster does not store
/// it. Also if the job is a search without an output `best`, and `name` is `best`: the user
/// probably meant to select the best trial.
async fn declares_output(
    cluster: &Cluster,
    spec: Option<&JobSpec>,
    job_id: u64,
    name: &str,
) -> Result<bool, Error> {
    let Some(spec) = spec else { return Ok(false) };
    if let Some(warning) = output_path::shared_path_warning(spec, job_id, name) {
        cluster.emit_notice(Notice::Warning(warning));
    }
    match spec.outputs.0.iter().find(|(output_name, _)| output_name.as_str() == name) {
        Some((_, output)) if !output.is_stored() => {
            let message = format!("job {job_id} writes {name} to a path of its own");
            let fix = fetch_unstored_output_hint(cluster, spec, job_id, name).await?;
            Err(Error::new(ErrorKind::NotFound, message, fix))
        }
        None if name == "best" && spec.search.is_some() => {
            let fix = format!("write {job_id}:best:OUTPUT, or {job_id}:best: for all outputs");
            Err(Error::invalid(format!("job {job_id} has no output best"), fix))
        }
        declared_output => Ok(declared_output.is_some()),
    }
}

/// The names of the job's outputs that the cluster stores. Sends the user a note about each output
/// that it does not store.
pub(crate) async fn stored_outputs(cluster: &Cluster, job_id: u64) -> Result<Vec<String>, Error> {
    let Some(spec) = fetch_spec(cluster, job_id).await?.filter(|spec| !spec.outputs.0.is_empty())
    else {
        let fix = format!("give one of the directories that yard files ls {job_id} lists");
        return Err(Error::invalid(format!("job {job_id} has no outputs"), fix));
    };
    let (stored, not_stored): (Vec<_>, Vec<_>) =
        spec.outputs.0.iter().partition(|(_, output)| output.is_stored());
    for (name, _) in not_stored {
        let hint = fetch_unstored_output_hint(cluster, &spec, job_id, name.as_str()).await?;
        cluster.emit_note(format!("{name} is not downloaded: {hint}"));
    }
    Ok(stored.into_iter().map(|(name, _)| name.to_string()).collect())
}

async fn fetch_unstored_output_hint(
    cluster: &Cluster,
    spec: &JobSpec,
    job_id: u64,
    name: &str,
) -> Result<String, Error> {
    let job = cluster.client.job(v1::GetJobRequest { job_id }).await?.job.unwrap_or_default();
    Ok(output_path::unstored_output_hint(&job, spec, name).unwrap_or_default())
}

/// Splits a path into its root (outputs, logs or scratch) and the path relative to that root. The
/// relative path of an output begins with the output's name.
fn split_root(path: &str) -> Result<(v1::FileRoot, &str), Error> {
    let path = path.trim_start_matches("./");
    let (root, rest) = path.split_once('/').unwrap_or((path, ""));
    match root {
        "logs" => Ok((v1::FileRoot::Logs, rest)),
        "scratch" => Ok((v1::FileRoot::Temp, rest)),
        // Any other valid name is taken for the name of an output. That includes `code`, which
        // `files_by_task` distinguishes once it has the job's spec.
        name if name.parse::<Ident>().is_ok() => Ok((v1::FileRoot::Output, path)),
        name if CheckpointName::parse(name).is_some() => Ok((v1::FileRoot::Output, path)),
        _ => {
            let message = format!("{path:?} is not in one of the job's directories");
            let fix = "begin it with the name of an output, or with code/, logs/ or scratch/";
            Err(Error::invalid(message, fix))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_and_volume_paths_are_parsed() {
        let job_location =
            |job: &str, path: &str| FileLocation::Job { job: job.into(), path: path.into() };
        for (line, expected, remaining_count) in [
            ("812:model/a home", job_location("812", "model/a"), 1),
            ("812 model/a home", job_location("812", "model/a"), 1),
            ("last", job_location("last", ""), 0),
            ("8[3]:scratch/a:b", job_location("8[3]", "scratch/a:b"), 0),
            ("mount model", job_location("mount", "model"), 0),
            ("mount:sets/a/b", FileLocation::Volume { name: "sets".into(), path: "a/b".into() }, 0),
            ("mount:sets", FileLocation::Volume { name: "sets".into(), path: String::new() }, 0),
        ] {
            let arguments: Vec<String> = line.split(' ').map(String::from).collect();
            let (location, remaining) = FileLocation::parse_prefix(&arguments).unwrap();
            assert_eq!((location, remaining.len()), (expected, remaining_count), "{line}");
        }
        for invalid_path in ["mount:", "mount:/etc", "mount:../a"] {
            assert_eq!(
                FileLocation::parse_prefix(&[invalid_path.into()]).unwrap_err().kind,
                ErrorKind::Invalid,
                "{invalid_path}"
            );
        }
        assert_eq!(
            FileLocation::parse(&["8:a".into(), "b".into()]).unwrap_err().kind,
            ErrorKind::Invalid
        );
    }

    #[test]
    fn local_copy_is_named_after_the_last_path_component() {
        let local_name = |argument: &str| {
            let (location, _) = FileLocation::parse_prefix(&[argument.into()]).unwrap();
            location.local_name().to_string()
        };
        assert_eq!(local_name("812:model/a/"), "a");
        assert_eq!(local_name("mount:sets/"), "sets");
        assert_eq!(local_name("mount:sets/imagenet"), "imagenet");
    }

    #[test]
    fn paths_begin_with_a_directory_of_the_job() {
        let logs = v1::FileRoot::Logs;
        let scratch = v1::FileRoot::Temp;
        let output = v1::FileRoot::Output;
        for (path, expected) in [
            ("logs", (logs, "")),
            ("logs/0.out", (logs, "0.out")),
            ("./scratch/a/b", (scratch, "a/b")),
            ("scratch/", (scratch, "")),
            ("model", (output, "model")),
            ("model/a/b", (output, "model/a/b")),
            // The node, not the client, checks whether a path leaves its root.
            ("scratch/../x", (scratch, "../x")),
        ] {
            assert_eq!(split_root(path).unwrap(), expected, "{path}");
        }
        for path in ["/etc/passwd", "../x", "0.out", ""] {
            assert_eq!(split_root(path).unwrap_err().kind, ErrorKind::Invalid, "{path}");
        }
    }
}
