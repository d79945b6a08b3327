//! How long the cluster stores the outputs and managed checkpoints of a finished job.

use super::TaskShape;
use crate::command::capability;
use minicbor::{Decode, Encode};
use yard_common::spec::JobSpec;

/// The expiries of a job's stored files, in milliseconds after the job has finished.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Retention {
    /// The longest `keep` of an output; 0 if no output has that field.
    #[n(0)]
    pub outputs_ms: u64,
    /// Whether the cluster stores an output that has no `keep`.
    #[n(1)]
    pub has_output_without_keep: bool,
    /// `checkpoint.keep_for`.
    #[n(2)]
    pub checkpoints_ms: Option<u64>,
    /// The queue's default at submission, for files without an expiry of their own.
    #[n(3)]
    pub default_ms: Option<u64>,
}

impl Retention {
    /// Compiles a job's expiries; `None` if the job saves no results.
    pub(crate) fn of(spec: &JobSpec, shape: &TaskShape) -> Option<Box<Retention>> {
        let mut capabilities = shape.selector.required_capabilities.iter().flatten();
        let stored_outputs = spec.outputs.0.iter().filter(|(_, output)| output.is_stored());
        let mut keep_ms = stored_outputs.map(|(id, _)| spec.outputs.keep(id).map(|keep| keep.ms()));
        let retention = Retention {
            outputs_ms: keep_ms.clone().flatten().max().unwrap_or(0),
            has_output_without_keep: keep_ms.any(|keep_ms| keep_ms.is_none()),
            checkpoints_ms: spec.checkpoint.as_ref().and_then(|it| it.keep_for).map(|it| it.ms()),
            default_ms: None,
        };
        capabilities.any(|name| **name == *capability::SAVE).then(|| Box::new(retention))
    }

    /// For a job that was compiled without expiries. Searches the canonical text of its spec
    /// instead of parsing it, so that every program version gets the same result. A later field
    /// that looks like a stored output gives a false positive.
    pub(crate) fn from_spec_text(spec: &str) -> Retention {
        let outputs = spec.split_once("\"outputs\":{").map_or("", |(_, outputs)| outputs);
        let mut paths = outputs.split("\":{\"path\":\"").skip(1);
        let has_stored_output =
            outputs.contains("\":{}") || paths.any(|path| !path.starts_with('/'));
        Retention { has_output_without_keep: has_stored_output, ..Retention::default() }
    }

    /// How long the last output is stored; 0 if none is, and `u64::MAX` without an expiry.
    pub(crate) fn outputs_keep_ms(&self) -> u64 {
        let default_ms = self.default_ms.unwrap_or(u64::MAX);
        self.outputs_ms.max(if self.has_output_without_keep { default_ms } else { 0 })
    }

    /// How long managed checkpoints are stored; `u64::MAX` without an expiry.
    pub(crate) fn checkpoints_keep_ms(&self) -> u64 {
        self.checkpoints_ms.or(self.default_ms).unwrap_or(u64::MAX)
    }
}
