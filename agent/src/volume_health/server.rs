//! The state of a volume's server: whether the volume is usable, how long the server has been
//! unresponsive, and whether that blocks jobs. The state is derived from *probes*, which here are
//! the node's own checks of a mounted volume. This module does no I/O, and takes time as an
//! argument.
//!
//! A server *blocks jobs* if the scheduler must place the jobs that need it on other nodes. Only an
//! unresponsive server does so. After any other problem, the next job either recovers by mounting
//! again, or gets the error.

use std::mem::discriminant;
use std::time::Duration;
use tokio::time::Instant;
use yard_agent_volumes::mounts::{Capacity, PROBLEM_UNRESPONSIVE};

/// How long a server must stay unresponsive before it blocks jobs, counted from the first probe
/// that timed out. The period doubles each time that a server stops blocking jobs, so that an
/// occasionally slow server does not keep making nodes unavailable.
const INITIAL_GRACE_PERIOD: Duration = Duration::from_secs(20);
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(120);

/// The result of a probe.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProbeOutcome {
    /// The server responded with its capacity.
    Responsive(Capacity),
    /// The volume is not mounted, so the state of its server is unknown.
    NotMounted,
    /// The server did not respond.
    NoResponse,
    /// The volume is unusable, for the given reason.
    Problem(String),
}

/// The last known state of a server.
#[derive(Debug)]
enum ServerState {
    Healthy,
    /// The server has not responded since this time.
    Unresponsive(Instant),
    /// The volume is unusable, for the given reason.
    Broken(String),
}

/// The node's view of a volume's server.
#[derive(Debug)]
pub(super) struct VolumeServer {
    state: ServerState,
    capacity: Capacity,
    grace_period: Duration,
}

impl VolumeServer {
    /// A server that is assumed to be healthy.
    pub(super) fn new() -> VolumeServer {
        VolumeServer {
            state: ServerState::Healthy,
            capacity: Capacity::default(),
            grace_period: INITIAL_GRACE_PERIOD,
        }
    }

    /// Records a probe result. Returns whether the variant of [`ServerState`] changed; a problem
    /// with a different text is no change. A `Problem` is ignored unless an assignment uses the
    /// volume (`is_used`), since an unused volume is being unmounted.
    #[must_use]
    pub(super) fn record_probe(
        &mut self,
        outcome: ProbeOutcome,
        is_used: bool,
        now: Instant,
    ) -> bool {
        let new_state = match outcome {
            ProbeOutcome::Responsive(capacity) => {
                self.capacity = capacity;
                ServerState::Healthy
            }
            ProbeOutcome::NoResponse => ServerState::Unresponsive(now),
            ProbeOutcome::Problem(reason) if is_used => ServerState::Broken(reason),
            ProbeOutcome::Problem(_) | ProbeOutcome::NotMounted => return false,
        };
        if discriminant(&new_state) == discriminant(&self.state) {
            return false;
        }
        if self.blocks_jobs(now) {
            self.grace_period = (2 * self.grace_period).min(GRACE_PERIOD_MAX);
        }
        self.state = new_state;
        true
    }

    pub(super) fn is_unresponsive(&self) -> bool {
        matches!(self.state, ServerState::Unresponsive(_))
    }

    /// How long the server has been unresponsive, if it is.
    pub(super) fn unresponsive_duration(&self, now: Instant) -> Option<Duration> {
        match self.state {
            ServerState::Unresponsive(since) => Some(now.duration_since(since)),
            ServerState::Healthy | ServerState::Broken(_) => None,
        }
    }

    /// Whether jobs that need this server must not be placed on the node.
    pub(super) fn blocks_jobs(&self, now: Instant) -> bool {
        self.unresponsive_duration(now).is_some_and(|elapsed| elapsed >= self.grace_period)
    }

    /// Why the volume cannot be used.
    pub(super) fn problem(&self) -> Option<&str> {
        match &self.state {
            ServerState::Healthy => None,
            ServerState::Unresponsive(_) => Some(PROBLEM_UNRESPONSIVE),
            ServerState::Broken(reason) => Some(reason),
        }
    }

    /// The capacity that the server last reported.
    pub(super) fn capacity(&self) -> Capacity {
        self.capacity
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAPACITY: Capacity = Capacity { total_bytes: 9, free_bytes: 4 };
    /// The values of `is_used`.
    const USED: bool = true;
    const UNUSED: bool = false;

    fn problem_outcome(reason: &str) -> ProbeOutcome {
        ProbeOutcome::Problem(reason.into())
    }

    #[test]
    fn a_problem_is_reported_once_and_only_unresponsiveness_blocks_jobs() {
        let mut server = VolumeServer::new();
        let start = Instant::now();
        let at_second = |seconds| start + Duration::from_secs(seconds);
        assert!(!server.record_probe(ProbeOutcome::Responsive(CAPACITY), USED, at_second(0)));
        assert!(server.record_probe(problem_outcome("has lost its client"), USED, at_second(1)));
        assert!(!server.record_probe(
            problem_outcome("fails: Input/output error"),
            USED,
            at_second(2)
        ));
        assert_eq!((server.problem(), server.capacity()), (Some("has lost its client"), CAPACITY));
        // A broken volume blocks no jobs, because the next job would mount it again.
        assert!(!server.blocks_jobs(at_second(1_000)));
        assert!(server.record_probe(ProbeOutcome::NoResponse, USED, at_second(3)));
        assert!(!server.record_probe(ProbeOutcome::NoResponse, USED, at_second(20)));
        assert!(
            server.is_unresponsive()
                && !server.blocks_jobs(at_second(22))
                && server.blocks_jobs(at_second(23))
        );
        assert_eq!(server.unresponsive_duration(at_second(23)), Some(Duration::from_secs(20)));
        assert!(server.record_probe(
            problem_outcome("refuses its credentials"),
            USED,
            at_second(30)
        ));
        assert!(!server.is_unresponsive() && !server.blocks_jobs(at_second(1_000)));
        assert_eq!(server.unresponsive_duration(at_second(1_000)), None);
        assert!(server.record_probe(ProbeOutcome::Responsive(CAPACITY), USED, at_second(31)));
        assert_eq!(server.problem(), None);
    }

    #[test]
    fn probe_errors_during_an_unmount_are_ignored() {
        let mut server = VolumeServer::new();
        let now = Instant::now();
        assert!(!server.record_probe(ProbeOutcome::NotMounted, USED, now));
        assert!(!server.record_probe(problem_outcome("has lost its client"), UNUSED, now));
        assert_eq!(server.problem(), None);
        // The volume's last job was killed, and its mount was aborted. The server still counts as
        // unresponsive.
        assert!(server.record_probe(ProbeOutcome::NoResponse, USED, now));
        assert!(!server.record_probe(ProbeOutcome::NotMounted, UNUSED, now));
        assert!(!server.record_probe(problem_outcome("has lost its client"), UNUSED, now));
        assert!(server.blocks_jobs(now + INITIAL_GRACE_PERIOD));
    }

    #[test]
    fn the_grace_period_doubles_for_a_flapping_server() {
        let mut server = VolumeServer::new();
        let mut now = Instant::now();
        for grace_period in [20, 40, 80, 120, 120].map(Duration::from_secs) {
            assert!(server.record_probe(ProbeOutcome::NoResponse, USED, now));
            assert!(!server.blocks_jobs(now + grace_period - Duration::from_secs(1)));
            now += grace_period;
            assert!(server.blocks_jobs(now));
            assert!(server.record_probe(ProbeOutcome::Responsive(CAPACITY), USED, now));
        }
        // The period does not grow if the server recovers within it.
        let mut server = VolumeServer::new();
        for _ in 0..3 {
            assert!(server.record_probe(ProbeOutcome::NoResponse, USED, now));
            now += INITIAL_GRACE_PERIOD / 2;
            assert!(server.record_probe(ProbeOutcome::Responsive(CAPACITY), USED, now));
        }
        assert_eq!(server.grace_period, INITIAL_GRACE_PERIOD);
    }
}
