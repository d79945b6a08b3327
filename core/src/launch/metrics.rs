//! The parts of a launch spec for the job fields `metrics` and `tracker`.

use minicbor::{Decode, Encode};
use yard_common::spec::metrics::{self, LogFormat};

/// The logs and files from which a node reads a job's metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MetricSources {
    /// Whether the logs have the format of the Hugging Face Trainer.
    #[n(0)]
    pub has_huggingface_logs: bool,
    /// Regular expressions that extract metrics from log lines.
    #[n(1)]
    pub patterns: Vec<String>,
    /// A JSON or CSV file. The path may contain variables.
    #[n(2)]
    pub jsonl_file: Option<String>,
    /// A directory of TensorBoard event files. The path may contain variables.
    #[n(3)]
    pub tensorboard_dir: Option<String>,
    /// The rank that writes these logs and files.
    #[n(4)]
    pub rank: u32,
}

impl From<&metrics::Metrics> for MetricSources {
    fn from(spec: &metrics::Metrics) -> MetricSources {
        MetricSources {
            has_huggingface_logs: spec.format == Some(LogFormat::HuggingFace),
            patterns: spec.patterns.iter().map(|pattern| pattern.as_str().into()).collect(),
            jsonl_file: spec.file.as_ref().map(|path| path.as_str().into()),
            tensorboard_dir: spec.tensorboard.as_ref().map(|path| path.as_str().into()),
            rank: spec.rank.get(),
        }
    }
}

/// An external experiment tracker. All attempts of a task report to the same run in it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Tracker {
    /// The kind of tracker, as the job file names it: `wandb` or `mlflow`.
    #[n(0)]
    pub name: Box<str>,
    /// An identifier of the cluster, which distinguishes its runs from those of other clusters.
    #[n(1)]
    pub cluster: Box<str>,
}
