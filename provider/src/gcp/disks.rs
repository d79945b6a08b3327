//! The disks of a VM on Google Cloud: the boot disk's type and performance, and local SSDs.

use super::settings::VmSettings;
use crate::check::CheckReport;
use crate::cloud::disk::{DiskLimits, DiskPerformance};
use crate::cloud::{JsonExt, last_path_segment};
use crate::driver::NewVm;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use yard_core::provision::ProviderError;

/// The size of a local SSD that is attached on request.
const LOCAL_SSD_GIB: u64 = 375;
/// The machine series whose VMs boot from Persistent Disk. Newer series use Hyperdisk. The name of
/// a custom N1 type begins with `custom`.
const PERSISTENT_DISK_SERIES: &[&str] = &[
    "a2", "c2", "c2d", "c3", "c3d", "custom", "e2", "f1", "g1", "g2", "m1", "m2", "m3", "n1", "n2",
    "n2d", "t2a", "t2d",
];
/// The name prefixes of the machine types that boot from Hyperdisk by default, but also support
/// Persistent Disk.
const BOTH_DISK_TYPES_PREFIXES: &[&str] = &["a3-edgegpu", "a3-highgpu", "a3-megagpu", "h3-", "z3-"];

/// The machine series of a shape, such as `g2`.
pub(super) fn series(shape: &str) -> &str {
    shape.split('-').next().unwrap_or_default()
}

/// The type of the boot disk. The request always names one, because Google's default for older
/// series is a slow hard disk.
pub(super) fn boot_disk_type<'a>(shape: &str, settings: &'a VmSettings) -> &'a str {
    settings.common.disk_type.as_deref().unwrap_or(default_disk_type(shape))
}

fn default_disk_type(shape: &str) -> &'static str {
    if PERSISTENT_DISK_SERIES.contains(&series(shape)) && !shape.ends_with("-metal") {
        "pd-balanced"
    } else {
        "hyperdisk-balanced"
    }
}

/// The throughput and IOPS to provision for the boot disk. They are set only for Hyperdisk
/// Balanced: the speed of a Persistent Disk follows from its size.
pub(super) fn boot_disk_performance(
    disk_type: &str,
    settings: &VmSettings,
) -> Result<DiskPerformance, ProviderError> {
    if !disk_type.starts_with("hyperdisk-balanced") {
        return Ok(DiskPerformance::default());
    }
    settings.disk_performance.fit_to(&DiskLimits {
        disk_type: "hyperdisk-balanced",
        throughput_mib: 140..=2_400,
        iops: 3_000..=160_000,
        default_iops: 3_000 + 6 * settings.common.disk_gib(),
    })
}

/// The number of local SSDs that Google attaches to every VM of a machine type.
fn bundled_ssd_count(machine_type: &Value) -> u64 {
    machine_type["bundledLocalSsds"]["partitionCount"].number_or_zero() as u64
}

/// The total size of a machine type's own local SSDs; 0 if unknown. Google reports only their
/// number, so the size is known only for the series whose SSDs have `LOCAL_SSD_GIB` each.
pub(super) fn bundled_ssd_bytes(shape: &str, machine_type: &Value) -> u64 {
    let has_standard_ssds = matches!(series(shape), "a2" | "a3" | "a4" | "c3" | "c3d");
    if has_standard_ssds { (bundled_ssd_count(machine_type) * LOCAL_SSD_GIB) << 30 } else { 0 }
}

/// Adds local SSDs to a create request, unless the machine type has its own, or the operator's
/// `patch` setting has already added some to the request. A VM matches its reservation only if both
/// have the same local SSDs, so the reservation's SSDs take precedence over `configured_count`.
pub(super) fn add_local_ssds(
    body: &mut Value,
    zone_path: &str,
    configured_count: u64,
    machine_type: &Value,
    reservation: Option<&Value>,
) {
    let Some(Value::Array(disks)) = body.get_mut("disks") else { return };
    if bundled_ssd_count(machine_type) > 0 || disks.iter().any(|disk| disk["type"] == "SCRATCH") {
        return;
    }
    let interfaces: Vec<&str> = match reservation {
        Some(reservation) => reservation["specificReservation"]["instanceProperties"]["localSsds"]
            .array_items()
            .map(|ssd| ssd["interface"].as_str().unwrap_or("SCSI"))
            .collect(),
        None => (0..configured_count).map(|_| "NVME").collect(),
    };
    disks.extend(interfaces.into_iter().map(|interface| {
        json!({
            "type": "SCRATCH",
            "interface": interface,
            "initializeParams": {"diskType": format!("{zone_path}/diskTypes/local-ssd")},
        })
    }));
}

fn type_of(disk: &Value) -> &str {
    last_path_segment(disk["initializeParams"]["diskType"].str_or_empty())
}

/// The GiB that the disks of a create request add to each regional quota.
pub(super) fn quota_usage(body: &Value) -> BTreeMap<&'static str, f64> {
    let mut usage = BTreeMap::new();
    for disk in body["disks"].array_items() {
        let size_gib = disk["initializeParams"]["diskSizeGb"].number_or_zero();
        let (metric, gib) = match type_of(disk) {
            "pd-standard" => ("DISKS_TOTAL_GB", size_gib),
            "pd-balanced" | "pd-ssd" => ("SSD_TOTAL_GB", size_gib),
            "hyperdisk-balanced" => ("HDB_TOTAL_GB", size_gib),
            "local-ssd" => ("LOCAL_SSD_TOTAL_GB", LOCAL_SSD_GIB as f64),
            _ => continue,
        };
        *usage.entry(metric).or_default() += gib;
    }
    usage
}

/// Describes the disks of a create request, and warns of settings that do not suit the shape.
pub(super) fn check_disks(
    vm: &NewVm,
    settings: &VmSettings,
    machine_type: &Value,
    body: &Value,
    report: &mut CheckReport,
) {
    let shape = &*vm.offering.shape;
    let disk_type = type_of(&body["disks"][0]);
    let is_persistent_disk = disk_type.starts_with("pd-");
    let mut warn = |problem: String| report.add_warning("disk", format!("{shape}: {problem}"));
    if is_persistent_disk && !supports_persistent_disk(shape) {
        warn(format!("its series needs Hyperdisk, not {disk_type}; remove `disk_type`"));
    } else if disk_type == "pd-standard" {
        warn("pd-standard is a slow hard disk; remove `disk_type`".into());
    }
    if is_persistent_disk && settings.disk_performance != DiskPerformance::default() {
        warn(format!(
            "`disk_throughput` and `disk_iops` have no effect on {disk_type}; raise `disk` instead"
        ));
    }
    let attached_ssds = body["disks"].array_items().filter(|disk| disk["type"] == "SCRATCH");
    let ssd_count = bundled_ssd_count(machine_type).max(attached_ssds.count() as u64);
    if ssd_count < settings.local_ssd_count {
        warn(format!(
            "`local_ssds` has no effect: the shape's machine type, reservation or patch sets \
             the count to {ssd_count}"
        ));
    }
    let size_gib = body["disks"][0]["initializeParams"]["diskSizeGb"].number_or_zero();
    report
        .add_pass("disk", format!("{shape}: {size_gib} GiB {disk_type}; local SSDs: {ssd_count}"));
}

fn supports_persistent_disk(shape: &str) -> bool {
    default_disk_type(shape) == "pd-balanced"
        || BOTH_DISK_TYPES_PREFIXES.iter().any(|prefix| shape.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_disk_type_depends_on_the_series() {
        for shape in ["n1-standard-4", "custom-4-16384", "g2-standard-4", "a2-ultragpu-1g"] {
            assert_eq!(default_disk_type(shape), "pd-balanced", "{shape}");
        }
        for shape in ["a3-ultragpu-8g", "a4x-highgpu-4g", "g4-standard-48", "c3-highcpu-192-metal"]
        {
            assert_eq!(default_disk_type(shape), "hyperdisk-balanced", "{shape}");
        }
    }
}
