//! Image management for operators: `yard image`, and a pool's default and preloaded images.

use super::{
    JobRunner, USER_FAULT_CAUSE, directory_entries, private_image_field, reconfigure_agent,
    start_with_registry,
};
use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::image::{Image, Layer};
use crate::world::registry::requests_of_one_pull;
use crate::world::{Cluster, await_true};
use serde_json::Value;

/// The images that `n1` has cached.
fn cached_images(cluster: &Cluster) -> Vec<Value> {
    let list = cluster.json(&["image", "ls", "--node", "n1"]);
    list["items"].as_array().cloned().unwrap_or_default()
}

fn cached_references(cluster: &Cluster) -> Vec<String> {
    let reference = |image: &Value| image["reference"].as_str().unwrap_or_default().to_string();
    cached_images(cluster).iter().map(reference).collect()
}

#[test]
fn operators_can_pull_and_remove_images_on_a_node() {
    let (cluster, mut registry) = start_with_registry();
    let jobs = JobRunner(&cluster.home);
    let image = Image::busybox_with_name("first");
    let first_reference = registry.put_image("a:1", &image);
    let second_reference = registry.put_image("a:2", &Image::busybox_with_name("second"));
    let image_command =
        |subcommand: &str, image: &str| cluster.yard(&["image", subcommand, image, "--node", "n1"]);
    let refusal = image_command("pull", &first_reference).run();
    assert_ne!(refusal.assert_stderr_has(&["login"]).exit_code, 0, "{refusal}");
    let login_command = ["image", "login", &registry.host_and_port];
    cluster.yard(&login_command).input("no user").run_expecting(exit_code::USAGE);
    cluster.yard(&login_command).input(&registry.credentials()).run_ok();
    // Discards the requests recorded so far.
    registry.take_requests();
    image_command("pull", &first_reference).run_ok().assert_stderr_has(&[&image.manifest().digest]);
    registry.await_layers_sent(&image);
    let first_tag = "1";
    assert_eq!(registry.take_request_summaries(), requests_of_one_pull(&image, first_tag));
    cluster
        .yard(&["image", "pull", &second_reference])
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["--node", "--pool"]);
    cluster
        .yard(&["image", "pull", &second_reference, "--pool", "absent"])
        .run_expecting(exit_code::NOT_FOUND);
    cluster
        .yard(&["image", "pull", &second_reference, "--pool", "default"])
        .run_ok()
        .assert_stderr_has(&["n1 has"]);
    assert_eq!(cluster.json(&["image", "ls"])["items"].as_array().map(Vec::len), Some(2));
    assert_eq!(cached_references(&cluster), [&*first_reference, &second_reference]);
    let first_cached_image = &cached_images(&cluster)[0];
    assert!(
        first_cached_image["layers"] == 2
            && first_cached_image["size_bytes"].as_u64() > Some(1 << 20),
        "{first_cached_image}"
    );

    let gate = Gate::new(&cluster, "running");
    let fields = format!("image: {first_reference}\nworkdir: {}", gate.directory().display());
    let job = jobs.submit(&fields, &gate.script());
    gate.await_process_of_rank(0);
    assert_eq!(cached_images(&cluster)[0]["in_use"], true);
    assert_ne!(
        image_command("rm", &first_reference)
            .run()
            .assert_stderr_has(&["in use by a job"])
            .exit_code,
        0
    );
    gate.open_with_exit_code(0);
    jobs.await_success(&job);
    await_true("the image can be removed", || {
        image_command("rm", &first_reference).run().exit_code == 0
    });
    assert_eq!(cached_references(&cluster), [&*second_reference]);
    // The layer that the two images shared is still cached.
    let never_pull_field = |reference: &str| format!("image: {{ref: '{reference}', pull: never}}");
    assert_eq!(jobs.run(&never_pull_field(&second_reference), "cat /name"), "second\n");
    jobs.assert_fails(
        &jobs.submit(&never_pull_field(&first_reference), "true"),
        USER_FAULT_CAUSE,
        "yard image pull",
    );

    cluster.yard(&["image", "logout", &registry.host_and_port]).run_ok();
    assert_eq!(cluster.yard(&["image", "logins", "-o", "name"]).run_ok().stdout, "");
    jobs.assert_fails(
        &jobs.submit(&format!("image: {second_reference}"), "true"),
        USER_FAULT_CAUSE,
        "set image.login",
    );
}

#[test]
fn pool_has_a_default_image_and_preloads_images() {
    let (cluster, mut registry) = start_with_registry();
    let jobs = JobRunner(&cluster.home);
    let images = ["usual", "other"].map(Image::busybox_with_name);
    let default_reference = registry.put_image("usual:1", &images[0]);
    let other_reference = registry.put_image("other:1", &images[1]);
    cluster
        .yard(&["image", "login", &registry.host_and_port])
        .input(&registry.credentials())
        .run_ok();
    let preload_list = format!("{default_reference},{other_reference}");
    cluster
        .yard(&[
            "pool",
            "set",
            "default",
            "--image",
            &default_reference,
            "--preload",
            &preload_list,
        ])
        .run_ok();
    await_true("the node has both images", || {
        cached_references(&cluster) == [&*other_reference, &default_reference]
    });
    assert!(cached_images(&cluster).iter().all(|image| image["preloaded"] == true));
    images.iter().for_each(|image| registry.await_layers_sent(image));
    // Discards the requests recorded so far.
    registry.take_requests();
    let script = "cat /name || echo none";
    assert_eq!(jobs.run("", script), "usual\n");
    assert_eq!(jobs.run(&format!("image: {other_reference}"), script), "other\n");
    assert_eq!(jobs.run("image: host", script), "none\n");
    // Each of the two jobs with an image only resolves the tag `1`.
    assert_eq!(registry.take_request_summaries(), ["HEAD 1", "HEAD 1"]);
    // A job in an image inherits the submitter's variables, except for host-specific ones such as
    // `PYTHONHOME`.
    let args = ["run", "--set", "inherit_env=all", "--", "sh", "-c", "echo $CUSTOM $PYTHONHOME"];
    let inherit_env_command =
        cluster.yard(&args).env("CUSTOM", "inherited".as_ref()).env("PYTHONHOME", "/host".as_ref());
    assert_eq!(inherit_env_command.run_ok().stdout, "inherited\n");
    let remove_image = || cluster.yard(&["image", "rm", &other_reference, "--node", "n1"]).run();
    assert_eq!(remove_image().assert_stderr_has(&["--preload"]).exit_code, 1);
    cluster
        .yard(&["submit", "--dry-run", "--", "true"])
        .run_ok()
        .assert_stderr_has(&["its pool's image"]);
    cluster.yard(&["image", "rm", "absent", "--node", "n1"]).run_expecting(exit_code::NOT_FOUND);
    cluster
        .yard(&["image", "logout", "registry.example"])
        .run_expecting(exit_code::NOT_FOUND)
        .assert_stderr_has(&["no credentials are stored"]);

    // The registry has no tag `10`.
    let missing_reference = format!("{default_reference}0");
    let missing_file = "/opt/images/typo.tar";
    for (image, expected_error) in
        [(&*missing_reference, "no such image"), (missing_file, "does not exist")]
    {
        cluster.yard(&["pool", "set", "default", "--image", image]).run_ok();
        let show_pool = || cluster.yard(&["pool", "show", "default"]).run_ok();
        await_true("the pool warns of its image", || show_pool().stderr.contains(expected_error));
        let health = cluster.json(&["node", "show", "n1"])["health"].to_string();
        assert!(health.contains(image) && health.contains(expected_error), "{health}");
    }
    let refusal = cluster.yard(&["run", "--cpus", ".1", "--memory", "64MiB", "--", "true"]).run();
    refusal.assert_stderr_has(&[
        missing_file,
        "is the default image of pool default",
        "whose fault: the cluster's",
    ]);

    cluster.yard(&["pool", "set", "default", "--image", "", "--preload", ""]).run_ok();
    await_true("the node no longer warns of the missing image", || {
        !cluster.json(&["node", "show", "n1"])["health"].to_string().contains(missing_file)
    });
    assert_eq!(jobs.run("", script), "none\n");
    await_true("the image can be removed", || remove_image().exit_code == 0);
}

#[test]
fn full_cache_evicts_unused_images_and_keeps_those_in_use() {
    let (cluster, registry) = start_with_registry();
    reconfigure_agent(&cluster, |settings| format!("cache_size = \"1MiB\"\n{settings}"));
    let jobs = JobRunner(&cluster.home);
    let gate = Gate::new(&cluster, "running");
    let used_reference = registry.put_image("used:1", &Image::busybox_with_name("used"));
    let fields = format!(
        "{}\nworkdir: {}",
        private_image_field(&used_reference),
        gate.directory().display()
    );
    let job = jobs.submit(&fields, &format!("({}); cat /name", gate.script()));
    gate.await_process_of_rank(0);
    let layers_dir = cluster.dev_path("n1/cache/images/0");
    let large_image = Image::busybox().with_layer(Layer::new().random_file("large", 1 << 20));
    jobs.run(&private_image_field(&registry.put_image("large:1", &large_image)), "test -s /large");
    await_true("the unused layer is evicted", || {
        directory_entries(&layers_dir).iter().all(|entry| !entry.join("root/large").exists())
    });
    assert_eq!(cached_references(&cluster), [used_reference]);
    gate.open_with_exit_code(0);
    assert_eq!(jobs.await_success(&job), "used\n");
}

#[test]
fn preloaded_image_survives_a_full_cache_and_an_agent_restart() {
    let (cluster, mut registry) = start_with_registry();
    reconfigure_agent(&cluster, |settings| format!("cache_size = \"1MiB\"\n{settings}"));
    let jobs = JobRunner(&cluster.home);
    let reference = registry.put_image("app:1", &Image::busybox_with_name("kept"));
    cluster
        .yard(&["image", "login", &registry.host_and_port])
        .input(&registry.credentials())
        .run_ok();
    cluster.yard(&["pool", "set", "default", "--preload", &reference]).run_ok();
    await_true("the node has the image", || cached_references(&cluster) == [&*reference]);
    registry.kill();
    // Restarts the agent with unchanged settings.
    reconfigure_agent(&cluster, |settings| settings);
    let never_pull_field = format!("image: {{ref: '{reference}', pull: never}}");
    assert_eq!(jobs.run(&never_pull_field, "cat /name"), "kept\n");
}
