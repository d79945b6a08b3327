//! The facts about one host, and the script that collects them.

use super::accounts::derived_uid;
use super::storage::{self, Storage};
use super::{interfaces, records, with_arguments};
use crate::file::Role;
use crate::program::parse_glibc_version;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// How long the script waits for cloud-init and systemd to finish booting.
pub(super) const BOOT_WAIT_S: u64 = 240;

/// The facts about one host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostFacts {
    pub(crate) hostname: String,
    /// `/etc/machine-id`, which clones of one disk image may share.
    pub(crate) machine_id: String,
    /// Identifies the current boot. The containers of one machine share this ID.
    pub(crate) boot_id: String,
    pub(crate) pid_namespace: String,
    /// As `uname -s` prints it.
    pub(crate) kernel: String,
    /// As `uname -m` prints it.
    pub(crate) architecture: String,
    /// The name of process 1.
    pub(crate) init: String,
    /// The version of systemd, if it manages the host.
    pub(crate) systemd: Option<u32>,
    /// Whether cloud-init was still running when the wait for it expired.
    pub(crate) is_cloud_init_running: bool,
    /// The version of the C library, if it is glibc.
    pub(crate) glibc: Option<(u32, u32)>,
    pub(crate) has_cgroup_v2: bool,
    /// The offset of the host's clock from this computer's; positive if the host's is ahead. A
    /// difference that the connection's delay can explain is not counted.
    pub(crate) clock_offset_ms: i64,
    /// Whether an NTP service is enabled, if known.
    pub(crate) is_ntp_enabled: Option<bool>,
    pub(crate) is_clock_synchronized: bool,
    /// The addresses at which other hosts may reach it, best first.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) listening_ports: BTreeSet<u16>,
    /// The daemons whose units are active, or are starting or stopping.
    pub(crate) running_roles: BTreeSet<Role>,
    /// The number of GPUs that a working driver reports.
    pub(crate) gpu_count: usize,
    pub(crate) nvidia: NvidiaFacts,
    /// The file system of `/usr/local/bin`.
    pub(crate) program_directory: Option<FileSystem>,
    /// The directories of its daemons.
    pub(crate) storage: Vec<Storage>,
    /// Whether `/etc/environment` sets an HTTP proxy.
    pub(crate) has_system_proxy: bool,
    /// Whether the unit of one of its daemons sets an HTTP proxy, apart from the cluster file's.
    pub(crate) has_unit_proxy: bool,
    pub(crate) missing_tools: BTreeSet<String>,
    /// Whether `/usr/bin/yard` exists, as the `.deb` and the `.rpm` install it.
    pub(crate) has_packaged_program: bool,
    /// For each user in the cluster file whose account exists on the host, the account's UID.
    pub(crate) accounts: BTreeMap<String, u32>,
    /// The UIDs that are known to be in use. These are the ones in `/etc/passwd`, and any default
    /// UID of a user's account (`derived_uid`) that a directory service has assigned.
    pub(crate) used_uids: BTreeSet<u32>,
    /// The existing groups that have the name of a missing account.
    pub(crate) groups: BTreeSet<String>,
    /// For each missing account whose home directory already exists, the UID of that directory.
    pub(crate) home_owners: BTreeMap<String, u32>,
}

/// The NVIDIA GPUs of a host, and their driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NvidiaFacts {
    pub(crate) pci_gpu_count: usize,
    /// The number of GPUs that the kernel module manages.
    pub(crate) driver_gpu_count: usize,
    /// The number of GPUs that `nvidia-smi` lists, if it works.
    pub(crate) listed_gpu_count: Option<usize>,
    /// The message with which `nvidia-smi` fails.
    pub(crate) listing_error: Option<String>,
    /// The version of the loaded kernel module.
    pub(crate) driver_version: Option<String>,
    /// The version in the file name of the NVML library.
    pub(crate) nvml_version: Option<String>,
}

/// The file system that holds a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileSystem {
    pub(crate) free_bytes: u64,
    pub(crate) is_read_only: bool,
    pub(crate) is_noexec: bool,
}

/// Returns the script whose output [`HostFacts::parse`] reads. The script looks up these accounts.
/// On a host that is booting, it first waits for up to [`BOOT_WAIT_S`].
pub(crate) fn facts_script(accounts: &[String]) -> String {
    let accounts = accounts.iter().flat_map(|name| [name.clone(), derived_uid(name).to_string()]);
    with_arguments(include_str!("facts.sh"), [BOOT_WAIT_S.to_string()].into_iter().chain(accounts))
}

impl HostFacts {
    /// Parses the output of [`facts_script`], which ran between two readings of the local wall
    /// clock. Unknown lines, such as those of a shell profile, are ignored.
    pub(crate) fn parse(
        output: &str,
        local_before_ms: u64,
        local_after_ms: u64,
    ) -> Result<HostFacts, String> {
        if !records(output).any(|(key, _)| key == "end") {
            return Err("cannot collect the host's facts: the output is incomplete".to_string());
        }
        let mut facts = HostFacts {
            addresses: interfaces::addresses(output),
            storage: storage::parse(output),
            ..HostFacts::default()
        };
        for (key, value) in records(output) {
            facts.record(key, &value, local_before_ms, local_after_ms).ok_or_else(|| {
                format!("cannot collect the host's facts: \"{value}\" is not a valid {key}")
            })?;
            facts.nvidia.record(key, &value);
        }
        facts.gpu_count = facts.nvidia.usable_gpu_count();
        Ok(facts)
    }

    /// Stores one line of the output. Returns `None` if its value is invalid.
    fn record(&mut self, key: &str, value: &str, before_ms: u64, after_ms: u64) -> Option<()> {
        match key {
            "hostname" => self.hostname = value.to_string(),
            "machine_id" => self.machine_id = value.to_string(),
            "boot_id" => self.boot_id = value.to_string(),
            "pid_namespace" => self.pid_namespace = value.to_string(),
            "kernel" => self.kernel = value.to_string(),
            "architecture" => self.architecture = value.to_string(),
            "init" => self.init = value.to_string(),
            "systemd" => {
                let mut numbers = value.split(|character: char| !character.is_ascii_digit());
                self.systemd = Some(numbers.find_map(|number| number.parse().ok())?);
            }
            "cloud_init_running" => self.is_cloud_init_running = true,
            "glibc" => self.glibc = parse_glibc_version(value),
            "cgroup_file_system" => self.has_cgroup_v2 = value == "cgroup2fs",
            "clock" => self.clock_offset_ms = clock_offset_ms(value, before_ms, after_ms)?,
            "ntp" => self.is_ntp_enabled = Some(value == "yes"),
            "ntp_synchronized" => self.is_clock_synchronized = value == "yes",
            "listening_port" => self.listening_ports.extend(value.parse::<u16>()),
            "running" => {
                self.running_roles.extend(Role::ALL.iter().find(|role| role.name() == value));
            }
            "program_directory" => self.program_directory = Some(FileSystem::parse(value)?),
            "system_proxy" => self.has_system_proxy = true,
            "unit_proxy" => self.has_unit_proxy = true,
            "missing_tool" => self.missing_tools.extend([value.to_string()]),
            "packaged_program" => self.has_packaged_program = true,
            "account" => self.accounts.extend([parse_uid_and_name(value)?]),
            "home" => self.home_owners.extend([parse_uid_and_name(value)?]),
            "group" => self.groups.extend([value.to_string()]),
            // `/etc/passwd` may have lines without a UID, such as those for NIS.
            "used_uid" => self.used_uids.extend(value.parse::<u32>()),
            _ => {}
        }
        Some(())
    }
}

impl NvidiaFacts {
    fn record(&mut self, key: &str, value: &str) {
        match key {
            "pci_gpu" => self.pci_gpu_count += 1,
            "driver_gpu" => self.driver_gpu_count += 1,
            "nvidia_smi" => {
                *self.listed_gpu_count.get_or_insert(0) += usize::from(value.starts_with("GPU "));
            }
            "nvidia_smi_error" => self.listing_error = Some(value.to_string()),
            "gpu_driver" => self.driver_version = Some(value.to_string()),
            "nvml_library" => {
                self.nvml_version = value.rsplit_once(".so.").map(|(_, version)| version.into());
            }
            _ => {}
        }
    }

    /// The agent needs only NVML, so a host without `nvidia-smi` can have usable GPUs.
    fn usable_gpu_count(&self) -> usize {
        let works = self.listing_error.is_none() && self.driver_version == self.nvml_version;
        self.listed_gpu_count.unwrap_or(if works { self.driver_gpu_count } else { 0 })
    }
}

impl FileSystem {
    /// Parses `FREE_BLOCKS BLOCK_BYTES [MOUNT_OPTIONS]`.
    pub(super) fn parse(value: &str) -> Option<FileSystem> {
        let mut fields = value.split([' ', ',']);
        let free_blocks: u64 = fields.next()?.parse().ok()?;
        let block_bytes: u64 = fields.next()?.parse().ok()?;
        let options: Vec<_> = fields.collect();
        Some(FileSystem {
            free_bytes: free_blocks.saturating_mul(block_bytes),
            is_read_only: options.contains(&"ro"),
            is_noexec: options.contains(&"noexec"),
        })
    }
}

/// Parses `UID NAME` into a map entry, with the name as its key.
fn parse_uid_and_name(value: &str) -> Option<(String, u32)> {
    let (uid, name) = value.split_once(' ')?;
    Some((name.to_string(), uid.parse().ok()?))
}

/// Computes [`HostFacts::clock_offset_ms`] from `WALL_MS ELAPSED_MS`. The script read the host's
/// clock after it had run for `ELAPSED_MS`. So a correct clock reads between `local_before_ms` plus
/// that time and `local_after_ms`. The offset is the distance from this range, so that neither a
/// slow connection nor the boot wait counts as an offset.
fn clock_offset_ms(value: &str, local_before_ms: u64, local_after_ms: u64) -> Option<i64> {
    let (wall_ms, elapsed_ms) = value.split_once(' ')?;
    let wall_ms: u64 = wall_ms.parse().ok()?;
    let earliest_ms = local_before_ms.saturating_add(elapsed_ms.parse().ok()?);
    wall_ms.checked_signed_diff(wall_ms.max(earliest_ms).min(local_after_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preflight::fixtures::{HEALTHY_OUTPUT, NOW_MS, facts};

    #[test]
    fn delays_are_not_clock_offsets() {
        assert_eq!(clock_offset_ms("150000 0", 100_000, 200_000), Some(0));
        assert_eq!(clock_offset_ms("230000 0", 100_000, 200_000), Some(30_000));
        assert_eq!(clock_offset_ms("150000 90000", 100_000, 200_000), Some(-40_000));
    }

    #[test]
    fn incomplete_and_invalid_output_is_rejected() {
        let parse = |output: &str| HostFacts::parse(output, NOW_MS, NOW_MS);
        assert!(parse(&HEALTHY_OUTPUT.replace("end\n", "")).unwrap_err().contains("incomplete"));
        assert!(parse("account x ann\nend").unwrap_err().contains("not a valid account"));
        assert_eq!(parse(&format!("Welcome to n1\n{HEALTHY_OUTPUT}")), Ok(facts("")));
    }

    #[test]
    fn distributions_spell_the_systemd_version_differently() {
        for version in ["249.11-0ubuntu3.12", "249-32.el9_4", "v249.5-1.fc35", "249"] {
            assert_eq!(facts(&format!("systemd {version}")).systemd, Some(249), "{version}");
        }
    }

    #[test]
    fn only_gpus_with_a_working_driver_count() {
        let listing = "nvidia_smi GPU 0: A100\nnvidia_smi   MIG 1g.5gb\nnvidia_smi GPU 1: A100";
        assert_eq!(facts(listing).gpu_count, 2);
        let driver = "pci_gpu\ndriver_gpu\ngpu_driver 550.54\n";
        assert_eq!(facts(driver).gpu_count, 0);
        assert_eq!(facts(&format!("{driver}nvml_library /libnvidia-ml.so.550.54")).gpu_count, 1);
    }
}
