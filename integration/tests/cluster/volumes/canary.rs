//! A secret that a volume and a job use, and whose value the test knows: nothing shows it but what
//! is meant to.

use crate::secrets::{hex, hits};
use crate::world::gate::Gate;
use crate::world::process::{Process, started_with};
use crate::world::ssh_server::SshServer;
use crate::world::{Cluster, await_true};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use yard_agent_base::paths::Paths;

/// Where a node keeps in memory what is told in confidence: of its volumes, and of its jobs.
fn memory(cluster: &Cluster) -> [PathBuf; 3] {
    let volumes = Paths::new(cluster.dev("n1")).volumes();
    let of_volumes = volumes.parent().expect("it has one").to_path_buf();
    let own = of_volumes.file_name().expect("it has one").to_string_lossy().into_owned();
    // Where /run is no memory, /dev/shm is.
    let of_jobs = |place| Path::new(place).join(format!("yard-secrets-{own}"));
    [of_volumes, of_jobs("/run"), of_jobs("/dev/shm")]
}

#[test]
fn what_a_volume_and_a_job_use_is_in_no_list_log_answer_file_or_backup() {
    let cluster = Cluster::start(1);
    let server = SshServer::start(&cluster);
    let share = cluster.home.path("share");
    fs::create_dir(&share).expect("a folder can be made");
    server.volume(&cluster, "share", &share, &[]);
    let key = server.take_key();
    // Lines of its secret part: the others are much the same in every key.
    let lines: Vec<String> = key.lines().skip(3).take(2).map(str::to_string).collect();
    assert!(lines.len() == 2 && lines.iter().all(|line| line.len() > 60));
    let in_hex = lines.iter().map(|line| hex(line.as_bytes()));
    let texts: Vec<String> = lines.iter().cloned().chain(in_hex).collect();
    let shows = |text: &str| texts.iter().any(|one| text.contains(one));

    let gate = Gate::new(&cluster, "held");
    let script: String = gate.script().lines().map(|line| format!("  {line}\n")).collect();
    let job = format!(
        "mounts: [{{name: share, path: share}}]\n\
         secrets: {{KEY: ssh-key, TOKEN: {{secret: ssh-key, as: env}}}}\ncommand: |\n  \
         printf %s \"$TOKEN\" | cmp - \"$KEY\" || exit 1\n  \
         cp /dev/null \"$YARD_JOB_MOUNT_ROOT/share/began\"\n{script}"
    );
    fs::write(cluster.home.work().join("held.yaml"), job).expect("a file can be written");
    let job = cluster.submit(&["held.yaml"]);
    let rank = gate.only_process(0);
    assert!(share.join("began").exists(), "it has both");

    let saved = cluster.home.path("backup").display().to_string();
    cluster.yard(&["cluster", "snapshot", "save", &saved]).ok();
    let id = job.to_string();
    let answers: [&[&str]; 9] = [
        &["show", &id],
        &["why", &id],
        &["logs", &id],
        &["logs", &id, "--prepare"],
        &["ls"],
        &["node", "show", "n1"],
        &["mount", "show", "share"],
        &["secret", "ls"],
        &["cluster", "snapshot", "show", &saved],
    ];
    for words in answers {
        for format in [&[][..], &["-o", "json"]] {
            let answer = cluster.yard(&[words, format].concat()).run();
            assert!(!shows(&answer.out) && !shows(&answer.err), "{answer}");
        }
    }
    let memory = memory(&cluster);
    let places = [cluster.home.path(""), memory[0].clone()];
    let others = places.iter().flat_map(|place| started_with(place));
    // What the rank starts is a copy of it for a moment.
    let is_of_rank = |one: &Process| *one == rank || one.parent() == Some(rank);
    for process in others.filter(|one| !is_of_rank(one)) {
        let variables = fs::read(format!("/proc/{}/environ", process.pid)).unwrap_or_default();
        let told = process.words() + &String::from_utf8_lossy(&variables);
        assert!(!shows(&told), "{}", process.words());
    }
    // What clients and the job read is in memory, for them alone.
    let open: Vec<String> = memory.iter().flat_map(|place| hits(place, &texts)).collect();
    assert!(open.len() >= 2, "the search finds nothing where it is: {open:?}");
    for path in &open {
        let mode = fs::metadata(path).expect("it was read").permissions().mode();
        assert_eq!(mode & 0o077, 0, "{path} is for more than one user");
    }
    assert_eq!(hits(&cluster.home.path(""), &texts), Vec::<String>::new());

    gate.open(0);
    assert_eq!(cluster.wait(job), 0);
    for place in &memory {
        await_true(&format!("{} is gone", place.display()), || !place.exists());
    }
}
