//! Tests of handshakes over real sockets: which peers are accepted, which are rejected, and that
//! rejected peers do not affect others.

use super::*;
use crate::identity::{
    Authority, CERTIFICATE_LIFETIME_MS, Identity, KeyWithCsr, Principal, PrincipalKind,
};
use futures_util::StreamExt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use yard_common::id::{ClusterId, MemberId, NodeId, PrincipalId};

const COORDINATOR: Principal = Principal::Member(MemberId(1));
const NODE: Principal = Principal::Node(NodeId(7));
const USER: Principal = Principal::User(PrincipalId(3));

fn now_wall_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(since_epoch.as_millis()).unwrap()
}

fn new_authority() -> Authority {
    Authority::create(ClusterId::from_u128(1), now_wall_ms()).unwrap()
}

fn issue_identity(authority: &Authority, principal: Principal) -> Identity {
    identity_issued_at(authority, principal, now_wall_ms())
}

fn identity_issued_at(
    authority: &Authority,
    principal: Principal,
    issued_wall_ms: u64,
) -> Identity {
    let key_with_csr = KeyWithCsr::new().unwrap();
    let lifetime_ms = CERTIFICATE_LIFETIME_MS;
    let no_server_names = &[];
    let issued = authority
        .issue(key_with_csr.der(), principal, no_server_names, issued_wall_ms, lifetime_ms)
        .unwrap();
    key_with_csr.into_identity(&issued.certificate, authority.trust().clone()).unwrap()
}

type Listener = Incoming<IncomingTcp, TcpStream>;

async fn listen(tls: &Arc<ServerTls>, limits: ListenerLimits) -> (Listener, SocketAddr) {
    let tcp_listener = IncomingTcp::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let address = tcp_listener.local_addr().unwrap();
    (Incoming::new(tcp_listener, tls.clone(), limits), address)
}

/// Starts a server that sends a line with the client's principal, such as `user/3`, and then echoes
/// the client's input. The server runs until its handle is aborted.
async fn spawn_echo_server(
    tls: &Arc<ServerTls>,
    limits: ListenerLimits,
) -> (SocketAddr, JoinHandle<()>) {
    let (mut incoming, address) = listen(tls, limits).await;
    let server = tokio::spawn(async move {
        let mut connections = tokio::task::JoinSet::new();
        while let Some(Ok(mut stream)) = incoming.next().await {
            connections.spawn(async move {
                let peer = stream.info().authenticated_peer.clone();
                let name = peer.map_or("unauthenticated".into(), |peer| peer.principal.to_string());
                let _ = stream.write_all(format!("{name}\n").as_bytes()).await;
                let _ = stream.flush().await;
                let mut byte = [0];
                while stream.read_exact(&mut byte).await.is_ok() {
                    let _ = stream.write_all(&byte).await;
                    let _ = stream.flush().await;
                }
            });
        }
    });
    (address, server)
}

type ClientStream = tokio_rustls::client::TlsStream<TcpStream>;

async fn connect(
    address: SocketAddr,
    tls: &Arc<ClientTls>,
    expected_server: ExpectedServer,
) -> Result<ClientStream, ConnectError> {
    let connector = Connector::new(tls.clone(), expected_server, dial_tcp);
    connector.connect("127.0.0.1", address.port()).await
}

/// Reads the next line from the server. Returns `None` if the server closed the connection.
async fn read_line(stream: &mut ClientStream) -> Option<String> {
    let mut text = Vec::new();
    loop {
        match stream.read_u8().await {
            Ok(b'\n') => return String::from_utf8(text).ok(),
            Ok(byte) => text.push(byte),
            Err(_) => return None,
        }
    }
}

#[tokio::test]
async fn both_sides_authenticate() {
    let authority = new_authority();
    let server_tls =
        ServerTls::new(&issue_identity(&authority, COORDINATOR), ClientPolicy::AuthenticatedOnly)
            .unwrap();
    let (address, _server) = spawn_echo_server(&server_tls, ListenerLimits::default()).await;
    for principal in [COORDINATOR, NODE, USER] {
        let client_tls = ClientTls::new(&issue_identity(&authority, principal)).unwrap();
        let mut stream =
            connect(address, &client_tls, ExpectedServer::Only(COORDINATOR)).await.unwrap();
        assert_eq!(read_line(&mut stream).await.unwrap(), principal.to_string());
    }
}

/// A connection is *deferrable* if its client has declared that it can wait while the server is
/// overloaded.
#[tokio::test]
async fn a_deferral_policy_refuses_only_deferrable_connections() {
    let authority = new_authority();
    let server_tls =
        ServerTls::new(&issue_identity(&authority, COORDINATOR), ClientPolicy::AuthenticatedOnly)
            .unwrap();
    let is_admitting = Arc::new(AtomicBool::new(false));
    let policy_flag = Arc::clone(&is_admitting);
    // A policy admits a connection by returning the runtime for its handshake. `None` refuses it.
    let policy = move || policy_flag.load(Ordering::Relaxed).then(tokio::runtime::Handle::current);
    let (incoming, address) = listen(&server_tls, ListenerLimits::default()).await;
    let accepted = incoming.with_deferral_policy(Arc::new(policy)).take(2);
    let server = tokio::spawn(accepted.map(Result::unwrap).collect::<Vec<_>>());
    let tls = ClientTls::new(&issue_identity(&authority, NODE)).unwrap();
    let expected_server = ExpectedServer::Only(COORDINATOR);

    // The refusal must be recognizable inside tonic's errors.
    let connector = Connector::new(tls.deferrable(), expected_server, dial_tcp);
    let endpoint = endpoint(&address.to_string()).unwrap();
    let error = endpoint.connect_with_connector(connector).await.unwrap_err();
    assert!(is_refused_for_overload(&tonic::Status::from_error(error.into())));

    let _normal_stream = connect(address, &tls, expected_server).await.unwrap();
    is_admitting.store(true, Ordering::Relaxed);
    let _deferrable_stream = connect(address, &tls.deferrable(), expected_server).await.unwrap();
    let connections = server.await.unwrap();
    assert_eq!(connections.iter().filter(|accepted| accepted.info().is_deferrable()).count(), 1);
}

#[tokio::test]
async fn an_unexpected_server_is_rejected_before_data_is_sent() {
    let authority = new_authority();
    let server_tls =
        ServerTls::new(&issue_identity(&authority, NODE), ClientPolicy::AuthenticatedOnly).unwrap();
    let (address, _server) = spawn_echo_server(&server_tls, ListenerLimits::default()).await;
    let client_tls = ClientTls::new(&issue_identity(&authority, USER)).unwrap();
    for expected_server in [
        ExpectedServer::Any(PrincipalKind::Member),
        ExpectedServer::Only(Principal::Node(NodeId(8))),
    ] {
        let error = connect(address, &client_tls, expected_server).await.unwrap_err();
        assert!(matches!(error, ConnectError::OtherPeer { found: NODE, .. }), "{error}");
    }
    assert!(connect(address, &client_tls, ExpectedServer::Any(PrincipalKind::Node)).await.is_ok());
}

#[tokio::test]
async fn a_server_without_the_right_certificate_is_refused() {
    let authority = new_authority();
    let client_tls = ClientTls::new(&issue_identity(&authority, USER)).unwrap();
    // The forged CA claims the same cluster id as the real one.
    let forged_ca = Authority::create(ClusterId::from_u128(1), now_wall_ms()).unwrap();
    let other_cluster_ca = Authority::create(ClusterId::from_u128(2), now_wall_ms()).unwrap();
    let impostors = [
        issue_identity(&forged_ca, COORDINATOR),
        issue_identity(&other_cluster_ca, COORDINATOR),
        // A user's certificate is authentic, but not valid for a server.
        issue_identity(&authority, USER),
    ];
    for impostor in &impostors {
        let server_tls = ServerTls::new(impostor, ClientPolicy::AuthenticatedOnly).unwrap();
        let (address, _server) = spawn_echo_server(&server_tls, ListenerLimits::default()).await;
        let error = connect(address, &client_tls, ExpectedServer::Any(PrincipalKind::Member))
            .await
            .unwrap_err();
        assert!(matches!(error, ConnectError::Distrusted(..)), "{impostor:?}: {error}");
    }
}

#[tokio::test]
async fn unauthenticated_clients_are_admitted_only_where_allowed() {
    let authority = new_authority();
    let anonymous_tls = ClientTls::pinned(authority.trust().fingerprint());
    let coordinator = issue_identity(&authority, COORDINATOR);
    let strict_tls = ServerTls::new(&coordinator, ClientPolicy::AuthenticatedOnly).unwrap();
    let (address, _strict_server) = spawn_echo_server(&strict_tls, ListenerLimits::default()).await;
    // In TLS 1.3 the client finishes the handshake first, so the rejection arrives on the first
    // read.
    let mut refused_stream =
        connect(address, &anonymous_tls, ExpectedServer::Any(PrincipalKind::Member)).await.unwrap();
    assert_eq!(read_line(&mut refused_stream).await, None);
    let permissive_tls = ServerTls::new(&coordinator, ClientPolicy::AllowUnauthenticated).unwrap();
    let limits = ListenerLimits {
        unauthenticated_max: 1,
        unauthenticated_timeout_ms: 600_000,
        ..ListenerLimits::default()
    };
    let (address, _permissive_server) = spawn_echo_server(&permissive_tls, limits).await;
    let mut first_stream =
        connect(address, &anonymous_tls, ExpectedServer::Any(PrincipalKind::Member)).await.unwrap();
    assert_eq!(read_line(&mut first_stream).await.unwrap(), "unauthenticated");
    let mut second_stream =
        connect(address, &anonymous_tls, ExpectedServer::Any(PrincipalKind::Member)).await.unwrap();
    assert_eq!(read_line(&mut second_stream).await, None, "the limit is one connection");
    let node_tls = ClientTls::new(&issue_identity(&authority, NODE)).unwrap();
    let mut node_stream =
        connect(address, &node_tls, ExpectedServer::Any(PrincipalKind::Member)).await.unwrap();
    assert_eq!(read_line(&mut node_stream).await.unwrap(), "node/7", "nodes have a separate limit");
}

#[tokio::test]
async fn a_user_at_the_connection_limit_waits_until_a_connection_closes() {
    let authority = new_authority();
    let server_tls =
        ServerTls::new(&issue_identity(&authority, COORDINATOR), ClientPolicy::AuthenticatedOnly)
            .unwrap();
    let limits = ListenerLimits {
        per_principal_max: 1,
        handshake_timeout_ms: 600_000,
        ..ListenerLimits::default()
    };
    let (address, _server) = spawn_echo_server(&server_tls, limits).await;
    let client_tls = ClientTls::new(&issue_identity(&authority, USER)).unwrap();
    let mut first_stream =
        connect(address, &client_tls, ExpectedServer::Only(COORDINATOR)).await.unwrap();
    assert_eq!(read_line(&mut first_stream).await.unwrap(), "user/3");
    let mut second_stream =
        connect(address, &client_tls, ExpectedServer::Only(COORDINATOR)).await.unwrap();
    let read_while_at_limit =
        tokio::time::timeout(Duration::from_millis(1), read_line(&mut second_stream)).await;
    assert!(read_while_at_limit.is_err(), "{read_while_at_limit:?}");
    drop(first_stream);
    assert_eq!(read_line(&mut second_stream).await.unwrap(), "user/3");
}

#[tokio::test]
async fn an_unauthenticated_connection_times_out() {
    let authority = new_authority();
    let server_tls = ServerTls::new(
        &issue_identity(&authority, COORDINATOR),
        ClientPolicy::AllowUnauthenticated,
    )
    .unwrap();
    let (address, _server) = spawn_echo_server(
        &server_tls,
        ListenerLimits { unauthenticated_timeout_ms: 1, ..ListenerLimits::default() },
    )
    .await;
    let anonymous_tls = ClientTls::pinned(authority.trust().fingerprint());
    let mut stream =
        connect(address, &anonymous_tls, ExpectedServer::Any(PrincipalKind::Member)).await.unwrap();
    // The line with the client's principal may or may not arrive before the server closes the
    // connection.
    while read_line(&mut stream).await.is_some() {}
}

#[tokio::test]
async fn the_time_limit_of_a_connection_can_be_extended() {
    let authority = new_authority();
    let server_tls = ServerTls::new(
        &issue_identity(&authority, COORDINATOR),
        ClientPolicy::AllowUnauthenticated,
    )
    .unwrap();
    let limits = ListenerLimits { unauthenticated_timeout_ms: 1, ..ListenerLimits::default() };
    let (mut incoming, address) = listen(&server_tls, limits).await;
    let anonymous_tls = ClientTls::pinned(authority.trust().fingerprint());
    let connect_future =
        connect(address, &anonymous_tls, ExpectedServer::Any(PrincipalKind::Member));
    let (_client, server_side) = tokio::join!(connect_future, incoming.next());
    let mut server_side = server_side.unwrap().unwrap();
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_millis(100);
    server_side.info().extend_deadline(deadline);
    assert_eq!(server_side.read_u8().await.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
    assert!(tokio::time::Instant::now() >= deadline);
}

#[tokio::test]
async fn a_joining_client_obtains_the_ca_certificates_that_match_the_fingerprint() {
    let authority = new_authority();
    let server_tls = ServerTls::new(
        &issue_identity(&authority, COORDINATOR),
        ClientPolicy::AllowUnauthenticated,
    )
    .unwrap();
    let (address, _server) = spawn_echo_server(&server_tls, ListenerLimits::default()).await;
    let joining_tls = ClientTls::pinned(authority.trust().fingerprint());
    assert!(joining_tls.pinned_trust().is_none());
    let mut stream =
        connect(address, &joining_tls, ExpectedServer::Any(PrincipalKind::Member)).await.unwrap();
    assert_eq!(read_line(&mut stream).await.unwrap(), "unauthenticated");
    let received_trust = joining_tls.pinned_trust().unwrap();
    assert_eq!(received_trust.fingerprint(), authority.trust().fingerprint());
}

/// Starts a server that accepts one connection, with this certificate chain and the key of
/// `key_owner`. Its Tokio task returns all application data that the client sent.
async fn spawn_impostor(
    chain: Vec<rustls::pki_types::CertificateDer<'static>>,
    key_owner: &Identity,
) -> (SocketAddr, JoinHandle<Vec<u8>>) {
    let config = rustls::ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key_owner.key());
    let mut config = config.unwrap();
    config.alpn_protocols = vec![ALPN_HTTP2.to_vec()];
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let task = tokio::spawn(async move {
        let (socket, _) = listener.accept().await.unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let mut received = Vec::new();
        if let Ok(mut stream) = acceptor.accept(socket).await {
            let _ = stream.read_to_end(&mut received).await;
        }
        received
    });
    (address, task)
}

#[tokio::test]
async fn a_joining_client_sends_nothing_to_an_impostor() {
    let authority = new_authority();
    let forged_ca = Authority::create(ClusterId::from_u128(1), now_wall_ms()).unwrap();
    let real_ca_certificates = authority.trust().certificates();
    let forged_ca_certificates = forged_ca.trust().certificates();
    let impostor = issue_identity(&forged_ca, COORDINATOR);
    // A user and a node that impersonate a coordinator with their own authentic certificates.
    let user = issue_identity(&authority, USER);
    let node = issue_identity(&authority, NODE);
    let chain_of =
        |leaf: &Identity, ca_certificates: &[rustls::pki_types::CertificateDer<'static>]| {
            let mut chain = vec![leaf.certificate().clone()];
            chain.extend_from_slice(ca_certificates);
            chain
        };
    let cases = [
        (chain_of(&impostor, forged_ca_certificates), &impostor, "CAs of its own"),
        (
            chain_of(&impostor, real_ca_certificates),
            &impostor,
            "the real CAs behind a forged certificate",
        ),
        (chain_of(&impostor, &[]), &impostor, "no CAs"),
        (chain_of(&user, real_ca_certificates), &user, "the certificate of a user"),
        (chain_of(&node, real_ca_certificates), &node, "the certificate of a node"),
    ];
    for (chain, key_owner, case) in cases {
        let (address, impostor_task) = spawn_impostor(chain, key_owner).await;
        let joining_tls = ClientTls::pinned(authority.trust().fingerprint());
        let connect_result =
            connect(address, &joining_tls, ExpectedServer::Any(PrincipalKind::Member)).await;
        // A joining client would send its secret as soon as it is connected.
        if let Ok(mut stream) = connect_result {
            stream.write_all(b"the secret").await.unwrap();
            panic!("{case}: the client accepted the impostor");
        }
        assert!(impostor_task.await.unwrap().is_empty(), "{case}");
    }
}

#[tokio::test]
async fn replacing_certificates_keeps_open_connections() {
    let authority = new_authority();
    let server_tls =
        ServerTls::new(&issue_identity(&authority, COORDINATOR), ClientPolicy::AuthenticatedOnly)
            .unwrap();
    let (address, _server) = spawn_echo_server(&server_tls, ListenerLimits::default()).await;
    let client_tls = ClientTls::new(&issue_identity(&authority, USER)).unwrap();
    let server_serial = |stream: &ClientStream| {
        let (_, connection) = stream.get_ref();
        let leaf = &connection.peer_certificates().unwrap()[0];
        crate::identity::CertificateInfo::from_der(leaf).unwrap().serial
    };
    let mut old_stream =
        connect(address, &client_tls, ExpectedServer::Only(COORDINATOR)).await.unwrap();
    assert_eq!(read_line(&mut old_stream).await.unwrap(), "user/3");
    let renewed_identity = issue_identity(&authority, COORDINATOR);
    server_tls.replace(&renewed_identity).unwrap();
    client_tls.replace(&issue_identity(&authority, NODE)).unwrap();
    let mut new_stream =
        connect(address, &client_tls, ExpectedServer::Only(COORDINATOR)).await.unwrap();
    assert_eq!(read_line(&mut new_stream).await.unwrap(), "node/7");
    assert_eq!(server_serial(&new_stream), renewed_identity.certificate_info().serial);
    assert_ne!(server_serial(&old_stream), server_serial(&new_stream));
    old_stream.write_all(b"x").await.unwrap();
    assert_eq!(old_stream.read_u8().await.unwrap(), b'x', "the old connection stays open");
    // An expired certificate is rejected, and the current one stays in use.
    let expired_identity =
        identity_issued_at(&authority, COORDINATOR, now_wall_ms() - 2 * CERTIFICATE_LIFETIME_MS);
    assert!(matches!(server_tls.replace(&expired_identity), Err(TlsError::NotCurrent(_))));
    assert!(matches!(client_tls.replace(&expired_identity), Err(TlsError::NotCurrent(_))));
    let mut later_stream =
        connect(address, &client_tls, ExpectedServer::Only(COORDINATOR)).await.unwrap();
    assert_eq!(read_line(&mut later_stream).await.unwrap(), "node/7");
}

#[tokio::test]
async fn stalled_and_malformed_handshakes_do_not_block_others() {
    let authority = new_authority();
    let server_tls =
        ServerTls::new(&issue_identity(&authority, COORDINATOR), ClientPolicy::AuthenticatedOnly)
            .unwrap();
    let limits = ListenerLimits {
        handshakes_max: 8,
        handshake_timeout_ms: 600_000,
        ..ListenerLimits::default()
    };
    let (address, _server) = spawn_echo_server(&server_tls, limits).await;
    let mut stalled_sockets = Vec::new();
    for _ in 0..40 {
        stalled_sockets.push(TcpStream::connect(address).await.unwrap());
    }
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], b"\x16\x03\x01\xff\xff", b"PRI * HTTP/2.0\r\n"]
    {
        let mut socket = TcpStream::connect(address).await.unwrap();
        socket.write_all(garbage).await.unwrap();
        stalled_sockets.push(socket);
    }
    let client_tls = ClientTls::new(&issue_identity(&authority, USER)).unwrap();
    for _ in 0..3 {
        let mut stream =
            connect(address, &client_tls, ExpectedServer::Only(COORDINATOR)).await.unwrap();
        assert_eq!(read_line(&mut stream).await.unwrap(), "user/3");
    }
    // The oldest stalled handshake was dropped.
    let mut byte = [0];
    let read_result =
        tokio::time::timeout(Duration::from_secs(60), stalled_sockets[0].read(&mut byte)).await;
    assert!(matches!(read_result.unwrap(), Ok(0) | Err(_)));
}

#[tokio::test]
async fn a_handshake_has_a_time_limit() {
    let authority = new_authority();
    let server_tls =
        ServerTls::new(&issue_identity(&authority, COORDINATOR), ClientPolicy::AuthenticatedOnly)
            .unwrap();
    let (address, _server) = spawn_echo_server(
        &server_tls,
        ListenerLimits { handshake_timeout_ms: 1, ..ListenerLimits::default() },
    )
    .await;
    let mut stalled_socket = TcpStream::connect(address).await.unwrap();
    let mut byte = [0];
    assert!(matches!(stalled_socket.read(&mut byte).await, Ok(0) | Err(_)));
}

#[tokio::test]
async fn a_peer_with_a_certificate_must_use_http2() {
    let authority = new_authority();
    let coordinator = issue_identity(&authority, COORDINATOR);
    let server_tls = ServerTls::new(&coordinator, ClientPolicy::AllowUnauthenticated).unwrap();
    let (address, _server) = spawn_echo_server(&server_tls, ListenerLimits::default()).await;
    let user = issue_identity(&authority, USER);
    for alpn_protocols in [vec![], vec![b"http/1.1".to_vec()], vec![b"h3".to_vec()]] {
        let mut config = rustls::ClientConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verify::ClusterServerVerifier {
                trust: authority.trust().clone(),
            }))
            .with_client_auth_cert(vec![user.certificate().clone()], user.key())
            .unwrap();
        config.alpn_protocols = alpn_protocols;
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let socket = TcpStream::connect(address).await.unwrap();
        let server_name = "127.0.0.1".try_into().unwrap();
        if let Ok(mut stream) = connector.connect(server_name, socket).await {
            assert_eq!(read_line(&mut stream).await, None);
        }
    }
}

#[test]
fn an_address_has_host_and_port() {
    for valid_address in ["10.0.0.1:7100", "[::1]:7100", "head.example.org:7100"] {
        assert!(endpoint(valid_address).is_ok(), "{valid_address}");
    }
    for invalid_address in
        ["", "head", ":7100", "head:port", "http://head:1", "head:1/path", "a b:1"]
    {
        assert!(
            matches!(endpoint(invalid_address), Err(ConnectError::Address(_))),
            "{invalid_address}"
        );
    }
}
