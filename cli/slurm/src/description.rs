//! The Slurm-specific facts about a job. They are stored as JSON in an annotation of the job, so
//! fields may be added, but never renamed or removed.

use crate::submission::Submission;
use crate::syntax::file_pattern::PatternValues;
use crate::syntax::job_id::raw_id;
use serde::{Deserialize, Serialize};
use std::path::Path;
use yard_proto::v1;
use yard_steps::protocol::Variables;

/// The key of the annotation.
pub(crate) const ANNOTATION: &str = yard_common::spec::policy::SLURM_ANNOTATION;

/// The facts about a job that Slurm's commands show, and that Trainyard has no field for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Description {
    /// The job's name in Slurm. Unlike the name of a Trainyard job, it can be any text.
    pub(crate) name: String,
    pub(crate) comment: Option<String>,
    /// `None` for a job of `yard submit`, or of an earlier version.
    pub(crate) submission: Option<Submission>,
    /// The Unix login of the submitter.
    pub(crate) user: String,
    /// Whether the job runs a script. Otherwise, it holds resources for `salloc` or `srun`.
    pub(crate) is_batch: bool,
    pub(crate) command: Option<String>,
    pub(crate) directory: String,
    pub(crate) stdout_pattern: Option<String>,
    pub(crate) stderr_pattern: Option<String>,
    /// One item for each job that it depends on, such as `afterok:7`.
    pub(crate) dependencies: Vec<String>,
    pub(crate) may_requeue: bool,
    /// The highest index of an array.
    pub(crate) last_index: Option<u32>,
    /// The requested number of Slurm tasks (`--ntasks`). These are ranks, not tasks of an array.
    pub(crate) task_count: Option<u32>,
    /// The CPUs of one Slurm task. They determine the number of tasks if `task_count` is `None`.
    pub(crate) cpus_per_task: u32,
    /// The `SLURM_*` variables whose values are known at submission.
    pub(crate) variables: Variables,
}

impl Description {
    /// A job's stored description. If no Slurm command has submitted the job, derives a description
    /// from its name and owner.
    pub(crate) fn of(job: &v1::Job) -> Description {
        let annotation = job.annotations.iter().find(|annotation| annotation.key == ANNOTATION);
        let stored = annotation.and_then(|annotation| serde_json::from_str(&annotation.value).ok());
        stored.unwrap_or_else(|| Description {
            name: job.name.clone(),
            user: job.owner.clone(),
            may_requeue: true,
            cpus_per_task: 1,
            ..Description::default()
        })
    }

    /// The job's partition as its submitter spelled it.
    pub(crate) fn partition(&self, job: &v1::Job) -> String {
        self.spelling("SLURM_JOB_PARTITION", &job.queue)
    }

    /// The account of a job in `workspace`, as its submitter spelled it.
    pub(crate) fn account(&self, workspace: &str) -> String {
        self.spelling("SLURM_JOB_ACCOUNT", workspace)
    }

    /// `name` itself if the variable names something else, because the job was moved.
    fn spelling(&self, variable: &str, name: &str) -> String {
        let spelling = self.variables.get(variable).filter(|text| queue_or_workspace(text) == name);
        spelling.map_or(name, String::as_str).into()
    }

    /// The value of `SLURM_JOB_ID` for the job, or for one of its tasks.
    pub(crate) fn raw_id(&self, job_id: u64, index: Option<u32>) -> u64 {
        index.map_or(job_id, |index| raw_id(job_id, index, self.last_index.unwrap_or(u32::MAX)))
    }

    /// Warnings about a missing working directory, and about stdout and stderr files that are
    /// deleted with the job.
    pub(crate) fn path_warnings(&self, is_directory: impl Fn(&str) -> bool) -> Vec<String> {
        let mut warnings = Vec::new();
        if !is_directory(&self.directory) {
            warnings.push(format!(
                "{} is no directory here; the job fails unless its nodes have it",
                self.directory
            ));
        }
        let is_temporary = |path: &str| {
            ["/tmp", "/var/tmp"].iter().any(|temporary| Path::new(path).starts_with(temporary))
        };
        // `/tmp` and `/var/tmp` are private to a job, unless its working directory is in one of
        // them.
        let patterns = self.stdout_pattern.iter().chain(&self.stderr_pattern);
        for pattern in
            patterns.filter(|pattern| is_temporary(pattern) && !is_temporary(&self.directory))
        {
            warnings.push(format!(
                "{pattern} is deleted with the job's private /tmp; `yard logs` has a copy"
            ));
        }
        warnings
    }

    /// The values of the placeholders, such as `%j`, in the file names of the batch script's stdout
    /// and stderr.
    pub(crate) fn pattern_values<'a>(
        &'a self,
        job_id: u64,
        array_index: Option<u32>,
        node_name: &'a str,
    ) -> PatternValues<'a> {
        PatternValues {
            raw_job_id: self.raw_id(job_id, array_index),
            array_job_id: job_id,
            array_index,
            job_name: &self.name,
            user: &self.user,
            node_name,
            ..PatternValues::default()
        }
    }
}

/// The name of the Trainyard job for a Slurm job's name.
pub(crate) fn native_name(name: &str) -> String {
    if yard_common::name::is_name(name) {
        return name.into();
    }
    yard_common::spec::text::Name::sanitized(name)
        .map_or_else(|| "job".into(), |name| name.to_string())
}

/// The name of the queue or workspace for a partition or account: `lab_gpu` for `Lab_GPU`, and
/// `abc-h100` for `abc@h100`.
pub(crate) fn queue_or_workspace(name: &str) -> String {
    let to_valid = |c: char| if c.is_alphanumeric() || c == '_' { c } else { '-' };
    let simple: String = name.to_lowercase().chars().map(to_valid).collect();
    if yard_common::name::is_name(&simple) {
        return simple;
    }
    yard_common::spec::text::Name::sanitized(name).map_or(simple, |name| name.to_string())
}
