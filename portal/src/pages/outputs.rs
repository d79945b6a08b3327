//! `/jobs/ID/outputs`: a job's outputs on each node, and the files in them.

use super::checkpoint_card;
use super::job_frame::{JobFrame, job_url};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::files::{self, FileQuery};
use crate::html::{self, card};
use crate::input::{Query, with_query};
use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use std::time::Duration;
use yard_common::spec::JobSpec;
use yard_present::{text, view};
use yard_proto::v1;

/// How long a page waits for a job's nodes when it checks the outputs for warnings.
const OUTPUT_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn page(
    viewer: AuthenticatedUser,
    Path(job_id): Path<u64>,
    Query(mut query): Query<FileQuery>,
) -> Result<Response> {
    let frame = JobFrame::load_with_default_task(&viewer, job_id, &mut query.task).await?;
    add_output_warnings(&viewer, &frame).await;
    let mut checkpoint = None;
    let content = if query.path.is_empty() {
        checkpoint = Some(checkpoint_card::render(&viewer, &frame, &query).await);
        render_outputs(&viewer, &frame, &query).await
    } else {
        render_directory(&viewer, job_id, &query).await
    };
    let filter_fields = frame.task_and_attempt_fields(query.attempt);
    let body = html! {
        @if !html::is_empty(&filter_fields) {
            form #filters .filters action={ "jobs/" (job_id) "/outputs" } {
                (filter_fields) button { "Show" }
            }
        }
        @if let Some(checkpoint) = checkpoint { (checkpoint) }
        (content.unwrap_or_else(|error| html::empty_state(&error.message_with_fix())))
    };
    Ok(frame.wrap_in_page(&viewer, "/outputs", body).respond(&viewer))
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
    let list_outputs = yard_sdk::inspect::outputs(viewer, job, &details.spec, Duration::ZERO);
    let warning = match tokio::time::timeout(OUTPUT_CHECK_TIMEOUT, list_outputs).await {
        Ok(response) => view::output_warnings::render(job, &spec, &response),
        Err(_) => "cannot check the job's outputs: a node does not respond".into(),
    };
    if !warning.is_empty() {
        viewer.add_warnings([warning.trim().into()]);
    }
}

/// The relative URLs that browse and download one path in an output.
pub(super) struct OutputUrls {
    pub(super) browse: String,
    pub(super) download: String,
}

pub(super) fn output_urls(job_id: u64, query: &FileQuery, node: &str, path: &str) -> OutputUrls {
    let attempt = if query.attempt == 0 { String::new() } else { query.attempt.to_string() };
    let url_with_suffix = |suffix| {
        with_query(
            &job_url(job_id, suffix, query.task),
            &[("attempt", &attempt), ("node", node), ("path", path)],
        )
    };
    OutputUrls {
        browse: url_with_suffix("/outputs"),
        download: format!("api/v1/{}", url_with_suffix("/download")),
    }
}

async fn render_outputs(
    viewer: &AuthenticatedUser,
    JobFrame { job, details, .. }: &JobFrame,
    query: &FileQuery,
) -> Result<Markup> {
    let request = v1::ListOutputsRequest {
        job_id: job.id,
        task: query.task,
        attempt: query.attempt,
        warnings_only: false,
    };
    let response = viewer.client.outputs(request).await?;
    let all_outputs = || response.outputs.iter().chain(&response.undeclared);
    let rows = html! {
        @for output in all_outputs() {
            @let urls = output_urls(job.id, query, &output.node, &output.name);
            @let expires_wall_ms = output.node_until_wall_ms.max(output.copies_until_wall_ms);
            // A row without a name stands for a node whose outputs are unknown.
            @let is_known = !output.name.is_empty();
            tr {
                td { @if is_known { a href=(urls.browse) { (output.name) } } @else { "Unknown" } }
                td { (output.node) }
                td.num { @if is_known { (output.files) } }
                td.num { @if is_known { (text::bytes(output.size_bytes)) } }
                td { @if let Some(wall_ms) = expires_wall_ms { (html::timestamp(wall_ms)) } }
                td.wrap {
                    @for note in [&output.problem, &output.note, &output.copy_problem] {
                        p { (note) }
                    }
                }
                td { @if output.files > 0 { a href=(urls.download) { (output.name) ".tar" } } }
            }
        }
    };
    // A leading `>` right-aligns a column.
    let titles = ["Output", "Node", ">Files", ">Size", "Kept until", "Notes", "Download"];
    let spec = JobSpec::from_json(&details.spec).ok();
    let outputs_at_user_paths = spec
        .iter()
        .flat_map(|spec| spec.outputs.0.iter())
        .filter(|(_, output)| !output.is_stored());
    let spans_several_nodes = all_outputs()
        .zip(all_outputs().skip(1))
        .any(|(output, next_output)| output.node != next_output.node);
    let is_still_running_or_collecting = !response.busy_nodes.is_empty();
    let body = html! {
        @if all_outputs().count() > 0 { (html::table("Outputs", &titles, rows)) }
        @else { (html::empty_state("No stored outputs. Declare them in the job field `outputs`.")) }
        @for (name, _) in outputs_at_user_paths {
            p { (name.as_str()) " is written to the path in the spec." }
        }
        @if is_still_running_or_collecting { p.muted { "The files may still change." } }
        @if job.is_array || spans_several_nodes {
            p.muted {
                "Each download has the files of one task on one node. "
                code { "yard files get " (job.id) } " downloads all of them."
            }
        }
    };
    Ok(card("Outputs", body))
}

async fn render_directory(
    viewer: &AuthenticatedUser,
    job_id: u64,
    query: &FileQuery,
) -> Result<Markup> {
    let response = files::list(viewer, job_id, query).await?;
    let urls_of = |path: &str| output_urls(job_id, query, &query.node, path);
    let rows = html! {
        @for entry in &response.entries {
            @let urls = urls_of(&format!("{}/{}", query.path, entry.name));
            @let has_utf8_name = !entry.not_utf8;
            tr {
                td.wrap {
                    @if entry.kind() == v1::FileKind::Directory && has_utf8_name {
                        a href=(urls.browse) { (entry.name) "/" }
                    } @else if entry.kind() == v1::FileKind::File && has_utf8_name {
                        a href=(urls.download) { (entry.name) }
                    } @else if entry.kind() == v1::FileKind::Link {
                        (entry.name) " → " (entry.link_target)
                    } @else {
                        (entry.name) span.muted { " (cannot be downloaded)" }
                    }
                }
                td.num {
                    @if entry.kind() == v1::FileKind::File { (text::bytes(entry.size_bytes)) }
                }
                td { (html::timestamp(entry.modified_wall_ms)) }
            }
        }
    };
    let (parent_path, _name) = query.path.rsplit_once('/').unwrap_or_default();
    let body = html! {
        div.row {
            a.button href=(urls_of(parent_path).browse) { "Up" }
            a.button href=(urls_of(&query.path).download) { "Download as tar" }
        }
        // A leading `>` right-aligns a column.
        (html::table("Files", &["Name", ">Size", "Modified"], rows))
        (html::pager(&viewer.relative_url, &response.page.unwrap_or_default().next_key))
    };
    Ok(card(format!("{} on {}", query.path, query.node).trim_end_matches(" on "), body))
}
