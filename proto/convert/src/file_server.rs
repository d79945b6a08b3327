//! What a node serves to the others.

use crate::ToProto;
use std::net::IpAddr;
use yard_core::launch::Export;
use yard_proto::internal;

impl ToProto for Export {
    type Proto = internal::Export;

    fn to_proto(&self) -> internal::Export {
        internal::Export {
            number: self.number.into(),
            name: self.name.to_string(),
            directory: self.directory.to_string(),
            read_only: self.read_only,
        }
    }
}

/// What a node was told to serve, and to whom. Its server reads all of it in a file of settings, so
/// each text is what it has to be and nothing else.
///
/// # Errors
/// What is wrong with it.
pub fn file_server_told(told: internal::FileServer) -> Result<(Vec<Export>, Vec<String>), String> {
    if let Some(client) = told.clients.iter().find(|client| !is_client(client)) {
        return Err(format!("{client:?} is not an IP address or network"));
    }
    let exports = told.exports.into_iter().map(|export| {
        let number = u16::try_from(export.number).ok().filter(|number| *number > 0);
        let number =
            number.ok_or_else(|| format!("{} is not a valid export number", export.number))?;
        let name = &export.name;
        let directory = &export.directory;
        if !is_word(name)
            || name.contains('/')
            || !directory.starts_with('/')
            || !is_word(directory)
        {
            return Err(format!("cannot export {directory:?} as {name:?}: invalid name or path"));
        }
        let name = export.name.into();
        let directory = export.directory.into();
        Ok(Export { number, name, directory, read_only: export.read_only })
    });
    Ok((exports.collect::<Result<_, String>>()?, told.clients))
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "/.-_".contains(c))
}

fn is_client(text: &str) -> bool {
    let (address, bits) = text.split_once('/').unwrap_or((text, "0"));
    address.parse::<IpAddr>().is_ok() && bits.parse::<u8>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_served_survives_the_wire_and_adds_no_setting() {
        let export = |name: &str, directory: &str| Export {
            number: 18,
            name: name.into(),
            directory: directory.into(),
            read_only: true,
        };
        let told = |export: Export, client: &str| {
            let exports = vec![export.to_proto()];
            let clients = vec![client.to_string()];
            file_server_told(internal::FileServer { exports, clients })
        };
        let good = export("data.17", "/srv/data");
        let clients = vec!["10.0.0.0/28".to_string()];
        assert_eq!(told(good.clone(), &clients[0]), Ok((vec![good.clone()], clients)));
        for bad in ["*", "n1", "10.0.0.1; }", "10.0.0.0/a"] {
            assert!(told(good.clone(), bad).is_err(), "{bad}");
        }
        for (name, directory) in
            [("a b", "/srv"), ("a", "srv"), ("a", "/srv\"; }"), ("a/b", "/srv"), ("", "/srv")]
        {
            assert!(told(export(name, directory), "10.0.0.1").is_err(), "{name} {directory}");
        }
        assert!(told(Export { number: 0, ..good }, "10.0.0.1").is_err());
    }
}
