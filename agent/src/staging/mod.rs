//! Stages: what an assignment needs from elsewhere before it has a shim, and owes to elsewhere
//! after its last rank.
//!
//! They run in the agent, since they speak to coordinators and outlive shims, and they may wait.
//! What is quick, or a program of the job's user, is a step of [`crate::prepare`]: it finds what
//! its stage has brought.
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
mod part;
mod run;
mod secrets;
mod trees;
mod visits;

pub(crate) use code::STREAM;
pub(crate) use collect::collects;
pub(crate) use inputs::{JOB_INPUT_NOTES, JOB_INPUTS, job_input_path};
pub(crate) use part::{Progress, Readable};
pub(crate) use trees::Trees;
pub(crate) use visits::{VolumeSource, volume_for};

pub(crate) use run::run;

use crate::driver::PreflightFailure;
use crate::launch::{Assignment, Orders};
use crate::session::Shared;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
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

/// Whether there is one. An earlier coordinator knows of none.
pub(crate) fn concern(assignment: &Assignment) -> bool {
    let launch = assignment.launch.as_ref();
    launch.is_some_and(|launch| stages_of(launch).next().is_some())
}

/// What is waited for.
pub(crate) type Waiting<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// An assignment on its way in or out.
pub(crate) struct Staged {
    pub(crate) orders: Orders,
    pub(crate) launch: LaunchSpec,
    /// The directory of its shim, where steps look for what a stage has brought.
    pub(crate) home: PathBuf,
    pub(crate) shared: Arc<Shared>,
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

    /// Lets go of it. No process of the assignment is left. Called also after a crash, and for what
    /// was brought in part: it may be gone already.
    fn release<'a>(&'a self, _: &'a Staged) -> Waiting<'a, ()> {
        Box::pin(async {})
    }
}
