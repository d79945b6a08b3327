//! `yard ui`: the portal on loopback, with one user's own certificate.

use crate::app::{App, Mode};
use crate::sessions::{Session, new_secret};
use crate::site::{PublicUrl, Site};
use crate::{routes, server};
use std::convert::Infallible;
use std::net::Ipv4Addr;
use tokio::net::TcpListener;
use yard_sdk::{Cluster, Error};

/// Used if it is free, so that bookmarks keep working.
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
    let (token, session) = (new_secret(), Session::new(cluster.client.clone(), 0, u64::MAX));
    let address = format!("{url}?token={token}");
    let app = App::new(Site { url, hosts: Vec::new() }, Mode::Local { token, session });
    Ok((address, server::serve(listener, None, routes::router(app))))
}
