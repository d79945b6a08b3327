//! The overview page of the Outputs tab, which shows where each of a job's outputs is stored.

use super::{add_output_warnings, output_urls};
use crate::app::AuthenticatedUser;
use crate::error::WebError;
use crate::files::FileQuery;
use crate::html::{self, card};
use crate::pages::checkpoint_card;
use crate::pages::job_frame::JobFrame;
use maud::{Markup, html};
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_present::view::batch_results::ResultsLocation;
use yard_present::{text, view};
use yard_proto::v1::{self, Role};

const RESULTS_FILE: &str = "results.jsonl";
const FAILED_FILE: &str = "failed.jsonl";

pub(super) async fn render(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    query: &FileQuery,
) -> Markup {
    let job = &frame.job;
    let request = v1::ListOutputsRequest {
        job_id: job.id,
        task: query.task,
        attempt: query.attempt,
        warnings_only: false,
    };
    let (response, checkpoint, ()) = tokio::join!(
        viewer.client.outputs(request),
        checkpoint_card::render(viewer, frame, query),
        add_output_warnings(viewer, frame),
    );
    let required_role = if job.owner == viewer.user.name { Role::User } else { Role::Operator };
    let overview = Overview {
        frame,
        query,
        spec: JobSpec::from_json(&frame.details.spec).ok(),
        can_read_files: viewer.has_role(required_role, &job.workspace),
    };
    let stored_outputs = match response {
        Ok(response) if !response.outputs.is_empty() || !response.undeclared.is_empty() => {
            Some(overview.outputs_table(&response))
        }
        Ok(_) => overview.no_outputs_message().map(|message| html::empty_state(&message)),
        Err(error) => Some(html::empty_state(&WebError::from(error).message_with_fix())),
    };
    html! {
        @if let Some(status) = frame.details.batch {
            (card("Batch results", overview.batch_results(status)))
        }
        (checkpoint)
        (overview.paths_card())
        @if let Some(body) = stored_outputs { (card("Outputs", body)) }
    }
}

struct Overview<'a> {
    frame: &'a JobFrame,
    query: &'a FileQuery,
    spec: Option<JobSpec>,
    can_read_files: bool,
}

impl Overview<'_> {
    fn outputs_table(&self, response: &v1::ListOutputsResponse) -> Markup {
        let job = &self.frame.job;
        let outputs: Vec<_> = response.outputs.iter().chain(&response.undeclared).collect();
        let spans_several_nodes = outputs.iter().any(|output| output.node != outputs[0].node);
        // A leading `>` right-aligns a column.
        let titles = ["Output", "Node", ">Files", ">Size", "Kept until", "Notes", "Download"];
        let rows = html! { @for output in &outputs { (self.output_row(output)) } };
        html! {
            (html::table("Outputs", &titles, rows))
            @if !response.busy_nodes.is_empty() { p.muted { "The files may still change." } }
            @if !self.can_read_files {
                p.muted { "Only the job's owner and operators can open its files." }
            } @else if job.is_array || spans_several_nodes {
                p.muted {
                    "Each download has the files of one task on one node. "
                    code { "yard files get " (job.id) } " downloads all of them."
                }
            }
        }
    }

    fn output_row(&self, output: &v1::JobOutput) -> Markup {
        let urls = output_urls(self.frame.job.id, self.query, &output.node, &output.name);
        let expires_wall_ms = view::outputs::expires_wall_ms(output);
        let is_kept = output.node_until_wall_ms.is_some() || output.copies > 0;
        // A row without a name stands for a node whose outputs are unknown.
        let is_known = !output.name.is_empty();
        html! {
            tr {
                td {
                    @if !is_known { "Unknown" }
                    @else if self.can_read_files { a href=(urls.browse) { (output.name) } }
                    @else { (output.name) }
                }
                td { (output.node) }
                td.num { @if is_known { (output.files) } }
                td.num { @if is_known { (text::bytes(output.size_bytes)) } }
                td {
                    @if let Some(wall_ms) = expires_wall_ms { (html::timestamp(wall_ms)) }
                    @else if output.files > 0 && is_kept { "The job is deleted" }
                }
                td.wrap {
                    @for note in [&output.problem, &output.note, &output.copy_problem] {
                        p { (note) }
                    }
                }
                td {
                    @if output.files > 0 && self.can_read_files {
                        a href=(urls.download) aria-label={ "Download " (output.name) } {
                            "Download"
                        }
                    }
                }
            }
        }
    }

    /// Why the cluster stores no files. Returns `None` if another card says where they are, or if
    /// the job's spec cannot be parsed.
    fn no_outputs_message(&self) -> Option<String> {
        let job = &self.frame.job;
        let spec = self.spec.as_ref().filter(|spec| spec.batch.is_none())?;
        if spec.outputs.0.is_empty() {
            return Some("The job has no outputs. Declare them in the job field `outputs`.".into());
        }
        if !spec.outputs.0.values().any(|output| output.is_stored()) {
            return None;
        }
        if job.ended.is_none() {
            return Some("The job has not stored any files yet.".into());
        }
        Some("No files (not found on any node or coordinator).".into())
    }

    /// The card that lists the outputs that the job file declares with `under` or an absolute
    /// `path`. The cluster does not store those. Empty if there are none.
    fn paths_card(&self) -> Markup {
        let job = &self.frame.job;
        let outputs = self.spec.iter().flat_map(|spec| &spec.outputs.0);
        let rows = html! {
            @for (name, output) in outputs {
                @let name = name.as_str();
                @let path = view::outputs::path_set_in_job(job, self.query.task, name, output);
                @if let Some(path) = path { tr { td { (name) } td.wrap { code { (path) } } } }
            }
        };
        let has_paths = !html::is_empty(&rows);
        let body = html! {
            (html::table("Outputs at paths", &["Output", "Directory"], rows))
            p.muted {
                "The job writes these files on its nodes or volumes. The cluster does not store "
                "them, so the portal cannot open them."
            }
        };
        html! { @if has_paths { (card("Outputs at paths", body)) } }
    }

    fn batch_results(&self, status: v1::BatchStatus) -> Markup {
        let job = &self.frame.job;
        let location = ResultsLocation::of(&self.frame.details);
        let counts =
            format!("{} of {} done", status.done, text::count(status.items.into(), "item"));
        html! {
            @if status.items > 0 {
                p { (counts) @if status.failed > 0 { ", " (status.failed) " failed" } "." }
            }
            @match &location {
                ResultsLocation::Expired | ResultsLocation::DeletedWithVms => {
                    p { "The results were " (location.results()) "." }
                }
                _ if !status.merged && job.ended.is_some() => {
                    p { "The job finished without merging its results. Rerun it to continue." }
                }
                ResultsLocation::Directory(directory) => {
                    p {
                        @if status.merged { "The results are in " }
                        @else { "When all items are scored, the results are written to " }
                        code { (directory) (RESULTS_FILE) } "."
                    }
                    @if status.merged && status.failed > 0 {
                        p { "The failed items are in " code { (directory) (FAILED_FILE) } "." }
                    }
                }
                ResultsLocation::Output(_) if status.merged => (self.result_links(status)),
                ResultsLocation::Output(_) => {
                    p { "The results appear here when all items are scored." }
                }
            }
        }
    }

    fn result_links(&self, status: v1::BatchStatus) -> Markup {
        let query = FileQuery { task: status.results_task, ..FileQuery::default() };
        let row = |name: &str, description: &str| {
            let path = format!("{}/{name}", Batch::RESULTS_OUTPUT);
            let no_node = "";
            let urls = output_urls(self.frame.job.id, &query, no_node, &path);
            html! {
                tr {
                    td { a href=(urls.preview) { (name) } }
                    td.wrap { (description) }
                    td { a href=(urls.download) aria-label={ "Download " (name) } { "Download" } }
                }
            }
        };
        let rows = html! {
            (row(RESULTS_FILE, "The result or the error of each item"))
            @if status.failed > 0 { (row(FAILED_FILE, "The items that failed")) }
        };
        html! {
            @if self.can_read_files {
                (html::table("Batch results", &["File", "Content", "Download"], rows))
            } @else {
                p.muted { "Only the job's owner and operators can open the results." }
            }
        }
    }
}
