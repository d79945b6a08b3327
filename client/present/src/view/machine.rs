//! Formats the *facts* that a node reports about itself (`NodeFacts`), as text and JSON: details of
//! its hardware, and current problems. They are informational, and do not affect placement.
//!
//! Despite its released name, this module is not about the machines of managed pools; for those,
//! see [`super::vm`].

use super::format_fields;
use crate::json::{self, to_value};
use crate::text::{self, sanitize};
use serde_json::Value;
use yard_proto::v1;

/// With more GPUs than this, the topology table would be wider than a screen, and is omitted.
const TOPOLOGY_GPUS_MAX: usize = 16;

/// A node's facts, as JSON.
pub fn json_value(facts: &v1::NodeFacts) -> Value {
    to_value(json::NodeFacts::from(facts))
}

/// Killed processes that have not exited, as JSON.
pub fn stuck_processes_value(processes: &v1::StuckProcesses) -> Value {
    to_value(json::StuckProcesses::from(processes))
}

/// A slow preparation step, as JSON.
pub fn preparing_step_value(step: &v1::PreparingStep) -> Value {
    to_value(json::PreparingStep::from(step))
}

/// Logs whose export is delayed, as JSON.
pub fn delayed_export_value(delayed_export: &v1::LateOutput) -> Value {
    to_value(json::LateOutput::from(delayed_export))
}

/// A node's facts, as the lines of `yard node show`.
pub fn describe(facts: &v1::NodeFacts) -> String {
    let versions = [("driver", &facts.driver_version), ("CUDA", &facts.cuda_version)];
    let versions = versions.iter().filter(|(_, version)| !version.is_empty());
    let versions: Vec<String> =
        versions.map(|(name, version)| format!("{name} {version}")).collect();
    let gpu_source = if versions.is_empty() {
        facts.gpu_source.clone()
    } else {
        format!("{} ({})", facts.gpu_source, versions.join(", "))
    };
    let reserved_memory = match facts.memory_reserved_bytes {
        0 => String::new(),
        bytes => format!("{} of memory, for the system", text::bytes(bytes)),
    };
    let mut out = format_fields(&[
        ("kernel", facts.kernel.clone()),
        ("keeps", reserved_memory),
        ("limits", facts.cgroups.clone()),
        ("cpu", facts.cpu_model.clone()),
        ("numa", facts.numa_cpus.join(" | ")),
        ("gpus by", gpu_source),
    ]);
    for network in &facts.networks {
        let speed = match network.speed_mbit {
            0 => String::new(),
            mbit if mbit % 1_000 == 0 => format!(", {} Gbit/s", mbit / 1_000),
            mbit => format!(", {mbit} Mbit/s"),
        };
        let state = if network.up { "up" } else { "down" };
        let rdma = if network.rdma.is_empty() {
            String::new()
        } else {
            format!(", RDMA {}", network.rdma)
        };
        out.push_str(&sanitize(&format!("network  {}, {state}{speed}{rdma}", network.name)));
        out.push('\n');
    }
    for disk in &facts.disks {
        let free = text::bytes(disk.free_bytes);
        let total = text::bytes(disk.bytes);
        out.push_str(&sanitize(&format!(
            "disk  {}, {}, {free} of {total} free",
            disk.mounted_at, disk.kind
        )));
        out.push('\n');
    }
    let reported_wall_ms = facts.told_wall_ms;
    out.push_str(&super::mounts::volume_lines(&facts.mounts, reported_wall_ms));
    out.push_str(&super::file_servers::served_directory_lines(&facts.served));
    for gpu in &facts.gpus {
        // The label `now` marks current measurements.
        out.push_str(&sanitize(&format!("now  {}", gpu_line(gpu))));
        out.push('\n');
    }
    out.push_str(&topology_table(&facts.gpus));
    let stuck_processes = &facts.stuck;
    for processes in stuck_processes {
        let line =
            format!("killed but has not exited: job {}, {}", processes.job_id, processes.text);
        out.push_str(&sanitize(&line));
        out.push('\n');
    }
    let delayed_exports = &facts.late;
    for delayed_export in delayed_exports {
        let line = format!(
            "logs are not being delivered: job {}, {}",
            delayed_export.job_id, delayed_export.text
        );
        out.push_str(&sanitize(&line));
        out.push('\n');
    }
    out
}

/// A matrix of the connections between GPUs, which are numbered by their position in the list.
/// `NV18` means 18 NVLinks; without NVLinks, a cell names the closest common ancestor in the PCI
/// topology. MIG instances are omitted. The matrix is empty if there are fewer than two GPUs or too
/// many for a screen, or if no GPU reports a connection.
pub fn gpu_connections(gpus: &[v1::GpuFacts]) -> Vec<Vec<String>> {
    let physical_gpus: Vec<_> = gpus.iter().filter(|gpu| gpu.parent_uuid.is_empty()).collect();
    if !(2..=TOPOLOGY_GPUS_MAX).contains(&physical_gpus.len())
        || physical_gpus.iter().all(|gpu| gpu.peers.is_empty())
    {
        return Vec::new();
    }
    let connection = |from: &v1::GpuFacts, to: &v1::GpuFacts| {
        if from.uuid == to.uuid {
            return "-".to_string();
        }
        match from.peers.iter().find(|peer| peer.uuid == to.uuid) {
            Some(peer) if peer.links > 0 => format!("NV{}", peer.links),
            Some(peer) if !peer.path.is_empty() => sanitize(&peer.path),
            Some(_) | None => "?".to_string(),
        }
    };
    let to_row = |from| physical_gpus.iter().map(|to| connection(from, to)).collect();
    physical_gpus.iter().copied().map(to_row).collect()
}

/// The matrix of [`gpu_connections`] as text.
fn topology_table(gpus: &[v1::GpuFacts]) -> String {
    let connections = gpu_connections(gpus);
    if connections.is_empty() {
        return String::new();
    }
    // The top left cell is the table's title: the ways in which GPUs are connected.
    let mut header = vec!["ways".to_string()];
    header.extend((0..connections.len()).map(|index| index.to_string()));
    let mut rows = vec![header];
    for (index, cells) in connections.into_iter().enumerate() {
        rows.push(std::iter::once(index.to_string()).chain(cells).collect());
    }
    let width = rows.iter().flatten().map(String::len).max().unwrap_or(0);
    let format_row = |row: &Vec<String>| {
        let cells: Vec<String> = row.iter().map(|cell| format!("{cell:width$}")).collect();
        format!("{}\n", cells.join("  ").trim_end())
    };
    rows.iter().map(format_row).collect()
}

/// One line with a GPU's model, its current measurements, and any throttling or foreign processes.
fn gpu_line(gpu: &v1::GpuFacts) -> String {
    let mut parts = vec![gpu.name.clone()];
    let mut add_if = |is_shown: bool, text: String| {
        if is_shown {
            parts.push(text);
        }
    };
    add_if(!gpu.pci_address.is_empty(), format!("PCI {}", gpu.pci_address));
    add_if(
        gpu.pcie_width_max > 0,
        format!(
            "gen {}/{} x{}/{}",
            gpu.pcie_generation, gpu.pcie_generation_max, gpu.pcie_width, gpu.pcie_width_max
        ),
    );
    add_if(gpu.numa_node.is_some(), format!("NUMA {}", gpu.numa_node()));
    let is_always_shown = true;
    add_if(is_always_shown, format!("{} in use", text::bytes(gpu.memory_used_bytes)));
    add_if(is_always_shown, format!("{} % busy", gpu.busy_percent));
    add_if(gpu.temperature_c > 0, format!("{} °C", gpu.temperature_c));
    add_if(gpu.power_mw > 0, format!("{}/{} W", gpu.power_mw / 1_000, gpu.power_limit_mw / 1_000));
    add_if(gpu.sm_clock_mhz > 0, format!("{}/{} MHz", gpu.sm_clock_mhz, gpu.sm_clock_max_mhz));
    add_if(
        gpu.ecc.is_some(),
        if gpu.ecc() {
            format!("ECC {}/{}", gpu.ecc_corrected, gpu.ecc_uncorrected)
        } else {
            "ECC off".to_string()
        },
    );
    add_if(!gpu.throttled_by.is_empty(), format!("clocks: {}", gpu.throttled_by));
    add_if(gpu.processes > 0, format!("{} processes", gpu.processes));
    let foreign_pids: Vec<String> = gpu.foreign_pids.iter().map(u32::to_string).collect();
    add_if(!foreign_pids.is_empty(), format!("processes outside jobs: {}", foreign_pids.join(" ")));
    let nvlink_count_max = gpu.peers.iter().map(|peer| peer.links).max().unwrap_or(0);
    add_if(nvlink_count_max > 0, format!("up to {nvlink_count_max} direct links to another GPU"));
    format!("{}  {}", parts.join(", "), gpu.uuid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_facts() -> v1::NodeFacts {
        v1::NodeFacts {
            kernel: "6.8".into(),
            gpu_source: "NVML".into(),
            driver_version: "550.54".into(),
            memory_reserved_bytes: 4 << 30,
            networks: vec![
                v1::NetworkFacts {
                    name: "eth0".into(),
                    speed_mbit: 25_000,
                    up: true,
                    ..Default::default()
                },
                v1::NetworkFacts {
                    name: "ib0".into(),
                    rdma: "mlx5_0".into(),
                    ..Default::default()
                },
            ],
            gpus: vec![v1::GpuFacts {
                uuid: "GPU-1".into(),
                name: "NVIDIA H100".into(),
                ecc: Some(true),
                ecc_uncorrected: 2,
                foreign_pids: vec![77],
                peers: vec![v1::GpuPeer { uuid: "GPU-2".into(), path: "node".into(), links: 18 }],
                ..v1::GpuFacts::default()
            }],
            stuck: vec![v1::StuckProcesses {
                job_id: 7,
                text: "cat (9) in state D".into(),
                ..v1::StuckProcesses::default()
            }],
            late: vec![v1::LateOutput {
                job_id: 8,
                text: "/share/logs: it does not answer".into(),
                ..v1::LateOutput::default()
            }],
            ..v1::NodeFacts::default()
        }
    }

    #[test]
    fn description_omits_unknown_values() {
        let text = describe(&sample_facts());
        assert!(text.contains("gpus by  NVML (driver 550.54)\n"), "{text}");
        assert!(text.contains("4GiB of memory, for the system\n"), "{text}");
        assert!(text.contains("network  eth0, up, 25 Gbit/s\nnetwork  ib0, down, RDMA mlx5_0\n"));
        let stuck_line = "killed but has not exited: job 7, cat (9) in state D\n";
        assert!(text.contains(stuck_line), "{text}");
        let delayed_logs_line =
            "logs are not being delivered: job 8, /share/logs: it does not answer\n";
        assert!(text.ends_with(delayed_logs_line), "{text}");
        let expected_gpu_line = "now  NVIDIA H100, 0B in use, 0 % busy, ECC 0/2, processes outside \
                                 jobs: 77, up to 18 direct links to another GPU  GPU-1\n";
        assert!(text.contains(expected_gpu_line), "{text}");
        assert!(!text.contains("numa") && !text.contains("PCI"), "{text}");
    }

    #[test]
    fn topology_table_shows_the_connection_between_each_pair_of_gpus() {
        let peer = |uuid: &str, path: &str, links| v1::GpuPeer {
            uuid: uuid.into(),
            path: path.into(),
            links,
        };
        let gpu =
            |uuid: &str, peers| v1::GpuFacts { uuid: uuid.into(), peers, ..Default::default() };
        let gpus = [
            gpu("a", vec![peer("b", "pci-switch", 12), peer("c", "system", 0)]),
            gpu("b", vec![peer("a", "pci-switch", 12), peer("c", "system", 0)]),
            gpu("c", vec![peer("a", "system", 0)]),
        ];
        let table = "ways    0       1       2\n\
                     0       -       NV12    system\n\
                     1       NV12    -       system\n\
                     2       system  ?       -\n";
        assert_eq!(topology_table(&gpus), table);
        assert_eq!(topology_table(&gpus[..1]), "");
    }

    #[test]
    fn json_includes_gpu_peers_and_rdma_devices() {
        let value = json_value(&sample_facts());
        assert_eq!(value["gpus"][0]["peers"][0]["links"], 18);
        assert_eq!(value["networks"][1]["rdma"], "mlx5_0");
    }
}
