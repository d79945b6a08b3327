//! Reports the node's volumes: as facts for display, as health conditions, and as capabilities that
//! the node lacks while a server is unresponsive.

use super::server::Server;
use crate::limits::{
    CAPABILITIES_MAX, LABEL_BYTES_MAX, MOUNT_USES_BYTES_MAX, MOUNTS_REPORTED_MAX,
    VOLUMES_UNREACHABLE_MAX,
};
use yard_common::condition::ConditionKind;
use yard_core::agent::AssignmentId;
use yard_core::command::Capability;
use yard_core::command::capability::CUSTOM;
use yard_core::launch::MountSpec;
use yard_proto::v1;

/// The estimated size of a reported use, excluding its path.
const USE_BYTES: usize = 32;

/// The last known status of a volume.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct VolumeStatus {
    pub(crate) facts: v1::MountFacts,
    pub(super) directory: String,
    /// The name of the capability that says that the volume's server responds.
    pub(super) capability: Option<Box<str>>,
    pub(super) is_unresponsive: bool,
    /// Whether the server has been unresponsive for so long that jobs that need it go elsewhere.
    pub(super) blocks_jobs: bool,
}

/// The assignments that use a volume, each with the path at which its job sees the volume.
pub(super) type Uses = Vec<(AssignmentId, String)>;

/// Builds a volume's facts. `since_wall_ms` is when its problem started or cleared.
pub(super) fn facts(
    spec: &MountSpec,
    uses: &Uses,
    server: &Server,
    since_wall_ms: u64,
    node: &str,
    job_of: impl Fn(AssignmentId) -> u64,
) -> v1::MountFacts {
    let mount_use = |(id, path): &(AssignmentId, String)| v1::MountUse {
        job_id: job_of(*id),
        allocation_id: id.allocation.0,
        group: id.group.into(),
        path: path.clone(),
    };
    v1::MountFacts {
        kind: spec.kind.to_string(),
        source: spec.source.to_string(),
        uses: uses.iter().map(mount_use).collect(),
        bytes: server.capacity().bytes,
        free_bytes: server.capacity().free,
        problem: server.problem().unwrap_or_default().into(),
        since_wall_ms,
        node: node.into(),
    }
}

/// Cuts the report to its size limits, and drops healthy volumes and their uses first.
pub(super) fn truncate_report(volumes: &mut Vec<VolumeStatus>) {
    volumes.sort_by_key(|volume| volume.facts.problem.is_empty());
    volumes.truncate(MOUNTS_REPORTED_MAX);
    let mut bytes_left = MOUNT_USES_BYTES_MAX;
    for volume in volumes {
        volume.facts.uses.retain(|mount_use| {
            let rest = bytes_left.checked_sub(USE_BYTES + mount_use.path.len());
            bytes_left = rest.unwrap_or(bytes_left);
            rest.is_some()
        });
    }
}

/// Explains to the jobs that need a volume why it is unavailable.
fn unavailable_reason(volume: &VolumeStatus) -> String {
    let v1::MountFacts { kind, source, problem, .. } = &volume.facts;
    // The source of a custom volume is opaque, and may contain a secret.
    let source = if kind.starts_with(CUSTOM) { kind } else { source };
    let mut text = format!("{source} {problem}");
    text.truncate(text.floor_char_boundary(LABEL_BYTES_MAX));
    text
}

/// Returns a health condition for each volume with a problem. All users can read conditions, so
/// they omit the volume's source.
pub(crate) fn conditions(volumes: &[VolumeStatus]) -> impl Iterator<Item = v1::HealthCondition> {
    let kind = ConditionKind::Volume;
    let failed = volumes.iter().filter(|volume| !volume.facts.problem.is_empty());
    failed.map(move |volume| v1::HealthCondition {
        kind: v1::ConditionKind::from(kind).into(),
        bars: v1::Bars::from(kind.bars()).into(),
        since_wall_ms: volume.facts.since_wall_ms,
        why: format!("a volume of kind {} {}", volume.facts.kind, volume.facts.problem),
        ..v1::HealthCondition::default()
    })
}

/// Adds a missing capability for each volume whose unresponsive server blocks jobs.
pub(crate) fn with_unavailable_volumes(
    capabilities: Option<Box<[Capability]>>,
    volumes: &[VolumeStatus],
) -> Option<Box<[Capability]>> {
    let mut capabilities = capabilities?.into_vec();
    let lacks = volumes.iter().filter(|volume| volume.blocks_jobs).filter_map(|volume| {
        let name = volume.capability.clone()?;
        let lacks = Some(unavailable_reason(volume).into());
        Some(Capability { name, found: "".into(), lacks })
    });
    let mut lacks: Vec<Capability> = lacks.collect();
    lacks.sort_by(|a, b| a.name.cmp(&b.name));
    // A volume is mounted once per user account.
    lacks.dedup_by(|a, b| a.name == b.name);
    // Coordinators reject the whole report if it exceeds the limit.
    lacks
        .truncate(VOLUMES_UNREACHABLE_MAX.min(CAPABILITIES_MAX.saturating_sub(capabilities.len())));
    capabilities.append(&mut lacks);
    capabilities.sort_by(|a, b| a.name.cmp(&b.name));
    Some(capabilities.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_agent_volumes::mounts::UNRESPONSIVE;
    use yard_common::id::AllocationId;
    use yard_core::command::check_capabilities;

    /// The status of a volume with `uses` jobs.
    fn volume_status(source: &str, uses: usize, is_unresponsive: bool) -> VolumeStatus {
        let mount_use = v1::MountUse { path: "/data".into(), ..v1::MountUse::default() };
        let facts = v1::MountFacts {
            kind: "nfs".into(),
            source: source.into(),
            uses: vec![mount_use; uses],
            problem: if is_unresponsive { UNRESPONSIVE.into() } else { String::new() },
            ..v1::MountFacts::default()
        };
        let capability = Some(format!("volume.{source}").into());
        VolumeStatus {
            facts,
            directory: source.into(),
            capability,
            is_unresponsive,
            blocks_jobs: is_unresponsive,
        }
    }

    fn agent_capabilities(count: usize) -> Option<Box<[Capability]>> {
        let capability = |index| Capability {
            name: format!("a{index:02}").into(),
            found: "".into(),
            lacks: None,
        };
        Some((0..count).map(capability).collect())
    }

    #[test]
    fn facts_list_the_users_and_the_problem() {
        let id = AssignmentId { allocation: AllocationId(57), group: 0 };
        let spec = MountSpec {
            kind: "nfs".into(),
            source: "nas:/a".into(),
            options: Vec::new(),
            secret: None,
            target: "/data".into(),
            sub: None,
            read_only: false,
            answers: None,
            public: false,
        };
        let uses = vec![(id, "/data".to_string())];
        let facts = facts(&spec, &uses, &Server::new(), 3, "n1", |_| 8);
        assert_eq!((&*facts.source, &*facts.problem, facts.since_wall_ms), ("nas:/a", "", 3));
        assert_eq!((facts.uses[0].job_id, facts.uses[0].allocation_id), (8, 57));
    }

    #[test]
    fn an_unresponsive_volume_raises_a_condition_and_removes_a_capability() {
        let healthy = volume_status("nas:/a", 1, false);
        let unresponsive = volume_status("nas:/b", 1, true);
        assert_eq!(conditions(std::slice::from_ref(&healthy)).count(), 0);
        assert_eq!(
            with_unavailable_volumes(agent_capabilities(1), &[healthy]),
            agent_capabilities(1)
        );
        let conditions: Vec<_> = conditions(std::slice::from_ref(&unresponsive)).collect();
        assert_eq!(conditions[0].why, "a volume of kind nfs does not answer");
        // The mounts of two accounts count as one volume.
        let reported =
            with_unavailable_volumes(agent_capabilities(1), &[unresponsive.clone(), unresponsive])
                .unwrap();
        assert_eq!(reported.len(), 2);
        assert_eq!(&*reported[1].name, "volume.nas:/b");
        assert_eq!(reported[1].lacks.as_deref(), Some("nas:/b does not answer"));
    }

    #[test]
    fn many_hung_volumes_do_not_exceed_the_capability_limit() {
        let unresponsive: Vec<_> =
            (0..20).map(|index| volume_status(&format!("nas:/{index:02}"), 1, true)).collect();
        let reported = with_unavailable_volumes(agent_capabilities(60), &unresponsive).unwrap();
        assert_eq!((reported.len(), check_capabilities(&reported)), (CAPABILITIES_MAX, Ok(())));
    }

    #[test]
    fn truncation_keeps_the_uses_of_unresponsive_volumes() {
        let mut volumes =
            vec![volume_status("nas:/a", 5_000, false), volume_status("nas:/b", 200, true)];
        truncate_report(&mut volumes);
        assert_eq!(volumes[0].facts.uses.len(), 200);
        let remaining_uses = MOUNT_USES_BYTES_MAX / (USE_BYTES + "/data".len()) - 200;
        assert_eq!(volumes[1].facts.uses.len(), remaining_uses);
    }
}
