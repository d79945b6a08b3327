//! `/jobs/ID/outputs`: a job's outputs on each node, and the files in them.

use super::job_frame::{Frame, address};
use crate::app::Viewer;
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

/// How long the summary of a job waits for its nodes.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn page(
    viewer: Viewer,
    Path(id): Path<u64>,
    Query(mut query): Query<FileQuery>,
) -> Result<Response> {
    let frame = Frame::load_task(&viewer, id, &mut query.task).await?;
    warn(&viewer, &frame).await;
    let content = if query.path.is_empty() {
        outputs(&viewer, &frame, &query).await
    } else {
        directory(&viewer, id, &query).await
    };
    let choosers = frame.choosers(query.attempt);
    let body = html! {
        @if !choosers.0.is_empty() {
            form #filters .filters action={ "jobs/" (id) "/outputs" } {
                (choosers) button { "Show" }
            }
        }
        (content.unwrap_or_else(|error| html::empty(&error.line())))
    };
    Ok(frame.page(&viewer, "/outputs", body).show(&viewer))
}

/// Warns about empty or lost outputs and undeclared files of a finished job.
pub(super) async fn warn(viewer: &Viewer, Frame { job, details, .. }: &Frame) {
    let spec = (job.ended.is_some() && !job.archived).then(|| JobSpec::from_json(&details.spec));
    let Some(Ok(spec)) = spec else { return };
    let found = yard_sdk::inspect::outputs(viewer, job, &details.spec, Duration::ZERO);
    let text = match tokio::time::timeout(CHECK_TIMEOUT, found).await {
        Ok(found) => view::output_warnings::render(job, &spec, &found),
        Err(_) => "cannot check the job's outputs: a node does not respond".into(),
    };
    viewer.add_warnings((!text.is_empty()).then(|| text.trim().into()));
}

/// The addresses that browse and that download a path.
fn addresses(id: u64, query: &FileQuery, node: &str, path: &str) -> [String; 2] {
    let attempt = if query.attempt == 0 { String::new() } else { query.attempt.to_string() };
    let with = |tab| {
        with_query(
            &address(id, tab, query.task),
            &[("attempt", &attempt), ("node", node), ("path", path)],
        )
    };
    [with("/outputs"), format!("api/v1/{}", with("/download"))]
}

async fn outputs(
    viewer: &Viewer,
    Frame { job, details, .. }: &Frame,
    query: &FileQuery,
) -> Result<Markup> {
    let request = v1::ListOutputsRequest {
        job_id: job.id,
        task: query.task,
        attempt: query.attempt,
        warnings_only: false,
    };
    let found = viewer.client.outputs(request).await?;
    let all = || found.outputs.iter().chain(&found.undeclared);
    let rows = html! {
        @for it in all() {
            @let [browse, download] = addresses(job.id, query, &it.node, &it.name);
            @let until = it.node_until_wall_ms.max(it.copies_until_wall_ms);
            tr {
                td { @if !it.name.is_empty() { a href=(browse) { (it.name) } } @else { "Unknown" } }
                td { (it.node) }
                td.num { @if !it.name.is_empty() { (it.files) } }
                td.num { @if !it.name.is_empty() { (text::bytes(it.size_bytes)) } }
                td { @if let Some(until) = until { (html::time(until)) } }
                td.wrap { @for note in [&it.problem, &it.note, &it.copy_problem] { p { (note) } } }
                td { @if it.files > 0 { a href=(download) { (it.name) ".tar" } } }
            }
        }
    };
    let titles = ["Output", "Node", ">Files", ">Size", "Kept until", "Notes", "Download"];
    let spec = JobSpec::from_json(&details.spec).ok();
    let elsewhere =
        spec.iter().flat_map(|it| it.outputs.0.iter()).filter(|(_, it)| !it.is_stored());
    let body = html! {
        @if all().count() > 0 { (html::table("Outputs", &titles, rows)) }
        @else { (html::empty("No stored outputs. Declare them in the job field `outputs`.")) }
        @for (name, _) in elsewhere { p { (name.as_str()) " is written to the path in the spec." } }
        @if !found.busy_nodes.is_empty() { p.muted { "The files may still change." } }
        @if job.is_array || all().zip(all().skip(1)).any(|(a, b)| a.node != b.node) {
            p.muted {
                "Each download has the files of one task on one node. "
                code { "yard files get " (job.id) } " downloads all of them."
            }
        }
    };
    Ok(card("Outputs", body))
}

async fn directory(viewer: &Viewer, id: u64, query: &FileQuery) -> Result<Markup> {
    let found = files::list(viewer, id, query).await?;
    let at = |path: &str| addresses(id, query, &query.node, path);
    let rows = html! {
        @for entry in &found.entries {
            @let [browse, download] = at(&format!("{}/{}", query.path, entry.name));
            tr {
                td.wrap {
                    @match (entry.kind(), entry.not_utf8) {
                        (v1::FileKind::Directory, false) => a href=(browse) { (entry.name) "/" },
                        (v1::FileKind::File, false) => a href=(download) { (entry.name) },
                        (v1::FileKind::Link, _) => { (entry.name) " → " (entry.link_target) },
                        _ => { (entry.name) span.muted { " (cannot be downloaded)" } },
                    }
                }
                td.num {
                    @if entry.kind() == v1::FileKind::File { (text::bytes(entry.size_bytes)) }
                }
                td { (html::time(entry.modified_wall_ms)) }
            }
        }
    };
    let body = html! {
        div.row {
            a.button href=(at(query.path.rsplit_once('/').unwrap_or_default().0)[0]) { "Up" }
            a.button href=(at(&query.path)[1]) { "Download as tar" }
        }
        (html::table("Files", &["Name", ">Size", "Modified"], rows))
        (html::pager(&viewer.address, &found.page.unwrap_or_default().next_key))
    };
    Ok(card(format!("{} on {}", query.path, query.node).trim_end_matches(" on "), body))
}
