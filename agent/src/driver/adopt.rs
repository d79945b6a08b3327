//! Adopts the shims that are found when the agent starts, and recovers what they did meanwhile.

use super::shims::Shim;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use yard_agent_base::cgroup::{Cgroup, CgroupSupport};
use yard_agent_base::paths::{Paths, from_tag};
use yard_agent_base::process;
use yard_agent_base::shim_dir::RECORD;
use yard_agent_shim::shim::message::{FromShim, State as ShimState};
use yard_agent_shim::shim::record::History;
use yard_agent_shim::shim::{read_checkpoint, read_progress};
use yard_common::id::BootId;
use yard_common::state::AssignmentState;
use yard_core::agent::{AssignmentId, Found, Order, PersistentState, Record};

/// How long a live shim may take to respond. After that, its state is read from its record, and the
/// driver connects later.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The assignments that earlier agents left on the node.
#[derive(Debug, Default)]
pub(super) struct Adopted {
    /// The shims, live and dead.
    pub(super) shims: BTreeMap<AssignmentId, Shim>,
    /// Their state, for restoring the automaton.
    pub(super) found: Vec<Found>,
    /// Finished assignments that never had a shim, but may have staged data to release.
    pub(super) to_release: Vec<AssignmentId>,
}

/// Scans the shim directories, and connects to the live shims.
pub(super) fn scan(
    paths: &Paths,
    state: &PersistentState,
    boot: BootId,
) -> std::io::Result<Adopted> {
    let mut adopted = Adopted::default();
    for entry in std::fs::read_dir(paths.shims())? {
        let entry = entry?;
        let Some(id) = entry.file_name().to_str().and_then(from_tag) else { continue };
        let mut shim = Shim::adopted(entry.path());
        let mut latest = ShimState::default();
        let alive = !shim.lock_is_free() && probe_shim(&mut shim, &mut latest);
        let history_path = entry.path().join(RECORD);
        let agent_record = state.records.get(&id);
        if !alive && !history_path.exists() {
            // The shim never started, so it received no order.
            if agent_record.is_none_or(|record| record.state == AssignmentState::Reaped) {
                adopted.to_release.push(id);
            } else if state.boot == boot && agent_record.is_some_and(needs_shim) {
                // The agent died after it persisted the order and before it started the shim,
                // perhaps during the preflight check. The assignment is prepared again from the
                // beginning. The free lock and the missing record prove that nothing ran.
                adopted.found.push(History::default().recovered_state(id, true, boot, 0, None, 0));
            }
            continue;
        }
        let chain_len = agent_record.map_or(0, |record| record.assignment.chain.len());
        let ordered_len =
            agent_record.filter(|record| record.order == Order::Start).map(|record| record.len);
        let ended = agent_record.map_or(0, |record| record.ended);
        // If the record is unreadable, assume that every task may have started.
        let history = History::read(&history_path).unwrap_or(History {
            damaged: true,
            boot: Some(boot),
            ..History::default()
        });
        // Read after the record, so that no exit is reported without the checkpoint that preceded
        // it. On a full disk, only the shim knows the latest checkpoint.
        let checkpoints = read_checkpoint(&entry.path()).into_iter().chain(latest.checkpoint);
        let checkpoint = checkpoints.max_by_key(|report| report.number);
        let found = history.recovered_state(id, alive, boot, chain_len, ordered_len, ended);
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
pub(super) fn unrecorded(
    cgroups: &CgroupSupport,
    paths: &Paths,
    state: &PersistentState,
) -> Vec<Cgroup> {
    let is_unrecorded = |id| !state.records.contains_key(&id) && !paths.shim(id).exists();
    let names = cgroups.names().filter(|name| from_tag(name).is_some_and(is_unrecorded));
    names.map(|name| cgroups.find(&name)).collect()
}

/// Whether a job's process is in the cgroup. A released shim may still be exiting from it.
pub(super) fn runs_job(group: &Cgroup) -> bool {
    group.members().into_iter().any(|pid| !process::has_subcommand(pid, "shim"))
}

/// Whether the record calls for a shim: one was ordered, and the assignment is neither finished nor
/// stopping.
fn needs_shim(record: &Record) -> bool {
    record.order > Order::Nothing && record.is_live() && record.stop.is_none()
}

/// Returns whether the shim is alive, and stores its state in `latest`. The shim sends its state
/// only after it has processed all orders of the previous agent.
fn probe_shim(shim: &mut Shim, latest: &mut ShimState) -> bool {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    while Instant::now() < deadline {
        if shim.lock_is_free() {
            return false;
        }
        if shim.wire().is_none() && shim.connect().is_err() {
            // The shim may not be listening yet.
            std::thread::sleep(Duration::from_millis(1));
            continue;
        }
        let Some(wire) = shim.wire() else { continue };
        let mut fds = [PollFd::new(wire.fd(), PollFlags::POLLIN)];
        let _ = poll(&mut fds, PollTimeout::from(20u8));
        let mut has_answered = false;
        for message in shim.receive() {
            match message {
                FromShim::State(state) => {
                    has_answered = true;
                    *latest = state;
                }
                FromShim::Checkpoint(report) => latest.checkpoint = Some(report),
                FromShim::Progress(progress) => latest.progress = Some(progress),
                FromShim::Stuck(text) => shim.stuck = Some(text),
                FromShim::Preparing(step, since) => shim.preparing = Some((step, since)),
                // These events are in the shim's record too.
                FromShim::Prepared
                | FromShim::Failed(_)
                | FromShim::Started(_)
                | FromShim::Ended(..)
                | FromShim::ChainTruncated(_)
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
