//! A model of how an agent carries out its `NodeWork` for managed checkpoints. Each item of that
//! work is an *activity*. As in the real agent, an activity is aborted when the work no longer
//! lists it. Until then, replications and uploads are repeated, a prefetch is retried until it
//! succeeds, and the other activities run once. Events are sent again until they are committed.
//!
//! `ReportLostCopies` and `ReportRanksExited` are not items of the work. They only send an
//! assignment's events, and are dropped when new work arrives after its shim is gone.

use super::{ArchiveKey, Place, StorageCondition};
use crate::clock::{Micros, US_PER_MS, US_PER_SECOND};
use crate::machine::PowerState;
use crate::message::{Message, Party};
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use yard_common::id::{Generation, NodeId};
use yard_common::image::Digest;
use yard_core::agent::AssignmentId;
use yard_core::checkpoints::{
    Archive, ArchiveDuty, CaptureRequest, CheckpointEvent, DurableStorage, NodeWork, PartEvent,
    PartId, PartLocation, UnconfirmedReplicas,
};

/// How long an agent waits for an event to commit, before it sends the event again.
const RESEND_INTERVAL_US: Micros = 2 * US_PER_SECOND;
/// The delay before a failed upload or prefetch is retried.
const RETRY_DELAY_US: Micros = 3 * US_PER_SECOND;
/// The delay before a finished replication or upload is repeated, if the work still lists it.
const REPEAT_DELAY_US: Micros = 10 * US_PER_SECOND;

/// An agent's state for managed checkpoints. A crash discards it.
#[derive(Debug, Default)]
pub struct CheckpointWorker {
    /// The latest work; `None` until the leader has sent it.
    pub(super) work: Option<Rc<NodeWork>>,
    pub(super) activities: BTreeMap<Activity, ActivityState>,
    unconfirmed_replicas: UnconfirmedReplicas,
}

impl CheckpointWorker {
    /// Whether the agent keeps an archive even if its work does not list it. That applies to a
    /// replica that the state has not confirmed yet.
    pub(super) fn retains(&self, archive: &ArchiveKey) -> bool {
        self.unconfirmed_replicas.hashes().any(|hash| hash == archive.hash)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Activity {
    Capture(PartId),
    Copy(ArchiveKey, ArchiveDuty),
    /// Reports the copies that an assignment's restore has found to be lost.
    ReportLostCopies(AssignmentId),
    /// Reports that an assignment's ranks have exited.
    ReportRanksExited(AssignmentId),
}

#[derive(Debug, Default)]
pub(super) struct ActivityState {
    /// When the next try finishes; `None` if no try is left.
    due_at_us: Option<Micros>,
    /// The events that are not committed yet, in order.
    pub(super) events: VecDeque<CheckpointEvent>,
    /// The last transmission of the first of `events`; `None` until that event is sent.
    sent: Option<SentEvent>,
}

#[derive(Clone, Copy, Debug)]
struct SentEvent {
    id: u64,
    at_us: Micros,
}

/// The result of one try of an activity.
struct Outcome {
    events: Vec<PartEvent>,
    /// The time until the next try; `None` if there is none.
    next_try_delay_us: Option<Micros>,
}

impl Outcome {
    fn finished(events: impl IntoIterator<Item = PartEvent>) -> Outcome {
        Outcome { events: events.into_iter().collect(), next_try_delay_us: None }
    }
}

impl World {
    /// Replaces an agent's work, and deletes the archives that the agent no longer needs.
    pub(crate) fn on_checkpoint_work(
        &mut self,
        machine_index: usize,
        generation: Generation,
        work: &Rc<NodeWork>,
    ) {
        let machine = &mut self.machines[machine_index];
        let Some(agent) = &mut machine.agent else { return };
        let worker = &mut agent.checkpoint_worker;
        let is_repetition =
            generation == machine.checkpoint_work_generation && worker.work.is_some();
        if generation < machine.checkpoint_work_generation || is_repetition {
            return;
        }
        machine.checkpoint_work_generation = generation;
        worker.work = Some(Rc::clone(work));
        let captures = work.captures.iter().map(|request| Activity::Capture(request.part));
        let archives = work.archives.iter();
        let copies =
            archives.map(|archive| Activity::Copy((&archive.location).into(), archive.duty));
        let listed: BTreeSet<Activity> = captures.chain(copies).collect();
        worker.activities.retain(|activity, _| match activity {
            Activity::Capture(_) | Activity::Copy(..) => listed.contains(activity),
            Activity::ReportLostCopies(id) | Activity::ReportRanksExited(id) => {
                machine.shims.contains_key(id)
            }
        });
        for activity in &listed {
            worker.activities.entry(*activity).or_insert_with(|| {
                let due_at_us = Some(self.now_us + self.rng.log_uniform(10, 2_500) * US_PER_MS);
                ActivityState { due_at_us, ..ActivityState::default() }
            });
        }
        worker.unconfirmed_replicas.update(work, machine.clock.boot_ms(self.now_us));
        let is_needed = |archive: &ArchiveKey| {
            listed.contains(&Activity::Capture(archive.part))
                || worker.retains(archive)
                || work.archives.iter().any(|entry| ArchiveKey::from(&entry.location) == *archive)
        };
        self.ground_truth.checkpoint_copies.delete_unless(Place::Machine(machine_index), is_needed);
    }

    /// Finishes the tries of an agent's activities that are due, and sends their events.
    pub(crate) fn advance_checkpoint_activities(&mut self, machine_index: usize) {
        let Some(agent) = &mut self.machines[machine_index].agent else { return };
        let work = agent.checkpoint_worker.work.clone().unwrap_or_default();
        let (_, recipient) = agent.connection();
        let mut activities = std::mem::take(&mut agent.checkpoint_worker.activities);
        for (activity, activity_state) in &mut activities {
            let is_due = activity_state.due_at_us.is_some_and(|due_at_us| due_at_us <= self.now_us);
            if is_due
                && activity_state.events.is_empty()
                && let Some((part, outcome)) = self.try_activity(machine_index, *activity, &work)
            {
                activity_state.due_at_us =
                    outcome.next_try_delay_us.map(|delay_us| self.now_us + delay_us);
                let events = outcome.events.into_iter();
                activity_state
                    .events
                    .extend(events.map(|event| CheckpointEvent::Part(part, event)));
            }
            let was_sent_recently = activity_state
                .sent
                .is_some_and(|sent| self.now_us < sent.at_us + RESEND_INTERVAL_US);
            if let Some(event) = activity_state.events.front().filter(|_| !was_sent_recently) {
                let event_id =
                    activity_state.sent.map_or_else(|| self.rng.next_u64(), |sent| sent.id);
                activity_state.sent = Some(SentEvent { id: event_id, at_us: self.now_us });
                let message = Message::CheckpointEvent { event_id, event: Box::new(event.clone()) };
                self.send(Party::Machine(machine_index), recipient, message);
            }
        }
        if let Some(agent) = &mut self.machines[machine_index].agent {
            agent.checkpoint_worker.activities = activities;
        }
        self.maybe_damage_archive(machine_index);
    }

    /// Handles the leader's confirmation that an event is committed.
    pub(crate) fn on_checkpoint_event_committed(&mut self, machine_index: usize, event_id: u64) {
        let Some(agent) = &mut self.machines[machine_index].agent else { return };
        for activity_state in agent.checkpoint_worker.activities.values_mut() {
            if activity_state.sent.take_if(|sent| sent.id == event_id).is_some() {
                activity_state.events.pop_front();
            }
        }
    }

    /// Reads an archive from the first source that has it. Returns that source, and a `CopyLost`
    /// event for each reachable holder that was tried and had no copy.
    pub(super) fn read_archive(
        &self,
        machine_index: usize,
        location: &PartLocation,
    ) -> (Option<Place>, Vec<PartEvent>) {
        let has_copy = |place| self.ground_truth.checkpoint_copies.exists(place, location.into());
        if has_copy(Place::Machine(machine_index)) {
            return (Some(Place::Machine(machine_index)), Vec::new());
        }
        let mut losses = Vec::new();
        for holder in location.holders.iter().rev() {
            let holder_index = holder.node.0 as usize;
            let machine = &self.machines[holder_index];
            let is_reachable = holder_index == machine_index
                || machine.power == PowerState::On
                    && machine.agent.is_some()
                    && self.are_linked(Party::Machine(machine_index), Party::Machine(holder_index));
            if is_reachable && has_copy(Place::Machine(holder_index)) {
                return (Some(Place::Machine(holder_index)), losses);
            }
            losses.extend(is_reachable.then(|| copy_lost(holder_index)));
        }
        let is_durable_copy_readable = location.is_durable
            && self.storage_condition() != StorageCondition::Unreachable
            && has_copy(Place::Durable);
        (is_durable_copy_readable.then_some(Place::Durable), losses)
    }

    fn try_activity(
        &mut self,
        machine_index: usize,
        activity: Activity,
        work: &NodeWork,
    ) -> Option<(PartId, Outcome)> {
        match activity {
            Activity::Capture(part) => {
                let request = work.captures.iter().find(|request| request.part == part)?;
                Some((part, Outcome::finished([self.capture(machine_index, request)])))
            }
            Activity::Copy(key, duty) => {
                let mut locations = work.archives.iter().map(|archive| &archive.location);
                let location = locations.find(|location| location.id == key.part)?;
                Some((key.part, self.perform_duty(machine_index, location, duty)))
            }
            Activity::ReportLostCopies(_) | Activity::ReportRanksExited(_) => None,
        }
    }

    fn capture(&mut self, machine_index: usize, request: &CaptureRequest) -> PartEvent {
        let shim = self.machines[machine_index].shims.get(&request.assignment);
        if shim.is_none_or(|shim| shim.is_reaped)
            || self.draw_checkpoint_fault(/* permille */ 15)
        {
            return PartEvent::CaptureFailed("cannot read the directory".into());
        }
        if self.draw_checkpoint_fault(/* permille */ 30) {
            return PartEvent::Superseded;
        }
        let mut hash = Digest([1; 32]);
        hash.0[..8].copy_from_slice(&self.rng.next_u64().to_le_bytes());
        let has_files = request.is_reporter || self.rng.chance_permille(850);
        let lacks_rank_files = self.draw_checkpoint_fault(/* permille */ 50);
        if has_files {
            let key = ArchiveKey { part: request.part, hash };
            self.ground_truth.checkpoint_copies.add(Place::Machine(machine_index), key);
        }
        if request.report.is_none() {
            self.record_coverage("final files captured");
        }
        PartEvent::Captured(Archive {
            hash,
            size_bytes: 1 << 20,
            entry_count: has_files.into(),
            rank_file_count: has_files.into(),
            required_rank_file_count: if lacks_rank_files { u32::MAX } else { 0 },
            shared: None,
        })
    }

    fn perform_duty(
        &mut self,
        machine_index: usize,
        location: &PartLocation,
        duty: ArchiveDuty,
    ) -> Outcome {
        let place = Place::Machine(machine_index);
        let has_copy = self.ground_truth.checkpoint_copies.exists(place, location.into());
        match duty {
            ArchiveDuty::Keep | ArchiveDuty::Upload if !has_copy => {
                Outcome::finished([copy_lost(machine_index)])
            }
            ArchiveDuty::Keep => Outcome::finished([]),
            ArchiveDuty::Upload => self.upload(location),
            ArchiveDuty::Replicate | ArchiveDuty::Prefetch => {
                let (source, mut events) = self.read_archive(machine_index, location);
                let is_stored =
                    source.is_some() && !self.draw_checkpoint_fault(/* permille */ 40);
                if is_stored {
                    self.ground_truth.checkpoint_copies.add(place, location.into());
                }
                if duty == ArchiveDuty::Prefetch {
                    self.record_coverage("spare prefetched a checkpoint");
                    let next_try_delay_us = (!is_stored).then_some(RETRY_DELAY_US);
                    return Outcome { events, next_try_delay_us };
                }
                let event =
                    if is_stored { PartEvent::Replicated } else { PartEvent::ReplicationFailed };
                events.push(event);
                Outcome { events, next_try_delay_us: Some(REPEAT_DELAY_US) }
            }
        }
    }

    fn upload(&mut self, location: &PartLocation) -> Outcome {
        let condition = self.storage_condition();
        if condition == StorageCondition::Working {
            self.ground_truth.checkpoint_copies.add(Place::Durable, location.into());
            let events = vec![PartEvent::Uploaded(DurableStorage::Coordinators)];
            return Outcome { events, next_try_delay_us: Some(REPEAT_DELAY_US) };
        }
        self.record_coverage("checkpoint upload failed");
        let is_full = condition == StorageCondition::Full;
        let event = PartEvent::UploadFailed { is_full, cause: "cannot upload".into() };
        Outcome { events: vec![event], next_try_delay_us: Some(RETRY_DELAY_US) }
    }

    /// Rarely destroys one archive of a machine, as a bad sector does.
    fn maybe_damage_archive(&mut self, machine_index: usize) {
        if self.draw_checkpoint_fault(/* permille */ 8) {
            let place = Place::Machine(machine_index);
            let archives = self.ground_truth.checkpoint_copies.archives_in(place);
            if !archives.is_empty() {
                self.ground_truth.checkpoint_copies.destroy(place, self.rng.pick(&archives));
            }
        }
    }
}

fn copy_lost(holder_index: usize) -> PartEvent {
    PartEvent::CopyLost { holder: Some(NodeId(holder_index as u32)), cause: "no copy".into() }
}
