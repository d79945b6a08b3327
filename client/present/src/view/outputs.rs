//! The outputs of a job in `yard show`: their size, location and download command.
//!
//! A row (`JobOutput`) describes one output on one node. A row without a name stands for a node
//! whose outputs are unknown.

use super::output_warnings::{LISTED_MAX, output_problems, undeclared_paragraphs};
use crate::json::{self, to_value};
use crate::text;
use crate::view::state::has_ended;
use serde_json::Value;
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_common::spec::storage::Output;
use yard_proto::v1;

/// The sections on outputs and undeclared files; empty if the job has neither.
pub fn render(job: &v1::Job, spec: &JobSpec, response: &v1::ListOutputsResponse) -> String {
    let width = spec.outputs.0.keys().map(|name| name.as_str().len()).max().unwrap_or(0);
    let mut text = String::new();
    for (name, output) in &spec.outputs.0 {
        let keep = spec.outputs.keep(name);
        let name = name.as_str();
        // The section `batch` describes these results.
        if spec.has_managed_batch() && name == Batch::RESULTS_OUTPUT {
            continue;
        }
        let mut lines = match path_set_in_job(job, None, name, output) {
            Some(path) => vec![format!("{path}, the path set in the job")],
            None => stored_output_lines(job, (name, output), &response.outputs),
        };
        if lines.is_empty() && has_ended(job) {
            let expiry = keep.map(|keep| format!("; it was set to expire after {keep}"));
            lines.push(format!(
                "not found on any node or coordinator{}",
                expiry.unwrap_or_default()
            ));
        }
        text.extend(lines.iter().map(|line| format!("  {name:width$}  {line}\n")));
    }
    if !text.is_empty() {
        text.insert_str(0, "\noutputs\n");
    }
    let undeclared = undeclared_paragraphs(job, spec, response).join("\n");
    if !undeclared.is_empty() {
        text.push_str("\nundeclared files\n");
        text.extend(undeclared.lines().map(|line| format!("  {line}\n")));
    }
    text::sanitize(&text)
}

/// The directory of an output that the cluster does not store; `None` for a stored one. Without
/// `task`, the path of an array's output has the placeholder `TASK`.
pub fn path_set_in_job(
    job: &v1::Job,
    task: Option<u32>,
    name: &str,
    output: &Output,
) -> Option<String> {
    match output {
        Output::Path(path) => Some(path.to_string()),
        Output::Under { under, suffix } => {
            let suffix = suffix.as_ref().map_or(String::new(), |suffix| format!("/{suffix}"));
            Some(format!("{}/{name}{suffix}", job_directory(job, task, under.as_str())))
        }
        Output::Default | Output::Workdir(_) => None,
    }
}

/// The lines for an output that the cluster stores, as opposed to one at a path of the user's
/// choice. `job_rows` are the rows of all outputs of the job.
fn stored_output_lines(
    job: &v1::Job,
    (name, output): (&str, &Output),
    job_rows: &[v1::JobOutput],
) -> Vec<String> {
    let rows: Vec<_> = job_rows.iter().filter(|row| row.name == name).collect();
    let job_id = job.id;
    let has_ended = has_ended(job);
    if job.is_array {
        let command = format!("of all tasks: yard files get {job_id}:{name}");
        let mut unknown_status_rows = job_rows.iter().filter(|row| row.name.is_empty());
        let mut lines =
            [vec![command], output_problems(job, (name, output), &rows, job_rows)].concat();
        lines.extend(unknown_status_rows.by_ref().take(LISTED_MAX).map(unknown_status_line));
        let omitted_count = unknown_status_rows.count() as u64;
        if omitted_count > 0 {
            lines.push(format!("status unknown on {}", text::count(omitted_count, "more node")));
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
    let mut lines: Vec<String> = rows.iter().map(|row| location_line(row, has_ended)).collect();
    if let Some(last_line) = lines.last_mut().filter(|_| !is_empty) {
        last_line.push_str(&format!("\n    yard files get {job_id}:{name}"));
    }
    if has_ended {
        let problems = output_problems(job, (name, output), &rows, job_rows);
        if is_empty && !problems.is_empty() {
            lines.clear();
        }
        let is_listed = |node: &str| rows.iter().any(|row| row.node == node);
        let unknown_status_rows =
            job_rows.iter().filter(|row| row.name.is_empty() && !is_listed(&row.node));
        lines.extend(problems.into_iter().chain(unknown_status_rows.map(unknown_status_line)));
    }
    lines
}

/// The job's directory below `prefix`, as the nodes name it. `prefix` is the output's `under`
/// setting.
fn job_directory(job: &v1::Job, task: Option<u32>, prefix: &str) -> String {
    let experiment = if job.experiment.is_empty() { "_" } else { &job.experiment };
    let task = match task {
        _ if !job.is_array || job.task_count <= 1 => String::new(),
        Some(index) => format!("/{index}"),
        None => "/TASK".into(),
    };
    let prefix = prefix.trim_end_matches('/');
    format!("{prefix}/{}/{experiment}/{}-{}{task}", job.workspace, job.name, job.id)
}

/// The line for a node whose outputs are unknown. If the row names no node, the problem applies to
/// all of them.
fn unknown_status_line(row: &v1::JobOutput) -> String {
    match row.node.as_str() {
        "" => format!("status unknown: {}", row.problem),
        node => format!("status on {node} unknown: {}", row.problem),
    }
}

/// The size and location of an output on one node.
pub(super) fn location_line(row: &v1::JobOutput, has_ended: bool) -> String {
    if row.files == 0 {
        return format!("empty on {}", row.node);
    }
    let files = if row.files == 1 { "1 file".into() } else { format!("{} files", row.files) };
    let coordinators = match row.copies {
        1 => "1 coordinator".into(),
        count => format!("{count} coordinators"),
    };
    let node = &row.node;
    let until = until_date_suffix(row);
    let location = match (row.node_until_wall_ms, row.copies) {
        (Some(_), 0) if !has_ended => format!("on {node}; copied when the attempt finishes"),
        (Some(_), 0) => format!("only on {node}{until}: {}", no_copy_reason(row)),
        (Some(_), _) => format!("on {node} and {coordinators}{until}"),
        (None, 0) if row.evacuated && row.copy_problem.is_empty() => {
            format!("moved from {node}, but no coordinator that is up has it")
        }
        (None, 0) if row.evacuated => format!("lost with {node}: {}", row.copy_problem),
        (None, _) if row.evacuated => format!("on {coordinators}{until}, moved from {node}"),
        (None, _) if row.problem.is_empty() => format!("on {coordinators}{until}"),
        (None, _) => format!("on {coordinators}{until}; {node}: {}", row.problem),
    };
    format!("{} in {files}, {location}", text::bytes(row.size_bytes))
}

/// When the last copy of the files expires; `None` if they stay until the job is removed.
pub fn expires_wall_ms(row: &v1::JobOutput) -> Option<u64> {
    let copies_until_wall_ms = row.copies_until_wall_ms.or((row.copies > 0).then_some(u64::MAX));
    row.node_until_wall_ms.max(copies_until_wall_ms).filter(|wall_ms| *wall_ms < u64::MAX)
}

/// The expiry date as a suffix, such as " until 2027-01-15"; empty if the files do not expire.
pub(super) fn until_date_suffix(row: &v1::JobOutput) -> String {
    let suffix = |wall_ms| format!(" until {:.10}", text::timestamp(wall_ms));
    expires_wall_ms(row).map(suffix).unwrap_or_default()
}

/// Why no coordinator has a copy of an output.
pub(super) fn no_copy_reason(row: &v1::JobOutput) -> String {
    if row.evacuation_pending {
        "it is copied to the coordinators before its pool removes the node".into()
    } else if row.copy_problem.is_empty() {
        "no coordinator that is up has a copy yet".into()
    } else {
        format!("{}; the node keeps trying", row.copy_problem)
    }
}

/// The outputs of the last attempt as JSON; empty for an array job.
pub fn json_value(job: &v1::Job, spec_json: &str, response: &v1::ListOutputsResponse) -> Value {
    to_value(json::JobOutput::from_job(job, spec_json, response))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn output_row(name: &str, size_bytes: u64, copies: u32) -> v1::JobOutput {
        let name = name.into();
        let node = "n3".into();
        let node_until_wall_ms = Some(u64::MAX);
        v1::JobOutput {
            name,
            node,
            size_bytes,
            files: 2,
            copies,
            node_until_wall_ms,
            ..v1::JobOutput::default()
        }
    }

    #[test]
    fn an_array_names_the_nodes_whose_outputs_may_be_lost() {
        let spec = JobSpec::from_yaml("command: x\noutputs: [model]").unwrap();
        let job = v1::Job { is_array: true, ..v1::Job::default() };
        let removed_node_row =
            v1::JobOutput { problem: "the node was removed".into(), ..output_row("", 0, 0) };
        let response =
            v1::ListOutputsResponse { outputs: vec![removed_node_row; 5], ..Default::default() };
        let text = render(&job, &spec, &response);
        assert!(text.contains("status on n3 unknown: the node was removed"), "{text}");
        assert!(text.contains("status unknown on 2 more nodes"), "{text}");
    }

    #[test]
    fn each_output_is_shown_with_its_location_and_download_command() {
        let yaml = "command: x\noutputs: {big: , gone: , model: , runs: {under: /data/runs}}";
        let spec = JobSpec::from_yaml(yaml).unwrap();
        let workspace = "default".into();
        let name = "train".into();
        let running_job = v1::Job { id: 812, attempt: 1, name, workspace, ..v1::Job::default() };
        let state = v1::JobState::Succeeded.into();
        let ended = Some(v1::Stamp::default());
        let job = v1::Job { state, ended, ..running_job.clone() };
        let render_outputs = |job, outputs: &[v1::JobOutput]| {
            let response =
                v1::ListOutputsResponse { outputs: outputs.into(), ..Default::default() };
            render(job, &spec, &response)
        };
        let lost_node_row = v1::JobOutput {
            node_until_wall_ms: None,
            copies_until_wall_ms: Some(1_800_000_000_000),
            problem: "the node is gone".into(),
            ..output_row("gone", 5 << 20, 1)
        };
        let model_row = output_row("model", 3 << 20, 2);
        let rows = [output_row("big", 1_200 << 20, 0), lost_node_row, model_row];
        let expected = "
outputs
  big    1.1GiB in 2 files, only on n3: no coordinator that is up has a copy yet
    yard files get 812:big
  gone   5MiB in 2 files, on 1 coordinator until 2027-01-15; n3: the node is gone
    yard files get 812:gone
  model  3MiB in 2 files, on n3 and 2 coordinators
    yard files get 812:model
  runs   /data/runs/default/_/train-812/runs, the path set in the job
";
        assert_eq!(render_outputs(&job, &rows), expected);
        let evacuated_line = |copies, copy_problem: &str| {
            let evacuated = true;
            let copy_problem = copy_problem.into();
            let row = output_row("big", 9, copies);
            let row = v1::JobOutput { evacuated, copy_problem, node_until_wall_ms: None, ..row };
            location_line(&row, has_ended(&job))
        };
        assert!(evacuated_line(2, "").ends_with("on 2 coordinators, moved from n3"));
        assert!(evacuated_line(0, "no space").ends_with("lost with n3: no space"));
        let unreachable_node_row =
            v1::JobOutput { problem: "it reboots".into(), ..output_row("", 0, 0) };
        let text = render_outputs(&job, &[unreachable_node_row]);
        assert!(text.contains("status on n3 unknown: it reboots"), "{text}");
        assert!(!text.contains("not found"), "{text}");
        assert!(render_outputs(&job, &[]).contains("not found on any node"));
        let spec_without_outputs = JobSpec::from_yaml("command: x").unwrap();
        assert_eq!(render(&job, &spec_without_outputs, &Default::default()), "");
        assert!(
            render_outputs(&running_job, &rows[..1])
                .contains("on n3; copied when the attempt finishes")
        );
    }
}
