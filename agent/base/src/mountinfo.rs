//! Reads a mount table, which is the file `mountinfo` in `/proc`.

pub use procfs_core::process::MountInfo;
use std::io;
use std::path::Path;

/// The mount table of this process.
pub const OWN_TABLE: &str = "/proc/self/mountinfo";

/// The mounts of the table at `path`, in its order.
///
/// # Errors
/// If the file cannot be read.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<MountInfo>> {
    crate::process::read_kernel_file(path).map(|table| parse(&table))
}

/// Parses a table. The library leaves the kernel's escapes in a mount point, so they are decoded.
#[must_use]
pub fn parse(table: &str) -> Vec<MountInfo> {
    let escapes = [(r"\040", " "), (r"\011", "\t"), (r"\012", "\n"), (r"\134", r"\")];
    let decode = |mount: MountInfo| {
        let escaped = mount.mount_point.to_string_lossy().into_owned();
        let path = escapes.iter().fold(escaped, |path, (escape, text)| path.replace(escape, text));
        MountInfo { mount_point: path.into(), ..mount }
    };
    table.lines().filter_map(|line| MountInfo::from_line(line).ok()).map(decode).collect()
}
