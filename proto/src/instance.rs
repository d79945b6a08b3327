//! The timing of the stream between the leader and an instance of a service.

use std::time::Duration;

/// How often an instance sends a heartbeat.
pub const HEARTBEAT: Duration = Duration::from_secs(1);
/// Either side closes the stream after this long without a message.
pub const TIMEOUT: Duration = Duration::from_secs(5);
