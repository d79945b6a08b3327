//! Limits the text and the stacks that a job controls.

use crate::limits::TEXT_CHARS_MAX;
use yard_watchdog::stack::Frame;

/// Limits the length of text that the job controls.
pub(crate) fn shorten(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

/// Keeps at most `count_max` frames, half of them from each end.
pub(crate) fn remove_middle_frames(frames: &mut Vec<Frame>, count_max: usize) {
    let excess_count = frames.len().saturating_sub(count_max);
    let start = (count_max / 2).min(frames.len());
    frames.drain(start..start + excess_count);
}
