//! How Trainyard presents API messages: the stable JSON, tables and explanations.
//!
//! Everything here is a pure function of its arguments, with no I/O and no clock, so that the CLI,
//! the SDKs and the coordinator produce the same text and the same JSON.
//!
//! - [`json`] has the types of the stable JSON, with their schemas.
//! - [`view`] has a module for each kind of object, which builds its rows and its text.
//! - [`output`] renders those rows as a table, JSON, YAML or CSV. The private module `csv` escapes
//!   cells that a spreadsheet would evaluate as formulas, and adds columns of plain numbers.
//! - [`text`] formats amounts, times and enums.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]

mod csv;
pub mod json;
pub mod output;
pub mod text;
pub mod view;
