//! Accepts connections, with limits on their number and on the time until their first request.

use crate::tls::Tls;
use axum::Router;
use axum::extract::Request;
use axum::middleware::map_request;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{sleep, timeout};

const CONNECTIONS_MAX: usize = 4_096;
const STREAMS_MAX: u32 = 64;
/// The time limit of a handshake, and of the header of a request.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn serve(
    listener: TcpListener,
    mut tls: Option<Tls>,
    router: Router,
) -> Infallible {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await;
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(Duration::from_millis(250)).await;
                continue;
            }
        };
        // A connection without the option is only slower.
        let _ = stream.set_nodelay(true);
        let (acceptor, router) = (tls.as_mut().map(Tls::acceptor), router.clone());
        tokio::spawn(async move {
            let _permit = permit;
            let Some(acceptor) = acceptor else { return answer(stream, router).await };
            if let Ok(Ok(stream)) = timeout(TIMEOUT, acceptor.accept(stream)).await {
                answer(stream, router).await;
            }
        });
    }
}

async fn answer(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, router: Router) {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(TIMEOUT)
        .max_concurrent_streams(STREAMS_MAX);
    // Those timers start only once the client has chosen a protocol.
    let used = Arc::new(Notify::new());
    let signal = Arc::clone(&used);
    let router = router.layer(map_request(move |request: Request| {
        signal.notify_one();
        std::future::ready(request)
    }));
    tokio::select! {
        _ = builder.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router)) => {}
        Err(_) = timeout(TIMEOUT, used.notified()) => {}
    }
}
