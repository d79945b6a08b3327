//! The *overlay*: the attempt's own layer of its Python environment. It starts with the projects
//! that are installed from the job's code, and later receives the job's writes.
//!
//! ```text
//! files/   an installation prefix: mounted over the cached environment, or completed to a copy
//! bin/     wrappers that precede the environment's programs
//! ```

use super::pyproject::Project;
use super::{Activation, OVERLAY_FILES, PackageFailure, local};
use serde::{Deserialize, Serialize};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};
use yard_common::spec::python::PythonOptions;
use yard_common::spec::shell_quote;

/// The body of a wrapper script that makes `uv run` use the prepared environment.
const UV_WRAPPER: &str = include_str!("uv_wrapper.sh");
/// The metadata fields that determine which packages a distribution needs.
const REQUIREMENT_FIELDS: [&str; 4] =
    ["Name:", "Requires-Dist:", "Requires-Python:", "Provides-Extra:"];

/// A project that is installed from a directory of the job's code.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LocalProject {
    /// The project's directory, relative to the code directory.
    pub(super) path: String,
    /// The name of its distribution.
    pub(super) name: String,
    pub(super) is_editable: bool,
}

/// The overlay of one attempt.
pub(super) struct Overlay<'a> {
    pub(super) code_directory: &'a Path,
    pub(super) directory: &'a Path,
}

impl LocalProject {
    /// The line of a requirements file that installs this project.
    pub(super) fn requirement_line(&self, code_directory: &Path) -> String {
        let flag = if self.is_editable { "-e " } else { "" };
        format!("{flag}{}", local::file_url(&code_directory.join(&self.path)))
    }
}

impl Overlay<'_> {
    pub(super) fn prefix(&self) -> PathBuf {
        self.directory.join(OVERLAY_FILES)
    }

    pub(super) fn clear(&self) -> io::Result<()> {
        let remove = |path: PathBuf| fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
        fs::read_dir(self.prefix())?.try_for_each(|entry| remove(entry?.path()))
    }

    /// A text with all properties of the installed projects that determine their dependencies. It
    /// does not contain the job's directory, so it can be compared between jobs.
    pub(super) fn installed_projects_fingerprint(&self, projects: &[LocalProject]) -> String {
        let mut lines = Vec::new();
        for dist_info in dist_infos(&self.prefix()) {
            let metadata = fs::read(dist_info.join("METADATA")).unwrap_or_default();
            let metadata = String::from_utf8_lossy(&metadata);
            let headers = metadata.lines().take_while(|line| !line.is_empty());
            let is_relevant =
                |line: &&str| REQUIREMENT_FIELDS.iter().any(|it| line.starts_with(it));
            lines.extend(headers.filter(is_relevant).map(String::from));
        }
        for LocalProject { path, .. } in projects {
            lines.push(Project::read(&self.code_directory.join(path)).dependency_fingerprint());
        }
        lines.join("\n").replace(&*self.code_directory.to_string_lossy(), "")
    }

    /// Writes the settings of pip and uv, unless they are empty. The wrapper names the latter.
    pub(super) fn write_configs(&self, texts: [String; 2]) -> Result<(), PackageFailure> {
        let paths = [self.prefix().join("pip.conf"), self.directory.join("bin/config/uv/uv.toml")];
        paths.iter().zip(texts).filter(|(_, text)| !text.is_empty()).try_for_each(|(path, text)| {
            fs::create_dir_all(path.with_file_name(""))
                .and_then(|()| fs::write(path, text))
                .map_err(PackageFailure::write_error_at(path))
        })
    }

    /// Writes the wrappers for a job whose packages were installed in `project`. `uv` is the
    /// node's.
    pub(super) fn write_wrappers(
        &self,
        (environment, project): (&Path, &Path),
        uv: &Path,
        options: &PythonOptions,
        activation: &mut Activation,
    ) -> Result<(), PackageFailure> {
        let bin_directory = self.directory.join("bin");
        let own_uv = Some(environment.join("bin/uv")).filter(|path| path.is_file());
        let uv = own_uv.as_deref().unwrap_or(uv);
        let mut scripts = vec![("uv", uv_wrapper_script(uv, project, options))];
        // The node's own pip would install outside the environment.
        if !environment.join("bin/pip").exists() {
            let script =
                format!("#!/bin/sh\nexec {} pip \"$@\"\n", quote(&bin_directory.join("uv")));
            scripts.extend([("pip", script.clone()), ("pip3", script)]);
        }
        for (name, script) in scripts {
            let path = bin_directory.join(name);
            fs::write(&path, script)
                .and_then(|()| fs::set_permissions(&path, fs::Permissions::from_mode(0o755)))
                .map_err(PackageFailure::write_error_at(&path))?;
        }
        activation.path_entries.insert(0, bin_directory.display().to_string());
        Ok(())
    }
}

/// Makes an environment's Python keep the bytecode of its packages in `directory`.
pub(super) fn add_bytecode_hook(environment: &Path, directory: &Path) -> io::Result<()> {
    let directory = serde_json::Value::from(directory.to_string_lossy());
    for site_packages in site_packages_directories(environment) {
        fs::write(site_packages.join("_yard_bytecode.py"), include_str!("bytecode.py"))?;
        let line = format!("import _yard_bytecode; _yard_bytecode.redirect({directory})\n");
        // Python runs these files in the order of their names, and the others import modules.
        fs::write(site_packages.join("0_yard_bytecode.pth"), line)?;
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
        let path = Path::new(&path).canonicalize().ok()?;
        let path = path.strip_prefix(code_directory).ok()?.to_str()?.into();
        let (name, _) = dist_info.file_name()?.to_str()?.split_once('-')?;
        Some(LocalProject { path, name: name.into(), is_editable })
    };
    dist_infos(environment).into_iter().filter_map(read_project).collect()
}

/// The distributions that are installed in an environment, as `name-version`.
pub(super) fn installed_distributions(environment: &Path) -> Vec<String> {
    let dist_infos = dist_infos(environment).into_iter();
    dist_infos.filter_map(|dist_info| Some(dist_info.file_stem()?.to_str()?.into())).collect()
}

/// The `site-packages` directories of a prefix, for Python 3. Skips symlinks such as conda's
/// `lib/python3.1`, which would yield duplicates.
fn site_packages_directories(prefix: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(prefix.join("lib")).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| {
        entry.file_name() != "python2.7" && entry.file_type().is_ok_and(|kind| kind.is_dir())
    });
    directories.map(|entry| entry.path().join("site-packages")).filter(|it| it.is_dir()).collect()
}

fn dist_infos(prefix: &Path) -> Vec<PathBuf> {
    let directories = site_packages_directories(prefix).into_iter();
    let entries = directories.flat_map(|path| fs::read_dir(path).into_iter().flatten().flatten());
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension() == Some("dist-info".as_ref()));
    paths.sort();
    paths
}

fn uv_wrapper_script(uv: &Path, project: &Path, options: &PythonOptions) -> String {
    let extras = options.extras.iter().map(|name| format!("--extra={name}"));
    let groups = options.groups.iter().map(|name| format!("--group={name}"));
    let selected = extras.chain(groups).collect::<Vec<_>>().join(" ");
    let (uv, project) = (quote(uv), quote(project));
    format!("#!/bin/bash\nuv={uv}\nprepared={project}\nselected=' {selected} '\n{UV_WRAPPER}")
}

fn quote(path: &Path) -> String {
    shell_quote(&path.to_string_lossy()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn uv_run_uses_the_prepared_environment_unless_it_asks_for_another() {
        let directory = tempfile::tempdir().unwrap();
        let options = PythonOptions { extras: vec!["gpu".into()], ..PythonOptions::default() };
        let script = uv_wrapper_script(Path::new("/bin/echo"), directory.path(), &options);
        // Returns the arguments that reach uv, and whether the wrapper printed a warning.
        let run = |arguments: &str| {
            let mut shell = Command::new("/bin/bash");
            shell.args(["-c", &script, "uv"]).args(arguments.split(' ')).current_dir(&directory);
            shell.env_remove("UV_PROJECT_ENVIRONMENT").env("VIRTUAL_ENV", "/it's");
            let output = shell.output().unwrap();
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
