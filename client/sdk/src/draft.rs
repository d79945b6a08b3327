//! From files, scripts, commands and flags to the text of one job.
//!
//! Everything is checked here first, so that a bad job file gets every problem at once, with its
//! lines, and nothing is sent. What is sent is the canonical form. What a cluster can do, only the
//! cluster knows: so a job is read once, and may be checked twice.

use crate::code::GeneratedFiles;
use crate::error::Error;
use crate::input;
use crate::submit_context::SubmitContext;
use flags::{apply_flags, split};
use inherit::Inherited;
use std::borrow::Cow;
use std::path::{Path, PathBuf};
use yard_common::decode;
use yard_common::image::{Local, Reference};
use yard_common::limits::JOB_FILE_BYTES_MAX;
use yard_common::spec::gang::Nodes;
use yard_common::spec::placeholder::PARAM_PREFIX;
use yard_common::spec::run::InheritEnv;
use yard_common::spec::{Draft, Feature, Features, JobSpec, Problems};
use yard_present::problems;

mod advice;
mod attach;
mod flags;
mod inherit;
mod rows;
mod script;
mod source;
mod terminal;

pub use rows::ROWS_DIRECTORY;
pub use source::{JobFields, JobSource};

/// What sets the fields that a job takes along from where it is submitted.
const HERE: &str = "where it is submitted";
/// Variables that a job in an image inherits only by their names.
const OF_MACHINE: [&str; 8] = [
    "PATH",
    "LD_LIBRARY_PATH",
    "LD_PRELOAD",
    "PYTHONPATH",
    "PYTHONHOME",
    "VIRTUAL_ENV",
    "CONDA_PREFIX",
    "CUDA_HOME",
];

/// A job that was read, and not checked yet.
#[derive(Clone, Debug)]
pub struct UncheckedJob {
    draft: Draft,
    /// What was read of the file.
    text: Option<String>,
    is_script: bool,
    file_name: String,
    context: SubmitContext,
    /// The directory of submission, if the job starts there.
    submit_dir: String,
    /// Whether the command line says which files travel with it, and not the job file.
    is_code_from_here: bool,
    /// The rows of `--rows-per-task`.
    grouped: rows::Grouped,
    /// With `--pty`: the command that the job runs while its own runs on the terminal.
    holder: Option<Vec<String>>,
}

/// A job that is ready to be sent.
#[derive(Clone, Debug)]
pub struct PreparedJob {
    /// The job.
    pub spec: JobSpec,
    /// The same with every default, and where each value came from.
    pub resolved: String,
    /// The name of the file, for messages.
    pub file_name: String,
    /// The directory of submission, if the job starts there.
    pub submit_dir: String,
    /// What the user should know.
    pub warnings: Vec<String>,
    /// The directory whose files travel with it; none: none do.
    pub code: Option<PathBuf>,
    /// Files that are added to its upload.
    pub generated: GeneratedFiles,
    /// With `--pty`: the program that runs on the terminal.
    pub on_terminal: Vec<String>,
    /// Variables that it has got here, and would not have with an image.
    pub env_of_machine: Vec<String>,
    /// What it was made of.
    pub unchecked: UncheckedJob,
    /// Whether it says which isolation it wants.
    names_isolation: bool,
}

impl PreparedJob {
    /// The job as it is sent.
    pub fn text(&self) -> String {
        if self.names_isolation { self.spec.to_json_with_class() } else { self.spec.to_json() }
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
        job.draft.set_text("workspace", workspace, "your role");
        job.check(&Features::all())
    }
}

/// Reads a job from its files.
///
/// # Errors
/// If a file cannot be read, or the arguments are inconsistent.
pub fn read(source: &JobSource) -> Result<UncheckedJob, Error> {
    read_with(source, |path| input::read(path, JOB_FILE_BYTES_MAX))
}

/// Reads a job; `load` returns the content of its job file and of its file of parameters.
///
/// # Errors
/// If a file cannot be read, or the arguments are inconsistent.
pub fn read_with(
    source: &JobSource,
    load: impl Fn(&Path) -> Result<Vec<u8>, Error>,
) -> Result<UncheckedJob, Error> {
    let content = source.file.as_deref().map(&load).transpose()?;
    assemble(source, content.as_deref(), load)?
        .attach(&source.attach)?
        .within(SubmitContext::here())
}

/// The part without files: `content` is that of the job file; `rows` reads a file of parameters.
fn assemble(
    source: &JobSource,
    content: Option<&[u8]>,
    rows: impl Fn(&Path) -> Result<Vec<u8>, Error>,
) -> Result<UncheckedJob, Error> {
    let file_name = source.file.as_ref().map(|path| path.display().to_string()).unwrap_or_default();
    let name = name_of(&file_name);
    // From here on it is UTF-8. What is no text stays as it is, and is refused with its place.
    let decoded = content.map(|bytes| match decode::text(bytes) {
        Ok(text) => Cow::Owned(text.into_owned().into_bytes()),
        Err(_) => Cow::Borrowed(bytes),
    });
    let content = decoded.as_deref();
    let is_script = content.is_some_and(|bytes| script::is_script(name, bytes));
    let mut draft = match content {
        None => Draft::empty(),
        Some(bytes) if is_script => {
            let mut draft = Draft::read_script(bytes, name);
            script::add_script(&mut draft, name, bytes)?;
            draft
        }
        Some(bytes) => Draft::read(bytes, name),
    };
    apply_flags(&mut draft, &source.fields)?;
    if !source.after.is_empty() {
        let jobs: Vec<&str> = source.after.iter().map(String::as_str).collect();
        draft.set_words("after.ok", &jobs, "--after");
    }
    if let Some(array) = &source.array {
        draft.set_array(array, "--array");
    }
    for assignment in &source.set {
        let (path, value) = split(assignment, "--set")?;
        draft.set(path, value, "--set");
    }
    if let Some(path) = rows_of(source, &draft)? {
        draft.set_rows(&rows(&path)?, &path.display().to_string());
    }
    if source.rows_per_task.is_some() && !draft.has_path("array.each") {
        let message = format!("{} needs rows to group", rows::FLAG);
        return Err(Error::invalid(message, "add --each FILE"));
    }
    let grouped = source.rows_per_task.map(|count| rows::group(&mut draft, count));
    let words: Vec<&str> = source.words.iter().map(String::as_str).collect();
    match (content.is_some(), words.is_empty()) {
        (_, true) => {}
        (true, false) => draft.set_words("args", &words, "--"),
        (false, false) => set_command(&mut draft, &words),
    }
    let text = content.map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    let (context, submit_dir) = Default::default();
    let is_code_from_here =
        source.fields.code.is_some() || source.set.iter().any(|set| set.starts_with("code="));
    let grouped = grouped.unwrap_or_default();
    let holder = None;
    Ok(UncheckedJob {
        draft,
        text,
        is_script,
        file_name,
        context,
        submit_dir,
        is_code_from_here,
        grouped,
        holder,
    })
}

/// Words are executed as they are. One word alone with space in it is a line that was quoted as a
/// whole, for the shell, as ssh takes it.
fn set_command(draft: &mut Draft, words: &[&str]) {
    match words {
        [line] if line.contains(char::is_whitespace) => draft.set_text("command", line, "--"),
        words => draft.set_words("command", words, "--"),
    }
}

/// The file of parameters: that of the flag, else the one that the job names, which is relative to
/// the job file.
fn rows_of(source: &JobSource, draft: &Draft) -> Result<Option<PathBuf>, Error> {
    let standard = |path: &Option<PathBuf>| path.as_deref() == Some(Path::new("-"));
    if standard(&source.file) && standard(&source.each) {
        let message = "the job and its parameters cannot both come from standard input";
        return Err(Error::invalid(message, "put one of them in a file"));
    }
    let named = || {
        let beside = source.file.as_deref().and_then(Path::parent).unwrap_or(Path::new(""));
        draft.each_file().map(|path| beside.join(path))
    };
    Ok(source.each.clone().or_else(named))
}

impl UncheckedJob {
    /// Takes along what counts from where it is submitted.
    fn within(mut self, context: SubmitContext) -> Result<UncheckedJob, Error> {
        // A root that the job names itself: what is relative is below it.
        let fields = if self.draft.has("code") {
            &["checkpoint.dir", "logs.dir", "batch.output"][..]
        } else {
            &["workdir", "checkpoint.dir", "logs.dir", "batch.output"]
        };
        for field in fields {
            // What begins otherwise may be no path at all, or none of this system, which its check
            // says.
            let is_relative = |path: &&str| {
                let is_windows = path.starts_with('\\') || path.get(1..2) == Some(":");
                !path.is_empty() && !path.starts_with(['/', '~', '$']) && !is_windows
            };
            if let Some(path) = self.draft.text(field).filter(is_relative) {
                let whole = context.absolute(path)?;
                self.draft.set_text(field, &whole, HERE);
            }
        }
        let named = self.draft.text("image").or(self.draft.text("image.ref"));
        if let Some(Ok(Reference::File(file))) = named.map(str::parse)
            && !file.path.starts_with('/')
        {
            let path = context.absolute(&with_home(&file.path))?;
            let whole = Reference::File(Local { path, ..file });
            self.draft.set_text("image.ref", &whole.to_string(), HERE);
        }
        if self.draft.text("workdir").is_none() && !self.draft.has("code") {
            self.submit_dir = context.directory()?.to_string();
        }
        if self.grouped.tasks > 0 && !self.draft.has("code") {
            self.upload_rows_alone();
        }
        self.context = context;
        Ok(self)
    }

    /// The text of a shell script that a command names, if this machine has it.
    fn script(&self, spec: &JobSpec, code: Option<&Path>, path: &str) -> Option<String> {
        let workdir = spec.workdir.as_ref().map_or("", |workdir| workdir.as_str());
        let path = code.unwrap_or(Path::new(&self.submit_dir)).join(workdir).join(path);
        let bytes = path.is_file().then(|| input::read(&path, JOB_FILE_BYTES_MAX).ok())??;
        decode::text(&bytes).ok().map(Cow::into_owned)
    }

    /// The directory whose files travel with a job: a path of a job file counts from that file.
    fn code(&self, spec: &JobSpec) -> Result<Option<PathBuf>, Error> {
        let path = spec.code.as_ref().map(|path| path.as_str());
        let Some(path) = path.filter(|path| *path != ROWS_DIRECTORY) else { return Ok(None) };
        if let Cow::Owned(path) = with_home(path) {
            return Ok(Some(path.into()));
        }
        let beside = Path::new(&self.file_name).parent().filter(|_| !self.is_code_from_here);
        let path = beside.unwrap_or(Path::new("")).join(path);
        self.context.absolute(&path.to_string_lossy()).map(|path| Some(path.into()))
    }

    /// What runs a script of Python that travels with others: where it lies among them, since
    /// many look for files beside themselves.
    fn in_place(&self, spec: &JobSpec, code: Option<&Path>) -> Option<Vec<String>> {
        if !self.is_script || !self.file_name.ends_with(".py") {
            return None;
        }
        let path = self.context.absolute(&self.file_name).ok()?;
        let below = Path::new(&path).strip_prefix(code?).ok()?.to_str()?;
        let (_, interpreter) = spec.shell.split_last()?;
        let words = interpreter.iter().map(|word| word.as_str().to_string());
        let script = format!("${{YARD_CODE_DIR}}/{below}");
        (!below.contains("${")).then(|| words.chain([script]).collect())
    }

    /// Variables that a job gets unless it sets them itself: what it inherits, active virtual
    /// environments, and where a script of Python finds the modules that lie beside it.
    fn variables(
        &self,
        spec: &JobSpec,
        code: Option<&Path>,
        inherited: &Inherited,
        in_image: bool,
    ) -> Vec<(String, String)> {
        let own =
            |name: &str| spec.env.keys().chain(spec.secrets.keys()).any(|key| key.as_str() == name);
        let value = |wanted: &str| {
            let found = inherited.variables.iter().find(|(name, _)| name == wanted);
            found.map(|(_, value)| value.as_str())
        };
        let mut variables = inherited.variables.clone();
        if in_image {
            // They lead to programs of this machine, and would hide those of the image.
            let is_named = spec.inherit_env != InheritEnv::All;
            variables.retain(|(name, _)| is_named || !OF_MACHINE.contains(&name.as_str()));
        } else if !own("PATH") && value("PATH").is_none() {
            let active = self.context.environments.iter();
            variables.extend(active.map(|(name, path)| ((*name).to_string(), path.clone())));
        }
        let folder = Path::new(&self.file_name).parent().and_then(Path::to_str);
        if let Some(folder) = folder.filter(|_| self.is_script)
            && self.file_name.ends_with(".py")
            && let Ok(folder) = self.context.absolute(folder)
            && let Some(folder) = self.modules(code, folder)
        {
            let others = value("PYTHONPATH").filter(|others| !others.is_empty());
            let path = others.map_or(folder.clone(), |others| format!("{folder}:{others}"));
            variables.push(("PYTHONPATH".into(), path));
        }
        variables.retain(|(name, _)| !own(name));
        variables
    }

    /// Where the modules beside a script are, unless its ranks start there.
    fn modules(&self, code: Option<&Path>, folder: String) -> Option<String> {
        match code {
            None => Some(folder).filter(|folder| *folder != self.submit_dir),
            // It travels, and is found from where ranks start.
            Some(code) => {
                let below = Path::new(&folder).strip_prefix(code).ok()?.to_str()?;
                (!below.is_empty()).then(|| below.to_string())
            }
        }
    }

    /// Checks it for a cluster that has these features.
    ///
    /// # Errors
    /// If the job is invalid; the error lists every problem.
    pub fn check(&self, features: &Features) -> Result<PreparedJob, Error> {
        // What a job inherits is sent as its own, which every cluster takes.
        let features = &features.with(Feature::InheritEnv);
        let mut draft = self.draft.clone();
        let mut spec = match self.validated(&draft, features) {
            // A script starts the rest of its gang itself, as people who come from sbatch expect.
            // On one machine that is what happens anyway.
            Ok(spec) if self.is_script && spec.nodes != Nodes::ONE && !draft.has("launch") => {
                draft.set("launch", "custom", "script");
                self.validated(&draft, features)?
            }
            other => other?,
        };
        let inherited = inherit::inherited(&spec.inherit_env, &self.context.variables);
        let code = self.code(&spec)?;
        if let Some(words) = self.in_place(&spec, code.as_deref()) {
            draft.set_words("shell", &["/bin/bash", "-c"], "script");
            draft.set_words(
                "command",
                &words.iter().map(String::as_str).collect::<Vec<_>>(),
                "script",
            );
            spec = self.validated(&draft, features)?;
        }
        let variables = |in_image| self.variables(&spec, code.as_deref(), &inherited, in_image);
        // Its pool may have one.
        let in_image = variables(true);
        let variables = variables(spec.container().is_some());
        let of_machine = variables.iter().map(|(name, _)| name.clone());
        let env_of_machine =
            of_machine.filter(|name| !in_image.iter().any(|it| it.0 == *name)).collect();
        let inherits = spec.inherit_env != InheritEnv::NONE;
        if inherits || !variables.is_empty() {
            for (name, value) in variables {
                draft.set_text(&format!("env.{name}"), &value, HERE);
            }
            if inherits {
                draft.set_words("inherit_env", &[], HERE);
            }
            spec = self.validated(&draft, features)?;
        }
        let advice = advice::advice(&spec, self.is_script)?;
        self.check_groups(&spec)?;
        let found = draft.warnings_with(&|path| self.script(&spec, code.as_deref(), path));
        let on_terminal = self.swap_command(&mut draft, &spec)?;
        if !on_terminal.is_empty() {
            spec = self.validated(&draft, features)?;
        }
        let warnings = found.iter().map(ToString::to_string);
        // The `--` before a command is its origin, but not a flag worth naming.
        let warnings = warnings.map(|text| text.trim_start_matches("--: ").to_string());
        Ok(PreparedJob {
            resolved: draft.print_resolved(&spec),
            spec,
            file_name: self.file_name.clone(),
            submit_dir: self.submit_dir.clone(),
            code,
            generated: self.grouped.files.clone(),
            on_terminal,
            env_of_machine,
            warnings: warnings.chain(inherited.warning).chain(advice).collect(),
            unchecked: self.clone(),
            names_isolation: draft.names_isolation(),
        })
    }

    /// See [`Draft::jobs_before`].
    pub(crate) fn jobs_before(&mut self) -> Vec<&mut String> {
        self.draft.jobs_before()
    }

    /// Notes on how the files were interpreted.
    pub fn notes(&self) -> impl Iterator<Item = &String> {
        // With groups, no task has a parameter.
        let applies = |note: &&String| self.grouped.tasks == 0 || !note.contains(PARAM_PREFIX);
        self.draft.notes().iter().filter(applies).chain(&self.grouped.note)
    }

    fn validated(&self, draft: &Draft, features: &Features) -> Result<JobSpec, Error> {
        let file = name_of(&self.file_name);
        draft.validate(features).map_err(|found| invalid_job(&found, file, self.text.as_deref()))
    }
}

/// A path with the user's home in place of a `~` at its beginning.
fn with_home(path: &str) -> Cow<'_, str> {
    match path.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/')) {
        Some(rest) => Cow::Owned(std::env::var("HOME").unwrap_or_default() + rest),
        None => Cow::Borrowed(path),
    }
}

/// The name of a file in messages; standard input has none.
fn name_of(file: &str) -> Option<&str> {
    (!file.is_empty() && file != "-").then_some(file)
}

/// All problems, with their lines.
fn invalid_job(found: &Problems, file: Option<&str>, text: Option<&str>) -> Error {
    let count = found.list().len() + found.left_out();
    let noun = if count == 1 { "problem" } else { "problems" };
    let problems = problems::from_parser(found);
    let list = problems::render(&problems, file, text);
    let more = match found.left_out() {
        0 => String::new(),
        left => format!("\nand {left} more, not shown\n"),
    };
    let fix =
        "correct the job and try again (nothing was submitted); `yard schema` lists all fields";
    Error { problems, ..Error::invalid(format!("{count} {noun} in the job\n\n{list}{more}"), fix) }
}

#[cfg(test)]
mod tests;
