//! Jobs of a non-root account have the same privileges in an image as outside of one.

use super::environment::{NO_PRIVILEGES_OUTPUT, PRINT_PRIVILEGES_SCRIPT};
use super::{JobRunner, USER_FAULT_CAUSE, set_mode};
use crate::multi_host::hosts::{self, MultiHostCluster};
use crate::stack_sampling::{SLEEPING_PROGRAM, await_stacks, python_layer};
use crate::world::image::{Image, Layer, run_tool};
use crate::world::network::Network;
use crate::world::registry::{REGISTRY_USER, Registry};
use serde_json::json;
use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::PathBuf;

/// The uid and gid of the test account `ann`.
const ANN_ID: u32 = 4_242;

/// Starts a host whose jobs run as `ann`, an account that exists only there. Also returns her home
/// directory.
fn start_host_with_account_ann(settings: &str) -> (MultiHostCluster, PathBuf) {
    let hosts = MultiHostCluster::start_with_settings(1, settings);
    let only_host = 1;
    let ann_home = hosts.home.path("ann");
    for (name, entry_tail) in
        [("passwd", format!("{ANN_ID}::{}:/bin/sh", ann_home.display())), ("group", "".into())]
    {
        let system_file = format!("/etc/{name}");
        let copy = hosts.home.path(name);
        let existing_entries = fs::read_to_string(&system_file).expect("the machine has accounts");
        fs::write(&copy, format!("{existing_entries}ann:x:{ANN_ID}:{entry_tail}\n"))
            .expect("a file can be written");
        hosts.replace_file(only_host, &system_file, &copy);
    }
    fs::create_dir(&ann_home).expect("a directory can be created");
    for directory in [&ann_home, &hosts.home.work_dir()] {
        chown(directory, Some(ANN_ID), Some(ANN_ID)).expect("the tests run as root");
    }
    // Let `ann` traverse the test's root directory, and the directory of the node `n1`.
    ["", "n1"].iter().for_each(|relative_path| set_mode(&hosts.home.path(relative_path), 0o711));
    JobRunner(&hosts.home).set_unix_account("ann");
    (hosts, ann_home)
}

#[test]
fn job_runs_as_its_user_and_optional_root_is_confined_to_the_image() {
    let (hosts, ann_home) = start_host_with_account_ann("");
    let jobs = JobRunner(&hosts.home);
    let program = fs::read("/bin/busybox").expect("install busybox-static");
    let layer =
        Layer::new().file("root/private", 0o600, "root's\n").file("setuid/id", 0o4755, program);
    let reference = Image::busybox().with_layer(layer).write_layout(&hosts.home.path("layout"));
    let image_field = |option: &str| format!("image: {{ref: '{reference}', {option}}}");
    let script = format!(
        "echo $(id -un) $(id -gn) $(/setuid/id -u) $HOME; {PRINT_PRIVILEGES_SCRIPT}; \
         cat ~root/private || echo denied; touch /bin/new || echo denied; touch made-by-$USER"
    );
    let stdout = jobs.run(&image_field(""), &script);
    assert_eq!(
        stdout,
        format!(
            "ann ann {ANN_ID} {}\n{NO_PRIVILEGES_OUTPUT}\ndenied\ndenied\n",
            ann_home.display()
        )
    );
    let stdout = jobs.run(&image_field("root: true"), &script);
    assert_eq!(stdout, format!("root root 0 /root\n{NO_PRIVILEGES_OUTPUT}\nroot's\n"));
    for name in ["made-by-ann", "made-by-root"] {
        assert_eq!(
            hosts.home.work_dir().join(name).metadata().expect("the job created the file").uid(),
            ANN_ID
        );
    }
    let root_only_file = hosts.home.work_dir().join("root-only");
    fs::write(&root_only_file, "of the node's root\n").expect("a file can be written");
    set_mode(&root_only_file, 0o600);
    assert_eq!(jobs.run(&image_field("root: true"), "cat root-only || echo denied"), "denied\n");

    fs::write(ann_home.join("notes"), "").expect("a file can be written");
    let script = "touch ~/new && ls ~";
    assert_eq!(jobs.run(&image_field(""), script), "new\n");
    assert!(!ann_home.join("new").exists());
    assert_eq!(jobs.run(&image_field("home: true"), script), "new\nnotes\n");
    assert!(ann_home.join("new").exists());
    let job = jobs.submit(&format!("image: '{reference}'\nworkdir: {}", ann_home.display()), "ls");
    assert_eq!(jobs.await_success(&job), "new\nnotes\n");
    assert!(jobs.prepare_log(&job).contains("your home"), "{}", jobs.prepare_log(&job));
}

#[test]
fn image_files_and_docker_config_are_read_as_the_job_user() {
    let mut registry = Registry::new(&Network::address(hosts::USER_MACHINE));
    let (hosts, ann_home) = start_host_with_account_ann(&registry.trust_settings());
    registry.start();
    let jobs = JobRunner(&hosts.home);
    let layout = hosts.home.path("layout");
    let squashfs_path = hosts.home.path("app.sqsh");
    let files_dir = hosts.home.path("files").display().to_string();
    tar::Archive::new(&*Layer::busybox().into_tar())
        .unpack(&files_dir)
        .expect("the disk has free space");
    let squashfs_reference = squashfs_path.display().to_string();
    run_tool("mksquashfs", &[&files_dir, &squashfs_reference, "-quiet", "-no-progress"]);
    for (reference, path) in
        [(Image::busybox().write_layout(&layout), layout), (squashfs_reference, squashfs_path)]
    {
        let image_field = format!("image: '{reference}'");
        assert_eq!(jobs.run(&image_field, "id -un"), "ann\n");
        // The permissions are checked even though the node has cached the image by now.
        set_mode(&path, 0o700);
        jobs.assert_fails(&jobs.submit(&image_field, "true"), USER_FAULT_CAUSE, "is not readable");
    }

    let reference = registry.put_image("app:1", &Image::busybox_with_name("ours"));
    let image_field = format!("image: {{ref: '{reference}', docker_config: true}}");
    let config = ann_home.join(".docker/config.json");
    let credentials = json!({"username": REGISTRY_USER, "password": registry.password});
    let login = json!({"auths": {&registry.host_and_port: credentials}});
    fs::create_dir(ann_home.join(".docker")).expect("a directory can be created");
    fs::write(&config, login.to_string()).expect("a file can be written");
    set_mode(&config, 0o600);
    jobs.assert_fails(&jobs.submit(&image_field, "true"), USER_FAULT_CAUSE, "is not readable");
    chown(&config, Some(ANN_ID), Some(ANN_ID)).expect("the tests run as root");
    assert_eq!(jobs.run(&image_field, "cat /name"), "ours\n");
}

#[test]
fn private_directory_of_another_image_user_does_not_block_mounts_or_home() {
    let (hosts, _) = start_host_with_account_ann("");
    // Ubuntu images have such a home directory.
    let layer = Layer::new().directory_owned_by(1_000, "mnt/ubuntu", 0o750);
    let image =
        Image::busybox().with_layer(layer).with_config(json!({"Env": ["HOME=/mnt/ubuntu"]}));
    let reference = image.write_layout(&hosts.home.path("layout"));
    hosts.yard(&["mount", "create", "fast", "tmpfs"]).run_ok();
    for is_root in [false, true] {
        let fields = format!(
            "image: {{ref: '{reference}', root: {is_root}}}\n\
             mounts: [{{name: fast, path: /mnt/ubuntu/data}}]"
        );
        JobRunner(&hosts.home).run(&fields, "touch /mnt/ubuntu/data/new ~/new");
    }
}

#[test]
fn job_account_owns_the_files_of_the_image_user() {
    let (hosts, _) = start_host_with_account_ann("");
    let jobs = JobRunner(&hosts.home);
    let layer = Layer::new().text_file("etc/passwd", "app:x:1234:1234::/srv/app:/bin/sh\n");
    let layer = layer.directory_owned_by(1_234, "srv/app", 0o700).file("root-only", 0o600, "");
    let layer = layer.file_owned_by(1_234, "srv/app/private", 0o600, b"private\n");
    let layer = layer.file_owned_by(1_234, "srv/app/tool", 0o755, b"#!/bin/sh\nid -u\n");
    let image = Image::busybox().with_layer(layer);
    let image = image.with_config(json!({"User": "app", "WorkingDir": "/srv/app"}));
    let reference = image.write_layout(&hosts.home.path("layout"));
    let script =
        "./tool; echo more >>private; cat private; touch new; cat /root-only || echo denied";
    let job = jobs.submit(&format!("image: '{reference}'"), script);
    assert_eq!(jobs.await_success(&job), format!("{ANN_ID}\nprivate\nmore\ndenied\n"));
    assert!(jobs.prepare_log(&job).contains("own that user's files"), "{}", jobs.prepare_log(&job));
    let root_image_field = format!("image: {{ref: '{reference}', root: true}}");
    assert_eq!(jobs.run(&root_image_field, "touch new && cat /root-only && ./tool"), "0\n");

    // Ownership is remapped only inside the image, not for the node's files.
    let node_file = hosts.home.work_dir().join("node-file");
    fs::write(&node_file, "").expect("a file can be written");
    chown(&node_file, Some(1_234), Some(1_234)).expect("the tests run as root");
    set_mode(&node_file, 0o600);
    // The job ignores the image's `WorkingDir`, and so starts in the node's working directory.
    let node_workdir_field = format!("image: {{ref: '{reference}', use_workdir: false}}");
    assert_eq!(
        jobs.run(&node_workdir_field, "ls node-file; cat node-file || echo denied"),
        "node-file\ndenied\n"
    );
}

#[test]
fn image_file_can_be_stored_on_a_volume() {
    let temp_dir = tempfile::tempdir().expect("a directory can be created");
    let temp_path = |name: &str| temp_dir.path().join(name).display().to_string();
    // Jobs start as soon as the mount appears, so the files are copied before that.
    let mount_script = r#"#!/bin/sh -e
staged="$(dirname "$0")/staged"
mkdir -p "$staged"
mount -t tmpfs -o nosuid,nodev tmpfs "$staged"
cp -r "$YARD_VOLUME_SOURCE" "$staged"
mount --bind "$staged" "$1"
umount "$staged"
"#;
    fs::write(temp_path("copy"), mount_script).expect("a file can be written");
    set_mode(temp_path("copy").as_ref(), 0o755);
    Image::busybox_with_name("layout").write_layout(temp_path("images/layout").as_ref());
    let files = Layer::busybox().text_file("name", "squashed\n").into_tar();
    tar::Archive::new(&*files).unpack(temp_path("files")).expect("the disk has free space");
    run_tool(
        "mksquashfs",
        &[&temp_path("files"), &temp_path("images/app.sqsh"), "-quiet", "-no-progress"],
    );
    let (hosts, _) = start_host_with_account_ann(&format!(
        "volume_programs = [\"copy={}\"]\n",
        temp_path("copy")
    ));
    hosts
        .yard(&["mount", "create", "all", "custom", &temp_path("images"), "-O", "program=copy"])
        .run_ok();
    let jobs = JobRunner(&hosts.home);
    let image_on_volume = |reference: &str| {
        format!("image: '{reference}'\nmounts: [{{name: all, sub: images, path: /mnt/i}}]")
    };
    assert_eq!(jobs.run(&image_on_volume("oci:/mnt/i/layout"), "cat /name"), "layout\n");
    assert_eq!(jobs.run(&image_on_volume("/mnt/i/app.sqsh"), "cat /name"), "squashed\n");
    jobs.assert_fails(
        &jobs.submit(&image_on_volume("/mnt/i/no.sqsh"), "true"),
        USER_FAULT_CAUSE,
        "/mnt/i/no.sqsh does not exist",
    );
}

#[test]
fn files_in_the_working_directory_are_collected_as_the_user() {
    let (hosts, _) = start_host_with_account_ann("");
    let jobs = JobRunner(&hosts.home);
    let image = Image::busybox().with_config(json!({"WorkingDir": "/workspace"}));
    let reference = image.write_layout(&hosts.home.path("layout"));
    let read_job_file =
        |location: &str| hosts.home.yard(&["files", "cat", location]).run_ok().stdout;
    let user_image_field = format!("image: '{reference}'");
    let root_image_field = format!("image: {{ref: '{reference}', root: true}}");
    for fields in ["code: .", &user_image_field, &root_image_field] {
        let fields = format!("{fields}\noutputs: {{model: {{path: out}}}}");
        jobs.run(&fields, "mkdir out logs; echo w > out/w; echo l > logs/l");
        assert_eq!(
            read_job_file("last:model/w") + &read_job_file("last:workdir/logs/l"),
            "w\nl\n",
            "{fields}"
        );
    }
    // A symlink gives the job no access to a file that its user cannot read.
    let root_only_file = hosts.home.path("root-only");
    fs::write(&root_only_file, "root's\n").expect("a file can be written");
    set_mode(&root_only_file, 0o600);
    jobs.run("outputs: {model: {path: link}}", &format!("ln -s {} link", root_only_file.display()));
    let show_result = hosts.home.yard(&["show", "last"]).run_ok();
    assert!(show_result.stdout.contains("Permission denied"), "{show_result}");
}

#[test]
fn stacks_are_read_from_an_image_with_and_without_a_user_namespace() {
    let (hosts, _) = start_host_with_account_ann("");
    let layer = python_layer().text_file("opt/train.py", SLEEPING_PROGRAM);
    let reference = Image::busybox().with_layer(layer).write_layout(&hosts.home.path("layout"));
    for option in ["", "root: true"] {
        let job = JobRunner(&hosts.home).submit(
            &format!("image: {{ref: '{reference}', {option}}}"),
            "PYTHONHOME=/usr /opt/python/bin/python3 -S /opt/train.py; true",
        );
        await_stacks(&hosts.home, &job, &["rank 0 on n1 in load_batch at train.py:3", "sleeping"]);
    }
}

#[test]
fn snapshots_of_a_path_in_the_image_are_restored_for_a_user() {
    let (hosts, _) = start_host_with_account_ann("");
    let layer = Layer::new().directory("app", 0o755).directory("open", 0o777);
    let reference = Image::busybox().with_layer(layer).write_layout(&hosts.home.path("layout"));
    let jobs = [("root: true", "/app/out"), ("", "/open/out")].map(|(option, path)| {
        let job_file = format!(
            "image: {{ref: '{reference}', {option}}}\ncheckpoint: {{path: {path}}}\n\
             resources: {{cpus: 0.1, memory: 64MiB}}\nretry: {{user: 1, backoff: 0s..0s}}\n\
             shell: [/bin/sh, -c]\ncommand: |\n  cd /; [ ! -e {path} ] || \
             exec cat {path}/step-1\n  mkdir {path}; echo saved > {path}/step-1; exit 1\n"
        );
        fs::write(hosts.home.work_dir().join("job.yaml"), job_file).expect("the disk has space");
        hosts.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().to_string()
    });
    for job in jobs {
        hosts.yard(&["wait", &job]).run();
        let why = hosts.yard(&["why", &job]).run();
        assert_eq!(hosts.yard(&["logs", &job]).run_ok().stdout, "saved\n", "{why}");
    }
}
