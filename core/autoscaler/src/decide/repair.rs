//! Repair: a broken machine is rebooted once, and then replaced.
//!
//! A machine that never became ready holds no results, so only its boot timeout and the circuit
//! breaker limit its repair. For the others, a common cause such as a network partition must not
//! destroy the pool, so their repairs are also limited in rate.

use super::{PoolMachine, Round};
use crate::limits::{REPAIR_WINDOW_MS, REPAIRS_PERCENT_MAX, REPAIRS_SMALL_POOL_MAX};
use yard_common::state::NodeState;
use yard_core::command::SetupStage;
use yard_core::limits::BREAKER_FAILURES;
use yard_core::mutant;
use yard_core::provision::{MachinePhase, ProvisionCommand, Reason, RunningJobs};
use yard_core::state::Node;

// None of the next three waits is longer than the pool's boot timeout.
/// How long after its join a node may retry a failed setup.
const SETUP_RETRY_MS: u64 = 2 * 60_000;
/// How long a node may be unreachable.
const UNREACHABLE_MS: u64 = 5 * 60_000;
/// How long a node may be unhealthy. A cordon ends earlier if the node passes its check.
const UNHEALTHY_MS: u64 = 15 * 60_000;
/// How long each step of a repair waits while many nodes are unreachable.
const PARTITION_MS: u64 = 3_600_000;
/// A node that is unhealthy again so soon after a reboot is replaced.
const RELAPSE_MS: u64 = 3_600_000;

/// The repairs that the limits still allow in this round.
struct RepairBudget {
    /// Reboots and replacements that the rate limit allows.
    repairs: usize,
    /// When the rate limit next allows another repair.
    refill_ms: u64,
    /// Replacements until the circuit breaker opens.
    replacements: u32,
}

impl Round<'_> {
    /// Reboots or replaces the broken machines whose timeout has expired.
    pub(super) fn repair(&mut self) {
        let mut broken = self.undecided(|entry| match entry.machine.phase {
            MachinePhase::Requested | MachinePhase::Booting => true,
            MachinePhase::Joined => {
                // A node that an operator drained is not broken.
                (entry.is_starting() || entry.machine.unhealthy_since_ms.is_some())
                    && entry.node.is_some_and(|node| node.drain.is_none())
            }
            MachinePhase::Draining => entry.is_unreachable(),
            MachinePhase::Deleting | MachinePhase::Deleted => false,
        });
        broken.sort_by_key(|entry| entry.machine.unhealthy_since_ms);
        let is_partition = broken.iter().any(|entry| entry.is_unreachable()) && self.is_partition();
        let mut budget = self.budget();
        for entry in broken {
            // Running jobs are not interrupted, not even on an unreachable node. A node with a bad
            // GPU still accepts jobs, and would never be empty without a drain.
            let is_occupied = entry.node.is_some_and(|node| {
                !node.allocations.is_empty() && !node.takes_work(self.now_ms)
                    || node.is_away(self.now_ms) && !self.is_due(node.maintenance_until_ms)
            });
            if is_occupied {
                continue;
            }
            match entry.machine.ready_ms {
                None => self.repair_unready(entry),
                Some(_) => self.repair_node(entry, is_partition, &mut budget),
            }
        }
    }

    /// Repairs a machine that has never been ready.
    fn repair_unready(&mut self, entry: PoolMachine<'_>) {
        let machine = entry.machine;
        let timeout_ms = self.pool.settings.boot_timeout_ms;
        let reason = fault_of(entry);
        // The other machines of a gang's order are paid for while they wait.
        let is_gang_waiting = self.state.waiting_gang(machine).is_some();
        let since_ms =
            machine.rebooted_ms.filter(|_| !is_gang_waiting).unwrap_or(machine.ordered_ms);
        let is_late = self.has_timed_out(since_ms, timeout_ms) && !mutant!("boot_timeout_ignored");
        let may_reboot = machine.reboots == 0 && machine.phase != MachinePhase::Requested;
        if is_late && (is_gang_waiting || !may_reboot) {
            // Without `force`, apply would refuse a node that is still marked as reachable.
            return self.delete(entry, reason, entry.node.is_some() && entry.is_unused());
        }
        let has_failed = entry.node.is_some_and(has_failed_setup)
            && self.has_timed_out(machine.phase_ms, SETUP_RETRY_MS.min(timeout_ms));
        if may_reboot && (is_late || has_failed) {
            self.propose(entry, ProvisionCommand::Reboot(entry.id, reason));
        }
    }

    /// Repairs a machine that has been ready, and may hold results.
    fn repair_node(
        &mut self,
        entry: PoolMachine<'_>,
        is_partition: bool,
        budget: &mut RepairBudget,
    ) {
        let machine = entry.machine;
        let timeout_ms = self.pool.settings.boot_timeout_ms;
        let Some(since_ms) = machine.unhealthy_since_ms else { return };
        let reason = fault_of(entry);
        let is_unreachable = entry.is_unreachable();
        let (wait_ms, reboot_ms) = if is_unreachable && is_partition {
            (PARTITION_MS, PARTITION_MS.max(timeout_ms))
        } else if entry.node.is_some_and(|node| node.setup_due) {
            // The pool's setup runs again, and may reboot the node.
            (timeout_ms, timeout_ms)
        } else if is_unreachable {
            (UNREACHABLE_MS.min(timeout_ms), timeout_ms)
        } else {
            (UNHEALTHY_MS.min(timeout_ms), timeout_ms)
        };
        // The results on an unreachable node are abandoned only if a reboot did not bring it back.
        let relapse_ms = if is_unreachable { 0 } else { RELAPSE_MS };
        let rebooted_ms = machine.rebooted_ms.filter(|at_ms| at_ms + relapse_ms >= since_ms);
        let is_due = self.has_timed_out(since_ms, wait_ms)
            && rebooted_ms.is_none_or(|at_ms| self.has_timed_out(at_ms, reboot_ms))
            && self.is_due(self.pool.paused_until_ms);
        if !is_due {
            return;
        }
        if budget.repairs == 0 {
            return self.wake_at(budget.refill_ms);
        }
        let is_empty = entry.node.is_none_or(|node| node.allocations.is_empty());
        if is_empty && rebooted_ms.is_none() && machine.reboots == machine.reboots_done {
            self.propose(entry, ProvisionCommand::Reboot(entry.id, reason));
        } else if budget.replacements == 0 || self.is_file_server(entry) {
            return;
        } else if is_unreachable {
            // A node stays `Suspect` if too few of its arbiters are left to declare it lost.
            self.delete(entry, reason, !self.state.may_delete(machine));
            budget.replacements -= 1;
        } else if !self.waits_to_save(entry) {
            self.remove(entry, reason, RunningJobs::Wait);
            budget.replacements -= 1;
        } else {
            return;
        }
        budget.repairs -= 1;
    }

    fn budget(&self) -> RepairBudget {
        let ends_ms = self.pool.repairs_ms.iter().map(|at_ms| at_ms + REPAIR_WINDOW_MS);
        let recent = ends_ms.filter(|end_ms| *end_ms > self.now_ms);
        let allowed = self.machines.len() * REPAIRS_PERCENT_MAX / 100;
        RepairBudget {
            repairs: allowed.max(REPAIRS_SMALL_POOL_MAX).saturating_sub(recent.clone().count()),
            refill_ms: recent.min().unwrap_or(0),
            replacements: BREAKER_FAILURES.saturating_sub(self.pool.failures).max(1),
        }
    }

    /// Whether so many nodes of the pool, or of the cluster, are unreachable that the network or
    /// the coordinators are the likelier cause: at least two, and more than a third.
    fn is_partition(&self) -> bool {
        let is_many = |(down, total): (usize, usize)| down >= 2 && 3 * down > total;
        let count = |(down, total), node: &Node| {
            (down + usize::from(node.state != NodeState::Up), total + 1)
        };
        let is_staying = |node: &&Node| {
            self.state.machine_of(node).is_none_or(|machine| machine.phase < MachinePhase::Deleting)
        };
        let pool = self.machines.iter().filter_map(|entry| entry.node);
        let cluster = self.state.nodes.iter().map(|(_, node)| node);
        !mutant!("partition_ignored")
            && (is_many(pool.filter(is_staying).fold((0, 0), count))
                || is_many(cluster.filter(is_staying).fold((0, 0), count)))
    }
}

/// The fault of a machine that accepts no jobs.
fn fault_of(entry: PoolMachine<'_>) -> Reason {
    match entry.node.filter(|node| node.has_connected()) {
        None => Reason::NotJoined,
        Some(_) if entry.is_unreachable() => Reason::Unreachable,
        Some(node) if node.setup_due => Reason::SetupFailed,
        Some(_) => Reason::Unhealthy,
    }
}

fn has_failed_setup(node: &Node) -> bool {
    let has_failed = |stage| matches!(stage, SetupStage::Failed | SetupStage::Refused);
    node.setup_due && node.facts.setup.is_some_and(|report| has_failed(report.stage))
}
