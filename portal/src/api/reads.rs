//! The read-only operations of the REST API. Each returns the JSON that the matching CLI command
//! prints with `-o json`.
//!
//! Each handler takes the authenticated user, the path parameter or `()` if there is none, and the
//! query.

use super::ApiBuilder;
use crate::actions::NoParameters;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::files::{self, FileQuery};
use crate::queries::{self, JobFilter, PageQuery, UsageFilter};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use yard_present::json::{self, List, Object, convert_all};
use yard_present::view;
use yard_proto::v1;
use yard_sdk::inspect;

/// The default number of points to which a metric series is downsampled.
const DEFAULT_POINTS_MAX: u32 = 1_000;

pub(super) fn register(api: &mut ApiBuilder) {
    api.register_get("/user", "Get the current user", user);
    api.register_get("/jobs", "List jobs", jobs);
    api.register_get("/jobs/{id}", "Get a job", job);
    api.register_get("/jobs/{id}/why", "Explain a job", explain_job);
    api.register_get("/jobs/{id}/stacks", "Get the stacks of ranks", stacks);
    api.register_get("/jobs/{id}/tasks", "List tasks", tasks);
    api.register_get("/jobs/{id}/attempts", "List attempts", attempts);
    api.register_get("/jobs/{id}/trials", "List trials", trials);
    api.register_get("/jobs/{id}/metrics", "List metric values", metrics);
    api.register_get("/jobs/{id}/files", "List output files", output_files);
    api.register_get("/experiments", "List experiments", experiments);
    api.register_get("/nodes", "List nodes", nodes);
    api.register_get("/nodes/{name}", "Get a node", node);
    api.register_get("/pools", "List pools", pools);
    api.register_get("/machines", "List machines", machines);
    api.register_get("/queues", "List queues", queues);
    api.register_get("/workspaces", "List workspaces", workspaces);
    api.register_get("/usage", "Get usage", usage);
}

/// A page of a list.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "{T}Page")]
struct Page<T> {
    #[serde(flatten)]
    list: List<T>,
    /// The `after` parameter that requests the next page; empty on the last one.
    next: String,
    /// What the CLI would print on stderr.
    warnings: Vec<String>,
}

impl<T> Page<T> {
    /// Creates a last page, whose `next` is empty. `kind` names the type of the items, such as
    /// `Job`.
    fn new(caller: &AuthenticatedUser, kind: &str, items: Vec<T>) -> Self {
        Page { list: List::new(kind, items), next: String::new(), warnings: caller.warnings() }
    }

    fn with_next_key(self, page_info: Option<v1::PageInfo>) -> Self {
        Page { next: page_info.unwrap_or_default().next_key, ..self }
    }
}

async fn user(caller: AuthenticatedUser, (): (), _: NoParameters) -> Result<Object<json::User>> {
    Ok(Object::new("User", (&caller.user).into()))
}

async fn jobs(caller: AuthenticatedUser, (): (), filter: JobFilter) -> Result<Page<json::Job>> {
    let job_page = queries::first_nonempty_job_page(&caller, filter.into_request()?).await?;
    Ok(Page { next: job_page.next_key, ..Page::new(&caller, "Job", convert_all(&job_page.jobs)) })
}

async fn job(
    caller: AuthenticatedUser,
    job_id: u64,
    _: NoParameters,
) -> Result<Object<json::JobDetails>> {
    let mut details = inspect::job_details(&caller, job_id).await?;
    details.warnings.extend(caller.warnings());
    Ok(Object::new("Job", details))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct TaskQuery {
    /// The index of a task of an array.
    task: Option<u32>,
}

async fn explain_job(
    caller: AuthenticatedUser,
    job_id: u64,
    TaskQuery { task }: TaskQuery,
) -> Result<Object<json::Explanation>> {
    let response = queries::explain(&caller, job_id, task).await?;
    Ok(Object::new("Explanation", (&response).into()))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct StacksQuery {
    /// The index of a task of an array. By default, a hung or running task.
    task: Option<u32>,
    /// Returns the stacks that were kept when this attempt hung or failed. By default, a running
    /// attempt is sampled, which pauses its processes briefly.
    attempt: Option<u32>,
    /// Returns only this rank.
    rank: Option<u32>,
}

async fn stacks(
    caller: AuthenticatedUser,
    job_id: u64,
    StacksQuery { task, attempt, rank }: StacksQuery,
) -> Result<Object<json::Stacks>> {
    // Attempt 0 selects the running attempt, or else the newest stacks that were kept.
    let attempt = attempt.unwrap_or(0);
    let request = v1::GetStacksRequest { job_id, task, attempt, rank, kept_only: false };
    let response = yard_sdk::stacks::fetch(&caller, request).await?;
    Ok(Object::new("Stacks", (&response).into()))
}

fn page_request(paging: PageQuery) -> Option<v1::Page> {
    Some(v1::Page { after_key: paging.after, ..Default::default() })
}

/// Lists a job's tasks. Each `TaskRun` is a range of consecutive tasks with the same state.
async fn tasks(
    caller: AuthenticatedUser,
    job_id: u64,
    paging: PageQuery,
) -> Result<Page<json::TaskRun>> {
    let response = caller
        .client
        .tasks(v1::ListTasksRequest { job_id, page: page_request(paging), ..Default::default() })
        .await?;
    Ok(Page::new(&caller, "TaskRun", convert_all(&response.runs)).with_next_key(response.page))
}

async fn attempts(
    caller: AuthenticatedUser,
    job_id: u64,
    paging: PageQuery,
) -> Result<Page<json::Attempt>> {
    let response = caller
        .client
        .attempts(v1::AttemptsRequest { job_id, page: page_request(paging), tasks: None })
        .await?;
    Ok(Page::new(&caller, "Attempt", convert_all(&response.attempts)).with_next_key(response.page))
}

async fn trials(
    caller: AuthenticatedUser,
    job_id: u64,
    _: NoParameters,
) -> Result<Page<json::TrialWithMetrics>> {
    let search = caller.client.job(v1::GetJobRequest { job_id }).await?.search;
    let message = format!("job {job_id} is not a hyperparameter search");
    let mut search = search
        .ok_or_else(|| crate::error::WebError::invalid(message, "list its tasks and metrics"))?;
    let latest_metrics = yard_sdk::metrics::latest_values_or_warn(&caller, &[job_id]).await;
    view::search::update_running_trials(&mut search, &latest_metrics);
    let with_metrics = |trial: &v1::Trial| json::TrialWithMetrics {
        trial: json::Trial::new(&search, trial),
        latest: latest_metrics.iter().find(|metrics| metrics.task == trial.task).into(),
    };
    Ok(Page::new(&caller, "Trial", search.trials.iter().map(with_metrics).collect()))
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct MetricFilter {
    /// The index of a task of an array. By default, each page has one task.
    task: Option<u32>,
    /// A name, or a prefix followed by `*`.
    name: Option<String>,
    /// Downsamples each series to this many points; 1000 by default. 0 returns all stored points.
    points: Option<u32>,
    /// The `next` value of the previous page.
    after: String,
}

async fn metrics(
    caller: AuthenticatedUser,
    job_id: u64,
    filter: MetricFilter,
) -> Result<Page<json::MetricPoint>> {
    let request = v1::ReadMetricsRequest {
        job_id,
        tasks: filter.task.map(|first| v1::TaskRange { first, len: 1 }),
        names: filter.name.into_iter().collect(),
        points_max: filter.points.unwrap_or(DEFAULT_POINTS_MAX),
        page: Some(v1::Page { size: 1, after_key: filter.after, applied_index: 0 }),
        ..Default::default()
    };
    let response = caller.client.metrics(request).await?;
    if response.series.is_empty() && filter.task.is_some() {
        // The result is unused: the call turns an unknown task into an error instead of an empty
        // list.
        queries::explain(&caller, job_id, filter.task).await?;
    }
    let downsampling_warnings = response
        .series
        .iter()
        .filter(|series| series.downsampled)
        .map(|series| format!("{} is downsampled", series.name));
    caller.add_warnings(downsampling_warnings.chain(response.warnings));
    let points = response.series.iter().flat_map(|series| {
        series.points.iter().map(move |point| json::MetricPoint::new(series, point))
    });
    Ok(Page::new(&caller, "MetricPoint", points.collect()).with_next_key(response.page))
}

async fn output_files(
    caller: AuthenticatedUser,
    job_id: u64,
    query: FileQuery,
) -> Result<Page<json::File>> {
    let response = files::list(&caller, job_id, &query).await?;
    Ok(Page::new(&caller, "File", convert_all(&response.entries)).with_next_key(response.page))
}

async fn experiments(
    caller: AuthenticatedUser,
    (): (),
    paging: PageQuery,
) -> Result<Page<json::Experiment>> {
    let response = queries::experiments(&caller, paging).await?;
    Ok(Page::new(&caller, "Experiment", convert_all(&response.experiments))
        .with_next_key(response.page))
}

async fn nodes(caller: AuthenticatedUser, (): (), _: NoParameters) -> Result<Page<json::Node>> {
    let nodes = queries::nodes(&caller).await?;
    Ok(Page::new(&caller, "Node", convert_all(&nodes)))
}

async fn node(
    caller: AuthenticatedUser,
    node: String,
    _: NoParameters,
) -> Result<Object<json::NodeDetails>> {
    // Only the leader has the node's live GPU readings.
    caller.client.prefer_leader().await?;
    let response = caller.client.node(v1::GetNodeRequest { node }).await?;
    Ok(Object::new("Node", (&response).into()))
}

async fn pools(caller: AuthenticatedUser, (): (), _: NoParameters) -> Result<Page<json::Pool>> {
    let pools = queries::pools(&caller).await?;
    Ok(Page::new(&caller, "Pool", convert_all(&pools)))
}

async fn machines(
    caller: AuthenticatedUser,
    (): (),
    _: NoParameters,
) -> Result<Page<json::Machine>> {
    let include_deleted = false;
    let machines = queries::machines(&caller, include_deleted).await?;
    Ok(Page::new(&caller, "Machine", convert_all(&machines.rows)))
}

async fn queues(caller: AuthenticatedUser, (): (), _: NoParameters) -> Result<Page<json::Queue>> {
    let queues = queries::queues(&caller).await?;
    Ok(Page::new(&caller, "Queue", convert_all(&queues)))
}

async fn workspaces(
    caller: AuthenticatedUser,
    (): (),
    _: NoParameters,
) -> Result<Page<json::Workspace>> {
    let workspaces = queries::workspaces(&caller).await?;
    Ok(Page::new(&caller, "Workspace", convert_all(&workspaces)))
}

async fn usage(
    caller: AuthenticatedUser,
    (): (),
    filter: UsageFilter,
) -> Result<Page<json::Usage>> {
    let query = filter.to_query(yard_sdk::now_wall_ms())?;
    let report = queries::usage(&caller, &query).await?;
    Ok(Page::new(&caller, "Usage", view::usage::items(&report, query.zone.name())))
}
