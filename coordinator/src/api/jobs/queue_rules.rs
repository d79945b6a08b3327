//! Reports the settings of a job that its queue's rules override.

use yard_common::format_duration;
use yard_common::id::{QueueId, WorkspaceId};
use yard_common::spec::Draft;
use yard_core::command::{JobSubmission, QueueConfig};
use yard_core::job::CompiledJob;
use yard_core::sharing::ForcedPreemption;
use yard_core::state::State;
use yard_proto::v1::Warning;

/// A warning for each setting that the queue of a new job overrides: a timeout that the queue
/// shortens, or `preemptible: false`.
pub(super) fn submission_warnings(
    state: &State,
    submission: &JobSubmission,
    draft: &Draft,
) -> Vec<Warning> {
    let JobSubmission { workspace, queue, compiled, .. } = submission;
    let queue_record = &state.queues[*queue];
    let mut warnings =
        shortened_timeout_warnings(&queue_record.name, &queue_record.settings, compiled, draft);
    if let Some(message) = describe_forced_preemption(state, *queue, *workspace, compiled) {
        let fix = "save checkpoints, so that a preemption loses little work".into();
        warnings.push(Warning { field: "preemptible".into(), message, fix });
    }
    warnings
}

/// Explains why a job can be preempted although it sets `preemptible: false`. `None` if the job
/// does not set that, or if its queue honors the setting.
pub(super) fn describe_forced_preemption(
    state: &State,
    queue: QueueId,
    workspace: WorkspaceId,
    compiled: &CompiledJob,
) -> Option<String> {
    if compiled.preemptible != Some(false) {
        return None;
    }
    let queue = &state.queues[queue];
    let can_be_reclaimed = || {
        state.queues.iter().any(|(_, other)| other.settings.policy().may_preempt)
            && state.sharing.workspaces_with_guarantee().any(|other| other != workspace)
    };
    let consequence = match queue.settings.rules().forced_preemption {
        ForcedPreemption::Always => "makes all of its jobs preemptible",
        // In this text, "it" is the job, which the start of the warning names.
        ForcedPreemption::BeyondGuarantee if can_be_reclaimed() => {
            "lets other workspaces reclaim their guarantees from it, unless it is within its own \
             workspace's guarantee"
        }
        ForcedPreemption::BeyondGuarantee | ForcedPreemption::Never => return None,
    };
    Some(format!("the job sets preemptible: false, but queue {} {consequence}", queue.name))
}

/// A warning for each timeout that the job file sets, and that the queue shortens.
fn shortened_timeout_warnings(
    queue_name: &str,
    queue: &QueueConfig,
    requested: &CompiledJob,
    draft: &Draft,
) -> Vec<Warning> {
    if !requested.exceeds_limits_of(queue) {
        return Vec::new();
    }
    let mut shortened = requested.clone();
    shortened.shorten_to_limits_of(queue);
    // `stop: 30s` is short for `stop: {grace: 30s}`.
    let is_set = |field: &str| {
        draft.text(field).is_some() || field == "stop.grace" && draft.text("stop").is_some()
    };
    let mut warnings = Vec::new();
    for ((field, requested_ms), (_, shortened_ms)) in
        timeouts_ms(requested).into_iter().zip(timeouts_ms(&shortened))
    {
        if shortened_ms < requested_ms && is_set(field) {
            let message = format!(
                "queue {queue_name} shortens it from {} to {}",
                format_duration(requested_ms),
                format_duration(shortened_ms)
            );
            let fix = format!(
                "lower it or use another queue; `yard queue show {queue_name}` shows the limits"
            );
            warnings.push(Warning { field: field.into(), message, fix });
        }
    }
    warnings
}

/// The timeouts that a queue can shorten, each with its field in a job file.
fn timeouts_ms(job: &CompiledJob) -> [(&'static str, u64); 4] {
    [
        ("prepare_timeout", job.prepare_timeout_ms),
        ("checkpoint.notice", job.checkpoint.map_or(0, |policy| policy.wait_ms)),
        ("checkpoint.max_grace", job.checkpoint.map_or(0, |policy| policy.total_wait_ms_max)),
        ("stop.grace", job.grace_ms),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::spec::JobSpec;
    use yard_core::compile::{CompileContext, compile};
    use yard_core::sharing::QueueRules;

    fn warnings_for(fields: &str) -> Vec<String> {
        let rules = QueueRules {
            stop_ms_max: Some(20_000),
            prepare_ms_max: Some(60_000),
            ..QueueRules::NONE
        };
        let queue = QueueConfig { rules: Some(rules.into()), ..QueueConfig::default() };
        let yaml = format!("{{command: x, {fields}}}");
        let compiled = compile(&JobSpec::from_yaml(&yaml).unwrap(), &CompileContext::EMPTY);
        let draft = Draft::read(yaml.as_bytes(), None);
        let warnings = shortened_timeout_warnings("q", &queue, &compiled, &draft);
        warnings.iter().map(|warning| format!("{}: {}", warning.field, warning.message)).collect()
    }

    #[test]
    fn only_timeouts_that_the_job_file_sets_get_a_warning() {
        assert!(warnings_for("nodes: 1").is_empty());
        assert!(warnings_for("stop: {grace: 20s}").is_empty());
        for (fields, expected) in [
            ("stop: 30d", "stop.grace: queue q shortens it from 30d to 20s"),
            ("prepare_timeout: 2h", "prepare_timeout: queue q shortens it from 2h to 1m"),
            (
                "checkpoint: {dir: /c, max_grace: 1h}",
                "checkpoint.max_grace: queue q shortens it from 1h to 15s",
            ),
        ] {
            assert_eq!(warnings_for(fields), [expected]);
        }
    }
}
