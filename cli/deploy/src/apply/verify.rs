//! Checks that a deployed cluster can run jobs.

use crate::cluster::{Admin, ClusterView, Node, TestResult};
use crate::file::Role;
use crate::plan::{Action, Plan};
use crate::{Deployment, Error};
use yard_present::text::count;

/// The test job runs on at most this many nodes.
const TEST_NODES_MAX: usize = 8;

/// Runs a test job, and checks the managed pools. No VM is created, because that would cost money.
pub(crate) fn verify(
    deployment: &Deployment<'_>,
    plan: &Plan,
    admin: Admin<'_>,
    view: &ClusterView,
) -> Result<(), Error> {
    let console = deployment.console;
    for node in view.nodes.iter().filter(|node| !view.is_managed(node) && !node.accepts_jobs()) {
        let Node { name, conditions, .. } = node;
        let conditions = conditions.join(", ");
        console
            .warn(&format!("{name} accepts no jobs ({conditions}); see `yard node show {name}`"));
    }
    let new_agents = plan.changes(Role::Agent, Action::Create);
    let new_names: Vec<&str> = new_agents
        .iter()
        .map(|change| plan.choices_by_host[change.host_index].node_name.as_str())
        .collect();
    let nodes = choose_test_nodes(view, &new_names);
    if !nodes.is_empty() {
        console.step(&format!("running a test job on {}", count(nodes.len() as u64, "node")));
        let admin_name = &plan.users[0].name;
        match admin.run_test_job(admin_name, &nodes) {
            TestResult::Passed => {}
            TestResult::NotRun(reason) => {
                console.warn(&format!("the test job has not run: {reason}"))
            }
            TestResult::Failed(reason) => {
                let message =
                    format!("the cluster is deployed, but its test job has failed:\n{reason}");
                return Err(Error::failed(
                    message,
                    "see `yard logs deploy-test` and `yard doctor`",
                ));
            }
        }
    }
    let is_managed = |name: &str| view.pool(name).is_some_and(|pool| pool.managed.is_some());
    for pool in deployment.file.pools.iter().filter(|pool| is_managed(&pool.name)) {
        let name = &pool.name;
        console.step(&format!("checking the pool {name}, without creating a VM"));
        if let Err(report) = admin.query(&format!("yard pool check {name} >&2")) {
            console.warn(&format!("the pool {name} may be unable to create VMs:\n{report}"));
        }
    }
    Ok(())
}

/// Chooses idle nodes of one unmanaged pool, preferably new ones. If no node is idle, chooses only
/// the least busy one.
fn choose_test_nodes<'a>(view: &'a ClusterView, new_names: &[&str]) -> Vec<&'a Node> {
    let mut nodes: Vec<&Node> =
        view.nodes.iter().filter(|node| node.accepts_jobs() && !view.is_managed(node)).collect();
    nodes.sort_by_key(|node| (node.job_ids.len(), !new_names.contains(&node.name.as_str())));
    let Some((first, others)) = nodes.split_first() else { return Vec::new() };
    let others = others.iter().filter(|node| node.pool == first.pool && node.job_ids.is_empty());
    [first].into_iter().chain(others).take(TEST_NODES_MAX).copied().collect()
}
