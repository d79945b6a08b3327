//! The prepare step that writes the configuration of the metric reader, and records the *baseline*
//! of the job's metric files: their sizes before the ranks write to them.

use super::{Step, StepProgram};
use crate::launch::Sandbox;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::subprogram::Subprogram;
use yard_common::cause::PrepareStep;

pub(super) struct RecordMetricBaseline;

impl Step for RecordMetricBaseline {
    fn name(&self) -> &'static str {
        "metrics"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        sandbox.write_metric_reader_config()
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        Ok(sandbox.metric_reader_process(&Subprogram::SaveMetricBaseline)?.map(|process| {
            StepProgram {
                process,
                name: "the scan of the metric files",
                timeout_ms: sandbox.launch.prepare_timeout_ms.unwrap_or(u64::MAX),
                timeout_message: "metrics: scanning the files took longer than prepare_timeout"
                    .into(),
                // The scan has no failure category of its own, and is reported like a failed mount.
                failure_kind: PrepareStep::Mount,
                prints_own_error: true,
            }
        }))
    }
}
