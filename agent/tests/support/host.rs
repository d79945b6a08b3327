//! The executable that tests run as the shim, as the replacement for `ssh`, and as a killable
//! agent: `host agent ROOT CGROUP`, which reads commands from its standard input.
#![forbid(unsafe_code)]

use std::io::{BufRead, Write};
use std::process::ExitCode;
use yard_agent::driver::{Driver, Options};
use yard_agent_base::cgroup::{CgroupSupport, GpuDeviceFiles};
use yard_agent_shim::launch::Assignment;
use yard_common::id::{LeaseId, Sequence};
use yard_core::agent::{AssignmentId, Desired, Fence, Lease};

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let Some(name) = arguments.next() else { return ExitCode::FAILURE };
    if name == "agent" {
        return agent(arguments.map(|word| word.to_string_lossy().into_owned()).collect());
    }
    yard_agent::run_subprogram(&name, arguments).unwrap_or(ExitCode::FAILURE)
}

/// An agent whose coordinator is the test.
fn agent(arguments: Vec<String>) -> ExitCode {
    let [root, group] = arguments.as_slice() else { return ExitCode::FAILURE };
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let Ok(runtime) = runtime else { return ExitCode::FAILURE };
    let handle = match runtime.block_on(Driver::start(options(root, group))) {
        Ok(handle) => handle,
        Err(error) => {
            eprintln!("the agent does not start: {error}");
            return ExitCode::FAILURE;
        }
    };
    let Ok(mut reports) = runtime.block_on(handle.connected(Sequence(0))) else {
        return ExitCode::FAILURE;
    };
    let printer = runtime.spawn(async move {
        while let Some(report) = reports.recv().await {
            let bytes = minicbor::to_vec(&report).unwrap_or_default();
            let mut out = std::io::stdout().lock();
            let _ = writeln!(out, "{}", hex(&bytes));
            let _ = out.flush();
        }
    });
    for line in std::io::stdin().lock().lines().map_while(Result::ok) {
        let words: Vec<&str> = line.split(' ').collect();
        let succeeded = match words.as_slice() {
            ["desired", set, details] => {
                let set: Option<Desired> = minicbor::decode(&unhex(set)).ok();
                let details: Option<Vec<(AssignmentId, Assignment)>> =
                    minicbor::decode(&unhex(details)).ok();
                let (Some(set), Some(details)) = (set, details) else { return ExitCode::FAILURE };
                runtime.block_on(handle.desired(set, details)).is_ok()
            }
            ["lease", ahead_ms, fenced_ms] => {
                let deadline = |ahead: &str| yard_agent_sys::boot_ms() + ahead.parse().unwrap_or(0);
                let at_ms = deadline(ahead_ms);
                let fenced_ms = deadline(fenced_ms);
                let lease = Lease {
                    id: LeaseId(1),
                    strict_ms: at_ms,
                    fenced_ms,
                    tolerant_ms: at_ms,
                    maintenance_ms: 0,
                    grace_ms: 0,
                };
                runtime.block_on(handle.lease(lease)).is_ok()
            }
            ["acknowledged", up_to] => {
                let up_to = Sequence(up_to.parse().unwrap_or(0));
                runtime.block_on(handle.acknowledged(up_to)).is_ok()
            }
            _ => false,
        };
        if !succeeded {
            return ExitCode::FAILURE;
        }
    }
    let stopped_cleanly = runtime.block_on(handle.shutdown()).is_ok();
    let _ = runtime.block_on(printer);
    if stopped_cleanly { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn options(root: &str, group: &str) -> Options {
    Options {
        root: root.into(),
        node: "n1".into(),
        program: std::env::current_exe().unwrap_or_default(),
        job_path: Options::JOB_PATH.into(),
        volume_programs: Vec::new(),
        gang_dir: None,
        cgroups: if group == "none" { CgroupSupport::none() } else { CgroupSupport::detect(group) },
        jobs_as_agent: false,
        cpus_bound: true,
        root_logins: vec!["root".into()],
        dropped_groups: Vec::new(),
        is_managed: false,
        gpu_nodes: GpuDeviceFiles::default(),
        initial_state: (Fence::NONE, Sequence(0)),
        checks: None,
        stages: None,
        packages: Default::default(),
        cache_bytes: None,
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let byte_at =
        |offset: usize| u8::from_str_radix(text.get(offset..offset + 2).unwrap_or("0"), 16);
    (0..text.len()).step_by(2).map(|offset| byte_at(offset).unwrap_or(0)).collect()
}
