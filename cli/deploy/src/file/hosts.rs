//! The section `hosts`.

use super::destination::{self, parse_host, with_brackets};
use super::document::LIST_FIX;
use super::host_line::{self, parse_node_name, strip_comment};
use super::limits::HOSTS_MAX;
use super::reader::{Field, Mistake, Reader, WHOLE_FILE};
use super::{Host, Role, SshTarget, daemons, ssh};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::limits::LABELS_MAX;
use yard_common::spec::closest_match;
use yard_common::spec::text::{LabelKey, LabelValue};

const KEYS: [&str; 6] = ["host", "name", "roles", "address", "pool", "labels"];

/// Reads the hosts. Reports an error if there are none.
pub(super) fn read(reader: &mut Reader<'_>, root: &Field<'_>, defaults: &SshTarget) -> Vec<Host> {
    let earlier_error_count = reader.error_count();
    let section = root.get("hosts");
    let mut hosts = Vec::new();
    let mut entries = Vec::new();
    for entry in section.iter().flat_map(Field::items) {
        let entry_hosts = if entry.is_mapping() {
            read_mapping(reader, &entry)
        } else {
            read_text(reader, &entry)
        };
        if hosts.len() + entry_hosts.len() > HOSTS_MAX {
            reader.error(&entry, destination::too_many_hosts());
            break;
        }
        for mut host in entry_hosts {
            host.ssh = ssh::with_defaults(host.ssh, defaults);
            if host.roles.is_empty() {
                host.roles.insert(Role::Agent);
            }
            hosts.push(host);
            entries.push(entry.clone());
        }
    }
    if hosts.is_empty() && reader.error_count() == earlier_error_count {
        let line = section.map_or(WHOLE_FILE, |section| section.line);
        reader.error_at(line, Mistake::new("the file lists no hosts", LIST_FIX));
    }
    assign_display_names(&mut hosts);
    check_duplicates(reader, &hosts, &entries);
    hosts
}

/// Reads the hosts of a text value. Each of its lines may have any format that `host_line` parses.
pub(super) fn read_text(reader: &mut Reader<'_>, field: &Field<'_>) -> Vec<Host> {
    let Some(text) = reader.text(field) else { return Vec::new() };
    if text.trim().is_empty() {
        reader.error(field, Mistake::new("the host is empty", "write `[user@]host[:port]`"));
    }
    let mut hosts = Vec::new();
    for line in text.lines().map(strip_comment) {
        let parsed = host_line::parse(reader.source, line);
        let Some(parsed) = reader.accept(field, parsed) else { continue };
        parsed.warnings.into_iter().for_each(|warning| reader.warn(field, warning));
        hosts.extend(parsed.hosts);
        if hosts.len() > HOSTS_MAX {
            break;
        }
    }
    hosts
}

fn read_mapping(reader: &mut Reader<'_>, entry: &Field<'_>) -> Vec<Host> {
    let keys = [&KEYS[..], &ssh::KEYS[..], &Role::ALL.map(Role::name)[..]].concat();
    let Some(host_field) = entry.get("host") else {
        let fix = "write each host as `- HOST`, or as `- { host: HOST, roles: [agent] }`";
        reader.error(entry, Mistake::new("the entry has no key `host`", fix));
        return Vec::new();
    };
    reader.check_keys(entry, &keys);
    let settings = ssh::read_settings(reader, entry);
    let name = entry.get("name").and_then(|field| reader.parsed(&field, parse_node_name));
    let address = entry.get("address").and_then(|field| reader.parsed(&field, parse_address));
    let roles = entry.get("roles").map(|field| read_roles(reader, &field)).unwrap_or_default();
    let pool = entry.get("pool").and_then(|field| reader.name(&field));
    let labels = entry.get("labels").map(|field| read_labels(reader, &field)).unwrap_or_default();
    if !roles.is_empty() && !roles.contains(&Role::Agent) {
        for field in ["pool", "labels"].into_iter().filter_map(|key| entry.get(key)) {
            let fix = "add `agent` to its roles, or remove the key";
            reader.error(&field, Mistake::new("the host runs no agent, so it is not a node", fix));
        }
    }
    let configs = read_configs(reader, entry, &roles);
    let mut hosts = read_text(reader, &host_field);
    if hosts.len() > 1 && (name.is_some() || address.is_some()) {
        let message = format!("{} hosts cannot share a `name` or an `address`", hosts.len());
        reader.error(entry, Mistake::new(message, "write one entry per host"));
        return Vec::new();
    }
    if let Err(mistake) =
        hosts.iter().try_for_each(|host| ssh::check_no_conflict(&host.ssh, &settings))
    {
        reader.error(entry, mistake);
    }
    for host in &mut hosts {
        host.ssh = ssh::with_defaults(std::mem::take(&mut host.ssh), &settings);
        host.name = name.clone().or(host.name.take());
        host.address.clone_from(&address);
        host.roles.clone_from(&roles);
        host.pool.clone_from(&pool);
        host.labels.clone_from(&labels);
        host.configs.clone_from(&configs);
    }
    hosts
}

/// Reads a host's own settings, such as `agent: { config: { directory: /data/yard } }`.
fn read_configs(
    reader: &mut Reader<'_>,
    entry: &Field<'_>,
    roles: &BTreeSet<Role>,
) -> BTreeMap<Role, toml::Table> {
    let mut configs = BTreeMap::new();
    for role in Role::ALL {
        let Some(section) = entry.get(role.name()) else { continue };
        reader.check_keys(&section, &["config"]);
        // The key `coordinators`, or the deployment, may still give any host a coordinator.
        let is_default = role == Role::Coordinator || (role == Role::Agent && roles.is_empty());
        if !is_default && !roles.contains(&role) {
            let fix = format!("add `{}` to its roles, or remove the key", role.name());
            reader.error(&section, Mistake::new("the host does not have this role", fix));
        }
        if let Some(config) = section.get("config") {
            configs.insert(role, daemons::read_table(reader, &config));
        }
    }
    configs
}

fn parse_address(text: &str) -> Result<String, Mistake> {
    let fix = "write the name or IP address at which other hosts reach this one, without a port";
    parse_host(text).map_err(|_| Mistake::in_value(text, "is not an address", fix))
}

fn read_roles(reader: &mut Reader<'_>, field: &Field<'_>) -> BTreeSet<Role> {
    let items = field.items();
    if items.is_empty() {
        let fix = "remove `roles` to run an agent, or remove the host";
        reader.error(field, Mistake::new("the list is empty", fix));
    }
    let parse_roles = |text: &str| -> Result<Vec<Role>, Mistake> {
        text.split(',').map(|name| parse_role(name.trim())).collect()
    };
    items.iter().filter_map(|item| reader.parsed(item, parse_roles)).flatten().collect()
}

fn parse_role(text: &str) -> Result<Role, Mistake> {
    Role::ALL.into_iter().find(|role| role.name() == text).ok_or_else(|| {
        let nearest = match text {
            "head" | "master" | "controller" | "server" => Some("coordinator"),
            "worker" | "node" | "compute" => Some("agent"),
            _ => closest_match(text, Role::ALL.into_iter().map(Role::name)),
        };
        let fix = match nearest {
            Some(nearest) => format!("did you mean `{nearest}`?"),
            None => "write coordinator, agent, portal or provider".into(),
        };
        Mistake::in_value(text, "is not a role", fix)
    })
}

/// Reads a mapping, or a list of `KEY=VALUE` as in `agent.toml`.
fn read_labels(reader: &mut Reader<'_>, field: &Field<'_>) -> Vec<String> {
    let mut labels = Vec::new();
    if field.is_mapping() {
        for (key, entry) in field.entries() {
            labels.extend(reader.parsed(&entry, |value| parse_label(&format!("{key}={value}"))));
        }
    } else {
        labels.extend(field.items().iter().filter_map(|item| reader.parsed(item, parse_label)));
    }
    reader.check_count(field, labels.len(), LABELS_MAX);
    labels
}

fn parse_label(text: &str) -> Result<String, Mistake> {
    let invalid = |fix: String| Mistake::in_value(text, "is not a label", fix);
    let (key, value) = text.split_once('=').ok_or_else(|| invalid("write { rack: a }".into()))?;
    key.parse::<LabelKey>().map_err(invalid)?;
    value.parse::<LabelValue>().map_err(invalid)?;
    Ok(text.into())
}

fn port_of(host: &Host) -> u16 {
    host.ssh.port.unwrap_or(22)
}

/// Sets each host's `display_name`, by which messages name it.
fn assign_display_names(hosts: &mut [Host]) {
    let mut ports: BTreeMap<String, BTreeSet<u16>> = BTreeMap::new();
    for host in hosts.iter() {
        ports.entry(host.ssh.host.clone()).or_default().insert(port_of(host));
    }
    for host in hosts {
        host.display_name = match &host.name {
            Some(name) => name.clone(),
            None if ports[&host.ssh.host].len() > 1 => {
                format!("{}:{}", with_brackets(&host.ssh.host), port_of(host))
            }
            None => host.ssh.host.clone(),
        };
    }
}

/// Reports each host that has the SSH destination, the `display_name` or the `address` of an
/// earlier one. `entries[i]` is the entry of the file that defines `hosts[i]`.
fn check_duplicates(reader: &mut Reader<'_>, hosts: &[Host], entries: &[Field<'_>]) {
    let mut target_lines = BTreeMap::new();
    let mut name_lines = BTreeMap::new();
    let mut address_lines = BTreeMap::new();
    for (host, entry) in hosts.iter().zip(entries) {
        let SshTarget { jump, config_file, options, .. } = &host.ssh;
        let target = (host.ssh.host.to_lowercase(), port_of(host), jump, config_file, options);
        let address_line =
            host.address.as_ref().and_then(|address| address_lines.insert(address, entry.line));
        let name_line = name_lines.insert(&host.display_name, entry.line);
        let mistake = if let Some(line) = target_lines.insert(target, entry.line) {
            let fix = "list each host once; one entry can have several `roles`";
            Mistake::in_value(&host.ssh.host, &format!("is already listed on line {line}"), fix)
        } else if let Some(line) = name_line {
            let complaint = format!("also names the host on line {line}");
            Mistake::in_value(&host.display_name, &complaint, "give each host its own `name`")
        } else if let Some((address, line)) = host.address.as_ref().zip(address_line) {
            let complaint = format!("is also the address of the host on line {line}");
            Mistake::in_value(address, &complaint, "give each host its own `address`")
        } else {
            continue;
        };
        reader.error(entry, mistake);
    }
}
