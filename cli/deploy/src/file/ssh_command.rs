//! A pasted `ssh` command, such as `ssh -p 2222 root@192.0.2.4`, which GPU rental sites show.

use super::destination::{self, parse_jump, parse_login, parse_port};
use super::reader::{Mistake, resolve_local_file};
use super::{Source, SshTarget, ssh};
use yard_common::spec::split_shell_words;

/// The flags with a value. `-L`, `-R` and `-D` forward ports, and are ignored.
const VALUE_FLAGS: &str = "pilJFoLRD";
/// The flags without a value. They only concern an interactive session, and are ignored.
const SESSION_FLAGS: &str = "AaCNqTtvXxY";

/// Parses the text after `ssh`. As in OpenSSH, flags may follow the destination.
pub(super) fn parse(
    source: Source<'_>,
    arguments: &str,
    warnings: &mut Vec<Mistake>,
) -> Result<SshTarget, Mistake> {
    let fix = "write `ssh [-p PORT] [-i KEY] [-J JUMP] [-F FILE] [-o KEY=VALUE] USER@HOST`";
    let words = split_shell_words(arguments).ok_or_else(|| {
        Mistake::new("the ssh command has an unclosed quote, a backslash or a backtick", fix)
    })?;
    let mut words = words.iter().map(String::as_str);
    let mut settings = SshTarget::default();
    let mut target = None;
    while let Some(word) = words.next() {
        let Some(flags) = word.strip_prefix('-') else {
            if target.is_some() {
                return Err(Mistake::in_value(word, "follows the host of the ssh command", fix));
            }
            target = Some(destination::parse(word)?);
            continue;
        };
        let ignored = Mistake::in_value(word, "of the ssh command is ignored", "remove it");
        if !flags.is_empty() && flags.chars().all(|flag| SESSION_FLAGS.contains(flag)) {
            warnings.push(ignored);
            continue;
        }
        let Some(attached_value) = flags.strip_prefix(|flag| VALUE_FLAGS.contains(flag)) else {
            return Err(Mistake::in_value(word, "is not supported in an ssh command", fix));
        };
        let value = Some(attached_value).filter(|value| !value.is_empty()).or_else(|| words.next());
        let value = value.ok_or_else(|| Mistake::in_value(word, "has no value", fix))?;
        match &flags[..1] {
            "p" => settings.port = Some(parse_port(value)?),
            "l" => settings.user = Some(parse_login(value)?),
            "i" => settings.identity_file = Some(resolve_local_file(source, value)?),
            "F" => settings.config_file = Some(resolve_local_file(source, value)?),
            "J" => settings.jump = Some(parse_jump(value)?),
            "o" => settings.options.push(ssh::parse_option(value)?),
            _ => warnings.push(ignored),
        }
    }
    let target = target.ok_or_else(|| Mistake::new("the ssh command has no host", fix))?;
    ssh::check_no_conflict(&target, &settings)?;
    Ok(ssh::with_defaults(target, &settings))
}
