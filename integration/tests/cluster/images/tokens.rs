//! A registry that wants tokens, as the large ones do, behind a proxy. A few lines stand in for
//! both: they send whoever has the token on to a real registry, as those do to their storage.

use super::{Jobs, REFUSED, configure, private};
use crate::world::Cluster;
use crate::world::image::Image;
use crate::world::registry::Registry;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Known to the proxy alone.
const HOST: &str = "registry.invalid";
/// `ann:secret`, as HTTP has it.
const LOGIN: &str = "authorization: Basic YW5uOnNlY3JldA==";

/// What is wrong with it.
#[derive(Clone, Copy, PartialEq)]
enum Trouble {
    None,
    /// The service of tokens does not answer.
    Away,
    /// As Docker Hub beyond its limit, it says what a tag names and gives no manifest.
    Limited,
    /// It takes longer for a token than a coordinator waits at a time.
    Slow,
}

/// The status, a header and the body for the lines of a request.
fn answer(lines: &[String], behind: &str, trouble: Trouble) -> (u16, String, &'static str) {
    let path = lines[0].split(' ').nth(1).and_then(|url| url.split_once(HOST));
    let (_, path) = path.expect("it is asked as a proxy");
    let has = |header: &str| lines.iter().any(|line| line == header);
    let plain = "content-type: text/plain".to_string();
    if trouble == Trouble::Slow && path.starts_with("/token") {
        std::thread::sleep(Duration::from_secs(6));
    }
    let is_counted = lines[0].starts_with("GET") && path.contains("/manifests/");
    match path.starts_with("/token") {
        false if is_counted && trouble == Trouble::Limited => (429, plain, "too many requests"),
        true if trouble == Trouble::Away => (503, plain, "no healthy upstream"),
        true if has(LOGIN) => (200, plain, r#"{"token": "good"}"#),
        true => (401, plain, r#"{"details": "incorrect username or password"}"#),
        false if has("authorization: Bearer good") => {
            (307, format!("location: http://{behind}{path}"), "")
        }
        false => (401, format!("www-authenticate: Bearer realm=\"http://{HOST}/token\""), ""),
    }
}

/// Starts it, for as long as the test runs. Returns its address.
fn start(behind: String, trouble: Arc<Mutex<Trouble>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("there is a port");
    let address = listener.local_addr().expect("it listens").to_string();
    std::thread::spawn(move || {
        for mut caller in listener.incoming().flatten() {
            let lines = BufReader::new(&caller).lines().map_while(Result::ok);
            let lines: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            if lines.is_empty() {
                continue;
            }
            let trouble = *trouble.lock().expect("nobody has panicked");
            let (status, header, body) = answer(&lines, &behind, trouble);
            let end = format!("connection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            // The caller may have given up.
            let _ = write!(caller, "HTTP/1.1 {status} So\r\n{header}\r\n{end}");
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
    let trouble = Arc::new(Mutex::new(Trouble::None));
    let have = |now| *trouble.lock().expect("nobody has panicked") = now;
    let proxy = start(registry.host.clone(), Arc::clone(&trouble));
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

    // A new agent has no token.
    configure(&cluster, |settings| settings);
    have(Trouble::Slow);
    registry.requests();
    jobs.end(&jobs.submit(&format!("{field}\narray: 0-1"), "true"));
    assert_eq!(registry.asked(), ["HEAD 1"], "one task asks for both");

    have(Trouble::Limited);
    registry.put("app:1", &Image::named("newer"));
    let job = jobs.submit(&field, "cat /name");
    assert_eq!(jobs.end(&job), "ours\n");
    assert!(jobs.notes(&job).contains("the node's copy"), "{}", jobs.notes(&job));

    have(Trouble::Away);
    configure(&cluster, |settings| settings);
    let job = jobs.submit(&field, "cat /name");
    assert_eq!(jobs.end(&job), "ours\n");
    assert!(jobs.notes(&job).contains("cannot get an access token"), "{}", jobs.notes(&job));
}
