//! Scenario scripts: a small language in which tests build a cluster, submit jobs and run the
//! scheduler. The module `script` lists its commands.

mod args;
mod explanation;
mod script;
mod sharing;
mod show;

pub(crate) use script::ScriptRunner;
