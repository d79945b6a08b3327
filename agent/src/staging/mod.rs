//! Stages: the transfers that fetch an assignment's data before its shim starts, and save its data
//! after its last rank exits.
//!
//! Stages run in the agent, because they call coordinators, may take a long time, and outlive the
//! shim. Preparation that is quick, or runs as the job's user, is instead a step of
//! `yard_agent_shim::prepare`. Those steps use the data that stages have fetched.
//!
//! To add a stage, add a file to this directory and an entry to [`STAGES`].

mod batch;
mod chain;
mod checkpoint;
mod checkpoint_files;
mod checkpoint_selection;
mod code;
mod collect;
mod copy_queue;
mod image;
mod input_source;
mod input_tree;
mod inputs;
mod interrupted_checkpoint;
mod mounts;
mod outputs;
mod packages;
pub(crate) mod prefetch;
mod progress;
mod run;
mod secrets;
mod servers;
mod step_images;
mod unpreserved_model;
mod unsaved_files;
mod user_outputs;

pub(crate) use batch::BatchServers;
pub(crate) use run::run;
pub(crate) use servers::Servers;

use crate::accounts::AccountCreator;
use crate::checkpoints::NodeCheckpoints;
use crate::cluster::Cluster;
use crate::driver::{self, StartFailure};
use crate::file_server::FileServer;
use crate::session::SessionState;
use crate::volume_health::VolumeMounter;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use yard_agent_base::paths::Paths;
use yard_agent_images::ImageManager;
use yard_agent_shim::launch::{AssignmentDetails, ShimInput};
use yard_core::launch::LaunchSpec;

/// All stages. They fetch from top to bottom, and save and release from bottom to top.
///
/// Secrets are fetched before volumes, which need them. Volumes come before the image, code and
/// inputs, which may be read from them. Of those three, the image is first, since other nodes wait
/// for its layers. A checkpoint is restored while those stages fetch.
///
/// The three stages at the bottom fetch nothing, and are there so that they save first.
/// The stage at the top saves last: it waits for a copy, which may use up all the time that is
/// allowed for saving.
pub(crate) static STAGES: &[&dyn Stage] = &[
    &checkpoint::CheckpointStage,
    &secrets::SecretsStage,
    &mounts::MountsStage,
    &image::ImageStage,
    &code::CodeStage,
    &packages::PackagesStage,
    &inputs::InputsStage,
    &batch::BatchStage,
    &step_images::StepImageStage,
    &user_outputs::UserOutputsStage,
    &collect::CollectStage,
    &checkpoint::LastScanStage,
];

/// The stages that apply to an assignment.
fn stages_of(launch: &LaunchSpec) -> impl DoubleEndedIterator<Item = &'static dyn Stage> {
    STAGES
        .iter()
        .copied()
        .filter(|stage| stage.applies_to(launch) || stage.saves_undeclared_files())
}

/// Whether any stage applies to an assignment.
#[must_use]
pub fn needs_staging(assignment: &AssignmentDetails) -> bool {
    let launch = assignment.launch.as_ref();
    launch.is_some_and(|launch| STAGES.iter().any(|stage| stage.applies_to(launch)))
}

/// The boxed future that a method of [`Stage`] returns.
pub(crate) type StageFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The parts of the agent that stages use.
pub(crate) struct StageContext {
    pub(crate) node_name: String,
    pub(crate) paths: Paths,
    /// The path of the agent's own executable.
    pub(crate) agent_executable: PathBuf,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) driver: Arc<driver::DriverHandle>,
    pub(crate) checkpoints: Arc<NodeCheckpoints>,
    /// `None` if this node creates no accounts.
    pub(crate) accounts: Option<Arc<AccountCreator>>,
    /// The supplementary groups that are removed from the processes of jobs.
    pub(crate) dropped_groups: Vec<String>,
    pub(crate) images: Arc<ImageManager>,
    pub(crate) volumes: Arc<VolumeMounter>,
    pub(crate) file_server: Arc<FileServer>,
    pub(crate) batch_servers: BatchServers,
    pub(crate) servers: Servers,
    /// Held while uv is downloaded; `None` if this node accepts no programs from coordinators.
    pub(crate) program_download_lock: Option<tokio::sync::Mutex<()>>,
    /// For the uploads of outputs.
    pub(crate) session: Arc<SessionState>,
}

/// The assignment that a stage works on.
#[derive(Clone)]
pub(crate) struct StagedAssignment {
    /// The data with which the shim is started. It is unrelated to a job's `inputs`.
    pub(crate) shim_input: ShimInput,
    pub(crate) launch: LaunchSpec,
    /// The directory of its shim, where prepare steps find the fetched data.
    pub(crate) shim_dir: PathBuf,
    pub(crate) context: Arc<StageContext>,
}

/// One kind of data that is fetched for an assignment, or saved after it.
pub(crate) trait Stage: Send + Sync {
    /// The name that users see, as in "preparing: code, 4 s".
    fn name(&self) -> &'static str;

    /// Whether the stage has any work for an assignment.
    fn applies_to(&self, launch: &LaunchSpec) -> bool;

    /// Whether the stage also runs for any other assignment that is staged. An assignment to which
    /// no stage applies is staged only if it leaves undeclared files.
    fn saves_undeclared_files(&self) -> bool {
        false
    }

    /// Whether the stage fetches concurrently with the others. None of them may need its data.
    fn fetches_in_background(&self) -> bool {
        false
    }

    /// Fetches the data, before the shim starts. The future is dropped if the assignment is
    /// released first.
    fn fetch<'a>(&'a self, _: &'a StagedAssignment) -> StageFuture<'a, Result<(), StartFailure>> {
        Box::pin(async { Ok(()) })
    }

    /// Saves the data that the ranks wrote. All processes have exited, and the assignment is not
    /// reported as reaped until this returns. Returns messages that describe any lost data.
    fn save<'a>(&'a self, _: &'a StagedAssignment) -> StageFuture<'a, Vec<String>> {
        Box::pin(async { Vec::new() })
    }

    /// Whether the attempt's writes are lost if [`Stage::save`] is cancelled at its deadline. That
    /// is not so for a stage that only waits for a second copy.
    fn must_finish_save(&self) -> bool {
        false
    }

    /// Called when [`Stage::save`] was cancelled at its deadline.
    fn on_save_timeout(&self, _: &StagedAssignment) {}

    /// Releases the data, after all processes have exited. Must tolerate data that is incomplete or
    /// already gone, since it also runs after a crash or an interrupted fetch.
    fn release<'a>(&'a self, _: &'a StagedAssignment) -> StageFuture<'a, ()> {
        Box::pin(async {})
    }
}
