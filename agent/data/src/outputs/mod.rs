//! Collects a job's outputs from its working directory on a node.
//!
//! Before the ranks start, the shim writes a [`CollectionPlan`]: where the working directory is,
//! and which of its paths are outputs. After the last process has exited, a helper process
//! ([`collect_main`]) moves these paths next to the attempt's logs, together with all other files
//! that the job wrote (see `undeclared`). The `output_record` module of `yard-agent-base` records
//! when the outputs expire and which coordinators have copies.
//!
//! **Invariant:** in a working directory, a process that runs as root reads nothing but names,
//! sizes and hashes, and follows no link. Files are moved and copied with the identity of the job's
//! user.

use yard_core::launch::{LaunchSpec, OutputDestination, OutputSpec};

mod beside_outputs;
mod collect;
mod flush;
mod new_files;
mod plan;
mod transfer;
mod undeclared;
mod undownloadable;

pub use beside_outputs::{reclaim_outputs_directory, set_aside_files_beside_outputs};
pub use collect::{
    CollectionWarnings, collect_between_tasks, has_files_to_collect, main as collect_main,
    warnings_of_earlier_task,
};
pub use flush::main as flush_main;
pub use new_files::CACHE_DIRECTORIES;
pub use plan::{
    BaseDirectory, COLLECTION_PLAN_FILE, CollectionPlan, OtherDirectory, OutputSource, PathInBase,
    PathOutput, RETAINED_SCRATCH_DIRECTORY, step_layer_name,
};
pub use undownloadable::undownloadable_entries_warning;

/// Whether a job is expected to leave files that the node must keep. For any other job, the shim
/// removes the collection plan if it finds no files.
pub fn needs_collection(launch: &LaunchSpec) -> bool {
    launch.code.is_some()
        || launch.image.is_some()
        || cluster_stored_outputs(launch).next().is_some()
}

/// The outputs of a job that the cluster stores, as opposed to those on a volume or in a directory
/// of the user.
pub fn cluster_stored_outputs(launch: &LaunchSpec) -> impl Iterator<Item = &OutputSpec> {
    launch.outputs.iter().filter(|output| output.destination == OutputDestination::Cluster)
}
