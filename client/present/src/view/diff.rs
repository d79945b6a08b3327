//! What differs between two jobs.

use super::job;
use crate::json::{self, to_value};
use crate::output::{Listing, Row, column};
use crate::text::{self, NONE, harmless};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use yard_common::spec::JobSpec;
use yard_proto::v1;

/// Characters of a value in the table. A longer value is shown as a patch.
const CELL_CHARS_MAX: usize = 50;

/// A job, or one task of it.
#[derive(Clone, Debug, Default)]
pub struct Side {
    /// Such as `812` or `812[3]`.
    pub label: String,
    /// The job.
    pub details: v1::GetJobResponse,
    /// The task, if one is selected.
    pub task: Option<v1::TaskRun>,
    /// Its last values.
    pub values: Vec<v1::MetricValue>,
    /// The installed Python packages, as `name-version`.
    pub packages: Vec<String>,
}

/// One thing that differs.
#[derive(Clone, Debug)]
pub struct Difference {
    /// Such as `spec.env.LR`, `code/train.py` or `metrics.loss`.
    pub field: String,
    /// On each side; none: it is not set.
    pub values: [Option<String>; 2],
    /// For long texts, a unified diff.
    pub patch: Option<String>,
}

impl Difference {
    /// A file of the code. `texts`: none if it is binary or large on either side.
    #[must_use]
    pub fn of_file(path: &str, sizes: [Option<u64>; 2], texts: Option<[String; 2]>) -> Difference {
        let field = format!("code/{path}");
        Difference {
            patch: texts.map(|it| patch(&field, &it)),
            values: sizes.map(|it| it.map(text::bytes)),
            field,
        }
    }
}

/// Everything but the files of the code.
#[must_use]
pub fn compare(sides: &[Side; 2]) -> Vec<Difference> {
    let mut found = Vec::new();
    for (a, b) in sections(&sides[0]).iter().zip(&sections(&sides[1])) {
        for field in a.keys().chain(b.keys()).collect::<BTreeSet<_>>() {
            let values = [a, b].map(|side| side.get(field).cloned());
            if values[0] != values[1] {
                let lines = values
                    .clone()
                    .map(|it| it.map_or(String::new(), |it| format!("{}\n", it.trim_end())));
                let patch =
                    values.iter().flatten().any(|it| is_long(it)).then(|| patch(field, &lines));
                found.push(Difference { field: field.clone(), values, patch });
            }
        }
    }
    found
}

type Fields = BTreeMap<String, String>;

fn sections(side: &Side) -> [Fields; 6] {
    let job = side.details.job.clone().unwrap_or_default();
    let mut spec_value = serde_json::from_str(&side.details.spec).unwrap_or_default();
    job::hide_confidential(&mut spec_value);
    let [mut spec, mut parameters, mut inputs] = <[Fields; 3]>::default();
    flatten("spec", &spec_value, &mut spec);
    if let Some(task) = side.task.as_ref().and_then(|it| it.tasks)
        && let Ok(spec) = JobSpec::from_json(&side.details.spec)
    {
        parameters.extend(
            super::results::parameters(&side.details, Some(&spec), task.first)
                .into_iter()
                .map(|(name, value)| (format!("parameters.{name}"), value)),
        );
    }
    inputs.extend(side.details.code.as_ref().map(|code| ("code".into(), job::code(code))));
    inputs.extend(job.image_digests.last().map(|it| ("image".into(), it.digest.clone())));
    let packages = side.packages.iter().filter_map(|it| it.split_once('-'));
    let (state, cause, attempt) = match &side.task {
        Some(task) => (text::task_state(task.state), &task.cause, task.attempt),
        None => (text::job_state(job.state), &job.cause, job.attempt),
    };
    let result = [
        ("state", Some(state)),
        ("cause", cause.as_ref().map(text::cause)),
        ("attempt", Some(attempt.to_string())),
    ];
    [
        spec,
        parameters,
        inputs,
        packages.map(|(name, version)| (format!("packages.{name}"), version.into())).collect(),
        result
            .into_iter()
            .filter_map(|(name, value)| Some((format!("result.{name}"), value?)))
            .collect(),
        side.values
            .iter()
            .map(|it| (format!("metrics.{}", it.name), format!("{:?}", it.value)))
            .collect(),
    ]
}

fn flatten(path: &str, value: &Value, fields: &mut Fields) {
    match value {
        Value::Object(inner) => {
            inner.iter().for_each(|(key, value)| flatten(&format!("{path}.{key}"), value, fields))
        }
        _ => {
            drop(fields.insert(
                path.into(),
                value.as_str().map_or_else(|| value.to_string(), String::from),
            ))
        }
    }
}

fn is_long(value: &str) -> bool {
    value.chars().count() > CELL_CHARS_MAX || value.contains('\n')
}

fn patch(name: &str, [a, b]: &[String; 2]) -> String {
    let diff = similar::TextDiff::configure().timeout(Duration::from_secs(1)).diff_lines(a, b);
    diff.unified_diff().header(&format!("a/{name}"), &format!("b/{name}")).to_string()
}

/// A row per difference. In a table, long values are left to [`patches`].
#[must_use]
pub fn listing(sides: &[Side; 2], differences: &[Difference], is_table: bool) -> Listing {
    let cell = |value: &Option<String>| match value {
        Some(value) if is_table && is_long(value) => "(see below)".into(),
        // A spreadsheet would evaluate it.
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
    let row = |Difference { field, values: [a, b], patch }: &Difference| Row {
        cells: vec![field.clone(), cell(a), cell(b)],
        value: to_value(json::Difference {
            field: field.clone(),
            a: a.clone(),
            b: b.clone(),
            patch: patch.clone(),
        }),
        name: harmless(field),
        tones: Vec::new(),
    };
    let columns =
        ["FIELD", &sides[0].label, &sides[1].label].map(|title| column(title.to_string())).into();
    Listing { kind: "Difference", columns, rows: differences.iter().map(row).collect() }
}

/// All patches, each after an empty line.
#[must_use]
pub fn patches(differences: &[Difference]) -> String {
    differences
        .iter()
        .filter_map(|it| Some(format!("\n{}", harmless(it.patch.as_ref()?))))
        .collect()
}
