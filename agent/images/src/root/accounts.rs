//! What programs read in `/etc` of an image: who the job's user is, and how names are looked up.

use super::tree::Tree;
use super::{Failure, Order, RootInfo};
use nix::unistd::{Gid, Group};
use std::path::Path;

/// Copies of the node's own: ranks are on its network.
const NETWORK: [&str; 3] = ["/etc/resolv.conf", "/etc/hosts", "/etc/hostname"];
/// Groups of the user that get a name; a directory service is asked for each.
const GROUPS_MAX: usize = 32;
/// Bytes of the variables of a squashfs.
const ENVIRONMENT_BYTES_MAX: usize = 32 * 1024;

/// Writes them, and tells what the image has for its user.
pub(super) fn write(tree: &Tree, order: &Order, made: &mut RootInfo) -> Result<(), Failure> {
    made.shell = if tree.has("/bin/bash") { "/bin/bash" } else { "/bin/sh" }.into();
    for path in NETWORK.map(Path::new) {
        std::fs::read(path).map_or(Ok(()), |bytes| tree.write(path, &bytes))?;
    }
    let (name, (uid, gid), groups) = match &order.user {
        _ if order.as_root => ("root", (0, 0), &[0][..]),
        user => (&*user.name, user.ids, &*user.groups),
    };
    let line = format!("{name}:x:{uid}:{gid}::{}:{}", home(order), made.shell);
    let users = with(&tree.read("/etc/passwd"), &[line]);
    tree.write(Path::new("/etc/passwd"), users.as_bytes())?;
    let named = |gid: &u32| {
        let group =
            if *gid == 0 { "root".into() } else { Group::from_gid(Gid::from(*gid)).ok()??.name };
        Some(format!("{group}:x:{gid}:{name}"))
    };
    let lines: Vec<String> = groups.iter().take(GROUPS_MAX).filter_map(named).collect();
    tree.write(Path::new("/etc/group"), with(&tree.read("/etc/group"), &lines).as_bytes())?;
    if order.is_squashed {
        made.env = variables(&tree.read("/etc/environment"));
    }
    Ok(())
}

/// Where the user is at home inside.
pub(super) fn home(order: &Order) -> &str {
    if order.as_root { "/root" } else { &order.user.home }
}

/// A list of users or groups with these lines, in place of those that have their names or numbers.
fn with(list: &str, lines: &[String]) -> String {
    let field = |line: &'_ str, at| line.split(':').nth(at).map(str::to_string);
    let is_replaced = |old: &&str| {
        lines.iter().any(|new| [0, 2].into_iter().any(|at| field(old, at) == field(new, at)))
    };
    let kept = list.lines().filter(|old| !is_replaced(old));
    kept.chain(lines.iter().map(String::as_str)).flat_map(|line| [line, "\n"]).collect()
}

/// The `ENV` of an image, as enroot writes it down.
fn variables(text: &str) -> Vec<(String, String)> {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    let lines =
        text.lines().filter(|_| text.len() <= ENVIRONMENT_BYTES_MAX && !text.contains('\0'));
    let pairs = lines.filter_map(|line| line.split_once('=')).filter(|(name, _)| is_name(name));
    let plain = |value: &str| {
        let inner = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
        inner('"').or(inner('\'')).unwrap_or(value).to_string()
    };
    pairs.map(|(name, value)| (name.into(), plain(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_takes_the_place_of_whoever_has_the_name_or_the_number() {
        let list = "root:x:0:0::/root:/bin/sh\nubuntu:x:1000:1000::/:/bin/sh\nann:x:5:5::/:/bin/sh";
        let own = "ann:x:1000:7::/home/ann:/bin/sh".to_string();
        assert_eq!(
            with(list, std::slice::from_ref(&own)),
            format!("root:x:0:0::/root:/bin/sh\n{own}\n")
        );
    }

    #[test]
    fn variables_of_a_squashfs_are_read_with_and_without_quotes() {
        let found = variables("# a=b\nPATH=\"/opt/bin:/bin\"\nFLAGS=-a=1 -b\n");
        let found: Vec<_> = found.iter().map(|(name, value)| format!("{name} {value}")).collect();
        assert_eq!(found, ["PATH /opt/bin:/bin", "FLAGS -a=1 -b"]);
    }
}
