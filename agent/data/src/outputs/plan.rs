//! The collection plan: which files to collect from the working directory of an assignment. The
//! plan is a file in the shim's directory, which the job cannot change. It is removed after
//! collection.

use minicbor::{Decode, Encode};
use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use yard_agent_base::shim_dir::{JOB_INPUTS_DIR, WRITABLE_LAYER_DIR};
use yard_agent_base::tree::{TreeEntry, WalkRoot};
use yard_common::limits::ASSIGNMENT_DETAIL_BYTES_MAX;
use yard_common::spec::task_paths::IMAGE_ENTRY_PREFIX;
use yard_runtime::files;

/// The name of the plan's file. Files that changed after the plan was written count as written by
/// the job.
pub const COLLECTION_PLAN_FILE: &str = "collect";
/// The name of a retained scratch directory, inside the shim's directory. A scratch directory is
/// moved there if its assignment is released before its files are collected, for example after a
/// reboot.
pub const RETAINED_SCRATCH_DIRECTORY: &str = "scratch";

/// The files to collect for an assignment, and the user who collects them.
#[derive(Clone, Debug, Encode, Decode)]
pub struct CollectionPlan {
    /// The UID, the primary GID and the supplementary GIDs with which the files are collected. If
    /// `None`, those of the agent.
    #[n(0)]
    pub identity: Option<(u32, u32, Vec<u32>)>,
    /// The assignment's scratch directory.
    #[n(1)]
    pub scratch_directory: String,
    /// The attempt's directory of outputs, which has one subdirectory per output.
    #[n(2)]
    pub destination: String,
    /// The outputs that are declared as paths.
    #[n(3)]
    pub outputs: Vec<PathOutput>,
    /// The directory to scan for undeclared files: the job's code directory or, if the job has no
    /// code, its working directory. `None` if that directory outlives the assignment.
    #[n(4)]
    pub undeclared_files_root: Option<PathInBase>,
    /// The name of the output that receives the undeclared files.
    #[n(5)]
    pub undeclared_output_name: String,
    /// The other directories to scan for undeclared files.
    #[n(6)]
    #[cbor(default)]
    pub other_directories: Vec<OtherDirectory>,
    /// Paths that hold no results, such as the job's `TMPDIR`.
    #[n(7)]
    #[cbor(default)]
    pub skipped_paths: Vec<PathInBase>,
}

/// A directory other than the working directory that the job can write, and that is deleted with
/// the assignment.
#[derive(Clone, Debug, Encode, Decode)]
pub struct OtherDirectory {
    /// Where the directory is stored.
    #[n(0)]
    pub location: PathInBase,
    /// The prefix that its entries get in the output for undeclared files.
    #[n(1)]
    pub entry_prefix: String,
}

/// An output that the job file declares as a path, relative to the job's working directory.
/// `source` says where that path is stored.
#[derive(Clone, Debug, Encode, Decode)]
pub struct PathOutput {
    /// The name of the output.
    #[n(0)]
    pub name: String,
    /// The path as written in the job file, for messages.
    #[n(1)]
    pub declared_path: String,
    /// The absolute path as the job's processes see it.
    #[n(2)]
    pub job_path: String,
    /// Where the job writes the output.
    #[n(3)]
    pub source: OutputSource,
}

/// Where the files of an output are stored while the job runs.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum OutputSource {
    /// In a directory that is deleted with the assignment: the files are moved.
    #[n(0)]
    BaseDirectory(#[n(0)] PathInBase),
    /// In one of the user's own directories, where the agent sees the same path as the job: the
    /// files are copied.
    #[n(1)]
    UserDirectory,
    /// On a volume, which only the job's processes see.
    #[n(2)]
    Volume,
}

/// A relative path below one of the assignment's directories.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PathInBase {
    /// The directory that `path` is relative to.
    #[n(0)]
    pub base: BaseDirectory,
    /// The path below `base`.
    #[n(1)]
    pub path: String,
}

/// A directory that is deleted with the assignment. Only the agent can change the components of its
/// path, so the job cannot replace one with a symlink.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum BaseDirectory {
    /// The scratch directory of the assignment.
    #[n(0)]
    Scratch,
    /// The writable layer of the job's image.
    #[n(1)]
    WritableLayer,
    /// The directory of the inputs that the node has downloaded.
    #[n(2)]
    Inputs,
    /// The writable layer of the image of a job step, with the id in [`step_layer_name`].
    #[n(3)]
    StepLayer(#[n(0)] u64),
}

/// The name of the directory for the writable layer of a job step.
#[must_use]
pub fn step_layer_name(id: u64) -> String {
    format!("step-{id:016x}")
}

impl CollectionPlan {
    /// Reads the plan from a shim's directory. Returns `None` if there is no readable plan, as
    /// after a collection. Adds the writable layers of the job steps that have started since.
    pub fn read(shim_dir: &Path) -> Option<CollectionPlan> {
        let path = shim_dir.join(COLLECTION_PLAN_FILE);
        let bytes = files::read(&path, 2 * ASSIGNMENT_DETAIL_BYTES_MAX).ok()?;
        let mut plan: CollectionPlan = minicbor::decode(&bytes).ok()?;
        let layers = std::fs::read_dir(shim_dir.join(WRITABLE_LAYER_DIR)).into_iter().flatten();
        plan.other_directories.extend(layers.filter_map(|layer| {
            let name = layer.ok()?.file_name();
            let id = u64::from_str_radix(name.to_str()?.strip_prefix("step-")?, 16).ok()?;
            let location = PathInBase { base: BaseDirectory::StepLayer(id), path: String::new() };
            Some(OtherDirectory { location, entry_prefix: IMAGE_ENTRY_PREFIX.into() })
        }));
        Some(plan)
    }

    /// Writes the plan into the directory of a shim.
    pub fn write(&self, shim_dir: &Path) -> io::Result<()> {
        std::fs::write(
            shim_dir.join(COLLECTION_PLAN_FILE),
            minicbor::to_vec(self).map_err(io::Error::other)?,
        )
    }

    /// Opens a base directory.
    pub(super) fn open_base(&self, shim_dir: &Path, base: BaseDirectory) -> io::Result<OwnedFd> {
        let retained_scratch = shim_dir.join(RETAINED_SCRATCH_DIRECTORY);
        let path = match base {
            BaseDirectory::Scratch if retained_scratch.symlink_metadata().is_ok() => {
                retained_scratch
            }
            BaseDirectory::Scratch => PathBuf::from(&self.scratch_directory),
            BaseDirectory::WritableLayer => shim_dir.join(WRITABLE_LAYER_DIR).join("upper"),
            BaseDirectory::Inputs => shim_dir.join(JOB_INPUTS_DIR),
            BaseDirectory::StepLayer(id) => {
                shim_dir.join(WRITABLE_LAYER_DIR).join(step_layer_name(id)).join("upper")
            }
        };
        Ok(WalkRoot::open(&path)?.entry().open_directory()?)
    }
}

impl OutputSource {
    /// Where the file or directory at `relative_path` within this output is stored.
    pub fn join(&self, relative_path: &str) -> OutputSource {
        match self {
            OutputSource::BaseDirectory(PathInBase { base, path }) => {
                let path = Path::new(path).join(relative_path).to_string_lossy().into_owned();
                OutputSource::BaseDirectory(PathInBase { base: *base, path })
            }
            OutputSource::UserDirectory | OutputSource::Volume => self.clone(),
        }
    }
}

impl PathInBase {
    /// Opens this directory below the open `base`, without following a symlink or crossing a mount.
    pub(super) fn open_below(&self, base: OwnedFd) -> io::Result<OwnedFd> {
        Path::new(&self.path).iter().try_fold(base, |parent, name| {
            let name = CString::new(name.as_bytes())?;
            Ok(TreeEntry { parent: parent.as_fd(), name: &name }.open_directory()?)
        })
    }
}
