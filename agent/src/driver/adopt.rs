//! Adopts the shims that exist when the agent starts, and recovers what they did while no agent
//! ran.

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
/// How long one `poll` waits for a shim's message, before its lock is checked again.
const POLL_TIMEOUT_MS: u8 = 20;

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
    agent_state: &PersistentState,
    boot_id: BootId,
) -> std::io::Result<Adopted> {
    let mut adopted = Adopted::default();
    for entry in std::fs::read_dir(paths.shims())? {
        let entry = entry?;
        let Some(id) = entry.file_name().to_str().and_then(from_tag) else { continue };
        let mut shim = Shim::adopted(entry.path());
        let mut live_state = ShimState::default();
        let is_alive = !shim.lock_is_free() && probe_shim(&mut shim, &mut live_state);
        let shim_record_path = entry.path().join(RECORD);
        let agent_record = agent_state.records.get(&id);
        if !is_alive && !shim_record_path.exists() {
            // The shim never started, so it received no command.
            if agent_record.is_none_or(|record| record.state == AssignmentState::Reaped) {
                adopted.to_release.push(id);
            } else if agent_state.boot == boot_id && agent_record.is_some_and(needs_shim) {
                // The agent died after it persisted the decision to prepare the assignment and
                // before it started the shim, perhaps during the preflight check. The free lock and
                // the missing record prove that nothing ran, so the assignment is prepared again
                // from the beginning.
                adopted.found.push(unprepared_shim(id, boot_id));
            }
            continue;
        }
        let chain_len = agent_record.map_or(0, |record| record.assignment.chain.len());
        let requested_starts =
            agent_record.filter(|record| record.order == Order::Start).map(|record| record.len);
        let durable_exits = agent_record.map_or(0, |record| record.ended);
        // If the record is unreadable, assume that every task may have started.
        let recorded_state = History::read(&shim_record_path).unwrap_or(History {
            damaged: true,
            boot: Some(boot_id),
            ..History::default()
        });
        // Read the checkpoint after the record, so that no exit is reported without the checkpoint
        // that preceded it. On a full disk, only the shim knows the latest checkpoint.
        let checkpoints = read_checkpoint(&entry.path()).into_iter().chain(live_state.checkpoint);
        let checkpoint = checkpoints.max_by_key(|report| report.number);
        let observed = recorded_state.recovered_state(
            id,
            is_alive,
            boot_id,
            chain_len,
            requested_starts,
            durable_exits,
        );
        let progress = read_progress(&entry.path()).or(live_state.progress);
        adopted.found.push(Found { checkpoint, progress, ..observed });
        if !is_alive {
            shim = Shim::dead(entry.path());
        }
        adopted.shims.insert(id, shim);
    }
    Ok(adopted)
}

/// The state of a live shim that has done nothing yet.
fn unprepared_shim(id: AssignmentId, boot_id: BootId) -> Found {
    let is_alive = true;
    let chain_len = 0;
    let requested_starts = None;
    let durable_exits = 0;
    History::default().recovered_state(
        id,
        is_alive,
        boot_id,
        chain_len,
        requested_starts,
        durable_exits,
    )
}

/// The cgroups of assignments that have neither a record in the agent's state nor a shim directory.
pub(super) fn unrecorded(
    cgroups: &CgroupSupport,
    paths: &Paths,
    state: &PersistentState,
) -> Vec<Cgroup> {
    let is_unrecorded = |id| !state.records.contains_key(&id) && !paths.shim(id).exists();
    let names = cgroups.names().filter(|name| from_tag(name).is_some_and(is_unrecorded));
    names.map(|name| cgroups.find(&name)).collect()
}

/// Whether a job's process is in the cgroup. Shims do not count, because a released one may still
/// be exiting.
pub(super) fn runs_job(cgroup: &Cgroup) -> bool {
    cgroup.members().into_iter().any(|pid| !process::has_subcommand(pid, "shim"))
}

/// Whether the record calls for a shim: the automaton has decided to start one, and the assignment
/// is neither finished nor stopping.
fn needs_shim(record: &Record) -> bool {
    record.order > Order::Nothing && record.is_live() && record.stop.is_none()
}

/// Returns whether the shim is alive, and stores its state in `live_state` if it responds in time.
/// The shim sends its state only after it has processed all commands of the previous agent.
fn probe_shim(shim: &mut Shim, live_state: &mut ShimState) -> bool {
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
        let _ = poll(&mut fds, PollTimeout::from(POLL_TIMEOUT_MS));
        let mut has_answered = false;
        for message in shim.receive() {
            match message {
                FromShim::State(state) => {
                    has_answered = true;
                    *live_state = state;
                }
                FromShim::Checkpoint(report) => live_state.checkpoint = Some(report),
                FromShim::Progress(progress) => live_state.progress = Some(progress),
                FromShim::Stuck(description) => shim.stuck = Some(description),
                FromShim::Preparing(step, started_wall_ms) => {
                    shim.preparing = Some((step, started_wall_ms));
                }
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
