//! Temporary mounts for users who run no job on this node. They share the mounts of jobs.

use crate::mounts::{CLIENT_CGROUP, HelperRequest, MountRequest, Operation, kind_of, mount_key};
use yard_agent_base::cgroup::{CgroupSupport, GroupLimits};
use yard_agent_base::paths::Paths;
use yard_core::launch::MountSpec;

/// How a user reaches a volume.
pub enum VolumeSource {
    /// A directory of the node.
    Local(String),
    /// A volume that this order mounts. The caller fills in the order's user.
    Mounted(HelperRequest),
}

/// Resolves a volume for the user and group ids `owner`.
///
/// # Errors
/// Why this node cannot provide the volume.
pub fn volume_for(
    paths: &Paths,
    cgroups: &CgroupSupport,
    programs: &[(String, String)],
    spec: &MountSpec,
    owner: (u32, u32),
    credentials: Option<String>,
) -> Result<VolumeSource, String> {
    let kind = kind_of(&spec.kind)?;
    match (kind.is_node_wide(), kind.name) {
        (true, _) => {}
        (false, "local") => return Ok(VolumeSource::Local(spec.source.to_string())),
        (false, _) => {
            return Err(
                "an in-memory volume is private to each job, and cannot be accessed outside it"
                    .into(),
            );
        }
    }
    let exclusive_owner = kind.is_per_user.then_some(owner);
    let exclusive_user = kind.is_write_back(spec).then(|| "visits".into());
    let key = mount_key(spec, credentials.as_deref(), (exclusive_owner, exclusive_user));
    let directory = paths.volumes().join(&key).to_string_lossy().into_owned();
    let cache = paths.volume_caches().join(&key).to_string_lossy().into_owned();
    let mut programs = programs.iter();
    let program = programs.find(|(name, _)| spec.kind.strip_prefix("custom.") == Some(name));
    let program = program.map(|(_, path)| path.clone());
    let groups = cgroups.group(CLIENT_CGROUP, &GroupLimits::default());
    let groups = groups.map_err(|error| error.to_string())?;
    let groups = groups.v2().into_iter().chain(groups.v1());
    let groups = groups.map(|group| group.to_string_lossy().into_owned()).collect();
    let spec = spec.clone();
    let request =
        MountRequest { spec, owner, credentials, cgroups: groups, cache, program, proxy: None };
    let task = Operation::Mount(Box::new(request));
    Ok(VolumeSource::Mounted(HelperRequest { directory, user: String::new(), task }))
}
