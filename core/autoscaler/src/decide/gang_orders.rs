//! Machine orders for gangs. Such an order is useful only if all of its machines become ready.
//!
//! If one VM of a gang is bad, the others wait while it is replaced. They are released (drained or
//! deleted) if the cloud cannot create the replacement, or if they have waited too long.

use super::{PoolMachine, PoolRound};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::JobId;
use yard_core::provision::{DrainPolicy, Machine, OrderId, RebootOrRemovalReason};

impl<'a> PoolRound<'a> {
    /// Releases the unused machines of gangs that will not be complete. Each such job then gets a
    /// new order, possibly in another zone. Records the gangs that still wait for a replacement in
    /// `incomplete_gangs`. Returns whether any machine was released.
    pub(super) fn release_failed_gangs(&mut self) -> bool {
        let mut count_above_min =
            self.active_machine_count.saturating_sub(self.min_machines) as usize;
        let mut machines_to_release = Vec::new();
        for (job, mut gang_machines) in self.unused_machines_by_waiting_job() {
            // The pool must keep its minimum size, so only `count_above_min` machines can be
            // released. Choose those that have made the least boot progress.
            //
            // Only failures since the order of the oldest chosen machine count. The machines that
            // are not chosen may have been kept from an earlier, failed order, whose failures must
            // not count against the current one.
            gang_machines.sort_by_key(|pool_machine| {
                (
                    pool_machine.machine.ready_at_ms.is_some(),
                    pool_machine.machine.phase,
                    Reverse(pool_machine.id),
                )
            });
            gang_machines.truncate(count_above_min);
            let Some(oldest_pool_machine) =
                gang_machines.iter().min_by_key(|pool_machine| pool_machine.id)
            else {
                continue;
            };
            let oldest_machine = oldest_pool_machine.machine;
            let failure_reasons: Vec<&RebootOrRemovalReason> =
                self.failure_reasons_since(job, oldest_machine.order).collect();
            if failure_reasons.is_empty() {
                continue;
            }
            let has_create_failure = failure_reasons
                .iter()
                .any(|reason| matches!(reason, RebootOrRemovalReason::CreateFailed(_)));
            let wait_timeout_ms = self.pool.settings.gang_wait_ms_max();
            let is_ordering_paused = self.pool.is_paused(self.now_ms);
            let should_release = has_create_failure
                || is_ordering_paused
                || self.is_job_over_budget(job)
                || self.has_timed_out_else_schedule_round(
                    oldest_machine.ordered_at_ms,
                    wait_timeout_ms,
                );
            if should_release {
                count_above_min -= gang_machines.len();
                machines_to_release.extend(gang_machines);
            } else {
                self.incomplete_gangs.insert(job);
            }
        }
        machines_to_release.sort_by_key(|pool_machine| pool_machine.id);
        for pool_machine in &machines_to_release {
            self.drain_or_delete(
                *pool_machine,
                RebootOrRemovalReason::OrderIncomplete,
                DrainPolicy::Wait,
            );
        }
        !machines_to_release.is_empty()
    }

    /// The gang orders that have a machine that is still starting.
    pub(super) fn gang_orders_still_starting(&self) -> BTreeSet<OrderId> {
        let starting_machines =
            self.machines.iter().filter(|pool_machine| pool_machine.is_starting());
        let gang_machines =
            starting_machines.filter(|pool_machine| pool_machine.machine.gang_job.is_some());
        gang_machines.map(|pool_machine| pool_machine.machine.order).collect()
    }

    /// The machines that have never run a job, grouped by the waiting job that they were ordered
    /// for.
    fn unused_machines_by_waiting_job(&self) -> BTreeMap<JobId, Vec<PoolMachine<'a>>> {
        let unused_machines = self.undecided_machines(|pool_machine| {
            pool_machine.machine.is_active()
                && pool_machine.machine.unsaved_data.is_none()
                && pool_machine.has_never_run_jobs()
                && !self.is_file_server(pool_machine)
        });
        let mut machines_by_job: BTreeMap<JobId, Vec<PoolMachine<'a>>> = BTreeMap::new();
        for pool_machine in unused_machines {
            if let Some(job) = self.state.waiting_gang_job(pool_machine.machine) {
                machines_by_job.entry(job).or_default().push(pool_machine);
            }
        }
        machines_by_job
    }

    /// The reasons why unused machines of a job's gang failed and were removed from this pool.
    /// Considers only `first_order` and later orders.
    fn failure_reasons_since(
        &self,
        job: JobId,
        first_order: OrderId,
    ) -> impl Iterator<Item = &'a RebootOrRemovalReason> {
        let pool_id = self.pool_id;
        let is_discarded_gang_machine = move |machine: &&Machine| {
            machine.gang_job == Some(job)
                && machine.pool == pool_id
                && !machine.is_active()
                && machine.has_never_run_jobs()
        };
        // An order is identified by the id of its first machine.
        let OrderId(first_machine_id) = first_order;
        let machines = self.state.machines.range(first_machine_id..).map(|(_, machine)| machine);
        let reasons = machines
            .filter(is_discarded_gang_machine)
            .filter_map(|machine| machine.reason.as_ref());
        reasons.filter(|reason| reason.is_involuntary())
    }

    /// Whether a budget that applies to the job in this pool is exhausted.
    fn is_job_over_budget(&self, job: JobId) -> bool {
        let workspace = self.state.jobs[job].workspace;
        self.state.exhausted_budget(self.pool_id, Some(workspace)).is_some()
    }
}
