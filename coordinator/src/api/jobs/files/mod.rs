//! Files of attempts and on volumes: from the agent of a node, else from the coordinators' copies.

mod output_list;
mod targets;
mod uploads;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::attempt_location::{agent_error, unexpected_reply};
use crate::api::shared::log_replicas::is_away;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::stored_files::StoredPath;
use crate::sessions::{Answer, Answers};
use futures_util::{StreamExt, stream};
use std::time::Duration;
use targets::FileTarget;
use tokio::time::timeout;
use tonic::{Code, Status};
use yard_common::id::JobId;
use yard_common::limits::PAGE_ROWS_MAX;
use yard_proto::convert::page;
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{FileList, FileListWant, FileWant, member_data};
use yard_proto::v1;

/// How long the next part of an answer may take, where all of it is there already.
pub(crate) const PART: Duration = Duration::from_secs(30);
/// The same where a volume may have to be mounted first.
const FIRST: Duration = Duration::from_secs(90);

impl Api {
    /// Lists a directory.
    pub(crate) async fn list_job_files(
        &self,
        who: &ApiCaller,
        request: v1::ListFilesRequest,
    ) -> Result<v1::ListFilesResponse, Refusal> {
        let view = self.view(who, request.page.as_ref()).await?;
        self.list_place(&view, request.place.unwrap_or_default(), request.page).await
    }

    /// Reads a file.
    pub(crate) async fn read_job_file(
        &self,
        who: &ApiCaller,
        request: v1::ReadFileRequest,
    ) -> Result<Answers<v1::ReadFileResponse>, Refusal> {
        let view = self.view(who, None).await?;
        let place = request.place.clone().unwrap_or_default();
        let job = place.volume.is_empty().then_some(JobId(place.job_id));
        let answers = self.read_place(&view, request).await?;
        Ok(self.while_role_held(who, job, view.role_for_files(&place)?, answers))
    }

    /// Lists a directory for the user of a view.
    pub(crate) async fn list_place(
        &self,
        view: &View,
        place: v1::FilePlace,
        page: Option<v1::Page>,
    ) -> Result<v1::ListFilesResponse, Refusal> {
        let after = page::after_name(page.as_ref());
        let rows_max = page::rows_max(page.as_ref());
        let paged = |entries| page_of(entries, after, rows_max);
        let list = if is_code(&place) {
            paged(self.list_stored(&StoredPath::code(view, &place)?).await?)
        } else {
            let target = self.file_target(view, &place).await?;
            let (assignment, volume) = target.fields();
            let want = FileListWant {
                assignment,
                volume,
                root: place.root,
                path: place.path.clone(),
                after_name: after.to_string(),
                entries_max: u32::try_from(rows_max).unwrap_or(u32::MAX),
            };
            match self.copy_of(view, &target, &place) {
                Some((copy, true)) => paged(self.list_stored(&copy).await?),
                copy => match (self.list_on_node(view, &target, want).await, copy) {
                    (Err(refusal), Some((copy, _))) if may_have_copy(&refusal) => {
                        paged(self.list_stored(&copy).await.map_err(|_| refusal)?)
                    }
                    (listed, _) => listed?,
                },
            }
        };
        let mut entries = list.entries;
        entries.truncate(PAGE_ROWS_MAX);
        let next_key = entries.last().filter(|_| list.more).map(|last| last.name.clone());
        Ok(v1::ListFilesResponse { entries, page: Some(view.page_info(next_key)) })
    }

    async fn list_on_node(
        &self,
        view: &View,
        target: &FileTarget,
        want: FileListWant,
    ) -> Result<FileList, Refusal> {
        let mut answer = self.ask_target(view, target, member_data::What::Files(want)).await?;
        match part_of(&mut answer, Some(FIRST)).await {
            Ok(Some(What::Files(list))) => Ok(list),
            Ok(Some(What::Error(error))) => Err(agent_error(&error)),
            Ok(Some(_) | None) => Err(unexpected_reply()),
            Err(status) => Err(stream_error(&status)),
        }
    }

    /// Reads a file for the user of a view.
    pub(crate) async fn read_place(
        &self,
        view: &View,
        request: v1::ReadFileRequest,
    ) -> Result<Answers<v1::ReadFileResponse>, Refusal> {
        let v1::ReadFileRequest { offset, len, follow, .. } = request;
        let place = request.place.unwrap_or_default();
        if is_code(&place) {
            return self.read_stored(&StoredPath::code(view, &place)?, offset, len).await;
        }
        let target = self.file_target(view, &place).await?;
        let copy = match self.copy_of(view, &target, &place) {
            Some((copy, true)) => return self.read_stored(&copy, offset, len).await,
            copy => copy.filter(|_| !follow),
        };
        if follow {
            target.check_agent(&view.state)?;
        }
        let (assignment, volume) = target.fields();
        let root = place.root;
        let path = place.path;
        let want = FileWant { assignment, volume, follow, root, path, offset, len };
        let asked = self.ask_target(view, &target, member_data::What::File(want)).await;
        let piece = |what| match what {
            What::File(file) => Some(v1::ReadFileResponse {
                offset: file.offset,
                data: file.data,
                size_bytes: file.size_bytes,
            }),
            _ => None,
        };
        // What is followed may stand still for days.
        let pieces = asked.map(|answer| response_stream(answer, (!follow).then_some(FIRST), piece));
        let Some((copy, _)) = copy else { return pieces };
        let mut pieces = match pieces {
            Ok(pieces) => pieces,
            Err(refusal) => return self.read_stored(&copy, offset, len).await.map_err(|_| refusal),
        };
        let first = pieces.next().await;
        if matches!(&first, Some(Err(status)) if status.code() == Code::NotFound)
            && let Ok(copied) = self.read_stored(&copy, offset, len).await
        {
            return Ok(copied);
        }
        Ok(Box::pin(stream::iter(first).chain(pieces)))
    }

    /// The coordinators' copy of a place, if they can have one, and whether its node is gone.
    fn copy_of(
        &self,
        view: &View,
        target: &FileTarget,
        place: &v1::FilePlace,
    ) -> Option<(StoredPath, bool)> {
        let (node, assignment) = target.attempt()?;
        let copy = StoredPath::of_attempt(view, (node, &target.node_name), assignment, place)?;
        Some((copy, is_away(self, node)))
    }
}

fn is_code(place: &v1::FilePlace) -> bool {
    place.volume.is_empty() && place.root() == v1::FileRoot::Code
}

/// Whether a copy may have what the node did not deliver: the node is restarting, or its own files
/// have expired.
fn may_have_copy(refusal: &Refusal) -> bool {
    refusal.is_unavailable() || refusal.is_not_found()
}

/// One page of sorted entries.
fn page_of(mut entries: Vec<v1::FileEntry>, after: &str, rows_max: usize) -> FileList {
    entries.retain(|entry| entry.name.as_str() > after);
    let more = entries.len() > rows_max;
    entries.truncate(rows_max);
    FileList { entries, more }
}

/// The next part of an answer. An agent that says nothing for longer than this is given up.
async fn part_of(answer: &mut Answer, patience: Option<Duration>) -> Result<Option<What>, Status> {
    let Some(patience) = patience else { return answer.next().await };
    let next = timeout(patience, answer.next()).await;
    next.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded("timed out waiting for data from the node"))
    })
}

/// The parts of an answer as clients are told them, until the first that is none of it. Without
/// patience for each of them they may take as long as they like.
pub(crate) fn response_stream<T: Send + 'static>(
    answer: Answer,
    patience: Option<Duration>,
    told: impl Fn(What) -> Option<T> + Send + 'static,
) -> Answers<T> {
    Box::pin(stream::unfold(Some((answer, told)), move |reading| async move {
        let (mut answer, told) = reading?;
        let part = match part_of(&mut answer, patience).await {
            Ok(Some(What::Error(error))) => Err(agent_error(&error)),
            Ok(Some(what)) => told(what).ok_or_else(unexpected_reply),
            Ok(None) => return None,
            Err(status) => Err(stream_error(&status)),
        };
        match part {
            Ok(part) => Some((Ok(part), Some((answer, told)))),
            Err(refusal) => Some((Err(Status::from(refusal)), None)),
        }
    }))
}

fn stream_error(status: &Status) -> Refusal {
    Refusal::unavailable(format!("the stream from the agent was interrupted: {}", status.message()))
}
