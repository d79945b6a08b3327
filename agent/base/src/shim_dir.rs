//! The files in the directory of a shim, through which the agent and the shim exchange data.

use std::io::Write;

/// The encoded details of the assignment.
pub const DETAIL: &str = "detail";

/// The shim's journal of starts and exits.
pub const RECORD: &str = "record";

/// The socket on which the shim accepts its agent.
pub const SOCKET: &str = "sock";

/// The socket for `yard exec` and similar requests.
pub const EXEC_SOCKET: &str = "visit.sock";

/// The socket through which the agent connects the shim with others of its gang.
pub const GANG: &str = "gang.sock";

/// The socket to which the job writes its metrics.
pub const METRICS_SOCKET: &str = "metrics";
/// The socket on which a batch worker receives its work.
pub const WORK_SOCKET: &str = "work.sock";

/// Locked for as long as the shim runs.
pub const LOCK: &str = "lock";

/// The shim's standard error.
pub const LOG: &str = "shim.log";

/// The CPUs that the agent has chosen, if the job has exclusive CPUs.
pub const CPUS: &str = "cpus";

/// The job's code bundle.
pub const CODE_BUNDLE: &str = "code";

/// The description of the image that was staged for the job.
pub const STAGED_IMAGE: &str = "image";

/// The writable layer of the job's image.
pub const WRITABLE_LAYER: &str = "top";

/// Holds one directory for each input.
pub const JOB_INPUTS: &str = "job-inputs";

/// Lines for the preparation log.
pub const JOB_INPUT_NOTES: &str = "job-input-notes";

/// Writes a line to the shim's log. Unlike `eprintln!`, does not panic if the disk is full.
pub fn log(text: std::fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stderr(), "{text}");
}
