//! The limits that only this crate enforces, and a re-export of the shared limits of `yard-common`.

pub(crate) use yard_common::limits::*;

// --- Assignments -----------------------------------------------------------------------------

/// The maximum size of a launch spec, which holds the commands and variables of both the job and
/// its launcher. The launch spec is part of an `AssignmentDetailsMessage`.
pub(crate) const LAUNCH_BYTES_MAX: usize = 1024 * 1024;

// --- API messages ----------------------------------------------------------------------------

/// The maximum number of nodes that the summary of a job or a checkpoint lists by name; further
/// ones are only counted.
pub(crate) const SUMMARY_NODES_MAX: usize = 8;
/// The maximum size of each string that describes a service instance; a longer one is rejected.
pub(crate) const INSTANCE_TEXT_BYTES_MAX: usize = 1_024;

const _: () = assert!(SPEC_BYTES_MAX + LAUNCH_BYTES_MAX < ASSIGNMENT_DETAIL_BYTES_MAX);
const _: () = assert!(2 * SPEC_BYTES_MAX < LAUNCH_BYTES_MAX, "the launch spec of any job fits");
