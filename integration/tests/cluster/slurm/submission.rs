//! What `sbatch` adds to Slurm's behavior, or replaces.

use super::SlurmUser;
use crate::world::Cluster;
use std::fs;

/// Saves a checkpoint and fails with a transient error. Prints its arguments once it is resumed.
const RESUMING_SCRIPT: &str = r#"#!/bin/bash
#SBATCH --output=out
#YARD auto_resume=true
#YARD checkpoint={dir: saves, format: "step-*/DONE", resume_flag: --resume}
#YARD secrets.HUB={secret: hub, as: env}
if [ $# -gt 0 ]; then srun bash -c 'echo $0 ${1##*/} $HUB' "$@"; exit; fi
mkdir -p saves/step-1; touch saves/step-1/DONE
export ERROR="RuntimeError: CUDA error: unspecified launch failure"
srun bash -c 'seq -f "step %g" 5; echo $ERROR; exit 1' >&2
"#;

#[test]
fn yard_lines_resume_a_script_from_its_checkpoint() {
    let user = SlurmUser::new(Cluster::start(2));
    fs::write(user.cluster.home.work_dir().join("job.sh"), RESUMING_SCRIPT)
        .expect("a file can be written");
    user.run_script("echo -n stored | $(readlink slurm-bin/srun) secret set hub");
    let job = user.run_script("HUB=exported sbatch --parsable job.sh");
    user.cluster.yard(&["wait", &job]).run();
    let why = user.cluster.yard(&["why", &job]).run_ok().stdout;
    assert!(user.run_script("cat out").ends_with("--resume step-1 stored"), "{why}");
}

#[test]
fn afterany_on_a_task_waits_for_its_array() {
    let user = SlurmUser::new(Cluster::start(1));
    let script = "echo $SLURM_JOB_ID >id-$SLURM_ARRAY_TASK_ID; sleep 600";
    let array = user.run_script(&format!("sbatch --parsable -a 0-1%1 --wrap '{script}'"));
    user.await_stdout("test -s id-0 && echo written; true", "written");
    let result = user.shell("sbatch --parsable -d afterany:$(cat id-0) --wrap true").run_ok();
    result.assert_stderr_has(&[&format!("waits for its whole array, {array}")]);
    let reason = format!("squeue -h -j {} -o %r", result.stdout.trim());
    user.await_stdout(&reason, "Dependency");
    assert_eq!(user.shell("sbatch -d afterok:$(cat id-0) --wrap true").run().exit_code, 1);
}

#[test]
fn all_memory_of_unequal_nodes_shows_only_the_requested_gpus() {
    let user = SlurmUser::new(Cluster::start_with_flags(1, &["--gpus-fake", "2"]));
    let pool = ["pool", "create", "cloud", "--provider", "local", "--shape", "1cpu-512mb"];
    user.cluster.yard(&[&pool[..], &["--max", "1"]].concat()).run_ok();
    let count = "echo $CUDA_VISIBLE_DEVICES | tr , \" \" | wc -w";
    fs::write(user.cluster.home.work_dir().join("count"), count).expect("a file can be written");
    let options = "--wait --parsable --mem=0 --gres=gpu:1 -o out";
    let job = user.run_script(&format!("sbatch {options} --wrap 'sh count; srun sh count'"));
    assert_eq!(user.run_script("cat out"), "1\n1");
    let shown = user.cluster.json(&["show", &job]);
    assert_eq!(shown["spec"]["exclusive"], true, "{shown:#}");
}

#[test]
fn why_names_an_output_file_that_the_submitter_cannot_see() {
    let user = SlurmUser::new(Cluster::start(1));
    let why = |before_release: &str| {
        let job = user.run_script("mkdir -p logs; sbatch --parsable -H -o logs/out --wrap true");
        user.run_script(&format!("{before_release}; scontrol release {job}"));
        user.cluster.yard(&["wait", &job]).run_ok();
        user.cluster.yard(&["why", &job]).run_ok().stdout
    };
    let note = "logs/out is on a disk of n1 that the submitting machine does not share";
    assert!(!why("true").contains(note));
    // The node finds another directory under the same path.
    let text = why("mv logs submitted; mkdir logs");
    assert!(text.contains(note), "{text}");
}

#[test]
fn partitions_and_accounts_may_have_any_characters() {
    let user = SlurmUser::new(Cluster::start(1));
    let sbatch = "sbatch --parsable --hold -p Lab_GPU -A abc@h100 -o out \
                  --wrap 'srun printenv SLURM_JOB_PARTITION SLURM_JOB_ACCOUNT'";
    for (kind, name) in [("queue", "lab_gpu"), ("workspace", "abc-h100")] {
        user.shell(sbatch).run_expecting(1).assert_stderr_has(&[name]);
        user.cluster.yard(&[kind, "create", name]).run_ok();
    }
    let [job, canceled_job] = [(); 2].map(|()| user.run_script(sbatch));
    user.run_script(&format!("scancel -p Lab_GPU -A abc@h100 {canceled_job}"));
    for (command, expected) in [
        ("squeue -h -p Lab_GPU -A abc@h100 -o '%P %a'", "Lab_GPU abc@h100"),
        ("squeue -h -p lab_gpu -A abc-h100 -o %i", &job),
        ("sacct -nXP -r Lab_GPU -A abc@h100 -o Partition,Account | uniq", "Lab_GPU|abc@h100"),
        ("scontrol show job | grep -o 'Partition=.*' | uniq", "Partition=Lab_GPU"),
        ("scontrol show partition Lab_GPU | sed -n 1p", "PartitionName=Lab_GPU"),
        ("sinfo -h -p Lab_GPU -o '%P %D'", "Lab_GPU 1"),
    ] {
        assert_eq!(user.run_script(command), expected, "{command}");
    }
    user.run_script(&format!("scontrol release {job}"));
    user.cluster.yard(&["wait", &job]).run_ok();
    assert_eq!(user.run_script("cat out"), "Lab_GPU\nabc@h100");
}
