//! The agent's work for managed checkpoints.

use crate::session::cluster::FakeCluster;
use crate::session::fake_coordinator::Event;
use crate::session::node::{DataDirectory, join_cluster, start_agent};
use yard_common::id::{AttemptNumber, JobId, NodeId, TaskId};
use yard_common::image::Digest;
use yard_convert::wire::Payload;
use yard_core::checkpoints::{
    ArchiveDuty, ArchiveWork, CheckpointEvent, NodeWork, PartEvent, PartId, PartLocation,
};
use yard_proto::internal::CheckpointWork;
use yard_proto::internal::coordinator_message::Payload as ToAgent;

fn match_checkpoint_event(event: Event) -> Option<CheckpointEvent> {
    let Event::Checkpoint(checkpoint_event) = event else { return None };
    Some(checkpoint_event)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_replication_is_reported_again_while_the_work_still_lists_the_part() {
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    let task = TaskId { job: JobId(1), index: 0 };
    let part = PartId { task, attempt: AttemptNumber(1), number: 1, position: 0 };
    // No node holds a copy of the part, so its replication fails.
    let location = PartLocation {
        id: part,
        origin: NodeId(0),
        hash: Digest([7; 32]),
        size_bytes: 1,
        holders: Vec::new(),
        is_durable: false,
        step: None,
        is_in_bucket: false,
        shared: Vec::new(),
        is_shared: false,
    };
    let archive = ArchiveWork {
        location,
        duty: ArchiveDuty::Replicate,
        blocks_vm_deletion: false,
        has_failed_upload: false,
        record: None,
        is_early_replica: false,
    };
    let work = NodeWork { archives: vec![archive], ..NodeWork::default() };
    let message = CheckpointWork { payload: work.to_payload().unwrap() };
    cluster.send_to_agent(leader_id, ToAgent::CheckpointWork(message)).await;

    // The fake coordinator sends no new work after a report, just as a real one that rejects the
    // report as outdated. So the agent must report again.
    for _ in 0..2 {
        let event = cluster.wait_for_event(match_checkpoint_event).await;
        assert_eq!(event, CheckpointEvent::Part(part, PartEvent::ReplicationFailed));
    }
    agent.stop().await.unwrap();
}
