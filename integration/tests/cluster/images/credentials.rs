//! Registry credentials that expire, and credential helpers. The registry is real, and the helper
//! is a script. A password "expires" when the secret is set to one that the registry rejects.

use super::{
    CLUSTER_FAULT_CAUSE, JobRunner, REGISTRY_SECRET, USER_FAULT_CAUSE, private_image_field,
    reconfigure_agent, set_mode,
};
use crate::world::image::Image;
use crate::world::registry::{REGISTRY_USER, Registry};
use crate::world::{Cluster, SMALL_JOB, await_true};
use serde_json::json;
use std::fs;

#[test]
fn jobs_survive_password_expiry_and_helpers_are_limited_to_their_workspaces() {
    let cluster = Cluster::start(1);
    let mut registry = Registry::new("127.0.0.1");
    registry.start();
    reconfigure_agent(&cluster, |settings| {
        settings
            + &registry.trust_settings()
            + &install_helper_and_get_settings(&cluster, &registry)
    });
    check_restart_with_expired_password(&cluster, &mut registry);

    let jobs = JobRunner(&cluster.home);
    let image = Image::busybox_with_name("via-helper");
    let push_and_get_field = |name: &str| format!("image: {}", registry.put_image(name, &image));
    assert_eq!(jobs.run(&push_and_get_field("ours/app:1"), "cat /name"), "via-helper\n");
    cluster.yard(&["workspace", "create", "other"]).run_ok();
    let cached_image_field =
        format!("image: {{ref: '{}/ours/app:1', pull: never}}", registry.host_and_port);
    let other_workspace_job =
        jobs.submit(&format!("workspace: other\n{cached_image_field}"), "true");
    jobs.assert_fails(&other_workspace_job, USER_FAULT_CAUSE, "image.pull is never");
    jobs.assert_fails(
        &jobs.submit(&push_and_get_field("theirs/app:1"), "true"),
        USER_FAULT_CAUSE,
        "set image.login",
    );
    let expected_error = "images.helpers.broken failed (exit status: 1) with \"no such role\"";
    jobs.assert_fails(
        &jobs.submit(&push_and_get_field("broken/app:1"), "true"),
        CLUSTER_FAULT_CAUSE,
        expected_error,
    );
    let helper_calls = fs::read_to_string(cluster.home.path("calls")).expect("the helper has run");
    assert_eq!(helper_calls, format!("get {} ours\n", registry.host_and_port));
}

/// Writes a fake credential helper, and returns agent settings with three helper entries that run
/// it. Each entry covers the repositories below its own name.
fn install_helper_and_get_settings(cluster: &Cluster, registry: &Registry) -> String {
    let program = cluster.home.path("helper");
    let calls_file = cluster.home.path("calls");
    let answer = json!({"Username": REGISTRY_USER, "Secret": registry.password});
    let script = format!(
        "#!/bin/sh\n[ $PROFILE = broken ] && echo no such role && exit 1\n\
         echo $1 $(cat) $PROFILE >>{calls_file:?}\necho '{answer}'\n"
    );
    fs::write(&program, script).expect("a file can be written");
    set_mode(&program, 0o700);
    let toml_table = |(name, workspace): (&str, &str)| {
        format!(
            "[images.helpers.{name}]\nregistry = '{}/{name}'\nprogram = {program:?}\n\
             workspaces = ['{workspace}']\nenv = ['PROFILE={name}']\n",
            registry.host_and_port
        )
    };
    [("ours", "default"), ("theirs", "other"), ("broken", "*")].map(toml_table).concat()
}

/// Checks that a job can be restarted after its registry password has expired.
fn check_restart_with_expired_password(cluster: &Cluster, registry: &mut Registry) {
    let jobs = JobRunner(&cluster.home);
    let work_dir = cluster.home.work_dir();
    jobs.store_credentials(registry);
    let reference = registry.put_image("app:1", &Image::busybox_with_name("first"));
    // Each attempt appends the name of its image, from the image's file `/name`, to a file.
    let job_yaml = format!(
        "{}\nworkdir: {work_dir:?}\nshell: [/bin/sh, -c]\nretry: {{infra: 0, backoff: 1s}}\n\
         command: cat /name >>names; [ $YARD_ATTEMPT -gt 2 ] || exec sleep 600\n",
        private_image_field(&reference)
    );
    fs::write(work_dir.join("long.yaml"), job_yaml).expect("a file can be written");
    let job = cluster.yard(&[&["submit", "long.yaml"][..], &SMALL_JOB].concat()).run_ok().stdout;
    let job = job.trim();
    let image_name_of_each_attempt =
        || fs::read_to_string(work_dir.join("names")).unwrap_or_default();
    await_true("the job runs", || image_name_of_each_attempt() == "first\n");

    // The password expires, and the tag moves. The node still has the pinned image, so it needs
    // neither the password nor the tag.
    cluster
        .yard(&["secret", "set", "--workspace=default", REGISTRY_SECRET])
        .input(&format!("{REGISTRY_USER}:expired"))
        .run_ok();
    registry.put_image("app:1", &Image::busybox_with_name("second"));
    cluster.yard(&["requeue", job]).run_ok();
    await_true("the job runs again", || image_name_of_each_attempt() == "first\nfirst\n");

    // Without the cached image, the node must pull it again, as a new node would.
    cluster.yard(&["suspend", job]).run_ok();
    let remove_image = || cluster.yard(&["image", "rm", &reference, "--node", "n1"]).run();
    await_true("the image is removed", || remove_image().exit_code == 0);
    cluster.yard(&["resume", job]).run_ok();
    await_true("the job waits for credentials", || {
        cluster.yard(&["why", job]).run_ok().stdout.contains("PrepareFailed(ImageCredentials)")
    });
    // A new job fails instead of waiting, because it never had access to the image.
    jobs.assert_fails(
        &jobs.submit(&private_image_field(&reference), "true"),
        USER_FAULT_CAUSE,
        "rejected the credentials",
    );
    jobs.store_credentials(registry);
    jobs.await_success(job);
    assert_eq!(image_name_of_each_attempt(), "first\n".repeat(3));
}
