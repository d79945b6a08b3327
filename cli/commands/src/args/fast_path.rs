//! A fast parser for the commands that scripts run in loops: it builds only the clap definition of
//! the requested command. Errors and help always come from the complete parser.

use super::{Cli, Command, GlobalArgs};
use clap::{Args, FromArgMatches, Subcommand};
use std::ffi::OsString;

/// Returns the same result as the complete parser, or `None` if the caller must use that parser.
/// `arguments` starts with the program's name.
pub(super) fn parse(arguments: &[OsString]) -> Option<Cli> {
    let command_line = arguments.get(1..)?;
    match command_line.first()?.to_str()? {
        "run" => parse_command(command_line, Command::Run),
        "submit" => parse_command(command_line, Command::Submit),
        "ls" => parse_command(command_line, Command::Ls),
        "show" => parse_command(command_line, Command::Show),
        "why" => parse_command(command_line, Command::Why),
        "logs" => parse_command(command_line, Command::Logs),
        "wait" => parse_command(command_line, Command::Wait),
        "cancel" => parse_command(command_line, Command::Cancel),
        "results" => parse_command(command_line, Command::Results),
        "metrics" => parse_command(command_line, Command::Metrics),
        "files" => parse_command_group(command_line, Command::Files),
        "node" => parse_command_group(command_line, Command::Node),
        "pool" => parse_command_group(command_line, Command::Pool),
        "queue" => parse_command_group(command_line, Command::Queue),
        "user" => parse_command_group(command_line, Command::User),
        "machine" => parse_command_group(command_line, Command::Machine),
        "cluster" => parse_command_group(command_line, Command::Cluster),
        _ => None,
    }
}

/// Parses a command without subcommands, such as `yard ls`.
fn parse_command<T: Args>(arguments: &[OsString], to_command: fn(T) -> Command) -> Option<Cli> {
    parse_with_minimal_parser(T::augment_args, arguments, to_command)
}

/// Parses a command with subcommands, such as `yard node`.
fn parse_command_group<T: Subcommand>(
    arguments: &[OsString],
    to_command: fn(T) -> Command,
) -> Option<Cli> {
    parse_with_minimal_parser(T::augment_subcommands, arguments, to_command)
}

/// Parses `arguments`, which start with the command's name, with a parser that has only the global
/// flags and the arguments that `add_arguments` defines. `to_command` wraps the result in its
/// variant of [`Command`].
fn parse_with_minimal_parser<T: FromArgMatches>(
    add_arguments: fn(clap::Command) -> clap::Command,
    arguments: &[OsString],
    to_command: fn(T) -> Command,
) -> Option<Cli> {
    let parser = add_arguments(GlobalArgs::augment_args(clap::Command::new("yard")));
    let matches = parser.try_get_matches_from(arguments).ok()?;
    let command = to_command(T::from_arg_matches(&matches).ok()?);
    Some(Cli { global: GlobalArgs::from_arg_matches(&matches).ok()?, command })
}
