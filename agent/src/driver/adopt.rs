//! Adopts the shims that exist when the agent starts, and recovers what they did while no agent
//! ran.
//!
//! Two kinds of record are compared: the *shim record*, a file in which a shim logs the starts and
//! exits of its ranks, and the *agent record*, the assignment's entry in the agent's persistent
//! state. A shim holds a file lock for as long as it is alive.

use super::handle::DriverError;
use super::shims::ShimHandle;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use yard_agent_base::cgroup::{Cgroup, CgroupSupport};
use yard_agent_base::paths::{Paths, parse_assignment_tag};
use yard_agent_base::process;
use yard_agent_base::shim_dir::RECORD_FILE;
use yard_agent_shim::shim::message::{FromShim, ShimState};
use yard_agent_shim::shim::record::RecordedState;
use yard_agent_shim::shim::{read_checkpoint, read_progress};
use yard_common::id::BootId;
use yard_common::state::AssignmentState;
use yard_common::version::check_peer;
use yard_core::agent::{
    AssignmentId, AssignmentRecord, ObservedShim, PersistentState, ShimInstruction,
};

/// How long a live shim may take to respond. After that, its state is read from the shim record,
/// and the driver connects later.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long one `poll` waits for a shim's message, before the shim's lock is checked again.
const POLL_TIMEOUT_MS: u8 = 20;

/// The assignments that earlier agents left on the node.
#[derive(Debug, Default)]
pub(super) struct AdoptedAssignments {
    /// The shims, live and dead.
    pub(super) shims: BTreeMap<AssignmentId, ShimHandle>,
    /// The state of each shim, for restoring the automaton. An assignment that must be prepared
    /// again has a placeholder state here, although it has no shim.
    pub(super) shim_states: Vec<ObservedShim>,
    /// Finished or unknown assignments that never had a shim, but may have staged data to release.
    pub(super) assignments_to_release: Vec<AssignmentId>,
}

/// Scans the shim directories, and connects to the live shims.
pub(super) fn scan_shim_directories(
    paths: &Paths,
    agent_state: &PersistentState,
    boot_id: BootId,
) -> Result<AdoptedAssignments, DriverError> {
    let io_error = |source| DriverError::Io { step: "scan for running shims", source };
    let mut adopted = AdoptedAssignments::default();
    for entry in std::fs::read_dir(paths.shim_dirs_root()).map_err(io_error)? {
        let entry = entry.map_err(io_error)?;
        let Some(id) = entry.file_name().to_str().and_then(parse_assignment_tag) else { continue };
        let mut shim = ShimHandle::adopted(entry.path());
        let mut live_state = ShimState::default();
        let is_alive = !shim.is_lock_available() && probe_shim(&mut shim, &mut live_state);
        check_version(id, &live_state)?;
        let shim_record_path = entry.path().join(RECORD_FILE);
        let agent_record = agent_state.records.get(&id);
        if !is_alive && !shim_record_path.exists() {
            // The shim never started, so it received no instruction.
            if agent_record.is_none_or(|record| record.state == AssignmentState::Reaped) {
                adopted.assignments_to_release.push(id);
            } else if agent_state.boot == boot_id && agent_record.is_some_and(needs_shim) {
                // The agent died after it persisted the decision to prepare the assignment and
                // before it started the shim, perhaps during the health check that comes first. The
                // free lock and the missing shim record prove that nothing ran, so the assignment
                // is prepared again from the beginning.
                adopted.shim_states.push(unprepared_shim_state(id, boot_id));
            }
            continue;
        }
        let chain_len = agent_record.map_or(0, |record| record.assignment.chain.len());
        // A start instruction covers all tasks of the chain, except those that were *recalled*:
        // returned to the queue before they started.
        let requested_start_count = agent_record
            .filter(|record| record.instruction == ShimInstruction::Start)
            .map(|record| record.unrecalled_task_count);
        let durable_exit_count = agent_record.map_or(0, |record| record.exited_count);
        // Treat an unreadable shim record as damaged. With a damaged record and a dead shim, every
        // task may have started.
        let recorded_state = RecordedState::read(&shim_record_path).unwrap_or(RecordedState {
            is_damaged: true,
            boot_id: Some(boot_id),
            ..RecordedState::default()
        });
        // Read the checkpoint report after the shim record, so that no exit is reported without the
        // checkpoint that preceded it. On a full disk, only the live shim has the latest checkpoint
        // report.
        let checkpoints = read_checkpoint(&entry.path()).into_iter().chain(live_state.checkpoint);
        let checkpoint = checkpoints.max_by_key(|report| report.number);
        let observed_shim = recorded_state.to_observed_shim(
            id,
            is_alive,
            boot_id,
            chain_len,
            requested_start_count,
            durable_exit_count,
        );
        let progress = read_progress(&entry.path()).or(live_state.progress);
        adopted.shim_states.push(ObservedShim { checkpoint, progress, ..observed_shim });
        if !is_alive {
            shim = ShimHandle::dead(entry.path());
        }
        adopted.shims.insert(id, shim);
    }
    Ok(adopted)
}

/// Refuses a shim that is too old. A shim that is dead or has not responded has no version here.
fn check_version(id: AssignmentId, state: &ShimState) -> Result<(), DriverError> {
    let is_too_old = !state.version.is_empty() && check_peer("shim", &state.version).is_err();
    if is_too_old && !state.is_reaped {
        return Err(DriverError::ShimTooOld { id, version: state.version.clone() });
    }
    Ok(())
}

/// The state of a live shim that has done nothing yet. This placeholder makes the automaton prepare
/// the assignment again.
fn unprepared_shim_state(id: AssignmentId, boot_id: BootId) -> ObservedShim {
    let is_alive = true;
    let chain_len = 0;
    let requested_start_count = None;
    let durable_exit_count = 0;
    RecordedState::default().to_observed_shim(
        id,
        is_alive,
        boot_id,
        chain_len,
        requested_start_count,
        durable_exit_count,
    )
}

/// The cgroups of assignments that have neither an agent record nor a shim directory.
pub(super) fn unrecorded_cgroups(
    cgroups: &CgroupSupport,
    paths: &Paths,
    state: &PersistentState,
) -> Vec<Cgroup> {
    let is_unrecorded = |id| !state.records.contains_key(&id) && !paths.shim_dir(id).exists();
    let names =
        cgroups.cgroup_names().filter(|name| parse_assignment_tag(name).is_some_and(is_unrecorded));
    names.map(|name| cgroups.cgroup_named(&name)).collect()
}

/// Whether a job's process is in the cgroup. Shims do not count, because the shim of a finished
/// assignment may still be exiting.
pub(super) fn has_job_process(cgroup: &Cgroup) -> bool {
    cgroup.pids().into_iter().any(|pid| !process::has_subcommand(pid, "shim"))
}

/// Whether the agent record calls for a shim: the automaton has decided to start one, and the
/// assignment is neither finished nor stopping.
fn needs_shim(record: &AssignmentRecord) -> bool {
    record.instruction > ShimInstruction::Nothing && record.is_unfinished() && record.stop.is_none()
}

/// Returns whether the shim is alive, and stores its state in `live_state` if it responds in time.
/// The shim sends its state only after it has processed all instructions of the previous agent.
fn probe_shim(shim: &mut ShimHandle, live_state: &mut ShimState) -> bool {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    while Instant::now() < deadline {
        if shim.is_lock_available() {
            return false;
        }
        if shim.connection().is_none() && shim.connect().is_err() {
            // The shim may not be listening yet.
            std::thread::sleep(Duration::from_millis(1));
            continue;
        }
        let Some(connection) = shim.connection() else { continue };
        let mut fds = [PollFd::new(connection.fd(), PollFlags::POLLIN)];
        let _ = poll(&mut fds, PollTimeout::from(POLL_TIMEOUT_MS));
        let mut has_responded = false;
        for message in shim.receive() {
            match message {
                FromShim::State(state) => {
                    has_responded = true;
                    *live_state = state;
                }
                FromShim::Checkpoint(report) => live_state.checkpoint = Some(report),
                FromShim::Progress(progress) => live_state.progress = Some(progress),
                FromShim::Stuck(description) => shim.stuck_processes = Some(description),
                FromShim::SlowPrepareStep(step, started_wall_ms) => {
                    shim.slow_prepare_step = Some((step, started_wall_ms));
                }
                // These events are in the shim record too, or do not affect the restored state.
                FromShim::Prepared
                | FromShim::PrepareFailed(_)
                | FromShim::Started(_)
                | FromShim::Exited(..)
                | FromShim::ChainTruncated(_)
                | FromShim::Reaped
                | FromShim::CheckpointProgress
                | FromShim::Standby => {}
            }
        }
        if has_responded {
            return true;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::{self, File};
    use std::io::{Read, Write};
    use std::os::unix::net::UnixListener;
    use yard_agent_base::shim_dir::{AGENT_SOCKET, LOCK_FILE};
    use yard_agent_base::wire::encode_frame;
    use yard_agent_shim::shim::message::ToShim;
    use yard_common::id::{AllocationId, Generation, Incarnation, Sequence};
    use yard_core::agent::Fence;

    /// Scans a node with one live shim, which must receive no command that affects its job.
    fn scan_shim(version: &str, is_reaped: bool) -> Result<usize, DriverError> {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let shim_dir = paths.shim_dir(AssignmentId { allocation: AllocationId(1), group_index: 0 });
        fs::create_dir_all(&shim_dir).unwrap();
        let lock = File::create(shim_dir.join(LOCK_FILE)).unwrap();
        lock.lock().unwrap();
        let listener = UnixListener::bind(shim_dir.join(AGENT_SOCKET)).unwrap();
        let state = ShimState { version: version.into(), is_reaped, ..ShimState::default() };
        let shim = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(&encode_frame(&FromShim::State(state))).unwrap();
            let mut commands = Vec::new();
            stream.read_to_end(&mut commands).unwrap();
            commands
        });
        let boot_id = process::boot_id().unwrap();
        let fence = Fence { incarnation: Incarnation(1), generation: Generation(1) };
        let agent_state = PersistentState::new(boot_id, fence, Sequence(0));
        let result = scan_shim_directories(&paths, &agent_state, boot_id).map(|it| it.shims.len());
        assert_eq!(shim.join().unwrap(), encode_frame(&ToShim::LeaseChanged));
        result
    }

    #[test]
    fn a_shim_before_the_last_release_is_refused_while_it_has_processes() {
        let error = scan_shim("0.9.0", /* is_reaped */ false).unwrap_err().to_string();
        assert!(error.contains("its shim has version 0.9.0"), "{error}");
        assert_eq!(scan_shim("0.9.0", /* is_reaped */ true).unwrap(), 1);
        assert_eq!(scan_shim("0.26.0", /* is_reaped */ false).unwrap(), 1);
    }
}
