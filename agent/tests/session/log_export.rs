//! Log export: the identity and privileges of the process that writes to the user's directory.

use crate::session::cluster::Cluster;
use crate::session::node::{
    JOB, Root, desired_message, desired_set, detail, join_cluster, start_agent,
};
use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::time::Duration;
use yard_common::spec::JobSpec;
use yard_core::agent::ReportKind;

/// The timeout of every wait.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The fields of `/proc/PID/status` of this process's `deliver` child.
fn exporter_status() -> Option<BTreeMap<String, String>> {
    let own_pid = std::process::id().to_string();
    let read = |path: &Path, file: &str| fs::read_to_string(path.join(file)).unwrap_or_default();
    let process_directory =
        fs::read_dir("/proc").unwrap().flatten().map(|entry| entry.path()).find(|path| {
            let parent = read(path, "stat").rsplit_once(") ").and_then(|(_, rest)| {
                let mut words = rest.split(' ');
                words.nth(1).map(str::to_string)
            });
            parent.as_ref() == Some(&own_pid) && read(path, "cmdline").ends_with("\0deliver\0")
        })?;
    let lines = read(&process_directory, "status");
    let pairs = lines.lines().filter_map(|line| line.split_once(':'));
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    Some(pairs.map(|(name, value)| (name.to_string(), words(value))).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_exporter_runs_as_the_user_without_privileges_as_root() {
    assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
    let nobody = nix::unistd::User::from_name("nobody").unwrap().unwrap();
    let uid = nobody.uid.as_raw();
    let gid = nobody.gid.as_raw();
    let root = Root::new();
    let mut cluster = Cluster::start(1).await;
    fs::set_permissions(root.path(), fs::Permissions::from_mode(0o711)).unwrap();
    // Outside the jobs' private temporary directories.
    let share = tempfile::tempdir_in("/var/lib").unwrap();
    chown(share.path(), Some(uid), Some(gid)).unwrap();
    join_cluster(&root, &cluster).await;
    let handle = start_agent(&root).await;
    let (member, _) = cluster.hello().await;
    let mut detail = detail(57, "true");
    let yaml = format!(
        "name: j\ncommand: echo told; sleep 600\nworkdir: /\numask: '027'\n\
         logs: {{dir: {}}}\n",
        share.path().display()
    );
    detail.spec = JobSpec::from_yaml(&yaml).unwrap().to_json();
    detail.unix_login = "nobody".into();
    cluster.send(member, desired_message(&desired_set(2, &[57]), vec![detail])).await;
    cluster.reports(true, |report| matches!(report.what, ReportKind::Started(_))).await;
    let written = share.path().join(format!("{JOB}/attempt-1/0.out"));
    let arrives = async {
        while !fs::read(&written).is_ok_and(|text| text == b"told\n") {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, arrives).await.expect("it is delivered");
    let made = written.metadata().unwrap();
    assert_eq!((made.uid(), made.gid(), made.mode() & 0o7777), (uid, gid, 0o640));
    let status = exporter_status().expect("a process delivers");
    let all_four_ids = |id: u32| [id; 4].map(|id| id.to_string()).join(" ");
    let name = CString::new("nobody").unwrap();
    let groups = nix::unistd::getgrouplist(&name, nobody.gid).unwrap();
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
    handle.stop().await.unwrap();
}
