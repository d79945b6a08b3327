//! Jobs with only a `checkpoint.format`: late files, deletions, and resumes that go wrong.

use super::*;

fn await_durable_step(home: &Home, job: &str, step: u64) {
    await_true(&format!("step {step} is durable"), || {
        show(home, job)["managed_checkpoints"]["durable_step"] == step
    });
}

#[test]
fn a_start_over_causes_one_warning() {
    let cluster = Cluster::start(1);
    let script = r#"cd $YARD_CHECKPOINT_DIR
        if [ $YARD_ATTEMPT = 1 ]; then
          echo w | tee $YARD_OUTPUT_MODEL/best > s-100; exit 1
        fi
        echo w | tee $YARD_OUTPUT_MODEL/config > s-10"#;
    let fields = "checkpoint: {format: s-*}\noutputs: [model]\nretry: {user: 1, backoff: 0s..0s}";
    let job = submit(&cluster.home, fields, script);
    cluster.yard(&["wait", &job]).run_ok();
    let logs = cluster.yard(&["logs", &job]).run_ok();
    logs.assert_stderr_has(&["and started over. Set checkpoint.resume_args"]);
    for command in ["why", "show"] {
        let result = cluster.yard(&[command, &job]).run_ok();

        result.assert_stdout_has(&["did not continue from step 100, which is kept"]);
        assert_eq!(result.stdout.matches("did not continue").count(), 1, "{result}");
    }
}

#[test]
#[ignore = "waits for several saves and attempts"]
fn a_checkpoint_that_does_not_load_is_replaced_by_the_previous_one() {
    let cluster = Cluster::start(1);
    let script = r#"cd $YARD_CHECKPOINT_DIR
        if [ -n "$YARD_RESUME_FROM" ]; then grep good $YARD_RESUME_FROM || exit; exec sleep 1000; fi
        echo good > s-1
        until [ -e $OLDPWD/go ]; do sleep 0.05; done
        echo corrupt > s-2; exec sleep 1000"#;
    let job = submit(&cluster.home, "checkpoint: {format: s-*}", script);
    await_durable_step(&cluster.home, &job, 1);
    fs::write(cluster.home.work_dir().join("go"), "").expect("the disk has free space");
    await_durable_step(&cluster.home, &job, 2);
    cluster.yard(&["requeue", &job]).run_ok();
    let logs = await_some("an attempt has loaded the good checkpoint", || {
        Some(cluster.yard(&["logs", &job]).run()).filter(|logs| logs.stdout.contains("good"))
    });
    logs.assert_stderr_has(&["(step 1), because attempts failed soon after restoring step 2"]);
    let why = cluster.yard(&["why", &job]).run_ok();
    why.assert_stdout_has(&["failed while loading step 2", "Attempt 4 started from step 1"]);
}

#[test]
#[ignore = "waits for several saves"]
fn a_late_shard_is_copied_and_a_deleted_checkpoint_is_deleted_on_all_nodes() {
    let cluster = Cluster::start(2);
    // Each rank saves step N once the file `go-RANK-N` exists. Only rank 0 deletes step 1.
    let script = r#"ck=$YARD_CHECKPOINT_DIR
        if [ -n "$YARD_RESUME_FROM" ]; then echo resumed $(ls $YARD_RESUME_FROM); exit; fi
        for step in 1 2 3; do
          until [ -e go-$YARD_RANK-$step ]; do sleep 0.05; done
          mkdir $ck/s-$step; echo w > $ck/s-$step/rank$YARD_RANK
          if [ $YARD_RANK$step = 02 ]; then rm -r $ck/s-1; fi
        done
        while [ -e $ck/s-1 ]; do sleep 0.05; done
        echo pruned; exec sleep 1000"#;
    let job = submit(&cluster.home, "nodes: 2\ncheckpoint: {format: s-*/rank0}", script);
    let allow = |rank: u32, step: u64| {
        let path = cluster.home.work_dir().join(format!("go-{rank}-{step}"));
        fs::write(path, "").expect("the disk has free space");
    };

    for step in 1..=3 {
        allow(0, step);
        await_durable_step(&cluster.home, &job, step);

        allow(1, step);
        let shard = format!("{job}:checkpoint/s-{step}/rank1");
        await_true("the late shard is copied", || {
            cluster.yard(&["files", "cat", &shard]).run().exit_code == 0
        });
    }
    await_true("both nodes have deleted step 1", || {
        cluster.yard(&["logs", &job]).run().stdout.matches("pruned").count() == 2
    });
    cluster.yard(&["requeue", &job]).run_ok();
    cluster.yard(&["wait", &job]).run_ok();
    let logs = cluster.yard(&["logs", &job]).run_ok();
    assert_eq!(logs.stdout.matches("resumed rank0 rank1\n").count(), 2, "{logs}");
}

#[test]
fn why_explains_a_failed_removal_of_the_checkpoint_directory_as_root() {
    let cluster = Cluster::start(1);
    let job = submit(&cluster.home, "checkpoint: {format: s-*}", "rmdir $YARD_CHECKPOINT_DIR");
    cluster.yard(&["wait", &job]).run_expecting(1);
    cluster.yard(&["why", &job]).run_ok().assert_stdout_has(&["checkpoint: {path: backup}"]);
}

#[test]
fn a_resumed_job_has_its_outputs_and_all_of_its_earlier_saves() {
    let cluster = Cluster::start(1);
    let home = &cluster.home;
    let script = r#"ck=$YARD_CHECKPOINT_DIR
        if [ $YARD_ATTEMPT = 1 ]; then
          test -z "$(ls -A $ck)"; mkdir out; echo best > out/best.pt
          for step in 9 10 11; do
            echo $step >> $YARD_OUTPUT_LOG/steps; echo w > $ck/s-$step; sleep 0.02
          done
          exec sleep 1000
        fi
        echo 12 >> $YARD_OUTPUT_LOG/steps; echo $(ls -tr $ck)"#;
    let fields = "code: .\ncheckpoint: {format: s-*}\noutputs: {model: {path: out}, log: {}}";
    let job = submit(home, fields, script);
    await_safe_step(home, &job, 11);
    cluster.yard(&["requeue", &job]).run_ok();
    cluster.yard(&["wait", &job]).run_ok();
    let cat =
        |path: &str| cluster.yard(&["files", "cat", &format!("{job}:{path}")]).run_ok().stdout;
    assert_eq!([cat("model/best.pt"), cat("log/steps")], ["best\n", "9\n10\n11\n12\n"]);
    assert_eq!(cluster.yard(&["logs", &job]).run_ok().stdout, "s-9 s-10 s-11\n");
    let listing = cluster.yard(&["files", "ls", &format!("{job}:checkpoint")]).run_ok();
    assert!(!listing.stdout.contains(".yard"), "{listing}");
}

#[test]
fn a_retry_continues_the_outputs_and_a_follow_up_of_a_finished_job_does_not() {
    let cluster = Cluster::start(1);
    let home = &cluster.home;
    let script = r#"echo $YARD_JOB_ID >> $YARD_OUTPUT_LOG/jobs; step=$((YARD_RESUME_STEP + 1))
        touch $YARD_CHECKPOINT_DIR/s-$step; yard report --checkpoint s-$step --step $step
        until [ $step = 1 ] || [ -e go ]; do sleep 0.02; done
        [ $step != 1 ]"#;
    let first = submit(home, "checkpoint: {mode: published}\noutputs: [log]", script);
    cluster.yard(&["wait", &first]).run_expecting(1);
    let retry = cluster.yard(&["retry", &first]).run_ok().stdout.trim().to_string();
    await_safe_step(home, &retry, 2);
    fs::write(home.work_dir().join("go"), "").expect("the disk has free space");
    let fields = format!("checkpoint: {{mode: published, from: {retry}}}\noutputs: [log]");
    let follow_up = submit(home, &fields, script);
    cluster.yard(&["wait", &follow_up]).run_ok();
    let jobs_in = |job| cluster.yard(&["files", "cat", &format!("{job}:log/jobs")]).run_ok().stdout;
    assert_eq!(jobs_in(&retry), format!("{first}\n{retry}\n"));
    assert_eq!(jobs_in(&follow_up), format!("{follow_up}\n"));
}

#[test]
fn a_stop_keeps_the_outputs_that_follow_the_last_save_in_every_mode() {
    let cluster = Cluster::start(1);
    let script = r#"if [ $YARD_ATTEMPT = 2 ]; then exec cat $YARD_OUTPUT_LOG/history; fi
        mkdir -p $YARD_CHECKPOINT_DIR; printf '\0' > $YARD_CHECKPOINT_DIR/s-1
        yard report --checkpoint s-1 --step 1
        until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.05; done
        echo evaluated | tee $YARD_OUTPUT_LOG/history >&2; exec sleep 1000"#;
    let jobs = ["path: ck", "format: s-*", "mode: published, notice: 0s"].map(|mode| {
        submit(&cluster.home, &format!("code: .\ncheckpoint: {{{mode}}}\noutputs: [log]"), script)
    });
    for job in &jobs {
        await_durable_step(&cluster.home, job, 1);
        cluster.yard(&["checkpoint", job]).run_ok();
        await_true("it has evaluated", || {
            cluster.yard(&["logs", job]).run().stderr.contains("evaluated")
        });
        cluster.yard(&["requeue", job]).run_ok();
        assert_eq!(cluster.yard(&["wait", job]).run().exit_code, 0, "job {job}");
    }
}
