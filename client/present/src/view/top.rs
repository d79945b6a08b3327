//! The table of `yard top`: the resource usage of running jobs, with a row for each task or for
//! each node of a task.
//!
//! In the released API, JSON and column names, "granted" means allocated, and "silent" means
//! inactive.

use crate::json::{self, to_value};
use crate::output::{Listing, Row, Tone, column};
use crate::text::{self, NONE};
use yard_proto::v1::Sample;

/// A task that has been inactive for this long is highlighted. The value equals the default of the
/// job field `stall.warn`.
const STALL_WARNING_MS: u64 = 10 * 60 * 1_000;
/// The percentage of its allocated memory at which a task's memory use is highlighted.
const MEMORY_WARNING_PERCENT: u64 = 90;
/// The index of the `MEMORY` column in [`listing`].
const MEMORY_COLUMN: usize = 6;
/// The index of the `SILENT` column in [`listing`], which shows how long a task has been inactive.
const SILENT_COLUMN: usize = 15;

/// The usage in one row: the sum of a task's per-node samples, or a single sample.
#[derive(Clone, Debug, Default, PartialEq)]
struct UsageTotal {
    /// The first sample, which identifies the job and the task.
    first_sample: Sample,
    nodes: Vec<String>,
    rank_count: u32,
    cpu_milli: Option<u64>,
    allocated_cpu_milli: u64,
    memory_bytes: Option<u64>,
    memory_peak_bytes: Option<u64>,
    allocated_memory_bytes: u64,
    read_bytes_per_s: Option<u64>,
    write_bytes_per_s: Option<u64>,
    log_bytes_per_s: Option<u64>,
    net_bytes_per_s: Option<u64>,
    gpu_count: u32,
    /// The sum of the utilization percentages of all GPUs.
    gpu_busy_percent_sum: Option<u64>,
    gpu_memory_bytes: Option<u64>,
    process_count: u32,
    /// The shortest time for which any of the nodes has been inactive.
    inactive_ms: u64,
}

/// A row for each running task or, if `by_node` is set, for each node of each task. A task's
/// samples must be adjacent in `samples`.
pub fn listing(samples: &[Sample], by_node: bool) -> Listing {
    let mut totals: Vec<UsageTotal> = Vec::new();
    for sample in samples {
        let is_same_row = |total: &&mut UsageTotal| {
            let key = |sample: &Sample| (sample.job_id, sample.task_index, sample.attempt);
            !by_node && key(&total.first_sample) == key(sample)
        };
        match totals.last_mut().filter(is_same_row) {
            Some(total) => total.add(sample),
            None => {
                let mut total = UsageTotal {
                    first_sample: sample.clone(),
                    inactive_ms: u64::MAX,
                    ..UsageTotal::default()
                };
                total.add(sample);
                totals.push(total);
            }
        }
    }
    let columns = vec![
        column("ID").right(),
        column("NAME"),
        column("OWNER"),
        column(if by_node { "NODE" } else { "NODES" }),
        column("RANKS").right(),
        column("CPU").right(),
        column("MEMORY").right(),
        column("PEAK").right(),
        column("GPU").right(),
        column("GPUMEM").right(),
        column("READ/s").right(),
        column("WRITE/s").right(),
        column("NET/s").right(),
        column("OUTPUT/s").right(),
        column("PROCS").right(),
        column("SILENT").right(),
    ];
    let rows = totals.iter().map(|total| total.row(by_node)).collect();
    Listing { kind: "Sample", columns, rows }
}

/// Adds an optional measurement to an optional total.
fn accumulate(total: &mut Option<u64>, value: Option<u64>) {
    if let Some(value) = value {
        *total = Some(total.unwrap_or(0).saturating_add(value));
    }
}

impl UsageTotal {
    fn add(&mut self, sample: &Sample) {
        self.nodes.push(sample.node.clone());
        self.rank_count = self.rank_count.saturating_add(sample.ranks);
        self.process_count = self.process_count.saturating_add(sample.processes);
        self.allocated_cpu_milli =
            self.allocated_cpu_milli.saturating_add(sample.granted_cpu_milli);
        self.allocated_memory_bytes =
            self.allocated_memory_bytes.saturating_add(sample.granted_memory_bytes);
        accumulate(&mut self.cpu_milli, sample.cpu_milli);
        accumulate(&mut self.memory_bytes, sample.memory_bytes);
        accumulate(&mut self.memory_peak_bytes, sample.memory_peak_bytes);
        accumulate(&mut self.read_bytes_per_s, sample.read_bytes_per_s);
        accumulate(&mut self.write_bytes_per_s, sample.write_bytes_per_s);
        accumulate(&mut self.log_bytes_per_s, sample.log_bytes_per_s);
        accumulate(&mut self.net_bytes_per_s, sample.net_bytes_per_s);
        accumulate(&mut self.gpu_memory_bytes, sample.gpu_memory_bytes);
        let gpu_count = u64::from(sample.gpus);
        let busy_percent = sample.gpu_busy_percent;
        accumulate(
            &mut self.gpu_busy_percent_sum,
            busy_percent.map(|percent| u64::from(percent) * gpu_count),
        );
        self.gpu_count = self.gpu_count.saturating_add(sample.gpus);
        self.inactive_ms = self.inactive_ms.min(sample.silent_ms);
    }

    /// The average utilization of the GPUs.
    fn mean_gpu_busy_percent(&self) -> Option<u64> {
        self.gpu_busy_percent_sum.map(|sum| sum / u64::from(self.gpu_count.max(1)))
    }

    fn row(&self, by_node: bool) -> Row {
        let sample = &self.first_sample;
        let used_of_allocated = |used: Option<String>, allocated: String| match used {
            Some(used) => format!("{used}/{allocated}"),
            None => format!("{NONE}/{allocated}"),
        };
        let optional_bytes = |bytes: Option<u64>| bytes.map_or(NONE.into(), text::bytes);
        let task_id = match sample.task_index {
            0 => sample.job_id.to_string(),
            task => format!("{}[{task}]", sample.job_id),
        };
        let nodes = match self.nodes.as_slice() {
            [node] => node.clone(),
            _ if by_node => self.nodes.join(","),
            nodes => nodes.len().to_string(),
        };
        let cells = vec![
            task_id.clone(),
            sample.job_name.clone(),
            sample.owner.clone(),
            nodes,
            self.rank_count.to_string(),
            used_of_allocated(
                // The CPU use is rounded down to hundredths.
                self.cpu_milli.map(|milli| text::cpus(milli / 10 * 10)),
                text::cpus(self.allocated_cpu_milli),
            ),
            used_of_allocated(
                self.memory_bytes.map(text::bytes),
                text::bytes(self.allocated_memory_bytes),
            ),
            optional_bytes(self.memory_peak_bytes),
            self.mean_gpu_busy_percent().map_or(NONE.into(), |percent| format!("{percent}%")),
            optional_bytes(self.gpu_memory_bytes),
            optional_bytes(self.read_bytes_per_s),
            optional_bytes(self.write_bytes_per_s),
            optional_bytes(self.net_bytes_per_s),
            optional_bytes(self.log_bytes_per_s),
            self.process_count.to_string(),
            if self.inactive_ms == 0 {
                NONE.into()
            } else {
                text::precise_duration(self.inactive_ms)
            },
        ];
        let mut tones = Vec::new();
        let is_near_memory_limit = self.memory_bytes.is_some_and(|bytes| {
            bytes.saturating_mul(100)
                >= self.allocated_memory_bytes.saturating_mul(MEMORY_WARNING_PERCENT)
        });
        if is_near_memory_limit && self.allocated_memory_bytes > 0 {
            tones.push((MEMORY_COLUMN, Tone::Bad));
        }
        if self.inactive_ms >= STALL_WARNING_MS {
            tones.push((SILENT_COLUMN, Tone::Bad));
        }
        Row { cells, value: to_value(self.to_json()), name: task_id, tones }
    }

    fn to_json(&self) -> json::Sample {
        let sample = &self.first_sample;
        json::Sample {
            job: sample.job_id,
            task: sample.task_index,
            attempt: sample.attempt,
            name: sample.job_name.clone(),
            owner: sample.owner.clone(),
            nodes: self.nodes.clone(),
            gpu_busy_percent: self.mean_gpu_busy_percent(),
            ranks: self.rank_count,
            cpu_milli: self.cpu_milli,
            granted_cpu_milli: self.allocated_cpu_milli,
            memory_bytes: self.memory_bytes,
            memory_peak_bytes: self.memory_peak_bytes,
            granted_memory_bytes: self.allocated_memory_bytes,
            read_bytes_per_s: self.read_bytes_per_s,
            write_bytes_per_s: self.write_bytes_per_s,
            net_bytes_per_s: self.net_bytes_per_s,
            gpus: self.gpu_count,
            gpu_memory_bytes: self.gpu_memory_bytes,
            log_bytes_per_s: self.log_bytes_per_s,
            processes: self.process_count,
            silent_ms: self.inactive_ms,
            age_ms: sample.age_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;
    use serde_json::json;

    const BY_TASK: bool = false;
    const BY_NODE: bool = true;

    fn sample(node: &str, task_index: u32, silent_ms: u64) -> Sample {
        Sample {
            job_id: 812,
            job_name: "llama".into(),
            owner: "ann".into(),
            task_index,
            attempt: 1,
            node: node.into(),
            ranks: 8,
            cpu_milli: Some(7_500),
            granted_cpu_milli: 16_000,
            memory_bytes: Some(3 << 30),
            granted_memory_bytes: 8 << 30,
            log_bytes_per_s: Some(2_048),
            processes: 20,
            silent_ms,
            ..Sample::default()
        }
    }

    #[test]
    fn nodes_of_a_task_share_a_row_unless_listed_by_node() {
        let samples = [sample("n1", 0, 0), sample("n2", 0, 900_000), sample("n1", 1, 700_000)];
        let table = listing(&samples, BY_TASK).render(Format::Csv);
        let lines: Vec<&str> = table.lines().collect();
        assert_eq!(lines.len(), 3, "{table}");
        assert!(lines[1].starts_with("812,llama,ann,2,16,15/32,6GiB/16GiB,"), "{table}");
        assert!(lines[1].ends_with(",40,-"), "one of the task's nodes is active: {table}");
        assert!(lines[2].starts_with("812[1],llama,ann,n1,8,"), "{table}");
        assert!(lines[2].ends_with("11m40s"), "{table}");
        assert_eq!(listing(&samples, BY_NODE).rows.len(), 3);
        let json = listing(&samples, BY_TASK).render(Format::Json);
        let json: serde_json::Value =
            serde_json::from_str(&json).expect("the listing is valid JSON");
        assert_eq!(json["items"][0]["nodes"], json!(["n1", "n2"]));
        assert_eq!(json["items"][0]["memory_peak_bytes"], json!(null));
        assert_eq!(json["items"][0]["gpu_busy_percent"], json!(null));
    }

    #[test]
    fn gpu_utilization_is_averaged_over_the_gpus_of_all_nodes() {
        let gpu_sample = |node: &str, gpus, percent| Sample {
            gpus,
            gpu_busy_percent: Some(percent),
            gpu_memory_bytes: Some(1 << 30),
            net_bytes_per_s: Some(2_048),
            ..sample(node, 0, 0)
        };
        let samples = [gpu_sample("n1", 3, 100), gpu_sample("n2", 1, 20)];
        let table = listing(&samples, BY_TASK).render(Format::Csv);
        assert!(table.contains(",80%,2GiB,-,-,4KiB,4KiB,40,-"), "{table}");
    }
}
