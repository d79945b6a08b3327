//! Batched downloads, which read many files per call.
//!
//! A batched download skips the files that are already downloaded, and prints a note that counts
//! them. A download with one call per file does neither, so the tests check for this note.

use crate::world::{Cluster, SMALL_JOB, await_true};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Enough files to need more than one page of a listing, and more than one message of data.
const SMALL_FILE_COUNT: usize = 450;
/// The number of all files: the small ones, `empty` and `large`.
const FILE_COUNT: usize = SMALL_FILE_COUNT + 2;

/// Creates the directory to download, and returns its path. It has small files, of which many are
/// equal, an empty file, and a file that is too large for a batch.
fn create_source(cluster: &Cluster) -> PathBuf {
    let source = cluster.home.path("source");
    for directory in ["a/b", "a.b/no files"] {
        fs::create_dir_all(source.join(directory)).expect("the disk has space");
    }
    let write = |path: &str, text: String| fs::write(source.join(path), text).expect("it fits");
    for index in 0..SMALL_FILE_COUNT {
        write(&format!("a/b/{index}"), format!("{:04}", index % 300).repeat(400));
    }
    write("empty", String::new());
    write("large", "0123456789".repeat(150_000));
    source
}

fn assert_same_tree(expected: &Path, actual: &Path) {
    let diff = Command::new("diff").arg("-rq").args([expected, actual]).output().expect("it runs");
    assert!(diff.status.success(), "{diff:?}");
}

/// Downloads `remote_path`, whose content equals `source`, to the directory `name`. Then damages
/// the result, and checks that further downloads repair exactly the damaged files.
fn assert_downloads_and_resumes(cluster: &Cluster, remote_path: &str, source: &Path, name: &str) {
    let destination = cluster.home.work_dir().join(name);
    let download = || cluster.yard(&["files", "get", remote_path, name]).run_ok();
    let first_result = download();
    assert!(!first_result.stderr.contains("already") && !first_result.stderr.contains('\r'));
    assert_same_tree(source, &destination);

    let inode = |path: &str| destination.join(path).metadata().expect("the file exists").ino();
    let inodes_before = ["large", "a/b/3"].map(inode);
    fs::remove_file(destination.join("a/b/0")).expect("the file exists");
    fs::write(destination.join("a/b/1"), "").expect("the file is writable");
    // This file gets other content of the same length.
    fs::write(destination.join("a/b/2"), "same".repeat(400)).expect("the file is writable");
    download().assert_stderr_has(&[&format!("already downloaded: {}", FILE_COUNT - 3)]);
    assert_same_tree(source, &destination);
    assert_eq!(["large", "a/b/3"].map(inode), inodes_before);

    fs::write(destination.join("large"), "9876543210".repeat(150_000)).expect("it is writable");
    download().assert_stderr_has(&[&format!("already downloaded: {}", FILE_COUNT - 1)]);
    assert_same_tree(source, &destination);
}

#[test]
fn many_files_are_downloaded_from_a_node_then_as_an_input_then_from_a_copy() {
    let cluster = Cluster::start_with_short_lease(1);
    let source = create_source(&cluster);
    let copy_command = format!("cp -r {}/. $YARD_OUTPUT_DATA", source.display());
    let job = cluster.submit(&["--name", "make", "--outputs", "data", "--", &copy_command]);
    assert_eq!(cluster.wait(job), 0);
    assert_downloads_and_resumes(&cluster, "make:data", &source, "from-node");

    let diff_command = format!("diff -r {} $YARD_INPUT_DATA", source.display());
    let consumer_args = ["--set", "inputs={data: \"make:data\"}", "--", &diff_command];
    cluster.yard(&[&["run"][..], &SMALL_JOB, &consumer_args].concat()).run_ok();

    await_true("the output has a copy", || {
        cluster.json(&["show", "make"])["outputs"][0]["copies"].as_u64() > Some(0)
    });
    cluster.kill("n1");
    await_true("the copy is read", || {
        cluster.yard(&["files", "get", "make:data/a", "subdirectory"]).run().exit_code == 0
    });
    assert_same_tree(&source.join("a"), &cluster.home.work_dir().join("subdirectory"));
    assert_downloads_and_resumes(&cluster, "make:data", &source, "from-copy");
}

#[test]
fn many_files_are_downloaded_from_a_volume() {
    let cluster = Cluster::start(1);
    let source = create_source(&cluster);
    let path = source.to_str().expect("the path is UTF-8");
    cluster.yard(&["mount", "create", "sets", "local", path]).run_ok();
    assert_downloads_and_resumes(&cluster, "mount:sets", &source, "from-volume");
}
