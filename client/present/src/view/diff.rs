//! Compares jobs or tasks, for `yard diff` and the portal.

use super::{job, search};
use crate::json::{self, to_value};
use crate::output::{Listing, Row, column, user_column};
use crate::text::{self, NONE, sanitize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use yard_common::spec::JobSpec;
use yard_proto::v1;

/// The maximum length of a value in the table. A longer value is shown as a patch.
const CELL_CHARS_MAX: usize = 50;
/// The number of sections into which the fields are grouped; see [`field_sections`].
const SECTION_COUNT: usize = 6;
const PARAMETER_PREFIX: &str = "parameters.";

/// One side of a comparison: a job, or one of its tasks.
#[derive(Clone, Debug, Default)]
pub struct ComparisonSide {
    /// The column title, such as `812` or `812[3]`.
    pub label: String,
    /// The job with its spec and code.
    pub details: v1::GetJobResponse,
    /// The task, if one is selected.
    pub task: Option<v1::TaskRun>,
    /// The job's or task's metrics, each with its latest value.
    pub values: Vec<v1::MetricValue>,
    /// The installed Python packages, as `name-version`.
    pub packages: Vec<String>,
}

/// One difference in a comparison of exactly two sides: a field, or a file of the uploaded code.
#[derive(Clone, Debug)]
pub struct Difference {
    /// Such as `spec.env.LR`, `code/train.py` or `metrics.loss`.
    pub field: String,
    /// The value on each side; `None` if the field is not set there.
    pub values: [Option<String>; 2],
    /// For long texts, a unified diff.
    pub patch: Option<String>,
}

impl Difference {
    /// The difference in a file of the uploaded code. `texts` is `None` if the file is binary or
    /// large on either side.
    #[must_use]
    pub fn of_file(path: &str, sizes: [Option<u64>; 2], texts: Option<[String; 2]>) -> Difference {
        let field = format!("code/{path}");
        Difference {
            patch: texts.map(|texts| unified_diff(&field, &texts)),
            values: sizes.map(|size_bytes| size_bytes.map(text::bytes)),
            field,
        }
    }
}

/// A field that differs in a comparison of any number of sides.
#[derive(Clone, Debug)]
pub struct DifferingField {
    /// Such as `spec.env.LR` or `parameters.lr`.
    pub name: String,
    /// The value on each side; `None` if the field is not set there.
    pub values: Vec<Option<String>>,
}

impl DifferingField {
    /// Whether the field is a parameter of a task of an array or a search.
    #[must_use]
    pub fn is_parameter(&self) -> bool {
        self.name.starts_with(PARAMETER_PREFIX)
    }

    /// A unified diff, if there are two sides and a value is long.
    #[must_use]
    pub fn patch(&self) -> Option<String> {
        let [left, right] = &self.values[..] else { return None };
        let texts = [patch_input(left.as_ref()), patch_input(right.as_ref())];
        let needs_patch = self.values.iter().flatten().any(|value| is_too_long_for_cell(value));
        needs_patch.then(|| unified_diff(&self.name, &texts))
    }
}

/// Compares the two sides, except for the files of their code. The caller compares those, with
/// [`Difference::of_file`].
#[must_use]
pub fn compare(sides: &[ComparisonSide; 2]) -> Vec<Difference> {
    let to_difference = |field: DifferingField| Difference {
        patch: field.patch(),
        values: [field.values[0].clone(), field.values[1].clone()],
        field: field.name,
    };
    differing_fields(sides).into_iter().map(to_difference).collect()
}

/// Compares any number of sides, except for the files of their code.
#[must_use]
pub fn differing_fields(sides: &[ComparisonSide]) -> Vec<DifferingField> {
    let sections_by_side: Vec<_> = sides.iter().map(field_sections).collect();
    let mut fields = Vec::new();
    for section_index in 0..SECTION_COUNT {
        let sections = || sections_by_side.iter().map(|sections| &sections[section_index]);
        for name in sections().flat_map(FieldValues::keys).collect::<BTreeSet<_>>() {
            let values: Vec<_> = sections().map(|section| section.get(name).cloned()).collect();
            if values.iter().any(|value| *value != values[0]) {
                fields.push(DifferingField { name: name.clone(), values });
            }
        }
    }
    fields
}

/// A value with exactly one trailing newline, as a line diff expects; empty if it is not set.
fn patch_input(value: Option<&String>) -> String {
    value.map_or(String::new(), |text| format!("{}\n", text.trim_end()))
}

/// Formatted values, by field path.
type FieldValues = BTreeMap<String, String>;

/// The fields of one side, in display order: spec, parameters, code and image, packages, result,
/// and metrics.
fn field_sections(side: &ComparisonSide) -> [FieldValues; SECTION_COUNT] {
    let job = side.details.job.clone().unwrap_or_default();
    let mut spec_value = serde_json::from_str(&side.details.spec).unwrap_or_default();
    job::hide_confidential(&mut spec_value);
    let mut spec_fields = FieldValues::new();
    flatten("spec", &spec_value, &mut spec_fields);

    let mut parameter_fields = FieldValues::new();
    if let Some(task_range) = side.task.as_ref().and_then(|task| task.tasks)
        && let Ok(spec) = JobSpec::from_json(&side.details.spec)
    {
        parameter_fields.extend(
            super::results::parameters(&side.details, Some(&spec), task_range.first)
                .into_iter()
                .map(|(name, value)| (format!("{PARAMETER_PREFIX}{name}"), value)),
        );
    }

    let mut code_and_image_fields = FieldValues::new();
    if let Some(code) = &side.details.code {
        code_and_image_fields.insert("code".into(), job::describe_code(code));
    }
    if let Some(image) = job.image_digests.last() {
        code_and_image_fields.insert("image".into(), image.digest.clone());
    }

    let package_fields: FieldValues = side
        .packages
        .iter()
        .filter_map(|package| package.split_once('-'))
        .map(|(name, version)| (format!("packages.{name}"), version.into()))
        .collect();

    let latest_metrics = &side.values;
    let metric_fields: FieldValues = latest_metrics
        .iter()
        .map(|metric| (format!("metrics.{}", metric.name), format!("{:?}", metric.value)))
        .collect();

    [
        spec_fields,
        parameter_fields,
        code_and_image_fields,
        package_fields,
        result_fields(side, &job),
        metric_fields,
    ]
}

/// The state, the exit cause and the attempt. A trial has the state that its leaderboard shows.
fn result_fields(side: &ComparisonSide, job: &v1::Job) -> FieldValues {
    let (state, cause, attempt) = match &side.task {
        Some(task) => {
            let trial =
                task.tasks.and_then(|tasks| search::trial_of_task(&side.details, tasks.first));
            let state = trial.map_or_else(|| text::task_state(task.state), search::state_name);
            // A search stops a trial by canceling its task.
            let is_stopped = trial.is_some_and(|trial| trial.state() == v1::TrialState::Stopped);
            (state, task.cause.filter(|_| !is_stopped), task.attempt)
        }
        None => (text::job_state(job.state), job.cause, job.attempt),
    };
    let values = [
        ("state", Some(state)),
        ("cause", cause.as_ref().map(text::cause)),
        ("attempt", Some(attempt.to_string())),
    ];
    values
        .into_iter()
        .filter_map(|(name, value)| Some((format!("result.{name}"), value?)))
        .collect()
}

/// Adds each leaf of a JSON value to `fields`, under its dotted path. An array is one leaf.
fn flatten(path: &str, value: &Value, fields: &mut FieldValues) {
    match value {
        Value::Object(children) => {
            for (key, child) in children {
                flatten(&format!("{path}.{key}"), child, fields);
            }
        }
        _ => {
            let text = value.as_str().map_or_else(|| value.to_string(), String::from);
            fields.insert(path.into(), text);
        }
    }
}

fn is_too_long_for_cell(value: &str) -> bool {
    value.chars().count() > CELL_CHARS_MAX || value.contains('\n')
}

fn unified_diff(name: &str, [left_text, right_text]: &[String; 2]) -> String {
    let diff = similar::TextDiff::configure()
        .timeout(Duration::from_secs(1))
        .diff_lines(left_text, right_text);
    diff.unified_diff().header(&format!("a/{name}"), &format!("b/{name}")).to_string()
}

/// The listing of differences. A table omits long values, which [`render_patches`] prints instead.
#[must_use]
pub fn listing(sides: &[ComparisonSide; 2], differences: &[Difference], is_table: bool) -> Listing {
    let to_cell = |value: &Option<String>| match value {
        Some(value) if is_table && is_too_long_for_cell(value) => "(see below)".into(),
        // In CSV, a leading apostrophe keeps a spreadsheet from evaluating the value as a formula.
        Some(value)
            if !is_table
                && value.starts_with(['=', '+', '-', '@'])
                && value.parse::<f64>().is_err() =>
        {
            format!("'{value}")
        }
        Some(value) => value.clone(),
        None => if is_table { NONE } else { "" }.into(),
    };
    let to_row =
        |Difference { field, values: [left_value, right_value], patch }: &Difference| Row {
            cells: vec![field.clone(), to_cell(left_value), to_cell(right_value)],
            value: to_value(json::Difference {
                field: field.clone(),
                a: left_value.clone(),
                b: right_value.clone(),
                patch: patch.clone(),
            }),
            name: sanitize(field),
            tones: Vec::new(),
        };
    let [left, right] = sides;
    let columns = vec![column("FIELD"), user_column(&left.label), user_column(&right.label)];
    Listing { kind: "Difference", columns, rows: differences.iter().map(to_row).collect() }
}

/// Renders the patches of all differences, each after an empty line.
#[must_use]
pub fn render_patches(differences: &[Difference]) -> String {
    differences
        .iter()
        .filter_map(|difference| Some(format!("\n{}", sanitize(difference.patch.as_ref()?))))
        .collect()
}
