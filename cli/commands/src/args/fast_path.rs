//! Parses the commands that scripts run in loops, without building the parsers of all others.
//! Errors and help come from the complete parser.

use super::{Cli, Command, Global};
use clap::{Args, FromArgMatches, Subcommand};
use std::ffi::OsString;

/// The same result as the complete parser, or none.
pub(super) fn parse(arguments: &[OsString]) -> Option<Cli> {
    let own = arguments.get(1..)?;
    match own.first()?.to_str()? {
        "run" => single(own, Command::Run),
        "submit" => single(own, Command::Submit),
        "ls" => single(own, Command::Ls),
        "show" => single(own, Command::Show),
        "why" => single(own, Command::Why),
        "logs" => single(own, Command::Logs),
        "wait" => single(own, Command::Wait),
        "cancel" => single(own, Command::Cancel),
        "results" => single(own, Command::Results),
        "metrics" => single(own, Command::Metrics),
        "files" => group(own, Command::Files),
        "node" => group(own, Command::Node),
        "pool" => group(own, Command::Pool),
        "queue" => group(own, Command::Queue),
        "user" => group(own, Command::User),
        "machine" => group(own, Command::Machine),
        "cluster" => group(own, Command::Cluster),
        _ => None,
    }
}

fn single<T: Args>(arguments: &[OsString], variant: fn(T) -> Command) -> Option<Cli> {
    parse_with(T::augment_args, arguments, variant)
}

fn group<T: Subcommand>(arguments: &[OsString], variant: fn(T) -> Command) -> Option<Cli> {
    parse_with(T::augment_subcommands, arguments, variant)
}

fn parse_with<T: FromArgMatches>(
    define: fn(clap::Command) -> clap::Command,
    arguments: &[OsString],
    variant: fn(T) -> Command,
) -> Option<Cli> {
    let parser = define(Global::augment_args(clap::Command::new("yard")));
    let matches = parser.try_get_matches_from(arguments).ok()?;
    let command = variant(T::from_arg_matches(&matches).ok()?);
    Some(Cli { global: Global::from_arg_matches(&matches).ok()?, command })
}
