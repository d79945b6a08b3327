//! Port forwarding to a process of an assignment.
//!
//! **Invariant:** only what the assignment itself listens on is reached. Anything else that listens
//! on the machine is somebody else's.

use super::attempt_ref::AttemptRef;
use super::flow_control::{self, Received, Sink};
use super::{Answers, Cut, DataError, Gone, blocking};
use crate::session::Shared;
use bytes::Bytes;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;
use yard_agent_base::listening_ports;
use yard_agent_shim::exec_client::{self, ExecClient, ExecError};
use yard_agent_shim::shim::message::{ExecReply, ExecRequest};
use yard_common::limits::EXEC_CHUNK_BYTES_MAX;
use yard_proto::internal::agent_data::What as Said;
use yard_proto::internal::member_data::What as Want;
use yard_proto::internal::{ForwardWant, MemberData};
use yard_proto::v1::forward_input::What as Input;
use yard_proto::v1::forward_output::What as Output;
use yard_proto::v1::{ForwardEnd, ForwardInput, ForwardOpened, ForwardOutput, VisitGrant};

/// How long a process may take to accept.
const PATIENCE: Duration = Duration::from_secs(5);
/// How often it is looked whether somebody listens by now.
const LOOK: Duration = Duration::from_millis(200);

/// Connects, and carries bytes to and fro until the process closes, or nobody wants it any more.
pub(super) async fn answer(
    shared: &Arc<Shared>,
    want: ForwardWant,
    answers: &Answers,
    inputs: &mut Streaming<MemberData>,
) -> Result<(), Cut> {
    let attempt_ref = AttemptRef::new(shared, want.assignment)?;
    let port = u16::try_from(want.port).ok().filter(|port| *port > 0);
    let port = port.ok_or_else(|| DataError::not_found(format!("invalid port {}", want.port)))?;
    let address = find(shared, &attempt_ref, port, Duration::from_millis(want.wait_ms)).await?;
    let opened =
        Output::Opened(ForwardOpened { attempt: attempt_ref.attempt.0, node: String::new() });
    // A probe must not connect: debuggers such as debugpy serve only their first connection.
    if want.probe {
        return Ok(say(answers, opened).await?);
    }
    let refused = |error| DataError::io(format!("cannot connect to port {port}: {error}"));
    let late = |_| DataError::io(format!("cannot connect to port {port}: timed out"));
    let stream = timeout(PATIENCE, TcpStream::connect(listening_ports::reached_at(address))).await;
    let stream = stream.map_err(late)?.map_err(refused)?;
    // Small answers of an interactive program must not wait for the next ones.
    let _ = stream.set_nodelay(true);
    say(answers, opened).await?;
    let (from, to) = stream.into_split();
    tokio::select! {
        carried = carry_out(from, answers) => Ok(carried?),
        cut = flow_control::carry(Sink::Port(to), inputs, answers, grants, sent) => Err(cut),
    }
}

/// Where a process of the assignment listens on a port, as soon as one does.
async fn find(
    shared: &Arc<Shared>,
    attempt_ref: &AttemptRef,
    port: u16,
    patience: Duration,
) -> Result<SocketAddr, Cut> {
    let begun = Instant::now();
    loop {
        let home = shared.paths.shim(attempt_ref.id);
        let asked = blocking(move || Ok(exec_client::ask(&home, &ExecRequest::Members, &[])?));
        let mut shim = ExecClient::new(asked.await?).map_err(DataError::from)?;
        let ExecReply::Members(members) = shim.receive().await.map_err(DataError::from)? else {
            return Err(DataError::from(ExecError::Strange).into());
        };
        let theirs = blocking(move || Ok(listening_ports::of(&members))).await?;
        if let Some(found) = theirs.iter().find(|address| address.port() == port) {
            return Ok(*found);
        }
        if begun.elapsed() >= patience {
            return Err(DataError::not_found(nobody(port, &theirs)).into());
        }
        sleep(LOOK).await;
    }
}

/// Why a port is not reached, with those that would be.
fn nobody(port: u16, theirs: &[SocketAddr]) -> String {
    let mut ports: Vec<u16> = theirs.iter().map(SocketAddr::port).collect();
    ports.sort_unstable();
    ports.dedup();
    let ports: Vec<String> = ports.iter().take(16).map(u16::to_string).collect();
    match ports.is_empty() {
        true => format!("no process of the job listens on port {port}, or on any other"),
        false => {
            format!(
                "no process of the job listens on port {port}; the job listens on {}",
                ports.join(", ")
            )
        }
    }
}

async fn say(answers: &Answers, what: Output) -> Result<(), Gone> {
    answers.send(Said::Forward(ForwardOutput { what: Some(what) })).await
}

async fn carry_out(mut from: OwnedReadHalf, answers: &Answers) -> Result<(), Gone> {
    let mut buffer = vec![0; EXEC_CHUNK_BYTES_MAX];
    loop {
        match from.read(&mut buffer).await {
            Ok(count) if count > 0 => {
                say(answers, Output::Data(Bytes::copy_from_slice(&buffer[..count]))).await?;
            }
            Ok(_) | Err(_) => return say(answers, Output::End(ForwardEnd {})).await,
        }
    }
}

/// What is sent.
fn sent(data: MemberData) -> Received {
    // Something of a newer version has no input.
    let Some(Want::ForwardInput(ForwardInput { what: Some(input) })) = data.what else {
        return Received::Nothing;
    };
    match input {
        Input::Data(bytes) => Received::Bytes(bytes),
        Input::End(_) => Received::End,
        Input::Start(_) => Received::Nothing,
    }
}

fn grants(bytes: u64) -> Said {
    Said::Forward(ForwardOutput { what: Some(Output::Grant(VisitGrant { bytes })) })
}
