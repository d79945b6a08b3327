//! `yard` as jobs find it in an image. `build.rs` builds it; it is no module of the agent.

mod batch;
mod call;
mod metrics;
mod record;

use call::{Refusal, Report};
use std::process::ExitCode;

const USAGE: &str = "yard report [NAME=VALUE...] [--step N] [--total-steps N] \
                     [--checkpoint URI | --progress] [--wait]";

fn main() -> ExitCode {
    let mut words = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    let reported = match words.next().as_deref() {
        Some("shim-dial") => return call::dial(words),
        Some("run-batches") => return batch::main(words),
        Some("report") => report(words),
        _ => Err(usage("inside an image, the only available command is yard report".into())),
    };
    let Err(Refusal { exit, message, hint }) = reported else { return ExitCode::SUCCESS };
    eprintln!("error: {message}");
    if !hint.is_empty() {
        eprintln!("  fix: {hint}");
    }
    exit.into()
}

fn usage(message: String) -> Refusal {
    Refusal { exit: Refusal::USAGE, message, hint: USAGE }
}

fn report(mut words: impl Iterator<Item = String>) -> Result<(), Refusal> {
    let (mut uri, mut step, mut progress, mut waits) = (None, None, false, false);
    let (mut values, mut total_steps) = (Vec::new(), None);
    while let Some(word) = words.next() {
        let (flag, joined) = word.split_once('=').map_or((&*word, None), |(f, v)| (f, Some(v)));
        let mut value = || {
            let value = joined.map(str::to_string).or_else(|| words.next());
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
            "--wait" => waits = true,
            _ if !word.starts_with('-') => values.push(word.clone()),
            _ => return Err(usage(format!("unknown argument {word} for yard report"))),
        }
    }
    let checkpoint = uri.as_deref().zip(step);
    let has_metrics = !values.is_empty() || total_steps.is_some();
    let has_news = uri.is_some() || progress;
    if uri.is_some() && (progress || step.is_none()) || !has_news && !has_metrics {
        return Err(usage("pass NAME=VALUE, --checkpoint with --step, or --progress".into()));
    }
    // A rejected value must not cost the job its checkpoint.
    let reported = if has_metrics { metrics::report(&values, step, total_steps) } else { Ok(()) };
    if has_news {
        call::report(Report { checkpoint, progress, waits })?;
    }
    reported
}
