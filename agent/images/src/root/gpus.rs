//! GPU access for containers: the device files, and the node's driver libraries, which images do
//! not include.

use super::cdi::{self, FileMount, MergedEdits};
use super::compat::{self, LibcudaChoice};
use super::tree::ImageTree;
use super::{ImageFailure, RootFsInfo};
use minicbor::{Decode, Encode};
use std::env::consts::ARCH;
use std::path::{Path, PathBuf};
use std::process::Command;
use yard_agent_base::cgroup::GpuDeviceFiles;
use yard_common::limits::IMAGE_NOTE_PREFIX;

/// The name prefixes of the driver's compute, graphics, video and management libraries, as in
/// NVIDIA's container toolkit.
const DRIVER_LIBRARY_PREFIXES: [&str; 28] = [
    "libEGL_nvidia.so",
    "libGLESv1_CM_nvidia.so",
    "libGLESv2_nvidia.so",
    "libGLX_nvidia.so",
    "libcuda.so",
    "libcudadebugger.so",
    "libnvcuvid.so",
    "libnvidia-allocator.so",
    "libnvidia-cfg.so",
    "libnvidia-compiler.so",
    "libnvidia-eglcore.so",
    "libnvidia-encode.so",
    "libnvidia-fatbinaryloader.so",
    "libnvidia-glcore.so",
    "libnvidia-glsi.so",
    "libnvidia-glvkspirv.so",
    "libnvidia-gpucomp.so",
    "libnvidia-ml.so",
    "libnvidia-nscq.so",
    "libnvidia-nvvm",
    "libnvidia-opencl.so",
    "libnvidia-opticalflow.so",
    "libnvidia-pkcs11",
    "libnvidia-ptxjitcompiler.so",
    "libnvidia-rtcore.so",
    "libnvidia-tileiras.so",
    "libnvidia-tls.so",
    "libnvoptix.so",
];
/// The driver's programs, and the files through which EGL, Vulkan and OptiX find its libraries.
const DRIVER_FILES: [&str; 8] = [
    "/usr/bin/nvidia-smi",
    "/usr/bin/nvidia-debugdump",
    "/usr/bin/nvidia-cuda-mps-control",
    "/usr/bin/nvidia-cuda-mps-server",
    "/usr/share/glvnd/egl_vendor.d/10_nvidia.json",
    "/usr/share/vulkan/icd.d/nvidia_icd.json",
    "/etc/vulkan/icd.d/nvidia_icd.json",
    "/usr/share/nvidia/nvoptix.bin",
];
/// The device files that a process needs in order to use any GPU.
const CONTROL_DEVICES: [&str; 3] = ["/dev/nvidiactl", "/dev/nvidia-uvm", "/dev/nvidia-uvm-tools"];
/// Devices for graphics. They are created on demand, so a CDI spec may list one that is missing.
const GRAPHICS_DEVICES: [&str; 2] = ["/dev/nvidia-modeset", "/dev/dri"];
/// The node's files that NVIDIA's cuFile library reads. They are mounted if the container gets a
/// device for GPUDirect Storage.
const GPUDIRECT_STORAGE_FILES: [&str; 2] = ["/run/udev", "/etc/cufile.json"];
/// The command that regenerates the node's CDI spec, for error messages.
const CDI_GENERATE_COMMAND: &str = "nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml";

/// The GPUs of an assignment.
#[derive(Clone, Debug, Encode, Decode)]
pub struct ContainerGpus {
    /// The UUIDs of the granted GPUs.
    #[n(0)]
    pub uuids: Vec<String>,
    /// Where to find the node's mapping from GPUs to device files.
    #[n(1)]
    pub device_files: GpuDeviceFiles,
    /// Directories with specs of the Container Device Interface (CDI).
    #[n(2)]
    pub cdi_dirs: Vec<String>,
}

impl ContainerGpus {
    /// Returns the edits (CDI's term for mounts, variables and hooks) that give a container these
    /// GPUs. Also stores in `root_info` which `libcuda` the ranks use, and any notes for the user.
    pub(super) fn container_edits(
        &self,
        tree: &ImageTree,
        root_info: &mut RootFsInfo,
    ) -> Result<MergedEdits, ImageFailure> {
        self.choose_libcuda(tree, root_info);
        let mut edits = self.driver_edits(tree, root_info)?;
        adapt_to_existing_devices(&mut edits, &Path::exists, &mut root_info.notes)?;
        Ok(edits)
    }

    /// Decides whether the ranks use the image's `libcuda` or the node's, and records that in
    /// `root_info`.
    fn choose_libcuda(&self, tree: &ImageTree, root_info: &mut RootFsInfo) {
        let Some(library) = compat::CompatLibrary::find(tree) else { return };
        let version_text =
            std::fs::read_to_string(Path::new(&self.device_files.directory).join("../version"));
        // `list_gpus` omits MIG instances. That is harmless: the models are needed only to
        // recognize consumer GPUs, and none of those supports MIG.
        let node_gpus = self.device_files.list_gpus();
        let granted_gpus = node_gpus.iter().filter(|gpu| self.uuids.contains(&gpu.uuid));
        let models: Vec<&str> = granted_gpus.map(|gpu| gpu.model.as_str()).collect();
        match library.choose_libcuda(version_text.as_deref().unwrap_or_default(), &models) {
            LibcudaChoice::Node => {}
            LibcudaChoice::Image(directory) => {
                root_info.cuda_compat_directory = Some(directory.into())
            }
            LibcudaChoice::NodeAsFallback(reason) => root_info.notes.push(format!(
                "{IMAGE_NOTE_PREFIX}the image's CUDA is newer than the node's driver, and \
                 {reason}; ranks use the node's libcuda, so if CUDA fails, use an older image"
            )),
        }
    }

    /// The edits for the devices and the driver's files: from a CDI spec if one lists the GPUs, and
    /// otherwise from a search for the files by name.
    fn driver_edits(
        &self,
        tree: &ImageTree,
        root_info: &mut RootFsInfo,
    ) -> Result<MergedEdits, ImageFailure> {
        let node_gpus = self.device_files.list_gpus();
        let minor_of =
            |uuid: &str| node_gpus.iter().find(|gpu| gpu.uuid == uuid).map(|gpu| gpu.minor);
        let uuids_and_minors: Vec<_> =
            self.uuids.iter().map(|uuid| (&**uuid, minor_of(uuid))).collect();
        let mut no_spec_reason = "the node has no CDI spec".to_string();
        for (path, spec) in cdi::read_specs(&self.cdi_dirs) {
            no_spec_reason = match spec.map(|spec| spec.edits_for(&uuids_and_minors)) {
                Ok(Some(edits)) => return Ok(edits),
                Ok(None) => format!("the CDI spec {} does not list the job's GPUs", path.display()),
                Err(error) => format!("cannot read the CDI spec {}: {error}", path.display()),
            };
        }
        if node_gpus.is_empty() {
            root_info.notes.push(format!(
                "{IMAGE_NOTE_PREFIX}{no_spec_reason}, and no GPU driver was found, so the \
                 container has no GPU devices"
            ));
            return Ok(MergedEdits::default());
        }
        // A GPU's device file is `/dev/nvidiaN`, where N is its minor number. A MIG instance has
        // none of its own.
        let minors = uuids_and_minors.iter().map(|(_, minor)| *minor).collect::<Option<Vec<u32>>>();
        let mig_failure = || {
            ImageFailure::node_error(format!(
                "{no_spec_reason}; MIG requires a valid CDI spec: ask an operator to run \
                 `{CDI_GENERATE_COMMAND}`"
            ))
        };
        let edits = edits_without_cdi(&minors.ok_or_else(mig_failure)?, tree);
        root_info.notes.push(format!(
            "{IMAGE_NOTE_PREFIX}{no_spec_reason}, so the driver libraries were located by name"
        ));
        Ok(edits)
    }
}

/// Mounts `devices`, from the agent's setting `images.devices`, and the node's files that the
/// libraries for these devices read.
pub(super) fn add_devices(edits: &mut MergedEdits, devices: &[String]) {
    devices.iter().for_each(|path| add_bind_mount(edits, path));
    if devices.iter().any(|path| path.starts_with("/dev/nvidia-fs")) {
        GPUDIRECT_STORAGE_FILES
            .iter()
            .filter(|path| Path::new(path).exists())
            .for_each(|path| add_bind_mount(edits, path));
    }
}

/// Adds a bind mount of `path` from the node to the same path in the container, unless the edits
/// already have a mount there. Only devices are writable.
pub(super) fn add_bind_mount(edits: &mut MergedEdits, path: &str) {
    if edits.files.iter().all(|file| file.target != Path::new(path)) {
        let is_read_only = !path.starts_with("/dev/");
        edits.files.push(FileMount { source: path.into(), target: path.into(), is_read_only });
    }
}

/// Adapts edits to the devices that exist now: adds the control devices, and drops missing graphics
/// devices. The driver creates devices on demand, so a CDI spec lists those that happened to exist
/// when it was generated.
fn adapt_to_existing_devices(
    edits: &mut MergedEdits,
    exists: &dyn Fn(&Path) -> bool,
    notes: &mut Vec<String>,
) -> Result<(), ImageFailure> {
    CONTROL_DEVICES
        .iter()
        .filter(|path| exists(Path::new(path)))
        .for_each(|path| add_bind_mount(edits, path));
    let sources = edits.files.iter().map(|file| file.source.clone());
    let missing_devices: Vec<_> =
        sources.filter(|source| source.starts_with("/dev") && !exists(source)).collect();
    for device in &missing_devices {
        let name = device.display();
        if !GRAPHICS_DEVICES.iter().any(|graphics_path| device.starts_with(graphics_path)) {
            return Err(ImageFailure::node_error(format!(
                "the device {name} does not exist on the node; an operator can create the GPU \
                 devices with `nvidia-smi && nvidia-modprobe -u -c 0`, and after a hardware or \
                 MIG change run `{CDI_GENERATE_COMMAND}`"
            )));
        }
        notes.push(format!(
            "{IMAGE_NOTE_PREFIX}the node lacks the graphics device {name} of its CDI spec"
        ));
    }
    edits.files.retain(|file| !missing_devices.contains(&file.source));
    Ok(())
}

/// The fallback without CDI: mounts the devices, and puts the libraries into a directory that the
/// image's loader searches by default.
fn edits_without_cdi(minors: &[u32], tree: &ImageTree) -> MergedEdits {
    let debian_directory = format!("/usr/lib/{ARCH}-linux-gnu");
    let directory = [&*debian_directory, "/usr/lib64"]
        .into_iter()
        .find(|directory| tree.exists(directory))
        .unwrap_or("/usr/lib");
    let ldconfig_output = Command::new("/sbin/ldconfig").arg("-p").env_clear().output();
    let listing =
        ldconfig_output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    let mut files = Vec::new();
    for (name, source) in parse_driver_libraries(listing.as_deref().unwrap_or_default()) {
        files.push(FileMount {
            source,
            target: Path::new(directory).join(name),
            is_read_only: true,
        });
    }
    let devices = minors.iter().map(|minor| PathBuf::from(format!("/dev/nvidia{minor}")));
    for path in DRIVER_FILES.iter().map(PathBuf::from).filter(|path| path.exists()).chain(devices) {
        let is_read_only = !path.starts_with("/dev");
        files.push(FileMount { source: path.clone(), target: path, is_read_only });
    }
    // Triton, and therefore `torch.compile`, searches the loader's cache for `libcuda`. Without
    // CDI, no hook adds the driver's libraries to that cache, so name the directory explicitly.
    let env = vec![("TRITON_LIBCUDA_PATH".into(), directory.into())];
    MergedEdits { files, env, ..MergedEdits::default() }
}

/// The driver's libraries in the output of `ldconfig -p`: each name, and its path on the node.
fn parse_driver_libraries(listing: &str) -> Vec<(&str, PathBuf)> {
    let mut driver_libraries: Vec<(&str, PathBuf)> = Vec::new();
    for (description, path) in listing.lines().filter_map(|line| line.trim().split_once(" => ")) {
        let (name, abi) = description.split_once(' ').unwrap_or_default();
        let is_64_bit = abi.contains("64");
        // The CUDA toolkit's stubs are only for linking, and its forward compatibility libraries
        // are not those of the installed driver.
        let is_driver_file = is_64_bit && !path.contains("/stubs/") && !path.contains("/compat/");
        let is_new = driver_libraries.iter().all(|(listed_name, _)| *listed_name != name);
        if is_driver_file
            && is_new
            && DRIVER_LIBRARY_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        {
            driver_libraries.push((name, path.into()));
        }
    }
    driver_libraries
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adapts a spec that lists `spec_paths` to a mock node that has `node_paths`. Returns the
    /// mount targets followed by the notes.
    fn adapted_targets_and_notes(
        spec_paths: &[&str],
        node_paths: &[&str],
    ) -> Result<String, ImageFailure> {
        let to_mount = |path: &&str| FileMount {
            source: path.into(),
            target: path.into(),
            is_read_only: false,
        };
        let files = spec_paths.iter().map(to_mount).collect();
        let mut edits = MergedEdits { files, ..MergedEdits::default() };
        let mut notes = Vec::new();
        let exists = |path: &Path| node_paths.iter().any(|existing| path == Path::new(existing));
        adapt_to_existing_devices(&mut edits, &exists, &mut notes)?;
        let targets = edits.files.iter().map(|file| file.target.display().to_string());
        Ok(targets.chain(notes).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_spec_from_another_boot_is_adapted_to_the_existing_devices() {
        let node_paths = ["/dev/nvidiactl", "/dev/nvidia-uvm"];
        assert_eq!(
            adapted_targets_and_notes(&node_paths[..1], &node_paths).unwrap(),
            node_paths.join(" ")
        );
        let adapted =
            adapted_targets_and_notes(&["/dev/nvidia-modeset", "/dev/nvidia-uvm"], &node_paths)
                .unwrap();
        assert!(adapted.starts_with("/dev/nvidia-uvm /dev/nvidiactl image: "), "{adapted}");
        assert!(adapted.contains("/dev/nvidia-modeset"), "{adapted}");
        let failure = adapted_targets_and_notes(&node_paths, &node_paths[..1]).unwrap_err();
        assert!(failure.message.contains("nvidia-modprobe -u -c 0"), "{}", failure.message);
    }

    #[test]
    fn without_cdi_the_libraries_of_the_driver_are_found_by_their_names() {
        let listing = "5 libs found in cache `/etc/ld.so.cache'
            libcudart.so.12 (libc6,x86-64) => /usr/local/cuda/lib64/libcudart.so.12
            libcuda.so.1 (libc6) => /lib/i386-linux-gnu/libcuda.so.1
            libcuda.so.1 (libc6,x86-64) => /lib/x86_64-linux-gnu/libcuda.so.1
            libcuda.so (libc6,x86-64) => /usr/local/cuda/lib64/stubs/libcuda.so
            libnvidia-ml.so.1 (libc6,AArch64) => /lib/libnvidia-ml.so.1
            libnvidia-tileiras.so.590.1 (libc6,x86-64) => /lib/libnvidia-tileiras.so.590.1
            libEGL.so.1 (libc6,x86-64) => /lib/libEGL.so.1
            libEGL_nvidia.so.0 (libc6,x86-64) => /lib/libEGL_nvidia.so.0";
        let expected = [
            ("libcuda.so.1", "/lib/x86_64-linux-gnu/libcuda.so.1".into()),
            ("libnvidia-ml.so.1", "/lib/libnvidia-ml.so.1".into()),
            ("libnvidia-tileiras.so.590.1", "/lib/libnvidia-tileiras.so.590.1".into()),
            ("libEGL_nvidia.so.0", "/lib/libEGL_nvidia.so.0".into()),
        ];
        assert_eq!(parse_driver_libraries(listing), expected);
    }
}
