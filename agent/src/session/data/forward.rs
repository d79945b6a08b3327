//! Port forwarding to a process of an assignment.
//!
//! **Invariant:** only ports on which the assignment's own processes listen can be reached, never
//! those of other processes on the node.

use super::attempt_ref::AttemptRef;
use super::flow_control::{self, ClientInput, Sink};
use super::{DataError, Disconnected, ReplySender, ServeError, run_blocking};
use crate::session::SessionState;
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
use yard_agent_shim::exec_client::{self, ExecError, ExecReplyReader};
use yard_agent_shim::shim::message::{ExecReply, ExecRequest};
use yard_common::limits::EXEC_CHUNK_BYTES_MAX;
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::coordinator_data_message::Payload as Request;
use yard_proto::internal::{CoordinatorDataMessage, PortForwardRequest};
use yard_proto::v1::forward_input::What as Input;
use yard_proto::v1::forward_output::What as Output;
use yard_proto::v1::{ForwardEnd, ForwardInput, ForwardOpened, ForwardOutput, VisitGrant};

/// How long a process may take to accept the connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check whether a process listens on the port yet.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of ports that an error message lists.
const LISTED_PORTS_MAX: usize = 16;

/// Connects to the port, and relays data until the process closes the connection or the client
/// disconnects.
pub(super) async fn handle_request(
    session: &Arc<SessionState>,
    request: PortForwardRequest,
    replies: &ReplySender,
    inputs: &mut Streaming<CoordinatorDataMessage>,
) -> Result<(), ServeError> {
    let attempt_ref = AttemptRef::new(session, request.assignment)?;
    let port = u16::try_from(request.port).ok().filter(|port| *port > 0);
    let port =
        port.ok_or_else(|| DataError::not_found(format!("invalid port {}", request.port)))?;
    let address =
        wait_for_listener(session, &attempt_ref, port, Duration::from_millis(request.wait_ms))
            .await?;
    // The coordinator fills in the node's name.
    let opened_reply =
        Output::Opened(ForwardOpened { attempt: attempt_ref.attempt.0, node: String::new() });
    // With `probe_only`, the client only asks whether the port has a listener. Do not connect then:
    // debuggers such as debugpy serve only their first connection.
    if request.probe_only {
        return Ok(send_reply(replies, opened_reply).await?);
    }
    let connect_error = |error| DataError::io(format!("cannot connect to port {port}: {error}"));
    let timeout_error = |_| DataError::io(format!("cannot connect to port {port}: timed out"));
    let stream =
        timeout(CONNECT_TIMEOUT, TcpStream::connect(listening_ports::connect_address(address)))
            .await;
    let stream = stream.map_err(timeout_error)?.map_err(connect_error)?;
    // Disable Nagle's algorithm, which would delay interactive traffic.
    let _ = stream.set_nodelay(true);
    send_reply(replies, opened_reply).await?;
    let (port_reader, port_writer) = stream.into_split();
    let sink = Sink::Port(port_writer);
    tokio::select! {
        result = relay_port_output(port_reader, replies) => Ok(result?),
        error = flow_control::forward_input(sink, inputs, replies, grant_reply, classify_input) => {
            Err(error)
        }
    }
}

/// Waits until a process of the assignment listens on a port. Returns the address of the listening
/// socket.
async fn wait_for_listener(
    session: &Arc<SessionState>,
    attempt_ref: &AttemptRef,
    port: u16,
    time_limit: Duration,
) -> Result<SocketAddr, ServeError> {
    let started_at = Instant::now();
    loop {
        let shim_dir = session.paths.shim_dir(attempt_ref.assignment_id);
        let shim_connection = run_blocking(move || {
            Ok(exec_client::send_request(&shim_dir, &ExecRequest::ListProcesses, &[])?)
        })
        .await?;
        let mut shim = ExecReplyReader::new(shim_connection).map_err(DataError::from)?;
        let ExecReply::ProcessIds(pids) = shim.receive().await.map_err(DataError::from)? else {
            return Err(DataError::from(ExecError::InvalidReply).into());
        };
        let listening_addresses =
            run_blocking(move || Ok(listening_ports::listening_addresses(&pids))).await?;
        if let Some(address) = listening_addresses.iter().find(|address| address.port() == port) {
            return Ok(*address);
        }
        if started_at.elapsed() >= time_limit {
            return Err(
                DataError::not_found(no_listener_message(port, &listening_addresses)).into()
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The error for a port without a listener. It lists the ports that have one.
fn no_listener_message(port: u16, listening_addresses: &[SocketAddr]) -> String {
    let mut ports: Vec<u16> = listening_addresses.iter().map(SocketAddr::port).collect();
    ports.sort_unstable();
    ports.dedup();
    let ports: Vec<String> = ports.iter().take(LISTED_PORTS_MAX).map(u16::to_string).collect();
    if ports.is_empty() {
        format!("no process of the job listens on port {port}, or on any other")
    } else {
        format!(
            "no process of the job listens on port {port}; the job listens on {}",
            ports.join(", ")
        )
    }
}

async fn send_reply(replies: &ReplySender, output: Output) -> Result<(), Disconnected> {
    replies.send(Reply::Forward(ForwardOutput { what: Some(output) })).await
}

/// Relays the process's output to the client, until the process closes the connection.
async fn relay_port_output(
    mut port_reader: OwnedReadHalf,
    replies: &ReplySender,
) -> Result<(), Disconnected> {
    let mut buffer = vec![0; EXEC_CHUNK_BYTES_MAX];
    loop {
        match port_reader.read(&mut buffer).await {
            Ok(read_bytes) if read_bytes > 0 => {
                send_reply(replies, Output::Data(Bytes::copy_from_slice(&buffer[..read_bytes])))
                    .await?;
            }
            Ok(_) | Err(_) => return send_reply(replies, Output::End(ForwardEnd {})).await,
        }
    }
}

/// Classifies a message from the client.
fn classify_input(message: CoordinatorDataMessage) -> ClientInput {
    // An input type that only a newer version knows decodes as `None`.
    let Some(Request::ForwardInput(ForwardInput { what: Some(input) })) = message.payload else {
        return ClientInput::Ignored;
    };
    match input {
        Input::Data(bytes) => ClientInput::Bytes(bytes),
        Input::End(_) => ClientInput::End,
        Input::Start(_) => ClientInput::Ignored,
    }
}

/// The flow-control reply that allows the client to send this many more bytes. The API calls a
/// forwarded stream a *visit*.
fn grant_reply(granted_bytes: u64) -> Reply {
    Reply::Forward(ForwardOutput { what: Some(Output::Grant(VisitGrant { bytes: granted_bytes })) })
}
