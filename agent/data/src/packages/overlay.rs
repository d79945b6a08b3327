//! The job's own part of its environment: the projects that are installed from its code.
//!
//! The overlay is an installation prefix next to the code directory. A `.pth` file in the cached
//! environment adds it to `sys.path`, so it also applies to that environment's console scripts.

use super::{Activation, Failure, local, pyproject, requirements};
use minicbor::{Decode, Encode};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};
use yard_common::spec::python::PythonOptions;

/// The variable by which the cached environment finds the overlay.
const OVERLAY_VARIABLE: &str = "YARD_PYTHON_OVERLAY";
/// Makes `uv run` use the prepared environment.
const UV_WRAPPER: &str = include_str!("uv_wrapper.sh");
/// The metadata fields that declare a distribution's requirements.
const REQUIREMENT_FIELDS: [&str; 3] = ["Requires-Dist:", "Requires-Python:", "Provides-Extra:"];

/// A project that is installed from a directory of the job's code.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Project {
    /// The project's directory, relative to the code directory.
    #[n(0)]
    pub(super) path: String,
    /// The requirements line that names the project; `None` if it comes from a project file or was
    /// discovered by the installer.
    #[n(1)]
    pub(super) line: Option<String>,
    #[n(2)]
    pub(super) is_editable: bool,
}

/// The overlay of one job.
pub(super) struct Overlay {
    code: PathBuf,
    prefix: PathBuf,
}

impl Project {
    /// The line of a requirements file that installs it.
    pub(super) fn requirement(&self, code: &Path) -> String {
        let flag = if self.is_editable { "-e " } else { "" };
        let from_path = || format!("{flag}{}", local::file_url(&code.join(&self.path)));
        self.line.clone().unwrap_or_else(from_path)
    }
}

impl Overlay {
    pub(super) fn beside(code: &Path) -> Overlay {
        Overlay { code: code.into(), prefix: code.with_file_name("python") }
    }

    pub(super) fn path(&self) -> &Path {
        &self.prefix
    }

    pub(super) fn clear(&self) -> io::Result<()> {
        if self.prefix.exists() { fs::remove_dir_all(&self.prefix) } else { Ok(()) }
    }

    pub(super) fn create(&self) -> io::Result<()> {
        fs::create_dir_all(self.prefix.join("lib"))?;
        // Some distributions install compiled modules there.
        symlink("lib", self.prefix.join("lib64"))
    }

    /// Makes the projects importable that pip installed with `setup.py develop`. With `--prefix`,
    /// setuptools writes their links but no `.pth` file.
    pub(super) fn link_eggs(&self) -> io::Result<()> {
        for link in site_entries(&self.prefix, "egg-link") {
            fs::write(link.with_extension("yard.pth"), first_line(&link) + "\n")?;
        }
        Ok(())
    }

    /// The names of the installed projects.
    pub(super) fn names(&self) -> Vec<String> {
        let name = |text: &String| {
            text.lines().find_map(|line| Some(line.strip_prefix("Name:")?.trim().to_string()))
        };
        self.metadata().iter().filter_map(|(text, _)| name(text)).collect()
    }

    /// Everything about the installed projects that decides which dependencies they get.
    pub(super) fn requirements(&self, projects: &[Project]) -> String {
        let mut lines = self.names();
        for (text, egg_requirements) in self.metadata() {
            let headers = text.lines().take_while(|line| !line.is_empty());
            let requirements =
                headers.filter(|line| REQUIREMENT_FIELDS.iter().any(|name| line.starts_with(name)));
            lines.extend(requirements.map(String::from).chain([egg_requirements]));
        }
        lines.extend(
            projects.iter().map(|project| pyproject::fingerprint(&self.code.join(&project.path))),
        );
        lines.join("\n").replace(&*self.code.to_string_lossy(), "")
    }

    /// The core metadata of each installed project, and its `requires.txt` if it is an egg.
    fn metadata(&self) -> Vec<(String, String)> {
        let read =
            |path: PathBuf| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into();
        let links = site_entries(&self.prefix, "egg-link").into_iter();
        let linked = links.flat_map(|link| {
            let name = link.file_stem().unwrap_or_default().to_string_lossy();
            let name = pyproject::normalized(&name);
            let eggs = with_extension(Path::new(&first_line(&link)), "egg-info").into_iter();
            eggs.filter(move |egg| {
                pyproject::normalized(&egg.file_stem().unwrap_or_default().to_string_lossy())
                    == name
            })
        });
        let eggs = site_entries(&self.prefix, "egg-info").into_iter().chain(linked);
        let eggs = eggs.map(|egg| (read(egg.join("PKG-INFO")), read(egg.join("requires.txt"))));
        let wheels = site_entries(&self.prefix, "dist-info").into_iter();
        wheels.map(|info| (read(info.join("METADATA")), String::new())).chain(eggs).collect()
    }

    /// Adds the variables by which the job's processes find the overlay, and installs a wrapper for
    /// uv. `uv` is the node's uv, if it has one.
    pub(super) fn activate(
        &self,
        environment: &Path,
        uv: Option<&Path>,
        options: &PythonOptions,
        activation: &mut Activation,
    ) -> Result<(), Failure> {
        let environment_uv = Some(environment.join("bin/uv")).filter(|path| path.is_file());
        let bin = self.prefix.join("bin");
        if let Some(uv) = environment_uv.as_deref().or(uv).filter(|_| !bin.join("uv").exists()) {
            let write = || {
                fs::create_dir_all(&bin)?;
                fs::write(bin.join("uv"), uv_wrapper(uv, environment, options))?;
                fs::set_permissions(bin.join("uv"), fs::Permissions::from_mode(0o755))
            };
            write().map_err(Failure::at(&bin))?;
        }
        if self.prefix.exists() {
            activation.paths.insert(0, bin.display().to_string());
            activation.variables.push((OVERLAY_VARIABLE.into(), self.prefix.display().to_string()));
        }
        Ok(())
    }
}

/// Makes the Python of an environment import from the overlay of whichever job runs it.
pub(super) fn add_hook(environment: &Path) -> io::Result<()> {
    for packages in site_directories(environment) {
        let below = packages.strip_prefix(environment).unwrap_or(&packages).display();
        let hook = format!(
            "import os, site; overlay = os.environ.get('{OVERLAY_VARIABLE}'); \
             overlay and site.addsitedir(overlay + '/{below}')\n"
        );
        fs::write(packages.join("yard-overlay.pth"), hook)?;
    }
    Ok(())
}

/// The projects of an environment that were installed from directories of the job (PEP 610).
pub(super) fn installed_from(code: &Path, environment: &Path) -> Vec<Project> {
    let project = |info: PathBuf| {
        let origin = fs::read(info.join("direct_url.json")).ok()?;
        let origin: serde_json::Value = serde_json::from_slice(&origin).ok()?;
        let is_editable = origin.get("dir_info")?["editable"] == true;
        let path = local::decoded(origin["url"].as_str()?.strip_prefix("file://")?);
        let path = requirements::normalize_path(Path::new(&path).strip_prefix(code).ok()?)?;
        let path = path.to_str()?.into();
        Some(Project { path, line: None, is_editable })
    };
    site_entries(environment, "dist-info").into_iter().filter_map(project).collect()
}

/// The projects that the job's file names, and then the others that the installer found.
pub(super) fn merged(named: &[Project], discovered: impl Iterator<Item = Project>) -> Vec<Project> {
    let others = discovered.filter(|project| named.iter().all(|named| named.path != project.path));
    named.iter().cloned().chain(others).collect()
}

/// The distributions that are installed in an environment, as `name-version`.
pub(super) fn distributions(environment: &Path) -> Vec<String> {
    let infos = site_entries(environment, "dist-info").into_iter();
    infos.filter_map(|info| Some(info.file_stem()?.to_str()?.into())).collect()
}

/// The `site-packages` of a prefix. Conda also has symlinks such as `lib/python3.1`.
pub(super) fn site_directories(prefix: &Path) -> Vec<PathBuf> {
    let versions = fs::read_dir(prefix.join("lib")).into_iter().flatten().flatten();
    let versions = versions.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    versions.map(|entry| entry.path().join("site-packages")).filter(|path| path.is_dir()).collect()
}

fn site_entries(prefix: &Path, extension: &str) -> Vec<PathBuf> {
    site_directories(prefix).iter().flat_map(|site| with_extension(site, extension)).collect()
}

fn with_extension(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut paths: Vec<PathBuf> =
        paths.filter(|path| path.extension() == Some(extension.as_ref())).collect();
    paths.sort();
    paths
}

fn first_line(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default().lines().next().unwrap_or_default().into()
}

fn uv_wrapper(uv: &Path, environment: &Path, options: &PythonOptions) -> String {
    let quoted = |path: &Path| format!("'{}'", path.display().to_string().replace('\'', r"'\''"));
    let extras = options.extras.iter().map(|name| format!("--extra={name}"));
    let groups = options.groups.iter().map(|name| format!("--group={name}"));
    let selected = extras.chain(groups).collect::<Vec<_>>().join(" ");
    let uv = quoted(uv);
    let python = quoted(&environment.join("bin/python"));
    format!("#!/bin/bash\nuv={uv}\npython={python}\nselected=' {selected} '\n{UV_WRAPPER}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn uv_run_uses_the_prepared_environment_unless_it_asks_for_another() {
        let directory = tempfile::tempdir().unwrap();
        let options = PythonOptions { extras: vec!["gpu".into()], ..PythonOptions::default() };
        let script = uv_wrapper(Path::new("/bin/echo"), Path::new("/it's"), &options);
        let run = |arguments: &str| {
            let mut shell = Command::new("/bin/bash");
            shell.args(["-c", &script, "uv"]).args(arguments.split(' ')).current_dir(&directory);
            let output = shell.env_remove("UV_PROJECT_ENVIRONMENT").output().unwrap();
            (String::from_utf8(output.stdout).unwrap(), !output.stderr.is_empty())
        };
        let prepared =
            |rest| (format!("run --no-project --python /it's/bin/python {rest}\n"), false);
        assert_eq!(run("run a.py --extra b"), prepared("a.py --extra b"));
        assert_eq!(run("run --frozen --extra gpu -m a"), prepared("-m a"));
        assert_eq!(run("run --with six --extra=gpu -q -- a"), prepared("--with six -q -- a"));
        assert_eq!(
            run("run --frozen --extra cpu a"),
            ("run --frozen --extra cpu a\n".into(), true)
        );
        assert_eq!(run("run --project b a"), ("run --project b a\n".into(), true));
        assert_eq!(run("sync --frozen"), ("sync --frozen\n".into(), false));
        fs::create_dir(directory.path().join(".venv")).unwrap();
        fs::write(directory.path().join(".venv/pyvenv.cfg"), "").unwrap();
        assert_eq!(run("run a"), ("run a\n".into(), false), "the job has run uv sync");
    }
}
