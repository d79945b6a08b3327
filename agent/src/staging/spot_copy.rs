//! The stage that delays the end of an attempt on a spot VM until its large outputs have a durable
//! copy. The VM could otherwise be reclaimed with the only copy of a model, after its job
//! succeeded.
//!
//! A copy that fails or takes too long causes only a warning. The agent keeps trying afterwards.

use super::{Stage, StageFuture, StagedAssignment};
use crate::checkpoints::report_event;
use crate::session::output::{copy_large_outputs_on_spot_vm, is_spot_vm};
use crate::uncopied_outputs::AttemptKey;
use yard_agent_base::output_record::OutputRecord;
use yard_agent_data::outputs::cluster_stored_outputs;
use yard_common::node_event::EventKind;
use yard_core::launch::LaunchSpec;

pub(super) struct SpotCopyStage;

impl Stage for SpotCopyStage {
    fn name(&self) -> &'static str {
        "copies of large outputs"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        cluster_stored_outputs(launch).next().is_some()
    }

    fn save<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, Vec<String>> {
        Box::pin(async move {
            let session = &staged.context.session;
            if is_spot_vm(session)
                && !is_stopping(staged).await
                && let Some(attempt) = AttemptKey::for_assignment(staged)
                && let Err(cause) = copy_large_outputs_on_spot_vm(session, attempt).await
            {
                warn(staged, &cause);
            }
            Vec::new()
        })
    }

    fn on_save_timeout(&self, staged: &StagedAssignment) {
        if is_spot_vm(&staged.context.session) {
            warn(staged, "the upload has not finished yet");
        }
    }
}

/// An attempt that is being stopped has not succeeded, and its node may be needed.
async fn is_stopping(staged: &StagedAssignment) -> bool {
    let statuses = staged.context.driver.statuses().await.map(|(_, statuses)| statuses);
    statuses.iter().flatten().any(|status| status.id == staged.shim_input.id && status.is_stopping)
}

fn warn(staged: &StagedAssignment, cause: &str) {
    let Some(attempt) = AttemptKey::for_assignment(staged) else { return };
    let log_dir = attempt.directory(&staged.context.paths);
    let names = OutputRecord::read(&log_dir).into_iter().flat_map(|record| record.outputs);
    let uncopied = names.filter(|output| output.coordinators_with_copy.is_empty());
    let names: Vec<String> = uncopied.map(|output| output.name).collect();
    if !names.is_empty() {
        let message = format!(
            "the output {} may have no copy outside this spot VM: {cause}. The upload is \
             retried; download the output soon",
            names.join(", ")
        );
        report_event(&staged.shim_input, &log_dir, &EventKind::General.warning(message));
    }
}
