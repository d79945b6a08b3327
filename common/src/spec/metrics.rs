//! The `metrics` and `tracker` fields: the sources and the destination of a job's training metrics.
//!
//! The types are declared with the macros of `declare.rs`. The option `reads "format"` makes
//! `metrics: X` short for `metrics: {format: X}`.

use super::declare::{keyword_enum, record};
use super::json::Json;
use super::problem::Issue;
use super::scalar::Count;
use super::text::Word;
use super::tree::{Node, Value};
use super::walk::{JsonDetail, Scalar, SpecValue, Walk, expand_short_form};
use crate::ErrorCode;
use regex_lite::RegexBuilder;

/// The maximum size of a compiled pattern. This limits the time to validate a job, and to match a
/// line.
const COMPILED_PATTERN_BYTES_MAX: usize = 32 * 1024;

record! {
    /// Sources of metrics, for programs that do not report any themselves.
    pub struct Metrics reads "format" {
        /// Log format of a known framework.
        format: Option<LogFormat> = None,
        /// Regular expressions for log lines. Each named group captures a metric, except for the
        /// groups `step` and `total_steps`.
        patterns: Vec<LogPattern> = Vec::new(),
        /// JSON, JSON Lines or CSV file that the job writes. The path starts at the working
        /// directory, and may contain the job's variables.
        file: Option<Word> = None,
        /// Directory of TensorBoard event files. The path follows the same rules as `file`.
        tensorboard: Option<Word> = None,
        /// Rank whose logs are read, and on whose node the files are.
        rank: Count<0, { u32::MAX }> = Count::SMALLEST,
    }
}

keyword_enum! {
    /// A log format that needs no pattern.
    pub enum LogFormat ("a log format") {
        /// The Hugging Face Trainer.
        HuggingFace = "huggingface",
    }
}

keyword_enum! {
    /// An external experiment tracker.
    pub enum Tracker ("an experiment tracker") {
        /// Weights & Biases.
        Wandb = "wandb",
        /// MLflow.
        Mlflow = "mlflow",
    }
}

/// A valid regular expression with at least one named group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogPattern(String);

impl LogPattern {
    /// The expression.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Scalar for LogPattern {
    const EXPECTED: &'static str = "a regular expression";

    fn parse(text: &str) -> Result<LogPattern, Issue> {
        let message = match RegexBuilder::new(text).size_limit(COMPILED_PATTERN_BYTES_MAX).build() {
            Ok(regex) if regex.capture_names().flatten().next().is_some() => {
                return Ok(LogPattern(text.into()));
            }
            Ok(_) => "the pattern has no named group".into(),
            Err(error) => format!("invalid regular expression: {error}"),
        };
        let fix = r"name each value, as in 'step (?P<step>\d+): loss (?P<loss>[-+.\w]+)'";
        Err(Issue::new(ErrorCode::UnknownValue, message, fix))
    }

    fn to_json(&self) -> Json {
        Json::Text(self.0.clone())
    }
}
