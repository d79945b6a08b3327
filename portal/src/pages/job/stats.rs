//! The numbers at the top of a job's page: progress, finish, duration, usage and goodput.

use super::progress::StepProgress;
use super::usage::{ATTEMPTS_MAX, PricedAttempts, Usage};
use crate::html::{self, stat_card};
use crate::outcomes::Outcomes;
use crate::pages::job_frame::{JobFrame, job_url};
use maud::{Markup, html};
use yard_present::view::metrics::format_number;
use yard_present::{text, view};
use yard_proto::v1;

const UNKNOWN: &str = "–";

/// The responses from which the numbers are computed, in addition to the job itself.
pub(super) struct Measurements<'a> {
    pub(super) priced_attempts: &'a PricedAttempts,
    pub(super) steps: Option<StepProgress>,
    pub(super) training: Option<v1::TrainingStatus>,
    pub(super) goodput: Option<&'a v1::Goodput>,
    /// The estimated time until a waiting task starts.
    pub(super) start_in_ms: Option<u64>,
}

pub(super) fn render(frame: &JobFrame, measurements: &Measurements<'_>) -> Markup {
    let usage = measurements.priced_attempts.usage(frame);
    html! {
        div #job-stats .stats {
            (progress_card(frame, measurements.steps, measurements.training))
            (finish_card(frame, measurements, &usage))
            (duration_card(frame, measurements.priced_attempts, &usage))
            (usage_card(frame, measurements.priced_attempts, &usage))
            (goodput_card(frame, measurements.goodput))
        }
    }
}

fn progress_card(
    frame: &JobFrame,
    steps: Option<StepProgress>,
    training: Option<v1::TrainingStatus>,
) -> Markup {
    let percent = |done: u64, total: u64| (u128::from(done) * 100 / u128::from(total)).min(100);
    if frame.is_whole_array()
        && let Some(outcomes) = frame.map_failures.outcomes.or_else(|| Outcomes::of(&frame.details))
    {
        // The status of batch scoring has a percentage of its own, which includes failed items.
        let value = match frame.details.batch {
            Some(batch) if batch.failed > 0 => {
                format!("{} / {}", outcomes.complete(), outcomes.total)
            }
            _ => format!("{}%", percent(outcomes.complete(), outcomes.total)),
        };
        return stat_card("Progress", value, html! { (outcomes.describe()) (outcomes.meter()) });
    }
    let steps = steps.or_else(|| {
        let status = training.filter(|status| status.epoch.is_none())?;
        let total = status.total_steps.filter(|total| *total > 0);
        Some(StepProgress { current: status.step?, total, step_ms: None })
    });
    let status = training.as_ref().map(view::training::describe);
    let Some(StepProgress { current: done, total: Some(total), .. }) = steps else {
        return match (steps, status) {
            (Some(steps), Some(status)) => stat_card("Progress", steps.current, status),
            (Some(steps), None) => {
                stat_card("Progress", steps.current, "steps; no total is reported")
            }
            (None, Some(status)) => stat_card("Progress", UNKNOWN, status),
            (None, None) if frame.job.attempt == 0 => stat_card("Progress", UNKNOWN, "not started"),
            (None, None) => stat_card("Progress", UNKNOWN, "no steps are known"),
        };
    };
    let detail = html! {
        (done) " of " (text::count(total, "step"))
        @if let Some(training) = &training { br; (view::training::describe_last_step(training)) }
        (html::meter(done as f64 / total as f64))
    };
    stat_card("Progress", format!("{}%", percent(done, total)), detail)
}

fn finish_card(frame: &JobFrame, measurements: &Measurements<'_>, usage: &Usage) -> Markup {
    let now = frame.now();
    let absolute_time = |delay_ms: u64| html::timestamp(now.wall_ms.saturating_add(delay_ms));
    let latest_attempt = measurements.priced_attempts.attempts.first();
    if frame.has_finished() {
        let task_end = frame.task.and(latest_attempt).and_then(|attempt| attempt.ended);
        let Some(ended) = task_end.or(frame.job.ended) else {
            return stat_card("Finished", UNKNOWN, "");
        };
        let age = text::duration(now.wall_ms.saturating_sub(ended.wall_ms));
        return stat_card(
            "Finished",
            html! { (age) small { " ago" } },
            html::timestamp(ended.wall_ms),
        );
    }
    if !frame.is_running() {
        return match measurements.start_in_ms {
            Some(delay_ms) => {
                stat_card("Estimated start", relative_time(delay_ms), absolute_time(delay_ms))
            }
            None => stat_card("Estimated finish", UNKNOWN, "not running"),
        };
    }
    let deadline_at_ms = latest_attempt.and_then(|attempt| attempt.deadline_cluster_ms);
    let limit_in_ms = deadline_at_ms
        .filter(|_| !frame.is_whole_array())
        .map(|deadline_at_ms| deadline_at_ms.saturating_sub(now.cluster_ms));
    let is_stalled = match &frame.task_status {
        Some(status) => status.silent_cluster_ms.is_some(),
        None => is_whole_job_stalled(&frame.job),
    };
    let remaining_ms = remaining_ms(frame, measurements.steps, usage).filter(|_| !is_stalled);
    match (remaining_ms, limit_in_ms) {
        (Some(remaining_ms), Some(limit_in_ms)) if remaining_ms > limit_in_ms => {
            let limit = text::duration(limit_in_ms);
            let warning = html! { span.danger { "but its time limit is in " (limit) } };
            stat_card("Estimated finish", relative_time(remaining_ms), warning)
        }
        (Some(remaining_ms), _) => {
            stat_card("Estimated finish", relative_time(remaining_ms), absolute_time(remaining_ms))
        }
        (None, Some(limit_in_ms)) => {
            stat_card("Time limit", relative_time(limit_in_ms), absolute_time(limit_in_ms))
        }
        (None, None) if is_stalled => stat_card("Estimated finish", UNKNOWN, "no progress"),
        (None, None) => stat_card("Estimated finish", UNKNOWN, "no speed or total is known"),
    }
}

/// Whether a job is stalled or hung. An array counts as stalled only if all its running tasks hang.
fn is_whole_job_stalled(job: &v1::Job) -> bool {
    let running_count = job.counts.unwrap_or_default().running;
    view::job::is_stalled(job) && (!job.is_array || job.hung_attempts >= running_count.max(1))
}

fn relative_time(delay_ms: u64) -> Markup {
    html! { small { "in " } (text::duration(delay_ms)) }
}

/// The estimated time until the job or task finishes. For an array, assumes that its tasks continue
/// to finish at their average rate so far.
fn remaining_ms(frame: &JobFrame, steps: Option<StepProgress>, usage: &Usage) -> Option<u64> {
    if !frame.is_whole_array() {
        return steps?.remaining_ms();
    }
    if frame.details.batch.is_some() {
        return view::progress::remaining_ms(&frame.details);
    }
    let outcomes = Outcomes::of(&frame.details).filter(|tasks| tasks.finished() > 0)?;
    let (done, total) = (outcomes.finished(), outcomes.total);
    let elapsed_ms = job_duration_ms(frame, usage);
    Some((elapsed_ms as f64 * total.saturating_sub(done) as f64 / done as f64) as u64)
}

/// The time from the job's first attempt until its end, or until now if it has not finished. If no
/// attempt is known, the time counts from the submission.
fn job_duration_ms(frame: &JobFrame, usage: &Usage) -> u64 {
    let submitted_at_ms = frame.job.submitted.unwrap_or_default().cluster_ms;
    let end_at_ms = frame.job.ended.unwrap_or(frame.now()).cluster_ms;
    end_at_ms.saturating_sub(usage.wait_ended_at_ms.unwrap_or(submitted_at_ms))
}

fn duration_card(frame: &JobFrame, priced_attempts: &PricedAttempts, usage: &Usage) -> Markup {
    if let Some(id) = frame.task_status.as_ref().and_then(|task| task.inherited_from_job_id) {
        let link = html::link(&job_url(id, "", frame.task), text::job_selector(id, frame.task));
        return stat_card("Inherited from", link, "did not run again");
    }
    let submitted_at_ms = frame.job.submitted.unwrap_or_default().cluster_ms;
    let Some(wait_ended_at_ms) = usage.wait_ended_at_ms else {
        let since_submission = text::duration(job_duration_ms(frame, usage));
        return match frame.latest_attempt_number() {
            0 if frame.has_finished() => stat_card("Duration", UNKNOWN, "never started"),
            0 => stat_card("Waiting for", since_submission, "since its submission"),
            _ if frame.task.is_some() => stat_card("Duration", UNKNOWN, "no longer recorded"),
            _ => stat_card("Duration", since_submission, "since its submission"),
        };
    };
    let wait = text::duration(wait_ended_at_ms.saturating_sub(submitted_at_ms));
    let covers_several_tasks =
        |attempt: &v1::Attempt| attempt.tasks.is_some_and(|tasks| tasks.len > 1);
    let detail = match frame.latest_attempt_number() {
        _ if priced_attempts.is_partial => "without the earliest attempts".into(),
        _ if frame.task.is_some() && priced_attempts.attempts.iter().any(covers_several_tasks) => {
            "together with neighboring tasks".into()
        }
        count @ 2.. if !frame.is_whole_array() => format!("in {count} attempts"),
        _ => format!("after waiting {wait}"),
    };
    let duration_ms =
        if frame.is_whole_array() { job_duration_ms(frame, usage) } else { usage.held_ms };
    stat_card("Duration", text::precise_duration(duration_ms), detail)
}

fn usage_card(frame: &JobFrame, priced_attempts: &PricedAttempts, usage: &Usage) -> Markup {
    let has_gpus = frame.job.gpu_parts > 0;
    let label = if has_gpus { "GPU-hours" } else { "CPU-hours" };
    let search = frame.details.search.as_ref().filter(|_| has_gpus && frame.is_whole_array());
    // Each task has its own attempts, so none are read for an array of over `ATTEMPTS_MAX` tasks.
    let is_array_too_large = priced_attempts.is_partial && priced_attempts.attempts.is_empty();
    if search.is_none() && is_array_too_large {
        return stat_card(label, UNKNOWN, format!("not added up above {ATTEMPTS_MAX} tasks"));
    }
    if usage.has_unknown_cpus && !has_gpus {
        return stat_card(label, UNKNOWN, "a node that it ran on has been removed");
    }
    let attempt_hours = if has_gpus { usage.gpu_hours } else { usage.cpu_hours };
    let hours = match search.map_or(attempt_hours, |search| search.gpu_hours) {
        0.0 => "0".into(),
        ..0.01 => "< 0.01".into(),
        hours @ ..100.0 => format!("{hours:.2}"),
        hours => format_number(hours),
    };
    let detail = match usage.cost_micros {
        Some(micros) => format!("estimated cost {}", text::cost(micros as u64)),
        None if priced_attempts.attempts.is_empty() => String::new(),
        None => "no price is known".into(),
    };
    let is_lower_bound = priced_attempts.is_partial && search.is_none();
    stat_card(label, html! { @if is_lower_bound { small { "at least " } } (hours) }, detail)
}

fn goodput_card(frame: &JobFrame, goodput: Option<&v1::Goodput>) -> Markup {
    let measured = goodput.filter(|goodput| goodput.has_progress_signal);
    let shares = measured.map(|goodput| view::goodput::shares(&goodput.times.unwrap_or_default()));
    match shares.iter().flatten().find(|share| share.name == "training") {
        Some(training) => stat_card("Goodput", training.percent_text(), "of the time is training"),
        None if frame.task.is_some() => stat_card("Goodput", UNKNOWN, "see the whole job"),
        None => stat_card("Goodput", UNKNOWN, "no progress was recorded"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_estimate_beyond_the_time_limit_is_flagged() {
        let counts = Some(v1::TaskCounts { running: 1, ..Default::default() });
        let job = v1::Job { attempt: 1, counts, ..Default::default() };
        let frame = JobFrame { job, ..Default::default() };
        let render_with_limit = |limit_ms| {
            let mut priced_attempts = PricedAttempts::default();
            let deadline_cluster_ms = Some(limit_ms);
            priced_attempts
                .attempts
                .push(v1::Attempt { deadline_cluster_ms, ..Default::default() });
            let steps =
                Some(StepProgress { current: 40, total: Some(100), step_ms: Some(1_000.0) });
            let measurements = Measurements {
                training: None,
                priced_attempts: &priced_attempts,
                steps,
                goodput: None,
                start_in_ms: None,
            };
            render(&frame, &measurements).into_string()
        };
        let within_limit = render_with_limit(90_000);
        assert!(
            within_limit.contains("40 of 100 steps") && within_limit.contains("in </small>1m<")
        );
        assert!(!within_limit.contains("time limit"));
        assert!(render_with_limit(30_000).contains("but its time limit is in 30s"));
    }

    #[test]
    fn an_array_is_stalled_once_all_its_running_tasks_hang() {
        let array = |running| v1::Job {
            state: v1::JobState::Running as i32,
            is_array: true,
            counts: Some(v1::TaskCounts { running, ..Default::default() }),
            hang: Some(Default::default()),
            hung_attempts: 1,
            ..Default::default()
        };
        assert!(is_whole_job_stalled(&array(1)));
        assert!(!is_whole_job_stalled(&array(2)));
    }
}
