//! The node's NCCL configuration. VM images for GPUs use it to describe the machine's topology.
//! Without that description, NCCL silently uses slower paths between the GPUs and the network.

use super::tree::TEXT_BYTES_MAX;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The file from which NCCL reads the defaults of its variables.
const CONFIG_PATH: &str = "/etc/nccl.conf";
/// The variables whose value is a file that NCCL reads.
const FILE_VARIABLES: [&str; 2] = ["NCCL_TOPO_FILE", "NCCL_GRAPH_FILE"];
/// The mode bit that lets every user read a file.
const OTHER_READ: u32 = 0o004;

/// The paths of the configuration file and of the files that it names. Files that are missing, or
/// that not every user may read, are omitted.
pub(super) fn node_files() -> Vec<String> {
    if !is_public_file(CONFIG_PATH) {
        return Vec::new();
    }
    let named_files = FILE_VARIABLES.into_iter().filter_map(configured_value);
    let named_files = named_files.filter(|path| is_public_file(path));
    std::iter::once(CONFIG_PATH.to_string()).chain(named_files).collect()
}

/// The value that the node's configuration file gives to a variable of NCCL.
#[must_use]
pub fn configured_value(variable: &str) -> Option<String> {
    let file = is_public_file(CONFIG_PATH).then(|| File::open(CONFIG_PATH))?.ok()?;
    let mut bytes = Vec::new();
    file.take(TEXT_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    // NCCL uses the first line that sets a variable.
    text.lines().find_map(|line| line.strip_prefix(variable)?.strip_prefix('=')).map(String::from)
}

fn is_public_file(path: &str) -> bool {
    Path::new(path).is_absolute()
        && fs::metadata(path).is_ok_and(|metadata| {
            metadata.is_file() && metadata.permissions().mode() & OTHER_READ != 0
        })
}
