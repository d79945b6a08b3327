//! `/jobs/ID/outputs` and `/jobs/ID/preview`: a job's outputs, and the files in them. Both
//! addresses show whatever their `path` refers to.
//!
//! - `overview`: the outputs of each node, batch results, and outputs at paths of the user's choice
//! - `directory`: a listing with thumbnails; `file`: the preview of a file
//! - `items`: the preview of the results of a map or a batch scoring job

mod directory;
mod file;
mod items;
mod overview;

use super::job_frame::{JobFrame, job_url};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::files::{self, FileQuery};
use crate::html;
use crate::html::layout::RefreshInterval;
use crate::input::{Query, with_query};
use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use serde::Deserialize;
use std::time::Duration;
use yard_common::spec::JobSpec;
use yard_present::{text, view};
use yard_proto::v1;

/// How long a page waits for a job's nodes when it checks the outputs for warnings.
const OUTPUT_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// A [`FileQuery`], and the parameters that only pages have.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct OutputsQuery {
    path: String,
    node: String,
    task: Option<u32>,
    attempt: u32,
    after: String,
    /// Shows a file as text, whatever its format.
    #[serde(rename = "text")]
    as_text: bool,
    /// Ignored here. It changes an image's URL when the file changes, so that a live page loads the
    /// image again.
    #[serde(rename = "version")]
    _version: String,
}

impl From<OutputsQuery> for FileQuery {
    fn from(OutputsQuery { path, node, task, attempt, after, .. }: OutputsQuery) -> FileQuery {
        FileQuery { path: path.trim_matches('/').into(), node, task, attempt, after }
    }
}

/// The relative URLs of one path in an output.
pub(super) struct OutputUrls {
    pub(super) browse: String,
    pub(super) download: String,
    pub(super) preview: String,
    image: String,
}

impl OutputUrls {
    /// The URL of the image in its current version.
    fn image_source(&self, entry: &v1::FileEntry) -> String {
        let version = format!("{}-{}", entry.modified_wall_ms, entry.size_bytes);
        with_query(&self.image, &[("version", &version)])
    }
}

pub(super) async fn page(
    viewer: AuthenticatedUser,
    Path(job_id): Path<u64>,
    Query(query): Query<OutputsQuery>,
) -> Result<Response> {
    let as_text = query.as_text;
    let mut query = FileQuery::from(query);
    let mut frame = JobFrame::load(&viewer, job_id, query.task).await?;
    let mut task_note = None;
    if frame.job.is_array && query.task.is_none() {
        // Choose the task to show, such as the best trial. `reason` is a sentence that explains the
        // choice to the user.
        let focus = frame.outputs_focus(&viewer).await;
        let first_task_note = focus.task.map(|task| format!("Task {task} is the first task."));
        task_note = focus.reason.or(first_task_note);
        query.task = focus.task;
        frame.task = focus.task;
    }
    let content = if query.path.is_empty() {
        overview::render(&viewer, &frame, &query).await
    } else {
        let result = render_path(&viewer, &frame, &query, as_text).await;
        result.unwrap_or_else(|error| {
            let message = html::empty_state(&error.message_with_fix());
            path_card(job_id, &query, html! {}, message)
        })
    };
    let body = html! {
        @if let Some(note) = task_note { p #task-note { (note) " This tab shows its outputs." } }
        (task_and_attempt_form(&frame.job, &query))
        (content)
    };
    let mut page = frame.wrap_in_page(&viewer, "/outputs", body);
    if !query.path.is_empty() {
        // Each update reads the directory or the file from its node again.
        page.refresh_interval = RefreshInterval::Slow;
    }
    Ok(page.respond(&viewer))
}

/// `/jobs/ID/image`: the source of a preview or a thumbnail.
pub(super) async fn image(
    viewer: AuthenticatedUser,
    Path(job_id): Path<u64>,
    Query(query): Query<OutputsQuery>,
) -> Result<Response> {
    let query = FileQuery::from(query);
    let location = query.locate(&viewer, job_id).await?;
    files::image::respond(&viewer.client, location, query.file_name()).await
}

/// For a finished job, adds warnings about outputs that are empty or lost, and about files that
/// belong to no declared output.
pub(super) async fn add_output_warnings(
    viewer: &AuthenticatedUser,
    JobFrame { job, details, .. }: &JobFrame,
) {
    let is_finished = job.ended.is_some();
    if !is_finished || job.archived {
        return;
    }
    let Ok(spec) = JobSpec::from_json(&details.spec) else { return };
    // Do not wait for nodes that are still collecting the job's files.
    let collection_timeout = Duration::ZERO;
    let list_outputs = yard_sdk::inspect::outputs(viewer, job, &details.spec, collection_timeout);
    let warning = match tokio::time::timeout(OUTPUT_CHECK_TIMEOUT, list_outputs).await {
        Ok(response) => view::output_warnings::render(job, &spec, &response),
        Err(_) => "cannot check the job's outputs: a node does not respond".into(),
    };
    if !warning.is_empty() {
        viewer.add_warnings([warning.trim().into()]);
    }
}

/// The URLs of `path` on `node`, in the task and the attempt of `query`. With an empty `node`, the
/// URLs name no node. With an empty `path`, `browse` is the list of all outputs.
pub(super) fn output_urls(job_id: u64, query: &FileQuery, node: &str, path: &str) -> OutputUrls {
    let attempt = attempt_text(query);
    let url_with_suffix = |suffix| {
        with_query(
            &job_url(job_id, suffix, query.task),
            &[("attempt", &attempt), ("node", node), ("path", path)],
        )
    };
    OutputUrls {
        browse: url_with_suffix("/outputs"),
        download: format!("api/v1/{}", url_with_suffix("/download")),
        preview: url_with_suffix("/preview"),
        image: url_with_suffix("/image"),
    }
}

fn attempt_text(query: &FileQuery) -> String {
    if query.attempt == 0 { String::new() } else { query.attempt.to_string() }
}

/// The form that opens the same path in another task or attempt. It omits the node, because that
/// task or attempt may have run on another one.
fn task_and_attempt_form(job: &v1::Job, query: &FileQuery) -> Markup {
    let task = query.task.map(|task| task.to_string()).unwrap_or_default();
    html! {
        @if job.is_array || job.attempt > 1 {
            form #filters .filters action={ "jobs/" (job.id) "/outputs" } {
                @if job.is_array { (html::input("Task", "task", &task, "")) }
                @if job.attempt > 1 {
                    (html::input("Attempt", "attempt", &attempt_text(query), "Latest"))
                }
                @if !query.path.is_empty() { input type="hidden" name="path" value=(query.path); }
                button { "Show" }
            }
        }
    }
}

async fn render_path(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    query: &FileQuery,
    as_text: bool,
) -> Result<Markup> {
    let job_id = frame.job.id;
    let location = query.locate(viewer, job_id).await?;
    // Put the node into all links, so that the request for each thumbnail need not find it again.
    let query = FileQuery { node: location.node.clone(), ..query.clone() };
    let client = &viewer.client;
    match files::list_if_directory(client, &location, &query.after, directory::PAGE_SIZE).await? {
        Some(listing) => Ok(directory::render(job_id, &query, &listing, &viewer.relative_url)),
        None => file::render(viewer, frame, &query, &location, as_text).await,
    }
}

/// A card whose title is the requested path, with a link to each parent directory.
fn path_card(job_id: u64, query: &FileQuery, buttons: Markup, body: Markup) -> Markup {
    const PARENT_LINKS_MAX: usize = 64;
    let separators = query.path.match_indices('/').take(PARENT_LINKS_MAX);
    let parents = separators.map(|(len, _)| &query.path[..len]);
    html! {
        section #file .card {
            div.row {
                h2.path.grow {
                    a href=(output_urls(job_id, query, "", "").browse) { "All outputs" }
                    @for parent in parents {
                        span.muted { " / " }
                        a href=(output_urls(job_id, query, &query.node, parent).browse) {
                            (render_file_name(parent.rsplit('/').next().unwrap_or_default()))
                        }
                    }
                    span.muted { " / " } (render_file_name(query.file_name()))
                    @if !query.node.is_empty() { span.muted { " on " (query.node) } }
                }
                (buttons)
            }
            (body)
        }
    }
}

/// Renders a file name, which a job chose and so is untrusted. The `bdi` element keeps the name's
/// writing direction from affecting the text around it.
fn render_file_name(name: &str) -> Markup {
    html! { bdi { (text::sanitize(name).replace(['\n', '\t'], "\u{fffd}")) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_of_many_slashes_has_a_limited_number_of_links() {
        let link_count = |depth| {
            let query = FileQuery { path: "a/".repeat(depth) + "b", ..FileQuery::default() };
            let card = path_card(1, &query, Markup::default(), Markup::default());
            card.into_string().matches("<a ").count()
        };
        assert_eq!([2, 1_000].map(link_count), [3, 65]);
    }
}
