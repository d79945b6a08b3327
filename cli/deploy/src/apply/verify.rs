//! Checks that training works on a deployed cluster, with the check of `yard doctor --deep`.
//!
//! **Rule.** The deployment fails only if a plain job fails on a node of the cluster file. Other
//! problems are only reported: a cluster without Python or without multi-node jobs has its uses.

use crate::cluster::{Admin, ClusterView, TestResult};
use crate::file::Role;
use crate::plan::{Plan, membership};
use crate::{Deployment, Error};
use yard_present::json::{CheckProblem, Readiness};
use yard_present::view::doctor::Finding;
use yard_present::view::readiness::{JOBS_CHECK, POOLS_CHECK, describe, leftover_note, summary};

/// Tests the nodes, checks the managed pools, and returns the last line of the deployment. No VM is
/// created, because that would cost money.
pub(crate) fn verify(
    deployment: &Deployment<'_>,
    plan: &Plan,
    admin: Admin<'_>,
    view: &ClusterView,
) -> Result<String, Error> {
    let console = deployment.console;
    let own_nodes = nodes_of_file(deployment, plan, view);
    let user = &plan.users[0].name;
    console.step("testing whether training works, as `yard doctor --deep` does");
    let mut readiness = admin.check_readiness(user).unwrap_or_else(|error| {
        run_only_plain_job(admin, user, view, &own_nodes, /* reason */ error.0)
    });
    let is_managed = |name: &str| view.pool(name).is_some_and(|pool| pool.managed.is_some());
    for pool in deployment.file.pools.iter().filter(|pool| is_managed(&pool.name)) {
        let name = &pool.name;
        console.step(&format!("checking the pool {name}, without creating a VM"));
        if let Err(report) = admin.query(&format!("yard pool check {name} >&2")) {
            let problem = format!("the pool {name} may be unable to create VMs:\n{report}");
            let problem = problem_without_nodes(POOLS_CHECK, problem);
            readiness.failed.push(CheckProblem { pools: vec![name.clone()], ..problem });
        }
    }
    for (label, problems) in [("not tested", &readiness.untested), ("failed", &readiness.failed)] {
        for Finding { problem, fix } in problems.iter().map(describe) {
            let fix = if fix.is_empty() { fix } else { format!("\n  fix: {fix}") };
            console.line(&format!("{label}: {}{fix}", problem.replace('\n', "\n    ")));
        }
    }
    leftover_note(&readiness).iter().for_each(|note| console.note(note));
    let is_fatal = |failure: &CheckProblem| {
        failure.check == JOBS_CHECK
            && failure.nodes.iter().any(|node| own_nodes.contains(&node.as_str()))
    };
    if readiness.failed.iter().any(is_fatal) {
        return Err(Error::failed(summary(&readiness), /* fix */ ""));
    }
    Ok(summary(&readiness))
}

/// The names of the nodes that the cluster file lists.
fn nodes_of_file<'a>(
    deployment: &Deployment<'_>,
    plan: &'a Plan,
    view: &'a ClusterView,
) -> Vec<&'a str> {
    let hosts = deployment.states.iter().zip(&plan.choices_by_host);
    let hosts = hosts.filter(|(state, _)| state.host.roles.contains(&Role::Agent));
    let names = hosts.map(|(state, choices)| {
        membership::node_of(state, view).map_or(&choices.node_name, |node| &node.name)
    });
    names.map(String::as_str).collect()
}

/// Runs a plain job on one node. This replaces the whole check if that cannot run.
fn run_only_plain_job(
    admin: Admin<'_>,
    user: &str,
    view: &ClusterView,
    own_nodes: &[&str],
    reason: String,
) -> Readiness {
    let reason = reason.lines().next().unwrap_or_default();
    let problem = format!("cannot run `yard doctor --deep` with the installed program: {reason}");
    let mut readiness = Readiness::default();
    readiness.untested.push(problem_without_nodes("training", problem));
    let nodes = view.nodes.iter().filter(|node| own_nodes.contains(&node.name.as_str()));
    let node = nodes.filter(|node| node.accepts_jobs()).min_by_key(|node| node.job_ids.len());
    let Some(node) = node else { return readiness };
    let on_node = |problem| CheckProblem {
        nodes: vec![node.name.clone()],
        ..problem_without_nodes(JOBS_CHECK, problem)
    };
    match admin.run_test_job(user, node) {
        TestResult::Passed => {}
        TestResult::NotRun(reason) => readiness.untested.push(on_node(reason)),
        TestResult::Failed(reason) => readiness.failed.push(on_node(reason)),
    }
    readiness
}

fn problem_without_nodes(check: &str, problem: String) -> CheckProblem {
    CheckProblem {
        check: check.into(),
        nodes: Vec::new(),
        pools: Vec::new(),
        problem,
        fix: String::new(),
    }
}
