//! Packs the first-boot scripts and their settings into a `#cloud-config` document.

use crate::error::invalid_request_error;
use flate2::Compression;
use flate2::write::GzEncoder;
use std::fmt::Write as _;
use std::io::Write as _;
use yard_core::provision::ProviderError;
use zeroize::Zeroizing;

/// The size limit of first-boot data, which is that of EC2. Larger data is refused.
pub const USER_DATA_BYTES_MAX: usize = 16_384;

/// The modules that every main script imports.
const MODULES: [Script; 2] = [
    Script { file_name: "vm.py", source: include_str!("vm.py") },
    Script { file_name: "local_disks.py", source: include_str!("local_disks.py") },
];

const TRIPLE_QUOTE: &str = "\"\"\"";
/// The shell command that reverses [`pack_scripts`].
const UNPACK_COMMAND: &str = "base64 -d | gzip -d | \
    awk '/^#/ { file = \"/run/yard-first-boot/\" substr($0, 2); next } { print >file }'";

/// Shell commands that turn off automatic upgrades. An upgrade could hold the package manager's
/// lock while the pool's setup script needs it, or replace NVIDIA's libraries with ones that do not
/// match the loaded kernel module. The timers of apt need not be stopped, because apt reads the
/// new setting whenever one of them fires.
const DISABLE_UPGRADES_COMMANDS: &str = r#"
[ ! -d /etc/apt/apt.conf.d ] ||
printf 'APT::Periodic::%s "0";\n' Enable Unattended-Upgrade >/etc/apt/apt.conf.d/zz-yard
for unit in /etc/systemd/system/*.wants/dnf*-automatic*.timer; do
[ ! -L "$unit" ] || systemctl disable --now --no-block "${unit##*/}"
done
"#;

/// A Python file that runs in the VM.
#[derive(Clone, Copy)]
pub(super) struct Script {
    pub(super) file_name: &'static str,
    pub(super) source: &'static str,
}

/// The contents of a VM's first-boot data.
pub(super) struct CloudConfig<'a> {
    pub(super) host_name: &'a str,
    /// The script that runs as a service in every boot.
    pub(super) main_script: Script,
    /// The contents of the scripts' `settings.json`.
    pub(super) script_settings: serde_json::Value,
    pub(super) allows_automatic_upgrades: bool,
    /// Text that cloud-init prints on the console. It is not quoted, so it must have no characters
    /// that are special in YAML or the shell.
    pub(super) console_marker: Option<&'static str>,
}

impl CloudConfig<'_> {
    /// The text of the document, which is ASCII.
    ///
    /// # Errors
    /// If the host name is not a DNS label, or the text exceeds [`USER_DATA_BYTES_MAX`].
    pub(super) fn render(&self) -> Result<Zeroizing<String>, ProviderError> {
        let name = self.host_name;
        let is_label_byte =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if name.is_empty() || !name.bytes().all(is_label_byte) {
            return Err(invalid_request_error(format!(
                "the machine name {name:?} is not a DNS label"
            )));
        }
        let mut text = Zeroizing::new(String::with_capacity(USER_DATA_BYTES_MAX));
        // Writing to a string cannot fail.
        let _ = write!(
            text,
            "#cloud-config\nhostname: \"{name}\"\npreserve_hostname: false\n\
             prefer_fqdn_over_hostname: false\nmanage_etc_hosts: false\n"
        );
        if let Some(marker) = self.console_marker {
            // Drivers return only the end of the console output, so repeat the marker at the end.
            let _ = writeln!(text, "final_message: {marker}");
        }
        text.push_str("bootcmd:\n- |\n");
        for line in self.boot_commands().lines().filter(|line| !line.is_empty()) {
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

    fn boot_commands(&self) -> Zeroizing<String> {
        let mut commands = Zeroizing::new(String::with_capacity(USER_DATA_BYTES_MAX));
        // Before version 25.2, cloud-init leaves Google's user data, and thus the join token,
        // unredacted in this file, which every user can read.
        commands.push_str("chmod -f 600 /run/cloud-init/instance-data.json\n");
        if let Some(marker) = self.console_marker {
            let _ = writeln!(commands, "echo {marker}");
        }
        if !self.allows_automatic_upgrades {
            commands.push_str(DISABLE_UPGRADES_COMMANDS);
        }
        // A here-document keeps the token out of every argument list.
        let _ = write!(
            commands,
            "mkdir -p -m 700 /run/yard-first-boot\n\
             cat >/run/yard-first-boot/settings.json <<'END'\n{}\nEND\n",
            to_ascii_json(&self.script_settings).as_str()
        );
        let archive = pack_scripts(MODULES.into_iter().chain([self.main_script]));
        let _ = writeln!(commands, "echo {archive} | {UNPACK_COMMAND}");
        commands.push_str(&start_service_commands(self.main_script.file_name));
        commands
    }
}

/// Shell commands that start a script as a systemd service.
///
/// - The service waits for cloud-init, so that the image's own provisioning finishes before the
///   pool's setup script runs.
/// - The script has two arguments: the root directory (`/`), and the pause in seconds (10) that it
///   uses when it waits for something. Its exit code 78 means that a retry cannot help.
fn start_service_commands(file_name: &str) -> String {
    format!(
        "\
python=$(command -v python3 || echo /usr/libexec/platform-python)
cat >/run/systemd/system/yard-first-boot.service <<END
[Unit]
Description=Trainyard: first boot
Wants=network-online.target
After=network-online.target cloud-final.service
[Service]
ExecStart=$python -BEs /run/yard-first-boot/{file_name} / 10
StandardOutput=journal+console
SyslogIdentifier=first-boot
Restart=on-failure
RestartSec=10
RestartPreventExitStatus=78
END
systemctl start --no-block yard-first-boot.service
"
    )
}

/// Concatenates the scripts without their comments and docstrings, each after a line `#NAME`, and
/// encodes the text with gzip and base64. That leaves more of [`USER_DATA_BYTES_MAX`] for the
/// operator's additions.
fn pack_scripts(scripts: impl Iterator<Item = Script>) -> String {
    let mut code = String::new();
    for Script { file_name, source } in scripts {
        // Writing to a string cannot fail.
        let _ = writeln!(code, "#{file_name}");
        for line in source.lines() {
            let statement = line.trim_start();
            // Indent by one space per level, instead of four.
            let indent = " ".repeat((line.len() - statement.len()) / 4);
            let docstring = statement.strip_prefix(TRIPLE_QUOTE);
            if docstring.is_some_and(|text| text.ends_with(TRIPLE_QUOTE)) {
                // Leave a statement, because the docstring may be the whole body of a class.
                let _ = writeln!(code, "{indent}pass");
            } else if !statement.is_empty() && !statement.starts_with('#') {
                let _ = writeln!(code, "{indent}{statement}");
            }
        }
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    let compressed = encoder.write_all(code.as_bytes()).and_then(|()| encoder.finish());
    data_encoding::BASE64.encode(&compressed.expect("writing to a vector cannot fail"))
}

/// Encodes `value` as one line of JSON in printable ASCII, which cannot end a quoted here-document
/// or a YAML block. Outside of those it is not safe: `$`, `#`, quotes and backticks are not escaped
/// for the shell or YAML.
fn to_ascii_json(value: &serde_json::Value) -> Zeroizing<String> {
    let mut ascii_json = Zeroizing::new(String::new());
    for code_unit in Zeroizing::new(value.to_string()).encode_utf16() {
        match u8::try_from(code_unit) {
            Ok(byte @ b' '..=b'~') => ascii_json.push(char::from(byte)),
            _ => ascii_json.push_str(&format!("\\u{code_unit:04x}")),
        }
    }
    ascii_json
}
