use super::super::test_items::{STDERR, STDOUT, chunk, items};
use super::*;

fn build(fill: Fill, items: impl IntoIterator<Item = LogItem>) -> Window {
    let mut builder = WindowBuilder::new(fill);
    let _ = items.into_iter().try_for_each(|item| builder.add(item));
    builder.finish()
}

fn texts(window: &Window) -> Vec<&str> {
    window.lines.iter().map(|line| line.content.text.as_str()).collect()
}

/// Reads `log` window by window from its start, and returns all lines.
fn page_forward(log: &str, chunk_bytes: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut start = STDOUT.at(0);
    loop {
        let window = build(Fill::From(vec![start]), items(log, start.offset, chunk_bytes));
        assert!(window.lines.len() <= LINES_MAX);
        lines.extend(texts(&window).into_iter().map(String::from));
        if !window.has_more {
            return lines;
        }
        start = window.ends[0];
    }
}

/// Reads `log` window by window from its end, and returns all lines in their original order. The
/// reading for each window starts `lookback_bytes` before the window's end.
fn page_backward(log: &str, lookback_bytes: u64) -> Vec<String> {
    let mut lines = Vec::new();
    let mut starts = vec![STDOUT.at(log.len() as u64)];
    while let Some(end) = starts.first() {
        let chunk_bytes = 5_000;
        let items = items(log, end.offset.saturating_sub(lookback_bytes), chunk_bytes);
        let window = build(Fill::Until([(STDOUT, end.offset)].into()), items);
        assert!(window.lines.len() <= LINES_MAX);
        lines.splice(..0, texts(&window).into_iter().map(String::from));
        starts = window.starts;
    }
    lines
}

#[test]
fn windows_contain_each_line_once_in_both_directions() {
    let line = |step| if step % 9 == 0 { String::new() } else { format!("Step {step} é") };
    let lines: Vec<_> = (0..1_300).map(line).collect();
    let log = lines.join("\r\n");
    for chunk_bytes in [1, 7, 100_000] {
        assert_eq!(page_forward(&log, chunk_bytes), lines);
    }
    for lookback_bytes in [101, 100_000] {
        assert_eq!(page_backward(&log, lookback_bytes), lines);
    }
}

#[test]
fn no_window_splits_a_character_of_an_overlong_line() {
    let log = "█".repeat(200_000);
    assert!(page_forward(&log, 10_000).concat() == log);
    assert!(page_backward(&log, 100_000).concat() == log);
}

#[test]
fn paging_backward_continues_past_erased_progress_bars() {
    assert_eq!(page_backward(&format!("a\n{}", "1%\r\x1b[K".repeat(100)), 60).concat(), "a");
}

#[test]
fn a_window_that_starts_within_nested_progress_bars_has_one_line_per_bar() {
    let update = |step| format!("\n\rbatch {step}\x1b[A\repoch {step}");
    let log: String = (0..2_000).map(update).collect();
    assert_eq!(page_forward(&log, 4_000), ["epoch 1999", "batch 1999"]);
    for start in 1_000..1_030 {
        let fill = Fill::Until([(STDOUT, log.len() as u64)].into());
        assert_eq!(texts(&build(fill, items(&log, start, 4_000))), ["epoch 1999", "batch 1999"]);
    }
}

#[test]
fn a_progress_bar_is_placed_at_its_last_update() {
    let items =
        [chunk(STDERR.at(0), b"\r1%"), chunk(STDOUT.at(0), b"a\n"), chunk(STDERR.at(3), b"\r2%")];
    assert_eq!(texts(&build(Fill::From(Vec::new()), items)), ["a", "2%"]);
}

#[test]
fn a_window_has_a_start_even_in_a_stream_whose_lines_are_all_earlier() {
    let stdout = "line\n".repeat(600);
    let ends = [(STDERR, 4), (STDOUT, stdout.len() as u64)];
    let items = [chunk(STDERR.at(0), b"old\n"), chunk(STDOUT.at(0), stdout.as_bytes())];
    assert_eq!(build(Fill::Until(ends.into()), items).starts, [STDOUT.at(500), STDERR.at(4)]);
}

#[test]
fn a_window_around_an_overwritten_progress_update_shows_that_update() {
    let log = format!("{}1%\rnan\r3%\nend\n", "x\n".repeat(1_000));
    let anchor = log.find("nan").unwrap() as u64;
    let window = build(Fill::Around(anchor), items(&log, 0, 1_000));
    assert_eq!(texts(&window)[CONTEXT_LINES_MAX - 2..], ["x", "1%", "nan", "3%", "end"]);
    assert_eq!(window.lines[CONTEXT_LINES_MAX].position(), STDOUT.at(anchor));
}

#[test]
fn missing_bytes_are_a_line_and_the_next_window_starts_after_them() {
    let stream = STDOUT.stream.into();
    let gap = v1::LogGap { rank: 0, stream, offset: 1, len: 1_024, reason: "rotated".into() };
    let window = build(Fill::From(Vec::new()), [chunk(STDOUT.at(0), b"a"), LogItem::Gap(gap)]);
    assert_eq!(texts(&window), ["a", "[yard: 1KiB of this log is missing: rotated]"]);
    assert_eq!(window.ends, [STDOUT.at(1_025)]);
}
