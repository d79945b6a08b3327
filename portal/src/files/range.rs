//! Decides which bytes of a file a request selects, from its `Range` header and its preconditions
//! (RFC 9110, sections 13 and 14).

use crate::site::header;
use axum::http::HeaderMap;
use std::ops::Range;

/// The response that a request's headers call for.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Selection {
    Whole,
    /// Never empty.
    Part(Range<u64>),
    /// The range contains no byte of the file.
    Unsatisfiable,
    /// The client has this version of the file.
    NotModified,
    /// The client accepts only another version of the file.
    PreconditionFailed,
}

/// Decides how to answer a request for a file. `etag` is the file's strong `ETag` with its quotes,
/// or `None` if it has none.
pub(super) fn select(headers: &HeaderMap, size_bytes: u64, etag: Option<&str>) -> Selection {
    let is_current = |tag: &str| Some(tag) == etag;
    let tags = |name| header(headers, name).map(|list| list.split(',').map(str::trim));
    if tags("if-match").is_some_and(|mut tags| !tags.any(|tag| tag == "*" || is_current(tag))) {
        return Selection::PreconditionFailed;
    }
    let is_weak_match = |tag: &str| tag == "*" || is_current(tag.trim_start_matches("W/"));
    if tags("if-none-match").is_some_and(|mut tags| tags.any(is_weak_match)) {
        return Selection::NotModified;
    }
    // A date in `If-Range` never matches, because no response has `Last-Modified`.
    if headers.contains_key("if-range") && !header(headers, "if-range").is_some_and(is_current) {
        return Selection::Whole;
    }
    match header(headers, "range").and_then(|value| parse_range(value, size_bytes)) {
        None => Selection::Whole,
        Some(range) if range.is_empty() => Selection::Unsatisfiable,
        Some(range) => Selection::Part(range),
    }
}

/// The part of the file that is in the range. `None` for an invalid header and for several ranges,
/// which a server may ignore.
fn parse_range(value: &str, size_bytes: u64) -> Option<Range<u64>> {
    let (unit, range) = value.split_once('=')?;
    if !unit.eq_ignore_ascii_case("bytes") {
        return None;
    }
    match range.trim().split_once('-')? {
        ("", suffix_len) => Some(size_bytes.saturating_sub(parse_number(suffix_len)?)..size_bytes),
        (first, "") => Some(parse_number(first)?..size_bytes),
        (first, last) => {
            let first = parse_number(first)?;
            let last = parse_number(last).filter(|last| *last >= first)?;
            Some(first..last.saturating_add(1).min(size_bytes))
        }
    }
}

/// A number that is too large saturates, since it is beyond the end of any file.
fn parse_number(text: &str) -> Option<u64> {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| text.parse().unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::Selection::{NotModified, Part, PreconditionFailed, Unsatisfiable, Whole};
    use super::*;

    fn select_with(pairs: &[(&'static str, &str)], size_bytes: u64) -> Selection {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.insert(*name, value.parse().unwrap());
        }
        select(&headers, size_bytes, Some("\"v1\""))
    }

    #[test]
    fn a_range_is_limited_to_the_file_and_an_invalid_one_is_ignored() {
        for (range, expected) in [
            ("bytes=0-0", Part(0..1)),
            ("Bytes=4-", Part(4..10)),
            ("bytes=4-99999999999999999999999", Part(4..10)),
            ("bytes=-3", Part(7..10)),
            ("bytes=-30", Part(0..10)),
            ("bytes=10-", Unsatisfiable),
            ("bytes=11-12", Unsatisfiable),
            ("bytes=-0", Unsatisfiable),
            ("bytes=5-4", Whole),
            ("bytes=0-1,4-5", Whole),
            ("bytes=+1-", Whole),
            ("bytes=-", Whole),
            ("lines=1-", Whole),
        ] {
            assert_eq!(select_with(&[("range", range)], 10), expected, "{range}");
        }
        assert_eq!(select_with(&[("range", "bytes=0-")], 0), Unsatisfiable);
    }

    #[test]
    fn a_part_is_sent_only_for_the_version_that_the_client_has() {
        for (name, value, expected) in [
            ("if-range", "\"v1\"", Part(4..10)),
            ("if-range", "\"v0\"", Whole),
            ("if-range", "W/\"v1\"", Whole),
            ("if-range", "Thu, 01 Jan 2026 00:00:00 GMT", Whole),
            ("if-match", "\"v0\", \"v1\"", Part(4..10)),
            ("if-match", "\"v0\"", PreconditionFailed),
            ("if-none-match", "W/\"v1\"", NotModified),
            ("if-none-match", "\"v0\"", Part(4..10)),
        ] {
            assert_eq!(select_with(&[("range", "bytes=4-"), (name, value)], 10), expected);
        }
    }
}
