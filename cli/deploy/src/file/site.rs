//! Reads the keys `proxy` and `ca_file`, which apply to all daemons.

use super::reader::{Field, Mistake, Reader};
use super::{ClusterFile, Proxy};

pub(super) fn read(reader: &mut Reader<'_>, root: &Field<'_>, cluster: &mut ClusterFile) {
    cluster.ca_file = root.get("ca_file").and_then(|field| reader.local_file(&field));
    cluster.proxy = root.get("proxy").and_then(|field| read_proxy(reader, &field));
}

fn read_proxy(reader: &mut Reader<'_>, field: &Field<'_>) -> Option<Proxy> {
    if !field.is_mapping() {
        return reader.parsed(field, |text| match text {
            "none" => Ok(Proxy::Direct),
            _ => Ok(Proxy::Through { url: parse_url(text)?, no_proxy: Vec::new() }),
        });
    }
    reader.check_keys(field, &["url", "no_proxy"]);
    let items = field.get("no_proxy").map(|hosts| hosts.items()).unwrap_or_default();
    let no_proxy = items.iter().filter_map(|item| reader.parsed(item, parse_bypassed_hosts));
    let no_proxy = no_proxy.flatten().collect();
    let Some(url) = field.get("url") else {
        reader.error(field, Mistake::new("the key `url` is missing", URL_FIX));
        return None;
    };
    Some(Proxy::Through { url: reader.parsed(&url, parse_url)?, no_proxy })
}

const URL_FIX: &str =
    "write a URL such as http://proxy.example:3128, and percent-encode a password in it";

fn parse_url(text: &str) -> Result<String, Mistake> {
    let authority = text.strip_prefix("http://").or(text.strip_prefix("https://"));
    if authority.is_some_and(|authority| is_plain(authority, "-._~%:@/[]!&*+,;=()")) {
        return Ok(text.into());
    }
    // The value is not shown, because it may contain a password.
    Err(Mistake::new("this is not an HTTP or HTTPS URL", URL_FIX))
}

fn parse_bypassed_hosts(text: &str) -> Result<Vec<String>, Mistake> {
    let parse_host = |host: &str| {
        let fix = "write a name, a suffix such as .example.org, an address, or 10.0.0.0/8";
        let invalid = || Mistake::in_value(host, "is not a host or a network", fix);
        is_plain(host, "-._:/*[]").then(|| host.to_string()).ok_or_else(invalid)
    };
    text.split(',').map(str::trim).map(parse_host).collect()
}

/// Whether `text` is not empty, and has only letters, digits and `punctuation`. So it needs no
/// escapes in an environment file of systemd.
fn is_plain(text: &str, punctuation: &str) -> bool {
    let is_valid =
        |character: char| character.is_ascii_alphanumeric() || punctuation.contains(character);
    !text.is_empty() && text.chars().all(is_valid)
}
