//! Warnings about jobs that would not resume.

pub(crate) mod cross_node_reads;
pub(crate) mod unpreserved;

use yard_common::node_event::{EventKind, NodeEvent};

/// The warning for an attempt that has not continued its training, with the setting that fixes it.
pub(crate) fn start_over_warning(has_resume_arguments: bool) -> NodeEvent {
    let fix = if has_resume_arguments {
        "Check that the resume arguments reach the script, and make it load the checkpoint"
    } else {
        "Set checkpoint.resume_args to the arguments that make the script resume, such as \
         [--resume, $YARD_RESUME_FROM]"
    };
    let text = format!("the job did not continue from its checkpoint, and started over. {fix}");
    EventKind::StartedOver.warning(text)
}
