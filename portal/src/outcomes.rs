//! Counts the tasks, trials or items of an array by how they have finished, and draws the counts.

use maud::{Markup, html};
use yard_present::text;
use yard_proto::v1::{self, TrialState};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Outcomes {
    succeeded: u64,
    /// The trials that the search has stopped early. They lack no work.
    stopped: u64,
    failed: u64,
    cancelled: u64,
    pub(crate) total: u64,
    noun: &'static str,
}

/// The work that a clone or a rerun selects with `failed`, such as `the 8 unfinished tasks (1
/// failed, 7 cancelled)`. `None` if there is none, or if the job's tasks are no longer known.
pub(crate) fn describe_unfinished(details: &v1::GetJobResponse) -> Option<String> {
    let job = details.job.as_ref().filter(|job| job.is_array)?;
    let Outcomes { failed, cancelled, total, noun, succeeded, .. } = Outcomes::of(details)?;
    let (other_count, other_name) = match details.batch {
        Some(_) if job.ended.is_none() => return None,
        Some(batch) if !batch.merged && succeeded == total => {
            return Some("the merge of the results".into());
        }
        Some(_) => (total.saturating_sub(succeeded + failed), "not scored"),
        None if job.archived || details.search.is_some() && job.ended.is_none() => return None,
        // The tasks that were canceled in a successful job were not needed.
        None if job.state() == v1::JobState::Succeeded => (0, ""),
        None => (cancelled, "cancelled"),
    };
    let parts = [(failed, "failed"), (other_count, other_name)].into_iter();
    let parts: Vec<_> = parts
        .filter(|(count, _)| *count > 0)
        .map(|(count, name)| format!("{count} {name}"))
        .collect();
    let unfinished = text::count(failed + other_count, &format!("unfinished {noun}"));
    (!parts.is_empty()).then(|| format!("the {unfinished} ({})", parts.join(", ")))
}

/// Whether the job has finished long enough ago for its last logs, metrics and outputs to arrive.
pub(crate) fn has_all_data(details: &v1::GetJobResponse) -> bool {
    const LATE_DATA_GRACE_MS: u64 = 10_000;
    let ended = details.job.as_ref().and_then(|job| job.ended);
    let now = details.now.unwrap_or_default();
    ended.is_some_and(|ended| ended.wall_ms + LATE_DATA_GRACE_MS < now.wall_ms)
}

impl Outcomes {
    /// `None` for a batch scoring job that has not listed its items.
    pub(crate) fn of(details: &v1::GetJobResponse) -> Option<Outcomes> {
        if let Some(batch) = details.batch {
            let succeeded = batch.done.saturating_sub(batch.failed);
            return Outcomes::of_items(succeeded.into(), batch.failed.into(), batch.items.into());
        }
        let job = details.job.as_ref()?;
        let tasks = Outcomes::of_tasks(job);
        let Some(search) = &details.search else { return Some(tasks) };
        let is_stopped =
            |trial: &&v1::Trial| trial.job_id == job.id && trial.state() == TrialState::Stopped;
        let stopped = search.trials.iter().filter(is_stopped).count() as u64;
        // The task of a stopped trial is cancelled.
        let cancelled = tasks.cancelled.saturating_sub(stopped);
        Some(Outcomes { stopped, cancelled, noun: "trial", ..tasks })
    }

    /// `None` if there are no items.
    pub(crate) fn of_items(succeeded: u64, failed: u64, total: u64) -> Option<Outcomes> {
        let noun = "item";
        (total > 0).then_some(Outcomes { succeeded, failed, total, noun, ..Outcomes::default() })
    }

    /// For an array that is neither a search nor a batch scoring job.
    pub(crate) fn of_tasks(job: &v1::Job) -> Outcomes {
        let counts = job.counts.unwrap_or_default();
        Outcomes {
            succeeded: counts.succeeded.into(),
            stopped: 0,
            failed: counts.failed.into(),
            cancelled: counts.cancelled.into(),
            total: job.task_count.max(1).into(),
            noun: "task",
        }
    }

    /// The number that need not run again.
    pub(crate) fn complete(&self) -> u64 {
        self.succeeded + self.stopped
    }

    pub(crate) fn finished(&self) -> u64 {
        self.complete() + self.failed + self.cancelled
    }

    /// Such as `6 of 14 tasks succeeded, 1 failed, 7 cancelled`.
    pub(crate) fn describe(&self) -> String {
        let [_, others @ ..] = self.parts();
        let others = others.iter().filter(|part| part.count > 0);
        let total = text::count(self.total, self.noun);
        std::iter::once(format!("{} of {total} succeeded", self.succeeded))
            .chain(others.map(|part| format!("{} {}", part.count, part.name)))
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// A bar with a color for each outcome. Screen readers skip it.
    pub(crate) fn meter(&self) -> Markup {
        let percent = |count: u64| format!("{:.1}%", 100.0 * count as f64 / self.total as f64);
        let parts = self.parts();
        html! {
            svg.meter.outcomes aria-hidden="true" {
                @for (index, part) in parts.iter().enumerate().filter(|(_, part)| part.count > 0) {
                    @let before = parts[..index].iter().map(|part| part.count).sum();
                    // One failure among a million items must stay visible.
                    @let width = part.count.max(self.total / 100);
                    rect.(part.name) x=(percent(u64::min(before, self.total.saturating_sub(width))))
                        width=(percent(width)) height="100%" {}
                }
            }
        }
    }

    fn parts(&self) -> [Part; 4] {
        [
            Part { name: "succeeded", count: self.succeeded },
            Part { name: "stopped", count: self.stopped },
            Part { name: "failed", count: self.failed },
            Part { name: "cancelled", count: self.cancelled },
        ]
    }
}

struct Part {
    /// Also the class that gives the part its color.
    name: &'static str,
    count: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn array(succeeded: u32, failed: u32, cancelled: u32) -> v1::GetJobResponse {
        let counts = Some(v1::TaskCounts { succeeded, failed, cancelled, ..Default::default() });
        let job = v1::Job { task_count: 14, counts, ..Default::default() };
        v1::GetJobResponse { job: Some(job), ..Default::default() }
    }

    #[test]
    fn failed_and_cancelled_tasks_are_not_complete() {
        let outcomes = Outcomes::of(&array(6, 1, 7)).unwrap();
        assert_eq!(outcomes.describe(), "6 of 14 tasks succeeded, 1 failed, 7 cancelled");
        assert_eq!((outcomes.complete(), outcomes.finished()), (6, 14));
        assert!(outcomes.meter().0.contains(r#"class="failed" x="42.9%" width="7.1%""#));
    }

    #[test]
    fn a_stopped_trial_is_complete_unless_it_belongs_to_an_earlier_search() {
        let state = TrialState::Stopped.into();
        let trials = [0, 0, 9].map(|job_id| v1::Trial { job_id, state, ..Default::default() });
        let search = Some(v1::SearchStatus { trials: trials.into(), ..Default::default() });
        let outcomes = Outcomes::of(&v1::GetJobResponse { search, ..array(11, 0, 3) }).unwrap();
        assert_eq!(outcomes.describe(), "11 of 14 trials succeeded, 2 stopped, 1 cancelled");
        assert_eq!(outcomes.complete(), 13);
    }

    #[test]
    fn one_failed_item_of_many_is_visible() {
        let batch =
            v1::BatchStatus { items: 100_000, done: 100_000, failed: 1, ..Default::default() };
        let details = v1::GetJobResponse { batch: Some(batch), ..Default::default() };
        let meter = Outcomes::of(&details).unwrap().meter();
        assert!(meter.0.contains(r#"class="failed" x="99.0%" width="1.0%""#));
    }
}
