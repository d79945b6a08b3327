//! Parses pip requirements files, and the files that they include.
//!
//! The installer reads these files itself. They are parsed here to compute the cache key, and to
//! give a clear error if a line names a path that was not uploaded.

use super::index::{Variables, expand_variables};
use super::overlay::LocalProject;
use super::request::{read_and_convert_to_utf8, replace_file};
use super::{PackageFailure, local};
use crate::limits::PACKAGE_FILES_MAX;
use std::path::{Component, Path, PathBuf};

const INCLUDE_OPTIONS: [&str; 2] = ["-r", "--requirement"];
const CONSTRAINT_OPTIONS: [&str; 2] = ["-c", "--constraint"];
const FIND_LINKS_OPTIONS: [&str; 2] = ["-f", "--find-links"];
const EDITABLE_OPTIONS: [&str; 2] = ["-e", "--editable"];
/// Options that replace the default index.
const INDEX_OPTIONS: [&str; 2] = ["-i", "--index-url"];
/// Options that add an index to the default one.
const EXTRA_INDEX_OPTIONS: [&str; 1] = ["--extra-index-url"];

/// The information that is collected from requirements files.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Requirements {
    /// Inputs of the cache key: each line without its comment, the hash of each wheel or archive
    /// that is installed from the job's code, and a fingerprint of each `--find-links` path in the
    /// job's code.
    pub(super) cache_key_parts: Vec<String>,
    /// The requirements that restrict a version, in the form of pip constraints.
    pub(super) version_constraints: Vec<String>,
    /// The directories of the job's code that are installed.
    pub(super) projects: Vec<LocalProject>,
    /// The lines that configure package sources.
    pub(super) index_lines: Vec<String>,
    /// The files and directories to install that are on the node, outside the job's code. For an
    /// editable package, only its metadata files are listed.
    pub(super) external_files: Vec<PathBuf>,
}

/// Reads the requirements of a job.
pub(super) struct RequirementsReader<'a> {
    pub(super) code_directory: &'a Path,
    /// Where the installer runs, relative to the code directory.
    pub(super) working_directory: &'a Path,
    pub(super) variables: &'a Variables,
}

/// A requirements file, or a list of requirements that has no file of its own.
#[derive(Clone, PartialEq, Eq)]
struct RequirementsSource {
    /// The file's path relative to the code directory, or the list's name in messages.
    name: String,
    /// The file's directory, relative to the code directory.
    directory: PathBuf,
    /// Whether the file only constrains versions, and installs nothing.
    is_constraint: bool,
}

impl RequirementsReader<'_> {
    pub(super) fn read_file(&self, file: &str) -> Result<Requirements, PackageFailure> {
        let is_constraint = false;
        self.read_with_includes(
            RequirementsSource::from_file(file.into(), is_constraint),
            self.load_and_rewrite(file)?,
        )
    }

    /// Reads a list of requirements that has no file of its own. `name` identifies it in messages.
    pub(super) fn read_list(
        &self,
        name: &str,
        lines: &[String],
    ) -> Result<Requirements, PackageFailure> {
        let directory = self.working_directory.into();
        self.read_with_includes(
            RequirementsSource { name: name.into(), directory, is_constraint: false },
            lines.join("\n"),
        )
    }

    /// Returns the text of a file. uv rejects `-e git+...`, which `pip freeze` writes, so the `-e`
    /// of a remote package is removed, both from the returned text and from the job's copy of the
    /// file.
    fn load_and_rewrite(&self, file: &str) -> Result<String, PackageFailure> {
        let text = read_and_convert_to_utf8(self.code_directory, file)?;
        let is_editable = true;
        let is_remote = |target: &&str| local_path(target, is_editable).is_none();
        let rewritten = text.split('\n').map(|line| {
            option_value(line.trim_start(), &EDITABLE_OPTIONS).filter(is_remote).unwrap_or(line)
        });
        let rewritten = rewritten.collect::<Vec<_>>().join("\n");
        if rewritten != text {
            replace_file(&self.code_directory.join(file), &rewritten)?;
        }
        Ok(rewritten)
    }

    /// Reads `root`, whose contents are `text`, and then every file that it includes.
    fn read_with_includes(
        &self,
        root: RequirementsSource,
        text: String,
    ) -> Result<Requirements, PackageFailure> {
        let mut requirements = Requirements::default();
        let mut sources = vec![root];
        let mut source_index = 0;
        let mut root_text = Some(text);
        while let Some(source) = sources.get(source_index).cloned() {
            let source_number = source_index + 1;
            let text = root_text.take().map_or_else(|| self.load_and_rewrite(&source.name), Ok)?;
            for (line_number, line) in logical_lines(&text) {
                let included_source =
                    self.record_line(&source, &line, &mut requirements).map_err(|reason| {
                        PackageFailure::job_error(format!(
                            "{} line {line_number}: {reason}",
                            source.name
                        ))
                    })?;
                sources.extend(included_source.filter(|included| !sources.contains(included)));
                requirements.cache_key_parts.push(format!("{source_number} {line}"));
            }
            if sources.len() > PACKAGE_FILES_MAX {
                let reason =
                    format!("{} includes more than {PACKAGE_FILES_MAX} files", source.name);
                return Err(PackageFailure::job_error(reason));
            }
            source_index += 1;
        }
        Ok(requirements)
    }

    /// Records one line in `requirements`, and returns the file that it includes, if any.
    /// `raw_line` still has its `${NAME}` references.
    fn record_line(
        &self,
        source: &RequirementsSource,
        raw_line: &str,
        requirements: &mut Requirements,
    ) -> Result<Option<RequirementsSource>, String> {
        let line = &*expand_variables(raw_line, self.variables);
        let constraint_path = option_value(line, &CONSTRAINT_OPTIONS);
        if let Some(path) = option_value(line, &INCLUDE_OPTIONS).or(constraint_path) {
            if path.contains("://") {
                return Ok(None);
            }
            let file = self
                .path_in_code(&source.directory, path)
                .ok_or_else(|| not_uploaded_message(path))?;
            return Ok(Some(RequirementsSource::from_file(
                file,
                source.is_constraint || constraint_path.is_some(),
            )));
        }
        if let Some(path) = option_value(line, &FIND_LINKS_OPTIONS) {
            // Installers resolve the path against the file's directory first, and then against the
            // working directory.
            let base_directories = [&*source.directory, self.working_directory].into_iter();
            let path_in_code =
                base_directories.filter_map(|base| self.path_in_code(base, path)).next();
            let links_path = path_in_code.map(|path| self.code_directory.join(path));
            requirements
                .cache_key_parts
                .extend(links_path.as_deref().map(local::fingerprint_of_find_links_path));
            let absolute_option =
                links_path.map(|path| format!("--find-links {}", local::file_url(&path)));
            requirements.index_lines.push(absolute_option.unwrap_or_else(|| raw_line.into()));
        } else if specifies_index(line)
            || ["--no-index", "--trusted-host"].iter().any(|flag| line.starts_with(flag))
        {
            requirements.index_lines.push(raw_line.into());
        } else if let Some(target) = option_value(line, &EDITABLE_OPTIONS) {
            let is_editable = true;
            self.record_local_package(source, raw_line, target, is_editable, requirements)?;
        } else if !line.starts_with('-') {
            requirements.version_constraints.extend(to_constraint(raw_line));
            let is_editable = false;
            self.record_local_package(source, raw_line, line, is_editable, requirements)?;
        }
        Ok(None)
    }

    /// Records the package that `target` names, if it is a local file or directory.
    fn record_local_package(
        &self,
        source: &RequirementsSource,
        raw_line: &str,
        target: &str,
        is_editable: bool,
        requirements: &mut Requirements,
    ) -> Result<(), String> {
        let Some(path) = local_path(target, is_editable) else { return Ok(()) };
        if path.contains('\\') {
            return Err(format!("this is a Windows path; write {}", path.replace('\\', "/")));
        }
        let path_as_written = Path::new(&path);
        match self.path_in_code(self.working_directory, &path) {
            Some(file) if self.code_directory.join(&file).is_file() => {
                requirements
                    .cache_key_parts
                    .push(local::hash_file(&self.code_directory.join(file)));
            }
            Some(_) if source.is_constraint => {}
            Some(path) => {
                requirements.projects.push(LocalProject {
                    path,
                    requirements_file_line: Some(raw_line.into()),
                    is_editable,
                });
            }
            None if path_as_written.is_absolute() && path_as_written.exists() => {
                if is_editable {
                    // An editable package's code is imported in place, so only its metadata affects
                    // the environment.
                    requirements
                        .external_files
                        .extend(local::editable_metadata_files(path_as_written));
                } else {
                    requirements.external_files.push(path_as_written.into());
                }
            }
            // An environment marker may exclude the package on this node.
            None if target.contains(';') => {}
            None if path_as_written.is_absolute() => {
                return Err(not_on_node_message(target, &path));
            }
            None => return Err(not_uploaded_message(&path)),
        }
        Ok(())
    }

    /// Resolves `path` against `base`, and returns the result relative to the code directory.
    /// `None` if the job's code has no such file or directory.
    fn path_in_code(&self, base: &Path, path: &str) -> Option<String> {
        let joined = base.join(path);
        let relative = normalize_path(joined.strip_prefix(self.code_directory).unwrap_or(&joined))?;
        self.code_directory
            .join(&relative)
            .exists()
            .then(|| relative.to_string_lossy().into_owned())
    }
}

impl RequirementsSource {
    fn from_file(name: String, is_constraint: bool) -> RequirementsSource {
        let directory = Path::new(&name).parent().unwrap_or(Path::new("")).into();
        RequirementsSource { name, directory, is_constraint }
    }
}

/// Whether a line replaces the default index.
pub(super) fn replaces_index(line: &str) -> bool {
    option_value(line, &INDEX_OPTIONS).is_some()
}

/// Whether a line names an index.
pub(super) fn specifies_index(line: &str) -> bool {
    replaces_index(line) || option_value(line, &EXTRA_INDEX_OPTIONS).is_some()
}

/// Converts a requirement into a constraint, which may have neither extras nor options. Returns
/// `None` unless it restricts the version of a package from an index.
pub(super) fn to_constraint(line: &str) -> Option<String> {
    let line = line.split(" --").next()?.trim();
    let without_marker = line.split(';').next()?;
    if without_marker.contains(['@', '/', ':']) || !without_marker.contains(['=', '<', '>']) {
        return None;
    }
    let without_extras = line.split_once('[').and_then(|(name, rest)| {
        let (_extras, after_extras) = rest.split_once(']')?;
        Some(format!("{name}{after_extras}"))
    });
    Some(without_extras.unwrap_or_else(|| line.into()))
}

/// The lines as pip sees them: continued lines are joined, and comments and blank lines are
/// dropped. Each is paired with the number of the physical line on which it starts.
fn logical_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines = Vec::<(usize, String)>::new();
    let mut is_continued = false;
    for (number, line) in (1..).zip(text.lines()) {
        let starts_comment =
            |(index, _): &(usize, &str)| *index == 0 || line[..*index].ends_with([' ', '\t']);
        let line =
            line.match_indices('#').find(starts_comment).map_or(line, |(index, _)| &line[..index]);
        let continued_text = line.strip_suffix('\\');
        match lines.last_mut().filter(|_| is_continued) {
            Some((_, last_line)) => *last_line += continued_text.unwrap_or(line),
            None => lines.push((number, continued_text.unwrap_or(line).into())),
        }
        is_continued = continued_text.is_some();
    }
    let trimmed = lines.into_iter().map(|(number, line)| (number, line.trim().to_string()));
    trimmed.filter(|(_, line)| !line.is_empty()).collect()
}

fn not_uploaded_message(path: &str) -> String {
    format!("{path} is not in the job's code; check that `yard submit --dry-run` uploads it")
}

fn not_on_node_message(requirement: &str, path: &str) -> String {
    match requirement.split_once('@').map(|(name, _)| name.trim()).filter(|name| !name.is_empty()) {
        Some(name) => format!(
            "{name} refers to a local file on the machine that generated this list; write \
             {name}==VERSION, as `pip list --format=freeze` does"
        ),
        None => format!("{path} does not exist on this node"),
    }
}

/// The value of an option in any of its spellings, if the line has that option.
fn option_value<'a>(line: &'a str, names: &[&str]) -> Option<&'a str> {
    names.iter().find_map(|name| {
        let rest = line.strip_prefix(name)?;
        let is_long = name.starts_with("--");
        let has_separator = rest.starts_with(['=', ' ', '\t']);
        let value = rest.trim_start_matches(['=', ' ', '\t']).trim();
        // A short option needs no separator, as in `-rbase.txt`.
        let has_attached_value = !is_long && !rest.starts_with('-');
        (has_separator || has_attached_value).then_some(value.trim_matches('"'))
    })
}

/// The path of a requirement that is a file or directory; `None` if it comes from an index or a
/// server.
fn local_path(requirement: &str, is_editable: bool) -> Option<String> {
    let target = match requirement.split_once('@') {
        // The form `name @ file:///path`. If no package name precedes the `@`, the `@` belongs to a
        // URL, where it starts a revision or ends credentials.
        Some((name, target)) if !name.contains(['/', ':']) => target.trim(),
        _ => requirement,
    };
    // Strip the markers, options and extras.
    let target = target.split(';').next().unwrap_or(target);
    let target = target.split(" --").next().unwrap_or(target);
    let target = target.split(['[', '#']).next().unwrap_or(target).trim().trim_matches(['"', '\'']);
    if let Some(path) = target.strip_prefix("file:") {
        let path = path.strip_prefix("//").unwrap_or(path);
        return Some(local::percent_decode(path.strip_prefix("localhost").unwrap_or(path)));
    }
    // The argument of `-e` is never the name of a package.
    let is_path = is_editable
        || target.starts_with('.')
        || target.contains(['/', '\\'])
        || local::is_archive(target);
    let is_remote = target.contains("://") || target.starts_with("git+");
    (is_path && !is_remote).then(|| target.into())
}

/// Resolves `.` and `..` lexically. Returns `None` if the path is absolute or escapes its base.
pub(super) fn normalize_path(path: &Path) -> Option<PathBuf> {
    let mut normalized = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(part) => normalized.push(part),
            Component::CurDir => {}
            Component::ParentDir => {
                if !normalized.pop() {
                    return None;
                }
            }
            Component::RootDir | Component::Prefix(_) => return None,
        }
    }
    Some(normalized)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn code_with_files(files: &[(&str, &[u8])]) -> tempfile::TempDir {
        let code = tempfile::tempdir().unwrap();
        for (name, bytes) in files {
            let path = code.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, bytes).unwrap();
        }
        code
    }

    fn read_requirements(
        code: &tempfile::TempDir,
        file: &str,
    ) -> Result<Requirements, PackageFailure> {
        let variables = [("YARD_CODE_DIR".into(), code.path().display().to_string())].into();
        RequirementsReader {
            code_directory: code.path(),
            working_directory: Path::new(""),
            variables: &variables,
        }
        .read_file(file)
    }

    fn encode_utf16_with_bom(text: &str) -> Vec<u8> {
        let units = std::iter::once(0xfeff).chain(text.encode_utf16());
        units.flat_map(u16::to_le_bytes).collect()
    }

    #[test]
    fn common_encodings_and_line_endings_are_normalized() {
        let unix_text = "six==1.16.0\ntorch>=2 # the latest\n";
        let windows_text = unix_text.replace('\n', "\r\n");
        let mac_text = unix_text.replace('\n', "\r");
        let with_byte_order_marks =
            format!("\u{feff}{}", unix_text.replace("torch", "\u{feff}torch"));
        for bytes in [
            unix_text.into(),
            encode_utf16_with_bom(&windows_text),
            windows_text.into(),
            mac_text.into(),
            with_byte_order_marks.into(),
        ] {
            let code = code_with_files(&[("r.txt", &bytes)]);
            assert_eq!(
                read_requirements(&code, "r.txt").unwrap().version_constraints,
                ["six==1.16.0", "torch>=2"]
            );
            assert_eq!(fs::read_to_string(code.path().join("r.txt")).unwrap(), unix_text);
        }
        let mixed_encoding_code = code_with_files(&[("r.txt", b"six\nn\0u\0m\0p\0y\0\r\0\n\0")]);
        let message = read_requirements(&mixed_encoding_code, "r.txt").unwrap_err().message;
        assert!(message.starts_with("r.txt line 2: the file has a zero byte"), "{message}");
    }

    #[test]
    fn the_argument_of_editable_is_a_directory_in_every_spelling() {
        for line in [
            "-e mylib",
            "-emylib[a,b]",
            "--editable=./mylib/",
            "-e file:mylib#egg=mylib",
            "-e 'mylib' --config-settings editable_mode=compat",
            "-e ${YARD_CODE_DIR}/mylib",
        ] {
            let text = format!("{line}\t# ours");
            let code = code_with_files(&[("a/r.txt", text.as_bytes()), ("mylib/setup.py", b"")]);
            let expected = LocalProject {
                path: "mylib".into(),
                requirements_file_line: Some(line.into()),
                is_editable: true,
            };
            assert_eq!(read_requirements(&code, "a/r.txt").unwrap().projects, [expected]);
        }
        let code = code_with_files(&[("r.txt", b"mylib"), ("mylib/setup.py", b"")]);
        assert_eq!(
            read_requirements(&code, "r.txt").unwrap().projects,
            [],
            "without -e the line names a package of an index"
        );
    }

    #[test]
    fn only_included_files_and_wheels_affect_the_cache_key() {
        let code = code_with_files(&[
            ("envs/all.txt", b"-r base.txt\n--constraint=../pins.txt\n-r https://a/b.txt\n-f .\n"),
            ("envs/base.txt", b"a[x]==1 \\\n  --hash=sha256:00\n-r all.txt\n./c-1.whl"),
            ("pins.txt", b"six==1.16.0\n./envs"),
            ("envs/b-1.whl", b""),
            ("c-1.whl", b""),
        ]);
        let requirements = read_requirements(&code, "envs/all.txt").unwrap();
        assert_eq!(
            (requirements.version_constraints.join(" "), requirements.projects),
            ("a==1 six==1.16.0".into(), vec![])
        );
        for (file, affects_key) in
            [("envs/a.py", false), ("envs/b-1.whl", true), ("c-1.whl", true), ("pins.txt", true)]
        {
            let original_key_parts =
                read_requirements(&code, "envs/all.txt").unwrap().cache_key_parts;
            fs::write(code.path().join(file), "changed").unwrap();
            assert_eq!(
                read_requirements(&code, "envs/all.txt").unwrap().cache_key_parts
                    != original_key_parts,
                affects_key,
                "{file}"
            );
        }
    }

    #[test]
    fn a_missing_path_is_reported_with_its_line() {
        let file_url = "file:///home/ann/feedstock/numpy";
        for (line, expected_message) in [
            (&*format!("numpy @ {file_url}"), "numpy refers to a local file on the machine"),
            ("./libs/a", "./libs/a is not in the job's code"),
            ("-e ../a", "../a is not in the job's code"),
            ("-e mylib", "mylib is not in the job's code"),
            (".\\libs", "this is a Windows path; write ./libs"),
            ("/nowhere/a-1.whl", "/nowhere/a-1.whl does not exist on this node"),
            ("-r more.txt", "more.txt is not in the job's code"),
            ("-r ../../more.txt", "../../more.txt is not in the job's code"),
        ] {
            let code = code_with_files(&[("r.txt", format!("six\n{line}\n").as_bytes())]);
            let failure = read_requirements(&code, "r.txt").unwrap_err();
            let prefix = format!("r.txt line 2: {expected_message}");
            assert!(failure.is_job_error() && failure.message.starts_with(&prefix), "{failure:?}");
        }
    }

    /// `pip freeze` writes such lines, which work on a node if the home directory is shared.
    #[test]
    fn a_library_outside_the_code_is_recorded_as_external_files() {
        let home = tempfile::tempdir().unwrap();
        let library = home.path().display();
        let code = code_with_files(&[(
            "r.txt",
            format!("-e {library}\nmylib @ file://{library}\n").as_bytes(),
        )]);
        let requirements = read_requirements(&code, "r.txt").unwrap();
        // The empty name stands for the whole directory, which the non-editable install records.
        let tracked_names = ["pyproject.toml", "setup.py", "setup.cfg", ""];
        assert_eq!(requirements.external_files, tracked_names.map(|name| home.path().join(name)));
        assert_eq!(requirements.projects, []);
    }

    #[test]
    fn non_editable_remote_packages_are_neither_local_projects_nor_rewritten() {
        for line in [
            "six",
            "torch==2.1.0+cu118 ; python_version < '3.12'",
            "git+https://user@host/a.git@main#egg=a",
            "a @ git+ssh://git@host/a.git",
            "https://host/a-1.whl",
            "--index-url https://user:word@host/simple",
            "uvicorn[standard]>=0.2 --hash=sha256:00/11",
            "six==1.16.0\\",
        ] {
            let code = code_with_files(&[("r.txt", line.as_bytes())]);
            assert_eq!(read_requirements(&code, "r.txt").unwrap().projects, []);
            assert_eq!(fs::read_to_string(code.path().join("r.txt")).unwrap(), line);
        }
    }

    #[test]
    fn the_editable_flag_is_removed_from_a_git_requirement() {
        let code = code_with_files(&[("r.txt", b"six\n-e git+https://host/a.git#egg=a\n")]);
        read_requirements(&code, "r.txt").unwrap();
        let rewritten = fs::read_to_string(code.path().join("r.txt")).unwrap();
        assert_eq!(rewritten, "six\ngit+https://host/a.git#egg=a\n");
    }

    #[test]
    fn options_are_read_in_every_spelling() {
        for line in ["-r a", "-ra", "--requirement a", "--requirement=a", "-r  \"a\""] {
            assert_eq!(option_value(line, &INCLUDE_OPTIONS), Some("a"), "{line}");
        }
        assert_eq!(option_value("--require-hashes", &INCLUDE_OPTIONS), None);
        assert_eq!(option_value("--extra-index-url a", &EDITABLE_OPTIONS), None);
    }
}
