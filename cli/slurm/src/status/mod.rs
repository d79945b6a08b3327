//! Reads jobs as the rows of `squeue`, `sacct` and `scontrol`. All of the cluster's jobs are shown,
//! whichever command has submitted them.
//!
//! - `record` is a row, and `state` has Slurm's states.
//! - `entry` adds the rows of steps, `usage` their measured usage, and `start` the expected start.
//! - `format` lays out the columns of `squeue` and `sinfo`, and `resources` formats amounts.
//! - `queue_fields` has the columns of `squeue`, and `accounting_fields` those of `sacct`.
//! - `nodes` describes nodes and partitions, and `node_fields` has the columns of `sinfo`.

pub(crate) mod accounting_fields;
pub(crate) mod entry;
pub(crate) mod format;
pub(crate) mod node_fields;
pub(crate) mod nodes;
pub(crate) mod queue_fields;
mod record;
pub(crate) mod resources;
pub(crate) mod start;
mod state;
pub(crate) mod usage;

pub(crate) use record::{RowChoice, StatusRow};
pub(crate) use state::{State, format_exit};

use crate::description::{Description, native_name, queue_or_workspace};
use crate::failure::Failure;
use crate::program::unix_login;
use crate::session::Session;
use crate::syntax::getopt::CommandLine;
use crate::syntax::job_id::JobRef;
use futures_util::{StreamExt, TryStreamExt, stream};
use record::JobData;
use resources::Units;
use std::cell::Cell;
use std::collections::BTreeSet;
use yard_proto::v1;
use yard_sdk::{Error, ErrorKind};

/// The most calls that a command has in flight.
pub(crate) const CONCURRENT_CALLS_MAX: usize = 16;
/// How long `squeue` lists a finished job, if `--states` selects its state: Slurm's `MinJobAge`.
pub(crate) const RECENT_JOB_AGE_MS: u64 = 300_000;
/// The quality of service of every job.
pub(crate) const QOS: &str = "normal";

/// The rows to read. An empty list does not restrict them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query {
    pub(crate) jobs: Vec<JobRef>,
    /// Unix logins, or Trainyard's user names.
    pub(crate) users: Vec<String>,
    pub(crate) names: Vec<String>,
    pub(crate) partitions: Vec<String>,
    pub(crate) accounts: Vec<String>,
    pub(crate) nodes: Vec<String>,
    /// `None` for all.
    pub(crate) states: Option<Vec<State>>,
    /// Which finished jobs are read. It applies only if `jobs` is empty.
    pub(crate) finished: Finished,
    /// Whether to read the jobs' attempts, from which the rows get their nodes and their times.
    pub(crate) needs_attempts: bool,
    pub(crate) row_choice: RowChoice,
    pub(crate) units: Units,
}

/// A selection of finished jobs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Finished {
    #[default]
    None,
    /// Those that finished within [`RECENT_JOB_AGE_MS`].
    Recent,
    /// Those that are still in the cluster's state, rather than only in the history database.
    Unarchived,
    /// Those that finished at or after this time, in Unix milliseconds.
    Since(u64),
}

impl Query {
    /// The filters that `squeue`, `sacct` and `scancel` share.
    pub(crate) fn from_filters(line: &CommandLine) -> Result<Query, Failure> {
        let items = |name| Vec::from_iter(line.items(name).into_iter().map(String::from));
        let native_items = |name| line.items(name).into_iter().map(queue_or_workspace).collect();
        let node_list = line.items("nodelist").join(",");
        let nodes = crate::syntax::hostlist::expand(&node_list);
        if let Some(qos) = line.items("qos").into_iter().find(|qos| *qos != QOS) {
            let hint = format!("every job has the QOS {QOS}; select jobs with --partition");
            return Err(Failure::error(format!("Invalid qos: {qos}")).hint(hint));
        }
        Ok(Query {
            units: if line.has("noconvert") { Units::Unconverted } else { Units::Exact },
            users: if line.has("me") { vec![unix_login()] } else { items("user") },
            names: items("name"),
            partitions: native_items("partition"),
            accounts: native_items("account"),
            nodes: nodes
                .ok_or_else(|| Failure::error(format!("Invalid node list: {node_list}")))?,
            ..Query::default()
        })
    }

    fn matches_job(&self, data: &JobData, skips_user_filter: bool) -> bool {
        let allows = |list: &[String], value: &String| list.is_empty() || list.contains(value);
        (skips_user_filter
            || allows(&self.users, &data.description.user)
            || allows(&self.users, &data.job.owner))
            && allows(&self.names, &data.description.name)
            && allows(&self.partitions, &data.job.queue)
            && allows(&self.accounts, &data.job.workspace)
    }

    fn matches_row(&self, row: &StatusRow) -> bool {
        self.states.as_ref().is_none_or(|states| states.contains(&row.state))
            && (self.nodes.is_empty() || row.nodes.iter().any(|node| self.nodes.contains(node)))
    }

    /// The entries of `self.jobs` that refer to the job `job_id`.
    pub(crate) fn references_to(&self, job_id: u64) -> impl Iterator<Item = &JobRef> {
        self.jobs.iter().filter(move |reference| reference.job == job_id)
    }

    /// The steps that `self.jobs` selects in a row; empty if the whole row is selected.
    pub(crate) fn selected_steps(&self, row: &StatusRow) -> Vec<&str> {
        let references = self.references_to(row.job().id).filter(|reference| {
            row.indices.is_empty()
                || row.indices.iter().any(|index| reference.includes_task(*index))
        });
        let steps: Option<Vec<&str>> =
            references.map(|reference| reference.step.as_deref()).collect();
        steps.unwrap_or_default()
    }
}

/// Reads the rows, ordered by job id. A job that does not exist has none.
pub(crate) async fn read(session: &Session, query: &Query) -> Result<Vec<StatusRow>, Failure> {
    // The caller's own jobs are selected by their owner, because the caller's name in Trainyard may
    // differ from their Unix login.
    let only_own_jobs = query.users == [unix_login()];
    let mut jobs = if query.jobs.is_empty() {
        list_jobs(session, query, only_own_jobs).await?
    } else {
        get_jobs(session, query, only_own_jobs).await?
    };
    jobs.retain(|data| query.matches_job(data, /* skips_user_filter */ only_own_jobs));
    jobs.sort_by_key(|data| data.job.id);
    let needs_attempts = query.needs_attempts || !query.nodes.is_empty();
    let jobs = stream::iter(jobs).map(|data| {
        let cluster_name = session.cluster_name().into();
        add_details(session, JobData { cluster_name, units: query.units, ..data }, needs_attempts)
    });
    let jobs: Vec<JobData> = jobs.buffered(CONCURRENT_CALLS_MAX).try_collect().await?;
    let rows = jobs.into_iter().flat_map(|data| {
        let job_id = data.job.id;
        let includes_task = |index| {
            query.jobs.is_empty()
                || query.references_to(job_id).any(|reference| reference.includes_task(index))
        };
        record::records(data, query.row_choice, includes_task)
    });
    Ok(rows.filter(|row| query.matches_row(row)).collect())
}

/// Replaces each *raw id*, the `SLURM_JOB_ID` of one array task, by that task's job and index. If
/// several arrays have a task with that id, the newest array is chosen.
pub(crate) async fn resolve_raw_ids(
    session: &Session,
    references: &mut [JobRef],
) -> Result<(), Error> {
    if !references.iter().any(JobRef::is_raw_task_id) {
        return Ok(());
    }
    let query = Query { finished: Finished::Unarchived, ..Query::default() };
    let only_own_jobs = false;
    for data in list_jobs(session, &query, only_own_jobs).await?.iter().rev() {
        if let Some(last_index) = data.description.last_index.filter(|_| data.job.is_array) {
            references
                .iter_mut()
                .for_each(|reference| reference.resolve_in(data.job.id, last_index));
        }
    }
    Ok(())
}

/// Reads a job and its description; `None` if it does not exist.
pub(crate) async fn get_job(session: &Session, job_id: u64) -> Result<Option<JobData>, Error> {
    match session.cluster.client.job(v1::GetJobRequest { job_id }).await.map_err(Error::from) {
        Ok(response) => Ok(response.job.map(|job| job_data(job, response.now.unwrap_or_default()))),
        Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

async fn get_jobs(
    session: &Session,
    query: &Query,
    only_own_jobs: bool,
) -> Result<Vec<JobData>, Error> {
    let job_ids: BTreeSet<u64> = query.jobs.iter().map(|reference| reference.job).collect();
    let jobs = stream::iter(job_ids).map(|job_id| get_job(session, job_id));
    let jobs: Vec<Option<JobData>> = jobs.buffered(CONCURRENT_CALLS_MAX).try_collect().await?;
    let mut jobs: Vec<JobData> = jobs.into_iter().flatten().collect();
    if only_own_jobs {
        let response = session.cluster.client.who_am_i(v1::WhoAmIRequest {}).await?;
        let caller = response.user.unwrap_or_default();
        jobs.retain(|data| data.job.owner == caller.name);
    }
    Ok(jobs)
}

async fn list_jobs(
    session: &Session,
    query: &Query,
    only_own_jobs: bool,
) -> Result<Vec<JobData>, Error> {
    let mut request =
        v1::ListJobsRequest { mine: only_own_jobs, annotations: true, ..Default::default() };
    if let [name] = &query.names[..] {
        request.name = native_name(name);
    }
    match query.finished {
        Finished::None => request.ended_within_ms = Some(0),
        Finished::Recent => request.ended_within_ms = Some(RECENT_JOB_AGE_MS),
        Finished::Unarchived => {}
        Finished::Since(wall_ms) => {
            request.history = true;
            request.ended_since_wall_ms = wall_ms;
        }
    }
    let now = &Cell::new(v1::Stamp::default());
    let list_page = |page| {
        let request = v1::ListJobsRequest { page: Some(page), ..request.clone() };
        async move {
            let response = session.cluster.client.jobs(request).await?;
            response.warnings.iter().for_each(|warning| session.program.warn(warning));
            now.set(response.page.as_ref().and_then(|page| page.now).unwrap_or_default());
            Ok((response.jobs, response.page))
        }
    };
    let jobs = session.list(list_page).await?;
    Ok(jobs.into_iter().map(|job| job_data(job, now.get())).collect())
}

fn job_data(job: v1::Job, now: v1::Stamp) -> JobData {
    JobData { description: Description::of(&job), job, now, ..JobData::default() }
}

/// Reads an array's tasks. With `needs_attempts`, also reads the attempts of a job that has any.
async fn add_details(
    session: &Session,
    mut data: JobData,
    needs_attempts: bool,
) -> Result<JobData, Error> {
    let client = &session.cluster.client;
    let job = &data.job;
    let job_id = job.id;
    if job.is_array {
        let list_page = |page| async move {
            let response = client
                .tasks(v1::ListTasksRequest { job_id, page: Some(page), ..Default::default() })
                .await?;
            Ok((response.runs, response.page))
        };
        data.task_ranges = empty_if_removed(job, session.list(list_page).await)?;
    }
    // Only its attempt shows why a task of an array is being stopped.
    let is_stopping = job.is_array && job.counts.is_some_and(|counts| counts.stopping > 0);
    if (needs_attempts || is_stopping) && job.attempt > 0 {
        let list_page = |page| async move {
            let response = client
                .attempts(v1::AttemptsRequest { job_id, tasks: None, page: Some(page) })
                .await?;
            Ok((response.attempts, response.page))
        };
        data.attempts = empty_if_removed(job, session.list(list_page).await)?;
    }
    Ok(data)
}

/// No rows instead of an error if the job has been archived, or removed since it was listed.
fn empty_if_removed<T>(job: &v1::Job, rows: Result<Vec<T>, Error>) -> Result<Vec<T>, Error> {
    match rows {
        Err(error)
            if error.kind == ErrorKind::NotFound
                || job.archived && error.kind == ErrorKind::Refused =>
        {
            Ok(Vec::new())
        }
        rows => rows,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_selected_only_in_the_tasks_that_its_reference_names() {
        let data = JobData {
            job: v1::Job { id: 7, ..v1::Job::default() },
            task_ranges: vec![v1::TaskRun {
                tasks: Some(v1::TaskRange { first: 1, len: 2 }),
                state: v1::TaskState::Running.into(),
                attempt: 1,
                ..v1::TaskRun::default()
            }],
            ..JobData::default()
        };
        let rows = record::records(data, RowChoice::default(), |_| true);
        for (ids, expected) in [
            ("7.0", ["0", "0"]),
            ("7 7_2.0", ["", ""]),
            ("7_1 7_2.0", ["", "0"]),
            ("7_1.0 7_2.1", ["0", "1"]),
            ("7.0 7_2.1 8.2", ["0", "0,1"]),
        ] {
            let jobs = ids.split(' ').map(|id| JobRef::parse(id).unwrap()).collect();
            let query = Query { jobs, ..Query::default() };
            let steps = Vec::from_iter(rows.iter().map(|row| query.selected_steps(row).join(",")));
            assert_eq!(steps, expected, "{ids}");
        }
    }
}
