//! The language of scenario scripts.

mod explanation;
mod script;
mod sharing;
mod show;
mod words;

pub(crate) use script::Script;
