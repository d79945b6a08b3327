//! An attempt is billed for the resources that it held, regardless of why it stopped.

use crate::support::*;
use yard_common::id::TaskRange;
use yard_core::command::*;

#[test]
fn an_attempt_on_a_rebooted_node_is_billed_until_the_reboot() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, &["h100"]);
    let job = cluster.submit(job_with_gpus(1));
    let assignment = AssignmentChoice { node, group_index: 0, gpus: whole_gpus([0]) };
    let placement =
        Placement { job, tasks: vec![TaskRange::one(0)], assignments: vec![assignment] };
    let allocation = cluster.try_place(placement).unwrap();
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.advance_time(10_000);
    // The node reports a new boot id.
    let boot_number = 2;
    let inventory = node_inventory("a", NODE_CPU_COUNT, &["h100"], boot_number);
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
    let rows = || cluster.state.usage.iter().map(|(_, row)| row);
    let gpu_part_ms: u128 = rows().map(|row| row.gpu_part_ms.to_u128()).sum();
    let lost_gpu_part_ms: u128 = rows().map(|row| row.lost_gpu_part_ms.to_u128()).sum();
    // One GPU, which is 10,000 parts, was allocated for 10,000 ms. All of that time was lost to the
    // reboot.
    assert_eq!((gpu_part_ms, lost_gpu_part_ms), (100_000_000, 100_000_000));
}
