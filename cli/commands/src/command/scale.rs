//! `yard pool scale`, and waiting for machines.

use super::pools::{configure, get_pool};
use super::provisioning;
use crate::args::{MachineWaitArgs, ScaleArgs};
use crate::failure::{Failure, exit};
use crate::output::say;
use crate::session::{Session, all_pages};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_client::Client;
use yard_present::text;
use yard_present::view::{managed_pool, vm};
use yard_proto::v1::{self, MachineState};

/// The time between two requests while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for the autoscaler to choose the machines that it removes.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a pool may be too large without removing a machine before `--wait` gives up. The
/// autoscaler pauses while a leader is elected.
const STUCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Fixes the size of a managed pool.
pub(super) async fn scale(session: &Session, args: &ScaleArgs) -> Result<(), Failure> {
    let name = &args.pool;
    let count = args.count;
    let pool = get_pool(session, name).await?.managed.unwrap_or_default();
    let Some(old) = pool.settings.clone() else {
        return Err(Failure::new(
            exit::REFUSED,
            format!("cannot scale pool {name}: it has no provider"),
            format!(
                "add nodes with `yard node invite`, or set a provider: \
                 yard pool set {name} --provider NAME --shape SHAPE"
            ),
        ));
    };
    let before = removable(session, name, &pool, count).await?;
    let running = provisioning::running(args.running).into();
    let settings = v1::Provisioning { min: count, max: count, running, ..old.clone() };
    configure(session, name, &settings, 0).await?;
    // A pool that already had a fixed size has no range to return to.
    let (min, max) =
        if old.min < old.max { (old.min, old.max.to_string()) } else { (0, "COUNT".into()) };
    say(&format!(
        "pool {name} is now {}; to autoscale again: yard pool set {name} --min {min} --max {max}",
        managed_pool::size(&settings)
    ));
    report_removals(session, name, &settings, &before).await?;
    if args.wait.wait {
        return await_size(session, args, &pool).await;
    }
    if let Some((problem, fix)) = managed_pool::no_provider(&pool) {
        say(&format!("warning: {problem}\n  fix: {fix}"));
    }
    Ok(())
}

/// The number of machines that are neither draining nor being deleted.
pub(super) fn staying(pool: &v1::ManagedPool) -> u32 {
    managed_pool::count(pool, |state| !vm::is_leaving(state))
}

/// The machines whose jobs a new maximum can affect; none if the pool is within it.
pub(super) async fn removable(
    session: &Session,
    name: &str,
    pool: &v1::ManagedPool,
    max: u32,
) -> Result<Vec<v1::Machine>, Failure> {
    // The jobs of a draining machine are already being stopped, unless they were left to finish.
    let waits = pool.settings.as_ref().is_some_and(|it| it.running() == v1::RunningJobs::Wait);
    let is_open = |state| !vm::is_leaving(state) || (waits && state == MachineState::Draining);
    if managed_pool::count(pool, is_open) <= max {
        return Ok(Vec::new());
    }
    let mut machines = list(&session.client, name, false).await?.rows;
    machines.retain(|machine| is_open(machine.state()));
    Ok(machines)
}

/// The machines of a pool, or of all pools if `pool` is empty, with the cluster's time.
pub(super) async fn list(
    client: &Client,
    pool: &str,
    deleted: bool,
) -> Result<yard_sdk::pages::Rows<v1::Machine>, Failure> {
    all_pages(|page| async move {
        let request = v1::ListMachinesRequest { page: Some(page), pool: pool.into(), deleted };
        let answer = client.machines(request).await?;
        Ok((answer.machines, answer.page))
    })
    .await
}

/// Prints how many machines a lower maximum removes, and what happens to their jobs. `before` has
/// the machines from before the change, since a stopped job leaves its machine quickly.
pub(super) async fn report_removals(
    session: &Session,
    pool: &str,
    settings: &v1::Provisioning,
    before: &[v1::Machine],
) -> Result<(), Failure> {
    if before.is_empty() {
        return Ok(());
    }
    let deadline = Instant::now() + CHOICE_TIMEOUT;
    let (after, is_decided) = loop {
        let after = list(&session.client, pool, false).await?.rows;
        let staying = after.iter().filter(|it| !vm::is_leaving(it.state())).count();
        let is_decided = staying <= settings.max as usize;
        if is_decided || Instant::now() >= deadline {
            break (after, is_decided);
        }
        sleep(POLL_INTERVAL / 5).await;
    };
    let removed = removed(before, &after);
    if !removed.is_empty() {
        let jobs: BTreeSet<u64> = removed.iter().flat_map(|it| &it.job_ids).copied().collect();
        let fate = fate(&jobs.into_iter().collect::<Vec<_>>(), settings.running());
        say(&format!("removing {}; {fate}", text::count(removed.len() as u64, "machine")));
    }
    if !is_decided {
        say(&format!("note: the pool is still above its maximum; see `yard pool show {pool}`"));
    }
    Ok(())
}

/// The machines of `before` that the resize removes.
fn removed<'a>(before: &'a [v1::Machine], after: &[v1::Machine]) -> Vec<&'a v1::Machine> {
    let after: BTreeMap<&str, &v1::Machine> = after.iter().map(|it| (&*it.name, it)).collect();
    let is_removed = |old: &&v1::Machine| match after.get(&*old.name) {
        Some(now) => vm::is_leaving(now.state()) && now.reason() == v1::MachineReason::Resized,
        None => !vm::is_leaving(old.state()),
    };
    before.iter().filter(is_removed).collect()
}

/// What happens to the jobs of machines that are removed.
pub(super) fn fate(jobs: &[u64], running: v1::RunningJobs) -> String {
    if jobs.is_empty() {
        return "no job is affected".into();
    }
    let what = match running {
        v1::RunningJobs::Requeue | v1::RunningJobs::Unspecified => {
            "will get a checkpoint request, and be stopped and requeued"
        }
        v1::RunningJobs::Wait => "will finish first",
        v1::RunningJobs::Terminate => {
            "will get a checkpoint request, and be cancelled; of an array, only the tasks on these \
             machines"
        }
    };
    format!("{} {what}", vm::jobs(jobs))
}

/// Waits until the pool has exactly the requested machines, and all of them accept jobs.
async fn await_size(
    session: &Session,
    args: &ScaleArgs,
    before: &v1::ManagedPool,
) -> Result<(), Failure> {
    let name = &args.pool;
    let count = args.count;
    let mut progress = Progress::new(&args.wait);
    let mut errors = before.errors.clone();
    let mut unstuck = Instant::now();
    loop {
        let pool = get_pool(session, name).await?.managed.unwrap_or_default();
        for error in pool.errors.iter().filter(|it| !errors.iter().any(|old| is_same(old, it))) {
            say(&format!("warning: {}", managed_pool::error(error)));
        }
        errors.clone_from(&pool.errors);
        let is_ready = |state| matches!(state, MachineState::Idle | MachineState::Busy);
        let all = managed_pool::count(&pool, |_| true);
        if (managed_pool::count(&pool, is_ready), all) == (count, count) {
            say(&format!("pool {name} has {}", text::count(count.into(), "machine")));
            return Ok(());
        }
        let refused = |(problem, fix): (String, String)| Failure::new(exit::REFUSED, problem, fix);
        if let Some(obstacle) = dead_end(name, &pool, count) {
            return Err(refused(obstacle));
        }
        if all <= count || staying(&pool) < all {
            unstuck = Instant::now();
        } else if unstuck.elapsed() >= STUCK_TIMEOUT {
            return Err(refused(pool.stuck.iter().find_map(vm::kept).unwrap_or_else(|| {
                let problem = format!("pool {name} keeps {all} of its machines");
                (problem, "a file server's node is never removed; see `yard fileserver ls`".into())
            })));
        }
        let note = managed_pool::no_provider(&pool).map(|(problem, _)| format!("; {problem}"));
        let retrying = pool.stuck.iter().find_map(|it| it.retrying.as_ref());
        let note = note.or_else(|| Some(format!("; retrying: {}", vm::provider_error(retrying?))));
        let machines = managed_pool::machines(&pool) + &note.unwrap_or_default();
        progress.pause(format!("pool {name}: {machines}")).await?;
    }
}

/// Whether two entries are one occurrence. Its boot log is added later.
fn is_same(a: &v1::MachineError, b: &v1::MachineError) -> bool {
    (&a.machine, a.wall_ms, a.reason) == (&b.machine, b.wall_ms, b.reason)
}

/// Why the pool will not reach `count` machines unless an operator acts, with the fix.
fn dead_end(name: &str, pool: &v1::ManagedPool, count: u32) -> Option<(String, String)> {
    let show = format!("see `yard pool show {name}`");
    let settings = pool.settings.as_ref().filter(|it| (it.min, it.max) == (count, count));
    let Some(settings) = settings else {
        return Some((format!("the size of pool {name} was changed by another command"), show));
    };
    if staying(pool) >= count {
        return None;
    }
    let is_invalid = |error: &v1::ProviderError| error.kind() == v1::ProviderErrorKind::Invalid;
    let rejections = settings.shapes.iter().zip(&pool.shapes).map(|(choice, status)| {
        let backoffs = pool.backoffs.iter().filter(|it| it.shape == choice.name);
        let invalid: Vec<_> =
            backoffs.filter_map(|it| it.error.as_ref()).filter(|it| is_invalid(it)).collect();
        let in_every_zone = invalid.first().filter(|_| invalid.len() >= settings.zones.len());
        status.error.as_ref().filter(|_| choice.resources.is_none()).or(in_every_zone.copied())
    });
    let rejected = rejections.collect::<Option<Vec<_>>>().and_then(|all| all.first().copied());
    let rejected = rejected.map(|error| {
        (format!("the provider rejects the pool's settings: {}", vm::provider_error(error)), show)
    });
    managed_pool::pause(name, pool).or(rejected)
}

/// Prints a line whenever it changes, and enforces `--timeout`.
pub(super) struct Progress {
    deadline: Option<Instant>,
    line: String,
}

impl Progress {
    /// Starts the time of `--timeout`.
    pub(super) fn new(args: &MachineWaitArgs) -> Progress {
        let deadline = args.timeout.map(|time| Instant::now() + Duration::from_millis(time.ms()));
        Progress { deadline, line: String::new() }
    }

    /// Prints `line` if it is new, and sleeps until the next request is due.
    pub(super) async fn pause(&mut self, line: String) -> Result<(), Failure> {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            let hint = "the change continues; follow it with `yard machine ls`";
            return Err(Failure::new(exit::TIMED_OUT, format!("timed out: {line}"), hint));
        }
        if line != self.line {
            say(&line);
            self.line = line;
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }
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
        let idle = machine("idle", MachineState::Draining, Idle);
        let before = [busy("stays"), busy("drains"), busy("gone"), idle.clone()];
        let after = [busy("stays"), machine("drains", MachineState::Draining, Resized), idle];
        let names: Vec<&str> = removed(&before, &after).iter().map(|it| &*it.name).collect();
        assert_eq!(names, ["drains", "gone"]);
    }

    #[test]
    fn waiting_ends_only_if_every_offering_is_rejected() {
        let backoff = |zone: &str, kind: v1::ProviderErrorKind| v1::OfferingBackoff {
            shape: "big".into(),
            zone: zone.into(),
            error: Some(v1::ProviderError { kind: kind.into(), message: "no image".into() }),
            ..v1::OfferingBackoff::default()
        };
        let settings = v1::Provisioning {
            shapes: vec![v1::ShapeChoice { name: "big".into(), ..Default::default() }],
            zones: vec!["a".into(), "b".into()],
            min: 2,
            max: 2,
            ..v1::Provisioning::default()
        };
        let pool = |second| v1::ManagedPool {
            settings: Some(settings.clone()),
            shapes: vec![v1::ShapeStatus::default()],
            backoffs: vec![backoff("a", v1::ProviderErrorKind::Invalid), backoff("b", second)],
            ..v1::ManagedPool::default()
        };
        let waiting = pool(v1::ProviderErrorKind::Capacity);
        assert_eq!(dead_end("gpu", &waiting, 2), None);
        assert!(dead_end("gpu", &waiting, 3).unwrap().0.contains("changed by another command"));
        let rejected = pool(v1::ProviderErrorKind::Invalid);
        assert!(dead_end("gpu", &rejected, 2).unwrap().0.ends_with("no image"));
    }
}
