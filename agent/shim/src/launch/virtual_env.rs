//! Activates the Python environment of a job: the one that the node prepared for it, or the one
//! that was active at submission, if the node has it.

use super::environment::Variables;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use yard_agent_data::packages::Activation;
use yard_core::launch::Variable;

/// Variables that name such an environment, the one whose programs come first in front.
const NAMES: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];

/// Puts the programs of the environments in front of all others. A job that sets `PATH` has said it
/// itself. What its processes find at a path lies where `outside` says, or where nobody else looks.
pub(super) fn activate(
    env: &[Variable],
    outside: impl Fn(&Path) -> Option<PathBuf>,
    all: &mut Variables,
) {
    let is_here = |directory: &str| lack(Path::new(directory), &outside).is_none();
    for (_, directory) in named(env).filter(|(_, directory)| is_here(directory)).rev() {
        let path = all.get("PATH").map_or("", String::as_str);
        let path = format!("{directory}/bin:{path}");
        all.insert("PATH".into(), path);
    }
}

/// Activates the environment that was prepared for the job.
pub(super) fn enter(own: &Activation, all: &mut Variables) {
    // With the modules of another Python, this one does not start.
    for name in NAMES.into_iter().chain(["PYTHONHOME"]) {
        all.remove(name);
    }
    all.extend(own.variables.iter().cloned());
    let directory = own.directory.display();
    let first: String = own.paths.iter().map(|path| format!("{path}:")).collect();
    let others = all.get("PATH").map_or("", String::as_str);
    all.insert("PATH".into(), format!("{first}{directory}/bin:{others}"));
    let name = if own.is_conda { "CONDA_PREFIX" } else { "VIRTUAL_ENV" };
    all.insert(name.into(), directory.to_string());
}

/// What to tell of environments that this node lacks.
pub(super) fn remark(
    env: &[Variable],
    outside: impl Fn(&Path) -> Option<PathBuf>,
    node: &str,
) -> Option<String> {
    let lacks = |(name, directory)| {
        let what = lack(Path::new(directory), &outside)?;
        Some((name, directory, what))
    };
    let (name, directory, what) = named(env).find_map(lacks)?;
    Some(format!(
        "yard: the virtual environment {directory} was active at submission, but {what} node \
         {node}: the node's own programs run instead. Put it on shared storage, create it \
         with prepare, or select another one with --env {name}=/path\n"
    ))
}

/// The variables that name an environment, with its directory.
fn named(env: &[Variable]) -> impl DoubleEndedIterator<Item = (&'static str, &str)> {
    let value = |wanted: &str| {
        let found = env.iter().find(|own| &*own.name == wanted);
        found.map(|own| &*own.value)
    };
    let names = NAMES.into_iter().filter(move |_| value("PATH").is_none());
    let named = names.filter_map(move |name| Some((name, value(name)?)));
    named.filter(|(_, directory)| directory.starts_with('/'))
}

/// Why an environment is of no use here. What root may not look at on a share is the user's own,
/// and so is what lies on a volume.
fn lack(directory: &Path, outside: impl Fn(&Path) -> Option<PathBuf>) -> Option<&'static str> {
    let missing = |error| matches!(error, ErrorKind::NotFound | ErrorKind::NotADirectory);
    let is_gone = |path: Option<PathBuf>| {
        path.is_some_and(|path| path.metadata().is_err_and(|error| missing(error.kind())))
    };
    let bin = directory.join("bin");
    let is_link = || outside(&bin).is_some_and(|bin| bin.join("python").is_symlink());
    match () {
        () if is_gone(outside(&bin)) => Some("is not on"),
        // It is a link to the Python that the environment was made with.
        () if is_link() && is_gone(outside(&bin.join("python"))) => Some("its Python is not on"),
        () => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(env: &str) -> (String, Option<String>) {
        let pairs = env.split(", ").map(|pair| pair.split_once(": ").unwrap());
        let env: Vec<Variable> = pairs.map(|(name, value)| Variable::new(name, value)).collect();
        let mut all = Variables::from([("PATH".to_string(), "/bin".to_string())]);
        let outside = |path: &Path| Some(path.to_path_buf());
        activate(&env, outside, &mut all);
        (all["PATH"].clone(), remark(&env, outside, "n1"))
    }

    #[test]
    fn programs_of_an_environment_come_first_where_it_is() {
        let root = tempfile::tempdir().unwrap();
        let (venv, conda) = (root.path().join("v"), root.path().join("c"));
        for directory in [&venv, &conda] {
            std::fs::create_dir_all(directory.join("bin")).unwrap();
        }
        let (venv, conda) = (venv.display(), conda.display());
        let both = format!("VIRTUAL_ENV: {venv}, CONDA_PREFIX: {conda}");
        assert_eq!(path(&both), (format!("{venv}/bin:{conda}/bin:/bin"), None));
        assert_eq!(path(&format!("{both}, PATH: /own")), ("/bin".into(), None));
        let (found, remark) = path(&format!("VIRTUAL_ENV: /nowhere/v, CONDA_PREFIX: {conda}"));
        assert_eq!(found, format!("{conda}/bin:/bin"));
        let remark = remark.unwrap();
        assert!(remark.contains("/nowhere/v") && remark.contains("is not on node n1"), "{remark}");
        assert!(remark.contains("--env VIRTUAL_ENV="), "{remark}");
        let (_, remark) = path("CONDA_PREFIX: /nowhere/c");
        assert!(remark.unwrap().contains("--env CONDA_PREFIX="));
    }

    #[test]
    fn an_environment_of_the_job_has_nothing_of_others() {
        let pairs = [("PATH", "/bin"), ("PYTHONHOME", "/opt/python"), ("CONDA_PREFIX", "/c")];
        let mut all: Variables = pairs.map(|(name, value)| (name.into(), value.into())).into();
        enter(&Activation { directory: "/env".into(), ..Activation::default() }, &mut all);
        let expected = [("PATH", "/env/bin:/bin"), ("VIRTUAL_ENV", "/env")];
        assert_eq!(all, expected.map(|(name, value)| (name.into(), value.into())).into());
    }

    #[test]
    fn an_environment_without_its_python_is_none() {
        let root = tempfile::tempdir().unwrap();
        let bin = root.path().join("bin");
        std::fs::create_dir(&bin).unwrap();
        std::os::unix::fs::symlink("/nowhere/python3", bin.join("python")).unwrap();
        let (found, remark) = path(&format!("VIRTUAL_ENV: {}", root.path().display()));
        assert_eq!(found, "/bin");
        assert!(remark.unwrap().contains("its Python is not on node n1"));
    }
}
