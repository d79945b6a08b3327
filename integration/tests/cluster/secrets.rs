//! Secrets: a job receives them, and they appear in no file, response or command line.

use crate::exit_code;
use crate::user::log_in;
use crate::world::gate::Gate;
use crate::world::{COORDINATOR, Cluster, SMALL_JOB, await_true, process};
use std::fs;
use std::path::Path;
use yard_runtime::digest::Sha256;

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the paths of all files under `directory` that contain one of `texts`.
pub(crate) fn files_containing(directory: &Path, texts: &[String]) -> Vec<String> {
    let mut matching_files = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        let kind = entry.file_type();
        match kind {
            Ok(kind) if kind.is_dir() => matching_files.extend(files_containing(&path, texts)),
            Ok(kind) if kind.is_file() => {
                let bytes = fs::read(&path).unwrap_or_default();
                let is_in_file = |text: &String| {
                    bytes.windows(text.len()).any(|window| window == text.as_bytes())
                };
                matching_files
                    .extend(texts.iter().any(is_in_file).then(|| path.display().to_string()));
            }
            _ => {}
        }
    }
    matching_files
}

/// Deletes the coordinator's data and keys, and checks that the backup and its passphrase restore
/// them.
fn restore_with_passphrase(cluster: &Cluster, backup_with_keys: &str) {
    let address = cluster.port.address();
    let data_directory = cluster.dev_path(COORDINATOR);
    let keys_directory = cluster.dev_path("coordinator-keys");
    cluster.kill(COORDINATOR);
    fs::remove_dir_all(&data_directory).expect("the directory can be removed");
    fs::remove_dir_all(&keys_directory).expect("the keys are next to the data directory");
    let data_directory = data_directory.display().to_string();
    let restore_args = [
        "coordinator",
        "restore",
        backup_with_keys,
        "--folder",
        &data_directory,
        "--address",
        &address,
        "--yes",
    ];
    cluster
        .yard(&restore_args)
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["--passphrase-file"]);
    let restore_args = [&restore_args[..], &["--passphrase-file", "-"]].concat();
    cluster
        .yard(&restore_args)
        .input("correct house\n")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["not the passphrase"]);
    cluster
        .yard(&restore_args)
        .input("correct horse\n")
        .run_ok()
        .assert_stderr_has(&["the secret encryption keys are in"]);
    cluster.start_stopped_daemons();
}

#[test]
fn job_gets_its_secrets_and_no_file_response_or_command_line_reveals_them() {
    let cluster = Cluster::start_with_short_lease(1);
    // The secret's value is a canary that the test searches for everywhere. It is unique to this
    // run, so that leftover files of earlier runs cannot match.
    let canary = format!("canary-{}-of-{}", std::process::id(), cluster.home.path("").display());
    let canary = canary.replace('/', "_");
    let encodings = [canary.clone(), hex(canary.as_bytes())];
    cluster
        .yard(&["secret", "set", "--workspace=default", "hub"])
        .input(&format!("{canary}\n"))
        .run_ok();
    let secret_list = cluster.yard(&["secret", "ls", "-o", "json"]).run_ok();
    assert!(secret_list.stdout.contains("hub"), "{secret_list}");

    let gate = Gate::new(&cluster, "gated");
    let report_file = cluster.home.path("report");
    let script = format!(
        "{{ stat -c %a \"$KEY\"; sha256sum < \"$KEY\"; printf %s \"$TOKEN\" | sha256sum; }} \
         > {}\n{}",
        report_file.display(),
        gate.script()
    );
    let job_file = cluster.home.work_dir().join("job.yaml");
    let indented_script: String = script.lines().map(|line| format!("  {line}\n")).collect();
    let secrets_field = "secrets: { KEY: hub, TOKEN: { secret: hub, as: env } }";
    fs::write(&job_file, format!("{secrets_field}\nname: gated\ncommand: |\n{indented_script}"))
        .unwrap();
    let job = cluster.submit(&["job.yaml"]);
    let rank = 0;
    gate.await_process_of_rank(rank);
    let mut hasher = Sha256::default();
    hasher.update(canary.as_bytes());
    let hash = hex(&hasher.finish());
    let report = fs::read_to_string(report_file).unwrap();
    assert_eq!(report, format!("400\n{hash}  -\n{hash}  -\n"));

    let backup_with_keys = cluster.home.path("with-keys").display().to_string();
    let save_args =
        ["cluster", "snapshot", "save", &backup_with_keys, "--keys", "--passphrase-file", "-"];
    cluster.yard(&save_args).input("short\n").run_expecting(exit_code::USAGE);
    cluster.yard(&save_args).input("correct horse\n").run_ok();
    for subcommand in [&["show"][..], &["why"], &["logs"]] {
        let response = cluster.yard(&[subcommand, &[&job.to_string()]].concat()).run_ok();
        assert!(!response.stdout.contains(&canary), "{response}");
    }
    assert_eq!(files_containing(&cluster.home.path(""), &encodings), Vec::<String>::new());
    for process in process::processes_mentioning_path(&cluster.home.path("")) {
        assert!(!process.command_line().contains(&canary));
    }
    let rank_exit_code = 0;
    gate.open_with_exit_code(rank_exit_code);
    assert_eq!(cluster.wait(job), 0);

    cluster.yard(&["secret", "rm", "hub"]).run_ok();
    let rejection = cluster.yard(&["submit", "job.yaml"]).run_expecting(exit_code::NOT_FOUND);
    assert!(rejection.stderr.contains("yard secret set hub"), "{rejection}");

    restore_with_passphrase(&cluster, &backup_with_keys);
    let job_yaml = "secrets: { KEY: hub }\nresources: {cpus: 0.1, memory: 32MiB}\n\
                    command: sha256sum < $KEY\n";
    fs::write(&job_file, job_yaml).expect("the disk has space");
    assert_eq!(cluster.yard(&["run", "job.yaml"]).run_ok().stdout, format!("{hash}  -\n"));
}

#[test]
fn printed_secret_is_always_masked_in_why_and_optionally_in_logs() {
    let cluster = Cluster::start(1);
    let set_result = cluster
        .yard(&["secret", "set", "--workspace=default", "hub"])
        .input("\u{feff}canary-value \r\n")
        .run_ok();
    set_result.assert_stderr_has(&["byte-order mark", "white space"]);
    let run_failing_job = |logs_field: &str| {
        // The secret is split across two writes. The word after it is only a prefix of the secret,
        // and must not be masked.
        let script = "printf '[%s' ${KEY:0:4} >&2; printf '%s] canary' ${KEY:4} >&2; exit 1";
        let secrets_field = "secrets={KEY: {secret: hub, as: env}}";
        let job = cluster.submit(&[
            "--set",
            secrets_field,
            "--set",
            logs_field,
            "--",
            "bash",
            "-c",
            script,
        ]);
        assert_eq!(cluster.wait(job), 1);
        job.to_string()
    };
    let job = run_failing_job("logs.mask_secrets=true");
    cluster.yard(&["logs", &job]).run_ok().assert_stderr_has(&["[***] canary"]);
    assert_eq!(
        files_containing(&cluster.home.path(""), &["canary-value".into()]),
        Vec::<String>::new()
    );
    let job = run_failing_job("logs.mask_secrets=false");
    cluster.yard(&["logs", &job]).run_ok().assert_stderr_has(&["[***] canary"]);
    let why = cluster.yard(&["why", &job]).run_ok();
    assert!(why.stdout.contains("[***] canary") && !why.stdout.contains("canary-value"), "{why}");
}

/// The arguments that run a job which prints the variable `TOKEN` backwards, which is not masked.
fn print_token(secret_flag: &str) -> Vec<&str> {
    let command = ["--secret", secret_flag, "--", "printenv TOKEN | rev"];
    [&["run", "--workdir", "/"], &SMALL_JOB[..], &command].concat()
}

#[test]
fn a_personal_secret_replaces_the_workspaces_only_in_its_owners_jobs() {
    let cluster = Cluster::start(1);
    cluster.yard(&["user", "add", "ann"]).run_ok();
    let ann = log_in(&cluster, "ann");
    let run = print_token("TOKEN=hub");
    let refusal = ann
        .yard(&["secret", "set", "--workspace=default", "hub"])
        .input("x")
        .run_expecting(exit_code::DENIED);
    refusal.assert_stderr_has(&["for your own jobs: yard secret set hub"]);
    ann.yard(&["secret", "set", "hub", "--personal"]).input("of-ann").run_ok();
    cluster.yard(&run).run_expecting(exit_code::NOT_FOUND);
    cluster.yard(&["secret", "set", "--workspace=default", "hub"]).input("of-workspace").run_ok();
    assert_eq!(ann.yard(&run).run_ok().stdout, "nna-fo\n");
    assert_eq!(cluster.yard(&run).run_ok().stdout, "ecapskrow-fo\n");
    assert_eq!(ann.yard(&["secret", "ls", "--personal", "-o", "name"]).run_ok().stdout, "hub\n");
    assert_eq!(cluster.yard(&["secret", "ls", "--personal", "-o", "name"]).run_ok().stdout, "");

    // A job whose personal secret is deleted fails, and does not switch to the workspace's.
    let submit = ["submit", "--hold", "--workdir", "/", "-o", "name", "--secret", "TOKEN=hub"];
    let job = ann.yard(&[&submit[..], &["--", "true"]].concat()).run_ok().stdout;
    ann.yard(&["secret", "rm", "hub", "--personal"]).run_ok();
    ann.yard(&["release", job.trim()]).run_ok();
    await_true("the job misses its secret", || {
        ann.yard(&["why", job.trim()])
            .run()
            .stdout
            .contains("no longer has the personal secret hub")
    });
}

#[test]
fn a_secret_from_the_shell_is_stored_encrypted_and_only_its_owner_can_retry_with_it() {
    let cluster = Cluster::start(1);
    cluster.yard(&["user", "add", "ann"]).run_ok();
    let ann = log_in(&cluster, "ann");
    let script = "echo \"token $TOKEN\" >&2; test ${#TOKEN} = 12 && exit 3";
    let run = ["run", "--name", "j", "--workdir", "/", "--set", "logs.mask_secrets=true"];
    let run = [&run[..], &["--secret", "TOKEN", "--", "sh", "-c", script]].concat();
    ann.yard(&run).env("TOKEN", "canary-value".as_ref()).run_expecting(3);
    let retry = ann.yard(&["retry", "j", "-o", "name"]).run_ok().stdout;
    assert_eq!(cluster.wait(retry.trim().parse().expect("an id")), 3);
    let files = files_containing(&cluster.home.path(""), &["canary-value".into()]);
    assert_eq!(files, Vec::<String>::new());
    let refusal = cluster.yard(&["retry", retry.trim()]).run_expecting(exit_code::NOT_FOUND);
    refusal.assert_stderr_has(&["such as TOKEN", "only its owner"]);

    let mistake = ann.yard(&print_token("hf_canary")).run_expecting(exit_code::USAGE);
    assert!(!mistake.stderr.contains("hf_canary"), "{mistake}");
    let unset = ann.yard(&print_token("NOT_SET")).run_expecting(exit_code::USAGE);
    unset.assert_stderr_has(&["export NOT_SET"]);
}

#[test]
fn a_dry_run_masks_what_show_masks() {
    let cluster = Cluster::start(1);
    for format in ["yaml", "json"] {
        let flags = ["--dry-run", "-o", format, "--env", "HF_TOKEN=canary", "--env", "LR=visible"];
        let result = cluster.yard(&[&["submit"], &flags[..], &["--", "true"]].concat()).run_ok();
        result.assert_stdout_has(&["***", "visible"]);
        assert!(!result.to_string().replace("HF_TOKEN=canary", "").contains("canary"), "{result}");
    }
}
