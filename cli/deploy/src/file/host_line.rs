//! Parses one line of a list of hosts. The line may hold SSH destinations such as `user@host`, or a
//! pasted `ssh` command. It may also come from an MPI hostfile, `/etc/hosts` or an Ansible
//! inventory.

use super::destination::{self, expand_ranges, is_word, parse_host, parse_login, parse_port};
use super::limits::HOSTS_MAX;
use super::reader::{Mistake, PASSWORD_FIX, resolve_local_file};
use super::{Host, Source, SshTarget, ssh_command};
use std::net::IpAddr;
use yard_common::spec::text::NodeName;

/// The hosts and the warnings of a line. Each host has only its `ssh` settings, and perhaps a
/// `name`.
#[derive(Debug, Default)]
pub(super) struct HostLine {
    pub(super) hosts: Vec<Host>,
    pub(super) warnings: Vec<Mistake>,
}

/// Parses a line that has no comment.
pub(super) fn parse(source: Source<'_>, line: &str) -> Result<HostLine, Mistake> {
    let line = line.trim();
    let mut parsed = HostLine::default();
    if group_name(line).is_some() {
        let message = "the groups of an Ansible inventory are ignored, and all hosts are used";
        parsed.warnings.push(Mistake::new(message, "to assign roles or pools, write YAML"));
        return Ok(parsed);
    }
    let command = line.strip_prefix("$ ").unwrap_or(line);
    if let Some(("ssh", arguments)) = command.split_once(char::is_whitespace) {
        let ssh = ssh_command::parse(source, arguments, &mut parsed.warnings)?;
        parsed.hosts.push(Host { ssh, ..Host::default() });
        return Ok(parsed);
    }
    let (variables, patterns): (Vec<&str>, Vec<&str>) =
        split_words(line).into_iter().partition(|word| word.contains('='));
    let address_count = patterns.iter().filter(|word| word.parse::<IpAddr>().is_ok()).count();
    let name_count = patterns.iter().filter(|word| is_host_name(word)).count();
    let resembles_etc_hosts = address_count > 0 && name_count > 0 && !line.contains([',', ';']);
    if resembles_etc_hosts {
        parsed = parse_etc_hosts_line(line, &patterns)?;
    } else {
        for pattern in patterns {
            for text in expand_ranges(pattern)? {
                parsed.hosts.push(Host { ssh: destination::parse(&text)?, ..Host::default() });
            }
            if parsed.hosts.len() > HOSTS_MAX {
                return Err(destination::too_many_hosts());
            }
        }
    }
    for (key, value) in variables.iter().filter_map(|variable| variable.split_once('=')) {
        apply_variable(source, key, value.trim_matches(['"', '\'']), &mut parsed)?;
    }
    parsed.warnings.extend(parsed.hosts.iter().find_map(|host| process_count_warning(&host.ssh)));
    Ok(parsed)
}

/// Removes a comment and the surrounding whitespace.
pub(super) fn strip_comment(line: &str) -> &str {
    let starts_comment =
        |index: &usize| line[..*index].chars().last().is_none_or(char::is_whitespace);
    let comment_start = line.match_indices('#').map(|(index, _)| index).find(starts_comment);
    line[..comment_start.unwrap_or(line.len())].trim()
}

/// The name in a section header of an Ansible inventory, such as `[gpus]` or `[all:vars]`.
pub(super) fn group_name(line: &str) -> Option<&str> {
    let name = line.strip_prefix('[')?.strip_suffix(']')?;
    let group = name.strip_suffix(":vars").or(name.strip_suffix(":children")).unwrap_or(name);
    is_word(group, "_-").then_some(name)
}

/// Splits at whitespace, commas and semicolons outside brackets, and removes quotes.
fn split_words(line: &str) -> Vec<&str> {
    let mut is_in_brackets = false;
    let is_separator = |character: char| {
        is_in_brackets = character == '[' || (is_in_brackets && character != ']');
        !is_in_brackets && (character.is_whitespace() || matches!(character, ',' | ';'))
    };
    let words = line.split(is_separator).map(|word| word.trim_matches(['"', '\'']));
    words.filter(|word| !word.is_empty()).collect()
}

fn is_host_name(word: &str) -> bool {
    is_word(word, "._-") && word.contains(char::is_alphabetic)
}

/// Parses `ADDRESS NAME [ALIAS]...` as one host.
fn parse_etc_hosts_line(line: &str, words: &[&str]) -> Result<HostLine, Mistake> {
    let list_fix = "write one host per line, or separate several hosts with commas";
    let [address, names @ ..] = words else { return Ok(HostLine::default()) };
    if !names.iter().all(|name| is_host_name(name)) {
        return Err(Mistake::in_value(line, "may be one host or several", list_fix));
    }
    let is_builtin = |name: &&str| {
        name.starts_with("localhost") || name.starts_with("ip6-") || *name == "broadcasthost"
    };
    // Debian maps a machine's own name to 127.0.1.1.
    if names.iter().any(is_builtin) || *address == "127.0.1.1" {
        let message = "the loopback and multicast lines of /etc/hosts are ignored";
        let warnings = vec![Mistake::new(message, "remove these lines")];
        return Ok(HostLine { hosts: Vec::new(), warnings });
    }
    let name = names.iter().find(|name| !name.contains('.')).or(names.first());
    let ssh = SshTarget { host: parse_host(address)?, ..SshTarget::default() };
    let host = Host {
        ssh,
        name: name.map(|name| alias_to_node_name(name)).transpose()?,
        ..Host::default()
    };
    let message = "an address that is followed by names is read as one host, as in /etc/hosts";
    Ok(HostLine { hosts: vec![host], warnings: vec![Mistake::new(message, list_fix)] })
}

fn alias_to_node_name(alias: &str) -> Result<String, Mistake> {
    parse_node_name(&alias.to_ascii_lowercase().replace('_', "-"))
}

pub(super) fn parse_node_name(text: &str) -> Result<String, Mistake> {
    let fix = "use a-z, 0-9, - and ., and start with a letter or digit";
    let name = text.parse::<NodeName>().map(|name| name.to_string());
    name.map_err(|_| Mistake::in_value(text, "is not a node name", fix))
}

/// Applies a `KEY=VALUE` of an MPI hostfile or an Ansible inventory to the line's hosts.
fn apply_variable(
    source: Source<'_>,
    key: &str,
    value: &str,
    parsed: &mut HostLine,
) -> Result<(), Mistake> {
    // No message shows the value, which may be a password.
    let unsupported =
        |fix: &str| Err(Mistake::in_value(&format!("{key}="), "is not supported", fix));
    if parsed.hosts.is_empty() {
        return unsupported("start the line with a host, as in `ubuntu@gpu[01-04]`");
    }
    for host in &mut parsed.hosts {
        match key.replace("ansible_ssh_", "ansible_").as_str() {
            "ansible_host" => {
                let alias = std::mem::replace(&mut host.ssh.host, parse_host(value)?);
                host.name = Some(alias_to_node_name(&alias)?);
            }
            "ansible_user" => host.ssh.user = Some(parse_login(value)?),
            "ansible_port" | "port" => host.ssh.port = Some(parse_port(value)?),
            "ansible_private_key_file" => {
                host.ssh.identity_file = Some(resolve_local_file(source, value)?);
            }
            "slots" | "max_slots" | "max-slots" | "ansible_python_interpreter" => {
                let fix = "remove it; each node detects its resources and programs";
                parsed.warnings.push(Mistake::in_value(&format!("{key}="), "is ignored", fix));
            }
            _ if key.contains("pass") => return unsupported(PASSWORD_FIX),
            _ => return unsupported("remove it, or write YAML: `- { host: HOST, KEY: VALUE }`"),
        }
    }
    Ok(())
}

/// A warning if the SSH port may be meant as a process count. In a machine file of MPICH or
/// Horovod, `n1:8` means eight processes.
fn process_count_warning(target: &SshTarget) -> Option<Mistake> {
    let resembles_process_count = |port: u16| port < 22 || (port <= 256 && port.is_multiple_of(8));
    let port = target.port.filter(|port| resembles_process_count(*port))?;
    let fix = "if it is the process count of an MPI machine file, remove it";
    Some(Mistake::new(format!("`:{port}` is read as the SSH port"), fix))
}
