//! `yard exec`: runs a program next to a rank, and relays its input and output.

use super::attempt_ref::AttemptRef;
use super::flow_control::{self, ClientInput, Sink};
use super::{DataError, Disconnected, ReplySender, ServeError, run_blocking};
use crate::session::SessionState;
use bytes::Bytes;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::pty::{Winsize, openpty};
use nix::unistd::{Uid, fchown, pipe2};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use tokio::io::unix::AsyncFd;
use tonic::Streaming;
use yard_agent_shim::exec_client::{self, ExecError, ExecReplyReader};
use yard_agent_shim::shim::message::{ExecProgram, ExecReply, ExecRequest};
use yard_agent_sys as sys;
use yard_common::limits::{EXEC_CHUNK_BYTES_MAX, TERMINAL_SIZE_MAX};
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::coordinator_data_message::Payload as Request;
use yard_proto::internal::{CoordinatorDataMessage, StartExecRequest};
use yard_proto::v1::exec_input::What as Input;
use yard_proto::v1::exec_output::What as Output;
use yard_proto::v1::{ExecEnded, ExecInput, ExecOutput, ExecStarted, TerminalSize, VisitGrant};
use yard_runtime::shutdown::CancellationToken;

/// The limit on bytes read from an output stream after the program has exited, since its background
/// processes may keep writing forever. The limit is larger than the buffer of a pipe or a terminal.
const AFTER_EXIT_BYTES_MAX: usize = 1 << 20;

/// The agent's ends of a program's standard streams.
#[derive(Debug)]
struct AsyncStdio {
    stdin: AsyncFd<File>,
    stdout: AsyncFd<File>,
    /// `None` on a terminal, where stderr is merged with stdout.
    stderr: Option<AsyncFd<File>>,
    /// The terminal's master side, for resizing.
    terminal_master: Option<File>,
}

/// The descriptors of [`AsyncStdio`], before they are registered with the Tokio runtime.
#[derive(Debug)]
struct StdioFds {
    stdin: OwnedFd,
    stdout: OwnedFd,
    stderr: Option<OwnedFd>,
    terminal_master: Option<OwnedFd>,
}

/// Runs a program until it exits or the client disconnects.
pub(super) async fn handle_request(
    session: &Arc<SessionState>,
    request: StartExecRequest,
    replies: &ReplySender,
    inputs: &mut Streaming<CoordinatorDataMessage>,
) -> Result<(), ServeError> {
    let attempt_ref = AttemptRef::new(session, request.assignment)?;
    let start_request = request.start.unwrap_or_default();
    let program = ExecProgram {
        task: attempt_ref.task,
        attempt: attempt_ref.attempt,
        local_rank: request.local_rank,
        arguments: start_request.words,
        is_on_terminal: start_request.terminal.is_some(),
        term: Some(start_request.term).filter(|term| !term.is_empty()),
    };
    let shim_dir = session.paths.shim_dir(attempt_ref.assignment_id);
    let owner_uid = attempt_ref.owner_uid();
    let send_to_shim = run_blocking(move || {
        let (agent_fds, child_fds) = match start_request.terminal {
            Some(size) => open_terminal(size, owner_uid),
            None => open_pipes(owner_uid),
        }
        .map_err(|error| {
            DataError::io(format!("cannot create the command's terminal or pipes: {error}"))
        })?;
        let shim_socket =
            exec_client::send_request(&shim_dir, &ExecRequest::Run(program), &child_fds)?;
        Ok((agent_fds, shim_socket))
    });
    let (agent_fds, shim_socket) = send_to_shim.await?;
    let mut shim = ExecReplyReader::new(shim_socket).map_err(DataError::from)?;
    match shim.receive().await.map_err(DataError::from)? {
        ExecReply::Started => {}
        ExecReply::Refused(problem) => return Err(DataError::not_found(problem).into()),
        ExecReply::Exited(_) | ExecReply::ProcessIds(_) | ExecReply::CheckpointRequested(_) => {
            return Err(DataError::from(ExecError::InvalidReply).into());
        }
    }
    let stdio = AsyncStdio::new(agent_fds).map_err(|error| DataError::io(error.to_string()))?;
    // The coordinator fills in the node's name.
    let started_reply = ExecStarted { attempt: attempt_ref.attempt.0, node: String::new() };
    send_reply(replies, Output::Started(started_reply)).await?;
    let exit_code = relay_stdio(stdio, &mut shim, replies, inputs).await?;
    send_reply(replies, Output::Ended(ExecEnded { code: exit_code })).await?;
    Ok(())
}

async fn send_reply(replies: &ReplySender, output: Output) -> Result<(), Disconnected> {
    replies.send(Reply::Exec(ExecOutput { what: Some(output) })).await
}

/// Relays input and output. Returns the exit code once all output has been queued.
async fn relay_stdio(
    stdio: AsyncStdio,
    shim: &mut ExecReplyReader,
    replies: &ReplySender,
    inputs: &mut Streaming<CoordinatorDataMessage>,
) -> Result<i32, ServeError> {
    // Cancelled when the program has exited.
    let exit_token = CancellationToken::new();
    let AsyncStdio { stdin, stdout, stderr, terminal_master } = stdio;
    let send_streams = async {
        let send_stdout = send_output(&stdout, &exit_token, Output::Stdout, replies);
        let send_stderr = async {
            match &stderr {
                Some(stderr) => send_output(stderr, &exit_token, Output::Stderr, replies).await,
                None => Ok(()),
            }
        };
        tokio::try_join!(send_stdout, send_stderr).map(drop)
    };
    let wait_for_exit = async {
        loop {
            if let ExecReply::Exited(exit_code) = shim.receive().await? {
                exit_token.cancel();
                return Ok::<i32, ExecError>(exit_code);
            }
        }
    };
    let run_to_completion = async {
        let (send_result, exit_code) = tokio::join!(send_streams, wait_for_exit);
        send_result?;
        Ok(exit_code.map_err(DataError::from)?)
    };
    let classify = |message| classify_input_or_resize(message, terminal_master.as_ref());
    let sink = Sink::Program(stdin);
    tokio::select! {
        exit_code = run_to_completion => exit_code,
        error = flow_control::forward_input(sink, inputs, replies, grant_reply, classify) => {
            Err(error)
        }
    }
}

/// Sends the program's stdout or stderr. The program's exit cancels `exit_token`; this function
/// then sends the remaining data, and returns. It does not wait for background processes, which may
/// keep the stream open forever.
async fn send_output(
    stream: &AsyncFd<File>,
    exit_token: &CancellationToken,
    wrap_chunk: fn(Bytes) -> Output,
    replies: &ReplySender,
) -> Result<(), Disconnected> {
    let mut buffer = vec![0; EXEC_CHUNK_BYTES_MAX];
    let mut bytes_allowed_after_exit = AFTER_EXIT_BYTES_MAX;
    loop {
        let read_result = if exit_token.is_cancelled() {
            stream.get_ref().read(&mut buffer)
        } else {
            let mut ready = tokio::select! {
                ready = stream.readable() => match ready {
                    Ok(ready) => ready,
                    Err(_) => return Ok(()),
                },
                () = exit_token.cancelled() => continue,
            };
            match ready.try_io(|stream| stream.get_ref().read(&mut buffer)) {
                Ok(read_result) => read_result,
                Err(_would_block) => continue,
            }
        };
        match read_result {
            Ok(0) => return Ok(()),
            Ok(read_bytes) => {
                send_reply(replies, wrap_chunk(Bytes::copy_from_slice(&buffer[..read_bytes])))
                    .await?;
                if exit_token.is_cancelled() {
                    bytes_allowed_after_exit = bytes_allowed_after_exit.saturating_sub(read_bytes);
                    if bytes_allowed_after_exit == 0 {
                        return Ok(());
                    }
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            // The program has exited and no data remains, or all processes have closed the
            // terminal.
            Err(_) => return Ok(()),
        }
    }
}

/// Classifies a message from the client. A resize is applied to the terminal here, and needs no
/// further handling.
fn classify_input_or_resize(
    message: CoordinatorDataMessage,
    terminal: Option<&File>,
) -> ClientInput {
    // An input type that only a newer version knows decodes as `None`.
    let Some(Request::ExecInput(ExecInput { what: Some(input) })) = message.payload else {
        return ClientInput::Ignored;
    };
    match input {
        Input::Stdin(bytes) => ClientInput::Bytes(bytes),
        // Only a pipe is closed at the end of the input; a terminal stays open.
        Input::End(_) if terminal.is_none() => ClientInput::End,
        Input::Size(size) => {
            if let Some(terminal) = terminal {
                // A failed resize is harmless.
                let _ = sys::set_terminal_size(terminal.as_fd(), &to_winsize(size));
            }
            ClientInput::Ignored
        }
        Input::End(_) | Input::Start(_) => ClientInput::Ignored,
    }
}

/// The flow-control reply that allows the client to send this many more bytes. In the name
/// `VisitGrant` of the public API, a *visit* is an exec or port-forward stream.
fn grant_reply(granted_bytes: u64) -> Reply {
    Reply::Exec(ExecOutput { what: Some(Output::Grant(VisitGrant { bytes: granted_bytes })) })
}

fn to_winsize(size: TerminalSize) -> Winsize {
    let clamp = |value: u32| u16::try_from(value.min(TERMINAL_SIZE_MAX)).unwrap_or(u16::MAX);
    let ws_col = clamp(size.columns);
    let ws_row = clamp(size.rows);
    Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 }
}

/// Opens a pseudo-terminal that belongs to the job's user. Returns the agent's ends, and the
/// program's stdin, stdout and stderr.
fn open_terminal(
    size: TerminalSize,
    owner_uid: Option<u32>,
) -> io::Result<(StdioFds, [OwnedFd; 3])> {
    let pty = openpty(Some(&to_winsize(size)), None)?;
    set_close_on_exec(&pty.master)?;
    set_close_on_exec(&pty.slave)?;
    if let Some(uid) = owner_uid
        && nix::unistd::geteuid().is_root()
    {
        // Keep the `tty` group, which has write access.
        fchown(&pty.slave, Some(Uid::from_raw(uid)), None)?;
    }
    let child_fds = [pty.slave.try_clone()?, pty.slave.try_clone()?, pty.slave];
    let agent_fds = StdioFds {
        stdin: pty.master.try_clone()?,
        terminal_master: Some(pty.master.try_clone()?),
        stdout: pty.master,
        stderr: None,
    };
    Ok((agent_fds, child_fds))
}

/// Creates pipes that belong to the job's user, so that the program can reopen `/dev/stdout`.
/// Returns the agent's ends, and the program's stdin, stdout and stderr.
fn open_pipes(owner_uid: Option<u32>) -> io::Result<(StdioFds, [OwnedFd; 3])> {
    let owner_uid = owner_uid.filter(|_| nix::unistd::geteuid().is_root()).map(Uid::from_raw);
    let open_pipe = || {
        let (read_end, write_end) = pipe2(OFlag::O_CLOEXEC)?;
        if owner_uid.is_some() {
            fchown(&read_end, owner_uid, None)?;
        }
        Ok::<_, io::Error>((read_end, write_end))
    };
    let (stdin, stdin_writer) = open_pipe()?;
    let (stdout_reader, stdout) = open_pipe()?;
    let (stderr_reader, stderr) = open_pipe()?;
    let agent_fds = StdioFds {
        stdin: stdin_writer,
        stdout: stdout_reader,
        stderr: Some(stderr_reader),
        terminal_master: None,
    };
    Ok((agent_fds, [stdin, stdout, stderr]))
}

fn set_close_on_exec(fd: &OwnedFd) -> Result<(), Errno> {
    fcntl(fd, FcntlArg::F_SETFD(nix::fcntl::FdFlag::FD_CLOEXEC)).map(drop)
}

impl AsyncStdio {
    fn new(fds: StdioFds) -> io::Result<AsyncStdio> {
        Ok(AsyncStdio {
            stdin: sys::register_async(fds.stdin)?,
            stdout: sys::register_async(fds.stdout)?,
            stderr: fds.stderr.map(sys::register_async).transpose()?,
            terminal_master: fds.terminal_master.map(File::from),
        })
    }
}
