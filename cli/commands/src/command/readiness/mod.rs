//! The readiness check of `yard doctor --deep` and `yard deploy`: whether training works on the
//! cluster (docs/adr/deploy.md).
//!
//! - `sample` chooses the nodes, and `test_job` runs a job on them.
//! - `plain_job`, `job_features`, `network` and `bucket` are the checks.
//! - `outcome` merges their results.
//!
//! **Invariants.** Each job names its nodes, which already run, so no VM is created. A node that
//! fails the plain job gets no further job, since failures of two jobs can cordon it.

mod bucket;
mod job_features;
mod network;
mod outcome;
mod plain_job;
mod sample;
mod test_job;

use super::local::client_options;
use super::{pools::list_pools, users::list_users};
use crate::args::GlobalArgs;
use crate::failure::{Failure, exit};
use crate::session::fetch_all_pages;
use futures_util::future::{join, join_all};
use outcome::{Check, Outcome};
use std::time::Duration;
use test_job::JobRunner;
use tokio::time::{Instant, sleep};
use yard_client::Client;
use yard_present::json::Readiness;
use yard_present::view::readiness::name_list;
use yard_proto::{BUCKET_CHECK_NODES_MAX, v1};
use yard_sdk::context::Environment;
use yard_sdk::{Cluster, ConnectOptions, now_wall_ms};

/// The most nodes that get test jobs.
const JOB_NODES_MAX: usize = 32;
const CAPABILITIES_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs all checks. If they cannot start, that is reported as a failure.
pub(super) async fn check(global: &GlobalArgs) -> Readiness {
    run_checks(global).await.unwrap_or_else(|failure| {
        let problem = format!("cannot start the test: {}", failure.message);
        outcome::merge(
            vec![Outcome::failed(Check::Jobs, problem, &failure.fix)],
            /* node_count */ 0,
        )
    })
}

async fn run_checks(global: &GlobalArgs) -> Result<Readiness, Failure> {
    let (_, options) = client_options(global, &Environment::from_process())?;
    let client = Client::connect(&options)?;
    let caller = client.who_am_i(v1::WhoAmIRequest {}).await?.user.unwrap_or_default();
    let is_admin =
        |grant: &v1::Grant| grant.workspace.is_empty() && grant.role() == v1::Role::Admin;
    if !caller.grants.iter().any(is_admin) {
        let message = format!("{} is not an administrator of the cluster", caller.name);
        return Err(Failure::new(exit::DENIED, message, "ask an administrator, or omit --deep"));
    }
    let users = list_users(&client).await?;
    let mut managed_pools = list_pools(&client).await?;
    managed_pools.retain(|pool| pool.managed.is_some());
    let managed_pools: Vec<String> = managed_pools.into_iter().map(|pool| pool.name).collect();
    let mut nodes = list_settled_nodes(&client).await?;
    nodes.retain(|node| is_expected_to_work(node, &managed_pools));
    let (usable_nodes, mut outcomes) = set_aside_untestable(&nodes, &managed_pools);
    let ordered_nodes = sample::order(usable_nodes, now_wall_ms() as usize);
    let first_nodes = |count: usize| &ordered_nodes[..count.min(ordered_nodes.len())];

    let runner = JobRunner::new(Cluster::with_client(client.clone(), ConnectOptions::default()))?;
    let plain_jobs = first_nodes(JOB_NODES_MAX).iter();
    let plain_jobs = join_all(plain_jobs.map(|node| plain_job::run(&runner, node, &users)));
    let bucket_check = bucket::check(&client, &options, first_nodes(BUCKET_CHECK_NODES_MAX));
    let (plain_results, bucket_outcomes) = join(plain_jobs, bucket_check).await;
    let is_bucket_broken = bucket_outcomes.iter().any(Outcome::is_failure);
    outcomes.extend(bucket_outcomes);
    let mut working_nodes = Vec::new();
    for result in plain_results {
        outcomes.extend(result.outcomes);
        working_nodes.extend(result.working_node);
    }
    outcomes.extend(plain_job::check_logins(&users, &caller, &working_nodes));
    outcomes.extend(ordered_nodes.iter().filter_map(|node| job_features::check_installer(node)));

    let feature_checks =
        working_nodes.iter().map(|node| job_features::check(&runner, node, is_bucket_broken));
    let (feature_outcomes, network_outcomes) =
        join(join_all(feature_checks), network::check(&runner, &working_nodes)).await;
    outcomes.extend(feature_outcomes.into_iter().flatten().chain(network_outcomes));
    let readiness = outcome::merge(outcomes, nodes.len());
    Ok(Readiness { leftover_job_ids: runner.into_leftover_job_ids(), ..readiness })
}

/// Lists all nodes. Briefly waits for those that have just joined to report their capabilities.
async fn list_settled_nodes(client: &Client) -> Result<Vec<v1::Node>, Failure> {
    let deadline = Instant::now() + CAPABILITIES_TIMEOUT;
    loop {
        let pages = fetch_all_pages(|page| async move {
            // Only a listing with `shares` has the capabilities.
            let request =
                v1::ListNodesRequest { page: Some(page), shares: true, ..Default::default() };
            let response = client.nodes(request).await?;
            Ok((response.nodes, response.page))
        });
        let nodes = pages.await?.rows;
        let is_new =
            |node: &v1::Node| node.state() == v1::NodeState::Up && node.capabilities.is_empty();
        if !nodes.iter().any(is_new) || Instant::now() > deadline {
            return Ok(nodes);
        }
        sleep(CAPABILITIES_TIMEOUT / 20).await;
    }
}

fn accepts_jobs(node: &v1::Node) -> bool {
    // With these conditions, a node still accepts short jobs that need no particular path.
    let is_harmless = |condition| {
        matches!(condition, v1::NodeCondition::DrainPlanned | v1::NodeCondition::Missing)
    };
    node.state() == v1::NodeState::Up && node.conditions().all(is_harmless)
}

/// Whether the report covers a node. It is normal that a pool's VM is booting or being removed.
fn is_expected_to_work(node: &v1::Node, managed_pools: &[String]) -> bool {
    node.state() != v1::NodeState::Removed
        && (accepts_jobs(node) || !managed_pools.contains(&node.pool))
}

/// Returns the nodes that accept jobs, and the reasons why other nodes and pools are not tested.
fn set_aside_untestable<'a>(
    nodes: &'a [v1::Node],
    managed_pools: &[String],
) -> (Vec<&'a v1::Node>, Vec<Outcome>) {
    let (usable_nodes, other_nodes): (Vec<_>, Vec<_>) =
        nodes.iter().partition(|node| accepts_jobs(node));
    let accepts_no_jobs =
        Outcome::untested(Check::Jobs, "the node accepts no jobs", "`yard node ls` shows why");
    let mut outcomes: Vec<_> =
        other_nodes.into_iter().map(|node| accepts_no_jobs.clone().on(node)).collect();
    if nodes.is_empty() {
        outcomes.push(Outcome::untested(Check::Jobs, "the cluster has no node to test", ""));
    }
    let mut empty_pools = managed_pools.to_vec();
    empty_pools.retain(|pool| usable_nodes.iter().all(|node| node.pool != *pool));
    if let [first_pool, ..] = &empty_pools[..] {
        let problem = format!("no VM of {} accepts jobs now", name_list(&empty_pools));
        let fix = format!("to test a VM, at its price: yard run --pool {first_pool} -- true");
        outcomes.push(Outcome::untested(Check::Pools, problem, fix).for_pools(empty_pools));
    }
    (usable_nodes, outcomes)
}

fn find_capability<'a>(node: &'a v1::Node, name: &str) -> Option<&'a v1::NodeCapability> {
    node.capabilities.iter().find(|capability| capability.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last line for a cluster with the managed pool `burst`, if all test jobs pass.
    fn last_line(pools_and_states: &[(&str, v1::NodeState)]) -> String {
        let managed_pools = ["burst".to_string()];
        let to_node = |(pool, state): &(&str, v1::NodeState)| v1::Node {
            name: format!("{pool}-1"),
            pool: pool.to_string(),
            state: (*state).into(),
            ..v1::Node::default()
        };
        let mut nodes: Vec<_> = pools_and_states.iter().map(to_node).collect();
        nodes.retain(|node| is_expected_to_work(node, &managed_pools));
        let (usable_nodes, mut outcomes) = set_aside_untestable(&nodes, &managed_pools);
        outcomes.extend(usable_nodes.iter().map(|node| Outcome::passed(Check::Jobs).on(node)));
        outcome::merge(outcomes, nodes.len()).summary
    }

    #[test]
    fn a_managed_pool_is_tested_on_its_running_nodes_or_else_is_named() {
        use v1::NodeState::{Lost, Up};
        assert_eq!(last_line(&[("burst", Up), ("burst", Lost)]), "the cluster is ready");
        assert_eq!(
            last_line(&[("default", Up), ("burst", Lost)]),
            "the cluster is ready; not tested: pools (burst)"
        );
        assert_eq!(last_line(&[]), "no check has failed; not tested: jobs, pools (burst)");
    }
}
