//! The actions on a job, and the content of their dialogs. A job's page and the selection in the
//! job list have the same ones.

use super::job_frame::JobFrame;
use crate::actions::{self, Outcome};
use crate::adjust;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::html;
use crate::input::parse_form;
use crate::outcomes;
use maud::{Markup, html};
use serde::Deserialize;
use yard_common::spec::JobSpec;
use yard_common::spec::gang::Resources;
use yard_common::spec::scalar::Auto;
use yard_present::{text, view};
use yard_proto::v1::{self, Role};

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum JobAction {
    Rerun,
    #[serde(rename = "set")]
    Change,
    Hold,
    Release,
    Suspend,
    Resume,
    Cancel,
    Delete,
}

/// The words for an action.
pub(super) struct Wording {
    /// The last segment of the action's URL.
    pub(super) name: &'static str,
    pub(super) label: &'static str,
    pub(super) past_participle: &'static str,
    effect: &'static str,
}

/// Whether the viewer may hold, suspend, change, cancel or delete the job.
pub(super) fn may_control(viewer: &AuthenticatedUser, job: &v1::Job) -> bool {
    let required_role = if job.owner == viewer.user.name { Role::User } else { Role::Operator };
    viewer.has_role(required_role, &job.workspace)
}

impl JobAction {
    pub(super) const ALL: [JobAction; 8] = {
        use JobAction::{Cancel, Change, Delete, Hold, Release, Rerun, Resume, Suspend};
        [Rerun, Change, Hold, Release, Suspend, Resume, Cancel, Delete]
    };

    pub(super) fn wording(self) -> Wording {
        let (name, label, past_participle) = match self {
            JobAction::Rerun => ("rerun", "Rerun", "rerun"),
            JobAction::Change => ("set", "Change", "changed"),
            JobAction::Hold => ("hold", "Hold", "held"),
            JobAction::Release => ("release", "Release", "released"),
            JobAction::Suspend => ("suspend", "Suspend", "suspended"),
            JobAction::Resume => ("resume", "Resume", "resumed"),
            JobAction::Cancel => ("cancel", "Cancel", "canceled"),
            JobAction::Delete => ("delete", "Delete", "deleted"),
        };
        let effect = match self {
            JobAction::Rerun => "Submits a new job with the same code and settings.",
            JobAction::Change => {
                "A change also applies to running attempts. An empty field keeps its value."
            }
            JobAction::Hold => "No further attempt starts. Running ones continue.",
            JobAction::Release => "The waiting tasks can start again.",
            JobAction::Suspend => "Stops all tasks until you resume them.",
            JobAction::Resume => "The tasks return to their queue.",
            JobAction::Cancel => "Stops all tasks permanently.",
            JobAction::Delete => "Also deletes the logs and the stored outputs.",
        };
        Wording { name, label, past_participle, effect }
    }

    pub(super) fn is_permanent(self) -> bool {
        matches!(self, JobAction::Cancel | JobAction::Delete)
    }

    /// Whether the job's state and the viewer's role allow the action.
    pub(super) fn applies_to(self, viewer: &AuthenticatedUser, job: &v1::Job) -> bool {
        let has_finished = view::state::has_ended(job);
        let is_active = !has_finished && may_control(viewer, job);
        match self {
            // A rerun would ignore the dependency that has failed.
            JobAction::Rerun => {
                has_finished
                    && viewer.has_role(Role::User, &job.workspace)
                    && job.cause.is_none_or(|it| it.kind() != v1::ExitKind::DependencyFailed)
            }
            JobAction::Change | JobAction::Cancel => is_active,
            JobAction::Hold => is_active && job.held.is_none(),
            JobAction::Release => is_active && job.held.is_some(),
            JobAction::Suspend => is_active && job.suspended.is_none(),
            JobAction::Resume => is_active && job.suspended.is_some(),
            JobAction::Delete => has_finished && may_control(viewer, job),
        }
    }

    /// The explanation and the inputs of the dialog for one job or, without `frame`, for several.
    pub(super) fn dialog_content(
        self,
        viewer: &AuthenticatedUser,
        frame: Option<&JobFrame>,
    ) -> Markup {
        html! {
            p { (self.wording().effect) }
            @match self {
                JobAction::Rerun => (rerun_inputs(&viewer.user.name, frame)),
                JobAction::Change => (change_inputs(viewer, frame.map(|frame| &frame.job))),
                JobAction::Hold | JobAction::Suspend | JobAction::Cancel => (reason_input()),
                JobAction::Release | JobAction::Resume | JobAction::Delete => {},
            }
        }
    }

    /// Does the same as posting `form` to the action's URL.
    pub(super) async fn apply(
        self,
        caller: AuthenticatedUser,
        id: u64,
        form: &[u8],
    ) -> Result<Outcome> {
        match self {
            JobAction::Rerun => actions::rerun_job(caller, id, parse_form(form)?).await,
            JobAction::Change => adjust::set_job(caller, id, parse_form(form)?).await,
            JobAction::Hold => actions::hold_job(caller, id, parse_form(form)?).await,
            JobAction::Release => actions::release_job(caller, id, parse_form(form)?).await,
            JobAction::Suspend => actions::suspend_job(caller, id, parse_form(form)?).await,
            JobAction::Resume => actions::resume_job(caller, id, parse_form(form)?).await,
            JobAction::Cancel => actions::cancel_job(caller, id, parse_form(form)?).await,
            JobAction::Delete => actions::delete_job(caller, id, parse_form(form)?).await,
        }
    }
}

pub(super) fn reason_input() -> Markup {
    html::input("Reason", "reason", "", "Optional")
}

fn with_current_value(label: &str, value: Option<String>) -> String {
    value.map_or(label.into(), |value| format!("{label} (now {value})"))
}

fn time_limit_input(job: Option<&v1::Job>, placeholder: &str) -> Markup {
    let limit = job.map(|job| job.time_limit_ms.map_or("none".into(), text::duration));
    html::input(&with_current_value("Time limit per attempt", limit), "time_limit", "", placeholder)
}

fn change_inputs(viewer: &AuthenticatedUser, job: Option<&v1::Job>) -> Markup {
    let running_max =
        job.map(|job| job.running_max.map_or("no limit".into(), |max| max.to_string()));
    html! {
        (time_limit_input(job, "2d, +12h, -1h or none"))
        label {
            span { (with_current_value("Priority", job.map(|job| job.priority.to_string()))) }
            input type="number" name="priority" min="-1000" max="1000" placeholder="-1000 to 1000";
        }
        @if job.is_none_or(|job| job.is_array) {
            label {
                span { (with_current_value("Tasks at a time", running_max)) }
                input type="number" name="max_running" min="0" max=(u32::MAX)
                    placeholder="0 for no limit";
            }
        }
        @if viewer.is_operator() {
            @let options = [("", "Apply"), ("true", "Exceed, even if that delays other jobs")];
            (html::select("The queue's maximums", "force", "", &options))
        }
    }
}

fn rerun_inputs(viewer_name: &str, frame: Option<&JobFrame>) -> Markup {
    let job = frame.map(|frame| &frame.job);
    let spec = frame.and_then(|frame| JobSpec::from_json(&frame.details.spec).ok());
    let amounts = spec.as_ref().map(memory_amounts).unwrap_or_default();
    let memory = (!amounts.is_empty()).then(|| amounts.join(", "));
    let unfinished = match frame {
        Some(frame) => outcomes::describe_unfinished(&frame.details),
        None => Some("the unfinished work".into()),
    };
    let starts = match frame {
        Some(frame) => frame.start_choices.iter().map(|it| (it.name, &*it.description)).collect(),
        None => vec![
            ("", "continue each failed or canceled job from its checkpoint, where possible"),
            ("over", "start over"),
        ],
    };
    html! {
        p {
            "The new job belongs to you, " (viewer_name)
            @if let Some(job) = job.filter(|job| job.owner != viewer_name) {
                ", not to " (job.owner) ", and runs with your account and quota"
            }
            "."
        }
        @if let Some((default, _)) = starts.first() {
            (html::radios("Start", "start", default, &starts))
        }
        @let label = with_current_value("Memory per node", memory);
        (html::input(&label, "memory", "", "Unchanged; for example 8GiB"))
        @if amounts.len() > 1 {
            p.muted { "A role or an alternative with more memory keeps it, unless all have more." }
        }
        (time_limit_input(job, "Unchanged; for example 12h"))
        @if let Some(unfinished) = unfinished {
            @let only_unfinished = format!("Only {unfinished}");
            @let options = [("true", &*only_unfinished), ("", "Everything")];
            (html::select("Run", "failed", "true", &options))
        }
        @if let Some(frame) = frame.filter(|frame| frame.function().is_some()) {
            p.muted {
                "To correct the function, call "
                code { "yard.job(" (frame.job.id) ").retry(function)" } " in Python."
            }
        }
    }
}

/// The memory of each role or alternative of a job.
fn memory_amounts(spec: &JobSpec) -> Vec<String> {
    let format = |resources: &Resources| match resources.memory {
        Auto::Auto => "auto".into(),
        Auto::Fixed(bytes) => text::bytes(bytes.0),
    };
    if spec.roles.is_empty() {
        let alternatives = spec.any_of.iter().map(|alternative| &alternative.resources);
        return std::iter::once(&spec.resources).chain(alternatives).map(format).collect();
    }
    spec.roles.iter().map(|role| format!("{} {}", role.name, format(&role.resources))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dialog_names_the_owner_of_the_new_job() {
        let job = v1::Job { owner: "ann".into(), ..Default::default() };
        let frame = Some(&JobFrame { job, ..Default::default() });
        assert!(rerun_inputs("ann", frame).0.contains("belongs to you, ann."));
        assert!(rerun_inputs("root", frame).0.contains("belongs to you, root, not to ann,"));
    }
}
