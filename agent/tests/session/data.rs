//! Data calls: reading logs and files, and exec sessions.

use crate::session::cluster::Cluster;
use crate::session::fake_coordinator::Event;
use crate::session::node::{
    Root, assignment_ref, desired_message, desired_set, detail, join_cluster, start_agent,
};
use yard_agent::limits::{DATA_CALLS_USER_MAX, EXEC_CHUNK_BYTES_MAX, EXEC_WINDOW_BYTES};
use yard_core::agent::ReportKind;
use yard_proto::internal::agent_data::What;
use yard_proto::internal::member_data::What as DataRequest;
use yard_proto::internal::{
    AgentData, DataErrorKind, ExecWant, FileListWant, FileWant, GangNode, LogEnd, LogSource,
    LogWant,
};
use yard_proto::v1::{ExecInput, ExecStart, FileRoot, LogStream, exec_input};

fn log_want(allocation: u64, follow: bool, offset: u64, tail_lines: u32) -> DataRequest {
    let stream = LogStream::Stdout.into();
    let sources = vec![LogSource { local_rank: 0, stream, offset }];
    let assignment = assignment_ref(allocation);
    DataRequest::Log(LogWant { assignment, sources, tail_lines, follow, ..LogWant::default() })
}

/// The text and the end marker of a log stream. Its chunks must be contiguous from offset `from`.
fn text(responses: &[AgentData], from: u64) -> (String, LogEnd) {
    assert_eq!(responses[0].what, Some(What::Ticket(b"ticket".as_slice().into())));
    let mut bytes = Vec::new();
    let mut end = None;
    for data in &responses[1..] {
        match data.what.clone().unwrap() {
            What::Log(data) => {
                assert_eq!(data.offset, from + bytes.len() as u64);
                bytes.extend_from_slice(&data.data);
            }
            What::LogEnd(log_end) => end = Some(log_end),
            What::End(_) => {}
            other => panic!("{other:?}"),
        }
    }
    (String::from_utf8(bytes).unwrap(), end.unwrap())
}

fn error(responses: &[AgentData]) -> DataErrorKind {
    match responses.last().unwrap().what.clone().unwrap() {
        What::Error(error) => error.kind(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_are_followed_to_the_end_and_read_again_later() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    let command = "for i in 1 2 3; do echo line $i; sleep 0.05; done";
    cluster.send(member, desired_message(&desired_set(2, &[57]), vec![detail(57, command)])).await;
    let responses = cluster.request_data(member, log_want(57, true, 0, 0)).await;
    let (log, end) = text(&responses, 0);
    assert_eq!(log, "line 1\nline 2\nline 3\n");
    assert!(end.complete && end.offset == 21, "{end:?}");
    // After the assignment is released, its logs are still readable from any offset.
    cluster.send(member, desired_message(&desired_set(3, &[]), Vec::new())).await;
    let shim = root.path().join("shims/57-0");
    while shim.exists() {
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    let responses = cluster.request_data(member, log_want(57, false, 7, 0)).await;
    let (log, end) = text(&responses, 7);
    assert_eq!(log, "line 2\nline 3\n");
    assert!(end.complete, "{end:?}");
    let responses = cluster.request_data(member, log_want(57, false, 0, 1)).await;
    assert_eq!(text(&responses, 14).0, "line 3\n");
    // An unknown assignment.
    let responses = cluster.request_data(member, log_want(99, false, 0, 0)).await;
    assert_eq!(error(&responses), DataErrorKind::NotFound);
    handle.stop().await.unwrap();
}

/// The stderr file is created with its first byte, which may be the job's last output.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn following_the_tail_includes_a_stderr_file_that_appears_later() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    let gates = tempfile::tempdir().unwrap();
    let gate = gates.path().join("gate");
    let command = format!(
        "echo old; echo begun; while [ ! -e {} ]; do sleep 0.1; done; printf '1\\n2\\n3\\n' >&2",
        gate.display()
    );
    cluster.send(member, desired_message(&desired_set(2, &[57]), vec![detail(57, &command)])).await;
    let DataRequest::Log(mut want) = log_want(57, true, 0, 1) else { panic!() };
    want.sources[0].stream = LogStream::Unspecified.into();
    cluster.start_data_call(member, DataRequest::Log(want)).await;
    let is_begun = |event| match event {
        Event::Data(data) => matches!(data.what, Some(What::Log(_))).then_some(()),
        _ => None,
    };
    cluster.next(is_begun).await;
    std::fs::write(gate, "").unwrap();
    let mut errors = Vec::new();
    for data in cluster.data_responses().await {
        if let Some(What::Log(log)) = data.what
            && log.stream() == LogStream::Stderr
        {
            errors.extend_from_slice(&log.data);
        }
    }
    assert_eq!(String::from_utf8(errors).unwrap(), "1\n2\n3\n");
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_assignments_of_a_gang_on_one_node_keep_their_ranks() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    let mut both = desired_set(2, &[57, 57]);
    both.assignments[1].id.group = 1;
    let share = |group: u32| {
        let mut share = detail(57, "echo group $YARD_RANK");
        let node = share.gang[0].clone();
        share.gang.push(GangNode { group: 1, first_rank: 1, ..node });
        (share.group, share.node_rank) = (group, group);
        share
    };
    cluster.send(member, desired_message(&both, vec![share(0), share(1)])).await;
    let mut reaped = 0;
    cluster
        .reports(true, |report| {
            reaped += u32::from(report.what == ReportKind::Reaped);
            reaped == 2
        })
        .await;
    cluster.send(member, desired_message(&desired_set(3, &[]), Vec::new())).await;
    while root.path().join("shims/57-0").exists() || root.path().join("shims/57-1").exists() {
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    for (group, expected) in [(0, "group 0\n"), (1, "group 1\n")] {
        let DataRequest::Log(mut want) = log_want(57, false, 0, 0) else { panic!() };
        want.assignment.as_mut().unwrap().group = group;
        let responses = cluster.request_data(member, DataRequest::Log(want)).await;
        assert_eq!(text(&responses, 0).0, expected);
    }
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_of_a_short_job_are_replicated_to_two_coordinators() {
    let root = Root::new();
    let mut cluster = Cluster::start(3).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    let details = [detail(57, "echo quick; echo bad >&2")];
    cluster.send(member, desired_message(&desired_set(2, &[57]), details.into())).await;
    cluster.reports(true, |report| report.what == ReportKind::Reaped).await;
    // Release the assignment before its logs were read.
    cluster.send(member, desired_message(&desired_set(3, &[]), Vec::new())).await;
    let mut received = Vec::new();
    while received.len() < 4 {
        let copies = cluster.next(|event| match event {
            Event::Copies(copies) => Some(copies),
            _ => None,
        });
        received.extend(copies.await.into_iter().filter(|copy| !copy.is_end));
    }
    received.sort_by_key(|copy| copy.stream);
    let actual: Vec<_> = received
        .iter()
        .map(|copy| {
            (copy.job_id, copy.attempt, copy.rank, copy.stream, copy.offset, &copy.data[..])
        })
        .collect();
    let out = (812, 1, 0, 1, 0, &b"quick\n"[..]);
    let err = (812, 1, 0, 2, 0, &b"bad\n"[..]);
    assert_eq!(actual, [out, out, err, err], "once to each of two");
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_are_read_and_no_path_escapes_their_root_as_root() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    let gate = root.path().join("gate");
    let command = format!(
        "echo said; printf abcdef > f; ln -s ../../../identity/identity.pem key; mkdir d; \
         touch ready; until test -e {}; do sleep 0.1; done",
        gate.display()
    );
    cluster.send(member, desired_message(&desired_set(2, &[57]), vec![detail(57, &command)])).await;
    cluster.reports(true, |report| matches!(report.what, ReportKind::Started(_))).await;
    let scratch = root.path().join("jobs/812/57-0");
    while !scratch.join("ready").exists() {
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    let temp: i32 = FileRoot::Temp.into();
    let list = |path: &str| {
        DataRequest::Files(FileListWant {
            assignment: assignment_ref(57),
            root: temp,
            path: path.into(),
            after_name: String::new(),
            entries_max: 0,
            volume: None,
        })
    };
    let responses = cluster.request_data(member, list("")).await;
    let Some(What::Files(listing)) = responses[1].what.clone() else { panic!("{responses:?}") };
    let names: Vec<&str> = listing.entries.iter().map(|entry| &*entry.name).collect();
    assert_eq!(names, ["d", "f", "key", "ready", "tmp"]);
    let read = |path: &str, root: i32, offset: u64, len: u64| {
        let assignment = assignment_ref(57);
        let path = path.into();
        let follow = false;
        let volume = None;
        DataRequest::File(FileWant { assignment, root, path, offset, len, follow, volume })
    };
    let responses = cluster.request_data(member, read("f", temp, 2, 3)).await;
    let Some(What::File(file)) = responses[1].what.clone() else { panic!("{responses:?}") };
    assert_eq!((file.offset, &file.data[..], file.size_bytes), (2, &b"cde"[..], 6));
    for (path, root, kind) in [
        ("key", temp, DataErrorKind::NotAllowed),
        ("../../../identity/identity.pem", temp, DataErrorKind::NotAllowed),
        ("/etc/passwd", temp, DataErrorKind::NotAllowed),
        ("d", temp, DataErrorKind::NotAllowed),
        ("none", temp, DataErrorKind::NotFound),
        ("f", FileRoot::Unspecified.into(), DataErrorKind::NotAllowed),
    ] {
        let responses = cluster.request_data(member, read(path, root, 0, 0)).await;
        assert_eq!(error(&responses), kind, "{path}");
    }
    std::fs::write(&gate, "").unwrap();
    cluster.reports(true, |report| report.what == ReportKind::Reaped).await;
    // MPI ranks own the log files that they open themselves, although root owns the directory.
    let output = root.path().join("logs/812/57.1/0.out");
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    std::os::unix::fs::chown(&output, Some(65_534), None).unwrap();
    let responses = cluster.request_data(member, read("0.out", FileRoot::Logs.into(), 0, 0)).await;
    let Some(What::File(file)) = responses[1].what.clone() else { panic!("{responses:?}") };
    assert_eq!(file.data, "said\n");
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_exceeds_its_window_is_disconnected() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    cluster
        .send(member, desired_message(&desired_set(2, &[57]), vec![detail(57, "exec sleep 1000")]))
        .await;
    cluster.reports(true, |report| matches!(report.what, ReportKind::Started(_))).await;
    let words = ["sleep", "1000"].map(String::from).to_vec();
    let start = Some(ExecStart { words, ..ExecStart::default() });
    let bytes = bytes::Bytes::from(vec![b'x'; EXEC_CHUNK_BYTES_MAX]);
    let input = DataRequest::ExecInput(ExecInput { what: Some(exec_input::What::Stdin(bytes)) });
    let chunks = 4 * EXEC_WINDOW_BYTES / EXEC_CHUNK_BYTES_MAX;
    cluster.behaviors[&member].lock().unwrap().follow_ups = vec![input; chunks];
    let want = ExecWant { assignment: assignment_ref(57), local_rank: 0, start };
    let responses = cluster.request_data(member, DataRequest::Exec(want)).await;
    assert_eq!(error(&responses), DataErrorKind::Limit, "{:?}", responses.last());
    handle.stop().await.unwrap();
}

/// A call that follows a log occupies a slot for as long as the job runs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_call_limit_applies_per_user() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    cluster
        .send(member, desired_message(&desired_set(2, &[57]), vec![detail(57, "sleep 1000")]))
        .await;
    for _ in 0..DATA_CALLS_USER_MAX {
        cluster.start_data_call(member, log_want(57, true, 0, 0)).await;
        // Wait for this call to connect, or it would receive the next call's request.
        let is_ticket = |data: &AgentData| matches!(data.what, Some(What::Ticket(_)));
        let dialled = |event| matches!(event, Event::Data(data) if is_ticket(&data)).then_some(());
        cluster.next(dialled).await;
    }
    let responses = cluster.request_data(member, log_want(57, true, 0, 0)).await;
    let Some(What::Error(error)) = &responses.last().unwrap().what else { panic!("{responses:?}") };
    assert_eq!(error.kind(), DataErrorKind::Busy, "the error is retryable");
    assert!(error.message.contains(&DATA_CALLS_USER_MAX.to_string()), "{}", error.message);
    let files = FileListWant { assignment: assignment_ref(57), ..FileListWant::default() };
    let files = FileListWant { root: FileRoot::Temp.into(), ..files };
    cluster.start_data_call_as(2, member, DataRequest::Files(files)).await;
    let responses = cluster.data_responses().await;
    // The job may not have its directory yet.
    let is_refused =
        |what: &What| matches!(what, What::Error(error) if error.kind() == DataErrorKind::Busy);
    assert!(
        !responses.iter().filter_map(|data| data.what.as_ref()).any(is_refused),
        "{responses:?}"
    );
    handle.stop().await.unwrap();
}
