//! Parses registry credentials, given as `USER:PASSWORD` or as Docker's `config.json`.

use data_encoding::BASE64_NOPAD;
use minicbor::{Decode, Encode};
use serde_json::Value;
use yard_common::decode;
use yard_common::image::registry_host;

/// A user and a password for a registry. The type has no `Debug`, so that no log shows them.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct RegistryCredentials {
    #[n(0)]
    pub(crate) user: String,
    #[n(1)]
    pub(crate) password: String,
}

/// Checks that `bytes` contain credentials for the registry `host`.
///
/// # Errors
/// The problem as a phrase to follow the input's name, such as "is not valid JSON". It quotes no
/// credentials from `bytes`.
pub fn check_credentials(bytes: &[u8], host: &str) -> Result<(), String> {
    RegistryCredentials::parse(bytes, host).map(drop)
}

impl RegistryCredentials {
    /// Extracts the credentials for the registry `host` from `bytes`. The error is a phrase to
    /// follow the input's name, and quotes no credentials.
    pub fn parse(bytes: &[u8], host: &str) -> Result<RegistryCredentials, String> {
        let text = decode::to_text(bytes).map_err(|_| "is not valid text")?;
        let text = text.trim();
        if !text.starts_with('{') {
            return RegistryCredentials::from_pair(text)
                .ok_or_else(|| "is not USER:PASSWORD".into());
        }
        let config: Value = serde_json::from_str(text).map_err(|_| "is not valid JSON")?;
        let entry_for_host = |section: &str| {
            let mut entries = config[section].as_object()?.iter();
            entries
                .find(|(name, _)| registry_host(name).is_ok_and(|name| name == host))
                .map(|(_, entry)| entry)
        };
        let credentials = entry_for_host("auths").and_then(RegistryCredentials::from_auth_entry);
        let helper = entry_for_host("credHelpers").unwrap_or(&config["credsStore"]).as_str();
        credentials.ok_or_else(|| match helper {
            Some(helper) => {
                format!(
                    "uses docker-credential-{helper} for {host}, but only an operator can \
                     configure a credential helper (images.helpers in agent.toml)"
                )
            }
            None => format!("has no password for {host}"),
        })
    }

    /// Parses `USER:PASSWORD`.
    fn from_pair(text: &str) -> Option<RegistryCredentials> {
        let (user, password) = text.split_once(':')?;
        // Only the user is checked for whitespace: a Google service account key is a multi-line
        // password.
        let is_valid_user = !user.is_empty() && !user.contains(char::is_whitespace);
        (is_valid_user && !password.is_empty())
            .then(|| RegistryCredentials { user: user.into(), password: password.into() })
    }

    /// Parses an entry of `auths` in Docker's `config.json`.
    fn from_auth_entry(entry: &Value) -> Option<RegistryCredentials> {
        if let (Some(user), Some(password)) =
            (entry["username"].as_str(), entry["password"].as_str())
        {
            return Some(RegistryCredentials { user: user.into(), password: password.into() });
        }
        let pair = entry["auth"].as_str()?.trim_end_matches('=');
        let pair = String::from_utf8(BASE64_NOPAD.decode(pair.as_bytes()).ok()?).ok()?;
        // `az acr login` stores an identity token and an empty password. The token works as a
        // password.
        let token = entry["identitytoken"].as_str().filter(|_| pair.ends_with(':'));
        RegistryCredentials::from_pair(&(pair + token.unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_to_text(text: &str, host: &str) -> Result<String, String> {
        RegistryCredentials::parse(text.as_bytes(), host)
            .map(|credentials| format!("{} {}", credentials.user, credentials.password))
    }

    #[test]
    fn credentials_are_parsed_from_a_pair_or_a_docker_config() {
        assert_eq!(
            parse_to_text("\u{feff}$oauthtoken:a:b\r\n", "nvcr.io").unwrap(),
            "$oauthtoken a:b"
        );
        let config = r#"{"auths": {
            "https://index.docker.io/v1/": {"auth": "YW5uOnB3ZA=="},
            "r.example:5000": {"username": "bob", "password": "x"},
            "a.azurecr.io": {"auth": "MDA6", "identitytoken": "t"},
            "ghcr.io": {}}, "credHelpers": {"ghcr.io": "gh"}}"#;
        assert_eq!(parse_to_text(config, "docker.io").unwrap(), "ann pwd");
        assert_eq!(parse_to_text(config, "r.example:5000").unwrap(), "bob x");
        assert_eq!(parse_to_text(config, "a.azurecr.io").unwrap(), "00 t");
        assert!(parse_to_text(config, "ghcr.io").unwrap_err().contains("docker-credential-gh"));
        assert_eq!(
            parse_to_text(config, "r.example").unwrap_err(),
            "has no password for r.example"
        );
        assert_eq!(parse_to_text("a-token-alone", "ghcr.io").unwrap_err(), "is not USER:PASSWORD");
    }
}
