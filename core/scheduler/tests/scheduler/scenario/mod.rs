//! The language of scenario scripts.

mod args;
mod explanation;
mod script;
mod sharing;
mod show;

pub(crate) use script::ScriptRunner;
