//! Selects a job's Python interpreter. uv finds one if the job restricts its version.

use super::index::Variables;
use super::pyproject::Project;
use super::request::{DependencyFormat, RequestedPackages};
use super::text_file::read_and_convert_to_utf8;
use super::{PackageFailure, find_program};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use yard_agent_base::cache::compute_key;

/// The file that pins the version of a project.
const VERSION_FILE: &str = ".python-version";
const PRINT_VERSION: &str =
    "import sys; print(sys.version, sys.base_prefix); print(sys.executable)";
/// Prints the wheels that `python -m venv` installs, which Python or its distribution provides.
const PRINT_SEED_WHEELS: &str = "import glob, os, sys, sysconfig
directories = (sysconfig.get_config_var('WHEEL_PKG_DIR') or '/nowhere',
               os.path.join(sysconfig.get_path('stdlib'), 'ensurepip', '_bundled'))
for name in ['pip'] + ['setuptools'] * (sys.version_info < (3, 12)):
    for path in [p for d in directories for p in glob.glob(d + '/' + name + '-*.whl')][:1]:
        print(path)";

/// A Python interpreter on this node. Its `Debug` form is part of an environment's cache key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Python {
    pub(super) path: PathBuf,
    /// The version, build and installation prefix as the interpreter reports them, so that
    /// different builds and installations get different cache keys.
    pub(super) version: String,
}

/// Searches a node for the interpreter of one job.
pub(super) struct PythonSearch<'a> {
    pub(super) packages: &'a RequestedPackages,
    pub(super) variables: &'a Variables,
    pub(super) uv: &'a Path,
    /// Where uv caches the properties of interpreters.
    pub(super) uv_cache: PathBuf,
    pub(super) node: &'a str,
}

impl Python {
    /// The version without its patch number, such as `3.12`.
    pub(super) fn minor_version(&self) -> &str {
        without_patch(self.version.split_whitespace().next().unwrap_or_default())
    }

    /// The wheels of pip, and of setuptools for a Python whose environments have that.
    pub(super) fn seed_wheels(&self) -> Vec<String> {
        let output = run_python(&self.path, PRINT_SEED_WHEELS).unwrap_or_default();
        output.lines().map(String::from).collect()
    }
}

impl PythonSearch<'_> {
    /// Finds the interpreter. `job_version` is the minor version that other attempts or nodes of
    /// the job use. Also returns a warning if the patch number is not the requested one.
    pub(super) fn find(
        &self,
        job_version: Option<&str>,
    ) -> Result<(Python, Option<String>), PackageFailure> {
        let (python, warning) = self.find_requested()?;
        let Some(version) = job_version.filter(|it| *it != python.minor_version()) else {
            return Ok((python, warning));
        };
        let source = "the job, which has started with that version on another node,";
        let path = self.ask_uv(Some(version)).ok_or_else(|| self.missing(source, version))?;
        Ok((self.probe(path)?, warning))
    }

    fn find_requested(&self) -> Result<(Python, Option<String>), PackageFailure> {
        let RequestedPackages { code_directory, working_directory, .. } = self.packages;
        let mut request = self.variables.get("UV_PYTHON").map(|pin| ("UV_PYTHON", pin.clone()));
        let package_file = working_directory.join(&self.packages.package_file);
        let files = package_file.ancestors().skip(1).map(|directory| directory.join(VERSION_FILE));
        let file = files.take_while(|it| it.starts_with(code_directory)).find(|it| it.is_file());
        if let Some(file) = file.filter(|_| request.is_none()) {
            let text = read_and_convert_to_utf8(code_directory, &file)?;
            // pyenv also allows names here, such as `system`, which uv ignores too.
            let mut lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
            let line = lines.find(|line| line.contains('.'));
            request = line.map(|line| (VERSION_FILE, line.into()));
        }
        let project = Project::read(working_directory);
        let path = match (&request, project.requires_python().filter(|_| self.is_project())) {
            (Some((source, version)), _) => self
                .ask_uv(Some(version))
                .or_else(|| self.ask_uv(Some(without_patch(version))))
                .ok_or_else(|| self.missing(source, version))?,
            (None, Some(range)) => {
                self.ask_uv(None).ok_or_else(|| self.missing("pyproject.toml", range))?
            }
            (None, None) => {
                find_program("python3", self.variables.get("PATH").map_or("", String::as_str))
                    .ok_or_else(|| self.missing("the job", "3"))?
            }
        };
        let python = self.probe(path)?;
        let actual = python.version.split_whitespace().next().unwrap_or_default();
        let is_other_patch = |(_, it): &(&str, String)| without_patch(it) != it && it != actual;
        let warning = request.filter(is_other_patch).map(|(source, version)| {
            format!("{source} asks for Python {version}, and node {} has {actual}", self.node)
        });
        Ok((python, warning))
    }

    fn is_project(&self) -> bool {
        self.packages.format != DependencyFormat::Requirements
    }

    /// Without a `request`, uv obeys the project's `requires-python`.
    fn ask_uv(&self, request: Option<&str>) -> Option<PathBuf> {
        let mut command = Command::new(self.uv);
        command.args(["python", "find", "--system", "--python-preference=system", "--cache-dir"]);
        command.arg(&self.uv_cache).args((!self.is_project()).then_some("--no-project"));
        command.args(request).current_dir(&self.packages.working_directory).env_remove("UV_PYTHON");
        let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output().ok()?;
        let stdout = String::from_utf8(output.stdout).ok()?;
        Some(PathBuf::from(stdout.trim())).filter(|path| path.is_absolute())
    }

    /// Starting Python is slow, so its answer is cached, unless `path` only launches another file.
    fn probe(&self, path: PathBuf) -> Result<Python, PackageFailure> {
        let file = path.metadata().map(|it| (it.dev(), it.ino(), it.ctime(), it.ctime_nsec())).ok();
        let key = compute_key([format!("{path:?} {file:?}").as_bytes()]);
        let record = self.uv_cache.with_file_name(format!("python-{key}"));
        if let Some(version) = fs::read_to_string(&record).ok().filter(|it| it.ends_with('\n')) {
            return Ok(Python { path, version: version.trim_end().into() });
        }
        let output = run_python(&path, PRINT_VERSION).map_err(|cause| {
            let (path, node) = (path.display(), self.node);
            PackageFailure::node_error(format!("cannot run {path} on node {node}: {cause}"))
        })?;
        let (version, executable) = output.rsplit_once('\n').unwrap_or((&output, ""));
        if fs::canonicalize(executable).ok() == path.canonicalize().ok() {
            let _ = fs::write(record, format!("{version}\n"));
        }
        Ok(Python { path, version: version.into() })
    }

    fn missing(&self, source: &str, version: &str) -> PackageFailure {
        PackageFailure::job_error(format!(
            "{source} asks for Python {version}, which node {} does not have in the job's PATH; \
             install it there, add its directory to env.PATH, use an image or a conda environment \
             file, or accept another with --env UV_PYTHON=VERSION",
            self.node
        ))
    }
}

/// Removes the last part of a version such as `3.12.4`, and leaves any other request unchanged.
fn without_patch(version: &str) -> &str {
    let end = version.match_indices('.').nth(1).filter(|_| version.starts_with(char::is_numeric));
    end.map_or(version, |(index, _)| &version[..index])
}

fn run_python(path: &Path, code: &str) -> Result<String, String> {
    let output = Command::new(path).args(["-I", "-S", "-c", code]).stdin(Stdio::null()).output();
    let output = output.map_err(|error| error.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_string();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn an_interpreter_is_started_once_and_a_launcher_of_others_each_time() {
        let directory = tempfile::tempdir().unwrap();
        let search = PythonSearch {
            packages: &RequestedPackages::default(),
            variables: &Variables::new(),
            uv: Path::new("uv"),
            uv_cache: directory.path().join("uv"),
            node: "n1",
        };
        for (name, executable, is_cached) in [("python", "$0", true), ("shim", "/bin/sh", false)] {
            let path = directory.path().join(name);
            fs::write(&path, format!("#!/bin/sh\necho 3.$$; echo {executable}")).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
            let [first, second] = [(); 2].map(|()| search.probe(path.clone()).unwrap());
            assert_eq!(first == second, is_cached, "{name}");
        }
    }
}
