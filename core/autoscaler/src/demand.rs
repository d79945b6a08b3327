//! Demand: the machines that waiting jobs need (docs/adr/autoscaling.md).
//!
//! The scheduler computes the demand, so that demand and placement cannot disagree. `yard why` uses
//! the same forecast to explain what each job waits for.

use crate::OrderRequest;
use std::collections::BTreeSet;
use yard_common::id::MachineId;
use yard_common::limits::RETRY_HOLD_LEAD_TIME_MS;
use yard_core::state::{State, Timer};
use yard_scheduler::{NewMachines, forecast};

/// The machines that the waiting jobs need from the managed pools.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// The machines to order, most urgent first. Together they stay within each pool's maximum.
    pub order_requests: Vec<OrderRequest>,
    /// Machines that waiting jobs rely on, including `machines_to_undrain`. None of them may be
    /// removed as idle.
    pub needed_machines: BTreeSet<MachineId>,
    /// Machines that are draining because they were idle, and that waiting jobs can use.
    pub machines_to_undrain: Vec<MachineId>,
    /// When the demand may change even if the state does not, in cluster time.
    pub recheck_at_ms: Option<u64>,
}

/// Computes the demand of the waiting jobs.
pub fn demand(state: &State, now_ms: u64) -> Demand {
    let forecast = forecast(state, now_ms);
    let to_request = |NewMachines { pool, offering, count, gang_job, workspace }| OrderRequest {
        pool,
        offering,
        count,
        gang_job,
        workspace: Some(workspace),
    };
    // A pool's orders resume when one of its back-offs or pauses expires.
    let order_resume_times_ms = state.managed_pools.iter().flat_map(|(_, pool)| {
        let backoff_end_times_ms = pool.backoffs.iter().map(|backoff| backoff.until_ms);
        let gang_pause_end_times_ms = pool.failed_gangs().iter().map(|gang| gang.paused_until_ms);
        backoff_end_times_ms.chain(gang_pause_end_times_ms).chain([pool.paused_until_ms])
    });
    // The forecast counts a rebooting machine as available until its boot timeout.
    let reboot_deadlines_ms = state.managed_pools.iter().flat_map(|(id, pool)| {
        let reboot_times_ms =
            state.machines_of(*id).filter_map(|(_, machine)| machine.reboot_requested_at_ms);
        reboot_times_ms.map(|at_ms| at_ms.saturating_add(pool.settings.boot_timeout_ms))
    });
    // A gang that waits for a retry joins the forecast `RETRY_HOLD_LEAD_TIME_MS` before that
    // retry.
    let retry_timers = state.timers.iter().filter(|(_, timer)| matches!(timer, Timer::Backoff(..)));
    let forecast_entry_times_ms =
        retry_timers.map(|(at_ms, _)| at_ms.saturating_sub(RETRY_HOLD_LEAD_TIME_MS));
    let change_times_ms =
        order_resume_times_ms.chain(reboot_deadlines_ms).chain(forecast_entry_times_ms);
    Demand {
        order_requests: forecast.orders.into_iter().map(to_request).collect(),
        needed_machines: forecast.needed_machines,
        machines_to_undrain: forecast.machines_to_undrain,
        recheck_at_ms: change_times_ms.filter(|at_ms| *at_ms > now_ms).min(),
    }
}

#[cfg(test)]
mod tests;
