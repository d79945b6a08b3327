//! Backup and restore: a cluster that lost its only coordinator comes back from a file.

use crate::members::{Trio, member, part};
use crate::world::gate::Gate;
use crate::world::process::Process;
use crate::world::yard::program;
use crate::world::{COORDINATOR, Cluster, Home, Port, await_some, await_true};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use yard_client::{Client, ClientError, Options};
use yard_proto::v1;
use yard_runtime::identity::Identity;

/// A file of the cluster's home, as words of a command line have it.
fn file(cluster: &Cluster, name: &str) -> String {
    cluster.home.path(name).display().to_string()
}

/// What the agent has logged.
fn agent_log(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.dev("n1.log")).unwrap_or_default()
}

/// A whole story, in the order in which it would happen.
#[test]
fn a_cluster_comes_back_from_its_backup() {
    let cluster = Cluster::start_with_short_lease(1);
    let done = cluster.submit(&["--", "bash", "-c", "exit 7"]);
    assert_eq!(cluster.wait(done), 7);
    cluster.yard(&["user", "add", "bob"]).ok();
    let gate = Gate::new(&cluster, "known");
    let running = gate.submit(&cluster, &[]);
    let first = gate.only_process(0);
    let backup = file(&cluster, "backup");
    save(&cluster, &backup);
    let before = cluster.json(&["cluster", "status"])["applied_index"].clone();

    // What comes now is lost: a job that ends, and one that still runs when the cluster is gone.
    let late = cluster.submit(&["--", "true"]);
    assert_eq!(cluster.wait(late), 0);
    let unknown = Gate::new(&cluster, "unknown");
    unknown.submit(&cluster, &[]);
    let stray = unknown.only_process(0);
    cluster.kill(COORDINATOR);
    fs::rename(cluster.dev(COORDINATOR), cluster.dev("former")).expect("a folder can be renamed");
    restore(&cluster, &backup);
    cluster.start_again();

    let status = cluster.json(&["cluster", "status"]);
    let life = status["incarnation"].as_u64().expect("a life has a number");
    assert!(life > 1_700_000_000, "{status}");
    assert_eq!(status["members"][0]["id"], life, "{status}");
    assert!(status["applied_index"].as_u64() > before.as_u64().map(|index| index + 1_000_000));
    // Whoever goes on from a position of before is told to start over.
    let from = before.as_u64().map_or(1, |index| index + 1).to_string();
    cluster.yard(&["events", "--from", &from]).exits(1).says(&["are no longer retained"]);
    assert_eq!(cluster.job(done)["state"], "Failed");
    assert_eq!(cluster.wait(done), 7);
    cluster.yard(&["show", &late.to_string()]).exits(66);
    let users = cluster.yard(&["user", "ls", "-o", "name"]).ok().out;
    assert!(users.contains("bob"), "{users}");

    // The agent comes by itself. What the state does not know is ended, what it knows begins anew.
    gate.starts(0, 2);
    assert!(!first.lives(), "the former attempt runs beside the new one");
    await_true("what nobody knows is ended", || !stray.lives());
    let new = cluster.submit(&["--", "true"]);
    assert_eq!(cluster.wait(new), 0);
    assert!(new >= 1_000_000 && new > late, "{new} may have been given out before");

    a_former_member_is_not_heard(&cluster, &gate);
    a_second_one_joins(&cluster, life);
    gate.open(3);
    assert_eq!(cluster.wait(running), 3);
    assert_eq!(gate.starts(0, 2).len(), 2, "it ended once more in effect");
    assert_eq!(unknown.starts(0, 1).len(), 1);
}

fn save(cluster: &Cluster, backup: &str) {
    an_interrupted_save_leaves_nothing(cluster);
    let saved = cluster.yard(&["cluster", "snapshot", "save", backup]).ok();
    saved.says(&["2 jobs, 1 unfinished", "the cluster's CA keys"]);
    let mode = fs::metadata(backup).expect("it is there").permissions().mode() & 0o777;
    assert_eq!(mode, 0o600);
    cluster.yard(&["cluster", "snapshot", "save", backup]).exits(1).says(&["already exists"]);
    // Only an administrator may have the keys.
    let token = cluster.yard(&["user", "invite", "bob"]).ok().out;
    let bob = cluster.home.path("bob");
    crate::world::private_folder(&bob);
    let login = ["login", &cluster.port.address(), "-", "--name", "dev"];
    cluster.home.yard_with(&bob, &login).input(&token).ok();
    let other = file(cluster, "other");
    cluster.home.yard_with(&bob, &["cluster", "snapshot", "save", &other]).exits(77);
    assert!(!cluster.home.path("other").exists());
    let shown = cluster.yard(&["cluster", "snapshot", "show", backup, "-o", "json"]).ok().json();
    assert_eq!((&shown["jobs"], &shown["jobs_live"]), (&2.into(), &1.into()), "{shown}");
}

/// A save that is interrupted leaves nothing, least of all keys.
fn an_interrupted_save_leaves_nothing(cluster: &Cluster) {
    let folder = cluster.home.path("half");
    crate::world::private_folder(&folder);
    let file = folder.join("backup").display().to_string();
    let coordinator = cluster.part(COORDINATOR);
    // It waits for the first piece.
    coordinator.freeze();
    let save = cluster.yard(&["cluster", "snapshot", "save", &file]).spawn();
    let process = Process::find(save.id() as i32).expect("it runs");
    await_true("the file is open", || process.holds_below(&folder));
    process.terminate();
    process.await_end();
    coordinator.thaw();
    let left: Vec<_> = fs::read_dir(&folder).expect("it is there").collect();
    assert!(left.is_empty(), "{left:?}");
}

fn restore(cluster: &Cluster, backup: &str) {
    let address = cluster.port.address();
    let folder = cluster.dev(COORDINATOR);
    let folder = folder.display().to_string();
    let words = ["coordinator", "restore", backup, "--folder", &folder, "--address", &address];
    let asked = cluster.yard(&words).exits(64);
    asked.says(&["1 live of 2 known", "1 job had running tasks", "will be lost", "add --yes"]);
    assert!(!cluster.dev(COORDINATOR).exists());
    // Damaged, or cut short: nothing is made of it.
    let bytes = fs::read(backup).expect("it can be read");
    let bad = file(cluster, "bad");
    for damaged in [&bytes[..bytes.len() - 1], &bytes[1..], &[&bytes[..], b"x"].concat()] {
        fs::write(&bad, damaged).expect("a file can be written");
        let words = ["coordinator", "restore", &bad, "--folder", &folder, "--yes"];
        cluster.yard(&words).exits(1).says(&["Y3006"]);
        cluster.yard(&["cluster", "snapshot", "show", &bad]).exits(1).says(&["Y3006"]);
    }
    assert!(!cluster.dev(COORDINATOR).exists());
    let restored = cluster.yard(&[&words[..], &["--yes"]].concat()).ok();
    restored.says(&["restored in", "next: yard coordinator run"]);
    let again = cluster.yard(&[&words[..], &["--yes"]].concat()).exits(1);
    again.says(&["is not empty"]);
}

/// The former coordinator comes back at the very address, while the restored one is down.
fn a_former_member_is_not_heard(cluster: &Cluster, gate: &Gate) {
    let pids = gate.starts(0, 2);
    let rank = Process::find(pids[1]).expect("the new attempt runs");
    cluster.kill(COORDINATOR);
    let folder = cluster.dev("former").display().to_string();
    let address = cluster.port.address();
    let former = cluster.yard(&["coordinator", "run", "--folder", &folder, "--listen", &address]);
    let former = former.spawn();
    await_true("the agent says so", || {
        agent_log(cluster).contains("belongs to cluster incarnation 1,")
    });
    for words in [&["ls"][..], &["--address", &address, "ls"]] {
        cluster.yard(words).exits(69).says(&["belongs to incarnation 1 of the cluster"]);
    }
    assert!(rank.lives(), "a former life ended a rank");
    drop(former);
    cluster.start_again();
    await_true("the agent is back", || {
        let node = cluster.json(&["node", "show", "n1"]);
        node["silent_ms"].as_u64().is_some_and(|silent_ms| silent_ms < 1_000)
    });
    assert!(rank.lives());
    assert_eq!(gate.starts(0, 2).len(), 2);
}

/// The restored coordinator lets others join: they get the log as of the new life.
fn a_second_one_joins(cluster: &Cluster, life: u64) {
    let first = cluster.port.address();
    let port = Port::reserve();
    let folder = file(cluster, "second");
    let address = port.address();
    let token = cluster.yard(&["cluster", "token"]).ok().out;
    let join = ["coordinator", "join", &first, "-", "--address", &address, "--folder", &folder];
    let member = format!("this machine is coordinator {}", life + 1);
    cluster.yard(&join).input(&token).ok().says(&[&member]);
    let words = ["coordinator", "run", "--folder", &folder, "--listen", &address];
    let second = cluster.yard(&words).spawn();
    await_some("it has the whole log", || {
        let status = cluster.json(&["cluster", "status"]);
        let member = status["members"].as_array()?.iter().find(|it| it["id"] == life + 1)?.clone();
        (member["reachable"] == true && member["lag_entries"] == 0).then_some(())
    });
    drop(second);
    // It finds out again of which life it is.
    let second = cluster.yard(&words).spawn();
    await_true("it answers", || {
        cluster.yard(&["--address", &address, "show", "1000000"]).run().code != 69
    });
    drop(second);
    cluster.yard(&["cluster", "remove", &(life + 1).to_string(), "--yes"]).ok();
}

/// Submits a held job whose code is one file that consists of its name, repeated.
fn submit_with_code(cluster: &Cluster, name: &str) -> String {
    let directory = cluster.home.work().join(name);
    fs::create_dir(&directory).expect("a directory can be made");
    fs::write(directory.join("text"), name.repeat(1_000)).expect("a file can be written");
    let code = directory.display().to_string();
    cluster.submit(&["--code", &code, "--hold", "--", "head", "-c", "5", "text"]).to_string()
}

/// Changes one byte of the code of [`submit_with_code`], if the file has it.
fn damage(path: &Path, name: &str) -> bool {
    let mut bytes = fs::read(path).unwrap_or_default();
    let text = name.repeat(20);
    let found = bytes.windows(text.len()).position(|part| part == text.as_bytes());
    let Some(at) = found else { return false };
    bytes[at] ^= 1;
    fs::write(path, bytes).is_ok()
}

/// The same in the store of the first coordinator.
fn damage_stored(cluster: &Cluster, name: &str) {
    await_true("the coordinator has the code", || {
        let packs = fs::read_dir(cluster.dev("coordinator/packs")).into_iter().flatten().flatten();
        let mut packs = packs.map(|entry| entry.path());
        packs.any(|path| path.extension().is_some_and(|it| it == "pack") && damage(&path, name))
    });
}

/// Runs a job that prints a line and writes it to the output `m`, and waits for the copy.
fn run_with_output(cluster: &Cluster, text: &str) -> String {
    let script = format!("echo {text} | tee $YARD_OUTPUT_M/m");
    let job = cluster.submit(&["--outputs", "m", "--", "bash", "-c", &script]);
    assert_eq!(cluster.wait(job), 0);
    await_true("the coordinator has the copy", || {
        cluster.yard(&["show", &job.to_string()]).ok().out.contains("1 coordinator")
    });
    job.to_string()
}

/// Saves a backup with the call of released clients, which read formats 1 to 3 only.
fn save_as_released_client(cluster: &Cluster) -> Result<Vec<u8>, ClientError> {
    let identity = Identity::load(&cluster.home.path("config/yard/contexts/dev"));
    let options = Options::new(vec![cluster.port.address()], identity.expect("it is logged in"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime starts").block_on(async {
        let request = v1::SaveSnapshotRequest { with_code: true, ..Default::default() };
        let client = Client::connect(&options)?;
        let mut pieces = client.save_snapshot(request).await?;
        let mut bytes = Vec::new();
        while let Some(piece) = pieces.message().await? {
            bytes.extend_from_slice(&piece.data);
        }
        Ok(bytes)
    })
}

/// A backup in format 2 restores its code, and names the finished job that it cannot locate.
fn an_earlier_format_is_saved_and_restored(cluster: &Cluster) {
    let bytes = save_as_released_client(cluster).expect("it is complete");
    let path = "earlier";
    assert!(bytes.starts_with(b"YARDBAK\x02"));
    fs::write(cluster.home.path(path), bytes).expect("a file can be written");
    let path = file(cluster, path);
    let folder = file(cluster, "from-earlier");
    let shown = cluster.yard(&["cluster", "snapshot", "show", &path, "-o", "json"]).ok();
    assert_eq!(shown.says(&["has no outputs, logs or attempt history"]).json()["complete"], false);
    let words = ["coordinator", "restore", &path, "--folder", &folder, "--address", "a:1", "--yes"];
    let restored = cluster.yard(&words).ok();
    restored.says(&["2 code uploads", "attempt history of job 0: not part of backup format 2"]);
}

#[test]
fn stored_files_survive_a_restore_or_are_named() {
    let cluster = Cluster::start_with_short_lease(1);
    let first = run_with_output(&cluster, "first");
    let [alpha, bravo] = ["alpha", "bravo"].map(|name| submit_with_code(&cluster, name));
    let snapshot = |words: &[&str]| cluster.yard(&[&["cluster", "snapshot"][..], words].concat());
    let [whole, small, partial] = ["whole", "small", "partial"].map(|name| file(&cluster, name));
    snapshot(&["save", &whole]).ok().says(&["verified", "2 code uploads, 1 output copy"]);
    let saved = snapshot(&["save", &small, "--no-code", "--no-copies"]).ok();
    saved.says(&["code of jobs 1-2: left out with --no-code", "--no-copies leaves out"]);
    an_earlier_format_is_saved_and_restored(&cluster);

    // The only coordinator has a damaged copy.
    damage_stored(&cluster, "alpha");
    let lost = format!("code of job {alpha}: ");
    snapshot(&["save", &partial]).exits(1).says(&["Y3012", &lost, "--allow-incomplete"]);
    assert!(!Path::new(&partial).exists());
    assert!(save_as_released_client(&cluster).is_err_and(|it| it.to_string().contains(&lost)));
    snapshot(&["save", &partial, "--allow-incomplete"]).ok().says(&["is incomplete", &lost]);
    let shown = snapshot(&["show", &partial, "-o", "json"]).exits(74).json();
    assert_eq!(shown["missing"][0]["job_ids"][0].to_string(), alpha, "{shown}");

    // The backup file is damaged, and the old directory has a job that is newer than the backup.
    assert!(damage(Path::new(&whole), "alpha"));
    snapshot(&["show", &whole]).exits(1).says(&["Y3006", &lost]);
    let newer = run_with_output(&cluster, "newer");
    cluster.kill(COORDINATOR);
    fs::rename(cluster.dev(COORDINATOR), cluster.dev("former")).expect("it can be renamed");
    let [folder, former] = [COORDINATOR, "former"].map(|it| cluster.dev(it).display().to_string());
    let address = cluster.port.address();
    let words = ["coordinator", "restore", &whole, "--folder", &folder, "--address", &address];
    let restored = cluster.yard(&[&words[..], &["--yes"]].concat()).exits(74);
    restored.says(&["partly restored", "Y3012", &lost, "1 code upload, 1 output copy"]);
    assert!(!restored.err.contains("attempt history"), "{restored}");
    fs::remove_dir_all(&folder).expect("it was restored");
    // The history and the first job's copy must come from the backup.
    fs::remove_dir_all(cluster.dev("former/attempts")).expect("it is there");
    fs::remove_file(cluster.dev("former/outputs/output-1.pack")).expect("it is there");
    let restored = cluster.yard(&[&words[..], &["--yes", "--copies-from", &former]].concat());
    restored.exits(74).says(&[&lost, &format!("kept the copies of job {newer}")]);
    cluster.start_again();

    cluster.yard(&["release", &bravo]).ok();
    assert_eq!(cluster.wait(bravo.parse().expect("it is a number")), 0);
    assert_eq!(cluster.yard(&["logs", &bravo]).ok().out.trim(), "bravo");
    assert_eq!(cluster.yard(&["logs", &first]).ok().out, "first\n");
    assert_eq!(cluster.yard(&["files", "cat", &format!("{first}:m/m")]).ok().out, "first\n");
    let extract = |to: &str, job: &str| {
        cluster.yard(&[
            "coordinator",
            "extract",
            &folder,
            "--to",
            &file(&cluster, to),
            "--job",
            job,
        ])
    };
    extract("before", &first).ok();
    assert!(cluster.dev("n1/logs").join(&first).exists());
    cluster.yard(&["rm", &first, "--yes"]).ok();
    await_true("the node has removed the files", || !cluster.dev("n1/logs").join(&first).exists());
    await_true("the copies are removed", || extract("before", &first).run().code == 66);
    // That scan has spared the job that the restore has lost.
    extract("after", &newer).ok();
    let copy = cluster.home.path(&format!("after/{newer}/0.1/node-0/outputs/m/m"));
    assert_eq!(fs::read_to_string(copy).expect("it was extracted"), "newer\n");
}

/// Two of three disks are lost: the third one has everything.
#[test]
fn one_disk_of_three_is_enough() {
    let trio = Trio::around(Cluster::start_with_short_lease(1), "");
    let cluster = &trio.cluster;
    let done = cluster.submit(&["--", "bash", "-c", "echo kept; exit 7"]);
    assert_eq!(cluster.wait(done), 7);
    cluster.yard(&["user", "add", "bob"]).ok();
    a_backup_takes_code_from_another_coordinator(cluster);
    let left = cluster.dev("coordinator-2");
    let folder = cluster.dev(COORDINATOR);
    let left = left.display().to_string();
    let folder = folder.display().to_string();
    await_true("it has everything", || {
        member(cluster, 2).is_some_and(|member| member["lag_entries"] == 0)
    });
    // Where output lies is written down once a second.
    let book = cluster.dev("coordinator-2/attempts/attempts.book");
    await_true("it remembers attempts", || {
        fs::metadata(&book).is_ok_and(|found| found.len() > "ydbook01".len() as u64)
    });
    let address = cluster.port.address();
    let words = ["coordinator", "restore", &left, "--folder", &folder, "--address", &address];
    let restore = || cluster.yard(&[&words[..], &["--yes"]].concat());
    restore().exits(1).says(&["the coordinator is running; stop it first"]);
    (1..=3).for_each(|id| cluster.kill(&part(id)));
    restore().exits(1).says(&["is not empty"]);
    fs::remove_dir_all(cluster.dev("coordinator-3")).expect("it was there");
    fs::remove_dir_all(&folder).expect("it was there");
    let nothing = ["coordinator", "restore", "/", "--folder", &folder, "--yes"];
    cluster.yard(&nothing).exits(1).says(&["/ is not a coordinator's data directory"]);
    cluster.yard(&words).exits(64).says(&["1 live of 2 known", "will be lost", "add --yes"]);
    restore().ok().says(&["restored in", "next: yard coordinator run"]);

    let settings = cluster.dev("coordinator.toml").display().to_string();
    let _running = cluster.yard(&["coordinator", "run", "--config", &settings]).spawn();
    await_true("it leads", || cluster.yard(&["ls"]).run().code == 0);
    assert_eq!(cluster.wait(done), 7);
    assert_eq!(cluster.yard(&["logs", &done.to_string()]).ok().out, "kept\n");
    assert!(cluster.yard(&["user", "ls", "-o", "name"]).ok().out.contains("bob"));
    let status = cluster.json(&["cluster", "status"]);
    assert_eq!(status["members"].as_array().map(Vec::len), Some(1), "{status}");
    assert!(status["incarnation"].as_u64() > Some(1_700_000_000), "{status}");
    let new = cluster.submit(&["--", "true"]);
    assert_eq!(cluster.wait(new), 0);
    // What was left is as it was.
    cluster
        .yard(&["coordinator", "address", "--folder", &left])
        .ok()
        .says(&["coordinator 2 (this one)"]);
}

fn a_backup_takes_code_from_another_coordinator(cluster: &Cluster) {
    submit_with_code(cluster, "alpha");
    for other in [part(2), part(3)] {
        let pack = cluster.dev(&other).join("packs/code-1.pack");
        await_true("all coordinators have the code", || pack.exists());
    }
    damage_stored(cluster, "alpha");
    let address = cluster.port.address();
    let backup = file(cluster, "backup");
    let saved = cluster.yard(&["--address", &address, "cluster", "snapshot", "save", &backup]);
    saved.ok().says(&["1 code upload"]);
}

/// The block of commands below a heading of a page.
fn commands(page: &str, heading: &str) -> String {
    let (_, section) = page.split_once(heading).expect("the page has the section");
    let (_, block) = section.split_once("```\n").expect("it has a block");
    block.split_once("```").expect("which ends").0.to_string()
}

/// As somebody would type it: the page and the program must not part.
#[test]
fn the_drill_of_the_documentation_works() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("a crate has a repository");
    let page = fs::read_to_string(root.join("docs/operating/backup.md")).expect("there is a page");
    let home = Home::new();
    let drill = home.path("drill").display().to_string();
    let script = commands(&page, "## Practice a restore").replace("/tmp/drill", &drill);
    assert!(script.contains("yard coordinator restore"), "the drill restores");
    let folder = home.path("");
    let programs = program().parent().expect("a program lies in a folder").display().to_string();
    let path = format!("{programs}:{}", std::env::var("PATH").unwrap_or_default());
    let bash = |script: &str| {
        let mut command = Command::new("bash");
        command.args(["-euc", script]).current_dir(home.work()).env("HOME", &folder);
        command.env("PATH", &path).env_remove("XDG_CONFIG_HOME").env_remove("XDG_DATA_HOME");
        command.env_remove("YARD_CONTEXT").env_remove("YARD_ADDRESS");
        command.output().expect("bash can be started")
    };
    let ran = bash(&script);
    let said = String::from_utf8_lossy(&ran.stdout).into_owned();
    let told = String::from_utf8_lossy(&ran.stderr).into_owned();
    bash("yard dev reset --yes");
    assert!(ran.status.success(), "{said}\n{told}");
    assert!(said.contains("first\n") && said.contains("second\n"), "{said}\n{told}");
}
