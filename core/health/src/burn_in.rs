//! Decides when a node must pass the operator's *burn-in test*, a long test of its hardware.
//!
//! ```text
//!   NotNeeded or Due    -- a hardware fault appears ----> AwaitingRepair
//!   AwaitingRepair      -- the fault clears ------------> Due
//!   NotNeeded or Failed -- a health check is requested -> Due
//!   Due                 -- the test passes -------------> NotNeeded
//!   Due                 -- the test fails --------------> Failed
//! ```
//!
//! **Invariant:** a node gets no job between its repair and its test. The first inventory (the
//! agent's report of its node) that no longer has the fault already has the condition `BurnIn`.

use crate::condition_tracker::truncated_reason;
use minicbor::{Decode, Encode};
use yard_common::condition::{BlockScope, ConditionKind};
use yard_core::command::Condition;

/// Whether a node needs the test. The agent stores this across restarts and reboots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub enum BurnInStatus {
    /// The node needs no test.
    #[default]
    #[n(0)]
    NotNeeded,
    /// The node has a fault of this kind, and is tested once it has none.
    #[n(1)]
    AwaitingRepair(#[n(0)] ConditionKind),
    /// The node gets no work until it has passed the test.
    #[n(2)]
    Due {
        /// The fault that was repaired; `None` if the test was requested.
        #[n(0)]
        repaired_fault: Option<ConditionKind>,
        /// When the test became due, in milliseconds since 1970.
        #[n(1)]
        since_wall_ms: u64,
    },
    /// The node has failed the test. It gets no work until a requested health check repeats the
    /// test, and the test passes.
    #[n(3)]
    Failed {
        /// The test's exit status and last output.
        #[n(0)]
        reason: String,
        /// When the test failed, in milliseconds since 1970.
        #[n(1)]
        since_wall_ms: u64,
    },
}

impl BurnInStatus {
    /// The next status of a node that now has these conditions. Not for use while the test is
    /// running.
    #[must_use]
    pub fn with_conditions(&self, conditions: &[Condition], wall_ms: u64) -> BurnInStatus {
        let mut kinds = conditions.iter().map(|condition| condition.kind);
        let fault = kinds
            .find(|kind| kind.is_hardware_fault() && kind.block_scope() != BlockScope::Nothing);
        match (self, fault) {
            (BurnInStatus::NotNeeded | BurnInStatus::Due { .. }, Some(fault)) => {
                BurnInStatus::AwaitingRepair(fault)
            }
            (BurnInStatus::AwaitingRepair(fault), None) => {
                BurnInStatus::Due { repaired_fault: Some(*fault), since_wall_ms: wall_ms }
            }
            (BurnInStatus::NotNeeded | BurnInStatus::Due { .. }, None)
            | (BurnInStatus::AwaitingRepair(_), Some(_))
            | (BurnInStatus::Failed { .. }, _) => self.clone(),
        }
    }

    /// The status after a health check was requested. A node that has failed the test and still has
    /// a fault stays failed: there is no point in testing it.
    #[must_use]
    pub fn after_request(&self, conditions: &[Condition], wall_ms: u64) -> BurnInStatus {
        let due = BurnInStatus::Due { repaired_fault: None, since_wall_ms: wall_ms };
        let can_run = due.with_conditions(conditions, wall_ms).is_due();
        match self {
            BurnInStatus::NotNeeded => due,
            BurnInStatus::Failed { .. } if can_run => due,
            BurnInStatus::Failed { .. }
            | BurnInStatus::AwaitingRepair(_)
            | BurnInStatus::Due { .. } => self.clone(),
        }
    }

    /// Whether the test must run as soon as the node is idle.
    #[must_use]
    pub fn is_due(&self) -> bool {
        matches!(self, BurnInStatus::Due { .. })
    }

    /// The condition that keeps work off the node, if any.
    #[must_use]
    pub fn condition(&self, is_test_running: bool) -> Option<Condition> {
        let (kind, reason, since_wall_ms) = match self {
            BurnInStatus::NotNeeded | BurnInStatus::AwaitingRepair(_) => return None,
            BurnInStatus::Due { repaired_fault, since_wall_ms } => {
                let activity =
                    if is_test_running { "is running" } else { "waits for the node to be idle" };
                let cause = repaired_fault
                    .map_or_else(String::new, |fault| format!(", after {fault} has cleared"));
                let reason = format!("the burn-in test {activity}{cause}");
                (ConditionKind::BurnIn, reason, *since_wall_ms)
            }
            BurnInStatus::Failed { reason, since_wall_ms } => {
                (ConditionKind::BurnInFailed, truncated_reason(reason), *since_wall_ms)
            }
        };
        let persists_until_reboot = false;
        Some(Condition { kind, device_index: None, since_wall_ms, reason, persists_until_reboot })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn single_condition(kind: ConditionKind) -> [Condition; 1] {
        let reason = String::new();
        [Condition {
            kind,
            device_index: None,
            since_wall_ms: 0,
            reason,
            persists_until_reboot: false,
        }]
    }

    #[test]
    fn the_test_is_due_when_a_blocking_hardware_fault_has_cleared() {
        let becomes_due = |kind: &ConditionKind| {
            let faulty = BurnInStatus::NotNeeded.with_conditions(&single_condition(*kind), 1);
            let is_test_running = false;
            assert_eq!(
                faulty.condition(is_test_running),
                None,
                "the node's other GPUs stay in service"
            );
            faulty.with_conditions(&[], 2).is_due()
        };
        let kinds = ConditionKind::ALL.into_iter().filter(becomes_due);
        let names: Vec<&str> = kinds.map(ConditionKind::name).collect();
        assert_eq!(names, ["GpuGone", "GpuUnresponsive", "GpuFault", "LinkDown", "LinkFlapping"]);
    }

    #[test]
    fn only_a_request_repeats_a_failed_test() {
        let failed = BurnInStatus::Failed { reason: "bad".into(), since_wall_ms: 1 };
        let fault = single_condition(ConditionKind::GpuFault);
        assert_eq!(failed.with_conditions(&fault, 2).with_conditions(&[], 3), failed);
        assert_eq!(failed.after_request(&fault, 2), failed);
        assert!(failed.after_request(&[], 2).is_due());
    }
}
