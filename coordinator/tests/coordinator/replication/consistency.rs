//! The consistency check: members whose states diverge, and members that restart from an outdated
//! disk.

use crate::replication::cluster::{member_ids, start_three_members, wait_for_leader_among};
use crate::replication::support::{ADMIN, Member, TestNetwork, add_user_command, has_user};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use yard_common::ErrorCode;
use yard_common::id::MemberId;
use yard_coordinator::env::{Crash, MemoryDisk};
use yard_coordinator::raft::FatalError;

/// Adds a user through this member, and waits until the command is committed.
async fn commit_user(member: &Member, name: &str) {
    member.handle.propose(ADMIN, None, &add_user_command(name)).await.unwrap().unwrap();
}

/// Waits until a member stops with an error. Returns the error and the time waited.
async fn wait_for_fatal_error(member: Member, wait_max: Duration) -> (Arc<FatalError>, Duration) {
    let started_at = Instant::now();
    let wait_result = timeout(wait_max, member.wait_for_exit()).await;
    let exit_result = wait_result.unwrap_or_else(|_| panic!("still running after {wait_max:?}"));
    (exit_result.unwrap_err(), started_at.elapsed())
}

/// Starts members 1, 2 and 3, led by 1, and adds a user named "first", then one named "right". The
/// members in `diverging_ids` receive the second name as `corrupted_name`.
async fn start_diverged_cluster(
    diverging_ids: &[u64],
    corrupted_name: &'static str,
) -> (TestNetwork, Vec<Member>) {
    let net = TestNetwork::default();
    let members = start_three_members(&net).await;
    members[0].wait_until_leader().await;
    commit_user(&members[0], "first").await;
    // Two mechanisms scan the records of the state: a background check, and a rolling digest to
    // which each applied command adds the next record. Send rejected commands until the digest
    // starts a new scan, so that it will not reach the corrupted record. Then only the background
    // check can find that record.
    let completed_digest_scans = || members[0].current_state().digest.completed_scan_count;
    let digest_scans_before = completed_digest_scans();
    while completed_digest_scans() == digest_scans_before {
        let duplicate_user = add_user_command("first");
        members[0].handle.propose(ADMIN, None, &duplicate_user).await.unwrap().unwrap_err();
    }
    for id in diverging_ids {
        net.corrupt_entries(MemberId(*id), "right", corrupted_name);
    }
    commit_user(&members[0], "right").await;
    (net, members)
}

/// A corrupted name that changes the command's reply, because this user already exists.
const NAME_THAT_CHANGES_REPLY: &str = "first";
/// A corrupted name that changes only the stored record.
const NAME_THAT_CHANGES_RECORD: &str = "wrong";

#[tokio::test(start_paused = true)]
async fn member_with_diverging_replies_stops_within_two_seconds() {
    let (_net, mut members) = start_diverged_cluster(&[3], NAME_THAT_CHANGES_REPLY).await;
    let (error, detection_time) =
        wait_for_fatal_error(members.remove(2), Duration::from_secs(2)).await;
    assert!(matches!(*error, FatalError::StateDiverged { .. }), "{error}");
    assert!(error.to_string().contains("replies and events"), "{error}");
    assert_eq!(
        (error.code(), error.is_data_directory_unusable()),
        (Some(ErrorCode::MembersDiffer), false)
    );
    eprintln!("divergence detected after {detection_time:?}");
    let difference = members[0]
        .handle
        .recent_consistency_difference()
        .expect("the leader reports the difference");
    assert!(difference.contains("replies and events"), "{difference}");
    commit_user(&members[0], "after").await;
    assert!(members.iter().all(|member| member.handle.fatal_error().is_none()));
}

#[tokio::test(start_paused = true)]
async fn leader_whose_replies_differ_from_the_majority_stops() {
    let (_net, mut members) = start_diverged_cluster(&[2, 3], NAME_THAT_CHANGES_REPLY).await;
    let (error, _) = wait_for_fatal_error(members.remove(0), Duration::from_secs(2)).await;
    assert!(matches!(*error, FatalError::StateDiverged { .. }), "{error}");
    let survivors: Vec<&Member> = members.iter().collect();
    let leader = survivors[wait_for_leader_among(&survivors).await];
    commit_user(leader, "after").await;
    assert!(!has_user(&leader.current_state(), "right"), "the majority's version wins");
}

#[tokio::test(start_paused = true)]
async fn divergence_in_an_unused_record_is_detected_within_a_minute() {
    let (_net, mut members) = start_diverged_cluster(&[3], NAME_THAT_CHANGES_RECORD).await;
    // No further command runs that could reveal the difference.
    let (error, detection_time) =
        wait_for_fatal_error(members.remove(2), Duration::from_secs(60)).await;
    assert!(matches!(*error, FatalError::StateDiverged { .. }), "{error}");
    assert!(error.to_string().contains("principals"), "{error}");
    eprintln!("divergence detected after {detection_time:?}");
    commit_user(&members[0], "after").await;
    assert!(members.iter().all(|member| member.handle.fatal_error().is_none()));
}

#[tokio::test(start_paused = true)]
async fn follower_stops_when_the_only_two_members_disagree() {
    let net = TestNetwork::default();
    let leader = Member::start(&net, 1, &MemoryDisk::default()).await;
    leader.init_cluster().await.unwrap();
    let follower = Member::start(&net, 2, &MemoryDisk::default()).await;
    leader.handle.add_learner_and_wait(follower.id, follower.own_peer_record()).await.unwrap();
    leader.handle.change_voters(member_ids(&[1, 2])).await.unwrap();
    commit_user(&leader, "first").await;
    net.corrupt_entries(follower.id, "right", NAME_THAT_CHANGES_REPLY);
    commit_user(&leader, "right").await;
    let (error, _) = wait_for_fatal_error(follower, Duration::from_secs(2)).await;
    assert!(matches!(*error, FatalError::StateDiverged { .. }), "{error}");
    assert!(leader.handle.fatal_error().is_none());
}

#[tokio::test(start_paused = true)]
async fn diverging_follower_stops_even_if_the_quorum_is_then_lost() {
    let (net, mut members) = start_diverged_cluster(&[2], NAME_THAT_CHANGES_RECORD).await;
    net.partition(MemberId(3));
    let (error, _) = wait_for_fatal_error(members.remove(1), Duration::from_secs(90)).await;
    assert!(matches!(*error, FatalError::StateDiverged { .. }), "{error}");
    let leader_handle = members[0].handle.clone();
    let proposal =
        async move { leader_handle.propose(ADMIN, None, &add_user_command("after")).await };
    let answer = timeout(Duration::from_secs(5), proposal).await;
    assert!(!matches!(answer, Ok(Ok(_))), "one of three members cannot commit: {answer:?}");
}

#[tokio::test(start_paused = true)]
async fn consistent_members_keep_running_under_load() {
    let net = TestNetwork::default();
    let members = start_three_members(&net).await;
    members[0].wait_until_leader().await;
    let started_at = Instant::now();
    let mut proposal_count = 0;
    while started_at.elapsed() < Duration::from_secs(12) {
        commit_user(&members[0], &format!("user-{proposal_count}")).await;
        tokio::time::sleep(Duration::from_millis(proposal_count % 40)).await;
        proposal_count += 1;
    }
    for member in &members {
        let (matching_slice_count, difference_count) =
            member.handle.consistency_match_and_difference_counts();
        assert!(member.handle.fatal_error().is_none());
        assert_eq!(difference_count, 0);
        assert!(
            matching_slice_count > 40,
            "{} has compared only {matching_slice_count} slices of the state",
            member.id
        );
    }
}

/// Restarts member 3 from a copy of its disk that predates entries it has acknowledged, and checks
/// that the member stops. With `should_change_leader`, the copy also predates the member's latest
/// vote.
async fn assert_stale_disk_is_rejected(should_change_leader: bool) {
    let net = TestNetwork::default();
    let mut members = start_three_members(&net).await;
    members[0].wait_until_leader().await;
    commit_user(&members[0], "before").await;
    let disk = members.remove(2).kill(Crash::Process).await;
    let stale_disk = disk.deep_copy();
    let third_member = Member::start(&net, 3, &disk).await;
    // With member 2 partitioned, these entries need member 3's acknowledgment to commit.
    net.partition(MemberId(2));
    for number in 0..5 {
        commit_user(&members[0], &format!("user-{number}")).await;
    }
    net.heal_partition(MemberId(2));
    let leader = if should_change_leader { &members[1] } else { &members[0] };
    if should_change_leader {
        members[0].handle.transfer_leadership(MemberId(2)).await.unwrap();
        leader.wait_until_leader().await;
        commit_user(leader, "of-another-leader").await;
        // Give member 3 time to report its vote to the others.
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    third_member.kill(Crash::Process).await;
    let third_member = Member::start(&net, 3, &stale_disk).await;
    let (error, _) = wait_for_fatal_error(third_member, Duration::from_secs(2)).await;
    assert!(matches!(*error, FatalError::RolledBack { .. }), "{error}");
    assert!(error.is_data_directory_unusable() && error.code() == Some(ErrorCode::FolderOutdated));
    let leader_id = leader.wait_until_leader().await.member;
    commit_user(members.iter().find(|member| member.id == leader_id).unwrap(), "after").await;
    assert!(members.iter().all(|member| member.handle.fatal_error().is_none()));
}

#[tokio::test(start_paused = true)]
async fn member_that_lost_acknowledged_entries_is_rejected() {
    let should_change_leader = false;
    assert_stale_disk_is_rejected(should_change_leader).await;
}

#[tokio::test(start_paused = true)]
async fn member_that_lost_its_vote_is_rejected() {
    let should_change_leader = true;
    assert_stale_disk_is_rejected(should_change_leader).await;
}
