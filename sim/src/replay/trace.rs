//! Job traces in CSV.

use super::cluster::GPUS;
use yard_core::limits::ORDER_MACHINES_MAX;

/// The columns that are read. Others are ignored.
const COLUMNS: [&str; 4] = ["submit_s", "duration_s", "nodes_or_tasks", "gpus_total"];

/// One job of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceJob {
    /// When it is submitted, in milliseconds from the start of the trace.
    pub submit_ms: u64,
    /// How long it runs, in milliseconds.
    pub duration_ms: u64,
    /// Its nodes.
    pub nodes: u32,
    /// The GPUs of each.
    pub gpus: u16,
}

/// Reads a trace with a header line, and sorts its jobs by submission.
///
/// # Errors
/// The first column that is missing, or the first line that is invalid.
pub fn read_trace(csv: &str) -> Result<Vec<TraceJob>, String> {
    let mut lines = csv.lines();
    let header: Vec<&str> = lines.next().unwrap_or_default().split(',').collect();
    let mut positions = [0; COLUMNS.len()];
    for (position, name) in positions.iter_mut().zip(COLUMNS) {
        let found = header.iter().position(|column| *column == name);
        *position = found.ok_or_else(|| format!("the header line has no column {name}"))?;
    }
    let row =
        |(number, line)| read_row(line, positions).map_err(|why| format!("line {number}: {why}"));
    let mut jobs = (2..).zip(lines).map(row).collect::<Result<Vec<_>, _>>()?;
    jobs.sort_by_key(|job| job.submit_ms);
    Ok(jobs)
}

fn read_row(line: &str, positions: [usize; COLUMNS.len()]) -> Result<TraceJob, String> {
    let cells: Vec<&str> = line.split(',').collect();
    let number = |column: usize| {
        let cell = cells.get(positions[column]).copied().unwrap_or_default();
        cell.parse::<u32>()
            .map_err(|_| format!("{} is {cell:?}, not a whole number", COLUMNS[column]))
    };
    let submit_s = number(0)?;
    let duration_s = number(1)?;
    let nodes = number(2)?;
    let gpus = number(3)?;
    if !(1..=ORDER_MACHINES_MAX).contains(&(nodes as usize)) {
        return Err(format!("nodes_or_tasks is {nodes}, not between 1 and {ORDER_MACHINES_MAX}"));
    }
    let per_node = u16::try_from(gpus.div_ceil(nodes)).ok().filter(|gpus| *gpus <= GPUS);
    Ok(TraceJob {
        submit_ms: u64::from(submit_s) * 1_000,
        duration_ms: u64::from(duration_s) * 1_000,
        nodes,
        gpus: per_node.ok_or_else(|| format!("gpus_total is {gpus}, more than {GPUS} per node"))?,
    })
}
