//! Requirements behave as they do in pip and uv: local projects, indexes, extras and builds.
//!
//! `base`, `more`, `lint` and `other` are the names of test packages, and `mylib` is the job's own
//! project. The suffix `_as_root` marks a test that must be run as root.

use super::uv_path;
use crate::multi_host::hosts::{MultiHostCluster, USER_MACHINE};
use crate::world::image::run_tool;
use crate::world::network::Network;
use crate::world::yard::CommandResult;
use crate::world::{Cluster, Home};
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A minimal build backend. When it is run as a script, it writes wheels.
const BUILD_BACKEND: &str = include_str!("backend.py");
const BUILD_SYSTEM_TOML: &str =
    "[build-system]\nrequires = []\nbuild-backend = \"backend\"\nbackend-path = [\".\"]\n";
/// The module `mylib`. It prints the path from which it was imported, and a value that its build
/// generated.
const MYLIB_SOURCE: &str = "import os, mylib_built\ndef main():\n  \
    print(__file__.removeprefix(os.environ['YARD_CODE_DIR']), mylib_built.BUILT)\n";

/// A cluster of one node whose jobs install with uv from a directory of wheels.
pub(super) struct Fixture {
    pub(super) cluster: Cluster,
}

impl Fixture {
    pub(super) fn start() -> Fixture {
        let cluster = Cluster::start(1);
        write_wheels(&cluster.home.path("wheels"), &["base-1", "base-2", "more-1", "mylib-9"]);
        Fixture { cluster }
    }

    pub(super) fn write_file(&self, name: &str, text: &str) {
        write_work_file(&self.cluster.home, name, text);
    }

    /// Writes the project `mylib` into a directory of the job's code. `dependencies` are separated
    /// by spaces.
    pub(super) fn write_project(&self, directory: &str, dependencies: &str) {
        write_mylib_project(&self.cluster.home, directory, dependencies);
    }

    /// Runs a job whose `python` field is `python_field`.
    pub(super) fn run_job(
        &self,
        python_field: &str,
        flags: &[&str],
        command: &str,
    ) -> CommandResult {
        let path_variable = format!("PATH={}", path_with_uv());
        let find_links = format!("PIP_FIND_LINKS={}", self.cluster.home.path("wheels").display());
        let python_setting = format!("python={python_field}");
        let run_args =
            ["run", "--cpus", "1", "--memory", "1GiB", "--code", ".", "--set", &python_setting];
        let env_flags = ["--env", &path_variable, "--env", &find_links, "--env", "PIP_NO_INDEX=1"];
        self.cluster
            .yard(&[&run_args[..], &env_flags, flags, &["--", "sh", "-ec", command]].concat())
            .run()
    }

    /// Runs a job, which must succeed, and splits its stdout at whitespace.
    pub(super) fn run_and_split_stdout(&self, python_field: &str, command: &str) -> Vec<String> {
        let result = self.run_job(python_field, &[], command);
        assert_eq!(result.exit_code, 0, "{result}");
        result.stdout.split_whitespace().map(String::from).collect()
    }
}

pub(super) fn path_with_uv() -> String {
    format!("{}:/usr/bin:/bin", uv_path().parent().expect("the path has a parent").display())
}

pub(super) fn write_work_file(home: &Home, name: &str, text: &str) {
    let path = home.work_dir().join(name);
    fs::create_dir_all(path.parent().expect("the path has a parent")).expect("the disk has space");
    fs::write(path, text).expect("the disk has space");
}

fn write_mylib_project(home: &Home, directory: &str, dependencies: &str) {
    write_work_file(home, &format!("{directory}/pyproject.toml"), BUILD_SYSTEM_TOML);
    write_work_file(home, &format!("{directory}/backend.py"), BUILD_BACKEND);
    write_work_file(home, &format!("{directory}/metadata.txt"), &format!("mylib\n{dependencies}"));
    write_work_file(home, &format!("{directory}/src/mylib.py"), MYLIB_SOURCE);
}

/// Writes a wheel for each `NAME-VERSION`, and returns `directory`. Each wheel installs a script
/// `NAME` that runs its argument as Python code.
pub(super) fn write_wheels(directory: &Path, packages: &[&str]) -> PathBuf {
    fs::create_dir_all(directory).expect("the disk has space");
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", BUILD_BACKEND]).arg(directory).args(packages);
    assert!(python.status().expect("Python runs").success());
    directory.into()
}

/// Runs `mylib` through its own script, and then through the script of a dependency, as with
/// `torchrun`. Finally prints the path of the virtual environment.
const RUN_MYLIB_TWICE: &str = "cd /; mylib; base 'import mylib; mylib.main()'; echo $VIRTUAL_ENV";

#[test]
fn editable_project_is_imported_from_the_code_and_edits_reuse_the_environment() {
    let fixture = Fixture::start();
    fixture.write_project("mylib", "base");
    fixture.write_file("r.txt", "-e mylib\n");
    let first_run = fixture.run_and_split_stdout("r.txt", RUN_MYLIB_TWICE);
    let [own_script_source, _, dependency_script_source, _, environment] = &first_run[..] else {
        panic!("{first_run:?}")
    };
    assert_eq!(
        [own_script_source, dependency_script_source],
        ["/mylib/src/mylib.py"; 2],
        "the project overrides the fixture's wheel `mylib-9`"
    );
    assert_eq!(
        fixture.run_and_split_stdout("r.txt", RUN_MYLIB_TWICE),
        first_run,
        "the same code is not built again"
    );

    fixture.write_file("mylib/src/mylib.py", "def main(): print('edited code')\n");
    assert_eq!(
        fixture.run_and_split_stdout("r.txt", RUN_MYLIB_TWICE),
        ["edited", "code", "edited", "code", environment.as_str()]
    );

    fixture.write_file("mylib/metadata.txt", "mylib\nbase more");
    let last_run = fixture.run_and_split_stdout("r.txt", "more 'print(1)'; echo $VIRTUAL_ENV");
    let new_environment = &last_run[1];
    assert_ne!(
        new_environment, environment,
        "a dependency that only the build reveals is installed"
    );
}

#[test]
fn build_can_import_the_pinned_version_of_a_preinstalled_package() {
    let fixture = Fixture::start();
    fixture.write_project("ext", "");
    fixture.write_file("r.txt", "base==1\n./ext\n");
    // `BUILD_IMPORTS` names a package that `BUILD_BACKEND` imports during the build.
    let run_job =
        |python_field| fixture.run_job(python_field, &["--env", "BUILD_IMPORTS=base"], "mylib");
    run_job("r.txt")
        .assert_stderr_has(&["No module named 'base'", "list that one in python.preinstall"]);
    let result = run_job("{file: r.txt, preinstall: [base]}");
    // The last word is the version of `base` that the build imported.
    assert!(result.stdout.ends_with("/site-packages/mylib.py 1\n"), "{result}");
}

#[test]
fn missing_python_version_fails_the_job() {
    let fixture = Fixture::start();
    fixture.write_file("r.txt", "base\n");
    fixture.write_file(".python-version", "\u{feff}3.99\r\n");
    let result = fixture.run_job("r.txt", &[], "echo started");
    assert!(result.exit_code != 0 && result.stdout.is_empty(), "{result}");
    result.assert_stderr_has(&["python: .python-version asks for Python 3.99"]);
    assert_eq!(fixture.run_job("r.txt", &["--env", "UV_PYTHON=3"], "true").exit_code, 0);
}

#[test]
fn uv_run_uses_the_editable_locked_project_with_its_extras_and_groups_as_root() {
    let hosts =
        MultiHostCluster::start_with_settings(1, &format!("job_path = \"{}\"\n", path_with_uv()));
    let wheel_directory =
        write_wheels(&hosts.home.path("wheels"), &["base-1", "more-1", "lint-1", "other-1"]);
    write_mylib_project(&hosts.home, ".", "");
    let project_table = "[project]\nname = \"mylib\"\nversion = \"0.1\"\n\
                         requires-python = \">=3.9\"\ndependencies = [\"base\"]\n\
                         optional-dependencies = {train = [\"more\"], unused = [\"other\"]}\n\
                         [dependency-groups]\ncheck = [\"lint\"]\n";
    write_work_file(&hosts.home, "pyproject.toml", &format!("{project_table}{BUILD_SYSTEM_TOML}"));
    let mut uv_lock = Command::new(uv_path());
    uv_lock
        .args(["lock", "--no-index", "--no-cache", "--quiet", "--find-links"])
        .arg(&wheel_directory);
    assert!(uv_lock.current_dir(hosts.home.work_dir()).status().expect("uv runs").success());
    let job_yaml = "python: {file: 'uv.lock[train]', groups: [check]}\ncode: .\n\
                    resources: {cpus: 1, memory: 1GiB}\nenv: {UV_OFFLINE: '1'}\n\
                    command: uv run python -c 'import more, lint, mylib; mylib.main()' && \
                    test ! -e .venv && ! python -c 'import other'\n";
    let result = hosts.yard_run_command(job_yaml).run_ok();
    assert!(result.stdout.starts_with("/src/mylib.py "), "{result}");
}

#[test]
fn submit_warns_if_no_node_has_the_needed_installer_as_root() {
    let hosts = MultiHostCluster::start_with_settings(
        1,
        "job_path = \"/usr/bin:/bin\"\nsetup.allowed = false\n",
    );
    for (file, expected_warning) in
        [("r.txt", "uv not found"), ("environment.yml", "no micromamba")]
    {
        write_work_file(&hosts.home, file, "");
        let python_setting = format!("python={file}");
        let args =
            ["submit", "--cpus", "0.1", "--code", ".", "--set", &python_setting, "--", "true"];
        let result = hosts.yard(&args).run_ok();
        result.assert_stderr_has(&[expected_warning]);
        let misleading_resource_fix = "request fewer";
        assert!(!result.stderr.contains(misleading_resource_fix), "{result}");
    }
}

/// A package index without TLS, in the network of [`MultiHostCluster`]. Dropping it stops it.
struct PackageIndex {
    server: Child,
}

impl PackageIndex {
    fn url() -> String {
        format!("http://{}:8000/", Network::address(USER_MACHINE))
    }

    /// Serves one package, which is named `NAME-VERSION`.
    fn serve(hosts: &MultiHostCluster, package: &str) -> PackageIndex {
        let (name, _) = package.split_once('-').expect("a package has a version");
        write_wheels(&hosts.home.path("index").join(name), &[package]);
        let mut python = Command::new("/usr/bin/python3");
        python.args(["-u", "-m", "http.server", "--bind", &Network::address(USER_MACHINE), "8000"]);
        python.current_dir(hosts.home.path("index")).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut index = PackageIndex { server: python.spawn().expect("Python runs") };
        let stdout = index.server.stdout.as_mut().expect("stdout is piped");
        BufReader::new(stdout)
            .read_line(&mut String::new())
            .expect("the server prints a line once it listens");
        index
    }
}

impl Drop for PackageIndex {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

#[test]
fn a_node_copies_the_packages_of_another_while_the_index_is_down_as_root() {
    let settings = format!("job_path = {:?}\n", path_with_uv());
    let hosts = MultiHostCluster::start_with_settings(4, &settings);
    let index = PackageIndex::serve(&hosts, "base-1");
    write_mylib_project(&hosts.home, "mylib", "base");
    // The build needs the index too.
    let build_system = BUILD_SYSTEM_TOML.replace("[]", "['base']");
    write_work_file(&hosts.home, "mylib/pyproject.toml", &build_system);
    write_work_file(&hosts.home, "r.txt", &format!("-i {}\n-e mylib\n", PackageIndex::url()));
    let job = "python: r.txt\ncode: .\nresources: {cpus: 1, memory: 1GiB}\nretry: none\n\
               env: {UV_HTTP_RETRIES: '0'}\ncommand: |\n  \
               mylib; base 'import base; print(base.VERSION)'\n  \
               ! grep -L $VIRTUAL_ENV $(which base mylib) | grep .\n";
    write_work_file(&hosts.home, "job.yaml", job);
    let run_on = |node: &str| {
        hosts.yard(&["run", "job.yaml", "--set", &format!("place.only_nodes=[{node}]")]).run()
    };
    let stdout = run_on("n1").stdout;
    assert!(stdout.ends_with("\n1\n"), "{stdout}");
    write_wheels(&hosts.home.path("index/base"), &["base-2"]);
    assert!(run_on("n2").stdout.ends_with("\n2\n"));
    drop(index);

    hosts.yard(&["retry", "0", "--set", "place.only_nodes=[n3]"]).run_ok();
    hosts.yard(&["wait", "last"]).run_ok();
    assert_eq!(hosts.yard(&["logs", "last"]).run_ok().stdout, stdout, "the job's own versions");
    let result = run_on("n4");
    assert_eq!(result.exit_code, 0, "{result}");
    result.assert_stderr_has(&["another node's packages were copied"]);
    write_work_file(&hosts.home, "edited.py", "");
    let result = run_on("n1");
    assert_eq!(result.exit_code, 0, "the node has cached what the build needs: {result}");

    write_work_file(&hosts.home, "r.txt", &format!("-i {}\nmore\n", PackageIndex::url()));
    let result = run_on("n4");
    assert_ne!(result.exit_code, 0, "{result}");
    result.assert_stderr_has(&["is unavailable", "no other node has them"]);
}

#[test]
fn extra_index_url_is_combined_with_the_index_of_the_node_as_root() {
    let directory = tempfile::tempdir().unwrap();
    let node_index = write_wheels(directory.path(), &["base-1", "more-1"]);
    let settings = format!("job_path = {:?}\npackages.index = {node_index:?}\n", path_with_uv());
    let hosts = MultiHostCluster::start_with_settings(1, &settings);
    let index = PackageIndex::serve(&hosts, "more-1+cpu");
    let run_with_requirement = |requirement: &str| {
        write_work_file(
            &hosts.home,
            "r.txt",
            &format!("--extra-index-url {}\nbase\n{requirement}", PackageIndex::url()),
        );
        let job_yaml = "python: r.txt\ncode: .\nresources: {cpus: 1, memory: 1GiB}\n\
                   env: {UV_HTTP_RETRIES: '0'}\ncommand: base 'import more; print(more.VERSION)'";
        hosts.yard_run_command(job_yaml).run_ok()
    };
    assert_eq!(run_with_requirement("more==1+cpu").stdout, "1+cpu\n");
    drop(index);
    assert_eq!(
        run_with_requirement("more")
            .assert_stderr_has(&["the node's packages.index was used instead"])
            .stdout,
        "1\n"
    );
}

#[test]
fn http_index_is_not_needed_again_after_an_edit_as_root() {
    let settings =
        format!("job_path = {:?}\npackages.index = {:?}\n", path_with_uv(), PackageIndex::url());
    let hosts = MultiHostCluster::start_with_settings(1, &settings);
    let mut index = Some(PackageIndex::serve(&hosts, "base-1"));
    write_mylib_project(&hosts.home, ".", "base;extra=='train'");
    let job_yaml = "python: pyproject.toml[train]\ncode: .\nresources: {cpus: 1, memory: 1GiB}\n\
                    command: cd /; base 'import mylib; mylib.main()'";
    // Editing the README changes the job's code between the two runs.
    for readme in ["one", "two"] {
        write_work_file(&hosts.home, "README", readme);
        let result = hosts.yard_run_command(job_yaml).run_ok();
        assert!(result.stdout.starts_with("/src/mylib.py "), "{result}");
        // The second job must succeed without the index.
        drop(index.take());
    }
}

#[test]
#[ignore = "slow: needs micromamba, and downloads Python"]
fn conda_environment_provides_python_and_variables_and_pip_packages() {
    run_tool("micromamba", &["--version"]);
    let fixture = Fixture::start();
    fixture.write_project("mylib", "base");
    let environment_yaml = "name: mine\r\nchannels: [conda-forge]\r\nvariables: {MODE: fast}\r\n\
                            dependencies:\r\n- python=3.12\r\n- pip:\r\n  - -e ../mylib\r\n";
    fixture.write_file("envs/environment.yml", environment_yaml);
    let path_variable = format!("PATH={}", std::env::var("PATH").unwrap());
    let command = "$CONDA_PREFIX/bin/python -V; echo $MODE; base 'import mylib; mylib.main()'";
    let result = fixture.run_job("envs/environment.yml", &["--env", &path_variable], command);
    assert!(result.stdout.starts_with("Python 3.12."), "{result}");
    assert!(result.stdout.contains("\nfast\n/mylib/src/mylib.py "), "{result}");
}

#[test]
#[ignore = "slow: needs micromamba, and downloads Python"]
fn pip_list_of_a_conda_file_is_installed_as_conda_does_it_even_with_an_old_pip() {
    let fixture = Fixture::start();
    write_wheels(&fixture.cluster.home.path("wheels"), &["six-9"]);
    fixture.write_file("setup.py", "import setuptools; setuptools.setup(py_modules=['own'])");
    let environment_yaml = "channels: [conda-forge]\ndependencies:\n- python=3.8\n- pip=20.3\n\
                            - six\n- pip: [six, -e .]\n";
    fixture.write_file("environment.yml", environment_yaml);
    let path_variable = format!("PATH={}", std::env::var("PATH").unwrap());
    let python = "{file: environment.yml, build_isolation: false}";
    for version in ["1", "2"] {
        fixture.write_file("own.py", &format!("VERSION = {version}"));
        let command = "cd /; $CONDA_PREFIX/bin/python -c \
                       'import own, six; print(own.VERSION, six.VERSION)'";
        let result = fixture.run_job(python, &["--env", &path_variable], command);
        assert_eq!(result.stdout, format!("{version} 9\n"), "{result}");
    }
}
