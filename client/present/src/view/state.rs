//! Whether a job has finished.

use yard_proto::v1;

/// Whether a job has succeeded, failed or been cancelled. False for a state that this version does
/// not know.
pub fn has_ended(job: &v1::Job) -> bool {
    matches!(
        v1::JobState::try_from(job.state),
        Ok(v1::JobState::Succeeded | v1::JobState::Failed | v1::JobState::Cancelled)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopping_jobs_and_jobs_in_unknown_states_have_not_ended() {
        let job = |state: i32| v1::Job { state, ..v1::Job::default() };
        assert!(!has_ended(&job(v1::JobState::Stopping.into())));
        assert!(has_ended(&job(v1::JobState::Cancelled.into())));
        let unknown_state = 99;
        assert!(!has_ended(&job(unknown_state)));
    }
}
