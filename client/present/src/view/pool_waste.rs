//! The wording of what a managed pool has spent without getting work done, and of faulty images.

use super::doctor::{Finding, finding};
use super::vm;
use crate::text;
use yard_proto::v1::{self, BreakerCause};

/// Everything that makes the pool with this name spend in vain. Each finding is an alarm.
pub fn findings(name: &str, pool: &v1::ManagedPool) -> Vec<Finding> {
    let paused = pool.failed_gangs.iter().filter(|gang| gang.pauses > 0);
    let gangs = paused.map(|gang| {
        let job = gang.job_id.map_or("a multi-node job".into(), |id| format!("job {id}"));
        finding(
            format!("{job} cannot get all of its VMs: {}", failed_orders(gang)),
            fix(name, pool),
        )
    });
    let undeleted = (pool.undeleted > 0).then(|| {
        finding(
            format!("the provider keeps failing to delete {}", vms(pool.undeleted)),
            format!("they may still cost money; `yard pool show {name}` prints the errors"),
        )
    });
    circuit_breaker(name, pool).into_iter().chain(gangs).chain(undeleted).collect()
}

/// The finding if the circuit breaker of the pool with this name is open or half-open.
pub fn circuit_breaker(name: &str, pool: &v1::ManagedPool) -> Option<Finding> {
    let waste = pool.waste.clone().unwrap_or_default();
    if waste.cause() == BreakerCause::Unspecified && pool.paused_for_ms.is_none() {
        return None;
    }
    let cause = breaker_cause(&waste, pool.failures);
    let problem = match pool.paused_for_ms {
        _ if waste.stopped => {
            format!("no VM is ordered until an operator resets the pool: {cause}")
        }
        Some(for_ms) => format!(
            "the circuit breaker is open, so no VM is ordered for {}: {cause}",
            text::duration(for_ms)
        ),
        None => format!("the circuit breaker is half-open, so VMs are ordered one by one: {cause}"),
    };
    Some(finding(problem, fix(name, pool)))
}

/// Why a circuit breaker has opened, and what that has cost. `failures`: the machines in a row.
pub(super) fn breaker_cause(waste: &v1::PoolWaste, failures: u32) -> String {
    let reason = vm::reason(waste.reason, waste.error.as_ref());
    let last = if reason.is_empty() { reason } else { format!(" (last: {reason})") };
    let cause = match waste.cause() {
        BreakerCause::Failures | BreakerCause::Unspecified => {
            format!("{} failed in a row{last}", text::count(failures.into(), "machine"))
        }
        BreakerCause::EarlyLosses => format!(
            "new VMs were lost {} times in a row soon after their boot{last}",
            waste.early_losses
        ),
        BreakerCause::NoJobs => {
            format!("the pool had VMs for {} and ran no job", text::duration(waste.jobless_ms_max))
        }
    };
    match waste.machines {
        0 => cause,
        count => format!("{cause}; {} did no work{}", vms(count), at_cost(waste.cost_micros)),
    }
}

/// What has failed of a gang's orders, what that has cost, and when the pool tries again.
pub(super) fn failed_orders(gang: &v1::FailedOrders) -> String {
    let mut counts = Vec::new();
    if gang.failed_machines > 0 {
        counts.push(format!("{} failed", vms(gang.failed_machines)));
    }
    if gang.releases > 0 {
        let verb = if gang.releases == 1 { "was" } else { "were" };
        let orders = text::count(gang.releases.into(), "incomplete order");
        counts.push(format!("{orders} {verb} released"));
    }
    let next = match gang.paused_for_ms {
        _ if gang.stopped => "; no more are ordered until an operator resets the pool".into(),
        Some(for_ms) => format!("; next try in {}", text::duration(for_ms)),
        None => String::new(),
    };
    let reason = vm::reason(gang.reason, gang.error.as_ref());
    format!("{}{} (last: {reason}){next}", counts.join(" and "), at_cost(gang.cost_micros))
}

/// The shapes whose VMs lack GPUs. Each finding is an alarm.
pub fn image_faults(name: &str, pool: &v1::ManagedPool) -> Vec<Finding> {
    let fault = |shape: &v1::ShapeStatus| {
        let problem = missing_gpus(&shape.name, shape.missing_gpus.as_ref()?);
        Some(finding(problem, image_fix(name)))
    };
    pool.shapes.iter().filter_map(fault).collect()
}

/// That a machine has fewer GPUs than its shape.
pub(super) fn missing_gpus(shape: &str, missing: &v1::MissingGpus) -> String {
    let machine = match missing.machine.as_str() {
        "" => "its last machine".into(),
        name => format!("machine {name}"),
    };
    let found = if missing.found == 0 { "none".into() } else { missing.found.to_string() };
    let expected = text::count(missing.expected.into(), "GPU");
    vm::one_line(&format!("shape {shape} is described with {expected}, and {machine} has {found}"))
}

/// The fix for an image without a working GPU driver.
pub(super) fn image_fix(pool: &str) -> String {
    format!("check the GPU driver of the VM image, then run `yard pool set {pool} --reset-backoff`")
}

/// The offerings that the pool orders only as a last resort; empty if there are none.
pub(super) fn avoided(pool: &v1::ManagedPool) -> String {
    let all = pool.waste.as_ref().map_or(&[][..], |waste| &waste.avoided);
    let Some(first) = all.first() else { return String::new() };
    let name = |one: &v1::AvoidedOffering| {
        vm::offering(&one.shape, &one.zone) + if one.fallback { " (on demand)" } else { "" }
    };
    let names: Vec<String> = all.iter().map(name).collect();
    let for_text = text::duration(first.for_ms);
    format!("{}, for {for_text}: VMs were lost there soon after their boot", names.join(", "))
}

fn fix(name: &str, pool: &v1::ManagedPool) -> String {
    let command = match pool.errors.last() {
        Some(error) => format!("yard machine show {}", error.machine),
        None => format!("yard pool show {name}"),
    };
    format!(
        "fix the cause that `{command}` prints, then run `yard pool set {name} --reset-backoff`"
    )
}

fn at_cost(micros: u64) -> String {
    if micros == 0 { String::new() } else { format!(", at a cost of {}", text::cost(micros)) }
}

fn vms(count: u32) -> String {
    text::count(count.into(), "VM")
}
