//! The snapshot plan: where the preserved paths of an assignment are. The shim writes it to its own
//! directory, which the job cannot change.

use super::names;
use serde::{Deserialize, Serialize};
use std::path::{Component, Path, PathBuf};
use std::{fs, io};
use yard_agent_base::shim_dir::{SNAPSHOT_PLAN_FILE, WRITABLE_LAYER_DIR};
use yard_common::spec::policy::CheckpointFormat;

/// The directory of a snapshot that has the outputs which are not below the working directory.
pub(crate) const OUTPUTS_NAME: &str = ".yard-outputs";
/// The same for all outputs of a job without `checkpoint.path`. Downloads omit names with this
/// prefix.
pub(crate) const HIDDEN_OUTPUTS_NAME: &str = ".yard-snapshot-outputs";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// The entries of `checkpoint.path`, and then the job's outputs.
    pub(crate) roots: Vec<Root>,
    /// The working directory; `None` unless it is deleted with the attempt.
    pub(crate) workdir: Option<Root>,
    /// This node's index in the gang.
    pub(crate) position: u32,
    pub(crate) node_count: u32,
    /// The job's `checkpoint.format`.
    pub(crate) format: Option<Box<str>>,
    /// The job's `checkpoint.keep`.
    pub(crate) keep_count: Option<u32>,
    /// The paths in a snapshot of the outputs that are declared as paths.
    #[serde(default)]
    pub(crate) output_names: Vec<String>,
    /// The name of the restored checkpoint, unless it is another job's.
    pub(crate) own_resume_name: Option<String>,
    /// Whether the attempt has a restored checkpoint.
    pub(crate) is_resumed: bool,
    /// Whether the job has `checkpoint.resume_args` or `resume_flag`.
    pub(crate) has_resume_arguments: bool,
    /// For a job without `checkpoint.path`, the directory in which its checkpoint is restored. Only
    /// the outputs are moved from there.
    #[serde(default)]
    pub(crate) restore_directory: Option<PathBuf>,
    /// Whether the outputs start empty, because the checkpoint is of a job that has succeeded.
    #[serde(default)]
    pub(crate) has_new_outputs: bool,
    /// Whether a commit to a database counts as a save.
    #[serde(default)]
    pub(crate) saves_databases: bool,
}

/// A preserved file or directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Root {
    /// Its path in a snapshot; empty for the working directory.
    pub(crate) name: String,
    /// Its path as the job sees it.
    pub(crate) in_job: PathBuf,
    /// Its path on the node. For a path in an image, that is relative to the writable layer, which
    /// has only the files that the job wrote. See [`enter_writable_layer`].
    pub(crate) on_node: PathBuf,
    /// Its path relative to the root of the image, if it is in one.
    pub(crate) in_image: Option<PathBuf>,
    /// Whether it is an output, whose files trigger no snapshot.
    pub(crate) is_output: bool,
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
pub(in crate::checkpoints) fn enter_writable_layer(shim_dir: &Path) -> io::Result<()> {
    match std::env::set_current_dir(shim_dir.join(WRITABLE_LAYER_DIR).join("upper")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

impl Plan {
    pub(super) fn read(shim_dir: &Path) -> io::Result<Plan> {
        Ok(serde_json::from_slice(&fs::read(shim_dir.join(SNAPSHOT_PLAN_FILE))?)?)
    }

    pub(super) fn parse_format(&self) -> Option<CheckpointFormat> {
        self.format.as_ref()?.parse().ok()
    }

    /// Whether a name belongs to an output, even inside a checkpoint path.
    pub(super) fn is_output(&self, name: &str) -> bool {
        let mut roots = self.roots.iter().filter(|root| root.is_output);
        roots.any(|root| names::below(name, &root.name).is_some())
            || self.output_names.iter().any(|output| names::below(name, output).is_some())
    }

    /// Where a name of a snapshot belongs. A name that no root contains, as in a snapshot of
    /// another job, belongs below the working directory.
    pub(crate) fn locate(&self, name: &str) -> Option<Root> {
        let contains = |root: &&Root| names::below(name, &root.name).is_some();
        let roots = self.roots.iter().filter(contains);
        let root = roots.max_by_key(|root| (!root.is_output, root.name.len()));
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
