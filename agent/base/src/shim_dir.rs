//! The files in the directory of a shim, through which the agent and the shim exchange data, and
//! the function that writes the shim's log. Also names the entries of the job's scratch directory.
//!
//! The file names cannot change, since an upgraded agent adopts the shims of the previous version.

use std::io::Write;

/// The file with the shim's input: its assignment, and the node's settings.
pub const SHIM_INPUT_FILE: &str = "detail";

/// The shim's record: an append-only file of the starts and exits of its processes.
pub const RECORD_FILE: &str = "record";

/// The socket on which the shim accepts connections from its agent.
pub const AGENT_SOCKET: &str = "sock";

/// The socket for requests to run a program next to the ranks (`yard exec`), to list their
/// processes, or to save a checkpoint.
pub const EXEC_SOCKET: &str = "visit.sock";

/// The socket through which the agent connects the shim with the other shims of its gang.
pub const GANG_SOCKET: &str = "gang.sock";

/// The socket to which the job writes its metrics.
pub const METRICS_SOCKET: &str = "metrics";
/// The socket on which the shim serves the clients of job steps.
pub const STEP_SOCKET: &str = "step.sock";
/// The socket on which the agent pulls the images of job steps for the shim.
pub const STEP_IMAGE_SOCKET: &str = "step-image.sock";
/// The socket on which the agent serves the installer of the job's Python packages.
pub const PACKAGES_SOCKET: &str = "packages.sock";
/// The directory with the attempt's own layer of its Python environment.
pub const PYTHON_OVERLAY_DIR: &str = "python";
/// The directory with programs that fail in place of those of a missing virtual environment.
pub const MISSING_PYTHON_DIR: &str = "missing-python";
/// The socket on which a batch worker receives its work.
pub const WORK_SOCKET: &str = "work.sock";
/// The socket on which the agent stores and fetches the data of a batch worker.
pub const BATCH_STORAGE_SOCKET: &str = "batch.sock";
/// The directory with the files that a batch worker asks the agent to store. The job's user owns
/// it.
pub const BATCH_OUTBOX_DIR: &str = "batch-outbox";

/// The file that is locked for as long as the shim runs.
pub const LOCK_FILE: &str = "lock";

/// An empty file that tells the scans of `checkpoint.path` that ranks are being stopped, or have
/// exited. A file that is closed from then on may be unfinished.
pub const RANKS_ENDING_FILE: &str = "ranks-ending";

/// An empty file that exists while fencing keeps the ranks frozen, so that nothing else continues
/// them.
pub const FENCED_FILE: &str = "fenced";

/// The shim's standard error.
pub const LOG_FILE: &str = "shim.log";

/// The file that lists the job's exclusive CPUs, as the agent has chosen them.
pub const CPUS_FILE: &str = "cpus";

/// The job's uploaded code in one file, which the agent fetches and the shim unpacks.
pub const CODE_BUNDLE_FILE: &str = "code";

/// The description of the image that was staged for the job.
pub const STAGED_IMAGE_FILE: &str = "image";

/// The writable layer of the job's image.
pub const WRITABLE_LAYER_DIR: &str = "top";

/// The directory with one subdirectory per input that comes from another job's output.
pub const JOB_INPUTS_DIR: &str = "job-inputs";

/// The file with the agent's notes on the inputs in [`JOB_INPUTS_DIR`]. The shim copies them to the
/// log of the prepare steps.
pub const JOB_INPUT_NOTES_FILE: &str = "job-input-notes";

/// The directory to which a job with managed checkpoints saves. The job's user owns it.
pub const MANAGED_CHECKPOINT_DIR: &str = "checkpoint-dir";
/// The directory for the state of captures, unless the job has `checkpoint.path`. The job's user
/// owns it. A script may refuse or misread a hidden entry in its checkpoint directory.
pub const CAPTURE_STATE_DIR: &str = "capture-state";

/// The directory of the pipes and dumps of PyTorch's flight recorder. The job's user owns it.
pub const FLIGHT_RECORDER_DIR: &str = "flight-recorder";
/// The file with the port that is reserved for the job's NCCL RAS server.
pub const NCCL_RAS_PORT_FILE: &str = "nccl-ras-port";
/// An empty file, which is written whenever a save in `checkpoint.path` has settled.
pub const LAST_SAVE_FILE: &str = "last-save";
/// The file with the step and the hash of the last captured part of a reported checkpoint.
pub const CAPTURED_PART_FILE: &str = "captured-part";
/// The file that proves to a restored cluster that this node has run the attempt.
pub const SIGNED_ATTEMPT_FILE: &str = "signed-attempt";

/// The file that names the checkpoint that the attempt resumes from, with notes for the user.
pub const RESUME_CHOICE_FILE: &str = "resume";
/// The file that says where the files of managed checkpoints are on the node.
pub const SNAPSHOT_PLAN_FILE: &str = "snapshot-plan";

/// The scratch directory in which a spare node installs the job's packages ahead of time. It is in
/// the spare's directory, not in a shim's.
pub const SPARE_SCRATCH_DIR: &str = "scratch";
/// The path of the job's unpacked code, relative to the scratch directory. The directories above
/// `code` are padding, so that paths such as `../results` and `../../results` do not lead to the
/// scratch directory itself. There, results could not be distinguished from temporary files.
pub const NESTED_CODE_DIR: &str = "yard-code/3/2/1/code";
/// The first component of [`NESTED_CODE_DIR`].
pub const CODE_TOP_DIR: &str = "yard-code";
/// Where a job with `checkpoint.path` sees [`CODE_TOP_DIR`].
pub const CODE_MOUNT_POINT: &str = "/run/yard-code";
/// The symlink to [`NESTED_CODE_DIR`] in the scratch directory. Users refer to the code through it.
pub const CODE_LINK: &str = "code";

/// Writes a line to the shim's log. Unlike `eprintln!`, does not panic if the disk is full.
pub fn log(text: std::fmt::Arguments<'_>) {
    let _ = writeln!(std::io::stderr(), "{text}");
}
