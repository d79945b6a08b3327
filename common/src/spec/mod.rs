//! The job spec: the parsed and validated form of a job file.
//!
//! ```text
//! YAML, JSON ──parse──▶ tree of nodes (with lines) ─┐
//! #YARD lines, flags ──────────────────── override ─┴─▶ Draft ──validate──▶ JobSpec
//!                                                                             │
//!                                           Problems, all at once   to_json ◀─┘
//! ```
//!
//! - [`tree`] parses text into syntax nodes, and [`problem`] describes errors. `syntax` explains
//!   YAML syntax errors, `directive` parses `#YARD` lines, and `typography` replaces typographic
//!   characters with ASCII.
//! - `walk` reads typed values from the nodes; [`scalar`], [`time`] and [`text`] define the formats
//!   of single values. `shell_words` splits and quotes arguments, and [`yaml`] quotes strings.
//! - The fields are declared in [`job`] and, by topic, in [`gang`], [`gpus`], [`run`], [`storage`],
//!   [`policy`], [`retry`], [`python`], [`metrics`], [`mod@array`], [`each`], [`search`] and
//!   [`batch`]. `rules` has the checks that involve several fields, and `lints` the warnings about
//!   likely mistakes.
//! - `checks` names the checks that refuse a job which could succeed with a wrong result.
//! - [`parameter`] has the typed values of the parameters of sweeps and searches.
//! - [`arguments`] compares the commands of jobs.
//! - [`producer`] parses inputs that name the output of another job.
//! - A field is declared in one place, with its name, type and default (`declare`). Reading,
//!   writing and the check for unknown keys are all derived from that. So are the commented job
//!   file that `yard schema` prints (`print`) and the JSON Schema for editors (`json_schema`).
//!
//! Invariants: only validation creates a [`JobSpec`]; `from_json(to_json(spec)) == spec`; no input
//! causes a panic; and the size limits of a job file also limit the time to validate it.

mod declare;
mod directive;
mod draft;
mod json;
mod json_schema;
mod lints;
mod nearest;
mod nested;
mod print;
mod reference;
mod roles;
mod rows;
mod rules;
mod shell_words;
mod syntax;
mod table;
mod typography;
mod walk;

pub mod arguments;
pub mod array;
pub mod batch;
#[doc(hidden)]
pub mod checks;
pub mod confidential;
pub mod each;
pub mod gang;
pub mod gpus;
pub mod interpreter;
pub mod job;
pub mod metrics;
pub mod named_data;
pub mod parameter;
pub mod placeholder;
pub mod policy;
pub mod problem;
pub mod producer;
pub mod python;
pub mod retry;
pub mod run;
pub mod scalar;
pub mod search;
pub mod storage;
pub mod task_paths;
pub mod text;
pub mod time;
pub mod tree;
pub mod volume;
pub mod yaml;

pub use draft::Draft;
pub use job::JobFields;
pub use json_schema::json_schema;
pub use lints::wrappers::{ArgumentSink, find_argument_sink};
pub use nearest::closest_match;
pub use print::schema;
pub use problem::Problems;
pub use reference::reference_page;
pub use shell_words::{shell_quote, split_shell_words};

use array::Array;
use each::Each;
use json::Json;
use walk::JsonDetail;

/// A valid job. Only validation creates one; its fields are read through `Deref`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobSpec {
    fields: JobFields,
}

impl std::ops::Deref for JobSpec {
    type Target = JobFields;

    fn deref(&self) -> &JobFields {
        &self.fields
    }
}

impl JobSpec {
    /// Reads a job file. For tests and tools.
    ///
    /// # Errors
    /// All problems, if the file is not a valid job.
    pub fn from_yaml(text: &str) -> Result<JobSpec, Problems> {
        Draft::read(text.as_bytes(), None).validate()
    }

    /// Reads the stored canonical form.
    ///
    /// # Errors
    /// All problems, if the text is not a valid job.
    pub fn from_json(text: &str) -> Result<JobSpec, Problems> {
        Draft::read_stored(text).validate()
    }

    /// Creates a job from `fields`, with the same validation as for a file.
    ///
    /// # Errors
    /// All problems. Their locations refer to the generated JSON, not to a job file.
    pub fn from_fields(fields: &JobFields) -> Result<JobSpec, Problems> {
        JobSpec::from_json(&fields.write_record(JsonDetail::NonDefaultFields).to_string())
    }

    /// The canonical form: compact JSON of the fields that differ from their defaults, in the
    /// order of their declaration. At most [`crate::limits::SPEC_BYTES_MAX`] bytes.
    #[must_use]
    pub fn to_json(&self) -> String {
        self.fields.write_record(JsonDetail::NonDefaultFields).to_string()
    }

    /// Like [`JobSpec::to_json`], but includes `isolation` even if it has its default value, so
    /// that the pool's isolation class does not replace it.
    #[must_use]
    pub fn to_json_with_isolation(&self) -> String {
        let mut json = self.fields.write_record(JsonDetail::NonDefaultFields);
        if let Json::Map(fields) = &mut json {
            fields.retain(|(key, _)| key != "isolation");
            fields.push(("isolation".into(), self.isolation.write_record(JsonDetail::AllFields)));
        }
        json.to_string()
    }

    /// The job's name.
    #[must_use]
    pub fn name(&self) -> &str {
        self.fields.name.as_ref().map_or("", |name| name.as_str())
    }

    /// The number of tasks. `None` if the number depends on the file that `array.each` names, which
    /// only the submitting client can read.
    #[must_use]
    pub fn task_count(&self) -> Option<u32> {
        match (&self.array, &self.sweep) {
            (Some(array), _) => match &array.indices {
                Some(indices) => Some(indices.count()),
                None => array.row_count(),
            },
            (None, Some(sweep)) => Some(sweep.count()),
            (None, None) => {
                let count_without_search =
                    self.batch.as_ref().map_or(1, |batch| batch.workers.get());
                Some(self.search.as_ref().map_or(count_without_search, search::Search::trial_count))
            }
        }
    }

    /// The name and value of each parameter of a task, from the sweep or from `array.each`.
    /// `array_index` is the task's index as users see it, not its position among the job's tasks.
    #[must_use]
    pub fn parameters(&self, array_index: u32) -> Vec<(&str, String)> {
        if let Some(sweep) = self.sweep.as_ref().filter(|sweep| array_index < sweep.count()) {
            let params = sweep.task_params(array_index).into_iter();
            return params.map(|(name, value)| (name.as_str(), value)).collect();
        }
        let each = self.array.as_ref().and_then(|array| array.each.as_ref());
        let row = each.and_then(|each| each.row(array_index));
        let params = row.map_or(&[][..], |row| row.params());
        params.iter().map(|(name, value)| (name.as_str(), value.as_str().to_string())).collect()
    }

    /// The canonical form that agents receive, and from which they read the job's mounts. The rows
    /// of `array.each` are replaced by a dummy value, and the fields that only coordinators use are
    /// omitted: the last release's agent would reject the new ones.
    #[must_use]
    pub fn to_json_for_agents(&self) -> String {
        const COORDINATOR_ONLY_FIELDS: [&str; 13] = [
            "skip_checks",
            "retry_of",
            "name",
            "workspace",
            "experiment",
            "labels",
            "annotations",
            "queue",
            "pool",
            "after",
            "place",
            "preemptible",
            "auto_resume",
        ];
        let mut fields = self.fields.clone();
        if let Some(Array { each: Some(each), .. }) = &mut fields.array {
            *each = Each::dummy_for_agents();
        }
        if let Some(batch) = &mut fields.batch {
            batch.max_failed_items = scalar::Count::SMALLEST;
        }
        if let Some(checkpoint) = &mut fields.checkpoint {
            checkpoint.keep_for = None;
            checkpoint.keep = None;
        }
        fields.outputs.1.clear();
        let mut json = fields.write_record(JsonDetail::NonDefaultFields);
        if let Json::Map(fields) = &mut json {
            fields.retain(|(key, _)| !COORDINATOR_ONLY_FIELDS.contains(&key.as_str()));
        }
        json.to_string()
    }

    /// This job with the nodes and resources of the `any_of` entry at `position`, counted from 1.
    /// The job is unchanged if there is no such entry.
    #[must_use]
    pub fn with_alternative(mut self, position: u8) -> JobSpec {
        let alternative =
            usize::from(position).checked_sub(1).and_then(|index| self.any_of.get(index));
        if let Some(alternative) = alternative.cloned() {
            self.fields.nodes = alternative.nodes;
            self.fields.resources = alternative.resources;
        }
        self
    }

    /// This job with the default shell named explicitly, so that it continues after a command that
    /// fails. Jobs that were accepted before that default changed run in this way.
    #[must_use]
    pub fn with_explicit_shell(mut self) -> JobSpec {
        self.fields
            .shell
            .get_or_insert_with(|| run::DEFAULT_SHELL.map(text::Word::constant).into());
        self
    }

    /// Whether each task has its own parameters.
    #[must_use]
    pub fn has_parameters(&self) -> bool {
        let each = self.array.as_ref().and_then(|array| array.each.as_ref());
        self.sweep.is_some() || self.search.is_some() || each.is_some()
    }
}
