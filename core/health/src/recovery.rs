//! GPU recovery: the actions that the driver recommends, and the conditions that follow from them.

use super::reading::GpuReading;
use yard_common::condition::ConditionKind;
use yard_core::command::Condition;

/// The recovery action that the driver recommends for a GPU, as NVML reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecoveryAction {
    /// No action is needed, or the driver reports none.
    #[default]
    None,
    /// The GPU is partly functional. Running work may finish, no new work may start, and then the
    /// GPU needs a reset.
    DrainAndReset,
    /// Reset the GPU.
    Reset,
    /// Reset the GPU's PCI bus.
    BusReset,
    /// Stop the peer-to-peer traffic between this GPU and others.
    DrainP2p,
    /// Recover the IMEX domain: the nodes whose GPUs share memory over NVLink.
    RecoverDomain,
    /// Reboot the node.
    Reboot,
    /// An action that this version does not know, with its NVML number.
    Other(u64),
}

impl RecoveryAction {
    /// Converts a value of `nvmlDeviceGpuRecoveryAction_t`.
    #[must_use]
    pub fn from_nvml(number: u64) -> RecoveryAction {
        match number {
            0 => RecoveryAction::None,
            1 => RecoveryAction::Reset,
            2 => RecoveryAction::Reboot,
            3 => RecoveryAction::DrainP2p,
            4 => RecoveryAction::DrainAndReset,
            5 => RecoveryAction::RecoverDomain,
            6 => RecoveryAction::BusReset,
            // NVML has two kinds of reboot: of the operating system (2), and of the whole machine
            // (7).
            7 => RecoveryAction::Reboot,
            other => RecoveryAction::Other(other),
        }
    }
}

/// The conditions that follow from a GPU's recovery action and from pending or failed repairs of
/// its memory, each with its reason.
pub(super) fn recovery_conditions(reading: &GpuReading) -> Vec<(ConditionKind, String)> {
    let pending_reason = "a memory repair is pending until the GPU is reset";
    let pending_repair = reading
        .is_memory_repair_pending
        .then(|| (ConditionKind::GpuResetDue, pending_reason.to_string()));
    let fault = driver_reported_fault(reading).map(|reason| (ConditionKind::GpuFault, reason));
    pending_repair.into_iter().chain(fault).collect()
}

/// Describes the fault that the driver reports for a GPU, or returns `None` if the GPU may get new
/// work. A pending memory repair is not such a fault: NVIDIA allows new work to start before the
/// reset.
#[must_use]
pub fn driver_reported_fault(reading: &GpuReading) -> Option<String> {
    if reading.has_memory_repair_failed {
        return Some("a memory repair failed: replace the GPU".to_string());
    }
    let action = match reading.recovery_action {
        RecoveryAction::None => return None,
        RecoveryAction::DrainAndReset => "a drain, followed by a reset",
        RecoveryAction::Reset => "a reset",
        RecoveryAction::BusReset => "a bus reset",
        RecoveryAction::Reboot => "a reboot of the node",
        RecoveryAction::DrainP2p => "a drain of peer-to-peer GPU traffic",
        RecoveryAction::RecoverDomain => "a recovery of its IMEX domain",
        RecoveryAction::Other(number) => {
            return Some(format!("the driver asks for recovery action {number}"));
        }
    };
    Some(format!("the driver asks for {action}"))
}

/// Whether a condition calls for a reset of its GPU at the node's wall time `wall_ms`.
#[must_use]
pub fn needs_reset(condition: &Condition, wall_ms: u64) -> bool {
    // Memory errors come in bursts, so wait a minute: one reset then covers the whole burst.
    const RESET_DELAY_MS: u64 = 60_000;
    match condition.kind {
        ConditionKind::GpuResetDue => condition.since_wall_ms + RESET_DELAY_MS <= wall_ms,
        ConditionKind::GpuFault => !condition.persists_until_reboot,
        ConditionKind::GpuMissing
        | ConditionKind::GpuUnresponsive
        | ConditionKind::GpuMemoryErrors
        | ConditionKind::GpuForeignProcess
        | ConditionKind::GpuMemoryLeaked
        | ConditionKind::GpuSlow
        | ConditionKind::DriverFailed
        | ConditionKind::DiskPressure
        | ConditionKind::CheckFailed
        | ConditionKind::ClockSkew
        | ConditionKind::Setup
        | ConditionKind::NotMounted
        | ConditionKind::MissingPath
        | ConditionKind::CleanupFailed
        | ConditionKind::VolumeUnavailable
        | ConditionKind::LinkDown
        | ConditionKind::LinkFlapping
        | ConditionKind::LinkSlow
        | ConditionKind::LinkDegraded
        | ConditionKind::BurnIn
        | ConditionKind::BurnInFailed
        | ConditionKind::ControlStream => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_needs_a_reset_immediately_and_a_memory_repair_after_a_delay() {
        let condition = |kind, persists_until_reboot| Condition {
            kind,
            device_index: Some(0),
            since_wall_ms: 1_000,
            reason: String::new(),
            persists_until_reboot,
        };
        let fault = condition(ConditionKind::GpuFault, /* persists_until_reboot */ false);
        assert!(needs_reset(&fault, 1_000));
        let fault_until_reboot =
            condition(ConditionKind::GpuFault, /* persists_until_reboot */ true);
        assert!(!needs_reset(&fault_until_reboot, 99_000), "only a reboot clears this fault");
        let pending_repair =
            condition(ConditionKind::GpuResetDue, /* persists_until_reboot */ false);
        assert!(!needs_reset(&pending_repair, 60_999));
        assert!(needs_reset(&pending_repair, 61_000));
        let throttling = condition(ConditionKind::GpuSlow, /* persists_until_reboot */ false);
        assert!(!needs_reset(&throttling, 99_000));
    }
}
