//! The *script* that controls the fake NVML library. It is not a program, but a text file that
//! tests write and the library reads. Each line describes one fake GPU as `key=value` pairs, unless
//! it starts with `#`, as `NO_DRIVER_LINE` does.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// One fake GPU: a line of the script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gpu {
    /// The UUID, such as `GPU-00000000-...`.
    pub uuid: String,
    /// The product name. The script stores its spaces as underscores.
    pub name: String,
    /// The size of the GPU's memory.
    pub memory_bytes: u64,
    /// The amount of that memory that is in use.
    pub used_bytes: u64,
    /// The number of uncorrected ECC errors.
    pub uncorrected_ecc_errors: u64,
    /// Whether memory pages will be retired at the next reset.
    pub has_pending_page_retirement: bool,
    /// The state of memory row remapping. 0: none is needed; 1: pending until a reset; 2: failed.
    pub row_remap_state: u32,
    /// The recovery action that the driver recommends, as an `nvmlDeviceGpuRecoveryAction_t`.
    pub recovery_action: u32,
    /// NVML's bit mask of the reasons why the clocks are throttled.
    pub throttle_reason_mask: u64,
    /// The current width of the PCIe link, in lanes.
    pub pcie_lane_count: u32,
    /// The NUMA node through which the host accesses the GPU's memory; `None` for a discrete GPU.
    pub numa_node: Option<u32>,
    /// Whether every call about this GPU fails with `NVML_ERROR_GPU_IS_LOST`.
    pub is_lost: bool,
    /// Whether every call about this GPU blocks until the flag is cleared.
    pub is_hung: bool,
    /// The profile of each MIG instance, such as `1g.10gb`. Empty if MIG is disabled.
    pub mig_profiles: Vec<String>,
    /// The compute processes that run on this GPU.
    pub pids: Vec<u32>,
    /// The graphics processes that run on this GPU.
    pub graphics_pids: Vec<u32>,
    /// Whether the GPU still waits for Fabric Manager.
    pub is_fabric_pending: bool,
    /// The errors that this GPU has raised, as (sequence number, XID). An XID is an error code of
    /// NVIDIA's driver.
    pub xids: Vec<(u32, u32)>,
}

impl Gpu {
    /// A healthy H100 with 80 GiB, whose UUID ends in `index`.
    #[must_use]
    pub fn new(index: u32) -> Gpu {
        Gpu {
            uuid: format!("GPU-00000000-0000-0000-0000-{index:012}"),
            name: "NVIDIA H100 80GB HBM3".into(),
            memory_bytes: 80 << 30,
            used_bytes: 0,
            uncorrected_ecc_errors: 0,
            has_pending_page_retirement: false,
            row_remap_state: 0,
            recovery_action: 0,
            throttle_reason_mask: 0,
            pcie_lane_count: 16,
            numa_node: None,
            is_lost: false,
            is_hung: false,
            mig_profiles: Vec::new(),
            pids: Vec::new(),
            graphics_pids: Vec::new(),
            is_fabric_pending: false,
            xids: Vec::new(),
        }
    }

    /// The MIG instances, each as a separate GPU without processes.
    #[must_use]
    pub fn mig_instances(&self) -> Vec<Gpu> {
        let to_instance = |(index, profile): (usize, &String)| {
            // The memory size in GiB is the number before `gb`: 10 for the profile `1g.10gb`.
            let memory_gib =
                profile.split(['.', 'g']).nth(2).and_then(|digits| digits.parse::<u64>().ok());
            Gpu {
                uuid: format!("{}-{index}", self.uuid.replacen("GPU", "MIG", 1)),
                name: format!("{} MIG {profile}", self.name),
                memory_bytes: memory_gib.unwrap_or(1) << 30,
                used_bytes: 0,
                mig_profiles: Vec::new(),
                pids: Vec::new(),
                ..self.clone()
            }
        };
        self.mig_profiles.iter().enumerate().map(to_instance).collect()
    }

    fn from_line(line: &str) -> Gpu {
        let mut gpu = Gpu::new(0);
        for pair_text in line.split_whitespace() {
            let Some((key, value)) = pair_text.split_once('=') else { continue };
            let number = value.parse::<u64>().unwrap_or(0);
            match key {
                "uuid" => gpu.uuid = value.into(),
                "name" => gpu.name = value.replace('_', " "),
                "memory" => gpu.memory_bytes = number,
                "used" => gpu.used_bytes = number,
                "uncorrected" => gpu.uncorrected_ecc_errors = number,
                "pending" => gpu.has_pending_page_retirement = number > 0,
                "remap" => gpu.row_remap_state = u32::try_from(number).unwrap_or(0),
                "recovery" => gpu.recovery_action = u32::try_from(number).unwrap_or(0),
                "throttle" => gpu.throttle_reason_mask = number,
                "width" => gpu.pcie_lane_count = u32::try_from(number).unwrap_or(0),
                "numa" => gpu.numa_node = value.parse().ok(),
                "lost" => gpu.is_lost = number > 0,
                "hang" => gpu.is_hung = number > 0,
                "mig" => gpu.mig_profiles = split_list(value).map(String::from).collect(),
                "pids" => gpu.pids = split_list(value).filter_map(|pid| pid.parse().ok()).collect(),
                "graphics" => {
                    gpu.graphics_pids =
                        split_list(value).filter_map(|pid| pid.parse().ok()).collect();
                }
                "fabric_pending" => gpu.is_fabric_pending = number > 0,
                "xids" => gpu.xids = split_list(value).filter_map(parse_xid).collect(),
                _ => {}
            }
        }
        gpu
    }

    fn to_line(&self) -> String {
        let name = self.name.replace(' ', "_");
        let mut line = format!("uuid={} name={name} memory={}", self.uuid, self.memory_bytes);
        let numeric_fields = [
            ("used", self.used_bytes),
            ("uncorrected", self.uncorrected_ecc_errors),
            ("pending", self.has_pending_page_retirement.into()),
            ("remap", self.row_remap_state.into()),
            ("recovery", self.recovery_action.into()),
            ("throttle", self.throttle_reason_mask),
            ("width", self.pcie_lane_count.into()),
            ("lost", self.is_lost.into()),
            ("hang", self.is_hung.into()),
            ("fabric_pending", self.is_fabric_pending.into()),
        ];
        for (key, value) in numeric_fields {
            // Writing to a string cannot fail.
            let _ = write!(line, " {key}={value}");
        }
        let pids: Vec<String> = self.pids.iter().map(u32::to_string).collect();
        let xids: Vec<String> =
            self.xids.iter().map(|(sequence, xid)| format!("{sequence}:{xid}")).collect();
        let pids = pids.join(",");
        let xids = xids.join(",");
        let mig = self.mig_profiles.join(",");
        let graphics: Vec<String> = self.graphics_pids.iter().map(u32::to_string).collect();
        let graphics = graphics.join(",");
        let _ = write!(line, " mig={mig} pids={pids} graphics={graphics} xids={xids}");
        if let Some(numa_node) = self.numa_node {
            let _ = write!(line, " numa={numa_node}");
        }
        line
    }
}

fn split_list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').filter(|entry| !entry.is_empty())
}

/// Parses `SEQUENCE:XID`.
fn parse_xid(text: &str) -> Option<(u32, u32)> {
    let (sequence, xid) = text.split_once(':')?;
    Some((sequence.parse().ok()?, xid.parse().ok()?))
}

/// Copies the fake NVML library without some of its functions, to imitate an older driver. Their
/// symbol names are overwritten, so `dlsym` does not find them.
///
/// # Errors
/// If the library cannot be read or written, or lacks one of the functions.
pub fn copy_library_without_functions(
    library: &Path,
    functions: &[&str],
    destination: &Path,
) -> io::Result<()> {
    let mut bytes = fs::read(library)?;
    for function in functions {
        let symbol = [function.as_bytes(), &[0]].concat();
        let offsets: Vec<usize> = bytes
            .windows(symbol.len())
            .enumerate()
            .filter_map(|(offset, window)| (window == symbol).then_some(offset))
            .collect();
        if offsets.is_empty() {
            return Err(io::Error::other(format!("there is no {function}")));
        }
        offsets.into_iter().for_each(|offset| bytes[offset] = b'-');
    }
    fs::write(destination, bytes)
}

/// A test's handle to a script: the description of the GPUs, and the file that stores it.
#[derive(Clone, Debug)]
pub struct FakeGpuScript {
    path: PathBuf,
    /// The GPUs.
    pub gpus: Vec<Gpu>,
    /// Whether the kernel driver is loaded. Without it, the library fails to initialize.
    pub has_driver: bool,
}

impl FakeGpuScript {
    /// Writes a new script with `gpu_count` healthy GPUs.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn new(path: &Path, gpu_count: u32) -> io::Result<FakeGpuScript> {
        let gpus = (0..gpu_count).map(Gpu::new).collect();
        let script = FakeGpuScript { path: path.into(), gpus, has_driver: true };
        script.write()?;
        Ok(script)
    }

    /// Replaces the file atomically.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self) -> io::Result<()> {
        let mut lines: Vec<String> = self.gpus.iter().map(Gpu::to_line).collect();
        if !self.has_driver {
            lines.push(NO_DRIVER_LINE.into());
        }
        let temporary_path = self.path.with_extension("part");
        fs::write(&temporary_path, lines.join("\n") + "\n")?;
        fs::rename(temporary_path, &self.path)
    }

    /// Applies `change` to the GPUs, and writes the file.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn change_gpus(&mut self, change: impl FnOnce(&mut Vec<Gpu>)) -> io::Result<()> {
        change(&mut self.gpus);
        self.write()
    }

    /// Makes a GPU report an XID error.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn raise_xid(&mut self, gpu_index: usize, xid: u32) -> io::Result<()> {
        let raised_xids = self.gpus.iter().flat_map(|gpu| &gpu.xids);
        let last_sequence = raised_xids.map(|(sequence, _)| sequence).max();
        let sequence = last_sequence.map_or(1, |last_sequence| last_sequence + 1);
        self.gpus[gpu_index].xids.push((sequence, xid));
        self.write()
    }

    /// Resets a GPU, as `nvidia-smi --gpu-reset` does. This clears its memory errors and its
    /// recovery action.
    ///
    /// # Errors
    /// If a process has the library initialized, and so has the GPU open; or if the file cannot be
    /// written.
    pub fn reset_gpu(&mut self, gpu_index: usize) -> io::Result<()> {
        let device_file = File::create(device_file_path(&self.path))?;
        device_file
            .try_lock()
            .map_err(|_| io::Error::other("the GPU is in use by another client"))?;
        let gpu = &mut self.gpus[gpu_index];
        gpu.row_remap_state = 0;
        gpu.recovery_action = 0;
        gpu.has_pending_page_retirement = false;
        gpu.uncorrected_ecc_errors = 0;
        self.write()
    }

    /// Whether any process has waited for XID events since the script was created.
    #[must_use]
    pub fn has_had_xid_listener(&self) -> bool {
        listener_marker_path(&self.path).exists()
    }
}

/// The line of a script that means that the kernel driver is not loaded.
const NO_DRIVER_LINE: &str = "#no-driver";

/// Whether the kernel driver is loaded, according to the script.
pub(crate) fn has_driver() -> bool {
    let text =
        script_path_from_env().and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
    !text.lines().any(|line| line == NO_DRIVER_LINE)
}

/// The file that imitates `/dev/nvidia*`. Each process that has initialized the library holds a
/// shared lock on it.
fn device_file_path(script_path: &Path) -> PathBuf {
    script_path.with_extension("device")
}

/// Opens the fake device file, and takes a shared lock on it.
pub(crate) fn open_device_file() -> Option<File> {
    let file = File::create(device_file_path(&script_path_from_env()?)).ok()?;
    file.lock_shared().ok()?;
    Some(file)
}

/// The marker file that is created when a process waits for XID events.
fn listener_marker_path(script_path: &Path) -> PathBuf {
    script_path.with_extension("listening")
}

/// A job may have inherited only the library's directory, and then reads the file `gpus` there.
fn script_path_from_env() -> Option<PathBuf> {
    let next_to_library = || Some(Path::new(&std::env::var_os("LD_LIBRARY_PATH")?).join("gpus"));
    std::env::var_os("YARD_FAKE_NVML").map(PathBuf::from).or_else(next_to_library)
}

/// Reads the current GPUs from the script.
pub(crate) fn read_gpus() -> Vec<Gpu> {
    let text =
        script_path_from_env().and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    lines.filter(|line| !line.starts_with('#')).map(Gpu::from_line).collect()
}

/// Records that a process waits for XID events.
pub(crate) fn record_xid_listener() {
    if let Some(path) = script_path_from_env() {
        let _ = fs::write(listener_marker_path(&path), "");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_round_trips_through_its_line() {
        let mut gpu = Gpu::new(3);
        gpu.used_bytes = 7;
        gpu.is_hung = true;
        gpu.pids = vec![1, 2];
        gpu.xids = vec![(1, 79)];
        gpu.numa_node = Some(2);
        assert_eq!(Gpu::from_line(&gpu.to_line()), gpu);
        assert_eq!(Gpu::from_line("uuid=a what=ever x"), Gpu { uuid: "a".into(), ..Gpu::new(0) });
    }
}
