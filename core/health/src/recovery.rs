//! Recovery of GPUs: what the driver says that one needs, and what follows from it.

use super::reading::Reading;
use yard_common::condition::ConditionKind;
use yard_core::command::Condition;

/// What the driver says that a GPU needs, as NVML numbers it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Recovery {
    /// Nothing, as far as it says.
    #[default]
    None,
    /// It works in part. What runs may end, nothing new may start, then it needs a reset.
    DrainAndReset,
    /// A reset.
    Reset,
    /// A reset of its PCI bus.
    BusReset,
    /// An end of the traffic between it and other GPUs.
    DrainP2p,
    /// That the machines whose GPUs share memory by links find each other again.
    RecoverDomain,
    /// A boot of the machine.
    Reboot,
    /// Something that this version does not know, by its number.
    Other(u64),
}

impl Recovery {
    /// The meaning of `nvmlDeviceGpuRecoveryAction_t`.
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
            // Of the operating system, and of the whole machine.
            7 => Recovery::Reboot,
            other => Recovery::Other(other),
        }
    }
}

/// What the driver says of repairs.
pub(super) fn repairs(reading: &Reading) -> Vec<(ConditionKind, String)> {
    let due = "a memory repair is pending until the GPU is reset";
    let due = reading.reset_due.then(|| (ConditionKind::GpuResetDue, due.to_string()));
    let bad = barred_by(reading).map(|why| (ConditionKind::GpuFault, why));
    due.into_iter().chain(bad).collect()
}

/// Why nothing new may run on a GPU, as far as the driver says so itself. A repair that waits for a
/// reset is no such reason: NVIDIA lets new work start then.
#[must_use]
pub fn barred_by(reading: &Reading) -> Option<String> {
    if reading.repair_failed {
        return Some("a memory repair failed: replace the GPU".to_string());
    }
    let what = match reading.recovery {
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
    Some(format!("the driver asks for {what}"))
}

/// Whether something waits for somebody to reset a GPU, at this time of the machine's clock.
#[must_use]
pub fn waits_for_reset(condition: &Condition, wall_ms: u64) -> bool {
    // Errors that call for a repair come in numbers: it is not the time yet to look away.
    const REPAIR_MS: u64 = 60_000;
    match condition.kind {
        ConditionKind::GpuResetDue => condition.since_wall_ms + REPAIR_MS <= wall_ms,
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
        let waits = |kind, until_boot, ms| waits_for_reset(&condition(kind, until_boot), ms);
        assert!(waits(ConditionKind::GpuFault, false, 1_000));
        assert!(!waits(ConditionKind::GpuFault, true, 99_000), "a boot does it");
        assert!(!waits(ConditionKind::GpuResetDue, false, 60_999));
        assert!(waits(ConditionKind::GpuResetDue, false, 61_000));
        assert!(!waits(ConditionKind::GpuSlow, false, 99_000));
    }
}
