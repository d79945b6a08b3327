//! The invariants that must hold in every run, one per file. Each tracks its own data,
//! independently of the replicated state's bookkeeping.
//!
//! The properties that Trainyard guarantees, and the invariants that check them:
//!
//! - **P1**: an acknowledged job is never lost, and ends in exactly one terminal state:
//!   [`acked_submissions_survive`], [`requests_idempotent`], [`one_terminal_state`],
//!   [`cancel_is_final`], [`all_jobs_finish`], [`trial_decisions_final`]
//! - **P2**: only one attempt of a task has any effect; a superseded attempt is stopped, and its
//!   reports are ignored: [`attempt_numbers_increase`], [`start_once`], [`fences_increase`],
//!   [`reaped_before_granted`], [`no_overlap_strict`], [`fenced_overlap_bounded`],
//!   [`one_writer`], [`checkpoints_fenced`]
//! - **P3**: a gang holds all of its resources or none, no resource is granted twice, and queue
//!   order and limits are respected: [`gang_all_or_nothing`], [`gpu_not_oversubscribed`],
//!   [`shrunk_node_keeps_jobs`], [`quotas_respected`], [`waits_respected`], [`queue_order`],
//!   [`queue_head_not_overtaken`], [`pending_reason_matches`], [`usage_adds_up`]
//! - **P4**: an exit status comes from the kernel, and is never invented: [`exit_status_accurate`],
//!   [`stopped_attempt_not_successful`]
//! - **P5**: a job's stdout and stderr have no gaps and no duplicates. Simulated jobs print
//!   nothing, so tests with real processes check this.
//! - **P6**: any minority of the coordinators may fail, and no acknowledged command is undone:
//!   [`leader_fenced`]
//! - **P7**: agents stop, restart and are upgraded without harming running jobs:
//!   [`maintenance_not_penalized`], [`time_limits_enforced`], [`capabilities_respected`],
//!   [`cloud_notice_drains_node`]
//! - **P8**: the coordinators' states never diverge undetected, despite faulty disks and clocks:
//!   [`replicas_agree`], [`state_check`], [`cluster_time_monotonic`], [`cluster_time_advances`],
//!   [`start_dates_respected`]
//! - **P9**: a machine's fault is never charged to a job, nor a job's to a machine:
//!   [`losses_explained`], [`retries_within_budget`], [`cordons_explained`], [`gangs_repaired`],
//!   [`boots_in_order`], [`watchdog_stops_justified`], [`incidents_justified`]
//! - **P10**: a managed checkpoint that was shown as safe is never lost while a copy of each of its
//!   parts survives, and outputs have a second copy when their job succeeds:
//!   [`safe_checkpoints_survive`], [`checkpoint_work_announced`], [`outputs_copied_before_success`]

pub mod acked_submissions_survive;
pub mod all_jobs_finish;
pub mod attempt_numbers_increase;
pub mod boots_in_order;
pub mod cancel_is_final;
pub mod capabilities_respected;
pub mod checkpoint_work_announced;
pub mod checkpoints_fenced;
pub mod cloud_notice_drains_node;
pub mod cluster_time_advances;
pub mod cluster_time_monotonic;
pub mod cordons_explained;
pub mod exit_status_accurate;
pub mod fenced_overlap_bounded;
pub mod fences_increase;
pub mod gang_all_or_nothing;
pub mod gangs_repaired;
pub mod gpu_not_oversubscribed;
pub mod incidents_justified;
pub mod leader_fenced;
pub mod losses_explained;
pub mod maintenance_not_penalized;
pub mod no_overlap_strict;
pub mod one_terminal_state;
pub mod one_writer;
pub mod outputs_copied_before_success;
pub mod pending_reason_matches;
pub mod queue_head_not_overtaken;
pub mod queue_order;
pub mod quotas_respected;
pub mod reaped_before_granted;
pub mod replicas_agree;
pub mod requests_idempotent;
pub mod retries_within_budget;
pub mod safe_checkpoints_survive;
pub mod shrunk_node_keeps_jobs;
pub mod start_dates_respected;
pub mod start_once;
pub mod state_check;
pub mod stopped_attempt_not_successful;
pub mod time_limits_enforced;
pub mod trial_decisions_final;
pub mod usage_adds_up;
pub mod waits_respected;
pub mod watchdog_stops_justified;

use crate::ground_truth::{Execution, GroundTruth};
use crate::machine::Machine;
use crate::member::Member;
use std::collections::BTreeMap;
use yard_common::id::RequestId;
use yard_core::agent::Fence;
use yard_core::command::{Actor, Command, Envelope, Rejection, Reply};
use yard_core::event::ApplyResult;
use yard_core::state::State;
use yard_scheduler::{RoundResult, SchedulerInputs};

/// A violation of an invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The invariant's name.
    pub rule: &'static str,
    /// The details of the violation.
    pub description: String,
}

/// A command and its effects, recorded when the first coordinator applies it.
#[derive(Clone, Copy, Debug)]
pub struct ApplyStep<'a> {
    /// The index of the command's log entry.
    pub log_index: u64,
    /// The command's position within that entry.
    pub command_index: usize,
    /// The command's actor, leader, time and request id.
    pub envelope: &'a Envelope,
    pub command: &'a Command,
    /// The command's reply and events.
    pub result: &'a ApplyResult,
    /// Whether the request has succeeded before, so that the command got a reply without being
    /// executed again. There may still be events, since every command advances the clock.
    pub is_repeated_request: bool,
    /// The state after the command.
    pub state: &'a State,
}

/// An occurrence in the simulation that is passed to every invariant.
#[derive(Debug)]
pub enum Observation<'a> {
    /// A command was applied for the first time.
    CommandApplied(ApplyStep<'a>),
    /// A leader stamped a log entry with the cluster time. `majority_stayed_up` is true if, since
    /// the previous entry, a majority of the coordinators has kept running with an up-to-date
    /// cluster time.
    EntryStamped { cluster_ms: u64, majority_stayed_up: bool },
    /// A coordinator's state has reached a log index.
    ReplicaAdvanced { member_index: usize, log_index: u64, state: &'a State },
    /// The scheduler made a plan for this state.
    Planned {
        state: &'a State,
        round_result: &'a RoundResult,
        /// The cluster time of the round.
        now_ms: u64,
        scheduler_inputs: &'a SchedulerInputs,
    },
    /// An agent began to obey the desired set with this fence.
    DesiredSetObeyed { machine_index: usize, fence: Fence },
    /// A client received a result. If the client had deliberately repeated a request that was
    /// already answered, `first_result` is the earlier result.
    ClientAnswered {
        actor: Actor,
        request: RequestId,
        command: &'a Command,
        result: &'a Result<Reply, Rejection>,
        first_result: Option<&'a Result<Reply, Rejection>>,
    },
    /// Ranks ran their first instruction.
    RanksStarted(&'a Execution),
    /// Ranks ran their last instruction.
    RanksEnded(&'a Execution),
    /// The periodic inspection of the state of the coordinator that has applied the most entries.
    /// It occurs about once a second, and less often while no entries are applied.
    PeriodicCheck { state: &'a State, machines: &'a [Machine] },
    /// The cluster has settled, and the run is over.
    RunFinished {
        state: &'a State,
        /// Every request that clients have made.
        requests: &'a BTreeMap<(Actor, RequestId), Command>,
        members: &'a [Member],
    },
}

/// The fields of a [`Violation`]: the invariant's name, and the details.
pub type ViolationFields = (&'static str, String);

/// A rule that must hold in every run.
pub trait Invariant: std::fmt::Debug {
    /// The invariant's name, which is also that of its file.
    fn name(&self) -> &'static str;

    /// Updates the tracked data with an observation, and checks the rule.
    ///
    /// # Errors
    /// A description of the violation.
    fn observe(&mut self, observation: &Observation<'_>, truth: &GroundTruth)
    -> Result<(), String>;
}

/// A set of invariants, with their tracked data.
#[derive(Debug, Default)]
pub struct InvariantSet {
    invariants: Vec<Box<dyn Invariant>>,
    /// Whether to fill in `dump`, which can be megabytes of text.
    pub should_dump: bool,
    /// The first observation that violated an invariant, with the whole state that it refers to.
    pub dump: Option<String>,
}

impl InvariantSet {
    /// The names of the invariants.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.invariants.iter().map(|invariant| invariant.name())
    }

    /// Passes an observation to each invariant, up to the first that is violated, and returns that
    /// violation.
    pub fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Option<ViolationFields> {
        let violation = self.invariants.iter_mut().find_map(|invariant| {
            let description = invariant.observe(observation, truth).err()?;
            Some((invariant.name(), description))
        })?;
        if self.should_dump {
            self.dump.get_or_insert_with(|| format!("{observation:#?}\n"));
        }
        Some(violation)
    }
}

/// Every invariant in its initial state, except [`all_jobs_finish`], which the simulator polls
/// instead.
#[must_use]
pub fn all_invariants() -> InvariantSet {
    let invariants: Vec<Box<dyn Invariant>> = vec![
        Box::<acked_submissions_survive::AckedSubmissionsSurvive>::default(),
        Box::<attempt_numbers_increase::AttemptNumbersIncrease>::default(),
        Box::<boots_in_order::BootsInOrder>::default(),
        Box::<cancel_is_final::CancelIsFinal>::default(),
        Box::<capabilities_respected::CapabilitiesRespected>::default(),
        Box::<checkpoint_work_announced::CheckpointWorkAnnounced>::default(),
        Box::<checkpoints_fenced::CheckpointsFenced>::default(),
        Box::<cordons_explained::CordonsExplained>::default(),
        Box::<start_dates_respected::StartDatesRespected>::default(),
        Box::<exit_status_accurate::ExitStatusAccurate>::default(),
        Box::<fenced_overlap_bounded::FencedOverlapBounded>::default(),
        Box::<fences_increase::FencesIncrease>::default(),
        Box::<queue_head_not_overtaken::QueueHeadNotOvertaken>::default(),
        Box::<gang_all_or_nothing::GangAllOrNothing>::default(),
        Box::<outputs_copied_before_success::OutputsCopiedBeforeSuccess>::default(),
        Box::<gangs_repaired::GangsRepaired>::default(),
        Box::<gpu_not_oversubscribed::GpuNotOversubscribed>::default(),
        Box::<incidents_justified::IncidentsJustified>::default(),
        Box::<leader_fenced::LeaderFenced>::default(),
        Box::<maintenance_not_penalized::MaintenanceNotPenalized>::default(),
        Box::<cloud_notice_drains_node::CloudNoticeDrainsNode>::default(),
        Box::<shrunk_node_keeps_jobs::ShrunkNodeKeepsJobs>::default(),
        Box::<quotas_respected::QuotasRespected>::default(),
        Box::<losses_explained::LossesExplained>::default(),
        Box::<no_overlap_strict::NoOverlapStrict>::default(),
        Box::<one_writer::OneWriter>::default(),
        Box::<one_terminal_state::OneTerminalState>::default(),
        Box::<pending_reason_matches::PendingReasonMatches>::default(),
        Box::<queue_order::QueueOrder>::default(),
        Box::<reaped_before_granted::ReapedBeforeGranted>::default(),
        Box::<replicas_agree::ReplicasAgree>::default(),
        Box::<requests_idempotent::RequestsIdempotent>::default(),
        Box::<retries_within_budget::RetriesWithinBudget>::default(),
        Box::<safe_checkpoints_survive::SafeCheckpointsSurvive>::default(),
        Box::<start_once::StartOnce>::default(),
        Box::<state_check::StateCheck>::default(),
        Box::<stopped_attempt_not_successful::StoppedAttemptNotSuccessful>::default(),
        Box::<trial_decisions_final::TrialDecisionsFinal>::default(),
        Box::<time_limits_enforced::TimeLimitsEnforced>::default(),
        Box::<cluster_time_monotonic::ClusterTimeMonotonic>::default(),
        Box::<cluster_time_advances::ClusterTimeAdvances>::default(),
        Box::<usage_adds_up::UsageAddsUp>::default(),
        Box::<waits_respected::WaitsRespected>::default(),
        Box::<watchdog_stops_justified::WatchdogStopsJustified>::default(),
    ];
    InvariantSet { invariants, should_dump: false, dump: None }
}
