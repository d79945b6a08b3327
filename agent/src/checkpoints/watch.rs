//! Announces an assignment's saves (docs/adr/checkpoints.md). The helper `yard checkpoint-archive`
//! makes all decisions about the files.
//!
//! A job with `checkpoint.path` gets a snapshot of each save that settles. Any other job reports
//! its checkpoints, so only the files that follow one are announced, for a further copy.

use super::{CheckpointDirectory, NodeCheckpoints, report};
use crate::cluster::Cluster;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use yard_agent_shim::checkpoints::News;
use yard_agent_shim::checkpoints::program::Request;
use yard_core::checkpoints::{CheckpointEvent, NodeWork};

/// The delay after a scan has failed, for example because the disk is full.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// How long the last announcement waits for a capture that is about to finish. One that takes
/// longer includes the last files.
const CAPTURE_END_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends the events of one assignment.
pub(crate) struct Watcher<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) checkpoints: &'a NodeCheckpoints,
    pub(crate) directory: &'a CheckpointDirectory,
}

impl Watcher<'_> {
    /// Runs until the ranks have exited.
    pub(crate) async fn run(&self) {
        let repeat_ignored_captures = async {
            let mut work_rx = self.checkpoints.work.subscribe();
            let mut requested = None;
            while work_rx.changed().await.is_ok() {
                if self.directory.captured_part() != requested
                    && self.repeat_ignored_capture().await
                {
                    requested = self.directory.captured_part();
                }
            }
        };
        tokio::select! {
            () = self.scan() => {}
            () = repeat_ignored_captures => {}
        }
    }

    /// Prints the notes of a scan, and reports its save.
    pub(crate) async fn announce(&self, news: &News) {
        news.notes.iter().for_each(|note| self.directory.report(note));
        let Some(sequence) = news.sequence else { return };
        let assignment = self.directory.assignment();
        let event = if self.directory.first_snapshot_name.is_some() {
            CheckpointEvent::SaveSettled { assignment, sequence, has_exited: news.has_exited }
        } else {
            // The cluster ignores the event during a capture.
            let mut work_rx = self.checkpoints.work.subscribe();
            let capture_end = work_rx.wait_for(|work| !work.iter().any(|it| self.is_capturing(it)));
            let wait = if news.has_exited { CAPTURE_END_TIMEOUT } else { Duration::MAX };
            let _ = timeout(wait, capture_end).await;
            CheckpointEvent::LateFiles { allocation: assignment.allocation, step: news.step }
        };
        report(self.cluster, event).await;
    }

    /// Requests another copy if the cluster has ignored this node's last capture, as it does with a
    /// repeated one that arrives after those of all other nodes. Returns whether it has.
    pub(crate) async fn repeat_ignored_capture(&self) -> bool {
        let Some((step, hash)) = self.directory.captured_part() else { return false };
        let was_ignored = self.checkpoints.work.borrow().iter().any(|work| {
            !self.is_capturing(work) && work.archives.iter().all(|it| it.location.hash.0 != hash)
        });
        if was_ignored {
            let allocation = self.directory.assignment().allocation;
            report(self.cluster, CheckpointEvent::LateFiles { allocation, step }).await;
        }
        was_ignored
    }

    async fn scan(&self) {
        let mut has_warned = false;
        let (mut known_sequence, mut known_steps, mut last_step) = (0, Vec::new(), None);
        loop {
            let request = Request::Watch { known_sequence, known_steps: known_steps.clone() };
            let news: News = match self.directory.run(&request, None).await {
                Ok(news) => news,
                Err(error) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        self.directory.warn(&format!("cannot scan the job's files: {error}"));
                    }
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            if let Some(sequence) = news.sequence {
                known_sequence = sequence;
                let is_new_save = last_step.replace(news.step) != Some(news.step);
                if is_new_save && self.directory.first_snapshot_name.is_some() {
                    self.directory.record_save();
                }
            }
            self.announce(&news).await;
            if !news.kept_steps.is_empty() && news.kept_steps != known_steps {
                known_steps.clone_from(&news.kept_steps);
                let (allocation, steps) = (self.directory.assignment().allocation, news.kept_steps);
                report(self.cluster, CheckpointEvent::StepsKept { allocation, steps }).await;
            }
            if news.has_exited {
                return;
            }
        }
    }

    fn is_capturing(&self, work: &NodeWork) -> bool {
        work.captures.iter().any(|capture| capture.assignment == self.directory.assignment())
    }
}
