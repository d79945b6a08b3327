//! Graceful shutdown: a signal requests it, every Tokio task is cancelled, and each task's owner
//! waits for the task to finish. In this module, a task is always a Tokio task.
//!
//! No task runs detached. Each has a name and an owner, which detects a panic immediately.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::time::Duration;
use tokio::signal::unix::{Signal as SignalStream, SignalKind, signal};
use tokio::task::{Id, JoinError, JoinSet};
pub use tokio_util::sync::CancellationToken;

/// The action that a signal requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Shut down gracefully: SIGTERM or SIGINT.
    Stop,
    /// Reload the certificate: SIGHUP.
    Reload,
}

/// Receives the signals that stop or reload this process.
#[derive(Debug)]
pub struct SignalReceiver {
    terminate: SignalStream,
    interrupt: SignalStream,
    hang_up: SignalStream,
}

impl SignalReceiver {
    /// Installs the signal handlers. From now on, these signals no longer terminate the process.
    ///
    /// # Errors
    /// If a handler cannot be installed.
    pub fn install() -> io::Result<SignalReceiver> {
        Ok(SignalReceiver {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal.
    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.terminate.recv() => Signal::Stop,
            _ = self.interrupt.recv() => Signal::Stop,
            _ = self.hang_up.recv() => Signal::Reload,
        }
    }
}

/// A Tokio task that has finished.
#[derive(Debug)]
pub struct FinishedTask {
    /// The name of the task.
    pub name: &'static str,
    /// How the task finished.
    pub outcome: TokioTaskOutcome,
}

/// How a task finished.
#[derive(Debug, PartialEq, Eq)]
pub enum TokioTaskOutcome {
    /// The task returned.
    Returned,
    /// The task panicked, with this message.
    Panicked(String),
    /// The task was aborted.
    Aborted,
}

/// The Tokio tasks of one owner. Dropping the set aborts them all.
#[derive(Debug, Default)]
pub struct TokioTasks {
    stop_token: CancellationToken,
    join_set: JoinSet<()>,
    names_by_task_id: HashMap<Id, &'static str>,
}

impl TokioTasks {
    /// Creates an empty set, whose tasks should return when `stop_token` is cancelled.
    #[must_use]
    pub fn new(stop_token: CancellationToken) -> TokioTasks {
        TokioTasks { stop_token, join_set: JoinSet::new(), names_by_task_id: HashMap::new() }
    }

    /// The cancellation token that the tasks should watch.
    #[must_use]
    pub fn stop_token(&self) -> CancellationToken {
        self.stop_token.clone()
    }

    /// Starts a task.
    pub fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let handle = self.join_set.spawn(task);
        self.names_by_task_id.insert(handle.id(), name);
    }

    /// The number of tasks that have not been joined yet.
    #[must_use]
    pub fn len(&self) -> usize {
        self.join_set.len()
    }

    /// Whether all tasks have been joined.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.join_set.is_empty()
    }

    /// Waits for the next task to finish. Returns `None` if there are no tasks. Cancel-safe.
    pub async fn next_finished(&mut self) -> Option<FinishedTask> {
        let (task_id, outcome) = match self.join_set.join_next_with_id().await? {
            Ok((task_id, ())) => (task_id, TokioTaskOutcome::Returned),
            Err(error) => (error.id(), outcome_of(error)),
        };
        let name = self.names_by_task_id.remove(&task_id).expect("every task was given a name");
        Some(FinishedTask { name, outcome })
    }

    /// Cancels the stop token and waits for all tasks, aborting those that still run after `grace`.
    /// Returns the tasks that panicked or were aborted.
    pub async fn stop(mut self, grace: Duration) -> Vec<FinishedTask> {
        self.stop_token.cancel();
        let mut failed_tasks = Vec::new();
        let grace_timer = tokio::time::sleep(grace);
        tokio::pin!(grace_timer);
        let mut is_grace_over = false;
        loop {
            let finished_task = tokio::select! {
                finished_task = self.next_finished() => finished_task,
                () = &mut grace_timer, if !is_grace_over => {
                    is_grace_over = true;
                    self.join_set.abort_all();
                    continue;
                }
            };
            match finished_task {
                Some(FinishedTask { outcome: TokioTaskOutcome::Returned, .. }) => {}
                Some(finished_task) => failed_tasks.push(finished_task),
                None => return failed_tasks,
            }
        }
    }
}

fn outcome_of(error: JoinError) -> TokioTaskOutcome {
    let Ok(payload) = error.try_into_panic() else { return TokioTaskOutcome::Aborted };
    let message = match payload.downcast::<String>() {
        Ok(text) => *text,
        Err(other_payload) => match other_payload.downcast::<&'static str>() {
            Ok(text) => (*text).to_string(),
            Err(_) => "no message".to_string(),
        },
    };
    TokioTaskOutcome::Panicked(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_are_cancelled_and_awaited() {
        let mut tasks = TokioTasks::new(CancellationToken::new());
        let stop_token = tasks.stop_token();
        let (done_tx, done_rx) = tokio::sync::oneshot::channel();
        tasks.spawn("cooperative", async move {
            stop_token.cancelled().await;
            done_tx.send(()).unwrap();
        });
        assert!(tasks.stop(Duration::from_secs(600)).await.is_empty());
        done_rx.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_ignores_cancellation_is_aborted_and_reported() {
        let mut tasks = TokioTasks::default();
        tasks.spawn("uncooperative", std::future::pending());
        let failed_tasks = tasks.stop(Duration::from_secs(5)).await;
        assert_eq!(failed_tasks.len(), 1);
        assert_eq!(
            (failed_tasks[0].name, &failed_tasks[0].outcome),
            ("uncooperative", &TokioTaskOutcome::Aborted)
        );
    }

    #[tokio::test]
    async fn a_panic_is_reported_with_its_message() {
        let mut tasks = TokioTasks::default();
        tasks.spawn("planner", async { panic!("invariant {}", 7) });
        let finished_task = tasks.next_finished().await.unwrap();
        assert_eq!(finished_task.name, "planner");
        assert_eq!(finished_task.outcome, TokioTaskOutcome::Panicked("invariant 7".into()));
        assert!(tasks.next_finished().await.is_none() && tasks.is_empty());
    }

    #[tokio::test]
    async fn sighup_reloads_and_sigterm_stops() {
        let mut signals = SignalReceiver::install().unwrap();
        let own_pid = rustix::process::getpid();
        rustix::process::kill_process(own_pid, rustix::process::Signal::HUP).unwrap();
        assert_eq!(signals.next().await, Signal::Reload);
        rustix::process::kill_process(own_pid, rustix::process::Signal::TERM).unwrap();
        assert_eq!(signals.next().await, Signal::Stop);
    }
}
