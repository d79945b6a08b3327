//! The results of the runs: their statistics, as a table or as JSON.

use super::formula::FORMULA_DIFFERENCE_MAX;
use super::program::Activity;
use super::run::Outcome;
use serde::Serialize;
use std::collections::BTreeMap;

/// The results of `yard-sim goodput`.
#[derive(Debug, Serialize)]
pub struct Report {
    pub(super) rows: Vec<Row>,
}

/// The means over the runs of one scenario. Shares are fractions of 1.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub(super) name: String,
    /// The training time that the last checkpoint has saved, divided by the wall time. Work that
    /// was lost does not count.
    pub(super) goodput: Estimate,
    /// The goodput that a closed formula predicts, if there is one for the scenario.
    pub(super) formula: Option<f64>,
    /// The difference from the previous row's goodput, in a comparison.
    pub(super) gain: Option<Estimate>,
    pub(super) interruptions: f64,
    pub(super) resubmissions: f64,
    pub(super) time_shares: BTreeMap<Activity, f64>,
}

/// The mean of independent samples.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Estimate {
    pub(super) mean: f64,
    pub(super) standard_error: f64,
}

impl Estimate {
    /// Needs at least two samples.
    fn of(samples: impl Iterator<Item = f64>) -> Estimate {
        let samples: Vec<f64> = samples.collect();
        let count = samples.len() as f64;
        let mean = samples.iter().sum::<f64>() / count;
        let squared_deviations: f64 = samples.iter().map(|sample| (sample - mean).powi(2)).sum();
        Estimate { mean, standard_error: (squared_deviations / (count - 1.0) / count).sqrt() }
    }
}

impl Outcome {
    fn share_of(&self, duration_ms: u64) -> f64 {
        duration_ms as f64 / self.duration_ms.max(1) as f64
    }

    fn goodput(&self) -> f64 {
        self.share_of(self.saved_work_ms)
    }
}

impl Row {
    /// `previous_outcomes` are those of the row to compare with, for the same seeds.
    pub(super) fn summarize(
        name: String,
        outcomes: &[Outcome],
        previous_outcomes: Option<&[Outcome]>,
    ) -> Row {
        let mean_of =
            |value_of: &dyn Fn(&Outcome) -> f64| Estimate::of(outcomes.iter().map(value_of)).mean;
        let time_share = |activity| {
            mean_of(&|outcome| outcome.share_of(outcome.activity_durations_ms[&activity]))
        };
        let gain_over = |previous_outcomes: &[Outcome]| {
            let pairs = outcomes.iter().zip(previous_outcomes);
            Estimate::of(pairs.map(|(outcome, previous)| outcome.goodput() - previous.goodput()))
        };
        Row {
            name,
            goodput: Estimate::of(outcomes.iter().map(Outcome::goodput)),
            formula: None,
            gain: previous_outcomes.map(gain_over),
            interruptions: mean_of(&|outcome| outcome.interruption_count as f64),
            resubmissions: mean_of(&|outcome| outcome.resubmission_count as f64),
            time_shares: Activity::COLUMNS
                .map(|(activity, _)| (activity, time_share(activity)))
                .into(),
        }
    }

    /// The row's cells, each with its column heading. A cell that does not apply is empty.
    fn cells(&self) -> Vec<(&'static str, String)> {
        let with_error = |estimate: Estimate| {
            format!("{:.3} ± {:.3}", 100.0 * estimate.mean, 100.0 * estimate.standard_error)
        };
        let percent = |share: f64| format!("{:.3}", 100.0 * share);
        let mut cells = vec![
            ("SCENARIO", self.name.clone()),
            ("GOODPUT", with_error(self.goodput)),
            ("FORMULA", self.formula.map(percent).unwrap_or_default()),
            ("GAIN", self.gain.map(with_error).unwrap_or_default()),
            ("INTERRUPTIONS", format!("{:.1}", self.interruptions)),
            ("RESUBMISSIONS", format!("{:.1}", self.resubmissions)),
        ];
        let losses =
            Activity::COLUMNS.iter().filter(|(activity, _)| *activity != Activity::Training);
        cells.extend(losses.map(|(activity, name)| (*name, percent(self.time_shares[activity]))));
        cells
    }
}

impl Report {
    pub(super) fn new(rows: Vec<Row>) -> Report {
        Report { rows }
    }

    /// A message for each row that differs too much from the exact formula.
    #[must_use]
    pub fn formula_mismatches(&self) -> Vec<String> {
        let mismatch = |row: &Row| {
            let difference = (row.goodput.mean - row.formula?).abs();
            (difference > FORMULA_DIFFERENCE_MAX).then(|| {
                format!(
                    "{}: the goodput differs from the formula by {difference:.4}, more than \
                     {FORMULA_DIFFERENCE_MAX}; if the standard error of {:.4} explains that, raise \
                     --failures",
                    row.name, row.goodput.standard_error
                )
            })
        };
        self.rows.iter().filter_map(mismatch).collect()
    }

    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("a report has only string keys")
    }

    /// A table without the columns that are empty, followed by its legend.
    #[must_use]
    pub fn to_table(&self) -> String {
        let rows: Vec<_> = self.rows.iter().map(Row::cells).collect();
        let mut lines = vec![String::new(); rows.len() + 1];
        for (column, (heading, _)) in rows.first().into_iter().flatten().enumerate() {
            let cells: Vec<&str> = rows.iter().map(|row| row[column].1.as_str()).collect();
            let cell_width = cells.iter().map(|cell| cell.chars().count()).max().unwrap_or(0);
            if cell_width == 0 {
                continue;
            }
            let width = cell_width.max(heading.len());
            for (line, text) in lines.iter_mut().zip(std::iter::once(heading).chain(&cells)) {
                let is_name = column == 0;
                *line +=
                    &if is_name { format!("{text:width$}") } else { format!("  {text:>width$}") };
            }
        }
        let legend = "This is a model. Times are percentages of the wall time, counts are per run, \
                      and ± is the standard error.";
        format!("{}\n\n{legend}", lines.join("\n"))
    }
}
