//! Starts the agents, and exchanges messages with all of them at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    io::{self, BufRead, BufReader, Read, Write},
    os::{fd::AsFd, unix::process::CommandExt},
    path::{Path, PathBuf},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    sync::{
        Arc, Mutex, Once, Weak,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use super::{
    hosts::Host,
    messages::{AS_ROOT, Greeting, PROTOCOL, Reply, Request},
    pipes,
    ssh::{CONNECT_TIMEOUT, Identity, Login, SSH_FAILED},
    tell,
};
use crate::{Io, failure::exit};

/// The replies that may wait for the command. An agent with more to say has to wait.
const QUEUE_LEN: usize = 256;
/// How often an empty line tells an agent with a lock that its command still runs.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// The most that is kept of an agent's standard error.
const MAX_ERROR_BYTES: u64 = 4096;
/// The exit code of a shell that can't find a program.
const NOT_INSTALLED: i32 = 127;

/// The agents of a command, by host ID.
pub(super) struct Links {
    socket: PathBuf,
    /// The argument of every agent.
    argument: Option<&'static str>,
    /// The input of the agent that gets the chunks of an archive.
    receiver: Arc<Mutex<Weak<Mutex<ChildStdin>>>>,
    dialing: BTreeMap<String, JoinHandle<Result<Session, Refusal>>>,
    inputs: BTreeMap<String, Arc<Mutex<ChildStdin>>>,
    names: BTreeMap<String, String>,
    pub(super) logins: BTreeMap<String, Login>,
    sender: SyncSender<(String, Reply)>,
    replies: Receiver<(String, Reply)>,
    /// The agents that owe a reply.
    busy: BTreeSet<String>,
}

/// An agent that has greeted.
struct Session {
    child: Child,
    output: BufReader<ChildStdout>,
    errors: JoinHandle<String>,
    login: Option<Login>,
}

struct Refusal {
    why: String,
    /// A login that may work if `ssh` can ask the user for a password, or about a host key.
    retry: Option<Box<Login>>,
}

impl Links {
    pub(super) fn new(socket: &Path) -> Self {
        let (sender, replies) = sync_channel(QUEUE_LEN);
        let (dialing, inputs, names, logins, busy) = Default::default();
        // The local agent works in the project's directory.
        let socket = std::path::absolute(socket).unwrap_or_else(|_| socket.to_owned());
        let (argument, receiver) = Default::default();
        Self { socket, argument, receiver, dialing, inputs, names, logins, sender, replies, busy }
    }

    /// Like [`Self::new`], but every agent has root's privileges.
    pub(super) fn as_root(socket: &Path) -> Self {
        Self { argument: Some(AS_ROOT), ..Self::new(socket) }
    }

    /// Passes the chunks that any agent sends on to this host's agent.
    pub(super) fn relay_to(&self, host: &str) {
        let input = self.inputs.get(host);
        let _ = input.map(|it| it.lock().map(|it| pipes::enlarge(&*it)));
        let input = input.map_or_default(Arc::downgrade);
        let _ = self.receiver.lock().map(|mut it| *it = input);
    }

    /// Starts to connect in the background, without asking the user anything.
    pub(super) fn dial(&mut self, host: &Host) {
        let (host, socket, argument) = (host.clone(), self.socket.clone(), self.argument);
        let entry = self.dialing.entry(host.id.clone());
        entry.or_insert_with(|| thread::spawn(move || dial(&host, &socket, argument)));
    }

    /// Connects to all hosts, and returns why those failed that did, by ID.
    pub(super) fn connect(&mut self, hosts: &[Host], io: &Io<'_>) -> BTreeMap<String, String> {
        for host in hosts {
            self.dial(host);
        }
        let mut failed = BTreeMap::new();
        for host in hosts {
            let Some(Ok(dialed)) = self.dialing.remove(&host.id).map(JoinHandle::join) else {
                failed.insert(host.id.clone(), format!("failed to connect to host {}", host.name));
                continue;
            };
            // One host at a time may prompt.
            let session = dialed.or_else(|refusal| match refusal.retry {
                Some(login) if io.terminal.interactive => {
                    log_in(host, *login, (&["-T"], self.argument))
                }
                _ => Err(refusal),
            });
            match session {
                Ok(session) => self.adopt(host, session),
                Err(refusal) => drop(failed.insert(host.id.clone(), refusal.why)),
            }
        }
        failed
    }

    fn adopt(&mut self, host: &Host, Session { mut child, mut output, errors, login }: Session) {
        self.inputs
            .extend(child.stdin.take().map(|it| (host.id.clone(), Arc::new(Mutex::new(it)))));
        self.logins.extend(login.map(|it| (host.id.clone(), it)));
        self.names.insert(host.id.clone(), host.name.clone());
        let (id, sender, receiver) = (host.id.clone(), self.sender.clone(), self.receiver.clone());
        thread::spawn(move || {
            let enlarged = Once::new();
            while let Some(Ok(line)) = output.by_ref().lines().next() {
                match serde_json::from_str(&line) {
                    Ok(Reply::Chunk(len)) if len > 0 => {
                        enlarged.call_once(|| pipes::enlarge(output.get_ref()));
                        relay(
                            len,
                            &mut output,
                            receiver.lock().ok().and_then(|it| it.upgrade()).as_deref(),
                        );
                    }
                    Ok(reply) => {
                        if sender.send((id.clone(), reply)).is_err() {
                            return;
                        }
                    }
                    Err(_) => {}
                }
            }
            let _ = child.wait();
            let said = errors.join().unwrap_or_default();
            let why = format!("lost the connection. {said}");
            let _ = sender.send((id, Reply::Failed(why.trim_end_matches([' ', '.']).to_owned())));
        });
    }

    pub(super) fn is_idle(&self, host: &str) -> bool {
        self.inputs.contains_key(host) && !self.busy.contains(host)
    }

    /// Sends a request to an idle agent.
    pub(super) fn send(&mut self, host: &str, request: &Request) {
        let Some(input) = self.inputs.get(host) else { return };
        self.busy.insert(host.to_owned());
        if let Ok(line) = serde_json::to_string(request) {
            write_line(input, &line);
        }
        if matches!(request, Request::Inspect(_)) {
            let input = Arc::downgrade(input);
            thread::spawn(move || {
                while input.upgrade().map(|it| write_line(&it, "")).is_some() {
                    thread::sleep(HEARTBEAT_INTERVAL);
                }
            });
        }
    }

    /// The next message of any agent, or `None` if no agent owes a reply. An agent that has failed is closed.
    pub(super) fn receive(&mut self) -> Option<(String, Reply)> {
        while !self.busy.is_empty() {
            let (host, reply) = self.replies.recv().ok()?;
            if !self.inputs.contains_key(&host) {
                continue;
            }
            if !matches!(reply, Reply::Line(_)) {
                self.busy.remove(&host);
            }
            if matches!(reply, Reply::Failed(_)) {
                self.inputs.remove(&host);
            }
            return Some((host, reply));
        }
        None
    }

    /// Like [`Self::receive`], but prints the progress instead of returning it.
    pub(super) fn next_reply(&mut self, io: &mut Io<'_>) -> Option<(String, Reply)> {
        loop {
            match self.receive()? {
                (host, Reply::Line(line)) => tell(io, &format!("{}: {line}", self.name(&host))),
                reply => return Some(reply),
            }
        }
    }

    /// Waits for the replies to all requests, and returns why those hosts failed that did, by ID.
    pub(super) fn failures(&mut self, io: &mut Io<'_>) -> BTreeMap<String, String> {
        let replies = self.replies(io).into_iter().filter(|it| !matches!(it.1, Reply::Done));
        replies.map(|(host, reply)| (host.clone(), self.failure(&host, reply))).collect()
    }

    /// Describes a reply that isn't the expected one.
    pub(super) fn failure(&self, host: &str, reply: Reply) -> String {
        let why = if let Reply::Failed(why) = reply { why } else { "unexpected reply".into() };
        format!("host {}: {why}", self.name(host))
    }

    /// Waits for the replies to all requests.
    pub(super) fn replies(&mut self, io: &mut Io<'_>) -> BTreeMap<String, Reply> {
        std::iter::from_fn(|| self.next_reply(io)).collect()
    }

    pub(super) fn name<'a>(&'a self, host: &'a str) -> &'a str {
        self.names.get(host).map_or(host, String::as_str)
    }
}

fn write_line(input: &Mutex<ChildStdin>, line: &str) {
    // If the agent has ended, its reader reports why.
    let _ = input.lock().map(|mut it| writeln!(it, "{line}"));
}

/// Passes on the next `len` bytes of `output`. If either agent has ended, its reader reports why.
fn relay(len: usize, output: &mut BufReader<ChildStdout>, input: Option<&Mutex<ChildStdin>>) {
    let mut left = len;
    if let Some(Ok(mut input)) = input.map(Mutex::lock)
        && let Ok(line) = serde_json::to_string(&Request::Chunk(len))
        && let Ok(source) = output.get_ref().as_fd().try_clone_to_owned()
        && input.write_all((line + "\n").as_bytes()).is_ok()
    {
        let _ = pipes::forward((output, source), &mut *input, &mut left, drop);
    }
    let _ = io::copy(&mut output.take(left as u64), &mut io::sink());
}

/// The agent of this host.
pub(super) fn local_agent(socket: &Path) -> io::Result<Command> {
    let mut command = Command::new(env::current_exe()?);
    command.env(netnode_api::SOCKET_VARIABLE, socket).args(["compose", "agent"]);
    Ok(command)
}

fn dial(host: &Host, socket: &Path, argument: Option<&str>) -> Result<Session, Refusal> {
    let refusal = |why| Refusal { why, retry: None };
    if host.is_self {
        let mut command = local_agent(socket).map_err(|it| refusal(it.to_string()))?;
        // Ctrl-C must not interrupt Compose between removing a container and starting its successor.
        return greet(host, command.args(argument).process_group(0)).map_err(|it| refusal(it.1));
    }
    let address = host.address.ok_or_else(|| refusal(format!("host {} is down", host.name)))?;
    let (start, mut first) = (Instant::now(), None);
    for identity in Identity::all() {
        let login = Login::new(identity, &host.name, address);
        match log_in(host, login, (&["-T", "-oBatchMode=yes"], argument)) {
            // Neither another user nor a prompt helps against a timeout.
            Err(it) if start.elapsed() >= CONNECT_TIMEOUT => return Err(refusal(it.why)),
            Err(it) if it.retry.is_some() => first = first.or(Some(it)),
            done => return done,
        }
    }
    Err(first.unwrap_or_else(|| refusal(String::new())))
}

fn log_in(
    host: &Host,
    login: Login,
    (options, argument): (&[&str], Option<&str>),
) -> Result<Session, Refusal> {
    let (code, said) = match greet(host, &mut login.agent(options, argument)) {
        Ok(session) => return Ok(Session { login: Some(login), ..session }),
        Err(failure) => failure,
    };
    let (name, shown) = (&host.name, login.shown());
    let why = match code {
        Some(SSH_FAILED) if login.is_configured => {
            format!("SSH to host {name} failed: {said}. Make `{shown}` work")
        }
        Some(SSH_FAILED) => format!(
            "SSH to host {name} failed: {said}. Make `{shown}` work, or add `Host {name}` to ~/.ssh/config with its \
             `User` and `HostName`. If {name} is behind NAT, add `ProxyJump` there, or run this command on {name}"
        ),
        Some(NOT_INSTALLED) => {
            format!("`{shown}` reaches a machine without netdbctl in its PATH: {said}")
        }
        Some(code) if code == i32::from(exit::USAGE) => {
            format!("netdbctl on host {name} is too old for this command. Upgrade netnode there")
        }
        _ => format!("host {name}: {said}"),
    };
    Err(Refusal { why, retry: (code == Some(SSH_FAILED)).then(|| login.into()) })
}

/// Starts an agent, and checks that it is the right one. An error has the exit code, if the agent has ended.
fn greet(host: &Host, command: &mut Command) -> Result<Session, (Option<i32>, String)> {
    let program = command.get_program().display().to_string();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|it| (None, format!("can't run {program}: {it}")))?;
    let (output, mut errors) =
        child.stdout.take().zip(child.stderr.take()).ok_or((None, program))?;
    let errors = thread::spawn(move || {
        let mut said = Vec::new();
        let _ = errors.by_ref().take(MAX_ERROR_BYTES).read_to_end(&mut said);
        let _ = io::copy(&mut errors, &mut io::sink());
        let said = String::from_utf8_lossy(&said).replace("netdbctl: error: ", "");
        said.split_whitespace().collect::<Vec<_>>().join(" ").trim_end_matches('.').to_owned()
    });
    let mut output = BufReader::new(output);
    // The login shell's startup files may print something first.
    let mut lines = output.by_ref().split(b'\n').map_while(Result::ok);
    let Some(greeting) = lines.find_map(|it| serde_json::from_slice::<Greeting>(&it).ok()) else {
        let code = child.wait().ok().and_then(|it| it.code());
        return Err((code, errors.join().unwrap_or_default()));
    };
    let why = if greeting.host_id != host.id {
        format!(
            "SSH reached host {} ({}) instead. Set the right `HostName` for `Host {}` in ~/.ssh/config",
            greeting.host, greeting.host_id, host.name
        )
    } else if greeting.netdbctl_protocol != PROTOCOL {
        "its netdbctl is incompatible. Install the same release of netnode on both hosts".into()
    } else {
        return Ok(Session { child, output, errors, login: None });
    };
    // Closing its input ends the agent.
    let _ = child.wait();
    Err((None, why))
}
