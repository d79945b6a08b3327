//! Background work on output: its files are kept within their limits, when they grow is noted,
//! members get replicas for when this machine is gone, directories of users get all of it, and what
//! is old goes. Before a machine is deleted, all of it is copied to the coordinators.
//!
//! Ranks write to files by themselves and notice nothing of it. All of it may be late, and none of
//! it ends the agent.

mod evacuate;
mod export;
mod export_worker;
mod limits;
mod lost_logs;
mod progress;
mod replicate;

pub(crate) use evacuate::{Evacuations, only_copy};
pub(crate) use lost_logs::LostLogs;

use super::Shared;
use crate::fatal::Fatal;
use crate::limits::{LATE_TOLD_MAX, LOG_REPLICA_ENDING_MAX};
use export::LogExporter;
use export_worker::ExportRound;
use limits::{Attempt, LogScan, OutputMonitor};
use progress::Progress;
use replicate::LogReplicator;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Interval, MissedTickBehavior, interval, sleep};
use yard_agent_base::logs::Retention;
use yard_agent_shim::log_export::LogExport;
use yard_agent_sys::wall_ms;
use yard_proto::v1;
use yard_runtime::shutdown::CancellationToken;

/// How often sizes are looked at: so exact it is known when something was written.
const LOOK: Duration = Duration::from_secs(1);
/// How often copies are sent.
const COPY: Duration = Duration::from_secs(2);
/// How long a stopping agent may take to replicate the logs of the last attempts.
const FLUSH: Duration = Duration::from_secs(2);
/// How often old output is removed.
const REMOVE: Duration = Duration::from_secs(600);

/// Looks after output until it is stopped.
///
/// # Errors
/// If the driver has ended.
pub(crate) async fn run(shared: Arc<Shared>, stop: CancellationToken) -> Result<(), Fatal> {
    let mut work = JoinSet::new();
    let flush_timeout = async {
        stop.cancelled().await;
        sleep(FLUSH).await;
    };
    let result = tokio::select! {
        () = flush_timeout => Ok(()),
        result = look_after(&shared, &mut work, &stop) => result,
        never = evacuate::run(&shared) => match never {},
    };
    work.abort_all();
    while work.join_next().await.is_some() {}
    result
}

/// Work that goes on beside the looks.
enum Done {
    Copied(LogReplicator),
    Delivered(Box<ExportRound>),
    /// Old output went; so much of what is left is to be delivered.
    Removed(Vec<(Attempt, LogExport)>),
    Told,
}

async fn look_after(
    shared: &Arc<Shared>,
    work: &mut JoinSet<Done>,
    stop: &CancellationToken,
) -> Result<(), Fatal> {
    let progress = Progress::default();
    let mut monitor = OutputMonitor::new(&shared.paths, progress.clone());
    let mut exporter = LogExporter::new(&shared.paths, shared.program.clone(), progress);
    let mut replicator = Some(LogReplicator::new(shared));
    // Attempts that ended since the last round of copies.
    let mut ended: BTreeSet<Attempt> = BTreeSet::new();
    let mut running: Vec<Attempt> = Vec::new();
    let (mut looks, mut copies, mut removals) = (every(LOOK), every(COPY), every(REMOVE));
    let mut removes = false;
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            _ = looks.tick() => {
                let looked;
                (monitor, looked) = scan(shared, monitor).await?;
                running = looked.running;
                let room = LOG_REPLICA_ENDING_MAX.saturating_sub(ended.len());
                ended.extend(looked.ended.into_iter().take(room));
                let news = exporter.go_on(looked.delivered, work);
                tell(shared, news, work);
                tell_late(shared, &exporter);
                if !removes && exporter.has_room_again() {
                    removals.reset_immediately();
                }
            }
            _ = copies.tick(), if replicator.is_some() => {
                if let Some(replicator) = replicator.take() {
                    ended.extend(shared.lost_logs.take(replicator.backlog() + ended.len()));
                    let (running, ended) = (running.clone(), std::mem::take(&mut ended));
                    work.spawn(async move { Done::Copied(replicator.round(running, ended).await) });
                }
            }
            _ = removals.tick(), if !removes => {
                removes = true;
                begin_removal(shared, work);
            }
            Some(done) = work.join_next(), if !work.is_empty() => match done {
                Ok(Done::Copied(back)) => replicator = Some(back),
                Ok(Done::Delivered(rounded)) => {
                    let news = exporter.back(*rounded);
                    tell(shared, news, work);
                    tell_late(shared, &exporter);
                }
                Ok(Done::Removed(left)) => {
                    removes = false;
                    exporter.found(left);
                }
                Ok(Done::Told) => {}
                Err(error) => {
                    tracing::error!(%error, "a log maintenance task was interrupted");
                    replicator.get_or_insert_with(|| LogReplicator::new(shared));
                    exporter.cut_off();
                    removes = false;
                }
            },
        }
    }
    // A drained node may be removed before its agent starts again.
    ended.extend(scan(shared, monitor).await?.1.ended);
    let replicator = match replicator {
        Some(idle) => idle,
        None => finish_round(work).await.unwrap_or_else(|| LogReplicator::new(shared)),
    };
    replicator.round(Vec::new(), ended).await;
    Ok(())
}

/// Checks the logs of the current assignments, and of those released since the last scan.
async fn scan(
    shared: &Shared,
    mut monitor: OutputMonitor,
) -> Result<(OutputMonitor, LogScan), Fatal> {
    let (_, shares) = shared.driver.shares().await.map_err(|_| Fatal::Driver)?;
    let released = shared.driver.released().await.map_err(|_| Fatal::Driver)?;
    let scan = move || {
        let scan = monitor.look(&shares, released, wall_ms());
        (monitor, scan)
    };
    spawn_blocking(scan).await.map_err(|_| Fatal::Driver)
}

/// Waits for the round of replication that is in progress.
async fn finish_round(work: &mut JoinSet<Done>) -> Option<LogReplicator> {
    loop {
        if let Done::Copied(replicator) = work.join_next().await?.ok()? {
            return Some(replicator);
        }
    }
}

/// Removes old output, and looks what of the rest is to be delivered.
fn begin_removal(shared: &Arc<Shared>, work: &mut JoinSet<Done>) {
    let paths = shared.paths.clone();
    work.spawn(async move {
        // What it could not do, it does the next time.
        let removed = spawn_blocking(move || {
            remove(&Retention::new(&paths));
            export::left(&paths)
        });
        Done::Removed(removed.await.unwrap_or_default())
    });
}

/// Tells people of deliveries that do not work.
fn tell(shared: &Arc<Shared>, news: Vec<(Attempt, String)>, work: &mut JoinSet<Done>) {
    if !news.is_empty() {
        let paths = shared.paths.clone();
        work.spawn(async move {
            // It is in the agent's log in any case.
            let _ = spawn_blocking(move || export::tell(&paths, news)).await;
            Done::Told
        });
    }
}

/// Shows with the node, and with the job, whose output does not arrive.
fn tell_late(shared: &Shared, exporter: &LogExporter) {
    let told = |(attempt, why): (&Attempt, &String)| v1::LateOutput {
        job_id: attempt.job.0,
        task_index: attempt.task,
        attempt: attempt.attempt.0,
        text: why.clone(),
        node: shared.name.clone(),
    };
    let late: Vec<_> = exporter.late().iter().map(told).take(LATE_TOLD_MAX).collect();
    shared.late_output.send_if_modified(|old| {
        let is_news = *old != late;
        *old = late;
        is_news
    });
}

fn remove(retention: &Retention) {
    for freed in [retention.by_age(SystemTime::now()), retention.by_share()] {
        match freed {
            Ok(freed) if freed.attempts > 0 => {
                let (attempts, bytes) = (freed.attempts, freed.bytes);
                tracing::info!(attempts, bytes, "removed old logs of finished jobs");
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "cannot remove old logs"),
        }
    }
}

fn every(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
