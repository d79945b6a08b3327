//! Goodput: the section of `yard show`, the advice on checkpoints, and `yard usage --goodput`.

use super::history::sort_largest_first;
use crate::json::{self, to_value};
use crate::output::{Format, Item, Listing, Row, column};
use crate::text::{self, NONE};
use yard_proto::v1;

pub(crate) const HOUR_MS: f64 = 3_600_000.0;
/// The width of the bar of a phase that takes all the time, in characters.
const BAR_WIDTH_MAX: u64 = 40;
const PERMILLE: u64 = 1_000;
const HALF_SECOND_MS: u64 = 500;

/// One phase's part of the total time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PhaseShare {
    /// The phase's name, such as `training`.
    pub name: &'static str,
    /// The time in the phase.
    pub duration_ms: u64,
    /// Its share in thousandths, rounded so that the shares of all phases add up to exactly 1,000.
    pub permille: u64,
}

impl PhaseShare {
    /// The share as a percentage, such as `12.5%`.
    #[must_use]
    pub fn percent_text(&self) -> String {
        format!("{}.{}%", self.permille / 10, self.permille % 10)
    }
}

/// The shares of all phases, even of those that took no time.
#[must_use]
pub fn shares(times: &v1::PhaseTimes) -> Vec<PhaseShare> {
    let total_ms = u128::from(total_ms(times).max(1));
    let scaled = |duration_ms: u64| u128::from(duration_ms) * u128::from(PERMILLE);
    let to_share = |(name, duration_ms)| {
        let permille = u64::try_from(scaled(duration_ms) / total_ms).unwrap_or(PERMILLE);
        PhaseShare { name, duration_ms, permille }
    };
    let mut shares = durations_by_name(times).map(to_share).to_vec();
    // Each share was rounded down. To reach 1,000, those with the largest remainders gain 1 each.
    let missing_permille = PERMILLE.saturating_sub(shares.iter().map(|share| share.permille).sum());
    let mut by_remainder: Vec<_> =
        shares.iter_mut().filter(|share| share.duration_ms > 0).collect();
    by_remainder.sort_by_key(|share| std::cmp::Reverse(scaled(share.duration_ms) % total_ms));
    by_remainder.into_iter().zip(0..missing_permille).for_each(|(share, _)| share.permille += 1);
    shares
}

/// The share of a job's time that was spent training, such as "87.3% of 2h5m", or why that share is
/// unknown.
#[must_use]
pub fn headline(goodput: &v1::Goodput, job: &v1::Job) -> String {
    if !goodput.has_progress_signal {
        return "unknown: no progress was recorded from metrics, checkpoints or log counters"
            .into();
    }
    let times = goodput.times.unwrap_or_default();
    let task_suffix = if job.is_array {
        let task_count = text::count(job.task_count.into(), "task");
        format!(", summed over {} of {task_count}", goodput.task_count)
    } else {
        String::new()
    };
    let total = text::precise_duration(total_ms(&times));
    format!("{} of {total}{task_suffix}", training_percent_text(&times))
}

/// Recommends a checkpoint interval, and gives the measurements that it is based on.
#[must_use]
pub fn describe_advice(advice: &v1::CheckpointAdvice) -> String {
    // `text::duration` rounds down, so adding half a second rounds to the nearest second.
    let suggested = text::duration(advice.suggested_interval_ms.saturating_add(HALF_SECOND_MS));
    let current_behavior = match advice.interval_ms {
        Some(interval_ms) => format!("saves every {}", text::precise_duration(interval_ms)),
        None => "has reported too few checkpoints to show an interval".to_string(),
    };
    let interruptions = text::count(advice.interruption_count.into(), "interruption");
    let work_time = text::duration(advice.working_ms);
    let save_time = text::precise_duration(advice.save_ms);
    let save_basis = if advice.is_save_measured { "a measured" } else { "an assumed" };
    format!(
        "the job {current_behavior}; save a checkpoint about every {suggested}, which is best for \
         {interruptions} in {work_time} of work and {save_basis} save time of {save_time}"
    )
}

/// Adds a job's goodput to the text and the JSON of `yard show`.
pub fn add_to_job_details(item: &mut Item, goodput: &v1::Goodput, job: &v1::Job) {
    item.text += &section(goodput, job);
    item.row.value["goodput"] = to_value(json::Goodput::from(goodput));
}

/// The listing of `yard usage --goodput`: the rows that have goodput, with the share of each phase.
#[must_use]
pub fn usage_listing(group_title: &str, rows: &[v1::UsageReportRow], format: Format) -> Listing {
    let is_csv = format == Format::Csv;
    let name_cell = |name: &str| if name.is_empty() && !is_csv { NONE } else { name }.to_string();
    let to_row = |row: &v1::UsageReportRow| {
        let times = row.phase_times?;
        let total_ms = total_ms(&times);
        let decimal_places = if is_csv { 6 } else { 2 };
        let hours = format!("{:.decimal_places$}", total_ms as f64 / HOUR_MS);
        let mut cells = vec![name_cell(&row.name), name_cell(&row.gpu_model), hours];
        cells.extend(shares(&times).iter().map(|share| {
            let fraction = share.duration_ms as f64 / total_ms.max(1) as f64;
            if is_csv { format!("{fraction:.6}") } else { share.percent_text() }
        }));
        let value = to_value(json::Usage::from(row));
        Some(Row { cells, value, name: row.name.clone(), tones: Vec::new() })
    };
    let mut columns =
        vec![column(group_title.to_uppercase()), column("GPU"), column("HOURS").right()];
    let phases = durations_by_name(&v1::PhaseTimes::default());
    columns.extend(phases.map(|(name, _)| column(name.to_uppercase()).right()));
    let rows = sort_largest_first(rows).into_iter().filter_map(to_row).collect();
    Listing { kind: "Usage", columns, rows }
}

pub(crate) fn total_ms(times: &v1::PhaseTimes) -> u64 {
    let durations = durations_by_name(times).into_iter();
    durations.fold(0, |total_ms, (_, duration_ms)| total_ms.saturating_add(duration_ms))
}

pub(crate) fn training_fraction(times: &v1::PhaseTimes) -> f64 {
    times.training_ms as f64 / total_ms(times).max(1) as f64
}

fn training_percent_text(times: &v1::PhaseTimes) -> String {
    let training = shares(times).into_iter().find(|share| share.name == "training");
    training.map(|share| share.percent_text()).unwrap_or_default()
}

fn durations_by_name(times: &v1::PhaseTimes) -> [(&'static str, u64); 9] {
    [
        ("waiting", times.waiting_ms),
        ("preparing", times.preparing_ms),
        ("starting", times.starting_ms),
        ("training", times.training_ms),
        ("saving", times.saving_ms),
        ("repeated", times.repeated_ms),
        ("hung", times.hung_ms),
        ("recovering", times.recovering_ms),
        ("unknown", times.unknown_ms),
    ]
}

/// The section of `yard show`. Most jobs without a progress signal do not train a model, so they
/// get only the headline, unless they have hung or have had more than one attempt.
fn section(goodput: &v1::Goodput, job: &v1::Job) -> String {
    let mut section = format!("\ngoodput {}\n", headline(goodput, job));
    let times = goodput.times.unwrap_or_default();
    if !goodput.has_progress_signal && times.hung_ms == 0 && job.attempt < 2 {
        return section;
    }
    for share in shares(&times).iter().filter(|share| share.duration_ms > 0) {
        let bar_length = (share.permille * BAR_WIDTH_MAX + PERMILLE / 2) / PERMILLE;
        let line = format!(
            "  {:<10} {:>7} {:>6}  {}",
            share.name,
            text::precise_duration(share.duration_ms),
            share.percent_text(),
            "█".repeat(usize::try_from(bar_length).unwrap_or(0))
        );
        section += line.trim_end();
        section.push('\n');
    }
    if let Some(advice) = &goodput.checkpoint_advice {
        section += &format!("note: {}\n", describe_advice(advice));
    }
    section
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_section_lists_shares_that_add_up_and_the_advice() {
        let times = v1::PhaseTimes {
            waiting_ms: 600_000,
            training_ms: 600_000,
            repeated_ms: 600_000,
            ..Default::default()
        };
        let advice = v1::CheckpointAdvice {
            suggested_interval_ms: 69_282,
            interval_ms: Some(600_000),
            save_ms: 2_000,
            is_save_measured: true,
            interruption_count: 1,
            working_ms: 1_200_000,
        };
        let goodput = v1::Goodput {
            times: Some(times),
            has_progress_signal: true,
            checkpoint_advice: Some(advice),
            ..Default::default()
        };
        let expected = "
goodput 33.3% of 30m
  waiting        10m  33.4%  █████████████
  training       10m  33.3%  █████████████
  repeated       10m  33.3%  █████████████
note: the job saves every 10m; save a checkpoint about every 1m9s, which is best for \
1 interruption in 20m of work and a measured save time of 2.00s
";
        assert_eq!(section(&goodput, &v1::Job::default()), expected);
    }

    #[test]
    fn advice_rounds_the_suggestion_and_says_if_the_current_interval_is_unknown() {
        let advice = v1::CheckpointAdvice { suggested_interval_ms: 1_732, ..Default::default() };
        let description = describe_advice(&advice);
        let expected = "too few checkpoints to show an interval; save a checkpoint about every 2s,";
        assert!(description.contains(expected), "{description}");
    }
}
