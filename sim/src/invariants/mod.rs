//! What must hold in every run, one rule per file. Each keeps its own books, apart from those of
//! the state.
//!
//! What Trainyard promises, and the invariants that check it:
//!
//! - **P1**: a job whose submission was answered is never lost, and ends in exactly one terminal
//!   state: [`acked_submissions_survive`], [`requests_idempotent`], [`one_terminal_state`],
//!   [`cancel_sticks`], [`every_job_ends`], [`trials_once`]
//! - **P2**: a task has one attempt with effect; what was replaced is stopped, and its reports
//!   count no more: [`attempts_rise`], [`start_once`], [`fences_rise`], [`reaped_before_granted`],
//!   [`no_overlap_strict`], [`fenced_overlap_bounded`], [`checkpoints_fenced`]
//! - **P3**: a gang holds all of its resources or none, nothing is granted twice, and queues and
//!   limits are kept to: [`gang_all_or_nothing`], [`gpu_one_holder`], [`less_is_no_loss`],
//!   [`limits_kept`], [`waits_respected`], [`queue_order`], [`first_not_overtaken`],
//!   [`pending_reason_matches`], [`usage_adds_up`]
//! - **P4**: an exit status is what the kernel gave, and never invented: [`exit_status_true`],
//!   [`stopped_is_no_success`]
//! - **P5**: output has no gap and no duplicate; the simulator has no output, so tests of real
//!   processes keep this
//! - **P6**: any minority of the coordinators may die, and nothing that was answered is undone:
//!   [`leader_fenced`]
//! - **P7**: agents stop, restart and are upgraded without harm to what runs:
//!   [`leave_is_no_silence`], [`time_limits_kept`], [`capable_only`], [`notice_empties_node`]
//! - **P8**: the state never differs between coordinators unnoticed, whatever disks and clocks do:
//!   [`replicas_agree`], [`state_check`], [`time_never_falls`], [`time_not_lost`], [`dates_kept`]
//! - **P9**: a machine's fault is never charged to a job, nor a job's to a machine:
//!   [`losses_explained`], [`retries_within_budget`], [`cordons_explained`], [`gangs_repaired`],
//!   [`boots_rise`]

pub mod acked_submissions_survive;
pub mod attempts_rise;
pub mod boots_rise;
pub mod cancel_sticks;
pub mod capable_only;
pub mod checkpoints_fenced;
pub mod cordons_explained;
pub mod dates_kept;
pub mod every_job_ends;
pub mod exit_status_true;
pub mod fenced_overlap_bounded;
pub mod fences_rise;
pub mod first_not_overtaken;
pub mod gang_all_or_nothing;
pub mod gangs_repaired;
pub mod gpu_one_holder;
pub mod leader_fenced;
pub mod leave_is_no_silence;
pub mod less_is_no_loss;
pub mod limits_kept;
pub mod losses_explained;
pub mod no_overlap_strict;
pub mod notice_empties_node;
pub mod one_terminal_state;
pub mod pending_reason_matches;
pub mod queue_order;
pub mod reaped_before_granted;
pub mod replicas_agree;
pub mod requests_idempotent;
pub mod retries_within_budget;
pub mod start_once;
pub mod state_check;
pub mod stopped_is_no_success;
pub mod time_limits_kept;
pub mod time_never_falls;
pub mod time_not_lost;
pub mod trials_once;
pub mod usage_adds_up;
pub mod waits_respected;

use crate::ground_truth::{GroundTruth, Run};
use crate::machine::Machine;
use crate::member::Member;
use std::collections::BTreeMap;
use yard_common::id::RequestId;
use yard_core::agent::Fence;
use yard_core::command::{Actor, Command, Envelope, Rejection, Reply};
use yard_core::event::Applied;
use yard_core::state::State;
use yard_scheduler::{Planned, Policy};

/// A broken rule.
#[derive(Clone, Debug)]
pub struct Violation {
    /// Which.
    pub rule: &'static str,
    /// How.
    pub what: String,
}

/// One command, as the first member applied it.
#[derive(Clone, Copy, Debug)]
pub struct Step<'a> {
    /// Its entry.
    pub index: u64,
    /// Its place there.
    pub nth: usize,
    /// Who, when, under whom.
    pub envelope: &'a Envelope,
    /// What.
    pub command: &'a Command,
    /// What came of it.
    pub applied: &'a Applied,
    /// The state after it.
    pub state: &'a State,
}

/// Something that invariants look at.
#[derive(Debug)]
pub enum Seen<'a> {
    /// A command was applied for the first time.
    Applied(Step<'a>),
    /// A leader gave the time to an entry; `carried`: most members run since the last time.
    Stamped { cluster_ms: u64, carried: bool },
    /// A member is at an entry.
    Replica { member: usize, index: u64, state: &'a State },
    /// The scheduler decided on this view.
    Planned { state: &'a State, planned: &'a Planned, now_ms: u64, policy: &'a Policy },
    /// An agent obeys a desired set.
    Obeyed { machine: usize, fence: Fence },
    /// A client was answered; `again`: it had been answered before.
    Answered {
        actor: Actor,
        request: RequestId,
        command: &'a Command,
        answer: &'a Result<Reply, Rejection>,
        again: Option<&'a Result<Reply, Rejection>>,
    },
    /// User code runs its first instruction.
    Started(&'a Run),
    /// User code ran its last instruction.
    Ended(&'a Run),
    /// Once a second, the state that is furthest.
    Audit { state: &'a State, machines: &'a [Machine] },
    /// Everything has come to its end.
    Over {
        state: &'a State,
        requests: &'a BTreeMap<(Actor, RequestId), Command>,
        members: &'a [Member],
    },
}

/// The name of a rule, and how it was broken.
pub type Broken = (&'static str, String);

/// A rule.
pub trait Invariant: std::fmt::Debug {
    /// Its name, that of its file.
    fn name(&self) -> &'static str;

    /// Looks at something that happened.
    ///
    /// # Errors
    /// How the rule was broken.
    fn see(&mut self, seen: &Seen<'_>, truth: &GroundTruth) -> Result<(), String>;
}

/// All rules.
#[derive(Debug, Default)]
pub struct Checks(Vec<Box<dyn Invariant>>);

impl Checks {
    /// The name of each.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.0.iter().map(|rule| rule.name())
    }

    /// Shows something to all of them; returns the first rule that is broken, and how.
    pub fn see(&mut self, seen: &Seen<'_>, truth: &GroundTruth) -> Option<Broken> {
        self.0.iter_mut().find_map(|rule| {
            let what = rule.see(seen, truth).err()?;
            Some((rule.name(), what))
        })
    }
}

/// Every rule, with empty books.
#[must_use]
pub fn all() -> Checks {
    Checks(vec![
        Box::<acked_submissions_survive::AckedSubmissionsSurvive>::default(),
        Box::<attempts_rise::AttemptsRise>::default(),
        Box::<boots_rise::BootsRise>::default(),
        Box::<cancel_sticks::CancelSticks>::default(),
        Box::<capable_only::CapableOnly>::default(),
        Box::<checkpoints_fenced::CheckpointsFenced>::default(),
        Box::<cordons_explained::CordonsExplained>::default(),
        Box::<dates_kept::DatesKept>::default(),
        Box::<exit_status_true::ExitStatusTrue>::default(),
        Box::<fenced_overlap_bounded::FencedOverlapBounded>::default(),
        Box::<fences_rise::FencesRise>::default(),
        Box::<first_not_overtaken::FirstNotOvertaken>::default(),
        Box::<gang_all_or_nothing::GangAllOrNothing>::default(),
        Box::<gangs_repaired::GangsRepaired>::default(),
        Box::<gpu_one_holder::GpuOneHolder>::default(),
        Box::<leader_fenced::LeaderFenced>::default(),
        Box::<leave_is_no_silence::LeaveIsNoSilence>::default(),
        Box::<notice_empties_node::NoticeEmptiesNode>::default(),
        Box::<less_is_no_loss::LessIsNoLoss>::default(),
        Box::<limits_kept::LimitsKept>::default(),
        Box::<losses_explained::LossesExplained>::default(),
        Box::<no_overlap_strict::NoOverlapStrict>::default(),
        Box::<one_terminal_state::OneTerminalState>::default(),
        Box::<pending_reason_matches::PendingReasonMatches>::default(),
        Box::<queue_order::QueueOrder>::default(),
        Box::<reaped_before_granted::ReapedBeforeGranted>::default(),
        Box::<replicas_agree::ReplicasAgree>::default(),
        Box::<requests_idempotent::RequestsIdempotent>::default(),
        Box::<retries_within_budget::RetriesWithinBudget>::default(),
        Box::<start_once::StartOnce>::default(),
        Box::<state_check::StateCheck>::default(),
        Box::<stopped_is_no_success::StoppedIsNoSuccess>::default(),
        Box::<trials_once::TrialsOnce>::default(),
        Box::<time_limits_kept::TimeLimitsKept>::default(),
        Box::<time_never_falls::TimeNeverFalls>::default(),
        Box::<time_not_lost::TimeNotLost>::default(),
        Box::<usage_adds_up::UsageAddsUp>::default(),
        Box::<waits_respected::WaitsRespected>::default(),
    ])
}
