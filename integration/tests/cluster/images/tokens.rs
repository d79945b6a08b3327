//! A registry with bearer token authentication, behind an HTTP proxy. One small fake server acts as
//! both the proxy and the registry. It redirects authorized requests to a real registry, as large
//! registries redirect to their storage.

use super::{JobRunner, REGISTRY_SECRET, USER_FAULT_CAUSE, private_image_field, reconfigure_agent};
use crate::world::Cluster;
use crate::world::image::Image;
use crate::world::registry::Registry;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A host name that only the proxy can resolve.
const REGISTRY_HOST: &str = "registry.invalid";
/// The HTTP Basic header for `ann:secret`.
const BASIC_AUTH_HEADER: &str = "authorization: Basic YW5uOnNlY3JldA==";

/// The fault that the fake server currently simulates.
#[derive(Clone, Copy, PartialEq)]
enum ServerFault {
    None,
    /// The token service responds with 503.
    TokenServiceDown,
    /// Like Docker Hub over its rate limit, the registry resolves tags but serves no manifests.
    RateLimited,
    /// Issuing a token takes longer than the timeout of one call to a coordinator.
    SlowTokens,
}

/// The status code, one header and the body of the response to a request.
fn response_for(
    request_lines: &[String],
    backend_address: &str,
    fault: ServerFault,
) -> (u16, String, &'static str) {
    let path = request_lines[0].split(' ').nth(1).and_then(|url| url.split_once(REGISTRY_HOST));
    let (_, path) = path.expect("a proxy request has an absolute URL");
    let has_header = |header: &str| request_lines.iter().any(|line| line == header);
    let text_plain = "content-type: text/plain".to_string();
    if fault == ServerFault::SlowTokens && path.starts_with("/token") {
        std::thread::sleep(Duration::from_secs(6));
    }
    if path.starts_with("/token") {
        return if fault == ServerFault::TokenServiceDown {
            (503, text_plain, "no healthy upstream")
        } else if has_header(BASIC_AUTH_HEADER) {
            (200, text_plain, r#"{"token": "good"}"#)
        } else {
            (401, text_plain, r#"{"details": "incorrect username or password"}"#)
        };
    }
    let is_manifest_download = request_lines[0].starts_with("GET") && path.contains("/manifests/");
    if is_manifest_download && fault == ServerFault::RateLimited {
        (429, text_plain, "too many requests")
    } else if has_header("authorization: Bearer good") {
        (307, format!("location: http://{backend_address}{path}"), "")
    } else {
        (401, format!("www-authenticate: Bearer realm=\"http://{REGISTRY_HOST}/token\""), "")
    }
}

/// Starts the fake server, which runs until the test exits. Returns its address.
fn start_fake_server(backend_address: String, fault: Arc<Mutex<ServerFault>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("there is a port");
    let address = listener.local_addr().expect("the socket is bound").to_string();
    std::thread::spawn(move || {
        for mut connection in listener.incoming().flatten() {
            let lines = BufReader::new(&connection).lines().map_while(Result::ok);
            let lines: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            if lines.is_empty() {
                continue;
            }
            let fault = *fault.lock().expect("the lock is not poisoned");
            let (status, header, body) = response_for(&lines, &backend_address, fault);
            let response_tail =
                format!("connection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            // The client may have timed out and disconnected.
            let _ = write!(connection, "HTTP/1.1 {status} Fake\r\n{header}\r\n{response_tail}");
        }
    });
    address
}

#[test]
fn tokens_are_fetched_through_a_proxy_and_an_outage_falls_back_to_the_cache() {
    let cluster = Cluster::start(1);
    let mut registry = Registry::new_insecure("127.0.0.1");
    registry.start();
    registry.put_image("app:1", &Image::busybox_with_name("older"));
    let fault = Arc::new(Mutex::new(ServerFault::None));
    let set_fault = |new_fault| *fault.lock().expect("the lock is not poisoned") = new_fault;
    let proxy_address = start_fake_server(registry.host_and_port.clone(), Arc::clone(&fault));
    reconfigure_agent(&cluster, |settings| {
        format!(
            "{settings}\n[images]\nproxy = 'http://{proxy_address}'\nno_proxy = '127.0.0.1'\n\
             plain_http = ['{REGISTRY_HOST}']\n"
        )
    });
    let jobs = JobRunner(&cluster.home);
    let image_field = private_image_field(&format!("{REGISTRY_HOST}/app:1"));
    let set_credentials = |credentials| {
        drop(
            cluster
                .yard(&["secret", "set", "--workspace=default", REGISTRY_SECRET])
                .input(credentials)
                .run_ok(),
        )
    };
    set_credentials("ann:guess");
    jobs.assert_fails(
        &jobs.submit(&image_field, "true"),
        USER_FAULT_CAUSE,
        "rejected the credentials",
    );
    set_credentials("ann:secret");
    assert_eq!(jobs.run(&image_field, "cat /name"), "older\n");

    // Restarts the agent with unchanged settings, which discards its cached token.
    reconfigure_agent(&cluster, |settings| settings);
    set_fault(ServerFault::SlowTokens);
    // Discards the requests recorded so far.
    registry.take_requests();
    jobs.await_success(&jobs.submit(&format!("{image_field}\narray: 0-1"), "true"));
    // `HEAD 1` is a `HEAD` request for the tag `1`.
    assert_eq!(registry.take_request_summaries(), ["HEAD 1"], "one request serves both tasks");

    set_fault(ServerFault::RateLimited);
    registry.put_image("app:1", &Image::busybox_with_name("newer"));
    let job = jobs.submit(&image_field, "cat /name");
    assert_eq!(jobs.await_success(&job), "older\n");
    assert!(jobs.prepare_log(&job).contains("the node's copy"), "{}", jobs.prepare_log(&job));

    set_fault(ServerFault::TokenServiceDown);
    reconfigure_agent(&cluster, |settings| settings);
    let job = jobs.submit(&image_field, "cat /name");
    assert_eq!(jobs.await_success(&job), "older\n");
    assert!(
        jobs.prepare_log(&job).contains("cannot get an access token"),
        "{}",
        jobs.prepare_log(&job)
    );
}
