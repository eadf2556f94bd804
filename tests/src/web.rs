//! A web server in a sandbox that answers with its name and the client's address, and clients that
//! count the answers.

use std::{
    collections::BTreeMap,
    io::{self, Read, Write},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow};
use axum::{Router, extract::ConnectInfo, http::header::CONNECTION};
use tokio::runtime;

use crate::namespaces::{by_hand, inside};

/// How long a client waits for an answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two requests of a continuous client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(2);

/// Serves at a port in a network namespace until the process ends. The answer is `NAME ADDRESS`, with
/// the client's address.
pub fn serve(namespace: &Path, port: u16, name: &str) -> Result<()> {
    let listener = inside(namespace, || TcpListener::bind(("::", port)))??;
    listener.set_nonblocking(true)?;
    let name = name.to_owned();
    let answer = move |ConnectInfo(from): ConnectInfo<SocketAddr>| {
        let text = format!("{name} {}\n", from.ip().to_canonical());
        // Close the connection, so that each request is load-balanced separately.
        async move { ([(CONNECTION, "close")], text) }
    };
    let router = Router::new().fallback(answer).into_make_service_with_connect_info::<SocketAddr>();
    let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
    thread::spawn(move || {
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(listener)?;
            axum::serve(listener, router).await
        })
    });
    Ok(())
}

/// Counts of HTTP responses, by server and by client address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Answers {
    /// The number of answers by server name.
    pub by: BTreeMap<String, usize>,
    /// The number of requests by the client address that servers saw.
    pub seen: BTreeMap<IpAddr, usize>,
}

impl Answers {
    fn take(&mut self, line: &str) {
        let mut words = line.split_whitespace();
        if let (Some(name), Some(Ok(from))) = (words.next(), words.next().map(str::parse)) {
            *self.by.entry(name.to_owned()).or_default() += 1;
            *self.seen.entry(from).or_default() += 1;
        }
    }

    /// The number of answers.
    pub fn count(&self) -> usize {
        self.by.values().sum()
    }

    /// Formats the number of responses from each server.
    pub fn spread(&self) -> String {
        let each: Vec<String> = self.by.iter().map(|(name, n)| format!("{name} {n}")).collect();
        each.join(", ")
    }
}

/// Sends `times` requests with `curl`, each on a new connection, to a name that resolves to this
/// address.
pub fn curl(from: &Path, name: &str, at: SocketAddr, times: usize) -> Result<Answers> {
    let (port, address) = (at.port(), at.ip());
    let command = format!(
        "curl --silent --show-error --fail --max-time 60 --resolve {name}:{port}:{address} \
         http://{name}:{port}/?[1-{times}]"
    );
    let mut answers = Answers::default();
    by_hand(from, &command)?.lines().for_each(|line| answers.take(line));
    Ok(answers)
}

/// A client that sends requests continuously.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    client: JoinHandle<Result<Vec<Asked>>>,
}

/// A request sent by [`Load`], and its result.
#[derive(Clone, Debug)]
pub struct Asked {
    /// The time at which the request was sent.
    pub at: Instant,
    /// The name of the server that answered, or an error.
    pub answer: Result<String, String>,
}

impl Load {
    /// Starts to send requests from a network namespace.
    pub fn start(from: &Path, to: SocketAddr) -> Self {
        Self::every(REQUEST_INTERVAL, REQUEST_TIMEOUT, from, to)
    }

    /// Like [`Load::start`], with a custom request interval and timeout.
    pub fn every(pause: Duration, timeout: Duration, from: &Path, to: SocketAddr) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (from, stopped) = (from.to_owned(), Arc::clone(&stop));
        let client = thread::spawn(move || {
            inside(&from, || {
                let mut all = Vec::new();
                while !stopped.load(Ordering::Relaxed) {
                    let at = Instant::now();
                    let answer = ask(to, timeout).map_err(|error| error.to_string());
                    all.push(Asked { at, answer });
                    thread::sleep(pause);
                }
                all
            })
        });
        Self { stop, client }
    }

    /// Stops, and returns all requests with their results.
    pub fn end(self) -> Result<Vec<Asked>> {
        self.stop.store(true, Ordering::Relaxed);
        self.client.join().map_err(|_| anyhow!("the client was lost")).context("asking")?
    }
}

/// Sends one request; returns the name of the server.
fn ask(to: SocketAddr, timeout: Duration) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&to, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(
        format!("GET / HTTP/1.1\r\nHost: {to}\r\nConnection: close\r\n\r\n").as_bytes(),
    )?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let body = answer.split("\r\n\r\n").nth(1).filter(|_| answer.starts_with("HTTP/1.1 200 "));
    let name = body.and_then(|body| body.split_whitespace().next());
    name.map(str::to_owned).ok_or_else(|| io::Error::other(format!("{answer:?}")))
}
