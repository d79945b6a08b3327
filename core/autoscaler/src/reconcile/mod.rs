//! The automaton of a provider service: which driver call comes next, and what its result means
//! (docs/adr/0061).
//!
//! The *work* is the leader's complete list of intents for this provider ([`ProviderWork`]). The
//! service passes new work, lost connections and call results to the [`Reconciler`]. After each of
//! these, and at [`Step::wake_at_ms`], it calls [`Reconciler::step`]. Times are milliseconds of any
//! monotonic clock.
//!
//! An *unknown* VM has the cluster's tag, but belongs to none of its machines.
//!
//! **Invariants.**
//! - Nothing here has to survive a crash: the work alone determines the remaining calls.
//! - Only a VM that the work names is deleted, and no call starts without current work.
//! - The result of a `list` is never trusted: it only triggers `get` calls.
//! - At most one call runs for each VM.

mod call;
mod pacing;
#[cfg(test)]
mod tests;
mod vm;

pub use call::{Action, Call, CallId, CreateVm, Reply, VmRef};

use crate::limits::UNKNOWN_VMS_MAX;
use call::Kind;
use pacing::{Lane, Repeat, retry_ms};
use std::collections::{BTreeMap, BTreeSet};
use vm::{FAILURES_REPORTED, Goal, Vm, is_final, wrong_reply};
use yard_common::id::ClusterId;
use yard_core::mutant;
use yard_core::provision::{
    ErrorKind, ListedVm, Observation, ProviderError, ProviderWork, VmState, Wanted,
};

/// An unknown VM that the cluster has on record may be missing from all lists. After this many
/// successful `list` calls it is checked with a `get`, although its zone is unknown.
const LISTS_WITHOUT_ZONE: u32 = 3;

/// The properties of a driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// How long after its creation `get` may still answer `NotFound` for a VM, in milliseconds; 0
    /// for a driver that is strongly consistent. A value that is too low lets a running node be
    /// declared dead. A higher one only delays the confirmation that a young VM is gone.
    pub visibility_ms: u64,
    /// The interval between `list` calls, in milliseconds.
    pub list_interval_ms: u64,
}

/// The actions that the service must take now.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    /// Calls to start. Each must be finished eventually, with a `Transient` error if it times out.
    pub calls: Vec<Call>,
    /// Observations to send, in this order. They may be lost.
    pub observations: Vec<Observation>,
    /// When to step again if nothing else happens.
    pub wake_ms: Option<u64>,
}

/// Makes the VMs of a provider match the cluster's intents.
#[derive(Clone, Debug)]
pub struct Reconciler {
    settings: Settings,
    /// The cluster of the current work. `None` while disconnected.
    cluster: Option<ClusterId>,
    vms: BTreeMap<Box<str>, Vm>,
    /// The sorted names of recently deleted machines, from the work.
    deleted: Vec<Box<str>>,
    /// The names of the unknown VMs that the cluster has on record, from the work.
    unknown_on_record: Vec<Box<str>>,
    /// The names of the unknown VMs that an operator wants deleted, from the work.
    discarded: Vec<Box<str>>,
    /// The last report of unknown VMs that differed from the record.
    unknown_reported: UnknownVmReport,
    shapes: BTreeMap<Box<str>, Query>,
    list: Query,
    /// Successful lists since the service connected.
    successful_lists: u32,
    running: BTreeMap<CallId, RunningCall>,
    lanes: BTreeMap<Kind, Lane>,
    /// Observations that are sent only once.
    outbox: Vec<Observation>,
    last_call: u64,
}

/// A report of the unknown VMs, which is sent until the cluster's record matches it.
#[derive(Clone, Debug, Default)]
struct UnknownVmReport {
    names: Vec<Box<str>>,
    resend: Repeat,
}

/// A recurring `list` or `describe` call, which concerns no single VM.
#[derive(Clone, Copy, Debug, Default)]
struct Query {
    due_ms: u64,
    awaited: Option<CallId>,
    failures: u32,
    repeat: Repeat,
}

#[derive(Clone, Debug)]
struct RunningCall {
    kind: Kind,
    /// The name of the VM or shape.
    subject: Box<str>,
    started_ms: u64,
}

impl Reconciler {
    /// A reconciler that has no work yet.
    #[must_use]
    pub fn new(settings: Settings) -> Reconciler {
        Reconciler {
            settings,
            cluster: None,
            vms: BTreeMap::new(),
            deleted: Vec::new(),
            unknown_on_record: Vec::new(),
            discarded: Vec::new(),
            unknown_reported: UnknownVmReport::default(),
            shapes: BTreeMap::new(),
            list: Query::default(),
            successful_lists: 0,
            running: BTreeMap::new(),
            lanes: BTreeMap::new(),
            outbox: Vec::new(),
            last_call: 0,
        }
    }

    /// Replaces the work with the leader's latest.
    pub fn set_work(&mut self, work: ProviderWork, now_ms: u64) {
        let ProviderWork { cluster, intents, deleted, shapes, unknown, discarded } = work;
        self.discarded = discarded.unwrap_or_default();
        let visibility_delay_ms = self.settings.visibility_ms;
        let mut previous_vms = std::mem::take(&mut self.vms);
        for intent in intents {
            let name = intent.name.clone();
            let vm = match previous_vms.remove(&name) {
                Some(mut vm) => {
                    vm.set_intent(intent, now_ms, visibility_delay_ms);
                    vm
                }
                None => {
                    let vm_ref = VmRef { name: name.clone(), zone: intent.offering.zone.clone() };
                    Vm::new(vm_ref, Goal::Intent(intent), now_ms, visibility_delay_ms)
                }
            };
            self.vms.insert(name, vm);
        }
        self.cluster = Some(cluster);
        self.deleted = deleted;
        self.unknown_on_record = unknown;
        for (name, vm) in previous_vms {
            if vm.goal == self.goal_without_intent(&name) {
                self.vms.insert(name, vm);
            }
        }
        self.shapes.retain(|shape, _| shapes.contains(shape));
        for shape in shapes {
            self.shapes.entry(shape).or_default();
        }
    }

    /// Drops the work, because the connection to the leader is lost or this instance is no longer
    /// the active one. The results of running calls must still be passed in.
    ///
    /// Pending observations are discarded, since the next work may come from a restored cluster.
    pub fn disconnect(&mut self) {
        self.cluster = None;
        self.vms.retain(|_, vm| vm.is_rebooting());
        self.shapes.clear();
        self.outbox.clear();
        self.list = Query::default();
        self.successful_lists = 0;
        self.unknown_reported = UnknownVmReport::default();
    }

    /// Makes the next `list` call due now rather than at the next interval, unless lists are
    /// failing.
    pub fn list_now(&mut self, now_ms: u64) {
        if self.list.failures == 0 {
            self.list.due_ms = self.list.due_ms.min(now_ms);
        }
    }

    /// Handles the result of a call.
    pub fn finish(&mut self, id: CallId, result: Result<Reply, ProviderError>, now_ms: u64) {
        let Some(RunningCall { kind, subject, started_ms: started_at_ms }) =
            self.running.remove(&id)
        else {
            return;
        };
        let is_throttled = result.as_ref().is_err_and(|error| error.kind == ErrorKind::Throttled);
        self.lanes.entry(kind).or_default().finish(is_throttled, now_ms);
        match kind {
            Kind::List => self.finish_list(id, result, now_ms),
            Kind::Describe => self.finish_describe(id, subject, result, now_ms),
            Kind::Create | Kind::Delete | Kind::Reboot | Kind::BootLog | Kind::Get => {
                let Some(vm) = self.vms.get_mut(&subject) else { return };
                if kind == Kind::Create {
                    vm.hide_until(now_ms + self.settings.visibility_ms);
                }
                if vm.awaited == Some(id) {
                    self.outbox.extend(vm.finish(kind, result, started_at_ms, now_ms));
                }
            }
        }
    }

    /// Returns the calls and observations that are due.
    pub fn step(&mut self, now_ms: u64) -> Step {
        let Some(cluster) = self.cluster else { return Step::default() };
        let mut step = Step { observations: std::mem::take(&mut self.outbox), ..Step::default() };
        let unknown_on_record = &self.unknown_on_record;
        self.vms.retain(|name, vm| match vm.goal {
            Goal::Intent(_) => true,
            Goal::Purge => !vm.is_at_rest(),
            Goal::Unknown => vm.exists != Some(false) || unknown_on_record.contains(name),
        });
        for (name, vm) in &mut self.vms {
            if vm.goal == Goal::Unknown {
                vm.set_discarded(self.discarded.contains(name), now_ms);
            }
            vm.report(now_ms, &mut step.observations);
        }
        let unknown_report_at_ms = self.report_unknown(now_ms, &mut step.observations);
        for (_, kind, subject) in self.due_calls(now_ms) {
            let limiter = self.lanes.entry(kind).or_default();
            if limiter.start_ms(now_ms) == Some(now_ms) {
                let call = self.start(kind, subject, now_ms);
                step.calls.extend(call.map(|(id, action)| Call { id, cluster, action }));
            }
        }
        let earliest_start_at_ms = |(kind, due_at_ms, _)| match self.lanes.get(&kind) {
            Some(limiter) => limiter.start_ms(due_at_ms),
            None => Some(due_at_ms),
        };
        let report_times_ms =
            self.vms.values().filter_map(Vm::report_ms).chain(unknown_report_at_ms);
        step.wake_ms =
            self.next_calls().filter_map(earliest_start_at_ms).chain(report_times_ms).min();
        step
    }

    fn goal_without_intent(&self, name: &str) -> Goal {
        let is_deleted = self.deleted.binary_search_by(|other| (**other).cmp(name)).is_ok();
        if is_deleted { Goal::Purge } else { Goal::Unknown }
    }

    /// The kind, due time and subject of each planned call whose subject has no call running.
    fn next_calls(&self) -> impl Iterator<Item = (Kind, u64, &str)> {
        let is_about_vm = |call: &&RunningCall| !matches!(call.kind, Kind::List | Kind::Describe);
        let busy_vms: BTreeSet<&str> =
            self.running.values().filter(is_about_vm).map(|call| &*call.subject).collect();
        let vm_calls = self.vms.iter().filter_map(move |(name, vm)| {
            let (kind, due_at_ms) = vm.next_call().filter(|_| !busy_vms.contains(&**name))?;
            Some((kind, due_at_ms, &**name))
        });
        let describe_queries =
            self.shapes.iter().map(|(shape, query)| (Kind::Describe, query, &**shape));
        let queries = describe_queries.chain([(Kind::List, &self.list, "")]);
        let idle_queries = queries.filter(|(_, query, _)| query.awaited.is_none());
        vm_calls.chain(idle_queries.map(|(kind, query, subject)| (kind, query.due_ms, subject)))
    }

    /// The due time, kind and subject of each call that is due, the longest waiting first.
    fn due_calls(&self, now_ms: u64) -> Vec<(u64, Kind, Box<str>)> {
        let mut calls: Vec<_> = self
            .next_calls()
            .filter(|(_, due_at_ms, _)| *due_at_ms <= now_ms)
            .map(|(kind, due_at_ms, subject)| (due_at_ms, kind, subject.into()))
            .collect();
        calls.sort_unstable();
        calls
    }

    fn start(&mut self, kind: Kind, subject: Box<str>, now_ms: u64) -> Option<(CallId, Action)> {
        self.last_call += 1;
        let id = CallId(self.last_call);
        let action = match kind {
            Kind::List => {
                self.list.awaited = Some(id);
                Action::List
            }
            Kind::Describe => {
                self.shapes.get_mut(&subject)?.awaited = Some(id);
                Action::Describe(subject.clone())
            }
            Kind::Create | Kind::Delete | Kind::Reboot | Kind::BootLog | Kind::Get => {
                self.vms.get_mut(&subject)?.start(id, now_ms)?
            }
        };
        self.lanes.entry(kind).or_default().start();
        self.running.insert(id, RunningCall { kind, subject, started_ms: now_ms });
        Some((id, action))
    }

    fn finish_describe(
        &mut self,
        id: CallId,
        shape: Box<str>,
        result: Result<Reply, ProviderError>,
        now_ms: u64,
    ) {
        let query = self.shapes.get_mut(&shape).filter(|query| query.awaited == Some(id));
        let Some(query) = query else { return };
        query.awaited = None;
        let result = result.and_then(|reply| match reply {
            Reply::Described(resources) => Ok(resources),
            Reply::Done | Reply::State(_) | Reply::Listed(_) | Reply::BootLog(_) => {
                Err(wrong_reply())
            }
        });
        if result.as_ref().is_err_and(|error| !is_final(error)) {
            query.failures = query.failures.saturating_add(1);
            if query.failures < FAILURES_REPORTED {
                query.due_ms = now_ms + retry_ms(query.failures);
                return;
            }
        }
        // The shape is described again for as long as the work lists it.
        query.repeat.fire(now_ms);
        query.due_ms = query.repeat.due_ms();
        self.outbox.push(Observation::Shape(shape, result));
    }

    fn finish_list(&mut self, id: CallId, result: Result<Reply, ProviderError>, now_ms: u64) {
        if self.list.awaited != Some(id) {
            return;
        }
        let Ok(Reply::Listed(listed_vms)) = result else {
            let failures = self.list.failures.saturating_add(1);
            self.list = Query { due_ms: now_ms + retry_ms(failures), failures, ..Query::default() };
            return;
        };
        self.list = Query { due_ms: now_ms + self.settings.list_interval_ms, ..Query::default() };
        self.successful_lists = self.successful_lists.saturating_add(1);
        let listed_names: BTreeSet<&str> = listed_vms.iter().map(|vm| &*vm.name).collect();
        for (name, vm) in self.vms.iter_mut().filter(|(name, _)| !listed_names.contains(&***name)) {
            match vm.wanted() {
                None => vm.check(now_ms),
                Some(Wanted::Delete { .. }) if mutant!("unlisted_is_gone") => {
                    self.outbox.push(Observation::Deleted(name.clone()));
                }
                Some(_) => (),
            }
        }
        for listed_vm in &listed_vms {
            self.check_listed(listed_vm, now_ms);
        }
        if self.successful_lists >= LISTS_WITHOUT_ZONE {
            for name in self.unknown_on_record.clone() {
                self.track(VmRef { name, zone: None }, now_ms);
            }
        }
    }

    /// Starts to track a listed VM that is new, and schedules a `get` for one whose listed state
    /// differs from the expected one.
    fn check_listed(&mut self, listed_vm: &ListedVm, now_ms: u64) {
        let is_gone = matches!(listed_vm.state, VmState::NotFound | VmState::Terminated { .. });
        match self.vms.get_mut(&listed_vm.name) {
            Some(vm) if vm.goal == Goal::Unknown => {
                vm.key.zone.clone_from(&listed_vm.zone);
                if vm.exists != Some(!is_gone) {
                    vm.check(now_ms);
                }
            }
            Some(vm) if listed_vm.state != VmState::Running => vm.check(now_ms),
            None if !is_gone => {
                self.track(
                    VmRef { name: listed_vm.name.clone(), zone: listed_vm.zone.clone() },
                    now_ms,
                );
            }
            Some(_) | None => (),
        }
    }

    /// Starts to track a VM that has no intent.
    fn track(&mut self, vm_ref: VmRef, now_ms: u64) {
        let goal = self.goal_without_intent(&vm_ref.name);
        let should_track = match goal {
            Goal::Unknown => {
                let unknown_vms = self.vms.values().filter(|vm| vm.goal == Goal::Unknown);
                self.unknown_on_record.contains(&vm_ref.name)
                    || unknown_vms.count() < UNKNOWN_VMS_MAX
            }
            Goal::Intent(_) | Goal::Purge => !mutant!("late_create_ignored"),
        };
        if should_track && !self.vms.contains_key(&vm_ref.name) {
            // The VM has already appeared in a list.
            let visibility_delay_ms = 0;
            self.vms
                .insert(vm_ref.name.clone(), Vm::new(vm_ref, goal, now_ms, visibility_delay_ms));
        }
    }

    /// Reports the unknown VMs if they differ from the cluster's record. Returns when the report is
    /// sent again.
    fn report_unknown(&mut self, now_ms: u64, observations: &mut Vec<Observation>) -> Option<u64> {
        let may_exist = |name: &str| match self.vms.get(name) {
            Some(vm) => vm.goal == Goal::Unknown && vm.exists != Some(false),
            None => self.goal_without_intent(name) == Goal::Unknown,
        };
        let existing_names =
            self.vms.iter().filter(|(_, vm)| vm.exists == Some(true)).map(|(name, _)| name);
        let names: BTreeSet<_> = self
            .unknown_on_record
            .iter()
            .filter(|name| may_exist(name))
            .chain(existing_names)
            .collect();
        let names: Vec<Box<str>> = names.into_iter().take(UNKNOWN_VMS_MAX).cloned().collect();
        if names == self.unknown_on_record {
            self.unknown_reported = UnknownVmReport::default();
            return None;
        }
        if names != self.unknown_reported.names {
            self.unknown_reported = UnknownVmReport { names, resend: Repeat::default() };
        }
        let UnknownVmReport { names, resend } = &mut self.unknown_reported;
        if resend.fire(now_ms) {
            observations.push(Observation::Unknown(names.clone()));
        }
        Some(resend.due_ms())
    }
}
