//! The entry point of `yard`. On systems other than Linux, it has only the client commands.

#![forbid(unsafe_code)]

use std::process::ExitCode;

#[cfg(target_os = "linux")]
fn main() -> ExitCode {
    // `yard_program` is the library of this package (`lib.rs`).
    yard_program::main(yard_coordinator::BuildInfo::CURRENT)
}

#[cfg(not(target_os = "linux"))]
fn main() -> ExitCode {
    let version = env!("CARGO_PKG_VERSION");
    let check_registry_login =
        |_: &[u8], _: &str| Err("can be checked only by yard on Linux".into());
    let hooks = yard_cli::ProgramHooks {
        setting_names: &[],
        check_registry_login,
        dev_providers: |_| None,
    };
    yard_cli::start(version, version, |cli| yard_cli::run(cli, hooks))
}
