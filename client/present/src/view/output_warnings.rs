//! Warnings about a job's files: outputs that are empty or have no copy, and files in the working
//! directory that are in no output.

use super::outputs::{day, line, no_copy_reason};
use crate::json::{self, to_value};
use crate::text;
use crate::view::state::has_ended;
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use yard_common::limits::{OUTPUT_ROWS_MAX, UNDECLARED_NAMES_MAX};
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_proto::v1;

/// Attempts, tasks or nodes that a warning lists; the rest are counted.
pub(super) const LISTED_MAX: usize = 3;

/// All warnings, for the end of `yard run`; empty: there are none.
pub fn render(job: &v1::Job, spec: &JobSpec, found: &v1::ListOutputsResponse) -> String {
    let mut lines = Vec::new();
    for (name, output) in &spec.outputs.0 {
        let rows: Vec<_> = found.outputs.iter().filter(|row| row.name == name.as_str()).collect();
        let problems = problems(job, (name.as_str(), output), &rows, &found.outputs);
        lines.extend(problems.iter().map(|problem| format!("warning: output {name}: {problem}")));
        let uncopied = rows.iter().filter(|row| !job.is_array && row.files > 0 && row.copies == 0);
        lines.extend(uncopied.take(LISTED_MAX).map(|row| {
            if row.evacuated {
                return format!("warning: output {name}: {}", line(row, true));
            }
            let node = &row.node;
            let until = day(row.node_until_wall_ms);
            format!("note: output {name} is only on node {node}{until}: {}", no_copy_reason(row))
        }));
    }
    lines.extend(undeclared(job, spec, found).iter().map(|text| format!("warning: {text}")));
    if let Some(row) = found.outputs.iter().find(|row| row.name.is_empty()) {
        let node = if row.node.is_empty() { "its nodes" } else { &row.node };
        lines.push(format!("note: cannot check the job's files on {node}: {}", row.problem));
    }
    text::harmless(&lines.join("\n"))
}

/// What is wrong with one output, from its rows and those of the whole job.
pub(super) fn problems(
    job: &v1::Job,
    (name, output): (&str, &Output),
    rows: &[&v1::JobOutput],
    all: &[v1::JobOutput],
) -> Vec<String> {
    let note = |row: &&v1::JobOutput| {
        if job.is_array {
            format!("task {} on {}: {}", row.task, row.node, row.note)
        } else {
            format!("on {}: {}", row.node, row.note)
        }
    };
    let (noted, plain): (Vec<_>, Vec<_>) =
        rows.iter().copied().partition(|row| !row.note.is_empty());
    let mut problems: Vec<String> = noted.iter().take(LISTED_MAX).map(note).collect();
    let place = match output {
        Output::Workdir(path) => format!("{path} in its working directory"),
        _ => format!("$YARD_OUTPUT_{}", name.to_ascii_uppercase()),
    };
    let is_known = all.iter().all(|row| !row.name.is_empty());
    if job.is_array && !plain.is_empty() {
        let tasks: BTreeSet<u32> = plain.iter().map(|row| row.task).collect();
        let tasks = listed(tasks.iter().map(u32::to_string).collect(), all.len());
        problems.push(format!("empty in task {tasks}: nothing was written to {place}"));
    } else if is_known
        && noted.is_empty()
        && !rows.is_empty()
        && rows.iter().all(|row| row.files == 0)
    {
        problems.push(format!("empty: the job wrote nothing to {place}"));
    }
    problems
}

/// The first few items, and the number of the others. `rows`: the length of the cluster's list.
fn listed(mut items: Vec<String>, rows: usize) -> String {
    let more = items.len().saturating_sub(LISTED_MAX);
    items.truncate(LISTED_MAX);
    match more {
        0 => items.join(", "),
        _ => format!("{} and {} more", items.join(", "), at_least(more, rows)),
    }
}

fn at_least(count: usize, rows: usize) -> String {
    if rows < OUTPUT_ROWS_MAX { count.to_string() } else { format!("at least {count}") }
}

/// One paragraph for each attempt that left undeclared files, the latest of a task first.
pub(super) fn undeclared(
    job: &v1::Job,
    spec: &JobSpec,
    found: &v1::ListOutputsResponse,
) -> Vec<String> {
    let mut attempts: BTreeMap<_, Vec<&v1::JobOutput>> = BTreeMap::new();
    for row in &found.undeclared {
        attempts.entry((row.task, Reverse(row.attempt))).or_default().push(row);
    }
    let shown = attempts.values().take(LISTED_MAX);
    let mut paragraphs: Vec<String> = shown.map(|rows| paragraph(job, spec, rows)).collect();
    let id = job.id;
    if attempts.len() > LISTED_MAX {
        let more = at_least(attempts.len() - LISTED_MAX, found.undeclared.len());
        paragraphs.push(format!("{more} more attempts left such files: yard show {id} -o json"));
    }
    if has_ended(job) && !found.busy_nodes.is_empty() {
        let nodes = listed(found.busy_nodes.clone(), 0);
        paragraphs.push(format!("files are still being collected on {nodes}: yard show {id}"));
    }
    paragraphs
}

/// Describes the undeclared files of one attempt, which has one row per node.
fn paragraph(job: &v1::Job, spec: &JobSpec, rows: &[&v1::JobOutput]) -> String {
    let v1::JobOutput { name, task, attempt, .. } = rows[0];
    let (writer, target) = match (job.is_array, job.attempt) {
        // Tasks that run in turn on a node share a working directory, filed under the first.
        (true, _) => ("the job's tasks".into(), format!("{}[{task}]:{name}", job.id)),
        (false, 0 | 1) => ("the job".into(), format!("{}:{name}", job.id)),
        (false, _) => (format!("attempt {attempt}"), format!("{}:{name}", job.id)),
    };
    let until =
        text::moment(rows.iter().filter_map(|row| row.node_until_wall_ms).min().unwrap_or(0));
    let notes = rows.iter().filter(|row| !row.note.is_empty()).take(LISTED_MAX);
    let notes: String = notes.map(|row| format!("\n  on {}: {}", row.node, row.note)).collect();
    if rows.iter().all(|row| row.files == 0) {
        let end = if notes.is_empty() { format!("; they expired at {until}") } else { notes };
        return format!("{writer} wrote files that are not in an output{end}");
    }
    let mut command = format!("yard files get {}", text::quoted(&target));
    if job.attempt > 1 {
        command.push_str(&format!(" --attempt {attempt}"));
    }
    let place = |row: &&v1::JobOutput| {
        if row.evacuated {
            format!("the coordinators (moved from {})", row.node)
        } else {
            row.node.clone()
        }
    };
    let nodes = listed(rows.iter().map(place).collect(), 0);
    let (written, largest) = written(rows);
    let fix = misplaced_checkpoints(spec, rows).unwrap_or_else(|| {
        let largest = Value::from(largest);
        format!("to keep such files, declare them: outputs: {{results: {{path: {largest}}}}}")
    });
    format!(
        "{writer} wrote {written}\n  \
         kept on {nodes} until {until}\n  \
         to download: {command}\n  \
         {fix}{notes}"
    )
}

/// The advice if undeclared files have the relative path that `checkpoint.dir` had at submission.
fn misplaced_checkpoints(spec: &JobSpec, rows: &[&v1::JobOutput]) -> Option<String> {
    let dir = Path::new(spec.checkpoint.as_ref()?.dir.as_str());
    let relative = spec.workdir.as_ref().and_then(|it| dir.strip_prefix(it.as_str()).ok());
    let name = relative.and_then(|path| path.iter().next()).or(dir.file_name())?.to_str()?;
    rows.iter().flat_map(|row| &row.largest).any(|entry| entry.name == name).then(|| {
        format!(
            "{name}/ is not checkpoint.dir ({}), so no attempt resumes from it: save to \
             $YARD_CHECKPOINT_DIR or to that absolute path",
            dir.display()
        )
    })
}

/// "5MiB in out/, which is not an output", and the name of the largest entry.
fn written(rows: &[&v1::JobOutput]) -> (String, String) {
    let mut sizes: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for entry in rows.iter().flat_map(|row| &row.largest) {
        let slash = if entry.kind() == v1::FileKind::Directory { "/" } else { "" };
        let size = sizes.entry((&entry.name, slash)).or_default();
        *size = size.saturating_add(entry.size_bytes);
    }
    let mut sizes: Vec<_> = sizes.into_iter().collect();
    sizes.sort_by_key(|(_, size)| Reverse(*size));
    sizes.truncate(UNDECLARED_NAMES_MAX);
    let total = rows.iter().fold(0u64, |sum, row| sum.saturating_add(row.size_bytes));
    let rest = sizes.iter().fold(total, |rest, (_, size)| rest.saturating_sub(*size));
    let part = |((name, slash), size): &((&str, &str), u64)| {
        format!("{} in {}{slash}", text::bytes(*size), name.replace('\n', "\\n"))
    };
    let mut parts: Vec<String> = sizes.iter().map(part).collect();
    parts.extend((rest > 0).then(|| format!("{} in other files", text::bytes(rest))));
    let last = parts.pop().unwrap_or_else(|| "files".into());
    let text = if parts.is_empty() {
        format!("{last}, which is not an output")
    } else {
        format!("{} and {last}, which are not outputs", parts.join(", "))
    };
    (text, sizes.first().map_or("out", |((name, _), _)| name).into())
}

/// The undeclared files as JSON.
pub fn value(found: &v1::ListOutputsResponse) -> Value {
    to_value(json::all::<_, json::UndeclaredFiles>(&found.undeclared))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &str, node: &str, size_bytes: u64) -> v1::JobOutput {
        let name = name.into();
        let node = node.into();
        let files = u32::from(size_bytes > 0);
        let node_until_wall_ms = Some(1_800_000_000_000);
        let row = v1::JobOutput { attempt: 1, copies: files, ..Default::default() };
        v1::JobOutput { name, node, size_bytes, files, node_until_wall_ms, ..row }
    }

    fn warnings(attempt: u32, outputs: &[v1::JobOutput], undeclared: &[v1::JobOutput]) -> String {
        let job = v1::Job { id: 812, attempt, nodes: 2, ..v1::Job::default() };
        let spec = JobSpec::from_yaml("command: x\noutputs: {model: {path: out}}").unwrap();
        let outputs = outputs.to_vec();
        let undeclared = undeclared.to_vec();
        render(&job, &spec, &v1::ListOutputsResponse { outputs, undeclared, busy_nodes: vec![] })
    }

    #[test]
    fn an_output_is_empty_only_if_it_is_known_to_be_empty_on_all_nodes() {
        let with = |other| warnings(1, &[row("model", "n1", 0), other], &[]);
        assert_eq!(
            with(row("model", "n2", 0)),
            "warning: output model: empty: the job wrote nothing to out in its working directory"
        );
        assert_eq!(with(row("model", "n2", 5)), "");
        let gone = v1::JobOutput { problem: "the node is gone".into(), ..row("", "n2", 0) };
        assert_eq!(with(gone), "note: cannot check the job's files on n2: the node is gone");
    }

    #[test]
    fn checkpoints_in_the_working_directory_get_their_own_fix() {
        let ck = v1::FileEntry { name: "ck".into(), size_bytes: 4, ..Default::default() };
        let undeclared = vec![v1::JobOutput { largest: vec![ck], ..row("workdir", "n1", 4) }];
        let found = v1::ListOutputsResponse { undeclared, ..Default::default() };
        for (fields, fix) in [
            ("workdir: /w\ncheckpoint: /w/ck/run", "ck/ is not checkpoint.dir (/w/ck/run)"),
            ("code: .\ncheckpoint: /w/ck", "save to $YARD_CHECKPOINT_DIR"),
            ("workdir: /w\ncheckpoint: /ck/run", "declare them"),
        ] {
            let spec = JobSpec::from_yaml(&format!("command: x\n{fields}")).unwrap();
            let text = render(&v1::Job::default(), &spec, &found);
            assert!(text.contains(fix), "{fields}: {text}");
        }
    }

    #[test]
    fn undeclared_files_are_named_with_their_size_deadline_and_download_command() {
        let kind = v1::FileKind::Directory.into();
        let out =
            v1::FileEntry { name: "out".into(), kind, size_bytes: 5 << 20, ..Default::default() };
        let files = v1::JobOutput { largest: vec![out], ..row("workdir", "n2", (5 << 20) + 9) };
        let expected = "\
warning: attempt 1 wrote 5MiB in out/ and 9B in other files, which are not outputs
  kept on n2 until 2027-01-15T08:00:00Z
  to download: yard files get 812:workdir --attempt 1
  to keep such files, declare them: outputs: {results: {path: \"out\"}}";
        assert_eq!(warnings(2, &[], &[files]), expected);
        let expired = warnings(1, &[], &[row("workdir", "n2", 0)]);
        assert!(expired.ends_with("they expired at 2027-01-15T08:00:00Z"), "{expired}");
    }
}
