//! How training frameworks are started on the second node of a gang, and the temporary directory
//! that a gang's nodes share. The tests replace the frameworks' programs with fakes that print
//! their arguments.

use crate::machine::harness::{
    DataDirectory, FIRST_TASK, TestNode, assignment_id, desired_entry, details_from_yaml,
    eventually, single_task_chain,
};
use std::os::unix::fs::PermissionsExt;
use yard_agent::driver::DriverOptions;
use yard_agent_base::cgroup::GrantedGpu;
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_agent_shim::launch::{AssignmentDetails, GangNode};
use yard_common::spec::JobSpec;
use yard_core::agent::DesiredPhase;
use yard_core::launch;

/// Prints its arguments, with each path reduced to its file name, and the content of the
/// `--hostfile`, if any.
const FAKE_FRAMEWORK_SCRIPT: &str = "#!/bin/sh\n\
    for word; do printf '%s ' \"${word##*/}\"; done; echo\n\
    if [ \"$1\" = --hostfile ]; then cat \"$2\"; fi\n";

/// Runs a job as the second node of a gang, and returns its stdout and stderr. `TOOLS` in the job
/// file stands for the directory of the fake programs.
///
/// The job's rendezvous port is 20001: 20000 plus the allocation's id, which is 1 here.
async fn run_and_read_logs(yaml: &str) -> String {
    let tools_dir = tempfile::tempdir().unwrap();
    let tools_path = tools_dir.path().display().to_string();
    for name in ["accelerate", "deepspeed"] {
        let path = tools_dir.path().join(name);
        std::fs::write(&path, FAKE_FRAMEWORK_SCRIPT).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
    }
    std::fs::write(tools_dir.path().join("activate"), format!("PATH={tools_path}:$PATH")).unwrap();
    let search_path = format!("{tools_path}:{}", DriverOptions::DEFAULT_JOB_SEARCH_PATH);
    let mut node = TestNode::start_with(DataDirectory::new(), "n1", |options| {
        options.job_search_path = search_path
    })
    .await;
    let mut job_assignment = details_from_yaml(&yaml.replace("TOOLS", &tools_path));
    let this_node = job_assignment.nodes[0].clone();
    let first_node =
        GangNode { name: "n0".into(), address: "10.0.0.1".into(), rank_count: 1, ..this_node };
    job_assignment.nodes.insert(0, first_node);
    job_assignment.node_rank = 1;
    let gpu = |index: u32| GrantedGpu { uuid: format!("GPU-{index}"), index, local_cpus: None };
    job_assignment.gpus = (0..2).map(gpu).collect();
    node.start_assignment(1, job_assignment).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    let writer = WriterId::Rank(1);
    node.read_log(FIRST_TASK, writer, StreamKind::Stdout)
        + &node.read_log(FIRST_TASK, writer, StreamKind::Stderr)
}

#[tokio::test]
async fn accelerate_gets_the_gang_arguments_however_it_is_called() {
    let expected = "launch --config_file accelerate.yaml --num_machines 2 --machine_rank 1 \
               --num_processes 4 --main_process_ip 10.0.0.1 --main_process_port 20001 \
               --deepspeed_multinode_launcher standard --quiet train.py \n";
    for command in [
        "accelerate launch --quiet train.py",
        "[accelerate, launch, --quiet, train.py]",
        "source TOOLS/activate && accelerate launch --quiet train.py",
        "|\n  #!/bin/bash\n  . TOOLS/activate\n  accelerate launch --quiet train.py",
    ] {
        assert_eq!(
            run_and_read_logs(&format!("launch: accelerate\ncommand: {command}")).await,
            expected,
            "{command}"
        );
    }
    assert_eq!(run_and_read_logs("launch: accelerate\ncommand: accelerate env").await, "env \n");
}

#[tokio::test]
async fn deepspeed_finds_its_hosts_and_needs_no_ssh() {
    let logs = run_and_read_logs("launch: deepspeed\ncommand: deepspeed train.py --epochs 3").await;
    assert_eq!(
        logs,
        "--hostfile deepspeed.hosts --no_ssh --node_rank 1 --master_addr 10.0.0.1 \
         --master_port 20001 train.py --epochs 3 \nnode-0 slots=2\nnode-1 slots=2\n"
    );
}

#[tokio::test]
async fn a_missing_framework_program_is_named() {
    let logs =
        run_and_read_logs("launch: deepspeed\nenv: {PATH: /bin}\ncommand: deepspeed train.py")
            .await;
    assert!(logs.starts_with("deepspeed: not found on n1: install it there"), "{logs}");
}

#[tokio::test]
async fn jax_gets_its_rendezvous_variables() {
    let logs = run_and_read_logs("launch: jax\ncommand: env | grep ^JAX_ | sort").await;
    assert_eq!(
        logs,
        "JAX_COORDINATOR_ADDRESS=10.0.0.1:20001\nJAX_NUM_PROCESSES=2\nJAX_PROCESS_ID=1\n"
    );
}

#[tokio::test]
async fn the_shared_directory_is_removed_with_the_job() {
    let shared_dir = tempfile::tempdir().unwrap();
    let shared_path = shared_dir.path().display().to_string();
    let yaml = "command: cd $YARD_SHARED_TEMP && touch a && ls $AZ_BATCHAI_SHARED_JOB_TEMP";
    let job_assignment = details_from_yaml(yaml);
    let nodes = [launch::GangNode { group_index: 0, address: "127.0.0.1", rank_count: 1 }];
    let node_rank = 0;
    let gang = launch::Gang {
        shared_directory: Some(&shared_path),
        ..launch::Gang::new(&nodes, node_rank, job_assignment.amounts)
    };
    let spec = JobSpec::from_yaml(yaml).unwrap();
    let launch = launch::compile(&spec, &gang, &launch::DataSources::NONE).unwrap();
    let job_assignment =
        AssignmentDetails { launch: Some(launch), job_file_json: String::new(), ..job_assignment };
    let mut node = TestNode::start_with(DataDirectory::new(), "n1", |_| ()).await;
    let entries = vec![desired_entry(1, single_task_chain(), DesiredPhase::Run)];
    node.send_desired_set_verbatim(entries, vec![(assignment_id(1), job_assignment)]).await;
    node.wait_until(|reports| reports.is_reaped(assignment_id(1))).await;
    assert_eq!(node.read_log(FIRST_TASK, WriterId::Rank(0), StreamKind::Stdout), "a\n");
    // The name contains the allocation id that `Gang::new` uses, which is 0.
    let job_shared_dir = shared_dir.path().join("yard-0");
    eventually("the job's shared directory is removed", || !job_shared_dir.exists());
}
