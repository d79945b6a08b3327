//! GPUs through a fake NVML library, which the agent loads like the real one: which GPUs a job
//! sees, and what happens when GPUs fail, hang, disappear, or are used by foreign processes.
//!
//! A `Gate` keeps a job running until the test opens it.

mod hardware_check;
mod hosts;

use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::process::await_pids;
use crate::world::{Cluster, Home, await_some, await_true};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use yard_fake_nvml::{FakeGpuScript, Gpu};

/// The rank of a job that has only one.
const ONLY_RANK: u32 = 0;
/// Resource flags small enough for all jobs of a test to run concurrently, and the `--` that
/// precedes the command.
const SMALL_JOB_FLAGS: [&str; 5] = ["--cpus", "0.1", "--memory", "32MiB", "--"];
/// With UUIDs, `CUDA_VISIBLE_DEVICES` shows which GPUs a job has received.
const UUID_SETTING: &str = "gpu_ids = \"uuid\"\n";
/// Frequent checks keep the tests fast. The timeout is so long that only a hanging call reaches it.
const HEALTH_CONFIG: &str = "\n[health]\nevery_ms = 200\ntimeout_ms = 5000\n";
const NO_HEALTH_SETTINGS: &str = "";

/// A one-node cluster with fake GPUs.
struct GpuCluster {
    cluster: Cluster,
    /// Controls what the fake library reports.
    fake_nvml: FakeGpuScript,
    library_dir: PathBuf,
}

/// The path of the fake library. It is a dependency of these tests, so Cargo builds it into the
/// test binary's directory.
fn fake_nvml_path() -> PathBuf {
    let test_binary = std::env::current_exe().expect("the test binary has a path");
    let library = test_binary.with_file_name("libyard_fake_nvml.so");
    assert!(library.exists(), "cargo has not built {}", library.display());
    library
}

impl GpuCluster {
    /// Starts a cluster with `gpu_count` healthy GPUs.
    fn new(gpu_count: u32) -> GpuCluster {
        GpuCluster::with_health_settings(gpu_count, NO_HEALTH_SETTINGS)
    }

    /// Like `new`, but adds the lines `health_settings` to the `[health]` section of the agent's
    /// configuration.
    fn with_health_settings(gpu_count: u32, health_settings: &str) -> GpuCluster {
        GpuCluster::with_modified_gpus(gpu_count, health_settings, |_| {})
    }

    /// Like `with_health_settings`, but `configure` modifies the GPUs before the agent probes them.
    fn with_modified_gpus(
        gpu_count: u32,
        health_settings: &str,
        configure: impl FnOnce(&mut Vec<Gpu>),
    ) -> GpuCluster {
        let device_count_of = |gpu: &Gpu| gpu.mig_profiles.len().max(1);
        let fixture = GpuCluster::with_nvml(gpu_count, health_settings, |fake_nvml| {
            configure(&mut fake_nvml.gpus)
        });
        let device_count: usize = fixture.fake_nvml.gpus.iter().map(device_count_of).sum();
        await_true("the node has its GPUs", || fixture.gpus().len() == device_count);
        await_true("the agent listens for GPU errors", || fixture.fake_nvml.has_had_xid_listener());
        fixture
    }

    /// Like `with_modified_gpus`, but `configure` may modify the fake library's whole state, and
    /// this does not wait for the agent's probe.
    fn with_nvml(
        gpu_count: u32,
        health_settings: &str,
        configure: impl FnOnce(&mut FakeGpuScript),
    ) -> GpuCluster {
        let cluster = Cluster::start(1);
        let library_dir = cluster.home.path("nvml");
        fs::create_dir(&library_dir).expect("a directory can be created");
        std::os::unix::fs::symlink(fake_nvml_path(), library_dir.join("libnvidia-ml.so.1"))
            .expect("a link can be created");
        let mut fake_nvml = FakeGpuScript::new(&library_dir.join("gpus"), gpu_count)
            .expect("a file can be written");
        configure(&mut fake_nvml);
        fake_nvml.write().expect("a file can be written");
        let config_file = cluster.dev_path("n1.toml");
        let mut text = fs::read_to_string(&config_file).expect("the configuration file exists");
        text.push_str(UUID_SETTING);
        text.push_str(HEALTH_CONFIG);
        text.push_str(health_settings);
        fs::write(&config_file, text).expect("a file can be written");
        let fixture = GpuCluster { cluster, fake_nvml, library_dir };
        fixture.restart_agent();
        fixture
    }

    /// Restarts the agent with a library that lacks `functions`, like that of an older driver.
    fn downgrade_library(&self, functions: &[&str]) {
        let library_path = self.library_dir.join("libnvidia-ml.so.1");
        fs::remove_file(&library_path).expect("the library exists");
        yard_fake_nvml::copy_library_without_functions(&fake_nvml_path(), functions, &library_path)
            .expect("the file can be copied");
        self.restart_agent();
    }

    /// The reason that the node reports for its health condition of this kind.
    fn condition_reason(&self, kind: &str) -> String {
        let health = self.node_json()["health"].as_array().cloned().unwrap_or_default();
        let condition = health.iter().find(|condition| condition["kind"] == kind);
        condition.map(|condition| json_string(&condition["why"])).unwrap_or_default()
    }

    fn restart_agent(&self) {
        self.cluster.kill("n1");
        self.start_agent();
    }

    fn start_agent(&self) {
        let args = ["dev", "--detach"];
        let yard = self.cluster.yard(&args).env("LD_LIBRARY_PATH", &self.library_dir);
        yard.env("YARD_FAKE_NVML", &self.library_dir.join("gpus")).run_ok();
    }

    fn node_json(&self) -> Value {
        self.cluster.json(&["node", "show", "n1"])
    }

    fn gpus(&self) -> Vec<Value> {
        self.node_json()["gpus"].as_array().cloned().unwrap_or_default()
    }

    fn update_gpus(&mut self, change: impl FnOnce(&mut Vec<Gpu>)) {
        self.fake_nvml.change_gpus(change).expect("a file can be written");
    }

    /// The node's health conditions: each one's kind, and the index of its GPU, if any.
    fn conditions(&self) -> BTreeSet<(String, Option<usize>)> {
        let node = self.node_json();
        let gpus = node["gpus"].as_array().cloned().unwrap_or_default();
        let health = node["health"].as_array().cloned().unwrap_or_default();
        let gpu_index = |uuid: &Value| gpus.iter().position(|gpu| gpu["uuid"] == *uuid);
        health
            .iter()
            .map(|condition| (json_string(&condition["kind"]), gpu_index(&condition["gpu"])))
            .collect()
    }

    fn await_condition(&self, kind: &str, gpu_index: Option<usize>) {
        let description = format!("{kind} of {gpu_index:?}");
        await_true(&description, || self.conditions().contains(&(kind.to_string(), gpu_index)));
    }

    fn await_healthy(&self) {
        await_true("the node is healthy", || self.conditions().is_empty());
    }

    /// Runs a shell command as a job, and returns its stdout.
    fn run_job(&self, flags: &[&str], script: &str) -> String {
        let args = [&["run"][..], flags, &SMALL_JOB_FLAGS, &["bash", "-c", script]].concat();
        self.cluster.yard(&args).run_ok().stdout
    }
}

fn json_string(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_string()
}

fn gpu_uuid(gpu_index: u32) -> String {
    Gpu::new(gpu_index).uuid
}

#[test]
fn a_job_sees_its_gpus_and_no_others() {
    let fixture = GpuCluster::new(4);
    let all_uuids: Vec<String> = (0..4).map(gpu_uuid).collect();
    // Like PyTorch, each rank indexes the visible GPUs by its local rank.
    let script = "cut -d, -f$((LOCAL_RANK + 1)) <<<\"$CUDA_VISIBLE_DEVICES\"";
    let flags = ["--gpus", "4", "--ranks-per-node", "4", "--launch", "torch"];
    let stdout = fixture.run_job(&flags, script);
    let visible_uuids: BTreeSet<&str> =
        stdout.lines().filter_map(|line| line.split_once("] ")).map(|(_, uuid)| uuid).collect();
    assert_eq!(visible_uuids, all_uuids.iter().map(String::as_str).collect(), "{stdout}");
    assert_eq!(
        fixture.run_job(&["--gpus", "1"], "echo $CUDA_VISIBLE_DEVICES"),
        format!("{}\n", all_uuids[0])
    );

    // Four concurrent jobs get four different GPUs, and a fifth job waits. A whole GPU has 10,000
    // parts.
    let gate = Gate::new(&fixture.cluster, "gate");
    let jobs: Vec<u64> = (0..4).map(|_| gate.submit(&fixture.cluster, &["--gpus", "1"])).collect();
    gate.await_rank_starts(ONLY_RANK, 4);
    assert!(fixture.gpus().iter().all(|gpu| gpu["parts_used"] == 10_000));
    let fifth_job = gate.submit(&fixture.cluster, &["--gpus", "1"]);
    assert_eq!(fixture.cluster.job(fifth_job)["state"], "Queued");
    gate.open_with_exit_code(0);
    for job in jobs.into_iter().chain([fifth_job]) {
        assert_eq!(fixture.cluster.wait(job), 0);
    }

    // Two half-GPU jobs share one GPU. Fractions are only accounted, not isolated.
    let gate = Gate::new(&fixture.cluster, "halves");
    let half_gpu_jobs = [0, 1].map(|_| gate.submit(&fixture.cluster, &["--gpus", "0.5"]));
    gate.await_rank_starts(ONLY_RANK, 2);
    let parts_used: Vec<u64> =
        fixture.gpus().iter().map(|gpu| gpu["parts_used"].as_u64().unwrap_or(0)).collect();
    assert_eq!(parts_used, [10_000, 0, 0, 0]);
    gate.open_with_exit_code(0);
    for job in half_gpu_jobs {
        assert_eq!(fixture.cluster.wait(job), 0);
    }
}

#[test]
fn mig_instances_are_listed_and_allocated() {
    let enable_mig =
        |gpus: &mut Vec<Gpu>| gpus[1].mig_profiles = vec!["1g.10gb".into(), "2g.20gb".into()];
    let fixture = GpuCluster::with_modified_gpus(2, NO_HEALTH_SETTINGS, enable_mig);
    let profile_and_memory =
        |gpu: &Value| (json_string(&gpu["mig_profile"]), gpu["memory_bytes"].as_u64().unwrap_or(0));
    let listed_gpus: Vec<_> = fixture.gpus().iter().map(profile_and_memory).collect();
    let small_instance = ("1g.10gb".to_string(), 10 << 30);
    let large_instance = ("2g.20gb".to_string(), 20 << 30);
    assert_eq!(listed_gpus, [(String::new(), 80 << 30), small_instance, large_instance]);
    // The node's `facts` are its detailed hardware report.
    let probed_gpus = fixture.node_json()["facts"]["gpus"].clone();
    assert_eq!(probed_gpus[2]["parent_uuid"], gpu_uuid(1), "{probed_gpus}");
    // A job that requests a whole GPU gets no MIG instance.
    assert_eq!(
        fixture.run_job(&["--gpus", "1"], "echo $CUDA_VISIBLE_DEVICES"),
        format!("{}\n", gpu_uuid(0))
    );
    let visible_devices =
        fixture.run_job(&["--set", "resources.mig=2g.20gb:1"], "echo $CUDA_VISIBLE_DEVICES");
    assert_eq!(visible_devices.trim_end(), json_string(&fixture.gpus()[2]["uuid"]));
}

#[test]
fn ranks_can_be_limited_to_their_own_gpus_by_index() {
    let fixture = GpuCluster::new(3);
    let visible_gpus_by_rank = |rank_count: &str| {
        let gpus_field = "resources.gpus={count: 3, visible: rank, ids: index}";
        let flags = ["--set", gpus_field, "--ranks-per-node", rank_count];
        let stdout = fixture.run_job(&flags, "echo =$YARD_RANK:$CUDA_VISIBLE_DEVICES");
        let mut lines: Vec<_> = stdout.lines().filter_map(|line| line.split('=').nth(1)).collect();
        lines.sort_unstable();
        lines.join(" ")
    };
    assert_eq!(visible_gpus_by_rank("2"), "0:0 1:1,2");
    assert_eq!(visible_gpus_by_rank("4"), "0:0 1:0 2:1 3:2");
}

#[test]
fn gpu_that_falls_off_the_bus_fails_only_the_attempt_that_uses_it() {
    let mut fixture = GpuCluster::new(2);
    let affected_gate = Gate::new(&fixture.cluster, "hit");
    let neighbor_gate = Gate::new(&fixture.cluster, "other");
    let affected_job =
        affected_gate.submit(&fixture.cluster, &["--gpus", "1", "--set", "retry.backoff=1s..2s"]);
    let affected_rank = affected_gate.await_process_of_rank(ONLY_RANK);
    let neighbor_job = neighbor_gate.submit(&fixture.cluster, &["--gpus", "1"]);
    let neighbor_rank = neighbor_gate.await_process_of_rank(ONLY_RANK);
    // XID 13 is an application error, and has no effect. XID 79 means that the GPU fell off the
    // bus.
    fixture.fake_nvml.raise_xid(0, 13).expect("a file can be written");
    fixture.fake_nvml.raise_xid(0, 79).expect("a file can be written");
    affected_rank.await_exit();
    fixture.await_condition("GpuFault", Some(0));
    assert!(neighbor_rank.is_alive(), "the job on the other GPU must keep running");
    let node = fixture.node_json();
    assert_eq!(node["health"][0]["until_boot"], true);
    assert!(json_string(&node["health"][0]["why"]).contains("XID 79"), "{node}");
    assert_eq!(node["gpus"][0]["healthy"], false);
    assert_eq!(node["gpus"][1]["healthy"], true);
    let job_json = await_some("the attempt has ended", || {
        let job_json = fixture.cluster.job(affected_job);
        json_string(&job_json["cause"]["text"]).contains("GpuFault(79)").then_some(job_json)
    });
    assert_eq!(job_json["cause"]["fault"], "Infra", "{job_json}");
    // The job runs again once the other GPU is free. The fault survives a restart of the agent.
    fixture.restart_agent();
    neighbor_gate.open_with_exit_code(0);
    assert_eq!(fixture.cluster.wait(neighbor_job), 0);
    affected_gate.await_rank_starts(ONLY_RANK, 2);
    affected_gate.open_with_exit_code(0);
    assert_eq!(fixture.cluster.wait(affected_job), 0);
    assert_eq!(fixture.conditions(), [("GpuFault".to_string(), Some(0))].into());
    // A health check does not clear a fault that requires a reboot.
    fixture.cluster.yard(&["node", "check", "n1"]).run_ok();
    await_true("the check is done", || fixture.node_json()["check_done"] == 1);
    assert_eq!(fixture.conditions(), [("GpuFault".to_string(), Some(0))].into());
}

#[test]
fn contained_ecc_error_is_blamed_on_the_node_and_undrain_clears_a_fault() {
    let mut fixture = GpuCluster::new(1);
    let gate = Gate::new(&fixture.cluster, "gate");
    let job = gate.submit(&fixture.cluster, &["--gpus", "1", "--set", "retry.infra=0"]);
    gate.await_process_of_rank(ONLY_RANK);
    // XID 94 is a contained ECC error.
    fixture.fake_nvml.raise_xid(0, 94).expect("a file can be written");
    fixture.await_condition("GpuResetDue", Some(0));
    gate.open_with_exit_code(7);
    fixture.cluster.wait(job);
    let job_json = fixture.cluster.job(job);
    assert_eq!(json_string(&job_json["cause"]["text"]), "GpuFault(94)", "{job_json}");
    assert_eq!(fixture.gpus()[0]["healthy"], true, "the GPU must stay usable until its reset");

    // XID 119 is a timeout of the GPU's firmware.
    fixture.fake_nvml.raise_xid(0, 119).expect("a file can be written");
    fixture.await_condition("GpuFault", Some(0));
    fixture.cluster.yard(&["node", "undrain", "n1", "--gpu", &gpu_uuid(0)]).run_ok();
    fixture.await_healthy();
    fixture.run_job(&["--gpus", "1"], "true");
}

#[test]
fn recovery_actions_requested_by_the_driver_are_reported_until_done() {
    let mut fixture = GpuCluster::new(2);
    // GPU 0 has a pending row remapping (state 1), and GPU 1 needs a reset (recovery action 1).
    fixture.update_gpus(|gpus| (gpus[0].row_remap_state, gpus[1].recovery_action) = (1, 1));
    fixture.await_condition("GpuResetDue", Some(0));
    fixture.await_condition("GpuFault", Some(1));
    assert_eq!(
        fixture.run_job(&["--gpus", "1"], "echo $CUDA_VISIBLE_DEVICES"),
        format!("{}\n", gpu_uuid(0))
    );
    fixture.update_gpus(|gpus| (gpus[0].row_remap_state, gpus[1].recovery_action) = (0, 0));
    fixture.await_healthy();
    // State 2 means that the row remapping has failed.
    fixture.update_gpus(|gpus| gpus[0].row_remap_state = 2);
    fixture.await_condition("GpuFault", Some(0));
    assert_eq!(
        fixture.run_job(&["--gpus", "1"], "echo $CUDA_VISIBLE_DEVICES"),
        format!("{}\n", gpu_uuid(1))
    );
}

#[test]
fn gpu_that_needs_a_reset_can_be_reset_while_the_agent_runs() {
    let mut fixture = GpuCluster::new(2);
    let reset_error = fixture.fake_nvml.reset_gpu(0).expect_err("the agent has the GPU open");
    assert!(reset_error.to_string().contains("in use"), "{reset_error}");
    // Recovery action 4 is "drain and reset": the GPU gets no new jobs.
    fixture.update_gpus(|gpus| gpus[0].recovery_action = 4);
    fixture.await_condition("GpuFault", Some(0));
    assert_eq!(
        fixture.run_job(&["--gpus", "1"], "echo $CUDA_VISIBLE_DEVICES"),
        format!("{}\n", gpu_uuid(1))
    );
    await_true("the GPU can be reset", || fixture.fake_nvml.reset_gpu(0).is_ok());
    fixture.cluster.yard(&["node", "check", "n1"]).run_ok();
    fixture.await_healthy();
    fixture.run_job(&["--gpus", "2"], "true");
    await_true("the agent has reopened the GPU", || fixture.fake_nvml.reset_gpu(0).is_err());
}

#[test]
fn xids_are_also_read_from_the_kernel_log_and_counted_once() {
    let mut fixture = GpuCluster::new(2);
    let kmsg = fixture.cluster.home.path("kmsg");
    fs::write(&kmsg, "4,1,1,-;NVRM: Xid (PCI:0000:10:00): 48, before the agent\n").expect("a file");
    append_settings(
        &fixture.cluster.dev_path("n1.toml"),
        &format!("kmsg = {:?}\n", kmsg.display().to_string()),
    );
    // Remove the marker with which the fake library shows that an agent has listened for XIDs.
    fs::remove_file(fixture.library_dir.join("gpus.listening"))
        .expect("the previous agent was listening");
    fixture.restart_agent();
    await_true("the agent listens for GPU errors", || fixture.fake_nvml.has_had_xid_listener());
    let log_kernel_xid = |pci_bus: u32, xid: u32| {
        let line = format!("4,2,1,-;NVRM: Xid (PCI:0000:{pci_bus}:00): {xid}, pid=1, name=a, b\n");
        let file = fs::OpenOptions::new().append(true).open(&kmsg);
        std::io::Write::write_all(&mut file.expect("the file exists"), line.as_bytes())
            .expect("a line");
    };
    // The kernel log and NVML report the same XID 74. Counting it twice within a day would disable
    // the GPU. GPU 0 is on PCI bus 10, and GPU 1 on bus 11.
    log_kernel_xid(10, 74);
    fixture.fake_nvml.raise_xid(0, 74).expect("a file can be written");
    fixture.fake_nvml.raise_xid(0, 94).expect("a file can be written");
    fixture.await_condition("GpuResetDue", Some(0));
    assert_eq!(fixture.conditions(), [("GpuResetDue".to_string(), Some(0))].into());
    // NVML stops delivering events when a GPU is lost, so only the kernel log has its last error.
    fixture.update_gpus(|gpus| gpus[1].is_lost = true);
    log_kernel_xid(11, 79);
    fixture.await_condition("GpuFault", Some(1));
    assert!(fixture.condition_reason("GpuFault").contains("XID 79"), "{}", fixture.node_json());
    // The agent also reads the errors that were logged while it was down.
    fixture.cluster.kill("n1");
    log_kernel_xid(10, 48);
    fixture.start_agent();
    fixture.await_condition("GpuFault", Some(0));
}

#[test]
fn drivers_before_510_work_and_an_unusable_driver_is_reported() {
    let mut fixture = GpuCluster::new(1);
    let newer_functions = [
        "nvmlDeviceGetMemoryInfo_v2",
        "nvmlDeviceGetComputeRunningProcesses_v3",
        "nvmlDeviceGetGraphicsRunningProcesses_v3",
    ];
    fixture.downgrade_library(&newer_functions);
    let foreign_process = ForeignProcess::start();
    fixture.update_gpus(|gpus| {
        (gpus[0].pids, gpus[0].used_bytes) = (vec![foreign_process.pid()], 40 << 30)
    });
    fixture.await_condition("GpuForeign", Some(0));
    fixture.update_gpus(|gpus| (gpus[0].pids, gpus[0].used_bytes) = (Vec::new(), 0));
    fixture.await_healthy();
    assert_eq!(
        fixture.run_job(&["--gpus", "1"], "echo $CUDA_VISIBLE_DEVICES"),
        format!("{}\n", gpu_uuid(0))
    );
    fixture.downgrade_library(&["nvmlDeviceGetMemoryInfo_v2", "nvmlDeviceGetMemoryInfo"]);
    fixture.await_condition("Driver", None);
    assert!(
        fixture.condition_reason("Driver").contains("install 450 or later"),
        "{}",
        fixture.node_json()
    );
}

/// The test uses regular files as the device files, and a shell script as `nvidia-modprobe`.
#[test]
fn gpu_jobs_wait_until_the_agent_has_created_the_unified_memory_device() {
    let fake_dev_dir = Home::new();
    let directory = fake_dev_dir.path("");
    let modprobe = fake_dev_dir.path("nvidia-modprobe");
    fs::write(fake_dev_dir.path("nvidiactl"), "").expect("a file can be written");
    let settings = format!("dev_dir = {directory:?}\nnvidia_modprobe = {modprobe:?}\n");
    let fixture = GpuCluster::with_health_settings(1, &settings);
    fixture.await_condition("Driver", None);
    assert!(
        fixture.condition_reason("Driver").contains("nvidia-uvm"),
        "{}",
        fixture.condition_reason("Driver")
    );
    let device = fake_dev_dir.path("nvidia-uvm").display().to_string();
    let args =
        [&["submit", "--gpus", "1"][..], &SMALL_JOB_FLAGS, &["test", "-e", &device]].concat();
    let job = fixture.cluster.yard(&args).run_ok().stdout;
    assert_eq!(fixture.run_job(&[], "echo no GPU"), "no GPU\n");

    let script = fake_dev_dir.path("script");
    fs::write(&script, format!("#!/bin/sh\n[ \"$*\" = '-u -c 0' ] && : >{device}\n"))
        .expect("a file can be written");
    let executable_mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(&script, executable_mode).expect("the script can be made executable");
    fs::rename(script, modprobe).expect("the script can be renamed");
    fixture.cluster.yard(&["wait", job.trim()]).run_ok();
    fixture.await_healthy();
}

#[test]
fn node_with_nvml_but_no_driver_has_no_gpus() {
    let fixture =
        GpuCluster::with_nvml(0, NO_HEALTH_SETTINGS, |fake_nvml| fake_nvml.has_driver = false);
    let expected_gpu_source = "NVML without a driver: no GPUs";
    await_true("the agent has probed for GPUs", || {
        fixture.node_json()["facts"]["gpu_source"] == expected_gpu_source
    });
    assert_eq!(fixture.conditions(), BTreeSet::new());
    assert_eq!(fixture.run_job(&[], "echo ok"), "ok\n");
}

#[test]
fn used_memory_is_ignored_on_a_gpu_whose_memory_the_kernel_manages() {
    let fixture = GpuCluster::with_modified_gpus(2, NO_HEALTH_SETTINGS, |gpus| {
        // GPU 0's memory is a NUMA node, as on Grace, so it can stay in use after a process exits.
        // GPU 1 is an ordinary GPU.
        (gpus[0].numa_node, gpus[0].used_bytes, gpus[1].used_bytes) =
            (Some(999), 40 << 30, 40 << 30);
    });
    fixture.await_condition("GpuDirty", Some(1));
    assert_eq!(
        fixture.run_job(&["--gpus", "1"], "echo $CUDA_VISIBLE_DEVICES"),
        format!("{}\n", gpu_uuid(0))
    );
    assert_eq!(fixture.conditions(), [("GpuDirty".to_string(), Some(1))].into());
}

#[test]
fn agent_tracks_gpus_that_hang_disappear_return_or_are_added() {
    let mut fixture = GpuCluster::new(2);
    fixture.update_gpus(|gpus| gpus[1].is_hung = true);
    fixture.await_condition("GpuUnresponsive", Some(1));
    // The agent does not hang with the GPU: it still runs jobs and answers requests.
    assert_eq!(fixture.run_job(&[], "echo here"), "here\n");
    fixture.update_gpus(|gpus| gpus[1].is_hung = false);
    fixture.await_healthy();
    let removed_gpu = fixture.fake_nvml.gpus[1].clone();
    fixture.update_gpus(|gpus| drop(gpus.pop()));
    fixture.await_condition("GpuGone", Some(1));
    assert_eq!(
        fixture.run_job(&["--gpus", "1"], "echo $CUDA_VISIBLE_DEVICES"),
        format!("{}\n", gpu_uuid(0))
    );
    fixture.update_gpus(|gpus| gpus.extend([removed_gpu, Gpu::new(7)]));
    fixture.await_healthy();
    await_true("the node has a third GPU", || fixture.gpus().len() == 3);
    fixture.update_gpus(|gpus| gpus[0].is_lost = true);
    fixture.await_condition("GpuUnresponsive", Some(0));
    assert_eq!(fixture.run_job(&["--gpus", "2"], "echo $YARD_NUM_GPUS"), "2\n");
}

/// A process that belongs to no job. Dropping the value kills it.
struct ForeignProcess(Child);

impl ForeignProcess {
    fn start() -> ForeignProcess {
        ForeignProcess(Command::new("sleep").arg("600").spawn().expect("the process starts"))
    }

    fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for ForeignProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn gpu_with_a_foreign_process_is_not_allocated_and_ranks_are_not_foreign() {
    let mut fixture = GpuCluster::new(1);
    let gate = Gate::new(&fixture.cluster, "gate");
    let job = gate.submit(&fixture.cluster, &["--gpus", "1"]);
    let rank_pid = gate.await_rank_starts(ONLY_RANK, 1)[0];
    fixture.update_gpus(|gpus| {
        gpus[0].pids = vec![u32::try_from(rank_pid).expect("a pid is positive")]
    });
    await_true("the agent sees the rank on the GPU", || {
        fixture.node_json()["facts"]["gpus"][0]["processes"] == 1
    });
    assert_eq!(fixture.node_json()["facts"]["gpus"][0]["foreign_pids"], Value::Array(Vec::new()));
    let foreign_process = ForeignProcess::start();
    fixture.update_gpus(|gpus| gpus[0].pids.push(foreign_process.pid()));
    fixture.await_condition("GpuForeign", Some(0));
    gate.open_with_exit_code(0);
    assert_eq!(fixture.cluster.wait(job), 0, "the running job must not be affected");
    let next_job = fixture.cluster.submit(&["--gpus", "1", "--", "true"]);
    assert_eq!(fixture.cluster.job(next_job)["state"], "Queued");
    drop(foreign_process);
    fixture.update_gpus(|gpus| gpus[0].pids.clear());
    assert_eq!(fixture.cluster.wait(next_job), 0);
    fixture.await_healthy();
}

/// A custom health check, the operator's own program, that fails while a file exists. Returns that
/// file's path, and the line for the agent's `[health]` section.
fn switchable_custom_check(home: &Home) -> (PathBuf, String) {
    let failure_file = home.path("sick");
    let script = format!("[ ! -e {0} ] || {{ echo bad fan; exit 1; }}", failure_file.display());
    (failure_file, format!("command = [\"/bin/sh\", \"-c\", {script:?}]\n"))
}

#[test]
fn custom_check_keeps_jobs_off_an_unhealthy_node() {
    let fixture = GpuCluster::new(1);
    let (failure_file, settings) = switchable_custom_check(&fixture.cluster.home);
    append_settings(&fixture.cluster.dev_path("n1.toml"), &settings);
    fixture.restart_agent();
    assert_eq!(fixture.run_job(&[], "echo ok"), "ok\n");
    fs::write(&failure_file, "").expect("a file can be written");
    // A passing result is cached briefly, so the first jobs may still start.
    let job = await_some("a job is refused", || {
        let job = fixture.cluster.submit(&["--set", "retry.infra=0", "--", "sleep", "0.2"]);
        (fixture.cluster.wait(job) != 0).then_some(job)
    });
    let job_json = fixture.cluster.job(job);
    assert_eq!(json_string(&job_json["cause"]["text"]), "PrepareFailed(NodeCheck)", "{job_json}");
    fixture.await_condition("CheckFailed", None);
    let node = fixture.node_json();
    assert!(json_string(&node["health"][0]["why"]).ends_with("bad fan"), "{node}");
    // `Unwell` is the API's name for an unhealthy node.
    assert_eq!(node["conditions"][0], "Unwell");
    fs::remove_file(&failure_file).expect("a file can be removed");
    fixture.cluster.yard(&["node", "check", "n1"]).run_ok();
    fixture.await_healthy();
    assert_eq!(fixture.run_job(&[], "echo ok"), "ok\n");
}

#[test]
fn custom_check_runs_after_a_job_fails() {
    let fixture = GpuCluster::new(1);
    let (failure_file, settings) = switchable_custom_check(&fixture.cluster.home);
    append_settings(&fixture.cluster.dev_path("n1.toml"), &settings);
    fixture.restart_agent();
    let script = format!("touch {}; exit 1", failure_file.display());
    let job = fixture.cluster.submit(&["--set", "retry.user=0", "--", "bash", "-c", &script]);
    assert_ne!(fixture.cluster.wait(job), 0);
    // The failure itself triggers the check, without another job.
    fixture.await_condition("CheckFailed", None);
    fs::remove_file(&failure_file).expect("a file can be removed");
    fixture.cluster.yard(&["node", "check", "n1"]).run_ok();
    fixture.await_healthy();
}

fn append_settings(file: &Path, settings: &str) {
    let text = fs::read_to_string(file).expect("the configuration file exists");
    fs::write(file, text + settings).expect("a file can be written");
}

#[test]
fn gpu_with_leftover_memory_fails_the_check_before_a_job() {
    let mut fixture = GpuCluster::new(2);
    fixture.update_gpus(|gpus| gpus[0].used_bytes = 40 << 30);
    // The check on GPU 0 times out waiting for its memory to be freed, and the retry gets GPU 1.
    let flags = ["--gpus", "1", "--set", "retry.backoff=1s..2s"];
    let stdout = fixture.run_job(&flags, "echo $CUDA_VISIBLE_DEVICES");
    assert_eq!(stdout, format!("{}\n", gpu_uuid(1)));
    fixture.await_condition("GpuDirty", Some(0));
}

#[test]
fn busy_gpu_prevents_a_stall_warning() {
    let mut fixture = GpuCluster::new(1);
    let job_file = fixture.cluster.home.work_dir().join("job.yaml");
    let pid_file = fixture.cluster.home.path("rank");
    // The rank shows no activity except on its GPU.
    let script = format!("echo $$ > {}; exec sleep 1000", pid_file.display());
    let text = format!(
        "resources: {{ cpus: 0.1, memory: 32MiB, gpus: 1 }}\nstall: {{ warn: 2s }}\n\
         command: [bash, -c, {script:?}]\n"
    );
    fs::write(&job_file, text).expect("a file can be written");
    let result = fixture.cluster.yard(&["submit", &job_file.display().to_string()]).run_ok();
    let job: u64 = result.stdout.trim().parse().expect("a job id");
    let pid = await_pids(&pid_file, 1)[0].unsigned_abs();
    fixture.update_gpus(|gpus| (gpus[0].pids, gpus[0].used_bytes) = (vec![pid], 3 << 30));
    let top_row = await_some("the GPU's load is reported", || {
        let items = fixture.cluster.json(&["top"])["items"].clone();
        items.as_array()?.iter().find(|item| item["gpu_busy_percent"] == 90).cloned()
    });
    assert_eq!((&top_row["gpus"], &top_row["gpu_memory_bytes"]), (&1.into(), &(3u64 << 30).into()));
    // `silent_attempts` is the number of stalled attempts.
    await_true("the job counts as active", || fixture.cluster.job(job)["silent_attempts"] == 0);
    fixture.update_gpus(|gpus| gpus[0].pids.clear());
    await_true("the job counts as stalled", || fixture.cluster.job(job)["silent_attempts"] == 1);
    fixture.cluster.yard(&["cancel", &job.to_string()]).run_ok();
    assert_eq!(fixture.cluster.wait(job), exit_code::JOB_WITHOUT_EXIT_CODE);
}

#[test]
fn idle_gpus_appear_in_system_metrics_and_usage() {
    let GpuCluster { cluster, .. } = &GpuCluster::new(2);
    // A short `stall.warn` threshold makes the agent sample every second.
    let job = cluster.submit(&["--gpus=2", "--set=stall.warn=9s", "--", "sleep", "1000"]);
    let usage_row = await_some("idle time is recorded", || {
        Some(cluster.json(&["usage"])["items"][0].take())
            .filter(|usage| usage["idle_gpu_hours"].as_f64() > Some(0.0))
    });
    let hours = |key: &str| usage_row[key].as_f64().unwrap();
    assert!(
        usage_row["gpu_model"] != "" && hours("idle_gpu_hours") < hours("gpu_hours"),
        "{usage_row}"
    );
    // The job holds 2 GPUs and 0.1 CPUs.
    assert!((hours("gpu_hours") / hours("cpu_hours") - 20.0).abs() < 1e-6, "{usage_row}");
    let metric_names =
        cluster.yard(&["metrics", &job.to_string(), "--system", "-o", "name"]).run_ok().stdout;
    assert!(
        metric_names.starts_with("system/cpus\nsystem/gpu_memory_bytes\nsystem/gpu_percent\n"),
        "{metric_names}"
    );
}

#[test]
fn a_job_with_idle_gpus_is_warned_and_then_held() {
    let GpuCluster { cluster, .. } = &GpuCluster::new(1);
    let gate = Gate::new(cluster, "notebook");
    let job = gate.submit(cluster, &["--gpus=1", "--set=stall.warn=9s"]).to_string();
    let await_stdout_has = |subcommand, text| {
        await_true(text, || {
            cluster.yard(&[subcommand, job.as_str()]).run_ok().stdout.contains(text)
        });
    };
    cluster.yard(&["queue", "set", "default", "--idle-gpu-warn=1s"]).run_ok();
    await_stdout_has("why", "GPU utilization has been below 5%");
    await_stdout_has("show", "0% of 1 GPU");
    gate.await_process_of_rank(ONLY_RANK);

    cluster.yard(&["queue", "set", "default", "--idle-gpu-stop=2s"]).run_ok();
    await_stdout_has("why", "its GPUs were idle");
    cluster.yard(&["queue", "set", "default", "--idle-gpu-stop=none"]).run_ok();
    cluster.yard(&["release", &job]).run_ok();
    gate.await_rank_starts(ONLY_RANK, 2);
}

#[test]
fn job_uses_the_any_of_alternative_that_fits_an_nvlink_domain() {
    let fixture = GpuCluster::new(2);
    let job_file = "resources: {gpus: 8}\n\
                    any_of: [{resources: {gpus: 2, cpus: 0.1, memory: 32MiB}}]\n\
                    place: {within: nvlink}\ncommand: echo $CUDA_VISIBLE_DEVICES\n";
    fs::write(fixture.cluster.home.work_dir().join("job.yaml"), job_file).unwrap();
    let stdout = fixture.cluster.yard(&["run", "job.yaml"]).run_ok().stdout;
    assert_eq!(stdout.trim(), format!("{},{}", gpu_uuid(0), gpu_uuid(1)));
}

#[test]
fn a_gpu_fault_is_an_incident_and_its_repair_starts_the_burn_in_test() {
    let mut fixture = GpuCluster::with_health_settings(2, "burn_in = [\"/bin/false\"]\n");
    // XID 64 takes the GPU out of service until a health check finds it healthy.
    fixture.fake_nvml.raise_xid(0, 64).expect("a file can be written");
    fixture.await_condition("GpuFault", Some(0));
    let visible_gpus = fixture.run_job(&["--gpus", "1"], "echo $CUDA_VISIBLE_DEVICES");
    assert_eq!(visible_gpus.trim_end(), gpu_uuid(1), "the other GPU stays in service");
    fixture.cluster.yard(&["node", "check", "n1"]).run_ok();
    fixture.await_condition("BurnInFailed", None);
    assert_eq!(fixture.conditions().len(), 1);
    let incidents = &fixture.node_json()["incidents"];
    assert_eq!([&incidents[0]["kind"], &incidents[1]["kind"]], ["Hardware", "FailedTest"]);
}
