//! Health checks before a job starts: its GPUs must be present, healthy and not used by other
//! processes, and the custom health check must pass.

use super::custom_check::CustomCheck;
use super::probe::ProbeClient;
use crate::driver::{PreflightRequest, StartFailure};
use crate::inventory::GpuDetection;
use crate::limits::HEALTH_CHECK_TIMEOUT_MS;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_common::cause::PrepareStep;
use yard_health::{DriverResponse, GpuReading, driver_reported_fault};

/// The interval between checks of GPUs that have a transient problem.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// A problem with a GPU, and whether it may clear within seconds.
#[derive(Debug, PartialEq, Eq)]
struct GpuProblem {
    reason: String,
    is_transient: bool,
}

/// Runs the checks, each within its timeout. GPUs are checked only if `should_check_gpus`.
///
/// # Errors
/// Why the job must not start.
pub(crate) async fn run_checks(
    should_check_gpus: bool,
    custom_check: &CustomCheck,
    gpu_probe: &mut ProbeClient,
    request: &PreflightRequest,
) -> Result<(), StartFailure> {
    if should_check_gpus && !request.gpu_uuids.is_empty() {
        let to_failure = |reason| StartFailure { step: PrepareStep::GpuCheck, reason };
        check_gpus(gpu_probe, request, Duration::from_millis(HEALTH_CHECK_TIMEOUT_MS))
            .await
            .map_err(to_failure)?;
    }
    let to_failure = |reason| StartFailure { step: PrepareStep::NodeCheck, reason };
    custom_check.run_unless_cached().await.map_err(to_failure)
}

async fn check_gpus(
    gpu_probe: &mut ProbeClient,
    request: &PreflightRequest,
    time_limit: Duration,
) -> Result<(), String> {
    let deadline = Instant::now() + time_limit;
    loop {
        // Wait for a new scan of all of this node's GPUs.
        let gpu_probe_result = gpu_probe.run_fresh_round().await;
        let problem = match gpu_probe_result.detection {
            GpuDetection::Fake => None,
            GpuDetection::Nvml => match gpu_probe_result.scan.unusable_reason.clone() {
                Some(reason) => Some(GpuProblem { reason, is_transient: false }),
                None => first_problem(&gpu_probe_result.scan.readings, request),
            },
            ref detection => {
                Some(GpuProblem { reason: detection.to_string(), is_transient: false })
            }
        };
        match problem {
            None => return Ok(()),
            // Retry, because a process that uses the GPU may be about to exit, and its GPU memory
            // is released only some time afterwards.
            Some(problem) if problem.is_transient && Instant::now() + RETRY_INTERVAL < deadline => {
                sleep(RETRY_INTERVAL).await;
            }
            Some(problem) => return Err(problem.reason),
        }
    }
}

/// Returns the first problem with the GPUs of a job. They must be present, healthy, and free of
/// processes that belong to no job. If the job needs them exclusively, they must have no processes
/// at all, and must not be dirty. A *dirty* GPU has much memory in use, but no process.
fn first_problem(readings: &[GpuReading], request: &PreflightRequest) -> Option<GpuProblem> {
    request.gpu_uuids.iter().find_map(|uuid| {
        let reading = readings.iter().find(|reading| reading.uuid == *uuid);
        let (reason, is_transient) = match reading {
            None => ("the GPU is missing".to_string(), false),
            Some(GpuReading { response: DriverResponse::Lost, .. }) => {
                ("the GPU is lost".to_string(), false)
            }
            Some(GpuReading { response: DriverResponse::Hung, .. }) => {
                ("the GPU does not respond".to_string(), false)
            }
            Some(GpuReading { response: DriverResponse::Failed(reason), .. }) => {
                (reason.clone(), false)
            }
            Some(reading) => {
                match (driver_reported_fault(reading), reading.foreign_processes.first()) {
                    // The GPU may have become unhealthy since the coordinator chose it.
                    (Some(reason), _) => (reason, false),
                    (None, Some(foreign_pid)) => {
                        (format!("in use by process {foreign_pid}, which belongs to no job"), true)
                    }
                    (None, None) if request.is_exclusive && !reading.processes.is_empty() => {
                        (format!("in use by process {} of another job", reading.processes[0]), true)
                    }
                    (None, None) if request.is_exclusive && reading.is_dirty() => {
                        (reading.dirty_reason(), true)
                    }
                    (None, None) => return None,
                }
            }
        };
        Some(GpuProblem { reason: format!("GPU {uuid}: {reason}"), is_transient })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::AllocationId;
    use yard_core::agent::AssignmentId;
    use yard_health::RecoveryAction;

    fn non_exclusive_request(gpu_uuids: &[&str]) -> PreflightRequest {
        let id = AssignmentId { allocation: AllocationId(7), group_index: 0 };
        PreflightRequest {
            id,
            gpu_uuids: gpu_uuids.iter().map(|uuid| uuid.to_string()).collect(),
            is_exclusive: false,
        }
    }

    fn exclusive_request(gpu_uuids: &[&str]) -> PreflightRequest {
        PreflightRequest { is_exclusive: true, ..non_exclusive_request(gpu_uuids) }
    }

    #[test]
    fn only_problems_of_the_requested_gpus_are_reported() {
        let clean_reading = GpuReading::healthy("a", 80 << 30);
        let lost_reading =
            GpuReading { response: DriverResponse::Lost, ..GpuReading::healthy("b", 0) };
        let readings = [clean_reading, lost_reading];
        assert_eq!(first_problem(&readings, &exclusive_request(&["a"])), None);
        let problem = first_problem(&readings, &exclusive_request(&["a", "b"])).unwrap();
        assert_eq!(
            (problem.reason.as_str(), problem.is_transient),
            ("GPU b: the GPU is lost", false)
        );
        assert!(first_problem(&readings, &exclusive_request(&["c"])).is_some());
        let recovery_action = RecoveryAction::DrainAndReset;
        let reset_readings = [GpuReading { recovery_action, ..GpuReading::healthy("a", 80 << 30) }];
        assert!(
            first_problem(&reset_readings, &non_exclusive_request(&["a"]))
                .unwrap()
                .reason
                .contains("reset")
        );
    }

    #[test]
    fn leftover_memory_and_processes_are_transient_problems() {
        let mut reading = GpuReading::healthy("a", 80 << 30);
        reading.used_memory_bytes = 40 << 30;
        assert!(
            first_problem(&[reading.clone()], &exclusive_request(&["a"])).unwrap().is_transient
        );
        assert_eq!(
            first_problem(&[reading.clone()], &non_exclusive_request(&["a"])),
            None,
            "a shared GPU may have memory in use"
        );
        reading.used_memory_bytes = 1 << 30;
        reading.processes = vec![7];
        assert!(
            first_problem(&[reading.clone()], &exclusive_request(&["a"])).unwrap().is_transient
        );
        assert_eq!(first_problem(&[reading.clone()], &non_exclusive_request(&["a"])), None);
        reading.foreign_processes = vec![7];
        assert!(first_problem(&[reading], &non_exclusive_request(&["a"])).unwrap().is_transient);
    }
}
