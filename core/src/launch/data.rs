//! The data in a launch spec: code, volumes, inputs, outputs and secrets.

use super::CompileError;
use crate::job::CodeRef;
use minicbor::{Decode, Encode};
use std::fmt;
use yard_common::id::JobId;
use yard_common::spec::JobSpec;
use yard_common::spec::named_data::DataRef;
use yard_common::spec::run::SecretAs;
use yard_common::spec::storage::{Mount, Output};

/// One volume of a job, and how it is mounted. The kind and the options are strings, so that a new
/// kind of volume needs no change to this type.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MountSpec {
    /// The kind of volume, such as `nfs`.
    #[n(0)]
    pub kind: Box<str>,
    /// The mount source, in the syntax of its kind: `10.0.0.4:/data`.
    #[n(1)]
    pub source: Box<str>,
    /// The validated mount options, sorted by name.
    #[n(2)]
    pub options: Vec<(Box<str>, Box<str>)>,
    /// The name of the workspace secret with the volume's credentials, if it needs any.
    #[n(3)]
    pub secret: Option<Box<str>>,
    /// The mount point. A relative path is below `YARD_JOB_MOUNT_ROOT`.
    #[n(4)]
    pub target: Box<str>,
    /// A subdirectory to mount instead of the whole volume.
    #[n(5)]
    pub subdirectory: Option<Box<str>>,
    /// Whether the volume is mounted read-only.
    #[n(6)]
    pub read_only: bool,
    /// The name of the capability that means "can reach the volume's server". A job with this
    /// volume requires the capability, which a node reports as unavailable while the server is
    /// unreachable. `None` if the volume has no server.
    #[n(7)]
    pub reachability_capability: Option<Box<str>>,
    /// Whether world-readable files are cached once for all Unix accounts of a node.
    #[n(8)]
    #[cbor(default)]
    pub is_public: bool,
}

/// A directory or file that the job reads.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct InputSpec {
    /// The input's id. Ranks find its path in `YARD_INPUT_<ID>`.
    #[n(0)]
    pub id: Box<str>,
    /// The path of the input.
    #[n(1)]
    pub path: Box<str>,
    /// Whether the node copies the input to its own disk.
    #[n(2)]
    pub should_cache: bool,
    /// Whether the job runs even if the input is missing.
    #[n(3)]
    pub is_optional: bool,
    /// The job whose output is this input; `path` then starts with the name of that output.
    #[n(4)]
    pub producer_job: Option<JobId>,
    /// The version, if this input is named data; `path` then starts with the name of the data.
    #[n(5)]
    pub data_version: Option<u32>,
}

impl InputSpec {
    /// Whether the agent downloads the input from the cluster: it is a job's output, or named data.
    #[must_use]
    pub fn is_fetched(&self) -> bool {
        self.producer_job.is_some() || self.data_version.is_some()
    }
}

/// A directory or file that the job writes, and that outlives it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OutputSpec {
    /// The output's id. Ranks find its path in `YARD_OUTPUT_<ID>`.
    #[n(0)]
    pub id: Box<str>,
    /// Where the output is stored.
    #[n(1)]
    pub destination: OutputDestination,
    /// The path below the working directory from which the output is collected when the attempt
    /// ends. `None` if the job writes directly to the destination.
    #[n(2)]
    pub workdir_path: Option<Box<str>>,
    /// How long the cluster stores the output, in milliseconds; `None` until its job is removed.
    #[n(3)]
    pub keep_ms: Option<u64>,
}

/// The destination of an output.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum OutputDestination {
    /// The cluster stores the output, for the user to download.
    #[n(0)]
    Cluster,
    /// A per-job directory below a prefix.
    #[n(1)]
    UnderPrefix {
        /// The parent of the per-job directories.
        #[n(0)]
        prefix: Box<str>,
        /// A subdirectory of the per-job directory.
        #[n(1)]
        suffix: Option<Box<str>>,
    },
    /// Exactly this path.
    #[n(2)]
    ExactPath(#[n(0)] Box<str>),
}

/// A reference to a secret of the job's workspace. It never contains the value.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SecretSpec {
    /// The environment variable through which ranks get the secret.
    #[n(0)]
    pub variable: Box<str>,
    /// The name of the secret.
    #[n(1)]
    pub name: Box<str>,
    /// Whether the variable holds the value, and not the path of a file with it.
    #[n(2)]
    pub is_value_in_variable: bool,
    /// Whether the value is masked in logs.
    #[n(3)]
    #[cbor(default)]
    pub is_masked: bool,
}

/// The code and the volumes of a job, which come from the cluster's state and not from the job
/// file.
#[derive(Clone, Copy)]
pub struct DataSources<'a> {
    /// The job's uploaded code.
    pub code: Option<&'a CodeRef>,
    /// Looks up a workspace volume by name. `compile_mount` then sets the mount point, the
    /// subdirectory and the access mode from the job file.
    pub find_volume: &'a dyn Fn(&str) -> Option<MountSpec>,
}

impl DataSources<'_> {
    /// No uploaded code, and no volumes.
    pub const NONE: DataSources<'static> = DataSources { code: None, find_volume: &|_| None };
}

impl fmt::Debug for DataSources<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DataSources").field("code", &self.code).finish_non_exhaustive()
    }
}

/// The volumes of a job, sorted by mount point.
pub(super) fn compile_mounts(
    spec: &JobSpec,
    sources: &DataSources<'_>,
) -> Result<Vec<MountSpec>, CompileError> {
    let mounts: Result<Vec<MountSpec>, CompileError> =
        spec.mounts.iter().map(|mount| compile_mount(mount, sources)).collect();
    let mut mounts = mounts?;
    mounts.sort_by(|left, right| left.target.cmp(&right.target));
    Ok(mounts)
}

fn compile_mount(mount: &Mount, sources: &DataSources<'_>) -> Result<MountSpec, CompileError> {
    let name = mount.name.as_ref().map_or("", |name| name.as_str());
    let resolved_volume = inline_volume(mount).or_else(|| (sources.find_volume)(name));
    let volume = resolved_volume.ok_or_else(|| CompileError::VolumeRemoved(name.into()))?;
    Ok(MountSpec {
        target: mount.path.as_str().into(),
        subdirectory: mount.sub.as_ref().map(|subdirectory| subdirectory.as_str().into()),
        read_only: volume.read_only || mount.read_only,
        ..volume
    })
}

/// The NFS volume that a mount defines in the job file; `None` if the mount names a workspace
/// volume.
fn inline_volume(mount: &Mount) -> Option<MountSpec> {
    let export = mount.nfs.as_ref()?;
    let version = mount.options.version.map(|version| ("version", version.as_str().to_string()));
    let nconnect = mount.options.nconnect.map(|count| ("nconnect", count.get().to_string()));
    let options = [nconnect, version].into_iter().flatten();
    let volume = MountSpec {
        kind: "nfs".into(),
        source: format!("{}:{}", export.server, export.path.as_str()).into(),
        options: options.map(|(name, value)| (name.into(), value.into())).collect(),
        secret: None,
        // `compile_mount` sets the mount point, the subdirectory and the access mode.
        target: "".into(),
        subdirectory: None,
        read_only: false,
        reachability_capability: None,
        is_public: false,
    };
    // A workspace is needed only to identify a volume's secret, and an inline volume has none.
    let no_workspace = None;
    Some(volume.with_reachability_capability(no_workspace))
}

pub(super) fn compile_inputs(spec: &JobSpec) -> Vec<InputSpec> {
    let inputs = spec.inputs.iter().map(|(id, input)| InputSpec {
        id: id.as_str().into(),
        path: match &input.data {
            Some(data) => DataRef { version: None, ..data.clone() }.to_string().into(),
            None => input.path_text().into(),
        },
        should_cache: input.cache,
        is_optional: input.optional,
        producer_job: input.job.as_ref().and_then(|producer| producer.id()),
        data_version: input.data.as_ref().and_then(|data| data.version),
    });
    inputs.collect()
}

pub(super) fn compile_outputs(spec: &JobSpec) -> Vec<OutputSpec> {
    let destination_of = |output: &Output| match output {
        Output::Default | Output::Workdir(_) => OutputDestination::Cluster,
        Output::Under { under, suffix } => OutputDestination::UnderPrefix {
            prefix: under.as_str().into(),
            suffix: suffix.as_ref().map(|suffix| suffix.as_str().into()),
        },
        Output::Path(path) => OutputDestination::ExactPath(path.as_str().into()),
    };
    let workdir_path_of = |output: &Output| match output {
        Output::Workdir(path) => Some(path.as_str().into()),
        Output::Default | Output::Under { .. } | Output::Path(_) => None,
    };
    let outputs = spec.outputs.0.iter().map(|(id, output)| OutputSpec {
        id: id.as_str().into(),
        destination: destination_of(output),
        workdir_path: workdir_path_of(output),
        keep_ms: spec.outputs.keep(id).map(|keep| keep.ms()),
    });
    outputs.collect()
}

pub(super) fn compile_secrets(spec: &JobSpec) -> Vec<SecretSpec> {
    let secrets = spec.secrets.iter().map(|(variable, secret)| SecretSpec {
        variable: variable.as_str().into(),
        name: secret.secret.as_str().into(),
        is_value_in_variable: secret.delivery == SecretAs::Env,
        is_masked: true,
    });
    secrets.collect()
}
