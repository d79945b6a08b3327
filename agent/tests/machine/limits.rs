//! Resource limits of a job, and its isolation from other jobs.

use crate::machine::harness::{
    Node, Root, assignment, desired_entry, eventually, id, need_cgroups, single_task,
};
use std::net::{TcpListener, TcpStream, UdpSocket};
use yard_agent_base::cgroup::{CgroupSupport, GpuDeviceFiles, GrantedGpu};
use yard_agent_base::logs::{Kind, Writer};
use yard_agent_shim::launch::Assignment;
use yard_common::ExitCause;
use yard_core::agent::{DesiredAssignment, DesiredPhase};

/// Reads a controller file of assignment 1's cgroup. `v2` and `v1` are its names in each version.
fn read(support: &CgroupSupport, controller: &str, v2: &str, v1: &str) -> String {
    let v1_root = support.v1.iter().find(|(name, _)| name == controller);
    let path = match v1_root {
        Some((_, root_path)) => root_path.join("1-0").join(v1),
        None => support.v2.clone().unwrap().join("1-0").join(v2),
    };
    std::fs::read_to_string(path).unwrap().trim().to_string()
}

fn run(allocation: u64) -> DesiredAssignment {
    desired_entry(allocation, single_task(), DesiredPhase::Run)
}

fn job(yaml: &str, job: u64, cpu_milli: u64) -> Assignment {
    let mut detail = assignment(yaml);
    detail.job = yard_common::id::JobId(job);
    detail.amounts.cpu_milli = cpu_milli;
    detail
}

#[tokio::test]
async fn whole_cpus_are_exclusive_as_root() {
    let mut node = Node::start().await;
    need_cgroups(node.root.path(), &["cpuset"]);
    let cpu_count = std::thread::available_parallelism().unwrap().get();
    assert!(cpu_count >= 2, "this test needs two CPUs");
    let yaml = "command: grep Cpus_allowed_list /proc/self/status; exec sleep 1000";
    let details = (1..=2).map(|number| (id(number), job(yaml, number, 1_000))).collect();
    node.send_desired(vec![run(1), run(2)], details).await;
    node.wait_until(|received| received.started(id(1)) + received.started(id(2)) == 2).await;
    let root = node.root.path().to_path_buf();
    let cpu = |job: u64| -> Option<u32> {
        let out = std::fs::read_to_string(root.join(format!("logs/{job}/0.1/0.out"))).ok()?;
        out.split_whitespace().nth(1)?.parse().ok()
    };
    eventually("both have printed their CPUs", || cpu(1).is_some() && cpu(2).is_some());
    assert_ne!(cpu(1), cpu(2));
    node.send_desired(Vec::new(), Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1)) && received.is_reaped(id(2))).await;
    // The CPUs are free again.
    let shared =
        job("command: grep Cpus_allowed_list /proc/self/status", 3, cpu_count as u64 * 1_000);
    node.send_desired(vec![run(3)], vec![(id(3), shared)]).await;
    node.wait_until(|received| received.is_reaped(id(3))).await;
    let out = std::fs::read_to_string(root.join("logs/3/0.1/0.out")).unwrap();
    assert!(!out.trim().ends_with(&format!("\t{}", cpu(1).unwrap_or(0))), "{out}");
}

#[tokio::test]
async fn a_fraction_of_a_cpu_becomes_a_quota_as_root() {
    let mut node = Node::start().await;
    let support = need_cgroups(node.root.path(), &["cpu"]);
    node.send_desired(vec![run(1)], vec![(id(1), job("command: sleep 1000", 812, 500))]).await;
    node.wait_until(|received| received.started(id(1)) == 1).await;
    let time = read(&support, "cpu", "cpu.max", "cpu.cfs_quota_us");
    assert!(time.starts_with("50000"), "{time}");
    node.send_desired(Vec::new(), Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
}

#[tokio::test]
async fn memory_does_not_go_to_swap_as_root() {
    let mut node = Node::start().await;
    let support = need_cgroups(node.root.path(), &["memory"]);
    let mut detail = assignment("command: sleep 1000");
    detail.amounts.memory_bytes = 64 << 20;
    node.send_desired(vec![run(1)], vec![(id(1), detail)]).await;
    node.wait_until(|received| received.started(id(1)) == 1).await;
    let bytes = read(&support, "memory", "memory.max", "memory.limit_in_bytes");
    assert_eq!(bytes, (64 << 20).to_string());
    let v1 = support.v1.iter().find(|(name, _)| name == "memory");
    let counted =
        v1.is_none_or(|(_, root_path)| root_path.join("memory.memsw.limit_in_bytes").exists());
    assert!(counted, "this test needs swap accounting: boot with swapaccount=1");
    let swap = read(&support, "memory", "memory.swap.max", "memory.memsw.limit_in_bytes");
    let expected = if v1.is_some() { bytes } else { "0".into() };
    assert_eq!(swap, expected);
    node.send_desired(Vec::new(), Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
}

#[tokio::test]
async fn a_fork_bomb_ends_with_its_job_as_root() {
    let mut node = Node::start().await;
    let support = need_cgroups(node.root.path(), &["pids"]);
    let yaml = "command: 'b() { b | b & }; echo on; b 2>/dev/null; while :; do sleep 1; done'\n\
                limits: { pids: 64 }";
    node.send_desired(vec![run(1)], vec![(id(1), assignment(yaml))]).await;
    node.wait_until(|received| received.started(id(1)) == 1).await;
    let process_count =
        || read(&support, "pids", "pids.current", "pids.current").parse::<u32>().unwrap();
    eventually("it forks", || process_count() > 40);
    assert!(process_count() <= 65);
    // Another job still starts.
    node.send_desired(vec![run(1), run(2)], vec![(id(2), job("command: 'true'", 2, 0))]).await;
    node.wait_until(|received| received.is_reaped(id(2))).await;
    assert_eq!(node.received.causes(id(2)), [ExitCause::Exited(0)]);
    let stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 100 };
    node.send_desired(vec![desired_entry(1, single_task(), stop)], Vec::new()).await;
    node.wait_until(|received| received.is_reaped(id(1))).await;
    assert_eq!(support.find("1-0").members(), Vec::<i32>::new());
}

/// Two devices that every machine has, /dev/zero and /dev/full, act as two GPUs.
#[tokio::test]
async fn a_job_opens_its_own_gpus_and_no_others_as_root() {
    let drivers = tempfile::tempdir().unwrap();
    for (uuid, minor) in [("GPU-zero", 5), ("GPU-full", 7)] {
        std::fs::create_dir(drivers.path().join(uuid)).unwrap();
        let text = format!("GPU UUID: \t {uuid}\nDevice Minor: \t {minor}\n");
        std::fs::write(drivers.path().join(uuid).join("information"), text).unwrap();
    }
    let directory = drivers.path().to_string_lossy().into_owned();
    // Of the memory devices, null, random and urandom stay accessible to all jobs.
    let nodes = GpuDeviceFiles { directory, major: 1, control_minors: vec![3, 8, 9] };
    let mut node = Node::with(Root::new(), "n1", |options| options.gpu_nodes = nodes).await;
    let is_isolated = !need_cgroups(node.root.path(), &[]).describe().contains("GPUs not isolated");
    assert!(is_isolated, "this test needs the cgroup controller devices, or cgroup BPF programs");
    let yaml = "command: 'for d in zero full; do head -c 1 /dev/$d >/dev/null && echo $d; done; \
                head -c 1 /dev/urandom >/dev/null && echo done'";
    for (allocation, granted, seen) in [
        (1, vec!["GPU-zero"], "zero\ndone\n"),
        (2, vec!["GPU-full"], "full\ndone\n"),
        (3, vec!["GPU-full", "GPU-zero"], "zero\nfull\ndone\n"),
        (4, vec![], "done\n"),
    ] {
        let mut detail = job(yaml, allocation, 0);
        let gpus = granted.into_iter().zip(0..);
        detail.gpus = gpus.map(|(uuid, index)| GrantedGpu { uuid: uuid.into(), index }).collect();
        node.send_desired(vec![run(allocation)], vec![(id(allocation), detail)]).await;
        node.wait_until(|received| received.is_reaped(id(allocation))).await;
        let logs = node.root.path().join(format!("logs/{allocation}/0.1"));
        let out = std::fs::read_to_string(logs.join("0.out")).unwrap();
        let err = std::fs::read_to_string(logs.join("0.err")).unwrap_or_default();
        assert_eq!(out, seen, "{err}");
    }
    node.handle.shutdown().await.unwrap();
}

/// Loopback addresses act as cloud metadata services. The job connects only to this test's sockets.
#[tokio::test]
async fn a_job_cannot_reach_blocked_addresses_as_root() {
    let root = Root::new();
    let mut support = need_cgroups(root.path(), &[]);
    let [allowed, refused] =
        ["127.0.0.78:0", "127.0.0.77:0"].map(|address| TcpListener::bind(address).unwrap());
    let datagrams = UdpSocket::bind("127.0.0.77:0").unwrap();
    let _dns = UdpSocket::bind("127.0.0.77:53").expect("this test needs UDP port 53 to be free");
    let port = |listener: &TcpListener| listener.local_addr().unwrap().port();
    let command = format!(
        "command: 'reach() {{ exec 3<>/dev/$1/$2/$3 && echo $1 $2 && exec 3>&-; }}; \
         reach tcp 127.0.0.78 {open}; reach tcp 127.0.0.77 {closed}; \
         reach tcp ::ffff:127.0.0.77 {closed}; reach udp 127.0.0.77 {datagrams}; \
         reach udp 127.0.0.77 53; echo done'",
        open = port(&allowed),
        closed = port(&refused),
        datagrams = datagrams.local_addr().unwrap().port(),
    );
    support.block_addresses(&[refused.local_addr().unwrap().ip()]);
    // As after a restart of the agent with other settings, and back.
    let kept = support.clone();
    support.block_addresses(&[]);
    support.block_addresses(&[refused.local_addr().unwrap().ip()]);
    assert_eq!(kept, support);
    assert!(support.blocks_addresses, "this test needs cgroup v2 with BPF programs");
    let mut node = Node::with(root, "n1", |options| options.cgroups = support).await;
    assert_eq!(node.run_to_exit(1, &command).await, ExitCause::Exited(0));
    let out = node.output(0, Writer::Rank(0), Kind::Out);
    let err = node.output(0, Writer::Rank(0), Kind::Err);
    assert_eq!(out, "tcp 127.0.0.78\nudp 127.0.0.77\ndone\n", "{err}");
    assert!(err.contains("Operation not permitted"), "{err}");
    // The filter applies only to jobs.
    drop(TcpStream::connect(refused.local_addr().unwrap()).unwrap());
}

#[tokio::test]
async fn a_limit_that_the_node_does_not_allow_is_reported() {
    let mut node = Node::start().await;
    let yaml = "command: ulimit -n\nlimits: { nofile: 4000000000 }";
    assert_eq!(node.run_to_exit(1, yaml).await, ExitCause::Exited(0));
    let text = node.output(0, Writer::Prepare, Kind::Err);
    assert!(text.starts_with("limits.nofile: 4000000000 was requested, but this node"), "{text}");
    let got: u64 = node.output(0, Writer::Rank(0), Kind::Out).trim().parse().unwrap();
    assert!(text.contains(&format!("allows {got}")), "{text}, and it got {got}");
}
