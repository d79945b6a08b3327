//! What ranks find in an image: no privilege, and all that they have without one.

use super::{Jobs, entries};
use crate::world::gate::Gate;
use crate::world::image::Image;
use crate::world::{Cluster, await_true, private_folder};
use std::fs;

/// Prints what a process may do beyond its files.
pub(super) const PRIVILEGES: &str =
    "grep -E '^(Cap(Prm|Eff|Amb)|NoNewPrivs)' /proc/self/status | cut -f 2 | tr -s 0 | xargs";
/// What that prints without any capability, and without a way to get one.
pub(super) const NONE: &str = "0 0 0 1";

/// A cluster, and the reference of an image in a file.
fn start() -> (Cluster, String) {
    let cluster = Cluster::start(1);
    let reference = Image::named("inside").write_layout(&cluster.home.path("layout"));
    (cluster, reference)
}

#[test]
fn ranks_have_no_privilege_and_see_of_the_node_what_programs_count_on() {
    let (cluster, reference) = start();
    let jobs = Jobs(&cluster.home);
    let image = format!("image: '{reference}'");
    assert_eq!(jobs.output(&image, &format!("id -u; {PRIVILEGES}")), format!("0\n{NONE}\n"));
    let devices = "fd full null ptmx pts random shm stderr stdin stdout tty urandom zero\n";
    assert_eq!(jobs.output(&image, "ls /dev | xargs; head -c 1 /dev/zero >/dev/null"), devices);
    let options = "for at in /sys /proc/sys; do grep \" $at \" /proc/mounts | tail -n 1; done";
    assert_eq!(jobs.output(&image, options).matches(" ro,").count(), 2);
    let layout = cluster.home.path("layout");
    let keys = cluster.dev("coordinator");
    for hidden in [layout, keys, "/usr/bin/env".into()] {
        jobs.output(&image, &format!("test ! -e {}", hidden.display()));
    }
    let network = fs::read_link("/proc/self/ns/net").expect("it has one");
    let names = fs::read_to_string("/etc/hosts").expect("the machine has names");
    let told = jobs.output(&image, "readlink /proc/self/ns/net; cat /etc/hosts");
    assert_eq!(told.trim(), format!("{}\n{names}", network.display()).trim());

    let shm = "touch /dev/shm/a /tmp/a && df -m /dev/shm | awk 'NR == 2 { print $2 }'";
    assert_eq!(jobs.output(&image, shm), "32\n", "as much as its memory");
    let sized = format!("image: {{ref: '{reference}', shm_size: 8MiB}}");
    assert_eq!(jobs.output(&sized, shm), "8\n");
}

#[test]
fn a_job_has_its_code_secrets_inputs_outputs_and_prepare_in_an_image() {
    let (cluster, reference) = start();
    let jobs = Jobs(&cluster.home);
    let work = cluster.home.work();
    let data = cluster.home.path("data/set");
    fs::write(work.join("train.sh"), "echo code\n").expect("a file can be written");
    fs::write(&data, "input\n").expect("a file can be written");
    cluster.yard(&["secret", "set", "key"]).input("secret").ok();
    let fields = format!(
        "image: '{reference}'\ncode: .\nsecrets: {{FILE: key, VALUE: {{secret: key, as: env}}}}\n\
         inputs: {{set: {}}}\noutputs: [model]\nprepare: cp /name /prepared\n",
        data.display()
    );
    let script = "sh train.sh; echo $(cat $FILE) $VALUE; cat $YARD_INPUT_SET /prepared; \
                  touch $YARD_JOB_TEMP/a && cp /name $YARD_OUTPUT_MODEL/weights";
    let job = jobs.submit(&fields, script);
    assert_eq!(jobs.end(&job), "code\nsecret secret\ninput\ninside\n");
    assert_eq!(
        cluster.yard(&["files", "cat", &format!("{job}:model/weights")]).ok().out,
        "inside\n"
    );
    let fields = format!("image: '{reference}'\ninputs: {{model: '{job}:model'}}");
    assert_eq!(jobs.output(&fields, "cat $YARD_INPUT_MODEL/weights"), "inside\n");
}

#[test]
fn volumes_are_where_the_job_wants_them_in_an_image() {
    let (cluster, reference) = start();
    let jobs = Jobs(&cluster.home);
    let [disk, runs, sets] = ["disk", "runs", "sets"].map(|name| cluster.home.path(name));
    [&disk, &runs, &sets].into_iter().for_each(|folder| private_folder(folder));
    let source = disk.display().to_string();
    cluster.yard(&["mount", "create", "runs", "local", &source]).ok();
    cluster.yard(&["mount", "create", "sets", "local", &source, "--read-only"]).ok();
    let fields = format!(
        "image: '{reference}'\nenv: {{RUNS: {runs:?}, SETS: {sets:?}}}\n\
         mounts: [{{name: runs, path: {runs:?}}}, {{name: sets, path: {sets:?}}}]"
    );
    let script = "cp /name $RUNS/a; cat $SETS/a; touch $SETS/b || echo closed";
    assert_eq!(jobs.output(&fields, script), "inside\nclosed\n");
    assert_eq!(entries(&disk), [disk.join("a")]);

    // The image itself may lie on one.
    Image::named("shared").write_layout(&disk.join("layout"));
    let fields = fields.replace(&reference, &format!("oci:{}/layout", sets.display()));
    assert_eq!(jobs.output(&fields, "cat /name"), "shared\n");
}

#[test]
fn exec_reports_and_the_limit_of_the_disk_work_in_an_image() {
    let (cluster, reference) = start();
    let jobs = Jobs(&cluster.home);
    let gate = Gate::new(&cluster, "held");
    let saved = cluster.home.path("saved");
    fs::create_dir(&saved).expect("a folder can be made");
    let fields = format!(
        "image: '{reference}'\nworkdir: {}\ncheckpoint: {{dir: {}, mode: published}}",
        gate.folder().display(),
        saved.display()
    );
    let script = "echo written >/new; cp /name $YARD_CHECKPOINT_DIR/a; \
                  yard report --checkpoint a --step 7 --wait || exit 9";
    let job = jobs.submit(&fields, &format!("{script}; {}", gate.script()));
    gate.only_process(0);
    assert_eq!(jobs.show(&job)["checkpoint"]["step"], 7);
    let beside = format!("cat /name /new; {PRIVILEGES}; exit 3");
    let ran = cluster.yard(&["exec", &job, "--", "sh", "-c", &beside]).exits(3);
    assert_eq!(ran.out, format!("inside\nwritten\n{NONE}\n"));
    // Without a command it is the shell that the image has.
    assert_eq!(cluster.yard(&["exec", &job]).input("cat /name\n").ok().out, "inside\n");
    gate.open(0);
    jobs.end(&job);

    let fields = format!("image: '{reference}'\nresources: {{disk: 4MiB}}");
    let job = jobs.submit(&fields, "head -c 8000000 /dev/zero >/large; sleep 1000");
    jobs.wait(&job);
    assert_eq!(jobs.show(&job)["cause"]["kind"], "DiskFull");
    await_true("what it wrote is gone", || {
        entries(&cluster.dev("n1/shims")).iter().all(|shim| !shim.join("top").exists())
    });
}

#[test]
fn what_people_stumble_over_in_an_image_is_explained_or_works() {
    let cluster = Cluster::start(1);
    let image = Image::busybox().configured(serde_json::json!({"WorkingDir": "/app"}));
    let reference = image.write_layout(&cluster.home.path("layout"));
    let yard =
        |verb, words: &[&str]| cluster.yard(&[&[verb, "--image", &reference], words].concat());
    for failing in [&["--", "sh", "train.sh"][..], &["--", "false"]] {
        let ran = yard("run", failing).run();
        assert_eq!(ran.err.matches("ranks start in /app").count(), 1, "{ran}");
    }
    let prepared = ["--set", "prepare=echo a", "--", "true"];
    yard("run", &prepared).exits(125).says(&["the image has no bash"]);
    yard("run", &[&["--set", "shell=[/bin/sh, -c]"], &prepared[..]].concat()).ok();

    let job = yard("submit", &["--", "sleep", "1000"]).ok().out.trim().to_string();
    let exec = |words: &[&str]| cluster.yard(&[&["exec", &job], words].concat()).run();
    await_true("it runs", || exec(&["--", "true"]).code == 0);
    assert_eq!(exec(&["--", "echo a | cat"]).out, "a\n");
    let ran = exec(&["--pty", "--", "tty && : <>/dev/ptmx"]);
    assert!(ran.code == 0 && ran.out.starts_with("/dev/pts/"), "{ran}");
    cluster.yard(&["cancel", &job]).ok();
}

#[test]
fn metrics_are_reported_and_read_from_files_in_an_image() {
    let (cluster, reference) = start();
    let jobs = Jobs(&cluster.home);
    for file in ["/m.jsonl", "/tmp/m.jsonl"] {
        let fields = format!("image: '{reference}'\nmetrics: {{file: {file}}}");
        let job =
            jobs.submit(&fields, &format!("yard report a=1 --step=4 && echo {{b:2}} >{file}"));
        jobs.end(&job);
        assert_eq!(jobs.show(&job)["metrics"], serde_json::json!({"a": 1.0, "b": 2.0}));
    }
}

#[test]
fn a_batch_worker_runs_in_an_image() {
    let (cluster, reference) = start();
    let jobs = Jobs(&cluster.home);
    let work = cluster.home.work();
    std::fs::write(work.join("in.txt"), "a").unwrap();
    let batch = "code: .\nbatch: {items: in.txt, output: out}";
    let script = r#"read line; echo '{"id": 1, "results": [7]}'"#;
    jobs.end(&jobs.submit(&format!("image: '{reference}'\n{batch}"), script));
    let results = std::fs::read_to_string(work.join("out/results.jsonl")).unwrap();
    assert_eq!(results, "{\"item\":\"a\",\"result\":7}\n");
}
