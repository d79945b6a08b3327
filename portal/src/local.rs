//! `yard ui`: the portal on loopback, with one user's own certificate.
//!
//! Browsers send a cookie to every port of its host, and a job may serve one of them through
//! `yard forward`. So signed-in pages are below a random path, to which the cookie is limited.
//!
//! **Invariant.** Only a request that has the token, or that path already, learns the path. The
//! public site serves all other requests, and accepts no cookie.

use crate::app::{App, Mode};
use crate::server::Limits;
use crate::sessions::{Session, new_secret, sha256};
use crate::site::{PublicUrl, Site};
use crate::{routes, server};
use axum::Router;
use axum::extract::Request;
use axum::middleware::map_request;
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;
use tokio::net::TcpListener;
use yard_sdk::{Cluster, Error};

/// Begins the secret path segment. No page's address begins with it.
const HOME_PREFIX: &str = "ui-";
/// Used if it is free, so that SSH tunnels keep working.
const PORT: u16 = 7180;

/// Starts to listen. Returns the address with its token, and the future that serves it.
///
/// # Errors
/// If the port is in use.
pub async fn listen(
    cluster: &Cluster,
    port: Option<u16>,
    url: Option<PublicUrl>,
) -> Result<(String, impl Future<Output = Infallible>), Error> {
    let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, port.unwrap_or(PORT))).await {
        Err(_) if port.is_none() && url.is_none() => {
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await
        }
        bound => bound,
    };
    let failed = |error| {
        Error::invalid(
            format!("cannot listen on port {}: {error}", port.unwrap_or(PORT)),
            "choose another --port",
        )
    };
    let listener = listener.map_err(failed)?;
    let own = format!("http://{}", listener.local_addr().map_err(failed)?);
    let url = url.unwrap_or_else(|| own.parse().expect("a loopback address is a valid URL"));
    let token = new_secret();
    let address = format!("{url}?token={token}");
    let session = Session::new(cluster.client.clone(), 0, u64::MAX);
    let router = router(Site { url, hosts: Vec::new() }, &token, &session);
    Ok((address, server::serve(listener, None, Limits::behind_local_proxy(), router)))
}

fn router(public: Site, token: &str, session: &Arc<Session>) -> Router {
    let segment = format!("{HOME_PREFIX}{:032x}", rand::random::<u128>());
    let home = public.below(&segment);
    let mode =
        || Mode::Local { token: token.into(), session: Arc::clone(session), home: home.clone() };
    let entrance = App::new(public.clone(), mode());
    let signed_in = Arc::new(App {
        site: home.clone(),
        mode: mode(),
        sessions: Arc::clone(&entrance.sessions),
        explain_turn: Arc::clone(&entrance.explain_turn),
    });
    let choose = move |mut request: Request| {
        let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
        let target = internal_target(public.relative(target), &segment);
        let mut parts = request.uri().clone().into_parts();
        parts.path_and_query = target.parse().ok();
        *request.uri_mut() = parts.try_into().unwrap_or_default();
        std::future::ready(request)
    };
    let sites = Router::new()
        .nest_service("/public", routes::router(entrance))
        .nest_service("/home", routes::router(signed_in));
    // The outer router lets `choose` rewrite the address before a site is chosen.
    Router::new().fallback_service(sites).layer(map_request(choose))
}

/// Puts an address below `/home` if it begins with the secret segment, and otherwise below
/// `/public`. The segment of an earlier run is removed too, so an old tab asks for the new token.
fn internal_target(address: &str, segment: &str) -> String {
    let (first, rest) = address.split_at(address.find(['/', '?']).unwrap_or(address.len()));
    if !first.starts_with(HOME_PREFIX) {
        return format!("/public/{address}");
    }
    // Hashes are compared, so that the time reveals nothing.
    let site = if sha256(first) == sha256(segment) { "home" } else { "public" };
    format!("/{site}/{}", rest.trim_start_matches('/'))
}
