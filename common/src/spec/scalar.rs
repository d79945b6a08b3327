//! Parses keywords, booleans, counts and amounts, and rejects unquoted scalars on which YAML
//! parsers disagree. Times are in `time.rs`, and names and paths in `text.rs`.

use super::json::Json;
use super::json_schema::{DECIMAL_PATTERN, Schema};
use super::nearest::closest_match;
use super::problem::Issue;
use super::tree::{Node, Value};
use super::typography::normalize_typography;
use super::walk::{JsonDetail, Scalar, SpecValue, Walk};
use crate::amount::AmountError;
use crate::{Bytes, Cpus, ErrorCode};
use std::borrow::Cow;
use std::str::FromStr;

/// Rejects an unquoted scalar that some YAML parsers would read as a boolean or as a number in an
/// unusual notation.
pub(crate) fn check_unambiguous(text: &str) -> Result<(), Issue> {
    const BOOLEANS: [&str; 6] = ["y", "n", "yes", "no", "on", "off"];
    let lowercase = text.to_ascii_lowercase();
    let is_capitalized_boolean =
        matches!(lowercase.as_str(), "true" | "false") && lowercase != text;
    let misreading = if BOOLEANS.contains(&lowercase.as_str()) || is_capitalized_boolean {
        "a boolean"
    } else if is_sexagesimal(&lowercase) {
        "a base-60 number"
    } else if is_non_decimal(&lowercase) {
        "a number in another base"
    } else if has_digit_separators(&lowercase) {
        "a number with separators"
    } else if is_special_float(&lowercase) {
        "infinity or NaN"
    } else {
        return Ok(());
    };
    let boolean_hint = match lowercase.as_str() {
        "y" | "yes" | "on" | "true" => " for the text, or true",
        "n" | "no" | "off" | "false" => " for the text, or false",
        _ => "",
    };
    let message = format!("some YAML parsers read this as {misreading}");
    let fix = format!("write \"{text}\"{boolean_hint}");
    Err(Issue::new(ErrorCode::AmbiguousScalar, message, fix))
}

/// Rejects a number whose value depends on the YAML parser: `010` is 8 for some, and 10 for others.
pub(crate) fn check_decimal(text: &str) -> Result<(), Issue> {
    if !is_non_decimal(&text.to_ascii_lowercase()) {
        return Ok(());
    }
    let message = "some YAML parsers read this as a number in another base";
    let digits = text.trim_start_matches('0');
    let fix = if digits.bytes().all(|byte| byte.is_ascii_digit()) && !digits.is_empty() {
        format!("write {digits}")
    } else {
        "write it in decimal digits".into()
    };
    Err(Issue::new(ErrorCode::AmbiguousScalar, message, fix))
}

fn strip_sign(text: &str) -> &str {
    text.strip_prefix(['+', '-']).unwrap_or(text)
}

/// Whether `text` is a base-60 number of YAML 1.1, such as `190:20:30` or `22:22`.
fn is_sexagesimal(text: &str) -> bool {
    let mut parts = strip_sign(text).split(':');
    let is_digits = |part: &str| {
        !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit() || byte == b'_')
    };
    let is_first_part_valid =
        parts.next().is_some_and(|part| is_digits(part) && !part.starts_with('_'));
    let mut later_part_count = 0;
    let are_later_parts_valid = parts.all(|part| {
        later_part_count += 1;
        let whole = part.split_once('.').map_or(part, |(whole, _)| whole);
        is_digits(whole) && whole.len() <= 2 && (whole.len() == 1 || whole.as_bytes()[0] < b'6')
    });
    is_first_part_valid && are_later_parts_valid && later_part_count > 0
}

/// Whether `text` is a non-decimal number, such as `0o17`, `0x1f` or `0b101`. This includes `0123`,
/// which only some parsers read as octal.
fn is_non_decimal(text: &str) -> bool {
    let text = strip_sign(text);
    let has_base_prefix = ["0o", "0x", "0b"].iter().any(|prefix| {
        text.strip_prefix(prefix).is_some_and(|digits| {
            !digits.is_empty()
                && digits.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'_')
        })
    });
    let has_leading_zero =
        text.len() > 1 && text.starts_with('0') && text.bytes().all(|byte| byte.is_ascii_digit());
    has_base_prefix || has_leading_zero
}

/// Whether `text` is a number with digit separators, such as `1_000`.
fn has_digit_separators(text: &str) -> bool {
    let text = strip_sign(text);
    text.contains('_')
        && text.starts_with(|c: char| c.is_ascii_digit())
        && text.bytes().all(|byte| byte.is_ascii_digit() || matches!(byte, b'_' | b'.'))
}

fn is_special_float(text: &str) -> bool {
    matches!(strip_sign(text), ".inf" | ".nan")
}

/// Parses one of the keywords in `choices`, ignoring case.
pub(crate) fn parse_keyword<T: Copy>(
    text: &str,
    choices: &[T],
    as_str: impl Fn(T) -> &'static str,
) -> Result<T, Issue> {
    if let Some(choice) = choices.iter().find(|word| as_str(**word).eq_ignore_ascii_case(text)) {
        return Ok(*choice);
    }
    let words: Vec<&str> = choices.iter().map(|word| as_str(*word)).collect();
    let suggestion = closest_match(text, words.iter().copied());
    let message = format!("valid values are {}", words.join(", "));
    let fix = match suggestion {
        Some(word) => format!("write {word}"),
        None => "write one of the valid values".into(),
    };
    Err(Issue::new(ErrorCode::UnknownValue, message, fix)
        .with_suggestion(suggestion.map(str::to_string)))
}

impl Scalar for bool {
    const EXPECTED: &'static str = "true or false";

    fn parse(text: &str) -> Result<bool, Issue> {
        match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "y" => Ok(true),
            "false" | "no" | "off" | "n" => Ok(false),
            _ => {
                let suggestion = closest_match(text, ["true", "false"].into_iter());
                let fix = format!("write {}", suggestion.unwrap_or("true or false"));
                let issue = Issue::new(ErrorCode::WrongType, "this is not true or false", fix);
                Err(issue.with_suggestion(suggestion.map(str::to_string)))
            }
        }
    }

    fn to_json(&self) -> Json {
        Json::Bool(*self)
    }

    fn scalar_schema() -> Schema {
        Schema::boolean()
    }
}

/// A whole number from `MIN` to `MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Count<const MIN: u32, const MAX: u32>(u32);

impl<const MIN: u32, const MAX: u32> Count<MIN, MAX> {
    /// Returns `None` if `value` is out of range.
    #[must_use]
    pub const fn new(value: u32) -> Option<Self> {
        if MIN <= value && value <= MAX { Some(Count(value)) } else { None }
    }

    /// The smallest valid count, `MIN`.
    pub const SMALLEST: Self = Count(MIN);

    /// The number.
    #[must_use]
    pub const fn get(self) -> u32 {
        self.0
    }

    /// A count that is known to be in range, such as a default. Panics if it is out of range; in a
    /// constant, that is a compile error.
    pub(crate) const fn constant(value: u32) -> Self {
        assert!(MIN <= value && value <= MAX, "constant outside its range");
        Count(value)
    }
}

impl<const MIN: u32, const MAX: u32> Scalar for Count<MIN, MAX> {
    const EXPECTED: &'static str = "a whole number";

    fn parse(text: &str) -> Result<Self, Issue> {
        parse_integer(text, MIN.into(), MAX.into()).map(|value| Count(value as u32))
    }

    fn to_json(&self) -> Json {
        Json::Int(self.0.into())
    }

    fn is_unlimited(text: &str) -> bool {
        is_unlimited_keyword(text)
    }

    fn scalar_name() -> String {
        match MAX {
            u32::MAX => format!("integer, at least {MIN}"),
            _ if MIN == MAX => format!("`{MIN}`"),
            _ => format!("integer, {MIN} to {MAX}"),
        }
    }
}

/// The keywords for "no limit".
pub(crate) const UNLIMITED_KEYWORDS: [&str; 5] =
    ["unlimited", "infinite", "infinity", "inf", "never"];

/// Whether the lower-case `text` is a keyword for "no limit".
pub(crate) fn is_unlimited_keyword(text: &str) -> bool {
    UNLIMITED_KEYWORDS.contains(&text)
}

/// Replaces a decimal comma by a point, for a suggested fix: `1,5TB` becomes `1.5TB`. Returns
/// `None` unless one or two digits follow the comma, because the comma may otherwise be a thousands
/// separator.
pub(crate) fn with_decimal_point(text: &str) -> Option<String> {
    let (whole, rest) = text.split_once(',')?;
    let decimal_count = rest.bytes().take_while(u8::is_ascii_digit).count();
    let is_number = whole.bytes().all(|byte| byte.is_ascii_digit()) && !whole.is_empty();
    let is_decimal =
        is_number && (decimal_count == 1 || decimal_count == 2) && !rest.contains([',', '.']);
    is_decimal.then(|| format!("{whole}.{rest}"))
}

/// Expands the exponent of a number, which JSON encoders may write: `5E-01` becomes `0.5`. Returns
/// any other text unchanged.
pub(crate) fn without_exponent(text: &str) -> Cow<'_, str> {
    let expand = || {
        let (sign, rest) = text.strip_prefix('-').map_or(("", text), |rest| ("-", rest));
        let (mantissa, exponent) = rest.split_once(['e', 'E'])?;
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
        let is_digits =
            |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
        let exponent = exponent.parse::<i8>().ok();
        let exponent = exponent.filter(|_| is_digits(whole) && is_digits(fraction))?;
        let zeros = "0".repeat(exponent.unsigned_abs().into());
        let digits = format!("{zeros}{whole}{fraction}{zeros}");
        let point_index = (zeros.len() + whole.len()).checked_add_signed(exponent.into())?;
        let (whole, fraction) = digits.split_at(point_index);
        let whole = whole.trim_start_matches('0');
        let fraction = fraction.trim_end_matches('0');
        let point = if fraction.is_empty() { "" } else { "." };
        Some(format!("{sign}{whole:0>1}{point}{fraction}"))
    };
    expand().map_or(Cow::Borrowed(text), Cow::Owned)
}

/// Reads a whole number from `min` to `max`.
pub(crate) fn parse_integer(text: &str, min: i64, max: i64) -> Result<i64, Issue> {
    let text = &*without_exponent(text);
    // Accept `2.0`, which is written by programs that store all numbers as floats.
    let decimal_parts = text.split_once('.').filter(|(_, fraction)| !fraction.is_empty());
    let text = match decimal_parts {
        Some((whole, fraction)) if fraction.bytes().all(|byte| byte == b'0') => whole,
        _ => text,
    };
    let digits = text.strip_prefix('-').unwrap_or(text);
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        let fix = format!("write digits, from {min} to {max}");
        return Err(Issue::new(ErrorCode::WrongType, "this is not a whole number", fix));
    }
    // If the digits overflow an `i64`, only the sign matters for the range error.
    let saturated = if text.starts_with('-') { i64::MIN } else { i64::MAX };
    let value = text.parse().unwrap_or(saturated);
    if min <= value && value <= max {
        return Ok(value);
    }
    let nearest_bound = value.clamp(min, max);
    let message = format!("from {min} to {max} is allowed");
    let issue = Issue::new(ErrorCode::OutOfRange, message, "write a number in this range");
    Err(issue.with_suggestion(Some(nearest_bound.to_string())))
}

/// Parses an amount of memory or CPUs. `example` is a valid amount, which the fix shows if there is
/// no more specific advice.
fn parse_amount<T: FromStr<Err = AmountError>>(text: &str, example: &str) -> Result<T, Issue> {
    let text = &*without_exponent(text);
    text.parse().map_err(|error: AmountError| {
        let is_amount = |text: &String| text.parse::<T>().is_ok();
        let format_fix = |text: &str| format!("write {text}");
        let (code, suggestion) = match &error {
            AmountError::UnitMissing => {
                let fix = format!("write {text}GiB or {text}MiB");
                return Issue::new(ErrorCode::BadUnit, error.to_string(), fix);
            }
            // French units end in `o` for octet: suggest `64GB` for `64Go`.
            AmountError::UnitUnknown(unit) if unit.to_ascii_lowercase().ends_with('o') => {
                let with_byte_unit = text.get(..text.len() - 1).map(|text| format!("{text}B"));
                (ErrorCode::BadUnit, with_byte_unit)
            }
            AmountError::UnitUnknown(_) => (ErrorCode::BadUnit, None),
            AmountError::NotANumber => (ErrorCode::WrongType, None),
            AmountError::TooFine(_) | AmountError::TooLarge => (ErrorCode::OutOfRange, None),
        };
        let suggestion = suggestion.or_else(|| with_decimal_point(text)).filter(is_amount);
        let fix = match (&suggestion, &error) {
            (Some(suggestion), _) => format_fix(suggestion),
            (None, AmountError::TooFine(_)) => "round it".into(),
            (None, AmountError::TooLarge) => "write a smaller amount".into(),
            (None, _) => format!("write for example {example}"),
        };
        Issue::new(code, error.to_string(), fix).with_suggestion(suggestion)
    })
}

/// Whether `text` is a keyword such as `all`, which users write instead of an amount to request all
/// of a node's capacity.
pub(crate) fn is_whole_node_keyword(text: &str) -> bool {
    matches!(text.to_ascii_lowercase().as_str(), "all" | "max" | "full" | "*" | "unlimited")
}

fn whole_node_issue() -> Issue {
    let fix = "leave it out, and write exclusive: true for whole nodes";
    Issue::new(ErrorCode::WrongType, "this is not an amount", fix)
}

impl Scalar for Bytes {
    const EXPECTED: &'static str = "an amount such as 64GiB";

    fn parse(text: &str) -> Result<Bytes, Issue> {
        if is_whole_node_keyword(text) {
            Err(whole_node_issue())
        } else {
            parse_amount(text, "64GiB")
        }
    }

    fn scalar_schema() -> Schema {
        let unit = "[kmgtpKMGTP][iI]?[bB]?|[bB]";
        let zero = "[0.]+([eE][-+]?[0-9]+)?";
        Schema::quantity(format!(r"{DECIMAL_PATTERN}\s*({unit})|{zero}"))
    }

    fn to_json(&self) -> Json {
        Json::Text(self.to_string())
    }

    fn is_unlimited(text: &str) -> bool {
        is_unlimited_keyword(text)
    }
}

/// Parses a number of CPUs with an optional unit: `8 cores`, or `500m` for millicores, as in
/// Kubernetes.
fn parse_cpus(text: &str) -> Result<Cpus, Issue> {
    let number_end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(number_end);
    match unit.trim_start().to_ascii_lowercase().as_str() {
        "c" | "core" | "cores" | "cpu" | "cpus" | "vcpu" | "vcpus" | "threads" => {
            parse_amount(number, "8")
        }
        "m" if !number.contains('.') => {
            let millicores = parse_integer(number, 1, u32::MAX.into())?;
            Ok(Cpus(u32::try_from(millicores).unwrap_or(u32::MAX)))
        }
        _ if is_whole_node_keyword(text) => Err(whole_node_issue()),
        _ => parse_amount(text, "8 or 0.5"),
    }
}

impl Scalar for Cpus {
    const EXPECTED: &'static str = "a number of CPUs such as 8 or 0.5";

    fn parse(text: &str) -> Result<Cpus, Issue> {
        match parse_cpus(text)? {
            Cpus(0) => Err(Issue::new(
                ErrorCode::OutOfRange,
                "the number of CPUs cannot be zero",
                "write at least 0.001, or auto",
            )),
            cpus => Ok(cpus),
        }
    }

    fn to_json(&self) -> Json {
        let Cpus(millicores) = *self;
        if millicores.is_multiple_of(1000) {
            Json::Int(i64::from(millicores / 1000))
        } else {
            Json::Text(self.to_string())
        }
    }
}

/// A value, or `auto` to let the cluster choose one that suits the job's pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Auto<T> {
    /// Chosen by the cluster.
    Auto,
    /// Set by the user.
    Fixed(T),
}

impl<T: Copy> Auto<T> {
    /// The value that the user set, or `None` for `auto`.
    #[must_use]
    pub fn fixed(self) -> Option<T> {
        match self {
            Auto::Auto => None,
            Auto::Fixed(value) => Some(value),
        }
    }
}

/// A value, or `max`: as much as the node allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Limit<T> {
    /// As high as the node allows.
    Max,
    /// An explicit limit.
    At(T),
}

/// Implements [`SpecValue`] for an enum with two variants: a keyword, and a value of type `T`.
/// `$synonyms` are the other spellings of the keyword.
macro_rules! keyword_or_value {
    (
        $name:ident, $keyword:literal, $synonyms:expr,
        $keyword_variant:ident, $value_variant:ident
    ) => {
        impl<T: SpecValue> SpecValue for $name<T> {
            fn read(node: &Node, walk: &mut Walk) -> Option<$name<T>> {
                let lowercase_text = match &node.value {
                    Value::Scalar(text, _) => normalize_typography(text).to_ascii_lowercase(),
                    Value::List(_) | Value::Map(_) => String::new(),
                };
                if lowercase_text == $keyword || $synonyms.contains(&lowercase_text.as_str()) {
                    Some($name::$keyword_variant)
                } else {
                    T::read(node, walk).map($name::$value_variant)
                }
            }

            fn write(&self, detail: JsonDetail) -> Json {
                match self {
                    $name::$keyword_variant => Json::Text($keyword.into()),
                    $name::$value_variant(value) => value.write(detail),
                }
            }

            fn type_name() -> String {
                format!("{}, or `{}`", T::type_name(), $keyword)
            }

            fn schema() -> Schema {
                T::schema().or_words([$keyword]).or_words($synonyms)
            }
        }
    };
}

keyword_or_value!(Auto, "auto", ["default"], Auto, Fixed);
keyword_or_value!(Limit, "max", UNLIMITED_KEYWORDS, Max, At);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_yaml_scalars_are_rejected() {
        for text in [
            "yes", "No", "on", "OFF", "y", "True", "FALSE", "0123", "0o17", "0x1F", "12:30:45",
            "22:22", "-1:30", "1_000", ".inf", "-.NaN", "0022", "1:30.5",
        ] {
            let issue = check_unambiguous(text).unwrap_err();
            assert_eq!(issue.code, ErrorCode::AmbiguousScalar, "{text}");
            assert!(issue.fix.contains(&format!("\"{text}\"")), "{}", issue.fix);
        }
        for text in [
            "true",
            "false",
            "0",
            "0.5",
            "8",
            "1-12:00:00",
            "h100:8",
            "0-199%16",
            "1e-4",
            "yes!",
            "nodes",
            "10.0.0.4:/x",
            "2026-01-01T00:00:00Z",
            "22:80",
            "99:99",
            "",
            "-",
            "0..9",
            "_1",
        ] {
            assert_eq!(check_unambiguous(text), Ok(()), "{text}");
        }
    }

    #[test]
    fn exponents_are_expanded_exactly() {
        for (text, expected) in [
            ("5E-01", "0.5"),
            ("1.25e+2", "125"),
            ("-1e3", "-1000"),
            ("0.0e0", "0"),
            ("12.5e-4", "0.00125"),
            ("1e999", "1e999"),
            ("1e3MiB", "1e3MiB"),
        ] {
            assert_eq!(without_exponent(text), expected);
        }
    }

    #[test]
    fn integers_are_range_checked_and_the_nearest_bound_is_suggested() {
        assert_eq!(parse_integer("-5", -10, 10), Ok(-5));
        assert_eq!(parse_integer("2.0", -10, 10), Ok(2));
        for (text, nearest) in [("11", "10"), ("-99999999999999999999", "-10")] {
            let issue = parse_integer(text, -10, 10).unwrap_err();
            assert_eq!(issue.code, ErrorCode::OutOfRange);
            assert_eq!(issue.suggestion.as_deref(), Some(nearest));
        }
        for text in ["", "-", "1.5", "four", "15e-1", "1e", "e1", "+1", "--1", "１"] {
            assert_eq!(parse_integer(text, -10, 10).unwrap_err().code, ErrorCode::WrongType);
        }
    }

    #[test]
    fn invalid_amounts_get_a_specific_fix() {
        for (text, code, fix) in [
            ("64", ErrorCode::BadUnit, "write 64GiB or 64MiB"),
            ("1,5TB", ErrorCode::BadUnit, "write 1.5TB"),
            ("1,500MB", ErrorCode::BadUnit, "write for example 64GiB"),
            ("64Go", ErrorCode::BadUnit, "write 64GB"),
            ("64 bananas", ErrorCode::BadUnit, "write for example 64GiB"),
            ("lots", ErrorCode::WrongType, "write for example 64GiB"),
            ("0.3B", ErrorCode::OutOfRange, "round it"),
            ("99999PiB", ErrorCode::OutOfRange, "write a smaller amount"),
        ] {
            let issue = <Bytes as Scalar>::parse(text).unwrap_err();
            assert_eq!((issue.code, issue.fix.as_str()), (code, fix), "{text}");
        }
        assert!(<Bytes as Scalar>::parse("all").unwrap_err().fix.contains("exclusive: true"));
    }

    #[test]
    fn cpu_counts_accept_a_unit_suffix() {
        for (text, millicores) in
            [("0.5", 500), ("8 cores", 8000), ("4c", 4000), ("500m", 500), ("2 vCPUs", 2000)]
        {
            assert_eq!(<Cpus as Scalar>::parse(text), Ok(Cpus(millicores)), "{text}");
        }
        assert_eq!(<Cpus as Scalar>::parse("4,5").unwrap_err().fix, "write 4.5");
        assert_eq!(<Cpus as Scalar>::parse("0.5").unwrap().to_json(), Json::Text("0.5".into()));
        assert_eq!(<Cpus as Scalar>::parse("0").unwrap_err().code, ErrorCode::OutOfRange);
    }

    #[test]
    fn booleans_accept_yaml_keywords_but_not_numbers() {
        for (text, value) in [("true", true), ("True", true), ("yes", true), ("OFF", false)] {
            assert_eq!(bool::parse(text), Ok(value), "{text}");
        }
        assert_eq!(bool::parse("treu").unwrap_err().suggestion.as_deref(), Some("true"));
        assert_eq!(bool::parse("1").unwrap_err().code, ErrorCode::WrongType);
    }
}
