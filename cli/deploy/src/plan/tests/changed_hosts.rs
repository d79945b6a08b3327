//! Hosts that have moved, were reinstalled or were cloned, and hosts that differ from the others.

use super::{cluster_file, fresh_hosts, install, node, plan_for};
use crate::cluster::{ClusterView, Coordinator, Node};
use crate::file::Role;
use crate::plan::addresses::{self, OwnAddresses};
use crate::plan::site::SiteChange;
use crate::plan::{HostChoices, identities};
use yard_runtime::digest::sha256_hex;

fn own(address: &str) -> OwnAddresses {
    OwnAddresses { interfaces: vec![address.parse().unwrap()], others: Vec::new() }
}

#[test]
fn a_node_is_replaced_only_by_a_host_that_is_known_to_be_its_successor() {
    // The host has the address 10.0.0.1, and would join as n1.
    let outcome = |host: &str, address: &str, silent_ms| {
        let states = fresh_hosts(&cluster_file(host));
        let old = Node { address: address.into(), silent_ms: Some(silent_ms), ..node(0, "n1") };
        let view = ClusterView { nodes: vec![old], ..ClusterView::default() };
        let choices = [HostChoices { node_name: "n1".into(), ..HostChoices::default() }];
        let (replaced, problems) =
            identities::find_replaced(&states, &[own("10.0.0.1")], &choices, &view);
        problems.first().map_or(replaced.nodes.join(" "), |problem| problem.message.clone())
    };
    assert_eq!(outcome("n1", "10.0.0.9", 5_000), "n1");
    assert_eq!(outcome("192.0.2.1", "10.0.0.1", 5_000), "n1");
    assert!(outcome("192.0.2.1", "10.0.0.9", 5_000).contains("an unreachable node n1"));
    assert!(outcome("n1", "10.0.0.9", 100).contains("another machine"));
}

#[test]
fn only_an_unreachable_coordinator_at_the_address_of_a_host_is_replaced() {
    let states = fresh_hosts(&cluster_file("hosts: [{ host: c1, roles: [coordinator] }]"));
    let replaced_ids = |address: &str, reachable| {
        let mut view = ClusterView::default();
        let address = address.into();
        view.status.members = vec![Coordinator { id: 2, address, reachable, ..Default::default() }];
        let choices = [HostChoices::default()];
        identities::find_replaced(&states, &[own("10.0.0.1")], &choices, &view).0.coordinator_ids
    };
    assert_eq!(replaced_ids("10.0.0.1:7100", false), [2]);
    assert!(replaced_ids("10.0.0.1:7100", true).is_empty());
    assert!(replaced_ids("10.0.0.9:7100", false).is_empty());
}

#[test]
fn an_address_that_another_host_has_taken_is_not_kept() {
    let mut states = fresh_hosts(&cluster_file("hosts: [a, b, c]"));
    for (id, address) in [(0, "10.0.0.2"), (1, "10.0.0.9"), (2, "10.0.0.3")] {
        let coordinator = install(&mut states[id], Role::Coordinator, id as u64);
        coordinator.certified_address = Some(address.into());
    }
    let known = addresses::known(&states, &["10.0.0.1", "10.0.0.2", "10.0.0.3"].map(own), None);
    assert_eq!(known, [None, Some("10.0.0.9".into()), Some("10.0.0.3".into())]);
}

#[test]
fn an_agent_gets_the_coordinators_only_if_it_knows_none_of_them() {
    let mut state = fresh_hosts(&cluster_file("n1")).remove(0);
    let agent = install(&mut state, Role::Agent, 0);
    agent.config_text = Some("address = \"10.0.0.1\"\n".into());
    agent.known_coordinators = vec!["a:7100".into(), "b:7100".into()];
    let repair = |address: &str, coordinator: &str| {
        addresses::repair_agent_config(&state, &own(address), &[], address, &[coordinator.into()])
    };
    assert_eq!(repair("10.0.0.1", "b:7100"), None);
    let expected = "address = \"10.0.0.2\"\ncoordinators = [\"c:7100\"]\n";
    assert_eq!(repair("10.0.0.2", "c:7100").as_deref(), Some(expected));
}

#[test]
fn a_restored_coordinator_precedes_the_configured_ones_and_other_settings_stay() {
    let redirect = |text: &str| {
        let agent = crate::host::Daemon { config_text: Some(text.into()), ..Default::default() };
        addresses::redirect_agent_config(&agent, "a:1")
    };
    let redirected =
        redirect("# mine\ncoordinators = ['nat:1']\n[health]\nevery_ms = 5\n").unwrap();
    let expected = "coordinators = ['a:1', 'nat:1']\nhealth.every_ms = 5";
    assert_eq!(redirected.parse::<toml::Table>(), expected.parse());
    assert!(redirected.starts_with("# mine\n"), "{redirected}");
    assert_eq!(redirect(&redirected), None);
    let added = redirect("[health]\nevery_ms = 5\n").unwrap();
    assert!(added.starts_with("coordinators = [\"a:1\"]\n"), "{added}");
}

#[test]
fn the_settings_of_a_host_override_the_shared_ones() {
    let file = cluster_file(
        "hosts: [a, { host: b, agent: { config: { directory: /b, health: { every_ms: 200 } } } }]\n\
         agent: { config: { directory: /a, health: { timeout_ms: 100 } } }",
    );
    let config = |index: usize| file.config_of(&file.hosts[index], Role::Agent);
    assert_eq!(config(0), "directory = '/a'\nhealth.timeout_ms = 100".parse().unwrap());
    let expected = "directory = '/b'\nhealth = { timeout_ms = 100, every_ms = 200 }";
    assert_eq!(config(1), expected.parse().unwrap());
}

#[test]
fn a_proxy_restarts_a_daemon_once_and_leaves_its_configuration_alone() {
    let file = cluster_file("hosts: [n1]\nproxy: { url: 'http://p:3128', no_proxy: [.lab] }");
    let mut states = fresh_hosts(&file);
    install(&mut states[0], Role::Agent, 0);
    let change = plan_for(&file, &states, "old").unwrap().daemons.remove(0);
    let Some(SiteChange::Install { environment, .. }) = change.site else { panic!("no proxy") };
    assert!(
        environment.contains("\nHTTPS_PROXY=http://p:3128\n") && environment.contains(",.lab\n")
    );
    assert!(change.config.is_none());
    install(&mut states[0], Role::Agent, 0).site_sha256 = Some(sha256_hex(environment.as_bytes()));
    assert!(plan_for(&file, &states, "old").unwrap().daemons.is_empty());
    let plan = plan_for(&cluster_file("n1"), &states, "old").unwrap();
    assert_eq!(plan.daemons[0].site, Some(SiteChange::Remove));
}
