//! Outputs below the working directory, and the plan for collecting them.
//!
//! Nothing is created for them: scripts may expect to create, replace or rename the path. Both
//! steps come after the image, which may choose the working directory.

use super::{Step, code};
use crate::launch::Sandbox;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_data::outputs::{Base, BasedPath, PLAN, PathOutput, Plan, Source};

/// Sets `YARD_OUTPUT_<ID>` for each output below the working directory.
pub(super) struct Variables;

impl Step for Variables {
    fn name(&self) -> &'static str {
        "outputs"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        for output in sandbox.launch.outputs.clone() {
            if let Some(path) = &output.from {
                let path = job_path(sandbox, path);
                super::outputs::set_variables(sandbox, &output.id, &path);
            }
        }
        Ok(())
    }
}

/// Writes the plan. It comes last: files that earlier steps created are not the job's results.
pub(super) struct Collection;

impl Step for Collection {
    fn name(&self) -> &'static str {
        "outputs"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if !yard_agent_data::outputs::needs_collection(&sandbox.launch) {
            return Ok(());
        }
        let written = plan(sandbox)?.write(&sandbox.shim_dir);
        written
            .map_err(|source| PrepareError::Scratch { path: sandbox.shim_dir.join(PLAN), source })
    }
}

fn plan(sandbox: &Sandbox) -> Result<Plan, PrepareError> {
    let (task, attempt) = sandbox.first_task()?;
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let workdir = locate(sandbox, &job_path(sandbox, ""));
    let outputs = sandbox.launch.outputs.iter().filter_map(|output| {
        let path = output.from.as_deref()?;
        let full = job_path(sandbox, path);
        let source = if sandbox.is_on_volume(&full) { Source::Volume } else { workdir.join(path) };
        let name = output.id.to_string();
        let job_path = text(&full);
        Some(PathOutput { name, path: path.into(), job_path, source })
    });
    let outputs = outputs.collect();
    let search_root = match code::directory(sandbox).map_or(workdir, |code| locate(sandbox, &code))
    {
        Source::Temporary(place) => Some(place),
        Source::Permanent | Source::Volume => None,
    };
    let mut undeclared_name = "workdir".to_string();
    while sandbox.launch.outputs.iter().any(|output| *output.id == *undeclared_name) {
        undeclared_name.push('_');
    }
    let identity = sandbox.account.identity.clone();
    Ok(Plan {
        identity: identity.map(|identity| (identity.uid, identity.gid, identity.groups)),
        scratch: text(&sandbox.scratch),
        destination: text(&sandbox.outputs(task, attempt)),
        outputs,
        search_root,
        undeclared_name,
    })
}

/// The absolute path of something below the working directory, without `.` and trailing slashes.
fn job_path(sandbox: &Sandbox, below: &str) -> PathBuf {
    Path::new(&*sandbox.workdir.to_string_lossy()).join(below).components().collect()
}

/// Where the agent will find a directory of the job.
fn locate(sandbox: &Sandbox, directory: &Path) -> Source {
    let temporary = |base, path: &Path| {
        Source::Temporary(BasedPath { base, path: path.to_string_lossy().into_owned() })
    };
    if sandbox.is_on_volume(directory) {
        return Source::Volume;
    }
    if let Ok(below) = directory.strip_prefix(&sandbox.scratch) {
        return temporary(Base::Scratch, below);
    }
    let Some(container) = &sandbox.container else { return Source::Permanent };
    match in_image(&container.root.directory, directory) {
        Some(below) => temporary(Base::Image, &below),
        None if directory == Path::new("/tmp") => temporary(Base::Scratch, Path::new("tmp")),
        None => Source::Permanent,
    }
}

/// The path of a directory relative to the image's root, with the image's links resolved within
/// the image; none: it is mounted from the node.
fn in_image(root: &OwnedFd, directory: &Path) -> Option<PathBuf> {
    let within = ResolveFlags::IN_ROOT | ResolveFlags::NO_XDEV | ResolveFlags::NO_MAGICLINKS;
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let opened = openat2(root, directory, flags, Mode::empty(), within).ok()?;
    let path = |fd: &OwnedFd| std::fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd()));
    Some(path(&opened).ok()?.strip_prefix(path(root).ok()?).ok()?.to_path_buf())
}
