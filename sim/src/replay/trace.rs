//! Job traces in CSV.

use super::cluster::GPUS_PER_MACHINE;
use yard_core::limits::ORDER_MACHINES_MAX;

/// The columns that are read. Others are ignored. `nodes_or_tasks` is always taken as the number of
/// nodes.
const COLUMNS: [&str; 4] = ["submit_s", "duration_s", "nodes_or_tasks", "gpus_total"];

/// One job of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceJob {
    /// When the job is submitted, counted from the start of the trace.
    pub submit_at_ms: u64,
    /// How long the job runs.
    pub duration_ms: u64,
    /// The size of its gang.
    pub node_count: u32,
    /// The job's total number of GPUs divided by its number of nodes, rounded up.
    pub gpus_per_node: u16,
}

/// Reads a trace with a header line, and sorts its jobs by submission time.
///
/// # Errors
/// If a column is missing or a line is invalid. The message describes the first such problem.
pub fn read_trace(csv: &str) -> Result<Vec<TraceJob>, String> {
    let mut lines = csv.lines();
    let header: Vec<&str> = lines.next().unwrap_or_default().split(',').collect();
    let mut cell_indexes = [0; COLUMNS.len()];
    for (cell_index, name) in cell_indexes.iter_mut().zip(COLUMNS) {
        let header_index = header.iter().position(|column| *column == name);
        *cell_index =
            header_index.ok_or_else(|| format!("the header line has no column {name}"))?;
    }
    let read_numbered_row = |(line_number, line)| {
        read_row(line, cell_indexes).map_err(|error| format!("line {line_number}: {error}"))
    };
    // The header is line 1.
    let mut jobs = (2..).zip(lines).map(read_numbered_row).collect::<Result<Vec<_>, _>>()?;
    jobs.sort_by_key(|job| job.submit_at_ms);
    Ok(jobs)
}

/// Parses one line. `cell_indexes` has the position in the line of each of `COLUMNS`.
fn read_row(line: &str, cell_indexes: [usize; COLUMNS.len()]) -> Result<TraceJob, String> {
    let cells: Vec<&str> = line.split(',').collect();
    let parse_column = |column: usize| {
        let cell = cells.get(cell_indexes[column]).copied().unwrap_or_default();
        cell.parse::<u32>()
            .map_err(|_| format!("{} is {cell:?}, not a whole number", COLUMNS[column]))
    };
    // The numbers 0 to 3 are indexes into `COLUMNS`.
    let submit_s = parse_column(0)?;
    let duration_s = parse_column(1)?;
    let node_count = parse_column(2)?;
    let gpus_total = parse_column(3)?;
    if !(1..=ORDER_MACHINES_MAX).contains(&(node_count as usize)) {
        return Err(format!(
            "nodes_or_tasks is {node_count}, not between 1 and {ORDER_MACHINES_MAX}"
        ));
    }
    let gpus_per_node = u16::try_from(gpus_total.div_ceil(node_count))
        .ok()
        .filter(|gpus| *gpus <= GPUS_PER_MACHINE);
    Ok(TraceJob {
        submit_at_ms: u64::from(submit_s) * 1_000,
        duration_ms: u64::from(duration_s) * 1_000,
        node_count,
        gpus_per_node: gpus_per_node.ok_or_else(|| {
            format!("gpus_total is {gpus_total}, more than {GPUS_PER_MACHINE} per node")
        })?,
    })
}
