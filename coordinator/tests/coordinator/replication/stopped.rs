//! Regression tests with data directories on which an earlier version crashed at every start,
//! because of a bug. This version must be able to run from them.

use crate::replication::support::{ADMIN, Member, TestNetwork, add_user_command, request_id};
use std::sync::Arc;
use yard_common::id::{ClusterId, Incarnation, JobId, LogIndex, MemberId, NodeId};
use yard_common::state::JobState;
use yard_coordinator::BuildInfo;
use yard_coordinator::env::{MemoryDisk, TestEnv};
use yard_coordinator::storage::StorageIdentity;

/// Builds a disk from a hex dump. Each file starts with the line `file <name> <length>`, followed
/// by its bytes without the trailing zeros.
fn disk_from_hex_dump(text: &str) -> MemoryDisk {
    let disk = MemoryDisk::default();
    for file_dump in text.split("\nfile ").skip(1) {
        let (header, hex_text) = file_dump.split_once('\n').unwrap();
        let (name, len) = header.split_once(' ').unwrap();
        let digits: Vec<u8> = hex_text.bytes().filter(u8::is_ascii_hexdigit).collect();
        let parse_byte = |digit_pair: &[u8]| {
            u8::from_str_radix(std::str::from_utf8(digit_pair).unwrap(), 16).unwrap()
        };
        let mut bytes: Vec<u8> = digits.chunks(2).map(parse_byte).collect();
        bytes.resize(len.parse().unwrap(), 0);
        disk.overwrite_file(name, &bytes);
    }
    disk
}

#[tokio::test(start_paused = true)]
async fn node_disk_shrinking_below_its_allocated_space_does_not_stop_the_coordinator() {
    let disk = disk_from_hex_dump(include_str!("stopped/shrunk-disk.txt"));
    let cluster = ClusterId::from_u128(0xd335_7027_0353_a671_073a_19e1_66ad_972d);
    let identity = StorageIdentity { cluster, incarnation: Incarnation(1), member: MemberId(1) };
    let seed = 1;
    let start_wall_ms = 1_800_000_000_000;
    let env = Arc::new(TestEnv::new(disk.clone(), seed, start_wall_ms));
    let member = Member::start_with_identity(
        &TestNetwork::default(),
        identity,
        &disk,
        env,
        BuildInfo::CURRENT,
    )
    .await;
    let member = member.unwrap();
    member.wait_until_leader().await;
    // The first release crashed at entry 20, which places a second job on a node whose disk has
    // shrunk.
    let state = member.wait_for_applied(LogIndex(20)).await;
    assert_eq!(state.check(), []);
    let node = &state.nodes[NodeId(0)];
    assert!(
        node.used_amounts.disk_bytes > node.inventory.amounts.disk_bytes,
        "{:?}",
        node.used_amounts
    );
    assert_eq!(state.jobs[JobId(2)].state, JobState::Preparing, "job 2 needs no disk space");
    let reply = member.handle.propose(ADMIN, request_id(1), &add_user_command("ann")).await;
    assert!(matches!(reply, Ok(Ok(_))), "{reply:?}");
    member.stop().await.unwrap();
}
