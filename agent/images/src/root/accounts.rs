//! Writes the files in a container's `/etc` that describe the job's user and configure name
//! resolution.

use super::tree::ImageTree;
use super::{ImageFailure, RootFsInfo, RootFsRequest};
use nix::unistd::{Gid, Group};
use std::path::Path;

/// Files that are copied from the node, since ranks use its network.
const NETWORK_FILES: [&str; 3] = ["/etc/resolv.conf", "/etc/hosts", "/etc/hostname"];
/// How many of the user's groups are written to `/etc/group`. Looking up each group's name may need
/// a query to a service such as LDAP.
const GROUPS_MAX: usize = 32;
/// The size limit of `/etc/environment` in a squashfs image.
const ENVIRONMENT_BYTES_MAX: usize = 32 * 1024;
/// The column of the name in `passwd` and `group` files.
pub(super) const NAME_COLUMN: usize = 0;
/// The column of the uid or gid in `passwd` and `group` files.
pub(super) const ID_COLUMN: usize = 2;

/// Writes the network and account files. Stores the image's shell in `info`, and for a squashfs
/// image also its environment variables.
pub(super) fn write_etc_files(
    tree: &ImageTree,
    request: &RootFsRequest,
    info: &mut RootFsInfo,
) -> Result<(), ImageFailure> {
    info.shell = if tree.exists("/bin/bash") { "/bin/bash" } else { "/bin/sh" }.into();
    for path in NETWORK_FILES.map(Path::new) {
        let replacement = request.hosts_file.as_deref().filter(|_| path.ends_with("hosts"));
        if let Ok(bytes) = std::fs::read(replacement.map_or(path, Path::new)) {
            tree.write_file(path, &bytes)?;
        }
    }
    let user = &request.user;
    let (user_name, (uid, gid), group_ids) = if request.runs_as_root {
        ("root", (0, 0), &[0][..])
    } else {
        (&*user.name, user.uid_and_gid, &*user.groups)
    };
    let passwd_line =
        format!("{user_name}:x:{uid}:{gid}::{}:{}", home_directory(request), info.shell);
    let passwd_text = merge_entries(&tree.read_text("/etc/passwd"), &[passwd_line]);
    tree.write_file(Path::new("/etc/passwd"), passwd_text.as_bytes())?;
    let group_line = |gid: &u32| {
        let group_name =
            if *gid == 0 { "root".into() } else { Group::from_gid(Gid::from(*gid)).ok()??.name };
        Some(format!("{group_name}:x:{gid}:{user_name}"))
    };
    let group_lines: Vec<String> =
        group_ids.iter().take(GROUPS_MAX).filter_map(group_line).collect();
    let group_text = merge_entries(&tree.read_text("/etc/group"), &group_lines);
    tree.write_file(Path::new("/etc/group"), group_text.as_bytes())?;
    if request.is_squashfs {
        info.env = parse_environment(&tree.read_text("/etc/environment"));
    }
    Ok(())
}

/// The user's home directory in the container.
pub(super) fn home_directory(request: &RootFsRequest) -> &str {
    if request.runs_as_root { "/root" } else { &request.user.home }
}

/// Returns the text of a `passwd` or `group` file with `new_lines` appended, and without the old
/// entries that have the same name or id.
fn merge_entries(file_text: &str, new_lines: &[String]) -> String {
    let field = |line: &'_ str, column| line.split(':').nth(column).map(str::to_string);
    let is_replaced = |old_line: &&str| {
        new_lines.iter().any(|new_line| {
            let is_equal_in = |column: usize| field(old_line, column) == field(new_line, column);
            is_equal_in(NAME_COLUMN) || is_equal_in(ID_COLUMN)
        })
    };
    let retained_lines = file_text.lines().filter(|old_line| !is_replaced(old_line));
    let merged_lines = retained_lines.chain(new_lines.iter().map(String::as_str));
    merged_lines.flat_map(|line| [line, "\n"]).collect()
}

/// Parses the `ENV` of a squashfs image, which NVIDIA's enroot writes to `/etc/environment`.
fn parse_environment(text: &str) -> Vec<(String, String)> {
    let is_valid_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    if text.len() > ENVIRONMENT_BYTES_MAX || text.contains('\0') {
        return Vec::new();
    }
    let pairs = text
        .lines()
        .filter_map(|line| line.split_once('='))
        .filter(|(name, _)| is_valid_name(name));
    let unquote = |value: &str| {
        let strip_quotes = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
        strip_quotes('"').or(strip_quotes('\'')).unwrap_or(value).to_string()
    };
    pairs.map(|(name, value)| (name.into(), unquote(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_replaces_entries_with_the_same_name_or_id() {
        let passwd_text =
            "root:x:0:0::/root:/bin/sh\nubuntu:x:1000:1000::/:/bin/sh\nann:x:5:5::/:/bin/sh";
        let entry = "ann:x:1000:7::/home/ann:/bin/sh".to_string();
        assert_eq!(
            merge_entries(passwd_text, std::slice::from_ref(&entry)),
            format!("root:x:0:0::/root:/bin/sh\n{entry}\n")
        );
    }

    #[test]
    fn squashfs_environment_is_parsed_with_and_without_quotes() {
        let parsed = parse_environment("# a=b\nPATH=\"/opt/bin:/bin\"\nFLAGS=-a=1 -b\n");
        let parsed: Vec<_> = parsed.iter().map(|(name, value)| format!("{name} {value}")).collect();
        assert_eq!(parsed, ["PATH /opt/bin:/bin", "FLAGS -a=1 -b"]);
    }
}
