//! Builds and runs the commands that install packages: uv, and conda and its pip for an
//! environment file. These programs are the *installers*.

use super::cluster::Pins;
use super::index::{self, Variables, home_directory};
use super::overlay::{self, LocalProject};
use super::process::{self, ProcessOutput};
use super::pyproject::{PYPROJECT_FILE, Project};
use super::python::Python;
use super::request::{DependencyFormat, RequestedPackages};
use super::{
    ENVIRONMENT_DIRECTORY, EnvironmentRequest, FailureCause, PackageFailure, diagnosis,
    requirements,
};
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use yard_agent_base::cache::compute_key;

/// Temporary files for the installer. They are created in its working directory, so that relative
/// `-r` paths in them still resolve: such a path is relative to the file that contains it.
const REQUIREMENTS_FILE: &str = ".yard-requirements.txt";
const CONSTRAINTS_FILE: &str = ".yard-constraints.txt";
/// Variables that affect package builds.
const BUILD_VARIABLES: [&str; 9] = [
    "CC",
    "CXX",
    "CFLAGS",
    "CXXFLAGS",
    "LDFLAGS",
    "CMAKE_ARGS",
    "CUDA_HOME",
    "FORCE_CUDA",
    "TORCH_CUDA_ARCH_LIST",
];
/// The prefixes of other variables that affect package builds.
const BUILD_VARIABLE_PREFIXES: [&str; 3] = ["HOROVOD_", "DS_BUILD_", "FLASH_ATTENTION_"];
/// Variables that name files whose contents affect what is installed.
const FILE_PATH_VARIABLES: [&str; 5] =
    ["PIP_CONFIG_FILE", "UV_CONSTRAINT", "UV_BUILD_CONSTRAINT", "UV_OVERRIDE", "UV_CONFIG_FILE"];
/// The suffixes of variables that hold credentials, which do not affect what is installed.
const CREDENTIAL_SUFFIXES: [&str; 2] = ["_USERNAME", "_PASSWORD"];
/// Variables that would make an installer use another Python or other modules.
const REMOVED_VARIABLES: [&str; 5] =
    ["PYTHONPATH", "PYTHONHOME", "VIRTUAL_ENV", "CONDA_PREFIX", "UV_PYTHON"];
/// The prefixes of the installers' own variables.
const INSTALLER_VARIABLE_PREFIXES: [&str; 6] =
    ["PIP_", "UV_", "CONDA_CHANNEL", "CONDA_OVERRIDE_", "CONDA_SUBDIR", "MAMBA_CHANNEL"];

/// The programs with which this node creates an environment.
pub(super) struct Programs {
    pub(super) uv: PathBuf,
    pub(super) base: Base,
    /// The cache entry that holds their download caches.
    pub(super) downloads: PathBuf,
}

/// What an environment starts from.
pub(super) enum Base {
    Python(Python),
    /// The path of micromamba, mamba or conda.
    Conda(PathBuf),
}

/// Installs one set of [`RequestedPackages`], in the environment of a cache `entry`. That cannot be
/// moved later, because its scripts contain the path of their Python.
pub(super) struct Installer<'a> {
    programs: &'a Programs,
    pub(super) packages: &'a RequestedPackages,
    request: &'a EnvironmentRequest,
    variables: Variables,
    /// Whether uv must run with `--no-index`.
    is_index_disabled: bool,
    /// Whether the node's `packages.index` is a directory of wheels that serves as the fallback if
    /// the job's index is unreachable.
    has_wheel_fallback: bool,
    /// Whether the job or the node sets indexes that only uv reads.
    has_uv_indexes: bool,
}

impl<'a> Installer<'a> {
    pub(super) fn new(
        programs: &'a Programs,
        packages: &'a RequestedPackages,
        request: &'a EnvironmentRequest,
        mut variables: Variables,
    ) -> Installer<'a> {
        let has_uv_indexes = index::has_uv_indexes(&variables);
        let has_wheel_fallback =
            index::apply_node_settings(&request.settings, packages, &mut variables);
        let own_file =
            variables.get("PIP_CONFIG_FILE").map(|it| packages.working_directory.join(it));
        let pip_config = index::read_pip_config(&home_directory(&variables), own_file);
        let is_index_disabled = index::configure_uv(packages, &pip_config, &mut variables);
        Installer {
            programs,
            packages,
            request,
            variables,
            is_index_disabled,
            has_wheel_fallback,
            has_uv_indexes,
        }
    }

    /// The inputs of the environment's cache key: everything that the environment depends on.
    pub(super) fn cache_key_parts(&self) -> Vec<String> {
        let affects_key = |name: &str| {
            let is_setting =
                INSTALLER_VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
            let is_credential = CREDENTIAL_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
            (is_setting && !is_credential && !diagnosis::is_version_variable(name))
                || is_build_variable(name)
        };
        let variables = self.variables.iter().filter(|(name, _)| affects_key(name));
        let variables = variables.map(|(name, value)| format!("{name}={value}"));
        let home = home_directory(&self.variables);
        let path_lists = FILE_PATH_VARIABLES.iter().filter_map(|name| self.variables.get(*name));
        let listed_paths = path_lists.flat_map(|path_list| path_list.split_whitespace());
        let mut files: Vec<PathBuf> =
            listed_paths.map(|path| self.packages.working_directory.join(path)).collect();
        // Other nodes may copy the environment.
        files.push("/etc/os-release".into());
        let program_description = match &self.programs.base {
            Base::Python(python) => format!("{python:?}"),
            Base::Conda(conda) => {
                files.extend([".condarc", ".mambarc"].map(|name| home.join(name)));
                // Programs in a conda environment contain its path.
                format!("{} {}", conda.display(), self.request.cache_directory)
            }
        };
        let read_text =
            |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        let texts =
            index::read_config_texts(&home).chain(self.packages.cache_key_parts.iter().cloned());
        let parts = [program_description, std::env::consts::ARCH.into()]
            .into_iter()
            .chain(variables)
            .chain(files.iter().map(read_text))
            .chain(texts);
        // Neither credentials nor the job's directory affect what is installed.
        let code_directory = self.packages.code_directory.to_string_lossy();
        let normalize = |text: String| {
            index::expand_variables(&text, &self.variables).replace(&*code_directory, "")
        };
        parts.map(|text| diagnosis::redact_credentials(&normalize(text))).collect()
    }

    /// The variables that give the job's own projects their version, encoded for a cache key.
    pub(super) fn encoded_version_variables(&self) -> Vec<u8> {
        let variables =
            self.variables.iter().filter(|(name, _)| diagnosis::is_version_variable(name));
        variables.flat_map(|(name, value)| format!("{name}={value}\0").into_bytes()).collect()
    }

    /// Creates the environment, with its conda packages or else with pip, as `python -m venv` does.
    pub(super) fn create_environment(
        &self,
        entry: &Path,
        pins: &Pins,
    ) -> Result<(), PackageFailure> {
        let environment = entry.join(ENVIRONMENT_DIRECTORY);
        match &self.programs.base {
            Base::Python(python) => {
                let mut command = self.uv_command(&["venv", "-q", "--no-project"], entry);
                command.arg("--python").arg(&python.path).arg(environment);
                self.run(command, entry)?;
                let wheels = python.seed_wheels();
                let mut command = self.pip_command("install", entry);
                // The job's constraints and indexes are meant for its own packages.
                command.args(["-q", "--no-config", "--offline", "--no-index"]).args(&wheels);
                remove_variables(&mut command, |name| {
                    name.starts_with("UV_") && name != "UV_CACHE_DIR"
                });
                if wheels.is_empty() { Ok(()) } else { self.run(command, entry).map(drop) }
            }
            Base::Conda(conda) => {
                let file = entry.join("environment.yml");
                let text =
                    self.packages.conda.as_ref().map(|it| it.to_yaml_without_pip_list(&pins.conda));
                fs::write(&file, text.unwrap_or_default())
                    .map_err(PackageFailure::write_error_at(&file))?;
                let mut command = self.base_command(conda, entry);
                command
                    .args(["env", "create", "--file"])
                    .arg(file)
                    .arg("--prefix")
                    .arg(environment);
                self.run(command, entry).map(drop)
            }
        }
    }

    /// Fails if the project's `uv.lock` does not match its dependencies.
    pub(super) fn check_lock(&self, entry: &Path) -> Result<(), PackageFailure> {
        let check = || {
            let mut command = self.uv_command(&["lock", "--locked"], entry);
            command.arg("--python").arg(python_path(entry));
            command
        };
        // uv also calls a lock file outdated if the node has another index than its author.
        let mut offline = check();
        remove_variables(offline.arg("--offline"), index::is_uv_index_variable);
        if offline.output().is_ok_and(|output| output.status.success()) {
            return Ok(());
        }
        self.run_install((&[], &[]), entry, check).map(drop)
    }

    /// Installs the requested packages, within `constraints`. May return a warning.
    pub(super) fn install(
        &self,
        entry: &Path,
        constraints: &[String],
    ) -> Result<Option<String>, PackageFailure> {
        let RequestedPackages { format, requirement_lines, package_file, .. } = self.packages;
        if self.has_only_conda_packages() {
            return Ok(None);
        }
        // conda runs pip, which may replace a conda package that uv would keep. uv then only
        // installs the job's projects again, since an old pip does not record their origin.
        if *format == DependencyFormat::CondaPipList
            && constraints.is_empty()
            && !self.has_uv_indexes
        {
            self.run_install((requirement_lines, &[]), entry, || {
                let mut pip = self.base_command(&python_path(entry), entry);
                pip.args(["-sm", "pip", "install", "--disable-pip-version-check", "-U", "-r"]);
                pip.arg(REQUIREMENTS_FILE);
                pip.args(self.builds_without_isolation().then_some("--no-build-isolation"));
                pip
            })?;
        }
        let make_command = || self.install_command(entry);
        let (output, warning) =
            self.run_install((requirement_lines, constraints), entry, make_command)?;
        // uv only warns about an unknown extra of a package. The job would lack its packages.
        let extra = diagnosis::unknown_extra(&output, &self.request.options.extras);
        match extra.filter(|_| *format == DependencyFormat::PackageProject) {
            Some(extra) => {
                Err(PackageFailure::job_error(format!("{package_file} has no extra {extra}")))
            }
            None => Ok(warning),
        }
    }

    /// Installs packages without their dependencies, into `prefix` if there is one. May return a
    /// warning.
    pub(super) fn install_exactly(
        &self,
        entry: &Path,
        requirements: impl Iterator<Item = String>,
        prefix: Option<&Path>,
    ) -> Result<Option<String>, PackageFailure> {
        let sources = self.packages.requirements.source_options().cloned();
        let lines: Vec<String> = sources.chain(requirements).collect();
        let make_command = |flag: Option<&str>| {
            let mut command = self.pip_command("install", entry);
            command.args(["--no-deps", "-r", REQUIREMENTS_FILE]).args(flag);
            command.args(prefix.into_iter().flat_map(|prefix| [Path::new("--prefix"), prefix]));
            command.args(self.builds_without_isolation().then_some("--no-build-isolation"));
            command
        };
        let run = |flag| self.run_install((&lines, &[]), entry, || make_command(flag));
        let result = run(None).or_else(|failure| match failure.cause {
            FailureCause::IndexUnreachable => {
                println!("the index is unreachable; trying with this node's earlier downloads");
                run(Some("--offline")).map_err(|_| failure)
            }
            FailureCause::Job | FailureCause::Killed | FailureCause::Node => Err(failure),
        });
        Ok(result?.1)
    }

    pub(super) fn uninstall(
        &self,
        entry: &Path,
        projects: &[LocalProject],
    ) -> Result<(), PackageFailure> {
        let mut command = self.pip_command("uninstall", entry);
        command.args(projects.iter().map(|project| &project.name));
        self.run(command, entry).map(drop)
    }

    /// The installed packages that can be pinned: those from an index or a git repository.
    pub(super) fn freeze(&self, entry: &Path) -> Result<Vec<String>, PackageFailure> {
        if self.has_only_conda_packages() && self.packages.preinstall.is_none() {
            return Ok(Vec::new());
        }
        let mut lines = self.list(self.pip_command("freeze", entry))?;
        lines.retain(|line| !line.contains("://") || line.contains(" @ git+"));
        Ok(lines)
    }

    /// The versions that the package file allows, as lines of a constraints file.
    pub(super) fn version_constraints(&self, entry: &Path) -> Result<Vec<String>, PackageFailure> {
        if self.packages.format != DependencyFormat::UvLock {
            return Ok(self.packages.version_constraints.clone());
        }
        let mut command = self.uv_command(&["export", "--frozen", "--no-hashes"], entry);
        command.args(self.selection_flags());
        let lines = self.list(command)?.into_iter().filter(|line| !line.contains('#'));
        Ok(lines.filter_map(|line| requirements::to_constraint(&line)).collect())
    }

    /// Runs a command of uv that prints a list.
    fn list(&self, mut command: Command) -> Result<Vec<String>, PackageFailure> {
        let output = command.arg("--color=never").stdin(Stdio::null()).output();
        let output = output.map_err(|error| PackageFailure::node_error(format!("uv: {error}")))?;
        if !output.status.success() {
            return Err(diagnosis::diagnose(
                self.packages,
                &String::from_utf8_lossy(&output.stderr),
            ));
        }
        Ok(String::from_utf8_lossy(&output.stdout).lines().map(String::from).collect())
    }

    /// The minor version of the node's interpreter; empty if conda provides one.
    pub(super) fn python_version(&self) -> &str {
        match &self.programs.base {
            Base::Python(python) => python.minor_version(),
            Base::Conda(_) => "",
        }
    }

    fn has_only_conda_packages(&self) -> bool {
        self.packages.format == DependencyFormat::CondaPipList
            && self.packages.requirement_lines.is_empty()
    }

    /// The job's extras and groups, as flags of uv.
    fn selection_flags(&self) -> impl Iterator<Item = String> {
        let options = &self.request.options;
        let is_in_requirement = self.packages.format == DependencyFormat::PackageProject;
        let extras = options.extras.iter().filter(move |_| !is_in_requirement);
        let groups = options.groups.iter().map(|name| format!("--group={name}"));
        extras.map(|name| format!("--extra={name}")).chain(groups)
    }

    /// Whether build isolation is off, so that builds can import the environment's packages. The
    /// packages of `python.preinstall` are always built in isolation: they are installed first, so
    /// that later builds can import them.
    fn builds_without_isolation(&self) -> bool {
        self.request.options.no_build_isolation
            && self.packages.format != DependencyFormat::Preinstall
    }

    fn install_command(&self, entry: &Path) -> Command {
        let RequestedPackages { format, package_file, working_directory, .. } = self.packages;
        let mut command = if *format == DependencyFormat::UvLock {
            let mut sync = self.uv_command(&["sync", "--frozen", "--inexact"], entry);
            sync.arg("--python").arg(python_path(entry));
            sync
        } else {
            self.pip_command("install", entry)
        };
        let extras = self.request.options.extras.join(",");
        let project = if extras.is_empty() { ".".into() } else { format!(".[{extras}]") };
        // A file with only dependency groups is no project to uv.
        let has_only_groups = || {
            !self.request.options.groups.is_empty()
                && !Project::read(working_directory).has_metadata()
        };
        command.args(match format {
            DependencyFormat::Requirements => vec!["-r", package_file],
            DependencyFormat::Preinstall | DependencyFormat::CondaPipList => {
                vec!["-r", REQUIREMENTS_FILE]
            }
            DependencyFormat::UvLock => Vec::new(),
            DependencyFormat::PackageProject => vec!["-e", &project],
            DependencyFormat::ProjectDependencies if has_only_groups() => Vec::new(),
            DependencyFormat::ProjectDependencies => vec!["-r", PYPROJECT_FILE],
        });
        command.args(self.selection_flags().filter(|_| *format != DependencyFormat::Preinstall));
        command.args(self.builds_without_isolation().then_some("--no-build-isolation"));
        // uv would reuse its earlier build of a directory outside the job's code.
        command.args(self.packages.requirements.has_external_package.then_some("--refresh"));
        command
    }

    fn pip_command(&self, subcommand: &str, entry: &Path) -> Command {
        let mut command = self.uv_command(&["pip", subcommand, "--python"], entry);
        command.arg(python_path(entry));
        command
    }

    fn uv_command(&self, arguments: &[&str], entry: &Path) -> Command {
        let mut command = self.base_command(&self.programs.uv, entry);
        command.args(arguments);
        command
    }

    /// Builds a command with the environment variables of an installation.
    fn base_command(&self, program: &Path, entry: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.packages.working_directory).envs(&self.variables);
        // Installers reuse cached wheels regardless of how those were built. So the name of the
        // cache directory depends on the build inputs: the build variables, and the packages that
        // builds can import.
        let build_inputs = self.variables.iter().filter(|(name, _)| is_build_variable(name));
        let build_inputs = build_inputs.map(|(name, value)| format!("{name}={value}"));
        let environment = entry.join(ENVIRONMENT_DIRECTORY);
        let installed_packages = overlay::installed_distributions(&environment).into_iter();
        let importable_packages = installed_packages.filter(|_| self.builds_without_isolation());
        let build_inputs: Vec<String> = build_inputs.chain(importable_packages).collect();
        let cache_suffix = if build_inputs.is_empty() {
            String::new()
        } else {
            format!("-{}", compute_key(build_inputs.iter().map(String::as_bytes)))
        };
        let download_path = |name: &str| self.programs.downloads.join(name).display().to_string();
        let defaults = [
            ("UV_CACHE_DIR", download_path(&format!("uv{cache_suffix}"))),
            ("CONDA_PKGS_DIRS", download_path("conda")),
            ("MAMBA_ROOT_PREFIX", download_path("mamba")),
            ("CONDA_ALWAYS_YES", "true".into()),
            ("MAMBA_ALWAYS_YES", "true".into()),
            ("CONDA_REGISTER_ENVS", "false".into()),
            ("PIP_CACHE_DIR", download_path(&format!("pip{cache_suffix}"))),
            ("UV_NO_PROGRESS", "1".into()),
            ("UV_NO_WRAP", "1".into()),
            ("NO_COLOR", "1".into()),
        ];
        command.envs(defaults.into_iter().filter(|(name, _)| !self.variables.contains_key(*name)));
        // Symlinks would point into the download cache, which may be evicted before the
        // environment.
        let link_mode =
            self.variables.get("UV_LINK_MODE").filter(|link_mode| *link_mode != "symlink");
        command.env("UV_LINK_MODE", link_mode.map_or("hardlink", String::as_str));
        command.env("UV_PROJECT_ENVIRONMENT", &environment).env("UV_PYTHON_DOWNLOADS", "never");
        for name in REMOVED_VARIABLES {
            command.env_remove(name);
        }
        // Builds run programs of the environment, such as ninja or conda's compilers.
        let search_path = self.variables.get("PATH").map_or("", String::as_str);
        command.env("PATH", format!("{}/bin:{search_path}", environment.display()));
        command
    }

    /// Writes `lines` to `REQUIREMENTS_FILE` and `constraints` to `CONSTRAINTS_FILE`, and
    /// runs an install command that may read them. Returns the tail of the command's output, and an
    /// optional warning.
    fn run_install(
        &self,
        (lines, constraints): (&[String], &[String]),
        entry: &Path,
        make_command: impl Fn() -> Command,
    ) -> Result<(String, Option<String>), PackageFailure> {
        let files = [(REQUIREMENTS_FILE, lines), (CONSTRAINTS_FILE, constraints)];
        let files = files.map(|(name, lines)| (self.packages.working_directory.join(name), lines));
        for (path, lines) in &files {
            fs::write(path, lines.join("\n") + "\n")
                .map_err(PackageFailure::write_error_at(path))?;
        }
        let run = |is_index_disabled: bool| {
            let mut command = make_command();
            command.args(is_index_disabled.then_some("--no-index"));
            if !constraints.is_empty() && self.packages.format != DependencyFormat::UvLock {
                command.args(["-c", CONSTRAINTS_FILE]);
            }
            self.run(command, entry)
        };
        let result = match run(self.is_index_disabled) {
            // The node may have no network, so retry with only the directory of wheels in its
            // `packages.index`.
            Err(failure)
                if self.has_wheel_fallback && failure.cause == FailureCause::IndexUnreachable =>
            {
                let warning =
                    format!("{}; the node's packages.index was used instead", failure.message);
                let is_index_disabled = true;
                run(is_index_disabled).map(|output| (output, Some(warning))).map_err(|_| failure)
            }
            result => result.map(|output| (output, None)),
        };
        for (path, _) in &files {
            fs::remove_file(path).map_err(PackageFailure::write_error_at(path))?;
        }
        result
    }

    /// Runs a command, and returns the tail of its output.
    fn run(&self, command: Command, entry: &Path) -> Result<String, PackageFailure> {
        let ProcessOutput { status, output_tail: output } =
            process::run(command, entry, &self.request.node)?;
        if status.success() {
            return Ok(output);
        }
        if let Some(signal) = status.signal() {
            let name = yard_common::cause::signal_name(signal)
                .map_or_else(|| format!("signal {signal}"), str::to_string);
            let is_sigkill = signal == nix::libc::SIGKILL;
            let cause = if is_sigkill { FailureCause::Killed } else { FailureCause::Node };
            return Err(PackageFailure {
                message: format!("the installer was killed by {name}"),
                cause,
            });
        }
        let mut failure = diagnosis::diagnose(self.packages, &output);
        let has_node_index = self.request.settings.index.is_some();
        if self.packages.format == DependencyFormat::UvLock
            && has_node_index
            && failure.cause == FailureCause::IndexUnreachable
        {
            failure.message += "; the package URLs in uv.lock override the node's packages.index: \
                 regenerate uv.lock with that index";
        }
        Err(failure)
    }
}

fn python_path(entry: &Path) -> PathBuf {
    entry.join(ENVIRONMENT_DIRECTORY).join("bin/python")
}

/// Removes the matching variables from those that a command was given.
fn remove_variables(command: &mut Command, matches: impl Fn(&str) -> bool) {
    let names = command.get_envs().map(|(name, _)| name.to_string_lossy().into_owned());
    for name in names.filter(|name| matches(name)).collect::<Vec<_>>() {
        command.env_remove(name);
    }
}

fn is_build_variable(name: &str) -> bool {
    BUILD_VARIABLES.contains(&name)
        || BUILD_VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests;
