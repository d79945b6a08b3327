//! A file that this node can serve to other nodes while it is still downloading the file itself.

use std::fs::File;
use std::sync::Arc;
use tokio::sync::watch;

/// The progress of a download.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DownloadProgress {
    /// The bytes downloaded so far.
    pub downloaded_bytes: u64,
    /// The size of the complete file; 0 if it is not known yet.
    pub total_bytes: u64,
}

/// A handle for reading a download that is complete or still in progress.
#[derive(Clone, Debug)]
pub struct SharedDownload {
    /// The file, which may still grow.
    pub file: Arc<File>,
    /// Progress updates. The channel closes if the download is abandoned.
    pub progress: watch::Receiver<DownloadProgress>,
}
