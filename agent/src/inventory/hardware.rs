//! Detects the hardware that is only displayed, and that scheduling does not use: processors,
//! network interfaces and disks.

use crate::limits::{DISKS_MAX, LABEL_BYTES_MAX, NETWORK_INTERFACES_MAX};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use yard_agent_base::mountinfo::{self, MountInfo};

const NVIDIA_PCI_VENDOR: &str = "0x10de";
/// The prefix of the classes of VGA and 3D controllers.
const GPU_PCI_CLASS_PREFIX: &str = "0x030";
/// The prefix of the class of an NVSwitch: "other bridge".
pub(crate) const NVSWITCH_PCI_CLASS_PREFIX: &str = "0x0680";

/// The node's hardware, except the details of its GPUs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hardware {
    /// The processor, as the kernel names it.
    pub(crate) cpu_model: String,
    /// The CPU list of each NUMA node, such as `0-31,64-95`.
    pub(crate) numa_cpu_lists: Vec<String>,
    pub(crate) interfaces: Vec<NetworkInterface>,
    pub(crate) disks: Vec<Disk>,
    /// The number of NVIDIA GPUs on the PCI bus, with or without a driver.
    pub(crate) pci_gpu_count: usize,
}

/// A network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NetworkInterface {
    pub(crate) name: String,
    /// Megabits per second; 0 if unknown.
    pub(crate) speed_mbit: u64,
    pub(crate) is_up: bool,
    /// The RDMA device and the state of its port; empty if there is none.
    pub(crate) rdma_description: String,
}

/// A file system on a disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Disk {
    pub(crate) mount_point: String,
    pub(crate) file_system_type: String,
    pub(crate) total_bytes: u64,
    pub(crate) free_bytes: u64,
}

/// Detects this node's hardware.
pub(crate) fn detect() -> Hardware {
    let sysfs_root = Path::new("/sys");
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    Hardware {
        cpu_model: parse_cpu_model(&cpuinfo),
        numa_cpu_lists: read_numa_cpu_lists(sysfs_root),
        interfaces: read_interfaces(sysfs_root),
        disks: read_disks(),
        pci_gpu_count: count_nvidia_devices(sysfs_root, GPU_PCI_CLASS_PREFIX),
    }
}

/// Counts NVIDIA's devices of one class on the PCI bus, whether or not they have a driver.
pub(crate) fn count_nvidia_devices(sysfs_root: &Path, class_prefix: &str) -> usize {
    let directory = sysfs_root.join("bus/pci/devices");
    let is_match = |name: &&String| {
        let attribute = |file| read_attribute(&directory.join(name).join(file)).unwrap_or_default();
        attribute("vendor") == NVIDIA_PCI_VENDOR && attribute("class").starts_with(class_prefix)
    };
    sorted_file_names(&directory).iter().filter(is_match).count()
}

fn parse_cpu_model(cpuinfo: &str) -> String {
    let parse_model = |line: &str| {
        let (key, value) = line.split_once(':')?;
        let key = key.trim();
        (key == "model name" || key == "Processor").then(|| truncate_text(value.trim()))
    };
    cpuinfo.lines().find_map(parse_model).unwrap_or_default()
}

/// Reads a small sysfs file, trimmed and truncated.
pub(crate) fn read_attribute(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| truncate_text(text.trim()))
}

/// Truncates text to the size limit of a short string in the inventory, which is that of a node
/// label. Assumes four bytes per character.
fn truncate_text(text: &str) -> String {
    text.chars().take(LABEL_BYTES_MAX / 4).collect()
}

/// The sorted names in a directory; empty if it cannot be read.
pub(crate) fn sorted_file_names(directory: &Path) -> Vec<String> {
    let Ok(entries) = fs::read_dir(directory) else { return Vec::new() };
    let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

/// Returns the CPU list of each NUMA node, in numerical order of the nodes.
fn read_numa_cpu_lists(sysfs_root: &Path) -> Vec<String> {
    let directory = sysfs_root.join("devices/system/node");
    let parse_node_number = |name: &String| name.strip_prefix("node")?.parse::<u32>().ok();
    let mut numa_nodes: Vec<u32> =
        sorted_file_names(&directory).iter().filter_map(parse_node_number).collect();
    numa_nodes.sort_unstable();
    let read_cpu_list = |numa_node: &u32| {
        read_attribute(&directory.join(format!("node{numa_node}/cpulist"))).unwrap_or_default()
    };
    // NUMA nodes have no limit of their own, so they use the limit for network interfaces.
    numa_nodes.iter().take(NETWORK_INTERFACES_MAX).map(read_cpu_list).collect()
}

/// Lists the physical network interfaces and the RDMA devices. A virtual interface has no `device`
/// entry, and is omitted.
fn read_interfaces(sysfs_root: &Path) -> Vec<NetworkInterface> {
    let directory = sysfs_root.join("class/net");
    let describe_interface = |name: &String| {
        let interface_dir = directory.join(name);
        let device_dir = interface_dir.join("device");
        if !device_dir.exists() {
            return None;
        }
        let speed_mbit =
            read_attribute(&interface_dir.join("speed")).and_then(|text| text.parse().ok());
        let is_up =
            read_attribute(&interface_dir.join("operstate")).is_some_and(|state| state == "up");
        let rdma_devices = sorted_file_names(&device_dir.join("infiniband"));
        let rdma_description = rdma_devices
            .first()
            .map(|device| describe_rdma_device(sysfs_root, device))
            .unwrap_or_default();
        Some(NetworkInterface {
            name: truncate_text(name),
            speed_mbit: speed_mbit.unwrap_or(0),
            is_up,
            rdma_description,
        })
    };
    let mut interfaces: Vec<NetworkInterface> =
        sorted_file_names(&directory).iter().filter_map(describe_interface).collect();
    // Add the RDMA devices that have no network interface.
    for device in sorted_file_names(&sysfs_root.join("class/infiniband")) {
        let rdma_description = describe_rdma_device(sysfs_root, &device);
        if !interfaces.iter().any(|interface| interface.rdma_description == rdma_description) {
            interfaces.push(NetworkInterface {
                name: truncate_text(&device),
                rdma_description,
                ..NetworkInterface::default()
            });
        }
    }
    interfaces.truncate(NETWORK_INTERFACES_MAX);
    interfaces
}

/// Describes a device with the state and speed of its first port, such as `mlx5_0 (4: ACTIVE, 200
/// Gb/sec (4X HDR))`.
fn describe_rdma_device(sysfs_root: &Path, device: &str) -> String {
    let ports_dir = sysfs_root.join("class/infiniband").join(device).join("ports");
    let first_port = sorted_file_names(&ports_dir).into_iter().next();
    let read_port_attribute = |file: &str| {
        first_port.as_ref().and_then(|port| read_attribute(&ports_dir.join(port).join(file)))
    };
    match (read_port_attribute("state"), read_port_attribute("rate")) {
        (Some(state), Some(rate)) => truncate_text(&format!("{device} ({state}, {rate})")),
        (Some(state), None) => truncate_text(&format!("{device} ({state})")),
        (None, _) => truncate_text(device),
    }
}

/// Lists the file systems on local disks, and the root file system. Other mounts are never
/// accessed, since a network file system may hang.
fn read_disks() -> Vec<Disk> {
    let mounts = mountinfo::read(mountinfo::OWN_TABLE).unwrap_or_default();
    local_mounts(mounts).into_iter().filter_map(read_disk).take(DISKS_MAX).collect()
}

fn read_disk((mount_point, file_system_type): (String, String)) -> Option<Disk> {
    let stats = nix::sys::statvfs::statvfs(mount_point.as_str()).ok()?;
    let to_bytes = |blocks: u64| blocks.saturating_mul(stats.fragment_size());
    Some(Disk {
        mount_point: truncate_text(&mount_point),
        file_system_type: truncate_text(&file_system_type),
        total_bytes: to_bytes(stats.blocks()),
        free_bytes: to_bytes(stats.blocks_available()),
    })
}

/// Returns the mount point and type of the root and of each local file system, once per device.
fn local_mounts(mounts: Vec<MountInfo>) -> Vec<(String, String)> {
    const LOCAL_FILE_SYSTEMS: [&str; 7] = ["ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs"];
    let mut seen_devices = BTreeSet::new();
    let is_listed = |mount: &MountInfo| {
        (LOCAL_FILE_SYSTEMS.contains(&&*mount.fs_type) || mount.mount_point == Path::new("/"))
            && seen_devices.insert(mount.mount_source.clone())
    };
    let mounts = mounts.into_iter().filter(is_listed);
    mounts.map(|mount| (mount.mount_point.display().to_string(), mount.fs_type)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nvidia_gpus_are_counted_on_the_pci_bus() {
        let sysfs = tempfile::tempdir().unwrap();
        for (name, vendor, class) in [
            ("h100", "0x10de\n", "0x030200\n"),
            ("a10", "0x10de\n", "0x030000\n"),
            ("nvswitch", "0x10de\n", "0x068000\n"),
            ("console", "0x1d0f\n", "0x030000\n"),
        ] {
            let directory = sysfs.path().join("bus/pci/devices").join(name);
            fs::create_dir_all(&directory).unwrap();
            fs::write(directory.join("vendor"), vendor).unwrap();
            fs::write(directory.join("class"), class).unwrap();
        }
        assert_eq!(count_nvidia_devices(sysfs.path(), GPU_PCI_CLASS_PREFIX), 2);
    }

    fn write_file(root: &Path, path: &str, text: &str) {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn interfaces_report_their_speed_and_rdma_device() {
        let sysfs_dir = tempfile::tempdir().unwrap();
        let root = sysfs_dir.path();
        for (path, text) in [
            ("class/net/eth0/device/vendor", "x"),
            ("class/net/eth0/speed", "100000\n"),
            ("class/net/eth0/operstate", "up\n"),
            ("class/net/eth0/device/infiniband/mlx5_0/x", ""),
            ("class/net/lo/operstate", "unknown\n"),
            ("class/net/eth1/device/vendor", "x"),
            ("class/net/eth1/speed", "-1\n"),
            ("class/net/eth1/operstate", "down\n"),
            ("class/infiniband/mlx5_0/ports/1/state", "4: ACTIVE\n"),
            ("class/infiniband/mlx5_0/ports/1/rate", "200 Gb/sec (4X HDR)\n"),
            ("class/infiniband/mlx5_7/ports/1/state", "1: DOWN\n"),
        ] {
            write_file(root, path, text);
        }
        let interfaces = read_interfaces(root);
        let summary: Vec<_> = interfaces
            .iter()
            .map(|interface| {
                (
                    &*interface.name,
                    interface.speed_mbit,
                    interface.is_up,
                    &*interface.rdma_description,
                )
            })
            .collect();
        assert_eq!(
            summary,
            [
                ("eth0", 100_000, true, "mlx5_0 (4: ACTIVE, 200 Gb/sec (4X HDR))"),
                ("eth1", 0, false, ""),
                ("mlx5_7", 0, false, "mlx5_7 (1: DOWN)"),
            ]
        );
    }

    #[test]
    fn network_file_systems_are_skipped() {
        let mounts = "1 0 0:1 / / rw - overlay overlay rw\n2 1 0:2 / /proc rw - proc proc rw\n\
                      3 1 8:1 / /data\\040one rw - xfs /dev/sda1 rw\n\
                      4 1 8:1 / /again rw - xfs /dev/sda1 rw\n\
                      5 1 0:3 / /home rw - nfs4 server:/home rw\nbad\n";
        let parsed_mounts = local_mounts(mountinfo::parse(mounts));
        let summary: Vec<_> = parsed_mounts
            .iter()
            .map(|(mount_point, file_system_type)| (&**mount_point, &**file_system_type))
            .collect();
        assert_eq!(summary, [("/", "overlay"), ("/data one", "xfs")]);
    }

    #[test]
    fn reads_the_cpu_model_and_numa_nodes() {
        let sysfs_dir = tempfile::tempdir().unwrap();
        write_file(sysfs_dir.path(), "devices/system/node/node10/cpulist", "8-11\n");
        write_file(sysfs_dir.path(), "devices/system/node/node2/cpulist", "0-7\n");
        write_file(sysfs_dir.path(), "devices/system/node/possible", "0-10\n");
        assert_eq!(read_numa_cpu_lists(sysfs_dir.path()), ["0-7", "8-11"]);
        assert_eq!(parse_cpu_model("processor\t: 0\nmodel name\t: A B\n"), "A B");
        assert_eq!(parse_cpu_model(""), "");
    }
}
