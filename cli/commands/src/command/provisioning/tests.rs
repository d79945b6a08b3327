//! Tests of the flags that configure a managed pool.

use super::*;
use crate::args::{Cli, Command, PoolCommand};
use clap::Parser;
use yard_sdk::pools::changes_affecting_only_new_machines;

/// Applies the flags of `yard pool set` to a pool's settings; `current` is `None` for a new pool.
fn apply_flags(
    current: Option<&v1::Provisioning>,
    flags: &str,
) -> Result<Option<v1::Provisioning>, Failure> {
    let command_line = format!("yard pool set gpu {flags}");
    match Cli::try_parse_from(command_line.split_whitespace()).unwrap().command {
        Command::Pool(PoolCommand::Set(args)) => {
            apply_provisioning_flags("gpu", current, &args.provisioning)
        }
        other => panic!("{other:?}"),
    }
}

fn new_pool(flags: &str) -> v1::Provisioning {
    apply_flags(None, &format!("--provider cloud {flags}")).unwrap().unwrap()
}

#[test]
fn new_pool_has_default_settings() {
    let pool = new_pool("--shape a");
    assert_eq!((pool.min, pool.max, pool.idle_ms), (0, 4, 600_000));
    assert_eq!((pool.capacity(), pool.boot_timeout_ms), (v1::Capacity::Dedicated, 1_200_000));
    assert_eq!(new_pool("--shape a --min 6").max, 6);
    assert_eq!(new_pool("--shape a --initial 9").max, 9);
    assert_eq!(apply_flags(None, "--description x").unwrap(), None);
}

#[test]
fn flags_change_only_their_own_settings() {
    let old_pool =
        new_pool("--shape a,b --zone x --spot --price a=1,b=2 --create-accounts --vm-image i");
    let with_flags = |flags: &str| apply_flags(Some(&old_pool), flags).unwrap().unwrap();
    assert_eq!(with_flags("--reset-backoff"), old_pool);
    assert_eq!(with_flags("--idle 1m"), v1::Provisioning { idle_ms: 60_000, ..old_pool.clone() });
    assert_eq!(
        changes_affecting_only_new_machines(&old_pool, &with_flags("--idle 1m --max 9")),
        Vec::<&str>::new()
    );

    let updated = with_flags("--shape c,b --zone= --dedicated --no-create-accounts");
    let prices: Vec<_> = updated.shapes.iter().map(|shape| shape.price_micros).collect();
    assert_eq!(prices, [None, Some(2_000_000)]);
    let warnings = unpriced_shape_warnings("gpu", &old_pool, &updated);
    assert!(
        matches!(&warnings[..], [warning] if warning.contains("shape c has no price")),
        "{warnings:?}"
    );
    assert_eq!(
        unpriced_shape_warnings("gpu", &old_pool, &with_flags("--shape c --price 3")),
        Vec::<String>::new()
    );
    assert!(updated.zones.is_empty());
    assert_eq!(
        changes_affecting_only_new_machines(&old_pool, &updated),
        ["shape", "zone", "capacity", "account creation"]
    );
    assert_eq!(
        changes_affecting_only_new_machines(&old_pool, &with_flags("--price a=none")),
        ["price"]
    );
}

#[test]
fn max_flag_resets_the_action_for_running_jobs() {
    let old_pool = new_pool("--shape a --max 8 --running terminate");
    let running_jobs_action_with =
        |flags: &str| apply_flags(Some(&old_pool), flags).unwrap().unwrap().running();
    assert_eq!(running_jobs_action_with("--idle 1m"), v1::RunningJobs::Terminate);
    assert_eq!(running_jobs_action_with("--max 2"), v1::RunningJobs::Requeue);
}

#[test]
fn prices_parse_with_optional_currency_and_unit() {
    for text in ["3.06", "$3.06", "3.06/h", "$3.060/hr", "3.06 €/Hour", "USD 3.06", "3.06EUR/h"] {
        assert_eq!(parse_hourly_price_micros("--price", text), Ok(3_060_000), "{text}");
    }
    assert_eq!(parse_hourly_price_micros("--price", "3"), Ok(3_000_000));
    assert_eq!(parse_hourly_price_micros("--price", "0.000001"), Ok(1));
    assert_eq!(parse_hourly_price_micros("--price", "0"), Ok(0));
    for text in ["", "-1", "1e3", "3K", "3.", "3.06/month", "0.0000001", "99999999999999999999"] {
        assert!(parse_hourly_price_micros("--price", text).is_err(), "{text}");
    }
    assert!(parse_hourly_price_micros("--price", ".06").unwrap_err().fix.contains("your shell"));
    assert!(
        parse_hourly_price_micros("--price", "3,06").unwrap_err().fix.contains("decimal point")
    );
}

#[test]
fn resources_belong_to_the_named_shape() {
    let pool = new_pool("--shape a,n:1 --resources n:1:cpus=0.5,memory=2G,gpus=8,gpu_model=H100");
    assert_eq!(pool.shapes[0].resources, None);
    let resources = pool.shapes[1].resources.clone().unwrap();
    let amounts = v1::ResourceAmounts { cpu_milli: 500, memory_bytes: 2 << 30, disk_bytes: 0 };
    assert_eq!(
        (resources.amounts, resources.gpus, resources.gpu_model.as_str()),
        (Some(amounts), 8, "h100")
    );
    let cleared = apply_flags(Some(&pool), "--resources none").unwrap().unwrap();
    assert_eq!(cleared.shapes[1].resources, None);
}

#[test]
fn errors_name_the_flag_the_value_and_the_fix() {
    let old_pool = new_pool("--shape a,b --min 2 --max 4");
    for (current, flags, message, fix) in [
        (None, "--max 3", "--max applies only to managed pools", "add --provider"),
        (None, "--provider p", "needs a machine type", "add --shape"),
        (Some(&old_pool), "--min 5 --max 2", "--min 5 exceeds --max 2", "give --max 5"),
        (Some(&old_pool), "--min 5", "exceeds the pool's maximum of 4", "give --max 5"),
        (Some(&old_pool), "--max 1", "--max 1 is below the pool's minimum of 2", "add --min 1"),
        (Some(&old_pool), "--initial 5", "--initial 5 exceeds", "give --max 5"),
        (Some(&old_pool), "--boot-timeout 2d", "--boot-timeout 2d is out of range", "1s to 24h"),
        (Some(&old_pool), "--zone x,x", "--zone lists \"x\" twice", "remove one"),
        (Some(&old_pool), "--price c=1", "--price names the shape \"c\"", "a, b"),
        (Some(&old_pool), "--price 1,2", "--price \"1,2\"", "SHAPE=PRICE"),
        (Some(&old_pool), "--resources cpus=1,memory=1G", "names no shape", "a:cpus=1,memory=1G"),
        (Some(&old_pool), "--resources a:cpu=1", "unknown key \"cpu\"", "did you mean cpus"),
        (Some(&old_pool), "--resources a:cpus=1,memory=4", "the unit is missing", "memory=1TiB"),
        (Some(&old_pool), "--resources a:cpus=1", "lacks memory", "memory=1TiB"),
    ] {
        let failure = apply_flags(current, flags).unwrap_err();
        assert!(failure.message.contains(message) && failure.fix.contains(fix), "{failure:?}");
        assert_eq!(failure.exit_code, crate::failure::exit::USAGE);
    }
}
