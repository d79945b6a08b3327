//! Converts nodes to API messages.

use crate::ToProto;
use yard_common::capability::EGRESS;
use yard_common::condition::ConditionKind;
use yard_common::gpu::GpuGrant;
use yard_common::id::{AllocationId, JobId, NodeId};
use yard_common::limits::CONDITION_BYTES_MAX;
use yard_common::state::NodeState;
use yard_core::command::{Capability, Condition, MissingCapabilityReason, capability};
use yard_core::incidents::{Incident, IncidentKind};
use yard_core::state::{Cordon, DrainedGpu, Leftover, Node, Notice, State};
use yard_proto::v1::{self, NodeCondition};

/// Converts a node, with its assignments (`shares`), spares, leftovers and capabilities. A leftover
/// is an assignment of a finished attempt that still holds resources.
///
/// `heartbeat_age_ms` is the time since its last heartbeat, if this coordinator knows it.
#[must_use]
pub fn node_to_proto(
    state: &State,
    id: NodeId,
    node: &Node,
    heartbeat_age_ms: Option<u64>,
) -> v1::Node {
    let mut message = node_summary_to_proto(state, id, node, heartbeat_age_ms);
    for (allocation_id, ()) in node.allocations.iter() {
        let Some(allocation) = state.allocations.get(*allocation_id) else { continue };
        let assignments = allocation.assignments.iter().filter(|assignment| assignment.node == id);
        message.shares.extend(assignments.map(|assignment| {
            let mut assignment_message = v1::NodeShare {
                job_id: allocation.job.0,
                allocation_id: allocation_id.0,
                group: assignment.group_index.into(),
                amounts: Some((&assignment.amounts).into()),
                gpu_uuids: granted_gpu_uuids(node, &assignment.gpus),
                gpu_parts_each: assignment.gpus.parts.into(),
                killed_by_cluster_ms: allocation
                    .kill_deadline_at_ms
                    .filter(|_| !assignment.is_over()),
                ..v1::NodeShare::default()
            };
            assignment_message.set_state(assignment.state.into());
            assignment_message
        }));
    }
    for (allocation_id, spare) in state.spares_on(id) {
        let job = state.allocations[allocation_id].job;
        message.spares.push(v1::NodeShare {
            job_id: job.0,
            allocation_id: allocation_id.0,
            group: state.jobs[job].compiled.sizing().group_index.into(),
            amounts: Some((&spare.amounts).into()),
            gpu_uuids: granted_gpu_uuids(node, &spare.gpus),
            gpu_parts_each: spare.gpus.parts.into(),
            ..v1::NodeShare::default()
        });
    }
    // A gang under repair reserves its surviving nodes, but only those that accept work.
    let repairs = state.repairs.iter().filter(|_| node.accepts_work(state.now_ms()));
    // `surviving_nodes` needs a group index to report for the spares. Any value will do, since the
    // group indexes are ignored here.
    let spare_group_index = 0;
    let repairs = repairs.filter(|(_, repair)| {
        repair.surviving_nodes(spare_group_index).any(|(survivor, _)| survivor == id)
    });
    message.reserved_for_job_ids = repairs.map(|(task, _)| task.job.0).collect();
    message.reserved_for_job_ids.dedup();
    message.leftovers = node
        .leftover_assignments
        .iter()
        .map(|(assignment, leftover)| {
            leftover_to_proto(node, assignment.allocation, assignment.group_index, leftover)
        })
        .collect();
    let capability_to_proto = |capability: &Capability| v1::NodeCapability {
        name: capability.name.to_string(),
        // In the API, `found` has the details, and `lacks` the reason why the capability is
        // unavailable.
        found: capability.details.to_string(),
        lacks: capability.unavailable_reason.as_deref().unwrap_or_default().to_string(),
    };
    // Omit the capabilities that say whether one volume is reachable: the volume's status reports
    // those.
    let is_listed =
        |capability: &&Capability| !capability::is_volume_reachability(&capability.name);
    let capabilities = node.inventory.capabilities.iter().flatten().filter(is_listed);
    message.capabilities = capabilities.map(capability_to_proto).collect();
    message
}

/// Converts a node for a list: without its assignments, spares, leftovers and capabilities.
#[must_use]
pub fn node_summary_to_proto(
    state: &State,
    id: NodeId,
    node: &Node,
    heartbeat_age_ms: Option<u64>,
) -> v1::Node {
    let inventory = &node.inventory;
    let to_u32 = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let label_to_proto =
        |(key, value): &(String, String)| v1::Label { key: key.clone(), value: value.clone() };
    let drain = node.drain.as_ref().map(|drain| v1::Drain {
        at_cluster_ms: drain.starts_at_ms,
        deadline_cluster_ms: drain.deadline_at_ms,
        reason: drain.reason.to_string(),
    });
    let requirement_conditions = missing_requirement_conditions(state, id, node);
    let mut message = v1::Node {
        id: id.0,
        name: node.name.to_string(),
        pool: state.pools.get(node.pool).map(|pool| pool.name.to_string()).unwrap_or_default(),
        amounts: Some((&inventory.amounts).into()),
        used: Some((&node.used_amounts).into()),
        gpus: gpus_to_proto(node),
        gpus_free: to_u32(node.free_devices().positions().count()),
        // `gpus_bad` counts both unhealthy and drained GPUs.
        gpus_bad: to_u32(inventory.devices.len() - node.grantable_devices().count()),
        labels: inventory.labels.iter().map(label_to_proto).collect(),
        address: inventory.address.clone(),
        agent_version: inventory.version.clone(),
        drain,
        notice: node.notice.as_deref().map(notice_to_proto),
        cordoned: node.is_cordoned,
        maintenance_until_cluster_ms: node
            .is_away_for_maintenance(state.now_ms())
            .then_some(node.maintenance_until_ms),
        job_ids: job_ids_on_node(state, node),
        // The API calls the heartbeat age `silent_ms`.
        silent_ms: heartbeat_age_ms,
        generation: node.generation.0,
        lease_id: node.lease.0,
        boot_id: yard_proto::convert::boot_id_to_bytes(inventory.boot_id),
        health: node
            .conditions()
            .chain(&requirement_conditions)
            .chain(&requested_burn_in_condition(node))
            .map(|condition| health_condition_to_proto(node, condition))
            .collect(),
        cordon: node.cordon_details.as_ref().map(cordon_to_proto),
        // The API calls drained GPUs "held back".
        held_back: node.drained_gpus.iter().map(drained_gpu_to_proto).collect(),
        // The sequence numbers of the last requested and the last completed health check.
        check_asked: node.requested_health_check_number,
        check_done: inventory.completed_health_check_number,
        setup: crate::setup::node_setup_to_proto(state, node),
        incidents: node
            .recent_incidents(state.now_ms())
            .map(|incident| incident_to_proto(state, incident))
            .collect(),
        ..v1::Node::default()
    };
    message.set_state(node.state.into());
    for condition in scheduling_conditions(node, state.now_ms()) {
        message.push_conditions(condition);
    }
    if requirement_conditions.iter().any(|condition| condition.kind == ConditionKind::MissingPath) {
        message.push_conditions(NodeCondition::Missing);
    }
    message
}

/// The health conditions that are derived from the state rather than reported by the agent. They
/// report what the node lacks: mounts and capabilities that its pool requires, and paths that other
/// nodes have.
fn missing_requirement_conditions(state: &State, id: NodeId, node: &Node) -> Vec<Condition> {
    let new_condition = |kind, since_wall_ms, reason: String| {
        let end = reason.floor_char_boundary(CONDITION_BYTES_MAX);
        let reason = reason[..end].to_string();
        Condition { kind, device_index: None, since_wall_ms, reason, persists_until_reboot: false }
    };
    let pool = state.pools.get(node.pool);
    let unmet_checks = pool.into_iter().flat_map(|pool| pool.missing_mounts(&node.inventory));
    let missing_mounts = unmet_checks.map(|(check, result)| {
        let since_wall_ms =
            result.as_ref().map_or(state.clock.wall_ms, |result| result.since_wall_ms);
        let reason = match result.and_then(|result| result.absent_path) {
            Some(path_problem) => format!("{path_problem}, and the pool needs it"),
            None => format!("{} has not been checked yet", check.path),
        };
        new_condition(ConditionKind::NotMounted, since_wall_ms, reason)
    });
    let unmet_capabilities =
        pool.into_iter().flat_map(|pool| pool.missing_capabilities(&node.inventory));
    let missing_capabilities = unmet_capabilities.map(|(name, cause)| {
        let reason = match cause {
            MissingCapabilityReason::MissingPrerequisite(problem) if name == EGRESS => {
                format!("{problem} for the pool's network restrictions")
            }
            MissingCapabilityReason::UnknownToAgent(version) if name == EGRESS => {
                format!("the agent ({version}) is too old for the pool's network restrictions")
            }
            MissingCapabilityReason::MissingPrerequisite(problem) => {
                format!("{problem}, and the pool has volumes that need it")
            }
            MissingCapabilityReason::UnknownToAgent(version) => {
                format!("the pool has volumes, and the agent ({version}) has no {name}: upgrade it")
            }
        };
        // A missing capability has no kind of its own, and is reported as `NotMounted`. The state
        // does not record when it went missing; the time 0 means unknown.
        new_condition(ConditionKind::NotMounted, 0, reason)
    });
    let missing_paths =
        state.common_paths_missing_on(id).map(|(path_problem, since_wall_ms, _)| {
            let reason = format!("{path_problem}, and others have it");
            new_condition(ConditionKind::MissingPath, since_wall_ms, reason)
        });
    let mut conditions: Vec<Condition> =
        missing_mounts.chain(missing_capabilities).chain(missing_paths).collect();
    // Every directory on a missing file system gives the same condition. Keep only the oldest.
    conditions.sort_by(|a, b| {
        (a.kind, &a.reason, a.since_wall_ms).cmp(&(b.kind, &b.reason, b.since_wall_ms))
    });
    conditions.dedup_by(|a, b| (a.kind, &a.reason) == (b.kind, &b.reason));
    conditions
}

/// The condition of a node that has not yet reported the burn-in test that was requested of it.
fn requested_burn_in_condition(node: &Node) -> Option<Condition> {
    let kind = ConditionKind::BurnIn;
    (node.awaits_burn_in() && !node.inventory.has_condition(kind)).then(|| Condition {
        kind,
        device_index: None,
        // The time 0 means unknown.
        since_wall_ms: 0,
        reason: "the burn-in test is requested".into(),
        persists_until_reboot: false,
    })
}

fn incident_to_proto(state: &State, incident: &Incident) -> v1::NodeIncident {
    let kind = match incident.kind {
        IncidentKind::Lost => v1::IncidentKind::Lost,
        IncidentKind::Hardware => v1::IncidentKind::Hardware,
        IncidentKind::Hang => v1::IncidentKind::Hang,
        IncidentKind::Error => v1::IncidentKind::Error,
        IncidentKind::FailedTest => v1::IncidentKind::FailedTest,
    };
    let age_ms = state.now_ms().saturating_sub(incident.at_ms);
    v1::NodeIncident {
        at_wall_ms: state.clock.wall_ms.saturating_sub(age_ms),
        kind: kind.into(),
        job_id: incident.job.map(|job| job.0),
    }
}

/// The encoded size of a node's detailed hardware and software report, in bytes.
#[must_use]
pub fn node_details_encoded_len(details: &v1::NodeFacts) -> usize {
    prost::Message::encoded_len(details)
}

/// The reasons why a node accepts no work, or soon will not.
fn scheduling_conditions(node: &Node, now_ms: u64) -> Vec<NodeCondition> {
    let mut conditions = Vec::new();
    match node.state {
        NodeState::Up => (),
        NodeState::Suspect => conditions.push(NodeCondition::Suspect),
        NodeState::Lost => conditions.push(NodeCondition::Lost),
        NodeState::Removed => conditions.push(NodeCondition::Removed),
    }
    if node.is_cordoned {
        conditions.push(NodeCondition::Cordoned);
    }
    match &node.drain {
        Some(drain) if drain.starts_at_ms <= now_ms => conditions.push(NodeCondition::Draining),
        Some(_) => conditions.push(NodeCondition::DrainPlanned),
        None => (),
    }
    if node.notice.as_ref().is_some_and(|notice| notice.drain_at_ms.is_some()) {
        conditions.push(NodeCondition::Notice);
    }
    if node.is_setup_incomplete {
        conditions.push(NodeCondition::Setup);
    }
    if node.is_unhealthy {
        conditions.push(NodeCondition::Unwell);
    }
    if node.is_away_for_maintenance(now_ms) {
        conditions.push(NodeCondition::Maintenance);
    }
    conditions
}

fn gpus_to_proto(node: &Node) -> Vec<v1::GpuDevice> {
    let devices = node.inventory.devices.iter().zip(node.used_device_parts.iter());
    let messages = devices.map(|(device, used_parts)| v1::GpuDevice {
        uuid: device.uuid.clone(),
        model: device.model.clone(),
        memory_bytes: device.memory.0,
        mig_profile: device.mig.map(|profile| profile.to_string()).unwrap_or_default(),
        healthy: device.healthy,
        parts_used: (*used_parts).into(),
        // "Held back" means drained.
        held_back: node.drained_gpus.iter().any(|drained_gpu| *drained_gpu.uuid == *device.uuid),
    });
    messages.collect()
}

fn health_condition_to_proto(node: &Node, condition: &Condition) -> v1::HealthCondition {
    let device =
        condition.device_index.and_then(|index| node.inventory.devices.get(usize::from(index)));
    let mut message = v1::HealthCondition {
        gpu: device.map(|device| device.uuid.clone()).unwrap_or_default(),
        since_wall_ms: condition.since_wall_ms,
        why: condition.reason.clone(),
        until_boot: condition.persists_until_reboot,
        ..v1::HealthCondition::default()
    };
    message.set_kind(condition.kind.into());
    // `bars` is what the condition makes unusable.
    message.set_bars(condition.kind.block_scope().into());
    message
}

fn notice_to_proto(notice: &Notice) -> v1::Notice {
    v1::Notice {
        kind: notice.kind.to_proto().into(),
        name: notice.name.to_string(),
        at_cluster_ms: notice.starts_at_ms,
        drain_cluster_ms: notice.drain_at_ms,
    }
}

fn cordon_to_proto(cordon: &Cordon) -> v1::Cordon {
    v1::Cordon {
        reason: cordon.message(),
        since_wall_ms: cordon.since_wall_ms,
        check_at_cluster_ms: cordon.check_at_ms,
        // If the node is cordoned because two hosts use its identity, these are their addresses.
        machines: cordon.duplicate_addresses.iter().flatten().map(ToString::to_string).collect(),
    }
}

fn drained_gpu_to_proto(drained_gpu: &DrainedGpu) -> v1::HeldBackGpu {
    v1::HeldBackGpu {
        gpu: drained_gpu.uuid.to_string(),
        reason: drained_gpu.reason.to_string(),
        since_wall_ms: drained_gpu.since_wall_ms,
    }
}

/// The ids of the jobs that have an assignment or a spare on the node, sorted and without
/// duplicates.
pub(crate) fn job_ids_on_node(state: &State, node: &Node) -> Vec<u64> {
    let allocation_ids = node.allocations.iter().map(|(id, ())| id).chain(node.spare_of());
    let allocations = allocation_ids.filter_map(|id| state.allocations.get(*id));
    let jobs: std::collections::BTreeSet<JobId> =
        allocations.map(|allocation| allocation.job).collect();
    jobs.into_iter().map(|job| job.0).collect()
}

fn leftover_to_proto(
    node: &Node,
    id: AllocationId,
    group_index: u8,
    leftover: &Leftover,
) -> v1::NodeLeftover {
    v1::NodeLeftover {
        job_id: leftover.job.0,
        allocation_id: id.0,
        group: group_index.into(),
        amounts: Some((&leftover.amounts).into()),
        gpu_uuids: granted_gpu_uuids(node, &leftover.gpus),
        in_doubt: leftover.may_still_run,
    }
}

/// The name of a node, or `removed-node-ID` if the state no longer has it. Clients select and group
/// by this name, so two removed nodes must not share one.
#[must_use]
pub fn node_name(state: &State, id: NodeId) -> String {
    state.nodes.get(id).map_or_else(|| format!("removed-node-{id}"), |node| node.name.to_string())
}

/// The UUIDs of the GPUs that `grant` holds on a node; empty if the node was removed.
pub(super) fn gpu_uuids(state: &State, id: NodeId, grant: &GpuGrant) -> Vec<String> {
    state.nodes.get(id).map(|node| granted_gpu_uuids(node, grant)).unwrap_or_default()
}

fn granted_gpu_uuids(node: &Node, grant: &GpuGrant) -> Vec<String> {
    let devices = grant.devices.positions().filter_map(|index| node.inventory.devices.get(index));
    devices.map(|device| device.uuid.clone()).collect()
}
