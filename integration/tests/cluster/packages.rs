//! Python packages of jobs. A node builds one environment for each list of requirements, and reuses
//! it.

mod projects;
mod same_versions;
mod spares;

use crate::multi_host::hosts::MultiHostCluster;
use crate::world::{Cluster, installed_path};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A Python script that writes two wheels: versions 1.0 and 2.0 of the package `greet`. The package
/// prints its own version.
const WRITE_WHEELS_SCRIPT: &str = r#"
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

fn write_work_file(cluster: &Cluster, name: &str, content: &[u8]) {
    fs::write(cluster.home.work_dir().join(name), content).expect("the disk has space");
}

/// Starts a cluster whose jobs install from a directory of wheels that is uploaded with their code.
fn start_cluster_with_wheels() -> Cluster {
    let cluster = Cluster::start(1);
    let wheels = cluster.home.work_dir().join("wheels");
    fs::create_dir(&wheels).expect("the disk has space");
    write_greet_wheels(&wheels);
    cluster
}

pub(crate) fn write_greet_wheels(directory: &Path) {
    let mut python = Command::new("/usr/bin/python3");
    assert!(
        python
            .args(["-c", WRITE_WHEELS_SCRIPT])
            .arg(directory)
            .status()
            .expect("Python runs")
            .success()
    );
}

/// Returns the text of a `requirements.txt`, with CRLF line endings, that installs from the
/// directory of wheels.
pub(crate) fn requirements_text(requirement: &str) -> String {
    format!("--no-index\r\n--find-links=wheels\r\n{requirement}\r\n")
}

/// The flags of a job that installs `requirements.txt`. Installing needs more resources than other
/// test jobs have. The job's `PATH` has no uv, so the node's is used.
const INSTALL_FLAGS: [&str; 10] = [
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
fn packages_are_installed_once_and_reused_by_the_next_job() {
    let cluster = start_cluster_with_wheels();
    write_work_file(
        &cluster,
        "requirements.txt",
        &encode_utf16_with_bom(&requirements_text("greet<2")),
    );
    let command =
        ["--", "sh", "-c", "greet; python -c 'import greet; greet.main()'; echo $VIRTUAL_ENV"];
    let run_job =
        || cluster.yard(&[&["run"][..], &INSTALL_FLAGS, &command].concat()).run_ok().stdout;
    let first_stdout = run_job();
    let environment_path = first_stdout
        .strip_prefix("greet 1.0\ngreet 1.0\n")
        .expect("both the script and the import work");
    assert!(environment_path.contains("/cache/packages/"), "{environment_path}");
    let built_at = fs::metadata(environment_path.trim())
        .expect("the environment remains cached")
        .modified()
        .expect("a directory has a modification time");
    assert_eq!(run_job(), first_stdout);
    assert_eq!(
        fs::metadata(environment_path.trim()).unwrap().modified().unwrap(),
        built_at,
        "the environment is built once"
    );
    let job_without_packages = cluster.submit(&["--hold", "--", "true"]).to_string();
    // `@2` selects the job before the last one.
    let differences =
        cluster.yard(&["diff", "@2", &job_without_packages, "-o", "csv"]).run_ok().stdout;
    assert!(differences.contains("\npackages.greet,1.0,\n"), "{differences}");
}

#[test]
fn unknown_package_fails_the_job_and_is_named() {
    let cluster = start_cluster_with_wheels();
    write_work_file(&cluster, "requirements.txt", requirements_text("gret==1.0").as_bytes());
    let result = cluster.yard(&[&["run"][..], &INSTALL_FLAGS, &["--", "greet"]].concat()).run();
    assert_ne!(result.exit_code, 0);
    let why = cluster.yard(&["why", "last"]).run_ok().stdout;
    let expected_error = "gret was not found in the provided package locations";
    // `Setup` is the category of the preparation failures that the job itself causes.
    assert!(why.contains(expected_error) && why.contains("PrepareFailed(Setup)"), "{why}");
    let installer_logs = cluster.yard(&["logs", "last", "--prepare"]).run_ok();
    assert!(installer_logs.stdout.contains("No solution found"), "{installer_logs}");
}

#[test]
fn installation_timeout_fails_the_job_and_names_the_setting_to_raise() {
    let cluster = start_cluster_with_wheels();
    write_work_file(&cluster, "requirements.txt", b".\n");
    let project = "[build-system]\nrequires = []\nbuild-backend = 'slow'\nbackend-path = ['.']\n";
    write_work_file(&cluster, "pyproject.toml", project.as_bytes());
    write_work_file(&cluster, "slow.py", b"import time; time.sleep(60)\n");
    let short_timeout_args = ["--set", "prepare_timeout=1s", "--", "greet"];
    let result = cluster.yard(&[&["run"][..], &INSTALL_FLAGS, &short_timeout_args].concat()).run();
    assert_ne!(result.exit_code, 0);
    let why = cluster.yard(&["why", "last"]).run_ok().stdout;
    let expected_error = "not installed within the job's prepare_timeout of 1s; raise it";
    assert!(why.contains(expected_error) && why.contains("PrepareFailed(Setup)"), "{why}");
}

/// Returns the path of the `uv` that `scripts/test` installs.
fn uv_path() -> PathBuf {
    installed_path("uv/bin/uv")
}

/// A typical `pyproject.toml`, with a dependency on a local wheel.
const PYPROJECT_TOML: &str = r#"
[project]
name = "hello"
version = "0.1.0"
requires-python = ">=3.9"
dependencies = ["greet"]
[tool.uv.sources]
greet = { path = "wheels/greet-1.0-py3-none-any.whl" }
"#;

#[test]
fn lock_file_is_installed_once_and_refused_if_stale_when_the_agent_runs_as_root() {
    let uv = uv_path();
    let uv_directory = uv.parent().expect("the path has a parent").display();
    let hosts = MultiHostCluster::start_with_settings(
        1,
        &format!("job_path = \"{uv_directory}:/usr/bin:/bin\"\n"),
    );
    let workdir = hosts.home.work_dir();
    fs::create_dir(workdir.join("wheels")).expect("the disk has space");
    write_greet_wheels(&workdir.join("wheels"));
    fs::write(workdir.join("pyproject.toml"), PYPROJECT_TOML).expect("the disk has space");
    let mut uv_lock = Command::new(&uv);
    uv_lock.args(["lock", "--offline", "--no-cache", "--quiet"]).current_dir(&workdir);
    assert!(uv_lock.status().expect("uv runs").success());
    fs::write(workdir.join("own.py"), "import greet; greet.main()\n").expect("the disk has space");
    let job_yaml = "python: uv.lock\ncode: .\nresources: {cpus: 1, memory: 1GiB}\n\
                    command: python own.py && echo $VIRTUAL_ENV\n";
    let run_job = || hosts.yard_run_command(job_yaml).run_ok().stdout;
    let first_stdout = run_job();
    assert!(
        first_stdout.starts_with("greet 1.0\n/") && first_stdout.contains("/cache/packages/"),
        "{first_stdout}"
    );
    assert_eq!(run_job(), first_stdout);
    let outdated_pyproject = PYPROJECT_TOML.replace("[\"greet\"]", "[]");
    fs::write(workdir.join("pyproject.toml"), outdated_pyproject).expect("the disk has space");
    let result = hosts.yard_run_command(job_yaml).run();
    assert_ne!(result.exit_code, 0);
    result.assert_stderr_has(&["run `uv lock`"]);
}

/// Encodes text as PowerShell writes files: UTF-16LE with a byte order mark.
fn encode_utf16_with_bom(text: &str) -> Vec<u8> {
    let units = std::iter::once(0xfeff).chain(text.encode_utf16());
    units.flat_map(u16::to_le_bytes).collect()
}
