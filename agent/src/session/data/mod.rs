//! Requests for logs, files, `exec` and `forward`: the agent dials back to the member that has one,
//! shows its ticket, hears the request, and answers it. Each has its own connection unless it is
//! small, so that no amount of output delays anything else.

mod attempt_ref;
mod checkpoint;
mod exec;
mod file_access;
mod files;
mod flow_control;
mod forward;
mod gang;
mod images;
mod kept_output;
mod logs;
mod merged;
mod output_listing;
mod safe_open;
mod samples;
mod serve;
mod setup;
mod stream_limits;
mod uncopied;
mod volume_visits;

pub(super) use attempt_ref::{needs_note, note};
pub(crate) use file_access::main as file_access_main;
pub(super) use output_listing::of_attempt as list_outputs;
pub(crate) use volume_visits::Visits;

use super::Shared;
use crate::cluster::link;
use std::sync::Arc;
use std::time::Duration;
use stream_limits::{Asker, Bounds, Full, StreamLimits, StreamPermit};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use yard_agent_shim::exec_client::ExecError;
use yard_common::id::MemberId;
use yard_common::limits::STREAM_QUEUE_LEN_MAX;
use yard_proto::internal::agent_data::What as Said;
use yard_proto::internal::member_data::What as Want;
use yard_proto::internal::{self, AgentData, DataCall, DataEnd, DataErrorKind, MemberData};

/// How long a member may take to say what it wants, and to take the end.
const PATIENCE: Duration = Duration::from_secs(10);

/// Pause before it is told that a limit is reached: whoever follows a job asks again at once.
const BUSY: Duration = Duration::from_secs(1);

/// Why a question is not answered, as the member is told.
#[derive(Debug)]
struct DataError {
    kind: DataErrorKind,
    message: String,
}

impl DataError {
    fn not_found(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::NotFound, message: message.into() }
    }

    fn not_allowed(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::NotAllowed, message: message.into() }
    }

    fn limit(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::Limit, message: message.into() }
    }

    fn busy(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::Busy, message: message.into() }
    }

    fn io(message: impl Into<String>) -> DataError {
        DataError { kind: DataErrorKind::Io, message: message.into() }
    }
}

impl From<ExecError> for DataError {
    fn from(error: ExecError) -> DataError {
        match &error {
            ExecError::Nobody => DataError::not_found(error.to_string()),
            ExecError::Io(source) => DataError::io(format!("{error}: {source}")),
            ExecError::Strange => DataError::io(error.to_string()),
        }
    }
}

/// Why there is nothing more to send: the member is gone, or does not want it any more.
#[derive(Debug)]
struct Gone;

/// Where answers go.
#[derive(Clone, Debug)]
struct Answers(mpsc::Sender<AgentData>);

impl Answers {
    async fn send(&self, what: Said) -> Result<(), Gone> {
        self.0.send(AgentData { what: Some(what) }).await.map_err(|_| Gone)
    }

    /// A permit for one more answer, for whoever does other things until there is one.
    async fn reserve(&self) -> Result<AnswerPermit<'_>, Gone> {
        self.0.reserve().await.map(AnswerPermit).map_err(|_| Gone)
    }
}

/// The permit to send one answer.
#[must_use]
struct AnswerPermit<'a>(mpsc::Permit<'a, AgentData>);

impl AnswerPermit<'_> {
    fn fill(self, what: Said) {
        self.0.send(AgentData { what: Some(what) });
    }
}

/// An answer that was not given whole.
#[derive(Debug)]
enum Cut {
    /// The member is told.
    Error(DataError),
    /// Nobody is left to be told.
    Gone,
}

impl From<DataError> for Cut {
    fn from(error: DataError) -> Cut {
        Cut::Error(error)
    }
}

impl From<Gone> for Cut {
    fn from(Gone: Gone) -> Cut {
        Cut::Gone
    }
}

/// The questions that are being answered. They outlive the control stream that brought them.
#[derive(Debug)]
pub(super) struct DataCalls {
    shared: Arc<Shared>,
    questions: StreamLimits,
    refusals: StreamLimits,
    sessions: StreamLimits,
    running: JoinSet<()>,
}

impl DataCalls {
    pub(super) fn new(shared: Arc<Shared>) -> DataCalls {
        DataCalls {
            shared,
            questions: StreamLimits::new(Bounds::QUESTIONS),
            refusals: StreamLimits::new(Bounds::REFUSALS),
            sessions: StreamLimits::new(Bounds::SESSIONS),
            running: JoinSet::new(),
        }
    }

    /// Begins to answer one, or to say that a limit is reached.
    pub(super) fn answer(&mut self, call: DataCall) {
        while let Some(ended) = self.running.try_join_next() {
            note_panic(ended);
        }
        let (permit, full) = match self.questions.take(call.user_id) {
            Ok(permit) => (permit, None),
            Err(full) => match self.refusals.take(call.user_id) {
                Ok(permit) => (permit, Some(full)),
                Err(_) => {
                    // The member's patience ends it.
                    tracing::warn!(
                        user = call.user_id,
                        "dropped a data request: too many are in progress"
                    );
                    return;
                }
            },
        };
        let (shared, sessions) = (self.shared.clone(), self.sessions.clone());
        self.running.spawn(async move {
            let member = call.member_id;
            if let Err(error) = serve(&shared, call, (permit, full), &sessions).await {
                tracing::warn!(member, error, "cannot serve a data request");
            }
        });
    }

    /// Stops all.
    pub(super) async fn stop(&mut self) {
        self.running.abort_all();
        while let Some(ended) = self.running.join_next().await {
            note_panic(ended);
        }
    }
}

fn note_panic(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a data request handler panicked");
    }
}

/// Answers a question, or says which limit is reached.
async fn serve(
    shared: &Arc<Shared>,
    call: DataCall,
    (permit, full): (StreamPermit, Option<Full>),
    sessions: &StreamLimits,
) -> Result<(), String> {
    let address = shared.cluster.rosters.reachable(&call.address);
    let (member, through) = (MemberId(call.member_id), shared.cluster.relay_for(&address));
    let connections = &shared.cluster.connections;
    let client = match call.is_small && connections.reached_at(&address) == Some(member) {
        true => connections.standing(member, &address),
        false => link::client_by(through.as_deref(), member, &address, &shared.cluster.tls),
    };
    let mut client = client.map_err(|error| error.to_string())?;
    let (out, queue) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
    let answers = Answers(out);
    let late = |_| "the coordinator does not respond".to_string();
    let gone = |Gone| "the coordinator disconnected".to_string();
    // The ticket is there before the stream is.
    answers.send(Said::Ticket(call.ticket)).await.map_err(gone)?;
    let opened = timeout(PATIENCE, client.data(ReceiverStream::new(queue))).await;
    let opened = opened.map_err(late)?.map_err(|status| link::describe_status(&status))?;
    let mut wants = opened.into_inner();
    let want = timeout(PATIENCE, wants.message()).await.map_err(late)?;
    let want = want.map_err(|status| link::describe_status(&status))?;
    let Some(want) = want.and_then(|want| want.what) else {
        return Err("the coordinator sent no request".into());
    };
    // Until the member has taken everything. A link of a gang lasts as long as its job, and would
    // leave no place for questions; its bound is that of the member.
    let _permit = Some(permit).filter(|_| !matches!(want, Want::Gang(_)));
    let node = &shared.name;
    let outcome = async {
        if let Some(full) = full {
            sleep(BUSY).await;
            return Err(limit_reached(node, "questions", full));
        }
        let session = |asker: Asker| {
            sessions.take(asker).map_err(|full| limit_reached(node, "sessions", full))
        };
        match want {
            Want::Exec(want) => {
                let _permit = session(call.user_id)?;
                exec::answer(shared, want, &answers, &mut wants).await
            }
            Want::Forward(want) => {
                let _permit = session(call.user_id)?;
                forward::answer(shared, want, &answers, &mut wants).await
            }
            Want::Gang(want) => gang::answer(shared, want, &answers, &mut wants).await,
            Want::WriteFiles(want) => files::write(shared, want, &answers, &mut wants).await,
            want => tokio::select! {
                answered = answer(shared, want, &answers) => answered,
                () = unwanted(&mut wants) => Err(Cut::Gone),
            },
        }
    };
    let answered = tokio::select! {
        answered = outcome => answered,
        // The member has given the stream up. Until a session has begun, nobody else looks.
        () = answers.0.closed() => return Ok(()),
    };
    let end = match answered {
        Ok(()) => Said::End(DataEnd {}),
        Err(Cut::Error(DataError { kind, message })) => {
            tracing::debug!(?kind, message, "data request failed");
            Said::Error(internal::DataError { kind: kind.into(), message })
        }
        Err(Cut::Gone) => return Ok(()),
    };
    answers.send(end).await.map_err(gone)?;
    drop(answers);
    // What was sent must arrive before the connection goes, however long its reader takes. The
    // member ends the stream as soon as nothing of it is wanted any more; a dead one does not
    // answer pings. What a client still types comes first.
    while let Ok(Some(_)) = wants.message().await {}
    Ok(())
}

fn limit_reached(node: &str, what: &str, full: Full) -> Cut {
    DataError::busy(format!("node {node} cannot accept more {what} from you now: {full}")).into()
}

/// Waits until the member ends the stream. A second question ends it too.
async fn unwanted(wants: &mut Streaming<MemberData>) {
    let _ = wants.message().await;
}

async fn answer(shared: &Arc<Shared>, want: Want, answers: &Answers) -> Result<(), Cut> {
    match want {
        Want::Log(want) => logs::answer(shared, want, answers).await,
        Want::Files(want) => files::list(shared, want, answers).await,
        Want::File(want) => files::read(shared, want, answers).await,
        Want::Samples(want) => samples::answer(shared, want, answers).await,
        Want::Checkpoint(want) => checkpoint::answer(shared, want, answers).await,
        Want::SetupLog(want) => setup::answer(shared, want, answers).await,
        Want::RemoveOutput(want) => kept_output::remove_all(shared, want, answers).await,
        Want::OutputSizes(want) => kept_output::sizes(shared, want, answers).await,
        Want::Uncopied(want) => uncopied::answer(shared, want, answers).await,
        Want::Serve(want) => serve::answer(shared, want, answers).await,
        Want::Image(want) => images::answer(shared, want, answers).await,
        Want::Exec(_)
        | Want::Forward(_)
        | Want::Gang(_)
        | Want::WriteFiles(_)
        | Want::FileInput(_)
        | Want::ExecInput(_)
        | Want::ForwardInput(_)
        | Want::GangPiece(_) => {
            Err(DataError::not_allowed("unexpected message at the start of a data request").into())
        }
    }
}

/// Runs what may wait for a disk where nobody else waits.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DataError> + Send + 'static,
) -> Result<T, DataError> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|error| Err(DataError::io(format!("the request was interrupted: {error}"))))
}
