//! Prepare steps: what a node makes for an assignment before its first task, and takes away after
//! its last.
//!
//! **A step** is a file of this directory and its line in `STEPS`. The shim takes them in order,
//! each to its end: what it makes at once, then its program. The first that fails ends the attempt.
//! The agent undoes all of them in reverse once no process is left. The directory of the shim goes
//! last: as long as it is there, the next agent finds the assignment, releases it and so undoes
//! everything again.
//!
//! All of it but `undo` runs in the shim: looking a user up or making a control group may take its
//! time, and none of it may hold up the agent.

mod batch;
mod checkpoints;
mod code;
mod command;
mod egress;
mod gang;
mod image;
mod inputs;
mod limits;
mod metrics;
mod mounts;
mod namespaces;
mod network_check;
mod output_directory;
mod outputs;
mod packages;
mod path_outputs;
mod scratch;
mod scripts;
mod secrets;
mod shared;
mod workdir;
mod wrappers;

pub use namespaces::are_possible as namespaces_are_possible;

use crate::launch::{Orders, Process, Sandbox};
use crate::limits::CHECKPOINT_DIR_MS;
use std::path::Path;
use yard_agent_base::cache;
use yard_agent_base::paths::Paths;
use yard_agent_base::prepare_error::{EXIT_JOB_ERROR, PrepareError};
use yard_agent_base::shim_dir::log;
use yard_common::cause::PrepareStep;
use yard_core::locality::LocalityKey;

/// In the order in which they are taken.
///
/// The control group is first, so that programs of all others run in it. Scratch is root's until
/// `Namespaces` has mounted it: whatever root makes or mounts by its name before is what root has
/// made. Nothing that the job can write is opened by root after that.
pub(crate) const STEPS: &[&dyn Step] = &[
    &limits::Limits,
    &scratch::Scratch,
    &workdir::Workdir,
    &namespaces::Namespaces,
    &mounts::Mounts,
    &code::Code,
    &secrets::Secrets,
    &outputs::Outputs,
    &gang::Gang,
    &scripts::Scripts,
    &wrappers::Wrappers,
    &output_directory::OutputDirectory,
    &checkpoints::Checkpoints,
    &batch::BatchOutput,
    &shared::Shared,
    &inputs::Find,
    &inputs::CopyPublic,
    &inputs::Copy,
    &inputs::Copied,
    &packages::Packages,
    &packages::Environment,
    &image::Mount,
    &image::Mounted,
    &path_outputs::Variables,
    &command::Command,
    &checkpoints::ChooseResume,
    &checkpoints::AdoptResume,
    &metrics::Baseline,
    &network_check::TorchProbe,
    &network_check::NetworkCheck,
    &network_check::AllReduce,
    &path_outputs::Collection,
];

/// One thing that a node makes for an assignment.
pub(crate) trait Step: Sync {
    /// As people read it: "preparing: mounts, 4 s".
    fn name(&self) -> &'static str;

    /// Whether all nodes of the gang must have taken the steps before it.
    fn is_of_gang(&self) -> bool {
        false
    }

    /// Makes it, and tells the sandbox what processes find of it. It must not wait for anything:
    /// what may take long is a program.
    fn prepare(&self, _: &mut Sandbox) -> Result<(), PrepareError> {
        Ok(())
    }

    /// What has to succeed before the next step. It runs as ranks do: as the job's user, in their
    /// control group, under the lease, and whatever it leaves behind ends with it.
    fn program(&self, _: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        Ok(None)
    }

    /// Where the result is stored if the program only answers a question. Such a program may fail,
    /// time out or not exist: the answer is then no, and preparing continues.
    fn answer<'a>(&self, _: &'a mut Sandbox) -> Option<&'a mut bool> {
        None
    }

    /// Takes away what it made or had begun to make; it may be gone already.
    fn undo(&self, _: &Finished<'_>) {}
}

/// A program that a step runs.
#[derive(Debug)]
pub(crate) struct StepProgram {
    pub(crate) process: Process,
    /// What people know it as: "the prepare command".
    pub(crate) name: &'static str,
    /// How long it may take, in milliseconds.
    pub(crate) timeout_ms: u64,
    /// What to tell if it takes longer.
    pub(crate) late: String,
    /// What has failed if it does.
    pub(crate) step: PrepareStep,
    /// Whether it says itself what is wrong.
    pub(crate) explains: bool,
}

/// An assignment of which no process is left.
pub struct Finished<'a> {
    /// The orders of the assignment.
    pub orders: &'a Orders,
    /// The agent's directory.
    pub paths: &'a Paths,
    /// Removes a directory where nobody waits for it.
    pub remove: &'a dyn Fn(&Path),
}

/// Notes by which name the leader knows something that stays on the node. Without it, the next jobs
/// may be sent to nodes that lack it.
fn note_kept(sandbox: &Sandbox, key: Option<LocalityKey>, entry: &Path) {
    let paths = Paths::new(&sandbox.orders.settings.root);
    let noted = key.map_or(Ok(()), |key| cache::note(&paths, key, entry));
    if let Err(error) = noted {
        log(format_args!(
            "shim: cannot record cache entry {} for locality scheduling: {error}",
            entry.display()
        ));
    }
}

/// Takes away what all steps have made.
pub fn undo(left: &Finished<'_>) {
    STEPS.iter().rev().for_each(|step| step.undo(left));
}

/// Creates the directory that a job field names, as the job's user and with its volumes.
fn create_directory(
    sandbox: &Sandbox,
    field: &str,
    path: &str,
) -> Result<StepProgram, PrepareError> {
    // A refused path is the job's mistake. If the storage hangs, the attempt is retried.
    let fix = format!("yard: {field} must be writable by the user who runs the job");
    let line = format!("mkdir -p -- \"$0\" || {{ echo '{fix}' >&2; exit {EXIT_JOB_ERROR}; }}");
    Ok(StepProgram {
        process: sandbox.tool(&["/bin/sh", "-c", &line, path])?,
        name: "mkdir",
        timeout_ms: CHECKPOINT_DIR_MS,
        late: format!("{field} did not respond within {} s", CHECKPOINT_DIR_MS / 1_000),
        step: PrepareStep::Mount,
        explains: true,
    })
}
