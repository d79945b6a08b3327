//! `yard ui`: the portal on loopback, with one user's own certificate. A browser signs in with a
//! random *token*, which is part of the URL that `yard ui` prints.
//!
//! A browser sends a host's cookies to every port of that host, and a job may serve one of those
//! ports through `yard forward`. So the pages for signed-in users, the *signed-in site*, are below
//! a secret random path, and the cookie is limited to that path.
//!
//! **Invariant.** The secret path is revealed only to a request that has the token or already uses
//! the path. Requests outside that path go to the *public site*, which accepts no cookie.

use crate::app::{App, Mode};
use crate::server::ConnectionLimits;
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

pub use crate::dev_providers::{DevProviders, StartProvider};

/// The prefix of the secret path segment. No route begins with it.
const SECRET_SEGMENT_PREFIX: &str = "ui-";
/// The port that is tried first. It is fixed, so that SSH tunnels keep working after a restart.
const DEFAULT_PORT: u16 = 7180;

/// Binds the port. Returns the sign-in URL, which includes the token, and the future that serves
/// requests. `url` is the URL that users open; `None` means the loopback address.
///
/// # Errors
/// If the port cannot be bound. Without `port` and `url`, any free port is used if the default one
/// is taken.
pub async fn listen(
    cluster: &Cluster,
    port: Option<u16>,
    url: Option<PublicUrl>,
    dev_providers: Option<DevProviders>,
) -> Result<(String, impl Future<Output = Infallible>), Error> {
    let listener =
        match TcpListener::bind((Ipv4Addr::LOCALHOST, port.unwrap_or(DEFAULT_PORT))).await {
            Err(_) if port.is_none() && url.is_none() => {
                TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await
            }
            bind_result => bind_result,
        };
    let listen_error = |error| {
        Error::invalid(
            format!("cannot listen on port {}: {error}", port.unwrap_or(DEFAULT_PORT)),
            "choose another --port",
        )
    };
    let listener = listener.map_err(listen_error)?;
    let loopback_url = format!("http://{}", listener.local_addr().map_err(listen_error)?);
    let url =
        url.unwrap_or_else(|| loopback_url.parse().expect("a loopback address is a valid URL"));
    let token = new_secret();
    let sign_in_url = format!("{url}?token={token}");
    // All browsers share this one session, which never expires and needs no real user id.
    let user_id = 0;
    let expires_wall_ms = u64::MAX;
    let session = Session::new(cluster.client.clone(), user_id, expires_wall_ms);
    let router =
        router(Site { url, extra_hosts: Vec::new() }, &token, &session, dev_providers.as_ref());
    let limits = ConnectionLimits::behind_local_proxy();
    Ok((sign_in_url, server::serve(listener, /* tls */ None, limits, router)))
}

/// Serves the public site and the signed-in site, each with its own `App`.
fn router(
    public_site: Site,
    token: &str,
    session: &Arc<Session>,
    dev_providers: Option<&DevProviders>,
) -> Router {
    let secret_segment = format!("{SECRET_SEGMENT_PREFIX}{:032x}", rand::random::<u128>());
    let signed_in_site = public_site.with_segment(&secret_segment);
    let mode = || Mode::Local {
        token: token.into(),
        session: Arc::clone(session),
        signed_in_site: signed_in_site.clone(),
        dev_providers: dev_providers.cloned(),
    };
    let public_app = App::new(public_site.clone(), mode());
    let signed_in_app = Arc::new(App {
        site: signed_in_site.clone(),
        mode: mode(),
        sessions: Arc::clone(&public_app.sessions),
        explain_lock: Arc::clone(&public_app.explain_lock),
        coordinator_check: Arc::clone(&public_app.coordinator_check),
    });
    let rewrite_uri = move |mut request: Request| {
        let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
        let target = internal_url(public_site.relative_url(target), &secret_segment);
        let mut parts = request.uri().clone().into_parts();
        parts.path_and_query = target.parse().ok();
        *request.uri_mut() = parts.try_into().unwrap_or_default();
        std::future::ready(request)
    };
    let sites = Router::new()
        .nest_service("/public", routes::router(public_app))
        .nest_service("/signed-in", routes::router(signed_in_app));
    // The outer router makes `rewrite_uri` run before the request is routed to a site.
    Router::new().fallback_service(sites).layer(map_request(rewrite_uri))
}

/// Maps a request's relative URL to an internal one: below `/signed-in` if it begins with the
/// secret segment, and otherwise below `/public`. The secret segment of an earlier `yard ui`
/// process is removed, so that an old browser tab shows the sign-in page.
fn internal_url(relative_url: &str, secret_segment: &str) -> String {
    let (first_segment, rest) =
        relative_url.split_at(relative_url.find(['/', '?']).unwrap_or(relative_url.len()));
    if !first_segment.starts_with(SECRET_SEGMENT_PREFIX) {
        return format!("/public/{relative_url}");
    }
    // Compare hashes, so that the comparison's timing does not reveal the secret.
    let site = if sha256(first_segment) == sha256(secret_segment) { "signed-in" } else { "public" };
    format!("/{site}/{}", rest.trim_start_matches('/'))
}
