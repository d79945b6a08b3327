//! Converts the configuration of a node's file server: its exports, and the clients that may mount
//! them.

use crate::ToProto;
use std::net::IpAddr;
use yard_core::launch::Export;
use yard_proto::internal;

impl ToProto for Export {
    type Proto = internal::Export;

    fn to_proto(&self) -> internal::Export {
        internal::Export {
            export_id: self.number.into(),
            name: self.name.to_string(),
            directory: self.directory.to_string(),
            read_only: self.read_only,
        }
    }
}

/// Returns the exports and the allowed clients of a file server. They are written to the NFS
/// server's configuration file, so every string is validated to prevent the injection of settings.
///
/// # Errors
/// A message that names the invalid client or export.
pub fn file_server_from_proto(
    message: internal::FileServerConfig,
) -> Result<(Vec<Export>, Vec<String>), String> {
    if let Some(client) = message.clients.iter().find(|client| !is_address_or_network(client)) {
        return Err(format!("{client:?} is not an IP address or network"));
    }
    let exports = message.exports.into_iter().map(|export| {
        let export_number =
            u16::try_from(export.export_id).ok().filter(|export_number| *export_number > 0);
        let export_number = export_number
            .ok_or_else(|| format!("{} is not a valid export number", export.export_id))?;
        let name = &export.name;
        let directory = &export.directory;
        if !is_config_safe(name)
            || name.contains('/')
            || !directory.starts_with('/')
            || !is_config_safe(directory)
        {
            return Err(format!("cannot export {directory:?} as {name:?}: invalid name or path"));
        }
        let name = export.name.into();
        let directory = export.directory.into();
        Ok(Export { number: export_number, name, directory, read_only: export.read_only })
    });
    Ok((exports.collect::<Result<_, String>>()?, message.clients))
}

/// Whether `text` is nonempty, and needs no quoting in the configuration file.
fn is_config_safe(text: &str) -> bool {
    !text.is_empty()
        && text
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "/.-_".contains(character))
}

fn is_address_or_network(text: &str) -> bool {
    let (address, prefix_len) = text.split_once('/').unwrap_or((text, "0"));
    address.parse::<IpAddr>().is_ok() && prefix_len.parse::<u8>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_exports_round_trip_and_injected_settings_are_rejected() {
        let new_export = |name: &str, directory: &str| Export {
            number: 18,
            name: name.into(),
            directory: directory.into(),
            read_only: true,
        };
        let round_trip = |export: Export, client: &str| {
            let exports = vec![export.to_proto()];
            let clients = vec![client.to_string()];
            file_server_from_proto(internal::FileServerConfig { exports, clients })
        };
        let valid_export = new_export("data.17", "/srv/data");
        let clients = vec!["10.0.0.0/28".to_string()];
        assert_eq!(
            round_trip(valid_export.clone(), &clients[0]),
            Ok((vec![valid_export.clone()], clients))
        );
        for invalid_client in ["*", "n1", "10.0.0.1; }", "10.0.0.0/a"] {
            assert!(round_trip(valid_export.clone(), invalid_client).is_err(), "{invalid_client}");
        }
        for (name, directory) in
            [("a b", "/srv"), ("a", "srv"), ("a", "/srv\"; }"), ("a/b", "/srv"), ("", "/srv")]
        {
            assert!(
                round_trip(new_export(name, directory), "10.0.0.1").is_err(),
                "{name} {directory}"
            );
        }
        assert!(round_trip(Export { number: 0, ..valid_export }, "10.0.0.1").is_err());
    }
}
