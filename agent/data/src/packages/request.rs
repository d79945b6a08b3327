//! The packages that a job requests, read from its package file and its options.

use super::conda::CondaFile;
use super::index::Variables;
use super::overlay::LocalProject;
use super::pyproject::{self, Pyproject, UvLock};
use super::requirements::{self, Requirements, RequirementsReader};
use super::{PackageFailure, local};
use crate::limits::PACKAGE_FILE_BYTES_MAX;
use std::fs;
use std::path::{Path, PathBuf};
use yard_common::decode::{self, TextDecodeError};
use yard_common::spec::python::PackageFileFormat;
use yard_common::spec::python::PythonOptions;

/// The name of the `python.preinstall` list in messages.
const PREINSTALL_FIELD_NAME: &str = "python.preinstall";

/// The packages that one run of an installer installs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RequestedPackages {
    pub(super) format: DependencyFormat,
    /// The job's code directory.
    pub(super) code_directory: PathBuf,
    /// The package file, relative to `code_directory`. The `python.preinstall` list has no file, so
    /// the name of that field is used instead, for messages.
    pub(super) package_file: String,
    /// The directory in which the installer runs. Relative paths start there.
    pub(super) working_directory: PathBuf,
    /// The requirements for pip; empty if the installer reads them from a requirements file or a
    /// lock file.
    pub(super) requirement_lines: Vec<String>,
    /// The allowed versions of packages, as lines of a constraints file.
    pub(super) version_constraints: Vec<String>,
    /// The inputs of the cache key that come from the requirements and the files that they name.
    /// `Installer::cache_key_parts` adds the installer and its settings.
    pub(super) cache_key_parts: Vec<String>,
    /// The Python projects in the job's code that the package file installs, as with `-e .`.
    pub(super) projects: Vec<LocalProject>,
    /// The lines that configure package sources.
    pub(super) index_lines: Vec<String>,
    /// Whether the package file or uv's settings replace the default index.
    pub(super) replaces_index: bool,
    /// Whether the package file or uv's settings specify any package index.
    pub(super) specifies_index: bool,
    /// The files and directories to install that are on the node, outside the job's code.
    pub(super) external_files: Vec<PathBuf>,
    /// The file or section that requires uv; `None` if pip works too.
    pub(super) uv_required_by: Option<&'static str>,
    /// The project's `requires-python` version range.
    pub(super) requires_python: Option<String>,
    /// The parsed package file, if it is a conda environment file.
    pub(super) conda: Option<CondaFile>,
    /// The packages to install first.
    pub(super) preinstall: Option<Box<RequestedPackages>>,
}

/// The format in which the packages are specified, which determines the install command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum DependencyFormat {
    /// A requirements file.
    #[default]
    Requirements,
    /// The `pip:` list of a conda environment file.
    CondaPipList,
    /// `python.preinstall`.
    Preinstall,
    /// A project that is a package, with its dependencies.
    PackageProject,
    /// The dependencies of a project that is not a package.
    ProjectDependencies,
    /// `uv.lock`.
    UvLock,
}

impl RequestedPackages {
    /// Reads the package file `file`, which is relative to `code_directory`. May rewrite the job's
    /// copies of the files that it reads, so that installers accept them.
    pub(super) fn read(
        code_directory: &Path,
        file: &str,
        options: &PythonOptions,
        variables: &Variables,
    ) -> Result<RequestedPackages, PackageFailure> {
        let file_format = PackageFileFormat::of(file);
        // Users run pip in the root of their code, but run uv and conda next to the package file.
        let relative_directory =
            Path::new(file).parent().filter(|_| file_format != PackageFileFormat::Requirements);
        let relative_directory = relative_directory.unwrap_or(Path::new(""));
        let working_directory = code_directory.join(relative_directory);
        let reader =
            RequirementsReader { code_directory, working_directory: relative_directory, variables };
        let no_packages = || RequestedPackages {
            code_directory: code_directory.into(),
            package_file: file.into(),
            working_directory: working_directory.clone(),
            ..RequestedPackages::default()
        };
        let mut packages = no_packages();
        match file_format {
            PackageFileFormat::Requirements => packages.set_requirements(reader.read_file(file)?),
            PackageFileFormat::Project | PackageFileFormat::Lock => {
                packages.read_project(file_format, options)?
            }
            PackageFileFormat::Conda => {
                let needs_pip = !options.preinstall.is_empty();
                let conda = CondaFile::parse(
                    file,
                    &read_and_convert_to_utf8(code_directory, file)?,
                    needs_pip,
                )?;
                packages
                    .set_requirements(reader.read_list(&format!("{file}: pip"), &conda.pip_lines)?);
                packages.cache_key_parts.push(conda.to_yaml_without_pip_list());
                packages.format = DependencyFormat::CondaPipList;
                packages.requirement_lines = conda.pip_lines.clone();
                packages.conda = Some(conda);
            }
        }
        packages.set_index_flags_and_extend_cache_key();
        if !options.preinstall.is_empty() {
            let mut preinstall = RequestedPackages {
                format: DependencyFormat::Preinstall,
                package_file: PREINSTALL_FIELD_NAME.into(),
                ..no_packages()
            };
            preinstall
                .set_requirements(reader.read_list(PREINSTALL_FIELD_NAME, &options.preinstall)?);
            preinstall.configure_as_preinstall(&packages, &options.preinstall)?;
            packages.preinstall = Some(preinstall.into());
        }
        Ok(packages)
    }

    fn set_requirements(&mut self, requirements: Requirements) {
        self.cache_key_parts = requirements.cache_key_parts;
        self.version_constraints = requirements.version_constraints;
        self.projects = requirements.projects;
        self.index_lines = requirements.index_lines;
        self.external_files = requirements.external_files;
    }

    /// Reads the `pyproject.toml`, and the `uv.lock` if that is the package file.
    fn read_project(
        &mut self,
        file_format: PackageFileFormat,
        options: &PythonOptions,
    ) -> Result<(), PackageFailure> {
        let pyproject_path =
            Path::new(&self.package_file).with_file_name(pyproject::PYPROJECT_FILE);
        let pyproject_name = pyproject_path.to_string_lossy();
        let project = Pyproject::read(&self.code_directory, &pyproject_name)?;
        let group_requirements = project.group_requirements(&options.groups)?;
        let dependencies =
            [project.dependencies(&options.extras)?, group_requirements.clone()].concat();
        self.requires_python = project.requires_python();
        let mut local_paths = pyproject::uv_source_paths(&self.working_directory);
        if file_format == PackageFileFormat::Lock {
            let text = read_and_convert_to_utf8(&self.code_directory, &self.package_file)?;
            let lock = UvLock::parse(&self.package_file, &text)?;
            if let Some(missing_package) = lock.first_unlocked_requirement(&dependencies) {
                let reason = format!(
                    "{} is out of date with {pyproject_name}: it has no {missing_package}",
                    self.package_file
                );
                return Err(PackageFailure::job_error(format!("{reason}; run: uv lock")));
            }
            self.format = DependencyFormat::UvLock;
            self.uv_required_by = Some("uv.lock");
            self.version_constraints = lock.exact_version_constraints();
            local_paths = lock.local_paths();
            self.cache_key_parts.push(text);
        } else {
            project.ensure_not_empty(options)?;
            self.uv_required_by =
                project.has_uv_sources_or_indexes().then_some("[tool.uv] in pyproject.toml");
            self.version_constraints =
                dependencies.iter().filter_map(|line| requirements::to_constraint(line)).collect();
            self.format = DependencyFormat::ProjectDependencies;
            self.requirement_lines = dependencies;
        }
        if file_format == PackageFileFormat::Project && project.is_package {
            let editable = format!("-e {}", project_requirement(&options.extras));
            self.format = DependencyFormat::PackageProject;
            self.requirement_lines = [vec![editable], group_requirements].concat();
            let path =
                requirements::normalize_path(pyproject_path.parent().unwrap_or(Path::new("")));
            let path = path.unwrap_or_default().to_string_lossy().into_owned();
            self.projects.push(LocalProject {
                path,
                requirements_file_line: None,
                is_editable: true,
            });
        }
        self.cache_key_parts.push(format!("{} {}", self.package_file, project.is_package));
        self.external_files.extend(local_paths.into_iter().filter(|path| path.is_absolute()));
        Ok(())
    }

    /// Sets `replaces_index` and `specifies_index`. Also adds the inputs from outside the package
    /// file to the cache key: the dependency settings in `pyproject.toml` and `uv.toml`, and the
    /// sizes and modification times of `external_files`.
    fn set_index_flags_and_extend_cache_key(&mut self) {
        let uv_indexes = pyproject::read_uv_indexes(&self.working_directory);
        let index_lines = || self.index_lines.iter();
        self.replaces_index = uv_indexes.replaces_default
            || index_lines().any(|line| requirements::replaces_index(line));
        self.specifies_index = uv_indexes.names_any_index
            || index_lines().any(|line| requirements::specifies_index(line));
        self.cache_key_parts.push(pyproject::dependency_fingerprint(&self.working_directory));
        self.cache_key_parts
            .extend(self.external_files.iter().map(|path| local::fingerprint(path)));
    }

    /// Makes `self` install `lines` before `main_packages`, with the same indexes and version
    /// constraints. Without the constraints, other packages could be built against a preinstalled
    /// version that `main_packages` then replaces.
    fn configure_as_preinstall(
        &mut self,
        main_packages: &RequestedPackages,
        lines: &[String],
    ) -> Result<(), PackageFailure> {
        if let Some(project) = self.projects.iter().find(|project| project.is_editable) {
            let line = project.requirement_line(&self.code_directory);
            let reason =
                format!("{PREINSTALL_FIELD_NAME} cannot contain the editable install {line}");
            return Err(PackageFailure::job_error(format!(
                "{reason}; move it to {}",
                main_packages.package_file
            )));
        }
        let replaces_index = |line: &String| requirements::replaces_index(line);
        let has_own_index = self.index_lines.iter().any(replaces_index);
        let inherited_lines = main_packages
            .index_lines
            .iter()
            .filter(|line| !(has_own_index && replaces_index(line)));
        let inherited_lines: Vec<String> = inherited_lines.cloned().collect();
        self.requirement_lines = [&inherited_lines[..], lines].concat();
        self.index_lines.extend(inherited_lines);
        self.version_constraints.clone_from(&main_packages.version_constraints);
        self.set_index_flags_and_extend_cache_key();
        Ok(())
    }
}

/// The requirement for the project in the working directory, with these extras.
pub(super) fn project_requirement(extras: &[String]) -> String {
    if extras.is_empty() { ".".into() } else { format!(".[{}]", extras.join(",")) }
}

/// Reads a text file of the job in any common encoding. Installers accept fewer encodings, so the
/// job's copy is rewritten as plain UTF-8 with the same line numbers.
pub(super) fn read_and_convert_to_utf8(
    code_directory: &Path,
    file: &str,
) -> Result<String, PackageFailure> {
    let path = code_directory.join(file);
    if let Some(metadata) =
        path.metadata().ok().filter(|metadata| metadata.len() > PACKAGE_FILE_BYTES_MAX)
    {
        let reason = format!("{file} is too large for a package list: {} bytes", metadata.len());
        return Err(PackageFailure::job_error(reason));
    }
    let bytes = fs::read(&path).map_err(|error| {
        let reason = format!("{file} cannot be read in the job's code: {error}");
        PackageFailure::job_error(format!(
            "{reason}; check that `yard submit --dry-run` uploads it"
        ))
    })?;
    let text = decode::to_text(&bytes).map_err(|error| {
        let TextDecodeError { line, message, fix, .. } = error;
        PackageFailure::job_error(format!("{file} line {line}: {message}; {fix}"))
    })?;
    let text = decode::without_inner_marks(&decode::with_unix_line_breaks(&text));
    if text.as_bytes() != bytes {
        replace_file(&path, &text)?;
    }
    Ok(text)
}

/// Replaces a file of the job. A symlink is replaced rather than followed, since its target may not
/// belong to the job.
pub(super) fn replace_file(path: &Path, text: &str) -> Result<(), PackageFailure> {
    let temporary_path = path.with_extension("yard");
    fs::write(&temporary_path, text)
        .and_then(|()| fs::rename(&temporary_path, path))
        .map_err(PackageFailure::write_error_at(path))
}

#[cfg(test)]
mod tests;
