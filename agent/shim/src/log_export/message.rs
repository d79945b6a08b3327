//! Messages between the agent and the log export process, also called the writer. A *frame* is one
//! message on the stream: its length, followed by its CBOR. Every message except the first, the
//! [`super::ExportTarget`], gets one reply.

use minicbor::{Decode, Encode};

/// A request to the log export process.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum WriterRequest {
    /// Creates a file if it is missing, and returns its size.
    #[n(0)]
    Open {
        /// The file's path below the export directory.
        #[n(0)]
        path: String,
        /// The file length that the writer has acknowledged so far, if known. If the file is
        /// longer, it is truncated to this length.
        #[n(1)]
        acknowledged_len: Option<u64>,
    },
    /// Appends bytes to a file, and flushes them.
    #[n(1)]
    Write {
        /// The file's path below the export directory.
        #[n(0)]
        path: String,
        /// The offset of the first byte, which is the current size of the file.
        #[n(1)]
        offset: u64,
        /// The bytes.
        #[n(2)]
        #[cbor(with = "minicbor::bytes")]
        data: Vec<u8>,
    },
    /// Closes the finished file at this path, after flushing its data and metadata.
    #[n(2)]
    Close(#[n(0)] String),
}

impl WriterRequest {
    /// The path of the file that the request is about.
    pub fn path(&self) -> &str {
        match self {
            WriterRequest::Open { path, .. }
            | WriterRequest::Write { path, .. }
            | WriterRequest::Close(path) => path,
        }
    }
}

/// The reply to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum WriterReply {
    /// The size of the opened file, after any truncation.
    #[n(0)]
    Size(#[n(0)] u64),
    /// The request succeeded.
    #[n(1)]
    Done,
    /// The request failed with this `errno`.
    #[n(2)]
    Failed(#[n(0)] i32),
}
