//! What the node keeps of jobs that have ended: how much it is, and its removal, because the owner
//! wants no more of it.

use super::attempt_ref::AttemptRef;
use super::{Answers, Cut, DataError, Said, blocking, output_listing};
use crate::session::Shared;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_agent_base::logs::Retention;
use yard_agent_base::tree::remove;
use yard_common::id::JobId;
use yard_proto::internal::{OutputRemoveWant, OutputRemoved, OutputSizesWant};

/// How long a job that has ended may hold something here.
const PATIENCE: Duration = Duration::from_secs(10);
/// Between two looks whether it still does.
const LOOK: Duration = Duration::from_millis(50);
/// How long its output is removed for. What is left then, the next start of the agent removes.
const REMOVAL: Duration = Duration::from_secs(120);

/// Removes it. It is out of sight when that is told, and goes from the disk meanwhile.
pub(super) async fn remove_all(
    shared: &Arc<Shared>,
    want: OutputRemoveWant,
    answers: &Answers,
) -> Result<(), Cut> {
    let (job, until) = (JobId(want.job_id), Instant::now() + PATIENCE);
    let aside = loop {
        let retention = Retention::new(&shared.paths);
        match blocking(move || Ok(retention.set_aside(job))).await? {
            Ok(aside) => break aside,
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                if Instant::now() > until {
                    let why = format!("job {job} is still active on node {}", shared.name);
                    return Err(DataError::busy(why).into());
                }
                sleep(LOOK).await;
            }
            Err(error) => {
                return Err(DataError::io(format!(
                    "cannot remove the job's logs and outputs: {error}"
                ))
                .into());
            }
        }
    };
    if let Some(aside) = aside {
        let end = std::time::Instant::now() + REMOVAL;
        let removal = move || remove(&aside, &mut || std::time::Instant::now() < end);
        drop(tokio::task::spawn_blocking(removal));
    }
    Ok(answers.send(Said::OutputRemoved(OutputRemoved {})).await?)
}

/// Lists the outputs and undeclared files of an attempt or a job, and until when they are kept.
pub(super) async fn sizes(
    shared: &Arc<Shared>,
    want: OutputSizesWant,
    answers: &Answers,
) -> Result<(), Cut> {
    let attempt = AttemptRef::new(shared, want.assignment)?;
    let paths = shared.paths.clone();
    let list = move || match want.warnings_only {
        true => Ok(output_listing::of_job(&paths, attempt.job)),
        false => {
            Ok(output_listing::of_attempt(&paths, attempt.job, (attempt.task, attempt.attempt)))
        }
    };
    let sizes = blocking(list).await?;
    Ok(answers.send(Said::OutputSizes(sizes)).await?)
}
