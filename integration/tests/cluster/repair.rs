//! Gangs that lose machines, with real agents: the repair, spares, and sizes.

use crate::world::process::{Process, await_pids};
use crate::world::{Cluster, await_some, await_true};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

/// Each rank writes down its process and the size of its world. Rank 0 fails when the file `peer`
/// is there, as one does that misses a peer; the others hang, and heed no signal.
const RANK: &str = r#"trap '' TERM
echo $WORLD_SIZE > $AT/world.$YARD_ATTEMPT.$RANK; echo $$ > $AT/pid.$YARD_ATTEMPT.$RANK
while sleep 0.05; do
  if [ $RANK = 0 ] && rm $AT/peer 2> /dev/null; then exit 1; fi
  if [ $RANK = 0 ] && [ -e $AT/save ]; then yard report --checkpoint $AT --step 1; fi
done"#;

/// A job, and where its ranks write.
fn submit(cluster: &Cluster, flags: &[&str]) -> (String, PathBuf) {
    let at = cluster.home.path("at");
    fs::create_dir(&at).expect("there is room");
    let place = format!("AT={}", at.display());
    let common = ["--set", "launch=torch", "--env", &place];
    let job = cluster.submit(&[flags, &common, &["--", "bash", "-c", RANK]].concat());
    (job.to_string(), at)
}

/// The ranks of an attempt, once all run and know how many they are.
fn ranks(at: &Path, attempt: u32, count: u32) -> Vec<Process> {
    let rank = |rank| {
        let pid = await_pids(&at.join(format!("pid.{attempt}.{rank}")), 1)[0];
        let world = fs::read_to_string(at.join(format!("world.{attempt}.{rank}")));
        assert_eq!(world.expect("it was written first").trim(), count.to_string());
        Process::find(pid).expect("it runs")
    };
    (0..count).map(rank).collect()
}

fn attempt(cluster: &Cluster, job: &str, number: u32) -> Value {
    await_some("the attempt is known", || {
        let all = cluster.json(&["show", job, "--attempts"]);
        all["items"].as_array()?.iter().find(|one| one["attempt"] == number).cloned()
    })
}

fn nodes(attempt: &Value) -> Vec<String> {
    let shares = attempt["shares"].as_array().expect("it has shares").iter();
    shares.map(|share| share["node"].as_str().expect("a name").to_string()).collect()
}

fn shows(cluster: &Cluster, words: &[&str], part: &str) {
    let ran = cluster.yard(words).ok();
    assert!(ran.out.contains(part), "{ran}");
}

/// Nothing of a machine says another word.
fn switch_off(cluster: &Cluster, node: &str, rank: Process) {
    let shim = rank.shim();
    cluster.kill(node);
    shim.kill();
    rank.kill();
}

#[test]
fn a_gang_of_four_loses_two_and_runs_again_on_the_rest_a_spare_and_another() {
    let cluster = Cluster::start_with_short_lease(6);
    let whole = ["--nodes", "4", "--set", "spares=1", "--set", "exclusive=true"];
    // The ranks ignore TERM: a repair that waited for this grace would time the test out.
    let (job, at) = submit(&cluster, &[&whole[..], &["--set", "stop.grace=90s"]].concat());
    let first = ranks(&at, 1, 4);
    let before = attempt(&cluster, &job, 1);
    let spare = before["spares"][0].as_str().expect("it has a spare");
    shows(&cluster, &["node", "show", spare], &format!("spare of job {job}"));
    shows(&cluster, &["why", &job], &format!("spares: {spare}"));
    let urgent = ["--nodes", "2", "--priority", "5", "--set", "exclusive=true", "--", "true"];
    let urgent = cluster.submit(&urgent);
    let had = nodes(&before);
    for lost in [1, 2] {
        switch_off(&cluster, &had[lost], first[lost]);
    }
    fs::write(at.join("peer"), "").expect("there is room");
    ranks(&at, 2, 4);
    assert!(!first[3].lives(), "what hung is gone before the next attempt begins");
    let has = nodes(&attempt(&cluster, &job, 2));
    assert_eq!([&has[0], &has[1], &has[3]], [&had[0], spare, &had[3]]);
    let ended = attempt(&cluster, &job, 1);
    assert!(ended["cause"].to_string().contains("NodeLost"), "{ended}");
    assert_eq!(nodes(&ended), had, "a spare ran no rank");
    assert_eq!(cluster.job(urgent)["state"], "Queued");
}

#[test]
fn an_elastic_gang_goes_on_smaller_and_grows_at_a_checkpoint() {
    let cluster = Cluster::start_with_short_lease(3);
    let elastic = ["--nodes", "2..4", "--set", "regrow_after=3s", "--set", "stop.grace=0s"];
    let dir = format!("checkpoint.dir={}", cluster.home.path("at").display());
    let saves = ["--set", &dir, "--set", "checkpoint.notice=0s"];
    // It takes the nodes that there are: all have to be ready for such a job.
    let all = [&saves[..], &["--nodes", "3", "--set", "launch=torch", "--", "true"]].concat();
    assert_eq!(cluster.wait(cluster.submit(&all)), 0);
    let (job, at) = submit(&cluster, &[&elastic[..], &saves].concat());
    ranks(&at, 1, 3);
    let had = nodes(&attempt(&cluster, &job, 1));
    cluster.yard(&["node", "drain", &had[1], "--deadline", "0s", "--reason", "fan"]).ok();
    let waits = "it has 2 of 3 nodes, and needs 1 more";
    // On a busy machine the wait may be over before anybody has asked.
    await_true("it says what it waits for", || {
        cluster.yard(&["why", &job]).ok().out.contains(waits) || at.join("pid.2.0").exists()
    });
    ranks(&at, 2, 2);
    assert_eq!(nodes(&attempt(&cluster, &job, 2)), [had[0].clone(), had[2].clone()]);
    cluster.yard(&["node", "undrain", &had[1]]).ok();
    fs::write(at.join("save"), "").expect("there is room");
    ranks(&at, 3, 3);
    assert!(attempt(&cluster, &job, 2)["cause"].to_string().contains("Resized"));
    shows(&cluster, &["show", &job, "--attempts"], "NODES");
}
