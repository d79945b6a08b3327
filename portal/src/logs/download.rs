//! Downloads a log through the REST API.

use super::{gap_message, stream_request};
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::files::{attachment_response, send_bytes};
use axum::response::Response;
use schemars::JsonSchema;
use serde::Deserialize;
use yard_client::LogItem;
use yard_proto::v1;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct LogDownloadQuery {
    /// The index of a task; required for an array.
    task: Option<u32>,
    /// The attempt's number; by default, the latest attempt.
    attempt: u32, // 0 means the latest attempt.
    rank: u32,
    /// `stdout`, `stderr` or `prepare`; by default stdout and stderr.
    stream: String,
    /// Returns only this many of each stream's last lines; 0 returns all lines.
    tail: u32,
    /// Keeps streaming until the attempt has finished.
    follow: bool,
}

/// Downloads the log of one rank as it was written, with a message in place of any missing bytes.
pub(crate) async fn download(
    user: AuthenticatedUser,
    job_id: u64,
    query: LogDownloadQuery,
) -> Result<Response> {
    let LogDownloadQuery { task, attempt, rank, stream, tail, follow } = query;
    crate::queries::require_task_if_array(&user, job_id, task).await?;
    let mut logs = user.client.logs(v1::LogsRequest {
        task,
        attempt,
        ranks: vec![rank],
        tail_lines: tail,
        follow,
        ..stream_request(job_id, &stream)?
    });
    // Read the first item, which has only metadata, before responding: an error at this point can
    // still set the HTTP status.
    let attempt = match logs.next().await? {
        Some(LogItem::Head(head)) => head.attempt,
        _ => attempt,
    };
    let task = task.map(|task| format!("-task-{task}")).unwrap_or_default();
    let stream = if stream.is_empty() { stream } else { format!("-{stream}") };
    let name = format!("job-{job_id}{task}-attempt-{attempt}-rank-{rank}{stream}.log");
    Ok(attachment_response(&name, |sender| async move {
        while let Some(item) = logs.next().await.map_err(std::io::Error::other)? {
            match item {
                LogItem::Chunk(chunk) => send_bytes(&sender, chunk.data).await?,
                LogItem::Gap(gap) => {
                    send_bytes(&sender, format!("\n{}\n", gap_message(&gap))).await?
                }
                LogItem::Head(_) | LogItem::End(_) => {}
            }
        }
        Ok(())
    }))
}
