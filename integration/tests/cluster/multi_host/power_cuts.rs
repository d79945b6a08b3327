//! What a node serves after a power cut has dropped its unflushed writes, or after other damage.

use super::hosts::MultiHostCluster;
use crate::world::yard::CommandResult;
use crate::world::{await_some, await_true};
use std::fs;
use std::path::PathBuf;

const HOST: u8 = 1;

fn numbers(count: u32) -> String {
    (1..=count).map(|number| format!("{number}\n")).collect()
}

/// Submits a job, and returns its id.
fn submit(hosts: &MultiHostCluster, job_yaml: &str) -> String {
    fs::write(hosts.home.work_dir().join("job.yaml"), job_yaml).expect("a file can be written");
    hosts.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().into()
}

fn run(hosts: &MultiHostCluster, job_yaml: &str) -> String {
    let job = submit(hosts, job_yaml);
    hosts.yard(&["wait", &job]).run_ok();
    job
}

/// Downloads an output to a new directory, and returns that.
fn download(hosts: &MultiHostCluster, output: &str) -> Result<tempfile::TempDir, CommandResult> {
    let directory = tempfile::tempdir().expect("a directory can be created");
    let result = hosts.yard(&["files", "get", output]).current_dir(directory.path()).run();
    if result.exit_code == 0 { Ok(directory) } else { Err(result) }
}

fn downloaded_text(hosts: &MultiHostCluster, output: &str, file: &str) -> String {
    let directory = download(hosts, output).unwrap_or_else(|result| panic!("{result}"));
    fs::read_to_string(directory.path().join(file)).expect("the file was downloaded")
}

fn file_on_node(hosts: &MultiHostCluster, job: &str, path: &str) -> PathBuf {
    hosts.disk(HOST).join(format!("agent/logs/{job}/0.1/outputs/{path}"))
}

#[test]
fn the_results_of_a_succeeded_job_survive_a_power_cut() {
    let mut hosts = MultiHostCluster::start(1);
    // Too many files to flush one by one, an output in the working directory, and one in a
    // directory of the user. Each job is the last before its cut, or a later one would flush it.
    let own_path = hosts.disk(HOST).join("own");
    for (fields, command, file) in [
        ("outputs: [r]".into(), "seq 1000 > $YARD_OUTPUT_R/f", "r/f"),
        (
            "outputs: [r]".into(),
            "for i in $(seq 300); do seq 1000 > $YARD_OUTPUT_R/$i; done",
            "r/300",
        ),
        ("code: .\noutputs: {r: {path: r}}".into(), "mkdir r; seq 1000 > r/f", "r/f"),
        (
            format!("outputs: {{r: {{path: {}}}}}", own_path.display()),
            "seq 1000 > $YARD_OUTPUT_R/f",
            "",
        ),
    ] {
        let job = run(&hosts, &format!("{fields}\ncommand: {command}"));
        hosts.power_cycle_host(HOST);
        let path =
            if file.is_empty() { own_path.join("f") } else { file_on_node(&hosts, &job, file) };
        assert_eq!(fs::read_to_string(path).unwrap_or_default(), numbers(1_000), "{command}");
        if !file.is_empty() {
            assert_eq!(downloaded_text(&hosts, &format!("{job}:r"), file), numbers(1_000));
        }
    }
}

#[test]
fn the_results_of_a_scoring_job_survive_a_power_cut() {
    let mut hosts = MultiHostCluster::start(1);
    let job = super::soak::submit_scoring_job(&hosts);
    hosts.yard(&["wait", &job]).run_ok();
    hosts.power_cycle_host(HOST);
    let results = downloaded_text(&hosts, &format!("{job}:results"), "results/results.jsonl");
    super::soak::assert_scores(&results);
}

#[test]
fn a_damaged_output_is_served_from_its_copy() {
    let hosts = MultiHostCluster::start(1);
    let job =
        run(&hosts, "outputs: [r]\ncommand: seq 1000 | tee $YARD_OUTPUT_R/f >$YARD_OUTPUT_R/g");
    let output = format!("{job}:r");
    let file = file_on_node(&hosts, &job, "r/f");
    let reader = format!("inputs: {{r: '{job}:r'}}\ncommand: cat $YARD_INPUT_R/f");
    let damages: [&dyn Fn() -> std::io::Result<()>; 4] = [
        &|| fs::write(&file, numbers(1_000).replace('7', "8")),
        &|| fs::write(&file, ""),
        &|| fs::remove_file(&file),
        &|| fs::remove_dir_all(file_on_node(&hosts, &job, "r")),
    ];
    for damage in damages {
        damage().expect("the file exists");
        assert_eq!(downloaded_text(&hosts, &output, "r/f"), numbers(1_000));
        let printed = hosts.yard(&["files", "cat", &format!("{output}/f")]).run_ok().stdout;
        assert_eq!(printed, numbers(1_000));
        assert_eq!(hosts.yard_run_command(&reader).run_ok().stdout, numbers(1_000));
    }
}

#[test]
fn a_damaged_output_without_a_copy_is_refused() {
    let mut hosts = MultiHostCluster::start(1);
    let job = run(&hosts, "outputs: [r]\ncommand: seq 9 >$YARD_OUTPUT_R/f");
    fs::write(file_on_node(&hosts, &job, "r/f"), "").expect("the file exists");
    hosts.kill_coordinator(1);
    fs::remove_dir_all(hosts.home.path("m1/coordinator/outputs")).expect("there is a copy");
    hosts.start_coordinator(1);
    hosts.yard_run_command("command: 'true'").run_ok();
    let refusal = download(&hosts, &format!("{job}:r")).expect_err("the output is damaged");
    refusal.assert_stderr_has(&["the output r is damaged on node n1"]);
    let reader = format!("inputs: {{r: '{job}:r'}}\nretry: none\ncommand: 'true'");
    let result = hosts.yard_run_command(&reader).run();
    assert_ne!(result.exit_code, 0, "{result}");
    result.assert_stderr_has(&["is damaged"]);
    hosts.yard(&["show", &job]).run_ok().assert_stdout_has(&["damaged"]);
}

#[test]
fn a_log_is_as_complete_as_its_replica_and_its_gap_is_marked() {
    let mut hosts = MultiHostCluster::start_with_short_lease(1);
    let finished = run(&hosts, "command: seq 1000");
    let command = "for i in $(seq 9999); do echo $i; sleep 0.01; done";
    let job = submit(&hosts, &format!("retry: none\ncommand: {command}"));
    let logs = |hosts: &MultiHostCluster| hosts.yard(&["logs", &job]).run();
    let replica_file = hosts.home.path(&format!("m1/coordinator/copies/{job}.0.1.0.out"));
    await_true("several rounds are replicated", || {
        logs(&hosts).stdout.lines().count() > 450 && replica_file.exists()
    });
    hosts.switch_host_off(HOST);
    await_true("the node is lost", || hosts.node_details(HOST)["state"] == "Lost");
    let replica = logs(&hosts).stdout;
    assert!(!replica.is_empty());
    hosts.switch_host_on(HOST);
    let result = await_some("the node serves the log", || {
        let result = logs(&hosts);
        (hosts.is_up(HOST) && result.exit_code == 0 && !result.stderr.contains("replica"))
            .then_some(result)
    });
    assert!(result.stdout.starts_with(&replica), "{} bytes: {result}", replica.len());
    assert!(numbers(9_999).starts_with(&result.stdout), "{result}");
    result.assert_stderr_has(&["the node restarted"]);
    let result = hosts.yard(&["logs", &finished]).run_ok();
    assert_eq!((result.stdout, result.stderr), (numbers(1_000), String::new()));

    hosts.yard(&["node", "drain", "n1", "--wait"]).run_ok();
    hosts.yard(&["node", "rm", "n1", "--yes"]).run_ok();
    let result = hosts.yard(&["logs", &job, "--tail", "2"]).run_ok();
    result.assert_stderr_has(&["the node restarted"]);
    assert_eq!(result.stdout.lines().count(), 2, "{result}");
}

#[test]
fn a_log_that_was_cut_right_after_its_job_is_complete_or_says_so() {
    let mut hosts = MultiHostCluster::start(1);
    // The job commits the journal, so that its log file exists after the cut.
    let job = run(&hosts, "outputs: [r]\ncommand: seq 1000");
    hosts.power_cycle_host(HOST);
    let result = hosts.yard(&["logs", &job]).run_ok();
    let is_marked = result.stderr.contains("the node restarted");
    assert!(result.stdout == numbers(1_000) || is_marked, "{result}");
}

#[test]
fn nothing_remains_of_a_job_that_was_cut_soon_after_its_start() {
    let mut hosts = MultiHostCluster::start(1);
    let started = hosts.home.path("started");
    // `sync` commits the journal, but does not write the data of other files.
    let command = format!("touch f; sync f; touch {}; sleep 600", started.display());
    let job = submit(&hosts, &format!("code: .\nretry: none\ncommand: {command}"));
    await_true("the job runs", || started.exists());
    hosts.power_cycle_host(HOST);
    assert_ne!(hosts.yard(&["wait", &job]).run().exit_code, 0);
    let result = hosts.yard(&["rm", "--yes", &job]).run_ok();
    assert!(!result.stderr.contains("still active"), "{result}");
    super::soak::await_no_leftovers(&hosts, HOST);
}

#[test]
fn a_cache_that_jobs_fill_survives_a_clean_stop_but_no_power_cut() {
    let mut hosts = MultiHostCluster::start(1);
    // As a library does, the job writes a missing file and trusts an existing one.
    let job_yaml = "command: |\n  mkdir -p $TORCHINDUCTOR_CACHE_DIR\n  \
        cd $TORCHINDUCTOR_CACHE_DIR\n  \
        [ -e kernel ] || { echo compiling; echo kernel >kernel; sync .; }; cat kernel";
    let run_job = |hosts: &MultiHostCluster| hosts.yard_run_command(job_yaml).run_ok().stdout;
    assert_eq!(run_job(&hosts), "compiling\nkernel\n");
    hosts.power_cycle_host(HOST);
    assert_eq!(run_job(&hosts), "compiling\nkernel\n");
    let shims = hosts.disk(HOST).join("agent/shims");
    await_true("the node is idle", || fs::read_dir(&shims).is_ok_and(|mut it| it.next().is_none()));
    hosts.shut_down_host(HOST);
    hosts.switch_host_on(HOST);
    assert_eq!(run_job(&hosts), "kernel\n");
}

#[test]
fn a_python_environment_that_was_installed_before_a_power_cut_is_intact_afterwards() {
    let mut hosts = MultiHostCluster::start(1);
    let work_dir = hosts.home.work_dir();
    fs::create_dir(work_dir.join("wheels")).expect("a directory can be created");
    crate::packages::write_greet_wheels(&work_dir.join("wheels"));
    fs::write(work_dir.join("requirements.txt"), crate::packages::requirements_text("greet"))
        .expect("a file can be written");
    let job_yaml = "code: .\npython: requirements.txt\nenv: {PATH: '/usr/bin:/bin'}\nretry: none\n\
        resources: {cpus: 1, memory: 1GiB}\n\
        command: [python3, -c, 'import greet, inspect; print(inspect.getsource(greet))']";
    let source = hosts.yard_run_command(job_yaml).run_ok().stdout;
    hosts.power_cycle_host(1);
    assert_eq!(hosts.yard_run_command(job_yaml).run_ok().stdout, source);
}

#[test]
fn files_in_directories_of_the_user_and_a_removal_survive_a_power_cut() {
    let mut hosts = MultiHostCluster::start(1);
    let disk = hosts.disk(HOST);
    let path = disk.display();
    let job =
        run(&hosts, &format!("workdir: {path}\noutputs: {{r: {{path: r}}}}\ncommand: seq 9 >r"));
    hosts.power_cycle_host(HOST);
    assert_eq!(fs::read_to_string(disk.join("r")).unwrap_or_default(), numbers(9));

    hosts.yard(&["rm", "--yes", &job]).run_ok();
    hosts.power_cycle_host(HOST);
    assert!(!disk.join("agent/logs").join(job).exists());

    let job = run(&hosts, &format!("logs: {{dir: {path}/logs}}\ncommand: seq 1000"));
    hosts.power_cycle_host(HOST);
    assert_eq!(hosts.yard(&["logs", &job]).run_ok().stdout, numbers(1_000));
}
