//! Warnings about fair-share weights and guarantees that cannot take effect.
//!
//! GPUs are counted in *parts*, which are ten-thousandths of a GPU.

use std::collections::{BTreeMap, BTreeSet};
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::WorkspaceId;
use yard_core::command::QueueConfig;
use yard_core::sharing::{ForcedPreemption, GpuModelSlot, Reservation, ReservationWindow};
use yard_core::state::{Node, State};
use yard_present::text;

/// The warnings about weights and guarantees, each with its fix if there is a command for it.
pub(super) fn guarantee_warnings(state: &State) -> Vec<String> {
    let entitlements = || state.sharing.entitlements.iter().map(|(_, entitlement)| entitlement);
    let mut warnings = Vec::new();
    if entitlements().any(|entitlement| entitlement.weight != 1)
        && !any_queue(state, |queue| queue.policy().uses_fair_share)
    {
        let warning = "weights have no effect yet; run yard queue set QUEUE --fair-share true";
        warnings.push(warning.to_string());
    }
    warnings.extend(enforcement_warning(state).map(String::from));
    warnings.extend(overcommitted_gpu_warnings(state, /* model */ None));
    let models = state.sharing.gpu_models.iter().map(|(slot, _)| *slot);
    warnings.extend(models.flat_map(|slot| overcommitted_gpu_warnings(state, Some(slot))));
    warnings.extend(unusable_guarantee_warnings(state));
    let guaranteed_cpu_milli =
        entitlements().map(|entitlement| entitlement.cpu_milli).fold(0, u64::saturating_add);
    let node_cpu_milli = state.nodes.iter().map(|(_, node)| node.inventory.amounts.cpu_milli);
    let cluster_cpu_milli = node_cpu_milli.fold(0, u64::saturating_add);
    if guaranteed_cpu_milli > cluster_cpu_milli {
        warnings.push(format!(
            "{} CPUs are guaranteed, but the cluster has {}",
            text::cpus(guaranteed_cpu_milli),
            text::cpus(cluster_cpu_milli)
        ));
    }
    warnings
}

fn any_queue(state: &State, has_option: impl Fn(&QueueConfig) -> bool) -> bool {
    state.queues.iter().any(|(_, queue)| has_option(&queue.settings))
}

/// A warning if there are guarantees, and no queue enforces them.
fn enforcement_warning(state: &State) -> Option<&'static str> {
    let has_guarantees = state.sharing.workspaces_with_guarantee().next().is_some();
    let forces_preemption =
        |queue: &QueueConfig| queue.rules().forced_preemption == ForcedPreemption::BeyondGuarantee;
    if !has_guarantees || any_queue(state, QueueConfig::enforces_guarantees) {
        None
    } else if any_queue(state, |queue| queue.policy().may_preempt) {
        Some(
            "no queue enforces guarantees; run yard queue set QUEUE --preemption true \
             --force-preemptible beyond-guarantee",
        )
    } else if any_queue(state, forces_preemption) {
        Some(
            "no queue enforces guarantees, so borrowed capacity is not reclaimed yet; run yard \
             queue set QUEUE --preemption true",
        )
    } else {
        Some(
            "no queue enforces guarantees, so borrowed capacity is not reclaimed yet; run yard \
             queue set QUEUE --preemption true --force-preemptible beyond-guarantee",
        )
    }
}

/// Warnings if more GPUs are guaranteed than the cluster has, or than remain during a reservation.
/// Counts the GPUs of `model`, or all GPUs if `model` is `None`.
fn overcommitted_gpu_warnings(state: &State, model: Option<GpuModelSlot>) -> Vec<String> {
    let guaranteed_parts_of = |workspace| {
        let guarantee = state.sharing.guarantee(workspace);
        let by_model = guarantee.gpu_parts_by_model;
        let parts_per_model = by_model.iter().map(|(_, parts)| parts);
        let total_parts = parts_per_model.fold(guarantee.gpu_parts, u64::saturating_add);
        (workspace, model.map_or(total_parts, |slot| by_model.get(slot)))
    };
    let guarantees: BTreeMap<WorkspaceId, u64> =
        state.sharing.workspaces_with_guarantee().map(guaranteed_parts_of).collect();
    let guaranteed_parts = guarantees.values().copied().fold(0, u64::saturating_add);
    if guaranteed_parts == 0 {
        return Vec::new();
    }
    let model_name = model.map(|slot| state.sharing.gpu_model_name(slot));
    let parts_of = |node: &Node| {
        let gpus = node.grantable_devices();
        let gpus = gpus.filter(|(_, gpu)| model_name.is_none_or(|name| gpu.model == name));
        gpus.count() as u64 * u64::from(WHOLE_GPU_PARTS)
    };
    let noun = model_name.map_or("GPUs".into(), |name| format!("{name} GPUs"));
    let cluster_parts: u64 = state.nodes.iter().map(|(_, node)| parts_of(node)).sum();
    if guaranteed_parts > cluster_parts {
        return vec![format!(
            "{} {noun} are guaranteed, but the cluster has {}",
            text::gpus(guaranteed_parts),
            text::gpus(cluster_parts)
        )];
    }
    let reservations = || state.sharing.reservations.iter().map(|(_, reservation)| reservation);
    let reserved_gpus_of = |reservation: &Reservation| {
        let nodes = reservation.nodes.iter().filter_map(|id| state.nodes.get(*id));
        ReservedGpus { window: reservation.window, parts: nodes.map(parts_of).sum() }
    };
    let reserved: Vec<ReservedGpus> = reservations().map(reserved_gpus_of).collect();
    let warning_for = |reservation: &Reservation| {
        let withheld_parts =
            withheld_parts_at(reservation.window.starts_at_ms, &reserved, &guarantees);
        let usable_parts = cluster_parts.saturating_sub(withheld_parts);
        (guaranteed_parts > usable_parts).then(|| {
            format!(
                "{} {noun} are guaranteed, but only {} are left for them during reservation {}",
                text::gpus(guaranteed_parts),
                text::gpus(usable_parts),
                reservation.request.name
            )
        })
    };
    reservations().filter_map(warning_for).collect()
}

/// A warning for each workspace whose jobs cannot use its *general* GPU guarantee, the one that
/// names no model. If a model has its own guarantee, a job on that model counts only toward it.
fn unusable_guarantee_warnings(state: &State) -> Vec<String> {
    let mut cluster_models = BTreeSet::new();
    for (_, node) in state.nodes.iter() {
        let gpus = node.grantable_devices();
        cluster_models.extend(gpus.map(|(_, gpu)| state.sharing.gpu_model_slot(&gpu.model)));
    }
    let warning_for = |id: WorkspaceId| {
        let guarantee = state.sharing.guarantee(id);
        let parts_by_model = cluster_models
            .iter()
            .map(|model| model.map_or(0, |slot| guarantee.gpu_parts_by_model.get(slot)));
        let name = &state.workspaces.get(id)?.name;
        is_general_guarantee_unusable(guarantee.gpu_parts, parts_by_model.collect()).then(|| {
            format!(
                "the general GPU guarantee of workspace {name} has no effect, because each GPU \
                 model of the cluster has its own guarantee; run yard share set {name} --gpus 0, \
                 or remove a model's guarantee"
            )
        })
    };
    state.sharing.entitlements.iter().filter_map(|(id, _)| warning_for(*id)).collect()
}

/// Whether a workspace has a general guarantee, and also a guarantee on every GPU model.
/// `parts_by_model` has one entry per model in the cluster, which is 0 if it has no guarantee.
fn is_general_guarantee_unusable(general_parts: u64, parts_by_model: Vec<u64>) -> bool {
    general_parts > 0 && parts_by_model.into_iter().min().is_some_and(|parts| parts > 0)
}

/// The GPU parts that a reservation holds.
struct ReservedGpus {
    /// The reservation's period and workspace.
    window: ReservationWindow,
    parts: u64,
}

/// The GPU parts that reservations withhold from all guarantees at the cluster time `at_ms`. A
/// workspace's reserved GPUs first cover its own guarantee, so only the excess is withheld.
fn withheld_parts_at(
    at_ms: u64,
    reserved: &[ReservedGpus],
    guarantees: &BTreeMap<WorkspaceId, u64>,
) -> u64 {
    let mut parts_by_workspace: BTreeMap<WorkspaceId, u64> = BTreeMap::new();
    for gpus in reserved.iter().filter(|gpus| gpus.window.overlaps(at_ms, at_ms + 1)) {
        *parts_by_workspace.entry(gpus.window.workspace).or_default() += gpus.parts;
    }
    let beyond_guarantee = |(workspace, parts): (WorkspaceId, u64)| {
        parts.saturating_sub(guarantees.get(&workspace).copied().unwrap_or(0))
    };
    parts_by_workspace.into_iter().map(beyond_guarantee).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_general_guarantee_is_unusable_only_if_every_model_has_its_own() {
        assert!(is_general_guarantee_unusable(2, vec![1]));
        assert!(!is_general_guarantee_unusable(2, vec![1, 0]));
        assert!(!is_general_guarantee_unusable(2, vec![]));
        assert!(!is_general_guarantee_unusable(0, vec![1]));
    }

    #[test]
    fn concurrent_reservations_withhold_the_gpus_beyond_their_own_guarantees() {
        let reserved_gpus = |workspace, starts_at_ms, parts| ReservedGpus {
            window: ReservationWindow { workspace, starts_at_ms, ends_at_ms: starts_at_ms + 10 },
            parts,
        };
        let reserved = [reserved_gpus(WorkspaceId(1), 0, 8), reserved_gpus(WorkspaceId(2), 5, 4)];
        let guarantees = BTreeMap::from([(WorkspaceId(1), 6)]);
        let withheld = [0, 5, 10, 15].map(|at_ms| withheld_parts_at(at_ms, &reserved, &guarantees));
        assert_eq!(withheld, [2, 6, 4, 0]);
    }
}
