//! Lease renewals, certificate rotation and planned agent restarts.

use crate::session::cluster::{Cluster, TIMEOUT};
use crate::session::fake_coordinator::Event;
use crate::session::node::{
    Root, desired_message, desired_set, detail, id, join_cluster, options, start_agent,
};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use yard_agent::service::Service;
use yard_agent_base::lease_file::LeaseFile;
use yard_common::id::{BootId, LeaseId, NodeId};
use yard_core::agent::{Lease, ReportKind};
use yard_core::lease::Renewal;
use yard_proto::internal::{Pong, coordinator_message::What};
use yard_runtime::identity::Identity;

fn renewed(event: Event) -> Option<(u64, Renewal)> {
    match event {
        Event::Renewed(member, renewal) => Some((member, renewal)),
        _ => None,
    }
}

/// The deadlines that shims see.
fn deadlines(root: &Root) -> Lease {
    let text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let boot = u128::from_str_radix(&text.trim().replace('-', ""), 16).unwrap();
    let file = LeaseFile::create(&root.path().join("lease"), BootId::from_u128(boot)).unwrap();
    file.read().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_reach_every_coordinator_and_a_stuck_one_delays_no_other() {
    let root = Root::new();
    let mut cluster = Cluster::start(3).await;
    // The join reply names one coordinator, and the leader announces the others.
    cluster.shared.lock().unwrap().members_in_join_reply = 1;
    cluster.behaviors[&2].lock().unwrap().ignores_renewals = true;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let mut reached = BTreeSet::new();
    while reached.len() < 3 {
        let (member, renewal) = cluster.next(renewed).await;
        assert_eq!((renewal.node, renewal.lease), (NodeId(7), LeaseId(1)));
        assert_eq!(renewal.lease_ms, 3_000);
        reached.insert(member);
    }
    // While coordinator 2 is stuck, the other two keep receiving renewals.
    let mut last_sent_ms = [0; 2];
    for (index, member) in [1u64, 3].into_iter().enumerate() {
        for _ in 0..4 {
            let (_, renewal) = cluster
                .next(|event| renewed(event).filter(|(receiver, _)| *receiver == member))
                .await;
            assert!(renewal.sent_ms > last_sent_ms[index], "a renewal is sent once to each");
            last_sent_ms[index] = renewal.sent_ms;
        }
    }
    assert!(handle.holds_lease());
    let lease = deadlines(&root);
    assert_eq!(lease.id, LeaseId(1));
    assert!(lease.strict_ms >= last_sent_ms[0], "{lease:?}");
    assert_eq!(lease.fenced_ms - lease.strict_ms, 57_000);
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_of_coordinators_grants_no_lease() {
    let root = Root::new();
    let mut cluster = Cluster::start(3).await;
    for member in [2, 3] {
        cluster.behaviors[&member].lock().unwrap().ignores_renewals = true;
    }
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    for _ in 0..3 {
        cluster.next(|event| renewed(event).filter(|(member, _)| *member == 1)).await;
    }
    assert!(!handle.holds_lease());
    cluster.behaviors[&3].lock().unwrap().ignores_renewals = false;
    while !handle.holds_lease() {
        cluster.next(renewed).await;
    }
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_is_replaced_in_place() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    // Its validity starts an hour in the past, so it is already due for renewal.
    cluster.shared.lock().unwrap().certificate_lifetime_ms = 10 * 60_000;
    join_cluster(&root, &cluster).await;
    let directory = root.path().join("identity");
    let before = Identity::load(&directory).unwrap().peer().serial.clone();
    let handle = start_agent(&root).await;
    cluster.next(|event| matches!(event, Event::Certificate).then_some(())).await;
    // The agent reconnects with the new certificate.
    let serial = cluster
        .next(|event| match event {
            Event::Hello(_, _, serial) if serial != before => Some(serial),
            _ => None,
        })
        .await;
    let after = Identity::load(&directory).unwrap().peer().clone();
    assert_eq!(after.serial, serial);
    assert_eq!(after.principal.number(), 7);
    handle.reload().unwrap();
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_that_is_not_yet_valid_is_discarded() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    cluster.shared.lock().unwrap().certificate_lifetime_ms = 10 * 60_000;
    join_cluster(&root, &cluster).await;
    let serial = || Identity::load(&root.path().join("identity")).unwrap().peer().serial.clone();
    let before = serial();
    cluster.shared.lock().unwrap().clock_ahead_ms = 10 * 24 * 3_600_000;
    let handle = start_agent(&root).await;
    let certificate_issued = |event| matches!(event, Event::Certificate).then_some(());
    cluster.next(certificate_issued).await;
    // A second request shows that the agent discarded the first certificate.
    cluster.next(certificate_issued).await;
    assert_eq!(serial(), before);
    cluster.shared.lock().unwrap().clock_ahead_ms = 0;
    let hello = |event| match event {
        Event::Hello(_, _, serial) if serial != before => Some(serial),
        _ => None,
    };
    assert_eq!(cluster.next(hello).await, serial());
    handle.stop().await.unwrap();
}

/// Waits for the agent's nth maintenance request: its duration, and whether the agent is back.
async fn maintenance_request(cluster: &Cluster, nth: usize) -> (u64, bool) {
    let request = async {
        loop {
            if let Some(request) = cluster.shared.lock().unwrap().maintenance.get(nth) {
                return *request;
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, request).await.expect("the request arrives in time")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_keep_running_during_a_planned_agent_restart() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    let gate = root.path().join("gate");
    let command = format!("until test -e {}; do sleep 0.1; done; exit 3", gate.display());
    cluster.send(member, desired_message(&desired_set(2, &[57]), vec![detail(57, &command)])).await;
    let begun = cluster.reports(true, |report| matches!(report.what, ReportKind::Started(_))).await;
    assert_eq!(begun[0].1.assignment, id(57));
    handle.leave().await.unwrap();
    assert_eq!(maintenance_request(&cluster, 0).await, (120_000, false));
    let lease = deadlines(&root);
    let left_ms = lease.maintenance_ms - yard_agent_sys::boot_ms();
    assert!((60_000..120_000).contains(&left_ms), "{lease:?}");
    // The job exits meanwhile, and the next agent reports its status.
    std::fs::write(&gate, "").unwrap();
    let handle = Service::start(options(&root)).await.unwrap();
    let (_, hello) = cluster.hello().await;
    assert_eq!(hello.sent, 0);
    let ended = cluster.reports(true, |report| matches!(report.what, ReportKind::Reaped)).await;
    let exits = ended.iter().find_map(|(_, report)| match &report.what {
        ReportKind::Exited(exits) => Some(exits.clone()),
        _ => None,
    });
    assert_eq!(exits.unwrap()[0].cause, yard_common::ExitCause::Exited(3));
    // Ranks rely on the granted time, so the agent keeps it, and only reports that it is back.
    assert_eq!(maintenance_request(&cluster, 1).await, (0, true));
    cluster.send(member, desired_message(&desired_set(3, &[]), Vec::new())).await;
    // Shims that start from now on also read that deadline.
    handle.leave().await.unwrap();
    assert_eq!(maintenance_request(&cluster, 2).await, (120_000, false));
    let handle = start_agent(&root).await;
    assert_eq!(maintenance_request(&cluster, 3).await, (0, true));
    // Once no shim relies on the deadline, the agent returns the remaining time.
    handle.leave().await.unwrap();
    assert_eq!(maintenance_request(&cluster, 4).await, (120_000, false));
    std::fs::remove_file(root.path().join("lease")).unwrap();
    let handle = start_agent(&root).await;
    assert_eq!(maintenance_request(&cluster, 5).await, (0, false));
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_return_from_maintenance_that_is_interrupted_is_sent_again() {
    let root = Root::new();
    let cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    start_agent(&root).await.leave().await.unwrap();
    assert_eq!(maintenance_request(&cluster, 0).await, (120_000, false));
    cluster.behaviors[&1].lock().unwrap().delays_maintenance_reply = true;
    let handle = start_agent(&root).await;
    assert_eq!(maintenance_request(&cluster, 1).await, (0, false));
    handle.leave().await.unwrap();
    assert_eq!(maintenance_request(&cluster, 2).await, (120_000, false));
    let handle = start_agent(&root).await;
    assert_eq!(maintenance_request(&cluster, 3).await, (0, false));
    handle.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_agent_adopts_a_changed_lease_duration() {
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    for lease_ms in [30_000, 2_000] {
        cluster.send(member, What::Pong(Pong { lease_ms })).await;
        cluster
            .next(|event| renewed(event).filter(|(_, renewal)| renewal.lease_ms == lease_ms))
            .await;
    }
    handle.stop().await.unwrap();
}
