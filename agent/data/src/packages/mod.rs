//! Python environments of jobs. Dependencies are installed once for a Unix account and cached for
//! its next jobs (`yard_agent_base::cache`). Projects that are part of the job's code are installed
//! for each job, into an *overlay*: an installation prefix in its scratch directory
//! (docs/adr/software.md).
//!
//! The program `yard python-packages` does this as the job's user and in the ranks' sandbox,
//! because installing a package runs its code.
//!
//! - `request` reads the job's package list; `requirements`, `pyproject` and `conda` parse it.
//! - `local` fingerprints packages that come from local files. `python` selects the interpreter.
//! - `index` decides where packages come from, so that pip and uv agree.
//! - `environment` finds or creates the cached environment, and `overlay` holds the job's projects.
//! - `snapshot` saves an overlay for the next job with the same code.
//! - `installer` builds the commands of uv, pip and conda, and `process` runs them.
//! - `activation` describes how the job's processes enter the prepared environment.
//! - `diagnosis` summarizes an installer's failure in one line, and blames the job or the node.
//!
//! **Invariant:** the cache key of an environment covers all that the environment depends on: the
//! requirements, the interpreter, the installer and its settings. No cached environment refers to a
//! job's directory.

mod activation;
mod conda;
mod diagnosis;
mod environment;
mod index;
mod inherited;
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
pub use inherited::InheritedVariables;

use environment::EnvironmentBuilder;
use index::Variables;
use installer::{Installer, InstallerProgram};
use minicbor::{Decode, Encode};
use request::RequestedPackages;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use yard_agent_base::cache::{ResponseWriter, read_request};
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_common::spec::python::PythonOptions;
use yard_core::command::{Capability, capability};

/// The directory of the environment, within its entry of the cache.
pub const ENVIRONMENT_DIRECTORY: &str = "env";
/// The exit code that reports that the installer was killed by SIGKILL. The shim determines the
/// cause of the kill.
const EXIT_KILLED: u8 = 137;
/// The programs that create environments.
pub const ENVIRONMENT_PROGRAMS: [&str; 5] =
    ["uv", "python3", CONDA_PROGRAMS[0], CONDA_PROGRAMS[1], CONDA_PROGRAMS[2]];
/// The programs that read conda environment files, the fastest first.
const CONDA_PROGRAMS: [&str; 3] = ["micromamba", "mamba", "conda"];

/// The node's package sources, which a job may override.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PackageSettings {
    /// The URL of an index, or a directory with wheels. If `None`, the node's pip configuration
    /// applies.
    #[n(0)]
    pub index: Option<String>,
    /// A file with the CA certificates for the index.
    #[n(1)]
    pub ca_file: Option<String>,
    /// The agent's proxy and certificates.
    #[n(2)]
    #[cbor(default)]
    pub inherited: InheritedVariables,
}

/// The request to `yard python-packages`.
#[derive(Debug, Encode, Decode)]
pub struct EnvironmentRequest {
    /// The cache directory of the job's Unix account.
    #[n(0)]
    pub cache_directory: String,
    /// The directory with the job's uploaded code.
    #[n(1)]
    pub code_directory: String,
    /// The hash of the uploaded code.
    #[n(2)]
    pub code_hash: [u8; 32],
    /// The file that lists the packages, relative to `code_directory`.
    #[n(3)]
    pub package_file: String,
    /// The node's package settings.
    #[n(4)]
    pub settings: PackageSettings,
    /// The name of the node, for messages.
    #[n(5)]
    pub node: String,
    /// The job's Python options.
    #[n(6)]
    pub options: PythonOptions,
}

/// Why the environment could not be prepared.
#[derive(Debug, PartialEq, Eq)]
struct PackageFailure {
    message: String,
    cause: FailureCause,
}

/// The kind of a [`PackageFailure`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FailureCause {
    /// The job is to blame.
    Job,
    /// The package index did not respond.
    IndexUnreachable,
    /// The installer was killed by SIGKILL.
    Killed,
    /// Any other problem of the node.
    Node,
}

impl PackageFailure {
    /// Returns a function that converts an I/O error into a failure of the node, with the message
    /// "cannot write `path`".
    fn write_error_at(path: &Path) -> impl Fn(io::Error) -> PackageFailure {
        move |error| PackageFailure::node_error(format!("cannot write {}: {error}", path.display()))
    }

    fn job_error(message: impl Into<String>) -> PackageFailure {
        PackageFailure { message: message.into(), cause: FailureCause::Job }
    }

    fn node_error(message: impl Into<String>) -> PackageFailure {
        PackageFailure { message: message.into(), cause: FailureCause::Node }
    }

    fn is_job_error(&self) -> bool {
        self.cause == FailureCause::Job
    }
}

/// Runs `yard python-packages`.
#[must_use]
pub fn python_packages_main() -> ExitCode {
    let result = read_request()
        .map_err(|error| PackageFailure::node_error(error.to_string()))
        .and_then(|(request, mut response): (EnvironmentRequest, ResponseWriter)| {
            prepare_environment(&request, &mut response)
        });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(PackageFailure { message, cause }) => {
            eprintln!("python: {message}");
            match cause {
                FailureCause::Job => ExitCode::from(EXIT_JOB_ERROR),
                FailureCause::Killed => ExitCode::from(EXIT_KILLED),
                FailureCause::IndexUnreachable | FailureCause::Node => ExitCode::FAILURE,
            }
        }
    }
}

fn prepare_environment(
    request: &EnvironmentRequest,
    response: &mut ResponseWriter,
) -> Result<(), PackageFailure> {
    // Resolve symlinks, as installers do in the paths that they record. Otherwise `snapshot` would
    // not recognize the recorded paths.
    let code_directory = Path::new(&request.code_directory);
    let code_directory = code_directory.canonicalize().map_err(|error| {
        PackageFailure::node_error(format!("cannot resolve {}: {error}", code_directory.display()))
    })?;
    let to_string = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    let inherited_variables =
        std::env::vars_os().map(|(name, value)| (to_string(name), to_string(value)));
    let mut variables: Variables = inherited_variables.collect();
    variables.insert("YARD_CODE_DIR".into(), code_directory.display().to_string());
    let packages = RequestedPackages::read(
        &code_directory,
        &request.package_file,
        &request.options,
        &variables,
    )?;
    let uv = find_program("uv", variables.get("PATH").map_or("", String::as_str));
    let (installer_program, warning) =
        select_installer_program(&packages, uv.clone(), &variables, &request.node)?;
    let new_installer =
        |packages| Installer::new(&installer_program, packages, request, variables.clone());
    let builder = EnvironmentBuilder {
        request,
        main_installer: new_installer(&packages),
        // Installs the packages of `python.preinstall`, before all others.
        preinstaller: packages.preinstall.as_deref().map(new_installer),
    };
    let environment = builder.prepare(response).map_err(|mut failure| {
        failure.message.extend(warning.iter().map(|warning| format!("; {warning}")));
        failure
    })?;
    let mut activation = match &packages.conda {
        Some(conda_file) => conda_file.compute_activation(&environment.directory, &variables)?,
        None => Activation::default(),
    };
    activation.warnings.extend(warning.into_iter().chain(environment.warnings));
    activation.packages = overlay::installed_distributions(&environment.directory);
    activation.packages.truncate(yard_metrics::limits::PACKAGE_NAMES_MAX);
    let overlay = overlay::Overlay::for_code_directory(&code_directory);
    overlay.activate(&environment.directory, uv.as_deref(), &request.options, &mut activation)?;
    let response_error =
        |error| PackageFailure::node_error(format!("cannot report the environment: {error}"));
    response.write_line(&activation.to_line()).map_err(response_error)
}

/// Selects the program that creates the environment. Also returns a warning if its Python is not
/// the requested version.
fn select_installer_program(
    packages: &RequestedPackages,
    uv: Option<PathBuf>,
    variables: &Variables,
    node: &str,
) -> Result<(InstallerProgram, Option<String>), PackageFailure> {
    let search_path = variables.get("PATH").map_or("", String::as_str);
    if packages.conda.is_some() {
        let conda = CONDA_PROGRAMS
            .iter()
            .find_map(|name| find_program(name, search_path))
            .ok_or_else(|| {
                let reason =
                    format!("node {node} has no micromamba, mamba or conda in {search_path}");
                PackageFailure::job_error(format!("{reason}; add its directory to env.PATH"))
            })?;
        return Ok((InstallerProgram::Conda(conda), None));
    }
    let version_request = python::VersionRequest::read(packages, variables)?;
    let (python, warning) =
        python::find_interpreter(&version_request, search_path, uv.as_deref(), node)?;
    match (uv, packages.uv_required_by) {
        (Some(uv), _) => Ok((InstallerProgram::Uv(uv, python), warning)),
        (None, None) => Ok((InstallerProgram::Pip(python), warning)),
        (None, Some(feature)) => Err(PackageFailure::job_error(format!(
            "{feature} needs uv, which node {node} does not have"
        ))),
    }
}

/// Finds an executable in the job's search path.
fn find_program(name: &str, search_path: &str) -> Option<PathBuf> {
    which::which_in_global(name, Some(search_path)).ok()?.find(|path| path.is_absolute())
}

/// The node's capabilities for Python packages. Given the name of one of the
/// [`ENVIRONMENT_PROGRAMS`], `locate` returns its path, or `None` if it is not installed.
pub fn capabilities(locate: impl Fn(&str) -> Option<String>) -> [Capability; 4] {
    let uv = locate("uv");
    let python = locate("python3");
    let capability = |name: &str, result: Result<String, String>| Capability {
        name: name.into(),
        unavailable_reason: result.as_ref().err().map(|reason| reason.as_str().into()),
        details: result.unwrap_or_default().into(),
    };
    let uv_path = uv.clone().ok_or("uv not found in job_path (agent.toml): install it".into());
    let installer_path = match (uv, python) {
        (_, None) => Err("python3 not found in job_path (agent.toml): install it".into()),
        (Some(uv), Some(_)) => Ok(uv),
        (None, Some(python)) => {
            if python::lacks_ensurepip(Path::new(&python)) {
                Err("python3 has no ensurepip module: install python3-venv or uv".into())
            } else {
                Ok(python)
            }
        }
    };
    let conda = CONDA_PROGRAMS.into_iter().find_map(&locate);
    let no_conda_reason =
        "no micromamba, mamba or conda found in job_path (agent.toml): install one";
    [
        capability(capability::PACKAGES, installer_path),
        capability(capability::PACKAGES_CONDA, conda.ok_or(no_conda_reason.into())),
        capability(capability::PACKAGES_LOCKED, uv_path),
        capability(capability::PACKAGES_OPTIONS, Ok(String::new())),
    ]
}
