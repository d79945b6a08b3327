//! Queries the status of NCCL's RAS (reliability, availability and serviceability) subsystem, and
//! triggers dumps of PyTorch's flight recorder. Keeps the results with the attempt's logs.
//!
//! **Invariant:** the only address that is queried is the port that the shim has reserved for the
//! assignment, and only while one of the assignment's processes listens on it.

use super::{ras_client, ras_status};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};
use yard_agent_base::library_state::{DumpVersion, FlightRecorders, KEPT_RAS_PREFIX, keep_file};
use yard_agent_base::listening_ports::listening_addresses;
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::NCCL_RAS_PORT_FILE;
use yard_agent_shim::samples::ProbeTarget;
use yard_common::spec::time::format_duration;
use yard_core::agent::AssignmentId;

/// How long the libraries have to answer. PyTorch polls its pipe once a second.
const TIMEOUT: Duration = Duration::from_secs(4);
/// How long NCCL has to answer if only its counts are needed. A healthy job answers immediately.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);
const DUMP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many nodes of a gang query their local RAS server. Each server reports the status of the
/// whole job, but one is not enough, since its process may be stopped and unable to answer.
const RAS_NODE_COUNT: u32 = 2;

/// The results of querying NCCL and PyTorch in one assignment.
#[derive(Debug, Default)]
pub(super) struct LibraryState {
    pub(super) lagging_nccl_ranks: Vec<u32>,
    pub(super) nccl_launch_count: Option<u64>,
    /// The files that were saved in the attempt's log directory, each as `logs/NAME`.
    pub(super) kept_files: Vec<String>,
    pub(super) problems: Vec<String>,
}

/// Collects the state of the libraries that the task uses. Blocks for at most a few seconds.
pub(super) fn collect(paths: &Paths, id: AssignmentId, target: &ProbeTarget) -> LibraryState {
    let mut collected = LibraryState::default();
    let shim_dir = paths.shim_dir(id);
    let Some(recorders) = FlightRecorders::open(&shim_dir) else { return collected };
    let deadline = Instant::now() + TIMEOUT;
    let log_directory = paths.attempt_logs(target.job, target.task, target.attempt);
    let list_dumps = || recorders.dumps(target.task, target.attempt);
    let old_dumps = list_dumps();
    let triggered_ranks = recorders.trigger();
    if let Some(address) = ras_address(&shim_dir, target) {
        let result = ras_client::query(address, deadline).and_then(|status| {
            collected.lagging_nccl_ranks = ras_status::lagging_ranks(&status);
            collected.nccl_launch_count = ras_status::launch_count(&status);
            let name = format!("{KEPT_RAS_PREFIX}{}.{}", target.first_rank, status.extension());
            keep_file(&log_directory, &name, status.text.as_bytes(), recorders.owner).map(|()| name)
        });
        match result {
            Ok(name) => collected.kept_files.push(name),
            Err(error) => {
                collected.problems.push(format!("cannot keep NCCL's RAS status: {error}"))
            }
        }
    }
    let missing_ranks = wait_for_dumps(triggered_ranks, &old_dumps, list_dumps, deadline);
    if let Some(rank) = missing_ranks.first() {
        collected.problems.push(format!(
            "{} of this node's ranks, such as rank {rank}, wrote no flight recorder dump within \
             {}: the process is stopped, or the job has chosen another dump file",
            missing_ranks.len(),
            format_duration(TIMEOUT.as_millis())
        ));
    }
    let dumps = recorders.keep(target.task, target.attempt, &log_directory);
    collected.kept_files.extend(dumps.names);
    collected.problems.extend(dumps.problems);
    collected.kept_files.iter_mut().for_each(|name| name.insert_str(0, "logs/"));
    collected
}

/// Asks NCCL only how many collectives the job has launched, and keeps no file.
pub(super) fn count_launches(
    paths: &Paths,
    id: AssignmentId,
    target: &ProbeTarget,
) -> LibraryState {
    let status = ras_address(&paths.shim_dir(id), target)
        .and_then(|address| ras_client::query(address, Instant::now() + COUNT_TIMEOUT).ok());
    let nccl_launch_count = status.and_then(|status| ras_status::launch_count(&status));
    LibraryState { nccl_launch_count, ..LibraryState::default() }
}

/// The loopback address of this assignment's RAS server; `None` if it has none, or if this node is
/// not among the gang's first `RAS_NODE_COUNT` nodes.
fn ras_address(shim_dir: &Path, target: &ProbeTarget) -> Option<SocketAddr> {
    let port: u16 =
        std::fs::read_to_string(shim_dir.join(NCCL_RAS_PORT_FILE)).ok()?.parse().ok()?;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    (target.node_rank < RAS_NODE_COUNT && listening_addresses(&target.pids).contains(&address))
        .then_some(address)
}

/// Waits until each rank has a new dump that has stopped growing. Returns the ranks that still have
/// no such dump at `deadline`.
fn wait_for_dumps(
    mut ranks: Vec<u32>,
    old_dumps: &BTreeMap<u32, DumpVersion>,
    list_dumps: impl Fn() -> BTreeMap<u32, DumpVersion>,
    deadline: Instant,
) -> Vec<u32> {
    let mut previous_dumps = list_dumps();
    while !ranks.is_empty() {
        std::thread::sleep(DUMP_POLL_INTERVAL);
        let dumps = list_dumps();
        ranks.retain(|rank| {
            let dump = dumps.get(rank).filter(|(size, ..)| *size > 0);
            let is_new = dump.is_some() && dump != old_dumps.get(rank);
            let is_growing = dump != previous_dumps.get(rank);
            !is_new || is_growing
        });
        previous_dumps = dumps;
        if Instant::now() >= deadline {
            break;
        }
    }
    ranks
}
