//! The table of the fields and the metric values in which compared runs differ. A *run* is a job,
//! or one task of an array.

use super::job_frame::job_url;
use super::metric_curves::{LatestValues, PlottedRun};
use crate::html::{self, color_class};
use maud::{Markup, html};
use std::collections::BTreeSet;
use yard_present::text::NONE;
use yard_present::view::diff::{self, ComparisonSide};
use yard_present::view::metrics::format_number;

const METRIC_ROWS_MAX: usize = 50;
/// The maximum number of significant digits that are shown to distinguish close numbers.
const DIGITS_MAX: usize = 8;

/// Renders a column for each run. `runs`, `plotted_runs` and `values_by_run` have one entry per
/// run. `metric_names` are the metrics to compare, in order.
pub(super) fn render(
    runs: &[ComparisonSide],
    plotted_runs: &[PlottedRun],
    metric_names: &[&str],
    values_by_run: &[LatestValues],
) -> Markup {
    let rows_of_metric = |name: &&str| {
        let best_values = Vec::from_iter(plotted_runs.iter().map(|run| run.best_value(name)));
        let last_values =
            Vec::from_iter(values_by_run.iter().map(|values| values.get(*name).copied()));
        if best_values.iter().all(Option::is_none) {
            return vec![(name.to_string(), last_values)];
        }
        vec![(format!("{name} (best)"), best_values), (format!("{name} (last)"), last_values)]
    };
    let metric_rows: Vec<_> = metric_names
        .iter()
        .flat_map(rows_of_metric)
        .filter(|(_, numbers)| {
            numbers.iter().any(|number| number.map(f64::to_bits) != numbers[0].map(f64::to_bits))
        })
        .collect();
    let fields = diff::differing_fields(runs);
    if fields.is_empty() && metric_rows.is_empty() {
        return html::empty_state("No differences.");
    }
    html! {
        div.scroll tabindex="0" role="group" aria-label="Differences" {
            table.differences {
                thead { tr {
                    th { "Field" }
                    @for (index, run) in runs.iter().enumerate() { (run_heading(index, run)) }
                } }
                tbody {
                    @for field in &fields { tr { td { (field.name) } (field_cells(field)) } }
                    @for (name, numbers) in metric_rows.iter().take(METRIC_ROWS_MAX) {
                        tr { td { "metrics." (name) } (number_cells(numbers)) }
                    }
                }
            }
        }
        @if metric_rows.len() > METRIC_ROWS_MAX {
            p.muted {
                (METRIC_ROWS_MAX) " of " (metric_rows.len()) " differing metrics are shown. "
                "Filter the metrics to compare the others."
            }
        }
    }
}

fn run_heading(index: usize, run: &ComparisonSide) -> Markup {
    let job_id = run.details.job.as_ref().map_or(0, |job| job.id);
    let task = run.task.as_ref().and_then(|task| task.tasks).map(|range| range.first);
    let summary_tab = "";
    let url = job_url(job_id, summary_tab, task);
    html! { th { div.legend { span.(color_class(index)) { a href=(url) { (run.label) } } } } }
}

fn field_cells(field: &diff::DifferingField) -> Markup {
    // Only parameters with many decimals, such as sampled ones, are rounded. Other text, such as a
    // version, may only look like a number.
    let number_to_round = |value: &Option<String>| {
        let text = value.as_ref().filter(|text| text.contains('.') && text.len() > DIGITS_MAX)?;
        text.parse::<f64>().ok().filter(|_| field.is_parameter())
    };
    let numbers: Vec<_> = field.values.iter().map(number_to_round).collect();
    html! {
        // If exactly two runs are compared, a long value is shown as one unified diff across both
        // columns.
        @if let Some(patch) = field.patch() {
            td colspan="2" { pre { (patch) } }
        } @else {
            @for (value, rounded) in field.values.iter().zip(round_distinctly(&numbers)) {
                @if let Some(rounded) = rounded { td title=[value.as_deref()] { (rounded) } }
                @else { td.text { (value.as_deref().unwrap_or(NONE)) } }
            }
        }
    }
}

/// Each cell shows a rounded number, and has the exact one as its tooltip.
fn number_cells(numbers: &[Option<f64>]) -> Markup {
    html! {
        @for (number, rounded) in numbers.iter().zip(round_distinctly(numbers)) {
            @let exact = number.map(|number| format!("{number:?}"));
            td title=[exact] { (rounded.as_deref().unwrap_or(NONE)) }
        }
    }
}

/// Formats numbers with about four significant digits, or with up to [`DIGITS_MAX`] if different
/// numbers would otherwise look equal.
fn round_distinctly(numbers: &[Option<f64>]) -> Vec<Option<String>> {
    let format_all = |format: &dyn Fn(f64) -> String| -> Vec<Option<String>> {
        numbers.iter().map(|number| number.map(format)).collect()
    };
    let with_digits = |digits: usize| {
        format_all(&|number| {
            let rounded = format!("{number:.*e}", digits - 1).parse().unwrap_or(number);
            format!("{rounded:?}")
        })
    };
    let distinct_count = |texts: &[Option<String>]| BTreeSet::from_iter(texts).len();
    let longest = with_digits(DIGITS_MAX);
    std::iter::once(format_all(&format_number))
        .chain((5..DIGITS_MAX).map(with_digits))
        .find(|texts| distinct_count(texts) >= distinct_count(&longest))
        .unwrap_or(longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_rounded_but_stay_distinct() {
        let round = |numbers: &[f64]| {
            let numbers: Vec<_> = numbers.iter().copied().map(Some).chain([None]).collect();
            Vec::from_iter(round_distinctly(&numbers).into_iter().flatten()).join(" ")
        };
        assert_eq!(round(&[1.0 / 3.0, 2e-5 / 3.0, f64::NAN]), "0.3333 6.667e-6 NaN");
        assert_eq!(round(&[0.912_341_234, 0.912_344_321]), "0.912341 0.912344");
        assert_eq!(round(&[0.1 + 0.2, 0.3]), "0.3 0.3");
    }
}
