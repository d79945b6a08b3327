//! Members with full disks: they reject new work, keep running on their reserve (disk space that is
//! set aside for the log), and recover.

use crate::replication::cluster::{start_three_members, wait_for_leader_among};
use crate::replication::support::{ADMIN, Member, TestNetwork, add_user_command, has_user};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use yard_common::id::JobId;
use yard_coordinator::env::{Crash, MemoryDisk};
use yard_coordinator::proposer::ProposeError;
use yard_core::command::{Command, JobCommand};

/// More time than the cluster needs to react to a disk that has filled up or has been freed.
const REACTION_TIMEOUT: Duration = Duration::from_secs(10);

/// A large `Hold` command. It adds no new work, so a leader with a full disk still appends it to
/// the log. It does not matter that the job does not exist.
fn large_hold_command() -> Command {
    Command::Job(JobCommand::Hold { job: JobId(9), reason: "x".repeat(8 << 10) })
}

/// Shrinks the disk to the size of its files, so that it is full.
fn fill_disk(disk: &MemoryDisk) {
    disk.set_capacity(Some(disk.used_bytes()));
}

/// Proposes new work (here, new users) until the member rejects it because of a full disk.
async fn wait_until_new_work_is_rejected(member: &Member) {
    let propose_until_rejected = async {
        let mut number = 0;
        loop {
            number += 1;
            let result = member
                .handle
                .propose(ADMIN, None, &add_user_command(&format!("more-{number}")))
                .await;
            match result {
                Ok(_) => {}
                Err(ProposeError::DiskFull) => return,
                Err(error) => panic!("{error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(REACTION_TIMEOUT, propose_until_rejected).await.unwrap();
}

/// Tries to add a user until the leader among `members` accepts the command. Returns the elapsed
/// time.
async fn wait_until_new_work_is_accepted(members: &[&Member], name: &str) -> Duration {
    let started_at = Instant::now();
    loop {
        let leader = members[wait_for_leader_among(members).await];
        if let Ok(Ok(_)) = leader.handle.propose(ADMIN, None, &add_user_command(name)).await {
            return started_at.elapsed();
        }
        assert!(started_at.elapsed() < REACTION_TIMEOUT, "new work is still rejected");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn single_member_with_a_full_disk_rejects_only_new_work_and_recovers() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    let member = Member::start(&net, 1, &disk).await;
    member.init_cluster().await.unwrap();
    member.handle.propose(ADMIN, None, &add_user_command("before")).await.unwrap().unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    fill_disk(&disk);
    wait_until_new_work_is_rejected(&member).await;
    assert!(member.handle.disk_reports()[&member.id].is_full);
    let mut acked_count = 0;
    // Commands that add no work are still accepted, until they have used up the reserve.
    loop {
        match member.handle.propose(ADMIN, None, &large_hold_command()).await {
            Ok(_) => {}
            Err(ProposeError::DiskFull) => break,
            Err(error) => panic!("{error}"),
        }
        acked_count += 1;
    }
    assert!(acked_count > 40, "{acked_count} commands fit into the reserve");
    let state_before_crash = member.current_state();
    // The member can restart while its disk is still full.
    let disk = member.kill(Crash::LoseUnflushed).await;
    let member = Member::start(&net, 1, &disk).await;
    member.wait_until_leader().await;
    assert_eq!(
        member.current_state().principals.iter().count(),
        state_before_crash.principals.iter().count()
    );
    wait_until_new_work_is_rejected(&member).await;
    assert!(member.handle.fatal_error().is_none());
    disk.set_capacity(None);
    let recovery_time = wait_until_new_work_is_accepted(&[&member], "after").await;
    eprintln!("{acked_count} commands accepted on a full disk; recovered after {recovery_time:?}");
    tokio::time::sleep(Duration::from_secs(1)).await;
    // The reserve has been re-created, so the member survives a second full disk too.
    fill_disk(&disk);
    wait_until_new_work_is_rejected(&member).await;
    assert!(member.handle.propose(ADMIN, None, &large_hold_command()).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn burst_larger_than_the_reserve_does_not_stop_the_member() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    let member = Member::start(&net, 1, &disk).await;
    member.init_cluster().await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    fill_disk(&disk);
    wait_until_new_work_is_rejected(&member).await;
    // Each command alone would fit into the reserve.
    let burst = (0..200).map(|_| {
        let handle = member.handle.clone();
        tokio::spawn(async move { handle.propose(ADMIN, None, &large_hold_command()).await })
    });
    let mut accepted_count = 0;
    let mut rejected_count = 0;
    for proposal in burst.collect::<Vec<_>>() {
        match proposal.await.unwrap() {
            Ok(_) => accepted_count += 1,
            Err(ProposeError::DiskFull) => rejected_count += 1,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(
        accepted_count > 0 && rejected_count > 0,
        "{accepted_count} accepted, {rejected_count} rejected"
    );
    assert!(member.handle.fatal_error().is_none());
    disk.set_capacity(None);
    wait_until_new_work_is_accepted(&[&member], "after").await;
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_does_not_fit_on_the_disk_is_harmless() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    let member = Member::start(&net, 1, &disk).await;
    member.init_cluster().await.unwrap();
    member.handle.trigger_snapshot().await.unwrap();
    let first_snapshot_index = loop {
        match member.handle.latest_snapshot() {
            Some((index, _)) => break index,
            None => tokio::time::sleep(Duration::from_millis(1)).await,
        }
    };
    for number in 0..50 {
        member
            .handle
            .propose(ADMIN, None, &add_user_command(&format!("u{number}")))
            .await
            .unwrap()
            .unwrap();
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    disk.set_capacity(Some(disk.used_bytes() + 200));
    member.handle.trigger_snapshot().await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(member.handle.latest_snapshot().map(|(index, _)| index), Some(first_snapshot_index));
    assert!(
        !disk.file_names().iter().any(|name| name.ends_with(".tmp")),
        "{:?}",
        disk.file_names()
    );
    disk.set_capacity(None);
    member.handle.trigger_snapshot().await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(member.handle.latest_snapshot().is_some_and(|(index, _)| index > first_snapshot_index));
    assert!(member.handle.fatal_error().is_none());
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_full_disk_transfers_leadership_to_a_member_with_space() {
    let net = TestNetwork::default();
    let members = start_three_members(&net).await;
    let old_leader = &members[0];
    old_leader.wait_until_leader().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    fill_disk(&old_leader.disk);
    let followers: Vec<&Member> = members[1..].iter().collect();
    let new_leader =
        followers[timeout(REACTION_TIMEOUT, wait_for_leader_among(&followers)).await.unwrap()];
    let recovery_time = wait_until_new_work_is_accepted(&[new_leader], "after").await;
    assert!(recovery_time < Duration::from_secs(1), "{recovery_time:?}");
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(new_leader.handle.disk_reports()[&old_leader.id].is_full, "the full disk is reported");
    // The old leader stores new entries until its reserve is used up, and then falls behind.
    for _ in 0..150 {
        assert!(new_leader.handle.propose(ADMIN, None, &large_hold_command()).await.is_ok());
    }
    new_leader.handle.propose(ADMIN, None, &add_user_command("last")).await.unwrap().unwrap();
    assert!(members.iter().all(|member| member.handle.fatal_error().is_none()));
    old_leader.disk.set_capacity(None);
    let read_index = new_leader.handle.read_barrier().await.unwrap();
    let state = timeout(REACTION_TIMEOUT, old_leader.wait_for_applied(read_index)).await.unwrap();
    assert!(has_user(&state, "last"), "the old leader has caught up");
}

#[tokio::test(start_paused = true)]
async fn new_work_is_rejected_while_a_majority_of_disks_is_full() {
    let net = TestNetwork::default();
    let members = start_three_members(&net).await;
    let leader = &members[0];
    let followers = &members[1..];
    leader.wait_until_leader().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    for follower in followers {
        fill_disk(&follower.disk);
    }
    wait_until_new_work_is_rejected(leader).await;
    for _ in 0..10 {
        assert!(leader.handle.propose(ADMIN, None, &large_hold_command()).await.is_ok());
    }
    for follower in followers {
        follower.disk.set_capacity(None);
    }
    let recovery_time =
        wait_until_new_work_is_accepted(&members.iter().collect::<Vec<_>>(), "after").await;
    eprintln!("recovered after {recovery_time:?}");
    assert!(members.iter().all(|member| member.handle.fatal_error().is_none()));
}
