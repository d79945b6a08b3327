//! Tests of the conversions in `yard-convert` and `yard-proto`.

#![allow(missing_docs, clippy::unwrap_used)]

mod error_statuses;
mod payloads;
mod round_trips;
mod views;
