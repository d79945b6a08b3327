//! `yard pool scale`, and waiting for machines.

use super::pools::{get_pool, set_provisioning};
use super::provisioning;
use crate::args::{MachineWaitArgs, ScaleArgs};
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::{Session, fetch_all_pages};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_client::Client;
use yard_present::text;
use yard_present::view::{managed_pool, vm};
use yard_proto::v1::{self, MachineState};
use yard_sdk::pools::{Removals, count_staying_machines, removal_candidates, wait_for_removals};

/// The time between two requests while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// `--wait` fails if a pool is too large and none of its machines is being removed for this long.
/// The timeout allows for a leader election, during which the autoscaler pauses.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Sets both the minimum and the maximum size of a managed pool to the requested count.
pub(super) async fn scale(session: &Session, args: &ScaleArgs) -> Result<(), Failure> {
    let name = &args.pool;
    let count = args.count;
    let pool = get_pool(session, name).await?.managed.unwrap_or_default();
    let Some(old_settings) = pool.settings.clone() else {
        return Err(Failure::new(
            exit::FAILED,
            format!("cannot scale pool {name}: it has no provider"),
            format!(
                "add nodes with `yard node invite`, or set a provider: \
                 yard pool set {name} --provider NAME --shape SHAPE"
            ),
        ));
    };
    let candidates = removal_candidates(session, name, &pool, count).await?;
    let running_jobs_action = provisioning::running_jobs_to_proto(args.running).into();
    let settings = v1::Provisioning {
        min: count,
        max: count,
        running: running_jobs_action,
        ..old_settings.clone()
    };
    let machines_to_order_now = 0;
    set_provisioning(session, name, &settings, machines_to_order_now).await?;
    // The message suggests restoring the old size range. If the pool already had a fixed size, it
    // shows a placeholder instead.
    let (min, max) = if old_settings.min < old_settings.max {
        (old_settings.min, old_settings.max.to_string())
    } else {
        (0, "COUNT".into())
    };
    print_message(&format!(
        "pool {name} is now {}; to autoscale again: yard pool set {name} --min {min} --max {max}",
        managed_pool::describe_size(&settings)
    ));
    print_removals(name, &wait_for_removals(session, name, &settings, &candidates).await?);
    let should_wait = args.wait_args.wait;
    if should_wait {
        return wait_for_size(session, args, &pool).await;
    }
    if let Some((problem, fix)) = managed_pool::no_provider_problem(&pool) {
        print_message(&format!("warning: {problem}\n  fix: {fix}"));
    }
    Ok(())
}

/// Lists the machines of a pool, or of all pools if `pool` is empty. The result also has the
/// cluster's time at the listing.
pub(super) async fn list_machines(
    client: &Client,
    pool: &str,
    include_deleted: bool,
) -> Result<yard_sdk::pages::Rows<v1::Machine>, Failure> {
    fetch_all_pages(|page| async move {
        let request = v1::ListMachinesRequest {
            page: Some(page),
            pool: pool.into(),
            deleted: include_deleted,
        };
        let response = client.machines(request).await?;
        Ok((response.machines, response.page))
    })
    .await
}

/// Prints how many machines a lower maximum removes, and what happens to their jobs.
pub(super) fn print_removals(pool: &str, removals: &Removals) {
    if let Some(summary) = &removals.summary {
        print_message(summary);
    }
    if !removals.is_within_max {
        print_message(&format!(
            "note: the pool is still above its maximum; see `yard pool show {pool}`"
        ));
    }
}

/// Waits until the pool has exactly the requested number of machines, and all of them are ready.
async fn wait_for_size(
    session: &Session,
    args: &ScaleArgs,
    pool_before: &v1::ManagedPool,
) -> Result<(), Failure> {
    let name = &args.pool;
    let count = args.count;
    let mut wait_status = WaitStatusPrinter::new(&args.wait_args);
    let mut known_errors = pool_before.errors.clone();
    let mut last_progress_at = Instant::now();
    loop {
        let pool = get_pool(session, name).await?.managed.unwrap_or_default();
        let is_known = |error: &v1::MachineError| {
            known_errors.iter().any(|known_error| is_same_error(known_error, error))
        };
        for error in pool.errors.iter().filter(|error| !is_known(error)) {
            print_message(&format!("warning: {}", managed_pool::describe_error(error)));
        }
        known_errors.clone_from(&pool.errors);
        let is_ready = |state| {
            matches!(state, MachineState::Idle | MachineState::Busy | MachineState::Drained)
        };
        let machine_count = managed_pool::count_machines(&pool, |_| true);
        let ready_count = managed_pool::count_machines(&pool, is_ready);
        if ready_count == count && machine_count == count {
            print_message(&format!("pool {name} has {}", text::count(count.into(), "machine")));
            return Ok(());
        }
        let to_failure =
            |(problem, fix): (String, String)| Failure::new(exit::FAILED, problem, fix);
        if let Some(problem_and_fix) = blocking_problem(name, &pool, count) {
            return Err(to_failure(problem_and_fix));
        }
        // The resize makes no progress if the pool is too large, and none of its machines is being
        // removed.
        if machine_count <= count || count_staying_machines(&pool) < machine_count {
            last_progress_at = Instant::now();
        } else if last_progress_at.elapsed() >= NO_PROGRESS_TIMEOUT {
            // `pool.stuck` lists machines that are kept for their data, or whose provider calls
            // keep failing.
            let kept_machine_problem = pool.stuck.iter().find_map(vm::unsaved_data_problem);
            return Err(to_failure(kept_machine_problem.unwrap_or_else(|| {
                let problem = format!("pool {name} keeps {machine_count} of its machines");
                (problem, "a file server's node is never removed; see `yard fileserver ls`".into())
            })));
        }
        let suffix =
            managed_pool::no_provider_problem(&pool).map(|(problem, _)| format!("; {problem}"));
        let retried_error = pool.stuck.iter().find_map(|machine| machine.retrying.as_ref());
        let suffix = suffix.or_else(|| {
            Some(format!("; retrying: {}", vm::describe_provider_error(retried_error?)))
        });
        let summary = managed_pool::describe_machines(&pool) + &suffix.unwrap_or_default();
        wait_status.print_and_sleep(format!("pool {name}: {summary}")).await?;
    }
}

/// Whether two entries describe the same error. The boot log is ignored: it is added later.
fn is_same_error(first: &v1::MachineError, second: &v1::MachineError) -> bool {
    (&first.machine, first.wall_ms, first.reason)
        == (&second.machine, second.wall_ms, second.reason)
}

/// The problem and its fix, if the pool cannot reach `count` machines unless an operator acts.
fn blocking_problem(name: &str, pool: &v1::ManagedPool, count: u32) -> Option<(String, String)> {
    let fix = format!("see `yard pool show {name}`");
    let settings =
        pool.settings.as_ref().filter(|settings| (settings.min, settings.max) == (count, count));
    let Some(settings) = settings else {
        return Some((format!("the size of pool {name} was changed by another command"), fix));
    };
    if count_staying_machines(pool) >= count {
        return None;
    }
    let is_invalid = |error: &v1::ProviderError| error.kind() == v1::ProviderErrorKind::Invalid;
    // A shape is rejected if the provider failed to describe it and no operator has declared its
    // resources, or if it is invalid in every zone.
    let shape_rejections = settings.shapes.iter().zip(&pool.shapes).map(|(shape, status)| {
        let backoffs = pool.backoffs.iter().filter(|backoff| backoff.shape == shape.name);
        let errors = backoffs.filter_map(|backoff| backoff.error.as_ref());
        let invalid_errors: Vec<_> = errors.filter(|error| is_invalid(error)).collect();
        let is_invalid_in_every_zone = invalid_errors.len() >= settings.zones.len();
        let zone_error = invalid_errors.first().filter(|_| is_invalid_in_every_zone);
        let lookup_error = status.error.as_ref().filter(|_| shape.resources.is_none());
        lookup_error.or(zone_error.copied())
    });
    // This is `None` unless every shape is rejected.
    let rejections = shape_rejections.collect::<Option<Vec<_>>>();
    let first_rejection = rejections.and_then(|errors| errors.first().copied());
    let rejection_problem = first_rejection.map(|error| {
        (
            format!(
                "the provider rejects the pool's settings: {}",
                vm::describe_provider_error(error)
            ),
            fix,
        )
    });
    managed_pool::pause_problem(name, pool).or(rejection_problem)
}

/// Prints the status line of a wait whenever it changes, and enforces `--timeout`.
pub(super) struct WaitStatusPrinter {
    deadline: Option<Instant>,
    last_line: String,
}

impl WaitStatusPrinter {
    /// Starts the timer of `--timeout`.
    pub(super) fn new(args: &MachineWaitArgs) -> WaitStatusPrinter {
        let deadline =
            args.timeout.map(|timeout| Instant::now() + Duration::from_millis(timeout.ms()));
        WaitStatusPrinter { deadline, last_line: String::new() }
    }

    /// Prints `line` if it changed, and sleeps until the next poll. Fails once `--timeout` expires.
    pub(super) async fn print_and_sleep(&mut self, line: String) -> Result<(), Failure> {
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            let hint = "the change continues; follow it with `yard machine ls`";
            return Err(Failure::new(exit::TIMED_OUT, format!("timed out: {line}"), hint));
        }
        if line != self.last_line {
            print_message(&line);
            self.last_line = line;
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_fails_if_the_size_changes_or_every_offering_is_rejected() {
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
        let pool = |zone_b_error| v1::ManagedPool {
            settings: Some(settings.clone()),
            shapes: vec![v1::ShapeStatus::default()],
            backoffs: vec![
                backoff("a", v1::ProviderErrorKind::Invalid),
                backoff("b", zone_b_error),
            ],
            ..v1::ManagedPool::default()
        };
        let out_of_capacity = pool(v1::ProviderErrorKind::Capacity);
        assert_eq!(blocking_problem("gpu", &out_of_capacity, 2), None);
        let (problem, _fix) = blocking_problem("gpu", &out_of_capacity, 3).unwrap();
        assert!(problem.contains("changed by another command"));
        let rejected = pool(v1::ProviderErrorKind::Invalid);
        let (problem, _fix) = blocking_problem("gpu", &rejected, 2).unwrap();
        assert!(problem.ends_with("no image"));
    }
}
