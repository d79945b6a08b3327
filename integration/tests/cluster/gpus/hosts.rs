//! What differs between real GPU hosts: desktops, NVSwitch fabrics, harmless errors, networks, and
//! the programs that parse `CUDA_VISIBLE_DEVICES`.

use super::*;
use std::io::Write;

/// Parses `CUDA_VISIBLE_DEVICES` as vLLM does: each entry is an integer, with which it asks NVML
/// for the GPU. Prints the UUIDs of those GPUs.
const FAKE_VLLM: &str = "
import ctypes, os
nvml = ctypes.CDLL('libnvidia-ml.so.1')
assert nvml.nvmlInit_v2() == 0
for entry in os.environ['CUDA_VISIBLE_DEVICES'].split(','):
    gpu, uuid = ctypes.c_void_p(), ctypes.create_string_buffer(96)
    assert nvml.nvmlDeviceGetHandleByIndex_v2(int(entry), ctypes.byref(gpu)) == 0
    assert nvml.nvmlDeviceGetUUID(gpu, uuid, 96) == 0
    print(uuid.value.decode())
";
/// Starts NCCL as far as the agent can see: rank 1 opens an RDMA device, and both listen for RAS.
const FAKE_NCCL: &str = "
import os, socket, sys, time
device = open(sys.argv[1]) if os.environ['YARD_RANK'] == '1' else time.sleep(2)
host, port = os.environ['NCCL_RAS_ADDR'].split(':')
server = socket.create_server((host, int(port)), reuse_port=True)
time.sleep(600)
";

impl GpuCluster {
    /// Restarts the agent with the cluster's default for GPU ids.
    fn use_default_ids(&self) {
        let file = self.cluster.dev_path("n1.toml");
        let text = fs::read_to_string(&file).expect("the configuration file exists");
        fs::write(file, text.replace(UUID_SETTING, "")).expect("a file can be written");
        self.restart_agent();
    }
}

#[test]
fn a_desktop_blocks_a_gpu_only_if_it_uses_most_of_the_memory() {
    let (display_server, remote_desktop) = (ForeignProcess::start(), ForeignProcess::start());
    let mut fixture = GpuCluster::with_modified_gpus(1, NO_HEALTH_SETTINGS, |gpus| {
        gpus[0].graphics_pids = vec![display_server.pid()];
        gpus[0].used_bytes = 8 << 30;
    });
    assert_eq!(fixture.node_json()["facts"]["gpus"][0]["foreign_pids"], Value::Array(Vec::new()));
    assert_eq!(fixture.run_job(&["--gpus", "1", "--set", "retry=none"], "echo ok"), "ok\n");

    // A remote desktop encodes its video with CUDA.
    fixture.update_gpus(|gpus| gpus[0].pids = vec![remote_desktop.pid()]);
    append_settings(&fixture.cluster.dev_path("n1.toml"), "desktop_programs = [\"sleep\"]\n");
    fixture.restart_agent();
    assert_eq!(fixture.run_job(&["--gpus", "1", "--set", "retry=none"], "echo ok"), "ok\n");
    fixture.update_gpus(|gpus| gpus[0].used_bytes = 50 << 30);
    fixture.await_condition("GpuDirty", Some(0));
    assert!(fixture.condition_reason("GpuDirty").contains("desktop"), "{}", fixture.node_json());
}

#[test]
fn gpu_jobs_wait_until_the_fabric_is_ready() {
    let mut fixture = GpuCluster::with_modified_gpus(2, NO_HEALTH_SETTINGS, |gpus| {
        gpus[1].is_fabric_pending = true;
    });
    assert!(fixture.gpus().iter().all(|gpu| gpu["healthy"] == false), "{}", fixture.node_json());
    assert!(fixture.condition_reason("Driver").contains("start nvidia-fabricmanager"));
    let job = fixture.cluster.submit(&["--gpus", "1", "--", "true"]);
    assert_eq!(fixture.run_job(&[], "echo ok"), "ok\n");
    assert_eq!(fixture.cluster.job(job)["state"], "Queued");
    fixture.update_gpus(|gpus| gpus[1].is_fabric_pending = false);
    assert_eq!(fixture.cluster.wait(job), 0);
    assert_eq!(fixture.cluster.job(job)["attempt"], 1);
}

#[test]
fn nonfatal_nvlink_errors_bar_no_gpu() {
    let directory = Home::new();
    let kmsg = directory.path("kmsg");
    let mut file = fs::File::create(&kmsg).expect("a file can be created");
    let mut fixture = GpuCluster::with_health_settings(2, &format!("kmsg = {kmsg:?}\n"));
    // The driver reports each error twice: in the kernel log, and then through NVML.
    for (gpu_index, severity) in [(0, "Nonfatal"), (1, "Fatal")] {
        for _ in 0..2 {
            let error =
                format!("145, pid=7, name=ray::A, RLW_RXPIPE {severity} XC0 i0 Link 13 (0x1 0x8)");
            let line = format!("4,2,1,-;NVRM: Xid (PCI:0000:1{gpu_index}:00): {error}\n");
            file.write_all(line.as_bytes()).expect("a line can be written");
            fixture.fake_nvml.raise_xid(gpu_index, 145).expect("a file can be written");
        }
    }
    fixture.await_condition("GpuFault", Some(1));
    assert_eq!(fixture.conditions().len(), 1, "{}", fixture.node_json());
}

#[test]
fn vllm_finds_its_gpus_with_the_defaults_of_a_new_cluster() {
    let fixture = GpuCluster::new(3);
    fixture.use_default_ids();
    fixture.cluster.yard(&["node", "drain", "n1", "--gpu", &gpu_uuid(0)]).run_ok();
    let directory = fixture.library_dir.display();
    fs::write(fixture.library_dir.join("vllm.py"), FAKE_VLLM).expect("a file can be written");
    let script = format!("LD_LIBRARY_PATH={directory} python3 {directory}/vllm.py");
    let uuids = [1, 2].map(gpu_uuid);
    assert_eq!(fixture.run_job(&["--gpus", "2"], &script), uuids.join("\n") + "\n");
    let explicit = ["--set", "resources.gpus={count: 2, ids: uuid}"];
    assert_eq!(fixture.run_job(&explicit, "echo $CUDA_VISIBLE_DEVICES"), uuids.join(",") + "\n");
}

#[test]
fn a_mig_instance_keeps_its_uuid_in_a_new_cluster() {
    let enable_mig = |gpus: &mut Vec<Gpu>| gpus[0].mig_profiles = vec!["1g.10gb".into()];
    let fixture = GpuCluster::with_modified_gpus(1, NO_HEALTH_SETTINGS, enable_mig);
    fixture.use_default_ids();
    let flags = ["--set", "resources.mig=1g.10gb:1"];
    assert!(fixture.run_job(&flags, "echo $CUDA_VISIBLE_DEVICES").starts_with("MIG-"));
}

#[test]
fn each_rank_gets_its_own_mig_instance_on_a_host_with_112_and_none_by_index() {
    let enable_mig = |gpus: &mut Vec<Gpu>| {
        gpus.iter_mut().for_each(|gpu| gpu.mig_profiles = vec!["1g.10gb".into(); 7]);
    };
    let fixture = GpuCluster::with_modified_gpus(16, NO_HEALTH_SETTINGS, enable_mig);
    let details_count = || fixture.node_json()["facts"]["gpus"].as_array().map(Vec::len);
    await_true("the details of all instances arrive", || details_count() == Some(112));
    let flags = ["--set", "resources.mig=1g.10gb:2", "--set", "launch=torch"];
    let printed = fixture.run_job(&flags, "echo $CUDA_VISIBLE_DEVICES");
    let lists: Vec<&str> =
        printed.split_whitespace().filter(|word| word.contains("MIG-")).collect();
    assert!(lists.len() == 2 && lists[0] != lists[1] && !printed.contains(','), "{printed}");
    let by_index = ["--set", "resources={mig: '1g.10gb:1', gpus: {ids: index}}", "--", "true"];
    let refusal = fixture.cluster.yard(&[&["submit"], &by_index[..]].concat()).run();
    refusal.assert_stderr_has(&["a MIG instance has no index"]);
}

#[test]
fn a_node_whose_inventory_is_refused_gets_no_jobs_and_the_cause_is_shown() {
    let mut fixture = GpuCluster::new(1);
    fixture.update_gpus(|gpus| gpus.push(gpus[0].clone()));
    fixture.await_condition("ControlStream", None);
    let cause = "the inventory was rejected";
    let cluster = &fixture.cluster;
    let job = cluster.submit(&["--", "true"]);
    cluster.yard(&["why", &job.to_string()]).run().assert_stdout_has(&[cause]);
    cluster.yard(&["doctor"]).run().assert_stdout_has(&["ControlStream", cause]);
    assert_eq!(cluster.job(job)["state"], "Queued");
}

#[test]
fn a_gang_is_warned_if_nccl_uses_tcp_on_a_node_with_efa() {
    let cluster = Cluster::start_with_flags(2, &["--gpus-fake", "1"]);
    let sysfs = cluster.home.path("sys");
    let device = "class/infiniband/uverbs0";
    for (file, text) in [
        ("class/infiniband/rdmap0/device/vendor", "0x1d0f"),
        ("class/infiniband/rdmap0/ports/1/state", "4: ACTIVE"),
        (device, ""),
    ] {
        let path = sysfs.join(file);
        fs::create_dir_all(path.parent().unwrap()).expect("a directory can be created");
        fs::write(path, text).expect("a file can be written");
    }
    for node in ["n1", "n2"] {
        let settings = format!("\n[health]\nsysfs = {sysfs:?}\n");
        append_settings(&cluster.dev_path(&format!("{node}.toml")), &settings);
        cluster.kill(node);
    }
    cluster.start_stopped_daemons();
    let device = sysfs.join(device).display().to_string();
    // A short `stall.warn` threshold makes the agent sample every second.
    let flags = ["--nodes=2", "--gpus=1", "--set=stall.warn=9s", "--"];
    let job = cluster.submit(&[&flags[..], &["python3", "-c", FAKE_NCCL, &device]].concat());
    let logs_of =
        |rank| cluster.yard(&["logs", &job.to_string(), "--rank", rank]).run().to_string();
    await_true("rank 0 is warned", || logs_of("0").contains("yard: warning: NCCL uses TCP"));
    assert!(logs_of("0").contains("has EFA") && !logs_of("1").contains("NCCL"));
}
