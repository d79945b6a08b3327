//! The addresses under which the portal answers, and the requests that may use its cookies.

use axum::http::header::{COOKIE, LOCATION, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use url::Url;

const URL_BYTES_MAX: usize = 512;
/// A proxy may or may not remove the path prefix, so the prefix must not look like a route.
const ROUTES: [&str; 12] = [
    "api",
    "assets",
    "auth",
    "compare",
    "experiments",
    "jobs",
    "login",
    "logout",
    "nodes",
    "pools",
    "submit",
    "usage",
];

/// The address that users open. It ends with a slash.
#[derive(Clone, Debug)]
pub struct PublicUrl(pub(crate) Url);

impl FromStr for PublicUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<PublicUrl, String> {
        let url = secure_url(&format!("{}/", text.trim().trim_end_matches('/')))?;
        let is_plain =
            url.path().bytes().all(|it| it.is_ascii_alphanumeric() || b"/-_.~".contains(&it));
        let has_more =
            url.query().is_some() || url.fragment().is_some() || !url.username().is_empty();
        if has_more || !is_plain || url.path().contains("//") || text.len() > URL_BYTES_MAX {
            return Err(
                "write only a host, a port and a path, as in https://example.com/yard".into()
            );
        }
        match url.path().split('/').nth(1).filter(|first| ROUTES.contains(first)) {
            Some(first) => Err(format!("/{first} is a page of the portal; give its base address")),
            None => Ok(PublicUrl(url)),
        }
    }
}

impl fmt::Display for PublicUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Parses a URL to which secrets may be sent.
pub(crate) fn secure_url(text: &str) -> Result<Url, String> {
    let is_secure = |url: &Url| {
        url.scheme() == "https" || url.scheme() == "http" && url.host_str().is_some_and(is_loopback)
    };
    Url::parse(text)
        .ok()
        .filter(is_secure)
        .ok_or("expected an https:// URL, or an http:// one on loopback".into())
}

fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost")
        || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|it| it.is_loopback())
}

pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// The token in the `Authorization` header.
pub(crate) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = header(headers, "authorization")?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
}

#[derive(Clone, Debug)]
pub(crate) struct Site {
    pub(crate) url: PublicUrl,
    /// Further names that the `Host` header may have.
    pub(crate) hosts: Vec<String>,
}

impl Site {
    /// The path prefix, with a slash at both ends.
    pub(crate) fn base(&self) -> &str {
        self.url.0.path()
    }

    /// The same site under a further path segment.
    pub(crate) fn below(&self, segment: &str) -> Site {
        let mut site = self.clone();
        site.url.0.set_path(&format!("{}{segment}/", self.base()));
        site
    }

    /// Refuses the names that DNS rebinding would use. An SSH tunnel can have any port.
    pub(crate) fn accepts_host(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else { return false };
        let mut known = self.hosts.iter().map(String::as_str).chain(self.url.0.host_str());
        is_loopback(authority.host()) || known.any(|it| it.eq_ignore_ascii_case(authority.host()))
    }

    /// Whether the browser says that one of our own pages sent the request.
    pub(crate) fn is_same_origin(&self, headers: &HeaderMap, host: &str) -> bool {
        match (header(headers, "sec-fetch-site"), header(headers, ORIGIN.as_str())) {
            (Some(site), _) => site == "same-origin",
            (None, Some(origin)) => {
                origin == self.url.0.origin().ascii_serialization()
                    || origin == format!("{}://{host}", self.url.0.scheme())
            }
            (None, None) => false,
        }
    }

    /// The path and query of a request without the prefix, and without leading slashes.
    pub(crate) fn relative<'a>(&self, target: &'a str) -> &'a str {
        let rest = target.strip_prefix(self.base().trim_end_matches('/'));
        rest.filter(|it| it.is_empty() || it.starts_with(['/', '?']))
            .unwrap_or(target)
            .trim_start_matches('/')
    }

    /// Redirects to a page of this site, whatever `address` contains.
    pub(crate) fn redirect(&self, address: &str) -> Response {
        let is_safe = !address.starts_with(['/', '.'])
            && address.bytes().all(|it| it.is_ascii_graphic() && it != b'\\');
        let location = format!("{}{}", self.base(), if is_safe { address } else { "" });
        (StatusCode::SEE_OTHER, [(LOCATION, location)]).into_response()
    }

    pub(crate) fn cookie<'a>(&self, headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
        let start = format!("{}=", self.cookie_name(name));
        let lines = headers
            .get_all(COOKIE)
            .into_iter()
            .filter_map(|it| std::str::from_utf8(it.as_bytes()).ok());
        lines.flat_map(|line| line.split(';')).find_map(|pair| pair.trim().strip_prefix(&start))
    }

    /// The value of a `Set-Cookie` header.
    pub(crate) fn set_cookie(&self, name: &str, value: &str, life_ms: u64) -> String {
        let secure = if self.url.0.scheme() == "https" { "; Secure" } else { "" };
        let path =
            Some(self.base().trim_end_matches('/')).filter(|it| !it.is_empty()).unwrap_or("/");
        let name = self.cookie_name(name);
        let seconds = life_ms / 1_000;
        format!("{name}={value}; Path={path}; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}")
    }

    /// Browsers share cookies between the ports of a host, so the name has the port.
    fn cookie_name(&self, name: &str) -> String {
        let prefix = match (self.url.0.scheme(), self.base()) {
            ("https", "/") => "__Host-",
            ("https", _) => "__Secure-",
            _ => "",
        };
        format!("{prefix}yard-{name}-{}", self.url.0.port_or_known_default().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(url: &str) -> Site {
        Site { url: url.parse().unwrap(), hosts: vec!["backend".into()] }
    }

    #[test]
    fn only_configured_names_and_tunnels_are_accepted() {
        let site = site("https://yard.example");
        for host in ["YARD.example", "backend:8443", "localhost:9", "127.0.0.1:1", "[::1]:2"] {
            assert!(site.accepts_host(host), "{host}");
        }
        for host in ["", "other.example", "localhost.example", "127.0.0.1.example", "localhost@x"] {
            assert!(!site.accepts_host(host), "{host}");
        }
    }

    #[test]
    fn the_prefix_is_optional() {
        let site = site("https://example.com/j");
        let found = ["/j/jobs?a", "/jobs?a", "/j", "/j?a"].map(|it| site.relative(it));
        assert_eq!(found, ["jobs?a", "jobs?a", "", "?a"]);
        for bad in ["https://example.com/jobs", "http://example.com", "example.com", "https://a/?b"]
        {
            assert!(bad.parse::<PublicUrl>().is_err(), "{bad}");
        }
    }

    #[test]
    fn redirects_stay_on_the_site() {
        for next in ["/other.example", "\\other.example", "\t/other.example", "a\r\nb: c"] {
            assert_eq!(site("https://example.com").redirect(next).headers()[LOCATION], "/");
        }
    }
}
