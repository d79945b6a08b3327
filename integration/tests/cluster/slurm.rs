//! Tests of Slurm's commands on a development cluster, without a real Slurm. The comparison with
//! real Slurm, and the tests of third-party clients, are in `integration/slurm`.

mod failures;
mod status;
mod submission;

use crate::world::gate::Gate;
use crate::world::image::Image;
use crate::world::yard::YardCommand;
use crate::world::{Cluster, await_true, require_root};
use std::fs;
use std::path::Path;

/// A cluster, and a user who has run `yard slurm install`.
struct SlurmUser {
    cluster: Cluster,
}

impl SlurmUser {
    fn new(cluster: Cluster) -> SlurmUser {
        cluster.yard(&["slurm", "install", "slurm-bin"]).run_ok();
        SlurmUser { cluster }
    }

    fn shell(&self, script: &str) -> YardCommand {
        let search_path =
            format!("{}/slurm-bin:/usr/bin:/bin", self.cluster.home.work_dir().display());
        let shell = self.cluster.yard::<&str>(&[]).env("PATH", Path::new(&search_path));
        shell.with_argv(&["bash", "-euc", script])
    }

    /// Runs a script, and returns its trimmed stdout.
    fn run_script(&self, script: &str) -> String {
        self.shell(script).run_ok().stdout.trim().to_string()
    }

    fn await_stdout(&self, script: &str, expected: &str) {
        await_true(&format!("`{script}` prints {expected}"), || {
            self.run_script(script) == expected
        });
    }
}

#[test]
fn an_array_runs_steps_and_is_requeued_like_submitit() {
    let user = SlurmUser::new(Cluster::start(2));
    // In each task's first attempt, rank 1 requeues the task, as submitit does.
    let task_script = "echo $SLURM_ARRAY_TASK_ID:$SLURM_PROCID:${SLURM_RESTART_COUNT-0}\n\
                       if [ $SLURM_PROCID${SLURM_RESTART_COUNT-} = 1 ]; then\n\
                         trap '' TERM; scontrol requeue $SLURM_JOB_ID; exit 255\n\
                       fi\n";
    fs::write(user.cluster.home.work_dir().join("task"), task_script)
        .expect("a file can be written");
    let options = "--wait --parsable -N2 --mem=100 -a 3,5%1 --open-mode=append --wckey=submitit";
    let result =
        user.shell(&format!("sbatch {options} --wrap 'srun -o logs/%a_%t sh task'")).run_ok();
    result.assert_stderr_has(&["--wckey is ignored"]);
    let job = result.stdout.trim();
    assert_eq!(user.run_script("cat logs/?_1"), "3:1:0\n3:1:1\n5:1:0\n5:1:1");
    assert_eq!(
        user.run_script(&format!("sacct -nP -j {job}_5 -o JobID,State,NodeList")),
        format!("{job}_5|COMPLETED|n[1-2]\n{job}_5.batch|COMPLETED|n1\n{job}_5.0|COMPLETED|n[1-2]")
    );
    user.cluster.yard(&["logs", &format!("{job}[5]")]).run_ok().assert_stdout_has(&["5:1:1"]);
}

#[test]
fn exported_variables_reach_the_script_but_are_not_stored_in_the_job() {
    let user = SlurmUser::new(Cluster::start(1));
    let job = user.run_script(
        "EOS_TOKEN=canary_1 PLAIN=canary_2 sbatch --parsable --export=ALL,LABEL_KEY=canary_3 \
         --hold -o out --wrap 'srun printenv EOS_TOKEN PLAIN LABEL_KEY; \
         srun env | grep ^BATCH_ || true'",
    );
    let stored_job = user.cluster.yard(&["show", &job, "-o", "json"]).run_ok().stdout;
    assert!(!stored_job.contains("canary"), "{stored_job}");
    // The job needs no file of the submitter.
    user.run_script(&format!("test ! -e $XDG_CONFIG_HOME/yard/slurm.key; scontrol release {job}"));
    user.cluster.yard(&["wait", &job]).run_ok();
    assert_eq!(user.run_script("cat out; rm out"), "canary_1\ncanary_2\ncanary_3");
    let retry = user.cluster.yard(&["retry", &job, "-o", "name"]).run_ok().stdout;
    user.cluster.yard(&["wait", retry.trim()]).run_ok();
    assert_eq!(user.run_script("cat out"), "canary_1\ncanary_2\ncanary_3");
}

#[test]
fn why_masks_an_exported_token() {
    let user = SlurmUser::new(Cluster::start(1));
    let script = "echo \"$HF_TOKEN $EOS_TOKEN\" >&2; exit 1";
    user.shell(&format!("HF_TOKEN=hf_canary EOS_TOKEN='</s>' sbatch --wait --wrap '{script}'"))
        .run();
    user.cluster.yard(&["why", "last"]).run_ok().assert_stdout_has(&["*** </s>"]);
}

#[test]
fn singletons_that_are_submitted_concurrently_do_not_overlap() {
    let user = SlurmUser::new(Cluster::start(2));
    let script = "echo start >>log; until test -e open; do sleep 0.05; done; echo end >>log";
    user.run_script(&format!(
        "seq 4 | xargs -P4 -I% sbatch -J s -d singleton --mem=50 --wrap '{script}'"
    ));
    let expected = "RUNNING None\nPENDING Dependency\nPENDING Dependency\nPENDING Dependency";
    user.await_stdout("squeue -h -S i -o '%T %r'", expected);
    let last = user.run_script("squeue -h -S -i -o %i | head -1");
    user.cluster.yard(&["why", &last]).run_ok().assert_stdout_has(&["it is a singleton"]);
    // These names are all `s` for `yard`.
    let held = user.run_script("sbatch --parsable --hold -J 'S!' --wrap true");
    user.run_script("touch open; sbatch --wait -J 'S?' -d singleton --mem=50 --wrap true");
    user.run_script(&format!("scancel {held}"));
    user.await_stdout("xargs <log", &["start end"; 4].join(" "));
}

#[test]
fn a_canceled_script_gives_its_programs_the_grace_period() {
    let user = SlurmUser::new(Cluster::start(2));
    let program = "trap 'sleep 0.5; touch saved-$1; exit' TERM; touch ready-$1\n\
                   while :; do sleep 0.1; done";
    fs::write(user.cluster.home.work_dir().join("program"), program)
        .expect("a file can be written");
    let script = "srun -N1 -n1 -w n2 bash program step & bash program child; true";
    let job = user.run_script(&format!("sbatch --parsable -N2 --wrap '{script}'"));
    user.await_stdout("echo ready-*", "ready-child ready-step");
    user.run_script(&format!("scancel {job}"));
    let state = user.run_script(&format!("sacct -nXP -j {job} -o State"));
    assert_eq!(state, format!("CANCELLED by {}", user.run_script("id -u")));
    user.await_stdout(&format!("squeue -h -j {job}"), "");
    assert_eq!(user.run_script("echo saved-*"), "saved-child saved-step");
}

#[test]
fn salloc_and_squeue_outlast_a_coordinator_restart() {
    let user = SlurmUser::new(Cluster::start(2));
    let gate = Gate::new(&user.cluster, "salloc");
    let script =
        format!("(YARD_RANK=0; {}); srun printenv SLURMD_NODENAME | sort; exit 3", gate.script());
    let salloc = user.shell(&format!("salloc -N2 bash -c '{script}'")).spawn();
    gate.await_process_of_rank(0);
    user.cluster.kill("coordinator");
    let squeue = user.shell("squeue -h -o '%j %T'").spawn();
    user.cluster.start_stopped_daemons();
    assert_eq!(squeue.wait().stdout, "interactive RUNNING\n");
    await_true("the job is reachable", || {
        user.cluster.yard(&["exec", "interactive", "--", "true"]).run().exit_code == 0
    });
    gate.open_with_exit_code(0);
    let result = salloc.wait();
    assert_eq!((result.exit_code, result.stdout.as_str()), (3, "n1\nn2\n"), "{result}");
    user.await_stdout("sacct -nXP -o State,ExitCode", "FAILED|3:0");
}

#[test]
fn slurm_job_id_of_an_array_task_fits_in_31_bits_and_commands_accept_it() {
    let user = SlurmUser::new(Cluster::start(1));
    let job =
        user.run_script("sbatch --parsable -a 0-1%1 -o id --wrap 'echo $SLURM_JOB_ID; sleep 600'");
    user.await_stdout("cat id 2>/dev/null | wc -l", "1");
    let task_id: i32 = user.run_script("cat id").parse().expect("the id has 31 bits");
    assert_eq!(user.run_script(&format!("squeue -h -j {task_id} -o %i")), format!("{job}_0"));
    assert_eq!(
        user.run_script(&format!("srun --jobid {task_id} printenv SLURM_ARRAY_TASK_ID")),
        "0"
    );
    user.run_script(&format!("scancel {task_id}"));
    user.await_stdout(&format!("sacct -nXP -j {job} -o State"), "CANCELLED\nRUNNING");
}

#[test]
fn a_script_requeues_itself_when_it_is_stopped_at_its_time_limit() {
    let user = SlurmUser::new(Cluster::start(1));
    let script = "test -n \"$SLURM_RESTART_COUNT\" && exit\n\
                  trap \"scontrol requeue $SLURM_JOB_ID; exit\" TERM\n\
                  touch ready; sleep 600 & wait";
    let job = user.run_script(&format!("sbatch --parsable --wrap '{script}'"));
    user.await_stdout("echo read*", "ready");
    user.cluster.yard(&["set", &job, "--time-limit", "2s"]).run_ok();
    user.await_stdout(&format!("sacct -nXPD -j {job} -o State"), "REQUEUED\nCOMPLETED");
}

#[test]
fn a_background_step_does_not_read_the_terminal() {
    let user = SlurmUser::new(Cluster::start(1));
    let script = "set -m; srun echo finished & wait $!";
    let shell =
        user.shell(&format!("script -qec \"bash -c '{}'\" /dev/null", script.replace('$', "\\$")));
    shell.input("typed\n").run_ok().assert_stdout_has(&["finished"]);
}

#[test]
fn a_job_starts_the_machines_of_an_empty_pool() {
    let user = SlurmUser::new(Cluster::start(1));
    let pool =
        ["pool", "create", "cloud", "--provider", "local", "--shape", "1cpu-512mb", "--max", "2"];
    user.cluster.yard(&pool).run_ok();
    user.cluster.yard(&["queue", "create", "cloud", "--pools", "cloud"]).run_ok();
    // Once the provider has reported that the shape has one CPU, a request for two is refused.
    await_true("the shape is known", || {
        user.shell("sbatch --test-only -p cloud -c2 --wrap true").run().exit_code == 1
    });
    user.run_script(
        "sbatch --wait -p cloud -n2 -o out --wrap 'srun printenv YARD_MANAGED_NODE SLURM_NNODES'",
    );
    assert_eq!(user.run_script("sort out"), "2\n2\ntrue\ntrue");
}

#[test]
fn pyxis_options_run_a_step_in_an_image_as_root() {
    require_root();
    let user = SlurmUser::new(Cluster::start(1));
    let image = Image::busybox_with_name("pyxis").write_layout(&user.cluster.home.path("image"));
    let options =
        format!("--container-image={image} --container-mounts=.:/code --container-workdir=/code");
    let stdout = user.run_script(&format!(
        "touch here; srun {options} sh -c 'echo $(cat /name) $SLURM_PROCID $PWD h*'"
    ));
    assert_eq!(stdout, "pyxis 0 /code here");
    let mounts = "--container-mounts=.:/opt,.:/dev/shm,/tmp:/tmp";
    let command = format!("srun --container-image={image} {mounts} ls /dev/shm/here /opt/here");
    assert_eq!(user.run_script(&command), "/dev/shm/here\n/opt/here");
    let step = format!("srun --container-image={image} sh -c 'mkdir /runs; echo w > /runs/w'");
    user.run_script(&step);
    user.cluster.yard(&["wait", "last"]).run_ok().assert_stderr_has(&["2B in /runs/"]);
    let kept = user.cluster.yard(&["files", "cat", "last:workdir/_image_runs/w"]).run_ok();
    assert_eq!(kept.stdout, "w\n");
}

#[test]
fn the_filter_for_own_jobs_also_applies_to_job_ids() {
    let user = SlurmUser::new(Cluster::start(1));
    let job = user.run_script("sbatch --parsable --hold --wrap true");
    user.cluster.yard(&["user", "add", "ann", "--role", "admin"]).run_ok();
    user.cluster.yard(&["user", "credential", "ann", "--file", "ann.credential"]).run_ok();
    let run_as_ann = |command: &str| {
        user.run_script(&format!("USER=ann YARD_CREDENTIAL_FILE=ann.credential {command}"))
    };
    assert_eq!(run_as_ann(&format!("squeue -h -o %i -j {job}")), job);
    assert_eq!(run_as_ann(&format!("squeue -h -o %i -u ann -j {job}")), "");
    assert_eq!(run_as_ann(&format!("sacct -nP -o JobID -u ann -j {job}")), "");
    let warning = run_as_ann(&format!("scancel --me {job} 2>&1"));
    assert!(warning.ends_with("is skipped, because it does not match --me"), "{warning}");
    // The owner finds the job even under a Unix login that the cluster does not know.
    assert_eq!(user.run_script(&format!("USER=other squeue -h -o %T --me -j {job}")), "PENDING");
}
