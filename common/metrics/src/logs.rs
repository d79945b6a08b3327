//! Extracts metrics from the log lines of programs that were not written for Trainyard.

use crate::limits::UNPAIRED_LINES_MAX;
use crate::report::Report;
use regex_lite::Regex;
use std::collections::VecDeque;

/// Parses log lines with regular expressions. A named group captures a metric, `step` or
/// `total_steps`.
#[derive(Debug)]
pub struct PatternParser {
    patterns: Vec<Regex>,
    /// The most recently captured `step`, which also applies to later lines.
    step: Option<u64>,
    /// The most recently captured `total_steps`, which also applies to later lines.
    total_steps: Option<u64>,
}

impl PatternParser {
    /// Compiles patterns that were validated with the job.
    #[must_use]
    pub fn new(patterns: &[String]) -> PatternParser {
        let patterns = patterns.iter().filter_map(|pattern| Regex::new(pattern).ok()).collect();
        PatternParser { patterns, step: None, total_steps: None }
    }

    /// Combines the named groups of all patterns that match `line` into one report. Returns `None`
    /// if no named group matches.
    #[must_use]
    pub fn parse(&mut self, line: &str) -> Option<Report> {
        let line = anstream::adapter::strip_str(line).to_string();
        let mut fields = serde_json::Map::new();
        for pattern in &self.patterns {
            let Some(captures) = pattern.captures(&line) else { continue };
            for name in pattern.capture_names().flatten() {
                if let Some(group) = captures.name(name) {
                    fields.insert(name.into(), group.as_str().into());
                }
            }
        }
        let report = (!fields.is_empty()).then(|| Report::from_fields(fields))?;
        self.step = report.step.or(self.step);
        self.total_steps = report.total_steps.or(self.total_steps);
        Some(Report { step: self.step, total_steps: self.total_steps, ..report })
    }
}

/// Parses the logs of the Hugging Face Trainer.
///
/// The Trainer prints its metrics to stdout without their step. For each such line, tqdm blanks the
/// progress bar on stderr and draws it again. So the nth redrawn bar shows the step of the nth
/// metrics line, even if the two streams are read at different times.
///
/// Scripts also print evaluation results for which no bar is redrawn. A result from before the
/// training gets step 0, and one from after the training gets the last step.
///
/// A *read round* is one pass of the caller over the new lines of both streams.
#[derive(Debug, Default)]
pub struct HuggingFaceParser {
    /// Evaluations before the first step.
    initial_evaluations: Vec<Report>,
    /// The bar's position at the end of the training. It is set once the Trainer has printed its
    /// summary.
    end_of_training_position: Option<BarPosition>,
    /// Metrics lines that wait for the step of their redrawn bar, oldest first.
    unpaired_reports: VecDeque<Report>,
    /// Redrawn bars that wait for their metrics line, oldest first.
    redrawn_bars: VecDeque<BarPosition>,
    /// The position of the most recently drawn bar.
    latest_position: Option<BarPosition>,
    /// Whether the bar has been blanked, so that the next bar is a redraw.
    is_bar_blanked: bool,
    /// How many of `unpaired_reports` were already waiting at the end of the previous read round.
    overdue_count: usize,
}

/// The position that a progress bar shows.
#[derive(Clone, Copy, Debug)]
struct BarPosition {
    step: u64,
    total_steps: u64,
}

impl HuggingFaceParser {
    /// Parses one log line. Each read round must pass the lines of stderr before those of stdout.
    pub fn push_line(&mut self, line: &str) {
        // tqdm blanks the bar by overwriting it with spaces.
        if line.len() >= BLANKED_BAR_BYTES_MIN && line.bytes().all(|byte| byte == b' ') {
            self.is_bar_blanked = true;
        } else if let Some(start) = line.find("{'").filter(|_| line.contains("'epoch': ")) {
            let report = Report::parse(&line[start..]);
            // Metrics of epoch 0 come from an evaluation before the training.
            if line.contains("'epoch': 0}") || line.contains("'epoch': '0'}") {
                self.initial_evaluations.push(Report { step: Some(0), ..report })
            } else {
                self.unpaired_reports.push_back(report)
            }
        } else {
            self.push_progress_bar(line);
        }
    }

    /// Parses a line that may be the progress bar. The line may be unterminated, because tqdm
    /// leaves the bar's line open until the next step.
    pub fn push_progress_bar(&mut self, line: &str) {
        let Some(position) = parse_training_bar(line) else { return };
        self.latest_position = Some(position);
        if std::mem::take(&mut self.is_bar_blanked)
            && position.step > 0
            && self.redrawn_bars.len() < UNPAIRED_LINES_MAX
        {
            self.redrawn_bars.push_back(position);
        }
    }

    /// Removes and returns the reports whose step is known, or will never be known. `is_round_over`
    /// means that the current read round has reached the end of both streams.
    pub fn take_reports(&mut self, is_round_over: bool) -> Vec<Report> {
        // The oldest `forced_count` reports are returned even without a bar, because they are
        // overdue or too many are waiting.
        let forced_count = if is_round_over {
            self.overdue_count
        } else {
            self.unpaired_reports.len().saturating_sub(UNPAIRED_LINES_MAX)
        };
        let ready_count =
            self.redrawn_bars.len().max(forced_count).min(self.unpaired_reports.len());
        let assign_step = |mut report: Report| {
            let paired_bar = self.redrawn_bars.pop_front();
            if paired_bar.is_some() {
                let is_summary = report.values.iter().any(|(name, _)| name == "train_runtime");
                self.end_of_training_position = paired_bar.filter(|_| is_summary);
            }
            let exact_position = paired_bar.or(self.end_of_training_position);
            if exact_position.is_none() && report.step.is_none() {
                report.problems.push(
                    if self.latest_position.is_some() {
                        UNPAIRED_LINE_WARNING
                    } else {
                        NO_BAR_WARNING
                    }
                    .into(),
                );
            }
            if let Some(position) = exact_position.or(self.latest_position) {
                report.step = report.step.or(Some(position.step));
                report.total_steps = Some(position.total_steps);
            }
            report
        };
        let reports = self
            .initial_evaluations
            .drain(..)
            .chain(self.unpaired_reports.drain(..ready_count).map(assign_step))
            .collect();
        self.overdue_count = self.overdue_count.saturating_sub(ready_count);
        if is_round_over {
            // The remaining bars were redrawn for messages that are not metrics lines.
            self.redrawn_bars.clear();
            self.overdue_count = self.unpaired_reports.len();
        }
        reports
    }
}

/// The shortest run of spaces that counts as a blanked progress bar.
const BLANKED_BAR_BYTES_MIN: usize = 10;

const UNPAIRED_LINE_WARNING: &str = "a line of metrics matches no update of the Trainer's \
    progress bar, so steps may be wrong; use metrics.tensorboard";
const NO_BAR_WARNING: &str = "the Trainer shows no progress bar, so its log lines are numbered \
    instead of its steps; set disable_tqdm=False, or use metrics.tensorboard";

/// Parses the training bar, such as ` 10%|#   | 10/100 [00:01<00:09, 9.9it/s]`. Returns `None` for
/// other bars: those that start with a description, and nested bars, which end with a cursor
/// movement.
fn parse_training_bar(line: &str) -> Option<BarPosition> {
    let (percent, rest) = line.trim().strip_suffix(']')?.split_once("%|")?;
    percent.parse::<u8>().ok()?;
    let (_bar, after_bar) = rest.split_once("| ")?;
    let (counter, _timing) = after_bar.split_once(" [")?;
    let (step, total) = counter.split_once('/')?;
    Some(BarPosition { step: step.parse().ok()?, total_steps: total.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::LineSplitter;

    #[test]
    fn a_step_applies_to_its_line_and_to_later_ones() {
        let patterns = [r"iter (?P<step>\d+)", r"loss (?P<loss>\S+)(, acc (?P<acc>\S+))?"];
        let mut parser = PatternParser::new(&patterns.map(String::from));
        let report = parser.parse("iter 30: loss 2.5").unwrap();
        assert_eq!((report.step, report.values), (Some(30), vec![("loss".into(), 2.5)]));
        assert_eq!(parser.parse("loading"), None);
        assert!(parser.parse("iter 40").is_some());
        let report = parser.parse("loss \x1b[1m4\x1b[0m").unwrap();
        assert_eq!((report.step, report.values), (Some(40), vec![("loss".into(), 4.0)]));
    }

    #[test]
    fn evaluations_before_and_after_training_get_the_first_and_last_step() {
        let mut parser = HuggingFaceParser::default();
        let blank = " ".repeat(20);
        let [halfway_bar, final_bar, evaluation_bar] =
            ["15/30", "30/30", "8/8"].map(|counter| format!("9%|#| {counter} [00:01]"));
        let stderr = [&evaluation_bar, &blank, &halfway_bar, &blank, &final_bar, &evaluation_bar];
        stderr.iter().for_each(|line| parser.push_line(line));
        for (name, epoch) in [("eval_loss", 0), ("loss", 1), ("train_runtime", 2), ("eval_loss", 2)]
        {
            parser.push_line(&format!("{{'{name}': 1, 'epoch': {epoch}}}"));
        }
        let is_round_over = true;
        let reports =
            [parser.take_reports(is_round_over), parser.take_reports(is_round_over)].concat();
        assert!(
            reports.iter().map(|report| report.step.unwrap()).eq([0, 15, 30, 30]),
            "{reports:?}"
        );
        assert!(reports.iter().all(|report| report.problems.is_empty()));
    }

    #[test]
    fn trainer_lines_get_the_steps_of_the_redrawn_bars() {
        let bar = |step: u32| format!("\r {step}%|#   | {step}/100 [00:01<00:09, 9.9it/s]");
        let blank = "\r              \r";
        let nested_bar = "\n\r100%|####| 2/2 [00:00<00:00]\x1b[A";
        let stderr =
            [&bar(7), blank, &bar(10), &bar(15), blank, nested_bar, &bar(20), &bar(25), "\n"];
        let stdout = "{'loss': '0.5', 'epoch': '0.1'}\n{'lr': 3}\n\
                      {'eval_loss': 0.4, 'epoch': 0.2}\n\
                      {'loss': 0.3, 'epoch': 0.3}\n";
        let mut parser = HuggingFaceParser::default();
        LineSplitter::default()
            .push((stderr.concat() + stdout).as_bytes())
            .iter()
            .for_each(|line| parser.push_line(line));
        let step_and_problem_count =
            |report: &Report| (report.step.unwrap(), report.problems.len());
        let is_round_over = true;
        let mut finish_round = || {
            parser
                .take_reports(is_round_over)
                .iter()
                .map(step_and_problem_count)
                .collect::<Vec<_>>()
        };
        assert_eq!([finish_round(), finish_round()], [vec![(10, 0), (20, 0)], vec![(25, 1)]]);
    }
}
