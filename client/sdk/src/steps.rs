//! The steps of a job with `launch: steps`: groups of ranks that it starts on its own nodes.
//!
//! A client outside the job reaches the job's shim through the *relay*, a program that runs in an
//! exec session.

use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use crate::pages::all_pages;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use yard_client::Exec;
use yard_present::text::single_line;
use yard_proto::v1::{self, exec_output};
use yard_steps::RELAY_SUBPROGRAM;
use yard_steps::client::{Connection, StepError};
use yard_steps::limits::CHUNK_BYTES_MAX;
use yard_steps::protocol::JobInfo;

/// Once this many bytes of the relay's stderr are collected, the rest is dropped.
const MESSAGE_BYTES_MAX: usize = 4_096;

/// Lists the steps of an attempt. An `attempt` of 0 selects the last attempt, and `task` defaults
/// to the job's first task.
///
/// # Errors
/// If the call fails, or the attempt's first node is unavailable.
pub async fn list(
    cluster: &Cluster,
    job_id: u64,
    task: Option<u32>,
    attempt: u32,
) -> Result<Vec<v1::Step>, Error> {
    let fetch_page = |page| async move {
        let request = v1::ListStepsRequest { job_id, task, attempt, page: Some(page) };
        let response = cluster.client.call(request).await?;
        Ok((response.steps, response.page))
    };
    Ok(all_pages(|notice| cluster.emit_notice(notice), fetch_page).await?.rows)
}

/// Connects to a running task from outside, in order to run or to signal a step. The connection
/// passes through a coordinator. If that coordinator fails, a step that was started over this
/// connection is killed.
///
/// # Errors
/// If the task does not run, or cannot run steps.
pub async fn connect(
    cluster: &Cluster,
    job_id: u64,
    task: Option<u32>,
) -> Result<(Connection, JobInfo), Error> {
    let start = v1::ExecStart {
        place: Some(v1::RankPlace { job_id, task, ..v1::RankPlace::default() }),
        words: vec!["yard".into(), RELAY_SUBPROGRAM.into()],
        ..v1::ExecStart::default()
    };
    let exec = cluster.client.exec(start).await?;
    let (client_end, forwarder_end) = tokio::io::duplex(CHUNK_BYTES_MAX);
    let forwarding_task = tokio::spawn(forward_to_relay(exec, forwarder_end));
    let mut connection = Connection::over(client_end);
    let error = match connection.describe().await {
        Ok(job) => return Ok((connection, job)),
        Err(error) => error,
    };
    drop(connection);
    match forwarding_task.await {
        Ok(Err(exec_error)) => Err(exec_error),
        Ok(Ok(())) | Err(_) => Err(step_error(error)),
    }
}

/// Copies bytes in both directions between `stream` and `exec`, until that exec session closes. The
/// session runs the relay program, which connects its standard streams to the shim's socket.
async fn forward_to_relay(mut exec: Exec, stream: DuplexStream) -> Result<(), Error> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let inputs = exec.inputs();
    let send_requests = async {
        let mut buffer = vec![0; CHUNK_BYTES_MAX];
        while let Ok(len @ 1..) = reader.read(&mut buffer).await {
            // Ignore errors: `receive_events` reports a closed session.
            let _ = inputs.write(buffer[..len].to_vec().into()).await;
        }
        let _ = inputs.end().await;
        std::future::pending().await
    };
    let receive_events = async {
        let mut message = Vec::new();
        while let Some(output) = exec.next().await? {
            match output {
                exec_output::What::Stdout(bytes) => drop(writer.write_all(&bytes).await),
                exec_output::What::Stderr(bytes) if message.len() < MESSAGE_BYTES_MAX => {
                    message.extend(bytes);
                }
                exec_output::What::Ended(ended) if ended.code != 0 && !message.is_empty() => {
                    let message = single_line(String::from_utf8_lossy(&message).trim());
                    return Err(Error::new(ErrorKind::Refused, message, ""));
                }
                _ => {}
            }
        }
        Ok(())
    };
    tokio::select! {
        result = send_requests => result,
        result = receive_events => result,
    }
}

/// Converts the error of a connection to a job.
pub fn step_error(error: StepError) -> Error {
    let kind = match error {
        StepError::Connect(_) | StepError::Disconnected => ErrorKind::Unreachable,
        StepError::Output(_) | StepError::Signals(_) => ErrorKind::Local,
        StepError::Refused(_)
        | StepError::Busy
        | StepError::Prepare { .. }
        | StepError::Canceled => ErrorKind::Refused,
    };
    Error::new(kind, error.to_string(), "")
}
