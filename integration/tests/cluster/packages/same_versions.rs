//! A job gets the versions of its author's lock file, on every node, whatever other jobs do.

use super::projects::{Fixture, path_with_uv, write_wheels, write_work_file};
use super::uv_path;
use crate::multi_host::hosts::MultiHostCluster;
use std::process::Command;

const PRINT_VERSION: &str = "base 'import base; print(base.VERSION)'";
/// Changes the environment in two ways, and prints the version after each.
const CHANGE_ENVIRONMENT: &str = "pip install -q base==2; python -c 'import base; \
    print(base.VERSION)'; echo 'VERSION = 3' >>$(python -c 'import more; print(more.__file__)'); \
    python -c 'import more; print(more.VERSION)'";
const PRINT_BOTH_VERSIONS: &str = "base 'import base, more; print(base.VERSION, more.VERSION)'";

impl Fixture {
    /// Writes a project that needs `requirement`, and locks it.
    fn write_locked_project(&self, directory: &str, requirement: &str, more: &str) {
        let name = directory.replace(['/', '.'], "p");
        let text = format!(
            "[project]\nname = '{name}'\nversion = '1'\nrequires-python = '>=3.9'\n\
             dependencies = [{requirement}]\n{more}"
        );
        self.write_file(&format!("{directory}/pyproject.toml"), &text);
        let mut lock = Command::new(uv_path());
        lock.args(["lock", "-q", "--no-index", "--no-cache", "--python=/usr/bin/python3", "-f"]);
        lock.arg(self.cluster.home.path("wheels"));
        lock.current_dir(self.cluster.home.work_dir().join(directory));
        assert!(lock.status().expect("uv runs").success());
    }
}

#[yard_test::needs("root")]
#[test]
fn writes_to_the_environment_stay_in_the_attempt() {
    let fixture = Fixture::start();
    fixture.write_file("r.txt", "base==1\nmore\n");
    assert_eq!(fixture.run_and_split_stdout("r.txt", CHANGE_ENVIRONMENT), ["2", "3"]);
    assert_eq!(fixture.run_and_split_stdout("r.txt", PRINT_BOTH_VERSIONS), ["1", "1"]);
    let print_bytecode = "python -c 'import base; print(base.__cached__)'";
    let bytecode = &fixture.run_and_split_stdout("r.txt", print_bytecode)[0];
    assert!(std::path::Path::new(bytecode).exists(), "{bytecode} outlives the attempt");
}

#[test]
fn nodes_and_retries_of_a_job_get_the_same_versions_as_root() {
    let directory = tempfile::tempdir().unwrap();
    let index = write_wheels(directory.path(), &["base-1", "more-1"]);
    let settings = format!("job_path = {:?}\npackages.index = {index:?}\n", path_with_uv());
    let hosts = MultiHostCluster::start_with_settings(3, &settings);
    write_work_file(&hosts.home, "r.txt", "base\nmore\n");
    let run = |placement: &str, command: &str| {
        let job = format!(
            "python: r.txt\ncode: .\nresources: {{cpus: 1, memory: 1GiB}}\n{placement}\n\
             command: |\n  {command}\n"
        );
        hosts.yard_run_command(&job).run_ok().stdout
    };
    let on = |node: &str| format!("place: {{only_nodes: [{node}]}}");
    assert_eq!(run(&on("n1"), PRINT_VERSION), "1\n");
    write_wheels(directory.path(), &["base-2"]);
    assert_eq!(run(&on("n2"), PRINT_VERSION), "2\n");
    let stdout = run(&format!("nodes: 2\n{}", on("n1, n2")), PRINT_VERSION);
    let versions: Vec<_> = stdout.lines().map(|line| line.chars().last()).collect();
    assert!(versions.len() == 2 && versions[0] == versions[1], "{stdout}");

    hosts.yard(&["retry", "0", "--set", "place.only_nodes=[n3]"]).run_ok();
    hosts.yard(&["wait", "last"]).run_ok();
    assert_eq!(hosts.yard(&["logs", "last"]).run_ok().stdout, "1\n");

    assert_eq!(run(&on("n1"), CHANGE_ENVIRONMENT), "2\n3\n");
    assert_eq!(run(&on("n1"), PRINT_BOTH_VERSIONS), "1 1\n");

    // The job's own installers use the node's index too.
    let install = "uv pip install -q base==2; pip install -q --force-reinstall more";
    assert_eq!(run(&on("n1"), &format!("{install}; {PRINT_BOTH_VERSIONS}")), "2 1\n");
}

#[test]
fn uv_run_obeys_the_lock_file_of_its_own_directory() {
    let fixture = Fixture::start();
    fixture.write_locked_project("one", "'base==1'", "");
    fixture.write_locked_project("two", "'base==2'", "");
    let command = format!("cd one; uv run {PRINT_VERSION}; cd ../two; uv run {PRINT_VERSION}");
    assert_eq!(fixture.run_and_split_stdout("one/uv.lock", &command), ["1", "2"]);
}

#[test]
fn member_of_a_workspace_gets_its_locked_dependencies() {
    let fixture = Fixture::start();
    fixture.write_locked_project(".", "", "[tool.uv.workspace]\nmembers = ['apps/*']\n");
    fixture.write_locked_project("apps/train", "'base'", "");
    write_wheels(&fixture.cluster.home.path("wheels"), &["base-3"]);
    let command = format!("cd apps/train; uv run {PRINT_VERSION}");
    assert_eq!(fixture.run_and_split_stdout("uv.lock", &command), ["2"]);
    assert_eq!(fixture.run_and_split_stdout("apps/train/pyproject.toml", PRINT_VERSION), ["2"]);
}

#[test]
fn project_with_a_lock_file_gets_the_default_groups_of_uv_sync() {
    let fixture = Fixture::start();
    fixture.write_locked_project(".", "", "[dependency-groups]\ndev = ['base==1']\n");
    assert_eq!(fixture.run_and_split_stdout("pyproject.toml", PRINT_VERSION), ["1"]);
}

#[test]
fn lock_file_that_would_be_ignored_is_refused() {
    let fixture = Fixture::start();
    let assert_refused = |file: &str, expected: &str| {
        let result = fixture.run_job(file, &[], "uv run --locked true");
        assert_ne!(result.exit_code, 0, "{result}");
        result.assert_stderr_has(&[expected]);
    };
    fixture.write_locked_project("a", "'base==1'", "");
    let path = fixture.cluster.home.work_dir().join("a/pyproject.toml");
    fixture.write_file(
        "a/pyproject.toml",
        &std::fs::read_to_string(path).unwrap().replace("==1", "==2"),
    );
    assert_refused("a/uv.lock", "run `uv lock`");
    fixture.write_file(".yardignore", "uv.lock\n");
    assert_refused("a/pyproject.toml", "a/uv.lock is not among the uploaded files");

    fixture.write_file("b/pyproject.toml", "[project]\nname = 'b'\ndependencies = ['base']\n");
    fixture.write_file("b/poetry.lock", "");
    fixture.write_file("c/pyproject.toml", "[tool.poetry]\npackage-mode = false\n");
    fixture.write_file("pixi.toml", "[workspace]\n");
    fixture.write_file("list.txt", "# $ conda create --name <env> --file <this file>\nsix=1=py\n");
    let job_count =
        || fixture.cluster.yard(&["ls", "-a", "-o", "csv"]).run_ok().stdout.lines().count();
    let earlier_count = job_count();
    assert_refused("b/pyproject.toml", "poetry export");
    assert_refused("c/pyproject.toml", "poetry export");
    assert_refused("pixi.toml", "pixi workspace export");
    assert_refused("list.txt", "conda env export");
    assert_eq!(job_count(), earlier_count, "these are refused at submission");
}

#[test]
fn one_more_requirement_builds_one_more_package() {
    let fixture = Fixture::start();
    fixture.write_file("r.txt", "base\n");
    fixture.run_and_split_stdout("r.txt", "true");
    fixture.write_file("r.txt", "base\nmore\n");
    fixture.run_and_split_stdout("r.txt", "more pass");
    let log = fixture.cluster.yard(&["logs", "last", "--prepare"]).run_ok().stdout;
    assert!(log.contains("Prepared 1 package"), "{log}");
}

#[test]
fn program_of_the_jobs_own_project_runs_without_a_shell() {
    let fixture = Fixture::start();
    fixture.write_project(".", "base");
    let job = "python: pyproject.toml\ncode: .\nresources: {cpus: 1, memory: 1GiB}\n\
               command: [mylib]\n";
    fixture.write_file("job.yaml", job);
    let wheels = format!("PIP_FIND_LINKS={}", fixture.cluster.home.path("wheels").display());
    let args = ["run", "job.yaml", "--env", &wheels, "--env", "PIP_NO_INDEX=1"];
    fixture.cluster.yard(&args).run_ok().assert_stdout_has(&["/src/mylib.py"]);
}

#[test]
fn edit_of_a_package_that_a_job_has_installed_reaches_no_other_job() {
    let fixture = Fixture::start();
    fixture.write_file("r.txt", "base\n");
    let install = "uv pip install -q more; python -c 'import more; print(more.VERSION)'";
    let edit = "echo 'VERSION = 3' >>$(python -c 'import more; print(more.__file__)')";
    for _ in 0..2 {
        assert_eq!(fixture.run_and_split_stdout("r.txt", &format!("{install}; {edit}")), ["1"]);
    }
}

#[test]
fn python_version_next_to_the_package_list_is_obeyed() {
    let fixture = Fixture::start();
    fixture.write_file("a/r.txt", "base\n");
    fixture.write_file("a/.python-version", "3.99\n");
    fixture.run_job("a/r.txt", &[], "true").assert_stderr_has(&["asks for Python 3.99"]);
    fixture.write_file(".yardignore", ".python-version\n");
    fixture
        .run_job("a/r.txt", &[], "true")
        .assert_stderr_has(&["add the line !/a/.python-version"]);
}

#[test]
fn setup_py_installs_its_project() {
    let fixture = Fixture::start();
    fixture.write_project(".", "base");
    fixture.write_file("setup.py", "");
    assert_eq!(fixture.run_and_split_stdout("setup.py", "mylib")[0], "/src/mylib.py");
}
