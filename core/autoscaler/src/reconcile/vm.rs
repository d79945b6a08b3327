//! The automaton of one VM: its next call, and what each result means.
//!
//! **Invariant:** `Deleted` and `Stopped` are reported only after a `get`. A `NotFound` counts only
//! if the call started after the provider's visibility delay for a new VM had passed.

use super::call::{Action, CallId, CreateVm, Kind, Reply, VmRef};
use super::pacing::{PollBudget, Repeat, retry_ms};
use crate::limits::POLL_INTERVAL_MS;
use yard_core::mutant;
use yard_core::provision::{
    Capacity, ErrorKind, Intent, Observation, ProviderError, VmState, Wanted,
};

/// The first interval between polls. It doubles up to [`POLL_INTERVAL_MS`].
const POLL_FIRST_MS: u64 = 25;
/// The first poll interval for a VM that was just created, and is expected to boot for a while.
const POLL_BOOTING_MS: u64 = 1_000;
/// The delay before repeating a delete call that had no visible effect. Azure allows four a minute.
const DELETE_AGAIN_MS: u64 = 15_000;
/// The delay before repeating a delete call while the VM is in the state `Deleting`.
const DELETE_STUCK_MS: u64 = 300_000;
/// How long to wait for the work to include a listed VM, before the VM counts as unknown.
const UNKNOWN_AFTER_MS: u64 = 5_000;
/// Failures in a row after which an error is reported, or a boot log is skipped.
pub(super) const FAILURES_REPORTED: u32 = 3;

/// Why a VM is tracked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// The work has this intent for the VM.
    Intent(Intent),
    /// The VM must be deleted again: it is listed although its machine was deleted, because a
    /// create call took effect late.
    Purge,
    /// The VM has no intent. It is checked for existence, and deleted only if an operator asks for
    /// it.
    Unknown,
}

/// A tracked VM.
#[derive(Clone, Debug)]
pub(super) struct Vm {
    pub(super) key: VmRef,
    pub(super) goal: Goal,
    /// The running call whose result is used. A call from before a change of the goal is ignored.
    pub(super) awaited: Option<CallId>,
    /// Whether the last `get` of an unknown VM found it. `None` before the first.
    pub(super) exists: Option<bool>,
    /// Whether the VM is unknown, and an operator wants it deleted.
    is_discarded: bool,
    /// The next call, and when it is due.
    next: Option<(Kind, u64)>,
    /// From when the provider shows the VM, if it exists.
    visible_ms: u64,
    poll_ms: u64,
    budget: PollBudget,
    /// The kind of call that failed last, and the number of failures in a row.
    failing: Option<(Kind, u32)>,
    /// Whether the cluster may have an error on record for this machine.
    has_error: bool,
    /// When a delete call last succeeded.
    deleted_ms: Option<u64>,
    /// The boot log, which is read at most once per goal. It is `None` until it is read, and
    /// `Some(None)` if it was empty or unavailable.
    boot_log: Option<Option<Box<str>>>,
    /// Observations that are sent repeatedly, until they are replaced or the goal changes.
    conclusion: Vec<Observation>,
    repeat: Repeat,
}

impl Vm {
    /// Starts to track a VM that may have been created just now.
    pub(super) fn new(vm_ref: VmRef, goal: Goal, now_ms: u64, visibility_delay_ms: u64) -> Vm {
        let mut vm = Vm {
            key: vm_ref,
            goal,
            awaited: None,
            exists: None,
            is_discarded: false,
            next: None,
            visible_ms: now_ms + visibility_delay_ms,
            poll_ms: POLL_FIRST_MS,
            budget: PollBudget::default(),
            failing: None,
            has_error: false,
            deleted_ms: None,
            boot_log: None,
            conclusion: Vec::new(),
            repeat: Repeat::default(),
        };
        vm.next = match vm.wanted() {
            Some(Wanted::Create { .. }) => Some((Kind::Create, now_ms)),
            Some(Wanted::Watch { reachable: true }) => None,
            Some(Wanted::Watch { reachable: false } | Wanted::Reboot(_)) => {
                Some((Kind::Get, now_ms))
            }
            Some(Wanted::Delete { boot_log: true }) => Some((Kind::BootLog, now_ms)),
            Some(Wanted::Delete { boot_log: false }) => Some((Kind::Delete, now_ms)),
            None if vm.goal == Goal::Unknown => Some((Kind::Get, now_ms + UNKNOWN_AFTER_MS)),
            None => Some((Kind::Get, now_ms)),
        };
        // An earlier instance of the provider service may have reported an error.
        vm.has_error = !matches!(vm.wanted(), None | Some(Wanted::Create { .. }));
        vm
    }

    pub(super) fn wanted(&self) -> Option<&Wanted> {
        match &self.goal {
            Goal::Intent(intent) => Some(&intent.wanted),
            Goal::Purge | Goal::Unknown => None,
        }
    }

    /// Updates the intent after new work has arrived.
    pub(super) fn set_intent(&mut self, intent: Intent, now_ms: u64, visibility_delay_ms: u64) {
        let (is_same_action, was_creating) = match (self.wanted(), &intent.wanted) {
            (Some(Wanted::Delete { .. }), Wanted::Delete { .. }) => (true, false),
            (Some(old_action), new_action) => {
                (old_action == new_action, matches!(old_action, Wanted::Create { .. }))
            }
            (None, _) => (false, true),
        };
        if is_same_action {
            return;
        }
        let vm_ref = VmRef { name: intent.name.clone(), zone: intent.offering.zone.clone() };
        let previous = std::mem::replace(
            self,
            Vm::new(vm_ref, Goal::Intent(intent), now_ms, visibility_delay_ms),
        );
        self.budget = previous.budget;
        self.has_error = previous.has_error;
        // After a create, the visibility delay restarts, since another instance of the provider
        // service may have created the VM later than this one did.
        if !was_creating {
            self.visible_ms = previous.visible_ms;
        } else if self.wanted() == Some(&Wanted::Watch { reachable: false }) {
            self.poll_ms = POLL_BOOTING_MS;
            self.poll(now_ms);
        }
    }

    /// Starts or stops deleting an unknown VM. Either begins with a `get`.
    pub(super) fn set_discarded(&mut self, is_discarded: bool, now_ms: u64) {
        if self.is_discarded != is_discarded {
            self.is_discarded = is_discarded;
            self.awaited = None;
            self.next = Some((Kind::Get, now_ms));
        }
    }

    /// Whether a reboot call is planned, running or done. Tracking the VM from scratch could then
    /// reboot it a second time.
    pub(super) fn is_rebooting(&self) -> bool {
        matches!(self.wanted(), Some(Wanted::Reboot(_))) && self.boot_log.is_some()
    }

    /// Whether the VM has neither a running nor a planned call.
    pub(super) fn is_at_rest(&self) -> bool {
        self.next.is_none() && self.awaited.is_none()
    }

    /// Schedules a `get` now, if the VM is only watched or has no intent, and has no pending call.
    pub(super) fn check(&mut self, now_ms: u64) {
        if self.is_at_rest() && matches!(self.wanted(), None | Some(Wanted::Watch { .. })) {
            self.next = Some((Kind::Get, now_ms));
        }
    }

    /// Distrusts `NotFound` until `visible_at_ms`. Called after a create call with any result,
    /// since the VM may be new.
    pub(super) fn hide_until(&mut self, visible_at_ms: u64) {
        self.visible_ms = self.visible_ms.max(visible_at_ms);
    }

    /// The VM's planned call, and when it is due within the rate limit for polls.
    pub(super) fn next_call(&self) -> Option<(Kind, u64)> {
        let (kind, planned_at_ms) = self.next?;
        let due_at_ms = if kind == Kind::Get {
            planned_at_ms.max(self.budget.available_ms())
        } else {
            planned_at_ms
        };
        Some((kind, due_at_ms))
    }

    /// Starts the planned call.
    pub(super) fn start(&mut self, id: CallId, now_ms: u64) -> Option<Action> {
        let vm_ref = self.key.clone();
        let (kind, _) = self.next.take()?;
        let action = match kind {
            Kind::Create => Action::Create(Box::new(self.create_arguments()?)),
            Kind::Delete => Action::Delete(vm_ref),
            Kind::Reboot => Action::Reboot(vm_ref),
            Kind::BootLog => Action::BootLog(vm_ref),
            Kind::Get => {
                self.budget.take(now_ms);
                Action::Get(vm_ref)
            }
            Kind::Describe | Kind::List => return None,
        };
        self.awaited = Some(id);
        Some(action)
    }

    /// Handles the result of the awaited call. Returns an observation that is sent only once.
    pub(super) fn finish(
        &mut self,
        kind: Kind,
        result: Result<Reply, ProviderError>,
        started_at_ms: u64,
        now_ms: u64,
    ) -> Option<Observation> {
        self.awaited = None;
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => return self.fail(kind, error, now_ms),
        };
        self.failing = self.failing.filter(|(failed_kind, _)| *failed_kind != kind);
        let name = self.key.name.clone();
        match (kind, reply) {
            (Kind::Create, _) => self.conclude([Observation::Created(name.clone())]),
            (Kind::Get, Reply::State(state)) => self.observe(state, started_at_ms, now_ms),
            (Kind::BootLog, Reply::BootLog(text)) => self.after_boot_log(Some(text), now_ms),
            (Kind::Delete, _) if mutant!("delete_unconfirmed") => self.conclude_deleted(),
            (Kind::Delete, _) => {
                self.deleted_ms = Some(now_ms);
                self.next = Some((Kind::Get, now_ms));
            }
            (Kind::Reboot, _) => {
                if let Some(&Wanted::Reboot(reboot_number)) = self.wanted() {
                    self.conclude([Observation::Rebooted(name.clone(), reboot_number)]);
                }
            }
            (Kind::Get | Kind::BootLog | Kind::Describe | Kind::List, _) => {
                return self.fail(kind, wrong_reply(), now_ms);
            }
        }
        let has_recovered = self.has_error && self.failing.is_none();
        self.has_error &= !has_recovered;
        has_recovered.then_some(Observation::Retrying(name, None))
    }

    /// When the VM's repeated observations are next sent. `None` if it has none.
    pub(super) fn report_ms(&self) -> Option<u64> {
        let has_observations =
            !self.conclusion.is_empty() || matches!(self.boot_log, Some(Some(_)));
        has_observations.then(|| self.repeat.due_ms())
    }

    /// Appends the observations that are due.
    pub(super) fn report(&mut self, now_ms: u64, observations: &mut Vec<Observation>) {
        if self.report_ms().is_some() && self.repeat.fire(now_ms) {
            if let Some(Some(text)) = &self.boot_log {
                observations.push(Observation::BootLog(self.key.name.clone(), text.clone()));
            }
            observations.extend(self.conclusion.iter().cloned());
        }
    }

    fn create_arguments(&self) -> Option<CreateVm> {
        let Goal::Intent(intent) = &self.goal else { return None };
        let Wanted::Create { bootstrap, token } = &intent.wanted else { return None };
        let mut vm = self.key.clone();
        if mutant!("create_retried_elsewhere") && self.failing.is_some() {
            vm.zone = None;
        }
        Some(CreateVm {
            vm,
            pool: intent.pool.clone(),
            offering: intent.offering.clone(),
            capacity: intent.capacity,
            bootstrap: bootstrap.clone(),
            token: token.clone(),
        })
    }

    /// Schedules what follows a failed call. Returns an observation that is sent only once.
    fn fail(&mut self, kind: Kind, error: ProviderError, now_ms: u64) -> Option<Observation> {
        let name = self.key.name.clone();
        let is_permanent = is_final(&error);
        if kind == Kind::Create && is_permanent {
            self.conclude([Observation::CreateFailed(name, error)]);
            return None;
        }
        let failures = self.failing.map_or(0, |(_, failures)| failures).saturating_add(1);
        if kind == Kind::BootLog && (is_permanent || failures >= FAILURES_REPORTED) {
            // A missing boot log must not keep a broken machine running.
            self.failing = None;
            self.after_boot_log(None, now_ms);
            return None;
        }
        self.failing = Some((kind, failures));
        // A reboot also fails if the VM is stopped or gone, so get its state before the retry.
        let retry_kind = if kind == Kind::Reboot { Kind::Get } else { kind };
        self.next = Some((retry_kind, now_ms + retry_ms(failures)));
        // The work does not show whether the cluster has recorded the error, so report it
        // periodically.
        let is_report_due =
            failures.is_multiple_of(FAILURES_REPORTED) || is_permanent && failures == 1;
        let should_report = is_report_due && self.wanted().is_some();
        self.has_error |= should_report;
        should_report.then_some(Observation::Retrying(name, Some(error)))
    }

    /// Stores the boot log, and schedules the reboot or deletion that waited for it.
    fn after_boot_log(&mut self, text: Option<Box<str>>, now_ms: u64) {
        let is_reboot = matches!(self.wanted(), Some(Wanted::Reboot(_)));
        self.boot_log = Some(text.filter(|text| !text.is_empty()));
        self.repeat = Repeat::default();
        self.next = Some((if is_reboot { Kind::Reboot } else { Kind::Delete }, now_ms));
    }

    /// Acts on the result of a `get` that started at `started_at_ms`.
    fn observe(&mut self, state: VmState, started_at_ms: u64, now_ms: u64) {
        let is_past_visibility_delay =
            started_at_ms >= self.visible_ms || mutant!("not_found_trusted");
        let exists = match state {
            VmState::NotFound if !is_past_visibility_delay => return self.poll(now_ms),
            VmState::NotFound | VmState::Terminated { .. } => false,
            VmState::Running | VmState::Failed(_) | VmState::Stopped { .. } | VmState::Deleting => {
                true
            }
        };
        match self.wanted() {
            None if self.goal == Goal::Unknown && !mutant!("unknown_deleted") => {
                self.exists = Some(exists);
                if exists && self.is_discarded {
                    self.delete_again(&state, now_ms);
                }
            }
            None | Some(Wanted::Delete { .. }) if exists => self.delete_again(&state, now_ms),
            None | Some(Wanted::Delete { .. }) => self.conclude_deleted(),
            Some(&Wanted::Watch { reachable }) => {
                // If the agent is reachable, the VM runs, even if the provider reports it as
                // missing or failed.
                let is_refuted =
                    reachable && matches!(state, VmState::NotFound | VmState::Failed(_));
                if !reachable || state == VmState::Deleting {
                    self.poll(now_ms);
                }
                self.conclude(if is_refuted {
                    Vec::new()
                } else {
                    self.failure_observations(state)
                });
            }
            Some(Wanted::Reboot(_)) if matches!(state, VmState::Running | VmState::Failed(_)) => {
                let kind = if self.boot_log.is_some() { Kind::Reboot } else { Kind::BootLog };
                self.next = Some((kind, now_ms));
                self.conclude([]);
            }
            Some(Wanted::Reboot(_)) => {
                self.poll(now_ms);
                self.conclude(self.failure_observations(state));
            }
            Some(Wanted::Create { .. }) => (),
        }
    }

    /// The failures that `state` implies for a VM that should be running.
    fn failure_observations(&self, state: VmState) -> Vec<Observation> {
        let name = || self.key.name.clone();
        let stopped = |reclaimed| Observation::Stopped { machine: name(), reclaimed };
        let is_spot =
            matches!(&self.goal, Goal::Intent(intent) if intent.capacity == Capacity::Spot);
        match state {
            // A VM that is being deleted may still run.
            VmState::Running | VmState::Deleting => Vec::new(),
            VmState::NotFound => vec![stopped(is_spot)],
            VmState::Stopped { reclaimed } | VmState::Terminated { reclaimed, error: None } => {
                vec![stopped(reclaimed)]
            }
            VmState::Failed(error) => vec![Observation::CreateFailed(name(), error)],
            VmState::Terminated { reclaimed, error: Some(error) } => {
                vec![Observation::CreateFailed(name(), error), stopped(reclaimed)]
            }
        }
    }

    /// Polls a VM that still exists, or repeats its deletion: a delete call has no effect on a VM
    /// that was not visible yet.
    fn delete_again(&mut self, state: &VmState, now_ms: u64) {
        let retry_delay_ms =
            if *state == VmState::Deleting { DELETE_STUCK_MS } else { DELETE_AGAIN_MS };
        match self.deleted_ms {
            Some(accepted_at_ms) if now_ms < accepted_at_ms + retry_delay_ms => self.poll(now_ms),
            Some(_) | None => self.next = Some((Kind::Delete, now_ms)),
        }
    }

    fn conclude_deleted(&mut self) {
        if self.wanted().is_some() {
            self.conclude([Observation::Deleted(self.key.name.clone())]);
        }
    }

    fn conclude(&mut self, observations: impl Into<Vec<Observation>>) {
        let observations = observations.into();
        if self.conclusion != observations {
            self.conclusion = observations;
            self.repeat = Repeat::default();
        }
    }

    fn poll(&mut self, now_ms: u64) {
        self.next = Some((Kind::Get, now_ms + self.poll_ms));
        self.poll_ms = (self.poll_ms * 2).min(POLL_INTERVAL_MS);
    }
}

/// Whether repeating the call soon would fail in the same way.
pub(super) fn is_final(error: &ProviderError) -> bool {
    match error.kind {
        ErrorKind::Capacity | ErrorKind::Quota | ErrorKind::Invalid => true,
        ErrorKind::Throttled | ErrorKind::Transient => false,
    }
}

/// The error for a reply that does not belong to its call.
pub(super) fn wrong_reply() -> ProviderError {
    let message = "the driver's reply does not match the call".into();
    ProviderError { kind: ErrorKind::Transient, message }
}
