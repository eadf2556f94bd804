//! Long-lived connections, like downloads, that must survive an upgrade.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::Path,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use netdb_tests::namespaces::inside;

use crate::load::{Count, REQUEST_INTERVAL};

/// How long an answer may take: a lost packet is sent again within this time.
const ECHO_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs an echo server in a sandbox until the process exits.
pub(crate) fn serve(sandbox: &Path, port: u16) {
    let listener = inside(sandbox, || TcpListener::bind(("::", port))).unwrap().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || io::copy(&mut &stream, &mut &stream));
        }
    });
}

/// Repeatedly echoes a byte over one connection. A broken connection counts as a failure and is reopened.
pub(crate) fn talk(from: &Path, to: SocketAddr, stop: &AtomicBool) -> Count {
    let mut count = Count::default();
    let connect = || inside(from, || TcpStream::connect_timeout(&to, ECHO_TIMEOUT)).unwrap();
    while !stop.load(Relaxed) {
        let talked = connect().and_then(|mut stream| {
            stream.set_read_timeout(Some(ECHO_TIMEOUT))?;
            while !stop.load(Relaxed) {
                let began = Instant::now();
                stream.write_all(b"x")?;
                stream.read_exact(&mut [0])?;
                count.took(Ok(()), began.elapsed());
                thread::sleep(REQUEST_INTERVAL);
            }
            Ok(())
        });
        if let Err(error) = talked {
            count.took(Err(format!("{to}: {error}")), Duration::ZERO);
        }
    }
    count
}
