//! Tests that ranks connect between the nodes of each pool. The ranks run `yard connection-check`,
//! whose output is described in `agent/src/connection_check.rs`.

use super::outcome::{Check, Outcome};
use super::plain_job::WorkingNode;
use super::test_job::{JobRunner, TestJob, has_succeeded};
use futures_util::future::join_all;
use serde_json::json;
use std::collections::BTreeMap;
use yard_proto::v1;

const FIREWALL_FIX: &str = "allow all TCP ports between the nodes, in the cloud's security group \
    and in each node's firewall (`ufw allow from SUBNET`, or `firewall-cmd --permanent \
    --zone=trusted --add-source=SUBNET && firewall-cmd --reload`); ranks listen on ports 20000 to \
    31999, and on ephemeral ports";

pub(super) async fn check(runner: &JobRunner, nodes: &[WorkingNode<'_>]) -> Vec<Outcome> {
    let mut nodes_by_pool = BTreeMap::<&str, Vec<&v1::Node>>::new();
    for WorkingNode { node, .. } in nodes {
        nodes_by_pool.entry(&node.pool).or_default().push(node);
    }
    // A gang stays in one pool, so the only node of a pool needs no connections.
    let gangs = nodes_by_pool.into_values().filter(|nodes| nodes.len() > 1);
    join_all(gangs.map(|nodes| check_pool(runner, nodes))).await.into_iter().flatten().collect()
}

async fn check_pool(runner: &JobRunner, nodes: Vec<&v1::Node>) -> Vec<Outcome> {
    let on_all_nodes = |outcome: Outcome| nodes.iter().map(move |node| outcome.clone().on(node));
    let run_gang = async || {
        let fields = json!({ "launch": "torch", "command": "yard connection-check" });
        let test = TestJob { check: Check::Network, nodes: &nodes, fields, is_done: has_succeeded };
        match runner.run(test).await {
            Ok(result) => evaluate(&nodes, &result.stdout_by_rank.unwrap_or_default()),
            Err(outcome) => Some(on_all_nodes(outcome).collect()),
        }
    };
    // A second job gets other ports.
    let gang_outcomes = match run_gang().await {
        None => run_gang().await,
        outcomes => outcomes,
    };
    gang_outcomes.unwrap_or_else(|| {
        let problem = "the ports of the test are in use, or its logs cannot be read";
        let fix = "run `yard doctor --deep` again";
        on_all_nodes(Outcome::untested(Check::Network, problem, fix)).collect()
    })
}

/// An outcome for each node: whether all others have reached it. `None` unless every rank has
/// completed the test.
fn evaluate(nodes: &[&v1::Node], stdout_by_rank: &BTreeMap<u32, String>) -> Option<Vec<Outcome>> {
    let mut nodes_by_rank = BTreeMap::new();
    let mut failures_by_target = BTreeMap::<u32, String>::new();
    for (rank, stdout) in stdout_by_rank {
        let name = stdout.lines().find_map(|line| line.strip_prefix("done "))?;
        nodes_by_rank.insert(*rank, *nodes.iter().find(|node| node.name == name)?);
        if stdout.lines().any(|line| line.starts_with("busy ")) {
            return None;
        }
        for line in stdout.lines().filter_map(|line| line.strip_prefix("unreachable ")) {
            let (target, cause) = line.split_once(' ')?;
            let failure = format!("{name} cannot connect to {cause}");
            failures_by_target.entry(target.parse().ok()?).or_insert(failure);
        }
    }
    let to_outcome = |(rank, node): (&u32, &&v1::Node)| match failures_by_target.get(rank) {
        Some(failure) => {
            let problem = "ranks on other nodes cannot connect, so multi-node jobs fail";
            Outcome::failed(Check::Network, problem, FIREWALL_FIX).with_details(failure).on(node)
        }
        None => Outcome::passed(Check::Network).on(node),
    };
    (nodes_by_rank.len() == nodes.len()).then(|| nodes_by_rank.iter().map(to_outcome).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_that_has_not_completed_the_test_gives_no_result() {
        let [n1, n2] =
            ["n1", "n2"].map(|name| v1::Node { name: name.into(), ..Default::default() });
        let failures = |second_stdout: &str| -> Option<Vec<bool>> {
            let stdout = BTreeMap::from([(0, "done n1\n".into()), (1, second_stdout.into())]);
            Some(evaluate(&[&n1, &n2], &stdout)?.iter().map(Outcome::is_failure).collect())
        };
        assert_eq!(failures("done n2\n"), Some(vec![false, false]));
        assert_eq!(failures("unreachable 0 refused\ndone n2\n"), Some(vec![true, false]));
        assert_eq!(failures("busy port 20001\ndone n2\n"), None);
        assert_eq!(failures(""), None);
    }
}
