//! Sessions in a running job: `exec`, `forward`, and `run --pty`.

use super::exec_pipes;
use crate::args::{ExecArgs, ForwardArgs, Global, SubmissionArgs};
use crate::failure::{Failure, exit};
use crate::output::say;
use crate::output_writer::{OutputWriter, Pipe};
use crate::session::Session;
use crate::terminal::{self, Raw, Signals, TerminalSignal};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use yard_client::{Client, ClientError, Exec, Inputs, WatchItem};
use yard_proto::v1::{self, exec_output, forward_output};
use yard_sdk::draft::PreparedJob;
use yard_sdk::select::resolve_one;

/// Connections that are forwarded at a time; further ones wait.
const CONNECTIONS_MAX: usize = 24;
/// Bytes that go to a port at a time.
const CHUNK_BYTES: usize = 32 * 1024;
/// What a program gets that writes where nobody reads any more.
const SIGPIPE: u8 = 13;
/// After these times, `forward` reports which ports the job has opened instead of the wanted one.
const PORT_NOTES: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(10)];
/// How long a job may take to end after its terminal was closed.
const END_PATIENCE: Duration = Duration::from_secs(30);

/// The job of `run --pty`: it waits until a program was run beside it, and ends as that did. The
/// program holds the other end of a pipe, so that this one hears of its end however it comes. If
/// nobody comes within 5 minutes, such as when the terminal was closed meanwhile, it ends.
const HOLDS: &str = "f=\"$YARD_JOB_TEMP/.terminal-$YARD_ATTEMPT\"; mkfifo -m 600 \"$f\" || exit 1; \
                     (sleep 300; [ -e \"$f.on\" ] || : > \"$f\") & \
                     read -r code < \"$f\" || code=129; exit \"$code\"";
/// What runs beside it.
const ATTACHES: &str = "f=\"$YARD_JOB_TEMP/.terminal-$YARD_ATTEMPT\"; \
                        until [ -p \"$f\" ]; do sleep 0.02; done; : > \"$f.on\"; \
                        exec 9> \"$f\"; \"$@\" 9>&-; code=$?; echo \"$code\" >&9; \
                        exit \"$code\"";

/// Runs a program beside a rank.
pub(crate) async fn exec(session: &Session, args: &ExecArgs) -> Result<u8, Failure> {
    args.behind.into_iter().for_each(exec_pipes::follow);
    let place = place(session, &args.job, args.rank, args.attempt).await?;
    beside(&session.client, place, for_shell(&args.words), args.is_on_terminal()).await
}

/// One word alone with space in it is a line for the shell, as `run` takes it.
fn for_shell(words: &[String]) -> Vec<String> {
    match words {
        [line] if line.contains(char::is_whitespace) => {
            ["/bin/bash", "-c", line].map(String::from).into()
        }
        words => words.to_vec(),
    }
}

/// The rank that a command line names.
pub(super) async fn place(
    session: &Session,
    job: &str,
    rank: u32,
    attempt: Option<u32>,
) -> Result<v1::RankPlace, Failure> {
    let chosen = resolve_one(session, job).await?;
    let task = chosen.only_task()?;
    let task_index = task.unwrap_or(0);
    let attempt = attempt.unwrap_or(0);
    Ok(v1::RankPlace { job_id: chosen.job, task_index, attempt, rank, task })
}

/// Runs a program beside a rank until it ends; its code.
pub(super) async fn beside(
    client: &Client,
    place: v1::RankPlace,
    words: Vec<String>,
    on_terminal: bool,
) -> Result<u8, Failure> {
    let start = v1::ExecStart {
        place: Some(place),
        words,
        terminal: on_terminal.then(terminal::size),
        term: std::env::var("TERM").ok().filter(|_| on_terminal).unwrap_or_default(),
    };
    let mut exec = client.exec(start).await?;
    let mut writer = OutputWriter::open()?;
    let mut typing = None;
    let ended = receive_output(&mut exec, &mut writer, &mut typing, on_terminal).await;
    // All that it wrote is there before anything is said of its end, and before the terminal is as
    // it was.
    writer.flush().await?;
    drop(typing);
    ended
}

/// Writes what comes of a program, until it has ended; its code.
async fn receive_output(
    exec: &mut Exec,
    writer: &mut OutputWriter,
    typing: &mut Option<Typing>,
    on_terminal: bool,
) -> Result<u8, Failure> {
    let mut signals = on_terminal.then(Signals::new).transpose()?;
    loop {
        let next = async {
            // Whoever reads it may take as long as it likes.
            writer.ready().await;
            exec.next().await
        };
        let signal = async {
            match &mut signals {
                Some(signals) => signals.next().await,
                None => std::future::pending().await,
            }
        };
        let next = tokio::select! {
            next = next => next,
            signal = signal => {
                obey(signal, exec, typing.as_mut()).await?;
                continue;
            }
        };
        writer.check()?;
        let what = match next {
            Ok(Some(what)) => what,
            Ok(None) => {
                let message = "the connection closed before the program exited";
                return Err(Failure::new(exit::NO_STATUS, message, ""));
            }
            // It ran, and nobody will know how it ends.
            Err(error) if typing.is_some() => {
                return Err(Failure { exit: exit::NO_STATUS, ..error.into() });
            }
            Err(error) => return Err(error.into()),
        };
        match what {
            exec_output::What::Started(_) => {
                // Not before: what is typed ahead of a refusal is for the shell here.
                *typing = Some(Typing::new(exec, on_terminal));
            }
            exec_output::What::Stdout(bytes) => writer.push(Pipe::Out, bytes),
            exec_output::What::Stderr(bytes) => writer.push(Pipe::Err, bytes),
            exec_output::What::Ended(ended) => {
                return Ok(u8::try_from(ended.code).unwrap_or(u8::MAX));
            }
            // The session keeps them to itself.
            exec_output::What::Grant(_) => {}
        }
        // As if it wrote to the pipe itself.
        if writer.is_closed(Pipe::Out) {
            return Ok(128 + SIGPIPE);
        }
    }
}

/// Does what the system asks of whoever holds a terminal.
async fn obey(
    signal: TerminalSignal,
    exec: &Exec,
    typing: Option<&mut Typing>,
) -> Result<(), Failure> {
    match signal {
        TerminalSignal::Resize => {}
        TerminalSignal::GoOn => typing.iter().for_each(|typing| typing.raw.take_again()),
        TerminalSignal::Stop => {
            typing.iter().for_each(|typing| typing.raw.give_back());
            terminal::stop();
            return Ok(());
        }
        TerminalSignal::End(signal) => {
            let name = yard_present::text::signal_name(signal);
            let name = name.unwrap_or_else(|| format!("signal {signal}"));
            let message = format!("received {name}; the remote program is terminated too");
            return Err(Failure::new(128 + signal, message, ""));
        }
    }
    // A session that is over needs no size.
    let _ = exec.inputs().resize(terminal::size()).await;
    Ok(())
}

/// What is typed here goes there. Dropped, the terminal is as it was.
struct Typing {
    _tasks: JoinSet<()>,
    raw: Raw,
}

impl Typing {
    fn new(exec: &Exec, on_terminal: bool) -> Typing {
        let mut tasks = JoinSet::new();
        let raw = if on_terminal { Raw::take() } else { Raw::none() };
        tasks.spawn(type_on(exec.inputs(), on_terminal));
        Typing { _tasks: tasks, raw }
    }
}

async fn type_on(inputs: Inputs<v1::ExecInput>, is_raw: bool) {
    let mut typed = terminal::typed(is_raw);
    while let Some(bytes) = typed.recv().await {
        if inputs.write(bytes.into()).await.is_err() {
            return;
        }
    }
    // Whoever has ended needs no more.
    let _ = inputs.end().await;
}

/// A job whose one rank has the terminal of this process.
pub(crate) async fn run_on_terminal(
    global: &Global,
    source: &SubmissionArgs,
) -> Result<u8, Failure> {
    if !terminal::is_there() {
        let hint = "omit --pty: `yard run` streams the logs without it";
        return Err(Failure::usage("--pty needs a terminal", hint));
    }
    let (prepared, program) = prepare_holder(global, source).await?;
    let session = Session::open(global).await?;
    let answer = yard_sdk::submit::send(&session, &prepared, source.strict).await?;
    let job = answer.job_id;
    say(&format!("job {job} ({}) is submitted", prepared.spec.name()));
    let mut interrupts = super::run::interrupts()?;
    let runs = tokio::select! {
        runs = until_it_runs(&session, job) => runs,
        _ = interrupts.recv() => Ok(false),
    };
    if !matches!(runs, Ok(true)) {
        let request = v1::CancelRequest { job_id: job, ..v1::CancelRequest::default() };
        // One that has ended needs none.
        let _ = session.client.cancel(request).await;
        runs?;
        return super::wait::until_ended(&session, &[job], false, Some(END_PATIENCE)).await;
    }
    drop(interrupts);
    let attaches = ["/bin/sh", "-c", ATTACHES, "yard"].map(String::from);
    let words = attaches.into_iter().chain(program).collect();
    let place = v1::RankPlace { job_id: job, ..v1::RankPlace::default() };
    let ended = beside(&session.client, place, words, true).await;
    if ended.is_err() {
        let reason = "the job's terminal could not be opened, or was disconnected".to_string();
        let request = v1::CancelRequest { job_id: job, reason, ..v1::CancelRequest::default() };
        let _ = session.client.cancel(request).await;
    }
    session.remember_members();
    let code = ended?;
    let of_job = super::wait::until_ended(&session, &[job], false, Some(END_PATIENCE)).await?;
    super::output_report::warn(&session, job).await?;
    Ok(if of_job == exit::TIMED_OUT { code } else { of_job })
}

/// The job that holds the resources of `run --pty`, and the program that gets the terminal.
async fn prepare_holder(
    global: &Global,
    source: &SubmissionArgs,
) -> Result<(PreparedJob, Vec<String>), Failure> {
    let holder = ["/bin/sh", "-c", HOLDS];
    let mut held = source.clone();
    let is_launcher = |set: &String| set.starts_with("launch=");
    if held.fields.launch.is_some() || held.set.iter().any(is_launcher) {
        let hint = "omit --launch, and start the other ranks from the terminal, using YARD_HOSTS";
        return Err(Failure::usage(
            "cannot use a launcher with --pty, which runs one process on the first node",
            hint,
        ));
    }
    let (None, [program, ..]) = (&source.file, &source.words[..]) else {
        let mut read = super::submit::read(source)?;
        read.hold_terminal(&holder);
        let prepared = super::submit::check(global, read).await?;
        let program = prepared.on_terminal.clone();
        return Ok((prepared, program));
    };
    // Nobody would tell the other ranks of a gang that the terminal is closed.
    held.fields.launch = Some("custom".into());
    held.words = holder.map(String::from).into();
    if held.fields.name.is_none() && !held.set.iter().any(|set| set.starts_with("name=")) {
        held.fields.name = name_of(program);
    }
    Ok((super::submit::prepare(global, &held).await?, for_shell(&source.words)))
}

/// A name of a job after its program.
fn name_of(program: &str) -> Option<String> {
    let name = program.rsplit('/').next().unwrap_or(program).to_lowercase();
    Some(name).filter(|name| yard_common::name::is_name(name))
}

/// Waits until a job runs, and tells its phases; false: it has ended.
pub(super) async fn until_it_runs(session: &Session, job_id: u64) -> Result<bool, Failure> {
    let mut last_phase = String::new();
    loop {
        let answer = session.client.job(v1::GetJobRequest { job_id }).await?;
        let job = answer.job.unwrap_or_default();
        let runs = v1::JobState::try_from(job.state) == Ok(v1::JobState::Running);
        let phase = yard_present::view::job::summary(&job);
        // Of one that was not waited for there is nothing to tell.
        if phase != last_phase && !(last_phase.is_empty() && runs) {
            say(&format!("job {job_id} is {phase}"));
        }
        last_phase = phase;
        if yard_present::view::state::has_ended(&job) {
            return Ok(false);
        }
        if runs {
            return Ok(true);
        }
        let mut watch = yard_sdk::follow::watch(session, job_id, answer.applied_index);
        // Until anything happens to it; then it is looked at again.
        while let Some(WatchItem::Progress(_)) = watch.next().await? {}
    }
}

/// Ports of a job, on ports of this machine.
pub(crate) async fn forward(session: &Session, args: &ForwardArgs) -> Result<u8, Failure> {
    let place = place(session, &args.job, args.rank, args.attempt).await?;
    // One that has ended is refused with the reason.
    until_it_runs(session, place.job_id).await?;
    let mut bound = Vec::new();
    for port in &args.ports {
        let listener = TcpListener::bind(("127.0.0.1", port.here)).await.map_err(|error| {
            let message = format!("cannot listen on local port {}: {error}", port.here);
            let hint = format!(
                "let the system choose a free port: yard forward {} 0:{}",
                args.job, port.there
            );
            Failure::usage(message, hint)
        })?;
        let port = port.there.into();
        let start = v1::ForwardStart { place: Some(place), port, ..v1::ForwardStart::default() };
        bound.push((listener, start));
    }
    // One port may be there long before another one.
    let mut listeners = JoinSet::new();
    let limit = Duration::from_millis(args.timeout.ms());
    for (listener, start) in bound {
        let client = session.client.clone();
        listeners.spawn(async move {
            match announce(&client, start, &listener, limit).await {
                Ok(()) => listen(client, start, listener).await,
                Err(failure) => failure,
            }
        });
    }
    let mut interrupts = super::run::interrupts()?;
    tokio::select! {
        ended = listeners.join_next() => match ended {
            Some(Ok(failure)) => Err(failure),
            Some(Err(_)) | None => Ok(0),
        },
        _ = interrupts.recv() => Ok(0),
    }
}

/// Says where a port can be reached, as soon as it can be.
async fn announce(
    client: &Client,
    start: v1::ForwardStart,
    listener: &TcpListener,
    limit: Duration,
) -> Result<(), Failure> {
    let node = wait_for_port(client, start, limit).await?;
    let here = listener.local_addr().map_err(|error| Failure::local(&error, ""))?;
    let job = start.place.unwrap_or_default().job_id;
    say(&format!("http://{here} is port {} of job {job} on {node}", start.port));
    Ok(())
}

/// Waits until the job listens on the port, and returns the name of the node.
pub(super) async fn wait_for_port(
    client: &Client,
    start: v1::ForwardStart,
    limit: Duration,
) -> Result<String, Failure> {
    let mut waited = Duration::ZERO;
    let mut noted = String::new();
    for until in PORT_NOTES.into_iter().filter(|until| *until < limit) {
        match probe(client, start, until - waited).await {
            Err(failure) if failure.exit == exit::NOT_FOUND => {
                if failure.message != noted {
                    let port = start.port;
                    let why = &failure.message;
                    say(&format!("note: waiting until the job opens port {port} ({why})"));
                }
                (waited, noted) = (until, failure.message);
            }
            result => return result,
        }
    }
    probe(client, start, limit - waited).await
}

async fn probe(
    client: &Client,
    start: v1::ForwardStart,
    wait: Duration,
) -> Result<String, Failure> {
    let start = v1::ForwardStart { probe: true, wait_ms: wait.as_millis() as u64, ..start };
    let answer = client.forward(start).await?.next().await?;
    match answer {
        Some(forward_output::What::Opened(opened)) => Ok(opened.node),
        Some(_) | None => Err(ClientError::Incomplete("node").into()),
    }
}

/// Takes connections until one is refused for good.
pub(super) async fn listen(
    client: Client,
    start: v1::ForwardStart,
    listener: TcpListener,
) -> Failure {
    let mut connections: JoinSet<Result<(), Failure>> = JoinSet::new();
    loop {
        let full = connections.len() >= CONNECTIONS_MAX;
        tokio::select! {
            Some(ended) = connections.join_next() => {
                if let Ok(Err(failure)) = ended {
                    if !passes(failure.exit) {
                        return failure;
                    }
                    say(&format!("note: a forwarded connection failed: {}", failure.message));
                }
            }
            accepted = listener.accept(), if !full => {
                if let Ok((stream, _)) = accepted {
                    connections.spawn(carry(client.clone(), start, stream));
                }
            }
        }
    }
}

/// Whether a connection that failed like that says nothing about the next one: a server may start
/// again, and coordinators elect a leader.
fn passes(code: u8) -> bool {
    matches!(code, exit::REFUSED | exit::NOT_FOUND | exit::UNREACHABLE)
}

/// One connection, until the job closes it or this end is gone.
async fn carry(client: Client, start: v1::ForwardStart, stream: TcpStream) -> Result<(), Failure> {
    let _ = stream.set_nodelay(true);
    let mut there = client.forward(start).await?;
    let inputs = there.inputs();
    let (mut from, mut to) = stream.into_split();
    let send = async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let is_over = match from.read(&mut buffer).await {
                Ok(count) if count > 0 => {
                    inputs.write(buffer[..count].to_vec().into()).await.is_err()
                }
                Ok(_) => {
                    // A session that is over needs no more.
                    let _ = inputs.end().await;
                    true
                }
                Err(_) => return,
            };
            if is_over {
                // The other half may still say something.
                return std::future::pending().await;
            }
        }
    };
    let receive = async move {
        while let Some(what) = there.next().await? {
            match what {
                forward_output::What::Opened(_) | forward_output::What::Grant(_) => {}
                forward_output::What::Data(data) => {
                    if to.write_all(&data).await.is_err() {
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
