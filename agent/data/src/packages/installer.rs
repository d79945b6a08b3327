//! The commands that install packages: uv where the node has it, else pip, and conda for its files.

use super::index::{self, Variables};
use super::overlay::{self, Project};
use super::process::{self, Ended};
use super::python::Python;
use super::wanted::{Form, Wanted, with_extras};
use super::{ENVIRONMENT, Failure, Order, verdict};
use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use yard_agent_base::cache::key;

/// Temporary files for the installer. They are in its working directory, because `-r` in them is
/// relative to the file.
const LIST: &str = ".yard-requirements.txt";
const PINS: &str = ".yard-constraints.txt";
/// Variables that builds of packages read, and how the names of others begin.
const OF_BUILDS: [&str; 9] = [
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
const BEGIN_OF_BUILDS: [&str; 3] = ["HOROVOD_", "DS_BUILD_", "FLASH_ATTENTION_"];
/// Settings that name files which say what is installed.
const FILES: [&str; 7] = [
    "PIP_CONSTRAINT",
    "PIP_BUILD_CONSTRAINT",
    "PIP_CONFIG_FILE",
    "UV_CONSTRAINT",
    "UV_BUILD_CONSTRAINT",
    "UV_OVERRIDE",
    "UV_CONFIG_FILE",
];
/// How settings end that say who asks, and not what for.
const LOGINS: [&str; 2] = ["_USERNAME", "_PASSWORD"];
/// What would have an installer look at other Pythons and modules than its own, or install
/// elsewhere.
const OTHERS: [&str; 8] = [
    "PYTHONPATH",
    "PYTHONHOME",
    "VIRTUAL_ENV",
    "CONDA_PREFIX",
    "UV_PYTHON",
    "PIP_TARGET",
    "PIP_PREFIX",
    "PIP_ROOT",
];
/// How the settings of installers begin.
const SETTINGS: [&str; 6] =
    ["PIP_", "UV_", "CONDA_CHANNEL", "CONDA_OVERRIDE_", "CONDA_SUBDIR", "MAMBA_CHANNEL"];

/// What creates environments on this node.
pub(super) enum Tool {
    Uv(PathBuf, Python),
    Pip(Python),
    /// micromamba, mamba or conda, and then the pip of the environment.
    Conda(PathBuf),
}

/// Installs one [`Wanted`].
pub(super) struct Installer<'a> {
    tool: &'a Tool,
    pub(super) wanted: &'a Wanted,
    order: &'a Order,
    variables: Variables,
    /// Whether uv must use no index.
    is_offline: bool,
    /// Whether the node's directory of wheels is used together with the job's index.
    has_fallback: bool,
}

/// Where an environment is created. It stays there: its scripts name their Python by its path.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) entry: &'a Path,
    /// The caches of the installers.
    pub(super) downloads: &'a Path,
}

impl Place<'_> {
    fn python(self) -> PathBuf {
        self.entry.join(ENVIRONMENT).join("bin/python")
    }
}

impl<'a> Installer<'a> {
    pub(super) fn new(
        tool: &'a Tool,
        wanted: &'a Wanted,
        order: &'a Order,
        mut variables: Variables,
    ) -> Installer<'a> {
        let has_fallback = index::add_settings(&order.settings, wanted, &mut variables);
        let configured = index::configured(&home_of(&variables));
        let is_offline = match tool {
            Tool::Uv(..) => index::tell_uv(wanted, &configured, &mut variables),
            Tool::Pip(_) | Tool::Conda(_) => {
                index::tell_pip(&order.settings, &mut variables);
                false
            }
        };
        Installer { tool, wanted, order, variables, is_offline, has_fallback }
    }

    /// All that the environment depends on.
    pub(super) fn marks(&self) -> Vec<String> {
        let counts = |name: &str| {
            let is_setting = SETTINGS.iter().any(|begin| name.starts_with(begin));
            let is_login = LOGINS.iter().any(|end| name.ends_with(end));
            is_setting && !is_login && !verdict::sets_version(name) || is_of_builds(name)
        };
        let variables = self.variables.iter().filter(|(name, _)| counts(name));
        let variables = variables.map(|(name, value)| format!("{name}={value}"));
        let home = home_of(&self.variables);
        let named = FILES.iter().filter_map(|name| self.variables.get(*name));
        let named = named.flat_map(|value| value.split_whitespace());
        let mut named: Vec<PathBuf> = named.map(|path| self.wanted.directory.join(path)).collect();
        let tool = match self.tool {
            Tool::Uv(_, python) => format!("uv {python:?}"),
            Tool::Pip(python) => format!("pip {python:?}"),
            Tool::Conda(conda) => {
                named.extend([".condarc", ".mambarc"].map(|name| home.join(name)));
                conda.display().to_string()
            }
        };
        let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        let texts = index::texts(&home).chain(self.wanted.texts.iter().cloned());
        let all = [tool].into_iter().chain(variables).chain(named.iter().map(read)).chain(texts);
        // Neither a login nor the directory of this job changes what is installed.
        let code = self.wanted.code.to_string_lossy();
        let plain = |text: String| index::expanded(&text, &self.variables).replace(&*code, "");
        all.map(|text| verdict::hidden(&plain(text))).collect()
    }

    /// The variables that give the job's own projects their version.
    pub(super) fn version_variables(&self) -> Vec<u8> {
        let all = self.variables.iter().filter(|(name, _)| verdict::sets_version(name));
        all.flat_map(|(name, value)| format!("{name}={value}\0").into_bytes()).collect()
    }

    /// Creates the environment, with its conda packages if it has any.
    pub(super) fn create(&self, place: Place<'_>) -> Result<(), Failure> {
        let mut command = match self.tool {
            Tool::Uv(uv, python) => {
                let mut uv = self.command(uv, place, &[]);
                uv.args(["venv", "--quiet", "--no-project", "--python"]).arg(&python.path);
                uv
            }
            Tool::Pip(python) => {
                let mut python = self.command(&python.path, place, &[]);
                python.args(["-I", "-m", "venv"]);
                python
            }
            Tool::Conda(conda) => {
                let file = place.entry.join("environment.yml");
                let text = self.wanted.conda.as_ref().map(|file| file.conda_part());
                fs::write(&file, text.unwrap_or_default()).map_err(Failure::at(&file))?;
                let mut conda = self.command(conda, place, &[]);
                conda.args(["env", "create", "--file"]).arg(file).arg("--prefix");
                conda
            }
        };
        command.arg(place.entry.join(ENVIRONMENT));
        self.run(command, place).map(drop)
    }

    /// Installs what is wanted. `installed`: what the environment has already. Returns a warning.
    pub(super) fn install(
        &self,
        place: Place<'_>,
        installed: &[String],
    ) -> Result<Option<String>, Failure> {
        if self.wanted.form == Form::List && self.wanted.lines.is_empty() {
            return Ok(None);
        }
        let command = || self.install_command(place, installed);
        let (output, warning) = self.run_with(&self.wanted.lines, place, command)?;
        // For installers this is only a warning, and the job would run without those packages.
        let mut extras =
            self.order.options.extras.iter().filter(|_| self.wanted.form == Form::Package);
        match extras.find(|extra| verdict::lacks_extra(&output, extra)) {
            Some(extra) => {
                Err(Failure::of_job(format!("{} has no extra {extra}", self.wanted.file)))
            }
            None => Ok(warning),
        }
    }

    /// Installs the job's own projects into a prefix, without their dependencies.
    pub(super) fn install_projects(
        &self,
        place: Place<'_>,
        projects: &[Project],
        prefix: &Path,
    ) -> Result<Option<String>, Failure> {
        let own = projects.iter().map(|project| project.requirement(&self.wanted.code));
        let lines: Vec<String> = self.wanted.index_lines.iter().cloned().chain(own).collect();
        let installed = overlay::distributions(&place.entry.join(ENVIRONMENT));
        let command = || {
            let mut command = self.pip("install", place, &installed);
            command.args(["--no-deps", "-r", LIST, "--prefix"]).arg(prefix);
            command.args(self.builds_in_place().then_some("--no-build-isolation"));
            // pip would otherwise uninstall a package of the same name from the environment.
            let of_pip = ["--ignore-installed", "--no-warn-script-location", "--no-warn-conflicts"];
            command.args(of_pip.into_iter().filter(|_| !self.is_uv()));
            command
        };
        Ok(self.run_with(&lines, place, command)?.1)
    }

    pub(super) fn uninstall(&self, place: Place<'_>, names: &[String]) -> Result<(), Failure> {
        if names.is_empty() {
            return Ok(());
        }
        let mut command = self.pip("uninstall", place, &[]);
        command.args((!self.is_uv()).then_some("--yes")).args(names);
        self.run(command, place).map(drop)
    }

    fn is_uv(&self) -> bool {
        matches!(self.tool, Tool::Uv(..))
    }

    /// Whether builds see the packages of the environment.
    fn builds_in_place(&self) -> bool {
        self.order.options.no_build_isolation && self.wanted.form != Form::Preinstall
    }

    fn install_command(&self, place: Place<'_>, installed: &[String]) -> Command {
        let (wanted, options) = (self.wanted, &self.order.options);
        let extras = options.extras.iter().map(|name| format!("--extra={name}"));
        let groups = options.groups.iter().map(|name| format!("--group={name}"));
        let mut command = match (self.tool, wanted.form) {
            (Tool::Uv(uv, python), Form::Lock) => {
                let mut sync = self.command(uv, place, installed);
                sync.args(["sync", "--frozen", "--inexact", "--python"]).arg(&python.path);
                sync
            }
            _ => self.pip("install", place, installed),
        };
        match wanted.form {
            Form::Requirements => command.args(["-r", &wanted.file]),
            Form::Preinstall => command.args(["-r", LIST, "-c", PINS]),
            Form::Lock => command.args(extras).args(groups),
            // uv reads the project itself, to apply its sources.
            Form::Package if self.is_uv() => {
                command.args(["-e", &with_extras(&options.extras)]).args(groups)
            }
            Form::Dependencies if self.is_uv() => {
                command.args(["-r", "pyproject.toml"]).args(extras).args(groups)
            }
            Form::Package | Form::Dependencies | Form::List => command.args(["-r", LIST]),
        };
        command.args(self.builds_in_place().then_some("--no-build-isolation"));
        // uv would reuse its earlier build of a directory.
        command.args((self.is_uv() && !wanted.of_node.is_empty()).then_some("--refresh"));
        command
    }

    /// `uv pip VERB` or `pip VERB`. With `-I`, Python imports nothing from the job's code. An empty
    /// target overrides one in a configuration file.
    fn pip(&self, verb: &str, place: Place<'_>, installed: &[String]) -> Command {
        if let Tool::Uv(uv, _) = self.tool {
            let mut command = self.command(uv, place, installed);
            command.args(["pip", verb, "--python"]).arg(place.python());
            return command;
        }
        let mut command = self.command(&place.python(), place, installed);
        command.args(["-I", "-m", "pip", verb]).args((verb == "install").then_some("--target="));
        command
    }

    fn command(&self, program: &Path, place: Place<'_>, installed: &[String]) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.wanted.directory).envs(&self.variables);
        // Installers cache the wheels that they build, whatever those were built with or against.
        let of_builds = self.variables.iter().filter(|(name, _)| is_of_builds(name));
        let of_builds = of_builds.map(|(name, value)| format!("{name}={value}"));
        let against = installed.iter().filter(|_| self.builds_in_place()).cloned();
        let of_builds: Vec<String> = of_builds.chain(against).collect();
        let suffix = match of_builds.is_empty() {
            true => String::new(),
            false => format!("-{}", key(of_builds.iter().map(String::as_bytes))),
        };
        let downloads = |name: &str| place.downloads.join(name).to_string_lossy().into_owned();
        let usual = [
            ("UV_CACHE_DIR", downloads(&format!("uv{suffix}"))),
            ("PIP_CACHE_DIR", downloads(&format!("pip{suffix}"))),
            ("CONDA_PKGS_DIRS", downloads("conda")),
            ("MAMBA_ROOT_PREFIX", downloads("mamba")),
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
        command.envs(usual.into_iter().filter(|(name, _)| !self.variables.contains_key(*name)));
        // Symlinks would lead to downloads, which may be removed before the environment.
        let mode = self.variables.get("UV_LINK_MODE").filter(|mode| *mode != "symlink");
        command.env("UV_LINK_MODE", mode.map_or("hardlink", String::as_str));
        let environment = place.entry.join(ENVIRONMENT);
        command.env("UV_PROJECT_ENVIRONMENT", &environment).env("PIP_USER", "0");
        for name in OTHERS {
            command.env_remove(name);
        }
        // Builds run programs of the environment, such as ninja or conda's compilers.
        let path = self.variables.get("PATH").map_or("", String::as_str);
        command.env("PATH", format!("{}/bin:{path}", environment.display()));
        command
    }

    /// Runs an install that may read these lines. Returns its output and a warning.
    fn run_with(
        &self,
        lines: &[String],
        place: Place<'_>,
        command: impl Fn() -> Command,
    ) -> Result<(String, Option<String>), Failure> {
        let files = [(LIST, lines), (PINS, &self.wanted.pins[..])];
        let files = files.map(|(name, lines)| (self.wanted.directory.join(name), lines));
        for (path, lines) in &files {
            fs::write(path, lines.join("\n") + "\n").map_err(Failure::at(path))?;
        }
        let run = |is_offline: bool| {
            let mut command = command();
            command.args(is_offline.then_some("--no-index"));
            self.run(command, place)
        };
        let result = match run(self.is_offline) {
            // The node may have no network. pip continues with the directory by itself.
            Err(failure)
                if self.has_fallback && self.is_uv() && verdict::is_unreachable(&failure) =>
            {
                let warning =
                    format!("{}; the node's packages.index was used instead", failure.why);
                run(true).map(|output| (output, Some(warning))).map_err(|_| failure)
            }
            result => result.map(|output| (output, None)),
        };
        for (path, _) in &files {
            fs::remove_file(path).map_err(Failure::at(path))?;
        }
        result
    }

    /// Runs a command, and returns its output.
    fn run(&self, command: Command, place: Place<'_>) -> Result<String, Failure> {
        let Ended { status, output } = process::run(command, place.entry, &self.order.node)?;
        if status.success() {
            return Ok(output);
        }
        if let Some(signal) = status.signal() {
            let name = yard_common::cause::signal_name(signal)
                .map_or_else(|| format!("signal {signal}"), str::to_string);
            let failure = Failure::of_node(format!("the installer was killed by {name}"));
            return Err(Failure { is_killed: signal == 9, ..failure });
        }
        let judge = |output: &str| verdict::of(self.wanted, output);
        let mut failure = judge(&output);
        if let Some(name) = verdict::unknown(&output).filter(|_| failure.is_of_job) {
            let again = self.ask_again(name, place).map(|output| judge(&output));
            failure = again.filter(|again| !again.is_of_job).unwrap_or(failure);
        }
        let has_index = self.order.settings.index.is_some();
        if self.wanted.form == Form::Lock && has_index && verdict::is_unreachable(&failure) {
            failure.why += "; the package URLs in uv.lock override the node's packages.index: \
                 regenerate uv.lock with that index";
        }
        Err(failure)
    }

    /// Asks the job's indexes for one package, since pip reports a failing index only with `-vv`.
    /// Nothing that is downloaded runs.
    fn ask_again(&self, name: &str, place: Place<'_>) -> Option<String> {
        let directory = self.wanted.code.with_file_name("pip-download");
        let list = directory.join("requirements.txt");
        let lines = self.wanted.index_lines.iter().map(String::as_str).chain([name]);
        fs::create_dir_all(&directory).ok()?;
        fs::write(&list, lines.collect::<Vec<_>>().join("\n") + "\n").ok()?;
        let mut ask = self.pip("download", place, &[]);
        ask.args(["-vv", "--no-deps", "--only-binary=:all:", "-r"]).arg(list);
        let output = ask.arg("--dest").arg(directory).stdin(Stdio::null()).output().ok()?;
        Some(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

fn home_of(variables: &Variables) -> PathBuf {
    variables.get("HOME").map(PathBuf::from).unwrap_or_default()
}

fn is_of_builds(name: &str) -> bool {
    OF_BUILDS.contains(&name) || BEGIN_OF_BUILDS.iter().any(|begin| name.starts_with(begin))
}

#[cfg(test)]
mod tests;
