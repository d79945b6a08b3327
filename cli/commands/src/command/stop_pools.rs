//! `yard pool stop`: empties managed pools, and reports every VM that remains. That includes
//! *unknown VMs*, which a provider lists but the cluster has no record of.
//!
//! **Invariant:** the command succeeds only if, after the last machine was deleted, no provider
//! lists a VM of these pools.

use super::{machines, pools, provisioning, scale};
use crate::args::StopPoolsArgs;
use crate::failure::{Failure, exit};
use crate::input::confirm;
use crate::output::print_message;
use crate::session::Session;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_present::text;
use yard_present::view::teardown::{Outlook, PreviousSize, TeardownObstacles};
use yard_present::view::{managed_pool, vm};
use yard_proto::v1::{self, MachineState};

/// The time between two requests to the coordinators.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time between two polls of the clouds. Polls back off, since clouds throttle them.
const CLOUD_POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// How long to keep waiting if the remaining VMs need an operator ([`Outlook::Blocked`]). This
/// gives the autoscaler time to react to the pools' new size.
const BLOCKED_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to keep waiting if the obstacle may be transient ([`Outlook::Doubtful`]): a leader
/// election, a provider's reconnection or a cloud's failed response.
const TRANSIENT_OBSTACLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `yard pool stop`.
pub(super) async fn stop(session: &Session, args: &StopPoolsArgs) -> Result<u8, Failure> {
    // Check all names first, so that a typo changes nothing.
    for name in &args.pools {
        if pools::get_pool(session, name).await?.managed.is_none() {
            let message = format!("cannot stop pool {name}: it has no provider");
            return Err(Failure::new(exit::FAILED, message, "use `yard node drain` for its nodes"));
        }
    }
    let (pools, machines) = fetch_selected_pools(session, args).await?;
    let has_changes = print_planned_changes(args, &pools, &machines);
    if has_changes {
        let count = text::count(pools.len() as u64, "pool");
        confirm(&format!("Stop {count}, and delete all of their VMs?"), args.yes)?;
    }
    let mut previous_sizes = Vec::new();
    for v1::Pool { name, .. } in &pools {
        match scale_to_zero(session, args, name).await {
            Ok(size) => previous_sizes.push(size),
            Err(failure) if failure.exit_code == exit::DENIED => return Err(failure),
            // Continue, because the other pools cost money too. The final report names this pool.
            Err(failure) => {
                print_message(&format!("warning: cannot stop pool {name}: {}", failure.message))
            }
        }
    }
    let (obstacles, exit_code) = wait_until_empty(session, args).await?;
    session.print_item(&obstacles.report(&previous_sizes))?;
    if exit_code == exit::TIMED_OUT {
        let message = format!("timed out after {}: {}", args.timeout, obstacles.summary());
        return Err(Failure::new(exit_code, message, "repeat the command to keep waiting"));
    }
    Ok(exit_code)
}

/// Fetches the managed pools that the arguments select, and their machines.
async fn fetch_selected_pools(
    session: &Session,
    args: &StopPoolsArgs,
) -> Result<(Vec<v1::Pool>, Vec<v1::Machine>), Failure> {
    let mut pools = pools::list_pools(&session.client).await?;
    pools.retain(|pool| pool.managed.is_some() && (args.all || args.pools.contains(&pool.name)));
    let include_deleted = false;
    let no_pool_filter = "";
    let mut machines =
        scale::list_machines(&session.client, no_pool_filter, include_deleted).await?.rows;
    machines.retain(|machine| pools.iter().any(|pool| pool.name == machine.pool));
    Ok((pools, machines))
}

fn provisioning_settings(pool: &v1::Pool) -> Option<&v1::Provisioning> {
    pool.managed.as_ref()?.settings.as_ref()
}

/// Prints what the command will do. Returns false, and prints nothing, if it will change nothing.
fn print_planned_changes(
    args: &StopPoolsArgs,
    pools: &[v1::Pool],
    machines: &[v1::Machine],
) -> bool {
    let can_grow = pools.iter().filter_map(provisioning_settings).any(|settings| settings.max > 0);
    if !can_grow && machines.iter().all(|machine| machine.state() == MachineState::Deleting) {
        return false;
    }
    for v1::Pool { name, managed, .. } in pools {
        let counts = managed.as_ref().map(managed_pool::describe_machines).unwrap_or_default();
        print_message(&format!("machines of pool {name}: {counts}"));
    }
    if args.force {
        machines
            .iter()
            .filter_map(machines::describe_forced_removal)
            .for_each(|loss| print_message(&loss));
        print_message(
            "all other data on their disks will be lost too, including that of file servers",
        );
    } else {
        // A machine is kept if it has the only copy of some data.
        let (kept_machines, machines_to_delete): (Vec<_>, Vec<_>) =
            machines.iter().partition(|machine| vm::is_kept_for_unsaved_data(machine));
        for v1::Machine { name, .. } in kept_machines {
            print_message(&format!(
                "warning: machine {name} is kept for its data, and runs jobs until it has saved it"
            ));
        }
        let job_ids: BTreeSet<u64> =
            machines_to_delete.iter().flat_map(|machine| &machine.job_ids).copied().collect();
        if !job_ids.is_empty() {
            print_message(&yard_sdk::pools::describe_effect_on_jobs(
                &Vec::from_iter(job_ids),
                provisioning::running_jobs_to_proto(args.running),
            ));
        }
        print_message("each machine saves its outputs and logs first, and is kept if it cannot");
        for machine in machines.iter().filter(|machine| machine.state() == MachineState::Unhealthy)
        {
            print_message(&format!(
                "warning: machine {} is unhealthy; if it stays unreachable after a reboot, it is \
                 deleted with its outputs and logs",
                machine.name
            ));
        }
    }
    print_message("queued jobs stay queued, and get no new VMs in these pools");
    true
}

/// Sets a pool's minimum and maximum size to zero. Prints the undo command immediately, in case
/// this process is interrupted.
async fn scale_to_zero(
    session: &Session,
    args: &StopPoolsArgs,
    name: &str,
) -> Result<PreviousSize, Failure> {
    // The settings may have changed while the command waited for confirmation.
    let old_settings =
        provisioning_settings(&pools::get_pool(session, name).await?).cloned().unwrap_or_default();
    let running_jobs_action = provisioning::running_jobs_to_proto(args.running).into();
    let settings =
        v1::Provisioning { min: 0, max: 0, running: running_jobs_action, ..old_settings.clone() };
    if settings != old_settings {
        let initial_count = 0;
        pools::set_provisioning(session, name, &settings, initial_count).await?;
    }
    let previous_size =
        PreviousSize { pool: name.into(), min: old_settings.min, max: old_settings.max };
    print_message(&match previous_size.undo_command() {
        Some(undo_command) => format!("pool {name} is stopping; to undo: {undo_command}"),
        None => {
            format!("pool {name} already has a maximum of 0; `yard audit` has its earlier size")
        }
    });
    Ok(previous_size)
}

/// Waits until no VM remains, the deletion stalls, or `--timeout` expires. Returns the remaining
/// VMs and other obstacles, and the exit code.
async fn wait_until_empty(
    session: &Session,
    args: &StopPoolsArgs,
) -> Result<(TeardownObstacles, u8), Failure> {
    let started_at = Instant::now();
    let timeout = Duration::from_millis(args.timeout.ms());
    let mut last_progress_at = started_at;
    let mut poll_interval = POLL_INTERVAL;
    let mut last_line = String::new();
    let mut warned_vm_names = BTreeSet::new();
    loop {
        let is_timed_out = started_at.elapsed() >= timeout;
        if args.force {
            force_delete_machines(session, args).await?;
        }
        let (pools, machines) = fetch_selected_pools(session, args).await?;
        let mut obstacles = TeardownObstacles::from_pools(&pools, &machines);
        // Query the clouds only at the timeout, or when the cluster has no deletion in progress.
        if is_timed_out || obstacles.outlook() != Some(Outlook::InProgress) {
            // With `--all`, the list of providers stays empty, which selects all of them.
            let providers = pools.iter().filter_map(provisioning_settings).filter(|_| !args.all);
            let providers = providers.map(|settings| settings.provider.clone()).collect();
            let vm_lists = yard_sdk::pools::list_vms(session, providers).await?;
            obstacles.add_listed_vms(&vm_lists, |vm| is_selected(args, vm));
            if vm_lists.is_empty() {
                print_message(
                    "warning: the cluster has no provider, so no cloud was checked for VMs",
                );
            }
            let vms = vm_lists.iter().flat_map(|list| &list.vms);
            for other_vm in vms.filter(|vm| vm.unknown && !is_selected(args, vm)) {
                if warned_vm_names.insert(other_vm.name.clone()) {
                    let name = text::sanitize(&other_vm.name);
                    print_message(&format!(
                        "warning: unknown VM {name} of another pool still exists"
                    ));
                }
            }
            poll_interval = CLOUD_POLL_INTERVAL_MAX.min(poll_interval * 2);
        } else {
            poll_interval = POLL_INTERVAL;
        }
        let stall_duration = last_progress_at.elapsed();
        match obstacles.outlook() {
            // No obstacle remains.
            None => return Ok((obstacles, 0)),
            Some(Outlook::InProgress) => last_progress_at = Instant::now(),
            Some(Outlook::Doubtful) if stall_duration < TRANSIENT_OBSTACLE_TIMEOUT => {}
            Some(Outlook::Blocked) if stall_duration < BLOCKED_TIMEOUT => {}
            Some(Outlook::Doubtful | Outlook::Blocked) => return Ok((obstacles, exit::FAILED)),
        }
        if is_timed_out {
            return Ok((obstacles, exit::TIMED_OUT));
        }
        let line = obstacles.progress_line();
        if line != last_line {
            print_message(&line);
            last_line = line;
        }
        sleep(poll_interval.min(timeout.saturating_sub(started_at.elapsed()))).await;
    }
}

/// Whether a VM belongs to a selected pool. An unknown VM has no recorded pool, so it is matched by
/// its name.
fn is_selected(args: &StopPoolsArgs, vm: &v1::Vm) -> bool {
    let is_of_pool = |pool: &String| *pool == vm.pool || (vm.unknown && is_named_after(vm, pool));
    args.all || args.pools.iter().any(is_of_pool)
}

/// Whether a VM's name may have been generated from a pool's name. The generator drops punctuation,
/// and may shorten the pool's name or prefix it with `vm`. A name without a dash matches any pool.
fn is_named_after(vm: &v1::Vm, pool: &str) -> bool {
    let normalize =
        |name: &str| name.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "");
    let stem = normalize(vm.name.rsplit_once('-').map_or("", |(stem, _)| stem));
    let pool = normalize(pool);
    pool.starts_with(&stem)
        || stem.strip_prefix("vm").is_some_and(|unprefixed| pool.starts_with(unprefixed))
}

/// Deletes the machines of the stopped pools without draining them.
async fn force_delete_machines(session: &Session, args: &StopPoolsArgs) -> Result<(), Failure> {
    let (pools, machines) = fetch_selected_pools(session, args).await?;
    // Skip pools that can still grow: they would replace the deleted machines.
    let stopped_pools = pools
        .iter()
        .filter(|pool| provisioning_settings(pool).is_some_and(|settings| settings.max == 0));
    let stopped_pools: BTreeSet<&str> = stopped_pools.map(|pool| &*pool.name).collect();
    for machine in machines {
        if machine.state() != MachineState::Deleting && stopped_pools.contains(&*machine.pool) {
            let request = v1::RemoveMachineRequest {
                machine: machine.name,
                force: true,
                ..Default::default()
            };
            session.client.remove_machine(request).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_vm_is_matched_to_a_pool_by_its_name() {
        for (name, pool, expected) in [
            ("gpu-a100-99d5xt4jnexte", "GPU_a100", true),
            ("vm-8x-99d5xt4jnexte", "8x", true),
            ("once-99d5xt4jnexte", "gpu", false),
            ("gpu-a100-99d5xt4jnexte", "gpu", false),
        ] {
            let vm = v1::Vm { name: name.into(), ..Default::default() };
            assert_eq!(is_named_after(&vm, pool), expected, "{name} in {pool}");
        }
    }
}
