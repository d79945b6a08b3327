//! The language of scenario scripts.

mod explanation;
mod script;
mod show;
mod words;

pub(crate) use script::Script;
