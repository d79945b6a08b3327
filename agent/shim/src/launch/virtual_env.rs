//! Activates the Python environment of a job: the one that the node prepared for it, or the one
//! that was active at submission, if the node has it.

use super::environment::Variables;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use yard_agent_data::packages::Activation;
use yard_core::launch::Variable;

/// The variables that name an environment, in order of precedence on `PATH`.
const NAMES: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];

/// Prepends the environments' `bin` directories to `PATH`, unless the job sets `PATH` itself.
/// `outside` maps a path of the job to the shim's path for it, or to `None` if only the job sees
/// it.
pub(super) fn activate(
    env: &[Variable],
    outside: impl Fn(&Path) -> Option<PathBuf>,
    variables: &mut Variables,
) {
    let is_usable = |directory: &str| unusable_reason(Path::new(directory), &outside).is_none();
    for (_, directory) in named(env).filter(|(_, directory)| is_usable(directory)).rev() {
        let path = variables.get("PATH").map_or("", String::as_str);
        let path = format!("{directory}/bin:{path}");
        variables.insert("PATH".into(), path);
    }
}

/// Activates the environment that was prepared for the job.
pub(super) fn enter(activation: &Activation, variables: &mut Variables) {
    // Python does not start with the modules of another installation.
    for name in NAMES.into_iter().chain(["PYTHONHOME"]) {
        variables.remove(name);
    }
    variables.extend(activation.variables.iter().cloned());
    let directory = activation.directory.display();
    let extra_paths: String = activation.paths.iter().map(|path| format!("{path}:")).collect();
    let others = variables.get("PATH").map_or("", String::as_str);
    variables.insert("PATH".into(), format!("{extra_paths}{directory}/bin:{others}"));
    let name = if activation.is_conda { "CONDA_PREFIX" } else { "VIRTUAL_ENV" };
    variables.insert(name.into(), directory.to_string());
}

/// A warning about the first named environment that this node lacks.
pub(super) fn remark(
    env: &[Variable],
    outside: impl Fn(&Path) -> Option<PathBuf>,
    node: &str,
) -> Option<String> {
    let with_reason = |(name, directory)| {
        let reason = unusable_reason(Path::new(directory), &outside)?;
        Some((name, directory, reason))
    };
    let (name, directory, reason) = named(env).find_map(with_reason)?;
    Some(format!(
        "yard: the virtual environment {directory} was active at submission, but {reason} node \
         {node}: the node's own programs run instead. Put it on shared storage, create it \
         with prepare, or select another one with --env {name}=/path\n"
    ))
}

/// The variables that name an environment, with its directory.
fn named(env: &[Variable]) -> impl DoubleEndedIterator<Item = (&'static str, &str)> {
    let value = |wanted: &str| {
        let variable = env.iter().find(|entry| &*entry.name == wanted);
        variable.map(|entry| &*entry.value)
    };
    let names = NAMES.into_iter().filter(move |_| value("PATH").is_none());
    let named = names.filter_map(move |name| Some((name, value(name)?)));
    named.filter(|(_, directory)| directory.starts_with('/'))
}

/// Why an environment is unusable on this node. An environment that the shim cannot inspect, on a
/// root-squashed share or on a volume, is assumed to be usable.
fn unusable_reason(
    directory: &Path,
    outside: impl Fn(&Path) -> Option<PathBuf>,
) -> Option<&'static str> {
    let missing = |error| matches!(error, ErrorKind::NotFound | ErrorKind::NotADirectory);
    let is_gone = |path: Option<PathBuf>| {
        path.is_some_and(|path| path.metadata().is_err_and(|error| missing(error.kind())))
    };
    let bin = directory.join("bin");
    let is_link = || outside(&bin).is_some_and(|bin| bin.join("python").is_symlink());
    if is_gone(outside(&bin)) {
        Some("is not on")
    } else if is_link() && is_gone(outside(&bin.join("python"))) {
        // `python` is a symlink to the interpreter that created the environment.
        Some("its Python is not on")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(env: &str) -> (String, Option<String>) {
        let pairs = env.split(", ").map(|pair| pair.split_once(": ").unwrap());
        let env: Vec<Variable> = pairs.map(|(name, value)| Variable::new(name, value)).collect();
        let mut variables = Variables::from([("PATH".to_string(), "/bin".to_string())]);
        let outside = |path: &Path| Some(path.to_path_buf());
        activate(&env, outside, &mut variables);
        (variables["PATH"].clone(), remark(&env, outside, "n1"))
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
        let both = format!("VIRTUAL_ENV: {venv}, CONDA_PREFIX: {conda}");
        assert_eq!(path(&both), (format!("{venv}/bin:{conda}/bin:/bin"), None));
        assert_eq!(path(&format!("{both}, PATH: /own")), ("/bin".into(), None));
        let (search_path, remark) =
            path(&format!("VIRTUAL_ENV: /nowhere/v, CONDA_PREFIX: {conda}"));
        assert_eq!(search_path, format!("{conda}/bin:/bin"));
        let remark = remark.unwrap();
        assert!(remark.contains("/nowhere/v") && remark.contains("is not on node n1"), "{remark}");
        assert!(remark.contains("--env VIRTUAL_ENV="), "{remark}");
        let (_, remark) = path("CONDA_PREFIX: /nowhere/c");
        assert!(remark.unwrap().contains("--env CONDA_PREFIX="));
    }

    #[test]
    fn a_prepared_environment_removes_the_variables_of_others() {
        let pairs = [("PATH", "/bin"), ("PYTHONHOME", "/opt/python"), ("CONDA_PREFIX", "/c")];
        let mut variables: Variables =
            pairs.map(|(name, value)| (name.into(), value.into())).into();
        enter(&Activation { directory: "/env".into(), ..Activation::default() }, &mut variables);
        let expected = [("PATH", "/env/bin:/bin"), ("VIRTUAL_ENV", "/env")];
        assert_eq!(variables, expected.map(|(name, value)| (name.into(), value.into())).into());
    }

    #[test]
    fn an_environment_without_its_python_is_not_activated() {
        let root = tempfile::tempdir().unwrap();
        let bin = root.path().join("bin");
        std::fs::create_dir(&bin).unwrap();
        std::os::unix::fs::symlink("/nowhere/python3", bin.join("python")).unwrap();
        let (search_path, remark) = path(&format!("VIRTUAL_ENV: {}", root.path().display()));
        assert_eq!(search_path, "/bin");
        assert!(remark.unwrap().contains("its Python is not on node n1"));
    }
}
