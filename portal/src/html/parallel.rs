//! Parallel coordinates: an axis per parameter, and a line per run.

use super::{COLORS, color, percent};
use maud::{Markup, html};
use std::collections::BTreeSet;
use yard_present::view::metrics::number;

const TICKS_MAX: usize = 8;
const LABEL_CHARS_MAX: usize = 16;
/// An axis of positive numbers is logarithmic if they span this factor, and many are small.
const LOG_RATIO: f64 = 50.0;

/// Positions run from 0 at the bottom to 1 at the top.
pub(crate) struct Axis {
    name: String,
    positions: Vec<f64>,
    ticks: Vec<(f64, String)>,
}

impl Axis {
    /// `values` has one entry per run.
    pub(crate) fn new(name: &str, values: &[String]) -> Axis {
        let numbers: Option<Vec<f64>> =
            values.iter().map(|it| it.parse().ok().filter(|it: &f64| it.is_finite())).collect();
        let distinct = Vec::from_iter(values.iter().collect::<BTreeSet<_>>());
        let scale = |at: f64, span: f64| if span > 0.0 { at / span } else { 0.5 };
        let Some(numbers) = numbers else {
            let position = |it: &String| {
                scale(
                    distinct.partition_point(|other| *other < it) as f64,
                    distinct.len() as f64 - 1.0,
                )
            };
            let ticks = distinct
                .iter()
                .step_by(distinct.len().div_ceil(TICKS_MAX))
                .map(|it| (position(it), short(it)));
            return Axis {
                name: short(name),
                positions: values.iter().map(position).collect(),
                ticks: ticks.collect(),
            };
        };
        let (min, max) =
            numbers.iter().fold((f64::MAX, f64::MIN), |(min, max), it| (it.min(min), it.max(max)));
        let small = numbers.iter().filter(|it| **it < max / 5.0).count();
        let is_log = min > 0.0 && max / min >= LOG_RATIO && 5 * small >= 2 * numbers.len();
        let position = |it: f64| {
            if is_log {
                scale((it / min).ln(), (max / min).ln())
            } else {
                scale(it - min, max - min)
            }
        };
        let ticks = if distinct.len() <= TICKS_MAX / 2 {
            distinct.iter().filter_map(|it| it.parse().ok()).collect()
        } else {
            vec![min, if is_log { (min * max).sqrt() } else { min.midpoint(max) }, max]
        };
        Axis {
            name: short(name) + if is_log { " (log)" } else { "" },
            positions: numbers.into_iter().map(position).collect(),
            ticks: ticks.into_iter().map(|it| (position(it), number(it))).collect(),
        }
    }
}

fn short(text: &str) -> String {
    text.char_indices()
        .nth(LABEL_CHARS_MAX)
        .map_or(text.into(), |(at, _)| format!("{}…", &text[..at]))
}

/// The runs come best first. The best have the colors of their curves, and the others are gray.
pub(crate) fn render(axes: &[Axis]) -> Markup {
    let last = axes.len() - 1;
    let count = axes[0].positions.len();
    let line = |run: usize| {
        let points = axes
            .iter()
            .enumerate()
            .map(|(x, axis)| format!("{x} {:.0} ", 300.0 * (1.0 - axis.positions[run])));
        format!("M{}", points.collect::<String>())
    };
    // One element per run would make a large search slow to update.
    let others: Vec<String> = (COLORS..count).map(line).collect();
    html! {
        svg.parallel.dense[count > 200] role="img" aria-label="The leaderboard's parameters" {
            svg viewBox={ "0 0 " (last) " 300" } preserveAspectRatio="none" {
                @for group in others.chunks(others.len() / 50 + 1) { path d=(group.concat()) {} }
                @for run in (0..count.min(COLORS)).rev() { path.top.(color(run)) d=(line(run)) {} }
            }
            @for (at, axis) in axes.iter().enumerate() {
                @let x = percent(at as f64 / last as f64);
                @let anchor = if at == 0 { "start" } else if at == last { "end" } else { "middle" };
                g text-anchor=(anchor) {
                    line x1=(x) x2=(x) y2="100%" {}
                    text.name x=(x) y="-22" { (axis.name) }
                    @for (position, label) in &axis.ticks {
                        text x=(x) y=(percent(1.0 - position)) dy="-4" { (label) }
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
