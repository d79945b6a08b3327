//! Deals with the files that a power failure or a kernel crash may have damaged.
//!
//! Jobs and their installers fill some caches themselves, and flush nothing. A truncated model or
//! wheel there would be used by later jobs as if it were complete. So these caches survive a reboot
//! only if the agent flushed them when it stopped.

use super::cleaner::Cleaner;
use std::fs;
use std::io;
use std::path::PathBuf;
use yard_agent_base::cache::unverified_entries;
use yard_agent_base::flush::FlushBatch;
use yard_agent_base::logs::UnflushedLogs;
use yard_agent_base::paths::Paths;

/// Runs when the agent starts, before it records a new boot id.
pub(super) fn recover(paths: &Paths, cleaner: &Cleaner, has_rebooted: bool) -> io::Result<()> {
    let was_stop_clean = paths.clean_stop_marker().exists();
    let mut batch = FlushBatch::default();
    if has_rebooted {
        for marker in UnflushedLogs::list(paths) {
            if let Err(error) = marker.record_interruption(paths) {
                tracing::warn!(job = %marker.job, %error, "cannot mark a log as interrupted");
            }
            batch.add_path(&paths.attempt_logs(marker.job, marker.task, marker.attempt));
        }
    }
    if has_rebooted && !was_stop_clean {
        let entries: Vec<PathBuf> = unverified_entries(paths);
        if !entries.is_empty() {
            tracing::info!("the node did not shut down cleanly; discarding downloads of jobs");
        }
        for entry in entries {
            cleaner.remove(&entry);
            entry.parent().into_iter().for_each(|parent| batch.add_path(parent));
        }
    }
    if was_stop_clean {
        fs::remove_file(paths.clean_stop_marker())?;
        batch.add_path(paths.root());
    }
    batch.flush()
}

/// Runs when the agent stops while no job runs.
pub(super) fn record_clean_stop(paths: &Paths) -> io::Result<()> {
    let mut batch = FlushBatch::default();
    unverified_entries(paths).iter().for_each(|entry| batch.add_tree(entry));
    batch.flush()?;
    // If this file is lost, the caches are only discarded needlessly.
    fs::File::create(paths.clean_stop_marker()).map(drop)
}
