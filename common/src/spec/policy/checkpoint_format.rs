//! `checkpoint.format`: how a node recognizes the checkpoints of a program that does not report
//! them.

use crate::ErrorCode;
use crate::limits::CHECKPOINT_URI_BYTES_MAX;
use crate::spec::json::Json;
use crate::spec::problem::Issue;
use crate::spec::walk::Scalar;
use std::fmt;
use std::str::FromStr;

/// The layout of the checkpoints in a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckpointFormat {
    /// The `checkpoint-N` directories of the Hugging Face Trainer.
    HuggingFace,
    /// The `*.ckpt` files of Lightning.
    Lightning,
    /// Files or directories with the step in their name.
    Pattern(StepPattern),
}

/// A pattern for checkpoint names, such as `step-*.pt` or `step-*/DONE`. The `*` stands for the
/// training step, and the optional part after the `/` names a marker file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepPattern {
    /// The text before the `*`.
    prefix: String,
    /// The text after the `*`, up to the `/`.
    suffix: String,
    marker: Option<String>,
}

impl StepPattern {
    /// The step of the checkpoint with this file name, if the name matches.
    #[must_use]
    pub fn step_of(&self, name: &str) -> Option<u64> {
        let digits = name.strip_prefix(&self.prefix)?.strip_suffix(&self.suffix)?;
        digits.parse().ok().filter(|_| digits.bytes().all(|byte| byte.is_ascii_digit()))
    }

    /// The marker file, which the program writes last in a checkpoint directory to show that the
    /// checkpoint is complete.
    #[must_use]
    pub fn marker(&self) -> Option<&str> {
        self.marker.as_deref()
    }

    fn parse(text: &str) -> Option<StepPattern> {
        let (name, marker) = match text.split_once('/') {
            Some((name, marker)) => (name, Some(marker)),
            None => (text, None),
        };
        let (prefix, suffix) = name.split_once('*')?;
        let is_valid = text.len() <= CHECKPOINT_URI_BYTES_MAX
            && text.matches(['*', '?', '[']).count() == 1
            && !text.contains(char::is_control)
            && text.split('/').all(|part| !["", ".", ".."].contains(&part));
        let marker = marker.map(str::to_string);
        is_valid.then(|| StepPattern { prefix: prefix.into(), suffix: suffix.into(), marker })
    }
}

impl FromStr for CheckpointFormat {
    /// The error message.
    type Err = String;

    fn from_str(text: &str) -> Result<CheckpointFormat, String> {
        Scalar::parse(text).map_err(|issue: Issue| issue.message)
    }
}

impl fmt::Display for CheckpointFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CheckpointFormat::HuggingFace => f.write_str("huggingface"),
            CheckpointFormat::Lightning => f.write_str("lightning"),
            CheckpointFormat::Pattern(StepPattern { prefix, suffix, marker }) => {
                write!(f, "{prefix}*{suffix}")?;
                marker.iter().try_for_each(|marker| write!(f, "/{marker}"))
            }
        }
    }
}

impl Scalar for CheckpointFormat {
    const EXPECTED: &'static str = "huggingface, lightning, or a pattern such as step-*/DONE";

    fn parse(text: &str) -> Result<CheckpointFormat, Issue> {
        match text {
            "huggingface" => Ok(CheckpointFormat::HuggingFace),
            "lightning" => Ok(CheckpointFormat::Lightning),
            _ => StepPattern::parse(text).map(CheckpointFormat::Pattern).ok_or_else(|| {
                let fix = "write huggingface, lightning, or a file or directory name with one * \
                           for the step, such as step-*.pt or step-*/DONE";
                Issue::new(ErrorCode::UnknownValue, "unknown checkpoint format", fix)
            }),
        }
    }

    fn to_json(&self) -> Json {
        Json::Text(self.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_has_exactly_one_star_and_cannot_escape_the_directory() {
        for valid in ["huggingface", "lightning", "step-*.pt", "*", "s*/a/DONE"] {
            assert_eq!(valid.parse::<CheckpointFormat>().unwrap().to_string(), valid);
        }
        for invalid in ["", "hf", "a*b*", "a/*", "/a*", "a*/", "a*/../b", "a*/*.pt", "a?*", "a*\n"]
        {
            assert!(invalid.parse::<CheckpointFormat>().is_err(), "{invalid:?}");
        }
        let pattern = StepPattern::parse("step-*.pt").unwrap();
        assert_eq!(pattern.step_of("step-007.pt"), Some(7));
        for non_matching_name in ["step-.pt", "step-+7.pt", "step-7.pt.tmp", "step-best.pt"] {
            assert_eq!(pattern.step_of(non_matching_name), None, "{non_matching_name}");
        }
    }
}
