//! Extracts metrics from the log lines of programs that were not written for Trainyard.

use crate::limits::UNPAIRED_LINES_MAX;
use crate::number::{self, NumberFinder};
use crate::report::{QUOTED_INPUT_SEPARATOR, Report, STEP_KEYS, excerpt, not_a_number_warning};
use regex_lite::{Captures, Match, Regex};
use std::collections::VecDeque;
use std::ops::Range;

/// Parses log lines with regular expressions. A named group captures a metric, `step` or
/// `total_steps`.
#[derive(Debug)]
pub struct PatternParser {
    patterns: Vec<Regex>,
    number_finder: NumberFinder,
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
        PatternParser {
            patterns,
            number_finder: NumberFinder::new(),
            step: None,
            total_steps: None,
        }
    }

    /// Combines the named groups of all patterns that match `line` into one report. Returns `None`
    /// if no named group matches.
    #[must_use]
    pub fn parse(&mut self, line: &str) -> Option<Report> {
        let line = anstream::adapter::strip_str(line).to_string();
        let mut fields = serde_json::Map::new();
        let mut problems = Vec::new();
        let mut has_named_match = false;
        for pattern in &self.patterns {
            let Some(captures) = pattern.captures(&line) else { continue };
            for name in pattern.capture_names().flatten() {
                let Some(group) = captures.name(name) else { continue };
                has_named_match = true;
                let number_range = self.number_range(pattern, &captures, &line, group);
                let (text, problem) = read_group(name, &line, group, number_range);
                fields.extend(text.map(|text| (name.to_string(), text.into())));
                problems.extend(problem);
            }
        }
        let mut report = has_named_match.then(|| Report::from_fields(fields))?;
        report.problems.append(&mut problems);
        self.step = report.step.or(self.step);
        self.total_steps = report.total_steps.or(self.total_steps);
        Some(Report { step: self.step, total_steps: self.total_steps, ..report })
    }

    /// The range of the complete number, of which `group` may have captured only a part. If that
    /// range overlaps another named group, returns only the range of `group`.
    fn number_range(
        &self,
        pattern: &Regex,
        captures: &Captures<'_>,
        line: &str,
        group: Match<'_>,
    ) -> Range<usize> {
        // Some patterns show that commas separate values, and so are not part of a number. In such
        // a pattern, a comma precedes a named group, as in `,(?P<loss>...)`, or follows a group as
        // in `(?P<loss>...),\d` and `(?P<loss>...),[0-9]`.
        let commas_separate_values =
            [",(?P<", ",(?<", r"),\d", "),["].iter().any(|part| pattern.as_str().contains(part));
        // A comma that the pattern requires after the group ends the number.
        let searched_text =
            if requires_comma_after(pattern, line, group) { &line[..group.end()] } else { line };
        let range = self.number_finder.complete_number(
            searched_text,
            group.range(),
            commas_separate_values,
        );
        let mut groups = pattern.capture_names().flatten().filter_map(|name| captures.name(name));
        let includes_other_group = groups.any(|other| {
            other.range() != group.range() && other.start() < range.end && range.start < other.end()
        });
        if includes_other_group { group.range() } else { range }
    }
}

/// Whether a comma and a digit follow `group`, and the pattern requires that comma: replacing the
/// comma with `~` changes the match. A wildcard such as `\S*` matches either character.
fn requires_comma_after(pattern: &Regex, line: &str, group: Match<'_>) -> bool {
    let (before, after) = line.split_at(group.end());
    let Some(after_comma) = after.strip_prefix(',') else { return false };
    let match_range = |text: &str| pattern.find(text).map(|whole_match| whole_match.range());
    after_comma.starts_with(|character: char| character.is_ascii_digit())
        && match_range(line) != match_range(&format!("{before}~{after_comma}"))
}

/// Returns the text to record for a named group, if any, and a warning, if any. `number_range` is
/// the range of the complete number in `line`.
fn read_group<'a>(
    name: &str,
    line: &'a str,
    group: Match<'a>,
    number_range: Range<usize>,
) -> (Option<&'a str>, Option<String>) {
    let text = &line[number_range.clone()];
    let partial_warning = |whole_text: &str| {
        let example = excerpt(whole_text);
        format!("{} is only a part of a number{QUOTED_INPUT_SEPARATOR}{example}", excerpt(name))
    };
    // A suffix as in `1.2k` may be a factor or a unit, so such a value is skipped.
    let after_suffix = line[number_range.end..].strip_prefix(['k', 'K', 'M']);
    let has_factor_suffix =
        after_suffix.is_some_and(|rest| !rest.starts_with(char::is_alphanumeric));
    if has_factor_suffix {
        return (None, Some(partial_warning(&line[number_range.start..=number_range.end])));
    }
    let is_reserved_field = STEP_KEYS.contains(&name)
        || ["total_steps", "_rank", "_time_ms", "_warning"].contains(&name);
    if is_reserved_field {
        let integer = text.strip_suffix(".0").unwrap_or(text);
        let is_integer =
            integer.parse::<u64>().is_ok() || number::without_group_separators(integer).is_some();
        // A step that is not an integer invalidates the whole report. So if the group has captured
        // the `1` of `epoch 1.5`, record 1, with a warning.
        let is_partial = !is_integer && number_range.len() > group.len();
        let recorded_text = if is_integer { text } else { group.as_str() };
        let warning = is_partial.then(|| partial_warning(text));
        return (Some(recorded_text), warning);
    }
    if number::parse(text).is_none() {
        let is_null = matches!(text, "null" | "None");
        let quoted_text = if text.is_empty() { group.as_str() } else { text };
        return (None, (!is_null).then(|| not_a_number_warning(name, Some(quoted_text))));
    }
    (Some(text), None)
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
        // The oldest `forced_count` reports are returned even without a bar, because they have
        // waited for a whole read round, or because too many are waiting.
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

    fn parse_line(pattern: &str, line: &str) -> Report {
        PatternParser::new(&[pattern.into()]).parse(line).unwrap()
    }

    /// The pattern that the user manual suggests.
    const DOCUMENTED_PATTERN: &str = r"loss (?P<loss>[-+.\w]+)";
    const DIGITS_PATTERN: &str = r"loss\D+(?P<loss>[\d.]+)";

    #[test]
    fn the_complete_number_is_recorded_even_if_a_part_is_captured() {
        for (text, value) in [
            ("1,234.5", 1234.5),
            ("1,234,567", 1_234_567.0),
            ("1_234", 1234.0),
            ("0,25", 0.25),
            ("0,250", 0.25),
            ("-12,5e-3", -0.0125),
            ("0.25.", 0.25),
            ("0.25, acc 3", 0.25),
            ("0.25,0.5", 0.25),
            ("1.5e-05", 1.5e-5),
            ("1.E+3", 1e3),
            ("1.0D-03", 1e-3),
            ("-0.25d+02", -25.0),
            ("-0.5", -0.5),
            ("-.5", -0.5),
            ("tensor(0.25)", 0.25),
            ("tensor([-2.5e-05], device='cuda:0')", -2.5e-5),
            ("tensor(0.25, grad_fn=<Mean>)", 0.25),
        ] {
            let one_digit_pattern = r"loss \D*\d*?(?P<loss>\d)";
            for pattern in [DOCUMENTED_PATTERN, DIGITS_PATTERN, one_digit_pattern] {
                let report = parse_line(pattern, &format!("loss {text}"));
                let expected = (vec![("loss".into(), value)], vec![]);
                assert_eq!((report.values, report.problems), expected, "{pattern} on {text}");
            }
        }
        assert_eq!(parse_line(r"it (?P<step>\d+)", "it 12,000 done").step, Some(12_000));
    }

    #[test]
    fn separators_of_the_pattern_and_of_words_are_not_part_of_a_number() {
        for (pattern, line, step, value) in [
            (r"(?P<step>\d+),(?P<a>[\d.]+)", "100,250.5,7", 100, 250.5),
            (r"(?P<step>\d+)\.(?P<a>\d+)", "3.25", 3, 25.0),
            (r"epoch-(?P<step>\d+)\.\.\.(?P<a>\d+)", "epoch-3...25ms", 3, 25.0),
            (r"ckpt_(?P<step>\d+)\S* (?P<a>\S+)", "ckpt_5_100 0.5", 5, 0.5),
            (r"(?P<step>\d+)/\d+ a=(?P<a>\S+)", "3/10 a=0.5, b=1", 3, 0.5),
            (r"(?P<step>\d+) ep (?P<a>\d+),", "1 ep 3,5", 1, 3.0),
            (r"(?P<step>\d+) .*?(?P<a>[\d.]+), acc", "1 loss 1,234.5, acc", 1, 1234.5),
            (r"(?P<step>\d+)\S* (?P<a>\d+)", "12,000 3", 12_000, 3.0),
        ] {
            let report = parse_line(pattern, line);
            let expected = (Some(step), vec![("a".into(), value)], vec![]);
            assert_eq!((report.step, report.values, report.problems), expected, "{line}");
        }
    }

    #[test]
    fn a_doubtful_number_is_quoted_in_a_warning() {
        for (pattern, text, problem, value_count) in [
            (DOCUMENTED_PATTERN, "1,234", "may separate thousands or decimals", 0),
            (DOCUMENTED_PATTERN, "1.234,5", "is not a number", 0),
            (DOCUMENTED_PATTERN, "1,23,456", "is not a number", 0),
            (DOCUMENTED_PATTERN, "12ms", "is not a number", 0),
            (r"loss (?P<loss>\d+)", "1.2.3", "is not a number", 0),
            (DIGITS_PATTERN, "1.2k", "only a part of a number", 0),
            (r"loss (?P<step>\d+)", "1.5", "only a part of a number", 0),
            (r"loss (?P<step>\d+)\S*", "2k", "only a part of a number", 0),
        ] {
            let report = parse_line(pattern, &format!("loss {text}"));
            let [warning] = &report.problems[..] else { panic!("{text}: {report:?}") };
            assert!(warning.contains(problem) && warning.contains(text), "{warning}");
            assert_eq!(report.values.len(), value_count, "{text}");
        }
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
