//! Data calls, with which a coordinator reads logs and files from an agent, or starts an exec
//! session.
//!
//! In paths, 812 is [`JOB_ID`], `57-0` is [`ALLOCATION`] with group 0, and `57.1` is task 57 with
//! attempt 1: these tests use the allocation's number as the task index too.

use crate::session::cluster::FakeCluster;
use crate::session::fake_coordinator::Event;
use crate::session::node::{
    ALLOCATION, DataDirectory, JOB_ID, assignment_ref, desired_message, desired_set, gang_detail,
    join_cluster, remove_job, start_agent, start_job,
};
use yard_agent::limits::{DATA_CALLS_PER_USER_MAX, EXEC_CHUNK_BYTES_MAX, EXEC_WINDOW_BYTES};
use yard_common::id::Generation;
use yard_core::agent::ReportKind;
use yard_proto::internal::agent_data_message::Payload as DataResponse;
use yard_proto::internal::coordinator_data_message::Payload as DataRequest;
use yard_proto::internal::{
    AgentDataMessage, DataErrorKind, FileContentsRequest, ListDirectoryRequest, LogEnd, LogSource,
    ReadLogsRequest, StartExecRequest,
};
use yard_proto::v1::{ExecInput, ExecStart, FileRoot, LogStream, exec_input};

/// A request for the stdout of the job's first rank, from `offset`.
fn stdout_request(offset: u64) -> ReadLogsRequest {
    let stream = LogStream::Stdout.into();
    let sources = vec![LogSource { local_rank: 0, stream, offset, is_resumed: false }];
    ReadLogsRequest {
        assignment: assignment_ref(ALLOCATION),
        sources,
        ..ReadLogsRequest::default()
    }
}

fn follow_stdout_request() -> DataRequest {
    DataRequest::Log(ReadLogsRequest { follow: true, ..stdout_request(0) })
}

/// Returns the text and the end marker of a log stream. The first response must be the ticket that
/// identifies the call, and the chunks must be contiguous from `start_offset`.
fn assemble_log(responses: &[AgentDataMessage], start_offset: u64) -> (String, LogEnd) {
    assert_eq!(responses[0].payload, Some(DataResponse::Ticket(b"ticket".as_slice().into())));
    let mut bytes = Vec::new();
    let mut end = None;
    for response in &responses[1..] {
        match response.payload.clone().unwrap() {
            DataResponse::Log(chunk) => {
                assert_eq!(chunk.offset, start_offset + bytes.len() as u64);
                bytes.extend_from_slice(&chunk.data);
            }
            DataResponse::LogEnd(log_end) => end = Some(log_end),
            DataResponse::End(_) => {}
            other => panic!("{other:?}"),
        }
    }
    (String::from_utf8(bytes).unwrap(), end.unwrap())
}

fn final_error_kind(responses: &[AgentDataMessage]) -> DataErrorKind {
    match responses.last().unwrap().payload.clone().unwrap() {
        DataResponse::Error(error) => error.kind(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_are_followed_to_the_end_and_read_again_later() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    let command = "for i in 1 2 3; do echo line $i; sleep 0.05; done";
    start_job(&cluster, leader_id, command).await;
    let responses = cluster.request_data(leader_id, follow_stdout_request()).await;
    let (log, log_end) = assemble_log(&responses, 0);
    assert_eq!(log, "line 1\nline 2\nline 3\n");
    let line_len = "line 1\n".len() as u64;
    assert!(log_end.complete && log_end.offset == 3 * line_len, "{log_end:?}");
    // After the assignment has left the desired set, its logs are still readable from any offset.
    remove_job(&cluster, leader_id).await;
    let shim_dir = data_dir.path().join("shims/57-0");
    while shim_dir.exists() {
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    let responses =
        cluster.request_data(leader_id, DataRequest::Log(stdout_request(line_len))).await;
    let (log, log_end) = assemble_log(&responses, line_len);
    assert_eq!(log, "line 2\nline 3\n");
    assert!(log_end.complete, "{log_end:?}");
    // An offset beyond the end must not change the log for later readers.
    let responses = cluster.request_data(leader_id, DataRequest::Log(stdout_request(1_000))).await;
    let (log, log_end) = assemble_log(&responses, 0);
    assert_eq!(log, "");
    assert_eq!(log_end.offset, 3 * line_len);
    let last_line_request = ReadLogsRequest { tail_lines: 1, ..stdout_request(0) };
    let responses = cluster.request_data(leader_id, DataRequest::Log(last_line_request)).await;
    let (log, _) = assemble_log(&responses, 2 * line_len);
    assert_eq!(log, "line 3\n");
    // The tail's line limit does not apply to a resumed stream.
    let mut resumed_request = ReadLogsRequest { tail_lines: 1, ..stdout_request(line_len) };
    resumed_request.sources[0].is_resumed = true;
    let responses = cluster.request_data(leader_id, DataRequest::Log(resumed_request)).await;
    let (log, _) = assemble_log(&responses, line_len);
    assert_eq!(log, "line 2\nline 3\n");
    let unknown_allocation = 99;
    let request =
        ReadLogsRequest { assignment: assignment_ref(unknown_allocation), ..stdout_request(0) };
    let responses = cluster.request_data(leader_id, DataRequest::Log(request)).await;
    assert_eq!(final_error_kind(&responses), DataErrorKind::NotFound);
    agent.stop().await.unwrap();
}

/// The log is truncated and grows again between two of the agent's scans: once to less than its
/// previous size, and once to more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_is_resumed_after_a_truncation_has_all_new_bytes() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    let gate_dir = tempfile::tempdir().unwrap();
    let lines = ["first\n", "2nd\n", "the-longest-line\n"];
    // The job prints each line, and then waits for a file of that name.
    let command = format!(
        "for line in {}; do echo $line; until [ -e {}/$line ]; do sleep 0.01; done; done",
        lines.map(str::trim).join(" "),
        gate_dir.path().display()
    );
    start_job(&cluster, leader_id, &command).await;
    let log_path = data_dir.path().join("logs/812/57.1/0.out");
    let mut offset = 0;
    for line in lines {
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        while std::fs::read_to_string(&log_path).unwrap_or_default() != line {
            assert!(std::time::Instant::now() < deadline, "the job did not print {line:?}");
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
        let mut request = stdout_request(offset);
        request.sources[0].is_resumed = true;
        let responses = cluster.request_data(leader_id, DataRequest::Log(request)).await;
        let (log, log_end) = assemble_log(&responses, offset);
        assert_eq!(log, line);
        offset = log_end.offset;
        std::fs::File::options().write(true).open(&log_path).unwrap().set_len(0).unwrap();
        std::fs::write(gate_dir.path().join(line.trim()), "").unwrap();
    }
    agent.stop().await.unwrap();
}

/// The stderr file is created only when its first byte is written, which may be just before the job
/// exits. The tail's line limit must not apply to a file that appears after the call has begun.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn following_the_tail_includes_a_stderr_file_that_appears_later() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    let gate_dir = tempfile::tempdir().unwrap();
    // The job writes to stderr once this file exists.
    let gate_file = gate_dir.path().join("gate");
    let command = format!(
        "echo old; echo begun; while [ ! -e {} ]; do sleep 0.1; done; printf '1\\n2\\n3\\n' >&2",
        gate_file.display()
    );
    start_job(&cluster, leader_id, &command).await;
    let mut request = ReadLogsRequest { follow: true, tail_lines: 1, ..stdout_request(0) };
    // `Unspecified` selects both stdout and stderr.
    request.sources[0].stream = LogStream::Unspecified.into();
    cluster.start_data_call(leader_id, DataRequest::Log(request)).await;
    let match_log_chunk = |event| match event {
        Event::DataResponse(data) => {
            matches!(data.payload, Some(DataResponse::Log(_))).then_some(())
        }
        _ => None,
    };
    cluster.wait_for_event(match_log_chunk).await;
    std::fs::write(gate_file, "").unwrap();
    let mut stderr = Vec::new();
    for data in cluster.collect_data_responses().await {
        if let Some(DataResponse::Log(log)) = data.payload
            && log.stream() == LogStream::Stderr
        {
            stderr.extend_from_slice(&log.data);
        }
    }
    assert_eq!(String::from_utf8(stderr).unwrap(), "1\n2\n3\n");
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_assignments_of_a_gang_on_one_node_keep_their_ranks() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    let mut desired = desired_set(Generation(2), &[ALLOCATION, ALLOCATION]);
    desired.assignments[1].id.group_index = 1;
    let yaml = "name: j\ncommand: echo group $YARD_RANK\n";
    let detail_for = |group| gang_detail(ALLOCATION, yaml, 2, group);
    cluster
        .send_to_agent(leader_id, desired_message(&desired, vec![detail_for(0), detail_for(1)]))
        .await;
    let mut reaped_count = 0;
    cluster
        .acknowledge_reports_until(|report| {
            reaped_count += u32::from(report.kind == ReportKind::Reaped);
            reaped_count == 2
        })
        .await;
    remove_job(&cluster, leader_id).await;
    while data_dir.path().join("shims/57-0").exists() || data_dir.path().join("shims/57-1").exists()
    {
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    for (group, expected) in [(0, "group 0\n"), (1, "group 1\n")] {
        let mut request = stdout_request(0);
        request.assignment.as_mut().unwrap().group_index = group;
        let responses = cluster.request_data(leader_id, DataRequest::Log(request)).await;
        let (log, _) = assemble_log(&responses, 0);
        assert_eq!(log, expected);
    }
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_of_a_short_job_are_replicated_to_two_coordinators() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(3).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    start_job(&cluster, leader_id, "echo quick; echo bad >&2").await;
    cluster.acknowledge_reports_until(|report| report.kind == ReportKind::Reaped).await;
    // Remove the assignment from the desired set before the agent has replicated its logs.
    remove_job(&cluster, leader_id).await;
    // Expect stdout and stderr on each of two coordinators. End-of-stream markers are skipped.
    let mut replicas = Vec::new();
    while replicas.len() < 4 {
        let received_replicas = cluster.wait_for_event(|event| match event {
            Event::LogReplicas(batch) => Some(batch),
            _ => None,
        });
        replicas.extend(received_replicas.await.into_iter().filter(|replica| !replica.is_end));
    }
    replicas.sort_by_key(|replica| replica.stream);
    let actual: Vec<_> = replicas
        .iter()
        .map(|replica| {
            (
                replica.job_id,
                replica.attempt,
                replica.rank,
                replica.stream,
                replica.offset,
                &replica.data[..],
            )
        })
        .collect();
    // The fields are: job, attempt, rank, stream, offset and data.
    let stdout_replica = (JOB_ID, 1, 0, i32::from(LogStream::Stdout), 0, &b"quick\n"[..]);
    let stderr_replica = (JOB_ID, 1, 0, i32::from(LogStream::Stderr), 0, &b"bad\n"[..]);
    assert_eq!(
        actual,
        [stdout_replica, stdout_replica, stderr_replica, stderr_replica],
        "each stream is sent once to each of two coordinators"
    );
    agent.stop().await.unwrap();
}

/// A request for `len` bytes of a file of the job, from `offset`. A `len` of 0 reads to the end.
fn read_request(path: &str, file_root: i32, offset: u64, len: u64) -> DataRequest {
    DataRequest::File(FileContentsRequest {
        assignment: assignment_ref(ALLOCATION),
        root: file_root,
        path: path.into(),
        offset,
        len,
        ..FileContentsRequest::default()
    })
}

// The suffix `_as_root` marks a test that must run as root.
#[yard_test::needs("root")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_files_inside_a_jobs_directories_are_served_when_run_as_root() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    // The job runs until this file exists.
    let gate_file = data_dir.path().join("gate");
    let command = format!(
        "echo said; printf abcdef > f; ln -s ../../../identity/identity.pem key; mkdir d; \
         touch ready; until test -e {}; do sleep 0.1; done",
        gate_file.display()
    );
    start_job(&cluster, leader_id, &command).await;
    cluster.acknowledge_reports_until(|report| matches!(report.kind, ReportKind::Started(_))).await;
    let scratch_dir = data_dir.path().join("jobs/812/57-0");
    while !scratch_dir.join("ready").exists() {
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    let scratch_root: i32 = FileRoot::Temp.into();
    let list_request = |path: &str| {
        let path = path.into();
        DataRequest::ListDirectory(ListDirectoryRequest {
            assignment: assignment_ref(ALLOCATION),
            root: scratch_root,
            path,
            ..ListDirectoryRequest::default()
        })
    };
    let responses = cluster.request_data(leader_id, list_request("")).await;
    // The first response is the ticket.
    let Some(DataResponse::FileList(listing)) = responses[1].payload.clone() else {
        panic!("{responses:?}")
    };
    let names: Vec<&str> = listing.entries.iter().map(|entry| &*entry.name).collect();
    assert_eq!(names, ["d", "f", "key", "ready", "tmp"]);
    let offset = 2;
    let len = 3;
    let responses =
        cluster.request_data(leader_id, read_request("f", scratch_root, offset, len)).await;
    let Some(DataResponse::File(file)) = responses[1].payload.clone() else {
        panic!("{responses:?}")
    };
    assert_eq!((file.offset, &file.data[..], file.size_bytes), (2, &b"cde"[..], 6));
    let read_whole_file = |path: &str, file_root: i32| read_request(path, file_root, 0, 0);
    for (path, file_root, expected_kind) in [
        ("key", scratch_root, DataErrorKind::NotAllowed),
        ("../../../identity/identity.pem", scratch_root, DataErrorKind::NotAllowed),
        ("/etc/passwd", scratch_root, DataErrorKind::NotAllowed),
        ("d", scratch_root, DataErrorKind::NotAllowed),
        ("none", scratch_root, DataErrorKind::NotFound),
        ("f", FileRoot::Unspecified.into(), DataErrorKind::NotAllowed),
    ] {
        let responses = cluster.request_data(leader_id, read_whole_file(path, file_root)).await;
        assert_eq!(final_error_kind(&responses), expected_kind, "{path}");
    }
    std::fs::write(&gate_file, "").unwrap();
    cluster.acknowledge_reports_until(|report| report.kind == ReportKind::Reaped).await;
    // A log file is readable even if the job's user owns it: MPI ranks create their own log files,
    // although root owns the directory.
    let stdout_path = data_dir.path().join("logs/812/57.1/0.out");
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let nobody_uid = 65_534;
    std::os::unix::fs::chown(&stdout_path, Some(nobody_uid), None).unwrap();
    let responses =
        cluster.request_data(leader_id, read_whole_file("0.out", FileRoot::Logs.into())).await;
    let Some(DataResponse::File(file)) = responses[1].payload.clone() else {
        panic!("{responses:?}")
    };
    assert_eq!(file.data, "said\n");
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_exec_client_that_exceeds_its_flow_control_window_is_disconnected() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    start_job(&cluster, leader_id, "exec sleep 1000").await;
    cluster.acknowledge_reports_until(|report| matches!(report.kind, ReportKind::Started(_))).await;
    let command = ["sleep", "1000"].map(String::from).to_vec();
    let exec_start = Some(ExecStart { words: command, ..ExecStart::default() });
    let bytes = bytes::Bytes::from(vec![b'x'; EXEC_CHUNK_BYTES_MAX]);
    let input = DataRequest::ExecInput(ExecInput { what: Some(exec_input::What::Stdin(bytes)) });
    let chunk_count = 4 * EXEC_WINDOW_BYTES / EXEC_CHUNK_BYTES_MAX;
    cluster.behaviors[&leader_id].lock().unwrap().follow_up_requests = vec![input; chunk_count];
    let request = StartExecRequest {
        assignment: assignment_ref(ALLOCATION),
        local_rank: 0,
        start: exec_start,
    };
    let responses = cluster.request_data(leader_id, DataRequest::Exec(request)).await;
    assert_eq!(final_error_kind(&responses), DataErrorKind::Limit, "{:?}", responses.last());
    agent.stop().await.unwrap();
}

/// A call that follows a log counts towards the limit for as long as the job runs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_call_limit_applies_per_user() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    start_job(&cluster, leader_id, "sleep 1000").await;
    for _ in 0..DATA_CALLS_PER_USER_MAX {
        cluster.start_data_call(leader_id, follow_stdout_request()).await;
        // Wait until the agent has connected for this call. The fake coordinator holds only one
        // request, which the next call would overwrite.
        let is_ticket =
            |data: &AgentDataMessage| matches!(data.payload, Some(DataResponse::Ticket(_)));
        let match_ticket =
            |event| matches!(event, Event::DataResponse(data) if is_ticket(&data)).then_some(());
        cluster.wait_for_event(match_ticket).await;
    }
    let responses = cluster.request_data(leader_id, follow_stdout_request()).await;
    let Some(DataResponse::Error(error)) = &responses.last().unwrap().payload else {
        panic!("{responses:?}")
    };
    assert_eq!(error.kind(), DataErrorKind::Busy, "the error is retryable");
    assert!(error.message.contains(&DATA_CALLS_PER_USER_MAX.to_string()), "{}", error.message);
    let list_request = ListDirectoryRequest {
        assignment: assignment_ref(ALLOCATION),
        root: FileRoot::Temp.into(),
        ..ListDirectoryRequest::default()
    };
    let other_user_id = 2;
    cluster
        .start_data_call_as(other_user_id, leader_id, DataRequest::ListDirectory(list_request))
        .await;
    let responses = cluster.collect_data_responses().await;
    // Other errors are acceptable, since the job's directory may not exist yet.
    let is_busy_error = |response: &AgentDataMessage| match &response.payload {
        Some(DataResponse::Error(error)) => error.kind() == DataErrorKind::Busy,
        _ => false,
    };
    assert!(!responses.iter().any(is_busy_error), "{responses:?}");
    agent.stop().await.unwrap();
}
