//! A parallel-coordinates plot, with one axis per parameter and one line per run. A run is a task
//! of an array, or a job that is not an array.

use super::{COLOR_COUNT, color_class, format_percent};
use maud::{Markup, html};
use std::collections::BTreeSet;
use yard_present::view::metrics::format_number;

const TICKS_MAX: usize = 8;
const LABEL_CHARS_MAX: usize = 16;
/// The height in the plot's `viewBox` attribute.
const VIEW_BOX_HEIGHT: f64 = 300.0;
/// All runs but the first few are gray. Their lines are combined into at most this many SVG
/// elements.
const GRAY_ELEMENTS_MAX: usize = 50;
/// A plot with more runs than this gets the CSS class `dense`.
const SPARSE_RUNS_MAX: usize = 200;
/// The smallest ratio of an axis's maximum to its minimum for which the axis may be logarithmic.
const LOG_SCALE_RATIO_MIN: f64 = 50.0;

/// One vertical axis. Positions on it range from 0 at the bottom to 1 at the top.
pub(crate) struct Axis {
    name: String,
    /// The position of each run's value.
    positions: Vec<f64>,
    /// The position and the label of each tick.
    ticks: Vec<(f64, String)>,
}

impl Axis {
    /// `values` has one entry per run. The axis is numeric if all are finite numbers, and otherwise
    /// categorical.
    pub(crate) fn new(name: &str, values: &[String]) -> Axis {
        let parse_finite =
            |value: &String| value.parse::<f64>().ok().filter(|number| number.is_finite());
        let numbers: Option<Vec<f64>> = values.iter().map(parse_finite).collect();
        let distinct_values = Vec::from_iter(values.iter().collect::<BTreeSet<_>>());
        // If all values are equal, they are drawn in the middle.
        let normalize = |offset: f64, span: f64| if span > 0.0 { offset / span } else { 0.5 };
        let Some(numbers) = numbers else {
            let position_of = |value: &String| {
                let index = distinct_values.partition_point(|other| *other < value);
                normalize(index as f64, distinct_values.len() as f64 - 1.0)
            };
            let ticks = distinct_values
                .iter()
                .step_by(distinct_values.len().div_ceil(TICKS_MAX))
                .map(|value| (position_of(value), truncate_label(value)));
            return Axis {
                name: truncate_label(name),
                positions: values.iter().map(position_of).collect(),
                ticks: ticks.collect(),
            };
        };
        let min = numbers.iter().copied().fold(f64::MAX, |min, number| number.min(min));
        let max = numbers.iter().copied().fold(f64::MIN, |max, number| number.max(max));
        // A logarithmic scale needs positive numbers with a wide range, of which at least two
        // fifths are below a fifth of the maximum.
        let small_count = numbers.iter().filter(|number| **number < max / 5.0).count();
        let has_many_small_numbers = 5 * small_count >= 2 * numbers.len();
        let is_logarithmic =
            min > 0.0 && max / min >= LOG_SCALE_RATIO_MIN && has_many_small_numbers;
        let position_of = |value: f64| {
            if is_logarithmic {
                normalize((value / min).ln(), (max / min).ln())
            } else {
                normalize(value - min, max - min)
            }
        };
        let tick_values = if distinct_values.len() <= TICKS_MAX / 2 {
            distinct_values.iter().filter_map(|value| value.parse().ok()).collect()
        } else {
            let middle = if is_logarithmic { (min * max).sqrt() } else { min.midpoint(max) };
            vec![min, middle, max]
        };
        Axis {
            name: truncate_label(name) + if is_logarithmic { " (log)" } else { "" },
            positions: numbers.into_iter().map(position_of).collect(),
            ticks: tick_values
                .into_iter()
                .map(|value| (position_of(value), format_number(value)))
                .collect(),
        }
    }
}

fn truncate_label(text: &str) -> String {
    text.char_indices()
        .nth(LABEL_CHARS_MAX)
        .map_or(text.into(), |(byte_offset, _)| format!("{}…", &text[..byte_offset]))
}

/// Draws the plot. The first runs get the same colors as in the
/// chart of their curves, and the others are gray.
pub(crate) fn render(axes: &[Axis]) -> Markup {
    let last_axis_index = axes.len() - 1;
    let run_count = axes[0].positions.len();
    let svg_path = |run_index: usize| {
        let points = axes.iter().enumerate().map(|(x, axis)| {
            let y = VIEW_BOX_HEIGHT * (1.0 - axis.positions[run_index]);
            format!("{x} {y:.0} ")
        });
        format!("M{}", points.collect::<String>())
    };
    // Gray runs share SVG elements: one element per run would make a large search slow to update.
    let gray_paths: Vec<String> = (COLOR_COUNT..run_count).map(svg_path).collect();
    let paths_per_element = gray_paths.len() / GRAY_ELEMENTS_MAX + 1;
    let is_dense = run_count > SPARSE_RUNS_MAX;
    html! {
        svg.parallel.dense[is_dense] role="img" aria-label="The leaderboard's parameters" {
            svg viewBox={ "0 0 " (last_axis_index) " 300" } preserveAspectRatio="none" {
                @for paths in gray_paths.chunks(paths_per_element) { path d=(paths.concat()) {} }
                @for run_index in (0..run_count.min(COLOR_COUNT)).rev() {
                    path.top.(color_class(run_index)) d=(svg_path(run_index)) {}
                }
            }
            @for (index, axis) in axes.iter().enumerate() {
                @let x = format_percent(index as f64 / last_axis_index as f64);
                @let anchor = match index {
                    0 => "start",
                    _ if index == last_axis_index => "end",
                    _ => "middle",
                };
                g text-anchor=(anchor) {
                    line x1=(x) x2=(x) y2="100%" {}
                    text.name x=(x) y="-22" { (axis.name) }
                    @for (position, label) in &axis.ticks {
                        text x=(x) y=(format_percent(1.0 - position)) dy="-4" { (label) }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn axes_are_linear_logarithmic_or_categorical() {
        let positions =
            |values: [&str; 3]| super::Axis::new("", &values.map(String::from)).positions;
        assert_eq!(positions(["0", "1", "4"]), [0.0, 0.25, 1.0]);
        assert_eq!(positions(["1", "16", "256"]), [0.0, 0.5, 1.0]);
        assert_eq!(positions(["sgd", "adam", "sgd"]), [1.0, 0.0, 1.0]);
        assert_eq!(positions(["3", "3", "3"]), [0.5; 3]);
    }
}
