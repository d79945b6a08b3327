//! The packages that a job requests, read from its package file and its options.

use super::conda::CondaFile;
use super::index::Variables;
use super::overlay::Project;
use super::pyproject::{self, Lock, Pyproject};
use super::requirements::{self, Reader, Requirements};
use super::{Failure, local};
use crate::limits::PACKAGE_FILE_BYTES_MAX;
use std::fs;
use std::path::{Path, PathBuf};
use yard_common::decode;
use yard_common::spec::python::PackageFile;
use yard_common::spec::python::PythonOptions;

/// The name of the `python.preinstall` list in messages.
const PREINSTALL: &str = "python.preinstall";

/// The packages that one run of an installer installs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PackageRequest {
    pub(super) form: Form,
    /// The job's code directory.
    pub(super) code: PathBuf,
    /// The package file, relative to `code_directory`.
    pub(super) file: String,
    /// The directory in which the installer runs. Relative paths start there.
    pub(super) directory: PathBuf,
    /// The requirements for pip, unless they are in a file of their own.
    pub(super) lines: Vec<String>,
    /// The allowed versions, as lines of a constraints file.
    pub(super) pins: Vec<String>,
    /// All inputs that determine what is installed, for the cache key.
    pub(super) texts: Vec<String>,
    /// The directories of the job's code that the file installs explicitly.
    pub(super) projects: Vec<Project>,
    /// The lines that configure package sources.
    pub(super) index_lines: Vec<String>,
    /// Whether the file or uv's settings replace the default index.
    pub(super) replaces_index: bool,
    /// Whether the file or uv's settings name any index.
    pub(super) names_index: bool,
    /// The files on the node, outside the job's code, that are installed.
    pub(super) node_files: Vec<PathBuf>,
    /// The file or section that requires uv; `None` if pip works too.
    pub(super) requires_uv: Option<&'static str>,
    pub(super) requires_python: Option<String>,
    pub(super) conda: Option<CondaFile>,
    /// The packages to install first.
    pub(super) preinstall: Option<Box<PackageRequest>>,
}

/// The format in which the packages are specified, which determines the install command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Form {
    /// A requirements file.
    #[default]
    Requirements,
    /// The `pip:` list of a conda environment file.
    List,
    /// `python.preinstall`.
    Preinstall,
    /// A project that is a package, with its dependencies.
    Package,
    /// The dependencies of a project that is not a package.
    Dependencies,
    /// `uv.lock`.
    Lock,
}

impl PackageRequest {
    pub(super) fn read(
        code_directory: &Path,
        file: &str,
        options: &PythonOptions,
        variables: &Variables,
    ) -> Result<PackageRequest, Failure> {
        let file_kind = PackageFile::of(file);
        // Users run pip in the root of their code, and the other tools next to the file.
        let relative_directory =
            Path::new(file).parent().filter(|_| file_kind != PackageFile::Requirements);
        let relative_directory = relative_directory.unwrap_or(Path::new(""));
        let directory = code_directory.join(relative_directory);
        let reader = Reader { code: code_directory, working_dir: relative_directory, variables };
        let empty_request = || PackageRequest {
            code: code_directory.into(),
            file: file.into(),
            directory: directory.clone(),
            ..PackageRequest::default()
        };
        let mut packages = empty_request();
        match file_kind {
            PackageFile::Requirements => packages.add(reader.file(file)?),
            PackageFile::Project | PackageFile::Lock => {
                packages.read_project(file_kind, options)?
            }
            PackageFile::Conda => {
                let needs_pip = !options.preinstall.is_empty();
                let conda = CondaFile::parse(file, &read_text(code_directory, file)?, needs_pip)?;
                packages.add(reader.list(&format!("{file}: pip"), &conda.pip)?);
                packages.texts.push(conda.conda_part());
                packages.form = Form::List;
                packages.lines = conda.pip.clone();
                packages.conda = Some(conda);
            }
        }
        packages.add_external_inputs();
        if !options.preinstall.is_empty() {
            let mut preinstall = PackageRequest {
                form: Form::Preinstall,
                file: PREINSTALL.into(),
                ..empty_request()
            };
            preinstall.add(reader.list(PREINSTALL, &options.preinstall)?);
            preinstall.precede(&packages, &options.preinstall)?;
            packages.preinstall = Some(preinstall.into());
        }
        Ok(packages)
    }

    fn add(&mut self, requirements: Requirements) {
        self.texts = requirements.texts;
        self.pins = requirements.pins;
        self.projects = requirements.projects;
        self.index_lines = requirements.index_lines;
        self.node_files = requirements.node_files;
    }

    /// Reads the `pyproject.toml`, and the `uv.lock` if that is the package file.
    fn read_project(
        &mut self,
        file_kind: PackageFile,
        options: &PythonOptions,
    ) -> Result<(), Failure> {
        let file = Path::new(&self.file).with_file_name(pyproject::FILE);
        let name = file.to_string_lossy();
        let project = Pyproject::read(&self.code, &name)?;
        let groups = project.groups(&options.groups)?;
        let dependencies = [project.dependencies(&options.extras)?, groups.clone()].concat();
        self.requires_python = project.requires_python();
        let mut local_paths = pyproject::source_paths(&self.directory);
        if file_kind == PackageFile::Lock {
            let text = read_text(&self.code, &self.file)?;
            let lock = Lock::parse(&self.file, &text)?;
            if let Some(missing) = lock.first_missing(&dependencies) {
                let reason =
                    format!("{} is out of date with {name}: it has no {missing}", self.file);
                return Err(Failure::job_error(format!("{reason}; run: uv lock")));
            }
            self.form = Form::Lock;
            self.requires_uv = Some("uv.lock");
            self.pins = lock.pins();
            local_paths = lock.paths();
            self.texts.push(text);
        } else {
            project.check_not_empty(options)?;
            self.requires_uv = project.has_uv_sources().then_some("[tool.uv] in pyproject.toml");
            self.pins = dependencies.iter().filter_map(|line| requirements::pin(line)).collect();
            self.form = Form::Dependencies;
            self.lines = dependencies;
        }
        if file_kind == PackageFile::Project && project.is_package {
            let editable = format!("-e {}", with_extras(&options.extras));
            self.form = Form::Package;
            self.lines = [vec![editable], groups].concat();
            let path = requirements::normalize_path(file.parent().unwrap_or(Path::new("")));
            let path = path.unwrap_or_default().to_string_lossy().into_owned();
            self.projects.push(Project { path, line: None, is_editable: true });
        }
        self.texts.push(format!("{} {}", self.file, project.is_package));
        self.node_files.extend(local_paths.into_iter().filter(|path| path.is_absolute()));
        Ok(())
    }

    /// Adds the inputs outside the package file: uv's settings, and the installed files of the
    /// node.
    fn add_external_inputs(&mut self) {
        let uv_indexes = pyproject::uv_indexes(&self.directory);
        let lines = || self.index_lines.iter();
        self.replaces_index =
            uv_indexes.replaces_default || lines().any(|line| requirements::replaces_index(line));
        self.names_index =
            uv_indexes.names_any || lines().any(|line| requirements::names_index(line));
        self.texts.push(pyproject::fingerprint(&self.directory));
        self.texts.extend(self.node_files.iter().map(|path| local::fingerprint(path)));
    }

    /// Makes this request install `lines` before `main`. It inherits the indexes and pins of
    /// `main`; otherwise packages would be built against a version that is replaced afterwards.
    fn precede(&mut self, main: &PackageRequest, lines: &[String]) -> Result<(), Failure> {
        if let Some(project) = self.projects.iter().find(|project| project.is_editable) {
            let line = project.requirement(&self.code);
            let reason = format!("{PREINSTALL} cannot contain the editable install {line}");
            return Err(Failure::job_error(format!("{reason}; move it to {}", main.file)));
        }
        let replaces_index = |line: &String| requirements::replaces_index(line);
        let has_own_index = self.index_lines.iter().any(replaces_index);
        let inherited =
            main.index_lines.iter().filter(|line| !(has_own_index && replaces_index(line)));
        let inherited: Vec<String> = inherited.cloned().collect();
        self.lines = [&inherited[..], lines].concat();
        self.index_lines.extend(inherited);
        self.pins.clone_from(&main.pins);
        self.add_external_inputs();
        Ok(())
    }
}

/// The requirement for the project in the working directory, with these extras.
pub(super) fn with_extras(extras: &[String]) -> String {
    if extras.is_empty() { ".".into() } else { format!(".[{}]", extras.join(",")) }
}

/// Reads a text file of the job in any common encoding. Installers accept fewer encodings, so the
/// job's copy is rewritten as plain UTF-8 with the same line numbers.
pub(super) fn read_text(code_directory: &Path, file: &str) -> Result<String, Failure> {
    let path = code_directory.join(file);
    if let Some(metadata) =
        path.metadata().ok().filter(|metadata| metadata.len() > PACKAGE_FILE_BYTES_MAX)
    {
        let reason = format!("{file} is too large for a package list: {} bytes", metadata.len());
        return Err(Failure::job_error(reason));
    }
    let bytes = fs::read(&path).map_err(|error| {
        let reason = format!("{file} cannot be read in the job's code: {error}");
        Failure::job_error(format!("{reason}; check that `yard submit --dry-run` uploads it"))
    })?;
    let text = decode::text(&bytes).map_err(|error| {
        let line = if error.line > 0 { format!(" line {}", error.line) } else { String::new() };
        Failure::job_error(format!("{file}{line}: {}; {}", error.message, error.fix))
    })?;
    // `echo six >> requirements.txt` in PowerShell appends UTF-16 to a file in UTF-8.
    if let Some((valid_prefix, _)) = text.split_once('\0') {
        let line = valid_prefix.matches('\n').count() + 1;
        let reason = format!("{file} line {line}: the file is UTF-32, or mixes UTF-8 and UTF-16");
        return Err(Failure::job_error(format!("{reason}; save it as UTF-8")));
    }
    // Concatenated files have byte-order marks in the middle.
    let text = text.replace("\r\n", "\n").replace('\r', "\n").replace('\u{feff}', "");
    if text.as_bytes() != bytes {
        replace(&path, &text)?;
    }
    Ok(text)
}

/// Replaces a file of the job. A symlink is replaced rather than followed, since its target may not
/// belong to the job.
pub(super) fn replace(path: &Path, text: &str) -> Result<(), Failure> {
    let temporary = path.with_extension("yard");
    fs::write(&temporary, text)
        .and_then(|()| fs::rename(&temporary, path))
        .map_err(Failure::at(path))
}

#[cfg(test)]
mod tests;
