//! Tests of help, usage errors and exit codes that need no real daemon.

mod aliases;

use std::sync::mpsc::{Receiver, sync_channel};

use super::*;

async fn run_line(line: &str) -> (u8, String, String) {
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let mut input = io::empty();
    let terminal = Terminal::default();
    let mut io = Io { out: &mut out, err: &mut err, input: &mut input, terminal };
    let words = line.split(' ').map(OsString::from);
    let code = run(words, &mut io).await;
    (code, String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
}

#[tokio::test]
async fn help_goes_to_standard_output() {
    let (code, out, err) = run_line("netdbctl table dump --help").await;
    assert_eq!((code, err.as_str()), (exit::OK, ""));
    assert!(out.contains("Examples:") && out.contains("--jsonl"));
    assert!(!out.contains('\u{1b}'));
}

#[tokio::test]
async fn invalid_arguments_exit_with_a_usage_error() {
    let (code, out, err) = run_line("netdbctl table dmup").await;
    assert_eq!((code, out.as_str()), (exit::USAGE, ""));
    assert!(err.contains("dump"), "{err}");
    let (code, _, err) = run_line("netdbctl leave").await;
    assert_eq!(code, exit::USAGE);
    assert!(err.contains("--yes"), "{err}");
    let (code, _, err) = run_line("netdbctl table get blue t 0x --hex").await;
    assert_eq!(code, exit::USAGE);
    assert!(err.contains("hexadecimal"), "{err}");
}

#[tokio::test]
async fn netdbctl_init_and_join_token_tell_the_user_to_run_the_netnode_binary_instead() {
    for (line, advice) in [
        ("netdbctl init", "`netnode init`"),
        ("netdbctl join ndb1-abc 192.0.2.1", "`netnode join ADDRESS"),
    ] {
        let (code, _, error) = run_line(line).await;
        assert!(code == exit::USAGE && error.contains(advice), "{error}");
    }
}

#[tokio::test]
async fn unreachable_daemon_has_its_own_exit_code() {
    let (code, out, err) = run_line("netdbctl --socket /nonexistent/s members").await;
    assert_eq!((code, out.as_str()), (exit::UNREACHABLE, ""));
    assert!(err.contains("/nonexistent/s") && err.contains("hint:"), "{err}");
}

#[tokio::test]
async fn every_shell_has_a_script_that_asks_netdbctl_for_completions() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let (code, out, err) = run_line(&format!("netdbctl completions {shell}")).await;
        assert_eq!((code, err.as_str()), (exit::OK, ""));
        assert!(out.contains(completion::VARIABLE), "{shell}: {out}");
    }
    assert_eq!(run_line("netdbctl completions ksh93").await.0, exit::USAGE);
}

/// The expected man page file names for a command and its subcommands.
fn pages(command: &clap::Command, name: &str) -> Vec<String> {
    let subs = command.get_subcommands().filter(|sub| sub.get_name() != "help");
    let below = subs.flat_map(|sub| pages(sub, &format!("{name}-{}", sub.get_name())));
    std::iter::once(format!("{name}.1")).chain(below).collect()
}

#[tokio::test]
async fn every_command_has_a_manual_page_with_its_options_and_examples() {
    let dir = tempfile::tempdir().unwrap();
    let to = dir.path().join("man1");
    let (code, out, err) = run_line(&format!("netdbctl man {}", to.display())).await;
    assert_eq!((code, err.as_str()), (exit::OK, ""));
    assert!(out.contains(to.to_str().unwrap()));
    let expected = pages(&<Args as CommandFactory>::command(), "netdbctl");
    assert_eq!(std::fs::read_dir(&to).unwrap().count(), expected.len());
    for page in expected {
        let text = std::fs::read_to_string(to.join(&page)).unwrap();
        for part in [".TH ", ".SH SYNOPSIS", "Examples:"] {
            assert!(text.contains(part), "{page} has no {part}");
        }
    }
    let file = dir.path().join("file");
    std::fs::write(&file, "x").unwrap();
    let (code, _, err) = run_line(&format!("netdbctl man {}", file.display())).await;
    assert_eq!(code, exit::FAILED);
    assert!(err.contains(file.to_str().unwrap()), "{err}");
}

/// Answers one request per response, in order. Returns the request lines.
fn mock_daemon(path: &std::path::Path, responses: Vec<(u16, String)>) -> Receiver<String> {
    let listener = std::os::unix::net::UnixListener::bind(path).unwrap();
    let (sender, requests) = sync_channel(responses.len());
    std::thread::spawn(move || {
        for (status, body) in responses {
            let (mut stream, _) = listener.accept().unwrap();
            let lines = io::BufReader::new(&stream).lines().map(Result::unwrap);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let _ = sender.send(head[0].clone());
            let head = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n", body.len());
            stream.write_all(format!("{head}{body}").as_bytes()).unwrap();
        }
    });
    requests
}

#[tokio::test(flavor = "multi_thread")]
async fn diff_exit_codes_follow_unix_diff() {
    let diff = |verdict| {
        let who = |id| format!(r#"{{"id":"{id}","name":"{id}"}}"#);
        let (left, right) = (who("a"), who("b"));
        let text = format!(
            r#"{{"left":{left},"right":{right},"verdict":"{verdict}","networks":[],"apart":[]}}"#
        );
        &*text.leak()
    };
    let refused = r#"{"error":{"code":"unreachable","message":"b is failed"}}"#;
    let cases = [
        (200, diff("equal"), exit::OK),
        (200, diff("on_its_way"), exit::OK),
        (200, diff("different"), exit::FAILED),
        (504, refused, exit::USAGE),
    ];
    for (status, body, expected) in cases {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        mock_daemon(&socket, vec![(status, body.to_owned())]);
        let (code, out, err) =
            run_line(&format!("netdbctl --socket {} diff a b", socket.display())).await;
        assert_eq!(code, expected, "{out}{err}");
        assert_eq!(out.contains("left   a (a)"), status == 200, "{out}");
        assert_eq!(err.contains("b is failed"), status != 200, "{err}");
    }
    let (code, _, err) = run_line("netdbctl --socket /nonexistent/s diff a b").await;
    assert_eq!(code, exit::USAGE);
    assert!(err.contains("hint:"), "{err}");
}
