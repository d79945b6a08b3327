//! GPU recovery: the actions that the driver recommends, and the conditions that follow from them.

use super::reading::Reading;
use yard_common::condition::ConditionKind;
use yard_core::command::Condition;

/// The recovery action that the driver recommends for a GPU, as NVML reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Recovery {
    /// No action is needed, or the driver reports none.
    #[default]
    None,
    /// The GPU works in part. Running work may finish, no new work may start, and then the GPU
    /// needs a reset.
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

impl Recovery {
    /// Converts a value of `nvmlDeviceGpuRecoveryAction_t`.
    #[must_use]
    pub fn of_nvml(number: u64) -> Recovery {
        match number {
            0 => Recovery::None,
            1 => Recovery::Reset,
            2 => Recovery::Reboot,
            3 => Recovery::DrainP2p,
            4 => Recovery::DrainAndReset,
            5 => Recovery::RecoverDomain,
            6 => Recovery::BusReset,
            // NVML has two kinds of reboot: of the operating system (2), and of the whole machine
            // (7).
            7 => Recovery::Reboot,
            other => Recovery::Other(other),
        }
    }
}

/// The conditions that follow from a GPU's memory repairs and recovery action, each with its
/// reason.
pub(super) fn repairs(reading: &Reading) -> Vec<(ConditionKind, String)> {
    let pending_reason = "a memory repair is pending until the GPU is reset";
    let pending_repair =
        reading.reset_due.then(|| (ConditionKind::GpuResetDue, pending_reason.to_string()));
    let fault = barred_by(reading).map(|reason| (ConditionKind::GpuFault, reason));
    pending_repair.into_iter().chain(fault).collect()
}

/// The fault that the driver reports for a GPU, if it bars new work. A memory repair that waits for
/// a reset does not: NVIDIA allows new work to start then.
#[must_use]
pub fn barred_by(reading: &Reading) -> Option<String> {
    if reading.repair_failed {
        return Some("a memory repair failed: replace the GPU".to_string());
    }
    let action = match reading.recovery {
        Recovery::None => return None,
        Recovery::DrainAndReset => "a drain, followed by a reset",
        Recovery::Reset => "a reset",
        Recovery::BusReset => "a bus reset",
        Recovery::Reboot => "a reboot of the node",
        Recovery::DrainP2p => "a drain of peer-to-peer GPU traffic",
        Recovery::RecoverDomain => "a recovery of its IMEX domain",
        Recovery::Other(number) => {
            return Some(format!("the driver asks for recovery action {number}"));
        }
    };
    Some(format!("the driver asks for {action}"))
}

/// Whether a condition calls for a reset of its GPU at the node's wall time `wall_ms`.
#[must_use]
pub fn waits_for_reset(condition: &Condition, wall_ms: u64) -> bool {
    // Memory errors come in bursts, so the GPU stays under observation for a while before its
    // reset.
    const RESET_DELAY_MS: u64 = 60_000;
    match condition.kind {
        ConditionKind::GpuResetDue => condition.since_wall_ms + RESET_DELAY_MS <= wall_ms,
        ConditionKind::GpuFault => !condition.until_boot,
        ConditionKind::GpuGone
        | ConditionKind::GpuUnresponsive
        | ConditionKind::GpuMemory
        | ConditionKind::GpuForeign
        | ConditionKind::GpuDirty
        | ConditionKind::GpuSlow
        | ConditionKind::Driver
        | ConditionKind::DiskPressure
        | ConditionKind::CheckFailed
        | ConditionKind::ClockOff
        | ConditionKind::Setup
        | ConditionKind::NotMounted
        | ConditionKind::Missing
        | ConditionKind::Litter
        | ConditionKind::Volume => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_waits_for_a_reset_at_once_and_a_repair_after_a_while() {
        let condition = |kind, until_boot| Condition {
            kind,
            device: Some(0),
            since_wall_ms: 1_000,
            why: String::new(),
            until_boot,
        };
        let fault = condition(ConditionKind::GpuFault, false);
        assert!(waits_for_reset(&fault, 1_000));
        let fault_until_boot = condition(ConditionKind::GpuFault, true);
        assert!(!waits_for_reset(&fault_until_boot, 99_000), "only a reboot clears this fault");
        let pending_repair = condition(ConditionKind::GpuResetDue, false);
        assert!(!waits_for_reset(&pending_repair, 60_999));
        assert!(waits_for_reset(&pending_repair, 61_000));
        let throttling = condition(ConditionKind::GpuSlow, false);
        assert!(!waits_for_reset(&throttling, 99_000));
    }
}
