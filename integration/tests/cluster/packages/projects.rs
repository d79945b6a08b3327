//! Requirements mean what they mean to pip and uv: local projects, indexes, extras and builds.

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

const BACKEND: &str = include_str!("backend.py");
const BUILD_SYSTEM: &str =
    "[build-system]\nrequires = []\nbuild-backend = \"backend\"\nbackend-path = [\".\"]\n";
/// Prints where a project is imported from, and what its build left there.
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

    /// Writes the project `mylib` into a directory of the code.
    fn project(&self, directory: &str, needs: &str) {
        project(&self.cluster.home, directory, needs);
    }

    fn run(&self, python: &str, flags: &[&str], command: &str) -> Ran {
        let path = format!("PATH={}", path_with_uv());
        let links = format!("PIP_FIND_LINKS={}", self.cluster.home.path("wheels").display());
        let python = format!("python={python}");
        let size = ["run", "--cpus", "1", "--memory", "1GiB", "--code", ".", "--set", &python];
        let env = ["--env", &path, "--env", &links, "--env", "PIP_NO_INDEX=1"];
        self.cluster.yard(&[&size[..], &env, flags, &["--", "sh", "-ec", command]].concat()).run()
    }

    /// The words that a job prints, which must succeed.
    fn words(&self, python: &str, command: &str) -> Vec<String> {
        let ran = self.run(python, &[], command);
        assert_eq!(ran.code, 0, "{ran}");
        ran.out.split_whitespace().map(String::from).collect()
    }
}

fn path_with_uv() -> String {
    format!("{}:/usr/bin:/bin", uv().parent().expect("it is in a directory").display())
}

fn write(home: &Home, name: &str, text: &str) {
    let path = home.work().join(name);
    fs::create_dir_all(path.parent().expect("it is in a directory")).expect("there is room");
    fs::write(path, text).expect("there is room");
}

fn project(home: &Home, directory: &str, needs: &str) {
    write(home, &format!("{directory}/pyproject.toml"), BUILD_SYSTEM);
    write(home, &format!("{directory}/backend.py"), BACKEND);
    write(home, &format!("{directory}/metadata.txt"), &format!("mylib\n{needs}"));
    write(home, &format!("{directory}/src/mylib.py"), MYLIB);
}

/// Writes wheels named `NAME-VERSION`. The script of each runs its argument as Python.
fn wheels(directory: &Path, packages: &[&str]) -> PathBuf {
    fs::create_dir_all(directory).expect("there is room");
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", BACKEND]).arg(directory).args(packages);
    assert!(python.status().expect("Python runs").success());
    directory.into()
}

/// Runs the project through its own script and through that of a dependency, as `torchrun` would.
const SHOW: &str = "cd /; mylib; base 'import mylib; mylib.main()'; echo $VIRTUAL_ENV";

#[test]
fn an_editable_directory_imports_from_the_jobs_code_and_edits_keep_the_environment() {
    let lab = Lab::start();
    lab.project("mylib", "base");
    lab.write("r.txt", "-e mylib\n");
    let first = lab.words("r.txt", SHOW);
    assert_eq!([&first[0], &first[2]], ["/mylib/src/mylib.py"; 2], "and not mylib 9 of the index");
    assert_eq!(lab.words("r.txt", SHOW), first, "the same code is not built again");

    lab.write("mylib/src/mylib.py", "def main(): print('edited code')\n");
    assert_eq!(lab.words("r.txt", SHOW), ["edited", "code", "edited", "code", &first[4]]);

    lab.write("mylib/metadata.txt", "mylib\nbase more");
    let other = lab.words("r.txt", "more 'print(1)'; echo $VIRTUAL_ENV");
    assert_ne!(other[1], first[4], "a dependency that only the build reveals is installed");
}

#[test]
fn a_build_can_import_a_preinstalled_package_in_the_version_of_the_file() {
    let lab = Lab::start();
    lab.project("ext", "");
    lab.write("r.txt", "base==1\n./ext\n");
    let run = |python| lab.run(python, &["--env", "BUILD_IMPORTS=base"], "mylib");
    run("r.txt").says(&["No module named 'base'", "list that one in python.preinstall"]);
    let ran = run("{file: r.txt, preinstall: [base]}");
    assert!(ran.out.ends_with("/site-packages/mylib.py 1\n"), "{ran}");
}

#[test]
fn a_python_version_that_the_node_lacks_is_reported_by_every_run() {
    let lab = Lab::start();
    lab.write("r.txt", "base\n");
    lab.write(".python-version", "\u{feff}3.99\r\n");
    for _ in 0..2 {
        lab.run("r.txt", &[], "true")
            .says(&["warning: python: .python-version asks for Python 3.99"]);
    }
}

#[test]
fn a_locked_project_is_editable_with_its_extras_and_groups_also_under_uv_run_as_root() {
    let hosts = Hosts::start_with(1, &format!("job_path = \"{}\"\n", path_with_uv()));
    let links = wheels(&hosts.home.path("wheels"), &["base-1", "more-1", "lint-1", "other-1"]);
    project(&hosts.home, ".", "");
    let own = "[project]\nname = \"mylib\"\nversion = \"0.1\"\nrequires-python = \">=3.9\"\n\
               dependencies = [\"base\"]\n\
               optional-dependencies = {train = [\"more\"], unused = [\"other\"]}\n\
               [dependency-groups]\ncheck = [\"lint\"]\n";
    write(&hosts.home, "pyproject.toml", &format!("{own}{BUILD_SYSTEM}"));
    let mut lock = Command::new(uv());
    lock.args(["lock", "--no-index", "--no-cache", "--quiet", "--find-links"]).arg(&links);
    assert!(lock.current_dir(hosts.home.work()).status().expect("uv runs").success());
    let job = "python: {file: 'uv.lock[train]', groups: [check]}\ncode: .\n\
               resources: {cpus: 1, memory: 1GiB}\nenv: {UV_OFFLINE: '1'}\n\
               command: uv run python -c 'import more, lint, mylib; mylib.main()' && \
               test ! -e .venv && ! python -c 'import other'\n";
    let ran = hosts.run(job).ok();
    assert!(ran.out.starts_with("/src/mylib.py "), "{ran}");
}

#[test]
fn a_job_that_no_node_has_the_installer_for_is_warned_with_that_cause_as_root() {
    let hosts = Hosts::start_with(1, "job_path = \"/usr/bin:/bin\"\n");
    for (file, cause) in [("uv.lock", "uv not found"), ("environment.yml", "no micromamba")] {
        write(&hosts.home, file, "");
        let python = format!("python={file}");
        let words = ["submit", "--cpus", "0.1", "--code", ".", "--set", &python, "--", "true"];
        let ran = hosts.yard(&words).ok();
        assert!(ran.says(&[cause]).err.find("request fewer").is_none(), "{ran}");
    }
}

/// A package index without TLS, in the network of [`Hosts`].
struct Index(Child);

impl Index {
    fn url() -> String {
        format!("http://{}:8000/", Network::address(USER))
    }

    /// Serves one package, which is named `NAME-VERSION`.
    fn serve(hosts: &Hosts, package: &str) -> Index {
        let (name, _) = package.split_once('-').expect("it has a version");
        wheels(&hosts.home.path("index").join(name), &[package]);
        let mut python = Command::new("/usr/bin/python3");
        python.args(["-u", "-m", "http.server", "--bind", &Network::address(USER), "8000"]);
        python.current_dir(hosts.home.path("index")).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut index = Index(python.spawn().expect("Python runs"));
        let out = index.0.stdout.as_mut().expect("it is piped");
        BufReader::new(out).read_line(&mut String::new()).expect("it prints that it listens");
        index
    }
}

impl Drop for Index {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_index_of_a_file_is_used_together_with_the_directory_of_the_node_as_root() {
    let directory = tempfile::tempdir().unwrap();
    let own = wheels(directory.path(), &["base-1", "more-1"]);
    let settings = format!("job_path = {:?}\npackages.index = {own:?}\n", path_with_uv());
    let hosts = Hosts::start_with(1, &settings);
    let index = Index::serve(&hosts, "more-1+cpu");
    let run = |more: &str| {
        write(&hosts.home, "r.txt", &format!("--extra-index-url {}\nbase\n{more}", Index::url()));
        let job = "python: r.txt\ncode: .\nresources: {cpus: 1, memory: 1GiB}\n\
                   env: {UV_HTTP_RETRIES: '0'}\ncommand: base 'import more; print(more.VERSION)'";
        hosts.run(job).ok()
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
    let job = "python: pyproject.toml[train]\ncode: .\nresources: {cpus: 1, memory: 1GiB}\n\
               command: cd /; base 'import mylib; mylib.main()'";
    for readme in ["one", "two"] {
        write(&hosts.home, "README", readme);
        let ran = hosts.run(job).ok();
        assert!(ran.out.starts_with("/src/mylib.py "), "{ran}");
        drop(index.take());
    }
}

#[test]
#[ignore = "slow: needs micromamba, and downloads Python"]
fn a_conda_environment_has_its_own_python_its_variables_and_its_pip_list() {
    tool("micromamba", &["--version"]);
    let lab = Lab::start();
    lab.project("mylib", "base");
    let file = "name: mine\r\nchannels: [conda-forge]\r\nvariables: {MODE: fast}\r\n\
                dependencies:\r\n- python=3.12\r\n- pip:\r\n  - -e ../mylib\r\n";
    lab.write("envs/environment.yml", file);
    let path = format!("PATH={}", std::env::var("PATH").unwrap());
    let command = "$CONDA_PREFIX/bin/python -V; echo $MODE; base 'import mylib; mylib.main()'";
    let ran = lab.run("envs/environment.yml", &["--env", &path], command);
    assert!(ran.out.starts_with("Python 3.12."), "{ran}");
    assert!(ran.out.contains("\nfast\n/mylib/src/mylib.py "), "{ran}");
}
