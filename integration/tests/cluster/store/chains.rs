//! Short tasks with outputs run in chains. Each still has its own files, which are safe before it
//! succeeds.

use crate::multi_host::hosts::MultiHostCluster;
use crate::world::{Cluster, await_true};
use std::collections::BTreeSet;
use std::fs;

const TASK_COUNT: usize = 60;

#[test]
fn each_task_of_a_chain_has_only_its_own_outputs_and_they_outlive_the_node_as_root() {
    let mut hosts = MultiHostCluster::start_with_short_lease(1);
    let job_yaml = r#"
code: .
array: 0-59
exclusive: true
outputs: {variable: {}, path: {path: results/run}}
command: |
  test ! -e results; test -z "$(ls $YARD_OUTPUT_VARIABLE)"
  mkdir -p results/run
  echo $YARD_TASK_INDEX > results/run/index
  echo $YARD_TASK_INDEX $PWD $YARD_JOB_TEMP > $YARD_OUTPUT_VARIABLE/place
  stat -c %i.%w . >> $YARD_OUTPUT_VARIABLE/place
  if [ $YARD_TASK_INDEX = 40 ]; then echo stray > undeclared; fi
  test $YARD_TASK_INDEX != 30"#;
    fs::write(hosts.home.work_dir().join("job.yaml"), job_yaml).unwrap();
    hosts.yard(&["submit", "--wait", "job.yaml"]).run_expecting(1);
    let stray = hosts.yard(&["files", "cat", "last[40]:workdir/undeclared"]).run_ok();
    assert_eq!(stray.stdout, "stray\n");
    hosts.switch_host_off(1);
    await_true("the node is lost", || hosts.node_details(1)["state"] == "Lost");

    for output in ["variable", "path"] {
        hosts.yard(&["files", "get", &format!("last[0-29,31-59]:{output}")]).run_ok();
    }
    let read = |path: String| fs::read_to_string(hosts.home.work_dir().join(path)).unwrap();
    let mut sandboxes = BTreeSet::new();
    for task in (0..TASK_COUNT).filter(|task| *task != 30) {
        assert_eq!(read(format!("path/{task}/index")), format!("{task}\n"));
        let place = read(format!("variable/{task}/place"));
        let (index, sandbox) = place.split_once(' ').unwrap();
        assert_eq!(index, task.to_string());
        sandboxes.insert(sandbox.to_owned());
    }
    assert!(sandboxes.len() < TASK_COUNT / 2, "{} sandboxes", sandboxes.len());
}

#[test]
fn the_tasks_before_a_long_one_succeed_without_it() {
    let cluster = Cluster::start(1);
    let script =
        "echo $YARD_TASK_INDEX > $YARD_OUTPUT_R/f; [ $YARD_TASK_INDEX != 20 ] || sleep 1000";
    let flags = ["--array", "0-20", "--set", "exclusive=true", "--outputs", "r", "--", script];
    let job = cluster.submit(&flags);
    await_true("the short tasks succeed", || cluster.job(job)["counts"]["succeeded"] == 20);
    let last = cluster.yard(&["files", "cat", &format!("{job}[19]:r/f")]).run_ok();
    assert_eq!(last.stdout, "19\n");
}
