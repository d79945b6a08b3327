//! The entry point: parses the arguments, builds the Tokio runtime, and reports the exit code.

use crate::args::{Cli, typos};
use crate::failure::{Failure, exit};
use crate::message_file;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

const NO_FIX: &str = "";

/// Parses the command line, and passes it to `run`. Prints the failure, if any, and returns the
/// exit code. If the program was invoked under the name of a Slurm command, such as `sbatch`, runs
/// that command instead.
pub fn start(
    version: &'static str,
    long_version: &'static str,
    run: impl AsyncFnOnce(Cli) -> Result<u8, Failure>,
) -> ExitCode {
    if let Some(exit_code) = yard_slurm::run_if_invoked(&mut std::env::args_os()) {
        return exit_code;
    }
    let arguments: Vec<String> =
        std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect();
    if let Err(failure) = typos::check_dashes(&arguments) {
        return report_failure(&failure);
    }
    let cli = match Cli::parse_arguments(version, long_version, std::env::args_os()) {
        Ok(cli) => cli,
        Err(error) => {
            if let Some(failure) =
                typos::suggest_correction(&arguments, &error, |file| Path::new(file).is_file())
            {
                return report_failure(&failure);
            }
            // Clap also returns an error for `--help` and `--version`, which print to stdout.
            let is_usage_error = error.use_stderr();
            if is_usage_error && (is_json_error_format() || message_file::is_enabled()) {
                let text = error.to_string();
                let message = text.split("\n\nUsage:").next().unwrap_or_default();
                return report_failure(&Failure::usage(
                    message.trim_start_matches("error: "),
                    NO_FIX,
                ));
            }
            let _ = error.print();
            return if is_usage_error { exit::USAGE.into() } else { ExitCode::SUCCESS };
        }
    };
    let mut builder = if cli.command.is_daemon() {
        tokio::runtime::Builder::new_multi_thread()
    } else {
        tokio::runtime::Builder::new_current_thread()
    };
    let runtime = match builder.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report_failure(&Failure::local(&error, NO_FIX)),
    };
    let is_daemon = cli.command.is_daemon();
    let result = runtime.block_on(run(cli));
    if !is_daemon {
        // Do not wait for blocking Tokio tasks: a prompt may still be reading standard input.
        runtime.shutdown_background();
    }
    match result {
        Ok(code) => code.into(),
        Err(failure) => report_failure(&failure),
    }
}

fn is_json_error_format() -> bool {
    std::env::var_os("YARD_ERROR_FORMAT").is_some_and(|format| format == "json")
}

/// Writes a failure to the file that `YARD_MESSAGE_FILE` names, or else to standard error, and
/// returns its exit code.
#[must_use]
pub fn report_failure(failure: &Failure) -> ExitCode {
    if message_file::append_json_lines(&failure.to_json()) {
        return failure.exit_code.into();
    }
    let text = if is_json_error_format() { failure.to_json() } else { failure.render() };
    let _ = anstream::stderr().lock().write_all(text.as_bytes());
    failure.exit_code.into()
}
