//! Resource limits of a job, and its isolation from other jobs. The suffix `_as_root` marks a test
//! that must run as root.

use crate::machine::harness::{
    DataDirectory, FIRST_TASK, JOB_ID, TestNode, assignment_id, desired_entry, details_from_yaml,
    eventually, require_cgroups, single_task_chain,
};
use std::net::{TcpListener, TcpStream, UdpSocket};
use yard_agent_base::cgroup::{CgroupSupport, GpuDeviceFiles, GrantedGpu};
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_agent_shim::launch::AssignmentDetails;
use yard_common::ExitCause;
use yard_common::id::JobId;
use yard_core::agent::{DesiredAssignment, DesiredPhase};

/// Reads a controller file in the cgroup `1-0`, which belongs to allocation 1. `v2_file` and
/// `v1_file` are the file's names in the two cgroup versions.
fn read_cgroup_file(
    cgroups: &CgroupSupport,
    controller: &str,
    v2_file: &str,
    v1_file: &str,
) -> String {
    let v1_root = cgroups.v1_roots.iter().find(|(name, _)| name == controller);
    let path = match v1_root {
        Some((_, root_path)) => root_path.join("1-0").join(v1_file),
        None => cgroups.v2_root.clone().unwrap().join("1-0").join(v2_file),
    };
    std::fs::read_to_string(path).unwrap().trim().to_string()
}

/// The desired set's entry that runs one task.
fn run_entry(allocation: u64) -> DesiredAssignment {
    desired_entry(allocation, single_task_chain(), DesiredPhase::Run)
}

/// The details of a job's assignment that has `cpu_milli` thousandths of a CPU.
fn details_with_cpus(yaml: &str, job_id: u64, cpu_milli: u64) -> AssignmentDetails {
    let mut details = details_from_yaml(yaml);
    details.job = JobId(job_id);
    details.amounts.cpu_milli = cpu_milli;
    details
}

#[yard_test::needs("root and cgroups")]
#[tokio::test]
async fn whole_cpus_are_exclusive_as_root() {
    let mut node = TestNode::start().await;
    require_cgroups(node.data_dir.path(), &["cpuset"]);
    let cpu_count = std::thread::available_parallelism().unwrap().get();
    assert!(cpu_count >= 2, "this test needs two CPUs");
    let yaml = "command: grep Cpus_allowed_list /proc/self/status; exec sleep 1000";
    // Each job has the same id as its allocation.
    let details = (1..=2)
        .map(|allocation| (assignment_id(allocation), details_with_cpus(yaml, allocation, 1_000)))
        .collect();
    node.send_desired_set(vec![run_entry(1), run_entry(2)], details).await;
    node.wait_until(|reports| {
        reports.started_count(assignment_id(1)) + reports.started_count(assignment_id(2)) == 2
    })
    .await;
    let data_dir = node.data_dir.path().to_path_buf();
    // The one CPU that a job may use; `None` until the job has printed it. `0.1/0.out` is the
    // stdout of task 0, attempt 1, rank 0.
    let printed_cpu = |job_id: u64| -> Option<u32> {
        let stdout =
            std::fs::read_to_string(data_dir.join(format!("logs/{job_id}/0.1/0.out"))).ok()?;
        stdout.split_whitespace().nth(1)?.parse().ok()
    };
    eventually("both jobs have printed their CPUs", || {
        printed_cpu(1).is_some() && printed_cpu(2).is_some()
    });
    assert_ne!(printed_cpu(1), printed_cpu(2));
    node.send_desired_set(Vec::new(), Vec::new()).await;
    node.wait_until(|reports| {
        reports.is_reaped(assignment_id(1)) && reports.is_reaped(assignment_id(2))
    })
    .await;
    // The CPUs are free again, so a job that requests all of them is not limited to one.
    let job_id = 3;
    let all_cpus_details = details_with_cpus(
        "command: grep Cpus_allowed_list /proc/self/status",
        job_id,
        cpu_count as u64 * 1_000,
    );
    node.send_desired_set(vec![run_entry(3)], vec![(assignment_id(3), all_cpus_details)]).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(3))).await;
    let stdout = std::fs::read_to_string(data_dir.join("logs/3/0.1/0.out")).unwrap();
    let single_cpu_list = format!("\t{}", printed_cpu(1).unwrap_or(0));
    assert!(!stdout.trim().ends_with(&single_cpu_list), "{stdout}");
}

#[yard_test::needs("root and cgroups")]
#[tokio::test]
async fn a_fraction_of_a_cpu_becomes_a_quota_as_root() {
    let mut node = TestNode::start().await;
    let cgroups = require_cgroups(node.data_dir.path(), &["cpu"]);
    let JobId(job_id) = JOB_ID;
    let cpu_milli = 500;
    let details = details_with_cpus("command: sleep 1000", job_id, cpu_milli);
    node.send_desired_set(vec![run_entry(1)], vec![(assignment_id(1), details)]).await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    let quota_us = read_cgroup_file(&cgroups, "cpu", "cpu.max", "cpu.cfs_quota_us");
    assert!(quota_us.starts_with("50000"), "{quota_us}");
    node.send_desired_set(Vec::new(), Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
}

#[yard_test::needs("root and cgroups")]
#[tokio::test]
async fn a_job_cannot_exceed_its_memory_limit_by_swapping_as_root() {
    let mut node = TestNode::start().await;
    let cgroups = require_cgroups(node.data_dir.path(), &["memory"]);
    let mut details = details_from_yaml("command: sleep 1000");
    details.amounts.memory_bytes = 64 << 20;
    node.send_desired_set(vec![run_entry(1)], vec![(assignment_id(1), details)]).await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    let memory_limit = read_cgroup_file(&cgroups, "memory", "memory.max", "memory.limit_in_bytes");
    assert_eq!(memory_limit, (64 << 20).to_string());
    let v1_root = cgroups.v1_roots.iter().find(|(name, _)| name == "memory");
    let has_swap_accounting =
        v1_root.is_none_or(|(_, root_path)| root_path.join("memory.memsw.limit_in_bytes").exists());
    assert!(has_swap_accounting, "this test needs swap accounting: boot with swapaccount=1");
    let swap_limit =
        read_cgroup_file(&cgroups, "memory", "memory.swap.max", "memory.memsw.limit_in_bytes");
    // The limit of cgroup v1 covers memory plus swap; that of v2 covers only swap.
    let expected_swap_limit = if v1_root.is_some() { memory_limit } else { "0".into() };
    assert_eq!(swap_limit, expected_swap_limit);
    node.send_desired_set(Vec::new(), Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
}

#[yard_test::needs("root and cgroups")]
#[tokio::test]
async fn a_fork_bomb_is_limited_and_killed_with_its_job_as_root() {
    let mut node = TestNode::start().await;
    let cgroups = require_cgroups(node.data_dir.path(), &["pids"]);
    let yaml = "command: 'b() { b | b & }; echo on; b 2>/dev/null; while :; do sleep 1; done'\n\
                limits: { pids: 64 }";
    node.send_desired_set(vec![run_entry(1)], vec![(assignment_id(1), details_from_yaml(yaml))])
        .await;
    node.wait_until(|reports| reports.started_count(assignment_id(1)) == 1).await;
    let process_count = || {
        read_cgroup_file(&cgroups, "pids", "pids.current", "pids.current").parse::<u32>().unwrap()
    };
    eventually("the job has forked many processes", || process_count() > 40);
    // In cgroup v1, the shim is counted too, so the limit is the job's 64 plus one.
    assert!(process_count() <= 65);
    // Another job still starts.
    let job_id = 2;
    let cpu_milli = 0;
    node.send_desired_set(
        vec![run_entry(1), run_entry(2)],
        vec![(assignment_id(2), details_with_cpus("command: 'true'", job_id, cpu_milli))],
    )
    .await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(2))).await;
    assert_eq!(node.report_log.exit_causes(assignment_id(2)), [ExitCause::Exited(0)]);
    let stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 100 };
    node.send_desired_set(vec![desired_entry(1, single_task_chain(), stop)], Vec::new()).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(cgroups.cgroup_named("1-0").pids(), Vec::<i32>::new());
}

/// Two devices that every machine has, /dev/zero and /dev/full, act as two GPUs.
#[yard_test::needs("root and cgroups")]
#[tokio::test]
async fn a_job_opens_its_own_gpus_and_no_others_as_root() {
    let gpu_driver_dir = tempfile::tempdir().unwrap();
    for (uuid, minor) in [("GPU-zero", 5), ("GPU-full", 7)] {
        std::fs::create_dir(gpu_driver_dir.path().join(uuid)).unwrap();
        let information = format!("GPU UUID: \t {uuid}\nDevice Minor: \t {minor}\n");
        std::fs::write(gpu_driver_dir.path().join(uuid).join("information"), information).unwrap();
    }
    let directory = gpu_driver_dir.path().to_string_lossy().into_owned();
    // Major number 1 belongs to the kernel's memory devices. Of these, null (3), random (8) and
    // urandom (9) act as the GPU driver's control devices, which all jobs may open.
    let device_files = GpuDeviceFiles { directory, major: 1, control_minors: vec![3, 8, 9] };
    let mut node = TestNode::start_with(DataDirectory::new(), "n1", |options| {
        options.gpu_device_files = device_files
    })
    .await;
    let is_isolated =
        !require_cgroups(node.data_dir.path(), &[]).describe().contains("GPUs not isolated");
    assert!(is_isolated, "this test needs the cgroup controller devices, or cgroup BPF programs");
    let yaml = "command: 'for d in zero full; do head -c 1 /dev/$d >/dev/null && echo $d; done; \
                head -c 1 /dev/urandom >/dev/null && echo done'";
    for (allocation, granted_uuids, expected_stdout) in [
        (1, vec!["GPU-zero"], "zero\ndone\n"),
        (2, vec!["GPU-full"], "full\ndone\n"),
        (3, vec!["GPU-full", "GPU-zero"], "zero\nfull\ndone\n"),
        (4, vec![], "done\n"),
    ] {
        let job_id = allocation;
        let cpu_milli = 0;
        let mut details = details_with_cpus(yaml, job_id, cpu_milli);
        let gpus = granted_uuids.into_iter().zip(0..);
        details.gpus = gpus
            .map(|(uuid, index)| GrantedGpu { uuid: uuid.into(), index, local_cpus: None })
            .collect();
        node.send_desired_set(
            vec![run_entry(allocation)],
            vec![(assignment_id(allocation), details)],
        )
        .await;
        node.wait_until(|reports| reports.is_reaped(assignment_id(allocation))).await;
        let log_dir = node.data_dir.path().join(format!("logs/{job_id}/0.1"));
        let stdout = std::fs::read_to_string(log_dir.join("0.out")).unwrap();
        let stderr = std::fs::read_to_string(log_dir.join("0.err")).unwrap_or_default();
        assert_eq!(stdout, expected_stdout, "{stderr}");
    }
    node.driver.shutdown().await.unwrap();
}

/// Loopback addresses act as cloud metadata services. The job connects only to this test's sockets.
#[yard_test::needs("root and cgroups")]
#[tokio::test]
async fn a_job_cannot_reach_blocked_addresses_as_root() {
    let data_dir = DataDirectory::new();
    let mut cgroups = require_cgroups(data_dir.path(), &[]);
    let allowed_listener = TcpListener::bind("127.0.0.78:0").unwrap();
    let blocked_listener = TcpListener::bind("127.0.0.77:0").unwrap();
    let blocked_udp_socket = UdpSocket::bind("127.0.0.77:0").unwrap();
    let _dns_socket =
        UdpSocket::bind("127.0.0.77:53").expect("this test needs UDP port 53 to be free");
    let port_of = |listener: &TcpListener| listener.local_addr().unwrap().port();
    let yaml = format!(
        "command: 'set +e; reach() {{ exec 3<>/dev/$1/$2/$3 && echo $1 $2 && exec 3>&-; }}; \
         reach tcp 127.0.0.78 {allowed_port}; reach tcp 127.0.0.77 {blocked_port}; \
         reach tcp ::ffff:127.0.0.77 {blocked_port}; reach udp 127.0.0.77 {blocked_udp_port}; \
         reach udp 127.0.0.77 53; echo done'",
        allowed_port = port_of(&allowed_listener),
        blocked_port = port_of(&blocked_listener),
        blocked_udp_port = blocked_udp_socket.local_addr().unwrap().port(),
    );
    cgroups.block_addresses(&[blocked_listener.local_addr().unwrap().ip()]);
    // Changing the blocked addresses and changing them back, as across agent restarts, restores the
    // same state.
    let initial_cgroups = cgroups.clone();
    cgroups.block_addresses(&[]);
    cgroups.block_addresses(&[blocked_listener.local_addr().unwrap().ip()]);
    assert_eq!(initial_cgroups, cgroups);
    assert!(cgroups.enforces_blocklist, "this test needs cgroup v2 with BPF programs");
    let mut node = TestNode::start_with(data_dir, "n1", |options| options.cgroups = cgroups).await;
    assert_eq!(node.run_to_exit(1, &yaml).await, ExitCause::Exited(0));
    let stdout = node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout);
    let stderr = node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stderr);
    // On the blocked address, only DNS (UDP port 53) is reachable.
    assert_eq!(stdout, "tcp 127.0.0.78\nudp 127.0.0.77\ndone\n", "{stderr}");
    assert!(stderr.contains("Operation not permitted"), "{stderr}");
    // The filter applies only to jobs.
    drop(TcpStream::connect(blocked_listener.local_addr().unwrap()).unwrap());
}

#[tokio::test]
async fn a_limit_that_the_node_does_not_allow_is_reported() {
    let mut node = TestNode::start().await;
    let yaml = "command: ulimit -n\nlimits: { nofile: 4000000000 }";
    assert_eq!(node.run_to_exit(1, yaml).await, ExitCause::Exited(0));
    let prepare_log = node.read_log(FIRST_TASK, WriterId::Prepare, StreamKind::Stderr);
    assert!(
        prepare_log.starts_with("limits.nofile: 4000000000 was requested, but this node"),
        "{prepare_log}"
    );
    let actual_limit: u64 =
        node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout).trim().parse().unwrap();
    assert!(
        prepare_log.contains(&format!("allows {actual_limit}")),
        "{prepare_log}, and the rank's limit is {actual_limit}"
    );
}
