//! Validation of what a command carries: bounds, as rejections that say what would be right.

use crate::command::Rejection;
use crate::detail::{self, Detail};
use crate::feature;
use yard_common::id::FeatureLevel;
use yard_common::limits::NAME_BYTES_MAX;
use yard_common::name::{is_name, is_plain_name};

/// Whether there is room for one more.
pub(super) fn room(what: fn() -> Detail, count: usize, limit: usize) -> Result<(), Rejection> {
    if count < limit {
        return Ok(());
    }
    Err(reached(what(), limit as u64))
}

/// A limit that would be passed.
pub(super) fn reached(what: Detail, limit: u64) -> Rejection {
    Rejection::LimitReached { what, limit }
}

/// Whether a number lies within its bounds.
pub(super) fn between<T: Ord + detail::KeyPart>(
    field: &str,
    value: T,
    min: T,
    max: T,
) -> Result<(), Rejection> {
    if min <= value && value <= max {
        return Ok(());
    }
    Err(Rejection::invalid(field, detail::out_of_range(value, min, max)))
}

/// Whether a text is short enough.
pub(super) fn at_most_bytes(field: &str, text: &[u8], max: usize) -> Result<(), Rejection> {
    if text.len() <= max {
        return Ok(());
    }
    Err(Rejection::invalid(field, detail::too_long(text.len(), max)))
}

/// Whether a name is legal at a feature level. An illegal one is not repeated in the answer: it may
/// hold anything.
pub(super) fn legal_name(level: FeatureLevel, field: &str, name: &str) -> Result<(), Rejection> {
    if level < feature::NODE_FAULTS {
        return legal_plain_name(field, name);
    }
    if is_name(name) {
        return Ok(());
    }
    let problem = detail::invalid_name(NAME_BYTES_MAX);
    Err(Rejection::invalid(field, problem))
}

/// What a legal name was at first.
pub(super) fn legal_plain_name(field: &str, name: &str) -> Result<(), Rejection> {
    if is_plain_name(name) {
        return Ok(());
    }
    let problem = detail::invalid_plain_name(NAME_BYTES_MAX);
    Err(Rejection::invalid(field, problem))
}
