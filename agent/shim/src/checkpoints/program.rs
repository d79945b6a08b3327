//! The program `yard checkpoint-archive`. The agent runs it, and it switches to the job's user.
//!
//! The request is one line of JSON on standard input, and the response is JSON on standard output.
//! Standard error is a directory: a capture creates its archives there, and a restore finds the
//! downloaded contents.

use super::advice::unpreserved;
use super::archive::unpack::{self, UnpackInput};
use super::capture::{self, CaptureInput, CaptureOutcome};
use super::files::plan::{Plan, enter_writable_layer};
use super::state::{Ranks, Store};
use super::watch::{self, News};
use super::{pruning, restore};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use yard_agent_base::account::resolve_account_argument;
use yard_agent_sys::{become_user, boot_clock_ms};
use yard_common::limits::CHECKPOINT_NOTE_PREFIX;

/// The operation that one run of the program performs on an assignment.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Creates the files of a checkpoint from its downloaded contents. The response is
    /// [`super::Unpacked`].
    Unpack(UnpackInput),
    /// Waits until there is [`News`].
    Watch {
        /// The last [`News::sequence`]; 0 if none.
        known_sequence: u64,
        /// The last [`News::kept_steps`].
        known_steps: Vec<u64>,
    },
    /// Writes the archives of a part. The response is a [`CaptureOutcome`], in CBOR.
    Capture(CaptureInput),
    /// Scans once more after the ranks have exited. The response is [`News`].
    Finish {
        /// Whether they have failed, or a signal has ended them.
        has_failed: bool,
    },
    /// Deletes the directories that the first node has deleted. The response is empty.
    Prune(Vec<Box<str>>),
    /// Searches the working directory of a job that has no save yet for a model outside its
    /// preserved paths. A job without a plan needs its start, in milliseconds since 1970. The
    /// response, if any, is the model's path there, and the `checkpoint.path` that preserves it.
    FindUnpreservedModel(PathBuf, Option<u64>),
}

/// Runs the program, whose input is a shim directory and a [`Request`].
/// The response is a `Result`, whose error is a message for the user.
#[must_use]
pub fn main(account: &str) -> ExitCode {
    let response = run(account).map_err(|error| error.to_string());
    match serde_json::to_writer(io::stdout(), &response) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

/// Puts an unpacked checkpoint in place, as a prepare step.
/// For a job with an image, the process starts as root, and gets the job's `account`.
#[must_use]
pub fn restore_snapshot(shim_dir: &Path, account: Option<String>) -> ExitCode {
    let restore = || {
        if let Some(account) = account {
            enter_writable_layer(shim_dir)?;
            switch_account(&account)?;
        }
        restore::restore(&Plan::read(shim_dir)?, shim_dir, boot_clock_ms())
    };
    let Err(error) = restore() else { return ExitCode::SUCCESS };
    eprintln!("{CHECKPOINT_NOTE_PREFIX}cannot restore the files: {error}");
    // Another node may have more free space. Any other error would recur.
    if [ErrorKind::PermissionDenied, ErrorKind::NotADirectory, ErrorKind::Other]
        .contains(&error.kind())
    {
        yard_agent_base::prepare_error::EXIT_JOB_ERROR.into()
    } else {
        ExitCode::FAILURE
    }
}

/// Switches to the account that `encode_account_argument` has written, if it names one.
fn switch_account(argument: &str) -> io::Result<()> {
    let identity = resolve_account_argument(argument).map_err(io::Error::other)?;
    identity.as_ref().map_or(Ok(()), become_user)
}

fn run(account_argument: &str) -> io::Result<serde_json::Value> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    let archives = File::from(io::stderr().as_fd().try_clone_to_owned()?);
    let (shim_dir, request): (PathBuf, Request) = serde_json::from_str(&line)?;
    enter_writable_layer(&shim_dir)?;
    switch_account(account_argument)?;
    let store = Store::of(&shim_dir);
    Ok(match request {
        Request::Unpack(input) => serde_json::to_value(unpack::unpack(&input, &archives)?)?,
        Request::Watch { known_sequence, known_steps } => {
            serde_json::to_value(watch::watch(&shim_dir, known_sequence, &known_steps)?)?
        }
        Request::Capture(input) => {
            let outcome = match store.plan()? {
                Some(plan) => capture::capture((&plan, &store), &input, &archives, boot_clock_ms)?,
                None => CaptureOutcome::NotReady("the ranks have not started".into()),
            };
            serde_json::to_value(minicbor::to_vec(outcome).map_err(io::Error::other)?)?
        }
        Request::Finish { has_failed } => {
            let ranks = if has_failed { Ranks::Killed } else { Ranks::Exited };
            let finish = |plan| watch::finish(&plan, &store, ranks, boot_clock_ms());
            serde_json::to_value(store.plan()?.map_or(Ok(News::default()), finish)?)?
        }
        Request::Prune(directories) => {
            let prune = |plan| pruning::delete_obsolete_saves(&plan, &store, &directories);
            serde_json::to_value(store.plan()?.map_or(Ok(()), prune)?)?
        }
        Request::FindUnpreservedModel(workdir, since_wall_ms) => {
            let plan = store.plan()?;
            let since_wall_ms = match plan {
                Some(_) => store.update(|it| Ok((!it.has_save()).then_some(it.started_wall_ms)))?,
                None => since_wall_ms,
            };
            let preserved: Vec<&Path> =
                plan.iter().flat_map(|plan| &plan.roots).map(|it| &*it.on_node).collect();
            let model =
                since_wall_ms.and_then(|ms| unpreserved::find_model(&workdir, &preserved, ms));
            let describe =
                |it: PathBuf| (it.display().to_string(), unpreserved::suggested_path(&it));
            serde_json::to_value(model.map(describe))?
        }
    })
}
