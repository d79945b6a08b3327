//! The parts of a failure report, which the CLI prints as text and the portal lays out as a page.

use super::diagnosis;
use super::report::Block;
use super::terminal::quoted_lines;
use crate::text::{self, Reader};
use yard_proto::v1;

/// The maximum number of lines of stderr that a failure report shows.
const TAIL_LINES_MAX: usize = 20;

/// A failure report for people, without control characters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailureSummary {
    /// Such as "attempt 2 ended: Exited(3), first at rank 5 on n1, 1m ago".
    pub headline: String,
    /// Whose fault the failure is, addressed to the job's owner.
    pub responsible_party: &'static str,
    responsible_party_for_anyone: &'static str,
    /// The diagnosis, and other facts such as the peak memory use.
    pub facts: Vec<String>,
    /// The log that `log_lines` come from, such as "its standard error".
    pub log_name: &'static str,
    /// The last lines of that log, as a terminal would show them.
    pub log_lines: Vec<String>,
    /// What happens to the task next.
    pub next_step: Option<String>,
    /// What to try.
    pub hint: Option<String>,
}

impl FailureSummary {
    /// Summarizes `failure`. `task_label` is the task as commands name it: `8`, or `8[6]`.
    pub fn new(failure: &v1::FailureReport, now: v1::Stamp, task_label: &str) -> FailureSummary {
        let lines = quoted_lines(&failure.stderr_tail);
        let last_lines = &lines[lines.len().saturating_sub(TAIL_LINES_MAX)..];
        let facts = failure.facts.iter().map(|fact| text::sanitize(fact));
        FailureSummary {
            headline: headline(failure, now),
            responsible_party: diagnosis::responsible_party(Reader::Owner, failure),
            responsible_party_for_anyone: diagnosis::responsible_party(Reader::Anyone, failure),
            facts: facts.chain(describe_peak_memory(failure)).collect(),
            log_name: log_name(failure),
            log_lines: last_lines.to_vec(),
            next_step: next_step(failure, now),
            hint: hint(failure, task_label),
        }
    }

    /// Whose fault the failure is, worded without "you", so that it also suits readers who do not
    /// own the job.
    pub fn responsible_party_for_any_reader(&self) -> String {
        self.responsible_party_for_anyone.into()
    }

    pub(super) fn into_blocks(self) -> Vec<Block> {
        let mut blocks = vec![
            Block::Statement(self.headline),
            Block::Detail(format!("whose fault: {}", self.responsible_party)),
        ];
        blocks.extend(self.facts.into_iter().map(Block::Detail));
        if !self.log_lines.is_empty() {
            blocks.push(Block::Detail(format!("the last lines of {}:", self.log_name)));
        }
        blocks.extend(self.log_lines.into_iter().map(Block::Log));
        blocks.extend(self.next_step.map(|step| Block::Detail(format!("next: {step}"))));
        blocks.extend(self.hint.map(|hint| Block::Detail(format!("try: {hint}"))));
        blocks
    }
}

fn has_never_started(failure: &v1::FailureReport) -> bool {
    let kind = failure.cause.unwrap_or_default().kind();
    kind == v1::ExitKind::DependencyFailed || failure.attempt == 0
}

fn headline(failure: &v1::FailureReport, now: v1::Stamp) -> String {
    let is_cancelled = failure.cause.unwrap_or_default().kind() == v1::ExitKind::Cancelled;
    let subject = if has_never_started(failure) {
        "the task never started".to_string()
    } else if is_cancelled && failure.ended.is_none() {
        // No attempt is known to have ended with the cancellation.
        "the task ended".to_string()
    } else {
        format!("attempt {} ended", failure.attempt)
    };
    let mut line = format!("{subject}: {}", text::cause(&failure.cause.unwrap_or_default()));
    line += &diagnosis::origin_suffix(failure);
    if let Some(ended_at) = &failure.ended {
        let age = text::duration(now.wall_ms.saturating_sub(ended_at.wall_ms));
        line += &format!(", {age} ago");
    }
    line
}

fn describe_peak_memory(failure: &v1::FailureReport) -> Option<String> {
    let peak = text::bytes(failure.memory_peak_bytes?);
    let limit = failure.memory_limit_bytes.map(text::bytes);
    let limit_suffix = limit.map_or(String::new(), |limit| format!(" of {limit}"));
    Some(format!("memory at its peak: {peak}{limit_suffix}"))
}

fn log_name(failure: &v1::FailureReport) -> &'static str {
    if failure.cause.unwrap_or_default().kind() == v1::ExitKind::PrepareFailed {
        "the preparation log"
    } else if failure.is_stderr_of_waiting_rank {
        "the standard error of a rank that waited for it"
    } else {
        "its standard error"
    }
}

fn hint(failure: &v1::FailureReport, task_label: &str) -> Option<String> {
    match failure.hint.as_str() {
        "" if has_never_started(failure) => None,
        "" => {
            let task_label = text::shell_quote(task_label);
            Some(format!("yard logs {task_label} --stderr --attempt {}", failure.attempt))
        }
        hint => Some(text::sanitize(hint)),
    }
}

/// What happens to a task after a failed attempt; `None` if the coordinator did not say.
fn next_step(failure: &v1::FailureReport, now: v1::Stamp) -> Option<String> {
    let awaits_diagnosis =
        failure.resume.unwrap_or_default().decision() == v1::ResumeDecision::Pending;
    match failure.next() {
        v1::NextStep::Retry if awaits_diagnosis => {
            Some("the task is restarted if the error is transient".into())
        }
        v1::NextStep::Retry => {
            let delay_ms = failure
                .retry_cluster_ms
                .map(|retry_at_ms| retry_at_ms.saturating_sub(now.cluster_ms));
            let delay_suffix = delay_ms
                .map_or(String::new(), |delay_ms| format!(" in {}", text::duration(delay_ms)));
            Some(format!("the task is retried{delay_suffix}"))
        }
        v1::NextStep::None => Some("nothing; the task is not retried".into()),
        v1::NextStep::Unspecified => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_bars_are_quoted_in_their_last_state() {
        let nested_bars: String =
            (1..=30).map(|step| format!("\repoch 1\n\rstep {step}\x1b[A")).collect();
        for (log, expected) in [
            ("\r1/3\r2/3\r3/3\n\x1b[31mError\x1b[0m\n", &["3/3", "Error"][..]),
            ("1/3\x08\x08\x082/3\r\nError", &["2/3", "Error"]),
            (&format!("{nested_bars}\n\nError\n"), &["epoch 1", "step 30", "Error"]),
        ] {
            let stderr_tail = log.to_string().into();
            let failure = v1::FailureReport { stderr_tail, ..Default::default() };
            let summary = FailureSummary::new(&failure, v1::Stamp::default(), "8");
            assert_eq!(summary.log_lines, expected);
        }
    }

    #[test]
    fn the_fault_can_be_stated_without_addressing_the_reader() {
        for fault in [v1::Fault::User, v1::Fault::Infra] {
            let cause = Some(v1::ExitCause { fault: fault.into(), ..Default::default() });
            let failure = v1::FailureReport { cause, ..Default::default() };
            let summary = FailureSummary::new(&failure, v1::Stamp::default(), "8");
            assert!(summary.responsible_party.contains("your"));
            assert!(!summary.responsible_party_for_any_reader().contains("you"));
        }
    }
}
