//! The agent on a managed pool's VM: dropping privileged groups, powering off, shutdown, and
//! keeping the VM while it has *unsaved data*, of which no other copy exists.

use super::providers::{add_script_provider, start_script_provider};
use super::{await_machines, create_local_pool, local_vms, machines};
use crate::documents::repository_root;
use crate::world::gate::Gate;
use crate::world::yard::RunningCommand;
use crate::world::{
    COORDINATOR, Cluster, SMALL_JOB, await_some, await_true, process, require_root,
};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;

/// Runs the example provider. In the scripts, `EXAMPLE` stands for that provider's directory, and
/// `HERE` for the fake cloud's directory. The VMs are in `HERE/vms`. Their agents get the
/// additional settings in `HERE/extra`, and start through `HERE/run`.
const PROVIDER_SCRIPT: &str = r#"import sys
sys.path.insert(0, "EXAMPLE")
import provider
provider.BOOT = "umask 022; cat HERE/extra >>$3; chmod 755 . .. ../..\n" + provider.BOOT.replace(
    "exec ", "exec sh HERE/run ")
sys.argv[1] = "HERE/vms"
provider.main()
"#;
/// Runs an agent with the files `HERE/passwd` and `HERE/group` as its account database, if they
/// exist.
const AGENT_WRAPPER_SCRIPT: &str = r#"[ -e HERE/group ] || exec "$@"
exec unshare --mount sh -c \
  'mount --bind HERE/passwd /etc/passwd && mount --bind HERE/group /etc/group && exec "$@"' sh "$@"
"#;

/// A cluster with the pool `p`, whose machines are local processes.
struct FakeCloud {
    _provider: RunningCommand,
    cluster: Cluster,
    directory: TempDir,
}

impl FakeCloud {
    /// Writes `files`, with `HERE` replaced by the cloud's directory, and creates the pool with
    /// `flags`.
    fn start(files: &[(&str, &str)], flags: &[&str]) -> FakeCloud {
        let cluster = Cluster::start(1);
        let directory = tempfile::tempdir().expect("a directory can be created");
        let world_readable = fs::Permissions::from_mode(0o755);
        fs::set_permissions(directory.path(), world_readable).expect("the test owns the path");
        let cloud_directory = directory.path().display().to_string();
        let example_directory = repository_root().join("examples/provider").display().to_string();
        for (name, text) in
            [("cloud.py", PROVIDER_SCRIPT), ("run", AGENT_WRAPPER_SCRIPT), ("extra", "")]
                .iter()
                .chain(files)
        {
            let text =
                text.replace("HERE", &cloud_directory).replace("EXAMPLE", &example_directory);
            fs::write(directory.path().join(name), text).expect("a file can be written");
        }
        add_script_provider(&cluster, &directory.path().join("cloud.py"));
        let provider = start_script_provider(&cluster);
        let create_args = ["pool", "create", "p", "--provider", "cloud", "--shape", "small"];
        cluster.yard(&[&create_args[..], &["--max", "1"], flags].concat()).run_ok();
        FakeCloud { _provider: provider, cluster, directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the directory of the only VM.
    fn vm_directory(&self) -> PathBuf {
        let mut vms =
            super::subdirectories(self.path("vms")).into_iter().flat_map(super::subdirectories);
        vms.next().expect("the pool has a VM")
    }

    fn submit(&self, flags: &[&str], script: &str) -> u64 {
        let pool_flags = ["--pool", "p", "--workdir", "/"];
        self.cluster.submit(&[&pool_flags[..], flags, &["--", "sh", "-ec", script]].concat())
    }

    fn await_console_text(&self, text: &str) {
        await_true(&format!("the agent logs {text:?}"), || {
            fs::read_to_string(self.vm_directory().join("console.log"))
                .is_ok_and(|log| log.contains(text))
        });
    }
}

impl Drop for FakeCloud {
    fn drop(&mut self) {
        for process in process::processes_mentioning_path(&self.path("vms")) {
            process.tree().into_iter().for_each(process::Process::kill);
        }
    }
}

/// Waits until unsaved data blocks the deletion of the pool's machine, and the JSON that describes
/// the data satisfies `is_expected`. Returns that JSON.
fn await_unsaved_data(cluster: &Cluster, is_expected: impl Fn(&Value) -> bool) -> Value {
    await_some("the machine is kept", || {
        let machine = machines(cluster, "p").pop()?;
        Some(machine["unsaved"].clone()).filter(|data| data.is_object() && is_expected(data))
    })
}

#[test]
fn a_pool_vm_drops_the_privileged_groups_of_a_user_as_root() {
    require_root();
    let passwd = "root:x:0:0::/root:/bin/sh\nann:x:4000:998::/:/bin/sh\n";
    let group = "root:x:0:ann\nvideo:x:44:ann\ndocker:x:998:\nlxd:x:997:\ncontainers:x:997:ann\n";
    let cloud = FakeCloud::start(&[("passwd", passwd), ("group", group)], &["--lease", "1m"]);
    let cluster = &cloud.cluster;
    cluster.yard(&["user", "set", "admin", "--unix", "ann"]).run_ok();
    let job = cloud.submit(&["--set", "prepare=id -G"], "id -G; exec sleep 600").to_string();
    let logs = await_some("the rank has started", || {
        Some(cluster.yard(&["logs", &job]).run().stdout).filter(|stdout| !stdout.is_empty())
    });
    // Only `nogroup` (65534) and `video` (44) remain.
    assert_eq!(logs, "65534 44\n");
    assert_eq!(cluster.yard(&["exec", &job, "--", "id", "-G"]).run_ok().stdout, "65534 44\n");
    let prepare_logs = cluster.yard(&["logs", &job, "--prepare"]).run_ok();
    assert!(prepare_logs.stdout.contains("65534 44\n"), "{prepare_logs}");
    assert!(
        prepare_logs.to_string().contains("groups of ann: docker, lxd, root;"),
        "{prepare_logs}"
    );
    cluster.yard(&["cancel", &job]).run_ok();
    cluster.wait(job.parse().expect("an id"));
}

#[test]
fn each_job_on_a_pool_vm_gets_only_its_owners_token_as_root() {
    require_root();
    let passwd =
        "root:x:0:0::/root:/bin/sh\nann:x:4000:100::/:/bin/sh\nben:x:4001:100::/:/bin/sh\n";
    let files = [("passwd", passwd), ("group", "root:x:0:\nusers:x:100:\n")];
    let cloud = FakeCloud::start(&files, &["--lease", "1m"]);
    // Each job prints every token that it can find on the VM, while the other job runs there too.
    let job_file = "pool: p\nworkdir: /\nresources: {cpus: 0.1, memory: 64MiB}\n\
        secrets: {HF_TOKEN: {secret: hub, as: env}, HF_TOKEN_PATH: hub}\ncommand: sleep 600\n";
    let search = "cat /proc/[0-9]*/environ $(dirname $HF_TOKEN_PATH)/../../*/*/* 2>/dev/null | \
                  grep -ao 'token-[a-z]*-of-[a-z]*' | sort -u";
    let users = ["ann", "ben"].map(|name| {
        cloud.cluster.yard(&["user", "add", name, "--unix", name]).run_ok();
        let user = crate::user::log_in(&cloud.cluster, name);
        let token = format!("token-hf-of-{name}");
        user.yard(&["secret", "set", "hub", "--personal"]).input(&token).run_ok();
        let submit = user.yard(&["submit", "-", "--secret", "WANDB_API_KEY", "-o", "name"]);
        let key = format!("token-wandb-of-{name}");
        let job = submit.env("WANDB_API_KEY", key.as_ref()).input(job_file).run_ok().stdout;
        (name, user, job.trim().to_string())
    });
    for (_, user, job) in &users {
        await_true("the job runs", || user.yard(&["exec", job, "--", "true"]).run().exit_code == 0);
    }
    for (name, user, job) in &users {
        let found = user.yard(&["exec", job, "--", "sh", "-c", search]).run_ok().stdout;
        assert_eq!(found, format!("token-hf-of-{name}\ntoken-wandb-of-{name}\n"));
    }
    for (_, user, job) in &users {
        user.yard(&["cancel", job]).run_ok();
        cloud.cluster.wait(job.parse().expect("an id"));
    }
}

#[test]
fn a_vm_refuses_a_job_that_would_save_results_on_its_disk() {
    let cloud = FakeCloud::start(&[], &["--lease", "1m"]);
    let cluster = &cloud.cluster;
    let results = cloud.path("results");
    let path = results.display();
    for (field, value) in [
        ("outputs.m", format!("{{path: {path}}}")),
        ("outputs.m", format!("{{under: {path}}}")),
        ("logs.dir", path.to_string()),
    ] {
        let job = cloud.submit(&["--set", &format!("{field}={value}")], "true");
        assert_ne!(cluster.wait(job), 0, "{field}");
        let why = cluster.yard(&["why", &job.to_string()]).run_ok();
        why.assert_stdout_has(&[&format!("{field}: {path}"), "is on the disk of a VM"]);
    }
    // Like a share that the VM's image mounts, `/proc` is on no disk of the VM.
    let job = cloud.submit(&["--set", "outputs.m={path: /proc/sys/kernel/random}"], "true");
    assert_eq!(cluster.wait(job), 0);
    cluster.yard(&["pool", "set", "p", "--needs", "/dev/shm"]).run_ok();
    let declared = tempfile::tempdir_in("/dev/shm").expect("a directory can be created");
    let field = format!("logs.dir={}", declared.path().display());
    assert_eq!(cluster.wait(cloud.submit(&["--set", &field], "true")), 0);
}

#[test]
fn idle_vm_without_coordinators_powers_off_unless_it_has_the_only_copy_of_data() {
    let agent_settings = "power_off_command = ['touch', 'HERE/off']\npower_off_after_ms = 1000\n";
    let cloud = FakeCloud::start(&[("extra", agent_settings)], &["--min", "1", "--lease", "3s"]);
    let checkpoints = cloud.path("ckpt").display().to_string();
    let script = format!("mkdir -p {checkpoints}; echo weights | tee {checkpoints}/step-1");
    let job = cloud.submit(&["--set", &format!("checkpoint.dir={checkpoints}")], &script);
    assert_eq!(cloud.cluster.wait(job), 0);
    // The agent writes a receipt file for data that it has copied to the coordinators.
    let receipts = cloud.vm_directory().join("agent/receipts");
    await_true("the logs are copied", || {
        fs::read_dir(&receipts).is_ok_and(|mut files| files.next().is_some())
    });
    assert!(!cloud.path("off").exists());

    cloud.cluster.kill(COORDINATOR);
    cloud.await_console_text(&format!("only copy of the files of job {job} in {checkpoints}"));
    // An agent that restarts during the outage still powers the VM off, once the checkpoint is
    // deleted.
    let agent = process::processes_mentioning_path(&cloud.vm_directory().join("agent.toml"))
        .pop()
        .expect("the agent runs");
    let command_line = agent.command_line();
    agent.kill();
    agent.await_exit();
    assert!(!cloud.path("off").exists());
    fs::remove_dir_all(checkpoints).expect("the path exists");
    let arguments: Vec<&str> = command_line.split_whitespace().skip(1).collect();
    let _restarted_agent = cloud.cluster.yard(&arguments).spawn();
    await_true("the VM powers off", || cloud.path("off").exists());
}

#[test]
fn a_suspended_job_with_a_local_checkpoint_explains_why_its_vm_is_kept() {
    let cloud = FakeCloud::start(&[], &["--idle", "1s", "--lease", "1m"]);
    let cluster = &cloud.cluster;
    // The job field `notice` is the time that a job gets to save a checkpoint.
    let checkpoint_field =
        format!("checkpoint={{dir: {}, notice: 0s}}", cloud.path("ckpt").display());
    let script = "mkdir -p $YARD_CHECKPOINT_DIR; touch $YARD_CHECKPOINT_DIR/w
        yard report --checkpoint w --step 1; exec sleep 600";
    let job = cloud.submit(&["--set", &checkpoint_field], script);
    await_true("the job has a checkpoint", || cluster.job(job)["checkpoint"].is_object());
    let suspend_result = cluster.yard(&["suspend", &job.to_string()]).run_ok();
    suspend_result.assert_stderr_has(&[
        "warning: checkpoint.dir",
        "is kept, and billed, while the job is suspended",
    ]);
    await_unsaved_data(cluster, |_| true);
    let pool_details = cluster.yard(&["pool", "show", "p"]).run_ok().stdout;
    assert!(
        pool_details.contains(&format!("only copy of data of job {job}: job {job} has not")),
        "{pool_details}"
    );
    assert!(!pool_details.contains("0B of") && !pool_details.contains("yard rm"), "{pool_details}");
    cluster.yard(&["cancel", &job.to_string()]).run_ok();
    await_true("the pool is empty", || machines(cluster, "p").is_empty());
}

#[test]
fn only_jobs_that_exceed_the_whole_evacuation_space_are_listed_as_unsaved() {
    let cluster = Cluster::start(1);
    let settings =
        fs::read_to_string(cluster.dev_path("coordinator.toml")).expect("the path exists");
    fs::write(cluster.dev_path("coordinator.toml"), settings + "evacuated_mib = 2\n")
        .expect("the test owns the path");
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
    // A second user exists, but that must not reduce the evacuation space that the first may use.
    cluster.yard(&["user", "add", "auditor", "--role", "viewer"]).run_ok();
    create_local_pool(&cluster, "p", &["--min", "1", "--max", "1"]);
    // The first log has 1.3 MB, which is more than half of the evacuation space. The other two, of
    // 4.1 MB and 2.7 MB, do not fit.
    let [_, large_job, medium_job] = ["200000", "600000", "400000"].map(|lines| {
        let job = cluster.submit(&["--pool", "p", "--", "seq", lines]);
        assert_eq!(cluster.wait(job), 0);
        job
    });
    cluster.yard(&["pool", "set", "p", "--min", "0", "--idle", "1s"]).run_ok();
    let unsaved_before = await_unsaved_data(&cluster, |_| true);
    assert_eq!(
        unsaved_before["job_ids"],
        serde_json::json!([large_job, medium_job]),
        "{unsaved_before}"
    );
    cluster.yard(&["rm", &large_job.to_string(), "--yes"]).run_ok();
    let unsaved_after =
        await_unsaved_data(&cluster, |data| data["job_ids"] == serde_json::json!([medium_job]));
    assert!(unsaved_after["bytes"].as_u64() < unsaved_before["bytes"].as_u64(), "{unsaved_after}");
}

#[test]
#[ignore = "slow: waits for several rounds of an evacuation"]
fn unsent_metrics_delay_machine_deletion_only_for_a_limited_time() {
    let cluster = Cluster::start(1);
    create_local_pool(&cluster, "p", &["--min", "1", "--max", "1"]);
    let job = cluster.submit(&["--pool", "p", "--", "true"]);
    assert_eq!(cluster.wait(job), 0);
    await_machines(&cluster, "p", 1, "Idle");
    // This entry of the agent's metrics spool is a directory instead of a file, so the agent can
    // never read and upload it.
    let unsent_entry = local_vms(&cluster)[0].join(format!("agent/metrics/{job}.0.1.0.99.last"));
    fs::create_dir(&unsent_entry).expect("the spool exists");
    cluster.yard(&["pool", "set", "p", "--min", "0", "--idle", "1s"]).run_ok();
    let unsaved = await_unsaved_data(&cluster, |_| true);
    assert!(unsaved["why"].as_str().is_some_and(|why| why.contains("metrics")), "{unsaved}");
    // Backdate the entry, so that the metrics are too old to delay the deletion.
    let an_hour_ago = SystemTime::now() - Duration::from_secs(3_600);
    fs::File::open(unsent_entry)
        .and_then(|file| file.set_modified(an_hour_ago))
        .expect("the test owns the path");
    await_true("the pool is empty", || machines(&cluster, "p").is_empty());
    let log = cluster.yard(&["logs", &job.to_string(), "--prepare"]).run_ok();
    assert!(log.to_string().contains("metrics of this attempt are lost"), "{log}");
}

#[test]
fn ranks_terminated_by_a_shutdown_count_as_lost_whatever_their_exit_code() {
    let cluster = Cluster::start(1);
    let jobs = [("dies", "true"), ("saves", "trap 'exit 0' TERM")].map(|(name, handler)| {
        let gate = Gate::new(&cluster, name);
        let script = format!("{handler}; {}", gate.script());
        let submit_args = ["--set", "retry.infra=0", "--", "bash", "-c", &script];
        (cluster.submit(&submit_args), gate.await_process_of_rank(0))
    });
    for (job, rank) in jobs {
        // Simulate a shutdown without systemd, in which init signals all processes.
        rank.shim().tree().into_iter().for_each(process::Process::terminate);
        assert_ne!(cluster.wait(job), 0);
        let why = cluster.yard(&["why", &job.to_string()]).run_ok().stdout;
        // `yard why` prints "yours" if a failure is the user's fault.
        assert!(why.contains("Lost(Reboot)") && !why.contains("yours"), "{why}");
    }
}

#[test]
fn a_notebook_gets_an_idle_limit_only_in_a_managed_pool() {
    let cluster = Cluster::start(1);
    create_local_pool(&cluster, "p", &["--min", "1", "--max", "1"]);
    let machine = await_machines(&cluster, "p", 1, "Idle").remove(0);
    let fake_jupyter = cluster.home.work_dir().join("jupyter-lab");
    let script = "#!/bin/sh\necho limit=$NOTEBOOK_IDLE_LIMIT_S.\nexec sleep 600\n";
    fs::write(&fake_jupyter, script).expect("a file can be written");
    fs::set_permissions(fake_jupyter, fs::Permissions::from_mode(0o755))
        .expect("the test owns the path");
    let path_variable = format!("PATH={}:/usr/bin:/bin", cluster.home.work_dir().display());
    for (node, expected) in [(&*machine, "limit=3600.\n"), ("n1", "limit=.\n")] {
        let node_selector = format!("place.only_nodes=[{node}]");
        let flags = [
            "notebook",
            "--no-browser",
            "--name",
            node,
            "--env",
            &path_variable,
            "--set",
            &node_selector,
        ];
        let notebook_command = cluster.yard(&[&flags[..], &SMALL_JOB].concat()).spawn();
        let logs = await_some("the fake JupyterLab runs", || {
            Some(cluster.yard(&["logs", node]).run().stdout).filter(|stdout| !stdout.is_empty())
        });
        assert_eq!(logs, expected);
        cluster.yard(&["cancel", node]).run_ok();
        let result = notebook_command.wait();
        result.assert_stderr_has(&["idle limit: in a managed pool, the notebook stops after 1h"]);
        assert!(!result.stderr.contains("warning: command"), "{result}");
    }
}

#[test]
fn a_typo_in_the_agent_settings_of_a_provider_is_refused() {
    let home = crate::world::Home::new();
    let file = home.path("provider.toml");
    let text = format!(
        "driver = 'command'\ndirectory = {:?}\nfirst_boot.agent_toml = 'lables = [\"site=eu\"]'\n\
         [command]\nprogram = '/bin/false'\naccount = 'test'\n",
        home.path("provider")
    );
    fs::write(&file, text).expect("a file can be written");
    let result = home.yard(&["provider", "--config", &file.display().to_string()]).run();
    result.assert_stderr_has(&["first_boot.agent_toml", "lables", "did you mean labels?"]);
}
