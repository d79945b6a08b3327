//! Describes where the results of a batch scoring job are. Results that no longer exist get no
//! path.

use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_proto::v1::GetJobResponse;

/// Where the results of a batch scoring job are.
#[derive(Debug, PartialEq, Eq)]
pub enum ResultsLocation {
    /// In the output `results` of the job with this id.
    Output(u64),
    /// The output `results` has been deleted.
    Expired,
    /// In the directory `batch.output`. The string is its path with a trailing slash, or empty if
    /// the path is unknown.
    Directory(String),
    /// `batch.output` was on the disks of VMs that have been deleted.
    DeletedWithVms,
}

impl ResultsLocation {
    /// The location for the job in `response`.
    pub fn of(response: &GetJobResponse) -> ResultsLocation {
        let spec = JobSpec::from_json(&response.spec).ok();
        let batch = spec.as_ref().and_then(|spec| spec.batch.as_ref());
        let Some((batch, job)) = batch.zip(response.job.as_ref()) else {
            return ResultsLocation::Directory(String::new());
        };
        let is_deleted = response.batch.is_some_and(|status| status.results_deleted);
        match (batch.is_managed(), is_deleted) {
            // Outputs are deleted when their job is archived.
            (true, false) if !job.archived => ResultsLocation::Output(job.id),
            (true, _) => ResultsLocation::Expired,
            (false, true) => ResultsLocation::DeletedWithVms,
            (false, false) => {
                let directory = batch.output.as_str().trim_end_matches('/');
                ResultsLocation::Directory(format!("{directory}/"))
            }
        }
    }

    /// The path of a file, or the command that prints it; `None` if the file was deleted.
    pub(super) fn file(&self, name: &str) -> Option<String> {
        match self {
            ResultsLocation::Output(job_id) => {
                Some(format!("yard files cat {job_id}:{}/{name}", Batch::RESULTS_OUTPUT))
            }
            ResultsLocation::Directory(directory) => Some(format!("{directory}{name}")),
            ResultsLocation::Expired | ResultsLocation::DeletedWithVms => None,
        }
    }

    /// Where the merged results are, or why they no longer exist.
    pub fn results(&self) -> String {
        // The reason is never shown for `Output` and `Directory`, because `file` returns their
        // location.
        let deletion_reason = match self {
            ResultsLocation::DeletedWithVms => {
                "deleted with the job's VMs, because batch.output was not on a volume; omit \
                 batch.output, and the cluster stores the results"
            }
            ResultsLocation::Output(_)
            | ResultsLocation::Expired
            | ResultsLocation::Directory(_) => {
                "deleted, because the job was removed or logs.keep has passed"
            }
        };
        self.file("results.jsonl").unwrap_or_else(|| deletion_reason.into())
    }

    /// Whether the job's results, merged or not, still exist.
    pub(super) fn exists(&self) -> bool {
        matches!(self, ResultsLocation::Output(_) | ResultsLocation::Directory(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::v1;

    fn describe(batch_fields: &str, results_deleted: bool, archived: bool) -> String {
        let spec = JobSpec::from_yaml(&format!("command: a\nbatch: {{{batch_fields}}}")).unwrap();
        let response = GetJobResponse {
            job: Some(v1::Job { id: 7, archived, ..v1::Job::default() }),
            spec: spec.to_json(),
            batch: Some(v1::BatchStatus { merged: true, results_deleted, ..Default::default() }),
            ..GetJobResponse::default()
        };
        ResultsLocation::of(&response).results()
    }

    #[test]
    fn only_existing_results_have_a_path() {
        let kept = false;
        let deleted = true;
        let not_archived = false;
        let archived = true;
        let expected_command = "yard files cat 7:results/results.jsonl";
        assert_eq!(describe("items: a", kept, not_archived), expected_command);
        assert!(describe("items: a", deleted, not_archived).contains("logs.keep"));
        assert!(describe("items: a", kept, archived).starts_with("deleted"));
        assert_eq!(describe("items: a, output: /b/", kept, archived), "/b/results.jsonl");
        let text = describe("items: a, output: /b", deleted, not_archived);
        assert!(text.starts_with("deleted with"));
    }
}
