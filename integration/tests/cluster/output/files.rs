//! Files of a job: lists, copies, and everything that a job may put in their place.

use crate::world::gate::Gate;
use crate::world::{Cluster, await_true, need_root};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

#[test]
fn files_are_listed_printed_and_copied_and_go_on_where_they_broke() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "files");
    let script = format!(
        "cd $YARD_JOB_TEMP; mkdir d; seq 200000 > d/big; echo small > f; ln -s f l; echo said; {}",
        gate.script()
    );
    let job = cluster.submit(&["--", "bash", "-c", &script]).to_string();
    gate.starts(0, 1);
    let big: String = (1..=200_000).map(|line| format!("{line}\n")).collect();
    let listed = |path: &str| {
        let list = cluster.json(&["files", "ls", &job, path]);
        let items = list["items"].as_array().cloned().unwrap_or_default();
        items.iter().map(|item| item["name"].as_str().expect("a name").to_string()).collect()
    };
    let listed: &dyn Fn(&str) -> Vec<String> = &listed;
    assert_eq!(listed(""), ["logs", "scratch"]);
    assert_eq!(listed("scratch"), ["d", "f", "l", "tmp"]);
    assert_eq!(listed("scratch/d"), ["big"]);
    assert!(listed("logs").contains(&"0.out".to_string()));
    let cat = |words: &[&str]| cluster.yard(&[&["files", "cat", &job], words].concat()).ok().out;
    assert_eq!(cat(&["logs/0.out"]), "said\n");
    assert_eq!(cat(&["scratch/d/big"]), big);
    assert_eq!(cat(&["scratch/f", "--offset", "2", "--len", "3"]), "all");
    let colon = format!("{job}:scratch/f");
    assert_eq!(cluster.yard(&["files", "cat", &colon]).ok().out, "small\n");
    // A copy that broke off goes on; what is of something else begins anew.
    let to = cluster.home.work().join("big");
    let part = cluster.home.work().join("big.part");
    for (before, goes_on) in [(&big[..100_000], true), ("something else", false)] {
        fs::write(&part, before).expect("a file can be written");
        let ran = cluster.yard(&["files", "get", &job, "scratch/d/big"]).ok();
        assert_eq!(ran.err.contains("resumed after"), goes_on, "{ran}");
        assert_eq!(fs::read_to_string(&to).expect("it is there"), big);
        assert!(!part.exists());
    }
    // A directory is downloaded with its links.
    // Asked again it goes on, and lies in no other place.
    let all = cluster.home.work().join("all");
    for _ in 0..2 {
        let ran = cluster.yard(&["files", "get", &job, "scratch", "all"]).ok();
        ran.says(&["3 files"]);
        assert!(!all.join("scratch").exists(), "{ran}");
    }
    cluster.yard(&["files", "get", &job, "scratch/d", "all/"]).ok();
    assert_eq!(fs::read_to_string(all.join("d/big")).expect("it is there"), big);
    assert_eq!(fs::read_to_string(all.join("f")).expect("it is there"), "small\n");
    assert!(all.join("tmp").is_dir() && all.join("l").is_symlink());
    cluster.yard(&["files", "get", &job, "scratch/d"]).ok();
    assert_eq!(fs::read_to_string(cluster.home.work().join("d/big")).expect("it is there"), big);
    cluster.yard(&["files", "get", &job, "scratch/none"]).exits(66);
    cluster.yard(&["files", "cat", &job, "scratch/none"]).exits(66);
    // The job has no output of this name.
    cluster.yard(&["files", "cat", &job, "output/x"]).exits(66);
    gate.open(0);
}

#[test]
fn files_go_to_a_job_that_runs_and_come_as_they_grow() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "put");
    let job = cluster.submit(&["--", "bash", "-c", &gate.script()]).to_string();
    gate.starts(0, 1);
    let local = cluster.home.work().join("data");
    fs::create_dir_all(local.join("sub")).expect("a folder can be made");
    let big: String = (1..=200_000).map(|line| format!("{line}\n")).collect();
    fs::write(local.join("sub/big"), &big).expect("there is room");
    fs::write(local.join("a"), "small").expect("there is room");
    let place = |path: &str| format!("{job}:{path}");
    let put = |to: &str| cluster.yard(&["files", "put", "data", &place(to)]);
    // Twice the same: it goes on, and lies in no other place.
    for _ in 0..2 {
        put("scratch/in").ok().says(&["2 files"]);
        cluster.yard(&["files", "ls", &place("scratch/in/data")]).exits(66);
    }
    put("scratch/in/").ok();
    for path in ["scratch/in/sub/big", "scratch/in/data/sub/big"] {
        assert!(cluster.yard(&["files", "cat", &place(path)]).ok().out == big, "{path}");
    }
    cluster.yard(&["files", "put", "data/a", &place("scratch/b")]).ok();
    assert_eq!(cluster.yard(&["files", "cat", &place("scratch/b")]).ok().out, "small");
    put("logs/a").exits(77);
    put("scratch/../a").exits(77);
    put("scratch/none/a").exits(66);
    put("").exits(64);

    let grown = cluster.home.work().join("grown");
    let followed = place("scratch/in/grown");
    let printed = cluster.home.path("printed");
    let to_file = format!("exec \"$@\" >{}", printed.display());
    let follow = cluster.yard(&["files", "follow", &followed]);
    let follow = follow.within(&["sh", "-c", &to_file, "sh"]).spawn();
    let prints = |text: &str| {
        await_true(text, || fs::read_to_string(&printed).is_ok_and(|printed| printed == text));
    };
    let write = |text: &str| {
        fs::write(&grown, text).expect("there is room");
        cluster.yard(&["files", "put", "grown", &place("scratch/in/")]).ok();
    };
    write("one\n");
    prints("one\n");
    // By another file of its name, which begins anew.
    write("two\n");
    prints("one\ntwo\n");
    let scratch = cluster.dev("n1").join(format!("jobs/{job}"));
    let scratch = fs::read_dir(scratch).expect("it is held").flatten().next().expect("it is one");
    let file = fs::OpenOptions::new().append(true).open(scratch.path().join("in/grown"));
    std::io::Write::write_all(&mut file.expect("it is there"), b"three\n").expect("there is room");
    prints("one\ntwo\nthree\n");
    gate.open(0);
    assert_eq!(follow.end().code, 0);
    put("scratch/in").exits(1).says(&["a running job"]);
}

#[test]
fn volumes_are_reached_by_a_node_as_the_caller_as_root() {
    need_root();
    let cluster = Cluster::start(1);
    let disk = cluster.home.path("disk");
    fs::create_dir(&disk).expect("a folder can be made");
    std::os::unix::fs::symlink("/etc", disk.join("out")).expect("a link can be made");
    let source = disk.display().to_string();
    cluster.yard(&["mount", "create", "sets", "local", &source]).ok();
    cluster.yard(&["mount", "create", "fixed", "local", &source, "--read-only"]).ok();
    fs::write(cluster.home.work().join("a"), "inside").expect("there is room");
    let files = |words: &[&str]| cluster.yard(&[&["files"], words].concat());
    files(&["put", "a", "mount:sets/"]).ok();
    assert_eq!(fs::read_to_string(disk.join("a")).expect("it came"), "inside");
    let listed = files(&["ls", "mount:fixed", "-o", "name"]).ok().out;
    assert_eq!(listed, "a\nout\n");
    files(&["get", "mount:fixed/a", "back"]).ok();
    let back = fs::read_to_string(cluster.home.work().join("back"));
    assert_eq!(back.expect("it came back"), "inside");
    files(&["put", "a", "mount:fixed/b"]).exits(77).says(&["read-only"]);
    files(&["cat", "mount:sets/out/passwd"]).exits(77);
    files(&["ls", "mount:none"]).exits(66);
    // With the rights of the account that the user has there, and no others.
    let users = cluster.json(&["user", "ls"]);
    let user = users["items"][0]["name"].as_str().expect("it has a name");
    cluster.yard(&["user", "set", user, "--unix", "nobody"]).ok();
    for (path, mode) in
        [(cluster.home.path(""), 0o711), (disk.join("a"), 0o600), (disk.clone(), 0o777)]
    {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("it is ours");
    }
    files(&["cat", "mount:sets/a"]).exits(77);
    files(&["put", "a", "mount:sets/c"]).ok();
    assert_ne!(fs::metadata(disk.join("c")).expect("it came").uid(), 0);
}

#[test]
fn what_a_job_puts_in_place_of_a_file_leads_nowhere() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "planted");
    let secret = cluster.home.path("secret");
    fs::write(&secret, "secret").expect("a file can be written");
    let script = format!(
        "cd $YARD_JOB_TEMP; ln -s {secret} link; mkfifo pipe; ln -s / root; mkdir sub; \
         mknod zero c 1 5 || true; ln -s sub/../../../../identity/identity.pem key; \
         python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind(\"sock\")' || true; {}",
        gate.script(),
        secret = secret.display()
    );
    let job = cluster.submit(&["--", "bash", "-c", &script]).to_string();
    gate.starts(0, 1);
    let link = secret.display().to_string();
    for path in
        ["link", "pipe", "zero", "sock", "sub", "key", "root/etc/passwd", "../../lock", &link]
    {
        let path = format!("scratch/{path}");
        let ran = cluster.yard(&["files", "cat", &job, &path]).run();
        assert!(ran.code != 0 && ran.out.is_empty(), "{path}: {ran}");
    }
    // Swapped while it is read: what comes is the one or an error, never what the link leads to.
    let scratch = fs::read_dir(cluster.dev("n1").join(format!("jobs/{job}"))).expect("it is held");
    let scratch = scratch.flatten().next().expect("its directory").path();
    let file = scratch.join("f");
    let other = scratch.join("g");
    let link = scratch.join("l");
    let over = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !over.load(std::sync::atomic::Ordering::Relaxed) {
                fs::write(&other, "plain").expect("a file can be written");
                fs::rename(&other, &file).expect("a file can be renamed");
                std::os::unix::fs::symlink(&secret, &link).expect("a link can be made");
                fs::rename(&link, &file).expect("a link can be renamed");
            }
        });
        for _ in 0..20 {
            let ran = cluster.yard(&["files", "cat", &job, "scratch/f"]).run();
            assert!(!ran.out.contains("secret"), "{ran}");
            assert!(ran.code != 0 || ran.out == "plain" || ran.out.is_empty(), "{ran}");
        }
        over.store(true, std::sync::atomic::Ordering::Relaxed);
    });
    gate.open(0);
    await_true("it has ended", || cluster.json(&["show", &job])["state"] == "Succeeded");
}
