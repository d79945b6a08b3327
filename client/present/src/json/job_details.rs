//! The details of a job for `yard show`: its code, timeline, outputs, progress and utilization.
//! Also the entries of a directory listing.
//!
//! The JSON keys `files`, `copies` and `items` hold counts, not lists. They are released, and
//! cannot be renamed.

use super::{
    Attempt, Goodput, Job, LatestMetrics, ManagedCheckpoints, SearchSummary, Stamp, convert_all,
    none_if_empty,
};
use crate::view;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_proto::v1;

/// A job as `yard show` prints it.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct JobDetails {
    /// The job's summary, as in `yard ls`.
    #[serde(flatten)]
    pub job: Job,
    /// The latest metrics of a job that is not an array.
    #[serde(flatten)]
    pub latest: LatestMetrics,
    /// Problems that did not fail the job.
    pub warnings: Vec<String>,
    /// The job file's fields that differ from their defaults.
    pub spec: Value,
    /// The uploaded source directory.
    pub code: Option<Code>,
    /// The outputs of the last attempt; empty for an array.
    pub outputs: Vec<JobOutput>,
    /// Files that the job wrote outside of its outputs.
    pub undeclared_files: Vec<UndeclaredFiles>,
    /// The job's events, oldest first.
    pub timeline: Vec<TimelineEntry>,
    /// The latest attempts, oldest first.
    pub attempts: Vec<Attempt>,
    /// Only for a job with managed checkpoints.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managed_checkpoints: Option<ManagedCheckpoints>,
    /// Only for a hyperparameter search.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub search: Option<SearchSummary>,
    /// Only for a batch scoring job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub batch: Option<BatchProgress>,
    /// Only if the latest attempt has resource metrics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub utilization: Option<Utilization>,
    /// Only once the job has had an attempt, and not for an array of short tasks.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub goodput: Option<Goodput>,
}

impl JobDetails {
    /// Combines the API's responses about a job. `attempts` are its latest attempts, newest first.
    /// `utilization` and `goodput` are `None`; the caller may set them.
    pub fn new(
        response: &v1::GetJobResponse,
        attempts: &[v1::Attempt],
        output_list: &v1::ListOutputsResponse,
        metrics: Option<&v1::TaskMetrics>,
        warnings: &[String],
    ) -> Self {
        let job = response.job.clone().unwrap_or_default();
        Self {
            job: Job::from(&job),
            latest: LatestMetrics::from(metrics),
            warnings: warnings.to_vec(),
            spec: serde_json::from_str(&response.spec).unwrap_or_default(),
            code: response.code.as_ref().map(Code::from),
            outputs: JobOutput::from_job(&job, &response.spec, output_list),
            undeclared_files: convert_all(&output_list.undeclared),
            timeline: view::timeline::json_entries(&job, attempts),
            attempts: convert_all(view::timeline::shown_attempts(attempts)),
            managed_checkpoints: response.managed_checkpoints.as_ref().map(Into::into),
            search: response.search.as_ref().map(SearchSummary::from),
            batch: BatchProgress::from_response(response),
            utilization: None,
            goodput: None,
        }
    }
}

/// A source directory that was uploaded with a job.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Code {
    /// The hash of its content, in hexadecimal.
    pub hash: String,
    /// The number of files, directories and symlinks.
    pub files: u32,
    /// Their total size.
    pub bytes: u64,
    /// The Git revision; empty if it is unknown.
    pub revision: String,
}

impl From<&v1::CodeRef> for Code {
    fn from(code: &v1::CodeRef) -> Self {
        Self {
            hash: view::job::code_hash_hex(code),
            files: code.files,
            bytes: code.bytes,
            revision: code.revision.clone(),
        }
    }
}

/// An event in the life of a job.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct TimelineEntry {
    /// Such as `submitted`.
    pub event: &'static str,
    /// The number of the attempt that it belongs to.
    pub attempt: Option<u32>,
    /// When it happened.
    pub at: Stamp,
    /// The time since the submission.
    pub since_submit_ms: u64,
    /// A description for people; its wording may change.
    pub text: String,
}

/// The files of an output on one node.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct JobOutput {
    /// The output's name.
    pub name: String,
    /// The node's name.
    pub node: String,
    /// The task's index.
    pub task: u32,
    /// The attempt's number, from 1.
    pub attempt: u32,
    /// The total size of the files.
    pub size_bytes: u64,
    /// The number of files.
    pub files: u32,
    /// Whether the node has the files, and responds.
    pub is_on_node: bool,
    /// When the node deletes the files; null if it keeps them, or does not have them.
    pub node_until_wall_ms: Option<u64>,
    /// The number of coordinators that have a copy.
    pub copies: u32,
    /// When the coordinators delete their copies; null if they keep them, or have none.
    pub copies_until_wall_ms: Option<u64>,
    /// Why the node could not be queried; otherwise empty.
    pub problem: String,
    /// A note from the collection of the files; may be empty.
    pub note: String,
    /// Why the last copy to a coordinator failed; may be empty.
    pub copy_problem: String,
    /// Whether the files were moved to the coordinators before the node's removal.
    pub evacuated: bool,
}

impl From<&v1::JobOutput> for JobOutput {
    fn from(output: &v1::JobOutput) -> Self {
        Self {
            name: output.name.clone(),
            node: output.node.clone(),
            task: output.task,
            attempt: output.attempt,
            size_bytes: output.size_bytes,
            files: output.files,
            is_on_node: output.node_until_wall_ms.is_some(),
            node_until_wall_ms: output.node_until_wall_ms.filter(|wall_ms| *wall_ms < u64::MAX),
            copies: output.copies,
            copies_until_wall_ms: output.copies_until_wall_ms,
            problem: output.problem.clone(),
            note: output.note.clone(),
            copy_problem: output.copy_problem.clone(),
            evacuated: output.evacuated,
        }
    }
}

impl JobOutput {
    /// The outputs of the job's last attempt. Empty for an array, and for a job that declares no
    /// output that the cluster stores.
    pub(crate) fn from_job(
        job: &v1::Job,
        spec_json: &str,
        output_list: &v1::ListOutputsResponse,
    ) -> Vec<Self> {
        let stores_outputs = JobSpec::from_json(spec_json)
            .is_ok_and(|spec| spec.outputs.0.values().any(Output::is_stored));
        if stores_outputs && !job.is_array { convert_all(&output_list.outputs) } else { Vec::new() }
    }
}

/// The files that a job wrote on one node outside of its outputs.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct UndeclaredFiles {
    /// The files' node, size and retention, with the same keys as an output.
    #[serde(flatten)]
    pub output: JobOutput,
    /// The largest files and directories.
    pub largest: Vec<FileSize>,
}

impl From<&v1::JobOutput> for UndeclaredFiles {
    fn from(output: &v1::JobOutput) -> Self {
        Self { output: output.into(), largest: convert_all(&output.largest) }
    }
}

/// A file or directory with its size.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct FileSize {
    /// Its name.
    pub name: String,
    /// Its size.
    pub size_bytes: u64,
}

impl From<&v1::FileEntry> for FileSize {
    fn from(entry: &v1::FileEntry) -> Self {
        Self { name: entry.name.clone(), size_bytes: entry.size_bytes }
    }
}

/// An entry of a directory.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct File {
    /// The name within the directory.
    pub name: String,
    /// `file`, `directory`, `link` or `other`.
    pub kind: &'static str,
    /// The size of a file.
    pub size_bytes: u64,
    /// When it was last modified; 0 if that is unknown.
    pub modified_wall_ms: u64,
    /// Whether a file is executable; null if the node does not report that.
    pub executable: Option<bool>,
    /// The target of a symlink.
    pub link_target: Option<String>,
}

impl From<&v1::FileEntry> for File {
    fn from(entry: &v1::FileEntry) -> Self {
        Self {
            name: entry.name.clone(),
            kind: view::file::kind_name(entry),
            size_bytes: entry.size_bytes,
            modified_wall_ms: entry.modified_wall_ms,
            executable: entry.executable,
            link_target: none_if_empty(&entry.link_target),
        }
    }
}

/// The progress of a batch scoring job.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct BatchProgress {
    /// The number of items, once it is known.
    pub items: Option<u32>,
    /// The number of finished items.
    pub done: u32,
    /// The number of failed items.
    pub failed: u32,
    /// The throughput of all workers.
    pub items_per_second: f64,
    /// The estimated remaining time.
    pub remaining_ms: Option<u64>,
    /// Whether the results were merged.
    pub merged: bool,
}

impl BatchProgress {
    /// The job's progress; `None` unless it is a batch scoring job.
    fn from_response(response: &v1::GetJobResponse) -> Option<Self> {
        let batch = response.batch.filter(|_| response.search.is_none())?;
        Some(Self {
            items: (batch.items > 0).then_some(batch.items),
            done: batch.done,
            failed: batch.failed,
            items_per_second: batch.items_per_second,
            remaining_ms: view::progress::remaining_ms(response),
            merged: batch.merged,
        })
    }
}

/// The per-node resources that an attempt requested, and those that it used.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Utilization {
    /// The number of requested GPUs; unknown once the attempt has finished.
    pub requested_gpus: Option<u64>,
    /// The mean GPU utilization.
    pub gpu_percent: Option<f64>,
    /// The number of requested CPUs.
    pub requested_cpus: Option<f64>,
    /// The mean number of busy CPUs.
    pub cpus: Option<f64>,
    /// The memory limit.
    pub requested_memory_bytes: Option<u64>,
    /// The peak memory use.
    pub memory_bytes: Option<u64>,
}
