//! The inputs from which a job is built: a file or a command, and field overrides.

use std::num::NonZeroUsize;
use std::path::PathBuf;

/// The description of a job. The fields correspond to the arguments of `yard submit`.
#[derive(Clone, Debug, Default)]
pub struct JobSource {
    /// A job file (YAML or JSON), or a script with `#YARD key=value` lines.
    pub file: Option<PathBuf>,
    /// The command line. Without `file`, it is the command and its arguments, and a single string
    /// with white space is run by the shell. With `file`, it is only the arguments for that file's
    /// command.
    pub words: Vec<String>,
    /// Overrides of the form `FIELD=VALUE`, for any field of the job file. They take precedence
    /// over `fields`, `array` and `after`.
    pub set: Vec<String>,
    /// The indices of an array, such as `0-199%16`.
    pub array: Option<String>,
    /// The parameter file of `--each`: the job gets a task for each row.
    pub each: Option<PathBuf>,
    /// How many rows of the parameter file one task gets.
    pub rows_per_task: Option<NonZeroUsize>,
    /// The jobs that must succeed first, in the syntax that selects jobs on the command line.
    pub after: Vec<String>,
    /// Files that are uploaded with the code, into its directory `.yard-attached`.
    pub attach: Vec<PathBuf>,
    /// Overrides for the most common fields.
    pub fields: JobFields,
    /// Whether warnings are errors.
    pub strict: bool,
}

/// Overrides for common fields of the job file. The values use the job file's syntax.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobFields {
    /// Sets `name`.
    pub name: Option<String>,
    /// Sets `workspace`.
    pub workspace: Option<String>,
    /// Sets `queue`.
    pub queue: Option<String>,
    /// Sets `pool`.
    pub pool: Option<String>,
    /// Sets `priority`.
    pub priority: Option<String>,
    /// Sets `time_limit`.
    pub time_limit: Option<String>,
    /// Sets `nodes`.
    pub nodes: Option<String>,
    /// Sets `ranks_per_node`.
    pub ranks_per_node: Option<String>,
    /// Sets `resources.gpus`.
    pub gpus: Option<String>,
    /// Sets `resources.cpus`.
    pub cpus: Option<String>,
    /// Sets `resources.memory`.
    pub memory: Option<String>,
    /// Sets `launch`.
    pub launch: Option<String>,
    /// Sets `workdir`.
    pub workdir: Option<String>,
    /// Sets `code`, relative to the current directory.
    pub code: Option<String>,
    /// Sets `python`.
    pub python: Option<String>,
    /// Sets `image.ref`.
    pub image: Option<String>,
    /// Environment variables, each as `NAME=VALUE`.
    pub env: Vec<String>,
    /// Outputs, each as `NAME`, `./PATH` or `NAME=PATH`.
    pub outputs: Vec<String>,
    /// Named data to read as inputs, each as `NAME` or `ID=NAME`.
    pub data: Vec<String>,
    /// Secrets, each as `VARIABLE=SECRET`.
    pub secret: Vec<String>,
    /// Whether the job is submitted on hold, so that it does not start until it is released.
    pub hold: bool,
}

impl JobSource {
    /// A job that runs a command line. A shell runs the line if it contains white space.
    pub fn command(line: impl Into<String>) -> JobSource {
        JobSource { words: vec![line.into()], ..JobSource::default() }
    }

    /// A job that is defined by a job file or script.
    pub fn file(path: impl Into<PathBuf>) -> JobSource {
        JobSource { file: Some(path.into()), ..JobSource::default() }
    }

    /// Uploads a directory, and runs the job in it.
    #[must_use]
    pub fn code(mut self, directory: impl Into<String>) -> JobSource {
        self.fields.code = Some(directory.into());
        self
    }

    /// Declares an output: `NAME` for the directory `$YARD_OUTPUT_<NAME>`, or `./PATH` or
    /// `NAME=PATH` for a path that the job writes. A relative path starts at the working directory.
    #[must_use]
    pub fn output(mut self, output: impl Into<String>) -> JobSource {
        self.fields.outputs.push(output.into());
        self
    }

    /// Adds named data as the input `$YARD_INPUT_<ID>`: `ID=NAME[@VERSION][/PATH]`. The default id
    /// is the name.
    #[must_use]
    pub fn data(mut self, data: impl Into<String>) -> JobSource {
        self.fields.data.push(data.into());
        self
    }

    /// Sets any field of the job file by its path, such as `resources.gpus`.
    #[must_use]
    pub fn set(mut self, field: &str, value: impl std::fmt::Display) -> JobSource {
        self.set.push(format!("{field}={value}"));
        self
    }
}
