//! Calls about the files that travel with jobs: users upload them, members bring them to each
//! other, and agents fetch them.
//!
//! **Invariants.** A user uploads for itself alone. An agent gets the files of jobs that its node
//! has something of, and names no files, but the job. Where many nodes want the same, most of them
//! are sent to each other.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::env::{Env, run_blocking};
use crate::packs::{Asker, PacksError, Reader, Reading, TreeId, Upload};
use crate::replication::{Spread, live_code, spread};
use crate::sessions::Answers;
use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Response, Status, Streaming};
use yard_common::ErrorCode;
use yard_common::id::{JobId, NodeId, PrincipalId};
use yard_common::limits::{CODE_BYTES_MAX, CODE_FILES_MAX, CODE_LIST_BYTES_MAX};
use yard_core::launch::CodeRef;
use yard_core::state::State;
use yard_proto::internal::{self, TreePiece, TreeSource, put_pack_request};
use yard_proto::v1::code_service_server::CodeService;
use yard_proto::v1::{self, upload_request, upload_response};
use yard_runtime::archive::{Content, Manifest};
use yard_runtime::digest::Hash;
use yard_runtime::shutdown::CancellationToken;

/// How long the next piece of an upload may take.
const PATIENCE: Duration = Duration::from_secs(30);
/// How often it is looked whether this member has time for a node that it sent to another one.
const TAKE_OVER: Duration = Duration::from_secs(1);

#[tonic::async_trait]
impl CodeService for Api {
    type UploadStream = Answers<v1::UploadResponse>;

    async fn upload(
        &self,
        request: Request<Streaming<v1::UploadRequest>>,
    ) -> Result<Response<Self::UploadStream>, Status> {
        let user = ApiCaller::of(&request).user()?;
        Ok(Response::new(self.receive_upload(user, request.into_inner())))
    }
}

/// How far an upload is.
enum UploadState {
    /// Its list comes.
    List(Streaming<v1::UploadRequest>),
    /// What is missing comes.
    Data(Streaming<v1::UploadRequest>, UploadManifest),
}

/// A list of files, and what is missing of them.
struct UploadManifest {
    bytes: Bytes,
    manifest: Manifest,
    contents: Vec<Content>,
    missing: Vec<u32>,
}

impl UploadManifest {
    fn wanted(&self) -> Vec<Content> {
        contents_at(&self.contents, &self.missing)
    }
}

fn contents_at(contents: &[Content], positions: &[u32]) -> Vec<Content> {
    positions.iter().filter_map(|at| contents.get(*at as usize).copied()).collect()
}

impl Api {
    /// Takes an upload: says what is missing of it, and that it is stored.
    fn receive_upload(
        &self,
        user: PrincipalId,
        inputs: Streaming<v1::UploadRequest>,
    ) -> Answers<v1::UploadResponse> {
        let begin = Some((self.clone(), UploadState::List(inputs)));
        Box::pin(stream::unfold(begin, move |uploading| async move {
            let (api, uploading) = uploading?;
            let next = match uploading {
                UploadState::List(mut inputs) => {
                    api.read_list(user, &mut inputs).await.map(|listed| {
                        let positions = listed.missing.clone();
                        let missing = v1::MissingFiles { positions };
                        let next = Some((api, UploadState::Data(inputs, listed)));
                        (upload_response::What::Missing(missing), next)
                    })
                }
                UploadState::Data(inputs, listed) => {
                    let stored = api.store(user, inputs, &listed).await;
                    stored.map(|stored| (upload_response::What::Stored(stored), None))
                }
            };
            Some(match next {
                Ok((what, next)) => (Ok(v1::UploadResponse { what: Some(what) }), next),
                Err(refusal) => (Err(refusal.into()), None),
            })
        }))
    }

    async fn read_list(
        &self,
        user: PrincipalId,
        inputs: &mut Streaming<v1::UploadRequest>,
    ) -> Result<UploadManifest, Refusal> {
        let mut bytes = BytesMut::new();
        loop {
            match next(inputs).await?.and_then(|input| input.what) {
                Some(upload_request::What::List(piece)) => {
                    if bytes.len() + piece.len() > CODE_LIST_BYTES_MAX {
                        let problem = format!("the file list exceeds {CODE_LIST_BYTES_MAX} bytes");
                        return Err(Refusal::invalid("list", &problem));
                    }
                    bytes.extend_from_slice(&piece);
                }
                Some(upload_request::What::ListEnd(_)) => break,
                Some(upload_request::What::Data(_)) | None => {
                    return Err(Refusal::invalid("list", "must come first, and end with list_end"));
                }
            }
        }
        let bytes = bytes.freeze();
        let manifest = self.manifest(bytes.clone()).await?;
        let contents = manifest.contents();
        let missing = self.packs.missing(user, contents.clone()).await?;
        Ok(UploadManifest { bytes, manifest, contents, missing })
    }

    /// Reads a list. A long one takes a while, for which nobody else waits.
    pub(crate) async fn manifest(&self, bytes: Bytes) -> Result<Manifest, Refusal> {
        let read = move || Ok::<_, io::Error>(Manifest::from_bytes(&bytes));
        let manifest = run_blocking(&*self.env, read).await.map_err(PacksError::from)?;
        let manifest = manifest.map_err(|error| Refusal::invalid("list", &error.to_string()))?;
        let files = manifest.entries().len();
        let bytes = manifest.bytes();
        if files > CODE_FILES_MAX || bytes > CODE_BYTES_MAX {
            let problem = format!(
                "the upload has {files} files and {bytes} bytes; the limits are \
                 {CODE_FILES_MAX} files and {CODE_BYTES_MAX} bytes"
            );
            return Err(Refusal::invalid("list", &problem));
        }
        Ok(manifest)
    }

    /// Writes what was missing, here and on a majority of the members.
    async fn store(
        &self,
        user: PrincipalId,
        mut inputs: Streaming<v1::UploadRequest>,
        listed: &UploadManifest,
    ) -> Result<v1::CodeRef, Refusal> {
        let tree = (user, Manifest::hash_of(&listed.bytes));
        if self.packs.list(tree).await?.is_none() {
            let mut upload = self.begin_upload(user, listed).await?;
            while let Some(input) = next(&mut inputs).await? {
                let Some(upload_request::What::Data(data)) = input.what else {
                    return Err(Refusal::invalid("data", "only data may follow the list"));
                };
                upload.write(data).await?;
            }
            upload.finish().await?;
        }
        match spread(self, tree).await? {
            Spread::Held => {}
            Spread::Missing => return Err(missing()),
            Spread::TooFew(why) => return Err(too_few(&why)),
        }
        Ok(v1::CodeRef {
            tree: tree.1.to_vec().into(),
            bytes: listed.manifest.bytes(),
            files: u32::try_from(listed.manifest.entries().len()).unwrap_or(u32::MAX),
            revision: String::new(),
        })
    }

    /// Begins to store an upload. Before it is refused, the store learns which code is needed now:
    /// it evicts nothing until it knows that.
    async fn begin_upload(
        &self,
        user: PrincipalId,
        listed: &UploadManifest,
    ) -> Result<Upload, PacksError> {
        let begin = || self.packs.begin(user, listed.bytes.clone(), listed.wanted(), None);
        match begin().await {
            Err(PacksError::Full(_)) if self.caught_up.is_done() => {}
            begun => return begun,
        }
        let (_, state) = self.raft.state();
        let scan = move || Ok::<_, io::Error>(live_code(&state));
        self.packs.keep(run_blocking(&*self.env, scan).await?).await?;
        begin().await
    }

    /// Makes sure that the files of a new job are on a majority of the members, and stay.
    pub(crate) async fn hold_code(
        &self,
        owner: PrincipalId,
        code: &CodeRef,
    ) -> Result<(), Refusal> {
        // A client uploads only if the code is reported as missing, so damage must be found here.
        self.packs.verify_for_job((owner, code.tree)).await?;
        match spread(self, (owner, code.tree)).await? {
            Spread::Held => Ok(()),
            Spread::Missing => Err(missing()),
            Spread::TooFew(why) => Err(too_few(&why)),
        }
    }

    /// Says another member what is missing here.
    pub(crate) async fn held_tree(
        &self,
        request: internal::HoldTreeRequest,
    ) -> Result<internal::HoldTreeResponse, Refusal> {
        let tree: TreeId = (PrincipalId(request.owner_id), hash(&request.tree)?);
        if self.packs.list(tree).await?.is_some() {
            return Ok(internal::HoldTreeResponse { is_whole: true, missing: Vec::new() });
        }
        let missing = if request.list.is_empty() {
            Vec::new()
        } else {
            let contents = self.manifest(request.list).await?.contents();
            self.packs.missing(tree.0, contents).await?
        };
        Ok(internal::HoldTreeResponse { is_whole: false, missing })
    }

    /// Takes what another member brings.
    pub(crate) async fn receive_pack(
        &self,
        mut pieces: Streaming<internal::PutPackRequest>,
    ) -> Result<internal::PutPackResponse, Refusal> {
        let first = next(&mut pieces).await?.and_then(|piece| piece.what);
        let Some(put_pack_request::What::Head(head)) = first else {
            return Err(Refusal::invalid("head", "must be the first message"));
        };
        let contents = self.manifest(head.list.clone()).await?.contents();
        let contents = contents_at(&contents, &head.positions);
        let mut upload =
            self.packs.begin(PrincipalId(head.owner_id), head.list, contents, None).await?;
        while let Some(piece) = next(&mut pieces).await? {
            let Some(put_pack_request::What::Data(data)) = piece.what else {
                return Err(Refusal::invalid("data", "only data may follow the head"));
            };
            upload.write(data).await?;
        }
        upload.finish().await?;
        Ok(internal::PutPackResponse {})
    }

    /// Sends an agent the files of a job, or to a node that has them.
    pub(crate) async fn fetch_job_code(
        &self,
        node: NodeId,
        request: internal::FetchTreeRequest,
    ) -> Result<Answers<TreePiece>, Refusal> {
        let (_, state) = self.raft.state();
        let job = JobId(request.job_id);
        // This member may not have heard of the assignment yet, and another one may have the files.
        let elsewhere =
            |what: &str| Refusal::unavailable(format!("{what}; ask another coordinator"));
        let found = tree_for(&state, node, job).zip(requesting_node(&state, node, &request));
        let (tree, asker) = found.ok_or_else(|| {
            elsewhere("this coordinator has no assignment of the job's code to the node")
        })?;
        // A member without the files sends nobody anywhere.
        let Some(reader) = self.packs.tree(tree).await? else {
            if self.is_lost(tree).await {
                tracing::error!(%job, "no coordinator has the code of a job");
                let message = "no coordinator has it any more: it was damaged, or lost with a \
                               coordinator or in a restore; submit the job again";
                return Err(Refusal::new(Code::DataLoss, ErrorCode::CodeMissing, message));
            }
            return Err(elsewhere("this coordinator does not have the job's code"));
        };
        let mut reading = self.packs.sources.enter(&self.env, tree.1, asker);
        if let Some(source) = reading.source.take() {
            self.metrics.code_read("node");
            return Ok(self.send_to(source, reading));
        }
        self.metrics.code_read("coordinator");
        let sending = CodeTransfer {
            env: Arc::clone(&self.env),
            turns: self.packs.readers(),
            turn: None,
            reader: Arc::new(reader),
            offset: request.offset,
            _reading: reading,
        };
        Ok(Box::pin(stream::unfold(sending, |mut sending| async move {
            let piece = sending.next().await?;
            Some((piece, sending))
        })))
    }

    /// Whether all coordinators report that they lack a tree. One that is down may still have it.
    async fn is_lost(&self, (owner, tree): TreeId) -> bool {
        let request = internal::HoldTreeRequest {
            owner_id: owner.0,
            tree: tree.to_vec().into(),
            list: Bytes::new(),
        };
        let others = self.raft.peers().into_iter().filter(|(id, _)| *id != self.id);
        let asked = others.map(|(id, peer)| {
            let request = request.clone();
            async move { self.peers.hold_tree(id, &peer.address, request).await }
        });
        let answers = join_all(asked).await;
        // A repair may have brought it here in the meantime.
        answers.into_iter().all(|answer| answer.is_ok_and(|answer| !answer.is_whole))
            && self.packs.has_tree((owner, tree)).await.is_ok_and(|has| !has)
    }

    /// Sends an agent to another node, and says later that this member has time for it.
    fn send_to(&self, source: TreeSource, reading: Reading) -> Answers<TreePiece> {
        let first = TreePiece { source: Some(source), ..TreePiece::default() };
        let turns = self.packs.readers();
        let stop = self.stop.clone();
        let sent = PeerTransfer { turns, turn: None, stop, reading };
        let later = stream::unfold(sent, |mut sent| async move {
            let piece = sent.next().await?;
            Some((Ok(piece), sent))
        });
        Box::pin(stream::iter([Ok(first)]).chain(later))
    }
}

/// A node that reads from another one.
struct PeerTransfer {
    turns: Arc<Semaphore>,
    /// Kept for the node once it was told to come back.
    turn: Option<OwnedSemaphorePermit>,
    stop: CancellationToken,
    reading: Reading,
}

impl PeerTransfer {
    /// Says once that this member has time.
    async fn next(&mut self) -> Option<TreePiece> {
        while self.turn.is_none() {
            tokio::select! {
                () = self.stop.cancelled() => return None,
                () = sleep(TAKE_OVER) => {}
            }
            let turn = Arc::clone(&self.turns).try_acquire_owned().ok();
            self.turn = turn.filter(|_| self.reading.is_taken_over());
            if self.turn.is_some() {
                return Some(TreePiece::default());
            }
        }
        // The node ends the call when it hears that.
        sleep(TAKE_OVER).await;
        None
    }
}

/// Files of a job on their way to a node.
struct CodeTransfer {
    env: Arc<dyn Env>,
    turns: Arc<Semaphore>,
    turn: Option<OwnedSemaphorePermit>,
    reader: Arc<Reader>,
    offset: u64,
    _reading: Reading,
}

impl CodeTransfer {
    async fn next(&mut self) -> Option<Result<TreePiece, Status>> {
        if self.turn.is_none() {
            // Few at a time, each as fast as it can be: the first ones can begin earlier.
            self.turn = Some(Arc::clone(&self.turns).acquire_owned().await.ok()?);
        }
        let size_bytes = self.reader.len();
        match self.reader.piece(&*self.env, self.offset).await {
            Ok(data) if data.is_empty() => None,
            Ok(data) => {
                self.offset += data.len() as u64;
                Some(Ok(TreePiece { data, size_bytes, source: None }))
            }
            Err(error) => {
                self.offset = u64::MAX;
                Some(Err(Status::unavailable(format!("cannot read the job's code: {error}"))))
            }
        }
    }
}

/// A node that asks for files, and where it gives them to others.
fn requesting_node(
    state: &State,
    node: NodeId,
    request: &internal::FetchTreeRequest,
) -> Option<Asker> {
    let known = state.nodes.get(node)?;
    // An agent of the version before has no name for them, and gives nothing.
    let gives = request.name.len() == size_of::<Hash>();
    let port = known.facts.peer_port().filter(|port| *port > 0 && gives);
    let at = port.map(|port| TreeSource {
        node_id: node.0,
        address: known.facts.address.clone(),
        port: port.into(),
        name: request.name.clone(),
    });
    Some(Asker { node, pool: known.pool, at, from_nodes: request.from_nodes })
}

/// The files of a job that a node has something of.
fn tree_for(state: &State, node: NodeId, id: JobId) -> Option<TreeId> {
    let job = state.jobs.get(id)?;
    let mut held = state.nodes.get(node)?.allocations.iter();
    let is_here = held.any(|(held, ())| state.allocations.get(*held).is_some_and(|a| a.job == id));
    let code = job.plan.code.as_ref().filter(|_| is_here)?;
    Some((job.owner, code.tree))
}

/// The reference that a request has, as it is kept.
pub(crate) fn code_ref(code: &v1::CodeRef) -> Result<CodeRef, Refusal> {
    let revision: String = code.revision.chars().filter(|c| !c.is_control()).take(64).collect();
    Ok(CodeRef {
        tree: hash(&code.tree)?,
        bytes: code.bytes,
        files: code.files,
        revision: (!revision.is_empty()).then(|| revision.into()),
    })
}

/// The same as people are told it.
pub(crate) fn code_message(code: &CodeRef) -> v1::CodeRef {
    v1::CodeRef {
        tree: code.tree.to_vec().into(),
        bytes: code.bytes,
        files: code.files,
        revision: code.revision.as_deref().unwrap_or_default().into(),
    }
}

fn hash(bytes: &[u8]) -> Result<Hash, Refusal> {
    let problem =
        || Refusal::invalid("code.tree", &format!("expected 32 bytes, found {}", bytes.len()));
    bytes.try_into().map_err(|_| problem())
}

/// The next message of somebody who sends many.
pub(crate) async fn next<T>(messages: &mut Streaming<T>) -> Result<Option<T>, Refusal> {
    let late = |_| Refusal::plain(Code::DeadlineExceeded, "the upload stalled");
    let broken = |status: Status| {
        Refusal::unavailable(format!("the upload was interrupted: {}", status.message()))
    };
    timeout(PATIENCE, messages.message()).await.map_err(late)?.map_err(broken)
}

fn missing() -> Refusal {
    let message = "the job's code was not uploaded, or has expired; submit the job again";
    Refusal::new(Code::FailedPrecondition, ErrorCode::CodeMissing, message)
}

fn too_few(why: &str) -> Refusal {
    Refusal::unavailable(format!(
        "cannot replicate the job's code to a quorum of coordinators: {why}"
    ))
}

impl From<PacksError> for Refusal {
    fn from(error: PacksError) -> Refusal {
        match &error {
            PacksError::Disk(disk) if disk.kind() != io::ErrorKind::StorageFull => {
                tracing::error!(%disk, "cannot read or write job code");
                Refusal::plain(
                    Code::Internal,
                    "cannot store the job's code; see the coordinator's log",
                )
            }
            PacksError::Disk(_) | PacksError::Full(_) => {
                Refusal::new(Code::ResourceExhausted, ErrorCode::LimitReached, error.to_string())
            }
            PacksError::Damaged(_) | PacksError::Length => Refusal::invalid(
                "data",
                &format!("{error}; did a file change during the upload? Submit again"),
            ),
        }
    }
}
