//! Hints for common beginners' errors, based on the job's spec and the last lines of its standard
//! error.
//!
//! The client adds the hints to the coordinator's failure report, because only the submitter's
//! machine has a record of the files that were excluded from the upload.

use crate::cluster::Cluster;
use crate::code::UploadRecord;
use crate::draft::IN_MEMORY_CODE;
use crate::submit_context::normalize_lexically;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use yard_common::Diagnostic;
use yard_common::spec::JobSpec;
use yard_present::text::shell_quote;
use yard_present::view;
use yard_proto::v1;

/// The number of lines at the end of standard error that are examined.
const ERROR_LINES_MAX: usize = 10;
/// Phrases with which programs report a missing file, in lower case.
const MISSING_FILE_PHRASES: [&str; 10] = [
    "no such file",
    "not found",
    "notfounderror",
    "not exist",
    "doesn't exist",
    "nonexistent",
    "non-existent",
    "cannot find",
    "cannot open",
    "couldn't find",
];
/// Files that list Python packages, in order of preference.
const PACKAGE_LISTS: [&str; 3] = ["requirements.txt", "uv.lock", "pyproject.toml"];

/// The information about a failed job from which hints are derived.
struct FailedJob<'a> {
    spec: &'a JobSpec,
    /// The local record of the job's code upload, if it was made from this machine.
    upload: Option<&'a UploadRecord>,
    /// The end of standard error.
    error_text: &'a str,
    /// The last lines of `error_text`, in reverse order.
    error_lines: Vec<&'a str>,
    /// The program that the node could not find when it started the job.
    missing_program: Option<&'a str>,
}

/// Adds a hint to the response's failure report, if the job has failed and a hint applies. For a
/// batch scoring job, also adds the warnings of its workers.
///
/// The return value is not that hint, but the [`file_version_note`] of a waiting or running job.
pub async fn add_failure_hint(
    cluster: &Cluster,
    response: &mut v1::ExplainResponse,
) -> Option<String> {
    let explanation = response.explanation.as_mut()?;
    let job_id = response.job.as_ref()?.id;
    let job = cluster.client.job(v1::GetJobRequest { job_id }).await.ok()?;
    let spec = JobSpec::from_json(&job.spec).ok()?;
    if spec.batch.is_some() {
        // Workers report their problems together with their metrics.
        let worker_metrics = crate::metrics::latest_values_or_warn(cluster, &[job_id]).await;
        for warning in view::metrics::warnings(&worker_metrics) {
            view::remark::append(explanation, view::remark::warning(warning));
        }
    }
    if let Some(failure) = &mut explanation.failure {
        let upload = job.code.as_ref().and_then(UploadRecord::load);
        let error_text = view::terminal::quoted_lines(&failure.stderr_tail).join("\n");
        let failed_job = FailedJob {
            missing_program: Some(&*failure.missing_program).filter(|name| !name.is_empty()),
            ..FailedJob::new(&spec, upload.as_ref(), &error_text)
        };
        let hint = match failure.cause.unwrap_or_default().kind() {
            v1::ExitKind::Exited | v1::ExitKind::StartFailed => failed_job.find_hint(),
            v1::ExitKind::PrepareFailed if upload.is_some() => failed_job.upload_hint(),
            _ => None,
        };
        if let Some(Diagnostic { message, fix, .. }) = hint {
            failure.facts.push(message);
            failure.hint = fix;
        }
    }
    file_version_note(&spec, explanation, response.job.as_ref()?)
}

/// Whether the job has uploaded a local directory, and not only generated files.
fn has_uploaded_code(spec: &JobSpec) -> bool {
    spec.code.as_ref().is_some_and(|code| code.as_str() != IN_MEMORY_CODE)
}

/// For a waiting job, which version of its files it will run. For a running job, how to edit them.
pub fn file_version_note(
    spec: &JobSpec,
    explanation: &v1::Explanation,
    job: &v1::Job,
) -> Option<String> {
    let is_waiting = explanation.outlook() == v1::Outlook::Waits;
    let is_running = explanation.state() == v1::TaskState::Running;
    if is_waiting && has_uploaded_code(spec) {
        Some("the job runs the code that was uploaded at submission".into())
    } else if is_waiting {
        Some("the job runs the files in its directory as they are when it starts".into())
    } else if is_running && has_uploaded_code(spec) && !job.is_array {
        Some(format!("to edit its code while it runs: {}", edit_command(job.id)))
    } else {
        None
    }
}

/// The command that replaces a file in the code of a running job.
pub fn edit_command(job_id: u64) -> String {
    format!("yard files put FILE {job_id}:scratch/code/")
}

fn some_hint(cause: impl Into<String>, fix: impl Into<String>) -> Option<Diagnostic> {
    Some(Diagnostic::advice(cause, fix))
}

impl<'a> FailedJob<'a> {
    fn new(
        spec: &'a JobSpec,
        upload: Option<&'a UploadRecord>,
        error_text: &'a str,
    ) -> FailedJob<'a> {
        FailedJob {
            spec,
            upload,
            error_text,
            error_lines: error_text.lines().rev().take(ERROR_LINES_MAX).collect(),
            missing_program: None,
        }
    }

    fn find_hint(&self) -> Option<Diagnostic> {
        if let Some(hint) = self.unshared_checkpoint_hint() {
            return Some(hint);
        }
        let stderr_hint = self.error_lines.iter().find_map(|line| {
            interactive_input_hint(line)
                .or_else(|| self.missing_module_hint(line))
                .or_else(|| python_not_found_hint(line))
                .or_else(|| self.not_found_message_hint(line))
        });
        stderr_hint
            .or_else(|| self.start_failure_hint(self.missing_program?))
            .or_else(|| self.repository_hint())
    }

    /// The hint for a file that the upload omits.
    fn upload_hint(&self) -> Option<Diagnostic> {
        let hint = self.error_lines.iter().find_map(|line| self.not_found_message_hint(line));
        hint.or_else(|| self.repository_hint())
    }

    /// The hint for a job that needs its git repository. Many libraries only try to read it, so
    /// there is no hint if an unrelated exception follows.
    fn repository_hint(&self) -> Option<Diagnostic> {
        let text = self.error_text.to_lowercase();
        let markers = ["git repository", "gitrepository", " .git/", "/.git/", "'.git"];
        let later_text = &text[markers.iter().filter_map(|marker| text.rfind(marker)).max()?..];
        let names_git = |text: &str| text.split(|c: char| !c.is_alphabetic()).any(|it| it == "git");
        let is_cause = later_text.rsplit_once("traceback").is_none_or(|(_, rest)| names_git(rest));
        let cause = "the job's code is not a git repository: .git is never uploaded";
        some_hint(cause, "read the commit from $YARD_GIT_REVISION")
            .filter(|_| is_cause && has_uploaded_code(self.spec))
    }

    /// The hint for a rank that cannot find a file of a managed checkpoint, probably because
    /// another node wrote the file. Examines all of `error_text`, and not only `error_lines`,
    /// because launchers print a long summary after a rank's error.
    fn unshared_checkpoint_hint(&self) -> Option<Diagnostic> {
        let checkpoint = self.spec.checkpoint.as_ref()?;
        let is_multi_node = self.spec.nodes.max() > 1 || self.spec.roles.len() > 1;
        let paths = checkpoint.path.iter().map(|path| path.as_str().trim_start_matches("./"));
        let paths = paths.filter(|path| *path != ".").map(str::to_lowercase);
        let directories: Vec<String> = paths.chain([checkpoint.dir.to_string()]).collect();
        let place =
            if checkpoint.has_snapshots() { "checkpoint.path" } else { "$YARD_CHECKPOINT_DIR" };
        let reports_missing_file = |line: &str| {
            let line = line.to_lowercase();
            directories.iter().any(|directory| line.contains(directory))
                && MISSING_FILE_PHRASES.iter().any(|phrase| line.contains(phrase))
        };
        let applies = is_multi_node
            && checkpoint.is_managed()
            && self.error_text.lines().any(reports_missing_file);
        applies.then(|| Diagnostic::advice(format!(
                "a path in {place} is missing. Without checkpoint.dir, a node does not see what \
                 other nodes write there during the attempt"
            ),
"create directories on every node; if ranks read each other's files, set \
                  checkpoint.dir to storage that all nodes share"))
    }

    /// The hint for a program that the node could not find when it started the job.
    fn start_failure_hint(&self, program: &str) -> Option<Diagnostic> {
        let name = last_word(program);
        if name.contains('=') {
            let fix = format!("set the variable with --env {}", shell_quote(name));
            return some_hint("an argument list cannot begin with a variable assignment", fix);
        }
        python_program_hint(name).or_else(|| self.not_uploaded_hint(program))
    }

    fn missing_module_hint(&self, line: &str) -> Option<Diagnostic> {
        let first_word = |text: &str| Some(text.split([' ', ';']).next()?.replace('\'', ""));
        let submodule_hint = || self.upload?.explain_submodule(|_| true);
        if let Some((_, rest)) = line.split_once("cannot import name ") {
            let (name, package) = rest.split_once(" from ")?;
            let module = format!("{}.{}", first_word(package)?, first_word(name)?);
            // An empty directory is a package without a location.
            let is_empty_package = package.ends_with("(unknown location)");
            let hint = self.omitted_module_hint(&module);
            return hint.or_else(|| submodule_hint().filter(|_| is_empty_package));
        }
        let module = first_word(line.split_once("No module named ")?.1)?;
        self.omitted_module_hint(&module).or_else(|| {
            let installation = self.installation_hint(&module)?;
            let Some(Diagnostic { message, fix, .. }) = submodule_hint() else {
                return Some(installation);
            };
            some_hint(message, format!("{fix}; if {module} is not in it, {}", installation.fix))
        })
    }

    /// The hint for a Python module that exists on this machine, but was not uploaded. The job's
    /// search path is unknown, so it may have any directory above an excluded path.
    fn omitted_module_hint(&self, module: &str) -> Option<Diagnostic> {
        let upload = self.upload?;
        let ancestors =
            upload.excluded.iter().flat_map(|it| Path::new(&it.path).ancestors().skip(1));
        let bases: BTreeSet<&Path> = ancestors.chain([Path::new(""), self.workdir()]).collect();
        let modules_in = |directory: &Path| {
            let entries = std::fs::read_dir(upload.root.join(directory)).into_iter().flatten();
            let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
            names.filter(|name| name.ends_with(".py") || name.ends_with(".so"))
        };
        bases.into_iter().find_map(|base| {
            let path = base.join(module.replace('.', "/"));
            let prefix = format!("{}.", path.file_name()?.to_str()?);
            match modules_in(path.parent()?).find(|name| name.starts_with(&prefix)) {
                Some(name) => upload.explain(&path.with_file_name(name)),
                // A directory of logs may have the name of a module, as `wandb` does.
                None => modules_in(&path).next().and_then(|_| upload.explain(&path)),
            }
        })
    }

    fn workdir(&self) -> &Path {
        Path::new(self.spec.workdir.as_ref().map_or("", |workdir| workdir.as_str()))
    }

    fn installation_hint(&self, module: &str) -> Option<Diagnostic> {
        let cause = format!("the Python module {module} is not installed for the job");
        if module == "yardwork" {
            return some_hint(cause, "agents provide it, unless the command replaces $PYTHONPATH");
        }
        if self.spec.python.is_some() {
            return some_hint(cause, "add its package to the file that --python or `python` names");
        }
        if self.spec.container_image().is_some() {
            return some_hint(
                cause,
                "use an image that has it, or add prepare: pip install --user NAME",
            );
        }
        let exists_locally = |package_list: &&str| {
            self.upload.is_some_and(|upload| upload.root.join(package_list).is_file())
        };
        let package_list =
            PACKAGE_LISTS.into_iter().find(exists_locally).unwrap_or(PACKAGE_LISTS[0]);
        let code_flag = if has_uploaded_code(self.spec) { "" } else { "--code . " };
        some_hint(
            cause,
            format!(
                "add {code_flag}--python {package_list}, or python: {package_list} in the job file"
            ),
        )
    }

    fn not_found_message_hint(&self, line: &str) -> Option<Diagnostic> {
        let lowercase_line = line.to_lowercase();
        if !MISSING_FILE_PHRASES.iter().any(|phrase| lowercase_line.contains(phrase)) {
            return None;
        }
        self.not_uploaded_hint(line)
    }

    /// The hint for a path that may have been excluded from the upload. `text` is an error line or
    /// a program name, and any of its words may be that path.
    fn not_uploaded_hint(&self, text: &str) -> Option<Diagnostic> {
        if !has_uploaded_code(self.spec) {
            return None;
        }
        // Quoted paths may contain spaces.
        let quoted_words = text.split(['\'', '"', '‘', '’']).skip(1).step_by(2);
        let bare_words = text.split(|c: char| c.is_whitespace() || "'\"‘’:,()".contains(c));
        let bare_words = bare_words.map(|word| word.trim_end_matches('.'));
        let mut paths = quoted_words.chain(bare_words).filter_map(path_in_code);
        match self.upload {
            Some(_) => paths.find_map(|path| self.excluded_path_hint(&path)),
            None => paths.find(|path| path.extension().is_some()).and_then(|path| {
                let cause = format!("an ignore file may have excluded {}", path.display());
                some_hint(
                    cause,
                    "submit with --dry-run, which lists the uploaded and excluded files",
                )
            }),
        }
    }

    /// The hint for a path that exists on this machine, but was not uploaded. For a file that the
    /// job may have tried to create, that is its directory.
    fn excluded_path_hint(&self, path: &Path) -> Option<Diagnostic> {
        let upload = self.upload?;
        [self.workdir().join(path), path.to_path_buf()].into_iter().find_map(|path| {
            let path = path_in_code(path.to_str()?)?;
            if let Some(hint) = upload.explain(&path).filter(|_| !upload.root.join(&path).is_dir())
            {
                return Some(hint);
            }
            let path = path.ancestors().take(2).find(|path| upload.root.join(path).exists())?;
            let mut hint = upload.explain(path)?;
            if upload.root.join(path).is_dir() {
                let command = format!("mkdir -p {}", shell_quote(path.to_str()?));
                hint.fix = format!("if the job only writes there, run {command}; or {}", hint.fix);
            }
            Some(hint)
        })
    }
}

/// Converts a path from a job's error message to a normalized path relative to the root of its
/// code. Returns `None` for the root itself, and for an absolute path outside the code.
fn path_in_code(path: &str) -> Option<PathBuf> {
    let relative_path = if path.starts_with('/') {
        let (_, path_below_code) = path.split_once("/code/")?;
        path_below_code
    } else {
        path
    };
    let normalized = normalize_lexically(Path::new(relative_path));
    normalized.components().next().is_some().then_some(normalized)
}

fn interactive_input_hint(line: &str) -> Option<Diagnostic> {
    let waited_for_input =
        line.ends_with("BdbQuit") || line.starts_with("EOFError: EOF when reading a line");
    let cause = "the program waited for input at a breakpoint or prompt, and it has no terminal";
    some_hint(cause, "run it on your terminal: yard run --pty SCRIPT").filter(|_| waited_for_input)
}

/// The hint for a line in which a shell or `env` reports that `python` or `pip` was not found.
fn python_not_found_hint(line: &str) -> Option<Diagnostic> {
    let endings = [": command not found", ": not found", ": No such file or directory"];
    let line_start = endings.iter().find_map(|ending| line.strip_suffix(ending))?;
    python_program_hint(last_word(line_start))
}

/// The last word of `text`, without its quotes.
fn last_word(text: &str) -> &str {
    text.rsplit(' ').next().unwrap_or(text).trim_matches(['\'', '‘', '’'])
}

/// The hint for a missing program named `python` or `pip`.
fn python_program_hint(name: &str) -> Option<Diagnostic> {
    match name {
        "python" => some_hint("the node has no program named python", "write python3 instead"),
        "pip" => {
            some_hint("the node has no program named pip", "write python3 -m pip, or use --python")
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::code::Excluded;

    fn suggested_fix(yaml: &str, upload: Option<&UploadRecord>, stderr: &str) -> String {
        let spec = JobSpec::from_yaml(&format!("command: a\n{yaml}")).unwrap();
        FailedJob::new(&spec, upload, stderr).find_hint().map(|hint| hint.fix).unwrap_or_default()
    }

    #[test]
    fn common_beginner_errors_get_a_fix() {
        let missing_module_error = "ModuleNotFoundError: No module named 'six'";
        for (yaml, stderr, expected_text) in [
            ("", missing_module_error, "--code . --python requirements.txt"),
            ("code: .\npython: r.txt", missing_module_error, "add its package"),
            ("", "ModuleNotFoundError: No module named 'yardwork'", "$PYTHONPATH"),
            ("image: debian", missing_module_error, "use an image"),
            ("", "/bin/bash: line 1: python: command not found", "python3"),
            ("", "/usr/bin/env: ‘python’: No such file or directory", "python3"),
            ("", "    if self.quitting: raise BdbQuit\n  ^^^\nbdb.BdbQuit\n", "--pty"),
            ("code: .", "cat: data/a.csv: No such file or directory", "--dry-run"),
        ] {
            assert!(suggested_fix(yaml, None, stderr).contains(expected_text), "{stderr}");
        }
        for stderr in ["ValueError: bad", "cat: /data/a.csv: No such file or directory"] {
            assert_eq!(suggested_fix("code: .", None, stderr), "", "{stderr}");
        }
    }

    #[test]
    fn a_missing_program_gets_a_fix() {
        let spec = JobSpec::from_yaml("command: a\ncode: .").unwrap();
        for (program, expected_text) in
            [("python", "python3"), ("LR=3", "--env LR=3"), ("./a.sh", "--dry")]
        {
            let job =
                FailedJob { missing_program: Some(program), ..FailedJob::new(&spec, None, "") };
            assert!(job.find_hint().unwrap().fix.contains(expected_text), "{program}");
        }
    }

    #[test]
    fn hint_for_an_excluded_file_gives_the_yardignore_line_to_add() {
        let root = tempfile::tempdir().unwrap();
        for name in ["data/my set.csv", "data/a.csv", "src/lib/env/a.py", "uv.lock"] {
            std::fs::create_dir_all(root.path().join(name).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(name), "").unwrap();
        }
        let exclusion = |path: &str| Excluded { path: path.into(), ..Excluded::default() };
        let excluded = vec![exclusion("data/"), exclusion("src/lib/env/")];
        let upload = UploadRecord { root: root.path().into(), excluded, exceptions: Vec::new() };
        for (yaml, stderr, expected_text) in [
            ("", "FileNotFoundError: No such file: 'data/my set.csv'", "!/data/my set.csv "),
            ("", "cat: /var/s/1/code/./data/a.csv: No such file or directory", "!/data/a.csv "),
            ("workdir: src", "OSError: ../data/a.csv not found.", "!/data/a.csv "),
            ("", "ModuleNotFoundError: No module named 'lib.env'", "!/src/lib/env "),
            ("", "ModuleNotFoundError: No module named 'six'", "--python uv.lock"),
        ] {
            let actual_fix = suggested_fix(&format!("code: .\n{yaml}"), Some(&upload), stderr);
            assert!(actual_fix.contains(expected_text), "{stderr}: {actual_fix}");
        }
    }

    #[test]
    fn failures_on_anything_that_the_upload_omits_get_a_hint() {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().canonicalize().unwrap().join("p");
        for name in ["ckpt/old", "wandb/run", "app/pkg/_C.abi3.so", "../shared/a.yaml"] {
            std::fs::create_dir_all(root.join(name).parent().unwrap()).unwrap();
            std::fs::write(root.join(name), "").unwrap();
        }
        std::os::unix::fs::symlink("ckpt/old", root.join("best")).unwrap();
        let exclusion = |path: &str| Excluded { path: path.into(), ..Excluded::default() };
        let excluded = ["ckpt/", "wandb/", "app/pkg/_C.abi3.so"].map(exclusion).into();
        let upload = UploadRecord { root, excluded, exceptions: Vec::new() };
        let cases = [
            ("RuntimeError: Parent directory ckpt does not exist.", "mkdir -p ckpt"),
            ("sh: 1: cannot create ckpt/new: Directory nonexistent", "mkdir -p ckpt"),
            ("OSError: Cannot save file into a non-existent directory: 'ckpt'", "mkdir -p ckpt"),
            ("cat: best: No such file or directory", "!/ckpt/old "),
            ("cat: ../shared/a.yaml: No such file or directory", "--code"),
            ("ModuleNotFoundError: No module named 'pkg._C'", "!/app/pkg/_C.abi3.so "),
            ("ImportError: cannot import name '_C' from 'pkg' (a.py)", "!/app/pkg/_C.abi3.so "),
            ("ModuleNotFoundError: No module named 'wandb'", "--python"),
            ("git.exc.InvalidGitRepositoryError: /run/code", "$YARD_GIT_REVISION"),
            ("fatal: not a git repository\nTraceback\nError: '['git']' failed", "$YARD_GIT_"),
            ("fatal: not a git repository\nTraceback\nValueError: digits", ""),
            ("saved ckpt/new\nValueError: bad ckpt", ""),
            ("cat: typo: No such file", ""),
        ];
        let fixes = cases
            .map(|(stderr, part)| (stderr, part, suggested_fix("code: .", Some(&upload), stderr)));
        let is_wrong = |(_, part, fix): &&(_, &str, String)| {
            !fix.contains(part) || part.is_empty() != fix.is_empty()
        };
        let wrong: Vec<_> = fixes.iter().filter(is_wrong).collect();
        assert!(wrong.is_empty(), "{wrong:#?}");
    }
}
