//! Invalid network traffic: the coordinator refuses it or closes the connection within a time
//! limit, and keeps serving other clients.

use crate::exit_code;
use crate::world::{Cluster, SMALL_JOB, create_private_dir};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, Error, SignatureScheme, StreamOwned,
};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use yard_proto::v1;
use yard_runtime::identity::{PrincipalKind, Token, TokenKind};
use yard_runtime::tls::{ClientTls, ExpectedServer, channel};

/// The read and write timeout of the tests' sockets. It is far longer than the 5 s after which the
/// coordinator closes a connection that has not finished its TLS handshake.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(20);

fn connect(cluster: &Cluster) -> TcpStream {
    let stream = TcpStream::connect(cluster.port.address()).expect("the coordinator listens");
    stream.set_read_timeout(Some(SOCKET_TIMEOUT)).expect("a socket takes a timeout");
    stream.set_write_timeout(Some(SOCKET_TIMEOUT)).expect("a socket takes a timeout");
    stream
}

/// Reads until the coordinator closes the connection, and returns the received bytes. `case` names
/// the test case in a failure.
fn read_until_closed(case: &str, stream: &mut impl Read) -> Vec<u8> {
    let mut response = Vec::new();
    match stream.read_to_end(&mut response) {
        Ok(_) => {}
        Err(error)
            if [io::ErrorKind::WouldBlock, io::ErrorKind::TimedOut].contains(&error.kind()) =>
        {
            panic!("{case}: still open after {SOCKET_TIMEOUT:?}")
        }
        // A reset also closes the connection, and so does a TCP shutdown without a TLS
        // `close_notify`.
        Err(_) => {}
    }
    response
}

/// Runs a job to completion, to show that a well-behaved client is still served.
fn assert_still_serving(cluster: &Cluster) {
    let args = [&["run"][..], &SMALL_JOB, &["--", "echo", "hello"]].concat();
    assert_eq!(cluster.yard(&args).run_ok().stdout, "hello\n");
}

/// Accepts every server certificate: these tests check the server, not the client.
#[derive(Debug)]
struct AcceptAnyServer(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// The file with the administrator's certificate and key.
fn admin_identity_file(cluster: &Cluster) -> PathBuf {
    cluster.home.path("config/yard/contexts/dev/identity.pem")
}

/// Opens a TLS connection, with a client certificate if `identity_file` is given. The handshake
/// happens at the first read or write.
fn connect_tls(
    cluster: &Cluster,
    identity_file: Option<&Path>,
    alpn_protocol: &[u8],
) -> StreamOwned<ClientConnection, TcpStream> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider.clone());
    let builder = builder.with_safe_default_protocol_versions().expect("the defaults are safe");
    let verifier = Arc::new(AcceptAnyServer(provider));
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match identity_file {
        None => builder.with_no_client_auth(),
        Some(file) => {
            let pem = std::fs::read(file).expect("a certificate can be read");
            let chain: Vec<_> = CertificateDer::pem_slice_iter(&pem).flatten().collect();
            let key = PrivateKeyDer::from_pem_slice(&pem).expect("the file contains a key");
            builder.with_client_auth_cert(chain, key).expect("the key matches the certificate")
        }
    };
    config.alpn_protocols = vec![alpn_protocol.to_vec()];
    let server_name = ServerName::try_from("coordinator").expect("a valid name");
    let connection =
        ClientConnection::new(Arc::new(config), server_name).expect("a valid configuration");
    StreamOwned::new(connection, connect(cluster))
}

#[test]
fn non_tls_connections_are_closed() {
    let cluster = Cluster::start(1);
    let random_bytes: Vec<u8> =
        (0..65_536_u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let http1_request = "GET /metrics HTTP/1.1\r\nHost: yard\r\n\r\n";
    let http2_preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    for (case, bytes) in [
        ("plain text", "hello\n".as_bytes()),
        ("HTTP/1.1", http1_request.as_bytes()),
        ("HTTP/2", http2_preface.as_bytes()),
        ("random bytes", &random_bytes),
        // A TLS record that is never completed times out like an idle connection.
        ("a long record", b"\x16\x03\x01\xff\xff"),
    ] {
        let mut stream = connect(&cluster);
        // The server may close the connection before it has read all bytes.
        let _ = stream.write_all(bytes);
        assert_still_serving(&cluster);
        let response = read_until_closed(case, &mut stream);
        // The response is at most a TLS alert.
        assert!(response.len() <= 32, "{case}: {}", String::from_utf8_lossy(&response));
    }
    assert_still_serving(&cluster);
}

#[test]
fn idle_connections_time_out_and_do_not_block_other_clients() {
    let cluster = Cluster::start(1);
    let mut idle_streams: Vec<TcpStream> = (0..100).map(|_| connect(&cluster)).collect();
    // Half of the connections start a TLS handshake, and never finish it.
    for stream in idle_streams.iter_mut().step_by(2) {
        stream.write_all(b"\x16\x03\x01\x02\x00\x01").expect("the socket takes a few bytes");
    }
    assert_still_serving(&cluster);
    for stream in &mut idle_streams {
        read_until_closed("an idle connection", stream);
    }
    assert_still_serving(&cluster);
}

#[test]
fn garbage_after_the_handshake_closes_the_connection() {
    let cluster = Cluster::start(1);
    let admin_identity = admin_identity_file(&cluster);
    for identity_file in [None, Some(admin_identity.as_path())] {
        for (case, bytes) in [
            ("HTTP/1.1", &b"GET /metrics HTTP/1.1\r\nHost: yard\r\n\r\n"[..]),
            ("garbage", &[0xa5; 4096]),
            // The HTTP/2 preface, then a frame that exceeds the maximum size.
            ("a long frame", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\x04\0\0\0\0\0"),
        ] {
            let mut stream = connect_tls(&cluster, identity_file, b"h2");
            let _ = stream.write_all(bytes);
            let _ = stream.flush();
            let response = read_until_closed(case, &mut stream);
            let text = String::from_utf8_lossy(&response);
            assert!(!text.contains("200 OK"), "{case}: {text}");
            assert!(!stream.conn.is_handshaking(), "{case}: the TLS handshake should be complete");
        }
        assert_still_serving(&cluster);
    }
    // The coordinator speaks HTTP/1.1 only for downloads of the `yard` program, which need no
    // client certificate. So it closes an HTTP/1.1 connection that presents a certificate. Without
    // one, any other request gets the status 505, "HTTP Version Not Supported".
    for (identity_file, expected) in [(Some(admin_identity.as_path()), ""), (None, "HTTP/1.1 505")]
    {
        let mut stream = connect_tls(&cluster, identity_file, b"http/1.1");
        let _ = stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: yard\r\n\r\n");
        let response = read_until_closed("HTTP/1.1", &mut stream);
        let status_len = response.len().min("HTTP/1.1 505".len());
        assert_eq!(String::from_utf8_lossy(&response[..status_len]), expected);
    }
    assert_still_serving(&cluster);
}

#[test]
fn api_requires_a_user_certificate_of_this_cluster() {
    let cluster = Cluster::start(1);
    let other_cluster = Cluster::start(1);
    // With another cluster's certificate, the handshake fails. In TLS 1.3, the client only notices
    // that at its next read.
    let foreign_identity = admin_identity_file(&other_cluster);
    let mut stream = connect_tls(&cluster, Some(&foreign_identity), b"h2");
    let _ = stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0");
    assert_eq!(read_until_closed("a foreign certificate", &mut stream), b"");
    // A client also refuses the coordinator of another cluster.
    let result = other_cluster
        .yard(&["ls", "--address", &cluster.port.address()])
        .run_expecting(exit_code::UNREACHABLE);
    result.assert_stderr_has(&["cannot verify the identity of"]);

    // A node's certificate does not authorize user commands.
    let config_dir = cluster.home.path("config-node");
    create_private_dir(&config_dir.join("yard"));
    let config_text = format!(
        "current = \"n1\"\n[contexts.n1]\naddresses = [{:?}]\nca = {:?}\nidentity = {:?}\n",
        cluster.port.address(),
        cluster.dev_path("n1/identity/ca.pem"),
        cluster.dev_path("n1/identity/identity.pem"),
    );
    std::fs::write(config_dir.join("yard/config.toml"), config_text)
        .expect("a file can be written");
    for args in [&["ls"][..], &["user", "add", "eve"], &["submit", "--", "true"]] {
        let result = cluster.home.yard_with_config(&config_dir, args).run();
        assert_eq!(result.exit_code, exit_code::DENIED, "{result}");
    }

    // Without a certificate, a client can only redeem a token: other calls are refused.
    let token = cluster.yard(&["node", "invite"]).run_ok().stdout;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let code =
        runtime.expect("a runtime starts").block_on(list_jobs_anonymously(&cluster, token.trim()));
    assert_eq!(code, tonic::Code::Unauthenticated);
    assert_still_serving(&cluster);
}

/// Lists jobs without a client certificate, and returns the error code. The join token only
/// supplies the fingerprint by which the client verifies the coordinator.
async fn list_jobs_anonymously(cluster: &Cluster, token: &str) -> tonic::Code {
    let token = Token::parse_for(TokenKind::Join, token).expect("a token");
    let tls = ClientTls::pinned(token.fingerprint);
    let channel =
        channel(&cluster.port.address(), &tls, ExpectedServer::Any(PrincipalKind::Member));
    let channel = channel.expect("a valid address");
    let mut client = v1::job_service_client::JobServiceClient::new(channel);
    let list_result = client.list(v1::ListJobsRequest::default()).await;
    list_result.expect_err("the call requires authentication").code()
}
