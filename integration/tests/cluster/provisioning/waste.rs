//! Cloud failures that could make a pool spend without limit. The tests use real daemons and
//! `troubled_cloud.py`.

use super::providers::{add_script_provider, start_script_provider};
use super::{await_machines, machines};
use crate::documents::repository_root;
use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::process::{Process, processes_mentioning_path};
use crate::world::yard::{CommandResult, RunningCommand};
use crate::world::{Cluster, await_some, await_true, create_private_dir};
use std::fs;
use std::path::Path;
use yard_client::{Client, Options};
use yard_proto::v1;
use yard_runtime::identity::Identity;

/// The most VMs that a pool may order, under any failure, before it runs the test's job or raises
/// an alarm.
const VMS_MAX: usize = 10;
/// The exit code of a `yard` command that succeeds.
const SUCCESS: i32 = 0;

/// A cluster with a provider and one managed pool. The pool's name selects the failure that
/// `troubled_cloud.py` simulates.
struct Fixture {
    _provider: RunningCommand,
    cluster: Cluster,
}

impl Fixture {
    fn start(pool: &str, flags: &str) -> Fixture {
        let cluster = Cluster::start(1);
        create_private_dir(&cluster.home.path("vms"));
        let script =
            repository_root().join("integration/tests/cluster/provisioning/troubled_cloud.py");
        add_script_provider(&cluster, &script);
        let fixture = Fixture { _provider: start_script_provider(&cluster), cluster };
        fixture.run_yard(
            &format!("pool create {pool} --provider cloud --price 3600 {flags}"),
            SUCCESS,
        );
        fixture
    }

    /// Runs `yard` with arguments that are separated by spaces, and asserts its exit code.
    fn run_yard(&self, line: &str, expected_code: i32) -> CommandResult {
        self.cluster.yard(&line.split_whitespace().collect::<Vec<_>>()).run_expecting(expected_code)
    }

    /// Returns the VMs that the cloud has created, as `SHAPE ZONE CAPACITY`, where the capacity is
    /// `spot` or `dedicated` (on-demand). Panics if there are more than [`VMS_MAX`].
    fn created_vms(&self) -> Vec<String> {
        let text = fs::read_to_string(self.cluster.home.path("vms/orders")).unwrap_or_default();
        let without_pool = |line: &str| line.split_once(' ').map(|(_, rest)| rest.to_string());
        let vms: Vec<String> = text.lines().filter_map(without_pool).collect();
        assert!(vms.len() <= VMS_MAX, "{vms:?}");
        vms
    }

    /// Waits until a VM exists and `condition` holds. Fails as soon as there are too many VMs.
    fn await_within_vm_limit(&self, description: &str, condition: impl Fn() -> bool) {
        await_true(description, || !self.created_vms().is_empty() && condition());
    }

    fn doctor_report(&self) -> String {
        self.cluster.yard(&["doctor"]).run().stdout
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        // VMs outlive their provider, and shims outlive an agent that the cloud has killed.
        let vms_directory = self.cluster.home.path("vms");
        processes_mentioning_path(&vms_directory)
            .into_iter()
            .chain(processes_working_in(&vms_directory))
            .for_each(Process::kill);
    }
}

/// Returns the processes whose working directory is under `directory`.
fn processes_working_in(directory: &Path) -> Vec<Process> {
    let is_inside = |entry: &fs::DirEntry| {
        fs::read_link(entry.path().join("cwd")).is_ok_and(|cwd| cwd.starts_with(directory))
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten().filter(is_inside);
    entries.filter_map(|entry| Process::find(entry.file_name().to_str()?.parse().ok()?)).collect()
}

#[test]
#[ignore = "slow: needs a boot timeout"]
fn a_gang_with_one_bad_vm_runs_on_its_healthy_vms_and_one_replacement() {
    let fixture =
        Fixture::start("hangs", "--shape small --zone a,b --max 8 --boot-timeout 10s --lease 1m");
    let job = fixture.cluster.submit(&["--pool", "hangs", "--nodes", "4", "--", "true"]);
    fixture.await_within_vm_limit("the gang has run", || {
        fixture.cluster.job(job)["state"] == "Succeeded"
    });
    assert_eq!(fixture.created_vms(), ["small a dedicated"; 5]);
}

#[test]
#[ignore = "slow: loses four VMs, one after the other"]
fn pool_tries_other_offerings_and_then_on_demand_after_early_spot_reclaims() {
    let fixture = Fixture::start("reclaims", "--spot --shape A,B --zone a,b --on-demand-fallback");
    // The job keeps running, because it waits at a gate that is never opened.
    Gate::new(&fixture.cluster, "job").submit(&fixture.cluster, &["--pool", "reclaims"]);
    let has_fallback = || fixture.created_vms().last().is_some_and(|vm| vm.ends_with("dedicated"));
    fixture.await_within_vm_limit("an on-demand VM is ordered", has_fallback);
    let mut tried_offerings = fixture.created_vms();
    tried_offerings.dedup();
    assert_eq!(tried_offerings, ["A a spot", "A b spot", "B a spot", "B b spot", "A a dedicated"]);
    await_machines(&fixture.cluster, "reclaims", 1, "Busy");
    fixture
        .run_yard("pool show reclaims", SUCCESS)
        .assert_stdout_has(&["avoiding", "A in zone a, A in zone b"]);
}

#[test]
#[ignore = "slow: loses three VMs, one after the other"]
fn a_pool_whose_vms_are_stopped_early_raises_an_alarm_with_the_cause_and_the_cost() {
    let fixture = Fixture::start("stops", "--shape small --min 1");
    fixture.await_within_vm_limit("the alarm is raised", || {
        fixture.doctor_report().contains("circuit breaker is open")
    });
    let cause = "lost 3 times in a row soon after their boot (last: stopped or deleted";
    fixture.run_yard("doctor", exit_code::REJECTED).assert_stdout_has(&[
        cause,
        "at a cost of",
        "--reset-backoff",
        "Y3014",
    ]);
    let job = fixture.cluster.submit(&["--pool", "stops", "--", "true"]);
    fixture.run_yard(&format!("why {job}"), SUCCESS).assert_stdout_has(&[cause, "next try in"]);
    assert_eq!(fixture.created_vms().len(), 3);
}

#[test]
fn vm_with_an_at_risk_notice_still_runs_the_job() {
    let fixture = Fixture::start("risky", "--shape small --spot --min 1 --lease 1m");
    let node = await_machines(&fixture.cluster, "risky", 1, "Idle").remove(0);
    let identity = Identity::load(&fixture.cluster.home.path("config/yard/contexts/dev")).unwrap();
    let options = Options::new(vec![fixture.cluster.port.address()], identity);
    let kind = v1::NoticeKind::AtRisk.into();
    let notice = v1::SetNoticeRequest { node: node.clone(), kind, ..Default::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime
        .block_on(async { Client::connect(&options).unwrap().set_notice(notice).await.unwrap() });
    fixture
        .run_yard("run --pool risky --cpus 0.1 --memory 32MiB -- printenv YARD_NODE_NAME", SUCCESS)
        .assert_stdout_has(&[&node]);
    assert_eq!(fixture.created_vms().len(), 1);
}

#[test]
fn vm_image_without_gpus_is_reported_and_a_backoff_reset_orders_a_new_vm() {
    let fixture = Fixture::start("gpus", "--shape gpu --idle 1h --max 2 --lease 1m");
    let job = fixture.cluster.submit(&["--pool", "gpus", "--gpus", "2", "--", "true"]);
    let machine = await_machines(&fixture.cluster, "gpus", 1, "Idle").remove(0);
    let expected_problem =
        format!("shape gpu is described with 2 GPUs, and machine {machine} has none");
    fixture
        .run_yard("doctor", exit_code::REJECTED)
        .assert_stdout_has(&[&expected_problem, "check the GPU driver of the VM image"]);
    fixture
        .run_yard(&format!("why {job}"), SUCCESS)
        .assert_stdout_has(&[&expected_problem, "yard pool set gpus --reset-backoff"]);
    fixture
        .run_yard("pool show gpus", SUCCESS)
        .assert_stdout_has(&[&expected_problem, &format!("measured on {machine}")]);
    fixture.run_yard("pool set gpus --reset-backoff", SUCCESS);
    await_some("a new VM is ordered", || machines(&fixture.cluster, "gpus").into_iter().nth(1));
}
