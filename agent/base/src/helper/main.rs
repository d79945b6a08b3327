//! The standalone `yard` that jobs run inside an image. `build.rs` compiles this file; it is not a
//! module of the crate.

mod batch;
mod call;
mod metrics;
mod record;

use call::{ReportError, Report};
use std::process::ExitCode;

const USAGE: &str = "yard report [NAME=VALUE...] [--step N] [--total-steps N] \
                     [--checkpoint URI | --progress] [--wait]";

fn main() -> ExitCode {
    let mut arguments =
        std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned());
    let reported = match arguments.next().as_deref() {
        Some("shim-dial") => return call::dial(arguments),
        Some("run-batches") => return batch::main(arguments),
        Some("report") => report(arguments),
        _ => Err(usage("inside an image, the only available command is yard report".into())),
    };
    let Err(ReportError { exit, message, hint }) = reported else { return ExitCode::SUCCESS };
    eprintln!("error: {message}");
    if !hint.is_empty() {
        eprintln!("  fix: {hint}");
    }
    exit.into()
}

fn usage(message: String) -> ReportError {
    ReportError { exit: ReportError::USAGE, message, hint: USAGE }
}

fn report(mut arguments: impl Iterator<Item = String>) -> Result<(), ReportError> {
    let mut uri = None;
    let mut step = None;
    let mut progress = false;
    let mut wait_for_publish = false;
    let mut values = Vec::new();
    let mut total_steps = None;
    while let Some(argument) = arguments.next() {
        let (flag, inline_value) =
            argument.split_once('=').map_or((&*argument, None), |(name, text)| (name, Some(text)));
        let mut value = || {
            let value = inline_value.map(str::to_string).or_else(|| arguments.next());
            value.ok_or_else(|| usage(format!("{flag} requires a value")))
        };
        let number = |text: String| {
            text.parse().map_err(|_| usage(format!("{flag} {text} is not a valid number")))
        };
        match flag {
            "--checkpoint" => uri = Some(value()?),
            "--step" => step = Some(number(value()?)?),
            "--total-steps" => total_steps = Some(number(value()?)?),
            "--progress" => progress = true,
            "--wait" => wait_for_publish = true,
            _ if !argument.starts_with('-') => values.push(argument.clone()),
            _ => return Err(usage(format!("unknown argument {argument} for yard report"))),
        }
    }
    let checkpoint = uri.as_deref().zip(step);
    let has_metrics = !values.is_empty() || total_steps.is_some();
    let has_checkpoint_report = uri.is_some() || progress;
    if uri.is_some() && (progress || step.is_none()) || !has_checkpoint_report && !has_metrics {
        return Err(usage("pass NAME=VALUE, --checkpoint with --step, or --progress".into()));
    }
    // A rejected value must not cost the job its checkpoint.
    let reported = if has_metrics { metrics::report(&values, step, total_steps) } else { Ok(()) };
    if has_checkpoint_report {
        call::report(Report { checkpoint, progress, wait_for_publish })?;
    }
    reported
}
