//! The `qemu` driver: real VMs on this host.
//!
//! - `settings`: the table `[qemu]` of the provider's configuration
//! - `disk`: a VM's copy-on-write disk
//! - `network`: a VM's interfaces and addresses
//!
//! A VM's directory has these files in addition to those of [`crate::host`]:
//!
//! ```text
//! disk.qcow2   the blocks that the guest has written
//! seed/        cloud-init's NoCloud seed, which QEMU presents as a FAT disk
//! address      its address on the VMs' network
//! command      QEMU's arguments, one per line, for reboots
//! console.log  its serial console
//! ```

mod disk;
mod network;
mod settings;
#[cfg(test)]
mod tests;

use crate::driver::{Driver, DriverContext, DriverSettings, ListedVm, NewVm, VmKey, VmState};
use crate::error::{file_error, invalid_request_error, no_capacity_error};
use crate::host::{LockedVm, VmStore};
use crate::shape::Shape;
use network::Network;
use settings::{Accelerator, Settings};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use yard_common::id::ClusterId;
use yard_core::provision::{MachineResources, ProviderError};
use yard_runtime::config::Section;

const QEMU_PROGRAM: &str = "qemu-system-x86_64";
const DISK_FILE: &str = "disk.qcow2";
const SEED_DIRECTORY: &str = "seed";
const ADDRESS_FILE: &str = "address";
const COMMAND_FILE: &str = "command";
const CONSOLE_FILE: &str = "console.log";
/// A reserved machine name. Its lock is held while an address is chosen for a new VM. No real
/// machine has this name, since a DNS label cannot begin with a hyphen.
const ADDRESS_LOCK_NAME: &str = "-addresses";
/// The size limit of a console log. A larger one is truncated to its tail when the VM's state is
/// read.
const CONSOLE_BYTES_MAX: u64 = 16 << 20;
/// How long the driver waits after starting QEMU. If QEMU exits within this time, the call fails
/// with QEMU's error message.
const STARTUP_WAIT: Duration = Duration::from_millis(300);

/// Reads the table `[qemu]` of the provider's configuration.
pub fn read_settings(section: &mut Section<'_>) -> Option<Box<dyn DriverSettings>> {
    Some(Box::new(Settings::read(section)))
}

impl DriverSettings for Settings {
    fn create_driver(&self, context: &DriverContext) -> Result<Arc<dyn Driver>, ProviderError> {
        if std::env::consts::ARCH != "x86_64" {
            return Err(invalid_request_error("the qemu provider needs an x86-64 host"));
        }
        for program in [QEMU_PROGRAM, disk::QEMU_IMG] {
            if which::which(program).is_err() {
                return Err(invalid_request_error(format!(
                    "the qemu provider needs {program}; on Debian and Ubuntu, run: apt-get \
                     install qemu-system-x86 qemu-utils"
                )));
            }
        }
        let uses_kvm = match (self.accelerator, check_kvm()) {
            (Accelerator::Tcg, _) => false,
            (Accelerator::Kvm, _) | (Accelerator::Auto, Ok(())) => true,
            (Accelerator::Auto, Err(reason)) => {
                tracing::warn!(
                    why = reason,
                    "KVM is not available; VMs are emulated, which is slow"
                );
                false
            }
        };
        Ok(Arc::new(QemuDriver {
            vms: VmStore::open(&context.data_dir)?,
            settings: self.clone(),
            uses_kvm,
        }))
    }

    fn machines_are_local_processes(&self) -> bool {
        true
    }
}

struct QemuDriver {
    vms: VmStore,
    settings: Settings,
    uses_kvm: bool,
}

#[tonic::async_trait]
impl Driver for QemuDriver {
    fn account_name(&self) -> String {
        self.vms.account_name()
    }

    async fn describe_shape(&self, shape: &str) -> Result<MachineResources, ProviderError> {
        parse_shape(shape).map(Shape::resources)
    }

    async fn create(&self, new_vm: &NewVm) -> Result<(), ProviderError> {
        let shape = parse_shape(&new_vm.offering.shape)?;
        let image = new_vm.first_boot_inputs.vm_image.as_deref().map(Path::new);
        let image = image.or(self.settings.image.as_deref()).ok_or_else(|| {
            let pool = &new_vm.pool;
            invalid_request_error(format!(
                "no VM image; run: yard pool set {pool} --vm-image /path/of/image"
            ))
        })?;
        let vm = self.vms.lock(&new_vm.key).await?;
        let needs_creation = vm.begin_create().await?;
        if !needs_creation {
            return Ok(());
        }
        vm.record_capacity_type(new_vm.capacity_type)?;
        let network = self.assign_network(&vm, new_vm).await?;
        disk::create(&vm.directory().join(DISK_FILE), image, self.settings.disk_size.0).await?;
        let name = &*new_vm.key.name;
        let seed_directory = vm.directory().join(SEED_DIRECTORY);
        fs::create_dir_all(&seed_directory)
            .map_err(|error| file_error("create", &seed_directory, &error))?;
        let meta_data = network.meta_data(name);
        let network_config = network.network_config(name);
        vm.write_file(&format!("{SEED_DIRECTORY}/meta-data"), meta_data.to_string().as_bytes())?;
        vm.write_file(
            &format!("{SEED_DIRECTORY}/network-config"),
            network_config.to_string().as_bytes(),
        )?;
        vm.write_file(&format!("{SEED_DIRECTORY}/user-data"), new_vm.first_boot_data.as_bytes())?;
        vm.write_file(
            COMMAND_FILE,
            qemu_command_line(name, shape, self.uses_kvm, &network).join("\n").as_bytes(),
        )?;
        start_qemu(&vm).await
    }

    async fn get_state(&self, key: &VmKey) -> Result<VmState, ProviderError> {
        let vm = self.vms.lock(key).await?;
        if let Err(error) = trim_console(&vm) {
            tracing::warn!(machine = &*key.name, why = &*error.message, "cannot trim the boot log");
        }
        vm.state()
    }

    async fn list(&self, cluster: ClusterId) -> Result<Vec<ListedVm>, ProviderError> {
        self.vms.list(cluster)
    }

    async fn delete(&self, key: &VmKey) -> Result<(), ProviderError> {
        let vm = self.vms.lock(key).await?;
        let vm_exists = vm.begin_delete().await?;
        if vm_exists { vm.remove().await } else { Ok(()) }
    }

    async fn reboot(&self, key: &VmKey) -> Result<(), ProviderError> {
        let vm = self.vms.lock(key).await?;
        vm.check_created()?;
        vm.kill().await?;
        start_qemu(&vm).await
    }

    async fn boot_log(&self, key: &VmKey) -> Result<String, ProviderError> {
        let vm = self.vms.lock(key).await?;
        Ok(vm.read_tail(CONSOLE_FILE)?.replace('\r', "") + &vm.process_log()?)
    }
}

impl QemuDriver {
    /// Chooses the network of a new VM, and records its address.
    async fn assign_network(
        &self,
        vm: &LockedVm,
        new_vm: &NewVm,
    ) -> Result<Network, ProviderError> {
        let VmKey { cluster, name, .. } = &new_vm.key;
        if let Some(bridge) = &self.settings.bridge {
            let is_loopback = |address: &str| {
                address
                    .parse()
                    .is_ok_and(|socket_address: SocketAddr| socket_address.ip().is_loopback())
            };
            let coordinator_addresses = &new_vm.first_boot_inputs.coordinator_addresses;
            return match coordinator_addresses.iter().find(|address| is_loopback(address)) {
                Some(address) => Err(invalid_request_error(format!(
                    "VMs on the bridge {bridge} cannot reach the coordinator at {address}; remove \
                     qemu.bridge from the provider's configuration"
                ))),
                None => Ok(Network::Bridge(bridge.clone())),
            };
        }
        let lock_key = VmKey { cluster: *cluster, name: ADDRESS_LOCK_NAME.into(), zone: None };
        let _lock = self.vms.lock(&lock_key).await?;
        let mut taken_addresses = BTreeSet::new();
        for other_vm in self.vms.list(*cluster)?.iter().filter(|other_vm| other_vm.name != *name) {
            // All VMs' directories have the same parent, so `..` leads to them. An address file is
            // so short that its tail is all of it.
            let address_text = vm.read_tail(&format!("../{}/{ADDRESS_FILE}", other_vm.name))?;
            taken_addresses.extend(address_text.parse::<Ipv4Addr>());
        }
        let address = network::find_free_address(name, &taken_addresses);
        let address =
            address.ok_or_else(|| no_capacity_error("the VMs' network has no free address"))?;
        vm.write_file(ADDRESS_FILE, address.to_string().as_bytes())?;
        let multicast_group =
            network::multicast_group(&format!("{}/{cluster}", self.vms.account_name()));
        Ok(Network::Private { group: multicast_group, address })
    }
}

fn parse_shape(name: &str) -> Result<Shape, ProviderError> {
    match Shape::parse(name)? {
        shape if shape.gpu_count == 0 => Ok(shape),
        _ => Err(invalid_request_error(format!(
            "invalid shape {name:?}: VMs of the qemu provider have no GPUs"
        ))),
    }
}

/// Fails with the reason if KVM cannot be used. The CPU's flags are checked too, because some
/// containers have a `/dev/kvm` without hardware virtualization, under which a stock kernel does
/// not boot.
fn check_kvm() -> Result<(), String> {
    let device = OpenOptions::new().read(true).write(true).open("/dev/kvm");
    device.map_err(|error| format!("cannot open /dev/kvm: {error}"))?;
    let cpu_info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    if cpu_info.split_whitespace().any(|flag| flag == "vmx" || flag == "svm") {
        Ok(())
    } else {
        Err("the CPU has no hardware virtualization".into())
    }
}

/// QEMU's command line. Its paths are relative to the VM's directory, and so need no quoting.
fn qemu_command_line(name: &str, shape: Shape, uses_kvm: bool, network: &Network) -> Vec<String> {
    // Emulate an old CPU (x86-64-v2), because the five-level paging and AVX of newer ones are
    // costly to emulate.
    let (accelerator, cpu) = if uses_kvm { ("kvm", "host") } else { ("tcg", "Westmere") };
    let cpu_count = shape.cpu_count;
    let memory_mib = shape.memory_bytes >> 20;
    // `cache=unsafe` ignores the guest's flushes. That is safe because a VM does not outlive a
    // crash of this host.
    let common_arguments = format!(
        "{QEMU_PROGRAM} -name {name} -machine q35 -accel {accelerator} -cpu {cpu} -smp {cpu_count} \
         -m {memory_mib} -nodefaults -no-user-config -display none -device virtio-rng-pci \
         -chardev file,id=console,path={CONSOLE_FILE},append=on -serial chardev:console \
         -drive id=root,if=none,file={DISK_FILE},format=qcow2,cache=unsafe,discard=unmap \
         -device virtio-blk-pci,drive=root,bootindex=0 \
         -blockdev vvfat,node-name=seed,dir={SEED_DIRECTORY},label=cidata,read-only=on \
         -device virtio-blk-pci,drive=seed"
    );
    // With a bridge, QEMU's seccomp sandbox is off: it would keep QEMU from running its setuid
    // bridge helper.
    let seccomp_arguments = match network {
        Network::Private { .. } => "-sandbox on,obsolete=deny,elevateprivileges=deny,spawn=deny",
        Network::Bridge(_) => "",
    };
    let arguments = common_arguments.split_whitespace().chain(seccomp_arguments.split_whitespace());
    arguments.map(String::from).chain(network.qemu_arguments(name)).collect()
}

/// Starts QEMU with the recorded command.
async fn start_qemu(vm: &LockedVm) -> Result<(), ProviderError> {
    // The file is so short that its tail is all of it.
    let command: Vec<OsString> = vm.read_tail(COMMAND_FILE)?.lines().map(OsString::from).collect();
    let process = vm.start(&command).await?;
    tokio::time::sleep(STARTUP_WAIT).await;
    if process.is_running()? {
        Ok(())
    } else {
        Err(invalid_request_error(format!("QEMU exited at startup: {}", vm.process_log()?.trim())))
    }
}

/// Truncates an oversized console log to its tail. QEMU keeps the file open for appending, so the
/// file is rewritten in place.
fn trim_console(vm: &LockedVm) -> Result<(), ProviderError> {
    let path = vm.directory().join(CONSOLE_FILE);
    if !path.metadata().is_ok_and(|metadata| metadata.len() > CONSOLE_BYTES_MAX) {
        return Ok(());
    }
    fs::write(&path, vm.read_tail(CONSOLE_FILE)?)
        .map_err(|error| file_error("write", &path, &error))
}
