//! The output of `yard why`: why a task is in its current state, and what to do next.
//!
//! In the API, `outlook` says whether a pending task can start, `changes` are the changes to the
//! job or the cluster that would let it start, and `progress` is the status of an unfinished
//! attempt. The API uses `silent` for stalled, `unheard` for unreachable, `granted` for scheduled,
//! and `shares` for assignments. `late` lists the logs whose export to `logs.dir` is delayed.

use super::constraint;
use super::failure_summary::FailureSummary;
use super::report::{self, Block, Section, Topic};
use crate::json::{self, to_value};
use crate::text;
use serde_json::Value;
use yard_proto::v1;

/// An explanation for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The task and its state; for a whole search or batch scoring job, the job and its state.
    pub headline: String,
    /// Why the task is in that state, and what to do.
    pub blocks: Vec<Block>,
    /// Whether the blocks include an estimate of the task's start.
    pub has_start_estimate: bool,
}

impl From<&v1::ExplainResponse> for Report {
    fn from(response: &v1::ExplainResponse) -> Report {
        let explanation = response.explanation.clone().unwrap_or_default();
        let job = response.job.clone().unwrap_or_default();
        let state = text::task_state(explanation.state);
        let mut blocks = build_blocks(response);
        blocks.extend(other_failures_line(&job, &explanation).map(Block::Statement));
        let task = task_label(&job, &explanation);
        let headline = if explanation.job_summary.is_empty() {
            format!("job {task} ({}) is {state}", job.name)
        } else {
            // Do not mention that the task has succeeded. Its success does not explain the job's
            // state, and would seem to contradict the headline of a failed job.
            if explanation.state() != v1::TaskState::Succeeded {
                blocks.insert(0, Block::Statement(format!("task {task} is {state}")));
            }
            let job_state = text::job_state(job.state);
            let summary = text::sanitize(&explanation.job_summary);
            format!("job {} ({}) is {job_state}: {summary}", job.id, job.name)
        };
        Report { headline, blocks, has_start_estimate: explanation.start.is_some() }
    }
}

/// The whole explanation as text.
pub fn render(response: &v1::ExplainResponse) -> String {
    let Report { headline, blocks, .. } = response.into();
    format!("{headline}\n{}", report::render(&blocks))
}

/// The number of an array's failed tasks, apart from the explained one.
pub fn other_failed_count(job: &v1::Job, explanation: &v1::Explanation) -> u32 {
    let failed_count = job.counts.filter(|_| job.is_array).map_or(0, |counts| counts.failed);
    failed_count.saturating_sub(u32::from(explanation.state() == v1::TaskState::Failed))
}

/// A line about the other failed tasks of an array, if there are any.
fn other_failures_line(job: &v1::Job, explanation: &v1::Explanation) -> Option<String> {
    let other_failed_count = other_failed_count(job, explanation);
    if other_failed_count == 0 {
        return None;
    }
    let id = job.id;
    let tasks = text::count(u64::from(other_failed_count), "other task");
    Some(format!(
        "{tasks} failed; list all: yard results {id}; explain one: yard why '{id}[INDEX]'"
    ))
}

/// The explained job or task as commands name it: `8`, or `8[6]` in an array.
fn task_label(job: &v1::Job, explanation: &v1::Explanation) -> String {
    text::job_selector(job.id, job.is_array.then_some(explanation.task_index))
}

/// The explanation for callers that have just printed the task's state. It omits the headline and
/// the line about an array's other failed tasks.
pub fn render_without_headline(response: &v1::ExplainResponse) -> String {
    report::render(&build_blocks(response))
}

/// The blocks of [`render_without_headline`], grouped by topic and in the same order.
pub fn sections(response: &v1::ExplainResponse) -> Vec<Section> {
    let explanation = response.explanation.clone().unwrap_or_default();
    let now = response.now.unwrap_or_default();
    let job = response.job.clone().unwrap_or_default();
    let task_label = task_label(&job, &explanation);
    let mut sections = Vec::new();
    let mut add = |topic, blocks: Vec<Block>| {
        if !blocks.is_empty() {
            sections.push(Section { topic, blocks });
        }
    };
    add(Topic::PendingReason, pending_reason_blocks(&explanation, now));
    let remarks = super::remark::classified(&explanation).task;
    add(Topic::Remarks, remarks.iter().map(remark_block).collect());
    if let Some(start) = &explanation.start {
        add(Topic::StartEstimate, super::start::estimate_blocks(start));
    }
    // The suggested changes are listed after the remarks. In the other order, the remarks would
    // read as further suggestions.
    add(Topic::Changes, change_blocks(&explanation));
    if let Some(progress) = &explanation.progress {
        let mut blocks = Vec::new();
        push_attempt_status(&mut blocks, progress, now);
        push_size_and_spares(&mut blocks, &job, progress);
        add(Topic::Attempt, blocks);
        add(Topic::Hang, super::hang::blocks(progress, now, &task_label));
        if let Some(straggler) = &progress.straggler {
            add(Topic::Straggler, super::straggler::blocks(straggler, now));
        }
    }
    add(Topic::Checkpoints, checkpoint_blocks(&job, &explanation, now));
    if let Some(failure) = &explanation.failure {
        add(Topic::Failure, FailureSummary::new(failure, now, &task_label).into_blocks());
    }
    sections
}

fn build_blocks(response: &v1::ExplainResponse) -> Vec<Block> {
    sections(response).into_iter().flat_map(|section| section.blocks).collect()
}

fn pending_reason_blocks(explanation: &v1::Explanation, now: v1::Stamp) -> Vec<Block> {
    match explanation.outlook() {
        v1::Outlook::Starts => {
            vec![Block::Statement("the job starts in the next scheduling round".into())]
        }
        v1::Outlook::Waits => {
            let reason = format!("pending reason: {}", text::reason(explanation.reason));
            let to_item =
                |constraint| sanitized_item(&constraint::display_text(constraint, now.cluster_ms));
            let items = constraint::causes(explanation).map(to_item);
            [Block::Statement(reason)].into_iter().chain(items).collect()
        }
        v1::Outlook::NotPending | v1::Outlook::Unspecified => Vec::new(),
    }
}

fn remark_block(remark: &v1::Remark) -> Block {
    if remark.kind() == v1::RemarkKind::Warning {
        Block::Warning(text::sanitize(&remark.text))
    } else {
        sanitized_item(&remark.text)
    }
}

fn change_blocks(explanation: &v1::Explanation) -> Vec<Block> {
    if explanation.outlook() != v1::Outlook::Waits || explanation.changes.is_empty() {
        return Vec::new();
    }
    let statement = Block::Statement("any of these would let it start immediately:".into());
    let items = explanation.changes.iter().map(|change| sanitized_item(&change_text(change)));
    [statement].into_iter().chain(items).collect()
}

fn checkpoint_blocks(job: &v1::Job, explanation: &v1::Explanation, now: v1::Stamp) -> Vec<Block> {
    let mut blocks = Vec::new();
    if let Some(checkpoint) = &explanation.checkpoint {
        let should_show_task = false;
        let description = super::checkpoint::describe(checkpoint, should_show_task, &now);
        blocks.push(Block::Statement(format!("last checkpoint: {description}")));
    }
    if let Some(status) = explanation.managed_checkpoints.as_ref().filter(|_| job.attempt > 0) {
        blocks.push(Block::Statement("managed checkpoints:".into()));
        blocks.extend(super::checkpoint_status::lines(status).into_iter().map(Block::Detail));
    }
    blocks
}

fn sanitized_item(text: &str) -> Block {
    Block::Item(text::sanitize(text))
}

/// The coordinator's text for a suggested change, or this client's wording if the coordinator sent
/// none.
pub(crate) fn change_text(change: &v1::Change) -> String {
    match (change.text.as_str(), &change.what) {
        ("", Some(kind)) => constraint::describe_change(kind),
        ("", None) => "a change unknown to this version".into(),
        (text, _) => text.into(),
    }
}

fn push_attempt_status(blocks: &mut Vec<Block>, progress: &v1::ProgressReport, now: v1::Stamp) {
    // An attempt on a single node is `Running` while that node still prepares it.
    let is_preparing = progress.state() == v1::AttemptState::Preparing
        || (progress.state() == v1::AttemptState::Running
            && progress.shares == 1
            && progress.ready == 0);
    let state = if is_preparing {
        "preparing".to_string()
    } else {
        text::attempt_state(progress.state).to_lowercase()
    };
    let age_ms = progress
        .granted_cluster_ms
        .map(|granted_at_ms| now.cluster_ms.saturating_sub(granted_at_ms));
    let age_suffix = match age_ms {
        None => String::new(),
        Some(0..1_000) => ", scheduled just now".into(),
        Some(age_ms) => format!(", scheduled {} ago", text::duration(age_ms)),
    };
    blocks.push(Block::Statement(format!("attempt {} is {state}{age_suffix}", progress.attempt)));
    let ready_count = progress.ready;
    let node_count = progress.shares;
    if ready_count < node_count {
        blocks.push(Block::Detail(format!("{ready_count} of {node_count} nodes are ready")));
    }
    if let Some(deadline_at_ms) = progress.deadline_cluster_ms {
        let remaining_time = text::duration(deadline_at_ms.saturating_sub(now.cluster_ms));
        let limit_name = if is_preparing { "preparation timeout" } else { "time limit" };
        blocks.push(Block::Detail(format!("{remaining_time} left until its {limit_name}")));
    }
    let unreachable_nodes = &progress.unheard;
    blocks.extend(unreachable_nodes.iter().flat_map(super::isolation::unreachable_node_blocks));
    let checkpoint_deadlines =
        progress.checkpoint_until_cluster_ms.zip(progress.checkpoint_until_max_cluster_ms);
    if let Some((deadline_at_ms, latest_deadline_at_ms)) = checkpoint_deadlines {
        let time_until = |at_ms: u64| text::duration(at_ms.saturating_sub(now.cluster_ms));
        let cause = progress.stop_cause.as_ref().map(text::cause).unwrap_or_default();
        let mut line =
            format!("{cause}: a checkpoint is awaited for {} more", time_until(deadline_at_ms));
        if latest_deadline_at_ms > deadline_at_ms {
            line +=
                &format!(", or {} if the job reports progress", time_until(latest_deadline_at_ms));
        }
        blocks.push(Block::Detail(line));
    }
    blocks.extend(progress.killed_by_cluster_ms.map(|at_ms| kill_time_block(at_ms, now)));
    for preparing_step in &progress.preparing {
        blocks.push(Block::Detail(describe_slow_step(preparing_step, now)));
    }
    blocks.extend(super::mounts::unavailable_volume_blocks(&progress.mounts, now.wall_ms));
    push_stall_details(blocks, progress, now);
    for stuck_processes in &progress.stuck {
        let description = text::sanitize(&stuck_processes.text);
        blocks.push(Block::Detail(format!(
            "killed on {} and does not end: {description}",
            stuck_processes.node
        )));
    }
    let delayed_log_exports = &progress.late;
    for delayed_export in delayed_log_exports {
        let description = text::sanitize(&delayed_export.text);
        blocks.push(Block::Detail(format!(
            "logs do not reach logs.dir from {}: {description}",
            delayed_export.node
        )));
    }
}

/// A line with the latest time at which the ranks of a stopping attempt are killed. `kill_at_ms` is
/// a cluster time.
fn kill_time_block(kill_at_ms: u64, now: v1::Stamp) -> Block {
    Block::Detail(match kill_at_ms.saturating_sub(now.cluster_ms) {
        0..1_000 => "its ranks are being killed".into(),
        remaining_ms => format!(
            "its ranks are killed in {} at the latest, at {}",
            text::duration(remaining_ms),
            text::timestamp(now.wall_ms.saturating_add(remaining_ms))
        ),
    })
}

/// Adds a line if the attempt has fewer nodes than its job could use, and one for its spares.
fn push_size_and_spares(blocks: &mut Vec<Block>, job: &v1::Job, progress: &v1::ProgressReport) {
    let nodes_max: u32 = job.groups.iter().map(|group| group.nodes_max).sum();
    let node_count = progress.shares;
    if node_count < nodes_max {
        blocks.push(Block::Detail(format!(
            "using {node_count} of up to {nodes_max} nodes; grows at a checkpoint if more are free"
        )));
    }
    if job.spares > 0 {
        blocks.push(Block::Detail(format!("spares: {}", super::job::describe_spares(job))));
    }
}

/// Describes a slow prepare step: its node, its progress and its duration so far.
pub fn describe_slow_step(preparing_step: &v1::PreparingStep, now: v1::Stamp) -> String {
    let step_name = text::sanitize(&preparing_step.step);
    let node = &preparing_step.node;
    let elapsed_ms = now.wall_ms.saturating_sub(preparing_step.since_wall_ms);
    let elapsed = text::duration(elapsed_ms);
    let bytes_per_second = preparing_step.done_bytes.saturating_mul(1_000).checked_div(elapsed_ms);
    let remaining_bytes = preparing_step.total_bytes.saturating_sub(preparing_step.done_bytes);
    let estimate = bytes_per_second.filter(|rate| *rate > 0 && remaining_bytes > 0).map(|rate| {
        let time_left = text::duration(remaining_bytes.div_ceil(rate).saturating_mul(1_000));
        format!(", at {}/s, about {time_left} left", text::bytes(rate))
    });
    let estimate = estimate.unwrap_or_default();
    let progress_suffix = match preparing_step.total_bytes {
        0 => String::new(),
        total_bytes => {
            format!(" {}", super::images::progress_bar(preparing_step.done_bytes, total_bytes))
        }
    };
    format!("preparing on {node}: {step_name}{progress_suffix}, for {elapsed}{estimate}")
}

/// Adds the details of a stall: its duration, when the attempt will be killed, and which ranks
/// behave differently from the rest.
fn push_stall_details(blocks: &mut Vec<Block>, progress: &v1::ProgressReport, now: v1::Stamp) {
    if let Some(stall_duration_ms) = progress.silent_ms {
        let duration = text::duration(stall_duration_ms);
        let stalled_at = text::timestamp(now.wall_ms.saturating_sub(stall_duration_ms));
        blocks.push(Block::Detail(format!(
            "no rank wrote, computed or moved anything for {duration}, since {stalled_at}"
        )));
    }
    let stall_deadline_ms = progress.stall_cluster_ms;
    if let Some(kill_at_ms) = stall_deadline_ms {
        let remaining_time = text::duration(kill_at_ms.saturating_sub(now.cluster_ms));
        blocks
            .push(Block::Detail(format!("the attempt is killed in {remaining_time} (stall.kill)")));
    }
    if !progress.silent_nodes.is_empty() {
        let nodes = progress.silent_nodes.join(", ");
        blocks.push(Block::Detail(format!("all ranks on {nodes} are stalled; others are not")));
    }
    let Some(outliers) = &progress.contrast else { return };
    let ranks: Vec<String> = outliers.ranks.iter().map(describe_outlier_rank).collect();
    let ranks = ranks.join(", ");
    let rank_count = outliers.ranks_known;
    match v1::RankContrastKind::try_from(outliers.kind) {
        Ok(v1::RankContrastKind::FellSilentFirst) => {
            let lead_time = text::duration(outliers.lead_ms);
            blocks.push(Block::Detail(format!(
                "first to stall was {ranks}, {lead_time} before the next of {rank_count}"
            )))
        }
        Ok(v1::RankContrastKind::Silent) => blocks.push(Block::Detail(format!(
            "stalled, while most of {rank_count} ranks are not: {ranks}"
        ))),
        Ok(v1::RankContrastKind::Active) => blocks.push(Block::Detail(format!(
            "not stalled, while most of {rank_count} ranks are: {ranks}"
        ))),
        Ok(v1::RankContrastKind::Unspecified) | Err(_) => {}
    }
}

fn describe_outlier_rank(rank: &v1::SilentRank) -> String {
    let duration = text::duration(rank.silent_ms);
    format!("rank {} on {} (stalled for {duration})", rank.rank, text::sanitize(&rank.node))
}

/// The explanation as JSON.
pub fn json_value(response: &v1::ExplainResponse) -> Value {
    to_value(json::Explanation::from(response))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::remark::{note, warning};

    fn task_remarks(task: Vec<v1::Remark>) -> Option<v1::ClassifiedRemarks> {
        Some(v1::ClassifiedRemarks { task, failure: Vec::new() })
    }
    use crate::view::job::tests::{sample_job, sample_now};

    fn explain_response(explanation: v1::Explanation) -> v1::ExplainResponse {
        v1::ExplainResponse {
            explanation: Some(explanation),
            job: Some(sample_job()),
            applied_index: 1,
            now: Some(sample_now()),
        }
    }

    #[test]
    fn pending_job_shows_constraints_remarks_and_changes() {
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
            classified_remarks: task_remarks(vec![note("n1 is drained")]),
            ..v1::Explanation::default()
        };
        assert_eq!(
            render(&explain_response(explanation)),
            "job 812 (llama-ft) is Queued\npending reason: Unsatisfiable\n  - it needs 4 \
             nodes\n    2 could ever run it\n  - n1 is drained\nany of these would let it start \
             immediately:\n  - ask for 2 nodes\n"
        );
    }

    #[test]
    fn a_report_keeps_warnings_other_remarks_and_log_lines_apart() {
        let stderr_tail = b"estimated start: never".to_vec().into();
        let report = Report::from(&explain_response(v1::Explanation {
            classified_remarks: task_remarks(vec![
                warning("the GPUs\nare idle"),
                note("n1 is drained"),
            ]),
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
        let line_for = |failed_count| {
            let counts = Some(v1::TaskCounts { failed: failed_count, ..v1::TaskCounts::default() });
            other_failures_line(&v1::Job { is_array: true, counts, ..sample_job() }, &explanation)
                .unwrap_or_default()
        };
        assert_eq!(line_for(1), "");
        assert!(line_for(2).starts_with("1 other task failed; "));
        assert!(line_for(4).starts_with("3 other tasks failed; list all: yard results 812; "));
    }

    #[test]
    fn failed_job_shows_cause_fault_stderr_and_next_step() {
        let stderr_lines: String = (0..30).map(|line| format!("line {line}\n")).collect();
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
            ended: Some(v1::Stamp { cluster_ms: 0, wall_ms: sample_now().wall_ms - 60_000 }),
            stderr_tail: format!("{stderr_lines}\x1b[31mred\n").into_bytes().into(),
            facts: vec!["what happened\x1b".into()],
            memory_peak_bytes: Some(1 << 30),
            memory_limit_bytes: Some(2 << 30),
            next: v1::NextStep::None.into(),
            ..v1::FailureReport::default()
        };
        let text = render(&explain_response(v1::Explanation {
            state: v1::TaskState::Failed.into(),
            failure: Some(failure),
            ..v1::Explanation::default()
        }));
        for expected_line in [
            "attempt 2 ended: Exited(3), first at rank 5 on n1, 1m ago\n",
            "  whose fault: yours: the code failed, or exceeded a limit\n",
            "  what happened\u{fffd}\n",
            "  memory at its peak: 1GiB of 2GiB\n",
            "    | line 11\n",
            "    | red\n",
            "  next: nothing; the task is not retried\n",
            "  try: yard logs 812 --stderr --attempt 2\n",
        ] {
            assert!(text.contains(expected_line), "{expected_line:?} is not in\n{text}");
        }
        assert!(!text.contains("line 10\n"), "only the last lines are shown");
    }

    #[test]
    fn task_that_never_started_shows_no_attempt_and_no_logs() {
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
        let text = render(&explain_response(v1::Explanation {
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
    fn preparing_job_shows_its_progress() {
        let progress = v1::ProgressReport {
            attempt: 2,
            state: v1::AttemptState::Preparing.into(),
            granted_cluster_ms: Some(sample_now().cluster_ms - 5_000),
            ready: 1,
            shares: 4,
            preparing: vec![v1::PreparingStep {
                step: "mounts".into(),
                node: "n3".into(),
                since_wall_ms: sample_now().wall_ms - 4_000,
                ..v1::PreparingStep::default()
            }],
            ..v1::ProgressReport::default()
        };
        let text = render(&explain_response(v1::Explanation {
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
    fn stalled_job_shows_the_rank_that_differs() {
        let render_stall = |kind: v1::RankContrastKind| {
            let outlier_rank = v1::SilentRank { rank: 3, node: "n7".into(), silent_ms: 130_000 };
            let contrast = v1::RankContrast {
                kind: kind.into(),
                ranks: vec![outlier_rank],
                lead_ms: 40_000,
                ranks_known: 8,
            };
            let progress = v1::ProgressReport {
                silent_ms: Some(90_000),
                stall_cluster_ms: Some(sample_now().cluster_ms + 60_000),
                silent_nodes: vec!["n7".into()],
                contrast: Some(contrast),
                ..v1::ProgressReport::default()
            };
            let mut blocks = Vec::new();
            push_stall_details(&mut blocks, &progress, sample_now());
            report::render(&blocks)
        };
        let stalled_at = text::timestamp(sample_now().wall_ms - 90_000);
        let rendered = render_stall(v1::RankContrastKind::FellSilentFirst);
        let expected_lines = [
            format!("  no rank wrote, computed or moved anything for 1m30s, since {stalled_at}\n"),
            "  the attempt is killed in 1m (stall.kill)\n".into(),
            "  all ranks on n7 are stalled; others are not\n".into(),
            "  first to stall was rank 3 on n7 (stalled for 2m10s), 40s before the next of 8\n"
                .into(),
        ];
        assert_eq!(rendered, expected_lines.concat());
        let rendered = render_stall(v1::RankContrastKind::Silent);
        assert!(
            rendered.ends_with("while most of 8 ranks are not: rank 3 on n7 (stalled for 2m10s)\n")
        );
        let rendered = render_stall(v1::RankContrastKind::Active);
        assert!(
            rendered.contains("  not stalled, while most of 8 ranks are: rank 3"),
            "{rendered}"
        );
    }
}
