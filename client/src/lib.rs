//! Client library: finds the leader, retries with the same request id, follows streams.
//!
//! - [`Client`] has a method for each call that `yard` makes. A call is tried on one member after
//!   another, and follows hints to the leader, until it is answered or its patience is over.
//!   Calls that change something carry a request id, made once for all tries: a request takes
//!   effect once.
//! - [`Watch`], [`Logs`] and [`FileBytes`] are streams that go on where they broke, without a gap
//!   and without anything twice.
//! - [`Exec`] and [`Forward`] are sessions in a running job. They end when they break.
//! - [`Upload`] brings the files of a job to the cluster, [`FileWriter`] some to a job that runs,
//!   or to a volume.
//! - [`login()`] turns a login token into an identity. The server is checked first.
//! - [`ClientError`] says in types what a caller can act on.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]

mod calls;
mod client;
mod code;
mod error;
mod exec;
mod files;
mod login;
mod logs;
mod reopen;
mod route;
mod watch;
mod write;

pub use client::{Client, Options, Roster};
/// The code of what does not exist, or not for this caller.
pub const NOT_FOUND: tonic::Code = tonic::Code::NotFound;
/// The code of what is refused since the caller's own certificate does not count.
pub const UNAUTHENTICATED: tonic::Code = tonic::Code::Unauthenticated;
/// The code of a request with an invalid field.
pub const INVALID_ARGUMENT: tonic::Code = tonic::Code::InvalidArgument;
/// The code of a call that the coordinator's version does not have.
pub const UNIMPLEMENTED: tonic::Code = tonic::Code::Unimplemented;
pub use code::{Upload, UploadInputs};
pub use error::{ClientError, Refusal};
pub use exec::{Exec, Forward, Inputs, Visit, VisitOver};
pub use files::FileBytes;
pub use login::{LoggedIn, login, login_at_any};
pub use logs::{LogItem, Logs};
pub use watch::{Watch, WatchItem};
pub use write::{FileWriter, WriteError};

use std::time::UNIX_EPOCH;
use yard_common::id::RequestId;

/// A new request id: 48 bits of Unix time in milliseconds, and 80 random bits. As with UUIDv7,
/// concurrent requests then share a page of the coordinator's index, which it copies on write.
#[must_use]
pub fn new_request_id() -> RequestId {
    let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
    RequestId::from_u128(now_ms << 80 | rand::random::<u128>() >> 48)
}
