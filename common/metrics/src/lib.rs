//! Parsing, downsampling and merging of training metrics. The crate does no I/O
//! (docs/adr/history.md).
//!
//! | module | contents |
//! |---|---|
//! | [`series`] | the points of one metric; downsampling; joining the attempts of a task |
//! | [`recording`] | all series of one attempt on one node, as they are sent and stored |
//! | [`steps`] | the timing of an attempt's training steps, and of its checkpoint saves |
//! | [`report`] | one line of the socket protocol, or of a JSON Lines file |
//! | [`mod@file`] | a metrics file in JSON or CSV |
//! | [`logs`] | extracts reports from log lines |
//! | `number` | reads numbers as programs print them |
//! | [`tfevents`] | TensorBoard event files |
//! | [`event_names`] | the names of their series |
//! | [`limits`] | the limits that this crate enforces |
#![forbid(unsafe_code)]

pub mod event_names;
pub mod file;
pub mod limits;
pub mod logs;
mod number;
pub mod recording;
pub mod report;
pub mod series;
pub mod steps;
pub mod tfevents;

/// The name prefix of the series that agents record, such as `system/memory_bytes`.
pub const SYSTEM_PREFIX: &str = "system/";
