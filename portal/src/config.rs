//! The configuration file of `yard portal`.

use crate::server::{CONNECTIONS_PER_PROXY_MAX, ConnectionLimits, DEFAULT_CONNECTIONS_PER_ADDRESS};
use crate::site::{PublicUrl, parse_secure_url};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use yard_common::limits::{MEMBERS_MAX, SESSION_LIFETIME_RANGE_MS, WEBHOOKS_MAX};
use yard_common::spec::time::DurationMs;
use yard_proto::internal::ConfiguredWorkspace;
use yard_proto::v1::{Grant, Role};
use yard_runtime::config::{self, ConfigError, Section, Setting};
use yard_runtime::files;

/// The default data directory.
pub const DEFAULT_DIRECTORY: &str = "/var/lib/yard/portal";
const DEFAULT_PORT: u16 = 8443;
/// The maximum length of a list in the configuration file.
const LIST_LEN_MAX: usize = 256;
const SECRET_BYTES_MAX: usize = 4_096;

/// The configuration of the portal service.
#[derive(Debug)]
pub struct Config {
    /// The URL that users open.
    pub url: PublicUrl,
    /// The directory for the service's identity.
    pub directory: PathBuf,
    /// Coordinators to try in addition to those that the portal has learned from the cluster.
    pub coordinators: Vec<String>,
    /// The file with the token with which the portal joins the cluster at its first start.
    pub token_file: Option<PathBuf>,
    pub(crate) listen_address: SocketAddr,
    /// Host names to accept in addition to that of `url`.
    pub(crate) extra_hosts: Vec<String>,
    pub(crate) connection_limits: ConnectionLimits,
    pub(crate) serves_tls: bool,
    /// The paths of the certificate chain and of its private key. If `None`, a self-signed
    /// certificate is used.
    pub(crate) certificate_paths: Option<[PathBuf; 2]>,
    pub(crate) session_lifetime_ms: u64,
    pub(crate) oidc: Option<OidcConfig>,
    pub(crate) webhooks: Vec<WebhookConfig>,
}

/// The `[oidc]` section: single sign-on. `parse_oidc` describes each setting.
#[derive(Debug)]
pub(crate) struct OidcConfig {
    pub(crate) issuer: String,
    pub(crate) client_id: String,
    pub(crate) client_secret_file: Option<PathBuf>,
    pub(crate) scopes: Vec<String>,
    pub(crate) name_claim: String,
    pub(crate) groups_claim: String,
    pub(crate) unix_account_claim: Option<String>,
    pub(crate) require_verified_email: bool,
    /// The lifetime of a certificate from `yard login`.
    pub(crate) login_lifetime_ms: u64,
    pub(crate) groups: Vec<OidcGroup>,
}

/// A group at the identity provider, and the roles that its members get.
#[derive(Debug)]
pub(crate) struct OidcGroup {
    pub(crate) name: String,
    pub(crate) grants: Vec<Grant>,
}

/// One `[webhooks.NAME]` section.
#[derive(Debug)]
pub(crate) struct WebhookConfig {
    pub(crate) name: String,
    pub(crate) url: Option<String>,
    pub(crate) url_file: Option<PathBuf>,
    pub(crate) secret_file: Option<PathBuf>,
    pub(crate) is_slack: bool,
    /// The workspaces whose jobs may use the webhook. If the list is empty, all may.
    pub(crate) workspaces: Vec<String>,
    pub(crate) requests_per_minute: u32,
}

impl Config {
    /// The files of the self-signed certificate, if the portal creates one.
    #[must_use]
    pub fn self_signed_files(&self) -> Vec<PathBuf> {
        if !self.serves_tls || self.certificate_paths.is_some() {
            return Vec::new();
        }
        let host = self.url.0.host_str().unwrap_or_default();
        crate::tls::self_signed_paths(&self.directory, host).into()
    }

    /// Reads a configuration file.
    ///
    /// # Errors
    /// If the file cannot be read, or has invalid values or unknown keys.
    pub fn read(path: &Path) -> Result<Config, ConfigError> {
        config::read(path, Config::parse)
    }

    /// The descriptions of all settings, except those of OIDC groups and webhooks.
    #[must_use]
    pub fn settings() -> Vec<Setting> {
        config::list_settings(Config::parse)
    }

    /// The workspaces that OIDC groups and webhooks refer to. Each comes with the key of one
    /// setting that refers to it, for warnings.
    pub(crate) fn referenced_workspaces(&self) -> Vec<ConfiguredWorkspace> {
        let mut setting_by_workspace = BTreeMap::new();
        for webhook in &self.webhooks {
            for name in &webhook.workspaces {
                setting_by_workspace
                    .insert(name.clone(), format!("webhooks.{}.workspaces", webhook.name));
            }
        }
        for group in self.oidc.iter().flat_map(|oidc| &oidc.groups) {
            for grant in group.grants.iter().filter(|grant| !grant.workspace.is_empty()) {
                setting_by_workspace
                    .insert(grant.workspace.clone(), format!("oidc.groups.{}.roles", group.name));
            }
        }
        setting_by_workspace
            .into_iter()
            .map(|(name, setting)| ConfiguredWorkspace { name, setting })
            .collect()
    }

    pub(crate) fn parse(root: &mut Section<'_>) -> Option<Config> {
        let url: Option<PublicUrl> =
            root.describe_next_key("The address that users open").required("url", "a URL");
        root.describe_next_key(
            "Where to listen; by default on all addresses, at the port of url or else 8443",
        );
        let listen_address: Option<SocketAddr> = root.optional("listen", "\"address:port\"");
        let serves_tls = root
            .describe_next_key("false: plain HTTP, for a reverse proxy on this host")
            .flag("tls", true);
        let default_ip = if serves_tls { Ipv4Addr::UNSPECIFIED } else { Ipv4Addr::LOCALHOST };
        let default_port =
            url.as_ref().and_then(|PublicUrl(url)| url.port()).unwrap_or(DEFAULT_PORT);
        let listen_address = listen_address.unwrap_or((default_ip, default_port).into());
        if !serves_tls && !listen_address.ip().is_loopback() {
            root.report_invalid(
                "listen",
                &listen_address.to_string(),
                "tls = false needs a loopback address",
                "use 127.0.0.1",
            );
        }
        if let Some(url) =
            url.as_ref().filter(|PublicUrl(url)| serves_tls && url.scheme() == "http")
        {
            root.report_invalid(
                "url",
                &url.to_string(),
                "the portal serves TLS",
                "write https://, or set tls = false",
            );
        }
        let certificate_paths = parse_certificate_paths(root);
        let extra_hosts = root
            .describe_next_key("Host names to accept in addition to that of url")
            .list("hosts", LIST_LEN_MAX, "names");
        let connection_limits = parse_connection_limits(root, serves_tls);
        let session_lifetime_ms = parse_lifetime_ms(
            root.describe_next_key("How long a browser stays signed in"),
            "session_life",
            "12h",
        );
        let directory = parse_directory(root);
        root.describe_next_key(
            "Coordinators to try; those learned from the cluster are remembered",
        );
        let coordinators = root.list("coordinators", MEMBERS_MAX, "\"host:port\"");
        root.describe_next_key("File with a token from `yard service add`, for the first start");
        let token_file = root.optional("token_file", "a path");
        let oidc = root.section("oidc", parse_oidc);
        let webhooks = root.named_sections("webhooks", WEBHOOKS_MAX, parse_webhook);
        Some(Config {
            url: url?,
            directory,
            coordinators,
            token_file,
            listen_address,
            extra_hosts,
            connection_limits,
            serves_tls,
            certificate_paths,
            session_lifetime_ms,
            oidc,
            webhooks,
        })
    }
}

fn parse_directory(root: &mut Section<'_>) -> PathBuf {
    let directory = root
        .describe_next_key("Data directory, for the service's identity")
        .path("directory", Path::new(DEFAULT_DIRECTORY));
    if !directory.is_absolute() {
        root.report_invalid(
            "directory",
            &directory.display().to_string(),
            "the path is relative",
            "write an absolute path",
        );
    }
    directory
}

fn parse_certificate_paths(root: &mut Section<'_>) -> Option<[PathBuf; 2]> {
    root.describe_next_key("Certificate chain in PEM format; by default a self-signed certificate");
    let chain: Option<PathBuf> = root.optional("cert_file", "a path");
    let key: Option<PathBuf> =
        root.describe_next_key("Private key of cert_file").optional("key_file", "a path");
    if chain.is_some() != key.is_some() {
        root.report_invalid("key_file", "", "cert_file and key_file belong together", "set both");
    }
    chain.zip(key).map(Into::into)
}

fn parse_connection_limits(root: &mut Section<'_>, serves_tls: bool) -> ConnectionLimits {
    root.describe_next_key("Most connections from one IPv4 address or IPv6 /64");
    // The limit per address must not exceed the limit for a reverse proxy.
    let valid_range = 1..=CONNECTIONS_PER_PROXY_MAX as u64;
    let per_address =
        root.number("connections_per_address", DEFAULT_CONNECTIONS_PER_ADDRESS as u64, valid_range);
    root.describe_next_key(
        "Reverse proxies, which get a higher limit; with tls = false, by default this host",
    );
    let default_proxies =
        if serves_tls { Vec::new() } else { ConnectionLimits::behind_local_proxy().proxies };
    let proxies: Vec<IpAddr> =
        root.list_or("proxies", default_proxies, LIST_LEN_MAX, "IP addresses");
    let proxies = proxies.iter().map(IpAddr::to_canonical).collect();
    ConnectionLimits { per_address: per_address as usize, proxies }
}

fn parse_oidc(section: &mut Section<'_>) -> Option<OidcConfig> {
    section.describe_next_key(
        "Issuer URL of the OpenID Connect provider; without it, users sign in by link",
    );
    let issuer: Option<String> = section.optional("issuer", "a URL");
    let client_id =
        section.describe_next_key("The portal's client ID").optional("client_id", "text");
    let client_secret_file = section
        .describe_next_key("File with the client secret, if there is one")
        .optional("client_secret_file", "a path");
    let default_scopes = ["openid", "profile", "email"].map(String::from).into();
    let scopes = section.describe_next_key("Scopes to request").list_or(
        "scopes",
        default_scopes,
        LIST_LEN_MAX,
        "scopes",
    );
    let name_claim = section.describe_next_key("Claim with the user name").value_or(
        "name_claim",
        "preferred_username".into(),
        "a claim",
    );
    let groups_claim = section.describe_next_key("Claim with the user's groups").value_or(
        "groups_claim",
        "groups".into(),
        "a claim",
    );
    section.describe_next_key("Claim with the Unix account; users must not be able to edit it");
    let unix_claim = section.optional("unix_claim", "a claim");
    section.describe_next_key(
        "false: accept the claim email from a provider that sends no email_verified",
    );
    let require_verified_email = section.flag("require_verified_email", true);
    let login_lifetime_ms = parse_lifetime_ms(
        section.describe_next_key("How long `yard login` lasts"),
        "login_life",
        "7d",
    );
    let groups = section.named_sections("groups", LIST_LEN_MAX, |name, group| {
        let roles = group.list::<GroupRole>("roles", LIST_LEN_MAX, "\"WORKSPACE:ROLE\"");
        OidcGroup {
            name: name.into(),
            grants: roles.into_iter().map(|GroupRole(grant)| grant).collect(),
        }
    });
    if issuer.is_some() != client_id.is_some() || issuer.is_none() && !groups.is_empty() {
        section.report_invalid(
            "issuer",
            "",
            "single sign-on needs issuer and client_id",
            "set both",
        );
    }
    let issuer = issuer?;
    if let Err(fix) = parse_secure_url(&issuer) {
        section.report_invalid("issuer", &issuer, "invalid issuer", &fix);
    }
    Some(OidcConfig {
        issuer,
        client_id: client_id?,
        client_secret_file,
        scopes,
        name_claim,
        groups_claim,
        unix_account_claim: unix_claim,
        require_verified_email,
        login_lifetime_ms,
        groups,
    })
}

fn parse_webhook(name: &str, section: &mut Section<'_>) -> WebhookConfig {
    let format: String = section.value_or("format", "generic".into(), "generic or slack");
    let config = WebhookConfig {
        name: name.into(),
        url: section.optional("url", "a URL"),
        url_file: section.optional("url_file", "a path"),
        secret_file: section.optional("secret_file", "a path"),
        is_slack: format == "slack",
        workspaces: section.list("workspaces", LIST_LEN_MAX, "names"),
        requests_per_minute: section.number("per_minute", 60, 1..=6_000) as u32,
    };
    if !config.is_slack && format != "generic" {
        section.report_invalid("format", &format, "unknown format", "write generic or slack");
    }
    if config.url.is_some() == config.url_file.is_some() {
        section.report_invalid(
            "url",
            "",
            "a webhook needs one address",
            "set either url or url_file",
        );
    }
    if !config.is_slack && config.secret_file.is_none() {
        let fix = "name a file with the output of: openssl rand -base64 32";
        section.report_invalid("secret_file", "", "only Slack webhooks work without a secret", fix);
    }
    let names = config.workspaces.iter().chain([&config.name]);
    for name in names.filter(|name| !yard_common::name::is_name(name)) {
        let key = if *name == config.name { "name" } else { "workspaces" };
        section.report_invalid(
            key,
            name,
            "invalid name",
            "use lowercase letters, digits and dashes",
        );
    }
    config
}

fn parse_lifetime_ms(section: &mut Section<'_>, key: &'static str, default: &str) -> u64 {
    let duration: DurationMs =
        section.value_or(key, default.parse().expect("the default is a duration"), "a duration");
    if !SESSION_LIFETIME_RANGE_MS.contains(&duration.ms()) {
        section.report_invalid(
            key,
            &duration.to_string(),
            "out of range",
            "write a duration from 1m to 30d",
        );
    }
    duration.ms()
}

/// `WORKSPACE:ROLE`, where the workspace `*` is the whole cluster.
struct GroupRole(Grant);

impl FromStr for GroupRole {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<GroupRole, &'static str> {
        let (workspace, role) = text
            .split_once(':')
            .filter(|(workspace, _)| !workspace.is_empty())
            .ok_or("name a workspace, or * for the cluster")?;
        match Role::from_str_name(&format!("ROLE_{}", role.to_uppercase())) {
            None | Some(Role::Unspecified) => Err("the roles are viewer, user, operator and admin"),
            Some(Role::Admin) if workspace == "*" => {
                Err("groups cannot grant the cluster's admin role; see `yard user sso`")
            }
            Some(role) => Ok(GroupRole(Grant {
                workspace: if workspace == "*" { "" } else { workspace }.into(),
                role: role.into(),
            })),
        }
    }
}

/// Reads a secret, without a byte order mark or surrounding whitespace. Fails if other accounts can
/// access the file.
pub(crate) fn read_secret(path: &Path) -> Result<String, String> {
    let text = files::read_private(path, SECRET_BYTES_MAX)
        .map_err(|error| yard_sdk::error::format_error_chain(&error))?;
    Ok(text.trim().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_and_incomplete_settings_are_refused() {
        let cases = [
            ("tls = false\nlisten = '0.0.0.0:1'", "loopback"),
            ("cert_file = '/a'", "set both"),
            ("session_life = '31d'", "1m to 30d"),
            ("[oidc]\nissuer = 'http://a.example'\nclient_id = 'a'", "https://"),
            ("[oidc.groups.a]\nroles = ['*:admin']", "cluster's admin role"),
            ("[oidc.groups.a]\nroles = [':operator']", "name a workspace"),
            ("[webhooks.a]\nurl = 'https://a.example'", "without a secret"),
            ("[webhooks.'a b']\nformat = 'slack'", "invalid name"),
        ];
        for (text, expected) in cases {
            let text = format!("url = 'https://yard.example'\n{text}");
            let error = config::parse(&text, "portal.toml", Config::parse).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
