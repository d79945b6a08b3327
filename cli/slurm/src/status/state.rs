//! Slurm's job states and reasons, for the states and exit causes of Trainyard. No I/O.

use yard_proto::v1::{self, ExitKind, PendingReason, TaskState};

/// A state of a Slurm job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum State {
    Pending,
    Running,
    Completing,
    Completed,
    Cancelled,
    Failed,
    Timeout,
    NodeFail,
    Preempted,
    OutOfMemory,
    /// An attempt that was stopped by a requeue, a suspension or a resize.
    Requeued,
}

/// Each state with its name and its code, in the order of [`State`], which indexes this array.
const STATES: [(State, &str, &str); 11] = [
    (State::Pending, "PENDING", "PD"),
    (State::Running, "RUNNING", "R"),
    (State::Completing, "COMPLETING", "CG"),
    (State::Completed, "COMPLETED", "CD"),
    (State::Cancelled, "CANCELLED", "CA"),
    (State::Failed, "FAILED", "F"),
    (State::Timeout, "TIMEOUT", "TO"),
    (State::NodeFail, "NODE_FAIL", "NF"),
    (State::Preempted, "PREEMPTED", "PR"),
    (State::OutOfMemory, "OUT_OF_MEMORY", "OOM"),
    (State::Requeued, "REQUEUED", "RQ"),
];
/// The names and codes of Slurm's other states. A filter may name them, but no job has them.
const UNUSED_STATES: &str = "SUSPENDED S BOOT_FAIL BF DEADLINE DL CONFIGURING CF RESIZING RS \
    RESV_DEL_HOLD RD REQUEUE_FED RF REQUEUE_HOLD RH REVOKED RV SIGNALING SI SPECIAL_EXIT SE \
    STAGE_OUT SO STOPPED ST";

impl State {
    pub(crate) const ACTIVE: [State; 3] = [State::Pending, State::Running, State::Completing];

    pub(crate) fn of_task(state: TaskState, cause: Option<v1::ExitCause>) -> State {
        match state {
            TaskState::Unspecified
            | TaskState::Blocked
            | TaskState::Queued
            | TaskState::Backoff => State::Pending,
            TaskState::Preparing | TaskState::Running => State::Running,
            TaskState::Stopping => State::Completing,
            TaskState::Succeeded => State::Completed,
            TaskState::Cancelled => State::Cancelled,
            TaskState::Failed => State::of_failure(cause.unwrap_or_default()),
        }
    }

    /// The state of a failed task, or of an earlier attempt, with this exit cause.
    pub(crate) fn of_failure(cause: v1::ExitCause) -> State {
        match cause.kind() {
            ExitKind::TimedOut => State::Timeout,
            ExitKind::OutOfMemory | ExitKind::NodeOutOfMemory => State::OutOfMemory,
            ExitKind::NodeLost | ExitKind::Lost | ExitKind::GpuFault => State::NodeFail,
            ExitKind::Preempted | ExitKind::Drained | ExitKind::PlannedEvent => State::Preempted,
            ExitKind::Cancelled | ExitKind::DependencyFailed => State::Cancelled,
            ExitKind::Requeued | ExitKind::Suspended | ExitKind::Resized => State::Requeued,
            ExitKind::Unspecified
            | ExitKind::Exited
            | ExitKind::Signaled
            | ExitKind::DiskFull
            | ExitKind::Stalled
            | ExitKind::StoppedWithGang
            | ExitKind::StartFailed
            | ExitKind::PrepareFailed
            | ExitKind::WritesLost
            | ExitKind::InputMissing => State::Failed,
        }
    }

    /// Parses the states in a filter, each given by its name or its code. Returns the first unknown
    /// word as the error.
    pub(crate) fn parse_list<'a>(words: &[&'a str]) -> Result<Vec<State>, &'a str> {
        let mut states = Vec::new();
        for word in words {
            let upper = word.to_ascii_uppercase();
            let matching = STATES
                .iter()
                .filter(|(_, name, code)| ["ALL", name, code].contains(&upper.as_str()));
            let matching: Vec<State> = matching.map(|(state, ..)| *state).collect();
            if matching.is_empty() && !UNUSED_STATES.split_whitespace().any(|name| name == upper) {
                return Err(word);
            }
            states.extend(matching);
        }
        Ok(states)
    }

    pub(crate) fn all_names() -> String {
        STATES.map(|(_, name, _)| name).join(",")
    }

    pub(crate) fn name(self) -> &'static str {
        STATES[self as usize].1
    }

    pub(crate) fn code(self) -> &'static str {
        STATES[self as usize].2
    }

    pub(crate) fn is_active(self) -> bool {
        State::ACTIVE.contains(&self)
    }
}

/// For a job with a single task: the state of that task, derived from the job's state.
pub(super) fn task_state_of(job: &v1::Job) -> TaskState {
    match job.state() {
        v1::JobState::Unspecified | v1::JobState::Queued => TaskState::Queued,
        v1::JobState::Preparing => TaskState::Preparing,
        v1::JobState::Running => TaskState::Running,
        v1::JobState::Stopping => TaskState::Stopping,
        v1::JobState::Succeeded => TaskState::Succeeded,
        v1::JobState::Failed => TaskState::Failed,
        v1::JobState::Cancelled => TaskState::Cancelled,
    }
}

/// Slurm's reason for a pending task.
pub(super) fn pending_reason(job: &v1::Job, state: TaskState) -> &'static str {
    let active_task_count =
        job.counts.map_or(0, |counts| counts.preparing + counts.running + counts.stopping);
    let reason = match state {
        _ if job.held.is_some() => PendingReason::Held,
        TaskState::Blocked => PendingReason::Dependency,
        _ if job.running_max.is_some_and(|limit| active_task_count >= limit) => {
            PendingReason::ArrayThrottle
        }
        _ => job.reason(),
    };
    match reason {
        PendingReason::Unspecified | PendingReason::Resources => "Resources",
        PendingReason::Priority => "Priority",
        PendingReason::QueueLimit => "QOSGrpResourceLimit",
        PendingReason::OwnerLimit => "QOSMaxResourcePerUser",
        PendingReason::WorkspaceLimit => "AssociationResourceLimit",
        PendingReason::QueueClosed => "PartitionDown",
        PendingReason::Held | PendingReason::Suspended => "JobHeldUser",
        PendingReason::Dependency => "Dependency",
        PendingReason::NotBefore | PendingReason::Backoff => "BeginTime",
        PendingReason::ArrayThrottle => "JobArrayTaskLimit",
        PendingReason::NodesInDoubt | PendingReason::PlannedDrain => "ReqNodeNotAvail",
        PendingReason::Unsatisfiable => "PartitionConfig",
    }
}

/// Slurm's reason for a task that is running or has finished.
pub(super) fn non_pending_reason(state: State, cause: v1::ExitCause) -> &'static str {
    match (state, cause.kind()) {
        (State::Cancelled, ExitKind::DependencyFailed) => "DependencyNeverSatisfied",
        (State::Failed, ExitKind::Exited | ExitKind::Signaled) => "NonZeroExitCode",
        (State::Failed, _) => "JobLaunchFailure",
        (State::Timeout, _) => "TimeLimit",
        (State::NodeFail, _) => "NodeDown",
        (State::OutOfMemory, _) => "OutOfMemory",
        _ => "None",
    }
}

/// Formats an exit as `CODE:SIGNAL`.
pub(crate) fn format_exit(cause: v1::ExitCause) -> String {
    match (cause.kind(), State::of_failure(cause)) {
        (ExitKind::Unspecified, _) => "0:0".into(),
        (ExitKind::Exited, _) => format!("{}:0", cause.number),
        (ExitKind::Signaled, _) => format!("0:{}", cause.number),
        // Slurm's own code for this state.
        (_, State::OutOfMemory) => "0:125".into(),
        (_, State::Failed | State::NodeFail) => "1:0".into(),
        _ => "0:0".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_state_is_found_by_its_name_and_its_code() {
        for (state, ..) in STATES {
            assert_eq!(
                State::parse_list(&[state.name(), &state.code().to_lowercase()]),
                Ok(vec![state; 2])
            );
        }
        assert_eq!(State::parse_list(&["CF", "nosuch"]), Err("nosuch"));
    }
}
