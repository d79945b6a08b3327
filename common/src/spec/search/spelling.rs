//! Reads the values of a parameter, also in the spellings of Optuna, Ray Tune, Hydra and Weights &
//! Biases (W&B). Each spelling is converted to a list or a range. A spelling whose meaning depends
//! on the tool is rejected, and the suggested fix shows how to write it unambiguously.

use super::range::{UpperEnd, parse_range, stepped_range};
use super::space::{PARAMETER_FORMS_FIX, TypedDistribution};
use crate::ErrorCode;
use crate::spec::parameter::{TYPED_KEY, ValueList};
use crate::spec::problem::{Issue, Problems, escaped_excerpt};
use crate::spec::tree::{Key, Node, Value, parse_yaml};
use crate::spec::walk::{ReadMode, Walk};

const LOW_KEYS: [&str; 3] = ["min", "low", "lower"];
const HIGH_KEYS: [&str; 3] = ["max", "high", "upper"];
const KIND_KEYS: [&str; 2] = ["distribution", "type"];
const LIST_KEYS: [&str; 4] = ["values", "choices", "value", TYPED_KEY];
const OTHER_RANGE_KEYS: [&str; 3] = ["step", "q", "log"];

/// Reads the values of a parameter.
pub(in crate::spec) fn read_domain(node: &Node, walk: &mut Walk) -> Option<TypedDistribution> {
    match &node.value {
        Value::List(_) => ValueList::read(node, walk).map(TypedDistribution::from),
        Value::Map(entries) => read_mapping(node, entries, walk),
        Value::Scalar(text, _) if is_range_or_call(text) => {
            let text = walk.read_text(node, "a list or a range", ReadMode::Structured)?;
            match split_call(&text) {
                Some((function, arguments)) => read_call(node, function, arguments, walk),
                None => walk.ok_or_reject(node, parse_range(&text)),
            }
        }
        Value::Scalar(text, _) => {
            let is_missing = text.is_empty() && node.is_null();
            if is_missing || resembles_several_values(text) {
                let fix = format!("{PARAMETER_FORMS_FIX}; for one string, write [\"TEXT\"]");
                walk.reject(node, wrong_type("this is not a list or range", fix));
                return None;
            }
            ValueList::read_constant(node, walk).map(TypedDistribution::from)
        }
    }
}

/// Whether `node` has the form of a parameter's values, rather than that of a setting or a
/// constant.
pub(super) fn has_form_of_parameter_values(node: &Node) -> bool {
    match &node.value {
        Value::Scalar(text, _) => is_range_or_call(text),
        Value::List(_) => true,
        Value::Map(_) => find(node, &[&LOW_KEYS[..], &HIGH_KEYS, &LIST_KEYS].concat()).is_some(),
    }
}

/// Whether a text is meant as a range or a call such as `uniform(0, 1)`. The path `../a` is
/// neither.
fn is_range_or_call(text: &str) -> bool {
    let is_range = text.contains("..") && !text.contains('/');
    is_range || split_call(text).is_some()
}

/// Splits `name(arguments)`.
fn split_call(text: &str) -> Option<(&str, &str)> {
    let (function, arguments) = text.trim().strip_suffix(')')?.split_once('(')?;
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_.".contains(c);
    (!function.is_empty() && function.chars().all(is_name_char)).then_some((function, arguments))
}

/// Whether a text is probably a mistyped list or range, such as `a,b`, `1-5` or `log 1e-5 1e-1`.
fn resembles_several_values(text: &str) -> bool {
    let is_number = |word: &str| word.parse::<f64>().is_ok();
    let is_number_pair = |word: &str| {
        let mut dashes = word.match_indices('-');
        dashes.any(|(offset, _)| is_number(&word[..offset]) && is_number(&word[offset + 1..]))
    };
    let words = || text.split([' ', ':']).filter(|word| word.len() <= 64);
    text.contains(',')
        || words().filter(|word| is_number(word)).count() > 1
        || words().any(is_number_pair)
}

/// Reads a call such as `loguniform(1e-5, 1e-1)`.
fn read_call(
    node: &Node,
    function: &str,
    arguments: &str,
    walk: &mut Walk,
) -> Option<TypedDistribution> {
    let function = function.strip_prefix("tune.").unwrap_or(function).to_ascii_lowercase();
    let mut syntax_problems = Problems::default();
    let list = parse_yaml(&format!("[{arguments}]"), &node.at.origin, &mut syntax_problems);
    let Some(Node { value: Value::List(items), .. }) = list.filter(|_| syntax_problems.is_empty())
    else {
        walk.reject(node, wrong_type("the arguments are not valid", PARAMETER_FORMS_FIX));
        return None;
    };
    if function == "choice" {
        let choices = match items.as_slice() {
            [Node { value: Value::List(choices), .. }] => choices,
            _ => &items,
        };
        let with_location_of_call =
            |item: &Node| Node { value: item.value.clone(), at: node.at.clone() };
        let value = Value::List(choices.iter().map(with_location_of_call).collect());
        return ValueList::read(&Node { value, at: node.at.clone() }, walk)
            .map(TypedDistribution::from);
    }
    let arguments: Vec<&str> = arguments.split(',').map(str::trim).collect();
    let domain = match (function.as_str(), arguments.as_slice()) {
        // Python and Hydra agree that `range` excludes its upper end.
        ("range", &[high]) => stepped_range(["0", high, "1"], UpperEnd::Excluded),
        ("range", &[low, high]) => stepped_range([low, high, "1"], UpperEnd::Excluded),
        ("range", &[low, high, step]) => stepped_range([low, high, step], UpperEnd::Excluded),
        ("quniform", &[low, high, step]) => quantized_range(low, high, step),
        (kind, &[low, high]) => range_of_kind(kind, low, high, /* step */ None),
        _ => Err(wrong_type("this is not a known distribution", PARAMETER_FORMS_FIX)),
    };
    walk.ok_or_reject(node, domain)
}

/// Reads a mapping such as `{min: 1, max: 8}` or `{values: [a, b]}`.
fn read_mapping(
    node: &Node,
    entries: &[(Key, Node)],
    walk: &mut Walk,
) -> Option<TypedDistribution> {
    let list_entry = entries.iter().find(|(key, _)| LIST_KEYS.contains(&key.text.as_str()));
    let allowed_keys = match list_entry {
        Some((list_key, _)) => [&[list_key.text.as_str()][..], &KIND_KEYS].concat(),
        None => [&LOW_KEYS[..], &HIGH_KEYS, &KIND_KEYS, &OTHER_RANGE_KEYS].concat(),
    };
    if let Some((key, _)) = entries.iter().find(|(key, _)| !allowed_keys.contains(&&*key.text)) {
        let message = format!("the key {} has no meaning here", escaped_excerpt(&key.text));
        let fix = "write {min: A, max: B} with step or log, {values: [...]} or {value: X}; name a \
                   nested parameter with a dot, as in model.lr";
        walk.reject(node, Issue::new(ErrorCode::UnknownField, message, fix));
        return None;
    }
    let Some((key, values)) = list_entry else { return walk.ok_or_reject(node, read_range(node)) };
    let list = walk.within(&key.text, |walk| match key.text.as_str() {
        "value" => ValueList::read_constant(values, walk),
        TYPED_KEY => ValueList::read_typed(values, walk),
        _ => ValueList::read(values, walk),
    });
    list.map(TypedDistribution::from)
}

/// The range that a mapping describes.
fn read_range(node: &Node) -> Result<TypedDistribution, Issue> {
    let text_of = |keys: &[&str]| match find(node, keys).map(|value| &value.value) {
        Some(Value::Scalar(text, _)) => Ok(Some(text.to_ascii_lowercase())),
        Some(_) => Err(wrong_type(&format!("{} is not a single value", keys[0]), "write one")),
        None => Ok(None),
    };
    let (Some(low), Some(high)) = (text_of(&LOW_KEYS)?, text_of(&HIGH_KEYS)?) else {
        return Err(wrong_type("a range needs min and max", PARAMETER_FORMS_FIX));
    };
    if let Some(step) = text_of(&["q"])? {
        let kind = text_of(&KIND_KEYS)?;
        if kind.is_some_and(|kind| kind != "q_uniform") || find(node, &["log", "step"]).is_some() {
            return Err(wrong_type("q needs distribution: q_uniform", PARAMETER_FORMS_FIX));
        }
        return quantized_range(&low, &high, &step);
    }
    let kind = text_of(&KIND_KEYS)?.unwrap_or_default();
    // The kind `log` gives integers if both ends are integers; `loguniform` always gives floats.
    let kind = match (text_of(&["log"])?.as_deref(), kind.as_str()) {
        (None | Some("false"), kind) => kind,
        (Some("true"), "" | "int") => "log",
        (Some("true"), "float" | "uniform" | "loguniform") => "loguniform",
        _ => return Err(wrong_type("log does not fit here", "write log: true, or a distribution")),
    };
    let step = text_of(&["step"])?;
    range_of_kind(kind, &low, &high, step.as_deref())
}

/// Builds a range from the name of its distribution, `kind`, which is empty if the user gave none.
fn range_of_kind(
    kind: &str,
    low: &str,
    high: &str,
    step: Option<&str>,
) -> Result<TypedDistribution, Issue> {
    let keyword = match kind {
        "" | "log" => kind,
        "uniform" | "float" | "interval" => "uniform",
        "int" | "int_uniform" => "int",
        "loguniform" | "log_uniform_values" => "loguniform",
        "log_uniform" => return Err(ambiguous_log_uniform(low, high)),
        "randint" => return Err(ambiguous_randint(low, high)),
        _ => {
            let message = format!("{} is not a known distribution", escaped_excerpt(kind));
            return Err(wrong_type(&message, PARAMETER_FORMS_FIX));
        }
    };
    let step_suffix = step.map_or(String::new(), |step| format!(" by {step}"));
    // The spaces keep the point of `0.` or `.5` apart from the range's dots.
    parse_range(&format!("{keyword} {low} .. {high}{step_suffix}"))
}

/// The multiples of `step` from `low` to `high`. Fails unless `low` is such a multiple, because
/// tools disagree about the values otherwise.
fn quantized_range(low: &str, high: &str, step: &str) -> Result<TypedDistribution, Issue> {
    let domain = parse_range(&format!("{low} .. {high} by {step}"))?;
    let low_in_steps = low.parse().unwrap_or(0.0_f64) / step.parse().unwrap_or(1.0_f64);
    if (low_in_steps - low_in_steps.round()).abs() > 1e-9 {
        let message = "tools disagree about a range that does not start at a multiple of its step";
        return Err(ambiguous(message, format!("write {low}..{high} by {step} to start at {low}")));
    }
    Ok(domain)
}

fn ambiguous_log_uniform(low: &str, high: &str) -> Issue {
    let message = "the ends of log_uniform are exponents in W&B, and values in other tools";
    let fix = match (low.parse::<f64>(), high.parse::<f64>()) {
        (Ok(low), Ok(high)) if low <= 0.0 => {
            format!("write log {:.3e}..{:.3e} for these exponents", low.exp(), high.exp())
        }
        (Ok(low), Ok(high)) => format!(
            "write log {low:?}..{high:?} for values, or log {:.3e}..{:.3e} for exponents",
            low.exp(),
            high.exp()
        ),
        _ => PARAMETER_FORMS_FIX.into(),
    };
    ambiguous(message, fix)
}

fn ambiguous_randint(low: &str, high: &str) -> Issue {
    let message = "randint includes its upper end in Python, and excludes it in NumPy and Ray Tune";
    let fix = match (low.parse::<i64>(), high.parse::<i64>()) {
        (Ok(low), Ok(high)) => format!(
            "write int {low}..{high} to include {high}, or int {low}..{}",
            high.saturating_sub(1)
        ),
        _ => PARAMETER_FORMS_FIX.into(),
    };
    ambiguous(message, fix)
}

/// The value of the first of `keys` that a mapping has.
fn find<'n>(node: &'n Node, keys: &[&str]) -> Option<&'n Node> {
    keys.iter().find_map(|key| node.get(key))
}

fn wrong_type(message: &str, fix: impl Into<String>) -> Issue {
    Issue::new(ErrorCode::WrongType, message, fix.into())
}

fn ambiguous(message: &str, fix: String) -> Issue {
    Issue::new(ErrorCode::AmbiguousScalar, message, fix)
}
