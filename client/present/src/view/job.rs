//! The listings and descriptions of jobs, tasks and attempts.
//!
//! The API uses `silent` for stalled, `granted` for scheduled, `shares` for assignments, and the
//! suffix `_held` for allocated. The field `Job.held` is unrelated: it is the reason of a
//! `yard hold`. A `TaskRun` is a range of consecutive tasks in the same state.

use super::format_fields;
use crate::json::{self, to_value};
use crate::output::{Listing, Row, Tone, column};
use crate::text::{self, NONE};
use serde_json::Value;
use yard_common::format_duration;
use yard_common::id::TaskRange;
use yard_common::spec::confidential::{HIDDEN, is_confidential};
use yard_proto::v1;

/// A description shows the rows of `array.each` only if there are at most this many.
const PARAMETER_ROWS_SHOWN_MAX: usize = 10;
/// The maximum number of metrics that `yard show` lists.
const METRICS_SHOWN_MAX: usize = 12;
/// The number of hexadecimal digits of an abbreviated hash.
const SHORT_HASH_LEN: usize = 12;

// Indices into the columns of `listing`.
const STATE_COLUMN: usize = 2;
const REASON_COLUMN: usize = 3;

/// The listing of jobs.
pub fn listing(jobs: &[v1::Job], now: &v1::Stamp) -> Listing {
    let columns = vec![
        column("ID").right(),
        column("NAME"),
        column("STATE"),
        column("REASON/CAUSE").with_exit_causes(),
        column("QUEUE"),
        column("PRIO").right(),
        column("NODESxGPU").right(),
        column("TRY").right(),
        column("AGE").right(),
        column("LEFT").right(),
        column("OWNER").wide(),
        column("WORKSPACE").wide(),
        column("TASKS").wide(),
        column("ON").wide(),
        column("CKPT").right(),
    ];
    Listing { kind: "Job", columns, rows: jobs.iter().map(|job| row(job, now)).collect() }
}

/// One job as a row of [`listing`].
pub fn row(job: &v1::Job, now: &v1::Stamp) -> Row {
    let state = text::job_state(job.state);
    let cells = vec![
        job.id.to_string(),
        job.name.clone(),
        state.clone(),
        reason_cell(job, Some(now)),
        job.queue.clone(),
        job.priority.to_string(),
        format_size(job),
        if job.attempt == 0 { NONE.into() } else { job.attempt.to_string() },
        age(job, now),
        time_left(job, now).unwrap_or_else(|| NONE.into()),
        job.owner.clone(),
        job.workspace.clone(),
        if job.is_array { describe_task_counts(job) } else { NONE.into() },
        nodes_cell(job),
        if job.has_checkpoints { "yes" } else { NONE }.into(),
    ];
    let mut tones = vec![(STATE_COLUMN, state_tone(job.state))];
    let is_hung_or_stalled = is_stalled(job);
    if is_hung_or_stalled {
        tones.push((REASON_COLUMN, Tone::Bad));
    }
    Row { cells, value: json_value(job), name: job.id.to_string(), tones }
}

/// The color of a job state.
fn state_tone(state: i32) -> Tone {
    match v1::JobState::try_from(state) {
        Ok(v1::JobState::Running | v1::JobState::Preparing) => Tone::Busy,
        Ok(v1::JobState::Succeeded) => Tone::Good,
        Ok(v1::JobState::Failed) => Tone::Bad,
        Ok(v1::JobState::Cancelled | v1::JobState::Stopping) => Tone::Dim,
        Ok(v1::JobState::Queued | v1::JobState::Unspecified) | Err(_) => Tone::Plain,
    }
}

/// Whether the job is running and has an attempt that hangs or has stalled.
pub fn is_stalled(job: &v1::Job) -> bool {
    job.state == v1::JobState::Running as i32 && (job.silent_attempts > 0 || job.hang.is_some())
}

/// The `REASON/CAUSE` cell: the job's hang or stall, why it waits for a managed pool, its pending
/// reason, or its exit cause. The duration of a hang or stall is included only if `now` is given.
pub fn reason_cell(job: &v1::Job, now: Option<&v1::Stamp>) -> String {
    let is_hung_or_stalled = is_stalled(job);
    if let Some(hang) = job.hang.as_ref().filter(|_| is_hung_or_stalled) {
        return super::hang::reason_cell(hang, job.hung_attempts, now);
    }
    if is_hung_or_stalled {
        let count_prefix = match job.silent_attempts {
            1 => String::new(),
            count => format!("{count} "),
        };
        let stall_duration_ms = job
            .silent_cluster_ms
            .zip(now)
            .map(|(stalled_at_ms, now)| now.cluster_ms.saturating_sub(stalled_at_ms));
        let duration_suffix = stall_duration_ms
            .map_or(String::new(), |duration_ms| format!(" {}", text::duration(duration_ms)));
        return format!("{count_prefix}silent{duration_suffix}");
    }
    if let Some(pool_wait_summary) = job.pool_wait.as_ref().and_then(super::pool_wait::short_cause)
    {
        return pool_wait_summary;
    }
    let is_pending = job.reason != v1::PendingReason::Unspecified as i32;
    if is_pending {
        text::reason(job.reason)
    } else {
        // Until a job stops, its cause is an earlier attempt's, unless a task has failed for good.
        let is_active = matches!(
            job.state(),
            v1::JobState::Queued | v1::JobState::Preparing | v1::JobState::Running
        );
        let has_failed_tasks = job.counts.is_some_and(|counts| counts.failed > 0);
        let is_current = |cause: &&v1::ExitCause| {
            !is_active
                || has_failed_tasks
                    && !matches!(cause.fault(), v1::Fault::Request | v1::Fault::Reclaim)
        };
        job.cause.as_ref().filter(is_current).map_or(NONE.into(), text::cause_code)
    }
}

/// The job's state with its reason, such as `Queued (Resources)`, followed by an array's task
/// counts.
pub fn summary(job: &v1::Job) -> String {
    let counts_suffix =
        if job.is_array { format!(": {}", describe_task_counts(job)) } else { String::new() };
    format!("{}{counts_suffix}", state_with_reason(job, None))
}

/// The job's state, with the text of [`reason_cell`] in parentheses if there is any.
pub fn state_with_reason(job: &v1::Job, now: Option<&v1::Stamp>) -> String {
    let state = text::job_state(job.state);
    match reason_cell(job, now).as_str() {
        NONE => state,
        reason => format!("{state} ({})", text::with_signal_name(reason)),
    }
}

/// The node count and the per-node GPUs: `4x8`, or `4` without GPUs. An elastic job has a range of
/// nodes: `2..4x8`.
fn format_size(job: &v1::Job) -> String {
    let nodes_min = job.nodes.max(1);
    let nodes_max: u32 = job.groups.iter().map(|group| group.nodes_max).sum();
    let nodes = if nodes_max > nodes_min {
        format!("{nodes_min}..{nodes_max}")
    } else {
        nodes_min.to_string()
    };
    match job.gpu_parts / u64::from(nodes_min) {
        0 => nodes,
        gpu_parts_per_node => format!("{nodes}x{}", text::gpus(gpu_parts_per_node)),
    }
}

/// The time since the job finished or, if it is unfinished, since its submission.
pub fn age(job: &v1::Job, now: &v1::Stamp) -> String {
    let age_origin = job.ended.as_ref().or(job.submitted.as_ref());
    age_origin
        .map_or(NONE.into(), |stamp| text::duration(now.wall_ms.saturating_sub(stamp.wall_ms)))
}

/// The time until the first of the job's running attempts reaches its time limit.
pub fn time_left(job: &v1::Job, now: &v1::Stamp) -> Option<String> {
    let deadline_at_ms = job.deadline_cluster_ms?;
    Some(text::duration(deadline_at_ms.saturating_sub(now.cluster_ms)))
}

/// The number of tasks in each state: `3 queued, 2 running of 10`.
pub fn describe_task_counts(job: &v1::Job) -> String {
    let Some(counts) = &job.counts else { return job.task_count.to_string() };
    let counts_by_state = [
        ("blocked", counts.blocked),
        ("queued", counts.queued),
        ("backoff", counts.backoff),
        ("preparing", counts.preparing),
        ("running", counts.running),
        ("stopping", counts.stopping),
        ("succeeded", counts.succeeded),
        ("failed", counts.failed),
        ("cancelled", counts.cancelled),
    ];
    let nonzero_counts = counts_by_state.iter().filter(|(_, count)| *count > 0);
    let texts: Vec<String> =
        nonzero_counts.map(|(state, count)| format!("{count} {state}")).collect();
    format!("{} of {}", texts.join(", "), job.task_count)
}

/// The `ON` cell: the first few nodes that are allocated to the job, and the number of the others.
pub fn nodes_cell(job: &v1::Job) -> String {
    let unlisted_count = (job.nodes_held_count as usize).saturating_sub(job.nodes_held.len());
    if unlisted_count > 0 {
        format!("{} and {unlisted_count} more", job.nodes_held.join(","))
    } else if job.nodes_held.is_empty() {
        NONE.into()
    } else {
        job.nodes_held.join(",")
    }
}

/// Describes the job's spare nodes: the names of those that it holds, and the requested number if
/// it holds fewer.
pub(super) fn describe_spares(job: &v1::Job) -> String {
    let held_count = job.spares_held_count;
    // `job.spares` is the number per allocation, so the product is 0 while the job has no
    // allocation.
    let requested_count = job.spares.saturating_mul(job.allocations);
    let ellipsis = if held_count as usize > job.spares_held.len() { ",..." } else { "" };
    let names = job.spares_held.join(",") + ellipsis;
    if job.spares == 0 {
        String::new()
    } else if requested_count == 0 {
        job.spares.to_string()
    } else if held_count == 0 {
        format!("0 of {requested_count}; spares use only nodes that no other job is waiting for")
    } else if held_count < requested_count {
        format!("{held_count} of {requested_count}: {names}")
    } else {
        names
    }
}

/// A job as JSON.
pub fn json_value(job: &v1::Job) -> Value {
    to_value(json::Job::from(job))
}

/// The text of `yard show`: the job's properties, then `rendered_sections`, such as the timeline
/// and the outputs, and then the spec.
pub fn describe(
    job: &v1::Job,
    spec_json: &str,
    code: Option<&v1::CodeRef>,
    metrics: Option<&v1::TaskMetrics>,
    rendered_sections: &str,
    now: &v1::Stamp,
) -> String {
    let format_stamp = |stamp: &Option<v1::Stamp>| {
        stamp.as_ref().map_or(String::new(), |stamp| text::timestamp(stamp.wall_ms))
    };
    let reason_or_yes = |reason: &Option<String>| match reason.as_deref() {
        Some("") => "yes".to_string(),
        reason => reason.unwrap_or_default().to_string(),
    };
    let allocation_age = job
        .granted_cluster_ms
        .map(|granted_at_ms| text::duration(now.cluster_ms.saturating_sub(granted_at_ms)));
    let checkpoint_line = job
        .checkpoint
        .as_ref()
        .map(|checkpoint| super::checkpoint::describe(checkpoint, job.is_array, now));
    let partitioned_runtime_ms_max = job.cut_off_ms;
    let metrics_line =
        metrics.map(|metrics| super::metrics::summarize_values(metrics, METRICS_SHOWN_MAX));
    let mut out = format_fields(&[
        ("job", format!("{}  {}", job.id, job.name)),
        ("state", state_with_reason(job, Some(now))),
        ("owner", format!("{} in {}", job.owner, job.workspace)),
        ("queue", format!("{}, priority {}", job.queue, job.priority)),
        ("pool", job.pool.clone()),
        ("experiment", job.experiment.clone()),
        ("code", code.map_or(String::new(), self::describe_code)),
        ("image", super::images::describe_digests(&job.image_digests)),
        ("size", format!("{} (nodes x GPUs)", format_size(job))),
        ("tasks", if job.is_array { describe_task_counts(job) } else { String::new() }),
        ("attempt", if job.attempt == 0 { String::new() } else { job.attempt.to_string() }),
        ("resumed", describe_resumes(job)),
        // Strip the placeholder `-`, so that the field is omitted if the job has no nodes.
        ("on", nodes_cell(job).trim_matches('-').to_string()),
        ("spares", describe_spares(job)),
        (
            "isolation",
            super::isolation::describe_class(job.isolation, partitioned_runtime_ms_max)
                .unwrap_or_default(),
        ),
        ("progress", metrics.map(super::metrics::describe_step_progress).unwrap_or_default()),
        ("metrics", metrics_line.unwrap_or_default()),
        ("checkpoint", checkpoint_line.unwrap_or_default()),
        ("held", reason_or_yes(&job.held)),
        ("suspended", reason_or_yes(&job.suspended)),
        ("cancelled", describe_cancellation(job)),
        ("submitted", format_stamp(&job.submitted)),
        ("granted", allocation_age.map_or(String::new(), |age| format!("{age} ago"))),
        ("timeouts", describe_timeouts(job).unwrap_or_default()),
        ("time left", time_left(job, now).unwrap_or_default()),
        ("ended", format_stamp(&job.ended)),
        (
            "archived",
            if job.archived { "its logs, outputs and code have expired" } else { "" }.into(),
        ),
    ]);
    out.push_str(rendered_sections);
    if let Ok(mut spec) = serde_json::from_str::<Value>(spec_json) {
        elide_parameter_rows(&mut spec, job.id);
        hide_confidential(&mut spec);
        out.push_str("\nspec (what differs from the defaults)\n");
        for line in crate::output::render_yaml(&spec).lines() {
            out.push_str(&format!("  {line}\n"));
        }
    }
    out
}

/// The job's preparation timeout and grace period, which its queue may have shortened.
fn describe_timeouts(job: &v1::Job) -> Option<String> {
    let preparation = format_duration(job.prepare_timeout_ms?);
    Some(format!("preparation {preparation}, grace {}", format_duration(job.grace_ms?)))
}

/// How many times `auto_resume` has restarted the job's tasks; empty if it never has.
pub fn describe_resumes(job: &v1::Job) -> String {
    match job.resume_count {
        0 => String::new(),
        count => format!("{} by auto_resume", text::count(count.into(), "time")),
    }
}

/// Abbreviates a Git revision. A trailing `+`, which marks uncommitted changes, is kept.
fn abbreviate_revision(revision: &str) -> String {
    let hash: String = revision.trim_end_matches('+').chars().take(SHORT_HASH_LEN).collect();
    if revision.ends_with('+') { hash + "+" } else { hash }
}

/// Describes a job's uploaded code: its hash, file count, size and Git revision.
pub fn describe_code(code: &v1::CodeRef) -> String {
    let files = text::count(u64::from(code.files), "file");
    let bytes = text::bytes(code.bytes);
    let revision = match code.revision.as_str() {
        "" => String::new(),
        revision => format!(", git {}", abbreviate_revision(revision)),
    };
    let hash: String = code_hash_hex(code).chars().take(SHORT_HASH_LEN).collect();
    format!("{hash}: {files}, {bytes}{revision}")
}

/// A job's uploaded code, as JSON.
pub fn code_value(code: Option<&v1::CodeRef>) -> Value {
    to_value(code.map(json::Code::from))
}

/// The hash of the code's manifest, which the API calls `tree`, in hexadecimal.
pub(crate) fn code_hash_hex(code: &v1::CodeRef) -> String {
    code.tree.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The user who last cancelled the job, and the reason; empty if no user did.
fn describe_cancellation(job: &v1::Job) -> String {
    match (job.cancelled_by.as_str(), job.cancel_reason.as_str()) {
        ("", _) => String::new(),
        (user, "") => format!("by {user}"),
        (user, reason) => format!("by {user}: {reason}"),
    }
}

/// Replaces a long `array.each` list with its length and a pointer to `yard results`.
fn elide_parameter_rows(spec: &mut Value, job_id: u64) {
    let parameter_rows = spec.pointer_mut("/array/each");
    if let Some(parameter_rows) = parameter_rows
        && let Some(row_count) = parameter_rows.as_array().map(Vec::len)
        && row_count > PARAMETER_ROWS_SHOWN_MAX
    {
        *parameter_rows = format!("{row_count} rows; yard results {job_id} shows them").into();
    }
}

/// Masks the values of environment variables whose names suggest a secret, even for the job's
/// owner.
pub fn hide_confidential(spec: &mut Value) {
    let env = spec.get_mut("env").and_then(Value::as_object_mut);
    for (_, value) in env.into_iter().flatten().filter(|(name, _)| is_confidential(name)) {
        *value = HIDDEN.into();
    }
}

fn task_range_cell(range: Option<&v1::TaskRange>) -> String {
    let Some(range) = range.filter(|range| range.len > 0) else { return NONE.into() };
    TaskRange { first: range.first, len: range.len }.to_string()
}

/// The listing of tasks, with a row for each range of consecutive tasks in the same state.
pub fn task_listing(task_runs: &[v1::TaskRun]) -> Listing {
    let columns = vec![
        column("TASKS").right(),
        column("STATE"),
        column("TRY").right(),
        column("CAUSE").with_exit_causes(),
        column("ON"),
        column("PARAMETERS"),
    ];
    let to_row = |task_run: &v1::TaskRun| {
        let tasks = task_range_cell(task_run.tasks.as_ref());
        let parameters = task_run
            .parameters
            .iter()
            .map(|parameter| format!("{}={}", parameter.key, parameter.value));
        let parameters: Vec<String> = parameters.collect();
        Row {
            cells: vec![
                tasks.clone(),
                text::task_state(task_run.state),
                task_run.attempt.to_string(),
                task_run.cause.as_ref().map_or(NONE.into(), text::cause_code),
                if task_run.nodes.is_empty() { NONE.into() } else { task_run.nodes.join(",") },
                if parameters.is_empty() { NONE.into() } else { parameters.join(" ") },
            ],
            value: to_value(json::TaskRun::from(task_run)),
            name: tasks,
            tones: Vec::new(),
        }
    };
    Listing { kind: "TaskRun", columns, rows: task_runs.iter().map(to_row).collect() }
}

/// The listing of attempts, which the caller passes newest first.
pub fn attempt_listing(attempts: &[v1::Attempt], now: &v1::Stamp) -> Listing {
    let mut columns = vec![
        column("TASKS").right(),
        column("TRY").right(),
        column("STATE"),
        column("CAUSE").with_exit_causes(),
        column("SINCE").right(),
        column("RANKS").right(),
        column("ON"),
    ];
    // The `NODES` and `SPARES` columns appear only if they add information, so that the table of an
    // ordinary job keeps its columns.
    let has_varying_size =
        attempts.windows(2).any(|pair| pair[0].shares.len() != pair[1].shares.len());
    let has_spares = attempts.iter().any(|attempt| !attempt.spares.is_empty());
    columns.extend(has_varying_size.then(|| column("NODES").right()));
    columns.extend(has_spares.then(|| column("SPARES")));
    let to_row = |attempt: &v1::Attempt| {
        let tasks = task_range_cell(attempt.tasks.as_ref());
        let age = attempt
            .granted_cluster_ms
            .map(|granted_at_ms| text::duration(now.cluster_ms.saturating_sub(granted_at_ms)));
        let rank_count: u32 = attempt.shares.iter().map(|assignment| assignment.ranks).sum();
        let nodes: Vec<&str> =
            attempt.shares.iter().map(|assignment| assignment.node.as_str()).collect();
        let state = text::attempt_state(attempt.state);
        let mut cells = vec![
            tasks.clone(),
            attempt.attempt.to_string(),
            state,
            attempt.cause.as_ref().map_or(NONE.into(), text::cause_code),
            age.unwrap_or_else(|| NONE.into()),
            rank_count.to_string(),
            nodes.join(","),
        ];
        let spares = if attempt.spares.is_empty() { NONE.into() } else { attempt.spares.join(",") };
        cells.extend(has_varying_size.then(|| nodes.len().to_string()));
        cells.extend(has_spares.then_some(spares));
        Row {
            cells,
            value: self::attempt_value(attempt),
            name: format!("{tasks}.{}", attempt.attempt),
            tones: Vec::new(),
        }
    };
    Listing { kind: "Attempt", columns, rows: attempts.iter().map(to_row).collect() }
}

/// An attempt as JSON.
pub fn attempt_value(attempt: &v1::Attempt) -> Value {
    to_value(json::Attempt::from(attempt))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::output::{Format, strip_colors};

    pub(crate) fn sample_job() -> v1::Job {
        v1::Job {
            id: 812,
            name: "llama-ft".into(),
            workspace: "default".into(),
            owner: "ann".into(),
            queue: "gpu".into(),
            state: v1::JobState::Running.into(),
            nodes: 4,
            gpu_parts: 32 * 10_000,
            attempt: 2,
            submitted: Some(v1::Stamp { cluster_ms: 0, wall_ms: 1_800_000_000_000 }),
            deadline_cluster_ms: Some(10_000_000),
            nodes_held: vec!["n1".into(), "n2".into()],
            nodes_held_count: 4,
            has_checkpoints: true,
            ..v1::Job::default()
        }
    }

    pub(crate) fn sample_now() -> v1::Stamp {
        v1::Stamp { cluster_ms: 2_800_000, wall_ms: 1_800_002_800_000 }
    }

    #[test]
    fn job_table_has_aligned_columns() {
        let queued_job = v1::Job {
            id: 7,
            name: "a".into(),
            queue: "default".into(),
            owner: "ben".into(),
            state: v1::JobState::Queued.into(),
            reason: v1::PendingReason::Unsatisfiable.into(),
            priority: -5,
            nodes: 1,
            ..v1::Job::default()
        };
        let text = strip_colors(
            &listing(&[sample_job(), queued_job], &sample_now()).render(Format::Table),
        );
        let expected = "\
 ID  NAME      STATE    REASON/CAUSE   QUEUE    PRIO  NODESxGPU  TRY    AGE  LEFT  CKPT
812  llama-ft  Running  -              gpu         0        4x8    2  46m40s  2h  yes
  7  a         Queued   Unsatisfiable  default    -5          1    -      -     -  -
";
        let collapse_spaces = |text: &str| {
            let lines =
                text.lines().map(|line| line.split_whitespace().collect::<Vec<&str>>().join(" "));
            lines.collect::<Vec<String>>()
        };
        assert_eq!(collapse_spaces(&text), collapse_spaces(expected));
        let widths: Vec<usize> = text.lines().map(str::len).collect();
        assert!(widths.iter().all(|width| *width == widths[0]), "not aligned:\n{text}");
    }

    #[test]
    fn stalled_job_is_marked_as_silent() {
        let stalled_at_ms = sample_now().cluster_ms - 754_000;
        let stalled_job =
            v1::Job { silent_attempts: 1, silent_cluster_ms: Some(stalled_at_ms), ..sample_job() };
        assert_eq!(row(&stalled_job, &sample_now()).cells[REASON_COLUMN], "silent 12m34s");
        assert_eq!(summary(&stalled_job), "Running (silent)");
        assert!(
            describe(&stalled_job, "{}", None, None, "", &sample_now())
                .contains("Running (silent 12m34s)")
        );
        let job_with_three_stalls = v1::Job { silent_attempts: 3, ..stalled_job.clone() };
        assert_eq!(
            row(&job_with_three_stalls, &sample_now()).cells[REASON_COLUMN],
            "3 silent 12m34s"
        );
        let finished_job = v1::Job { state: v1::JobState::Succeeded.into(), ..stalled_job };
        assert_eq!(row(&finished_job, &sample_now()).cells[REASON_COLUMN], "-");
    }

    #[test]
    fn a_job_that_runs_again_does_not_show_the_cause_of_an_earlier_attempt() {
        let kind = v1::ExitKind::NodeLost.into();
        let job =
            v1::Job { cause: Some(v1::ExitCause { kind, ..Default::default() }), ..sample_job() };
        assert_eq!(summary(&job), "Running");
        let failed_job = v1::Job { state: v1::JobState::Failed.into(), ..job };
        assert_eq!(summary(&failed_job), "Failed (NodeLost)");
    }

    #[test]
    fn job_json_has_typed_values_and_nulls() {
        let value = json_value(&sample_job());
        assert_eq!(value["id"], 812);
        assert_eq!(value["state"], "Running");
        assert_eq!(value["gpus"], "32");
        assert_eq!(value["gpus_per_node"], 8.0);
        assert_eq!(value["reason"], Value::Null);
        assert_eq!(value["cause"], Value::Null);
    }

    #[test]
    fn description_omits_empty_properties_and_masks_secrets() {
        let text =
            describe(&sample_job(), r#"{"command":"x","nodes":4}"#, None, None, "", &sample_now());
        assert!(text.starts_with("job        812  llama-ft\nstate      Running"), "{text}");
        assert!(text.contains("on         n1,n2 and 2 more\n"), "{text}");
        assert!(text.ends_with("  command: \"x\"\n  nodes: 4\n"), "{text}");
        assert!(!text.contains("ended") && !text.contains("held"), "{text}");
        assert!(!text.contains("cancelled"), "{text}");
        let spec = r#"{"command":"x","env":{"HF_TOKEN":"hf_1","LR":"3"}}"#;
        let text = describe(&sample_job(), spec, None, None, "", &sample_now());
        assert!(text.contains("HF_TOKEN: \"***\"") && text.contains("LR: \"3\""), "{text}");
        let describe_cancelled = |reason: &str| {
            let cancelled_by = "bob".into();
            let cancel_reason = reason.into();
            describe(
                &v1::Job { cancelled_by, cancel_reason, ..sample_job() },
                "{}",
                None,
                None,
                "",
                &sample_now(),
            )
        };
        assert!(
            describe_cancelled("no more").contains("\ncancelled  by bob: no more\n"),
            "{}",
            describe_cancelled("no more")
        );
        assert!(
            describe_cancelled("").contains("\ncancelled  by bob\n"),
            "{}",
            describe_cancelled("")
        );
    }

    #[test]
    fn tasks_and_attempts_have_rows() {
        let task_run = v1::TaskRun {
            tasks: Some(v1::TaskRange { first: 3, len: 5 }),
            state: v1::TaskState::Succeeded.into(),
            attempt: 1,
            parameters: vec![v1::Parameter { key: "lr".into(), value: "1e-4".into() }],
            ..v1::TaskRun::default()
        };
        let without_parameters = v1::TaskRun { parameters: Vec::new(), ..task_run.clone() };
        let text = task_listing(&[task_run, without_parameters]).render(Format::Csv);
        let rows = "3-7,Succeeded,1,-,-,lr=1e-4\n3-7,Succeeded,1,-,-,-\n";
        assert_eq!(text, format!("tasks,state,try,cause,on,parameters\n{rows}"));
        let attempt = v1::Attempt {
            tasks: Some(v1::TaskRange { first: 0, len: 1 }),
            attempt: 2,
            state: v1::AttemptState::Running.into(),
            granted_cluster_ms: Some(2_740_000),
            shares: vec![v1::AttemptShare { node: "n1".into(), ranks: 8, ..Default::default() }],
            ..v1::Attempt::default()
        };
        let text = attempt_listing(&[attempt], &sample_now()).render(Format::Csv);
        assert_eq!(text, "tasks,try,state,cause,since,ranks,on\n0,2,Running,-,1m,8,n1\n");
    }
}
