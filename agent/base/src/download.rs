//! A file that other nodes can read while it is still being downloaded.

use std::fs::File;
use std::sync::Arc;
use tokio::sync::watch;

/// How far a stream is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Bytes that are there.
    pub held: u64,
    /// Bytes of the whole; 0: nobody has said so yet.
    pub size: u64,
}

/// A stream as others can read it, whole or on its way.
#[derive(Clone, Debug)]
pub struct Readable {
    /// The file, which may still grow.
    pub file: Arc<File>,
    /// Of one on its way; it ends if the stream is given up.
    pub progress: watch::Receiver<Progress>,
}
