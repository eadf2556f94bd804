//! Compares a command's real output with the output shown in the manual. IDs, tokens and allocated addresses may
//! differ, but each value in the manual must correspond to the same real value throughout the page.

use std::collections::BTreeMap;

/// Stands for lines that a page leaves out.
const ELLIPSIS: &str = "…";
/// The start of the note that `init` and `join` print if the service starts slowly, as it does on a busy machine.
const PROGRESS_NOTE: &str = "Waiting for netnode.service, ";

/// The kinds of values that differ between runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Token,
    Id,
    /// An address that netnode allocated, as opposed to a host address.
    Address,
    /// A time, or a number of more than one digit.
    Figure,
}

/// Maps the IDs, tokens and addresses shown in the manual to the corresponding values in this test run.
#[derive(Clone, Default)]
pub(super) struct Names(BTreeMap<String, String>);

impl Names {
    /// Substitutes this run's values into a command from the page.
    pub(super) fn typed(&self, command: &str) -> String {
        let pieces = command.split_inclusive(|c| !is_part(c));
        let typed = pieces.map(|piece| {
            let word = piece.trim_end_matches(|c| !is_part(c));
            self.0.get(word).map_or_else(|| piece.to_owned(), |own| piece.replacen(word, own, 1))
        });
        typed.collect()
    }

    /// Whether the real output `said` matches the lines `shown` in the manual, in any order. New pairs of documented
    /// and real values are stored only on a match, so that the command can be retried.
    pub(super) fn agree(&mut self, shown: &[String], said: &[String]) -> bool {
        let mut names = self.clone();
        let mut left: Vec<&String> =
            said.iter().filter(|it| !it.starts_with(PROGRESS_NOTE)).collect();
        let mut lines = shown.iter().filter(|line| *line != ELLIPSIS);
        let all_said = lines.all(|line| {
            let found = left.iter().position(|said| names.same(line, said));
            found.map(|place| left.remove(place)).is_some()
        });
        let agreed = all_said && (left.is_empty() || shown.iter().any(|line| line == ELLIPSIS));
        if agreed {
            *self = names;
        }
        agreed
    }

    fn same(&mut self, shown: &str, said: &str) -> bool {
        let (shown, said): (Vec<_>, Vec<_>) = (words(shown).collect(), words(said).collect());
        let mut names = self.clone();
        let same = shown.len() == said.len()
            && shown.iter().zip(said).all(|(shown, said)| names.same_word(shown, said));
        if same {
            *self = names;
        }
        same
    }

    fn same_word(&mut self, shown: &str, said: &str) -> bool {
        // The page may truncate a value to the terminal's width.
        if let Some(begins) = shown.strip_suffix('…') {
            return said.starts_with(begins)
                || kind(begins).is_some() && kind(begins) == kind(said);
        }
        match (kind(shown), kind(said)) {
            (Some(Kind::Figure), Some(Kind::Figure)) => true,
            // A short ID that happens to consist only of digits is classified as a number, so accept a number of the
            // same length.
            (Some(Kind::Id), Some(Kind::Figure)) => shown.len() == said.len(),
            (Some(one), Some(other)) if one == other => {
                self.0.entry(shown.to_owned()).or_insert_with(|| said.to_owned()) == said
            }
            _ => shown == said,
        }
    }
}

fn is_part(c: char) -> bool {
    c.is_alphanumeric() || "-.…".contains(c)
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split(|c| !is_part(c)).map(|word| word.trim_end_matches('.'));
    words.filter(|word| !word.is_empty())
}

fn kind(word: &str) -> Option<Kind> {
    let digits = word.chars().filter(char::is_ascii_digit).count();
    if word.starts_with("ndb1-") {
        Some(Kind::Token)
    } else if ["10.", "172."].iter().any(|net| word.starts_with(net))
        && word.matches('.').count() == 3
    {
        Some(Kind::Address)
    } else if word.len() >= 8 && word.chars().all(|c| matches!(c, '0'..='9' | 'a'..='f')) {
        Some(if digits == word.len() { Kind::Figure } else { Kind::Id })
    } else if word.starts_with(|c: char| c.is_ascii_digit())
        && word.len() > 1
        && word.matches('.').count() < 2
    {
        Some(Kind::Figure)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agree(names: &mut Names, shown: &[&str], said: &[&str]) -> bool {
        let lines = |of: &[&str]| of.iter().map(ToString::to_string).collect::<Vec<_>>();
        names.agree(&lines(shown), &lines(said))
    }

    #[test]
    fn an_address_in_the_manual_must_map_to_the_same_real_address_in_every_command() {
        let mut names = Names::default();
        assert!(agree(&mut names, &["web 10.0.0.2/20  3.1ms"], &["web\t10.0.9.7/20\t14s"]));
        assert_eq!(
            names.typed("curl http://10.0.0.2/ 10.0.0.21"),
            "curl http://10.0.9.7/ 10.0.0.21"
        );
        assert!(agree(&mut names, &["is 10.0.0.2."], &["is 10.0.9.7."]));
        assert!(!agree(&mut names, &["is 10.0.0.2."], &["is 10.0.9.8."]));
        assert!(!agree(&mut names, &["at 192.0.2.1"], &["at 192.0.2.2"]));
        assert!(!agree(&mut names, &["10.0.0.5 ready"], &["10.0.9.5 pending"]));
        assert!(agree(&mut names, &["10.0.0.5 ready"], &["10.0.9.6 ready"]));
    }

    #[test]
    fn a_slow_start_of_the_service_matches_the_manual() {
        let mut names = Names::default();
        let note = "Waiting for netnode.service, which starts once the network is online.";
        assert!(agree(&mut names, &["Started"], &[note, "Started"]));
        assert!(!agree(&mut names, &["Started"], &[note]));
    }

    #[test]
    fn every_output_line_must_be_in_the_manual_unless_it_shows_an_ellipsis() {
        let mut names = Names::default();
        assert!(agree(&mut names, &["one", "two"], &["two", "one"]));
        assert!(!agree(&mut names, &["one"], &["one", "two"]));
        assert!(!agree(&mut names, &["3 alive"], &["2 alive"]));
        assert!(agree(&mut names, &["one", ELLIPSIS], &["zero", "one", "two"]));
        assert!(agree(&mut names, &["ID 5f0e12ab"], &["ID 12345678"]));
        assert!(agree(&mut names, &["ID 5f0e12ab…"], &["ID 77e0d1ab77e0d1ab"]));
    }
}
