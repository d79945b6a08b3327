//! Builds the shell scripts that change one daemon. They call the functions of `host/change.sh`.

use crate::plan::DaemonChange;
use crate::plan::site::SiteChange;
use crate::shell::{self, command_that_prints, quote};

const NO_INSTALL_FLAGS: &str = "";

/// The script that installs a daemon, runs `enroll_command` to create or join the cluster, and
/// starts the daemon.
pub(crate) fn create_and_enroll(change: &DaemonChange, enroll_command: &str) -> String {
    create(change, NO_INSTALL_FLAGS, enroll_command)
}

/// The script that installs a daemon with `install_flags`, and starts it.
pub(super) fn create_with_flags(change: &DaemonChange, install_flags: &str) -> String {
    create(change, install_flags, /* enroll_command */ "")
}

/// The script that changes and restarts a daemon, and prints the daemon's pid. If the daemon does
/// not start, the script undoes the change.
pub(super) fn update(change: &DaemonChange) -> String {
    let role = change.role.name();
    let mut paths: Vec<String> = change.files.keys().map(|name| file_path(name)).collect();
    if change.config.is_some() {
        paths.extend([config_path(change), applied_settings_path(change)]);
    }
    let save_site = change.site.as_ref().map(|_| format!("save_site_undo_state {role}\n"));
    let save_site = save_site.unwrap_or_default();
    format!(
        "save_undo_state {role} {}\n{save_site}undo_on_failure {role}\n{}restart_daemon {role}\n\
         main_pid {role}\n",
        shell::join(paths),
        install(change, NO_INSTALL_FLAGS),
    )
}

/// The script that changes a daemon without starting it.
pub(super) fn update_stopped(change: &DaemonChange) -> String {
    install(change, NO_INSTALL_FLAGS)
}

fn create(change: &DaemonChange, install_flags: &str, enroll_command: &str) -> String {
    let role = change.role.name();
    format!("{}{enroll_command}\nrestart_daemon {role}\n", install(change, install_flags))
}

/// The commands that write a daemon's files and configuration.
pub(crate) fn write_settings(change: &DaemonChange) -> String {
    let role = change.role.name();
    let write = |path: &str, mode: &str, contents: &[u8]| {
        format!("{} | write_file {} {mode}\n", command_that_prints(contents), quote(path))
    };
    let mut script = String::new();
    for (name, contents) in &change.files {
        script += &write(&file_path(name), "600", contents);
    }
    if let Some(config) = &change.config {
        script += &write(&config_path(change), "644", config.text.as_bytes());
        script += &write(&applied_settings_path(change), "600", config.applied_text.as_bytes());
    }
    match &change.site {
        Some(SiteChange::Install { environment, ca }) => {
            script += &format!("{} >environment\n", command_that_prints(environment.as_bytes()));
            script += &format!("{} >ca\ninstall_site_files {role}\n", command_that_prints(ca));
        }
        Some(SiteChange::Remove) => script += &format!("remove_site_files {role}\n"),
        None => {}
    }
    script
}

/// The commands that write a daemon's files and configuration, and run `yard ROLE install`.
fn install(change: &DaemonChange, flags: &str) -> String {
    let role = change.role.name();
    let mut script = write_settings(change);
    let metadata_flag = if change.restricts_metadata { "--restrict-metadata" } else { "" };
    script += &format!("install_daemon {role} {} {metadata_flag} {flags}\n", change.program_sha256);
    for name in change.files.keys() {
        script += &format!("chown_to_daemon {role} {}\n", quote(&file_path(name)));
    }
    script
}

/// The path on a host of a daemon's file, such as its configuration or a key.
pub(crate) fn file_path(name: &str) -> String {
    format!("/etc/yard/{name}")
}

fn config_path(change: &DaemonChange) -> String {
    file_path(&format!("{}.toml", change.role.name()))
}

/// The file in which a host records the settings that were last taken from the cluster file.
fn applied_settings_path(change: &DaemonChange) -> String {
    format!("{}/applied/{}.toml", crate::host::STATE_DIR, change.role.name())
}
