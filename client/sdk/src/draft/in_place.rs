//! Runs a submitted script that is part of the job's code from its uploaded file, so that it finds
//! the files next to it.

use super::{PreparedJob, UncheckedJob, display_file_name};
use crate::code::GeneratedFiles;
use crate::input;
use std::borrow::Cow;
use std::path::{Path, PathBuf};
use yard_common::limits::JOB_FILE_BYTES_MAX;
use yard_common::spec::interpreter::{Interpreter, ShellOutline, normalize_script};
use yard_common::spec::run::{Command, DEFAULT_SHELL};
use yard_common::spec::search::Pass;
use yard_common::spec::{Draft, JobSpec, split_shell_words};
use yard_present::text::shell_quote;

/// The text before and after the path of a shell script, at the start of the command that runs it.
const SHELL_COMMAND_START: [&str; 2] = ["if [ -f \"$YARD_CODE_DIR\"/", " ]; then "];
/// A job has these variables only if its command mentions one of them.
const SHARED_TEMP_VARIABLES: [&str; 2] = ["YARD_SHARED_TEMP", "AZ_BATCHAI_SHARED_JOB_TEMP"];

/// A script that runs from the job's copy of its code.
#[derive(Clone, Debug)]
pub(super) struct InPlaceScript {
    /// The job with the script's text as its command.
    written_spec: JobSpec,
    /// The path by which the script runs, relative to the code. It may be a symlink to `file`.
    path: String,
    file: PathBuf,
    /// The content of `file` in the upload.
    text: String,
    is_shell_script: bool,
}

impl InPlaceScript {
    /// `None` unless the command of `spec` is a script in `code_root`.
    pub(super) fn find(
        job: &UncheckedJob,
        spec: &JobSpec,
        code_root: Option<&Path>,
    ) -> Option<InPlaceScript> {
        let file_text = job.file_text.as_deref().filter(|_| job.is_script)?;
        let Some(Command::Shell(command)) = &spec.command else { return None };
        let shell = spec.shell_command();
        // Flags may have replaced the command or its interpreter.
        if command.as_str() != normalize_script(file_text) || !matches!(*shell.last()?, "-c" | "-e")
        {
            return None;
        }
        let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.into());
        let root = resolve(code_root?);
        let local_path = job.context.absolute_path(display_file_name(&job.file_name)?).ok()?;
        let local_path = Path::new(&local_path);
        let file = resolve(local_path).strip_prefix(&root).ok()?.to_path_buf();
        let path = resolve(local_path.parent()?).join(local_path.file_name()?);
        let path = path.strip_prefix(&root).unwrap_or(&file).to_str()?.to_string();
        let is_posix_shell = |it: &Interpreter| it.is_shell() && it.name() != "fish";
        let is_shell_script =
            shell.iter().any(|it| Interpreter::of(it).is_some_and(is_posix_shell));
        if path.contains("${") || is_shell_script && would_lose_arguments(spec, command.as_str()) {
            return None;
        }
        // A shell cannot read the line breaks of Windows.
        let text = if is_shell_script { command.as_str() } else { file_text }.to_string();
        Some(InPlaceScript { written_spec: spec.clone(), path, file, text, is_shell_script })
    }

    /// Makes the job run the uploaded file.
    pub(super) fn set_command(&self, draft: &mut Draft) {
        let origin = "script";
        let mut interpreter = self.written_spec.shell_command();
        interpreter.pop();
        let quoted_path = shell_quote(&self.path);
        let path = format!("\"$YARD_CODE_DIR\"/{quoted_path}");
        let words: Vec<String> = interpreter.iter().copied().map(shell_quote).collect();
        let exec = format!("exec {} {path} \"$@\"", words.join(" "));
        if !self.is_shell_script {
            draft.set_words("shell", &DEFAULT_SHELL, origin);
            let mention = SHARED_TEMP_VARIABLES.iter().find(|name| self.text.contains(**name));
            // The arguments of a Python script may have placeholders, which need a list.
            if let Some(name) = mention.filter(|_| !self.path.ends_with(".py")) {
                return draft.set_text("command", &format!(": ${{{name}-}}; {exec}"), origin);
            }
            let path = format!("${{YARD_CODE_DIR}}/{}", self.path);
            return draft.set_words("command", &[&interpreter[..], &[&path]].concat(), origin);
        }
        let start = if self.written_spec.stops_at_failure(&self.text) {
            // Only the job's own shell stops at a failure, and reports its line.
            format!("BASH_ARGV0={path}; . {path}; exit")
        } else {
            exec
        };
        // The text follows, because the cluster searches it for traps, variables and MPI options.
        // It runs only if a retry has uploaded code without the file.
        let [before, after] = SHELL_COMMAND_START;
        let command = format!("{before}{quoted_path}{after}{start}; fi\n{}", self.text);
        draft.set_text("command", &command, origin);
    }
}

/// The path and the content to upload for a job's shell script, if other code in `root` has it.
pub(crate) fn shell_script_in(root: &Path, spec: &JobSpec) -> Option<(PathBuf, Vec<u8>)> {
    let Some(Command::Shell(command)) = &spec.command else { return None };
    let [before, after] = SHELL_COMMAND_START;
    let (quoted_path, _) = command.as_str().strip_prefix(before)?.split_once(after)?;
    let file = root.join(split_shell_words(quoted_path)?.pop()?).canonicalize().ok()?;
    let text = input::decode_text(&input::read(&file, JOB_FILE_BYTES_MAX).ok()?, "").ok()?;
    let path = file.strip_prefix(root.canonicalize().ok()?).ok()?;
    Some((path.into(), normalize_script(&text).as_bytes().into()))
}

/// Whether the job has arguments that the script does not read. As a command, a single line gets
/// them at its end, and the coordinator refuses several lines.
fn would_lose_arguments(spec: &JobSpec, text: &str) -> bool {
    let has_arguments = spec.search.as_ref().is_some_and(|search| search.pass != Pass::Env)
        || (spec.checkpoint.iter())
            .any(|it| it.resume_flag.is_some() || !it.resume_args.is_empty())
        || !spec.args.is_empty() && !text.trim().contains('\n');
    has_arguments && !ShellOutline::of(text).uses_arguments
}

impl PreparedJob {
    /// The job with the command that its user wrote, for the checks that read that command.
    pub(crate) fn as_written(&self) -> Cow<'_, PreparedJob> {
        let Some(script) = &self.script else { return Cow::Borrowed(self) };
        Cow::Owned(PreparedJob { spec: script.written_spec.clone(), ..self.clone() })
    }

    /// The generated files and the script, which is uploaded even if an ignore file matches it.
    pub(crate) fn files_from_memory(&self) -> Cow<'_, GeneratedFiles> {
        let mut files = Cow::Borrowed(&self.generated);
        if let Some(script) = &self.script {
            files.to_mut().insert(script.file.clone(), script.text.clone().into());
        }
        files
    }
}
