//! The packages that a job requests, read from its package file and its options.

use super::PackageFailure;
use super::conda::CondaFile;
use super::index::Variables;
use super::pyproject::{PYPROJECT_FILE, Project};
use super::requirements::{Requirements, RequirementsReader, adapt_to_uv, to_constraint};
use super::text_file::read_and_convert_to_utf8;
use std::path::{Path, PathBuf};
use yard_common::spec::python::{PackageFileFormat, PythonOptions, find_uv_lock};

const INDEX_OPTIONS: [&str; 2] = ["-i", "--index-url"];

/// The packages that one run of uv installs.
#[derive(Debug, Default)]
pub(super) struct RequestedPackages {
    pub(super) format: DependencyFormat,
    /// The job's code directory.
    pub(super) code_directory: PathBuf,
    /// The name of the package file or of the job's field, for messages.
    pub(super) package_file: String,
    /// The directory in which the installer runs. Relative paths start there.
    pub(super) working_directory: PathBuf,
    /// The requirements for uv, if the job has them in no file of their own.
    pub(super) requirement_lines: Vec<String>,
    /// What those lines or the package file refer to.
    pub(super) requirements: Requirements,
    /// The allowed versions of packages, as lines of a constraints file.
    pub(super) version_constraints: Vec<String>,
    /// The inputs of the cache key that come from the job's files.
    pub(super) cache_key_parts: Vec<String>,
    /// Whether the package file or uv's settings replace the default index.
    pub(super) replaces_index: bool,
    /// Whether the package file or uv's settings specify any package index.
    pub(super) specifies_index: bool,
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
    /// A project that has a `uv.lock`.
    UvLock,
}

impl RequestedPackages {
    /// Reads the package file `file`, which is relative to `code_directory`. May rewrite the job's
    /// copies of the files that it reads, so that uv accepts them.
    pub(super) fn read(
        code_directory: &Path,
        file: &str,
        options: &PythonOptions,
        variables: &Variables,
    ) -> Result<RequestedPackages, PackageFailure> {
        let (path, file_format) = (code_directory.join(file), PackageFileFormat::of(file));
        // Users run pip in the root of their code, but run uv and conda next to the package file.
        let directory = path.parent().filter(|_| file_format != PackageFileFormat::Requirements);
        let working_directory: PathBuf = directory.unwrap_or(code_directory).components().collect();
        let reader =
            RequirementsReader { code_directory, working_directory: &working_directory, variables };
        let with_name = |name: &str| RequestedPackages {
            code_directory: code_directory.into(),
            package_file: name.into(),
            working_directory: working_directory.clone(),
            ..RequestedPackages::default()
        };
        let mut packages = with_name(file);
        let text = read_and_convert_to_utf8(code_directory, &path)?;
        match file_format {
            PackageFileFormat::Requirements => {
                packages.requirements = reader.read(&[format!("-r {file}")])?;
            }
            PackageFileFormat::Project | PackageFileFormat::Lock => {
                packages.read_project(&reader, options)?;
            }
            PackageFileFormat::Conda => {
                let conda = CondaFile::parse(file, &text, !options.preinstall.is_empty())?;
                packages.format = DependencyFormat::CondaPipList;
                packages.requirement_lines =
                    conda.pip_lines.iter().map(|it| adapt_to_uv(it)).collect();
                packages.requirements = reader.read(&packages.requirement_lines)?;
                packages.cache_key_parts.push(conda.to_yaml_without_pip_list(&[]));
                packages.conda = Some(conda);
            }
        }
        packages.describe_sources();
        if !options.preinstall.is_empty() {
            let preinstall = with_name("python.preinstall");
            packages.preinstall = Some(preinstall.into_preinstall(&reader, &packages, options)?);
        }
        Ok(packages)
    }

    fn read_project(
        &mut self,
        reader: &RequirementsReader<'_>,
        options: &PythonOptions,
    ) -> Result<(), PackageFailure> {
        let (code, directory) = (&self.code_directory, &self.working_directory);
        if !self.package_file.ends_with("setup.py") {
            read_and_convert_to_utf8(code, &directory.join(PYPROJECT_FILE))?;
        }
        let project = Project::read(directory);
        let read =
            |path: &Path| path.is_file().then(|| read_and_convert_to_utf8(code, path).ok())?;
        let lock = find_uv_lock(directory, |path| path.starts_with(code).then(|| read(path))?);
        self.format = match &lock {
            Some(_) => DependencyFormat::UvLock,
            None if project.is_package() => DependencyFormat::PackageProject,
            None => DependencyFormat::ProjectDependencies,
        };
        let paths = project.source_paths().into_iter().map(String::from);
        let lines: Vec<String> = paths.chain(project.dependencies(&options.extras)).collect();
        self.requirements = reader.read(&lines)?;
        self.cache_key_parts.push(format!("{} {}", self.package_file, project.is_package()));
        self.cache_key_parts.extend(lock.map(|(_, text)| text));
        Ok(())
    }

    /// Derives the remaining fields from the requirements, and from uv's settings.
    fn describe_sources(&mut self) {
        let (project, requirements) = (Project::read(&self.working_directory), &self.requirements);
        let (replaces_index, adds_index) = project.index_changes();
        let has = |names| requirements.values_of(names).next().is_some();
        self.replaces_index = replaces_index || has(&INDEX_OPTIONS);
        self.specifies_index = self.replaces_index || adds_index || has(&["--extra-index-url"]);
        self.version_constraints
            .extend(requirements.lines.iter().filter_map(|it| to_constraint(it)));
        let code_url = super::local::file_url(&self.code_directory);
        self.cache_key_parts.extend(requirements.lines.iter().map(|it| it.replace(&code_url, "")));
        self.cache_key_parts.extend(requirements.fingerprints.iter().cloned());
        self.cache_key_parts.push(project.dependency_fingerprint());
    }

    /// Makes `self` install `python.preinstall` before `main_packages`, with the same indexes and
    /// version constraints. Without the constraints, other packages could be built against a
    /// preinstalled version that `main_packages` then replaces.
    fn into_preinstall(
        mut self,
        reader: &RequirementsReader<'_>,
        main_packages: &RequestedPackages,
        options: &PythonOptions,
    ) -> Result<Box<RequestedPackages>, PackageFailure> {
        let own = reader.read(&options.preinstall)?;
        if own.has_editable() {
            let file = &main_packages.package_file;
            return Err(PackageFailure::job_error(format!(
                "python.preinstall cannot contain an editable install; move it to {file}"
            )));
        }
        let has_own_index = own.values_of(&INDEX_OPTIONS).next().is_some();
        let is_replaced = |line: &str| INDEX_OPTIONS.iter().any(|name| line.starts_with(name));
        let inherited = main_packages.requirements.source_options();
        let inherited = inherited.filter(|line| !(has_own_index && is_replaced(line)));
        self.format = DependencyFormat::Preinstall;
        self.requirement_lines = inherited.chain(&options.preinstall).cloned().collect();
        self.requirements = reader.read(&self.requirement_lines)?;
        self.version_constraints.clone_from(&main_packages.version_constraints);
        self.describe_sources();
        Ok(self.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(files: &[(&str, &str)], options: &PythonOptions) -> RequestedPackages {
        let code = tempfile::tempdir().unwrap();
        for (name, text) in files {
            std::fs::create_dir_all(code.path().join(name).parent().unwrap()).unwrap();
            std::fs::write(code.path().join(name), text).unwrap();
        }
        RequestedPackages::read(code.path(), files[0].0, options, &Variables::new()).unwrap()
    }

    #[test]
    fn only_dependencies_and_the_build_system_change_a_projects_cache_key() {
        let key = |text: &str| {
            let text = format!("[project]\nname = 'a'\n{text}");
            read(&[("pyproject.toml", &text)], &PythonOptions::default()).cache_key_parts
        };
        assert_eq!(key("version = '1'"), key("version = '2' # new\n[tool.ruff]"));
        assert_ne!(key(""), key("dependencies = ['b']"));
        assert_ne!(key(""), key("[build-system]"));
    }

    #[test]
    fn a_lock_file_applies_to_its_project_and_to_the_members_of_its_workspace() {
        let lock = ("uv.lock", "[[package]]\nsource = { virtual = \"apps/a\" }\n");
        let format = |project| read(&[(project, ""), lock], &PythonOptions::default()).format;
        assert_eq!(format("./pyproject.toml"), DependencyFormat::UvLock);
        assert_eq!(format("apps/a/pyproject.toml"), DependencyFormat::UvLock);
        assert_eq!(format("apps/b/pyproject.toml"), DependencyFormat::ProjectDependencies);
    }

    #[test]
    fn preinstall_inherits_the_versions_and_indexes_of_the_package_file() {
        let files = [("r.txt", "-i https://a\ntorch==2 --hash=sha256:0\n-e .\nnumpy\n")];
        let preinstall = |lines: &[&str]| {
            let preinstall = lines.iter().map(|line| line.to_string()).collect();
            read(&files, &PythonOptions { preinstall, ..Default::default() }).preinstall.unwrap()
        };
        let packages = preinstall(&["torch"]);
        assert_eq!(packages.requirement_lines, ["-i https://a", "torch"]);
        assert_eq!(packages.version_constraints, ["torch==2"]);
        assert!(packages.replaces_index);
        assert_eq!(preinstall(&["-i https://b"]).requirement_lines, ["-i https://b"]);
    }

    #[test]
    fn replaced_and_additional_indexes_are_detected() {
        for (file, text, expected) in [
            ("r.txt", "six", (false, false)),
            ("r.txt", "--index-url=https://a", (true, true)),
            ("r.txt", "--extra-index-url https://a", (false, true)),
            ("pyproject.toml", "[[tool.uv.index]]\nurl = 'a'", (false, true)),
            ("pyproject.toml", "[[tool.uv.index]]\nurl = 'a'\ndefault = true", (true, true)),
        ] {
            let packages = read(&[(file, text)], &PythonOptions::default());
            assert_eq!((packages.replaces_index, packages.specifies_index), expected, "{text}");
        }
    }
}
