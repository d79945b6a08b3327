//! The task indices of an array, such as `0-15:4,20%2`.

use super::number;
use std::collections::BTreeSet;
use yard_proto::v1::TaskRange;

/// One more than the highest index: Slurm's `MaxArraySize`.
pub(crate) const ARRAY_SIZE_MAX: u32 = yard_common::limits::ARRAY_TASKS_MAX;

/// The value of `--array`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Array {
    /// Ascending, and never empty.
    pub(crate) indices: Vec<u32>,
    /// The most tasks that run concurrently: the number after `%`. `None` if that is absent or 0.
    pub(crate) running_max: Option<u32>,
}

impl Array {
    pub(crate) fn parse(text: &str) -> Option<Array> {
        let (indices, running_max) = match text.split_once('%') {
            Some((indices, limit)) => (indices, Some(number(limit)?).filter(|limit| *limit > 0)),
            None => (text, None),
        };
        Some(Array { indices: parse(indices)?, running_max })
    }
}

/// Parses a list of indices and ranges, which may be in brackets.
pub(crate) fn parse(text: &str) -> Option<Vec<u32>> {
    let mut indices = BTreeSet::new();
    for item in text.trim_start_matches('[').trim_end_matches(']').split(',') {
        let (range, step) = item.trim().split_once(':').unwrap_or((item.trim(), "1"));
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let first: u32 = number(first)?;
        let last = number(last).filter(|last| (first..ARRAY_SIZE_MAX).contains(last))?;
        indices.extend((first..=last).step_by(number(step).filter(|step| *step > 0)?));
    }
    Some(indices.into_iter().collect())
}

/// The distance between ascending indices, if they are evenly spaced.
pub(crate) fn stride(indices: &[u32]) -> Option<u32> {
    let mut distances = indices.windows(2).map(|pair| pair[1] - pair[0]);
    let first = distances.next()?;
    distances.all(|distance| distance == first).then_some(first)
}

/// Formats ascending indices as ranges.
pub(crate) fn format(indices: &[u32]) -> String {
    if let ([first, _, .., last], Some(stride @ 2..)) = (indices, stride(indices)) {
        return format!("{first}-{last}:{stride}");
    }
    let format_range = |range: TaskRange| match range.len {
        1 => range.first.to_string(),
        len => format!("{}-{}", range.first, range.first + len - 1),
    };
    Vec::from_iter(ranges(indices).map(format_range)).join(",")
}

/// The ranges of consecutive indices.
pub(crate) fn ranges(indices: &[u32]) -> impl Iterator<Item = TaskRange> {
    let runs = indices.chunk_by(|a, b| a + 1 == *b);
    runs.map(|run| TaskRange { first: run[0], len: run.len() as u32 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indices_are_sorted_and_merged_into_ranges() {
        for (text, expected) in [("9,2,4-5,5", "2,4-5,9"), ("1-8:3", "1-7:3"), ("[0-1]", "0-1")] {
            assert_eq!(format(&parse(text).unwrap()), expected);
        }
        assert_eq!(Array::parse("0-1%0"), Some(Array { indices: vec![0, 1], running_max: None }));
        for text in ["", "5-1", "x", "1-4:0", "0-1000000", "-1", "1%x"] {
            assert_eq!(Array::parse(text), None, "{text}");
        }
    }
}
