//! `doctor` prints the host's diagnosis, and applies safe fixes with `--fix`.

use std::{
    collections::BTreeSet,
    process::Command,
    time::{Duration, Instant},
};

use netnode_api::{
    client::Client,
    doctor::{Cause, Diagnosis, FIX, Finding, Tested},
};
use tokio::time::sleep;

use super::print_json;
use crate::{Io, failure::Failure, terminal::Tone, text};

/// The time allowed for hosts to reconnect after a firewall has been opened.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum number of fixes per run.
const MAX_COMMANDS: usize = 64;
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
const FIREWALL_GUIDE: &str = "/usr/share/doc/netnode/docs/guides/firewalls.md";

/// Prints findings and remedies, and fails if there are faults. With `fix`, applies the safe fixes first.
pub(super) async fn doctor(
    client: &Client,
    io: &mut Io<'_>,
    fix: bool,
    json: bool,
) -> Result<(), Failure> {
    let mut diagnosis = client.doctor().await?;
    let (mut end, mut done) = (Instant::now(), BTreeSet::new());
    // Repeat, because a second firewall can be detected only after the first has been opened.
    while fix && done.len() < MAX_COMMANDS {
        if apply_fixes(io, &diagnosis.findings, &mut done)? {
            end = Instant::now() + RECOVERY_TIMEOUT;
        } else if Instant::now() >= end || !has_transient_faults(&diagnosis) {
            break;
        }
        sleep(RECHECK_INTERVAL).await;
        diagnosis = client.doctor().await?;
    }
    if done.iter().any(|command| is_temporary(command)) {
        writeln!(
            io.err,
            "warning: rules added with nft or iptables are lost on reboot. To make them permanent, see {FIREWALL_GUIDE}"
        )?;
    }
    if json {
        print_json(io, &diagnosis)?;
    } else {
        print(io, &diagnosis)?;
        if let Some(advice) = fix_advice(&diagnosis.findings, &done) {
            writeln!(io.err, "{advice}")?;
        }
    }
    let is_faulty = diagnosis.findings.iter().any(|finding| finding.is_fault);
    if is_faulty { Err(Failure::Faults) } else { Ok(()) }
}

fn print(io: &mut Io<'_>, diagnosis: &Diagnosis) -> Result<(), Failure> {
    for finding in &diagnosis.findings {
        let (label, tone) =
            if finding.is_fault { ("fault", Tone::Bad) } else { ("note", Tone::Dimmed) };
        let label = tone.paint(&format!("{label} {}", finding.cause.name()), io.terminal.color);
        writeln!(io.out, "{label}: {}", text::escape_controls(&finding.told()))?;
    }
    if !diagnosis.findings.iter().any(|finding| finding.is_fault) {
        writeln!(io.out, "{}; {}", healthy_summary(diagnosis), describe_tests(diagnosis.tested))?;
    }
    Ok(())
}

/// The next step if firewall rules are still missing after the commands in `executed`.
fn fix_advice(findings: &[Finding], executed: &BTreeSet<String>) -> Option<String> {
    let command = findings.iter().find(|finding| finding.is_safe)?.command.as_ref()?;
    Some(if executed.contains(command) {
        format!(
            "The firewall still blocks this traffic, probably because a rule denies it explicitly. Remove that \
             rule (with ufw, see `ufw status numbered`), then run `{FIX}` again."
        )
    } else {
        format!("Run `{FIX}` to add these firewall rules.")
    })
}

/// The summary when there are no faults. Another host being down is not a fault of this host.
fn healthy_summary(&Diagnosis { members, down, paths, .. }: &Diagnosis) -> String {
    match (members, down) {
        (0, 0) => "no faults: this is the only host; run `netdbctl join` to see how to add another"
            .to_owned(),
        (0, 1) => "no faults on this host; the only other host is down".to_owned(),
        (_, 0) => {
            let (hosts, paths) =
                (text::counted(members, "other host"), text::counted(paths, "tunnel"));
            format!("no faults: {hosts} up, {paths} tested")
        }
        _ => {
            let are = if down == 1 { "is" } else { "are" };
            format!("no faults on this host; {down} of {} other hosts {are} down", members + down)
        }
    }
}

/// Says which real packets the absence of faults rests on.
fn describe_tests(Tested { containers, names, exits, peers, ports }: Tested) -> String {
    if containers == 0 {
        return "no running container to test".to_owned();
    }
    let kinds = [(names, "DNS"), (exits, "the way out"), (peers, "other hosts' containers")];
    let kinds: Vec<_> =
        kinds.iter().filter(|(count, _)| *count > 0).map(|(_, what)| *what).collect();
    let kinds = if kinds.is_empty() { "nothing".to_owned() } else { kinds.join(", ") };
    let ports = if ports > 0 {
        format!(", and {}", text::counted(ports, "published port"))
    } else {
        String::new()
    };
    format!("tested {kinds} from {}{ports}", text::counted(containers, "container"))
}

/// Whether any fault may clear once gossip detects that connectivity is restored.
fn has_transient_faults(diagnosis: &Diagnosis) -> bool {
    let mut faults = diagnosis.findings.iter().filter(|finding| finding.is_fault);
    faults.any(|fault| matches!(fault.cause, Cause::Blocked | Cause::CutOff))
}

/// Runs the safe commands that are not in `done` yet. Returns whether any command ran.
fn apply_fixes(
    io: &mut Io<'_>,
    findings: &[Finding],
    done: &mut BTreeSet<String>,
) -> Result<bool, Failure> {
    let before = done.len();
    let safe = findings.iter().filter(|finding| finding.is_safe);
    for command in safe.filter_map(|finding| finding.command.as_ref()) {
        if !done.insert(command.clone()) {
            continue;
        }
        command.split(" && ").try_for_each(|step| run(io, step))?;
    }
    let has_run = done.len() > before;
    if has_run {
        writeln!(io.err, "checking again for up to {} seconds", RECOVERY_TIMEOUT.as_secs())?;
    }
    Ok(has_run)
}

/// Runs one command. Its output is shown only if it fails, and so never mixes with JSON.
fn run(io: &mut Io<'_>, command: &str) -> Result<(), Failure> {
    writeln!(io.err, "running `{}`", text::escape_controls(command))?;
    // The firewall tools are outside of the PATH of some root shells.
    let script = format!("PATH=$PATH:/usr/sbin:/sbin; {command}");
    let output = Command::new("sh").arg("-c").arg(script).output();
    let output =
        output.map_err(|error| Failure::Failed(format!("failed to run `{command}`: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    let reason =
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned();
    Err(Failure::Failed(format!(
        "`{command}` failed ({}): {reason}\nRun `{FIX}` as root, or add the rules manually as \
         described in {FIREWALL_GUIDE}",
        output.status
    )))
}

/// Whether a command changes only the running kernel.
fn is_temporary(command: &str) -> bool {
    ["nft ", "iptables", "ip6tables"].iter().any(|tool| command.starts_with(tool))
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, BufRead, BufReader, Write},
        os::unix::net::UnixListener,
        thread,
    };

    use super::*;
    use crate::terminal::Terminal;

    /// Starts a mock daemon that sends these responses in order.
    fn mock_daemon(socket: &std::path::Path, answers: Vec<Diagnosis>) -> thread::JoinHandle<()> {
        let listener = UnixListener::bind(socket).unwrap();
        thread::spawn(move || {
            for answer in answers {
                let (stream, _) = listener.accept().unwrap();
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                lines.take_while(|line| !line.is_empty()).for_each(drop);
                let (kind, body) = ("application/json", serde_json::to_string(&answer).unwrap());
                let head = format!("content-type: {kind}\r\ncontent-length: {}", body.len());
                let answer =
                    format!("HTTP/1.1 200 OK\r\n{head}\r\nconnection: close\r\n\r\n{body}");
                (&stream).write_all(answer.as_bytes()).unwrap();
            }
        })
    }

    fn found(cause: Cause, command: Option<&str>) -> Diagnosis {
        let (what, command) = (cause.name().to_owned(), command.map(str::to_owned));
        let is_safe = command.is_some();
        let fault = Finding {
            cause,
            is_fault: true,
            what,
            command,
            place: None,
            is_safe,
            network: None,
            container: None,
        };
        Diagnosis { findings: [fault].into(), ..Diagnosis::default() }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn doctor_fix_rechecks_until_other_hosts_are_reachable() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("s");
        let repaired = [
            found(Cause::Firewall, Some("true")),
            found(Cause::Blocked, None),
            found(Cause::CutOff, None),
            Diagnosis { members: 2, ..Diagnosis::default() },
        ];
        let daemon = mock_daemon(&socket, repaired.into());
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let terminal = Terminal::default();
        let mut io = Io { out: &mut out, err: &mut err, input: &mut io::empty(), terminal };
        doctor(&Client::new(&socket), &mut io, true, false).await.unwrap();
        daemon.join().unwrap();
        assert!(out.starts_with(b"no faults"));
        assert!(err.starts_with(b"running `true`\n"));
    }

    #[test]
    fn a_fix_that_had_no_effect_is_explained() {
        let command = "ufw prepend allow 4789/udp".to_owned();
        let findings = found(Cause::Firewall, Some(&command)).findings;
        assert!(fix_advice(&findings, &BTreeSet::new()).unwrap().starts_with("Run"));
        assert!(fix_advice(&findings, &[command].into()).unwrap().contains("denies it"));
    }

    #[test]
    fn the_last_line_counts_members_that_are_down() {
        let line = |members, down, paths| {
            healthy_summary(&Diagnosis { members, down, paths, ..Diagnosis::default() })
        };
        assert_eq!(line(2, 0, 3), "no faults: 2 other hosts up, 3 tunnels tested");
        assert_eq!(
            line(0, 0, 0),
            "no faults: this is the only host; run `netdbctl join` to see how to add another"
        );
        assert_eq!(line(1, 0, 1), "no faults: 1 other host up, 1 tunnel tested");
        assert_eq!(line(1, 1, 1), "no faults on this host; 1 of 2 other hosts is down");
        assert_eq!(line(1, 2, 1), "no faults on this host; 2 of 3 other hosts are down");
        assert_eq!(line(0, 1, 0), "no faults on this host; the only other host is down");
    }
}
