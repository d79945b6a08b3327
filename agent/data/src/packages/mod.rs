//! Python environments of jobs. Dependencies are installed once for a Unix account and cached for
//! its next jobs (`yard_agent_base::cache`). Each attempt has its own *overlay* on that
//! environment, with the projects of the job's code and with its writes (docs/adr/software.md).
//!
//! The program `yard python-packages` does this as the job's user and in the ranks' sandbox,
//! because installing a package runs its code.
//!
//! - `request` finds what the job's package list depends on, with `requirements`, `pyproject`,
//!   `conda` and `text_file`. `local` fingerprints packages that come from files.
//! - `python` selects the interpreter, and `index` where packages come from.
//! - `cluster` gives all environments of a job the same versions, and copies other nodes' ones.
//! - `environment` finds or creates the cached environment, and `overlay` holds the job's projects.
//! - `snapshot` saves an overlay for the next job with the same code.
//! - `private` copies an environment where no overlay file system can be mounted.
//! - `installer` builds the commands of uv and conda, and `process` runs them.
//! - `activation` describes how the job's processes enter the prepared environment.
//! - `diagnosis` summarizes an installer's failure in one line, and blames the job or the node.
//!
//! **Invariant:** the cache key of an environment covers all that the environment depends on: the
//! requirements, the interpreter, the installer and its settings. No cached environment refers to a
//! job's directory.

mod activation;
mod cluster;
mod conda;
mod diagnosis;
mod environment;
mod index;
mod inherited;
mod installer;
mod local;
mod overlay;
mod private;
mod process;
mod pyproject;
mod python;
mod request;
mod requirements;
mod snapshot;
mod text_file;

pub use activation::Activation;
pub use cluster::{AgentRequest, PinsReply};
pub use inherited::InheritedVariables;

use cluster::{Pins, exchange_pins};
use environment::{EnvironmentBuilder, ReadyEnvironment};
use index::Variables;
use installer::{Base, Installer, Programs};
use minicbor::{Decode, Encode};
use overlay::Overlay;
use python::PythonSearch;
use request::RequestedPackages;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use yard_agent_base::cache::{
    DOWNLOADS_KEY, LockedEntry, ResponseWriter, compute_key, read_request,
};
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_agent_base::shim_dir::PYTHON_OVERLAY_DIR;
use yard_common::spec::python::PythonOptions;
use yard_core::command::{Capability, capability};

/// The directory of the environment, within its entry of the cache.
pub const ENVIRONMENT_DIRECTORY: &str = "env";
/// The directory of an overlay that has the layout of an environment.
pub const OVERLAY_FILES: &str = "files";
/// The exit code that reports that the installer was killed by SIGKILL. The shim determines the
/// cause of the kill.
const EXIT_KILLED: u8 = 137;
const NO_UV_MESSAGE: &str =
    "uv not found; put it next to yard, there or on the coordinators (`pip install uv` has it)";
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
    /// The shim's directory, which has the attempt's overlay and the agent's socket for pins.
    #[n(7)]
    pub shim_directory: String,
    /// Where uv is searched if the job's own `PATH` has none.
    #[n(8)]
    pub uv_search_path: String,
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

    #[cfg(test)]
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

/// Runs `yard python-copy`, which completes an overlay's `files` to a copy of an environment.
#[must_use]
pub fn python_copy_main(environment: &Path, files: &Path) -> ExitCode {
    let result = private::copy_environment(environment, files);
    let result =
        result.inspect_err(|error| eprintln!("python: cannot copy the environment: {error}"));
    if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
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
    let search_path = variables.get("PATH").map_or("", String::as_str);
    let uv = find_program("uv", &format!("{search_path}:{}", request.uv_search_path));
    let cache = Path::new(&request.cache_directory);
    let downloads = LockedEntry::lock_shared(cache, DOWNLOADS_KEY)
        .and_then(|downloads| downloads.mark_used_and_complete().map(|()| downloads))
        .map_err(PackageFailure::write_error_at(cache))?;
    let overlay_directory = Path::new(&request.shim_directory).join(PYTHON_OVERLAY_DIR);
    let overlay = Overlay { code_directory: &code_directory, directory: &overlay_directory };
    let environment = agree_on_environment(request, &packages, |pins| {
        let (programs, warning) = select_programs(
            (request, &packages),
            uv.clone(),
            &variables,
            (pins, downloads.path()),
        )?;
        let new_installer =
            |packages| Installer::new(&programs, packages, request, variables.clone());
        let builder = EnvironmentBuilder {
            request,
            main_installer: new_installer(&packages),
            preinstaller: packages.preinstall.as_deref().map(new_installer),
            overlay: &overlay,
            pins,
        };
        let mut environment = builder.prepare(response)?;
        environment.warnings.extend(warning);
        Ok(environment)
    })?;
    let mut activation = match &packages.conda {
        Some(conda_file) => conda_file.compute_activation(&environment.directory, &variables)?,
        None => Activation::default(),
    };
    activation.warnings = environment.warnings;
    activation.packages = overlay::installed_distributions(&environment.directory);
    activation.packages.truncate(yard_metrics::limits::PACKAGE_NAMES_MAX);
    if let Some(uv) = &uv {
        let directories = (&*environment.directory, &*packages.working_directory);
        overlay.write_configs(index::configs_for_job(&request.settings, &variables))?;
        overlay.write_wrappers(directories, uv, &request.options, &mut activation)?;
    }
    let response_error =
        |error| PackageFailure::node_error(format!("cannot report the environment: {error}"));
    response.write_line(&activation.to_line()).map_err(response_error)
}

/// Returns an environment with the job's pins, which the first node to finish one decides.
/// `prepare` finds or creates an environment, with the given pins if there are any.
fn agree_on_environment(
    request: &EnvironmentRequest,
    packages: &RequestedPackages,
    mut prepare: impl FnMut(Option<&Pins>) -> Result<ReadyEnvironment, PackageFailure>,
) -> Result<ReadyEnvironment, PackageFailure> {
    let shim_dir = Path::new(&request.shim_directory);
    let reply = exchange_pins(shim_dir, /* proposal */ None)?;
    if let Some(pins) = Pins::from_text(&reply.pinned) {
        return prepare(Some(&pins));
    }
    // A local project may compute its requirements from any file of the code.
    let inputs = |has_local_projects: bool| {
        let options = format!("{:?} {:?}", request.options, std::env::var_os("UV_PYTHON"));
        let parts = packages.cache_key_parts.iter().chain([&options]).map(String::as_bytes);
        compute_key(parts.chain(has_local_projects.then_some(&request.code_hash[..])))
    };
    let inherited = Pins::from_text(&reply.inherited);
    let inherited = inherited.filter(|pins| [false, true].map(inputs).contains(&pins.inputs));
    let environment = prepare(inherited.as_ref())?;
    let proposal =
        Pins { inputs: inputs(environment.has_local_projects), ..environment.pins.clone() };
    match Pins::from_text(&exchange_pins(shim_dir, Some(&proposal))?.pinned) {
        Some(pins) if !pins.has_same_versions(&proposal) => {
            println!("another node of the job has other versions; installing those");
            prepare(Some(&pins))
        }
        Some(_) | None => Ok(environment),
    }
}

/// Selects the programs that create the environment. May return a warning about its Python.
fn select_programs(
    (request, packages): (&EnvironmentRequest, &RequestedPackages),
    uv: Option<PathBuf>,
    variables: &Variables,
    (pins, downloads): (Option<&Pins>, &Path),
) -> Result<(Programs, Option<String>), PackageFailure> {
    let (node, search_path) = (&request.node, variables.get("PATH").map_or("", String::as_str));
    let needs_uv = packages.preinstall.is_some()
        || packages.conda.as_ref().is_none_or(|file| !file.pip_lines.is_empty());
    let missing_uv = || PackageFailure::job_error(format!("node {node}: {NO_UV_MESSAGE}"));
    let uv = uv.or((!needs_uv).then(PathBuf::new)).ok_or_else(missing_uv)?;
    if packages.conda.is_some() {
        let conda = CONDA_PROGRAMS.iter().find_map(|name| find_program(name, search_path));
        let conda = conda.ok_or_else(|| {
            let reason = format!("node {node} has no micromamba, mamba or conda in {search_path}");
            PackageFailure::job_error(format!("{reason}; add its directory to env.PATH"))
        })?;
        return Ok((Programs { uv, base: Base::Conda(conda), downloads: downloads.into() }, None));
    }
    let search =
        PythonSearch { packages, variables, uv: &uv, uv_cache: downloads.join("uv"), node };
    let (python, warning) = search.find(pins.map(|pins| &*pins.python))?;
    Ok((Programs { uv, base: Base::Python(python), downloads: downloads.into() }, warning))
}

/// Where a node has uv: in its `job_path`, or else next to `yard`.
#[must_use]
pub fn uv_search_path(job_search_path: &str, yard_executable: impl AsRef<Path>) -> String {
    format!("{job_search_path}:{}", yard_executable.as_ref().with_file_name("").display())
}

/// Finds an executable in a search path.
#[must_use]
pub fn find_program(name: &str, search_path: &str) -> Option<PathBuf> {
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
    let installer_path = match python {
        Some(_) => uv.ok_or(NO_UV_MESSAGE.into()),
        None => Err("python3 not found in job_path (agent.toml): install it".into()),
    };
    let conda = CONDA_PROGRAMS.into_iter().find_map(&locate);
    let no_conda_reason =
        "no micromamba, mamba or conda found in job_path (agent.toml): install one";
    [
        capability(capability::PACKAGES, installer_path.clone()),
        capability(capability::PACKAGES_CONDA, conda.ok_or(no_conda_reason.into())),
        capability(capability::PACKAGES_LOCKED, installer_path),
        capability(capability::PACKAGES_OPTIONS, Ok(String::new())),
    ]
}
