//! Explains why a job waits in managed pools: its VMs are not ready, or none can be ordered. A
//! *wait* (`PoolWait`) is the reason for one pool.
//!
//! `PoolWait::machines` is a count whose meaning depends on the kind of wait: the VMs that the job
//! waits for or needs, those that the pool has, or those that failed in a row.
//!
//! Some kinds have terse names in the API:
//!
//! - `Machines`: VMs are being created for the job.
//! - `Measuring`: the pool first starts one VM, to measure the resources of its shape.
//! - `Paused`: the pool's circuit breaker is open.
//! - `Undescribed`: the provider has not reported the resources of the shape.
//! - `Unfit`: the job does not fit the shape.

use super::constraint::{format_cpus, format_disk, format_memory, format_nodes, relative_time};
use super::{budget, pool_waste};
use crate::text;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_proto::v1;
use yard_proto::v1::PoolWaitKind as Kind;

/// A line with the cause of each wait, followed by its fix if it has one.
pub fn describe(waits: &v1::PoolWaits, now_cluster_ms: u64) -> String {
    let lines = waits.waits.iter().map(|wait| match suggested_fix(wait) {
        Some(fix) => format!("{}\n{fix}", describe_cause(wait, now_cluster_ms)),
        None => describe_cause(wait, now_cluster_ms),
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// A short phrase for the list of jobs; `None` if it would add nothing to the job's pending reason.
pub fn short_cause(wait: &v1::PoolWait) -> Option<String> {
    Some(match wait.kind() {
        Kind::Machines => format!("waiting for {}", format_vm_count(wait.machines)),
        Kind::Measuring => "waiting for the first VM".into(),
        Kind::AtMax => "pool at maximum".into(),
        Kind::Backoff => "provider error".into(),
        Kind::Paused => "circuit breaker open".into(),
        Kind::FailedOrders => "VM orders failed".into(),
        Kind::OverBudget => "budget exhausted".into(),
        Kind::NoProvider => "no provider".into(),
        Kind::Undescribed
        | Kind::TooLarge
        | Kind::Unfit
        | Kind::SpotOnly
        | Kind::NotSpot
        | Kind::MissingPath
        | Kind::Unspecified => return None,
    })
}

/// The warning at submission for a job that neither the nodes nor the managed pools can run.
pub fn submission_warning(waits: &[v1::PoolWait]) -> Option<v1::Warning> {
    // The causes that apply at submission do not depend on the current time.
    let now_cluster_ms = 0;
    let causes: Vec<String> =
        waits.iter().map(|wait| describe_cause(wait, now_cluster_ms)).collect();
    Some(v1::Warning {
        field: String::new(),
        message: format!("the job will stay queued: {}", causes.join("; ")),
        fix: suggested_fix(waits.first()?).unwrap_or_default(),
    })
}

/// The cause of a wait in one line.
pub fn describe_cause(wait: &v1::PoolWait, now_cluster_ms: u64) -> String {
    let v1::PoolWait { pool, shape, provider, error, machines, max, .. } = wait;
    let next_try = relative_time(wait.retry_cluster_ms.unwrap_or(0), now_cluster_ms);
    match wait.kind() {
        Kind::Machines => {
            let request_age_ms =
                wait.requested_cluster_ms.map(|at_ms| now_cluster_ms.saturating_sub(at_ms));
            let age_suffix = match request_age_ms {
                Some(0..1_000) => ", requested just now".into(),
                Some(age_ms) => format!(", requested {} ago", text::duration(age_ms)),
                None => String::new(),
            };
            let error = (!error.is_empty()).then(|| format!("; the provider retries: {error}"));
            format!(
                "waiting for {} of pool {pool}{age_suffix}{}",
                format_vm_count(*machines),
                error.unwrap_or_default()
            )
        }
        Kind::Measuring => format!(
            "waiting for the first VM of shape {shape} in pool {pool}; the job might not fit it, \
             so more are ordered only once it has joined"
        ),
        Kind::AtMax if machines >= max => {
            format!("pool {pool} is at its maximum of {}", format_vm_count(*max))
        }
        Kind::AtMax => format!(
            "pool {pool} has {machines} of at most {}, and the rest is too few for this job and \
             those ahead of it",
            format_vm_count(*max)
        ),
        Kind::TooLarge if *max == 0 => format!("pool {pool} is stopped: its maximum is 0 VMs"),
        Kind::TooLarge => {
            format!(
                "the job needs {}, and pool {pool} has at most {}",
                format_nodes(*machines),
                format_vm_count(*max)
            )
        }
        Kind::Backoff => {
            let zone = (!wait.zone.is_empty()).then(|| format!(" in zone {}", wait.zone));
            let zone = zone.unwrap_or_default();
            format!("pool {pool} could not get shape {shape}{zone}: {error}; next try {next_try}")
        }
        Kind::Paused => describe_open_circuit_breaker(wait, &next_try),
        Kind::FailedOrders => {
            let orders =
                pool_waste::describe_failed_orders(&wait.failed_orders.clone().unwrap_or_default());
            format!("pool {pool} has had trouble getting all VMs for a job of this size: {orders}")
        }
        Kind::OverBudget => budget::exhausted_message(&wait.budget.clone().unwrap_or_default()),
        Kind::NoProvider => {
            format!("pool {pool} cannot get VMs: no instance of provider {provider} is connected")
        }
        Kind::Undescribed if error.is_empty() => {
            format!("waiting for provider {provider} to describe shape {shape} of pool {pool}")
        }
        Kind::Undescribed => {
            format!("provider {provider} cannot describe shape {shape} of pool {pool}: {error}")
        }
        Kind::Unfit => describe_shape_misfit(wait),
        Kind::SpotOnly => format!("pool {pool} has only spot VMs, and the job has spot: false"),
        Kind::NotSpot => format!("pool {pool} has no spot VMs, and the job has spot: true"),
        Kind::MissingPath => format!(
            "pool {pool} orders no VM for the job, since a node lacked its directory, program or \
             input"
        ),
        Kind::Unspecified => format!("waiting for pool {pool}"),
    }
}

fn describe_open_circuit_breaker(wait: &v1::PoolWait, next_try: &str) -> String {
    let waste = wait.waste.clone().unwrap_or_default();
    let cause = pool_waste::describe_breaker_cause(&waste, wait.machines);
    if waste.stopped {
        format!("pool {} orders no VM until an operator resets it: {cause}", wait.pool)
    } else {
        format!("the circuit breaker of pool {} is open: {cause}; next try {next_try}", wait.pool)
    }
}

fn describe_shape_misfit(wait: &v1::PoolWait) -> String {
    let v1::PoolWait { pool, shape, .. } = wait;
    let misfit = wait.misfit.clone().unwrap_or_default();
    if let Some(missing_gpus) = &misfit.missing_gpus {
        return format!(
            "the VMs of pool {pool} lack GPUs: {}",
            pool_waste::describe_missing_gpus(shape, missing_gpus)
        );
    }
    let mut cause = format!(
        "the job does not fit shape {shape} of pool {pool}: {}",
        compare_request_with_shape(&misfit)
    );
    if !misfit.advice.is_empty() {
        cause += &format!(" ({})", text::sanitize(&misfit.advice));
    }
    if !misfit.measured_machine.is_empty() {
        // The age is rounded down to whole seconds.
        let age = text::duration(misfit.measured_age_ms / 1_000 * 1_000);
        cause += &format!("; measured on machine {} {age} ago", misfit.measured_machine);
    }
    cause
}

fn format_vm_count(count: u32) -> String {
    text::count(count.into(), "VM")
}

fn suggested_fix(wait: &v1::PoolWait) -> Option<String> {
    let pool = &wait.pool;
    let misfit = wait.misfit.as_ref();
    Some(match wait.kind() {
        Kind::AtMax => format!("an operator can raise the maximum: yard pool set {pool} --max N"),
        Kind::TooLarge if wait.max == 0 => {
            format!("an operator can start it again: yard pool set {pool} --max N")
        }
        Kind::TooLarge => format!(
            "request fewer nodes, or ask an operator to run: yard pool set {pool} --max {}",
            wait.machines
        ),
        Kind::Paused | Kind::FailedOrders => {
            format!("for the errors and boot logs, run: yard pool show {pool}")
        }
        Kind::OverBudget => budget::raise_limit_hint(wait.budget.as_ref()?.key.as_ref()?),
        Kind::NoProvider => "an operator must start `yard provider`; see yard service ls".into(),
        Kind::Undescribed if !wait.error.is_empty() => {
            format!("an operator must correct the shape; see yard pool show {pool}")
        }
        Kind::Unfit if misfit.is_some_and(|misfit| misfit.missing_gpus.is_some()) => {
            format!("an operator must {}", pool_waste::image_fix(pool))
        }
        Kind::Unfit if misfit.is_some_and(|misfit| misfit.measured) => format!(
            "change the request, or use another pool; if the VM image was corrected, an operator \
             discards the measurement with: yard pool set {pool} --reset-backoff"
        ),
        Kind::Unfit => {
            format!("change the request, or use another pool; see yard pool show {pool}")
        }
        Kind::SpotOnly | Kind::NotSpot => "leave out spot, or use another pool".into(),
        Kind::MissingPath => "upload the job's files with --code, or put them on a volume".into(),
        Kind::Machines
        | Kind::Measuring
        | Kind::Backoff
        | Kind::Undescribed
        | Kind::Unspecified => {
            return None;
        }
    })
}

/// Compares the job's per-node request with one VM of the shape.
fn compare_request_with_shape(misfit: &v1::ShapeMisfit) -> String {
    let requested = misfit.requested.unwrap_or_default();
    let offered = misfit.offers.unwrap_or_default();
    // Only a measurement shows what a VM "offers" to jobs. For an estimate from the shape, the text
    // says what the VM "has".
    let verb = if misfit.measured { "offers" } else { "has" };
    let compare = |requested: String, offered: String| {
        format!("it needs {requested} per node, and a VM {verb} {offered}")
    };
    let requested_gpus = text::gpus_with_unit(misfit.requested_gpu_parts);
    let offered_gpus = text::gpus_with_unit(u64::from(misfit.gpus) * u64::from(WHOLE_GPU_PARTS));
    match misfit.why() {
        // The suffix `Ever` means that even an empty VM has too little.
        v1::Unfit::CpusEver => {
            compare(format_cpus(requested.cpu_milli), format_cpus(offered.cpu_milli))
        }
        v1::Unfit::MemoryEver => {
            compare(format_memory(requested.memory_bytes), format_memory(offered.memory_bytes))
        }
        v1::Unfit::DiskEver => {
            compare(format_disk(requested.disk_bytes), format_disk(offered.disk_bytes))
        }
        v1::Unfit::GpuKind if misfit.gpus > 0 => format!(
            "it needs another GPU model, memory size or MIG profile than {}",
            misfit.gpu_model
        ),
        v1::Unfit::GpuKind | v1::Unfit::GpusEver => compare(requested_gpus, offered_gpus),
        v1::Unfit::Label => format!("its VMs lack the label {}", misfit.missing),
        v1::Unfit::Incapable => format!("its VMs lack the capability {}", misfit.missing),
        // For a VM that does not exist yet, `Lacks` can only mean an unavailable volume.
        v1::Unfit::Lacks => "a volume of the job is unavailable on its VMs".into(),
        v1::Unfit::NotNamed => "the job names other nodes in place.only_nodes".into(),
        _ => "its VMs do not match the job's constraints".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(kind: Kind) -> v1::PoolWait {
        let pool = "gpu".into();
        let shape = "p5".into();
        v1::PoolWait { pool, shape, kind: kind.into(), machines: 2, max: 2, ..Default::default() }
    }

    #[test]
    fn waits_are_described_with_their_pool_and_time() {
        let waiting_for_vms =
            v1::PoolWait { requested_cluster_ms: Some(5_000), ..wait(Kind::Machines) };
        let zone = "a".into();
        let error = "no capacity".into();
        let backoff_wait =
            v1::PoolWait { zone, error, retry_cluster_ms: Some(75_000), ..wait(Kind::Backoff) };
        assert_eq!(
            describe(
                &v1::PoolWaits { waits: vec![waiting_for_vms, backoff_wait, wait(Kind::AtMax)] },
                45_000
            ),
            "waiting for 2 VMs of pool gpu, requested 40s ago\n\
             pool gpu could not get shape p5 in zone a: no capacity; next try in 30s\n\
             pool gpu is at its maximum of 2 VMs\n\
             an operator can raise the maximum: yard pool set gpu --max N"
        );
    }

    #[test]
    fn a_job_that_does_not_fit_is_compared_with_a_vm() {
        let cpus = |cpu_milli| Some(v1::ResourceAmounts { cpu_milli, ..Default::default() });
        let misfit = Some(v1::ShapeMisfit {
            why: v1::Unfit::CpusEver.into(),
            requested: cpus(8_000),
            offers: cpus(2_000),
            ..Default::default()
        });
        assert_eq!(
            submission_warning(&[v1::PoolWait { misfit, ..wait(Kind::Unfit) }]).unwrap().message,
            "the job will stay queued: the job does not fit shape p5 of pool gpu: it needs 8 CPUs \
             per node, and a VM has 2 CPUs"
        );
        assert_eq!(submission_warning(&[]), None);
    }
}
