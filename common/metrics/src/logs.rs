//! Finds reports in the log lines of programs that know nothing about Trainyard.

use crate::limits::UNPAIRED_LINES_MAX;
use crate::report::Report;
use regex_lite::Regex;
use std::collections::VecDeque;

/// Regular expressions whose named groups are metrics, `step` or `total_steps`.
#[derive(Debug)]
pub struct Patterns {
    patterns: Vec<Regex>,
    /// The last values of these groups. They also apply to later lines.
    step: Option<u64>,
    total_steps: Option<u64>,
}

impl Patterns {
    /// Compiles patterns that were validated with the job.
    #[must_use]
    pub fn new(patterns: &[String]) -> Patterns {
        let patterns = patterns.iter().filter_map(|pattern| Regex::new(pattern).ok()).collect();
        Patterns { patterns, step: None, total_steps: None }
    }

    /// The groups of all patterns that match a line, as one report.
    #[must_use]
    pub fn parse(&mut self, line: &str) -> Option<Report> {
        let line = anstream::adapter::strip_str(line).to_string();
        let mut fields = serde_json::Map::new();
        for pattern in &self.patterns {
            let Some(found) = pattern.captures(&line) else { continue };
            let names = pattern.capture_names().flatten();
            fields.extend(
                names.filter_map(|name| Some((name.into(), found.name(name)?.as_str().into()))),
            );
        }
        let report = (!fields.is_empty()).then(|| Report::from_fields(fields))?;
        self.step = report.step.or(self.step);
        self.total_steps = report.total_steps.or(self.total_steps);
        Some(Report { step: self.step, total_steps: self.total_steps, ..report })
    }
}

/// The output of the Hugging Face Trainer.
///
/// The Trainer prints its metrics to stdout without their step. For each such line, tqdm blanks
/// the progress bar on stderr and draws it again. So the nth redrawn bar has the step of the nth
/// line, however late the two streams are read.
///
/// Scripts also print the results of evaluations before and after the training, without a bar.
#[derive(Debug, Default)]
pub struct HuggingFace {
    /// Evaluations before the first step.
    initial: Vec<Report>,
    /// The last step, once the summary of the training has been printed.
    finished: Option<Progress>,
    unpaired: VecDeque<Report>,
    redrawn: VecDeque<Progress>,
    latest: Option<Progress>,
    is_blanked: bool,
    /// How many of `unpaired` were already waiting in the previous round.
    overdue: usize,
}

#[derive(Clone, Copy, Debug)]
struct Progress {
    step: u64,
    total: u64,
}

impl HuggingFace {
    /// Takes a line. Each round must read stderr before stdout.
    pub fn line(&mut self, line: &str) {
        if line.len() >= 10 && line.bytes().all(|byte| byte == b' ') {
            self.is_blanked = true;
        } else if let Some(start) = line.find("{'").filter(|_| line.contains("'epoch': ")) {
            let report = Report::parse(&line[start..]);
            if line.contains("'epoch': 0}") || line.contains("'epoch': '0'}") {
                self.initial.push(Report { step: Some(0), ..report })
            } else {
                self.unpaired.push_back(report)
            }
        } else {
            self.progress_bar(line);
        }
    }

    /// Takes a line that may be the progress bar. The bar's line stays unfinished for a whole step.
    pub fn progress_bar(&mut self, line: &str) {
        let Some(progress) = training_progress(line) else { return };
        self.latest = Some(progress);
        if std::mem::take(&mut self.is_blanked)
            && progress.step > 0
            && self.redrawn.len() < UNPAIRED_LINES_MAX
        {
            self.redrawn.push_back(progress);
        }
    }

    /// The reports whose step is known, or will never be. `is_round_over`: both streams were read
    /// to their end.
    pub fn reports(&mut self, is_round_over: bool) -> Vec<Report> {
        let given_up = if is_round_over {
            self.overdue
        } else {
            self.unpaired.len().saturating_sub(UNPAIRED_LINES_MAX)
        };
        let count = self.redrawn.len().max(given_up).min(self.unpaired.len());
        let with_step = |mut report: Report| {
            let redrawn = self.redrawn.pop_front();
            if redrawn.is_some() {
                let is_summary = report.values.iter().any(|(name, _)| name == "train_runtime");
                self.finished = redrawn.filter(|_| is_summary);
            }
            let redrawn = redrawn.or(self.finished);
            if redrawn.is_none() && report.step.is_none() {
                report.problems.push(if self.latest.is_some() { UNPAIRED } else { NO_BAR }.into());
            }
            if let Some(at) = redrawn.or(self.latest) {
                report.step = report.step.or(Some(at.step));
                report.total_steps = Some(at.total);
            }
            report
        };
        let reports =
            self.initial.drain(..).chain(self.unpaired.drain(..count).map(with_step)).collect();
        self.overdue = self.overdue.saturating_sub(count);
        if is_round_over {
            // These bars were redrawn for other messages.
            self.redrawn.clear();
            self.overdue = self.unpaired.len();
        }
        reports
    }
}

const UNPAIRED: &str = "a line of metrics matches no update of the Trainer's progress bar, so \
                        steps may be wrong; use metrics.tensorboard";
const NO_BAR: &str = "the Trainer shows no progress bar, so its log lines are numbered instead of \
                      its steps; set disable_tqdm=False, or use metrics.tensorboard";

/// Parses ` 10%|#   | 10/100 [00:01<00:09, 9.9it/s]`. Other bars have a description in front, or
/// are nested and end with a cursor movement.
fn training_progress(line: &str) -> Option<Progress> {
    let (percent, rest) = line.trim().strip_suffix(']')?.split_once("%|")?;
    percent.parse::<u8>().ok()?;
    let (step, total) = rest.split_once("| ")?.1.split_once(" [")?.0.split_once('/')?;
    Some(Progress { step: step.parse().ok()?, total: total.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Lines;

    #[test]
    fn a_step_applies_to_its_line_and_to_later_ones() {
        let patterns = [r"iter (?P<step>\d+)", r"loss (?P<loss>\S+)(, acc (?P<acc>\S+))?"];
        let mut patterns = Patterns::new(&patterns.map(String::from));
        let report = patterns.parse("iter 30: loss 2.5").unwrap();
        assert_eq!((report.step, report.values), (Some(30), vec![("loss".into(), 2.5)]));
        assert_eq!(patterns.parse("loading"), None);
        assert!(patterns.parse("iter 40").is_some());
        let report = patterns.parse("loss \x1b[1m4\x1b[0m").unwrap();
        assert_eq!((report.step, report.values), (Some(40), vec![("loss".into(), 4.0)]));
    }

    #[test]
    fn printed_evaluations_get_the_first_and_the_last_step() {
        let mut trainer = HuggingFace::default();
        let blank = " ".repeat(20);
        let [half, end, evaluation] =
            ["15/30", "30/30", "8/8"].map(|it| format!("9%|#| {it} [00:01]"));
        let stderr = [&evaluation, &blank, &half, &blank, &end, &evaluation];
        stderr.iter().for_each(|line| trainer.line(line));
        for (name, epoch) in [("eval_loss", 0), ("loss", 1), ("train_runtime", 2), ("eval_loss", 2)]
        {
            trainer.line(&format!("{{'{name}': 1, 'epoch': {epoch}}}"));
        }
        let reports = [trainer.reports(true), trainer.reports(true)].concat();
        assert!(reports.iter().map(|it| it.step.unwrap()).eq([0, 15, 30, 30]), "{reports:?}");
        assert!(reports.iter().all(|it| it.problems.is_empty()));
    }

    #[test]
    fn trainer_lines_get_the_steps_of_the_redrawn_bars() {
        let bar = |step: u32| format!("\r {step}%|#   | {step}/100 [00:01<00:09, 9.9it/s]");
        let blank = "\r              \r";
        let nested = "\n\r100%|####| 2/2 [00:00<00:00]\x1b[A";
        let stderr = [&bar(7), blank, &bar(10), &bar(15), blank, nested, &bar(20), &bar(25), "\n"];
        let stdout = "{'loss': '0.5', 'epoch': '0.1'}\n{'lr': 3}\n\
                      {'eval_loss': 0.4, 'epoch': 0.2}\n\
                      {'loss': 0.3, 'epoch': 0.3}\n";
        let mut trainer = HuggingFace::default();
        Lines::default()
            .push((stderr.concat() + stdout).as_bytes())
            .iter()
            .for_each(|line| trainer.line(line));
        let step_and_warnings = |it: &Report| (it.step.unwrap(), it.problems.len());
        let mut round = || trainer.reports(true).iter().map(step_and_warnings).collect::<Vec<_>>();
        assert_eq!([round(), round()], [vec![(10, 0), (20, 0)], vec![(25, 1)]]);
    }
}
