//! Applies an action to the jobs that are selected in the list. The REST API has no such operation:
//! its clients send one request per job.

use crate::actions::Outcome;
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::{self, Dialog, selection};
use crate::input::parse_form;
use crate::pages::job_actions::JobAction;
use crate::python::FunctionJob;
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use maud::{Markup, html};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;
use url::form_urlencoded;
use yard_present::output::Tone;
use yard_present::text;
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

/// The other fields of the form are those of the action.
#[derive(Deserialize)]
struct SelectionForm {
    operation: JobAction,
    /// Job ids, separated by commas.
    jobs: String,
}

struct JobResult {
    job_id: u64,
    result: Result<Outcome>,
}

/// Applies the action that the user has confirmed in a dialog. Redirects to the job list, which
/// then names each job that could not be changed.
pub(in crate::pages) async fn change_selected_jobs(
    caller: AuthenticatedUser,
    body: Bytes,
) -> Result<Response> {
    let SelectionForm { operation, jobs } = parse_form(&body)?;
    let fields =
        form_urlencoded::parse(&body).filter(|(name, _)| name != "operation" && name != "jobs");
    let form = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
    let deadline = Instant::now() + NEW_CALLS_CUTOFF;
    let change = async |job_id| {
        let result = if Instant::now() < deadline {
            apply(operation, &caller, job_id, &form).await
        } else {
            Err(WebError::invalid("the other jobs took too long", "try again"))
        };
        JobResult { job_id, result }
    };
    let calls: Vec<_> = parse_job_ids(&jobs)?.into_iter().map(&change).collect();
    let results: Vec<_> = stream::iter(calls).buffered(CONCURRENT_CALLS_MAX).collect().await;
    // If every job has refused a value, the dialog stays open for its correction.
    let errors = results.iter().map(|it| it.result.as_ref().err());
    let errors: Option<Vec<_>> =
        errors.map(|it| it.filter(|it| !it.field_and_text().0.is_empty())).collect();
    if let Some(error) = errors.and_then(|errors| errors.first().copied()) {
        return Err(error.clone());
    }
    *caller.session.flash_messages.lock() = messages(operation, &results, caller.warnings());
    Ok(caller.app.site.redirect(&caller.relative_url))
}

/// The cell that selects a job, with the actions that the viewer may apply to it.
pub(super) fn checkbox_cell(viewer: &AuthenticatedUser, job: &v1::Job) -> Markup {
    let actions = JobAction::ALL.into_iter().filter(|action| action.applies_to(viewer, job));
    let names: Vec<_> = actions.map(|action| action.wording().name).collect();
    selection::cell(&job.id.to_string(), &format!("{} #{}", job.name, job.id), &names)
}

pub(super) fn toolbar_and_dialogs(viewer: &AuthenticatedUser) -> Markup {
    let actions = if viewer.can_submit() { &JobAction::ALL[..] } else { &[] };
    let buttons = html! {
        @for action in actions {
            @let wording = action.wording();
            button.danger[action.is_permanent()] data-operation=(wording.name)
                data-opens={ (wording.name) "-selection" } { (wording.label) }
        }
    };
    html! {
        (selection::toolbar(buttons))
        @for action in actions { (dialog(viewer, *action)) }
    }
}

/// The dialog that confirms an action. `tables.js` fills in the selected jobs.
fn dialog(viewer: &AuthenticatedUser, action: JobAction) -> Markup {
    let wording = action.wording();
    let dialog = Dialog {
        id: &format!("{}-selection", wording.name),
        url: &viewer.relative_url,
        title: &format!("{} the selected jobs", wording.label),
        is_dangerous: action.is_permanent(),
    };
    dialog.render(html! {
        p.selected-labels.muted {}
        (html::hidden_input("operation", wording.name))
        input type="hidden" name="jobs";
        (action.dialog_content(viewer, /* frame */ None))
    })
}

async fn apply(
    action: JobAction,
    caller: &AuthenticatedUser,
    job_id: u64,
    form: &str,
) -> Result<Outcome> {
    // The list does not show whether a job is an executor's.
    if action == JobAction::Rerun {
        let spec = caller.client.job(v1::GetJobRequest { job_id }).await?.spec;
        if FunctionJob::of(&spec).is_some_and(FunctionJob::needs_its_caller) {
            return Err(WebError::invalid("its calls came from a Python program", NO_FIX));
        }
    }
    action.apply(caller.clone(), job_id, form.as_bytes()).await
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
    action: JobAction,
    results: &[JobResult],
    warnings: Vec<String>,
) -> Vec<(Tone, String)> {
    let wording = action.wording();
    let verb = wording.label.to_lowercase();
    let failures: Vec<_> = results
        .iter()
        .filter_map(|JobResult { job_id, result }| Some((job_id, result.as_ref().err()?)))
        .collect();
    let mut messages = Vec::new();
    if failures.len() < results.len() {
        let jobs = text::count((results.len() - failures.len()) as u64, "job");
        let pairs = results.iter().flat_map(|JobResult { job_id, result }| {
            let new_ids = result.iter().flat_map(|outcome| &outcome.job_ids);
            new_ids.map(move |new_id| format!("{job_id} as {new_id}"))
        });
        let pairs = pairs.collect::<Vec<_>>().join(", ");
        let suffix = if pairs.is_empty() { pairs } else { format!(": {pairs}") };
        messages.push((Tone::Good, format!("{jobs} {}{suffix}", wording.past_participle)));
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
            result: if job_id == 0 {
                Ok(Outcome::default())
            } else {
                Err(WebError::invalid("no", NO_FIX))
            },
        }));
        let messages = messages(JobAction::Hold, &results, Vec::new());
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
