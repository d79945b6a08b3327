//! The consistency check: members whose states diverge, and members that restart from an outdated
//! disk.

use crate::replication::cluster::{ids, leader_of, three};
use crate::replication::support::{ADMIN, Member, Net, add_user, has_user};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use yard_common::ErrorCode;
use yard_common::id::MemberId;
use yard_coordinator::env::{Crash, MemoryDisk};
use yard_coordinator::raft::FatalError;

async fn add(member: &Member, name: &str) {
    member.handle.propose(ADMIN, None, &add_user(name)).await.unwrap().unwrap();
}

/// Waits until a member stops with an error. Returns the error and the time waited.
async fn ends(member: Member, wait_max: Duration) -> (Arc<FatalError>, Duration) {
    let started_at = Instant::now();
    let wait_result = timeout(wait_max, member.wait()).await;
    let exit_result = wait_result.unwrap_or_else(|_| panic!("still running after {wait_max:?}"));
    (exit_result.unwrap_err(), started_at.elapsed())
}

/// Starts members 1, 2 and 3, led by 1, and adds the user `right`. The members in `diverging_ids`
/// receive that command with the name replaced by `corrupted_name`.
async fn with_odd_ones(diverging_ids: &[u64], corrupted_name: &'static str) -> (Net, Vec<Member>) {
    let net = Net::default();
    let members = three(&net).await;
    members[0].leads().await;
    add(&members[0], "first").await;
    // Each entry advances the rolling digest by one record. Move it on, so that it does not cover
    // the corrupted record and only the scan can find that one.
    for _ in 0..2 {
        members[0].handle.propose(ADMIN, None, &add_user("first")).await.unwrap().unwrap_err();
    }
    for id in diverging_ids {
        net.corrupt_entries(MemberId(*id), "right", corrupted_name);
    }
    add(&members[0], "right").await;
    (net, members)
}

/// A corrupted name that changes the command's reply, because this user already exists.
const REPLY: &str = "first";
/// A corrupted name that changes only the stored record.
const RECORD: &str = "wrong";

#[tokio::test(start_paused = true)]
async fn a_member_with_other_replies_stops_within_two_seconds() {
    let (_net, mut members) = with_odd_ones(&[3], REPLY).await;
    let (error, detection_time) = ends(members.remove(2), Duration::from_secs(2)).await;
    assert!(matches!(*error, FatalError::Differs { .. }), "{error}");
    assert!(error.to_string().contains("replies and events"), "{error}");
    assert_eq!((error.code(), error.is_of_content()), (Some(ErrorCode::MembersDiffer), false));
    eprintln!("found after {detection_time:?}");
    let alarm = members[0].handle.difference().expect("an alarm");
    assert!(alarm.contains("replies and events"), "{alarm}");
    add(&members[0], "after").await;
    assert!(members.iter().all(|member| member.handle.fatal().is_none()));
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_other_replies_than_a_majority_stops_as_well() {
    let (_net, mut members) = with_odd_ones(&[2, 3], REPLY).await;
    let (error, _) = ends(members.remove(0), Duration::from_secs(2)).await;
    assert!(matches!(*error, FatalError::Differs { .. }), "{error}");
    let survivors: Vec<&Member> = members.iter().collect();
    let leader = survivors[leader_of(&survivors).await];
    add(leader, "after").await;
    assert!(!has_user(&leader.current_state(), "right"), "the majority's version wins");
}

#[tokio::test(start_paused = true)]
async fn a_record_that_nobody_reads_is_found_within_a_minute() {
    let (_net, mut members) = with_odd_ones(&[3], RECORD).await;
    // No further command runs that could reveal the difference.
    let (error, detection_time) = ends(members.remove(2), Duration::from_secs(60)).await;
    assert!(matches!(*error, FatalError::Differs { .. }), "{error}");
    assert!(error.to_string().contains("principals"), "{error}");
    eprintln!("found after {detection_time:?}");
    add(&members[0], "after").await;
    assert!(members.iter().all(|member| member.handle.fatal().is_none()));
}

#[tokio::test(start_paused = true)]
async fn of_two_that_differ_the_leader_goes_on() {
    let net = Net::default();
    let leader = Member::start(&net, 1, &MemoryDisk::default()).await;
    leader.init().await.unwrap();
    let follower = Member::start(&net, 2, &MemoryDisk::default()).await;
    leader.handle.add_learner(follower.id, follower.peer()).await.unwrap();
    leader.handle.change_membership(ids(&[1, 2])).await.unwrap();
    add(&leader, "first").await;
    net.corrupt_entries(follower.id, "right", REPLY);
    add(&leader, "right").await;
    let (error, _) = ends(follower, Duration::from_secs(2)).await;
    assert!(matches!(*error, FatalError::Differs { .. }), "{error}");
    assert!(leader.handle.fatal().is_none());
}

#[tokio::test(start_paused = true)]
async fn without_a_third_opinion_the_follower_stops_and_nothing_is_committed() {
    let (net, mut members) = with_odd_ones(&[2], RECORD).await;
    net.partition(MemberId(3));
    let (error, _) = ends(members.remove(1), Duration::from_secs(90)).await;
    assert!(matches!(*error, FatalError::Differs { .. }), "{error}");
    let leader_handle = members[0].handle.clone();
    let proposal = async move { leader_handle.propose(ADMIN, None, &add_user("after")).await };
    let answer = timeout(Duration::from_secs(5), proposal).await;
    assert!(!matches!(answer, Ok(Ok(_))), "one of three members cannot commit: {answer:?}");
}

#[tokio::test(start_paused = true)]
async fn members_that_agree_go_on_however_busy_they_are() {
    let net = Net::default();
    let members = three(&net).await;
    members[0].leads().await;
    let started_at = Instant::now();
    let mut proposal_count = 0;
    while started_at.elapsed() < Duration::from_secs(12) {
        add(&members[0], &format!("user-{proposal_count}")).await;
        tokio::time::sleep(Duration::from_millis(proposal_count % 40)).await;
        proposal_count += 1;
    }
    for member in &members {
        let (matching_slice_count, difference_count) = member.handle.compared();
        assert!(member.handle.fatal().is_none());
        assert_eq!(difference_count, 0);
        assert!(
            matching_slice_count > 40,
            "{} has compared {matching_slice_count} slices only",
            member.id
        );
    }
}

/// Restarts member 3 from a copy of its disk that predates entries it has acknowledged, and checks
/// that it stops. With `should_change_leader`, the copy also predates its latest vote.
async fn comes_back_with_an_old_copy(should_change_leader: bool) {
    let net = Net::default();
    let mut members = three(&net).await;
    members[0].leads().await;
    add(&members[0], "before").await;
    let disk = members.remove(2).kill(Crash::Process).await;
    let stale_disk = disk.copy();
    let third_member = Member::start(&net, 3, &disk).await;
    // With member 2 partitioned, these entries need member 3's acknowledgment to commit.
    net.partition(MemberId(2));
    for number in 0..5 {
        add(&members[0], &format!("user-{number}")).await;
    }
    net.heal_partition(MemberId(2));
    let leader = if should_change_leader { &members[1] } else { &members[0] };
    if should_change_leader {
        members[0].handle.transfer_leadership(MemberId(2)).await.unwrap();
        leader.leads().await;
        add(leader, "of-another-leader").await;
        // Give member 3 time to report its vote to the others.
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    third_member.kill(Crash::Process).await;
    let third_member = Member::start(&net, 3, &stale_disk).await;
    let (error, _) = ends(third_member, Duration::from_secs(2)).await;
    assert!(matches!(*error, FatalError::OldCopy { .. }), "{error}");
    assert!(error.is_of_content() && error.code() == Some(ErrorCode::FolderOutdated));
    let leader_id = leader.leads().await.member;
    add(members.iter().find(|member| member.id == leader_id).unwrap(), "after").await;
    assert!(members.iter().all(|member| member.handle.fatal().is_none()));
}

#[tokio::test(start_paused = true)]
async fn a_member_that_lacks_what_it_acked_is_turned_away() {
    let should_change_leader = false;
    comes_back_with_an_old_copy(should_change_leader).await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_has_forgotten_its_vote_is_turned_away() {
    let should_change_leader = true;
    comes_back_with_an_old_copy(should_change_leader).await;
}
