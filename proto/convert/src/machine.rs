//! Converts the machines of managed pools to API messages.

use crate::ToProto;
use crate::config::{pool_name, principal_name};
use yard_common::id::JobId;
use yard_common::state::NodeState;
use yard_core::command::SetupStage;
use yard_core::provision::{
    Machine, MachinePhase, MachineTime, Meter, PoolError, ProviderError, ProviderFailureKind,
    RebootOrRemovalReason, UnsavedData,
};
use yard_core::state::{Node, State};
use yard_proto::convert::estimate_wall_ms;
use yard_proto::v1::{self, MachineReason, MachineState, ProviderErrorKind};

/// The unsaved data that prevents a machine's deletion. When an evacuation fails, the drain is
/// cancelled, and the machine records which data remained unsaved. The agent keeps retrying that
/// evacuation, so its latest report takes precedence over the machine's record.
fn current_unsaved_data<'a>(
    machine: &'a Machine,
    node: Option<&'a Node>,
) -> Option<&'a UnsavedData> {
    let recorded_unsaved_data = machine.unsaved_data.as_ref()?;
    match node.and_then(|node| node.inventory.evacuation.as_ref()) {
        Some(evacuation) if evacuation.number == machine.evacuation_number => {
            evacuation.unsaved_data.as_ref()
        }
        Some(_) | None => Some(recorded_unsaved_data),
    }
}

/// Converts a machine as of `now`. Omits the ids of jobs for which `is_visible` returns false.
#[must_use]
pub fn machine_to_proto(
    state: &State,
    machine: &Machine,
    now: &v1::Stamp,
    is_visible: impl Fn(JobId) -> bool,
) -> v1::Machine {
    let node = machine.node.and_then(|id| state.nodes.get(id));
    let mut job_ids =
        node.map(|node| crate::node::job_ids_on_node(state, node)).unwrap_or_default();
    job_ids.retain(|job| is_visible(JobId(*job)));
    let unsaved = current_unsaved_data(machine, node).map(|data| v1::UnsavedData {
        bytes: data.bytes,
        job_ids: data.jobs.iter().filter(|job| is_visible(**job)).map(|job| job.0).collect(),
        why: data.reason.to_string(),
    });
    let (reason, error) = machine.reason.as_ref().map(reason_to_proto).unwrap_or_default();
    let display_state = machine_state(state, machine);
    let idle_since_ms = machine.idle_since_ms.filter(|_| display_state == MachineState::Idle);
    // The wall-clock times come from the machine's meter (its cost record). For a machine without a
    // meter, they are estimated from cluster time. Such an estimate is off by the duration of any
    // outage of all coordinators.
    let meter = machine.meter.clone().unwrap_or_else(|| Meter {
        ordered_wall_ms: estimate_wall_ms(machine.ordered_at_ms, now),
        created_wall_ms: machine.created_at_ms.map(|cluster_ms| estimate_wall_ms(cluster_ms, now)),
        ready_wall_ms: machine.ready_at_ms.map(|cluster_ms| estimate_wall_ms(cluster_ms, now)),
        deleted_wall_ms: (!machine.may_exist())
            .then(|| estimate_wall_ms(machine.phase_since_ms, now)),
        ..Meter::default()
    });
    v1::Machine {
        name: machine.name.to_string(),
        pool: pool_name(state, machine.pool),
        provider: principal_name(state, machine.provider),
        state: display_state.into(),
        reason: reason.into(),
        error,
        shape: machine.offering.shape.to_string(),
        zone: machine.offering.zone.as_deref().unwrap_or_default().into(),
        capacity: machine.capacity_type.to_proto().into(),
        price_micros: machine.hourly_price_micros,
        vm_image: machine.first_boot_inputs.vm_image.as_deref().unwrap_or_default().into(),
        ordered_wall_ms: meter.ordered_wall_ms,
        created_wall_ms: meter.created_wall_ms,
        ready_wall_ms: meter.ready_wall_ms,
        deleted_wall_ms: meter.deleted_wall_ms,
        idle_ms: idle_since_ms.map(|since_ms| now.cluster_ms.saturating_sub(since_ms)),
        reboots: machine.reboots_requested,
        has_node: node.is_some(),
        job_ids,
        gang_job_id: machine.gang_job.filter(|job| is_visible(*job)).map(|job| job.0),
        unsaved,
        // The error of the provider call that is being retried.
        retrying: machine.last_retried_error.as_ref().map(ToProto::to_proto),
        time: Some(machine.time_and_cost(now.cluster_ms).to_proto()),
    }
}

/// The state that operators see: the machine's phase, refined by the condition of its node.
pub(crate) fn machine_state(state: &State, machine: &Machine) -> MachineState {
    let node = machine.node.and_then(|id| state.nodes.get(id));
    match (machine.phase, node) {
        (MachinePhase::Deleted, _) => MachineState::Deleted,
        (MachinePhase::Deleting, _) => MachineState::Deleting,
        (MachinePhase::Draining, _) => MachineState::Draining,
        (MachinePhase::Requested, _) => MachineState::Requested,
        (MachinePhase::Booting | MachinePhase::Joined, _) if is_rebooting(machine, node) => {
            MachineState::Rebooting
        }
        (MachinePhase::Joined, Some(node)) if node.has_connected() => {
            joined_machine_state(state, node)
        }
        (MachinePhase::Booting | MachinePhase::Joined, _) => MachineState::Booting,
    }
}

/// Whether a requested reboot is still in progress. That is the case until the provider has
/// confirmed it, and afterwards while the node is down and the machine has not recovered.
fn is_rebooting(machine: &Machine, node: Option<&Node>) -> bool {
    let is_down = node.is_none_or(|node| node.state != NodeState::Up || !node.has_connected());
    let has_recovered = machine.ready_at_ms.is_some()
        && machine
            .unusable_since_ms
            .is_none_or(|since_ms| Some(since_ms) > machine.reboot_requested_at_ms);
    machine.reboots_requested > machine.reboots_done
        || (machine.reboots_requested > 0 && is_down && !has_recovered)
}

/// The state of a machine whose node has joined and connected.
fn joined_machine_state(state: &State, node: &Node) -> MachineState {
    let current_setup_id = state.pools.get(node.pool).map(|pool| pool.setup_id);
    let has_failed_setup = node.inventory.setup.is_some_and(|report| {
        Some(report.id) == current_setup_id
            && matches!(report.stage, SetupStage::Failed | SetupStage::Refused)
    });
    if node.state == NodeState::Lost
        || node.is_cordoned
        || (node.is_setup_incomplete && has_failed_setup)
    {
        MachineState::Unhealthy
    } else if node.is_setup_incomplete {
        MachineState::Setup
    } else if node.is_unhealthy {
        MachineState::Unhealthy
    } else if !node.is_idle() {
        MachineState::Busy
    } else if node.drain.as_ref().is_some_and(|drain| drain.starts_at_ms <= state.now_ms()) {
        MachineState::Drained
    } else {
        MachineState::Idle
    }
}

/// Converts an entry of a pool's recent errors. The boot log is included only if
/// `should_include_boot_log` is set.
#[must_use]
pub fn machine_error_to_proto(
    entry: &PoolError,
    should_include_boot_log: bool,
) -> v1::MachineError {
    let (reason, error) = reason_to_proto(&entry.reason);
    let boot_log = entry.boot_log.as_deref().unwrap_or_default();
    v1::MachineError {
        wall_ms: entry.wall_ms,
        machine: entry.machine.to_string(),
        shape: entry.offering.shape.to_string(),
        zone: entry.offering.zone.as_deref().unwrap_or_default().into(),
        reason: reason.into(),
        error,
        has_boot_log: !boot_log.is_empty(),
        boot_log: if should_include_boot_log { boot_log.into() } else { String::new() },
        count: entry.count,
    }
}

/// Converts the reason for a reboot or removal, with the provider's error if it has one.
pub(crate) fn reason_to_proto(
    reason: &RebootOrRemovalReason,
) -> (MachineReason, Option<v1::ProviderError>) {
    let machine_reason = match reason {
        RebootOrRemovalReason::CreateFailed(error) => {
            return (MachineReason::CreateFailed, Some(error.to_proto()));
        }
        RebootOrRemovalReason::Idle => MachineReason::Idle,
        RebootOrRemovalReason::Resized => MachineReason::Resized,
        RebootOrRemovalReason::Operator => MachineReason::Operator,
        RebootOrRemovalReason::OrderIncomplete => MachineReason::OrderIncomplete,
        RebootOrRemovalReason::NotJoined => MachineReason::NotJoined,
        RebootOrRemovalReason::SetupFailed => MachineReason::SetupFailed,
        RebootOrRemovalReason::Unhealthy => MachineReason::Unhealthy,
        RebootOrRemovalReason::Unreachable => MachineReason::Unreachable,
        RebootOrRemovalReason::Reclaimed => MachineReason::Reclaimed,
        RebootOrRemovalReason::Stopped => MachineReason::Stopped,
        RebootOrRemovalReason::KeptTooLong => MachineReason::KeptTooLong,
    };
    (machine_reason, None)
}

impl ToProto for ProviderError {
    type Proto = v1::ProviderError;

    fn to_proto(&self) -> v1::ProviderError {
        let kind = match self.kind {
            ProviderFailureKind::Capacity => ProviderErrorKind::Capacity,
            ProviderFailureKind::Quota => ProviderErrorKind::Quota,
            ProviderFailureKind::Invalid => ProviderErrorKind::Invalid,
            ProviderFailureKind::Throttled => ProviderErrorKind::Throttled,
            ProviderFailureKind::Transient => ProviderErrorKind::Transient,
        };
        v1::ProviderError { kind: kind.into(), message: self.message.to_string() }
    }
}

impl ToProto for MachineTime {
    type Proto = v1::MachineTime;

    fn to_proto(&self) -> v1::MachineTime {
        let MachineTime { total_ms, busy_ms, boot_ms, unpriced_ms, cost_micros } = *self;
        v1::MachineTime { total_ms, busy_ms, boot_ms, unpriced_ms, cost_micros }
    }
}
