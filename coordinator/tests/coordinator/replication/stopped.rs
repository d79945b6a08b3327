//! Folders of coordinators that a fault of an earlier version had stopped for good: this one goes
//! on from them.

use crate::replication::support::{ADMIN, Member, Net, add_user, request};
use std::sync::Arc;
use yard_common::id::{ClusterId, Incarnation, JobId, LogIndex, MemberId, NodeId};
use yard_common::state::JobState;
use yard_coordinator::Build;
use yard_coordinator::env::{MemoryDisk, TestEnv};
use yard_coordinator::storage::Identity;

/// Puts files on a disk that were written down as lines: name and length, then bytes.
fn disk_of(text: &str) -> MemoryDisk {
    let disk = MemoryDisk::default();
    for file in text.split("\nfile ").skip(1) {
        let (head, body) = file.split_once('\n').unwrap();
        let (name, len) = head.split_once(' ').unwrap();
        let digits: Vec<u8> = body.bytes().filter(u8::is_ascii_hexdigit).collect();
        let pair = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16);
        let mut bytes: Vec<u8> = digits.chunks(2).map(|two| pair(two).unwrap()).collect();
        bytes.resize(len.parse().unwrap(), 0);
        disk.write(name, &bytes);
    }
    disk
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_shrank_under_a_job_stops_nobody() {
    let disk = disk_of(include_str!("stopped/shrunk-disk.txt"));
    let cluster = ClusterId::from_u128(0xd335_7027_0353_a671_073a_19e1_66ad_972d);
    let identity = Identity { cluster, incarnation: Incarnation(1), member: MemberId(1) };
    let env = Arc::new(TestEnv::new(disk.clone(), 1, 1_800_000_000_000));
    let member = Member::start_as(&Net::default(), identity, &disk, env, Build::CURRENT).await;
    let member = member.unwrap();
    member.leads().await;
    let state = member.applied(LogIndex(20)).await;
    assert_eq!(state.check(), []);
    let node = &state.nodes[NodeId(0)];
    assert!(node.used.disk_bytes > node.facts.amounts.disk_bytes, "{:?}", node.used);
    assert_eq!(state.jobs[JobId(2)].state, JobState::Preparing, "it needs no disk");
    let reply = member.handle.propose(ADMIN, request(1), &add_user("ann")).await;
    assert!(matches!(reply, Ok(Ok(_))), "{reply:?}");
    member.stop().await.unwrap();
}
