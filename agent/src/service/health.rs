//! Reads the `[health]` section of the configuration file, and creates the channel for health check
//! requests.

use crate::driver::{HealthCheckOptions, HealthCheckRequest};
use crate::health;
use crate::limits::{
    BURN_IN_TIMEOUT_MS, DESKTOP_PROGRAMS_MAX, GPU_PROBE_TIMEOUT_MS, HEALTH_CHECK_ARGUMENTS_MAX,
    IGNORED_LINKS_MAX, NODE_ASSIGNMENTS_MAX, XID_RULES_MAX,
};
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::mpsc;
use yard_health::{XidAction, XidOverrides};
use yard_runtime::config::Section;

/// Allowed intervals between GPU probes, in milliseconds.
const PROBE_INTERVAL_RANGE_MS: std::ops::RangeInclusive<u64> = 100..=600_000;
/// Allowed timeouts of a GPU probe, in milliseconds.
const PROBE_TIMEOUT_RANGE_MS: std::ops::RangeInclusive<u64> = 100..=60_000;
/// Allowed timeouts of the burn-in test, in milliseconds.
const BURN_IN_TIMEOUT_RANGE_MS: std::ops::RangeInclusive<u64> = 100..=86_400_000;

/// The action for one XID error of the GPU driver, written as `13=restart`.
struct XidRule {
    xid: u32,
    action: XidAction,
}

impl std::str::FromStr for XidRule {
    type Err = String;

    fn from_str(text: &str) -> Result<XidRule, String> {
        let (number, action) = text.split_once('=').ok_or("missing =")?;
        let number = number.trim().parse().map_err(|_| format!("{number:?} is not a number"))?;
        Ok(XidRule { xid: number, action: action.trim().parse()? })
    }
}

/// Reads the `[health]` section.
pub(super) fn read(section: &mut Section<'_>) -> health::Options {
    let mut options = health::Options::default();
    let expected_nvml_value = "the path of libnvidia-ml.so.1";
    section
        .describe_next_key("Path of the NVML library; default: the system's library search path");
    options.nvml_path = section.optional::<PathBuf>("nvml", expected_nvml_value);
    section.describe_next_key("Interval between health checks of GPUs and network links");
    let default_interval_ms = u64::try_from(options.probe_interval.as_millis()).unwrap_or(u64::MAX);
    options.probe_interval = Duration::from_millis(section.duration_ms(
        "every_ms",
        default_interval_ms,
        PROBE_INTERVAL_RANGE_MS,
    ));
    section.describe_next_key("Timeout for NVML calls");
    let timeout_ms =
        section.duration_ms("timeout_ms", GPU_PROBE_TIMEOUT_MS, PROBE_TIMEOUT_RANGE_MS);
    options.hang_timeout = Duration::from_millis(timeout_ms);
    section.describe_next_key("Whether GPUs are checked before each job that uses them");
    options.checks_gpus_before_jobs = section.flag("before_jobs", options.checks_gpus_before_jobs);
    section.describe_next_key(
        "Custom health check to run before each job: a program and its arguments",
    );
    options.custom_check_argv =
        section.list("command", HEALTH_CHECK_ARGUMENTS_MAX, "a program and its arguments");
    section.describe_next_key("Long test of a repaired node: a program and its arguments");
    options.burn_in_argv =
        section.list("burn_in", HEALTH_CHECK_ARGUMENTS_MAX, "a program and its arguments");
    section.describe_next_key("Timeout for the burn-in test");
    let timeout_ms =
        section.duration_ms("burn_in_timeout_ms", BURN_IN_TIMEOUT_MS, BURN_IN_TIMEOUT_RANGE_MS);
    options.burn_in_timeout = Duration::from_millis(timeout_ms);
    section.describe_next_key("Network links that are not monitored; a final * matches any text");
    options.ignored_links = section.list("ignored_links", IGNORED_LINKS_MAX, "\"mlx5_0/1\"");
    section.describe_next_key("Directory from which the state of network links is read");
    options.sysfs_root = section.path("sysfs", &options.sysfs_root);
    section.describe_next_key("Overrides of the default action for each XID error");
    let rules = section.list::<XidRule>("xids", XID_RULES_MAX, "\"13=restart\"");
    section.describe_next_key("Path from which kernel messages are read");
    options.kmsg_path = section.path("kmsg", &options.kmsg_path);
    section.describe_next_key("Directory with the GPU driver's device files");
    options.dev_dir = section.path("dev_dir", &options.dev_dir);
    section.describe_next_key("Program that creates /dev/nvidia-uvm if it is missing");
    options.nvidia_modprobe = section.path("nvidia_modprobe", &options.nvidia_modprobe);
    section.describe_next_key("Whether GPU jobs wait until the NVSwitch fabric is ready");
    options.checks_fabric = section.flag("fabric", options.checks_fabric);
    section.describe_next_key("Programs of a desktop that use CUDA, and do not block a GPU");
    let default_programs = std::mem::take(&mut options.desktop_programs);
    options.desktop_programs =
        section.list_or("desktop_programs", default_programs, DESKTOP_PROGRAMS_MAX, "\"sunshine\"");
    let mut actions_by_xid = std::collections::BTreeMap::new();
    // If two rules name the same XID, the last one wins.
    actions_by_xid.extend(rules.into_iter().map(|rule| (rule.xid, rule.action)));
    options.xid_overrides = XidOverrides::new(actions_by_xid).unwrap_or_default();
    options
}

/// Creates the channel on which the driver, which runs the node's assignments, requests health
/// checks. Returns the driver's options (with the sender inside) and the receiver. The options
/// are `None` if nothing is checked before jobs. Fake GPUs are never checked before jobs.
pub(super) fn create_check_channel(
    options: &health::Options,
    has_fake_gpus: bool,
) -> (Option<HealthCheckOptions>, mpsc::Receiver<HealthCheckRequest>) {
    let (request_tx, request_rx) = mpsc::channel(NODE_ASSIGNMENTS_MAX);
    let checks_all_jobs = !options.custom_check_argv.is_empty();
    let checks_gpu_jobs = options.checks_gpus_before_jobs && !has_fake_gpus;
    let check_options = (checks_all_jobs || checks_gpu_jobs)
        .then_some(HealthCheckOptions { checks_all_jobs, queue: request_tx });
    (check_options, request_rx)
}
