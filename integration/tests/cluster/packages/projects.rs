//! Requirements behave as they do in pip and uv: local projects, indexes, extras and builds.

use super::uv;
use crate::multi_host::hosts::{Hosts, USER};
use crate::world::image::tool;
use crate::world::network::Network;
use crate::world::yard::Ran;
use crate::world::{Cluster, Home};
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A minimal build backend. When it is run as a script, it writes wheels.
const BACKEND: &str = include_str!("backend.py");
const BUILD_SYSTEM: &str =
    "[build-system]\nrequires = []\nbuild-backend = \"backend\"\nbackend-path = [\".\"]\n";
/// The module `mylib`. It prints the path from which it was imported, and a value that its build
/// generated.
const MYLIB: &str = "import os, mylib_built\ndef main():\n  \
    print(__file__.removeprefix(os.environ['YARD_CODE_DIR']), mylib_built.BUILT)\n";

/// A cluster of one node whose jobs install with uv from a directory of wheels.
struct Lab {
    cluster: Cluster,
}

impl Lab {
    fn start() -> Lab {
        let cluster = Cluster::start(1);
        wheels(&cluster.home.path("wheels"), &["base-1", "base-2", "more-1", "mylib-9"]);
        Lab { cluster }
    }

    fn write(&self, name: &str, text: &str) {
        write(&self.cluster.home, name, text);
    }

    /// Writes the project `mylib` into a directory of the job's code.
    fn project(&self, directory: &str, dependencies: &str) {
        project(&self.cluster.home, directory, dependencies);
    }

    /// Runs a job whose `python` field is `python_field`.
    fn run(&self, python_field: &str, flags: &[&str], command: &str) -> Ran {
        let path = format!("PATH={}", path_with_uv());
        let find_links = format!("PIP_FIND_LINKS={}", self.cluster.home.path("wheels").display());
        let python = format!("python={python_field}");
        let run_args = ["run", "--cpus", "1", "--memory", "1GiB", "--code", ".", "--set", &python];
        let env = ["--env", &path, "--env", &find_links, "--env", "PIP_NO_INDEX=1"];
        self.cluster
            .yard(&[&run_args[..], &env, flags, &["--", "sh", "-ec", command]].concat())
            .run()
    }

    /// Runs a job, which must succeed, and splits its stdout at whitespace.
    fn words(&self, python_field: &str, command: &str) -> Vec<String> {
        let result = self.run(python_field, &[], command);
        assert_eq!(result.code, 0, "{result}");
        result.out.split_whitespace().map(String::from).collect()
    }
}

fn path_with_uv() -> String {
    format!("{}:/usr/bin:/bin", uv().parent().expect("the path has a parent").display())
}

fn write(home: &Home, name: &str, text: &str) {
    let path = home.work().join(name);
    fs::create_dir_all(path.parent().expect("the path has a parent")).expect("the disk has space");
    fs::write(path, text).expect("the disk has space");
}

fn project(home: &Home, directory: &str, dependencies: &str) {
    write(home, &format!("{directory}/pyproject.toml"), BUILD_SYSTEM);
    write(home, &format!("{directory}/backend.py"), BACKEND);
    write(home, &format!("{directory}/metadata.txt"), &format!("mylib\n{dependencies}"));
    write(home, &format!("{directory}/src/mylib.py"), MYLIB);
}

/// Writes a wheel for each `NAME-VERSION`, and returns `directory`. Each wheel installs a script
/// `NAME` that runs its argument as Python code.
fn wheels(directory: &Path, packages: &[&str]) -> PathBuf {
    fs::create_dir_all(directory).expect("the disk has space");
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", BACKEND]).arg(directory).args(packages);
    assert!(python.status().expect("Python runs").success());
    directory.into()
}

/// Runs `mylib` through its own script, and through the script of a dependency, as `torchrun`
/// would. Then prints the path of the environment.
const SHOW: &str = "cd /; mylib; base 'import mylib; mylib.main()'; echo $VIRTUAL_ENV";

#[test]
fn an_editable_directory_imports_from_the_jobs_code_and_edits_keep_the_environment() {
    let fixture = Lab::start();
    fixture.project("mylib", "base");
    fixture.write("r.txt", "-e mylib\n");
    let first_run = fixture.words("r.txt", SHOW);
    let [own_script_source, _, dependency_script_source, _, environment] = &first_run[..] else {
        panic!("{first_run:?}")
    };
    assert_eq!(
        [own_script_source, dependency_script_source],
        ["/mylib/src/mylib.py"; 2],
        "the project overrides mylib 9 of the index"
    );
    assert_eq!(fixture.words("r.txt", SHOW), first_run, "the same code is not built again");

    fixture.write("mylib/src/mylib.py", "def main(): print('edited code')\n");
    assert_eq!(
        fixture.words("r.txt", SHOW),
        ["edited", "code", "edited", "code", environment.as_str()]
    );

    fixture.write("mylib/metadata.txt", "mylib\nbase more");
    let last_run = fixture.words("r.txt", "more 'print(1)'; echo $VIRTUAL_ENV");
    let new_environment = &last_run[1];
    assert_ne!(
        new_environment, environment,
        "a dependency that only the build reveals is installed"
    );
}

#[test]
fn a_build_can_import_a_preinstalled_package_in_the_version_of_the_file() {
    let fixture = Lab::start();
    fixture.project("ext", "");
    fixture.write("r.txt", "base==1\n./ext\n");
    let run = |python_field| fixture.run(python_field, &["--env", "BUILD_IMPORTS=base"], "mylib");
    run("r.txt").says(&["No module named 'base'", "list that one in python.preinstall"]);
    let result = run("{file: r.txt, preinstall: [base]}");
    assert!(result.out.ends_with("/site-packages/mylib.py 1\n"), "{result}");
}

#[test]
fn a_python_version_that_the_node_lacks_is_reported_by_every_run() {
    let fixture = Lab::start();
    fixture.write("r.txt", "base\n");
    fixture.write(".python-version", "\u{feff}3.99\r\n");
    for _ in 0..2 {
        fixture
            .run("r.txt", &[], "true")
            .says(&["warning: python: .python-version asks for Python 3.99"]);
    }
}

#[test]
fn a_locked_project_is_editable_with_its_extras_and_groups_also_under_uv_run_as_root() {
    let hosts = Hosts::start_with(1, &format!("job_path = \"{}\"\n", path_with_uv()));
    let wheel_directory =
        wheels(&hosts.home.path("wheels"), &["base-1", "more-1", "lint-1", "other-1"]);
    project(&hosts.home, ".", "");
    let project_table = "[project]\nname = \"mylib\"\nversion = \"0.1\"\n\
                         requires-python = \">=3.9\"\ndependencies = [\"base\"]\n\
                         optional-dependencies = {train = [\"more\"], unused = [\"other\"]}\n\
                         [dependency-groups]\ncheck = [\"lint\"]\n";
    write(&hosts.home, "pyproject.toml", &format!("{project_table}{BUILD_SYSTEM}"));
    let mut uv_lock = Command::new(uv());
    uv_lock
        .args(["lock", "--no-index", "--no-cache", "--quiet", "--find-links"])
        .arg(&wheel_directory);
    assert!(uv_lock.current_dir(hosts.home.work()).status().expect("uv runs").success());
    let job_yaml = "python: {file: 'uv.lock[train]', groups: [check]}\ncode: .\n\
                    resources: {cpus: 1, memory: 1GiB}\nenv: {UV_OFFLINE: '1'}\n\
                    command: uv run python -c 'import more, lint, mylib; mylib.main()' && \
                    test ! -e .venv && ! python -c 'import other'\n";
    let result = hosts.run(job_yaml).ok();
    assert!(result.out.starts_with("/src/mylib.py "), "{result}");
}

#[test]
fn a_job_that_no_node_has_the_installer_for_is_warned_with_that_cause_as_root() {
    let hosts = Hosts::start_with(1, "job_path = \"/usr/bin:/bin\"\n");
    for (file, cause) in [("uv.lock", "uv not found"), ("environment.yml", "no micromamba")] {
        write(&hosts.home, file, "");
        let python = format!("python={file}");
        let args = ["submit", "--cpus", "0.1", "--code", ".", "--set", &python, "--", "true"];
        let result = hosts.yard(&args).ok();
        assert!(result.says(&[cause]).err.find("request fewer").is_none(), "{result}");
    }
}

/// A package index without TLS, in the network of [`Hosts`]. It stops when it is dropped.
struct Index {
    server: Child,
}

impl Index {
    fn url() -> String {
        format!("http://{}:8000/", Network::address(USER))
    }

    /// Serves one package, which is named `NAME-VERSION`.
    fn serve(hosts: &Hosts, package: &str) -> Index {
        let (name, _) = package.split_once('-').expect("a package has a version");
        wheels(&hosts.home.path("index").join(name), &[package]);
        let mut python = Command::new("/usr/bin/python3");
        python.args(["-u", "-m", "http.server", "--bind", &Network::address(USER), "8000"]);
        python.current_dir(hosts.home.path("index")).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut index = Index { server: python.spawn().expect("Python runs") };
        let stdout = index.server.stdout.as_mut().expect("stdout is piped");
        BufReader::new(stdout)
            .read_line(&mut String::new())
            .expect("the server prints a line once it listens");
        index
    }
}

impl Drop for Index {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}

#[test]
fn the_index_of_a_file_is_used_together_with_the_directory_of_the_node_as_root() {
    let directory = tempfile::tempdir().unwrap();
    let node_index = wheels(directory.path(), &["base-1", "more-1"]);
    let settings = format!("job_path = {:?}\npackages.index = {node_index:?}\n", path_with_uv());
    let hosts = Hosts::start_with(1, &settings);
    let index = Index::serve(&hosts, "more-1+cpu");
    let run = |requirement: &str| {
        write(
            &hosts.home,
            "r.txt",
            &format!("--extra-index-url {}\nbase\n{requirement}", Index::url()),
        );
        let job_yaml = "python: r.txt\ncode: .\nresources: {cpus: 1, memory: 1GiB}\n\
                   env: {UV_HTTP_RETRIES: '0'}\ncommand: base 'import more; print(more.VERSION)'";
        hosts.run(job_yaml).ok()
    };
    assert_eq!(run("more==1+cpu").out, "1+cpu\n");
    drop(index);
    assert_eq!(run("more").says(&["the node's packages.index was used instead"]).out, "1\n");
}

#[test]
fn pip_uses_an_http_index_and_does_not_need_it_again_after_an_edit_as_root() {
    let settings = format!("job_path = \"/usr/bin:/bin\"\npackages.index = {:?}\n", Index::url());
    let hosts = Hosts::start_with(1, &settings);
    let mut index = Some(Index::serve(&hosts, "base-1"));
    project(&hosts.home, ".", "base;extra=='train'");
    let job_yaml = "python: pyproject.toml[train]\ncode: .\nresources: {cpus: 1, memory: 1GiB}\n\
                    command: cd /; base 'import mylib; mylib.main()'";
    for readme in ["one", "two"] {
        write(&hosts.home, "README", readme);
        let result = hosts.run(job_yaml).ok();
        assert!(result.out.starts_with("/src/mylib.py "), "{result}");
        drop(index.take());
    }
}

#[test]
#[ignore = "slow: needs micromamba, and downloads Python"]
fn a_conda_environment_has_its_own_python_its_variables_and_its_pip_list() {
    tool("micromamba", &["--version"]);
    let fixture = Lab::start();
    fixture.project("mylib", "base");
    let environment_yaml = "name: mine\r\nchannels: [conda-forge]\r\nvariables: {MODE: fast}\r\n\
                            dependencies:\r\n- python=3.12\r\n- pip:\r\n  - -e ../mylib\r\n";
    fixture.write("envs/environment.yml", environment_yaml);
    let path = format!("PATH={}", std::env::var("PATH").unwrap());
    let command = "$CONDA_PREFIX/bin/python -V; echo $MODE; base 'import mylib; mylib.main()'";
    let result = fixture.run("envs/environment.yml", &["--env", &path], command);
    assert!(result.out.starts_with("Python 3.12."), "{result}");
    assert!(result.out.contains("\nfast\n/mylib/src/mylib.py "), "{result}");
}
