//! Banned words and their replacements.

use crate::{
    source::code,
    tree::{self, File, files},
};

struct Ban {
    /// The banned word. Each is written as two concatenated pieces, so that this file passes its own check.
    word: &'static str,
    whole: bool,
    instead: &'static str,
    scope: Scope,
}

enum Scope {
    /// In every text file, comments included.
    Everywhere,
    /// In the code of some Rust files, outside comments and strings.
    Code(fn(&File) -> bool),
}

impl Scope {
    /// The part of the file to search.
    fn of(&self, file: &File) -> String {
        match self {
            Self::Everywhere => file.text.clone(),
            Self::Code(applies) if file.extension() == "rs" && applies(file) => code(&file.text),
            Self::Code(_) => String::new(),
        }
    }
}

const BANS: &[Ban] = &[
    Ban {
        word: concat!("TO", "DO"),
        whole: true,
        instead: "do it, or file an issue",
        scope: Scope::Everywhere,
    },
    Ban {
        word: concat!("FIX", "ME"),
        whole: true,
        instead: "fix it, or file an issue",
        scope: Scope::Everywhere,
    },
    Ban {
        word: concat!("XX", "X"),
        whole: true,
        instead: "say what is wrong, or file an issue",
        scope: Scope::Everywhere,
    },
    Ban {
        word: concat!("to", "do!"),
        whole: false,
        instead: "no stubs: leave it out until it is there",
        scope: Scope::Code(all),
    },
    Ban {
        word: concat!("unimple", "mented!"),
        whole: false,
        instead: "no stubs: leave it out until it is there",
        scope: Scope::Code(all),
    },
    Ban {
        word: concat!("#[ig", "nore"),
        whole: false,
        instead: "mend or delete the test; a slow one asks for $NETDB_LONG",
        scope: Scope::Code(all),
    },
    Ban {
        word: concat!("allow(dead", "_code"),
        whole: false,
        instead: "delete what is not used",
        scope: Scope::Code(all),
    },
    Ban {
        word: concat!("extern crate ", "std"),
        whole: true,
        instead: "a core is no_std: what it needs from a machine is handed in",
        scope: Scope::Code(in_a_core),
    },
    Ban {
        word: concat!("bin", "code::"),
        whole: false,
        instead: "codec::{encode, decode}: one file knows the encoding",
        scope: Scope::Code(beside_the_codec),
    },
    Ban {
        word: concat!("print", "ln!("),
        whole: true,
        instead: "a writer: this macro panics when the pipe is closed",
        scope: Scope::Code(in_the_faces),
    },
    Ban {
        word: concat!("prin", "t!("),
        whole: true,
        instead: "a writer: this macro panics when the pipe is closed",
        scope: Scope::Code(in_the_faces),
    },
    Ban {
        word: concat!("    tokio::", "spawn("),
        whole: false,
        instead: "a function of `runtime::tasks`, because a dropped handle hides a panic",
        scope: Scope::Code(needs_supervision),
    },
];

/// Names that say nothing about what a file or module holds.
const EMPTY_NAMES: &[&str] =
    &["common", "helper", "helpers", "misc", "shared", "types", "util", "utils"];

/// Type names that are banned because they are too vague. Public APIs are exempt, because renaming them would break the
/// programs that use them.
const VAGUE_TYPES: &[&str] = &["Change", "Held", "Known", "Place", "Standing"];
const VAGUE_FUNCTIONS: &[&str] =
    &["leading", "meant", "obey", "settle_part", "stands", "take_up", "told"];
const PUBLIC_APIS: &[&str] = &["gossip/", "netdb/", "node/api/"];

fn all(_: &File) -> bool {
    true
}

fn in_a_core(file: &File) -> bool {
    file.path.contains("/core/src/") && !file.is_test()
}

fn beside_the_codec(file: &File) -> bool {
    file.path != "gossip/core/src/codec.rs"
}

fn needs_supervision(file: &File) -> bool {
    (file.path.starts_with("node/src/") || file.path.starts_with("node/runtime/"))
        && file.path != "node/runtime/src/tasks.rs"
        && !file.is_test()
}

fn in_the_faces(file: &File) -> bool {
    file.path.starts_with("node/") && !file.is_test()
}

#[test]
fn source_files_contain_no_banned_words() {
    let mut offences = Vec::new();
    for file in files(&["rs", "md", "toml", "sh", "yml"]) {
        for ban in BANS.iter().filter(|ban| file.text.contains(ban.word.trim())) {
            for (number, line) in ban.scope.of(&file).lines().enumerate() {
                if holds(line, ban) {
                    offences.push(format!(
                        "{}:{}: `{}`: {}",
                        file.path,
                        number + 1,
                        ban.word,
                        ban.instead
                    ));
                }
            }
        }
    }
    tree::none(&offences);
}

fn holds(line: &str, ban: &Ban) -> bool {
    let word = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(ban.word).any(|(at, found)| {
        let before = line[..at].chars().next_back();
        let after = line[at + found.len()..].chars().next();
        let ends_in_word = found.ends_with(word);
        !ban.whole || !(before.is_some_and(word) || (ends_in_word && after.is_some_and(word)))
    })
}

#[test]
fn modules_and_folders_have_no_generic_names() {
    let mut offences = Vec::new();
    for file in files(&["rs"]) {
        let folders = file.path.split('/').rev().skip(1);
        let inline = code(&file.text);
        let modules = inline.lines().filter_map(|line| {
            let (_, name) = line.trim().split_once("mod ")?;
            name.split([' ', ';', '{']).next()
        });
        for name in folders.chain([file.stem()]).chain(modules) {
            if EMPTY_NAMES.contains(&name) {
                offences.push(format!("{}: `{name}`: name it after what it holds", file.path));
            }
        }
    }
    tree::none(&offences);
}

#[test]
fn no_type_or_function_has_a_banned_vague_name() {
    let mut offences = Vec::new();
    for file in files(&["rs"]) {
        let is_api = PUBLIC_APIS.iter().any(|folder| file.path.starts_with(folder));
        for (number, line) in code(&file.text).lines().enumerate() {
            let is_public = is_api && line.trim_start().starts_with("pub ");
            if let Some(name) = vague_name(line).filter(|_| !is_public) {
                let instead = "name it as the field does, after what it is or does";
                offences.push(format!("{}:{}: `{name}`: {instead}", file.path, number + 1));
            }
        }
    }
    tree::none(&offences);
}

/// The vague name that a line defines.
fn vague_name(line: &str) -> Option<&str> {
    let words = line.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    words.windows(2).find_map(|pair| match *pair {
        ["struct" | "enum" | "type" | "trait" | "as", name] if VAGUE_TYPES.contains(&name) => {
            Some(name)
        }
        ["fn", name] if VAGUE_FUNCTIONS.contains(&name) => Some(name),
        _ => None,
    })
}

#[test]
fn the_vague_name_check_matches_only_definitions() {
    assert_eq!(vague_name("pub(super) struct Held<T> {"), Some("Held"));
    assert_eq!(vague_name("async fn told(&self)"), Some("told"));
    assert_eq!(vague_name("struct HeldPorts(Held); let told = 1;"), None);
}

/// Timing assertions fail on a loaded machine and prove nothing on an idle one.
#[test]
fn no_assertion_on_elapsed_time() {
    let mut offences = Vec::new();
    for file in files(&["rs"]) {
        for line in timed_checks(&code(&file.text), file.path.starts_with("node/tests/")) {
            let instead = "assert what happened; wait for a state, with a deadline";
            offences.push(format!("{}:{line}: {instead}", file.path));
        }
    }
    tree::none(&offences);
}

/// The numbers of the lines that read the elapsed time in an assertion, which may span several lines. With
/// `bans_comparisons`, a comparison of the elapsed time counts anywhere, because its result can be asserted later.
fn timed_checks(code: &str, bans_comparisons: bool) -> Vec<usize> {
    let reads = code.match_indices(".elapsed()").filter(|(at, call)| {
        let (before, after) = (&code[..*at], code[at + call.len()..].trim_start());
        let operand = before.trim_end_matches(|c: char| c.is_alphanumeric() || "_.".contains(c));
        let is_compared = after.starts_with(['<', '>'])
            || [" < ", " > ", " <= ", " >= "].iter().any(|sign| operand.ends_with(sign));
        let statement = before.rsplit(';').next().unwrap_or_default();
        let is_asserted =
            ["assert!(", "assert_eq!(", "assert_ne!("].iter().any(|name| statement.contains(name));
        is_asserted || (bans_comparisons && is_compared)
    });
    reads.map(|(at, _)| code[..at].matches('\n').count() + 1).collect()
}

#[test]
fn assertions_on_elapsed_time_are_detected_even_across_several_lines() {
    assert_eq!(timed_checks("assert!(\n    began.elapsed() < LIMIT\n);", false), [2]);
    assert_eq!(timed_checks("assert!(done);\nshow(began.elapsed());", true), [0; 0]);
    let compared = "let late = began.elapsed() > LIMIT;\nlet early = LIMIT > began.elapsed();";
    assert_eq!(timed_checks(compared, true), [1, 2]);
    assert_eq!(timed_checks(compared, false), [0; 0]);
}

#[test]
fn whole_word_bans_do_not_match_substrings() {
    let ban = |word, whole| Ban { word, whole, instead: "", scope: Scope::Everywhere };
    assert!(holds("see ABC.", &ban("ABC", true)));
    assert!(!holds("ABCD, _ABC", &ban("ABC", true)));
    assert!(!holds("eprint!(x)", &ban("print!(", true)));
    assert!(holds("print!(x)", &ban("print!(", true)));
    assert!(holds("xABCx", &ban("ABC", false)));
}
