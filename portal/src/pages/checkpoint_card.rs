//! The card on a job's outputs page that links to its newest managed checkpoint.

use super::job_frame::JobFrame;
use super::outputs::output_urls;
use crate::app::AuthenticatedUser;
use crate::files::FileQuery;
use crate::html::{self, card};
use maud::{Markup, html};
use yard_common::checkpoint_name::CheckpointName;
use yard_common::spec::JobSpec;
use yard_sdk::files::checkpoint;

/// Renders the card; empty for a job without managed checkpoints.
pub(super) async fn render(
    viewer: &AuthenticatedUser,
    JobFrame { job, details, .. }: &JobFrame,
    query: &FileQuery,
) -> Markup {
    let newest_name = CheckpointName::NEWEST;
    let spec = JobSpec::from_json(&details.spec);
    // The name refers to a checkpoint only if the job has managed checkpoints, and has no output of
    // that name.
    if !spec.is_ok_and(|spec| checkpoint::names_checkpoint(&spec, newest_name)) {
        return html! {};
    }
    // A checkpoint has the files of all nodes, so its location names no node.
    let no_node = "";
    let place = query.output_place(job.id, no_node, newest_name);
    let body = match checkpoint::describe(viewer, place).await {
        Ok(listing) => {
            // `newest_name` is an alias. `pinned_name` names the checkpoint that it resolved to.
            let step = CheckpointName::parse(&listing.pinned_name).and_then(|pinned| pinned.step);
            let urls = output_urls(job.id, query, no_node, newest_name);
            html! {
                p {
                    @if let Some(step) = step {
                        "The newest checkpoint is "
                        (if listing.is_snapshot { "snapshot " } else { "step " }) (step) "."
                    }
                    @else { "The job left files in its checkpoint directory." }
                }
                @for note in &listing.notes { p.muted { (note) } }
                div.row {
                    a.button href=(urls.browse) { "Browse" }
                    a.button href=(urls.download) { "Download as tar" }
                }
            }
        }
        Err(error) => html::empty_state(&error.message),
    };
    card("Checkpoint", body)
}
