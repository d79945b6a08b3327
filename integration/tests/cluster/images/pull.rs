//! What a node asks of a registry, and what it does with the answer.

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
    let first = Image::named("first");
    let reference = registry.put("team/app:1", &first);
    let digest = first.manifest().digest;
    let job = jobs.submit(&private(&reference), "cat /name; echo $YARD_IMAGE_DIGEST");
    assert_eq!(jobs.end(&job), format!("first\n{digest}\n"));
    assert_eq!(jobs.show(&job)["image_digests"][0]["digest"], digest);
    assert_eq!(registry.asked(), once(&first, "1"));

    // As users of enroot write it.
    let same = private(&reference.replacen('/', "#", 1));
    assert_eq!(jobs.output(&same, "cat /name"), "first\n");
    let asked = registry.requests();
    assert!(matches!(&asked[..], [only] if only.method == "HEAD"), "{asked:?}");
    jobs.end(&jobs.submit(&format!("{same}\narray: 0-5"), "grep -q first /name"));
    assert_eq!(registry.asked(), ["HEAD 1"], "for all tasks");

    // The tag moves to an image with the same lowest layer, which tasks want at the same time.
    let second = Image::named("second");
    registry.put("team/app:1", &second);
    let never = private_with(&reference, "pull: never");
    assert_eq!(jobs.output(&never, "cat /name"), "first\n");
    assert_eq!(registry.asked(), [""; 0]);
    jobs.end(&jobs.submit(&format!("{same}\narray: 0-3"), "grep -q second /name"));
    let mut new = once(&second, "1");
    new.retain(|request| !request.contains(&first.layers[0].digest));
    assert_eq!(registry.asked(), new);
    let pinned = private(&format!("{reference}@{digest}"));
    assert_eq!(jobs.output(&pinned, "cat /name"), "first\n");
    assert_eq!(registry.asked(), [format!("HEAD {digest}")]);

    let both = registry.put_index("team/both:1", &[&Image::named("other").foreign(), &second]);
    assert_eq!(jobs.output(&private(&both), "cat /name"), "second\n");
}

#[test]
fn what_is_wrong_with_an_image_is_told_in_one_line_and_blamed_on_whom_it_is_due() {
    let (cluster, registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let image = Image::busybox();
    let good = registry.put("app:1", &image);
    let foreign = image.clone().foreign();
    cluster.yard(&["secret", "set", "old"]).input(&format!("{USER}:expired")).ok();
    cluster.yard(&["secret", "set", "token"]).input("no-user-in-front").ok();
    let no_archive = image.with_tar(vec![b'x'; 2_048]);
    let cases = [
        (format!("image: {good}"), "set image.login"),
        (format!("image: {{ref: '{good}', login: old}}"), "rejected the credentials"),
        (format!("image: {{ref: '{good}', login: token}}"), "is not USER:PASSWORD"),
        (private(&format!("{}/app:2", registry.host)), "check its name and tag"),
        (private(&registry.put("app:foreign", &foreign)), "is for linux/s390x"),
        (private(&registry.put_index("app:index", &[&foreign])), "is for linux/s390x"),
        (private(&registry.put("app:damaged", &no_archive)), "layer"),
        (private_with(&good, "pull: never"), "image.pull is never"),
        (format!("image: {}", cluster.home.path("none.sqsh").display()), "does not exist"),
    ];
    for (job, words) in cases.map(|(field, words)| (jobs.submit(&field, "true"), words)) {
        jobs.fails(&job, REFUSED, words);
    }
    let mut stranger = Registry::at("127.0.0.1");
    stranger.start();
    let job = jobs.submit(&format!("image: {}/app:1", stranger.host), "true");
    jobs.fails(&job, FAILED, "images.ca");
    // A plain `openssl req -x509` makes a CA certificate. One made as advised works.
    for extensions in [&[][..], &["-addext", "basicConstraints=CA:FALSE"]] {
        let mut own = Registry::self_signed(extensions, &registry);
        own.start();
        let job = jobs.submit(&format!("image: {}", own.put("app:1", &Image::busybox())), "true");
        match extensions {
            [] => jobs.fails(&job, FAILED, "-addext basicConstraints=CA:FALSE"),
            _ => jobs.fails(&job, REFUSED, "requires credentials"),
        }
    }
    assert_eq!(jobs.output(&private(&good), "echo well"), "well\n", "the node goes on");
}

#[test]
fn a_registry_without_tls_is_asked_on_the_same_machine_or_if_an_operator_allows_it() {
    let user = Network::address(hosts::USER);
    let [mut far, mut other, mut near] = [&*user, &user, "127.0.0.1"].map(Registry::open_at);
    let hosts = Hosts::start_with(1, &format!("[images]\nplain_http = [{:?}]\n", far.host));
    far.start();
    other.start();
    hosts.network.enter(hosts.machine(1));
    near.start();
    hosts.network.enter(hosts::USER);
    let jobs = Jobs(&hosts.home);
    let image = Image::named("open");
    let field = |registry: &Registry| format!("image: {}", registry.put("app:1", &image));
    for registry in [&far, &near] {
        assert_eq!(jobs.output(&field(registry), "cat /name"), "open\n");
    }
    jobs.fails(&jobs.submit(&field(&other), "true"), FAILED, "images.plain_http");
}

#[test]
fn late_tasks_of_an_array_do_not_take_a_tag_back_to_their_older_image() {
    let (cluster, registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let gate = Gate::new(&cluster, "held");
    let reference = registry.put("app:1", &Image::named("old"));
    let folder = gate.folder().display();
    let fields = format!("{}\nworkdir: {folder}\narray: 0-1%1", private(&reference));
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
    let silent = TcpListener::bind("127.0.0.1:0").expect("there is a port");
    let field = format!("image: {}/app", silent.local_addr().expect("it listens"));
    let running = Jobs(&cluster.home).yard("run", &field, "true").spawn();
    silent.set_nonblocking(true).expect("it is a socket");
    let _asked = await_some("the node asks", || silent.accept().ok());
    cluster.yard(&["cancel", "last"]).ok();
    let ran = running.end();
    assert!(ran.err.contains("is Cancelled") && !ran.err.contains("output"), "{ran}");
}

#[test]
fn a_private_image_stays_private_on_a_node_that_has_it() {
    let (cluster, mut registry) = with_registry();
    let jobs = Jobs(&cluster.home);
    let image = Image::named("ours");
    let reference = registry.put("app:1", &image);
    assert_eq!(jobs.output(&private(&reference), "cat /name"), "ours\n");
    cluster.yard(&["secret", "set", "guess"]).input(&format!("{USER}:guess")).ok();
    let pinned = format!("{reference}@{}", image.manifest().digest);
    // Another team has a secret of the same name.
    cluster.yard(&["workspace", "create", "theirs"]).ok();
    let guess = cluster.yard(&["secret", "set", SECRET, "--workspace", "theirs"]);
    guess.input(&format!("{USER}:guess")).ok();
    let theirs = |part| format!("workspace: theirs\n{}", private_with(&reference, part));
    jobs.fails(&jobs.submit(&theirs("pull: never"), "true"), REFUSED, "image.pull is never");
    let others = [
        theirs(""),
        format!("image: {reference}"),
        format!("image: {pinned}"),
        format!("image: {{ref: '{reference}', login: guess}}"),
    ];
    for other in &others {
        jobs.fails(&jobs.submit(other, "true"), REFUSED, "credentials");
    }
    let never = jobs.submit(&format!("image: {{ref: '{pinned}', pull: never}}"), "true");
    jobs.fails(&never, REFUSED, "image.pull is never");
    // To name its layers in a repository that does not have them opens nothing.
    let named = private(&registry.put_manifest("other:1", &image));
    jobs.fails(&jobs.submit(&named, "true"), REFUSED, "no such image");

    registry.kill();
    let own = jobs.submit(&private(&reference), "cat /name");
    let always = private_with(&reference, "pull: always");
    let failing: Vec<_> =
        others.iter().chain([&always]).map(|it| jobs.submit(it, "true")).collect();
    assert_eq!(jobs.end(&own), "ours\n");
    assert!(jobs.notes(&own).contains("the node's copy"), "{}", jobs.notes(&own));
    failing.iter().for_each(|job| jobs.fails(job, FAILED, "does not respond"));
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
    let missing = jobs.submit(&private(&format!("{reference}0")), "true");
    jobs.fails(&missing, REFUSED, "no such image");
    for job in [&job, &missing] {
        for verb in [&["show", "-o", "json"][..], &["why"], &["logs"], &["logs", "--prepare"]] {
            let answer = cluster.yard(&[verb, &[job]].concat()).run();
            assert_ne!(answer.code, 64, "{answer}");
            assert!(!answer.to_string().contains(&registry.password), "{answer}");
        }
    }
    let logins = cluster.yard(&["image", "logins", "-o", "json"]).ok().out;
    assert!(logins.contains(&registry.host) && !logins.contains(&registry.password), "{logins}");
    assert_nowhere(&cluster, &registry.password);
    assert_nowhere(&cluster, &BASE64.encode(registry.login().as_bytes()));
    gate.open(0);
    jobs.end(&job);
}

/// No file of the cluster has a text, and no process in its words or variables.
fn assert_nowhere(cluster: &Cluster, text: &str) {
    let texts = [text.to_string(), hex(text.as_bytes())];
    assert_eq!(hits(&cluster.home.path(""), &texts), [""; 0]);
    let all = process::started_with(&cluster.home.path("")).into_iter().flat_map(|it| it.tree());
    for process in all {
        let variables = std::fs::read(format!("/proc/{}/environ", process.pid)).unwrap_or_default();
        let shown = process.words() + &String::from_utf8_lossy(&variables);
        assert!(!shown.contains(text), "{}", process.words());
    }
}
