//! Image management for operators: `yard image`, and a pool's default and preloaded images.

use super::{Jobs, REFUSED, configure, entries, private, with_registry};
use crate::world::gate::Gate;
use crate::world::image::{Image, Layer};
use crate::world::registry::once;
use crate::world::{Cluster, await_true};
use serde_json::Value;

/// The images that `n1` has cached.
fn listed(cluster: &Cluster) -> Vec<Value> {
    let list = cluster.json(&["image", "ls", "--node", "n1"]);
    list["items"].as_array().cloned().unwrap_or_default()
}

fn references(cluster: &Cluster) -> Vec<String> {
    let reference = |image: &Value| image["reference"].as_str().unwrap_or_default().to_string();
    listed(cluster).iter().map(reference).collect()
}

#[test]
fn operators_bring_images_to_a_node_and_take_them_away() {
    let (cluster, mut registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let image = Image::named("first");
    let first_reference = registry.put("a:1", &image);
    let second_reference = registry.put("a:2", &Image::named("second"));
    let image_command =
        |subcommand: &str, image: &str| cluster.yard(&["image", subcommand, image, "--node", "n1"]);
    let refused = image_command("pull", &first_reference).run();
    assert_ne!(refused.says(&["login"]).code, 0, "{refused}");
    cluster.yard(&["image", "login", &registry.host]).input("no user").exits(64);
    cluster.yard(&["image", "login", &registry.host]).input(&registry.login()).ok();
    // Discards the requests recorded so far.
    registry.requests();
    image_command("pull", &first_reference).ok().says(&[&image.manifest().digest]);
    registry.await_sent(&image);
    assert_eq!(registry.asked(), once(&image, "1"));
    cluster.yard(&["image", "pull", &second_reference]).exits(64).says(&["--node", "--pool"]);
    cluster.yard(&["image", "pull", &second_reference, "--pool", "absent"]).exits(66);
    cluster.yard(&["image", "pull", &second_reference, "--pool", "default"]).ok().says(&["n1 has"]);
    assert_eq!(cluster.json(&["image", "ls"])["items"].as_array().map(Vec::len), Some(2));
    assert_eq!(references(&cluster), [&*first_reference, &second_reference]);
    let first_listed = &listed(&cluster)[0];
    assert!(
        first_listed["layers"] == 2 && first_listed["size_bytes"].as_u64() > Some(1 << 20),
        "{first_listed}"
    );

    let gate = Gate::new(&cluster, "held");
    let fields = format!("image: {first_reference}\nworkdir: {}", gate.folder().display());
    let job = jobs.submit(&fields, &gate.script());
    gate.only_process(0);
    assert_eq!(listed(&cluster)[0]["in_use"], true);
    assert_ne!(image_command("rm", &first_reference).run().says(&["in use by a job"]).code, 0);
    gate.open(0);
    jobs.end(&job);
    await_true("the image can be removed", || {
        image_command("rm", &first_reference).run().code == 0
    });
    assert_eq!(references(&cluster), [&*second_reference]);
    // The layer that the two images shared is still cached.
    let never_pull = |reference: &str| format!("image: {{ref: '{reference}', pull: never}}");
    assert_eq!(jobs.output(&never_pull(&second_reference), "cat /name"), "second\n");
    jobs.fails(&jobs.submit(&never_pull(&first_reference), "true"), REFUSED, "yard image pull");

    cluster.yard(&["image", "logout", &registry.host]).ok();
    assert_eq!(cluster.yard(&["image", "logins", "-o", "name"]).ok().out, "");
    jobs.fails(
        &jobs.submit(&format!("image: {second_reference}"), "true"),
        REFUSED,
        "set image.login",
    );
}

#[test]
fn a_pool_has_an_image_for_its_jobs_and_images_for_its_nodes() {
    let (cluster, mut registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let images = ["usual", "other"].map(Image::named);
    let default_reference = registry.put("usual:1", &images[0]);
    let other_reference = registry.put("other:1", &images[1]);
    cluster.yard(&["image", "login", &registry.host]).input(&registry.login()).ok();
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
        .ok();
    await_true("the node has both images", || {
        references(&cluster) == [&*other_reference, &default_reference]
    });
    assert!(listed(&cluster).iter().all(|image| image["preloaded"] == true));
    images.iter().for_each(|image| registry.await_sent(image));
    // Discards the requests recorded so far.
    registry.requests();
    let script = "cat /name || echo none";
    assert_eq!(jobs.output("", script), "usual\n");
    assert_eq!(jobs.output(&format!("image: {other_reference}"), script), "other\n");
    assert_eq!(jobs.output("image: host", script), "none\n");
    assert_eq!(registry.asked(), ["HEAD 1", "HEAD 1"]);
    let args = ["run", "--set", "inherit_env=all", "--", "sh", "-c", "echo $OURS $PYTHONHOME"];
    let inherit_env_job =
        cluster.yard(&args).env("OURS", "ours".as_ref()).env("PYTHONHOME", "/here".as_ref());
    assert_eq!(inherit_env_job.ok().out, "ours\n");
    let remove = || cluster.yard(&["image", "rm", &other_reference, "--node", "n1"]).run();
    assert_eq!(remove().says(&["--preload"]).code, 1);
    cluster.yard(&["submit", "--dry-run", "--", "true"]).ok().says(&["its pool's image"]);
    cluster.yard(&["image", "rm", "absent", "--node", "n1"]).exits(66);
    cluster
        .yard(&["image", "logout", "registry.example"])
        .exits(66)
        .says(&["no credentials are stored"]);

    let missing_reference = format!("{default_reference}0");
    let missing_file = "/opt/images/typo.tar";
    for (image, expected_error) in
        [(&*missing_reference, "no such image"), (missing_file, "does not exist")]
    {
        cluster.yard(&["pool", "set", "default", "--image", image]).ok();
        let show_pool = || cluster.yard(&["pool", "show", "default"]).ok();
        await_true("the pool warns of its image", || show_pool().err.contains(expected_error));
        let health = cluster.json(&["node", "show", "n1"])["health"].to_string();
        assert!(health.contains(image) && health.contains(expected_error), "{health}");
    }
    let refused = cluster.yard(&["run", "--cpus", ".1", "--memory", "64MiB", "--", "true"]).run();
    refused.says(&[
        missing_file,
        "is the default image of pool default",
        "whose fault: the cluster's",
    ]);

    cluster.yard(&["pool", "set", "default", "--image", "", "--preload", ""]).ok();
    await_true("the node reports no image", || {
        !cluster.json(&["node", "show", "n1"])["health"].to_string().contains(missing_file)
    });
    assert_eq!(jobs.output("", script), "none\n");
    await_true("the image can be removed", || remove().code == 0);
}

#[test]
fn images_that_nobody_uses_make_room_and_one_in_use_stays() {
    let (cluster, registry) = with_registry();
    configure(&cluster, |settings| format!("cache_size = \"1MiB\"\n{settings}"));
    let jobs = Jobs(&cluster.home);
    let gate = Gate::new(&cluster, "held");
    let used_reference = registry.put("used:1", &Image::named("used"));
    let fields = format!("{}\nworkdir: {}", private(&used_reference), gate.folder().display());
    let job = jobs.submit(&fields, &format!("({}); cat /name", gate.script()));
    gate.only_process(0);
    let store = cluster.dev("n1/cache/images/0");
    let large = Image::busybox().with(Layer::new().noise("large", 1 << 20));
    jobs.output(&private(&registry.put("large:1", &large)), "test -s /large");
    await_true("the unused layer is evicted", || {
        entries(&store).iter().all(|entry| !entry.join("root/large").exists())
    });
    assert_eq!(references(&cluster), [used_reference]);
    gate.open(0);
    assert_eq!(jobs.end(&job), "used\n");
}

#[test]
fn a_preloaded_image_stays_in_a_cache_that_is_too_small_also_for_a_new_agent() {
    let (cluster, mut registry) = with_registry();
    configure(&cluster, |settings| format!("cache_size = \"1MiB\"\n{settings}"));
    let jobs = Jobs(&cluster.home);
    let reference = registry.put("app:1", &Image::named("kept"));
    cluster.yard(&["image", "login", &registry.host]).input(&registry.login()).ok();
    cluster.yard(&["pool", "set", "default", "--preload", &reference]).ok();
    await_true("the node has the image", || references(&cluster) == [&*reference]);
    registry.kill();
    configure(&cluster, |settings| settings);
    let never_pull = format!("image: {{ref: '{reference}', pull: never}}");
    assert_eq!(jobs.output(&never_pull, "cat /name"), "kept\n");
}
