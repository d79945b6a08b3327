//! The parts of a launch spec for the job fields `search` and `batch`.

use super::spec::Argument;
use crate::search::{Objective, SearchPolicy};
use minicbor::{Decode, Encode};
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_common::spec::placeholder::PARAM_PREFIX;
use yard_common::spec::search::Pass;

/// How a node scores a trial of a search.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TrialSpec {
    /// The metric that is the score, and the early-stopping rule.
    #[n(0)]
    pub objective: Objective,
    /// The rank whose metric values are used.
    #[n(1)]
    pub rank: u32,
}

/// The settings of a batch worker, as the job file describes them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct WorkerSpec {
    /// The source of the items: a directory, a glob pattern or a manifest. It may begin with
    /// `${NAME}`, the variable of an input or of the code.
    #[n(0)]
    pub items: String,
    /// The shared directory for the results, or [`Batch::MANAGED_OUTPUT`].
    #[n(1)]
    pub output_dir: String,
    /// The number of items per batch.
    #[n(2)]
    pub batch_size: u32,
    /// How many times a failed item is retried.
    #[n(3)]
    pub retries_per_item: u32,
    /// How long the job's program may take to answer one request of the worker.
    #[n(4)]
    pub timeout_ms: u64,
}

impl WorkerSpec {
    /// The shared directory for the results; `None` if the cluster stores them.
    #[must_use]
    pub fn shared_dir(&self) -> Option<&str> {
        Some(self.output_dir.as_str()).filter(|directory| *directory != Batch::MANAGED_OUTPUT)
    }

    /// Whether the cluster stores the results.
    #[must_use]
    pub fn is_managed(&self) -> bool {
        self.shared_dir().is_none()
    }
}

pub(super) fn trial_spec(spec: &JobSpec) -> Option<Box<TrialSpec>> {
    let objective = SearchPolicy::from(spec.search.as_ref()?).objective;
    Some(Box::new(TrialSpec {
        objective,
        rank: spec.metrics.as_ref().map_or(0, |metrics| metrics.rank.get()),
    }))
}

pub(super) fn worker_spec(batch: &Batch) -> Box<WorkerSpec> {
    let items = match batch.split_items_variable() {
        Some((variable, rest)) => format!("${{{variable}}}{rest}"),
        None => batch.items.to_string(),
    };
    Box::new(WorkerSpec {
        items,
        output_dir: batch.output.to_string(),
        batch_size: batch.size.get(),
        retries_per_item: batch.retries.get(),
        timeout_ms: batch.timeout.ms(),
    })
}

/// The arguments that pass a trial's parameters to its program. No shell parses their values.
pub(super) fn parameter_arguments(spec: &JobSpec) -> Vec<Argument> {
    let Some(search) = &spec.search else { return Vec::new() };
    let flag_prefix = match search.pass {
        Pass::Env => return Vec::new(),
        Pass::Flags => "--",
        Pass::Hydra => "",
    };
    let templates = search.params.iter().map(|param| {
        format!("{flag_prefix}{}=${{{PARAM_PREFIX}{}}}", param.name, param.variable.upper())
    });
    templates.map(|template| Argument::Template(template.into())).collect()
}
