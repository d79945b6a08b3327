//! Temporary mounts, through which a user accesses a volume without running a job on this node. A
//! temporary mount reuses a job's mount if both have the same `mount_key`.

use crate::mounts::{
    HelperRequest, MOUNT_CLIENT_CGROUP, MountRequest, VolumeOperation, find_kind, mount_key,
};
use yard_agent_base::cgroup::{CgroupLimits, CgroupSupport};
use yard_agent_base::paths::Paths;
use yard_core::launch::MountSpec;

/// The consumer name that all temporary mounts of a write-back volume pass to `mount_key`, so that
/// they share one mount. The value must not change, because it is hashed into directory names.
const TEMPORARY_MOUNTS_CONSUMER: &str = "visits";

/// Where the files of a volume are on this node.
pub enum VolumeSource {
    /// A directory of the node.
    Local(String),
    /// A volume that must be mounted first, with this request. The caller must fill in the
    /// request's `consumer`.
    NeedsMount(HelperRequest),
}

/// Determines how a user can access a volume on this node. If the volume must be mounted, also
/// creates the cgroup of the *mount clients*, the processes that serve mounts.
///
/// `owner` is the user's uid and gid. `custom_programs` has the name and path of each program that
/// may mount custom volumes.
///
/// # Errors
/// Why this node cannot provide the volume.
pub fn resolve_volume(
    paths: &Paths,
    cgroups: &CgroupSupport,
    custom_programs: &[(String, String)],
    spec: &MountSpec,
    owner: (u32, u32),
    credentials: Option<String>,
) -> Result<VolumeSource, String> {
    let kind = find_kind(&spec.kind)?;
    if !kind.has_node_level_mount() {
        if kind.name == "local" {
            return Ok(VolumeSource::Local(spec.source.to_string()));
        }
        return Err(
            "an in-memory volume is private to each job, and cannot be accessed outside it".into(),
        );
    }
    let exclusive_owner = kind.needs_mount_per_user.then_some(owner);
    // A write-back volume uploads files some time after they are closed, so each consumer gets its
    // own mount. All temporary mounts count as one consumer: they share a mount among themselves,
    // but never with a job.
    let exclusive_consumer = kind.is_write_back(spec).then(|| TEMPORARY_MOUNTS_CONSUMER.into());
    let key = mount_key(spec, credentials.as_deref(), (exclusive_owner, exclusive_consumer));
    let directory = paths.volume_mounts().join(&key).to_string_lossy().into_owned();
    let cache_prefix = paths.volume_caches().join(&key).to_string_lossy().into_owned();
    let custom_program = custom_programs
        .iter()
        .find(|(name, _)| spec.kind.strip_prefix("custom.") == Some(name))
        .map(|(_, path)| path.clone());
    let client_cgroup = cgroups
        .create_cgroup(MOUNT_CLIENT_CGROUP, &CgroupLimits::default())
        .map_err(|error| error.to_string())?;
    let cgroup_dirs =
        client_cgroup.v2_directory().into_iter().chain(client_cgroup.v1_directories());
    let request = MountRequest {
        spec: spec.clone(),
        owner,
        credentials,
        cgroup_dirs: cgroup_dirs.map(|path| path.to_string_lossy().into_owned()).collect(),
        cache_prefix,
        custom_program,
        proxy: None,
    };
    let operation = VolumeOperation::Mount(Box::new(request));
    Ok(VolumeSource::NeedsMount(HelperRequest { directory, consumer: String::new(), operation }))
}
