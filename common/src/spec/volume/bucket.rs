//! Options that tune the client programs, such as rclone, that mount object stores: volumes of the
//! kinds `s3`, `gcs` and `azure-blob`.

use super::VolumeKind;
use crate::Bytes;
use crate::spec::time::DurationMs;
use crate::spec::walk::Scalar;

/// The name of the option that sets how long a client caches directory listings and file
/// attributes.
pub const CACHE_TIME_OPTION: &str = "cache_time";
/// The name of the option that selects the client program of an `s3` volume.
pub const CLIENT_OPTION: &str = "client";
/// The name of the option that sets the part size of multipart uploads to S3.
pub const PART_SIZE_OPTION: &str = "part_size";

/// How long rclone caches the directory listings of a read-only mount that does not set
/// `cache_time`. rclone lists a whole directory to find one file, which takes many seconds in a
/// large dataset.
pub const READ_ONLY_CACHE_TIME_S: u32 = 300;

const CACHE_TIME_S_MAX: u64 = 30 * 24 * 60 * 60;
const MIB: u64 = 1 << 20;

/// Whether `kind` is the name of a volume kind that mounts an object store.
#[must_use]
pub fn is_bucket(kind: &str) -> bool {
    [VolumeKind::AzureBlob, VolumeKind::Gcs, VolumeKind::S3]
        .iter()
        .any(|bucket_kind| bucket_kind.as_str() == kind)
}

/// Whether `name` is `cache_time`, `client` or `part_size` on a bucket volume. These options need
/// feature level 12 and an agent that supports them. A custom volume may use the same names for its
/// own options.
#[must_use]
pub fn is_tuning_option(kind: &str, name: &str) -> bool {
    is_bucket(kind) && [CACHE_TIME_OPTION, CLIENT_OPTION, PART_SIZE_OPTION].contains(&name)
}

/// Parses a value of the option `cache_time`: whole seconds, from 1 second to 30 days.
#[must_use]
pub fn parse_cache_time_s(text: &str) -> Option<u32> {
    let duration_ms = <DurationMs as Scalar>::parse(text).ok()?.ms();
    let is_valid =
        duration_ms % 1_000 == 0 && (1..=CACHE_TIME_S_MAX).contains(&(duration_ms / 1_000));
    u32::try_from(duration_ms / 1_000).ok().filter(|_| is_valid)
}

/// Parses a value of the option `part_size`: whole MiB within S3's limits for a part, 5 MiB to 5
/// GiB.
#[must_use]
pub fn parse_part_size_mib(text: &str) -> Option<u64> {
    let Bytes(bytes) = <Bytes as Scalar>::parse(text).ok()?;
    Some(bytes / MIB).filter(|mib| bytes % MIB == 0 && (5..=5 * 1_024).contains(mib))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_time_and_part_size_must_be_whole_units_within_their_limits() {
        let cache_times_s =
            ["0s", "1s", "1500ms", "1h", "30d", "30d1s", "soon"].map(parse_cache_time_s);
        assert_eq!(cache_times_s, [None, Some(1), None, Some(3_600), Some(2_592_000), None, None]);
        let part_sizes_mib =
            ["4MiB", "5MiB", "5121KiB", "5GiB", "5121MiB", "large"].map(parse_part_size_mib);
        assert_eq!(part_sizes_mib, [None, Some(5), None, Some(5_120), None, None]);
        assert!(
            is_tuning_option("s3", PART_SIZE_OPTION)
                && !is_tuning_option("custom", PART_SIZE_OPTION)
        );
    }
}
