//! Fault traces in the format of InfiniteHBD-Trace: a JSON array of the starts and ends of faults.

use super::MS_PER_DAY;
use super::faults::{Fault, FaultKind, FaultSchedule, Symptom, Target};
use crate::rng::Rng;
use serde::Deserialize;
use std::collections::{BTreeMap, VecDeque};
use std::io::Read as _;
use std::path::Path;
use yard_common::id::NodeId;

/// The size limit of a trace file.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// The upper limit on an event's time, in days since the start of the trace.
const EVENT_DAY_MAX: f64 = 3_650.0;
/// The shortest outage: the time of a reboot. Shorter outages are extended to it, since traces also
/// have faults with a duration of zero.
const REPAIR_MS_MIN: u64 = 60_000;

/// The outages of a real cluster.
#[derive(Debug)]
pub(super) struct FaultTrace {
    outages: Vec<Outage>,
    /// The number of nodes that have an outage.
    node_count: u32,
    /// The time of the last event.
    duration_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct Outage {
    /// Nodes are numbered in the order of their first outage.
    node_index: usize,
    symptom: Symptom,
    starts_at_ms: u64,
    /// `None` if the outage lasts beyond the trace.
    ends_at_ms: Option<u64>,
}

#[derive(Debug, Deserialize)]
struct TraceEvent {
    node_id: String,
    /// In days since the start of the trace.
    event_time: f64,
    event_type: EventType,
    fault_type: FaultType,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum EventType {
    FaultStart,
    FaultEnd,
}

#[derive(Debug, Deserialize)]
struct FaultType {
    #[serde(rename = "Class")]
    class: String,
}

impl FaultTrace {
    /// Reads a trace. An error names the file.
    pub(super) fn read(path: &Path) -> Result<FaultTrace, String> {
        let text = read_text(path).map_err(|error| error.to_string());
        text.and_then(|text| FaultTrace::parse(&text))
            .map_err(|error| format!("cannot read {}: {error}", path.display()))
    }

    pub(super) fn parse(text: &str) -> Result<FaultTrace, String> {
        let mut events: Vec<TraceEvent> =
            serde_json::from_str(text).map_err(|error| error.to_string())?;
        events.sort_by(|left, right| left.event_time.total_cmp(&right.event_time));
        let mut node_indexes = BTreeMap::new();
        // The indexes into `outages` of those that have not ended, by node id and fault class.
        let mut open_outages: BTreeMap<_, VecDeque<usize>> = BTreeMap::new();
        let mut outages = Vec::new();
        let mut duration_ms = 0;
        for TraceEvent { node_id, event_time, event_type, fault_type } in &events {
            if !(0.0..=EVENT_DAY_MAX).contains(event_time) {
                return Err(format!(
                    "event_time is {event_time}; write a number of days from 0 to {EVENT_DAY_MAX}"
                ));
            }
            let at_ms = (event_time * MS_PER_DAY as f64).round() as u64;
            duration_ms = at_ms;
            let open_indexes = open_outages.entry((node_id, &fault_type.class)).or_default();
            match event_type {
                EventType::FaultStart => {
                    let next_index = node_indexes.len();
                    let node_index = *node_indexes.entry(node_id).or_insert(next_index);
                    let is_gpu_fault = fault_type.class == "GPU";
                    let symptom = if is_gpu_fault { Symptom::GpuError } else { Symptom::NodeLost };
                    open_indexes.push_back(outages.len());
                    outages.push(Outage {
                        node_index,
                        symptom,
                        starts_at_ms: at_ms,
                        ends_at_ms: None,
                    });
                }
                EventType::FaultEnd => {
                    let index = open_indexes.pop_front().ok_or_else(|| {
                        format!(
                            "the fault_end of node {node_id:?} at {event_time} has no fault_start \
                             of the same Class; add one, or remove the event"
                        )
                    })?;
                    outages[index].ends_at_ms = Some(at_ms);
                }
            }
        }
        if duration_ms == 0 {
            return Err("the trace has no event after time 0; add at least one".into());
        }
        Ok(FaultTrace { outages, node_count: node_indexes.len() as u32, duration_ms })
    }

    pub(super) fn node_count(&self) -> u32 {
        self.node_count
    }

    /// The mean time between two outages in the whole cluster.
    pub(super) fn mean_gap_ms(&self) -> f64 {
        self.duration_ms as f64 / self.outages.len() as f64
    }

    /// The faults of one run. The trace's nodes get random places among the `cluster_node_count`
    /// nodes, since the scheduler breaks ties by node id. Hangs are added at random times and on
    /// random nodes, until they are `hang_percent` of all faults.
    pub(super) fn schedule(
        &self,
        cluster_node_count: u32,
        hang_percent: u32,
        seed: u64,
    ) -> FaultSchedule {
        let rng_stream = 1;
        let mut rng = Rng::new(seed, rng_stream);
        let mut nodes: Vec<NodeId> = (0..cluster_node_count).map(NodeId).collect();
        rng.shuffle(&mut nodes);
        let to_fault = |outage: &Outage| {
            let repair_ms = outage.ends_at_ms.unwrap_or(self.duration_ms) - outage.starts_at_ms;
            let repair_ms = repair_ms.max(REPAIR_MS_MIN);
            Fault {
                at_ms: outage.starts_at_ms,
                target: Target::Node(nodes[outage.node_index]),
                kind: FaultKind::Outage { symptom: outage.symptom, repair_ms },
            }
        };
        let mut faults: Vec<Fault> = self.outages.iter().map(to_fault).collect();
        let hang_count = (faults.len() as u32 * hang_percent).div_ceil(100 - hang_percent);
        for _ in 0..hang_count {
            let at_ms = rng.below(self.duration_ms);
            let target = Target::Node(rng.pick(&nodes));
            faults.push(Fault { at_ms, target, kind: FaultKind::Hang });
        }
        FaultSchedule { faults, duration_ms: self.duration_ms }
    }
}

fn read_text(path: &Path) -> std::io::Result<String> {
    let text = std::io::read_to_string(std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1))?;
    if text.len() as u64 > FILE_BYTES_MAX {
        let message = format!("the file is larger than {} MiB; shorten it", FILE_BYTES_MAX >> 20);
        return Err(std::io::Error::other(message));
    }
    Ok(text)
}
