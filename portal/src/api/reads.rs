//! The reading operations. Each returns what its CLI command prints with `-o json`.

use super::schema::{Sampler, response};
use super::{Api, json};
use crate::actions::Nothing;
use crate::app::Viewer;
use crate::error::Result;
use crate::files::{self, FileQuery};
use crate::queries::{self, JobFilter, Paging, UsageFilter};
use axum::response::Response;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use yard_present::output::{Format, Item, Listing};
use yard_present::view::{self, admin, history};
use yard_proto::v1;
use yard_sdk::inspect;

const POINTS_MAX: u32 = 1_000;

pub(super) fn register(api: &mut Api) {
    let list = |of: fn(Sampler) -> Listing| response(&|it| page(&of(it), "", vec![String::new()]));
    let one = |of: fn(Sampler) -> Item| response(&|it| of(it).to_json());
    api.get("/user", "Get the current user", one(|it| user_item(it.get())), user);
    api.get("/jobs", "List jobs", list(|it| view::job::listing(&[it.get()], &it.get())), jobs);
    let details = |it: Sampler| {
        let metrics = Some(it.get()).filter(|metrics| *metrics != v1::TaskMetrics::default());
        view::job_details::item(it.get(), &it.get(), &it.get(), metrics.as_ref(), &[String::new()])
    };
    api.get("/jobs/{id}", "Get a job", one(details), job);
    api.get("/jobs/{id}/why", "Explain a job", one(|it| explanation(&it.get())), why);
    api.get("/jobs/{id}/tasks", "List tasks", list(|it| view::job::tasks(&[it.get()])), tasks);
    api.get(
        "/jobs/{id}/attempts",
        "List attempts",
        list(|it| view::job::attempts(&[it.get()], &it.get())),
        attempts,
    );
    api.get(
        "/jobs/{id}/trials",
        "List trials",
        list(|it| view::search::listing(&it.get(), Format::Json)),
        trials,
    );
    api.get(
        "/jobs/{id}/metrics",
        "List metric values",
        list(|it| view::metrics::points(&[it.get()])),
        metrics,
    );
    api.get(
        "/jobs/{id}/files",
        "List output files",
        list(|it| view::file::listing(&[it.get()])),
        outputs,
    );
    api.get(
        "/experiments",
        "List experiments",
        list(|it| history::experiments(&[it.get()])),
        experiments,
    );
    api.get("/nodes", "List nodes", list(|it| view::node::listing(&[it.get()])), nodes);
    api.get("/nodes/{name}", "Get a node", one(|it| view::node::details(it.get())), node);
    api.get("/pools", "List pools", list(|it| admin::pools(&[it.get()])), pools);
    api.get(
        "/machines",
        "List machines",
        list(|it| view::vm::listing(&[it.get()], &it.get())),
        machines,
    );
    api.get("/queues", "List queues", list(|it| admin::queues(&[it.get()])), queues);
    api.get(
        "/workspaces",
        "List workspaces",
        list(|it| admin::workspaces(&[it.get()])),
        workspaces,
    );
    api.get("/usage", "Get usage", list(|it| history::usage("", &[it.get()], Format::Json)), usage);
}

/// A list, with the key of its next page and what the CLI would print on stderr.
fn page(listing: &Listing, next: &str, warnings: Vec<String>) -> Value {
    let mut value = listing.to_json();
    (value["next"], value["warnings"]) = (next.into(), warnings.into());
    value
}

fn part(viewer: &Viewer, listing: &Listing, info: Option<v1::PageInfo>) -> Result<Response> {
    Ok(json(&page(listing, &info.unwrap_or_default().next_key, viewer.warnings())))
}

fn all(viewer: &Viewer, listing: &Listing) -> Result<Response> {
    part(viewer, listing, None)
}

fn user_item(user: v1::User) -> Item {
    Item { kind: "User", row: admin::users(&[user]).rows.remove(0), text: String::new() }
}

fn explanation(answer: &v1::ExplainResponse) -> Item {
    Item::new("Explanation", String::new(), view::explain::value(answer), String::new())
}

async fn user(viewer: Viewer, (): (), _: Nothing) -> Result<Response> {
    Ok(json(&user_item(viewer.user).to_json()))
}

async fn jobs(viewer: Viewer, (): (), filter: JobFilter) -> Result<Response> {
    let found = queries::jobs(&viewer, filter.request()?).await?;
    Ok(json(&page(&view::job::listing(&found.jobs, &found.now), &found.next, viewer.warnings())))
}

async fn job(viewer: Viewer, id: u64, _: Nothing) -> Result<Response> {
    let mut value = inspect::details(&viewer, id).await?.to_json();
    if let Some(warnings) = value["warnings"].as_array_mut() {
        warnings.extend(viewer.warnings().into_iter().map(Value::from));
    }
    Ok(json(&value))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Task {
    /// The index of a task of an array.
    task: Option<u32>,
}

async fn why(viewer: Viewer, id: u64, Task { task }: Task) -> Result<Response> {
    Ok(json(&explanation(&queries::explain(&viewer, id, task).await?).to_json()))
}

fn after(paging: Paging) -> Option<v1::Page> {
    Some(v1::Page { after_key: paging.after, ..Default::default() })
}

async fn tasks(viewer: Viewer, job_id: u64, paging: Paging) -> Result<Response> {
    let answer = viewer
        .client
        .tasks(v1::ListTasksRequest { job_id, page: after(paging), ..Default::default() })
        .await?;
    part(&viewer, &view::job::tasks(&answer.runs), answer.page)
}

async fn attempts(viewer: Viewer, job_id: u64, paging: Paging) -> Result<Response> {
    let answer = viewer
        .client
        .attempts(v1::AttemptsRequest { job_id, page: after(paging), tasks: None })
        .await?;
    part(&viewer, &view::job::attempts(&answer.attempts, &v1::Stamp::default()), answer.page)
}

async fn trials(viewer: Viewer, job_id: u64, _: Nothing) -> Result<Response> {
    let search = viewer.client.job(v1::GetJobRequest { job_id }).await?.search;
    let message = format!("job {job_id} is not a hyperparameter search");
    let mut search = search
        .ok_or_else(|| crate::error::WebError::invalid(message, "list its tasks and metrics"))?;
    let latest = yard_sdk::metrics::latest_or_warn(&viewer, &[job_id]).await;
    view::search::update(&mut search, &latest);
    let mut listing = view::search::listing(&search, Format::Json);
    for (row, trial) in listing.rows.iter_mut().zip(&search.trials) {
        view::metrics::add_json(&mut row.value, latest.iter().find(|it| it.task == trial.task));
    }
    all(&viewer, &listing)
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
struct MetricFilter {
    /// The index of a task of an array. By default, each page has one task.
    task: Option<u32>,
    /// A name, or a prefix followed by `*`.
    name: Option<String>,
    /// Downsamples each series to this many points; by default 1000, and 0: as stored.
    points: Option<u32>,
    /// The `next` value of the previous page.
    after: String,
}

async fn metrics(viewer: Viewer, job_id: u64, filter: MetricFilter) -> Result<Response> {
    let request = v1::ReadMetricsRequest {
        job_id,
        tasks: filter.task.map(|first| v1::TaskRange { first, len: 1 }),
        names: filter.name.into_iter().collect(),
        points_max: filter.points.unwrap_or(POINTS_MAX),
        page: Some(v1::Page { size: 1, after_key: filter.after, applied_index: 0 }),
        ..Default::default()
    };
    let answer = viewer.client.metrics(request).await?;
    if answer.series.is_empty() && filter.task.is_some() {
        // Fails if there is no such task.
        queries::explain(&viewer, job_id, filter.task).await?;
    }
    let reduced = answer
        .series
        .iter()
        .filter(|it| it.downsampled)
        .map(|it| format!("{} is downsampled", it.name));
    viewer.add_warnings(reduced.chain(answer.warnings));
    part(&viewer, &view::metrics::points(&answer.series), answer.page)
}

async fn outputs(viewer: Viewer, id: u64, query: FileQuery) -> Result<Response> {
    let answer = files::list(&viewer, id, &query).await?;
    part(&viewer, &view::file::listing(&answer.entries), answer.page)
}

async fn experiments(viewer: Viewer, (): (), paging: Paging) -> Result<Response> {
    let answer = queries::experiments(&viewer, paging).await?;
    part(&viewer, &history::experiments(&answer.experiments), answer.page)
}

async fn nodes(viewer: Viewer, (): (), _: Nothing) -> Result<Response> {
    all(&viewer, &view::node::listing(&queries::nodes(&viewer).await?))
}

async fn node(viewer: Viewer, node: String, _: Nothing) -> Result<Response> {
    viewer.client.prefer_leader().await?;
    Ok(json(&view::node::details(viewer.client.node(v1::GetNodeRequest { node }).await?).to_json()))
}

async fn pools(viewer: Viewer, (): (), _: Nothing) -> Result<Response> {
    all(&viewer, &admin::pools(&queries::pools(&viewer).await?))
}

async fn machines(viewer: Viewer, (): (), _: Nothing) -> Result<Response> {
    let found = queries::machines(&viewer, false).await?;
    all(&viewer, &view::vm::listing(&found.rows, &found.now))
}

async fn queues(viewer: Viewer, (): (), _: Nothing) -> Result<Response> {
    all(&viewer, &admin::queues(&queries::queues(&viewer).await?))
}

async fn workspaces(viewer: Viewer, (): (), _: Nothing) -> Result<Response> {
    all(&viewer, &admin::workspaces(&queries::workspaces(&viewer).await?))
}

async fn usage(viewer: Viewer, (): (), filter: UsageFilter) -> Result<Response> {
    all(
        &viewer,
        &history::usage(&filter.by, &queries::usage(&viewer, &filter).await?.rows, Format::Json),
    )
}
