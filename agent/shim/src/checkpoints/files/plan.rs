//! The snapshot plan: where the preserved paths of an assignment are. The shim writes it to its own
//! directory, which the job cannot change.

use super::names;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};
use yard_agent_base::shim_dir::{MANAGED_CHECKPOINT_DIR, SNAPSHOT_PLAN_FILE, WRITABLE_LAYER_DIR};
use yard_common::id::AttemptNumber;
use yard_common::spec::policy::CheckpointFormat;
use yard_core::launch::CheckpointSettings;

/// The directory of a snapshot that has the outputs which are not below the working directory.
pub const OUTPUTS_NAME: &str = ".yard-outputs";
/// The same for all outputs of a job without `checkpoint.path`. Downloads omit names with this
/// prefix.
pub(crate) const HIDDEN_OUTPUTS_NAME: &str = ".yard-snapshot-outputs";

/// The directories of an attempt with managed checkpoints.
///
/// With `checkpoint.mode: simple`, both are the assignment's checkpoint directory. In `published`
/// mode, the job must save to an empty directory, so they are two separate subdirectories.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directories {
    /// `$YARD_CHECKPOINT_DIR`.
    pub save: PathBuf,
    /// The directory into which the checkpoint to resume from is restored.
    pub restore: PathBuf,
}

/// What an assignment preserves, and how.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Plan {
    /// The entries of `checkpoint.path`, or else [`Directories::roots`], and then the outputs.
    pub roots: Vec<Root>,
    /// The working directory; `None` unless it is deleted with the attempt.
    pub workdir: Option<Root>,
    /// This node's index in the gang.
    pub position: u32,
    /// The number of nodes in the gang.
    pub node_count: u32,
    /// The job's `checkpoint.format`.
    pub format: Option<Box<str>>,
    /// The job's `checkpoint.keep`.
    pub keep_count: Option<u32>,
    /// The paths in a snapshot of the outputs that are declared as paths.
    #[serde(default)]
    pub output_names: Vec<String>,
    /// The name of the restored checkpoint, unless it is another job's.
    pub own_resume_name: Option<String>,
    /// Whether the attempt has a restored checkpoint.
    pub is_resumed: bool,
    /// Whether the job has `checkpoint.resume_args` or `resume_flag`.
    pub has_resume_arguments: bool,
    /// Whether the job has no `checkpoint.path`, so that its checkpoints are reported.
    #[serde(default)]
    pub is_reported: bool,
    /// If the agent has made this plan while the ranks ran, the time at which they started.
    #[serde(default)]
    pub adopted_start: Option<SystemTime>,
    /// Whether the outputs start empty, because the checkpoint is of a job that has succeeded.
    #[serde(default)]
    pub has_new_outputs: bool,
    /// Whether a commit to a database counts as a save.
    #[serde(default)]
    pub saves_databases: bool,
    /// Whether the resume arguments have `$YARD_RESUME_STEP`.
    #[serde(default)]
    pub needs_step: bool,
}

/// A preserved file or directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Root {
    /// Its path in a snapshot; empty for the working directory.
    pub name: String,
    /// Its path as the job sees it.
    pub in_job: PathBuf,
    /// Its path on the node. For a path in an image, that is relative to the writable layer, which
    /// has only the files that the job wrote.
    pub on_node: PathBuf,
    /// Its path relative to the root of the image, if it is in one.
    pub in_image: Option<PathBuf>,
    /// Whether it is an output, whose files trigger no snapshot.
    pub is_output: bool,
}

/// The path in a snapshot of an entry of `checkpoint.path`: relative, and without `.`.
#[must_use]
pub fn name_of(declared_path: &str) -> String {
    let is_normal = |component: &Component<'_>| matches!(component, Component::Normal(_));
    let path: PathBuf = Path::new(declared_path).components().filter(is_normal).collect();
    names::to_text(path.as_os_str())
}

/// Makes the writable layer of an assignment's image the current directory, if there is one.
///
/// The layer may have setuid programs, so only root can reach it by its path. Call this before
/// switching to the job's user. The kernel then hides the directory from that user's processes.
pub(crate) fn enter_writable_layer(shim_dir: &Path) -> io::Result<()> {
    match std::env::set_current_dir(shim_dir.join(WRITABLE_LAYER_DIR).join("upper")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

impl Directories {
    /// The directories below `root`, which is the assignment's checkpoint directory.
    #[must_use]
    pub fn below(
        root: &Path,
        settings: &CheckpointSettings,
        attempt: AttemptNumber,
    ) -> Directories {
        if settings.is_published_mode {
            Directories {
                save: root.join(format!("attempt-{attempt}")),
                restore: root.join("resume"),
            }
        } else {
            Directories { save: root.into(), restore: root.into() }
        }
    }

    /// The assignment's checkpoint directory on the node.
    #[must_use]
    pub fn root_on_node(shim_dir: &Path) -> PathBuf {
        shim_dir.join(MANAGED_CHECKPOINT_DIR)
    }

    /// The roots of these directories, which the job sees as `in_job`. They have one name, so a
    /// checkpoint has the restored files too, unless the job has saved newer ones.
    #[must_use]
    pub fn roots(&self, in_job: &Directories) -> Vec<Root> {
        let mut pairs = vec![(&self.save, &in_job.save), (&self.restore, &in_job.restore)];
        pairs.dedup();
        let to_root = |(on_node, in_job): (&PathBuf, &PathBuf)| Root {
            in_job: in_job.clone(),
            on_node: on_node.clone(),
            ..Root::default()
        };
        pairs.into_iter().map(to_root).collect()
    }
}

impl Plan {
    /// Stores the plan for the processes of the job's user.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, shim_dir: &Path) -> io::Result<()> {
        let path = shim_dir.join(SNAPSHOT_PLAN_FILE);
        let new_path = path.with_extension("new");
        fs::write(&new_path, serde_json::to_vec(self)?)?;
        fs::set_permissions(&new_path, fs::Permissions::from_mode(0o644))?;
        fs::rename(new_path, path)
    }

    pub(crate) fn read(shim_dir: &Path) -> io::Result<Plan> {
        Ok(serde_json::from_slice(&fs::read(shim_dir.join(SNAPSHOT_PLAN_FILE))?)?)
    }

    pub(crate) fn parse_format(&self) -> Option<CheckpointFormat> {
        self.format.as_ref()?.parse().ok()
    }

    /// Whether a name belongs to an output, even inside a checkpoint path.
    pub(crate) fn is_output(&self, name: &str) -> bool {
        let mut roots = self.roots.iter().filter(|root| root.is_output);
        roots.any(|root| names::below(name, &root.name).is_some())
            || self.output_names.iter().any(|output| names::below(name, output).is_some())
    }

    /// Where a name of a snapshot belongs. A name that no root contains, as in a snapshot of
    /// another job, belongs below the working directory.
    pub(crate) fn locate(&self, name: &str) -> Option<Root> {
        let contains = |root: &&Root| names::below(name, &root.name).is_some();
        let roots = self.roots.iter().filter(contains);
        let root = roots.max_by_key(|root| (root.name.len(), !root.is_output));
        let root = root.or(self.workdir.as_ref())?;
        let rest = names::to_path(names::below(name, &root.name)?);
        let join = |path: &PathBuf| path.join(&rest).components().collect::<PathBuf>();
        Some(Root {
            name: name.into(),
            in_job: join(&root.in_job),
            on_node: join(&root.on_node),
            in_image: root.in_image.as_ref().map(join),
            is_output: root.is_output,
        })
    }
}

impl Root {
    /// The name of the target of the symlink `link_name`; `None` unless that is in this root.
    pub(crate) fn name_of_target(&self, link_name: &str, target: &Path) -> Option<String> {
        let link = self.in_job.join(names::to_path(names::below(link_name, &self.name)?));
        let mut resolved = PathBuf::new();
        for component in link.parent()?.join(target).components() {
            match component {
                Component::ParentDir => _ = resolved.pop(),
                _ => resolved.push(component),
            }
        }
        let rest = resolved.strip_prefix(&self.in_job).ok()?;
        Some(names::join(&self.name, &names::to_text(rest.as_os_str())))
    }
}
