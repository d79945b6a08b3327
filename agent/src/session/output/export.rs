//! Log exports to directories of users: one worker for each directory and user, so that one that
//! stands still is in nobody else's way.
//!
//! What is to be delivered is noted beside the output until it is. So an agent that starts anew
//! finds what an earlier one left.

use super::Done;
use super::export_worker::{ExportRound, ExportWorker, Item};
use super::limits::Attempt;
use super::progress::Progress;
use crate::limits::{LOG_EXPORT_ENDING_MAX, LOG_EXPORT_STILL_MS};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;
use yard_agent_base::logs::{AttemptLogs, Kind, Retention, Writer};
use yard_agent_base::paths::Paths;
use yard_agent_base::task_files::open_stream;
use yard_agent_shim::log_export::{LogExport, Target};

/// Pause of a worker after something went wrong.
const PAUSE: Duration = Duration::from_secs(5);

/// All log exports of the node.
pub(super) struct LogExporter {
    paths: Paths,
    program: PathBuf,
    progress: Progress,
    workers: BTreeMap<Target, State>,
    /// Attempts that have ended, and are not delivered whole.
    ending: BTreeMap<Attempt, LogExport>,
    /// There was no room for some of them.
    is_overfull: bool,
    /// Attempts of which people were told that something is wrong.
    told: BTreeSet<Attempt>,
    /// What is wrong now.
    late: BTreeMap<Attempt, String>,
}

/// A worker, and when it works.
struct State {
    /// None: it is on its round.
    worker: Option<ExportWorker>,
    /// When the round began.
    since: Instant,
    /// The next round begins no sooner.
    next: Instant,
}

impl LogExporter {
    pub(super) fn new(paths: &Paths, program: PathBuf, progress: Progress) -> LogExporter {
        LogExporter {
            paths: paths.clone(),
            program,
            progress,
            workers: BTreeMap::new(),
            ending: BTreeMap::new(),
            is_overfull: false,
            told: BTreeSet::new(),
            late: BTreeMap::new(),
        }
    }

    /// Attempts whose output is late, and why.
    pub(super) fn late(&self) -> &BTreeMap<Attempt, String> {
        &self.late
    }

    /// Attempts that an earlier agent left, or that there was no room for.
    pub(super) fn found(&mut self, left: Vec<(Attempt, LogExport)>) {
        for (attempt, export) in left {
            self.ends(attempt, export);
        }
    }

    fn ends(&mut self, attempt: Attempt, export: LogExport) {
        match self.ending.len() < LOG_EXPORT_ENDING_MAX {
            true => drop(self.ending.insert(attempt, export)),
            false => self.is_overfull = true,
        }
    }

    /// Whether those are to be looked for that there was no room for, as there is some now.
    pub(super) fn has_room_again(&mut self) -> bool {
        let has = self.is_overfull && self.ending.len() < LOG_EXPORT_ENDING_MAX / 2;
        self.is_overfull &= !has;
        has
    }

    /// Begins a round of each worker that has something to do. Returns attempts about which people
    /// are to be told.
    pub(super) fn go_on(
        &mut self,
        looked: Vec<(Attempt, LogExport, bool)>,
        work: &mut JoinSet<Done>,
    ) -> Vec<(Attempt, String)> {
        let now = Instant::now();
        let mut items: BTreeMap<Target, Vec<Item>> = BTreeMap::new();
        let mut push = |attempt, export: &LogExport, over| {
            let item = Item { attempt, export: export.clone(), over };
            items.entry(export.target.clone()).or_default().push(item);
        };
        for (attempt, export, over) in looked {
            match over {
                true => self.ends(attempt, export),
                false => push(attempt, &export, false),
            }
        }
        for (attempt, export) in &self.ending {
            push(*attempt, export, true);
        }
        let delivered: BTreeSet<Attempt> =
            items.values().flatten().map(|item| item.attempt).collect();
        let news = self.standing_still(&items);
        // One that has nothing to do ends its process.
        self.workers.retain(|target, state| state.worker.is_none() || items.contains_key(target));
        for (target, items) in items {
            let state = self.workers.entry(target).or_insert_with_key(|target| State {
                worker: Some(ExportWorker::new(
                    target,
                    self.program.clone(),
                    &self.paths,
                    &self.progress,
                )),
                since: now,
                next: now,
            });
            if state.next > now {
                continue;
            }
            if let Some(worker) = state.worker.take() {
                state.since = now;
                work.spawn(async move { Done::Delivered(Box::new(worker.round(items).await)) });
            }
        }
        self.late.extend(news.iter().cloned());
        self.late.retain(|attempt, _| delivered.contains(attempt));
        self.news(news)
    }

    /// Attempts that wait for a worker which does not move, whenever they came.
    fn standing_still(&self, items: &BTreeMap<Target, Vec<Item>>) -> Vec<(Attempt, String)> {
        let is_still = |state: &State| {
            state.worker.is_none() && state.since.elapsed().as_millis() > LOG_EXPORT_STILL_MS.into()
        };
        let still = self.workers.iter().filter(|(_, state)| is_still(state));
        let waiting = still.flat_map(|(target, _)| {
            let why = format!("{}: the file system does not respond", target.dir);
            let items = items.get(target).into_iter().flatten();
            items.map(move |item| (item.attempt, why.clone()))
        });
        waiting.collect()
    }

    /// A round is over. Returns attempts about which people are to be told.
    pub(super) fn back(&mut self, rounded: ExportRound) -> Vec<(Attempt, String)> {
        let ExportRound { worker, moved, whole, failed } = rounded;
        for attempt in moved {
            self.late.remove(&attempt);
        }
        for attempt in whole {
            self.ending.remove(&attempt);
            self.told.remove(&attempt);
        }
        self.late.extend(failed.iter().cloned());
        if let Some(state) = self.workers.get_mut(worker.target()) {
            if !failed.is_empty() {
                state.next = Instant::now() + PAUSE;
            }
            state.worker = Some(worker);
        }
        self.news(failed)
    }

    /// Rounds were cut off: their workers begin anew.
    pub(super) fn cut_off(&mut self) {
        self.workers.retain(|_, state| state.worker.is_some());
    }

    /// Attempts about which nothing was said before.
    fn news(&mut self, failed: Vec<(Attempt, String)>) -> Vec<(Attempt, String)> {
        if self.told.len() > 2 * LOG_EXPORT_ENDING_MAX {
            self.told.clear();
        }
        failed.into_iter().filter(|(attempt, _)| self.told.insert(*attempt)).collect()
    }
}

/// Attempts with output that is not delivered, of jobs that hold nothing here any more.
pub(super) fn left(paths: &Paths) -> Vec<(Attempt, LogExport)> {
    let attempts = Retention::new(paths).ended_attempts().unwrap_or_default();
    let noted = attempts.into_iter().filter_map(|(job, task, attempt)| {
        let attempt = Attempt { job, task, attempt };
        Some((attempt, attempt.export(paths)?))
    });
    // One more than there is room for says that there are more.
    noted.take(LOG_EXPORT_ENDING_MAX + 1).collect()
}

/// Says in the output of attempts that it is not delivered.
pub(super) fn tell(paths: &Paths, news: Vec<(Attempt, String)>) {
    for (attempt, why) in news {
        let Attempt { job, task, .. } = attempt;
        tracing::warn!(%job, task, why, "cannot write logs to the job's logs.dir");
        let logs = AttemptLogs::new(paths, attempt.job, attempt.task, attempt.attempt);
        let file = open_stream(&logs.path(Writer::Prepare, Kind::Err));
        let text = format!(
            "logs.dir: cannot write logs to {why}; they stay on the node, and are copied \
             when the directory is writable\n"
        );
        // Without it, it is in the agent's log.
        let _ = file.and_then(|mut file| file.write_all(text.as_bytes()));
    }
}
