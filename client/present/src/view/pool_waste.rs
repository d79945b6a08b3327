//! Describes two problems of a managed pool: *waste*, which is spending on machines that did no
//! work, and faulty VM images. A [`Finding`] here is a problem with its fix, as `yard doctor` lists
//! them.

use super::doctor::{Finding, finding};
use super::vm;
use crate::text;
use yard_proto::v1::{self, BreakerCause};

/// The findings about waste in pool `pool_name`: an open or half-open circuit breaker, gangs whose
/// orders keep failing, and VMs that cannot be deleted. Each needs an operator's attention.
pub fn findings(pool_name: &str, pool: &v1::ManagedPool) -> Vec<Finding> {
    // The pool pauses its orders for a gang once an order has failed and no immediate retry
    // remains. Failures before the first pause need no attention.
    let gangs_with_pauses = pool.failed_gangs.iter().filter(|gang| gang.pauses > 0);
    let gang_findings = gangs_with_pauses.map(|gang| {
        let job = gang.job_id.map_or("a multi-node job".into(), |id| format!("job {id}"));
        finding(
            format!("{job} cannot get all of its VMs: {}", describe_failed_orders(gang)),
            waste_fix(pool_name, pool),
        )
    });
    let failed_deletion_count = pool.undeleted;
    let deletion_finding = (failed_deletion_count > 0).then(|| {
        finding(
            format!(
                "the provider keeps failing to delete {}",
                format_vm_count(failed_deletion_count)
            ),
            format!("they may still cost money; `yard pool show {pool_name}` prints the errors"),
        )
    });
    circuit_breaker_finding(pool_name, pool)
        .into_iter()
        .chain(gang_findings)
        .chain(deletion_finding)
        .collect()
}

/// The finding if the circuit breaker of pool `pool_name` is open or half-open.
pub fn circuit_breaker_finding(pool_name: &str, pool: &v1::ManagedPool) -> Option<Finding> {
    let waste = pool.waste.clone().unwrap_or_default();
    if waste.cause() == BreakerCause::Unspecified && pool.paused_for_ms.is_none() {
        return None;
    }
    let consecutive_failures = pool.failures;
    let cause = describe_breaker_cause(&waste, consecutive_failures);
    let is_paused_until_reset = waste.stopped;
    let problem = match pool.paused_for_ms {
        _ if is_paused_until_reset => {
            format!("no VM is ordered until an operator resets the pool: {cause}")
        }
        Some(pause_ms) => format!(
            "the circuit breaker is open, so no VM is ordered for {}: {cause}",
            text::duration(pause_ms)
        ),
        None => format!("the circuit breaker is half-open, so VMs are ordered one by one: {cause}"),
    };
    Some(finding(problem, waste_fix(pool_name, pool)))
}

/// Why a circuit breaker has opened, and the cost of the waste. `consecutive_failures` is the
/// number of machines that failed in a row.
pub(super) fn describe_breaker_cause(waste: &v1::PoolWaste, consecutive_failures: u32) -> String {
    let reason = vm::describe_reason(waste.reason, waste.error.as_ref());
    let reason_suffix = if reason.is_empty() { reason } else { format!(" (last: {reason})") };
    let cause = match waste.cause() {
        BreakerCause::Failures | BreakerCause::Unspecified => {
            format!(
                "{} failed in a row{reason_suffix}",
                text::count(consecutive_failures.into(), "machine")
            )
        }
        BreakerCause::EarlyLosses => format!(
            "new VMs were lost {} times in a row soon after their boot{reason_suffix}",
            waste.early_losses
        ),
        BreakerCause::NoJobs => {
            format!("the pool had VMs for {} and ran no job", text::duration(waste.jobless_ms_max))
        }
    };
    match waste.machines {
        0 => cause,
        count => {
            format!(
                "{cause}; {} did no work{}",
                format_vm_count(count),
                cost_suffix(waste.cost_micros)
            )
        }
    }
}

/// Summarizes a gang's failed orders: their number and cost, and when the pool orders again. An
/// order is *released* if the pool gives up its ready machines because the rest did not become
/// ready.
pub(super) fn describe_failed_orders(gang: &v1::FailedOrders) -> String {
    let mut counts = Vec::new();
    if gang.failed_machines > 0 {
        counts.push(format!("{} failed", format_vm_count(gang.failed_machines)));
    }
    if gang.releases > 0 {
        let verb = if gang.releases == 1 { "was" } else { "were" };
        let orders = text::count(gang.releases.into(), "incomplete order");
        counts.push(format!("{orders} {verb} released"));
    }
    let next_try = match gang.paused_for_ms {
        _ if gang.stopped => "; no more are ordered until an operator resets the pool".into(),
        Some(pause_ms) => format!("; next try in {}", text::duration(pause_ms)),
        None => String::new(),
    };
    let reason = vm::describe_reason(gang.reason, gang.error.as_ref());
    format!("{}{} (last: {reason}){next_try}", counts.join(" and "), cost_suffix(gang.cost_micros))
}

/// A finding for each shape whose VMs have fewer GPUs than expected, which indicates a faulty
/// image.
pub fn faulty_image_findings(pool_name: &str, pool: &v1::ManagedPool) -> Vec<Finding> {
    let finding_for_shape = |shape: &v1::ShapeStatus| {
        let problem = describe_missing_gpus(&shape.name, shape.missing_gpus.as_ref()?);
        Some(finding(problem, image_fix(pool_name)))
    };
    pool.shapes.iter().filter_map(finding_for_shape).collect()
}

/// The message that a machine has fewer GPUs than its shape should have.
pub(super) fn describe_missing_gpus(shape: &str, missing: &v1::MissingGpus) -> String {
    let machine = match missing.machine.as_str() {
        "" => "its last machine".into(),
        name => format!("machine {name}"),
    };
    let detected = if missing.found == 0 { "none".into() } else { missing.found.to_string() };
    let expected = text::count(missing.expected.into(), "GPU");
    vm::sanitize_to_one_line(&format!(
        "shape {shape} is described with {expected}, and {machine} has {detected}"
    ))
}

/// The fix for an image without a working GPU driver.
pub(super) fn image_fix(pool_name: &str) -> String {
    format!(
        "check the GPU driver of the VM image, then run `yard pool set {pool_name} --reset-backoff`"
    )
}

/// Lists the offerings that the pool orders only as a last resort; empty if there are none.
pub(super) fn describe_avoided_offerings(pool: &v1::ManagedPool) -> String {
    let offerings = pool.waste.as_ref().map_or(&[][..], |waste| &waste.avoided);
    let Some(first_offering) = offerings.first() else { return String::new() };
    let offering_name = |offering: &v1::AvoidedOffering| {
        let is_on_demand_fallback = offering.fallback;
        vm::describe_offering(&offering.shape, &offering.zone)
            + if is_on_demand_fallback { " (on demand)" } else { "" }
    };
    let names: Vec<String> = offerings.iter().map(offering_name).collect();
    let duration = text::duration(first_offering.for_ms);
    format!("{}, for {duration}: VMs were lost there soon after their boot", names.join(", "))
}

/// The suggested fix for waste: find the cause, and then reset the pool's back-off.
fn waste_fix(pool_name: &str, pool: &v1::ManagedPool) -> String {
    let command = match pool.errors.last() {
        Some(error) => format!("yard machine show {}", error.machine),
        None => format!("yard pool show {pool_name}"),
    };
    format!(
        "fix the cause that `{command}` prints, then run `yard pool set {pool_name} \
         --reset-backoff`"
    )
}

fn cost_suffix(cost_micros: u64) -> String {
    if cost_micros == 0 {
        String::new()
    } else {
        format!(", at a cost of {}", text::cost(cost_micros))
    }
}

fn format_vm_count(count: u32) -> String {
    text::count(count.into(), "VM")
}
