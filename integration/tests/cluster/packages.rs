//! Python packages of jobs: an environment for each list, made once.

mod projects;

use crate::multi_host::hosts::Hosts;
use crate::world::{Cluster, installed};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Writes wheels of a module that says its version.
const WHEELS: &str = r#"
import sys, zipfile
for version in "1.0", "2.0":
    with zipfile.ZipFile(f"{sys.argv[1]}/greet-{version}-py3-none-any.whl", "w") as wheel:
        info = f"greet-{version}.dist-info/"
        wheel.writestr("greet.py", f"def main(): print('greet {version}')\n")
        name = f"Name: greet\nVersion: {version}\n"
        wheel.writestr(info + "METADATA", "Metadata-Version: 2.1\n" + name)
        pure = "Root-Is-Purelib: true\nTag: py3-none-any\n"
        wheel.writestr(info + "WHEEL", "Wheel-Version: 1.0\n" + pure)
        wheel.writestr(info + "entry_points.txt", "[console_scripts]\ngreet = greet:main\n")
        wheel.writestr(info + "RECORD", "")
"#;

fn write(cluster: &Cluster, name: &str, text: &[u8]) {
    fs::write(cluster.home.work().join(name), text).expect("there is room");
}

/// A cluster whose jobs take packages from a directory that travels with them.
fn start() -> Cluster {
    let cluster = Cluster::start(1);
    let wheels = cluster.home.work().join("wheels");
    fs::create_dir(&wheels).expect("there is room");
    make_wheels(&wheels);
    cluster
}

fn make_wheels(directory: &Path) {
    let mut python = Command::new("/usr/bin/python3");
    assert!(python.args(["-c", WHEELS]).arg(directory).status().expect("Python runs").success());
}

fn list(greet: &str) -> String {
    format!("--no-index\r\n--find-links=wheels\r\n{greet}\r\n")
}

/// Installing takes more than other small jobs have. The `PATH` has pip, and no uv.
const RUN: [&str; 10] = [
    "--cpus",
    "1",
    "--memory",
    "1GiB",
    "--code",
    ".",
    "--set",
    "python=requirements.txt",
    "--env",
    "PATH=/usr/bin:/bin",
];

#[test]
fn a_job_finds_its_packages_and_the_next_one_the_same_ones() {
    let cluster = start();
    write(&cluster, "requirements.txt", &utf16(&list("greet<2")));
    let command =
        ["--", "sh", "-c", "greet; python -c 'import greet; greet.main()'; echo $VIRTUAL_ENV"];
    let run = || cluster.yard(&[&["run"][..], &RUN, &command].concat()).ok().out;
    let first = run();
    let place = first.strip_prefix("greet 1.0\ngreet 1.0\n").expect("both find it");
    assert!(place.contains("/cache/packages/"), "{place}");
    let made = fs::metadata(place.trim()).expect("it stays").modified().expect("a time");
    assert_eq!(run(), first);
    assert_eq!(fs::metadata(place.trim()).unwrap().modified().unwrap(), made, "it is made once");
    let plain = cluster.submit(&["--hold", "--", "true"]).to_string();
    let differences = cluster.yard(&["diff", "@2", &plain, "-o", "csv"]).ok().out;
    assert!(differences.contains("\npackages.greet,1.0,\n"), "{differences}");
}

#[test]
fn a_package_that_nobody_has_is_the_jobs_mistake_and_named() {
    let cluster = start();
    write(&cluster, "requirements.txt", list("gret==1.0").as_bytes());
    let ran = cluster.yard(&[&["run"][..], &RUN, &["--", "greet"]].concat()).run();
    assert_ne!(ran.code, 0);
    let why = cluster.yard(&["why", "last"]).ok().out;
    let line = "python: requirements.txt: No matching distribution found for gret==1.0";
    assert!(why.contains(line) && why.contains("PrepareFailed(Setup)"), "{why}");
    let installer = cluster.yard(&["logs", "last", "--prepare"]).ok();
    assert!(installer.out.contains("Looking in links: "), "{installer}");
}

#[test]
fn packages_that_take_too_long_are_told_with_what_to_raise_and_not_tried_again() {
    let cluster = start();
    write(&cluster, "requirements.txt", list("greet").as_bytes());
    let short = ["--set", "prepare_timeout=1s", "--", "greet"];
    let ran = cluster.yard(&[&["run"][..], &RUN, &short].concat()).run();
    assert_ne!(ran.code, 0);
    let why = cluster.yard(&["why", "last"]).ok().out;
    let line = "not installed within the job's prepare_timeout of 1s; raise it";
    assert!(why.contains(line) && why.contains("PrepareFailed(Setup)"), "{why}");
}

/// `uv`, where `scripts/test` puts it.
fn uv() -> PathBuf {
    installed("uv/bin/uv")
}

/// As people write it, with a module of their own beside it.
const PROJECT: &str = r#"
[project]
name = "hello"
version = "0.1.0"
requires-python = ">=3.9"
dependencies = ["greet"]
[tool.uv.sources]
greet = { path = "wheels/greet-1.0-py3-none-any.whl" }
"#;

#[test]
fn a_lock_file_is_installed_as_it_says_and_once_as_root() {
    let uv = uv();
    let path = uv.parent().expect("it is in a directory").display();
    let hosts = Hosts::start_with(1, &format!("job_path = \"{path}:/usr/bin:/bin\"\n"));
    let work = hosts.home.work();
    fs::create_dir(work.join("wheels")).expect("there is room");
    make_wheels(&work.join("wheels"));
    fs::write(work.join("pyproject.toml"), PROJECT).expect("there is room");
    let mut lock = Command::new(&uv);
    lock.args(["lock", "--offline", "--no-cache", "--quiet"]).current_dir(&work);
    assert!(lock.status().expect("uv runs").success());
    fs::write(work.join("own.py"), "import greet; greet.main()\n").expect("there is room");
    let job = "python: uv.lock\ncode: .\nresources: {cpus: 1, memory: 1GiB}\n\
               command: python own.py && echo $VIRTUAL_ENV\n";
    let run = || hosts.run(job).ok().out;
    let first = run();
    assert!(first.starts_with("greet 1.0\n/") && first.contains("/cache/packages/"), "{first}");
    assert_eq!(run(), first);
    let newer = PROJECT.replace("[\"greet\"]", "[\"greet\", \"six\"]");
    fs::write(work.join("pyproject.toml"), newer).expect("there is room");
    hosts.run(job).exits(125);
    let why = hosts.yard(&["why", "last"]).ok().out;
    assert!(why.contains("it has no six; run: uv lock"), "{why}");
}

/// As PowerShell writes files.
fn utf16(text: &str) -> Vec<u8> {
    let units = std::iter::once(0xfeff).chain(text.encode_utf16());
    units.flat_map(u16::to_le_bytes).collect()
}
