//! The executable that tests use in place of `yard`. It runs as the shim or any other sub-program
//! of the agent, and as an agent that tests can kill.
//!
//! With the arguments `agent DATA_DIR CGROUP_NAME`, it runs as an agent: it reads one command per
//! line from standard input (`desired`, `lease` or `acknowledged`), and prints each report as a
//! line of hex-encoded CBOR.
#![forbid(unsafe_code)]

use std::io::{BufRead, Write};
use std::process::ExitCode;
use yard_agent::driver::{Driver, DriverOptions};
use yard_agent_base::cgroup::{CgroupSupport, GpuDeviceFiles};
use yard_agent_shim::launch::AssignmentDetails;
use yard_common::id::{LeaseId, Sequence};
use yard_core::agent::{AssignmentId, DesiredSet, Fence, LeaseDeadlines};

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let Some(subcommand) = arguments.next() else { return ExitCode::FAILURE };
    if subcommand == "agent" {
        return run_agent(
            arguments.map(|argument| argument.to_string_lossy().into_owned()).collect(),
        );
    }
    yard_agent::run_subprogram(&subcommand, arguments).unwrap_or(ExitCode::FAILURE)
}

/// Runs an agent's driver, for which the test acts as the coordinator.
fn run_agent(arguments: Vec<String>) -> ExitCode {
    let [data_dir, cgroup_name] = arguments.as_slice() else { return ExitCode::FAILURE };
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let Ok(runtime) = runtime else { return ExitCode::FAILURE };
    let driver = match runtime.block_on(Driver::start(driver_options(data_dir, cgroup_name))) {
        Ok(driver) => driver,
        Err(error) => {
            eprintln!("the agent does not start: {error}");
            return ExitCode::FAILURE;
        }
    };
    let last_received = Sequence(0);
    let Ok(mut report_rx) = runtime.block_on(driver.notify_connected(last_received)) else {
        return ExitCode::FAILURE;
    };
    let report_printer = runtime.spawn(async move {
        while let Some(report) = report_rx.recv().await {
            let bytes = minicbor::to_vec(&report).unwrap_or_default();
            let mut stdout = std::io::stdout().lock();
            let _ = writeln!(stdout, "{}", encode_hex(&bytes));
            let _ = stdout.flush();
        }
    });
    for line in std::io::stdin().lock().lines().map_while(Result::ok) {
        let words: Vec<&str> = line.split(' ').collect();
        let has_succeeded = match words.as_slice() {
            ["desired", desired_hex, details_hex] => {
                let desired: Option<DesiredSet> = minicbor::decode(&decode_hex(desired_hex)).ok();
                let details: Option<Vec<(AssignmentId, AssignmentDetails)>> =
                    minicbor::decode(&decode_hex(details_hex)).ok();
                let (Some(desired), Some(details)) = (desired, details) else {
                    return ExitCode::FAILURE;
                };
                runtime.block_on(driver.apply_desired_set(desired, details)).is_ok()
            }
            ["lease", expires_in_ms, fence_time_ms] => {
                let to_deadline = |delay_ms: &str| {
                    yard_agent_sys::boot_clock_ms() + delay_ms.parse().unwrap_or(0)
                };
                let expires_at_ms = to_deadline(expires_in_ms);
                let fenced_until_ms = to_deadline(fence_time_ms);
                let lease = LeaseDeadlines {
                    id: LeaseId(1),
                    expires_at_ms,
                    fenced_until_ms,
                    tolerant_until_ms: expires_at_ms,
                    maintenance_until_ms: 0,
                    grace_ms_max: 0,
                };
                runtime.block_on(driver.apply_lease(lease)).is_ok()
            }
            ["acknowledged", last_sequence] => {
                let last_sequence = Sequence(last_sequence.parse().unwrap_or(0));
                runtime.block_on(driver.acknowledge_reports(last_sequence)).is_ok()
            }
            _ => false,
        };
        if !has_succeeded {
            return ExitCode::FAILURE;
        }
    }
    let has_stopped_cleanly = runtime.block_on(driver.shutdown()).is_ok();
    let _ = runtime.block_on(report_printer);
    if has_stopped_cleanly { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn driver_options(data_dir: &str, cgroup_name: &str) -> DriverOptions {
    DriverOptions {
        data_directory: data_dir.into(),
        node_name: "n1".into(),
        yard_executable: std::env::current_exe().unwrap_or_default(),
        job_search_path: DriverOptions::DEFAULT_JOB_SEARCH_PATH.into(),
        volume_programs: Vec::new(),
        gang_dir: None,
        cgroups: if cgroup_name == "none" {
            CgroupSupport::none()
        } else {
            CgroupSupport::detect(cgroup_name)
        },
        runs_jobs_as_agent: false,
        enforces_cpu_limits: true,
        root_logins: vec!["root".into()],
        dropped_groups: Vec::new(),
        is_managed: false,
        gpu_device_files: GpuDeviceFiles::default(),
        initial_fence_and_sequence: (Fence::NONE, Sequence(0)),
        health_checks: None,
        staging: None,
        packages: Default::default(),
        cache_bytes: None,
    }
}

fn encode_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn decode_hex(text: &str) -> Vec<u8> {
    let byte_at =
        |offset: usize| u8::from_str_radix(text.get(offset..offset + 2).unwrap_or("0"), 16);
    (0..text.len()).step_by(2).map(|offset| byte_at(offset).unwrap_or(0)).collect()
}
