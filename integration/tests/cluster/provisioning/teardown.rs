//! No VM keeps running unnoticed when pools and their provider are stopped and removed.

use super::providers::{add_script_provider, start_script_provider};
use super::{await_machines, create_local_pool, local_vms, machines};
use crate::documents::repository_root;
use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::yard::YardCommand;
use crate::world::{COORDINATOR, Cluster, await_true, create_private_dir};
use serde_json::json;
use std::fs;

/// The name of a VM that the cluster does not know. It has the format of the cluster's own machine
/// names.
const UNKNOWN_VM: &str = "gpu-3f9k2m0c7tq1x";

/// The example provider with two changes. It starts with two VMs that the cluster does not know:
/// [`UNKNOWN_VM`], and `database`, whose name lacks the format of machine names. Also, its
/// deletions fail while the file `locked` exists.
///
/// `EXAMPLE` is replaced by the example provider's directory.
const FAKE_CLOUD_SCRIPT: &str = r#"
import sys
sys.path.insert(0, EXAMPLE)
import provider

class Cloud(provider.Cloud):
    def list_vms(self, request):
        cluster_dir = self.root / request["cluster"]
        if not cluster_dir.exists():
            for name in ("gpu-3f9k2m0c7tq1x", "database"):
                (cluster_dir / name).mkdir(parents=True)
        return super().list_vms(request)

    def delete(self, request):
        if (self.root / "locked").exists():
            raise provider.Failure("invalid", "the VM is locked")
        return super().delete(request)

provider.Cloud = Cloud
provider.main()
"#;

/// Builds a `yard` command from arguments that are separated by spaces.
fn yard_command(cluster: &Cluster, line: &str) -> YardCommand {
    cluster.yard(&line.split(' ').collect::<Vec<_>>())
}

fn add_fake_cloud_service(cluster: &Cluster) {
    create_private_dir(&cluster.home.path("vms"));
    let script = cluster.home.path("cloud.py");
    let example_directory = format!("{:?}", repository_root().join("examples/provider"));
    fs::write(&script, FAKE_CLOUD_SCRIPT.replace("EXAMPLE", &example_directory))
        .expect("a file can be written");
    add_script_provider(cluster, &script);
}

fn await_unknown_vms(cluster: &Cluster, names: &[&str]) {
    await_true("the unknown VMs are reported", || {
        cluster.json(&["service", "ls"])["items"][0]["unknown_machines"] == json!(names)
    });
}

#[test]
fn removing_a_pool_or_its_provider_does_not_hide_unknown_vms() {
    let cluster = Cluster::start(1);
    add_fake_cloud_service(&cluster);
    let provider = start_script_provider(&cluster);
    yard_command(&cluster, "pool create gpu --provider cloud --shape small").run_ok();
    await_true("the provider is connected", || {
        cluster.json(&["service", "ls"])["items"][0]["state"] == "Active"
    });
    // The provider's first periodic report of unknown VMs is still a few seconds away. The
    // following commands must show those VMs anyway, by querying the provider directly.
    let stop_report = yard_command(&cluster, "pool stop --all --yes -o json")
        .run_expecting(exit_code::REJECTED)
        .json();
    assert_eq!(stop_report["vms"][1]["name"], UNKNOWN_VM, "{stop_report}");
    yard_command(&cluster, "pool rm gpu")
        .run_ok()
        .assert_stderr_has(&[&format!("yard machine rm {UNKNOWN_VM} --force")]);
    yard_command(&cluster, "service rm cloud")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&[UNKNOWN_VM, "database", "--force"]);

    yard_command(&cluster, "machine rm database --force --yes")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["did not create it"]);
    yard_command(&cluster, &format!("machine rm {UNKNOWN_VM} --force"))
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["--yes"]);
    yard_command(&cluster, &format!("machine rm {UNKNOWN_VM}"))
        .run_expecting(exit_code::NOT_FOUND)
        .assert_stderr_has(&["no record", "--force"]);
    let lock_file = cluster.home.path("vms/locked");
    fs::write(&lock_file, "").expect("a file can be written");
    yard_command(&cluster, &format!("machine rm {UNKNOWN_VM} --force --yes")).run_ok();
    await_true("the failed deletion is reported", || {
        yard_command(&cluster, "pool stop --all --timeout 0s")
            .run_expecting(exit_code::TIMED_OUT)
            .stdout
            .contains("the VM is locked")
    });

    // The deletion request and the list of unknown VMs survive the loss of the provider and the
    // leader.
    drop(provider);
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
    yard_command(&cluster, "service rm cloud")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&[UNKNOWN_VM, "no instance is connected"]);
    fs::remove_file(lock_file).expect("the path exists");
    let _provider = start_script_provider(&cluster);
    await_unknown_vms(&cluster, &["database"]);
    assert!(yard_command(&cluster, "audit").run_ok().stdout.contains(UNKNOWN_VM));
    yard_command(&cluster, "service rm cloud --force")
        .run_ok()
        .assert_stderr_has(&["database", "no longer reports"]);
}

#[test]
fn stopping_all_pools_keeps_only_the_machine_with_unsaved_results() {
    let cluster = Cluster::start(1);
    // With only 1 MiB for evacuated copies, the logs of the job in the pool `full` cannot be
    // evacuated.
    let settings =
        fs::read_to_string(cluster.dev_path("coordinator.toml")).expect("the path exists");
    fs::write(cluster.dev_path("coordinator.toml"), settings + "evacuated_mib = 1\n")
        .expect("a file can be written");
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
    create_local_pool(&cluster, "busy", &["--min", "1", "--max", "3"]);
    create_local_pool(&cluster, "full", &["--max", "1"]);
    let gate = Gate::new(&cluster, "job");
    let running_job = gate.submit(&cluster, &["--pool", "busy"]);
    assert_eq!(cluster.wait(cluster.submit(&["--pool", "full", "--", "seq", "300000"])), 0);
    gate.await_rank_starts(/* rank */ 0, /* count */ 1);
    let machine_with_unsaved_logs = await_machines(&cluster, "full", 1, "Idle").remove(0);

    yard_command(&cluster, "pool stop busy typo --yes").run_expecting(exit_code::NOT_FOUND);
    yard_command(&cluster, "pool stop --all")
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["stopped and requeued", "--yes"]);
    assert_eq!(cluster.json(&["pool", "show", "busy"])["managed"]["max"], 3);
    let stop_result =
        yard_command(&cluster, "pool stop --all --yes -o json").run_expecting(exit_code::REJECTED);
    let report =
        stop_result.assert_stderr_has(&["to undo: yard pool set busy --min 1 --max 3"]).json();
    let kept_vm = &report["vms"][0];
    assert_eq!(
        (&kept_vm["name"], &kept_vm["status"]),
        (&json!(machine_with_unsaved_logs), &json!("Kept")),
        "{report}"
    );
    assert_eq!(local_vms(&cluster).len(), 1);

    let forced_stop = yard_command(&cluster, "pool stop --all --force --yes").run_ok();
    assert_eq!(
        forced_stop.assert_stderr_has(&[&machine_with_unsaved_logs, "will be lost"]).stdout,
        "no VM is left\n"
    );
    let all_pools = "";
    assert!(local_vms(&cluster).is_empty() && machines(&cluster, all_pools).is_empty());
    assert_eq!(cluster.job(running_job)["state"], "Queued");

    cluster.kill("provider-local");
    let unconfirmed_stop =
        yard_command(&cluster, "pool stop --all --timeout 0s").run_expecting(exit_code::TIMED_OUT);
    assert!(
        unconfirmed_stop.stdout.starts_with("cannot confirm that no VM is left"),
        "{unconfirmed_stop}"
    );
}
