//! Builds and runs the commands that install packages: uv if the node has it, otherwise pip, and
//! conda for conda environment files. These programs are the *installers*.

use super::index::{self, Variables};
use super::overlay::{self, LocalProject};
use super::process::{self, ProcessOutput};
use super::python::Python;
use super::request::{DependencyFormat, RequestedPackages, project_requirement};
use super::{ENVIRONMENT_DIRECTORY, EnvironmentRequest, FailureCause, PackageFailure, diagnosis};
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
const FILE_PATH_VARIABLES: [&str; 7] = [
    "PIP_CONSTRAINT",
    "PIP_BUILD_CONSTRAINT",
    "PIP_CONFIG_FILE",
    "UV_CONSTRAINT",
    "UV_BUILD_CONSTRAINT",
    "UV_OVERRIDE",
    "UV_CONFIG_FILE",
];
/// The suffixes of variables that hold credentials, which do not affect what is installed.
const CREDENTIAL_SUFFIXES: [&str; 2] = ["_USERNAME", "_PASSWORD"];
/// Variables that would make an installer use another Python or other modules, or install outside
/// the environment.
const REMOVED_VARIABLES: [&str; 8] = [
    "PYTHONPATH",
    "PYTHONHOME",
    "VIRTUAL_ENV",
    "CONDA_PREFIX",
    "UV_PYTHON",
    "PIP_TARGET",
    "PIP_PREFIX",
    "PIP_ROOT",
];
/// The prefixes of the installers' own variables.
const INSTALLER_VARIABLE_PREFIXES: [&str; 6] =
    ["PIP_", "UV_", "CONDA_CHANNEL", "CONDA_OVERRIDE_", "CONDA_SUBDIR", "MAMBA_CHANNEL"];

/// The installer program that creates environments on this node.
pub(super) enum InstallerProgram {
    /// The path of uv, and the interpreter to use.
    Uv(PathBuf, Python),
    Pip(Python),
    /// The path of micromamba, mamba or conda. The environment's own pip installs the `pip:` list.
    Conda(PathBuf),
}

/// Installs one set of [`RequestedPackages`], by running an [`InstallerProgram`].
pub(super) struct Installer<'a> {
    program: &'a InstallerProgram,
    pub(super) packages: &'a RequestedPackages,
    request: &'a EnvironmentRequest,
    variables: Variables,
    /// Whether uv must run with `--no-index`.
    is_index_disabled: bool,
    /// Whether the node's `packages.index` is a directory of wheels that serves as the fallback if
    /// the job's index is unreachable.
    has_wheel_fallback: bool,
}

/// The directories of an installation. An environment cannot be moved later, because its scripts
/// contain the path of their Python.
#[derive(Clone, Copy)]
pub(super) struct InstallDirs<'a> {
    /// The cache entry that holds the environment.
    pub(super) cache_entry: &'a Path,
    /// The cache entry that holds the installers' download caches.
    pub(super) downloads: &'a Path,
}

impl InstallDirs<'_> {
    fn python_path(self) -> PathBuf {
        self.cache_entry.join(ENVIRONMENT_DIRECTORY).join("bin/python")
    }
}

impl<'a> Installer<'a> {
    pub(super) fn new(
        program: &'a InstallerProgram,
        packages: &'a RequestedPackages,
        request: &'a EnvironmentRequest,
        mut variables: Variables,
    ) -> Installer<'a> {
        let has_wheel_fallback =
            index::apply_node_settings(&request.settings, packages, &mut variables);
        let pip_config = index::read_pip_config(&home_directory(&variables));
        let is_index_disabled = match program {
            InstallerProgram::Uv(..) => index::configure_uv(packages, &pip_config, &mut variables),
            InstallerProgram::Pip(_) | InstallerProgram::Conda(_) => {
                index::configure_pip(&request.settings, &mut variables);
                false
            }
        };
        Installer { program, packages, request, variables, is_index_disabled, has_wheel_fallback }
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
        let program_description = match self.program {
            InstallerProgram::Uv(_, python) => format!("uv {python:?}"),
            InstallerProgram::Pip(python) => format!("pip {python:?}"),
            InstallerProgram::Conda(conda) => {
                files.extend([".condarc", ".mambarc"].map(|name| home.join(name)));
                conda.display().to_string()
            }
        };
        let read_text =
            |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        let texts =
            index::read_config_texts(&home).chain(self.packages.cache_key_parts.iter().cloned());
        let parts = [program_description]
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

    /// Creates the environment, with its conda packages if it has any.
    pub(super) fn create_environment(&self, dirs: InstallDirs<'_>) -> Result<(), PackageFailure> {
        let mut command = match self.program {
            InstallerProgram::Uv(uv, python) => {
                let mut command = self.base_command(uv, dirs, /* installed_packages */ &[]);
                command.args(["venv", "--quiet", "--no-project", "--python"]).arg(&python.path);
                command
            }
            InstallerProgram::Pip(python) => {
                let mut command =
                    self.base_command(&python.path, dirs, /* installed_packages */ &[]);
                command.args(["-I", "-m", "venv"]);
                command
            }
            InstallerProgram::Conda(conda) => {
                let file = dirs.cache_entry.join("environment.yml");
                let text = self
                    .packages
                    .conda
                    .as_ref()
                    .map(|conda_file| conda_file.to_yaml_without_pip_list());
                fs::write(&file, text.unwrap_or_default())
                    .map_err(PackageFailure::write_error_at(&file))?;
                let mut command = self.base_command(conda, dirs, /* installed_packages */ &[]);
                command.args(["env", "create", "--file"]).arg(file).arg("--prefix");
                command
            }
        };
        command.arg(dirs.cache_entry.join(ENVIRONMENT_DIRECTORY));
        self.run(command, dirs).map(drop)
    }

    /// Installs the requested packages. `installed_packages` lists the packages that the
    /// environment already has. May return a warning.
    pub(super) fn install(
        &self,
        dirs: InstallDirs<'_>,
        installed_packages: &[String],
    ) -> Result<Option<String>, PackageFailure> {
        if self.packages.format == DependencyFormat::CondaPipList
            && self.packages.requirement_lines.is_empty()
        {
            return Ok(None);
        }
        let make_command = || self.install_command(dirs, installed_packages);
        let (output, warning) =
            self.run_install(&self.packages.requirement_lines, dirs, make_command)?;
        // Installers only warn about an unknown extra. Fail instead, or the job would run without
        // the extra's packages.
        let mut extras = self
            .request
            .options
            .extras
            .iter()
            .filter(|_| self.packages.format == DependencyFormat::PackageProject);
        match extras.find(|extra| diagnosis::reports_unknown_extra(&output, extra)) {
            Some(extra) => Err(PackageFailure::job_error(format!(
                "{} has no extra {extra}",
                self.packages.package_file
            ))),
            None => Ok(warning),
        }
    }

    /// Installs the job's own projects into a prefix, without their dependencies. May return a
    /// warning.
    pub(super) fn install_projects(
        &self,
        dirs: InstallDirs<'_>,
        projects: &[LocalProject],
        prefix: &Path,
    ) -> Result<Option<String>, PackageFailure> {
        let project_lines =
            projects.iter().map(|project| project.requirement_line(&self.packages.code_directory));
        let lines: Vec<String> =
            self.packages.index_lines.iter().cloned().chain(project_lines).collect();
        let installed_packages =
            overlay::installed_distributions(&dirs.cache_entry.join(ENVIRONMENT_DIRECTORY));
        let make_command = || {
            let mut command = self.pip_command("install", dirs, &installed_packages);
            command.args(["--no-deps", "-r", REQUIREMENTS_FILE, "--prefix"]).arg(prefix);
            command.args(self.builds_without_isolation().then_some("--no-build-isolation"));
            // pip would otherwise uninstall a package of the same name from the environment.
            let pip_flags =
                ["--ignore-installed", "--no-warn-script-location", "--no-warn-conflicts"];
            command.args(pip_flags.into_iter().filter(|_| !self.is_uv()));
            command
        };
        let (_output, warning) = self.run_install(&lines, dirs, make_command)?;
        Ok(warning)
    }

    pub(super) fn uninstall(
        &self,
        dirs: InstallDirs<'_>,
        names: &[String],
    ) -> Result<(), PackageFailure> {
        if names.is_empty() {
            return Ok(());
        }
        let mut command = self.pip_command("uninstall", dirs, /* installed_packages */ &[]);
        command.args((!self.is_uv()).then_some("--yes")).args(names);
        self.run(command, dirs).map(drop)
    }

    fn is_uv(&self) -> bool {
        matches!(self.program, InstallerProgram::Uv(..))
    }

    /// Whether build isolation is off, so that builds can import the environment's packages. The
    /// packages of `python.preinstall` are always built in isolation: they are installed first, so
    /// that later builds can import them.
    fn builds_without_isolation(&self) -> bool {
        self.request.options.no_build_isolation
            && self.packages.format != DependencyFormat::Preinstall
    }

    fn install_command(&self, dirs: InstallDirs<'_>, installed_packages: &[String]) -> Command {
        let packages = self.packages;
        let options = &self.request.options;
        let extras = options.extras.iter().map(|name| format!("--extra={name}"));
        let groups = options.groups.iter().map(|name| format!("--group={name}"));
        let mut command = match (self.program, packages.format) {
            (InstallerProgram::Uv(uv, python), DependencyFormat::UvLock) => {
                let mut sync_command = self.base_command(uv, dirs, installed_packages);
                sync_command.args(["sync", "--frozen", "--inexact", "--python"]).arg(&python.path);
                sync_command
            }
            _ => self.pip_command("install", dirs, installed_packages),
        };
        match packages.format {
            DependencyFormat::Requirements => command.args(["-r", &packages.package_file]),
            DependencyFormat::Preinstall => {
                command.args(["-r", REQUIREMENTS_FILE, "-c", CONSTRAINTS_FILE])
            }
            DependencyFormat::UvLock => command.args(extras).args(groups),
            // uv reads the project itself, so that its `[tool.uv.sources]` apply.
            DependencyFormat::PackageProject if self.is_uv() => {
                command.args(["-e", &project_requirement(&options.extras)]).args(groups)
            }
            DependencyFormat::ProjectDependencies if self.is_uv() => {
                command.args(["-r", "pyproject.toml"]).args(extras).args(groups)
            }
            DependencyFormat::PackageProject
            | DependencyFormat::ProjectDependencies
            | DependencyFormat::CondaPipList => command.args(["-r", REQUIREMENTS_FILE]),
        };
        command.args(self.builds_without_isolation().then_some("--no-build-isolation"));
        // `external_files` are packages on the node, outside the job's code. Without `--refresh`,
        // uv would reuse its earlier build of such a directory.
        command.args((self.is_uv() && !packages.external_files.is_empty()).then_some("--refresh"));
        command
    }

    /// Builds a `uv pip` or `pip` command. With `-I`, Python imports nothing from the job's code.
    /// The empty `--target` overrides a target in a configuration file.
    fn pip_command(
        &self,
        subcommand: &str,
        dirs: InstallDirs<'_>,
        installed_packages: &[String],
    ) -> Command {
        if let InstallerProgram::Uv(uv, _) = self.program {
            let mut command = self.base_command(uv, dirs, installed_packages);
            command.args(["pip", subcommand, "--python"]).arg(dirs.python_path());
            return command;
        }
        let mut command = self.base_command(&dirs.python_path(), dirs, installed_packages);
        command
            .args(["-I", "-m", "pip", subcommand])
            .args((subcommand == "install").then_some("--target="));
        command
    }

    /// Builds a command with the environment variables of an installation. `installed_packages`
    /// lists the packages that the environment already has.
    fn base_command(
        &self,
        program: &Path,
        dirs: InstallDirs<'_>,
        installed_packages: &[String],
    ) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.packages.working_directory).envs(&self.variables);
        // Installers reuse cached wheels regardless of how those were built. So the name of the
        // cache directory depends on the build inputs: the build variables, and the packages that
        // builds can import.
        let build_inputs = self.variables.iter().filter(|(name, _)| is_build_variable(name));
        let build_inputs = build_inputs.map(|(name, value)| format!("{name}={value}"));
        let importable_packages =
            installed_packages.iter().filter(|_| self.builds_without_isolation()).cloned();
        let build_inputs: Vec<String> = build_inputs.chain(importable_packages).collect();
        let cache_suffix = if build_inputs.is_empty() {
            String::new()
        } else {
            format!("-{}", compute_key(build_inputs.iter().map(String::as_bytes)))
        };
        let download_path = |name: &str| dirs.downloads.join(name).to_string_lossy().into_owned();
        let defaults = [
            ("UV_CACHE_DIR", download_path(&format!("uv{cache_suffix}"))),
            ("PIP_CACHE_DIR", download_path(&format!("pip{cache_suffix}"))),
            ("CONDA_PKGS_DIRS", download_path("conda")),
            ("MAMBA_ROOT_PREFIX", download_path("mamba")),
            ("CONDA_ALWAYS_YES", "true".into()),
            ("MAMBA_ALWAYS_YES", "true".into()),
            ("CONDA_REGISTER_ENVS", "false".into()),
            ("UV_NO_PROGRESS", "1".into()),
            ("PIP_PROGRESS_BAR", "off".into()),
            ("PIP_NO_INPUT", "1".into()),
            ("PIP_DISABLE_PIP_VERSION_CHECK", "1".into()),
            ("PIP_ROOT_USER_ACTION", "ignore".into()),
            ("NO_COLOR", "1".into()),
        ];
        command.envs(defaults.into_iter().filter(|(name, _)| !self.variables.contains_key(*name)));
        // Symlinks would point into the download cache, which may be evicted before the
        // environment.
        let link_mode =
            self.variables.get("UV_LINK_MODE").filter(|link_mode| *link_mode != "symlink");
        command.env("UV_LINK_MODE", link_mode.map_or("hardlink", String::as_str));
        let environment = dirs.cache_entry.join(ENVIRONMENT_DIRECTORY);
        command.env("UV_PROJECT_ENVIRONMENT", &environment).env("PIP_USER", "0");
        for name in REMOVED_VARIABLES {
            command.env_remove(name);
        }
        // Builds run programs of the environment, such as ninja or conda's compilers.
        let search_path = self.variables.get("PATH").map_or("", String::as_str);
        command.env("PATH", format!("{}/bin:{search_path}", environment.display()));
        command
    }

    /// Writes `lines` to `REQUIREMENTS_FILE` and the version constraints to `CONSTRAINTS_FILE`, and
    /// runs an install command that may read them. Returns the tail of the command's output, and an
    /// optional warning.
    fn run_install(
        &self,
        lines: &[String],
        dirs: InstallDirs<'_>,
        make_command: impl Fn() -> Command,
    ) -> Result<(String, Option<String>), PackageFailure> {
        let files = [
            (REQUIREMENTS_FILE, lines),
            (CONSTRAINTS_FILE, &self.packages.version_constraints[..]),
        ];
        let files = files.map(|(name, lines)| (self.packages.working_directory.join(name), lines));
        for (path, lines) in &files {
            fs::write(path, lines.join("\n") + "\n")
                .map_err(PackageFailure::write_error_at(path))?;
        }
        let run = |is_index_disabled: bool| {
            let mut command = make_command();
            command.args(is_index_disabled.then_some("--no-index"));
            self.run(command, dirs)
        };
        let result = match run(self.is_index_disabled) {
            // The node may have no network, so retry with only the directory of wheels in its
            // `packages.index`. pip does that automatically, but uv does not.
            Err(failure)
                if self.has_wheel_fallback
                    && self.is_uv()
                    && failure.cause == FailureCause::IndexUnreachable =>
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
    fn run(&self, command: Command, dirs: InstallDirs<'_>) -> Result<String, PackageFailure> {
        let ProcessOutput { status, output_tail: output } =
            process::run(command, dirs.cache_entry, &self.request.node)?;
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
        let diagnose = |output: &str| diagnosis::diagnose(self.packages, output);
        let mut failure = diagnose(&output);
        // If pip finds no versions of a package, the real cause may be a failing index, which is
        // not the job's fault.
        if let Some(requirement) =
            diagnosis::requirement_without_versions(&output).filter(|_| failure.is_job_error())
        {
            let verbose_failure =
                self.query_index_verbosely(requirement, dirs).map(|output| diagnose(&output));
            failure = verbose_failure.filter(|failure| !failure.is_job_error()).unwrap_or(failure);
        }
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

    /// Queries the job's indexes for one package, since pip reports a failing index only with
    /// `-vv`. No downloaded code is run.
    fn query_index_verbosely(&self, requirement: &str, dirs: InstallDirs<'_>) -> Option<String> {
        let directory = self.packages.code_directory.with_file_name("pip-download");
        let requirements_path = directory.join("requirements.txt");
        let lines = self.packages.index_lines.iter().map(String::as_str).chain([requirement]);
        fs::create_dir_all(&directory).ok()?;
        fs::write(&requirements_path, lines.collect::<Vec<_>>().join("\n") + "\n").ok()?;
        let mut download = self.pip_command("download", dirs, /* installed_packages */ &[]);
        download.args(["-vv", "--no-deps", "--only-binary=:all:", "-r"]).arg(requirements_path);
        let output = download.arg("--dest").arg(directory).stdin(Stdio::null()).output().ok()?;
        Some(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

fn home_directory(variables: &Variables) -> PathBuf {
    variables.get("HOME").map(PathBuf::from).unwrap_or_default()
}

fn is_build_variable(name: &str) -> bool {
    BUILD_VARIABLES.contains(&name)
        || BUILD_VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests;
