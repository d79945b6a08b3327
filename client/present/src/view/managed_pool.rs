//! The settings and status of a managed pool, as text.
//!
//! A pool orders no machines while its circuit breaker is open. The breaker is open either for a
//! limited time (`paused_for_ms`), or until the pool is reconfigured (`waste.stopped`). A `Finding`
//! here is a pair of a problem and its fix, as `yard doctor` reports them.

use super::doctor::{Finding, finding};
use super::vm::{self, sanitize_to_one_line};
use super::{budget, format_fields, pool_waste};
use crate::text::{self, NONE};
use yard_proto::v1;

const HOUR_MS: u64 = 3_600_000;
/// The maximum number of recent errors, and of unknown VMs, that the text shows. JSON has all of
/// them.
const ERRORS_AND_VMS_SHOWN_MAX: usize = 10;

/// The titles of the columns that a list of pools gains if one of them is managed.
pub(super) const COLUMN_TITLES: [&str; 4] = ["PROVIDER", "MIN", "MAX", "MACHINES"];

/// The cells for [`COLUMN_TITLES`].
pub(super) fn cells(pool: Option<&v1::ManagedPool>) -> [String; 4] {
    let Some((pool, settings)) = pool.and_then(|pool| Some((pool, pool.settings.as_ref()?))) else {
        return COLUMN_TITLES.map(|_| NONE.into());
    };
    let problem_suffix = match (&pool.instance, pool.paused_for_ms) {
        (None, _) => "; provider not connected",
        (Some(_), _) if exhausted_budget_findings(pool).next().is_some() => "; budget exhausted",
        (Some(_), _) if pool.waste.as_ref().is_some_and(|waste| waste.stopped) => "; stopped",
        (Some(_), Some(_)) => "; circuit breaker open",
        (Some(_), None) if pool.shapes.iter().any(|shape| shape.error.is_some()) => "; shape error",
        (Some(_), None) if !pool.backoffs.is_empty() => "; backing off",
        (Some(_), None) => "",
    };
    let min = settings.min.to_string();
    let max = settings.max.to_string();
    [settings.provider.clone(), min, max, describe_machines(pool) + problem_suffix]
}

/// The number of machines whose state satisfies `is_counted`.
pub fn count_machines(
    pool: &v1::ManagedPool,
    is_counted: impl Fn(v1::MachineState) -> bool,
) -> u32 {
    pool.machines
        .iter()
        .filter(|state_count| is_counted(state_count.state()))
        .map(|state_count| state_count.count)
        .sum()
}

/// The machines by state: `1 booting, 2 busy`, or `none`.
pub fn describe_machines(pool: &v1::ManagedPool) -> String {
    let describe_count = |state_count: &v1::MachineCount| {
        format!("{} {}", state_count.count, text::machine_state(state_count.state).to_lowercase())
    };
    let states: Vec<String> = pool.machines.iter().map(describe_count).collect();
    if states.is_empty() { "none".into() } else { states.join(", ") }
}

/// Describes a pool's size settings: either a fixed size, or the autoscaling range.
pub fn describe_size(settings: &v1::Provisioning) -> String {
    let max_machines = text::count(settings.max.into(), "machine");
    if settings.min == settings.max {
        format!("fixed at {max_machines}")
    } else {
        format!(
            "autoscaling from {} to {max_machines}; idle machines are removed after {}",
            settings.min,
            text::duration(settings.idle_ms)
        )
    }
}

/// A line for each shape, with its resources and price, or the provider's error.
pub fn shape_lines(pool: &v1::ManagedPool) -> Vec<String> {
    let choices = pool.settings.iter().flat_map(|settings| &settings.shapes);
    let shape_line = |(choice, status): (&v1::ShapeChoice, &v1::ShapeStatus)| {
        // A shape's resources are those that a node measured, or else those that an operator
        // declared, or else those that the provider described.
        let resources_text = match (&status.measured, &choice.resources, &status.described) {
            (Some(measured), ..) => {
                format!("{} ({})", describe_resources(measured), describe_measurement(status))
            }
            (None, Some(declared), _) => {
                format!("{} (from --resources)", describe_resources(declared))
            }
            (None, None, Some(described)) => describe_resources(described),
            (None, None, None) if status.error.is_some() => "unusable".into(),
            (None, None, None) => "not described by the provider yet".into(),
        };
        let price = choice.price_micros.map(|micros| format!("; {}/h", text::price(micros)));
        let error =
            status.error.as_ref().map(|error| format!("; {}", vm::describe_provider_error(error)));
        let fallback_price = choice
            .fallback_price_micros
            .map(|micros| format!("; {}/h on demand", text::price(micros)));
        let suffixes: String = [price, fallback_price, error].into_iter().flatten().collect();
        sanitize_to_one_line(&format!("{}: {resources_text}{suffixes}", choice.name))
    };
    choices.zip(&pool.shapes).map(shape_line).collect()
}

/// Where and when a shape was measured.
fn describe_measurement(status: &v1::ShapeStatus) -> String {
    match status.measured_wall_ms {
        Some(wall_ms) => {
            format!("measured on {} at {}", status.measured_machine, text::timestamp(wall_ms))
        }
        None => "measured".into(),
    }
}

/// The CPUs, memory, disk and GPUs of a shape.
pub fn describe_resources(resources: &v1::ShapeResources) -> String {
    let amounts = resources.amounts.unwrap_or_default();
    let plural = if amounts.cpu_milli == 1_000 { "" } else { "s" };
    let mut parts = vec![
        format!("{} CPU{plural}", text::cpus(amounts.cpu_milli)),
        format!("{} memory", text::bytes(amounts.memory_bytes)),
    ];
    if amounts.disk_bytes > 0 {
        parts.push(format!("{} disk", text::bytes(amounts.disk_bytes)));
    }
    if resources.gpus > 0 {
        let noun = format!("{} GPU", resources.gpu_model);
        let gpus = text::count(resources.gpus.into(), noun.trim_start());
        parts.push(match resources.gpu_memory_bytes {
            0 => gpus,
            bytes => format!("{gpus} with {} each", text::bytes(bytes)),
        });
    }
    parts.join(", ")
}

/// The lines of `yard pool show` for a managed pool.
pub fn describe(pool_name: &str, pool: &v1::ManagedPool) -> String {
    let Some(settings) = &pool.settings else { return String::new() };
    let instance = pool.instance.as_ref().map_or("not connected".into(), |instance| {
        let since = text::timestamp(instance.since_wall_ms);
        format!(
            "driver {}, version {}, on {} since {since}",
            instance.driver, instance.version, instance.host
        )
    });
    let mut fields = vec![("provider", format!("{} ({instance})", settings.provider))];
    fields.extend(shape_lines(pool).into_iter().map(|line| ("shape", line)));
    let machine_count = count_machines(pool, |_| true);
    let is_shrinking = machine_count > settings.max;
    // `settings.running` says what happens to the running jobs of the excess machines.
    let running_jobs_policy =
        is_shrinking.then(|| text::running_jobs(settings.running).to_lowercase());
    let accounts = settings.create_accounts.then_some("created for jobs as needed");
    let machine_time = pool.time.unwrap_or_default();
    fields.extend([
        ("zones", settings.zones.join(", ")),
        ("capacity", text::capacity(settings.capacity).to_lowercase()),
        ("fallback", if settings.on_demand_fallback { "on-demand VMs" } else { "" }.into()),
        ("VM image", settings.vm_image.clone()),
        ("accounts", accounts.unwrap_or_default().into()),
        ("boot timeout", text::duration(settings.boot_timeout_ms)),
        ("size", describe_size(settings)),
        // How long a machine with unsaved data is kept. The label matches `--keep-at-most`.
        ("keep at most", unsaved_data_timeout_ms(settings).map(text::duration).unwrap_or_default()),
        ("target", pool.target.map(|target| target.to_string()).unwrap_or_default()),
        ("machines", describe_machines(pool)),
        ("running jobs", running_jobs_policy.unwrap_or_default()),
        ("usage", describe_usage(&machine_time)),
        ("cost", describe_cost(&machine_time, pool.hourly_micros)),
    ]);
    fields.extend(pool.budgets.iter().map(|pool_budget| ("budget", budget::summary(pool_budget))));
    fields.push(("avoiding", pool_waste::describe_avoided_offerings(pool)));
    fields.extend(pool.old_agents.iter().map(|line| ("old agents", sanitize_to_one_line(line))));
    let mut out = format_fields(&fields);
    for (problem, fix) in problems_with_fixes(pool_name, pool) {
        out += &format!("{problem}\n  fix: {fix}\n");
    }
    // Stuck machines hold the only copy of some data, or their provider calls keep failing.
    out.extend(pool.stuck.iter().map(vm::problem_lines));
    out + &unknown_vms_warning(&settings.provider, &pool.unknown_vms)
        + &recent_error_lines(&pool.errors)
}

/// The longest time for which a machine is kept because it has the only copy of some data; `None`
/// if there is no limit.
pub(crate) fn unsaved_data_timeout_ms(settings: &v1::Provisioning) -> Option<u64> {
    settings.keep_limit?.for_ms
}

/// The total machine-hours, and the percentages that were busy, idle and booting.
fn describe_usage(time: &v1::MachineTime) -> String {
    if time.total_ms == 0 {
        return "0 machine-hours".into();
    }
    let total_ms = u128::from(time.total_ms);
    let percent = |duration_ms: u64| (u128::from(duration_ms) * 100 + total_ms / 2) / total_ms;
    format!(
        "{} machine-hours: {}% busy, {}% idle, {}% booting",
        format_hours(time.total_ms),
        percent(time.busy_ms),
        percent(vm::total_idle_ms(time)),
        percent(time.boot_ms)
    )
}

/// Formats a duration as hours, rounded to two decimal places.
pub(super) fn format_hours(duration_ms: u64) -> String {
    let hundredths = duration_ms.saturating_add(HOUR_MS / 200) / (HOUR_MS / 100);
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}

/// The cost so far and the current rate; empty if no machine has had a price.
fn describe_cost(time: &v1::MachineTime, hourly_micros: u64) -> String {
    if time.total_ms == time.unpriced_ms && hourly_micros == 0 {
        return String::new();
    }
    let spent = text::cost(time.cost_micros);
    let rate = text::price(hourly_micros);
    match time.unpriced_ms {
        0 => format!("{spent} so far, now {rate}/h"),
        unpriced_ms => {
            format!(
                "{spent} so far, now {rate}/h; {} machine-hours had no price",
                format_hours(unpriced_ms)
            )
        }
    }
}

/// The problem and the fix if no instance of the pool's provider is connected.
pub fn no_provider_problem(pool: &v1::ManagedPool) -> Option<(String, String)> {
    let provider = &pool.settings.as_ref().filter(|_| pool.instance.is_none())?.provider;
    let problem =
        format!("no instance of provider {provider} is connected, so no VM is created or deleted");
    Some((problem, "start `yard provider` for this service; see `yard service ls`".into()))
}

/// The problem and the fix if a pool currently orders no machines, because its circuit breaker is
/// open or its budget is exhausted.
pub fn pause_problem(pool_name: &str, pool: &v1::ManagedPool) -> Option<(String, String)> {
    let is_stopped = pool.waste.as_ref().is_some_and(|waste| waste.stopped);
    let is_breaker_open = is_stopped || pool.paused_for_ms.is_some();
    let breaker_finding =
        || pool_waste::circuit_breaker_finding(pool_name, pool).filter(|_| is_breaker_open);
    let Finding { problem, fix } =
        exhausted_budget_findings(pool).next().or_else(breaker_finding)?;
    Some((problem, fix))
}

fn exhausted_budget_findings(pool: &v1::ManagedPool) -> impl Iterator<Item = Finding> {
    let exhausted_budgets =
        pool.budgets.iter().filter(|pool_budget| pool_budget.level() == v1::BudgetLevel::Exhausted);
    exhausted_budgets.map(|pool_budget| {
        finding(
            budget::exhausted_message(pool_budget),
            budget::raise_limit_hint(&pool_budget.key.clone().unwrap_or_default()),
        )
    })
}

/// Every problem that prevents a pool from getting or removing machines, each with its fix.
pub fn problems_with_fixes(pool_name: &str, pool: &v1::ManagedPool) -> Vec<(String, String)> {
    let describe_backoff = |backoff: &v1::OfferingBackoff| {
        let error = backoff.error.as_ref().map(vm::describe_provider_error).unwrap_or_default();
        let problem = format!(
            "backing off from {} for {} after {}: {error}",
            vm::describe_offering(&backoff.shape, &backoff.zone)
                + if backoff.fallback { " (on demand)" } else { "" },
            text::duration(backoff.for_ms),
            text::count(backoff.failures.into(), "failed order")
        );
        let remedy = match backoff.error.as_ref().map(v1::ProviderError::kind) {
            Some(v1::ProviderErrorKind::Capacity) => "wait, or add a --zone or --shape",
            Some(v1::ProviderErrorKind::Quota) => "raise the cloud's quota, or add a --shape",
            Some(_) | None => "check the settings of the pool and the provider",
        };
        (problem, format!("{remedy}; `yard pool set {pool_name} --reset-backoff` retries now"))
    };
    let findings = exhausted_budget_findings(pool)
        .chain(pool_waste::findings(pool_name, pool))
        .chain(pool_waste::faulty_image_findings(pool_name, pool));
    let findings = findings.map(|Finding { problem, fix }| (problem, fix));
    let drained_count = count_machines(pool, |state| state == v1::MachineState::Drained);
    let drained_problem = (drained_count > 0).then(|| {
        let machines = text::count(drained_count.into(), "drained machine");
        let problem = format!("pool {pool_name} keeps and pays for {machines}");
        (problem, "undrain the node, or delete its VM with `yard machine rm MACHINE`".into())
    });
    let pool_problems =
        no_provider_problem(pool).into_iter().chain(findings).chain(drained_problem);
    pool_problems.chain(pool.backoffs.iter().map(describe_backoff)).collect()
}

fn unknown_vms_warning(provider: &str, names: &[String]) -> String {
    if names.is_empty() {
        return String::new();
    }
    let shown_names =
        sanitize_to_one_line(&names[..names.len().min(ERRORS_AND_VMS_SHOWN_MAX)].join(" "));
    let ellipsis = if names.len() > ERRORS_AND_VMS_SHOWN_MAX { " ..." } else { "" };
    format!(
        "provider {provider} has {} with this cluster's tag, for example from before a restore: \
         {shown_names}{ellipsis}\n  fix: unknown VMs are not deleted automatically; copy what \
         you need from them, and run `yard machine rm NAME --force`\n",
        text::count(names.len() as u64, "unknown VM")
    )
}

/// One failure of a machine, without its time.
pub fn describe_error(error: &v1::MachineError) -> String {
    let offering = vm::describe_offering(&error.shape, &error.zone);
    format!(
        "{} ({offering}): {}",
        error.machine,
        vm::describe_reason(error.reason, error.error.as_ref())
    )
}

fn recent_error_lines(errors: &[v1::MachineError]) -> String {
    if errors.is_empty() {
        return String::new();
    }
    let recent_errors = &errors[errors.len().saturating_sub(ERRORS_AND_VMS_SHOWN_MAX)..];
    let lines = recent_errors.iter().map(|machine_error| {
        let repetitions = if machine_error.count > 1 {
            format!(" ({} times)", machine_error.count)
        } else {
            String::new()
        };
        format!(
            "  {}  {}{repetitions}\n",
            text::timestamp(machine_error.wall_ms),
            describe_error(machine_error)
        )
    });
    let title = "recent errors (`yard machine show MACHINE` prints the boot log):\n";
    std::iter::once(title.to_string()).chain(lines).collect()
}

// Unlike `pause_problem`, this reports only a circuit breaker that is open for a limited time.
#[doc(hidden)]
pub fn circuit_breaker(pool_name: &str, pool: &v1::ManagedPool) -> Option<(String, String)> {
    pool.paused_for_ms?;
    let Finding { problem, fix } = pool_waste::circuit_breaker_finding(pool_name, pool)?;
    Some((problem, fix))
}

#[cfg(test)]
mod tests;
