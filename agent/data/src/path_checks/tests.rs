use super::*;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

fn look(path: &str) -> PathCheck {
    PathCheck { path: path.into(), login: None, mounted: false, nth: 0 }
}

/// A looker whose program is a script.
fn checker(folder: &Path, script: &str) -> (PathChecker, watch::Sender<Option<Vec<PathCheck>>>) {
    let program = folder.join("look");
    fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let requested = watch::Sender::new(None);
    let results = watch::Sender::new(Vec::new());
    let checker = PathChecker {
        program,
        directories: "/bin".into(),
        dropped_groups: Vec::new(),
        requested: requested.subscribe(),
        results,
    };
    (checker, requested)
}

async fn until(results: &mut watch::Receiver<Vec<PathResult>>, why: Option<&str>) {
    let is_so = |results: &Vec<PathResult>| {
        results.first().is_some_and(|one| one.lack.as_ref().map(|lack| &*lack.why) == why)
    };
    let waited = tokio::time::timeout(Duration::from_secs(30), results.wait_for(is_so)).await;
    waited.expect("it is told in time").expect("the looker runs");
}

#[tokio::test]
async fn what_comes_back_is_told() {
    let folder = tempfile::tempdir().unwrap();
    let script = "[ -e \"$5\" ] || printf '%s\\0is not there' \"$5\"";
    let (checker, requested) = checker(folder.path(), script);
    let mut results = checker.results.subscribe();
    let stop = CancellationToken::new();
    let running = tokio::spawn(checker.run(stop.clone()));
    let wanted = folder.path().join("share");
    requested.send_replace(Some(vec![look(&wanted.display().to_string())]));
    until(&mut results, Some("is not there")).await;
    fs::create_dir(&wanted).unwrap();
    until(&mut results, None).await;
    stop.cancel();
    running.await.unwrap();
}

#[tokio::test]
async fn what_hangs_is_not_there_and_is_looked_for_once() {
    let folder = tempfile::tempdir().unwrap();
    let ran = folder.path().join("ran");
    let (checker, requested) =
        checker(folder.path(), &format!("echo x >> {}; exec sleep 60", ran.display()));
    let mut results = checker.results.subscribe();
    let stop = CancellationToken::new();
    let running = tokio::spawn(checker.run(stop.clone()));
    requested.send_replace(Some(vec![look("/share")]));
    until(&mut results, Some("does not answer")).await;
    assert_eq!(fs::read_to_string(&ran).unwrap(), "x\n");
    stop.cancel();
    running.await.unwrap();
}
