//! The HTTP proxy of the programs that mount buckets: the section `[volumes]` of `agent.toml`.
//!
//! A proxy URL may contain a password. Mount clients receive the URL in their environment, which
//! only root can read, and never as an argument.

use minicbor::{Decode, Encode};
use std::fmt;
use yard_runtime::config::Section;

/// The proxy settings. A field is `None` if it is not configured; an empty URL disables the proxy.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Proxy {
    /// The proxy URL for HTTPS requests.
    #[n(0)]
    https_url: Option<String>,
    /// The proxy URL for HTTP requests.
    #[n(1)]
    http_url: Option<String>,
    /// The hosts that bypass the proxy, in the format of `NO_PROXY`.
    #[n(2)]
    bypass_hosts: Option<String>,
}

impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy").field("bypass", &self.bypass_hosts).finish_non_exhaustive()
    }
}

impl Proxy {
    /// Reads the settings from the section `[volumes]`.
    pub fn read(section: &mut Section<'_>) -> Proxy {
        section.describe_next_key(
            "Proxy for buckets; defaults to the agent's HTTPS_PROXY, and \"\" uses none",
        );
        let url: Option<String> =
            section.optional("proxy", "a URL such as \"http://proxy.example:3128\"");
        if url.as_deref().is_some_and(|url| !url.is_empty() && !is_http_url(url)) {
            let fix = "write a URL such as \"http://proxy.example:3128\"";
            // Mask the value in the error, since it may contain a password.
            section.report_invalid("proxy", "***", "this is not an HTTP or HTTPS URL", fix);
        }
        section.describe_next_key("Hosts that bypass the proxy; defaults to the agent's NO_PROXY");
        let bypass_hosts = section.optional("no_proxy", "hosts such as \"minio,.example.org\"");
        Proxy { https_url: url.clone(), http_url: url, bypass_hosts }
    }

    /// Fills in the missing settings from the environment, which `read_variable` reads.
    #[must_use]
    pub fn or_environment(self, read_variable: impl Fn(&str) -> Option<String>) -> Proxy {
        let read_in_either_case =
            |name: &str| read_variable(name).or_else(|| read_variable(&name.to_lowercase()));
        Proxy {
            https_url: self.https_url.or_else(|| read_in_either_case("HTTPS_PROXY")),
            http_url: self.http_url.or_else(|| read_in_either_case("HTTP_PROXY")),
            bypass_hosts: self.bypass_hosts.or_else(|| read_in_either_case("NO_PROXY")),
        }
    }

    /// The environment variables for a mount client, in upper and lower case, since libcurl ignores
    /// the upper-case `HTTP_PROXY`.
    pub(crate) fn variables(&self) -> Vec<(String, String)> {
        let settings = [
            ("HTTPS_PROXY", &self.https_url),
            ("HTTP_PROXY", &self.http_url),
            ("NO_PROXY", &self.bypass_hosts),
        ];
        let mut variables = Vec::new();
        for (name, value) in settings {
            let Some(value) = value.as_ref().filter(|value| !value.is_empty()) else { continue };
            variables.push((name.to_string(), value.clone()));
            variables.push((name.to_lowercase(), value.clone()));
        }
        variables
    }
}

fn is_http_url(text: &str) -> bool {
    let after_scheme = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    let is_invalid_char = |c: char| c.is_whitespace() || c.is_control();
    after_scheme.is_some_and(|after_scheme| {
        !after_scheme.is_empty() && !after_scheme.contains(is_invalid_char)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_override_the_environment_and_passwords_are_not_printed() {
        let environment = |name: &str| match name {
            "https_proxy" => Some("http://ann:sesame@proxy:3128".to_string()),
            "NO_PROXY" => Some("minio".to_string()),
            _ => None,
        };
        let variable_names = |proxy: &Proxy| -> Vec<String> {
            proxy.variables().into_iter().map(|(name, _)| name).collect()
        };
        let inherited_proxy = Proxy::default().or_environment(environment);
        assert_eq!(
            variable_names(&inherited_proxy),
            ["HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy"]
        );
        assert!(!format!("{inherited_proxy:?}").contains("sesame"));
        let disabled_proxy = Proxy { https_url: Some(String::new()), ..Proxy::default() };
        assert_eq!(
            variable_names(&disabled_proxy.or_environment(environment)),
            ["NO_PROXY", "no_proxy"]
        );
        assert!(
            is_http_url("http://proxy:3128")
                && !is_http_url("proxy:3128")
                && !is_http_url("http://a b")
        );
    }
}
