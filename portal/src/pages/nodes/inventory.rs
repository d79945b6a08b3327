//! The hardware and the software of a node. Most of it comes from the *facts* that the node reports
//! to the leader, which are absent while the node is not connected.

use crate::html::{self, badge};
use maud::{Markup, html};
use yard_present::text::{self, NONE};
use yard_present::view;
use yard_proto::v1;

pub(super) fn render(node: &v1::Node, details: &v1::GetNodeResponse) -> Markup {
    let facts = details.facts.clone().unwrap_or_default();
    html! {
        section #inventory .card.compact {
            h2 { "Inventory" }
            (summary(node, &facts, details))
            (folded("GPUs", node.gpus.len(), gpu_tables(node, &facts)))
            (folded("Network interfaces", facts.networks.len(), network_table(&facts.networks)))
            @let storage_count = facts.disks.len() + facts.mounts.len() + facts.served.len();
            (folded("Disks and volumes", storage_count, storage_table(&facts)))
            (folded("Capabilities", node.capabilities.len(), capability_table(&node.capabilities)))
        }
    }
}

fn summary(node: &v1::Node, facts: &v1::NodeFacts, details: &v1::GetNodeResponse) -> Markup {
    let nonzero_bytes = |bytes| if bytes == 0 { String::new() } else { text::bytes(bytes) };
    let vm = details.machine.as_ref().map(|machine| {
        let purchase_option = text::capacity(machine.capacity).to_lowercase();
        format!("{} ({purchase_option}) of provider {}", machine.shape, machine.provider)
    });
    let last_seen = node.silent_ms.map(|age_ms| format!("{} ago", text::duration(age_ms)));
    let labels = html! {
        @for label in &node.labels { code { (label.key) "=" (label.value) } " " }
    };
    html::description_list(&[
        ("Host name", &facts.hostname),
        ("Address", &node.address),
        ("VM", &vm.unwrap_or_default()),
        ("CPU", &facts.cpu_model),
        ("CPUs per NUMA node", &facts.numa_cpus.join(" | ")),
        ("Memory reserved for the system", &nonzero_bytes(facts.memory_reserved_bytes)),
        ("Kernel", &facts.kernel),
        ("Resource limits", &facts.cgroups),
        ("GPU detection", &facts.gpu_source),
        ("GPU driver", &facts.driver_version),
        ("CUDA", &facts.cuda_version),
        ("Agent", &node.agent_version),
        ("Last seen", &last_seen.unwrap_or_default()),
        ("Pool setup", &html::with_inline_code(&view::setup::node_line(node))),
        ("Cached inputs and code", &nonzero_bytes(details.kept_bytes)),
        ("Labels", &labels),
    ])
}

/// A section that the user can unfold; empty if it has no entries.
fn folded(title: &str, entry_count: usize, content: Markup) -> Markup {
    html! {
        @if entry_count > 0 {
            details id={ "inventory-" (title.replace(' ', "-")) } {
                summary { (title) " (" (entry_count) ")" }
                (content)
            }
        }
    }
}

fn gpu_tables(node: &v1::Node, facts: &v1::NodeFacts) -> Markup {
    let unknown_facts = v1::GpuFacts::default();
    let rows = html! {
        @for (index, gpu) in node.gpus.iter().enumerate() {
            @let gpu_facts = facts.gpus.iter().find(|gpu_facts| gpu_facts.uuid == gpu.uuid);
            tr {
                td { (index) }
                td { (gpu.model) " " (gpu.mig_profile) }
                td.num { (text::bytes(gpu.memory_bytes)) }
                @for cell in gpu_fact_cells(gpu_facts.unwrap_or(&unknown_facts)) {
                    td { (cell.as_deref().unwrap_or(NONE)) }
                }
                td { code { (gpu.uuid) } }
            }
        }
    };
    // A leading `>` right-aligns a title.
    let titles = [
        "GPU",
        "Model",
        ">Memory",
        "PCIe",
        "NUMA",
        "Power",
        "Clock",
        "Throttled by",
        "ECC errors",
        "Processes outside jobs",
        "UUID",
    ];
    let connections = view::machine::gpu_connections(&facts.gpus);
    let connection_header = html! {
        th { "Connection" }
        @for index in 0..connections.len() { th { "GPU " (index) } }
    };
    let connection_rows = html! {
        @for (index, cells) in connections.iter().enumerate() {
            tr { td { "GPU " (index) } @for cell in cells { td { (cell) } } }
        }
    };
    html! {
        (html::table("GPU details", &titles, rows))
        @if !connections.is_empty() {
            (html::table_with_header("GPU topology", connection_header, connection_rows))
        }
    }
}

/// The cells from "PCIe" to "Processes outside jobs". The API reports unknown values as 0.
fn gpu_fact_cells(gpu: &v1::GpuFacts) -> [Option<String>; 7] {
    let v1::GpuFacts { pci_address, pcie_generation, pcie_width, .. } = gpu;
    let foreign_pids: Vec<String> = gpu.foreign_pids.iter().map(u32::to_string).collect();
    let ecc_errors =
        || format!("{} corrected, {} uncorrected", gpu.ecc_corrected, gpu.ecc_uncorrected);
    [
        (gpu.pcie_width_max > 0).then(|| {
            format!(
                "{pci_address}, gen {pcie_generation} of {}, {pcie_width} of {} lanes",
                gpu.pcie_generation_max, gpu.pcie_width_max
            )
        }),
        gpu.numa_node.map(|numa_node| numa_node.to_string()),
        (gpu.power_mw > 0)
            .then(|| format!("{} / {} W", gpu.power_mw / 1_000, gpu.power_limit_mw / 1_000)),
        (gpu.sm_clock_mhz > 0)
            .then(|| format!("{} / {} MHz", gpu.sm_clock_mhz, gpu.sm_clock_max_mhz)),
        (!gpu.throttled_by.is_empty()).then(|| gpu.throttled_by.clone()),
        gpu.ecc.map(|is_enabled| if is_enabled { ecc_errors() } else { "ECC is off".into() }),
        (!foreign_pids.is_empty()).then(|| foreign_pids.join(" ")),
    ]
}

fn network_table(networks: &[v1::NetworkFacts]) -> Markup {
    let rows = html! {
        @for network in networks {
            tr {
                td { (network.name) }
                td { (badge(if network.up { "Up" } else { "Down" })) }
                td.num {
                    @if network.speed_mbit == 0 { (NONE) }
                    @else { (network.speed_mbit as f64 / 1e3) " Gbit/s" }
                }
                td { @if network.rdma.is_empty() { (NONE) } @else { (network.rdma) } }
            }
        }
    };
    html::table("Network interfaces", &["Interface", "State", ">Speed", "RDMA device"], rows)
}

fn storage_table(facts: &v1::NodeFacts) -> Markup {
    let row = |location: &str, kind: &str, free_bytes: u64, size_bytes: u64, problem: &str| {
        html! {
            tr {
                td.wrap { (location) }
                td { (kind) }
                td.num {
                    @if size_bytes == 0 { (NONE) }
                    @else { (text::bytes(free_bytes)) " of " (text::bytes(size_bytes)) }
                }
                td.wrap { @if problem.is_empty() { (NONE) } @else { (problem) } }
            }
        }
    };
    let rows = html! {
        @for v1::DiskFacts { mounted_at, kind, bytes, free_bytes } in &facts.disks {
            (row(mounted_at, &format!("Disk ({kind})"), *free_bytes, *bytes, ""))
        }
        @for v1::MountFacts { source, kind, bytes, free_bytes, problem, .. } in &facts.mounts {
            (row(source, &format!("Volume ({kind})"), *free_bytes, *bytes, problem))
        }
        @for v1::ServedDirectory { directory, bytes, free_bytes, problem, .. } in &facts.served {
            (row(directory, "Served to other nodes", *free_bytes, *bytes, problem))
        }
    };
    html::table("Disks and volumes", &["Location", "Kind", ">Free", "Problem"], rows)
}

/// A table of a node's capabilities, with the missing ones first.
fn capability_table(capabilities: &[v1::NodeCapability]) -> Markup {
    // `lacks` is why the capability is missing, and `found` names the programs that provide it.
    let mut capabilities = Vec::from_iter(capabilities);
    capabilities.sort_by_key(|capability| capability.lacks.is_empty());
    let rows = html! {
        @for v1::NodeCapability { name, found, lacks } in capabilities {
            tr {
                td { (name) }
                td { @if lacks.is_empty() { "Yes" } @else { "No" } }
                td.wrap { (html::with_inline_code(if lacks.is_empty() { found } else { lacks })) }
            }
        }
    };
    html::table("Capabilities", &["Capability", "Available", "Details"], rows)
}
