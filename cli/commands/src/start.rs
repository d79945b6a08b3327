//! The start and the end of the program: its arguments, its runtime and its exit code.

use crate::args::{Cli, typos};
use crate::failure::{Failure, exit};
use crate::message_file;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

/// Parses the command line, passes it to `run`, and prints a failure.
pub fn start(
    version: &'static str,
    long_version: &'static str,
    run: impl AsyncFnOnce(Cli) -> Result<u8, Failure>,
) -> ExitCode {
    let words: Vec<String> =
        std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    if let Err(failure) = typos::check_dashes(&words) {
        return report(&failure);
    }
    let cli = match Cli::of(version, long_version, std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => {
            if let Some(failure) = typos::advice(&words, &error, |file| Path::new(file).is_file()) {
                return report(&failure);
            }
            if error.use_stderr() && (wants_json() || message_file::is_set()) {
                let text = error.to_string();
                let message = text.split("\n\nUsage:").next().unwrap_or_default();
                return report(&Failure::usage(message.trim_start_matches("error: "), ""));
            }
            let _ = error.print();
            return if error.use_stderr() { exit::USAGE.into() } else { ExitCode::SUCCESS };
        }
    };
    let mut builder = if cli.command.is_daemon() {
        tokio::runtime::Builder::new_multi_thread()
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report(&Failure::local(&error, "")),
    };
    let is_daemon = cli.command.is_daemon();
    let ended = runtime.block_on(run(cli));
    if !is_daemon {
        // A prompt may still wait for input.
        runtime.shutdown_background();
    }
    match ended {
        Ok(code) => code.into(),
        Err(failure) => report(&failure),
    }
}

fn wants_json() -> bool {
    std::env::var_os("YARD_ERROR_FORMAT").is_some_and(|format| format == "json")
}

fn report(failure: &Failure) -> ExitCode {
    if message_file::append(&failure.to_json()) {
        return failure.exit.into();
    }
    let text = if wants_json() { failure.to_json() } else { failure.render() };
    let _ = anstream::stderr().lock().write_all(text.as_bytes());
    failure.exit.into()
}
