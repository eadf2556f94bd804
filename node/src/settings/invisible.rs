//! Detects and escapes invisible characters, which get into settings when text is pasted from a web page or a
//! word processor.

/// Descriptions of the most common invisible or misleading characters.
const NAMES: [(char, &str); 9] = [
    ('\r', "a carriage return"),
    ('\u{a0}', "a non-breaking space"),
    ('\u{200b}', "a zero-width space"),
    ('\u{202f}', "a narrow non-breaking space"),
    ('\u{feff}', "a byte-order mark"),
    ('\u{2018}', "a typographic quotation mark"),
    ('\u{2019}', "a typographic quotation mark"),
    ('\u{201c}', "a typographic quotation mark"),
    ('\u{201d}', "a typographic quotation mark"),
];

/// Describes the first invisible character in a value. Line feeds and tabs are allowed, for lists.
pub(super) fn describe_in_value(text: &str) -> Option<String> {
    let found = text.chars().find(|c| is_invisible(*c) && !matches!(c, '\n' | '\t'))?;
    Some(format!("the value contains {}; remove that character", name(found)))
}

/// Describes the first invisible character or typographic quotation mark in a line of invalid TOML.
pub(super) fn describe_in_line(line: &str) -> Option<String> {
    let is_quote = |c| matches!(c, '\u{2018}' | '\u{2019}' | '\u{201c}' | '\u{201d}');
    let found = line.chars().find(|c| (is_invisible(*c) && *c != '\t') || is_quote(*c))?;
    let instead =
        if is_quote(found) { "replace it with \"" } else { "replace it with an ordinary space" };
    Some(format!("the line contains {}; {instead}", name(found)))
}

/// Replaces invisible characters with Unicode escapes.
pub(super) fn escape(text: &str) -> String {
    let show =
        |c: char| if is_invisible(c) { c.escape_unicode().to_string() } else { c.to_string() };
    text.chars().map(show).collect()
}

/// Escapes control and invisible characters in a message, keeping its line breaks.
pub(crate) fn escape_message(message: &str) -> String {
    message.split('\n').map(escape).collect::<Vec<_>>().join("\n")
}

/// Whether the character is invisible or resembles an ordinary space. Joiners (U+200C, U+200D) are allowed,
/// because they occur in words.
fn is_invisible(c: char) -> bool {
    let looks_like_nothing = matches!(c, '\u{ad}' | '\u{61c}' | '\u{180e}' | '\u{200b}' | '\u{200e}' | '\u{200f}'
        | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' | '\u{fff9}'..='\u{fffb}'
        | '\u{e0000}'..='\u{e007f}');
    looks_like_nothing || c.is_control() || (c.is_whitespace() && c != ' ')
}

fn name(c: char) -> String {
    let known = NAMES.iter().find(|(known, _)| *known == c).map(|(_, name)| *name);
    format!("{} (U+{:04X})", known.unwrap_or("an invisible character"), u32::from(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_characters_are_described_and_escaped() {
        assert_eq!(describe_in_value("10.0.0.1,\n\tzone=a grün \u{200d}"), None);
        let message = describe_in_value("10.0.0.1\u{a0}").unwrap();
        assert_eq!(
            message,
            "the value contains a non-breaking space (U+00A0); remove that character"
        );
        assert!(describe_in_value("1000\r").unwrap().contains("a carriage return (U+000D)"));
        assert!(
            describe_in_value("a\u{2003}b").unwrap().contains("an invisible character (U+2003)")
        );
        assert_eq!(describe_in_line("mtu\t= "), None);
        assert!(describe_in_line("name = “a”").unwrap().ends_with("(U+201C); replace it with \""));
        assert_eq!(escape("a\u{a0}b c"), "a\\u{a0}b c");
        assert_eq!(escape_message("a\u{9b}2J\n\u{1b}b"), "a\\u{9b}2J\n\\u{1b}b");
    }
}
