//! The settings with which a unit waits for the disks of its directories.
//!
//! A mount with `nofail` is not ordered before `local-fs.target`, so a unit must name it.
//! `RequiresMountsFor=` would cancel the start for good once the device has timed out, without
//! marking the unit as failed, and knows nothing of a disk that a script mounts. So the unit only
//! wants the mounts, and then fails and restarts until its files are there.

use std::path::Path;

/// The `[Unit]` lines that start and await each mount that may contain one of these paths, as
/// `WantsMountsFor=` does from systemd 256 on. systemd ignores the units that do not exist.
pub(super) fn dependencies<'a>(paths: impl IntoIterator<Item = &'a Path>) -> String {
    let mut units: Vec<String> =
        paths.into_iter().flat_map(Path::ancestors).filter_map(mount_unit_name).collect();
    units.sort();
    units.dedup();
    let units = units.join(" ");
    format!(
        "# Wait for these disks, if they exist, even with nofail.\nWants={units}\nAfter={units}"
    )
}

/// The `[Service]` line that fails the start, and says why, while `path` is missing. The prefix `+`
/// runs it outside the sandbox, which cannot be set up without the directory.
pub(super) fn existence_check(path: &Path) -> String {
    let path = path.display();
    format!(
        "ExecStartPre=+/bin/sh -c 'test -e {path} || \
         {{ echo \"waiting for {path}: is its disk mounted?\"; sleep 2; exit 1; }}'"
    )
}

/// The unit of a mount point that `unit::check_path` accepts, as `systemd-escape --path` names it;
/// `None` for the root.
fn mount_unit_name(path: &Path) -> Option<String> {
    let names: Vec<_> = path.iter().skip(1).map(|name| name.to_string_lossy()).collect();
    let escape = |(index, character): (usize, char)| match character {
        '/' => "-".to_string(),
        '.' if index > 0 => ".".to_string(),
        _ if character.is_ascii_alphanumeric() || character == '_' => character.to_string(),
        _ => format!("\\x{:02x}", u32::from(character)),
    };
    let name: String = names.join("/").char_indices().map(escape).collect();
    (!name.is_empty()).then(|| format!("{name}.mount"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_ancestor_is_a_possible_mount_point() {
        let text = dependencies(["/data/yard-1.d/", "/data", "/.a/b+c"].map(Path::new));
        let units = r"\x2ea-b\x2bc.mount \x2ea.mount data-yard\x2d1.d.mount data.mount";
        assert!(text.ends_with(&format!("\nWants={units}\nAfter={units}")), "{text}");
    }
}
