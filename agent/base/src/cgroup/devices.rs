//! GPU isolation: the processes of an assignment may open only the device files of its own GPUs.

use super::{Cgroup, CgroupError};
use minicbor::{Decode, Encode};
use std::fs;
use std::os::fd::AsFd;
use std::path::Path;
use yard_agent_sys::{DeviceRule, attach_device_filter};
use yard_common::limits::NODE_DEVICES_MAX;

/// Describes the GPU driver's device files: their device numbers, and where the driver lists which
/// file belongs to which GPU.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct GpuDeviceFiles {
    /// The directory with one subdirectory per GPU, whose `information` file gives the UUID and the
    /// minor number.
    #[n(0)]
    pub directory: String,
    /// The major number of the GPU device files.
    #[n(1)]
    pub major: u32,
    /// The minor numbers of the driver's control devices, which every GPU program needs.
    #[n(2)]
    pub control_minors: Vec<u32>,
}

impl Default for GpuDeviceFiles {
    /// The values for NVIDIA's driver, whose control devices are `nvidia-modeset` and `nvidiactl`.
    fn default() -> GpuDeviceFiles {
        let directory = "/proc/driver/nvidia/gpus".to_string();
        GpuDeviceFiles { directory, major: 195, control_minors: vec![254, 255] }
    }
}

/// A physical GPU, as its driver reports it.
pub struct PhysicalGpu {
    /// The GPU's UUID.
    pub uuid: String,
    /// The minor number of its device file.
    pub minor: u32,
    /// The GPU's model name; empty if the driver reports none.
    pub model: String,
}

impl GpuDeviceFiles {
    /// Lists the GPUs that the driver reports.
    pub fn list_gpus(&self) -> Vec<PhysicalGpu> {
        let entries = fs::read_dir(Path::new(&self.directory)).into_iter().flatten().flatten();
        let read_gpu = |entry: fs::DirEntry| {
            let text = fs::read_to_string(entry.path().join("information")).ok()?;
            let field_value = |name: &str| {
                let line = text.lines().find_map(|line| line.strip_prefix(name))?;
                Some(line.trim_start_matches(':').trim().to_string())
            };
            let uuid = field_value("GPU UUID")?;
            let minor = field_value("Device Minor")?.parse().ok()?;
            Some(PhysicalGpu { uuid, minor, model: field_value("Model").unwrap_or_default() })
        };
        entries.take(NODE_DEVICES_MAX).filter_map(read_gpu).collect()
    }

    /// Builds the rule that restricts an assignment to `granted_gpus`.
    ///
    /// Returns `None` if the driver reports no GPUs, or if a granted GPU is not among them. A MIG
    /// instance (a partition of a GPU) is never among them, since it shares the device file of its
    /// physical GPU.
    pub fn device_rule(&self, granted_gpus: &[GrantedGpu]) -> Option<DeviceRule> {
        let physical_gpus = self.list_gpus();
        let minor_of = |granted_gpu: &GrantedGpu| {
            physical_gpus
                .iter()
                .find(|physical_gpu| physical_gpu.uuid == granted_gpu.uuid)
                .map(|physical_gpu| physical_gpu.minor)
        };
        let mut allowed_minors = granted_gpus.iter().map(minor_of).collect::<Option<Vec<u32>>>()?;
        allowed_minors.extend(&self.control_minors);
        // The minor numbers of all GPUs on this node, granted or not.
        let present_minors = physical_gpus.iter().map(|physical_gpu| physical_gpu.minor).collect();
        let rule = DeviceRule { major: self.major, allowed_minors, present_minors };
        (!physical_gpus.is_empty()).then_some(rule)
    }
}

impl Cgroup {
    /// Applies a device rule: with a BPF program if `use_bpf` is set and cgroup v2 is available, or
    /// else with the v1 `devices` controller, if there is one.
    ///
    /// # Errors
    /// If the rule cannot be applied.
    pub fn apply_device_rule(&self, rule: &DeviceRule, use_bpf: bool) -> Result<(), CgroupError> {
        if let Some(path) = self.v2_directory().filter(|_| use_bpf) {
            let attach_error = |source| CgroupError {
                path: path.clone(),
                operation: "attach the device filter",
                source,
            };
            let cgroup_dir = fs::File::open(path).map_err(attach_error)?;
            return attach_device_filter(cgroup_dir.as_fd(), rule).map_err(attach_error);
        }
        let Some(directory) = self.v1_directory("devices") else { return Ok(()) };
        let path = directory.join("devices.deny");
        for minor in rule.present_minors.iter().filter(|minor| !rule.allowed_minors.contains(minor))
        {
            // Deny each device separately, since a wildcard denial could not be narrowed
            // afterwards.
            let write_result = fs::write(&path, format!("c {}:{minor} rwm", rule.major));
            write_result.map_err(|source| CgroupError {
                path: path.clone(),
                operation: "deny access to a device",
                source,
            })?;
        }
        Ok(())
    }
}

/// A GPU that an assignment may use.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct GrantedGpu {
    /// The GPU's UUID, as NVML reports it.
    #[n(0)]
    pub uuid: String,
    /// The GPU's index in the node's inventory.
    #[n(1)]
    pub index: u32,
    /// The CPUs of the GPU's socket or NUMA node, as a list such as `0-3,8`; `None` if unknown.
    #[n(2)]
    pub local_cpus: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fake_driver_with_two_gpus() -> (tempfile::TempDir, GpuDeviceFiles) {
        let directory = tempfile::tempdir().unwrap();
        for (pci_address, uuid, minor) in
            [("0000:01:00.0", "GPU-a", 0), ("0000:02:00.0", "GPU-b", 1)]
        {
            let gpu_directory = directory.path().join(pci_address);
            fs::create_dir(&gpu_directory).unwrap();
            let text = format!(
                "Model: \t\t NVIDIA A100\nIRQ:   \t\t 17\nGPU UUID: \t {uuid}\n\
                 Bus Location: \t {pci_address}\nDevice Minor: \t {minor}\n"
            );
            fs::write(gpu_directory.join("information"), text).unwrap();
        }
        let path = directory.path().to_string_lossy().into_owned();
        (directory, GpuDeviceFiles { directory: path, ..GpuDeviceFiles::default() })
    }

    fn granted_gpu(uuid: &str) -> GrantedGpu {
        GrantedGpu { uuid: uuid.into(), index: 0, local_cpus: None }
    }

    #[test]
    fn a_rule_allows_the_minor_numbers_that_the_driver_reports() {
        let (_directory, device_files) = fake_driver_with_two_gpus();
        let rule = device_files.device_rule(&[granted_gpu("GPU-b")]).unwrap();
        assert_eq!((rule.major, rule.allowed_minors), (195, vec![1, 254, 255]));
        assert_eq!(device_files.device_rule(&[]).unwrap().allowed_minors, [254, 255]);
        assert_eq!(device_files.device_rule(&[granted_gpu("GPU-b"), granted_gpu("MIG-c")]), None);
        let without_driver = GpuDeviceFiles { directory: "/nowhere".into(), ..device_files };
        assert_eq!(without_driver.device_rule(&[]), None);
    }
}
