//! Selects the interpreter: the version that the job asks for if the node has it, else the first
//! `python3` on the job's `PATH`, with a warning.

use super::index::Variables;
use super::wanted::{Wanted, text_of};
use super::{Failure, program};
use std::cmp::Ordering;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The file that pins the version of a project.
const PIN: &str = ".python-version";
/// The minor versions that are searched as `python3.N`.
const MINORS: RangeInclusive<u32> = 7..=20;

/// A Python of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Python {
    pub(super) path: PathBuf,
    /// As it reports it: another build is another Python.
    pub(super) version: String,
}

/// The version that a job asks for.
#[derive(Debug, Default)]
pub(super) struct Request {
    /// One version or a path, and where it is written.
    pinned: Option<(String, &'static str)>,
    /// The `requires-python` of its project.
    range: Option<String>,
}

impl Request {
    pub(super) fn of(wanted: &Wanted, variables: &Variables) -> Result<Request, Failure> {
        let mut pinned = variables.get("UV_PYTHON").map(|pin| (pin.clone(), "UV_PYTHON"));
        let above = wanted.directory.ancestors().map(|directory| directory.join(PIN));
        let file = above.take_while(|it| it.starts_with(&wanted.code)).find(|it| it.is_file());
        let file = file.as_ref().and_then(|file| file.strip_prefix(&wanted.code).ok()?.to_str());
        if let Some(file) = file.filter(|_| pinned.is_none()) {
            let text = text_of(&wanted.code, file)?;
            let mut lines = text.lines().map(str::trim);
            let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
            // pyenv's name for the default.
            pinned = first.filter(|pin| *pin != "system").map(|pin| (pin.into(), PIN));
        }
        Ok(Request { pinned, range: wanted.requires_python.clone() })
    }
}

impl Python {
    fn number(&self) -> &str {
        self.version.split_whitespace().next().unwrap_or_default()
    }
}

/// Finds the interpreter. The warning says how it differs from the request.
pub(super) fn find(
    request: &Request,
    path: &str,
    uv: Option<&Path>,
    node: &str,
) -> Result<(Python, Option<String>), Failure> {
    let pinned = request.pinned.as_ref().and_then(|(pin, _)| of_version(pin, path, uv));
    let lacks = || format!("node {node} has no python3 in {path}; install Python, or set env.PATH");
    let chosen = pinned.clone().or_else(|| program("python3", path));
    let mut python = ask(chosen.ok_or_else(|| Failure::of_job(lacks()))?)
        .map_err(|why| Failure::of_node(format!("cannot run Python on node {node}: {why}")))?;
    let range = request.range.as_deref().unwrap_or_default();
    if pinned.is_none() && !allows(range, python.number()) {
        let named = MINORS.rev().filter_map(|minor| program(&format!("python3.{minor}"), path));
        let all = named.chain(std::iter::once_with(|| of_uv(uv?, range)).flatten());
        let mut all = all.filter_map(|path| ask(path).ok());
        python = all.find(|other| allows(range, other.number())).unwrap_or(python);
    }
    let has = numbers(python.number());
    let missed = request.pinned.clone().filter(|(pin, _)| {
        let asked = numbers(pin.trim_start_matches(|c: char| !c.is_ascii_digit()));
        // For a path or a range, finding one is all that can be checked.
        match asked.is_empty() || pin.starts_with(['/', '<', '>', '=', '~', '!']) {
            true => pinned.is_none(),
            false => !has.starts_with(&asked),
        }
    });
    let outside = (!allows(range, python.number())).then(|| (range.into(), "requires-python"));
    let warning = missed.or(outside).map(|(asked, source)| {
        format!(
            "{source} asks for Python {asked}, but node {node} uses Python {}; install that \
             version there, or use an image or a conda environment file",
            python.number()
        )
    });
    Ok((python, warning))
}

/// The leading numbers of a version such as `3.12.0rc1`.
fn numbers(version: &str) -> Vec<u32> {
    let plain = version.split(|c: char| !c.is_ascii_digit() && c != '.').next().unwrap_or_default();
    plain.split('.').map_while(|part| part.parse().ok()).collect()
}

/// Whether a version is in a range such as `>=3.10,<3.13` (PEP 440).
fn allows(range: &str, version: &str) -> bool {
    let has = numbers(version);
    range.split(',').all(|clause| {
        let at = clause.find(|c: char| c.is_ascii_digit()).unwrap_or(clause.len());
        let (operator, asked) = (clause[..at].trim(), numbers(&clause[at..]));
        let padded = |all: &[u32]| [0, 1, 2].map(|at| all.get(at).copied().unwrap_or(0));
        let order = padded(&has).cmp(&padded(&asked));
        let is_equal = match clause.contains('*') {
            true => has.starts_with(&asked),
            false => order == Ordering::Equal,
        };
        match operator {
            "==" => is_equal,
            "!=" => !is_equal,
            ">=" => order.is_ge(),
            ">" => order.is_gt(),
            "<=" => order.is_le(),
            "<" => order.is_lt(),
            "~=" => order.is_ge() && has.starts_with(&asked[..asked.len().saturating_sub(1)]),
            _ => true,
        }
    })
}

/// The one of a version, such as `3.12`, `python3.12`, `3.12.4` or a path.
fn of_version(pinned: &str, path: &str, uv: Option<&Path>) -> Option<PathBuf> {
    if pinned.starts_with('/') {
        return Some(PathBuf::from(pinned)).filter(|path| path.exists());
    }
    let number = pinned.trim_start_matches(|c: char| !c.is_ascii_digit());
    let mut parts = number.splitn(3, '.');
    let (major, minor) = (parts.next()?, parts.next()?);
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let name = format!("python{major}.{minor}");
    let named = (digits(major) && digits(minor)).then(|| program(&name, path)).flatten();
    named.or_else(|| of_uv(uv?, pinned))
}

/// uv also knows the interpreters that it has installed itself.
fn of_uv(uv: &Path, request: &str) -> Option<PathBuf> {
    let mut command = Command::new(uv);
    command.args(["python", "find", "--no-project", "--system", request]);
    let output = command.stdin(Stdio::null()).stderr(Stdio::null()).output().ok()?;
    let found = String::from_utf8(output.stdout).ok()?;
    Some(PathBuf::from(found.trim())).filter(|path| path.is_absolute())
}

/// Asks an interpreter for its version.
fn ask(path: PathBuf) -> Result<Python, String> {
    let mut command = Command::new(&path);
    command.args(["-I", "-S", "-c", "import sys; print(sys.version, sys.base_prefix)"]);
    let failed = |why: &dyn std::fmt::Display| format!("{}: {why}", path.display());
    let output = command.stdin(Stdio::null()).output().map_err(|error| failed(&error))?;
    if !output.status.success() {
        return Err(failed(&String::from_utf8_lossy(&output.stderr).trim()));
    }
    Ok(Python { path, version: String::from_utf8_lossy(&output.stdout).into_owned() })
}

/// Whether a Python of a distribution lacks what environments need: some have a package of its own
/// for that.
pub(super) fn lacks_pip(python: &Path) -> bool {
    let Ok(real) = python.canonicalize() else { return false };
    let (Some(name), Some(root)) = (real.file_name(), real.parent().and_then(Path::parent)) else {
        return false;
    };
    // Some distributions have two, and in the other one only what was installed.
    let mut libraries = ["lib64", "lib"].map(|lib| root.join(lib).join(name)).into_iter();
    let own = libraries.find(|library| library.join("os.py").is_file());
    own.is_some_and(|library| !library.join("ensurepip").is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn a_version_is_found_by_its_name() {
        let place = tempfile::tempdir().unwrap();
        let at = place.path().join("python3.12");
        std::fs::write(&at, "#!/bin/sh\n").unwrap();
        std::fs::set_permissions(&at, std::fs::Permissions::from_mode(0o755)).unwrap();
        let path = place.path().display().to_string();
        for pinned in ["3.12", "3.12.4", "python3.12", "cpython-3.12.1", &at.display().to_string()]
        {
            assert_eq!(of_version(pinned, &path, None), Some(at.clone()), "{pinned}");
        }
        for pinned in ["3.13", "3", "pypy", "/nowhere/python3"] {
            assert_eq!(of_version(pinned, &path, None), None, "{pinned}");
        }
    }

    #[test]
    fn a_version_that_the_node_lacks_is_reported() {
        let place = tempfile::tempdir().unwrap();
        // Symlinks, because a script that was just written may still be open in a forked process.
        let fake = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/packages/fake_python.sh");
        for name in ["python3", "python3.9"] {
            symlink(&fake, place.path().join(name)).unwrap();
        }
        let path = place.path().display().to_string();
        for (pin, range, chosen, warning) in [
            (Some("3.12"), None, "3.11.2", ".python-version asks for Python 3.12, but node n1"),
            (Some("3.9.7"), None, "3.9.2", ".python-version asks for Python 3.9.7"),
            (Some("my-env"), None, "3.11.2", ".python-version asks for Python my-env"),
            (Some("3.11"), Some(">=3.10"), "3.11.2", ""),
            (None, Some(">= 3.8, <3.11"), "3.9.2", ""),
            (None, Some("~=3.12"), "3.11.2", "requires-python asks for Python ~=3.12"),
            (None, Some("==3.11.*"), "3.11.2", ""),
        ] {
            let pinned = pin.map(|pin| (pin.to_string(), PIN));
            let request = Request { pinned, range: range.map(String::from) };
            let (python, found) = find(&request, &path, None, "n1").unwrap();
            let found = found.unwrap_or_default();
            assert_eq!((python.number(), found.is_empty()), (chosen, warning.is_empty()));
            assert!(found.starts_with(warning), "{found}");
        }
    }

    #[test]
    fn a_python_without_its_package_for_environments_is_known() {
        let place = tempfile::tempdir().unwrap();
        let at = |path: &str| place.path().join(path);
        std::fs::create_dir_all(at("bin")).unwrap();
        std::fs::create_dir_all(at("lib/python3.11")).unwrap();
        std::fs::write(at("lib/python3.11/os.py"), "").unwrap();
        std::fs::write(at("bin/python3.11"), "").unwrap();
        symlink("python3.11", at("bin/python3")).unwrap();
        assert!(lacks_pip(&at("bin/python3")));
        std::fs::create_dir(at("lib/python3.11/ensurepip")).unwrap();
        assert!(!lacks_pip(&at("bin/python3")));
    }

    #[test]
    fn a_python_whose_modules_are_in_lib64_is_whole() {
        let place = tempfile::tempdir().unwrap();
        let at = |path: &str| place.path().join(path);
        for directory in ["bin", "lib/python3.9/site-packages", "lib64/python3.9/ensurepip"] {
            std::fs::create_dir_all(at(directory)).unwrap();
        }
        for file in ["bin/python3.9", "lib64/python3.9/os.py"] {
            std::fs::write(at(file), "").unwrap();
        }
        assert!(!lacks_pip(&at("bin/python3.9")));
        std::fs::remove_dir(at("lib64/python3.9/ensurepip")).unwrap();
        assert!(lacks_pip(&at("bin/python3.9")));
    }
}
