//! A TCP echo server for tests. It listens on the given port of 127.0.0.1, or on any free port, and
//! writes the port number to the given file.
#![forbid(unsafe_code)]

use std::error::Error;
use std::io;
use std::net::{Shutdown, TcpListener};
use std::path::PathBuf;

fn main() -> Result<(), Box<dyn Error>> {
    let port_file =
        PathBuf::from(std::env::args_os().nth(1).ok_or("usage: yard-echo FILE [PORT]")?);
    let port = std::env::args().nth(2).map_or(Ok(0), |port| port.parse())?;
    let listener = TcpListener::bind(("127.0.0.1", port))?;
    let temp_file = port_file.with_extension("part");
    std::fs::write(&temp_file, listener.local_addr()?.port().to_string())?;
    std::fs::rename(temp_file, port_file)?;
    for stream in listener.incoming() {
        let mut stream = stream?;
        std::thread::spawn(move || {
            let Ok(mut reader) = stream.try_clone() else { return };
            // Errors mean that the client has disconnected, so they are ignored.
            let _ = io::copy(&mut reader, &mut stream);
            let _ = stream.shutdown(Shutdown::Write);
        });
    }
    Ok(())
}
