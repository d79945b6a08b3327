//! The lifecycle of jobs from submission to exit, with the watches, reports and leases that it
//! involves.

use crate::service::agent::{Agent, RENEWAL_SENT_AT_MS};
use crate::service::cluster::{Cluster, PATIENCE};
use tokio::time::timeout;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, BootId, LeaseId, Sequence, TaskRange};
use yard_common::limits::CHAIN_TASKS_MAX;
use yard_common::state::JobState;
use yard_convert::wire::Payload;
use yard_core::agent::{AssignmentId, ChainLink, Exit, Report, ReportKind};
use yard_core::launch::LaunchSpec;
use yard_core::lease::{Ack, Refusal, Renewal};
use yard_proto::internal::RenewRequest;
use yard_proto::internal::renew_response::Answer;
use yard_proto::v1;

const JOB: &str = "name: hello\ncommand: echo hi\nenv: { LR: '0.1' }\n";

#[tokio::test]
async fn a_job_goes_from_submit_to_success() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = Agent::new(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let welcome = stream.welcome().await;
    assert_eq!((welcome.member_id, welcome.reported_sequence), (1, 0));
    assert_eq!(welcome.members.unwrap().members[0].address, cluster.address());

    let submit_response = admin.submit(JOB).await.unwrap();
    assert!(submit_response.warnings.is_empty(), "{:?}", submit_response.warnings);
    let (desired, details) = stream.desired().await;
    let [assignment] = &desired.assignments[..] else { panic!("{desired:?}") };
    assert_eq!(assignment.job.0, submit_response.job_id);
    let [detail] = &details[..] else { panic!("{details:?}") };
    assert_eq!(detail.allocation_id, assignment.id.allocation.0);
    assert_eq!((detail.job_name.as_str(), detail.owner.as_str()), ("hello", "ada"));
    assert_eq!((detail.workspace.as_str(), detail.gang.len()), ("default", 1));
    let launch = LaunchSpec::from_payload(&detail.launch).unwrap();
    assert_eq!((launch.workdir.as_deref(), &*launch.env[0].value), (Some("/srv"), "0.1"));
    assert!(detail.spec.contains("\"workdir\":\"/srv\""), "{}", detail.spec);

    let reports = agent.run(assignment, ExitCause::Exited(0));
    stream.report(&reports).await;
    stream.acknowledged(agent.sequence).await;
    admin.wait_for(&submit_response, JobState::Succeeded).await;
    let job = admin.job(submit_response.job_id).await.unwrap();
    assert_eq!(job.state(), v1::JobState::Succeeded);
    assert_eq!(job.attempt, 1);
    cluster.stop().await;
}

#[tokio::test]
async fn a_restart_keeps_jobs_and_finds_the_agent_again() {
    let cluster = Cluster::start().await;
    let mut agent = Agent::new(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let running_job = cluster.admin().submit(JOB).await.unwrap();
    let (desired, _) = stream.desired().await;
    agent.fence = desired.fence;
    let held_job =
        cluster.admin().submit("name: later\nhold: true\ncommand: 'true'\n").await.unwrap();

    let cluster = cluster.restart().await;
    let reason = stream.goodbye().await;
    assert!(reason.contains("stopping"), "{reason}");
    let mut admin = cluster.admin();
    assert_eq!(admin.job(held_job.job_id).await.unwrap().held.unwrap(), "submitted with hold");

    // The agent reports the run after it reconnects. Repeating the reports has no further effect.
    let mut stream = agent.connect(&cluster).await;
    stream.welcome().await;
    let reports = agent.run(&desired.assignments[0], ExitCause::Exited(0));
    stream.report(&reports).await;
    stream.acknowledged(agent.sequence).await;
    stream.report(&reports).await;
    stream.acknowledged(agent.sequence).await;
    assert_eq!(admin.job(running_job.job_id).await.unwrap().state(), v1::JobState::Succeeded);
    cluster.stop().await;
}

#[tokio::test]
async fn a_failure_is_explained_and_its_attempts_are_listed() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = Agent::new(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let job = admin.submit("name: bad\ncommand: 'false'\n").await.unwrap();
    let (desired, _) = stream.desired().await;
    let reports = agent.run(&desired.assignments[0], ExitCause::Exited(3));
    stream.report(&reports).await;
    admin.wait_for(&job, JobState::Failed).await;
    let request = v1::ExplainRequest { job_id: job.job_id, task_index: None };
    let response = admin.jobs.explain(request).await.unwrap().into_inner();
    let failure = response.explanation.unwrap().failure.unwrap();
    assert_eq!((failure.attempt, failure.rank, failure.node.as_str()), (1, Some(0), "n1"));
    assert_eq!(failure.cause.unwrap().number, 3);
    assert_eq!(failure.next, v1::NextStep::None as i32);
    let request = v1::AttemptsRequest { job_id: job.job_id, ..Default::default() };
    let attempts = admin.jobs.attempts(request).await.unwrap().into_inner().attempts;
    assert_eq!(attempts.len(), 1);
    assert_eq!((attempts[0].attempt, attempts[0].state()), (1, v1::AttemptState::Ended));
    assert_eq!(attempts[0].shares[0].node, "n1");
    let started_at = attempts[0].started.unwrap();
    let ended_at = attempts[0].ended.unwrap();
    assert!(attempts[0].granted_cluster_ms.unwrap() <= started_at.cluster_ms);
    assert!(started_at.cluster_ms <= ended_at.cluster_ms && started_at.wall_ms > 0);
    let expected_hint = format!("yard logs {} --stderr", job.job_id);
    assert!(failure.hint.ends_with(&expected_hint), "{}", failure.hint);
    cluster.stop().await;
}

const BIG: &str = "name: big\nnodes: 3\nlaunch: torch\ncommand: 'true'\n";

#[tokio::test]
async fn a_job_that_fits_nowhere_waits_and_says_why() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let agent = Agent::new(&cluster, "n1").await;
    let job = admin.submit(BIG).await.unwrap();
    let [warning] = &job.warnings[..] else { panic!("{:?}", job.warnings) };
    assert!(warning.message.contains("only 1 node could"), "{}", warning.message);
    let request = v1::ExplainRequest { job_id: job.job_id, task_index: None };
    let response = admin.jobs.explain(request).await.unwrap().into_inner();
    let explanation = response.explanation.unwrap();
    assert_eq!(explanation.reason(), v1::PendingReason::Unsatisfiable);
    assert!(!explanation.constraints[0].text.is_empty());

    // A dry run gives the same warning, and creates no job.
    let request = v1::SubmitRequest { spec: BIG.into(), dry_run: true, ..Default::default() };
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
    // A job that fits is not reported as unsatisfiable. Only the scheduler knows why it waits.
    let small_job = admin.submit("name: small\ncommand: 'true'\n").await.unwrap();
    assert_ne!(
        admin.job(small_job.job_id).await.unwrap().reason(),
        v1::PendingReason::Unsatisfiable
    );
    drop(agent);
    cluster.stop().await;
}

#[tokio::test]
async fn rows_reach_the_agent_and_what_only_the_client_has_is_refused() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    for client_side_field in ["array: { each: p.jsonl }", "inherit_env: [LANG]"] {
        let error = admin.submit(&format!("command: a\n{client_side_field}\n")).await.unwrap_err();
        assert_eq!(error.code(), tonic::Code::InvalidArgument);
        assert!(error.message().contains("the client reads"), "{}", error.message());
    }
    let agent = Agent::new(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let job = admin.submit("command: a\narray: { each: [{lr: 1}, {lr: 2}] }\n").await.unwrap();
    let (_, details) = stream.desired().await;
    let tasks = details.iter().flat_map(|detail| &detail.tasks);
    let parameter_values: Vec<&str> = tasks.map(|task| task.parameters[0].value.as_str()).collect();
    assert_eq!(parameter_values[0], "1", "{parameter_values:?}");
    assert_eq!(admin.job(job.job_id).await.unwrap().task_count, 2);
    cluster.stop().await;
}

#[tokio::test]
async fn time_goes_on_while_nothing_happens() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    admin.submit(JOB).await.unwrap();
    let mut previous_now_ms = 0;
    // The clock is real, and no command is applied between two polls.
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
    timeout(PATIENCE, wait_until_time_advances).await.unwrap();
    cluster.stop().await;
}

#[tokio::test]
async fn a_machine_that_booted_anew_gets_no_set_from_before() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = Agent::new(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let submit_response = admin.submit(JOB).await.unwrap();
    let (set_before_reboot, _) = stream.desired().await;
    drop(stream);
    // The node loses power before it acts on the desired set.
    agent.inventory.boot = BootId::from_u128(2);
    let mut stream = agent.connect(&cluster).await;
    stream.welcome().await;
    stream.say(agent.hello(Default::default())).await;
    let (set_after_reboot, _) = stream.desired().await;
    assert!(set_after_reboot.fence > set_before_reboot.fence);
    let old_assignment_id = set_before_reboot.assignments[0].id;
    assert!(
        set_after_reboot.assignments.iter().all(|assignment| assignment.id != old_assignment_id),
        "{set_after_reboot:?}"
    );
    let job = admin.job(submit_response.job_id).await.unwrap();
    assert_eq!(job.attempt, 2);
    cluster.stop().await;
}

#[tokio::test]
async fn a_delayed_hello_from_an_earlier_boot_ends_no_attempt() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = Agent::new(&cluster, "n1").await;
    admin.submit(JOB).await.unwrap();
    let (set_before_hello, _) = agent.connect(&cluster).await.desired().await;
    let current_boot_id = std::mem::replace(&mut agent.inventory.boot, BootId::from_u128(2));
    let mut delayed_stream = agent.connect(&cluster).await;
    delayed_stream.welcome().await;
    delayed_stream.leave().await;
    // This write is applied after anything that the delayed stream has proposed.
    admin.join_token().await;
    agent.inventory.boot = current_boot_id;
    let (set_after_hello, _) = agent.connect(&cluster).await.desired().await;
    assert_eq!(set_after_hello.assignments[0].id, set_before_hello.assignments[0].id);
    cluster.stop().await;
}

#[tokio::test]
async fn a_gap_in_the_reports_ends_the_stream() {
    let cluster = Cluster::start().await;
    let agent = Agent::new(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    stream.welcome().await;
    stream.report_as(2, &Vec::new()).await;
    let reason = stream.goodbye().await;
    assert_eq!(reason, "received batch 2, expected batch 1");
    // A newer stream replaces the previous one.
    let mut older_stream = agent.connect(&cluster).await;
    older_stream.welcome().await;
    let mut newer_stream = agent.connect(&cluster).await;
    newer_stream.welcome().await;
    assert!(older_stream.goodbye().await.contains("newer stream"));
    cluster.stop().await;
}

#[tokio::test]
async fn a_watch_goes_on_after_a_restart() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let first_job = admin.submit("name: a\nhold: true\ncommand: 'true'\n").await.unwrap();
    admin.submit("name: b\nhold: true\ncommand: 'true'\n").await.unwrap();
    admin.wait_for(&first_job, JobState::Queued).await;
    let cluster = cluster.restart().await;
    let mut admin = cluster.admin();
    // The log was replayed, so events from before the restart can still be watched.
    admin.wait_for(&first_job, JobState::Queued).await;
    let request = v1::EventsRequest { from_index: 0, kinds: Vec::new() };
    let mut events = admin.cluster.events(request).await.unwrap().into_inner();
    let third_job = admin.submit("name: c\nhold: true\ncommand: 'true'\n").await.unwrap();
    let event = loop {
        match events.message().await.unwrap().unwrap().what.unwrap() {
            v1::watch_response::What::Event(event) => break event,
            // Only reports the watch's position in the log.
            v1::watch_response::What::Progress(_) => {}
            v1::watch_response::What::Compacted(compaction) => panic!("{compaction:?}"),
        }
    };
    assert_eq!(event.index, third_job.applied_index);
    cluster.stop().await;
}

#[tokio::test]
async fn a_lease_is_renewed_for_its_node_and_no_other() {
    let cluster = Cluster::start().await;
    let agent = Agent::new(&cluster, "n1").await;
    let other_agent = Agent::new(&cluster, "n2").await;
    let Answer::Ack(ack) = agent.renew(&cluster, 1).await else { panic!("refused") };
    let ack = Ack::from_payload(&ack).unwrap();
    assert_eq!((ack.node, ack.lease, ack.sent_ms), (agent.node, LeaseId(1), RENEWAL_SENT_AT_MS));
    assert!(ack.membership.is_alone());
    let Answer::Refusal(refusal) = agent.renew(&cluster, 2).await else { panic!("acked") };
    let refusal = Refusal::from_payload(&refusal).unwrap();
    assert_eq!(refusal, Refusal::OtherLease { current: LeaseId(1) });
    let renewal =
        Renewal { node: other_agent.node, lease: LeaseId(1), sent_ms: 1, lease_ms: 3_000 };
    let request = RenewRequest { renewal: renewal.to_payload().unwrap(), interval_ms: 0 };
    let error = agent.client(&cluster).renew(request).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::PermissionDenied);
    cluster.stop().await;
}

#[tokio::test]
async fn an_open_renewal_stream_ends_when_its_node_is_removed() {
    let cluster = Cluster::start().await;
    let agent = Agent::new(&cluster, "n1").await;
    let renewal = Renewal { node: agent.node, lease: LeaseId(1), sent_ms: 1, lease_ms: 3_000 };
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
async fn tasks_of_an_array_are_called_as_people_call_them() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    // Each expected range is (first index, length).
    for (array, expected_ranges) in [("5-9", vec![(5, 5)]), ("0-2,8", vec![(0, 3), (8, 1)])] {
        let spec = format!("name: a\nhold: true\narray: '{array}'\ncommand: 'true'\n");
        let job_id = admin.submit(&spec).await.unwrap().job_id;
        let request = v1::ListTasksRequest { job_id, ..Default::default() };
        let response = admin.jobs.list_tasks(request).await.unwrap().into_inner();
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
        assert_eq!(cancel_response.tasks, 1, "{array}");
        let request = v1::ListTasksRequest { job_id, tasks, ..Default::default() };
        let response = admin.jobs.list_tasks(request).await.unwrap().into_inner();
        assert_eq!(response.runs[0].state(), v1::TaskState::Cancelled, "{array}");
    }
    cluster.stop().await;
}

#[tokio::test]
async fn many_ranges_in_one_message_are_taken_in_parts() {
    let cluster = Cluster::start().await;
    let agent = Agent::new(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    stream.welcome().await;
    // Reports for an unknown allocation are acknowledged, but change nothing.
    let assignment = AssignmentId { allocation: AllocationId(77), group: 0 };
    let exit = |task| Exit {
        link: ChainLink { tasks: TaskRange::one(task), attempt: AttemptNumber(1) },
        cause: ExitCause::Exited(i32::try_from(task % 7).unwrap()),
        status: None,
        rank: Some(0),
    };
    let exits: Vec<Exit> = (0..CHAIN_TASKS_MAX).map(exit).collect();
    let report = |sequence| Report {
        sequence: Sequence(sequence),
        assignment,
        what: ReportKind::Exited(exits.clone()),
    };
    let reports: Vec<Report> = (1..=11).map(report).collect();
    stream.report(&reports).await;
    stream.acknowledged(11).await;
    cluster.stop().await;
}

#[tokio::test]
async fn a_watch_of_a_job_hears_when_its_machines_are_free() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = Agent::new(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let job = admin.submit(JOB).await.unwrap();
    let (desired, _) = stream.desired().await;
    let reports = agent.run(&desired.assignments[0], ExitCause::Exited(0));
    stream.report(&reports).await;
    let request = v1::WatchJobsRequest {
        from_index: job.applied_index,
        job_ids: vec![job.job_id],
        ..Default::default()
    };
    let mut watch = admin.jobs.watch(request).await.unwrap().into_inner();
    let allocation_id = desired.assignments[0].id.allocation.0;
    let freed_allocation_id = async {
        loop {
            let response = watch.message().await.unwrap().unwrap();
            let Some(v1::watch_response::What::Event(event)) = response.what else { continue };
            if let Some(v1::event::What::Freed(freed_event)) = event.what {
                return freed_event.allocation_id;
            }
        }
    };
    assert_eq!(
        timeout(PATIENCE, freed_allocation_id).await.expect("the event arrives"),
        allocation_id
    );
    cluster.stop().await;
}

#[tokio::test]
async fn a_quiet_watch_is_told_how_far_it_is_while_much_else_happens() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let idle_job = admin.submit("name: a\nhold: true\ncommand: 'true'\n").await.unwrap();
    let request = v1::WatchJobsRequest {
        from_index: idle_job.applied_index + 1,
        job_ids: vec![idle_job.job_id],
        ..Default::default()
    };
    let mut watch = admin.jobs.watch(request).await.unwrap().into_inner();
    // The first progress message arrives immediately, with the index at the start of the watch.
    let response = timeout(PATIENCE, watch.message()).await.expect("in time").unwrap().unwrap();
    let Some(v1::watch_response::What::Progress(progress)) = response.what else {
        panic!("{response:?}")
    };
    assert_eq!(progress.applied_index, idle_job.applied_index);
    let submit_forever = async {
        loop {
            admin.submit("name: b\nhold: true\ncommand: 'true'\n").await.unwrap();
        }
    };
    let response = tokio::select! {
        result = timeout(PATIENCE, watch.message()) => result.expect("in time").unwrap().unwrap(),
        () = submit_forever => unreachable!(),
    };
    let Some(v1::watch_response::What::Progress(progress)) = response.what else {
        panic!("{response:?}")
    };
    assert!(progress.applied_index > idle_job.applied_index + 1, "{progress:?}");
    cluster.stop().await;
}

#[tokio::test]
async fn a_rank_that_an_agent_made_up_is_not_told() {
    let cluster = Cluster::start().await;
    let mut admin = cluster.admin();
    let mut agent = Agent::new(&cluster, "n1").await;
    let mut stream = agent.connect(&cluster).await;
    let job = admin.submit(JOB).await.unwrap();
    let (desired, _) = stream.desired().await;
    let mut reports = agent.run(&desired.assignments[0], ExitCause::Exited(3));
    for report in &mut reports {
        if let ReportKind::Exited(exits) = &mut report.what {
            exits[0].rank = Some(u32::MAX);
        }
    }
    stream.report(&reports).await;
    admin.wait_for(&job, JobState::Failed).await;
    let request = v1::ExplainRequest { job_id: job.job_id, task_index: None };
    let response = admin.jobs.explain(request).await.unwrap().into_inner();
    let failure = response.explanation.unwrap().failure.unwrap();
    assert_eq!((failure.rank, failure.node.as_str()), (None, "n1"));
    cluster.stop().await;
}
