//! Logs of the ranks on one node, as a part of an attempt's logs.
//!
//! **Invariant.** A machine that does not answer spoils nothing for the others: of its streams it
//! is told that they are not complete, and why. Who follows them gets them again as soon as the
//! machine is back, from where they broke. Of a machine that is gone, the copies are told that
//! members keep: the full logs if it evacuated them, or else the replicas.

use crate::api::Api;
use crate::api::shared::attempt_location::{agent_error, unexpected_reply};
use crate::api::shared::evacuated_logs::EvacuatedLogs;
use crate::api::shared::log_replicas::{ReplicaReader, is_away, is_removed, last_lines_at};
use crate::api::shared::refusal::Refusal;
use crate::sessions::{Answer, Answers, AskError, ask};
use futures_util::future::{BoxFuture, MaybeDone, maybe_done, poll_fn};
use futures_util::{FutureExt, stream};
use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;
use tokio::time::sleep;
use tonic::{Code, Status};
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, PrincipalId};
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{LogWant, member_data};
use yard_proto::v1::{self, LogsResponse, logs_response};

/// Streams of a machine of which a copy is looked for until one is found.
const COPIES_TRIED_MAX: usize = 16;
/// Of bytes between those that were copied.
const NOT_COPIED: &str =
    "the node is unreachable, and the replica has only the beginning and the end of the log";
/// Of whatever follows a copy.
const MACHINE_GONE: &str =
    "the node is unreachable; this is a replica, which may lack the last seconds of the log";
/// The same three for a node that was removed: between replicated bytes, after them, and instead.
const REMOVED_NOT_COPIED: &str =
    "the node was removed, and the replica has only the beginning and the end of the log";
const REMOVED_REPLICA: &str = "the node was removed, and no coordinator has its full log; this is \
                               a replica, which may lack the last seconds of the log";
const REMOVED_NO_COPY: &str = "the node was removed, and no coordinator that is up has a copy: \
                               the log has expired, or the node was lost before it was copied";
/// How often it is looked whether a machine that says nothing is gone.
const LOOK: Duration = Duration::from_secs(1);
/// Pause before a machine whose output is followed is asked again.
const AGAIN: Duration = Duration::from_secs(2);

/// The output of one machine's ranks.
pub(crate) struct NodeLogs {
    api: Api,
    /// Who reads it.
    user: Option<PrincipalId>,
    node: NodeId,
    first_rank: u32,
    /// What is still wanted, from where on.
    want: LogWant,
    /// Whether no other machine has a part of the attempt.
    alone: bool,
    asked: MaybeDone<BoxFuture<'static, Result<Answer, AskError>>>,
    answer: Option<Answer>,
    /// Where copies come from, if the machine is gone.
    copies: Option<ReplicaReader>,
    /// The full logs, if the machine is gone and has evacuated them.
    evacuated: Option<EvacuatedLogs>,
    /// Whether it was told that the machine does not answer, and it has not said anything since.
    told: bool,
    out: VecDeque<logs_response::What>,
    over: bool,
}

impl NodeLogs {
    pub(crate) fn new(
        api: &Api,
        user: Option<PrincipalId>,
        (node, first_rank): (NodeId, u32),
        want: LogWant,
        alone: bool,
    ) -> NodeLogs {
        NodeLogs {
            asked: maybe_done(question(api, user, node, &want)),
            api: api.clone(),
            user,
            node,
            first_rank,
            want,
            alone,
            answer: None,
            copies: None,
            evacuated: None,
            told: false,
            out: VecDeque::new(),
            over: false,
        }
    }

    /// Its part of the logs, until the end.
    pub(crate) fn stream(self) -> Answers<LogsResponse> {
        Box::pin(stream::unfold(Some(self), |share| async move {
            let mut share = share?;
            match share.next().await {
                Ok(Some(what)) => Some((Ok(LogsResponse { what: Some(what) }), Some(share))),
                Ok(None) => None,
                Err(refusal) => Some((Err(refusal.into()), None)),
            }
        }))
    }

    async fn next(&mut self) -> Result<Option<logs_response::What>, Refusal> {
        loop {
            if let Some(what) = self.out.pop_front() {
                return Ok(Some(what));
            }
            if self.over {
                return Ok(None);
            }
            if let Some(logs) = &mut self.evacuated {
                match logs.next().await? {
                    Some(what) => self.take(what)?,
                    None => self.over = true,
                }
                continue;
            }
            if self.copies.is_some() {
                self.next_copy().await;
                continue;
            }
            let Some(answer) = &mut self.answer else {
                self.open().await?;
                continue;
            };
            let next = unless_node_lost(&self.api, self.node, answer.next());
            match next.await.unwrap_or_else(|| Err(gone(&self.api, self.node))) {
                Ok(Some(What::Error(error))) => match agent_error(&error) {
                    busy if busy.is_unavailable() => self.on_node_unreachable(busy).await?,
                    why => self.abandon(why)?,
                },
                Ok(Some(what)) => {
                    self.told = false;
                    self.take(what)?;
                }
                Ok(None) => self.over = true,
                Err(status) => {
                    let message =
                        format!("the stream from the agent was interrupted: {}", status.message());
                    self.on_node_unreachable(Refusal::unavailable(message)).await?;
                }
            }
        }
    }

    async fn open(&mut self) -> Result<(), Refusal> {
        Pin::new(&mut self.asked).await;
        match Pin::new(&mut self.asked).take_output() {
            Some(Ok(answer)) => {
                self.answer = Some(answer);
                Ok(())
            }
            Some(Err(error)) => self.on_node_unreachable(error.into()).await,
            None => self.on_node_unreachable(unexpected_reply()).await,
        }
    }

    /// The machine does not answer, or no more.
    async fn on_node_unreachable(&mut self, why: Refusal) -> Result<(), Refusal> {
        self.answer = None;
        self.switch_to_replicas().await;
        if self.has_copies() {
            return Ok(());
        }
        // A client comes back by itself, from where it was.
        if self.alone || !self.want.follow || !self.may_write_more() {
            return self.abandon(why);
        }
        if !std::mem::replace(&mut self.told, true) {
            self.report_gap(why.message());
        }
        let question = question(&self.api, self.user, self.node, &self.want);
        self.asked = maybe_done(sleep(AGAIN).then(|()| question).boxed());
        Ok(())
    }

    /// Turns to the copies, if the machine is gone and there are some.
    pub(crate) async fn switch_to_replicas(&mut self) {
        if !is_away(&self.api, self.node) {
            return;
        }
        self.evacuated =
            EvacuatedLogs::open(&self.api, self.node, self.first_rank, &self.want).await;
        // What was written before the ranks has no replicas.
        if self.evacuated.is_none() && !self.want.prepare {
            self.find_replicas().await;
        }
        if !self.has_copies() && self.is_removed() {
            self.end_with(REMOVED_NO_COPY);
        }
    }

    fn is_removed(&self) -> bool {
        is_removed(&self.api.raft.state().1, self.node)
    }

    async fn find_replicas(&mut self) {
        let of = self.want.assignment.unwrap_or_default();
        let attempt = AttemptNumber(of.attempt);
        let mut reader = ReplicaReader::new(JobId(of.job_id), of.task_index, attempt);
        // One stream that wrote something is enough.
        for source in self.want.sources.iter().take(COPIES_TRIED_MAX) {
            let rank = self.first_rank.saturating_add(source.local_rank);
            let stream = source.stream();
            let offset = source.offset;
            if reader.read(&self.api, rank, stream, offset).await.is_some()
                || reader.is_complete(&self.api, rank, stream, offset).await
            {
                self.copies = Some(reader);
                return;
            }
        }
    }

    /// Whether it answers without the node.
    pub(crate) fn has_copies(&self) -> bool {
        self.copies.is_some() || self.evacuated.is_some() || self.over
    }

    /// Tells the next piece of the copies.
    async fn next_copy(&mut self) {
        let (not_copied, gone) = if self.is_removed() {
            (REMOVED_NOT_COPIED, REMOVED_REPLICA)
        } else {
            (NOT_COPIED, MACHINE_GONE)
        };
        let Some(reader) = &mut self.copies else { return };
        let Some(source) = self.want.sources.first_mut() else {
            self.over = true;
            return;
        };
        let stream = source.stream;
        let offset = source.offset;
        let rank = self.first_rank.saturating_add(source.local_rank);
        let found = match self.want.tail_lines {
            0 => reader.read(&self.api, rank, source.stream(), offset).await,
            lines => {
                let end = reader.read_end(&self.api, rank, source.stream(), offset).await;
                end.map(|(begin, mut bytes)| {
                    let at = last_lines_at(&bytes, lines);
                    (begin + at as u64, bytes.split_off(at).into())
                })
            }
        };
        let is_tail = self.want.tail_lines > 0;
        let gap = |offset, len, reason: &str| {
            let reason = reason.to_string();
            logs_response::What::Gap(v1::LogGap { rank, stream, offset, len, reason })
        };
        match found {
            Some((at, data)) if !data.is_empty() => {
                if at > offset && !is_tail {
                    self.out.push_back(gap(offset, at - offset, not_copied));
                }
                source.offset = at + data.len() as u64;
                let chunk = v1::LogChunk { rank, stream, offset: at, data, written_wall_ms: 0 };
                self.out.push_back(logs_response::What::Chunk(chunk));
                if !is_tail {
                    return;
                }
            }
            Some(_) | None => {}
        }
        let offset = source.offset;
        let complete = reader.is_complete(&self.api, rank, source.stream(), offset).await;
        if !complete {
            self.out.push_back(gap(offset, 0, gone));
        }
        let end = v1::LogEnd { rank, stream, offset, complete };
        self.out.push_back(logs_response::What::End(end));
        self.want.sources.remove(0);
    }

    /// Whether the attempt can still write something.
    fn may_write_more(&self) -> bool {
        let assignment = self.want.assignment.unwrap_or_default();
        let (_, state) = self.api.raft.state();
        state.allocations.get(AllocationId(assignment.allocation_id)).is_some()
    }

    /// Nothing more comes from this machine.
    fn abandon(&mut self, why: Refusal) -> Result<(), Refusal> {
        if self.alone {
            return Err(why);
        }
        self.end_with(why.message());
        Ok(())
    }

    /// Ends all streams as incomplete.
    fn end_with(&mut self, why: &str) {
        self.over = true;
        self.report_gap(why);
        let ends = self.want.sources.iter().map(|source| {
            logs_response::What::End(v1::LogEnd {
                rank: self.first_rank.saturating_add(source.local_rank),
                stream: source.stream,
                offset: source.offset,
                complete: false,
            })
        });
        self.out.extend(ends);
    }

    /// Says why nothing comes at present; how much it is that is missing is not known.
    fn report_gap(&mut self, why: &str) {
        let gaps = self.want.sources.iter().map(|source| {
            logs_response::What::Gap(v1::LogGap {
                rank: self.first_rank.saturating_add(source.local_rank),
                stream: source.stream,
                offset: source.offset,
                len: 0,
                reason: why.to_string(),
            })
        });
        self.out.extend(gaps);
    }

    /// Takes a message of the agent, and remembers how far each stream is.
    fn take(&mut self, what: What) -> Result<(), Refusal> {
        let rank = |local: u32| self.first_rank.saturating_add(local);
        let (place, upto, told) = match what {
            What::Log(log) => {
                let upto = log.offset.saturating_add(log.data.len() as u64);
                let told = logs_response::What::Chunk(v1::LogChunk {
                    rank: rank(log.local_rank),
                    stream: log.stream,
                    offset: log.offset,
                    data: log.data,
                    written_wall_ms: log.written_wall_ms,
                });
                ((log.local_rank, log.stream), Some(upto), told)
            }
            What::LogGap(gap) => {
                let upto = gap.offset.saturating_add(gap.len);
                let told = logs_response::What::Gap(v1::LogGap {
                    rank: rank(gap.local_rank),
                    stream: gap.stream,
                    offset: gap.offset,
                    len: gap.len,
                    reason: gap.reason,
                });
                ((gap.local_rank, gap.stream), Some(upto), told)
            }
            What::LogEnd(end) => {
                let told = logs_response::What::End(v1::LogEnd {
                    rank: rank(end.local_rank),
                    stream: end.stream,
                    offset: end.offset,
                    complete: end.complete,
                });
                ((end.local_rank, end.stream), None, told)
            }
            What::Error(_)
            | What::Ticket(_)
            | What::Files(_)
            | What::File(_)
            | What::Exec(_)
            | What::Forward(_)
            | What::SetupLog(_)
            | What::FileWritten(_)
            | What::OutputRemoved(_)
            | What::OutputSizes(_)
            | What::Uncopied(_)
            | What::Served(_)
            | What::Images(_)
            | What::ImagePulled(_)
            | What::ImageRemoved(_)
            | What::GangPiece(_)
            | What::Samples(_)
            | What::Checkpoint(_)
            | What::End(_) => {
                return Err(unexpected_reply());
            }
        };
        let is =
            |source: &yard_proto::internal::LogSource| (source.local_rank, source.stream) == place;
        match upto {
            Some(upto) => {
                for source in self.want.sources.iter_mut().filter(|source| is(source)) {
                    source.offset = upto;
                }
            }
            None => self.want.sources.retain(|source| !is(source)),
        }
        self.out.push_back(told);
        Ok(())
    }
}

fn question(
    api: &Api,
    user: Option<PrincipalId>,
    node: NodeId,
    want: &LogWant,
) -> BoxFuture<'static, Result<Answer, AskError>> {
    let api = api.clone();
    let want = want.clone();
    async move {
        let asked = ask(&api, node, user, member_data::What::Log(want));
        let answer = unless_node_lost(&api, node, asked).await;
        answer.unwrap_or_else(|| Err(AskError::not_in_touch(&api, node)))
    }
    .boxed()
}

/// Waits for something from a machine; none: the machine was given up meanwhile. Its connections
/// may seem to be open for long.
async fn unless_node_lost<T>(api: &Api, node: NodeId, wait: impl Future<Output = T>) -> Option<T> {
    tokio::pin!(wait);
    loop {
        tokio::select! {
            done = &mut wait => return Some(done),
            () = sleep(LOOK) => if is_away(api, node) { return None },
        }
    }
}

fn gone(api: &Api, node: NodeId) -> Status {
    Status::unavailable(AskError::not_in_touch(api, node).to_string())
}

/// Waits until the first of these machines answers. The others may take their time.
///
/// # Errors
/// If none of them does: what the first one said.
pub(crate) async fn first_answer(shares: &mut [NodeLogs]) -> Result<(), Refusal> {
    let all_failed = poll_fn(|cx| {
        let mut waits = false;
        for share in shares.iter_mut() {
            let done = Pin::new(&mut share.asked).poll(cx).is_ready();
            match Pin::new(&mut share.asked).output_mut() {
                Some(Ok(_)) => return Poll::Ready(false),
                Some(Err(_)) | None => waits |= !done,
            }
        }
        if waits { Poll::Pending } else { Poll::Ready(true) }
    })
    .await;
    if !all_failed {
        return Ok(());
    }
    let asked = shares.iter_mut().find_map(|share| {
        Some((Pin::new(&mut share.asked).take_output()?, is_away(&share.api, share.node)))
    });
    match asked {
        Some((Err(error @ AskError::NotInTouch { .. }), true)) => Err(Refusal::unavailable(
            format!("{error}, and no coordinator has a replica of these logs"),
        )),
        Some((Err(error), _)) => Err(error.into()),
        Some((Ok(_), _)) | None => {
            Err(Refusal::plain(Code::NotFound, "no rank of the attempt has a log"))
        }
    }
}
