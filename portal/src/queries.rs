//! The read-only calls that pages and the REST API share.

use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use schemars::JsonSchema;
use serde::Deserialize;
use yard_common::spec::time::{Direction, Time};
use yard_proto::v1;
use yard_sdk::pages::{Rows, all_pages};
use yard_sdk::{Notice, inspect, usage};

pub(crate) const DAY_MS: u64 = 86_400_000;
pub(crate) const DEFAULT_PAGE_SIZE: u32 = 50;
const PAGE_SIZE_MAX: u32 = 1_000;
/// The most calls that one listing of jobs makes. A coordinator scans a limited number of jobs per
/// call, so a page may be empty even though later ones are not.
const LIST_CALLS_MAX: usize = 16;

#[derive(Clone, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct JobFilter {
    /// Text in the name or the experiment, or a label as `KEY=VALUE`.
    #[serde(rename = "q")]
    pub(crate) search_text: String,
    /// States separated by commas, such as `queued,running`.
    pub(crate) state: String,
    pub(crate) owner: String,
    pub(crate) workspace: String,
    pub(crate) queue: String,
    pub(crate) experiment: String,
    /// The `next` value of the previous page.
    pub(crate) after: String,
    /// Jobs per page; by default 50.
    #[schemars(range(min = 1, max = PAGE_SIZE_MAX))]
    pub(crate) limit: Option<u32>,
}

impl JobFilter {
    /// The request for current and past jobs, newest first.
    pub(crate) fn into_request(self) -> Result<v1::ListJobsRequest> {
        let JobFilter { search_text, state, owner, workspace, queue, experiment, after, limit } =
            self;
        let size = limit.unwrap_or(DEFAULT_PAGE_SIZE);
        if !(1..=PAGE_SIZE_MAX).contains(&size) {
            return Err(WebError::invalid(format!("invalid limit {size}"), "use 1 to 1000"));
        }
        let states: Vec<i32> = state
            .split_terminator(',')
            .map(inspect::parse_job_state)
            .collect::<std::result::Result<_, _>>()?;
        let has_ended = |&state: &i32| {
            yard_present::view::state::has_ended(&v1::Job { state, ..Default::default() })
        };
        let search_text = search_text.trim().to_string();
        let is_label = search_text.contains('=');
        Ok(v1::ListJobsRequest {
            page: Some(v1::Page { size, after_key: after, applied_index: 0 }),
            labels: if is_label { vec![search_text.clone()] } else { Vec::new() },
            search: if is_label { String::new() } else { search_text },
            history: states.is_empty() || states.iter().any(has_ended),
            newest_first: true,
            owner: owner.trim().into(),
            workspace,
            queue,
            experiment,
            states,
            ..Default::default()
        })
    }
}

/// One page of a list of jobs.
#[derive(Default)]
pub(crate) struct JobPage {
    pub(crate) jobs: Vec<v1::Job>,
    /// The coordinator's clock when it sent the response.
    pub(crate) now: v1::Stamp,
    /// The key that requests the next page. Empty on the last page.
    pub(crate) next_key: String,
}

/// Reads pages until one has matching jobs. Returns an empty page at the end of the list, or after
/// [`LIST_CALLS_MAX`] calls.
pub(crate) async fn first_nonempty_job_page(
    user: &AuthenticatedUser,
    mut request: v1::ListJobsRequest,
) -> Result<JobPage> {
    let mut job_page = JobPage::default();
    for _ in 0..LIST_CALLS_MAX {
        let response = user.client.jobs(request.clone()).await?;
        user.add_warnings(response.warnings);
        let page = response.page.unwrap_or_default();
        job_page = JobPage {
            jobs: response.jobs,
            now: page.now.unwrap_or_default(),
            next_key: page.next_key,
        };
        if !job_page.jobs.is_empty() || job_page.next_key.is_empty() {
            break;
        }
        request.page.get_or_insert_default().after_key.clone_from(&job_page.next_key);
    }
    Ok(job_page)
}

/// The request for the newest jobs in `states`, a comma-separated list of state names.
pub(crate) fn jobs_in_states_request(states: &str, limit: u32) -> Result<v1::ListJobsRequest> {
    JobFilter { state: states.into(), limit: Some(limit), ..Default::default() }.into_request()
}

/// Explains the state of a job or a task. For a failure, adds the SDK's hints.
pub(crate) async fn explain(
    user: &AuthenticatedUser,
    job_id: u64,
    task_index: Option<u32>,
) -> Result<v1::ExplainResponse> {
    let mut response = user.client.explain(v1::ExplainRequest { job_id, task_index }).await?;
    if response.explanation.as_ref().is_some_and(|explanation| explanation.failure.is_some()) {
        yard_sdk::hints::add_failure_hint(user, &mut response).await;
    }
    Ok(response)
}

/// A callback that adds a message of the SDK (a `Notice`) to the response's warnings.
pub(crate) fn warning_callback(user: &AuthenticatedUser) -> impl FnOnce(Notice) {
    |notice| user.add_warnings([notice.to_string()])
}

pub(crate) async fn nodes(user: &AuthenticatedUser) -> Result<Vec<v1::Node>> {
    let fetch_page = |page| async move {
        let request = v1::ListNodesRequest { page: Some(page), ..Default::default() };
        user.client.nodes(request).await.map(|response| (response.nodes, response.page))
    };
    Ok(all_pages(warning_callback(user), fetch_page).await?.rows)
}

pub(crate) async fn pools(user: &AuthenticatedUser) -> Result<Vec<v1::Pool>> {
    let fetch_page = |page| async move {
        let request = v1::ListPoolsRequest { page: Some(page) };
        user.client.pools(request).await.map(|response| (response.pools, response.page))
    };
    Ok(all_pages(warning_callback(user), fetch_page).await?.rows)
}

pub(crate) async fn queues(user: &AuthenticatedUser) -> Result<Vec<v1::Queue>> {
    let fetch_page = |page| async move {
        let request = v1::ListQueuesRequest { page: Some(page) };
        user.client.queues(request).await.map(|response| (response.queues, response.page))
    };
    Ok(all_pages(warning_callback(user), fetch_page).await?.rows)
}

pub(crate) async fn workspaces(user: &AuthenticatedUser) -> Result<Vec<v1::Workspace>> {
    let fetch_page = |page| async move {
        let request = v1::ListWorkspacesRequest { page: Some(page) };
        user.client.workspaces(request).await.map(|response| (response.workspaces, response.page))
    };
    Ok(all_pages(warning_callback(user), fetch_page).await?.rows)
}

/// The scheduler's settings, fair shares and reservations.
pub(crate) async fn scheduling(user: &AuthenticatedUser) -> Result<v1::GetSchedulingResponse> {
    Ok(user.client.scheduling(v1::GetSchedulingRequest {}).await?)
}

pub(crate) async fn machines(
    user: &AuthenticatedUser,
    include_deleted: bool,
) -> Result<Rows<v1::Machine>> {
    let fetch_page = |page| async move {
        let request = v1::ListMachinesRequest {
            page: Some(page),
            pool: String::new(),
            deleted: include_deleted,
        };
        user.client.machines(request).await.map(|response| (response.machines, response.page))
    };
    Ok(all_pages(warning_callback(user), fetch_page).await?)
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PageQuery {
    /// The `next` value of the previous page.
    pub(crate) after: String,
}

pub(crate) async fn experiments(
    user: &AuthenticatedUser,
    page_query: PageQuery,
) -> Result<v1::ExperimentsResponse> {
    let page =
        Some(v1::Page { size: DEFAULT_PAGE_SIZE, after_key: page_query.after, applied_index: 0 });
    let response = user
        .client
        .experiment_summaries(v1::ExperimentsRequest { page, workspace: String::new() })
        .await?;
    user.add_warnings(response.warnings.clone());
    Ok(response)
}

#[derive(Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct UsageFilter {
    /// The keys by which usage is grouped, separated by commas: `workspace`, `owner` (or `user`),
    /// `queue`, `pool`, `experiment` and `day`.
    #[serde(rename = "by")]
    pub(crate) group_by: String,
    /// The number of days to report, including today. `since` overrides it.
    pub(crate) days: u16,
    /// The start of the period: a date such as `2027-01-31`, a time, or a duration before now.
    pub(crate) since: String,
    /// The end of the period, which is not included. Empty: now.
    pub(crate) until: String,
    /// The time zone of days, and of times without an offset, such as `Europe/Berlin`. Empty: UTC.
    pub(crate) time_zone: String,
}

impl Default for UsageFilter {
    fn default() -> UsageFilter {
        UsageFilter {
            group_by: "workspace".into(),
            days: 30,
            since: String::new(),
            until: String::new(),
            time_zone: String::new(),
        }
    }
}

impl UsageFilter {
    pub(crate) fn to_query(&self, now_wall_ms: u64) -> Result<usage::Query> {
        let zone: usage::Zone = if self.time_zone.is_empty() {
            usage::Zone::default()
        } else {
            self.time_zone.trim().parse()?
        };
        let resolve = |field: &str, text: &str| -> Result<Option<u64>> {
            if text.is_empty() {
                return Ok(None);
            }
            let time = Time::parse(text.trim(), Direction::Past)
                .map_err(|fix| WebError::invalid(format!("invalid {field}: {text:?}"), &fix))?;
            Ok(Some(zone.resolve(time, now_wall_ms)?))
        };
        let since_wall_ms = resolve("since", &self.since)?
            .unwrap_or_else(|| zone.start_of_earlier_day(now_wall_ms, self.days.saturating_sub(1)));
        let until_wall_ms = resolve("until", &self.until)?;
        if until_wall_ms.is_some_and(|until_wall_ms| until_wall_ms <= since_wall_ms) {
            let message = format!("until ({:?}) is not after the period's start", self.until);
            return Err(WebError::invalid(message, "give an earlier since"));
        }
        let keys = self.group_by.split(',').map(String::from).collect();
        Ok(usage::Query { keys, since_wall_ms, until_wall_ms, workspace: String::new(), zone })
    }
}

pub(crate) async fn usage(
    user: &AuthenticatedUser,
    query: &usage::Query,
) -> Result<v1::UsageReportResponse> {
    let response = usage::report(user, query).await?;
    user.add_warnings(response.warnings.clone());
    Ok(response)
}

/// The metric series of one task. Each of `names` is a metric name, or a prefix followed by `*`.
pub(crate) async fn metric_series(
    user: &AuthenticatedUser,
    job_id: u64,
    task: u32,
    names: &[&str],
    points_max: u32,
) -> Result<Vec<v1::MetricSeries>> {
    let tasks = Some(v1::TaskRange { first: task, len: 1 });
    let names = names.iter().map(ToString::to_string).collect();
    let response = user
        .client
        .metrics(v1::ReadMetricsRequest { job_id, tasks, names, points_max, ..Default::default() })
        .await?;
    user.add_warnings(response.warnings);
    Ok(response.series)
}

/// Fails if the job is an array and no task is given, instead of choosing a task silently.
pub(crate) async fn require_task_if_array(
    user: &AuthenticatedUser,
    job_id: u64,
    task: Option<u32>,
) -> Result<()> {
    if task.is_some() {
        return Ok(());
    }
    let response = user.client.job(v1::GetJobRequest { job_id }).await?;
    if response.job.is_some_and(|job| job.is_array) {
        return Err(WebError::invalid(
            format!("job {job_id} is an array"),
            "request each task with task=INDEX",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_usage_period_starts_at_midnight_unless_since_is_given() {
        let period_of = |since: &str, until: &str| {
            let filter = UsageFilter {
                days: 2,
                since: since.into(),
                until: until.into(),
                ..Default::default()
            };
            let query = filter.to_query(9 * DAY_MS + 5).ok()?;
            Some((query.since_wall_ms, query.until_wall_ms))
        };
        assert_eq!(period_of("", ""), Some((8 * DAY_MS, None)));
        assert_eq!(period_of("1970-01-02", "1d"), Some((DAY_MS, Some(8 * DAY_MS + 5))));
        assert_eq!([period_of("soon", ""), period_of("1d", "2d")], [None, None]);
    }
}
