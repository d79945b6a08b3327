//! Trains with managed checkpoints on two hosts that share no directory. During one run, hosts are
//! repeatedly powered off and erased, and join again as new nodes.
//!
//! The final weights must equal those of an undisturbed run, and no attempt may resume below a step
//! that was shown as safe, unless all copies of that step were erased.
//!
//! `program` describes the scripts, and `run` controls one job and its hosts.

mod program;
mod run;

use super::{SeededRng, seeded_rng};
use crate::multi_host::hosts::{MultiHostCluster, USER_MACHINE};
use crate::world::bucket::{BucketKind, BucketServer};
use crate::world::network::Network;
use program::Program;
use run::{Moment, Run};
use std::fs;

/// The moment of each power-off in a run: ten of one host, and one of all hosts.
const POWER_OFFS: [Moment; 11] = [
    Moment::DuringSave,
    Moment::DuringSave,
    Moment::DuringSave,
    Moment::DuringCopy,
    Moment::DuringCopy,
    Moment::DuringUpload,
    Moment::Random,
    Moment::Random,
    Moment::Random,
    Moment::Random,
    Moment::RandomOnAllHosts,
];

#[test]
#[ignore = "slow: needs PyTorch 2 and transformers"]
fn huggingface_survives_erased_hosts() {
    compare_with_undisturbed_run(&mut start_hosts(), &program::HUGGINGFACE, &POWER_OFFS);
}

#[test]
#[ignore = "slow: needs PyTorch 2 and Lightning"]
fn lightning_survives_erased_hosts() {
    compare_with_undisturbed_run(&mut start_hosts(), &program::LIGHTNING, &POWER_OFFS);
}

#[test]
#[ignore = "slow: waits for eleven leases to expire"]
fn reported_shards_survive_erased_hosts() {
    compare_with_undisturbed_run(&mut start_hosts(), &program::REPORTED_SHARDS, &POWER_OFFS);
}

#[test]
#[ignore = "slow: waits for eleven leases to expire"]
fn shards_with_a_marker_survive_erased_hosts() {
    compare_with_undisturbed_run(&mut start_hosts(), &program::MARKED_SHARDS, &POWER_OFFS);
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn shards_survive_erased_hosts_with_an_s3_bucket() {
    run_in_cluster_with_bucket(BucketKind::S3, &program::REPORTED_SHARDS);
}

#[test]
#[ignore = "slow: needs Azurite"]
fn shards_survive_erased_hosts_with_an_azure_container() {
    run_in_cluster_with_bucket(BucketKind::Azure, &program::MARKED_SHARDS);
}

/// Runs a few power-offs in a cluster whose durable storage is a bucket.
fn run_in_cluster_with_bucket(kind: BucketKind, program: &Program) {
    let mut hosts = start_hosts();
    let server =
        BucketServer::start(kind, &hosts.home.path("bucket"), &Network::address(USER_MACHINE));
    let config_file = hosts.home.path("m1.toml");
    let config = fs::read_to_string(&config_file).expect("the coordinator has a configuration");
    fs::write(config_file, config + &server.coordinator_settings()).expect("it can be written");
    hosts.kill_coordinator(1);
    hosts.start_coordinator(1);
    hosts.await_coordinators();
    let moments = [Moment::DuringCopy, Moment::DuringUpload, Moment::RandomOnAllHosts];
    compare_with_undisturbed_run(&mut hosts, program, &moments);
    assert!(!server.chunk_paths().is_empty(), "no checkpoint was stored in the bucket");
}

fn start_hosts() -> MultiHostCluster {
    MultiHostCluster::start_with_private_disks(/* host_count */ 2)
}

/// Runs a program twice, and compares the final weights. The first run is undisturbed. The second
/// has one power-off for each of `moments`, in a random order.
fn compare_with_undisturbed_run(
    hosts: &mut MultiHostCluster,
    program: &Program,
    moments: &[Moment],
) {
    let mut rng = seeded_rng(program.name);
    let save_count = run::SAVES_PER_POWER_OFF_MAX * moments.len() as u64 + 3;
    // The library blocks a rank in the middle of a chosen save, the *stalled save*.
    super::build_stall_library(hosts);
    let undisturbed_run = Run::submit(hosts, program, save_count, /* stalled_save */ None);
    let expected = undisturbed_run.finish();
    // The job blocks in this save until the first power-off begins; see `run`.
    let first_stalled_save = Some(2);
    let mut run = Run::submit(hosts, program, save_count, first_stalled_save);
    for moment in shuffled(moments, &mut rng) {
        run.power_off(moment, &mut rng);
    }
    let actual = run.finish();
    (program.assert_same_weights)(&expected, &actual);
}

fn shuffled(moments: &[Moment], rng: &mut SeededRng) -> Vec<Moment> {
    let mut moments = moments.to_vec();
    moments.sort_by_cached_key(|_| rng.next_u64());
    moments
}
