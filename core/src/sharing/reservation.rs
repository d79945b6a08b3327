//! Reservations: nodes on which only the jobs of one workspace run for a period.

use crate::limits::{RESERVATION_LOOKAHEAD_MS, RESERVATION_STOP_MARGIN_MS};
use crate::state::{Job, State};
use crate::{feature, mutant};
use minicbor::{Decode, Encode};
use yard_common::id::{NodeId, PoolId, WorkspaceId};

/// A request for a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NewReservation {
    /// Its unique name.
    #[n(0)]
    pub name: Box<str>,
    /// The workspace whose jobs may use it.
    #[n(1)]
    pub workspace: WorkspaceId,
    /// The pool of its nodes.
    #[n(2)]
    pub pool: PoolId,
    /// Labels that its nodes must have.
    #[n(3)]
    pub labels: Vec<(String, String)>,
    /// The number of nodes.
    #[n(4)]
    pub node_count: u32,
    /// Its start, in milliseconds since 1970 UTC; 0 means now.
    #[n(5)]
    pub start_wall_ms: u64,
    /// Its duration.
    #[n(6)]
    pub duration_ms: u64,
    /// The starts of its later occurrences, ascending; `None` if it does not repeat. The caller
    /// lists them, since the same local time a week later depends on the time zone.
    #[n(7)]
    pub later_starts_wall_ms: Option<Vec<u64>>,
}

impl NewReservation {
    /// The starts of all occurrences, in milliseconds since 1970 UTC.
    pub fn starts_wall_ms(&self) -> impl Iterator<Item = u64> {
        let later_starts = self.later_starts_wall_ms.iter().flatten().copied();
        std::iter::once(self.start_wall_ms).chain(later_starts)
    }
}

/// A reservation that has not expired.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Reservation {
    /// The request, with the actual start time of the current or next occurrence.
    #[n(0)]
    pub request: NewReservation,
    /// Its period.
    #[n(1)]
    pub window: ReservationWindow,
    /// Its nodes, sorted.
    #[n(2)]
    pub nodes: Vec<NodeId>,
    /// Other workspaces' attempts are stopped to clear the reserved nodes, but not before this
    /// cluster time: until then, a newly chosen busy node may still be exchanged for an idle one.
    /// An attempt is stopped earlier if waiting would shorten its time to save a checkpoint. Always
    /// `None` below `feature::replay::GUARANTEES`.
    #[n(3)]
    pub settles_at_ms: Option<u64>,
}

/// When a reservation applies, in cluster time, and for which workspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ReservationWindow {
    /// The workspace that has the reservation.
    #[n(0)]
    pub workspace: WorkspaceId,
    /// The start.
    #[n(1)]
    pub starts_at_ms: u64,
    /// The end.
    #[n(2)]
    pub ends_at_ms: u64,
}

impl ReservationWindow {
    /// Whether the window overlaps the given period. Both include their start, and exclude their
    /// end.
    #[must_use]
    pub fn overlaps(&self, starts_at_ms: u64, ends_at_ms: u64) -> bool {
        self.starts_at_ms < ends_at_ms && starts_at_ms < self.ends_at_ms
    }

    /// Whether the window keeps a job of `workspace` from starting now: it belongs to another
    /// workspace, and is active now or begins within the job's [`State::required_free_time_ms`].
    #[must_use]
    pub fn excludes(
        &self,
        workspace: WorkspaceId,
        now_ms: u64,
        required_free_time_ms: u64,
    ) -> bool {
        self.workspace != workspace
            && self.overlaps(now_ms, now_ms.saturating_add(required_free_time_ms.max(1)))
            && !mutant!("reservation_ignored")
    }
}

impl State {
    /// How long a node must stay free of other workspaces' reservations for the job to start on it.
    /// This is the job's longest possible duration, or less if it can be preempted and stop sooner.
    /// Without a time limit, the duration is taken to be `RESERVATION_LOOKAHEAD_MS`.
    #[must_use]
    pub fn required_free_time_ms(&self, job: &Job) -> u64 {
        let compiled = &job.compiled;
        let mut duration_if_preempted_ms = self.queues[job.queue].settings.policy().min_run_ms;
        let duration_ms_max = if self.feature_level < feature::replay::GUARANTEES {
            compiled.legacy_occupancy_ms_max()
        } else {
            duration_if_preempted_ms +=
                compiled.stop_duration_ms() + RESERVATION_STOP_MARGIN_MS + 1;
            compiled.occupancy_ms_max()
        };
        let duration_ms_max = duration_ms_max.unwrap_or(RESERVATION_LOOKAHEAD_MS);
        if self.is_preemptible(job) {
            duration_ms_max.min(duration_if_preempted_ms)
        } else {
            duration_ms_max
        }
    }

    /// The reservations that include a node.
    pub fn reservations_of(&self, node: NodeId) -> impl Iterator<Item = &Reservation> {
        let reservations = self.sharing.reservations.iter().map(|(_, reservation)| reservation);
        reservations.filter(move |reservation| reservation.nodes.binary_search(&node).is_ok())
    }

    /// The reservation that keeps a job from starting on a node now.
    #[must_use]
    pub fn blocking_reservation(
        &self,
        job: &Job,
        node: NodeId,
        now_ms: u64,
    ) -> Option<&Reservation> {
        self.reservations_of(node).find(|reservation| {
            reservation.window.excludes(job.workspace, now_ms, self.required_free_time_ms(job))
        })
    }
}
