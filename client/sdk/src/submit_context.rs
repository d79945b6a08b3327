//! The context in which a job is submitted: the current directory, the active Python environments,
//! and the shell's variables. By default, the job's ranks start in that directory, and its relative
//! paths are resolved against it.

use crate::error::Error;
use std::ffi::OsString;
use std::io;
use std::path::{Component, Path, PathBuf};

/// The variables that name an active Python environment, in order of precedence.
pub(crate) const PYTHON_ENV_VARIABLES: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];

/// The directory, Python environments and variables of the submitting process.
#[derive(Clone, Debug, Default)]
pub(crate) struct SubmitContext {
    directory: PathBuf,
    /// Why the directory is unusable, as a phrase such as "was removed".
    directory_problem: Option<&'static str>,
    /// The Python environments in effect, whether activated or only found on `PATH`. Each entry has
    /// the name of the variable that activation sets, and the environment's directory.
    pub(crate) python_envs: Vec<(&'static str, String)>,
    /// All environment variables that are valid UTF-8, sorted by name.
    pub(crate) variables: Vec<(String, String)>,
    /// The process's umask; `None` for a job that is not submitted from a shell.
    pub(crate) umask: Option<u32>,
}

impl SubmitContext {
    /// The context of this process.
    pub(crate) fn of_process() -> SubmitContext {
        let current_dir = std::env::current_dir();
        let directory_problem = match &current_dir {
            Ok(path) if path.to_str().is_none() => Some("has a name that is not UTF-8"),
            Ok(_) => None,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some("was removed"),
            Err(_) => Some("cannot be read"),
        };
        let path_variable = std::env::var("PATH").unwrap_or_default();
        let found_envs = PYTHON_ENV_VARIABLES.map(|name| {
            let directory = std::env::var(name).ok();
            Some((name, directory.or_else(|| python_env_on_path(name, &path_variable))?))
        });
        let python_envs = found_envs.into_iter().flatten().collect();
        let directory = current_dir.unwrap_or_default();
        let to_utf8 = |(name, value): (OsString, OsString)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        };
        let mut variables: Vec<_> = std::env::vars_os().filter_map(to_utf8).collect();
        variables.sort();
        SubmitContext {
            directory,
            directory_problem,
            python_envs: effective_python_envs(python_envs, &path_variable),
            variables,
            umask: Some(yard_steps::client::current_umask()),
        }
    }

    #[cfg(test)]
    pub(crate) fn in_directory(directory: &str) -> SubmitContext {
        SubmitContext { directory: directory.into(), ..SubmitContext::default() }
    }

    /// The directory of submission. Fails if it is unreadable, was removed, or has a name that is
    /// not UTF-8.
    pub(crate) fn directory(&self) -> Result<&str, Error> {
        match (self.directory_problem, self.directory.to_str()) {
            (None, Some(directory)) => Ok(directory),
            (problem, _) => {
                let problem = problem.unwrap_or("has a name that is not UTF-8");
                let message = format!("cannot start a job in the current directory: it {problem}");
                let fix = "change to another directory, or set the working directory: --workdir \
                     /path";
                Err(Error::invalid(message, fix))
            }
        }
    }

    /// Resolves a path against the directory of submission.
    pub(crate) fn absolute_path(&self, path: &str) -> Result<String, Error> {
        let joined = Path::new(self.directory()?).join(path);
        let has_parent_component = joined.components().any(|part| part == Component::ParentDir);
        // After a symlink, `..` does not cancel the previous component, so let the file system
        // resolve the path.
        let canonical = if has_parent_component { joined.canonicalize().ok() } else { None };
        let resolved = canonical.unwrap_or_else(|| normalize_lexically(&joined));
        Ok(resolved.to_string_lossy().into_owned())
    }
}

/// Removes `.` and resolves `..` lexically, without access to the file system.
pub(crate) fn normalize_lexically(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir
                if normalized.is_absolute() || normalized.file_name().is_some() =>
            {
                normalized.pop();
            }
            Component::CurDir => {}
            part => normalized.push(part),
        }
    }
    normalized
}

/// The directory of the Python environment that has the first `python3` in `path_variable`, the
/// value of `PATH`. `variable_name` selects the kind of environment: Conda or virtual. This finds
/// environments that are not activated, since Dockerfiles and editors often set only `PATH`.
fn python_env_on_path(variable_name: &str, path_variable: &str) -> Option<String> {
    let marker = if variable_name == "CONDA_PREFIX" { "conda-meta" } else { "pyvenv.cfg" };
    let bin = std::env::split_paths(path_variable).find(|bin| bin.join("python3").is_file())?;
    let bin = std::path::absolute(bin).ok()?;
    let directory = bin.parent().filter(|directory| directory.join(marker).exists())?;
    directory.to_str().map(str::to_string)
}

/// The Python environments that are in effect. Those without an absolute path are dropped.
/// `VIRTUAL_ENV` normally takes precedence over `CONDA_PREFIX`. But the virtual environment is
/// dropped if the Conda environment precedes it in `path_variable`, the value of `PATH`: then Conda
/// was activated later.
fn effective_python_envs(
    mut environments: Vec<(&'static str, String)>,
    path_variable: &str,
) -> Vec<(&'static str, String)> {
    environments.retain(|(_, directory)| directory.starts_with('/'));
    let position_in_path = |directory: &str| {
        let bin = Path::new(directory).join("bin");
        path_variable.split(':').position(|part| Path::new(part) == bin)
    };
    if let [(_, venv_directory), (_, conda_directory)] = &environments[..]
        && let Some(venv_position) = position_in_path(venv_directory)
        && let Some(conda_position) = position_in_path(conda_directory)
        && conda_position < venv_position
    {
        environments.remove(0);
    }
    environments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_resolved_against_the_directory_of_submission() {
        let context = SubmitContext::in_directory("/nowhere/ann/exp");
        for (path, expected) in [
            ("data", "/nowhere/ann/exp/data"),
            (".", "/nowhere/ann/exp"),
            ("./a/./b/", "/nowhere/ann/exp/a/b"),
            ("../x", "/nowhere/ann/x"),
            ("/srv", "/srv"),
        ] {
            assert_eq!(context.absolute_path(path).unwrap(), expected, "{path}");
        }
    }

    #[test]
    fn the_first_python_on_the_path_selects_an_environment_that_is_not_activated() {
        let root = tempfile::tempdir().unwrap();
        let path_of = |name: &str| root.path().join(name).display().to_string();
        for (name, marker) in [("v", "pyvenv.cfg"), ("c", "conda-meta"), ("usr", "share")] {
            let directory = root.path().join(name);
            std::fs::create_dir_all(directory.join("bin")).unwrap();
            std::fs::write(directory.join("bin/python3"), "").unwrap();
            std::fs::write(directory.join(marker), "").unwrap();
        }
        let detect = |bins: [&str; 2]| {
            let path_variable = bins.map(path_of).join(":");
            PYTHON_ENV_VARIABLES.map(|name| python_env_on_path(name, &path_variable))
        };
        assert_eq!(detect(["missing/bin", "v/bin"]), [Some(path_of("v")), None]);
        assert_eq!(detect(["c/bin", "v/bin"]), [None, Some(path_of("c"))]);
        assert_eq!(detect(["usr/bin", "v/bin"]), [None, None]);
    }

    #[test]
    fn conda_environment_that_precedes_a_venv_in_path_replaces_it() {
        let both_environments =
            || vec![("VIRTUAL_ENV", "/v".to_string()), ("CONDA_PREFIX", "/c".to_string())];
        assert_eq!(
            effective_python_envs(both_environments(), "/v/bin:/c/bin:/bin"),
            both_environments()
        );
        assert_eq!(effective_python_envs(both_environments(), "/bin"), both_environments());
        let only_conda = [("CONDA_PREFIX", "/c".to_string())];
        assert_eq!(effective_python_envs(both_environments(), "/c/bin:/v/bin:/bin"), only_conda);
    }
}
