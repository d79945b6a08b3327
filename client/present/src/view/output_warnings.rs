//! Warnings about a job's files: outputs that are empty or have no copy, and undeclared files,
//! which the job wrote to its working directory outside of any output.
//!
//! A row (`JobOutput`) describes one output on one node. A row without a name stands for a node
//! whose outputs are unknown, and its `problem` says why. A row's `note` is a problem that occurred
//! when the node collected the output.

use super::outputs::{expires_wall_ms, location_line, no_copy_reason, until_date_suffix};
use crate::json::{self, to_value};
use crate::text;
use crate::view::state::has_ended;
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use yard_common::limits::{OUTPUT_ROWS_MAX, UNDECLARED_OUTPUT_NAMES_MAX};
use yard_common::spec::JobSpec;
use yard_common::spec::policy::Checkpoint;
use yard_common::spec::storage::Output;
use yard_common::spec::task_paths::parent_entry_path;
use yard_proto::v1;

/// The maximum number of attempts, tasks or nodes that a warning lists; the rest are only counted.
pub(super) const LISTED_MAX: usize = 3;
/// The row count to pass to [`abbreviated_list`] for a list that is known to be complete.
const NOT_TRUNCATED: usize = 0;

/// All warnings, for the end of `yard run`; empty if there are none.
pub fn render(job: &v1::Job, spec: &JobSpec, response: &v1::ListOutputsResponse) -> String {
    let mut lines = Vec::new();
    for (name, output) in &spec.outputs.0 {
        let rows: Vec<_> =
            response.outputs.iter().filter(|row| row.name == name.as_str()).collect();
        let problems = output_problems(job, (name.as_str(), output), &rows, &response.outputs);
        lines.extend(problems.iter().map(|problem| format!("warning: output {name}: {problem}")));
        let has_stored_checkpoint = job.checkpoint.is_some()
            && spec.checkpoint.as_ref().is_some_and(Checkpoint::is_managed);
        if has_stored_checkpoint && !problems.is_empty() && rows.iter().all(|row| row.files == 0) {
            lines.push(format!(
                "  for a model next to the checkpoints: yard files get {}:checkpoint",
                job.id
            ));
        }
        let uncopied_rows =
            rows.iter().filter(|row| !job.is_array && row.files > 0 && row.copies == 0);
        lines.extend(uncopied_rows.take(LISTED_MAX).map(|row| {
            if row.evacuated {
                // The output was moved to the coordinators, but its copy there is lost or
                // unavailable. The job has ended, since a node is evacuated only after that.
                let has_job_ended = true;
                return format!("warning: output {name}: {}", location_line(row, has_job_ended));
            }
            let node = &row.node;
            let until = until_date_suffix(row);
            format!("note: output {name} is only on node {node}{until}: {}", no_copy_reason(row))
        }));
    }
    lines.extend(
        undeclared_paragraphs(job, spec, response).iter().map(|text| format!("warning: {text}")),
    );
    if let Some(row) = response.outputs.iter().find(|row| row.name.is_empty()) {
        let node = if row.node.is_empty() { "its nodes" } else { &row.node };
        lines.push(format!("note: cannot check the job's files on {node}: {}", row.problem));
    }
    text::sanitize(&lines.join("\n"))
}

/// The problems of one output. `rows` are those of this output, and `job_rows` those of all outputs
/// of the job.
pub(super) fn output_problems(
    job: &v1::Job,
    (name, output): (&str, &Output),
    rows: &[&v1::JobOutput],
    job_rows: &[v1::JobOutput],
) -> Vec<String> {
    let describe_note = |row: &&v1::JobOutput| {
        if job.is_array {
            format!("task {} on {}: {}", row.task, row.node, row.note)
        } else {
            format!("on {}: {}", row.node, row.note)
        }
    };
    let (rows_with_note, rows_without_note): (Vec<_>, Vec<_>) =
        rows.iter().copied().partition(|row| !row.note.is_empty());
    let mut problems: Vec<String> =
        rows_with_note.iter().take(LISTED_MAX).map(describe_note).collect();
    let location = match output {
        Output::Workdir(path) => format!("{path} in its working directory"),
        _ => format!("$YARD_OUTPUT_{}", name.to_ascii_uppercase()),
    };
    let are_all_nodes_known = job_rows.iter().all(|row| !row.name.is_empty());
    // For an array, the response has only the rows that deserve a warning. So an output whose row
    // has no note is empty.
    if job.is_array && !rows_without_note.is_empty() {
        let tasks: BTreeSet<u32> = rows_without_note.iter().map(|row| row.task).collect();
        let tasks = abbreviated_list(tasks.iter().map(u32::to_string).collect(), job_rows.len());
        problems.push(format!("empty in task {tasks}: nothing was written to {location}"));
    } else if are_all_nodes_known
        && rows_with_note.is_empty()
        && !rows.is_empty()
        && rows.iter().all(|row| row.files == 0)
    {
        problems.push(format!("empty: the job wrote nothing to {location}"));
    }
    problems
}

/// Joins the first few items, and counts the others. For `response_row_count`, see
/// [`format_count`].
fn abbreviated_list(mut items: Vec<String>, response_row_count: usize) -> String {
    let omitted_count = items.len().saturating_sub(LISTED_MAX);
    items.truncate(LISTED_MAX);
    match omitted_count {
        0 => items.join(", "),
        _ => {
            format!(
                "{} and {} more",
                items.join(", "),
                format_count(omitted_count, response_row_count)
            )
        }
    }
}

/// Formats a count that was derived from a response with `response_row_count` rows. A response that
/// reaches the row limit may be truncated, so the count is then only a lower bound.
fn format_count(count: usize, response_row_count: usize) -> String {
    if response_row_count < OUTPUT_ROWS_MAX {
        count.to_string()
    } else {
        format!("at least {count}")
    }
}

/// One paragraph for each of the first few attempts that left undeclared files, ordered by task and
/// with a task's latest attempt first.
pub(super) fn undeclared_paragraphs(
    job: &v1::Job,
    spec: &JobSpec,
    response: &v1::ListOutputsResponse,
) -> Vec<String> {
    let mut rows_by_attempt: BTreeMap<_, Vec<&v1::JobOutput>> = BTreeMap::new();
    for row in response.undeclared.iter().filter(|row| !is_in_snapshots(job, spec, row)) {
        rows_by_attempt.entry((row.task, Reverse(row.attempt))).or_default().push(row);
    }
    let shown_attempts = rows_by_attempt.values().take(LISTED_MAX);
    let mut paragraphs: Vec<String> =
        shown_attempts.map(|rows| describe_attempt_files(job, spec, rows)).collect();
    let job_id = job.id;
    if rows_by_attempt.len() > LISTED_MAX {
        let omitted_count =
            format_count(rows_by_attempt.len() - LISTED_MAX, response.undeclared.len());
        paragraphs.push(format!(
            "{omitted_count} more attempts left such files: yard show {job_id} -o json"
        ));
    }
    let collecting_nodes = &response.busy_nodes;
    if has_ended(job) && !collecting_nodes.is_empty() {
        let nodes = abbreviated_list(collecting_nodes.clone(), NOT_TRUNCATED);
        paragraphs.push(format!("files are still being collected on {nodes}: yard show {job_id}"));
    }
    paragraphs
}

/// Whether all undeclared files of a row are in `checkpoint.path`, and the job has a snapshot.
fn is_in_snapshots(job: &v1::Job, spec: &JobSpec, row: &v1::JobOutput) -> bool {
    let workdir = Path::new(".").join(
        spec.workdir.as_ref().filter(|_| spec.code.is_some()).map_or("", |path| path.as_str()),
    );
    let is_preserved = |entry: &v1::FileEntry| {
        let mut paths = spec.checkpoint.iter().flat_map(|checkpoint| &checkpoint.path);
        parent_entry_path(&entry.name).is_none()
            && paths.any(|path| {
                Path::new(".").join(&entry.name).starts_with(workdir.join(path.as_str()))
            })
    };
    let listed_bytes: u64 = row.largest.iter().map(|entry| entry.size_bytes).sum();
    job.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.is_snapshot)
        && !row.largest.is_empty()
        && row.largest.iter().all(is_preserved)
        && (listed_bytes >= row.size_bytes || is_preserved(&v1::FileEntry::default()))
}

/// Describes the undeclared files of one attempt, which has one row per node.
fn describe_attempt_files(job: &v1::Job, spec: &JobSpec, rows: &[&v1::JobOutput]) -> String {
    let v1::JobOutput { name, task, attempt, .. } = rows[0];
    let (subject, download_source) = match (job.is_array, job.attempt) {
        (true, _) => (format!("task {task}"), format!("{}[{task}]:{name}", job.id)),
        (false, 0 | 1) => ("the job".into(), format!("{}:{name}", job.id)),
        (false, _) => (format!("attempt {attempt}"), format!("{}:{name}", job.id)),
    };
    let expires_at = rows.iter().filter_map(|row| expires_wall_ms(row)).min().map(text::timestamp);
    let notes = rows.iter().filter(|row| !row.note.is_empty()).take(LISTED_MAX);
    let notes: String = notes.map(|row| format!("\n  on {}: {}", row.node, row.note)).collect();
    if rows.iter().all(|row| row.files == 0) {
        let expiry = expires_at.map_or(String::new(), |time| format!("; they expired at {time}"));
        let suffix = if notes.is_empty() { expiry } else { notes };
        return format!("{subject} wrote files that are not in an output{suffix}");
    }
    let mut command = format!("yard files get {}", text::shell_quote(&download_source));
    if job.attempt > 1 {
        command.push_str(&format!(" --attempt {attempt}"));
    }
    let location = |row: &&v1::JobOutput| {
        if row.evacuated {
            format!("the coordinators (moved from {})", row.node)
        } else if row.copies > 0 {
            format!("{} and the coordinators", row.node)
        } else {
            row.node.clone()
        }
    };
    let expires_at = expires_at.unwrap_or_else(|| "the job is removed".into());
    let nodes = abbreviated_list(rows.iter().map(location).collect(), NOT_TRUNCATED);
    let (written_files, largest_name) = summarize_files(rows);
    let mut fix = misplaced_checkpoints_fix(spec, rows).unwrap_or_else(|| {
        // An entry that the job wrote above its working directory, such as `../results`, is stored
        // under another name. `parent_entry_path` returns the original path only for such an entry.
        let Some(written_path) = parent_entry_path(&largest_name) else {
            let path = Value::from(largest_name);
            return format!(
                "to keep such files, declare them: outputs: {{results: {{path: {path}}}}}"
            );
        };
        format!(
            "{} is downloaded as {}\n  to keep such files, write them below the working directory \
             and declare them, or write them to $YARD_OUTPUT_RESULTS with outputs: [results]",
            written_path.replace('\n', "\\n"),
            largest_name.replace('\n', "\\n")
        )
    });
    if let Some(checkpoint) = spec.checkpoint.as_ref().filter(|checkpoint| checkpoint.is_managed())
        && job.checkpoint.is_none()
    {
        fix.push_str("\n  if these are checkpoints, no attempt resumes from them: ");
        fix.push_str(if checkpoint.has_snapshots() {
            "add them to checkpoint.path"
        } else {
            "save them to $YARD_CHECKPOINT_DIR"
        });
    }
    format!(
        "{subject} wrote {written_files}\n  \
         kept on {nodes} until {expires_at}\n  \
         to download: {command}\n  \
         {fix}{notes}"
    )
}

/// The fix for a job that appears to have saved checkpoints to a relative path instead of to the
/// absolute `checkpoint.dir`. This is suspected if an undeclared entry is named like the checkpoint
/// directory. The name compared is the directory's first component below `workdir` or, if it is not
/// below `workdir`, its last component.
fn misplaced_checkpoints_fix(spec: &JobSpec, rows: &[&v1::JobOutput]) -> Option<String> {
    let checkpoint = spec.checkpoint.as_ref().filter(|checkpoint| !checkpoint.is_managed())?;
    let dir = Path::new(checkpoint.dir.as_str());
    let relative_dir =
        spec.workdir.as_ref().and_then(|workdir| dir.strip_prefix(workdir.as_str()).ok());
    let name = relative_dir.and_then(|path| path.iter().next()).or(dir.file_name())?.to_str()?;
    let mut largest_entries = rows.iter().flat_map(|row| &row.largest);
    largest_entries.any(|entry| entry.name == name).then(|| {
        format!(
            "{name}/ is not checkpoint.dir ({}), so no attempt resumes from it: save to \
             $YARD_CHECKPOINT_DIR or to that absolute path",
            dir.display()
        )
    })
}

/// Returns a summary such as "5MiB in out/, which is not an output", and the name of the largest
/// entry.
fn summarize_files(rows: &[&v1::JobOutput]) -> (String, String) {
    // The key is an entry's name, and its suffix: a slash for a directory.
    let mut sizes: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for entry in rows.iter().flat_map(|row| &row.largest) {
        let slash = if entry.kind() == v1::FileKind::Directory { "/" } else { "" };
        let size = sizes.entry((&entry.name, slash)).or_default();
        *size = size.saturating_add(entry.size_bytes);
    }
    let mut sizes: Vec<_> = sizes.into_iter().collect();
    sizes.sort_by_key(|(_, size)| Reverse(*size));
    sizes.truncate(UNDECLARED_OUTPUT_NAMES_MAX);
    let total_bytes = rows.iter().fold(0u64, |sum, row| sum.saturating_add(row.size_bytes));
    let other_bytes =
        sizes.iter().fold(total_bytes, |remaining, (_, size)| remaining.saturating_sub(*size));
    let describe_entry = |((name, slash), size): &((&str, &str), u64)| {
        let name = parent_entry_path(name).unwrap_or_else(|| name.to_string());
        format!("{} in {}{slash}", text::bytes(*size), name.replace('\n', "\\n"))
    };
    let mut parts: Vec<String> = sizes.iter().map(describe_entry).collect();
    parts.extend((other_bytes > 0).then(|| format!("{} in other files", text::bytes(other_bytes))));
    let last_part = parts.pop().unwrap_or_else(|| "files".into());
    let summary = if parts.is_empty() {
        format!("{last_part}, which is not an output")
    } else {
        format!("{} and {last_part}, which are not outputs", parts.join(", "))
    };
    let largest_name = sizes.first().map_or("out", |((name, _), _)| name);
    (summary, largest_name.into())
}

/// The undeclared files as JSON.
pub fn undeclared_files_json(response: &v1::ListOutputsResponse) -> Value {
    to_value(json::convert_all::<_, json::UndeclaredFiles>(&response.undeclared))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &str, node: &str, size_bytes: u64) -> v1::JobOutput {
        let name = name.into();
        let node = node.into();
        let files = u32::from(size_bytes > 0);
        let node_until_wall_ms = Some(1_800_000_000_000);
        let defaults = v1::JobOutput { attempt: 1, copies: files, ..Default::default() };
        v1::JobOutput { name, node, size_bytes, files, node_until_wall_ms, ..defaults }
    }

    fn render_warnings(
        attempt: u32,
        outputs: &[v1::JobOutput],
        undeclared: &[v1::JobOutput],
    ) -> String {
        let job = v1::Job { id: 812, attempt, nodes: 2, ..v1::Job::default() };
        let spec = JobSpec::from_yaml("command: x\noutputs: {model: {path: out}}").unwrap();
        let outputs = outputs.to_vec();
        let undeclared = undeclared.to_vec();
        render(&job, &spec, &v1::ListOutputsResponse { outputs, undeclared, busy_nodes: vec![] })
    }

    #[test]
    fn an_output_is_empty_only_if_it_is_known_to_be_empty_on_all_nodes() {
        let warnings_with =
            |second_node_row| render_warnings(1, &[row("model", "n1", 0), second_node_row], &[]);
        assert_eq!(
            warnings_with(row("model", "n2", 0)),
            "warning: output model: empty: the job wrote nothing to out in its working directory"
        );
        assert_eq!(warnings_with(row("model", "n2", 5)), "");
        let unreachable_node_row =
            v1::JobOutput { problem: "the node is gone".into(), ..row("", "n2", 0) };
        assert_eq!(
            warnings_with(unreachable_node_row),
            "note: cannot check the job's files on n2: the node is gone"
        );
    }

    #[test]
    fn checkpoints_in_the_working_directory_get_their_own_fix() {
        let checkpoint_dir =
            v1::FileEntry { name: "ck".into(), size_bytes: 4, ..Default::default() };
        let undeclared =
            vec![v1::JobOutput { largest: vec![checkpoint_dir], ..row("workdir", "n1", 4) }];
        let response = v1::ListOutputsResponse { undeclared, ..Default::default() };
        for (fields, fix) in [
            ("workdir: /w\ncheckpoint: /w/ck/run", "ck/ is not checkpoint.dir (/w/ck/run)"),
            ("code: .\ncheckpoint: /w/ck", "save to $YARD_CHECKPOINT_DIR"),
            ("workdir: /w\ncheckpoint: /ck/run", "declare them"),
            ("code: .\ncheckpoint: {format: lightning}", "save them to $YARD_CHECKPOINT_DIR"),
        ] {
            let spec = JobSpec::from_yaml(&format!("command: x\n{fields}")).unwrap();
            let text = render(&v1::Job::default(), &spec, &response);
            assert!(text.contains(fix), "{fields}: {text}");
        }
    }

    #[test]
    fn undeclared_files_are_named_with_their_size_expiry_and_download_command() {
        let kind = v1::FileKind::Directory.into();
        let out_dir =
            v1::FileEntry { name: "out".into(), kind, size_bytes: 5 << 20, ..Default::default() };
        let undeclared_row = v1::JobOutput {
            largest: vec![out_dir],
            copies: 0,
            ..row("workdir", "n2", (5 << 20) + 9)
        };
        let expected = "\
warning: attempt 1 wrote 5MiB in out/ and 9B in other files, which are not outputs
  kept on n2 until 2027-01-15T08:00:00Z
  to download: yard files get 812:workdir --attempt 1
  to keep such files, declare them: outputs: {results: {path: \"out\"}}";
        assert_eq!(render_warnings(2, &[], &[undeclared_row]), expected);
        let expired_warning = render_warnings(1, &[], &[row("workdir", "n2", 0)]);
        assert!(
            expired_warning.ends_with("they expired at 2027-01-15T08:00:00Z"),
            "{expired_warning}"
        );
    }
}
