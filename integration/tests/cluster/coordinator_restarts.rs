//! No valid request is refused while coordinators are killed and restarted in turn.

use crate::exit_code;
use crate::members::{ReplicatedCluster, coordinator_process_name, coordinator_status};
use crate::user::{User, invite};
use crate::world::{Cluster, await_true};
use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};

/// How often a coordinator is killed.
const RESTART_COUNT: u64 = 18;

/// Each coordinator is started again immediately after its SIGKILL. So the followers still take a
/// former leader for the leader while that has an empty state.
#[test]
#[ignore = "slow: restarts coordinators 18 times under load"]
fn no_valid_request_is_refused_while_coordinators_are_killed_in_turn() {
    let replicated =
        ReplicatedCluster::add_coordinators_to(Cluster::start(1), "longest_lease_ms = 60000\n");
    let cluster = &replicated.cluster;
    cluster.yard(&["secret", "set", "--workspace=default", "hub"]).input("value\n").run_ok();
    let job_file = cluster.home.work_dir().join("secret.yaml");
    fs::write(job_file, "secrets: { KEY: hub }\ncommand: 'true'\n").unwrap();
    let status = cluster.json(&["cluster", "status"]);
    let members = status["members"].as_array().unwrap();
    let addresses: Vec<&str> =
        members.iter().map(|member| member["address"].as_str().unwrap()).collect();
    let round_count = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let restarts = scope.spawn(|| {
            for restart in 0..RESTART_COUNT {
                // Every other kill hits the leader.
                let id =
                    if restart % 2 == 0 { replicated.await_leader() } else { restart / 2 % 3 + 1 };
                kill_and_restart(cluster, id);
            }
        });
        let restarts = std::sync::Arc::new(restarts);
        for first in 0..addresses.len() {
            let mut addresses = addresses.clone();
            addresses.rotate_left(first);
            let restarts = std::sync::Arc::clone(&restarts);
            let round_count = &round_count;
            scope.spawn(move || {
                while !restarts.is_finished() {
                    let round = round_count.fetch_add(1, Ordering::Relaxed);
                    make_requests(cluster, &addresses.join(","), round);
                }
            });
        }
    });
    let round_count = round_count.into_inner();
    assert!(round_count as u64 >= RESTART_COUNT, "only {round_count} rounds of requests");
}

fn kill_and_restart(cluster: &Cluster, id: u64) {
    let name = coordinator_process_name(id);
    cluster.kill(&name);
    cluster.start_stopped_daemons();
    await_true("the coordinator has caught up", || {
        coordinator_status(cluster, id).is_some_and(|status| status["lag_entries"] == 0)
    });
}

/// Submits, shows and cancels a job. Every request must succeed.
fn make_requests(cluster: &Cluster, addresses: &str, round: usize) {
    let name = format!("user{round}");
    let new_user = round.is_multiple_of(4).then(|| {
        cluster.yard(&["user", "add", &name, "--role", "user"]).run_ok();
        let user = User::new(cluster, &name);
        // A login has the address of only one coordinator, which may be down.
        await_true("the user has logged in", || {
            let login = user.login(&invite(cluster, &name)).run();
            assert!([0, exit_code::UNREACHABLE].contains(&login.exit_code), "{login}");
            login.exit_code == 0
        });
        user
    });
    let yard = |args: &[&str]| {
        let args = [&["--address", addresses], args].concat();
        new_user.as_ref().map_or_else(|| cluster.yard(&args), |user| user.yard(&args)).run_ok()
    };
    let job_args: &[&str] = if round % 4 == 1 { &["secret.yaml"] } else { &["--", "true"] };
    let job = yard(&[&["submit", "--hold"], job_args].concat()).stdout;
    yard(&["show", job.trim()]);
    yard(&["cancel", job.trim()]);
}
