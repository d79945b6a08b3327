//! The hardware check of the Python package, on fakes of NVML and CUDA.

use super::*;
use crate::fake_cuda;

/// The check must detect that there are no device files.
#[test]
#[ignore = "slow: jobs hold their GPUs for several seconds; needs cc and python3"]
fn the_hardware_check_reports_passed_failed_and_skipped_checks() {
    let home = Home::new();
    std::os::unix::fs::symlink(fake_nvml_path(), home.path("libnvidia-ml.so.1"))
        .expect("a link can be created");
    FakeGpuScript::new(&home.path("gpus"), 2).expect("the file can be written");
    fake_cuda::build_libraries(&home.path(""));
    let mut gpu_check =
        Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/gpu-check"));
    gpu_check.env("YARD_BIN", crate::world::yard::program()).env("LD_LIBRARY_PATH", home.path(""));
    gpu_check.env("YARD_FAKE_NVML", home.path("gpus")).current_dir(home.work_dir());
    let result = gpu_check.output().expect("the script can be run");
    let stdout = String::from_utf8_lossy(&result.stdout);
    for line in [
        "passed   inventory on n1",
        "FAILED   devices on n1: a rank cannot open /dev/nvidiactl (",
        "run `nvidia-modprobe -u -c 0`",
        "passed   isolation on n1",
        "passed   sharing on n1",
        "passed   whole-node on n1",
        "passed   drain on n1",
        "passed   gpu-ids on n1",
        "skipped  desktop on n1",
        "skipped  compat on n1: needs --image",
        " links on n1: ",
        "skipped  link-down: needs --unplug",
        "skipped  nccl: needs --cluster and two nodes",
    ] {
        assert!(stdout.contains(line), "{line}: {result:?}");
    }
    assert_eq!(result.status.code(), Some(1));
    let report = fs::read_to_string(home.work_dir().join("gpu-check-report.txt")).unwrap();
    eprintln!("{stdout}{report}");
    assert!(report.contains("FAILED   devices on node-1: a rank cannot open /dev/nvidiactl"));
    assert!(report.contains("H100") && report.contains("550.54.15"));
    assert!(!report.contains("GPU-0000") && !report.contains(&home.path("").display().to_string()));
    let result = gpu_check.args(["--only", "compat"]).output().expect("the script can be run");
    assert!(String::from_utf8_lossy(&result.stderr).contains("nothing was verified"), "{result:?}");
    assert_eq!(result.status.code(), Some(1));
}
