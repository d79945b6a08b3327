//! Signals, by their numbers on Linux, where jobs run.

use super::number;
use serde::{Deserialize, Serialize};
use yard_present::text::signal_name;

pub(crate) const KILL: i32 = 9;
/// The highest signal that is not a real-time signal.
const STANDARD_SIGNAL_MAX: u8 = 31;
/// The seconds before the time limit at which `--signal` is sent by default.
const DEFAULT_LEAD_S: u32 = 60;

/// The value of `--signal`: `[B:]SIGNAL[@SECONDS]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TimeLimitSignal {
    pub(crate) signal: i32,
    /// How long before the time limit it is sent.
    pub(crate) lead_s: u32,
    /// Whether the batch shell receives it instead of the steps.
    pub(crate) is_for_batch_shell: bool,
}

impl TimeLimitSignal {
    pub(crate) fn parse(text: &str) -> Option<TimeLimitSignal> {
        // The flag `R` is accepted but ignored, because it concerns only Slurm's reservations.
        let (flags, rest) = text.split_once(':').unwrap_or(("", text));
        let (signal, lead_s) = match rest.split_once('@') {
            Some((signal, lead)) => (signal, number(lead)?),
            None => (rest, DEFAULT_LEAD_S),
        };
        let flags = Some(flags.to_ascii_uppercase())
            .filter(|flags| flags.chars().all(|c| "BR".contains(c)))?;
        Some(TimeLimitSignal {
            signal: parse(signal)?,
            lead_s,
            is_for_batch_shell: flags.contains('B'),
        })
    }
}

/// Parses `USR1`, `SIGUSR1` or `10`.
pub(crate) fn parse(text: &str) -> Option<i32> {
    let name = format!("SIG{}", text.trim().to_ascii_uppercase().trim_start_matches("SIG"));
    let matches =
        |signal: &u8| number(text) == Some(*signal) || signal_name(*signal).as_ref() == Some(&name);
    (1..=STANDARD_SIGNAL_MAX).find(matches).map(i32::from)
}

/// The description of a signal that killed a task: the text of `strsignal` for common signals, and
/// `Signal N` for the others.
pub(crate) fn describe(signal: i32) -> String {
    let description = match signal {
        1 => "Hangup",
        2 => "Interrupt",
        3 => "Quit",
        4 => "Illegal instruction",
        6 => "Aborted",
        7 => "Bus error",
        8 => "Floating point exception",
        9 => "Killed",
        10 => "User defined signal 1",
        11 => "Segmentation fault",
        12 => "User defined signal 2",
        13 => "Broken pipe",
        14 => "Alarm clock",
        15 => "Terminated",
        _ => return format!("Signal {signal}"),
    };
    description.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_forms_that_clients_send_are_parsed() {
        for (text, signal, lead_s, is_for_batch_shell) in
            [("USR2@90", 12, 90, false), ("B:SIGUSR1@30", 10, 30, true), ("r:15", 15, 60, false)]
        {
            let expected = TimeLimitSignal { signal, lead_s, is_for_batch_shell };
            assert_eq!(TimeLimitSignal::parse(text), Some(expected));
        }
        for text in ["NOSUCH@10", "X:USR1", "USR1@", "0", "99"] {
            assert_eq!(TimeLimitSignal::parse(text), None, "{text}");
        }
    }
}
