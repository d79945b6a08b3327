//! Image pulls: the requests that a node sends to a registry, and how it handles the responses.

use super::{FAILED, Jobs, REFUSED, SECRET, private, private_with, with_registry};
use crate::multi_host::hosts::{self, Hosts};
use crate::secrets::{hex, hits};
use crate::world::gate::Gate;
use crate::world::image::Image;
use crate::world::network::Network;
use crate::world::registry::{Registry, USER, once};
use crate::world::{Cluster, await_some, process};
use data_encoding::BASE64;
use std::net::TcpListener;

#[test]
fn an_image_is_fetched_once_and_each_job_asks_once_what_its_tag_names() {
    let (cluster, mut registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let first_image = Image::named("first");
    let reference = registry.put("team/app:1", &first_image);
    let digest = first_image.manifest().digest;
    let job = jobs.submit(&private(&reference), "cat /name; echo $YARD_IMAGE_DIGEST");
    assert_eq!(jobs.end(&job), format!("first\n{digest}\n"));
    assert_eq!(jobs.show(&job)["image_digests"][0]["digest"], digest);
    assert_eq!(registry.asked(), once(&first_image, "1"));

    // The same reference in enroot's syntax.
    let enroot_style_field = private(&reference.replacen('/', "#", 1));
    assert_eq!(jobs.output(&enroot_style_field, "cat /name"), "first\n");
    let requests = registry.requests();
    assert!(matches!(&requests[..], [request] if request.method == "HEAD"), "{requests:?}");
    jobs.end(&jobs.submit(&format!("{enroot_style_field}\narray: 0-5"), "grep -q first /name"));
    assert_eq!(registry.asked(), ["HEAD 1"], "one request serves all tasks");

    // The tag moves to an image with the same base layer, which several tasks then need
    // concurrently.
    let second_image = Image::named("second");
    registry.put("team/app:1", &second_image);
    let never_pull = private_with(&reference, "pull: never");
    assert_eq!(jobs.output(&never_pull, "cat /name"), "first\n");
    assert_eq!(registry.asked(), [""; 0]);
    jobs.end(&jobs.submit(&format!("{enroot_style_field}\narray: 0-3"), "grep -q second /name"));
    let mut expected_requests = once(&second_image, "1");
    expected_requests.retain(|request| !request.contains(&first_image.layers[0].digest));
    assert_eq!(registry.asked(), expected_requests);
    let pinned_field = private(&format!("{reference}@{digest}"));
    assert_eq!(jobs.output(&pinned_field, "cat /name"), "first\n");
    assert_eq!(registry.asked(), [format!("HEAD {digest}")]);

    let multi_platform_reference =
        registry.put_index("team/both:1", &[&Image::named("other").foreign(), &second_image]);
    assert_eq!(jobs.output(&private(&multi_platform_reference), "cat /name"), "second\n");
}

#[test]
fn what_is_wrong_with_an_image_is_told_in_one_line_and_blamed_on_whom_it_is_due() {
    let (cluster, registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let image = Image::busybox();
    let valid_reference = registry.put("app:1", &image);
    let foreign_platform_image = image.clone().foreign();
    cluster.yard(&["secret", "set", "old"]).input(&format!("{USER}:expired")).ok();
    cluster.yard(&["secret", "set", "token"]).input("no-user-in-front").ok();
    let damaged_image = image.with_tar(vec![b'x'; 2_048]);
    let cases = [
        (format!("image: {valid_reference}"), "set image.login"),
        (format!("image: {{ref: '{valid_reference}', login: old}}"), "rejected the credentials"),
        (format!("image: {{ref: '{valid_reference}', login: token}}"), "is not USER:PASSWORD"),
        (private(&format!("{}/app:2", registry.host)), "check its name and tag"),
        (private(&registry.put("app:foreign", &foreign_platform_image)), "is for linux/s390x"),
        (
            private(&registry.put_index("app:index", &[&foreign_platform_image])),
            "is for linux/s390x",
        ),
        (private(&registry.put("app:damaged", &damaged_image)), "layer"),
        (private_with(&valid_reference, "pull: never"), "image.pull is never"),
        (format!("image: {}", cluster.home.path("none.sqsh").display()), "does not exist"),
    ];
    for (job, expected_error) in
        cases.map(|(field, expected_error)| (jobs.submit(&field, "true"), expected_error))
    {
        jobs.fails(&job, REFUSED, expected_error);
    }
    let mut untrusted_registry = Registry::at("127.0.0.1");
    untrusted_registry.start();
    let job = jobs.submit(&format!("image: {}/app:1", untrusted_registry.host), "true");
    jobs.fails(&job, FAILED, "images.ca");
    // A plain `openssl req -x509` creates a CA certificate, which is rejected. With the flag that
    // the error suggests, TLS succeeds.
    for extensions in [&[][..], &["-addext", "basicConstraints=CA:FALSE"]] {
        let mut self_signed_registry = Registry::self_signed(extensions, &registry);
        self_signed_registry.start();
        let job = jobs.submit(
            &format!("image: {}", self_signed_registry.put("app:1", &Image::busybox())),
            "true",
        );
        match extensions {
            [] => jobs.fails(&job, FAILED, "-addext basicConstraints=CA:FALSE"),
            _ => jobs.fails(&job, REFUSED, "requires credentials"),
        }
    }
    assert_eq!(
        jobs.output(&private(&valid_reference), "echo well"),
        "well\n",
        "the node still runs jobs"
    );
}

#[test]
fn a_registry_without_tls_is_asked_on_the_same_machine_or_if_an_operator_allows_it() {
    let remote_address = Network::address(hosts::USER);
    let [mut allowed_remote, mut forbidden_remote, mut loopback] =
        [&*remote_address, &remote_address, "127.0.0.1"].map(Registry::open_at);
    let hosts =
        Hosts::start_with(1, &format!("[images]\nplain_http = [{:?}]\n", allowed_remote.host));
    allowed_remote.start();
    forbidden_remote.start();
    hosts.network.enter(hosts.machine(1));
    loopback.start();
    hosts.network.enter(hosts::USER);
    let jobs = Jobs(&hosts.home);
    let image = Image::named("open");
    let push_image = |registry: &Registry| format!("image: {}", registry.put("app:1", &image));
    for registry in [&allowed_remote, &loopback] {
        assert_eq!(jobs.output(&push_image(registry), "cat /name"), "open\n");
    }
    jobs.fails(&jobs.submit(&push_image(&forbidden_remote), "true"), FAILED, "images.plain_http");
}

#[test]
fn late_tasks_of_an_array_do_not_take_a_tag_back_to_their_older_image() {
    let (cluster, registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let gate = Gate::new(&cluster, "held");
    let reference = registry.put("app:1", &Image::named("old"));
    let directory = gate.folder().display();
    let fields = format!("{}\nworkdir: {directory}\narray: 0-1%1", private(&reference));
    let script = format!(
        "grep -q old /name || exit 1; [ $YARD_TASK_INDEX = 1 ] || {{ {}; }}",
        gate.script()
    );
    let array = jobs.submit(&fields, &script);
    gate.only_process(0);
    registry.put("app:1", &Image::named("new"));
    assert_eq!(jobs.output(&private(&reference), "cat /name"), "new\n");
    gate.open(0);
    jobs.end(&array);
    assert_eq!(jobs.output(&private_with(&reference, "pull: never"), "cat /name"), "new\n");
}

#[test]
fn a_job_that_is_cancelled_while_its_image_comes_misses_no_output() {
    let cluster = Cluster::start(1);
    let hanging_registry = TcpListener::bind("127.0.0.1:0").expect("there is a port");
    let field =
        format!("image: {}/app", hanging_registry.local_addr().expect("the socket is bound"));
    let running = Jobs(&cluster.home).yard("run", &field, "true").spawn();
    hanging_registry.set_nonblocking(true).expect("the socket can be configured");
    let _connection = await_some("the node connects", || hanging_registry.accept().ok());
    cluster.yard(&["cancel", "last"]).ok();
    let result = running.end();
    assert!(result.err.contains("is Cancelled") && !result.err.contains("output"), "{result}");
}

#[test]
fn a_private_image_stays_private_on_a_node_that_has_it() {
    let (cluster, mut registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let image = Image::named("ours");
    let reference = registry.put("app:1", &image);
    assert_eq!(jobs.output(&private(&reference), "cat /name"), "ours\n");
    cluster.yard(&["secret", "set", "guess"]).input(&format!("{USER}:guess")).ok();
    let pinned_reference = format!("{reference}@{}", image.manifest().digest);
    // Another team has a secret of the same name.
    cluster.yard(&["workspace", "create", "theirs"]).ok();
    let set_secret = cluster.yard(&["secret", "set", SECRET, "--workspace", "theirs"]);
    set_secret.input(&format!("{USER}:guess")).ok();
    let other_workspace_fields =
        |option| format!("workspace: theirs\n{}", private_with(&reference, option));
    jobs.fails(
        &jobs.submit(&other_workspace_fields("pull: never"), "true"),
        REFUSED,
        "image.pull is never",
    );
    let unauthorized_fields = [
        other_workspace_fields(""),
        format!("image: {reference}"),
        format!("image: {pinned_reference}"),
        format!("image: {{ref: '{reference}', login: guess}}"),
    ];
    for fields in &unauthorized_fields {
        jobs.fails(&jobs.submit(fields, "true"), REFUSED, "credentials");
    }
    let never_pull_job =
        jobs.submit(&format!("image: {{ref: '{pinned_reference}', pull: never}}"), "true");
    jobs.fails(&never_pull_job, REFUSED, "image.pull is never");
    // A manifest that lists the cached layers, in a repository that lacks them, grants no access.
    let manifest_only_field = private(&registry.put_manifest("other:1", &image));
    jobs.fails(&jobs.submit(&manifest_only_field, "true"), REFUSED, "no such image");

    // While the registry is down, only a job with the original credentials gets the cached image.
    registry.kill();
    let authorized_job = jobs.submit(&private(&reference), "cat /name");
    let always_pull = private_with(&reference, "pull: always");
    let failing_jobs: Vec<_> = unauthorized_fields
        .iter()
        .chain([&always_pull])
        .map(|fields| jobs.submit(fields, "true"))
        .collect();
    assert_eq!(jobs.end(&authorized_job), "ours\n");
    assert!(
        jobs.notes(&authorized_job).contains("the node's copy"),
        "{}",
        jobs.notes(&authorized_job)
    );
    failing_jobs.iter().for_each(|job| jobs.fails(job, FAILED, "does not respond"));
}

#[test]
fn no_file_answer_or_command_line_shows_the_password_of_a_registry() {
    let (cluster, registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let reference = registry.put("app:1", &Image::busybox());
    cluster.yard(&["image", "login", &registry.host]).input(&registry.login()).ok();
    jobs.output(&format!("image: {reference}"), "true");
    let gate = Gate::new(&cluster, "held");
    let fields = format!("{}\nworkdir: {}", private(&reference), gate.folder().display());
    let job = jobs.submit(&fields, &format!("env; {}", gate.script()));
    gate.only_process(0);
    let missing_image_job = jobs.submit(&private(&format!("{reference}0")), "true");
    jobs.fails(&missing_image_job, REFUSED, "no such image");
    for job in [&job, &missing_image_job] {
        for subcommand in [&["show", "-o", "json"][..], &["why"], &["logs"], &["logs", "--prepare"]]
        {
            let response = cluster.yard(&[subcommand, &[job]].concat()).run();
            assert_ne!(response.code, 64, "{response}");
            assert!(!response.to_string().contains(&registry.password), "{response}");
        }
    }
    let logins = cluster.yard(&["image", "logins", "-o", "json"]).ok().out;
    assert!(logins.contains(&registry.host) && !logins.contains(&registry.password), "{logins}");
    assert_nowhere(&cluster, &registry.password);
    assert_nowhere(&cluster, &BASE64.encode(registry.login().as_bytes()));
    gate.open(0);
    jobs.end(&job);
}

/// Asserts that `secret` is in no file of the cluster, and in no process's arguments or
/// environment.
fn assert_nowhere(cluster: &Cluster, secret: &str) {
    let encodings = [secret.to_string(), hex(secret.as_bytes())];
    assert_eq!(hits(&cluster.home.path(""), &encodings), [""; 0]);
    let processes =
        process::started_with(&cluster.home.path("")).into_iter().flat_map(|root| root.tree());
    for process in processes {
        let environment =
            std::fs::read(format!("/proc/{}/environ", process.pid)).unwrap_or_default();
        let args_and_environment = process.words() + &String::from_utf8_lossy(&environment);
        assert!(!args_and_environment.contains(secret), "{}", process.words());
    }
}
