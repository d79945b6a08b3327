//! Tests of the changes that `yard deploy` plans for hosts in various states.

mod changed_hosts;
mod people;

use super::*;
use crate::Severity;
use crate::cluster::{ClusterPool, ClusterView, Node};
use crate::file::{ClusterFile, Source, parse};
use crate::host::{Daemon, InstalledProgram, Membership};
use std::path::Path;

fn cluster_file(text: &str) -> ClusterFile {
    let path = Path::new("/cluster.yaml");
    let source = Source { path, directory: Path::new("/"), home: None, check_file: &|_| Ok(()) };
    parse(text.as_bytes(), source).unwrap().cluster
}

fn fresh_hosts(file: &ClusterFile) -> Vec<HostState> {
    file.hosts.iter().map(|host| HostState { host: host.clone(), ..HostState::default() }).collect()
}

/// Gives a host a running daemon of the cluster `a`, whose program has the hash `old`. `id` is the
/// daemon's node id or coordinator id.
fn install(state: &mut HostState, role: Role, id: u64) -> &mut Daemon {
    state.installation.program = Some(InstalledProgram { sha256: "old".into(), version: None });
    let daemon = &mut state.installation.daemons[role as usize];
    daemon.has_unit = true;
    daemon.membership = Some(Membership { cluster_id: "a".into(), id });
    daemon.running_sha256 = Some("old".into());
    daemon
}

fn node(id: u64, name: &str) -> Node {
    Node { id, name: name.into(), state: "Up".into(), pool: "default".into(), ..Node::default() }
}

fn plan_for(
    file: &ClusterFile,
    states: &[HostState],
    program_sha256: &str,
) -> Result<Plan, String> {
    let inputs = PlanInputs { file, file_contents: &BTreeMap::new(), coordinator_addresses: &[] };
    let choices = HostChoices {
        program_sha256: program_sha256.into(),
        address: "10.0.0.1".into(),
        node_name: String::new(),
    };
    let mut plan = Plan::default();
    for (index, state) in states.iter().enumerate() {
        let changes = plan_host(&inputs, index, state, &choices);
        plan.daemons.extend(changes.map_err(|problem| problem.message)?);
    }
    Ok(plan)
}

#[test]
fn only_differences_are_changed() {
    let file = cluster_file("hosts: [done, stopped, new, unitless]");
    let mut states = fresh_hosts(&file);
    install(&mut states[0], Role::Agent, 0);
    install(&mut states[1], Role::Agent, 1).running_sha256 = None;
    install(&mut states[3], Role::Agent, 3).has_unit = false;
    let lines =
        |program_sha256| plan_for(&file, &states, program_sha256).unwrap().describe(&states);
    let expected =
        ["install the agent on new", "restart the agent on unitless", "start the agent on stopped"];
    assert_eq!(lines("old"), expected);
    let expected = ["install the agent on new", "upgrade the agent on done, stopped, unitless"];
    assert_eq!(lines("new"), expected);
}

#[test]
fn an_upgraded_coordinator_is_not_restarted_for_its_agent() {
    let file = cluster_file("hosts: [{host: head, roles: [coordinator, agent]}]");
    let mut states = fresh_hosts(&file);
    install(&mut states[0], Role::Agent, 0);
    install(&mut states[0], Role::Coordinator, 1).running_sha256 = Some("new".into());
    let plan = plan_for(&file, &states, "new").unwrap();
    assert_eq!(plan.describe(&states), ["upgrade the agent on head"]);
}

#[test]
fn the_data_directory_of_a_node_cannot_change() {
    let file = cluster_file("hosts: [n1]\nagent: {config: {directory: /srv/yard}}");
    let mut states = fresh_hosts(&file);
    let config = plan_for(&file, &states, "old").unwrap().daemons[0].config.clone().unwrap();
    assert_eq!(config.text, "directory = \"/srv/yard\"\naddress = \"10.0.0.1\"\n");
    install(&mut states[0], Role::Agent, 0);
    assert!(plan_for(&file, &states, "old").unwrap_err().contains("`agent.config.directory`"));
}

#[test]
fn coordinators_stay_where_they_are_when_hosts_are_reordered() {
    let mut states = fresh_hosts(&cluster_file("hosts: [a, b, c, d]"));
    install(&mut states[3], Role::Coordinator, 1);
    let coordinators = |count| {
        let mut states = states.clone();
        roles::assign_coordinators(&mut states, count);
        states.retain(|state| state.host.roles.contains(&Role::Coordinator));
        states.iter().map(HostState::display_name).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(coordinators(None), "d");
    assert_eq!(coordinators(Some(3)), "a b d");
}

#[test]
fn node_names_are_unique() {
    let file = cluster_file("hosts: [GPU_1.corp, 10.0.0.2, 10.0.0.3, 10.0.0.4, old]");
    let hostnames = ["x", "box.local", "ubuntu", "ubuntu", "y"];
    let mut problems = Vec::new();
    let names = roles::choose_node_names(&fresh_hosts(&file), &hostnames, &mut problems);
    assert_eq!(names, ["gpu-1", "box", "10-0-0-3", "10-0-0-4", "old"]);
    assert_eq!(problems, []);
}

#[test]
fn hosts_of_another_cluster_are_refused() {
    let mut states = fresh_hosts(&cluster_file("hosts: [head, n1]"));
    install(&mut states[1], Role::Agent, 0).membership.as_mut().unwrap().cluster_id = "b".into();
    assert!(membership::check_one_cluster(&states)[0].message.contains("are not listed"));
    install(&mut states[0], Role::Coordinator, 1);
    assert!(
        membership::check_one_cluster(&states)[0].message.contains("another cluster than head")
    );
}

#[test]
fn nodes_missing_from_the_cluster_or_from_the_file_are_reported() {
    let mut states = fresh_hosts(&cluster_file("hosts: [n1]"));
    install(&mut states[0], Role::Agent, 0);
    let view = ClusterView { nodes: vec![node(1, "n2")], ..ClusterView::default() };
    let problems = membership::compare(&states, &view, &identities::Replaced::default());
    let summary: Vec<_> =
        problems.iter().map(|problem| (problem.subject.as_str(), problem.severity)).collect();
    assert_eq!(summary, [("n1", Severity::Error), ("n2", Severity::Warning)]);
}

#[test]
fn the_canary_is_an_idle_node_and_a_lost_node_is_updated_last() {
    let file = cluster_file("hosts: ['n[00-21]']");
    let mut states = fresh_hosts(&file);
    let mut view = ClusterView::default();
    for (id, state) in (0..).zip(&mut states) {
        install(state, Role::Agent, id);
        view.nodes.push(Node { job_ids: if id == 7 { vec![] } else { vec![1] }, ..node(id, "") });
    }
    view.nodes[0] = Node { state: "Lost".into(), ..node(0, "") };
    let plan = plan_for(&file, &states, "new").unwrap();
    let batches = rollout::agent_batches(plan.daemons.iter().collect(), &states, &view, None);
    assert_eq!(batches.iter().map(Vec::len).collect::<Vec<_>>(), [1, 3, 3, 3, 3, 3, 3, 3]);
    assert_eq!((batches[0][0].host_index, batches[7][2].host_index), (7, 0));
}

#[test]
fn an_existing_pool_changes_only_if_its_flags_in_the_file_have_changed() {
    let file = cluster_file("hosts: [{host: n1, pool: a}]\npools: {b: {image: x}}");
    let pool = |name: &str| ClusterPool { name: name.into(), managed: None };
    let view = ClusterView { pools: vec![pool("b"), pool("c")], ..ClusterView::default() };
    // Takes the flags that earlier runs applied to each pool. Returns the names of the pools to
    // create or change, and the number of warnings.
    let plan = |applied: &[(&str, &[&str])]| {
        let to_strings = |flags: &[&str]| flags.iter().map(ToString::to_string).collect();
        let applied = applied.iter().map(|(name, flags)| (name.to_string(), to_strings(flags)));
        let (changes, warnings) =
            pools::plan(&file, &BTreeMap::new(), &applied.collect(), Some(&view));
        let names: Vec<String> = changes.into_iter().map(|change| change.name).collect();
        (names.join(" "), warnings.len())
    };
    assert_eq!(plan(&[("b", &["--image=x"])]), ("a".into(), 0));
    assert_eq!(plan(&[("b", &["--image=x", "--lease=5s"]), ("c", &[])]), ("a b".into(), 2));
}

#[test]
fn a_restarted_node_must_be_as_healthy_as_before() {
    let cordoned =
        Node { conditions: vec!["Cordoned".into()], silent_ms: Some(50), ..node(0, "n") };
    let check = |before: &Node, elapsed_ms| {
        rollout::check_recovered(before, &cordoned, elapsed_ms, /* may_lose_gpus */ false)
    };
    assert_eq!(check(&cordoned, 100), Ok(()));
    assert!(check(&cordoned, 10).unwrap_err().contains("not reconnected"));
    assert!(check(&node(0, "n"), 100).unwrap_err().contains("Cordoned"));
    let with_gpu = Node { gpus: vec![serde::de::IgnoredAny], ..cordoned.clone() };
    assert!(check(&with_gpu, 100).unwrap_err().contains("0 of 1 GPUs"));
}
