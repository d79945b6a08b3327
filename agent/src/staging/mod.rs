//! Stages: what an assignment needs from elsewhere before it has a shim, and owes to elsewhere
//! after its last rank.
//!
//! They run in the agent, since they speak to coordinators and outlive shims, and they may wait.
//! What is quick, or a program of the job's user, is a step of `yard_agent_shim::prepare`: it finds
//! what its stage has brought.
//!
//! **A stage** is a file of this directory and its line in [`STAGES`].

mod code;
mod collect;
mod copy_queue;
mod image;
mod input_source;
mod inputs;
mod mounts;
mod outputs;
mod run;
mod secrets;

pub(crate) use copy_queue::copy_again;
pub(crate) use run::run;

use crate::accounts::Accounts;
use crate::cluster::Cluster;
use crate::driver::{self, PreflightFailure};
use crate::file_server::FileServer;
use crate::trees::Trees;
use crate::volume_health::Volumes;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use yard_agent_base::paths::Paths;
use yard_agent_images::Images;
use yard_agent_shim::launch::{Assignment, Orders};
use yard_core::launch::LaunchSpec;

/// In the order in which they bring; they save and release in reverse. Volumes need secrets, and
/// the others may lie on volumes. Other nodes wait for the image of this one. Outputs are collected
/// first and copied last, since copying may wait for a coordinator until the time is over.
pub(crate) static STAGES: &[&dyn Stage] = &[
    &outputs::Outputs,
    &secrets::Secrets,
    &mounts::Mounts,
    &image::Image,
    &code::Code,
    &inputs::Inputs,
    &collect::Collect,
];

/// Those that have something to do for an assignment.
fn stages_of(launch: &LaunchSpec) -> impl DoubleEndedIterator<Item = &'static dyn Stage> {
    STAGES.iter().copied().filter(|stage| stage.concerns(launch))
}

/// Whether any stage applies to an assignment. Older coordinators send no launch spec.
#[must_use]
pub fn needs_staging(assignment: &Assignment) -> bool {
    let launch = assignment.launch.as_ref();
    launch.is_some_and(|launch| stages_of(launch).next().is_some())
}

/// The future of a stage.
pub(crate) type Waiting<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// What stages use of the agent.
pub(crate) struct Context {
    /// The node's name.
    pub(crate) name: String,
    pub(crate) paths: Paths,
    /// The `yard` executable.
    pub(crate) program: PathBuf,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) driver: Arc<driver::Handle>,
    pub(crate) trees: Arc<Trees>,
    /// None: this node creates no accounts.
    pub(crate) accounts: Option<Arc<Accounts>>,
    /// The groups that jobs do not get.
    pub(crate) dropped_groups: Vec<String>,
    pub(crate) images: Arc<Images>,
    pub(crate) volumes: Arc<Volumes>,
    pub(crate) file_server: Arc<FileServer>,
}

/// An assignment on its way in or out.
pub(crate) struct Staged {
    pub(crate) orders: Orders,
    pub(crate) launch: LaunchSpec,
    /// The directory of its shim, where steps look for what a stage has brought.
    pub(crate) home: PathBuf,
    pub(crate) context: Arc<Context>,
}

/// Something that comes from elsewhere, or goes there.
pub(crate) trait Stage: Send + Sync {
    /// As people read it: "preparing: code, 4 s".
    fn name(&self) -> &'static str;

    /// Whether it has anything to do for an assignment.
    fn concerns(&self, launch: &LaunchSpec) -> bool;

    /// Brings it. There is no shim yet; dropped if the assignment is not wanted any more.
    fn bring<'a>(&'a self, _: &'a Staged) -> Waiting<'a, Result<(), PreflightFailure>> {
        Box::pin(async { Ok(()) })
    }

    /// Saves what the ranks have left. No process is left, and whoever needs it waits. Returns
    /// what could not be saved, for people.
    fn save<'a>(&'a self, _: &'a Staged) -> Waiting<'a, Vec<String>> {
        Box::pin(async { Vec::new() })
    }

    /// Called when [`Stage::save`] was cancelled at its deadline.
    fn save_timed_out(&self, _: &Staged) {}

    /// Lets go of it. No process of the assignment is left. Called also after a crash, and for what
    /// was brought in part: it may be gone already.
    fn release<'a>(&'a self, _: &'a Staged) -> Waiting<'a, ()> {
        Box::pin(async {})
    }
}
