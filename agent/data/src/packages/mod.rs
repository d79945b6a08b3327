//! Python environments of jobs. Dependencies are installed once for an account and cached for its
//! next jobs (`yard_agent_base::cache`). Projects that are part of the job's code are installed for
//! each job, into an overlay in its scratch directory (docs/adr/0056).
//!
//! The program `yard python-packages` does this as the job's user and in the ranks' sandbox,
//! because installing a package runs its code.
//!
//! - `request` reads what the job asks for, through `requirements`, `pyproject` and `conda`.
//! - `local` fingerprints files that are installed, and `python` selects the interpreter.
//! - `index` decides where packages come from, so that pip and uv agree.
//! - `environment` finds or creates the cached environment, and `overlay` the job's own part.
//! - `snapshot` saves an overlay for the next job with the same code.
//! - `installer` builds the commands of uv, pip and conda, and `process` runs them.
//! - `diagnosis` summarizes an installer's failure in one line, and decides whose fault it is.
//!
//! **Invariant:** the key of an environment covers all that it depends on: the requirements, the
//! interpreter, the installer and its settings. No cached environment refers to a job's directory.

mod activation;
mod conda;
mod diagnosis;
mod environment;
mod index;
mod installer;
mod local;
mod overlay;
mod process;
mod pyproject;
mod python;
mod request;
mod requirements;
mod snapshot;

pub use activation::Activation;

use environment::Builder;
use index::Variables;
use installer::{Installer, Tool};
use minicbor::{Decode, Encode};
use request::PackageRequest;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use yard_agent_base::cache::{ResponseWriter, read_request};
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_common::spec::python::PythonOptions;
use yard_core::command::{Capability, capability};

/// The directory of the environment, within its entry of the cache.
pub const ENVIRONMENT: &str = "env";
/// The exit code that reports that the installer was killed by SIGKILL. The shim determines why.
const EXIT_KILLED: u8 = 137;
/// The programs that create environments.
pub const PROGRAMS: [&str; 5] =
    ["uv", "python3", CONDA_PROGRAMS[0], CONDA_PROGRAMS[1], CONDA_PROGRAMS[2]];
/// The programs that read conda environment files, the fastest first.
const CONDA_PROGRAMS: [&str; 3] = ["micromamba", "mamba", "conda"];

/// The node's package sources, which a job may override.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Settings {
    /// The URL of an index, or a directory with wheels. If `None`, the node's pip configuration
    /// applies.
    #[n(0)]
    pub index: Option<String>,
    /// A file with the CA certificates for the index.
    #[n(1)]
    pub ca: Option<String>,
}

/// The request to `yard python-packages`.
#[derive(Debug, Encode, Decode)]
pub struct EnvironmentRequest {
    /// The account's cache directory.
    #[n(0)]
    pub cache: String,
    /// The directory with the job's uploaded code.
    #[n(1)]
    pub code: String,
    /// The hash of the uploaded code.
    #[n(2)]
    pub code_hash: [u8; 32],
    /// The file that lists the packages, relative to `code`.
    #[n(3)]
    pub file: String,
    /// The node's package settings.
    #[n(4)]
    pub settings: Settings,
    /// The name of the node, for messages.
    #[n(5)]
    pub node: String,
    /// The job's Python options.
    #[n(6)]
    pub options: PythonOptions,
}

/// Why the environment could not be prepared.
#[derive(Debug, PartialEq, Eq)]
struct Failure {
    why: String,
    /// Whether the job is to blame, and not the node or the index.
    is_job_error: bool,
    /// Whether the installer was killed by SIGKILL.
    is_killed: bool,
}

impl Failure {
    /// Returns a function that converts a write error at `path` into a failure of the node.
    fn at(path: &Path) -> impl Fn(io::Error) -> Failure {
        move |error| Failure::node_error(format!("cannot write {}: {error}", path.display()))
    }

    fn job_error(why: impl Into<String>) -> Failure {
        Failure { why: why.into(), is_job_error: true, is_killed: false }
    }

    fn node_error(why: impl Into<String>) -> Failure {
        Failure { why: why.into(), is_job_error: false, is_killed: false }
    }
}

/// Runs `yard python-packages`.
#[must_use]
pub fn main() -> ExitCode {
    let request = read_request().map_err(|error| Failure::node_error(error.to_string()));
    match request.and_then(|(order, mut answer): (EnvironmentRequest, ResponseWriter)| {
        prepare_environment(&order, &mut answer)
    }) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure { why, is_job_error, is_killed }) => {
            eprintln!("python: {why}");
            if is_job_error {
                ExitCode::from(EXIT_JOB_ERROR)
            } else if is_killed {
                ExitCode::from(EXIT_KILLED)
            } else {
                ExitCode::FAILURE
            }
        }
    }
}

fn prepare_environment(
    order: &EnvironmentRequest,
    answer: &mut ResponseWriter,
) -> Result<(), Failure> {
    // Installers record paths without symlinks, and `snapshot` must recognize them.
    let code = Path::new(&order.code);
    let code = code.canonicalize().map_err(Failure::at(code))?;
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    let inherited = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
    let mut variables: Variables = inherited.collect();
    variables.insert("YARD_CODE_DIR".into(), code.display().to_string());
    let wanted = PackageRequest::read(&code, &order.file, &order.options, &variables)?;
    let uv = find_program("uv", variables.get("PATH").map_or("", String::as_str));
    let (tool, warning) = select_tool(&wanted, uv.clone(), &variables, &order.node)?;
    let installer = |wanted| Installer::new(&tool, wanted, order, variables.clone());
    let builder = Builder {
        order,
        main: installer(&wanted),
        preinstall: wanted.preinstall.as_deref().map(installer),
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
    let failed = |error| Failure::node_error(format!("cannot report the environment: {error}"));
    answer.add(&activation.line()).map_err(failed)
}

/// Selects the tool that creates the environment. Also returns a warning if its Python is not the
/// requested version.
fn select_tool(
    wanted: &PackageRequest,
    uv: Option<PathBuf>,
    variables: &Variables,
    node: &str,
) -> Result<(Tool, Option<String>), Failure> {
    let path = variables.get("PATH").map_or("", String::as_str);
    if wanted.conda.is_some() {
        let conda =
            CONDA_PROGRAMS.iter().find_map(|name| find_program(name, path)).ok_or_else(|| {
                let why = format!("node {node} has no micromamba, mamba or conda in {path}");
                Failure::job_error(format!("{why}; add its directory to env.PATH"))
            })?;
        return Ok((Tool::Conda(conda), None));
    }
    let request = python::Request::of(wanted, variables)?;
    let (python, warning) = python::find(&request, path, uv.as_deref(), node)?;
    match (uv, wanted.requires_uv) {
        (Some(uv), _) => Ok((Tool::Uv(uv, python), warning)),
        (None, None) => Ok((Tool::Pip(python), warning)),
        (None, Some(feature)) => {
            Err(Failure::job_error(format!("{feature} needs uv, which node {node} does not have")))
        }
    }
}

/// Finds an executable in the job's search path.
fn find_program(name: &str, path: &str) -> Option<PathBuf> {
    let candidates = yard_agent_base::search_path::paths(name, path).into_iter().map(PathBuf::from);
    candidates
        .into_iter()
        .find(|candidate| nix::unistd::access(candidate, nix::unistd::AccessFlags::X_OK).is_ok())
}

/// The node's capabilities for Python packages. `locate` returns the path of each of the
/// [`PROGRAMS`] that is installed.
pub fn capabilities(locate: impl Fn(&str) -> Option<String>) -> [Capability; 4] {
    let uv = locate("uv");
    let python = locate("python3");
    let capability = |name: &str, result: Result<String, String>| Capability {
        name: name.into(),
        lacks: result.as_ref().err().map(|why| why.as_str().into()),
        found: result.unwrap_or_default().into(),
    };
    let lock = uv.clone().ok_or("uv not found in job_path (agent.toml): install it".into());
    let installer = match (uv, python) {
        (_, None) => Err("python3 not found in job_path (agent.toml): install it".into()),
        (Some(uv), Some(_)) => Ok(uv),
        (None, Some(python)) => {
            if python::lacks_pip(Path::new(&python)) {
                Err("python3 has no ensurepip module: install python3-venv or uv".into())
            } else {
                Ok(python)
            }
        }
    };
    let conda = CONDA_PROGRAMS.into_iter().find_map(&locate);
    let no_conda = "no micromamba, mamba or conda found in job_path (agent.toml): install one";
    [
        capability(capability::PACKAGES, installer),
        capability(capability::PACKAGES_CONDA, conda.ok_or(no_conda.into())),
        capability(capability::PACKAGES_LOCKED, lock),
        capability(capability::PACKAGES_OPTIONS, Ok(String::new())),
    ]
}
