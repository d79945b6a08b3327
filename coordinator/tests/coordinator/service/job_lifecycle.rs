//! The lifecycle of jobs from submission to exit, with the watches, reports and leases that it
//! involves.

use crate::service::agent::{FakeAgent, RENEWAL_SENT_AT_MS};
use crate::service::cluster::{TEST_TIMEOUT, TestCluster, reserve_address};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use yard_common::ExitCause;
use yard_common::id::{
    AllocationId, AttemptNumber, BootId, LeaseId, MemberId, Sequence, TaskRange,
};
use yard_common::limits::CHAIN_TASKS_MAX;
use yard_common::state::JobState;
use yard_convert::wire::Payload;
use yard_coordinator::storage::Peer;
use yard_core::agent::{AssignmentId, ChainLink, Exit, Report, ReportKind};
use yard_core::command::SetupId;
use yard_core::launch::LaunchSpec;
use yard_core::lease::{Renewal, RenewalAck, RenewalRefusal};
use yard_proto::internal::PackedGang;
use yard_proto::internal::RenewRequest;
use yard_proto::internal::renew_response::Answer;
use yard_proto::v1;

const HELLO_JOB: &str = "name: hello\ncommand: echo hi\nenv: { LR: '0.1' }\n";

#[tokio::test]
async fn submitted_job_reaches_the_agent_and_succeeds() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let welcome = stream.expect_welcome().await;
    assert_eq!((welcome.member_id, welcome.last_report_sequence), (1, 0));
    assert_eq!(welcome.members.unwrap().members[0].address, cluster.address());

    let submit_response = admin.submit(HELLO_JOB).await.unwrap();
    assert!(submit_response.warnings.is_empty(), "{:?}", submit_response.warnings);
    let (desired_set, assignment_details) = stream.wait_for_assignments().await;
    let [assignment] = &desired_set.assignments[..] else { panic!("{desired_set:?}") };
    assert_eq!(assignment.job.0, submit_response.job_id);
    let [assignment_detail] = &assignment_details[..] else { panic!("{assignment_details:?}") };
    assert_eq!(assignment_detail.allocation_id, assignment.id.allocation.0);
    assert_eq!(
        (assignment_detail.job_name.as_str(), assignment_detail.owner.as_str()),
        ("hello", "ada")
    );
    let gang: PackedGang = prost::Message::decode(&*assignment_detail.packed_gang).unwrap();
    assert_eq!((assignment_detail.workspace.as_str(), gang.nodes.len()), ("default", 1));
    let launch = LaunchSpec::from_payload(&assignment_detail.launch_spec).unwrap();
    assert_eq!((launch.workdir.as_deref(), &*launch.env[0].value), (Some("/srv"), "0.1"));
    assert!(
        assignment_detail.job_file_json.contains("\"workdir\":\"/srv\""),
        "{}",
        assignment_detail.job_file_json
    );

    let reports = agent.reports_of_complete_run(assignment, ExitCause::Exited(0));
    stream.send_reports(&reports).await;
    stream.wait_for_ack(agent.last_report_sequence).await;
    admin.wait_for_job_state(&submit_response, JobState::Succeeded).await;
    let job = admin.get_job(submit_response.job_id).await.unwrap();
    assert_eq!(job.state(), v1::JobState::Succeeded);
    assert_eq!(job.attempt, 1);
    cluster.stop().await;
}

#[tokio::test]
async fn jobs_survive_a_restart_and_the_agent_reconnects() {
    let cluster = TestCluster::start().await;
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let running_job = cluster.admin().submit(HELLO_JOB).await.unwrap();
    let (desired_set, _) = stream.wait_for_assignments().await;
    agent.fence = desired_set.fence;
    let held_job =
        cluster.admin().submit("name: later\nhold: true\ncommand: 'true'\n").await.unwrap();

    let cluster = cluster.restart().await;
    let reason = stream.wait_for_goodbye().await;
    assert!(reason.contains("stopping"), "{reason}");
    let mut admin = cluster.admin();
    assert_eq!(admin.get_job(held_job.job_id).await.unwrap().held.unwrap(), "submitted with hold");

    // The agent reports the run after it reconnects. Repeating the reports has no further effect.
    let mut stream = agent.connect(&cluster).await;
    stream.expect_welcome().await;
    let reports = agent.reports_of_complete_run(&desired_set.assignments[0], ExitCause::Exited(0));
    stream.send_reports(&reports).await;
    stream.wait_for_ack(agent.last_report_sequence).await;
    stream.send_reports(&reports).await;
    stream.wait_for_ack(agent.last_report_sequence).await;
    assert_eq!(admin.get_job(running_job.job_id).await.unwrap().state(), v1::JobState::Succeeded);
    cluster.stop().await;
}

#[tokio::test]
async fn a_failure_is_explained_and_its_attempts_are_listed() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let job = admin.submit("name: bad\ncommand: 'false'\n").await.unwrap();
    let (desired_set, _) = stream.wait_for_assignments().await;
    let reports = agent.reports_of_complete_run(&desired_set.assignments[0], ExitCause::Exited(3));
    stream.send_reports(&reports).await;
    admin.wait_for_job_state(&job, JobState::Failed).await;
    let request = v1::ExplainRequest { job_id: job.job_id, task_index: None };
    let response = admin.jobs.explain(request).await.unwrap().into_inner();
    let failure = response.explanation.unwrap().failure.unwrap();
    assert_eq!((failure.attempt, failure.rank, failure.node.as_str()), (1, Some(0), "n1"));
    let exit_code = failure.cause.unwrap().number;
    assert_eq!(exit_code, 3);
    assert_eq!(failure.next, v1::NextStep::None as i32);
    let request = v1::AttemptsRequest { job_id: job.job_id, ..Default::default() };
    let attempts = admin.jobs.attempts(request).await.unwrap().into_inner().attempts;
    assert_eq!(attempts.len(), 1);
    assert_eq!((attempts[0].attempt, attempts[0].state()), (1, v1::AttemptState::Ended));
    // The API calls an assignment a share.
    assert_eq!(attempts[0].shares[0].node, "n1");
    let started_at = attempts[0].started.unwrap();
    let ended_at = attempts[0].ended.unwrap();
    assert!(attempts[0].granted_cluster_ms.unwrap() <= started_at.cluster_ms);
    assert!(started_at.cluster_ms <= ended_at.cluster_ms && started_at.wall_ms > 0);
    let expected_hint = format!("yard logs {} --stderr", job.job_id);
    assert!(failure.hint.ends_with(&expected_hint), "{}", failure.hint);
    cluster.stop().await;
}

const THREE_NODE_JOB: &str = "name: big\nnodes: 3\nlaunch: torch\ncommand: 'true'\n";

#[tokio::test]
async fn unsatisfiable_job_stays_pending_with_an_explanation() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let job = admin.submit(THREE_NODE_JOB).await.unwrap();
    let [warning] = &job.warnings[..] else { panic!("{:?}", job.warnings) };
    assert!(warning.message.contains("only 1 node could"), "{}", warning.message);
    let request = v1::ExplainRequest { job_id: job.job_id, task_index: None };
    let response = admin.jobs.explain(request).await.unwrap().into_inner();
    let explanation = response.explanation.unwrap();
    assert_eq!(explanation.reason(), v1::PendingReason::Unsatisfiable);
    assert!(!explanation.constraints[0].text.is_empty());

    // A dry run gives the same warning, and creates no job. It also warns about `workdir`, because
    // this request lacks the `submit_dir` that `admin.submit` sends.
    let request =
        v1::SubmitRequest { spec: THREE_NODE_JOB.into(), dry_run: true, ..Default::default() };
    let dry_run_response = admin.jobs.submit(request).await.unwrap().into_inner();
    assert_eq!((dry_run_response.job_id, dry_run_response.warnings.len()), (0, 2));
    assert_eq!(dry_run_response.warnings[1].field, "workdir");
    assert!(
        dry_run_response.resolved_spec.contains("nodes: 3"),
        "{}",
        dry_run_response.resolved_spec
    );
    let list_response = admin.jobs.list(v1::ListJobsRequest::default()).await.unwrap().into_inner();
    assert_eq!(list_response.jobs.len(), 1);
    assert_eq!(list_response.jobs[0].reason(), v1::PendingReason::Unsatisfiable);
    // A job that fits the node is not reported as unsatisfiable.
    let small_job = admin.submit("name: small\ncommand: 'true'\n").await.unwrap();
    assert_ne!(
        admin.get_job(small_job.job_id).await.unwrap().reason(),
        v1::PendingReason::Unsatisfiable
    );
    drop(agent);
    cluster.stop().await;
}

#[tokio::test]
async fn client_side_fields_are_rejected_and_array_parameters_reach_the_agent() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    for client_side_field in ["array: { each: p.jsonl }", "inherit_env: [LANG]"] {
        let error = admin.submit(&format!("command: a\n{client_side_field}\n")).await.unwrap_err();
        assert_eq!(error.code(), tonic::Code::InvalidArgument);
        assert!(error.message().contains("the client reads"), "{}", error.message());
    }
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let job = admin.submit("command: a\narray: { each: [{lr: 1}, {lr: 2}] }\n").await.unwrap();
    let (_, assignment_details) = stream.wait_for_assignments().await;
    let tasks = assignment_details.iter().flat_map(|detail| &detail.tasks);
    let parameter_values: Vec<&str> = tasks.map(|task| task.parameters[0].value.as_str()).collect();
    assert_eq!(parameter_values[0], "1", "{parameter_values:?}");
    assert_eq!(admin.get_job(job.job_id).await.unwrap().task_count, 2);
    cluster.stop().await;
}

#[tokio::test]
async fn cluster_time_advances_while_the_cluster_is_idle() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    admin.submit(HELLO_JOB).await.unwrap();
    let mut previous_now_ms = 0;
    // No command is applied between the polls, so only the passing of real time can advance the
    // cluster's time.
    let wait_until_time_advances = async {
        loop {
            let response = admin.jobs.list(v1::ListJobsRequest::default()).await.unwrap();
            let now_ms = response.into_inner().page.unwrap().now.unwrap().cluster_ms;
            if previous_now_ms > 0 && now_ms > previous_now_ms {
                break;
            }
            previous_now_ms = now_ms.max(1);
        }
    };
    timeout(TEST_TIMEOUT, wait_until_time_advances).await.unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn rebooted_node_gets_no_assignment_from_before_its_reboot() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let submit_response = admin.submit(HELLO_JOB).await.unwrap();
    let (desired_before_reboot, _) = stream.wait_for_assignments().await;
    drop(stream);
    // The node loses power before it acts on the desired set.
    agent.inventory.boot_id = BootId::from_u128(2);
    let mut stream = agent.connect(&cluster).await;
    stream.expect_welcome().await;
    // A single `Hello` with another boot id could be a delayed one from an earlier boot. So the
    // coordinator trusts the new boot id only after a second message on the same stream.
    stream.confirm_inventory(&agent).await;
    let (desired_after_reboot, _) = stream.wait_for_assignments().await;
    assert!(desired_after_reboot.fence > desired_before_reboot.fence);
    let old_assignment_id = desired_before_reboot.assignments[0].id;
    assert!(
        desired_after_reboot
            .assignments
            .iter()
            .all(|assignment| assignment.id != old_assignment_id),
        "{desired_after_reboot:?}"
    );
    let job = admin.get_job(submit_response.job_id).await.unwrap();
    assert_eq!(job.attempt, 2);
    cluster.stop().await;
}

#[tokio::test]
async fn delayed_hello_from_an_earlier_boot_stops_no_attempt() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    admin.submit(HELLO_JOB).await.unwrap();
    let (desired_before_hello, _) = agent.connect(&cluster).await.wait_for_assignments().await;
    // Simulate a delayed `Hello` from an earlier boot, by connecting once with another boot id.
    let current_boot_id = std::mem::replace(&mut agent.inventory.boot_id, BootId::from_u128(2));
    let mut delayed_stream = agent.connect(&cluster).await;
    delayed_stream.expect_welcome().await;
    delayed_stream.close().await;
    // Use a write as a barrier: it is applied after any command that the delayed stream has caused.
    admin.create_join_token().await;
    agent.inventory.boot_id = current_boot_id;
    let (desired_after_hello, _) = agent.connect(&cluster).await.wait_for_assignments().await;
    assert_eq!(desired_after_hello.assignments[0].id, desired_before_hello.assignments[0].id);
    cluster.stop().await;
}

/// A stream's first hello may be a delayed one from an earlier boot, with an outdated inventory.
/// That is so even if its boot id matches the state, as it does here: the state keeps the earlier
/// id until a reboot is committed.
#[tokio::test]
async fn inventory_of_a_first_hello_is_stored_only_after_a_second_message() {
    let cluster = TestCluster::start().await;
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let original_inventory = agent.stored_inventory(&cluster);
    agent.inventory.amounts.disk_bytes /= 2;
    let mut stream = agent.connect(&cluster).await;
    stream.expect_welcome().await;
    // Use a write as a barrier: it is applied after any command that the hello has caused.
    cluster.admin().create_join_token().await;
    assert_eq!(agent.stored_inventory(&cluster), original_inventory);

    stream.wait_until_inventory_is_stored(&agent, &cluster).await;
    drop(stream);
    cluster.stop().await;
}

#[tokio::test]
async fn inventory_that_changes_back_during_a_commit_ends_with_its_latest_value() {
    let cluster = TestCluster::start().await;
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    stream.ping(&agent).await;
    let original_inventory = agent.inventory.clone();
    agent.inventory.amounts.disk_bytes /= 2;
    let changed_hello = agent.hello(SetupId::default());
    agent.inventory = original_inventory;
    let original_hello = agent.hello(SetupId::default());
    stream.send(changed_hello).await;
    stream.send(original_hello).await;
    stream.ping(&agent).await;
    // Use a write as a barrier: it is applied after the first change.
    cluster.admin().create_join_token().await;

    stream.wait_until_inventory_is_stored(&agent, &cluster).await;
    drop(stream);
    cluster.stop().await;
}

#[tokio::test]
async fn a_skipped_report_batch_or_a_newer_stream_closes_the_control_stream() {
    let cluster = TestCluster::start().await;
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    stream.expect_welcome().await;
    let second_batch_number = 2;
    stream.send_report_batch(second_batch_number, &Vec::new()).await;
    let reason = stream.wait_for_goodbye().await;
    assert_eq!(reason, "received batch 2, expected batch 1");
    // A newer stream replaces the previous one.
    let mut older_stream = agent.connect(&cluster).await;
    older_stream.expect_welcome().await;
    let mut newer_stream = agent.connect(&cluster).await;
    newer_stream.expect_welcome().await;
    assert!(older_stream.wait_for_goodbye().await.contains("newer stream"));
    cluster.stop().await;
}

#[tokio::test]
async fn events_can_be_watched_across_a_restart() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let first_job = admin.submit("name: a\nhold: true\ncommand: 'true'\n").await.unwrap();
    admin.submit("name: b\nhold: true\ncommand: 'true'\n").await.unwrap();
    admin.wait_for_job_state(&first_job, JobState::Queued).await;
    let cluster = cluster.restart().await;
    let mut admin = cluster.admin();
    // The log was replayed, so events from before the restart can still be watched.
    admin.wait_for_job_state(&first_job, JobState::Queued).await;
    // A `from_index` of 0 requests only new events.
    let request = v1::EventsRequest { from_index: 0, kinds: Vec::new() };
    let mut events = admin.cluster.events(request).await.unwrap().into_inner();
    let third_job = admin.submit("name: c\nhold: true\ncommand: 'true'\n").await.unwrap();
    let event = loop {
        match events.message().await.unwrap().unwrap().what.unwrap() {
            v1::watch_response::What::Event(event) => break event,
            // A progress message only reports the watch's position in the log.
            v1::watch_response::What::Progress(_) => {}
            v1::watch_response::What::Compacted(compaction) => panic!("{compaction:?}"),
        }
    };
    assert_eq!(event.index, third_job.applied_index);
    cluster.stop().await;
}

#[tokio::test]
async fn a_watch_of_only_unknown_event_kinds_gets_no_events() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let job = admin.submit("name: a\nhold: true\ncommand: 'true'\n").await.unwrap();
    admin.wait_for_job_state(&job, JobState::Queued).await;
    let unknown_kind = 1_000;
    let request = v1::EventsRequest { from_index: job.applied_index, kinds: vec![unknown_kind] };
    let mut events = admin.cluster.events(request).await.unwrap().into_inner();
    let first_item = events.message().await.unwrap().unwrap().what;
    let Some(v1::watch_response::What::Progress(progress)) = first_item else {
        panic!("{first_item:?}")
    };
    assert!(progress.applied_index >= job.applied_index, "{progress:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn agent_can_renew_only_its_own_current_lease() {
    let cluster = TestCluster::start().await;
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let other_agent = FakeAgent::join_and_keep_alive(&cluster, "n2").await;
    let current_lease_id = 1;
    let wrong_lease_id = 2;
    let Answer::Ack(ack) = agent.renew(&cluster, current_lease_id).await else { panic!("refused") };
    let ack = RenewalAck::from_payload(&ack).unwrap();
    assert_eq!((ack.node, ack.lease, ack.sent_at_ms), (agent.node, LeaseId(1), RENEWAL_SENT_AT_MS));
    assert!(ack.membership.has_single_voter());
    let Answer::Refusal(refusal) = agent.renew(&cluster, wrong_lease_id).await else {
        panic!("acked")
    };
    let refusal = RenewalRefusal::from_payload(&refusal).unwrap();
    assert_eq!(refusal, RenewalRefusal::OtherLease { current: LeaseId(1) });
    let other_nodes_renewal =
        Renewal { node: other_agent.node, lease: LeaseId(1), sent_at_ms: 1, lease_ms: 3_000 };
    let request =
        RenewRequest { renewal: other_nodes_renewal.to_payload().unwrap(), interval_ms: 0 };
    let error = agent.client(&cluster).renew(request).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::PermissionDenied);
    cluster.stop().await;
}

#[tokio::test]
async fn an_open_renewal_stream_ends_when_its_node_is_removed() {
    let cluster = TestCluster::start().await;
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let renewal = Renewal { node: agent.node, lease: LeaseId(1), sent_at_ms: 1, lease_ms: 3_000 };
    let request = RenewRequest { renewal: renewal.to_payload().unwrap(), interval_ms: 0 };
    let (request_tx, request_rx) = tokio::sync::mpsc::channel(1);
    let open_result = agent
        .client(&cluster)
        .renew_stream(tokio_stream::wrappers::ReceiverStream::new(request_rx))
        .await;
    let mut responses = open_result.unwrap().into_inner();
    for _ in 0..2 {
        request_tx.send(request.clone()).await.unwrap();
        let response = responses.message().await.unwrap().unwrap();
        assert!(matches!((response.answer, response.interval_ms), (Some(Answer::Ack(_)), 500)));
    }
    let request_id = crate::service::cluster::request_id;
    let drain_request =
        v1::DrainRequest { request_id: request_id(), node: "n1".into(), ..Default::default() };
    cluster.admin().nodes.drain(drain_request).await.unwrap();
    cluster
        .admin()
        .nodes
        .remove(v1::RemoveNodeRequest { request_id: request_id(), node: "n1".into() })
        .await
        .unwrap();
    request_tx.send(request).await.unwrap();
    assert_eq!(responses.message().await.unwrap_err().code(), tonic::Code::Unauthenticated);
    cluster.stop().await;
}

#[tokio::test]
async fn array_tasks_are_addressed_by_the_indexes_in_the_job_file() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    // Each expected range is (first index, length).
    for (array, expected_ranges) in [("5-9", vec![(5, 5)]), ("0-2,8", vec![(0, 3), (8, 1)])] {
        let spec = format!("name: a\nhold: true\narray: '{array}'\ncommand: 'true'\n");
        let job_id = admin.submit(&spec).await.unwrap().job_id;
        let request = v1::ListTasksRequest { job_id, ..Default::default() };
        let response = admin.jobs.list_tasks(request).await.unwrap().into_inner();
        // Each of the `runs` is a range of consecutive tasks with the same status.
        let ranges: Vec<_> = response.runs.iter().map(|run| run.tasks.unwrap()).collect();
        let ranges: Vec<_> = ranges.iter().map(|range| (range.first, range.len)).collect();
        assert_eq!(ranges, expected_ranges, "{array}");
        let tasks = Some(v1::TaskRange { first: 8, len: 1 });
        let cancel_request = v1::CancelRequest {
            request_id: crate::service::cluster::request_id(),
            job_id,
            tasks,
            reason: String::new(),
        };
        let cancel_response = admin.jobs.cancel(cancel_request).await.unwrap().into_inner();
        let cancelled_count = cancel_response.tasks;
        assert_eq!(cancelled_count, 1, "{array}");
        let request = v1::ListTasksRequest { job_id, tasks, ..Default::default() };
        let response = admin.jobs.list_tasks(request).await.unwrap().into_inner();
        assert_eq!(response.runs[0].state(), v1::TaskState::Cancelled, "{array}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn report_batch_with_many_task_ranges_is_committed_in_parts() {
    let cluster = TestCluster::start().await;
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    stream.expect_welcome().await;
    // Reports for an unknown allocation are acknowledged, but change nothing.
    let assignment = AssignmentId { allocation: AllocationId(77), group_index: 0 };
    let exit_of_task = |task| Exit {
        link: ChainLink { tasks: TaskRange::one(task), attempt: AttemptNumber(1) },
        cause: ExitCause::Exited(i32::try_from(task % 7).unwrap()),
        actual_status: None,
        rank: Some(0),
    };
    let exits: Vec<Exit> = (0..CHAIN_TASKS_MAX).map(exit_of_task).collect();
    let report = |sequence| Report {
        sequence: Sequence(sequence),
        assignment,
        kind: ReportKind::Exited(exits.clone()),
    };
    // Together, these reports have more task ranges than fit in one command (`REPORT_RANGES_MAX`).
    let reports: Vec<Report> = (1..=11).map(report).collect();
    stream.send_reports(&reports).await;
    stream.wait_for_ack(11).await;
    cluster.stop().await;
}

#[tokio::test]
async fn job_watch_reports_when_the_allocation_is_freed() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let job = admin.submit(HELLO_JOB).await.unwrap();
    let (desired_set, _) = stream.wait_for_assignments().await;
    let reports = agent.reports_of_complete_run(&desired_set.assignments[0], ExitCause::Exited(0));
    stream.send_reports(&reports).await;
    let request = v1::WatchJobsRequest {
        from_index: job.applied_index,
        job_ids: vec![job.job_id],
        ..Default::default()
    };
    let mut watch = admin.jobs.watch(request).await.unwrap().into_inner();
    let allocation_id = desired_set.assignments[0].id.allocation.0;
    let wait_for_freed_allocation = async {
        loop {
            let response = watch.message().await.unwrap().unwrap();
            let Some(v1::watch_response::What::Event(event)) = response.what else { continue };
            if let Some(v1::event::What::Freed(freed_event)) = event.what {
                return freed_event.allocation_id;
            }
        }
    };
    assert_eq!(
        timeout(TEST_TIMEOUT, wait_for_freed_allocation).await.expect("the event arrives"),
        allocation_id
    );
    cluster.stop().await;
}

#[tokio::test]
async fn idle_watch_receives_its_log_position_while_other_jobs_change() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let idle_job = admin.submit("name: a\nhold: true\ncommand: 'true'\n").await.unwrap();
    let request = v1::WatchJobsRequest {
        from_index: idle_job.applied_index + 1,
        job_ids: vec![idle_job.job_id],
        ..Default::default()
    };
    let mut watch = admin.jobs.watch(request).await.unwrap().into_inner();
    // A `Progress` message reports the watch's position in the log. The first one arrives
    // immediately, with the index at the start of the watch.
    let response = timeout(TEST_TIMEOUT, watch.message()).await.expect("in time").unwrap().unwrap();
    let Some(v1::watch_response::What::Progress(progress)) = response.what else {
        panic!("{response:?}")
    };
    assert_eq!(progress.applied_index, idle_job.applied_index);
    let submit_forever = async {
        loop {
            admin.submit("name: b\nhold: true\ncommand: 'true'\n").await.unwrap();
        }
    };
    let next_message = timeout(TEST_TIMEOUT, watch.message());
    let response = tokio::select! {
        result = next_message => result.expect("in time").unwrap().unwrap(),
        () = submit_forever => unreachable!(),
    };
    let Some(v1::watch_response::What::Progress(progress)) = response.what else {
        panic!("{response:?}")
    };
    assert!(progress.applied_index > idle_job.applied_index + 1, "{progress:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn out_of_range_rank_from_an_agent_is_omitted_from_the_failure_report() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let job = admin.submit(HELLO_JOB).await.unwrap();
    let (desired_set, _) = stream.wait_for_assignments().await;
    let mut reports =
        agent.reports_of_complete_run(&desired_set.assignments[0], ExitCause::Exited(3));
    for report in &mut reports {
        if let ReportKind::Exited(exits) = &mut report.kind {
            exits[0].rank = Some(u32::MAX);
        }
    }
    stream.send_reports(&reports).await;
    admin.wait_for_job_state(&job, JobState::Failed).await;
    let request = v1::ExplainRequest { job_id: job.job_id, task_index: None };
    let response = admin.jobs.explain(request).await.unwrap().into_inner();
    let failure = response.explanation.unwrap().failure.unwrap();
    assert_eq!((failure.rank, failure.node.as_str()), (None, "n1"));
    cluster.stop().await;
}

/// If leases were renewed during the change, a majority of the old voters could keep a lease alive
/// that the new voters have ended.
#[tokio::test]
async fn no_lease_is_renewed_while_a_membership_change_is_not_applied() {
    let cluster = TestCluster::start().await;
    let agent = FakeAgent::join_and_keep_alive(&cluster, "n1").await;
    let raft = cluster.handle.raft().clone();
    let absent_peer = Peer { address: reserve_address().to_string() };
    raft.add_learner_without_waiting(MemberId(2), absent_peer).await.unwrap();
    let lease_id = 1;
    let is_acknowledged = async || matches!(agent.renew(&cluster, lease_id).await, Answer::Ack(_));
    let renewal_wait = async { while !is_acknowledged().await {} };
    timeout(TEST_TIMEOUT, renewal_wait).await.expect("the learner's entry is applied");

    // The change needs the absent coordinator, so it is appended but never committed.
    let learner_index = raft.membership_index();
    let append_wait = async {
        while raft.membership_index() == learner_index {
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        result = raft.change_voters([MemberId(1), MemberId(2)].into()) => panic!("{result:?}"),
        result = timeout(TEST_TIMEOUT, append_wait) => result.expect("the change is appended"),
    }
    let Answer::Refusal(refusal) = agent.renew(&cluster, lease_id).await else { panic!("acked") };
    assert_eq!(RenewalRefusal::from_payload(&refusal).unwrap(), RenewalRefusal::MembershipChanging);
    cluster.stop().await;
}

#[tokio::test]
async fn job_with_auto_resume_and_no_checkpoint_gets_a_warning() {
    let cluster = TestCluster::start().await;
    let mut admin = cluster.admin();
    for (fields, is_warned) in [("", true), ("time_limit: 10m", false), ("array: 0-1", false)] {
        let job = admin.submit(&format!("command: a\nauto_resume: true\n{fields}")).await.unwrap();
        let has_warning = job.warnings.iter().any(|warning| warning.field == "auto_resume");
        assert_eq!(has_warning, is_warned, "{fields}: {:?}", job.warnings);
    }
    cluster.stop().await;
}

#[tokio::test]
async fn managed_checkpoints_of_a_new_job_are_hashed_in_chunks() {
    let cluster = TestCluster::start().await;
    let job = cluster.admin().submit("command: a\ncheckpoint: {mode: published}").await.unwrap();
    let (_, state) = cluster.handle.raft().state();
    assert!(state.jobs[yard_common::id::JobId(job.job_id)].compiled.has_chunked_checkpoints());
    cluster.stop().await;
}
