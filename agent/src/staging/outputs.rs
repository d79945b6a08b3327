//! The stage that copies outputs to two coordinators, in case their node is lost. An output that is
//! too large stays on the node only.
//!
//! While no coordinator is reachable, the attempt's completion is delayed, at most until the
//! driver's timeout for [`Stage::save`]. The [`super::copy_queue`] later retries the copies that
//! are still missing.

use super::collect::{new_record, truncate_for_record};
use super::{Stage, StageContext, StageFuture, StagedAssignment};
use crate::cluster::link;
use crate::limits::{
    CODE_BYTES_MAX, CODE_FILES_MAX, LOG_READ_BYTES_MAX, REPLICA_COUNT, STREAM_QUEUE_LEN_MAX,
};
use crate::uncopied_outputs::AttemptKey;
use rustix::fs::{Mode, OFlags};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use yard_agent_base::account::encode_account_argument;
use yard_agent_base::output_record::{DeclaredOutput, OutputRecord};
use yard_agent_base::output_size::{DirectorySize, directory_size};
use yard_agent_base::subprogram::{PackMode, Subprogram};
use yard_agent_data::outputs::cluster_stored_outputs;
use yard_common::id::MemberId;
use yard_core::agent::coordinators_by_log_replica_preference;
use yard_core::launch::LaunchSpec;
use yard_proto::internal::put_output_request::Payload;
use yard_proto::internal::{AssignmentRef, OutputHeader, PutOutputRequest};
use yard_runtime::backoff::Backoff;

/// The timeout for archiving one output, and separately for sending it to one coordinator.
const COPY_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// How long a restarted coordinator may need to apply the Raft log up to the entry that created an
/// attempt.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// The first delay between two rounds of copies.
const FIRST_RETRY_DELAY_MS: u64 = 100;
const RETRY_DELAY_MS_MAX: u64 = 2_000;

/// The bytes of an output's archive that one message carries: as many as for a chunk of a log.
const ARCHIVE_CHUNK_BYTES: usize = LOG_READ_BYTES_MAX;

pub(super) struct OutputCopyStage;

/// The result of one round of copies. The variants are listed from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CopyOutcome {
    /// Every copy that can be made exists.
    Done,
    /// Some copies are missing, but waiting for them is not worthwhile: an immediate retry would
    /// fail too, or one copy already exists.
    RetryLater,
    /// An output has no copy, and a coordinator does not know the attempt.
    AttemptUnknown,
    /// An output has no copy, and no coordinator is reachable.
    Unreachable,
}

impl Stage for OutputCopyStage {
    fn name(&self) -> &'static str {
        "copies of outputs"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        cluster_stored_outputs(launch).next().is_some()
    }

    /// Retries while no coordinator is reachable, until the caller times out and drops this future.
    /// Returns no messages about lost data, since an output without a copy is still on the node.
    fn save<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, Vec<String>> {
        Box::pin(async move {
            let Some(key) = AttemptKey::for_assignment(staged) else { return Vec::new() };
            let stored_record = OutputRecord::read(&key.directory(&staged.context.paths));
            let mut record = stored_record.unwrap_or_else(|| new_record(staged));
            let mut backoff = Backoff::new(FIRST_RETRY_DELAY_MS, RETRY_DELAY_MS_MAX);
            let mut catch_up_started_at = Instant::now();
            loop {
                match make_missing_copies(&staged.context, key, &mut record).await {
                    // A coordinator cannot begin to catch up until it is reachable again.
                    CopyOutcome::Unreachable => catch_up_started_at = Instant::now(),
                    // The coordinator may not have applied the attempt yet, so retry.
                    CopyOutcome::AttemptUnknown
                        if catch_up_started_at.elapsed() < CATCH_UP_TIMEOUT => {}
                    CopyOutcome::Done | CopyOutcome::RetryLater | CopyOutcome::AttemptUnknown => {
                        return Vec::new();
                    }
                }
                sleep(backoff.next_delay(rand::random())).await;
            }
        })
    }
}

/// Tries once to make each copy that an attempt lacks, and records the results.
pub(super) async fn make_missing_copies(
    context: &StageContext,
    key: AttemptKey,
    record: &mut OutputRecord,
) -> CopyOutcome {
    let mut outcome = CopyOutcome::Done;
    for index in 0..record.outputs.len() {
        let mut output = record.outputs[index].clone();
        outcome = outcome.max(copy_output(context, key, record, &mut output).await);
        record.outputs[index] = output;
    }
    let paths = context.paths.clone();
    let updated_record = record.clone();
    let store_results = move || {
        let update_result = OutputRecord::update(&key.directory(&paths), |stored_record| {
            let Some(mut stored_record) = stored_record else { return updated_record };
            for (stored_output, updated_output) in
                stored_record.outputs.iter_mut().zip(updated_record.outputs)
            {
                stored_output.coordinators_with_copy = updated_output.coordinators_with_copy;
                stored_output.copy_error = updated_output.copy_error;
            }
            stored_record
        });
        match outcome {
            CopyOutcome::Done => key.dequeue(&paths),
            // The attempt was enqueued when its outputs were collected, but that may have failed on
            // a full disk, so enqueue it again.
            CopyOutcome::RetryLater | CopyOutcome::AttemptUnknown | CopyOutcome::Unreachable => {
                key.enqueue(&paths)?
            }
        }
        update_result
    };
    if let Ok(Err(error)) = spawn_blocking(store_results).await {
        tracing::warn!(job = %key.job, %error, "cannot record the copies of a job's outputs");
    }
    outcome
}

/// Sends one output to coordinators that lack it, until enough of them have it.
async fn copy_output(
    context: &StageContext,
    key: AttemptKey,
    record: &OutputRecord,
    output: &mut DeclaredOutput,
) -> CopyOutcome {
    let coordinators = context.cluster.roster_store.subscribe().borrow().members.clone();
    let required_copy_count = coordinators.len().clamp(1, REPLICA_COUNT);
    output
        .coordinators_with_copy
        .retain(|id_with_copy| coordinators.iter().any(|(id, _)| id == id_with_copy));
    let directory = context.paths.outputs(key.job, key.task, key.attempt).join(&output.name);
    if output.coordinators_with_copy.len() >= required_copy_count || !should_copy(&directory).await
    {
        return CopyOutcome::Done;
    }
    let archive_result =
        timeout(COPY_TIMEOUT, write_archive(context, record.login.as_deref(), &directory)).await;
    let archive = match archive_result.unwrap_or_else(|_| Err("reading it took too long".into())) {
        Ok(archive) => Arc::new(archive),
        Err(cause) => {
            output.copy_error = truncate_for_record(&cause);
            return CopyOutcome::RetryLater;
        }
    };
    // Verify after reading, so that the archive cannot have damage that the check has missed. A
    // damaged copy would be served as an intact one, so retrying is pointless.
    if let Err(damage) = context.session.outputs.verify(key, &output.name).await {
        output.copy_error = truncate_for_record(&format!("the output is damaged: {damage}"));
        return CopyOutcome::Done;
    }
    let header = OutputHeader {
        assignment: Some(AssignmentRef {
            allocation_id: record.assignment.allocation.0,
            group_index: u32::from(record.assignment.group_index),
            job_id: key.job.0,
            task_index: key.task,
            attempt: key.attempt.0,
        }),
        name: output.name.clone(),
        evacuated: None,
    };
    // Keep the best outcome: once one coordinator has refused, there is no need to wait for
    // unreachable ones.
    let mut outcome = CopyOutcome::Unreachable;
    // Output copies go to the same coordinators as the job's log replicas.
    for coordinator in
        coordinators_by_log_replica_preference(key.job, coordinators.iter().map(|(id, _)| *id))
    {
        let lacks_copy = |(id, _): &&(MemberId, _)| {
            *id == coordinator && !output.coordinators_with_copy.contains(id)
        };
        let Some((_, address)) = coordinators.iter().find(lacks_copy) else { continue };
        let send_result = timeout(
            COPY_TIMEOUT,
            upload_archive(context, (coordinator, address), header.clone(), &archive),
        )
        .await;
        match send_result
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")))
        {
            Ok(()) => output.coordinators_with_copy.push(coordinator),
            Err(status) => {
                let (failure_outcome, problem) = classify_failure(&status);
                if failure_outcome <= outcome {
                    outcome = failure_outcome;
                    output.copy_error = truncate_for_record(&problem);
                }
            }
        }
        if output.coordinators_with_copy.len() >= required_copy_count {
            output.copy_error.clear();
            return CopyOutcome::Done;
        }
    }
    if output.coordinators_with_copy.is_empty() { outcome } else { CopyOutcome::RetryLater }
}

/// Whether an output has files, and is within the limits for copies, which are those of a code
/// bundle.
async fn should_copy(directory: &Path) -> bool {
    let directory = directory.to_path_buf();
    let size = spawn_blocking(move || directory_size(&directory)).await;
    // If the size is unknown, try to copy the output.
    let DirectorySize { bytes, file_count } =
        size.unwrap_or(DirectorySize { bytes: 0, file_count: 1 });
    bytes <= CODE_BYTES_MAX && (1..=CODE_FILES_MAX).contains(&(file_count as usize))
}

/// The outcome of a failed upload, and its description for users.
fn classify_failure(status: &Status) -> (CopyOutcome, String) {
    let description = link::describe_status(status);
    match status.code() {
        Code::ResourceExhausted => {
            let description =
                "the coordinators have no space for a copy; free some with yard rm JOB";
            (CopyOutcome::RetryLater, description.into())
        }
        Code::NotFound => {
            (CopyOutcome::AttemptUnknown, format!("the copy was refused: {description}"))
        }
        Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded => {
            (CopyOutcome::Unreachable, format!("cannot reach a coordinator: {description}"))
        }
        _ => (CopyOutcome::RetryLater, format!("the copy failed: {description}")),
    }
}

/// Writes the archive of an output to an unlinked file. The output is read as the job's user.
async fn write_archive(
    context: &StageContext,
    login: Option<&str>,
    directory: &Path,
) -> Result<File, String> {
    let describe_error = |error: std::io::Error| format!("cannot write its archive: {error}");
    let path = context.paths.trash().join(format!("output-{:016x}", rand::random::<u64>()));
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file = rustix::fs::open(&path, flags, Mode::RUSR | Mode::WUSR);
    let file = File::from(file.map_err(|errno| describe_error(errno.into()))?);
    let _ = std::fs::remove_file(&path);
    let account = encode_account_argument(login.unwrap_or_default(), &context.dropped_groups);
    let request = Subprogram::Pack { account, directory: directory.into(), mode: PackMode::Copy };
    let mut command = Command::from(request.command(&context.agent_executable));
    command.stdout(file.try_clone().map_err(describe_error)?).stderr(Stdio::piped());
    let child = command.kill_on_drop(true).spawn().map_err(describe_error)?;
    let pack_result = child.wait_with_output().await.map_err(describe_error)?;
    if pack_result.status.success() {
        Ok(file)
    } else {
        Err(String::from_utf8_lossy(&pack_result.stderr).trim().into())
    }
}

/// Uploads the archive of an output to one coordinator.
async fn upload_archive(
    context: &StageContext,
    (coordinator, address): (MemberId, &str),
    header: OutputHeader,
    archive: &Arc<File>,
) -> Result<(), Status> {
    let relay = context.cluster.relay_address_for(address);
    let client =
        link::client_for_member(relay.as_deref(), coordinator, address, &context.cluster.tls);
    let mut client = client.map_err(|error| Status::unavailable(error.to_string()))?;
    let archive = Arc::clone(archive);
    let (request_tx, request_rx) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
    let reader_task = spawn_blocking(move || {
        let mut next_message = Some(Payload::Header(header));
        let mut offset = 0;
        while let Some(message) = next_message {
            // If the coordinator stops reading, its response gives the reason.
            if request_tx.blocking_send(PutOutputRequest { payload: Some(message) }).is_err() {
                return;
            }
            let mut data = vec![0; ARCHIVE_CHUNK_BYTES];
            let read_bytes = archive.read_at(&mut data, offset).unwrap_or(0);
            data.truncate(read_bytes);
            offset += data.len() as u64;
            next_message = (!data.is_empty()).then(|| Payload::Data(data.into()));
        }
    });
    let upload_result = client.put_output(ReceiverStream::new(request_rx)).await;
    drop(reader_task);
    upload_result.map(drop)
}
