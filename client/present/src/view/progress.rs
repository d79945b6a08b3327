//! The progress of a search or a batch scoring job, for `run`, `show` and `why`.

use super::metrics::number;
use super::search;
use crate::text;
use yard_common::spec::JobSpec;
use yard_proto::v1::{BatchStatus, GetJobResponse};

/// One line on the trials or items; none for other jobs.
#[must_use]
pub fn summary(details: &GetJobResponse) -> Option<String> {
    let job = details.job.as_ref()?;
    if let Some(status) = &details.search {
        return Some(search::counts(job, status));
    }
    let BatchStatus { items, done, failed, items_per_second, merged } = details.batch?;
    if items == 0 {
        return Some("the items have not been listed".into());
    }
    let percent = u64::from(done) * 100 / u64::from(items);
    let mut parts = vec![format!("{done} of {items} items ({percent}%)")];
    parts.extend((failed > 0).then(|| format!("{failed} failed")));
    parts.extend((done > 0).then(|| format!("{} items/s", number(items_per_second))));
    parts.extend(remaining_ms(details).map(|ms| format!("{} left", text::duration(ms))));
    parts.extend((done == items && !merged && job.ended.is_none()).then(|| "merging".into()));
    Some(parts.join(", "))
}

/// Names the best trial or the merged results, once there are any.
#[must_use]
pub fn result(details: &GetJobResponse) -> Option<String> {
    let merged = details.batch.filter(|batch| batch.merged);
    let results = merged.map(|_| format!("results: {}", file(details, "results.jsonl")));
    results.or_else(|| search::best_line(details.search.as_ref()?))
}

/// The trials or items that did not go as the user meant.
#[must_use]
pub fn warnings(details: &GetJobResponse) -> Vec<String> {
    let Some(job) = &details.job else { return Vec::new() };
    let Some(batch) = details.batch else {
        let trials = details.search.iter().flat_map(|status| search::warnings(job, status));
        return trials.chain(failure_limit(details)).collect();
    };
    let workers = job.counts.map_or(0, |counts| counts.failed);
    let place =
        if batch.merged { file(details, "failed.jsonl") } else { "the workers' logs".into() };
    let all = [
        (batch.failed > 0)
            .then(|| format!("{} failed; see {place}", text::count(batch.failed.into(), "item"))),
        (workers > 0).then(|| {
            format!("{} failed; see yard logs {}", text::count(workers.into(), "worker"), job.id)
        }),
        (job.ended.is_some() && !batch.merged && batch.done > 0).then(|| {
            format!(
                "the results were not merged; finished batches are in {}",
                file(details, &format!(".yard-{}", job.id))
            )
        }),
    ];
    all.into_iter().flatten().collect()
}

/// The section of `yard show`.
pub(super) fn describe(details: &GetJobResponse) -> String {
    let mut lines = Vec::from_iter(summary(details).into_iter().chain(result(details)));
    let title = if let Some(status) = &details.search {
        lines.extend(search::leaderboard(status).lines().map(String::from));
        "search"
    } else if details.batch.is_some() {
        "batch"
    } else {
        return String::new();
    };
    text::harmless(&format!("{title}\n  {}\n", lines.join("\n  ")))
}

fn failure_limit(details: &GetJobResponse) -> Option<String> {
    let failed = details.search.as_ref().and(details.job.as_ref())?.counts?.failed;
    let limit = JobSpec::from_json(&details.spec).ok()?.search.as_ref()?.max_failures?.get();
    (failed >= limit)
        .then(|| format!("search.max_failures ({limit}) is reached, so no more trials start"))
}

pub(crate) fn remaining_ms(details: &GetJobResponse) -> Option<u64> {
    let batch = details.batch.filter(|it| it.items_per_second > 0.0 && it.done < it.items)?;
    let seconds = f64::from(batch.items - batch.done) / batch.items_per_second;
    (details.job.as_ref()?.allocations > 0).then_some((seconds * 1_000.0) as u64)
}

fn file(details: &GetJobResponse, name: &str) -> String {
    let batch = JobSpec::from_json(&details.spec).ok().and_then(|spec| spec.batch.clone());
    batch.map_or(name.into(), |it| format!("{}/{name}", it.output.as_str().trim_end_matches('/')))
}
