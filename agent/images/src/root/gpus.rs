//! GPU access for containers: the device files, and the node's driver libraries, which images do
//! not include.

use super::cdi::{self, Edits};
use super::compat::{self, Choice};
use super::tree::Tree;
use super::{Failure, RootInfo};
use minicbor::{Decode, Encode};
use std::env::consts::ARCH;
use std::path::{Path, PathBuf};
use std::process::Command;
use yard_agent_base::cgroup::GpuDeviceFiles;

/// The name prefixes of the driver's compute, video and management libraries, as in NVIDIA's
/// container toolkit.
const LIBRARIES: [&str; 16] = [
    "libcuda.so",
    "libcudadebugger.so",
    "libnvcuvid.so",
    "libnvidia-allocator.so",
    "libnvidia-cfg.so",
    "libnvidia-compiler.so",
    "libnvidia-encode.so",
    "libnvidia-fatbinaryloader.so",
    "libnvidia-gpucomp.so",
    "libnvidia-ml.so",
    "libnvidia-nscq.so",
    "libnvidia-nvvm",
    "libnvidia-opencl.so",
    "libnvidia-opticalflow.so",
    "libnvidia-pkcs11",
    "libnvidia-ptxjitcompiler.so",
];
/// The driver's programs.
const PROGRAMS: [&str; 4] = [
    "/usr/bin/nvidia-smi",
    "/usr/bin/nvidia-debugdump",
    "/usr/bin/nvidia-cuda-mps-control",
    "/usr/bin/nvidia-cuda-mps-server",
];
/// The devices that all GPUs need.
const CONTROL_DEVICES: [&str; 3] = ["/dev/nvidiactl", "/dev/nvidia-uvm", "/dev/nvidia-uvm-tools"];
/// Devices for graphics. They are created on demand, so a CDI spec may list one that is missing.
const GRAPHICS_DEVICES: [&str; 2] = ["/dev/nvidia-modeset", "/dev/dri"];
/// The node's files that cuFile reads, if there is a device for GPUDirect Storage.
const GDS_FILES: [&str; 2] = ["/run/udev", "/etc/cufile.json"];
const GENERATE_COMMAND: &str = "nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml";

/// The GPUs of an assignment.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Gpus {
    /// The UUIDs of the granted GPUs.
    #[n(0)]
    pub uuids: Vec<String>,
    /// The GPU device files of the node.
    #[n(1)]
    pub nodes: GpuDeviceFiles,
    /// Directories with files of the Container Device Interface.
    #[n(2)]
    pub cdi_dirs: Vec<String>,
}

impl Gpus {
    /// The edits that give a container these GPUs.
    pub(super) fn edits(&self, tree: &Tree, info: &mut RootInfo) -> Result<Edits, Failure> {
        self.choose_libcuda(tree, info);
        let mut edits = self.driver_edits(tree, info)?;
        match_devices(&mut edits, &Path::exists, &mut info.notes)?;
        Ok(edits)
    }

    fn choose_libcuda(&self, tree: &Tree, info: &mut RootInfo) {
        let Some(library) = compat::Library::find(tree) else { return };
        let version = std::fs::read_to_string(Path::new(&self.nodes.directory).join("../version"));
        // MIG instances are not listed here, but no consumer model supports MIG.
        let node_gpus = self.nodes.list();
        let granted = node_gpus.iter().filter(|gpu| self.uuids.contains(&gpu.uuid));
        let models: Vec<&str> = granted.map(|gpu| gpu.model.as_str()).collect();
        match library.choose(version.as_deref().unwrap_or_default(), &models) {
            Choice::Node => {}
            Choice::Image(directory) => info.libraries = Some(directory.into()),
            Choice::Unsupported(why) => info.notes.push(format!(
                "image: the image's CUDA is newer than the node's driver, and {why}; ranks use \
                 the node's libcuda, so if CUDA fails, use an older image"
            )),
        }
    }

    /// The devices and driver files, from a CDI spec or else located by name.
    fn driver_edits(&self, tree: &Tree, info: &mut RootInfo) -> Result<Edits, Failure> {
        let node_gpus = self.nodes.list();
        let minor = |uuid: &str| node_gpus.iter().find(|gpu| gpu.uuid == uuid).map(|gpu| gpu.minor);
        let gpus: Vec<_> = self.uuids.iter().map(|uuid| (&**uuid, minor(uuid))).collect();
        let mut why = "the node has no CDI spec".to_string();
        for (path, spec) in cdi::read(&self.cdi_dirs) {
            why = match spec.map(|spec| spec.edits(&gpus)) {
                Ok(Some(edits)) => return Ok(edits),
                Ok(None) => format!("the CDI spec {} does not list the job's GPUs", path.display()),
                Err(error) => format!("cannot read the CDI spec {}: {error}", path.display()),
            };
        }
        if node_gpus.is_empty() {
            info.notes.push(format!(
                "image: {why}, and no GPU driver was found, so the container has no GPU \
                 devices"
            ));
            return Ok(Edits::default());
        }
        let minors = gpus.iter().map(|(_, minor)| *minor).collect::<Option<Vec<u32>>>();
        let no_spec_for_mig = || {
            Failure::of_node(format!(
                "{why}; MIG requires a valid CDI spec: ask an operator to run `{GENERATE_COMMAND}`"
            ))
        };
        let edits = edits_without_cdi(&minors.ok_or_else(no_spec_for_mig)?, tree);
        info.notes.push(format!("image: {why}, so the driver libraries were located by name"));
        Ok(edits)
    }
}

/// Adds the devices of `images.devices`, and the node's files that their libraries read.
pub(super) fn add_devices(edits: &mut Edits, devices: &[String]) {
    devices.iter().for_each(|path| add(edits, path));
    if devices.iter().any(|path| path.starts_with("/dev/nvidia-fs")) {
        GDS_FILES.iter().filter(|path| Path::new(path).exists()).for_each(|path| add(edits, path));
    }
}

/// Adds a file of the node at the same path, unless the container has one there already.
fn add(edits: &mut Edits, path: &str) {
    if edits.files.iter().all(|(_, target, _)| target != Path::new(path)) {
        edits.files.push((path.into(), path.into(), !path.starts_with("/dev/")));
    }
}

/// Adapts edits to the devices that exist now. The driver creates them on demand, so a CDI spec
/// lists those that happened to exist when it was generated.
fn match_devices(
    edits: &mut Edits,
    exists: &dyn Fn(&Path) -> bool,
    notes: &mut Vec<String>,
) -> Result<(), Failure> {
    CONTROL_DEVICES.iter().filter(|path| exists(Path::new(path))).for_each(|path| add(edits, path));
    let sources = edits.files.iter().map(|(source, ..)| source.clone());
    let missing: Vec<_> =
        sources.filter(|source| source.starts_with("/dev") && !exists(source)).collect();
    for device in &missing {
        let name = device.display();
        if !GRAPHICS_DEVICES.iter().any(|graphics| device.starts_with(graphics)) {
            return Err(Failure::of_node(format!(
                "the device {name} does not exist on the node; an operator can create the GPU \
                 devices with `nvidia-smi && nvidia-modprobe -u -c 0`, and after a hardware or \
                 MIG change run `{GENERATE_COMMAND}`"
            )));
        }
        notes.push(format!("image: the node lacks the graphics device {name} of its CDI spec"));
    }
    edits.files.retain(|(source, ..)| !missing.contains(source));
    Ok(())
}

/// The fallback without CDI: mounts the devices, and puts the libraries into a directory that the
/// image's loader searches by default.
fn edits_without_cdi(minors: &[u32], tree: &Tree) -> Edits {
    let debian_directory = format!("/usr/lib/{ARCH}-linux-gnu");
    let directory = [&*debian_directory, "/usr/lib64"]
        .into_iter()
        .find(|directory| tree.has(directory))
        .unwrap_or("/usr/lib");
    let cache = Command::new("/sbin/ldconfig").arg("-p").env_clear().output();
    let cache = cache.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    let libraries = libraries(cache.as_deref().unwrap_or_default()).into_iter();
    let mut files: Vec<_> =
        libraries.map(|(name, source)| (source, Path::new(directory).join(name), true)).collect();
    let devices = minors.iter().map(|minor| PathBuf::from(format!("/dev/nvidia{minor}")));
    for path in PROGRAMS.iter().map(PathBuf::from).filter(|path| path.exists()).chain(devices) {
        files.push((path.clone(), path.clone(), !path.starts_with("/dev")));
    }
    // Triton, and so `torch.compile`, searches the loader's cache, which no hook has updated.
    let env = vec![("TRITON_LIBCUDA_PATH".into(), directory.into())];
    Edits { files, env, ..Edits::default() }
}

/// The driver's libraries in the output of `ldconfig -p`: each name, and its path on the node.
fn libraries(cache: &str) -> Vec<(&str, PathBuf)> {
    let mut driver_libraries: Vec<(&str, PathBuf)> = Vec::new();
    for (description, path) in cache.lines().filter_map(|line| line.trim().split_once(" => ")) {
        let (name, kind) = description.split_once(' ').unwrap_or_default();
        // The CUDA toolkit's stubs are only for linking, and its compat libraries are not the
        // driver's.
        let is_real =
            kind.contains("64") && !path.contains("/stubs/") && !path.contains("/compat/");
        let is_new = driver_libraries.iter().all(|(known, _)| *known != name);
        if is_real && is_new && LIBRARIES.iter().any(|known| name.starts_with(known)) {
            driver_libraries.push((name, path.into()));
        }
    }
    driver_libraries
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The targets and the notes for a spec with some files, on a mock node with others.
    fn matched(listed: &[&str], present: &[&str]) -> Result<String, Failure> {
        let files = listed.iter().map(|path| (path.into(), path.into(), false)).collect();
        let mut edits = Edits { files, ..Edits::default() };
        let mut notes = Vec::new();
        let exists = |path: &Path| present.iter().any(|existing| path == Path::new(existing));
        match_devices(&mut edits, &exists, &mut notes)?;
        let targets = edits.files.iter().map(|file| file.1.display().to_string());
        Ok(targets.chain(notes).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_spec_from_another_boot_is_matched_to_the_devices_that_exist() {
        let present = ["/dev/nvidiactl", "/dev/nvidia-uvm"];
        assert_eq!(matched(&present[..1], &present).unwrap(), present.join(" "));
        let found = matched(&["/dev/nvidia-modeset", "/dev/nvidia-uvm"], &present).unwrap();
        assert!(found.starts_with("/dev/nvidia-uvm /dev/nvidiactl image: "), "{found}");
        assert!(found.contains("/dev/nvidia-modeset"), "{found}");
        let failure = matched(&present, &present[..1]).unwrap_err();
        assert!(failure.why.contains("nvidia-modprobe -u -c 0"), "{}", failure.why);
    }

    #[test]
    fn without_cdi_the_libraries_of_the_driver_are_found_by_their_names() {
        let cache = "5 libs found in cache `/etc/ld.so.cache'
            libcudart.so.12 (libc6,x86-64) => /usr/local/cuda/lib64/libcudart.so.12
            libcuda.so.1 (libc6) => /lib/i386-linux-gnu/libcuda.so.1
            libcuda.so.1 (libc6,x86-64) => /lib/x86_64-linux-gnu/libcuda.so.1
            libcuda.so (libc6,x86-64) => /usr/local/cuda/lib64/stubs/libcuda.so
            libnvidia-ml.so.1 (libc6,AArch64) => /lib/libnvidia-ml.so.1";
        let expected = [
            ("libcuda.so.1", "/lib/x86_64-linux-gnu/libcuda.so.1".into()),
            ("libnvidia-ml.so.1", "/lib/libnvidia-ml.so.1".into()),
        ];
        assert_eq!(libraries(cache), expected);
    }
}
