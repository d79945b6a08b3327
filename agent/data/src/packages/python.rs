//! Selects a job's Python interpreter. The first of these that the node has is used:
//!
//! 1. the version that the job pins;
//! 2. the first `python3` on the job's `PATH`, if the project's `requires-python` allows it;
//! 3. the newest version that `requires-python` allows;
//! 4. the first `python3` on the job's `PATH`.
//!
//! The job gets a warning if the selected version is not one that it asks for.

use super::index::Variables;
use super::request::{RequestedPackages, read_and_convert_to_utf8};
use super::{PackageFailure, find_program};
use std::cmp::Ordering;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The file that pins the version of a project.
const VERSION_FILE: &str = ".python-version";
/// The minor versions that are searched as `python3.N`.
const MINOR_VERSIONS: RangeInclusive<u32> = 7..=20;

/// A Python interpreter on this node. Its `Debug` form is part of an environment's cache key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Python {
    pub(super) path: PathBuf,
    /// The version, build and installation prefix as the interpreter reports them, so that
    /// different builds and installations get different cache keys.
    pub(super) version: String,
}

/// The version that a job asks for.
#[derive(Debug, Default)]
pub(super) struct VersionRequest {
    /// A pinned version or path, and the name of the variable or file that pins it.
    pin_and_source: Option<(String, &'static str)>,
    /// The range of versions that the job's project allows.
    requires_python: Option<String>,
}

impl VersionRequest {
    /// Reads the pinned version from `UV_PYTHON` in the job's environment, else from the nearest
    /// `.python-version` in the job's code. The allowed range is the project's `requires-python`.
    pub(super) fn read(
        packages: &RequestedPackages,
        job_env: &Variables,
    ) -> Result<VersionRequest, PackageFailure> {
        let mut pin_and_source = job_env.get("UV_PYTHON").map(|pin| (pin.clone(), "UV_PYTHON"));
        let candidates =
            packages.working_directory.ancestors().map(|directory| directory.join(VERSION_FILE));
        let version_file = candidates
            .take_while(|path| path.starts_with(&packages.code_directory))
            .find(|path| path.is_file());
        let relative_version_file = version_file
            .as_ref()
            .and_then(|file| file.strip_prefix(&packages.code_directory).ok()?.to_str());
        if let Some(file) = relative_version_file.filter(|_| pin_and_source.is_none()) {
            let text = read_and_convert_to_utf8(&packages.code_directory, file)?;
            let mut lines = text.lines().map(str::trim);
            let first_line = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
            // `system` is pyenv's name for the default interpreter, so it pins nothing.
            pin_and_source =
                first_line.filter(|pin| *pin != "system").map(|pin| (pin.into(), VERSION_FILE));
        }
        Ok(VersionRequest { pin_and_source, requires_python: packages.requires_python.clone() })
    }
}

impl Python {
    /// The version number, such as `3.12.4`, without the build and the installation prefix.
    fn version_number(&self) -> &str {
        self.version.split_whitespace().next().unwrap_or_default()
    }
}

/// Finds the interpreter. Also returns a warning if its version differs from the requested one.
pub(super) fn find_interpreter(
    request: &VersionRequest,
    search_path: &str,
    uv: Option<&Path>,
    node: &str,
) -> Result<(Python, Option<String>), PackageFailure> {
    let range = request.requires_python.as_deref().unwrap_or_default();
    let pin = request.pin_and_source.as_ref().map(|(pin, _)| pin);
    let pinned_path = pin.and_then(|pin| find_pinned(pin, range, search_path, uv));
    let no_python_message =
        || format!("node {node} has no python3 in {search_path}; install Python, or set env.PATH");
    let chosen_path = pinned_path.clone().or_else(|| find_program("python3", search_path));
    let mut python = probe_interpreter(
        chosen_path.ok_or_else(|| PackageFailure::job_error(no_python_message()))?,
    )
    .map_err(|reason| {
        PackageFailure::node_error(format!("cannot run Python on node {node}: {reason}"))
    })?;
    if pinned_path.is_none() && !range_allows(range, python.version_number()) {
        // The default interpreter is outside the range. Try the node's others, the newest first.
        let versioned_paths = MINOR_VERSIONS
            .rev()
            .filter_map(|minor| find_program(&format!("python3.{minor}"), search_path));
        let candidates =
            versioned_paths.chain(std::iter::once_with(|| find_with_uv(uv?, range)).flatten());
        let mut candidates = candidates.filter_map(|path| probe_interpreter(path).ok());
        python = candidates
            .find(|candidate| range_allows(range, candidate.version_number()))
            .unwrap_or(python);
    }
    let actual_version = version_components(python.version_number());
    let unmet_pin = request.pin_and_source.clone().filter(|(pin, _)| {
        let pinned_version = version_components(
            pin.trim_start_matches(|character: char| !character.is_ascii_digit()),
        );
        // If the pinned value is a path, a range or a name, only check that an interpreter was
        // found.
        if pinned_version.is_empty()
            || pin.starts_with(['/', '=', '~'])
            || pinned_range(pin).is_some()
            || is_other_implementation(pin)
        {
            pinned_path.is_none()
        } else {
            !actual_version.starts_with(&pinned_version)
        }
    });
    let unmet_range =
        (!range_allows(range, python.version_number())).then(|| (range.into(), "requires-python"));
    let warning = unmet_pin.or(unmet_range).map(|(requested, source)| {
        format!(
            "{source} asks for Python {requested}, but node {node} uses Python {}; install that \
             version there, or use an image or a conda environment file",
            python.version_number()
        )
    });
    Ok((python, warning))
}

/// The leading numbers of a version such as `3.12.0rc1`.
fn version_components(version: &str) -> Vec<u32> {
    let numeric_prefix = version
        .split(|character: char| !character.is_ascii_digit() && character != '.')
        .next()
        .unwrap_or_default();
    numeric_prefix.split('.').map_while(|part| part.parse().ok()).collect()
}

/// Whether a version is in a range such as `>=3.10,<3.13` (PEP 440). An empty range, or a clause
/// with an unknown operator, allows every version.
fn range_allows(range: &str, version: &str) -> bool {
    let actual_version = version_components(version);
    range.split(',').all(|clause| {
        let version_start =
            clause.find(|character: char| character.is_ascii_digit()).unwrap_or(clause.len());
        let operator = clause[..version_start].trim();
        let clause_version = version_components(&clause[version_start..]);
        let padded = |parts: &[u32]| [0, 1, 2].map(|index| parts.get(index).copied().unwrap_or(0));
        let ordering = padded(&actual_version).cmp(&padded(&clause_version));
        let is_equal = if clause.contains('*') {
            actual_version.starts_with(&clause_version)
        } else {
            ordering == Ordering::Equal
        };
        match operator {
            "==" => is_equal,
            "!=" => !is_equal,
            ">=" => ordering.is_ge(),
            ">" => ordering.is_gt(),
            "<=" => ordering.is_le(),
            "<" => ordering.is_lt(),
            "~=" => {
                ordering.is_ge()
                    && actual_version
                        .starts_with(&clause_version[..clause_version.len().saturating_sub(1)])
            }
            _ => true,
        }
    })
}

/// The range in a pin such as `<3.12` or `cpython>=3.10`. A pin such as `==3.12` gives `None`,
/// because uv treats it as the plain version `3.12`.
fn pinned_range(pin: &str) -> Option<&str> {
    let range = pin.trim_start_matches(char::is_alphabetic);
    (range.starts_with(['<', '>', '!']) || range.starts_with("~=")).then_some(range)
}

/// Whether a pin names an implementation other than CPython.
fn is_other_implementation(pin: &str) -> bool {
    pin.starts_with("pypy") || pin.starts_with("graalpy")
}

/// Finds the interpreter for a pin such as `3.12`, `python3.12`, `3.12.4`, `<3.12` or a path. If
/// the pin is a range, prefers a version that the range `requires_python` allows too.
fn find_pinned(
    pin: &str,
    requires_python: &str,
    search_path: &str,
    uv: Option<&Path>,
) -> Option<PathBuf> {
    if pin.starts_with('/') {
        return Some(PathBuf::from(pin)).filter(|path| path.exists());
    }
    if is_other_implementation(pin) {
        return find_program(pin, search_path).or_else(|| find_with_uv(uv?, pin));
    }
    let named_path = find_named_version(pin, search_path, uv);
    let Some(range) = pinned_range(pin) else { return named_path };
    // A range may exclude the version that it names, so check the version of each candidate.
    let versioned_names = MINOR_VERSIONS.rev().map(|minor| format!("python3.{minor}"));
    let names = std::iter::once("python3".to_string()).chain(versioned_names);
    let other_paths = names.filter_map(|name| find_program(&name, search_path));
    named_path
        .into_iter()
        .chain(other_paths)
        .filter_map(|path| probe_interpreter(path).ok())
        .filter(|python| range_allows(range, python.version_number()))
        .min_by_key(|python| !range_allows(requires_python, python.version_number()))
        .map(|python| python.path)
        .or_else(|| find_with_uv(uv?, pin))
}

/// Finds `pythonX.Y` for the version number in a pin, or else asks uv for the pin.
fn find_named_version(pin: &str, search_path: &str, uv: Option<&Path>) -> Option<PathBuf> {
    let version_number = pin.trim_start_matches(|character: char| !character.is_ascii_digit());
    let mut parts = version_number.splitn(3, '.');
    let major = parts.next()?;
    let minor = parts.next()?;
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let name = format!("python{major}.{minor}");
    let versioned_path =
        (is_number(major) && is_number(minor)).then(|| find_program(&name, search_path)).flatten();
    versioned_path.or_else(|| find_with_uv(uv?, pin))
}

/// Finds an interpreter through uv, which also knows the interpreters that uv has installed.
fn find_with_uv(uv: &Path, request: &str) -> Option<PathBuf> {
    let mut command = Command::new(uv);
    command.args(["python", "find", "--no-project", "--system", request]);
    let output = command.stdin(Stdio::null()).stderr(Stdio::null()).output().ok()?;
    let stdout = String::from_utf8(output.stdout).ok()?;
    Some(PathBuf::from(stdout.trim())).filter(|path| path.is_absolute())
}

/// Runs an interpreter, and returns it with the version that it reports.
fn probe_interpreter(path: PathBuf) -> Result<Python, String> {
    let mut command = Command::new(&path);
    command.args(["-I", "-S", "-c", "import sys; print(sys.version, sys.base_prefix)"]);
    let failure_message = |reason: &dyn std::fmt::Display| format!("{}: {reason}", path.display());
    let output = command.stdin(Stdio::null()).output().map_err(|error| failure_message(&error))?;
    if !output.status.success() {
        return Err(failure_message(&String::from_utf8_lossy(&output.stderr).trim()));
    }
    let version_build_and_prefix = String::from_utf8_lossy(&output.stdout).into_owned();
    Ok(Python { path, version: version_build_and_prefix })
}

/// Whether a Python lacks `ensurepip`, which virtual environments need. Some Linux distributions
/// ship it as a separate package.
pub(super) fn lacks_ensurepip(python: &Path) -> bool {
    let Ok(canonical_path) = python.canonicalize() else { return false };
    let (Some(name), Some(root)) =
        (canonical_path.file_name(), canonical_path.parent().and_then(Path::parent))
    else {
        return false;
    };
    // Some distributions have both `lib64` and `lib`, and only one holds the standard library.
    let mut libraries = ["lib64", "lib"].map(|lib| root.join(lib).join(name)).into_iter();
    let standard_library = libraries.find(|library| library.join("os.py").is_file());
    standard_library.is_some_and(|library| !library.join("ensurepip").is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn a_pinned_version_is_found_as_a_versioned_program() {
        let temp_dir = tempfile::tempdir().unwrap();
        let interpreter = temp_dir.path().join("python3.12");
        std::fs::write(&interpreter, "#!/bin/sh\n").unwrap();
        std::fs::set_permissions(&interpreter, std::fs::Permissions::from_mode(0o755)).unwrap();
        let search_path = temp_dir.path().display().to_string();
        let find = |pin: &str| find_pinned(pin, /* requires_python */ "", &search_path, None);
        for pin in
            ["3.12", "3.12.4", "python3.12", "cpython-3.12.1", &interpreter.display().to_string()]
        {
            assert_eq!(find(pin), Some(interpreter.clone()), "{pin}");
        }
        for pin in ["3.13", "3", "pypy", "/nowhere/python3"] {
            assert_eq!(find(pin), None, "{pin}");
        }
    }

    #[test]
    fn a_version_that_the_node_lacks_is_reported() {
        let temp_dir = tempfile::tempdir().unwrap();
        // Use symlinks to a checked-in script: a newly written script may still be open for writing
        // in a forked process, and then cannot be executed.
        let fake_python = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/packages/fake_python.sh");
        for name in ["python3", "python3.9"] {
            symlink(&fake_python, temp_dir.path().join(name)).unwrap();
        }
        let search_path = temp_dir.path().display().to_string();
        for (pin, range, expected_version, expected_warning) in [
            (Some("3.12"), None, "3.11.2", ".python-version asks for Python 3.12, but node n1"),
            (Some("3.9.7"), None, "3.9.2", ".python-version asks for Python 3.9.7"),
            (Some("my-env"), None, "3.11.2", ".python-version asks for Python my-env"),
            (Some("3.11"), Some(">=3.10"), "3.11.2", ""),
            (Some("<3.9"), None, "3.11.2", ".python-version asks for Python <3.9"),
            (Some("<3.11"), None, "3.9.2", ""),
            (Some("cpython>3.9.5"), None, "3.11.2", ""),
            (Some(">=3.9"), None, "3.9.2", ""),
            (Some(">=3.8"), Some("<3.11"), "3.9.2", ""),
            (Some("pypy3.9"), None, "3.11.2", ".python-version asks for Python pypy3.9"),
            (Some("pypy3.11"), None, "3.11.2", ".python-version asks for Python pypy3.11"),
            (None, Some(">= 3.8, <3.11"), "3.9.2", ""),
            (None, Some("~=3.12"), "3.11.2", "requires-python asks for Python ~=3.12"),
            (None, Some("==3.11.*"), "3.11.2", ""),
        ] {
            let pin_and_source = pin.map(|pin| (pin.to_string(), VERSION_FILE));
            let request =
                VersionRequest { pin_and_source, requires_python: range.map(String::from) };
            let (python, actual_warning) =
                find_interpreter(&request, &search_path, None, "n1").unwrap();
            let actual_warning = actual_warning.unwrap_or_default();
            assert_eq!(
                (python.version_number(), actual_warning.is_empty()),
                (expected_version, expected_warning.is_empty())
            );
            assert!(actual_warning.starts_with(expected_warning), "{actual_warning}");
        }
    }

    #[test]
    fn a_python_without_ensurepip_is_detected() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path_of = |path: &str| temp_dir.path().join(path);
        std::fs::create_dir_all(path_of("bin")).unwrap();
        std::fs::create_dir_all(path_of("lib/python3.11")).unwrap();
        std::fs::write(path_of("lib/python3.11/os.py"), "").unwrap();
        std::fs::write(path_of("bin/python3.11"), "").unwrap();
        symlink("python3.11", path_of("bin/python3")).unwrap();
        assert!(lacks_ensurepip(&path_of("bin/python3")));
        std::fs::create_dir(path_of("lib/python3.11/ensurepip")).unwrap();
        assert!(!lacks_ensurepip(&path_of("bin/python3")));
    }

    #[test]
    fn ensurepip_is_found_in_lib64() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path_of = |path: &str| temp_dir.path().join(path);
        for directory in ["bin", "lib/python3.9/site-packages", "lib64/python3.9/ensurepip"] {
            std::fs::create_dir_all(path_of(directory)).unwrap();
        }
        for file in ["bin/python3.9", "lib64/python3.9/os.py"] {
            std::fs::write(path_of(file), "").unwrap();
        }
        assert!(!lacks_ensurepip(&path_of("bin/python3.9")));
        std::fs::remove_dir(path_of("lib64/python3.9/ensurepip")).unwrap();
        assert!(lacks_ensurepip(&path_of("bin/python3.9")));
    }
}
