//! Orders for gangs, which are useful only if all their machines arrive.
//!
//! If one VM of a gang is bad, the others wait while it is replaced. They are released if the cloud
//! cannot create the replacement, or if they have waited too long.

use super::{PoolMachine, Round};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::JobId;
use yard_core::provision::{Machine, OrderId, Reason, RunningJobs};

impl<'a> Round<'a> {
    /// Releases the unused machines of gangs that will not be complete. Their job then gets a new
    /// order, possibly in another zone. Returns whether any was released.
    pub(super) fn release_gang_orders(&mut self) -> bool {
        let mut above_min = self.size.saturating_sub(self.min) as usize;
        let mut released = Vec::new();
        for (job, mut waiting) in self.waiting_gangs() {
            // The pool's minimum keeps the machines whose boot is most advanced. They may be left
            // over from a failed order, and must not count against the next one.
            waiting.sort_by_key(|entry| {
                (entry.machine.ready_ms.is_some(), entry.machine.phase, Reverse(entry.id))
            });
            waiting.truncate(above_min);
            let Some(oldest) = waiting.iter().min_by_key(|entry| entry.id) else { continue };
            let oldest = oldest.machine;
            let failures: Vec<&Reason> = self.failures_since(job, oldest.order).collect();
            if failures.is_empty() {
                continue;
            }
            let lacks_supply =
                failures.iter().any(|reason| matches!(reason, Reason::CreateFailed(_)));
            let wait_ms = self.pool.settings.gang_wait_ms_max();
            let is_hopeless = lacks_supply
                || self.pool.is_paused(self.now_ms)
                || self.lacks_budget(job)
                || self.has_timed_out(oldest.ordered_ms, wait_ms);
            if is_hopeless {
                above_min -= waiting.len();
                released.extend(waiting);
            } else {
                self.incomplete_gangs.insert(job);
            }
        }
        released.sort_by_key(|entry| entry.id);
        for entry in &released {
            self.remove(*entry, Reason::OrderIncomplete, RunningJobs::Wait);
        }
        !released.is_empty()
    }

    /// The orders of gangs of which some machines are still starting.
    pub(super) fn starting_gang_orders(&self) -> BTreeSet<OrderId> {
        let starting = self.machines.iter().filter(|entry| entry.is_starting());
        let gang_machines = starting.filter(|entry| entry.machine.gang.is_some());
        gang_machines.map(|entry| entry.machine.order).collect()
    }

    /// The unused machines of each gang that still waits.
    fn waiting_gangs(&self) -> BTreeMap<JobId, Vec<PoolMachine<'a>>> {
        let unused = self.undecided(|entry| {
            entry.machine.counts_toward_min()
                && entry.machine.unsaved.is_none()
                && entry.is_unused()
                && !self.is_file_server(entry)
        });
        let mut gangs: BTreeMap<JobId, Vec<PoolMachine<'a>>> = BTreeMap::new();
        for entry in unused {
            if let Some(job) = self.state.waiting_gang(entry.machine) {
                gangs.entry(job).or_default().push(entry);
            }
        }
        gangs
    }

    /// The failure reasons of a gang's unused machines, from the order `first` on.
    fn failures_since(&self, job: JobId, first: OrderId) -> impl Iterator<Item = &'a Reason> {
        let pool = self.id;
        let is_removed_unused = move |machine: &&Machine| {
            machine.gang == Some(job)
                && machine.pool == pool
                && !machine.counts_toward_min()
                && machine.is_unused()
        };
        let machines = self.state.machines.range(first.0..).map(|(_, machine)| machine);
        let reasons =
            machines.filter(is_removed_unused).filter_map(|machine| machine.reason.as_ref());
        reasons.filter(|reason| reason.is_failure())
    }

    fn lacks_budget(&self, job: JobId) -> bool {
        let workspace = self.state.jobs[job].workspace;
        self.state.exhausted_budget(self.id, Some(workspace)).is_some()
    }
}
