//! Tests of the conversions in `yard-convert` and `yard-proto`.

#![allow(missing_docs, clippy::unwrap_used)]

mod payloads;
mod refusals;
mod round_trips;
mod views;
