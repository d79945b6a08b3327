//! Producers: jobs whose output is an input of another job, such as `train` in `inputs: {model:
//! "train:model"}`.

use super::json::Json;
use super::problem::Issue;
use super::storage::Input;
use super::text::Ident;
use super::walk::{MapView, Scalar, Walk};
use crate::ErrorCode;
use crate::checkpoint_name::CheckpointName;
use crate::id::JobId;
use crate::name::is_name;
use std::fmt;

/// The suffix that selects the best trial of a search: `tune:best`.
const BEST_SUFFIX: &str = ":best";

/// A job, or one task of it, as the command line names it: `812`, `train`, `last`, `sweep[3]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Producer {
    /// The job that produces the output.
    pub job: ProducerJob,
    /// The index of one task, or `None` for all tasks.
    pub task: Option<u32>,
    /// Whether the producer is the best trial of a search, which is known only once the search has
    /// finished.
    pub is_best: bool,
}

/// A reference to a job. At submission, the coordinator resolves every reference to an id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProducerJob {
    /// By id.
    Id(JobId),
    /// The submitter's Nth most recent job, counted from 1: `last` is 1, and `@2` is 2.
    Recent(u32),
    /// The newest job with this name.
    Name(String),
}

impl Producer {
    fn parse_reference(text: &str) -> Option<Producer> {
        let is_number =
            |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let parse_number = |text: &str| text.parse::<u32>().ok().filter(|_| is_number(text));
        let (text, is_best) = strip_best(text);
        // A reference to the best trial cannot also have a task index.
        let (job, task) = match text.split_once('[').filter(|_| !is_best) {
            Some((job, rest)) => (job, Some(parse_number(rest.strip_suffix(']')?)?)),
            None => (text, None),
        };
        let job = match job.strip_prefix('@') {
            Some(recency) => {
                ProducerJob::Recent(parse_number(recency).filter(|recency| *recency > 0)?)
            }
            None if job == "last" => ProducerJob::Recent(1),
            None if is_number(job) => ProducerJob::Id(JobId(job.parse().ok()?)),
            None => ProducerJob::Name(is_name(job).then(|| job.to_string())?),
        };
        Some(Producer { job, task, is_best })
    }

    /// The id of the job, once the coordinator has resolved it.
    #[must_use]
    pub fn id(&self) -> Option<JobId> {
        match self.job {
            ProducerJob::Id(id) => Some(id),
            ProducerJob::Recent(_) | ProducerJob::Name(_) => None,
        }
    }
}

impl fmt::Display for Producer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.job {
            ProducerJob::Id(id) => write!(f, "{id}")?,
            ProducerJob::Recent(1) => f.write_str("last")?,
            ProducerJob::Recent(recency) => write!(f, "@{recency}")?,
            ProducerJob::Name(name) => f.write_str(name)?,
        }
        if self.is_best {
            return f.write_str(BEST_SUFFIX);
        }
        self.task.map_or(Ok(()), |task| write!(f, "[{task}]"))
    }
}

impl Scalar for Producer {
    const EXPECTED: &'static str = "a job such as 812, train or sweep[3]";

    fn parse(text: &str) -> Result<Producer, Issue> {
        let fix = "write a job id, a job name or last, with [INDEX] for one task";
        Producer::parse_reference(text)
            .ok_or_else(|| Issue::new(ErrorCode::BadName, "this is not a job id or name", fix))
    }

    fn to_json(&self) -> Json {
        Json::Text(self.to_string())
    }
}

impl Input {
    /// The producer, and the path within its outputs, if this input comes from another job. They
    /// are taken from the `job` field or from the short form `JOB:OUTPUT/PATH`. A text that looks
    /// like the short form may also be a file name; the coordinator decides which it is at
    /// submission.
    #[must_use]
    pub fn producer(&self) -> Option<(Producer, &str)> {
        let path = self.path_text();
        let (producer, path) = match &self.job {
            Some(producer) => (producer.clone(), path),
            None => split_job_and_path(path)
                .and_then(|(job, path)| Some((Producer::parse_reference(job)?, path)))?,
        };
        let (output_name, _) = split_output_and_path(path);
        let is_valid_output_name =
            Ident::parse(output_name).is_ok() || CheckpointName::parse(output_name).is_some();
        is_valid_output_name.then_some((producer, path))
    }
}

/// Removes the suffix `:best` or `[best]` from a reference such as `tune:best`. Returns the rest,
/// and whether there was such a suffix.
#[must_use]
pub fn strip_best(text: &str) -> (&str, bool) {
    match text.strip_suffix(BEST_SUFFIX).or(text.strip_suffix("[best]")) {
        Some(job) => (job, true),
        None => (text, false),
    }
}

/// Splits `train:model` or `tune:best:model` at the colon before the path.
#[must_use]
pub fn split_job_and_path(text: &str) -> Option<(&str, &str)> {
    let (job, path) = text.split_once(':')?;
    match path.strip_prefix("best:") {
        Some(path) => Some((&text[..job.len() + BEST_SUFFIX.len()], path)),
        None => Some((job, path)),
    }
}

/// Splits `model/best.pt` into the name of an output and the path below it.
#[must_use]
pub fn split_output_and_path(path: &str) -> (&str, &str) {
    path.split_once('/').unwrap_or((path, ""))
}

/// Checks that an input has one source, and that the `path` of an input with a `job` starts with an
/// output name. `input_node` is the input's entry in the job file.
pub(super) fn check_input(input: &Input, input_node: &MapView<'_>, walk: &mut Walk) {
    let is_set = |key| input_node.get(key).is_some_and(|node| !node.is_null());
    let issue = if input.data.is_some() && (is_set("path") || input.job.is_some() || input.cache) {
        let message = "data cannot be combined with path, job or cache";
        Issue::new(ErrorCode::Conflict, message, "keep only data; for a part, write NAME/PATH")
    } else if !is_set("path") && !is_set("data") {
        Issue::new(ErrorCode::FieldMissing, "the input has no source", "add path or data")
    } else if input.job.is_some() && input.path.is_some() && input.producer().is_none() {
        let message = "with job, the path starts with the name of an output of that job";
        Issue::new(ErrorCode::BadPath, message, "write path: model, or model/best.pt")
    } else {
        return;
    };
    walk.report(input_node.location, input.path_text().into(), issue);
}

#[cfg(test)]
mod tests {
    use crate::spec::JobSpec;

    /// Parses `input` as a job's input, and formats its producer and path.
    fn producer_and_path(input: &str) -> Option<String> {
        let spec = JobSpec::from_yaml(&format!("command: x\ninputs: {{m: {input}}}")).ok()?;
        assert_eq!(JobSpec::from_json(&spec.to_json()).ok().as_ref(), Some(&spec));
        let (producer, path) = spec.inputs.values().next()?.producer()?;
        Some(format!("{producer} {path}"))
    }

    #[test]
    fn input_is_split_into_producer_and_output_path() {
        for (input, expected) in [
            ("'train:model'", "train model"),
            ("'812[3]:run/best.pt'", "812[3] run/best.pt"),
            ("'train:checkpoint@40/a'", "train checkpoint@40/a"),
            ("'@1:model'", "last model"),
            ("{job: 812, path: model}", "812 model"),
        ] {
            assert_eq!(producer_and_path(input).as_deref(), Some(expected), "{input}");
        }
        for input in
            ["/data/a:b", "'s3://bucket/a'", "'8[1-2]:run'", "'train:'", "{job: 8, path: /model}"]
        {
            assert_eq!(producer_and_path(input), None, "{input}");
        }
    }
}
