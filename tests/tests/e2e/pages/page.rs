//! Parses a page of the manual into its commands and their documented output.

/// The start of an HTML comment in the manual that tells the test to treat the named host as lost from that point on.
const GONE: &str = "<!-- gone: ";
/// This HTML comment and its closing counterpart enclose steps in the manual that need Docker. The `engines` tests run
/// those steps instead.
const DOCKER_START: &str = "<!-- needs Docker -->";
const DOCKER_END: &str = "<!-- needs Docker end -->";

/// The prefix of Docker commands. `COMPOSE` is the code block language of Compose files.
const DOCKER: &str = "docker ";
const COMPOSE: &str = "yaml";
/// The code block language of configuration files. A separate test checks those blocks.
const SETTINGS: &str = "toml";
/// The language of a diagram, which has nothing to run.
const DIAGRAM: &str = "text";

/// A command from the manual and the host that runs it. An empty command means that the host is lost at this point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Step {
    /// The command's line number in the page.
    pub(super) line: usize,
    /// The host that the prompt names.
    pub(super) host: String,
    pub(super) command: String,
    pub(super) output: Vec<String>,
}

/// Parses the terminal blocks, up to an optional heading. The `engines` tests cover steps that need Docker,
/// including the README's Compose file.
///
/// # Panics
/// On any other kind of block, because no test would cover it.
pub(super) fn steps(page: &str, until: Option<&str>) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let (mut within, mut is_file) = (false, false);
    let mut lines = page.lines().zip(1..).take_while(|(line, _)| Some(*line) != until);
    while let Some((line, number)) = lines.next() {
        if line == DOCKER_START {
            assert!(lines.any(|(line, _)| line == DOCKER_END), "line {number}: no {DOCKER_END}");
        } else if let Some(language) = line.strip_prefix("```") {
            let is_known =
                within || is_file || ["console", COMPOSE, SETTINGS, DIAGRAM].contains(&language);
            assert!(is_known, "line {number}: a block of `{language}`");
            within = language == "console";
            is_file = [COMPOSE, SETTINGS, DIAGRAM].contains(&language);
        } else if let Some(host) = line.strip_prefix(GONE) {
            let host = host.trim_end_matches(" -->").to_owned();
            steps.push(Step { line: number, host, command: String::new(), output: vec![] });
        } else if within {
            match (prompt(line), steps.last_mut()) {
                (Some((host, command)), _) => {
                    let (host, command) = (host.to_owned(), command.to_owned());
                    steps.push(Step { line: number, host, command, output: vec![] });
                }
                (None, Some(step)) if step.output.is_empty() && step.command.ends_with('\\') => {
                    step.command += "\n";
                    step.command += line;
                }
                (None, Some(step)) => step.output.push(line.to_owned()),
                (None, None) => panic!("line {number}: output of no command"),
            }
        }
    }
    steps.retain(|step| !step.command.contains(DOCKER));
    steps
}

/// Splits `host# command`.
fn prompt(line: &str) -> Option<(&str, &str)> {
    let (host, command) = line.split_once("# ")?;
    (!host.is_empty() && host.chars().all(|c| c.is_ascii_lowercase())).then_some((host, command))
}

#[test]
fn steps_that_need_docker_are_skipped() {
    let page =
        format!("{DOCKER_START}\n```console\nb# one\n```\n{DOCKER_END}\n```console\na# two\n```");
    let commands: Vec<_> = steps(&page, None).into_iter().map(|step| step.command).collect();
    assert_eq!(commands, ["two"]);
}

#[test]
fn transcript_parser_joins_continued_lines_and_stops_at_the_heading() {
    let page = "a\n```yaml\na# no\n```\n```console\na# docker ps\nnone\n```\n```console\na# one \\\n  more\nsaid\nb# two\n```\n## End\n```console\nc# three\n```\n<!-- gone: b -->";
    let step = |line, host: &str, command: &str, output: &[&str]| Step {
        line,
        host: host.into(),
        command: command.into(),
        output: output.iter().map(ToString::to_string).collect(),
    };
    let expected = [step(10, "a", "one \\\n  more", &["said"]), step(13, "b", "two", &[])];
    assert_eq!(steps(page, Some("## End")), expected);
    assert_eq!(steps(page, None)[2..], [step(17, "c", "three", &[]), step(19, "b", "", &[])]);
}
