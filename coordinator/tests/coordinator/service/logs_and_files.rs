//! Reading logs and files. Over the control stream, the coordinator sends the agent a *data call*,
//! which carries a single-use ticket. With that ticket the agent opens a data stream, on which it
//! receives the request and sends the data.

use crate::service::agent::{ControlStream, FakeAgent};
use crate::service::cluster::{TEST_TIMEOUT, TestCluster};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};
use yard_common::ExitCause;
use yard_common::state::JobState;
use yard_proto::internal::agent_data_message::Payload as DataFrame;
use yard_proto::internal::coordinator_message::Payload as ToAgent;
use yard_proto::internal::{
    self, AgentDataMessage, CoordinatorDataMessage, DataErrorKind, coordinator_data_message,
};
use yard_proto::v1;
use yard_proto::v1::logs_response::What as LogsItem;

const TWO_RANK_JOB: &str = "name: hello\nranks_per_node: 2\ncommand: echo hi\n";
const STDOUT: i32 = 1;
const STDERR: i32 = 2;

pub(crate) fn data_message(frame: DataFrame) -> AgentDataMessage {
    AgentDataMessage { payload: Some(frame) }
}

fn error_message(kind: DataErrorKind, message: &str) -> AgentDataMessage {
    data_message(DataFrame::Error(internal::DataError {
        kind: kind.into(),
        message: message.into(),
    }))
}

/// Waits until the coordinator asks the agent to open a data stream.
pub(crate) async fn wait_for_data_call(control_stream: &mut ControlStream) -> internal::DataCall {
    loop {
        match control_stream.receive().await {
            Some(ToAgent::DataCall(call)) => return call,
            Some(ToAgent::Goodbye(goodbye)) => panic!("{goodbye:?}"),
            Some(_) => {}
            None => panic!("the stream ended"),
        }
    }
}

/// Opens a data stream with a ticket. Returns the sender for the agent's frames, the coordinator's
/// request, and the inbound stream, which the caller must keep open.
pub(crate) async fn open_data_stream(
    cluster: &TestCluster,
    agent: &FakeAgent,
    ticket: bytes::Bytes,
) -> Result<
    (
        mpsc::Sender<AgentDataMessage>,
        coordinator_data_message::Payload,
        Streaming<CoordinatorDataMessage>,
    ),
    tonic::Status,
> {
    let (frame_tx, frame_rx) = mpsc::channel(16);
    frame_tx.send(data_message(DataFrame::Ticket(ticket))).await.unwrap();
    let response = agent.client(cluster).data(ReceiverStream::new(frame_rx)).await?;
    let mut inbound_stream = response.into_inner();
    let request = inbound_stream.message().await?.unwrap();
    Ok((frame_tx, request.payload.unwrap(), inbound_stream))
}

/// A chunk of a rank's stdout or stderr.
fn log_data(local_rank: u32, stream: i32, offset: u64, text: &'static str) -> internal::LogData {
    internal::LogData { local_rank, stream, offset, data: text.into(), written_wall_ms: 0 }
}

/// For each source (a rank's stdout or stderr) of a request, whether the read resumes at an earlier
/// position. A request for only the last lines does not apply to such a source.
fn resumed_flags(request: &internal::ReadLogsRequest) -> Vec<bool> {
    request.sources.iter().map(|source| source.is_resumed).collect()
}

#[tokio::test]
async fn logs_are_read_through_a_single_use_ticket() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut control_stream = agent.connect(&cluster).await;
    let submitted_job = admin.submit(TWO_RANK_JOB).await.unwrap();
    let (desired, _) = control_stream.wait_for_assignments().await;
    let request = v1::LogsRequest {
        job_id: submitted_job.job_id,
        positions: vec![v1::LogPosition { rank: 1, stream: STDOUT, offset: 5 }],
        ..Default::default()
    };
    let mut admin_clone = admin.clone();
    let logs_call = tokio::spawn(async move { admin_clone.jobs.logs(request).await });
    let call = wait_for_data_call(&mut control_stream).await;
    assert_eq!(call.address, cluster.address());
    assert!(call.user_id.is_some(), "the call names the reading user");
    let (frame_tx, data_request, _inbound_stream) =
        open_data_stream(&cluster, &agent, call.ticket.clone()).await.unwrap();
    let reuse_error = open_data_stream(&cluster, &agent, call.ticket).await.err().unwrap();
    assert_eq!(reuse_error.code(), Code::PermissionDenied, "{reuse_error}");
    let coordinator_data_message::Payload::Log(log_request) = data_request else {
        panic!("{data_request:?}")
    };
    let assignment = log_request.assignment.unwrap();
    assert_eq!(assignment.allocation_id, desired.assignments[0].id.allocation.0);
    assert_eq!(assignment.attempt, 1);
    let sources: Vec<_> = log_request
        .sources
        .iter()
        .map(|source| (source.local_rank, source.stream, source.offset))
        .collect();
    assert_eq!(sources, [(0, STDOUT, 0), (0, STDERR, 0), (1, STDOUT, 5), (1, STDERR, 0)]);
    assert_eq!(resumed_flags(&log_request), [false, false, true, false]);
    let log = log_data(1, STDOUT, 5, "hi\n");
    frame_tx.send(data_message(DataFrame::Log(log))).await.unwrap();
    frame_tx.send(data_message(DataFrame::End(internal::DataEnd {}))).await.unwrap();
    let mut logs = logs_call.await.unwrap().unwrap().into_inner();
    // The first item gives the attempt's number and its number of ranks.
    let head = logs.message().await.unwrap().unwrap().what.unwrap();
    let expected_head = v1::LogHead { attempt: 1, ranks: 2 };
    assert_eq!(head, v1::logs_response::What::Head(expected_head));
    let chunk = logs.message().await.unwrap().unwrap().what.unwrap();
    let v1::logs_response::What::Chunk(chunk) = chunk else { panic!("{chunk:?}") };
    assert_eq!((chunk.rank, chunk.offset, &chunk.data[..]), (1, 5, &b"hi\n"[..]));
    assert!(logs.message().await.unwrap().is_none());

    // After the attempt has finished and its resources are free, its logs are still read from the
    // node.
    let reports = agent.reports_of_complete_run(&desired.assignments[0], ExitCause::Exited(0));
    control_stream.send_reports(&reports).await;
    control_stream.wait_for_ack(agent.last_report_sequence).await;
    let request = v1::LogsRequest { job_id: submitted_job.job_id, ..Default::default() };
    let logs_call = tokio::spawn(async move { admin.jobs.logs(request).await });
    let call = wait_for_data_call(&mut control_stream).await;
    let (_frame_tx, data_request, _inbound_stream) =
        open_data_stream(&cluster, &agent, call.ticket).await.unwrap();
    let coordinator_data_message::Payload::Log(log_request) = data_request else {
        panic!("{data_request:?}")
    };
    let assignment = log_request.assignment.unwrap();
    assert_eq!(assignment.allocation_id, desired.assignments[0].id.allocation.0);
    logs_call.abort();
    cluster.stop().await;
}

#[tokio::test]
async fn file_is_streamed_in_parts_and_agent_errors_keep_their_kind() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut control_stream = agent.connect(&cluster).await;
    let job = admin.submit(TWO_RANK_JOB).await.unwrap();
    control_stream.wait_for_assignments().await;
    let location =
        v1::FilePlace { job_id: job.job_id, path: "model/weights".into(), ..Default::default() };
    let request = v1::ReadFileRequest { place: Some(location), offset: 2, len: 0, follow: false };
    let mut admin_clone = admin.clone();
    let read_request = request.clone();
    let read_call = tokio::spawn(async move { admin_clone.jobs.read_file(read_request).await });
    let call = wait_for_data_call(&mut control_stream).await;
    let (frame_tx, data_request, _inbound_stream) =
        open_data_stream(&cluster, &agent, call.ticket).await.unwrap();
    let coordinator_data_message::Payload::File(file_request) = data_request else {
        panic!("{data_request:?}")
    };
    assert_eq!((file_request.path.as_str(), file_request.offset), ("model/weights", 2));
    let part = internal::FileData { offset: 2, data: "bc".into(), size_bytes: 4 };
    frame_tx.send(data_message(DataFrame::File(part))).await.unwrap();
    frame_tx.send(data_message(DataFrame::End(internal::DataEnd {}))).await.unwrap();
    let mut parts = read_call.await.unwrap().unwrap().into_inner();
    let part = parts.message().await.unwrap().unwrap();
    assert_eq!((part.offset, &part.data[..], part.size_bytes), (2, &b"bc"[..], 4));
    assert!(parts.message().await.unwrap().is_none());

    for (kind, message, expected_code) in [
        (DataErrorKind::NotAllowed, "the path is outside the root", Code::PermissionDenied),
        (DataErrorKind::Busy, "too many concurrent reads", Code::Unavailable),
    ] {
        let mut admin_clone = admin.clone();
        let read_request = request.clone();
        let read_call = tokio::spawn(async move { admin_clone.jobs.read_file(read_request).await });
        let call = wait_for_data_call(&mut control_stream).await;
        let (frame_tx, _request, _inbound_stream) =
            open_data_stream(&cluster, &agent, call.ticket).await.unwrap();
        frame_tx.send(error_message(kind, message)).await.unwrap();
        let mut parts = read_call.await.unwrap().unwrap().into_inner();
        let status = parts.message().await.unwrap_err();
        assert_eq!((status.code(), status.message()), (expected_code, message));
    }
    cluster.stop().await;
}

#[tokio::test]
async fn unknown_task_or_rank_and_disconnected_agent_give_clear_errors() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut control_stream = agent.connect(&cluster).await;
    let job = admin.submit(TWO_RANK_JOB).await.unwrap();
    let request = v1::LogsRequest { job_id: job.job_id, task_index: 5, ..Default::default() };
    assert_eq!(admin.jobs.logs(request).await.unwrap_err().code(), Code::NotFound);
    control_stream.wait_for_assignments().await;
    let unknown_rank_request =
        v1::LogsRequest { job_id: job.job_id, ranks: vec![2], ..Default::default() };
    assert_eq!(admin.jobs.logs(unknown_rank_request).await.unwrap_err().code(), Code::NotFound);
    control_stream.close().await;
    let request = v1::LogsRequest { job_id: job.job_id, ..Default::default() };
    let status = admin.jobs.logs(request).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    assert!(status.message().contains("node n1 is unreachable"), "{status}");
    cluster.stop().await;
}

#[tokio::test]
async fn data_call_is_repeated_after_the_agent_reconnects() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut control_stream = agent.connect(&cluster).await;
    let job = admin.submit(TWO_RANK_JOB).await.unwrap();
    control_stream.wait_for_assignments().await;
    let request = v1::LogsRequest { job_id: job.job_id, ..Default::default() };
    let logs_call = tokio::spawn(async move { admin.jobs.logs(request).await });
    wait_for_data_call(&mut control_stream).await;
    control_stream.close().await;
    let mut control_stream = agent.connect(&cluster).await;
    let call = wait_for_data_call(&mut control_stream).await;
    let (_frame_tx, _request, _inbound_stream) =
        open_data_stream(&cluster, &agent, call.ticket).await.unwrap();
    logs_call.await.unwrap().unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn job_without_an_attempt_has_no_logs() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let held_job = admin.submit("name: h\nhold: true\ncommand: x\n").await.unwrap();
    let request = v1::LogsRequest { job_id: held_job.job_id, ..Default::default() };
    let status = admin.jobs.logs(request).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    cluster.stop().await;
}

#[tokio::test]
async fn missing_attempt_errors_name_the_array_index() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let spec = "name: h\nhold: true\narray: '4,6,9'\ncommand: x\n";
    let job_id = admin.submit(spec).await.unwrap().job_id;
    for (attempt, expected_text) in [
        (0, format!("task 6 of job {job_id} has had no attempt yet")),
        (9, format!("there is no attempt {job_id}[6]#9")),
    ] {
        let request = v1::LogsRequest { job_id, task: Some(6), attempt, ..Default::default() };
        let status = admin.jobs.logs(request).await.unwrap_err();
        assert!(status.message().contains(&expected_text), "{status}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn coordinator_restarted_from_a_snapshot_knows_the_running_attempts() {
    let cluster = TestCluster::start().await;
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut control_stream = agent.connect(&cluster).await;
    let job = cluster.admin().submit(TWO_RANK_JOB).await.unwrap();
    let (desired, _) = control_stream.wait_for_assignments().await;
    agent.fence = desired.fence;
    let raft = cluster.handle.raft();
    let (index, _) = raft.state();
    raft.trigger_snapshot().await.unwrap();
    while raft.latest_snapshot().is_none_or(|(snapshot_index, _)| snapshot_index < index) {
        tokio::task::yield_now().await;
    }
    let cluster = cluster.restart().await;
    let mut admin = cluster.admin();
    let mut control_stream = agent.connect(&cluster).await;
    control_stream.expect_welcome().await;
    // Events from before the snapshot can no longer be watched.
    let events_request = v1::EventsRequest { from_index: job.applied_index, kinds: Vec::new() };
    let mut events = admin.cluster.events(events_request).await.unwrap().into_inner();
    let first_item = events.message().await.unwrap().unwrap().what;
    assert!(matches!(first_item, Some(v1::watch_response::What::Compacted(_))), "{first_item:?}");
    let get_request = v1::GetJobRequest { job_id: job.job_id };
    let applied_index = admin.jobs.get(get_request).await.unwrap().into_inner().applied_index;
    // `wait_for_job_state` watches events from the `applied_index` of a submit response, so replace
    // that index with one that is later than the snapshot.
    let job_after_snapshot = v1::SubmitResponse { applied_index: applied_index + 1, ..job.clone() };
    let reports = agent.reports_of_complete_run(&desired.assignments[0], ExitCause::Exited(3));
    control_stream.send_reports(&reports).await;
    control_stream.wait_for_ack(agent.last_report_sequence).await;
    admin.wait_for_job_state(&job_after_snapshot, JobState::Failed).await;
    let request = v1::ExplainRequest { job_id: job.job_id, task_index: None };
    let explain_response = admin.jobs.explain(request).await.unwrap().into_inner();
    let failure = explain_response.explanation.unwrap().failure.unwrap();
    assert_eq!((failure.attempt, failure.rank, failure.node.as_str()), (1, Some(0), "n1"));
    let request = v1::LogsRequest { job_id: job.job_id, ..Default::default() };
    let logs_call = tokio::spawn(async move { admin.jobs.logs(request).await });
    // The coordinator has itself asked for the log's tail, to explain and to diagnose the failure.
    // Skip those data calls, whose tickets have expired, and any retries of them. Only the user's
    // call has a user id.
    let mut call = wait_for_data_call(&mut control_stream).await;
    while call.user_id.is_none() {
        call = wait_for_data_call(&mut control_stream).await;
    }
    let (_frame_tx, data_request, _inbound_stream) =
        open_data_stream(&cluster, &agent, call.ticket).await.unwrap();
    let coordinator_data_message::Payload::Log(log_request) = data_request else {
        panic!("{data_request:?}")
    };
    assert_eq!(
        log_request.assignment.unwrap().allocation_id,
        desired.assignments[0].id.allocation.0
    );
    logs_call.abort();
    cluster.stop().await;
}

/// Connects two agents, and submits a job with one rank on each. Returns the job and the control
/// streams once both agents have their assignments.
async fn start_two_node_gang(
    cluster: &TestCluster,
    agents: [&FakeAgent; 2],
) -> (v1::SubmitResponse, [ControlStream; 2]) {
    let mut control_streams = [agents[0].connect(cluster).await, agents[1].connect(cluster).await];
    let spec = "name: gang\nnodes: 2\ncommand: echo hi\n";
    let job = cluster.admin().submit(spec).await.unwrap();
    for control_stream in &mut control_streams {
        control_stream.wait_for_assignments().await;
    }
    (job, control_streams)
}

#[tokio::test]
async fn disconnected_node_does_not_block_the_logs_of_other_nodes() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let first_agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let second_agent = FakeAgent::join_and_keep_alive(&cluster, "n2").await;
    let (job, [mut control_stream, second_control_stream]) =
        start_two_node_gang(&cluster, [&first_agent, &second_agent]).await;
    second_control_stream.close().await;
    let request = v1::LogsRequest { job_id: job.job_id, ..Default::default() };
    let logs_request = request.clone();
    let mut admin_clone = admin.clone();
    let logs_call = tokio::spawn(async move { admin_clone.jobs.logs(logs_request).await });
    let call = wait_for_data_call(&mut control_stream).await;
    let (frame_tx, _request, _inbound_stream) =
        open_data_stream(&cluster, &first_agent, call.ticket).await.unwrap();
    let log = log_data(0, STDOUT, 0, "hi\n");
    frame_tx.send(data_message(DataFrame::Log(log))).await.unwrap();
    frame_tx.send(data_message(DataFrame::End(internal::DataEnd {}))).await.unwrap();
    let mut responses = logs_call.await.unwrap().unwrap().into_inner();
    // A `Gap` marks log bytes that could not be read; its `len` is 0 if their number is unknown. An
    // `End` closes a rank's stdout or stderr.
    let mut chunks = Vec::new();
    let mut gaps = Vec::new();
    let mut ends = Vec::new();
    while let Some(response) = responses.message().await.unwrap() {
        match response.what.unwrap() {
            LogsItem::Head(head) => assert_eq!(head.ranks, 2),
            LogsItem::Chunk(chunk) => chunks.push(chunk),
            LogsItem::Gap(gap) => gaps.push(gap),
            LogsItem::End(end) => ends.push((end.rank, end.stream, end.complete)),
        }
    }
    assert_eq!(chunks.len(), 1);
    assert_eq!(gaps.len(), 2, "{gaps:?}");
    let reachable_rank = chunks[0].rank;
    for gap in &gaps {
        assert_ne!(gap.rank, reachable_rank, "{gaps:?}");
        assert_eq!(gap.len, 0, "{gaps:?}");
        assert_eq!(gap.reason, "node n2 is unreachable: its agent is not connected");
    }
    let unreachable_rank = gaps[0].rank;
    // Neither stream of the unreachable rank is complete.
    assert_eq!(ends, [(unreachable_rank, STDOUT, false), (unreachable_rank, STDERR, false)]);
    // If no node is reachable, the whole request fails.
    control_stream.close().await;
    let status = admin.jobs.logs(request).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    cluster.stop().await;
}

#[tokio::test]
async fn following_logs_resumes_after_a_data_stream_breaks() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let first_agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let second_agent = FakeAgent::join_and_keep_alive(&cluster, "n2").await;
    let (job, [mut first_control_stream, mut second_control_stream]) =
        start_two_node_gang(&cluster, [&first_agent, &second_agent]).await;
    let follow = true;
    let request = v1::LogsRequest { job_id: job.job_id, follow, ..Default::default() };
    let logs_call = tokio::spawn(async move { admin.jobs.logs(request).await });
    let call = wait_for_data_call(&mut first_control_stream).await;
    let (_first_frame_tx, ..) =
        open_data_stream(&cluster, &first_agent, call.ticket).await.unwrap();
    let call = wait_for_data_call(&mut second_control_stream).await;
    let (frame_tx, _request, _inbound_stream) =
        open_data_stream(&cluster, &second_agent, call.ticket).await.unwrap();
    let log_frame = |offset, text: &'static str| {
        data_message(DataFrame::Log(log_data(0, STDOUT, offset, text)))
    };
    frame_tx.send(log_frame(0, "abc")).await.unwrap();
    let mut responses = logs_call.await.unwrap().unwrap().into_inner();
    let mut next_item = async || loop {
        match timeout(TEST_TIMEOUT, responses.message())
            .await
            .unwrap()
            .unwrap()
            .unwrap()
            .what
            .unwrap()
        {
            LogsItem::Head(_) => {}
            item => return item,
        }
    };
    assert!(matches!(next_item().await, LogsItem::Chunk(chunk) if &chunk.data[..] == b"abc"));
    // Break the data stream. The reader gets a gap marker of length 0 for stdout and one for
    // stderr, and the coordinator sends a new data call.
    drop(frame_tx);
    for _ in 0..2 {
        assert!(matches!(next_item().await, LogsItem::Gap(gap) if gap.len == 0));
    }
    // If the agent replies that it is busy, the coordinator retries, without closing the reader's
    // stream or sending another gap marker.
    let call = wait_for_data_call(&mut second_control_stream).await;
    let (frame_tx, _request, _inbound_stream) =
        open_data_stream(&cluster, &second_agent, call.ticket).await.unwrap();
    frame_tx.send(error_message(DataErrorKind::Busy, "too many streams")).await.unwrap();
    let call = wait_for_data_call(&mut second_control_stream).await;
    let (frame_tx, data_request, _inbound_stream) =
        open_data_stream(&cluster, &second_agent, call.ticket).await.unwrap();
    let coordinator_data_message::Payload::Log(log_request) = data_request else {
        panic!("{data_request:?}")
    };
    let offsets: Vec<u64> = log_request.sources.iter().map(|source| source.offset).collect();
    assert_eq!(offsets, [3, 0]);
    assert_eq!(resumed_flags(&log_request), [true, false]);
    frame_tx.send(log_frame(3, "de")).await.unwrap();
    assert!(matches!(next_item().await, LogsItem::Chunk(chunk) if chunk.offset == 3));
    cluster.stop().await;
}

#[tokio::test]
async fn log_replicas_are_accepted_only_for_the_nodes_own_ranks() {
    let cluster = TestCluster::start().await;
    let first_agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let second_agent = FakeAgent::join_and_keep_alive(&cluster, "n2").await;
    let (job, _control_streams) =
        start_two_node_gang(&cluster, [&first_agent, &second_agent]).await;
    let replica_chunk = |job_id, rank, text: &'static str| internal::LogReplicaChunk {
        job_id,
        attempt: 1,
        rank,
        stream: STDOUT,
        data: text.into(),
        ..internal::LogReplicaChunk::default()
    };
    let job_id = job.job_id;
    let mut refused_indexes = Vec::new();
    for agent in [&first_agent, &second_agent] {
        let chunks = vec![
            replica_chunk(job_id, 0, "zero\n"),
            replica_chunk(job_id, 1, "one\n"),
            replica_chunk(job_id + 1, 0, "nobody's\n"),
        ];
        let request = internal::CopyLogsRequest { chunks };
        let response = agent.client(&cluster).copy_logs(request).await.unwrap();
        refused_indexes.push(response.into_inner().refused);
    }
    // For each node, the chunks of the other node's rank and of the unknown job were refused.
    refused_indexes.sort();
    assert_eq!(refused_indexes, [[0, 2], [1, 2]]);
    let too_many_chunks =
        vec![replica_chunk(job_id, 0, ""); yard_common::limits::LOG_REPLICA_CHUNKS_MAX + 1];
    let request = internal::CopyLogsRequest { chunks: too_many_chunks };
    let status = first_agent.client(&cluster).copy_logs(request).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    cluster.stop().await;
}

#[tokio::test]
async fn failure_report_includes_the_stderr_tail_of_the_failed_rank() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut control_stream = agent.connect(&cluster).await;
    let job = admin.submit(TWO_RANK_JOB).await.unwrap();
    let (desired, _) = control_stream.wait_for_assignments().await;
    let reports = agent.reports_of_complete_run(&desired.assignments[0], ExitCause::Exited(3));
    control_stream.send_reports(&reports).await;
    admin.wait_for_job_state(&job, JobState::Failed).await;
    let request = v1::ExplainRequest { job_id: job.job_id, task_index: None };
    let explain_call = tokio::spawn(async move { admin.jobs.explain(request).await });
    // The diagnosis of the failure reads logs too, with longer tails. Answer its requests with no
    // data, until the request for the failure report arrives.
    let failure_report_tail_lines = 20;
    let mut diagnosis_streams = Vec::new();
    let (frame_tx, log_request, _inbound_stream) = loop {
        let call = wait_for_data_call(&mut control_stream).await;
        let (frame_tx, data_request, inbound_stream) =
            open_data_stream(&cluster, &agent, call.ticket).await.unwrap();
        let coordinator_data_message::Payload::Log(log_request) = data_request else {
            panic!("{data_request:?}")
        };
        if log_request.tail_lines == failure_report_tail_lines {
            break (frame_tx, log_request, inbound_stream);
        }
        frame_tx.send(data_message(DataFrame::End(internal::DataEnd {}))).await.unwrap();
        diagnosis_streams.push((frame_tx, inbound_stream));
    };
    let source = &log_request.sources[0];
    assert_eq!((source.local_rank, source.stream), (0, STDERR));
    assert!(!log_request.follow);
    assert_eq!(log_request.assignment.unwrap().attempt, 1);
    let log = log_data(0, STDERR, 9, "boom\n");
    frame_tx.send(data_message(DataFrame::Log(log))).await.unwrap();
    frame_tx.send(data_message(DataFrame::End(internal::DataEnd {}))).await.unwrap();
    let response = explain_call.await.unwrap().unwrap().into_inner();
    let failure = response.explanation.unwrap().failure.unwrap();
    assert_eq!((failure.rank, &failure.stderr_tail[..]), (Some(0), &b"boom\n"[..]));
    cluster.stop().await;
}
