//! Images on special nodes: with GPUs, with a small disk, or with an agent that does not run as
//! root.
//!
//! A Container Device Interface (CDI) file lists the devices, mounts and hooks that give a
//! container access to GPUs.

use super::environment::{NO_PRIVILEGES_OUTPUT, PRINT_PRIVILEGES_SCRIPT};
use super::{CLUSTER_FAULT_CAUSE, JobRunner, directory_entries, reconfigure_agent, set_mode};
use crate::world::cleanup_guard::CleanupGuard;
use crate::world::image::{Image, Layer, run_tool};
use crate::world::yard::{self, RunningCommand};
use crate::world::{Cluster, await_true};
use serde_json::json;
use std::fs;
use std::os::unix::fs::chown;
use std::path::Path;

/// The job field that selects the node that [`join_other_node`] starts.
const OTHER_NODE_SELECTOR: &str = "place: {only_nodes: [other]}";
const ONE_GPU_FIELD: &str = "resources: {gpus: 1}";
/// The uid and gid of the account `nobody`.
const NOBODY_ID: u32 = 65_534;

/// Starts a second node, named `other`, with its files in `directory`. The agent runs under the
/// command `wrapper`. `extra_settings` is appended to the agent's configuration file.
fn join_other_node(
    cluster: &Cluster,
    directory: &Path,
    wrapper: &[&str],
    extra_settings: &str,
) -> RunningCommand {
    let text = format!(
        "directory = {:?}\naddress = \"127.0.0.1\"\ncgroup = \"none\"\n\
         jobs_as_agent = true\nlisten = \"none\"\n{extra_settings}\n",
        directory.join("agent")
    );
    let config_file = directory.join("agent.toml").display().to_string();
    fs::write(&config_file, text).expect("a file can be written");
    // The built program may be in a directory that only root can enter, so the agent runs a copy.
    cluster.home.install(&yard::program());
    ["", "bin", "work"]
        .iter()
        .for_each(|relative_path| set_mode(&cluster.home.path(relative_path), 0o755));
    let agent_command = |args: &[&str]| {
        let args = [&["agent"], args, &["--config", &config_file]].concat();
        cluster.home.yard_with_program(&cluster.home.path("bin/yard"), &args).wrapped_in(wrapper)
    };
    let token = cluster.yard(&["node", "invite"]).run_ok().stdout;
    agent_command(&["join", &cluster.port.address(), "-", "--name", "other"])
        .input(&token)
        .run_ok();
    let agent_process = agent_command(&["run"]).spawn();
    await_true("the node is up", || cluster.json(&["node", "show", "other"])["state"] == "Up");
    agent_process
}

#[test]
fn an_agent_that_is_not_root_runs_images_and_their_cdi_hooks() {
    let cluster = Cluster::start(1);
    let jobs = JobRunner(&cluster.home);
    let node_dir = cluster.home.path("other");
    fs::create_dir(&node_dir).expect("a directory can be created");
    chown(&node_dir, Some(NOBODY_ID), Some(NOBODY_ID)).expect("the tests run as root");
    let user_flag = format!("--reuid={NOBODY_ID}");
    let group_flag = format!("--regid={NOBODY_ID}");
    let cdi_dir = cluster.home.path("cdi");
    write_cdi_files(&cdi_dir, "other");
    let gpu_settings = format!("gpus_fake = 1\n[images]\ncdi_dirs = [{cdi_dir:?}]");
    let _agent = join_other_node(
        &cluster,
        &node_dir,
        &["setpriv", &user_flag, &group_flag, "--clear-groups"],
        &gpu_settings,
    );
    jobs.set_unix_account("nobody");
    let lower_layer = Layer::new().text_file("a/gone", "").text_file("a/emptied/old", "");
    // Even the owner cannot write to a directory with this mode.
    let lower_layer = lower_layer.directory("a/readonly", 0o555).text_file("a/readonly/kept", "");
    // In a layer, the *whiteout* `.wh.NAME` deletes a file of the lower layers, and `.wh..wh..opq`
    // empties a directory.
    let upper_layer =
        Layer::new().text_file("a/.wh.gone", "").text_file("a/emptied/.wh..wh..opq", "");
    let image = Image::busybox().with_layer(lower_layer).with_layer(upper_layer);
    let reference = image.write_layout(&cluster.home.path("layout"));
    let script = format!(
        "id -u; {PRINT_PRIVILEGES_SCRIPT}; touch /a/new; find /a -type f | sort; cat /hooked"
    );
    for (runs_as_root_user, uid) in [(false, NOBODY_ID), (true, 0)] {
        let fields = format!(
            "image: {{ref: '{reference}', root: {runs_as_root_user}}}\n\
             {OTHER_NODE_SELECTOR}\n{ONE_GPU_FIELD}"
        );
        let stdout = jobs.run(&fields, &script);
        assert_eq!(
            stdout,
            format!("{uid}\n{NO_PRIVILEGES_OUTPUT}\n/a/new\n/a/readonly/kept\nran\n")
        );
    }
    // The writable layer of an image is `top`, in the shim's directory.
    await_true("the writable layers are removed", || {
        directory_entries(&node_dir.join("agent/shims"))
            .iter()
            .all(|shim| !shim.join("top").exists())
    });
    cluster.yard(&["image", "rm", &reference, "--node", "other"]).run_ok();
    await_true("the cached layers are removed", || {
        directory_entries(&node_dir.join("agent/cache/images"))
            .iter()
            .all(|store| directory_entries(store).is_empty())
    });
}

/// The mount point of a small tmpfs. Dropping the value unmounts it.
struct TmpfsMount(String);

impl Drop for TmpfsMount {
    fn drop(&mut self) {
        // The result is ignored: a panic here would hide the test's own failure.
        let _ = std::process::Command::new("umount").args(["-l", &self.0]).status();
    }
}

#[test]
fn image_larger_than_the_disk_fails_only_its_own_job() {
    let cluster = Cluster::start(1);
    let jobs = JobRunner(&cluster.home);
    let disks = cluster.home.path("disks");
    let _guard = CleanupGuard::for_mounts(disks.as_os_str());
    let mount_point = disks.join("small").display().to_string();
    let _tmpfs = TmpfsMount(mount_point.clone());
    fs::create_dir_all(&mount_point).expect("a directory can be created");
    run_tool("mount", &["-t", "tmpfs", "-o", "size=48m,mode=755", "tmpfs", &mount_point]);
    let no_op_wrapper = ["env"];
    let _agent = join_other_node(&cluster, mount_point.as_ref(), &no_op_wrapper, "gpus = false");
    let image_field = |name: &str, image: Image| {
        format!("image: '{}'\n{OTHER_NODE_SELECTOR}", image.write_layout(&cluster.home.path(name)))
    };
    let large_image =
        Image::busybox().with_layer(Layer::new().file("large", 0o644, vec![1; 50 << 20]));
    jobs.assert_fails(
        &jobs.submit(&image_field("large", large_image), "true"),
        CLUSTER_FAULT_CAUSE,
        "not enough disk space",
    );
    assert_eq!(
        jobs.run(&image_field("small", Image::busybox_with_name("small")), "cat /name"),
        "small\n"
    );
}

/// A CDI hook that appends its argument and environment to `/hooked` in the image. Like NVIDIA's
/// `update-ldcache`, it finds the image through the OCI bundle, creates five namespaces, and mounts
/// `/proc` in the image.
const HOOK_SCRIPT: &str = r#"#!/bin/sh
bundle=$(sed 's/.*"bundle": *"\([^"]*\)".*/\1/')
root=$(sed 's/.*"path": *"\([^"]*\)".*/\1/' "$bundle/config.json")
unshare --uts --ipc --net --pid --fork --mount-proc="$root/proc" true || exit
echo "$1" $(tr '\0' ' ' </proc/$$/environ) >>"$root/hooked"
"#;

/// Writes a CDI file for three GPUs to `directory`, with a fake driver library and a hook.
fn write_cdi_files(directory: &Path, node_name: &str) {
    let driver = directory.join("driver");
    let hook = directory.join("hook");
    fs::create_dir(directory).expect("a directory can be created");
    fs::write(&driver, "driver\n").expect("a file can be written");
    fs::write(&hook, HOOK_SCRIPT).expect("a file can be written");
    set_mode(&hook, 0o755);
    let device_node = |name: &str| json!({"path": format!("/dev/{name}"), "hostPath": "/dev/zero"});
    let gpu = |number: u8| {
        let edits = json!({"deviceNodes": [device_node(&format!("nvidia{number}"))]});
        json!({"name": format!("GPU-fake-{node_name}-{number}"), "containerEdits": edits})
    };
    let library = "/usr/lib/libcuda.so.1";
    let spec = json!({
        "cdiVersion": "0.5.0",
        "kind": "nvidia.com/gpu",
        "devices": [gpu(0), gpu(1), gpu(2)],
        "containerEdits": {
            "env": ["FROM_CDI=yes"],
            "deviceNodes": [device_node("nvidiactl")],
            "mounts": [
                {"hostPath": driver, "containerPath": library, "options": ["ro", "bind"]},
                {"hostPath": directory, "containerPath": "/tmp/nvidia-mps"},
            ],
            "hooks": [{"hookName": "createContainer", "path": hook, "args": ["hook", "ran"]}],
        },
    });
    fs::write(directory.join("nvidia.json"), spec.to_string()).expect("a file can be written");
}

/// The agent setting that gives jobs in images access to additional host devices. `/dev/fuse` takes
/// the place of devices such as that of GPUDirect Storage.
const EXTRA_DEVICES_SETTING: &str = "devices = ['/dev/fus*', '/dev/absent']\n";

/// A cluster whose node has three fake GPUs and a CDI file, and the `image` field for its jobs.
fn start_with_gpus() -> (Cluster, String) {
    let cluster = Cluster::start(1);
    let cdi_dir = cluster.home.path("cdi");
    write_cdi_files(&cdi_dir, "n1");
    reconfigure_agent(&cluster, |settings| {
        let other_lines: Vec<&str> =
            settings.lines().filter(|line| !line.starts_with("gpus")).collect();
        format!(
            "gpus_fake = 3\ngpu_ids = \"uuid\"\n{}\n\
             [images]\ncdi_dirs = [{cdi_dir:?}]\n{EXTRA_DEVICES_SETTING}",
            other_lines.join("\n")
        )
    });
    let image = Image::busybox().with_config(json!({"Env": ["FROM_IMAGE=yes"]}));
    let image_field = format!("image: '{}'", image.write_layout(&cluster.home.path("layout")));
    (cluster, image_field)
}

#[test]
fn job_in_an_image_gets_the_driver_and_only_its_own_gpu_devices() {
    let (cluster, image_field) = start_with_gpus();
    let jobs = JobRunner(&cluster.home);
    let cdi_dir = cluster.home.path("cdi");
    let script = "echo $CUDA_VISIBLE_DEVICES; ls /dev | grep nvidia | xargs; echo $FROM_CDI; \
                  cat /usr/lib/libcuda.so.1 /hooked; head -c 3 /dev/nvidiactl | wc -c; \
                  test -w /usr/lib/libcuda.so.1 && echo >>/usr/lib/libcuda.so.1; true";
    for gpu_count in [1, 2] {
        let stdout = jobs.run(&format!("{image_field}\nresources: {{gpus: {gpu_count}}}"), script);
        let (visible_gpus, remaining_lines) =
            stdout.split_once('\n').expect("the job printed several lines");
        let mut gpu_numbers: Vec<_> =
            visible_gpus.split(',').map(|uuid| uuid.replace("GPU-fake-n1-", "")).collect();
        gpu_numbers.sort();
        assert_eq!(gpu_numbers.len(), gpu_count, "{stdout}");
        let gpu_devices = format!("nvidia{}", gpu_numbers.join(" nvidia"));
        assert_eq!(
            remaining_lines,
            format!("{gpu_devices} nvidiactl\nyes\ndriver\nran\n3\n"),
            "{stdout}"
        );
    }
    assert_eq!(fs::read_to_string(cdi_dir.join("driver")).expect("the driver exists"), "driver\n");
    let script = "ls /dev /usr/lib / | grep -E 'nvidia|cuda|hooked'; echo \"[$FROM_CDI]\"; \
                  test -c /dev/fuse";
    assert_eq!(jobs.run(&image_field, script), "[]\n", "a job without GPUs must see no driver");
}

#[test]
fn gpu_job_in_an_image_reads_the_nccl_configuration_of_its_node() {
    let cluster = Cluster::start(1);
    let jobs = JobRunner(&cluster.home);
    let node_dir = cluster.home.path("other");
    let added_files = node_dir.join("etc");
    fs::create_dir_all(&added_files).expect("a directory can be created");
    let config = "NCCL_TOPO_FILE=/etc/topo.xml\nNCCL_GRAPH_FILE=/etc/private.xml\n";
    for (name, text, mode) in [
        ("nccl.conf", config, 0o644),
        ("topo.xml", "<system/>\n", 0o666),
        ("private.xml", "", 0o600),
    ] {
        fs::write(added_files.join(name), text).expect("a file can be written");
        set_mode(&added_files.join(name), mode);
    }
    let cdi_dir = cluster.home.path("cdi");
    write_cdi_files(&cdi_dir, "other");
    let add_files_to_etc = format!(
        "mount -t overlay overlay -o lowerdir=/etc,upperdir={0}/etc,workdir=$(mktemp -dp {0}) /etc \
         && exec \"$@\"",
        node_dir.display()
    );
    let wrapper = ["unshare", "--mount", "sh", "-c", &add_files_to_etc, "sh"];
    let settings = format!("gpus_fake = 1\n[images]\ncdi_dirs = [{cdi_dir:?}]");
    let _agent = join_other_node(&cluster, &node_dir, &wrapper, &settings);
    let reference = Image::busybox().write_layout(&cluster.home.path("layout"));
    let fields = format!("image: '{reference}'\n{OTHER_NODE_SELECTOR}");
    let script = "cat /etc/nccl.conf /etc/topo.xml; \
                  (: >>/etc/topo.xml) || test -e /etc/private.xml || echo protected";
    let stdout = jobs.run(&format!("{fields}\n{ONE_GPU_FIELD}"), script);
    assert_eq!(stdout, format!("{config}<system/>\nprotected\n"));
    jobs.run(&fields, "test ! -e /etc/nccl.conf");
}

#[test]
fn volume_cannot_replace_files_that_root_uses_to_set_up_an_image() {
    let (cluster, image_field) = start_with_gpus();
    let jobs = JobRunner(&cluster.home);
    let empty_dir = cluster.home.path("empty");
    fs::create_dir(&empty_dir).expect("a directory can be created");
    cluster.yard(&["mount", "create", "empty", "local", &empty_dir.to_string_lossy()]).run_ok();
    let fields_with_volume_at = |path: &Path| {
        format!("{image_field}\nresources: {{gpus: 1}}\nmounts: [{{name: empty, path: {path:?}}}]")
    };
    // The volume hides the CDI file, the driver and the hook from the job, but not from root.
    let script = "cat /usr/lib/libcuda.so.1 /hooked /tmp/nvidia-mps/driver";
    assert_eq!(
        jobs.run(&fields_with_volume_at(&cluster.home.path("cdi")), script),
        "driver\nran\ndriver\n"
    );
    let default_shims_mount = "mounts=[{name: empty, path: /var/lib/yard/agent/shims}]";
    let refusal =
        cluster.yard(&["submit", "--dry-run", "--set", default_shims_mount, "--", "true"]).run();
    assert!(
        refusal.exit_code != 0 && refusal.stderr.contains("the agent's own files"),
        "{refusal}"
    );
    let job = jobs.submit(&fields_with_volume_at(&cluster.dev_path("n1").join("shims")), "true");
    jobs.wait(&job);
    assert!(jobs.prepare_log(&job).contains("would hide the agent's own files"));
}
