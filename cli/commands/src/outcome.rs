//! Maps the result of a finished job to an exit code.

use crate::failure::exit;
use yard_proto::v1;

/// The highest signal number on Linux.
const SIGNAL_MAX: i64 = 64;
/// As in a shell, a process that is killed by signal N gets the exit code 128 + N.
const SIGNAL_EXIT_BASE: u8 = 128;
const SIGKILL: u8 = 9;

/// The exit code of `yard run` and `yard wait` for a finished job.
pub(crate) fn exit_code(job: &v1::Job) -> u8 {
    if v1::JobState::try_from(job.state) == Ok(v1::JobState::Succeeded) {
        return 0;
    }
    let Some(cause) = &job.cause else { return exit::NO_STATUS };
    match v1::ExitKind::try_from(cause.kind) {
        // A job that failed must not exit with 0, even if its process did.
        Ok(v1::ExitKind::Exited) => match u8::try_from(cause.number) {
            Ok(0) | Err(_) => exit::NO_STATUS,
            Ok(code) => code,
        },
        Ok(v1::ExitKind::Signaled) if (1..=SIGNAL_MAX).contains(&cause.number) => {
            SIGNAL_EXIT_BASE + u8::try_from(cause.number).unwrap_or(0)
        }
        // The kernel's OOM killer sends `SIGKILL`.
        Ok(v1::ExitKind::OutOfMemory | v1::ExitKind::NodeOutOfMemory) => SIGNAL_EXIT_BASE + SIGKILL,
        Ok(v1::ExitKind::TimedOut) => exit::TIMED_OUT,
        Ok(_) | Err(_) => exit::NO_STATUS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(state: v1::JobState, kind: v1::ExitKind, status_or_signal: i64) -> v1::Job {
        let cause = v1::ExitCause {
            kind: kind.into(),
            number: status_or_signal,
            ..v1::ExitCause::default()
        };
        v1::Job { state: state.into(), cause: Some(cause), ..v1::Job::default() }
    }

    #[test]
    fn exit_code_follows_the_exit_cause_of_the_job() {
        use v1::{ExitKind, JobState};
        // Scripts rely on these numbers: 124 is a timeout, and 125 a job without an exit status.
        for (state, kind, status_or_signal, expected) in [
            (JobState::Succeeded, ExitKind::Exited, 0, 0),
            (JobState::Failed, ExitKind::Exited, 3, 3),
            (JobState::Failed, ExitKind::Exited, 0, 125),
            (JobState::Failed, ExitKind::Exited, 256, 125),
            (JobState::Failed, ExitKind::Signaled, 11, 139),
            (JobState::Failed, ExitKind::Signaled, 200, 125),
            (JobState::Failed, ExitKind::OutOfMemory, 0, 137),
            (JobState::Failed, ExitKind::NodeOutOfMemory, 0, 137),
            (JobState::Failed, ExitKind::TimedOut, 0, 124),
            (JobState::Failed, ExitKind::NodeLost, 0, 125),
            (JobState::Cancelled, ExitKind::Cancelled, 0, 125),
        ] {
            assert_eq!(
                exit_code(&job(state, kind, status_or_signal)),
                expected,
                "{kind:?} {status_or_signal}"
            );
        }
        assert_eq!(exit_code(&v1::Job::default()), 125);
    }
}
