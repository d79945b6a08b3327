//! Finds the files that a requirements file refers to, for the cache key. uv interprets the
//! requirements, and reports their errors.

use super::index::{Variables, expand_variables};
use super::text_file::{read_and_convert_to_utf8, replace_file};
use super::{PackageFailure, local};
use crate::limits::PACKAGE_FILES_MAX;
use std::path::{Path, PathBuf};

const INCLUDE_OPTIONS: [&str; 4] = ["-r", "--requirement", "-c", "--constraint"];
const FIND_LINKS_OPTIONS: [&str; 2] = ["-f", "--find-links"];
const EDITABLE_OPTIONS: [&str; 2] = ["-e", "--editable"];

/// A list of requirements, with those of the files that it includes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Requirements {
    /// Without comments. A directory of wheels in the job's code has its absolute path.
    pub(super) lines: Vec<String>,
    /// Fingerprints of the packages that come from files.
    pub(super) fingerprints: Vec<String>,
    /// Whether a directory of the job's code is installed.
    pub(super) has_local_project: bool,
    /// Whether a file or a directory outside the job's code is installed.
    pub(super) has_external_package: bool,
}

/// Reads the requirements of a job.
pub(super) struct RequirementsReader<'a> {
    pub(super) code_directory: &'a Path,
    /// Where the installer runs.
    pub(super) working_directory: &'a Path,
    pub(super) variables: &'a Variables,
}

impl RequirementsReader<'_> {
    /// Reads a list whose includes are relative to the working directory.
    pub(super) fn read(&self, lines: &[String]) -> Result<Requirements, PackageFailure> {
        let mut requirements = Requirements::default();
        let mut files: Vec<PathBuf> = Vec::new();
        let mut pending = vec![(self.working_directory.to_path_buf(), lines.join("\n"))];
        while let Some((directory, text)) = pending.pop() {
            for line in logical_lines(&text) {
                let expanded = expand_variables(&line, self.variables);
                let include = option_value(&expanded, &INCLUDE_OPTIONS).map(path_in);
                let file = include.and_then(|path| directory.join(path).canonicalize().ok());
                if let Some(file) = file.filter(|file| !files.contains(file)) {
                    pending.push((file.with_file_name(""), self.load(&file)?));
                    files.push(file);
                }
                self.record(&directory, (line, &expanded), &mut requirements);
            }
            if files.len() > PACKAGE_FILES_MAX {
                let reason = format!("the requirements have more than {PACKAGE_FILES_MAX} files");
                return Err(PackageFailure::job_error(reason));
            }
        }
        Ok(requirements)
    }

    /// Returns the text of a file. The job's own copy is rewritten for uv.
    fn load(&self, file: &Path) -> Result<String, PackageFailure> {
        let text = read_and_convert_to_utf8(self.code_directory, file)?;
        let rewritten = text.split('\n').map(adapt_to_uv).collect::<Vec<_>>().join("\n");
        if rewritten != text {
            replace_file(self.code_directory, file, &rewritten)?;
        }
        Ok(rewritten)
    }

    /// Records a line of a file in `directory`, and the packages at the path that it names.
    fn record(
        &self,
        directory: &Path,
        (mut line, expanded): (String, &str),
        requirements: &mut Requirements,
    ) {
        let editable = option_value(expanded, &EDITABLE_OPTIONS);
        let package = editable.or(Some(expanded).filter(|line| !line.starts_with('-')));
        if let Some(links) = option_value(expanded, &FIND_LINKS_OPTIONS).map(path_in) {
            let paths = [directory, self.working_directory].map(|base| base.join(&links));
            let path = paths.iter().find_map(|path| path.canonicalize().ok());
            if let Some(path) = path.filter(|path| path.starts_with(self.code_directory)) {
                requirements.fingerprints.push(local::fingerprint_of_find_links_path(&path));
                line = format!("--find-links {}", local::file_url(&path));
            }
        } else if let Some(path) = package.map(path_in)
            && let Ok(path) = self.working_directory.join(path).canonicalize()
        {
            if !path.starts_with(self.code_directory) {
                requirements.has_external_package = true;
                let files = editable.map_or(vec![path.clone()], |_| local::metadata_files(&path));
                requirements.fingerprints.extend(files.iter().map(|it| local::fingerprint(it)));
            } else if path.is_file() {
                requirements.fingerprints.push(local::hash_file(&path));
            } else {
                let mut files = local::metadata_files(&path).into_iter();
                requirements.has_local_project |= files.any(|file| file.exists());
            }
        }
        requirements.lines.push(line);
    }
}

impl Requirements {
    /// The values of an option, in any of its spellings.
    pub(super) fn values_of<'a>(&'a self, names: &'a [&str]) -> impl Iterator<Item = &'a str> {
        self.lines.iter().filter_map(|line| option_value(line, names))
    }

    pub(super) fn has_editable(&self) -> bool {
        self.values_of(&EDITABLE_OPTIONS).next().is_some()
    }

    /// The options that select indexes and kinds of distributions.
    pub(super) fn source_options(&self) -> impl Iterator<Item = &String> {
        let names = [&INCLUDE_OPTIONS[..], &EDITABLE_OPTIONS].concat();
        let is_source = move |line: &&String| option_value(line, &names).is_none();
        self.lines.iter().filter(|line| line.starts_with('-')).filter(is_source)
    }
}

/// Rewrites the two forms that pip's users have and that uv rejects: `-e git+...`, which
/// `pip freeze` writes, and conda's `-r file:NAME`.
pub(super) fn adapt_to_uv(line: &str) -> String {
    let trimmed = line.trim_start();
    let is_remote = |target: &&str| target.starts_with("git+") || target.starts_with("http");
    match option_value(trimmed, &EDITABLE_OPTIONS).filter(is_remote) {
        Some(target) if target.contains(':') => target.into(),
        _ if option_value(trimmed, &INCLUDE_OPTIONS).is_some() && !line.contains("file:/") => {
            line.replacen("file:", "", 1)
        }
        Some(_) | None => line.into(),
    }
}

/// Converts a requirement into a constraint. `None` unless it restricts the version of a package
/// from an index.
pub(super) fn to_constraint(line: &str) -> Option<String> {
    let line = line.split(" --").next()?.trim();
    let requirement = line.split(';').next()?;
    let is_from_index = !line.starts_with('-') && !requirement.contains(['@', '/', ':']);
    (is_from_index && requirement.contains(['=', '<', '>'])).then(|| line.into())
}

/// The lines as pip sees them: continued lines are joined, and comments and blank lines are
/// dropped.
fn logical_lines(text: &str) -> Vec<String> {
    let without_comment = |line: &str| {
        let starts_comment = |index: &usize| *index == 0 || line[..*index].ends_with([' ', '\t']);
        let end = line.match_indices('#').map(|(index, _)| index).find(starts_comment);
        format!("{}\n", &line[..end.unwrap_or(line.len())])
    };
    let text = text.lines().map(without_comment).collect::<String>().replace("\\\n", "");
    text.lines().map(str::trim).filter(|line| !line.is_empty()).map(String::from).collect()
}

/// The value of an option in any of its spellings, if the line has that option.
fn option_value<'a>(line: &'a str, names: &[&str]) -> Option<&'a str> {
    names.iter().find_map(|name| {
        let rest = line.strip_prefix(name)?;
        // A short option needs no separator, as in `-rbase.txt`.
        let is_option = rest.is_empty() || rest.starts_with(['=', ' ', '\t']) || name.len() == 2;
        is_option.then(|| rest.trim_start_matches(['=', ' ', '\t']).trim().trim_matches('"'))
    })
}

/// The part of a requirement that would be a path: without its name, extras, markers and options.
fn path_in(requirement: &str) -> String {
    let named = requirement.split_once('@').filter(|(name, _)| !name.contains(['/', ':']));
    let target = named.map_or(requirement, |(_, target)| target);
    let target = target.split(" --").next().unwrap_or_default().split([';', '[', '#']).next();
    let target = target.unwrap_or_default().trim().trim_matches(['"', '\'']);
    let path =
        ["file://localhost", "file://", "file:"].iter().find_map(|it| target.strip_prefix(it));
    path.map_or(target.into(), local::percent_decode)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn read(code_directory: &Path) -> Requirements {
        let variables = Variables::from([("WHEEL".into(), "b-1-py3-none-any.whl".into())]);
        let reader = RequirementsReader {
            code_directory,
            working_directory: code_directory,
            variables: &variables,
        };
        reader.read(&["-r requirements/all.txt".into()]).unwrap()
    }

    #[test]
    fn every_file_that_is_installed_changes_the_result_and_comments_do_not() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let text = "-rbase.txt\n-c ../c.txt\n-f wheels\nb[x] @ ./${WHEEL} ; os_name=='posix'\n";
        write("requirements/all.txt", text);
        let inputs = ["requirements/base.txt", "c.txt", "wheels/a.whl", "b-1-py3-none-any.whl"];
        inputs.iter().for_each(|name| write(name, "a==1"));
        let original = read(directory.path());
        write("requirements/base.txt", "# why\r\na\\\r\n==1 # pinned\r\n\r\n");
        write("train.py", "");
        assert_eq!(read(directory.path()), original);
        for name in inputs {
            write(name, "a==2");
            assert_ne!(read(directory.path()), original, "{name}");
            write(name, "a==1");
        }
    }

    #[test]
    fn only_the_jobs_own_files_are_rewritten_for_uv() {
        let [code, shared] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (own, foreign) = (code.path().join("requirements/all.txt"), shared.path().join("r"));
        fs::create_dir(code.path().join("requirements")).unwrap();
        let include = format!("-r {}\n", foreign.display());
        fs::write(&own, format!("-e git+https://a/b#egg=b\r\n-e .\n-r file:all.txt\n{include}"))
            .unwrap();
        fs::write(&foreign, "six\r\n").unwrap();
        assert!(read(code.path()).lines.contains(&"six".into()));
        let expected = format!("git+https://a/b#egg=b\n-e .\n-r all.txt\n{include}");
        assert_eq!(fs::read_to_string(own).unwrap(), expected);
        assert_eq!(fs::read_to_string(foreign).unwrap(), "six\r\n");
    }
}
