//! The overlay: the job-specific part of a Python environment, with the projects that are installed
//! from the job's code.
//!
//! The overlay is an installation prefix next to the code directory. A `.pth` file in the cached
//! environment adds the overlay to `sys.path`, so that environment's console scripts use the
//! overlay too.

use super::{Activation, PackageFailure, local, pyproject, requirements};
use minicbor::{Decode, Encode};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};
use yard_common::spec::python::PythonOptions;
use yard_common::spec::shell_quote;

/// The variable by which the cached environment finds the overlay.
const OVERLAY_VARIABLE: &str = "YARD_PYTHON_OVERLAY";
/// The body of a wrapper script that makes `uv run` use the prepared environment.
const UV_WRAPPER: &str = include_str!("uv_wrapper.sh");
/// The metadata fields that declare a distribution's requirements.
const REQUIREMENT_FIELDS: [&str; 3] = ["Requires-Dist:", "Requires-Python:", "Provides-Extra:"];

/// A project that is installed from a directory of the job's code.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct LocalProject {
    /// The project's directory, relative to the code directory.
    #[n(0)]
    pub(super) path: String,
    /// The line of the job's requirements file that names the project; `None` if the project comes
    /// from a file such as `pyproject.toml`, or was discovered by the installer.
    #[n(1)]
    pub(super) requirements_file_line: Option<String>,
    #[n(2)]
    pub(super) is_editable: bool,
}

/// The overlay of one job.
pub(super) struct Overlay {
    /// The job's code directory.
    code_directory: PathBuf,
    /// The installation prefix that holds the overlay.
    prefix: PathBuf,
}

/// The metadata files of a project that is installed in the overlay.
struct ProjectMetadata {
    /// The text of its `METADATA` or `PKG-INFO`.
    core_metadata: String,
    /// The text of its `requires.txt`; empty unless the project is an egg.
    egg_requirements: String,
}

impl LocalProject {
    /// The line of a requirements file that installs this project.
    pub(super) fn requirement_line(&self, code_directory: &Path) -> String {
        let flag = if self.is_editable { "-e " } else { "" };
        let from_path = || format!("{flag}{}", local::file_url(&code_directory.join(&self.path)));
        self.requirements_file_line.clone().unwrap_or_else(from_path)
    }
}

impl Overlay {
    /// The overlay of the job with this code directory. Creates nothing.
    pub(super) fn for_code_directory(code_directory: &Path) -> Overlay {
        Overlay {
            code_directory: code_directory.into(),
            prefix: code_directory.with_file_name("python"),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.prefix
    }

    pub(super) fn clear(&self) -> io::Result<()> {
        if self.prefix.exists() { fs::remove_dir_all(&self.prefix) } else { Ok(()) }
    }

    pub(super) fn create(&self) -> io::Result<()> {
        fs::create_dir_all(self.prefix.join("lib"))?;
        // Some Linux distributions install compiled modules in `lib64`.
        symlink("lib", self.prefix.join("lib64"))
    }

    /// Lets Python import the projects that pip installed with `setup.py develop`. With `--prefix`,
    /// setuptools writes an `.egg-link` file for each, but no `.pth` file.
    pub(super) fn write_pth_files_for_egg_links(&self) -> io::Result<()> {
        for link in site_packages_entries(&self.prefix, "egg-link") {
            fs::write(link.with_extension("yard.pth"), read_first_line(&link) + "\n")?;
        }
        Ok(())
    }

    /// The names of the installed projects.
    pub(super) fn project_names(&self) -> Vec<String> {
        let name_in = |core_metadata: &String| {
            core_metadata
                .lines()
                .find_map(|line| Some(line.strip_prefix("Name:")?.trim().to_string()))
        };
        self.read_metadata()
            .iter()
            .filter_map(|metadata| name_in(&metadata.core_metadata))
            .collect()
    }

    /// A text with all properties of the installed projects that determine their dependencies. It
    /// does not contain the job's directory, so it can be compared between jobs.
    pub(super) fn installed_projects_fingerprint(&self, projects: &[LocalProject]) -> String {
        let mut lines = self.project_names();
        for ProjectMetadata { core_metadata, egg_requirements } in self.read_metadata() {
            let headers = core_metadata.lines().take_while(|line| !line.is_empty());
            let requirements =
                headers.filter(|line| REQUIREMENT_FIELDS.iter().any(|name| line.starts_with(name)));
            lines.extend(requirements.map(String::from).chain([egg_requirements]));
        }
        lines.extend(projects.iter().map(|project| {
            pyproject::dependency_fingerprint(&self.code_directory.join(&project.path))
        }));
        lines.join("\n").replace(&*self.code_directory.to_string_lossy(), "")
    }

    /// The metadata of each installed project.
    fn read_metadata(&self) -> Vec<ProjectMetadata> {
        let read_text = |path: PathBuf| {
            String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
        };
        let links = site_packages_entries(&self.prefix, "egg-link").into_iter();
        let linked_eggs = links.flat_map(|link| {
            let name = link.file_stem().unwrap_or_default().to_string_lossy();
            let name = pyproject::normalize_name(&name);
            let eggs =
                entries_with_extension(Path::new(&read_first_line(&link)), "egg-info").into_iter();
            eggs.filter(move |egg| {
                pyproject::normalize_name(&egg.file_stem().unwrap_or_default().to_string_lossy())
                    == name
            })
        });
        let eggs = site_packages_entries(&self.prefix, "egg-info").into_iter().chain(linked_eggs);
        let eggs = eggs.map(|egg| ProjectMetadata {
            core_metadata: read_text(egg.join("PKG-INFO")),
            egg_requirements: read_text(egg.join("requires.txt")),
        });
        let wheels = site_packages_entries(&self.prefix, "dist-info").into_iter();
        wheels
            .map(|dist_info| ProjectMetadata {
                core_metadata: read_text(dist_info.join("METADATA")),
                egg_requirements: String::new(),
            })
            .chain(eggs)
            .collect()
    }

    /// Adds the variables by which the job's processes find the overlay, and installs a wrapper for
    /// uv. `uv` is the node's uv, if it has one.
    pub(super) fn activate(
        &self,
        environment: &Path,
        uv: Option<&Path>,
        options: &PythonOptions,
        activation: &mut Activation,
    ) -> Result<(), PackageFailure> {
        let environment_uv = Some(environment.join("bin/uv")).filter(|path| path.is_file());
        let bin_directory = self.prefix.join("bin");
        if let Some(uv) =
            environment_uv.as_deref().or(uv).filter(|_| !bin_directory.join("uv").exists())
        {
            let write_wrapper = || {
                fs::create_dir_all(&bin_directory)?;
                fs::write(bin_directory.join("uv"), uv_wrapper_script(uv, environment, options))?;
                fs::set_permissions(bin_directory.join("uv"), fs::Permissions::from_mode(0o755))
            };
            write_wrapper().map_err(PackageFailure::write_error_at(&bin_directory))?;
        }
        if self.prefix.exists() {
            activation.path_entries.insert(0, bin_directory.display().to_string());
            activation.variables.push((OVERLAY_VARIABLE.into(), self.prefix.display().to_string()));
        }
        Ok(())
    }
}

/// Adds a `.pth` file that makes an environment's Python import from the overlay of the job that
/// runs it.
pub(super) fn add_import_hook(environment: &Path) -> io::Result<()> {
    for site_packages in site_packages_directories(environment) {
        let relative_path =
            site_packages.strip_prefix(environment).unwrap_or(&site_packages).display();
        let hook = format!(
            "import os, site; overlay = os.environ.get('{OVERLAY_VARIABLE}'); \
             overlay and site.addsitedir(overlay + '/{relative_path}')\n"
        );
        fs::write(site_packages.join("yard-overlay.pth"), hook)?;
    }
    Ok(())
}

/// The projects of an environment that were installed from directories of the job (PEP 610).
pub(super) fn projects_installed_from(
    code_directory: &Path,
    environment: &Path,
) -> Vec<LocalProject> {
    let read_project = |dist_info: PathBuf| {
        let origin = fs::read(dist_info.join("direct_url.json")).ok()?;
        let origin: serde_json::Value = serde_json::from_slice(&origin).ok()?;
        let is_editable = origin.get("dir_info")?["editable"] == true;
        let path = local::percent_decode(origin["url"].as_str()?.strip_prefix("file://")?);
        let path =
            requirements::normalize_path(Path::new(&path).strip_prefix(code_directory).ok()?)?;
        let path = path.to_str()?.into();
        Some(LocalProject { path, requirements_file_line: None, is_editable })
    };
    site_packages_entries(environment, "dist-info").into_iter().filter_map(read_project).collect()
}

/// The projects that the job's package file names, followed by any other projects that the
/// installer discovered.
pub(super) fn merge_projects(
    listed_projects: &[LocalProject],
    discovered_projects: impl Iterator<Item = LocalProject>,
) -> Vec<LocalProject> {
    let is_listed = |path: &str| listed_projects.iter().any(|project| project.path == path);
    let unlisted_projects = discovered_projects.filter(|project| !is_listed(&project.path));
    listed_projects.iter().cloned().chain(unlisted_projects).collect()
}

/// The distributions that are installed in an environment, as `name-version`.
pub(super) fn installed_distributions(environment: &Path) -> Vec<String> {
    let dist_infos = site_packages_entries(environment, "dist-info").into_iter();
    dist_infos.filter_map(|dist_info| Some(dist_info.file_stem()?.to_str()?.into())).collect()
}

/// The `site-packages` directories of a prefix. Skips symlinks such as conda's `lib/python3.1`,
/// which would yield duplicates.
pub(super) fn site_packages_directories(prefix: &Path) -> Vec<PathBuf> {
    let python_directories = fs::read_dir(prefix.join("lib")).into_iter().flatten().flatten();
    let python_directories = python_directories
        .filter(|entry| entry.file_type().is_ok_and(|file_type| file_type.is_dir()));
    python_directories
        .map(|entry| entry.path().join("site-packages"))
        .filter(|path| path.is_dir())
        .collect()
}

/// The entries with this extension in the `site-packages` directories of a prefix.
fn site_packages_entries(prefix: &Path, extension: &str) -> Vec<PathBuf> {
    site_packages_directories(prefix)
        .iter()
        .flat_map(|site_packages| entries_with_extension(site_packages, extension))
        .collect()
}

fn entries_with_extension(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut paths: Vec<PathBuf> =
        paths.filter(|path| path.extension() == Some(extension.as_ref())).collect();
    paths.sort();
    paths
}

fn read_first_line(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default().lines().next().unwrap_or_default().into()
}

fn uv_wrapper_script(uv: &Path, environment: &Path, options: &PythonOptions) -> String {
    let extras = options.extras.iter().map(|name| format!("--extra={name}"));
    let groups = options.groups.iter().map(|name| format!("--group={name}"));
    let selection_flags = extras.chain(groups).collect::<Vec<_>>().join(" ");
    let uv = shell_quote(&uv.to_string_lossy());
    let python = shell_quote(&environment.join("bin/python").to_string_lossy());
    format!("#!/bin/bash\nuv={uv}\npython={python}\nselected=' {selection_flags} '\n{UV_WRAPPER}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn uv_run_uses_the_prepared_environment_unless_it_asks_for_another() {
        let directory = tempfile::tempdir().unwrap();
        let options = PythonOptions { extras: vec!["gpu".into()], ..PythonOptions::default() };
        let script = uv_wrapper_script(Path::new("/bin/echo"), Path::new("/it's"), &options);
        // Returns the arguments that reach uv, and whether the wrapper printed a warning.
        let run = |arguments: &str| {
            let mut shell = Command::new("/bin/bash");
            shell.args(["-c", &script, "uv"]).args(arguments.split(' ')).current_dir(&directory);
            let output = shell.env_remove("UV_PROJECT_ENVIRONMENT").output().unwrap();
            (String::from_utf8(output.stdout).unwrap(), !output.stderr.is_empty())
        };
        let in_prepared_environment =
            |rest| (format!("run --no-project --python /it's/bin/python {rest}\n"), false);
        let with_warning = |arguments: &str| (arguments.to_string(), true);
        let without_warning = |arguments: &str| (arguments.to_string(), false);
        assert_eq!(run("run a.py --extra b"), in_prepared_environment("a.py --extra b"));
        assert_eq!(run("run --frozen --extra gpu -m a"), in_prepared_environment("-m a"));
        assert_eq!(
            run("run --with six --extra=gpu -q -- a"),
            in_prepared_environment("--with six -q -- a")
        );
        assert_eq!(run("run --frozen --extra cpu a"), with_warning("run --frozen --extra cpu a\n"));
        assert_eq!(run("run --project b a"), with_warning("run --project b a\n"));
        assert_eq!(run("sync --frozen"), without_warning("sync --frozen\n"));
        fs::create_dir(directory.path().join(".venv")).unwrap();
        fs::write(directory.path().join(".venv/pyvenv.cfg"), "").unwrap();
        assert_eq!(run("run a"), without_warning("run a\n"), "the job has run uv sync");
    }
}
