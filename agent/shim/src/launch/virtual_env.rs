//! Activates the Python environment of a job: the one that the node prepared for it, or the one
//! that was active at submission, if the node has it.

use super::environment::Variables;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use yard_agent_data::packages::Activation;
use yard_core::launch::Variable;

/// The variables that name a virtual environment, in order of precedence on `PATH`.
const VIRTUAL_ENV_VARIABLE_NAMES: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];

/// Activates the virtual environments that were active at submission and are usable on this node:
/// prepends their `bin` directories to `PATH`, unless the job sets `PATH` itself. `to_shim_path`
/// translates a path as the job sees it into one that the shim can access, or into `None` if the
/// shim cannot see that file.
pub(super) fn activate_from_submission(
    job_env: &[Variable],
    to_shim_path: impl Fn(&Path) -> Option<PathBuf>,
    variables: &mut Variables,
) {
    let is_usable =
        |directory: &str| unusable_reason(Path::new(directory), &to_shim_path).is_none();
    for (_, directory) in
        environments_at_submission(job_env).filter(|(_, directory)| is_usable(directory)).rev()
    {
        let path = variables.get("PATH").map_or("", String::as_str);
        let path = format!("{directory}/bin:{path}");
        variables.insert("PATH".into(), path);
    }
}

/// Activates the virtual environment that the node prepared for the job.
pub(super) fn activate_prepared(activation: &Activation, variables: &mut Variables) {
    // Remove the variables of other Python installations, whose modules would keep the prepared
    // environment's Python from starting.
    for name in VIRTUAL_ENV_VARIABLE_NAMES.into_iter().chain(["PYTHONHOME"]) {
        variables.remove(name);
    }
    variables.extend(activation.variables.iter().cloned());
    let directory = activation.directory.display();
    let extra_paths: String =
        activation.path_entries.iter().map(|path| format!("{path}:")).collect();
    let existing_path = variables.get("PATH").map_or("", String::as_str);
    variables.insert("PATH".into(), format!("{extra_paths}{directory}/bin:{existing_path}"));
    let name = if activation.is_conda { "CONDA_PREFIX" } else { "VIRTUAL_ENV" };
    variables.insert(name.into(), directory.to_string());
}

/// A warning about the first virtual environment that was active at submission, but that this node
/// lacks.
pub(super) fn missing_environment_warning(
    job_env: &[Variable],
    to_shim_path: impl Fn(&Path) -> Option<PathBuf>,
    node: &str,
) -> Option<String> {
    let with_reason = |(name, directory)| {
        let reason = unusable_reason(Path::new(directory), &to_shim_path)?;
        Some((name, directory, reason))
    };
    let (name, directory, reason) = environments_at_submission(job_env).find_map(with_reason)?;
    Some(format!(
        "the virtual environment {directory} was active at submission, but {reason} node \
         {node}, so python does not run there. Install its packages with --code . --python \
         requirements.txt, put it on shared storage, or use the node's own Python with --env \
         {name}="
    ))
}

/// The virtual environments that were active at submission, each as a variable's name and a
/// directory. Yields none if the job sets `PATH` itself.
fn environments_at_submission(
    job_env: &[Variable],
) -> impl DoubleEndedIterator<Item = (&'static str, &str)> {
    let value_of = |name: &str| {
        let variable = job_env.iter().find(|variable| &*variable.name == name);
        variable.map(|variable| &*variable.value)
    };
    let names = VIRTUAL_ENV_VARIABLE_NAMES.into_iter().filter(move |_| value_of("PATH").is_none());
    let environments = names.filter_map(move |name| Some((name, value_of(name)?)));
    environments.filter(|(_, directory)| directory.starts_with('/'))
}

/// Why a virtual environment is unusable on this node, as a phrase that precedes "node NAME" in the
/// warning. An environment that the shim cannot inspect, on an NFS share with `root_squash` or on a
/// volume, is assumed to be usable.
fn unusable_reason(
    directory: &Path,
    to_shim_path: impl Fn(&Path) -> Option<PathBuf>,
) -> Option<&'static str> {
    let is_not_found = |error| matches!(error, ErrorKind::NotFound | ErrorKind::NotADirectory);
    let is_missing = |path: Option<PathBuf>| {
        path.is_some_and(|path| path.metadata().is_err_and(|error| is_not_found(error.kind())))
    };
    let bin = directory.join("bin");
    let is_python_symlink =
        || to_shim_path(&bin).is_some_and(|bin| bin.join("python").is_symlink());
    if is_missing(to_shim_path(&bin)) {
        Some("is not on")
    } else if is_python_symlink() && is_missing(to_shim_path(&bin.join("python"))) {
        // `python` is a symlink to the interpreter that created the environment.
        Some("its Python is not on")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The resulting `PATH` and warning for a job whose variables are given as `NAME: value, ...`.
    fn path_and_warning(env: &str) -> (String, Option<String>) {
        let pairs = env.split(", ").map(|pair| pair.split_once(": ").unwrap());
        let env: Vec<Variable> = pairs.map(|(name, value)| Variable::new(name, value)).collect();
        let mut variables = Variables::from([("PATH".to_string(), "/bin".to_string())]);
        let to_shim_path = |path: &Path| Some(path.to_path_buf());
        activate_from_submission(&env, to_shim_path, &mut variables);
        (variables["PATH"].clone(), missing_environment_warning(&env, to_shim_path, "n1"))
    }

    #[test]
    fn an_environment_that_exists_comes_first_on_the_path() {
        let root = tempfile::tempdir().unwrap();
        let venv = root.path().join("v");
        let conda = root.path().join("c");
        for directory in [&venv, &conda] {
            std::fs::create_dir_all(directory.join("bin")).unwrap();
        }
        let venv = venv.display();
        let conda = conda.display();
        let both_variables = format!("VIRTUAL_ENV: {venv}, CONDA_PREFIX: {conda}");
        assert_eq!(
            path_and_warning(&both_variables),
            (format!("{venv}/bin:{conda}/bin:/bin"), None)
        );
        assert_eq!(
            path_and_warning(&format!("{both_variables}, PATH: /own")),
            ("/bin".into(), None)
        );
        let (search_path, warning) =
            path_and_warning(&format!("VIRTUAL_ENV: /nowhere/v, CONDA_PREFIX: {conda}"));
        assert_eq!(search_path, format!("{conda}/bin:/bin"));
        let warning = warning.unwrap();
        assert!(
            warning.contains("/nowhere/v") && warning.contains("is not on node n1"),
            "{warning}"
        );
        assert!(warning.contains("--env VIRTUAL_ENV="), "{warning}");
        let (_, warning) = path_and_warning("CONDA_PREFIX: /nowhere/c");
        assert!(warning.unwrap().contains("--env CONDA_PREFIX="));
    }

    #[test]
    fn a_prepared_environment_removes_the_variables_of_other_environments() {
        let pairs = [("PATH", "/bin"), ("PYTHONHOME", "/opt/python"), ("CONDA_PREFIX", "/c")];
        let mut variables: Variables =
            pairs.map(|(name, value)| (name.into(), value.into())).into();
        activate_prepared(
            &Activation { directory: "/env".into(), ..Activation::default() },
            &mut variables,
        );
        let expected = [("PATH", "/env/bin:/bin"), ("VIRTUAL_ENV", "/env")];
        assert_eq!(variables, expected.map(|(name, value)| (name.into(), value.into())).into());
    }

    #[test]
    fn an_environment_without_its_python_is_not_activated() {
        let root = tempfile::tempdir().unwrap();
        let bin = root.path().join("bin");
        std::fs::create_dir(&bin).unwrap();
        std::os::unix::fs::symlink("/nowhere/python3", bin.join("python")).unwrap();
        let (search_path, warning) =
            path_and_warning(&format!("VIRTUAL_ENV: {}", root.path().display()));
        assert_eq!(search_path, "/bin");
        assert!(warning.unwrap().contains("its Python is not on node n1"));
    }
}
