//! Nodes that lack a path which other nodes have, such as a network share that is not mounted.
//!
//! The suffix `_as_root` in a test's name only means that the test must run as root.

use crate::world::image::Image;
use crate::world::{Cluster, await_true, require_root};
use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// A wrapper script that hides the share under an empty tmpfs, and then runs its arguments.
const HIDE_SHARE_SCRIPT: &str = r#"mount -t tmpfs none "$SHARE" && exec "$0" "$@""#;
/// A wrapper script that runs its arguments without mounting anything.
const PASSTHROUGH_SCRIPT: &str = r#"exec "$0" "$@""#;
/// A node selector that allows every node: an empty list restricts nothing.
const ANY_NODE: &str = "place.only_nodes=[]";
/// The only subdirectory of the share.
const EXISTING_SUBDIRECTORY: &str = "ann";

/// A cluster whose node `n1` has its own mount namespace, and a directory that acts as a network
/// share.
struct ShareFixture {
    cluster: Cluster,
    share_dir: PathBuf,
}

impl ShareFixture {
    /// Starts a cluster, and restarts `n1` through `wrapper_script`, in a new mount namespace.
    fn new(node_count: u16, wrapper_script: &str) -> ShareFixture {
        require_root();
        let cluster = Cluster::start(node_count);
        let share = cluster.home.path("share");
        fs::create_dir_all(share.join(EXISTING_SUBDIRECTORY)).expect("a directory can be created");
        cluster.kill("n1");
        let unshare_wrapper =
            ["unshare", "--mount", "--propagation", "private", "sh", "-c", wrapper_script];
        cluster
            .yard(&["dev", "--detach"])
            .env("SHARE", &share)
            .wrapped_in(&unshare_wrapper)
            .run_ok();
        ShareFixture { cluster, share_dir: share }
    }

    /// Runs a command in the mount namespace of `n1`, with the share's path as its last argument.
    fn run_on_n1_with_share(&self, args: &[&str]) {
        let agent_pid = self.cluster.daemon("n1").pid.to_string();
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &agent_pid]).args(args).arg(&self.share_dir);
        assert!(command.status().expect("nsenter can be started").success(), "{args:?}");
    }

    /// Submits a job whose working directory is a subdirectory of the share.
    fn submit(&self, subdirectory: &str, flags: &[&str]) -> u64 {
        let workdir = self.share_dir.join(subdirectory).display().to_string();
        self.cluster.submit(&[&["--workdir", &workdir], flags, &["--", "true"]].concat())
    }

    fn attempt_count(&self, job: u64) -> usize {
        let attempts = self.cluster.json(&["show", &job.to_string(), "--attempts"]);
        attempts["items"].as_array().expect("attempts").len()
    }

    /// Returns the text of `yard node show n1`.
    fn show_n1(&self) -> String {
        self.cluster.yard(&["node", "show", "n1"]).run_ok().stdout
    }
}

#[test]
fn node_is_avoided_only_while_its_share_is_missing_as_root() {
    let fixture = ShareFixture::new(3, HIDE_SHARE_SCRIPT);
    let cluster = &fixture.cluster;
    let jobs: Vec<u64> = (0..24).map(|_| fixture.submit(EXISTING_SUBDIRECTORY, &[])).collect();
    for job in &jobs {
        assert_eq!(cluster.wait(*job), 0, "job {job}");
    }
    let retry_count: usize = jobs.iter().map(|job| fixture.attempt_count(*job) - 1).sum();
    // Only the jobs that were placed on n1 before the other nodes answered the path check are
    // retried.
    assert!((1..=8).contains(&retry_count), "{retry_count} attempts on a node without the share");
    let expected_problem = format!("{} is empty, and others have it", fixture.share_dir.display());
    await_true("n1 reports the missing path", || fixture.show_n1().contains(&expected_problem));
    let node_list = cluster.yard(&["node", "ls"]).run_ok().stdout;
    assert!(node_list.contains("Missing"), "{node_list}");
    let doctor = cluster.yard(&["doctor"]).run().stdout;
    assert!(doctor.contains(&expected_problem), "{doctor}");

    // A path that no node has is the user's mistake, so the job fails without a retry.
    let misspelled_job = fixture.submit("tpyo", &[]);
    assert_ne!(cluster.wait(misspelled_job), 0);
    assert_eq!(fixture.attempt_count(misspelled_job), 1);

    // Unmounting the tmpfs reveals the share, as if the share had just been mounted.
    fixture.run_on_n1_with_share(&["umount"]);
    await_true("n1 has the share", || !fixture.show_n1().contains("Missing"));
    let job_on_n1 = fixture.submit(EXISTING_SUBDIRECTORY, &["--set", "place.only_nodes=[n1]"]);
    assert_eq!(cluster.wait(job_on_n1), 0);
}

#[test]
fn job_is_retried_on_a_node_that_has_its_input_as_root() {
    let fixture = ShareFixture::new(2, HIDE_SHARE_SCRIPT);
    let cluster = &fixture.cluster;
    let submit = |subdirectory: &str, node_selector: &str| {
        let input = format!("inputs.dataset={}/{subdirectory}", fixture.share_dir.display());
        cluster.submit(&["--set", &input, "--set", node_selector, "--", "true"])
    };
    let jobs: Vec<u64> = (0..6).map(|_| submit(EXISTING_SUBDIRECTORY, ANY_NODE)).collect();
    for job in &jobs {
        assert_eq!(cluster.wait(*job), 0, "job {job}");
    }
    let misspelled_job = submit("tpyo", ANY_NODE);
    assert_ne!(cluster.wait(misspelled_job), 0);
    assert_eq!(
        fixture.attempt_count(misspelled_job),
        1,
        "an input that no node has must cause no retry"
    );
}

#[test]
fn job_in_an_image_is_retried_on_a_node_that_has_its_workdir_as_root() {
    let fixture = ShareFixture::new(2, HIDE_SHARE_SCRIPT);
    let cluster = &fixture.cluster;
    let image = Image::busybox().write_layout(&cluster.home.path("layout"));
    let submit = |directory: &str, node_selector: &str| {
        fixture.submit(directory, &["--image", &image, "--set", node_selector])
    };
    // While n2 is busy, the first attempt starts on the node without the share.
    let exclusive_on_n2 = ["--set", "place.only_nodes=[n2]", "--set", "exclusive=true"];
    let blocking_job = cluster.submit(&[&exclusive_on_n2[..], &["--", "sleep", "1000"]].concat());
    await_true("n2 is busy", || cluster.job(blocking_job)["state"] == "Running");
    let job = submit(EXISTING_SUBDIRECTORY, ANY_NODE);
    await_true("the first attempt has failed", || {
        let attempts = cluster.yard(&["show", &job.to_string(), "--attempts"]).run_ok().stdout;
        attempts.contains("PrepareFailed(Workdir)")
    });
    cluster.yard(&["cancel", &blocking_job.to_string()]).run_ok();
    assert_eq!((cluster.wait(job), fixture.attempt_count(job)), (0, 2));

    let misspelled_job = submit("tpyo", "place.only_nodes=[n2]");
    assert_ne!(cluster.wait(misspelled_job), 0);
    assert_eq!(cluster.job(misspelled_job)["cause"]["text"], "PrepareFailed(Workdir)");
    assert_eq!(fixture.attempt_count(misspelled_job), 1);
}

#[test]
fn node_accepts_no_jobs_while_a_required_path_of_its_pool_is_missing_as_root() {
    let fixture = ShareFixture::new(1, PASSTHROUGH_SCRIPT);
    let cluster = &fixture.cluster;
    let share = fixture.share_dir.display().to_string();
    cluster.yard(&["pool", "set", "default", "--needs", &share]).run_ok();
    let expected_problem =
        format!("{share} has nothing mounted, and the pool needs it, accepts no new jobs");
    await_true("n1 reports the missing mount", || fixture.show_n1().contains(&expected_problem));
    let job = cluster.submit(&["--", "true"]);
    let why = cluster.yard(&["why", &job.to_string()]).run_ok().stdout;
    assert!(why.contains("1 unhealthy"), "{why}");
    fixture.run_on_n1_with_share(&["mount", "-t", "tmpfs", "none"]);
    assert_eq!(cluster.wait(job), 0);
    let pool = cluster.json(&["pool", "show", "default"]);
    assert_eq!(pool["needs"][0].as_str(), Some(&*share));
    cluster.yard(&["pool", "set", "default", "--needs", ""]).run_ok();
    assert_eq!(cluster.json(&["pool", "show", "default"])["needs"][0].as_str(), None);
}
