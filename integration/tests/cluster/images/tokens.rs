//! A registry with bearer token authentication, behind an HTTP proxy. One small fake server acts as
//! both. It redirects authorized requests to a real registry, as large registries redirect to their
//! storage.

use super::{Jobs, REFUSED, configure, private};
use crate::world::Cluster;
use crate::world::image::Image;
use crate::world::registry::Registry;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A host name that only the proxy can resolve.
const HOST: &str = "registry.invalid";
/// The HTTP Basic header for `ann:secret`.
const LOGIN: &str = "authorization: Basic YW5uOnNlY3JldA==";

/// The fault that the fake server currently simulates.
#[derive(Clone, Copy, PartialEq)]
enum Trouble {
    None,
    /// The token service responds with 503.
    Away,
    /// Like Docker Hub over its rate limit, the registry resolves tags but serves no manifests.
    Limited,
    /// Issuing a token takes longer than a coordinator waits in one call.
    Slow,
}

/// The status code, one header and the body of the response to a request.
fn answer(
    request_lines: &[String],
    backend_address: &str,
    fault: Trouble,
) -> (u16, String, &'static str) {
    let path = request_lines[0].split(' ').nth(1).and_then(|url| url.split_once(HOST));
    let (_, path) = path.expect("a proxy request has an absolute URL");
    let has_header = |header: &str| request_lines.iter().any(|line| line == header);
    let text_plain = "content-type: text/plain".to_string();
    if fault == Trouble::Slow && path.starts_with("/token") {
        std::thread::sleep(Duration::from_secs(6));
    }
    if path.starts_with("/token") {
        return if fault == Trouble::Away {
            (503, text_plain, "no healthy upstream")
        } else if has_header(LOGIN) {
            (200, text_plain, r#"{"token": "good"}"#)
        } else {
            (401, text_plain, r#"{"details": "incorrect username or password"}"#)
        };
    }
    let is_manifest_download = request_lines[0].starts_with("GET") && path.contains("/manifests/");
    if is_manifest_download && fault == Trouble::Limited {
        (429, text_plain, "too many requests")
    } else if has_header("authorization: Bearer good") {
        (307, format!("location: http://{backend_address}{path}"), "")
    } else {
        (401, format!("www-authenticate: Bearer realm=\"http://{HOST}/token\""), "")
    }
}

/// Starts the fake server, which runs until the test exits. Returns its address.
fn start(backend_address: String, fault: Arc<Mutex<Trouble>>) -> String {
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
            let (status, header, body) = answer(&lines, &backend_address, fault);
            let response_tail =
                format!("connection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            // The client may have timed out and disconnected.
            let _ = write!(connection, "HTTP/1.1 {status} So\r\n{header}\r\n{response_tail}");
        }
    });
    address
}

#[test]
fn tokens_are_fetched_through_a_proxy_and_their_service_refuses_nobody_by_being_away() {
    let cluster = Cluster::start(1);
    let mut registry = Registry::open_at("127.0.0.1");
    registry.start();
    registry.put("app:1", &Image::named("ours"));
    let fault = Arc::new(Mutex::new(Trouble::None));
    let set_fault = |new_fault| *fault.lock().expect("the lock is not poisoned") = new_fault;
    let proxy = start(registry.host.clone(), Arc::clone(&fault));
    configure(&cluster, |settings| {
        format!(
            "{settings}\n[images]\nproxy = 'http://{proxy}'\nno_proxy = '127.0.0.1'\n\
             plain_http = ['{HOST}']\n"
        )
    });
    let jobs = Jobs(&cluster.home);
    let field = private(&format!("{HOST}/app:1"));
    let log_in = |login| drop(cluster.yard(&["secret", "set", "hub"]).input(login).ok());
    log_in("ann:guess");
    jobs.fails(&jobs.submit(&field, "true"), REFUSED, "rejected the credentials");
    log_in("ann:secret");
    assert_eq!(jobs.output(&field, "cat /name"), "ours\n");

    // A restarted agent has no cached token.
    configure(&cluster, |settings| settings);
    set_fault(Trouble::Slow);
    // Discards the requests recorded so far.
    registry.requests();
    jobs.end(&jobs.submit(&format!("{field}\narray: 0-1"), "true"));
    assert_eq!(registry.asked(), ["HEAD 1"], "one request serves both tasks");

    set_fault(Trouble::Limited);
    registry.put("app:1", &Image::named("newer"));
    let job = jobs.submit(&field, "cat /name");
    assert_eq!(jobs.end(&job), "ours\n");
    assert!(jobs.notes(&job).contains("the node's copy"), "{}", jobs.notes(&job));

    set_fault(Trouble::Away);
    configure(&cluster, |settings| settings);
    let job = jobs.submit(&field, "cat /name");
    assert_eq!(jobs.end(&job), "ours\n");
    assert!(jobs.notes(&job).contains("cannot get an access token"), "{}", jobs.notes(&job));
}
