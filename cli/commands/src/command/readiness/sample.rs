//! The order in which nodes are chosen for a test, if a cluster has too many to test all.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use yard_proto::v1;

/// This many of each pool's newest nodes come first, since a deployment has just added them.
const NEWEST_NODE_COUNT: usize = 8;
/// The pools take turns with this many nodes, which is the least that a network test needs.
const NODES_PER_TURN: usize = 2;

/// Orders nodes so that any prefix covers the pools evenly. After a pool's newest nodes, the others
/// follow from a position that `seed` selects, so that repeated checks reach all of them.
pub(super) fn order(mut nodes: Vec<&v1::Node>, seed: usize) -> Vec<&v1::Node> {
    nodes.sort_by_key(|node| Reverse(node.id));
    let mut nodes_by_pool = BTreeMap::<&str, Vec<&v1::Node>>::new();
    for node in nodes {
        nodes_by_pool.entry(&node.pool).or_default().push(node);
    }
    let mut nodes_with_turns = Vec::new();
    for mut nodes in nodes_by_pool.into_values() {
        if let Some(older_nodes @ [_, ..]) = nodes.get_mut(NEWEST_NODE_COUNT..) {
            older_nodes.rotate_left(seed % older_nodes.len());
        }
        let with_turn = |(index, node)| (index / NODES_PER_TURN, node);
        nodes_with_turns.extend(nodes.into_iter().enumerate().map(with_turn));
    }
    nodes_with_turns.sort_by_key(|(turn, _)| *turn);
    nodes_with_turns.into_iter().map(|(_, node)| node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_has_each_pool_and_the_newest_nodes_and_varies_with_the_seed() {
        let pool_of = |id| if id < 3 { "small" } else { "large" }.to_string();
        let nodes: Vec<_> =
            (0..100).map(|id| v1::Node { id, pool: pool_of(id), ..Default::default() }).collect();
        let sample = |seed| -> Vec<u32> {
            order(nodes.iter().collect(), seed).iter().take(12).map(|node| node.id).collect()
        };
        assert_eq!(sample(0), [99, 98, 2, 1, 97, 96, 0, 95, 94, 93, 92, 91]);
        assert_eq!(sample(50)[10..], [92, 41]);
    }
}
