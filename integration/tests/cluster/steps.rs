//! Job steps: `yard step` in jobs with `launch: steps`, and from outside.

use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::image::Image;
use crate::world::process::{Process, await_pids};
use crate::world::yard::YardCommand;
use crate::world::{Cluster, await_some, await_true, require_python_modules, require_root};
use serde_json::{Value, json};
use std::fs;

/// The command that runs or submits a Bash script as a job with steps on two nodes.
fn job_command(cluster: &Cluster, subcommand: &str, fields: &str, script: &str) -> YardCommand {
    let spec = format!("nodes: 2\nlaunch: steps\ncommand: {}\n{fields}\n", Value::from(script));
    cluster.yard(&[subcommand, "-", "--cpus", "1", "--memory", "512MiB"]).input(&spec)
}

fn submit(cluster: &Cluster, fields: &str, script: &str) -> String {
    job_command(cluster, "submit", fields, script).run_ok().stdout.trim().to_string()
}

fn await_explanation(cluster: &Cluster, job: &str, text: &str) {
    await_true(text, || cluster.yard(&["why", job]).run().stdout.contains(text));
}

#[test]
fn a_step_behaves_like_a_local_program() {
    let cluster = Cluster::start(2);
    fs::create_dir(cluster.home.work_dir().join("data")).expect("a directory can be created");
    fs::write(cluster.home.work_dir().join("data/file"), "").expect("a file can be written");
    let script = r#"
        set +e +o pipefail; export CHOSEN=later; unset LANG; cd data
        yard step --ranks-per-node 2 -- 'echo $YARD_RANK/$YARD_WORLD_SIZE $YARD_NODE_NAME' | sort
        yard step --on 1 -- 'echo $YARD_STEP $CHOSEN ${LANG-unset} ${PWD#$YARD_CODE_DIR} $(ls)'
        seq 200000 | yard step -- cat | wc -l
        yard step -- yes | head -n 1
        yard step -- 'test $YARD_RANK = 0 && exec sleep 600; exit 7'; echo "exit code $?"
        yard step -- no-such-program; echo "exit code $?"
        yard step --nodes 3 -- true; echo "exit code $?"
    "#;
    let result = job_command(&cluster, "run", "code: .", script).run_ok();
    let lines: Vec<&str> =
        result.stdout.lines().map(|line| line.trim_start_matches("[r0] ")).collect();
    let expected = "0/4 n1|1/4 n1|2/4 n2|3/4 n2|1 later unset /data file|400000|y|exit code 7|\
                    exit code 127|exit code 1";
    assert_eq!(lines.join("|"), expected, "{result}");
    result.assert_stderr_has(&["rank 1 on n2: exited with code 7", "needs 3 nodes"]);
}

#[test]
fn steps_wait_for_the_gpus_that_others_have_reserved() {
    let cluster = Cluster::start_with_flags(2, &["--gpus-fake", "2"]);
    let gate = Gate::new(&cluster, "gpus");
    let script = format!(
        "set +e; for name in a b c; do\n\
           yard step --name $name --on 1 --gpus 1 -- \
             'echo $YARD_STEP $CUDA_VISIBLE_DEVICES; {}' &\n\
         done; wait",
        gate.script()
    );
    let job = submit(&cluster, "resources: {gpus: {count: 2, ids: index}}", &script);
    await_explanation(&cluster, &job, "waits for 1 GPU, which other steps of the job hold");
    assert_eq!(gate.await_rank_starts(/* rank */ 0, /* count */ 2).len(), 2);
    gate.open_with_exit_code(0);
    cluster.yard(&["wait", &job]).run_ok();
    cluster.yard(&["logs", &job]).run_ok().assert_stdout_has(&["] 0 0\n", "] 1 1\n", "] 2 "]);
}

#[test]
fn a_step_ends_with_its_client_and_with_its_attempt() {
    let cluster = Cluster::start(2);
    let gate = Gate::new(&cluster, "job");
    let pid_file = cluster.home.path("pids");
    let sleeper = format!("echo $$ >>{}; exec sleep 600", pid_file.display());
    let await_sleeper = |count: usize| {
        Process::find(await_pids(&pid_file, count)[count - 1]).expect("the rank is running")
    };
    let job = submit(&cluster, "", &format!("yard step --on 1 -- '{sleeper}' & {}", gate.script()));
    let background_rank = await_sleeper(1);

    let client = cluster.yard(&["step", "--job", &job, "--on", "n2", "--", &sleeper]).spawn();
    let client_step_rank = await_sleeper(2);
    drop(client);
    await_true("the step of the killed client has exited", || !client_step_rank.is_alive());
    assert!(background_rank.is_alive());

    gate.open_with_exit_code(0);
    cluster.yard(&["wait", &job]).run_ok();
    assert!(!background_rank.is_alive());
}

#[test]
fn steps_start_while_the_coordinator_is_down_and_survive_an_agent_restart() {
    let cluster = Cluster::start(2);
    let gate = Gate::new(&cluster, "step");
    let done_file = cluster.home.path("done");
    let script = format!(
        "yard step -- '{}' && yard step --on 1 -- touch {}",
        gate.script(),
        done_file.display()
    );
    let job = submit(&cluster, "", &script);
    gate.await_process_of_rank(1);
    cluster.kill("coordinator");
    cluster.kill("n2");
    gate.open_with_exit_code(0);
    await_true("the second step has run", || done_file.exists());
    cluster.start_stopped_daemons();
    cluster.yard(&["wait", &job]).run_ok();
}

#[test]
fn stacks_name_the_step_of_each_rank() {
    let cluster = Cluster::start(2);
    let program = "import time\ndef serve():\n    time.sleep(600)\nserve()\n";
    fs::write(cluster.home.work_dir().join("serve.py"), program).expect("a file can be written");
    let job = submit(&cluster, "", "yard step --name server -- python3 serve.py");
    let group = await_some("both ranks serve", || {
        let stacks: Value =
            serde_json::from_str(&cluster.yard(&["stacks", &job, "-o", "json"]).run().stdout)
                .ok()?;
        let is_server =
            |group: &&Value| group["function"] == "serve" && group["ranks"] == json!([0, 1]);
        stacks["groups"].as_array()?.iter().find(is_server).cloned()
    });
    assert!(group["step"].as_str().is_some_and(|step| step.contains("server")), "{group}");
}

#[test]
fn ranks_find_each_other_through_torch_and_mpi() {
    require_python_modules(&["mpi4py", "torch"]);
    let cluster = Cluster::start(2);
    let script = r#"
        set -e
        yard step --launch torch -- python3 -c 'import torch, torch.distributed as d; \
          d.init_process_group("gloo"); t = torch.ones(1); d.all_reduce(t); print("torch", int(t))'
        # One write per line: mpirun interleaves the separate writes of an unbuffered print().
        sum='from mpi4py.MPI import COMM_WORLD as w; import sys; \
          sys.stdout.write(f"{sys.argv[1]} {w.allreduce(1)}\n")'
        yard step --launch openmpi --ranks-per-node 2 -- python3 -c "$sum" pmix
        mpirun -n 2 python3 -c "$sum" mpirun
    "#;
    job_command(&cluster, "run", "", script)
        .run_ok()
        .assert_stdout_has(&["torch 2", "pmix 4", "mpirun 2"]);
}

#[test]
fn each_step_runs_in_its_own_image_as_root() {
    require_root();
    let cluster = Cluster::start(2);
    let [first, second] = ["first", "second"]
        .map(|name| Image::busybox_with_name(name).write_layout(&cluster.home.path(name)));
    fs::write(cluster.home.work_dir().join("input"), "mounted\n").expect("a file can be written");
    let script = format!(
        "set -e\n\
         yard step --image {first} -- sh -c 'cat /name; echo changed >/name' | tr -d '\\n'; echo\n\
         yard step --on 1 --image {first} --mount .:/data:ro -- cat /name /data/input\n\
         yard step --on 1 --image {second} -- cat /name\n\
         yard step --image oci:/no/such/image -- true || echo refused"
    );
    let result = job_command(&cluster, "run", "", &script).run_ok();
    result.assert_stdout_has(&["firstfirst\n", "mounted", "second", "refused"]);
    assert!(!result.stdout.contains("changed"), "{result}");
    result.assert_stderr_has(&["/no/such/image"]);
}

#[test]
fn a_job_without_launch_steps_cannot_run_steps() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "plain");
    let job = gate.submit(&cluster, &[]).to_string();
    gate.await_process_of_rank(0);
    let from_outside = cluster.yard(&["step", "--job", &job, "--", "true"]);
    from_outside.run_expecting(exit_code::REJECTED).assert_stderr_has(&["launch: steps"]);
    let from_inside = cluster.yard(&["exec", &job, "--", "yard", "step", "--", "true"]);
    from_inside.run_expecting(exit_code::USAGE).assert_stderr_has(&["launch: steps"]);
    let variables = cluster.yard(&["exec", &job, "--", "env"]).run_ok().stdout;
    assert!(!variables.contains("SLURM") && !variables.contains("YARD_STEP"), "{variables}");
}
