//! `yard rm` removes a job and everything that the cluster stores for it, and nothing else. The
//! removal of a node loses no logs if its agent was stopped cleanly.

use crate::exit_code;
use crate::world::{COORDINATOR, Cluster, await_true};
use std::fs;
use std::path::Path;

/// Returns the file names of the coordinator's log replicas and output copies.
fn stored_copy_names(cluster: &Cluster) -> Vec<String> {
    let data_directory = cluster.dev_path(COORDINATOR);
    let entries_of = |subdirectory: &str| {
        fs::read_dir(data_directory.join(subdirectory)).into_iter().flatten().flatten()
    };
    let log_replicas = entries_of("copies");
    let names = log_replicas.chain(entries_of("outputs")).map(|entry| entry.file_name());
    names.map(|name| name.to_string_lossy().into_owned()).collect()
}

/// Runs a job that writes a log and two outputs: one named `model`, which the node stores, and one
/// named `own`, which is in `user_directory`.
fn run_job_with_outputs(cluster: &Cluster, user_directory: &Path) -> u64 {
    let job_yaml = format!(
        "outputs: {{model: , own: {{path: {}}}}}\nresources: {{cpus: 0.1, memory: 32MiB}}\n\
         command: echo said; echo w > $YARD_OUTPUT_MODEL/w; echo o > $YARD_OUTPUT_OWN/o\n",
        user_directory.display()
    );
    fs::write(cluster.home.work_dir().join("job.yaml"), job_yaml).expect("the disk has space");
    let job = cluster.submit(&["job.yaml"]);
    assert_eq!(cluster.wait(job), 0);
    job
}

#[test]
fn removing_a_finished_job_deletes_its_logs_outputs_and_copies() {
    let cluster = Cluster::start_with_short_lease(1);
    let user_directory = cluster.home.path("own");
    let first_job = run_job_with_outputs(&cluster, &user_directory);
    let second_job = run_job_with_outputs(&cluster, &user_directory);
    let log_directory = |job: u64| cluster.dev_path("n1").join(format!("logs/{job}"));
    assert!(log_directory(first_job).join("0.1/outputs/model/w").exists());
    await_true("the coordinator has a copy for the first job", || {
        stored_copy_names(&cluster).iter().any(|name| name.starts_with(&format!("{first_job}.")))
    });
    let show_result = cluster.yard(&["show", &first_job.to_string()]).run_ok();
    let download_hint = format!("yard files get {first_job}:model");
    assert!(
        show_result.stdout.contains("on n1 and 1 coordinator")
            && show_result.stdout.contains(&download_hint),
        "{show_result}"
    );

    let first_job_id = first_job.to_string();
    cluster
        .yard(&["rm", &first_job_id])
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["and its outputs: model?", "add --yes"]);
    let result = cluster.yard(&["rm", &first_job_id, "--yes"]).run_ok();
    result.assert_stderr_has(&[&format!("{first_job_id}: removed"), "own are not deleted"]);
    assert!(!log_directory(first_job).exists() && log_directory(second_job).exists());
    assert_eq!(
        fs::read_to_string(user_directory.join("o")).expect("the user's own file remains"),
        "o\n"
    );
    cluster.yard(&["show", &first_job_id]).run_expecting(exit_code::NOT_FOUND);
    cluster.yard(&["rm", &first_job_id, "--yes"]).run_expecting(exit_code::NOT_FOUND);
    await_true("the first job's copies are gone", || {
        let remaining_copies = stored_copy_names(&cluster);
        let has_copies_of =
            |job: u64| remaining_copies.iter().any(|name| name.starts_with(&format!("{job}.")));
        // Each output copy is one `.pack` file. Only that of the second job may remain.
        !has_copies_of(first_job)
            && remaining_copies.iter().filter(|name| name.ends_with(".pack")).count() == 1
    });
    let cat_args = ["files", "cat", &format!("{second_job}:model/w")];
    assert_eq!(cluster.yard(&cat_args).run_ok().stdout, "w\n");

    let running_job = cluster.submit(&["--", "sleep", "600"]).to_string();
    let result =
        cluster.yard(&["rm", "-y", &second_job.to_string(), &running_job]).run_expecting(1);
    result.assert_stderr_has(&[
        &format!("{second_job}: removed"),
        &format!("cancel it first: yard cancel {running_job}"),
    ]);
    cluster.yard(&["cancel", &running_job]).run_ok();
    cluster.yard(&["wait", &running_job]).run_expecting(exit_code::JOB_WITHOUT_EXIT_CODE);
    // A job can be removed even while its node is down.
    cluster.kill("n1");
    await_true("the job is removed", || {
        let result = cluster.yard(&["rm", &running_job]).run();
        result.exit_code == 0 && result.stderr.contains("its logs remain on n1 until they expire")
    });
}

#[test]
#[ignore = "slow: the agent has two seconds to stop, so this needs an idle machine"]
fn a_stopping_agent_replicates_the_logs_of_its_last_jobs() {
    let cluster = Cluster::start(1);
    let job = cluster.submit(&["--", "echo", "last words"]);
    assert_eq!(cluster.wait(job), 0);
    let agent = cluster.daemon("n1");
    agent.terminate();
    agent.await_exit();
    cluster.yard(&["node", "drain", "n1"]).run_ok();
    cluster.yard(&["node", "rm", "n1"]).run_ok();
    assert_eq!(cluster.yard(&["logs", &job.to_string()]).run_ok().stdout, "last words\n");
}
