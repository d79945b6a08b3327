//! The `qemu` driver: real VMs on this host.
//!
//! - `settings`: the table `[qemu]`
//! - `disk`: a VM's copy-on-write disk
//! - `network`: its interfaces and addresses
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

use crate::config::{Context, DriverSettings};
use crate::driver::{Driver, ListedVm, NewVm, VmKey, VmState};
use crate::error::{capacity, file_error, invalid};
use crate::host::{Vm, Vms};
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
use yard_core::provision::{ProviderError, Resources};
use yard_runtime::config::Section;

const PROGRAM: &str = "qemu-system-x86_64";
const DISK: &str = "disk.qcow2";
const SEED: &str = "seed";
const ADDRESS: &str = "address";
const COMMAND: &str = "command";
const CONSOLE: &str = "console.log";
/// The lock that is held while an address is chosen. No machine has this name.
const ADDRESS_LOCK: &str = "-addresses";
/// Size of a console log; a larger one is cut to its end when the VM's state is read.
const CONSOLE_BYTES_MAX: u64 = 16 << 20;
/// If QEMU exits within this time, the call fails with its error.
const STARTUP: Duration = Duration::from_millis(300);

/// Reads the table `[qemu]`.
pub fn read(section: &mut Section<'_>) -> Option<Box<dyn DriverSettings>> {
    Some(Box::new(Settings::read(section)))
}

impl DriverSettings for Settings {
    fn open(&self, context: &Context) -> Result<Arc<dyn Driver>, ProviderError> {
        if std::env::consts::ARCH != "x86_64" {
            return Err(invalid("the qemu provider needs an x86-64 host"));
        }
        let path = std::env::var_os("PATH").unwrap_or_default();
        for program in [PROGRAM, disk::PROGRAM] {
            if !std::env::split_paths(&path).any(|directory| directory.join(program).is_file()) {
                return Err(invalid(format!(
                    "the qemu provider needs {program}; on Debian and Ubuntu, run: apt-get \
                     install qemu-system-x86 qemu-utils"
                )));
            }
        }
        let kvm = match (self.accelerator, check_kvm()) {
            (Accelerator::Tcg, _) => false,
            (Accelerator::Kvm, _) | (Accelerator::Auto, Ok(())) => true,
            (Accelerator::Auto, Err(why)) => {
                tracing::warn!(why, "KVM is not available; VMs are emulated, which is slow");
                false
            }
        };
        Ok(Arc::new(Qemu { vms: Vms::open(&context.directory)?, settings: self.clone(), kvm }))
    }

    fn runs_machines_here(&self) -> bool {
        true
    }
}

struct Qemu {
    vms: Vms,
    settings: Settings,
    kvm: bool,
}

#[tonic::async_trait]
impl Driver for Qemu {
    fn account(&self) -> String {
        self.vms.account()
    }

    async fn describe(&self, shape: &str) -> Result<Resources, ProviderError> {
        parse_shape(shape).map(Shape::resources)
    }

    async fn create(&self, new: &NewVm) -> Result<(), ProviderError> {
        let shape = parse_shape(&new.offering.shape)?;
        let image = new.bootstrap.vm_image.as_deref().map(Path::new);
        let image = image.or(self.settings.image.as_deref()).ok_or_else(|| {
            let pool = &new.pool;
            invalid(format!("no VM image; run: yard pool set {pool} --vm-image /path/of/image"))
        })?;
        let vm = self.vms.lock(&new.key).await?;
        if !vm.begin_create().await? {
            return Ok(());
        }
        vm.set_capacity(new.capacity)?;
        let network = self.network(&vm, new).await?;
        disk::create(&vm.directory().join(DISK), image, self.settings.disk.0).await?;
        let name = &*new.key.name;
        let seed = vm.directory().join(SEED);
        fs::create_dir_all(&seed).map_err(|error| file_error("create", &seed, &error))?;
        let meta_data = network.meta_data(name);
        let config = network.config(name);
        vm.write(&format!("{SEED}/meta-data"), meta_data.to_string().as_bytes())?;
        vm.write(&format!("{SEED}/network-config"), config.to_string().as_bytes())?;
        vm.write(&format!("{SEED}/user-data"), new.user_data.as_bytes())?;
        vm.write(COMMAND, command(name, shape, self.kvm, &network).join("\n").as_bytes())?;
        start(&vm).await
    }

    async fn get(&self, key: &VmKey) -> Result<VmState, ProviderError> {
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
        if vm.begin_delete().await? { vm.remove().await } else { Ok(()) }
    }

    async fn reboot(&self, key: &VmKey) -> Result<(), ProviderError> {
        let vm = self.vms.lock(key).await?;
        vm.check_created()?;
        vm.kill().await?;
        start(&vm).await
    }

    async fn boot_log(&self, key: &VmKey) -> Result<String, ProviderError> {
        let vm = self.vms.lock(key).await?;
        Ok(vm.tail(CONSOLE)?.replace('\r', "") + &vm.process_log()?)
    }
}

impl Qemu {
    /// Chooses the network of a new VM, and records its address.
    async fn network(&self, vm: &Vm, new: &NewVm) -> Result<Network, ProviderError> {
        let VmKey { cluster, name, .. } = &new.key;
        if let Some(bridge) = &self.settings.bridge {
            let is_loopback =
                |at: &str| at.parse().is_ok_and(|at: SocketAddr| at.ip().is_loopback());
            return match new.bootstrap.servers.iter().find(|server| is_loopback(server)) {
                Some(server) => Err(invalid(format!(
                    "VMs on the bridge {bridge} cannot reach the coordinator at {server}; remove \
                     qemu.bridge from the provider's configuration"
                ))),
                None => Ok(Network::Bridge(bridge.clone())),
            };
        }
        let lock = VmKey { cluster: *cluster, name: ADDRESS_LOCK.into(), zone: None };
        let _lock = self.vms.lock(&lock).await?;
        let mut taken = BTreeSet::new();
        for other in self.vms.list(*cluster)?.iter().filter(|other| other.name != *name) {
            let text = vm.tail(&format!("../{}/{ADDRESS}", other.name))?;
            taken.extend(text.parse::<Ipv4Addr>());
        }
        let address = network::free_address(name, &taken);
        let address = address.ok_or_else(|| capacity("the VMs' network has no free address"))?;
        vm.write(ADDRESS, address.to_string().as_bytes())?;
        let group = network::group(&format!("{}/{cluster}", self.vms.account()));
        Ok(Network::Private { group, address })
    }
}

fn parse_shape(name: &str) -> Result<Shape, ProviderError> {
    match Shape::parse(name)? {
        shape if shape.gpus == 0 => Ok(shape),
        _ => Err(invalid(format!("invalid shape {name:?}: VMs of the qemu provider have no GPUs"))),
    }
}

/// Why KVM cannot be used. Some sandboxes have a `/dev/kvm` without hardware virtualization, under
/// which a stock kernel does not boot.
fn check_kvm() -> Result<(), String> {
    let device = OpenOptions::new().read(true).write(true).open("/dev/kvm");
    device.map_err(|error| format!("cannot open /dev/kvm: {error}"))?;
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    if cpus.split_whitespace().any(|flag| flag == "vmx" || flag == "svm") {
        Ok(())
    } else {
        Err("the CPU has no hardware virtualization".into())
    }
}

/// QEMU's command line. Its paths are relative to the VM's directory, and so need no quoting.
fn command(name: &str, shape: Shape, kvm: bool, network: &Network) -> Vec<String> {
    // An x86-64-v2 CPU: five-level paging and AVX are costly to emulate.
    let (accelerator, cpu) = if kvm { ("kvm", "host") } else { ("tcg", "Westmere") };
    let cpus = shape.cpus;
    let mib = shape.memory_bytes >> 20;
    // A VM does not outlive a crash of this host, so flushes need not reach the host's disk.
    let fixed = format!(
        "{PROGRAM} -name {name} -machine q35 -accel {accelerator} -cpu {cpu} -smp {cpus} \
         -m {mib} -nodefaults -no-user-config -display none -device virtio-rng-pci \
         -chardev file,id=console,path={CONSOLE},append=on -serial chardev:console \
         -drive id=root,if=none,file={DISK},format=qcow2,cache=unsafe,discard=unmap \
         -device virtio-blk-pci,drive=root,bootindex=0 \
         -blockdev vvfat,node-name=seed,dir={SEED},label=cidata,read-only=on \
         -device virtio-blk-pci,drive=seed"
    );
    // The sandbox would keep QEMU from running its setuid bridge helper.
    let sandbox = match network {
        Network::Private { .. } => "-sandbox on,obsolete=deny,elevateprivileges=deny,spawn=deny",
        Network::Bridge(_) => "",
    };
    let words = fixed.split_whitespace().chain(sandbox.split_whitespace());
    words.map(String::from).chain(network.arguments(name)).collect()
}

/// Starts QEMU with the recorded command.
async fn start(vm: &Vm) -> Result<(), ProviderError> {
    let command: Vec<OsString> = vm.tail(COMMAND)?.lines().map(OsString::from).collect();
    let process = vm.start(&command).await?;
    tokio::time::sleep(STARTUP).await;
    if process.is_running()? {
        Ok(())
    } else {
        Err(invalid(format!("QEMU exited at startup: {}", vm.process_log()?.trim())))
    }
}

/// QEMU appends to the log, so the file is cut in place.
fn trim_console(vm: &Vm) -> Result<(), ProviderError> {
    let path = vm.directory().join(CONSOLE);
    if !path.metadata().is_ok_and(|file| file.len() > CONSOLE_BYTES_MAX) {
        return Ok(());
    }
    fs::write(&path, vm.tail(CONSOLE)?).map_err(|error| file_error("write", &path, &error))
}
