//! `FileService`: lists a tree, or reads many files, in one call. The files come from the same
//! source (a node, a stored copy or a checkpoint) as in the calls for a single path. For the root
//! of a job's outputs, the coordinator makes one call per path instead: see `one_by_one`.

use super::checkpoint::CheckpointFiles;
use super::targets::FileTarget;
use super::{FILE_MESSAGE_TIMEOUT, StoredCopy, job_of, one_by_one, response_stream};
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::api::shared::stored_files::StoredPath;
use crate::sessions::ResponseStream;
use futures_util::{StreamExt, stream};
use yard_common::limits::{FILE_BATCH_LEN_MAX, FILE_PATH_BYTES_MAX};
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{FileBatchRequest, ListDirectoryRequest, coordinator_data_message};
use yard_proto::v1;
use yard_proto::v1::file_service_server::FileService;

serve!(FileService [
    ListTreeStream = v1::ListTreeResponse,
    ReadFilesStream = v1::ReadFilesResponse
] {
    list_tree: v1::ListTreeRequest => ListTreeStream = list_job_tree;
    read_files: v1::ReadFilesRequest => ReadFilesStream = read_job_files;
});

/// Where a batch is read.
enum Source {
    Stored(StoredPath),
    Checkpoint(CheckpointFiles),
    /// A node, and the copy to use if the node is unreachable or no longer has the directory.
    Node(Box<FileTarget>, Option<StoredPath>),
    /// No single source can serve the batch, so each path is requested separately.
    OneByOne,
}

impl Api {
    async fn list_job_tree(
        &self,
        caller: &ApiCaller,
        request: v1::ListTreeRequest,
    ) -> Result<ResponseStream<v1::ListTreeResponse>, Refusal> {
        let view = self.view(caller, None).await?;
        let location = request.place.unwrap_or_default();
        let job = job_of(&location);
        let pages = self.list_tree_at(&view, &location).await?;
        Ok(self.while_role_held(caller, job, view.role_for_files(&location)?, pages))
    }

    async fn read_job_files(
        &self,
        caller: &ApiCaller,
        request: v1::ReadFilesRequest,
    ) -> Result<ResponseStream<v1::ReadFilesResponse>, Refusal> {
        let view = self.view(caller, None).await?;
        let location = request.place.unwrap_or_default();
        let job = job_of(&location);
        let files = self.read_files_at(&view, &location, request.files).await?;
        Ok(self.while_role_held(caller, job, view.role_for_files(&location)?, files))
    }

    /// Lists a directory recursively on behalf of the view's user.
    pub(crate) async fn list_tree_at(
        &self,
        view: &View,
        location: &v1::FilePlace,
    ) -> Result<ResponseStream<v1::ListTreeResponse>, Refusal> {
        let (target, copy) = match self.choose_batch_source(view, location).await? {
            Source::Stored(path) => return self.list_stored_tree(&path).await,
            Source::Checkpoint(checkpoint) => return checkpoint.list_tree(),
            Source::OneByOne => return one_by_one::list_tree(self, view, location).await,
            Source::Node(target, copy) => (target, copy),
        };
        let extract = |message| match message {
            AgentPayload::FileTree(response) => Some(response),
            _ => None,
        };
        let no_files = Vec::new();
        let mut from_node = self.request_batch(view, &target, location, no_files, extract).await;
        if let Some(copy) = copy
            && should_fall_back_to_copy(&mut from_node).await
            && let Ok(from_copy) = self.list_stored_tree(&copy).await
        {
            return Ok(from_copy);
        }
        from_node
    }

    /// Reads files below a directory on behalf of the view's user.
    pub(crate) async fn read_files_at(
        &self,
        view: &View,
        location: &v1::FilePlace,
        files: Vec<v1::RequestedFile>,
    ) -> Result<ResponseStream<v1::ReadFilesResponse>, Refusal> {
        validate_requested_files(&files)?;
        let (target, copy) = match self.choose_batch_source(view, location).await? {
            // An agent would interpret a request without files as a request for a listing.
            _ if files.is_empty() => return Ok(Box::pin(stream::empty())),
            Source::Stored(path) => return self.read_stored_files(&path, &files).await,
            Source::Checkpoint(checkpoint) => return Ok(checkpoint.read_files(&files)),
            Source::OneByOne => return Ok(one_by_one::read_files(self, view, location, files)),
            Source::Node(target, copy) => (target, copy),
        };
        let extract = |message| match message {
            AgentPayload::FileBatch(response) => Some(response),
            _ => None,
        };
        let mut from_node =
            self.request_batch(view, &target, location, files.clone(), extract).await;
        if let Some(copy) = copy
            && should_fall_back_to_copy(&mut from_node).await
            && let Ok(from_copy) = self.read_stored_files(&copy, &files).await
        {
            return Ok(from_copy);
        }
        from_node
    }

    /// Authorizes access to `location`, and chooses where to read it.
    async fn choose_batch_source(
        &self,
        view: &View,
        location: &v1::FilePlace,
    ) -> Result<Source, Refusal> {
        if let Some(path) = StoredPath::without_node(view, location)? {
            return Ok(Source::Stored(path));
        }
        if let Some(checkpoint) = self.checkpoint_files_at(view, location).await? {
            return Ok(Source::Checkpoint(checkpoint));
        }
        let target = self.resolve_file_target(view, location).await?;
        let is_root_of_all_outputs = location.volume.is_empty()
            && location.root() == v1::FileRoot::Output
            && location.path.trim_matches('/').is_empty();
        Ok(match self.stored_copy_for(view, &target, location) {
            _ if is_root_of_all_outputs => Source::OneByOne,
            Some(StoredCopy { path, is_node_gone: true }) => Source::Stored(path),
            copy => Source::Node(Box::new(target), copy.map(|copy| copy.path)),
        })
    }

    /// Asks a node to read `files` below `location`, or to list that tree if `files` is empty.
    async fn request_batch<T: Send + 'static>(
        &self,
        view: &View,
        target: &FileTarget,
        location: &v1::FilePlace,
        files: Vec<v1::RequestedFile>,
        extract: fn(AgentPayload) -> Option<T>,
    ) -> Result<ResponseStream<T>, Refusal> {
        let (assignment, volume) = target.request_fields();
        let directory = ListDirectoryRequest {
            assignment,
            volume,
            root: location.root,
            path: location.path.clone(),
            ..ListDirectoryRequest::default()
        };
        let request = FileBatchRequest { directory: Some(directory), files };
        let request = coordinator_data_message::Payload::FileBatch(request);
        let agent_stream = self.send_file_request(view, target, request).await?;
        Ok(response_stream(agent_stream, Some(FILE_MESSAGE_TIMEOUT), extract))
    }
}

/// Whether to read the coordinators' copy instead: the request could not be sent, the node has
/// become unreachable, or it no longer has the intact directory. Waits for the first message, and
/// leaves it in the stream.
async fn should_fall_back_to_copy<T: Send + 'static>(
    from_node: &mut Result<ResponseStream<T>, Refusal>,
) -> bool {
    let Ok(messages) = from_node else { return true };
    let first_message = messages.next().await;
    let should_fall_back =
        matches!(&first_message, Some(Err(status)) if super::should_try_copy(status.code()));
    // Put the first message back. If there was none, leave an empty stream instead: a stream must
    // not be polled after its end.
    let rest = std::mem::replace(messages, Box::pin(stream::empty()));
    if first_message.is_some() {
        *messages = Box::pin(stream::iter(first_message).chain(rest));
    }
    should_fall_back
}

fn validate_requested_files(files: &[v1::RequestedFile]) -> Result<(), Refusal> {
    if files.len() > FILE_BATCH_LEN_MAX {
        let problem = format!(
            "the request has {} files; split it into requests of at most {FILE_BATCH_LEN_MAX}",
            files.len()
        );
        return Err(Refusal::invalid("files", &problem));
    }
    for (index, file) in files.iter().enumerate() {
        if file.path.len() > FILE_PATH_BYTES_MAX {
            let len = file.path.len();
            let problem = format!("the path has {len} bytes; the limit is {FILE_PATH_BYTES_MAX}");
            return Err(Refusal::invalid(&format!("files[{index}].path"), &problem));
        }
        if !matches!(file.known_sha256.len(), 0 | 32) {
            let problem =
                format!("the hash has {} bytes; send 32, or none", file.known_sha256.len());
            return Err(Refusal::invalid(&format!("files[{index}].known_sha256"), &problem));
        }
    }
    Ok(())
}
