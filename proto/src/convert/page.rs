//! Reads the pagination fields of list requests: the page size, the minimum log index, and the key
//! of the previous page's last row.

use super::ConvertError;
use crate::v1;
use std::str::FromStr;
use yard_common::limits::PAGE_ROWS_MAX;

/// The maximum number of rows to return: the requested size, capped at `PAGE_ROWS_MAX`, which is
/// also the default.
#[must_use]
pub fn rows_max(page: Option<&v1::Page>) -> usize {
    let requested_rows = page.map_or(0, |page| usize::try_from(page.size).unwrap_or(usize::MAX));
    if requested_rows == 0 { PAGE_ROWS_MAX } else { requested_rows.min(PAGE_ROWS_MAX) }
}

/// The lowest log index that the coordinator must have applied before it reads the page; 0 if there
/// is no minimum.
#[must_use]
pub fn index_min(page: Option<&v1::Page>) -> u64 {
    page.map_or(0, |page| page.applied_index)
}

/// The key after which the page starts, for lists that are sorted by a number such as an id; `None`
/// for the first page.
///
/// # Errors
/// If the key is not a valid number.
pub fn after_number<T: FromStr>(page: Option<&v1::Page>) -> Result<Option<T>, ConvertError> {
    match page.map_or("", |page| page.after_key.as_str()) {
        "" => Ok(None),
        key => key.parse().map(Some).map_err(|_| ConvertError::BadKey),
    }
}

/// The key after which the page starts, as unparsed text such as a name; empty for the first page.
#[must_use]
pub fn after_key(page: Option<&v1::Page>) -> &str {
    page.map_or("", |page| page.after_key.as_str())
}
