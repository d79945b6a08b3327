//! The faults of a run and their times, which are all derived from the seed before the run starts.

use super::initial_cluster::{MEMBER_COUNT, NODE_COUNT};
use crate::seeded_rng::SeededRng;
use yard_coordinator::env::Crash;

/// An event that starts or ends a fault. A `u64` field is a coordinator's id, unless the variant's
/// comment gives it another meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultEvent {
    /// Kills a coordinator.
    Kill(u64, Crash),
    /// Kills the leader, if there is one.
    KillLeader(Crash),
    /// Restarts a coordinator.
    Restart(u64),
    /// Restarts all coordinators that are not running.
    RestartStopped,
    /// Makes a coordinator's disk fail permanently, after the given number of further operations.
    FailDisk(u64, u64),
    /// Holds back the messages between two coordinators.
    HoldMessages(u64, u64),
    /// Ends a `HoldMessages`, and delivers the held messages.
    ReleaseMessages(u64, u64),
    /// Drops the messages between two coordinators.
    Partition(u64, u64),
    /// Drops the messages from the first coordinator to the second.
    PartitionOneWay(u64, u64),
    /// Ends either kind of partition.
    Heal(u64, u64),
    /// Partitions a coordinator from all other hosts, including clients and nodes.
    Isolate(u64),
    /// Ends an `Isolate`.
    Rejoin(u64),
    /// Partitions a node from all coordinators, possibly for so long that it is marked `Lost`.
    DisconnectNode(u32),
    /// Ends a `DisconnectNode`.
    ReconnectNode(u32),
    /// Sets the maximum latency of all messages, in milliseconds.
    SetMaxLatency(u64),
    /// Makes a coordinator's wall clock jump by the given milliseconds.
    JumpClock(u64, i64),
    /// Asks the leader to transfer its leadership to this coordinator.
    TransferLeadership(u64),
    /// Makes a coordinator write a snapshot.
    WriteSnapshot(u64),
}

/// The length of the period in which faults occur.
pub(crate) const FAULT_PERIOD_MS: u64 = 10_000;
/// The maximum latency of messages without a fault.
pub(crate) const NORMAL_LATENCY_MAX_MS: u64 = 4;
/// The length of an array that is indexed by coordinator ids, which start at 1.
const MEMBER_ARRAY_LEN: usize = MEMBER_COUNT as usize + 1;

/// The fault events of the run with this seed, in order, each with its time in milliseconds since
/// the cluster formed. Every crash, partition and other outage ends within [`FAULT_PERIOD_MS`].
pub(crate) fn random_schedule(seed: u64) -> Vec<(u64, FaultEvent)> {
    let mut rng = SeededRng::new(seed, "faults");
    let mut schedule = Vec::new();
    let mut at_ms = 1_000;
    // When the current outage of each coordinator, node and link ends. None of them gets a new
    // outage before then.
    let mut member_healthy_at_ms = [0; MEMBER_ARRAY_LEN];
    let mut node_healthy_at_ms = [0; NODE_COUNT as usize];
    let mut link_healthy_at_ms = [[0; MEMBER_ARRAY_LEN]; MEMBER_ARRAY_LEN];
    loop {
        at_ms += rng.in_range(50, 1_500);
        if at_ms + 50 > FAULT_PERIOD_MS {
            break;
        }
        let duration_ms = rng.in_range(50, 3_000);
        let end_at_ms = (at_ms + duration_ms).min(FAULT_PERIOD_MS);
        let member = rng.in_range(1, MEMBER_COUNT + 1);
        let peer = member % MEMBER_COUNT + 1;
        let lower_id = member.min(peer) as usize;
        let higher_id = member.max(peer) as usize;
        let is_link_healthy = link_healthy_at_ms[lower_id][higher_id] <= at_ms;
        let mut add_outage = |start, end| {
            schedule.push((at_ms, start));
            schedule.push((end_at_ms, end));
        };
        // Choose a kind of fault at random; an arm that matches more numbers is more likely. An
        // outage of a coordinator, node or link is skipped if its previous one has not ended.
        match rng.in_range(0, 14) {
            0..3 if member_healthy_at_ms[member as usize] <= at_ms => {
                let crash = random_crash(&mut rng);
                add_outage(FaultEvent::Kill(member, crash), FaultEvent::Restart(member));
                member_healthy_at_ms[member as usize] = end_at_ms + 1;
            }
            3 | 4 if is_link_healthy => add_outage(
                FaultEvent::HoldMessages(member, peer),
                FaultEvent::ReleaseMessages(member, peer),
            ),
            5 if is_link_healthy => {
                add_outage(FaultEvent::Partition(member, peer), FaultEvent::Heal(member, peer))
            }
            6 if is_link_healthy => add_outage(
                FaultEvent::PartitionOneWay(member, peer),
                FaultEvent::Heal(member, peer),
            ),
            7 if link_healthy_at_ms.iter().flatten().all(|healthy_ms| *healthy_ms <= at_ms) => {
                add_outage(FaultEvent::Isolate(member), FaultEvent::Rejoin(member));
                link_healthy_at_ms = [[end_at_ms + 1; MEMBER_ARRAY_LEN]; MEMBER_ARRAY_LEN];
            }
            8 => add_outage(
                FaultEvent::SetMaxLatency(rng.in_range(10, 60)),
                FaultEvent::SetMaxLatency(NORMAL_LATENCY_MAX_MS),
            ),
            9 => {
                let jump_ms = rng.in_range(0, 7_200_000) as i64 - 3_600_000;
                schedule.push((at_ms, FaultEvent::JumpClock(member, jump_ms)));
            }
            10 => schedule.push((at_ms, FaultEvent::TransferLeadership(member))),
            11 => schedule.push((at_ms, FaultEvent::WriteSnapshot(member))),
            12 => schedule.extend(random_node_outage(&mut rng, at_ms, &mut node_healthy_at_ms)),
            13 if member_healthy_at_ms[member as usize] <= at_ms => {
                schedule.push((at_ms, FaultEvent::FailDisk(member, rng.in_range(1, 40))));
                let crash = Crash::LoseRandomly(rng.next_u64());
                schedule.push((end_at_ms, FaultEvent::Kill(member, crash)));
                schedule.push((end_at_ms, FaultEvent::Restart(member)));
                member_healthy_at_ms[member as usize] = end_at_ms + 1;
            }
            _ => continue,
        }
        // If an outage of a link was just added, that link gets no other until this one ends.
        let last_event = schedule.last().map(|(_, event)| *event);
        if matches!(last_event, Some(FaultEvent::ReleaseMessages(..) | FaultEvent::Heal(..))) {
            link_healthy_at_ms[lower_id][higher_id] = end_at_ms + 1;
        }
    }
    // The sort is stable, so events with the same time keep their order.
    schedule.sort_by_key(|(at_ms, _)| *at_ms);
    schedule
}

fn random_crash(rng: &mut SeededRng) -> Crash {
    match rng.in_range(0, 3) {
        0 => Crash::Process,
        1 => Crash::LoseUnflushed,
        _ => Crash::LoseRandomly(rng.next_u64()),
    }
}

/// The start and the end of a random node's outage. Empty if that node is already disconnected.
fn random_node_outage(
    rng: &mut SeededRng,
    at_ms: u64,
    node_healthy_at_ms: &mut [u64],
) -> Vec<(u64, FaultEvent)> {
    let node = rng.in_range(0, u64::from(NODE_COUNT)) as u32;
    if node_healthy_at_ms[node as usize] > at_ms {
        return Vec::new();
    }
    let end_at_ms = (at_ms + rng.in_range(500, 8_000)).min(FAULT_PERIOD_MS);
    node_healthy_at_ms[node as usize] = end_at_ms + 1;
    vec![(at_ms, FaultEvent::DisconnectNode(node)), (end_at_ms, FaultEvent::ReconnectNode(node))]
}
