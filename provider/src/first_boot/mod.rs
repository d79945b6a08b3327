//! First-boot data in cloud-init's format, which turns a stock image into a node.
//!
//! - `settings`: the operator's additions
//! - `join.py`: the program that runs in the VM
//!
//! All work starts from `bootcmd`, which cloud-init runs at every boot. The other modules of
//! cloud-init are unsuitable: they run only once per VM, even if a reboot interrupts them. The
//! `bootcmd` only writes files to `/run` and starts a service, so it does not delay the boot.

mod settings;
#[cfg(test)]
mod tests;

pub use settings::{ProgramDownload, Settings};

use crate::error::invalid_request_error;
use serde_json::json;
use std::fmt::Write as _;
use yard_core::provision::{FirstBootInputs, ProviderError};
use yard_runtime::digest::hex;
use zeroize::Zeroizing;

/// The size limit of first-boot data, which is that of EC2. Larger data is refused.
pub const USER_DATA_BYTES_MAX: usize = 16_384;

const JOIN_SCRIPT: &str = include_str!("join.py");

/// Shell commands that start the join script as a systemd service.
///
/// - The service waits for cloud-init, so that the image's own provisioning finishes before the
///   pool's setup script runs.
/// - The join script has two arguments: the root directory (`/`), and the seconds to wait before it
///   copies the agent's log to the console (10). Its exit code 78 means that a retry cannot help.
/// - The `chmod` protects the join token: before version 25.2, cloud-init leaves Google's user data
///   unredacted in `instance-data.json`, which every user can read.
const START_SERVICE_COMMANDS: &str = "\
chmod -f 600 /run/cloud-init/instance-data.json
python=$(command -v python3 || echo /usr/libexec/platform-python)
cat >/run/systemd/system/yard-first-boot.service <<END
[Unit]
Description=Trainyard: join the cluster
Wants=network-online.target
After=network-online.target cloud-final.service
[Service]
ExecStart=$python -I /run/yard-first-boot/join.py / 10
StandardOutput=journal+console
SyslogIdentifier=first-boot
Restart=on-failure
RestartSec=10
RestartPreventExitStatus=78
END
systemctl start --no-block yard-first-boot.service
";

/// The first-boot data of the machine `name`. Equal arguments give equal bytes.
///
/// # Errors
/// If the name is not a DNS label, or the data exceeds [`USER_DATA_BYTES_MAX`].
pub fn user_data(
    name: &str,
    token: &str,
    first_boot_inputs: &FirstBootInputs,
    operator_settings: &Settings,
) -> Result<Zeroizing<String>, ProviderError> {
    let is_label_byte =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    if name.is_empty() || !name.bytes().all(is_label_byte) {
        return Err(invalid_request_error(format!("the machine name {name:?} is not a DNS label")));
    }
    let settings_json = script_settings_json(name, token, first_boot_inputs, operator_settings);
    // Here-documents keep the token out of every argument list.
    let command = Zeroizing::new(format!(
        "mkdir -p -m 700 /run/yard-first-boot\n\
         cat >/run/yard-first-boot/settings.json <<'END'\n{}\nEND\n\
         cat >/run/yard-first-boot/join.py <<'END'\n{}END\n{START_SERVICE_COMMANDS}",
        settings_json.as_str(),
        minified_join_script()
    ));
    let mut text = Zeroizing::new(String::with_capacity(USER_DATA_BYTES_MAX));
    // Writing to a string cannot fail.
    let _ = write!(
        text,
        "#cloud-config\nhostname: \"{name}\"\npreserve_hostname: false\n\
         prefer_fqdn_over_hostname: false\nmanage_etc_hosts: false\nbootcmd:\n- |\n"
    );
    for line in command.lines().filter(|line| !line.is_empty()) {
        let _ = writeln!(text, " {line}");
    }
    if text.len() > USER_DATA_BYTES_MAX {
        return Err(invalid_request_error(format!(
            "the first-boot data has {} bytes, and the limit is {USER_DATA_BYTES_MAX}; shorten \
             [first_boot] in the provider's configuration",
            text.len()
        )));
    }
    Ok(text)
}

/// The join script without comment lines, and with one space for each level of indentation. That
/// leaves more of [`USER_DATA_BYTES_MAX`] for the operator's additions.
fn minified_join_script() -> String {
    let mut minified_script = String::new();
    for line in JOIN_SCRIPT.lines() {
        let code = line.trim_start();
        if !code.starts_with('#') {
            let indent_level = (line.len() - code.len()) / 4;
            // Writing to a string cannot fail.
            let _ = writeln!(minified_script, "{}{code}", " ".repeat(indent_level));
        }
    }
    minified_script
}

/// The script's settings as one line of ASCII JSON, so that no character in them has a meaning for
/// YAML or the shell.
fn script_settings_json(
    name: &str,
    token: &str,
    first_boot_inputs: &FirstBootInputs,
    operator_settings: &Settings,
) -> Zeroizing<String> {
    // A token's public part, before the first dot, authorizes the download of `yard`.
    let public_part = token.split_once('.').map_or("", |(public_part, _)| public_part);
    let token_id = public_part.trim_start_matches("yard-join-");
    let programs =
        operator_settings.builds_by_architecture.iter().map(|(architecture, program)| {
            (architecture.clone(), json!({"url": program.url, "sha256": program.sha256}))
        });
    let script_settings = json!({
        "name": name,
        "token": token,
        "servers": first_boot_inputs.coordinator_addresses,
        "path": format!("/boot/{name}/{token_id}/yard"),
        "sha256": hex(&first_boot_inputs.program_sha256),
        "programs": programs.collect::<serde_json::Map<_, _>>(),
        "create_accounts": first_boot_inputs.should_create_accounts,
        "agent_toml": operator_settings.agent_toml,
        "cloud": operator_settings.cloud,
    });
    let mut ascii_json = Zeroizing::new(String::new());
    for code_unit in Zeroizing::new(script_settings.to_string()).encode_utf16() {
        match u8::try_from(code_unit) {
            Ok(byte @ b' '..=b'~') => ascii_json.push(char::from(byte)),
            _ => ascii_json.push_str(&format!("\\u{code_unit:04x}")),
        }
    }
    ascii_json
}
