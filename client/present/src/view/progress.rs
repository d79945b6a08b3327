//! The status of a search or a batch scoring job as a whole, for `yard run`, `yard show` and
//! `yard why`.

use super::batch_results::ResultsLocation;
use super::metrics::format_number;
use super::search;
use crate::text;
use yard_common::spec::JobSpec;
use yard_proto::v1::{BatchStatus, GetJobResponse};

/// One line that counts the trials of a search or the items of a batch scoring job; `None` for
/// other jobs.
#[must_use]
pub fn summary(response: &GetJobResponse) -> Option<String> {
    let job = response.job.as_ref()?;
    if let Some(status) = &response.search {
        return Some(search::trial_counts(job, status));
    }
    // `done` includes the items that have failed.
    let BatchStatus {
        items: item_count,
        done: processed_count,
        failed: failed_count,
        items_per_second,
        merged: is_merged,
        ..
    } = response.batch?;
    if item_count == 0 {
        return Some("the items have not been listed".into());
    }
    let percent = u64::from(processed_count) * 100 / u64::from(item_count);
    let mut parts = vec![format!("{processed_count} of {item_count} items ({percent}%)")];
    parts.extend((failed_count > 0).then(|| format!("{failed_count} failed")));
    parts.extend(
        (processed_count > 0).then(|| format!("{} items/s", format_number(items_per_second))),
    );
    parts.extend(
        remaining_ms(response).map(|time_left_ms| format!("{} left", text::duration(time_left_ms))),
    );
    parts.extend(
        (processed_count == item_count && !is_merged && job.ended.is_none())
            .then(|| "merging".into()),
    );
    Some(parts.join(", "))
}

/// A line that names the best trial or the file of merged results; `None` if neither exists yet.
#[must_use]
pub fn result_line(response: &GetJobResponse) -> Option<String> {
    let merged_status = response.batch.filter(|status| status.merged);
    let results_line =
        merged_status.map(|_| format!("results: {}", ResultsLocation::of(response).results()));
    results_line.or_else(|| search::best_line(response.search.as_ref()?))
}

/// The warnings of a search (failed trials, unusable results and reached limits), or those of a
/// batch scoring job (failed items, failed workers and unmerged results).
#[must_use]
pub fn warnings(response: &GetJobResponse) -> Vec<String> {
    let Some(job) = &response.job else { return Vec::new() };
    let Some(batch) = response.batch else {
        let trial_warnings =
            response.search.iter().flat_map(|status| search::warnings(job, status));
        return trial_warnings.chain(failure_limit_warning(response)).collect();
    };
    let failed_worker_count = job.counts.map_or(0, |counts| counts.failed);
    let location = ResultsLocation::of(response);
    let failure_location = location.file("failed.jsonl").filter(|_| batch.merged);
    let failure_location = failure_location.unwrap_or_else(|| "the workers' logs".into());
    let failed_items_advice = if job.ended.is_some() && location.exists() {
        let limit_advice = if batch.merged && job.state() == yard_proto::v1::JobState::Failed {
            "; to allow some, set batch.max_failed_items"
        } else {
            ""
        };
        format!("; to score the failed items again: yard retry {} --failed{limit_advice}", job.id)
    } else {
        String::new()
    };
    let unmerged_advice = if location.exists() {
        format!("the finished items are kept; to score only the others: yard retry {}", job.id)
    } else {
        "the finished items were deleted, so a retry scores them again".into()
    };
    let possible_warnings = [
        (batch.failed > 0).then(|| {
            let items = text::count(batch.failed.into(), "item");
            format!("{items} failed; see {failure_location}{failed_items_advice}")
        }),
        (failed_worker_count > 0).then(|| {
            format!(
                "{} failed; see yard logs {}",
                text::count(failed_worker_count.into(), "worker"),
                job.id
            )
        }),
        (job.ended.is_some() && !batch.merged && batch.done > 0)
            .then(|| format!("the results were not merged: {unmerged_advice}")),
    ];
    possible_warnings.into_iter().flatten().collect()
}

/// The `search` or `batch` section of `yard show`; empty for other jobs.
pub(super) fn describe(response: &GetJobResponse) -> String {
    let mut lines = Vec::from_iter(summary(response).into_iter().chain(result_line(response)));
    let title = if let Some(status) = &response.search {
        lines.extend(search::leaderboard(status).lines().map(String::from));
        "search"
    } else if response.batch.is_some() {
        lines.extend(earlier_jobs_line(response));
        "batch"
    } else {
        return String::new();
    };
    text::sanitize(&format!("{title}\n  {}\n", lines.join("\n  ")))
}

/// A line that names the jobs whose results a batch scoring job keeps.
fn earlier_jobs_line(response: &GetJobResponse) -> Option<String> {
    let spec = JobSpec::from_json(&response.spec).ok()?;
    let jobs: Vec<String> =
        spec.batch.as_ref()?.from.iter().map(|id| format!("job {id}")).collect();
    (!jobs.is_empty()).then(|| format!("keeps the results of {}", jobs.join(", ")))
}

fn failure_limit_warning(response: &GetJobResponse) -> Option<String> {
    response.search.as_ref()?;
    let failed_trial_count = response.job.as_ref()?.counts?.failed;
    let limit = JobSpec::from_json(&response.spec).ok()?.search.as_ref()?.max_failures?.get();
    (failed_trial_count >= limit)
        .then(|| format!("search.max_failures ({limit}) is reached, so no more trials start"))
}

/// The estimated time until a batch scoring job has scored all items. `None` if the job is not
/// running, has no items left, or has no measured rate.
#[must_use]
pub fn remaining_ms(response: &GetJobResponse) -> Option<u64> {
    let batch =
        response.batch.filter(|batch| batch.items_per_second > 0.0 && batch.done < batch.items)?;
    let seconds = f64::from(batch.items - batch.done) / batch.items_per_second;
    let is_running = response.job.as_ref()?.allocations > 0;
    is_running.then_some((seconds * 1_000.0) as u64)
}
