//! Pagination metadata.

use crate::ToProto;
use yard_core::state::State;
use yard_proto::v1;

/// The metadata of a page that was read from `state`. `resume_after_key` is the key of this page's
/// last row if more rows follow, and otherwise `None`.
#[must_use]
pub fn page_info(state: &State, resume_after_key: Option<String>) -> v1::PageInfo {
    v1::PageInfo {
        applied_index: state.applied_index.0,
        next_key: resume_after_key.unwrap_or_default(),
        now: Some(state.clock.to_proto()),
    }
}
