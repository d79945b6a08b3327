//! The high-level API: submit a job, follow it, and download its files.

use crate::cluster::Cluster;
use crate::draft::{self, JobSource};
use crate::error::{Error, ErrorKind};
use crate::files::download::{self, Summary};
use crate::files::{FileLocation, FileScope};
use crate::follow::LogFollower;
use crate::select::resolve_one;
use crate::{hints, submit, wait};
use std::path::Path;
use yard_client::ClientError;
use yard_present::view;
use yard_proto::v1;

/// A handle to a job. Dropping it does not affect the job.
#[derive(Clone, Debug)]
pub struct Job {
    cluster: Cluster,
    id: u64,
}

impl Cluster {
    /// Checks a job, uploads its code, and submits it. Relative paths are resolved against the
    /// current directory. Blocks its thread while it hashes the code.
    ///
    /// # Errors
    /// If the job is invalid, its code cannot be uploaded, or the cluster refuses it.
    pub async fn submit(&self, source: &JobSource) -> Result<Job, Error> {
        let connect = || std::future::ready(Ok(self.clone()));
        let prepared = submit::prepare(draft::read(source)?, connect).await?;
        // `unchecked` is the job as it was read, before validation. Its notes say how the job files
        // were interpreted.
        prepared.unchecked.notes().for_each(|note| self.emit_note(note.clone()));
        let response = submit::send(self, &prepared, source.strict).await?;
        self.cache_coordinators();
        Ok(Job { cluster: self.clone(), id: response.job_id })
    }

    /// The job that a selector names: an id, a name, `last`, or `@N` for the Nth most recent job.
    ///
    /// # Errors
    /// If the selector is invalid, or no job has that name. An id is accepted without checking that
    /// the job exists.
    pub async fn job(&self, selector: &str) -> Result<Job, Error> {
        let selected_job = resolve_one(self, selector).await?;
        if !selected_job.tasks.is_empty() {
            let message = format!("{selected_job} selects tasks, not a job");
            return Err(Error::invalid(message, format!("name {}", selected_job.job)));
        }
        Ok(Job { cluster: self.clone(), id: selected_job.job })
    }
}

impl Job {
    /// The id of the job.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The current state of the job.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn status(&self) -> Result<v1::Job, Error> {
        let response = self.cluster.client.job(v1::GetJobRequest { job_id: self.id }).await?;
        Ok(response.job.ok_or(ClientError::Incomplete("job"))?)
    }

    /// Follows the logs of the job; for an array, those of its first task.
    pub fn logs(&self) -> LogFollower {
        LogFollower::new(&self.cluster, self.id, None)
    }

    /// Waits until the job has finished, successfully or not, and returns its final state.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn wait(&self) -> Result<v1::Job, Error> {
        let return_on_any = false;
        let mut finished_jobs =
            wait::until_finished(&self.cluster, &[self.id], return_on_any).await?;
        Ok(finished_jobs.pop().ok_or(ClientError::Incomplete("job"))?)
    }

    /// Waits until the job has succeeded.
    ///
    /// # Errors
    /// [`ErrorKind::JobFailed`] if it failed or was cancelled, or the error of a call.
    pub async fn wait_for_success(&self) -> Result<v1::Job, Error> {
        let job = self.wait().await?;
        if job.state() == v1::JobState::Succeeded {
            return Ok(job);
        }
        let message = format!("job {} is {}", self.id, view::job::summary(&job));
        Err(Error::new(ErrorKind::JobFailed, message, format!("yard why {}", self.id)))
    }

    /// The text of `yard why`: why the job waits, or why it failed.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn why(&self) -> Result<String, Error> {
        let request = v1::ExplainRequest { job_id: self.id, task_index: None };
        let mut response = self.cluster.client.explain(request).await?;
        // This call has two purposes. For a failed job, it adds a hint to `response`. For an
        // unfinished job, it returns a note on which version of the user's files the job runs.
        let file_version_note =
            hints::add_failure_hint(&self.cluster, &mut response).await.map(|line| line + "\n");
        Ok(view::explain::render(&response) + &file_version_note.unwrap_or_default())
    }

    /// What every rank is doing, as `yard stacks` shows it. [`view::stacks::render`] formats it.
    ///
    /// # Errors
    /// See [`crate::stacks::fetch`].
    pub async fn stacks(&self) -> Result<v1::GetStacksResponse, Error> {
        let request = v1::GetStacksRequest { job_id: self.id, ..Default::default() };
        crate::stacks::fetch(&self.cluster, request).await
    }

    /// Cancels the job, without waiting until it has stopped.
    ///
    /// # Errors
    /// If the call fails.
    pub async fn cancel(&self) -> Result<(), Error> {
        let request = v1::CancelRequest { job_id: self.id, ..v1::CancelRequest::default() };
        self.cluster.client.cancel(request).await?;
        Ok(())
    }

    /// Downloads an output, or a path in it, as `yard files get JOB:PATH TO` does. The future is
    /// not `Send`.
    ///
    /// # Errors
    /// [`ErrorKind::Incomplete`] if some files are missing, or the error of a call.
    pub async fn download(&self, path: &str, to: impl AsRef<Path>) -> Result<Summary, Error> {
        let location = FileLocation::Job { job: self.id.to_string(), path: path.into() };
        let to = to.as_ref();
        let per_node = false;
        let summary =
            download::get(&self.cluster, &location, &FileScope::default(), Some(to), per_node)
                .await?;
        summary.require_complete(to)
    }
}
