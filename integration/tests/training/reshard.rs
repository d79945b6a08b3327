//! A checkpoint of PyTorch's DCP, resumed on fewer hosts than have saved it.

use super::{path_in_crate, python_bin_dir, wait_until};
use crate::multi_host::hosts::MultiHostCluster;

const POLL_INTERVAL_MS: u64 = 500;

#[test]
#[ignore = "slow: needs PyTorch 2"]
fn a_dcp_checkpoint_of_six_hosts_resumes_on_four_with_the_same_weights() {
    let mut hosts = MultiHostCluster::start_with_private_disks(/* host_count */ 6);
    let job_file = path_in_crate("tests/training/reshard/job.yaml").display().to_string();
    let path = format!("--set=env.PATH={}:/usr/bin:/bin", python_bin_dir().display());
    hosts.yard(&["submit", &job_file, &path]).run_ok();
    let details = |hosts: &MultiHostCluster| {
        let details = hosts.yard(&["show", "reshard", "-o", "json"]).run_ok().json();
        assert!(details["state"] != "Failed", "{}", hosts.yard(&["logs", "reshard"]).run());
        details
    };
    let weights_on = |hosts: &MultiHostCluster, host_count: u8| -> Vec<String> {
        let logs = hosts.yard(&["logs", "reshard", "--rank=all"]).run().stdout;
        let suffix = format!(" on {host_count} hosts");
        let hash_in =
            |line: &str| Some(line.split_once("weights ")?.1.strip_suffix(&suffix)?.into());
        logs.lines().filter_map(hash_in).collect()
    };
    wait_until("the snapshot is durable", POLL_INTERVAL_MS, || {
        details(&hosts)["managed_checkpoints"]["durable_step"].is_u64()
            && weights_on(&hosts, 6).len() == 6
    });
    let saved_weights = weights_on(&hosts, 6);

    hosts.switch_host_off(1);
    hosts.switch_host_off(2);
    wait_until("the job has succeeded", POLL_INTERVAL_MS, || {
        details(&hosts)["state"] == "Succeeded"
    });
    assert_eq!(weights_on(&hosts, 4), saved_weights[..4]);
}
