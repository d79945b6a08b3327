//! The outputs of a job in `yard show`: their size, location, expiry and download command.

use super::output_warnings::{LISTED_MAX, problems, undeclared};
use crate::json::{self, to_value};
use crate::text;
use crate::view::state::has_ended;
use serde_json::Value;
use yard_common::limits::{CODE_BYTES_MAX, CODE_FILES_MAX};
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_proto::v1;

/// The sections on outputs and undeclared files; empty: the job has neither.
pub fn render(
    job: &v1::Job,
    spec: &JobSpec,
    found: &v1::ListOutputsResponse,
    now_wall_ms: u64,
) -> String {
    let width = spec.outputs.0.keys().map(|name| name.as_str().len()).max().unwrap_or(0);
    let mut text = String::new();
    for (name, output) in &spec.outputs.0 {
        let name = name.as_str();
        let mut lines = match output {
            Output::Path(path) => vec![format!("{path}, the path set in the job")],
            Output::Under { under, suffix } => {
                let suffix = suffix.as_ref().map_or(String::new(), |suffix| format!("/{suffix}"));
                vec![format!(
                    "{}/{name}{suffix}, the path set in the job",
                    below(job, under.as_str())
                )]
            }
            Output::Default | Output::Workdir(_) => kept(job, (name, output), &found.outputs),
        };
        if lines.is_empty() && has_ended(job) {
            lines.push(missing(job, spec, now_wall_ms));
        }
        text.extend(lines.iter().map(|line| format!("  {name:width$}  {line}\n")));
    }
    if !text.is_empty() {
        text.insert_str(0, "\noutputs\n");
    }
    let undeclared = undeclared(job, spec, found).join("\n");
    if !undeclared.is_empty() {
        text.push_str("\nundeclared files\n");
        text.extend(undeclared.lines().map(|line| format!("  {line}\n")));
    }
    text::harmless(&text)
}

/// The lines for an output that the cluster keeps.
fn kept(job: &v1::Job, (name, output): (&str, &Output), all: &[v1::JobOutput]) -> Vec<String> {
    let rows: Vec<_> = all.iter().filter(|row| row.name == name).collect();
    let id = job.id;
    let has_ended = has_ended(job);
    if job.is_array {
        let command = format!("of all tasks: yard files get {id}:{name}");
        let mut unanswered = all.iter().filter(|row| row.name.is_empty());
        let mut lines = [vec![command], problems(job, (name, output), &rows, all)].concat();
        lines.extend(unanswered.by_ref().take(LISTED_MAX).map(not_known));
        if let more @ 1.. = unanswered.count() as u64 {
            lines.push(format!("status unknown on {}", text::count(more, "more node")));
        }
        return lines;
    }
    let is_empty = rows.iter().all(|row| row.files == 0);
    if let Output::Workdir(path) = output
        && is_empty
        && !has_ended
    {
        return vec![format!("collected from {path} when the attempt ends")];
    }
    let mut lines: Vec<String> = rows.iter().map(|row| line(row, has_ended)).collect();
    if let Some(last) = lines.last_mut().filter(|_| !is_empty) {
        last.push_str(&format!("\n    yard files get {id}:{name}"));
    }
    if has_ended {
        let problems = problems(job, (name, output), &rows, all);
        if is_empty && !problems.is_empty() {
            lines.clear();
        }
        let is_listed = |node: &str| rows.iter().any(|row| row.node == node);
        let unanswered = all.iter().filter(|row| row.name.is_empty() && !is_listed(&row.node));
        lines.extend(problems.into_iter().chain(unanswered.map(not_known)));
    }
    lines
}

/// Why no node has an output of a job that has ended.
fn missing(job: &v1::Job, spec: &JobSpec, now_wall_ms: u64) -> String {
    let keep = spec.logs.keep;
    match job.ended.map(|ended| ended.wall_ms.saturating_add(keep.ms())) {
        Some(expiry) if job.attempt > 0 && expiry <= now_wall_ms => {
            format!("deleted: it expired at {} (logs.keep is {keep})", text::moment(expiry))
        }
        Some(_) | None => "not found on any node or coordinator".into(),
    }
}

/// The directory of the job's own, as its nodes make it.
fn below(job: &v1::Job, under: &str) -> String {
    let experiment = if job.experiment.is_empty() { "_" } else { &job.experiment };
    let task = if job.is_array && job.task_count > 1 { "/TASK" } else { "" };
    let under = under.trim_end_matches('/');
    format!("{under}/{}/{experiment}/{}-{}{task}", job.workspace, job.name, job.id)
}

/// Of a node that does not say what it has; without one nobody does.
fn not_known(one: &v1::JobOutput) -> String {
    match one.node.as_str() {
        "" => format!("status unknown: {}", one.problem),
        node => format!("status on {node} unknown: {}", one.problem),
    }
}

/// The size and location of an output on one node.
pub(super) fn line(one: &v1::JobOutput, has_ended: bool) -> String {
    if one.files == 0 {
        return format!("empty on {}", one.node);
    }
    let files = if one.files == 1 { "1 file".into() } else { format!("{} files", one.files) };
    let copies = match one.copies {
        1 => "1 coordinator".into(),
        count => format!("{count} coordinators"),
    };
    let node = &one.node;
    let on_node = one.node_until_wall_ms;
    let copied = one.copies_until_wall_ms;
    let until = day(on_node);
    let copied_until = day(copied);
    let place = match (on_node, one.copies) {
        (Some(_), 0) if !has_ended => format!("on {node}; copied when the attempt finishes"),
        (Some(_), 0) => format!("only on {node}{until}: {}", no_copy_reason(one)),
        (Some(_), _) if copied_until < until => {
            format!("on {node}{until}, and on {copies}{copied_until}")
        }
        // Only the node's date is guaranteed: copies give way to newer ones while it is up.
        (Some(_), _) => format!("on {node} and {copies}{until}"),
        (None, 0) if one.evacuated && one.copy_problem.is_empty() => {
            format!("moved from {node}, but no coordinator that is up has it")
        }
        (None, 0) if one.evacuated => format!("lost with {node}: {}", one.copy_problem),
        (None, _) if one.evacuated => format!("on {copies}{copied_until}, moved from {node}"),
        (None, _) if one.problem.is_empty() => {
            format!("deleted from {node}; on {copies}{copied_until} at the latest")
        }
        (None, _) => format!("on {copies}{copied_until}; {node}: {}", one.problem),
    };
    format!("{} in {files}, {place}", text::bytes(one.size_bytes))
}

/// " until 2027-01-15"; empty without a time.
pub(super) fn day(wall_ms: Option<u64>) -> String {
    wall_ms.map_or(String::new(), |at| format!(" until {:.10}", text::moment(at)))
}

/// Why no coordinator has a copy of an output.
pub(super) fn no_copy_reason(row: &v1::JobOutput) -> String {
    if row.evacuation_pending {
        "it is copied to the coordinators before its pool removes the node".into()
    } else if row.size_bytes > CODE_BYTES_MAX {
        format!("outputs over {} are not copied to coordinators", text::bytes(CODE_BYTES_MAX))
    } else if row.files as usize > CODE_FILES_MAX {
        format!("outputs with over {CODE_FILES_MAX} files are not copied to coordinators")
    } else if row.copy_problem.is_empty() {
        "no coordinator that is up has a copy".into()
    } else {
        format!("{}; the node keeps trying", row.copy_problem)
    }
}

/// The outputs as JSON: those of the last attempt, and none for an array.
pub fn value(job: &v1::Job, spec: &str, found: &v1::ListOutputsResponse) -> Value {
    to_value(json::JobOutput::of_job(job, spec, found))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Option<u64> = Some(1_800_000_000_000);

    fn output(name: &str, size_bytes: u64, copies: u32) -> v1::JobOutput {
        let name = name.into();
        let node = "n3".into();
        let copies_until_wall_ms = DAY.filter(|_| copies > 0);
        let node_until_wall_ms = DAY;
        v1::JobOutput {
            name,
            node,
            size_bytes,
            files: 2,
            copies,
            node_until_wall_ms,
            copies_until_wall_ms,
            ..v1::JobOutput::default()
        }
    }

    #[test]
    fn an_array_names_the_nodes_whose_outputs_may_be_lost() {
        let spec = JobSpec::from_yaml("command: x\noutputs: [model]").unwrap();
        let job = v1::Job { is_array: true, ..v1::Job::default() };
        let removed = v1::JobOutput { problem: "the node was removed".into(), ..output("", 0, 0) };
        let found = v1::ListOutputsResponse { outputs: vec![removed; 5], ..Default::default() };
        let shown = render(&job, &spec, &found, 0);
        assert!(shown.contains("status on n3 unknown: the node was removed"), "{shown}");
        assert!(shown.contains("status unknown on 2 more nodes"), "{shown}");
    }

    #[test]
    fn each_output_says_where_it_is_and_how_to_get_it() {
        let yaml = "command: x\noutputs: {big: , gone: , model: , runs: {under: /data/runs}}";
        let spec = JobSpec::from_yaml(yaml).unwrap();
        let workspace = "default".into();
        let name = "train".into();
        let running = v1::Job { id: 812, attempt: 1, name, workspace, ..v1::Job::default() };
        let state = v1::JobState::Succeeded.into();
        let ended = Some(v1::Stamp::default());
        let job = v1::Job { state, ended, ..running.clone() };
        let show = |job, outputs: &[v1::JobOutput], now_wall_ms| {
            let found = v1::ListOutputsResponse { outputs: outputs.into(), ..Default::default() };
            render(job, &spec, &found, now_wall_ms)
        };
        let lost = v1::JobOutput {
            node_until_wall_ms: None,
            problem: "the node is gone".into(),
            ..output("gone", 5 << 20, 1)
        };
        let mut found = [output("big", 1_200 << 20, 0), lost, output("model", 3 << 20, 2)];
        found[2].copies_until_wall_ms = Some(1_900_000_000_000);
        let expected = "
outputs
  big    1.1GiB in 2 files, only on n3 until 2027-01-15: outputs over 256MiB are not copied to \
coordinators
    yard files get 812:big
  gone   5MiB in 2 files, on 1 coordinator until 2027-01-15; n3: the node is gone
    yard files get 812:gone
  model  3MiB in 2 files, on n3 and 2 coordinators until 2027-01-15
    yard files get 812:model
  runs   /data/runs/default/_/train-812/runs, the path set in the job
";
        assert_eq!(show(&job, &found, 0), expected);
        let moved = |copies, copy_problem: &str| {
            let evacuated = true;
            let copy_problem = copy_problem.into();
            let row = output("big", 9, copies);
            line(&v1::JobOutput { evacuated, copy_problem, node_until_wall_ms: None, ..row }, true)
        };
        assert!(moved(2, "").ends_with("on 2 coordinators until 2027-01-15, moved from n3"));
        assert!(moved(0, "no space").ends_with("lost with n3: no space"));
        let silent = v1::JobOutput { problem: "it reboots".into(), ..output("", 0, 0) };
        let left = show(&job, &[silent], 0);
        assert!(left.contains("status on n3 unknown: it reboots"), "{left}");
        assert!(!left.contains("not found"), "{left}");
        assert!(show(&job, &[], 0).contains("not found on any node"));
        let expired = show(&job, &[], 1_800_000_000_000);
        assert!(expired.contains("deleted: it expired at 1970-01-15T00:00:00Z"), "{expired}");
        let none = JobSpec::from_yaml("command: x").unwrap();
        assert_eq!(render(&job, &none, &Default::default(), 0), "");
        assert!(show(&running, &found[..1], 0).contains("on n3; copied when the attempt finishes"));
    }
}
