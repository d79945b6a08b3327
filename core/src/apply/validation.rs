//! Validation of command fields. Each rejection carries a `Detail`, the description of its problem,
//! which states the valid range or form.

use crate::command::Rejection;
use crate::detail::{self, Detail};
use crate::feature;
use yard_common::id::FeatureLevel;
use yard_common::limits::NAME_BYTES_MAX;
use yard_common::name::{is_name, is_name_without_underscore};

/// Checks that one more item fits within `limit`, if there are `count` items now.
pub(super) fn check_capacity(
    describe_limit: fn() -> Detail,
    count: usize,
    limit: usize,
) -> Result<(), Rejection> {
    if count < limit {
        return Ok(());
    }
    Err(limit_reached(describe_limit(), limit as u64))
}

/// The rejection for a limit that would be exceeded.
pub(super) fn limit_reached(detail: Detail, limit: u64) -> Rejection {
    Rejection::LimitReached { detail, limit }
}

/// Checks that `min <= value <= max`. The trait `KeyPart` lets the rejection quote the three
/// values.
pub(super) fn check_range<T: Ord + detail::KeyPart>(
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

/// Checks that `min_ms <= duration_ms <= max_ms`.
pub(super) fn check_duration_range(
    field: &str,
    duration_ms: u64,
    min_ms: u64,
    max_ms: u64,
) -> Result<(), Rejection> {
    if (min_ms..=max_ms).contains(&duration_ms) {
        return Ok(());
    }
    Err(Rejection::invalid(field, detail::duration_out_of_range(duration_ms, min_ms, max_ms)))
}

/// Checks that a text has at most `bytes_max` bytes.
pub(super) fn check_max_bytes(field: &str, text: &[u8], bytes_max: usize) -> Result<(), Rejection> {
    if text.len() <= bytes_max {
        return Ok(());
    }
    Err(Rejection::invalid(field, detail::too_long(text.len(), bytes_max)))
}

/// Checks that a name is valid at a feature level. Underscores are allowed from the level
/// `NODE_FAULTS` on: that level introduced them, among its other changes. The rejection does not
/// quote an invalid name, which may contain anything.
pub(super) fn check_name(level: FeatureLevel, field: &str, name: &str) -> Result<(), Rejection> {
    if level < feature::replay::NODE_FAULTS {
        return check_legacy_name(field, name);
    }
    if is_name(name) {
        return Ok(());
    }
    let problem = detail::invalid_name(NAME_BYTES_MAX);
    Err(Rejection::invalid(field, problem))
}

/// Checks that a name is valid and has no underscore. This stricter rule applies below the feature
/// level `NODE_FAULTS`.
pub(super) fn check_legacy_name(field: &str, name: &str) -> Result<(), Rejection> {
    if is_name_without_underscore(name) {
        return Ok(());
    }
    // A "plain" name is one without underscores.
    let problem = detail::invalid_plain_name(NAME_BYTES_MAX);
    Err(Rejection::invalid(field, problem))
}
