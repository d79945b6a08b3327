//! Why a task waits, and the quota of its workspace.

use super::status::Explained;
use crate::app::AuthenticatedUser;
use crate::input::encode_segment;
use crate::pages::job_frame::job_url;
use crate::{html, quotas};
use maud::{Markup, PreEscaped, html};
use yard_present::view::constraint_jobs::JobList;
use yard_present::view::quota::Quotas;
use yard_present::{text, view};
use yard_proto::v1::constraint::What as Constraint;
use yard_proto::v1::{self, PendingReason};

/// The job's workspace with its quota, if the job has waiting tasks.
pub(super) async fn load_workspace(
    viewer: &AuthenticatedUser,
    job: &v1::Job,
) -> Option<v1::Workspace> {
    job.counts.filter(|counts| counts.queued > 0)?;
    let request = v1::GetWorkspaceRequest { workspace: job.workspace.clone() };
    viewer.client.call(request).await.ok()?.workspace
}

/// Completes a sentence that begins with "Waiting".
pub(super) fn describe_reason(reason: PendingReason) -> &'static str {
    match reason {
        PendingReason::Unspecified => "in its queue",
        PendingReason::Resources => "for free resources",
        PendingReason::Priority => "behind other jobs in the queue",
        PendingReason::QueueLimit => "because of the queue's quota",
        PendingReason::OwnerLimit => "because of its owner's quota",
        PendingReason::WorkspaceLimit => "because of the workspace's quota",
        PendingReason::QueueClosed => "until its queue is opened",
        PendingReason::Held => "until it is released from its hold",
        PendingReason::Suspended => "until it is resumed",
        PendingReason::Dependency => "for other jobs to finish",
        PendingReason::NotBefore => "for its start time",
        PendingReason::Backoff => "to retry after a failure",
        PendingReason::ArrayThrottle => "for other tasks of the job",
        PendingReason::NodesInDoubt => "for nodes that are unreachable, or still stopping a job",
        PendingReason::PlannedDrain => "because nodes are drained before it could finish",
        PendingReason::Unsatisfiable => "for nodes that the cluster does not have",
    }
}

pub(super) fn render(explained: &Explained<'_>, workspace: Option<&v1::Workspace>) -> Markup {
    let Explained { frame, explanation, now, prose, .. } = explained;
    let job = &frame.job;
    html! {
        @for constraint in view::constraint::causes(explanation) {
            @let text = text::sanitize(&view::constraint::display_text(constraint, now.cluster_ms));
            @match &constraint.what {
                // A user wrote the reason, so nothing in it is a command or a link.
                Some(Constraint::Held(_) | Constraint::Suspended(_)) => {
                    div.point { p.capitalized { (text.trim_end_matches([':', ' '])) } }
                }
                Some(Constraint::Dependency(jobs)) => (render_job_list(&jobs.into())),
                Some(Constraint::Claimed(jobs)) => (render_job_list(&jobs.into())),
                Some(Constraint::HeldBy(jobs)) => (render_job_list(&jobs.into())),
                _ => (prose.item(&text)),
            }
        }
        @if let Some(workspace) = workspace { p { (describe_quota(workspace)) } }
        div.row {
            a.button href=(quotas::url(&job.workspace)) { "Quota of " (job.workspace) }
            a.button href={ "queues/" (encode_segment(&job.queue)) } { "Queue " (job.queue) }
            span.muted { "Pending reason: " code { (text::reason(explanation.reason)) } }
        }
    }
}

fn render_job_list(list: &JobList) -> Markup {
    // Apart from the links, the text has only numbers and fixed words, so it needs no escaping.
    let no_tab_suffix = "";
    let link = |id: u64| {
        html::link(&job_url(id, no_tab_suffix, /* task */ None), id.to_string()).into_string()
    };
    html! { div.point { p.capitalized { (PreEscaped(list.format_with(link))) } } }
}

fn describe_quota(workspace: &v1::Workspace) -> String {
    let quotas = Quotas::of_workspace(workspace).line("Its quota");
    let quotas = if quotas.is_empty() { "It has no quota" } else { quotas.trim_end() };
    let held = workspace.held.unwrap_or_default();
    format!(
        "Workspace {} is using {} GPUs and {} CPUs. {quotas}.",
        workspace.name,
        text::gpus(held.gpu_parts),
        text::cpus(held.amounts.unwrap_or_default().cpu_milli)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_ids_are_linked_but_node_counts_with_the_same_value_are_not() {
        let holders = vec![
            v1::Holder { job_id: 3, nodes: 16, gpu_parts: 0 },
            v1::Holder { job_id: 16, nodes: 3, gpu_parts: 0 },
        ];
        let list = JobList::from(&v1::Holders { holders, hidden: None });
        let page = render_job_list(&list).into_string().replace('"', "'");
        let expected = "job <a href='jobs/3'>3</a> (16 nodes), <a href='jobs/16'>16</a> (3 nodes)";
        assert!(page.contains(expected), "{page}");
    }
}
