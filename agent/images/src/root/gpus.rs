//! GPUs in an image: their device files, and the libraries of the node's driver, which no image
//! brings.

use super::cdi::{self, Edits};
use super::tree::Tree;
use super::{Failure, RootInfo};
use minicbor::{Decode, Encode};
use std::env::consts::ARCH;
use std::path::{Path, PathBuf};
use std::process::Command;
use yard_agent_base::cgroup::GpuNodes;

/// How the names of the driver's libraries for computing, video and management begin, as in
/// NVIDIA's container toolkit.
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
/// Its programs, and the devices that all GPUs need.
const OTHERS: [&str; 7] = [
    "/usr/bin/nvidia-smi",
    "/usr/bin/nvidia-debugdump",
    "/usr/bin/nvidia-cuda-mps-control",
    "/usr/bin/nvidia-cuda-mps-server",
    "/dev/nvidiactl",
    "/dev/nvidia-uvm",
    "/dev/nvidia-uvm-tools",
];
/// Where images have a newer `libcuda`, for nodes with older drivers.
const COMPAT: [&str; 2] = ["/usr/local/cuda/compat", "/usr/local/cuda/compat/lib.real"];
/// Models that cannot use it: CUDA fails there with error 804.
const CONSUMER: [&str; 4] = ["GeForce", "TITAN", "Quadro", "RTX"];
const GENERATE: &str = "nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml";

/// The GPUs of an assignment.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Gpus {
    /// The UUIDs of the granted GPUs.
    #[n(0)]
    pub uuids: Vec<String>,
    /// The GPU device files of the node.
    #[n(1)]
    pub nodes: GpuNodes,
    /// Directories with files of the Container Device Interface.
    #[n(2)]
    pub cdi_dirs: Vec<String>,
}

impl Gpus {
    /// What the image gets for them.
    pub(super) fn edits(&self, tree: &Tree, made: &mut RootInfo) -> Result<Edits, Failure> {
        let found = self.nodes.found();
        let minor = |uuid: &str| found.iter().find(|gpu| gpu.uuid == uuid).map(|gpu| gpu.minor);
        let gpus: Vec<_> = self.uuids.iter().map(|uuid| (&**uuid, minor(uuid))).collect();
        let version = std::fs::read_to_string(Path::new(&self.nodes.directory).join("../version"));
        let newer =
            COMPAT.iter().find(|at| is_newer(&tree.list(at), version.as_deref().unwrap_or("")));
        // Instances of MIG are not among those that are found, and no consumer model has any.
        let mut own = found.iter().filter(|gpu| self.uuids.contains(&gpu.uuid));
        let consumer = own.find(|gpu| CONSUMER.iter().any(|word| gpu.model.contains(word)));
        match (newer, consumer) {
            (Some(at), None) => made.libraries = Some((*at).into()),
            (Some(_), Some(gpu)) => made.notes.push(format!(
                "image: the image's CUDA is newer than the node's driver, and a {} does not \
                 support CUDA forward compatibility; if CUDA fails, use an older image",
                gpu.model
            )),
            (None, _) => {}
        }
        let mut why = "the node has no CDI spec".to_string();
        for (path, spec) in cdi::read(&self.cdi_dirs) {
            why = match spec.map(|spec| spec.edits(&gpus)) {
                Ok(Some(edits)) => return Ok(edits),
                Ok(None) => format!("the CDI spec {} does not list the job's GPUs", path.display()),
                Err(error) => format!("cannot read the CDI spec {}: {error}", path.display()),
            };
        }
        if found.is_empty() {
            made.notes.push(format!(
                "image: {why}, and no GPU driver was found, so the container has no GPU \
                 devices"
            ));
            return Ok(Edits::default());
        }
        let minors = gpus.iter().map(|(_, minor)| *minor).collect::<Option<Vec<u32>>>();
        let lacks = || {
            Failure::of_node(format!(
                "{why}; MIG requires a valid CDI spec: ask an operator to run `{GENERATE}`"
            ))
        };
        let edits = by_names(&minors.ok_or_else(lacks)?, tree);
        made.notes.push(format!("image: {why}, so the driver libraries were located by name"));
        Ok(edits)
    }
}

/// Without CDI: the devices, and the libraries where the image's loader looks by itself.
fn by_names(minors: &[u32], tree: &Tree) -> Edits {
    let of_debian = format!("/usr/lib/{ARCH}-linux-gnu");
    let at = [&*of_debian, "/usr/lib64"].into_iter().find(|at| tree.has(at)).unwrap_or("/usr/lib");
    let cache = Command::new("/sbin/ldconfig").arg("-p").env_clear().output();
    let cache = cache.map(|ran| String::from_utf8_lossy(&ran.stdout).into_owned());
    let libraries = libraries(cache.as_deref().unwrap_or_default()).into_iter();
    let mut files: Vec<_> =
        libraries.map(|(name, own)| (own, Path::new(at).join(name), true)).collect();
    let devices = minors.iter().map(|minor| PathBuf::from(format!("/dev/nvidia{minor}")));
    for path in OTHERS.iter().map(PathBuf::from).filter(|path| path.exists()).chain(devices) {
        files.push((path.clone(), path.clone(), !path.starts_with("/dev")));
    }
    // Triton, and so `torch.compile`, looks in the loader's cache, which no hook has renewed.
    let env = vec![("TRITON_LIBCUDA_PATH".into(), at.into())];
    Edits { files, env, ..Edits::default() }
}

/// The driver's libraries in what `ldconfig -p` lists: each name, and where the node has it.
fn libraries(cache: &str) -> Vec<(&str, PathBuf)> {
    let mut found: Vec<(&str, PathBuf)> = Vec::new();
    for (about, path) in cache.lines().filter_map(|line| line.trim().split_once(" => ")) {
        let (name, kind) = about.split_once(' ').unwrap_or_default();
        // Those of the toolkit only stand in while programs are built.
        let is_real =
            kind.contains("64") && !path.contains("/stubs/") && !path.contains("/compat/");
        let is_new = found.iter().all(|(known, _)| *known != name);
        if is_real && is_new && LIBRARIES.iter().any(|known| name.starts_with(known)) {
            found.push((name, path.into()));
        }
    }
    found
}

/// Whether a directory with these files has a `libcuda` of a later branch than the driver, of which
/// the kernel tells this.
fn is_newer(names: &[String], driver: &str) -> bool {
    let branch = |version: &str| version.split_once('.')?.0.parse::<u32>().ok();
    let own = names.iter().filter_map(|name| branch(name.strip_prefix("libcuda.so.")?)).max();
    let driver = driver.split_whitespace().find_map(branch);
    own.zip(driver).is_some_and(|(own, driver)| own > driver)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_libraries_of_an_image_come_first_only_where_the_driver_is_older() {
        let names = ["libcuda.so", "libcuda.so.1", "libcuda.so.570.86.10"].map(String::from);
        let driver =
            |version| format!("NVRM version: NVIDIA UNIX x86_64 Kernel Module  {version}  Tue");
        let newer =
            ["535.104.05", "570.133.20", "580.65.06"].map(|it| is_newer(&names, &driver(it)));
        assert_eq!(newer, [true, false, false]);
        assert!(!is_newer(&names, "") && !is_newer(&names[..2], &driver("535.1")));
    }

    #[test]
    fn without_cdi_the_libraries_of_the_driver_are_found_by_their_names() {
        let cache = "5 libs found in cache `/etc/ld.so.cache'
            libcudart.so.12 (libc6,x86-64) => /usr/local/cuda/lib64/libcudart.so.12
            libcuda.so.1 (libc6) => /lib/i386-linux-gnu/libcuda.so.1
            libcuda.so.1 (libc6,x86-64) => /lib/x86_64-linux-gnu/libcuda.so.1
            libcuda.so (libc6,x86-64) => /usr/local/cuda/lib64/stubs/libcuda.so
            libnvidia-ml.so.1 (libc6,AArch64) => /lib/libnvidia-ml.so.1";
        let found = [
            ("libcuda.so.1", "/lib/x86_64-linux-gnu/libcuda.so.1".into()),
            ("libnvidia-ml.so.1", "/lib/libnvidia-ml.so.1".into()),
        ];
        assert_eq!(libraries(cache), found);
    }
}
