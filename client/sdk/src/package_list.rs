//! Checks a job's `python` file at submission, so that the job neither fails on its nodes, nor runs
//! with other versions than the user's own tool installs.

use crate::code::CodeBundle;
use crate::error::Error;
use std::path::Path;
use std::process::{Command, Stdio};
use yard_common::decode;
use yard_common::spec::python::{PackageFileFormat, conversion_of, find_uv_lock};
use yard_common::spec::{JobSpec, closest_match};

/// The lock files that the tool of a `pyproject.toml` keeps next to it, and that uv ignores.
const FOREIGN_LOCKS: [&str; 3] = ["poetry.lock", "pdm.lock", "pixi.lock"];

/// # Errors
/// If the file, its lock file or its `.python-version` is not uploaded, is outdated, or is of
/// another tool than pip, uv or conda.
pub(crate) fn check(spec: &JobSpec, bundle: &CodeBundle) -> Result<(), Error> {
    let Some(python) = &spec.python else { return Ok(()) };
    let file = python.file.as_str().trim_start_matches("./");
    check_uploaded(file, bundle)?;
    if !spec.env.keys().any(|name| name.as_str() == "UV_PYTHON")
        && python.format() != PackageFileFormat::Conda
        && let Some(version_file) = (Path::new(file).ancestors().skip(1))
            .map(|directory| directory.join(".python-version"))
            .find(|path| bundle.root.join(path).is_file())
    {
        check_uploaded(&version_file.to_string_lossy(), bundle)?;
    }
    let path = bundle.root.join(file);
    let (text, directory) = (read(&path).unwrap_or_default(), path.with_file_name(""));
    let refuse = |problem: &str, format: &str| {
        let fix = conversion_of(format).unwrap_or_default();
        Err(Error::invalid(format!("python: {file} {problem}"), fix))
    };
    match python.format() {
        PackageFileFormat::Requirements if text.lines().any(is_conda_header) => {
            refuse("is a list of conda packages, which uv cannot install", "conda list")
        }
        PackageFileFormat::Requirements | PackageFileFormat::Conda => Ok(()),
        format @ (PackageFileFormat::Project | PackageFileFormat::Lock) => {
            let directory = directory.canonicalize().unwrap_or(directory);
            let foreign_lock = FOREIGN_LOCKS.iter().find(|name| directory.join(name).exists());
            if let Some((lock, _)) = find_uv_lock(&directory, read) {
                check_uv_lock(&lock, &directory, bundle)
            } else if let Some(lock) = foreign_lock.filter(|_| format == PackageFileFormat::Project)
            {
                refuse(&format!("has a {lock}, whose versions uv would ignore"), lock)
            } else if needs_poetry(&text) {
                refuse("has dependencies or sources that only Poetry can install", "poetry.lock")
            } else {
                Ok(())
            }
        }
    }
}

fn check_uploaded(file: &str, bundle: &CodeBundle) -> Result<(), Error> {
    let entries = bundle.manifest.entries().iter();
    let uploaded_paths: Vec<&str> =
        entries.filter_map(|entry| std::str::from_utf8(&entry.path).ok()).collect();
    if uploaded_paths.contains(&file) {
        return Ok(());
    }
    let fix = match closest_match(file, uploaded_paths.into_iter()) {
        _ if bundle.root.join(file).exists() => {
            format!("an ignore file excludes it: add the line !/{file} to .yardignore")
        }
        _ if file.starts_with(|c: char| c.is_ascii_digit()) => {
            "give a package list, such as requirements.txt; set the version in .python-version"
                .into()
        }
        Some(similar_path) => format!("did you mean {similar_path}?"),
        None => format!("the file must be below {}", bundle.root.display()),
    };
    Err(Error::invalid(format!("python: {file} is not among the uploaded files"), fix))
}

/// Nodes check the lock file too, so any other failure of uv, or its absence, is no error here.
fn check_uv_lock(lock: &Path, project: &Path, bundle: &CodeBundle) -> Result<(), Error> {
    let root = bundle.root.canonicalize().unwrap_or_default();
    let Ok(file) = lock.strip_prefix(root) else {
        let message = format!("python: the lock file {} is outside the code", lock.display());
        return Err(Error::invalid(
            message,
            "set code to its directory, the root of the workspace",
        ));
    };
    let file = file.to_string_lossy();
    check_uploaded(&file, bundle)?;
    let shipped_uv = std::env::current_exe().unwrap_or_default().with_file_name("uv");
    let output = [Path::new("uv"), &shipped_uv].into_iter().find_map(|uv| {
        let mut command = Command::new(uv);
        command.args(["lock", "--locked", "--no-python-downloads", "--color=never"]);
        command.current_dir(project).stdin(Stdio::null()).output().ok()
    });
    if output.is_some_and(|it| String::from_utf8_lossy(&it.stderr).contains("needs to be updated"))
    {
        let message = format!("python: {file} is out of date with pyproject.toml");
        return Err(Error::invalid(message, "run `uv lock`"));
    }
    Ok(())
}

/// Whether a line is one with which `conda list --export` or `--explicit` begins its list.
fn is_conda_header(line: &str) -> bool {
    line == "@EXPLICIT" || line.starts_with("# $ conda create --name")
}

/// Poetry's build backend reports the dependencies of a package, but not the indexes of those.
fn needs_poetry(pyproject: &str) -> bool {
    let document: toml::Table = pyproject.parse().unwrap_or_default();
    let Some(poetry) = document.get("tool").and_then(|tool| tool.get("poetry")) else {
        return false;
    };
    let is_package = poetry.get("package-mode").and_then(toml::Value::as_bool) != Some(false);
    let is_built = is_package && document.contains_key("build-system");
    let is_standard = document.get("project").is_some_and(|it| it.get("dependencies").is_some());
    poetry.get("source").is_some()
        || !is_built && (!is_standard || document.contains_key("build-system"))
}

fn read(path: &Path) -> Option<String> {
    decode::to_text(&std::fs::read(path).ok()?).ok().map(|text| text.to_string())
}
