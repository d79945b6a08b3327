//! `why`: in any state, with numbers and the next step.

use super::constraint;
use super::remark::Remark;
use super::report::{self, Block};
use crate::json::{self, to_value};
use crate::text;
use serde_json::Value;
use yard_proto::v1;
use yard_proto::v1::constraint::What;

/// Lines of standard error that are shown.
const TAIL_LINES_MAX: usize = 20;

/// An explanation for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The task and its state.
    pub headline: String,
    /// Why the task is in that state, and what to do.
    pub blocks: Vec<Block>,
    /// Whether the blocks include an estimate of the task's start.
    pub has_start_estimate: bool,
}

impl From<&v1::ExplainResponse> for Report {
    fn from(answer: &v1::ExplainResponse) -> Report {
        let explanation = answer.explanation.clone().unwrap_or_default();
        let job = answer.job.clone().unwrap_or_default();
        let state = text::task_state(explanation.state);
        let mut blocks = blocks(answer);
        blocks.extend(other_failures(&job, &explanation).map(Block::Statement));
        Report {
            headline: format!("job {} ({}) is {state}", name(&job, &explanation), job.name),
            blocks,
            has_start_estimate: explanation.start.is_some(),
        }
    }
}

/// The whole explanation as text.
pub fn render(answer: &v1::ExplainResponse) -> String {
    let Report { headline, blocks, .. } = answer.into();
    format!("{headline}\n{}", report::render(&blocks))
}

/// A line about the other failed tasks of an array, if there are any.
fn other_failures(job: &v1::Job, explanation: &v1::Explanation) -> Option<String> {
    let failed = job.counts.as_ref().map_or(0, |counts| counts.failed);
    let is_failed = explanation.state == v1::TaskState::Failed as i32;
    let others = failed.saturating_sub(u32::from(is_failed));
    if !job.is_array || others == 0 {
        return None;
    }
    let id = job.id;
    let tasks = text::count(u64::from(others), "other task");
    Some(format!(
        "{tasks} failed; list all: yard results {id}; explain one: yard why '{id}[INDEX]'"
    ))
}

/// The job, or the task of it that is explained.
fn name(job: &v1::Job, explanation: &v1::Explanation) -> String {
    if job.is_array {
        format!("{}[{}]", job.id, explanation.task_index)
    } else {
        job.id.to_string()
    }
}

/// The explanation without the state, for callers that have just printed it.
pub fn details(answer: &v1::ExplainResponse) -> String {
    report::render(&blocks(answer))
}

fn blocks(answer: &v1::ExplainResponse) -> Vec<Block> {
    let explanation = answer.explanation.clone().unwrap_or_default();
    let now = answer.now.unwrap_or_default();
    let job = answer.job.clone().unwrap_or_default();
    let mut out = Vec::new();
    match v1::Outlook::try_from(explanation.outlook) {
        Ok(v1::Outlook::Starts) => {
            out.push(Block::Statement("the job starts in the next scheduling round".into()))
        }
        Ok(v1::Outlook::Waits) => waits(&mut out, &job, &explanation, now),
        Ok(v1::Outlook::NotPending | v1::Outlook::Unspecified) | Err(_) => {}
    }
    for remark in &explanation.remarks {
        out.push(match Remark::decode(remark) {
            Remark::Note(note) => item(note),
            Remark::Warning(warning) => Block::Warning(text::harmless(warning)),
        });
    }
    out.extend(explanation.start.iter().flat_map(super::start::lines));
    // After the remarks, which would otherwise read as changes.
    if explanation.outlook == v1::Outlook::Waits as i32 && !explanation.changes.is_empty() {
        out.push(Block::Statement("any of these would let it start immediately:".into()));
        for change in &explanation.changes {
            out.push(item(&change_text(change)));
        }
    }
    if let Some(progress) = &explanation.progress {
        progress_lines(&mut out, progress, now);
        size_lines(&mut out, &job, progress);
    }
    if let Some(last) = &explanation.checkpoint {
        out.push(Block::Statement(format!(
            "last checkpoint: {}",
            super::checkpoint::line(last, false, &now)
        )));
    }
    if let Some(failure) = &explanation.failure {
        failure_lines(&mut out, failure, now, &name(&job, &explanation));
    }
    out
}

fn waits(out: &mut Vec<Block>, job: &v1::Job, explanation: &v1::Explanation, now: v1::Stamp) {
    out.push(Block::Statement(format!("pending reason: {}", text::reason(explanation.reason))));
    for constraint in &explanation.constraints {
        out.push(item(&constraint::text(constraint, now.cluster_ms)));
    }
    let has =
        |is: fn(&What) -> bool| explanation.constraints.iter().flat_map(|it| &it.what).any(is);
    let counts_spares =
        has(|what| matches!(what, What::Nodes(_))) && !has(|what| matches!(what, What::Repair(_)));
    if job.spares > 0 && counts_spares {
        out.push(item(&format!("the requested nodes include spares: {}", job.spares)));
    }
}

fn item(text: &str) -> Block {
    Block::Item(text::harmless(text))
}

pub(crate) fn change_text(change: &v1::Change) -> String {
    match (change.text.as_str(), &change.what) {
        ("", Some(what)) => constraint::change(what),
        ("", None) => "a change unknown to this version".into(),
        (text, _) => text.into(),
    }
}

fn progress_lines(out: &mut Vec<Block>, progress: &v1::ProgressReport, now: v1::Stamp) {
    let state = text::attempt_state(progress.state).to_lowercase();
    let scheduled = match progress.granted_cluster_ms.map(|at| now.cluster_ms.saturating_sub(at)) {
        None => String::new(),
        Some(0..1_000) => ", scheduled just now".into(),
        Some(ms) => format!(", scheduled {} ago", text::duration(ms)),
    };
    out.push(Block::Statement(format!("attempt {} is {state}{scheduled}", progress.attempt)));
    if progress.ready < progress.shares {
        out.push(Block::Detail(format!(
            "{} of {} nodes are ready",
            progress.ready, progress.shares
        )));
    }
    if let Some(deadline) = progress.deadline_cluster_ms {
        let left = text::duration(deadline.saturating_sub(now.cluster_ms));
        let limit = if progress.state() == v1::AttemptState::Preparing {
            "preparation timeout"
        } else {
            "time limit"
        };
        out.push(Block::Detail(format!("{left} left until its {limit}")));
    }
    out.extend(progress.unheard.iter().flat_map(super::isolation::unreachable_nodes));
    let waits = progress.checkpoint_until_cluster_ms.zip(progress.checkpoint_until_max_cluster_ms);
    if let Some((until_ms, until_max_ms)) = waits {
        let left = |at_ms: u64| text::duration(at_ms.saturating_sub(now.cluster_ms));
        let cause = progress.stop_cause.as_ref().map(text::cause).unwrap_or_default();
        let mut line = format!("{cause}: a checkpoint is awaited for {} more", left(until_ms));
        if until_max_ms > until_ms {
            line += &format!(", or {} if the job reports progress", left(until_max_ms));
        }
        out.push(Block::Detail(line));
    }
    for one in &progress.preparing {
        out.push(Block::Detail(step(one, now)));
    }
    out.extend(super::mounts::away(&progress.mounts, now.wall_ms));
    silence_lines(out, progress, now);
    for one in &progress.stuck {
        let what = text::harmless(&one.text);
        out.push(Block::Detail(format!("killed on {} and does not end: {what}", one.node)));
    }
    for one in &progress.late {
        let what = text::harmless(&one.text);
        out.push(Block::Detail(format!("output does not arrive from {}: {what}", one.node)));
    }
}

/// Where an attempt has fewer nodes than its job could use, and which spares it has.
fn size_lines(out: &mut Vec<Block>, job: &v1::Job, progress: &v1::ProgressReport) {
    let most: u32 = job.groups.iter().map(|group| group.nodes_max).sum();
    if progress.shares < most {
        let nodes = progress.shares;
        out.push(Block::Detail(format!(
            "using {nodes} of up to {most} nodes; grows at a checkpoint if more are free"
        )));
    }
    if job.spares > 0 {
        out.push(Block::Detail(format!("spares: {}", super::job::spares(job))));
    }
}

/// A step of preparing that takes its time.
pub fn step(one: &v1::PreparingStep, now: v1::Stamp) -> String {
    let step = text::harmless(&one.step);
    let node = &one.node;
    let span = text::duration(now.wall_ms.saturating_sub(one.since_wall_ms));
    let so_far = match one.total_bytes {
        0 => String::new(),
        total => format!(" {}", super::images::progress(one.done_bytes, total)),
    };
    format!("preparing on {node}: {step}{so_far}, for {span}")
}

/// That its ranks do nothing, or which of them do not.
fn silence_lines(out: &mut Vec<Block>, progress: &v1::ProgressReport, now: v1::Stamp) {
    if let Some(silent) = progress.silent_ms {
        let span = text::duration(silent);
        let since = now.wall_ms.saturating_sub(silent);
        let since = text::moment(since);
        out.push(Block::Detail(format!(
            "no rank wrote, computed or moved anything for {span}, since {since}"
        )));
    }
    if let Some(at) = progress.stall_cluster_ms {
        let left = text::duration(at.saturating_sub(now.cluster_ms));
        out.push(Block::Detail(format!("the attempt is killed in {left} (stall.kill)")));
    }
    if !progress.silent_nodes.is_empty() {
        let nodes = progress.silent_nodes.join(", ");
        out.push(Block::Detail(format!("all ranks on {nodes} are stalled; others are not")));
    }
    let Some(contrast) = &progress.contrast else { return };
    let ranks: Vec<String> = contrast.ranks.iter().map(silent_rank).collect();
    let ranks = ranks.join(", ");
    let known = contrast.ranks_known;
    match v1::RankContrastKind::try_from(contrast.kind) {
        Ok(v1::RankContrastKind::FellSilentFirst) => {
            let lead = text::duration(contrast.lead_ms);
            out.push(Block::Detail(format!(
                "first to stall was {ranks}, {lead} before the next of {known}"
            )))
        }
        Ok(v1::RankContrastKind::Silent) => out
            .push(Block::Detail(format!("stalled, while most of {known} ranks are not: {ranks}"))),
        Ok(v1::RankContrastKind::Active) => out
            .push(Block::Detail(format!("not stalled, while most of {known} ranks are: {ranks}"))),
        Ok(v1::RankContrastKind::Unspecified) | Err(_) => {}
    }
}

fn silent_rank(one: &v1::SilentRank) -> String {
    let span = text::duration(one.silent_ms);
    format!("rank {} on {} (stalled for {span})", one.rank, text::harmless(&one.node))
}

fn failure_lines(out: &mut Vec<Block>, failure: &v1::FailureReport, now: v1::Stamp, name: &str) {
    let cause = failure.cause.unwrap_or_default();
    let never = cause.kind == v1::ExitKind::DependencyFailed as i32 || failure.attempt == 0;
    let what = if never {
        "the task never started".to_string()
    } else {
        format!("attempt {} ended", failure.attempt)
    };
    let mut line = format!("{what}: {}", text::cause(&cause));
    if let Some(rank) = failure.rank {
        line += &format!(", first at rank {rank}");
    }
    if !failure.node.is_empty() {
        line += &format!(" on {}", failure.node);
    }
    if let Some(ended) = &failure.ended {
        let ago = text::duration(now.wall_ms.saturating_sub(ended.wall_ms));
        line += &format!(", {ago} ago");
    }
    out.push(Block::Statement(line));
    out.push(Block::Detail(format!("whose fault: {}", text::whose_fault(&cause))));
    for fact in &failure.facts {
        out.push(Block::Detail(text::harmless(fact)));
    }
    if let Some(peak) = failure.memory_peak_bytes {
        let limit = failure.memory_limit_bytes.map(text::bytes);
        let limit = limit.map_or(String::new(), |limit| format!(" of {limit}"));
        out.push(Block::Detail(format!("memory at its peak: {}{limit}", text::bytes(peak))));
    }
    let tail = String::from_utf8_lossy(&failure.stderr_tail);
    let lines: Vec<&str> = tail.lines().collect();
    let shown = &lines[lines.len().saturating_sub(TAIL_LINES_MAX)..];
    if !shown.is_empty() {
        let is_preparation = cause.kind() == v1::ExitKind::PrepareFailed;
        let log = if is_preparation { "the preparation log" } else { "its standard error" };
        out.push(Block::Detail(format!("the last lines of {log}:")));
        for line in shown {
            out.push(Block::Log(text::harmless(line)));
        }
    }
    match v1::NextStep::try_from(failure.next) {
        Ok(v1::NextStep::Retry) => {
            let wait = failure.retry_cluster_ms.map(|at| at.saturating_sub(now.cluster_ms));
            let when = wait.map_or(String::new(), |ms| format!(" in {}", text::duration(ms)));
            out.push(Block::Detail(format!("next: the task is retried{when}")));
        }
        Ok(v1::NextStep::None) => {
            out.push(Block::Detail("next: nothing; the task is not retried".into()))
        }
        Ok(v1::NextStep::Unspecified) | Err(_) => {}
    }
    match failure.hint.as_str() {
        "" if never => {}
        "" => {
            let name = text::quoted(name);
            let attempt = failure.attempt;
            out.push(Block::Detail(format!("try: yard logs {name} --stderr --attempt {attempt}")));
        }
        hint => {
            out.push(Block::Detail(format!("try: {}", text::harmless(hint))));
        }
    }
}

/// The explanation as JSON.
pub fn value(answer: &v1::ExplainResponse) -> Value {
    to_value(json::Explanation::from(answer))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::job::tests::{now, sample};

    fn answer(explanation: v1::Explanation) -> v1::ExplainResponse {
        v1::ExplainResponse {
            explanation: Some(explanation),
            job: Some(sample()),
            applied_index: 1,
            now: Some(now()),
        }
    }

    #[test]
    fn a_waiting_job_gets_numbers_and_the_way_out() {
        let explanation = v1::Explanation {
            job_id: 812,
            state: v1::TaskState::Queued.into(),
            outlook: v1::Outlook::Waits.into(),
            reason: v1::PendingReason::Unsatisfiable.into(),
            constraints: vec![v1::Constraint {
                text: "it needs 4 nodes\n2 could ever run it".into(),
                what: None,
            }],
            changes: vec![v1::Change { text: "ask for 2 nodes".into(), what: None }],
            remarks: vec!["n1 is drained".into()],
            ..v1::Explanation::default()
        };
        assert_eq!(
            render(&answer(explanation)),
            "job 812 (llama-ft) is Queued\npending reason: Unsatisfiable\n  - it needs 4 \
             nodes\n    2 could ever run it\n  - n1 is drained\nany of these would let it start \
             immediately:\n  - ask for 2 nodes\n"
        );
    }

    #[test]
    fn a_report_distinguishes_warnings_from_logs_that_resemble_them() {
        let stderr_tail = b"estimated start: never".to_vec().into();
        let report = Report::from(&answer(v1::Explanation {
            remarks: vec!["warning: the GPUs\nare idle".into(), "n1 is drained".into()],
            failure: Some(v1::FailureReport { stderr_tail, ..Default::default() }),
            ..Default::default()
        }));
        assert_eq!(report.blocks[0], Block::Warning("the GPUs\nare idle".into()));
        assert_eq!(report.blocks[1], Block::Item("n1 is drained".into()));
        assert!(report.blocks.contains(&Block::Log("estimated start: never".into())));
        assert!(!report.has_start_estimate);
    }

    #[test]
    fn the_other_failed_tasks_of_an_array_are_counted() {
        let state = v1::TaskState::Failed.into();
        let explanation = v1::Explanation { state, ..v1::Explanation::default() };
        let line = |failed| {
            let counts = Some(v1::TaskCounts { failed, ..v1::TaskCounts::default() });
            other_failures(&v1::Job { is_array: true, counts, ..sample() }, &explanation)
                .unwrap_or_default()
        };
        assert_eq!(line(1), "");
        assert!(line(2).starts_with("1 other task failed; "));
        assert!(line(4).starts_with("3 other tasks failed; list all: yard results 812; "));
    }

    #[test]
    fn a_failed_job_says_who_where_and_what_next() {
        let tail: String = (0..30).map(|line| format!("line {line}\n")).collect();
        let failure = v1::FailureReport {
            attempt: 2,
            cause: Some(v1::ExitCause {
                kind: v1::ExitKind::Exited.into(),
                number: 3,
                fault: v1::Fault::User.into(),
                ..v1::ExitCause::default()
            }),
            rank: Some(5),
            node: "n1".into(),
            ended: Some(v1::Stamp { cluster_ms: 0, wall_ms: now().wall_ms - 60_000 }),
            stderr_tail: format!("{tail}\x1b[31mred\n").into_bytes().into(),
            facts: vec!["what happened\x1b".into()],
            memory_peak_bytes: Some(1 << 30),
            memory_limit_bytes: Some(2 << 30),
            next: v1::NextStep::None.into(),
            ..v1::FailureReport::default()
        };
        let text = render(&answer(v1::Explanation {
            state: v1::TaskState::Failed.into(),
            failure: Some(failure),
            ..v1::Explanation::default()
        }));
        for part in [
            "attempt 2 ended: Exited(3), first at rank 5 on n1, 1m ago\n",
            "  whose fault: yours: the code failed, or exceeded a limit\n",
            "  what happened\u{fffd}\n",
            "  memory at its peak: 1GiB of 2GiB\n",
            "    | line 11\n",
            "    | \u{fffd}[31mred\n",
            "  next: nothing; the task is not retried\n",
            "  try: yard logs 812 --stderr --attempt 2\n",
        ] {
            assert!(text.contains(part), "{part:?} is not in\n{text}");
        }
        assert!(!text.contains("line 10\n"), "only the last lines are shown");
    }

    #[test]
    fn what_never_started_names_no_attempt_and_no_logs() {
        let failure = v1::FailureReport {
            cause: Some(v1::ExitCause {
                kind: v1::ExitKind::DependencyFailed.into(),
                fault: v1::Fault::User.into(),
                ..v1::ExitCause::default()
            }),
            facts: vec!["the job depends on the success of job 7, which is Failed".into()],
            next: v1::NextStep::None.into(),
            ..v1::FailureReport::default()
        };
        let text = render(&answer(v1::Explanation {
            state: v1::TaskState::Failed.into(),
            failure: Some(failure),
            ..v1::Explanation::default()
        }));
        assert_eq!(
            text,
            "job 812 (llama-ft) is Failed\nthe task never started: DependencyFailed\n  whose \
             fault: a dependency's\n  the job depends on the success of job 7, which is \
             Failed\n  next: nothing; the task is not retried\n"
        );
    }

    #[test]
    fn a_running_job_shows_its_progress() {
        let progress = v1::ProgressReport {
            attempt: 2,
            state: v1::AttemptState::Preparing.into(),
            granted_cluster_ms: Some(now().cluster_ms - 5_000),
            ready: 1,
            shares: 4,
            preparing: vec![v1::PreparingStep {
                step: "mounts".into(),
                node: "n3".into(),
                since_wall_ms: now().wall_ms - 4_000,
                ..v1::PreparingStep::default()
            }],
            ..v1::ProgressReport::default()
        };
        let text = render(&answer(v1::Explanation {
            state: v1::TaskState::Preparing.into(),
            progress: Some(progress),
            ..v1::Explanation::default()
        }));
        assert_eq!(
            text,
            "job 812 (llama-ft) is Preparing\nattempt 2 is preparing, scheduled 5s ago\n  1 of 4 \
             nodes are ready\n  preparing on n3: mounts, for 4s\n"
        );
    }

    #[test]
    fn a_job_that_does_nothing_names_the_odd_rank() {
        let text = |kind: v1::RankContrastKind| {
            let odd = v1::SilentRank { rank: 3, node: "n7".into(), silent_ms: 130_000 };
            let contrast = v1::RankContrast {
                kind: kind.into(),
                ranks: vec![odd],
                lead_ms: 40_000,
                ranks_known: 8,
            };
            let progress = v1::ProgressReport {
                silent_ms: Some(90_000),
                stall_cluster_ms: Some(now().cluster_ms + 60_000),
                silent_nodes: vec!["n7".into()],
                contrast: Some(contrast),
                ..v1::ProgressReport::default()
            };
            let mut out = Vec::new();
            silence_lines(&mut out, &progress, now());
            report::render(&out)
        };
        let since = text::moment(now().wall_ms - 90_000);
        let said = text(v1::RankContrastKind::FellSilentFirst);
        let parts = [
            format!("  no rank wrote, computed or moved anything for 1m30s, since {since}\n"),
            "  the attempt is killed in 1m (stall.kill)\n".into(),
            "  all ranks on n7 are stalled; others are not\n".into(),
            "  first to stall was rank 3 on n7 (stalled for 2m10s), 40s before the next of 8\n"
                .into(),
        ];
        assert_eq!(said, parts.concat());
        let said = text(v1::RankContrastKind::Silent);
        assert!(
            said.ends_with("while most of 8 ranks are not: rank 3 on n7 (stalled for 2m10s)\n")
        );
        let said = text(v1::RankContrastKind::Active);
        assert!(said.contains("  not stalled, while most of 8 ranks are: rank 3"), "{said}");
    }
}
