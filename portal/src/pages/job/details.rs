//! The Details card: a job's properties.

use crate::app::AuthenticatedUser;
use crate::html;
use crate::input::{encode_segment, with_query};
use crate::pages::job_frame::{JobFrame, job_url};
use crate::pages::jobs;
use crate::python::{self, FunctionJob};
use maud::{Markup, html};
use serde_json::Value;
use yard_common::spec::JobSpec;
use yard_present::view::checkpoint_status::{newest_safe, step_noun};
use yard_present::{text, view};
use yard_proto::v1;
use yard_sdk::retry::COPY_LABEL;

const COMMAND_LINES_MAX: usize = 6;
const COMMAND_CHARS_MAX: usize = 400;
const COPIES_MAX: u32 = 20;

/// The first reruns and clones of a job. Empty if they cannot be read.
pub(super) async fn load_copies(viewer: &AuthenticatedUser, job: &v1::Job) -> Vec<v1::Job> {
    let page = v1::Page { size: COPIES_MAX, after_key: job.id.to_string(), applied_index: 0 };
    let labels = vec![format!("{COPY_LABEL}={}", job.id)];
    let request = v1::ListJobsRequest { page: Some(page), labels, ..Default::default() };
    viewer.client.jobs(request).await.unwrap_or_default().jobs
}

pub(super) fn render(
    frame: &JobFrame,
    spec: Option<&JobSpec>,
    explanation: &v1::Explanation,
    copies: &[v1::Job],
) -> Markup {
    let JobFrame { job, details, task, .. } = frame;
    let fields: Value = serde_json::from_str(&details.spec).unwrap_or_default();
    let owner_url = with_query("jobs", &[("owner", &job.owner)]);
    let queue_url = format!("queues/{}", encode_segment(&job.queue));
    let pool_url = format!("pools/{}", encode_segment(&job.pool));
    let time_limit = job.time_limit_ms.map(text::duration).unwrap_or_default();
    let parameters = task.map(|task| view::results::parameters(details, spec, task));
    let submitted = job.submitted.map(|stamp| html::timestamp(stamp.wall_ms));
    let image = fields["image"].as_str().or(fields["image"]["ref"].as_str());
    let function = frame.function();
    let items = function.zip(*task).and_then(|(function, task)| function.items_of(task));
    let original_id = fields["labels"][COPY_LABEL].as_str().and_then(|id| id.parse().ok());
    let protection = spec.and_then(|spec| describe_protection(frame, spec, explanation));
    let properties = html::description_list(&[
        ("Python", &function.map(describe_call).unwrap_or_default()),
        ("Function", &fields["labels"][python::FUNCTION_LABEL].as_str().unwrap_or_default()),
        ("Items", &items.map(python::format_items).unwrap_or_default()),
        ("Owner", &html! { (html::link(&owner_url, &job.owner)) " / " (job.workspace) }),
        ("Size", &jobs::size_text(job)),
        ("Per node", &describe_node_resources(job)),
        ("Queue", &html! { (html::link(&queue_url, &job.queue)) ", priority " (job.priority) }),
        ("Pool", &html! { @if !job.pool.is_empty() { (html::link(&pool_url, &job.pool)) } }),
        ("Experiment", &html::experiment_link(&job.experiment, &job.workspace)),
        ("Submitted", &submitted.unwrap_or_default()),
        ("Time limit", &time_limit),
        ("Protected by checkpoints", &protection.unwrap_or_default()),
        ("Copy of", &original_id.map(|id| jobs::link_with_name(id, "")).unwrap_or_default()),
        ("Run again as", &html! { @for copy in copies { (jobs::job_link(copy)) " " } }),
        ("Resumed", &view::job::describe_resumes(job)),
        ("Image", &image.unwrap_or_default()),
        ("Code", &details.code.as_ref().map(view::job::describe_code).unwrap_or_default()),
        ("Labels", &render_labels(&fields["labels"])),
        (
            "Parameters",
            &html! {
                @for (name, value) in parameters.iter().flatten() {
                    span.chip { (name) "=" (value) } " "
                }
            },
        ),
    ]);
    html! {
        @if function.is_none() { (render_command(frame, &fields)) }
        (properties)
    }
}

/// Whether a restart would continue the work. `explanation` is that of the page's task.
fn describe_protection(
    frame: &JobFrame,
    spec: &JobSpec,
    explanation: &v1::Explanation,
) -> Option<String> {
    let JobFrame { job, details, .. } = frame;
    if job.archived {
        return None;
    }
    if spec.batch.is_some() || matches!(frame.function(), Some(FunctionJob::Map { batch: 2.., .. }))
    {
        return Some("Yes, saved results are not computed again".into());
    }
    let Some(checkpoint) = &spec.checkpoint else { return Some("No".into()) };
    // The cluster neither copies that directory, nor knows which nodes can read it.
    let answer = if checkpoint.is_managed() {
        "Yes".into()
    } else {
        format!("Only on nodes that share {}", checkpoint.dir)
    };
    let (status, report) = match frame.task {
        Some(_) => (&explanation.managed_checkpoints, &explanation.checkpoint),
        None => (&details.managed_checkpoints, &job.checkpoint),
    };
    let newest = match status {
        // A safe checkpoint is useless if it cannot be read.
        Some(status) => (newest_safe(status).and_then(|safe| safe.step).min(status.resume_step))
            .map(|step| (status.task_index, status.has_snapshots, step)),
        None => report.as_ref().map(|it| (it.task_index, it.is_snapshot, it.step)),
    };
    Some(match newest {
        None if frame.has_finished() => "Turned on, but none is saved".into(),
        None => "Not yet, none is saved".into(),
        Some((task, is_snapshot, step)) if frame.is_whole_array() => {
            format!("{answer}, such as task {task} up to {} {step}", step_noun(is_snapshot))
        }
        Some((_, is_snapshot, step)) => {
            format!("{answer}, up to {} {step}", step_noun(is_snapshot))
        }
    })
}

fn describe_call(function: FunctionJob) -> Markup {
    html! {
        code { (function.call_name()) }
        @if let FunctionJob::Map { item_count, .. } = function {
            " over " (text::count(item_count, "item"))
        }
    }
}

/// The CPUs and the memory that the job requests explicitly.
fn describe_node_resources(job: &v1::Job) -> String {
    let [group] = &job.groups[..] else { return String::new() };
    let cpus = group.cpu_milli.map(|cpu_milli| format!("{} CPUs", text::cpus(cpu_milli)));
    cpus.into_iter().chain(group.memory_bytes.map(text::bytes)).collect::<Vec<_>>().join(", ")
}

/// Each label links to the jobs that have it.
fn render_labels(labels: &Value) -> Markup {
    let labels = labels.as_object().into_iter().flatten();
    let labels = labels.filter(|(key, _)| !python::is_internal_label(key) && *key != COPY_LABEL);
    html! {
        @for (key, value) in labels {
            @let label = format!("{key}={}", value.as_str().unwrap_or_default());
            a.chip href=(with_query("jobs", &[("q", &label)])) { (label) } " "
        }
    }
}

fn render_command(frame: &JobFrame, fields: &Value) -> Markup {
    let command = command_text(fields);
    let first_lines = command.lines().take(COMMAND_LINES_MAX).collect::<Vec<_>>().join("\n");
    let shown: String = first_lines.chars().take(COMMAND_CHARS_MAX).collect();
    html! {
        @if !command.is_empty() { pre.job-command { (shown) } }
        @if shown.len() < command.len() {
            p { a href=(job_url(frame.job.id, "/spec", frame.task)) { "Show the whole command" } }
        }
    }
}

/// The command of a job or a role with its arguments, or a line for each role.
fn command_text(fields: &Value) -> String {
    if let Some(roles) = fields["roles"].as_array() {
        let describe_role = |role: &Value| {
            format!("{}: {}", role["name"].as_str().unwrap_or_default(), command_text(role))
        };
        return roles.iter().map(describe_role).collect::<Vec<_>>().join("\n");
    }
    let shell_line = fields["command"].as_str().map(|line| line.trim_end().to_string());
    let lists = ["command", "args"].into_iter().filter_map(|key| fields[key].as_array());
    let arguments = lists.flatten().filter_map(Value::as_str).map(text::shell_quote);
    text::sanitize(&shell_line.into_iter().chain(arguments).collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn arguments_are_quoted_and_roles_are_named() {
        let fields = json!({"command": ["echo", "a b"], "args": ["c"]});
        assert_eq!(command_text(&fields), "echo 'a b' c");
        let fields = json!({"roles": [{"name": "ps", "command": "serve $PORT\n"}]});
        assert_eq!(command_text(&fields), "ps: serve $PORT");
    }
}
