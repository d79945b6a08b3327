//! Machine repair: a broken machine is rebooted once, and then replaced. A machine that runs jobs
//! is not rebooted. If its node accepts no new jobs, the repair waits until the running ones have
//! finished. Otherwise the machine is drained, and then replaced. This is unrelated to the repair
//! of a gang that has lost nodes.
//!
//! A machine that never became ready stores no results (outputs and logs). So its repair is limited
//! only by its boot timeout, and by the pool's circuit breaker, which pauses orders after repeated
//! failures. For machines that have been ready, repairs are rate-limited as well, so that a common
//! cause such as a network partition does not destroy the pool.

use super::{PoolMachine, PoolRound};
use crate::limits::{
    MACHINE_REPAIR_ALLOWANCE_MIN, MACHINE_REPAIR_WINDOW_MS, MACHINE_REPAIRS_PERCENT_MAX,
};
use yard_common::state::NodeState;
use yard_core::command::SetupStage;
use yard_core::limits::FAILURES_TO_OPEN_BREAKER;
use yard_core::mutant;
use yard_core::provision::{DrainPolicy, MachinePhase, ProvisionCommand, RebootOrRemovalReason};
use yard_core::state::Node;

/// How long a node may keep retrying a failed pool setup, counted from the node's join. Capped at
/// the pool's boot timeout.
const SETUP_RETRY_TIMEOUT_MS: u64 = 2 * 60_000;
/// How long a node may be unreachable before it is repaired. Capped at the pool's boot timeout.
const UNREACHABLE_TIMEOUT_MS: u64 = 5 * 60_000;
/// How long a node may be unhealthy or cordoned before it is repaired. A node that passes its
/// health check in this time is uncordoned instead. Capped at the pool's boot timeout.
const UNHEALTHY_TIMEOUT_MS: u64 = 15 * 60_000;
/// While many nodes are unreachable, how long the autoscaler waits before it reboots one of them,
/// and again before it replaces that node.
const PARTITION_TIMEOUT_MS: u64 = 3_600_000;
/// A node that is unhealthy again within this time after a reboot is replaced.
const RELAPSE_WINDOW_MS: u64 = 3_600_000;

/// The repairs that the limits still allow in this round of the autoscaler.
struct RepairAllowance {
    /// The number of reboots and replacements that the rate limit still allows.
    remaining_repairs: usize,
    /// When the rate limit next allows another repair.
    refill_at_ms: u64,
    /// The number of replacements that remain until the circuit breaker opens. It is at least 1 at
    /// the start of each round.
    remaining_replacements: u32,
}

impl PoolRound<'_> {
    /// Reboots or replaces the broken machines whose timeout has expired.
    pub(super) fn repair_broken_machines(&mut self) {
        // A machine that is still starting is a candidate too, since its boot may time out.
        let mut repair_candidates =
            self.undecided_machines(|pool_machine| match pool_machine.machine.phase {
                MachinePhase::Requested | MachinePhase::Booting => true,
                MachinePhase::Joined => {
                    // A node that an operator drained is not broken.
                    (pool_machine.is_starting() || pool_machine.machine.unusable_since_ms.is_some())
                        && pool_machine.node.is_some_and(|node| node.drain.is_none())
                }
                MachinePhase::Draining => pool_machine.is_unreachable(),
                MachinePhase::Deleting | MachinePhase::Deleted => false,
            });
        repair_candidates.sort_by_key(|pool_machine| pool_machine.machine.unusable_since_ms);
        let is_partition_likely =
            repair_candidates.iter().any(|pool_machine| pool_machine.is_unreachable())
                && self.is_partition_likely();
        let mut allowance = self.repair_allowance();
        for pool_machine in repair_candidates {
            // Defer the repair during maintenance. Also defer it while jobs run on a node that
            // accepts no new ones, even if the node is unreachable. Do not defer it for a busy node
            // that still accepts jobs, such as one with a bad GPU: that node would never become
            // empty without a drain.
            let should_defer_repair = pool_machine.node.is_some_and(|node| {
                let is_finishing_jobs =
                    !node.allocations.is_empty() && !node.accepts_work(self.now_ms);
                is_finishing_jobs
                    || (node.is_away_for_maintenance(self.now_ms)
                        && !self.is_due_else_schedule_round(node.maintenance_until_ms))
            });
            if should_defer_repair {
                continue;
            }
            match pool_machine.machine.ready_at_ms {
                None => self.repair_never_ready_machine(pool_machine),
                Some(_) => self.repair_previously_ready_machine(
                    pool_machine,
                    is_partition_likely,
                    &mut allowance,
                ),
            }
        }
    }

    /// Repairs a machine that has never been ready.
    fn repair_never_ready_machine(&mut self, pool_machine: PoolMachine<'_>) {
        let machine = pool_machine.machine;
        let boot_timeout_ms = self.pool.settings.boot_timeout_ms;
        let reason = repair_reason(pool_machine);
        // For a machine that was ordered for a gang which is still queued, a reboot does not
        // restart the timeout, since the gang's other machines cost money while they wait.
        let is_gang_waiting = self.state.waiting_gang_job(machine).is_some();
        let boot_started_at_ms = machine
            .reboot_requested_at_ms
            .filter(|_| !is_gang_waiting)
            .unwrap_or(machine.ordered_at_ms);
        let has_boot_timed_out = self
            .has_timed_out_else_schedule_round(boot_started_at_ms, boot_timeout_ms)
            && !mutant!("boot_timeout_ignored");
        let may_reboot = machine.reboots_requested == 0 && machine.phase != MachinePhase::Requested;
        if has_boot_timed_out && (is_gang_waiting || !may_reboot) {
            // Without `force`, `State::apply` would refuse to delete a node that is still marked as
            // reachable.
            let force = pool_machine.node.is_some() && pool_machine.has_never_run_jobs();
            return self.propose_deletion(pool_machine, reason, force);
        }
        let has_setup_timed_out = pool_machine.node.is_some_and(has_failed_setup)
            && self.has_timed_out_else_schedule_round(
                machine.phase_since_ms,
                SETUP_RETRY_TIMEOUT_MS.min(boot_timeout_ms),
            );
        if may_reboot && (has_boot_timed_out || has_setup_timed_out) {
            self.propose(pool_machine, ProvisionCommand::Reboot(pool_machine.id, reason));
        }
    }

    /// Repairs a machine that has been ready, and may store results.
    fn repair_previously_ready_machine(
        &mut self,
        pool_machine: PoolMachine<'_>,
        is_partition_likely: bool,
        allowance: &mut RepairAllowance,
    ) {
        let machine = pool_machine.machine;
        let boot_timeout_ms = self.pool.settings.boot_timeout_ms;
        let Some(unusable_since_ms) = machine.unusable_since_ms else { return };
        let reason = repair_reason(pool_machine);
        let is_unreachable = pool_machine.is_unreachable();
        let (fault_timeout_ms, reboot_timeout_ms) = if is_unreachable && is_partition_likely {
            (PARTITION_TIMEOUT_MS, PARTITION_TIMEOUT_MS.max(boot_timeout_ms))
        } else if pool_machine.node.is_some_and(|node| node.is_setup_incomplete) {
            // The pool's setup runs again, and may reboot the node.
            (boot_timeout_ms, boot_timeout_ms)
        } else if is_unreachable {
            (UNREACHABLE_TIMEOUT_MS.min(boot_timeout_ms), boot_timeout_ms)
        } else {
            (UNHEALTHY_TIMEOUT_MS.min(boot_timeout_ms), boot_timeout_ms)
        };
        // An unreachable node is replaced, and its results abandoned, only if a reboot during this
        // outage did not bring it back. So earlier reboots do not count.
        let relapse_window_ms = if is_unreachable { 0 } else { RELAPSE_WINDOW_MS };
        let recent_reboot_at_ms = machine
            .reboot_requested_at_ms
            .filter(|at_ms| at_ms + relapse_window_ms >= unusable_since_ms);
        let breaker_open_until_ms = self.pool.paused_until_ms;
        let is_repair_due = self
            .has_timed_out_else_schedule_round(unusable_since_ms, fault_timeout_ms)
            && recent_reboot_at_ms.is_none_or(|at_ms| {
                self.has_timed_out_else_schedule_round(at_ms, reboot_timeout_ms)
            })
            && self.is_due_else_schedule_round(breaker_open_until_ms);
        if !is_repair_due {
            return;
        }
        if allowance.remaining_repairs == 0 {
            return self.schedule_round(allowance.refill_at_ms);
        }
        let has_no_allocations = pool_machine.node.is_none_or(|node| node.allocations.is_empty());
        if has_no_allocations
            && recent_reboot_at_ms.is_none()
            && machine.reboots_requested == machine.reboots_done
        {
            self.propose(pool_machine, ProvisionCommand::Reboot(pool_machine.id, reason));
        } else if allowance.remaining_replacements == 0 || self.is_file_server(pool_machine) {
            return;
        } else if is_unreachable {
            // A node stays `Suspect` if too few of its arbiters remain for it to be marked `Lost`.
            // Only a forced deletion can remove it then.
            let force = !self.state.may_delete(machine);
            self.propose_deletion(pool_machine, reason, force);
            allowance.remaining_replacements -= 1;
        } else if !self.awaits_evacuation_retry(pool_machine) {
            let drain_policy = DrainPolicy::Wait;
            self.drain_or_delete(pool_machine, reason, drain_policy);
            allowance.remaining_replacements -= 1;
        } else {
            return;
        }
        allowance.remaining_repairs -= 1;
    }

    fn repair_allowance(&self) -> RepairAllowance {
        // Each past repair counts against the rate limit until it expires from the window.
        let expiry_times_ms =
            self.pool.repair_times_ms.iter().map(|at_ms| at_ms + MACHINE_REPAIR_WINDOW_MS);
        let future_expiry_times_ms =
            expiry_times_ms.filter(|expires_at_ms| *expires_at_ms > self.now_ms);
        let allowance_by_pool_size = self.machines.len() * MACHINE_REPAIRS_PERCENT_MAX / 100;
        RepairAllowance {
            remaining_repairs: allowance_by_pool_size
                .max(MACHINE_REPAIR_ALLOWANCE_MIN)
                .saturating_sub(future_expiry_times_ms.clone().count()),
            refill_at_ms: future_expiry_times_ms.min().unwrap_or(0),
            remaining_replacements: FAILURES_TO_OPEN_BREAKER
                .saturating_sub(self.pool.consecutive_failures)
                .max(1),
        }
    }

    /// Whether so many nodes of the pool, or of the cluster, are unreachable that the network or
    /// the coordinators are the likelier cause.
    fn is_partition_likely(&self) -> bool {
        let is_not_being_deleted = |node: &&Node| {
            self.state.machine_of(node).is_none_or(|machine| machine.phase < MachinePhase::Deleting)
        };
        let pool_nodes = self.machines.iter().filter_map(|pool_machine| pool_machine.node);
        let cluster_nodes = self.state.nodes.iter().map(|(_, node)| node);
        !mutant!("partition_ignored")
            && (are_many_unreachable(pool_nodes.filter(is_not_being_deleted))
                || are_many_unreachable(cluster_nodes.filter(is_not_being_deleted)))
    }
}

/// Whether at least two of `nodes`, and more than a third, are unreachable.
fn are_many_unreachable<'a>(nodes: impl Iterator<Item = &'a Node>) -> bool {
    let mut unreachable_count = 0;
    let mut total_count = 0;
    for node in nodes {
        unreachable_count += usize::from(node.state != NodeState::Up);
        total_count += 1;
    }
    unreachable_count >= 2 && 3 * unreachable_count > total_count
}

/// Why a broken machine needs repair.
fn repair_reason(pool_machine: PoolMachine<'_>) -> RebootOrRemovalReason {
    match pool_machine.node.filter(|node| node.has_connected()) {
        None => RebootOrRemovalReason::NotJoined,
        Some(_) if pool_machine.is_unreachable() => RebootOrRemovalReason::Unreachable,
        Some(node) if node.is_setup_incomplete => RebootOrRemovalReason::SetupFailed,
        Some(_) => RebootOrRemovalReason::Unhealthy,
    }
}

fn has_failed_setup(node: &Node) -> bool {
    let is_failed_stage = |stage| matches!(stage, SetupStage::Failed | SetupStage::Refused);
    node.is_setup_incomplete
        && node.inventory.setup.is_some_and(|report| is_failed_stage(report.stage))
}
