//! The gRPC client library: finds the leader, retries calls, and resumes broken streams.
//!
//! - [`Client::call`] makes any unary call, and [`Client`] has shorthand methods for most of them.
//!   A call tries one coordinator after another, and follows hints to the leader, until it gets a
//!   result or its retry timeout expires. All tries of a mutating call carry the same request id,
//!   so it takes effect at most once.
//! - [`Watch`], [`Logs`] and [`FileStream`] are streams that resume after a failure, without gaps
//!   or duplicates.
//! - [`Exec`] and [`Forward`] are streams into a running job. They do not resume.
//! - [`Upload`] uploads a job's code to the cluster. [`FileWriter`] writes files to a running job
//!   or to a volume. [`Client::put_data`] uploads named data, and resumes after a failure.
//! - [`login()`] exchanges a login token for an identity, after it has authenticated the server.
//! - [`Roster`] is the list of coordinators that a client has learned from the cluster.
//! - [`ClientError`] has a variant for each kind of failure that a caller can handle.
//!   It converts to a [`yard_common::Diagnostic`], which adds the fix.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]

mod calls;
mod client;
mod code;
mod data;
mod error;
mod exec;
mod failover;
mod files;
mod fixes;
mod login;
mod logs;
mod reopen;
mod watch;
mod write;

pub use client::{Client, Options, Roster};
/// The gRPC code for an object that does not exist, or that the caller may not see.
pub const NOT_FOUND: tonic::Code = tonic::Code::NotFound;
/// The gRPC code for a caller whose certificate is not accepted.
pub const UNAUTHENTICATED: tonic::Code = tonic::Code::Unauthenticated;
/// The gRPC code for a request with an invalid field.
pub const INVALID_ARGUMENT: tonic::Code = tonic::Code::InvalidArgument;
/// The gRPC code for a call that the coordinator's version does not know.
pub const UNIMPLEMENTED: tonic::Code = tonic::Code::Unimplemented;
pub use code::{Upload, UploadSender};
pub use error::{ClientError, Refusal};
pub use exec::{Exec, Forward, InputSender, InteractiveStream, StreamClosed};
pub use files::FileStream;
pub use fixes::{CREDENTIAL_FILE_VARIABLE, CREDENTIAL_VARIABLE, has_credential};
pub use login::{LoggedIn, login, login_at_any, login_through};
pub use logs::{LogItem, Logs};
pub use watch::{Watch, WatchItem};
pub use write::{FileWriter, WriteError};

use std::time::UNIX_EPOCH;
use yard_common::id::RequestId;

/// A new request id: 48 bits of Unix time in milliseconds, and 80 random bits. As with UUIDv7,
/// concurrent requests get nearby ids. So they fall into the same page of the coordinator's
/// copy-on-write table of requests, and fewer pages are copied.
#[must_use]
pub fn new_request_id() -> RequestId {
    let now_wall_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    RequestId::from_u128(now_wall_ms << 80 | rand::random::<u128>() >> 48)
}
