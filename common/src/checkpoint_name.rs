//! The names under which a job's managed checkpoints are read like outputs, as in
//! `train:checkpoint`.

use std::fmt;

/// Selects one of a task's managed checkpoints: `checkpoint`, `checkpoint@STEP`, or a *pinned* name
/// such as `checkpoint@40#7`, which refers to the same files for as long as they are kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckpointName {
    /// The training step; `None` for any step.
    pub step: Option<u64>,
    /// The checkpoint's number among those of its task; `None` for the newest one.
    pub number: Option<u64>,
}

impl CheckpointName {
    /// The name of the newest checkpoint. A declared output with this name takes precedence.
    pub const NEWEST: &str = "checkpoint";

    /// Parses a name. Returns `None` for any other text, such as the name of an output.
    #[must_use]
    pub fn parse(text: &str) -> Option<CheckpointName> {
        let (text, number) = strip_number(text, '#')?;
        let (text, step) = strip_number(text, '@')?;
        (text == CheckpointName::NEWEST).then_some(CheckpointName { step, number })
    }
}

impl fmt::Display for CheckpointName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(CheckpointName::NEWEST)?;
        self.step.map_or(Ok(()), |step| write!(f, "@{step}"))?;
        self.number.map_or(Ok(()), |number| write!(f, "#{number}"))
    }
}

/// Returns the text before `separator`, and the number after it. Without a separator, returns the
/// whole text and no number. Returns `None` if the number is invalid.
fn strip_number(text: &str, separator: char) -> Option<(&str, Option<u64>)> {
    let Some((rest, digits)) = text.split_once(separator) else { return Some((text, None)) };
    let number = digits.parse().ok().filter(|_| !digits.starts_with('+'))?;
    Some((rest, Some(number)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_checkpoint_names_are_parsed() {
        for text in ["checkpoint", "checkpoint@40", "checkpoint@40#7", "checkpoint#7"] {
            assert_eq!(CheckpointName::parse(text).unwrap().to_string(), text);
        }
        for text in ["model", "checkpoints", "checkpoint@", "checkpoint@+4", "checkpoint#7@40"] {
            assert_eq!(CheckpointName::parse(text), None, "{text}");
        }
    }
}
