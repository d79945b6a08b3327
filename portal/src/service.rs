//! `yard portal`. Every instance serves pages. The leader makes one instance active, and that one
//! also sends notifications.

use crate::app::{App, Mode, MultiUserPortal};
use crate::config::Config;
use crate::error::WebError;
use crate::oidc::OidcClient;
use crate::site::Site;
use crate::tls::ReloadingTls;
use crate::{notify, outbound, routes, server};
use axum::http::StatusCode;
use futures_util::future::LocalBoxFuture;
use prost::Message;
use tokio::net::TcpListener;
use tokio::sync::watch;
use yard_proto::internal::PortalHello;
use yard_service::ServiceError::{self, Failed, Refused};
use yard_service::{Options, Service};

/// Runs the service until SIGTERM or SIGINT.
///
/// # Errors
/// If a configured file or the port cannot be used, or the cluster refuses the service.
pub fn run(config: Config, version: &str) -> LocalBoxFuture<'_, Result<(), ServiceError>> {
    Box::pin(async move {
        let workspaces = config.referenced_workspaces();
        let issuer = config.oidc.as_ref().map(|oidc| oidc.issuer.clone()).unwrap_or_default();
        let Config {
            url,
            listen_address,
            extra_hosts,
            connection_limits,
            directory,
            coordinators,
            token_file,
            session_lifetime_ms,
            ..
        } = config;
        let options = Options { directory, coordinators, token_file };
        let service = Service::open(options.clone())?;
        let tls = config.serves_tls.then(|| match config.certificate_paths {
            Some(paths) => ReloadingTls::load(paths),
            None => ReloadingTls::load_or_create_self_signed(
                &options.directory,
                url.0.host_str().unwrap_or_default(),
            ),
        });
        // `Refused` is for errors that an operator must fix, and `Failed` for those that a restart
        // may fix.
        let tls = tls.transpose().map_err(Refused)?;
        let http_client = outbound::new_client().map_err(Refused)?;
        let oidc = config
            .oidc
            .map(|oidc_config| OidcClient::new(oidc_config, &url, http_client.clone()))
            .transpose()
            .map_err(Refused)?;
        let notifier =
            notify::Notifier::new(config.webhooks, url.clone(), http_client).map_err(Refused)?;
        let listener = TcpListener::bind(listen_address)
            .await
            .map_err(|error| Failed(format!("cannot listen on {listen_address}: {error}")))?;
        tracing::info!(%url, listen = %listen_address, "portal listening");

        let host = rustix::system::uname().nodename().to_string_lossy().into();
        let hello =
            PortalHello { host, version: version.into(), url: url.to_string(), issuer, workspaces };
        let not_joined_message = "the portal has not joined its cluster yet";
        let not_joined_error = move |_| {
            WebError::new(StatusCode::SERVICE_UNAVAILABLE, not_joined_message, "see its log")
        };
        let multi_user_portal = MultiUserPortal {
            service_options: Box::new(move || options.client_options().map_err(not_joined_error)),
            oidc,
            session_lifetime_ms,
        };
        let app = App::new(Site { url, extra_hosts }, Mode::MultiUser(Box::new(multi_user_portal)));
        // While this instance is the active one, the channel holds the leader's latest message for
        // the notifier. Otherwise it holds `None`.
        let (active_work_tx, active_work_rx) = watch::channel(None);
        tokio::select! {
            result = service.run(hello.encode_to_vec().into(), &active_work_tx) => result,
            never = server::serve(listener, tls, connection_limits, routes::router(app)) => {
                match never {}
            }
            never = notifier.run(active_work_rx) => match never {},
        }
    })
}
