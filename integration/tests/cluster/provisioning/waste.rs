//! Clouds that would make a pool spend without end, with real daemons and `troubled_cloud.py`.

use super::providers::{add_command_service, start_command_service};
use super::{await_machines, machines};
use crate::documents::root;
use crate::world::gate::Gate;
use crate::world::process::{Process, started_with};
use crate::world::yard::{Ran, Running};
use crate::world::{Cluster, await_some, await_true, private_folder};
use std::fs;
use std::path::Path;
use yard_client::{Client, Options};
use yard_proto::v1;
use yard_runtime::identity::Identity;

/// No trouble may make a pool order more VMs before it runs the job or raises an alarm.
const VMS_MAX: usize = 10;

/// A cluster with one pool, whose name selects the trouble.
struct Lab {
    _provider: Running,
    cluster: Cluster,
}

impl Lab {
    fn start(pool: &str, flags: &str) -> Lab {
        let cluster = Cluster::start(1);
        private_folder(&cluster.home.path("vms"));
        let script = root().join("integration/tests/cluster/provisioning/troubled_cloud.py");
        add_command_service(&cluster, &script);
        let lab = Lab { _provider: start_command_service(&cluster), cluster };
        lab.yard(&format!("pool create {pool} --provider cloud --price 3600 {flags}"), 0);
        lab
    }

    fn yard(&self, line: &str, code: i32) -> Ran {
        self.cluster.yard(&line.split_whitespace().collect::<Vec<_>>()).exits(code)
    }

    /// The VMs that the cloud has created, as `SHAPE ZONE CAPACITY`.
    fn orders(&self) -> Vec<String> {
        let text = fs::read_to_string(self.cluster.home.path("vms/orders")).unwrap_or_default();
        let without_pool = |line: &str| line.split_once(' ').map(|(_, rest)| rest.to_string());
        let orders: Vec<String> = text.lines().filter_map(without_pool).collect();
        assert!(orders.len() <= VMS_MAX, "{orders:?}");
        orders
    }

    /// Waits until a condition holds, and fails as soon as there are too many VMs.
    fn await_true(&self, what: &str, condition: impl Fn() -> bool) {
        await_true(what, || !self.orders().is_empty() && condition());
    }

    fn doctor(&self) -> String {
        self.cluster.yard(&["doctor"]).run().out
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // VMs outlive their provider, and shims outlive an agent that the cloud has killed.
        let vms = self.cluster.home.path("vms");
        started_with(&vms).into_iter().chain(working_in(&vms)).for_each(Process::kill);
    }
}

/// The processes whose working directory is below `folder`.
fn working_in(folder: &Path) -> Vec<Process> {
    let is_inside = |entry: &fs::DirEntry| {
        fs::read_link(entry.path().join("cwd")).is_ok_and(|cwd| cwd.starts_with(folder))
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten().filter(is_inside);
    entries.filter_map(|entry| Process::find(entry.file_name().to_str()?.parse().ok()?)).collect()
}

#[test]
#[ignore = "slow: needs a boot timeout"]
fn a_gang_with_one_bad_vm_runs_on_its_healthy_vms_and_one_replacement() {
    let lab = Lab::start("hangs", "--shape small --zone a,b --max 8 --boot-timeout 10s --lease 1m");
    let job = lab.cluster.submit(&["--pool", "hangs", "--nodes", "4", "--", "true"]);
    lab.await_true("the gang has run", || lab.cluster.job(job)["state"] == "Succeeded");
    assert_eq!(lab.orders(), ["small a dedicated"; 5]);
}

#[test]
#[ignore = "slow: loses four VMs, one after the other"]
fn early_reclaims_lead_to_the_other_choices_and_the_fallback() {
    let lab = Lab::start("reclaims", "--spot --shape A,B --zone a,b --on-demand-fallback");
    Gate::new(&lab.cluster, "job").submit(&lab.cluster, &["--pool", "reclaims"]);
    let has_fallback = || lab.orders().last().is_some_and(|order| order.ends_with("dedicated"));
    lab.await_true("an on-demand VM is ordered", has_fallback);
    let mut tried = lab.orders();
    tried.dedup();
    assert_eq!(tried, ["A a spot", "A b spot", "B a spot", "B b spot", "A a dedicated"]);
    await_machines(&lab.cluster, "reclaims", 1, "Busy");
    lab.yard("pool show reclaims", 0).prints(&["avoiding", "A in zone a, A in zone b"]);
}

#[test]
#[ignore = "slow: loses three VMs, one after the other"]
fn a_pool_whose_vms_are_stopped_early_raises_an_alarm_with_the_cause_and_the_cost() {
    let lab = Lab::start("stops", "--shape small --min 1");
    lab.await_true("the alarm is raised", || lab.doctor().contains("circuit breaker is open"));
    let cause = "lost 3 times in a row soon after their boot (last: stopped or deleted";
    lab.yard("doctor", 1).prints(&[cause, "at a cost of", "--reset-backoff", "Y3014"]);
    let job = lab.cluster.submit(&["--pool", "stops", "--", "true"]);
    lab.yard(&format!("why {job}"), 0).prints(&[cause, "next try in"]);
    assert_eq!(lab.orders().len(), 3);
}

#[test]
fn a_vm_at_risk_runs_the_job() {
    let lab = Lab::start("risky", "--shape small --spot --min 1 --lease 1m");
    let node = await_machines(&lab.cluster, "risky", 1, "Idle").remove(0);
    let identity = Identity::load(&lab.cluster.home.path("config/yard/contexts/dev")).unwrap();
    let options = Options::new(vec![lab.cluster.port.address()], identity);
    let kind = v1::NoticeKind::AtRisk.into();
    let notice = v1::SetNoticeRequest { node: node.clone(), kind, ..Default::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime
        .block_on(async { Client::connect(&options).unwrap().set_notice(notice).await.unwrap() });
    lab.yard("run --pool risky --cpus 0.1 --memory 32MiB -- printenv YARD_NODE_NAME", 0)
        .prints(&[&node]);
    assert_eq!(lab.orders().len(), 1);
}

#[test]
fn an_image_without_gpus_is_named_until_its_measurement_is_discarded() {
    let lab = Lab::start("gpus", "--shape gpu --idle 1h --max 2 --lease 1m");
    let job = lab.cluster.submit(&["--pool", "gpus", "--gpus", "2", "--", "true"]);
    let machine = await_machines(&lab.cluster, "gpus", 1, "Idle").remove(0);
    let fault = format!("shape gpu is described with 2 GPUs, and machine {machine} has none");
    lab.yard("doctor", 1).prints(&[&fault, "check the GPU driver of the VM image"]);
    lab.yard(&format!("why {job}"), 0).prints(&[&fault, "yard pool set gpus --reset-backoff"]);
    lab.yard("pool show gpus", 0).prints(&[&fault, &format!("measured on {machine}")]);
    lab.yard("pool set gpus --reset-backoff", 0);
    await_some("a new VM is ordered", || machines(&lab.cluster, "gpus").into_iter().nth(1));
}
