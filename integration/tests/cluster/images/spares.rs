//! A spare pulls a job's image before it is needed.

use super::{JobRunner, private_image_field};
use crate::repair::{await_spare, count_log_lines, lose_node};
use crate::world::image::Image;
use crate::world::process::Process;
use crate::world::registry::Registry;
use crate::world::{Cluster, await_some, await_true};
use std::fs;

#[test]
#[ignore = "slow: needs a registry and two nodes"]
fn a_spare_takes_over_without_pulling_the_private_image_again() {
    let cluster = Cluster::start(2);
    let mut registry = Registry::new("127.0.0.1");
    registry.start();
    for node in ["n1", "n2"] {
        let file = cluster.dev_path(&format!("{node}.toml"));
        let settings = fs::read_to_string(&file).expect("the configuration file exists");
        fs::write(&file, settings + &registry.trust_settings()).expect("a file can be written");
        cluster.kill(node);
    }
    cluster.start_stopped_daemons();
    let jobs = JobRunner(&cluster.home);
    jobs.store_credentials(&registry);
    let image = Image::busybox_with_name("pinned");
    let fields =
        format!("{}\nspares: 1", private_image_field(&registry.put_image("app:1", &image)));
    let script = "cat /name; [ $YARD_ATTEMPT != 1 ] || exec sleep 6001";
    let submission = jobs.job_command("submit", &fields, script);
    // `JobRunner` disables retries, but this job needs one to move to the spare.
    let job_file = cluster.home.work_dir().join("job.yaml");
    let job_yaml = fs::read_to_string(&job_file).expect("the file exists");
    fs::write(&job_file, job_yaml.replace("retry: none\n", "")).expect("a file can be written");
    let job = submission.run_ok().stdout.trim().to_string();
    let job_id = job.parse().expect("it is an id");
    let (running_node, spare) = await_spare(&cluster, job_id, /* former_spare */ "");
    await_true("the spare has prefetched", || {
        count_log_lines(&cluster, &spare, "prefetched the job's data") == 1
    });
    let rank = await_some("the rank runs", || {
        let is_rank = |process: &Process| process.command_line().trim() == "sleep 6001";
        cluster.daemon(&running_node).tree().into_iter().find(is_rank)
    });

    // From here on, no other source has the image.
    registry.kill();
    lose_node(&cluster, &running_node, rank);
    assert_eq!(jobs.await_success(&job), "pinned\n");
}
