//! The properties of each volume kind: the format of its source, its options, whether it needs a
//! secret, and the file operations that it supports. A new kind needs a variant of [`VolumeKind`],
//! its [`KindRules`] here, and a module in the agent that mounts it.

use super::format::{
    ABSOLUTE_DIRECTORY, AZURE_CONTAINER, AZURE_SHARE, BOOLEAN, BUCKET, CACHE_TIME, CEPH_PATH,
    COUNT_UP_TO_16, CUSTOM_PROGRAM_ARGUMENT, Format, GLUSTER_VOLUME, HOST, HOST_KEY, LUSTRE_PATH,
    NFS_EXPORT, NFS_VERSION, NO_SOURCE, NODE_PATH, PART_SIZE, PORT, REGION, S3_CLIENT,
    SHELL_SAFE_FILE_PATH, SIMPLE_NAME, SIZE, SMB_SHARE, SMB_VERSION, SSH_PATH, URL,
};
use super::{VolumeKind, bucket};

/// The properties of one volume kind: the rules for a valid definition, and the supported file
/// operations.
#[derive(Debug)]
pub struct KindRules {
    /// The format of the volume's `source`.
    pub(super) source_format: &'static Format,
    /// The valid options with their formats, sorted by name. Not used for custom volumes, whose
    /// mount programs define their options.
    pub(super) option_formats: &'static [(&'static str, &'static Format)],
    /// Whether a volume of this kind needs a secret.
    pub(super) secret_requirement: SecretRequirement,
    /// The supported file operations, or `None` if they depend on an underlying file system that
    /// only the nodes know.
    pub abilities: Option<Abilities>,
}

/// Whether a volume kind needs a secret with credentials.
#[derive(Debug)]
pub(super) enum SecretRequirement {
    Forbidden,
    Optional,
    /// A secret is required. The text describes its content, for error messages.
    Required(&'static str),
}

/// How files behave on a volume kind, whichever client program mounts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Abilities {
    /// Whether renames are atomic. If not, a rename still works, but copies the file, or each file
    /// of a directory.
    pub renames: bool,
    /// Whether a file can be appended to.
    pub appends: bool,
    /// Whether part of a file can be overwritten.
    pub overwrites: bool,
    /// Whether file locks work across nodes. They always work within one node.
    pub locks: bool,
    /// The maximum number of seconds until other nodes see all of a closed file. `None` if they
    /// never see it, because each node has its own files.
    pub seen_after_s: Option<u32>,
}

/// The abilities of a file system that is shared between nodes.
const SHARED_FILE_SYSTEM_ABILITIES: Abilities = Abilities {
    renames: true,
    appends: true,
    overwrites: true,
    locks: true,
    seen_after_s: Some(0),
};
/// The abilities of an object store.
const OBJECT_STORE_ABILITIES: Abilities = Abilities {
    // A rename works, but is not atomic.
    renames: false,
    locks: false,
    seen_after_s: Some(10),
    ..SHARED_FILE_SYSTEM_ABILITIES
};

impl VolumeKind {
    /// The properties of this kind.
    #[must_use]
    pub const fn rules(self) -> &'static KindRules {
        match self {
            VolumeKind::AzureBlob => &AZURE_BLOB,
            VolumeKind::AzureFiles => &AZURE_FILES,
            VolumeKind::Beegfs => &BEEGFS,
            VolumeKind::Cephfs => &CEPHFS,
            VolumeKind::Custom => &CUSTOM,
            VolumeKind::Gcs => &GCS,
            VolumeKind::Glusterfs => &GLUSTERFS,
            VolumeKind::Local => &LOCAL,
            VolumeKind::Lustre => &LUSTRE,
            VolumeKind::Nfs => &NFS,
            VolumeKind::Node => &NODE,
            VolumeKind::S3 => &S3,
            VolumeKind::Smb => &SMB,
            VolumeKind::Ssh => &SSH,
            VolumeKind::Tmpfs => &TMPFS,
        }
    }

    /// Whether every feature level supports this kind. The other kinds need the feature level
    /// `POOL_VOLUMES`.
    pub(super) const fn is_supported_at_all_levels(self) -> bool {
        use VolumeKind::{Local, Nfs, S3, Smb, Ssh, Tmpfs};
        matches!(self, Local | Nfs | S3 | Smb | Ssh | Tmpfs)
    }
}

static AZURE_BLOB: KindRules = KindRules {
    source_format: &AZURE_CONTAINER,
    option_formats: &[(bucket::CACHE_TIME_OPTION, &CACHE_TIME), ("endpoint", &URL)],
    secret_requirement: SecretRequirement::Required("the account key or a SAS token"),
    abilities: Some(OBJECT_STORE_ABILITIES),
};

static AZURE_FILES: KindRules = KindRules {
    source_format: &AZURE_SHARE,
    option_formats: &[("host", &HOST), ("port", &PORT)],
    secret_requirement: SecretRequirement::Required("the account key"),
    abilities: Some(Abilities { seen_after_s: Some(1), ..SHARED_FILE_SYSTEM_ABILITIES }),
};

static BEEGFS: KindRules = KindRules {
    source_format: &HOST,
    option_formats: &[("config", &SHELL_SAFE_FILE_PATH)],
    secret_requirement: SecretRequirement::Forbidden,
    // BeeGFS locks work across nodes only if the client's configuration enables that.
    abilities: Some(Abilities {
        locks: false,
        seen_after_s: Some(1),
        ..SHARED_FILE_SYSTEM_ABILITIES
    }),
};

static CEPHFS: KindRules = KindRules {
    source_format: &CEPH_PATH,
    option_formats: &[("fs", &SIMPLE_NAME), ("user", &SIMPLE_NAME)],
    secret_requirement: SecretRequirement::Optional,
    abilities: Some(SHARED_FILE_SYSTEM_ABILITIES),
};

static CUSTOM: KindRules = KindRules {
    source_format: &CUSTOM_PROGRAM_ARGUMENT,
    option_formats: &[],
    secret_requirement: SecretRequirement::Optional,
    abilities: None,
};

static GCS: KindRules = KindRules {
    source_format: &BUCKET,
    option_formats: &[(bucket::CACHE_TIME_OPTION, &CACHE_TIME), ("endpoint", &URL)],
    secret_requirement: SecretRequirement::Optional,
    abilities: Some(OBJECT_STORE_ABILITIES),
};

static GLUSTERFS: KindRules = KindRules {
    source_format: &GLUSTER_VOLUME,
    option_formats: &[("backup", &HOST)],
    secret_requirement: SecretRequirement::Forbidden,
    abilities: Some(Abilities { seen_after_s: Some(1), ..SHARED_FILE_SYSTEM_ABILITIES }),
};

static LOCAL: KindRules = KindRules {
    source_format: &ABSOLUTE_DIRECTORY,
    option_formats: &[],
    secret_requirement: SecretRequirement::Forbidden,
    abilities: None,
};

static LUSTRE: KindRules = KindRules {
    source_format: &LUSTRE_PATH,
    option_formats: &[("flock", &BOOLEAN)],
    secret_requirement: SecretRequirement::Forbidden,
    abilities: Some(SHARED_FILE_SYSTEM_ABILITIES),
};

static NFS: KindRules = KindRules {
    source_format: &NFS_EXPORT,
    option_formats: &[("nconnect", &COUNT_UP_TO_16), ("port", &PORT), ("version", &NFS_VERSION)],
    secret_requirement: SecretRequirement::Forbidden,
    // An opened file is up to date, but a client's directory cache can hide a new file for 60
    // seconds.
    abilities: Some(Abilities { seen_after_s: Some(60), ..SHARED_FILE_SYSTEM_ABILITIES }),
};

/// A file server: one node serves a directory to the others over NFS.
static NODE: KindRules = KindRules {
    source_format: &NODE_PATH,
    option_formats: &[],
    secret_requirement: SecretRequirement::Forbidden,
    abilities: NFS.abilities,
};

static S3: KindRules = KindRules {
    source_format: &BUCKET,
    option_formats: &[
        (bucket::CACHE_TIME_OPTION, &CACHE_TIME),
        (bucket::CLIENT_OPTION, &S3_CLIENT),
        ("endpoint", &URL),
        (bucket::PART_SIZE_OPTION, &PART_SIZE),
        ("region", &REGION),
    ],
    secret_requirement: SecretRequirement::Optional,
    abilities: Some(OBJECT_STORE_ABILITIES),
};

static SMB: KindRules = KindRules {
    source_format: &SMB_SHARE,
    option_formats: &[("port", &PORT), ("seal", &BOOLEAN), ("version", &SMB_VERSION)],
    secret_requirement: SecretRequirement::Optional,
    abilities: Some(Abilities { seen_after_s: Some(1), ..SHARED_FILE_SYSTEM_ABILITIES }),
};

static SSH: KindRules = KindRules {
    source_format: &SSH_PATH,
    option_formats: &[("host_key", &HOST_KEY), ("port", &PORT)],
    secret_requirement: SecretRequirement::Required("a private key"),
    abilities: Some(Abilities {
        locks: false,
        seen_after_s: Some(5),
        ..SHARED_FILE_SYSTEM_ABILITIES
    }),
};

static TMPFS: KindRules = KindRules {
    source_format: &NO_SOURCE,
    option_formats: &[("size", &SIZE)],
    secret_requirement: SecretRequirement::Forbidden,
    abilities: Some(Abilities { locks: false, seen_after_s: None, ..SHARED_FILE_SYSTEM_ABILITIES }),
};
