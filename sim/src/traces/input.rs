//! Converts the rows of CSV files into nodes and jobs.

use super::table::{self, Row};
use super::{Options, TimeLimitSource};
use yard_common::gpu::{GpuQuantity, GpuRequest, WHOLE_GPU_PARTS};
use yard_common::limits::{DURATION_MS_MAX, GANG_NODES_MAX};
use yard_common::{Amounts, Bytes};
use yard_core::job::{Group, RequestedAmount};
use yard_core::provision::MachineResources;

const BYTES_PER_MIB: u32 = 1 << 20;
/// A node's CPUs for each of its GPUs, if the options give no CPU count.
const DEFAULT_CPUS_PER_GPU: u16 = 12;
/// The least CPU that a job requests on a node, in thousandths.
const REQUESTED_CPU_MILLI_MIN: u64 = 10;
pub(super) const PARTS_PER_GPU: u64 = WHOLE_GPU_PARTS as u64;

/// One job of a trace.
#[derive(Clone)]
pub(super) struct TraceJob {
    /// Counted from the start of the trace.
    pub(super) submit_at_ms: u64,
    /// `None` if the job never ran in the original cluster.
    pub(super) duration_ms: Option<u64>,
    pub(super) time_limit_ms: Option<u64>,
    pub(super) user: String,
    /// The job's node count, and the resources that it requests on each node.
    pub(super) group: Group,
    /// The job's total GPUs over all its nodes, in ten-thousandths, before they are divided among
    /// the nodes and rounded up.
    pub(super) gpu_parts: u64,
    /// The job's total CPUs over all its nodes, in thousandths, before they are divided among the
    /// nodes and rounded up.
    pub(super) cpu_milli: u64,
}

/// The cluster's nodes. They are read from the node file if there is one. Otherwise they are
/// identical, as the options describe them.
pub(super) fn cluster_nodes(options: &Options) -> Result<Vec<MachineResources>, String> {
    let new_node = |cpu_milli, memory_bytes, gpu_count, model: &str| MachineResources {
        amounts: Amounts { cpu_milli, memory_bytes, disk_bytes: 0 },
        gpu_count,
        gpu_model: if model.is_empty() { "gpu".into() } else { model.to_lowercase().into() },
        gpu_memory: Bytes(32 << 30),
        ..MachineResources::default()
    };
    if let Some(path) = &options.node_file {
        return table::read(path, |row| {
            let gpus = row.scaled_number("gpus", 1)?.unwrap_or(0);
            let gpus = u16::try_from(gpus)
                .ok()
                .filter(|gpus| *gpus <= 64)
                .ok_or(format!("gpus is {gpus}; at most 64 are allowed"))?;
            Ok(new_node(
                row.required_scaled_number("cpus", 1_000)?,
                row.required_scaled_number("mem_mib", BYTES_PER_MIB)?,
                gpus,
                row.text("gpu_model"),
            ))
        });
    }
    let node_count = options.nodes.ok_or("describe the cluster with --nodes or --node-file")?;
    let cpus = options
        .cpus_per_node
        .unwrap_or(u32::from(DEFAULT_CPUS_PER_GPU * options.gpus_per_node).max(1));
    let memory_bytes = 1 << 40;
    let unspecified_model = "";
    let node =
        new_node(u64::from(cpus) * 1_000, memory_bytes, options.gpus_per_node, unspecified_model);
    Ok(vec![node; node_count as usize])
}

/// Parses a job. The job gets the fewest nodes that have enough GPUs and CPUs, and its resources
/// are divided equally among those nodes, rounded up.
pub(super) fn parse_job(
    row: &Row<'_>,
    cluster_nodes: &[MachineResources],
    time_limit_source: TimeLimitSource,
) -> Result<TraceJob, String> {
    let gpu_parts = row.scaled_number("gpus_total", WHOLE_GPU_PARTS.into())?.unwrap_or(0);
    let cpu_milli = match row.scaled_number("cpus", 1_000)? {
        None if gpu_parts == 0 => return Err("it has neither cpus nor gpus_total".into()),
        cpu_milli => cpu_milli.unwrap_or(0),
    };
    let largest_node_amount = |amount_of: fn(&MachineResources) -> u64| {
        cluster_nodes.iter().map(amount_of).max().unwrap_or(0).max(1)
    };
    let nodes_for_gpus =
        gpu_parts.div_ceil(largest_node_amount(|node| node.gpu_count.into()) * PARTS_PER_GPU);
    let nodes_for_cpus = cpu_milli.div_ceil(largest_node_amount(|node| node.amounts.cpu_milli));
    let node_count = nodes_for_gpus.max(nodes_for_cpus).max(1);
    if node_count > GANG_NODES_MAX.into() {
        return Err(format!(
            "the job needs {node_count} nodes; at most {GANG_NODES_MAX} are allowed"
        ));
    }
    let gpus_per_node = match gpu_parts.div_ceil(node_count) {
        0 => GpuQuantity::None,
        parts @ ..PARTS_PER_GPU => GpuQuantity::Part(parts as u16),
        parts => GpuQuantity::Whole(parts.div_ceil(PARTS_PER_GPU) as u16),
    };
    let memory_bytes = row.scaled_number("mem_mib", BYTES_PER_MIB)?.unwrap_or(0);
    let group = Group {
        name: "main".into(),
        nodes_min: node_count as u32,
        nodes_max: node_count as u32,
        ranks_per_node: 1,
        cpus: RequestedAmount::Exactly(cpu_milli.div_ceil(node_count).max(REQUESTED_CPU_MILLI_MIN)),
        memory: RequestedAmount::Exactly(
            memory_bytes.div_ceil(node_count).max(BYTES_PER_MIB.into()),
        ),
        disk: Bytes(0),
        gpus: GpuRequest { count: gpus_per_node, ..GpuRequest::NONE },
    };
    let duration_ms = row.scaled_number("duration_s", 1_000)?;
    let time_limit_ms = match time_limit_source {
        TimeLimitSource::Perfect => duration_ms,
        TimeLimitSource::User => row
            .scaled_number("limit_s", 1_000)?
            .map(|limit_ms| limit_ms.max(duration_ms.unwrap_or(0))),
    };
    // The extra millisecond keeps a job that runs for exactly its limit from timing out.
    let time_limit_ms =
        time_limit_ms.map(|limit_ms| limit_ms + 1).filter(|limit_ms| *limit_ms <= DURATION_MS_MAX);
    let submit_at_ms = row.required_scaled_number("submit_s", 1_000)?;
    let user = row.text("user").into();
    Ok(TraceJob { submit_at_ms, duration_ms, time_limit_ms, user, group, gpu_parts, cpu_milli })
}
