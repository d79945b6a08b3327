//! Lists of nodes such as `gpu[08-11,15],cpu3`.

use super::{list, number};

/// The most names that a list may expand to.
const NAMES_MAX: usize = 100_000;
/// The most digits to which the numbers of a range may be padded.
const WIDTH_MAX: usize = 32;

/// The names in a list, in order; `None` if it is invalid or too long.
pub(crate) fn expand(text: &str) -> Option<Vec<String>> {
    let mut names = Vec::new();
    for item in list(text).flat_map(str::split_whitespace) {
        names.extend(expand_item(item)?);
        if names.len() > NAMES_MAX {
            return None;
        }
    }
    Some(names)
}

/// Joins names, and folds adjacent ones that differ only in a final number. The order is kept.
pub(crate) fn compress(names: &[impl AsRef<str>]) -> String {
    let names: Vec<NumberedName<'_>> =
        names.iter().map(|name| split_number(name.as_ref())).collect();
    let share_brackets = |a: &NumberedName<'_>, b: &NumberedName<'_>| {
        a.prefix == b.prefix && !a.digits.is_empty() && !b.digits.is_empty()
    };
    let format_group = |group: &[NumberedName<'_>]| match group {
        [name] => format!("{}{}", name.prefix, name.digits),
        _ => {
            let ranges = group.chunk_by(NumberedName::directly_precedes).map(|range| match range {
                [first, .., last] => format!("{}-{}", first.digits, last.digits),
                _ => range[0].digits.into(),
            });
            format!("{}[{}]", group[0].prefix, Vec::from_iter(ranges).join(","))
        }
    };
    Vec::from_iter(names.chunk_by(share_brackets).map(format_group)).join(",")
}

/// Formats per-node counts, with repetitions folded: `4(x2),3`.
pub(crate) fn format_counts(counts: &[u32]) -> String {
    let runs = counts.chunk_by(|a, b| a == b).map(|run| match run {
        [count] => count.to_string(),
        _ => format!("{}(x{})", run[0], run.len()),
    });
    Vec::from_iter(runs).join(",")
}

/// The names in one item of a list, such as `r[1-2]-n[1,3]`.
fn expand_item(mut rest: &str) -> Option<Vec<String>> {
    let mut names = vec![String::new()];
    while let Some((prefix, after_prefix)) = rest.split_once('[') {
        let (ranges, suffix) = after_prefix.split_once(']')?;
        let numbers = expand_ranges(ranges)?;
        if names.len() * numbers.len() > NAMES_MAX {
            return None;
        }
        let extend = |name: &String| {
            Vec::from_iter(numbers.iter().map(|number| format!("{name}{prefix}{number}")))
        };
        names = names.iter().flat_map(extend).collect();
        rest = suffix;
    }
    (!rest.contains(']')).then(|| names.into_iter().map(|name| name + rest).collect())
}

/// The numbers in one pair of brackets, such as `08-11,15`. The numbers of a range are padded with
/// zeros to the width of its first number.
fn expand_ranges(ranges: &str) -> Option<Vec<String>> {
    let mut numbers = Vec::new();
    for range in ranges.split(',') {
        let (first_text, last_text) = range.split_once('-').unwrap_or((range, range));
        let first: usize = number(first_text)?;
        let last: usize = number(last_text)?;
        let width = first_text.len();
        let remaining_count = NAMES_MAX - numbers.len().min(NAMES_MAX);
        if last.checked_sub(first)? > remaining_count || width > WIDTH_MAX {
            return None;
        }
        numbers.extend((first..=last).map(|number| format!("{number:0width$}")));
    }
    Some(numbers)
}

/// A name that is split before its final digits. `digits` is empty if it does not end in a number.
struct NumberedName<'a> {
    prefix: &'a str,
    digits: &'a str,
}

impl NumberedName<'_> {
    fn directly_precedes(&self, next: &NumberedName<'_>) -> bool {
        let width = self.digits.len();
        let successor = number::<u64>(self.digits).and_then(|number| number.checked_add(1));
        successor.is_some_and(|number| format!("{number:0width$}") == next.digits)
    }
}

fn split_number(name: &str) -> NumberedName<'_> {
    let prefix = name.trim_end_matches(|c: char| c.is_ascii_digit());
    NumberedName { prefix, digits: &name[prefix.len()..] }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compression_is_undone_by_expansion() {
        for text in ["gpu[08-11,15],cpu3", "n[9-10,2],login,login", "n[1,02]", ""] {
            assert_eq!(compress(&expand(text).unwrap()), text);
        }
        assert_eq!(expand("r[1-2]-n[1,3]").unwrap(), ["r1-n1", "r1-n3", "r2-n1", "r2-n3"]);
    }

    #[test]
    fn invalid_and_huge_lists_are_refused() {
        for text in ["n[2-1]", "n[1", "n1]", "n[a]", "n[1-99999999999]", "a[1-999]b[1-999]"] {
            assert_eq!(expand(text), None, "{text}");
        }
    }
}
