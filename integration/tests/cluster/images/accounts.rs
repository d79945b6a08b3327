//! Jobs of an account that is not root: in an image it may do what it may outside, and no more.

use super::inside::{NONE, PRIVILEGES};
use super::{Jobs, REFUSED, set_mode};
use crate::multi_host::hosts::{self, Hosts};
use crate::world::image::{Image, Layer, tool};
use crate::world::network::Network;
use crate::world::registry::{Registry, USER};
use serde_json::json;
use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::PathBuf;

/// User and group of ann.
const ANN: u32 = 4_242;

/// A host on which jobs run as ann, who is known nowhere else; and her home.
fn start(settings: &str) -> (Hosts, PathBuf) {
    let hosts = Hosts::start_with(1, settings);
    let home = hosts.home.path("ann");
    for (name, own) in
        [("passwd", format!("{ANN}::{}:/bin/sh", home.display())), ("group", "".into())]
    {
        let list = format!("/etc/{name}");
        let copy = hosts.home.path(name);
        let known = fs::read_to_string(&list).expect("the machine has accounts");
        fs::write(&copy, format!("{known}ann:x:{ANN}:{own}\n")).expect("a file can be written");
        hosts.cover(1, &list, &copy);
    }
    fs::create_dir(&home).expect("a folder can be made");
    for own in [&home, &hosts.home.work()] {
        chown(own, Some(ANN), Some(ANN)).expect("the tests run as root");
    }
    ["", "n1"].iter().for_each(|part| set_mode(&hosts.home.path(part), 0o711));
    Jobs(&hosts.home).run_as("ann");
    (hosts, home)
}

#[test]
fn a_user_is_herself_in_an_image_and_by_choice_root_there_alone() {
    let (hosts, home) = start("");
    let jobs = Jobs(&hosts.home);
    let program = fs::read("/bin/busybox").expect("install busybox-static");
    let layer = Layer::new().file("root/own", 0o600, "root's\n").file("setuid/id", 0o4755, program);
    let reference = Image::busybox().with(layer).write_layout(&hosts.home.path("layout"));
    let with = |part: &str| format!("image: {{ref: '{reference}', {part}}}");
    let script = format!(
        "echo $(id -un) $(id -gn) $(/setuid/id -u) $HOME; {PRIVILEGES}; \
         cat ~root/own || echo closed; touch /bin/new || echo closed; touch made-by-$USER"
    );
    let told = jobs.output(&with(""), &script);
    assert_eq!(told, format!("ann ann {ANN} {}\n{NONE}\nclosed\nclosed\n", home.display()));
    let told = jobs.output(&with("root: true"), &script);
    assert_eq!(told, format!("root root 0 /root\n{NONE}\nroot's\n"));
    for name in ["made-by-ann", "made-by-root"] {
        assert_eq!(hosts.home.work().join(name).metadata().expect("it was made").uid(), ANN);
    }
    let closed = hosts.home.work().join("closed");
    fs::write(&closed, "of the node's root\n").expect("a file can be written");
    set_mode(&closed, 0o600);
    assert_eq!(jobs.output(&with("root: true"), "cat closed || echo closed"), "closed\n");

    fs::write(home.join("notes"), "").expect("a file can be written");
    let script = "touch ~/new && ls ~";
    assert_eq!(jobs.output(&with(""), script), "new\n");
    assert!(!home.join("new").exists());
    assert_eq!(jobs.output(&with("home: true"), script), "new\nnotes\n");
    assert!(home.join("new").exists());
    let job = jobs.submit(&format!("image: '{reference}'\nworkdir: {}", home.display()), "ls");
    assert_eq!(jobs.end(&job), "new\nnotes\n");
    assert!(jobs.notes(&job).contains("your home"), "{}", jobs.notes(&job));
}

#[test]
fn the_files_that_a_job_names_are_read_as_its_user() {
    let mut registry = Registry::at(&Network::address(hosts::USER));
    let (hosts, home) = start(&registry.trust());
    registry.start();
    let jobs = Jobs(&hosts.home);
    let layout = hosts.home.path("layout");
    let squashed = hosts.home.path("app.sqsh");
    let files = hosts.home.path("files").display().to_string();
    tar::Archive::new(&*Layer::busybox().tar()).unpack(&files).expect("there is room");
    let sqsh = squashed.display().to_string();
    tool("mksquashfs", &[&files, &sqsh, "-quiet", "-no-progress"]);
    for (reference, path) in [(Image::busybox().write_layout(&layout), layout), (sqsh, squashed)] {
        let field = format!("image: '{reference}'");
        assert_eq!(jobs.output(&field, "id -un"), "ann\n");
        // Also though the node has it by now.
        set_mode(&path, 0o700);
        jobs.fails(&jobs.submit(&field, "true"), REFUSED, "is not readable");
    }

    let reference = registry.put("app:1", &Image::named("ours"));
    let field = format!("image: {{ref: '{reference}', docker_config: true}}");
    let config = home.join(".docker/config.json");
    let login =
        json!({"auths": {&registry.host: {"username": USER, "password": registry.password}}});
    fs::create_dir(home.join(".docker")).expect("a folder can be made");
    fs::write(&config, login.to_string()).expect("a file can be written");
    set_mode(&config, 0o600);
    jobs.fails(&jobs.submit(&field, "true"), REFUSED, "is not readable");
    chown(&config, Some(ANN), Some(ANN)).expect("the tests run as root");
    assert_eq!(jobs.output(&field, "cat /name"), "ours\n");
}

#[test]
fn a_closed_directory_of_another_user_of_the_image_is_not_in_the_way() {
    let (hosts, _) = start("");
    // As Ubuntu has it.
    let layer = Layer::new().directory_of(1_000, "mnt/ubuntu", 0o750);
    let image = Image::busybox().with(layer).configured(json!({"Env": ["HOME=/mnt/ubuntu"]}));
    let reference = image.write_layout(&hosts.home.path("layout"));
    hosts.yard(&["mount", "create", "fast", "tmpfs"]).ok();
    for root in [false, true] {
        let fields = format!(
            "image: {{ref: '{reference}', root: {root}}}\n\
             mounts: [{{name: fast, path: /mnt/ubuntu/data}}]"
        );
        Jobs(&hosts.home).output(&fields, "touch /mnt/ubuntu/data/new ~/new");
    }
}

#[test]
fn a_job_owns_the_files_of_the_user_of_its_image() {
    let (hosts, _) = start("");
    let jobs = Jobs(&hosts.home);
    let layer = Layer::new().text("etc/passwd", "app:x:1234:1234::/srv/app:/bin/sh\n");
    let layer = layer.directory_of(1_234, "srv/app", 0o700).file("closed", 0o600, "");
    let layer = layer.file_of(1_234, "srv/app/private", 0o600, b"private\n");
    let layer = layer.file_of(1_234, "srv/app/tool", 0o755, b"#!/bin/sh\nid -u\n");
    let image = Image::busybox().with(layer);
    let image = image.configured(json!({"User": "app", "WorkingDir": "/srv/app"}));
    let reference = image.write_layout(&hosts.home.path("layout"));
    let script = "./tool; echo more >>private; cat private; touch new; cat /closed || echo closed";
    let job = jobs.submit(&format!("image: '{reference}'"), script);
    assert_eq!(jobs.end(&job), format!("{ANN}\nprivate\nmore\nclosed\n"));
    assert!(jobs.notes(&job).contains("own that user's files"), "{}", jobs.notes(&job));
    let as_root = format!("image: {{ref: '{reference}', root: true}}");
    assert_eq!(jobs.output(&as_root, "touch new && cat /closed && ./tool"), "0\n");

    // The owners change in the image only.
    let of_node = hosts.home.work().join("of-node");
    fs::write(&of_node, "").expect("a file can be written");
    chown(&of_node, Some(1_234), Some(1_234)).expect("the tests run as root");
    set_mode(&of_node, 0o600);
    let here = format!("image: {{ref: '{reference}', use_workdir: false}}");
    assert_eq!(jobs.output(&here, "ls of-node; cat of-node || echo closed"), "of-node\nclosed\n");
}

#[test]
fn the_file_of_an_image_may_lie_on_a_volume() {
    let folder = tempfile::tempdir().expect("a folder can be made");
    let at = |name: &str| folder.path().join(name).display().to_string();
    // Jobs start as soon as the mount appears, so the files are copied before that.
    let program = r#"#!/bin/sh -e
staged="$(dirname "$0")/staged"
mkdir -p "$staged"
mount -t tmpfs -o nosuid,nodev tmpfs "$staged"
cp -r "$YARD_VOLUME_SOURCE" "$staged"
mount --bind "$staged" "$1"
umount "$staged"
"#;
    fs::write(at("copy"), program).expect("a file can be written");
    set_mode(at("copy").as_ref(), 0o755);
    Image::named("layout").write_layout(at("images/layout").as_ref());
    let files = Layer::busybox().text("name", "squashed\n").tar();
    tar::Archive::new(&*files).unpack(at("files")).expect("there is room");
    tool("mksquashfs", &[&at("files"), &at("images/app.sqsh"), "-quiet", "-no-progress"]);
    let (hosts, _) = start(&format!("volume_programs = [\"copy={}\"]\n", at("copy")));
    hosts.yard(&["mount", "create", "all", "custom", &at("images"), "-O", "program=copy"]).ok();
    let jobs = Jobs(&hosts.home);
    let on =
        |it: &str| format!("image: '{it}'\nmounts: [{{name: all, sub: images, path: /mnt/i}}]");
    assert_eq!(jobs.output(&on("oci:/mnt/i/layout"), "cat /name"), "layout\n");
    assert_eq!(jobs.output(&on("/mnt/i/app.sqsh"), "cat /name"), "squashed\n");
    jobs.fails(
        &jobs.submit(&on("/mnt/i/no.sqsh"), "true"),
        REFUSED,
        "/mnt/i/no.sqsh does not exist",
    );
}

#[test]
fn files_in_the_working_directory_are_collected_as_the_user() {
    let (hosts, _) = start("");
    let jobs = Jobs(&hosts.home);
    let image = Image::busybox().configured(json!({"WorkingDir": "/workspace"}));
    let reference = image.write_layout(&hosts.home.path("layout"));
    let cat = |place: &str| hosts.home.yard(&["files", "cat", place]).ok().out;
    let plain = format!("image: '{reference}'");
    let as_root = format!("image: {{ref: '{reference}', root: true}}");
    for fields in ["code: .", &plain, &as_root] {
        let fields = format!("{fields}\noutputs: {{model: {{path: out}}}}");
        jobs.output(&fields, "mkdir out logs; echo w > out/w; echo l > logs/l");
        assert_eq!(cat("last:model/w") + &cat("last:workdir/logs/l"), "w\nl\n", "{fields}");
    }
    // A link gives the job no file that its user cannot read.
    let closed = hosts.home.path("closed");
    fs::write(&closed, "root's\n").expect("a file can be written");
    set_mode(&closed, 0o600);
    jobs.output("outputs: {model: {path: link}}", &format!("ln -s {} link", closed.display()));
    let shown = hosts.home.yard(&["show", "last"]).ok();
    assert!(shown.out.contains("Permission denied"), "{shown}");
}
