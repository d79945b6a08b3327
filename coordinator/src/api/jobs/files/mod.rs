//! Lists and reads the files of attempts and volumes: from a node's agent, or else from the
//! coordinators' copies. A *location* ([`v1::FilePlace`]) is a path in an attempt or on a volume.

mod batches;
pub(crate) mod checkpoint;
mod chunks;
mod earlier_outputs;
mod one_by_one;
mod output_list;
mod targets;
mod uploads;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::attempt_location::{agent_error, unexpected_reply};
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::stored_files::StoredPath;
use crate::lost_nodes::is_lost_or_removed;
use crate::sessions::{AgentResponseStream, ResponseStream};
use futures_util::{StreamExt, stream};
use std::time::Duration;
use targets::FileTarget;
use tokio::time::timeout;
use tonic::{Code, Status};
use yard_common::id::JobId;
use yard_common::limits::PAGE_ROWS_MAX;
use yard_proto::convert::page;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{
    FileContentsRequest, FileList, ListDirectoryRequest, coordinator_data_message,
};
use yard_proto::v1;

/// How long an agent may take to send the next message of a response.
pub(crate) const AGENT_MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Like [`AGENT_MESSAGE_TIMEOUT`], but for file requests, for which the agent may have to mount a
/// volume first.
const FILE_MESSAGE_TIMEOUT: Duration = Duration::from_secs(90);

/// Where the coordinators would store their copy of an attempt's files. The copy need not exist.
struct StoredCopy {
    path: StoredPath,
    /// Whether the attempt's node is lost or removed, so that only the copy can be read.
    is_node_gone: bool,
}

impl Api {
    /// Lists a directory.
    pub(crate) async fn list_job_files(
        &self,
        caller: &ApiCaller,
        request: v1::ListFilesRequest,
    ) -> Result<v1::ListFilesResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        self.list_directory_at(&view, request.place.unwrap_or_default(), request.page).await
    }

    /// Reads a file.
    pub(crate) async fn read_job_file(
        &self,
        caller: &ApiCaller,
        request: v1::ReadFileRequest,
    ) -> Result<ResponseStream<v1::ReadFileResponse>, Refusal> {
        let view = self.view(caller, None).await?;
        let location = request.place.clone().unwrap_or_default();
        let job = job_of(&location);
        let chunks = self.read_file_at(&view, request).await?;
        let required_access = view.role_for_files(&location)?;
        // The stream ends if the caller loses that access.
        Ok(self.while_role_held(caller, job, required_access, chunks))
    }

    /// Lists a directory on behalf of the view's user.
    pub(crate) async fn list_directory_at(
        &self,
        view: &View,
        location: v1::FilePlace,
        page: Option<v1::Page>,
    ) -> Result<v1::ListFilesResponse, Refusal> {
        if let Some(checkpoint) = self.checkpoint_files_at(view, &location).await? {
            return checkpoint.list(view, page.as_ref());
        }
        let after_name = page::after_key(page.as_ref());
        let rows_max = page::rows_max(page.as_ref());
        let to_page = |entries| page_of(entries, after_name, rows_max);
        let file_list = if let Some(path) = StoredPath::without_node(view, &location)? {
            to_page(self.list_stored_directory(&path).await?)
        } else {
            let target = self.resolve_file_target(view, &location).await?;
            let (assignment, volume) = target.request_fields();
            let request = ListDirectoryRequest {
                assignment,
                volume,
                root: location.root,
                path: location.path.clone(),
                after_name: after_name.to_string(),
                entries_max: u32::try_from(rows_max).unwrap_or(u32::MAX),
            };
            match self.stored_copy_for(view, &target, &location) {
                Some(StoredCopy { path, is_node_gone: true }) => {
                    to_page(self.list_stored_directory(&path).await?)
                }
                copy => match (self.list_on_node(view, &target, request).await, copy) {
                    (Err(refusal), Some(StoredCopy { path, .. }))
                        if should_try_copy(refusal.code()) =>
                    {
                        to_page(self.list_stored_directory(&path).await.map_err(|_| refusal)?)
                    }
                    (result, _) => result?,
                },
            }
        };
        let mut entries = file_list.entries;
        entries.truncate(PAGE_ROWS_MAX);
        let next_key = entries.last().filter(|_| file_list.has_more).map(|last| last.name.clone());
        let page = Some(view.page_info(next_key));
        Ok(v1::ListFilesResponse { entries, page, ..v1::ListFilesResponse::default() })
    }

    async fn list_on_node(
        &self,
        view: &View,
        target: &FileTarget,
        request: ListDirectoryRequest,
    ) -> Result<FileList, Refusal> {
        let mut agent_stream = self
            .send_file_request(
                view,
                target,
                coordinator_data_message::Payload::ListDirectory(request),
            )
            .await?;
        match next_agent_message(&mut agent_stream, Some(FILE_MESSAGE_TIMEOUT)).await {
            Ok(Some(AgentPayload::FileList(list))) => Ok(list),
            Ok(Some(AgentPayload::Error(error))) => Err(agent_error(&error)),
            Ok(Some(_) | None) => Err(unexpected_reply()),
            Err(status) => Err(stream_error(&status)),
        }
    }

    /// Reads a file on behalf of the view's user.
    pub(crate) async fn read_file_at(
        &self,
        view: &View,
        request: v1::ReadFileRequest,
    ) -> Result<ResponseStream<v1::ReadFileResponse>, Refusal> {
        let v1::ReadFileRequest { offset, len, follow, .. } = request;
        let location = request.place.unwrap_or_default();
        if let Some(checkpoint) = self.checkpoint_files_at(view, &location).await? {
            return checkpoint.read(offset, len);
        }
        if let Some(path) = StoredPath::without_node(view, &location)? {
            return self.read_stored_file(&path, offset, len).await;
        }
        let target = self.resolve_file_target(view, &location).await?;
        let copy = match self.stored_copy_for(view, &target, &location) {
            Some(StoredCopy { path, is_node_gone: true }) => {
                return self.read_stored_file(&path, offset, len).await;
            }
            copy => copy.filter(|_| !follow),
        };
        let (assignment, volume) = target.request_fields();
        let root = location.root;
        let path = location.path;
        let file_request =
            FileContentsRequest { assignment, volume, follow, root, path, offset, len };
        let agent_stream_result = self
            .send_file_request(view, &target, coordinator_data_message::Payload::File(file_request))
            .await;
        let extract_chunk = |message| match message {
            AgentPayload::File(file) => Some(v1::ReadFileResponse {
                offset: file.offset,
                data: file.data,
                size_bytes: file.size_bytes,
            }),
            _ => None,
        };
        // A followed file may stay unchanged for days, so following has no timeout.
        let chunks = agent_stream_result.map(|agent_stream| {
            response_stream(agent_stream, (!follow).then_some(FILE_MESSAGE_TIMEOUT), extract_chunk)
        });
        let Some(StoredCopy { path: copy_path, .. }) = copy else { return chunks };
        // Fall back to the copy if the node is unreachable, or no longer has the intact file.
        let mut chunks = match chunks {
            Ok(chunks) => chunks,
            Err(refusal) => {
                return self.read_stored_file(&copy_path, offset, len).await.map_err(|_| refusal);
            }
        };
        let first_chunk = chunks.next().await;
        if matches!(&first_chunk, Some(Err(status)) if should_try_copy(status.code()))
            && let Ok(copy_chunks) = self.read_stored_file(&copy_path, offset, len).await
        {
            return Ok(copy_chunks);
        }
        Ok(Box::pin(stream::iter(first_chunk).chain(chunks)))
    }

    /// Authorizes access to `location`, and returns the stored tree that would have its files;
    /// `None` if such files are never stored. Does not cover checkpoints.
    pub(crate) async fn stored_tree_at(
        &self,
        view: &View,
        location: &v1::FilePlace,
    ) -> Result<Option<StoredPath>, Refusal> {
        if let Some(path) = StoredPath::without_node(view, location)? {
            return Ok(Some(path));
        }
        let target = self.resolve_file_target(view, location).await?;
        Ok(self.stored_copy_for(view, &target, location).map(|copy| copy.path))
    }

    /// The coordinators' copy of the files at `location`. `None` if such files are never copied.
    fn stored_copy_for(
        &self,
        view: &View,
        target: &FileTarget,
        location: &v1::FilePlace,
    ) -> Option<StoredCopy> {
        let (node, assignment) = target.node_and_assignment()?;
        let path = StoredPath::of_attempt(view, (node, &target.node_name), assignment, location)?;
        Some(StoredCopy { path, is_node_gone: is_lost_or_removed(self, node) })
    }
}

/// The job whose files are at `location`; `None` for a volume and for named data.
fn job_of(location: &v1::FilePlace) -> Option<JobId> {
    (location.volume.is_empty() && location.data.is_empty()).then_some(JobId(location.job_id))
}

/// Whether to try the coordinators' copy after this error from a node: the node may be restarting,
/// or its own files may have expired or be damaged.
fn should_try_copy(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::NotFound | Code::DataLoss)
}

/// The page of the sorted `entries` that follows `after_name`.
fn page_of(mut entries: Vec<v1::FileEntry>, after_name: &str, rows_max: usize) -> FileList {
    entries.retain(|entry| entry.name.as_str() > after_name);
    let has_more = entries.len() > rows_max;
    entries.truncate(rows_max);
    FileList { entries, has_more }
}

/// The next message from an agent, or an error if none arrives within `idle_timeout`.
async fn next_agent_message(
    agent_stream: &mut AgentResponseStream,
    idle_timeout: Option<Duration>,
) -> Result<Option<AgentPayload>, Status> {
    let Some(idle_timeout) = idle_timeout else { return agent_stream.next().await };
    let result = timeout(idle_timeout, agent_stream.next()).await;
    result.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded("timed out waiting for data from the node"))
    })
}

/// Converts an agent's messages to responses with `extract`. The stream ends with an error if the
/// agent reports one, sends an unexpected message, or exceeds `idle_timeout` between messages.
pub(crate) fn response_stream<T: Send + 'static>(
    agent_stream: AgentResponseStream,
    idle_timeout: Option<Duration>,
    extract: impl Fn(AgentPayload) -> Option<T> + Send + 'static,
) -> ResponseStream<T> {
    Box::pin(stream::unfold(Some((agent_stream, extract)), move |stream_state| async move {
        let (mut agent_stream, extract) = stream_state?;
        let response = match next_agent_message(&mut agent_stream, idle_timeout).await {
            Ok(Some(AgentPayload::Error(error))) => Err(agent_error(&error)),
            Ok(Some(message)) => extract(message).ok_or_else(unexpected_reply),
            Ok(None) => return None,
            Err(status) => Err(stream_error(&status)),
        };
        match response {
            Ok(response) => Some((Ok(response), Some((agent_stream, extract)))),
            Err(refusal) => Some((Err(Status::from(refusal)), None)),
        }
    }))
}

fn stream_error(status: &Status) -> Refusal {
    Refusal::unavailable(format!("the stream from the agent was interrupted: {}", status.message()))
}
