//! Reads numbers as programs print them, and finds the complete number when a pattern has captured
//! only a part of it.
//!
//! **Invariant:** a text that could mean two different numbers is not read as either.

use regex_lite::Regex;
use std::ops::Range;

/// The characters that separate groups of three digits.
const GROUP_SEPARATORS: [char; 5] = [',', '_', '\'', '\u{a0}', '\u{202f}'];
/// The characters that may follow a number in a sentence or a list.
const TRAILING_PUNCTUATION: [char; 7] = ['.', ',', ';', ':', ')', ']', '}'];
/// Substrings of the type names that Python prints around a number, as in `tensor(0.25)` or
/// `np.float64(0.25)`.
const NUMBER_TYPE_SUBSTRINGS: [&str; 5] = ["tensor", "float", "array", "np.int", "decimal"];
/// Matches a number with Fortran's `D` exponent, such as `1.0D-03`, but not `1d12` or `2D-3`.
const FORTRAN_NUMBER: &str = r"\d+(?:\.\d*[dD][-+]?\d+|D[-+]\d\d+)\b";
const UNICODE_MINUS: char = '\u{2212}';

/// Finds numbers in log lines.
#[derive(Debug)]
pub(crate) struct NumberFinder {
    /// Matches digits with all their separators and their exponent, but without a sign.
    with_commas: Regex,
    /// The same, for lines in which commas separate values.
    without_commas: Regex,
    /// Matches a number that is printed like a function call, and captures the number. An example
    /// is `tensor(0.25, device='cuda:0')`.
    call: Regex,
}

impl NumberFinder {
    pub(crate) fn new() -> NumberFinder {
        let compile = |pattern: &str| Regex::new(pattern).expect("the pattern is valid");
        let number = |separators: &str| {
            compile(&format!(
                "{FORTRAN_NUMBER}|\
                 \\d+(?:[{separators}]\\d+|[_'\u{a0}\u{202f}]\\d{{3}})*(?:\\.?[eE][-+]?\\d+)?"
            ))
        };
        NumberFinder {
            with_commas: number(".,"),
            without_commas: number("."),
            call: compile(r"^[A-Za-z][\w.]*\((?:\[([-+.\w]+)\]|([-+.\w]+))(?:\)|, *[A-Za-z])"),
        }
    }

    /// Extends `capture` to the complete number: a capture of `1.5` in `1.5e-3` yields the range of
    /// `1.5e-3`. If the capture is not a number, returns its range without trailing punctuation.
    pub(crate) fn complete_number(
        &self,
        line: &str,
        capture: Range<usize>,
        commas_separate_values: bool,
    ) -> Range<usize> {
        let text = line[capture.clone()].trim_start();
        let start = capture.end - text.len();
        let call = self.call.captures(&line[start..]).filter(|call| names_number_type(&call[0]));
        if let Some(argument) = call.and_then(|call| call.get(1).or(call.get(2))) {
            return start + argument.start()..start + argument.end();
        }
        let text = text.trim_end().trim_end_matches(TRAILING_PUNCTUATION);
        let end = start + text.len();
        let Some(digit_offset) = text.find(|character: char| character.is_ascii_digit()) else {
            return start..end;
        };
        let find_unsigned_number = |regex: &Regex| {
            let mut ranges = regex.find_iter(line).map(|found| found.range());
            ranges.find(|range| range.contains(&(start + digit_offset))).unwrap_or(start..end)
        };
        let mut number = find_unsigned_number(&self.with_commas);
        if commas_separate_values || is_list(&line[number.clone()]) {
            number = find_unsigned_number(&self.without_commas);
        }
        // In a name such as `ckpt_5_100`, underscores separate numbers.
        if line[..number.start].ends_with('_') && line[number.clone()].contains('_') {
            return start..end;
        }
        start.min(start_with_prefix(line, number.start))..end.max(number.end)
    }
}

/// Reads a number such as `1e-5`, `1.0D-03`, `1,234.5`, `0,25`, `nan` or `tensor(0.25)`.
pub(crate) fn parse(text: &str) -> Option<f64> {
    let text = text.trim();
    if let Ok(number) = text.parse() {
        return Some(number);
    }
    if let Some((function, argument)) = text.strip_suffix(')').and_then(|call| call.split_once('('))
    {
        return argument.parse().ok().filter(|_| names_number_type(function));
    }
    let text = text.replace(UNICODE_MINUS, "-");
    if (text.contains('.') && text.contains(['d', 'D']))
        || text.contains("D-")
        || text.contains("D+")
    {
        return text.replace(['d', 'D'], "e").parse().ok();
    }
    if has_ambiguous_comma(&text) {
        return None;
    }
    let (integer, fraction) = text.split_at(text.find('.').unwrap_or(text.len()));
    match without_group_separators(integer) {
        Some(digits) => format!("{digits}{fraction}").parse().ok(),
        // A comma can only be a decimal comma here. If the text also has a point, parsing fails.
        None => text.replacen(',', ".", 1).parse().ok(),
    }
}

/// Whether a text is like `1,234`, which is a thousand times larger in English than in German.
pub(crate) fn has_ambiguous_comma(text: &str) -> bool {
    text.matches(GROUP_SEPARATORS).eq([","]) && without_group_separators(text).is_some()
}

/// An integer such as `-1,234,567` without its separators; `None` if it is not grouped like that.
pub(crate) fn without_group_separators(text: &str) -> Option<String> {
    is_grouped(text, &GROUP_SEPARATORS).then(|| text.replace(GROUP_SEPARATORS, ""))
}

fn names_number_type(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    NUMBER_TYPE_SUBSTRINGS.iter().any(|name| text.contains(name))
}

/// Whether a text is an integer whose groups of three digits are divided by `separators`.
fn is_grouped(text: &str, separators: &[char]) -> bool {
    let are_digits = |group: &str| group.bytes().all(|byte| byte.is_ascii_digit());
    let Some((first_group, other_groups)) =
        text.trim_start_matches(['-', '+']).split_once(separators)
    else {
        return false;
    };
    (1..=3).contains(&first_group.len())
        && !first_group.starts_with('0')
        && are_digits(first_group)
        && other_groups.split(separators).all(|group| group.len() == 3 && are_digits(group))
}

/// Whether digits with separators are a list such as `0.1,0.2`: a comma follows a decimal point.
/// `1.234,5` does not count as a list, since it could also be one number in German notation.
fn is_list(digits: &str) -> bool {
    digits.rsplit_once(',').is_some_and(|(before_comma, after_comma)| {
        before_comma.contains('.')
            && (after_comma.contains('.') || !is_grouped(before_comma, &['.']))
    })
}

/// The start of the number whose first digit is at `digits_start`, including any minus sign and
/// leading decimal point. The hyphen of `epoch-3` and the dots of `loss...3` are not included.
fn start_with_prefix(line: &str, digits_start: usize) -> usize {
    let mut start = digits_start;
    for prefixes in [&['.'][..], &['-', UNICODE_MINUS]] {
        if let Some(before) = line[..start].strip_suffix(prefixes)
            && !before.ends_with(char::is_alphanumeric)
            && !before.ends_with(prefixes)
        {
            start = before.len();
        }
    }
    start
}
