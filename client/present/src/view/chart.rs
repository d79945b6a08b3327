//! Line charts for a terminal, drawn with Braille dots.

use super::metrics::format_number;
use crate::text::{self, sanitize};
use std::collections::BTreeMap;
use std::fmt::Write;
use yard_proto::v1::{MetricPoint, MetricSeries};

/// The ANSI color codes of the tasks' curves. A chart shows at most one task per color.
pub const CURVE_COLORS: [u8; 6] = [36, 33, 35, 32, 34, 31];
/// The width of the y-axis labels, in characters.
const LABEL_WIDTH: usize = 10;
/// The width of the y-axis and the margins, in characters.
const AXIS_WIDTH: usize = 3;
// The limits on the size of the plot area, in characters.
const PLOT_COLUMNS_MIN: usize = 10;
const PLOT_COLUMNS_MAX: usize = 200;
const PLOT_ROWS_MIN: usize = 2;
/// The code point of the Braille character without dots. Each dot adds a bit to it.
const BRAILLE_BLANK: u32 = 0x2800;
const DOT_COLUMNS_PER_CELL: usize = 2;
const DOT_ROWS_PER_CELL: usize = 4;
/// The bit of each dot in a Braille character, indexed by column and then by row.
const DOT_BITS: [[u8; DOT_ROWS_PER_CELL]; DOT_COLUMNS_PER_CELL] =
    [[0x01, 0x02, 0x04, 0x40], [0x08, 0x10, 0x20, 0x80]];

/// The size of one chart, in characters.
#[derive(Clone, Copy, Debug)]
pub struct ChartSize {
    /// The width, including the y-axis labels.
    pub columns: usize,
    /// The height, without the title and the x-axis.
    pub rows: usize,
}

/// The points of one metric, by task index.
type Curves = BTreeMap<u32, Vec<MetricPoint>>;

/// Renders a chart per metric, with a curve per task.
#[must_use]
pub fn render(all_series: &[MetricSeries], size: ChartSize) -> String {
    let mut curves_by_metric: BTreeMap<&str, Curves> = BTreeMap::new();
    for series in all_series {
        let curves = curves_by_metric.entry(&series.name).or_default();
        let curve = curves.entry(series.task).or_default();
        let has_earlier_attempt = !curve.is_empty();
        curve.extend(&series.points);
        // A later attempt may report an early step, such as an evaluation at step 0, before it
        // resumes. Its points then do not all follow those of the earlier attempt.
        if has_earlier_attempt {
            curve.sort_by_key(|point| point.step);
        }
    }
    let charts = curves_by_metric.iter().map(|(name, curves)| render_chart(name, curves, size));
    charts.collect::<Vec<_>>().join("\n")
}

/// Renders one metric. A plot needs at least one finite value and two distinct steps; otherwise
/// only the title is rendered.
fn render_chart(name: &str, curves: &Curves, size: ChartSize) -> String {
    let mut out = title_line(name, curves);
    let all_points = || curves.values().flatten();
    let finite_values = || all_points().map(|point| point.value).filter(|value| value.is_finite());
    let steps = || all_points().map(|point| point.step);
    let value_range = finite_values().reduce(f64::min).zip(finite_values().reduce(f64::max));
    let step_range = steps().min().zip(steps().max()).filter(|(first, last)| first < last);
    let (Some((value_min, value_max)), Some((first_step, last_step))) = (value_range, step_range)
    else {
        return out;
    };
    let plot_columns = size
        .columns
        .saturating_sub(LABEL_WIDTH + AXIS_WIDTH)
        .clamp(PLOT_COLUMNS_MIN, PLOT_COLUMNS_MAX);
    let plot_rows = size.rows.max(PLOT_ROWS_MIN);
    let dot_x_max = (DOT_COLUMNS_PER_CELL * plot_columns - 1) as f64;
    let dot_y_max = (DOT_ROWS_PER_CELL * plot_rows - 1) as f64;
    let dot_position = |point: &MetricPoint| {
        let x_fraction = (point.step - first_step) as f64 / (last_step - first_step) as f64;
        // The values are halved, so that their differences cannot overflow to infinity.
        let y_fraction = if value_min < value_max {
            (value_max / 2.0 - point.value / 2.0) / (value_max / 2.0 - value_min / 2.0)
        } else {
            0.5
        };
        point.value.is_finite().then_some([x_fraction * dot_x_max, y_fraction * dot_y_max])
    };
    let mut cells = vec![vec![Cell::default(); plot_columns]; plot_rows];
    for (points, color) in curves.values().zip(CURVE_COLORS) {
        draw_curve(&mut cells, points.iter().map(dot_position), color);
    }
    // If the value range is so narrow that the top and bottom labels would be equal, they need more
    // digits.
    let needs_more_digits = !is_system_metric(name)
        && value_min < value_max
        && format_value(name, value_min) == format_value(name, value_max);
    let axis_label = |value: f64| {
        if needs_more_digits { format!("{:?}", value as f32) } else { format_value(name, value) }
    };
    for (row_index, row) in cells.iter().enumerate() {
        let (label, axis) = if row_index == 0 {
            (axis_label(value_max), '┤')
        } else if row_index == plot_rows - 1 {
            (axis_label(value_min), '┤')
        } else {
            (String::new(), '│')
        };
        let line: String = row.iter().map(Cell::render).collect();
        let _ = writeln!(out, "{label:>LABEL_WIDTH$} {axis}{}", line.trim_end());
    }
    let (start_label, end_label) = if is_system_metric(name) {
        ("0s".into(), text::duration((last_step - first_step).saturating_mul(1_000)))
    } else {
        (format!("step {first_step}"), last_step.to_string())
    };
    let end_label_width = plot_columns.saturating_sub(start_label.len() + 1);
    let _ = writeln!(out, "{:LABEL_WIDTH$} └{}", "", "─".repeat(plot_columns));
    let _ = writeln!(out, "{:LABEL_WIDTH$}  {start_label} {end_label:>end_label_width$}", "");
    out
}

/// The metric's name, followed by each task's last value and its first non-finite value, if any.
fn title_line(name: &str, curves: &Curves) -> String {
    let mut out = format!("\x1b[1m{}\x1b[0m", sanitize(name));
    for ((task, points), color) in curves.iter().zip(CURVE_COLORS) {
        let Some(last_point) = points.last() else { continue };
        let legend = if curves.len() > 1 { format!("[{task}]") } else { "last".into() };
        let _ =
            write!(out, "  \x1b[{color}m{legend} {}\x1b[0m", format_value(name, last_point.value));
        if let Some(point) = points.iter().find(|point| !point.value.is_finite()) {
            let _ = write!(
                out,
                " \x1b[31m({} at step {})\x1b[0m",
                format_number(point.value),
                point.step
            );
        }
    }
    out.push('\n');
    out
}

/// Whether the metric measures resource use. The steps of such a metric are seconds.
fn is_system_metric(name: &str) -> bool {
    name.starts_with("system/")
}

fn format_value(metric_name: &str, value: f64) -> String {
    if is_system_metric(metric_name) && metric_name.ends_with("_bytes") {
        text::bytes(value as u64)
    } else {
        format_number(value)
    }
}

/// One character of the plot area.
#[derive(Clone, Copy, Default)]
struct Cell {
    dot_bits: u8,
    color: u8,
}

impl Cell {
    fn render(&self) -> String {
        let braille =
            char::from_u32(BRAILLE_BLANK + u32::from(self.dot_bits)).filter(|_| self.dot_bits > 0);
        braille.map_or(" ".into(), |braille| format!("\x1b[{}m{braille}\x1b[0m", self.color))
    }
}

/// Connects consecutive `[x, y]` dot positions with lines. A `None` leaves a gap.
fn draw_curve(cells: &mut [Vec<Cell>], dots: impl Iterator<Item = Option<[f64; 2]>>, color: u8) {
    let mut previous_dot = None;
    for dot in dots {
        let segment_start = std::mem::replace(&mut previous_dot, dot);
        let Some([end_x, end_y]) = dot else { continue };
        let [start_x, start_y] = segment_start.unwrap_or([end_x, end_y]);
        let dot_count = (end_x - start_x).abs().max((end_y - start_y).abs()).ceil().max(1.0);
        for dot_number in 1..=dot_count as u32 {
            let interpolate = |start: f64, end: f64| {
                (start + (end - start) * f64::from(dot_number) / dot_count).round() as usize
            };
            let x = interpolate(start_x, end_x);
            let y = interpolate(start_y, end_y);
            let row = cells.get_mut(y / DOT_ROWS_PER_CELL);
            if let Some(cell) = row.and_then(|row| row.get_mut(x / DOT_COLUMNS_PER_CELL)) {
                let dot_bit = DOT_BITS[x % DOT_COLUMNS_PER_CELL][y % DOT_ROWS_PER_CELL];
                *cell = Cell { dot_bits: cell.dot_bits | dot_bit, color };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renders the smallest possible chart of `values`, without colors.
    fn render_uncolored(values: &[f64]) -> String {
        let point =
            |(step, value): (u64, &f64)| MetricPoint { step, value: *value, ..Default::default() };
        let series = MetricSeries {
            name: "loss".into(),
            points: (0..).zip(values).map(point).collect(),
            ..Default::default()
        };
        let text = render(&[series], ChartSize { columns: 0, rows: 2 });
        text.split('\x1b').filter_map(|part| Some(part.split_once('m')?.1)).collect()
    }

    #[test]
    fn non_finite_value_is_shown_in_the_title_and_leaves_a_gap() {
        let expected_lines = [
            "loss  last 1 (NaN at step 2)",
            "         2 ┤⠉⠉⠉",
            "         1 ┤       ⣀⣀⣀",
            "           └──────────",
            "            step 0   4",
        ];
        assert_eq!(
            render_uncolored(&[2.0, 2.0, f64::NAN, 1.0, 1.0]).lines().collect::<Vec<_>>(),
            expected_lines
        );
    }

    #[test]
    fn single_value_constant_series_and_extreme_values_are_rendered() {
        assert_eq!(render_uncolored(&[3.0]), "loss  last 3\n");
        assert!(render_uncolored(&[3.0, 3.0]).contains("⠉⠉⠉"));
        assert!(render_uncolored(&[f64::MAX, f64::MIN]).contains("-1.798e308 ┤"));
    }
}
