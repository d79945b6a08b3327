//! Raft clusters of several members: elections, leader changes, and members that join late.

use crate::replication::support::{
    ADMIN, Member, TestNetwork, add_user_command, has_user, request_id,
};
use std::collections::BTreeSet;
use std::time::Duration;
use yard_common::id::MemberId;
use yard_coordinator::env::{Crash, MemoryDisk};
use yard_coordinator::limits::MEMBER_LAG_ENTRIES_MAX;
use yard_coordinator::proposer::{Leadership, ProposeError, ReadError};
use yard_coordinator::raft::MembershipError;

/// Starts a cluster of members 1, 2 and 3, and returns them in that order. The first is the leader.
pub(crate) async fn start_three_members(net: &TestNetwork) -> Vec<Member> {
    let mut members = Vec::new();
    for id in 1..=3 {
        members.push(Member::start(net, id, &MemoryDisk::default()).await);
    }
    let leader = &members[0];
    leader.init_cluster().await.unwrap();
    for member in &members[1..] {
        leader.handle.add_learner_and_wait(member.id, member.own_peer_record()).await.unwrap();
    }
    leader.handle.change_voters(member_ids(&[1, 2, 3])).await.unwrap();
    members
}

pub(crate) fn member_ids(ids: &[u64]) -> BTreeSet<MemberId> {
    ids.iter().copied().map(MemberId).collect()
}

/// Waits until one of these members is the leader, and returns its position in the slice.
pub(crate) async fn wait_for_leader_among(members: &[&Member]) -> usize {
    loop {
        for (position, member) in members.iter().enumerate() {
            let role = *member.handle.watch_leadership().borrow();
            if matches!(role, Leadership::Leader { .. }) {
                return position;
            }
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn members_agree_across_leader_changes() {
    let net = TestNetwork::default();
    let members = start_three_members(&net).await;
    let mut proposal_count = 0;
    for round in 0..6 {
        let leader_position = wait_for_leader_among(&members.iter().collect::<Vec<_>>()).await;
        let leader = &members[leader_position];
        for _ in 0..10 {
            let name = format!("user-{proposal_count}");
            match leader
                .handle
                .propose(ADMIN, request_id(proposal_count), &add_user_command(&name))
                .await
            {
                Ok(outcome) => assert!(outcome.is_ok(), "{outcome:?}"),
                Err(error) => panic!("a healthy leader rejected a proposal: {error}"),
            }
            proposal_count += 1;
        }
        let successor = &members[(leader_position + 1) % 3];
        if round % 2 == 0 {
            leader.handle.transfer_leadership(successor.id).await.unwrap();
            successor.wait_until_leader().await;
        } else {
            let old_leadership_id = leader.wait_until_leader().await;
            net.partition(leader.id);
            let other_members: Vec<&Member> =
                members.iter().filter(|member| member.id != leader.id).collect();
            let new_leadership_id = other_members[wait_for_leader_among(&other_members).await]
                .wait_until_leader()
                .await;
            // These ids start with the Raft term, so a later period of leadership has a higher one.
            assert!(
                new_leadership_id > old_leadership_id,
                "{new_leadership_id} {old_leadership_id}"
            );
            net.heal_partition(leader.id);
            // Wait until the old leader follows the new one.
            let mut leadership = leader.handle.watch_leadership();
            let is_following =
                |role: &Leadership| matches!(role, Leadership::Follower { leader: Some(_) });
            leadership.wait_for(is_following).await.unwrap();
        }
    }
    let leader_position = wait_for_leader_among(&members.iter().collect::<Vec<_>>()).await;
    let index = members[leader_position].handle.read_barrier().await.unwrap();
    let first_state = members[0].wait_for_applied(index).await;
    for member in &members {
        let state = member.wait_for_applied(index).await;
        // 60 users and the administrator.
        assert_eq!(state.principals.iter().count(), 61);
        assert_eq!(state.membership.voters, member_ids(&[1, 2, 3]));
        // `history_hash` covers all replies and events so far, and `digest` the state's tables.
        assert_eq!(
            (state.history_hash, state.digest),
            (first_state.history_hash, first_state.digest)
        );
        // `check` returns the state's invariant violations.
        assert_eq!(state.check(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_answers_all_pending_requests() {
    let net = TestNetwork::default();
    let members = start_three_members(&net).await;
    let old_leader = &members[0];
    let followers = [&members[1], &members[2]];
    old_leader.wait_until_leader().await;
    net.partition(old_leader.id);
    let mut proposals = Vec::new();
    for number in 0..200 {
        let handle = old_leader.handle.clone();
        let proposal = async move {
            let name = format!("user-{number}");
            handle.propose(ADMIN, request_id(number), &add_user_command(&name)).await
        };
        proposals.push(tokio::spawn(proposal));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let reader_handle = old_leader.handle.clone();
    let pending_read = tokio::spawn(async move { reader_handle.read_barrier().await });
    let new_leader = followers[wait_for_leader_among(&followers).await];
    let name = "user-of-the-new-leader";
    new_leader
        .handle
        .propose(ADMIN, request_id(999), &add_user_command(name))
        .await
        .unwrap()
        .unwrap();
    tokio::time::sleep(Duration::from_millis(500)).await;
    let answered_count = proposals.iter().filter(|proposal| proposal.is_finished()).count();
    assert!(answered_count >= 100, "only {answered_count} answers during the partition");
    net.heal_partition(old_leader.id);
    let mut answer_variants = BTreeSet::new();
    for (number, proposal) in proposals.into_iter().enumerate() {
        let answer = proposal.await.unwrap();
        // The name of the variant inside `Ok` or `Err`: the second word of the `Debug` output.
        let variant_name =
            format!("{answer:?}").split([' ', '(', '{']).nth(1).unwrap_or("").to_string();
        answer_variants.insert(variant_name);
        let state = new_leader.current_state();
        match answer {
            Ok(outcome) => assert!(outcome.is_ok() && has_user(&state, &format!("user-{number}"))),
            Err(ProposeError::OutcomeUnknown) => (),
            Err(ProposeError::NotLeader { .. }) => {
                assert!(
                    !has_user(&state, &format!("user-{number}")),
                    "the rejected proposal has added user-{number}"
                );
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert!(answer_variants.contains("NotLeader"), "{answer_variants:?}");
    let read_result = pending_read.await.unwrap();
    assert!(matches!(read_result, Err(ReadError::NotLeader { .. })), "{read_result:?}");
    let index = new_leader.handle.read_barrier().await.unwrap();
    assert!(has_user(&old_leader.wait_for_applied(index).await, name));
}

#[tokio::test(start_paused = true)]
async fn partitioned_leader_soon_reports_an_unknown_outcome() {
    let net = TestNetwork::default();
    let members = start_three_members(&net).await;
    let old_leader = &members[0];
    old_leader.wait_until_leader().await;
    net.partition(old_leader.id);
    // The old leader's Raft leader lease is still valid, so it accepts the proposal.
    let first_command = add_user_command("on-its-way");
    let proposal = old_leader.handle.propose(ADMIN, request_id(1), &first_command);
    let answer = tokio::time::timeout(Duration::from_millis(2_500), proposal).await;
    assert_eq!(
        answer.expect("the proposal is answered in time"),
        Err(ProposeError::OutcomeUnknown)
    );
    // By now the old leader accepts no proposals, and rejects the next one immediately.
    let second_command = add_user_command("too-late");
    let proposal = old_leader.handle.propose(ADMIN, request_id(2), &second_command);
    let answer = tokio::time::timeout(Duration::from_millis(300), proposal).await;
    assert_eq!(
        answer.expect("the proposal is answered in time"),
        Err(ProposeError::NotLeader { leader_hint: None })
    );
    net.heal_partition(old_leader.id);
    let followers = [&members[1], &members[2]];
    let new_leader = followers[wait_for_leader_among(&followers).await];
    let retry_outcome =
        new_leader.handle.propose(ADMIN, request_id(1), &first_command).await.unwrap();
    assert!(retry_outcome.is_ok(), "the same request takes effect once: {retry_outcome:?}");
    let index = new_leader.handle.read_barrier().await.unwrap();
    let state = old_leader.wait_for_applied(index).await;
    assert!(has_user(&state, "on-its-way") && !has_user(&state, "too-late"));
}

#[tokio::test(start_paused = true)]
async fn deposed_leader_that_receives_no_entries_soon_reports_an_unknown_outcome() {
    let net = TestNetwork::default();
    let members = start_three_members(&net).await;
    let old_leader = &members[0];
    let followers = [&members[1], &members[2]];
    old_leader.wait_until_leader().await;
    // From now on the old leader can send nothing. It still receives heartbeats, but no entries.
    net.mute(old_leader.id);
    let handle = old_leader.handle.clone();
    let command = add_user_command("on-its-way");
    let proposal = async move { handle.propose(ADMIN, request_id(1), &command).await };
    let pending_proposal = tokio::spawn(tokio::time::timeout(Duration::from_secs(3), proposal));
    let new_leader = followers[wait_for_leader_among(&followers).await];
    let mut leadership = old_leader.handle.watch_leadership();
    let step_down =
        leadership.wait_for(|role| *role == Leadership::Follower { leader: Some(new_leader.id) });
    let step_down_result = tokio::time::timeout(Duration::from_secs(1), step_down).await;
    step_down_result.expect("the old leader follows the new one").unwrap();
    assert!(
        !pending_proposal.is_finished(),
        "the outcome is open: the entry may have reached the followers"
    );
    let answer = pending_proposal.await.unwrap();
    assert_eq!(
        answer.expect("the proposal is answered in time"),
        Err(ProposeError::OutcomeUnknown)
    );
    net.unmute(old_leader.id);
    let command = add_user_command("on-its-way");
    let retry_outcome = new_leader.handle.propose(ADMIN, request_id(1), &command).await.unwrap();
    assert!(retry_outcome.is_ok(), "the same request takes effect once: {retry_outcome:?}");
    let index = new_leader.handle.read_barrier().await.unwrap();
    assert!(has_user(&old_leader.wait_for_applied(index).await, "on-its-way"));
}

#[tokio::test(start_paused = true)]
async fn leadership_is_not_transferred_to_a_lagging_member() {
    let net = TestNetwork::default();
    let members = start_three_members(&net).await;
    let leader = &members[0];
    let lagging_member = &members[1];
    leader.wait_until_leader().await;
    net.block_entries(lagging_member.id);
    for number in 0..=MEMBER_LAG_ENTRIES_MAX {
        let name = format!("user-{number}");
        leader.handle.propose(ADMIN, None, &add_user_command(&name)).await.unwrap().unwrap();
    }
    assert_eq!(leader.handle.successor_candidates(), [members[2].id]);
    let transfer_result = leader.handle.transfer_leadership(lagging_member.id).await;
    // The refusal advises a retry once `yard cluster status` shows the member as "0 behind", which
    // means that the member has all log entries.
    let is_refused_for_lag = matches!(
        &transfer_result,
        Err(MembershipError::Refused(reason)) if reason.contains("0 behind")
    );
    assert!(is_refused_for_lag, "{transfer_result:?}");
    // The leader still accepts writes, which it would not during a pending transfer.
    leader.handle.propose(ADMIN, None, &add_user_command("at-once")).await.unwrap().unwrap();
    net.unblock_entries(lagging_member.id);
    let index = leader.applied_index();
    lagging_member.wait_for_applied(index).await;
    while leader.handle.transfer_leadership(lagging_member.id).await.is_err() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    lagging_member.wait_until_leader().await;
}

/// Starts a single member whose earliest log entries have been purged after a snapshot.
async fn start_member_with_purged_log(net: &TestNetwork) -> Member {
    let member = Member::start(net, 1, &MemoryDisk::default()).await;
    member.init_cluster().await.unwrap();
    for number in 0..1_050 {
        let name = format!("user-{number}");
        member.handle.propose(ADMIN, None, &add_user_command(&name)).await.unwrap().unwrap();
    }
    let index = member.applied_index();
    member.handle.trigger_snapshot().await.unwrap();
    while member.handle.latest_snapshot().is_none_or(|(snapshot_index, _)| snapshot_index < index) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // Give the member time to purge the entries that the snapshot covers.
    tokio::time::sleep(Duration::from_millis(100)).await;
    member
}

#[tokio::test(start_paused = true)]
async fn late_joiner_receives_a_snapshot() {
    let net = TestNetwork::default();
    let leader = start_member_with_purged_log(&net).await;
    let joiner = Member::start(&net, 2, &MemoryDisk::default()).await;
    leader.handle.add_learner_and_wait(joiner.id, joiner.own_peer_record()).await.unwrap();
    assert!(
        joiner.handle.latest_snapshot().is_some(),
        "the joiner needs a snapshot, since the leader has purged the earliest entries"
    );
    leader.handle.change_voters(member_ids(&[1, 2])).await.unwrap();
    leader.handle.propose(ADMIN, None, &add_user_command("last")).await.unwrap().unwrap();
    let (index, leader_state) = leader.handle.state();
    let state = joiner.wait_for_applied(index).await;
    assert_eq!(state.history_hash, leader_state.history_hash);
    let disk = joiner.kill(Crash::LoseUnflushed).await;
    let joiner = Member::start(&net, 2, &disk).await;
    let state = joiner.wait_for_applied(index).await;
    assert_eq!(state.history_hash, leader_state.history_hash);
    assert_eq!(state.check(), []);
}

#[tokio::test(start_paused = true)]
async fn snapshot_installation_survives_a_crash_at_any_disk_step() {
    let net = TestNetwork::default();
    let leader = start_member_with_purged_log(&net).await;
    let mut failed_disk_count = 0;
    // A disk step is one modification or flush of the joiner's disk.
    for failing_step in (12..40).step_by(2) {
        // Each round needs a new member id.
        let id = failing_step;
        let disk = MemoryDisk::default();
        let joiner = Member::start(&net, id, &disk).await;
        disk.fail_from_step(failing_step);
        let handle = leader.handle.clone();
        let peer = joiner.own_peer_record();
        let add_learner_call =
            tokio::spawn(async move { handle.add_learner_and_wait(MemberId(id), peer).await });
        tokio::time::sleep(Duration::from_secs(3)).await;
        failed_disk_count += u32::from(joiner.handle.fatal_error().is_some());
        let disk = joiner.kill(Crash::LoseRandomly(failing_step)).await;
        let joiner = Member::start(&net, id, &disk).await;
        let (index, leader_state) = leader.handle.state();
        let state = joiner.wait_for_applied(index).await;
        assert_eq!(state.history_hash, leader_state.history_hash, "step {failing_step}");
        assert!(state.to_bytes() == leader_state.to_bytes(), "step {failing_step}");
        // The call's result does not matter: the joiner has caught up, so it is a learner.
        drop(add_learner_call.await);
        joiner.stop().await.unwrap();
    }
    assert!(failed_disk_count > 5, "{failed_disk_count} of the disks failed");
}

#[tokio::test(start_paused = true)]
async fn failover_after_a_leader_crash_takes_less_than_a_second() {
    let net = TestNetwork::default();
    let mut members = start_three_members(&net).await;
    members[0].wait_until_leader().await;
    members[0].handle.propose(ADMIN, None, &add_user_command("before")).await.unwrap().unwrap();
    let killed_at = tokio::time::Instant::now();
    let disk = members.remove(0).kill(Crash::LoseUnflushed).await;
    let survivors: Vec<&Member> = members.iter().collect();
    let new_leader = survivors[wait_for_leader_among(&survivors).await];
    new_leader.handle.propose(ADMIN, None, &add_user_command("after")).await.unwrap().unwrap();
    let failover_time = killed_at.elapsed();
    assert!(failover_time < Duration::from_secs(1), "{failover_time:?}");
    let index = new_leader.handle.read_barrier().await.unwrap();
    let old_leader = Member::start(&net, 1, &disk).await;
    let state = old_leader.wait_for_applied(index).await;
    assert!(has_user(&state, "before") && has_user(&state, "after"));
}

#[tokio::test(start_paused = true)]
async fn idle_minute_counts_toward_cluster_time_after_a_leader_change() {
    let net = TestNetwork::default();
    let mut members = start_three_members(&net).await;
    members[0].wait_until_leader().await;
    let started_at_ms = members[0].handle.leader_cluster_ms().unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    // Restart member 3, so that it loses its in-memory clock. Its log has no record of the idle
    // minute either, so it must get the cluster time from the other members.
    let disk = members.remove(2).kill(Crash::Process).await;
    let restarted_member = Member::start(&net, 3, &disk).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    members[0].handle.transfer_leadership(restarted_member.id).await.unwrap();
    restarted_member.wait_until_leader().await;
    let now_ms = restarted_member.handle.leader_cluster_ms().unwrap();
    // The idle minute, and the 3 seconds after the restart.
    let expected_min_ms = started_at_ms + 63_000;
    assert!(now_ms >= expected_min_ms, "{} ms were lost", expected_min_ms - now_ms);
    assert!(
        restarted_member.current_state().now_ms() >= expected_min_ms,
        "the new leader's first entry includes the idle time"
    );
}
