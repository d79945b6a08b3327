//! The parts of messages that suit only the CLI or the gRPC API, because they name a flag, a
//! command or a request field. The portal shows its own text for each.
//!
//! **Invariant.** A message that the portal rewords is built from the constant here, never from a
//! copy of its text. So a phrase can be reworded without a change to the portal.

/// Separates a message from its fix, which has its own line.
pub const FIX_SEPARATOR: &str = "\n  fix: ";

/// The fix if no coordinator is reachable.
pub const CHECK_COORDINATOR: &str = "is the coordinator running? Diagnose with `yard doctor`, or \
    start a local cluster with `yard dev`; if the address changed, give it once: `yard --address \
    HOST:PORT cluster status`";

/// The fix if the user lacks a permission.
pub const SHOW_ROLES: &str = "`yard user show` shows your user and roles";

/// Begins the fix for an unusable workspace. The user's workspaces follow.
pub const CHOOSE_WORKSPACE: &str = "pass --workspace with one of your workspaces";

/// The fix for an input whose producing job does not exist.
pub const LIST_JOBS: &str = "yard ls --all lists the jobs";

/// The fix for a job without a working directory.
pub const SET_WORKDIR: &str = "set workdir, or send submit_dir";

/// The fix for a working directory that a pool's VMs do not have.
pub const SET_VM_WORKDIR: &str =
    "upload the directory with --code ., or set --workdir to a path that the VMs have";

/// The fix for checkpoints that are saved in an image's working directory.
pub const MOVE_CHECKPOINTS: &str =
    "save to $YARD_CHECKPOINT_DIR or to that absolute path, or submit with --workdir .";

/// Ends the note that a retry runs the code of the original job.
pub const UPLOAD_CURRENT_CODE: &str = "; --code DIR uploads current files";

/// Begins the fix if a job has no failures to retry. The command follows.
pub const RETRY_WHOLE_JOB: &str = "omit --failed to run the whole job again:";

/// Ends the note that a retry runs a whole search again.
pub const RETRY_FAILED_TRIALS: &str = "--failed retries only its failed trials";
