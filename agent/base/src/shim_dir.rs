//! The files in the directory of a shim, through which the agent and the shim exchange data.

use std::io::Write;

/// The encoded orders of the assignment.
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

/// The CPUs that the agent has chosen, if the job has some for itself.
pub const CPUS: &str = "cpus";

/// The stream of the files, in the directory of the shim.
pub const STREAM: &str = "code";

/// What a stage has brought of an image, in the directory of the shim.
pub const STAGED_IMAGE: &str = "image";

/// What ranks write over their image, in the directory of the shim.
pub const TOP: &str = "top";

/// Holds one directory for each input, in the directory of the shim.
pub const JOB_INPUTS: &str = "job-inputs";

/// Lines for the preparation log, in the directory of the shim.
pub const JOB_INPUT_NOTES: &str = "job-input-notes";

/// Says something in the log of the shim. `eprintln!` would end it where the disk is full.
pub fn log(text: std::fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stderr(), "{text}");
}
