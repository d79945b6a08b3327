//! Interprets the path in `JOB:PATH`. The user may refer to an output by its name, or by the path
//! at which the job wrote it: for `--outputs ./model.txt`, both `model_txt` and `model.txt` work.

use super::location::CODE_DIRECTORY_NAME;
use crate::error::{Error, ErrorKind};
use std::path::Path;
use yard_common::checkpoint_name::CheckpointName;
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_common::spec::task_paths::shared_workdir;
use yard_common::spec::text::Ident;
use yard_present::text::shell_quote;
use yard_present::view::outputs::path_set_in_job;
use yard_proto::v1;
use yard_runtime::download::join_relative;

/// The name of the directory with a job's undeclared files. If the job has an output of this name,
/// the directory's name has trailing underscores, as in `workdir_`.
const UNDECLARED_FILES_NAME: &str = "workdir";

/// A path that begins with the name of one of a job's directories.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct OutputPath {
    pub(super) path: String,
    /// The last component of the output's declared path; `None` unless the user gave exactly that
    /// path. If the job wrote a file there, the stored output is a directory that contains one file
    /// with this name.
    pub(super) file_name: Option<String>,
}

/// Translates `path` so that it begins with the name of one of the job's directories: an output, a
/// checkpoint, `workdir`, `code`, `logs` or `scratch`.
///
/// # Errors
/// If the job has no such directory. The message lists its outputs.
pub(super) fn resolve(spec: &JobSpec, job_id: u64, path: &str) -> Result<OutputPath, Error> {
    let path = path.trim_start_matches("./");
    let (name, _) = path.split_once('/').unwrap_or((path, ""));
    let names: Vec<&str> = spec.outputs.0.keys().map(Ident::as_str).collect();
    let unchanged = Ok(OutputPath { path: path.into(), file_name: None });
    let is_reserved =
        [CODE_DIRECTORY_NAME, "logs", "scratch", yard_common::spec::storage::UNSAVED_OUTPUT]
            .contains(&name)
            || name.trim_end_matches('_') == UNDECLARED_FILES_NAME;
    let is_checkpoint = CheckpointName::parse(name).is_some();
    if names.contains(&name) || is_reserved || is_checkpoint && spec.checkpoint.is_some() {
        return unchanged;
    }
    if let Some(output_path) = find_by_written_path(spec, path) {
        return Ok(output_path);
    }
    let is_valid_name = name.parse::<Ident>().is_ok();
    // Two mistakes pass here, because they get a more specific error later: a checkpoint that does
    // not exist, and `JOB:best` in place of `JOB:best:OUTPUT`, which selects a search's best trial.
    // Any other valid name may be an output that the spec does not list, if the job is a batch
    // scoring job or declares no outputs.
    let is_best_trial = name == "best" && spec.search.is_some();
    if is_checkpoint || is_best_trial || is_valid_name && (spec.batch.is_some() || names.is_empty())
    {
        return unchanged;
    }
    let known_outputs = if names.is_empty() {
        "it declares no outputs".into()
    } else {
        format!("its outputs are: {}", names.join(", "))
    };
    Err(Error::new(
        if is_valid_name { ErrorKind::NotFound } else { ErrorKind::Invalid },
        format!("{path:?} is not in one of the directories of job {job_id}; {known_outputs}"),
        "begin it with the name of an output, or with workdir/, code/, logs/ or scratch/",
    ))
}

/// The output with the longest declared path that `path` begins with.
fn find_by_written_path(spec: &JobSpec, path: &str) -> Option<OutputPath> {
    let matches = spec.outputs.0.iter().filter_map(|(name, output)| {
        let Output::Workdir(declared_path) = output else { return None };
        let declared_path = Path::new(declared_path.as_str().trim_start_matches("./"));
        let file_name = declared_path.file_name()?.to_str()?;
        Some((name, file_name, Path::new(path).strip_prefix(declared_path).ok()?.to_str()?))
    });
    let (name, file_name, rest) = matches.min_by_key(|(_, _, rest)| rest.len())?;
    Some(OutputPath {
        path: join_relative(name.as_str(), rest),
        file_name: rest.is_empty().then(|| file_name.into()),
    })
}

/// The warning for reading an output that all tasks of the job wrote to the same path.
pub(super) fn shared_path_warning(spec: &JobSpec, job_id: u64, name: &str) -> Option<String> {
    let workdir = shared_workdir(spec)?;
    let (_, output) = spec.outputs.0.iter().find(|(known_name, _)| known_name.as_str() == name)?;
    let Output::Workdir(path) = output else { return None };
    let path = Path::new(workdir).join(path.as_str().trim_start_matches("./"));
    Some(format!(
        "all tasks of job {job_id} write to {}, so output {name} may hold the files of another \
         task; to give each task its own directory, submit with code: . and no absolute workdir",
        path.display()
    ))
}

/// Says how to read an output that the cluster does not store: with a command if it is on a volume,
/// and otherwise at its path. Returns `None` for any other name.
pub(super) fn unstored_output_hint(job: &v1::Job, spec: &JobSpec, name: &str) -> Option<String> {
    let (_, output) = spec.outputs.0.iter().find(|(known_name, _)| known_name.as_str() == name)?;
    let path = path_set_in_job(job, None, name, output)?;
    let address = spec.mounts.iter().find_map(|mount| {
        let rest = Path::new(&path).strip_prefix(mount.path.as_str()).ok()?.to_str()?;
        let subdirectory = mount.sub.as_ref().map_or("", |sub| sub.as_str());
        let volume_path = join_relative(subdirectory.trim_end_matches('/'), rest);
        Some(shell_quote(&format!("mount:{}/{volume_path}", mount.name.as_ref()?)))
    });
    let hint = match address {
        Some(address) => format!("run yard files get {address} --workspace {}", job.workspace),
        None => format!("read it at {path}"),
    };
    let has_task_directories = job.task_count > 1 && matches!(output, Output::Under { .. });
    Some(if has_task_directories { format!("{hint}, with a task's index for TASK") } else { hint })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_output_on_a_volume_is_named_by_its_address_there() {
        let yaml = "command: t
mounts: [{name: all, path: /data}, {name: lab, sub: ana, path: /lab/}]
outputs: {a: {under: /lab/runs}, b: {path: /data/my model}, c: {path: /scratch/c}, d: {}}";
        let spec = JobSpec::from_yaml(yaml).unwrap();
        let job = v1::Job { id: 8, name: "t".into(), workspace: "w".into(), ..v1::Job::default() };
        let hint = |name| unstored_output_hint(&job, &spec, name);
        let command = |address: &str| Some(format!("run yard files get {address} --workspace w"));
        assert_eq!(hint("a"), command("mount:lab/ana/runs/w/_/t-8/a"));
        assert_eq!(hint("b"), command("'mount:all/my model'"));
        assert_eq!(hint("c").unwrap(), "read it at /scratch/c");
        assert_eq!(hint("d"), None);
    }

    fn resolve_in_job(path: &str) -> Result<OutputPath, Error> {
        let outputs = "{model_txt: {path: ./model.txt}, all: {path: out/}, top: {path: out/best}}";
        resolve(&JobSpec::from_yaml(&format!("command: t\noutputs: {outputs}")).unwrap(), 8, path)
    }

    #[test]
    fn an_output_is_found_by_its_name_or_by_the_path_that_the_job_wrote() {
        for (path, expected_path, file_name) in [
            ("model_txt/model.txt", "model_txt/model.txt", None),
            ("./model.txt", "model_txt", Some("model.txt")),
            ("out/a/b", "all/a/b", None),
            ("out/best/w", "top/w", None),
            ("workdir/out", "workdir/out", None),
        ] {
            let expected =
                OutputPath { path: expected_path.into(), file_name: file_name.map(String::from) };
            assert_eq!(resolve_in_job(path).unwrap(), expected);
        }
    }

    #[test]
    fn the_error_for_an_unknown_path_lists_the_outputs() {
        for path in ["model.pt", "outer", "../x"] {
            let message = resolve_in_job(path).unwrap_err().message;
            assert!(message.ends_with("its outputs are: all, model_txt, top"), "{message}");
        }
    }
}
