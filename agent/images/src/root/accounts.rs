//! Writes the files in a container's `/etc` that describe the job's user and configure name
//! resolution.

use super::tree::Tree;
use super::{Failure, RootInfo, RootRequest};
use nix::unistd::{Gid, Group};
use std::path::Path;

/// Files that are copied from the node, since ranks use its network.
const NETWORK_FILES: [&str; 3] = ["/etc/resolv.conf", "/etc/hosts", "/etc/hostname"];
/// How many of the user's groups get a name. Each may need a query to a directory service.
const GROUPS_MAX: usize = 32;
/// The size limit of `/etc/environment` in a squashfs image.
const ENVIRONMENT_BYTES_MAX: usize = 32 * 1024;

/// Writes the network and account files. Records the image's shell, and the variables of a
/// squashfs, in `info`.
pub(super) fn write(tree: &Tree, order: &RootRequest, info: &mut RootInfo) -> Result<(), Failure> {
    info.shell = if tree.has("/bin/bash") { "/bin/bash" } else { "/bin/sh" }.into();
    for path in NETWORK_FILES.map(Path::new) {
        std::fs::read(path).map_or(Ok(()), |bytes| tree.write(path, &bytes))?;
    }
    let (name, (uid, gid), groups) = match &order.user {
        _ if order.as_root => ("root", (0, 0), &[0][..]),
        user => (&*user.name, user.ids, &*user.groups),
    };
    let line = format!("{name}:x:{uid}:{gid}::{}:{}", home(order), info.shell);
    let users = with_entries(&tree.read("/etc/passwd"), &[line]);
    tree.write(Path::new("/etc/passwd"), users.as_bytes())?;
    let group_line = |gid: &u32| {
        let group =
            if *gid == 0 { "root".into() } else { Group::from_gid(Gid::from(*gid)).ok()??.name };
        Some(format!("{group}:x:{gid}:{name}"))
    };
    let lines: Vec<String> = groups.iter().take(GROUPS_MAX).filter_map(group_line).collect();
    tree.write(Path::new("/etc/group"), with_entries(&tree.read("/etc/group"), &lines).as_bytes())?;
    if order.is_squashed {
        info.env = variables(&tree.read("/etc/environment"));
    }
    Ok(())
}

/// The user's home directory in the container.
pub(super) fn home(order: &RootRequest) -> &str {
    if order.as_root { "/root" } else { &order.user.home }
}

/// Adds `lines` to a `passwd` or `group` file, replacing the entries with the same name or id.
fn with_entries(list: &str, lines: &[String]) -> String {
    let field = |line: &'_ str, column| line.split(':').nth(column).map(str::to_string);
    let is_replaced = |old: &&str| {
        lines
            .iter()
            .any(|new| [0, 2].into_iter().any(|column| field(old, column) == field(new, column)))
    };
    let kept = list.lines().filter(|old| !is_replaced(old));
    kept.chain(lines.iter().map(String::as_str)).flat_map(|line| [line, "\n"]).collect()
}

/// Parses the `ENV` of an image, as enroot writes it to `/etc/environment`.
fn variables(text: &str) -> Vec<(String, String)> {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    let lines =
        text.lines().filter(|_| text.len() <= ENVIRONMENT_BYTES_MAX && !text.contains('\0'));
    let pairs = lines.filter_map(|line| line.split_once('=')).filter(|(name, _)| is_name(name));
    let unquote = |value: &str| {
        let inner = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
        inner('"').or(inner('\'')).unwrap_or(value).to_string()
    };
    pairs.map(|(name, value)| (name.into(), unquote(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_replaces_entries_with_the_same_name_or_id() {
        let list = "root:x:0:0::/root:/bin/sh\nubuntu:x:1000:1000::/:/bin/sh\nann:x:5:5::/:/bin/sh";
        let entry = "ann:x:1000:7::/home/ann:/bin/sh".to_string();
        assert_eq!(
            with_entries(list, std::slice::from_ref(&entry)),
            format!("root:x:0:0::/root:/bin/sh\n{entry}\n")
        );
    }

    #[test]
    fn variables_of_a_squashfs_are_read_with_and_without_quotes() {
        let found = variables("# a=b\nPATH=\"/opt/bin:/bin\"\nFLAGS=-a=1 -b\n");
        let found: Vec<_> = found.iter().map(|(name, value)| format!("{name} {value}")).collect();
        assert_eq!(found, ["PATH /opt/bin:/bin", "FLAGS -a=1 -b"]);
    }
}
