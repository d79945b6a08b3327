//! Python environments of jobs. Dependencies are installed once for an account and cached for its
//! next jobs (`yard_agent_base::cache`). Projects that are part of the job's code are installed for
//! each job, into an overlay in its scratch directory (docs/adr/0056).
//!
//! The program `yard python-packages` does this as the job's user and where the ranks will run,
//! because installing runs code of the packages.
//!
//! - `wanted` reads what the job asks for, through `requirements`, `pyproject` and `conda`.
//! - `local` fingerprints files that are installed, and `python` selects the interpreter.
//! - `index` decides where packages come from, so that pip and uv agree.
//! - `environment` finds or creates the cached environment, and `overlay` the job's own part.
//! - `snapshot` saves an overlay for the next job with the same code.
//! - `installer` builds the commands of uv, pip and conda, and `process` runs them.
//! - `verdict` says in one line what failed, and whose fault that is.
//!
//! **Invariant:** the key of an environment covers all that it depends on: the requirements, the
//! interpreter, the installer and its settings. No cached environment refers to a job's directory.

mod activation;
mod conda;
mod environment;
mod index;
mod installer;
mod local;
mod overlay;
mod process;
mod pyproject;
mod python;
mod requirements;
mod snapshot;
mod verdict;
mod wanted;

pub use activation::Activation;

use environment::Builder;
use index::Variables;
use installer::{Installer, Tool};
use minicbor::{Decode, Encode};
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use wanted::Wanted;
use yard_agent_base::cache::{Answer, take_order};
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_common::spec::python::PythonOptions;
use yard_core::command::{Capability, capability};

/// The directory of the environment, within its entry of the cache.
pub const ENVIRONMENT: &str = "env";
/// How a program ends that tells of another one that was killed: the shim knows why.
const KILLED: u8 = 137;
/// The programs that create environments.
pub const PROGRAMS: [&str; 5] = ["uv", "python3", CONDAS[0], CONDAS[1], CONDAS[2]];
/// The programs that read conda environment files, the fastest first.
const CONDAS: [&str; 3] = ["micromamba", "mamba", "conda"];

/// Where packages come from, unless the job says so itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Settings {
    /// The URL of an index, or a directory with wheels; none: what pip is told on the machine.
    #[n(0)]
    pub index: Option<String>,
    /// A file with the certificates that it is trusted by.
    #[n(1)]
    pub ca: Option<String>,
}

/// What the program is to do.
#[derive(Debug, Encode, Decode)]
pub struct Order {
    /// The cache of the account.
    #[n(0)]
    pub cache: String,
    /// The files that travel with the job.
    #[n(1)]
    pub code: String,
    /// Their hash.
    #[n(2)]
    pub tree: [u8; 32],
    /// The one that lists packages.
    #[n(3)]
    pub file: String,
    /// The node's package settings.
    #[n(4)]
    pub settings: Settings,
    /// The name of the node, for people.
    #[n(5)]
    pub node: String,
    /// The job's Python options.
    #[n(6)]
    pub options: PythonOptions,
}

/// Why there is no environment.
#[derive(Debug, PartialEq, Eq)]
struct Failure {
    why: String,
    /// Whether the job is to blame, and not the node or the index.
    is_of_job: bool,
    /// Whether somebody has killed the installer.
    is_killed: bool,
}

impl Failure {
    /// An error of the node's disk, at this path.
    fn at(path: &Path) -> impl Fn(io::Error) -> Failure {
        move |error| Failure::of_node(format!("cannot write {}: {error}", path.display()))
    }

    fn of_job(why: impl Into<String>) -> Failure {
        Failure { why: why.into(), is_of_job: true, is_killed: false }
    }

    fn of_node(why: impl Into<String>) -> Failure {
        Failure { why: why.into(), is_of_job: false, is_killed: false }
    }
}

/// Runs it.
#[must_use]
pub fn main() -> ExitCode {
    let taken = take_order().map_err(|error| Failure::of_node(error.to_string()));
    match taken.and_then(|(order, mut answer): (Order, Answer)| make(&order, &mut answer)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { why, is_of_job, is_killed }) => {
            eprintln!("python: {why}");
            match () {
                () if is_of_job => ExitCode::from(EXIT_JOB_ERROR),
                () if is_killed => ExitCode::from(KILLED),
                () => ExitCode::FAILURE,
            }
        }
    }
}

fn make(order: &Order, answer: &mut Answer) -> Result<(), Failure> {
    // Installers record paths without symlinks, and `snapshot` must recognize them.
    let code = Path::new(&order.code);
    let code = code.canonicalize().map_err(Failure::at(code))?;
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    let own = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
    let mut variables: Variables = own.collect();
    variables.insert("YARD_CODE_DIR".into(), code.display().to_string());
    let wanted = Wanted::read(&code, &order.file, &order.options, &variables)?;
    let uv = program("uv", variables.get("PATH").map_or("", String::as_str));
    let (tool, warning) = tool(&wanted, uv.clone(), &variables, &order.node)?;
    let installer = |wanted| Installer::new(&tool, wanted, order, variables.clone());
    let builder = Builder {
        order,
        main: installer(&wanted),
        first: wanted.preinstall.as_deref().map(installer),
    };
    let ready = builder.prepare(answer).map_err(|mut failure| {
        failure.why.extend(warning.iter().map(|warning| format!("; {warning}")));
        failure
    })?;
    let mut activation = match &wanted.conda {
        Some(file) => file.activate(&ready.directory, &variables)?,
        None => Default::default(),
    };
    activation.warnings.extend(warning.into_iter().chain(ready.warnings));
    activation.packages = overlay::distributions(&ready.directory);
    activation.packages.truncate(yard_metrics::limits::PACKAGE_NAMES_MAX);
    let overlay = overlay::Overlay::beside(&code);
    overlay.activate(&ready.directory, uv.as_deref(), &order.options, &mut activation)?;
    let failed = |error| Failure::of_node(format!("cannot report the environment: {error}"));
    answer.add(&activation.line()).map_err(failed)
}

/// What creates the environment on this node, and a warning if its Python is the wrong one.
fn tool(
    wanted: &Wanted,
    uv: Option<PathBuf>,
    variables: &Variables,
    node: &str,
) -> Result<(Tool, Option<String>), Failure> {
    let path = variables.get("PATH").map_or("", String::as_str);
    if wanted.conda.is_some() {
        let conda = CONDAS.iter().find_map(|name| program(name, path)).ok_or_else(|| {
            let why = format!("node {node} has no micromamba, mamba or conda in {path}");
            Failure::of_job(format!("{why}; add its directory to env.PATH"))
        })?;
        return Ok((Tool::Conda(conda), None));
    }
    let request = python::Request::of(wanted, variables)?;
    let (python, warning) = python::find(&request, path, uv.as_deref(), node)?;
    match (uv, wanted.only_uv) {
        (Some(uv), _) => Ok((Tool::Uv(uv, python), warning)),
        (None, None) => Ok((Tool::Pip(python), warning)),
        (None, Some(only)) => {
            Err(Failure::of_job(format!("{only} needs uv, which node {node} does not have")))
        }
    }
}

/// Where a program is, in the directories in which the job looks for them.
fn program(name: &str, path: &str) -> Option<PathBuf> {
    let places = yard_agent_base::search_path::paths(name, path).into_iter().map(PathBuf::from);
    places
        .into_iter()
        .find(|place| nix::unistd::access(place, nix::unistd::AccessFlags::X_OK).is_ok())
}

/// What a machine can do for jobs with packages: `found` says where the [`PROGRAMS`] are.
pub fn capabilities(found: impl Fn(&str) -> Option<String>) -> [Capability; 4] {
    let (uv, python) = (found("uv"), found("python3"));
    let capability = |name: &str, found: Result<String, String>| Capability {
        name: name.into(),
        lacks: found.as_ref().err().map(|why| why.as_str().into()),
        found: found.unwrap_or_default().into(),
    };
    let lock = uv.clone().ok_or("uv not found in job_path (agent.toml): install it".into());
    let any = match (uv, python) {
        (_, None) => Err("python3 not found in job_path (agent.toml): install it".into()),
        (Some(uv), Some(_)) => Ok(uv),
        (None, Some(python)) => match python::lacks_pip(Path::new(&python)) {
            true => Err("python3 has no ensurepip module: install python3-venv or uv".into()),
            false => Ok(python),
        },
    };
    let conda = CONDAS.into_iter().find_map(&found);
    let lacks = "no micromamba, mamba or conda found in job_path (agent.toml): install one";
    [
        capability(capability::PACKAGES, any),
        capability(capability::PACKAGES_CONDA, conda.ok_or(lacks.into())),
        capability(capability::PACKAGES_LOCKED, lock),
        capability(capability::PACKAGES_OPTIONS, Ok(String::new())),
    ]
}
