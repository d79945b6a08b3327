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
/// The first interval for a VM that was just created, and is expected to boot for a while.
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
    /// The VM is listed although its machine was deleted: a create call took effect late.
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
    /// The running call whose result counts. Results from before a change of the goal do not.
    pub(super) awaited: Option<CallId>,
    /// The result of the last `get` of an unknown VM.
    pub(super) exists: Option<bool>,
    /// Whether it is unknown, and an operator wants it deleted.
    is_discarded: bool,
    /// The next call, and when it is due.
    next: Option<(Kind, u64)>,
    /// From when the provider shows the VM, if it exists.
    visible_ms: u64,
    poll_ms: u64,
    budget: PollBudget,
    /// The call that failed last, and the failures in a row.
    failing: Option<(Kind, u32)>,
    /// Whether the state may have an error on record for this machine.
    has_error: bool,
    /// When a delete call last succeeded.
    deleted_ms: Option<u64>,
    /// The boot log, which is read at most once per goal. `None`: not read yet. `Some(None)`: empty
    /// or unavailable.
    boot_log: Option<Option<Box<str>>>,
    /// Observations that are repeated until the goal changes.
    conclusion: Vec<Observation>,
    repeat: Repeat,
}

impl Vm {
    /// Starts to track a VM that may have been created just now.
    pub(super) fn new(key: VmRef, goal: Goal, now_ms: u64, visibility_ms: u64) -> Vm {
        let mut vm = Vm {
            key,
            goal,
            awaited: None,
            exists: None,
            is_discarded: false,
            next: None,
            visible_ms: now_ms + visibility_ms,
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
        // An earlier instance may have reported an error.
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
    pub(super) fn set_intent(&mut self, intent: Intent, now_ms: u64, visibility_ms: u64) {
        let (is_same, was_creating) = match (self.wanted(), &intent.wanted) {
            (Some(Wanted::Delete { .. }), Wanted::Delete { .. }) => (true, false),
            (Some(old), new) => (old == new, matches!(old, Wanted::Create { .. })),
            (None, _) => (false, true),
        };
        if is_same {
            return;
        }
        let key = VmRef { name: intent.name.clone(), zone: intent.offering.zone.clone() };
        let old =
            std::mem::replace(self, Vm::new(key, Goal::Intent(intent), now_ms, visibility_ms));
        self.budget = old.budget;
        self.has_error = old.has_error;
        // After a create, the visibility delay restarts: another instance may have created the VM
        // later than this one did.
        if !was_creating {
            self.visible_ms = old.visible_ms;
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

    /// Whether a reboot is running or done. Starting over would reboot the VM a second time.
    pub(super) fn is_rebooting(&self) -> bool {
        matches!(self.wanted(), Some(Wanted::Reboot(_))) && self.boot_log.is_some()
    }

    /// Whether it has neither a running nor a planned call.
    pub(super) fn is_at_rest(&self) -> bool {
        self.next.is_none() && self.awaited.is_none()
    }

    /// Checks its state soon, unless other calls are under way or its goal is reached.
    pub(super) fn check(&mut self, now_ms: u64) {
        if self.is_at_rest() && matches!(self.wanted(), None | Some(Wanted::Watch { .. })) {
            self.next = Some((Kind::Get, now_ms));
        }
    }

    /// Distrusts `NotFound` until `visible_ms`. Called after a create call with any result, since
    /// the VM may be new.
    pub(super) fn hide_until(&mut self, visible_ms: u64) {
        self.visible_ms = self.visible_ms.max(visible_ms);
    }

    /// Its next call, and when that is due.
    pub(super) fn next_call(&self) -> Option<(Kind, u64)> {
        let (kind, due_ms) = self.next?;
        Some((
            kind,
            if kind == Kind::Get { due_ms.max(self.budget.available_ms()) } else { due_ms },
        ))
    }

    /// Starts its next call.
    pub(super) fn start(&mut self, id: CallId, now_ms: u64) -> Option<Action> {
        let key = self.key.clone();
        let action = match self.next.take()?.0 {
            Kind::Create => Action::Create(Box::new(self.create_arguments()?)),
            Kind::Delete => Action::Delete(key),
            Kind::Reboot => Action::Reboot(key),
            Kind::BootLog => Action::BootLog(key),
            Kind::Get => {
                self.budget.take(now_ms);
                Action::Get(key)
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
        started_ms: u64,
        now_ms: u64,
    ) -> Option<Observation> {
        self.awaited = None;
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => return self.fail(kind, error, now_ms),
        };
        self.failing = self.failing.filter(|(failed, _)| *failed != kind);
        let name = self.key.name.clone();
        match (kind, reply) {
            (Kind::Create, _) => self.conclude([Observation::Created(name.clone())]),
            (Kind::Get, Reply::State(state)) => self.observe(state, started_ms, now_ms),
            (Kind::BootLog, Reply::BootLog(text)) => self.after_boot_log(Some(text), now_ms),
            (Kind::Delete, _) if mutant!("delete_unconfirmed") => self.conclude_deleted(),
            (Kind::Delete, _) => {
                self.deleted_ms = Some(now_ms);
                self.next = Some((Kind::Get, now_ms));
            }
            (Kind::Reboot, _) => {
                if let Some(&Wanted::Reboot(number)) = self.wanted() {
                    self.conclude([Observation::Rebooted(name.clone(), number)]);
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

    /// When its observations are sent next.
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

    fn fail(&mut self, kind: Kind, error: ProviderError, now_ms: u64) -> Option<Observation> {
        let name = self.key.name.clone();
        let is_final = is_final(&error);
        if kind == Kind::Create && is_final {
            self.conclude([Observation::CreateFailed(name, error)]);
            return None;
        }
        let failures = self.failing.map_or(0, |(_, failures)| failures).saturating_add(1);
        if kind == Kind::BootLog && (is_final || failures >= FAILURES_REPORTED) {
            // A missing boot log must not keep a broken machine running.
            self.failing = None;
            self.after_boot_log(None, now_ms);
            return None;
        }
        self.failing = Some((kind, failures));
        // A reboot also fails if the VM is stopped or gone.
        let retry = if kind == Kind::Reboot { Kind::Get } else { kind };
        self.next = Some((retry, now_ms + retry_ms(failures)));
        // The work does not show whether the error is on record, so it is sent again now and then.
        let is_due = failures.is_multiple_of(FAILURES_REPORTED) || is_final && failures == 1;
        let is_reported = is_due && self.wanted().is_some();
        self.has_error |= is_reported;
        is_reported.then_some(Observation::Retrying(name, Some(error)))
    }

    fn after_boot_log(&mut self, text: Option<Box<str>>, now_ms: u64) {
        let is_reboot = matches!(self.wanted(), Some(Wanted::Reboot(_)));
        self.boot_log = Some(text.filter(|text| !text.is_empty()));
        self.repeat = Repeat::default();
        self.next = Some((if is_reboot { Kind::Reboot } else { Kind::Delete }, now_ms));
    }

    /// Acts on the result of a `get` that started at `started_ms`.
    fn observe(&mut self, state: VmState, started_ms: u64, now_ms: u64) {
        let is_visible = started_ms >= self.visible_ms || mutant!("not_found_trusted");
        let exists = match state {
            VmState::NotFound if !is_visible => return self.poll(now_ms),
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
                // A reachable agent is better evidence than the absence of a record.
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
        let wait_ms = if *state == VmState::Deleting { DELETE_STUCK_MS } else { DELETE_AGAIN_MS };
        match self.deleted_ms {
            Some(deleted_ms) if now_ms < deleted_ms + wait_ms => self.poll(now_ms),
            Some(_) | None => self.next = Some((Kind::Delete, now_ms)),
        }
    }

    fn conclude_deleted(&mut self) {
        if self.wanted().is_some() {
            self.conclude([Observation::Deleted(self.key.name.clone())]);
        }
    }

    fn conclude(&mut self, conclusion: impl Into<Vec<Observation>>) {
        let conclusion = conclusion.into();
        if self.conclusion != conclusion {
            self.conclusion = conclusion;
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
