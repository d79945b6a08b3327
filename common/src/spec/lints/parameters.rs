//! Refuses values of a search's parameters that the program would probably misread.

use super::variables::LintWarning;
use crate::spec::checks::Check;
use crate::spec::parameter::{ParamValue, is_hydra_syntax, looks_like_number_or_keyword};
use crate::spec::problem::escaped_excerpt;
use crate::spec::search::{Distribution, Parameter, Pass, Search};
use crate::spec::tree::{Node, Style, Value};
use crate::spec::walk::Walk;

/// Adds at most one problem for each parameter that lists its values. `node` is the syntax tree of
/// the field `search`.
pub(super) fn lint_search_values(search: &Search, node: &Node, walk: &mut Walk) {
    for param in search.params.iter() {
        let Distribution::Choice(texts) = &param.distribution else { continue };
        let mut values = texts.iter().map(|text| param.typed_value(text.as_str()));
        let values_node = node.get("params").and_then(|params| params.get(&param.name));
        let values_node = values_node.or(node.get(&param.name)).unwrap_or(node);
        let warning = values.find_map(|value| lint_value(param, &value, search.pass));
        let Some(problem) = warning.or_else(|| lint_unquoted_choices(values_node)) else {
            continue;
        };
        let location = &values_node.at;
        walk.within("search", |walk| {
            walk.within(&param.name, |walk| walk.fail_check(Check::Parameters, location, problem));
        });
    }
}

/// Warns about an unquoted choice that is probably not meant as a string.
fn lint_unquoted_choices(list: &Node) -> Option<LintWarning> {
    let Value::List(items) = &list.value else { return None };
    items.iter().find_map(|item| {
        let Value::Scalar(text, Style::Plain | Style::Bare) = &item.value else { return None };
        let shown_text = escaped_excerpt(text);
        let fix = if text == "None" {
            "write null".to_string()
        } else if is_range(text) {
            format!("for the range, write {shown_text} without brackets")
        } else {
            return None;
        };
        let message = format!("the program gets the string {shown_text}");
        Some((message, format!("{fix}; or quote it if you mean the string")))
    })
}

fn is_range(text: &str) -> bool {
    let is_number = |word: Option<&str>| word.is_some_and(|word| word.parse::<f64>().is_ok());
    text.split_once("..").is_some_and(|(start, end)| {
        is_number(start.split_whitespace().last()) && is_number(end.split_whitespace().next())
    })
}

/// Warns about a value that the program would misread in the argument format `pass`.
fn lint_value(param: &Parameter, value: &ParamValue, pass: Pass) -> Option<LintWarning> {
    let name = escaped_excerpt(&param.name);
    let shown_value = escaped_excerpt(&value.to_text());
    match (pass, value) {
        (Pass::Flags, ParamValue::Bool(false)) => Some((
            format!("--{name}=false is true for argparse's type=bool, and an error for store_true"),
            "give the option action=\"store_true\", and write pass: argparse; if the program \
                 parses the word itself, quote the values: ['true', 'false']"
                .into(),
        )),
        (Pass::Hydra, ParamValue::Text(text)) if looks_like_number_or_keyword(text) => Some((
            format!("Hydra reads the string {shown_value} as a number, a Boolean or null"),
            format!(
                "write it like 1000, 1e-4, true or null, without quotes; or write \
                 \"'{shown_value}'\" if you mean a string"
            ),
        )),
        (Pass::Hydra, ParamValue::Text(text))
            if is_hydra_syntax(text) && text.starts_with(['[', '{']) =>
        {
            Some((
                format!("Hydra reads the string {shown_value} as a list or mapping"),
                format!("remove the quotes, or write \"'{shown_value}'\" if you mean a string"),
            ))
        }
        _ => None,
    }
}
