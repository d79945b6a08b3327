//! The control for large transfers: the least work that a verified copy takes. `copy_limit FROM TO`
//! hashes a file, sends it through TLS on loopback, hashes it again, writes it and flushes it. Each
//! half of the file has its own connection.

use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};
use std::error::Error;
use std::fs::File;
use std::hint::black_box;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread;

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

const BLOCK_BYTES: usize = 1 << 20;

fn main() -> Outcome {
    let [_, from, to] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: copy_limit FROM TO".into());
    };
    let identity = rcgen::generate_simple_self_signed(["localhost".into()])?;
    let mut roots = RootCertStore::empty();
    roots.add(identity.cert.der().clone())?;
    let client =
        Arc::new(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth());
    let key = identity.signing_key.serialize_der().try_into()?;
    let mut server = ServerConfig::builder()
        .with_no_client_auth()
        .with_single_cert(vec![identity.cert.der().clone()], key)?;
    // An unread ticket would make the sender's kernel reset the connection when it closes.
    server.send_tls13_tickets = 0;
    let server = Arc::new(server);
    let (source, destination) = (&File::open(from)?, &File::create_new(to)?);
    let len = source.metadata()?.len();
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for range in [0..len / 2, len / 2..len] {
            let listener = TcpListener::bind("127.0.0.1:0")?;
            let socket = TcpStream::connect(listener.local_addr()?)?;
            let sender = ClientConnection::new(Arc::clone(&client), "localhost".try_into()?)?;
            let receiver = ServerConnection::new(Arc::clone(&server))?;
            let (accepted, _) = listener.accept()?;
            let sent_range = range.clone();
            threads.push(scope.spawn(move || send(source, sent_range, sender, socket)));
            threads.push(scope.spawn(move || receive(destination, range, receiver, accepted)));
        }
        threads.into_iter().try_for_each(|thread| thread.join().expect("no thread panics"))
    })
}

/// The offset and the length of each block.
fn blocks(range: Range<u64>) -> impl Iterator<Item = (u64, usize)> {
    let end = range.end;
    range.step_by(BLOCK_BYTES).map(move |offset| (offset, BLOCK_BYTES.min((end - offset) as usize)))
}

fn send(file: &File, range: Range<u64>, mut tls: ClientConnection, socket: TcpStream) -> Outcome {
    tls.set_buffer_limit(Some(BLOCK_BYTES));
    let mut stream = rustls::StreamOwned::new(tls, socket);
    let mut buffer = vec![0; BLOCK_BYTES];
    for (offset, len) in blocks(range) {
        file.read_exact_at(&mut buffer[..len], offset)?;
        black_box(blake3::hash(&buffer[..len]));
        stream.write_all(&buffer[..len])?;
    }
    Ok(stream.flush()?)
}

fn receive(file: &File, range: Range<u64>, tls: ServerConnection, socket: TcpStream) -> Outcome {
    let mut stream = rustls::StreamOwned::new(tls, socket);
    let mut buffer = vec![0; BLOCK_BYTES];
    for (offset, len) in blocks(range) {
        stream.read_exact(&mut buffer[..len])?;
        black_box(blake3::hash(&buffer[..len]));
        file.write_all_at(&buffer[..len], offset)?;
    }
    Ok(file.sync_all()?)
}
