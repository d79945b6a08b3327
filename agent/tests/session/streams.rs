//! The control stream: desired sets, reports and reconnection.

use crate::session::cluster::Cluster;
use crate::session::fake_coordinator::Event;
use crate::session::node::{
    Root, desired_message, desired_set, detail, id, join_cluster, start_agent,
};
use yard_common::ExitCause;
use yard_common::id::{Generation, Incarnation, LeaseId};
use yard_convert::wire::Payload;
use yard_core::agent::{Fence, ReportKind};
use yard_core::command::Inventory;
use yard_proto::internal::coordinator_message::What as ToAgent;
use yard_proto::internal::{self, Goodbye};

fn closed(event: Event) -> Option<()> {
    matches!(event, Event::Closed).then_some(())
}

fn fence(generation: u64) -> Fence {
    Fence { incarnation: Incarnation(1), generation: Generation(generation) }
}

/// Sets the leader that a coordinator names (`None` for itself), and its incarnation.
fn set_leader(cluster: &Cluster, member: u64, leader: Option<u64>, incarnation: u32) {
    let mut behavior = cluster.behaviors[&member].lock().unwrap();
    behavior.leader = leader;
    behavior.incarnation = incarnation;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_desired_set_starts_a_process_and_its_exit_is_reported() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, hello) = cluster.hello().await;
    let inventory = Inventory::from_payload(&hello.inventory).unwrap();
    assert_eq!((inventory.devices.len(), &*inventory.address), (2, "127.0.0.1"));
    assert_eq!(Fence::from_payload(&hello.fence).unwrap(), fence(1));
    // The details arrive before their desired set, and one of them is invalid.
    let mut bad = detail(58, "exit 0");
    bad.gpu_uuids = vec!["none of ours".into()];
    let ahead =
        internal::Desired { payload: Default::default(), details: vec![detail(57, "exit 3"), bad] };
    cluster.send(member, ToAgent::Desired(ahead)).await;
    cluster.send(member, desired_message(&desired_set(2, &[57, 58]), Vec::new())).await;
    let mut reaped = 0;
    let reports = cluster.reports(true, |report| {
        reaped += u32::from(report.what == ReportKind::Reaped);
        reaped == 2
    });
    let reports = reports.await;
    let sequences: Vec<u64> = reports.iter().map(|(_, report)| report.sequence.0).collect();
    assert_eq!(sequences, (1..=sequences.len() as u64).collect::<Vec<_>>());
    let batches: Vec<u64> = reports.iter().map(|(nth, _)| *nth).collect();
    assert!(
        batches[0] == 1
            && batches.windows(2).all(|pair| pair[1] == pair[0] || pair[1] == pair[0] + 1)
    );
    let cause = |allocation| {
        reports.iter().find_map(|(_, report)| match &report.what {
            ReportKind::Exited(exits) if report.assignment == id(allocation) => {
                Some(exits[0].cause)
            }
            _ => None,
        })
    };
    assert_eq!(cause(57), Some(ExitCause::Exited(3)), "{reports:#?}");
    // The invalid assignment failed without affecting the other.
    assert!(matches!(cause(58), Some(ExitCause::PrepareFailed(_))), "{:?}", cause(58));
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unacknowledged_reports_are_resent_in_order() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    cluster.send(member, desired_message(&desired_set(2, &[57]), vec![detail(57, "exit 0")])).await;
    let reaped = |report: &yard_core::agent::Report| report.what == ReportKind::Reaped;
    let first = cluster.reports(false, reaped).await;
    cluster.drop_stream(member).await;
    let (_, hello) = cluster.hello().await;
    assert_eq!(hello.sent, 0);
    assert_eq!(Fence::from_payload(&hello.fence).unwrap(), fence(2));
    let resent = cluster.reports(true, reaped).await;
    assert_eq!(resent[0].0, 1, "batches count from 1 on each stream");
    let without_batches = |reports: Vec<(u64, yard_core::agent::Report)>| -> Vec<_> {
        reports.into_iter().map(|(_, report)| report).collect()
    };
    assert_eq!(without_batches(first), without_batches(resent));
    // Acknowledged reports are not resent: the first batch is of the next assignment.
    cluster.send(member, desired_message(&desired_set(3, &[58]), vec![detail(58, "exit 0")])).await;
    cluster.drop_stream(member).await;
    cluster.hello().await;
    cluster.send(member, desired_message(&desired_set(4, &[58]), vec![detail(58, "exit 0")])).await;
    let next = cluster.reports(true, reaped).await;
    assert!(next.iter().all(|(_, report)| report.assignment == id(58)), "{next:?}");
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_ends_the_stream_and_harms_nothing() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    let gate = root.path().join("gate");
    let command = format!("until test -e {}; do sleep 0.1; done; exit 5", gate.display());
    cluster.send(member, desired_message(&desired_set(2, &[57]), vec![detail(57, &command)])).await;
    cluster.reports(true, |report| matches!(report.what, ReportKind::Started(_))).await;
    let mut out_of_range = desired_set(3, &[57]);
    out_of_range.assignments[0].keep = 9;
    let out_of_range = minicbor::to_vec(&out_of_range).unwrap();
    let garbage = [b"\xff\xfe\xfd".to_vec(), vec![0x9f; 100_000], out_of_range];
    for payload in garbage {
        let payload = payload.into();
        cluster
            .send(member, ToAgent::Desired(internal::Desired { payload, details: vec![] }))
            .await;
        cluster.next(closed).await;
        let (_, hello) = cluster.hello().await;
        assert_eq!(Fence::from_payload(&hello.fence).unwrap(), fence(2));
    }
    // An empty message is also invalid.
    let out = cluster.behaviors[&member].lock().unwrap().out.clone().unwrap();
    out.send(Ok(internal::CoordinatorMessage { what: None })).await.unwrap();
    cluster.next(closed).await;
    cluster.hello().await;
    std::fs::write(&gate, "").unwrap();
    let ended = cluster.reports(true, |report| report.what == ReportKind::Reaped).await;
    let exited = |(_, report): &(u64, yard_core::agent::Report)| match &report.what {
        ReportKind::Exited(exits) => Some(exits[0].cause),
        _ => None,
    };
    assert_eq!(ended.iter().find_map(exited), Some(ExitCause::Exited(5)));
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_is_found_through_the_others() {
    let root = Root::new();
    let mut cluster = Cluster::start(3).await;
    for other in [1, 2] {
        cluster.behaviors[&other].lock().unwrap().leader = Some(3);
    }
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    assert_eq!(cluster.hello().await.0, 3);
    // It steps down, and the next one takes over.
    cluster.behaviors[&2].lock().unwrap().leader = None;
    let next = internal::MemberAddress { member_id: 2, address: cluster.address(2) };
    let goodbye = Goodbye { leader: Some(next), reason: "stepping down".into(), removed: false };
    cluster.send(3, ToAgent::Goodbye(goodbye)).await;
    assert_eq!(cluster.hello().await.0, 2);
    // The agent leaves an unresponsive leader for the next coordinator.
    cluster.behaviors[&2].lock().unwrap().ignores_pings = true;
    assert_eq!(cluster.hello().await.0, 3);
    handle.stop().await.unwrap();
}

/// After a restore from a backup, a coordinator of the old incarnation still runs. The agent
/// ignores its messages, and moves on to the next coordinator.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_of_an_earlier_incarnation_is_rejected() {
    let root = Root::new();
    let mut cluster = Cluster::start(2).await;
    set_leader(&cluster, 1, Some(2), 9);
    set_leader(&cluster, 2, None, 9);
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    assert_eq!(cluster.hello().await.0, 2);
    for (generation, former) in [(1, 0), (2, 8)] {
        let mut restored = desired_set(generation, &[]);
        restored.fence.incarnation = Incarnation(9);
        cluster.send(2, desired_message(&restored, Vec::new())).await;
        cluster.drop_stream(2).await;
        let (member, hello) = cluster.hello().await;
        let obeyed = Fence::from_payload(&hello.fence).unwrap();
        assert_eq!((member, obeyed), (2, restored.fence));
        // All name the old coordinator as leader, which may not even report its incarnation.
        set_leader(&cluster, 1, None, former);
        set_leader(&cluster, 2, Some(1), 9);
        cluster.drop_stream(2).await;
        for _ in 0..2 {
            assert_eq!(cluster.hello().await.0, 1, "it is asked, and left again");
        }
        set_leader(&cluster, 2, None, 9);
        while cluster.hello().await.0 != 2 {}
    }
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_lease_comes_with_its_set_and_outlives_the_agent() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    let mut newer = desired_set(2, &[]);
    newer.lease = LeaseId(4);
    cluster.send(member, desired_message(&newer, Vec::new())).await;
    let renews_lease_4 = |event| match event {
        Event::Renewed(_, renewal) => (renewal.lease == LeaseId(4)).then_some(()),
        _ => None,
    };
    cluster.next(renews_lease_4).await;
    // An older desired set does not restore the old lease.
    cluster.send(member, desired_message(&desired_set(1, &[]), Vec::new())).await;
    handle.stop().await.unwrap();
    while cluster.events.try_recv().is_ok() {}
    let handle = start_agent(&root).await;
    let first = cluster
        .next(|event| match event {
            Event::Renewed(_, renewal) => Some(renewal.lease),
            _ => None,
        })
        .await;
    assert_eq!(first, LeaseId(4));
    handle.stop().await.unwrap();
}
