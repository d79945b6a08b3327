//! The last checkpoint of a finished job stays until the job is removed, or it expires.

use super::*;
use yard_core::job::{Dependencies, Retention};

const HOUR_MS: u64 = 3_600_000;

/// A job that has succeeded before its only checkpoint was uploaded.
fn succeeded(checkpoints_ms: Option<u64>) -> Training {
    let retention = Some(Box::new(Retention { checkpoints_ms, ..Retention::default() }));
    let mut training = Training::queued(2, CompiledJob { retention, ..single_task_job() });
    training.start_attempt(&[A]);
    training.save_safe(1);
    training.report_exit(A, SUCCESS, NO_FINAL_FILES);
    training.reap();
    training.upload();
    training
}

#[test]
fn the_last_checkpoint_becomes_durable_and_keeps_its_job() {
    let mut training = succeeded(None);
    training.cluster.advance_time(10 * FINISHED_JOB_RETENTION_MS);
    assert_eq!(training.states(), "1:durable");
}

#[test]
fn an_expired_checkpoint_is_deleted_once_no_job_depends_on_it() {
    let mut training = succeeded(Some(HOUR_MS));
    let (cluster, job) = (&mut training.cluster, training.task.job);
    let dependencies = Dependencies { on_any_outcome: vec![job], ..Dependencies::default() };
    let dependent = cluster.submit(CompiledJob { dependencies, ..single_task_job() });
    cluster.advance_time(HOUR_MS);
    assert!(cluster.state.has_resumable_checkpoint(job));
    cluster.cancel(dependent, None);
    cluster.advance_time(CHECKPOINT_EXPIRY_DEFERRAL_MS);
    assert!(!cluster.state.has_resumable_checkpoint(job) && cluster.state.jobs.contains(job));
    assert_eq!(training.shown_step(), None);
    training.cluster.advance_time(FINISHED_JOB_RETENTION_MS);
    assert!(training.cluster.state.jobs.is_empty());
}
