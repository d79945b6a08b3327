//! Cancels, holds, releases or deletes the jobs that are selected in the list. The REST API has no
//! such operation: its clients send one request per job.

use crate::actions;
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::{self, selection};
use crate::input::parse_form;
use crate::pages::job_buttons::may_control;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use maud::{Markup, html};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;
use yard_present::output::Tone;
use yard_present::{text, view};
use yard_proto::v1;

/// The most jobs that can be selected for one operation.
const JOBS_MAX: usize = 1_000;
const CONCURRENT_CALLS_MAX: usize = 16;
/// No further job is tried after this time, so that the results arrive before the request's
/// timeout.
const NEW_CALLS_CUTOFF: Duration = Duration::from_secs(30);
/// The most failures that get a message of their own. The same limit applies to warnings.
const MESSAGES_MAX: usize = 20;
/// Passed to `WebError::invalid` if there is no fix to suggest.
const NO_FIX: &str = "";

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Operation {
    Hold,
    Release,
    Cancel,
    Delete,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SelectionForm {
    operation: Operation,
    /// Job ids, separated by commas.
    jobs: String,
    #[serde(default)]
    reason: String,
}

struct JobResult {
    job_id: u64,
    result: Result<()>,
}

/// Applies the operation that the user has confirmed in a dialog. Redirects to the job list, which
/// then names each job that could not be changed.
pub(in crate::pages) async fn change_selected_jobs(
    caller: AuthenticatedUser,
    body: Bytes,
) -> Result<Response> {
    let SelectionForm { operation, jobs, reason } = parse_form(&body)?;
    let deadline = Instant::now() + NEW_CALLS_CUTOFF;
    let change = async |job_id| {
        let result = if Instant::now() < deadline {
            operation.apply(&caller, job_id, reason.clone()).await
        } else {
            Err(WebError::invalid("the other jobs took too long", "try again"))
        };
        JobResult { job_id, result }
    };
    let calls: Vec<_> = parse_job_ids(&jobs)?.into_iter().map(&change).collect();
    let results: Vec<_> = stream::iter(calls).buffered(CONCURRENT_CALLS_MAX).collect().await;
    *caller.session.flash_messages.lock() = messages(operation, &results, caller.warnings());
    Ok(caller.app.site.redirect(&caller.relative_url))
}

/// The cell that selects a job, with the operations that the viewer may apply to it.
pub(super) fn checkbox_cell(viewer: &AuthenticatedUser, job: &v1::Job) -> Markup {
    let may_change = may_control(viewer, job);
    let operations = Operation::ALL.into_iter().filter(|operation| operation.applies_to(job));
    let names: Vec<_> = operations.filter(|_| may_change).map(Operation::name).collect();
    selection::cell(&job.id.to_string(), &format!("{} #{}", job.name, job.id), &names)
}

pub(super) fn toolbar_and_dialogs(viewer: &AuthenticatedUser) -> Markup {
    let operations = if viewer.can_submit() { &Operation::ALL[..] } else { &[] };
    let buttons = html! {
        @for operation in operations {
            button.danger[operation.is_permanent()] data-operation=(operation.name())
                data-opens={ (operation.name()) "-selection" } { (operation.label()) }
        }
    };
    html! {
        (selection::toolbar(buttons))
        @for operation in operations { (dialog(*operation, &viewer.relative_url)) }
    }
}

/// The dialog that confirms an operation. `tables.js` fills in the selected jobs.
fn dialog(operation: Operation, list_url: &str) -> Markup {
    let title = format!("{} the selected jobs", operation.label());
    html! {
        dialog id={ (operation.name()) "-selection" } aria-label=(title) {
            form.stack method="post" action=(list_url) {
                h2 { (title) "?" }
                p { (operation.effect()) }
                p.selected-labels.muted {}
                (html::hidden_input("operation", operation.name()))
                input type="hidden" name="jobs";
                @if matches!(operation, Operation::Hold | Operation::Cancel) {
                    (html::input("Reason", "reason", "", "Optional"))
                }
                div.row {
                    button.primary.danger[operation.is_permanent()] { (title) }
                    button formmethod="dialog" formnovalidate { "Close" }
                }
            }
        }
    }
}

impl Operation {
    const ALL: [Operation; 4] =
        [Operation::Hold, Operation::Release, Operation::Cancel, Operation::Delete];

    fn name(self) -> &'static str {
        match self {
            Operation::Hold => "hold",
            Operation::Release => "release",
            Operation::Cancel => "cancel",
            Operation::Delete => "delete",
        }
    }

    fn label(self) -> String {
        let (initial, rest) = self.name().split_at(1);
        initial.to_uppercase() + rest
    }

    fn past_participle(self) -> &'static str {
        match self {
            Operation::Hold => "held",
            Operation::Release => "released",
            Operation::Cancel => "canceled",
            Operation::Delete => "deleted",
        }
    }

    fn effect(self) -> &'static str {
        match self {
            Operation::Hold => "No further attempt starts. Running ones continue.",
            Operation::Release => "Their tasks can start again.",
            Operation::Cancel => "Stops the jobs permanently.",
            Operation::Delete => "Deletes the jobs with their logs and stored outputs.",
        }
    }

    fn is_permanent(self) -> bool {
        matches!(self, Operation::Cancel | Operation::Delete)
    }

    fn applies_to(self, job: &v1::Job) -> bool {
        let has_finished = view::state::has_ended(job);
        match self {
            Operation::Hold => !has_finished && job.held.is_none(),
            Operation::Release => !has_finished && job.held.is_some(),
            Operation::Cancel => !has_finished,
            Operation::Delete => has_finished,
        }
    }

    async fn apply(self, caller: &AuthenticatedUser, job_id: u64, reason: String) -> Result<()> {
        let client = &caller.client;
        match self {
            Operation::Hold => {
                client.hold(v1::HoldRequest { job_id, reason, ..Default::default() }).await?;
            }
            Operation::Release => {
                client.release(v1::ReleaseRequest { job_id, ..Default::default() }).await?;
            }
            Operation::Cancel => {
                let request = v1::CancelRequest { job_id, reason, ..Default::default() };
                if client.cancel(request).await?.tasks == 0 {
                    return Err(WebError::invalid("the job has no tasks left to cancel", NO_FIX));
                }
            }
            Operation::Delete => actions::delete_finished_job(caller, job_id).await?,
        }
        Ok(())
    }
}

fn parse_job_ids(list: &str) -> Result<BTreeSet<u64>> {
    let parse_id = |text: &str| {
        let invalid_id = |_| WebError::invalid(format!("invalid job id {text:?} in jobs"), NO_FIX);
        text.parse().map_err(invalid_id)
    };
    let job_ids: BTreeSet<u64> = list.split(',').map(parse_id).collect::<Result<_>>()?;
    if job_ids.len() > JOBS_MAX {
        let message = format!("{} jobs are selected", job_ids.len());
        return Err(WebError::invalid(message, &format!("select at most {JOBS_MAX}")));
    }
    Ok(job_ids)
}

/// The messages for the next page: how many jobs were changed, then the failures, then `warnings`.
fn messages(
    operation: Operation,
    results: &[JobResult],
    warnings: Vec<String>,
) -> Vec<(Tone, String)> {
    let verb = operation.name();
    let failures: Vec<_> = results
        .iter()
        .filter_map(|JobResult { job_id, result }| Some((job_id, result.as_ref().err()?)))
        .collect();
    let mut messages = Vec::new();
    if failures.len() < results.len() {
        let jobs = text::count((results.len() - failures.len()) as u64, "job");
        messages.push((Tone::Good, format!("{jobs} {}", operation.past_participle())));
    }
    for (job_id, error) in failures.iter().take(MESSAGES_MAX) {
        let cause = error.message_with_fix();
        messages.push((Tone::Bad, format!("cannot {verb} job {job_id}: {cause}")));
    }
    let other_ids: Vec<_> =
        failures.iter().skip(MESSAGES_MAX).map(|(job_id, _)| job_id.to_string()).collect();
    if !other_ids.is_empty() {
        let ids = other_ids.join(", ");
        messages.push((Tone::Bad, format!("cannot {verb} these jobs either: {ids}")));
    }
    let omitted_count = warnings.len().saturating_sub(MESSAGES_MAX);
    messages.extend(warnings.into_iter().take(MESSAGES_MAX).map(|text| (Tone::Plain, text)));
    if omitted_count > 0 {
        messages.push((Tone::Plain, format!("further warnings: {omitted_count}")));
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_job_that_could_not_be_changed_is_named() {
        let results = Vec::from_iter((0..23).map(|job_id| JobResult {
            job_id,
            result: if job_id == 0 { Ok(()) } else { Err(WebError::invalid("no", NO_FIX)) },
        }));
        let messages = messages(Operation::Hold, &results, Vec::new());
        assert_eq!(messages[0], (Tone::Good, "1 job held".into()));
        assert_eq!(messages[1], (Tone::Bad, "cannot hold job 1: no".into()));
        assert_eq!(messages[21..], [(Tone::Bad, "cannot hold these jobs either: 21, 22".into())]);
    }

    #[test]
    fn a_selection_has_a_limited_number_of_valid_ids() {
        assert_eq!(parse_job_ids("3,1,3").unwrap(), [1, 3].into());
        assert!(parse_job_ids("3,5[2]").is_err());
        let ids = Vec::from_iter((0..=JOBS_MAX).map(|id| id.to_string()));
        assert_eq!(parse_job_ids(&ids.join(",")).unwrap_err().fix, "select at most 1000");
    }
}
