//! Applies the flags of a managed pool to its settings. These are pure functions that send no
//! requests.

use crate::args::{MachineRetentionLimit, ProvisioningArgs, RunningJobsAction};
use crate::failure::Failure;
use yard_common::gpu::model_name;
use yard_common::spec::closest_match;
use yard_common::{Bytes, Cpus};
use yard_present::text::shell_quote;
use yard_proto::v1;
use yard_sdk::money::{self, split_prices};
use yard_sdk::pools::{BOOT_TIMEOUT_MS_RANGE, default_provisioning};

/// The keys of `--resources`.
const RESOURCE_KEYS: [&str; 6] = ["cpus", "memory", "disk", "gpus", "gpu-model", "gpu-memory"];

/// Returns the settings of `pool` with the given flags applied, or `None` if no flag for managed
/// pools is given. `current` is `None` for a pool that has no provider yet.
pub(super) fn apply_provisioning_flags(
    pool: &str,
    current: Option<&v1::Provisioning>,
    args: &ProvisioningArgs,
) -> Result<Option<v1::Provisioning>, Failure> {
    let Some(given_flag) = first_given_flag(args) else { return Ok(None) };
    let current = match current {
        Some(current) => current.clone(),
        None => default_settings(pool, given_flag, args)?,
    };
    let capacity_flags = [
        (args.spot, v1::Capacity::Spot),
        (args.reserved, v1::Capacity::Reserved),
        // "Dedicated" is the API's name for on-demand VMs.
        (args.dedicated, v1::Capacity::Dedicated),
    ];
    let capacity = capacity_flags.into_iter().find(|(is_given, _)| *is_given);
    // `--max` always resets the action for running jobs, so that an earlier `--running terminate`
    // does not cancel jobs when the maximum is lowered later.
    let running_jobs_action =
        args.max.map(|_| running_jobs_to_proto(args.running.unwrap_or(RunningJobsAction::Requeue)));
    let zones =
        args.zone.as_deref().map(|zones| parse_unique_names("--zone", zones)).transpose()?;
    let settings = v1::Provisioning {
        provider: args.provider.clone().unwrap_or(current.provider),
        shapes: apply_shape_flags(current.shapes, args)?,
        zones: zones.unwrap_or(current.zones),
        capacity: capacity.map_or(current.capacity, |(_, capacity)| capacity.into()),
        min: args.min.unwrap_or(current.min),
        max: args.max.unwrap_or(current.max),
        running: running_jobs_action.map_or(current.running, Into::into),
        idle_ms: args.idle.map_or(current.idle_ms, |idle| idle.ms()),
        boot_timeout_ms: args.boot_timeout.map_or(current.boot_timeout_ms, |timeout| timeout.ms()),
        vm_image: args.vm_image.clone().unwrap_or(current.vm_image),
        create_accounts: args.create_accounts
            || (current.create_accounts && !args.no_create_accounts),
        on_demand_fallback: args.on_demand_fallback
            || (current.on_demand_fallback && !args.no_on_demand_fallback),
        // How long an unneeded machine is kept while it holds the only copy of some data.
        keep_limit: args.keep_at_most.map_or(current.keep_limit, |MachineRetentionLimit(limit)| {
            Some(v1::KeepLimit { for_ms: limit.map(|duration| duration.ms()) })
        }),
    };
    if args.on_demand_fallback && settings.capacity() == v1::Capacity::Dedicated {
        let message = format!("--on-demand-fallback has no effect: pool {pool} uses on-demand VMs");
        return Err(Failure::usage(message, "add --spot or --reserved"));
    }
    let has_fallback_price = args
        .fallback_price
        .iter()
        .flat_map(|text| split_prices(text))
        .any(|(_, amount)| amount != "none");
    if has_fallback_price && !settings.on_demand_fallback {
        let message = format!("--fallback-price has no effect: pool {pool} has no fallback");
        return Err(Failure::usage(message, "add --on-demand-fallback"));
    }
    check_machine_counts(&settings, args)?;
    if let Some(timeout) =
        args.boot_timeout.filter(|timeout| !BOOT_TIMEOUT_MS_RANGE.contains(&timeout.ms()))
    {
        let message = format!("--boot-timeout {timeout} is out of range");
        return Err(Failure::usage(message, "give a time from 1s to 24h"));
    }
    Ok(Some(settings))
}

/// Converts the value of `--running` to its API type.
pub(super) fn running_jobs_to_proto(action: RunningJobsAction) -> v1::RunningJobs {
    match action {
        RunningJobsAction::Requeue => v1::RunningJobs::Requeue,
        RunningJobsAction::Wait => v1::RunningJobs::Wait,
        RunningJobsAction::Terminate => v1::RunningJobs::Terminate,
    }
}

/// Returns a warning for each added shape without a price, if the pool had prices before.
pub(super) fn unpriced_shape_warnings(
    pool: &str,
    old: &v1::Provisioning,
    new: &v1::Provisioning,
) -> Vec<String> {
    let had_prices = old.shapes.iter().any(|shape| shape.price_micros.is_some());
    let is_added =
        |shape: &&v1::ShapeChoice| old.shapes.iter().all(|old_shape| old_shape.name != shape.name);
    let added_shapes = new.shapes.iter().filter(is_added);
    let to_warning = |shape: &v1::ShapeChoice| {
        format!(
            "warning: shape {} has no price, so its machines are missing from the cost\n  fix: \
             yard pool set {pool} --price {}",
            shape.name,
            shell_quote(&format!("{}=PRICE", shape.name))
        )
    };
    added_shapes
        .filter(|shape| had_prices && shape.price_micros.is_none())
        .map(to_warning)
        .collect()
}

/// Returns the first flag for managed pools that is given, if any.
fn first_given_flag(args: &ProvisioningArgs) -> Option<&'static str> {
    let flags = [
        (args.provider.is_some(), "--provider"),
        (args.shape.is_some(), "--shape"),
        (args.zone.is_some(), "--zone"),
        (args.min.is_some(), "--min"),
        (args.max.is_some(), "--max"),
        (args.initial.is_some(), "--initial"),
        (args.idle.is_some(), "--idle"),
        (args.boot_timeout.is_some(), "--boot-timeout"),
        (args.spot, "--spot"),
        (args.reserved, "--reserved"),
        (args.dedicated, "--dedicated"),
        (args.on_demand_fallback, "--on-demand-fallback"),
        (args.no_on_demand_fallback, "--no-on-demand-fallback"),
        (!args.fallback_price.is_empty(), "--fallback-price"),
        (!args.price.is_empty(), "--price"),
        (!args.resources.is_empty(), "--resources"),
        (args.vm_image.is_some(), "--vm-image"),
        (args.create_accounts, "--create-accounts"),
        (args.no_create_accounts, "--no-create-accounts"),
        (args.keep_at_most.is_some(), "--keep-at-most"),
        (args.reset_backoff, "--reset-backoff"),
    ];
    flags.into_iter().find(|(is_given, _)| *is_given).map(|(_, flag)| flag)
}

/// Returns the default settings of a pool that gets its first provider. The error for a missing
/// `--provider` names `given_flag`.
fn default_settings(
    pool: &str,
    given_flag: &str,
    args: &ProvisioningArgs,
) -> Result<v1::Provisioning, Failure> {
    if args.provider.is_none() {
        return Err(Failure::usage(
            format!("{given_flag} applies only to managed pools, and pool {pool} has no provider"),
            "add --provider NAME and --shape SHAPE; `yard service ls` lists the providers",
        ));
    }
    let required_machine_count = args.min.max(args.initial).unwrap_or(0);
    Ok(default_provisioning(required_machine_count))
}

fn check_machine_counts(
    settings: &v1::Provisioning,
    args: &ProvisioningArgs,
) -> Result<(), Failure> {
    let min = settings.min;
    let max = settings.max;
    let max_description = match args.max {
        Some(_) => format!("--max {max}"),
        None => format!("the pool's maximum of {max}"),
    };
    if min > max && args.min.is_none() {
        let message = format!("{max_description} is below the pool's minimum of {min}");
        return Err(Failure::usage(message, format!("add --min {max} or less")));
    }
    for (flag, count) in [("--min", min), ("--initial", args.initial.unwrap_or(0))] {
        if count > max {
            let fix = format!("give --max {count} or more, or lower {flag}");
            return Err(Failure::usage(format!("{flag} {count} exceeds {max_description}"), fix));
        }
    }
    Ok(())
}

/// Returns the trimmed, nonempty entries of a list such as `a, b,`. Rejects duplicates.
fn parse_unique_names(flag: &str, list: &[String]) -> Result<Vec<String>, Failure> {
    let mut names: Vec<String> = Vec::new();
    for name in list.iter().map(|name| name.trim()).filter(|name| !name.is_empty()) {
        if names.iter().any(|earlier| earlier == name) {
            return Err(Failure::usage(format!("{flag} lists {name:?} twice"), "remove one"));
        }
        names.push(name.into());
    }
    Ok(names)
}

/// Returns the `current` shapes with `--shape`, `--price`, `--fallback-price` and `--resources`
/// applied. A shape that stays in the list keeps its price and resources.
fn apply_shape_flags(
    current: Vec<v1::ShapeChoice>,
    args: &ProvisioningArgs,
) -> Result<Vec<v1::ShapeChoice>, Failure> {
    let current_or_new_shape = |name: String| {
        let existing = current.iter().find(|shape| shape.name == name).cloned();
        existing.unwrap_or(v1::ShapeChoice { name, ..v1::ShapeChoice::default() })
    };
    let mut shapes: Vec<v1::ShapeChoice> = match &args.shape {
        Some(list) => {
            parse_unique_names("--shape", list)?.into_iter().map(current_or_new_shape).collect()
        }
        None => current.clone(),
    };
    if shapes.is_empty() {
        return Err(Failure::usage(
            "a managed pool needs a machine type",
            "add --shape with the provider's name for one, such as 2cpu-4gb for `local` and `qemu`",
        ));
    }
    for text in &args.price {
        for (shape_name, amount) in split_prices(text) {
            let price_micros = (amount != "none")
                .then(|| parse_hourly_price_micros("--price", amount))
                .transpose()?;
            select_shapes(&mut shapes, "--price", shape_name)?
                .for_each(|shape| shape.price_micros = price_micros);
        }
    }
    for (shape_name, amount) in args.fallback_price.iter().flat_map(|text| split_prices(text)) {
        let price_micros = (amount != "none")
            .then(|| parse_hourly_price_micros("--fallback-price", amount))
            .transpose()?;
        select_shapes(&mut shapes, "--fallback-price", shape_name)?
            .for_each(|shape| shape.fallback_price_micros = price_micros);
    }
    for text in &args.resources {
        // Split at the last colon before the first `=`: a shape's name may contain a colon, but a
        // key cannot.
        let colon_index = text[..text.find('=').unwrap_or(text.len())].rfind(':');
        let (shape_name, resource_list) = match colon_index {
            Some(index) => (Some(&text[..index]), &text[index + 1..]),
            None => (None, text.as_str()),
        };
        let shape_resources =
            (resource_list != "none").then(|| parse_resources(resource_list)).transpose()?;
        if shape_resources.is_some() && shape_name.is_none() && shapes.len() > 1 {
            let message = format!("--resources {text:?} names no shape, and the pool has several");
            let example = shell_quote(&format!("{}:{text}", shapes[0].name));
            return Err(Failure::usage(message, format!("write --resources {example}")));
        }
        select_shapes(&mut shapes, "--resources", shape_name)?
            .for_each(|shape| shape.resources.clone_from(&shape_resources));
    }
    Ok(shapes)
}

/// Returns the shape with this name, or all shapes if `name` is `None`.
fn select_shapes<'a>(
    shapes: &'a mut [v1::ShapeChoice],
    flag: &str,
    name: Option<&'a str>,
) -> Result<impl Iterator<Item = &'a mut v1::ShapeChoice> + use<'a>, Failure> {
    if let Some(name) = name.filter(|name| shapes.iter().all(|shape| shape.name != *name)) {
        let shape_names: Vec<&str> = shapes.iter().map(|shape| shape.name.as_str()).collect();
        let message = format!("{flag} names the shape {name:?}, which the pool does not have");
        return Err(Failure::usage(message, format!("use one of {}", shape_names.join(", "))));
    }
    Ok(shapes.iter_mut().filter(move |shape| name.is_none_or(|name| shape.name == name)))
}

/// Parses an hourly price such as `3.06`, `$3.06` or `3.06 EUR/h` into millionths.
fn parse_hourly_price_micros(flag: &str, text: &str) -> Result<u64, Failure> {
    let invalid_price =
        |reason: &str, fix: &str| Failure::usage(format!("{flag} {text:?}: {reason}"), fix);
    let amount = money::hourly_amount(text).ok_or_else(|| {
        invalid_price("not a price per hour", "give the price of one machine-hour")
    })?;
    money::parse_micros(amount).map_err(|error| match error {
        money::ParseAmountError::Comma => invalid_price(
            "not a price",
            "write one price with a decimal point, such as 3.06, or SHAPE=PRICE for each shape",
        ),
        // The shell expands an unquoted `$3.06` to `.06`, and `$0.50` to `bash.50`.
        money::ParseAmountError::Malformed => invalid_price(
            "not a price",
            "write a price such as 3.06 or 0.50; omit the $, which your shell expands",
        ),
        money::ParseAmountError::TooPrecise => {
            invalid_price("more than six decimal places", "round the price")
        }
        money::ParseAmountError::TooLarge => {
            invalid_price("too large", "give the price of one machine-hour")
        }
    })
}

/// Parses `cpus=8,memory=64GiB,gpus=1`.
fn parse_resources(list: &str) -> Result<v1::ShapeResources, Failure> {
    let example = "write for example cpus=96,memory=1TiB,gpus=8,gpu-model=h100";
    let mut resources = v1::ShapeResources::default();
    let mut amounts = v1::ResourceAmounts::default();
    for entry in list.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let invalid_entry = |reason: &dyn std::fmt::Display| {
            Failure::usage(format!("--resources {entry:?}: {reason}"), example)
        };
        let (key, value) = entry.split_once('=').ok_or_else(|| invalid_entry(&"missing ="))?;
        let value = value.trim();
        let parse_bytes = || {
            value
                .parse::<Bytes>()
                .map(|Bytes(bytes)| bytes)
                .map_err(|reason| invalid_entry(&reason))
        };
        match key.trim().replace('_', "-").as_str() {
            "cpus" => {
                let Cpus(cpu_milli) =
                    value.parse::<Cpus>().map_err(|reason| invalid_entry(&reason))?;
                amounts.cpu_milli = cpu_milli.into();
            }
            "memory" => amounts.memory_bytes = parse_bytes()?,
            "disk" => amounts.disk_bytes = parse_bytes()?,
            "gpus" => {
                resources.gpus =
                    value.parse::<u16>().map_err(|reason| invalid_entry(&reason))?.into()
            }
            "gpu-model" => resources.gpu_model = model_name(value),
            "gpu-memory" => resources.gpu_memory_bytes = parse_bytes()?,
            unknown_key => {
                let fix = match closest_match(unknown_key, RESOURCE_KEYS.into_iter()) {
                    Some(key) => format!("did you mean {key}?"),
                    None => format!("use {}", RESOURCE_KEYS.join(", ")),
                };
                return Err(Failure::usage(
                    format!("--resources: unknown key {unknown_key:?}"),
                    fix,
                ));
            }
        }
    }
    let describes_gpus = !resources.gpu_model.is_empty() || resources.gpu_memory_bytes > 0;
    let missing_key_checks = [
        (amounts.cpu_milli == 0, "cpus"),
        (amounts.memory_bytes == 0, "memory"),
        (resources.gpus == 0 && describes_gpus, "gpus"),
        (resources.gpus > 0 && resources.gpu_model.is_empty(), "gpu-model"),
    ];
    match missing_key_checks.into_iter().find(|(is_missing, _)| *is_missing) {
        Some((_, key)) => Err(Failure::usage(format!("--resources {list:?} lacks {key}"), example)),
        None => Ok(v1::ShapeResources { amounts: Some(amounts), ..resources }),
    }
}

#[cfg(test)]
mod tests;
