//! A spare fetches a job's code, Python packages and newest checkpoint before it is needed.

use super::{requirements_text, uv_path, write_greet_wheels, write_work_file};
use crate::repair::{await_spare, count_log_lines, lose_node};
use crate::world::process::{Process, await_pids};
use crate::world::{COORDINATOR, Cluster, await_true};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The `former_spare` argument of [`await_spare`] that accepts any spare.
const NO_FORMER_SPARE: &str = "";

/// Saves a checkpoint in the first attempt, and prints it in the second.
const TRAINING_SCRIPT: &str = r#"greet
if [ $YARD_ATTEMPT != 1 ]; then cat $YARD_RESUME_FROM/weights; exit; fi
mkdir $YARD_CHECKPOINT_DIR/step-7; echo trained > $YARD_CHECKPOINT_DIR/step-7/weights
yard report --checkpoint $YARD_CHECKPOINT_DIR/step-7 --step 7
echo $$ > $DIR/rank.pid; exec sleep 600"#;

/// Submits a job with one node and one spare. The job installs a package through a wrapper of `uv`,
/// which first runs the shell code `uv_hook`. In the hook and in `script`, `$DIR` is the test's
/// home directory.
fn submit(cluster: &Cluster, uv_hook: &str, flags: &[&str], script: &str) -> u64 {
    let wheels = cluster.home.work_dir().join("wheels");
    let programs = cluster.home.path("uv-wrapper");
    for directory in [&wheels, &programs] {
        fs::create_dir(directory).expect("the disk has space");
    }
    write_greet_wheels(&wheels);
    write_work_file(cluster, "requirements.txt", requirements_text("greet<2").as_bytes());
    let uv = programs.join("uv");
    fs::write(&uv, format!("#!/bin/sh\n{uv_hook}\nexec {} \"$@\"\n", uv_path().display()))
        .expect("the disk has space");
    fs::set_permissions(&uv, Permissions::from_mode(0o755)).expect("the mode can be changed");
    let path_variable = format!("PATH={}:/usr/bin:/bin", programs.display());
    let directory_variable = format!("DIR={}", cluster.home.path("").display());
    let resource_flags = ["submit", "--cpus", "1", "--memory", "1GiB", "--set", "spares=1"];
    let code_flags = ["--code", ".", "--set", "python=requirements.txt", "--set", "stop.grace=0s"];
    let env_flags = ["--env", &path_variable, "--env", &directory_variable];
    let command = ["--", "sh", "-ec", script];
    let args = [&resource_flags[..], &code_flags, &env_flags, flags, &command].concat();
    cluster.yard(&args).run_ok().stdout.trim().parse().expect("the job's id is printed")
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn has_prefetch_directory(cluster: &Cluster, node: &str) -> bool {
    let shim_dirs = entries(&cluster.dev_path(node).join("shims"));
    shim_dirs.iter().any(|path| path.to_string_lossy().contains("/shims/spare-"))
}

/// The inodes of the code bundles that a node has cached.
fn code_bundle_inodes(cluster: &Cluster, node: &str) -> Vec<u64> {
    let trees = entries(&cluster.dev_path(node).join("cache/trees/0"));
    let files = trees.iter().flat_map(|tree| entries(tree));
    let bundles = files.filter(|file| file.to_string_lossy().contains("/archive-"));
    bundles.map(|bundle| bundle.metadata().expect("the bundle exists").ino()).collect()
}

#[test]
fn a_spare_takes_over_with_the_code_packages_and_checkpoint_that_it_has_prefetched() {
    let cluster = Cluster::start(3);
    let uv_hook = "case \" $* \" in *' install '*) echo $YARD_CODE_DIR >> $DIR/installs; esac";
    let job = submit(&cluster, uv_hook, &["--set", "checkpoint.mode=published"], TRAINING_SCRIPT);
    let rank = Process::find(await_pids(&cluster.home.path("rank.pid"), 1)[0]).expect("it runs");
    let durable_copies = || {
        let mut copies = entries(&cluster.dev_path(COORDINATOR).join("outputs"));
        copies.retain(|copy| copy.extension().is_some_and(|extension| extension == "pack"));
        copies
    };
    let (running_node, first_spare) = await_spare(&cluster, job, NO_FORMER_SPARE);
    let await_prefetch = |spare: &str| {
        await_true("the spare has prefetched", || {
            count_log_lines(&cluster, spare, "prefetched the job's data") == 1
        });
    };
    await_prefetch(&first_spare);
    await_true("the checkpoint is durable", || !durable_copies().is_empty());

    // Replace the spare once the checkpoint is durable. The new spare must fetch the checkpoint,
    // although no further checkpoint event occurs.
    cluster.yard(&["node", "drain", &first_spare, "--reason", "fan"]).run_ok();
    await_true("the former spare has cleaned up", || {
        !has_prefetch_directory(&cluster, &first_spare)
    });
    let (_, spare) = await_spare(&cluster, job, &first_spare);
    await_prefetch(&spare);
    await_true("the spare has the checkpoint", || {
        !crate::managed_checkpoints::checkpoint_archives(&cluster.dev_path(&spare)).is_empty()
    });
    assert_eq!(entries(&cluster.dev_path(&spare).join("logs")), [] as [PathBuf; 0]);
    let read_installs = || fs::read_to_string(cluster.home.path("installs")).expect("uv has run");
    let installs = read_installs();
    assert!(installs.contains(&format!("/{spare}/shims/spare-")), "{installs}");
    let bundle_inodes = code_bundle_inodes(&cluster, &spare);
    assert_eq!(bundle_inodes.len(), 1);

    // Remove all other copies of the checkpoint, so that only the prefetched one can be restored.
    cluster.kill(&first_spare);
    durable_copies().iter().for_each(|copy| fs::remove_file(copy).expect("the copy exists"));
    lose_node(&cluster, &running_node, rank);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(cluster.yard(&["logs", &job.to_string()]).run_ok().stdout, "greet 1.0\ntrained\n");
    assert_eq!(read_installs(), installs, "the packages are not installed again");
    assert_eq!(code_bundle_inodes(&cluster, &spare), bundle_inodes);
    await_true("the spare has cleaned up", || !has_prefetch_directory(&cluster, &spare));
}

#[test]
fn a_failed_or_hung_prefetch_harms_nothing_and_leaves_no_process() {
    let cluster = Cluster::start(2);
    cluster.yard(&["secret", "set", "--workspace=default", "index"]).input("s3cret-token").run_ok();
    // On the spare, `uv` fails at first. Later it hangs, waiting for a child process that has
    // detached with `setsid`.
    let uv_hook = r#"case $YARD_CODE_DIR in */shims/spare-*)
        echo $TOKEN | tee $DIR/token >&2
        [ -e $DIR/hang ] || exit 1
        setsid sleep 600 & echo $! >> $DIR/hung.pids; wait;; esac"#;
    let secret_flags = ["--set", "secrets={TOKEN: {secret: index, as: env}}"];
    let job = submit(&cluster, uv_hook, &secret_flags, "echo $$ > $DIR/rank.pid; exec sleep 600");
    let rank = Process::find(await_pids(&cluster.home.path("rank.pid"), 1)[0]).expect("it runs");
    let (_, spare) = await_spare(&cluster, job, NO_FORMER_SPARE);
    await_true("the failure is logged", || {
        count_log_lines(&cluster, &spare, "the Python package installer failed") > 0
    });
    assert_eq!(fs::read_to_string(cluster.home.path("token")).unwrap(), "s3cret-token\n");
    assert_eq!(count_log_lines(&cluster, &spare, "s3cret-token"), 0);

    cluster.kill(&spare);
    fs::write(cluster.home.path("hang"), "").expect("the disk has space");
    let restart_and_await_hang = |hang_count: usize| {
        cluster.start_stopped_daemons();
        let pids = await_pids(&cluster.home.path("hung.pids"), hang_count);
        Process::find(pids[hang_count - 1]).expect("the process hangs")
    };
    let hung_process = restart_and_await_hang(1);
    cluster.kill(&spare);
    hung_process.await_exit();
    let hung_process = restart_and_await_hang(2);
    assert!(rank.is_alive());
    assert_eq!(await_spare(&cluster, job, NO_FORMER_SPARE).1, spare);

    cluster.yard(&["cancel", &job.to_string()]).run_ok();
    hung_process.await_exit();
    await_true("the spare has cleaned up", || !has_prefetch_directory(&cluster, &spare));
}
