//! The coordinator's configuration file, with local settings such as addresses and paths.
//! Cluster-wide settings are in the replicated state instead.

use crate::HistoryOptions;
use crate::limits::EVACUATED_BYTES;
use crate::proposer::{DiskOptions, ROUND_TRIP_MS};
use crate::secrets::keys_beside;
use crate::service::Options;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use yard_core::lease::{LEASE_MS_MAX, LEASE_MS_MIN, LeaseTimes};
use yard_runtime::config::{self, ConfigError, Section, Setting};

/// The largest supported round-trip time between coordinators. It is limited because some of their
/// other timeouts do not scale with it.
const ROUND_TRIP_MS_MAX: u64 = 300;
/// The maximum number of entries in the list of servers that jobs may mount from.
const INLINE_MOUNTS_MAX: usize = 256;
/// The largest value of a disk space setting, in MiB: 1 TiB.
const DISK_MIB_MAX: u64 = 1 << 20;
/// The largest space for evacuated outputs and logs, in MiB: 1 PiB.
const EVACUATED_MIB_MAX: u64 = 1 << 30;

impl Options {
    /// The default data directory.
    pub const FOLDER: &str = "/var/lib/yard/coordinator";
    /// The default listen address.
    pub const LISTEN: SocketAddr =
        SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), 7100);

    /// Reads a configuration file, and reports all of its problems together.
    ///
    /// # Errors
    /// If the file cannot be read, or is invalid.
    pub fn read(path: &Path) -> Result<Options, ConfigError> {
        config::read(path, Options::build)
    }

    /// Describes every setting that the file can contain.
    #[must_use]
    pub fn settings() -> Vec<Setting> {
        config::settings(Options::build)
    }

    fn build(root: &mut Section<'_>) -> Option<Options> {
        root.about("Data directory for the coordinator's keys, certificate and Raft log");
        let data_dir: PathBuf = root.path("folder", Path::new(Options::FOLDER));
        root.about(
            "Directory for the keys that encrypt secrets; must be outside the data directory",
        );
        let keys_dir: PathBuf = root.path("keys", &keys_beside(&data_dir));
        root.about(
            "Account that the coordinator runs as, and that owns the files which root \
             creates for it",
        );
        let user = root.optional("user", "the name of an account");
        root.about("Address that users, agents and the other coordinators connect to");
        let listen = root.value("listen", Options::LISTEN, "an address such as \"0.0.0.0:7100\"");
        let default_lease_ms = LeaseTimes::DEFAULT.lease_ms();
        root.about("The longest lease that a pool may have; the same on all coordinators");
        let lease_ms =
            root.duration_ms("longest_lease_ms", default_lease_ms, LEASE_MS_MIN..=LEASE_MS_MAX);
        root.about("Servers from which jobs may mount what they describe themselves");
        let inline_mounts =
            root.list("inline_mounts", INLINE_MOUNTS_MAX, "\"nfs:10.0.0.0/8\" or the like");
        let disk = disk(root);
        root.about("Disk space, in MiB, for the outputs and logs of machines that pools delete");
        let evacuated_mib =
            root.number("evacuated_mib", EVACUATED_BYTES >> 20, 0..=EVACUATED_MIB_MAX);
        root.about(
            "One and a half times the longest usual round trip to another coordinator; the same \
             on all coordinators",
        );
        let round_trip_ms =
            root.duration_ms("round_trip_ms", ROUND_TRIP_MS, ROUND_TRIP_MS..=ROUND_TRIP_MS_MAX);
        let lease = times(lease_ms);
        let base_options =
            Options { evacuated_bytes: evacuated_mib << 20, ..Options::new(data_dir, listen) };
        Some(Options {
            history: history(root),
            keys: keys_dir,
            user,
            lease,
            inline_mounts,
            disk,
            round_trip_ms,
            ..base_options
        })
    }
}

fn disk(root: &mut Section<'_>) -> DiskOptions {
    let DiskOptions { stuck_ms: stuck_flush_ms, floor_bytes, reserve_bytes } = DiskOptions::DEFAULT;
    root.about("Free disk space, in MiB, below which the coordinator rejects new work");
    let floor_mib = root.number("disk_floor_mib", floor_bytes >> 20, 0..=DISK_MIB_MAX);
    // The reserve must hold at least one frame of the Raft log, hence the minimum of 1 MiB.
    root.about("Disk space, in MiB, reserved for essential writes when the disk is full");
    let reserve_mib = root.number("disk_reserve_mib", reserve_bytes >> 20, 1..=DISK_MIB_MAX);
    root.about("Flush time above which a leader transfers leadership");
    let stuck_flush_ms = root.duration_ms("disk_stuck_ms", stuck_flush_ms, 100..=60_000);
    DiskOptions {
        stuck_ms: stuck_flush_ms,
        floor_bytes: floor_mib << 20,
        reserve_bytes: reserve_mib << 20,
    }
}

/// The timing of a lease of this length. Like the default lease, it is renewed six times per lease
/// period. `lease_ms` must be in the setting's range.
fn times(lease_ms: u64) -> LeaseTimes {
    let renew_period_ms = lease_ms / 6;
    let kill_timeout_ms = 200;
    LeaseTimes::new(lease_ms, renew_period_ms, kill_timeout_ms)
        .expect("the range of the setting is valid")
}

fn history(root: &mut Section<'_>) -> HistoryOptions {
    let default = HistoryOptions::default();
    root.about("Days for which finished jobs, metrics, usage and audit records are kept");
    let days = root.number("history_days", default.days, 30..=36_600);
    root.about("Size, in MiB, at which the history database evicts old metrics and jobs");
    let size_max_mib = root.number("history_mib", default.bytes_max >> 20, 1..=DISK_MIB_MAX);
    root.about("Disk space, in MiB, for each user's metrics; above it, old series are downsampled");
    let user_mib =
        root.number("user_metrics_mib", default.user_metric_bytes >> 20, 1..=DISK_MIB_MAX);
    HistoryOptions { days, bytes_max: size_max_mib << 20, user_metric_bytes: user_mib << 20 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_lease_in_range_has_legal_times() {
        for lease_ms in [LEASE_MS_MIN, 1_001, 3_000, 7_777, LEASE_MS_MAX] {
            assert_eq!(times(lease_ms).lease_ms(), lease_ms);
        }
        assert_eq!(times(3_000), LeaseTimes::DEFAULT);
    }

    #[test]
    fn every_setting_says_what_it_is_for() {
        let undescribed: Vec<_> =
            Options::settings().into_iter().filter(|setting| setting.about.is_empty()).collect();
        assert_eq!(undescribed, [], "describe each setting with Section::about");
    }

    #[test]
    fn a_file_is_read_with_defaults_and_told_every_problem() {
        let options = config::parse("listen = \"127.0.0.1:1\"", "c.toml", Options::build).unwrap();
        assert_eq!(options.listen, "127.0.0.1:1".parse().unwrap());
        assert_eq!(options.folder, Path::new(Options::FOLDER));
        assert_eq!(options.disk, DiskOptions::DEFAULT);
        assert_eq!(options.round_trip_ms, 40);
        let slow_link_options =
            config::parse("round_trip_ms = 250", "c.toml", Options::build).unwrap();
        assert_eq!(slow_link_options.round_trip_ms, 250);
        let text = "disk_floor_mib = 3\ndisk_reserve_mib = 2\ndisk_stuck_ms = 100";
        let disk = config::parse(text, "c.toml", Options::build).unwrap().disk;
        assert_eq!((disk.floor_bytes, disk.reserve_bytes, disk.stuck_ms), (3 << 20, 2 << 20, 100));
        let invalid_text =
            "listen = \"x\"\nlongest_lease_ms = 1\nfoldr = \"/x\"\nround_trip_ms = 301\n";
        let error = config::parse(invalid_text, "c.toml", Options::build).unwrap_err();
        assert_eq!(error.problems().len(), 4, "{error}");
    }
}
