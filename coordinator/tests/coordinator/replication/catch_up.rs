//! Members whose state is outdated reject no command.

use crate::replication::cluster::start_three_members;
use crate::replication::support::{Member, TestNetwork};
use yard_common::id::NodeId;
use yard_coordinator::env::{Crash, MemoryDisk};
use yard_coordinator::proposer::ProposeError;
use yard_core::command::{Actor, Command, NodeCommand};

/// Proposes a command that the cluster's feature level allows, and this member's state does not.
async fn assert_defers_to_the_leader(member: &Member) {
    let command = Command::Node(NodeCommand::SetStreamFault { node: NodeId(0), reason: None });
    assert!(member.handle.check_feature_level(&command).is_err(), "the state must be outdated");
    let result = member.handle.propose(Actor::Leader, None, &command).await;
    assert!(matches!(result, Err(ProposeError::NotLeader { .. })), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn restarted_leader_and_follower_do_not_reject_by_their_old_feature_level() {
    for position in [0, 1] {
        let net = TestNetwork::default();
        let mut members = start_three_members(&net).await;
        let member = members.remove(position);
        let id = member.id;
        let disk = member.kill(Crash::Process).await;
        net.partition(id);
        assert_defers_to_the_leader(&Member::start(&net, id.0, &disk).await).await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_learner_does_not_reject_by_its_old_feature_level() {
    let net = TestNetwork::default();
    let members = start_three_members(&net).await;
    let learner = Member::start(&net, 4, &MemoryDisk::default()).await;
    net.partition(learner.id);
    let leader = &members[0].handle;
    leader.add_learner_without_waiting(learner.id, learner.own_peer_record()).await.unwrap();
    assert_defers_to_the_leader(&learner).await;
}
