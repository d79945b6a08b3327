//! Serves the latest resource usage samples of assignments.

use super::attempt_ref::AttemptRef;
use super::{ReplySender, ServeError};
use crate::session::SessionState;
use std::sync::Arc;
use yard_common::limits::ASSIGNMENTS_PER_REQUEST_MAX;
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::{
    AssignmentRef, AssignmentSample, RankSample, SampleList, UsageSamplesRequest,
};

/// Sends the latest sample of each running assignment, and skips the others.
pub(super) async fn handle_request(
    session_state: &Arc<SessionState>,
    request: UsageSamplesRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let mut samples = Vec::new();
    for assignment_ref in request.assignments.into_iter().take(ASSIGNMENTS_PER_REQUEST_MAX) {
        let local_attempt = AttemptRef::new(session_state, Some(assignment_ref))?;
        let Some(usage_report) =
            session_state.usage_sampler.query_usage(local_attempt.assignment_id)
        else {
            continue;
        };
        let rates = usage_report.rates;
        let usage = &usage_report.usage;
        let should_include_ranks = request.include_ranks;
        samples.push(AssignmentSample {
            assignment: Some(AssignmentRef {
                task_index: usage_report.task,
                attempt: usage_report.attempt.0,
                ..assignment_ref
            }),
            age_ms: usage_report.age_ms,
            cpu_milli: rates.map(|rates| rates.cpu_milli),
            memory_bytes: usage.memory_bytes,
            memory_peak_bytes: usage.memory_peak_bytes,
            // An I/O rate is sent only if its byte counter is available.
            read_bytes_per_s: usage.read_bytes.and(rates).map(|rates| rates.read_bytes_per_s),
            write_bytes_per_s: usage.written_bytes.and(rates).map(|rates| rates.write_bytes_per_s),
            log_bytes_per_s: rates.map(|rates| rates.log_bytes_per_s),
            process_count: usage.process_count,
            idle_ms: usage_report.idle_ms,
            gpu_busy_percent: usage_report.gpu_usage.and_then(|gpu| gpu.busy_percent),
            gpu_memory_bytes: usage_report.gpu_usage.map(|gpu| gpu.used_bytes),
            gpu_count: usage_report.gpu_usage.map_or(0, |gpu| gpu.count),
            net_bytes_per_s: rates.and_then(|rates| rates.net_bytes_per_s),
            ranks: if should_include_ranks {
                rank_samples(&usage_report.idle_ms_by_rank)
            } else {
                Vec::new()
            },
        });
    }
    replies.send(Reply::Samples(SampleList { samples })).await?;
    Ok(())
}

fn rank_samples(idle_ms_by_rank: &[(u32, u64)]) -> Vec<RankSample> {
    idle_ms_by_rank.iter().map(|&(rank, idle_ms)| RankSample { rank, idle_ms }).collect()
}
