//! The record of a machine: the intent to create it, and its lifecycle phase.

use super::cost::cost_micros_of;
use super::{CapacityType, MachineTime, Meter, Offering, ProviderError, ProviderFailureKind};
use crate::limits::DELETION_TIMEOUT_MS;
use crate::mutant;
use minicbor::{Decode, Encode};
use yard_common::id::{JobId, MachineId, NodeId, PoolId, PrincipalId, TaskRange, TokenId};

/// A VM that the cluster has ordered. Instants are in cluster time.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Machine {
    /// The name of the VM and of its node, and the idempotency key of all provider calls. It has a
    /// random part, so no other machine has it, even after a restore.
    #[n(0)]
    pub name: Box<str>,
    /// Its pool. The record of a deleted machine can outlive the pool.
    #[n(1)]
    pub pool: PoolId,
    /// The service that creates and deletes it.
    #[n(2)]
    pub provider: PrincipalId,
    /// The order that it belongs to.
    #[n(3)]
    pub order: OrderId,
    /// The job whose gang needs all machines of the order; `None` if each is useful alone.
    #[n(4)]
    pub gang_job: Option<JobId>,
    /// Its shape and zone.
    #[n(5)]
    pub offering: Offering,
    /// Whether it is reserved, dedicated or spot capacity.
    #[n(6)]
    pub capacity_type: CapacityType,
    /// The hourly price when it was ordered, in millionths of the operator's currency.
    #[n(7)]
    pub hourly_price_micros: Option<u64>,
    /// The inputs of its first-boot data. They are fixed, so that a repeated create call is
    /// identical.
    #[n(8)]
    pub first_boot_inputs: FirstBootInputs,
    /// The public part of its join token.
    #[n(9)]
    pub token_id: TokenId,
    /// Its lifecycle phase.
    #[n(10)]
    pub phase: MachinePhase,
    /// When it entered that phase.
    #[n(11)]
    pub phase_since_ms: u64,
    /// The reason for its drain, its deletion or its last reboot.
    #[n(12)]
    pub reason: Option<RebootOrRemovalReason>,
    /// Its node. This is set when the agent joins, and stays set until the VM is deleted and the
    /// gangs that ran there have stopped.
    #[n(13)]
    pub node: Option<NodeId>,
    /// When it was ordered.
    #[n(14)]
    pub ordered_at_ms: u64,
    /// When it was first known to exist.
    #[n(15)]
    pub created_at_ms: Option<u64>,
    /// When its node first accepted jobs with its agent connected.
    #[n(16)]
    pub ready_at_ms: Option<u64>,
    /// Since when its node has been idle; `None` if the node is busy, or has never been ready.
    #[n(17)]
    pub idle_since_ms: Option<u64>,
    /// Since when its node has been busy.
    #[n(18)]
    pub busy_since_ms: Option<u64>,
    /// The total duration of its completed busy periods.
    #[n(19)]
    pub past_busy_ms: u64,
    /// Since when its node has been unusable after it was first ready: unreachable, cordoned,
    /// unhealthy, or lacking its setup or a GPU.
    #[n(20)]
    pub unusable_since_ms: Option<u64>,
    /// The number of reboots that were requested.
    #[n(21)]
    pub reboots_requested: u32,
    /// The number of reboots that were carried out, or became unnecessary.
    #[n(22)]
    pub reboots_done: u32,
    /// When the last reboot was requested.
    #[n(23)]
    pub reboot_requested_at_ms: Option<u64>,
    /// Identifies the latest evacuation request. It increases with each drain of the machine and
    /// each restore of the cluster.
    #[n(24)]
    pub evacuation_number: u32,
    /// The data that its last drain could not evacuate, if that drain was cancelled as a result.
    #[n(25)]
    pub unsaved_data: Option<UnsavedData>,
    /// The last error of a provider call that is still being retried.
    #[n(26)]
    pub last_retried_error: Option<ProviderError>,
    /// SHA-256 of the secret part of its join token.
    #[n(27)]
    pub token_secret_sha256: [u8; 32],
    /// How its last drain treats the jobs that run on it; `None` if it was never drained.
    #[n(28)]
    pub last_drain_policy: Option<DrainPolicy>,
    /// Whether it was ordered for the pool's initial size (`--initial`). If it cannot be created,
    /// another one is ordered.
    #[n(29)]
    pub is_initial: bool,
    /// Tasks that were not charged a retry when they lost this spot machine, on the assumption that
    /// the cloud reclaimed it. They are charged if the loss turns out to have another cause.
    #[n(30)]
    pub provisionally_free_retries: Vec<(JobId, TaskRange)>,
    /// Its cost so far, and the workspaces that pay; `None` below the feature level `BUDGETS`.
    #[n(31)]
    pub meter: Option<Meter>,
    /// Since when its deletion has been postponed because of its unsaved data. Running a job resets
    /// this.
    #[n(32)]
    pub deletion_postponed_since_ms: Option<u64>,
}

impl Machine {
    /// Whether it may exist: the provider has not confirmed its deletion.
    #[must_use]
    pub fn may_exist(&self) -> bool {
        self.phase != MachinePhase::Deleted
    }

    /// Whether it counts toward the pool's minimum size: its phase is earlier than `Draining`.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.phase <= MachinePhase::Joined
    }

    /// Whether it counts toward the pool's maximum size: its VM may be running, and so costs money
    /// and quota.
    #[must_use]
    pub fn counts_toward_max(&self) -> bool {
        let is_vm_down = matches!(
            self.reason,
            Some(
                RebootOrRemovalReason::CreateFailed(_)
                    | RebootOrRemovalReason::Reclaimed
                    | RebootOrRemovalReason::Stopped
            )
        );
        let is_exempt = is_vm_down || mutant!("deleting_not_counted");
        self.may_exist() && !(self.phase == MachinePhase::Deleting && is_exempt)
    }

    /// Whether its provider has refused to delete it, or has not deleted it in time. The pool then
    /// shows an alarm.
    #[must_use]
    pub fn is_deletion_stuck(&self, now_ms: u64) -> bool {
        // An `Invalid` error, such as a missing permission, persists until an operator acts.
        let is_refused = self
            .last_retried_error
            .as_ref()
            .is_some_and(|error| error.kind == ProviderFailureKind::Invalid);
        self.phase == MachinePhase::Deleting
            && (is_refused || self.phase_since_ms + DELETION_TIMEOUT_MS <= now_ms)
    }

    /// Whether its node has never been busy with a job, and so has no outputs or logs.
    #[must_use]
    pub fn has_never_run_jobs(&self) -> bool {
        self.past_busy_ms == 0 && self.busy_since_ms.is_none()
    }

    /// Its time and cost from its creation until its deletion, or until `now_ms`.
    #[must_use]
    pub fn time_and_cost(&self, now_ms: u64) -> MachineTime {
        if let Some(mut meter) = self.meter.clone() {
            meter.advance(self.hourly_price_micros, now_ms.saturating_sub(meter.metered_until_ms));
            return meter.time;
        }
        let Some(created_at_ms) = self.created_at_ms else { return MachineTime::default() };
        let ends_at_ms = if self.may_exist() { now_ms } else { self.phase_since_ms };
        let total_ms = ends_at_ms.saturating_sub(created_at_ms);
        let current_busy_ms =
            self.busy_since_ms.map_or(0, |since_ms| ends_at_ms.saturating_sub(since_ms));
        let busy_ms = (self.past_busy_ms + current_busy_ms).min(total_ms);
        let boot_ms = self.ready_at_ms.unwrap_or(ends_at_ms).saturating_sub(created_at_ms);
        MachineTime {
            total_ms,
            busy_ms,
            boot_ms: boot_ms.min(total_ms - busy_ms),
            unpriced_ms: if self.hourly_price_micros.is_some() { 0 } else { total_ms },
            cost_micros: cost_micros_of(self.hourly_price_micros, total_ms),
        }
    }
}

/// Identifies an order, by its first machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(transparent)]
pub struct OrderId(#[n(0)] pub MachineId);

/// The phases of a machine. They only advance, except that `Draining` can return to `Joined`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum MachinePhase {
    /// The intent is committed. The VM may or may not exist.
    #[n(0)]
    Requested,
    /// The VM exists, and its agent has not joined yet.
    #[n(1)]
    Booting,
    /// The agent has joined. The node's record says whether the machine accepts jobs.
    #[n(2)]
    Joined,
    /// The machine accepts no new jobs. When its jobs have finished, it evacuates its outputs and
    /// logs.
    #[n(3)]
    Draining,
    /// The provider must delete the VM.
    #[n(4)]
    Deleting,
    /// The provider has confirmed the deletion. The record stays for a while, so that a VM from a
    /// delayed create call is recognized and deleted.
    #[n(5)]
    Deleted,
}

/// The inputs of a machine's first-boot data. Their sources can change at any time, so they are
/// stored with the order: a retried create call must be identical.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct FirstBootInputs {
    /// The coordinators, as `HOST:PORT`.
    #[n(0)]
    pub coordinator_addresses: Vec<Box<str>>,
    /// SHA-256 of the `yard` program that the coordinators serve.
    #[n(1)]
    pub program_sha256: [u8; 32],
    /// The VM image; `None` means the provider's default.
    #[n(2)]
    pub vm_image: Option<Box<str>>,
    /// Whether the node creates the Unix accounts that its jobs need.
    #[n(3)]
    pub should_create_accounts: bool,
}

/// What happens to the jobs that run on a machine when it is drained for removal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum DrainPolicy {
    /// The jobs get a checkpoint request, are stopped, and run again without using a retry.
    #[default]
    #[n(0)]
    Requeue,
    /// The jobs run until they finish.
    #[n(1)]
    Wait,
    /// The jobs are terminated: they get a checkpoint request, and are cancelled.
    #[n(2)]
    Terminate,
}

/// Why a machine is rebooted or removed.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RebootOrRemovalReason {
    /// It was idle for the pool's idle time.
    #[n(0)]
    Idle,
    /// The pool has more machines than its maximum.
    #[n(1)]
    Resized,
    /// An operator removed it.
    #[n(2)]
    Operator,
    /// Other machines that were ordered for the same gang did not become ready.
    #[n(3)]
    OrderIncomplete,
    /// The provider could not create it.
    #[n(4)]
    CreateFailed(#[n(0)] ProviderError),
    /// Its agent did not join in time.
    #[n(5)]
    NotJoined,
    /// The pool's setup failed or did not finish in time.
    #[n(6)]
    SetupFailed,
    /// Its node stayed unhealthy or cordoned.
    #[n(7)]
    Unhealthy,
    /// Its node stayed unreachable.
    #[n(8)]
    Unreachable,
    /// The cloud reclaimed it, or announced that it will.
    #[n(9)]
    Reclaimed,
    /// It was stopped, deallocated or deleted from outside the cluster.
    #[n(10)]
    Stopped,
    /// It could not evacuate its data within the pool's time limit, `--keep-at-most`.
    #[n(11)]
    KeptTooLong,
}

impl RebootOrRemovalReason {
    /// Whether the machine or the cloud caused the removal. Otherwise the cluster or an operator
    /// chose it.
    #[must_use]
    pub fn is_involuntary(&self) -> bool {
        self.is_machine_fault()
            || matches!(
                self,
                RebootOrRemovalReason::Reclaimed | RebootOrRemovalReason::CreateFailed(_)
            )
    }

    /// Whether the machine itself failed, or was stopped from outside the cluster. Its boot log is
    /// then saved.
    #[must_use]
    pub fn is_machine_fault(&self) -> bool {
        match self {
            RebootOrRemovalReason::NotJoined
            | RebootOrRemovalReason::SetupFailed
            | RebootOrRemovalReason::Unhealthy
            | RebootOrRemovalReason::Unreachable
            | RebootOrRemovalReason::Stopped => true,
            RebootOrRemovalReason::Idle
            | RebootOrRemovalReason::Resized
            | RebootOrRemovalReason::Operator
            | RebootOrRemovalReason::OrderIncomplete
            | RebootOrRemovalReason::CreateFailed(_)
            | RebootOrRemovalReason::Reclaimed
            | RebootOrRemovalReason::KeptTooLong => false,
        }
    }
}

/// The result that an agent reports for an evacuation, the copying of its outputs and logs to the
/// coordinators.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct EvacuationResult {
    /// The [`Machine::evacuation_number`] of the request.
    #[n(0)]
    pub number: u32,
    /// The data that could not be copied; `None` if everything was copied.
    #[n(1)]
    pub unsaved_data: Option<UnsavedData>,
}

/// Outputs and logs of which a node holds the only copy.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UnsavedData {
    /// Their size.
    #[n(0)]
    pub bytes: u64,
    /// The first few of the jobs that they belong to.
    #[n(1)]
    pub jobs: Vec<JobId>,
    /// The agent's explanation of why the copy failed.
    #[n(2)]
    pub reason: Box<str>,
}
