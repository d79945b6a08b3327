//! Health checks before a job starts: its GPUs must be present, healthy and not used by others, and
//! the custom health check must pass.

use super::command::Command;
use super::probe::Watch;
use crate::driver::{PreflightFailure, PreflightRequest};
use crate::inventory::GpuDetection;
use crate::limits::CHECK_MS;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_common::cause::PrepareStep;
use yard_health::{Answer, Reading, barred_by};

/// The interval between checks of GPUs that have a transient problem.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// A problem with a GPU, and whether it may clear within seconds.
#[derive(Debug, PartialEq, Eq)]
struct Problem {
    why: String,
    is_transient: bool,
}

/// Runs the checks, each within its timeout. GPUs are checked only if `should_check_gpus`.
///
/// # Errors
/// Why the job must not start.
pub(crate) async fn check(
    should_check_gpus: bool,
    custom_check: &Command,
    probe_client: &mut Watch,
    request: &PreflightRequest,
) -> Result<(), PreflightFailure> {
    if should_check_gpus && !request.gpus.is_empty() {
        let to_failure = |reason| PreflightFailure { step: PrepareStep::GpuCheck, why: reason };
        check_gpus(probe_client, request, Duration::from_millis(CHECK_MS))
            .await
            .map_err(to_failure)?;
    }
    let to_failure = |reason| PreflightFailure { step: PrepareStep::NodeCheck, why: reason };
    custom_check.run().await.map_err(to_failure)
}

async fn check_gpus(
    probe_client: &mut Watch,
    request: &PreflightRequest,
    time_limit: Duration,
) -> Result<(), String> {
    let deadline = Instant::now() + time_limit;
    loop {
        let round = probe_client.fresh_round().await;
        let problem = match round.finding {
            GpuDetection::Fake => None,
            GpuDetection::Nvml => match round.scan.unusable.clone() {
                Some(reason) => Some(Problem { why: reason, is_transient: false }),
                None => first_problem(&round.scan.readings, request),
            },
            ref detection => Some(Problem { why: detection.to_string(), is_transient: false }),
        };
        match problem {
            None => return Ok(()),
            // Retry, because GPU memory is released only some time after its process exits.
            Some(problem) if problem.is_transient && Instant::now() + RETRY_INTERVAL < deadline => {
                sleep(RETRY_INTERVAL).await;
            }
            Some(problem) => return Err(problem.why),
        }
    }
}

/// Returns the first problem with the GPUs of a job.
fn first_problem(readings: &[Reading], request: &PreflightRequest) -> Option<Problem> {
    request.gpus.iter().find_map(|uuid| {
        let reading = readings.iter().find(|reading| reading.uuid == *uuid);
        let (reason, is_transient) = match reading {
            None => ("the GPU is missing".to_string(), false),
            Some(Reading { answer: Answer::Lost, .. }) => ("the GPU is lost".to_string(), false),
            Some(Reading { answer: Answer::Hung, .. }) => {
                ("the GPU does not respond".to_string(), false)
            }
            Some(Reading { answer: Answer::Failed(reason), .. }) => (reason.clone(), false),
            Some(reading) => match (barred_by(reading), reading.foreign.first()) {
                // The GPU may have become unhealthy since the coordinator chose it.
                (Some(reason), _) => (reason, false),
                (None, Some(foreign_pid)) => {
                    (format!("in use by process {foreign_pid}, which belongs to no job"), true)
                }
                (None, None) if request.is_exclusive && !reading.processes.is_empty() => {
                    (format!("in use by process {} of another job", reading.processes[0]), true)
                }
                (None, None) if request.is_exclusive && reading.is_dirty() => (
                    format!("{} MiB are in use, but by no process", reading.used_bytes >> 20),
                    true,
                ),
                (None, None) => return None,
            },
        };
        Some(Problem { why: format!("GPU {uuid}: {reason}"), is_transient })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::AllocationId;
    use yard_core::agent::AssignmentId;
    use yard_health::Recovery;

    fn shared_request(gpus: &[&str]) -> PreflightRequest {
        let id = AssignmentId { allocation: AllocationId(7), group: 0 };
        PreflightRequest {
            id,
            gpus: gpus.iter().map(|uuid| uuid.to_string()).collect(),
            is_exclusive: false,
        }
    }

    fn exclusive_request(gpus: &[&str]) -> PreflightRequest {
        PreflightRequest { is_exclusive: true, ..shared_request(gpus) }
    }

    #[test]
    fn only_the_gpus_of_the_job_count() {
        let clean_reading = Reading::clean("a", 80 << 30);
        let lost_reading = Reading { answer: Answer::Lost, ..Reading::clean("b", 0) };
        let readings = [clean_reading, lost_reading];
        assert_eq!(first_problem(&readings, &exclusive_request(&["a"])), None);
        let problem = first_problem(&readings, &exclusive_request(&["a", "b"])).unwrap();
        assert_eq!((problem.why.as_str(), problem.is_transient), ("GPU b: the GPU is lost", false));
        assert!(first_problem(&readings, &exclusive_request(&["c"])).is_some());
        let recovery = Recovery::DrainAndReset;
        let reset_readings = [Reading { recovery, ..Reading::clean("a", 80 << 30) }];
        assert!(
            first_problem(&reset_readings, &shared_request(&["a"])).unwrap().why.contains("reset")
        );
    }

    #[test]
    fn leftover_memory_and_processes_are_transient_problems() {
        let mut reading = Reading::clean("a", 80 << 30);
        reading.used_bytes = 40 << 30;
        assert!(
            first_problem(&[reading.clone()], &exclusive_request(&["a"])).unwrap().is_transient
        );
        assert_eq!(
            first_problem(&[reading.clone()], &shared_request(&["a"])),
            None,
            "a shared GPU may have memory in use"
        );
        reading.used_bytes = 1 << 30;
        reading.processes = vec![7];
        assert!(
            first_problem(&[reading.clone()], &exclusive_request(&["a"])).unwrap().is_transient
        );
        assert_eq!(first_problem(&[reading.clone()], &shared_request(&["a"])), None);
        reading.foreign = vec![7];
        assert!(first_problem(&[reading], &shared_request(&["a"])).unwrap().is_transient);
    }
}
