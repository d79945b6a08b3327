//! Sends the signal of `--signal` before the job's time limit.

use crate::syntax::signal::TimeLimitSignal;
use rustix::process::Signal;
use std::convert::Infallible;
use std::time::Duration;
use yard_steps::client::{Connection, StepError};
use yard_steps::protocol::StepCommand;

/// How often the time limit is read, since `yard set` can change it.
const POLL_INTERVAL_MS: u64 = 10_000;
/// The earliest time after the job's start at which the signal is sent, so that programs can
/// install their handlers first. The value is the interval at which Slurm checks time limits. For a
/// short job, the delay is at most half of its time limit.
const START_DELAY_MS: u64 = 30_000;

/// Sends the signal once: to all running steps or, by calling `signal_shell`, to the batch script's
/// shell. Never returns.
pub(super) async fn send_signal_when_due(
    connection: Connection,
    signal: Option<TimeLimitSignal>,
    signal_shell: impl Fn(Signal),
) -> Infallible {
    if let Some(signal) = signal {
        // Ignore an error: the connection closes only when the attempt is over.
        let _ = wait_and_send(connection, signal, signal_shell).await;
    }
    std::future::pending().await
}

async fn wait_and_send(
    mut connection: Connection,
    signal: TimeLimitSignal,
    signal_shell: impl Fn(Signal),
) -> Result<(), StepError> {
    loop {
        let job = connection.describe().await?;
        let due_ms =
            job.time_limit_ms.map_or(u64::MAX, |limit_ms| due_after_ms(limit_ms, signal.lead_s));
        match due_ms.saturating_sub(job.elapsed_ms) {
            0 => break,
            delay_ms => {
                tokio::time::sleep(Duration::from_millis(delay_ms.min(POLL_INTERVAL_MS))).await
            }
        }
    }
    if signal.is_for_batch_shell {
        Signal::from_named_raw(signal.signal).into_iter().for_each(signal_shell);
    } else {
        let all_steps = None;
        connection.control(all_steps, StepCommand::Signal(signal.signal)).await?;
    }
    Ok(())
}

/// The time since the start at which the signal is sent.
fn due_after_ms(time_limit_ms: u64, lead_s: u32) -> u64 {
    time_limit_ms
        .saturating_sub(u64::from(lead_s) * 1_000)
        .max(START_DELAY_MS.min(time_limit_ms / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_signal_is_never_sent_right_at_the_start() {
        assert_eq!(due_after_ms(600_000, 90), 510_000);
        assert_eq!(due_after_ms(60_000, 90), 30_000);
        assert_eq!(due_after_ms(10_000, 90), 5_000);
    }
}
