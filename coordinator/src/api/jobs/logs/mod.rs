//! Reads the logs of an attempt's ranks from their nodes, and merges them into one stream.

mod merge;
mod node_logs;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::task_position;
use crate::api::shared::attempt_location::{AttemptLocation, selected_streams};
use crate::api::shared::refusal::Refusal;
use crate::assignment_location::AssignmentLocation;
use crate::limits::LOG_RANKS_MAX;
use crate::sessions::ResponseStream;
use futures_util::StreamExt;
use futures_util::stream;
use merge::merge_by_time;
use node_logs::{NodeLogs, wait_for_any_node};
use std::collections::{BTreeMap, BTreeSet};
use tokio_util::sync::CancellationToken;
use yard_common::id::AttemptNumber;
use yard_proto::internal::{LogSource, ReadLogsRequest};
use yard_proto::v1::{self, LogsResponse, logs_response};

impl Api {
    /// Streams the logs of an attempt. With `follow`, continues until the attempt has finished.
    pub(crate) async fn read_logs(
        &self,
        caller: &ApiCaller,
        request: v1::LogsRequest,
    ) -> Result<ResponseStream<LogsResponse>, Refusal> {
        let view = self.view(caller, /* page */ None).await?;
        self.check_not_archived(&view, request.job_id).await?;
        let (id, job) = view.job(request.job_id)?;
        if !view.may_read_logs(job) {
            let message = "only the owner of a Slurm job, or an operator, may read its logs";
            let code = yard_common::ErrorCode::NotAllowed;
            return Err(Refusal::new(tonic::Code::PermissionDenied, code, message));
        }
        // Convert the array index that the user gave to the task's position in the job.
        // `task_index` is the older form of `task`, and applies only if `task` is absent.
        let task = task_position(job, request.task, request.task_index)?;
        let location = self.locate_attempt(&view, id, job, task, AttemptNumber(request.attempt))?;
        let requests = node_requests(&location, &request)?;
        let header = v1::LogHead { attempt: location.attempt.0, ranks: location.rank_count() };
        let reads_single_node = requests.len() == 1;
        let user = caller.user().ok();
        let new_reader = |(assignment, node_request): (&AssignmentLocation, ReadLogsRequest)| {
            NodeLogs::new(
                self,
                user,
                (assignment.node, assignment.first_rank),
                node_request,
                reads_single_node,
            )
        };
        let mut readers: Vec<NodeLogs> = requests.into_iter().map(new_reader).collect();
        for reader in &mut readers {
            reader.switch_to_copies_if_node_gone().await;
        }
        if !readers.iter().any(NodeLogs::can_serve_without_node) {
            wait_for_any_node(&mut readers).await?;
        }
        let header = LogsResponse { what: Some(logs_response::What::Head(header)) };
        let merged_logs =
            merge_by_time(readers.into_iter().map(NodeLogs::into_stream).collect(), request.follow);
        let body = fail_at_shutdown(merged_logs, self.stop.clone());
        let logs = Box::pin(stream::iter([Ok(header)]).chain(body));
        Ok(self.while_authorized(caller, Some(id), logs))
    }
}

/// When this coordinator stops, ends `logs` with an error that makes clients retry. Without the
/// error, clients would assume that the logs are complete.
fn fail_at_shutdown(
    logs: ResponseStream<LogsResponse>,
    stop: CancellationToken,
) -> ResponseStream<LogsResponse> {
    let until_shutdown = logs.take_until(stop.clone().cancelled_owned());
    let error_if_stopping = stream::once(async move {
        stop.is_cancelled()
            .then(|| Err(Refusal::unavailable("this coordinator is stopping").into()))
    });
    Box::pin(until_shutdown.chain(error_if_stopping.filter_map(std::future::ready)))
}

/// Builds the agent request for each assignment that has a selected rank.
fn node_requests<'a>(
    location: &'a AttemptLocation,
    request: &v1::LogsRequest,
) -> Result<Vec<(&'a AssignmentLocation, ReadLogsRequest)>, Refusal> {
    let selected_ranks: BTreeSet<u32> = request.ranks.iter().copied().collect();
    if let Some(rank) = selected_ranks.iter().find(|rank| **rank >= location.rank_count()) {
        return Err(Refusal::not_found("rank", rank));
    }
    let wants_prepare_logs = request.prepare;
    let log_count = if wants_prepare_logs {
        location.assignments.len()
    } else if selected_ranks.is_empty() {
        location.rank_count() as usize
    } else {
        selected_ranks.len()
    };
    if log_count > LOG_RANKS_MAX {
        let problem = format!(
            "cannot read the logs of {log_count} ranks in one request; name at most \
             {LOG_RANKS_MAX} of them"
        );
        return Err(Refusal::invalid("ranks", &problem));
    }
    let resume_offsets: BTreeMap<(u32, i32), u64> = request
        .positions
        .iter()
        .map(|position| ((position.rank, position.stream), position.offset))
        .collect();
    let mut requests: Vec<(&AssignmentLocation, ReadLogsRequest)> = Vec::new();
    for assignment in &location.assignments {
        let mut sources = Vec::new();
        let assignment_ranks =
            assignment.first_rank..assignment.first_rank.saturating_add(assignment.rank_count);
        let has_selected_rank = selected_ranks.is_empty()
            || assignment_ranks.clone().any(|rank| selected_ranks.contains(&rank));
        if !has_selected_rank {
            continue;
        }
        // An assignment has one *prepare log*, the output of its prepare steps. A request addresses
        // that log as the assignment's first rank.
        let local_ranks = if wants_prepare_logs { 0..1 } else { 0..assignment.rank_count };
        for local_rank in local_ranks {
            let rank = assignment.first_rank + local_rank;
            let is_rank_selected = selected_ranks.is_empty() || selected_ranks.contains(&rank);
            if !wants_prepare_logs && !is_rank_selected {
                continue;
            }
            for stream in selected_streams(request.stream()) {
                let resume_offset = resume_offsets.get(&(rank, *stream as i32)).copied();
                sources.push(LogSource {
                    local_rank,
                    stream: *stream as i32,
                    offset: resume_offset.unwrap_or(request.offset),
                    is_resumed: resume_offset.is_some_and(|offset| offset > 0),
                });
            }
        }
        if !sources.is_empty() {
            let node_request = ReadLogsRequest {
                assignment: Some(assignment.assignment),
                sources,
                tail_lines: request.tail_lines,
                follow: request.follow,
                since_wall_ms: request.since_wall_ms,
                include_times: request.times,
                read_prepare_log: wants_prepare_logs,
            };
            requests.push((assignment, node_request));
        }
    }
    // To merge the logs of several nodes, ask each for the write times of its chunks.
    let needs_merge = requests.len() > 1;
    requests.iter_mut().for_each(|(_, node_request)| node_request.include_times |= needs_merge);
    Ok(requests)
}
