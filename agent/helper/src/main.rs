//! The *helper*: a small, standalone program that jobs run instead of `yard` inside an image.
//! `agent/base/build.rs` links it statically.
#![forbid(unsafe_code)]

use std::process::ExitCode;
use yard_agent_helper::call::{self, Report, ReportError};
use yard_agent_helper::{batch, metrics};

const USAGE: &str = "yard report [NAME=VALUE...] [--step N] [--total-steps N] \
                     [--checkpoint URI | --progress] [--wait]";

fn main() -> ExitCode {
    let mut arguments =
        std::env::args_os().skip(1).map(|argument| argument.to_string_lossy().into_owned());
    let report_result = match arguments.next().as_deref() {
        // `shim-dial` replaces `ssh`: it asks the shim to run a program on a node of the gang.
        Some("shim-dial") => return call::dial(arguments),
        Some("run-batches") => return batch::main(arguments),
        Some("report") => report(arguments),
        _ => Err(usage_error("inside an image, the only available command is yard report".into())),
    };
    let Err(ReportError { exit_code, message, hint }) = report_result else {
        return ExitCode::SUCCESS;
    };
    eprintln!("error: {message}");
    if !hint.is_empty() {
        eprintln!("  fix: {hint}");
    }
    exit_code.into()
}

fn usage_error(message: String) -> ReportError {
    ReportError { exit_code: ReportError::USAGE, message, hint: USAGE }
}

fn report(mut arguments: impl Iterator<Item = String>) -> Result<(), ReportError> {
    let mut checkpoint_uri = None;
    let mut step = None;
    let mut is_making_progress = false;
    // Whether to wait until the checkpoint is published: committed to the cluster's state.
    let mut wait_for_publish = false;
    let mut metric_pairs = Vec::new();
    let mut total_steps = None;
    while let Some(argument) = arguments.next() {
        let (flag, inline_value) = match argument.split_once('=') {
            Some((flag, inline_value)) => (flag, Some(inline_value)),
            None => (&*argument, None),
        };
        let mut take_value = || {
            let value = inline_value.map(str::to_string).or_else(|| arguments.next());
            value.ok_or_else(|| usage_error(format!("{flag} requires a value")))
        };
        let parse_number = |text: String| {
            text.parse().map_err(|_| usage_error(format!("{flag} {text} is not a valid number")))
        };
        match flag {
            "--checkpoint" => checkpoint_uri = Some(take_value()?),
            "--step" => step = Some(parse_number(take_value()?)?),
            "--total-steps" => total_steps = Some(parse_number(take_value()?)?),
            "--progress" => is_making_progress = true,
            "--wait" => wait_for_publish = true,
            _ if !argument.starts_with('-') => metric_pairs.push(argument.clone()),
            _ => return Err(usage_error(format!("unknown argument {argument} for yard report"))),
        }
    }
    let checkpoint = checkpoint_uri.as_deref().zip(step);
    let has_metrics = !metric_pairs.is_empty() || total_steps.is_some();
    let has_checkpoint_or_progress = checkpoint_uri.is_some() || is_making_progress;
    let is_checkpoint_invalid = checkpoint_uri.is_some() && (is_making_progress || step.is_none());
    let has_nothing_to_report = !has_checkpoint_or_progress && !has_metrics;
    if is_checkpoint_invalid || has_nothing_to_report {
        return Err(usage_error("pass NAME=VALUE, --checkpoint with --step, or --progress".into()));
    }
    // Report the checkpoint even if a metric is rejected, so that the job does not lose it.
    let metrics_result =
        if has_metrics { metrics::report(&metric_pairs, step, total_steps) } else { Ok(()) };
    if has_checkpoint_or_progress {
        call::report(Report { checkpoint, is_making_progress, wait_for_publish })?;
    }
    metrics_result
}
