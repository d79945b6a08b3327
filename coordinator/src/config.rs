//! The coordinator's configuration file, with local settings such as addresses and paths.
//! Cluster-wide settings are in the replicated state instead.

use crate::limits::EVACUATED_BYTES_DEFAULT;
use crate::proposer::{DEFAULT_ROUND_TRIP_MS, DiskOptions};
use crate::sealing_keys::default_keys_dir;
use crate::service::Options;
use crate::{BucketSettings, HistoryOptions};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use yard_core::lease::{LEASE_MS_MAX, LEASE_MS_MIN, LeaseTimes};
use yard_runtime::config::{self, ConfigError, Section, Setting};

/// The largest value of the setting `round_trip_ms`. The limit exists because some timeouts between
/// coordinators do not scale with that setting.
const ROUND_TRIP_MS_MAX: u64 = 300;
/// The maximum number of entries in `inline_mounts`. That setting lists the servers whose volumes a
/// job file may describe and mount directly.
const INLINE_MOUNTS_MAX: usize = 256;
/// The largest value of a disk space setting other than `evacuated_mib`, in MiB: 1 TiB.
const DISK_MIB_MAX: u64 = 1 << 20;
/// The largest space for evacuated outputs and logs, in MiB: 1 PiB.
const EVACUATED_MIB_MAX: u64 = 1 << 30;

impl Options {
    /// The default data directory.
    pub const DEFAULT_DATA_DIR: &str = "/var/lib/yard/coordinator";
    /// The default listen address.
    pub const DEFAULT_LISTEN: SocketAddr =
        SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), 7100);

    /// Reads a configuration file, and reports all of its problems together.
    ///
    /// # Errors
    /// If the file cannot be read, or is invalid.
    pub fn read(path: &Path) -> Result<Options, ConfigError> {
        let backup_schedule_file = Some(path.with_file_name(crate::backup::SCHEDULE_FILE_NAME));
        Ok(Options { backup_schedule_file, ..config::read(path, Options::from_section)? })
    }

    /// Describes every setting that the file can contain.
    #[must_use]
    pub fn describe_settings() -> Vec<Setting> {
        config::list_settings(Options::from_section)
    }

    fn from_section(root: &mut Section<'_>) -> Option<Options> {
        root.describe_next_key(
            "Data directory for the coordinator's keys, certificate and Raft log",
        );
        let data_dir: PathBuf = root.path("folder", Path::new(Options::DEFAULT_DATA_DIR));
        root.describe_next_key(
            "Directory for the keys that encrypt secrets; must be outside the data directory",
        );
        let keys_dir: PathBuf = root.path("keys", &default_keys_dir(&data_dir));
        root.describe_next_key(
            "Account that the coordinator runs as, and that owns the files which root \
             creates for it",
        );
        let user = root.optional("user", "the name of an account");
        root.describe_next_key("Address that users, agents and the other coordinators connect to");
        let listen =
            root.value_or("listen", Options::DEFAULT_LISTEN, "an address such as \"0.0.0.0:7100\"");
        let default_lease_ms = LeaseTimes::DEFAULT.lease_ms();
        root.describe_next_key(
            "The longest lease that a pool may have; the same on all coordinators",
        );
        let longest_lease_ms =
            root.duration_ms("longest_lease_ms", default_lease_ms, LEASE_MS_MIN..=LEASE_MS_MAX);
        root.describe_next_key("NFS servers that any job may mount directly");
        let inline_mounts =
            root.list("inline_mounts", INLINE_MOUNTS_MAX, "\"nfs:10.0.0.0/8\" or the like");
        let disk = disk_options(root);
        root.describe_next_key(
            "Disk space, in MiB, for the outputs and logs of machines that pools delete",
        );
        let evacuated_mib =
            root.number("evacuated_mib", EVACUATED_BYTES_DEFAULT >> 20, 0..=EVACUATED_MIB_MAX);
        root.describe_next_key(
            "One and a half times the longest usual round trip to another coordinator; the same \
             on all coordinators",
        );
        let round_trip_ms = root.duration_ms(
            "round_trip_ms",
            DEFAULT_ROUND_TRIP_MS,
            DEFAULT_ROUND_TRIP_MS..=ROUND_TRIP_MS_MAX,
        );
        let longest_lease =
            LeaseTimes::for_lease(longest_lease_ms).expect("the range of the setting is valid");
        let base_options =
            Options { evacuated_bytes_max: evacuated_mib << 20, ..Options::new(data_dir, listen) };
        Some(Options {
            history: history_options(root),
            bucket: root.section("bucket", BucketSettings::from_section),
            keys_dir,
            user,
            longest_lease,
            inline_mounts,
            disk,
            round_trip_ms,
            ..base_options
        })
    }
}

fn disk_options(root: &mut Section<'_>) -> DiskOptions {
    let DiskOptions { flush_timeout_ms, free_bytes_min, reserve_bytes } = DiskOptions::DEFAULT;
    root.describe_next_key("Free disk space, in MiB, below which the coordinator rejects new work");
    let free_mib_min = root.number("disk_floor_mib", free_bytes_min >> 20, 0..=DISK_MIB_MAX);
    // The reserve must hold at least one frame (a batch of entries) of the Raft log, hence the
    // minimum of 1 MiB.
    root.describe_next_key(
        "Disk space, in MiB, reserved for essential writes when the disk is full",
    );
    let reserve_mib = root.number("disk_reserve_mib", reserve_bytes >> 20, 1..=DISK_MIB_MAX);
    root.describe_next_key("Flush time above which a leader transfers leadership");
    let flush_timeout_ms = root.duration_ms("disk_stuck_ms", flush_timeout_ms, 100..=60_000);
    DiskOptions {
        flush_timeout_ms,
        free_bytes_min: free_mib_min << 20,
        reserve_bytes: reserve_mib << 20,
    }
}

fn history_options(root: &mut Section<'_>) -> HistoryOptions {
    let defaults = HistoryOptions::default();
    root.describe_next_key(
        "Days for which finished jobs, metrics, usage and audit records are kept",
    );
    let days = root.number("history_days", defaults.retention_days, 30..=36_600);
    root.describe_next_key(
        "Size, in MiB, at which the history database evicts old metrics and jobs",
    );
    let size_max_mib = root.number("history_mib", defaults.bytes_max >> 20, 1..=DISK_MIB_MAX);
    root.describe_next_key(
        "Disk space, in MiB, for each user's metrics; above it, old series are downsampled",
    );
    let user_metrics_mib =
        root.number("user_metrics_mib", defaults.user_metric_bytes >> 20, 1..=DISK_MIB_MAX);
    HistoryOptions {
        retention_days: days,
        bytes_max: size_max_mib << 20,
        user_metric_bytes: user_metrics_mib << 20,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_setting_has_a_description() {
        let undescribed: Vec<_> = Options::describe_settings()
            .into_iter()
            .filter(|setting| setting.description.is_empty())
            .collect();
        assert_eq!(undescribed, [], "describe each setting with Section::describe_next_key");
    }

    #[test]
    fn parsing_applies_defaults_and_reports_every_problem() {
        let options =
            config::parse("listen = \"127.0.0.1:1\"", "c.toml", Options::from_section).unwrap();
        assert_eq!(options.listen, "127.0.0.1:1".parse().unwrap());
        assert_eq!(options.data_dir, Path::new(Options::DEFAULT_DATA_DIR));
        assert_eq!(options.disk, DiskOptions::DEFAULT);
        assert_eq!(options.round_trip_ms, 40);
        let slow_link_options =
            config::parse("round_trip_ms = 250", "c.toml", Options::from_section).unwrap();
        assert_eq!(slow_link_options.round_trip_ms, 250);
        let text = "disk_floor_mib = 3\ndisk_reserve_mib = 2\ndisk_stuck_ms = 100";
        let disk = config::parse(text, "c.toml", Options::from_section).unwrap().disk;
        assert_eq!(
            (disk.free_bytes_min, disk.reserve_bytes, disk.flush_timeout_ms),
            (3 << 20, 2 << 20, 100)
        );
        let invalid_text =
            "listen = \"x\"\nlongest_lease_ms = 1\nfoldr = \"/x\"\nround_trip_ms = 301\n";
        let error = config::parse(invalid_text, "c.toml", Options::from_section).unwrap_err();
        assert_eq!(error.problems().len(), 4, "{error}");
    }
}
