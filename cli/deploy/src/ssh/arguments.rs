//! The arguments of `ssh`. Defaults for timeouts, host keys and connection sharing apply only if
//! the user's SSH configuration does not set them.

use crate::file::SshTarget;
use crate::shell;
use std::collections::BTreeMap;
use std::path::Path;

/// The settings that apply to a host, as `ssh -G` prints them.
#[derive(Debug, Default)]
pub(super) struct EffectiveConfig(BTreeMap<String, String>);

impl EffectiveConfig {
    pub(super) fn parse(text: &str) -> EffectiveConfig {
        let pairs = text.lines().filter_map(|line| line.split_once(' '));
        EffectiveConfig(pairs.map(|(key, value)| (key.to_string(), value.to_string())).collect())
    }

    /// The value of the lowercase `key`; `None` if it is unset or switched off.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str).filter(|value| !["none", "0"].contains(value))
    }
}

/// The arguments that the cluster file asks for, without the destination.
pub(super) fn for_target(target: &SshTarget) -> Vec<String> {
    let mut arguments = shared_with_jump_host(target);
    arguments.extend(target.user.iter().map(|user| format!("-oUser={user}")));
    arguments.extend(target.port.iter().map(|port| format!("-oPort={port}")));
    if target.is_direct() {
        // `ssh` uses the first value, so this also overrides a jump host among the file's options.
        arguments.insert(0, "-oProxyCommand=none".into());
    } else {
        arguments.extend(target.jump.iter().map(|jump| jump_option(target, jump)));
    }
    arguments
}

fn shared_with_jump_host(target: &SshTarget) -> Vec<String> {
    let mut arguments = Vec::new();
    arguments.extend(target.config_file.iter().map(|path| format!("-F{}", path.display())));
    arguments.extend(target.identity_file.iter().map(|path| format!("-i{}", path.display())));
    arguments.extend(target.options.iter().map(|option| format!("-o{option}")));
    arguments
}

/// The `ProxyCommand` option that is equivalent to `ProxyJump`. Unlike `ProxyJump`, it also uses
/// the cluster file's identity file and SSH options when it connects to the jump host.
fn jump_option(target: &SshTarget, jump: &str) -> String {
    let last_hop = for_jump_hosts(target, jump).pop().unwrap_or_default();
    format!("-oProxyCommand=ssh -W '[%h]:%p' {}", shell::join(last_hop).replace('%', "%%"))
}

/// For each host in the comma-separated list `jump`, the arguments that connect to that host
/// through the hosts before it.
pub(super) fn for_jump_hosts(target: &SshTarget, jump: &str) -> Vec<Vec<String>> {
    let hops: Vec<&str> = jump.split(',').collect();
    let for_hop = |index: usize| {
        let mut arguments = shared_with_jump_host(target);
        if index > 0 {
            arguments.push(format!("-J{}", hops[..index].join(",")));
        }
        arguments.push(format!("ssh://{}", hops[index].trim_start_matches("ssh://")));
        arguments
    };
    (0..hops.len()).map(for_hop).collect()
}

/// The arguments that make connections fast and keep them from hanging. The socket of a shared
/// connection is `control_path`.
pub(super) fn defaults(config: &EffectiveConfig, control_path: &Path) -> Vec<String> {
    let mut options = vec!["RequestTTY=no", "RemoteCommand=none", "ClearAllForwardings=yes"];
    if config.get("connecttimeout").is_none() {
        options.push("ConnectTimeout=20");
    }
    if config.get("serveraliveinterval").is_none() {
        options.push("ServerAliveInterval=15");
    }
    // Accept unknown host keys, since every new VM has one. A changed host key is still refused.
    if config.get("stricthostkeychecking") == Some("ask") {
        options.push("StrictHostKeyChecking=accept-new");
    }
    let control_path = format!("ControlPath={}", control_path.display());
    if config.get("controlpath").is_none() {
        options.extend(["ControlMaster=auto", "ControlPersist=30m", &control_path]);
    }
    options.into_iter().map(|option| format!("-o{option}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_users_settings_are_kept() {
        let defaults_for =
            |text| defaults(&EffectiveConfig::parse(text), Path::new("/s")).join(" ");
        let unset = defaults_for("stricthostkeychecking ask\nconnecttimeout none\n");
        for option in ["accept-new", "ConnectTimeout", "ControlPath=/s"] {
            assert!(unset.contains(option), "{unset}");
        }
        let set = defaults_for("stricthostkeychecking true\nconnecttimeout 5\ncontrolpath /c\n");
        for option in ["accept-new", "ConnectTimeout", "Control"] {
            assert!(!set.contains(option), "{set}");
        }
    }

    #[test]
    fn the_identity_file_applies_to_jump_hosts_but_the_port_does_not() {
        let target = SshTarget {
            host: "n1".into(),
            port: Some(2222),
            identity_file: Some("/my keys/100%".into()),
            jump: Some("gate,ann@bastion:22".into()),
            ..SshTarget::default()
        };
        let proxy =
            "-oProxyCommand=ssh -W '[%h]:%p' '-i/my keys/100%%' -Jgate ssh://ann@bastion:22";
        assert_eq!(for_target(&target), ["-i/my keys/100%", "-oPort=2222", proxy]);
    }

    #[test]
    fn the_jump_host_none_connects_directly() {
        let target = SshTarget { jump: Some("none".into()), ..SshTarget::default() };
        assert_eq!(for_target(&target), ["-oProxyCommand=none"]);
    }
}
