//! What an assignment gets from elsewhere, and leaves for others: code, volumes, inputs, outputs
//! and secrets.

use super::CompileError;
use minicbor::{Decode, Encode};
use std::fmt;
use yard_common::id::JobId;
use yard_common::spec::JobSpec;
use yard_common::spec::run::SecretAs;
use yard_common::spec::storage::{Mount, Output};

/// Files that are shipped with a job. The coordinators keep them outside of the log.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CodeRef {
    /// SHA-256 of their manifest, which names each file by its own.
    #[n(0)]
    #[cbor(with = "minicbor::bytes")]
    pub tree: [u8; 32],
    /// Bytes of all files.
    #[n(1)]
    pub bytes: u64,
    /// How many there are.
    #[n(2)]
    pub files: u32,
    /// The revision of git that they were made of, for people; with `+` if they differ from it.
    #[n(3)]
    pub revision: Option<Box<str>>,
}

/// One volume of a job. Kind and options are data: a new kind changes no type here.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MountSpec {
    /// Such as `nfs`.
    #[n(0)]
    pub kind: Box<str>,
    /// What is mounted, as its kind writes it: `10.0.0.4:/data`.
    #[n(1)]
    pub source: Box<str>,
    /// Checked options, sorted by name.
    #[n(2)]
    pub options: Vec<(Box<str>, Box<str>)>,
    /// The secret with its credentials, of the job's workspace; none: it needs none.
    #[n(3)]
    pub secret: Option<Box<str>>,
    /// Where it appears; relative: below `YARD_JOB_MOUNT_ROOT`.
    #[n(4)]
    pub target: Box<str>,
    /// A directory of the volume in place of the whole.
    #[n(5)]
    pub sub: Option<Box<str>>,
    /// Whether writing is refused.
    #[n(6)]
    pub read_only: bool,
    /// That its server answers, as a capability: by this name jobs need it, and nodes say that it
    /// does not. None: it has no server.
    #[n(7)]
    pub answers: Option<Box<str>>,
    /// Whether what everybody may read there is copied once for all accounts of a node.
    #[n(8)]
    #[cbor(default)]
    pub public: bool,
}

/// A directory or file that the job reads.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct InputSpec {
    /// Its id: the path is in `YARD_INPUT_<ID>`.
    #[n(0)]
    pub id: Box<str>,
    /// Where it is.
    #[n(1)]
    pub path: Box<str>,
    /// Whether the node copies it to its own disk.
    #[n(2)]
    pub cached: bool,
    /// Whether the job also runs without it.
    #[n(3)]
    pub optional: bool,
    /// The job whose output it is; the path then starts with the name of the output.
    #[n(4)]
    pub job: Option<JobId>,
}

/// A directory that the job writes, and that outlives it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OutputSpec {
    /// Its id: the path is in `YARD_OUTPUT_<ID>`.
    #[n(0)]
    pub id: Box<str>,
    /// Where it goes.
    #[n(1)]
    pub to: OutputPlace,
    /// The path below the working directory from which it is collected when the attempt ends;
    /// none: the job writes to its place directly.
    #[n(2)]
    pub from: Option<Box<str>>,
}

/// Where an output goes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum OutputPlace {
    /// The cluster keeps it for the user.
    #[n(0)]
    Kept,
    /// A directory of the job's own below this one.
    #[n(1)]
    Below {
        /// The directory above all jobs.
        #[n(0)]
        prefix: Box<str>,
        /// A directory below the job's.
        #[n(1)]
        suffix: Option<Box<str>>,
    },
    /// Exactly there.
    #[n(2)]
    At(#[n(0)] Box<str>),
}

/// A secret of the job's workspace: never its value.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SecretSpec {
    /// The variable that ranks find it by.
    #[n(0)]
    pub variable: Box<str>,
    /// Its name.
    #[n(1)]
    pub name: Box<str>,
    /// Whether the variable holds the value, and not the path of a file with it.
    #[n(2)]
    pub as_value: bool,
    /// Whether the value is masked in logs.
    #[n(3)]
    #[cbor(default)]
    pub masked: bool,
}

/// What the text of a job does not say, and the cluster knows.
#[derive(Clone, Copy)]
pub struct Sources<'a> {
    /// The files that came with the job.
    pub code: Option<&'a CodeRef>,
    /// A volume of the job's workspace by its name; target, sub-directory and mode are the job's.
    pub volume: &'a dyn Fn(&str) -> Option<MountSpec>,
}

impl Sources<'_> {
    /// A job that came alone, in a workspace without volumes.
    pub const NONE: Sources<'static> = Sources { code: None, volume: &|_| None };
}

impl fmt::Debug for Sources<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sources").field("code", &self.code).finish_non_exhaustive()
    }
}

/// The volumes of a job, a directory before what lies below it.
pub(super) fn mounts(
    spec: &JobSpec,
    sources: &Sources<'_>,
) -> Result<Vec<MountSpec>, CompileError> {
    let mounts: Result<Vec<MountSpec>, CompileError> =
        spec.mounts.iter().map(|mount| one_mount(mount, sources)).collect();
    let mut mounts = mounts?;
    mounts.sort_by(|a, b| a.target.cmp(&b.target));
    Ok(mounts)
}

fn one_mount(mount: &Mount, sources: &Sources<'_>) -> Result<MountSpec, CompileError> {
    let name = mount.name.as_ref().map_or("", |name| name.as_str());
    let found = of_job(mount).or_else(|| (sources.volume)(name));
    let volume = found.ok_or_else(|| CompileError::Volume(name.into()))?;
    Ok(MountSpec {
        target: mount.path.as_str().into(),
        sub: mount.sub.as_ref().map(|sub| sub.as_str().into()),
        read_only: volume.read_only || mount.read_only,
        ..volume
    })
}

/// A volume that the job itself describes.
fn of_job(mount: &Mount) -> Option<MountSpec> {
    let export = mount.nfs.as_ref()?;
    let version = mount.options.version.map(|version| ("version", version.as_str().to_string()));
    let nconnect = mount.options.nconnect.map(|count| ("nconnect", count.get().to_string()));
    let options = [nconnect, version].into_iter().flatten();
    let volume = MountSpec {
        kind: "nfs".into(),
        source: format!("{}:{}", export.server, export.path.as_str()).into(),
        options: options.map(|(name, value)| (name.into(), value.into())).collect(),
        secret: None,
        target: "".into(),
        sub: None,
        read_only: false,
        answers: None,
        public: false,
    };
    Some(volume.named(None))
}

pub(super) fn inputs(spec: &JobSpec) -> Vec<InputSpec> {
    let inputs = spec.inputs.iter().map(|(id, input)| InputSpec {
        id: id.as_str().into(),
        path: input.path.as_str().into(),
        cached: input.cache,
        optional: input.optional,
        job: input.job.as_ref().and_then(|producer| producer.id()),
    });
    inputs.collect()
}

pub(super) fn outputs(spec: &JobSpec) -> Vec<OutputSpec> {
    let place = |output: &Output| match output {
        Output::Default | Output::Workdir(_) => OutputPlace::Kept,
        Output::Under { under, suffix } => OutputPlace::Below {
            prefix: under.as_str().into(),
            suffix: suffix.as_ref().map(|suffix| suffix.as_str().into()),
        },
        Output::Path(path) => OutputPlace::At(path.as_str().into()),
    };
    let from = |output: &Output| match output {
        Output::Workdir(path) => Some(path.as_str().into()),
        Output::Default | Output::Under { .. } | Output::Path(_) => None,
    };
    let outputs = spec.outputs.0.iter().map(|(id, output)| OutputSpec {
        id: id.as_str().into(),
        to: place(output),
        from: from(output),
    });
    outputs.collect()
}

pub(super) fn secrets(spec: &JobSpec) -> Vec<SecretSpec> {
    let secrets = spec.secrets.iter().map(|(variable, secret)| SecretSpec {
        variable: variable.as_str().into(),
        name: secret.secret.as_str().into(),
        as_value: secret.delivery == SecretAs::Env,
        masked: spec.logs.mask_secrets,
    });
    secrets.collect()
}
