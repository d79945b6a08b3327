//! Jobs, tasks and attempts.

use super::facts;
use crate::json::{self, to_value};
use crate::output::{Listing, Row, Tone, column};
use crate::text::{self, NONE};
use serde_json::Value;
use yard_common::id::TaskRange;
use yard_common::spec::confidential::{HIDDEN, is_confidential};
use yard_proto::v1;

/// Rows of parameters that a description shows.
const ROWS_SHOWN: usize = 10;
/// Metrics that `show` lists.
const METRICS_SHOWN: usize = 12;

/// Jobs as a list.
pub fn listing(jobs: &[v1::Job], now: &v1::Stamp) -> Listing {
    let columns = vec![
        column("ID").right(),
        column("NAME"),
        column("STATE"),
        column("REASON/CAUSE").cause(),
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
    ];
    Listing { kind: "Job", columns, rows: jobs.iter().map(|job| row(job, now)).collect() }
}

/// One job as a row of a list.
pub fn row(job: &v1::Job, now: &v1::Stamp) -> Row {
    let state = text::job_state(job.state);
    let cells = vec![
        job.id.to_string(),
        job.name.clone(),
        state.clone(),
        why(job, Some(now)),
        job.queue.clone(),
        job.priority.to_string(),
        size(job),
        if job.attempt == 0 { NONE.into() } else { job.attempt.to_string() },
        age(job, now),
        left(job, now).unwrap_or_else(|| NONE.into()),
        job.owner.clone(),
        job.workspace.clone(),
        if job.is_array { counts(job) } else { NONE.into() },
        on(job),
    ];
    let mut tones = vec![(2, tone(job.state))];
    if is_silent(job) {
        tones.push((3, Tone::Bad));
    }
    Row { cells, value: value(job), name: job.id.to_string(), tones }
}

/// How a state looks.
fn tone(state: i32) -> Tone {
    match v1::JobState::try_from(state) {
        Ok(v1::JobState::Running | v1::JobState::Preparing) => Tone::Busy,
        Ok(v1::JobState::Succeeded) => Tone::Good,
        Ok(v1::JobState::Failed) => Tone::Bad,
        Ok(v1::JobState::Cancelled | v1::JobState::Stopping) => Tone::Dim,
        Ok(v1::JobState::Queued | v1::JobState::Unspecified) | Err(_) => Tone::Plain,
    }
}

/// Whether an attempt of it runs that does nothing.
fn is_silent(job: &v1::Job) -> bool {
    job.state == v1::JobState::Running as i32 && job.silent_attempts > 0
}

/// Why it waits, that it does nothing, or why it ended.
pub fn why(job: &v1::Job, now: Option<&v1::Stamp>) -> String {
    if is_silent(job) {
        let many = match job.silent_attempts {
            1 => String::new(),
            count => format!("{count} "),
        };
        let since = job.silent_cluster_ms.zip(now);
        let span = since.map(|(since, now)| now.cluster_ms.saturating_sub(since));
        let span = span.map_or(String::new(), |ms| format!(" {}", text::duration(ms)));
        return format!("{many}silent{span}");
    }
    if let Some(brief) = job.pool_wait.as_ref().and_then(super::pool_wait::brief) {
        return brief;
    }
    let waits = job.reason != v1::PendingReason::Unspecified as i32;
    match (&job.cause, waits) {
        (_, true) => text::reason(job.reason),
        (Some(cause), false) => text::cause_code(cause),
        (None, false) => NONE.into(),
    }
}

/// State and what explains it, in one breath: `Queued (Resources)`.
pub fn summary(job: &v1::Job) -> String {
    let tasks = if job.is_array { format!(": {}", counts(job)) } else { String::new() };
    format!("{}{tasks}", explained(job, None))
}

/// Its state, with the pending reason or the cause.
pub fn explained(job: &v1::Job, now: Option<&v1::Stamp>) -> String {
    let state = text::job_state(job.state);
    match why(job, now).as_str() {
        NONE => state,
        why => format!("{state} ({})", text::with_signal_name(why)),
    }
}

/// Nodes and the GPUs of each: `4x8`; without GPUs: `4`.
fn size(job: &v1::Job) -> String {
    let least = job.nodes.max(1);
    let nodes = match job.groups.iter().map(|group| group.nodes_max).sum::<u32>() {
        most if most > least => format!("{least}..{most}"),
        _ => least.to_string(),
    };
    match job.gpu_parts / u64::from(least) {
        0 => nodes,
        parts => format!("{nodes}x{}", text::gpus(parts)),
    }
}

/// Since when it is there, or how long ago it ended.
pub fn age(job: &v1::Job, now: &v1::Stamp) -> String {
    let since = job.ended.as_ref().or(job.submitted.as_ref());
    since.map_or(NONE.into(), |since| text::duration(now.wall_ms.saturating_sub(since.wall_ms)))
}

/// How long it may still run.
pub fn left(job: &v1::Job, now: &v1::Stamp) -> Option<String> {
    let deadline = job.deadline_cluster_ms?;
    Some(text::duration(deadline.saturating_sub(now.cluster_ms)))
}

/// How many tasks are in which state: `3 queued, 2 running of 10`.
pub fn counts(job: &v1::Job) -> String {
    let Some(counts) = &job.counts else { return job.task_count.to_string() };
    let named = [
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
    let some = named.iter().filter(|(_, count)| *count > 0);
    let texts: Vec<String> = some.map(|(name, count)| format!("{count} {name}")).collect();
    format!("{} of {}", texts.join(", "), job.task_count)
}

/// Where it runs.
pub fn on(job: &v1::Job) -> String {
    let more = (job.nodes_held_count as usize).saturating_sub(job.nodes_held.len());
    match (job.nodes_held.is_empty(), more) {
        (true, 0) => NONE.into(),
        (_, 0) => job.nodes_held.join(","),
        (_, more) => format!("{} and {more} more", job.nodes_held.join(",")),
    }
}

/// The spares that it asks for, and those that it holds.
pub(super) fn spares(job: &v1::Job) -> String {
    let held = job.spares_held_count;
    let wanted = job.spares.saturating_mul(job.allocations);
    let more = if held as usize > job.spares_held.len() { ",..." } else { "" };
    let names = job.spares_held.join(",") + more;
    match (job.spares, held) {
        (0, _) => String::new(),
        (spares, _) if wanted == 0 => spares.to_string(),
        (_, 0) => format!("0 of {wanted}; spares use only nodes that no other job is waiting for"),
        _ if held < wanted => format!("{held} of {wanted}: {names}"),
        _ => names,
    }
}

/// A job as JSON.
pub fn value(job: &v1::Job) -> Value {
    to_value(json::Job::from(job))
}

/// One job for people: what it is, where it is, its timeline, and its spec.
pub fn describe(
    job: &v1::Job,
    spec: &str,
    code: Option<&v1::CodeRef>,
    metrics: Option<&v1::TaskMetrics>,
    timeline: &str,
    now: &v1::Stamp,
) -> String {
    let moment = |stamp: &Option<v1::Stamp>| {
        stamp.as_ref().map_or(String::new(), |stamp| text::moment(stamp.wall_ms))
    };
    let because = |reason: &Option<String>| match reason.as_deref() {
        Some("") => "yes".to_string(),
        reason => reason.unwrap_or_default().to_string(),
    };
    let ran = job
        .granted_cluster_ms
        .map(|since| text::duration(now.cluster_ms - since.min(now.cluster_ms)));
    let last = job.checkpoint.as_ref().map(|last| super::checkpoint::line(last, job.is_array, now));
    let mut out = facts(&[
        ("job", format!("{}  {}", job.id, job.name)),
        ("state", explained(job, Some(now))),
        ("owner", format!("{} in {}", job.owner, job.workspace)),
        ("queue", format!("{}, priority {}", job.queue, job.priority)),
        ("pool", job.pool.clone()),
        ("experiment", job.experiment.clone()),
        ("code", code.map_or(String::new(), self::code)),
        ("image", super::images::line(&job.image_digests)),
        ("size", format!("{} (nodes x GPUs)", size(job))),
        ("tasks", if job.is_array { counts(job) } else { String::new() }),
        ("attempt", if job.attempt == 0 { String::new() } else { job.attempt.to_string() }),
        ("on", on(job).trim_matches('-').to_string()),
        ("spares", spares(job)),
        ("isolation", super::isolation::bound(job.isolation, job.cut_off_ms).unwrap_or_default()),
        ("progress", metrics.map(super::metrics::progress).unwrap_or_default()),
        ("metrics", metrics.map(|it| super::metrics::brief(it, METRICS_SHOWN)).unwrap_or_default()),
        ("checkpoint", last.unwrap_or_default()),
        ("held", because(&job.held)),
        ("suspended", because(&job.suspended)),
        ("cancelled", cancelled(job)),
        ("submitted", moment(&job.submitted)),
        ("granted", ran.map_or(String::new(), |ran| format!("{ran} ago"))),
        ("time left", left(job, now).unwrap_or_default()),
        ("ended", moment(&job.ended)),
        (
            "archived",
            if job.archived { "its logs, outputs and code have expired" } else { "" }.into(),
        ),
    ]);
    out.push_str(timeline);
    if let Ok(mut spec) = serde_json::from_str::<Value>(spec) {
        shorten_rows(&mut spec, job.id);
        hide_confidential(&mut spec);
        out.push_str("\nspec (what differs from the defaults)\n");
        for line in crate::output::yaml(&spec).lines() {
            out.push_str(&format!("  {line}\n"));
        }
    }
    out
}

/// A revision as git shortens it; the `+` of files that differ from it stays.
fn short(revision: &str) -> String {
    let hash: String = revision.trim_end_matches('+').chars().take(12).collect();
    if revision.ends_with('+') { hash + "+" } else { hash }
}

/// The files that travel with a job, for people.
pub fn code(code: &v1::CodeRef) -> String {
    let files = text::count(u64::from(code.files), "file");
    let bytes = text::bytes(code.bytes);
    let revision = match code.revision.as_str() {
        "" => String::new(),
        revision => format!(", git {}", short(revision)),
    };
    let hash: String = hash(code).chars().take(12).collect();
    format!("{hash}: {files}, {bytes}{revision}")
}

/// A job's uploaded code, as JSON.
pub fn code_value(code: Option<&v1::CodeRef>) -> Value {
    to_value(code.map(json::Code::from))
}

pub(crate) fn hash(code: &v1::CodeRef) -> String {
    code.tree.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Who cancelled it last, and why.
fn cancelled(job: &v1::Job) -> String {
    match (job.cancelled_by.as_str(), job.cancel_reason.as_str()) {
        ("", _) => String::new(),
        (by, "") => format!("by {by}"),
        (by, reason) => format!("by {by}: {reason}"),
    }
}

/// Leaves many rows of parameters to `results`.
fn shorten_rows(spec: &mut Value, id: u64) {
    let each = spec.pointer_mut("/array/each");
    if let Some(each) = each
        && let Some(rows) = each.as_array().map(Vec::len)
        && rows > ROWS_SHOWN
    {
        *each = format!("{rows} rows; yard results {id} shows them").into();
    }
}

/// Leaves out what should not be on a screen, whoever looks at it.
pub fn hide_confidential(spec: &mut Value) {
    let env = spec.get_mut("env").and_then(Value::as_object_mut);
    for (_, value) in env.into_iter().flatten().filter(|(name, _)| is_confidential(name)) {
        *value = HIDDEN.into();
    }
}

fn range(range: Option<&v1::TaskRange>) -> String {
    let Some(range) = range.filter(|range| range.len > 0) else { return NONE.into() };
    TaskRange { first: range.first, len: range.len }.to_string()
}

/// Runs of tasks that are alike.
pub fn tasks(runs: &[v1::TaskRun]) -> Listing {
    let columns = vec![
        column("TASKS").right(),
        column("STATE"),
        column("TRY").right(),
        column("CAUSE").cause(),
        column("ON"),
        column("PARAMETERS"),
    ];
    let row = |run: &v1::TaskRun| {
        let tasks = range(run.tasks.as_ref());
        let params = run.parameters.iter().map(|one| format!("{}={}", one.key, one.value));
        let params: Vec<String> = params.collect();
        Row {
            cells: vec![
                tasks.clone(),
                text::task_state(run.state),
                run.attempt.to_string(),
                run.cause.as_ref().map_or(NONE.into(), text::cause_code),
                if run.nodes.is_empty() { NONE.into() } else { run.nodes.join(",") },
                if params.is_empty() { NONE.into() } else { params.join(" ") },
            ],
            value: to_value(json::TaskRun::from(run)),
            name: tasks,
            tones: Vec::new(),
        }
    };
    Listing { kind: "TaskRun", columns, rows: runs.iter().map(row).collect() }
}

/// Attempts, newest first.
pub fn attempts(list: &[v1::Attempt], now: &v1::Stamp) -> Listing {
    let mut columns = vec![
        column("TASKS").right(),
        column("TRY").right(),
        column("STATE"),
        column("CAUSE").cause(),
        column("SINCE").right(),
        column("RANKS").right(),
        column("ON"),
    ];
    // Only where they tell something, so that the columns of other jobs stay as they are.
    let has_sizes = list.windows(2).any(|pair| pair[0].shares.len() != pair[1].shares.len());
    let has_spares = list.iter().any(|attempt| !attempt.spares.is_empty());
    columns.extend(has_sizes.then(|| column("NODES").right()));
    columns.extend(has_spares.then(|| column("SPARES")));
    let row = |attempt: &v1::Attempt| {
        let tasks = range(attempt.tasks.as_ref());
        let since = attempt.granted_cluster_ms;
        let since = since.map(|since| text::duration(now.cluster_ms.saturating_sub(since)));
        let ranks: u32 = attempt.shares.iter().map(|share| share.ranks).sum();
        let nodes: Vec<&str> = attempt.shares.iter().map(|share| share.node.as_str()).collect();
        let state = text::attempt_state(attempt.state);
        let mut cells = vec![
            tasks.clone(),
            attempt.attempt.to_string(),
            state,
            attempt.cause.as_ref().map_or(NONE.into(), text::cause_code),
            since.unwrap_or_else(|| NONE.into()),
            ranks.to_string(),
            nodes.join(","),
        ];
        let spares = if attempt.spares.is_empty() { NONE.into() } else { attempt.spares.join(",") };
        cells.extend(has_sizes.then(|| nodes.len().to_string()));
        cells.extend(has_spares.then_some(spares));
        Row {
            cells,
            value: self::attempt(attempt),
            name: format!("{tasks}.{}", attempt.attempt),
            tones: Vec::new(),
        }
    };
    Listing { kind: "Attempt", columns, rows: list.iter().map(row).collect() }
}

/// An attempt as JSON.
pub fn attempt(attempt: &v1::Attempt) -> Value {
    to_value(json::Attempt::from(attempt))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::output::{Format, plain};

    pub(crate) fn sample() -> v1::Job {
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
            ..v1::Job::default()
        }
    }

    pub(crate) fn now() -> v1::Stamp {
        v1::Stamp { cluster_ms: 2_800_000, wall_ms: 1_800_002_800_000 }
    }

    #[test]
    fn a_list_of_jobs_reads_well() {
        let queued = v1::Job {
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
        let text = plain(&listing(&[sample(), queued], &now()).render(Format::Table));
        let expected = "\
 ID  NAME      STATE    REASON/CAUSE   QUEUE    PRIO  NODESxGPU  TRY    AGE  LEFT
812  llama-ft  Running  -              gpu         0        4x8    2  46m40s  2h
  7  a         Queued   Unsatisfiable  default    -5          1    -      -     -
";
        let squeeze = |text: &str| {
            let lines =
                text.lines().map(|line| line.split_whitespace().collect::<Vec<&str>>().join(" "));
            lines.collect::<Vec<String>>()
        };
        assert_eq!(squeeze(&text), squeeze(expected));
        let widths: Vec<usize> = text.lines().map(str::len).collect();
        assert!(widths.iter().all(|width| *width == widths[0]), "not aligned:\n{text}");
    }

    #[test]
    fn a_job_that_does_nothing_is_marked() {
        let since_ms = now().cluster_ms - 754_000;
        let silent = v1::Job { silent_attempts: 1, silent_cluster_ms: Some(since_ms), ..sample() };
        assert_eq!(row(&silent, &now()).cells[3], "silent 12m34s");
        assert_eq!(summary(&silent), "Running (silent)");
        assert!(
            describe(&silent, "{}", None, None, "", &now()).contains("Running (silent 12m34s)")
        );
        let many = v1::Job { silent_attempts: 3, ..silent.clone() };
        assert_eq!(row(&many, &now()).cells[3], "3 silent 12m34s");
        let ended = v1::Job { state: v1::JobState::Succeeded.into(), ..silent };
        assert_eq!(row(&ended, &now()).cells[3], "-");
    }

    #[test]
    fn a_job_for_machines_has_its_numbers() {
        let value = value(&sample());
        assert_eq!(value["id"], 812);
        assert_eq!(value["state"], "Running");
        assert_eq!(value["gpus"], "32");
        assert_eq!(value["reason"], Value::Null);
        assert_eq!(value["cause"], Value::Null);
    }

    #[test]
    fn a_description_leaves_out_what_is_not_there() {
        let text = describe(&sample(), r#"{"command":"x","nodes":4}"#, None, None, "", &now());
        assert!(text.starts_with("job        812  llama-ft\nstate      Running"), "{text}");
        assert!(text.contains("on         n1,n2 and 2 more\n"), "{text}");
        assert!(text.ends_with("  command: \"x\"\n  nodes: 4\n"), "{text}");
        assert!(!text.contains("ended") && !text.contains("held"), "{text}");
        assert!(!text.contains("cancelled"), "{text}");
        let spec = r#"{"command":"x","env":{"HF_TOKEN":"hf_1","LR":"3"}}"#;
        let text = describe(&sample(), spec, None, None, "", &now());
        assert!(text.contains("HF_TOKEN: \"***\"") && text.contains("LR: \"3\""), "{text}");
        let by = |reason: &str| {
            let cancelled_by = "bob".into();
            let cancel_reason = reason.into();
            describe(
                &v1::Job { cancelled_by, cancel_reason, ..sample() },
                "{}",
                None,
                None,
                "",
                &now(),
            )
        };
        assert!(by("no more").contains("\ncancelled  by bob: no more\n"), "{}", by("no more"));
        assert!(by("").contains("\ncancelled  by bob\n"), "{}", by(""));
    }

    #[test]
    fn tasks_and_attempts_have_rows() {
        let run = v1::TaskRun {
            tasks: Some(v1::TaskRange { first: 3, len: 5 }),
            state: v1::TaskState::Succeeded.into(),
            attempt: 1,
            parameters: vec![v1::Parameter { key: "lr".into(), value: "1e-4".into() }],
            ..v1::TaskRun::default()
        };
        let bare = v1::TaskRun { parameters: Vec::new(), ..run.clone() };
        let text = tasks(&[run, bare]).render(Format::Csv);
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
        let text = attempts(&[attempt], &now()).render(Format::Csv);
        assert_eq!(text, "tasks,try,state,cause,since,ranks,on\n0,2,Running,-,1m,8,n1\n");
    }
}
