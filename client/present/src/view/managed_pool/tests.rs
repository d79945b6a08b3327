//! Tests of how managed pools are shown: as text, as JSON and in listings.

use super::*;
use crate::output::Format;
use crate::view::admin::pool_listing;
use serde_json::json;

fn healthy_pool() -> v1::ManagedPool {
    let amounts = v1::ResourceAmounts { cpu_milli: 96_000, memory_bytes: 1 << 40, disk_bytes: 0 };
    let resources = v1::ShapeResources {
        amounts: Some(amounts),
        gpus: 8,
        gpu_model: "h100".into(),
        gpu_memory_bytes: 80 << 30,
    };
    let shape =
        v1::ShapeChoice { name: "big".into(), price_micros: Some(3_060_000), ..Default::default() };
    let settings = v1::Provisioning {
        provider: "cloud".into(),
        shapes: vec![shape],
        capacity: v1::Capacity::Spot.into(),
        max: 32,
        idle_ms: 600_000,
        boot_timeout_ms: 1_200_000,
        ..v1::Provisioning::default()
    };
    let machine_count =
        |state: v1::MachineState, count| v1::MachineCount { state: state.into(), count };
    let instance = v1::ProviderInstance {
        host: "head".into(),
        version: "0.4.0".into(),
        driver: "command".into(),
        since_wall_ms: 0,
    };
    let time = v1::MachineTime {
        total_ms: 10 * HOUR_MS,
        busy_ms: 8 * HOUR_MS,
        boot_ms: HOUR_MS / 2,
        unpriced_ms: 0,
        cost_micros: 30_600_000,
    };
    v1::ManagedPool {
        settings: Some(settings),
        machines: vec![
            machine_count(v1::MachineState::Booting, 1),
            machine_count(v1::MachineState::Busy, 2),
        ],
        target: Some(3),
        shapes: vec![v1::ShapeStatus { described: Some(resources), ..Default::default() }],
        instance: Some(instance),
        time: Some(time),
        hourly_micros: 9_180_000,
        ..v1::ManagedPool::default()
    }
}

#[test]
fn a_healthy_pool_shows_its_size_usage_and_cost() {
    let expected = "\
provider      cloud (driver command, version 0.4.0, on head since 1970-01-01T00:00:00Z)
shape         big: 96 CPUs, 1TiB memory, 8 h100 GPUs with 80GiB each; 3.06/h
capacity      spot
boot timeout  20m
size          autoscaling from 0 to 32 machines; idle machines are removed after 10m
target        3
machines      1 booting, 2 busy
usage         10.00 machine-hours: 80% busy, 15% idle, 5% booting
cost          30.60 so far, now 9.18/h
";
    assert_eq!(describe("gpu", &healthy_pool()), expected);
    let value = crate::json::to_value(crate::json::ManagedPool::from(&healthy_pool()));
    assert_eq!(value["machines"]["busy"], json!(2));
    assert_eq!(value["machines"]["idle"], json!(0));
    assert_eq!(value["time"]["idle_ms"], 3 * HOUR_MS / 2);
}

#[test]
fn every_problem_is_shown_with_its_fix() {
    let kind = v1::ProviderErrorKind::Capacity.into();
    let error = Some(v1::ProviderError { kind, message: "sold\nout\x1b".into() });
    let shape = "big".to_string();
    let zone = "b".to_string();
    let unsaved = v1::UnsavedData { bytes: 2 << 30, job_ids: vec![8], why: "too large".into() };
    let reason = v1::MachineReason::SetupFailed.into();
    let pool = v1::ManagedPool {
        instance: None,
        failures: 3,
        paused_for_ms: Some(300_000),
        backoffs: vec![v1::OfferingBackoff {
            fallback: false,
            shape,
            zone,
            error,
            failures: 1,
            for_ms: 30_000,
        }],
        errors: vec![v1::MachineError { machine: "gpu-1".into(), reason, ..Default::default() }],
        stuck: vec![v1::Machine {
            name: "gpu-2".into(),
            unsaved: Some(unsaved),
            ..v1::Machine::default()
        }],
        unknown_vms: vec!["gpu-3".into()],
        ..healthy_pool()
    };
    let text = describe("gpu", &pool);
    for part in [
        "no instance of provider cloud is connected",
        "so no VM is ordered for 5m: 3 machines failed in a row",
        "`yard machine show gpu-1` prints, then run `yard pool set gpu --reset-backoff`",
        "big in zone b for 30s after 1 failed order: sold out\u{fffd} (no capacity)",
        "gpu-2 is kept, because it has the only copy of 2GiB of outputs and logs of job 8",
        "`yard machine rm gpu-2 --force`",
        "has 1 unknown VM with this cluster's tag",
        "the setup script failed or timed out",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn cost_reports_the_time_that_had_no_price() {
    let hourly_micros = 0;
    let unpriced =
        v1::MachineTime { total_ms: HOUR_MS, unpriced_ms: HOUR_MS, ..Default::default() };
    assert_eq!(describe_cost(&unpriced, hourly_micros), "");
    let partly_priced =
        v1::MachineTime { unpriced_ms: HOUR_MS / 2, cost_micros: 1_005_000, ..unpriced };
    assert_eq!(
        describe_cost(&partly_priced, hourly_micros),
        "1.01 so far, now 0.00/h; 0.50 machine-hours had no price"
    );
}

#[test]
fn pool_listing_gains_columns_only_if_a_pool_is_managed() {
    let unmanaged_pool = v1::Pool { name: "default".into(), ..v1::Pool::default() };
    let base_header = "name,nodes,cpus,mem,gpus,lease,setup,image,description";
    let csv = pool_listing(std::slice::from_ref(&unmanaged_pool)).render(Format::Csv);
    assert_eq!(csv.lines().next(), Some(base_header));
    let managed_pool = v1::Pool { managed: Some(healthy_pool()), ..Default::default() };
    let csv = pool_listing(&[unmanaged_pool, managed_pool]).render(Format::Csv);
    assert!(csv.starts_with(&format!("{base_header},provider,min,max,machines\n")), "{csv}");
    assert!(csv.ends_with(",cloud,0,32,\"1 booting, 2 busy\"\n"), "{csv}");
}
