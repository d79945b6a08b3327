//! Two prepare steps. One sets the variables of the outputs that are paths below the working
//! directory. The other writes the *collection plan*, a file that lists the paths that the agent
//! collects after the ranks have exited.
//!
//! Nothing is created for these outputs: scripts may expect to create, replace or rename the path.
//! Both steps come after the image is mounted, since the image may set the working directory.

use super::{Step, code, undeclared};
use crate::file_clock::wait_for_tick;
use crate::launch::Sandbox;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_data::outputs::{
    BaseDirectory, COLLECTION_PLAN_FILE, CollectionPlan, OutputSource, PathInBase, PathOutput,
    cluster_stored_outputs, has_files_to_collect, needs_collection,
};

/// Sets `YARD_OUTPUT_<ID>` for each output below the working directory.
pub(super) struct SetOutputVariables;

impl Step for SetOutputVariables {
    fn name(&self) -> &'static str {
        "outputs"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        for output in sandbox.launch.outputs.clone() {
            if let Some(relative_path) = &output.workdir_path {
                let path = absolute_job_path(sandbox, relative_path);
                super::outputs::set_output_variables(sandbox, &output.id, &path);
            }
        }
        Ok(())
    }
}

/// Writes the collection plan. This step comes last, because a file is treated as a result of the
/// job only if it is at least as new as the plan.
pub(super) struct WriteCollectionPlan;

impl Step for WriteCollectionPlan {
    fn name(&self) -> &'static str {
        "outputs"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let plan = build_collection_plan(sandbox)?;
        let launch = &sandbox.launch;
        let has_directories =
            plan.undeclared_files_root.is_some() || !plan.other_directories.is_empty();
        if !has_directories && !needs_collection(launch) && !launch.has_steps() {
            return Ok(());
        }
        let path = sandbox.shim_dir.join(COLLECTION_PLAN_FILE);
        let file_error = |source| PrepareError::FileAccess { path: path.clone(), source };
        plan.write(&sandbox.shim_dir).map_err(file_error)?;
        // Scripts derive paths such as `${YARD_OUTPUT_MODEL}_merged`. The agent reads the outputs
        // of a batch worker while it runs, so it keeps their directory.
        if cluster_stored_outputs(launch).next().is_some() && launch.worker.is_none() {
            sandbox.account.chown(Path::new(&plan.destination))?;
        }
        // Files that the prepare steps have created must be older than the plan, or they would
        // count as results. So `wait_for_tick` touches the plan until its timestamp advances.
        // Uploaded code does not need this wait, because it is recognized by its contents.
        if launch.prepare.is_some()
            || launch.package_file.is_some()
            || launch.image.is_some()
            || plan.other_directories.iter().any(|it| it.location.base == BaseDirectory::Inputs)
        {
            wait_for_tick(std::fs::File::open(&path).map_err(file_error)?.as_fd());
        }
        Ok(())
    }
}

/// Removes the plan of a job that was not expected to leave files, and has left none. The agent
/// then has nothing to save. No process of the job may be running.
pub(crate) fn discard_needless_collection_plan(sandbox: &Sandbox) {
    let shim_dir = &sandbox.shim_dir;
    if !needs_collection(&sandbox.launch)
        && CollectionPlan::read(shim_dir).is_some_and(|plan| !has_files_to_collect(&plan, shim_dir))
    {
        let _ = std::fs::remove_file(shim_dir.join(COLLECTION_PLAN_FILE));
    }
}

fn build_collection_plan(sandbox: &Sandbox) -> Result<CollectionPlan, PrepareError> {
    let (task, attempt) = sandbox.first_task()?;
    let path_to_string = |path: &Path| path.to_string_lossy().into_owned();
    let workdir = absolute_job_path(sandbox, "");
    let workdir_source = locate_directory(sandbox, &workdir);
    let outputs = sandbox.launch.outputs.iter().filter_map(|output| {
        let relative_path = output.workdir_path.as_deref()?;
        let absolute_path = absolute_job_path(sandbox, relative_path);
        let source = if sandbox.is_on_volume(&absolute_path) {
            OutputSource::Volume
        } else {
            workdir_source.join(relative_path)
        };
        let name = output.id.to_string();
        Some(PathOutput {
            name,
            declared_path: relative_path.into(),
            job_path: path_to_string(&absolute_path),
            source,
        })
    });
    let outputs = outputs.collect();
    // The agent looks for undeclared files in the code directory or, if the job has none, in the
    // working directory. It does so only if that directory is deleted with the assignment, as the
    // scratch directory and the image's writable layer are.
    let scanned_directory = code::code_directory(sandbox)
        .map_or(workdir_source, |directory| locate_directory(sandbox, &directory));
    let undeclared_files_root = match scanned_directory {
        OutputSource::BaseDirectory(path) => Some(path),
        OutputSource::UserDirectory | OutputSource::Volume => None,
    };
    // Undeclared files are stored as one more output, whose name must differ from the declared
    // ones.
    let mut undeclared_name = "workdir".to_string();
    while sandbox.launch.outputs.iter().any(|output| *output.id == *undeclared_name) {
        undeclared_name.push('_');
    }
    let identity = sandbox.account.identity.clone();
    Ok(CollectionPlan {
        identity: identity.map(|identity| (identity.uid, identity.gid, identity.groups)),
        scratch_directory: path_to_string(&sandbox.scratch_dir),
        destination: path_to_string(&sandbox.stored_outputs_directory(task, attempt)),
        outputs,
        undeclared_files_root,
        undeclared_output_name: undeclared_name,
        other_directories: undeclared::other_directories(sandbox),
        skipped_paths: undeclared::skipped_paths(sandbox),
    })
}

/// Converts a path relative to the working directory to an absolute one, as the job sees it. The
/// result has no `.` components and no trailing slash.
pub(super) fn absolute_job_path(sandbox: &Sandbox, relative_path: &str) -> PathBuf {
    Path::new(&*sandbox.workdir.to_string_lossy()).join(relative_path).components().collect()
}

/// Determines where the agent will find one of the job's directories when it collects outputs.
/// The scratch directory and the image's writable layer are the *base directories*, which are
/// deleted with the assignment. A user directory outlives the assignment.
pub(super) fn locate_directory(sandbox: &Sandbox, directory: &Path) -> OutputSource {
    let source_in_base = |base, path: &Path| {
        OutputSource::BaseDirectory(PathInBase { base, path: path.to_string_lossy().into_owned() })
    };
    if sandbox.is_on_volume(directory) {
        return OutputSource::Volume;
    }
    if let Ok(relative_path) = sandbox.undo_code_mount(directory).strip_prefix(&sandbox.scratch_dir)
    {
        return source_in_base(BaseDirectory::Scratch, relative_path);
    }
    let Some(container) = &sandbox.container else { return OutputSource::UserDirectory };
    match path_in_image(&container.root.directory, directory) {
        Some(relative_path) => source_in_base(BaseDirectory::WritableLayer, &relative_path),
        // A container's `/tmp` is mounted from the scratch directory.
        None if directory == Path::new("/tmp") => {
            source_in_base(BaseDirectory::Scratch, Path::new("tmp"))
        }
        None => OutputSource::UserDirectory,
    }
}

/// The path of a directory relative to the image's root, with symlinks resolved within the image.
/// Returns `None` if the directory is on another mount, such as one from the node, or cannot be
/// opened.
pub(super) fn path_in_image(root: &OwnedFd, directory: &Path) -> Option<PathBuf> {
    let resolve_flags = ResolveFlags::IN_ROOT | ResolveFlags::NO_XDEV | ResolveFlags::NO_MAGICLINKS;
    let open_flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory_fd = openat2(root, directory, open_flags, Mode::empty(), resolve_flags).ok()?;
    let path_of = |fd: &OwnedFd| std::fs::read_link(format!("/proc/self/fd/{}", fd.as_raw_fd()));
    let resolved_path = path_of(&directory_fd).ok()?;
    let root_path = path_of(root).ok()?;
    Some(resolved_path.strip_prefix(root_path).ok()?.to_path_buf())
}
