//! `yard pool stop`: empties managed pools, and reports every VM that remains.
//!
//! **Invariant:** the command succeeds only if, after the last machine was deleted, each provider
//! has listed no VM.

use super::{machines, pools, provisioning, scale, unknown_vms};
use crate::args::StopPoolsArgs;
use crate::failure::{Failure, exit};
use crate::input::confirm;
use crate::output::say;
use crate::session::Session;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_present::text;
use yard_present::view::teardown::{Outlook, PreviousSize, Survey};
use yard_present::view::{managed_pool, vm};
use yard_proto::v1::{self, MachineState};

/// The time between two requests to the coordinators.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time between two requests to the clouds, which throttle them.
const CLOUD_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// How long to wait if an operator has to act. The autoscaler may not have seen the change yet.
const BLOCKED_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to wait for a leader's election, a provider's connection or a cloud's next answer.
const DOUBTFUL_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the command.
pub(super) async fn stop(session: &Session, args: &StopPoolsArgs) -> Result<u8, Failure> {
    // A mistyped name is found before anything is changed.
    for name in &args.pools {
        if pools::get_pool(session, name).await?.managed.is_none() {
            let message = format!("cannot stop pool {name}: it has no provider");
            return Err(Failure::new(
                exit::REFUSED,
                message,
                "use `yard node drain` for its nodes",
            ));
        }
    }
    let (pools, machines) = current(session, args).await?;
    if announce(args, &pools, &machines) {
        let count = text::count(pools.len() as u64, "pool");
        confirm(&format!("Stop {count}, and delete all of their VMs?"), args.yes)?;
    }
    let mut sizes = Vec::new();
    for v1::Pool { name, .. } in &pools {
        match close(session, args, name).await {
            Ok(size) => sizes.push(size),
            Err(failure) if failure.exit == exit::DENIED => return Err(failure),
            // The other pools cost money too. The report names this one.
            Err(failure) => say(&format!("warning: cannot stop pool {name}: {}", failure.message)),
        }
    }
    let (survey, code) = await_empty(session, args).await?;
    session.show(&survey.report(&sizes))?;
    if code == exit::TIMED_OUT {
        let message = format!("timed out after {}: {}", args.timeout, survey.summary());
        return Err(Failure::new(code, message, "repeat the command to keep waiting"));
    }
    Ok(code)
}

/// The managed pools that the command is about, and their machines.
async fn current(
    session: &Session,
    args: &StopPoolsArgs,
) -> Result<(Vec<v1::Pool>, Vec<v1::Machine>), Failure> {
    let mut pools = pools::all(&session.client).await?;
    pools.retain(|pool| pool.managed.is_some() && (args.all || args.pools.contains(&pool.name)));
    let mut machines = scale::list(&session.client, "", false).await?.rows;
    machines.retain(|machine| pools.iter().any(|pool| pool.name == machine.pool));
    Ok((pools, machines))
}

fn settings_of(pool: &v1::Pool) -> Option<&v1::Provisioning> {
    pool.managed.as_ref()?.settings.as_ref()
}

/// Prints what the command will do. Returns whether that changes anything.
fn announce(args: &StopPoolsArgs, pools: &[v1::Pool], machines: &[v1::Machine]) -> bool {
    let can_grow = pools.iter().filter_map(settings_of).any(|settings| settings.max > 0);
    if !can_grow && machines.iter().all(|machine| machine.state() == MachineState::Deleting) {
        return false;
    }
    for v1::Pool { name, managed, .. } in pools {
        let counts = managed.as_ref().map(managed_pool::machines).unwrap_or_default();
        say(&format!("machines of pool {name}: {counts}"));
    }
    if args.force {
        machines.iter().filter_map(machines::loss).for_each(|loss| say(&loss));
        say("all other data on their disks will be lost too, including that of file servers");
    } else {
        let (kept, leaving): (Vec<_>, Vec<_>) = machines.iter().partition(|one| vm::is_kept(one));
        for v1::Machine { name, .. } in kept {
            say(&format!(
                "warning: machine {name} is kept for its data, and runs jobs until it has saved it"
            ));
        }
        let jobs: BTreeSet<u64> = leaving.iter().flat_map(|one| &one.job_ids).copied().collect();
        if !jobs.is_empty() {
            say(&scale::fate(&Vec::from_iter(jobs), provisioning::running(args.running)));
        }
        say("each machine saves its outputs and logs first, and is kept if it cannot");
        for machine in machines.iter().filter(|one| one.state() == MachineState::Unhealthy) {
            say(&format!(
                "warning: machine {} is unhealthy; if it stays unreachable after a reboot, it is \
                 deleted with its outputs and logs",
                machine.name
            ));
        }
    }
    say("queued jobs stay queued, and get no new VMs in these pools");
    true
}

/// Sets a pool's size to zero. The way back is printed immediately, in case of an interruption.
async fn close(
    session: &Session,
    args: &StopPoolsArgs,
    name: &str,
) -> Result<PreviousSize, Failure> {
    // The settings may have changed while the command waited for confirmation.
    let old = settings_of(&pools::get_pool(session, name).await?).cloned().unwrap_or_default();
    let running = provisioning::running(args.running).into();
    let settings = v1::Provisioning { min: 0, max: 0, running, ..old.clone() };
    if settings != old {
        pools::configure(session, name, &settings, 0).await?;
    }
    let size = PreviousSize { pool: name.into(), min: old.min, max: old.max };
    say(&match size.undo() {
        Some(undo) => format!("pool {name} is stopping; to undo: {undo}"),
        None => {
            format!("pool {name} already has a maximum of 0; `yard audit` has its earlier size")
        }
    });
    Ok(size)
}

/// Waits for as long as that can help. Returns the last survey, and the exit code.
async fn await_empty(session: &Session, args: &StopPoolsArgs) -> Result<(Survey, u8), Failure> {
    let started = Instant::now();
    let timeout = Duration::from_millis(args.timeout.ms());
    let mut last_progress = started;
    let mut interval = POLL_INTERVAL;
    let mut shown = String::new();
    let mut reported = BTreeSet::new();
    loop {
        let is_late = started.elapsed() >= timeout;
        if args.force {
            delete_machines(session, args).await?;
        }
        let (pools, machines) = current(session, args).await?;
        let mut survey = Survey::of_pools(&pools, &machines);
        if is_late || survey.outlook() != Some(Outlook::InProgress) {
            let providers = pools.iter().filter_map(settings_of).filter(|_| !args.all);
            let providers = providers.map(|settings| settings.provider.clone()).collect();
            let lists = unknown_vms::list(session, providers).await?;
            survey.add_listed(&lists, |vm| is_selected(args, vm));
            if lists.is_empty() {
                say("warning: the cluster has no provider, so no cloud was checked for VMs");
            }
            let vms = lists.iter().flat_map(|list| &list.vms);
            for other in vms.filter(|vm| vm.unknown && !is_selected(args, vm)) {
                if reported.insert(other.name.clone()) {
                    let name = text::harmless(&other.name);
                    say(&format!("warning: unknown VM {name} of another pool still exists"));
                }
            }
            interval = CLOUD_INTERVAL_MAX.min(interval * 2);
        } else {
            interval = POLL_INTERVAL;
        }
        let stalled = last_progress.elapsed();
        match survey.outlook() {
            None => return Ok((survey, 0)),
            Some(Outlook::InProgress) => last_progress = Instant::now(),
            Some(Outlook::Doubtful) if stalled < DOUBTFUL_TIMEOUT => {}
            Some(Outlook::Blocked) if stalled < BLOCKED_TIMEOUT => {}
            Some(Outlook::Doubtful | Outlook::Blocked) => return Ok((survey, exit::REFUSED)),
        }
        if is_late {
            return Ok((survey, exit::TIMED_OUT));
        }
        let line = survey.progress();
        if line != shown {
            say(&line);
            shown = line;
        }
        sleep(interval.min(timeout.saturating_sub(started.elapsed()))).await;
    }
}

/// Whether the command is about a VM. An unknown VM has no pool, but is named after one.
fn is_selected(args: &StopPoolsArgs, vm: &v1::Vm) -> bool {
    let is_of_pool = |pool: &String| *pool == vm.pool || (vm.unknown && is_named_after(vm, pool));
    args.all || args.pools.iter().any(is_of_pool)
}

/// Whether a VM's name may derive from a pool's. That drops punctuation, and may add a prefix to
/// the pool's name or shorten it.
fn is_named_after(vm: &v1::Vm, pool: &str) -> bool {
    let letters =
        |name: &str| name.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "");
    let stem = letters(vm.name.rsplit_once('-').map_or("", |(stem, _)| stem));
    let pool = letters(pool);
    pool.starts_with(&stem) || stem.strip_prefix("vm").is_some_and(|rest| pool.starts_with(rest))
}

/// Deletes the machines without draining them.
async fn delete_machines(session: &Session, args: &StopPoolsArgs) -> Result<(), Failure> {
    let (pools, machines) = current(session, args).await?;
    // A pool that can grow would replace them.
    let stopped = pools.iter().filter(|pool| settings_of(pool).is_some_and(|set| set.max == 0));
    let stopped: BTreeSet<&str> = stopped.map(|pool| &*pool.name).collect();
    for machine in machines {
        if machine.state() != MachineState::Deleting && stopped.contains(&*machine.pool) {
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
    fn an_unknown_vm_belongs_to_the_pool_that_it_is_named_after() {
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
