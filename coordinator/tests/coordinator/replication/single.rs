//! A single member: acknowledged writes survive clean stops, crashes and disk failures.

use crate::replication::support::{
    ADMIN, Member, StateCopy, TestNetwork, add_user_command, has_user, replay_updates, request_id,
};
use yard_common::id::{ClusterId, LogIndex};
use yard_coordinator::env::{Crash, MemoryDisk};
use yard_coordinator::proposer::{Leadership, ProposeError};
use yard_coordinator::raft::FatalError;
use yard_core::command::{Actor, ClusterCommand, Command, Rejection, Reply};
use yard_core::state::State;

const MEMBER_ID: u64 = 1;

#[tokio::test(start_paused = true)]
async fn the_state_is_the_same_after_a_restart() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    let member = Member::start(&net, MEMBER_ID, &disk).await;
    let (_, state, mut updates) = member.handle.subscribe();
    let mut state_copy = StateCopy { state };
    assert!(matches!(member.init_cluster().await, Ok(Reply::Created(_))));
    for number in 0..20 {
        let name = format!("user-{number}");
        let outcome =
            member.handle.propose(ADMIN, request_id(number), &add_user_command(&name)).await;
        assert!(matches!(outcome, Ok(Ok(Reply::Created(_)))), "{outcome:?}");
    }
    let retry_outcome =
        member.handle.propose(ADMIN, request_id(3), &add_user_command("user-3")).await;
    assert!(
        matches!(retry_outcome, Ok(Ok(Reply::Created(_)))),
        "the same request has the same answer"
    );
    let duplicate_outcome =
        member.handle.propose(ADMIN, request_id(90), &add_user_command("user-3")).await;
    assert!(
        matches!(duplicate_outcome, Ok(Err(Rejection::AlreadyExists(_)))),
        "{duplicate_outcome:?}"
    );
    let (index, state_before_restart) = member.handle.state();
    // Apply the member's entries to the test's own copy of the state. Both must end up equal.
    replay_updates(&mut state_copy, &mut updates, index).await;
    assert_eq!(state_copy.state.history_hash, state_before_restart.history_hash);
    member.stop().await.unwrap();

    let member = Member::start(&net, MEMBER_ID, &disk).await;
    let (_, state, mut updates) = member.handle.subscribe();
    let mut state_copy = StateCopy { state };
    member.wait_until_leader().await;
    replay_updates(&mut state_copy, &mut updates, index).await;
    assert_eq!(state_copy.state.to_bytes(), state_before_restart.to_bytes(), "byte for byte");
    // `check` returns the state's invariant violations.
    assert_eq!(member.current_state().check(), []);
    member.stop().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn restart_loads_the_snapshot_and_then_replays_the_log() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    let member = Member::start(&net, MEMBER_ID, &disk).await;
    member.init_cluster().await.unwrap();
    member.handle.propose(ADMIN, None, &add_user_command("before")).await.unwrap().unwrap();
    let (index, state_at_snapshot) = member.handle.state();
    member.handle.trigger_snapshot().await.unwrap();
    while member.handle.latest_snapshot().is_none_or(|(snapshot_index, _)| snapshot_index < index) {
        tokio::task::yield_now().await;
    }
    member.handle.propose(ADMIN, None, &add_user_command("after")).await.unwrap().unwrap();
    let disk = member.kill(Crash::LoseUnflushed).await;

    let member = Member::start(&net, MEMBER_ID, &disk).await;
    let (loaded_index, loaded_state) = member.handle.state();
    assert_eq!(loaded_index, index);
    assert!(loaded_state.to_bytes() == state_at_snapshot.to_bytes());
    member.wait_until_leader().await;
    let state = member.current_state();
    assert!(has_user(&state, "before") && has_user(&state, "after"));
    assert_eq!(state.check(), []);
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_a_crash_at_any_disk_step() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    let member = Member::start(&net, MEMBER_ID, &disk).await;
    member.init_cluster().await.unwrap();
    let initial_disk = member.kill(Crash::LoseUnflushed).await;
    // A disk step is one modification or flush.
    for failing_step in 1..60 {
        let disk = initial_disk.deep_copy();
        disk.fail_from_step(failing_step);
        let mut acked_names = Vec::new();
        let mut proposal_count = 0;
        if let Ok(member) = Member::try_start(&net, MEMBER_ID, &disk).await {
            let mut leadership = member.handle.watch_leadership();
            // The wait fails if a disk error stops the member first. The proposals below then fail
            // too.
            let wait_result =
                leadership.wait_for(|role| matches!(role, Leadership::Leader { .. })).await;
            drop(wait_result);
            for number in 0..10 {
                let name = format!("user-{number}");
                proposal_count = number + 1;
                match member
                    .handle
                    .propose(ADMIN, request_id(number), &add_user_command(&name))
                    .await
                {
                    Ok(outcome) => {
                        outcome.unwrap();
                        acked_names.push(name);
                    }
                    Err(ProposeError::Overloaded | ProposeError::TooLarge { .. }) => {
                        panic!("the proposal is within all limits")
                    }
                    Err(_) => break,
                }
                if number == 4 {
                    member.handle.trigger_snapshot().await.ok();
                }
            }
            if acked_names.len() < 10 {
                let error = member.wait_for_exit().await.unwrap_err();
                assert!(matches!(*error, FatalError::Storage(_)), "{error}");
            } else {
                member.stop().await.ok();
            }
        }
        disk.crash(Crash::LoseRandomly(failing_step));
        let member = Member::start(&net, MEMBER_ID, &disk).await;
        member.wait_until_leader().await;
        let state = member.current_state();
        for name in &acked_names {
            assert!(has_user(&state, name), "step {failing_step}: {name} was acked");
        }
        // Do not count the administrator.
        let user_count = state.principals.iter().count() as u128 - 1;
        assert!(
            user_count <= proposal_count,
            "step {failing_step}: {user_count} users, {proposal_count} were proposed"
        );
        assert_eq!(state.check(), []);
        member.kill(Crash::LoseUnflushed).await;
    }
}

#[tokio::test(start_paused = true)]
async fn cluster_can_be_initialized_only_once() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    let member = Member::start(&net, MEMBER_ID, &disk).await;
    let early_result = member.handle.propose(ADMIN, None, &add_user_command("early")).await;
    assert_eq!(early_result, Err(ProposeError::NotLeader { leader_hint: None }));
    assert!(member.handle.read_barrier().await.is_err());
    member.init_cluster().await.unwrap();
    assert!(matches!(member.init_cluster().await, Err(Rejection::WrongState(..))));
    let (index, state) = member.handle.state();
    assert_eq!(state.cluster, Some(ClusterId::from_u128(7)));
    assert_eq!(member.handle.read_barrier().await, Ok(index));
    // A membership's id is the index of its log entry, which is never the log's first. So an index
    // above 0 shows that the id was set.
    let membership_index = state.membership.id.0;
    assert!(state.membership.has_single_voter() && membership_index > LogIndex(0));
}

#[tokio::test(start_paused = true)]
async fn cluster_time_follows_the_leaders_monotonic_clock() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    let member = Member::start(&net, MEMBER_ID, &disk).await;
    member.init_cluster().await.unwrap();
    let tick = Command::Cluster(ClusterCommand::Tick);
    let started_at_ms = member.handle.leader_cluster_ms().unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    member.handle.propose(Actor::Leader, None, &tick).await.unwrap().unwrap();
    let last_tick_at_ms = member.current_state().now_ms();
    assert_eq!(last_tick_at_ms, started_at_ms + 5_000);
    let disk = member.kill(Crash::Process).await;
    tokio::time::sleep(std::time::Duration::from_secs(3_600)).await;
    let member = Member::start(&net, MEMBER_ID, &disk).await;
    member.wait_until_leader().await;
    let now_ms = member.handle.leader_cluster_ms().unwrap();
    assert!(now_ms < last_tick_at_ms + 1_000, "an hour without a leader does not count: {now_ms}");
    assert!(member.current_state().clock.wall_ms > 0);
}

#[tokio::test(start_paused = true)]
async fn failed_flush_stops_the_member_and_nothing_more_is_acknowledged() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    let member = Member::start(&net, MEMBER_ID, &disk).await;
    member.init_cluster().await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    // Fail only the second disk step from now: the first is the entry's write, the second its
    // flush.
    disk.fail_once_at_step(disk.step_count() + 2);
    let handle = member.handle.clone();
    let unflushed_result = handle.propose(ADMIN, None, &add_user_command("lost")).await;
    assert!(
        matches!(unflushed_result, Err(ProposeError::OutcomeUnknown | ProposeError::Stopped)),
        "{unflushed_result:?}"
    );
    let error = member.wait_for_exit().await.unwrap_err();
    assert!(matches!(*error, FatalError::Storage(_)), "{error}");
    assert!(!error.is_data_directory_unusable(), "a restart may help");
    let result_after_stop = handle.propose(ADMIN, None, &add_user_command("late")).await;
    assert_eq!(result_after_stop, Err(ProposeError::Stopped));
}

#[tokio::test(start_paused = true)]
async fn fatal_error_stops_the_member_and_is_reported() {
    let net = TestNetwork::default();
    let disk = MemoryDisk::default();
    let member = Member::start(&net, MEMBER_ID, &disk).await;
    member.init_cluster().await.unwrap();
    member.handle.stop_with_error(FatalError::Consensus("a test".into()));
    let handle = member.handle.clone();
    let error = member.wait_for_exit().await.unwrap_err();
    assert_eq!(error.to_string(), "Raft stopped: a test");
    let result_after_stop = handle.propose(ADMIN, None, &add_user_command("late")).await;
    assert_eq!(result_after_stop, Err(ProposeError::Stopped));
    assert!(handle.fatal_error().is_some());
    // The handle of a stopped member still returns a state. Only the absence of a panic is checked.
    let (_, last_state) = handle.state();
    let _: &State = &last_state;
}
