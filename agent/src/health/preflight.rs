//! Health checks before a job: are its GPUs there, clean, and nobody else's? And the owner's own.

use super::command::Command;
use super::probe::Watch;
use crate::driver::{PreflightFailure, PreflightRequest};
use crate::inventory::GpuFinding;
use crate::limits::CHECK_MS;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_common::cause::PrepareStep;
use yard_health::{Answer, Reading, barred_by};

/// Between two looks at GPUs that may become clean by themselves.
const LOOK: Duration = Duration::from_millis(300);

/// What is wrong with a GPU, and whether that may pass within seconds.
#[derive(Debug, PartialEq, Eq)]
struct Problem {
    why: String,
    passes: bool,
}

/// Checks, for no longer than a check may take. `gpus`: whether GPUs are looked at.
///
/// # Errors
/// Why the job must not start.
pub(crate) async fn check(
    gpus: bool,
    command: &Command,
    watch: &mut Watch,
    wanted: &PreflightRequest,
) -> Result<(), PreflightFailure> {
    if gpus && !wanted.gpus.is_empty() {
        let refused = |why| PreflightFailure { step: PrepareStep::GpuCheck, why };
        check_gpus(watch, wanted, Duration::from_millis(CHECK_MS)).await.map_err(refused)?;
    }
    let refused = |why| PreflightFailure { step: PrepareStep::NodeCheck, why };
    command.run().await.map_err(refused)
}

async fn check_gpus(
    watch: &mut Watch,
    wanted: &PreflightRequest,
    time: Duration,
) -> Result<(), String> {
    let end = Instant::now() + time;
    loop {
        let round = watch.fresh().await;
        let problem = match round.finding {
            GpuFinding::Fake => None,
            GpuFinding::Nvml => match round.found.unusable.clone() {
                Some(why) => Some(Problem { why, passes: false }),
                None => problem(&round.found.readings, wanted),
            },
            ref finding => Some(Problem { why: finding.to_string(), passes: false }),
        };
        match problem {
            None => return Ok(()),
            // A process that ended gives its memory back some time later.
            Some(problem) if problem.passes && Instant::now() + LOOK < end => sleep(LOOK).await,
            Some(problem) => return Err(problem.why),
        }
    }
}

/// The first thing that is wrong with the GPUs of a job.
fn problem(readings: &[Reading], wanted: &PreflightRequest) -> Option<Problem> {
    wanted.gpus.iter().find_map(|uuid| {
        let reading = readings.iter().find(|reading| reading.uuid == *uuid);
        let (why, passes) = match reading {
            None => ("the GPU is missing".to_string(), false),
            Some(Reading { answer: Answer::Lost, .. }) => ("the GPU is lost".to_string(), false),
            Some(Reading { answer: Answer::Hung, .. }) => {
                ("the GPU does not respond".to_string(), false)
            }
            Some(Reading { answer: Answer::Failed(why), .. }) => (why.clone(), false),
            Some(reading) => match (barred_by(reading), reading.foreign.first()) {
                // It may have come to that since the coordinator chose the GPU.
                (Some(why), _) => (why, false),
                (None, Some(pid)) => {
                    (format!("in use by process {pid}, which belongs to no job"), true)
                }
                (None, None) if wanted.whole && !reading.processes.is_empty() => {
                    (format!("in use by process {} of another job", reading.processes[0]), true)
                }
                (None, None) if wanted.whole && reading.is_dirty() => (
                    format!("{} MiB are in use, but by no process", reading.used_bytes >> 20),
                    true,
                ),
                (None, None) => return None,
            },
        };
        Some(Problem { why: format!("GPU {uuid}: {why}"), passes })
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::AllocationId;
    use yard_core::agent::AssignmentId;
    use yard_health::Recovery;

    fn wanted(gpus: &[&str], whole: bool) -> PreflightRequest {
        let id = AssignmentId { allocation: AllocationId(7), group: 0 };
        PreflightRequest { id, gpus: gpus.iter().map(|uuid| uuid.to_string()).collect(), whole }
    }

    #[test]
    fn only_the_gpus_of_the_job_count() {
        let clean = Reading::clean("a", 80 << 30);
        let lost = Reading { answer: Answer::Lost, ..Reading::clean("b", 0) };
        let readings = [clean, lost];
        assert_eq!(problem(&readings, &wanted(&["a"], true)), None);
        let found = problem(&readings, &wanted(&["a", "b"], true)).unwrap();
        assert_eq!((found.why.as_str(), found.passes), ("GPU b: the GPU is lost", false));
        assert!(problem(&readings, &wanted(&["c"], true)).is_some());
        let recovery = Recovery::DrainAndReset;
        let asks = [Reading { recovery, ..Reading::clean("a", 80 << 30) }];
        assert!(problem(&asks, &wanted(&["a"], false)).unwrap().why.contains("reset"));
    }

    #[test]
    fn what_passes_is_waited_for() {
        let mut reading = Reading::clean("a", 80 << 30);
        reading.used_bytes = 40 << 30;
        assert!(problem(&[reading.clone()], &wanted(&["a"], true)).unwrap().passes);
        assert_eq!(problem(&[reading.clone()], &wanted(&["a"], false)), None, "it is shared");
        (reading.used_bytes, reading.processes) = (1 << 30, vec![7]);
        assert!(problem(&[reading.clone()], &wanted(&["a"], true)).unwrap().passes);
        assert_eq!(problem(&[reading.clone()], &wanted(&["a"], false)), None);
        reading.foreign = vec![7];
        assert!(problem(&[reading], &wanted(&["a"], false)).unwrap().passes);
    }
}
