//! `yard files`: listing, downloading and uploading, and safety against symlinks and special files.

use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::{Cluster, await_true, require_root};
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

/// The only rank of each job in these tests.
const FIRST_RANK: u32 = 0;
/// The exit code with which an opened gate lets its job succeed.
const SUCCESS_EXIT_CODE: u8 = 0;

#[test]
fn files_are_listed_printed_and_downloaded_with_resumption() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "files");
    let script = format!(
        "cd $YARD_JOB_TEMP; mkdir d; seq 200000 > d/big; echo small > f; ln -s f l; echo hello; {}",
        gate.script()
    );
    let job = cluster.submit(&["--", "bash", "-c", &script]).to_string();
    gate.await_rank_starts(FIRST_RANK, 1);
    let big_content: String = (1..=200_000).map(|line| format!("{line}\n")).collect();
    let list_names = |path: &str| -> Vec<String> {
        let list = cluster.json(&["files", "ls", &job, path]);
        let items = list["items"].as_array().cloned().unwrap_or_default();
        items
            .iter()
            .map(|item| item["name"].as_str().expect("a file has a name").to_string())
            .collect()
    };
    assert_eq!(list_names(""), ["logs", "scratch"]);
    assert_eq!(list_names("scratch"), ["d", "f", "l", "tmp"]);
    assert_eq!(list_names("scratch/d"), ["big"]);
    assert!(list_names("logs").contains(&"0.out".to_string()));
    let cat =
        |args: &[&str]| cluster.yard(&[&["files", "cat", &job], args].concat()).run_ok().stdout;
    assert_eq!(cat(&["logs/0.out"]), "hello\n");
    assert_eq!(cat(&["scratch/d/big"]), big_content);
    assert_eq!(cat(&["scratch/f", "--offset", "2", "--len", "3"]), "all");
    let colon_syntax = format!("{job}:scratch/f");
    assert_eq!(cluster.yard(&["files", "cat", &colon_syntax]).run_ok().stdout, "small\n");
    // An interrupted download resumes, unless the partial file has other content.
    let destination = cluster.home.work_dir().join("big");
    let partial_file = cluster.home.work_dir().join("big.yard-part");
    for (partial_content, should_resume) in
        [(&big_content[..100_000], true), ("something else", false)]
    {
        fs::write(&partial_file, partial_content).expect("a file can be written");
        let result = cluster.yard(&["files", "get", &job, "scratch/d/big"]).run_ok();
        assert_eq!(result.stderr.contains("resumed after"), should_resume, "{result}");
        assert_eq!(fs::read_to_string(&destination).expect("the path exists"), big_content);
        assert!(!partial_file.exists());
    }
    // A directory is downloaded with its symlinks. Repeating the command reuses the same
    // destination, instead of nesting a second copy in it.
    let scratch_copy = cluster.home.work_dir().join("all");
    for _ in 0..2 {
        let result = cluster.yard(&["files", "get", &job, "scratch", "all"]).run_ok();
        // The files are `d/big`, `f` and the symlink `l`.
        result.assert_stderr_has(&["3 files"]);
        assert!(!scratch_copy.join("scratch").exists(), "{result}");
    }
    cluster.yard(&["files", "get", &job, "scratch/d", "all/"]).run_ok();
    assert_eq!(
        fs::read_to_string(scratch_copy.join("d/big")).expect("the path exists"),
        big_content
    );
    assert_eq!(fs::read_to_string(scratch_copy.join("f")).expect("the path exists"), "small\n");
    assert!(scratch_copy.join("tmp").is_dir() && scratch_copy.join("l").is_symlink());
    cluster.yard(&["files", "get", &job, "scratch/d"]).run_ok();
    assert_eq!(
        fs::read_to_string(cluster.home.work_dir().join("d/big")).expect("the path exists"),
        big_content
    );
    cluster.yard(&["files", "get", &job, "scratch/none"]).run_expecting(exit_code::NOT_FOUND);
    cluster.yard(&["files", "cat", &job, "scratch/none"]).run_expecting(exit_code::NOT_FOUND);
    // The job has no output of this name.
    cluster.yard(&["files", "cat", &job, "output/x"]).run_expecting(exit_code::NOT_FOUND);
    gate.open_with_exit_code(SUCCESS_EXIT_CODE);
}

#[test]
fn files_are_uploaded_to_a_running_job_and_followed_as_they_grow() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "put");
    let job = cluster.submit(&["--", "bash", "-c", &gate.script()]).to_string();
    gate.await_rank_starts(FIRST_RANK, 1);
    let local_directory = cluster.home.work_dir().join("data");
    fs::create_dir_all(local_directory.join("sub")).expect("a directory can be created");
    let big_content: String = (1..=200_000).map(|line| format!("{line}\n")).collect();
    fs::write(local_directory.join("sub/big"), &big_content).expect("the disk has space");
    fs::write(local_directory.join("a"), "small").expect("the disk has space");
    let job_path = |path: &str| format!("{job}:{path}");
    let put_data_dir =
        |destination: &str| cluster.yard(&["files", "put", "data", &job_path(destination)]);
    // Repeating an upload reuses the same destination, instead of nesting a second copy in it.
    for _ in 0..2 {
        put_data_dir("scratch/in").run_ok().assert_stderr_has(&["2 files"]);
        cluster
            .yard(&["files", "ls", &job_path("scratch/in/data")])
            .run_expecting(exit_code::NOT_FOUND);
    }
    put_data_dir("scratch/in/").run_ok();
    for path in ["scratch/in/sub/big", "scratch/in/data/sub/big"] {
        assert!(
            cluster.yard(&["files", "cat", &job_path(path)]).run_ok().stdout == big_content,
            "{path}"
        );
    }
    cluster.yard(&["files", "put", "data/a", &job_path("scratch/b")]).run_ok();
    assert_eq!(cluster.yard(&["files", "cat", &job_path("scratch/b")]).run_ok().stdout, "small");
    put_data_dir("logs/a").run_expecting(exit_code::DENIED);
    put_data_dir("scratch/../a").run_expecting(exit_code::DENIED);
    put_data_dir("scratch/none/a").run_expecting(exit_code::NOT_FOUND);
    put_data_dir("").run_expecting(exit_code::USAGE);

    let growing_file = cluster.home.work_dir().join("grown");
    let followed_path = job_path("scratch/in/grown");
    let stdout_file = cluster.home.path("printed");
    let redirect_script = format!("exec \"$@\" >{}", stdout_file.display());
    let follow_command = cluster.yard(&["files", "follow", &followed_path]);
    let follower = follow_command.wrapped_in(&["sh", "-c", &redirect_script, "sh"]).spawn();
    let await_printed = |text: &str| {
        await_true(text, || fs::read_to_string(&stdout_file).is_ok_and(|printed| printed == text));
    };
    let replace_followed_file = |text: &str| {
        fs::write(&growing_file, text).expect("the disk has space");
        cluster.yard(&["files", "put", "grown", &job_path("scratch/in/")]).run_ok();
    };
    replace_followed_file("one\n");
    await_printed("one\n");
    // An upload replaces the file, so the follower reads the new file from its start.
    replace_followed_file("two\n");
    await_printed("one\ntwo\n");
    let node_data_dir = cluster.dev_path("n1");
    let job_directory = node_data_dir.join(format!("jobs/{job}"));
    let scratch_dir_entry = fs::read_dir(job_directory)
        .expect("the job has a directory")
        .flatten()
        .next()
        .expect("the job has a scratch directory");
    let file = fs::OpenOptions::new().append(true).open(scratch_dir_entry.path().join("in/grown"));
    std::io::Write::write_all(&mut file.expect("the file exists"), b"three\n")
        .expect("a file can be written");
    await_printed("one\ntwo\nthree\n");
    gate.open_with_exit_code(SUCCESS_EXIT_CODE);
    assert_eq!(follower.wait().exit_code, 0);
    put_data_dir("scratch/in")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["a running job"]);
}

#[test]
fn volume_files_are_accessed_with_the_callers_permissions_when_the_agent_runs_as_root() {
    require_root();
    let cluster = Cluster::start(1);
    let volume_directory = cluster.home.path("disk");
    fs::create_dir(&volume_directory).expect("a directory can be created");
    // `out` is a symlink that leads out of the volume.
    std::os::unix::fs::symlink("/etc", volume_directory.join("out")).expect("a link can be made");
    let source = volume_directory.display().to_string();
    cluster.yard(&["mount", "create", "writable", "local", &source]).run_ok();
    cluster.yard(&["mount", "create", "readonly", "local", &source, "--read-only"]).run_ok();
    fs::write(cluster.home.work_dir().join("a"), "inside").expect("the disk has space");
    let yard_files = |args: &[&str]| cluster.yard(&[&["files"], args].concat());
    yard_files(&["put", "a", "mount:writable/"]).run_ok();
    assert_eq!(
        fs::read_to_string(volume_directory.join("a")).expect("the file was uploaded"),
        "inside"
    );
    let listing = yard_files(&["ls", "mount:readonly", "-o", "name"]).run_ok().stdout;
    assert_eq!(listing, "a\nout\n");
    yard_files(&["get", "mount:readonly/a", "downloaded"]).run_ok();
    let downloaded_content = fs::read_to_string(cluster.home.work_dir().join("downloaded"));
    assert_eq!(downloaded_content.expect("the file was downloaded"), "inside");
    yard_files(&["put", "a", "mount:readonly/b"])
        .run_expecting(exit_code::DENIED)
        .assert_stderr_has(&["read-only"]);
    yard_files(&["cat", "mount:writable/out/passwd"]).run_expecting(exit_code::DENIED);
    yard_files(&["ls", "mount:none"]).run_expecting(exit_code::NOT_FOUND);
    // Access has the permissions of the user's Unix account, and no others.
    let users = cluster.json(&["user", "ls"]);
    let user = users["items"][0]["name"].as_str().expect("a user has a name");
    cluster.yard(&["user", "set", user, "--unix", "nobody"]).run_ok();
    for (path, mode) in [
        (cluster.home.path(""), 0o711),
        (volume_directory.join("a"), 0o600),
        (volume_directory.clone(), 0o777),
    ] {
        fs::set_permissions(path, fs::Permissions::from_mode(mode))
            .expect("the test owns the path");
    }
    yard_files(&["cat", "mount:writable/a"]).run_expecting(exit_code::DENIED);
    yard_files(&["put", "a", "mount:writable/c"]).run_ok();
    assert_ne!(fs::metadata(volume_directory.join("c")).expect("the file was uploaded").uid(), 0);
}

#[test]
fn symlinks_and_special_files_of_a_job_are_not_read() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "planted");
    let secret_file = cluster.home.path("secret");
    fs::write(&secret_file, "secret").expect("a file can be written");
    let script = format!(
        "cd $YARD_JOB_TEMP; ln -s {secret_file} link; mkfifo pipe; ln -s / root; mkdir sub; \
         mknod zero c 1 5 || true; ln -s sub/../../../../identity/identity.pem key; \
         python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind(\"sock\")' || true; {}",
        gate.script(),
        secret_file = secret_file.display()
    );
    let job = cluster.submit(&["--", "bash", "-c", &script]).to_string();
    gate.await_rank_starts(FIRST_RANK, 1);
    let secret_path = secret_file.display().to_string();
    for path in [
        "link",
        "pipe",
        "zero",
        "sock",
        "sub",
        "key",
        "root/etc/passwd",
        "../../lock",
        &secret_path,
    ] {
        let path = format!("scratch/{path}");
        let result = cluster.yard(&["files", "cat", &job, &path]).run();
        assert!(result.exit_code != 0 && result.stdout.is_empty(), "{path}: {result}");
    }
    // While the file is repeatedly swapped with a symlink, a read returns the plain file or fails.
    // It never returns the symlink's target.
    let node_data_dir = cluster.dev_path("n1");
    let scratch_dirs =
        fs::read_dir(node_data_dir.join(format!("jobs/{job}"))).expect("the job has a directory");
    let scratch_dir =
        scratch_dirs.flatten().next().expect("the job has a scratch directory").path();
    let swapped_file = scratch_dir.join("f");
    let plain_file = scratch_dir.join("g");
    let link = scratch_dir.join("l");
    let should_stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !should_stop.load(std::sync::atomic::Ordering::Relaxed) {
                fs::write(&plain_file, "plain").expect("a file can be written");
                fs::rename(&plain_file, &swapped_file).expect("a file can be renamed");
                std::os::unix::fs::symlink(&secret_file, &link).expect("a link can be made");
                fs::rename(&link, &swapped_file).expect("a link can be renamed");
            }
        });
        for _ in 0..20 {
            let result = cluster.yard(&["files", "cat", &job, "scratch/f"]).run();
            assert!(!result.stdout.contains("secret"), "{result}");
            assert!(
                result.exit_code != 0 || result.stdout == "plain" || result.stdout.is_empty(),
                "{result}"
            );
        }
        should_stop.store(true, std::sync::atomic::Ordering::Relaxed);
    });
    gate.open_with_exit_code(SUCCESS_EXIT_CODE);
    await_true("the job has succeeded", || cluster.json(&["show", &job])["state"] == "Succeeded");
}
