//! Builds a job's spec from a job file, a script or a command, and from flags.
//!
//! The client validates the job before it sends anything, so that all problems of a job file are
//! reported together, with their source lines. It then sends the canonical form of the spec.
//! Reading and checking are separate steps, because dependencies are resolved between them.
//!
//! A value's *origin* is where messages say that it came from, such as a flag. A *parameter file*
//! has one *row* of parameters for each task of an array.

use crate::code::GeneratedFiles;
use crate::error::Error;
use crate::input;
use crate::local_time::WrittenTime;
use crate::submit_context::SubmitContext;
use flags::{apply_flags, split_name_and_value};
use in_place::InPlaceScript;
pub(crate) use in_place::shell_script_in;
use inherit::InheritedVariables;
use std::borrow::Cow;
use std::path::{Path, PathBuf};
use yard_common::decode;
use yard_common::diagnostic::{Diagnostic, render_problems};
use yard_common::image::{FileImage, Reference};
use yard_common::limits::JOB_FILE_BYTES_MAX;
use yard_common::spec::gang::Nodes;
use yard_common::spec::run::InheritEnv;
use yard_common::spec::time::{Direction, NotBefore, Time, format_rfc3339};
use yard_common::spec::tree::{Location, Origin};
use yard_common::spec::{Draft, JobSpec, Problems};
use yard_proto::v1;

mod advice;
mod attach;
mod changes;
mod flags;
mod in_place;
mod inherit;
mod rows;
mod script;
mod source;
mod terminal;
mod timeouts;

pub(crate) use attach::{ATTACHMENT_DIRECTORY, read_attachments};
pub(crate) use changes::change_fields;
pub(crate) use rows::IN_MEMORY_CODE;
pub use rows::ROWS_DIRECTORY;
pub use source::{JobFields, JobSource};

/// The origin that is shown for field values taken from the submitter's directory or environment.
const SUBMIT_CONTEXT_ORIGIN: &str = "where it is submitted";
/// The umask of a job that sets none.
const DEFAULT_UMASK: u32 = 0o022;
/// Variables that hold paths on the submitter's machine. A job with an image does not inherit them
/// through `inherit_env: all`.
const HOST_PATH_VARIABLES: [&str; 8] = [
    "PATH",
    "LD_LIBRARY_PATH",
    "LD_PRELOAD",
    "PYTHONPATH",
    "PYTHONHOME",
    "VIRTUAL_ENV",
    "CONDA_PREFIX",
    "CUDA_HOME",
];

/// A job that has been read, but not yet validated.
#[derive(Clone, Debug)]
pub struct UncheckedJob {
    draft: Draft,
    /// The content of the job file or script, for quoting its lines in errors.
    file_text: Option<String>,
    is_script: bool,
    file_name: String,
    context: SubmitContext,
    /// The directory of submission, if it is the job's working directory. Otherwise empty.
    submit_dir: String,
    /// Whether `code` was set on the command line. Its path is then relative to the current
    /// directory instead of the job file.
    is_code_from_command_line: bool,
    /// The files that `--rows-per-task` and `--attach` add to the upload.
    extra_files: rows::ExtraFiles,
    /// With `--pty`: the command that keeps the job running while the job's original command runs
    /// in an exec session.
    keepalive_command: Option<Vec<String>>,
    /// The values of `--secret VARIABLE`.
    secrets: Vec<v1::SubmittedSecret>,
}

/// A job that is ready to be sent.
#[derive(Clone, Debug)]
pub struct PreparedJob {
    /// The validated spec.
    pub spec: JobSpec,
    /// The spec as text, with all defaults filled in and the origin of each value. Values that look
    /// like secrets are masked.
    pub resolved: String,
    /// The name of the job file or script, for messages.
    pub file_name: String,
    /// The directory of submission, if it is the job's working directory. Otherwise empty.
    pub submit_dir: String,
    /// Warnings for the user.
    pub warnings: Vec<String>,
    /// The local directory that is uploaded as the job's code, if any.
    pub code: Option<PathBuf>,
    /// In-memory files that are added to the upload.
    pub generated: GeneratedFiles,
    /// With `--pty`: the program and arguments to run on the user's terminal. Otherwise empty.
    pub on_terminal: Vec<String>,
    /// The names of the variables that the client added to `env` and whose values are paths on the
    /// submitter's machine. The coordinator drops them if the job runs in its pool's default image.
    pub env_of_machine: Vec<String>,
    /// The job before validation, so that it can be checked again.
    pub unchecked: UncheckedJob,
    /// Whether the job sets its isolation class explicitly.
    has_explicit_isolation: bool,
    /// The submitted script, if it is part of the job's code.
    script: Option<InPlaceScript>,
}

impl PreparedJob {
    /// The canonical JSON that is sent to the coordinator.
    pub fn canonical_json(&self) -> String {
        let json = if self.has_explicit_isolation {
            self.spec.to_json_with_isolation()
        } else {
            self.spec.to_json()
        };
        timeouts::with_explicit_timeouts(json, &self.spec, &self.unchecked.draft)
    }

    /// The values of `--secret VARIABLE`, except for those that a later flag has overridden.
    pub(crate) fn submitted_secrets(&self) -> Vec<v1::SubmittedSecret> {
        let is_used = |secret: &&v1::SubmittedSecret| {
            self.spec.secrets.values().any(|used| used.secret.as_str() == secret.name)
        };
        self.unchecked.secrets.iter().filter(is_used).cloned().collect()
    }

    /// The workspace, if the job names one. Otherwise the coordinator uses the user's default.
    pub fn named_workspace(&self) -> Option<&str> {
        self.unchecked.draft.has("workspace").then(|| self.spec.workspace.as_str())
    }

    /// The same job in the workspace that the coordinator chose for it.
    ///
    /// # Errors
    /// If the name is invalid.
    pub fn in_workspace(&self, workspace: &str) -> Result<PreparedJob, Error> {
        let mut job = self.unchecked.clone();
        // The user's default workspace follows from their access roles.
        let origin = "your role";
        job.draft.set_text("workspace", workspace, origin);
        job.check()
    }
}

/// Reads a job from its files.
///
/// # Errors
/// If a file cannot be read, or the arguments are inconsistent.
pub fn read(source: &JobSource) -> Result<UncheckedJob, Error> {
    read_with(source, |path| input::read(path, JOB_FILE_BYTES_MAX))
}

/// Like [`read`], but calls `load` for the content of the job file and of the parameter file.
///
/// # Errors
/// If a file cannot be read, or the arguments are inconsistent.
pub fn read_with(
    source: &JobSource,
    load: impl Fn(&Path) -> Result<Vec<u8>, Error>,
) -> Result<UncheckedJob, Error> {
    let content = source.file.as_deref().map(&load).transpose()?;
    build_unchecked_job(source, content.as_deref(), load)?
        .attach(&source.attach)?
        .apply_submit_context(SubmitContext::of_process())
}

/// Formats a warning. The text normally begins with the value's origin, such as a flag. The origin
/// `--`, which the arguments after `--` have, is omitted because it would confuse the user.
fn format_warning(warning: &Diagnostic) -> String {
    if matches!(&warning.at.origin, Origin::Flag(flag) if &**flag == "--") {
        Diagnostic { at: Location::default(), ..warning.clone() }.to_string()
    } else {
        warning.to_string()
    }
}

/// Builds the job without direct file access. `content` is the content of the job file, and
/// `load_rows` reads the parameter file.
fn build_unchecked_job(
    source: &JobSource,
    content: Option<&[u8]>,
    load_rows: impl Fn(&Path) -> Result<Vec<u8>, Error>,
) -> Result<UncheckedJob, Error> {
    let file_name = source.file.as_ref().map(|path| path.display().to_string()).unwrap_or_default();
    let display_name = display_file_name(&file_name);
    // Convert the content to UTF-8. Bytes that are not text are passed on unchanged, so that the
    // parser reports the position of the first invalid one.
    let decoded = content.map(|bytes| match decode::to_text(bytes) {
        Ok(text) => Cow::Owned(text.into_owned().into_bytes()),
        Err(_) => Cow::Borrowed(bytes),
    });
    let content = decoded.as_deref();
    let is_script = content.is_some_and(|bytes| script::is_script(display_name, bytes));
    let mut draft = match content {
        None => Draft::empty(),
        Some(bytes) if is_script => {
            let mut draft = Draft::read_script(bytes, display_name);
            script::set_script_as_command(&mut draft, display_name, bytes)?;
            draft
        }
        Some(bytes) => Draft::read(bytes, display_name),
    };
    apply_flags(&mut draft, &source.fields)?;
    let secrets = flags::apply_secret_flags(&mut draft, &source.fields.secret)?;
    if !source.after.is_empty() {
        let selectors: Vec<&str> = source.after.iter().map(String::as_str).collect();
        draft.set_words("after.ok", &selectors, "--after");
    }
    if let Some(array) = &source.array {
        draft.set_array(array, "--array");
    }
    for setting in &source.set {
        let (path, value) = split_name_and_value(setting, "--set")?;
        draft.set(path, value, "--set");
    }
    if let Some(path) = parameter_file_path(source, &draft)? {
        draft.set_rows(&load_rows(&path)?, &path.display().to_string());
    }
    if source.rows_per_task.is_some() && !draft.has_path("array.each") {
        let message = format!("{} needs rows to group", rows::ROWS_PER_TASK_FLAG);
        return Err(Error::invalid(message, "add --each FILE"));
    }
    let row_files = source.rows_per_task.map(|count| rows::group_rows(&mut draft, count));
    // `words` is the part of the command line after `--`.
    let arguments: Vec<&str> = source.words.iter().map(String::as_str).collect();
    if !arguments.is_empty() {
        if content.is_some() {
            draft.set_words("args", &arguments, "--");
        } else {
            set_command(&mut draft, &arguments);
        }
    }
    let text = content.map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    let is_code_from_command_line = source.fields.code.is_some()
        || source.set.iter().any(|setting| setting.starts_with("code="));
    Ok(UncheckedJob {
        draft,
        file_text: text,
        is_script,
        file_name,
        context: SubmitContext::default(),
        submit_dir: String::new(),
        is_code_from_command_line,
        extra_files: row_files.unwrap_or_default(),
        keepalive_command: None,
        secrets,
    })
}

/// Sets `command` to the arguments, which are executed without a shell. As with `ssh`, a single
/// argument that contains white space is a shell command line instead.
fn set_command(draft: &mut Draft, arguments: &[&str]) {
    match arguments {
        [line] if line.contains(char::is_whitespace) => draft.set_text("command", line, "--"),
        arguments => draft.set_words("command", arguments, "--"),
    }
}

/// The path of the parameter file: the one from `--each`, or else the one in the job file, which is
/// relative to the job file.
fn parameter_file_path(source: &JobSource, draft: &Draft) -> Result<Option<PathBuf>, Error> {
    let is_stdin = |path: &Option<PathBuf>| path.as_deref() == Some(Path::new("-"));
    if is_stdin(&source.file) && is_stdin(&source.each) {
        let message = "the job and its parameters cannot both come from standard input";
        return Err(Error::invalid(message, "put one of them in a file"));
    }
    let path_in_job_file = || {
        let job_file_directory =
            source.file.as_deref().and_then(Path::parent).unwrap_or(Path::new(""));
        draft.parameter_file().map(|path| job_file_directory.join(path))
    };
    Ok(source.each.clone().or_else(path_in_job_file))
}

impl UncheckedJob {
    /// Applies the context of the submission: makes the job's relative paths absolute, converts a
    /// local `not_before` time to UTC, and records the directory in which the job starts.
    fn apply_submit_context(mut self, context: SubmitContext) -> Result<UncheckedJob, Error> {
        self.resolve_local_start_time()?;
        let is_inherited = |umask: &u32| *umask != DEFAULT_UMASK && !self.draft.has("umask");
        if let Some(umask) = context.umask.filter(is_inherited) {
            self.draft.set_text("umask", &format!("{umask:04o}"), SUBMIT_CONTEXT_ORIGIN);
        }
        // With `code`, `workdir` is relative to the root of the code, so it stays as it is.
        let path_fields = if self.draft.has("code") {
            &["checkpoint.dir", "logs.dir", "batch.output"][..]
        } else {
            &["workdir", "checkpoint.dir", "logs.dir", "batch.output"]
        };
        for field in path_fields {
            // Leave paths that begin with `~` or `$`, Windows paths and URLs to the validation,
            // which reports the invalid ones.
            let is_relative = |path: &&str| {
                let is_windows = path.starts_with('\\') || path.get(1..2) == Some(":");
                let is_url = path.contains("://");
                !path.is_empty() && !path.starts_with(['/', '~', '$']) && !is_windows && !is_url
            };
            if let Some(path) = self.draft.text(field).filter(is_relative) {
                let absolute_path = context.absolute_path(path)?;
                self.draft.set_text(field, &absolute_path, SUBMIT_CONTEXT_ORIGIN);
            }
        }
        let image = self.draft.text("image").or(self.draft.text("image.ref"));
        if let Some(Ok(Reference::File(file))) = image.map(str::parse)
            && !file.path.starts_with('/')
        {
            let path = context.absolute_path(&expand_tilde(&file.path))?;
            let reference = Reference::File(FileImage { path, ..file });
            self.draft.set_text("image.ref", &reference.to_string(), SUBMIT_CONTEXT_ORIGIN);
        }
        if self.draft.text("workdir").is_none() && !self.draft.has("code") {
            self.submit_dir = context.directory()?.to_string();
        }
        if self.extra_files.row_file_count > 0 && !self.draft.has("code") {
            self.use_row_files_as_code();
        }
        self.context = context;
        Ok(self)
    }

    /// Replaces a `not_before` in the user's time zone, which the cluster does not know, with a
    /// time in UTC. Leaves a malformed one to the validation, which reports its line.
    fn resolve_local_start_time(&mut self) -> Result<(), Error> {
        let needs_no_time_zone = |text: &&str| {
            matches!(Time::parse(text, Direction::Future), Ok(Time::At(_) | Time::After(_)))
        };
        let Some(text) = self.draft.text("not_before").filter(|text| !needs_no_time_zone(text))
        else {
            return Ok(());
        };
        let Ok(time) = WrittenTime::parse(text, Direction::Future) else { return Ok(()) };
        let to_error = |problem| Error::invalid(format!("not_before {text:?}: {problem}"), "");
        let resolved_text = match time.resolve().map_err(to_error)? {
            NotBefore::At(wall_ms) => format_rfc3339(wall_ms),
            NotBefore::After(delay) => format!("+{delay}"),
        };
        self.draft.set_text("not_before", &resolved_text, SUBMIT_CONTEXT_ORIGIN);
        Ok(())
    }

    /// Reads a shell script that the job's command refers to, if it exists on this machine.
    fn read_referenced_script(
        &self,
        spec: &JobSpec,
        code_root: Option<&Path>,
        path: &str,
    ) -> Option<String> {
        let workdir = spec.workdir.as_ref().map_or("", |workdir| workdir.as_str());
        let path = code_root.unwrap_or(Path::new(&self.submit_dir)).join(workdir).join(path);
        let bytes = path.is_file().then(|| input::read(&path, JOB_FILE_BYTES_MAX).ok())??;
        decode::to_text(&bytes).ok().map(Cow::into_owned)
    }

    /// The absolute path of the directory that is uploaded as the job's code. A relative path in a
    /// job file is relative to that file. Returns `None` if no local directory is uploaded.
    fn code_root(&self, spec: &JobSpec) -> Result<Option<PathBuf>, Error> {
        let path = spec.code.as_ref().map(|path| path.as_str());
        let Some(path) = path.filter(|path| *path != IN_MEMORY_CODE) else { return Ok(None) };
        if let Cow::Owned(path) = expand_tilde(path) {
            return Ok(Some(path.into()));
        }
        let job_file_directory =
            Path::new(&self.file_name).parent().filter(|_| !self.is_code_from_command_line);
        let path = job_file_directory.unwrap_or(Path::new("")).join(path);
        self.context.absolute_path(&path.to_string_lossy()).map(|path| Some(path.into()))
    }

    /// The names and values of the variables to add to the job's `env`: inherited variables, active
    /// Python environments, and a `PYTHONPATH` with the directory of a Python script. Variables
    /// that the job sets itself are omitted.
    fn extra_variables(
        &self,
        spec: &JobSpec,
        code_root: Option<&Path>,
        inherited: &InheritedVariables,
        has_image: bool,
    ) -> Vec<(String, String)> {
        let is_set_by_job =
            |name: &str| spec.env.keys().chain(spec.secrets.keys()).any(|key| key.as_str() == name);
        let inherited_value = |wanted_name: &str| {
            let variable = inherited.variables.iter().find(|(name, _)| name == wanted_name);
            variable.map(|(_, value)| value.as_str())
        };
        let mut variables = inherited.variables.clone();
        if has_image {
            // Paths on the submitter's machine would hide the programs of the image, so drop the
            // variables that hold such paths, unless the job's `inherit_env` lists them by name.
            let is_explicit_list = spec.inherit_env != InheritEnv::All;
            variables.retain(|(name, _)| {
                is_explicit_list || !HOST_PATH_VARIABLES.contains(&name.as_str())
            });
        } else if !is_set_by_job("PATH")
            && inherited_value("PATH").is_none()
            // The submitter's virtual environment would hide the job's conda environment.
            && !spec.env.iter().any(|(name, value)| {
                name.as_str() == "CONDA_PREFIX" && !value.as_str().is_empty()
            })
        {
            let environments = self.context.python_envs.iter();
            variables.extend(environments.map(|(name, path)| ((*name).to_string(), path.clone())));
        }
        let script_directory = Path::new(&self.file_name).parent().and_then(Path::to_str);
        if let Some(script_directory) = script_directory.filter(|_| self.is_script)
            && self.file_name.ends_with(".py")
            && let Ok(script_directory) = self.context.absolute_path(script_directory)
            && let Some(module_path) = self.module_search_path(code_root, script_directory)
        {
            let path = match inherited_value("PYTHONPATH").filter(|path| !path.is_empty()) {
                Some(inherited_path) => format!("{module_path}:{inherited_path}"),
                None => module_path,
            };
            variables.push(("PYTHONPATH".into(), path));
        }
        variables.retain(|(name, _)| !is_set_by_job(name));
        variables
    }

    /// The `PYTHONPATH` entry for the modules next to a script. Returns `None` if the ranks start
    /// in the script's directory, or if that directory is outside the uploaded code.
    fn module_search_path(
        &self,
        code_root: Option<&Path>,
        script_directory: String,
    ) -> Option<String> {
        match code_root {
            None => Some(script_directory)
                .filter(|script_directory| *script_directory != self.submit_dir),
            // The ranks start in the uploaded code, so the entry is relative to its root.
            Some(code_root) => {
                let relative_path =
                    Path::new(&script_directory).strip_prefix(code_root).ok()?.to_str()?;
                (!relative_path.is_empty()).then(|| relative_path.to_string())
            }
        }
    }

    /// Validates the job, and prepares it for sending.
    ///
    /// # Errors
    /// If the job is invalid; the error lists every problem.
    pub fn check(&self) -> Result<PreparedJob, Error> {
        let mut draft = self.draft.clone();
        let mut spec = match self.validate_draft(&draft) {
            // As with `sbatch`, a script runs on the first node and starts the rest of its gang
            // itself. A single-node job needs no launcher for that.
            Ok(spec) if self.is_script && spec.nodes != Nodes::ONE && !draft.has("launch") => {
                draft.set("launch", "custom", "script");
                self.validate_draft(&draft)?
            }
            result => result?,
        };
        if implies_checkpoint(&spec) && !draft.has("checkpoint") {
            draft.set("checkpoint", "true", "auto_resume");
            spec = self.validate_draft(&draft)?;
        }
        let inherited = inherit::select_variables(&spec.inherit_env, &self.context.variables);
        let code_root = self.code_root(&spec)?;
        // Lint before the inherited variables are added: the user did not write them.
        let draft_warnings = self
            .without_expansions_in_own_values(&draft, &spec)
            .lint(&|path| self.read_referenced_script(&spec, code_root.as_deref(), path))
            .map_err(|problems| self.invalid_job_error(&problems))?;
        let extra_variables =
            |has_image| self.extra_variables(&spec, code_root.as_deref(), &inherited, has_image);
        // Even a job without an image may run in its pool's default image. So also find the
        // variables that the coordinator must drop in that case.
        let assume_image = true;
        let variables_with_image = extra_variables(assume_image);
        let variables = extra_variables(spec.container_image().is_some());
        let host_only_variable_names = variables
            .iter()
            .map(|(name, _)| name.clone())
            .filter(|name| !variables_with_image.iter().any(|(other_name, _)| other_name == name))
            .collect();
        let has_inherit_env = spec.inherit_env != InheritEnv::NONE;
        if has_inherit_env || !variables.is_empty() {
            for (name, value) in variables {
                draft.set_text(&format!("env.{name}"), &value, SUBMIT_CONTEXT_ORIGIN);
            }
            if has_inherit_env {
                draft.set_words("inherit_env", &[], SUBMIT_CONTEXT_ORIGIN);
            }
            spec = self.validate_draft(&draft)?;
        }
        let script = InPlaceScript::find(self, &spec, code_root.as_deref());
        let command_warnings = advice::command_warnings(&spec, self.is_script && script.is_none())?;
        if let Some(script) = &script {
            script.set_command(&mut draft);
            spec = self.validate_draft(&draft)?;
        }
        self.check_indices_have_rows(&spec)?;
        let original_command = self.swap_in_keepalive_command(&mut draft, &spec)?;
        if !original_command.is_empty() {
            spec = self.validate_draft(&draft)?;
        }
        let warnings = draft_warnings.iter().map(format_warning);
        Ok(PreparedJob {
            resolved: draft.resolved_yaml(&spec.with_confidential_hidden()),
            spec,
            file_name: self.file_name.clone(),
            submit_dir: self.submit_dir.clone(),
            code: code_root,
            generated: self.extra_files.files.clone(),
            on_terminal: original_command,
            env_of_machine: host_only_variable_names,
            warnings: warnings.chain(inherited.warning).chain(command_warnings).collect(),
            unchecked: self.clone(),
            has_explicit_isolation: draft.has_explicit_isolation(),
            script,
        })
    }

    /// A copy of `draft` for the lints. A value in `env` that equals the submitter's own variable
    /// is a real value, as an inherited one is, so nothing in it is meant to be expanded.
    fn without_expansions_in_own_values(&self, draft: &Draft, spec: &JobSpec) -> Draft {
        let mut draft = draft.clone();
        for (name, value) in &self.context.variables {
            if spec.env.iter().any(|(key, text)| key.as_str() == name && text.as_str() == value) {
                let plain_value = value.replace(['$', '~'], "_");
                draft.set_text(&format!("env.{name}"), &plain_value, SUBMIT_CONTEXT_ORIGIN);
            }
        }
        draft
    }

    /// The selectors of the jobs that this job depends on, for the caller to resolve in place.
    pub(crate) fn dependency_selectors_mut(&mut self) -> Vec<&mut String> {
        self.draft.dependency_selectors_mut()
    }

    /// Notes on how the files were interpreted.
    pub fn notes(&self) -> impl Iterator<Item = &String> {
        // With `--rows-per-task`, tasks have no parameters, so omit the note that names the
        // parameter of a single-column file.
        let notes = if self.extra_files.row_file_count == 0 {
            self.draft.notes()
        } else {
            self.draft.notes_without_single_column_note()
        };
        notes.iter().chain(&self.extra_files.note)
    }

    fn validate_draft(&self, draft: &Draft) -> Result<JobSpec, Error> {
        draft.validate().map_err(|problems| self.invalid_job_error(&problems))
    }

    fn invalid_job_error(&self, problems: &Problems) -> Error {
        invalid_job_error(problems, display_file_name(&self.file_name), self.file_text.as_deref())
    }
}

/// Whether a job asks to be resumed, and runs in its own copy of the user's code. A scoring job
/// records its progress itself.
fn implies_checkpoint(spec: &JobSpec) -> bool {
    spec.auto_resume == Some(true)
        && spec.code.as_ref().is_some_and(|code| code.as_str() != IN_MEMORY_CODE)
        && spec.workdir.as_ref().is_none_or(|workdir| !workdir.as_str().starts_with('/'))
        && spec.batch.is_none()
}

/// Replaces a leading `~` with the user's home directory. The result is owned only in that case.
fn expand_tilde(path: &str) -> Cow<'_, str> {
    match path.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/')) {
        Some(rest) => Cow::Owned(std::env::var("HOME").unwrap_or_default() + rest),
        None => Cow::Borrowed(path),
    }
}

/// The file name for messages, or `None` for standard input and for a job without a file.
fn display_file_name(file: &str) -> Option<&str> {
    (!file.is_empty() && file != "-").then_some(file)
}

/// The error that lists all problems of a job, with their source lines.
fn invalid_job_error(parser_problems: &Problems, file: Option<&str>, text: Option<&str>) -> Error {
    let omitted_count = parser_problems.omitted_count();
    let count = parser_problems.list().len() + omitted_count;
    let noun = if count == 1 { "problem" } else { "problems" };
    let problems = parser_problems.list().to_vec();
    let list = render_problems(&problems, omitted_count, file, text);
    let fix = "correct the job and try again (nothing was submitted)";
    let error = Error::invalid(format!("{count} {noun} in the job\n\n{list}"), fix);
    Error { problems, ..error.with_cli_hint("`yard schema` lists all fields") }
}

#[cfg(test)]
mod tests;
