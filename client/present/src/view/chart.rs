//! Line charts for a terminal, drawn with Braille dots.

use super::metrics::number;
use crate::text::{self, harmless};
use std::collections::BTreeMap;
use std::fmt::Write;
use yard_proto::v1::{MetricPoint, MetricSeries};

/// The ANSI colors of the tasks in one chart. It shows no more tasks than that.
pub const COLORS: [u8; 6] = [36, 33, 35, 32, 34, 31];
const LABEL_COLUMNS: usize = 10;
/// The bit of each dot in a Braille character, by column and row.
const DOTS: [[u8; 4]; 2] = [[0x01, 0x02, 0x04, 0x40], [0x08, 0x10, 0x20, 0x80]];

/// The size of one chart, in characters.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    /// Including the labels.
    pub columns: usize,
    /// Without the title and the axis.
    pub rows: usize,
}

/// The points of each task.
type Curves = BTreeMap<u32, Vec<MetricPoint>>;

/// A chart per metric, with a curve per task.
#[must_use]
pub fn render(series: &[MetricSeries], size: Size) -> String {
    let mut metrics: BTreeMap<&str, Curves> = BTreeMap::new();
    for one in series {
        metrics.entry(&one.name).or_default().entry(one.task).or_default().extend(&one.points);
    }
    metrics.iter().map(|(name, curves)| chart(name, curves, size)).collect::<Vec<_>>().join("\n")
}

fn chart(name: &str, curves: &Curves, size: Size) -> String {
    let is_system = name.starts_with("system/");
    let label = |value: f64| {
        if is_system && name.ends_with("_bytes") {
            text::bytes(value as u64)
        } else {
            number(value)
        }
    };
    let mut out = format!("\x1b[1m{}\x1b[0m", harmless(name));
    for ((task, points), color) in curves.iter().zip(COLORS) {
        let Some(last) = points.last() else { continue };
        let of = if curves.len() > 1 { format!("[{task}]") } else { "last".into() };
        let _ = write!(out, "  \x1b[{color}m{of} {}\x1b[0m", label(last.value));
        if let Some(bad) = points.iter().find(|point| !point.value.is_finite()) {
            let _ = write!(out, " \x1b[31m({} at step {})\x1b[0m", number(bad.value), bad.step);
        }
    }
    out.push('\n');
    let points = || curves.values().flatten();
    let values = || points().map(|point| point.value).filter(|value| value.is_finite());
    let range = values().reduce(f64::min).zip(values().reduce(f64::max));
    let steps = points().map(|it| it.step).min().zip(points().map(|it| it.step).max());
    let (Some((low, high)), Some((first, last))) =
        (range, steps.filter(|(first, last)| first < last))
    else {
        return out;
    };
    let columns = size.columns.saturating_sub(LABEL_COLUMNS + 3).clamp(10, 200);
    let rows = size.rows.max(2);
    let place = |point: &MetricPoint| {
        let x = (point.step - first) as f64 / (last - first) as f64;
        // Halved, so that the difference of any two values is finite.
        let y = if low < high {
            (high / 2.0 - point.value / 2.0) / (high / 2.0 - low / 2.0)
        } else {
            0.5
        };
        point.value.is_finite().then_some([x * (2 * columns - 1) as f64, y * (4 * rows - 1) as f64])
    };
    let mut cells = vec![vec![Cell::default(); columns]; rows];
    for (points, color) in curves.values().zip(COLORS) {
        draw(&mut cells, points.iter().map(place), color);
    }
    // The ends of a narrow range need more digits.
    let is_narrow = !is_system && low < high && label(low) == label(high);
    let label = |value| if is_narrow { format!("{:?}", value as f32) } else { label(value) };
    for (at, row) in cells.iter().enumerate() {
        let value = [(0, high), (rows - 1, low)].into_iter().find(|(row, _)| *row == at);
        let (text, axis) = value.map_or((String::new(), '│'), |(_, value)| (label(value), '┤'));
        let line: String = row.iter().map(Cell::render).collect();
        let _ = writeln!(out, "{text:>LABEL_COLUMNS$} {axis}{}", line.trim_end());
    }
    let (from, to) = if is_system {
        ("0s".into(), text::duration((last - first).saturating_mul(1_000)))
    } else {
        (format!("step {first}"), last.to_string())
    };
    let width = columns.saturating_sub(from.len() + 1);
    let _ = writeln!(out, "{:LABEL_COLUMNS$} └{}", "", "─".repeat(columns));
    let _ = writeln!(out, "{:LABEL_COLUMNS$}  {from} {to:>width$}", "");
    out
}

#[derive(Clone, Copy, Default)]
struct Cell {
    dots: u8,
    color: u8,
}

impl Cell {
    fn render(&self) -> String {
        let dots = char::from_u32(0x2800 + u32::from(self.dots)).filter(|_| self.dots > 0);
        dots.map_or(" ".into(), |dots| format!("\x1b[{}m{dots}\x1b[0m", self.color))
    }
}

/// Connects consecutive dots. A missing one leaves a gap.
fn draw(cells: &mut [Vec<Cell>], dots: impl Iterator<Item = Option<[f64; 2]>>, color: u8) {
    let mut previous = None;
    for dot in dots {
        let (from, Some(to)) = (std::mem::replace(&mut previous, dot), dot) else { continue };
        let from = from.unwrap_or(to);
        let count = (to[0] - from[0]).abs().max((to[1] - from[1]).abs()).ceil().max(1.0);
        for at in 1..=count as u32 {
            let [x, y] = [0, 1]
                .map(|i| (from[i] + (to[i] - from[i]) * f64::from(at) / count).round() as usize);
            if let Some(cell) = cells.get_mut(y / 4).and_then(|row| row.get_mut(x / 2)) {
                *cell = Cell { dots: cell.dots | DOTS[x % 2][y % 4], color };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain(values: &[f64]) -> String {
        let point =
            |(step, value): (u64, &f64)| MetricPoint { step, value: *value, ..Default::default() };
        let series = MetricSeries {
            name: "loss".into(),
            points: (0..).zip(values).map(point).collect(),
            ..Default::default()
        };
        let text = render(&[series], Size { columns: 0, rows: 2 });
        text.split('\x1b').filter_map(|part| Some(part.split_once('m')?.1)).collect()
    }

    #[test]
    fn a_value_that_is_not_finite_is_named_and_leaves_a_gap() {
        let lines = [
            "loss  last 1 (NaN at step 2)",
            "         2 ┤⠉⠉⠉",
            "         1 ┤       ⣀⣀⣀",
            "           └──────────",
            "            step 0   4",
        ];
        assert_eq!(plain(&[2.0, 2.0, f64::NAN, 1.0, 1.0]).lines().collect::<Vec<_>>(), lines);
    }

    #[test]
    fn single_constant_and_huge_values_are_drawn() {
        assert_eq!(plain(&[3.0]), "loss  last 3\n");
        assert!(plain(&[3.0, 3.0]).contains("⠉⠉⠉"));
        assert!(plain(&[f64::MAX, f64::MIN]).contains("-1.798e308 ┤"));
    }
}
