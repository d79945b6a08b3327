//! Nodes that are unlike others: with GPUs, with a small disk, with an agent that is not root.

use super::inside::{NONE, PRIVILEGES};
use super::{FAILED, Jobs, configure, entries, set_mode};
use crate::world::guard::Guard;
use crate::world::image::{Image, Layer, tool};
use crate::world::yard::{self, Running};
use crate::world::{Cluster, await_true};
use serde_json::json;
use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;

/// What makes a job run on the node of [`join`].
const THERE: &str = "place: {only_nodes: [other]}";
const ONE_GPU: &str = "resources: {gpus: 1}";
const NOBODY: u32 = 65_534;

/// Starts a further node, whose agent has its directory in `folder` and is run by `within`. `gpus`
/// is the end of its settings.
fn join(cluster: &Cluster, folder: &Path, within: &[&str], gpus: &str) -> Running {
    let text = format!(
        "directory = {:?}\naddress = \"127.0.0.1\"\ncgroup = \"none\"\n\
         jobs_as_agent = true\nlisten = \"none\"\n{gpus}\n",
        folder.join("agent")
    );
    let settings = folder.join("agent.toml").display().to_string();
    fs::write(&settings, text).expect("a file can be written");
    // The one that was built may lie where root alone gets.
    cluster.home.install(&yard::program());
    ["", "bin", "work"].iter().for_each(|part| set_mode(&cluster.home.path(part), 0o755));
    let agent = |words: &[&str]| {
        let words = [&["agent"], words, &["--config", &settings]].concat();
        cluster.home.yard_of(&cluster.home.path("bin/yard"), &words).within(within)
    };
    let token = cluster.yard(&["node", "invite"]).ok().out;
    agent(&["join", &cluster.port.address(), "-", "--name", "other"]).input(&token).ok();
    let running = agent(&["run"]).spawn();
    await_true("the node is up", || cluster.json(&["node", "show", "other"])["state"] == "Up");
    running
}

#[test]
fn an_agent_that_is_not_root_runs_images_and_their_cdi_hooks() {
    let cluster = Cluster::start(1);
    let jobs = Jobs(&cluster.home);
    let folder = cluster.home.path("other");
    fs::create_dir(&folder).expect("a folder can be made");
    chown(&folder, Some(NOBODY), Some(NOBODY)).expect("the tests run as root");
    let user = format!("--reuid={NOBODY}");
    let group = format!("--regid={NOBODY}");
    let cdi = cluster.home.path("cdi");
    describe_gpus(&cdi, "other");
    let gpus = format!("gpus_fake = 1\n[images]\ncdi_dirs = [{cdi:?}]");
    let _agent = join(&cluster, &folder, &["setpriv", &user, &group, "--clear-groups"], &gpus);
    jobs.run_as("nobody");
    let lower = Layer::new().text("a/gone", "").text("a/emptied/old", "");
    // Even its owner cannot write to such a directory.
    let lower = lower.directory("a/sealed", 0o555).text("a/sealed/kept", "");
    let upper = Layer::new().text("a/.wh.gone", "").text("a/emptied/.wh..wh..opq", "");
    let image = Image::busybox().with(lower).with(upper);
    let reference = image.write_layout(&cluster.home.path("layout"));
    let script = format!("id -u; {PRIVILEGES}; touch /a/new; find /a -type f | sort; cat /hooked");
    for (as_root, user) in [(false, NOBODY), (true, 0)] {
        let fields = format!("image: {{ref: '{reference}', root: {as_root}}}\n{THERE}\n{ONE_GPU}");
        let told = jobs.output(&fields, &script);
        assert_eq!(told, format!("{user}\n{NONE}\n/a/new\n/a/sealed/kept\nran\n"));
    }
    await_true("what they wrote is gone", || {
        entries(&folder.join("agent/shims")).iter().all(|shim| !shim.join("top").exists())
    });
    cluster.yard(&["image", "rm", &reference, "--node", "other"]).ok();
    await_true("the layers are gone", || {
        entries(&folder.join("agent/cache/images")).iter().all(|store| entries(store).is_empty())
    });
}

/// A small file system in memory.
struct Disk(String);

impl Drop for Disk {
    fn drop(&mut self) {
        // A second panic would hide the first.
        let _ = std::process::Command::new("umount").args(["-l", &self.0]).status();
    }
}

#[test]
fn an_image_that_is_larger_than_the_disk_fails_alone() {
    let cluster = Cluster::start(1);
    let jobs = Jobs(&cluster.home);
    let disks = cluster.home.path("disks");
    let _guard = Guard::of_mounts(disks.as_os_str());
    let disk = Disk(disks.join("small").display().to_string());
    fs::create_dir_all(&disk.0).expect("a folder can be made");
    tool("mount", &["-t", "tmpfs", "-o", "size=48m,mode=755", "tmpfs", &disk.0]);
    let _agent = join(&cluster, disk.0.as_ref(), &["env"], "gpus = false");
    let field = |name: &str, image: Image| {
        format!("image: '{}'\n{THERE}", image.write_layout(&cluster.home.path(name)))
    };
    let large = Image::busybox().with(Layer::new().file("large", 0o644, vec![1; 50 << 20]));
    jobs.fails(&jobs.submit(&field("large", large), "true"), FAILED, "not enough disk space");
    assert_eq!(jobs.output(&field("small", Image::named("small")), "cat /name"), "small\n");
}

/// Leaves its variables in the image. Like NVIDIA's `update-ldcache`, it finds the image through
/// the bundle, creates five namespaces, and mounts `/proc` there.
const HOOK: &str = r#"#!/bin/sh
bundle=$(sed 's/.*"bundle": *"\([^"]*\)".*/\1/')
root=$(sed 's/.*"path": *"\([^"]*\)".*/\1/' "$bundle/config.json")
unshare --uts --ipc --net --pid --fork --mount-proc="$root/proc" true || exit
echo "$1" $(tr '\0' ' ' </proc/$$/environ) >>"$root/hooked"
"#;

/// A file of the Container Device Interface in a folder, with a driver and a hook beside it.
fn describe_gpus(folder: &Path, node_name: &str) {
    let driver = folder.join("driver");
    let hook = folder.join("hook");
    fs::create_dir(folder).expect("a folder can be made");
    fs::write(&driver, "driver\n").expect("a file can be written");
    fs::write(&hook, HOOK).expect("a file can be written");
    set_mode(&hook, 0o755);
    let node = |name: &str| json!({"path": format!("/dev/{name}"), "hostPath": "/dev/zero"});
    let gpu = |number: u8| {
        let edits = json!({"deviceNodes": [node(&format!("nvidia{number}"))]});
        json!({"name": format!("GPU-fake-{node_name}-{number}"), "containerEdits": edits})
    };
    let library = "/usr/lib/libcuda.so.1";
    let spec = json!({
        "cdiVersion": "0.5.0",
        "kind": "nvidia.com/gpu",
        "devices": [gpu(0), gpu(1), gpu(2)],
        "containerEdits": {
            "env": ["OF_CDI=yes"],
            "deviceNodes": [node("nvidiactl")],
            "mounts": [
                {"hostPath": driver, "containerPath": library, "options": ["ro", "bind"]},
                {"hostPath": folder, "containerPath": "/tmp/nvidia-mps"},
            ],
            "hooks": [{"hookName": "createContainer", "path": hook, "args": ["hook", "ran"]}],
        },
    });
    fs::write(folder.join("nvidia.json"), spec.to_string()).expect("a file can be written");
}

/// The FUSE device is a mock of those for IMEX, GDRCopy and GDS.
const DEVICES: &str = "devices = ['/dev/fus*', '/dev/absent']\n";

/// A cluster whose node has three fake GPUs and a CDI file, and the `image` field for its jobs.
fn with_gpus() -> (Cluster, String) {
    let cluster = Cluster::start(1);
    let cdi = cluster.home.path("cdi");
    describe_gpus(&cdi, "n1");
    configure(&cluster, |old| {
        let kept: Vec<&str> = old.lines().filter(|line| !line.starts_with("gpus")).collect();
        format!("gpus_fake = 3\n{}\n[images]\ncdi_dirs = [{cdi:?}]\n{DEVICES}", kept.join("\n"))
    });
    let image = Image::busybox().configured(json!({"Env": ["OF_IMAGE=yes"]}));
    let image = format!("image: '{}'", image.write_layout(&cluster.home.path("layout")));
    (cluster, image)
}

#[test]
fn an_image_gets_the_devices_and_the_driver_of_its_gpus_and_of_no_others() {
    let (cluster, image) = with_gpus();
    let jobs = Jobs(&cluster.home);
    let cdi = cluster.home.path("cdi");
    let script = "echo $CUDA_VISIBLE_DEVICES; ls /dev | grep nvidia | xargs; echo $OF_CDI; \
                  cat /usr/lib/libcuda.so.1 /hooked; head -c 3 /dev/nvidiactl | wc -c; \
                  test -w /usr/lib/libcuda.so.1 && echo >>/usr/lib/libcuda.so.1; true";
    for count in [1, 2] {
        let told = jobs.output(&format!("{image}\nresources: {{gpus: {count}}}"), script);
        let (granted, rest) = told.split_once('\n').expect("it has lines");
        let mut own: Vec<_> = granted.split(',').map(|it| it.replace("GPU-fake-n1-", "")).collect();
        own.sort();
        assert_eq!(own.len(), count, "{told}");
        let devices = own.join(" nvidia");
        assert_eq!(rest, format!("nvidia{devices} nvidiactl\nyes\ndriver\nran\n3\n"), "{told}");
    }
    assert_eq!(fs::read_to_string(cdi.join("driver")).expect("it is there"), "driver\n");
    let script = "ls /dev /usr/lib / | grep -E 'nvidia|cuda|hooked'; echo \"[$OF_CDI]\"; \
                  test -c /dev/fuse";
    assert_eq!(jobs.output(&image, script), "[]\n", "it has no GPU");
}

#[test]
fn a_volume_replaces_no_file_that_root_reads_or_executes_for_an_image() {
    let (cluster, image) = with_gpus();
    let jobs = Jobs(&cluster.home);
    let empty = cluster.home.path("empty");
    fs::create_dir(&empty).expect("a directory can be created");
    cluster.yard(&["mount", "create", "empty", "local", &empty.to_string_lossy()]).ok();
    let over = |path: &Path| {
        format!("{image}\nresources: {{gpus: 1}}\nmounts: [{{name: empty, path: {path:?}}}]")
    };
    // The volume hides the CDI file, the driver and the hook from the job, but not from root.
    let script = "cat /usr/lib/libcuda.so.1 /hooked /tmp/nvidia-mps/driver";
    assert_eq!(jobs.output(&over(&cluster.home.path("cdi")), script), "driver\nran\ndriver\n");
    let usual = "mounts=[{name: empty, path: /var/lib/yard/agent/shims}]";
    let refused = cluster.yard(&["submit", "--dry-run", "--set", usual, "--", "true"]).run();
    assert!(refused.code != 0 && refused.err.contains("the agent's own files"), "{refused}");
    let job = jobs.submit(&over(&cluster.dev("n1").join("shims")), "true");
    jobs.wait(&job);
    assert!(jobs.notes(&job).contains("would hide the agent's own files"));
}
