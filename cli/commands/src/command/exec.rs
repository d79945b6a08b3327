//! Interactive access to a running job: `exec`, `forward`, and `run --pty`.

use super::exec_pipes;
use crate::args::{ExecArgs, ForwardArgs, GlobalArgs, JobSourceArgs};
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::output_writer::{OutputWriter, StdStream};
use crate::session::Session;
use crate::terminal::{self, RawModeGuard, SignalListener, TerminalSignal};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use yard_client::{Client, ClientError, Exec, InputSender, WatchItem};
use yard_proto::v1::{self, exec_output, forward_output};
use yard_sdk::draft::PreparedJob;
use yard_sdk::select::resolve_one;

/// The most connections that are forwarded concurrently per port. Further ones wait to be accepted.
const CONNECTIONS_PER_PORT_MAX: usize = 24;
/// The most bytes that one message forwards to the job's port.
const CHUNK_BYTES: usize = 32 * 1024;
/// The number of the signal that a process receives when it writes to a closed pipe.
const SIGPIPE: u8 = 13;
/// As in a shell, a process that a signal killed has this exit code plus the signal's number.
const SIGNAL_EXIT_BASE: u8 = 128;
/// The times at which `forward` prints why a port is still unavailable, each measured from the
/// start of the wait. The reason may name other ports that the job has opened.
const PORT_NOTE_TIMES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(10)];
/// How long `run --pty` waits for its job to finish after the terminal session is over.
const JOB_END_TIMEOUT: Duration = Duration::from_secs(30);

/// The command of a `run --pty` job. It only keeps the job running while the user's program runs in
/// an exec session. The script reads the program's exit code from a FIFO, and exits with that code.
/// If the session is killed, the FIFO closes, and the script exits with 129 (SIGHUP).
///
/// The script also exits if no session attaches within 5 minutes, for example because the terminal
/// was closed. It detects a session by the marker file `$f.on`, which [`ATTACH_SCRIPT`] creates.
const KEEPALIVE_SCRIPT: &str = "f=\"$YARD_JOB_TEMP/.terminal-$YARD_ATTEMPT\"; \
    mkfifo -m 600 \"$f\" || exit 1; \
    (sleep 300; [ -e \"$f.on\" ] || : > \"$f\") & \
    read -r code < \"$f\" || code=129; exit \"$code\"";
/// The command of the exec session: it opens the keepalive script's FIFO, runs the user's program,
/// and writes the program's exit code to the FIFO.
const ATTACH_SCRIPT: &str = "f=\"$YARD_JOB_TEMP/.terminal-$YARD_ATTEMPT\"; \
                        until [ -p \"$f\" ]; do sleep 0.02; done; : > \"$f.on\"; \
                        exec 9> \"$f\"; \"$@\" 9>&-; code=$?; echo \"$code\" >&9; \
                        exit \"$code\"";

/// Runs `yard exec`: a program in the environment of a running rank.
pub(crate) async fn exec(session: &Session, args: &ExecArgs) -> Result<u8, Failure> {
    if let Some(parent_pid) = args.parent_pid {
        exec_pipes::exit_with_parent(parent_pid);
    }
    let target = resolve_rank(session, &args.job, args.rank, args.attempt).await?;
    let command = wrap_shell_line(&args.command);
    run_exec_session(&session.client, target, command, args.uses_pty()).await
}

/// Returns the command to execute. As in `yard run`, a single argument that contains whitespace is
/// run by Bash.
pub(super) fn wrap_shell_line(command: &[String]) -> Vec<String> {
    match command {
        [line] if line.contains(char::is_whitespace) => {
            ["/bin/bash", "-c", line].map(String::from).into()
        }
        command => command.to_vec(),
    }
}

/// Resolves a job selector to one rank of one task. Without `attempt`, the result refers to the
/// running attempt.
pub(super) async fn resolve_rank(
    session: &Session,
    job: &str,
    rank: u32,
    attempt: Option<u32>,
) -> Result<v1::RankPlace, Failure> {
    let selected = resolve_one(session, job).await?;
    let task = selected.only_task()?;
    // In the API, attempt 0 stands for the running attempt.
    let attempt = attempt.unwrap_or(0);
    Ok(v1::RankPlace { job_id: selected.job, attempt, rank, task, ..Default::default() })
}

/// Runs a program in an exec session of the `target` rank, and returns its exit code.
pub(super) async fn run_exec_session(
    client: &Client,
    target: v1::RankPlace,
    command: Vec<String>,
    uses_pty: bool,
) -> Result<u8, Failure> {
    let start = v1::ExecStart {
        place: Some(target),
        words: command,
        terminal: uses_pty.then(terminal::size),
        term: std::env::var("TERM").ok().filter(|_| uses_pty).unwrap_or_default(),
    };
    let mut exec = client.exec(start).await?;
    let mut output_writer = OutputWriter::open()?;
    let mut stdin_forwarder = None;
    let result =
        receive_output(&mut exec, &mut output_writer, &mut stdin_forwarder, uses_pty).await;
    // Flush the program's output before the terminal mode is restored, and before the caller prints
    // any error.
    output_writer.flush().await?;
    drop(stdin_forwarder);
    result
}

/// Copies the remote program's stdout and stderr to `writer` until it exits, and returns its exit
/// code. Sets `stdin_forwarder` once the program has started.
async fn receive_output(
    exec: &mut Exec,
    writer: &mut OutputWriter,
    stdin_forwarder: &mut Option<StdinForwarder>,
    uses_pty: bool,
) -> Result<u8, Failure> {
    let mut signals = uses_pty.then(SignalListener::new).transpose()?;
    loop {
        let next_output = async {
            // Backpressure: wait for a slow reader of the local output, without a timeout.
            writer.wait_for_space().await;
            exec.next().await
        };
        let next_signal = async {
            match &mut signals {
                Some(signals) => signals.next().await,
                None => std::future::pending().await,
            }
        };
        let received = tokio::select! {
            received = next_output => received,
            signal = next_signal => {
                handle_terminal_signal(signal, exec, stdin_forwarder.as_mut()).await?;
                continue;
            }
        };
        writer.check_write_errors()?;
        let output = match received {
            Ok(Some(output)) => output,
            Ok(None) => {
                let message = "the connection closed before the program exited";
                return Err(Failure::new(exit::NO_STATUS, message, ""));
            }
            // The program has started, so its exit status is now unknown.
            Err(error) if stdin_forwarder.is_some() => {
                return Err(Failure { exit_code: exit::NO_STATUS, ..error.into() });
            }
            Err(error) => return Err(error.into()),
        };
        match output {
            exec_output::What::Started(_) => {
                // Read stdin only now: if the session is rejected, typed-ahead input must remain
                // for the local shell.
                *stdin_forwarder = Some(StdinForwarder::new(exec, uses_pty));
            }
            exec_output::What::Stdout(bytes) => writer.push(StdStream::Out, bytes),
            exec_output::What::Stderr(bytes) => writer.push(StdStream::Err, bytes),
            exec_output::What::Ended(ended) => {
                return Ok(u8::try_from(ended.code).unwrap_or(u8::MAX));
            }
            // `Exec` handles flow-control grants internally.
            exec_output::What::Grant(_) => {}
        }
        // Exit as if the program itself had written to the closed pipe.
        if writer.is_closed(StdStream::Out) {
            return Ok(SIGNAL_EXIT_BASE + SIGPIPE);
        }
    }
}

/// Handles a signal that this process receives while it connects the local terminal to the remote
/// program. After a resize or a resume, sends the terminal's size to that program.
async fn handle_terminal_signal(
    signal: TerminalSignal,
    exec: &Exec,
    stdin_forwarder: Option<&mut StdinForwarder>,
) -> Result<(), Failure> {
    match signal {
        TerminalSignal::Resize => {}
        TerminalSignal::Resume => {
            stdin_forwarder.iter().for_each(|forwarder| forwarder.raw_mode.set_raw_mode())
        }
        TerminalSignal::Suspend => {
            stdin_forwarder.iter().for_each(|forwarder| forwarder.raw_mode.restore_modes());
            terminal::suspend_process();
            return Ok(());
        }
        TerminalSignal::Terminate(signal_number) => {
            let name = yard_present::text::signal_name(signal_number);
            let name = name.unwrap_or_else(|| format!("signal {signal_number}"));
            let message = format!("received {name}; the remote program is terminated too");
            return Err(Failure::new(SIGNAL_EXIT_BASE + signal_number, message, ""));
        }
    }
    // Sending fails only if the session is over, and then the size does not matter.
    let _ = exec.inputs().resize(terminal::size()).await;
    Ok(())
}

/// Forwards local stdin to the remote program. Dropping it stops the forwarding, and restores the
/// terminal mode.
struct StdinForwarder {
    _tokio_tasks: JoinSet<()>,
    raw_mode: RawModeGuard,
}

impl StdinForwarder {
    fn new(exec: &Exec, uses_pty: bool) -> StdinForwarder {
        let mut tokio_tasks = JoinSet::new();
        let raw_mode = if uses_pty { RawModeGuard::enable() } else { RawModeGuard::inactive() };
        tokio_tasks.spawn(forward_stdin(exec.inputs(), uses_pty));
        StdinForwarder { _tokio_tasks: tokio_tasks, raw_mode }
    }
}

async fn forward_stdin(inputs: InputSender<v1::ExecInput>, is_raw_mode: bool) {
    let mut stdin_chunks = terminal::spawn_stdin_reader(is_raw_mode);
    while let Some(bytes) = stdin_chunks.recv().await {
        if inputs.write(bytes.into()).await.is_err() {
            return;
        }
    }
    // Sending EOF fails only if the session is over, and then it is not needed.
    let _ = inputs.end().await;
}

/// Runs `yard run --pty`: submits a job that runs [`KEEPALIVE_SCRIPT`], and runs the user's program
/// in that job, on this terminal.
pub(crate) async fn run_on_terminal(
    global: &GlobalArgs,
    args: &JobSourceArgs,
) -> Result<u8, Failure> {
    if !terminal::is_interactive() {
        let hint = "omit --pty: `yard run` streams the logs without it";
        return Err(Failure::usage("--pty needs a terminal", hint));
    }
    let (prepared, user_command) = prepare_keepalive_job(global, args).await?;
    let session = Session::open(global).await?;
    let response = yard_sdk::submit::send(&session, &prepared, args.strict).await?;
    let job_id = response.job_id;
    print_message(&format!("job {job_id} ({}) is submitted", prepared.spec.name()));
    let mut interrupts = super::run::listen_for_interrupts()?;
    let start_result = tokio::select! {
        result = wait_until_running_or_finished(&session, job_id) => result,
        _ = interrupts.recv() => Ok(false),
    };
    let has_started = matches!(start_result, Ok(true));
    if !has_started {
        let request = v1::CancelRequest { job_id, ..v1::CancelRequest::default() };
        // The job may have finished already, so ignore a failure to cancel it.
        let _ = session.client.cancel(request).await;
        start_result?;
        return wait_for_job_end(&session, job_id).await;
    }
    drop(interrupts);
    // `yard` becomes the script's `$0`, and the user's command its `$@`.
    let attach_command = ["/bin/sh", "-c", ATTACH_SCRIPT, "yard"].map(String::from);
    let command = attach_command.into_iter().chain(user_command).collect();
    let target = v1::RankPlace { job_id, ..v1::RankPlace::default() };
    let uses_pty = true;
    let exec_result = run_exec_session(&session.client, target, command, uses_pty).await;
    if exec_result.is_err() {
        let reason = "the job's terminal could not be opened, or was disconnected".to_string();
        let request = v1::CancelRequest { job_id, reason, ..v1::CancelRequest::default() };
        let _ = session.client.cancel(request).await;
    }
    session.cache_coordinators();
    let program_exit_code = exec_result?;
    let job_exit_code = wait_for_job_end(&session, job_id).await?;
    super::output_warnings::print_warnings(&session, job_id).await?;
    Ok(if job_exit_code == exit::TIMED_OUT { program_exit_code } else { job_exit_code })
}

/// Waits for the job of `run --pty` to finish, and returns its exit code, or `exit::TIMED_OUT`.
async fn wait_for_job_end(session: &Session, job_id: u64) -> Result<u8, Failure> {
    let wait_for_any = false;
    super::wait::wait_for_exit_code(session, &[job_id], wait_for_any, Some(JOB_END_TIMEOUT)).await
}

/// Returns the job that runs the keepalive script, and the user's command to run on the terminal.
async fn prepare_keepalive_job(
    global: &GlobalArgs,
    args: &JobSourceArgs,
) -> Result<(PreparedJob, Vec<String>), Failure> {
    let keepalive_command = ["/bin/sh", "-c", KEEPALIVE_SCRIPT];
    let mut keepalive_args = args.clone();
    let field_overrides = &args.set;
    let command = &args.command[..];
    let sets_launcher = |field_override: &String| field_override.starts_with("launch=");
    if args.fields.launch.is_some() || field_overrides.iter().any(sets_launcher) {
        let hint = "omit --launch, and start the other ranks from the terminal, using YARD_HOSTS";
        return Err(Failure::usage(
            "cannot use a launcher with --pty, which runs one process on the first node",
            hint,
        ));
    }
    let (None, [program, ..]) = (&args.file, command) else {
        // The command comes from a job file. The job runs the keepalive script instead, and the
        // file's command runs on the terminal.
        let mut unchecked_job = super::submit::read_job(args)?;
        unchecked_job.set_keepalive_command(&keepalive_command);
        let prepared = super::submit::validate_job(global, unchecked_job).await?;
        let user_command = prepared.on_terminal.clone();
        return Ok((prepared, user_command));
    };
    // The `custom` launcher starts only one process. With several ranks, the others would not exit
    // when the terminal closes.
    keepalive_args.fields.launch = Some("custom".into());
    keepalive_args.command = keepalive_command.map(String::from).into();
    if keepalive_args.fields.name.is_none()
        && !field_overrides.iter().any(|field_override| field_override.starts_with("name="))
    {
        keepalive_args.fields.name = job_name_from_program(program);
    }
    Ok((super::submit::prepare(global, &keepalive_args).await?, wrap_shell_line(command)))
}

/// Derives a job name from a program's path, or returns `None` if the result is not a valid name.
fn job_name_from_program(program: &str) -> Option<String> {
    let name = program.rsplit('/').next().unwrap_or(program).to_lowercase();
    Some(name).filter(|name| yard_common::name::is_name(name))
}

/// Waits until a job is running, and prints each change of its status. Returns false if the job has
/// finished instead.
pub(super) async fn wait_until_running_or_finished(
    session: &Session,
    job_id: u64,
) -> Result<bool, Failure> {
    let mut last_status = String::new();
    loop {
        let response = session.client.job(v1::GetJobRequest { job_id }).await?;
        let job = response.job.unwrap_or_default();
        let is_running = v1::JobState::try_from(job.state) == Ok(v1::JobState::Running);
        let status = yard_present::view::job::summary(&job);
        // Print nothing if the job was already running at the first check.
        if status != last_status && !(last_status.is_empty() && is_running) {
            print_message(&format!("job {job_id} is {status}"));
        }
        last_status = status;
        if yard_present::view::state::has_ended(&job) {
            return Ok(false);
        }
        if is_running {
            return Ok(true);
        }
        let mut watch = yard_sdk::follow::watch_job(session, job_id, response.applied_index);
        // Wait for the job's next event, then fetch the job again.
        while let Some(WatchItem::Progress(_)) = watch.next().await? {}
    }
}

/// Runs `yard forward`: forwards local ports to ports of a job, until it is interrupted.
pub(crate) async fn forward(session: &Session, args: &ForwardArgs) -> Result<u8, Failure> {
    let target = resolve_rank(session, &args.job, args.rank, args.attempt).await?;
    // If the job has finished instead, continue: the forward request then fails with the reason.
    wait_until_running_or_finished(session, target.job_id).await?;
    let mut listeners = Vec::new();
    for port_pair in &args.ports {
        let listener =
            TcpListener::bind(("127.0.0.1", port_pair.local)).await.map_err(|error| {
                let message = format!("cannot listen on local port {}: {error}", port_pair.local);
                let hint = format!(
                    "let the system choose a free port: yard forward {} 0:{}",
                    args.job, port_pair.remote
                );
                Failure::usage(message, hint)
            })?;
        let forward_request = v1::ForwardStart {
            place: Some(target),
            port: port_pair.remote.into(),
            ..v1::ForwardStart::default()
        };
        listeners.push((listener, forward_request));
    }
    // Wait for each port in its own Tokio task, because the job may open one long before another.
    let mut forwarders = JoinSet::new();
    let timeout = Duration::from_millis(args.timeout.ms());
    for (listener, forward_request) in listeners {
        let client = session.client.clone();
        forwarders.spawn(async move {
            match announce_when_open(&client, forward_request, &listener, timeout).await {
                Ok(()) => serve_connections(client, forward_request, listener).await,
                Err(failure) => failure,
            }
        });
    }
    let mut interrupts = super::run::listen_for_interrupts()?;
    tokio::select! {
        join_result = forwarders.join_next() => match join_result {
            Some(Ok(failure)) => Err(failure),
            Some(Err(_)) | None => Ok(0),
        },
        _ = interrupts.recv() => Ok(0),
    }
}

/// Waits until the job has opened the port, then prints the local URL.
async fn announce_when_open(
    client: &Client,
    forward_request: v1::ForwardStart,
    listener: &TcpListener,
    timeout: Duration,
) -> Result<(), Failure> {
    let node = wait_for_port(client, forward_request, timeout).await?;
    let local_address = listener.local_addr().map_err(|error| Failure::local(&error, ""))?;
    let job_id = forward_request.place.unwrap_or_default().job_id;
    print_message(&format!(
        "http://{local_address} is port {} of job {job_id} on {node}",
        forward_request.port
    ));
    Ok(())
}

/// Waits until the job listens on the port, and returns the name of the node.
pub(super) async fn wait_for_port(
    client: &Client,
    forward_request: v1::ForwardStart,
    timeout: Duration,
) -> Result<String, Failure> {
    let mut elapsed = Duration::ZERO;
    let mut last_reason = String::new();
    for note_time in PORT_NOTE_TIMES.into_iter().filter(|note_time| *note_time < timeout) {
        match probe_port(client, forward_request, note_time - elapsed).await {
            Err(failure) if failure.exit_code == exit::NOT_FOUND => {
                if failure.message != last_reason {
                    let port = forward_request.port;
                    let reason = &failure.message;
                    print_message(&format!(
                        "note: waiting until the job opens port {port} ({reason})"
                    ));
                }
                elapsed = note_time;
                last_reason = failure.diagnostic.message;
            }
            result => return result,
        }
    }
    probe_port(client, forward_request, timeout - elapsed).await
}

/// Waits up to `timeout` for a process of the job to listen on the port, without connecting to it.
/// Returns the name of the node.
async fn probe_port(
    client: &Client,
    forward_request: v1::ForwardStart,
    timeout: Duration,
) -> Result<String, Failure> {
    let forward_request =
        v1::ForwardStart { probe: true, wait_ms: timeout.as_millis() as u64, ..forward_request };
    let response = client.forward(forward_request).await?.next().await?;
    match response {
        Some(forward_output::What::Opened(opened)) => Ok(opened.node),
        Some(_) | None => Err(ClientError::Incomplete("node").into()),
    }
}

/// Accepts local connections and forwards each to the job. Returns the first permanent failure.
pub(super) async fn serve_connections(
    client: Client,
    forward_request: v1::ForwardStart,
    listener: TcpListener,
) -> Failure {
    let mut connections: JoinSet<Result<(), Failure>> = JoinSet::new();
    loop {
        let is_at_limit = connections.len() >= CONNECTIONS_PER_PORT_MAX;
        tokio::select! {
            Some(join_result) = connections.join_next() => {
                if let Ok(Err(failure)) = join_result {
                    if !is_transient(failure.exit_code) {
                        return failure;
                    }
                    let reason = &failure.message;
                    print_message(&format!("note: a forwarded connection failed: {reason}"));
                }
            }
            accept_result = listener.accept(), if !is_at_limit => {
                if let Ok((stream, _)) = accept_result {
                    connections.spawn(relay_connection(client.clone(), forward_request, stream));
                }
            }
        }
    }
}

/// Returns whether a later connection may succeed after a failure with this exit code. The job's
/// server may be restarting (`FAILED`, `NOT_FOUND`), or the coordinators may be electing a new
/// leader (`UNREACHABLE`).
fn is_transient(exit_code: u8) -> bool {
    matches!(exit_code, exit::FAILED | exit::NOT_FOUND | exit::UNREACHABLE)
}

/// Relays one connection in both directions, until the job closes it or the local socket fails.
async fn relay_connection(
    client: Client,
    forward_request: v1::ForwardStart,
    stream: TcpStream,
) -> Result<(), Failure> {
    let _ = stream.set_nodelay(true);
    let mut tunnel = client.forward(forward_request).await?;
    let inputs = tunnel.inputs();
    let (mut local_reader, mut local_writer) = stream.into_split();
    let send = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let is_sending_done = match local_reader.read(&mut buffer).await {
                Ok(len) if len > 0 => inputs.write(buffer[..len].to_vec().into()).await.is_err(),
                Ok(_) => {
                    // Sending EOF fails only if the tunnel is closed, and then it is not needed.
                    let _ = inputs.end().await;
                    true
                }
                Err(_) => return,
            };
            if is_sending_done {
                // The job may still send data, so let `receive` decide when the relay ends.
                return std::future::pending().await;
            }
        }
    };
    let receive = async move {
        while let Some(output) = tunnel.next().await? {
            match output {
                forward_output::What::Opened(_) | forward_output::What::Grant(_) => {}
                forward_output::What::Data(data) => {
                    if local_writer.write_all(&data).await.is_err() {
                        return Ok(());
                    }
                }
                forward_output::What::End(_) => return Ok(()),
            }
        }
        Ok::<(), ClientError>(())
    };
    tokio::select! {
        received = receive => Ok(received?),
        () = send => Ok(()),
    }
}
