//! Additional devices for containers: the setting `images.devices`.

use std::fmt;
use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// The default patterns: the devices for multi-node NVLink (IMEX), `GDRCopy` and `GPUDirect`
/// Storage (GDS), as in NVIDIA's container toolkit.
pub(crate) const DEFAULT_GPU_DEVICE_PATTERNS: [&str; 3] =
    ["/dev/nvidia-caps-imex-channels", "/dev/gdrdrv", "/dev/nvidia-fs*"];
/// The entries that every container already has in `/dev`.
const STANDARD_DEV_ENTRIES: [&str; 13] = [
    "fd", "full", "null", "ptmx", "pts", "random", "shm", "stderr", "stdin", "stdout", "tty",
    "urandom", "zero",
];
/// The limit on additional devices per container. Further matches are ignored.
const ADDITIONAL_DEVICES_MAX: usize = 256;

/// A path below `/dev`. A trailing `*` matches the rest of the file name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DevicePattern(String);

/// The character devices and directories that the patterns match now. `dev_directory` is the node's
/// `/dev`. GPU-related patterns apply only if the job `has_gpus`. The device files of individual
/// GPUs never match, because a job must get only the files of its own GPUs.
pub(crate) fn matching_devices(
    patterns: &[DevicePattern],
    dev_directory: &Path,
    has_gpus: bool,
) -> Vec<String> {
    let applies_to_job = |pattern: &&DevicePattern| has_gpus || !pattern.is_for_gpus();
    let is_device_or_directory = |path: &PathBuf| {
        path.metadata()
            .is_ok_and(|metadata| metadata.is_dir() || metadata.file_type().is_char_device())
    };
    let paths =
        patterns.iter().filter(applies_to_job).flat_map(|pattern| pattern.expand(dev_directory));
    let relative_name =
        |path: PathBuf| Some(path.strip_prefix(dev_directory).ok()?.to_str()?.to_string());
    let mut names: Vec<String> =
        paths.filter(is_device_or_directory).filter_map(relative_name).collect();
    names.retain(|name| !is_standard_or_gpu_device(name));
    names.sort();
    names.dedup();
    names.iter().take(ADDITIONAL_DEVICES_MAX).map(|name| format!("/dev/{name}")).collect()
}

/// Whether a path relative to `/dev` is a standard device or the device file of one GPU.
fn is_standard_or_gpu_device(path: &str) -> bool {
    let first_component = path.split('/').next().unwrap_or_default();
    let is_gpu = first_component
        .strip_prefix("nvidia")
        .is_some_and(|gpu_number| gpu_number.parse::<u32>().is_ok());
    is_gpu || STANDARD_DEV_ENTRIES.contains(&first_component)
}

impl DevicePattern {
    /// Whether the pattern names devices that only jobs with GPUs get.
    fn is_for_gpus(&self) -> bool {
        self.0.starts_with("/dev/nvidia") || DEFAULT_GPU_DEVICE_PATTERNS.contains(&&*self.0)
    }

    fn expand(&self, dev_directory: &Path) -> Vec<PathBuf> {
        let relative_pattern = self.0.trim_start_matches("/dev/");
        let Some(path_prefix) = relative_pattern.strip_suffix('*') else {
            return vec![dev_directory.join(relative_pattern)];
        };
        let (directory, name_prefix) = path_prefix.rsplit_once('/').unwrap_or(("", path_prefix));
        let entries = fs::read_dir(dev_directory.join(directory)).into_iter().flatten().flatten();
        let entries =
            entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(name_prefix));
        entries.map(|entry| entry.path()).collect()
    }
}

impl FromStr for DevicePattern {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<DevicePattern, &'static str> {
        let text = text.trim_end_matches('/');
        let relative_pattern = text.strip_prefix("/dev/").ok_or("a device must be below /dev")?;
        if relative_pattern.split('/').any(|part| ["", ".", ".."].contains(&part)) {
            return Err("the path must not contain //, . or ..");
        }
        if relative_pattern.strip_suffix('*').unwrap_or(relative_pattern).contains(['*', '?', '['])
        {
            return Err("the only wildcard is a * at the end");
        }
        if is_standard_or_gpu_device(relative_pattern) {
            return Err("containers get the standard devices and their own GPUs automatically");
        }
        Ok(DevicePattern(text.into()))
    }
}

impl fmt::Display for DevicePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    /// The names that match in a mock `/dev`, separated by spaces. Its devices are links to
    /// `/dev/null`.
    fn matching_names(patterns: &[&str], has_gpus: bool) -> String {
        let dev = tempfile::tempdir().unwrap();
        for name in ["nvidia0", "nvidia-fs0", "nvidia-fs1", "gdrdrv", "xpmem", "null"] {
            symlink("/dev/null", dev.path().join(name)).unwrap();
        }
        fs::create_dir(dev.path().join("nvidia-caps-imex-channels")).unwrap();
        fs::write(dev.path().join("nvidia-fs.txt"), "").unwrap();
        let patterns: Vec<DevicePattern> =
            patterns.iter().map(|pattern| pattern.parse().unwrap()).collect();
        matching_devices(&patterns, dev.path(), has_gpus).join(" ").replace("/dev/", "")
    }

    #[test]
    fn gpu_jobs_get_imex_gdrcopy_and_gds_by_default() {
        let expected = "gdrdrv nvidia-caps-imex-channels nvidia-fs0 nvidia-fs1";
        let has_gpus = true;
        assert_eq!(matching_names(&DEFAULT_GPU_DEVICE_PATTERNS, has_gpus), expected);
        let has_gpus = false;
        assert_eq!(matching_names(&DEFAULT_GPU_DEVICE_PATTERNS, has_gpus), "");
        assert_eq!(matching_names(&["/dev/xpmem", "/dev/absent", "/dev/xp*"], has_gpus), "xpmem");
    }

    #[test]
    fn a_wildcard_exposes_no_gpu_and_replaces_no_standard_device() {
        let has_gpus = true;
        assert_eq!(
            matching_names(&["/dev/n*"], has_gpus),
            "nvidia-caps-imex-channels nvidia-fs0 nvidia-fs1"
        );
        for invalid_pattern in
            ["/etc", "/dev", "/dev/../etc", "/dev/*/a", "/dev/nvidia3", "/dev/shm/a"]
        {
            assert!(invalid_pattern.parse::<DevicePattern>().is_err(), "{invalid_pattern}");
        }
    }
}
