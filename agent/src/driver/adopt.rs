//! Adoption of the shims that an agent finds when it starts, and of what they have done meanwhile.

use super::shims::Shim;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use yard_agent_base::cgroup::{Group, Support};
use yard_agent_base::paths::{Paths, from_tag};
use yard_agent_base::process;
use yard_agent_base::shim_dir::RECORD;
use yard_agent_shim::shim::message::{FromShim, State as ShimState};
use yard_agent_shim::shim::record::History;
use yard_agent_shim::shim::{read_checkpoint, read_progress};
use yard_common::id::BootId;
use yard_common::state::AssignmentState;
use yard_core::agent::{AssignmentId, Found, Order, PersistentState, Record};

/// How long a living shim may take to answer. One that does not is taken by its record, and
/// connected to later.
const ANSWER: Duration = Duration::from_secs(1);

/// What is there of earlier agents.
#[derive(Debug, Default)]
pub(super) struct Adopted {
    /// Shims, living and dead.
    pub(super) shims: BTreeMap<AssignmentId, Shim>,
    /// What the automaton is told of them.
    pub(super) found: Vec<Found>,
    /// Assignments that are over and had no shim, but perhaps something from elsewhere.
    pub(super) left: Vec<AssignmentId>,
}

/// Looks at every directory of a shim.
pub(super) fn look(
    paths: &Paths,
    kept: &PersistentState,
    boot: BootId,
) -> std::io::Result<Adopted> {
    let mut adopted = Adopted::default();
    for entry in std::fs::read_dir(paths.shims())? {
        let entry = entry?;
        let Some(id) = entry.file_name().to_str().and_then(from_tag) else { continue };
        let mut shim = Shim::found(entry.path());
        let mut latest = ShimState::default();
        let alive = !shim.lock_is_free() && answers(&mut shim, &mut latest);
        let record = entry.path().join(RECORD);
        let record_of = kept.records.get(&id);
        if !alive && !record.exists() {
            // It never lived, so it never got an order.
            if record_of.is_none_or(|record| record.state == AssignmentState::Reaped) {
                adopted.left.push(id);
            } else if kept.boot == boot && record_of.is_some_and(is_expected) {
                // The agent died between writing and making it, or while it was checked for: it is
                // told anew to prepare it, and whatever comes before that comes again. No lock and
                // no record are the witnesses that nothing ran.
                adopted.found.push(History::default().found(id, true, boot, 0, None, 0));
            }
            continue;
        }
        let chain_len = record_of.map_or(0, |record| record.assignment.chain.len());
        let ordered =
            record_of.filter(|record| record.order == Order::Start).map(|record| record.len);
        let ended = record_of.map_or(0, |record| record.ended);
        // An unreadable record tells nothing: everything may have started.
        let history = History::read(&record).unwrap_or(History {
            damaged: true,
            boot: Some(boot),
            ..History::default()
        });
        // After the record, so that no end is known without the checkpoint before it. On a full
        // disk only the shim knows the last one.
        let known = read_checkpoint(&entry.path()).into_iter().chain(latest.checkpoint);
        let checkpoint = known.max_by_key(|report| report.number);
        let found = history.found(id, alive, boot, chain_len, ordered, ended);
        let progress = read_progress(&entry.path()).or(latest.progress);
        adopted.found.push(Found { checkpoint, progress, ..found });
        if !alive {
            shim = Shim::dead(entry.path());
        }
        adopted.shims.insert(id, shim);
    }
    Ok(adopted)
}

/// The cgroups of assignments that the agent's directory has no trace of.
pub(super) fn unrecorded(cgroups: &Support, paths: &Paths, kept: &PersistentState) -> Vec<Group> {
    let is_unrecorded = |id| !kept.records.contains_key(&id) && !paths.shim(id).exists();
    let names = cgroups.names().filter(|name| from_tag(name).is_some_and(is_unrecorded));
    names.map(|name| cgroups.find(&name)).collect()
}

/// Whether a job's process is in the cgroup. A released shim may still be exiting from it.
pub(super) fn runs_job(group: &Group) -> bool {
    group.members().into_iter().any(|pid| !process::runs_as(pid, "shim"))
}

/// Whether the agent had ordered a shim that still has something to do.
fn is_expected(record: &Record) -> bool {
    record.order > Order::Nothing && record.is_live() && record.stop.is_none()
}

/// Whether the shim lives. Waits for its first word, which comes after it has heard all that an
/// earlier agent said.
fn answers(shim: &mut Shim, latest: &mut ShimState) -> bool {
    let end = Instant::now() + ANSWER;
    while Instant::now() < end {
        if shim.lock_is_free() {
            return false;
        }
        if shim.wire().is_none() && shim.connect().is_err() {
            // It may be about to listen.
            std::thread::sleep(Duration::from_millis(1));
            continue;
        }
        let Some(wire) = shim.wire() else { continue };
        let mut fds = [PollFd::new(wire.fd(), PollFlags::POLLIN)];
        let _ = poll(&mut fds, PollTimeout::from(20u8));
        let mut has_answered = false;
        for message in shim.receive() {
            match message {
                FromShim::State(state) => (has_answered, *latest) = (true, state),
                FromShim::Checkpoint(report) => latest.checkpoint = Some(report),
                FromShim::Progress(progress) => latest.progress = Some(progress),
                FromShim::Stuck(text) => shim.stuck = Some(text),
                FromShim::Preparing(step, since) => shim.preparing = Some((step, since)),
                // What else it says is in its record too.
                FromShim::Prepared
                | FromShim::Failed(_)
                | FromShim::Started(_)
                | FromShim::Ended(..)
                | FromShim::Cut(_)
                | FromShim::Reaped
                | FromShim::CheckpointProgress
                | FromShim::Standby => {}
            }
        }
        if has_answered {
            return true;
        }
    }
    true
}
