//! Reads from the API of the engine that the `docker` command would use. Starting that command takes far longer than
//! a request. This module never changes anything in Docker.

use std::{
    env,
    ffi::OsString,
    fs,
    io::{self, BufRead, BufReader, ErrorKind, Read, Write},
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::failure::Failure;

pub(super) const DEFAULT_SOCKET: &str = "/var/run/docker.sock";
/// With any of these variables, only `docker` knows how to reach the engine.
const INDIRECT_VARIABLES: [&str; 3] = ["DOCKER_CONTEXT", "DOCKER_TLS", "DOCKER_TLS_VERIFY"];
/// A longer response is an error. A container takes a few kilobytes.
const MAX_RESPONSE_BYTES: u64 = 256 << 20;

/// A connection to the engine.
pub(super) struct Engine {
    stream: BufReader<UnixStream>,
    /// The `docker` command that carries the connection, unless the engine has a known socket.
    relay: Option<Child>,
}

impl Engine {
    pub(super) fn connect() -> Result<Self, Failure> {
        if let Some(stream) =
            known_socket(|it| env::var_os(it)).and_then(|it| UnixStream::connect(it).ok())
        {
            return Ok(Self { stream: BufReader::new(stream), relay: None });
        }
        let relayed = UnixStream::pair().and_then(|(stream, theirs)| {
            let mut command = Command::new("docker");
            command.args(["system", "dial-stdio"]).stderr(Stdio::piped());
            command.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs));
            Ok(Self { stream: BufReader::new(stream), relay: Some(command.spawn()?) })
        });
        relayed.map_err(|error| {
            Failure::Failed(format!(
                "can't run docker: {error}. Install Docker with its Compose plugin"
            ))
        })
    }

    /// Requests a path that always exists.
    pub(super) fn get<T: DeserializeOwned>(&mut self, path: &str) -> Result<T, Failure> {
        self.find(path)?.ok_or_else(|| failed(path, &"it doesn't know that path"))
    }

    /// Returns `None` if the object doesn't exist.
    pub(super) fn find<T: DeserializeOwned>(&mut self, path: &str) -> Result<Option<T>, Failure> {
        let request = format!("GET {path} HTTP/1.1\r\nHost: docker\r\n\r\n");
        let sent = self.stream.get_mut().write_all(request.as_bytes());
        let response =
            sent.and_then(|()| read_response(&mut (&mut self.stream).take(MAX_RESPONSE_BYTES)));
        match response.map_err(|it| self.lost(&it))? {
            (200, body) => serde_json::from_slice(&body).map_err(|it| failed(path, &it)),
            (404, _) => Ok(None),
            (status, body) => {
                let problem: Value = serde_json::from_slice(&body).unwrap_or_default();
                let message = problem.get("message").and_then(Value::as_str);
                Err(failed(path, &message.map_or(format!("status {status}"), String::from)))
            }
        }
    }

    fn lost(&mut self, error: &io::Error) -> Failure {
        let mut said = String::new();
        if let Some(relay) = &mut self.relay {
            // The relay ends with its input.
            let _ = self.stream.get_ref().shutdown(std::net::Shutdown::Both);
            let _ = relay.stderr.take().map(|mut it| it.read_to_string(&mut said));
        }
        let why = if said.trim().is_empty() { &error.to_string() } else { said.trim() };
        Failure::Failed(format!("failed to reach Docker: {why}. Check that `docker ps` works"))
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if let Some(relay) = &mut self.relay {
            let _ = relay.kill().and_then(|()| relay.wait());
        }
    }
}

/// Encodes a name or a filter for a URL. Docker's routes expect the slashes of an image's name as they are.
pub(super) fn escape(text: &str) -> String {
    let escaped = |byte: u8| {
        if byte.is_ascii_alphanumeric() || b"-._/".contains(&byte) {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    text.bytes().map(escaped).collect()
}

fn failed(path: &str, why: &dyn std::fmt::Display) -> Failure {
    let path = path.split('?').next().unwrap_or(path);
    Failure::Failed(format!("failed to read {path} from Docker: {why}"))
}

/// The engine's socket, unless the user has selected a context or another kind of connection.
fn known_socket(variable: impl Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
    let variable = |name: &str| variable(name).filter(|it| !it.is_empty());
    if INDIRECT_VARIABLES.iter().any(|it| variable(it).is_some()) {
        return None;
    }
    if let Some(host) = variable("DOCKER_HOST") {
        return Some(host.to_str()?.strip_prefix("unix://")?.into());
    }
    let in_home = || Some(PathBuf::from(variable("HOME")?).join(".docker"));
    let directory = variable("DOCKER_CONFIG").map(PathBuf::from).or_else(in_home)?;
    let config: serde_json::Map<_, _> = match fs::read(directory.join("config.json")) {
        Err(error) if error.kind() == ErrorKind::NotFound => serde_json::Map::new(),
        read => serde_json::from_slice(&read.ok()?).ok()?,
    };
    // Docker ignores the case of the keys.
    let mut contexts = config.iter().filter(|it| it.0.eq_ignore_ascii_case("currentContext"));
    contexts.all(|it| it.1 == "" || it.1 == "default").then(|| DEFAULT_SOCKET.into())
}

/// Reads the status and the body of one HTTP response, and nothing after it.
fn read_response(from: &mut impl BufRead) -> io::Result<(u16, Vec<u8>)> {
    let invalid = || io::Error::other("its response is not valid HTTP");
    let status = read_line(from)?.split(' ').nth(1).and_then(|it| it.parse().ok());
    let (status, mut length, mut is_chunked) = (status.ok_or_else(invalid)?, None, false);
    while let Some((name, value)) = read_line(from)?.to_lowercase().split_once(':') {
        match name {
            "content-length" => length = value.trim().parse().ok(),
            "transfer-encoding" => is_chunked = value.trim() == "chunked",
            _ => {}
        }
    }
    let mut body = Vec::new();
    loop {
        if is_chunked {
            length = u64::from_str_radix(&read_line(from)?, 16).ok();
        }
        let length = length.ok_or_else(invalid)?;
        if io::copy(&mut from.take(length), &mut body)? < length {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        if is_chunked {
            read_line(from)?;
        }
        if !is_chunked || length == 0 {
            return Ok((status, body));
        }
    }
}

fn read_line(from: &mut impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    from.read_line(&mut line)?;
    line.strip_suffix("\r\n").map(String::from).ok_or_else(|| ErrorKind::UnexpectedEof.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_socket_is_used_only_if_docker_would_use_it() {
        let home = tempfile::tempdir().unwrap();
        let socket = |variables: &[(&str, &str)]| {
            let all = [variables, &[("HOME", home.path().to_str().unwrap())]].concat();
            known_socket(|name| all.iter().find(|it| it.0 == name).map(|it| it.1.into()))
        };
        let (default, unix) = (Some(DEFAULT_SOCKET.into()), ("DOCKER_HOST", "unix:///own.sock"));
        assert_eq!(socket(&[("DOCKER_HOST", "")]), default);
        assert_eq!(socket(&[("DOCKER_HOST", "ssh://b")]), None);
        assert_eq!(socket(&[unix, ("DOCKER_CONTEXT", "other")]), None);
        assert_eq!(socket(&[unix, ("DOCKER_TLS_VERIFY", "1")]), None);
        fs::create_dir(home.path().join(".docker")).unwrap();
        for (config, expected) in [
            (r#"{ "currentContext": "default" }"#, &default),
            (r#"{ "currentContext": "rootless" }"#, &None),
            ("{", &None),
        ] {
            fs::write(home.path().join(".docker/config.json"), config).unwrap();
            assert_eq!(socket(&[]), *expected, "{config}");
            assert_eq!(socket(&[unix]), Some("/own.sock".into()));
            assert_eq!(socket(&[("DOCKER_CONFIG", home.path().to_str().unwrap())]), default);
        }
    }

    #[test]
    fn responses_follow_each_other_and_a_cut_or_oversized_response_is_an_error() {
        let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\n[\r\na\r\n1,2,3,4,5]\r\n0\r\n\r\n";
        let plain = "HTTP/1.1 404 Not Found\r\nContent-Length: 2\r\n\r\n{}";
        let both = [chunked, plain].concat();
        let mut input = both.as_bytes();
        assert_eq!(read_response(&mut input).unwrap(), (200, b"[1,2,3,4,5]".into()));
        assert_eq!(read_response(&mut input).unwrap(), (404, b"{}".into()));
        for whole in [chunked, plain] {
            for limit in 0..whole.len() as u64 {
                assert!(read_response(&mut whole.as_bytes().take(limit)).is_err(), "{limit}");
            }
        }
    }
}
