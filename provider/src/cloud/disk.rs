//! The provisioned throughput and IOPS of a boot disk, and the disk capacity of a shape.

use super::settings::{CommonVmSettings, override_optional};
use crate::error::invalid_request_error;
use std::ops::RangeInclusive;
use std::str::FromStr;
use yard_common::Bytes;
use yard_core::provision::{MachineResources, ProviderError};
use yard_runtime::config::Section;

/// AWS and Google Cloud require this many IOPS for each MiB/s of throughput.
const IOPS_PER_MIB: u64 = 4;
/// The largest value of `disk_iops`. Each disk type has a lower limit of its own.
const IOPS_MAX: u64 = 1_000_000;

/// The settings `disk_throughput` and `disk_iops`. `None` selects the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskPerformance {
    /// In MiB per second.
    pub(crate) throughput_mib: Option<u64>,
    pub(crate) iops: Option<u64>,
}

/// The performance that can be provisioned for a disk type.
pub(crate) struct DiskLimits {
    pub(crate) disk_type: &'static str,
    /// In MiB per second.
    pub(crate) throughput_mib: RangeInclusive<u64>,
    pub(crate) iops: RangeInclusive<u64>,
    /// The IOPS that the cloud provisions if the request does not specify any.
    pub(crate) default_iops: u64,
}

/// An amount per second, in MiB. It is written `500MiB` or `500MiB/s`.
struct Throughput(u64);

impl FromStr for Throughput {
    type Err = <Bytes as FromStr>::Err;

    fn from_str(text: &str) -> Result<Throughput, Self::Err> {
        let Bytes(bytes) = text.strip_suffix("/s").unwrap_or(text).parse()?;
        Ok(Throughput(bytes.div_ceil(1 << 20)))
    }
}

impl DiskPerformance {
    /// Overrides these settings with the keys that are set in `section`.
    pub(crate) fn override_from(&mut self, section: &mut Section<'_>) {
        section.describe_next_key("Throughput of the boot disk per second, which is billed");
        let mut throughput = self.throughput_mib.map(Throughput);
        let expected = "an amount such as \"500MiB\"";
        override_optional(section, "disk_throughput", &mut throughput, expected);
        self.throughput_mib = throughput.map(|Throughput(mib)| mib);
        section.describe_next_key("IOPS of the boot disk, which are billed; 0 for the default");
        let iops = section.number("disk_iops", self.iops.unwrap_or(0), 0..=IOPS_MAX);
        self.iops = (iops > 0).then_some(iops);
    }

    /// Checks the values against a disk type's limits. If `iops` is not set, and the default is too
    /// low for the throughput, sets `iops` to the value that the throughput requires.
    pub(crate) fn fit_to(self, limits: &DiskLimits) -> Result<DiskPerformance, ProviderError> {
        let check_range = |key, value: Option<u64>, range: &RangeInclusive<u64>, unit| match value {
            Some(value) if !range.contains(&value) => Err(invalid_request_error(format!(
                "`{key}` is {value}{unit}, but {} allows {}{unit} to {}{unit}",
                limits.disk_type,
                range.start(),
                range.end()
            ))),
            _ => Ok(()),
        };
        check_range("disk_throughput", self.throughput_mib, &limits.throughput_mib, "MiB")?;
        check_range("disk_iops", self.iops, &limits.iops, "")?;
        let required_iops = self.throughput_mib.unwrap_or(0) * IOPS_PER_MIB;
        match self.iops {
            Some(iops) if iops < required_iops => Err(invalid_request_error(format!(
                "`disk_iops` is {iops}, but `disk_throughput` needs {required_iops}; raise or \
                 remove `disk_iops`"
            ))),
            None if required_iops > limits.default_iops => {
                Ok(DiskPerformance { iops: Some(required_iops), ..self })
            }
            _ => Ok(self),
        }
    }
}

/// Sets a shape's disk capacity to `local_bytes`, the size of its local disks, if these are at
/// least as large as the boot disk of every pool in `pools`. A node then keeps its jobs' data on
/// the local disks. Otherwise the capacity depends on the pool, and remains unknown until a node
/// reports it.
pub(crate) fn with_local_disks<'a>(
    mut resources: MachineResources,
    local_bytes: u64,
    mut pools: impl Iterator<Item = &'a CommonVmSettings>,
) -> MachineResources {
    if pools.all(|settings| settings.disk_gib() <= local_bytes >> 30) {
        resources.amounts.disk_bytes = local_bytes;
    }
    resources
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn iops_follow_the_throughput_within_the_limits() {
        let limits = DiskLimits {
            disk_type: "gp3",
            throughput_mib: 125..=2_000,
            iops: 3_000..=80_000,
            default_iops: 3_000,
        };
        let fit = |mib, iops| DiskPerformance { throughput_mib: Some(mib), iops }.fit_to(&limits);
        assert_eq!(fit(750, None).unwrap().iops, None);
        assert_eq!(fit(751, None).unwrap().iops, Some(3_004));
        assert_eq!(fit(751, Some(9_000)).unwrap().iops, Some(9_000));
        assert!(fit(751, Some(3_000)).unwrap_err().message.contains("needs 3004"));
        assert!(fit(124, None).unwrap_err().message.contains("125MiB to 2000MiB"));
        assert!(fit(125, Some(1)).unwrap_err().message.contains("3000 to 80000"));
    }
}
