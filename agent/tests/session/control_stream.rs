//! The control stream: desired sets, reports and reconnection.

use crate::session::cluster::FakeCluster;
use crate::session::fake_coordinator::Event;
use crate::session::node::{
    ALLOCATION, DataDirectory, assignment_detail, assignment_id, desired_message, desired_set,
    join_cluster, start_agent, start_job,
};
use yard_common::ExitCause;
use yard_common::id::{Generation, Incarnation, LeaseId, Sequence};
use yard_convert::wire::Payload;
use yard_core::agent::{Fence, Report, ReportKind};
use yard_core::command::Inventory;
use yard_proto::internal::coordinator_message::Payload as ToAgent;
use yard_proto::internal::{self, Goodbye};

const OTHER_ALLOCATION: u64 = ALLOCATION + 1;

fn match_stream_closed(event: Event) -> Option<()> {
    matches!(event, Event::ControlStreamClosed).then_some(())
}

fn fence_of_generation(generation: u64) -> Fence {
    Fence { incarnation: Incarnation(1), generation: Generation(generation) }
}

/// Configures a fake coordinator: `leader_id` is the leader to which it redirects agents, or `None`
/// if it is the leader itself, and `incarnation` is the cluster incarnation that it reports.
fn set_leader_and_incarnation(
    cluster: &FakeCluster,
    coordinator_id: u64,
    leader_id: Option<u64>,
    incarnation: u32,
) {
    let mut behavior = cluster.behaviors[&coordinator_id].lock().unwrap();
    behavior.leader_id = leader_id;
    behavior.incarnation = Some(incarnation);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_desired_set_starts_a_process_and_its_exit_is_reported() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let (leader_id, hello) = cluster.wait_for_hello().await;
    let inventory = Inventory::from_payload(&hello.inventory).unwrap();
    assert_eq!((inventory.devices.len(), &*inventory.address), (2, "127.0.0.1"));
    assert_eq!(Fence::from_payload(&hello.fence).unwrap(), fence_of_generation(1));
    // An assignment's details are what the agent needs besides the desired set, such as the launch
    // spec and the granted GPUs. Here they arrive in a separate, earlier message. The second
    // assignment is invalid: it names a GPU that the node does not have.
    let mut invalid_detail = assignment_detail(OTHER_ALLOCATION, "exit 0");
    invalid_detail.gpu_uuids = vec!["none of ours".into()];
    let details_only = internal::DesiredSetUpdate {
        payload: Default::default(),
        details: vec![assignment_detail(ALLOCATION, "exit 3"), invalid_detail],
    };
    cluster.send_to_agent(leader_id, ToAgent::Desired(details_only)).await;
    let desired = desired_set(Generation(2), &[ALLOCATION, OTHER_ALLOCATION]);
    cluster.send_to_agent(leader_id, desired_message(&desired, Vec::new())).await;
    let mut reaped_count = 0;
    let are_both_reaped = |report: &Report| {
        reaped_count += u32::from(report.kind == ReportKind::Reaped);
        reaped_count == 2
    };
    let should_acknowledge = true;
    let reports = cluster.receive_reports_until(should_acknowledge, are_both_reaped).await;
    let sequences: Vec<Sequence> = reports.iter().map(|(_, report)| report.sequence).collect();
    assert_eq!(sequences, (1..=sequences.len() as u64).map(Sequence).collect::<Vec<_>>());
    // Batches are numbered from 1, without gaps.
    let batch_numbers: Vec<u64> = reports.iter().map(|(batch_number, _)| *batch_number).collect();
    assert_eq!(batch_numbers[0], 1);
    assert!(batch_numbers.windows(2).all(|pair| pair[1] == pair[0] || pair[1] == pair[0] + 1));
    let cause_of = |allocation| {
        reports.iter().find_map(|(_, report)| match &report.kind {
            ReportKind::Exited(exits) if report.assignment == assignment_id(allocation) => {
                Some(exits[0].cause)
            }
            _ => None,
        })
    };
    assert_eq!(cause_of(ALLOCATION), Some(ExitCause::Exited(3)), "{reports:#?}");
    // The invalid assignment failed without affecting the other.
    assert!(
        matches!(cause_of(OTHER_ALLOCATION), Some(ExitCause::PrepareFailed(_))),
        "{:?}",
        cause_of(OTHER_ALLOCATION)
    );
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unacknowledged_reports_are_resent_in_order() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    start_job(&cluster, leader_id, "exit 0").await;
    let is_reaped = |report: &Report| report.kind == ReportKind::Reaped;
    let should_acknowledge = false;
    let unacknowledged_reports = cluster.receive_reports_until(should_acknowledge, is_reaped).await;
    cluster.break_control_stream(leader_id).await;
    let (_, hello) = cluster.wait_for_hello().await;
    assert_eq!(hello.sent_batch_count, 0, "the new stream has had no batch yet");
    assert_eq!(Fence::from_payload(&hello.fence).unwrap(), fence_of_generation(2));
    let should_acknowledge = true;
    let resent_reports = cluster.receive_reports_until(should_acknowledge, is_reaped).await;
    let (first_batch_number, _) = resent_reports[0];
    assert_eq!(first_batch_number, 1, "batches count from 1 on each stream");
    let without_batch_numbers = |reports: Vec<(u64, Report)>| -> Vec<_> {
        reports.into_iter().map(|(_, report)| report).collect()
    };
    assert_eq!(
        without_batch_numbers(unacknowledged_reports),
        without_batch_numbers(resent_reports)
    );
    // Acknowledged reports are not resent: the next stream has only those of the next assignment.
    let desired = desired_set(Generation(3), &[OTHER_ALLOCATION]);
    cluster
        .send_to_agent(
            leader_id,
            desired_message(&desired, vec![assignment_detail(OTHER_ALLOCATION, "exit 0")]),
        )
        .await;
    cluster.break_control_stream(leader_id).await;
    cluster.wait_for_hello().await;
    let desired = desired_set(Generation(4), &[OTHER_ALLOCATION]);
    cluster
        .send_to_agent(
            leader_id,
            desired_message(&desired, vec![assignment_detail(OTHER_ALLOCATION, "exit 0")]),
        )
        .await;
    let later_reports = cluster.acknowledge_reports_until(is_reaped).await;
    assert!(
        later_reports.iter().all(|report| report.assignment == assignment_id(OTHER_ALLOCATION)),
        "{later_reports:?}"
    );
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_message_closes_the_stream_and_the_job_keeps_running() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    // The job runs until this file exists.
    let gate_file = data_dir.path().join("gate");
    let command = format!("until test -e {}; do sleep 0.1; done; exit 5", gate_file.display());
    start_job(&cluster, leader_id, &command).await;
    cluster.acknowledge_reports_until(|report| matches!(report.kind, ReportKind::Started(_))).await;
    // This desired set is invalid: it lets more tasks start than its assignment has.
    let mut out_of_range_set = desired_set(Generation(3), &[ALLOCATION]);
    out_of_range_set.assignments[0].startable_task_count = 9;
    let out_of_range_set = minicbor::to_vec(&out_of_range_set).unwrap();
    let invalid_payloads = [b"\xff\xfe\xfd".to_vec(), vec![0x9f; 100_000], out_of_range_set];
    for payload in invalid_payloads {
        let payload = payload.into();
        cluster
            .send_to_agent(
                leader_id,
                ToAgent::Desired(internal::DesiredSetUpdate { payload, details: vec![] }),
            )
            .await;
        cluster.wait_for_event(match_stream_closed).await;
        let (_, hello) = cluster.wait_for_hello().await;
        assert_eq!(Fence::from_payload(&hello.fence).unwrap(), fence_of_generation(2));
    }
    // An empty message is also invalid.
    let control_tx = cluster.behaviors[&leader_id].lock().unwrap().control_tx.clone().unwrap();
    control_tx.send(Ok(internal::CoordinatorMessage { payload: None })).await.unwrap();
    cluster.wait_for_event(match_stream_closed).await;
    cluster.wait_for_hello().await;
    std::fs::write(&gate_file, "").unwrap();
    let reports =
        cluster.acknowledge_reports_until(|report| report.kind == ReportKind::Reaped).await;
    let exit_cause_of = |report: &Report| match &report.kind {
        ReportKind::Exited(exits) => Some(exits[0].cause),
        _ => None,
    };
    assert_eq!(reports.iter().find_map(exit_cause_of), Some(ExitCause::Exited(5)));
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_agent_follows_redirects_to_the_leader() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(3).await;
    for follower_id in [1, 2] {
        cluster.behaviors[&follower_id].lock().unwrap().leader_id = Some(3);
    }
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    assert_eq!(cluster.wait_for_connection().await, 3);
    // Coordinator 3 steps down, and coordinator 2 takes over.
    cluster.behaviors[&2].lock().unwrap().leader_id = None;
    let new_leader = internal::MemberAddress { member_id: 2, address: cluster.address(2) };
    let goodbye = Goodbye {
        leader: Some(new_leader),
        reason: "stepping down".into(),
        is_node_removed: false,
    };
    cluster.send_to_agent(3, ToAgent::Goodbye(goodbye)).await;
    assert_eq!(cluster.wait_for_connection().await, 2);
    // The agent disconnects from an unresponsive leader, and tries the next coordinator.
    cluster.behaviors[&2].lock().unwrap().ignores_pings = true;
    assert_eq!(cluster.wait_for_connection().await, 3);
    agent.stop().await.unwrap();
}

/// After a restore from a backup, a coordinator of the old incarnation (here coordinator 2) still
/// runs, and its id does not reveal that. The agent ignores its messages, and tries the next one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_of_an_earlier_incarnation_is_rejected() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(3).await;
    let incarnation = 2;
    set_leader_and_incarnation(&cluster, 1, Some(3), incarnation);
    set_leader_and_incarnation(&cluster, 2, Some(3), incarnation);
    set_leader_and_incarnation(&cluster, 3, None, incarnation);
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    assert_eq!(cluster.wait_for_connection().await, 3);
    let old_incarnation = 1;
    for generation in [1, 2] {
        let mut restored_set = desired_set(Generation(generation), &[]);
        restored_set.fence.incarnation = Incarnation(incarnation);
        cluster.send_to_agent(3, desired_message(&restored_set, Vec::new())).await;
        cluster.break_control_stream(3).await;
        let (leader_id, hello) = cluster.wait_for_hello().await;
        let current_fence = Fence::from_payload(&hello.fence).unwrap();
        assert_eq!((leader_id, current_fence), (3, restored_set.fence));
        // Both coordinators now treat coordinator 2 as the leader.
        set_leader_and_incarnation(&cluster, 2, None, old_incarnation);
        set_leader_and_incarnation(&cluster, 3, Some(2), incarnation);
        cluster.break_control_stream(3).await;
        for _ in 0..2 {
            assert_eq!(
                cluster.wait_for_connection().await,
                2,
                "the agent tries the old coordinator, and disconnects"
            );
        }
        set_leader_and_incarnation(&cluster, 3, None, incarnation);
        while cluster.wait_for_connection().await != 3 {}
    }
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_lease_id_from_a_desired_set_survives_an_agent_restart() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    let mut newer_set = desired_set(Generation(2), &[]);
    newer_set.lease = LeaseId(4);
    cluster.send_to_agent(leader_id, desired_message(&newer_set, Vec::new())).await;
    let match_new_lease = |event| match event {
        Event::LeaseRenewal { renewal, .. } => (renewal.lease == LeaseId(4)).then_some(()),
        _ => None,
    };
    cluster.wait_for_event(match_new_lease).await;
    // An older desired set does not restore the old lease.
    cluster
        .send_to_agent(leader_id, desired_message(&desired_set(Generation(1), &[]), Vec::new()))
        .await;
    agent.stop().await.unwrap();
    // Discard the events of the first agent.
    while cluster.event_rx.try_recv().is_ok() {}
    let agent = start_agent(&data_dir).await;
    let first_renewed_lease = cluster
        .wait_for_event(|event| match event {
            Event::LeaseRenewal { renewal, .. } => Some(renewal.lease),
            _ => None,
        })
        .await;
    assert_eq!(first_renewed_lease, LeaseId(4));
    agent.stop().await.unwrap();
}
