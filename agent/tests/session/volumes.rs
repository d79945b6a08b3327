//! The volumes of jobs. Mounting requires root, which the suffix `_as_root` of a test's name
//! denotes.

use crate::session::cluster::FakeCluster;
use crate::session::node::{
    DataDirectory, JOB_ID, assignment_detail, assignment_id, desired_message, desired_set,
    join_cluster, start_agent,
};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use yard_agent_base::paths::Paths;
use yard_common::cause::PrepareStep;
use yard_common::id::Generation;
use yard_common::spec::JobSpec;
use yard_common::{Amounts, ExitCause};
use yard_convert::wire::Payload;
use yard_core::agent::{Report, ReportKind};
use yard_core::launch::{self, DataSources, MountSpec};
use yard_proto::internal::agent_data_message::Payload as DataResponse;
use yard_proto::internal::coordinator_data_message::Payload as DataRequest;
use yard_proto::internal::{AssignmentDetailsMessage, ListDirectoryRequest, TemporaryMountRequest};

/// Creates a directory that other users can traverse.
fn create_traversable_directory() -> tempfile::TempDir {
    let directory = tempfile::tempdir_in("/var/lib").unwrap();
    fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
    directory
}

fn mount_spec(kind: &str, source: &str, options: &[(&str, &str)]) -> MountSpec {
    MountSpec {
        kind: kind.into(),
        source: source.into(),
        options: options.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
        secret: None,
        target: "".into(),
        subdirectory: None,
        read_only: false,
        reachability_capability: None,
        is_public: false,
    }
}

/// The assignment details of a job that runs as the user `nobody`. `find_volume` resolves the names
/// of its volumes.
fn job_detail(
    allocation: u64,
    yaml: &str,
    find_volume: &dyn Fn(&str) -> Option<MountSpec>,
) -> AssignmentDetailsMessage {
    let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}"));
    let nodes = [launch::GangNode { group_index: 0, address: "127.0.0.1", rank_count: 1 }];
    let amounts = Amounts { cpu_milli: 1_000, memory_bytes: 0, disk_bytes: 0 };
    let node_rank = 0;
    let gang = launch::Gang::new(&nodes, node_rank, amounts);
    let sources = DataSources { find_volume, ..DataSources::NONE };
    let launch = launch::compile(&spec, &gang, &sources).unwrap().to_payload().unwrap();
    AssignmentDetailsMessage {
        launch_spec: launch,
        unix_login: "nobody".into(),
        ..assignment_detail(allocation, "true")
    }
}

/// Runs a job until its shim's directory is removed. Returns its exit cause, its stdout and its
/// prepare log. `generation` is that of the desired set, and must rise with each call.
async fn run_job(
    data_dir: &DataDirectory,
    cluster: &mut FakeCluster,
    leader_id: u64,
    generation: Generation,
    detail: AssignmentDetailsMessage,
) -> (ExitCause, String, String) {
    let allocation = detail.allocation_id;
    let desired = desired_set(generation, &[allocation]);
    cluster.send_to_agent(leader_id, desired_message(&desired, vec![detail])).await;
    let is_about_job = |report: &Report| report.assignment == assignment_id(allocation);
    let is_last = |report: &Report| is_about_job(report) && report.kind == ReportKind::Reaped;
    let reports = cluster.acknowledge_reports_until(is_last).await;
    let cause = reports.iter().find_map(|report| match &report.kind {
        ReportKind::Exited(exits) if is_about_job(report) => Some(exits[0].cause),
        _ => None,
    });
    let log_dir = data_dir.path().join(format!("logs/{JOB_ID}/{allocation}.1"));
    let read_log = |name: &str| fs::read_to_string(log_dir.join(name)).unwrap_or_default();
    let prepare_log = read_log("prepare.err");
    let shim_dir = data_dir.path().join(format!("shims/{allocation}-0"));
    while shim_dir.exists() {
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
    }
    (cause.unwrap(), read_log("0.out"), prepare_log)
}

/// The mounts below the node's directories, in this process's mount namespace.
fn list_node_mounts(data_dir: &DataDirectory) -> Vec<String> {
    let directories = [data_dir.path(), &Paths::new(data_dir.path()).volume_mounts()]
        .map(|path| path.display().to_string());
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let mounts = table.lines().filter(|line| directories.iter().any(|path| line.contains(path)));
    mounts.map(str::to_string).collect()
}

#[yard_test::needs("root")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_are_mounted_only_for_their_job_when_tested_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let data_dir = DataDirectory::new_traversable();
    let mut cluster = FakeCluster::start(1).await;
    let source_dir = create_traversable_directory();
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    fs::create_dir_all(source_dir.path().join("sets/a")).unwrap();
    fs::write(source_dir.path().join("sets/a/one"), "1\n").unwrap();
    // A symlink that leads out of the volume.
    std::os::unix::fs::symlink("/etc", source_dir.path().join("out")).unwrap();
    let private_dir = source_dir.path().join("private");
    fs::create_dir_all(private_dir.join("open")).unwrap();
    fs::set_permissions(private_dir.join("open"), Permissions::from_mode(0o777)).unwrap();
    fs::set_permissions(&private_dir, Permissions::from_mode(0o700)).unwrap();
    let source_path = source_dir.path().display().to_string();
    let find_volume = |name: &str| match name {
        "data" => Some(mount_spec("local", &source_path, &[])),
        "private" => Some(mount_spec("local", &format!("{source_path}/private/open"), &[])),
        "fast" => Some(mount_spec("tmpfs", "", &[("size", "1m")])),
        _ => None,
    };
    let yaml = "command: 'cd $YARD_JOB_MOUNT_ROOT; cat in/one; touch in/two || echo read-only; \
                head -c 2m /dev/zero >fast/x || echo full; \
                grep \" $PWD/\" /proc/self/mountinfo | cut -d\" \" -f6'\n\
                mounts: [{name: data, sub: sets/a, path: in, read_only: true}, \
                         {name: fast, path: fast}]";
    let allocation = 57;
    let detail = job_detail(allocation, yaml, &find_volume);
    let (cause, stdout, prepare_log) =
        run_job(&data_dir, &mut cluster, leader_id, Generation(2), detail).await;
    assert_eq!((cause, &*prepare_log), (ExitCause::Exited(0), ""));
    let (messages, mount_flags) = stdout.split_at(stdout.find("full\n").unwrap() + "full\n".len());
    assert_eq!(messages, "1\nread-only\nfull\n");
    assert_eq!(mount_flags.lines().count(), 2, "{mount_flags}");
    assert!(mount_flags.lines().all(|line| line.contains("nosuid,nodev")), "{mount_flags}");
    assert_eq!(list_node_mounts(&data_dir), Vec::<String>::new());
    // The mount point is accessible regardless of the job's umask.
    let yaml = "umask: \"0077\"\ncommand: 'cat $YARD_JOB_MOUNT_ROOT/in/one'\n\
                mounts: [{name: data, sub: sets/a, path: in}]";
    let allocation = 56;
    let detail = job_detail(allocation, yaml, &find_volume);
    let (cause, stdout, _) =
        run_job(&data_dir, &mut cluster, leader_id, Generation(3), detail).await;
    assert_eq!((cause, &*stdout), (ExitCause::Exited(0), "1\n"));
    // Mounts do not bypass the user's permissions, and a mount's subdirectory (`sub`) cannot escape
    // its volume.
    for (allocation, mount, expected_reason) in [
        (58, "{name: private, path: in}", "Permission denied"),
        (59, "{name: data, sub: out, path: in}", "sub: out: "),
        (60, "{name: data, sub: gone, path: in}", "sub: gone: No such file or directory"),
        (61, "{name: data, path: /yard-test/none}", "this node has no such directory"),
    ] {
        let yaml = format!("command: 'true'\nmounts: [{mount}]");
        let detail = job_detail(allocation, &yaml, &find_volume);
        // The generation must rise, as these allocation numbers do.
        let generation = Generation(allocation);
        let (cause, _, prepare_log) =
            run_job(&data_dir, &mut cluster, leader_id, generation, detail).await;
        // An invalid mount is the job's fault, so it is reported as `Setup`, like a failed
        // `prepare` command.
        assert_eq!(cause, ExitCause::PrepareFailed(PrepareStep::Setup), "{prepare_log}");
        assert!(
            prepare_log.starts_with("mounts: ") && prepare_log.contains(expected_reason),
            "{prepare_log}"
        );
    }
    assert_eq!(list_node_mounts(&data_dir), Vec::<String>::new());
    agent.stop().await.unwrap();
}

/// The task that later releases the temporary mount outlives the stop, and refers to the driver.
#[yard_test::needs("root")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_stops_cleanly_right_after_a_request_for_a_volume_as_root() {
    let data_dir = DataDirectory::new_traversable();
    let mut cluster = FakeCluster::start(1).await;
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    // The node has no program for this kind, so the test leaves no mount behind.
    let spec = minicbor::to_vec(mount_spec("custom.missing", "data", &[])).unwrap();
    let volume =
        TemporaryMountRequest { spec: spec.into(), credentials: None, unix_login: "nobody".into() };
    let request = ListDirectoryRequest { volume: Some(volume), ..ListDirectoryRequest::default() };
    let mut responses = cluster.request_data(leader_id, DataRequest::ListDirectory(request)).await;
    match responses.pop().unwrap().payload.unwrap() {
        DataResponse::Error(error) => assert!(error.message.contains("missing"), "{error:?}"),
        other => panic!("{other:?}"),
    }
    agent.stop().await.unwrap();
}
