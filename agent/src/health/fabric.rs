//! Whether the NVSwitch fabric of the node's GPUs is ready. Until Fabric Manager has set it up,
//! NVML lists the GPUs, but CUDA fails with error 802, "system not yet initialized".

use super::{GpuDetails, Options};
use crate::inventory::hardware::{
    NVSWITCH_PCI_CLASS_PREFIX, count_nvidia_devices, read_attribute, sorted_file_names,
};
use std::path::Path;
use yard_agent_sys::GpuFabric;

/// The name of Fabric Manager's process, as the kernel truncates it.
const FABRIC_MANAGER_NAME: &str = "nv-fabricmanage";
const START_FABRIC_MANAGER: &str =
    "start nvidia-fabricmanager, whose version must equal the driver's";

/// Why jobs cannot use the GPUs; `None` if their fabric is ready, or they have none.
pub(super) fn diagnose(gpus: &[GpuDetails], options: &Options) -> Option<String> {
    if !options.checks_fabric {
        return None;
    }
    // MIG disables NVLink.
    let whole_gpus = || gpus.iter().filter(|gpu| gpu.parent_uuid.is_empty());
    let problem = whole_gpus().find_map(|gpu| match &gpu.fabric {
        GpuFabric::Unregistered => Some(format!("a GPU has not joined it; {START_FABRIC_MANAGER}")),
        GpuFabric::Failed { status } => Some(format!(
            "GPU {} has failed to join it with NVML error {status}; see Fabric Manager's log",
            gpu.pci_address
        )),
        GpuFabric::Ready { .. } | GpuFabric::Unknown => None,
    });
    // GPUs before Hopper report no state. Fabric Manager may run where the agent cannot see it, so
    // its absence counts only if it has not activated any link.
    let is_unconnected = |gpu: &GpuDetails| {
        gpu.fabric == GpuFabric::Unknown
            && gpu.connections.iter().all(|peer| peer.nvlink_count == 0)
    };
    let lacks_fabric_manager = || {
        whole_gpus().count() > 1
            && whole_gpus().all(is_unconnected)
            // The switches' device files prove nothing: Fabric Manager itself creates them.
            && count_nvidia_devices(&options.sysfs_root, NVSWITCH_PCI_CLASS_PREFIX) > 0
            && !is_running(FABRIC_MANAGER_NAME)
    };
    let problem = problem.or_else(|| {
        lacks_fabric_manager().then(|| format!("its links are inactive; {START_FABRIC_MANAGER}"))
    });
    problem.map(|problem| format!("the NVLink fabric is not ready: {problem}"))
}

/// Why NCCL cannot use NVLink between this node and others, on systems such as GB200. Jobs on one
/// node need no IMEX channel.
pub(super) fn diagnose_imex(gpus: &[GpuDetails], options: &Options) -> Option<String> {
    let needs_channel = |gpu: &GpuDetails| {
        matches!(gpu.fabric, GpuFabric::Ready { domain: Some(_) })
            && gpu.parent_uuid.is_empty()
            && gpu.name.contains(" GB")
    };
    let directory = options.dev_dir.join("nvidia-caps-imex-channels");
    let lacks_channel = options.checks_fabric
        && gpus.iter().any(needs_channel)
        && sorted_file_names(&directory).is_empty();
    lacks_channel.then(|| {
        format!(
            "NCCL fails across nodes, since {} has no IMEX channel: create one and start \
             nvidia-imex, or set NCCL_MNNVL_ENABLE=0",
            directory.display()
        )
    })
}

fn is_running(name: &str) -> bool {
    let processes = std::fs::read_dir(Path::new("/proc")).into_iter().flatten().flatten();
    let mut names = processes.filter_map(|entry| read_attribute(&entry.path().join("comm")));
    names.any(|process_name| process_name == name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::nvml::GpuPeerConnection;
    use std::fs;

    #[test]
    fn gpus_need_fabric_manager_or_imex_only_if_they_have_such_a_fabric() {
        let dev_dir = tempfile::tempdir().unwrap();
        let sysfs = tempfile::tempdir().unwrap();
        let sysfs_root = sysfs.path().into();
        let options = Options { dev_dir: dev_dir.path().into(), sysfs_root, ..Options::default() };
        let gpu =
            |name: &str, fabric| GpuDetails { name: name.into(), fabric, ..Default::default() };
        let problem = |gpu: &GpuDetails| diagnose(&[gpu.clone(), gpu.clone()], &options);
        let in_domain = || GpuFabric::Ready { domain: Some("a.7".into()) };

        let waiting = gpu("NVIDIA H100", GpuFabric::Unregistered);
        assert!(problem(&waiting).unwrap().contains("start nvidia-fabricmanager"));
        assert_eq!(problem(&GpuDetails { parent_uuid: "a".into(), ..waiting.clone() }), None);
        assert_eq!(
            diagnose(&[waiting], &Options { checks_fabric: false, ..options.clone() }),
            None
        );
        assert!(problem(&gpu("NVIDIA H100", GpuFabric::Failed { status: 23 })).is_some());
        assert_eq!(problem(&gpu("NVIDIA H100 80GB HBM3", in_domain())), None);

        let blackwell = [gpu("NVIDIA GB200", in_domain())];
        assert_eq!(problem(&blackwell[0]), None);
        assert!(diagnose_imex(&blackwell, &options).unwrap().contains("IMEX"));
        assert_eq!(diagnose_imex(&[gpu("NVIDIA H100 80GB HBM3", in_domain())], &options), None);
        fs::create_dir_all(dev_dir.path().join("nvidia-caps-imex-channels/channel0")).unwrap();
        assert_eq!(diagnose_imex(&blackwell, &options), None);

        let mut ampere = gpu("NVIDIA A100", GpuFabric::Unknown);
        assert_eq!(problem(&ampere), None, "the node has no NVSwitch");
        let switch_dir = sysfs.path().join("bus/pci/devices/0000:c4:00.0");
        fs::create_dir_all(&switch_dir).unwrap();
        fs::write(switch_dir.join("vendor"), "0x10de\n").unwrap();
        fs::write(switch_dir.join("class"), "0x068000\n").unwrap();
        assert_eq!(problem(&ampere).is_none(), is_running(FABRIC_MANAGER_NAME));
        let link = GpuPeerConnection { peer_uuid: "b".into(), pci_ancestor: "", nvlink_count: 12 };
        ampere.connections.push(link);
        assert_eq!(problem(&ampere), None);
    }
}
