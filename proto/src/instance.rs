//! The timeouts and limits of the stream between the leader and an instance of a service. A query
//! is a request from the leader that the instance answers on that stream, such as for a list of
//! VMs.

use std::time::Duration;

/// The interval between an instance's heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Either side closes the stream after this long without a message.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an instance may work on a query. This is shorter than the timeout of the API call that
/// caused the query.
pub const QUERY_TIMEOUT: Duration = Duration::from_secs(25);
/// The maximum number of unanswered queries per instance; further ones fail.
pub const QUERIES_MAX: usize = 16;
