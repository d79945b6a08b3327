//! Real machines: Debian with systemd in a virtual machine, where the program is installed as the
//! documentation says, and then disturbed as machines are.
//!
//! The machine is emulated, so that nothing is asked of the one that runs the tests but root. It
//! takes minutes, and is therefore run by `scripts/test-vm` alone.
//!
//! | module | what it holds |
//! |---|---|
//! | `image` | the root file system of the machine, made once of Debian packages |
//! | `guest` | one life of the machine: what it is given, what it says, how it ends |
//! | `page` | the commands of the documentation |
//! | `scenes/` | what is done in the machine |

mod guest;
mod image;
mod page;

use guest::Guest;
use image::Image;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The program, which cargo rebuilds before these tests.
const YARD: &str = env!("CARGO_BIN_EXE_yard-under-test");
/// What is done in the machine has these in common.
const COMMON: &str = include_str!("scenes/lib.sh");
/// The section of the page with which there is a cluster.
const COORDINATOR: &str = "Install the coordinator";
/// The section of the page with which machines come into play that must be heard in time.
const NODES: &str = "Add nodes";
/// The section with which there is a second user.
const USERS: &str = "Add a user and run a job";
/// The section that undoes what stands before it.
const UNDO: &str = "Uninstall";

/// The root of the repository.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("a crate lies in the repository")
}

/// Builds the agent's tests. Returns their executable, and the helper program that they run.
fn agent_tests() -> (PathBuf, PathBuf) {
    let words = ["test", "--workspace", "--lib", "--bins", "--tests", "--no-run"];
    let ran = Command::new(env!("CARGO"))
        .args(words)
        .args(["--message-format", "json"])
        .current_dir(root())
        .stderr(Stdio::inherit())
        .output()
        .expect("cargo can be run");
    let said = String::from_utf8_lossy(&ran.stdout);
    let executable = |name: &str, is_test: bool| {
        let found = said.lines().find_map(|line| {
            let message: serde_json::Value = serde_json::from_str(line).ok()?;
            let named = message["target"]["name"] == name && message["profile"]["test"] == is_test;
            message["executable"].as_str().filter(|_| named).map(PathBuf::from)
        });
        found.unwrap_or_else(|| panic!("cargo has not built {name}"))
    };
    (executable("agent", true), executable("yard-agent-host", false))
}

#[test]
fn a_machine_is_installed_disturbed_and_cleaned_as_documented() {
    let page = page::read(&root().join("docs/install.md"));
    assert!(page.len() >= 6, "only {} blocks of commands were found", page.len());
    let at = |name: &str| {
        let found = page.iter().position(|block| block.section == name);
        found.unwrap_or_else(|| panic!("there is no section {name:?}"))
    };
    let nodes = at(NODES);
    let undo = at(UNDO);
    let story = [
        COMMON.to_string(),
        include_str!("scenes/machine.sh").to_string(),
        page::script(&page[..nodes]),
        include_str!("scenes/coordinator.sh").to_string(),
        page::script(&page[nodes..undo]),
        include_str!("scenes/supervision.sh").to_string(),
        page::script(&page[undo..]),
        include_str!("scenes/after.sh").to_string(),
    ];
    let mut guest = Guest::new(Image::made());
    guest.give_program(Path::new(YARD), Path::new("/story/yard"));
    let ended = guest.run(&story.join("\n"));
    assert_eq!(ended.code, Some(0), "{}", ended.tail());
}

#[test]
fn limits_of_version_2_hold() {
    let (tests, host) = agent_tests();
    let mut guest = Guest::new(Image::made());
    guest.give_program(&tests, Path::new("/story/machine"));
    // These paths are compiled into the tests.
    guest.give_program(&host, &host);
    guest.give_text("", &Path::new(env!("CARGO_TARGET_TMPDIR")).join(".keep"));
    let story = [COMMON, include_str!("scenes/limits.sh")].join("\n");
    let ended = guest.run(&story);
    assert_eq!(ended.code, Some(0), "{}", ended.tail());
}

/// The commands of a section of the page.
fn section(name: &str) -> String {
    let page = page::read(&root().join("docs/install.md"));
    let found: Vec<_> = page.into_iter().filter(|block| block.section == name).collect();
    assert!(!found.is_empty(), "there is no section {name:?}");
    page::script(&found)
}

/// How there comes to be a cluster of one machine.
fn cluster() -> String {
    let story = [
        COMMON.to_string(),
        include_str!("scenes/machine.sh").to_string(),
        section(COORDINATOR),
        include_str!("scenes/coordinator.sh").to_string(),
        section(NODES),
    ];
    story.join("\n")
}

#[test]
fn output_arrives_on_a_share_whatever_becomes_of_its_server() {
    let story = [&*cluster(), include_str!("scenes/share.sh")];
    let mut guest = Guest::new(Image::made());
    guest.give_program(Path::new(YARD), Path::new("/story/yard"));
    let ended = guest.run(&story.join("\n"));
    assert_eq!(ended.code, Some(0), "{}", ended.tail());
}

#[test]
fn volumes_of_nfs_and_smb_are_as_they_should_be_whatever_becomes_of_their_servers() {
    let story = [
        &*cluster(),
        &*section(USERS),
        include_str!("scenes/second.sh"),
        include_str!("scenes/servers.sh"),
        include_str!("scenes/volumes.sh"),
        include_str!("scenes/silence.sh"),
    ];
    let mut guest = Guest::new(Image::made());
    guest.give_program(Path::new(YARD), Path::new("/story/yard"));
    guest.give_text(include_str!("../shared/volume_work.sh"), Path::new("/story/volume_work.sh"));
    let ended = guest.run(&story.join("\n"));
    assert_eq!(ended.code, Some(0), "{}", ended.tail());
}

#[test]
fn a_file_server_is_mounted_and_its_locks_outlive_it() {
    let story =
        [&*cluster(), include_str!("scenes/second.sh"), include_str!("scenes/file_server.sh")];
    let mut guest = Guest::new(Image::made());
    guest.give_program(Path::new(YARD), Path::new("/story/yard"));
    guest.give_text(include_str!("../shared/volume_work.sh"), Path::new("/story/volume_work.sh"));
    guest.give_text(include_str!("scenes/locks.py"), Path::new("/story/locks.py"));
    let ended = guest.run(&story.join("\n"));
    assert_eq!(ended.code, Some(0), "{}", ended.tail());
}
