//! Distinguishes the settings of `search` from the parameters that are written next to them.

use super::spelling::has_form_of_parameter_values;
use crate::ErrorCode;
use crate::spec::nearest::closest_match;
use crate::spec::problem::{Issue, escaped_excerpt};
use crate::spec::tree::{Node, Value};
use crate::spec::walk::Walk;

/// Checks an entry of `search` for a misspelled setting, or a parameter with the name of a setting.
/// Returns `false` after reporting a problem; the caller must then skip the entry.
pub(super) fn check_entry(
    key: &str,
    node: &Node,
    setting_keys: &[&'static str],
    walk: &mut Walk,
) -> bool {
    let is_setting = setting_keys.contains(&key);
    let is_set_to_scalar =
        matches!(&node.value, Value::Scalar(text, _) if text != "none") && !node.is_null();
    let looks_like_parameter_values = has_form_of_parameter_values(node);
    let issue = match (is_setting, looks_like_parameter_values) {
        // These two settings can look like a parameter's values. `params` looks like a range `{min,
        // max}` if it has a parameter named `max`. `metric` may have the form of a call, such as
        // `loss(val)`.
        (true, _) if key == "params" || key == "metric" && is_set_to_scalar => return true,
        (true, true) => Issue::new(
            ErrorCode::WrongType,
            format!("{key} is a setting of the search"),
            format!("for a parameter of that name, write params: {{{key}: [...]}}"),
        ),
        (true, false) if key == "early_stop" && is_set_to_scalar => Issue::new(
            ErrorCode::WrongType,
            "early stopping needs the step at which trials are first compared",
            "write early_stop: {min_steps: 100}, in the steps that the program reports",
        ),
        (true, false) | (false, true) => return true,
        (false, false) => {
            let shown_key = escaped_excerpt(key);
            let constant_fix = format!("{shown_key}: [VALUE] for a constant parameter");
            let Some(setting) = intended_setting(key, setting_keys) else {
                let message =
                    format!("{shown_key} is not a setting, so it is a constant parameter");
                walk.warn(&node.at, message, format!("correct the name, or write {constant_fix}"));
                return true;
            };
            let message = "this is neither a setting nor a list or range";
            let fix = format!("write {setting}, or {constant_fix}");
            Issue::new(ErrorCode::UnknownField, message, fix)
        }
    };
    walk.reject(node, issue);
    false
}

/// The setting that the user probably meant: `key` is a misspelling of it, or its name in other
/// tools.
fn intended_setting(key: &str, setting_keys: &[&'static str]) -> Option<&'static str> {
    match key {
        "trials" | "n_trials" | "num_trials" | "max_trials" | "n_samples" | "num_samples"
        | "n_iter" | "max_evals" | "count" | "run_cap" => Some("samples"),
        "parallel"
        | "parallelism"
        | "n_jobs"
        | "concurrency"
        | "max_concurrent"
        | "max_concurrent_trials"
        | "max_parallel" => Some("max_running"),
        "mode" | "direction" => Some("goal"),
        "algorithm" | "sampler" | "strategy" | "search_alg" => Some("method"),
        "early_stopping" | "early_terminate" | "pruner" => Some("early_stop"),
        "parameters" | "space" | "search_space" | "param_space" => Some("params"),
        _ => closest_match(key, setting_keys.iter().copied()),
    }
}
