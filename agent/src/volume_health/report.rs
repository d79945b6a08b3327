//! Reports the node's volumes: as details for display, as health conditions, and as capabilities
//! that the node lacks while a server is unresponsive.

use super::server::VolumeServer;
use crate::limits::{
    BLOCKING_VOLUMES_REPORTED_MAX, LABEL_BYTES_MAX, MOUNTS_REPORTED_MAX,
    VOLUME_USE_REPORT_BYTES_MAX,
};
use yard_common::condition::ConditionKind;
use yard_core::agent::AssignmentId;
use yard_core::command::Capability;
use yard_core::command::capability::CUSTOM_VOLUME_KIND;
use yard_core::launch::MountSpec;
use yard_proto::v1;

/// The estimated size of a `MountUse` in a report, excluding its path.
const MOUNT_USE_BYTES: usize = 32;

/// The last known status of a volume.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct VolumeStatus {
    /// The details of the mount that users see, which the API calls its facts.
    pub(crate) details: v1::MountFacts,
    /// The volume's directory on this node, which identifies the mount.
    pub(super) directory: String,
    /// The name of the capability that the node lacks while `blocks_jobs` is true.
    pub(super) capability_name: Option<Box<str>>,
    pub(super) is_unresponsive: bool,
    /// Whether the server has been unresponsive for so long that jobs that need it must be placed
    /// on other nodes.
    pub(super) blocks_jobs: bool,
}

/// The assignments that use a volume, each with the path at which its job sees the volume.
pub(super) type VolumeUses = Vec<(AssignmentId, String)>;

/// Builds the details that users see for a volume. `since_wall_ms` is when its problem started or
/// cleared.
pub(super) fn build_mount_details(
    spec: &MountSpec,
    uses: &VolumeUses,
    server: &VolumeServer,
    since_wall_ms: u64,
    node_name: &str,
    job_id_of: impl Fn(AssignmentId) -> u64,
) -> v1::MountFacts {
    let to_mount_use = |(id, path): &(AssignmentId, String)| v1::MountUse {
        job_id: job_id_of(*id),
        allocation_id: id.allocation.0,
        group: id.group_index.into(),
        path: path.clone(),
    };
    v1::MountFacts {
        kind: spec.kind.to_string(),
        source: spec.source.to_string(),
        uses: uses.iter().map(to_mount_use).collect(),
        bytes: server.capacity().total_bytes,
        free_bytes: server.capacity().free_bytes,
        problem: server.problem().unwrap_or_default().into(),
        since_wall_ms,
        node: node_name.into(),
    }
}

/// Truncates the list of volumes to the size limits of the node's report. Healthy volumes and their
/// uses are dropped first.
pub(super) fn truncate_report(volumes: &mut Vec<VolumeStatus>) {
    volumes.sort_by_key(|volume| volume.details.problem.is_empty());
    volumes.truncate(MOUNTS_REPORTED_MAX);
    let mut remaining_bytes = VOLUME_USE_REPORT_BYTES_MAX;
    for volume in volumes {
        volume.details.uses.retain(|mount_use| {
            let remaining_after_use =
                remaining_bytes.checked_sub(MOUNT_USE_BYTES + mount_use.path.len());
            remaining_bytes = remaining_after_use.unwrap_or(remaining_bytes);
            remaining_after_use.is_some()
        });
    }
}

/// Why a volume is unavailable, as shown to the owners of jobs that need it.
fn unavailable_reason(volume: &VolumeStatus) -> String {
    let v1::MountFacts { kind, source, problem, .. } = &volume.details;
    // The source of a custom volume is opaque, and may contain a secret.
    let source = if kind.starts_with(CUSTOM_VOLUME_KIND) { kind } else { source };
    let mut text = format!("{source} {problem}");
    text.truncate(text.floor_char_boundary(LABEL_BYTES_MAX));
    text
}

/// Returns a health condition for each volume with a problem. All users can read conditions, so
/// they omit the volume's source.
pub(crate) fn health_conditions(
    volumes: &[VolumeStatus],
) -> impl Iterator<Item = v1::HealthCondition> {
    let kind = ConditionKind::VolumeUnavailable;
    let unhealthy_volumes = volumes.iter().filter(|volume| !volume.details.problem.is_empty());
    unhealthy_volumes.map(move |volume| v1::HealthCondition {
        kind: v1::ConditionKind::from(kind).into(),
        // `bars` is the API's name for the block scope: whether the condition blocks new work on
        // the whole node, on one GPU, or nowhere.
        bars: v1::Bars::from(kind.block_scope()).into(),
        since_wall_ms: volume.details.since_wall_ms,
        why: format!("a volume of kind {} {}", volume.details.kind, volume.details.problem),
        ..v1::HealthCondition::default()
    })
}

/// Adds an unavailable capability for each volume that blocks jobs because its server is
/// unresponsive. Returns `None` if `capabilities` is `None`.
pub(crate) fn with_unavailable_volumes(
    capabilities: Option<Box<[Capability]>>,
    volumes: &[VolumeStatus],
) -> Option<Box<[Capability]>> {
    let mut capabilities = capabilities?.into_vec();
    let to_unavailable_capability = |volume: &VolumeStatus| {
        let name = volume.capability_name.clone()?;
        let reason = unavailable_reason(volume).into();
        Some(Capability { name, details: "".into(), unavailable_reason: Some(reason) })
    };
    let blocking_volumes = volumes.iter().filter(|volume| volume.blocks_jobs);
    let mut unavailable_capabilities: Vec<Capability> =
        blocking_volumes.filter_map(to_unavailable_capability).collect();
    unavailable_capabilities.sort_by(|left, right| left.name.cmp(&right.name));
    // A volume may be mounted once per Unix user, but has only one capability.
    unavailable_capabilities.dedup_by(|left, right| left.name == right.name);
    unavailable_capabilities.truncate(BLOCKING_VOLUMES_REPORTED_MAX);
    capabilities.append(&mut unavailable_capabilities);
    capabilities.sort_by(|left, right| left.name.cmp(&right.name));
    Some(capabilities.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_agent_volumes::mounts::PROBLEM_UNRESPONSIVE;
    use yard_common::id::AllocationId;
    use yard_core::command::check_capabilities;
    use yard_core::feature;

    fn healthy_volume(source: &str, use_count: usize) -> VolumeStatus {
        let mount_use = v1::MountUse { path: "/data".into(), ..v1::MountUse::default() };
        let details = v1::MountFacts {
            kind: "nfs".into(),
            source: source.into(),
            uses: vec![mount_use; use_count],
            ..v1::MountFacts::default()
        };
        let capability_name = Some(format!("volume.{source}").into());
        VolumeStatus {
            details,
            directory: source.into(),
            capability_name,
            is_unresponsive: false,
            blocks_jobs: false,
        }
    }

    fn unresponsive_volume(source: &str, use_count: usize) -> VolumeStatus {
        let mut volume = healthy_volume(source, use_count);
        volume.details.problem = PROBLEM_UNRESPONSIVE.into();
        VolumeStatus { is_unresponsive: true, blocks_jobs: true, ..volume }
    }

    /// The `count` capabilities that an agent has apart from its volumes.
    fn agent_capabilities(count: usize) -> Option<Box<[Capability]>> {
        let capability = |index| Capability {
            name: format!("a{index:02}").into(),
            details: "".into(),
            unavailable_reason: None,
        };
        Some((0..count).map(capability).collect())
    }

    #[test]
    fn mount_details_list_the_uses_and_the_problem() {
        let id = AssignmentId { allocation: AllocationId(57), group_index: 0 };
        let spec = MountSpec {
            kind: "nfs".into(),
            source: "nas:/a".into(),
            options: Vec::new(),
            secret: None,
            target: "/data".into(),
            subdirectory: None,
            read_only: false,
            reachability_capability: None,
            is_public: false,
        };
        let uses = vec![(id, "/data".to_string())];
        let since_wall_ms = 3;
        let job_id = 8;
        let details =
            build_mount_details(&spec, &uses, &VolumeServer::new(), since_wall_ms, "n1", |_| {
                job_id
            });
        assert_eq!(
            (&*details.source, &*details.problem, details.since_wall_ms),
            ("nas:/a", "", since_wall_ms)
        );
        assert_eq!((details.uses[0].job_id, details.uses[0].allocation_id), (job_id, 57));
    }

    #[test]
    fn an_unresponsive_volume_raises_a_condition_and_adds_an_unavailable_capability() {
        let healthy = healthy_volume("nas:/a", 1);
        let unresponsive = unresponsive_volume("nas:/b", 1);
        assert_eq!(health_conditions(std::slice::from_ref(&healthy)).count(), 0);
        assert_eq!(
            with_unavailable_volumes(agent_capabilities(1), &[healthy]),
            agent_capabilities(1)
        );
        let conditions: Vec<_> = health_conditions(std::slice::from_ref(&unresponsive)).collect();
        assert_eq!(conditions[0].why, "a volume of kind nfs does not answer");
        // Two mounts of one volume, such as those of two Unix users, count only once.
        let capabilities =
            with_unavailable_volumes(agent_capabilities(1), &[unresponsive.clone(), unresponsive])
                .unwrap();
        assert_eq!(capabilities.len(), 2);
        assert_eq!(&*capabilities[1].name, "volume.nas:/b");
        assert_eq!(capabilities[1].unavailable_reason.as_deref(), Some("nas:/b does not answer"));
    }

    #[test]
    fn only_a_limited_number_of_unresponsive_volumes_is_reported() {
        let unresponsive: Vec<_> =
            (0..20).map(|index| unresponsive_volume(&format!("nas:/{index:02}"), 1)).collect();
        let capabilities = with_unavailable_volumes(agent_capabilities(60), &unresponsive).unwrap();
        assert_eq!(
            (capabilities.len(), check_capabilities(&capabilities, feature::VERIFIED_RESULTS)),
            (60 + BLOCKING_VOLUMES_REPORTED_MAX, Ok(()))
        );
    }

    #[test]
    fn truncation_keeps_the_uses_of_unresponsive_volumes() {
        let mut volumes = vec![healthy_volume("nas:/a", 5_000), unresponsive_volume("nas:/b", 200)];
        truncate_report(&mut volumes);
        assert_eq!(volumes[0].details.uses.len(), 200);
        let remaining_uses = VOLUME_USE_REPORT_BYTES_MAX / (MOUNT_USE_BYTES + "/data".len()) - 200;
        assert_eq!(volumes[1].details.uses.len(), remaining_uses);
    }
}
