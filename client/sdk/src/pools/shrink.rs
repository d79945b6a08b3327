//! The machines that a lower maximum removes, and what happens to their jobs.

use crate::cluster::Cluster;
use crate::error::Error;
use crate::pages::all_pages;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_present::text;
use yard_present::view::{managed_pool, vm};
use yard_proto::v1::{self, MachineState};

/// How long to wait for the autoscaler to choose the machines that it removes.
const REMOVAL_CHOICE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between two requests during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The result of lowering a pool's maximum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Removals {
    /// A sentence on how many machines are being removed, and what happens to their jobs. `None` if
    /// no machine is being removed.
    pub summary: Option<String>,
    /// Whether the machines that stay are within the new maximum.
    pub is_within_max: bool,
}

/// The number of machines that stay in the pool: they are neither draining nor being deleted.
#[must_use]
pub fn count_staying_machines(pool: &v1::ManagedPool) -> u32 {
    managed_pool::count_machines(pool, |state| !vm::is_being_removed(state))
}

/// The machines that lowering the pool's maximum to `max` may affect, by removing them or by
/// stopping their jobs. Empty if the pool is already within that maximum.
///
/// # Errors
/// If a call fails.
pub async fn removal_candidates(
    cluster: &Cluster,
    name: &str,
    pool: &v1::ManagedPool,
    max: u32,
) -> Result<Vec<v1::Machine>, Error> {
    // A draining machine is a candidate only if the pool's policy is to wait for running jobs.
    // Otherwise its jobs are already being stopped.
    let lets_jobs_finish =
        pool.settings.as_ref().is_some_and(|settings| settings.running() == v1::RunningJobs::Wait);
    let is_candidate = |state| {
        !vm::is_being_removed(state) || (lets_jobs_finish && state == MachineState::Draining)
    };
    if managed_pool::count_machines(pool, is_candidate) <= max {
        return Ok(Vec::new());
    }
    let mut machines = existing_machines(cluster, name).await?;
    machines.retain(|machine| is_candidate(machine.state()));
    Ok(machines)
}

/// Waits briefly for the autoscaler to choose the machines that a lower maximum removes.
/// `machines_before` is the result of [`removal_candidates`]. Call that function before lowering
/// the maximum, because a machine stops listing a job soon after the job is stopped.
///
/// # Errors
/// If a call fails.
pub async fn wait_for_removals(
    cluster: &Cluster,
    pool: &str,
    settings: &v1::Provisioning,
    machines_before: &[v1::Machine],
) -> Result<Removals, Error> {
    if machines_before.is_empty() {
        return Ok(Removals { summary: None, is_within_max: true });
    }
    let deadline = Instant::now() + REMOVAL_CHOICE_TIMEOUT;
    loop {
        let machines = existing_machines(cluster, pool).await?;
        let staying_count =
            machines.iter().filter(|machine| !vm::is_being_removed(machine.state())).count();
        let is_within_max = staying_count <= settings.max as usize;
        if is_within_max || Instant::now() >= deadline {
            let removed_machines = removed_by_resize(machines_before, &machines);
            let summary = summarize_removals(&removed_machines, settings.running());
            return Ok(Removals { summary, is_within_max });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Describes what happens to the jobs on machines that are being removed.
#[must_use]
pub fn describe_effect_on_jobs(job_ids: &[u64], running_jobs_action: v1::RunningJobs) -> String {
    if job_ids.is_empty() {
        return "no job is affected".into();
    }
    let effect = match running_jobs_action {
        v1::RunningJobs::Requeue | v1::RunningJobs::Unspecified => {
            "will get a checkpoint request, and be stopped and requeued"
        }
        v1::RunningJobs::Wait => "will finish first",
        v1::RunningJobs::Terminate => {
            "will get a checkpoint request, and be cancelled; of an array, only the tasks on these \
             machines"
        }
    };
    format!("{} {effect}", vm::describe_jobs(job_ids))
}

/// The machines of a pool that are not deleted.
///
/// # Errors
/// If a call fails.
pub async fn existing_machines(cluster: &Cluster, pool: &str) -> Result<Vec<v1::Machine>, Error> {
    let fetch_page = |page| async move {
        let request =
            v1::ListMachinesRequest { page: Some(page), pool: pool.into(), deleted: false };
        cluster.client.machines(request).await.map(|response| (response.machines, response.page))
    };
    Ok(all_pages(|notice| cluster.emit_notice(notice), fetch_page).await?.rows)
}

fn summarize_removals(machines: &[&v1::Machine], action: v1::RunningJobs) -> Option<String> {
    let job_ids: BTreeSet<u64> =
        machines.iter().flat_map(|machine| &machine.job_ids).copied().collect();
    let effect = describe_effect_on_jobs(&Vec::from_iter(job_ids), action);
    let count = text::count(machines.len() as u64, "machine");
    (!machines.is_empty()).then(|| format!("removing {count}; {effect}"))
}

/// The machines in `machines_before` that the resize removes.
fn removed_by_resize<'a>(
    machines_before: &'a [v1::Machine],
    machines_after: &[v1::Machine],
) -> Vec<&'a v1::Machine> {
    let current_by_name: BTreeMap<&str, &v1::Machine> =
        machines_after.iter().map(|machine| (&*machine.name, machine)).collect();
    let is_removed = |old_machine: &&v1::Machine| match current_by_name.get(&*old_machine.name) {
        Some(current_machine) => {
            vm::is_being_removed(current_machine.state())
                && current_machine.reason() == v1::MachineReason::Resized
        }
        // The machine has been deleted. That is due to the resize, unless it was already draining.
        None => !vm::is_being_removed(old_machine.state()),
    };
    machines_before.iter().filter(is_removed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_machines_that_the_resize_removes_are_reported() {
        use v1::MachineReason::{Idle, Resized, Unspecified};
        let machine = |name: &str, state: MachineState, reason: v1::MachineReason| v1::Machine {
            name: name.into(),
            state: state.into(),
            reason: reason.into(),
            ..v1::Machine::default()
        };
        let busy = |name| machine(name, MachineState::Busy, Unspecified);
        let idle_machine = machine("idle", MachineState::Draining, Idle);
        let machines_before = [busy("stays"), busy("drains"), busy("gone"), idle_machine.clone()];
        let machines_after =
            [busy("stays"), machine("drains", MachineState::Draining, Resized), idle_machine];
        let names: Vec<&str> = removed_by_resize(&machines_before, &machines_after)
            .iter()
            .map(|machine| &*machine.name)
            .collect();
        assert_eq!(names, ["drains", "gone"]);
    }
}
