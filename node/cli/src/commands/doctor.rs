//! `doctor` prints the host's diagnosis, and applies safe fixes with `--fix`.

use std::{
    env,
    time::{Duration, Instant},
};

use netnode_api::{
    client::Client,
    doctor::{Cause, Diagnosis, FIX, Finding, Fix, Tested},
};
use tokio::time::sleep;

use super::{
    firewalld,
    fix::{self, FIREWALL_GUIDE},
    print_json,
};
use crate::{Io, failure::Failure, terminal::Tone, text};

/// The time allowed for hosts to reconnect after a firewall has been opened.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The time allowed for Docker to restore the rules that a reload of firewalld has removed.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
const POD_ADVICE: &str = "This pod can't apply fixes, so run the suggested commands on the node. To restart netnode, delete \
     its pod instead of using systemctl.";

/// Prints findings and remedies, and fails if there are faults. With `fix`, applies the safe fixes first.
pub(super) async fn doctor(
    client: &Client,
    io: &mut Io<'_>,
    fix: bool,
    json: bool,
) -> Result<(), Failure> {
    let (mut done, is_in_pod) = (Vec::new(), env::var_os("KUBERNETES_SERVICE_HOST").is_some());
    let diagnosis = if fix && !is_in_pod {
        repair(client, io, &mut done).await?
    } else {
        client.doctor().await?
    };
    if done.iter().any(Fix::is_temporary) {
        writeln!(
            io.err,
            "warning: rules added with nft or iptables are lost on reboot. To make them permanent, see {FIREWALL_GUIDE}"
        )?;
    }
    if json {
        print_json(io, &diagnosis)?;
    } else {
        print(io, &diagnosis)?;
        if is_in_pod && diagnosis.findings.iter().any(|it| it.command.is_some()) {
            writeln!(io.err, "{POD_ADVICE}")?;
        } else if let Some(advice) = fix_advice(&diagnosis.findings, &done) {
            writeln!(io.err, "{advice}")?;
        }
    }
    let is_faulty = diagnosis.findings.iter().any(|finding| finding.is_fault);
    if is_faulty { Err(Failure::Faults) } else { Ok(()) }
}

/// Applies fixes until none are left, and waits for the hosts to reconnect. Returns the last diagnosis.
async fn repair(
    client: &Client,
    io: &mut Io<'_>,
    done: &mut Vec<Fix>,
) -> Result<Diagnosis, Failure> {
    fix::check_owner(client.socket())?;
    // Start with the quick checks, which send no probes and find most missing firewall rules. Repeat them until they
    // yield no new fix, because a second firewall can be detected only after the first has been opened.
    let mut recovery = Recovery::default();
    while recovery.reload_end.is_none() {
        if !recovery.apply(io, &client.findings().await.unwrap_or_default(), done)? {
            break;
        }
    }
    if !done.is_empty() {
        let limit = recovery.reload_end.map_or(RECOVERY_TIMEOUT, |_| RELOAD_TIMEOUT);
        writeln!(io.err, "checking again for up to {} seconds", limit.as_secs())?;
    }
    loop {
        let start = Instant::now();
        let diagnosis = client.doctor().await?;
        if !recovery.is_reloading(&diagnosis, start)
            && !recovery.apply(io, &diagnosis.findings, done)?
            && !recovery.is_reconnecting(&diagnosis, Instant::now())
        {
            return Ok(diagnosis);
        }
        sleep(RECHECK_INTERVAL).await;
    }
}

/// The deadlines until which faults may clear by themselves after a fix.
#[derive(Default)]
struct Recovery {
    reconnect_end: Option<Instant>,
    reload_end: Option<Instant>,
}

impl Recovery {
    /// Like [`fix::apply`], and extends the deadlines.
    fn apply(
        &mut self,
        io: &mut Io<'_>,
        findings: &[Finding],
        done: &mut Vec<Fix>,
    ) -> Result<bool, Failure> {
        let before = done.len();
        let is_changed = fix::apply(io, findings, done)?;
        done.iter().skip(before).for_each(|fix| self.record(fix, Instant::now()));
        Ok(is_changed)
    }

    fn record(&mut self, fix: &Fix, now: Instant) {
        self.reconnect_end = Some(now + RECOVERY_TIMEOUT);
        if firewalld::reloads(fix) {
            self.reload_end = Some(now + RELOAD_TIMEOUT);
        }
    }

    /// Whether our own reload may have caused the faults of a diagnosis that began at `start`. They must then be neither
    /// fixed nor reported. Any cause counts, because every probe of a container can fail without Docker's rules.
    /// A failed probe of the gateway is only a note.
    fn is_reloading(&self, diagnosis: &Diagnosis, start: Instant) -> bool {
        self.reload_end.is_some_and(|end| start < end)
            && diagnosis.findings.iter().any(|it| it.is_fault || it.cause == Cause::Routes)
    }

    fn is_reconnecting(&self, diagnosis: &Diagnosis, now: Instant) -> bool {
        self.reconnect_end.is_some_and(|end| now < end) && has_transient_faults(diagnosis)
    }
}

fn print(io: &mut Io<'_>, diagnosis: &Diagnosis) -> Result<(), Failure> {
    for finding in &diagnosis.findings {
        let label = if finding.is_fault { "fault" } else { "note" };
        let label = format!("{label} {}", finding.cause.name());
        let label = tone(finding).paint(&label, io.terminal.color);
        // Scripts rely on one line for each finding.
        let lines = if io.terminal.width.is_some() { lines(finding) } else { vec![finding.told()] };
        let lines: Vec<_> = lines.iter().map(|line| text::escape_controls(line)).collect();
        writeln!(io.out, "{label}: {}", lines.join("\n      "))?;
    }
    if !diagnosis.findings.iter().any(|finding| finding.is_fault) {
        writeln!(io.out, "{}; {}", healthy_summary(diagnosis), describe_tests(diagnosis.tested))?;
    }
    Ok(())
}

/// The colour of a finding's label.
pub(super) fn tone(finding: &Finding) -> Tone {
    if finding.is_fault { Tone::Bad } else { Tone::Dimmed }
}

/// Lays a finding out for a terminal: its first sentence, the other sentences, and its command.
fn lines(finding: &Finding) -> Vec<String> {
    let sentences = finding.what.splitn(2, ". ").map(str::to_owned);
    sentences.chain(finding.remedy()).collect()
}

/// Tells the user what to do if firewall rules are still missing. `done` lists the fixes that have already been
/// applied.
fn fix_advice(findings: &[Finding], done: &[Fix]) -> Option<String> {
    let fixes = &findings.iter().find(|finding| finding.is_safe)?.fixes;
    Some(if fixes.is_empty() {
        "netnode is older than netdbctl. Run the suggested commands yourself, or restart netnode after the upgrade."
            .to_owned()
    } else if fixes.iter().all(|it| done.contains(it)) {
        format!(
            "The firewall still blocks this traffic, probably because a rule denies it explicitly. If the traffic \
             should be allowed, change or move that rule (with ufw, see `ufw status numbered`), then run `{FIX}` again."
        )
    } else {
        format!("Run `{FIX}` to add these firewall rules.")
    })
}

/// The closing line of `doctor` when it found no faults. It mentions other hosts that are down, which don't count as
/// faults of this host.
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

/// Describes which probes were sent, so that the user knows what a result without faults is based on.
fn describe_tests(Tested { containers, names, exits, peers, ports }: Tested) -> String {
    if containers == 0 {
        return "no running container to test".to_owned();
    }
    let kinds = [
        (names, "DNS"),
        (exits, "the host's gateway or resolver"),
        (peers, "other hosts' containers"),
    ];
    let kinds: Vec<_> =
        kinds.iter().filter(|(count, _)| *count > 0).map(|(_, what)| *what).collect();
    let kinds = if kinds.is_empty() { "nothing".to_owned() } else { kinds.join(", ") };
    let ports = if ports > 0 {
        format!(", and {}", text::counted(ports, "published port"))
    } else {
        String::new()
    };
    format!(
        "tested {kinds} from {}{ports}; the internet was not tested",
        text::counted(containers, "container")
    )
}

/// Whether the diagnosis has a connectivity fault, which may clear once the hosts notice that they can reach
/// each other again.
fn has_transient_faults(diagnosis: &Diagnosis) -> bool {
    let mut faults = diagnosis.findings.iter().filter(|finding| finding.is_fault);
    faults.any(|fault| matches!(fault.cause, Cause::Blocked | Cause::CutOff))
}

#[cfg(test)]
mod tests {
    use std::{
        io::{self, BufRead, BufReader, Write},
        os::unix::net::UnixListener,
        thread,
    };

    use serde_json::json;

    use super::*;
    use crate::terminal::Terminal;

    /// Runs `doctor --fix` against a mock daemon that always reports this finding. Returns what it printed.
    async fn fix_with(finding: serde_json::Value) -> (Result<(), Failure>, String) {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("s");
        let listener = UnixListener::bind(&socket).unwrap();
        thread::spawn(move || {
            for stream in listener.incoming().map(Result::unwrap) {
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let request: String = lines.take_while(|line| !line.is_empty()).collect();
                let mut body = json!([finding]);
                if !request.contains("findings") {
                    body = json!({ "findings": body, "members": 0, "paths": 0 });
                }
                let head = "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\nconnection: close";
                let body = body.to_string();
                write!(&stream, "{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
            }
        });
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let terminal = Terminal::default();
        let mut io = Io { out: &mut out, err: &mut err, input: &mut io::empty(), terminal };
        let ended = doctor(&Client::new(&socket), &mut io, true, false).await;
        (ended, String::from_utf8(err).unwrap())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn doctor_fix_never_executes_command_text_from_the_daemon() {
        let folder = tempfile::tempdir().unwrap();
        let command = format!("touch {}/ran", folder.path().display());
        let mut finding = json!({ "cause": "firewall", "is_fault": true, "what": "", "is_safe": true, "command": command });
        let (_, said) = fix_with(finding.clone()).await;
        assert!(said.starts_with("netnode is older"), "{said}");
        let allow = json!({ "traffic": "egress", "bridge": format!("x; {command}") });
        finding["fixes"] = json!([{ "firewall": { "tool": "ufw" }, "allow": allow }]);
        let (ended, said) = fix_with(finding).await;
        assert!(
            matches!(ended, Err(Failure::Failed(why)) if why.contains("invalid firewall rule"))
        );
        assert_eq!((said.as_str(), folder.path().read_dir().unwrap().count()), ("", 0));
    }

    #[test]
    fn doctor_suggests_an_explicit_deny_rule_as_the_cause_if_its_firewall_fix_did_not_help() {
        let fixes = json!([{ "firewall": { "tool": "ufw" }, "allow": { "traffic": "egress", "bridge": "br0" } }]);
        let finding = json!({ "cause": "firewall", "is_fault": true, "what": "", "is_safe": true, "fixes": fixes });
        let findings: [Finding; 1] = [serde_json::from_value(finding).unwrap()];
        assert!(fix_advice(&findings, &[]).unwrap().starts_with("Run"));
        assert!(fix_advice(&findings, &findings[0].fixes).unwrap().contains("denies it"));
    }

    #[test]
    fn doctor_fix_waits_for_docker_only_after_it_has_reloaded_firewalld() {
        let finding = json!({ "cause": "firewall", "is_fault": true, "what": "", "command": "systemctl restart docker" });
        let findings = vec![serde_json::from_value(finding).unwrap()];
        let (faulty, now) = (Diagnosis { findings, ..Diagnosis::default() }, Instant::now());
        let after = |tool: &str| {
            let allow = json!({ "traffic": "forwarding", "prefixes": ["nn-br"], "interfaces": [] });
            let fix = json!({ "firewall": { "tool": tool }, "allow": allow });
            let mut recovery = Recovery::default();
            recovery.record(&serde_json::from_value(fix).unwrap(), now);
            recovery
        };
        assert!(after("firewalld").is_reloading(&faulty, now));
        assert!(!after("firewalld").is_reloading(&faulty, now + RELOAD_TIMEOUT));
        assert!(!after("firewalld").is_reloading(&Diagnosis::default(), now));
        assert!(!after("ufw").is_reloading(&faulty, now));
    }

    #[test]
    fn a_terminal_shows_the_advice_and_the_command_on_their_own_lines() {
        let finding = json!({ "cause": "routes", "is_fault": true, "what": "10.0.0.1 is down. Check it", "command": "ip r" });
        assert_eq!(
            lines(&serde_json::from_value(finding).unwrap()),
            ["10.0.0.1 is down", "Check it", "run `ip r`"]
        );
    }

    #[test]
    fn the_doctor_summary_counts_hosts_that_are_down() {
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
