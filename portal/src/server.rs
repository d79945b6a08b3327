//! Accepts connections. Limits their total number, their number per address, and their idle time.

use crate::tls::ReloadingTls;
use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use futures_util::StreamExt;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

const CONNECTIONS_MAX: usize = 4_096;
/// The default limit on connections from one address. Further ones are closed.
pub(crate) const DEFAULT_CONNECTIONS_PER_ADDRESS: usize = 256;
/// The limit on connections from a reverse proxy, which carries the requests of many clients.
pub(crate) const CONNECTIONS_PER_PROXY_MAX: usize = 3_072;
const _: () = assert!(CONNECTIONS_PER_PROXY_MAX < CONNECTIONS_MAX);
const HTTP2_STREAMS_MAX: u32 = 64;
/// The timeout for a TLS handshake, for reading a request's headers, and for an idle connection.
/// Also the interval of HTTP/2 keepalive pings.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum time between two log lines about refused connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(250);

/// How many connections each client may have.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionLimits {
    pub(crate) per_address: usize,
    /// The addresses of reverse proxies, whose limit is [`CONNECTIONS_PER_PROXY_MAX`].
    pub(crate) proxies: Vec<IpAddr>,
}

impl ConnectionLimits {
    /// For a listener on loopback, where all clients have the address of a tunnel or a proxy.
    pub(crate) fn behind_local_proxy() -> ConnectionLimits {
        let proxies = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        ConnectionLimits { per_address: DEFAULT_CONNECTIONS_PER_ADDRESS, proxies }
    }

    /// The address under which a peer's connections are counted, and their limit. An IPv6 /64
    /// counts as one client, because one host can use all of its addresses.
    fn client_address_and_limit(&self, address: IpAddr) -> (IpAddr, usize) {
        match address.to_canonical() {
            proxy if self.proxies.contains(&proxy) => (proxy, CONNECTIONS_PER_PROXY_MAX),
            IpAddr::V6(address) => {
                (Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(), self.per_address)
            }
            address => (address, self.per_address),
        }
    }
}

/// Accepts connections forever, and serves each with `router`.
pub(crate) async fn serve(
    listener: TcpListener,
    mut tls: Option<ReloadingTls>,
    limits: ConnectionLimits,
    router: Router,
) -> Infallible {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let counts = ConnectionCounts::default();
    let mut last_warning_at = None::<Instant>;
    loop {
        let permit = Arc::clone(&permits).acquire_owned().await;
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        let (client_address, limit) = limits.client_address_and_limit(peer.ip());
        let Some(slot) = ConnectionSlot::try_acquire(&counts, client_address, limit) else {
            if last_warning_at.is_none_or(|warned_at| warned_at.elapsed() >= WARNING_INTERVAL) {
                last_warning_at = Some(Instant::now());
                let fix = "list a reverse proxy in `proxies`, or raise connections_per_address";
                tracing::warn!(address = %peer.ip(), limit, fix, "too many connections");
            }
            continue;
        };
        // An error is ignored: without `TCP_NODELAY`, the connection is only slower.
        let _ = stream.set_nodelay(true);
        let acceptor = tls.as_mut().map(ReloadingTls::reload_and_get_acceptor);
        let router = router.clone();
        tokio::spawn(async move {
            let _guards = (permit, slot);
            let Some(acceptor) = acceptor else {
                return serve_connection(stream, router, CONNECTION_TIMEOUT).await;
            };
            if let Ok(Ok(stream)) = timeout(CONNECTION_TIMEOUT, acceptor.accept(stream)).await {
                serve_connection(stream, router, CONNECTION_TIMEOUT).await;
            }
        });
    }
}

/// The number of open connections of each client that has any.
type ConnectionCounts = Arc<Mutex<HashMap<IpAddr, usize>>>;

/// Counts as one of a client's connections until it is dropped.
struct ConnectionSlot {
    counts: ConnectionCounts,
    client_address: IpAddr,
}

impl ConnectionSlot {
    fn try_acquire(
        counts: &ConnectionCounts,
        client_address: IpAddr,
        limit: usize,
    ) -> Option<ConnectionSlot> {
        let mut count_by_client = counts.lock();
        let count = count_by_client.entry(client_address).or_default();
        (*count < limit).then(|| {
            *count += 1;
            ConnectionSlot { counts: Arc::clone(counts), client_address }
        })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut count_by_client = self.counts.lock();
        if let Some(remaining_count) = count_by_client
            .remove(&self.client_address)
            .map(|count| count - 1)
            .filter(|count| *count > 0)
        {
            count_by_client.insert(self.client_address, remaining_count);
        }
    }
}

/// Counts one request of a connection as in progress until it is dropped.
struct RequestGuard(watch::Sender<usize>);

impl RequestGuard {
    fn begin(request_count: &watch::Sender<usize>) -> RequestGuard {
        request_count.send_modify(|count| *count += 1);
        RequestGuard(request_count.clone())
    }

    /// Keeps the request counted as in progress until its streamed response has been sent. So the
    /// connection of a followed log is not closed as idle, even if the log is quiet for hours. Only
    /// signed-in users get streamed responses, so an anonymous client cannot use this to keep a
    /// connection open.
    fn keep_until_sent(self, response: Response) -> Response {
        if response.body().size_hint().exact().is_some() {
            return response;
        }
        response.map(|body| {
            Body::from_stream(body.into_data_stream().inspect(move |_| {
                // The closure owns the guard, so the guard is dropped with the body.
                let _guard = &self;
            }))
        })
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// Serves HTTP/1 or HTTP/2 on a connection, until the client closes it or it is idle.
async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    router: Router,
    idle_timeout: Duration,
) {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(CONNECTION_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(CONNECTION_TIMEOUT)
        .max_concurrent_streams(HTTP2_STREAMS_MAX);
    let (request_count_tx, mut request_count_rx) = watch::channel(0);
    let router = router.layer(from_fn(move |request: Request, next: Next| {
        let guard = RequestGuard::begin(&request_count_tx);
        async move { guard.keep_until_sent(next.run(request).await) }
    }));
    let service = TowerToHyperService::new(router);
    let mut connection = std::pin::pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        _ = &mut connection => return,
        () = wait_until_idle(&mut request_count_rx, idle_timeout) => {}
    }
    // Shut down gracefully, and wait once more: a slow client may still be reading a response, or
    // may just have sent a request.
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        _ = connection => {}
        () = wait_until_idle(&mut request_count_rx, idle_timeout) => {}
    }
}

/// Waits until no request has been in progress for `duration`.
async fn wait_until_idle(request_count: &mut watch::Receiver<usize>, duration: Duration) {
    while request_count.wait_for(|count| *count == 0).await.is_ok() {
        if timeout(duration, request_count.changed()).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::routing::get;
    use futures_util::stream;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const IDLE_TIMEOUT: Duration = Duration::from_millis(200);

    /// Sends an HTTP/2 `GET /`, and returns everything that the server sends until it closes the
    /// connection.
    async fn get_until_closed(router: Router) -> String {
        let (mut client, server) = tokio::io::duplex(1 << 16);
        let settings_frame = [0, 0, 0, 4, 0, 0, 0, 0, 0];
        let headers_frame = [0, 0, 6, 1, 5, 0, 0, 0, 1, 0x82, 0x86, 0x84, 1, 1, b'a'];
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice();
        client.write_all(&[preface, &settings_frame, &headers_frame].concat()).await.unwrap();
        tokio::spawn(serve_connection(server, router, IDLE_TIMEOUT));
        let mut bytes = Vec::new();
        timeout(CONNECTION_TIMEOUT / 2, client.read_to_end(&mut bytes)).await.unwrap().unwrap();
        String::from_utf8_lossy(&bytes).into()
    }

    #[tokio::test]
    async fn an_idle_connection_is_closed_but_a_quiet_stream_is_not() {
        assert!(
            get_until_closed(Router::new().route("/", get("healthy"))).await.contains("healthy")
        );
        let delayed_line = async || {
            sleep(3 * IDLE_TIMEOUT).await;
            Ok::<_, Infallible>("late line")
        };
        let stream_handler =
            move || std::future::ready(Body::from_stream(stream::once(delayed_line())));
        assert!(
            get_until_closed(Router::new().route("/", get(stream_handler)))
                .await
                .contains("late line")
        );
    }

    #[test]
    fn each_client_has_its_own_limit_and_a_proxy_a_higher_one() {
        let limits = ConnectionLimits { per_address: 2, proxies: vec![[192, 0, 2, 9].into()] };
        let counts = ConnectionCounts::default();
        let try_connect = |address: &str| {
            let (client_address, limit) = limits.client_address_and_limit(address.parse().unwrap());
            ConnectionSlot::try_acquire(&counts, client_address, limit)
        };
        for [first, second, third] in [
            ["192.0.2.1", "::ffff:192.0.2.1", "192.0.2.1"],
            ["2001:db8::1", "2001:db8::2", "2001:db8::3"],
        ] {
            let slots = [try_connect(first).unwrap(), try_connect(second).unwrap()];
            assert!(try_connect(third).is_none() && try_connect("192.0.2.2").is_some());
            drop(slots);
            assert!(try_connect(third).is_some());
        }
        let proxy_slots: Vec<ConnectionSlot> =
            std::iter::from_fn(|| try_connect("::ffff:192.0.2.9")).collect();
        assert_eq!(proxy_slots.len(), CONNECTIONS_PER_PROXY_MAX);
        drop(proxy_slots);
        assert!(counts.lock().is_empty());
    }
}
