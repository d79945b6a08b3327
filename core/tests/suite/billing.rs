//! An attempt is billed for the resources that it held, regardless of why it stopped.

use crate::support::*;
use yard_common::id::TaskRange;
use yard_core::command::*;

#[test]
fn an_attempt_on_a_rebooted_node_is_billed_until_the_reboot() {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 4, &["h100"]);
    let job = cluster.submit(with_gpus(1));
    let assignment = ShareChoice { node, group: 0, gpus: devices([0]) };
    let placement = Placement { job, tasks: vec![TaskRange::one(0)], shares: vec![assignment] };
    let allocation = cluster.try_place(placement).unwrap();
    cluster.start(node, allocation, 1);
    cluster.wait(10_000);
    // The node reports a new boot id.
    let inventory = inventory("a", 4, &["h100"], 2);
    cluster.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    let rows = || cluster.state.usage.iter().map(|(_, row)| row);
    let gpu_part_ms: u128 = rows().map(|row| row.gpu_part_ms.get()).sum();
    let lost_gpu_part_ms: u128 = rows().map(|row| row.gpu_part_ms_lost.get()).sum();
    // One GPU of 10,000 parts was held for 10 s, and all of that time was lost to the reboot.
    assert_eq!((gpu_part_ms, lost_gpu_part_ms), (100_000_000, 100_000_000));
}
