//! A node gets an incident for a job's hang or error only on evidence about that node: an error of
//! its GPU that no program causes, or a culprit on it in several attempts of one task. Part of
//! property P9 (see the parent module).

use super::{ApplyStep, Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AttemptNumber, NodeId, TaskId};
use yard_core::command::{Command, Object};
use yard_core::event::Event;
use yard_core::incidents::IncidentKind;
use yard_core::watchdog::{Conclusion, ErrorKind};

/// Tracks the evidence against each node.
#[derive(Debug, Default)]
pub struct IncidentsJustified {
    /// The attempts of each task that had a culprit on each node.
    accusing_attempts: BTreeMap<(NodeId, TaskId), BTreeSet<AttemptNumber>>,
    /// The most incidents that the evidence justifies for each node.
    evidence_counts: BTreeMap<NodeId, usize>,
}

impl Invariant for IncidentsJustified {
    fn name(&self) -> &'static str {
        "incidents_justified"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::CommandApplied(step) = observation else { return Ok(()) };
        self.record_evidence(step);
        for event in &step.result.events {
            let Event::ObjectChanged(Object::Node(id)) = event else { continue };
            let Some(node) = step.state.nodes.get(*id) else { continue };
            let incidents = node.recent_incidents(step.state.now_ms());
            let count = incidents
                .filter(|incident| {
                    matches!(incident.kind, IncidentKind::Hang | IncidentKind::Error)
                })
                .count();
            if count > self.evidence_counts.get(id).copied().unwrap_or(0) {
                return Err(format!("node {id} has {count} incidents, but less evidence"));
            }
        }
        Ok(())
    }
}

impl IncidentsJustified {
    fn record_evidence(&mut self, step: &ApplyStep<'_>) {
        let Command::Watchdog(command) = step.command else { return };
        let (culprit, is_gpu_fault) = match &command.conclusion {
            Conclusion::Hung(hang) => (&hang.culprit, false),
            Conclusion::Diagnosed(diagnosis) => {
                let is_gpu_error = diagnosis.kind == ErrorKind::Gpu;
                (&diagnosis.culprit, is_gpu_error && diagnosis.ambiguous_marker.is_none())
            }
            Conclusion::Recovered | Conclusion::Restart | Conclusion::Paced(_) => return,
        };
        let Some(culprit) = culprit else { return };
        let task = TaskId { job: command.job, index: command.task };
        let attempts = self.accusing_attempts.entry((culprit.node, task)).or_default();
        attempts.insert(command.attempt);
        if is_gpu_fault || attempts.len() > 1 {
            *self.evidence_counts.entry(culprit.node).or_default() += 1;
        }
    }
}
