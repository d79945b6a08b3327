//! The warnings that `wait` prints about finished jobs: lost writes, and problems with outputs.

use super::output_report;
use crate::output::say;
use crate::session::Session;
use futures_util::{StreamExt, stream};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use yard_present::view::remark::Remark;
use yard_proto::v1;

/// How long the checks of all jobs may take together.
const TIMEOUT: Duration = Duration::from_secs(20);
/// Jobs that are checked concurrently.
const CONCURRENT_MAX: usize = 4;
/// How a notice about a volume begins.
const MOUNTS: &str = "mounts: ";

/// Prints the warnings of finished jobs on stderr. `names_jobs`: each is headed by its job's id.
pub(super) async fn print(session: &Session, jobs: &[v1::Job], names_jobs: bool) {
    let deadline = Instant::now() + TIMEOUT;
    let ids: Vec<u64> = jobs.iter().filter(|job| job.attempt > 0).map(|job| job.id).collect();
    let checks = stream::iter(ids.clone()).map(|id| warnings(session, id));
    let mut checks = pin!(checks.buffered(CONCURRENT_MAX));
    for (done, id) in ids.iter().enumerate() {
        let Ok(Some(lines)) = timeout_at(deadline, checks.next()).await else {
            let more = match ids.len() - done - 1 {
                0 => String::new(),
                others => format!(" and {others} more"),
            };
            say(&format!("note: cannot check job {id}{more} for warnings in time: yard why {id}"));
            return;
        };
        if names_jobs && !lines.is_empty() {
            say(&format!("job {id}:"));
        }
        lines.iter().for_each(|line| say(line));
    }
}

async fn warnings(session: &Session, job_id: u64) -> Vec<String> {
    let request = v1::ExplainRequest { job_id, task_index: None };
    let (explained, files) =
        tokio::join!(session.client.explain(request), output_report::warnings(session, job_id));
    let explanation = explained.ok().and_then(|answer| answer.explanation);
    let mut lines = explanation.as_ref().map(explained_warnings).unwrap_or_default();
    lines.extend(files.iter().filter(|text| !text.is_empty()).map(|text| text.trim_end().into()));
    if explanation.is_none() || files.is_none() {
        lines.push(format!("note: cannot check job {job_id} for warnings: yard why {job_id}"));
    }
    lines
}

/// The warnings and volume notices among what `why` prints.
fn explained_warnings(explanation: &v1::Explanation) -> Vec<String> {
    let tail = explanation.failure.as_ref().map(|failure| &*failure.stderr_tail);
    let tail = String::from_utf8_lossy(tail.unwrap_or_default());
    let quoted = tail.lines().filter_map(|line| line.strip_prefix("yard: "));
    let remarks = explanation.remarks.iter().map(String::as_str);
    let warning = |line: &str| match Remark::decode(line) {
        Remark::Warning(text) => Some(format!("warning: {text}")),
        Remark::Note(text) => text.starts_with(MOUNTS).then(|| format!("warning: {text}")),
    };
    remarks.chain(quoted).filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_notices_and_warnings_are_selected() {
        let remarks = ["mounts: /a: writes may be lost", "checkpoint: resumed", "warning: alone"];
        let tail = b"mounts: mine\nyard: mounts: /b: the flush timed out\n".to_vec();
        let explanation = v1::Explanation {
            remarks: remarks.map(String::from).into(),
            failure: Some(v1::FailureReport { stderr_tail: tail.into(), ..Default::default() }),
            ..Default::default()
        };
        let expected = [
            "warning: mounts: /a: writes may be lost",
            "warning: alone",
            "warning: mounts: /b: the flush timed out",
        ];
        assert_eq!(explained_warnings(&explanation), expected);
    }
}
