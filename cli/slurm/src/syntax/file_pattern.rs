//! The patterns in the names of output files, such as `%x-%j.out`.

use super::number;

/// The widest zero padding.
const WIDTH_MAX: usize = 10;
/// The value of `%a` outside an array.
const NO_ARRAY_INDEX: u32 = u32::MAX - 1;

/// The values that a pattern can refer to.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PatternValues<'a> {
    /// The value of `SLURM_JOB_ID`, which differs for each array index. Slurm calls it `JobIDRaw`.
    pub(crate) raw_job_id: u64,
    pub(crate) array_job_id: u64,
    pub(crate) array_index: Option<u32>,
    pub(crate) job_name: &'a str,
    pub(crate) user: &'a str,
    /// `None` for the batch script.
    pub(crate) step: Option<u32>,
    pub(crate) node_name: &'a str,
    pub(crate) node_index: usize,
    /// The rank within the step. Slurm calls a rank a task.
    pub(crate) rank: usize,
}

/// Expands a pattern. As in Slurm, a backslash anywhere disables the expansion.
pub(crate) fn expand(pattern: &str, values: &PatternValues<'_>) -> String {
    if pattern.contains('\\') {
        return pattern.replace('\\', "");
    }
    let mut name = String::new();
    let mut rest = pattern;
    while let Some((literal, after_percent)) = rest.split_once('%') {
        name += literal;
        let after_width = after_percent.trim_start_matches(|c: char| c.is_ascii_digit());
        let width = number(&after_percent[..after_percent.len() - after_width.len()]);
        let mut letters = after_width.chars();
        match letters
            .next()
            .and_then(|letter| values.expand_letter(letter, width.unwrap_or(0).min(WIDTH_MAX)))
        {
            Some(value) => {
                name += &value;
                rest = letters.as_str();
            }
            None => {
                name.push('%');
                rest = after_percent;
            }
        }
    }
    name + rest
}

impl PatternValues<'_> {
    /// The text that replaces `%` and this letter; `None` if the letter is unknown.
    fn expand_letter(&self, letter: char, width: usize) -> Option<String> {
        let padded = |number: u64| format!("{number:0width$}");
        Some(match (letter, self.step) {
            ('%', _) => "%".into(),
            ('A', _) => padded(self.array_job_id),
            ('a', _) => padded(self.array_index.unwrap_or(NO_ARRAY_INDEX).into()),
            ('j', _) | ('J', None) => padded(self.raw_job_id),
            ('J', Some(step)) => format!("{}.{step}", padded(self.raw_job_id)),
            ('s', None) => "batch".into(),
            ('s', Some(step)) => padded(step.into()),
            ('N', _) => self.node_name.into(),
            ('n', _) => padded(self.node_index as u64),
            ('t', _) => padded(self.rank as u64),
            ('u', _) => self.user.into(),
            ('x', _) => self.job_name.into(),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_letters_are_replaced_once() {
        let values = PatternValues {
            raw_job_id: 8,
            array_job_id: 7,
            array_index: Some(2),
            job_name: "%j",
            step: Some(1),
            ..PatternValues::default()
        };
        for (pattern, expected) in [
            ("%x-%A_%3a-%J.out", "%j-7_002-8.1.out"),
            ("%%j-%q-%5", "%j-%q-%5"),
            ("a-\\%j", "a-%j"),
        ] {
            assert_eq!(expand(pattern, &values), expected);
        }
    }
}
