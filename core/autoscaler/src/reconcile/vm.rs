//! The automaton of one VM: its next call to the cloud, and what each result means. The leader
//! sends an *intent*, the action that it wants for the VM, and gets *observations* back. The
//! provider's *visibility delay* is how long a new VM may take to appear in the cloud's API.
//!
//! **Invariant:** `Deleted` and `Stopped` are reported only after a `get`. A `NotFound` counts only
//! if the call started after the provider's visibility delay for a new VM had passed.

use super::call::{Action, CallId, CallKind, CreateVm, Reply, VmRef};
use super::pacing::{PollTokenBucket, ResendSchedule, retry_delay_ms};
use crate::limits::POLL_INTERVAL_MS;
use yard_core::mutant;
use yard_core::provision::{
    CapacityType, DesiredAction, Intent, Observation, ProviderError, ProviderFailureKind, VmState,
};

/// The first interval between polls. It doubles up to [`POLL_INTERVAL_MS`].
const FIRST_POLL_INTERVAL_MS: u64 = 25;
/// The first poll interval for a VM that was just created, and is expected to boot for a while.
const BOOTING_POLL_INTERVAL_MS: u64 = 1_000;
/// The delay before repeating a delete call that had no visible effect. Azure allows four a minute.
const DELETE_RETRY_DELAY_MS: u64 = 15_000;
/// The delay before repeating a delete call while the VM is in the state `Deleting`.
const STUCK_DELETE_RETRY_DELAY_MS: u64 = 300_000;
/// How long a VM from a `list` result may lack an intent before it counts as unknown.
const UNKNOWN_VM_GRACE_MS: u64 = 5_000;
/// An error is reported after this many consecutive failures, and again after each multiple of that
/// number. A permanent error is also reported if it is the first failure.
pub(super) const FAILURES_BEFORE_REPORT: u32 = 3;
/// The number of consecutive failures to read a boot log after which it is skipped.
const FAILURES_BEFORE_SKIPPING_BOOT_LOG: u32 = FAILURES_BEFORE_REPORT;

/// Why a VM is tracked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// The leader has sent this intent for the VM.
    Intent(Intent),
    /// The VM must be deleted again: a `list` call returned it although its machine was deleted,
    /// because a create call took effect late.
    DeleteAgain,
    /// The VM has no intent. Its existence is checked, and it is deleted only at an operator's
    /// request.
    Unknown,
}

/// The reconciler's state for one VM.
#[derive(Clone, Debug)]
pub(super) struct TrackedVm {
    pub(super) vm_ref: VmRef,
    pub(super) goal: Goal,
    /// The running call whose result is used. A call from before a change of the goal is ignored.
    pub(super) awaited_call: Option<CallId>,
    /// Whether the last `get` of an unknown VM found it. `None` before the first `get`, and for a
    /// VM that is not unknown.
    pub(super) unknown_vm_exists: Option<bool>,
    /// Whether the VM is unknown, and an operator has asked to delete it.
    is_deletion_requested: bool,
    /// The next call, and when it is due.
    planned_call: Option<(CallKind, u64)>,
    /// When the provider's visibility delay ends. Before that time, `NotFound` is not trusted.
    visible_at_ms: u64,
    poll_interval_ms: u64,
    poll_tokens: PollTokenBucket,
    /// The kind of call that failed last, and the number of failures in a row.
    failure_streak: Option<(CallKind, u32)>,
    /// Whether the cluster may have an error on record for this machine.
    may_have_recorded_error: bool,
    /// When a delete call last succeeded.
    delete_accepted_at_ms: Option<u64>,
    /// The boot log, which is read at most once per goal. It is `None` until it is read, and
    /// `Some(None)` if it was empty or unavailable.
    boot_log: Option<Option<Box<str>>>,
    /// Observations that are sent repeatedly, until they are replaced or the goal changes.
    repeated_observations: Vec<Observation>,
    resend: ResendSchedule,
}

impl TrackedVm {
    /// Starts to track a VM that may have been created just now.
    pub(super) fn new(
        vm_ref: VmRef,
        goal: Goal,
        now_ms: u64,
        visibility_delay_ms: u64,
    ) -> TrackedVm {
        let mut vm = TrackedVm {
            vm_ref,
            goal,
            awaited_call: None,
            unknown_vm_exists: None,
            is_deletion_requested: false,
            planned_call: None,
            visible_at_ms: now_ms + visibility_delay_ms,
            poll_interval_ms: FIRST_POLL_INTERVAL_MS,
            poll_tokens: PollTokenBucket::default(),
            failure_streak: None,
            may_have_recorded_error: false,
            delete_accepted_at_ms: None,
            boot_log: None,
            repeated_observations: Vec::new(),
            resend: ResendSchedule::default(),
        };
        vm.planned_call = match vm.desired_action() {
            Some(DesiredAction::Create { .. }) => Some((CallKind::Create, now_ms)),
            Some(DesiredAction::Watch { is_reachable: true }) => None,
            Some(DesiredAction::Watch { is_reachable: false } | DesiredAction::Reboot(_)) => {
                Some((CallKind::Get, now_ms))
            }
            Some(DesiredAction::Delete { should_save_boot_log: true }) => {
                Some((CallKind::BootLog, now_ms))
            }
            Some(DesiredAction::Delete { should_save_boot_log: false }) => {
                Some((CallKind::Delete, now_ms))
            }
            None if vm.goal == Goal::Unknown => Some((CallKind::Get, now_ms + UNKNOWN_VM_GRACE_MS)),
            None => Some((CallKind::Get, now_ms)),
        };
        // An earlier instance of the provider service may have reported an error.
        vm.may_have_recorded_error =
            !matches!(vm.desired_action(), None | Some(DesiredAction::Create { .. }));
        vm
    }

    pub(super) fn desired_action(&self) -> Option<&DesiredAction> {
        match &self.goal {
            Goal::Intent(intent) => Some(&intent.action),
            Goal::DeleteAgain | Goal::Unknown => None,
        }
    }

    /// Updates the intent after a new intent list has arrived.
    pub(super) fn set_intent(&mut self, intent: Intent, now_ms: u64, visibility_delay_ms: u64) {
        let (is_same_action, may_be_new) = match (self.desired_action(), &intent.action) {
            // A deletion continues unchanged, even if `should_save_boot_log` differs.
            (Some(DesiredAction::Delete { .. }), DesiredAction::Delete { .. }) => (true, false),
            // A VM may be new if its intent was to create it, or if it had no intent.
            (Some(old_action), new_action) => {
                (old_action == new_action, matches!(old_action, DesiredAction::Create { .. }))
            }
            (None, _) => (false, true),
        };
        if is_same_action {
            return;
        }
        let vm_ref = VmRef { name: intent.name.clone(), zone: intent.offering.zone.clone() };
        let previous_vm = std::mem::replace(
            self,
            TrackedVm::new(vm_ref, Goal::Intent(intent), now_ms, visibility_delay_ms),
        );
        self.poll_tokens = previous_vm.poll_tokens;
        self.may_have_recorded_error = previous_vm.may_have_recorded_error;
        // Keep the previous visibility delay, unless the VM may be new. Then the delay restarts,
        // since another instance of the provider service may have created the VM only just now.
        if !may_be_new {
            self.visible_at_ms = previous_vm.visible_at_ms;
        } else if self.desired_action() == Some(&DesiredAction::Watch { is_reachable: false }) {
            self.poll_interval_ms = BOOTING_POLL_INTERVAL_MS;
            self.schedule_poll(now_ms);
        }
    }

    /// Records whether an operator has asked to delete this unknown VM. After a change, the next
    /// call is a `get`.
    pub(super) fn set_deletion_requested(&mut self, is_requested: bool, now_ms: u64) {
        if self.is_deletion_requested != is_requested {
            self.is_deletion_requested = is_requested;
            self.awaited_call = None;
            self.planned_call = Some((CallKind::Get, now_ms));
        }
    }

    /// Whether a reboot call is planned, running or done. The call is planned as soon as the boot
    /// log has been read. From then on, tracking the VM from scratch could reboot it a second time.
    pub(super) fn has_begun_reboot(&self) -> bool {
        matches!(self.desired_action(), Some(DesiredAction::Reboot(_))) && self.boot_log.is_some()
    }

    /// Whether a call is planned, or its result is awaited. A running call whose result will be
    /// ignored does not count.
    pub(super) fn has_pending_call(&self) -> bool {
        self.planned_call.is_some() || self.awaited_call.is_some()
    }

    /// Schedules a `get` now, if the VM is only watched or has no intent, and has no pending call.
    pub(super) fn schedule_get_if_idle(&mut self, now_ms: u64) {
        if !self.has_pending_call()
            && matches!(self.desired_action(), None | Some(DesiredAction::Watch { .. }))
        {
            self.planned_call = Some((CallKind::Get, now_ms));
        }
    }

    /// Distrusts `NotFound` until `visible_at_ms`. Called after a create call with any result,
    /// since the VM may be new.
    pub(super) fn distrust_not_found_until(&mut self, visible_at_ms: u64) {
        self.visible_at_ms = self.visible_at_ms.max(visible_at_ms);
    }

    /// The VM's planned call and its due time, which the rate limit for polls may postpone.
    pub(super) fn planned_call_with_due_time(&self) -> Option<(CallKind, u64)> {
        let (kind, planned_at_ms) = self.planned_call?;
        let due_at_ms = if kind == CallKind::Get {
            planned_at_ms.max(self.poll_tokens.next_token_at_ms())
        } else {
            planned_at_ms
        };
        Some((kind, due_at_ms))
    }

    /// Starts the planned call.
    pub(super) fn start_call(&mut self, id: CallId, now_ms: u64) -> Option<Action> {
        let vm_ref = self.vm_ref.clone();
        let (kind, _) = self.planned_call.take()?;
        let action = match kind {
            CallKind::Create => Action::Create(Box::new(self.create_arguments()?)),
            CallKind::Delete => Action::Delete(vm_ref),
            CallKind::Reboot => Action::Reboot(vm_ref),
            CallKind::BootLog => Action::BootLog(vm_ref),
            CallKind::Get => {
                self.poll_tokens.take_token(now_ms);
                Action::Get(vm_ref)
            }
            CallKind::Describe | CallKind::List => return None,
        };
        self.awaited_call = Some(id);
        Some(action)
    }

    /// Handles the result of the awaited call. May return an observation, which, unlike the
    /// `repeated_observations`, is sent only once.
    pub(super) fn finish_call(
        &mut self,
        kind: CallKind,
        result: Result<Reply, ProviderError>,
        started_at_ms: u64,
        now_ms: u64,
    ) -> Option<Observation> {
        self.awaited_call = None;
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => return self.handle_failure(kind, error, now_ms),
        };
        self.failure_streak = self.failure_streak.filter(|(failed_kind, _)| *failed_kind != kind);
        let name = self.vm_ref.name.clone();
        match (kind, reply) {
            (CallKind::Create, _) => {
                self.set_repeated_observations([Observation::Created(name.clone())])
            }
            (CallKind::Get, Reply::State(state)) => {
                self.handle_vm_state(state, started_at_ms, now_ms)
            }
            (CallKind::BootLog, Reply::BootLog(text)) => self.handle_boot_log(Some(text), now_ms),
            (CallKind::Delete, _) if mutant!("delete_unconfirmed") => {
                self.report_deleted_if_has_intent()
            }
            (CallKind::Delete, _) => {
                self.delete_accepted_at_ms = Some(now_ms);
                self.planned_call = Some((CallKind::Get, now_ms));
            }
            (CallKind::Reboot, _) => {
                if let Some(&DesiredAction::Reboot(reboot_number)) = self.desired_action() {
                    self.set_repeated_observations([Observation::Rebooted(
                        name.clone(),
                        reboot_number,
                    )]);
                }
            }
            (CallKind::Get | CallKind::BootLog | CallKind::Describe | CallKind::List, _) => {
                return self.handle_failure(kind, mismatched_reply_error(), now_ms);
            }
        }
        let has_recovered = self.may_have_recorded_error && self.failure_streak.is_none();
        self.may_have_recorded_error &= !has_recovered;
        // `Retrying` without an error clears the error that the cluster has on record.
        has_recovered.then_some(Observation::Retrying(name, None))
    }

    /// When the VM's repeated observations are next sent. `None` if it has none.
    pub(super) fn next_report_at_ms(&self) -> Option<u64> {
        let has_observations =
            !self.repeated_observations.is_empty() || matches!(self.boot_log, Some(Some(_)));
        has_observations.then(|| self.resend.due_at_ms())
    }

    /// Appends the observations that are due.
    pub(super) fn report_due_observations(
        &mut self,
        now_ms: u64,
        observations: &mut Vec<Observation>,
    ) {
        if self.next_report_at_ms().is_some() && self.resend.advance_if_due(now_ms) {
            if let Some(Some(text)) = &self.boot_log {
                observations.push(Observation::BootLog(self.vm_ref.name.clone(), text.clone()));
            }
            observations.extend(self.repeated_observations.iter().cloned());
        }
    }

    fn create_arguments(&self) -> Option<CreateVm> {
        let Goal::Intent(intent) = &self.goal else { return None };
        let DesiredAction::Create { first_boot_inputs, join_token } = &intent.action else {
            return None;
        };
        let mut vm = self.vm_ref.clone();
        if mutant!("create_retried_elsewhere") && self.failure_streak.is_some() {
            vm.zone = None;
        }
        Some(CreateVm {
            vm,
            pool: intent.pool.clone(),
            offering: intent.offering.clone(),
            capacity_type: intent.capacity_type,
            first_boot_inputs: first_boot_inputs.clone(),
            join_token: join_token.clone(),
        })
    }

    /// Schedules the next call after a failed one. May return an observation to send only once.
    fn handle_failure(
        &mut self,
        kind: CallKind,
        error: ProviderError,
        now_ms: u64,
    ) -> Option<Observation> {
        let name = self.vm_ref.name.clone();
        let is_permanent = is_permanent_error(&error);
        if kind == CallKind::Create && is_permanent {
            self.set_repeated_observations([Observation::CreateFailed(name, error)]);
            return None;
        }
        let failure_count =
            self.failure_streak.map_or(0, |(_, failure_count)| failure_count).saturating_add(1);
        if kind == CallKind::BootLog
            && (is_permanent || failure_count >= FAILURES_BEFORE_SKIPPING_BOOT_LOG)
        {
            // A missing boot log must not keep a broken machine running.
            self.failure_streak = None;
            self.handle_boot_log(None, now_ms);
            return None;
        }
        self.failure_streak = Some((kind, failure_count));
        // A reboot also fails if the VM is stopped or gone, so get its state before the retry.
        let retry_kind = if kind == CallKind::Reboot { CallKind::Get } else { kind };
        self.planned_call = Some((retry_kind, now_ms + retry_delay_ms(failure_count)));
        // Nothing confirms that the cluster has recorded the error, so repeat the report.
        let is_report_due = failure_count.is_multiple_of(FAILURES_BEFORE_REPORT)
            || is_permanent && failure_count == 1;
        let should_report = is_report_due && self.desired_action().is_some();
        self.may_have_recorded_error |= should_report;
        should_report.then_some(Observation::Retrying(name, Some(error)))
    }

    /// Stores the boot log, and schedules the reboot or deletion that waited for it.
    fn handle_boot_log(&mut self, text: Option<Box<str>>, now_ms: u64) {
        let is_reboot = matches!(self.desired_action(), Some(DesiredAction::Reboot(_)));
        self.boot_log = Some(text.filter(|text| !text.is_empty()));
        self.resend = ResendSchedule::default();
        self.planned_call =
            Some((if is_reboot { CallKind::Reboot } else { CallKind::Delete }, now_ms));
    }

    /// Acts on the result of a `get` that started at `started_at_ms`.
    fn handle_vm_state(&mut self, state: VmState, started_at_ms: u64, now_ms: u64) {
        let is_past_visibility_delay =
            started_at_ms >= self.visible_at_ms || mutant!("not_found_trusted");
        let exists = match state {
            VmState::NotFound if !is_past_visibility_delay => return self.schedule_poll(now_ms),
            VmState::NotFound | VmState::Terminated { .. } => false,
            VmState::Running | VmState::Failed(_) | VmState::Stopped { .. } | VmState::Deleting => {
                true
            }
        };
        match self.desired_action() {
            None if self.goal == Goal::Unknown && !mutant!("unknown_vm_deleted") => {
                self.unknown_vm_exists = Some(exists);
                if exists && self.is_deletion_requested {
                    self.poll_or_delete(&state, now_ms);
                }
            }
            None | Some(DesiredAction::Delete { .. }) if exists => {
                self.poll_or_delete(&state, now_ms)
            }
            None | Some(DesiredAction::Delete { .. }) => self.report_deleted_if_has_intent(),
            Some(&DesiredAction::Watch { is_reachable }) => {
                // If the agent is reachable, the VM runs, even if the provider reports it as
                // missing or failed.
                let is_failure_spurious =
                    is_reachable && matches!(state, VmState::NotFound | VmState::Failed(_));
                if !is_reachable || state == VmState::Deleting {
                    self.schedule_poll(now_ms);
                }
                self.set_repeated_observations(if is_failure_spurious {
                    Vec::new()
                } else {
                    self.failure_observations(state)
                });
            }
            Some(DesiredAction::Reboot(_))
                if matches!(state, VmState::Running | VmState::Failed(_)) =>
            {
                let kind =
                    if self.boot_log.is_some() { CallKind::Reboot } else { CallKind::BootLog };
                self.planned_call = Some((kind, now_ms));
                self.set_repeated_observations([]);
            }
            Some(DesiredAction::Reboot(_)) => {
                self.schedule_poll(now_ms);
                self.set_repeated_observations(self.failure_observations(state));
            }
            Some(DesiredAction::Create { .. }) => (),
        }
    }

    /// The failures that `state` implies for a VM that should be running.
    fn failure_observations(&self, state: VmState) -> Vec<Observation> {
        let name = || self.vm_ref.name.clone();
        let stopped_observation =
            |was_reclaimed| Observation::Stopped { machine: name(), was_reclaimed };
        let is_spot = matches!(
            &self.goal,
            Goal::Intent(intent) if intent.capacity_type == CapacityType::Spot
        );
        match state {
            // A VM that is being deleted may still run.
            VmState::Running | VmState::Deleting => Vec::new(),
            // A spot VM that has disappeared counts as reclaimed.
            VmState::NotFound => vec![stopped_observation(is_spot)],
            VmState::Stopped { was_reclaimed }
            | VmState::Terminated { was_reclaimed, error: None } => {
                vec![stopped_observation(was_reclaimed)]
            }
            // The cloud accepted the create call, but the VM failed afterwards.
            VmState::Failed(error) => vec![Observation::CreateFailed(name(), error)],
            VmState::Terminated { was_reclaimed, error: Some(error) } => {
                vec![Observation::CreateFailed(name(), error), stopped_observation(was_reclaimed)]
            }
        }
    }

    /// For a VM that should be deleted but still exists: polls the VM if a delete call was accepted
    /// recently, and otherwise deletes it. Delete calls are repeated because they have no effect on
    /// a VM that is not visible yet.
    fn poll_or_delete(&mut self, state: &VmState, now_ms: u64) {
        let delete_retry_delay_ms = if *state == VmState::Deleting {
            STUCK_DELETE_RETRY_DELAY_MS
        } else {
            DELETE_RETRY_DELAY_MS
        };
        match self.delete_accepted_at_ms {
            Some(accepted_at_ms) if now_ms < accepted_at_ms + delete_retry_delay_ms => {
                self.schedule_poll(now_ms)
            }
            Some(_) | None => self.planned_call = Some((CallKind::Delete, now_ms)),
        }
    }

    fn report_deleted_if_has_intent(&mut self) {
        if self.desired_action().is_some() {
            self.set_repeated_observations([Observation::Deleted(self.vm_ref.name.clone())]);
        }
    }

    fn set_repeated_observations(&mut self, observations: impl Into<Vec<Observation>>) {
        let observations = observations.into();
        if self.repeated_observations != observations {
            self.repeated_observations = observations;
            self.resend = ResendSchedule::default();
        }
    }

    fn schedule_poll(&mut self, now_ms: u64) {
        self.planned_call = Some((CallKind::Get, now_ms + self.poll_interval_ms));
        self.poll_interval_ms = (self.poll_interval_ms * 2).min(POLL_INTERVAL_MS);
    }
}

/// Whether repeating the call soon would fail in the same way.
pub(super) fn is_permanent_error(error: &ProviderError) -> bool {
    match error.kind {
        ProviderFailureKind::Capacity
        | ProviderFailureKind::Quota
        | ProviderFailureKind::Invalid => true,
        ProviderFailureKind::Throttled | ProviderFailureKind::Transient => false,
    }
}

/// The error for a reply that does not belong to its call.
pub(super) fn mismatched_reply_error() -> ProviderError {
    let message = "the driver's reply does not match the call".into();
    ProviderError { kind: ProviderFailureKind::Transient, message }
}
