//! Warns that a task's outputs lack what its earlier attempts wrote. Each attempt starts with empty
//! outputs, unless a managed checkpoint restores them.

use crate::api::Api;
use crate::api::shared::read::View;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_common::spec::JobSpec;
use yard_convert::TaskIndices;
use yard_core::state::{Job, TaskPhase, TaskStatus};
use yard_present::text;
use yard_proto::v1;

/// How many of the most recent attempts are checked. Each costs a request to its nodes.
const CHECKED_ATTEMPTS_MAX: usize = 8;

const FIX: &str = "To keep outputs between attempts, set checkpoint without a dir";

impl Api {
    /// One warning for each output that an earlier attempt wrote to, and one for the attempts whose
    /// outputs cannot be read.
    pub(crate) async fn earlier_output_warnings(
        &self,
        view: &View,
        (id, job): (JobId, &Job),
        (task, status): (TaskIndex, &TaskStatus),
    ) -> Vec<String> {
        if status.attempt.0 < 2 || job.compiled.has_snapshots() {
            return Vec::new();
        }
        let Some(spec) = JobSpec::from_json(&job.spec).ok().filter(|spec| spec.batch.is_none())
        else {
            return Vec::new();
        };
        let stored_outputs = spec.outputs.0.iter().filter(|(_, output)| output.is_stored());
        let names: Vec<&str> = stored_outputs.map(|(name, _)| name.as_str()).collect();
        let attempts = self.earlier_attempts(id, task, status.attempt);
        // With `checkpoint.dir`, the training continues but the outputs start empty.
        let has_resumed = spec.checkpoint.is_some() && !job.compiled.has_managed_checkpoints();
        if names.is_empty() || !has_resumed && status.phase != TaskPhase::Succeeded {
            return Vec::new();
        }
        let rows_of = |attempt| async move {
            match self.locate_attempt(view, id, job, task, attempt) {
                Ok(location) => self.list_attempt_outputs(view, &location).await.outputs,
                Err(_) => Vec::new(),
            }
        };
        let earlier_rows = join_all(attempts.into_iter().map(&rows_of)).await.concat();
        let last_rows = if has_resumed { None } else { Some(rows_of(status.attempt).await) };
        let index = TaskIndices::for_job(&job.compiled).to_user_index(task);
        let selector =
            if job.compiled.array.is_some() { format!("{id}[{index}]") } else { id.to_string() };
        let warning_for =
            |name| omitted_files_warning(&selector, name, &earlier_rows, last_rows.as_deref());
        let unreadable = unreadable_outputs_warning(&earlier_rows).filter(|_| has_resumed);
        names.into_iter().filter_map(warning_for).chain(unreadable).collect()
    }

    /// The attempts before `current` whose ranks have started, newest first.
    fn earlier_attempts(
        &self,
        job: JobId,
        task: TaskIndex,
        current: AttemptNumber,
    ) -> Vec<AttemptNumber> {
        let mut attempts = Vec::new();
        for attempt in (1..current.0).rev().map(AttemptNumber) {
            // Older attempts are forgotten first.
            let Some((_, record)) = self.attempts.find_attempt(job, task, attempt) else { break };

            if !record.attempt_starts.is_empty() && attempts.len() < CHECKED_ATTEMPTS_MAX {
                attempts.push(attempt);
            }
        }
        attempts
    }
}

/// The warning for one output. `last_rows` are given for a task whose last attempt has restored its
/// outputs or repeated the work. Then only an attempt with more files counts.
fn omitted_files_warning(
    selector: &str,
    name: &str,
    earlier_rows: &[v1::JobOutput],
    last_rows: Option<&[v1::JobOutput]>,
) -> Option<String> {
    let file_count = |rows: &[v1::JobOutput], attempt: Option<u32>| -> u64 {
        let rows = rows.iter().filter(|row| attempt.is_none_or(|attempt| row.attempt == attempt));
        rows.filter(|row| row.name == name).map(|row| u64::from(row.files)).sum()
    };
    let last_count = last_rows.map_or(0, |rows| file_count(rows, None));
    let mut attempts: BTreeSet<u32> = earlier_rows.iter().map(|row| row.attempt).collect();
    attempts.retain(|attempt| file_count(earlier_rows, Some(*attempt)) > last_count);
    let newest = attempts.last()?;
    Some(format!(
        "output {name} does not include the files that {} wrote to it. To download them: yard \
         files get {} --attempt {newest}. {FIX}",
        describe_attempts(&attempts),
        text::shell_quote(&format!("{selector}:{name}")),
    ))
}

/// The warning for attempts with a node that neither responds nor has left copies.
fn unreadable_outputs_warning(earlier_rows: &[v1::JobOutput]) -> Option<String> {
    let has_copies = |node_row: &v1::JobOutput| {
        let mut rows = earlier_rows.iter().filter(|row| !row.name.is_empty());
        rows.any(|row| (&row.node, row.attempt) == (&node_row.node, node_row.attempt))
    };
    let unreadable = || earlier_rows.iter().filter(|row| row.name.is_empty() && !has_copies(row));
    let node = &unreadable().next()?.node;
    Some(format!(
        "the outputs do not include any files that {} wrote to them, and those on node {node} \
         cannot be read. {FIX}",
        describe_attempts(&unreadable().map(|row| row.attempt).collect())
    ))
}

fn describe_attempts(attempts: &BTreeSet<u32>) -> String {
    let numbers: Vec<String> = attempts.iter().map(u32::to_string).collect();
    format!("attempt{} {}", if numbers.len() > 1 { "s" } else { "" }, numbers.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &str, attempt: u32, files: u32) -> v1::JobOutput {
        v1::JobOutput { name: name.into(), node: "n1".into(), attempt, files, ..Default::default() }
    }

    #[test]
    fn a_task_that_repeats_its_work_is_warned_only_if_it_wrote_fewer_files() {
        let rows = [row("model", 1, 2), row("model", 2, 1), row("model", 3, 0), row("other", 3, 5)];
        let warning = |last_rows| omitted_files_warning("8", "model", &rows, last_rows);
        assert!(warning(None).unwrap().contains("that attempts 1, 2 wrote"));
        let last_rows = [[row("model", 4, 1)], [row("model", 4, 2)]];
        assert!(warning(Some(&last_rows[0])).unwrap().contains("8:model --attempt 1."));
        assert_eq!(warning(Some(&last_rows[1])), None);
    }

    #[test]
    fn a_lost_node_is_named_unless_its_outputs_have_copies() {
        let rows = [row("", 1, 0), row("model", 1, 1), row("", 2, 0)];
        let warning = unreadable_outputs_warning(&rows).unwrap();
        assert!(
            warning.contains("that attempt 2 wrote to them, and those on node n1"),
            "{warning}"
        );
        assert_eq!(unreadable_outputs_warning(&rows[..2]), None);
    }
}
