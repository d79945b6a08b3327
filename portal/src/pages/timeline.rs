//! The attempts of a task on a time axis, and the ranks of one attempt.

use super::job::copyable_command;
use super::job_frame::{JobFrame, job_url};
use crate::html::{self, format_percent};
use crate::input::with_query;
use maud::{Markup, html};
use yard_present::{text, view};
use yard_proto::v1;

const PHASES: [&str; 3] = ["waiting", "preparing", "running"];
const ATTEMPTS_SHOWN_MAX: usize = 12;
const NODES_SHOWN_MAX: usize = 128;

/// Renders the phases of each attempt as a bar. `attempts` must be sorted newest first, and must
/// not be empty.
pub(super) fn render(frame: &JobFrame, attempts: &[v1::Attempt]) -> Markup {
    let attempts = &attempts[..attempts.len().min(ATTEMPTS_SHOWN_MAX)];
    let to_cluster_ms = |stamp: Option<v1::Stamp>| stamp.map(|stamp| stamp.cluster_ms);
    let job_end_at_ms = to_cluster_ms(frame.job.ended).unwrap_or(frame.now().cluster_ms);
    let includes_first_attempt = attempts.last().is_some_and(|oldest| oldest.attempt <= 1);
    // An attempt waits from the end of the previous one, or from the job's submission.
    let mut wait_started_at_ms =
        to_cluster_ms(frame.job.submitted).filter(|_| includes_first_attempt);
    // For each attempt, oldest first: when each of the `PHASES` starts, and when the last one ends.
    let mut bounds_by_attempt: Vec<[u64; 4]> = Vec::new();
    for attempt in attempts.iter().rev() {
        let ended_at_ms = to_cluster_ms(attempt.ended).unwrap_or(job_end_at_ms);
        // `granted` is when the attempt got its resources. The responding coordinator may lack that
        // stamp; `granted_cluster_ms` is the same moment, without the wall time.
        let granted_at_ms =
            to_cluster_ms(attempt.granted).or(attempt.granted_cluster_ms).unwrap_or(ended_at_ms);
        let queued_at_ms = wait_started_at_ms.unwrap_or(granted_at_ms);
        let started_at_ms = to_cluster_ms(attempt.started).unwrap_or(ended_at_ms);
        bounds_by_attempt.push([queued_at_ms, granted_at_ms, started_at_ms, ended_at_ms]);
        wait_started_at_ms = Some(ended_at_ms);
    }
    let [axis_start_at_ms, ..] = bounds_by_attempt[0];
    let [.., axis_end_at_ms] = bounds_by_attempt[bounds_by_attempt.len() - 1];
    let axis_duration_ms = axis_end_at_ms.saturating_sub(axis_start_at_ms);
    let axis_percent =
        |duration_ms: u64| format_percent(duration_ms as f64 / axis_duration_ms as f64);
    let logs_url = job_url(frame.job.id, "/logs", frame.task);
    let rows = html! {
        @for (attempt, bounds) in attempts.iter().rev().zip(&bounds_by_attempt) {
            @let number = attempt.attempt.to_string();
            @let state = text::attempt_state(attempt.state);
            @let phase_bounds = || bounds.iter().zip(&bounds[1..]);
            tr {
                td {
                    a href=(with_query(&logs_url, &[("attempt", &number)])) { "Attempt " (number) }
                }
                td.wide { svg.timeline aria-hidden="true" {
                    @for (phase, (start, end)) in PHASES.iter().zip(phase_bounds()) {
                        rect.(phase) x=(axis_percent(start.saturating_sub(axis_start_at_ms)))
                            width=(axis_percent(end.saturating_sub(*start)))
                            height="100%" rx="3" {}
                    }
                } }
                @for (start, end) in phase_bounds() {
                    td.num { (text::precise_duration(end.saturating_sub(*start))) }
                }
                td { (attempt.cause.as_ref().map_or(state, |it| cause_text(frame, it))) }
            }
        }
    };
    // A title that starts with `>` is right-aligned.
    let titles = ["Attempt", "Time", ">Waiting", ">Preparing", ">Running", "Result"];
    html! {
        (html::table("Attempts", &titles, rows))
        div.legend {
            @for phase in PHASES { span.(phase) { (phase) } }
            @if !includes_first_attempt {
                "Earlier attempts: "
                (copyable_command(&format!("yard show {} --attempts", frame.job.id)))
            }
        }
    }
}

/// A table of an attempt's assignments (`shares` in the API), with the ranks on each node.
pub(super) fn render_ranks(frame: &JobFrame, attempt: &v1::Attempt) -> Markup {
    // The stored record of a finished attempt lacks the resources and the exit status of each node.
    let has_node_details = attempt
        .shares
        .iter()
        .any(|assignment| assignment.amounts.is_some_and(|amounts| amounts.cpu_milli > 0));
    let logs_url = job_url(frame.job.id, "/logs", frame.task);
    let logs_url = with_query(&logs_url, &[("attempt", &attempt.attempt.to_string())]);
    let rows = html! {
        @for assignment in attempt.shares.iter().take(NODES_SHOWN_MAX) {
            @let first_rank = assignment.first_rank;
            @let amounts = assignment.amounts.unwrap_or_default();
            tr {
                td { (html::node_link(&assignment.node)) }
                td {
                    (first_rank)
                    // `ranks` is the number of ranks on this node.
                    @if assignment.ranks > 1 { "–" (first_rank + assignment.ranks - 1) }
                }
                @if has_node_details {
                    td {
                        @if let Some(exit) = &assignment.exit { (cause_text(frame, exit)) }
                        @else if assignment.silent_cluster_ms.is_some() { (html::badge("Stalled")) }
                        @else { (html::badge(&text::assignment_state(assignment.state))) }
                    }
                    td.num { (text::gpus(assigned_gpu_parts(&frame.job, assignment))) }
                    td.num { (text::cpus(amounts.cpu_milli)) }
                    td.num { (text::bytes(amounts.memory_bytes)) }
                }
                td {
                    a href=(with_query(&logs_url, &[("rank", &first_rank.to_string())])) {
                        "Rank " (first_rank)
                    }
                }
            }
        }
    };
    // A title that starts with `>` is right-aligned.
    let detail_titles: &[&str] =
        if has_node_details { &["State", ">GPUs", ">CPUs", ">Memory"] } else { &[] };
    let titles = [&["Node", "Ranks"], detail_titles, &["Log"]].concat();
    html! {
        (html::table("Ranks", &titles, rows))
        @if attempt.shares.len() > NODES_SHOWN_MAX {
            p.muted { "The first " (NODES_SHOWN_MAX) " of " (attempt.shares.len()) " nodes." }
        }
        @if !attempt.spares.is_empty() { p.muted { "Spare nodes: " (attempt.spares.join(", ")) } }
    }
}

/// A search stops a trial by canceling its task. The page has one name for that.
fn cause_text(frame: &JobFrame, cause: &v1::ExitCause) -> String {
    let trial = frame.task.and_then(|task| view::search::trial_of_task(&frame.details, task));
    trial
        .filter(|trial| trial.state() == v1::TrialState::Stopped)
        .filter(|_| cause.kind() == v1::ExitKind::Cancelled)
        .map_or_else(|| text::cause(cause), view::search::state_name)
}

/// The GPUs of an assignment, in ten-thousandths. The record of a finished attempt does not list
/// them, so they are then taken from the job's request.
pub(super) fn assigned_gpu_parts(job: &v1::Job, assignment: &v1::AttemptShare) -> u64 {
    if !assignment.gpu_uuids.is_empty() {
        return assignment.gpu_uuids.len() as u64 * u64::from(assignment.gpu_parts_each);
    }
    let group = job.groups.iter().find(|group| group.name == assignment.group);
    group.or(job.groups.first()).and_then(|group| group.gpus.as_ref()).map_or(0, |gpus| gpus.parts)
}
