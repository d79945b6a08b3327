//! Tests of the simulator's Raft model.

use super::*;
use crate::log::LOG_START;

/// An acknowledged entry must survive a power failure. Otherwise the leader would keep sending
/// the entries after it, and the follower would refuse them forever.
#[test]
fn follower_acknowledges_only_durable_entries() {
    let seed = 1;
    let should_trace = false;
    let mut world = World::new(seed, should_trace);
    let follower_index = 0;
    let leader = LeaderId { term: 1, member: world.members[1].id };
    world.start_member(follower_index);
    let position = |index| LogPosition { leader, index };
    let entry = |index| Entry { position: position(index), commands: vec![], membership: None };
    let entries = [Rc::new(entry(1)), Rc::new(entry(2))];
    let commit_index = 2;
    world.on_append_entries(
        follower_index,
        Party::Member(1),
        leader,
        LOG_START,
        &entries,
        commit_index,
    );
    assert_eq!(world.members[follower_index].last_applied, position(2));
    // The leader has had no response for so long that it sends a snapshot.
    let membership = world.members[follower_index].disk.membership().clone();
    let snapshot = Snapshot { last_position: position(1), membership, bytes: vec![] };
    world.on_install_snapshot(follower_index, leader, &Rc::new(snapshot));
    let events = std::iter::from_fn(|| world.event_queue.pop());
    let sent_messages = events.filter_map(|(_, event)| match event {
        Event::MessageArrived { message, .. } => Some(message),
        _ => None,
    });
    let acknowledged_indexes = sent_messages.filter_map(|message| match *message {
        Message::AppendResponse { is_success: true, index, .. } => Some(index),
        _ => None,
    });
    // Both entries are applied, but their flush has not finished. So the only acknowledgment, the
    // reply to the snapshot, has index 0: no entry is durable.
    assert_eq!(acknowledged_indexes.collect::<Vec<_>>(), [0]);
}
