//! Warns a gang whose NCCL uses TCP although the node has InfiniBand or EFA. NCCL falls back
//! silently if it lacks a library or a plugin, and training is then many times slower.
//!
//! NCCL opens the RDMA devices before it starts its RAS server. So if that server listens, and no
//! process of the assignment has such a device open, NCCL has chosen sockets.

use crate::inventory::hardware::{read_attribute, sorted_file_names};
use crate::volume_health::JobLog;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use yard_agent_base::listening_ports::listening_addresses;
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::{NCCL_RAS_PORT_FILE, SHIM_INPUT_FILE};
use yard_agent_shim::launch::ShimInput;
use yard_agent_shim::samples::{RunningAssignment, UsageSampler};
use yard_common::node_event::EventKind;
use yard_core::agent::AssignmentId;

/// The PCI vendor of the Elastic Fabric Adapter.
const AMAZON_VENDOR: &str = "0x1d0f";
/// An assignment that has not started NCCL is checked in each of this many rounds of samples, and
/// then once in this many.
const ROUNDS_PER_LATE_CHECK: u32 = 24;

/// Checks each running assignment until its transport is known.
#[derive(Debug)]
pub(crate) struct TransportChecks {
    sysfs_root: PathBuf,
    /// For each assignment and position in its chain, the number of rounds so far; `None` once
    /// nothing remains to be checked.
    round_counts: BTreeMap<(AssignmentId, u32), Option<u32>>,
}

/// A network that NCCL should prefer to TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FastNetwork {
    InfiniBand,
    Efa,
}

impl TransportChecks {
    pub(crate) fn new(sysfs_root: PathBuf) -> TransportChecks {
        TransportChecks { sysfs_root, round_counts: BTreeMap::new() }
    }

    /// Runs the checks that are due in this round of samples. Blocks.
    pub(crate) fn run_round(
        &mut self,
        paths: &Paths,
        sampler: &UsageSampler,
        running_assignments: &[RunningAssignment],
    ) {
        let old_counts = std::mem::take(&mut self.round_counts);
        for running in running_assignments {
            let key = (running.id, running.chain_position);
            let count = old_counts.get(&key).copied().unwrap_or(Some(0));
            let is_pending = |count: &u32| {
                *count > ROUNDS_PER_LATE_CHECK && !count.is_multiple_of(ROUNDS_PER_LATE_CHECK)
                    || self.check(paths, sampler, *running) == Some(Outcome::NcclNotStarted)
            };
            let count = count.filter(is_pending).map(|count| count.saturating_add(1));
            self.round_counts.insert(key, count);
        }
    }

    /// Returns `None` if the assignment needs no check.
    fn check(
        &self,
        paths: &Paths,
        sampler: &UsageSampler,
        running: RunningAssignment,
    ) -> Option<Outcome> {
        let shim_dir = paths.shim_dir(running.id);
        let ras_port: u16 =
            fs::read_to_string(shim_dir.join(NCCL_RAS_PORT_FILE)).ok()?.parse().ok()?;
        let input = ShimInput::from_bytes(&fs::read(shim_dir.join(SHIM_INPUT_FILE)).ok()?).ok()?;
        if input.assignment.nodes.len() < 2 || input.assignment.gpus.is_empty() {
            return None;
        }
        let network = find_fast_network(&self.sysfs_root)?;
        let pids = sampler.probe_target(paths, running)?.pids;
        let has_nccl = || listening_addresses(&pids).iter().any(|at| at.port() == ras_port);
        if !has_nccl() {
            return Some(Outcome::NcclNotStarted);
        }
        // Ranks that have exited meanwhile have closed their devices.
        if !pids.iter().any(|pid| has_rdma_device_open(*pid)) && has_nccl() {
            let log = JobLog::for_task(paths, &input, running.chain_position as usize)?;
            log.report(&EventKind::General.warning(network.warning(&input.settings.node_name)));
        }
        Some(Outcome::Checked)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    NcclNotStarted,
    Checked,
}

impl FastNetwork {
    fn warning(self, node: &str) -> String {
        let (name, fix) = match self {
            FastNetwork::InfiniBand => ("InfiniBand", "libibverbs and its providers (rdma-core)"),
            FastNetwork::Efa => ("EFA", "libfabric and aws-ofi-nccl in LD_LIBRARY_PATH"),
        };
        format!(
            "NCCL uses TCP, although {node} has {name}, so the job may be much \
             slower; the ranks need {fix}, and NCCL_DEBUG=INFO shows why NCCL chose sockets"
        )
    }
}

/// The network of the first active InfiniBand or EFA port. RoCE does not count, since many Ethernet
/// adapters offer it on networks that are not set up for it.
fn find_fast_network(sysfs_root: &Path) -> Option<FastNetwork> {
    let rdma_dir = sysfs_root.join("class/infiniband");
    sorted_file_names(&rdma_dir).iter().find_map(|device| {
        let read = |file: &str| read_attribute(&rdma_dir.join(device).join(file));
        sorted_file_names(&rdma_dir.join(device).join("ports")).iter().find_map(|port| {
            read(&format!("ports/{port}/state")).filter(|state| state.contains("ACTIVE"))?;
            if read("device/vendor").as_deref() == Some(AMAZON_VENDOR) {
                return Some(FastNetwork::Efa);
            }
            let link_layer = read(&format!("ports/{port}/link_layer"))?;
            (link_layer == "InfiniBand").then_some(FastNetwork::InfiniBand)
        })
    })
}

fn has_rdma_device_open(pid: i32) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let mut targets = descriptors.filter_map(|entry| fs::read_link(entry.path()).ok());
    targets.any(|target| target.to_string_lossy().contains("/infiniband/uverbs"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_active_infiniband_and_efa_ports_are_fast_networks() {
        for (vendor, link_layer, state, expected) in [
            ("0x15b3", "InfiniBand", "4: ACTIVE", Some(FastNetwork::InfiniBand)),
            ("0x15b3", "InfiniBand", "1: DOWN", None),
            ("0x15b3", "Ethernet", "4: ACTIVE", None),
            ("0x1d0f", "Unknown", "4: ACTIVE", Some(FastNetwork::Efa)),
        ] {
            let sysfs = tempfile::tempdir().unwrap();
            for (file, text) in [
                ("device/vendor", vendor),
                ("ports/1/link_layer", link_layer),
                ("ports/1/state", state),
            ] {
                let path = sysfs.path().join("class/infiniband/rdma0").join(file);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, text).unwrap();
            }
            assert_eq!(find_fast_network(sysfs.path()), expected, "{link_layer} {state}");
        }
    }
}
