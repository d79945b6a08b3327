//! Lease renewals, certificate renewals and planned agent restarts.

use crate::session::cluster::{FakeCluster, WAIT_TIMEOUT};
use crate::session::fake_coordinator::{Event, FIRST_NODE_ID, LEASE_MS, MaintenanceCall};
use crate::session::node::{
    ALLOCATION, DataDirectory, agent_options, assignment_id, join_cluster, remove_job, start_agent,
    start_job,
};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio::time::{sleep, timeout};
use yard_agent::service::AgentDaemon;
use yard_agent_base::lease_file::LeaseFile;
use yard_common::id::{BootId, LeaseId, NodeId};
use yard_core::agent::{LeaseDeadlines, ReportKind};
use yard_core::lease::Renewal;
use yard_proto::internal::coordinator_message::Payload as ToAgent;
use yard_proto::internal::{Goodbye, MemberAddress, Pong};
use yard_runtime::identity::Identity;

/// The request of an agent that stops for a planned restart. It opens a *maintenance window*,
/// during which the node's ranks keep running without lease renewals.
const OPEN_WINDOW: MaintenanceCall = MaintenanceCall { window_ms: 120_000, keeps_window: false };
/// The request of a restarted agent whose shims have received the window's deadline, and may rely
/// on it.
const KEEP_WINDOW: MaintenanceCall = MaintenanceCall { window_ms: 0, keeps_window: true };
/// The request of a restarted agent whose shims cannot rely on the window, for example because no
/// rank has run.
const END_WINDOW: MaintenanceCall = MaintenanceCall { window_ms: 0, keeps_window: false };

/// The lease renewal in an event, with the id of the coordinator that received it.
fn extract_renewal(event: Event) -> Option<(u64, Renewal)> {
    match event {
        Event::LeaseRenewal { coordinator_id, renewal } => Some((coordinator_id, renewal)),
        _ => None,
    }
}

/// Reads the lease file, from which shims get their deadlines.
fn read_lease_file(data_dir: &DataDirectory) -> LeaseDeadlines {
    let boot_id_text = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let boot_id = u128::from_str_radix(&boot_id_text.trim().replace('-', ""), 16).unwrap();
    let file =
        LeaseFile::open_or_create(&data_dir.path().join("lease"), BootId::from_u128(boot_id))
            .unwrap();
    file.read().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_reach_every_coordinator_and_a_stuck_one_delays_no_other() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(3).await;
    // The join reply names one coordinator, and the leader announces the others.
    cluster.shared_state.lock().unwrap().join_reply_coordinators_max = 1;
    cluster.behaviors[&2].lock().unwrap().ignores_renewals = true;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let mut reached_coordinator_ids = BTreeSet::new();
    while reached_coordinator_ids.len() < 3 {
        let (coordinator_id, renewal) = cluster.wait_for_event(extract_renewal).await;
        assert_eq!((renewal.node, renewal.lease), (NodeId(FIRST_NODE_ID), LeaseId(1)));
        assert_eq!(renewal.lease_ms, LEASE_MS);
        reached_coordinator_ids.insert(coordinator_id);
    }
    // While coordinator 2 is stuck, the other two keep receiving renewals.
    let mut last_sent_at_ms = [0; 2];
    for (index, coordinator_id) in [1u64, 3].into_iter().enumerate() {
        for _ in 0..4 {
            let (_, renewal) = cluster
                .wait_for_event(|event| {
                    extract_renewal(event).filter(|(receiver_id, _)| *receiver_id == coordinator_id)
                })
                .await;
            assert!(
                renewal.sent_at_ms > last_sent_at_ms[index],
                "no coordinator receives a renewal twice"
            );
            last_sent_at_ms[index] = renewal.sent_at_ms;
        }
    }
    assert!(agent.holds_lease());
    let lease = read_lease_file(&data_dir);
    assert_eq!(lease.id, LeaseId(1));
    assert!(lease.expires_at_ms >= last_sent_at_ms[0], "{lease:?}");
    assert_eq!(
        lease.fenced_until_ms - lease.expires_at_ms,
        yard_common::limits::FENCE_MS_DEFAULT - LEASE_MS
    );
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_of_coordinators_grants_no_lease() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(3).await;
    for coordinator_id in [2, 3] {
        cluster.behaviors[&coordinator_id].lock().unwrap().ignores_renewals = true;
    }
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    for _ in 0..3 {
        cluster
            .wait_for_event(|event| {
                extract_renewal(event).filter(|(coordinator_id, _)| *coordinator_id == 1)
            })
            .await;
    }
    assert!(!agent.holds_lease());
    cluster.behaviors[&3].lock().unwrap().ignores_renewals = false;
    while !agent.holds_lease() {
        cluster.wait_for_event(extract_renewal).await;
    }
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_that_answers_after_the_timeout_still_grants_a_lease() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    // The agent's timeout for the answer to a renewal is one second.
    cluster.behaviors[&1].lock().unwrap().renewal_delay = Duration::from_millis(1_300);
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let acquire_lease = async {
        while !agent.holds_lease() {
            cluster.wait_for_event(extract_renewal).await;
        }
    };
    timeout(WAIT_TIMEOUT, acquire_lease).await.expect("late answers count");
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_agent_renews_its_certificate_and_reconnects_with_it() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    // Certificates are backdated by an hour, so one that expires in ten minutes is already due for
    // renewal.
    cluster.shared_state.lock().unwrap().certificate_lifetime_ms = 10 * 60_000;
    join_cluster(&data_dir, &cluster).await;
    let identity_dir = data_dir.path().join("identity");
    let old_serial = Identity::load(&identity_dir).unwrap().certificate_info().serial.clone();
    let agent = start_agent(&data_dir).await;
    cluster.wait_for_event(|event| matches!(event, Event::CertificateRenewed).then_some(())).await;
    // The agent reconnects with the new certificate.
    let new_serial = cluster
        .wait_for_event(|event| match event {
            Event::Hello { certificate_serial, .. } if certificate_serial != old_serial => {
                Some(certificate_serial)
            }
            _ => None,
        })
        .await;
    let new_certificate = Identity::load(&identity_dir).unwrap().certificate_info().clone();
    assert_eq!(new_certificate.serial, new_serial);
    assert_eq!(new_certificate.principal.numeric_id(), u64::from(FIRST_NODE_ID));
    agent.reload_certificate().unwrap();
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_that_is_not_yet_valid_is_discarded() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    cluster.shared_state.lock().unwrap().certificate_lifetime_ms = 10 * 60_000;
    join_cluster(&data_dir, &cluster).await;
    let stored_serial = || {
        Identity::load(&data_dir.path().join("identity")).unwrap().certificate_info().serial.clone()
    };
    let old_serial = stored_serial();
    // The coordinator's clock is ten days ahead, so its certificates are not yet valid on the node.
    cluster.shared_state.lock().unwrap().clock_ahead_ms = 10 * 24 * 3_600_000;
    let agent = start_agent(&data_dir).await;
    let match_issued_certificate = |event| matches!(event, Event::CertificateRenewed).then_some(());
    cluster.wait_for_event(match_issued_certificate).await;
    // A second certificate is issued, which shows that the agent discarded the first one.
    cluster.wait_for_event(match_issued_certificate).await;
    assert_eq!(stored_serial(), old_serial);
    cluster.shared_state.lock().unwrap().clock_ahead_ms = 0;
    let match_new_serial = |event| match event {
        Event::Hello { certificate_serial, .. } if certificate_serial != old_serial => {
            Some(certificate_serial)
        }
        _ => None,
    };
    assert_eq!(cluster.wait_for_event(match_new_serial).await, stored_serial());
    agent.stop().await.unwrap();
}

/// Waits for the agent's maintenance request at `index`, counted from 0.
async fn wait_for_maintenance_call(cluster: &FakeCluster, index: usize) -> MaintenanceCall {
    let poll_for_call = async {
        loop {
            if let Some(call) = cluster.shared_state.lock().unwrap().maintenance_calls.get(index) {
                return *call;
            }
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(WAIT_TIMEOUT, poll_for_call).await.expect("the request arrives in time")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_keep_running_during_a_planned_agent_restart() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    // The job runs until this file exists.
    let gate_file = data_dir.path().join("gate");
    let command = format!("until test -e {}; do sleep 0.1; done; exit 3", gate_file.display());
    start_job(&cluster, leader_id, &command).await;
    let start_reports = cluster
        .acknowledge_reports_until(|report| matches!(report.kind, ReportKind::Started(_)))
        .await;
    assert_eq!(start_reports[0].assignment, assignment_id(ALLOCATION));
    agent.stop_for_maintenance().await.unwrap();
    assert_eq!(wait_for_maintenance_call(&cluster, 0).await, OPEN_WINDOW);
    let lease = read_lease_file(&data_dir);
    let remaining_ms = lease.maintenance_until_ms - yard_agent_sys::boot_clock_ms();
    assert!((60_000..120_000).contains(&remaining_ms), "{lease:?}");
    // The job exits meanwhile, and the next agent reports its status.
    std::fs::write(&gate_file, "").unwrap();
    let agent = AgentDaemon::start(agent_options(&data_dir)).await.unwrap();
    let (_, hello) = cluster.wait_for_hello().await;
    assert_eq!(hello.sent_batch_count, 0, "no batch of reports was sent on the new stream yet");
    let exit_reports =
        cluster.acknowledge_reports_until(|report| matches!(report.kind, ReportKind::Reaped)).await;
    let exits = exit_reports.iter().find_map(|report| match &report.kind {
        ReportKind::Exited(exits) => Some(exits.clone()),
        _ => None,
    });
    assert_eq!(exits.unwrap()[0].cause, yard_common::ExitCause::Exited(3));
    // Shims may rely on the granted window, so the agent keeps the window open, and only reports
    // that it is running again.
    assert_eq!(wait_for_maintenance_call(&cluster, 1).await, KEEP_WINDOW);
    remove_job(&cluster, leader_id).await;
    agent.stop_for_maintenance().await.unwrap();
    assert_eq!(wait_for_maintenance_call(&cluster, 2).await, OPEN_WINDOW);
    // The next agent keeps the window open even without a job, because the window's deadline is in
    // the lease file, which future shims read too.
    let agent = start_agent(&data_dir).await;
    assert_eq!(wait_for_maintenance_call(&cluster, 3).await, KEEP_WINDOW);
    // Without the lease file no shim can rely on the deadline, so the agent ends the window.
    agent.stop_for_maintenance().await.unwrap();
    assert_eq!(wait_for_maintenance_call(&cluster, 4).await, OPEN_WINDOW);
    std::fs::remove_file(data_dir.path().join("lease")).unwrap();
    let agent = start_agent(&data_dir).await;
    assert_eq!(wait_for_maintenance_call(&cluster, 5).await, END_WINDOW);
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_request_to_end_maintenance_is_sent_again() {
    let data_dir = DataDirectory::new();
    let cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    start_agent(&data_dir).await.stop_for_maintenance().await.unwrap();
    assert_eq!(wait_for_maintenance_call(&cluster, 0).await, OPEN_WINDOW);
    cluster.behaviors[&1].lock().unwrap().delays_maintenance_reply = true;
    let agent = start_agent(&data_dir).await;
    assert_eq!(wait_for_maintenance_call(&cluster, 1).await, END_WINDOW);
    agent.stop_for_maintenance().await.unwrap();
    assert_eq!(wait_for_maintenance_call(&cluster, 2).await, OPEN_WINDOW);
    let agent = start_agent(&data_dir).await;
    assert_eq!(wait_for_maintenance_call(&cluster, 3).await, END_WINDOW);
    agent.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_agent_adopts_a_changed_lease_duration() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    for lease_ms in [30_000, 2_000] {
        cluster
            .send_to_agent(leader_id, ToAgent::Pong(Pong { lease_ms, link_reset_number: None }))
            .await;
        cluster
            .wait_for_event(|event| {
                extract_renewal(event).filter(|(_, renewal)| renewal.lease_ms == lease_ms)
            })
            .await;
    }
    agent.stop().await.unwrap();
}

/// If the leader is not directly reachable, a coordinator relays both the control stream and the
/// renewals. Once that stream closes, the renewals must stop using the relay: it may be a
/// coordinator that has just been removed, so that only the leader can still renew the lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_stop_using_a_relay_once_its_control_stream_has_closed() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    cluster.wait_for_connection().await;

    // The leader's address in the `Goodbye` refuses connections, so the agent uses a relay.
    let closed_port = TcpSocket::new_v4().unwrap();
    closed_port.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = closed_port.local_addr().unwrap().to_string();
    let leader = Some(MemberAddress { member_id: 1, address });
    let goodbye = Goodbye { leader, reason: "moved".into(), is_node_removed: false };
    cluster.send_to_agent(1, ToAgent::Goodbye(goodbye)).await;
    // One relayed connection is for the control stream, and one for the renewals.
    for _ in 0..2 {
        cluster.wait_for_event(|event| matches!(event, Event::RelayOpened).then_some(())).await;
    }

    {
        let mut behavior = cluster.behaviors[&1].lock().unwrap();
        behavior.refuses_control_streams = true;
        behavior.relay_stop.cancel();
    }
    // Wait for several renewals, because the first ones may still have come through the relay.
    for _ in 0..5 {
        cluster.wait_for_event(extract_renewal).await;
    }
    agent.stop().await.unwrap();
}
