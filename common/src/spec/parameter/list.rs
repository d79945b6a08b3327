//! Reads and writes the listed values of one parameter.
//!
//! In the canonical form of a job, a plain list of strings holds untyped texts, whose types are
//! inferred. Typed values are stored as `{"typed": ["null", "\"10\"", "3.10"]}`. Each value is
//! JSON inside a string, so that numbers keep their exact digits even if a program rewrites the job
//! with a JSON library.

use super::ParamValue;
use crate::ErrorCode;
use crate::limits::SPEC_ENTRIES_MAX;
use crate::spec::array::parse_range_like_text;
use crate::spec::json::Json;
use crate::spec::problem::Issue;
use crate::spec::text::Text;
use crate::spec::tree::{Node, Style, Value};
use crate::spec::walk::{JsonDetail, Scalar, SpecValue, Walk};

/// The key of the typed values in the canonical form.
pub(in crate::spec) const TYPED_KEY: &str = "typed";

/// The listed values of a parameter; never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::spec) struct ValueList {
    /// The text of each value.
    pub(in crate::spec) texts: Vec<Text>,
    /// The same values with their types; empty if the texts are untyped.
    pub(in crate::spec) typed_values: Vec<ParamValue>,
}

impl ValueList {
    /// Reads a list that the user wrote, or the untyped texts of a canonical job.
    pub(in crate::spec) fn read(node: &Node, walk: &mut Walk) -> Option<ValueList> {
        let items = walk.read_items(node, SPEC_ENTRIES_MAX)?;
        let is_string = |item: &Node| matches!(item.value, Value::Scalar(_, Style::Quoted));
        if walk.is_canonical && !items.is_empty() && items.iter().all(is_string) {
            return Some(ValueList { texts: Vec::read(node, walk)?, typed_values: Vec::new() });
        }
        if let [Node { value: Value::Scalar(text, Style::Plain), at }] = items
            && let Some((first, last)) = parse_range_like_text(text)
        {
            let message = format!("this is one value, the text {text}");
            let fix = format!("write {first}..{last} without brackets for a range");
            walk.fail_check(crate::spec::checks::Check::Parameters, at, (message, fix));
        }
        let values = check_items(items, walk).then(|| items.iter().map(ParamValue::from_node))?;
        walk.ok_or_reject(node, ValueList::new(values.collect()))
    }

    /// Reads `node` as the parameter's only value.
    pub(in crate::spec) fn read_constant(node: &Node, walk: &mut Walk) -> Option<ValueList> {
        let value = check_value(node, walk).then(|| ParamValue::from_node(node))?;
        walk.ok_or_reject(node, ValueList::new(vec![value]))
    }

    /// Reads the list under [`TYPED_KEY`].
    pub(in crate::spec) fn read_typed(node: &Node, walk: &mut Walk) -> Option<ValueList> {
        let parse = |text: &Text| match ParamValue::infer(text.as_str()) {
            ParamValue::Text(json) => ParamValue::from_json(&json),
            number_or_boolean => Some(number_or_boolean),
        };
        let values: Option<Vec<_>> = Vec::<Text>::read(node, walk)?.iter().map(parse).collect();
        let not_json_issue =
            || Issue::new(ErrorCode::WrongType, "a value is not JSON", "write values: [a, b]");
        walk.ok_or_reject(node, values.ok_or_else(not_json_issue).and_then(ValueList::new))
    }

    pub(in crate::spec) fn new(typed_values: Vec<ParamValue>) -> Result<ValueList, Issue> {
        if typed_values.is_empty() {
            let message = "the parameter has no values";
            return Err(Issue::new(ErrorCode::OutOfRange, message, "add at least one value"));
        }
        let texts = typed_values.iter().map(|value| Text::parse(&value.to_text()));
        Ok(ValueList { texts: texts.collect::<Result<_, _>>()?, typed_values })
    }
}

/// Writes the values of a parameter. `texts` is used only if `typed_values` is empty.
pub(in crate::spec) fn write_values(
    texts: &[Text],
    typed_values: &[ParamValue],
    detail: JsonDetail,
) -> Json {
    let to_literal = |value: &ParamValue| match value {
        ParamValue::Number(text) => text.clone(),
        _ => value.to_json(),
    };
    let literals = typed_values.iter().map(to_literal);
    let untyped_item = |text: &Text| match (detail, ParamValue::infer(text.as_str())) {
        // Users would write such a value without quotes.
        (JsonDetail::AllFields, ParamValue::Bool(_) | ParamValue::Number(_)) => {
            Json::Literal(text.to_string())
        }
        _ => text.write(detail),
    };
    match detail {
        _ if typed_values.is_empty() => Json::List(texts.iter().map(untyped_item).collect()),
        // The list as users would write it.
        JsonDetail::AllFields => Json::List(literals.map(Json::Literal).collect()),
        // The canonical form.
        JsonDetail::NonDefaultFields => {
            Json::Map(vec![(TYPED_KEY.into(), Json::List(literals.map(Json::Text).collect()))])
        }
    }
}

/// Reports the scalars in `node` that YAML parsers disagree about, such as `no`. Returns whether
/// there are none.
fn check_value(node: &Node, walk: &mut Walk) -> bool {
    match &node.value {
        Value::Scalar(..) => node.is_null() || Text::read(node, walk).is_some(),
        Value::List(items) => check_items(items, walk),
        Value::Map(entries) => entries
            .iter()
            .all(|(key, value)| walk.within(&key.text, |walk| check_value(value, walk))),
    }
}

fn check_items(items: &[Node], walk: &mut Walk) -> bool {
    let mut are_all_valid = true;
    for (index, item) in items.iter().enumerate() {
        are_all_valid &= walk.within_item(index, |walk| check_value(item, walk));
    }
    are_all_valid
}
