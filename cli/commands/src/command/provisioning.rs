//! Applies the flags of a managed pool to its settings. Pure: no call is made here.

use super::money;
use crate::args::{ProvisioningArgs, RunningJobs};
use crate::failure::Failure;
use std::ops::RangeInclusive;
use yard_common::gpu::model_name;
use yard_common::spec::nearest;
use yard_common::{Bytes, Cpus};
use yard_present::text::quoted;
use yard_proto::v1;

/// The maximum size of a new pool, unless `--min` or `--initial` is larger.
const MAX_DEFAULT: u32 = 4;
/// The idle time of a new pool.
const IDLE_MS_DEFAULT: u64 = 10 * 60_000;
/// The boot timeout of a new pool: five minutes to boot, and the setup script's default time limit.
const BOOT_TIMEOUT_MS_DEFAULT: u64 = 20 * 60_000;
/// The boot timeouts that coordinators accept: one second to one day.
const BOOT_TIMEOUTS_MS: RangeInclusive<u64> = 1_000..=24 * 3_600_000;
/// The keys of `--resources`.
const RESOURCE_KEYS: [&str; 6] = ["cpus", "memory", "disk", "gpus", "gpu-model", "gpu-memory"];

/// The settings of `pool` with the named flags applied; none if no flag of managed pools is named.
/// `present` is none for a pool that has no provider yet.
pub(super) fn changed(
    pool: &str,
    present: Option<&v1::Provisioning>,
    args: &ProvisioningArgs,
) -> Result<Option<v1::Provisioning>, Failure> {
    let Some(flag) = first_flag(args) else { return Ok(None) };
    let present = match present {
        Some(present) => present.clone(),
        None => defaults(pool, flag, args)?,
    };
    let capacity = [
        (args.spot, v1::Capacity::Spot),
        (args.reserved, v1::Capacity::Reserved),
        (args.dedicated, v1::Capacity::Dedicated),
    ];
    let capacity = capacity.into_iter().find(|(is_named, _)| *is_named);
    // An earlier `--running terminate` must not cancel jobs when the maximum is lowered later.
    let running = args.max.map(|_| running(args.running.unwrap_or(RunningJobs::Requeue)));
    let zones = args.zone.as_deref().map(|zones| names("--zone", zones)).transpose()?;
    let settings = v1::Provisioning {
        provider: args.provider.clone().unwrap_or(present.provider),
        shapes: shapes(present.shapes, args)?,
        zones: zones.unwrap_or(present.zones),
        capacity: capacity.map_or(present.capacity, |(_, capacity)| capacity.into()),
        min: args.min.unwrap_or(present.min),
        max: args.max.unwrap_or(present.max),
        running: running.map_or(present.running, Into::into),
        idle_ms: args.idle.map_or(present.idle_ms, |idle| idle.ms()),
        boot_timeout_ms: args.boot_timeout.map_or(present.boot_timeout_ms, |time| time.ms()),
        vm_image: args.vm_image.clone().unwrap_or(present.vm_image),
        create_accounts: args.create_accounts
            || (present.create_accounts && !args.no_create_accounts),
        on_demand_fallback: args.on_demand_fallback
            || (present.on_demand_fallback && !args.no_on_demand_fallback),
        keep_limit: args.keep_at_most.map_or(present.keep_limit, |limit| {
            Some(v1::KeepLimit { for_ms: limit.0.map(|duration| duration.ms()) })
        }),
    };
    if args.on_demand_fallback && settings.capacity() == v1::Capacity::Dedicated {
        let message = format!("--on-demand-fallback has no effect: pool {pool} uses on-demand VMs");
        return Err(Failure::usage(message, "add --spot or --reserved"));
    }
    let is_priced = args.fallback_price.iter().flat_map(|it| prices(it)).any(|it| it.1 != "none");
    if is_priced && !settings.on_demand_fallback {
        let message = format!("--fallback-price has no effect: pool {pool} has no fallback");
        return Err(Failure::usage(message, "add --on-demand-fallback"));
    }
    check_sizes(&settings, args)?;
    if let Some(time) = args.boot_timeout.filter(|time| !BOOT_TIMEOUTS_MS.contains(&time.ms())) {
        let message = format!("--boot-timeout {time} is out of range");
        return Err(Failure::usage(message, "give a time from 1s to 24h"));
    }
    Ok(Some(settings))
}

/// The value of `--running` in the API.
pub(super) fn running(action: RunningJobs) -> v1::RunningJobs {
    match action {
        RunningJobs::Requeue => v1::RunningJobs::Requeue,
        RunningJobs::Wait => v1::RunningJobs::Wait,
        RunningJobs::Terminate => v1::RunningJobs::Terminate,
    }
}

/// The flags whose change leaves existing machines as they are.
pub(super) fn for_new_machines(
    old: &v1::Provisioning,
    new: &v1::Provisioning,
) -> Vec<&'static str> {
    let is_repriced = |shape: &v1::ShapeChoice| {
        old.shapes.iter().any(|it| it.name == shape.name && it.price_micros != shape.price_micros)
    };
    let same_shapes = old.shapes.iter().map(|it| &it.name).eq(new.shapes.iter().map(|it| &it.name));
    let changes = [
        (!same_shapes, "shape"),
        (old.zones != new.zones, "zone"),
        (old.capacity != new.capacity, "capacity"),
        (new.shapes.iter().any(is_repriced), "price"),
        (old.vm_image != new.vm_image, "VM image"),
        (old.create_accounts != new.create_accounts, "account creation"),
    ];
    changes.into_iter().filter(|(is_changed, _)| *is_changed).map(|(_, name)| name).collect()
}

/// Warnings about new shapes that have no price, in a pool that had prices.
pub(super) fn unpriced(pool: &str, old: &v1::Provisioning, new: &v1::Provisioning) -> Vec<String> {
    let had_prices = old.shapes.iter().any(|shape| shape.price_micros.is_some());
    let added = new.shapes.iter().filter(|it| old.shapes.iter().all(|old| old.name != it.name));
    let warning = |shape: &v1::ShapeChoice| {
        format!(
            "warning: shape {} has no price, so its machines are missing from the cost\n  fix: \
             yard pool set {pool} --price {}",
            shape.name,
            quoted(&format!("{}=PRICE", shape.name))
        )
    };
    added.filter(|shape| had_prices && shape.price_micros.is_none()).map(warning).collect()
}

/// The first flag of managed pools that is named.
fn first_flag(args: &ProvisioningArgs) -> Option<&'static str> {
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
    flags.into_iter().find(|(is_named, _)| *is_named).map(|(_, flag)| flag)
}

/// The settings of a pool that gets its first provider. `flag` is one of the named flags.
fn defaults(pool: &str, flag: &str, args: &ProvisioningArgs) -> Result<v1::Provisioning, Failure> {
    if args.provider.is_none() {
        return Err(Failure::usage(
            format!("{flag} applies only to managed pools, and pool {pool} has no provider"),
            "add --provider NAME and --shape SHAPE; `yard service ls` lists the providers",
        ));
    }
    Ok(v1::Provisioning {
        capacity: v1::Capacity::Dedicated.into(),
        max: MAX_DEFAULT.max(args.min.max(args.initial).unwrap_or(0)),
        running: v1::RunningJobs::Requeue.into(),
        idle_ms: IDLE_MS_DEFAULT,
        boot_timeout_ms: BOOT_TIMEOUT_MS_DEFAULT,
        ..v1::Provisioning::default()
    })
}

fn check_sizes(settings: &v1::Provisioning, args: &ProvisioningArgs) -> Result<(), Failure> {
    let min = settings.min;
    let max = settings.max;
    let most = match args.max {
        Some(_) => format!("--max {max}"),
        None => format!("the pool's maximum of {max}"),
    };
    if min > max && args.min.is_none() {
        let message = format!("{most} is below the pool's minimum of {min}");
        return Err(Failure::usage(message, format!("add --min {max} or less")));
    }
    for (flag, count) in [("--min", min), ("--initial", args.initial.unwrap_or(0))] {
        if count > max {
            let fix = format!("give --max {count} or more, or lower {flag}");
            return Err(Failure::usage(format!("{flag} {count} exceeds {most}"), fix));
        }
    }
    Ok(())
}

/// The entries of a list such as `a, b,`, each of which may occur once.
fn names(flag: &str, list: &[String]) -> Result<Vec<String>, Failure> {
    let mut names: Vec<String> = Vec::new();
    for name in list.iter().map(|name| name.trim()).filter(|name| !name.is_empty()) {
        if names.iter().any(|earlier| earlier == name) {
            return Err(Failure::usage(format!("{flag} lists {name:?} twice"), "remove one"));
        }
        names.push(name.into());
    }
    Ok(names)
}

/// The shapes with `--shape`, `--price` and `--resources` applied. A shape that stays in the list
/// keeps its price and resources.
fn shapes(
    present: Vec<v1::ShapeChoice>,
    args: &ProvisioningArgs,
) -> Result<Vec<v1::ShapeChoice>, Failure> {
    let choice = |name: String| {
        let kept = present.iter().find(|shape| shape.name == name).cloned();
        kept.unwrap_or(v1::ShapeChoice { name, ..v1::ShapeChoice::default() })
    };
    let mut shapes: Vec<v1::ShapeChoice> = match &args.shape {
        Some(list) => names("--shape", list)?.into_iter().map(choice).collect(),
        None => present.clone(),
    };
    if shapes.is_empty() {
        return Err(Failure::usage(
            "a managed pool needs a machine type",
            "add --shape with the provider's name for one, such as 2cpu-4gb for `local` and `qemu`",
        ));
    }
    for text in &args.price {
        for (shape, amount) in prices(text) {
            let price = (amount != "none").then(|| price(amount)).transpose()?;
            select(&mut shapes, "--price", shape)?.for_each(|shape| shape.price_micros = price);
        }
    }
    for (shape, amount) in args.fallback_price.iter().flat_map(|text| prices(text)) {
        let price = (amount != "none").then(|| price(amount)).transpose()?;
        select(&mut shapes, "--fallback-price", shape)?
            .for_each(|it| it.fallback_price_micros = price);
    }
    for text in &args.resources {
        // A shape's name may contain a colon, and a key cannot.
        let colon = text[..text.find('=').unwrap_or(text.len())].rfind(':');
        let (shape, list) =
            colon.map_or((None, &text[..]), |at| (Some(&text[..at]), &text[at + 1..]));
        let given = (list != "none").then(|| resources(list)).transpose()?;
        if given.is_some() && shape.is_none() && shapes.len() > 1 {
            let message = format!("--resources {text:?} names no shape, and the pool has several");
            let example = quoted(&format!("{}:{text}", shapes[0].name));
            return Err(Failure::usage(message, format!("write --resources {example}")));
        }
        select(&mut shapes, "--resources", shape)?.for_each(|it| it.resources.clone_from(&given));
    }
    Ok(shapes)
}

/// The shape with this name, or all shapes without a name.
fn select<'a>(
    shapes: &'a mut [v1::ShapeChoice],
    flag: &str,
    name: Option<&'a str>,
) -> Result<impl Iterator<Item = &'a mut v1::ShapeChoice> + use<'a>, Failure> {
    if let Some(name) = name.filter(|name| shapes.iter().all(|shape| shape.name != *name)) {
        let known: Vec<&str> = shapes.iter().map(|shape| shape.name.as_str()).collect();
        let message = format!("{flag} names the shape {name:?}, which the pool does not have");
        return Err(Failure::usage(message, format!("use one of {}", known.join(", "))));
    }
    Ok(shapes.iter_mut().filter(move |shape| name.is_none_or(|name| shape.name == name)))
}

/// Splits `a=1,b=2` into shapes and amounts. Any other text is one amount for all shapes.
fn prices(text: &str) -> Vec<(Option<&str>, &str)> {
    let named = text.split(',').map(|part| part.rsplit_once('='));
    let named = named.map(|pair| pair.map(|(shape, amount)| (Some(shape.trim()), amount.trim())));
    named.collect::<Option<_>>().unwrap_or_else(|| vec![(None, text.trim())])
}

/// Parses an hourly price such as `3.06`, `$3.06` or `3.06 EUR/h` into millionths.
fn price(text: &str) -> Result<u64, Failure> {
    let invalid = |why: &str, fix: &str| Failure::usage(format!("--price {text:?}: {why}"), fix);
    let (amount, period) = text.split_once('/').unwrap_or((text, "h"));
    if !["h", "hr", "hour"].contains(&period.trim().to_lowercase().as_str()) {
        return Err(invalid("not a price per hour", "give the price of one machine-hour"));
    }
    money::micros(amount).map_err(|error| match error {
        money::Error::Comma => invalid(
            "not a price",
            "write one price with a decimal point, such as 3.06, or SHAPE=PRICE for each shape",
        ),
        // An unquoted `$3.06` arrives as `.06`, and `$0.50` as `bash.50`.
        money::Error::Malformed => invalid(
            "not a price",
            "write a price such as 3.06 or 0.50; omit the $, which your shell expands",
        ),
        money::Error::TooPrecise => invalid("more than six decimal places", "round the price"),
        money::Error::TooLarge => invalid("too large", "give the price of one machine-hour"),
    })
}

/// Parses `cpus=8,memory=64GiB,gpus=1`.
fn resources(list: &str) -> Result<v1::ShapeResources, Failure> {
    let example = "write for example cpus=96,memory=1TiB,gpus=8,gpu-model=h100";
    let mut found = v1::ShapeResources::default();
    let mut amounts = v1::ResourceAmounts::default();
    for entry in list.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let invalid = |why: &dyn std::fmt::Display| {
            Failure::usage(format!("--resources {entry:?}: {why}"), example)
        };
        let (key, value) = entry.split_once('=').ok_or_else(|| invalid(&"missing ="))?;
        let value = value.trim();
        let bytes = || value.parse::<Bytes>().map(|bytes| bytes.0).map_err(|why| invalid(&why));
        match key.trim().replace('_', "-").as_str() {
            "cpus" => {
                amounts.cpu_milli = value.parse::<Cpus>().map_err(|why| invalid(&why))?.0.into();
            }
            "memory" => amounts.memory_bytes = bytes()?,
            "disk" => amounts.disk_bytes = bytes()?,
            "gpus" => found.gpus = value.parse::<u16>().map_err(|why| invalid(&why))?.into(),
            "gpu-model" => found.gpu_model = model_name(value),
            "gpu-memory" => found.gpu_memory_bytes = bytes()?,
            other => {
                let fix = match nearest(other, RESOURCE_KEYS.into_iter()) {
                    Some(key) => format!("did you mean {key}?"),
                    None => format!("use {}", RESOURCE_KEYS.join(", ")),
                };
                return Err(Failure::usage(format!("--resources: unknown key {other:?}"), fix));
            }
        }
    }
    let describes_gpus = !found.gpu_model.is_empty() || found.gpu_memory_bytes > 0;
    let missing = [
        (amounts.cpu_milli == 0, "cpus"),
        (amounts.memory_bytes == 0, "memory"),
        (found.gpus == 0 && describes_gpus, "gpus"),
        (found.gpus > 0 && found.gpu_model.is_empty(), "gpu-model"),
    ];
    match missing.into_iter().find(|(is_missing, _)| *is_missing) {
        Some((_, key)) => Err(Failure::usage(format!("--resources {list:?} lacks {key}"), example)),
        None => Ok(v1::ShapeResources { amounts: Some(amounts), ..found }),
    }
}

#[cfg(test)]
mod tests;
