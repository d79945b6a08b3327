//! The SSH settings: the section `ssh`, and the same keys in a host's entry.

use super::SshTarget;
use super::destination::{is_word, parse_jump, parse_login, parse_port};
use super::reader::{Field, Mistake, Reader};
use std::fmt::Display;

pub(super) const KEYS: [&str; 6] =
    ["user", "port", "identity_file", "jump", "config_file", "options"];

/// Reads the section `ssh`.
pub(super) fn read_defaults(reader: &mut Reader<'_>, root: &Field<'_>) -> SshTarget {
    let Some(section) = root.get("ssh") else { return SshTarget::default() };
    reader.check_keys(&section, &KEYS);
    read_settings(reader, &section)
}

/// Reads the [`KEYS`] of a mapping. The result has no host.
pub(super) fn read_settings(reader: &mut Reader<'_>, mapping: &Field<'_>) -> SshTarget {
    let jump = mapping.get("jump").map(|field| {
        let hops = field.items();
        let hops: Vec<_> = hops.iter().filter_map(|hop| reader.parsed(hop, parse_jump)).collect();
        let jump = hops.join(",");
        if jump.contains(',') && jump.split(',').any(|hop| hop.eq_ignore_ascii_case("none")) {
            let message = "`none` cannot be combined with jump hosts";
            reader.error(&field, Mistake::new(message, "write either `none` or the jump hosts"));
        }
        jump
    });
    let options = mapping.get("options").map(|field| read_options(reader, &field));
    SshTarget {
        host: String::new(),
        user: mapping.get("user").and_then(|field| reader.parsed(&field, parse_login)),
        port: mapping.get("port").and_then(|field| reader.parsed(&field, parse_port)),
        identity_file: mapping.get("identity_file").and_then(|field| reader.local_file(&field)),
        jump: jump.filter(|jump| !jump.is_empty()),
        config_file: mapping.get("config_file").and_then(|field| reader.local_file(&field)),
        options: options.unwrap_or_default(),
    }
}

/// Parses `KEY=VALUE` or `KEY VALUE`, and returns it as `KEY=VALUE`.
pub(super) fn parse_option(text: &str) -> Result<String, Mistake> {
    let (key, value) = text.trim().split_once(['=', ' ']).unwrap_or((text, ""));
    let value = value.trim_start_matches(['=', ' ']);
    let allowed_punctuation = "";
    if !is_word(key, allowed_punctuation) || value.is_empty() || value.contains(char::is_control) {
        let fix = "write a keyword of ssh_config and its value, as in `ConnectTimeout: 30`";
        return Err(Mistake::in_value(text, "is not an SSH option", fix));
    }
    Ok(format!("{key}={value}"))
}

/// Fills the unset settings of `target` from `defaults`.
pub(super) fn with_defaults(target: SshTarget, defaults: &SshTarget) -> SshTarget {
    let keyword = |option: &str| option.split('=').next().map(str::to_ascii_lowercase);
    let is_unset =
        |default: &&String| target.options.iter().all(|option| keyword(option) != keyword(default));
    let default_options: Vec<_> = defaults.options.iter().filter(is_unset).cloned().collect();
    SshTarget {
        host: target.host,
        user: target.user.or_else(|| defaults.user.clone()),
        port: target.port.or(defaults.port),
        identity_file: target.identity_file.or_else(|| defaults.identity_file.clone()),
        jump: target.jump.or_else(|| defaults.jump.clone()),
        config_file: target.config_file.or_else(|| defaults.config_file.clone()),
        options: [target.options, default_options].concat(),
    }
}

/// Checks that a destination such as `ann@a:22` does not contradict the `settings` that are given
/// with it, as keys of its entry or as flags of its `ssh` command.
pub(super) fn check_no_conflict(target: &SshTarget, settings: &SshTarget) -> Result<(), Mistake> {
    check_same("user", target.user.as_ref(), settings.user.as_ref())?;
    check_same("port", target.port, settings.port)?;
    check_same("jump host", target.jump.as_ref(), settings.jump.as_ref())
}

fn check_same<T: PartialEq + Display>(
    setting: &str,
    first: Option<T>,
    second: Option<T>,
) -> Result<(), Mistake> {
    match first.zip(second) {
        Some((first, second)) if first != second => {
            let message = format!("the {setting} is both `{first}` and `{second}`");
            Err(Mistake::new(message, "keep one of the two"))
        }
        _ => Ok(()),
    }
}

fn read_options(reader: &mut Reader<'_>, field: &Field<'_>) -> Vec<String> {
    if !field.is_mapping() {
        return field.items().iter().filter_map(|item| reader.parsed(item, parse_option)).collect();
    }
    let entries = field.entries();
    let options = entries.iter().filter(|(_, entry)| !entry.node.is_null());
    options
        .filter_map(|(key, entry)| {
            reader.parsed(entry, |value| parse_option(&format!("{key}={value}")))
        })
        .collect()
}
