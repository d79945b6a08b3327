//! SSH destinations, such as `ann@10.0.0.7:2222`, and ranges, such as `gpu[01-04,7]`.
//!
//! Hosts and logins consist only of characters that neither `ssh` nor a shell interprets, because
//! `ssh` substitutes them into a `ProxyCommand`.

use super::SshTarget;
use super::limits::{HOSTS_MAX, PATTERN_BYTES_MAX, WORD_BYTES_MAX};
use super::reader::{Mistake, PASSWORD_FIX};
use std::net::{Ipv4Addr, Ipv6Addr};
use yard_common::decode::find_look_alike;

/// Parses `[ssh://][user@]host[:port]`.
pub(super) fn parse(text: &str) -> Result<SshTarget, Mistake> {
    let text = text.strip_prefix("ssh://").map_or(text, |rest| rest.trim_end_matches('/'));
    if let Some((scheme, _)) = text.split_once("://") {
        let fix = "write `[user@]host[:port]`, with the port of the SSH server";
        return Err(Mistake::in_value(&format!("{scheme}://"), "is not an SSH address", fix));
    }
    let (user, address) = match text.rsplit_once('@') {
        Some((user, address)) => (Some(parse_login(user)?), address),
        None => (None, text),
    };
    // An IPv6 address contains colons itself, so it can have a port only if it is in brackets.
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, Some(port)),
        _ => (address, None),
    };
    // YAML reads `hosts:NAME`, without a space, as one string rather than as a key and a value.
    if host == "hosts" && port.is_some() {
        return Err(Mistake::in_value(text, "lacks a space", "write a space after `hosts:`"));
    }
    let host = parse_host(host)?;
    Ok(SshTarget { host, user, port: port.map(parse_port).transpose()?, ..SshTarget::default() })
}

/// Parses a host name, an SSH alias or an IP address. Removes the brackets of an IPv6 address.
pub(super) fn parse_host(text: &str) -> Result<String, Mistake> {
    let unbracketed = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if let Some(address) = Some(unbracketed.unwrap_or(text)).filter(|address| is_ipv6(address)) {
        return Ok(address.into());
    }
    if let Some(look_alike) = find_look_alike(text) {
        let fix = format!("replace it with {}", look_alike.replacement);
        return Err(Mistake::in_value(text, &format!("contains {}", look_alike.name), fix));
    }
    if !is_word(text, "._-") {
        let fix = "write a name of letters, digits, `.`, `-` and `_`, or an IP address; a range is \
                   written as gpu[01-04], and an IPv6 address with a port as [::1]:22";
        return Err(Mistake::in_value(text, "is not a host", fix));
    }
    // The resolver would read `8` as 0.0.0.8, and `10.0.0.010` as 10.0.0.8.
    let is_numeric = text.bytes().all(|byte| byte.is_ascii_digit() || b".-".contains(&byte));
    if is_numeric && text.parse::<Ipv4Addr>().is_err() {
        let fix = "write four numbers up to 255 without leading zeros; a port is written as \
                   HOST:22, and a range as 10.0.0.[1-4]";
        return Err(Mistake::in_value(text, "is not an IP address", fix));
    }
    Ok(text.into())
}

/// Parses a local or domain account, such as `ann`, `ann@corp.example` or `CORP\ann`.
pub(super) fn parse_login(text: &str) -> Result<String, Mistake> {
    if text.contains(':') {
        return Err(Mistake::new("the login contains a password", PASSWORD_FIX));
    }
    if !is_word(text, "._-@+\\") || text.ends_with('\\') {
        let fix = "write an account name of letters, digits, `.`, `-`, `_` and `@`";
        return Err(Mistake::in_value(text, "is not a login", fix));
    }
    Ok(text.into())
}

pub(super) fn parse_port(text: &str) -> Result<u16, Mistake> {
    let port = text.parse().ok().filter(|port| *port > 0);
    port.ok_or_else(|| Mistake::in_value(text, "is not a port", "write a number from 1 to 65535"))
}

/// Parses jump hosts that are separated by commas, and returns them as `ssh -J` accepts them.
pub(super) fn parse_jump(text: &str) -> Result<String, Mistake> {
    let format_hop = |hop: &str| {
        let SshTarget { host, user, port, .. } = parse(hop.trim())?;
        let user = user.map(|user| format!("{user}@")).unwrap_or_default();
        let port = port.map(|port| format!(":{port}")).unwrap_or_default();
        Ok(format!("{user}{}{port}", with_brackets(&host)))
    };
    Ok(text.split(',').map(format_hop).collect::<Result<Vec<_>, Mistake>>()?.join(","))
}

/// Puts an IPv6 address in brackets, so that a port can follow.
pub(crate) fn with_brackets(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.into() }
}

/// Whether the text has only ASCII letters, digits and `punctuation`, starts with a letter, a digit
/// or `_`, and has at most [`WORD_BYTES_MAX`] bytes.
pub(super) fn is_word(text: &str, punctuation: &str) -> bool {
    let is_valid =
        |character: char| character.is_ascii_alphanumeric() || punctuation.contains(character);
    text.len() <= WORD_BYTES_MAX
        && text.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
        && text.chars().all(is_valid)
}

/// Expands each range, written as in Slurm (`[01-04,7]`) or in Ansible (`[01:04]`). Leading zeros
/// are kept.
pub(super) fn expand_ranges(pattern: &str) -> Result<Vec<String>, Mistake> {
    if pattern.len() > PATTERN_BYTES_MAX {
        let predicate = format!("is longer than {PATTERN_BYTES_MAX} bytes");
        return Err(Mistake::in_value(pattern, &predicate, "write one host per line"));
    }
    let mut names = vec![String::new()];
    let mut rest = pattern;
    while let Some((prefix, after_bracket)) = rest.split_once('[') {
        let Some((ranges, suffix)) = after_bracket.split_once(']') else {
            return Err(Mistake::in_value(pattern, "has no closing bracket", RANGE_FIX));
        };
        let parts =
            if is_ipv6(ranges) { vec![format!("[{ranges}]")] } else { expand_numbers(ranges)? };
        if names.len() * parts.len() > HOSTS_MAX {
            return Err(too_many_hosts());
        }
        let extend = |name: &String| -> Vec<String> {
            parts.iter().map(|part| format!("{name}{prefix}{part}")).collect()
        };
        names = names.iter().flat_map(extend).collect();
        rest = suffix;
    }
    Ok(names.into_iter().map(|name| name + rest).collect())
}

pub(super) fn too_many_hosts() -> Mistake {
    let fix = "check the ranges; further nodes can join with `yard agent join`";
    Mistake::new(format!("there are more than {HOSTS_MAX} hosts"), fix)
}

const RANGE_FIX: &str = "write ascending numbers, as in gpu[01-04,7]";

fn expand_numbers(ranges: &str) -> Result<Vec<String>, Mistake> {
    let invalid = || Mistake::in_value(&format!("[{ranges}]"), "is not a range", RANGE_FIX);
    let mut numbers = Vec::new();
    for range in ranges.split(',').map(str::trim) {
        let (first_text, last_text) = range.split_once(['-', ':']).unwrap_or((range, range));
        let first: u32 = first_text.parse().map_err(|_| invalid())?;
        let last: u32 = last_text.parse().map_err(|_| invalid())?;
        let count_after_first = last.checked_sub(first).ok_or_else(invalid)?;
        if count_after_first as usize >= HOSTS_MAX - numbers.len() {
            return Err(too_many_hosts());
        }
        let width = first_text.len();
        numbers.extend((first..=last).map(|number| format!("{number:0width$}")));
    }
    Ok(numbers)
}

/// Whether the text is an IPv6 address, with an optional zone such as `%eth0`.
fn is_ipv6(text: &str) -> bool {
    let default_zone = "0";
    let (address, zone) = text.split_once('%').unwrap_or((text, default_zone));
    address.parse::<Ipv6Addr>().is_ok() && is_word(zone, "._-")
}
