//! Measures the progress of a download, and limits how often it is reported.

use super::RemoteDirectory;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// The time before the first report, and between reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// The progress of the download of one file or directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DownloadProgress {
    /// The number of complete files.
    pub files: u64,
    /// The number of files to download.
    pub total_files: u64,
    /// The bytes that are stored, including those of an earlier download.
    pub bytes: u64,
    /// The size of all files, or 0 if it is unknown.
    pub total_bytes: u64,
    /// The average rate at which data was received.
    pub bytes_per_second: u64,
    /// Whether this is the last report, because the download has finished or failed.
    pub is_last: bool,
}

/// Counts files and bytes. If it has reported anything, it sends a last report when it is dropped.
pub(super) struct ProgressMeter<'a, R: RemoteDirectory> {
    remote: &'a R,
    progress: Cell<DownloadProgress>,
    received_bytes: Cell<u64>,
    started_at: Instant,
    reported_at: Cell<Option<Instant>>,
}

impl<'a, R: RemoteDirectory> ProgressMeter<'a, R> {
    pub(super) fn start(remote: &'a R, total_files: u64, total_bytes: u64) -> Self {
        let progress = DownloadProgress { total_files, total_bytes, ..DownloadProgress::default() };
        ProgressMeter {
            remote,
            progress: Cell::new(progress),
            received_bytes: Cell::new(0),
            started_at: Instant::now(),
            reported_at: Cell::new(None),
        }
    }

    /// Counts complete files, and bytes that were received.
    pub(super) fn add_received(&self, files: u64, bytes: u64) {
        self.received_bytes.set(self.received_bytes.get().saturating_add(bytes));
        self.advance(files, bytes);
    }

    /// Counts complete files, and bytes that an earlier download has stored.
    pub(super) fn add_kept(&self, files: u64, bytes: u64) {
        self.advance(files, bytes);
    }

    /// Adds to the progress, and reports it if a report is due.
    fn advance(&self, files: u64, bytes: u64) {
        let mut progress = self.progress.get();
        progress.files += files;
        progress.bytes = progress.bytes.saturating_add(bytes);
        let now = Instant::now();
        if now - self.reported_at.get().unwrap_or(self.started_at) >= REPORT_INTERVAL {
            let elapsed_ms = (now - self.started_at).as_millis();
            let rate = u128::from(self.received_bytes.get()) * 1_000 / elapsed_ms;
            progress.bytes_per_second = u64::try_from(rate).unwrap_or(u64::MAX);
            self.reported_at.set(Some(now));
            self.remote.report_progress(&progress);
        }
        self.progress.set(progress);
    }
}

impl<R: RemoteDirectory> Drop for ProgressMeter<'_, R> {
    fn drop(&mut self) {
        if self.reported_at.get().is_some() {
            self.remote.report_progress(&DownloadProgress { is_last: true, ..self.progress.get() });
        }
    }
}
