//! What a job wants installed, according to the file that it names and its options.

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

/// What messages call the list in `python.preinstall`.
const PREINSTALL: &str = "python.preinstall";

/// What one run of an installer installs.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    pub(super) form: Form,
    /// The job's code directory.
    pub(super) code: PathBuf,
    /// The file, relative to it.
    pub(super) file: String,
    /// Where the installer runs; relative paths start there.
    pub(super) directory: PathBuf,
    /// The requirements for pip, unless they are in a file of their own.
    pub(super) lines: Vec<String>,
    /// The versions that it allows, as a constraints file has them.
    pub(super) pins: Vec<String>,
    /// Everything that was read and decides what is installed.
    pub(super) texts: Vec<String>,
    /// The directories of the job's code that it installs by name.
    pub(super) projects: Vec<Project>,
    /// Its lines that say where packages come from.
    pub(super) index_lines: Vec<String>,
    /// Whether it replaces the default index.
    pub(super) replaces_index: bool,
    /// Whether it names any index.
    pub(super) names_index: bool,
    /// The node's own files that it installs.
    pub(super) of_node: Vec<PathBuf>,
    /// The part that only uv reads; none: pip can install it too.
    pub(super) only_uv: Option<&'static str>,
    pub(super) requires_python: Option<String>,
    pub(super) conda: Option<CondaFile>,
    /// What is installed before it.
    pub(super) preinstall: Option<Box<Wanted>>,
}

/// How it is installed.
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
    /// The dependencies of a project that is no package.
    Dependencies,
    /// `uv.lock`.
    Lock,
}

impl Wanted {
    pub(super) fn read(
        code: &Path,
        file: &str,
        options: &PythonOptions,
        variables: &Variables,
    ) -> Result<Wanted, Failure> {
        let format = PackageFile::of(file);
        // People run pip in the root of their code, and the other tools next to the file.
        let below = Path::new(file).parent().filter(|_| format != PackageFile::Requirements);
        let below = below.unwrap_or(Path::new(""));
        let directory = code.join(below);
        let reader = Reader { code, below, variables };
        let start = || Wanted {
            code: code.into(),
            file: file.into(),
            directory: directory.clone(),
            ..Wanted::default()
        };
        let mut wanted = start();
        match format {
            PackageFile::Requirements => wanted.add(reader.file(file)?),
            PackageFile::Project | PackageFile::Lock => wanted.read_project(format, options)?,
            PackageFile::Conda => {
                let needs_pip = !options.preinstall.is_empty();
                let conda = CondaFile::parse(file, &text_of(code, file)?, needs_pip)?;
                wanted.add(reader.list(&format!("{file}: pip"), &conda.pip)?);
                wanted.texts.push(conda.conda_part());
                (wanted.form, wanted.lines) = (Form::List, conda.pip.clone());
                wanted.conda = Some(conda);
            }
        }
        wanted.add_surroundings();
        if !options.preinstall.is_empty() {
            let mut first = Wanted { form: Form::Preinstall, file: PREINSTALL.into(), ..start() };
            first.add(reader.list(PREINSTALL, &options.preinstall)?);
            first.precede(&wanted, &options.preinstall)?;
            wanted.preinstall = Some(first.into());
        }
        Ok(wanted)
    }

    fn add(&mut self, list: Requirements) {
        (self.texts, self.pins, self.projects) = (list.texts, list.pins, list.projects);
        (self.index_lines, self.of_node) = (list.index_lines, list.of_node);
    }

    fn read_project(
        &mut self,
        format: PackageFile,
        options: &PythonOptions,
    ) -> Result<(), Failure> {
        let file = Path::new(&self.file).with_file_name(pyproject::FILE);
        let name = file.to_string_lossy();
        let project = Pyproject::read(&self.code, &name)?;
        let groups = project.groups(&options.groups)?;
        let listed = [project.dependencies(&options.extras)?, groups.clone()].concat();
        self.requires_python = project.requires_python();
        let mut paths = pyproject::source_paths(&self.directory);
        if format == PackageFile::Lock {
            let text = text_of(&self.code, &self.file)?;
            let lock = Lock::parse(&self.file, &text)?;
            if let Some(lacks) = lock.lacks(&listed) {
                let why = format!("{} is out of date with {name}: it has no {lacks}", self.file);
                return Err(Failure::of_job(format!("{why}; run: uv lock")));
            }
            (self.form, self.only_uv) = (Form::Lock, Some("uv.lock"));
            (self.pins, paths) = (lock.pins(), lock.paths());
            self.texts.push(text);
        } else {
            project.check_not_empty(options)?;
            self.only_uv = project.has_uv_sources().then_some("[tool.uv] in pyproject.toml");
            self.pins = listed.iter().filter_map(|line| requirements::pin(line)).collect();
            (self.form, self.lines) = (Form::Dependencies, listed);
        }
        if format == PackageFile::Project && project.is_package {
            let own = format!("-e {}", with_extras(&options.extras));
            (self.form, self.lines) = (Form::Package, [vec![own], groups].concat());
            let path = requirements::normal(file.parent().unwrap_or(Path::new("")));
            let path = path.unwrap_or_default().to_string_lossy().into_owned();
            self.projects.push(Project { path, line: None, is_editable: true });
        }
        self.texts.push(format!("{} {}", self.file, project.is_package));
        self.of_node.extend(paths.into_iter().filter(|path| path.is_absolute()));
        Ok(())
    }

    /// Adds what counts besides the file itself: uv's settings, and the node's files.
    fn add_surroundings(&mut self) {
        let (replaces, names) = pyproject::uv_indexes(&self.directory);
        let lines = || self.index_lines.iter();
        self.replaces_index = replaces || lines().any(|line| requirements::replaces_index(line));
        self.names_index = names || lines().any(|line| requirements::names_index(line));
        self.texts.push(pyproject::fingerprint(&self.directory));
        self.texts.extend(self.of_node.iter().map(|path| local::state(path)));
    }

    /// Makes this the first of two steps. It gets the indexes and the versions of the second, or
    /// packages would be built against a version that is replaced afterwards.
    fn precede(&mut self, second: &Wanted, lines: &[String]) -> Result<(), Failure> {
        if let Some(project) = self.projects.iter().find(|project| project.is_editable) {
            let line = project.requirement(&self.code);
            let why = format!("{PREINSTALL} cannot contain the editable install {line}");
            return Err(Failure::of_job(format!("{why}; move it to {}", second.file)));
        }
        let replaces = |line: &String| requirements::replaces_index(line);
        let has_own = self.index_lines.iter().any(replaces);
        let shared = second.index_lines.iter().filter(|line| !(has_own && replaces(line)));
        let shared: Vec<String> = shared.cloned().collect();
        self.lines = [&shared[..], lines].concat();
        self.index_lines.extend(shared);
        self.pins.clone_from(&second.pins);
        self.add_surroundings();
        Ok(())
    }
}

/// The project in the working directory, with extras.
pub(super) fn with_extras(extras: &[String]) -> String {
    if extras.is_empty() { ".".into() } else { format!(".[{}]", extras.join(",")) }
}

/// The text of a file of the job, however an editor saved it. Installers accept fewer encodings, so
/// the job's copy is rewritten as plain UTF-8 with the same line numbers.
pub(super) fn text_of(code: &Path, file: &str) -> Result<String, Failure> {
    let path = code.join(file);
    if let Some(size) = path.metadata().ok().filter(|it| it.len() > PACKAGE_FILE_BYTES_MAX) {
        let why = format!("{file} is too large for a package list: {} bytes", size.len());
        return Err(Failure::of_job(why));
    }
    let bytes = fs::read(&path).map_err(|error| {
        let why = format!("{file} cannot be read in the job's code: {error}");
        Failure::of_job(format!("{why}; check that `yard submit --dry-run` uploads it"))
    })?;
    let text = decode::text(&bytes).map_err(|wrong| {
        let line = if wrong.line > 0 { format!(" line {}", wrong.line) } else { String::new() };
        Failure::of_job(format!("{file}{line}: {}; {}", wrong.message, wrong.fix))
    })?;
    // `echo six >> requirements.txt` in PowerShell appends UTF-16 to a file in UTF-8.
    if let Some((before, _)) = text.split_once('\0') {
        let line = before.matches('\n').count() + 1;
        let why = format!("{file} line {line}: the file is UTF-32, or mixes UTF-8 and UTF-16");
        return Err(Failure::of_job(format!("{why}; save it as UTF-8")));
    }
    // Concatenated files have byte-order marks in the middle.
    let text = text.replace("\r\n", "\n").replace('\r', "\n").replace('\u{feff}', "");
    if text.as_bytes() != bytes {
        replace(&path, &text)?;
    }
    Ok(text)
}

/// Replaces a file of the job. If it is a symlink, its target may not be the job's, and stays.
pub(super) fn replace(path: &Path, text: &str) -> Result<(), Failure> {
    let beside = path.with_extension("yard");
    fs::write(&beside, text).and_then(|()| fs::rename(&beside, path)).map_err(Failure::at(path))
}

#[cfg(test)]
mod tests;
