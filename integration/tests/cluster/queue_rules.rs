//! The rules of queues, and guarantees and quotas on GPU models, through the CLI.

use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::{Cluster, await_true};

#[test]
fn a_new_cluster_has_the_recommended_rules_and_a_queue_enforces_its_rules() {
    let cluster = Cluster::start_with_flags(1, &["--gpus-fake", "1"]);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>());
    yard("scheduler show").run_ok().assert_stdout_has(&["recommended rules: on"]);
    yard("workspace create vision --gpus-max 4").run_ok();
    yard("queue create team --allow-workspaces vision --fractional-gpus false --tasks-max 9")
        .run_ok();
    yard("queue set team --priority 1").run_ok();
    yard("queue show team").run_ok().assert_stdout_has(&[
        "quota: running tasks 9",
        "force preemptible: beyond-guarantee",
        "maximum stop time: 15m",
        "restrict owners: on",
        "access: only workspaces: vision",
    ]);

    let submit = |flags: &str| yard(&format!("submit --hold --queue team {flags} -- true"));
    submit("--workspace default")
        .run_expecting(exit_code::DENIED)
        .assert_stderr_has(&["access list of queue team"]);
    let refusal = submit("--workspace vision --gpus 0.5").run();
    assert_ne!(refusal.exit_code, 0, "{refusal}");
    refusal.assert_stderr_has(&["does not allow fractions"]);
    yard("queue set team --allow-workspaces=").run_ok();
    submit("--workspace default --priority high").run_ok();
    yard("queue set team --job-priority-max normal")
        .run_ok()
        .assert_stderr_has(&["1 unfinished job above it"]);

    yard("queue set team --prepare-max 1m").run_ok().assert_stderr_has(&["keep their deadline"]);
    // A job that sets the timeout gets the warning, even if it sets the default of 15 minutes.
    submit("--workspace default --set prepare_timeout=15m")
        .run_ok()
        .assert_stderr_has(&["shortens it from 15m to 1m"]);
}

#[test]
fn a_borrower_cannot_keep_guaranteed_gpus_and_a_model_quota_blocks_a_job() {
    let cluster = Cluster::start_with_flags(1, &["--gpus-fake", "1"]);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>());
    yard("workspace create vision --gpus-max 0 --gpu-model FAKE").run_ok();
    yard("share set vision --gpus 1 --gpu-model h100")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["choose from fake"]);
    yard("share set vision --gpus 2 --gpu-model fake").run_ok().assert_stderr_has(&[
        "no queue enforces guarantees",
        "2 fake GPUs are guaranteed, but the cluster has 1",
    ]);
    yard("queue set default --preemption true --min-run none --stop-max 1s").run_ok();
    // The borrower is a job of another workspace that uses the GPU guaranteed to `vision`. It
    // ignores SIGTERM, and the test never opens its gate.
    let borrower_gate = Gate::new(&cluster, "borrower");
    let script = format!("trap '' TERM; {}", borrower_gate.script());
    let flags = ["--gpus=1", "--set=preemptible=false", "--set=stop.grace=30d"];
    cluster.submit(&[&flags[..], &["--", "bash", "-c", &script]].concat());
    let rank = 0;
    borrower_gate.await_rank_starts(rank, /* count */ 1);

    let gate = Gate::new(&cluster, "guaranteed");
    let job = gate.submit(&cluster, &["--workspace=vision", "--gpus=1"]);
    await_true("the quota blocks the job", || {
        let why = yard(&format!("why {job}")).run_ok().stdout;
        why.contains("limit on fake gpus of workspace vision")
    });
    yard("workspace set vision --gpus-max unlimited --gpu-model fake").run_ok();
    gate.await_rank_starts(rank, /* count */ 1);
    yard("workspace show vision")
        .run_ok()
        .assert_stdout_has(&["guarantee: 2 fake GPUs", "guarantee used: 1 fake GPUs"]);
}

#[test]
fn an_exclusive_job_gets_a_warning_if_its_whole_nodes_exceed_a_quota() {
    let cluster = Cluster::start_with_flags(1, &["--gpus-fake", "4"]);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>());
    let submit = |flags: &str| {
        yard(&format!("submit --hold --workspace vision --gpus 1 {flags} -- true")).run_ok()
    };
    yard("workspace create vision --gpus-max 3").run_ok();
    submit("--set exclusive=true").assert_stderr_has(&[
        "the quota on gpus of workspace vision is 3",
        "all GPUs of its nodes, here at least 4",
        "leave out exclusive",
    ]);
    let plan = yard("plan --workspace vision --gpus 1 --set exclusive=true -- true").run();
    plan.assert_stdout_has(&["4 requested, 3 allowed", "leave out exclusive"]);
    let shared_node = submit("--set exclusive=false");
    assert!(!shared_node.stderr.contains("quota"), "{shared_node}");

    yard("workspace set vision --gpus-max 4").run_ok();
    let within_quota = submit("--set exclusive=true");
    assert!(!within_quota.stderr.contains("quota"), "{within_quota}");

    // The job names no model, but the only node's GPUs have one.
    yard("workspace set vision --gpus-max 2 --gpu-model fake").run_ok();
    submit("--set exclusive=true").assert_stderr_has(&["the quota on fake gpus", "at least 4"]);
}

#[test]
fn an_exclusive_job_waits_for_the_quota_of_the_machine_that_it_would_order() {
    let cluster = Cluster::start_with_flags(1, &["--gpus-fake", "1"]);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>());
    yard("workspace create vision --gpus-max 4").run_ok();
    yard("pool create large --provider local --shape 1cpu-512mb-8gpu --max 1").run_ok();
    let exclusive_flags = ["--workspace=vision", "--set=exclusive=true", "--pool=large"];
    let job = cluster.submit(&[&exclusive_flags[..], &["--gpus=1", "--", "true"]].concat());
    // The provider reports the resources of a shape shortly after the pool is created.
    await_true("the quota blocks the job", || {
        yard(&format!("why {job}")).run_ok().stdout.contains("0 in use, 8 requested, 4 allowed")
    });
    yard("ls --workspace vision").run_ok().assert_stdout_has(&["WorkspaceLimit"]);
}

#[test]
fn why_explains_the_choice_of_nodes_for_an_exclusive_job() {
    let cluster = Cluster::start_with_flags(2, &["--gpus-fake", "2"]);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>());

    // With one of its GPUs drained, n2 is the only node that is small enough for the quota. But
    // another job uses it.
    yard("node drain n2 --gpu GPU-fake-n2-0").run_ok();
    yard("workspace create vision --gpus-max 1").run_ok();
    let gate = Gate::new(&cluster, "occupant");
    gate.submit(&cluster, &["--set=place.exclude_nodes=[n1]"]);
    let rank = 0;
    gate.await_rank_starts(rank, /* count */ 1);
    let plan = yard("plan --workspace vision --set exclusive=true -- true").run();
    plan.assert_stdout_has(&["the job waits for smaller ones"]);
    assert!(!plan.stdout.contains("never"), "{plan}");

    // Now n1 has GPUs, and n2 has none.
    yard("node drain n2 --gpu GPU-fake-n2-1").run_ok();
    let submission = yard("submit --set exclusive=true --nodes 2 -- true").run_ok();
    submission.assert_stderr_has(&["the job will stay queued", "the same GPU model"]);
    yard("why last").run_ok().assert_stdout_has(&["the same GPU model"]);
}

#[test]
fn the_advice_for_an_exceeded_quota_can_be_applied() {
    let cluster = Cluster::start_with_flags(1, &["--gpus-fake", "4"]);
    let yard = |line: &str| cluster.yard(&line.split(' ').collect::<Vec<_>>());
    yard("workspace create vision").run_ok();
    yard("workspace set vision --gpus-max 1 --gpu-model fake").run_ok();
    let gate = Gate::new(&cluster, "occupant");
    gate.submit(&cluster, &["--workspace=vision", "--gpus=1"]);
    let rank = 0;
    gate.await_rank_starts(rank, /* count */ 1);
    let plan_with_gpus =
        |gpus: &str| yard(&format!("plan -o json --workspace vision --gpus {gpus} -- true")).run();

    let plan = plan_with_gpus("0.5").json();
    assert_eq!(plan["constraint_details"][0]["quota"]["gpu_model"], "fake", "{plan}");
    assert_eq!(plan["changes"][0], "raise the limit on fake gpus of workspace vision to 2");
    // The value is 2 GPUs, in ten-thousandths of a GPU.
    assert_eq!(plan["change_details"][0]["value"], 20_000, "{plan}");
    assert!(plan["warnings"][0].is_null(), "{plan}");

    let plan = plan_with_gpus("fake:16").json();
    assert_eq!(plan["reason"], "WorkspaceLimit", "{plan}");
    let warning = "a higher quota would not be enough: too few nodes could ever run the job";
    assert_eq!(plan["warnings"][0], warning, "{plan}");

    yard("workspace set vision --gpus-max 2 --gpu-model fake").run_ok();
    yard("run --workspace vision --gpus 0.5 -- true").run_ok();
}
