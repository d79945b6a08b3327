//! Ranges of numbers: `2..8`, `log 1e-5..1e-1` and `16..128 by 16`.

use super::space::{Distribution, PARAMETER_FORMS_FIX, Real, TypedDistribution};
use crate::ErrorCode;
use crate::limits::SPEC_ENTRIES_MAX;
use crate::spec::parameter::{ParamValue, ValueList};
use crate::spec::problem::Issue;
use crate::spec::walk::Scalar;

/// Whether the upper end of a range with a step is one of its values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UpperEnd {
    Included,
    Excluded,
}

/// Parses `LOW..HIGH`. A keyword such as `log` or `int` may precede it, and `by STEP` may follow.
pub(super) fn parse_range(text: &str) -> Result<TypedDistribution, Issue> {
    let not_a_range_issue =
        || Issue::new(ErrorCode::WrongType, "this is not a list or range", PARAMETER_FORMS_FIX);
    let text = text.trim().to_ascii_lowercase();
    let (text, step) = match text.split_once(" by ").or_else(|| text.split_once(" step ")) {
        Some((range, step)) => (range, Some(step)),
        None => (text.as_str(), None),
    };
    let (keyword, bounds_text) =
        text.split_at(text.find(|c: char| !c.is_alphabetic()).unwrap_or(0));
    // Three dots are rejected, because `0...5` could end at 5 or at 0.5.
    let (low_text, high_text) = bounds_text
        .split_once("..")
        .filter(|_| !text.contains("..."))
        .ok_or_else(not_a_range_issue)?;
    let are_integers = parses_as_integer(low_text) && parses_as_integer(high_text);
    let (is_log, is_integer) = match keyword {
        "" | "log" => (keyword == "log", are_integers),
        "uniform" | "loguniform" => (keyword != "uniform", false),
        "int" | "integer" if are_integers => (false, true),
        _ => return Err(not_a_range_issue()),
    };
    let low = Real::parse(low_text)?;
    let high = Real::parse(high_text)?;
    if low.get() >= high.get() {
        let fix = "write the lower end first, or a single value as a list";
        return Err(out_of_range("the range does not end above its start", fix));
    }
    if let Some(step) = step {
        if is_log {
            let fix = "remove the step, or list the values, such as [16, 32, 64]";
            return Err(out_of_range("a log range cannot have a step", fix));
        }
        return stepped_range([low_text, high_text, step], UpperEnd::Included);
    }
    if is_log && low.get() <= 0.0 {
        return Err(out_of_range("a log range must be positive", "start it at 1e-8, for example"));
    }
    if keyword.is_empty() && is_integer && (low.get(), high.get()) == (0.0, 1.0) {
        return Err(out_of_range("this range is ambiguous", "write 0.0..1.0, or [0, 1]"));
    }
    Ok(Distribution::Range { low, high, is_log, is_integer }.into())
}

/// The values of a range with a step. `texts` has the lower end, the upper end and the step. The
/// values are integers if all three are integers.
pub(super) fn stepped_range(
    texts: [&str; 3],
    upper_end: UpperEnd,
) -> Result<TypedDistribution, Issue> {
    let are_integers = texts.iter().all(|text| parses_as_integer(text));
    let [low, high, step] = texts.map(|text| Real::parse(text).map(Real::get));
    let [low, high, step] = [low?, high?, step?];
    if step <= 0.0 {
        return Err(out_of_range("the range does not ascend", "write a positive step"));
    }
    let last_integer = if upper_end == UpperEnd::Included { high } else { high - 1.0 };
    // Consecutive integers become an integer range instead of a list, whose length is limited.
    if are_integers && step == 1.0 && low < last_integer {
        return parse_range(&format!("int {low}..{last_integer}"));
    }
    // Rounding to the decimals that the user wrote turns 0.30000000000000004 into 0.3.
    let decimals_of = |number: f64| number.to_string().split('.').nth(1).map_or(0, str::len);
    let decimals = decimals_of(low).max(decimals_of(step));
    let number_at = |index: usize| {
        let number = low + index as f64 * step;
        // Adding 0.0 turns -0.0 into 0.0.
        format!("{number:.decimals$}").parse().unwrap_or(number) + 0.0
    };
    let is_inside =
        |number: &f64| *number < high || *number == high && upper_end == UpperEnd::Included;
    let numbers: Vec<f64> = (0..=SPEC_ENTRIES_MAX).map(number_at).take_while(is_inside).collect();
    if numbers.len() > SPEC_ENTRIES_MAX {
        let message = format!("the range has more than {SPEC_ENTRIES_MAX} steps");
        return Err(out_of_range(&message, "use a larger step, or none"));
    }
    let to_value = |number: f64| {
        ParamValue::Number(if are_integers { number.to_string() } else { format!("{number:?}") })
    };
    ValueList::new(numbers.into_iter().map(to_value).collect()).map(TypedDistribution::from)
}

fn parses_as_integer(text: &str) -> bool {
    text.trim().parse::<i64>().is_ok()
}

fn out_of_range(message: &str, fix: &str) -> Issue {
    Issue::new(ErrorCode::OutOfRange, message, fix)
}
