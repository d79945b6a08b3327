//! The parts of a launch spec for the job fields `search` and `batch`.

use super::spec::{Argument, LaunchSpec, Variable};
use crate::search::{Objective, SearchPolicy};
use minicbor::{Decode, Encode};
use yard_common::id::JobId;
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_common::spec::parameter::{PARAMS_VARIABLE, params_variable_value};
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
    /// Present if the job continues earlier jobs.
    #[n(5)]
    pub continuation: Option<BatchContinuation>,
}

/// The earlier results that a batch scoring job keeps (docs/adr/experiments.md).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BatchContinuation {
    /// The jobs that have the results, newest first.
    #[n(0)]
    pub earlier_jobs: Vec<JobId>,
    /// Whether the items that failed in those jobs are scored again.
    #[n(1)]
    pub rescores_failed_items: bool,
    /// When the oldest of those jobs was submitted. A file that has changed since is scored again.
    #[n(2)]
    pub oldest_wall_ms: Option<u64>,
    /// Whether any of those jobs had other code. If so, the files in the code are scored again.
    #[n(3)]
    pub has_other_code: Option<bool>,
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
        continuation: (!batch.from.is_empty()).then(|| BatchContinuation {
            earlier_jobs: batch.from.clone(),
            rescores_failed_items: batch.rescore_failed,
            oldest_wall_ms: None,
            has_other_code: None,
        }),
    })
}

/// Adds the typed parameters of a trial to its launch spec: `YARD_PARAMS`, and the arguments that
/// depend on the type of a value. `value_texts` has the trial's value for each parameter, as text.
/// Trials are never chained, so the launch spec serves only this trial.
#[must_use]
pub fn with_trial_parameters(
    mut launch: LaunchSpec,
    spec: &JobSpec,
    value_texts: &[Box<str>],
) -> LaunchSpec {
    let Some(search) = &spec.search else { return launch };
    let mut named_values = Vec::new();
    for (param, text) in search.params.iter().zip(value_texts) {
        let value = param.typed_value(text);
        // The stored text may be spelled differently, for example as a quoted JSON string. The
        // ranks then get the plain value in `YARD_PARAM_<NAME>` instead.
        if value.to_text() != **text {
            let name = format!("{PARAM_PREFIX}{}", param.variable.upper());
            launch.env.push(Variable::new(&name, value.to_text()));
        }
        named_values.push((param.name.clone(), value));
    }
    let json = params_variable_value(&named_values);
    launch.env.extend(json.map(|json| Variable::new(PARAMS_VARIABLE, json)));
    let templates = parameter_arguments(spec);
    let arguments = &mut launch.program.arguments;
    // The arguments of the job's program end with one template per parameter. The templates are
    // missing if this node runs a launcher's program instead of the job's.
    if arguments.ends_with(&templates) {
        arguments.truncate(arguments.len() - templates.len());
        for ((param, (name, value)), template) in
            search.params.iter().zip(&named_values).zip(templates)
        {
            // A template passes the stored text unchanged. That is enough unless the parameter
            // stores explicit types, or the arguments depend on the type, as for argparse.
            let has_explicit_types = !param.typed_values.is_empty();
            if has_explicit_types || search.pass == Pass::Argparse {
                let words = value.to_arguments(name, search.pass);
                arguments.extend(words.into_iter().map(|word| Argument::Text(word.into())));
            } else {
                arguments.push(template);
            }
        }
    }
    launch
}

/// A template argument for each parameter of a trial, such as `--lr=${YARD_PARAM_LR}`. No shell
/// parses the values.
pub(super) fn parameter_arguments(spec: &JobSpec) -> Vec<Argument> {
    let Some(search) = &spec.search else { return Vec::new() };
    let flag_prefix = match search.pass {
        Pass::Env => return Vec::new(),
        Pass::Flags | Pass::Argparse => "--",
        Pass::Hydra => "",
    };
    let templates = search.params.iter().map(|param| {
        format!("{flag_prefix}{}=${{{PARAM_PREFIX}{}}}", param.name, param.variable.upper())
    });
    templates.map(|template| Argument::Template(template.into())).collect()
}
