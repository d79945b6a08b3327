//! The warnings that `yard wait` prints about finished jobs: lost writes to volumes, and problems
//! with outputs.

use super::output_warnings;
use crate::output::print_message;
use crate::session::Session;
use futures_util::{StreamExt, stream};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use yard_present::view::remark;
use yard_proto::v1;

/// How long the checks of all jobs may take together.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(20);
/// The most jobs that are checked concurrently.
const CONCURRENT_JOBS_MAX: usize = 4;

/// Prints the warnings of finished jobs on stderr. With `should_show_job_ids`, a line with the
/// job's id precedes each job's warnings.
pub(super) async fn print_for_jobs(session: &Session, jobs: &[v1::Job], should_show_job_ids: bool) {
    let deadline = Instant::now() + TOTAL_TIMEOUT;
    let has_had_attempt = |job: &&v1::Job| job.attempt > 0;
    let job_ids: Vec<u64> = jobs.iter().filter(has_had_attempt).map(|job| job.id).collect();
    let checks = stream::iter(job_ids.clone()).map(|job_id| fetch_warnings(session, job_id));
    let mut checks = pin!(checks.buffered(CONCURRENT_JOBS_MAX));
    for (checked_count, job_id) in job_ids.iter().enumerate() {
        let Ok(Some(lines)) = timeout_at(deadline, checks.next()).await else {
            let others_suffix = match job_ids.len() - checked_count - 1 {
                0 => String::new(),
                other_count => format!(" and {other_count} more"),
            };
            print_message(&format!(
                "note: cannot check job {job_id}{others_suffix} for warnings in time: \
                 yard why {job_id}"
            ));
            return;
        };
        if should_show_job_ids && !lines.is_empty() {
            print_message(&format!("job {job_id}:"));
        }
        lines.iter().for_each(|line| print_message(line));
    }
}

/// Returns the lines to print for one job, including a note if a check failed.
async fn fetch_warnings(session: &Session, job_id: u64) -> Vec<String> {
    let request = v1::ExplainRequest { job_id, task_index: None };
    let (explain_result, output_warning_text) = tokio::join!(
        session.client.explain(request),
        output_warnings::fetch_warnings(session, job_id)
    );
    let explanation = explain_result.ok().and_then(|response| response.explanation);
    let mut lines = explanation.as_ref().map(extract_warnings).unwrap_or_default();
    lines.extend(
        output_warning_text
            .iter()
            .filter(|text| !text.is_empty())
            .map(|text| text.trim_end().into()),
    );
    if explanation.is_none() || output_warning_text.is_none() {
        lines.push(format!("note: cannot check job {job_id} for warnings: yard why {job_id}"));
    }
    lines
}

/// Extracts the warnings from a job's explanation: from its *remarks*, the notes that `yard why`
/// shows, and from those about an earlier, failed attempt. Every remark about a volume counts as a
/// warning.
fn extract_warnings(explanation: &v1::Explanation) -> Vec<String> {
    let v1::ClassifiedRemarks { task: task_remarks, failure: failure_remarks } =
        remark::classified(explanation);
    let is_warning = |remark: &&v1::Remark| {
        matches!(remark.kind(), v1::RemarkKind::Warning | v1::RemarkKind::VolumeNote)
    };
    let warnings = task_remarks.iter().chain(&failure_remarks).filter(is_warning);
    warnings.map(|warning| format!("warning: {}", warning.text)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::node_event::EventKind;

    #[test]
    fn volume_notes_and_warnings_are_extracted() {
        let task = [
            EventKind::Volume.note("mounts: /a: the secret has changed"),
            EventKind::Checkpoint.note("resumed"),
            EventKind::General.warning("alone"),
        ];
        let failure = vec![remark::from_event(&EventKind::WriteLoss.warning("mounts: /b: lost"))];
        let task = task.iter().map(remark::from_event).collect();
        let stderr_tail = b"yard: mounts: /x: writes may be lost\n".to_vec().into();
        let explanation = v1::Explanation {
            classified_remarks: Some(v1::ClassifiedRemarks { task, failure }),
            failure: Some(v1::FailureReport { stderr_tail, ..Default::default() }),
            ..Default::default()
        };
        let expected = [
            "warning: mounts: /a: the secret has changed",
            "warning: alone",
            "warning: mounts: /b: lost",
        ];
        assert_eq!(extract_warnings(&explanation), expected);
    }
}
