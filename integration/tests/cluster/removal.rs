//! `yard rm`: a job goes with all that the cluster keeps of it, and nothing else does.

use crate::world::{COORDINATOR, Cluster, await_true};
use std::fs;
use std::path::Path;

/// Files of copies that a coordinator has.
fn copies(cluster: &Cluster) -> Vec<String> {
    let folder = cluster.dev(COORDINATOR);
    let names = |part: &str| fs::read_dir(folder.join(part)).into_iter().flatten().flatten();
    let all = names("copies").chain(names("outputs")).map(|entry| entry.file_name());
    all.map(|name| name.to_string_lossy().into_owned()).collect()
}

fn leaves(cluster: &Cluster, place: &Path) -> u64 {
    let job = format!(
        "outputs: {{model: , own: {{path: {}}}}}\nresources: {{cpus: 0.1, memory: 32MiB}}\n\
         command: echo said; echo w > $YARD_OUTPUT_MODEL/w; echo o > $YARD_OUTPUT_OWN/o\n",
        place.display()
    );
    fs::write(cluster.home.work().join("job.yaml"), job).expect("there is room");
    let job = cluster.submit(&["job.yaml"]);
    assert_eq!(cluster.wait(job), 0);
    job
}

#[test]
fn a_job_that_has_ended_goes_with_what_is_kept_of_it() {
    let cluster = Cluster::start_with_short_lease(1);
    let own = cluster.home.path("own");
    let first = leaves(&cluster, &own);
    let second = leaves(&cluster, &own);
    let logs = |job: u64| cluster.dev("n1").join(format!("logs/{job}"));
    assert!(logs(first).join("0.1/outputs/model/w").exists());
    await_true("its output is copied", || {
        copies(&cluster).iter().any(|name| name.starts_with(&format!("{first}.")))
    });
    let shown = cluster.yard(&["show", &first.to_string()]).ok();
    let get = format!("yard files get {first}:model");
    assert!(shown.out.contains("on n1 and 1 coordinator") && shown.out.contains(&get), "{shown}");

    let id = first.to_string();
    cluster.yard(&["rm", &id]).exits(64).says(&["and its outputs: model?", "add --yes"]);
    let ran = cluster.yard(&["rm", &id, "--yes"]).ok();
    ran.says(&[&format!("{id}: removed"), "own are not deleted"]);
    assert!(!logs(first).exists() && logs(second).exists());
    assert_eq!(fs::read_to_string(own.join("o")).expect("it is the user's"), "o\n");
    cluster.yard(&["show", &id]).exits(66);
    cluster.yard(&["rm", &id, "--yes"]).exits(66);
    await_true("its copies are gone", || {
        let left = copies(&cluster);
        let is_of = |job: u64| left.iter().any(|name| name.starts_with(&format!("{job}.")));
        !is_of(first) && left.iter().filter(|name| name.ends_with(".pack")).count() == 1
    });
    let cat = ["files", "cat", &format!("{second}:model/w")];
    assert_eq!(cluster.yard(&cat).ok().out, "w\n");

    let running = cluster.submit(&["--", "sleep", "600"]).to_string();
    let both = [second.to_string(), running.clone()];
    let ran = cluster.yard(&["rm", "-y", &both[0], &both[1]]).exits(1);
    ran.says(&[&format!("{second}: removed"), &format!("cancel it first: yard cancel {running}")]);
    cluster.yard(&["cancel", &running]).ok();
    cluster.yard(&["wait", &running]).exits(125);
    // The machine that ran it is away.
    cluster.kill("n1");
    await_true("the job goes all the same", || {
        let ran = cluster.yard(&["rm", &running]).run();
        ran.code == 0 && ran.err.contains("its logs remain on n1 until they expire")
    });
}

#[test]
#[ignore = "slow: the agent has two seconds to stop, so this needs an idle machine"]
fn a_stopping_agent_replicates_the_logs_of_its_last_jobs() {
    let cluster = Cluster::start(1);
    let job = cluster.submit(&["--", "echo", "last words"]);
    assert_eq!(cluster.wait(job), 0);
    let agent = cluster.part("n1");
    agent.terminate();
    agent.await_end();
    cluster.yard(&["node", "drain", "n1"]).ok();
    cluster.yard(&["node", "rm", "n1"]).ok();
    assert_eq!(cluster.yard(&["logs", &job.to_string()]).ok().out, "last words\n");
}
