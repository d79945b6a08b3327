//! Secrets: a job gets them, and nothing else on the way shows them.

use crate::world::gate::Gate;
use crate::world::{COORDINATOR, Cluster, process};
use std::fs;
use std::path::Path;
use yard_runtime::digest::Sha256;

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Files below a folder that hold one of these texts.
pub(crate) fn hits(folder: &Path, texts: &[String]) -> Vec<String> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        let kind = entry.file_type();
        match kind {
            Ok(kind) if kind.is_dir() => found.extend(hits(&path, texts)),
            Ok(kind) if kind.is_file() => {
                let bytes = fs::read(&path).unwrap_or_default();
                let holds = |text: &String| {
                    bytes.windows(text.len()).any(|window| window == text.as_bytes())
                };
                found.extend(texts.iter().any(holds).then(|| path.display().to_string()));
            }
            _ => {}
        }
    }
    found
}

/// Saves a backup that cannot restore secrets, and returns its path.
fn save_without_keys(cluster: &Cluster) -> String {
    let saved = cluster.home.path("backup").display().to_string();
    for command in ["save", "show"] {
        let ran = cluster.yard(&["cluster", "snapshot", command, &saved]).ok();
        ran.says(&["without the encryption keys, so it cannot restore secrets", "--keys"]);
    }
    saved
}

#[test]
fn a_job_has_its_secrets_and_no_file_answer_or_command_line_shows_them() {
    let cluster = Cluster::start_with_short_lease(1);
    // In every run another one, so that nothing is found that was left by an earlier one.
    let canary = format!("canary-{}-of-{}", std::process::id(), cluster.home.path("").display());
    let canary = canary.replace('/', "_");
    let texts = [canary.clone(), hex(canary.as_bytes())];
    cluster.yard(&["secret", "set", "hub"]).input(&format!("{canary}\n")).ok();
    let listed = cluster.yard(&["secret", "ls", "-o", "json"]).ok();
    assert!(listed.out.contains("hub"), "{listed}");

    let gate = Gate::new(&cluster, "held");
    let told = cluster.home.path("told");
    let script = format!(
        "{{ stat -c %a \"$KEY\"; sha256sum < \"$KEY\"; printf %s \"$TOKEN\" | sha256sum; }} \
         > {}\n{}",
        told.display(),
        gate.script()
    );
    let file = cluster.home.work().join("job.yaml");
    let lines: String = script.lines().map(|line| format!("  {line}\n")).collect();
    let secrets = "secrets: { KEY: hub, TOKEN: { secret: hub, as: env } }";
    fs::write(&file, format!("{secrets}\nname: held\ncommand: |\n{lines}")).unwrap();
    let job = cluster.submit(&["job.yaml"]);
    gate.only_process(0);
    let mut hash = Sha256::default();
    hash.update(canary.as_bytes());
    let hash = hex(&hash.finish());
    let told = fs::read_to_string(told).unwrap();
    assert_eq!(told, format!("400\n{hash}  -\n{hash}  -\n"));

    let saved = save_without_keys(&cluster);
    let with_keys = cluster.home.path("with-keys").display().to_string();
    let words = ["cluster", "snapshot", "save", &with_keys, "--keys", "--passphrase-file", "-"];
    cluster.yard(&words).input("correct horse\n").ok();
    cluster.yard(&words).input("short\n").exits(64);
    for words in [&["show"][..], &["why"], &["logs"]] {
        let answer = cluster.yard(&[words, &[&job.to_string()]].concat()).ok();
        assert!(!answer.out.contains(&canary), "{answer}");
    }
    assert_eq!(hits(&cluster.home.path(""), &texts), Vec::<String>::new());
    for process in process::started_with(&cluster.home.path("")) {
        assert!(!process.words().contains(&canary));
    }
    gate.open(0);
    assert_eq!(cluster.wait(job), 0);

    cluster.yard(&["secret", "rm", "hub"]).ok();
    let refused = cluster.yard(&["submit", "job.yaml"]).exits(66);
    assert!(refused.err.contains("yard secret set hub"), "{refused}");

    // All is lost but the backup. With its passphrase the secret is there again.
    let address = cluster.port.address();
    let folder = cluster.dev(COORDINATOR);
    let keys = cluster.dev("coordinator-keys");
    cluster.kill(COORDINATOR);
    fs::remove_dir_all(&folder).expect("it can be removed");
    fs::remove_dir_all(&keys).expect("the keys lie beside it");
    let folder = folder.display().to_string();
    let keyless = cluster.yard(&["coordinator", "restore", &saved, "--folder", &folder]).exits(64);
    keyless.says(&["without the encryption keys, and", "cannot decrypt", "saved with --keys"]);
    let restore =
        ["coordinator", "restore", &with_keys, "--folder", &folder, "--address", &address, "--yes"];
    cluster.yard(&restore).exits(64).says(&["--passphrase-file", "--no-keys"]);
    let restore = [&restore[..], &["--passphrase-file", "-"]].concat();
    cluster.yard(&restore).input("correct house\n").exits(1).says(&["not the passphrase"]);
    cluster
        .yard(&restore)
        .input("correct horse\n")
        .ok()
        .says(&["the secret encryption keys are in"]);
    cluster.start_again();
    let script = "secrets: { KEY: hub }\nresources: {cpus: 0.1, memory: 32MiB}\n\
                  command: sha256sum < $KEY\n";
    fs::write(&file, script).expect("there is room");
    assert_eq!(cluster.yard(&["run", "job.yaml"]).ok().out, format!("{hash}  -\n"));
}

#[test]
fn a_secret_that_a_job_prints_is_masked_in_why_and_on_request_in_logs() {
    let cluster = Cluster::start(1);
    let set = cluster.yard(&["secret", "set", "hub"]).input("\u{feff}canary-value \r\n").ok();
    set.says(&["byte-order mark", "white space"]);
    let fail = |logs: &str| {
        let script = "printf '[%s' ${KEY:0:4} >&2; printf '%s] canary' ${KEY:4} >&2; exit 1";
        let secrets = "secrets={KEY: {secret: hub, as: env}}";
        let job = cluster.submit(&["--set", secrets, "--set", logs, "--", "bash", "-c", script]);
        assert_eq!(cluster.wait(job), 1);
        job.to_string()
    };
    let job = fail("logs.mask_secrets=true");
    cluster.yard(&["logs", &job]).ok().says(&["[***] canary"]);
    assert_eq!(hits(&cluster.home.path(""), &["canary-value".into()]), Vec::<String>::new());
    let job = fail("logs.mask_secrets=false");
    cluster.yard(&["logs", &job]).ok().says(&["[canary-value] canary"]);
    let why = cluster.yard(&["why", &job]).ok();
    assert!(why.out.contains("[***] canary") && !why.out.contains("canary-value"), "{why}");
}
