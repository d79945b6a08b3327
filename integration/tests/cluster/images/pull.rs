//! Image pulls: the requests that a node sends to a registry, and how it handles the responses.

use super::{
    CLUSTER_FAULT_CAUSE, JobRunner, REGISTRY_SECRET, USER_FAULT_CAUSE, private_image_field,
    private_image_field_with, start_with_registry,
};
use crate::exit_code;
use crate::multi_host::hosts::{self, MultiHostCluster};
use crate::secrets::{files_containing, hex};
use crate::world::gate::Gate;
use crate::world::image::Image;
use crate::world::network::Network;
use crate::world::registry::{REGISTRY_USER, Registry, requests_of_one_pull};
use crate::world::{Cluster, await_some, process};
use data_encoding::BASE64;
use std::net::TcpListener;

#[test]
fn image_is_fetched_once_and_each_job_resolves_its_tag_once() {
    let (cluster, mut registry) = start_with_registry();
    let jobs = JobRunner(&cluster.home);
    let first_image = Image::busybox_with_name("first");
    let reference = registry.put_image("team/app:1", &first_image);
    let digest = first_image.manifest().digest;
    let job = jobs.submit(&private_image_field(&reference), "cat /name; echo $YARD_IMAGE_DIGEST");
    assert_eq!(jobs.await_success(&job), format!("first\n{digest}\n"));
    assert_eq!(jobs.show_json(&job)["image_digests"][0]["digest"], digest);
    assert_eq!(
        registry.take_request_summaries(),
        requests_of_one_pull(&first_image, /* tag */ "1")
    );

    // The same reference in the syntax of NVIDIA's enroot, which has `#` after the registry.
    let enroot_style_field = private_image_field(&reference.replacen('/', "#", 1));
    assert_eq!(jobs.run(&enroot_style_field, "cat /name"), "first\n");
    let requests = registry.take_requests();
    assert!(matches!(&requests[..], [request] if request.method == "HEAD"), "{requests:?}");
    jobs.await_success(
        &jobs.submit(&format!("{enroot_style_field}\narray: 0-5"), "grep -q first /name"),
    );
    // A summary has the request's method, and the tag or digest that it names.
    assert_eq!(registry.take_request_summaries(), ["HEAD 1"], "all tasks share one request");

    // The tag moves to an image with the same base layer, which several tasks then need
    // concurrently.
    let second_image = Image::busybox_with_name("second");
    registry.put_image("team/app:1", &second_image);
    let never_pull_field = private_image_field_with(&reference, "pull: never");
    assert_eq!(jobs.run(&never_pull_field, "cat /name"), "first\n");
    assert_eq!(registry.take_request_summaries(), [""; 0]);
    jobs.await_success(
        &jobs.submit(&format!("{enroot_style_field}\narray: 0-3"), "grep -q second /name"),
    );
    let mut expected_requests = requests_of_one_pull(&second_image, /* tag */ "1");
    expected_requests.retain(|request| !request.contains(&first_image.layers[0].digest));
    assert_eq!(registry.take_request_summaries(), expected_requests);
    let pinned_field = private_image_field(&format!("{reference}@{digest}"));
    assert_eq!(jobs.run(&pinned_field, "cat /name"), "first\n");
    assert_eq!(registry.take_request_summaries(), [format!("HEAD {digest}")]);

    let multi_platform_reference = registry.put_index(
        "team/both:1",
        &[&Image::busybox_with_name("other").with_foreign_architecture(), &second_image],
    );
    assert_eq!(jobs.run(&private_image_field(&multi_platform_reference), "cat /name"), "second\n");
}

#[test]
fn image_errors_are_reported_in_one_line_and_blamed_correctly() {
    let (cluster, registry) = start_with_registry();
    let jobs = JobRunner(&cluster.home);
    let image = Image::busybox();
    let valid_reference = registry.put_image("app:1", &image);
    let foreign_platform_image = image.clone().with_foreign_architecture();
    cluster
        .yard(&["secret", "set", "--workspace=default", "old"])
        .input(&format!("{REGISTRY_USER}:expired"))
        .run_ok();
    cluster
        .yard(&["secret", "set", "--workspace=default", "token"])
        .input("no-user-in-front")
        .run_ok();
    let damaged_image = image.with_uncompressed_layer(vec![b'x'; 2_048]);
    let cases = [
        (format!("image: {valid_reference}"), "set image.login"),
        (format!("image: {{ref: '{valid_reference}', login: old}}"), "rejected the credentials"),
        (format!("image: {{ref: '{valid_reference}', login: token}}"), "is not USER:PASSWORD"),
        (
            private_image_field(&format!("{}/app:2", registry.host_and_port)),
            "check its name and tag",
        ),
        (
            private_image_field(&registry.put_image("app:foreign", &foreign_platform_image)),
            "is for linux/s390x",
        ),
        (
            private_image_field(&registry.put_index("app:index", &[&foreign_platform_image])),
            "is for linux/s390x",
        ),
        (private_image_field(&registry.put_image("app:damaged", &damaged_image)), "layer"),
        (private_image_field_with(&valid_reference, "pull: never"), "image.pull is never"),
        (format!("image: {}", cluster.home.path("none.sqsh").display()), "does not exist"),
    ];
    for (job, expected_error) in
        cases.map(|(field, expected_error)| (jobs.submit(&field, "true"), expected_error))
    {
        jobs.assert_fails(&job, USER_FAULT_CAUSE, expected_error);
    }
    let mut untrusted_registry = Registry::new("127.0.0.1");
    untrusted_registry.start();
    let job = jobs.submit(&format!("image: {}/app:1", untrusted_registry.host_and_port), "true");
    jobs.assert_fails(&job, CLUSTER_FAULT_CAUSE, "images.ca");
    // A plain `openssl req -x509` creates a CA certificate, which is rejected as a server's
    // certificate. With the flag that the error suggests, TLS succeeds.
    for extensions in [&[][..], &["-addext", "basicConstraints=CA:FALSE"]] {
        let mut self_signed_registry = Registry::self_signed(extensions, &registry);
        self_signed_registry.start();
        let job = jobs.submit(
            &format!("image: {}", self_signed_registry.put_image("app:1", &Image::busybox())),
            "true",
        );
        match extensions {
            [] => jobs.assert_fails(&job, CLUSTER_FAULT_CAUSE, "-addext basicConstraints=CA:FALSE"),
            _ => jobs.assert_fails(&job, USER_FAULT_CAUSE, "requires credentials"),
        }
    }
    assert_eq!(
        jobs.run(&private_image_field(&valid_reference), "echo ok"),
        "ok\n",
        "the node must still run jobs"
    );
}

#[test]
fn plain_http_registry_is_used_only_on_loopback_or_if_allowed() {
    let remote_address = Network::address(hosts::USER_MACHINE);
    let [mut allowed_registry, mut forbidden_registry, mut loopback_registry] =
        [&*remote_address, &remote_address, "127.0.0.1"].map(Registry::new_insecure);
    let cluster = MultiHostCluster::start_with_settings(
        1,
        &format!("[images]\nplain_http = [{:?}]\n", allowed_registry.host_and_port),
    );
    allowed_registry.start();
    forbidden_registry.start();
    // Start this registry in the node's network namespace, where its address is on loopback.
    cluster.network.enter(cluster.host_machine(1));
    loopback_registry.start();
    cluster.network.enter(hosts::USER_MACHINE);
    let jobs = JobRunner(&cluster.home);
    let image = Image::busybox_with_name("open");
    let image_field_after_push =
        |registry: &Registry| format!("image: {}", registry.put_image("app:1", &image));
    for registry in [&allowed_registry, &loopback_registry] {
        assert_eq!(jobs.run(&image_field_after_push(registry), "cat /name"), "open\n");
    }
    jobs.assert_fails(
        &jobs.submit(&image_field_after_push(&forbidden_registry), "true"),
        CLUSTER_FAULT_CAUSE,
        "images.plain_http",
    );
}

#[test]
fn late_tasks_of_an_array_do_not_revert_the_cached_tag_to_their_pinned_image() {
    let (cluster, registry) = start_with_registry();
    let jobs = JobRunner(&cluster.home);
    let gate = Gate::new(&cluster, "held");
    let reference = registry.put_image("app:1", &Image::busybox_with_name("old"));
    let directory = gate.directory().display();
    // `%1` runs one task at a time, and only task 0 waits at the gate. So task 1 is the late one:
    // it starts after the tag has moved, and must still get the old image.
    let fields = format!("{}\nworkdir: {directory}\narray: 0-1%1", private_image_field(&reference));
    let script = format!(
        "grep -q old /name || exit 1; [ $YARD_TASK_INDEX = 1 ] || {{ {}; }}",
        gate.script()
    );
    let array_job = jobs.submit(&fields, &script);
    gate.await_process_of_rank(0);
    registry.put_image("app:1", &Image::busybox_with_name("new"));
    assert_eq!(jobs.run(&private_image_field(&reference), "cat /name"), "new\n");
    gate.open_with_exit_code(0);
    jobs.await_success(&array_job);
    assert_eq!(
        jobs.run(&private_image_field_with(&reference, "pull: never"), "cat /name"),
        "new\n"
    );
}

#[test]
fn job_cancelled_during_its_pull_reports_no_missing_output() {
    let cluster = Cluster::start(1);
    let hanging_registry = TcpListener::bind("127.0.0.1:0").expect("there is a port");
    let image_field =
        format!("image: {}/app", hanging_registry.local_addr().expect("the socket is bound"));
    let run_process = JobRunner(&cluster.home).job_command("run", &image_field, "true").spawn();
    hanging_registry.set_nonblocking(true).expect("the socket can be configured");
    let _connection = await_some("the node connects", || hanging_registry.accept().ok());
    cluster.yard(&["cancel", "last"]).run_ok();
    let result = run_process.wait();
    assert!(
        result.stderr.contains("is Cancelled") && !result.stderr.contains("output"),
        "{result}"
    );
}

#[test]
fn a_private_image_stays_private_on_a_node_that_has_it() {
    let (cluster, mut registry) = start_with_registry();
    let jobs = JobRunner(&cluster.home);
    let image = Image::busybox_with_name("ours");
    let reference = registry.put_image("app:1", &image);
    assert_eq!(jobs.run(&private_image_field(&reference), "cat /name"), "ours\n");
    cluster
        .yard(&["secret", "set", "--workspace=default", "guess"])
        .input(&format!("{REGISTRY_USER}:guess"))
        .run_ok();
    let pinned_reference = format!("{reference}@{}", image.manifest().digest);
    // Another workspace also has a secret with the name `REGISTRY_SECRET`, but with a wrong
    // password.
    cluster.yard(&["workspace", "create", "theirs"]).run_ok();
    let set_secret = cluster.yard(&["secret", "set", REGISTRY_SECRET, "--workspace", "theirs"]);
    set_secret.input(&format!("{REGISTRY_USER}:guess")).run_ok();
    let other_workspace_fields =
        |option| format!("workspace: theirs\n{}", private_image_field_with(&reference, option));
    jobs.assert_fails(
        &jobs.submit(&other_workspace_fields("pull: never"), "true"),
        USER_FAULT_CAUSE,
        "image.pull is never",
    );
    let unauthorized_fields = [
        other_workspace_fields(""),
        format!("image: {reference}"),
        format!("image: {pinned_reference}"),
        format!("image: {{ref: '{reference}', login: guess}}"),
    ];
    for fields in &unauthorized_fields {
        jobs.assert_fails(&jobs.submit(fields, "true"), USER_FAULT_CAUSE, "credentials");
    }
    let never_pull_job =
        jobs.submit(&format!("image: {{ref: '{pinned_reference}', pull: never}}"), "true");
    jobs.assert_fails(&never_pull_job, USER_FAULT_CAUSE, "image.pull is never");
    // A manifest that lists the cached layers, in a repository that lacks them, grants no access.
    let manifest_only_field = private_image_field(&registry.put_manifest("other:1", &image));
    jobs.assert_fails(
        &jobs.submit(&manifest_only_field, "true"),
        USER_FAULT_CAUSE,
        "no such image",
    );

    // While the registry is down, only a job with the original credentials gets the cached image.
    registry.kill();
    let authorized_job = jobs.submit(&private_image_field(&reference), "cat /name");
    let always_pull_field = private_image_field_with(&reference, "pull: always");
    let failing_jobs: Vec<_> = unauthorized_fields
        .iter()
        .chain([&always_pull_field])
        .map(|fields| jobs.submit(fields, "true"))
        .collect();
    assert_eq!(jobs.await_success(&authorized_job), "ours\n");
    assert!(
        jobs.prepare_log(&authorized_job).contains("the node's copy"),
        "{}",
        jobs.prepare_log(&authorized_job)
    );
    failing_jobs
        .iter()
        .for_each(|job| jobs.assert_fails(job, CLUSTER_FAULT_CAUSE, "does not respond"));
}

#[test]
fn registry_password_appears_in_no_file_response_or_command_line() {
    let (cluster, registry) = start_with_registry();
    let jobs = JobRunner(&cluster.home);
    let reference = registry.put_image("app:1", &Image::busybox());
    cluster
        .yard(&["image", "login", &registry.host_and_port])
        .input(&registry.credentials())
        .run_ok();
    jobs.run(&format!("image: {reference}"), "true");
    let gate = Gate::new(&cluster, "held");
    let fields =
        format!("{}\nworkdir: {}", private_image_field(&reference), gate.directory().display());
    let job = jobs.submit(&fields, &format!("env; {}", gate.script()));
    gate.await_process_of_rank(0);
    // The registry has no tag `10`.
    let missing_image_job = jobs.submit(&private_image_field(&format!("{reference}0")), "true");
    jobs.assert_fails(&missing_image_job, USER_FAULT_CAUSE, "no such image");
    for job in [&job, &missing_image_job] {
        for subcommand in [&["show", "-o", "json"][..], &["why"], &["logs"], &["logs", "--prepare"]]
        {
            let response = cluster.yard(&[subcommand, &[job]].concat()).run();
            assert_ne!(response.exit_code, exit_code::USAGE, "{response}");
            assert!(!response.to_string().contains(&registry.password), "{response}");
        }
    }
    let logins = cluster.yard(&["image", "logins", "-o", "json"]).run_ok().stdout;
    assert!(
        logins.contains(&registry.host_and_port) && !logins.contains(&registry.password),
        "{logins}"
    );
    assert_not_leaked(&cluster, &registry.password);
    assert_not_leaked(&cluster, &BASE64.encode(registry.credentials().as_bytes()));
    gate.open_with_exit_code(0);
    jobs.await_success(&job);
}

/// Asserts that `secret` is in no file of the cluster, and in no process's arguments or
/// environment.
fn assert_not_leaked(cluster: &Cluster, secret: &str) {
    let encodings = [secret.to_string(), hex(secret.as_bytes())];
    assert_eq!(files_containing(&cluster.home.path(""), &encodings), [""; 0]);
    let processes = process::processes_mentioning_path(&cluster.home.path(""))
        .into_iter()
        .flat_map(|root| root.tree());
    for process in processes {
        let environment =
            std::fs::read(format!("/proc/{}/environ", process.pid)).unwrap_or_default();
        let args_and_environment = process.command_line() + &String::from_utf8_lossy(&environment);
        assert!(!args_and_environment.contains(secret), "{}", process.command_line());
    }
}
