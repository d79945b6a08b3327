//! Jobs that report their checkpoints: stops wait for them, and the next attempt goes on from them.

use crate::documents::{blocks, root};
use crate::world::process::{Process, await_pids};
use crate::world::{COORDINATOR, Cluster, await_some, await_true};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

/// Where the jobs of a test keep checkpoints, and what else they tell it.
fn place(cluster: &Cluster) -> PathBuf {
    let at = cluster.home.path("at");
    fs::create_dir_all(&at).expect("there is room");
    at
}

/// Submits a job file with these fields beside those in it.
fn submit(cluster: &Cluster, file: &str, fields: &[&str]) -> u64 {
    let at = place(cluster);
    fs::write(cluster.home.work().join("job.yaml"), file).expect("there is room");
    let dir = format!("checkpoint.dir={}", at.display());
    let variable = format!("AT={}", at.display());
    let sets = fields.iter().flat_map(|field| ["--set", field]);
    let words = ["job.yaml", "--set", &dir, "--env", &variable].into_iter().chain(sets);
    cluster.submit(&words.collect::<Vec<_>>())
}

/// A job of these lines for a shell, which publishes its checkpoints.
fn script(lines: &str) -> String {
    let lines: String = lines.lines().map(|line| format!("  {}\n", line.trim())).collect();
    format!("checkpoint: {{ dir: /c, mode: published }}\ncommand: |\n{lines}")
}

/// The jobs of the manual that count steps: in the shell, and in Python.
fn examples() -> [String; 2] {
    let page = fs::read_to_string(root().join("docs/checkpoints.md")).expect("it is there");
    let mut all =
        blocks(&page).into_iter().map(|(_, block)| block).filter(|block| block.contains("--step"));
    [(); 2].map(|()| all.next().expect("the page has two"))
}

/// The steps that an attempt has made.
fn steps(cluster: &Cluster, job: u64, attempt: u32) -> Vec<u64> {
    let ran = cluster.yard(&["logs", &job.to_string(), "--attempt", &attempt.to_string()]).run();
    ran.out.lines().filter_map(|line| line.strip_prefix("step ")?.parse().ok()).collect()
}

fn await_steps(cluster: &Cluster, job: u64, attempt: u32) -> Vec<u64> {
    await_some("it makes steps", || Some(steps(cluster, job, attempt)).filter(|all| all.len() > 2))
}

/// The second attempt has made the very step that follows the last one of the first.
fn assert_nothing_lost(cluster: &Cluster, job: u64) {
    let second = await_steps(cluster, job, 2);
    let first = steps(cluster, job, 1);
    assert!(!first.is_empty());
    let all = [first, second].concat();
    assert_eq!(all, (1..=all.len() as u64).collect::<Vec<_>>(), "job {job}");
}

fn drain(cluster: &Cluster, node: &str) {
    cluster.yard(&["node", "drain", node, "--deadline", "0s"]).ok();
}

fn await_text(path: &std::path::Path) -> String {
    let whole = || fs::read_to_string(path).ok().filter(|text| text.ends_with('\n'));
    await_some(&path.display().to_string(), whole)
}

fn why(cluster: &Cluster, job: u64) -> Value {
    cluster.json(&["why", &job.to_string()])
}

#[test]
fn jobs_that_are_drained_or_reach_their_limit_lose_no_step() {
    let cluster = Cluster::start(1);
    let limit = [
        "time_limit=5s",
        "checkpoint.notice=4900ms",
        "retry.on.timed_out=1",
        "retry.backoff=0s..0s",
    ];
    let limited = examples().map(|job| submit(&cluster, &job, &limit));
    // Without any try to spend.
    let drained = examples().map(|job| submit(&cluster, &job, &["retry.infra=0"]));
    for job in limited {
        assert_nothing_lost(&cluster, job);
        cluster.yard(&["cancel", &job.to_string()]).run();
    }
    drained.iter().for_each(|job| drop(await_steps(&cluster, *job, 1)));
    drain(&cluster, "n1");
    for job in drained {
        await_true("it waits again", || cluster.job(job)["state"] == "Queued");
        let shown = cluster.job(job);
        let last = steps(&cluster, job, 1).pop().expect("it ran");
        assert_eq!(shown["checkpoint"]["step"], last, "{shown}");
        let told = cluster.yard(&["why", &job.to_string()]).ok().out;
        assert!(
            told.contains("Drained") && told.contains(&format!("checkpoint: step {last}, ")),
            "{told}"
        );
        let told = cluster.yard(&["show", &job.to_string()]).ok().out;
        assert!(told.contains(&format!("/at/{job}/attempt-1/step-{last}")), "{told}");
    }
    cluster.yard(&["node", "undrain", "n1"]).ok();
    drained.iter().for_each(|job| assert_nothing_lost(&cluster, *job));
}

/// The first rank takes longer than the notice, and says that it gets on. The other one would be
/// ended by the signal, and tells what it finds then.
const SLOW_GANG: &str = r#"
    if [ $YARD_ATTEMPT = 2 ]; then echo $YARD_RESUME_STEP $(cat $YARD_RESUME_FROM); exit; fi
    trap 'ls $YARD_CHECKPOINT_DIR > $AT/found$YARD_RANK; exit 0' TERM
    echo $$ >> $AT/ranks
    until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done
    cat $YARD_CHECKPOINT_REQUEST > $AT/asked$YARD_RANK
    if [ $YARD_RANK = 0 ]; then
    end=$((SECONDS + 5))
    until [ -e $AT/go -a $SECONDS -ge $end ]; do yard report --progress; sleep 0.1; done
    echo weights > $YARD_CHECKPOINT_DIR/whole
    yard report --checkpoint whole --step 7
    fi
    while :; do sleep 0.02; done"#;

#[test]
fn a_gang_gets_its_signal_when_one_rank_has_reported_however_long_that_takes() {
    let cluster = Cluster::start(2);
    let job = submit(&cluster, &script(SLOW_GANG), &["nodes=2", "checkpoint.notice=3s"]);
    let at = place(&cluster);
    await_pids(&at.join("ranks"), 2);
    await_true("all run", || {
        let attempts = cluster.yard(&["show", &job.to_string(), "--attempts", "-o", "json"]).ok();
        attempts.out.matches("\"Running\"").count() >= 3
    });
    drain(&cluster, "n2");
    assert_eq!(["asked0", "asked1"].map(|name| await_text(&at.join(name))), ["drain\n"; 2]);
    let told = cluster.yard(&["why", &job.to_string()]).ok().out;
    assert!(told.contains("Drained: a checkpoint is awaited for"), "{told}");
    fs::write(at.join("go"), "").expect("there is room");
    assert_eq!(["found0", "found1"].map(|name| await_text(&at.join(name))), ["whole\n"; 2]);
    cluster.yard(&["node", "undrain", "n2"]).ok();
    assert_eq!(cluster.wait(job), 0);
    let out = cluster.yard(&["logs", &job.to_string()]).ok().out;
    assert_eq!(out.matches("7 weights").count(), 2, "{out}");
}

#[test]
fn an_exit_on_request_is_no_success_and_a_cancel_waits_for_nothing() {
    let cluster = Cluster::start(1);
    let leaves = script("until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done");
    let jobs =
        [leaves, script("sleep 1000")].map(|job| submit(&cluster, &job, &["checkpoint.notice=1h"]));
    jobs.iter().for_each(|job| await_true("it runs", || cluster.job(*job)["state"] == "Running"));
    drain(&cluster, "n1");
    await_true("it waits again", || cluster.job(jobs[0])["state"] == "Queued");
    assert!(why(&cluster, jobs[1])["progress"]["checkpoint_until_cluster_ms"].is_u64());
    cluster.yard(&["cancel", &jobs[1].to_string()]).ok();
    await_true("it has ended", || cluster.job(jobs[1])["state"] == "Cancelled");
}

/// Reports many checkpoints while nobody listens, and fails.
const UNHEARD: &str = r#"
    if [ $YARD_ATTEMPT = 2 ]; then echo $YARD_RESUME_STEP $YARD_RESUME_FROM; exit; fi
    echo $$ >> $AT/ranks
    until [ -e $AT/go ]; do sleep 0.1; done
    for step in $(seq 20); do yard report --checkpoint s3://b/$step --step $step || exit 9; done
    timeout 0.3 yard report --checkpoint s3://b/21 --step 21 --wait
    echo $? > $AT/waited
    exit 1"#;

#[test]
fn reports_outlive_agent_and_coordinator() {
    let cluster = Cluster::start(1);
    let job = submit(&cluster, &script(UNHEARD), &["retry.user=1", "retry.backoff=0s..0s"]);
    let at = place(&cluster);
    let rank = Process::find(await_pids(&at.join("ranks"), 1)[0]).expect("it waits");
    [COORDINATOR, "n1"].iter().for_each(|part| cluster.kill(part));
    fs::write(at.join("go"), "").expect("there is room");
    rank.await_end();
    assert_eq!(await_text(&at.join("waited")), "124\n", "nothing is published without a cluster");
    cluster.start_again();
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(cluster.yard(&["logs", &job.to_string()]).ok().out, "21 s3://b/21\n");
}

/// Each task saves its index when the clock asks, makes mistakes, and fails once.
const TASKS: &str = r#"
    if [ $YARD_ATTEMPT = 2 ]; then echo $(cat $YARD_RESUME_FROM) $YARD_RESUME_STEP; exit; fi
    until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.1; done
    echo $(cat $YARD_CHECKPOINT_REQUEST) $YARD_TASK_INDEX > $YARD_CHECKPOINT_DIR/a
    yard report --checkpoint a --step 1$YARD_TASK_INDEX --wait
    yard report --checkpoint a --step 1; echo $?
    yard report --checkpoint $AT --step 99; echo $?
    yard report --checkpoint b --step 99; echo $?
    exit 1"#;

#[test]
fn each_task_of_an_array_resumes_from_its_own_and_mistakes_are_told() {
    let cluster = Cluster::start(1);
    let fields = ["array=3,8", "checkpoint.every=1s", "retry.user=1", "retry.backoff=0s..0s"];
    let job = submit(&cluster, &script(TASKS), &fields);
    assert_eq!(cluster.wait(job), 0);
    for index in [3, 8] {
        let task = format!("{job}[{index}]");
        assert_eq!(cluster.yard(&["logs", &task]).ok().out, format!("every {index} 1{index}\n"));
        let uri = cluster.json(&["why", &task])["checkpoint"]["uri"].to_string();
        assert!(uri.contains(&format!("/at/{job}/task-{index}/attempt-1/a")), "{uri}");
        let first = cluster.yard(&["logs", &task, "--attempt", "1"]).ok();
        assert_eq!(first.out, "1\n1\n66\n");
        first.says(&[
            "--step 1 is below",
            "not in the directory of this attempt",
            "does not exist",
        ]);
    }
    let nowhere = ["--set", "checkpoint={dir: /proc/none, mode: published}", "--", "true"];
    let ran = cluster.yard(&[&["run"][..], &nowhere].concat()).exits(125);
    ran.says(&["checkpoint.dir must be", "PrepareFailed(Setup)"]);
    cluster.yard(&["report", "--progress"]).exits(64).says(&["checkpoint: { dir: /path }"]);
    let noted = |mode: &str| {
        let words = ["submit", "--hold", "--set", "checkpoint.dir=/c", "--set", mode, "--", "true"];
        cluster.yard(&words).ok().err.contains("all attempts write to /c")
    };
    assert_eq!(["checkpoint.mode=simple", "checkpoint.mode=published"].map(noted), [true, false]);
}

/// The first attempt publishes one checkpoint, and tries another when it is told.
const ZOMBIE: &str = r#"
    if [ $YARD_ATTEMPT = 2 ]; then echo $(cat $YARD_RESUME_FROM) > $AT/resumed; sleep 1000; fi
    echo good > $YARD_CHECKPOINT_DIR/a; yard report --checkpoint a --step 1 --wait
    echo $YARD_NODE_NAME > $AT/node; echo $$ >> $AT/ranks
    until [ -e $AT/go ]; do sleep 0.1; done
    echo stale > $YARD_CHECKPOINT_DIR/b; yard report --checkpoint b --step 2; echo $? > $AT/taken
    yard report --checkpoint b --step 2 --wait && touch $AT/published
    sleep 1000"#;

#[test]
fn an_attempt_that_lives_on_beside_the_next_publishes_nothing() {
    let cluster = Cluster::start_with_short_lease(3);
    let job = submit(&cluster, &script(ZOMBIE), &[]);
    let at = place(&cluster);
    let old = Process::find(await_pids(&at.join("ranks"), 1)[0]).expect("it waits");
    let node = await_text(&at.join("node")).trim().to_string();
    let agent = cluster.part(&node);
    // To the cluster that is a machine that is cut off.
    agent.freeze();
    assert_eq!(await_text(&at.join("resumed")), "good\n");
    fs::write(at.join("go"), "").expect("there is room");
    assert_eq!(await_text(&at.join("taken")), "0\n", "its node cannot know");
    agent.thaw();
    old.await_end();
    // By a job there, all that the node had to report has been heard.
    let only = format!("place.only_nodes=[{node}]");
    assert_eq!(cluster.wait(cluster.submit(&["--set", &only, "--", "true"])), 0);
    let last = &cluster.job(job)["checkpoint"];
    assert_eq!((&last["attempt"], &last["step"]), (&1.into(), &1.into()), "{last}");
    assert!(!at.join("published").exists());
}

#[test]
fn a_report_outlives_its_shim() {
    let cluster = Cluster::start(1);
    let lines = "if [ $YARD_ATTEMPT = 2 ]; then echo $YARD_RESUME_STEP; exit; fi
        echo $$ >> $AT/ranks; until [ -e $AT/go ]; do sleep 0.1; done
        yard report --checkpoint s3://b/5 --step 5; echo $? > $AT/taken; sleep 1000";
    let job = submit(&cluster, &script(lines), &["retry.backoff=0s..0s"]);
    let at = place(&cluster);
    let shim = Process::find(await_pids(&at.join("ranks"), 1)[0]).expect("it waits").shim();
    cluster.kill("n1");
    fs::write(at.join("go"), "").expect("there is room");
    assert_eq!(await_text(&at.join("taken")), "0\n");
    shim.kill();
    shim.await_end();
    cluster.start_again();
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(cluster.yard(&["logs", &job.to_string()]).ok().out, "5\n");
}
