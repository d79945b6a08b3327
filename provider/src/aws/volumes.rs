//! The EBS volumes in the parameters of `RunInstances`. EC2 attaches NVMe instance store volumes
//! without being asked.

use super::request::Form;
use super::response::{Image, InstanceType};
use super::settings::VmSettings;
use crate::cloud::disk::{DiskLimits, DiskPerformance};
use crate::error::invalid_request_error;
use yard_core::provision::ProviderError;

const GP3_LIMITS: DiskLimits = DiskLimits {
    disk_type: "gp3",
    throughput_mib: 125..=2_000,
    iops: 3_000..=80_000,
    default_iops: 3_000,
};
/// The highest default throughput, in MiB/s. A higher throughput would require more than the
/// default IOPS, at an additional cost.
const DEFAULT_THROUGHPUT_MIB_MAX: u64 = 750;

/// Marks every volume of the image for deletion with the VM, because an image can specify that its
/// volumes are kept. Also sets the size, type and performance of the root volume. Parameters that
/// the operator has set are kept.
pub(super) fn add_volumes(
    form: &mut Form,
    settings: &VmSettings,
    image: &Image,
    instance_type: &InstanceType,
) -> Result<(), ProviderError> {
    let common = &settings.common;
    let devices = image.block_device_mapping.item.iter();
    let volumes =
        devices.filter_map(|device| Some((&device.device_name, device.ebs.as_ref()?.volume_size)));
    for (number, (device_name, image_volume_gib)) in (1..).zip(volumes) {
        let key = |field| format!("BlockDeviceMapping.{number}.{field}");
        form.set_default(key("DeviceName"), device_name);
        form.set_default(key("Ebs.DeleteOnTermination"), true);
        if *device_name != image.root_device_name {
            continue;
        }
        if image_volume_gib > common.disk_gib() {
            return Err(invalid_request_error(format!(
                "{} needs a `disk` of at least {image_volume_gib}GiB",
                image.name
            )));
        }
        form.set_default(key("Ebs.VolumeSize"), common.disk_gib());
        form.set_default(key("Ebs.VolumeType"), common.disk_type.as_deref().unwrap_or("gp3"));
        let volume_type = &form.0[&key("Ebs.VolumeType")];
        let performance = root_performance(volume_type, settings.disk_performance, instance_type)?;
        if let Some(throughput_mib) = performance.throughput_mib {
            form.set_default(key("Ebs.Throughput"), throughput_mib);
        }
        if let Some(iops) = performance.iops {
            form.set_default(key("Ebs.Iops"), iops);
        }
    }
    Ok(())
}

/// The throughput and IOPS to provision for the root volume. By default, a gp3 volume gets the
/// throughput that the instance type can sustain, so that small instances do not pay for throughput
/// that they cannot use.
fn root_performance(
    volume_type: &str,
    configured: DiskPerformance,
    instance_type: &InstanceType,
) -> Result<DiskPerformance, ProviderError> {
    let unsupported = |key| {
        Err(invalid_request_error(format!(
            "`{key}` cannot be set for {volume_type} volumes; remove it, or `disk_type`"
        )))
    };
    match volume_type {
        "gp3" => {
            let sustained_mb =
                instance_type.ebs_info.ebs_optimized_info.baseline_throughput_in_m_bps;
            let sustained_mib = (sustained_mb * 1e6) as u64 >> 20;
            let default_mib =
                sustained_mib.clamp(*GP3_LIMITS.throughput_mib.start(), DEFAULT_THROUGHPUT_MIB_MAX);
            let throughput_mib = configured.throughput_mib.or(Some(default_mib));
            DiskPerformance { throughput_mib, ..configured }.fit_to(&GP3_LIMITS)
        }
        "gp2" | "standard" | "io1" | "io2" if configured.throughput_mib.is_some() => {
            unsupported("disk_throughput")
        }
        "gp2" | "standard" if configured.iops.is_some() => unsupported("disk_iops"),
        _ => Ok(configured),
    }
}

/// Describes the root volume in the parameters of `RunInstances`, and the instance store.
pub(super) fn describe_disks(form: &Form, image: &Image, instance_type: &InstanceType) -> String {
    let instance_store = format!("local NVMe: {} GB", instance_type.nvme_bytes() / 1_000_000_000);
    let root_key_prefix = form.0.iter().find_map(|(key, value)| {
        key.strip_suffix(".DeviceName").filter(|_| *value == image.root_device_name)
    });
    // The operator's parameters may have replaced the mapping of the root device.
    let Some(root_key_prefix) = root_key_prefix else {
        return format!("the image's default root volume; {instance_store}");
    };
    let find = |field: &str| form.0.get(&format!("{root_key_prefix}.Ebs.{field}"));
    let size_gib = find("VolumeSize").map_or("", String::as_str);
    let volume_type = find("VolumeType").map_or("", String::as_str);
    let throughput = find("Throughput").map(|mib| format!(", {mib} MiB/s"));
    let iops = find("Iops").map(|count| format!(", {count} IOPS"));
    format!(
        "{size_gib} GiB {volume_type}{}{}; {instance_store}",
        throughput.unwrap_or_default(),
        iops.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_root_volume_is_described() {
        let form = Form::from_pairs(&[
            ("BlockDeviceMapping.1.DeviceName", "/dev/sdf"),
            ("BlockDeviceMapping.1.Ebs.VolumeSize", "1000"),
            ("BlockDeviceMapping.2.DeviceName", "/dev/sda1"),
            ("BlockDeviceMapping.2.Ebs.VolumeSize", "256"),
            ("BlockDeviceMapping.2.Ebs.VolumeType", "gp3"),
            ("BlockDeviceMapping.2.Ebs.Throughput", "125"),
            ("BlockDeviceMapping.3.DeviceName", "/dev/sdg"),
            ("BlockDeviceMapping.3.Ebs.Iops", "16000"),
        ]);
        let describe = |root_device_name: &str| {
            let image = Image { root_device_name: root_device_name.into(), ..Image::default() };
            describe_disks(&form, &image, &InstanceType::default())
        };
        assert_eq!(describe("/dev/sda1"), "256 GiB gp3, 125 MiB/s; local NVMe: 0 GB");
        assert_eq!(describe("/dev/xvda"), "the image's default root volume; local NVMe: 0 GB");
    }
}
