//! Log export: the identity and privileges of the process that writes to the user's directory.

use crate::session::cluster::{FakeCluster, WAIT_TIMEOUT};
use crate::session::node::{
    ALLOCATION, DataDirectory, JOB_ID, desired_message, desired_set, gang_detail, join_cluster,
    start_agent,
};
use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;
use yard_common::id::Generation;
use yard_core::agent::ReportKind;

/// The fields of `/proc/PID/status` of the log exporter, which is this process's child with the
/// subcommand `deliver`.
fn exporter_status() -> Option<BTreeMap<String, String>> {
    let own_pid = std::process::id().to_string();
    let read_file =
        |path: &Path, name: &str| fs::read_to_string(path.join(name)).unwrap_or_default();
    let is_exporter = |process_dir: &PathBuf| {
        // In `stat`, the process name is followed by the state and the parent's pid.
        let stat = read_file(process_dir, "stat");
        let parent_pid = stat.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(1));
        parent_pid == Some(own_pid.as_str())
            && read_file(process_dir, "cmdline").ends_with("\0deliver\0")
    };
    let process_dir =
        fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path()).find(is_exporter)?;
    let status = read_file(&process_dir, "status");
    let fields = status.lines().filter_map(|line| line.split_once(':'));
    let normalize_spaces = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    Some(fields.map(|(name, value)| (name.to_string(), normalize_spaces(value))).collect())
}

/// The test and its agent run as root, but the exporter must not.
#[yard_test::needs("root")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_exporter_drops_privileges_when_the_agent_runs_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let nobody = nix::unistd::User::from_name("nobody").unwrap().unwrap();
    let uid = nobody.uid.as_raw();
    let gid = nobody.gid.as_raw();
    let data_dir = DataDirectory::new();
    let mut cluster = FakeCluster::start(1).await;
    fs::set_permissions(data_dir.path(), fs::Permissions::from_mode(0o711)).unwrap();
    // The export directory must be outside the jobs' private temporary directories.
    let export_dir = tempfile::tempdir_in("/var/lib").unwrap();
    chown(export_dir.path(), Some(uid), Some(gid)).unwrap();
    join_cluster(&data_dir, &cluster).await;
    let agent = start_agent(&data_dir).await;
    let leader_id = cluster.wait_for_connection().await;
    let yaml = format!(
        "name: j\ncommand: echo hello; sleep 600\nworkdir: /\numask: '027'\n\
         logs: {{dir: {}}}\n",
        export_dir.path().display()
    );
    let mut detail = gang_detail(ALLOCATION, &yaml, 1, 0);
    detail.unix_login = "nobody".into();
    let desired = desired_set(Generation(2), &[ALLOCATION]);
    cluster.send_to_agent(leader_id, desired_message(&desired, vec![detail])).await;
    cluster.acknowledge_reports_until(|report| matches!(report.kind, ReportKind::Started(_))).await;
    let exported_log = export_dir.path().join(format!("{JOB_ID}/attempt-1/0.out"));
    let wait_for_export = async {
        while !fs::read(&exported_log).is_ok_and(|text| text == b"hello\n") {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, wait_for_export).await.expect("the log is exported");
    let metadata = exported_log.metadata().unwrap();
    assert_eq!((metadata.uid(), metadata.gid(), metadata.mode() & 0o7777), (uid, gid, 0o640));
    let status = exporter_status().expect("the exporter is running");
    // The `Uid` and `Gid` lines each list the real, effective, saved and file system id.
    let all_four_ids = |id: u32| [id; 4].map(|id| id.to_string()).join(" ");
    let user_name = CString::new("nobody").unwrap();
    let groups = nix::unistd::getgrouplist(&user_name, nobody.gid).unwrap();
    let mut groups: Vec<u32> = groups.into_iter().map(nix::unistd::Gid::as_raw).collect();
    groups.sort_unstable();
    let groups: Vec<String> = groups.iter().map(u32::to_string).collect();
    for (name, value) in [
        ("Uid", all_four_ids(uid)),
        ("Gid", all_four_ids(gid)),
        ("Groups", groups.join(" ")),
        ("CapInh", "0000000000000000".into()),
        ("CapPrm", "0000000000000000".into()),
        ("CapEff", "0000000000000000".into()),
        ("CapBnd", "0000000000000000".into()),
        ("CapAmb", "0000000000000000".into()),
        ("NoNewPrivs", "1".into()),
    ] {
        assert_eq!(status.get(name), Some(&value), "{name}");
    }
    agent.stop().await.unwrap();
}
