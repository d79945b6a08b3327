//! The cookies that identify a browser's single sign-on flows while its user is at the identity
//! provider. Each tab has its own flow, and each flow its own cookie.
//!
//! A cookie's value is the *seed* from which the flow's state, nonce and PKCE verifier are derived,
//! so the portal stores nothing, and a flow survives a restart. Each cookie is named after one of
//! a fixed number of *slots*. A new flow evicts the oldest flows if they exceed the limits below.

use crate::oidc::FlowSecrets;
use crate::sessions::{new_secret, sha256};
use crate::site::Site;
use axum::http::HeaderMap;
use data_encoding::BASE64URL_NOPAD;
use std::cmp::Reverse;

const FLOW_LIFETIME_MS: u64 = 900_000;
/// A cookie outlives its flow, so that the portal still knows the `next_url` of an expired flow.
const COOKIE_LIFETIME_MS: u64 = 86_400_000;
/// Much more than [`FLOWS_MAX`], so that tabs that start concurrently rarely choose the same slot.
const SLOT_COUNT: usize = 128;
const FLOWS_MAX: usize = 20;
/// The limit on all seeds together. Proxies commonly refuse a `Cookie` header above 8 KiB.
const SEEDS_BYTES_MAX: usize = 4_000;
const NEXT_URL_BYTES_MAX: usize = 2_000;

/// One single sign-on of a browser tab.
pub(super) struct Flow {
    /// The cookie's value: a random secret and then the other fields, separated by dots.
    seed: String,
    started_wall_ms: u64,
    /// The relative URL to open after the sign-in.
    pub(super) next_url: String,
    /// A token from `yard user sso`, which links the identity that signs in to an existing user.
    /// Empty for an ordinary sign-in.
    pub(super) link_token: String,
}

/// A flow that was read from one of a request's cookies.
pub(super) struct StoredFlow {
    slot: usize,
    pub(super) flow: Flow,
}

impl Flow {
    /// Starts a flow. If `next_url` is too long, its query is dropped. If its path alone is too
    /// long, the flow's `next_url` is empty.
    pub(super) fn new(next_url: &str, link_token: &str) -> Flow {
        let path = next_url.split('?').next().unwrap_or_default();
        let next_url = [next_url, path].into_iter().find(|url| url.len() <= NEXT_URL_BYTES_MAX);
        let next_url = next_url.unwrap_or_default().to_string();
        let started_wall_ms = yard_sdk::now_wall_ms();
        let encoded_url = BASE64URL_NOPAD.encode(next_url.as_bytes());
        let seed = format!("{}.{started_wall_ms}.{encoded_url}.{link_token}", new_secret());
        Flow { seed, started_wall_ms, next_url, link_token: link_token.into() }
    }

    fn parse(seed: &str) -> Option<Flow> {
        let mut parts = seed.splitn(4, '.').skip(1);
        let started_wall_ms = parts.next()?.parse().ok()?;
        let next_url = BASE64URL_NOPAD.decode(parts.next()?.as_bytes()).ok()?;
        let next_url = String::from_utf8(next_url).ok()?;
        Some(Flow {
            seed: seed.into(),
            started_wall_ms,
            next_url,
            link_token: parts.next()?.into(),
        })
    }

    pub(super) fn secrets(&self) -> FlowSecrets {
        FlowSecrets::new(&self.seed)
    }

    pub(super) fn has_expired(&self, now_wall_ms: u64) -> bool {
        now_wall_ms.saturating_sub(self.started_wall_ms) > FLOW_LIFETIME_MS
    }

    /// The `Set-Cookie` values that store this flow, and delete the request's flows that it evicts.
    pub(super) fn store(&self, site: &Site, headers: &HeaderMap) -> Vec<String> {
        let mut stored_flows = read_all(site, headers);
        stored_flows.sort_by_key(|stored| Reverse(stored.flow.started_wall_ms));
        let first_slot = rand::random_range(0..SLOT_COUNT);
        let slot = (0..SLOT_COUNT)
            .map(|offset| (first_slot + offset) % SLOT_COUNT)
            .find(|slot| stored_flows.iter().all(|stored| stored.slot != *slot))
            .unwrap_or(first_slot);
        let mut total_bytes = self.seed.len();
        let kept_flows = stored_flows.iter().take(FLOWS_MAX - 1).take_while(|stored| {
            total_bytes += stored.flow.seed.len();
            total_bytes <= SEEDS_BYTES_MAX
        });
        let evicted_flows = &stored_flows[kept_flows.count()..];
        // A link token is a credential, so a cookie that contains one expires with its flow.
        let lifetime_ms =
            if self.link_token.is_empty() { COOKIE_LIFETIME_MS } else { FLOW_LIFETIME_MS };
        let new_cookie = site.set_cookie_header(&cookie_name(slot), &self.seed, lifetime_ms);
        evicted_flows
            .iter()
            .map(|stored| stored.deletion_header(site))
            .chain([new_cookie])
            .collect()
    }
}

impl StoredFlow {
    /// The `Set-Cookie` value that deletes the flow.
    pub(super) fn deletion_header(&self, site: &Site) -> String {
        site.set_cookie_header(
            &cookie_name(self.slot),
            /* value */ "",
            /* lifetime_ms */ 0,
        )
    }
}

/// The request's flow that has this OAuth `state`.
pub(super) fn find(site: &Site, headers: &HeaderMap, state: &str) -> Option<StoredFlow> {
    // Compare hashes, so that the comparison's timing does not reveal a state.
    let has_state = |stored: &StoredFlow| sha256(stored.flow.secrets().state) == sha256(state);
    read_all(site, headers).into_iter().find(has_state)
}

fn read_all(site: &Site, headers: &HeaderMap) -> Vec<StoredFlow> {
    let read_slot = |slot| {
        let flow = Flow::parse(site.cookie_value(headers, &cookie_name(slot))?)?;
        Some(StoredFlow { slot, flow })
    };
    (0..SLOT_COUNT).filter_map(read_slot).collect()
}

fn cookie_name(slot: usize) -> String {
    format!("sign-in-{slot}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::header::COOKIE;

    fn site() -> Site {
        Site { url: "https://yard.example".parse().unwrap(), extra_hosts: Vec::new() }
    }

    /// The headers of a browser that has started `flows`, one after the other.
    fn headers_after(flows: &[Flow]) -> HeaderMap {
        let mut cookies: Vec<String> = Vec::new();
        let mut headers = HeaderMap::new();
        for flow in flows {
            for header in flow.store(&site(), &headers) {
                let cookie = header.split(';').next().unwrap();
                if cookie.ends_with('=') {
                    cookies.retain(|old_cookie| !old_cookie.starts_with(cookie));
                } else {
                    cookies.push(cookie.into());
                }
            }
            headers.insert(COOKIE, cookies.join("; ").parse().unwrap());
        }
        headers
    }

    #[test]
    fn each_flow_keeps_its_destination_and_link_token() {
        let flows = [Flow::new("jobs/0/logs?q=a.b", ""), Flow::new("jobs/2", "yard-a.b")];
        let headers = headers_after(&flows);
        for flow in &flows {
            let found = find(&site(), &headers, &flow.secrets().state).unwrap().flow;
            assert_eq!([&found.next_url, &found.link_token], [&flow.next_url, &flow.link_token]);
            assert!(!found.has_expired(flow.started_wall_ms + FLOW_LIFETIME_MS));
            assert!(found.has_expired(flow.started_wall_ms + FLOW_LIFETIME_MS + 1));
        }
        assert!(find(&site(), &headers, &Flow::new("jobs/2", "").secrets().state).is_none());
    }

    #[test]
    fn abandoned_flows_do_not_grow_the_cookie_header() {
        for url_bytes in [0, 150, NEXT_URL_BYTES_MAX, 10_000] {
            let flows: Vec<Flow> = (0..50).map(|_| Flow::new(&"a".repeat(url_bytes), "")).collect();
            let headers = headers_after(&flows);
            assert!(
                headers[COOKIE].len() < 5_000 && read_all(&site(), &headers).len() <= FLOWS_MAX
            );
            assert!(find(&site(), &headers, &flows[49].secrets().state).is_some());
        }
    }
}
