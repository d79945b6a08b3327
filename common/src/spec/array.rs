//! Jobs with many tasks: an array has a task per index, and a sweep has a task per combination of
//! parameters.

use super::declare::record;
use super::each::{Each, check_param_names, read_params};
use super::json::Json;
use super::json_schema::Schema;
use super::parameter::{ParamValue, ValueList, write_values};
use super::problem::Issue;
use super::scalar::{Count, parse_integer};
use super::search::{Distribution, read_domain};
use super::text::{Ident, Text};
use super::tree::{Node, Value};
use super::walk::{
    FieldOutline, JsonDetail, MapView, ReadMode, Scalar, SpecValue, UserKey, Walk,
    expand_short_form, wrong_type_issue,
};
use crate::ErrorCode;
use crate::id::{JobId, TaskIndex, TaskRange};
use crate::limits::{ARRAY_TASKS_MAX, SPEC_ENTRIES_MAX};

/// Task indices, as ascending ranges that neither touch nor overlap. Never empty.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Indices(Vec<TaskRange>);

impl Indices {
    /// The ranges in ascending order.
    #[must_use]
    pub fn ranges(&self) -> &[TaskRange] {
        &self.0
    }

    /// The number of tasks.
    #[must_use]
    pub fn count(&self) -> u32 {
        // The sum cannot overflow: every index is below the limit, and none is counted twice.
        self.0.iter().map(|range| range.len).sum()
    }
}

impl Scalar for Indices {
    const EXPECTED: &'static str = "indices such as 0-199";
    const ACCEPTS_LIST: bool = true;

    /// Parses `0-199`, `3`, `0-9,20-29` or `0-90:10`, and also a sweep's notation `0..199`.
    fn parse(text: &str) -> Result<Indices, Issue> {
        let mut ranges: Vec<TaskRange> = Vec::new();
        for part in text.split(',') {
            parse_index_part(part.trim(), &mut ranges)?;
        }
        ranges.sort_unstable();
        let mut merged: Vec<TaskRange> = Vec::new();
        for range in ranges {
            match merged.last_mut() {
                Some(last) if range.first <= last.end() => {
                    let end = last.end().max(range.end());
                    *last = TaskRange::between(last.first, end);
                }
                _ => merged.push(range),
            }
        }
        Ok(Indices(merged))
    }

    fn to_json(&self) -> Json {
        let ranges: Vec<String> = self.0.iter().map(TaskRange::to_string).collect();
        Json::Text(ranges.join(","))
    }
}

/// Parses one comma-separated part, `index` or `first-last[:step]`, and appends its ranges. `..`
/// may replace the hyphen, and `/` the colon.
fn parse_index_part(part: &str, ranges: &mut Vec<TaskRange>) -> Result<(), Issue> {
    let parse_index = |text: &str| match parse_integer(text, 0, i64::from(ARRAY_TASKS_MAX) - 1) {
        Ok(index) => Ok(index as TaskIndex),
        Err(issue) if issue.code == ErrorCode::WrongType => {
            let fix = "write for example 0-9, 1,5,7 or 0-99:10";
            Err(Issue::new(ErrorCode::WrongType, "these are not valid task indices", fix))
        }
        Err(issue) => Err(issue),
    };
    let (range, step_size) = match part.split_once([':', '/']) {
        Some((range, step_size)) => {
            (range, parse_integer(step_size, 1, ARRAY_TASKS_MAX.into())? as usize)
        }
        None => (part, 1),
    };
    let bounds = range.split_once("..").or_else(|| range.split_once('-'));
    let has_step = part != range;
    if bounds.is_none() && has_step {
        // `1:10` is ambiguous: it means ten numbers in some languages and nine in Python, and here
        // it would be a single index with a step. So it is rejected.
        let first = parse_index(range)?;
        let second_number = step_size as TaskIndex;
        let suggestion = format!("{}-{}", first.min(second_number), first.max(second_number));
        let message = "a step is only allowed after a range";
        let issue = Issue::new(ErrorCode::OutOfRange, message, format!("write {suggestion}"));
        return Err(issue.with_suggestion(Some(suggestion)));
    }
    let (first, last) = match bounds {
        Some((first, last)) => (parse_index(first)?, parse_index(last)?),
        None => parse_index(range).map(|index| (index, index))?,
    };
    if first > last {
        let swapped = format!("{last}-{first}");
        let fix = format!("write {swapped}");
        let issue = Issue::new(ErrorCode::OutOfRange, "the range ends before it starts", fix);
        return Err(issue.with_suggestion(Some(swapped)));
    }
    if step_size == 1 {
        ranges.push(TaskRange::between(first, last + 1));
    } else {
        let indices = (first..=last).step_by(step_size).take(SPEC_ENTRIES_MAX + 1);
        ranges.extend(indices.map(TaskRange::one));
    }
    if ranges.len() > SPEC_ENTRIES_MAX {
        let message = format!("more than {SPEC_ENTRIES_MAX} ranges");
        let fix = "use one range, and let the script pick its work by YARD_TASK_INDEX";
        return Err(Issue::new(ErrorCode::OutOfRange, message, fix));
    }
    Ok(())
}

type TaskCount = Count<1, ARRAY_TASKS_MAX>;

record! {
    /// The finished array or sweep that a job completes. The job has the same tasks, and inherits
    /// the state, outputs, logs and results of those that it does not repeat.
    pub struct RetryOf short "job" {
        /// Id of the finished job.
        job: JobId,
        /// Indices of the tasks to repeat. Defaults to all that did not succeed.
        tasks: Option<Indices> = None,
    }
}

// `manual`: `SpecValue` is implemented by hand below. `check`: `check_array` validates the fields
// together.
record! {
    /// An array: one task per index. The short form `0-199%16` runs at most 16 tasks at a time.
    pub struct Array manual check check_array {
        /// Task indices, such as `0-199` or `0-90:10`. Required without `each`; with `each`, the
        /// rows to run, from 0.
        indices: Option<Indices> = None,
        /// Maximum number of concurrent tasks; unlimited by default. `yard set JOB --max-running`
        /// changes it.
        max_running: Option<TaskCount> = None,
        /// Number of failed tasks after which waiting tasks are canceled. Running tasks continue.
        max_failures: Option<TaskCount> = None,
        /// Task parameters: a list with one mapping per task, or a CSV or JSON file.
        each: Option<Each> = None,
    }
}

fn check_array(array: &Array, map: &MapView<'_>, walk: &mut Walk) {
    if array.indices.is_none() && array.each.is_none() && !map.has("indices") && !map.has("each") {
        let fix = "add indices: 0-199, or each: params.jsonl";
        let issue = Issue::new(ErrorCode::FieldMissing, "the array has no tasks", fix);
        walk.report(map.location, String::new(), issue);
    }
    let last_range = array.indices.as_ref().and_then(|indices| indices.ranges().last());
    if let (Some(row_count), Some(range), Some(node)) =
        (array.row_count(), last_range, map.get("indices"))
        && range.end() > row_count
    {
        let message = format!("each has {row_count} rows, which are 0 to {}", row_count - 1);
        let issue = Issue::new(ErrorCode::OutOfRange, message, "use indices of existing rows");
        walk.within("indices", |walk| walk.reject(node, issue));
    }
}

impl Array {
    /// The number of rows in `each`; `None` if there is no `each`, or if it still names a file.
    #[must_use]
    pub fn row_count(&self) -> Option<u32> {
        self.each.as_ref().and_then(Each::row_count)
    }
}

impl SpecValue for Array {
    fn read(node: &Node, walk: &mut Walk) -> Option<Array> {
        let text = match &node.value {
            Value::Map(_) => return Array::read_record(node, walk),
            Value::List(_) => node.comma_separated_items().unwrap_or_default().into(),
            Value::Scalar(..) => {
                walk.read_text(node, "an array such as 0-199%16", ReadMode::Structured)?
            }
        };
        let (indices_text, max_running_text) = match text.split_once('%') {
            Some((indices, max_running)) => (indices, Some(max_running)),
            None => (&*text, None),
        };
        let max_running =
            max_running_text.and_then(|text| walk.ok_or_reject(node, TaskCount::parse(text)));
        let indices = walk.ok_or_reject(node, Indices::parse(indices_text))?;
        Some(Array { indices: Some(indices), max_running, max_failures: None, each: None })
    }

    fn write(&self, detail: JsonDetail) -> Json {
        self.write_record(detail)
    }

    fn field_outlines() -> Vec<FieldOutline> {
        Array::fields()
    }

    fn type_name() -> String {
        "indices or mapping".into()
    }

    fn schema() -> Schema {
        Schema::record(Array::fields()).or_scalar().or_list()
    }
}

/// The untyped values of one parameter of a sweep: a list of texts, or a range. [`Sweep`] stores
/// their types separately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParamValues {
    /// The listed values, in order.
    List(Vec<Text>),
    /// An inclusive range of integers, as its first and last value: `0..9`.
    Range(i64, i64),
}

impl ParamValues {
    /// The number of values.
    #[must_use]
    pub fn count(&self) -> u64 {
        match self {
            ParamValues::List(values) => values.len() as u64,
            ParamValues::Range(first, last) => last.abs_diff(*first) + 1,
        }
    }

    /// The value at `position`, which must be less than [`ParamValues::count`].
    #[must_use]
    pub fn value(&self, position: u64) -> String {
        match self {
            ParamValues::List(values) => {
                values.get(position as usize).map_or("", Text::as_str).to_string()
            }
            ParamValues::Range(first, _) => (first + position as i64).to_string(),
        }
    }
}

/// The bounds of a text that looks like an ascending integer range in any notation, such as `0-9`,
/// `0:9` or `0...9`.
pub(super) fn parse_range_like_text(text: &str) -> Option<(&str, &str)> {
    let is_number =
        |text: &&str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let (first, last) = ["...", "..", "-", ":"]
        .iter()
        .find_map(|separator| text.split_once(separator))
        .filter(|(first, last)| is_number(first) && is_number(last))?;
    (first.parse::<u64>().ok()? <= last.parse::<u64>().ok()?).then_some((first, last))
}

impl ParamValues {
    /// Reads a single value. A text that could also mean several values is rejected with a fix.
    fn read_single(node: &Node, text: &str, walk: &mut Walk) -> Option<ParamValues> {
        let range_fix =
            parse_range_like_text(text).map(|(first, last)| format!("write {first}..{last}"));
        // Python's `range(10)` excludes its upper bound.
        let python_arguments = text.strip_prefix("range(").and_then(|rest| rest.strip_suffix(')'));
        let python_bounds: Option<Vec<u32>> = python_arguments.and_then(|arguments| {
            arguments.split(',').map(|argument| argument.trim().parse().ok()).collect()
        });
        let python_range_fix = match python_bounds.as_deref() {
            Some([end]) if *end > 0 => Some(format!("write 0..{}", end - 1)),
            Some([first, end]) if first < end => Some(format!("write {first}..{}", end - 1)),
            _ => None,
        };
        let parts: Vec<&str> =
            text.split([',', ' ']).map(str::trim).filter(|part| !part.is_empty()).collect();
        let parts_are_values =
            text.contains(',') || parts.iter().all(|part| part.parse::<f64>().is_ok());
        let is_list = parts.len() > 1 && parts_are_values;
        let list_fix = is_list.then(|| format!("write [{}]", parts.join(", ")));
        // `seed: 5` could mean the seed 5, or five seeds.
        let number_fix = text.parse::<u32>().ok().map(|number| {
            let last = number.saturating_sub(1);
            format!("write [{text}] for this value alone, or 0..{last} for so many values")
        });
        let Some(fix) = range_fix.or(python_range_fix).or(list_fix).or(number_fix) else {
            let value = Text::read(node, walk)?;
            return Some(ParamValues::List(vec![value]));
        };
        walk.reject(node, wrong_type_issue(node, "a list or a range", &fix));
        None
    }

    fn write(&self, typed_values: &[ParamValue], detail: JsonDetail) -> Json {
        match self {
            ParamValues::List(texts) => write_values(texts, typed_values, detail),
            ParamValues::Range(first, last) => Json::Text(format!("{first}..{last}")),
        }
    }

    /// Reads a range such as `0..9`, or a single value.
    fn read_scalar(node: &Node, walk: &mut Walk) -> Option<ParamValues> {
        let text = walk.read_text(node, "a list, or a range such as 0..9", ReadMode::Structured)?;
        let Some((first, last)) = text.split_once("..").filter(|(_, last)| !last.starts_with('.'))
        else {
            return ParamValues::read_single(node, &text, walk);
        };
        // The limit is far inside the range of `i64`, so that counts and values cannot overflow.
        let magnitude_max = i64::MAX / 4;
        let first = walk.ok_or_reject(node, parse_integer(first, -magnitude_max, magnitude_max))?;
        let last = walk.ok_or_reject(node, parse_integer(last, -magnitude_max, magnitude_max))?;
        if first > last {
            let swapped = format!("{last}..{first}");
            let fix = format!("write {swapped}");
            let issue = Issue::new(ErrorCode::OutOfRange, "the range ends before it starts", fix);
            walk.reject(node, issue.with_suggestion(Some(swapped)));
            return None;
        }
        Some(ParamValues::Range(first, last))
    }
}

/// A [`ParamValues`] together with the types of its values.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ParamValuesWithTypes {
    values: ParamValues,
    /// The same values, each with its type. Empty if [`ParamValue::infer`] gives the types.
    typed_values: Vec<ParamValue>,
}

impl ParamValuesWithTypes {
    /// Reads the forms that a sweep shares with the parameters of a search: a list, a range with a
    /// step, or a mapping such as `{values: [a, b]}`.
    fn read_with_search_syntax(node: &Node, walk: &mut Walk) -> Option<ParamValuesWithTypes> {
        let domain = read_domain(node, walk)?;
        let values = match domain.distribution {
            Distribution::Choice(texts) => ParamValues::List(texts),
            Distribution::Range { low, high, is_log: false, is_integer: true } => {
                ParamValues::Range(low.get() as i64, high.get() as i64)
            }
            Distribution::Range { .. } => {
                let fix = "add a step, or use search for random sampling";
                let message = "a sweep cannot list the values of this range";
                walk.reject(node, Issue::new(ErrorCode::OutOfRange, message, fix));
                return None;
            }
        };
        Some(ParamValuesWithTypes { values, typed_values: domain.typed_values })
    }
}

impl SpecValue for ParamValuesWithTypes {
    fn read(node: &Node, walk: &mut Walk) -> Option<ParamValuesWithTypes> {
        let has_step =
            |text: &str| text.contains("..") && !text.contains("...") && text.contains(" by ");
        let mut sweep_values = match &node.value {
            Value::Scalar(text, _) if !has_step(text) => {
                let values = ParamValues::read_scalar(node, walk)?;
                let typed_values = match values {
                    ParamValues::List(_) => ValueList::read_constant(node, walk)?.typed_values,
                    ParamValues::Range(..) => Vec::new(),
                };
                ParamValuesWithTypes { values, typed_values }
            }
            _ => ParamValuesWithTypes::read_with_search_syntax(node, walk)?,
        };
        // Omit the types if they can be inferred from the texts, even in a row of `array.each`. A
        // retry of single tasks converts the sweep to such rows, and must not change any type.
        if sweep_values.typed_values.iter().all(ParamValue::survives_inference_in_row) {
            sweep_values.typed_values.clear();
        }
        Some(sweep_values)
    }

    fn write(&self, detail: JsonDetail) -> Json {
        self.values.write(&self.typed_values, detail)
    }
}

/// A sweep: one task per combination of parameter values. The last parameter changes fastest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sweep {
    params: Vec<(Ident, ParamValues)>,
    /// The typed values of each of `params`; empty where [`ParamValue::infer`] gives the types.
    typed_values: Vec<Vec<ParamValue>>,
}

impl Sweep {
    /// The parameters in the order of the file.
    #[must_use]
    pub fn params(&self) -> &[(Ident, ParamValues)] {
        &self.params
    }

    /// The number of tasks.
    #[must_use]
    pub fn count(&self) -> u32 {
        // The product cannot overflow: `Sweep::read` has checked that it is at most
        // `ARRAY_TASKS_MAX`.
        self.params.iter().map(|(_, values)| values.count() as u32).product()
    }

    /// The name and value of each parameter of the task `index`, which must be less than
    /// [`Sweep::count`].
    #[must_use]
    pub fn task_params(&self, index: TaskIndex) -> Vec<(&Ident, String)> {
        let mut remaining_index = u64::from(index);
        let mut params: Vec<(&Ident, String)> = Vec::with_capacity(self.params.len());
        for (name, values) in self.params.iter().rev() {
            params.push((name, values.value(remaining_index % values.count())));
            remaining_index /= values.count();
        }
        params.reverse();
        params
    }

    /// Like [`Sweep::task_params`], with the type of each value.
    pub(super) fn typed_task_params(&self, index: TaskIndex) -> Vec<(String, ParamValue)> {
        let mut remaining_index = u64::from(index);
        let mut params = Vec::with_capacity(self.params.len());
        for ((name, values), typed_values) in self.params.iter().zip(&self.typed_values).rev() {
            let position = remaining_index % values.count();
            let typed_value = typed_values.get(position as usize).cloned();
            let value = typed_value.unwrap_or_else(|| ParamValue::infer(&values.value(position)));
            params.push((name.to_string(), value));
            remaining_index /= values.count();
        }
        params.reverse();
        params
    }

    pub(super) fn typed_values(&self) -> impl Iterator<Item = &ParamValue> {
        self.typed_values.iter().flatten()
    }
}

impl SpecValue for Sweep {
    fn read(node: &Node, walk: &mut Walk) -> Option<Sweep> {
        let (params, typed_values): (Vec<_>, Vec<_>) =
            read_params::<ParamValuesWithTypes>(node, walk)?
                .into_iter()
                .map(|(name, ParamValuesWithTypes { values, typed_values })| {
                    ((name, values), typed_values)
                })
                .unzip();
        let mut combination_count = Some(1u64);
        for (_, values) in &params {
            combination_count =
                combination_count.and_then(|count| count.checked_mul(values.count()));
        }
        if combination_count.is_none_or(|count| count > ARRAY_TASKS_MAX.into()) {
            let message = format!("more than {ARRAY_TASKS_MAX} combinations");
            let issue = Issue::new(ErrorCode::OutOfRange, message, "sweep over fewer values");
            walk.reject(node, issue);
            return None;
        }
        check_param_names(node, params.iter().map(|(name, _)| name), "lr: [1e-4, 3e-4]", walk);
        Some(Sweep { params, typed_values })
    }

    fn write(&self, detail: JsonDetail) -> Json {
        let params = self.params.iter().zip(&self.typed_values);
        let entries = params.map(|((name, values), typed_values)| {
            (UserKey::as_str(name).to_string(), values.write(typed_values, detail))
        });
        Json::Map(entries.collect())
    }

    fn schema() -> Schema {
        Schema::map(Schema::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn indices_are_merged_and_sorted() {
        for (text, printed, count) in [
            ("0-199", "0-199", 200),
            ("3", "3", 1),
            ("20-29,0-9", "0-9,20-29", 20),
            ("0-9, 5-12,13", "0-13", 14),
            ("0-90:30", "0,30,60,90", 4),
            ("999999", "999999", 1),
            ("0..9", "0-9", 10),
            ("0-90/30", "0,30,60,90", 4),
        ] {
            let indices = Indices::parse(text).unwrap();
            assert_eq!(indices.to_json(), Json::Text(printed.into()), "{text}");
            assert_eq!(indices.count(), count);
        }
        for (text, code) in [
            ("9-0", ErrorCode::OutOfRange),
            ("1000000", ErrorCode::OutOfRange),
            ("0-999999:2", ErrorCode::OutOfRange),
            ("0-9:0", ErrorCode::OutOfRange),
            ("1:10", ErrorCode::OutOfRange),
            ("", ErrorCode::WrongType),
            ("1,,2", ErrorCode::WrongType),
            ("a-b", ErrorCode::WrongType),
        ] {
            assert_eq!(Indices::parse(text).map_err(|issue| issue.code), Err(code), "{text}");
        }
        assert!(Indices::parse("1 2 3").unwrap_err().fix.contains("0-9, 1,5,7"));
    }

    proptest! {
        #[test]
        fn parsed_indices_equal_the_listed_indices(
            listed_indices in proptest::collection::vec(0u32..40, 1..20),
        ) {
            let text = listed_indices.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
            let indices = Indices::parse(&text).unwrap();
            let parsed: Vec<u32> =
                indices.ranges().iter().flat_map(|range| range.indices()).collect();
            let mut expected = listed_indices;
            expected.sort_unstable();
            expected.dedup();
            prop_assert_eq!(indices.count() as usize, expected.len());
            prop_assert_eq!(parsed, expected);
        }
    }
}
