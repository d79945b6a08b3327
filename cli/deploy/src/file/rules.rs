//! The checks and defaults of a cluster file that involve both `hosts` and another section.

use super::destination::with_brackets;
use super::reader::{Field, Mistake, Reader};
use super::{ClusterFile, Host, Role, hosts};
use yard_common::spec::closest_match;
use yard_common::spec::tree::Value;

/// The valid numbers of coordinators. An even number tolerates no more failures than the odd number
/// below it.
const COORDINATOR_COUNTS: [usize; 3] = [1, 3, 5];
const COUNT_FIX: &str = "use 1, 3 or 5 coordinators; 3 tolerate the failure of one, and 5 of two";

/// Checks that the roles of the hosts match the other sections, and sets the portal's default URL.
/// Also reads the key `coordinators`, which gives either the number of coordinators or the hosts
/// that get that role. `cluster` has at least one host.
pub(super) fn apply(reader: &mut Reader<'_>, root: &Field<'_>, cluster: &mut ClusterFile) {
    let Some(hosts_field) = root.get("hosts") else { return };
    let coordinator_host_count = hosts_with(cluster, Role::Coordinator).len();
    if coordinator_host_count > 0 && !COORDINATOR_COUNTS.contains(&coordinator_host_count) {
        let message = format!("{coordinator_host_count} hosts have the role `coordinator`");
        reader.error(&hosts_field, Mistake::new(message, COUNT_FIX));
    }
    if let Some(field) = root.get("coordinators") {
        let is_count = matches!(&field.node.value,
            Value::Scalar(text, _) if text.parse::<f64>().is_ok());
        if is_count {
            let count = reader.parsed(&field, |text| parse_coordinator_count(text, cluster));
            cluster.coordinator_count = count.filter(|_| coordinator_host_count == 0);
        } else {
            assign_coordinators(reader, &field, cluster);
        }
    }
    for role in [Role::Agent, Role::Portal, Role::Provider] {
        let section = root.get(role.name());
        if let Some(section) = section.filter(|_| hosts_with(cluster, role).is_empty()) {
            let fix =
                format!("add `{}` to the `roles` of a host, or remove the section", role.name());
            reader.error(&section, Mistake::new("no host has this role", fix));
        }
    }
    let has_provider = !hosts_with(cluster, Role::Provider).is_empty();
    if has_provider && root.get("provider").is_none() {
        let message = "a host has the role `provider`, but `provider.config.driver` is missing";
        let fix = "add `provider: { config: { driver: DRIVER } }`, or remove the role";
        reader.error(&hosts_field, Mistake::new(message, fix));
    }
    if !has_provider && hosts_with(cluster, Role::Agent).is_empty() {
        let message = "no host has the role `agent` or `provider`, so no job can run";
        reader.warn(&hosts_field, Mistake::new(message, "add `agent` to the `roles` of a host"));
    }
    check_pool_providers(reader, root, cluster);
    set_default_portal_url(reader, &hosts_field, cluster);
}

fn hosts_with(cluster: &ClusterFile, role: Role) -> Vec<&Host> {
    cluster.hosts.iter().filter(|host| host.roles.contains(&role)).collect()
}

fn parse_coordinator_count(text: &str, cluster: &ClusterFile) -> Result<usize, Mistake> {
    let count = text.parse().ok().filter(|count| COORDINATOR_COUNTS.contains(count));
    let count = count.ok_or_else(|| Mistake::in_value(text, "is not a valid number", COUNT_FIX))?;
    let coordinator_host_count = hosts_with(cluster, Role::Coordinator).len();
    if coordinator_host_count > 0 && coordinator_host_count != count {
        let predicate =
            format!("differs from the number of hosts with that role, {coordinator_host_count}");
        return Err(Mistake::in_value(text, &predicate, "remove `coordinators`"));
    }
    if count > cluster.hosts.len() {
        let predicate = format!("exceeds the number of hosts, {}", cluster.hosts.len());
        return Err(Mistake::in_value(text, &predicate, "add hosts, or use 1 coordinator"));
    }
    Ok(count)
}

/// Gives the role `coordinator` to the hosts that the key `coordinators` lists.
fn assign_coordinators(reader: &mut Reader<'_>, field: &Field<'_>, cluster: &mut ClusterFile) {
    let earlier_error_count = reader.error_count();
    let mut indices = Vec::new();
    for item in field.items() {
        for reference in hosts::read_text(reader, &item) {
            indices.extend(reader.accept(&item, find_host(&cluster.hosts, &reference)));
        }
        if indices.len() > cluster.hosts.len() || reader.error_count() > earlier_error_count {
            break;
        }
    }
    if reader.error_count() > earlier_error_count {
        return;
    }
    indices.sort_unstable();
    indices.dedup();
    let coordinator_host_count = hosts_with(cluster, Role::Coordinator).len();
    let has_role = |index: &usize| cluster.hosts[*index].roles.contains(&Role::Coordinator);
    if coordinator_host_count > 0
        && (coordinator_host_count != indices.len() || !indices.iter().all(has_role))
    {
        let message = "the list differs from the hosts that have the role `coordinator`";
        reader.error(field, Mistake::new(message, "remove `coordinators`"));
    } else if !COORDINATOR_COUNTS.contains(&indices.len()) {
        let message = format!("the list has {} different hosts", indices.len());
        reader.error(field, Mistake::new(message, COUNT_FIX));
    }
    for index in indices {
        cluster.hosts[index].roles.insert(Role::Coordinator);
    }
}

/// The index of the one host that `reference` names, by its `display_name` or its SSH host. If
/// `reference` has a port, the port must match too.
fn find_host(hosts: &[Host], reference: &Host) -> Result<usize, Mistake> {
    let name = &reference.ssh.host;
    let is_match = |host: &Host| {
        let is_port_match =
            reference.ssh.port.is_none_or(|port| host.ssh.port.unwrap_or(22) == port);
        (host.display_name == *name || host.ssh.host == *name) && is_port_match
    };
    let mut indices = (0..hosts.len()).filter(|index| is_match(&hosts[*index]));
    match (indices.next(), indices.next()) {
        (Some(index), None) => Ok(index),
        (Some(_), Some(_)) => {
            Err(Mistake::in_value(name, "matches several hosts", "add the port, or use a `name`"))
        }
        (None, _) => {
            let fix = match closest_match(name, hosts.iter().map(|host| host.display_name.as_str()))
            {
                Some(nearest) => format!("add it there; or did you mean `{nearest}`?"),
                None => "add it there, or write the number of coordinators".into(),
            };
            Err(Mistake::in_value(name, "is not listed under `hosts`", fix))
        }
    }
}

/// Warns about each pool that names a provider which the cluster file does not deploy. That is not
/// an error, because the cluster may already have that provider.
fn check_pool_providers(reader: &mut Reader<'_>, root: &Field<'_>, cluster: &ClusterFile) {
    let pools = root.get("pools").map(|section| section.entries()).unwrap_or_default();
    for field in pools.iter().filter_map(|(_, pool)| pool.get("provider")) {
        let Value::Scalar(name, _) = &field.node.value else { continue };
        if *name != cluster.provider_name {
            let fix = match cluster.provider_name.as_str() {
                "" => {
                    "unless the cluster already has it, add a host with the role `provider`".into()
                }
                own_name => format!("unless the cluster already has it, write `{own_name}`"),
            };
            reader.warn(&field, Mistake::in_value(name, "is not a provider of this file", fix));
        }
    }
}

/// Sets a default for `portal.config.url` if the file omits it, since the portal requires a URL.
fn set_default_portal_url(
    reader: &mut Reader<'_>,
    hosts_field: &Field<'_>,
    cluster: &mut ClusterFile,
) {
    if cluster.daemons.get(&Role::Portal).is_some_and(|portal| portal.config.contains_key("url")) {
        return;
    }
    let fix = "set `portal: { config: { url: https://NAME:8443 } }` to the address that users open";
    let host = match hosts_with(cluster, Role::Portal)[..] {
        [] => return,
        [host] => host,
        [_, _, ..] => {
            let message =
                "several hosts have the role `portal`, but `portal.config.url` is missing";
            return reader.error(hosts_field, Mistake::new(message, fix));
        }
    };
    let url = format!("https://{}:8443", with_brackets(&host.ssh.host));
    if !host.ssh.host.contains(['.', ':']) || (host.ssh.jump.is_some() && !host.ssh.is_direct()) {
        let message = format!("the portal's address is {url}, which browsers may not reach");
        reader.warn(hosts_field, Mistake::new(message, fix));
    }
    cluster.daemons.entry(Role::Portal).or_default().config.insert("url".into(), url.into());
}
