//! Connects the standard streams of a step's tasks, as `--input`, `--output` and `--error` request.
//! `srun` itself opens the files, so they need not be on storage that the tasks' nodes share.
//!
//! *Task* has Slurm's meaning here: one process of a step, which Trainyard calls a rank.

use crate::failure::Failure;
use crate::job::{SUPERVISOR_PID_VARIABLE, open_output_file};
use crate::options::Options;
use crate::syntax::file_pattern::{PatternValues, expand};
use crate::syntax::number;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use yard_steps::client::{Input, Output};

/// The source of stdin, and the tasks that receive it. A file name pattern is expanded with
/// `values`, which describe task 0.
pub(super) fn input(
    options: &Options,
    values: &PatternValues<'_>,
    directory: &Path,
) -> Result<Input, Failure> {
    let pattern = options.text("input").unwrap_or(if options.has("pty") { "0" } else { "all" });
    if let Some(task) = number(pattern) {
        return Ok(Input { only_rank: Some(task), ..Input::stdin() });
    }
    let name = match pattern.to_ascii_lowercase().as_str() {
        "all" => return Ok(Input::stdin()),
        "none" => return Ok(Input::default()),
        _ => expand(pattern, values),
    };
    // If the name depends on the task or the node, the pattern asks for one file per task.
    let other_task = PatternValues { rank: 1, node_index: 1, node_name: "", ..*values };
    if name != expand(pattern, &other_task) {
        let hint = "redirect stdin in the task: sh -c 'program <in.$SLURM_PROCID'";
        return Err(
            Failure::invalid_option("--input with a file per task is not supported").hint(hint)
        );
    }
    let source = File::open(directory.join(&name))
        .map_err(|error| Failure::io(&format!("open {name}"), &error))?;
    Ok(Input { source: Some(source), only_rank: None })
}

/// Opens the output files of all tasks. For each task, `tasks` has the values with which the file
/// name patterns are expanded.
pub(super) fn output(
    options: &Options,
    tasks: &[PatternValues<'_>],
    directory: &Path,
) -> Result<Output, Failure> {
    let mut output = Output::standard_streams(tasks.len());
    output.is_unbuffered |= options.has("unbuffered") || options.has("pty");
    let mut files = Files {
        output,
        destinations: BTreeMap::new(),
        appends_output: options.appends_output()?,
        directory,
    };
    let stdout_pattern = options.text("output");
    let stderr_pattern = options.text("error").or(stdout_pattern);
    if stderr_pattern.is_some() {
        // Raise the limit on open files, since each task may have two files of its own.
        let limit = getrlimit(Resource::Nofile);
        let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    }
    let label_width = (tasks.len() - 1).to_string().len();
    for (task, values) in tasks.iter().enumerate() {
        files.output.ranks[task].stdout =
            files.destination(stdout_pattern, values, Output::STDOUT)?;
        files.output.ranks[task].stderr =
            files.destination(stderr_pattern, values, Output::STDERR)?;
        if options.has("label") {
            files.output.ranks[task].label = format!("{task:label_width$}: ");
        }
    }
    Ok(files.output)
}

/// Opens each output file once, even if several tasks or streams write to it.
struct Files<'a> {
    output: Output,
    /// For each open file, its index among the destinations of `output`.
    destinations: BTreeMap<PathBuf, usize>,
    /// Whether existing files are appended to instead of truncated.
    appends_output: bool,
    directory: &'a Path,
}

impl Files<'_> {
    /// The index of the destination of a task's stream. `standard_stream` is the index of the
    /// matching stream of `srun`, which is the default.
    fn destination(
        &mut self,
        pattern: Option<&str>,
        values: &PatternValues<'_>,
        standard_stream: usize,
    ) -> Result<usize, Failure> {
        let pattern = pattern.unwrap_or("all");
        let path = match (pattern, number::<usize>(pattern)) {
            ("all", _) => return Ok(standard_stream),
            (_, Some(task)) if task == values.rank => return Ok(standard_stream),
            ("none", _) | (_, Some(_)) => PathBuf::from("/dev/null"),
            (_, None) => self.directory.join(expand(pattern, values)),
        };
        if let Some(destination) = self.destinations.get(&path) {
            return Ok(*destination);
        }
        let file = open_output_file(&path, self.appends_output)?;
        let job_log = job_log_for(&file, standard_stream);
        let destination = self.output.add_destination([file].into_iter().chain(job_log).collect());
        self.destinations.insert(path, destination);
        Ok(destination)
    }
}

/// Opens the job's log in Trainyard, so that it can receive a copy of the output in `file`. That
/// log is the stdout or stderr of the *supervisor*, the process that runs the batch script. Returns
/// `None` if the supervisor has `file` open, because the supervisor then copies that output itself.
fn job_log_for(file: &File, standard_stream: usize) -> Option<File> {
    // An `srun` inside a step may run on another node, where the supervisor's pid means nothing.
    let step_number = std::env::var_os(yard_steps::NUMBER_VARIABLE);
    let is_in_batch_script = step_number.is_none();
    let pid: u32 =
        std::env::var(SUPERVISOR_PID_VARIABLE).ok().filter(|_| is_in_batch_script)?.parse().ok()?;
    let metadata = file.metadata().ok().filter(|metadata| metadata.is_file())?;
    let is_same_file =
        |other: std::fs::Metadata| (other.dev(), other.ino()) == (metadata.dev(), metadata.ino());
    let mut supervisor_files = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
    if supervisor_files.any(|entry| entry.path().metadata().is_ok_and(is_same_file)) {
        return None;
    }
    let descriptor = if standard_stream == Output::STDOUT { 1 } else { 2 };
    OpenOptions::new().append(true).open(format!("/proc/{pid}/fd/{descriptor}")).ok()
}
