//! The portal's URL and host names, its cookies, and the check of a request's origin.

use axum::http::header::{COOKIE, LOCATION, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use url::Url;

const URL_BYTES_MAX: usize = 512;
/// The names of routes with which the portal's path prefix must not begin. A proxy may or may not
/// remove the prefix, so such a prefix could not be distinguished from the route. Do not add to
/// this list: that would refuse configurations that released versions accept.
const RESERVED_SEGMENTS: [&str; 12] = [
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

/// The names of the pages that the path prefix may also use, unlike [`RESERVED_SEGMENTS`].
/// [`Site::relative_url`] must then distinguish the page from the prefix.
const UNRESERVED_SEGMENTS: [&str; 13] = [
    "audit",
    "cluster",
    "costs",
    "data",
    "events",
    "queues",
    "quotas",
    "reservations",
    "secrets",
    "token",
    "users",
    "volumes",
    "workspaces",
];

/// The URL that users open. It ends with a slash.
#[derive(Clone, Debug)]
pub struct PublicUrl(pub(crate) Url);

impl FromStr for PublicUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<PublicUrl, String> {
        let url = parse_secure_url(&format!("{}/", text.trim().trim_end_matches('/')))?;
        let has_plain_path =
            url.path().bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-_.~".contains(&byte));
        let has_extra_parts =
            url.query().is_some() || url.fragment().is_some() || !url.username().is_empty();
        if has_extra_parts
            || !has_plain_path
            || url.path().contains("//")
            || text.len() > URL_BYTES_MAX
        {
            return Err(
                "write only a host, a port and a path, as in https://example.com/yard".into()
            );
        }
        match url
            .path()
            .split('/')
            .nth(1)
            .filter(|first_segment| RESERVED_SEGMENTS.contains(first_segment))
        {
            Some(first_segment) => {
                Err(format!("/{first_segment} is a page of the portal; give its base address"))
            }
            None => Ok(PublicUrl(url)),
        }
    }
}

impl fmt::Display for PublicUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Parses a URL to which secrets may be sent: HTTPS, or HTTP on loopback.
pub(crate) fn parse_secure_url(text: &str) -> Result<Url, String> {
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
        || host
            .trim_matches(['[', ']'])
            .parse::<IpAddr>()
            .is_ok_and(|address| address.is_loopback())
}

/// Whether a request only seems to begin with the path prefix: a proxy has already removed the
/// prefix, and the requested page has the same name. `rest` is the path and query after the
/// apparent prefix. There are two cases:
///
/// - With the prefix `/cluster`, the start page has a trailing slash. A request without that slash
///   is therefore for the page named `cluster`. The exception is `/cluster?token=...`, which is a
///   sign-in URL of `yard ui`.
/// - With the prefix `/queues`, `/queues/gpu` is the page of a queue, since no page is named `gpu`.
/// - With the prefix `/data`, `/data/delete` is a form of the page named `data`.
fn is_page_named_like_prefix(prefix: &str, rest: &str) -> bool {
    let segment = prefix.trim_start_matches('/');
    let path = rest.split('?').next().unwrap_or_default();
    let is_queue_name = |name: &str| {
        let is_page = RESERVED_SEGMENTS.contains(&name) || UNRESERVED_SEGMENTS.contains(&name);
        yard_common::name::is_name(name) && !is_page && name != "healthz"
    };
    match path.strip_prefix('/') {
        None => UNRESERVED_SEGMENTS.contains(&segment) && !rest.starts_with("?token="),
        Some("delete") => UNRESERVED_SEGMENTS.contains(&segment),
        Some(name) => segment == "queues" && is_queue_name(name),
    }
}

pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

/// The token in the `Authorization` header.
pub(crate) fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = header(headers, "authorization")?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
}

/// The base URL and the host names under which pages are served.
#[derive(Clone, Debug)]
pub(crate) struct Site {
    pub(crate) url: PublicUrl,
    /// Host names that the `Host` header may have, in addition to that of `url`.
    pub(crate) extra_hosts: Vec<String>,
}

impl Site {
    /// The path prefix, with a slash at both ends.
    pub(crate) fn base_path(&self) -> &str {
        self.url.0.path()
    }

    /// The same site, with `segment` appended to its path prefix.
    pub(crate) fn with_segment(&self, segment: &str) -> Site {
        let mut site = self.clone();
        site.url.0.set_path(&format!("{}{segment}/", self.base_path()));
        site
    }

    /// Whether a `Host` header names this site or loopback. Rejecting other hosts prevents DNS
    /// rebinding. The port is ignored, because an SSH tunnel can use any port.
    pub(crate) fn accepts_host(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else { return false };
        let mut known_hosts =
            self.extra_hosts.iter().map(String::as_str).chain(self.url.0.host_str());
        is_loopback(authority.host())
            || known_hosts.any(|known_host| known_host.eq_ignore_ascii_case(authority.host()))
    }

    /// Whether the browser reports that a page of this site sent the request.
    pub(crate) fn is_same_origin(&self, headers: &HeaderMap, host: &str) -> bool {
        match (header(headers, "sec-fetch-site"), header(headers, ORIGIN.as_str())) {
            (Some(fetch_site), _) => fetch_site == "same-origin",
            (None, Some(origin)) => {
                origin == self.url.0.origin().ascii_serialization()
                    || origin == format!("{}://{host}", self.url.0.scheme())
            }
            (None, None) => false,
        }
    }

    /// Converts the path and query of a request to a relative URL: removes the site's path prefix
    /// and any leading slashes.
    pub(crate) fn relative_url<'a>(&self, path_and_query: &'a str) -> &'a str {
        let prefix = self.base_path().trim_end_matches('/');
        path_and_query
            .strip_prefix(prefix)
            .filter(|rest| rest.is_empty() || rest.starts_with(['/', '?']))
            .filter(|rest| !is_page_named_like_prefix(prefix, rest))
            .unwrap_or(path_and_query)
            .trim_start_matches('/')
    }

    /// Redirects to a relative URL of this site. If the URL could lead to another site, or is not a
    /// safe header value, redirects to the start page instead.
    pub(crate) fn redirect(&self, relative_url: &str) -> Response {
        let is_safe = !relative_url.starts_with(['/', '.'])
            && relative_url.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
        let location = format!("{}{}", self.base_path(), if is_safe { relative_url } else { "" });
        (StatusCode::SEE_OTHER, [(LOCATION, location)]).into_response()
    }

    pub(crate) fn cookie_value<'a>(&self, headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
        let name_prefix = format!("{}=", self.cookie_name(name));
        let header_values = headers
            .get_all(COOKIE)
            .into_iter()
            .filter_map(|value| std::str::from_utf8(value.as_bytes()).ok());
        header_values
            .flat_map(|header_value| header_value.split(';'))
            .find_map(|pair| pair.trim().strip_prefix(&name_prefix))
    }

    /// The value of a `Set-Cookie` header. A lifetime of 0 deletes the cookie.
    pub(crate) fn set_cookie_header(&self, name: &str, value: &str, lifetime_ms: u64) -> String {
        let secure_attribute = if self.url.0.scheme() == "https" { "; Secure" } else { "" };
        let path_prefix = self.base_path().trim_end_matches('/');
        let path = if path_prefix.is_empty() { "/" } else { path_prefix };
        let name = self.cookie_name(name);
        let max_age_s = lifetime_ms / 1_000;
        format!(
            "{name}={value}; Path={path}; Max-Age={max_age_s}; HttpOnly; \
             SameSite=Lax{secure_attribute}"
        )
    }

    /// The full name of a cookie. It includes the port, because browsers share cookies between the
    /// ports of a host.
    fn cookie_name(&self, name: &str) -> String {
        let security_prefix = match (self.url.0.scheme(), self.base_path()) {
            ("https", "/") => "__Host-",
            ("https", _) => "__Secure-",
            _ => "",
        };
        format!("{security_prefix}yard-{name}-{}", self.url.0.port_or_known_default().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(url: &str) -> Site {
        Site { url: url.parse().unwrap(), extra_hosts: vec!["backend".into()] }
    }

    #[test]
    fn only_configured_and_loopback_hosts_are_accepted() {
        let site = site("https://yard.example");
        for host in ["YARD.example", "backend:8443", "localhost:9", "127.0.0.1:1", "[::1]:2"] {
            assert!(site.accepts_host(host), "{host}");
        }
        for host in ["", "other.example", "localhost.example", "127.0.0.1.example", "localhost@x"] {
            assert!(!site.accepts_host(host), "{host}");
        }
    }

    #[test]
    fn path_prefix_is_optional_and_invalid_public_urls_are_refused() {
        let site = site("https://example.com/j");
        let relative_urls = ["/j/jobs?a", "/jobs?a", "/j", "/j?a"]
            .map(|path_and_query| site.relative_url(path_and_query));
        assert_eq!(relative_urls, ["jobs?a", "jobs?a", "", "?a"]);
        for invalid_url in
            ["https://example.com/jobs", "http://example.com", "example.com", "https://a/?b"]
        {
            assert!(invalid_url.parse::<PublicUrl>().is_err(), "{invalid_url}");
        }
    }

    #[test]
    fn path_prefix_may_have_the_name_of_a_page() {
        for (prefix, target, expected) in [
            ("cluster", "/cluster/", ""),
            ("cluster", "/cluster/jobs", "jobs"),
            ("cluster", "/cluster/cluster", "cluster"),
            ("cluster", "/cluster", "cluster"),
            ("cluster", "/cluster?token=a", "?token=a"),
            ("cluster/a", "/cluster/a", ""),
            ("quotas", "/quotas?workspace=a", "quotas?workspace=a"),
            ("queues", "/queues/jobs", "jobs"),
            ("queues", "/queues/gpu", "queues/gpu"),
            ("queues", "/queues/queues/gpu", "queues/gpu"),
        ] {
            let site = site(&format!("https://example.com/{prefix}"));
            assert_eq!(site.relative_url(target), expected, "{target} below /{prefix}");
        }
    }

    #[test]
    fn redirects_stay_on_the_site() {
        for unsafe_url in ["/other.example", "\\other.example", "\t/other.example", "a\r\nb: c"] {
            assert_eq!(site("https://example.com").redirect(unsafe_url).headers()[LOCATION], "/");
        }
    }
}
